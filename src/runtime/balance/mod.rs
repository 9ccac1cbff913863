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

use loads::load_from_busy_time;
use plan::MovePlan;
use spare_core::SpareCore;
use std::time::Duration;
use streams::StreamBalancer;
use traffic::Traffic;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_os::clock;
use trunkline_os::machine::idle_times::IdleTimes;
use trunkline_shards::shard::Shard;

/// The length of a load measurement window.
const WINDOW: Duration = Duration::from_millis(20);
/// How long a shard makes no decision after connections have moved, so that it first measures its
/// new load.
const SETTLE_TIME: Duration = Duration::from_millis(50);
/// The number of consecutive windows in which a shard must be full, and another less busy, before
/// it sheds connections.
const FULL_WINDOWS: u32 = 2;
/// The number of consecutive saturated windows after which a shard sheds connections even without a
/// spare core. A burst is shorter than that.
const SATURATED_WINDOWS: u32 = 15;
/// The number of consecutive windows in which another shard must be able to absorb all of this
/// one's load before they merge.
const MERGE_WINDOWS: u32 = 50;
/// The load at which a shard is full. Loads are in thousandths of the time that a shard is busy.
const FULL_LOAD: u64 = 600;
/// Load limit of a shard whose clients mostly use its own streams. Moving a client away saves only
/// its socket work, and each request then crosses between shards twice and wakes another core
/// twice.
const FULL_LOAD_WITH_STREAMS: u64 = 900;
/// The load at which a shard cannot keep up.
const SATURATED_LOAD: u64 = 970;
/// Two shards merge if their combined load is below this.
const MERGE_LOAD: u64 = 400;
/// Minimum load that a move must take off the busier shard.
const MIN_GAIN: u64 = 100;

/// The queries that a balancing decision makes about its shard's connections.
pub(super) trait Connections {
    /// The connection that was the only recipient of this one's last message.
    fn recipient_of(&self, id: ConnectionId) -> Option<ConnectionId>;

    fn can_move(&self, id: ConnectionId, to: ShardId) -> bool;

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

