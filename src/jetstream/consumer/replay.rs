//! Replay with the original timing: messages that were stored before the consumer started are
//! delivered no faster than they were published. *Off the hot path.*

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Replay {
    /// The first sequence that is not paced.
    end_seq: Sequence,
    /// The timestamp of the last delivered message, and the time of its delivery.
    last_delivery: Option<(u64, MonoTime)>,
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
        let Some((last_time, delivered_at)) =
            self.last_delivery.filter(|_| self.is_paced(sequence))
        else {
            return now;
        };
        let interval = Duration::from_nanos(timestamp.saturating_sub(last_time));
        if interval > MIN_INTERVAL {
            delivered_at.after(interval)
        } else {
            now
        }
    }

    pub(super) fn record_delivery(&mut self, sequence: Sequence, timestamp: u64, now: MonoTime) {
        if self.is_paced(sequence) {
            self.last_delivery = Some((timestamp, now));
        }
    }
}
