//! Subscriber counts that are being aggregated across servers (nats-server `debugSubscribers`). A
//! *sum* is one pending request, with the total so far.

use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;

/// After this time, a sum is sent without the missing counts.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// Memory limit for pending sums. Further requests are rejected.
const BYTES_MAX: usize = 1 << 20;
/// The memory accounted per sum, in addition to its reply subject.
const SUM_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Sums {
    /// Keyed by an increasing id, so the oldest is first.
    waiting: BTreeMap<u64, Sum>,
    bytes: usize,
    begun: u64,
}

#[derive(Debug)]
pub(super) struct Sum {
    pub(super) reply: String,
    pub(super) count: u64,
    servers_left: usize,
    ends_at: Now,
}

impl Sums {
    /// Starts a sum at this server's own `count`, awaiting the counts of `servers` other servers.
    /// Returns its id, or `None` if the limit is reached.
    pub(super) fn begin(
        &mut self,
        reply: &str,
        count: u64,
        servers: usize,
        now: Now,
    ) -> Option<u64> {
        let bytes = self.bytes + SUM_BYTES + reply.len();
        if bytes > BYTES_MAX {
            return None;
        }
        let sum = Sum {
            reply: reply.to_owned(),
            count,
            servers_left: servers,
            ends_at: now.after(WAIT_MAX),
        };
        self.bytes = bytes;
        self.begun += 1;
        self.waiting.insert(self.begun, sum);
        Some(self.begun)
    }

    /// Adds one server's count. Returns the sum if it is now complete.
    pub(super) fn add(&mut self, number: u64, count: u32) -> Option<Sum> {
        let sum = self.waiting.get_mut(&number)?;
        sum.count += u64::from(count);
        sum.servers_left = sum.servers_left.saturating_sub(1);
        (sum.servers_left == 0).then(|| self.remove(number))?
    }

    /// When [`Sums::expired`] will next return a sum.
    pub(super) fn next_at(&self) -> Now {
        let oldest = self.waiting.values().next();
        oldest.map_or(Now::NEVER, |sum| sum.ends_at)
    }

    /// Removes and returns a sum that has timed out.
    pub(super) fn expired(&mut self, now: Now) -> Option<Sum> {
        let number = *self.waiting.keys().next()?;
        (self.next_at() <= now).then(|| self.remove(number))?
    }

    fn remove(&mut self, number: u64) -> Option<Sum> {
        let sum = self.waiting.remove(&number)?;
        self.bytes -= SUM_BYTES + sum.reply.len();
        Some(sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_ends_with_its_last_count_or_with_its_time() {
        let mut sums = Sums::default();
        let [one, other] = [1, 10].map(|count| sums.begin("r", count, 2, Now::ZERO).expect("room"));
        assert!(sums.add(one, 2).is_none() && sums.add(other, 20).is_none());
        assert_eq!(sums.add(one, 4).expect("complete").count, 7);
        assert!(sums.add(one, 1).is_none() && sums.expired(Now::ZERO).is_none());
        assert_eq!(sums.expired(sums.next_at()).expect("over").count, 30);
        assert_eq!((sums.next_at(), sums.bytes), (Now::NEVER, 0));
    }

    #[test]
    fn waiting_sums_are_limited() {
        let mut sums = Sums::default();
        let begun = (0..10_000).filter_map(|_| sums.begin("r", 0, 1, Now::ZERO));
        assert_eq!(begun.count(), BYTES_MAX / (SUM_BYTES + 1));
    }
}
