//! Tests of routers without shards: queue groups across shards, and batches for nearly full
//! outboxes.

use super::link_directory;
use super::remote_queue_choice::pick_weighted;
use super::*;
use crate::interest::{CacheHint, Scope};
use crate::lanes;
use crate::links::{AccountShare, LinkKind, RouteSlot};
use crate::router::relay::remote_subscriptions::set_link_interest;
use trunkline_base::ids::{ClientNumber, ConnectionId};
use trunkline_base::limits::{GROUP_MEMBERS_LISTED, QUEUE_HOPS_MAX};
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::Pattern;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::{Message, UniformBatch, write_tail};

/// The connection that publishes, on shard 0.
const SELF: Slot = Slot(0);

/// A route to another Trunkline server.
pub(super) fn route(slot: Slot, pending_max: usize) -> OpenLink {
    OpenLink {
        id: ConnectionId {
            slot,
            generation: 0,
        },
        number: ClientNumber(1),
        kind: LinkKind::Route,
        edge: None,
        hash: Default::default(),
        share: AccountShare {
            slot: RouteSlot::Pooled(0),
            pool_size: 1,
            pinned: Arc::default(),
        },
        has_headers: true,
        is_trunkline: true,
        has_traces: false,
        policy: LinkPolicy {
            permissions: None,
            replication_account: None,
            pending_max,
            leaf: None,
        },
        dropped: 0,
    }
}
/// A connection that subscribes.
const OTHER: Slot = Slot(1);

pub(super) fn routers(shards: u8, pending: usize) -> Vec<Router> {
    let limits = OutboxLimits {
        pending,
        may_stall_publishers: false,
    };
    let router = |lanes| {
        let mut router = Router::new(lanes, Arc::default(), limits, false, Secrets::from_seed(7));
        for slot in [SELF, OTHER] {
            router.outboxes.open(slot);
        }
        router
    };
    lanes::build(shards, 4).into_iter().map(router).collect()
}

pub(super) fn join(router: &mut Router, subject: &str, queue: &str) -> SubscriptionId {
    join_as(OTHER, router, subject, queue)
}

fn join_as(slot: Slot, router: &mut Router, subject: &str, queue: &str) -> SubscriptionId {
    let subscribed = router.subscribe(&NewSubscription {
        account: AccountId::GLOBAL,
        slot,
        pattern: Pattern::new(subject.as_bytes()).expect("valid"),
        queue: queue.as_bytes(),
        sid: b"1",
    });
    subscribed.expect("not too much")
}

fn publish(router: &mut Router, uniform: &UniformBatch<'_>, hint: &mut CacheHint) -> Published {
    let connection = ConnectionId {
        slot: SELF,
        generation: 0,
    };
    let publisher = Publisher {
        sender: Sender::new(ShardId(0), connection),
        scope: Scope::published(AccountId::GLOBAL),
        echo: true,
        hint,
    };
    router.publish(publisher, uniform, None)
}

fn message<'a>(subject: &'a str, tail: &'a mut Vec<u8>) -> Message<'a> {
    Message::write(subject.as_bytes(), b"", b"", b"hi", tail)
}

/// Publishes `count` times. Returns how many messages this shard delivered itself.
fn share_of(router: &mut Router, count: u64, memo: &mut CacheHint) -> u64 {
    let before = router.counters.delivered.messages;
    let mut tail = Vec::new();
    let message = message("a", &mut tail);
    for _ in 0..count {
        assert_eq!(
            publish(router, &UniformBatch::single(message), memo),
            Published::Delivered
        );
    }
    router.counters.delivered.messages - before
}

/// The range of three standard deviations, and a little more, around a share of `count`.
fn about(count: u64, part: u64, whole: u64) -> std::ops::Range<u64> {
    let middle = count * part / whole;
    middle - count / 40..middle + count / 40
}

