//! Decides when a consumer's progress is written to the log, and builds the records. Used on both
//! the hot path and the control path.
//!
//! Most records piggyback on a write that happens anyway. A consumer requests its own write only
//! when a client is waiting for an ack confirmation, or when the last record is old. Messages whose
//! progress is unwritten when the server stops are redelivered.

use super::Progress;
use crate::consumer::Moment;
use crate::consumer::cursor::Cursor;
use crate::consumer::pending::{Pending, Timer, Unacked, nanos};
use std::time::Duration;
use trunkline_api::progress::state::{
    self, Changes, ConsumerState, Delivered, Positions, SavedWait,
};
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// The changes that are not yet in the log.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    changes: Changes,
    /// The reply subjects of clients waiting for their acks to become durable.
    ack_replies: Vec<Box<[u8]>>,
    /// Additional settled ranges of a consumer with per-key ordering, whose workers ack in any
    /// order.
    unsorted_settled: Vec<(Sequence, Sequence)>,
    /// The deadline for the next record.
    due: Option<MonoTime>,
    /// Whether the next record must be a full state.
    needs_full_state: bool,
    origin: ClockOrigin,
}

/// The wall-clock time at the origin of the shard's clock, in nanoseconds since the Unix epoch.
/// Only wall-clock times are meaningful after a restart.
#[derive(Clone, Copy, Debug, Default)]
struct ClockOrigin(i128);

const NANOS_PER_MILLI: i128 = 1_000_000;

impl ClockOrigin {
    fn from_moment(time: Moment) -> ClockOrigin {
        ClockOrigin(i128::from(time.wall) - i128::from(time.now.nanos()))
    }

    /// Converts a time on the shard's clock to wall-clock milliseconds. It rounds up, so that no
    /// wait ends early.
    fn to_wall_millis(self, nanos: i64) -> u64 {
        let wall_time = self.0 + i128::from(nanos) + (NANOS_PER_MILLI - 1);
        u64::try_from(wall_time / NANOS_PER_MILLI).unwrap_or(0)
    }

    /// The inverse of `to_wall_millis`.
    fn to_shard_nanos(self, wall_time: u64) -> i64 {
        let nanos = i128::from(wall_time) * NANOS_PER_MILLI - self.0;
        i64::try_from(nanos).unwrap_or(if nanos < 0 { i64::MIN } else { i64::MAX })
    }

    /// Returns a function that converts a pending message for a record. It caches the last
    /// converted time, which the messages of one delivery batch share.
    fn converter(self) -> impl FnMut(&Unacked) -> Delivered {
        let mut last_timer = None;
        let mut wait = SavedWait::Unknown;
        move |entry| {
            if last_timer != Some(entry.timer) {
                last_timer = Some(entry.timer);
                wait = match entry.timer {
                    Timer::Since(since) => SavedWait::Since(self.to_wall_millis(since)),
                    Timer::Until(until) => SavedWait::Until(self.to_wall_millis(until)),
                };
            }
            Delivered {
                consumer_sequence: entry.consumer_sequence,
                deliveries: entry.deliveries,
                wait,
            }
        }
    }

    /// Converts a saved wait back to a timer on the shard's clock.
    fn to_timer(self, wait: SavedWait, now: MonoTime) -> Timer {
        match wait {
            SavedWait::Unknown => Timer::Since(nanos(now)),
            // The wall clock may have been set back.
            SavedWait::Since(since) => Timer::Since(self.to_shard_nanos(since).min(nanos(now))),
            SavedWait::Until(until) => Timer::Until(self.to_shard_nanos(until)),
        }
    }
}

pub(in crate::consumer) enum Record {
    Full(Vec<u8>),
    Delta(Vec<u8>),
}

/// Maximum time for which a change waits for its record.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of deliveries in one record. Encoding this many takes a fraction of a
/// millisecond.
const MAX_RECORD_DELIVERIES: usize = 4096;

/// Maximum number of acks waiting for confirmation.
const MAX_ACK_REPLIES: usize = 4096;

impl Recorder {
    pub(super) fn new(time: Moment) -> Recorder {
        Recorder {
            origin: ClockOrigin::from_moment(time),
            ..Recorder::default()
        }
    }

