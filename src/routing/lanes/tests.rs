//! Tests of delivery, ordering and backpressure on lanes.

use super::*;
use crate::interest::{Layer, Scope};
use proptest::prelude::*;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use trunkline_base::ids::Slot;
use trunkline_protocols::protocol::message::Message;

fn at(nanos: u64) -> MonoTime {
    MonoTime::ZERO.after(Duration::from_nanos(nanos))
}

fn wants_of(pattern: &u8, weight: u32) -> InterestUpdate<'_> {
    let layer = Layer::clients(AccountId::GLOBAL);
    InterestUpdate::new(layer, std::slice::from_ref(pattern), b"q", weight)
}

fn send(lanes: &mut Lanes, to: ShardId, text: &[u8]) {
    let message = Message {
        subject: b"s",
        tail: text,
        line_len: 0,
        reply_len: 0,
        header_len: None,
    };
    let connection = ConnectionId {
        slot: Slot(0),
        generation: 0,
    };
    let routing = Routing {
        scope: Scope::published(AccountId::GLOBAL),
        publisher: Sender::new(ShardId(0), connection),
        plain: true,
        echo: true,
        hops: 0,
    };
    lanes.send(
        to,
        &UniformBatch::single(message),
        None,
        routing,
        std::iter::empty(),
    );
}

/// Drains once, and returns the payloads of the messages.
fn drain(lanes: &mut Lanes, now: u64) -> Vec<Vec<u8>> {
    let mut texts = Vec::new();
    lanes.start_drain(|| at(now));
    while let Some((from, parcel)) = lanes.next_arrival() {
        for item in parcel.items() {
            if let Item::Messages(carried) = item {
                texts.push(carried.uniform.first.tail.to_vec());
            }
        }
        lanes.recycle(from, parcel);
    }
    texts
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Announce(u8),
    Send,
    Push,
    Drain,
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        (0u8..3).prop_map(Operation::Announce),
        Just(Operation::Send),
        Just(Operation::Push),
        Just(Operation::Drain),
    ]
}

proptest! {
    /// Messages arrive exactly once and in order, even if lanes are full. The latest announcement
    /// for each pattern arrives, and no message overtakes an earlier announcement.
    #[test]
    fn everything_arrives_once_and_in_order(
        shards in 2u8..4,
        capacity in 1usize..4,
        small in 0usize..3,
        operations in prop::collection::vec(operation(), 0..200),
    ) {
        let mut ends = build_with(shards, capacity, capacity + small);
        let mut right = ends.pop().expect("two");
        let mut left = ends.pop().expect("two");
        let mut words = 0u32;
        let mut sent = 0u32;
        let mut received = 0u32;
        let mut said: HashMap<u8, u32> = HashMap::new();
        let mut heard: HashMap<u8, u32> = HashMap::new();
        // For each message: the latest announcements when it was sent.
        let mut before: Vec<HashMap<u8, u32>> = Vec::new();
        let end = [Operation::Push, Operation::Drain].into_iter().cycle().take(400);
        for (operation, now) in operations.into_iter().chain(end).zip(1_u64..) {
            match operation {
                Operation::Announce(pattern) => {
                    words += 1;
                    said.insert(pattern, words);
                    left.announce(&wants_of(&pattern, words));
                }
                Operation::Send => {
                    before.push(said.clone());
                    send(&mut left, right.shard(), &sent.to_le_bytes());
                    sent += 1;
                }
                Operation::Push => {
                    let woken = left.push(|| at(now));
                    prop_assert!(woken.is_empty() || right.has_arrivals());
                }
                Operation::Drain => {
                    ends.iter_mut().for_each(|third| _ = drain(third, now));
                    right.start_drain(|| at(now));
                    while let Some((from, parcel)) = right.next_arrival() {
                        for item in parcel.items() {
                            match item {
                                Item::InterestUpdate(InterestUpdate { pattern, weight, .. }) => {
                                    let earlier = heard.insert(pattern[0], weight);
                                    prop_assert!(earlier < Some(weight));
                                }
                                Item::Messages(carried) => {
                                    prop_assert_eq!(carried.uniform.first.tail, received.to_le_bytes());
                                    let known = &before[received as usize];
                                    let is_heard = |(pattern, word): (&u8, &u32)| heard.get(pattern) >= Some(word);
                                    prop_assert!(known.iter().all(is_heard), "a message overtook an announcement");
                                    received += 1;
                                }
                                other => panic!("never sent: {other:?}"),
                            }
                        }
                        right.recycle(from, parcel);
                    }
                }
            }
        }
        prop_assert_eq!((said, sent), (heard, received));
        prop_assert!(!left.is_congested() && !left.has_open_parcels());
    }
}

