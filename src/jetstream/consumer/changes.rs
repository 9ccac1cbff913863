//! Handles external changes to a consumer: messages being appended and removed, and configuration
//! updates. *Appends and removals: hot path.*

use super::config::{self, ConsumerConfig, DeliverPolicy};
use super::output::Output;
use super::pending::AckWaits;
use super::progress::{Ending, Recount, Worker};
use super::{Action, Consumer, Moment, Side, filter_of, push_output};
use crate::advisory::Event;
use crate::advisory::REMOVED_UNACKED;
use crate::errors::{ApiError, CONSUMER_INVALID_RESET};
use trunkline_api::ledger::Cause;
use trunkline_base::clock::Now;
use trunkline_log::{Leading, Log, Sequence};

/// How a message was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Individually, by age or by request.
    Single(Cause),
    /// By a limit, to make space for a newer message.
    Displaced(Cause),
    /// As part of a purge.
    Purge(Cause),
    /// By a rollup, together with all other messages that the newer one replaces.
    Rollup(Cause),
}

impl Removal {
    #[inline]
    pub fn cause(self) -> Cause {
        match self {
            Removal::Single(cause)
            | Removal::Displaced(cause)
            | Removal::Purge(cause)
            | Removal::Rollup(cause) => cause,
        }
    }

    /// Whether a newer message caused the removal.
    pub fn is_displacement(self) -> bool {
        matches!(self, Removal::Displaced(_) | Removal::Rollup(_))
    }

    /// Whether removing a pending message this way publishes an advisory. nats-server publishes
    /// none for purges.
    fn is_reported(self) -> bool {
        matches!(self, Removal::Single(_) | Removal::Displaced(_))
    }
}

impl Consumer {
    /// Handles an appended message that matches the filter.
    #[inline]
    pub fn appended(&mut self, sequence: Sequence) {
        self.appended_range(sequence, 1);
    }

    /// Handles `count` appended messages with consecutive sequences, which all match the filter.
    #[inline]
    pub fn appended_range(&mut self, first: Sequence, count: u64) {
        let ahead = self.cursor.appended(first, count);
        self.progress.ledger_mut().arrived(ahead);
    }

    /// Handles the removal of a message that matches the filter.
    pub fn removed(
        &mut self,
        sequence: Sequence,
        why: Removal,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        if self.cursor.removed(sequence) {
            self.count_undelivered(why.cause(), time);
        }
        self.forget(sequence, why, time, outputs);
    }

    /// Handles the removal of the log's oldest segment, in which `matching` messages matched the
    /// filter.
    pub fn dropped(
        &mut self,
        segment: &Leading,
        matching: u64,
        why: Removal,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        self.cursor.dropped(segment, matching);
        self.progress
            .forget_given_up_through(segment.last, time.now);
        for sequence in self.pending_up_to(segment.last).collect::<Vec<_>>() {
            self.forget(sequence, why, time, outputs);
        }
        if self.progress.ledger().recount() != Some(Recount::Ordered) {
            self.begin_recount(Recount::Removed(why.cause(), time));
        }
    }

    /// Drops the delivery state of a removed message, if it has any. The message need not match the
    /// filter.
    pub fn forget(
        &mut self,
        sequence: Sequence,
        why: Removal,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        self.progress.forget_given_up(sequence, time.now);
        let ending = Ending::Removed(why.cause());
        let settled = self
            .progress
            .settle(sequence, ending, Worker::MayGoOn, time.now);
        let Some(entry) = settled else {
            return;
        };

        self.count_unacknowledged(sequence, why.cause(), time);
        if !entry.is_due() && !self.config.is_push() {
            // A client was processing the message until now, which counts as activity.
            self.activity.seen(time.now);
        }
        if why.is_reported() {
            push_output(
                outputs,
                Action::Event(Event::Terminated {
                    sequence,
                    consumer_sequence: entry.consumer_sequence,
                    deliveries: entry.deliveries.into(),
                    reason: REMOVED_UNACKED.to_owned(),
                }),
            );
        }
    }

    /// Handles a purge that left no matching message before `first`. The purged messages count as
    /// delivered and acknowledged.
    pub fn purged(&mut self, first: Sequence, time: Moment) {
        if self.displaced.len() > 0 || self.cursor.lasts_end() > 0 {
            // The consumer still has copies of displaced messages, or last-per-subject messages, to
            // deliver. Delivering those will advance its positions.
            return;
        }
        self.cursor.skip_to(first);
        self.progress
            .follow_purge(first, self.cursor.next(), time.now);
    }

