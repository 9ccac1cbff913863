//! Makes a log one of several replicas, and records its changes while it leads. *Hot path* of
//! replicated streams.

use super::Log;
use crate::format::changes::Change;
use crate::replication::{APPLIED_STATE, Applied, Replication};
use crate::{NewMessage, Sequence};
use trunkline_base::codec::Decode;

impl Log {
    /// Makes the log a follower. `stored` is the applied position recorded in its files, if any.
    pub fn start_replication(&mut self, applied: Applied, stored: Option<Applied>) {
        let mut replication =
            Replication::new(self.replication.take(), applied, stored, self.changes);
        if let Some(state) = self.states().get(APPLIED_STATE)
            && let Some([.., scrubbed_at]) = (&state.value[..]).take_varints::<4>()
        {
            replication.scrubbed_at = replication.scrubbed_at.max(scrubbed_at);
        }

        // If the files record a different position, count an empty change to force a commit batch.
        self.changes += u64::from(stored != Some(applied));
        self.replication = Some(Box::new(replication));
    }

    /// Ends replication. A commit batch that was held back until its Raft entry commits is never
    /// submitted.
    pub fn end_replication(&mut self) {
        if let Some(replication) = self.replication.take()
            && let Some(first) = replication.first_held_ticket()
            && let Some(files) = &mut self.files
        {
            files.requests.cancel(first);
        }
    }

    /// Starts leading a log that has just become a replica, with its entire content as entry 1.
    /// That entry is committed once the group has started. No batch may be in flight.
    pub fn lead_new_group(&mut self) {
        let durable = self.local_durable();
        let files = self.files.as_ref();
        let next = files.map_or(self.messages.next, |files| files.writer.durable_next());
        self.replicator().lead_with_first_entry(durable, next);

        self.pause_commit_batches(false);
        self.extend_first_entry();
    }

    /// Adds the changes so far to entry 1, unless the first batch is in flight. This may be needed
    /// again because that batch can fail. The Raft group closes no entry until the batch is
    /// durable.
    pub fn extend_first_entry(&mut self) {
        if self.files().has_batch_in_flight() {
            return;
        }
        self.replicator().extend_first_entry();
        self.flush();
        self.submit_batch();
    }

    #[inline]
    pub fn is_replicated(&self) -> bool {
        self.replication.is_some()
    }

    /// The Raft entries that are applied in memory.
    pub fn applied(&self) -> Applied {
        self.replication()
            .map_or_default(|replication| replication.applied)
    }

    /// Whether the log is a replica that leads, and so records its changes.
    #[inline]
    pub fn is_leading(&self) -> bool {
        self.replication()
            .is_some_and(|replication| replication.leader.is_some())
    }

    /// The entries that would survive a crash or, for a memory log, a rollback.
    pub fn stored(&self) -> Applied {
        self.replication()
            .map_or_default(|replication| replication.stored(self.storage()))
    }

    /// Forces a batch that records the applied entries, even if they changed nothing.
    pub fn persist_applied(&mut self) {
        let replication = self.replication.as_ref().expect("the log is replicated");
        self.changes += u64::from(replication.has_unsubmitted());
        self.flush();
    }

    /// When the last complete scrub pass started, in Unix seconds. 0 if there was none.
    pub fn scrubbed_at(&self) -> u64 {
        self.replication()
            .map_or(0, |replication| replication.scrubbed_at)
    }

    /// Sets `scrubbed_at`. The next commit batch persists it.
    pub fn set_scrubbed_at(&mut self, seconds: u64) {
        let replication = self.replication.as_mut().expect("the log is replicated");
        replication.scrubbed_at = seconds;
        self.changes += 1;
    }

    /// Holds all later responses until the group has confirmed that this log still leads.
    pub fn confirm_leadership(&mut self) {
        if let Some(replication) = &mut self.replication {
            replication.confirm_leadership();
        }
    }

    /// Records a change that is about to be made, if the log leads.
    #[inline]
    pub(crate) fn record_change(&mut self, change: &Change<'_>) {
        if self.is_leading() {
            self.record_as_leader(change);
        }
    }

    /// Records a message that a leader is about to append. Rolling it back needs no undo data.
    #[inline(never)]
    pub(super) fn record_message(&mut self, sequence: Sequence, message: &NewMessage<'_>) {
        let replication = self.replication.as_mut().expect("the log is replicated");
        replication.record(&Change::Append(sequence, *message), None);
    }

    #[inline(never)]
    fn record_as_leader(&mut self, change: &Change<'_>) {
        let undo = self.files.is_none().then(|| self.build_undo(change));
        let replication = self.replication.as_mut().expect("the log is replicated");
        replication.record(change, undo.flatten());
    }
}