#[test]
fn what_is_rejected_beside_a_delivery_is_counted() {
    const CLOSING: Slot = Slot(2);
    let mut router = routers(1, 1 << 30).swap_remove(0);
    router.outboxes.open(CLOSING);
    join(&mut router, "a", "");
    let wish = |queue| NewSubscription {
        account: AccountId::GLOBAL,
        slot: CLOSING,
        pattern: Pattern::new(b"a").expect("valid"),
        queue,
        sid: b"1",
    };
    for queue in [&b""[..], b"q"] {
        router.subscribe(&wish(queue)).expect("not too much");
    }
    router.outboxes.seal(CLOSING);
    let mut memo = CacheHint::default();
    assert_eq!(share_of(&mut router, 3, &mut memo), 3);
    let counters = router.counters;
    assert_eq!(
        (counters.rejected_closing, counters.rejected_by_group),
        (3, 3)
    );
    // With another member, no message is lost.
    join(&mut router, "a", "q");
    assert_eq!(share_of(&mut router, 3, &mut memo), 6);
    let counters = router.counters;
    assert_eq!(
        (counters.rejected_closing, counters.rejected_by_group),
        (6, 3)
    );
}

#[test]
fn headers_that_a_client_does_not_get_are_not_counted_for_it() {
    const HEADERS: &[u8] = b"NATS/1.0\r\nA: b\r\n\r\n";
    let mut router = routers(1, 1 << 30).swap_remove(0);
    join(&mut router, "a", "");
    let mut tail = Vec::new();
    let message = Message::write(b"a", b"", HEADERS, b"hi", &mut tail);
    for (dialect, expected) in [(Dialect::Msg, 2), (Dialect::Hmsg, 2 + HEADERS.len() + 2)] {
        router.outboxes.set_dialect(OTHER, dialect);
        publish(
            &mut router,
            &UniformBatch::single(message),
            &mut CacheHint::default(),
        );
        assert_eq!(router.outboxes.traffic(OTHER).bytes, expected as u64);
    }
}

#[test]
fn picks_are_proportional_to_members_across_shards_and_follow_them() {
    let count = 8000;
    for (here, there) in [(1, 3), (3, 1)] {
        let mut router = routers(2, 1 << 30).swap_remove(0);
        for _ in 0..here {
            join(&mut router, "a", "q");
        }
        let layer = Layer::clients(AccountId::GLOBAL);
        let mut memo = CacheHint::default();
        router.apply_peer_update(ShardId(1), &InterestUpdate::new(layer, b"a", b"q", there));
        let share = share_of(&mut router, count, &mut memo);
        assert!(
            about(count, here, here + u64::from(there)).contains(&share),
            "{share}"
        );
        // The answer is cached now. A member that joins on any shard counts from the next message
        // on.
        for _ in 0..2 {
            join(&mut router, "a", "q");
        }
        let share = share_of(&mut router, count, &mut memo);
        let whole = here + 2 + u64::from(there);
        assert!(about(count, here + 2, whole).contains(&share), "{share}");
        router.apply_peer_update(
            ShardId(1),
            &InterestUpdate::new(layer, b"a", b"q", there + 6),
        );
        let share = share_of(&mut router, count, &mut memo);
        assert!(
            about(count, here + 2, whole + 6).contains(&share),
            "{share}"
        );
        // Members with a wildcard pattern are in the same group.
        router.apply_peer_update(ShardId(1), &InterestUpdate::new(layer, b"*", b"q", 4));
        let share = share_of(&mut router, count, &mut memo);
        assert!(
            about(count, here + 2, whole + 10).contains(&share),
            "{share}"
        );
    }
}

#[test]
fn other_shards_are_picked_as_often_as_they_have_members() {
    let weights = [(ShardId(1), 1), (ShardId(2), 3)];
    let mut rng = Rng::from_seed(3);
    let picks = (0..8000).map(|_| pick_weighted(&weights, &mut rng));
    let of_first = picks.filter(|pick| *pick == Some(ShardId(1))).count();
    assert!(about(8000, 1, 4).contains(&(of_first as u64)), "{of_first}");
}

#[test]
fn members_of_a_group_too_large_to_be_listed_all_get_their_share() {
    let mut router = routers(1, 1 << 30).swap_remove(0);
    let members = GROUP_MEMBERS_LISTED * 2;
    let ids: Vec<SubscriptionId> = (0..members).map(|_| join(&mut router, "a", "q")).collect();
    let count = 64 * members as u64;
    assert_eq!(
        share_of(&mut router, count, &mut CacheHint::default()),
        count
    );
    for id in ids {
        let delivered = router.interest.delivered(id);
        assert!((16..160).contains(&delivered), "{delivered}");
    }
}

