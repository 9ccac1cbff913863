//! Runs the decisions of all shards on a model of connections whose loads are known.

use super::traffic::WEIGHT_BYTES;
use super::*;
use std::cell::Cell;
use trunkline_base::ids::Slot;
use trunkline_os::machine::cores::Core;

const WINDOWS: u32 = 500;

thread_local! {
    /// The other core's idle time, in ticks of 10 ms.
    static IDLE_TICKS: Cell<u64> = const { Cell::new(0) };
    /// The CPU time of the deciding shard.
    static USED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

fn idle_times() -> IdleTimes {
    let text = format!("cpu1 0 0 0 {} 0", IDLE_TICKS.get());
    IdleTimes::parse(&text, 100, &[Core::new(1)])
}

fn id(slot: usize) -> ConnectionId {
    ConnectionId {
        slot: Slot(u32::try_from(slot).unwrap()),
        generation: 0,
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Client {
    /// In millionths of a core.
    load: u64,
    shard: u8,
    only_receives: bool,
    recipient: Option<usize>,
    is_immovable: bool,
}

fn publisher(thousandths: u64) -> Client {
    Client {
        load: 1000 * thousandths,
        ..Client::default()
    }
}

fn subscriber(thousandths: u64) -> Client {
    Client {
        only_receives: true,
        ..publisher(thousandths)
    }
}

/// 64 publishers with a subscriber each. A subscriber causes half of its publisher's load.
fn pairs(subscriber_load: u64) -> Vec<Client> {
    let pair = |pair: usize| {
        let publisher = Client {
            recipient: Some(2 * pair + 1),
            ..publisher(2 * subscriber_load)
        };
        [publisher, subscriber(subscriber_load)]
    };
    (0..64).flat_map(pair).collect()
}

#[derive(Debug)]
struct Model {
    shards: u8,
    cores: u8,
    /// The load that other programs put on all other cores.
    others: u64,
    clients: Vec<Client>,
    /// Each client is active in one of every `period` windows.
    period: usize,
    /// The clients publish to a stream on their first shard.
    has_stream: bool,
    /// Number of windows that have ended.
    window: u32,
    moves: usize,
    /// The window of the last move.
    moved_last: u32,
}

impl Connections for Model {
    fn recipient_of(&self, of: ConnectionId) -> Option<ConnectionId> {
        let client = self.clients[of.slot.index()];
        let is_here = |slot: &usize| self.clients[*slot].shard == client.shard;
        client.recipient.filter(is_here).map(id)
    }

    fn can_move(&self, id: ConnectionId, _: ShardId) -> bool {
        !self.clients[id.slot.index()].is_immovable
    }

    fn message_counts(&self) -> MessageCounts {
        let published = 100 * u64::from(self.window);
        MessageCounts {
            published,
            received_by_streams: if self.has_stream { published } else { 0 },
        }
    }
}

impl Model {
    fn new(shards: u8, clients: Vec<Client>) -> Model {
        Model {
            shards,
            cores: shards,
            others: 0,
            clients,
            period: 1,
            has_stream: false,
            window: 0,
            moves: 0,
            moved_last: 0,
        }
    }

    /// Runs [`WINDOWS`] windows, and returns each shard's final load.
    fn run(&mut self) -> Vec<u64> {
        let loads = Loads::new(self.shards, self.cores.into());
        let balance = |shard| Balancer {
            spare_core: SpareCore::new(idle_times),
            cpu_time: || USED.get(),
            ..Balancer::new(ShardId(shard), loads.clone())
        };
        let mut balances: Vec<_> = (0..self.shards).map(balance).collect();
        let length = WINDOW * u32::from(self.shards / self.cores);
        for window in 1..=WINDOWS {
            self.window = window;
            IDLE_TICKS.set(2 * u64::from(window) * (1000 - self.others) / 1000);
            let active = self.clients.iter().enumerate();
            let active = active.skip(window as usize % self.period);
            for (slot, client) in active.step_by(self.period) {
                let bytes = usize::try_from(client.load).unwrap() * WEIGHT_BYTES / 1000;
                let balance = &mut balances[usize::from(client.shard)];
                if client.only_receives {
                    balance.record_sent(id(slot), bytes)
                } else {
                    balance.record_received(id(slot), bytes)
                }
            }
            let mut moves = Vec::new();
            let end = MonoTime::ZERO.after(length * window);
            for (balance, load) in balances.iter_mut().zip(self.loads()) {
                let work = length * u32::try_from(load).unwrap() / 1000;
                USED.set(balance.cpu_at_window_start + work);
                balance.record_idle(MonoTime::ZERO.after(length * (window - 1) + work));
                moves.extend(balance.start_turn(end, self));
            }
            for (id, to) in moves {
                let client = &mut self.clients[id.slot.index()];
                assert!(!client.is_immovable);
                client.shard = to.0;
                balances[to.index()].postpone_decisions(end);
                self.moves += 1;
                self.moved_last = window;
            }
        }
        self.loads()
    }

    /// In thousandths of a core.
    fn loads(&self) -> Vec<u64> {
        let mut loads = vec![0; self.shards.into()];
        for client in &self.clients {
            loads[usize::from(client.shard)] += client.load;
        }
        loads.iter().map(|load| (load / 1000).min(1000)).collect()
    }

    /// Runs the model, and checks that the moves stop and that no shard ends above `load_max`.
    fn assert_settles(&mut self, load_max: u64) {
        let loads = self.run();
        assert!(loads.iter().all(|load| *load <= load_max), "{loads:?}");
        assert!(
            self.moved_last < WINDOWS - 2 * MERGE_WINDOWS,
            "they move on"
        );
    }
}

/// Simulates publishers with these loads. Returns each shard's final load, and the number of moves.
fn run(shards: u8, loads: &[u64]) -> (Vec<u64>, usize) {
    run_beside(0, shards, loads)
}

/// Like [`run`], while other programs put the load `others` on all other cores.
fn run_beside(others: u64, shards: u8, loads: &[u64]) -> (Vec<u64>, usize) {
    let mut model = Model::new(shards, loads.iter().copied().map(publisher).collect());
    model.others = others;
    (model.run(), model.moves)
}

#[test]
fn light_loads_stay_on_one_shard() {
    assert_eq!(run(4, &[100, 50, 200, 0, 100]), (vec![450, 0, 0, 0], 0));
}

#[test]
fn publishers_stay_with_their_stream_until_its_shard_is_nearly_saturated() {
    let loads_with = |load| {
        let mut model = Model::new(2, vec![publisher(load); 8]);
        model.has_stream = true;
        model.run()
    };
    assert_eq!(run(2, &[100; 8]).0, [400, 400]);
    assert_eq!(loads_with(100), [800, 0]);
    assert_eq!(loads_with(120), [480, 480]);
}

#[test]
fn a_heavy_load_is_divided_once() {
    assert_eq!(run(2, &[100; 10]), (vec![500, 500], 5));
    let (loads, moves) = run(4, &[150; 16]);
    assert_eq!(loads, [600; 4]);
    assert!(moves <= 30, "{moves}");
}

#[test]
fn a_load_takes_only_the_shards_that_it_needs() {
    assert_eq!(run(4, &[100; 8]).0, [400, 400, 0, 0]);
}

#[test]
fn busy_pairs_reach_all_shards_and_stay_together() {
    for (shards, subscriber_load) in [(8, 20), (16, 40)] {
        let mut model = Model::new(shards, pairs(subscriber_load));
        model.assert_settles(FULL_LOAD - 1);
        let mut pairs = model.clients.chunks(2);
        assert!(pairs.all(|pair| pair[0].shard == pair[1].shard));
    }
}

#[test]
fn shards_that_share_cores_are_full_at_their_share() {
    let on_two_cores = |clients| Model {
        cores: 2,
        others: 1000,
        ..Model::new(8, clients)
    };
    on_two_cores(pairs(5)).assert_settles(FULL_LOAD / 4);
    let light = on_two_cores(vec![publisher(10); 10]).run();
    assert_eq!(light[0], 100);
}

#[test]
fn many_light_connections_spread() {
    let light = Client {
        load: 400,
        ..Client::default()
    };
    let mut model = Model::new(8, vec![light; 10_000]);
    model.period = 5;
    model.assert_settles(FULL_LOAD);
    assert!(model.moves <= 12_000, "{}", model.moves);
}

#[test]
fn thousands_of_subscribers_spread_within_two_seconds() {
    let light = Client {
        load: 450,
        only_receives: true,
        ..Client::default()
    };
    let mut model = Model::new(8, vec![light; 8000]);
    model.assert_settles(FULL_LOAD);
    assert!(WINDOW * model.moved_last <= Duration::from_secs(2));
}

#[test]
fn the_subscribers_of_one_publisher_spread_only_to_free_cores() {
    let mut clients = vec![subscriber(20); 100];
    clients.push(publisher(50));
    Model::new(4, clients.clone()).assert_settles(FULL_LOAD + MIN_GAIN);
    let mut crowded = Model::new(4, clients);
    crowded.others = 700;
    assert_eq!(crowded.run(), [1000, 0, 0, 0]);
}

#[test]
fn others_move_in_place_of_a_connection_that_cannot() {
    let mut clients = vec![publisher(100); 5];
    clients[0] = Client {
        is_immovable: true,
        ..publisher(500)
    };
    assert_eq!(Model::new(2, clients).run(), [500, 400]);
}

#[test]
fn shards_that_merge_at_once_do_not_fill_their_successor() {
    let on = |shard| Client {
        shard,
        ..publisher(150)
    };
    let mut model = Model::new(8, (0..8).map(on).collect());
    assert_eq!(model.run(), [300, 300, 300, 300, 0, 0, 0, 0]);
    assert_eq!(model.moves, 7);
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
    assert_eq!(run(2, &[950]), (vec![950, 0], 0));
    let (loads, moves) = run(2, &[800, 50, 50]);
    assert!(loads.contains(&800), "{loads:?}");
    assert!(moves <= 2, "{moves}");
}

#[test]
fn a_subscriber_follows_its_publishers_if_all_of_them_move() {
    let mut model = Model::new(2, vec![Client::default(); 12]);
    // 4 and 5 stay. 2 shares its subscriber with 4, and 3 sends to 5.
    for (client, recipient) in model.clients.iter_mut().zip([10, 10, 11, 5, 11]) {
        client.recipient = Some(recipient);
    }
    let mut traffic = Traffic::default();
    (0..6).for_each(|slot| traffic.add_received(id(slot), 1));
    let mut moves: Vec<_> = (0..4).map(|slot| (id(slot), ShardId(1))).collect();
    traffic.add_recipients(&mut moves, &model);
    assert_eq!(moves[4..], [(id(10), ShardId(1))]);
}

#[test]
fn a_shard_with_little_work_has_a_successor() {
    let loads = |first, second| [(ShardId(0), first), (ShardId(1), second)];
    assert_eq!(merge_target(ShardId(1), &loads(200, 199)), Some(ShardId(0)));
    assert_eq!(merge_target(ShardId(1), &loads(200, 200)), None);
    assert_eq!(merge_target(ShardId(0), &loads(10, 10)), None);
}

#[test]
fn only_lasting_calm_brings_connections_together() {
    let model = Model::new(2, vec![Client::default()]);
    let mut balance = Balancer::new(ShardId(1), Loads::new(2, 2));
    let mut moves = |window: u32, load: u32| {
        balance.record_received(id(0), 1);
        balance.record_idle(MonoTime::ZERO.after(WINDOW * (window - 1) + WINDOW * load / 1000));
        balance.start_turn(MonoTime::ZERO.after(WINDOW * window), &model)
    };
    for window in 1..MERGE_WINDOWS {
        assert_eq!(moves(window, 100), []);
    }
    assert_eq!(moves(MERGE_WINDOWS, 500), []);
    for window in 1..MERGE_WINDOWS {
        assert_eq!(moves(MERGE_WINDOWS + window, 100), []);
    }
    assert_eq!(moves(2 * MERGE_WINDOWS, 100), [(id(0), ShardId(0))]);
}
