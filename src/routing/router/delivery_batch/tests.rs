//! A differential test: two servers get the same subscriptions and messages, but only one uses
//! delivery batches.

use super::*;
use crate::account::Accounts;
use crate::interest::{LinkInterest, LinkLayer, NewSubscription, RemoteSubscription};
use crate::lanes::{self, Item, Pause};
use crate::router::relay::remote_subscriptions::set_link_interest;
use crate::router::tests::route;
use crate::router::{
    Counters, OutboxLimits, Published, Publisher, ShownSubject, Traffic, Unwatched,
};
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::Pattern;
use trunkline_configuration::model::builtin_accounts;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::tail::TailParts;

/// Clients use the slots below this one.
const ROUTE: Slot = Slot(3);
const STREAMS: Slot = Slot(4);
const PATTERNS: [&str; 10] = [
    "_INBOX.a.*",
    "_INBOX.a.*",
    "_INBOX.b.>",
    "_INBOX.b.*",
    "_INBOX.a.1",
    "_INBOX.*.2",
    "_INBOX.c",
    "own.inbox.*",
    "own.inbox.3",
    "push",
];
const STEMS: [&str; 5] = ["_INBOX.a.", "_INBOX.b.", "_INBOX.", "own.inbox.", ""];
const LAST_TOKENS: [&str; 9] = ["1", "2", "3", "44", "c", "push", "", "1.2", "x\ry"];

/// Two shards. The first one has a route.
struct Server {
    shards: Vec<Router>,
    of_route: LinkInterest,
    subscriptions: Vec<(usize, SubscriptionId)>,
    uses_delivery_batch: bool,
    /// The number of messages that took the fast path.
    in_delivery_batch: usize,
}

/// Everything that clients, the other server and monitoring can observe of a shard.
#[derive(Debug, PartialEq, Eq)]
struct Effects {
    sent: Vec<(String, Traffic)>,
    counters: Counters,
    pauses: Vec<(Sender, Pause)>,
    overflowed: Vec<Slot>,
}

fn pick<T: Copy>(all: &[T], rng: &mut Rng) -> T {
    all[rng.below(u32::try_from(all.len()).unwrap()) as usize]
}

fn connection(slot: Slot) -> ConnectionId {
    ConnectionId {
        slot,
        generation: 0,
    }
}

impl Server {
    fn new(uses_delivery_batch: bool, pending: usize) -> Server {
        let accounts = Arc::new(Accounts::compile(&builtin_accounts(), AccountId::SYSTEM).unwrap());
        let limits = OutboxLimits {
            pending,
            may_stall_publishers: true,
        };
        let router = |lanes| {
            let accounts = Arc::clone(&accounts);
            let secrets = Secrets::from_seed(7);
            let mut router = Router::new(lanes, accounts, limits, false, secrets);
            (0..=ROUTE.0).for_each(|slot| router.outboxes.open(Slot(slot)));
            (0..2).for_each(|slot| router.outboxes.set_dialect(Slot(slot), Dialect::Hmsg));
            router
        };
        let mut shards: Vec<Router> = lanes::build(2, 4).into_iter().map(router).collect();
        shards[0].links.add(route(ROUTE, pending));
        Server {
            shards,
            of_route: LinkInterest::new(ROUTE, LinkLayer::RoutesAndHubs),
            subscriptions: Vec::new(),
            uses_delivery_batch,
            in_delivery_batch: 0,
        }
    }

    fn change_interest(&mut self, rng: &mut Rng) {
        let account = AccountId::GLOBAL;
        let shard = pick(&[0, 1], rng);
        let pattern = Pattern::new(pick(&PATTERNS, rng).as_bytes()).unwrap();
        let queue = pick(&["", "", "", "", "", "q"], rng).as_bytes();
        match rng.below(8) {
            0..3 if !self.subscriptions.is_empty() => {
                let (shard, id) = self.subscriptions.remove(0);
                self.shards[shard].unsubscribe(id);
            }
            3 | 4 => {
                let wish = RemoteSubscription {
                    account,
                    pattern,
                    queue,
                };
                let weight = rng.below(2);
                let set = set_link_interest(&mut self.shards[0], &mut self.of_route, &wish, weight);
                set.unwrap();
            }
            _ => {
                let wish = NewSubscription {
                    account,
                    slot: Slot(rng.below(ROUTE.0)),
                    pattern,
                    queue,
                    sid: pick(&["1", "22", "333"], rng).as_bytes(),
                };
                let id = self.shards[shard].subscribe(&wish).unwrap();
                if rng.below(8) == 0 {
                    self.shards[shard].interest.limit_deliveries(id, 5);
                }
                self.subscriptions.push((shard, id));
            }
        }
    }

