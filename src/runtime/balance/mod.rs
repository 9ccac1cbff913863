//! Decides which shard serves a connection, with `placement: pack`. *Once per receive and per send,
//! and fifty times per second on a busy shard.*
//!
//! Connections on the same shard communicate without waking another core, which costs more than
//! most messages do. So the broker uses as few shards as it can:
//!
//! - A new connection goes to the first shard with spare capacity.
//! - A full shard moves connections to the least loaded shards, if the machine has a spare core or
//!   the shard cannot keep up.
//! - A shard moves all its active connections to a lower-numbered shard, if that one can easily
//!   absorb them.
//! - A shard whose clients mostly use its own streams keeps those clients up to a higher load.
//! - A publisher takes its subscriber along, unless the subscriber also communicates with
//!   connections that stay.
//!
//! Each shard measures its own load and decides about its own connections. It sheds load quickly,
//! but waits a second before merging into another shard. The wide gap between the thresholds for
//! merging and for being full prevents connections from oscillating.
//!
//! | file | contents |
//! |---|---|
//! | `loads` | the loads of all shards, and their clock |
//! | `newcomers` | the shard for a new connection |
//! | `traffic` | the work that each connection causes |
//! | `plan` | which connections move, and where to |
//! | `spare_core` | whether the machine has a core for another shard |
//! | `streams` | which streams move |

mod loads;
mod newcomers;
mod plan;
mod spare_core;
mod streams;
#[cfg(test)]
mod tests;
mod traffic;

pub use loads::Loads;
pub(super) use newcomers::ConnectionPlacer;

use loads::load_of;
use plan::Plan;
use spare_core::SpareCore;
use std::time::Duration;
use streams::StreamBalance;
use traffic::Traffic;
use trunkline_base::clock::Now;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_os::clock;
use trunkline_os::machine::idle_times::IdleTimes;
use trunkline_shards::shard::Shard;

/// The length of a load measurement window.
const WINDOW: Duration = Duration::from_millis(20);
/// How long a shard makes no decision after connections have moved, so that it first measures its
/// new load.
const SETTLING: Duration = Duration::from_millis(50);
/// The number of consecutive windows in which a shard must be full, and another less busy, before
/// it sheds connections.
const FULL_WINDOWS: u32 = 2;
/// The number of consecutive saturated windows after which a shard sheds connections even without a
/// spare core. A burst is shorter than that.
const SATURATED_WINDOWS: u32 = 15;
/// The number of consecutive windows in which another shard must be able to absorb all of this
/// one's load before they merge.
const EASY_WINDOWS: u32 = 50;
/// The load at which a shard is full. Loads are in thousandths of the time that a shard is busy.
const FULL: u64 = 600;
/// Load limit of a shard whose clients mostly use its own streams. Moving a client away saves only
/// its socket work, and each request then crosses between shards twice and wakes another core
/// twice.
const FULL_WITH_STREAMS: u64 = 900;
/// The load at which a shard cannot keep up.
const SATURATED: u64 = 970;
/// Two shards merge if their combined load is below this.
const EASY: u64 = 400;
/// Minimum load that a move must take off the busier shard.
const GAIN_MIN: u64 = 100;

/// The queries that a balancing decision makes about its shard's connections.
pub(super) trait Connections {
    /// The connection that was the only recipient of this one's last message.
    fn recipient_of(&self, id: ConnectionId) -> Option<ConnectionId>;

    /// The number of subscriptions that would move with a connection. `None` if it cannot move now.
    fn subscriptions_to_move(&self, id: ConnectionId, to: ShardId) -> Option<usize>;

    fn message_counts(&self) -> MessageCounts;
}

/// A shard's cumulative message counts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MessageCounts {
    published: u64,
    received_by_streams: u64,
}

impl Connections for Shard {
    fn recipient_of(&self, id: ConnectionId) -> Option<ConnectionId> {
        self.last_recipient(id)
    }

    fn subscriptions_to_move(&self, id: ConnectionId, to: ShardId) -> Option<usize> {
        self.move_cost(id, to).ok()
    }

    fn message_counts(&self) -> MessageCounts {
        MessageCounts {
            published: self.published(),
            received_by_streams: self.received_by_streams(),
        }
    }
}

/// One shard's load measurements and balancing state. All times are on the load clock, which runs
/// slower if shards share cores (see `loads`).
#[derive(Debug)]
pub(super) struct Balance {
    shard: ShardId,
    loads: Loads,
    /// When the current window began.
    began: Now,
    /// Idle time in the current window.
    idle: Duration,
    /// When the shard became idle, if it is.
    idle_since: Option<Now>,
    /// Reads this thread's CPU time.
    processor_time: fn() -> Duration,
    /// If shards share cores, the thread's CPU time at the start of the window.
    used: Duration,
    decides_from: Now,
    /// Consecutive windows in which the shard was full and another was less busy.
    full: u32,
    /// Consecutive windows in which the shard could not keep up.
    saturated: u32,
    spare_core: SpareCore,
    /// Consecutive windows in which another shard could have absorbed all its load.
    easy: u32,
    traffic: Traffic,
    /// The counts when the current window began.
    counts: MessageCounts,
    pub(super) streams: StreamBalance,
}

impl Balance {
    pub(super) fn new(shard: ShardId, loads: Loads) -> Balance {
        Balance {
            streams: StreamBalance::new(shard, loads.clone()),
            shard,
            loads,
            began: Now::ZERO,
            idle: Duration::ZERO,
            idle_since: None,
            processor_time: clock::processor_time,
            used: Duration::ZERO,
            decides_from: Now::ZERO,
            full: 0,
            saturated: 0,
            spare_core: SpareCore::new(IdleTimes::read),
            easy: 0,
            traffic: Traffic::default(),
            counts: MessageCounts::default(),
        }
    }

