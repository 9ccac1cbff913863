//! Which shard serves a connection, with `placement: pack`. *Once per connection, and fifty times a
//! second on a busy shard.*
//!
//! Connections on one shard talk without waking another core, which costs more than most messages.
//! So the broker uses as few shards as it needs:
//!
//! - A new connection goes to the first shard that has room.
//! - A shard without room gives connections to the one with the most room, if the machine has a
//!   core to spare (`spare_core`), or if it cannot keep up.
//! - A shard gives all that are active to an earlier shard, if that can take them easily.
//! - A publisher takes its subscriber along, unless that also talks with connections that stay.
//!
//! Each shard measures how busy it is, and decides about its own connections. It helps soon, and
//! waits a second before it gives all away. The gap between "easily" and "without room" is wide. So
//! no connection goes back and forth.
//!
//! A load is the part of its time in which a shard works, in thousandths. Streams move as well
//! (`streams`).

mod spare_core;
mod streams;

use spare_core::SpareCore;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use streams::StreamBalance;
use trunkline_base::clock::Now;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_os::machine::idle_times::IdleTimes;

/// How long a shard measures its load.
const WINDOW: Duration = Duration::from_millis(20);
/// What a shard has said is old after this time: it sleeps.
const FRESH: Duration = Duration::from_millis(100);
/// How long a shard does not decide after connections have come or gone: first it measures how busy
/// it is now.
const SETTLING: Duration = Duration::from_millis(50);
/// In so many windows in a row, a shard has no room before it gives connections away.
const FULL_WINDOWS: u32 = 2;
/// In so many windows in a row, a shard cannot keep up before it gives connections away although
/// no core is free. A burst is over sooner.
const SATURATED_WINDOWS: u32 = 15;
/// In so many windows in a row, another shard can take all before this one gives all away.
const EASY_WINDOWS: u32 = 50;
/// With a higher load, a shard has no room.
const FULL: u64 = 600;
/// With a higher load, a shard cannot keep up.
const SATURATED: u64 = 970;
/// Two shards that have less together become one.
const EASY: u64 = 400;
/// A move must take so much from the busier shard.
const GAIN_MIN: u64 = 100;
/// Connections that a shard gives away at once.
const MOVES_MAX: usize = 16;
/// Arrivals that a shard remembers.
const RECENT: usize = 64;

/// The loads of all shards. Each shard writes its own.
#[derive(Clone, Debug)]
pub struct Loads {
    shards: Board,
    /// The work of their streams.
    streams: Board,
}

/// A figure of each shard: in the lowest 16 bits, above it the time in milliseconds.
#[derive(Clone, Debug)]
struct Board(Arc<[AtomicU64]>);

impl Board {
    fn new(shards: u8) -> Board {
        Board((0..shards).map(|_| AtomicU64::new(0)).collect())
    }

    fn write(&self, shard: ShardId, figure: u64, now: Now) {
        let millis = now.nanos() / 1_000_000;
        let entry = millis << 16 | figure.min(0xffff);
        self.0[shard.index()].store(entry, Ordering::Relaxed);
    }

    /// A figure that is older than `fresh` is 0.
    fn read(&self, now: Now, fresh: Duration) -> Vec<(ShardId, u64)> {
        let figure = |shard: &AtomicU64| {
            let entry = shard.load(Ordering::Relaxed);
            let is_awake = Duration::from_millis(entry >> 16) + fresh >= now.since(Now::ZERO);
            if is_awake { entry & 0xffff } else { 0 }
        };
        let figures = self.0.iter().map(figure);
        (0..).map(ShardId).zip(figures).collect()
    }
}

impl Loads {
    pub fn new(shards: u8) -> Loads {
        Loads {
            shards: Board::new(shards),
            streams: Board::new(shards),
        }
    }

    fn write(&self, shard: ShardId, load: u64, now: Now) {
        self.shards.write(shard, load, now);
    }

    fn read(&self, now: Now) -> Vec<(ShardId, u64)> {
        self.shards.read(now, FRESH)
    }

    /// Where a new connection goes: to the first shard with room, or to the least busy one.
    pub(super) fn shard_for_new(&self, now: Now) -> ShardId {
        let loads = self.read(now);
        let with_room = loads.iter().find(|(_, load)| *load < FULL);
        let chosen = with_room.or_else(|| loads.iter().min_by_key(|(_, load)| *load));
        chosen.map_or(ShardId(0), |(shard, _)| *shard)
    }
}

