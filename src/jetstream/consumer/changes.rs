//! Handles external changes to a consumer: messages being appended and removed, and configuration
//! updates. *Appends and removals: hot path.*

use super::config::{self, ConsumerConfig, DeliverPolicy};
use super::output::Output;
use super::pending::AckWaits;
use super::progress::{Disposition, RecountReason, WorkerState};
use super::stall::FirstPendingSeen;
use super::{Action, Consumer, DeliveryMode, Moment, filter_of, push_output};
use crate::advisory::{Event, REMOVED_UNACKED};
use crate::errors::{ApiError, CONSUMER_INVALID_RESET};
use trunkline_api::ledger::Cause;
use trunkline_base::clock::MonoTime;
use trunkline_log::{LeadingSegment, Log, Sequence};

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
    fn needs_advisory(self) -> bool {
        matches!(self, Removal::Single(_) | Removal::Displaced(_))
    }
}

impl Consumer {
    /// Handles an appended message that matches the filter.
    #[inline]
    pub fn handle_append(&mut self, sequence: Sequence) {
        self.handle_append_range(sequence, 1);
    }

    /// Handles `count` appended messages with consecutive sequences, which all match the filter.
    #[inline]
    pub fn handle_append_range(&mut self, first: Sequence, count: u64) {
        let deliverable = self.cursor.handle_append(first, count);
        self.progress.ledger_mut().record_arrivals(deliverable);
    }

    /// Handles the removal of a message that matches the filter.
    pub fn handle_removal(
        &mut self,
        sequence: Sequence,
        removal: Removal,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        if self.cursor.handle_removal(sequence) {
            self.count_undelivered(removal.cause(), time);
        }
        self.forget(sequence, removal, time, outputs);
    }

    /// Handles the removal of the log's oldest segment, in which `matching` messages matched the
    /// filter.
    pub fn handle_segment_dropped(
        &mut self,
        segment: &LeadingSegment,
        matching: u64,
        removal: Removal,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        self.cursor.handle_segment_dropped(segment, matching);
        self.progress
            .forget_given_up_through(segment.last, time.now);
        for sequence in self.pending_up_to(segment.last).collect::<Vec<_>>() {
            self.forget(sequence, removal, time, outputs);
        }

        // The cursor does not report how many undelivered messages it lost. A recount shows that.
        if self.progress.ledger().recount() != Some(RecountReason::UserChange) {
            self.start_recount(RecountReason::Removed(removal.cause(), time));
        }
    }

    /// Drops the delivery state of a removed message, if it has any. The message need not match the
    /// filter.
    pub fn forget(
        &mut self,
        sequence: Sequence,
        removal: Removal,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        self.progress.forget_given_up(sequence, time.now);
        let disposition = Disposition::Removed(removal.cause());
        let settled =
            self.progress
                .settle(sequence, disposition, WorkerState::MayBeWorking, time.now);
        let Some(entry) = settled else {
            return;
        };

        self.count_unacknowledged(sequence, removal.cause(), time);
        if !entry.is_due() && !self.config.is_push() {
            // A client was processing the message until now, which counts as activity.
            self.activity.record_use(time.now);
        }

        if removal.needs_advisory() {
            let event = Event::Terminated {
                sequence,
                consumer_sequence: entry.consumer_sequence,
                deliveries: entry.deliveries.into(),
                reason: REMOVED_UNACKED.to_owned(),
            };
            push_output(outputs, Action::Event(event));
        }
    }

    /// Handles a purge that left no matching message before `first`. The purged messages count as
    /// delivered and acknowledged.
    pub fn handle_purge(&mut self, first: Sequence, time: Moment) {
        if self.displaced.len() > 0 || self.cursor.last_per_subject_end() > 0 {
            // The consumer still has copies of displaced messages, or last-per-subject messages, to
            // deliver. Delivering those will advance its positions.
            return;
        }

        self.cursor.skip_to(first);
        self.progress
            .handle_purge(first, self.cursor.next(), time.now);
    }

