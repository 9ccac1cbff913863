//! Counts what happens to the messages that a consumer is meant to receive. It also tracks *lost
//! work*: messages that a client should have processed, but never will. *Hot path.*
//!
//! Invariants
//! - Each such message has ended in exactly one way, is pending, or is waiting for delivery.
//! - A loss is saved immediately, unless the last save was less than [`SAVE_INTERVAL`] ago. It is
//!   then saved when that interval ends.

use crate::advisory::Event;
use crate::consumer::Moment;
use crate::json::{self, Time};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_api::ledger::{Cause, CauseCounts, ConsumerLedger, LostWork};
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// Minimum intervals between saves of lost work, and between advisories about it. An abandoned
/// consumer of a full stream loses a message on every publish.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const ADVISORY_INTERVAL: Duration = Duration::from_secs(10);
/// How many of the most recently lost pending messages are remembered, so that late acks can be
/// counted.
const MAX_LATE_ACK_CANDIDATES: usize = 1024;

/// How a message stops being pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consumer) enum Disposition {
    Acknowledged,
    Terminated,
    /// The message reached `max_deliver`.
    GivenUp,
    Removed(Cause),
}

/// Why the undelivered messages are being counted. Until the count finishes, the totals do not add
/// up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consumer) enum RecountReason {
    /// The consumer has just started.
    Initial,
    /// Many messages were removed at once. The count shows how many of them were undelivered.
    Removed(Cause, Moment),
    /// A user reset the consumer or changed its filter.
    UserChange,
}

#[derive(Debug, Default)]
pub(in crate::consumer) struct Ledger {
    /// When counting started, in nanoseconds since the Unix epoch.
    since: u64,
    /// The total number of messages that the consumer is meant to receive.
    expected: u64,
    recount: Option<RecountReason>,
    acknowledged: u64,
    terminated: u64,
    given_up: u64,
    removed: CauseCounts,
    /// The messages that a reset or a filter change has skipped.
    skipped: u64,
    deliveries: u64,
    redeliveries: u64,
    /// `None` until the consumer loses work.
    lost: Option<Box<LossState>>,
}

#[derive(Debug, Default)]
struct LossState {
    work: LostWork,
    /// When `work` must be saved, if it has changed.
    save_at: Option<MonoTime>,
    /// When the last save was due.
    saved_at: Option<MonoTime>,
    /// The latest cause, and the number of lost messages not yet reported in an advisory.
    unreported: Option<(Cause, u64)>,
    next_advisory_at: MonoTime,
    /// The losses that are not yet in the stream's history.
    unrecorded: Vec<(Cause, u64)>,
    /// The lost messages that a worker may still hold, oldest loss first.
    late_ack_candidates: VecDeque<(Sequence, Cause)>,
}

impl LossState {
    #[inline]
    fn save_soon(&mut self, now: MonoTime) {
        if self.save_at.is_none() {
            let earliest = self.saved_at.map(|at| at.min(now).after(SAVE_INTERVAL));
            self.save_at = earliest.max(Some(now));
        }
    }
}

/// Only `Progress` counts deliveries and their outcomes.
impl Ledger {
    pub(super) fn new(time: Moment) -> Ledger {
        Ledger {
            since: time.wall,
            recount: Some(RecountReason::Initial),
            ..Ledger::default()
        }
    }

    #[inline]
    pub(super) fn record_deliveries(&mut self, count: u64) {
        self.deliveries += count;
    }

    /// Uncounts the latest delivery, because it happened before counting started.
    pub(super) fn uncount_delivery(&mut self) {
        self.deliveries -= 1;
    }

    /// Counts the latest delivery as a redelivery.
    pub(super) fn record_redelivery(&mut self) {
        self.redeliveries += 1;
    }

