//! Tests that publish batches have the same effects as individual routing, on one shard and across
//! shards.

use super::*;
use crate::account::Accounts;
use crate::interest::{LinkInterest, LinkLayer, NewSubscription, RemoteSubscription};
use crate::lanes::{self, Item, Sender};
use crate::router::relay::remote_subscriptions;
use crate::router::tests::route;
use crate::router::{
    Counters, LostRequest, OutboxLimits, SinkGate, link_directory, link_preparation,
};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::Pattern;
use trunkline_configuration::model::builtin_accounts;
use trunkline_protocols::protocol::parser::{Limits, LineCache, next_publish};
use trunkline_protocols::protocol::publish_batch::ClientVerbs;

const CLIENT: Slot = Slot(0);
const SINK: Slot = Slot(1);
const ROUTE: Slot = Slot(2);
const LIMITS: Limits = Limits {
    control_line: 4096,
    payload: 1 << 20,
    headers: true,
};
const PATTERNS: [&str; 12] = [
    "a.>",
    "a.*",
    "a.*.*",
    "a.x.>",
    "a.*.y",
    "a.x",
    "a.y.x",
    "*.*.x",
    "$JS.ACK.x.>",
    "$JS.ACK.*.*.y.>",
    "$JS.ACK.x.y.x",
    "$JS.*.*",
];

/// Two shards with a client and a sink each. The client of shard 0 publishes.
struct Server {
    routers: Vec<Router>,
    takes_publish_batches: bool,
    /// The number of messages that were batched on the publisher's shard.
    in_publish_batches: u64,
    seconds: u64,
}

impl Server {
    fn new(takes_publish_batches: bool) -> Server {
        let accounts = Accounts::compile(&builtin_accounts(), AccountId::SYSTEM);
        let accounts = Arc::new(accounts.expect("they are valid"));
        let limits = OutboxLimits {
            pending: 1 << 30,
            may_stall_publishers: false,
        };
        let router = |lanes| {
            let accounts = Arc::clone(&accounts);
            let secrets = Secrets::from_seed(7);
            let mut router = Router::new(lanes, accounts, limits, false, secrets);
            router.outboxes.open(CLIENT);
            router.outboxes.open(SINK);
            router.outboxes.open_sink(SINK);
            router
        };
        Server {
            routers: lanes::build(2, 4).into_iter().map(router).collect(),
            takes_publish_batches,
            in_publish_batches: 0,
            seconds: 0,
        }
    }

    fn subscribe(&mut self, shard: usize, slot: Slot, pattern: &str, key: u32) -> u32 {
        let subscribed = self.routers[shard].subscribe(&NewSubscription {
            account: AccountId::GLOBAL,
            slot,
            pattern: Pattern::new(pattern.as_bytes()).expect("valid"),
            queue: b"",
            sid: key.to_string().as_bytes(),
        });
        subscribed.expect("not too much")
    }

    /// Gives a shard a route to the leader of streams with these subjects.
    fn add_route(&mut self, shard: usize, patterns: &[&str], pending_max: usize) {
        let router = &mut self.routers[shard];
        let slot = ROUTE;
        let account = AccountId::GLOBAL;
        router.outboxes.open(slot);
        router.links.add(route(slot, pending_max));
        let mut wanted = LinkInterest::new(slot, LinkLayer::RoutesAndHubs);
        for (text, index) in patterns.iter().zip(0..) {
            let wish = RemoteSubscription {
                account,
                pattern: Pattern::new(text.as_bytes()).expect("valid"),
                queue: b"",
            };
            let set = remote_subscriptions::set_link_interest(router, &mut wanted, &wish, 1);
            set.expect("not too much");
            router.set_leader(account, text.as_bytes(), slot, index == 0);
        }
    }

    /// Ends the route. Returns its bytes, and the requests that are lost with it.
    fn end_route(&mut self, shard: usize) -> (Vec<u8>, Vec<LostRequest>) {
        let router = &mut self.routers[shard];
        let mut bytes = Vec::new();
        let mut lost = Vec::new();
        while let Some(batch) = router.outboxes.take_batch(ROUTE) {
            bytes.extend(batch.slices(0).flatten());
            router.outboxes.record_sent(ROUTE, batch.len());
            router.outboxes.finish_batch(ROUTE, batch);
        }
        link_directory::close_link(router, ROUTE);
        router.set_now(MonoTime::ZERO.after(Duration::from_secs(1)));
        (0..8).for_each(|_| lost.extend(router.take_lost_requests()));
        (bytes, lost)
    }

