//! Subscriber counts that are being aggregated across servers (nats-server `debugSubscribers`). A
//! *sum* is one pending request, with the total so far.
//!
//! `$SYS.DEBUG.SUBSCRIBERS` returns the sum over all servers, whereas each server responds to
//! `NSUBS` itself.

use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// After this time, a sum is sent without the missing counts.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Memory limit for pending sums. Further requests are rejected.
const BYTES_MAX: usize = 1 << 20;
/// The memory accounted per sum, in addition to its reply subject.
const SUM_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Sums {
    /// Keyed by an increasing id, so the oldest is first.
    pending: BTreeMap<u64, Sum>,
    bytes: usize,
    last_id: u64,
}

#[derive(Debug)]
pub(super) struct Sum {
    pub(super) reply: String,
    pub(super) count: u64,
    servers_left: usize,
    deadline: MonoTime,
}

impl Sums {
    /// Starts a sum at this server's own `count`, awaiting the counts of `servers` other servers.
    /// Returns its id, or `None` if the limit is reached.
    pub(super) fn start_sum(
        &mut self,
        reply: &str,
        count: u64,
        servers: usize,
        now: MonoTime,
    ) -> Option<u64> {
        let bytes = self.bytes + SUM_OVERHEAD_BYTES + reply.len();
        if bytes > BYTES_MAX {
            return None;
        }

        let sum = Sum {
            reply: reply.to_owned(),
            count,
            servers_left: servers,
            deadline: now.after(TIMEOUT),
        };
        self.bytes = bytes;
        self.last_id += 1;
        self.pending.insert(self.last_id, sum);
        Some(self.last_id)
    }

    /// Adds one server's count. Returns the sum if it is now complete.
    pub(super) fn add(&mut self, id: u64, count: u32) -> Option<Sum> {
        let sum = self.pending.get_mut(&id)?;
        sum.count += u64::from(count);
        sum.servers_left = sum.servers_left.saturating_sub(1);
        if sum.servers_left > 0 {
            return None;
        }
        self.remove(id)
    }

    /// When [`Sums::pop_expired`] will next return a sum.
    pub(super) fn next_deadline(&self) -> MonoTime {
        let oldest = self.pending.values().next();
        oldest.map_or(MonoTime::NEVER, |sum| sum.deadline)
    }

    /// Removes and returns a sum that has timed out.
    pub(super) fn pop_expired(&mut self, now: MonoTime) -> Option<Sum> {
        let (&id, _) = self
            .pending
            .first_key_value()
            .filter(|(_, sum)| sum.deadline <= now)?;
        self.remove(id)
    }

    fn remove(&mut self, id: u64) -> Option<Sum> {
        let sum = self.pending.remove(&id)?;
        self.bytes -= SUM_OVERHEAD_BYTES + sum.reply.len();
        Some(sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_ends_with_its_last_count_or_with_its_time() {
        let mut sums = Sums::default();
        let [one, other] =
            [1, 10].map(|count| sums.start_sum("r", count, 2, MonoTime::ZERO).expect("room"));
        assert!(sums.add(one, 2).is_none() && sums.add(other, 20).is_none());
        assert_eq!(sums.add(one, 4).expect("complete").count, 7);
        assert!(sums.add(one, 1).is_none() && sums.pop_expired(MonoTime::ZERO).is_none());
        assert_eq!(
            sums.pop_expired(sums.next_deadline()).expect("over").count,
            30
        );
        assert_eq!((sums.next_deadline(), sums.bytes), (MonoTime::NEVER, 0));
    }

    #[test]
    fn waiting_sums_are_limited() {
        let mut sums = Sums::default();
        let last_id = (0..10_000).filter_map(|_| sums.start_sum("r", 0, 1, MonoTime::ZERO));
        assert_eq!(last_id.count(), BYTES_MAX / (SUM_OVERHEAD_BYTES + 1));
    }
}
