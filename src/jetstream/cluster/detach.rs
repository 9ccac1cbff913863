//! Converts a replica into a standalone server's stream, while no server is running. *Control
//! path.*
//!
//! All entries of its Raft log are applied, including those not known to be committed, because the
//! leader may have acknowledged them.
//!
//! Invariant: the stream's log keeps its record of the applied index until all Raft entries have
//! been applied, so a repeated attempt never applies an entry twice.

use crate::stream::save_as_standalone;
use trunkline_consensus::{Next, SavedMember, Suspicion};
use trunkline_log::{
    APPLIED_STATE, Applied, Change, Log, LossCause, PENDING_LOSS_STATE, RemovalProgress,
};

/// The result of detaching a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetachOutcome {
    /// The stream has all the data that its replica had.
    Complete,
    /// The stream may lack the newest changes, because its Raft log is damaged or missing.
    MissingEntries,
    /// The replica cannot become a stream, because it has no configuration. This is the case before
    /// it has received its first snapshot.
    Unusable,
}

/// Applies the entries of the saved Raft member to `log`, and removes all cluster state. `run_io`
/// executes the log's file operations until none are left, and returns whether there were any.
/// Returns `None` on an I/O failure.
pub fn detach(
    log: &mut Log,
    saved: Option<SavedMember>,
    mut run_io: impl FnMut(&mut Log) -> Option<bool>,
) -> Option<DetachOutcome> {
    let mut outcome = DetachOutcome::Complete;
    if let Some(applied) = Applied::from_states(log.states()) {
        log.start_replication(applied, Some(applied));
        let applied_all = if let Some(saved) = &saved
            && saved.identity.group == applied.group
            && saved.base() <= applied.index
        {
            apply_entries(log, saved, &mut run_io)? && !saved.has_holes()
        } else {
            false
        };

        if !applied_all {
            outcome = DetachOutcome::MissingEntries;
            log.put_state(PENDING_LOSS_STATE, LossCause::LostMajority.as_state());
        } else if saved.is_some_and(|saved| saved.suspicion() == Suspicion::Unflushed) {
            log.put_state(PENDING_LOSS_STATE, LossCause::PowerCut.as_state());
        }

        log.persist_applied();
        run_io(log)?;
        log.end_replication();
    }

    if !save_as_standalone(log) {
        return Some(DetachOutcome::Unusable);
    }
    if log.states().contains_key(APPLIED_STATE) {
        log.remove_state(APPLIED_STATE);
    }
    log.flush();
    run_io(log)?;
    (log.durable() == log.end()).then_some(outcome)
}

/// Applies the Raft entries that `log` lacks. Returns whether all of them were valid, or `None` on
/// an I/O failure.
fn apply_entries(
    log: &mut Log,
    saved: &SavedMember,
    run_io: &mut impl FnMut(&mut Log) -> Option<bool>,
) -> Option<bool> {
    while let Next::Entry(index, proposal) = saved.next_after(log.applied().index) {
        let bytes = proposal.into_bytes();
        let mut rest = &bytes[..];
        let mut changes = Vec::new();
        while !rest.is_empty() {
            let Some(change) = Change::read(&mut rest) else {
                return Some(false);
            };
            changes.push(change);
        }

        log.replicator().set_mid_entry(true);
        for change in &changes {
            loop {
                match log.apply(change) {
                    RemovalProgress::Done => break,
                    RemovalProgress::More => {}
                    RemovalProgress::Waiting => run_io(log)?.then_some(())?,
                }
            }
        }
        log.replicator().set_mid_entry(false);
        let applied = Applied {
            index,
            ..log.applied()
        };
        log.replicator().set_applied(applied);
    }
    Some(true)
}