    /// Publishes with a budget of `steps` for each batch.
    fn publish(&mut self, mut bytes: &[u8], steps: u32) {
        let router = &mut self.routers[0];
        let mut hint = CacheHint::default();
        let slot = CLIENT;
        let generation = 0;
        let sender = Sender::new(ShardId(0), ConnectionId { slot, generation });
        while let Some((message, len)) = next_publish(bytes, &LIMITS, &mut LineCache::default()) {
            let publisher = |hint| Publisher {
                sender,
                scope: Scope::published(AccountId::GLOBAL),
                echo: true,
                hint,
            };
            router.set_budget(Budget::with_steps(steps));
            let reader = PublishBatchReader::new(bytes, ClientVerbs, LIMITS);
            let mut first = hint;
            let admits =
                |one: &Message<'_>, _: &mut Budget| self.takes_publish_batches && one.size() != 7;
            let taken =
                router.publish_batch(publisher(&mut first), message.subject, reader, admits);
            self.in_publish_batches += taken.traffic.messages;
            bytes = &bytes[taken.len..];
            if taken.len == 0 {
                let mut second = hint;
                router.publish(publisher(&mut second), &UniformBatch::single(message), None);
                bytes = &bytes[len..];
            }
            hint = first;
        }
    }

    /// Lets each shard process what the other has packed.
    fn exchange(&mut self, steps: u32) {
        self.seconds += 2;
        let at = |seconds| MonoTime::ZERO.after(Duration::from_secs(seconds));
        for router in &mut self.routers {
            router.lanes.push(|| at(self.seconds));
        }
        for router in &mut self.routers {
            router.lanes.start_drain(|| at(self.seconds + 1));
            while let Some((from, parcel)) = router.lanes.next_arrival() {
                for item in parcel.items() {
                    take_in(router, from, item, steps);
                }
            }
        }
    }

    /// For each shard, the messages of its sink, the bytes for its client, and its counters.
    fn effects(&mut self) -> Vec<(Vec<String>, usize, Counters)> {
        let of_shard = |router: &mut Router| {
            let mut all = Vec::new();
            while let Some(batch) = router.outboxes.take_from_sink(SINK) {
                for (index, one) in (0..).map_while(|index| Some((index, batch.get(index)?))) {
                    let parts = batch.parts(index).expect("its subject is valid");
                    let last = batch.get(batch.span_end(index) - 1).expect("it is there");
                    assert_eq!((parts.payload, last.key), (one.payload, one.key));
                    all.push(format!("{one:?}"));
                }
                router.outboxes.finish_reading(SINK, batch);
            }
            (all, router.outboxes.pending(CLIENT), router.counters)
        };
        self.routers.iter_mut().map(of_shard).collect()
    }
}

fn take_in(router: &mut Router, from: ShardId, item: Item<'_>, steps: u32) {
    let mut memo = CacheHint::default();
    match item {
        Item::InterestUpdate(wants) => router.apply_peer_update(from, &wants),
        Item::Messages(carried) => _ = router.receive(&carried, &mut memo),
        Item::PublishBatch(mut rest) => {
            while let Some(first) = rest.iter_single().next() {
                router.set_budget(Budget::with_steps(steps));
                let count = router.receive_publish_batch(&rest, &mut memo);
                if count == 0 {
                    router.receive(&first, &mut memo);
                }
                rest = rest.skip(count.max(1));
            }
        }
        other => panic!("{other:?} is not sent here"),
    }
}

fn wire(rng: &mut Rng, count: u32) -> Vec<u8> {
    let mut text = String::new();
    let mut start = "a";
    for number in 0..count {
        if rng.below(12) == 0 {
            start = ["a", "a.x", "a.y", "$JS.ACK.x", "$JS.ACK.x.y"][rng.below(5) as usize];
        }
        let mut subject = start.to_owned();
        for _ in 0..[1, 1, 1, 2, 2, 0, 3][rng.below(7) as usize] {
            subject += [".x", ".y", ".z", ".1", ".22", ".*", "."][rng.below(7) as usize];
        }
        let payload = "p".repeat(rng.below(30) as usize);
        let len = payload.len();
        let total = payload.len() + 12;
        text += &match rng.below(3) {
            0 => format!("PUB {subject} {len}\r\n{payload}\r\n"),
            1 => format!("PUB {subject} r.{number} {len}\r\n{payload}\r\n"),
            _ => format!("HPUB {subject} r 12 {total}\r\nNATS/1.0\r\n\r\n{payload}\r\n"),
        };
    }
    text.into_bytes()
}

