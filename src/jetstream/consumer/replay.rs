//! Replay with the original timing: messages that were stored before the consumer started are
//! delivered no faster than they were published. *Off the hot path.*

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Replay {
    /// The first sequence that is not paced.
    end_seq: Sequence,
    last_delivery: Option<PacedDelivery>,
}

#[derive(Clone, Copy, Debug)]
struct PacedDelivery {
    /// When the message was stored, in nanoseconds since the epoch.
    timestamp: u64,
    at: MonoTime,
}

/// Intervals up to this length cause no delay, as in nats-server.
const MIN_INTERVAL: Duration = Duration::from_millis(1);

impl Replay {
    pub(super) fn until(end_seq: Sequence) -> Replay {
        Replay {
            end_seq,
            last_delivery: None,
        }
    }

    /// Whether this message is paced.
    pub(super) fn is_paced(&self, sequence: Sequence) -> bool {
        sequence < self.end_seq
    }

    /// Returns when a message with this `timestamp` may be delivered.
    pub(super) fn ready_at(&self, sequence: Sequence, timestamp: u64, now: MonoTime) -> MonoTime {
        if self.is_paced(sequence)
            && let Some(last) = self.last_delivery
        {
            let interval = Duration::from_nanos(timestamp.saturating_sub(last.timestamp));
            if interval > MIN_INTERVAL {
                return last.at.after(interval);
            }
        }
        now
    }

    pub(super) fn record_delivery(&mut self, sequence: Sequence, timestamp: u64, now: MonoTime) {
        if self.is_paced(sequence) {
            self.last_delivery = Some(PacedDelivery { timestamp, at: now });
        }
    }
}
