//! Removes messages, and enforces the limits after a new one is stored. *Hot path.*
//!
//! Removing a message needs its index entry. If that must be read first, nothing is removed, and
//! the caller retries.

use super::limits::MaxTotals;
use super::{AtomicJob, Core, Limits};
use crate::config::Retention;
use crate::consumer::Removal;
use crate::stream::SliceStatus;
use crate::stream::scan::{LoopBudget, NeedsRead, require_index_entry};
use trunkline_api::ledger::Cause;
use trunkline_base::budget::cost;
use trunkline_log::{LeadingSegment, RemovalMode, Sequence, SubjectId};

/// Maximum number of individual removals in one slice (a bounded amount of work). That many take
/// about 100 µs.
const REMOVALS_PER_SLICE: usize = 1024;

/// A segment is only dropped whole if at most this many of its messages have a timer or a pending
/// ack. Each of those needs individual work.
const MAX_TRACKED_PER_SEGMENT: usize = 8 * REMOVALS_PER_SLICE;

impl Core {
    /// Removes a message, and notifies timers and consumers. Returns whether it existed.
    pub(in crate::stream) fn remove(
        &mut self,
        sequence: Sequence,
        mode: RemovalMode,
        reason: Removal,
    ) -> Result<bool, NeedsRead> {
        require_index_entry(&self.log, sequence)?;
        let time = self.time;
        let arrival_time = self.arrival_time();
        let log = self.observed_log();
        Ok(log.remove(sequence, mode, reason, time, arrival_time))
    }

    /// The wall-clock time of a message that displaces others. A mirrored message keeps the time of
    /// its origin, so the messages that it displaces are recent however far the mirror lags.
    #[inline]
    fn arrival_time(&self) -> u64 {
        match self.config.mirror {
            Some(_) => self.log.last_time(),
            None => self.time.wall,
        }
    }

    /// Removes the oldest message of a non-empty subject.
    #[inline]
    pub(in crate::stream) fn remove_first_of(
        &mut self,
        subject: SubjectId,
        reason: Removal,
    ) -> Result<(), NeedsRead> {
        let first = self.log.first_of(subject).ok_or(NeedsRead)?;
        self.remove(first, RemovalMode::Plain, reason).map(drop)
    }

    /// Removes the message `first`, and any number of the following ones up to `last`. No consumer
    /// may still need them, so only timers are notified. Returns the last sequence removed.
    pub(super) fn remove_unclaimed(
        &mut self,
        first: Sequence,
        last: Sequence,
        cause: Cause,
    ) -> Result<Sequence, NeedsRead> {
        require_index_entry(&self.log, first)?;
        let count_before = self.state().messages;
        let end = self.log.remove_range(first, last);
        let count = count_before - self.state().messages;
        self.ledger.count_removed(cause, count, self.time.wall);

        for sequence in first..=end {
            self.timers.remove(sequence);
            self.log.meter.count(cost::OPERATION);
        }
        Ok(end)
    }

    /// Drops whole segments from the start of the log, until the slice ends or `should_drop`
    /// returns `false` for the next segment. Returns the number of messages dropped. If a segment
    /// cannot be dropped whole, the caller removes its messages one by one.
    pub(in crate::stream) fn drop_segments(
        &mut self,
        reason: Removal,
        should_drop: impl Fn(&Core, &LeadingSegment) -> bool,
    ) -> u64 {
        let slice_end = self.log.slice_end();
        let mut messages = 0;
        while !self.log.meter.has_reached(slice_end)
            && let Some(segment) = self.log.leading_segment()
            // Dropping a segment visits every consumer, so it only pays off if the segment has more
            // messages than there are consumers.
            && segment.messages > 1 + self.consumers.len() as u64
            && should_drop(self, &segment)
        {
            let Some(with_timers) = self.check_bulk_drop(&segment, reason) else {
                break;
            };
            let consumers = &mut self.consumers;
            if !consumers.drop_segment(&mut self.log, &segment, reason, self.time) {
                break;
            }
            self.record_bulk_drop(&segment, with_timers, reason);
            messages += segment.messages;
        }
        messages
    }

    /// Drops all messages at once, if possible. Returns how many were dropped.
    pub(super) fn drop_all(&mut self, reason: Removal) -> u64 {
        let state = self.state();
        let whole_log = LeadingSegment {
            first: state.first,
            last: state.last,
            messages: state.messages,
            bytes: state.bytes,
            last_time: state.last_time,
        };
        if whole_log.messages <= 1 + self.consumers.len() as u64 {
            return 0;
        }
        let Some(with_timers) = self.check_bulk_drop(&whole_log, reason) else {
            return 0;
        };

        self.dropped.push(self.log.drop_all());
        self.consumers
            .handle_all_dropped(&whole_log, reason, self.time);
        self.record_bulk_drop(&whole_log, with_timers, reason);
        whole_log.messages
    }

    /// Updates the ledger and the timers. `with_timers` comes from [`Core::check_bulk_drop`].
    fn record_bulk_drop(
        &mut self,
        dropped: &LeadingSegment,
        with_timers: Vec<Sequence>,
        reason: Removal,
    ) {
        self.ledger
            .count_removed(reason.cause(), dropped.messages, self.time.wall);
        for sequence in with_timers {
            self.timers.remove(sequence);
        }
        debug_assert!(
            self.timers.up_to(dropped.last).next().is_none(),
            "a timer outlives its message"
        );
    }