    fn can_move(&self, id: ConnectionId, to: ShardId) -> bool {
        self.move_cost(id, to).is_ok()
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
pub(super) struct Balancer {
    shard: ShardId,
    loads: Loads,
    /// When the current window began.
    window_start: MonoTime,
    /// Idle time in the current window.
    idle: Duration,
    /// When the shard became idle, if it is.
    idle_since: Option<MonoTime>,
    /// Reads this thread's CPU time.
    cpu_time: fn() -> Duration,
    /// If shards share cores, the thread's CPU time at the start of the window.
    cpu_at_window_start: Duration,
    next_decision_at: MonoTime,
    /// Consecutive windows in which the shard was full and another was less busy.
    full_windows: u32,
    /// Consecutive windows in which the shard could not keep up.
    saturated_windows: u32,
    spare_core: SpareCore,
    /// Consecutive windows in which another shard could have absorbed all its load.
    mergeable_windows: u32,
    traffic: Traffic,
    /// The counts when the current window began.
    counts: MessageCounts,
    pub(super) streams: StreamBalancer,
}

impl Balancer {
    pub(super) fn new(shard: ShardId, loads: Loads) -> Balancer {
        Balancer {
            streams: StreamBalancer::new(shard, loads.clone()),
            shard,
            loads,
            window_start: MonoTime::ZERO,
            idle: Duration::ZERO,
            idle_since: None,
            cpu_time: clock::thread_cpu_time,
            cpu_at_window_start: Duration::ZERO,
            next_decision_at: MonoTime::ZERO,
            full_windows: 0,
            saturated_windows: 0,
            spare_core: SpareCore::new(IdleTimes::read),
            mergeable_windows: 0,
            traffic: Traffic::default(),
            counts: MessageCounts::default(),
        }
    }

    /// Records bytes received on a connection.
    #[inline]
    pub(super) fn record_received(&mut self, id: ConnectionId, bytes: usize) {
        self.traffic.add_received(id, bytes);
    }

    /// Records bytes sent on a connection.
    #[inline]
    pub(super) fn record_sent(&mut self, id: ConnectionId, bytes: usize) {
        self.traffic.add_sent(id, bytes);
    }

    /// Records that the shard has become idle.
    #[inline]
    pub(super) fn record_idle(&mut self, now: MonoTime) {
        self.idle_since = Some(self.loads.load_time(now));
    }

    /// Counts a wait for another thread in the middle of a turn as idle time.
    #[inline]
    pub(super) fn record_wait(&mut self, from: MonoTime, until: MonoTime) {
        self.idle += self
            .loads
            .load_time(until)
            .since(self.loads.load_time(from));
    }

    /// Postpones decisions, because connections are arriving or leaving.
    pub(super) fn postpone_decisions(&mut self, now: MonoTime) {
        self.next_decision_at = self.loads.load_time(now).after(SETTLE_TIME);
    }

    /// Called at the start of a turn. Returns the connections that should move now, with their
    /// targets.
    #[inline]
    pub(super) fn start_turn(
        &mut self,
        now: MonoTime,
        connections: &impl Connections,
    ) -> Vec<(ConnectionId, ShardId)> {
        let now = self.loads.load_time(now);
        if let Some(since) = self.idle_since.take() {
            self.idle += now.since(since);
        }
        if now.since(self.window_start) < WINDOW {
            return Vec::new();
        }
        self.end_window(now, connections)
    }

    #[cold]
    fn end_window(
        &mut self,
        now: MonoTime,
        connections: &impl Connections,
    ) -> Vec<(ConnectionId, ShardId)> {
        let load = self.measure(now);
        let mut moves = Vec::new();
        if let Some(plan) = self.decide(load, now, connections) {
            for (to, assigned_load) in plan.assigned_loads() {
                self.loads
                    .shards
                    .add_expected(to, assigned_load, now, SETTLE_TIME);
            }
            self.next_decision_at = now.after(SETTLE_TIME);
            moves = plan.moves;
            self.traffic.add_recipients(&mut moves, connections);
        }

        self.traffic.clear();
        moves
    }

    /// Publishes and returns the load of the window that ends.
    fn measure(&mut self, now: MonoTime) -> u64 {
        let window = now.since(std::mem::replace(&mut self.window_start, now));
        let mut busy_time = window.saturating_sub(std::mem::take(&mut self.idle));
        if self.loads.are_cores_shared() {
            // Use CPU time, because the time between idle periods would include waiting for other
            // shards' threads.
            let cpu_now = (self.cpu_time)();
            busy_time =
                cpu_now.saturating_sub(std::mem::replace(&mut self.cpu_at_window_start, cpu_now));
        }
        self.streams.add_work(busy_time, now);
        let load = load_from_busy_time(busy_time, window);
        self.loads.shards.write(self.shard, load, now);
        load
    }

    /// Returns the load at which the shard counts as full in the window that is ending, and starts
    /// the counts of the next window.
    fn take_full_threshold(&mut self, counts: MessageCounts) -> u64 {
        let previous = std::mem::replace(&mut self.counts, counts);
        let published = counts.published.saturating_sub(previous.published);
        let stream_messages = counts.received_by_streams - previous.received_by_streams;
        // More than half as many messages reach this shard's streams as its clients publish.
        if 2 * stream_messages > published {
            FULL_LOAD_WITH_STREAMS
        } else {
            FULL_LOAD
        }
    }

    fn decide(
        &mut self,
        load: u64,
        now: MonoTime,
        connections: &impl Connections,
    ) -> Option<MovePlan> {
        let mut loads: Vec<_> = self.loads.shards.read(now).collect();
        loads[self.shard.index()].1 = load;

        let full_load = self.take_full_threshold(connections.message_counts());
        let is_full = load >= full_load
            && loads
                .iter()
                .any(|(_, other_load)| other_load + MIN_GAIN < load);

        // Count the consecutive windows in which each condition has held.
        let streak = |windows: u32, condition| {
            if condition {
                windows.saturating_add(1)
            } else {
                0
            }
        };
        self.full_windows = streak(self.full_windows, is_full);
        self.saturated_windows = streak(self.saturated_windows, load >= SATURATED_LOAD);

        if now < self.next_decision_at {
            return None;
        }

        // Merge this shard's connections into another shard, if it has had capacity for long
        // enough.
        let merge_to = merge_target(self.shard, &loads);
        self.mergeable_windows = streak(self.mergeable_windows, merge_to.is_some());
        if self.mergeable_windows >= MERGE_WINDOWS
            && let Some(to) = merge_to
        {
            let plan = MovePlan::merge(to, self.traffic.split_load(load, connections), connections);
            // Publish the reduced load now, so that later shards can use the capacity at once.
            let assigned_load: u64 = plan
                .assigned_loads()
                .map(|(_, assigned_load)| assigned_load)
                .sum();
            (self.loads.shards).write(self.shard, load.saturating_sub(assigned_load), now);
            return (!plan.moves.is_empty()).then_some(plan);
        }

        // Otherwise shed load, if this shard has been full for long enough.
        if !is_full || !self.traffic.is_divisible() {
            return None;
        }
        let has_spare_core = self.loads.are_cores_shared() || self.spare_core.is_available(now);
        if !has_spare_core || self.full_windows < FULL_WINDOWS {
            if self.saturated_windows < SATURATED_WINDOWS {
                return None;
            }
            // Without a spare core, separating subscribers from their publisher does not pay off.
            self.traffic.clear_sends();
        }

        let shares = self.traffic.split_load(load, connections);
        Some(MovePlan::shed_load(self.shard, &loads, shares, connections))
    }
}

/// The first earlier shard that can easily absorb this one's load.
fn merge_target(shard: ShardId, loads: &[(ShardId, u64)]) -> Option<ShardId> {
    let (_, own_load) = loads[shard.index()];
    let earlier = &loads[..shard.index()];
    let (to, _) = earlier
        .iter()
        .find(|(_, load)| load + own_load < MERGE_LOAD)?;
    Some(*to)
}
