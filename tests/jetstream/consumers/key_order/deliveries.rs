//! Which messages come, and what frees a key.

use super::super::{LONG, SHORT, expect_messages, expect_soon, fetch_one};
use super::{
    EXPLICIT, INFO, configure, count_of, create, expect, expect_numbers, publish, sequence_of,
    start,
};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::json;
use std::time::Duration;

on_1_2_and_4_shards!(
    a_key_has_one_message_in_flight,
    a_push_consumer_keeps_the_order
);

fn a_key_has_one_message_in_flight(shards: u32) {
    let server = StoringServer::start(Launch::trunkline(shards));
    let mut client = server.client();
    let mut other = server.client();
    for storage in ["file", "memory"] {
        create(&mut client, json!({ "storage": storage }), json!({}));
        publish(&mut client, "a.x a.y b.x a.x b.y.z none none");
        let first = expect(&mut client, &[1, 3, 6, 7]);
        expect_numbers(&mut client, [3, 3, 4], [0, 7]);

        client.ack(&first[&3], "+ACK");
        let fifth = expect(&mut other, &[5]);
        client.ack(&first[&1], "+ACK");
        expect_numbers(&mut client, [2, 2, 3], [1, 7]);
        let second = expect(&mut other, &[2]);
        other.ack(&second[&2], "+ACK");
        expect_numbers(&mut client, [1, 1, 3], [3, 7]);
        let fourth = expect(&mut client, &[4]);
        for message in [&fourth[&4], &fifth[&5], &first[&6], &first[&7]] {
            client.ack(message, "+ACK");
        }
        expect_numbers(&mut client, [0, 0, 0], [7, 7]);
        client.must("STREAM.DELETE.S", "");
    }
}

fn a_push_consumer_keeps_the_order(shards: u32) {
    let server = StoringServer::start(Launch::trunkline(shards));
    let mut client = server.client();
    client.listen("pushed");
    create(&mut client, json!({}), json!({"deliver_subject": "pushed"}));
    publish(&mut client, "a.x a.y b.x a.z");
    let first = client.next();
    let third = client.next();
    assert_eq!([&first, &third].map(sequence_of), [1, 3]);
    expect_numbers(&mut client, [2, 2, 2], [0, 3]);
    let mut held = first;
    for (answer, next) in [("-NAK", 1), ("+ACK", 2), ("+TERM", 4)] {
        assert_eq!(client.next_within(SHORT), None);
        client.ack(&held, answer);
        held = client.next();
        assert_eq!(sequence_of(&held), next);
    }
    expect_numbers(&mut client, [0, 0, 2], [2, 4]);
}

