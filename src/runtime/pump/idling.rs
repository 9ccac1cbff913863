//! What a shard does between two turns of its event loop: continue, spin (busy-poll), linger (sleep
//! briefly while messages accumulate) or sleep (docs/decisions/0006).
//!
//! `runtime::idle` holds the policy, and this file executes it. *Between turns.*

use super::Pump;
use super::shard_io::ShardIo;
use crate::acceptor::Acceptor;
use crate::idle::LINGER_ARRIVALS;
use crate::stats_request::{PublishedStats, Publishing};
use crate::trimming::trim;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_os::clock;

/// More bytes than this between two idle periods indicate bulk traffic rather than
/// request-response.
const BULK_BYTES: usize = 4 * 1024;
/// During bulk traffic, a shard may linger after a turn with at most this many messages.
const SMALL_TURN_MESSAGES: u64 = 256;
/// The polling interval of a shard that is blocked on a full lane (a queue to another shard).
const CONGESTION_POLL_INTERVAL: Duration = Duration::from_micros(100);
/// How often an idle server's first shard checks for a step in the system clock.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(10);

impl Pump {
    /// Spins, lingers or sleeps after a turn that handled `messages` messages, if appropriate.
    pub(super) fn idle_after(&mut self, has_more: bool, messages: u64) -> io::Result<()> {
        // With so few messages, the overhead of a turn costs more than the messages do. Lingering
        // may then pay off even if more work is ready.
        let is_small_turn =
            (1..=SMALL_TURN_MESSAGES).contains(&messages) && self.io.inbox.is_empty();
        if has_more && !is_small_turn {
            return Ok(());
        }

        let now = self.io.clock.now();
        if let Some(balance) = &mut self.io.balancer {
            balance.record_idle(now);
        }
        if let Some(max_wait) = self.linger_time() {
            self.io.stats.record_idle(now);
            self.io.stats.lingers += 1;
            return self.io.driver.linger(LINGER_ARRIVALS, max_wait);
        }

        if has_more {
            return Ok(());
        }
        self.io.stats.record_idle(now);
        if self.spin() { Ok(()) } else { self.sleep() }
    }

    /// How long to sleep without being woken by single messages. `None` for not at all.
    fn linger_time(&mut self) -> Option<Duration> {
        let activity = &mut self.io.activity;
        activity.messages = self.io.shard.messages();
        activity.inflow = self.io.shard.inflow_stats();
        self.idle
            .linger(self.io.now, *activity, clock::thread_cpu_time)
    }

    /// Busy-polls briefly before sleeping. Returns whether work arrived.
    ///
    /// Skipped during bulk traffic, where a sleep only makes the next batch larger, and a spin
    /// takes CPU time from the client. Spinning is for single messages whose response a client is
    /// waiting for.
    fn spin(&mut self) -> bool {
        let is_bulk = std::mem::take(&mut self.io.bytes_since_idle) > BULK_BYTES;
        if is_bulk || !self.io.driver.can_poll() {
            return false;
        }
        let spin_result = self.idle.spin(self.io.clock, || {
            self.io.driver.poll_now();
            self.io.has_arrivals()
        });
        self.io.stats.spins += u64::from(spin_result.is_some());
        self.io.stats.useful_spins += u64::from(spin_result == Some(true));
        spin_result == Some(true)
    }

    /// Sleeps until there is something to do.
    fn sleep(&mut self) -> io::Result<()> {
        let id = self.io.id();
        let mut slept_at = self.io.clock.now();
        let has_grown = self
            .growth
            .before_sleep(slept_at, self.io.shard.table_entries());
        if self.trimming.before_sleep(slept_at, self.store.is_some()) || has_grown {
            trim();
            self.publishing = Publishing::WithSums;
            slept_at = self.io.clock.now();
        }

        self.io.stats.parks += 1;
        let has_published = self.publishing != Publishing::NotDue && self.publish_stats();
        self.io
            .doorbells
            .prepare_to_sleep(id, !self.io.shard.acts_on_announcements());
        if !self.io.has_arrivals() {
            let max_wait = self.wake_at().map(|at| at.since(slept_at));
            let max_wait = max_wait.into_iter().chain(self.trimming.max_sleep()).min();
            self.io.driver.sleep(max_wait)?;
        }

        self.io.doorbells.wake_up(id);
        if has_published {
            self.io.doorbells.publish_stats(id, None);
        }

        let asleep = self.io.clock.now().since(slept_at);
        self.idle.record_sleep(asleep);
        self.trimming.record_sleep(asleep);
        Ok(())
    }

    /// Lets the monitor read the shard's statistics while it sleeps, if it has no sockets. Returns
    /// whether it did.
    ///
    /// The doorbell does not show that a socket has input waiting. So only a response proves that a
    /// shard with connections or listeners is running.
    #[cold]
    fn publish_stats(&mut self) -> bool {
        let with_sums = std::mem::take(&mut self.publishing) == Publishing::WithSums;
        if self.acceptor.is_some() {
            return false;
        }
        let Some(shard) = self.io.shard.idle_stats(with_sums) else {
            return false;
        };

        let stats = Arc::new(PublishedStats {
            shard,
            pump_stats: self.io.stats.clone(),
            expires_at: self.wake_at().unwrap_or(MonoTime::NEVER),
        });
        self.io.doorbells.publish_stats(self.io.id(), Some(stats));
        true
    }

    /// The earliest time at which the shard must wake without an event.
    fn wake_at(&self) -> Option<MonoTime> {
        let io = &self.io;
        let after = |wait| io.clock.now().after(wait);
        // Poll, because nothing wakes this shard when a lane has free space again. It may have
        // drained since the turn found it full.
        let needs_lane_space =
            io.shard.is_congested() || io.needs_lane_space() || io.inbox.has_held();
        [
            io.shard.deadline(),
            io.handshakes.deadline(),
            io.closing.poll_interval().map(after),
            self.migrations.deadline(),
            self.growth.deadline(),
            needs_lane_space.then(|| after(CONGESTION_POLL_INTERVAL)),
            (io.id() == ShardId(0)).then(|| io.now.after(CLOCK_POLL_INTERVAL)),
            self.acceptor.as_ref().and_then(Acceptor::retry_at),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

impl ShardIo {
    /// Whether another turn should follow immediately.
    #[inline]
    pub(super) fn has_pending_input(&mut self) -> bool {
        self.has_arrivals() || self.shard.deadline().is_some_and(|at| at <= self.now)
    }

    /// Whether any input has arrived for the next turn.
    #[inline]
    fn has_arrivals(&mut self) -> bool {
        self.driver.has_work() || self.shard.has_arrivals() || self.doorbells.has_mail(self.id())
    }
}
