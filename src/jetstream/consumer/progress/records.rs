//! Decides when a consumer's progress is written to the log, and builds the records. Used on both
//! the hot path and the control path.
//!
//! Most records piggyback on a write that happens anyway. A consumer requests its own write only
//! when a client is waiting for an ack confirmation, or when the last record is old. Messages whose
//! progress is unwritten when the server stops are redelivered.

use super::Progress;
use crate::consumer::Moment;
use crate::consumer::cursor::Cursor;
use crate::consumer::pending::{Pending, Unacked, Wait, nanos};
use std::time::Duration;
use trunkline_api::progress::state::{self, Changes, ConsumerState, Delivered, Marks, SavedWait};
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// The changes that are not yet in the log.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    changes: Changes,
    /// The reply subjects of clients waiting for their acks to become durable.
    answers: Vec<Box<[u8]>>,
    /// Additional settled ranges of a consumer with per-key ordering, whose workers ack in any
    /// order.
    unsorted: Vec<(Sequence, Sequence)>,
    /// The deadline for the next record.
    due: Option<Now>,
    /// Whether the next record must be a full state.
    is_whole: bool,
    origin: Origin,
}

/// The wall-clock time at the origin of the shard's clock, in nanoseconds since the Unix epoch.
/// Only wall-clock times are meaningful after a restart.
#[derive(Clone, Copy, Debug, Default)]
struct Origin(i128);

const NANOS_PER_MILLI: i128 = 1_000_000;

impl Origin {
    fn of(time: Moment) -> Origin {
        Origin(i128::from(time.wall) - i128::from(time.now.nanos()))
    }

    /// Converts a time on the shard's clock to wall-clock milliseconds. It rounds up, so that no
    /// wait ends early.
    fn date(self, nanos: i64) -> u64 {
        let date = self.0 + i128::from(nanos) + (NANOS_PER_MILLI - 1);
        u64::try_from(date / NANOS_PER_MILLI).unwrap_or(0)
    }

    /// The inverse of `to_wall_millis`.
    fn nanos(self, date: u64) -> i64 {
        let nanos = i128::from(date) * NANOS_PER_MILLI - self.0;
        i64::try_from(nanos).unwrap_or(if nanos < 0 { i64::MIN } else { i64::MAX })
    }

