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
use trunkline_api::ledger::{ByCause, Cause, ConsumerLedger, LostWork};
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// Minimum intervals between saves of lost work, and between advisories about it. An abandoned
/// consumer of a full stream loses a message on every publish.
const SAVED_EVERY: Duration = Duration::from_secs(1);
const ADVISORY_INTERVAL: Duration = Duration::from_secs(10);
/// How many of the most recently lost pending messages are remembered, so that late acks can be
/// counted.
const WITH_WORKERS_MAX: usize = 1024;

/// How a message stops being pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consumer) enum Ending {
    Acknowledged,
    Terminated,
    /// The message reached `max_deliver`.
    GivenUp,
    Removed(Cause),
}

/// Why the undelivered messages are being counted. Until the count finishes, the totals do not add
/// up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consumer) enum Recount {
    /// The consumer has just started.
    First,
    /// Many messages were removed at once. The count shows how many of them were undelivered.
    Removed(Cause, Moment),
    /// A user reset the consumer or changed its filter.
    Ordered,
}

#[derive(Debug, Default)]
pub(in crate::consumer) struct Ledger {
    /// When counting started, in nanoseconds since the Unix epoch.
    since: u64,
    /// The total number of messages that the consumer is meant to receive.
    owed: u64,
    recount: Option<Recount>,
    acknowledged: u64,
    terminated: u64,
    given_up: u64,
    removed: ByCause,
    /// The messages that a reset or a filter change has skipped.
    skipped: u64,
    deliveries: u64,
    redeliveries: u64,
    /// `None` until the consumer loses work.
    lost: Option<Box<Lost>>,
}

#[derive(Debug, Default)]
struct Lost {
    work: LostWork,
    /// When `work` must be saved, if it has changed.
    save_at: Option<Now>,
    /// When the last save was due.
    saved_at: Option<Now>,
    /// The latest cause, and the number of lost messages not yet reported in an advisory.
    untold: Option<(Cause, u64)>,
    tell_from: Now,
    /// The losses that are not yet in the stream's history.
    unrecorded: Vec<(Cause, u64)>,
    /// The lost messages that a worker may still hold, oldest loss first.
    with_workers: VecDeque<(Sequence, Cause)>,
}

impl Lost {
    #[inline]
    fn save_soon(&mut self, now: Now) {
        if self.save_at.is_none() {
            let earliest = self.saved_at.map(|at| at.min(now).after(SAVED_EVERY));
            self.save_at = earliest.max(Some(now));
        }
    }
}

/// Only `Progress` counts deliveries and their outcomes.
impl Ledger {
    pub(super) fn new(time: Moment) -> Ledger {
        Ledger {
            since: time.wall,
            recount: Some(Recount::First),
            ..Ledger::default()
        }
    }

    #[inline]
    pub(super) fn delivered(&mut self, count: u64) {
        self.deliveries += count;
    }

    /// Uncounts the latest delivery, because it happened before counting started.
    pub(super) fn delivered_before_start(&mut self) {
        self.deliveries -= 1;
    }

    /// Counts the latest delivery as a redelivery.
    pub(super) fn delivered_again(&mut self) {
        self.redeliveries += 1;
    }

    #[inline]
    pub(super) fn ended(&mut self, ending: Ending, count: u64) {
        match ending {
            Ending::Acknowledged => self.acknowledged += count,
            Ending::Terminated => self.terminated += count,
            Ending::GivenUp => self.given_up += count,
            Ending::Removed(cause) => self.removed.add(cause, count),
        }
    }
}

impl Ledger {
    /// Reclassifies one of the messages just acknowledged under the ack policy `all` as terminated.
    pub(in crate::consumer) fn terminated_among_acknowledged(&mut self) {
        self.acknowledged -= 1;
        self.terminated += 1;
    }

    #[inline]
    pub(in crate::consumer) fn arrived(&mut self, count: u64) {
        self.owed += count;
    }

    #[inline]
    pub(in crate::consumer) fn removed_undelivered(&mut self, cause: Cause, count: u64) {
        self.removed.add(cause, count);
    }

    pub(in crate::consumer) fn recount(&self) -> Option<Recount> {
        self.recount
    }

    /// Starts a recount, which [`Ledger::finish_recount`] finishes. Does nothing while the initial
    /// count is still running, because there is no earlier total to compare with.
    pub(in crate::consumer) fn begin_recount(&mut self, why: Recount) {
        if self.recount != Some(Recount::First) {
            self.recount = Some(why);
        }
    }

