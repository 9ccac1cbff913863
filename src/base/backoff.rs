//! Exponential backoff for a retry loop that may never succeed.

use crate::clock::MonoTime;
use std::time::Duration;

/// The first few attempts are immediate. After that, the delay doubles with each attempt, up to 30
/// seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    attempts: u32,
    next_at: MonoTime,
}

const IMMEDIATE_ATTEMPTS: u32 = 3;
const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// Time without an attempt after which the loop is assumed to have succeeded.
const RESET_AFTER: Duration = Duration::from_secs(60);

impl Backoff {
    /// Records an attempt and returns `true`, unless it is too early for one.
    pub fn try_attempt(&mut self, now: MonoTime) -> bool {
        if now < self.next_at {
            return false;
        }
        if self.has_expired(now) {
            self.attempts = 0;
        }
        self.attempts = self.attempts.saturating_add(1);
        let delay = match self.attempts.checked_sub(IMMEDIATE_ATTEMPTS) {
            Some(doublings) => (DELAY_MIN * (1 << doublings.min(8))).min(DELAY_MAX),
            None => Duration::ZERO,
        };
        self.next_at = now.after(delay);
        true
    }

    /// When the next attempt is allowed.
    pub fn next_attempt_at(&self) -> MonoTime {
        self.next_at
    }

    /// Whether the earlier attempts are old enough to be forgotten.
    pub fn has_expired(&self, now: MonoTime) -> bool {
        now.since(self.next_at) >= RESET_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_limit_and_end_after_a_quiet_minute() {
        let mut backoff = Backoff::default();
        let at = |tenths: u64| MonoTime::ZERO.after(Duration::from_millis(100 * tenths));
        let allowed = Vec::from_iter((0..1000).filter(|it| backoff.try_attempt(at(*it))));
        assert_eq!(allowed, [0, 1, 2, 5, 10, 20, 40, 80, 160, 320, 620, 920]);
        assert!((2000..2003).all(|it| backoff.try_attempt(at(it))));
    }
}