    /// Returns a function that converts a pending message for a record. It caches the last
    /// converted time, which the messages of one delivery batch share.
    fn noting(self) -> impl FnMut(&Unacked) -> Delivered {
        let mut last = (None, SavedWait::Unknown);
        move |entry| {
            if last.0 != Some(entry.wait) {
                let noted = match entry.wait {
                    Wait::Since(since) => SavedWait::Since(self.date(since)),
                    Wait::Until(until) => SavedWait::Until(self.date(until)),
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

pub(in crate::consumer) enum Record {
    Whole(Vec<u8>),
    Change(Vec<u8>),
}

/// Maximum time for which a change waits for its record.
const EVERY: Duration = Duration::from_millis(100);

/// Maximum number of deliveries in one record. Encoding this many takes a fraction of a
/// millisecond.
const DELIVERIES_MAX: usize = 4096;

/// Maximum number of acks waiting for confirmation.
const ANSWERS_MAX: usize = 4096;

impl Recorder {
    pub(super) fn new(time: Moment) -> Recorder {
        Recorder {
            origin: Origin::of(time),
            ..Recorder::default()
        }
    }

    /// Whether the log has no record since the consumer was created or reset.
    pub(super) fn is_new(&self) -> bool {
        self.is_whole
    }

    #[inline]
    pub(super) fn changed(&mut self, now: Now) {
        self.due.get_or_insert_with(|| now.after(EVERY));
    }

    /// Makes the next record due immediately.
    pub(super) fn changed_urgently(&mut self, now: Now) {
        self.due = Some(now);
    }

    /// Records that these messages, whose deliveries are in the log, are no longer pending.
    #[inline]
    pub(super) fn record_settled(&mut self, first: Sequence, last: Sequence) {
        self.changes.settled.insert_range(first, last);
    }

    #[inline]
    pub(super) fn record_settled_unordered(&mut self, first: Sequence, last: Sequence) {
        self.unsorted.push((first, last));
    }

    pub(super) fn record_given_up(&mut self, sequence: Sequence, now: Now) {
        self.changes.given_up.insert(sequence);
        self.changed(now);
    }

    /// Records that these messages are no longer given up.
    pub(super) fn record_forgotten(&mut self, first: Sequence, last: Sequence, now: Now) {
        self.changes.given_up.remove_range(first, last);
        self.record_settled(first, last);
        self.changed(now);
    }

    pub(super) fn check_invariants(&self, pending: &Pending) {
        let Recorder {
            changes,
            answers,
            unsorted,
            due,
            is_whole,
            origin: _,
        } = self;
        let has_settled = !changes.settled.is_empty() || !unsorted.is_empty();
        let has_news = has_settled || !changes.given_up.is_empty() || pending.unrecorded_len() > 0;
        assert!(
            due.is_some() || !has_news && !is_whole,
            "each change makes a record due"
        );
        assert!(answers.iter().all(|to| !to.is_empty()));
    }
}

impl Progress {
    /// Updates the offset to the wall clock, which the timestamps in records need.
    #[inline]
    pub(in crate::consumer) fn follow_clock(&mut self, time: Moment) {
        self.recorder.origin = Origin::of(time);
    }

    /// Pairs a time on the shard's clock with the corresponding wall-clock time.
    pub(in crate::consumer) fn moment(&self, now: Now) -> Moment {
        let wall = self.recorder.origin.0 + i128::from(now.nanos());
        let wall = u64::try_from(wall).unwrap_or(0);
        Moment { now, wall }
    }

    /// Makes the next record a full state, because a delta cannot express what happened.
    pub(in crate::consumer) fn record_whole(&mut self, now: Now) {
        self.recorder.is_whole = true;
        self.recorder.changed_urgently(now);
    }

    /// Queues a confirmation to `to` for when the ack is durable, unless `to` is empty.
    #[inline]
    pub(in crate::consumer) fn confirm_when_durable(&mut self, to: &[u8], now: Now) {
        if !to.is_empty() {
            self.recorder.answers.push(to.into());
            self.recorder.changed_urgently(now);
        }
    }

    pub(in crate::consumer) fn take_answers(&mut self) -> Vec<Box<[u8]>> {
        std::mem::take(&mut self.recorder.answers)
    }

    /// Returns the deadline for the next record.
    #[inline]
    pub(in crate::consumer) fn record_due(&self, cursor: &Cursor) -> Option<Now> {
        // Write no record while a cumulative ack is only partly applied: after a crash, its
        // remaining messages would never be released. Also wait until the cursor has resolved its
        // start position.
        if self.first_settled().is_some() || !cursor.is_placed() {
            return None;
        }
        let has_much = self.pending.unrecorded_len() >= DELIVERIES_MAX
            || self.recorder.answers.len() >= ANSWERS_MAX;
        if has_much {
            Some(Now::ZERO)
        } else {
            self.recorder.due
        }
    }

    /// Returns the next record, if anything has changed since the last one.
    pub(in crate::consumer) fn take_record(&mut self, cursor: &Cursor) -> Option<Record> {
        // Write no record before the cursor has resolved the start of the deliver policy. Without a
        // record, a restart resolves it again.
        self.recorder.due.take_if(|_| cursor.is_placed())?;
        Some(if std::mem::take(&mut self.recorder.is_whole) {
            Record::Whole(self.whole_state(cursor))
        } else {
            Record::Change(self.change(cursor))
        })
    }

    /// Encodes the full state as one record, so that the log can discard the earlier records.
    pub(in crate::consumer) fn whole_state(&mut self, cursor: &Cursor) -> Vec<u8> {
        self.pending.take_unrecorded(|_| ());
        self.recorder.changes = Changes::default();
        self.recorder.unsorted = Vec::new();
        let whole = Changes {
            given_up: self.given_up.clone(),
            keys: self.keys.as_mut().map(|keys| keys.take_record(true)),
            ..Changes::default()
        };
        let mut noted = self.recorder.origin.noting();
        state::write(&self.marks(cursor), &whole, self.pending.len(), |note| {
            for entry in self.pending.iter() {
                note(entry.sequence, noted(&entry));
            }
        })
    }

    fn change(&mut self, cursor: &Cursor) -> Vec<u8> {
        let marks = self.marks(cursor);
        let mut changes = std::mem::take(&mut self.recorder.changes);
        changes.settled.insert_all(&mut self.recorder.unsorted);
        changes.keys = self.keys.as_mut().map(|keys| keys.take_record(false));
        let pending = &mut self.pending;
        let mut noted = self.recorder.origin.noting();
        state::write(&marks, &changes, pending.unrecorded_len(), |note| {
            pending.take_unrecorded(|entry| note(entry.sequence, noted(entry)));
        })
    }

    fn marks(&self, cursor: &Cursor) -> Marks {
        Marks {
            next: cursor.next(),
            delivered: self.delivered,
            floor: self.floor,
            lasts_end: cursor.lasts_end(),
            reset_from: self.reset_from,
        }
    }

    /// Restores a saved state. Ack waits and delays continue where they left off. Messages for
    /// which `is_stored` returns `false` are dropped.
    pub(in crate::consumer) fn restore(
        &mut self,
        state: &ConsumerState,
        mut is_stored: impl FnMut(Sequence) -> bool,
        now: Now,
    ) {
        self.delivered = state.marks.delivered;
        self.floor = state.marks.floor;
        self.reset_from = state.marks.reset_from;
        let origin = self.recorder.origin;
        let mut are_pending_gone = false;
        for (sequence, delivered) in &state.pending {
            if !is_stored(*sequence) {
                self.recorder.record_forgotten(*sequence, *sequence, now);
                are_pending_gone = true;
                continue;
            }
            let wait = match delivered.wait {
                SavedWait::Unknown => Wait::Since(nanos(now)),
                // The wall clock may have been set back.
                SavedWait::Since(date) => Wait::Since(origin.nanos(date).min(nanos(now))),
                SavedWait::Until(date) => Wait::Until(origin.nanos(date)),
            };
            let first = delivered.consumer_sequence;
            let may_be_late = self.keys.is_some();
            (self.pending).restore(*sequence, first, delivered.deliveries, wait, may_be_late);
        }
        self.pending.sort(&self.waits);
        // A delivery count of 0 means that the delivery was undone. No client has these messages,
        // so queue them now, before later ones can overtake them.
        for (sequence, _) in state.pending.iter().filter(|(_, it)| it.deliveries == 0) {
            self.pending.queue_redelivery(*sequence);
        }
        for sequence in state
            .given_up
            .ranges()
            .flat_map(|(first, last)| first..=last)
        {
            if is_stored(sequence) {
                self.given_up.insert(sequence)
            } else {
                self.recorder.record_forgotten(sequence, sequence, now)
            }
        }
        if let Some(keys) = &mut self.keys {
            let pending = self.pending.iter().map(|entry| entry.sequence).collect();
            let saved = state.keys.clone().unwrap_or_default();
            keys.restore(&saved, pending, now, now.after(self.waits.usual));
        }
        if are_pending_gone {
            self.move_floor();
        }
        if state.marks.lasts_end > 0 {
            // Some of the last-per-subject messages may be omitted from now on.
            self.recorder.changed(now);
        }
    }
}
