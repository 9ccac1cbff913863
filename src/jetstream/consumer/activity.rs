//! Tracks whether clients still use a consumer. *Off the hot path.*
//!
//! The inactive threshold counts from the end of the last use. A pull request counts as use while
//! it waits, and a pending message counts as use until it is due for redelivery.

use super::Moment;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

#[derive(Clone, Copy, Debug)]
pub(super) struct Activity {
    /// The consumer is deleted after this long without clients. Zero means never.
    threshold: Duration,
    /// Jitter, so that consumers do not all expire at once.
    jitter: Duration,
    /// The end of the latest use.
    last_used: MonoTime,
    /// While pull requests are waiting: when to next check that their clients are still subscribed.
    next_interest_check: Option<MonoTime>,
    last_delivery: MonoTime,
    has_delivered: bool,
    last_ack: Option<MonoTime>,
    /// When a client last sent an in-progress ack. Initially, when the consumer started.
    last_progress: MonoTime,
    /// The cause of the latest redelivery.
    last_retry: Option<RetryCause>,
    /// When a client last sent a nak.
    last_nak: MonoTime,
    last_pull: Option<LastPull>,
    /// The activity under previous leaders of the stream.
    pub(super) inherited: LastActive,
}

#[derive(Clone, Copy, Debug)]
struct LastPull {
    at: MonoTime,
    /// Whether the consumer had messages to deliver at that time.
    had_backlog: bool,
}

/// Why a message is due for redelivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryCause {
    Nak,
    DelayedNak,
    AckWait,
}

/// The times of the last delivery and the last ack, in nanoseconds since the epoch.
pub type LastActive = [Option<u64>; 2];

/// Minimum interval between checks for a consumer's clients.
pub const INTEREST_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);

impl Activity {
    pub(super) fn new(created: Moment) -> Activity {
        Activity {
            threshold: Duration::ZERO,
            jitter: Duration::from_millis(100 + created.wall % 900),
            last_used: created.now,
            next_interest_check: None,
            last_delivery: created.now,
            has_delivered: false,
            last_ack: None,
            last_progress: created.now,
            last_retry: None,
            last_nak: MonoTime::ZERO,
            last_pull: None,
            inherited: [None; 2],
        }
    }

    pub(super) fn set_threshold(&mut self, threshold: Duration, is_pull_consumer: bool) {
        self.threshold = threshold;
        if threshold.is_zero() {
            self.next_interest_check = None;
        }
        if is_pull_consumer && !threshold.is_zero() {
            self.threshold += self.jitter;
        }
    }

    /// Sets the time until which the consumer is expected to be in use, which may be in the future.
    /// Only a delivery, or the end of a pull request, moves that time earlier.
    pub(super) fn set_expected_end(&mut self, until: MonoTime) {
        self.last_used = until;
    }

    pub(super) fn record_use(&mut self, at: MonoTime) {
        self.last_used = at.max(self.last_used);
    }

    /// Records whether any pull requests are waiting.
    pub(super) fn set_waiting(&mut self, is_waiting: bool, now: MonoTime) {
        if !is_waiting {
            // The use ends with the last waiting request.
            if self.next_interest_check.take().is_some() {
                self.last_used = now;
            }
        } else if self.next_interest_check.is_none_or(|at| at <= now) && !self.threshold.is_zero() {
            let interval = (self.threshold / 4).max(INTEREST_CHECK_INTERVAL_MIN);
            self.next_interest_check = Some(now.after(interval));
        }
    }

    /// Returns when to check that the clients of waiting requests are still subscribed.
    pub(super) fn next_interest_check(&self) -> MonoTime {
        self.next_interest_check.unwrap_or(MonoTime::NEVER)
    }

    pub(super) fn record_delivery(&mut self, now: MonoTime) {
        self.last_used = now;
        self.last_delivery = now;
        self.has_delivered = true;
    }

    pub(super) fn record_pull(&mut self, at: MonoTime, had_backlog: bool) {
        self.last_pull = Some(LastPull { at, had_backlog });
    }

    /// When a client last pulled successfully, which includes finding no messages. `None` if the
    /// consumer has never had a client, or if the last pull got nothing despite a backlog.
    pub(super) fn last_successful_pull(&self, has_ever_delivered: bool) -> Option<MonoTime> {
        match self.last_pull {
            Some(pull) if pull.had_backlog && pull.at > self.last_delivery => None,
            Some(pull) if !pull.had_backlog => Some(pull.at.max(self.last_delivery)),
            _ => has_ever_delivered.then_some(self.last_delivery),
        }
    }

    /// Records that a client settled a message.
    pub(super) fn record_ack(&mut self, now: MonoTime) {
        self.last_ack = Some(now);
    }

    /// Records an in-progress ack.
    pub(super) fn record_progress(&mut self, now: MonoTime) {
        self.last_progress = now;
    }

    pub(super) fn record_retry(&mut self, retry: RetryCause, now: MonoTime) {
        self.last_retry = Some(retry);
        if retry != RetryCause::AckWait {
            self.last_nak = now;
        }
    }

    pub(super) fn last_retry(&self) -> Option<RetryCause> {
        self.last_retry
    }

    pub(super) fn last_nak(&self) -> MonoTime {
        self.last_nak
    }

    /// Returns the time since the last delivery, or since the consumer started.
    pub(super) fn since_delivery(&self, now: MonoTime) -> Duration {
        now.since(self.last_delivery)
    }

    /// Returns the time since the last ack, counting in-progress acks, or since the consumer
    /// started.
    pub(super) fn since_ack(&self, now: MonoTime) -> Duration {
        let last_ack = self.last_ack.unwrap_or(MonoTime::ZERO);
        now.since(last_ack.max(self.last_progress))
    }

    pub(super) fn last_active(&self, time: Moment) -> LastActive {
        let delivered = self
            .has_delivered
            .then(|| time.wall_time_of(self.last_delivery));
        let acked = self.last_ack.map(|at| time.wall_time_of(at));
        [delivered.or(self.inherited[0]), acked.or(self.inherited[1])]
    }

    /// Returns when the consumer expires unless it is used before then. `last_ack_deadline` gives
    /// the latest ack deadline of its pending messages.
    pub(super) fn expires_at(
        &self,
        last_ack_deadline: impl FnOnce() -> Option<MonoTime>,
    ) -> MonoTime {
        if self.threshold.is_zero() || self.next_interest_check.is_some() {
            return MonoTime::NEVER;
        }
        let last_deadline = last_ack_deadline().unwrap_or(MonoTime::ZERO);
        self.last_used.max(last_deadline).after(self.threshold)
    }
}
