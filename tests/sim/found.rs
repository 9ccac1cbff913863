//! Mistakes that the simulator and the fuzz targets have found, each as a short dialogue.

use super::geography;
use super::room::Room;
use super::settings::settings_with_streams;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::histogram::Histogram;
use trunkline::base::ids::ShardId;
use trunkline::session::close::CloseReason;

#[test]
fn a_subscription_may_be_ended_in_the_run_of_operations_that_gave_it_its_last_message() {
    for end in ["UNSUB 1\r\n", "CONNECT {}\r\n", "nonsense\r\n"] {
        let mut room = Room::new(1);
        let id = room.join(0, true);
        let words = format!("SUB a 1\r\nUNSUB 1 1\r\nPUB a 1\r\nx\r\n{end}");
        room.say(0, id, &words);
        assert_eq!(room.shards[0].snapshot().subscriptions, 0, "{end}");
    }
}

#[test]
fn a_batch_that_was_given_up_is_not_pending() {
    let mut room = Room::new(1);
    let id = room.join(0, true);
    let shard = &mut room.shards[0];
    assert_eq!(shard.next_dirty(), Some(id));
    let batch = shard.take_batch(id).expect("INFO");
    shard.batch_finished(id, batch);
    shard.hang_up(id, CloseReason::WriteError);
    while let Some(id) = shard.next_dirty() {
        assert!(shard.take_batch(id).is_none());
    }
    assert_eq!(shard.pending(id), 0);
}

#[test]
fn a_message_that_is_handed_on_does_not_reach_its_publisher_without_echo() {
    let mut room = Room::new(2);
    let publisher = room.join(0, false);
    let member = room.join(1, true);
    room.say(0, publisher, "SUB a q 1\r\n");
    room.say(1, member, "SUB a q 1\r\n");
    room.drain_all();
    // Only the member on the other shard may get the message, and it leaves while the message is on
    // its way.
    room.say(0, publisher, "PUB a 1\r\nx\r\n");
    room.say(1, member, "UNSUB 1\r\n");
    for _ in 0..4 {
        room.drain(1);
        room.drain(0);
    }
    assert_eq!((room.delivered(0), room.delivered(1)), (0, 0));
}

#[test]
fn a_message_that_is_handed_on_does_not_follow_its_publisher_without_echo() {
    let mut room = Room::new(3);
    let publisher = room.join(0, false);
    let member = room.join(1, true);
    room.say(0, publisher, "SUB a q 1\r\n");
    room.say(1, member, "SUB a q 1\r\n");
    room.drain_all();
    room.heard(0, publisher);
    room.say(0, publisher, "PUB a 1\r\nx\r\n");
    room.say(1, member, "UNSUB 1\r\n");

    // The publisher is a member on shard 2 before shard 1 looks for another member.
    let session = room.shards[0].depart(publisher, ShardId(2));
    let arrived = room.shards[2].arrive(session.expect("it can move"));
    assert!(arrived.is_ok());
    room.push(2);
    for _ in 0..8 {
        room.drain(1);
        room.drain(2);
        room.drain(0);
    }
    assert_eq!([0, 1, 2].map(|shard| room.delivered(shard)), [0; 3]);
}

#[test]
fn a_message_that_comes_back_reaches_the_next_client_in_its_publishers_slot() {
    let mut room = Room::new(2);
    let publisher = room.join(0, false);
    let member = room.join(1, true);
    room.say(0, publisher, "SUB a q 1\r\n");
    room.say(1, member, "SUB a q 1\r\n");
    room.drain_all();
    room.say(0, publisher, "PUB a 1\r\nx\r\n");
    // The message is on its way to the other member. Both clients leave.
    room.say(1, member, "UNSUB 1\r\n");
    room.shards[0].hang_up(publisher, CloseReason::ClientClosed);
    room.shards[0].release(publisher);
    let next = room.join(0, true);
    assert_eq!(next.slot, publisher.slot);
    room.say(0, next, "SUB a q 1\r\n");
    room.drain(1);
    room.drain(0);
    assert_eq!(room.delivered(0), 1);
}

#[test]
fn a_member_on_a_third_shard_is_known_before_a_message_is_given_up() {
    let mut room = Room::new(3);
    let publisher = room.join(0, true);
    let leaver = room.join(1, true);
    let stayer = room.join(2, true);
    room.say(1, leaver, "SUB a q 1\r\n");
    room.drain_all();
    // Both other shards have an announcement of the stayer on their lanes. Only shard 0 takes it
    // in.
    room.say(2, stayer, "SUB a q 1\r\n");
    room.drain(0);
    for _ in 0..20 {
        room.say(0, publisher, "PUB a 1\r\nx\r\n");
    }
    room.say(1, leaver, "UNSUB 1\r\n");
    for _ in 0..4 {
        room.drain(1);
        room.drain(2);
        room.drain(0);
    }
    assert_eq!(room.delivered(2), 20);
}