    #[inline]
    pub(super) fn record_ended(&mut self, disposition: Disposition, count: u64) {
        match disposition {
            Disposition::Acknowledged => self.acknowledged += count,
            Disposition::Terminated => self.terminated += count,
            Disposition::GivenUp => self.given_up += count,
            Disposition::Removed(cause) => self.removed.add(cause, count),
        }
    }
}

impl Ledger {
    /// Reclassifies one of the messages just acknowledged under the ack policy `all` as terminated.
    pub(in crate::consumer) fn reclassify_as_terminated(&mut self) {
        self.acknowledged -= 1;
        self.terminated += 1;
    }

    #[inline]
    pub(in crate::consumer) fn record_arrivals(&mut self, count: u64) {
        self.expected += count;
    }

    #[inline]
    pub(in crate::consumer) fn record_removed(&mut self, cause: Cause, count: u64) {
        self.removed.add(cause, count);
    }

    pub(in crate::consumer) fn recount(&self) -> Option<RecountReason> {
        self.recount
    }

    /// Starts a recount, which [`Ledger::finish_recount`] finishes. Does nothing while the initial
    /// count is still running, because there is no earlier total to compare with.
    pub(in crate::consumer) fn start_recount(&mut self, reason: RecountReason) {
        if self.recount != Some(RecountReason::Initial) {
            self.recount = Some(reason);
        }
    }

    /// Finishes a recount that found `outstanding` messages pending or undelivered. Returns its
    /// reason, and how many messages are missing.
    pub(in crate::consumer) fn finish_recount(
        &mut self,
        outstanding: u64,
    ) -> Option<(RecountReason, u64)> {
        let reason = self.recount.take()?;
        let accounted = self.ended_count() + outstanding;
        let missing = self.expected.saturating_sub(accounted);
        match reason {
            RecountReason::Initial => {}
            RecountReason::Removed(cause, _) => self.removed.add(cause, missing),
            RecountReason::UserChange => self.skipped += missing,
        }

        self.expected = self.ended_count() + outstanding;
        Some((reason, missing))
    }

    fn ended_count(&self) -> u64 {
        self.acknowledged + self.terminated + self.given_up + self.removed.total() + self.skipped
    }
}

/// Lost work.
impl Ledger {
    /// Records `count` messages as lost work. The caller counts their disposition separately.
    #[cold]
    pub(in crate::consumer) fn record_loss(&mut self, cause: Cause, count: u64, time: Moment) {
        let lost = self.lost.get_or_insert_default();
        lost.work.add(cause, count, time.wall);
        lost.save_soon(time.now);

        let mut unrecorded = lost.unrecorded.iter_mut();
        match unrecorded.find(|(entry_cause, _)| *entry_cause == cause) {
            Some((_, sum)) => *sum += count,
            None => lost.unrecorded.push((cause, count)),
        }

        // Each message that reaches `max_deliver` gets its own advisory, so it is left out of the
        // advisory about lost work.
        if cause != Cause::MaxDeliver {
            let prior_count = lost.unreported.map_or(0, |(_, count)| count);
            lost.unreported = Some((cause, prior_count + count));
        }
    }

    /// Remembers a message that was pending when it was lost.
    #[cold]
    pub(in crate::consumer) fn await_late_ack(&mut self, sequence: Sequence, cause: Cause) {
        let late_ack_candidates = &mut self.lost.get_or_insert_default().late_ack_candidates;
        if late_ack_candidates.len() == MAX_LATE_ACK_CANDIDATES {
            late_ack_candidates.pop_front();
        }
        late_ack_candidates.push_back((sequence, cause));
    }

    /// Counts an ack as late if its message is among the recently lost ones.
    #[inline]
    pub(in crate::consumer) fn handle_late_ack(&mut self, sequence: Sequence, now: MonoTime) {
        if let Some(lost) = &mut self.lost
            && let Some(index) = lost
                .late_ack_candidates
                .iter()
                .position(|(candidate, _)| *candidate == sequence)
            && let Some((_, cause)) = lost.late_ack_candidates.remove(index)
        {
            lost.work.acknowledge_late(cause);
            lost.save_soon(now);
        }
    }

