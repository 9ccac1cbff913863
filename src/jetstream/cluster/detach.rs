//! Converts a replica into a standalone server's stream, while no server is running. *Control
//! path.*
//!
//! All entries of its Raft log are applied, including those not known to be committed, because the
//! leader may have acknowledged them.
//!
//! Invariant: the stream's log keeps its record of the applied index until all Raft entries have
//! been applied, so a repeated attempt never applies an entry twice.

use crate::stream::save_as_single;
use trunkline_consensus::{Next, Saved, Suspicion};
use trunkline_log::{Applied, Change, Forgotten, LOSS_STATE, Log, LossCause, MARK_STATE};

/// The result of detaching a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detached {
    /// The stream has all the data that its replica had.
    Whole,
    /// The stream may lack the newest changes, because its Raft log is damaged or missing.
    WithoutEntries,
    /// The replica cannot become a stream, because it has no configuration. This is the case before
    /// it has received its first snapshot.
    Unusable,
}

/// Applies the entries of the saved Raft member to `log`, and removes all cluster state. `run_io`
/// executes the log's file operations until none are left, and returns whether there were any.
/// Returns `None` on an I/O failure.
pub fn detach(
    log: &mut Log,
    saved: Option<Saved>,
    mut work: impl FnMut(&mut Log) -> Option<bool>,
) -> Option<Detached> {
    let mut result = Detached::Whole;
    if let Some(mark) = Applied::among(log.states()) {
        let fits = |saved: &Saved| saved.identity.group == mark.group && saved.base() <= mark.index;
        log.replicate(mark, Some(mark));
        let is_suspect = saved
            .as_ref()
            .is_some_and(|it| it.suspicion() == Suspicion::Unflushed);
        let has_all = match saved.filter(fits) {
            Some(saved) => apply_entries(log, &saved, &mut work)? && !saved.has_holes(),
            None => false,
        };
        if !has_all {
            result = Detached::WithoutEntries;
            log.put_state(LOSS_STATE, LossCause::LostMajority.as_state());
        } else if is_suspect {
            log.put_state(LOSS_STATE, LossCause::PowerCut.as_state());
        }
        log.store_applied();
        work(log)?;
        log.end_replication();
    }
    if !save_as_single(log) {
        return Some(Detached::Unusable);
    }
    if log.states().contains_key(MARK_STATE) {
        log.remove_state(MARK_STATE);
    }
    log.flush();
    work(log)?;
    (log.durable() == log.end()).then_some(result)
}

/// Applies the Raft entries that `log` lacks. Returns whether all of them were valid, or `None` on
/// an I/O failure.
fn apply_entries(
    log: &mut Log,
    saved: &Saved,
    work: &mut impl FnMut(&mut Log) -> Option<bool>,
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
        log.replicator().set_amid_entry(true);
        for change in &changes {
            loop {
                match log.apply(change) {
                    Forgotten::All => break,
                    Forgotten::More => {}
                    Forgotten::Waiting => work(log)?.then_some(())?,
                }
            }
        }
        log.replicator().set_amid_entry(false);
        let applied = Applied {
            index,
            ..log.applied()
        };
        log.replicator().set_applied(applied);
    }
    Some(true)
}