/// What one shard knows for its decisions.
#[derive(Debug)]
pub(super) struct Balance {
    shard: ShardId,
    loads: Loads,
    /// When the current measurement began.
    began: Now,
    /// Time without work since then.
    idle: Duration,
    /// Since when the shard has no work.
    idle_since: Option<Now>,
    decides_from: Now,
    /// Windows in a row without room.
    full: u32,
    /// Windows in a row in which it could not keep up.
    saturated: u32,
    spare_core: SpareCore,
    /// Windows in a row in which another shard could have taken all.
    easy: u32,
    /// The connections on which bytes came last. A busy connection is there often.
    recent: [Option<ConnectionId>; RECENT],
    arrivals: usize,
    /// The connections on which bytes came last in the window that has just ended.
    active: [Option<ConnectionId>; RECENT],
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
            decides_from: Now::ZERO,
            full: 0,
            saturated: 0,
            spare_core: SpareCore::new(IdleTimes::read),
            easy: 0,
            recent: [None; RECENT],
            arrivals: 0,
            active: [None; RECENT],
        }
    }

    /// Bytes have come on this connection.
    #[inline]
    pub(super) fn heard(&mut self, id: ConnectionId) {
        self.recent[self.arrivals % RECENT] = Some(id);
        self.arrivals += 1;
    }

    /// The shard has no more work.
    #[inline]
    pub(super) fn rests(&mut self, now: Now) {
        self.idle_since = Some(now);
    }

    /// Connections have come or gone.
    pub(super) fn settles(&mut self, now: Now) {
        self.decides_from = now.after(SETTLING);
    }

    /// A turn begins. Gives the connections that should move now, and where to.
    #[inline]
    pub(super) fn turn_begins(&mut self, now: Now) -> Vec<(ConnectionId, ShardId)> {
        if let Some(since) = self.idle_since.take() {
            self.idle += now.since(since);
        }
        if now.since(self.began) < WINDOW {
            return Vec::new();
        }
        self.window_ends(now)
    }

    fn window_ends(&mut self, now: Now) -> Vec<(ConnectionId, ShardId)> {
        let window = now.since(self.began);
        let work = window.saturating_sub(self.idle);
        let load = 1000 * work.as_micros() / window.as_micros();
        let load = u64::try_from(load).unwrap_or(u64::MAX);
        self.streams.add_work(work, now);
        self.began = now;
        self.idle = Duration::ZERO;
        self.loads.write(self.shard, load, now);

        self.active = std::mem::replace(&mut self.recent, [None; RECENT]);
        self.arrivals = 0;
        let loads = self.loads.read(now);
        let successor = successor(self.shard, &loads);
        self.full = if load < FULL { 0 } else { self.full + 1 };
        self.saturated = if load < SATURATED {
            0
        } else {
            self.saturated + 1
        };
        self.easy = successor.map_or(0, |_| self.easy + 1);
        if now < self.decides_from {
            return Vec::new();
        }
        let shares = || shares(&self.active).into_iter().take(MOVES_MAX);
        let moves = match successor {
            Some(to) if self.easy >= EASY_WINDOWS => shares().map(|(id, _)| (id, to)).collect(),
            _ if self.full > 0 => {
                let moves = relief(self.shard, &loads, shares());
                let helps = !moves.is_empty() && self.needs_help(now);
                if helps { moves } else { Vec::new() }
            }
            _ => Vec::new(),
        };
        if !moves.is_empty() {
            self.settles(now);
        }
        moves
    }

    /// Adds to `moves` the connections that get the messages of the moving ones, and of no other
    /// active one. They send little, so they would stay, and each message would cross a lane.
    pub(super) fn add_recipients(
        &self,
        moves: &mut Vec<(ConnectionId, ShardId)>,
        recipient_of: impl Fn(ConnectionId) -> Option<ConnectionId>,
    ) {
        let is_in = |moves: &[(ConnectionId, ShardId)], id| moves.iter().any(|(one, _)| *one == id);
        let active = self.active.into_iter().flatten();
        let staying = active.filter(|id| !is_in(moves, *id));
        let bound: Vec<_> = staying
            .flat_map(|id| [Some(id), recipient_of(id)])
            .flatten()
            .collect();
        for (id, to) in moves.clone() {
            if let Some(recipient) = recipient_of(id)
                && !bound.contains(&recipient)
                && !is_in(moves, recipient)
            {
                moves.push((recipient, to));
            }
        }
    }

    /// Whether another shard should take some of the work of this one, which has no room.
    fn needs_help(&mut self, now: Now) -> bool {
        let has_core = self.spare_core.is_there(now);
        self.full >= FULL_WINDOWS && has_core || self.saturated >= SATURATED_WINDOWS
    }
}

