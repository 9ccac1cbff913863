//! The server-wide limit on TLS handshakes per second. *Once per connection.*
//!
//! All shards share one atomic counter, since a handshake costs ten thousand times as much as
//! accessing it. As in nats-server (`rate_counter.go`), a window starts with the first handshake
//! after the previous window ended, and the limit is inclusive.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

const WINDOW: Duration = Duration::from_secs(1);
/// The number of low bits of `RateLimiter::state` that hold the count. The other bits hold the end
/// of the window in milliseconds.
const COUNT_BITS: u32 = 24;
const COUNT_MAX: u64 = (1 << COUNT_BITS) - 1;

/// The counter of one `tls` block.
#[derive(Debug)]
pub(super) struct RateLimiter {
    limit: u64,
    state: AtomicU64,
    rejected_count: AtomicU64,
}

impl RateLimiter {
    pub(super) fn new(limit: u32) -> RateLimiter {
        RateLimiter {
            limit: u64::from(limit).min(COUNT_MAX),
            state: AtomicU64::new(0),
            rejected_count: AtomicU64::new(0),
        }
    }

    /// Counts a new handshake, and returns whether it is allowed.
    pub(super) fn allow(&self, now: MonoTime) -> bool {
        let now_ms = millis(now);
        let next_state = |state: u64| {
            let window_end_ms = state >> COUNT_BITS;
            let count = state & COUNT_MAX;
            if state == 0 || now_ms > window_end_ms {
                Some((now_ms + millis(MonoTime::ZERO.after(WINDOW))) << COUNT_BITS | 1)
            } else {
                Some(window_end_ms << COUNT_BITS | (count + 1).min(COUNT_MAX))
            }
        };

        let previous = self
            .state
            .try_update(Ordering::Relaxed, Ordering::Relaxed, next_state)
            .unwrap_or_else(|state| state);
        // `try_update` returns the previous state, so recompute the state that it stored.
        let count = next_state(previous).unwrap_or_default() & COUNT_MAX;

        let is_allowed = count <= self.limit;
        if !is_allowed {
            self.rejected_count.fetch_add(1, Ordering::Relaxed);
        }
        is_allowed
    }

    /// Returns the number of rejections since the last call.
    pub(super) fn take_rejected(&self) -> u64 {
        self.rejected_count.swap(0, Ordering::Relaxed)
    }
}

fn millis(now: MonoTime) -> u64 {
    u64::try_from(now.since(MonoTime::ZERO).as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime::ZERO.after(Duration::from_millis(ms))
    }

    #[test]
    fn the_limit_itself_is_allowed() {
        let rate = RateLimiter::new(3);
        let verdicts: Vec<bool> = (0..5).map(|ms| rate.allow(at(ms))).collect();
        assert_eq!(verdicts, [true, true, true, false, false]);
        assert_eq!(rate.take_rejected(), 2);
        assert_eq!(rate.take_rejected(), 0);
    }

    #[test]
    fn a_new_window_begins_after_a_second() {
        let rate = RateLimiter::new(1);
        assert!(rate.allow(at(500)));
        assert!(!rate.allow(at(1500)));
        assert!(rate.allow(at(1501)));
        assert!(!rate.allow(at(1502)));
        assert!(rate.allow(at(90_000)));
    }
}