    /// Records bytes received on a connection.
    #[inline]
    pub(super) fn heard(&mut self, id: ConnectionId, bytes: usize) {
        self.traffic.add_received(id, bytes);
    }

    /// Records bytes sent on a connection.
    #[inline]
    pub(super) fn sends(&mut self, id: ConnectionId, bytes: usize) {
        self.traffic.add_sent(id, bytes);
    }

    /// Records that the shard has become idle.
    #[inline]
    pub(super) fn record_idle(&mut self, now: Now) {
        self.idle_since = Some(self.loads.time(now));
    }

    /// Counts a wait for another thread in the middle of a turn as idle time.
    #[inline]
    pub(super) fn record_wait(&mut self, from: Now, until: Now) {
        self.idle += self.loads.time(until).since(self.loads.time(from));
    }

    /// Postpones decisions after connections have arrived.
    pub(super) fn postpone_decisions(&mut self, now: Now) {
        self.decides_from = self.loads.time(now).after(SETTLING);
    }

    /// Called at the start of a turn. Returns the connections that should move now, with their
    /// targets.
    #[inline]
    pub(super) fn turn_begins(
        &mut self,
        now: Now,
        connections: &impl Connections,
    ) -> Vec<(ConnectionId, ShardId)> {
        let now = self.loads.time(now);
        if let Some(since) = self.idle_since.take() {
            self.idle += now.since(since);
        }
        if now.since(self.began) < WINDOW {
            return Vec::new();
        }
        self.window_ends(now, connections)
    }

    #[cold]
    fn window_ends(
        &mut self,
        now: Now,
        connections: &impl Connections,
    ) -> Vec<(ConnectionId, ShardId)> {
        let load = self.measure(now);
        let mut moves = Vec::new();
        if let Some(plan) = self.decide(load, now, connections) {
            for (to, given) in plan.given() {
                self.loads.shards.expect(to, given, now, SETTLING);
            }
            self.decides_from = now.after(SETTLING);
            moves = plan.moves;
            self.traffic.add_recipients(&mut moves, connections);
        }
        self.traffic.clear();
        moves
    }

    /// Publishes and returns the load of the window that ends.
    fn measure(&mut self, now: Now) -> u64 {
        let window = now.since(std::mem::replace(&mut self.began, now));
        let mut work = window.saturating_sub(std::mem::take(&mut self.idle));
        if self.loads.are_cores_shared() {
            // Use CPU time, because the time between idle periods would include waiting for other
            // shards' threads.
            let used = (self.processor_time)();
            work = used.saturating_sub(std::mem::replace(&mut self.used, used));
        }
        self.streams.add_work(work, now);
        let load = load_of(work, window);
        self.loads.shards.write(self.shard, load, now);
        load
    }

    /// Returns the load at which the shard counts as full in the window that is ending, and starts
    /// the counts of the next window.
    fn full_load(&mut self, counts: MessageCounts) -> u64 {
        let before = std::mem::replace(&mut self.counts, counts);
        let published = counts.published.saturating_sub(before.published);
        let for_streams = counts.received_by_streams - before.received_by_streams;
        // More than half as many messages reach this shard's streams as its clients publish.
        if 2 * for_streams > published {
            FULL_WITH_STREAMS
        } else {
            FULL
        }
    }

    fn decide(&mut self, load: u64, now: Now, connections: &impl Connections) -> Option<Plan> {
        let mut loads: Vec<_> = self.loads.shards.read(now).collect();
        loads[self.shard.index()].1 = load;
        let full = self.full_load(connections.message_counts());
        let is_full = load >= full && loads.iter().any(|(_, there)| there + GAIN_MIN < load);
        let count = |windows: u32, holds| if holds { windows.saturating_add(1) } else { 0 };
        self.full = count(self.full, is_full);
        self.saturated = count(self.saturated, load >= SATURATED);
        if now < self.decides_from {
            return None;
        }
        let successor = successor(self.shard, &loads);
        self.easy = count(self.easy, successor.is_some());
        if let Some(to) = successor.filter(|_| self.easy >= EASY_WINDOWS) {
            let plan = Plan::merge(to, self.traffic.divide(load, connections), connections);
            // Publish the reduced load now, so that later shards can use the capacity at once.
            let given: u64 = plan.given().map(|(_, given)| given).sum();
            (self.loads.shards).write(self.shard, load.saturating_sub(given), now);
            return (!plan.moves.is_empty()).then_some(plan);
        }
        if !is_full || !self.traffic.is_divisible() {
            return None;
        }
        let has_core = self.loads.are_cores_shared() || self.spare_core.is_there(now);
        if !has_core || self.full < FULL_WINDOWS {
            if self.saturated < SATURATED_WINDOWS {
                return None;
            }
            // Without a spare core, separating subscribers from their publisher does not pay off.
            self.traffic.forget_sends();
        }
        let parts = self.traffic.divide(load, connections);
        Some(Plan::relief(self.shard, &loads, parts, connections))
    }
}

/// The first earlier shard that can easily absorb this one's load.
fn successor(shard: ShardId, loads: &[(ShardId, u64)]) -> Option<ShardId> {
    let (_, here) = loads[shard.index()];
    let earlier = &loads[..shard.index()];
    let (to, _) = earlier.iter().find(|(_, load)| load + here < EASY)?;
    Some(*to)
}
