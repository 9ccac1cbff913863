//! Makes a log one of several replicas, and records its changes while it leads. *Hot path* of
//! replicated streams.

use super::Log;
use crate::format::changes::Change;
use crate::replication::{Applied, MARK_STATE, Replication};
use crate::{NewMessage, Sequence};
use trunkline_base::codec::Take;

impl Log {
    /// Makes the log a follower. `stored` is the applied position recorded in its files, if any.
    pub fn replicate(&mut self, applied: Applied, stored: Option<Applied>) {
        let mut own = Replication::new(self.replication.take(), applied, stored, self.changes);
        let mark = self.states().get(MARK_STATE);
        if let Some([.., scrubbed_at]) = mark.and_then(|it| (&it.value[..]).numbers::<4>()) {
            own.scrubbed_at = own.scrubbed_at.max(scrubbed_at);
        }
        // If the files record a different position, count an empty change to force a commit batch.
        self.changes += u64::from(stored != Some(applied));
        self.replication = Some(Box::new(own));
    }

    /// Ends replication. A commit batch that was held back until its Raft entry commits is never
    /// submitted.
    pub fn end_replication(&mut self) {
        let held = self.replication.take().and_then(|own| own.first_held());
        if let (Some(files), Some(first)) = (&mut self.files, held) {
            files.orders.cancel(first);
        }
    }

    /// Starts leading a log that has just become a replica, with its entire content as entry 1.
    /// That entry is committed once the group has started. No batch may be in flight.
    pub fn lead_new_group(&mut self) {
        let durable = self.written();
        let files = self.files.as_ref();
        let (next, _) = files.map_or((self.messages.next, 0), |files| files.writer.durable_end());
        self.replicator().lead_with_first_entry(durable, next);
        self.hold_back_commit_batches(false);
        self.widen_first_entry();
    }

    /// Adds the changes so far to entry 1, unless the first batch is in flight. This may be needed
    /// again because that batch can fail. The Raft group closes no entry until the batch is
    /// durable.
    pub fn widen_first_entry(&mut self) {
        if self.files().has_batch_in_flight() {
            return;
        }
        self.replicator().widen_first_entry();
        self.flush();
        self.submit();
    }

    #[inline]
    pub fn is_replicated(&self) -> bool {
        self.replication.is_some()
    }

    /// The Raft entries that are applied in memory.
    pub fn applied(&self) -> Applied {
        self.replication
            .as_ref()
            .map(|own| own.applied)
            .unwrap_or_default()
    }

    /// Whether the log is a replica that leads, and so records its changes.
    #[inline]
    pub fn is_leading(&self) -> bool {
        self.replication().is_some_and(|own| own.lead.is_some())
    }

    /// The entries that would survive a crash or, for a memory log, a rollback.
    pub fn stored(&self) -> Applied {
        let stored = self.replication().map(|own| own.stored(self.storage()));
        stored.unwrap_or_default()
    }

    /// Forces a batch that records the applied entries, even if they changed nothing.
    pub fn store_applied(&mut self) {
        let own = self.replication.as_ref().expect("the log is replicated");
        self.changes += u64::from(own.has_unsubmitted());
        self.flush();
    }

    /// When the last complete scrub pass started, in Unix seconds. 0 if there was none.
    pub fn scrubbed_at(&self) -> u64 {
        self.replication().map_or(0, |own| own.scrubbed_at)
    }

    /// Sets `scrubbed_at`. The next commit batch persists it.
    pub fn set_scrubbed_at(&mut self, seconds: u64) {
        self.replication
            .as_mut()
            .expect("the log is replicated")
            .scrubbed_at = seconds;
        self.changes += 1;
    }

    /// Holds all later responses until the group has confirmed that this log still leads.
    pub fn confirm_lead(&mut self) {
        if let Some(own) = &mut self.replication {
            own.confirm_lead();
        }
    }

    /// Records a change that is about to be made, if the log leads.
    #[inline]
    pub(crate) fn record(&mut self, change: &Change<'_>) {
        if self.is_leading() {
            self.record_now(change);
        }
    }

    /// Records a message that a leader is about to append. Rolling it back needs no undo data.
    #[inline(never)]
    pub(super) fn record_message(&mut self, sequence: Sequence, message: &NewMessage<'_>) {
        let own = self.replication.as_mut().expect("the log is replicated");
        own.record(&Change::Append(sequence, *message), None);
    }

    #[inline(never)]
    fn record_now(&mut self, change: &Change<'_>) {
        let undo = self.files.is_none().then(|| self.undo_of(change));
        let own = self.replication.as_mut().expect("the log is replicated");
        own.record(change, undo.flatten());
    }
}
