//! Removes messages, and enforces the limits after a new one is stored. *Hot path.*
//!
//! Removing a message needs its index entry. If that must be read first, nothing is removed, and
//! the caller retries.

use super::{AtomicJob, Core, Limits};
use crate::config::Retention;
use crate::consumer::Removal as Why;
use crate::stream::Rest;
use crate::stream::scan::{Slice, Unread, need_entry};
use trunkline_api::ledger::Cause;
use trunkline_base::budget::price;
use trunkline_log::{Leading, Removal, Sequence, SubjectId};

/// Maximum number of individual removals in one slice (a bounded amount of work). That many take
/// about 100 µs.
const REMOVALS_PER_SLICE: usize = 1024;

/// A segment is only dropped whole if at most this many of its messages have a timer or a pending
/// ack. Each of those needs individual work.
const TRACKED_IN_SEGMENT_MAX: usize = 8 * REMOVALS_PER_SLICE;

/// Returns which limit a stream with this many messages exceeds, given that it exceeds `max_msgs`
/// or `max_bytes`.
#[inline]
pub(super) fn exceeded_limit(messages: u64, messages_max: u64) -> Cause {
    if messages > messages_max {
        Cause::MaxMsgs
    } else {
        Cause::MaxBytes
    }
}

impl Core {
    /// Removes a message, and notifies timers and consumers. Returns whether it existed.
    pub(in crate::stream) fn remove(
        &mut self,
        sequence: Sequence,
        how: Removal,
        why: Why,
    ) -> Result<bool, Unread> {
        need_entry(&self.log, sequence)?;
        let time = self.time;
        Ok(self.observed_log().remove(sequence, how, why, time))
    }

    /// Removes the oldest message of a non-empty subject.
    #[inline]
    pub(in crate::stream) fn remove_first_of(
        &mut self,
        subject: SubjectId,
        why: Why,
    ) -> Result<(), Unread> {
        let first = self.log.first_of(subject).ok_or(Unread)?;
        self.remove(first, Removal::Plain, why).map(drop)
    }

    /// Removes the message `first`, and any number of the following ones up to `last`. No consumer
    /// may still need them, so only timers are notified. Returns the last sequence removed.
    pub(super) fn remove_unclaimed(
        &mut self,
        first: Sequence,
        last: Sequence,
        cause: Cause,
    ) -> Result<Sequence, Unread> {
        need_entry(&self.log, first)?;
        let before = self.state().messages;
        let end = self.log.remove_range(first, last);
        let count = before - self.state().messages;
        self.ledger.removed(cause, count, self.time.wall);
        for sequence in first..=end {
            self.timers.removed(sequence);
            self.log.meter.count(price::OPERATION);
        }
        Ok(end)
    }

    /// Drops whole segments from the start of the log, until the slice ends or `should_drop`
    /// returns `false` for the next segment. Returns the number of messages dropped. If a segment
    /// cannot be dropped whole, the caller removes its messages one by one.
    pub(in crate::stream) fn drop_segments(
        &mut self,
        why: Why,
        is_over: impl Fn(&Core, &Leading) -> bool,
    ) -> u64 {
        let slice = self.log.slice();
        let mut messages = 0;
        while !self.log.meter.has_reached(slice)
            && let Some(segment) = self.log.leading_segment()
            // Dropping a segment visits every consumer, so it only pays off if the segment has more
            // messages than there are consumers.
            && segment.messages > 1 + self.consumers.len() as u64
            && is_over(self, &segment)
        {
            let Some(timed) = self.check_drop(&segment, why) else {
                break;
            };
            if !(self.consumers).drop_segment(&mut self.log, &segment, why, self.time) {
                break;
            }
            timed.into_iter().for_each(|one| self.timers.removed(one));
            debug_assert!(
                self.timers.up_to(segment.last).next().is_none(),
                "a timer outlives its segment"
            );
            (self.ledger).removed(why.cause(), segment.messages, self.time.wall);
            messages += segment.messages;
        }
        messages
    }

    /// Drops all messages at once, if possible. Returns how many were dropped.
    pub(super) fn drop_all(&mut self, why: Why) -> u64 {
        let state = self.state();
        let all = Leading {
            first: state.first,
            last: state.last,
            messages: state.messages,
            bytes: state.bytes,
            last_time: state.last_time,
        };
        if all.messages <= 1 + self.consumers.len() as u64 {
            return 0;
        }
        let Some(timed) = self.check_drop(&all, why) else {
            return 0;
        };
        let dropped = self.log.drop_all();
        self.dropped.push(dropped);
        self.consumers.dropped_all(&all, why, self.time);
        (self.ledger).removed(why.cause(), all.messages, self.time.wall);
        timed.into_iter().for_each(|one| self.timers.removed(one));
        debug_assert!(
            self.timers.up_to(all.last).next().is_none(),
            "a timer outlives its message"
        );
        all.messages
    }

