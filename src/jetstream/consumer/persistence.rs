//! Writes a consumer's progress to the log, and confirms the acks that wait for it. Used on both
//! the hot path and the control path.

use super::output::{Action, Output};
use super::progress::Record;
use super::{Consumer, lost_work_state_name, push_output};
use crate::config::Retention;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Position};

impl Consumer {
    /// Returns the deadline for calling [`Consumer::save_progress`]. It may be called earlier, if
    /// the log is about to write anyway.
    pub fn save_deadline(&self) -> Option<MonoTime> {
        let progress_due = self.progress.record_due(&self.cursor);
        let ledger_due = self.progress.ledger().save_due();
        [progress_due, ledger_due].into_iter().flatten().min()
    }

    /// Encodes the full state as one record, so that the log can discard the earlier records.
    pub fn encode_full_state(&mut self) -> Vec<u8> {
        self.progress.encode_full_state(&self.cursor)
    }

    /// Writes the changes since the last call to the log. Acks are confirmed once that write is
    /// durable.
    pub fn save_progress(&mut self, log: &mut Log, outputs: &mut Vec<Output>) {
        // A memory consumer on an unreplicated stream does not survive a restart, so nothing is
        // stored for it.
        let is_stored = !self.config.mem_storage || log.is_replicated();

        if let Some(state) = self.progress.ledger_mut().take_unsaved_state() {
            if is_stored {
                log.put_state(&lost_work_state_name(&self.name), &state);
            }
            for (cause, count) in self.take_unrecorded_losses() {
                push_output(outputs, Action::RecordLoss(cause, count));
            }
        }

        match self.progress.take_record(&self.cursor) {
            None => return,
            Some(_) if !is_stored => {}
            Some(Record::Full(state)) => log.put_state(self.name.as_bytes(), &state),
            Some(Record::Delta(change)) => log.change_state(self.name.as_bytes(), &change),
        }
        self.confirm_acks(log.end(), outputs);
    }

    /// Like `save_progress`, but writes the full state, for a log that may have none of it.
    pub fn save_full_state(&mut self, log: &mut Log, now: MonoTime, outputs: &mut Vec<Output>) {
        self.progress.request_full_record(now);
        self.save_progress(log, outputs);
    }

    /// Prepares for a leader change: makes the next record list the messages that are due for
    /// redelivery.
    ///
    /// This only applies if nats-server would give this consumer a single replica. In nats-server,
    /// such a consumer is unaffected by a stepdown of its stream. A replicated consumer instead
    /// waits for these messages' acks again.
    pub fn record_due_for_next_leader(&mut self, retention: Retention, now: MonoTime) {
        let is_single_replica = match self.config.num_replicas {
            0 => !self.config.is_durable() && retention == Retention::Limits,
            count => count == 1,
        };
        if is_single_replica {
            self.progress.record_due_messages(now);
        }
    }

    /// Whether deliveries are written to the log immediately, for the other replicas or for per-key
    /// ordering. A direct consumer without acks does not need that, because the mirror or source
    /// that it serves detects repeated deliveries by itself.
    #[inline]
    pub fn logs_deliveries(&self, is_replicated: bool) -> bool {
        let has_other_replicas = is_replicated && self.config.num_replicas != 1;
        has_other_replicas && (self.awaits_acks() || !self.config.direct) || self.orders_keys()
    }

    /// The log position up to which messages may be chosen for delivery.
    ///
    /// In a replicated stream, a delivery that needs an ack is held until its own record has
    /// committed, which follows the message in the log. So it need not wait for the message first,
    /// and both share one Raft entry. If the leader dies meanwhile, the record may commit although
    /// the delivery was never sent. A consumer with `max_deliver` cannot spare that attempt.
    #[inline]
    pub(super) fn deliverable_end(&self, log: &Log) -> Position {
        let is_held = log.is_replicated() && self.awaits_acks() && self.logs_deliveries(true);
        if is_held && self.config.max_deliver <= 0 {
            log.end()
        } else {
            log.durable()
        }
    }

    /// Confirms all acks so far, once the log is durable up to `waits_for`.
    pub fn confirm_acks(&mut self, waits_for: Position, outputs: &mut Vec<Output>) {
        let replies = self.progress.take_ack_replies();
        outputs.extend(replies.into_iter().map(|to| Output {
            waits_for,
            action: Action::ConfirmAck { to },
        }));
    }
}
