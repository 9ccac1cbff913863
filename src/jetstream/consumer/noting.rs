//! Writes the progress of a consumer to the log, and answers the acks that wait for that. *Both
//! paths.*

use super::Consumer;
use super::lost_work_of;
use super::output::{Action, Output};
use super::progress::Record;
use crate::config::Retention;
use trunkline_base::clock::Now;
use trunkline_log::{Log, Position};

impl Consumer {
    /// When [`Consumer::note`] has to be called at the latest. It may be called earlier, if the log
    /// is about to write anyway.
    pub fn note_due(&self) -> Option<Now> {
        let of_progress = self.progress.record_due(&self.cursor);
        match self.progress.ledger().save_due() {
            None => of_progress,
            Some(due) => Some(of_progress.map_or(due, |other| other.min(due))),
        }
    }

    /// The whole state as a record, for a log that wants to forget the earlier ones.
    pub fn whole_state(&mut self) -> Vec<u8> {
        self.progress.whole_state(&self.cursor)
    }

    /// Writes what has changed since the last call to the log. Acks are answered when that is
    /// durable.
    pub fn note(&mut self, log: &mut Log, outputs: &mut Vec<Output>) {
        // Otherwise a restart ends the consumer.
        let is_stored = !self.config.mem_storage || log.is_replicated();
        if let Some(state) = self.progress.ledger_mut().take_unsaved_state() {
            if is_stored {
                log.put_state(&lost_work_of(&self.name), &state);
            }
            let losses = self.take_unrecorded_losses().into_iter();
            outputs.extend(losses.map(|(cause, count)| Output {
                waits_for: Position::default(),
                action: Action::RecordLoss(cause, count),
            }));
        }

        match self.progress.take_record(&self.cursor) {
            None => return,
            Some(_) if !is_stored => {}
            Some(Record::Whole(state)) => log.put_state(self.name.as_bytes(), &state),
            Some(Record::Change(change)) => log.change_state(self.name.as_bytes(), &change),
        }
        self.answer_acks(log.end(), outputs);
    }

    /// The same with its whole state, for a log that may have none of it.
    pub fn note_whole(&mut self, log: &mut Log, now: Now, outputs: &mut Vec<Output>) {
        self.progress.record_whole(now);
        self.note(log, outputs);
    }

    /// Lets the next record tell another leader which messages are due, if nats-server would give
    /// the consumer one replica. There, such a consumer notices no stepdown of its stream, while a
    /// replicated one waits for the acks of these messages again.
    pub fn hand_over_due(&mut self, retention: Retention, now: Now) {
        let is_single = match self.config.num_replicas {
            0 => !self.config.is_durable() && retention == Retention::Limits,
            count => count == 1,
        };
        if is_single {
            self.progress.record_due_messages(now);
        }
    }

    /// Whether the log hears of its deliveries at once: for the other replicas, or for the order of
    /// its keys. A feed notices a repeated delivery itself.
    #[inline]
    pub fn notes_deliveries(&self, is_replicated: bool) -> bool {
        let is_shared = is_replicated && self.config.num_replicas != 1;
        is_shared && (self.awaits_acks() || !self.config.direct) || self.orders_keys()
    }

    /// Answers all acks so far, as soon as the log is durable up to `waits_for`.
    pub fn answer_acks(&mut self, waits_for: Position, outputs: &mut Vec<Output>) {
        let answers = self.progress.take_answers();
        outputs.extend(answers.into_iter().map(|to| Output {
            waits_for,
            action: Action::AnswerAck { to },
        }));
    }
}