#[test]
fn a_waiting_pull_gets_the_next_message_of_a_freed_key() {
    let (server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.x");
    let first = fetch_one(&mut client);
    let mut other = server.client();
    other.pull("S", "C", "1");
    expect_soon(&mut client, INFO, "/num_waiting", 1);
    client.send(&first.reply, "", &[], b"");
    assert_eq!(sequence_of(&other.next()), 2);
}

#[test]
fn the_stars_of_the_pattern_are_the_key() {
    let (_server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.y a.x b.x a.x.1 a.y.1 a.x.2 a a");
    for (pattern, first) in [
        ("subject", &[1, 2, 4, 5, 6, 7, 8][..]),
        ("s.*.*", &[1, 2, 4, 5, 6, 7, 8, 9]),
        ("s.a.*.>", &[1, 2, 3, 4, 5, 6, 8, 9]),
        ("*.>", &[1]),
    ] {
        client.must("CONSUMER.DELETE.S.C", "");
        let fields = json!({"metadata": {"trunkline.order_by": pattern}});
        assert!(configure(&mut client, fields)["error"].is_null());
        expect(&mut client, first);
    }
}

#[test]
fn a_nak_keeps_the_key_and_a_term_frees_it() {
    let (_server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.x a.x");
    let first = fetch_one(&mut client);
    client.ack(&first, "-NAK");
    let again = expect(&mut client, &[1]);
    assert_eq!(count_of(&again[&1]), 2);
    for answer in ["+WPI", "-NAK 1h"] {
        client.ack(&again[&1], answer);
        expect(&mut client, &[]);
    }
    client.ack(&again[&1], "+TERM");
    expect(&mut client, &[2]);
    // A second answer for the first message does not free the key again.
    client.ack(&first, "+ACK");
    expect(&mut client, &[]);
    expect_numbers(&mut client, [1, 1, 1], [1, 2]);
}

#[test]
fn a_timeout_keeps_the_key_until_the_last_delivery_has_ended() {
    let fields = json!({"ack_wait": 100_000_000, "max_deliver": 3});
    let (_server, mut client) = start(json!({}), fields);
    publish(&mut client, "a.x a.x");
    let messages = client.fetch("S", "C", 4, LONG);
    let seen = messages.iter().map(|it| (sequence_of(it), count_of(it)));
    assert_eq!(Vec::from_iter(seen), [(1, 1), (1, 2), (1, 3), (2, 1)]);
}

#[test]
fn the_last_delivery_keeps_the_key_until_its_nak() {
    let (_server, mut client) = start(json!({}), json!({"max_deliver": 1}));
    publish(&mut client, "a.x a.x");
    let first = expect(&mut client, &[1]);
    client.ack(&first[&1], "-NAK");
    expect(&mut client, &[2]);
}

#[test]
fn a_dead_letter_frees_its_key_when_it_is_stored() {
    let metadata = json!({"trunkline.order_by": "s.*.>", "trunkline.dead_letter_subject": "dead"});
    let (_server, mut client) = start(json!({}), json!({"max_deliver": 1, "metadata": metadata}));
    publish(&mut client, "a.x b.x a.x b.x");
    let first = expect(&mut client, &[1, 2]);
    client.send(&first[&1].reply, "", &[], b"+TERM");
    client.ack(&first[&2], "-NAK");
    expect(&mut client, &[]);
    client.add_stream("DEAD", r#""subjects":["dead"]"#);
    expect(&mut client, &[3, 4]);
    assert_eq!(client.state("DEAD")["messages"], 2);
}

#[test]
fn deferred_messages_stay_in_streams_that_keep_them_for_consumers() {
    for retention in ["interest", "workqueue"] {
        let (_server, mut client) = start(json!({ "retention": retention }), json!({}));
        let has_other = retention == "interest";
        if has_other {
            client.add_consumer("S", "OTHER", EXPLICIT);
        }
        publish(&mut client, "a.x a.x a.x b.x");
        let first = expect(&mut client, &[1, 4]);
        if has_other {
            for message in client.fetch("S", "OTHER", 4, LONG) {
                client.ack(&message, "+ACK");
            }
        }
        first.values().for_each(|it| client.ack(it, "+ACK"));
        for (left, sequence) in [(2, 2), (1, 3)] {
            expect_messages(&mut client, left);
            let next = expect(&mut client, &[sequence]);
            client.ack(&next[&sequence], "+ACK");
        }
        expect_messages(&mut client, 0);
    }
}

#[test]
fn a_deleted_consumer_releases_its_deferred_messages() {
    let (_server, mut client) = start(json!({"retention": "interest"}), json!({}));
    publish(&mut client, "a.x a.x a.x b.x");
    expect(&mut client, &[1, 4]);
    client.must("CONSUMER.DELETE.S.C", "");
    expect_messages(&mut client, 0);
}

#[test]
fn other_keys_come_behind_5000_messages_of_a_stuck_one() {
    other_keys_come_behind(5_000);
}

#[test]
fn expensive_other_keys_come_behind_a_million_messages_of_a_stuck_one() {
    other_keys_come_behind(1_000_000);
}

fn other_keys_come_behind(stuck: u64) {
    const OTHERS: u64 = 500;
    const PATIENCE: Duration = Duration::from_secs(200);
    let (_server, mut client) = start(json!({}), json!({"max_ack_pending": 100}));
    client.raw.patience(PATIENCE);
    let thousand = b"PUB s.stuck.x 0\r\n\r\n".repeat(999);
    for _ in 0..stuck / 1000 {
        client.raw.send(&thousand).expect("the server reads");
        publish(&mut client, "stuck.y");
    }
    for number in 0..OTHERS {
        client.send(&format!("s.{}.x", number % 250), "", &[], b"");
    }
    expect_messages(&mut client, stuck + OTHERS);

    let first = fetch_one(&mut client);
    let mut others = Vec::new();
    assert_eq!(sequence_of(&first), 1);
    for _ in 0..OTHERS / 50 {
        for message in client.fetch("S", "C", 50, PATIENCE) {
            others.push(sequence_of(&message));
            client.send(&message.reply, "", &[], b"+ACK");
        }
    }
    others.sort_unstable();
    assert_eq!(others, Vec::from_iter(stuck + 1..=stuck + OTHERS));
    expect_numbers(&mut client, [stuck - 1, stuck - 1, 1], [0, stuck + OTHERS]);
    client.ack(&first, "+ACK");
    expect(&mut client, &[2]);
}

#[test]
fn max_ack_pending_counts_only_messages_in_flight() {
    let (_server, mut client) = start(json!({}), json!({"max_ack_pending": 2}));
    publish(&mut client, "a.x a.x a.x b.x c.x");
    let first = expect(&mut client, &[1, 4]);
    client.ack(&first[&4], "+ACK");
    expect(&mut client, &[5]);
}

#[test]
fn a_key_has_only_the_messages_that_the_filter_lets_through() {
    let filters = json!({"filter_subjects": ["s.*.x", "s.*.y"]});
    let (_server, mut client) = start(json!({}), filters);
    publish(&mut client, "a.x a.z a.y a.y a.x b.z b.x");
    let first = expect(&mut client, &[1, 7]);
    expect_numbers(&mut client, [3, 3, 2], [0, 7]);
    client.ack(&first[&1], "+ACK");
    let third = expect(&mut client, &[3]);

    // The message in flight still blocks its key, although the new filter leaves it out.
    let answer = configure(&mut client, json!({"filter_subject": "s.*.x"}));
    assert!(answer["error"].is_null(), "{answer}");
    expect(&mut client, &[]);
    expect_numbers(&mut client, [1, 1, 2], [2, 7]);
    client.ack(&third[&3], "+ACK");
    let fifth = expect(&mut client, &[5]);
    expect_numbers(&mut client, [0, 0, 2], [4, 7]);

    assert!(configure(&mut client, json!({}))["error"].is_null());
    publish(&mut client, "a.z c.z");
    expect(&mut client, &[9]);
    client.ack(&fifth[&5], "+ACK");
    expect(&mut client, &[8]);
}

#[test]
fn last_per_subject_defers_only_the_last_messages() {
    let (_server, mut client) = start(json!({}), json!({}));
    client.must("CONSUMER.DELETE.S.C", "");
    publish(&mut client, "a.x a.y b.x a.z a.z a.y");
    let fields = json!({"deliver_policy": "last_per_subject", "filter_subject": "s.>"});
    assert!(configure(&mut client, fields)["error"].is_null());
    let mut held = expect(&mut client, &[1, 3]).remove(&1).expect("it came");
    expect_numbers(&mut client, [2, 2, 2], [0, 3]);
    publish(&mut client, "a.y");
    for sequence in [5, 6, 7] {
        client.ack(&held, "+ACK");
        held = fetch_one(&mut client);
        assert_eq!(sequence_of(&held), sequence);
    }
    expect_numbers(&mut client, [0, 0, 2], [2, 7]);
}

#[test]
fn an_overflow_pull_does_not_count_deferred_messages() {
    fn pull(client: &mut ApiClient, min_pending: u64, within: Duration) -> Option<u16> {
        let expires = u64::try_from(within.as_nanos()).expect("some seconds");
        let body =
            json!({"batch": 1, "group": "G", "min_pending": min_pending, "expires": expires});
        client.pull("S", "C", &body.to_string());
        client.next().status()
    }
    let fields = json!({"priority_groups": ["G"], "priority_policy": "overflow"});
    let (_server, mut client) = start(json!({}), fields);
    publish(&mut client, "a.x a.x a.x a.x a.x");
    assert_eq!(pull(&mut client, 0, LONG), None);
    assert_eq!(pull(&mut client, 0, SHORT), Some(408));
    publish(&mut client, "b.x c.x");
    expect_numbers(&mut client, [6, 4, 1], [0, 1]);
    assert_eq!(pull(&mut client, 3, SHORT), Some(408));
    assert_eq!(pull(&mut client, 2, LONG), None);
}