#[test]
fn a_push_has_only_the_latest_announcement_for_a_pattern() {
    let mut ends = build(2, 1);
    let mut right = ends.pop().expect("two");
    let mut left = ends.pop().expect("two");
    let mut told = |left: &mut Lanes, now: u64| {
        left.push(|| at(now));
        right.start_drain(|| at(now + 1));
        let mut told = Vec::new();
        while let Some((_, parcel)) = right.next_arrival() {
            told.extend(parcel.items().map(|item| match item {
                Item::InterestUpdate(wants) => (wants.pattern[0], wants.weight),
                other => panic!("never sent: {other:?}"),
            }));
        }
        told
    };
    for round in 0..1_000 {
        left.announce(&wants_of(&b'a', round % 2));
        left.announce(&wants_of(&b'b', round));
    }
    assert_eq!(told(&mut left, 1), [(b'a', 1), (b'b', 999)]);
    // Announcements are also coalesced while the lane is full.
    left.announce(&wants_of(&b'a', 1));
    left.push(|| at(3));
    for round in 0..1_000 {
        left.announce(&wants_of(&b'b', round));
        left.push(|| at(4));
        assert_eq!(left.backlog_len(), 1);
        assert!(left.announcements.size_bytes() < 100);
    }
    assert_eq!(told(&mut left, 5), [(b'a', 1)]);
    assert_eq!(told(&mut left, 7), [(b'b', 0)]);
    assert_eq!(told(&mut left, 9), [(b'b', 999)]);
}

#[test]
fn no_message_leaves_for_any_shard_while_an_announcement_waits() {
    let mut ends = build(3, 1);
    let [left, middle, right] = &mut ends[..] else {
        panic!("three")
    };
    left.announce(&wants_of(&b'a', 1));
    left.push(|| at(1));
    drain(middle, 2);
    left.announce(&wants_of(&b'a', 2));
    send(left, middle.shard(), b"must not overtake");
    assert_eq!(
        left.push(|| at(3)).iter().collect::<Vec<_>>(),
        [middle.shard()],
        "the lane of announcements to the right is full"
    );
    assert!(left.announcements_blocked() && left.is_congested());
    assert!(drain(middle, 4).is_empty());
    left.push(|| at(5));
    assert!(drain(middle, 6).is_empty());
    drain(right, 7);
    left.push(|| at(8));
    assert!(!left.announcements_blocked());
    assert_eq!(drain(middle, 9), [b"must not overtake"]);
}

#[test]
fn announcements_overtake_messages_that_wait() {
    let mut ends = build(2, 1);
    let mut right = ends.pop().expect("two");
    let mut left = ends.pop().expect("two");
    for now in 1..4 {
        send(&mut left, right.shard(), b"x");
        left.push(|| at(now));
    }
    left.announce(&wants_of(&b'a', 1));
    left.push(|| at(4));
    assert!(left.is_congested() && !left.announcements_blocked());
    right.start_drain(|| at(5));
    let (_, first) = right.next_arrival().expect("there are two");
    assert!(matches!(
        first.items().next(),
        Some(Item::InterestUpdate(_))
    ));
}

#[test]
fn parcels_of_several_shards_are_taken_in_the_order_of_their_pushes() {
    let mut ends = build(4, 8);
    let (last, senders) = ends.split_last_mut().expect("four");
    let order = [2usize, 0, 1, 0, 0, 2, 1, 2];
    for (sender, now) in order.into_iter().zip(1u64..) {
        send(&mut senders[sender], last.shard(), &now.to_le_bytes());
        senders[sender].push(|| at(now));
    }
    // Parcels that are stamped when the drain begins, or later, wait for the next drain.
    let expected = |range: std::ops::Range<u64>| range.map(|now| now.to_le_bytes().to_vec());
    assert_eq!(drain(last, 6), expected(1..6).collect::<Vec<_>>());
    assert!(last.has_arrivals() && !last.is_blocked_by_debt());
    assert_eq!(drain(last, 100), expected(6..9).collect::<Vec<_>>());
    assert!(!last.has_arrivals());
}