    /// Checks whether the oldest messages may be dropped in bulk. If so, returns the sequences of
    /// those that have timers.
    fn check_drop(&self, oldest: &Leading, why: Why) -> Option<Vec<Sequence>> {
        let max = TRACKED_IN_SEGMENT_MAX;
        let meter = &self.log.meter;
        let timed: Vec<Sequence> = self.timers.up_to(oldest.last).take(max + 1).collect();
        meter.count(timed.len());
        let is_allowed = timed.len() <= max
            && !self.log.needs_single_removals()
            && self
                .consumers
                .allow_drop(oldest, why, self.time, max, meter);
        is_allowed.then_some(timed)
    }

    /// Returns how many messages one slice may remove. Every consumer may have to be notified of
    /// each.
    pub(super) fn removals_per_slice(&self) -> usize {
        REMOVALS_PER_SLICE / (1 + self.consumers.len() / 8).min(REMOVALS_PER_SLICE)
    }

    /// Returns a work budget limited to `removals_per_slice` removals, or fewer if their subjects
    /// make them expensive.
    #[inline]
    pub(in crate::stream) fn slice_of_removals(&self) -> Slice {
        Slice::new(&self.log, self.removals_per_slice())
    }

    #[inline]
    pub(in crate::stream) fn limits(&self) -> Limits<'_> {
        Limits::of(&self.config, &self.damage).suspended(self.is_filling)
    }

    /// Pins the part of the log's index that the limits need on every publish.
    pub(in crate::stream) fn pin_index(&mut self) {
        let pinned = self.limits().pinned();
        self.log.cache().pin_index(pinned);
    }

    /// Removes the messages that exceed the limits now that `sequence` has been stored.
    #[inline]
    pub(in crate::stream) fn make_room(&mut self, sequence: Sequence) {
        let limits = self.limits();
        if limits.per_subject().is_none() && limits.totals().is_none() {
            return;
        }
        if limits.per_subject().is_none() {
            self.displace_ranges(sequence);
        }
        let subject = self.log.subject_of(sequence).expect("the message was just stored");
        if self.displace(Some(subject)).is_err() {
            // Keep the name, because the subject's ID may be reused in the meantime.
            let mut name = Vec::new();
            self.log.subject_name(subject, &mut name);
            self.atomic.push_unread(AtomicJob::Displace(name.into()));
        }
    }

    /// Does one slice of [`Core::make_room`]. [`Core::trim_totals`] does the rest.
    #[inline]
    pub(super) fn displace(&mut self, subject: Option<SubjectId>) -> Result<(), Unread> {
        if let Some((max, subject)) = self.limits().per_subject().zip(subject) {
            for _ in 0..self.removals_per_slice() {
                let state = self.log.subject_state(subject);
                if state.is_none_or(|state| state.count <= max) {
                    break;
                }
                self.remove_first_of(subject, Why::Displaced(Cause::MaxMsgsPerSubject))?;
            }
        }
        self.remove_beyond_limits().map(|_| ())
    }

    /// Returns the stream-wide limits. They are suspended while a per-subject displacement is
    /// pending, which may free enough space.
    #[inline]
    fn totals(&self) -> Option<(u64, u64)> {
        let totals = self.limits().totals();
        totals.filter(|_| !self.atomic.has_displacement())
    }

    /// Removes the oldest messages beyond `max_msgs` and `max_bytes`, one by one.
    #[inline]
    fn remove_beyond_limits(&mut self) -> Result<Rest, Unread> {
        let Some((messages_max, bytes_max)) = self.totals() else {
            return Ok(Rest::Idle);
        };
        let mut slice = self.slice_of_removals();
        while slice.goes_on(&self.log) {
            let state = self.state();
            if state.messages <= messages_max && state.bytes <= bytes_max {
                return Ok(Rest::Idle);
            }
            let why = Why::Displaced(exceeded_limit(state.messages, messages_max));
            self.remove(state.first, Removal::Plain, why)?;
        }
        Ok(Rest::More)
    }

    /// Does one slice of removing the messages beyond `max_msgs` and `max_bytes`.
    pub(in crate::stream) fn trim_totals(&mut self) -> Result<Rest, Unread> {
        if let Some((messages_max, bytes_max)) = self.totals() {
            let is_beyond = |stream: &Core, segment: &Leading| {
                let state = stream.state();
                state.messages - segment.messages >= messages_max
                    || state.bytes - segment.bytes >= bytes_max
            };
            let why = Why::Displaced(exceeded_limit(self.state().messages, messages_max));
            if self.drop_segments(why, is_beyond) > 0 {
                return Ok(Rest::More);
            }
        }
        self.remove_beyond_limits()
    }

    /// Whether it is unknown which messages consumers want, because the stream is damaged or is
    /// being filled by a migration.
    #[inline]
    pub(super) fn has_unknown_interest(&self) -> bool {
        self.config.retention == Retention::Interest && self.damage.needs_user() || self.is_filling
    }
}