#[test]
fn a_publish_batch_has_the_effects_of_its_messages() {
    let mut in_publish_batches = 0;
    for seed in 0..200 {
        let [(expected, _), (effects, count)] = [false, true].map(|takes_publish_batches| {
            let mut server = Server::new(takes_publish_batches);
            let mut rng = Rng::from_seed(seed);
            server
                .routers
                .iter_mut()
                .for_each(link_preparation::use_hashed_patterns);
            for key in 0..4 {
                let shard = rng.below(2);
                let slot = [SINK, SINK, CLIENT][rng.below(3) as usize];
                let pattern = PATTERNS[rng.below(12) as usize];
                let id = server.subscribe(shard as usize, slot, pattern, key);
                if rng.below(8) == 0 {
                    server.routers[shard as usize]
                        .interest
                        .limit_deliveries(id, 5);
                }
                let steps = [1, 50, 1 << 20][rng.below(3) as usize];
                // At times the publisher's shard does not know of the new subscription yet.
                if rng.below(3) > 0 {
                    server.exchange(steps);
                }
                let count = rng.below(80);
                server.publish(&wire(&mut rng, count), steps);
                server.exchange(steps);
            }
            (server.effects(), server.in_publish_batches)
        });
        assert_eq!(effects, expected, "seed {seed}");
        in_publish_batches += count;
    }
    assert!(in_publish_batches > 1000, "{in_publish_batches}");
}

#[test]
fn a_route_gets_the_same_lines_and_has_the_same_trail() {
    let mut in_publish_batches = 0;
    let mut lost = 0;
    for seed in 0..200 {
        let [(expected, _), (effects, count)] = [false, true].map(|takes_publish_batches| {
            let mut server = Server::new(takes_publish_batches);
            let mut rng = Rng::from_seed(seed);
            let patterns = [(); 3].map(|()| PATTERNS[rng.below(12) as usize]);
            let shard = rng.below(2) as usize;
            let room = [900, 1 << 20][rng.below(2) as usize];
            server.add_route(shard, &patterns, room);
            server.exchange(1 << 20);
            server.publish(&wire(&mut rng, 100), 1 << 20);
            server.exchange(1 << 20);
            (
                (server.effects(), server.end_route(shard)),
                server.in_publish_batches,
            )
        });
        assert_eq!(effects, expected, "seed {seed}");
        in_publish_batches += count;
        lost += effects.1.1.len();
    }
    assert!(
        in_publish_batches > 1000 && lost > 100,
        "{in_publish_batches} {lost}"
    );
}

#[test]
fn acks_and_the_subjects_of_a_stream_are_not_looked_up_one_by_one() {
    for (pattern, start) in [("$JS.ACK.S.>", "$JS.ACK.S.c.1"), ("a.*.*", "a.b")] {
        for shard in [0, 1] {
            let mut server = Server::new(true);
            server.subscribe(shard, SINK, pattern, 3);
            server.subscribe(1, CLIENT, "$JS.API.CONSUMER.MSG.NEXT.S.c", 4);
            server.exchange(1 << 20);
            let line = |number| format!("PUB {start}.{number} 0\r\n\r\n");
            server.publish((0..500).map(line).collect::<String>().as_bytes(), 1 << 20);
            server.exchange(1 << 20);
            assert_eq!(server.in_publish_batches, 500);
            assert_eq!(server.effects()[shard].0.len(), 500);
            let misses = |router: &Router| router.interest.stats().misses;
            assert!(server.routers.iter().all(|router| misses(router) <= 1));
        }
    }
}

#[test]
fn a_closed_gate_keeps_a_publish_batch_out() {
    let mut server = Server::new(true);
    server.subscribe(0, SINK, "a", 3);
    let gate = SinkGate {
        id: 1,
        keys: vec![3],
        queue_member_keys: Vec::new(),
        admitted: ShardSet::EMPTY,
    };
    server.routers[0].outboxes.add_sink_gate(SINK, gate);
    server.publish("PUB a r 0\r\n\r\n".repeat(9).as_bytes(), 1 << 20);
    assert!(server.effects()[0].0.is_empty());
}