#[test]
fn a_parcel_that_waits_for_space_holds_back_its_effects() {
    let mut ends = build(3, 1);
    let [left, middle, right] = &mut ends[..] else {
        panic!("three")
    };
    send(left, right.shard(), b"fills the lane");
    left.push(|| at(1));
    send(left, right.shard(), b"cause");
    left.push(|| at(2));
    assert_eq!(left.backlog_len_for(right.shard()), 1);
    // The publisher of the cause has its PONG now, and a client of another shard acts on that.
    send(middle, right.shard(), b"effect");
    middle.push(|| at(3));
    assert_eq!(drain(right, 4), [b"fills the lane"]);
    assert!(right.is_blocked_by_debt() && !right.has_arrivals());
    // A client of the receiving shard may act on it too. Its bytes wait while the drain is held.
    assert!(drain(right, 5).is_empty() && right.is_blocked_by_debt());
    assert_eq!(
        left.push(|| at(6)).iter().collect::<Vec<_>>(),
        [right.shard()],
        "it is woken"
    );
    assert!(right.has_arrivals());
    assert_eq!(drain(right, 7), [&b"cause"[..], b"effect"]);
    assert!(!right.is_blocked_by_debt() && !right.has_arrivals());
}

#[test]
fn each_of_several_waiting_parcels_holds_back_its_effects() {
    let mut ends = build(3, 1);
    let [left, middle, right] = &mut ends[..] else {
        panic!("three")
    };
    let said: [&[u8]; 3] = [b"first", b"second", b"cause"];
    for (text, now) in said.into_iter().zip(1..) {
        send(left, right.shard(), text);
        left.push(|| at(now));
    }
    send(middle, right.shard(), b"effect");
    middle.push(|| at(4));
    assert_eq!(drain(right, 5), [b"first"]);
    left.push(|| at(6));
    assert_eq!(drain(right, 7), [b"second"], "there is room for one only");
    assert!(right.is_blocked_by_debt());
    left.push(|| at(8));
    assert_eq!(drain(right, 9), [&b"cause"[..], b"effect"]);
}

#[test]
fn a_lane_that_stays_full_does_not_hold_a_drain_for_ever() {
    let mut ends = build(2, 1);
    let [left, right] = &mut ends[..] else {
        panic!("two")
    };
    for (text, now) in [(b"first", 1), (b"owed.", 2)] {
        send(left, right.shard(), text);
        left.push(|| at(now));
    }
    assert_eq!(drain(right, 3), [b"first"]);
    assert!(right.is_blocked_by_debt());
    // The sender clears its debt, and incurs a new one before the reader polls again.
    send(left, right.shard(), b"later");
    left.push(|| at(4));
    assert_eq!(left.backlog_len_for(right.shard()), 1);
    assert_eq!(drain(right, 5), [b"owed."]);
    assert!(
        !right.is_blocked_by_debt(),
        "bytes from before the first drain may go in"
    );
}

#[test]
fn an_unfinished_push_to_several_shards_holds_back_its_effects() {
    let mut ends = build(3, 4);
    let [left, middle, right] = &mut ends[..] else {
        panic!("three")
    };
    send(left, middle.shard(), b"request");
    send(left, right.shard(), b"request");
    // The thread is preempted between two lanes.
    left.record_debts(at(1));
    let push = |lanes: &mut Lanes, to: &Lanes| {
        assert!(lanes.push_messages(to.shard(), at(1)));
    };
    push(left, middle);
    assert_eq!(drain(middle, 2), [b"request"]);
    send(middle, right.shard(), b"reply");
    middle.push(|| at(3));
    assert!(drain(right, 4).is_empty() && right.is_blocked_by_debt());
    assert!(!right.has_arrivals(), "it may sleep until it is woken");
    push(left, right);
    assert!(right.has_arrivals());
    assert_eq!(drain(right, 5), [&b"request"[..], b"reply"]);
}

#[test]
fn a_reader_may_sleep_through_announcements_until_their_lane_is_half_full() {
    let mut ends = build_for_server(3);
    let [left, middle, right] = &mut ends[..] else {
        panic!("three")
    };
    for pushes in 1..=ANNOUNCEMENT_LANE_CAPACITY {
        left.announce(&wants_of(&b'a', 1));
        assert_eq!(left.push(|| at(1)).len(), 2);
        let can_wait = pushes < ANNOUNCEMENT_LANE_CAPACITY / 2;
        assert_eq!(left.lazy_wake_shards().contains(right.shard()), can_wait);
        drain(middle, 1000);
    }
    drain(right, 1000);
    left.announce(&wants_of(&b'a', 1));
    send(left, middle.shard(), b"cannot wait");
    left.push(|| at(2));
    assert_eq!(
        left.lazy_wake_shards().iter().collect::<Vec<_>>(),
        [right.shard()]
    );
    send(left, right.shard(), b"nor this one");
    left.push(|| at(3));
    assert!(left.lazy_wake_shards().is_empty());
}