/// Each of two other shards gets one copy of a uniform batch, with the groups that were picked
/// there.
#[test]
fn each_shard_learns_of_the_groups_picked_on_it_and_of_no_other() {
    let mut all = routers(3, 1 << 30);
    let router = &mut all[0];
    let layer = Layer::clients(AccountId::GLOBAL);
    for number in 0..100 {
        let name = format!("q{number}").into_bytes();
        router.apply_peer_update(
            ShardId(1 + number % 2),
            &InterestUpdate::new(layer, b"a", &name, 1),
        );
    }
    let mut tail = Vec::new();
    let uniform = UniformBatch::single(message("a", &mut tail));
    assert_eq!(
        publish(router, &uniform, &mut CacheHint::default()),
        Published::Delivered
    );
    router.lanes.push(|| MonoTime::ZERO);
    for shard in [1u8, 2] {
        let router = &mut all[usize::from(shard)];
        for number in (0..100u8).filter(|number| 1 + number % 2 == shard) {
            join(router, "a", &format!("q{number}"));
        }
        router.lanes.start_drain(|| MonoTime::NEVER);
        let (_, parcel) = router.lanes.next_arrival().expect("one copy");
        for item in parcel.items() {
            let lanes::Item::Messages(carried) = item else {
                panic!("only messages were sent");
            };
            router.receive(&carried, &mut CacheHint::default());
        }
        assert_eq!(router.counters.delivered.messages, 50);
        assert_eq!(router.counters.dropped_group_gone, 0);
    }
}

/// Each of two shards believes that the other has a member.
#[test]
fn a_message_for_members_that_have_gone_is_not_handed_on_for_ever() {
    let mut all = routers(2, 1 << 30);
    let layer = Layer::clients(AccountId::GLOBAL);
    all[0].apply_peer_update(ShardId(1), &InterestUpdate::new(layer, b"a", b"q", 1));
    all[1].apply_peer_update(ShardId(0), &InterestUpdate::new(layer, b"a", b"q", 1));
    let mut tail = Vec::new();
    let uniform = UniformBatch::single(message("a", &mut tail));
    publish(&mut all[0], &uniform, &mut CacheHint::default());
    for _ in 0..=QUEUE_HOPS_MAX {
        for router in &mut all {
            router.lanes.push(|| MonoTime::ZERO);
        }
        for router in &mut all {
            router.lanes.start_drain(|| MonoTime::NEVER);
            while let Some((_, parcel)) = router.lanes.next_arrival() {
                for item in parcel.items() {
                    if let lanes::Item::Messages(carried) = item {
                        router.receive(&carried, &mut CacheHint::default());
                    }
                }
            }
        }
    }
    let sum = |count: fn(&Counters) -> u64| -> u64 {
        all.iter().map(|router| count(&router.counters)).sum()
    };
    let handed_on = sum(|counters| counters.rerouted);
    assert_eq!(handed_on, u64::from(QUEUE_HOPS_MAX));
    assert_eq!(sum(|counters| counters.dropped_group_gone), 1);
}

#[test]
fn each_message_of_a_run_reaches_one_member_of_a_group() {
    check_uniform_for_group(None);
}

/// The other members get the rest.
#[test]
fn a_run_for_a_group_keeps_to_the_limit_of_a_member() {
    check_uniform_for_group(Some(3));
}

fn check_uniform_for_group(limit: Option<u64>) {
    let mut tails = Vec::new();
    for number in 0..1000 {
        write_tail(&mut tails, b"", b"", format!("{number:04}").as_bytes());
    }
    let stride = tails.len() / 1000;
    let first = Message {
        subject: b"a",
        tail: &tails[..stride],
        line_len: 3,
        reply_len: 0,
        header_len: None,
    };
    let uniform = UniformBatch::new(first, 1000, &tails, stride);
    let mut all = routers(2, 1 << 30);
    let limited = join(&mut all[0], "a", "q");
    if let Some(max) = limit {
        all[0].interest.limit_deliveries(limited, max);
    }
    join_as(SELF, &mut all[0], "a", "q");
    for slot in [SELF, OTHER] {
        join_as(slot, &mut all[1], "a", "q");
    }
    all[0].apply_peer_update(
        ShardId(1),
        &InterestUpdate::new(Layer::clients(AccountId::GLOBAL), b"a", b"q", 2),
    );
    let published = publish(&mut all[0], &uniform, &mut CacheHint::default());
    assert_eq!(published, Published::Delivered);
    let delivered = all[0].interest.delivered(limited);
    assert_eq!(delivered, limit.unwrap_or(delivered));
    all[0].lanes.push(|| MonoTime::ZERO);
    all[1].lanes.start_drain(|| MonoTime::NEVER);
    while let Some((_, parcel)) = all[1].lanes.next_arrival() {
        for item in parcel.items() {
            if let lanes::Item::Messages(carried) = item {
                all[1].receive(&carried, &mut CacheHint::default());
            }
        }
    }
    let mut heard = Vec::new();
    for router in &mut all {
        let shares = router.counters.delivered.messages;
        assert!((400..600).contains(&shares), "{shares}");
        for slot in [SELF, OTHER] {
            let batch = router.outboxes.take_batch(slot).expect("its share");
            let text = batch.slices(0).collect::<Vec<_>>().concat();
            let text = String::from_utf8(text).expect("text");
            let payloads: Vec<&str> = text.lines().skip(1).step_by(2).collect();
            assert!(payloads.is_sorted(), "{payloads:?}");
            heard.extend(payloads.into_iter().map(str::to_owned));
        }
    }
    heard.sort_unstable();
    assert!(
        heard
            .into_iter()
            .eq((0..1000).map(|number| format!("{number:04}")))
    );
}