    /// Whether the log has no record since the consumer was created or reset.
    pub(super) fn has_no_record(&self) -> bool {
        self.needs_full_state
    }

    #[inline]
    pub(super) fn mark_dirty(&mut self, now: MonoTime) {
        self.due.get_or_insert_with(|| now.after(SAVE_INTERVAL));
    }

    /// Makes the next record due immediately.
    pub(super) fn mark_urgent(&mut self, now: MonoTime) {
        self.due = Some(now);
    }

    /// Records that these messages, whose deliveries are in the log, are no longer pending.
    #[inline]
    pub(super) fn record_settled(&mut self, first: Sequence, last: Sequence) {
        self.changes.settled.insert_range(first, last);
    }

    #[inline]
    pub(super) fn record_settled_unordered(&mut self, first: Sequence, last: Sequence) {
        self.unsorted_settled.push((first, last));
    }

    pub(super) fn record_given_up(&mut self, sequence: Sequence, now: MonoTime) {
        self.changes.given_up.insert(sequence);
        self.mark_dirty(now);
    }

    /// Records that these messages are no longer given up.
    pub(super) fn record_forgotten(&mut self, first: Sequence, last: Sequence, now: MonoTime) {
        self.changes.given_up.remove_range(first, last);
        self.record_settled(first, last);
        self.mark_dirty(now);
    }

    pub(super) fn check_invariants(&self, pending: &Pending) {
        let Recorder {
            changes,
            ack_replies,
            unsorted_settled,
            due,
            needs_full_state,
            origin: _,
        } = self;
        let has_settled = !changes.settled.is_empty() || !unsorted_settled.is_empty();
        let has_changes =
            has_settled || !changes.given_up.is_empty() || pending.unrecorded_len() > 0;
        assert!(
            due.is_some() || !has_changes && !needs_full_state,
            "each change makes a record due"
        );
        assert!(ack_replies.iter().all(|reply| !reply.is_empty()));
    }
}

impl Progress {
    /// Updates the offset to the wall clock, which the timestamps in records need.
    #[inline]
    pub(in crate::consumer) fn update_clock(&mut self, time: Moment) {
        self.recorder.origin = ClockOrigin::from_moment(time);
    }

    /// Pairs a time on the shard's clock with the corresponding wall-clock time.
    pub(in crate::consumer) fn moment(&self, now: MonoTime) -> Moment {
        let wall = u64::try_from(self.recorder.origin.0 + i128::from(now.nanos())).unwrap_or(0);
        Moment { now, wall }
    }

    /// Makes the next record a full state, because a delta cannot express what happened.
    pub(in crate::consumer) fn request_full_record(&mut self, now: MonoTime) {
        self.recorder.needs_full_state = true;
        self.recorder.mark_urgent(now);
    }

    /// Queues a confirmation to `reply` for when the ack is durable, unless `reply` is empty.
    #[inline]
    pub(in crate::consumer) fn confirm_when_durable(&mut self, reply: &[u8], now: MonoTime) {
        if !reply.is_empty() {
            self.recorder.ack_replies.push(reply.into());
            self.recorder.mark_urgent(now);
        }
    }

    pub(in crate::consumer) fn take_ack_replies(&mut self) -> Vec<Box<[u8]>> {
        std::mem::take(&mut self.recorder.ack_replies)
    }

    /// Returns the deadline for the next record.
    #[inline]
    pub(in crate::consumer) fn record_due(&self, cursor: &Cursor) -> Option<MonoTime> {
        // Write no record while a cumulative ack is only partly applied: after a crash, its
        // remaining messages would never be released. Also wait until the cursor has resolved its
        // start position.
        if self.first_settled().is_some() || !cursor.is_positioned() {
            return None;
        }

        let is_over_limit = self.pending.unrecorded_len() >= MAX_RECORD_DELIVERIES
            || self.recorder.ack_replies.len() >= MAX_ACK_REPLIES;
        if is_over_limit {
            Some(MonoTime::ZERO)
        } else {
            self.recorder.due
        }
    }

