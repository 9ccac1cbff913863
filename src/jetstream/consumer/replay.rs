//! Replay with the original timing: messages that were stored before the consumer started are
//! delivered no faster than they were published. *Off the hot path.*

use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Replay {
    /// The first sequence that is not paced.
    until: Sequence,
    /// The timestamp of the last delivered message, and the time of its delivery.
    last: Option<(u64, Now)>,
}

/// Intervals up to this length cause no delay, as in nats-server.
const SHORTEST: Duration = Duration::from_millis(1);

impl Replay {
    pub(super) fn until(until: Sequence) -> Replay {
        Replay { until, last: None }
    }

    /// Whether this message is paced.
    pub(super) fn paces(&self, sequence: Sequence) -> bool {
        sequence < self.until
    }

    /// Returns when a message with this `timestamp` may be delivered.
    pub(super) fn ready_at(&self, sequence: Sequence, time: u64, now: Now) -> Now {
        let Some((last_time, delivered)) = self.last.filter(|_| self.paces(sequence)) else {
            return now;
        };
        let pause = Duration::from_nanos(time.saturating_sub(last_time));
        if pause > SHORTEST {
            delivered.after(pause)
        } else {
            now
        }
    }

    pub(super) fn delivered(&mut self, sequence: Sequence, time: u64, now: Now) {
        if self.paces(sequence) {
            self.last = Some((time, now));
        }
    }
}