#[test]
fn senders_share_one_allowance_for_a_reader() {
    let mut ends = build_for_server(16);
    let (reader, senders) = ends.split_first_mut().unwrap();
    let payload = vec![b'x'; 32 << 10];
    let mut parcels = 0;
    for sender in &mut *senders {
        while sender.flood_weight() == 0 {
            send(sender, reader.shard(), &payload);
            sender.push(|| at(1));
            parcels += 1;
        }
        assert!(!sender.is_congested() && !sender.is_overloading_peer());
        assert!(!sender.end_floods());
    }
    assert!(parcels <= 8 + senders.len(), "{parcels}");

    // A sender that goes on regardless reaches a limit before its lane is full.
    let persistent = &mut senders[1];
    while !persistent.is_overloading_peer() {
        send(persistent, reader.shard(), &payload);
        persistent.push(|| at(2));
        assert!(!persistent.is_congested());
    }

    drain(reader, 1000);
    for sender in senders {
        // A small parcel that is still unread does not prolong the flood.
        send(sender, reader.shard(), b"small");
        sender.push(|| at(2000));
        assert!(!sender.is_overloading_peer() && sender.end_floods());
        assert_eq!(sender.flood_weight(), 0);
    }
}

#[test]
fn large_announcements_wake_their_reader_and_fill_their_lane_as_messages_do() {
    let mut left = build_for_server(2).remove(0);
    let pattern = vec![b'a'; PARCEL_BYTES];
    for pushes in 1..=LANE_PARCELS + 1 {
        left.announce(&InterestUpdate {
            pattern: &pattern,
            ..wants_of(&b'a', 1)
        });
        left.push(|| at(1));
        assert!(left.lazy_wake_shards().is_empty());
        assert_eq!(left.announcements_blocked(), pushes > LANE_PARCELS);
    }
}

#[test]
fn only_buffers_of_messages_come_back_and_they_are_freed_later() {
    let mut ends = build(2, 4);
    let [left, right] = &mut ends[..] else {
        panic!("two")
    };
    for now in 1..=4 {
        left.announce(&wants_of(&b'a', 1));
        if now % 2 == 0 {
            send(left, right.shard(), b"x");
        }
        left.push(|| at(now));
    }
    drain(right, 5);
    let kept = |left: &Lanes| left.peers[right.shard()].outgoing.recycled.slots();
    assert_eq!((kept(left), left.has_reclaimable_memory()), (2, true));
    left.reclaim_memory();
    assert_eq!((kept(left), left.has_reclaimable_memory()), (0, false));
}

/// Two threads push as fast as they can while a third one drains. No message is lost, and what the
/// second thread sends because of the first one comes later.
#[test]
fn expensive_drains_and_pushes_may_interleave_anywhere() {
    const ROUNDS: u64 = 20_000;
    let mut ends = build(3, 2);
    let [cause, effect, reader] = &mut ends[..] else {
        panic!("three")
    };
    let ticks = AtomicU64::new(1);
    let told = AtomicU64::new(0);
    let now = || at(ticks.fetch_add(1, Ordering::SeqCst));
    let to = reader.shard();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1..=ROUNDS {
                send(cause, to, &round.to_le_bytes());
                cause.push(now);
                // The other thread learns of it whether or not there was room.
                told.store(round, Ordering::SeqCst);
                while cause.is_congested() {
                    cause.push(now);
                }
            }
        });
        scope.spawn(|| {
            let mut last = 0;
            while last < ROUNDS {
                let round = told.load(Ordering::SeqCst);
                if round > last {
                    send(effect, to, &round.to_le_bytes());
                    last = round;
                }
                effect.push(now);
                std::thread::yield_now();
            }
            while effect.is_congested() {
                effect.push(now);
            }
        });
        let mut causes = 0;
        let mut effects = 0;
        while effects < ROUNDS {
            reader.start_drain(now);
            while let Some((from, parcel)) = reader.next_arrival() {
                for item in parcel.items() {
                    let Item::Messages(carried) = item else {
                        panic!("never sent: {item:?}")
                    };
                    let tail = carried.uniform.first.tail.try_into().expect("eight bytes");
                    let round = u64::from_le_bytes(tail);
                    if from == ShardId(0) {
                        assert_eq!(round, causes + 1, "a cause is missing");
                        causes = round;
                    } else {
                        assert!(round > effects && round <= causes, "an effect came first");
                        effects = round;
                    }
                }
                reader.recycle(from, parcel);
            }
            std::thread::yield_now();
        }
    });
}