    /// Returns the next record, if anything has changed since the last one.
    pub(in crate::consumer) fn take_record(&mut self, cursor: &Cursor) -> Option<Record> {
        // Write no record before the cursor has resolved the start of the deliver policy. Without a
        // record, a restart resolves it again.
        if !cursor.is_positioned() {
            return None;
        }
        self.recorder.due.take()?;

        Some(if std::mem::take(&mut self.recorder.needs_full_state) {
            Record::Full(self.encode_full_state(cursor))
        } else {
            Record::Delta(self.encode_delta(cursor))
        })
    }

    /// Encodes the full state as one record, so that the log can discard the earlier records.
    pub(in crate::consumer) fn encode_full_state(&mut self, cursor: &Cursor) -> Vec<u8> {
        // The full state supersedes all unrecorded changes.
        self.pending.take_unrecorded(|_| ());
        self.recorder.changes = Changes::default();
        self.recorder.unsorted_settled = Vec::new();

        let full = Changes {
            given_up: self.given_up.clone(),
            keys: self.keys.as_mut().map(|keys| keys.take_record(true)),
            ..Changes::default()
        };
        let mut convert = self.recorder.origin.converter();
        state::write(&self.positions(cursor), &full, self.pending.len(), |emit| {
            for entry in self.pending.iter() {
                emit(entry.sequence, convert(&entry));
            }
        })
    }

    fn encode_delta(&mut self, cursor: &Cursor) -> Vec<u8> {
        let positions = self.positions(cursor);
        let mut changes = std::mem::take(&mut self.recorder.changes);
        changes
            .settled
            .insert_all(&mut self.recorder.unsorted_settled);
        changes.keys = self.keys.as_mut().map(|keys| keys.take_record(false));

        let pending = &mut self.pending;
        let mut convert = self.recorder.origin.converter();
        state::write(&positions, &changes, pending.unrecorded_len(), |emit| {
            pending.take_unrecorded(|entry| emit(entry.sequence, convert(entry)));
        })
    }

    fn positions(&self, cursor: &Cursor) -> Positions {
        Positions {
            next: cursor.next(),
            delivered: self.delivered,
            floor: self.floor,
            lasts_end: cursor.last_per_subject_end(),
            reset_from: self.reset_from,
        }
    }

    /// Restores a saved state. Ack waits and delays continue where they left off. Messages for
    /// which `is_stored` returns `false` are dropped.
    pub(in crate::consumer) fn restore(
        &mut self,
        state: &ConsumerState,
        mut is_stored: impl FnMut(Sequence) -> bool,
        now: MonoTime,
    ) {
        self.delivered = state.positions.delivered;
        self.floor = state.positions.floor;
        self.reset_from = state.positions.reset_from;

        // Restore the pending messages and their timers.
        let may_be_out_of_order = self.keys.is_some();
        let mut dropped_pending = false;
        for (&sequence, delivered) in &state.pending {
            if is_stored(sequence) {
                let timer = self.recorder.origin.to_timer(delivered.wait, now);
                let first_delivery = delivered.consumer_sequence;
                let count = delivered.deliveries;
                (self.pending).restore(sequence, first_delivery, count, timer, may_be_out_of_order);
            } else {
                self.recorder.record_forgotten(sequence, sequence, now);
                dropped_pending = true;
            }
        }
        self.pending.rebuild_ack_queues(&self.ack_waits);

        // A delivery count of 0 means that the delivery was undone. No client has these messages,
        // so queue them now, before later ones can overtake them.
        for (&sequence, delivered) in &state.pending {
            if delivered.deliveries == 0 {
                self.pending.queue_redelivery(sequence);
            }
        }

        for sequence in state
            .given_up
            .ranges()
            .flat_map(|(first, last)| first..=last)
        {
            if is_stored(sequence) {
                self.given_up.insert(sequence);
            } else {
                self.recorder.record_forgotten(sequence, sequence, now);
            }
        }

        if let Some(keys) = &mut self.keys {
            let pending = self.pending.iter().map(|entry| entry.sequence).collect();
            let saved = state.keys.clone().unwrap_or_default();
            keys.restore(&saved, pending, now, now.after(self.ack_waits.ack_wait));
        }

        if dropped_pending {
            self.update_floor();
        }
        if state.positions.lasts_end > 0 {
            // Some of the last-per-subject messages may be omitted from now on.
            self.recorder.mark_dirty(now);
        }
    }
}
