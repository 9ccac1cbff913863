//! The state of one pending message, and the arithmetic of its redelivery timer. *Hot path.*

use super::ring::RingEntry;
use crate::consumer::linked_list::{Linked, Links};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// A delivered message that is not yet acked.
#[derive(Clone, Copy, Debug)]
pub(in crate::consumer) struct Unacked {
    pub(in crate::consumer) sequence: Sequence,
    /// The consumer sequence of the first delivery.
    pub(in crate::consumer) consumer_sequence: u64,
    pub(in crate::consumer) deliveries: u32,
    pub(super) queue: WaitQueue,
    /// Whether any delivery of this message is recorded in the log.
    pub(in crate::consumer) was_ever_recorded: bool,
    /// Whether the latest delivery and the current timer are recorded in the log.
    pub(super) is_recorded: bool,
    pub(in crate::consumer) timer: Timer,
    order_links: Links,
    queue_links: Links,
    unrecorded_links: Links,
}

/// A message's redelivery timer, in nanoseconds on the shard's clock. Times before the server
/// started are negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::consumer) enum Timer {
    /// The time of the delivery, or of the latest in-progress ack.
    Since(i64),
    /// The end of the delay.
    Until(i64),
}

/// The queue of a pending message, named after the event that the message waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitQueue {
    /// The ack of its first delivery, after being evicted from the ring.
    FirstAck,
    /// Its ack. Holds the index of the backoff step.
    Ack(u8),
    /// The end of a delay. An entry that is temporarily in no queue also has this value.
    Delay,
    /// Redelivery, which needs a pull request or capacity at the push receiver.
    Redelivery,
}

/// A consumer's ack timeouts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::consumer) struct AckWaits {
    /// The ack wait. Zero means no timeout.
    pub(in crate::consumer) ack_wait: Duration,
    /// The backoff, indexed by delivery count. The last step applies to all further deliveries. If
    /// empty, `ack_wait` applies.
    pub(in crate::consumer) backoff: Vec<Duration>,
}

pub(super) const ORDER_LIST: usize = 0;
pub(super) const QUEUE_LIST: usize = 1;
pub(super) const UNRECORDED_LIST: usize = 2;

impl Linked<ORDER_LIST> for Unacked {
    fn links(&self) -> &Links {
        &self.order_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.order_links
    }
}

impl Linked<QUEUE_LIST> for Unacked {
    fn links(&self) -> &Links {
        &self.queue_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.queue_links
    }
}

impl Linked<UNRECORDED_LIST> for Unacked {
    fn links(&self) -> &Links {
        &self.unrecorded_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.unrecorded_links
    }
}

impl Unacked {
    /// Creates the entry of a message that has no deliveries yet, and is in no list.
    #[inline]
    pub(super) fn new(sequence: Sequence, consumer_sequence: u64) -> Unacked {
        Unacked {
            sequence,
            consumer_sequence,
            deliveries: 0,
            queue: WaitQueue::Delay,
            was_ever_recorded: false,
            is_recorded: true,
            timer: Timer::Since(0),
            order_links: Links::UNLINKED,
            queue_links: Links::UNLINKED,
            unrecorded_links: Links::UNLINKED,
        }
    }

    /// Builds the entry for a fresh ring position. `is_recorded` says whether its delivery is
    /// recorded in the log.
    #[inline]
    pub(super) fn fresh(ring_entry: &RingEntry, is_recorded: bool) -> Unacked {
        Unacked {
            deliveries: 1,
            queue: WaitQueue::FirstAck,
            was_ever_recorded: is_recorded,
            is_recorded,
            timer: Timer::Since(ring_entry.delivered_at),
            ..Unacked::new(ring_entry.sequence, ring_entry.consumer_sequence)
        }
    }

    /// Whether the message is queued for redelivery.
    pub(in crate::consumer) fn is_due(&self) -> bool {
        self.queue == WaitQueue::Redelivery
    }

    /// Returns the ack deadline, or `None` if no client is processing the message.
    pub(in crate::consumer) fn ack_deadline(&self, waits: &AckWaits) -> Option<MonoTime> {
        matches!(self.queue, WaitQueue::FirstAck | WaitQueue::Ack(_)).then(|| self.deadline(waits))
    }

    /// Returns the time since the delivery, or since the latest in-progress ack.
    pub(in crate::consumer) fn time_in_flight(&self, now: MonoTime) -> Duration {
        match self.timer {
            Timer::Since(since) => duration(nanos(now).saturating_sub(since)),
            Timer::Until(_) => Duration::ZERO,
        }
    }

    /// Like `ack_deadline`, but returns [`MonoTime::NEVER`] instead of `None`.
    pub(super) fn deadline(&self, waits: &AckWaits) -> MonoTime {
        match (self.queue, self.timer) {
            (WaitQueue::Ack(step), Timer::Since(since)) => {
                let wait = waits.after_delivery(u32::from(step) + 1);
                from_nanos(expiry_nanos(since, wait))
            }
            (WaitQueue::FirstAck, Timer::Since(since)) => waits.first_deadline(since),
            _ => MonoTime::NEVER,
        }
    }
}

impl AckWaits {
    /// Returns the ack wait after delivery number `deliveries`. `None` means no timeout.
    pub(in crate::consumer) fn after_delivery(&self, deliveries: u32) -> Option<Duration> {
        if self.ack_wait.is_zero() {
            return None;
        }
        let step = deliveries.saturating_sub(1) as usize;
        let wait = self.backoff.get(step).or_else(|| self.backoff.last());
        Some(wait.copied().unwrap_or(self.ack_wait))
    }

    /// Returns the ack deadline of a first delivery.
    pub(super) fn first_deadline(&self, since: i64) -> MonoTime {
        from_nanos(expiry_nanos(since, self.after_delivery(1)))
    }
}

/// Returns the end of a wait that starts at `since`, or `i64::MAX` if it never ends.
pub(super) fn expiry_nanos(since: i64, wait: Option<Duration>) -> i64 {
    let wait = wait.and_then(|wait| i64::try_from(wait.as_nanos()).ok());
    wait.map_or(i64::MAX, |wait| since.saturating_add(wait))
}

/// Converts a time on the shard's clock to the representation in [`Timer`].
pub(in crate::consumer) fn nanos(now: MonoTime) -> i64 {
    i64::try_from(now.nanos()).unwrap_or(i64::MAX)
}

/// The inverse of `nanos`. A negative time maps to the start of the clock, so it has expired.
pub(super) fn from_nanos(nanos: i64) -> MonoTime {
    match nanos {
        i64::MAX => MonoTime::NEVER,
        _ => MonoTime::from_duration(duration(nanos)),
    }
}

fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}