#[test]
fn a_run_stops_where_an_outbox_is_full() {
    let mut tail = Vec::new();
    let line_len = u32::try_from(write_tail(&mut tail, b"", b"", b"hi").len()).expect("short");
    let tails = tail.repeat(100);
    let stride = tail.len();
    let first = Message {
        subject: b"a",
        tail: &tails[..stride],
        line_len,
        reply_len: 0,
        header_len: None,
    };
    let uniform = UniformBatch::new(first, 100, &tails, stride);
    let pending = 50 * (stride + b"MSG a 1 ".len());
    let mut router = routers(1, pending).swap_remove(0);
    join(&mut router, "a", "");
    publish(&mut router, &uniform, &mut CacheHint::default());
    // The outbox takes one message above its limit, and then no more.
    assert_eq!(router.outboxes.pending(OTHER), pending / 50 * 51);
    assert_eq!(router.counters.delivered.messages, 51);
    assert_eq!(router.outboxes.next_overflowed(), Some(OTHER));
}

/// One message exhausts many limited subscriptions, some of which their client then removes itself.
#[test]
fn spent_subscriptions_are_reported_once_and_only_while_they_live() {
    let mut router = routers(1, 1 << 30).swap_remove(0);
    let ids: Vec<SubscriptionId> = (0..1000).map(|_| join(&mut router, "a", "")).collect();
    for id in &ids {
        router.interest.limit_deliveries(*id, 1);
    }
    share_of(&mut router, 1, &mut CacheHint::default());
    for id in ids.iter().step_by(2) {
        router.unsubscribe(*id);
    }
    // The new subscription reuses the ID of an exhausted one.
    let fresh = join(&mut router, "b", "");
    let mut spent = Vec::new();
    while let Some(id) = router.next_exhausted() {
        router.unsubscribe(id);
        spent.push(id);
    }
    spent.sort_unstable();
    assert_eq!(
        spent,
        ids.iter().copied().skip(1).step_by(2).collect::<Vec<_>>()
    );
    assert_eq!(router.interest.subscription_count(), 1);
    assert!(!router.interest.is_exhausted(fresh));
}

#[test]
fn a_message_can_show_another_subject() {
    let mut router = routers(1, 1 << 30).swap_remove(0);
    let orphans = router.counters;
    let mut tail = Vec::new();
    let message = Message::write(b"inbox.1", b"$JS.ACK.1", b"", b"hi", &mut tail);
    let connection = ConnectionId {
        slot: SELF,
        generation: 0,
    };
    let publish = |router: &mut Router, shown| {
        let publisher = Publisher {
            sender: Sender::new(ShardId(0), connection),
            scope: Scope::published(AccountId::GLOBAL),
            echo: true,
            hint: &mut CacheHint::default(),
        };
        router.publish_for_stream(publisher, message, shown)
    };
    let shown = Some(&b"orders.new"[..]);
    assert_eq!(publish(&mut router, shown), Published::Undelivered);
    assert_eq!(router.counters, orphans, "no client has sent it");
    join(&mut router, "inbox.*", "");
    for shown in [shown, None] {
        assert_eq!(publish(&mut router, shown), Published::Delivered);
    }
    let batch = router.outboxes.take_batch(OTHER).expect("two messages");
    let text = "MSG orders.new 1 $JS.ACK.1 2\r\nhi\r\nMSG inbox.1 1 $JS.ACK.1 2\r\nhi\r\n";
    assert_eq!(
        batch.slices(0).collect::<Vec<_>>().concat(),
        text.as_bytes()
    );
}

