//! Updates a consumer's ledger, which counts the outcome of each message, when the stream or a user
//! removes messages. Also decides which removals are *lost work*: messages that a client should
//! have processed, but never will. *Hot path* of removals.

use super::progress::RecountReason;
use super::{Consumer, Moment};
use trunkline_api::ledger::{Cause, ConsumerLedger, LostWork};
use trunkline_log::Sequence;

/// The prefix of the name under which a consumer's lost work is saved in the stream's log. The
/// consumer's name follows it.
pub const LOST_WORK_PREFIX: &[u8] = b".ledger.";

/// Returns the name of the state that stores a consumer's lost work.
pub fn lost_work_state_name(consumer: &str) -> Vec<u8> {
    [LOST_WORK_PREFIX, consumer.as_bytes()].concat()
}

impl Consumer {
    pub fn ledger(&self) -> ConsumerLedger {
        let pending = self.progress.pending().len() as u64;
        self.progress.ledger().to_api(pending, self.remaining())
    }

    pub fn has_lost_work(&self) -> bool {
        self.progress.ledger().has_lost_work()
    }

    /// Takes the losses that are not yet in the stream's history.
    pub fn take_unrecorded_losses(&mut self) -> Vec<(Cause, u64)> {
        self.progress.ledger_mut().take_unrecorded()
    }

    /// Serializes the consumer's lost work. Returns `None` if there is none.
    pub fn lost_work_state(&self) -> Option<Vec<u8>> {
        self.progress.ledger().state()
    }

    /// Restores the losses that were saved before a restart.
    pub fn restore_lost_work(&mut self, work: LostWork) {
        self.progress.ledger_mut().restore(work);
    }

    /// Returns the number of messages that are pending or not yet delivered.
    pub(super) fn outstanding_count(&self) -> u64 {
        self.progress.pending().len() as u64 + self.remaining()
    }

    /// Counts a message that was removed before it was delivered.
    #[inline]
    pub(super) fn count_undelivered(&mut self, cause: Cause, time: Moment) {
        self.progress.ledger_mut().record_removed(cause, 1);
        self.count_if_lost(cause, 1, time);
    }

    /// Counts a pending message that ended without an ack.
    pub(super) fn count_unacknowledged(&mut self, sequence: Sequence, cause: Cause, time: Moment) {
        if self.is_loss(cause) {
            self.progress.ledger_mut().record_loss(cause, 1, time);
            self.progress.ledger_mut().await_late_ack(sequence, cause);
        }
    }

    /// Counts `count` unfinished messages as lost, if `cause` qualifies.
    #[inline]
    fn count_if_lost(&mut self, cause: Cause, count: u64, time: Moment) {
        if self.is_loss(cause) && count > 0 {
            self.progress.ledger_mut().record_loss(cause, count, time);
        }
    }

    /// Whether a removal with this `cause` counts as lost work. That is only possible if clients
    /// rely on receiving every message.
    #[inline]
    fn is_loss(&self, cause: Cause) -> bool {
        let is_queue = self.context.releases_on_ack;
        cause.loses_work(is_queue) && (self.config.is_durable() || is_queue && self.awaits_acks())
    }

    /// Whether the consumer could work out how many undelivered messages it lost, if all messages
    /// up to `last` were removed at once.
    pub(super) fn can_count_range(&self, last: Sequence) -> bool {
        match self.progress.ledger().recount() {
            None | Some(RecountReason::Removed(..)) => true,
            Some(RecountReason::Initial | RecountReason::UserChange) => self.cursor.next() > last,
        }
    }

    /// Records that the number of undelivered messages has changed by an unknown amount. The ledger
    /// is updated as soon as the consumer has counted them again.
    pub(super) fn start_recount(&mut self, reason: RecountReason) {
        self.progress.ledger_mut().start_recount(reason);
        self.finish_recount_if_prepared();
    }

    pub(super) fn finish_recount_if_prepared(&mut self) {
        if !self.is_prepared() {
            return;
        }

        let outstanding = self.outstanding_count();
        if let Some((RecountReason::Removed(cause, time), missing)) =
            self.progress.ledger_mut().finish_recount(outstanding)
        {
            self.count_if_lost(cause, missing, time);
        }
    }
}
