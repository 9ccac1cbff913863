//! When the progress of a consumer is written to the log. *Both paths.*
//!
//! Most records ride in a write that happens anyway. A consumer asks for a write of its own only
//! when a client waits for the answer to its ack, or when the last record is old. What is not yet
//! written when the server stops is delivered again.

use super::output::{Action, Output};
use super::pending::{Unacked, Wait};
use super::{Consumer, Moment};
use crate::config::Retention;
use std::time::Duration;
use trunkline_api::progress::state::{self, Changes, Delivered, Marks, NotedWait};
use trunkline_base::clock::Now;
use trunkline_log::{Log, Position, Sequence};

#[derive(Debug, Default)]
pub(super) struct ProgressLog {
    pub(super) changes: Changes,
    /// Clients that want to know that their acks are durable.
    answers: Vec<Box<[u8]>>,
    /// Further settled ranges of a consumer with keys, whose workers acknowledge in no order.
    pub(super) unsorted: Vec<(Sequence, Sequence)>,
    /// When the next record is due at the latest.
    due: Option<Now>,
    /// Whether the next record is a whole state.
    is_whole: bool,
    pub(super) origin: Origin,
}

/// What the wall clock has shown at the origin of the shard's clock, in nanoseconds since the Unix
/// epoch. Only dates outlast a restart.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Origin(i128);

const NANOS_A_MILLI: i128 = 1_000_000;

impl Origin {
    pub(super) fn of(time: Moment) -> Origin {
        Origin(i128::from(time.wall) - i128::from(time.now.nanos()))
    }

    /// It is rounded up: no wait ends early.
    fn date(self, nanos: i64) -> u64 {
        let date = self.0 + i128::from(nanos) + (NANOS_A_MILLI - 1);
        u64::try_from(date / NANOS_A_MILLI).unwrap_or(0)
    }

    /// The reverse.
    pub(super) fn nanos(self, date: u64) -> i64 {
        let nanos = i128::from(date) * NANOS_A_MILLI - self.0;
        i64::try_from(nanos).unwrap_or(if nanos < 0 { i64::MIN } else { i64::MAX })
    }

    /// Tells how a record has each message. Those of one slice share their date.
    fn noting(self) -> impl FnMut(&Unacked) -> Delivered {
        let mut last = (None, NotedWait::Unknown);
        move |entry| {
            if last.0 != Some(entry.wait) {
                let noted = match entry.wait {
                    Wait::Since(since) => NotedWait::Since(self.date(since)),
                    Wait::Until(until) => NotedWait::Until(self.date(until)),
                };
                last = (Some(entry.wait), noted);
            }
            Delivered {
                consumer_sequence: entry.consumer_sequence,
                deliveries: entry.deliveries,
                wait: last.1,
            }
        }
    }
}

pub(super) enum Record {
    Whole(Vec<u8>),
    Change(Vec<u8>),
}

const EVERY: Duration = Duration::from_millis(100);

/// Deliveries that one record has at most: so many take a fraction of a millisecond.
const DELIVERIES_MAX: usize = 4096;

/// Acks that wait for their answer at most.
const ANSWERS_MAX: usize = 4096;

impl ProgressLog {
    /// The next record is the whole state: a change cannot say what has happened.
    pub(super) fn begin(&mut self, now: Now) {
        self.is_whole = true;
        self.due = Some(now);
    }

    /// Whether the log has no record of the present run through the messages.
    pub(super) fn is_new(&self) -> bool {
        self.is_whole
    }

    pub(super) fn changed(&mut self, now: Now) {
        self.due.get_or_insert_with(|| now.after(EVERY));
    }

    /// The next record should not wait.
    pub(super) fn changed_urgently(&mut self, now: Now) {
        self.due = Some(now);
    }

    pub(super) fn answer(&mut self, to: &[u8], now: Now) {
        if !to.is_empty() {
            self.answers.push(to.into());
            self.due = Some(now);
        }
    }

    pub(super) fn take_answers(&mut self) -> Vec<Box<[u8]>> {
        std::mem::take(&mut self.answers)
    }
}

impl Consumer {
    /// When [`Consumer::note`] has to be called at the latest. It may be called earlier, if the log
    /// is about to write anyway.
    pub fn note_due(&self) -> Option<Now> {
        if self.first_settled().is_some() {
            // After a crash, the rest would never be released.
            return None;
        }
        if !self.cursor.is_placed() {
            return None;
        }
        let is_much = self.pending.news_len() >= DELIVERIES_MAX
            || self.progress_log.answers.len() >= ANSWERS_MAX;
        if is_much {
            Some(Now::ZERO)
        } else {
            self.progress_log.due
        }
    }

    /// Writes what has changed since the last call to the log. Acks are answered when that is
    /// durable.
    pub fn note(&mut self, log: &mut Log, outputs: &mut Vec<Output>) {
        match self.take_record() {
            None => return,
            // A restart ends the consumer.
            Some(_) if self.config.mem_storage && !log.is_replicated() => {}
            Some(Record::Whole(state)) => log.put_state(self.name.as_bytes(), &state),
            Some(Record::Change(change)) => log.change_state(self.name.as_bytes(), &change),
        }
        self.answer_acks(log.end(), outputs);
    }

    /// The same with its whole state, for a log that may have none of it.
    pub fn note_whole(&mut self, log: &mut Log, now: Now, outputs: &mut Vec<Output>) {
        self.progress_log.begin(now);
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
        if is_single && self.pending.has_again() {
            self.pending.date_again(now);
            self.progress_log.changed(now);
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
        let answers = self.progress_log.take_answers();
        outputs.extend(answers.into_iter().map(|to| Output {
            waits_for,
            action: Action::AnswerAck { to },
        }));
    }

    /// What has changed since the last record, if anything has.
    pub(super) fn take_record(&mut self) -> Option<Record> {
        // Without a record, a restart looks for the start of the deliver policy again.
        self.progress_log.due.take_if(|_| self.cursor.is_placed())?;
        Some(match std::mem::take(&mut self.progress_log.is_whole) {
            true => Record::Whole(self.whole_state()),
            false => Record::Change(self.change()),
        })
    }

    /// The whole state as a record, for a log that wants to forget the earlier ones.
    pub fn whole_state(&mut self) -> Vec<u8> {
        self.pending.take_news(|_| ());
        self.progress_log.changes = Changes::default();
        self.progress_log.unsorted = Vec::new();
        let whole = Changes {
            given_up: self.given_up.clone(),
            keys: self.keys.as_mut().map(|keys| keys.take_record(true)),
            ..Changes::default()
        };
        let mut noted = self.progress_log.origin.noting();
        state::write(&self.marks(), &whole, self.pending.len(), |note| {
            for entry in self.pending.iter() {
                note(entry.sequence, noted(&entry));
            }
        })
    }

    fn change(&mut self) -> Vec<u8> {
        let marks = self.marks();
        let mut changes = std::mem::take(&mut self.progress_log.changes);
        changes.settled.insert_all(&mut self.progress_log.unsorted);
        changes.keys = self.keys.as_mut().map(|keys| keys.take_record(false));
        let (pending, mut noted) = (&mut self.pending, self.progress_log.origin.noting());
        state::write(&marks, &changes, pending.news_len(), |note| {
            pending.take_news(|entry| note(entry.sequence, noted(entry)));
        })
    }

    fn marks(&self) -> Marks {
        Marks {
            next: self.cursor.next(),
            delivered: self.delivered,
            floor: self.floor,
            lasts_end: self.cursor.lasts_end(),
            reset_from: self.reset_from,
        }
    }
}