    /// Replaces the configuration. `new` must have its defaults filled in, and have passed
    /// [`config::update`].
    pub fn update(&mut self, new: ConsumerConfig, time: Moment, outputs: &mut Vec<Output>) {
        let old = std::mem::take(&mut *self.config);
        let has_new_filter = filter_of(&old) != filter_of(&new);
        let has_new_pause = old.pause_until != new.pause_until;
        let has_new_receiver = old.deliver_subject != new.deliver_subject;
        let has_new_rate = old.rate_limit != new.rate_limit;
        self.apply_config(new, time);
        if has_new_filter {
            self.filtered_since = self.cursor.next();
            self.displaced.clear();
            self.cursor.set_filter(filter_of(&self.config));
            self.progress.follow_filter(time.now);
            self.begin_recount(Recount::Ordered);
        }
        if old.inactive_threshold != self.config.inactive_threshold {
            self.activity.seen(time.now);
        }
        if let Side::Pull(requests) = &mut self.side {
            requests.update(&self.config, time.now);
        }
        if let Side::Push(receiver) = &mut self.side {
            if has_new_receiver {
                receiver.subject = self.config.deliver_subject.as_bytes().into();
                receiver.is_listening = false;
            }
            if has_new_rate {
                receiver.set_rate(self.config.rate_limit, self.message_bytes_max, time.now);
            }
        }
        if has_new_receiver {
            // The new receiver gets everything that the old one did not acknowledge.
            let waiting = self
                .progress
                .pending()
                .iter()
                .filter(|entry| !entry.is_due());
            self.inherited = waiting.map(|entry| entry.sequence).collect();
            self.inherited.reverse();
        }
        if has_new_pause {
            let event = match self.paused_until {
                Some(_) => Event::Paused,
                None => Event::Resumed,
            };
            push_output(outputs, Action::Event(event));
        }
    }

    /// Treats the consumer as in use until `until`. `inactive_threshold` counts from then, or from
    /// the client's actual use if that comes earlier.
    pub(crate) fn expect_client_until(&mut self, until: Now) {
        self.activity.expect_until(until);
    }

    pub(super) fn apply_config(&mut self, config: ConsumerConfig, time: Moment) {
        self.progress.set_waits(AckWaits {
            usual: config.ack_wait.duration(),
            steps: config.backoff.iter().map(|wait| wait.duration()).collect(),
        });
        self.redelivery = config::Redelivery::of(&config);
        self.sampling.0 = config::sampling(&config.sample_frequency).unwrap_or(0);
        let threshold = config.inactive_threshold.duration();
        self.activity.set_threshold(threshold, !config.is_push());
        self.config_bytes = config.memory();
        *self.config = config;
        self.owner_verdict = None;
        self.paused_until = self.end_of_pause(time).filter(|end| *end > time.now);
    }

    fn end_of_pause(&self, time: Moment) -> Option<Now> {
        let date = u64::try_from(self.config.pause_until?.time.nanos()).unwrap_or(0);
        Some(time.when(date))
    }

    /// Handles a step of the wall clock. A pause still ends at its wall-clock time, and all waits
    /// keep their durations. Returns whether [`Consumer::next_time`] may have changed.
    pub fn follow_clock(&mut self, time: Moment) -> bool {
        self.progress.follow_clock(time);
        self.paused_until = self.paused_until.and_then(|_| self.end_of_pause(time));
        self.paused_until.is_some()
    }

    /// Returns the sequence at which a reset resumes: `from`, or else the one after the ack floor.
    /// Returns `None` if the answer must wait for a segment's index to be read from disk.
    ///
    /// # Errors
    /// Fails if the deliver policy does not allow `from`.
    pub fn position_after_reset(
        &self,
        from: Option<Sequence>,
        log: &Log,
    ) -> Result<Option<Sequence>, ApiError> {
        let refuse = |text: &str| Err(CONSUMER_INVALID_RESET.with(text));
        let start_time = self.config.opt_start_time.map_or(0, |it| it.time.nanos());
        let Some(from) = from else {
            return Ok(Some(self.progress.floor().stream_sequence + 1));
        };
        match self.config.deliver_policy {
            DeliverPolicy::ByStartSequence if from < self.config.opt_start_seq => {
                refuse("below start seq")
            }
            DeliverPolicy::All | DeliverPolicy::ByStartSequence => Ok(Some(from)),
            DeliverPolicy::ByStartTime => {
                match log.find_time(u64::try_from(start_time).unwrap_or(0)) {
                    Some(start) if from < start => refuse("below start time"),
                    start => Ok(start.map(|_| from)),
                }
            }
            _ => refuse("not allowed"),
        }
    }

    /// Discards all delivery state, and restarts at `next`.
    pub fn reset(&mut self, next: Sequence, time: Moment) {
        self.first_pending_seen.set((0, time.now));
        self.inherited = Vec::new();

        self.dead_letters = None;
        self.displaced.clear();
        self.unnoted_before = 0;
        self.progress.reset(next, &mut self.cursor, time.now);
        self.begin_recount(Recount::Ordered);
    }
}