#[test]
fn messages_of_a_paused_publisher_are_published_when_it_leaves() {
    let mut room = Room::new(1);
    let slow = room.join(0, true);
    let publisher = room.join(0, true);
    room.say(0, slow, "SUB a 1\r\n");
    let large = format!("PUB a 900000\r\n{}\r\n", "x".repeat(900_000));
    room.say(0, publisher, &large);
    room.say(0, publisher, &large);
    let paused = room.shards[0].snapshot().counters.pauses;
    assert_eq!(paused, 1, "the consumer is over its share");
    room.say(0, publisher, "PUB b 1\r\nx\r\n");
    room.shards[0].hang_up(publisher, CloseReason::ClientClosed);
    assert_eq!(room.shards[0].snapshot().routed.published.messages, 3);
}

#[test]
fn a_response_reaches_a_requester_in_the_slot_that_its_responder_has_elsewhere() {
    let mut room = Room::with_accounts(2);
    // Both clients have the first slot of their shard, and the responder is without echo.
    let requester = room.join_as(0, &geography::credentials(0), true);
    let responder = room.join_as(1, &geography::credentials(1), false);
    room.say(1, responder, "SUB b.> 1\r\n");
    room.drain_all();
    room.say(0, requester, "SUB in 1\r\nPUB b.x in 2\r\nme\r\n");
    room.drain_all();
    let heard = room.heard(1, responder);
    let reply = heard.split(' ').find(|word| word.starts_with("_R_."));
    let reply = reply.unwrap_or_else(|| panic!("no request came: {heard}"));
    room.say(1, responder, &format!("PUB {reply} 2\r\nok\r\n"));
    room.drain_all();
    let heard = room.heard(0, requester);
    assert!(heard.ends_with("MSG in 1 2\r\nok\r\n"), "{heard}");
}

#[test]
fn the_time_of_a_parcel_on_its_lane_is_from_the_push_to_the_drain() {
    let mut room = Room::new(2);
    let subscriber = room.join(0, true);
    let publisher = room.join(1, true);
    room.at(0, 100);
    room.say(0, subscriber, "SUB a 1\r\n");
    room.at(1, 130);
    room.drain(1);
    let mut expected = Histogram::default();
    let micros = |micros| MonoTime::ZERO.after(Duration::from_micros(micros));
    expected.record(micros(0), micros(0));
    assert_eq!(
        room.lane_times(1),
        expected,
        "an announcement delays nobody"
    );
    // The lane holds eight parcels. The time in which the other four wait for room counts too.
    let mut expected = Histogram::default();
    for message in 0..12 {
        let packed_at = 1_000 + message * 10;
        room.at(1, packed_at);
        room.say(1, publisher, "PUB a 1\r\nx\r\n");
        expected.record(micros(packed_at), micros(5_000));
    }
    assert!(room.shards[1].is_congested());
    room.at(0, 5_000);
    room.drain(0);
    // A second push does not change their stamps.
    room.at(1, 5_000);
    room.drain(1);
    room.drain(0);
    assert_eq!(room.delivered(0), 12);
    assert_eq!(room.lane_times(0), expected);
}

#[test]
fn a_message_for_a_group_without_members_counts_as_one_parcel() {
    let mut room = Room::new(2);
    let publisher = room.join(0, true);
    let member = room.join(1, true);
    room.say(1, member, "SUB a q 1\r\n");
    room.drain_all();
    room.say(0, publisher, "PUB a 1\r\nx\r\n");
    room.say(1, member, "UNSUB 1\r\n");
    room.drain(1);
    let taken_in: u64 = room.lane_times(1).counts().iter().sum();
    assert_eq!(
        (taken_in, room.shards[1].snapshot().counters.parcels),
        (1, 1)
    );
    assert_eq!(room.shards[1].snapshot().routed.dropped_group_gone, 1);
}

/// Seed 48 of the simulator of streams.
#[test]
fn an_ack_is_answered_though_its_consumer_is_deleted_at_once() {
    let mut room = Room::of(1, &settings_with_streams(u64::MAX));
    room.work(0);
    let client = room.join(0, true);
    let put = |subject: &str, reply: &str, body: &str| {
        format!("PUB {subject} {reply} {}\r\n{body}\r\n", body.len())
    };
    let stream = r#"{"name":"S","subjects":["s"],"storage":"memory"}"#;
    let consumer = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
    let words = [
        "SUB in.* 1\r\n".to_owned(),
        put("$JS.API.STREAM.CREATE.S", "in.1", stream),
        put("$JS.API.CONSUMER.DURABLE.CREATE.S.C", "in.2", consumer),
        put("$JS.API.CONSUMER.MSG.NEXT.S.C", "in.3", ""),
        put("s", "in.4", "x"),
    ];
    for words in words {
        room.say(0, client, &words);
        room.work(0);
    }
    let heard = room.heard(0, client);
    let mut words = heard.split_ascii_whitespace();
    let ack = words.find(|word| word.starts_with("$JS.ACK."));
    let ack = ack.unwrap_or_else(|| panic!("no delivery: {heard}"));
    let delete = put("$JS.API.CONSUMER.DELETE.S.C", "in.6", "");
    room.say(0, client, &(put(ack, "in.5", "+ACK") + &delete));
    room.work(0);
    let heard = room.heard(0, client);
    assert!(heard.contains("MSG in.5 1 0\r\n"), "{heard}");
}