#[test]
fn subscriptions_behind_links_count_on_each_shard() {
    use crate::interest::{LinkInterest, LinkLayer, RemoteSubscription};
    let account = AccountId::GLOBAL;
    let mut all = routers(2, 1 << 30);
    let mut link = LinkInterest::new(Slot(2), LinkLayer::RoutesAndHubs);
    for weight in [1, 0] {
        for (pattern, queue) in [
            ("a", ""),
            ("b", "q"),
            ("_R_.there.>", ""),
            ("$NRG.V._meta_", ""),
        ] {
            all.iter_mut()
                .for_each(|router| router.interest.watches.set_watched(account, true));
            let text = pattern.as_bytes();
            let queue = queue.as_bytes();
            let pattern = Pattern::new(text).expect("valid");
            let wish = RemoteSubscription {
                account,
                pattern,
                queue,
            };
            set_link_interest(&mut all[1], &mut link, &wish, weight).expect("not too much");
            let slot = if queue.is_empty() {
                &[][..]
            } else {
                &[2, 0, 0, 0]
            };
            let queue = [queue, slot].concat();
            let wants = InterestUpdate::new(Layer::links(account), text, &queue, weight);
            all[0].apply_peer_update(ShardId(1), &wants);
            for router in &mut all {
                let changed = router.interest.watches.next_changed();
                assert_eq!(changed.map(|(account, _)| account), Some(account));
            }
        }
        for router in &mut all {
            let found = [
                router.interest.has_subscription(account, b"a", true),
                router.interest.has_subscription(account, b"b", false),
                router
                    .interest
                    .has_group_interest(Scope::published(account), b"b", b"q"),
                router.has_interest(account, b"_R_.there.pull_"),
                router.has_foreign_jetstream(),
            ];
            assert_eq!(found, [weight > 0; 5]);
            assert!(!router.interest.has_subscription(account, b"b", true));
            assert!(!router.has_interest(account, b"_R_.here.pull_"));
        }
    }
}

#[test]
fn what_the_last_route_of_another_shard_has_wanted_ends_with_it_at_once() {
    use crate::interest::LinkLocation;
    let account = AccountId::GLOBAL;
    let shard = ShardId(1);
    let slot = Slot(2);
    let mut router = routers(2, 1 << 30).swap_remove(0);
    for pattern in ["a", "*.b"] {
        let wants = InterestUpdate::new(Layer::links(account), pattern.as_bytes(), b"", 1);
        router.apply_peer_update(shard, &wants);
    }
    let wanted =
        |router: &mut Router| ["a", "x.b"].map(|it| router.has_interest(account, it.as_bytes()));
    for _ in 0..2 {
        link_directory::handle_link_opened(&mut router, shard, Arc::new(route(slot, 1)));
        assert_eq!(wanted(&mut router), [true; 2]);
        link_directory::handle_link_closed(&mut router, LinkLocation { shard, slot });
        assert_eq!(wanted(&mut router), [false; 2]);
    }
}

#[test]
fn a_direct_get_without_a_replica_is_lost_at_once() {
    let mut router = routers(1, 1 << 20).remove(0);
    for (subject, lost) in [("$JS.API.DIRECT.GET.S", 1), ("$JS.API.INFO", 0)] {
        let mut tail = Vec::new();
        let mut memo = CacheHint::default();
        let message = Message::write(subject.as_bytes(), b"inbox", b"", b"", &mut tail);
        let copy = Envelope {
            uniform: &UniformBatch::single(message),
            shared: None,
            routing: lanes::Routing {
                scope: Scope::published(AccountId::GLOBAL),
                publisher: Sender::server(ShardId(0)),
                plain: false,
                echo: true,
                hops: 0,
            },
        };
        assert!(
            !router
                .interest
                .has_recipients(copy.routing.scope, subject.as_bytes(), &mut memo)
        );
        router.redirect_to_other_servers(copy, &[crate::interest::SYSTEM_QUEUE], &Unwatched);
        assert_eq!(router.take_lost_requests().len(), lost);
        assert_eq!(router.links.lost_requests_due_at(), None);
    }
}
