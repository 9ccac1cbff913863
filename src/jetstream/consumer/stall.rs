//! Diagnoses why a consumer with work to do makes no progress. *Control path*, for operators.

use super::activity::RetryCause;
use super::pending::Unacked;
use super::{Consumer, DeliveryMode, Moment};
use serde::Serialize;
use std::time::Duration;
use trunkline_api::requests::Stall;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Sequence};

/// A consumer that lacks clients or acks for less than this is considered busy, not stalled,
/// however short its own timeouts are.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);
/// A batch worker pulls, finishes its messages and disconnects. Such a worker counts as missing
/// only if it has not returned within this time.
pub const BATCH_INTERVAL_MAX: Duration = Duration::from_secs(5 * 60);
/// The delivery count from which a message is considered to be failing, and so to hold back the ack
/// floor. A single retry is normal.
const STALL_DELIVERY_COUNT: u32 = 3;

/// A pending message, as shown to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PendingMessage {
    pub stream_seq: Sequence,
    /// The consumer sequence of the first delivery.
    pub consumer_seq: u64,
    pub deliveries: u32,
    /// What the message is waiting for: `ack`, `delay`, `client` or `dead_letter`.
    pub awaits: &'static str,
    /// While it awaits its ack: the time since its delivery or the latest in-progress ack.
    pub held_ms: u128,
}

/// The first pending message at the latest [`Stall`] check.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstPendingSeen {
    sequence: Sequence,
    /// The time of the first check that saw this message.
    since: MonoTime,
}

impl FirstPendingSeen {
    pub(super) fn new(sequence: Sequence, since: MonoTime) -> FirstPendingSeen {
        FirstPendingSeen { sequence, since }
    }
}

impl Consumer {
    /// Returns why the consumer is stalled, if it is.
    pub fn stall(&self, now: MonoTime) -> Option<Stall> {
        if let Some(Err(reason)) = &self.owner_authorization {
            return Some(Stall::Forbidden(reason.clone()));
        }
        if let Some(failure) = self.dead_letter_failure() {
            return Some(Stall::DeadLetters(failure.text().to_owned()));
        }
        if self.paused_until.is_some_and(|until| until > now) {
            return Some(Stall::Paused);
        }

        // `floor_stall` tracks the ack floor, so it must run whatever else is diagnosed.
        let floor_stall = self.floor_stall(now);

        // Processing a message may take the whole ack wait, during which its worker is silent.
        let pending = self.progress.pending();
        let deliveries = pending.first().map_or(0, |first| first.deliveries);
        let ack_wait = self.progress.ack_waits().after_delivery(deliveries.max(1));
        let timeout = STALL_THRESHOLD.max(ack_wait.unwrap_or_default());
        let since_ack = self.activity.since_ack(now);
        let has_work = self.cursor.remaining() + self.deliverable_deferred_count() > 0
            || pending.has_redeliveries();

        // Messages wait, but for a long time none has been delivered or acked.
        if has_work && since_ack.min(self.activity.since_delivery(now)) >= timeout {
            let (has_client, has_capacity) = match &self.mode {
                DeliveryMode::Pull(requests) => (!requests.is_empty(), true),
                DeliveryMode::Push(receiver) => (receiver.is_listening, receiver.has_capacity()),
            };
            // Clients do not pull while they are processing messages.
            let is_being_processed = pending.len() > pending.redeliveries_len();
            if !has_client && !is_being_processed {
                return (!self.is_between_batches(now)).then_some(Stall::NoClient);
            }
            if has_client && !has_capacity {
                return Some(Stall::FlowControl);
            }
        }

        // Messages wait behind pending ones to which no client responds.
        let last_retry = self.activity.last_retry();
        let are_acks_overdue = last_retry == Some(RetryCause::AckWait)
            && pending.redelivered() > 0
            && since_ack.min(now.since(self.activity.last_nak())) >= timeout;
        if has_work && self.is_full() && are_acks_overdue {
            return Some(Stall::AckPending);
        }

        // Most pending messages keep failing.
        if pending.redelivered() * 2 > pending.len()
            && self.exceeds_planned_retries(deliveries)
            && since_ack >= STALL_THRESHOLD
        {
            // Redeliveries are expected if the client asked for a delay, or if `max_deliver` will
            // end them.
            let is_expected =
                last_retry == Some(RetryCause::DelayedNak) || self.config.max_deliver > 0;
            return Some(Stall::Redelivering {
                deliveries,
                is_expected,
            });
        }
        floor_stall
    }

    /// Whether a pull consumer's last client left recently, with all its messages acknowledged.
    fn is_between_batches(&self, now: MonoTime) -> bool {
        let has_ever_delivered = self.progress.delivered().consumer_sequence > 0;
        let last_pull = self.activity.last_successful_pull(has_ever_delivered);
        matches!(self.mode, DeliveryMode::Pull(_))
            && self.progress.pending().first().is_none()
            && last_pull.is_some_and(|at| now.since(at) < BATCH_INTERVAL_MAX)
    }

    /// Whether a delivery count exceeds both what is normal and what `backoff` plans for.
    fn exceeds_planned_retries(&self, deliveries: u32) -> bool {
        deliveries >= STALL_DELIVERY_COUNT
            && deliveries as usize > self.progress.ack_waits().backoff.len()
    }

    /// Detects a stuck ack floor. To keep acks cheap, the floor has no timestamp. Instead, its age
    /// counts from the first call that found the same first pending message.
    fn floor_stall(&self, now: MonoTime) -> Option<Stall> {
        let first = self.progress.pending().first()?;
        if self.first_pending_seen.get().sequence != first.sequence {
            self.first_pending_seen
                .set(FirstPendingSeen::new(first.sequence, now));
        }

        let deliveries = first.deliveries;
        let is_failing = self.exceeds_planned_retries(deliveries)
            && now.since(self.first_pending_seen.get().since) >= STALL_THRESHOLD;
        (is_failing && !self.is_dead_letter(first.sequence))
            .then_some(Stall::AckFloor { deliveries })
    }

    /// Returns the message that holds back the ack floor.
    pub fn first_pending(&self) -> Option<Sequence> {
        self.progress.pending().first().map(|first| first.sequence)
    }

    /// Iterates over the pending messages in stream order.
    pub fn pending_messages(&self, now: MonoTime) -> impl Iterator<Item = PendingMessage> {
        let pending = self.progress.pending();
        pending.iter().map(move |entry| PendingMessage {
            stream_seq: entry.sequence,
            consumer_seq: entry.consumer_sequence,
            deliveries: entry.deliveries,
            awaits: self.awaited_by(&entry),
            held_ms: entry.time_in_flight(now).as_millis(),
        })
    }

    /// Returns the value of [`PendingMessage::awaits`].
    fn awaited_by(&self, entry: &Unacked) -> &'static str {
        if self.is_dead_letter(entry.sequence) {
            "dead_letter"
        } else if entry.ack_deadline(self.progress.ack_waits()).is_some() {
            "ack"
        } else if entry.is_due() {
            "client"
        } else {
            "delay"
        }
    }

    /// Returns the age of the oldest message that is undelivered or unacked.
    pub fn backlog_age(&self, log: &Log, time: Moment) -> Option<Duration> {
        let first_undelivered = (self.cursor.remaining() > 0).then(|| self.cursor.next());
        let heads = [self.first_pending(), first_undelivered];
        let stored_at = log.approx_time_from(heads.into_iter().flatten().min()?)?;
        Some(Duration::from_nanos(time.wall.saturating_sub(stored_at)))
    }
}
