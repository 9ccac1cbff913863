//! Enters in the ledger what the stream and the user do to the messages of a consumer, and decides
//! which of these are lost work. *Hot path* of removals.

use super::progress::Recount;
use super::{Consumer, Moment};
use trunkline_api::ledger::{Cause, ConsumerLedger, LostWork};
use trunkline_log::Sequence;

/// With the name of a consumer behind it, this names the state of its lost work.
pub const LOST_WORK_PREFIX: &[u8] = b".ledger.";

/// The name of the state with the lost work of a consumer.
pub fn lost_work_of(consumer: &str) -> Vec<u8> {
    [LOST_WORK_PREFIX, consumer.as_bytes()].concat()
}

impl Consumer {
    pub fn ledger(&self) -> ConsumerLedger {
        let pending = self.progress.pending().len() as u64;
        self.progress.ledger().shown(pending, self.left())
    }

    pub fn has_lost_work(&self) -> bool {
        self.progress.ledger().has_lost_work()
    }

    /// Takes the losses that the stream's history does not have yet.
    pub fn take_unrecorded_losses(&mut self) -> Vec<(Cause, u64)> {
        self.progress.ledger_mut().take_unrecorded()
    }

    /// The value of the state with its lost work, if it has lost any.
    pub fn lost_work_state(&self) -> Option<Vec<u8>> {
        self.progress.ledger().state()
    }

    /// Takes over the losses from before a restart.
    pub fn restore_lost_work(&mut self, work: LostWork) {
        self.progress.ledger_mut().restore(work);
    }

    /// The messages that are pending or wait.
    pub(super) fn open_count(&self) -> u64 {
        self.progress.pending().len() as u64 + self.left()
    }

    /// A message is gone that it had yet to deliver.
    #[inline]
    pub(super) fn count_undelivered(&mut self, cause: Cause, time: Moment) {
        self.progress.ledger_mut().removed_undelivered(cause, 1);
        self.count_if_lost(cause, 1, time);
    }

    /// A message has ended unfinished while it was pending.
    pub(super) fn count_unacknowledged(&mut self, sequence: Sequence, cause: Cause, time: Moment) {
        if self.is_loss(cause) {
            self.progress.ledger_mut().lose(cause, 1, time);
            self.progress.ledger_mut().await_late_ack(sequence, cause);
        }
    }

    /// So many messages have ended unfinished.
    #[inline]
    fn count_if_lost(&mut self, cause: Cause, count: u64, time: Moment) {
        if self.is_loss(cause) && count > 0 {
            self.progress.ledger_mut().lose(cause, count, time);
        }
    }

    /// An unfinished message is a loss only if a client relies on getting each.
    #[inline]
    fn is_loss(&self, cause: Cause) -> bool {
        let is_queue = self.terms.releases;
        cause.loses_work(is_queue) && (self.config.is_durable() || is_queue && self.awaits_acks())
    }

    /// Whether it could tell how many of the messages up to `last` it had yet to get, if they went
    /// at once.
    pub(super) fn can_count_range(&self, last: Sequence) -> bool {
        match self.progress.ledger().recount() {
            None | Some(Recount::Removed(..)) => true,
            Some(Recount::First | Recount::Ordered) => self.cursor.next() > last,
        }
    }

    /// The number of messages that wait has changed, or will when they are counted.
    pub(super) fn begin_recount(&mut self, why: Recount) {
        self.progress.ledger_mut().begin_recount(why);
        self.end_recount_if_prepared();
    }

    pub(super) fn end_recount_if_prepared(&mut self) {
        if !self.is_prepared() {
            return;
        }
        let open = self.open_count();
        if let Some((Recount::Removed(cause, time), missing)) =
            self.progress.ledger_mut().end_recount(open)
        {
            self.count_if_lost(cause, missing, time);
        }
    }
}