    /// Finishes a recount that found `open` messages pending or undelivered. Returns its reason,
    /// and how many messages are missing.
    pub(in crate::consumer) fn end_recount(&mut self, open: u64) -> Option<(Recount, u64)> {
        let why = self.recount.take()?;
        let missing = self.owed.saturating_sub(self.ended_count() + open);
        match why {
            Recount::First => {}
            Recount::Removed(cause, _) => self.removed.add(cause, missing),
            Recount::Ordered => self.skipped += missing,
        }
        self.owed = self.ended_count() + open;
        Some((why, missing))
    }

    fn ended_count(&self) -> u64 {
        self.acknowledged + self.terminated + self.given_up + self.removed.total() + self.skipped
    }
}

/// Lost work.
impl Ledger {
    /// Records `count` messages as lost work. The caller counts their disposition separately.
    #[cold]
    pub(in crate::consumer) fn lose(&mut self, cause: Cause, count: u64, time: Moment) {
        let lost = self.lost.get_or_insert_default();
        lost.work.add(cause, count, time.wall);
        lost.save_soon(time.now);
        match lost.unrecorded.iter_mut().find(|(own, _)| *own == cause) {
            Some((_, sum)) => *sum += count,
            None => lost.unrecorded.push((cause, count)),
        }

        // Each message that reaches `max_deliver` gets its own advisory, so it is left out of the
        // advisory about lost work.
        if cause != Cause::MaxDeliver {
            let before = lost.untold.map_or(0, |(_, count)| count);
            lost.untold = Some((cause, before + count));
        }
    }

    /// Remembers a message that was pending when it was lost.
    #[cold]
    pub(in crate::consumer) fn await_late_ack(&mut self, sequence: Sequence, cause: Cause) {
        let with_workers = &mut self.lost.get_or_insert_default().with_workers;
        if with_workers.len() == WITH_WORKERS_MAX {
            with_workers.pop_front();
        }
        with_workers.push_back((sequence, cause));
    }

    /// Counts an ack as late if its message is among the recently lost ones.
    #[inline]
    pub(in crate::consumer) fn take_late_ack(&mut self, sequence: Sequence, now: Now) {
        if let Some(lost) = &mut self.lost
            && let Some(place) = lost
                .with_workers
                .iter()
                .position(|(own, _)| *own == sequence)
            && let Some((_, cause)) = lost.with_workers.remove(place)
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
    pub(in crate::consumer) fn save_due(&self) -> Option<Now> {
        self.lost.as_ref()?.save_at
    }

    #[inline]
    pub(in crate::consumer) fn take_unsaved_state(&mut self) -> Option<Vec<u8>> {
        let lost = self.lost.as_mut()?;
        lost.saved_at = Some(lost.save_at.take()?);
        self.state()
    }

    /// Returns when [`Ledger::take_event`] will have an event.
    #[inline]
    pub(in crate::consumer) fn next_time(&self) -> Now {
        let untold = self.lost.as_ref().filter(|lost| lost.untold.is_some());
        untold.map_or(Now::NEVER, |lost| lost.tell_from)
    }

    pub(in crate::consumer) fn take_unrecorded(&mut self) -> Vec<(Cause, u64)> {
        let lost = self.lost.as_mut();
        lost.map_or_else(Vec::new, |lost| std::mem::take(&mut lost.unrecorded))
    }

    /// Returns the advisory that is due, if any.
    #[inline]
    pub(in crate::consumer) fn take_event(&mut self, now: Now) -> Option<Event> {
        let lost = self.lost.as_mut()?;
        let (cause, messages) = lost.untold.take_if(|_| lost.tell_from <= now)?;
        lost.tell_from = now.after(ADVISORY_INTERVAL);
        Some(Event::Lost { cause, messages })
    }
}

impl Ledger {
    pub(in crate::consumer) fn shown(&self, pending: u64, waiting: u64) -> ConsumerLedger {
        // During a recount, derive the number of waiting messages from the other counts.
        let waiting = match self.recount {
            Some(Recount::Removed(..) | Recount::Ordered) => {
                self.owed.saturating_sub(self.ended_count() + pending)
            }
            Some(Recount::First) | None => waiting,
        };
        let messages = match self.recount {
            Some(_) => self.ended_count() + pending + waiting,
            None => self.owed,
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

    /// `open` is the number of pending or undelivered messages.
    pub(in crate::consumer) fn check_invariants(&self, open: u64) {
        let Ledger {
            owed,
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
            recount.is_some() || *owed == ended + open,
            "each message is accounted for: {open} are open, {self:?}"
        );
    }
}
