//! Makes a replica the stream of a single server, while no server runs. *Control path.*
//!
//! All entries of its Raft log count, also those that it does not know to be committed: the leader
//! may have acknowledged them.
//!
//! Invariant: the log keeps its mark until it has all entries, so no attempt applies one twice.

use crate::stream::save_as_single;
use trunkline_consensus::{Next, Saved, Suspicion};
use trunkline_log::{Applied, Change, Forgotten, LOSS_STATE, Log, LossCause, MARK_STATE};

/// What a replica has become.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detached {
    /// A stream with all that its server has had.
    Whole,
    /// A stream that may lack the newest changes, because its Raft log is damaged or missing.
    WithoutEntries,
    /// No stream: it has no configuration, as before its first copy.
    Unusable,
}

/// Applies the entries of its member, and removes all that is for a cluster. `work` does the orders
/// of the log until there are none, and returns whether there were any. `None` if the files fail.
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

/// Returns whether all entries made sense.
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