    /// The streams of a shard send some messages. Returns whether each had a recipient.
    fn speak(&mut self, rng: &mut Rng) -> Vec<bool> {
        let router = &mut self.shards[pick(&[0, 1], rng)];
        let sender = Sender::stream(router.lanes.shard(), connection(STREAMS));
        let scope = Scope::published(AccountId::GLOBAL);
        let mut batch = DeliveryBatch::new(scope, sender);
        let mut memo = CacheHint::default();
        let mut stem = STEMS[0];
        let mut last = LAST_TOKENS[0];
        let mut results = Vec::new();
        for _ in 0..rng.below(40) {
            match rng.below(8) {
                0 => stem = pick(&STEMS, rng),
                1..4 => last = pick(&LAST_TOKENS, rng),
                _ => {}
            }
            let subject = [stem, last].concat().into_bytes();
            let shown = pick(&[None, Some(&b"orders.new"[..])], rng);
            let payload = vec![b'x'; pick(&[0, 9, 10, 99, 128, 128, 1000, 5000], rng)];
            let parts = TailParts {
                reply: pick(&["", "reply", "$JS.ACK.S.C.1.2.3.4.5"], rng).as_bytes(),
                headers: pick(&["", "", "NATS/1.0\r\nA: b\r\n\r\n"], rng).as_bytes(),
                payload: &payload,
            };
            if self.uses_delivery_batch
                && let Some(is_delivered) = router.publish_in_delivery_batch(
                    &mut batch,
                    (&subject[..], shown),
                    &parts,
                    &mut memo,
                )
            {
                self.in_delivery_batch += usize::from(is_delivered);
                results.push(is_delivered);
                continue;
            }
            let mut tail = Vec::new();
            let message = Message::write(&subject, parts.reply, parts.headers, &payload, &mut tail);
            let publisher = Publisher {
                sender,
                scope,
                echo: true,
                hint: &mut memo,
            };
            results
                .push(router.publish_for_stream(publisher, message, shown) == Published::Delivered);
        }
        results
    }

    /// Each shard processes what the other has packed.
    fn exchange(&mut self) {
        for from in [0, 1] {
            self.shards[from].lanes.push(|| MonoTime::ZERO);
            let router = &mut self.shards[1 - from];
            router.lanes.start_drain(|| MonoTime::NEVER);
            while let Some((peer, parcel)) = router.lanes.next_arrival() {
                let mut batch = None;
                let mut memo = CacheHint::default();
                for item in parcel.items() {
                    let (shown, carried) = match item {
                        Item::InterestUpdate(wants) => {
                            router.apply_peer_update(peer, &wants);
                            continue;
                        }
                        Item::Messages(carried) => (None, carried),
                        Item::Shown(shown, carried) => (Some(shown), carried),
                        Item::InDeliveryBatch(shown, carried) => {
                            let new = || DeliveryBatch::new(carried.scope, carried.publisher);
                            let batch = batch.get_or_insert_with(new);
                            let message = carried.uniform.first;
                            if router.receive_in_delivery_batch(batch, shown, &message, &mut memo) {
                                continue;
                            }
                            (shown, carried)
                        }
                        other => panic!("{other:?} is never packed here"),
                    };
                    match shown {
                        Some(shown) => {
                            router.receive_in_account(&carried, &mut memo, ShownSubject(shown))
                        }
                        None => router.receive_in_account(&carried, &mut memo, Unwatched),
                    };
                }
            }
        }
    }

    fn effects(&mut self) -> Vec<Effects> {
        let of_shard = |router: &mut Router| {
            let outboxes = &mut router.outboxes;
            let mut sent_to = |slot| {
                let mut bytes = Vec::new();
                while let Some(batch) = outboxes.take_batch(slot) {
                    bytes.extend(batch.slices(0).flatten());
                    outboxes.record_sent(slot, batch.len());
                    outboxes.finish_batch(slot, batch);
                }
                (String::from_utf8(bytes).unwrap(), outboxes.traffic(slot))
            };
            Effects {
                sent: (0..=ROUTE.0).map(|slot| sent_to(Slot(slot))).collect(),
                counters: router.counters,
                pauses: std::iter::from_fn(|| outboxes.next_pause()).collect(),
                overflowed: std::iter::from_fn(|| outboxes.next_overflowed()).collect(),
            }
        };
        self.shards.iter_mut().map(of_shard).collect()
    }

    /// Interest may change while messages are on their way to the other shard.
    fn turn(&mut self, seed: u64) -> (Vec<bool>, Vec<Effects>) {
        let rng = &mut Rng::from_seed(seed);
        self.change_interest(rng);
        self.exchange();
        let results = self.speak(rng);
        if rng.below(4) == 0 {
            self.change_interest(rng);
        }
        // A message for a queue group may be redirected to another member.
        (0..3).for_each(|_| self.exchange());
        (results, self.effects())
    }
}

#[test]
fn a_delivery_batch_has_the_effects_of_the_general_destination() {
    let mut in_delivery_batch = 0;
    let mut to_route = 0;
    for seed in 0..300 {
        let pending = [4000, 20_000, 1 << 20][usize::try_from(seed % 3).unwrap()];
        let [mut short, mut general] = [true, false].map(|uses| Server::new(uses, pending));
        for turn in seed * 12..(seed + 1) * 12 {
            assert_eq!(short.turn(turn), general.turn(turn), "turn {turn}");
        }
        in_delivery_batch += short.in_delivery_batch;
        to_route += short.shards[0].counters.to_links.messages;
    }
    assert!(
        in_delivery_batch > 1000 && to_route > 100,
        "{in_delivery_batch} {to_route}"
    );
}
