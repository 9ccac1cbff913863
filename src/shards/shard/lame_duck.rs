//! Lame duck mode: the server tells its clients that it will stop, waits, and then closes them one
//! by one, so that they do not all reconnect elsewhere at once (nats-server's `lameDuckMode`).
//!
//! Invariant: no single step iterates over all clients. They are notified slot by slot as a
//! background job, and closed in the same order.

use super::background_jobs::send_info_to_some;
use super::common::Common;
use super::connections::Connections;
use crate::session::close::CloseReason;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::rng::Rng;

/// Maximum interval between two closes on a shard.
const MAX_CLOSE_INTERVAL: Duration = Duration::from_secs(1);
/// The time over which clients are closed if the grace period takes up the whole lame duck
/// duration.
const MIN_CLOSING_TIME: Duration = Duration::from_secs(1);

/// The schedule for closing clients.
#[derive(Debug)]
pub(super) struct LameDuck {
    next_at: MonoTime,
    interval: Duration,
    batch_size: u32,
    /// The first slot whose client has not been notified.
    notify_cursor: Option<u32>,
    /// The slot at which to search for the next client to close.
    close_cursor: u32,
}

impl LameDuck {
    /// Notifies some more clients that the server is about to stop.
    pub(super) fn notify_some(&mut self, common: &mut Common, connections: &mut Connections) {
        if let Some(from) = self.notify_cursor {
            self.notify_cursor = send_info_to_some(common, connections, from);
        }
    }

    /// Whether any clients have yet to be notified.
    pub(super) fn has_unnotified(&self) -> bool {
        self.notify_cursor.is_some()
    }

    /// Closes the clients that are due. Returns `true` if some were due and no client is left.
    pub(super) fn close_due(
        &mut self,
        common: &mut Common,
        connections: &mut Connections,
        rng: &mut Rng,
    ) -> bool {
        let count = self.take_due_count(common.now, rng);
        for _ in 0..count {
            let Some(id) = self.next_to_close(connections, common.slots.bound()) else {
                break;
            };
            connections.close(common, id, CloseReason::ServerShutdown);
        }
        count > 0 && connections.client_count() == 0
    }

    fn next_to_close(&mut self, connections: &Connections, bound: u32) -> Option<ConnectionId> {
        if connections.client_count() == 0 {
            return None;
        }

        // Wrap around, since new clients may occupy slots that were already passed.
        let from = self.close_cursor.min(bound);
        let mut slots = (from..bound).chain(0..from);
        let next = slots.find_map(|slot| connections.sessions.client_in(Slot(slot)))?;
        self.close_cursor = next.id().slot.0 + 1;
        Some(next.id())
    }

    /// Plans the closing of `clients` clients: none during `grace`, and then evenly until
    /// `duration` is over.
    pub(super) fn new(
        now: MonoTime,
        duration: Duration,
        grace: Duration,
        clients: u32,
    ) -> LameDuck {
        let closing_time = match duration.saturating_sub(grace) {
            Duration::ZERO => MIN_CLOSING_TIME,
            closing_time => closing_time,
        };

        // Timers are at least a millisecond apart, so a higher rate needs batches.
        let ticks = u32::try_from(closing_time.as_millis())
            .unwrap_or(u32::MAX)
            .max(1);
        let batch_size = clients.div_ceil(ticks).max(1);
        let interval = (closing_time / clients.div_ceil(batch_size).max(1)).min(MAX_CLOSE_INTERVAL);

        LameDuck {
            next_at: now.after(grace),
            interval,
            batch_size,
            notify_cursor: Some(0),
            close_cursor: 0,
        }
    }

    pub(super) fn next_at(&self) -> MonoTime {
        self.next_at
    }

    /// Returns how many clients to close now, and schedules the next batch.
    pub(super) fn take_due_count(&mut self, now: MonoTime, rng: &mut Rng) -> u32 {
        if now < self.next_at {
            return 0;
        }

        // Wait for a random time between half the interval and all of it.
        let jitter = self.interval / 2 / 1000 * rng.below(1001);
        self.next_at = now.after(self.interval / 2 + jitter);
        self.batch_size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a plan to its end. Returns when the first and the last client were closed.
    fn run(duration_s: u64, grace_s: u64, clients: u32) -> (Duration, Duration) {
        let seconds = Duration::from_secs;
        let mut duck = LameDuck::new(
            MonoTime::ZERO,
            seconds(duration_s),
            seconds(grace_s),
            clients,
        );
        let mut rng = Rng::from_seed(5);
        let mut left = clients;
        let mut first = None;
        let mut now = MonoTime::ZERO;
        while left > 0 {
            now = duck.next_at();
            left = left.saturating_sub(duck.take_due_count(now, &mut rng));
            first.get_or_insert(now);
        }
        (
            first.unwrap_or(now).since(MonoTime::ZERO),
            now.since(MonoTime::ZERO),
        )
    }

    #[test]
    fn clients_are_closed_between_the_grace_period_and_the_end() {
        for clients in [1, 10, 1000, 200_000] {
            let (first, last) = run(30, 10, clients);
            assert_eq!(first, Duration::from_secs(10));
            assert!(
                last <= Duration::from_secs(30),
                "{clients} clients took {last:?}"
            );
        }
    }

    #[test]
    fn few_clients_are_closed_sooner() {
        let (_, last) = run(120, 10, 3);
        assert!(last <= Duration::from_secs(12));
    }
}