    /// Replaces the configuration. `new_config` must have its defaults filled in, and have passed
    /// [`config::update`].
    pub fn update(&mut self, new_config: ConsumerConfig, time: Moment, outputs: &mut Vec<Output>) {
        let old_config = std::mem::take(&mut *self.config);
        let has_new_filter = filter_of(&old_config) != filter_of(&new_config);
        let has_new_pause = old_config.pause_until != new_config.pause_until;
        let has_new_deliver_subject = old_config.deliver_subject != new_config.deliver_subject;
        let has_new_rate = old_config.rate_limit != new_config.rate_limit;
        self.apply_config(new_config, time);

        if has_new_filter {
            self.filtered_since = self.cursor.next();
            self.displaced.clear();
            self.cursor.set_filter(filter_of(&self.config));
            self.progress.handle_filter_change(time.now);
            self.start_recount(RecountReason::UserChange);
        }
        if old_config.inactive_threshold != self.config.inactive_threshold {
            self.activity.record_use(time.now);
        }

        match &mut self.mode {
            DeliveryMode::Pull(requests) => requests.update(&self.config, time.now),
            DeliveryMode::Push(receiver) => {
                if has_new_deliver_subject {
                    receiver.subject = self.config.deliver_subject.as_bytes().into();
                    receiver.is_listening = false;
                }
                if has_new_rate {
                    receiver.set_rate(self.config.rate_limit, self.message_bytes_max, time.now);
                }
            }
        }
        if has_new_deliver_subject {
            // The new receiver gets everything that the old one did not acknowledge.
            let pending = self.progress.pending();
            let unacked = pending.iter().filter(|entry| !entry.is_due());
            self.inherited_pending = unacked.map(|entry| entry.sequence).collect();
            self.inherited_pending.reverse();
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
    pub(crate) fn expect_client_until(&mut self, until: MonoTime) {
        self.activity.set_expected_end(until);
    }

    pub(super) fn apply_config(&mut self, config: ConsumerConfig, time: Moment) {
        self.progress.set_ack_waits(AckWaits {
            ack_wait: config.ack_wait.duration(),
            backoff: config.backoff.iter().map(|wait| wait.duration()).collect(),
        });
        self.redelivery = config::Redelivery::from_config(&config);
        self.sampling.percent = config::parse_sampling(&config.sample_frequency).unwrap_or(0);
        let threshold = config.inactive_threshold.duration();
        self.activity.set_threshold(threshold, !config.is_push());

        self.config_bytes = config.memory_bytes();
        *self.config = config;
        self.owner_authorization = None;
        self.paused_until = self.end_of_pause(time).filter(|end| *end > time.now);
    }

    fn end_of_pause(&self, time: Moment) -> Option<MonoTime> {
        let wall_ns = u64::try_from(self.config.pause_until?.time.nanos()).unwrap_or(0);
        Some(time.to_monotonic(wall_ns))
    }

    /// Handles a step of the wall clock. A pause still ends at its wall-clock time, and all waits
    /// keep their durations. Returns whether [`Consumer::next_deadline`] may have changed.
    pub fn handle_clock_step(&mut self, time: Moment) -> bool {
        self.progress.update_clock(time);
        if self.paused_until.is_some() {
            self.paused_until = self.end_of_pause(time);
        }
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
        let Some(from) = from else {
            return Ok(Some(self.progress.floor().stream_sequence + 1));
        };

        let reject = |text: &str| Err(CONSUMER_INVALID_RESET.with(text));
        match self.config.deliver_policy {
            DeliverPolicy::ByStartSequence if from < self.config.opt_start_seq => {
                reject("below start seq")
            }
            DeliverPolicy::All | DeliverPolicy::ByStartSequence => Ok(Some(from)),
            DeliverPolicy::ByStartTime => {
                let start_time = self.config.opt_start_time;
                let start_ns = start_time.map_or(0, |start| start.time.nanos());
                match log.find_time(u64::try_from(start_ns).unwrap_or(0)) {
                    Some(start) if from < start => reject("below start time"),
                    Some(_) => Ok(Some(from)),
                    None => Ok(None),
                }
            }
            _ => reject("not allowed"),
        }
    }

    /// Discards all delivery state, and restarts at `next`.
    pub fn reset(&mut self, next: Sequence, time: Moment) {
        self.first_pending_seen
            .set(FirstPendingSeen::new(0, time.now));
        self.inherited_pending = Vec::new();
        self.dead_letters = None;
        self.displaced.clear();
        self.unrecorded_before = 0;

        self.progress.reset(next, &mut self.cursor, time.now);
        self.start_recount(RecountReason::UserChange);
    }
}