    pub(in crate::consumer) fn restore(&mut self, work: LostWork) {
        self.lost.get_or_insert_default().work = work;
    }

    pub(in crate::consumer) fn has_lost_work(&self) -> bool {
        self.lost.is_some()
    }

    /// Serializes the lost work, if there is any.
    pub(in crate::consumer) fn state(&self) -> Option<Vec<u8>> {
        self.lost.as_ref().map(|lost| json::write(&lost.work))
    }

    /// Returns when to call [`Ledger::take_unsaved_state`].
    #[inline]
    pub(in crate::consumer) fn save_due(&self) -> Option<MonoTime> {
        self.lost.as_ref()?.save_at
    }

    #[inline]
    pub(in crate::consumer) fn take_unsaved_state(&mut self) -> Option<Vec<u8>> {
        let lost = self.lost.as_mut()?;
        lost.saved_at = Some(lost.save_at.take()?);
        self.state()
    }

    /// Returns when [`Ledger::poll_event`] will have an event.
    #[inline]
    pub(in crate::consumer) fn next_deadline(&self) -> MonoTime {
        let unreported = self.lost.as_ref().filter(|lost| lost.unreported.is_some());
        unreported.map_or(MonoTime::NEVER, |lost| lost.next_advisory_at)
    }

    pub(in crate::consumer) fn take_unrecorded(&mut self) -> Vec<(Cause, u64)> {
        let lost = self.lost.as_mut();
        lost.map_or_else(Vec::new, |lost| std::mem::take(&mut lost.unrecorded))
    }

    /// Returns the advisory that is due, if any.
    #[inline]
    pub(in crate::consumer) fn poll_event(&mut self, now: MonoTime) -> Option<Event> {
        let lost = self.lost.as_mut()?;
        let (cause, messages) = lost.unreported.take_if(|_| lost.next_advisory_at <= now)?;
        lost.next_advisory_at = now.after(ADVISORY_INTERVAL);
        Some(Event::Lost { cause, messages })
    }
}

impl Ledger {
    pub(in crate::consumer) fn to_api(&self, pending: u64, waiting: u64) -> ConsumerLedger {
        // During a recount, derive the number of waiting messages from the other counts.
        let waiting = match self.recount {
            Some(RecountReason::Removed(..) | RecountReason::UserChange) => {
                self.expected.saturating_sub(self.ended_count() + pending)
            }
            Some(RecountReason::Initial) | None => waiting,
        };
        let messages = match self.recount {
            Some(_) => self.ended_count() + pending + waiting,
            None => self.expected,
        };

        let lost = self.lost.as_ref().map(|lost| lost.work.clone());
        ConsumerLedger {
            since: Time::since_epoch(self.since),
            messages,
            acknowledged: self.acknowledged,
            terminated: self.terminated,
            given_up: self.given_up,
            removed: self.removed.clone(),
            skipped: self.skipped,
            pending,
            waiting,
            deliveries: self.deliveries,
            redeliveries: self.redeliveries,
            lost: lost.unwrap_or_default(),
        }
    }

    /// `outstanding` is the number of pending or undelivered messages.
    pub(in crate::consumer) fn check_invariants(&self, outstanding: u64) {
        let Ledger {
            expected,
            recount,
            acknowledged,
            terminated,
            given_up,
            removed,
            skipped,
            deliveries,
            redeliveries,
            // Any time is valid, and the lost work includes that of previous leaders.
            since: _,
            lost: _,
        } = self;
        assert!(redeliveries <= deliveries);

        let ended = acknowledged + terminated + given_up + removed.total() + skipped;
        assert!(
            recount.is_some() || *expected == ended + outstanding,
            "each message is accounted for: {outstanding} are open, {self:?}"
        );
    }
}