/// The connections among these arrivals, and how much of the shard's work each causes, in
/// thousandths. Those with the most come first.
fn shares(recent: &[Option<ConnectionId>]) -> Vec<(ConnectionId, u64)> {
    let mut recent: Vec<ConnectionId> = recent.iter().flatten().copied().collect();
    recent.sort_unstable_by_key(|id| (id.slot, id.reuse));
    let all = recent.len().max(1) as u64;
    let share = |same: &[ConnectionId]| (same[0], 1000 * same.len() as u64 / all);
    let mut shares: Vec<_> = recent.chunk_by(|a, b| a == b).map(share).collect();
    shares.sort_by_key(|(_, share)| std::cmp::Reverse(*share));
    shares
}

/// The shard that can take everything from this one easily.
fn successor(shard: ShardId, loads: &[(ShardId, u64)]) -> Option<ShardId> {
    let (_, here) = loads[shard.index()];
    let earlier = &loads[..shard.index()];
    let (to, _) = earlier.iter().find(|(_, load)| load + here < EASY)?;
    Some(*to)
}

/// Which of these connections should leave a shard that has no room, and where to.
fn relief(
    shard: ShardId,
    loads: &[(ShardId, u64)],
    shares: impl Iterator<Item = (ConnectionId, u64)>,
) -> Vec<(ConnectionId, ShardId)> {
    let (_, before) = loads[shard.index()];
    let others = loads.iter().filter(|(other, _)| *other != shard);
    let Some((to, mut there)) = others.min_by_key(|(_, load)| *load).copied() else {
        return Vec::new();
    };
    let mut here = before;
    let mut moves = Vec::new();
    for (id, share) in shares {
        let part = before * share / 1000;
        if there + part + GAIN_MIN <= here {
            moves.push((id, to));
            here -= part;
            there += part;
        }
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use trunkline_base::ids::Slot;
    use trunkline_os::machine::cores::Core;

    thread_local! {
        /// How long the other core has been idle, in steps of 10 ms.
        static IDLE_TICKS: Cell<u64> = const { Cell::new(0) };
    }

    fn idle_times() -> IdleTimes {
        let text = format!("cpu1 0 0 0 {} 0", IDLE_TICKS.get());
        IdleTimes::parse(&text, 100, &[Core::numbered(1)])
    }

    /// Connections that cause these loads, on shards of which all is known. Runs them for ten
    /// seconds, and gives the load of each shard at the end and the number of moves.
    fn run(shards: u8, connections: &[u64]) -> (Vec<u64>, usize) {
        run_beside(0, shards, connections)
    }

    /// Like [`run`], while other programs put the load `others` on all other cores.
    fn run_beside(others: u64, shards: u8, connections: &[u64]) -> (Vec<u64>, usize) {
        let loads = Loads::new(shards);
        let balance = |shard| Balance {
            spare_core: SpareCore::new(idle_times),
            ..Balance::new(ShardId(shard), loads.clone())
        };
        let mut balances: Vec<_> = (0..shards).map(balance).collect();
        let mut places = vec![loads.shard_for_new(Now::ZERO); connections.len()];
        let mut moved = 0;
        let load_of = |places: &[ShardId], shard: ShardId| -> u64 {
            let here = places
                .iter()
                .zip(connections)
                .filter(|(place, _)| **place == shard);
            here.map(|(_, load)| load).sum::<u64>().min(1000)
        };
        for window in 1..=500 {
            let end = Now::ZERO.after(WINDOW * window);
            IDLE_TICKS.set(2 * u64::from(window) * (1000 - others) / 1000);
            for balance in &mut balances {
                let shard = balance.shard;
                let load = load_of(&places, shard);
                for round in 0..RECENT as u64 {
                    // Arrivals in proportion to the loads of the connections.
                    let mut point = round * load_of(&places, shard).max(1) / RECENT as u64;
                    for (slot, load) in (0..).zip(connections) {
                        if places[slot as usize] != shard {
                            continue;
                        }
                        if point < *load {
                            balance.heard(ConnectionId {
                                slot: Slot(slot),
                                reuse: 0,
                            });
                            break;
                        }
                        point -= load;
                    }
                }
                let idle = WINDOW.mul_f64(1.0 - load as f64 / 1000.0);
                balance.rests(Now::ZERO.after(WINDOW * window - idle));
                for (id, to) in balance.turn_begins(end) {
                    places[id.slot.index()] = to;
                    moved += 1;
                }
            }
        }
        let loads = (0..shards).map(|shard| load_of(&places, ShardId(shard)));
        (loads.collect(), moved)
    }

    #[test]
    fn light_loads_stay_on_one_shard() {
        assert_eq!(run(4, &[100, 50, 200, 0, 100]), (vec![450, 0, 0, 0], 0));
    }

    #[test]
    fn a_heavy_load_is_divided_once() {
        let (loads, moves) = run(2, &[100; 10]);
        assert!(
            loads.iter().all(|load| (400..=600).contains(load)),
            "{loads:?}"
        );
        assert!(moves <= 6, "{moves}");
        let (loads, moves) = run(4, &[150; 16]);
        assert!(
            loads.iter().all(|load| (450..=750).contains(load)),
            "{loads:?}"
        );
        assert!(moves <= 30, "{moves}");
    }

    #[test]
    fn without_a_spare_core_only_a_shard_that_cannot_keep_up_gets_help() {
        assert_eq!(run_beside(700, 2, &[100; 9]), (vec![900, 0], 0));
        for (others, connections) in [(300, 9), (700, 10)] {
            let (loads, _) = run_beside(others, 2, &vec![100; connections]);
            assert!(loads[1] >= 300, "{loads:?}");
        }
    }

    #[test]
    fn a_single_busy_connection_does_not_go_back_and_forth() {
        let (loads, moves) = run(2, &[950]);
        assert_eq!((loads, moves), (vec![950, 0], 0));
        let (loads, moves) = run(2, &[800, 50, 50]);
        assert!(loads.contains(&800), "{loads:?}");
        assert!(moves <= 2, "{moves}");
    }

    #[test]
    fn a_subscriber_follows_its_publishers_if_all_of_them_move() {
        let id = |slot| ConnectionId {
            slot: Slot(slot),
            reuse: 0,
        };
        let mut balance = Balance::new(ShardId(0), Loads::new(2));
        (0..6).for_each(|slot| balance.heard(id(slot)));
        balance.turn_begins(Now::ZERO.after(WINDOW));
        // 4 and 5 stay. 2 shares its subscriber with 4, and 3 sends to 5.
        let recipient_of =
            |of: ConnectionId| [10, 10, 11, 5, 11].get(of.slot.index()).copied().map(id);
        let mut moves: Vec<_> = (0..4).map(|slot| (id(slot), ShardId(1))).collect();
        balance.add_recipients(&mut moves, recipient_of);
        assert_eq!(moves[4..], [(id(10), ShardId(1))]);
    }

    #[test]
    fn a_shard_with_little_work_has_a_successor() {
        let loads = |first, second| [(ShardId(0), first), (ShardId(1), second)];
        assert_eq!(successor(ShardId(1), &loads(200, 199)), Some(ShardId(0)));
        assert_eq!(successor(ShardId(1), &loads(200, 200)), None);
        assert_eq!(successor(ShardId(0), &loads(10, 10)), None);
    }

    #[test]
    fn only_lasting_calm_brings_connections_together() {
        let loads = Loads::new(2);
        let mut balance = Balance::new(ShardId(1), loads);
        let id = ConnectionId {
            slot: Slot(3),
            reuse: 0,
        };
        let mut moves = |window: u32, load: u32| {
            balance.heard(id);
            balance.rests(Now::ZERO.after(WINDOW * (window - 1) + WINDOW * load / 1000));
            balance.turn_begins(Now::ZERO.after(WINDOW * window))
        };
        for window in 1..EASY_WINDOWS {
            assert_eq!(moves(window, 100), []);
        }
        assert_eq!(moves(EASY_WINDOWS, 500), []);
        for window in 1..EASY_WINDOWS {
            assert_eq!(moves(EASY_WINDOWS + window, 100), []);
        }
        assert_eq!(moves(2 * EASY_WINDOWS, 100), [(id, ShardId(0))]);
    }

    #[test]
    fn newcomers_go_to_the_first_shard_with_room() {
        let loads = Loads::new(3);
        let now = Now::ZERO.after(WINDOW);
        assert_eq!(loads.shard_for_new(now), ShardId(0));
        loads.write(ShardId(0), FULL, now);
        assert_eq!(loads.shard_for_new(now), ShardId(1));
        loads.write(ShardId(1), 900, now);
        loads.write(ShardId(2), 800, now);
        assert_eq!(loads.shard_for_new(now), ShardId(0), "the least busy one");
        assert_eq!(
            loads.shard_for_new(now.after(2 * FRESH)),
            ShardId(0),
            "all sleep"
        );
    }
}
