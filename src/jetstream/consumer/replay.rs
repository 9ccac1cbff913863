//! Replay with the pauses of the original: messages that were stored before the consumer began come
//! no faster than they were published. *Off the hot path.*

use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Replay {
    /// The first message that comes without a pause.
    until: Sequence,
    /// When the last message was stored, and when it was delivered.
    last: Option<(u64, Now)>,
}

/// Shorter pauses are left out, as nats-server does.
const SHORTEST: Duration = Duration::from_millis(1);

impl Replay {
    pub(super) fn until(until: Sequence) -> Replay {
        Replay { until, last: None }
    }

    /// Whether a message may have to wait for its pause.
    pub(super) fn paces(&self, sequence: Sequence) -> bool {
        sequence < self.until
    }

    /// When a message may be delivered that was stored at `time`.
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