    /// Checks whether the oldest messages may be dropped in bulk. If so, returns the sequences of
    /// those that have timers.
    fn check_bulk_drop(&self, oldest: &LeadingSegment, reason: Removal) -> Option<Vec<Sequence>> {
        let max = MAX_TRACKED_PER_SEGMENT;
        let meter = &self.log.meter;
        let with_timers: Vec<Sequence> = self.timers.up_to(oldest.last).take(max + 1).collect();
        meter.count(with_timers.len());
        let is_allowed = with_timers.len() <= max
            && !self.log.needs_single_removals()
            && self
                .consumers
                .can_drop_in_bulk(oldest, reason, self.arrival_time(), max, meter);
        is_allowed.then_some(with_timers)
    }

    /// Returns how many messages one slice may remove. Every consumer may have to be notified of
    /// each.
    pub(super) fn removals_per_slice(&self) -> usize {
        REMOVALS_PER_SLICE / (1 + self.consumers.len() / 8).min(REMOVALS_PER_SLICE)
    }

    /// Returns a work budget limited to `removals_per_slice` removals, or fewer if their subjects
    /// make them expensive.
    #[inline]
    pub(in crate::stream) fn removal_slice(&self) -> LoopBudget {
        LoopBudget::new(&self.log, self.removals_per_slice())
    }

    #[inline]
    pub(in crate::stream) fn limits(&self) -> Limits<'_> {
        Limits::new(&self.config, &self.damage).suspended_if(self.is_filling)
    }

    /// Pins the part of the log's index that the limits need on every publish.
    pub(in crate::stream) fn pin_index(&mut self) {
        let pinned = self.limits().pinned();
        self.log.cache().pin_index(pinned);
    }

    /// Removes the messages that exceed the limits now that `sequence` has been stored.
    #[inline]
    pub(in crate::stream) fn enforce_limits(&mut self, sequence: Sequence) {
        let limits = self.limits();
        if limits.per_subject().is_none() {
            if limits.max_totals().is_none() {
                return;
            }
            self.displace_ranges(sequence);
        }

        let subject = self
            .log
            .subject_of(sequence)
            .expect("the message was just stored");
        if self.displace(Some(subject)).is_err() {
            // Keep the name, because the subject's ID may be reused in the meantime.
            let mut name = Vec::new();
            self.log.subject_name(subject, &mut name);
            self.atomic
                .push_awaiting_read(AtomicJob::Displace(name.into()));
        }
    }

    /// Does one slice of [`Core::enforce_limits`]. [`Core::trim_totals`] does the rest.
    #[inline]
    pub(super) fn displace(&mut self, subject: Option<SubjectId>) -> Result<(), NeedsRead> {
        if let Some(max) = self.limits().per_subject()
            && let Some(subject) = subject
        {
            for _ in 0..self.removals_per_slice() {
                let state = self.log.subject_state(subject);
                if state.is_none_or(|state| state.count <= max) {
                    break;
                }
                self.remove_first_of(subject, Removal::Displaced(Cause::MaxMsgsPerSubject))?;
            }
        }
        self.remove_beyond_limits().map(|_| ())
    }

    /// Returns the stream-wide limits. They are suspended while a per-subject displacement is
    /// pending, which may free enough space.
    #[inline]
    fn active_totals(&self) -> Option<MaxTotals> {
        let max = self.limits().max_totals()?;
        (!self.atomic.has_displacement()).then_some(max)
    }

    /// Removes the oldest messages beyond `max_msgs` and `max_bytes`, one by one.
    #[inline]
    fn remove_beyond_limits(&mut self) -> Result<SliceStatus, NeedsRead> {
        let Some(max) = self.active_totals() else {
            return Ok(SliceStatus::Idle);
        };

        let mut slice = self.removal_slice();
        while slice.try_continue(&self.log) {
            let state = self.state();
            if !max.is_exceeded_by(state.messages, state.bytes) {
                return Ok(SliceStatus::Idle);
            }
            let reason = Removal::Displaced(max.exceeded_limit(state.messages));
            self.remove(state.first, RemovalMode::Plain, reason)?;
        }
        Ok(SliceStatus::More)
    }

    /// Does one slice of removing the messages beyond `max_msgs` and `max_bytes`.
    pub(in crate::stream) fn trim_totals(&mut self) -> Result<SliceStatus, NeedsRead> {
        if let Some(max) = self.active_totals() {
            let is_excess = |core: &Core, segment: &LeadingSegment| {
                let state = core.state();
                state.messages - segment.messages >= max.messages
                    || state.bytes - segment.bytes >= max.bytes
            };
            let reason = Removal::Displaced(max.exceeded_limit(self.state().messages));
            if self.drop_segments(reason, is_excess) > 0 {
                return Ok(SliceStatus::More);
            }
        }

        self.remove_beyond_limits()
    }

    /// Whether it is unknown which messages consumers want, because the stream is damaged or is
    /// being filled by a migration.
    #[inline]
    pub(in crate::stream) fn has_unknown_interest(&self) -> bool {
        self.config.retention == Retention::Interest && self.damage.needs_operator()
            || self.is_filling
    }
}
