//! How clients register, stay and leave.

use super::{NOT_REGISTERED, rejected};
use crate::support::Launch;
use crate::support::streaming::*;
use std::time::{Duration, Instant};

on_both_streaming_servers!(
    the_answer_to_a_connect_names_the_subjects,
    cluster_id_and_discover_prefix_are_configured,
    protocol_0_has_no_connection_id,
    invalid_connects_are_refused,
    a_closed_client_is_unknown,
    a_client_that_answers_keeps_its_id,
    a_silent_client_is_replaced,
    a_client_without_a_connection_is_replaced,
    one_of_two_successors_gets_the_id,
    a_client_outlives_its_connection,
    a_client_that_answers_heartbeats_stays,
    one_failure_more_than_the_count_closes_a_client,
    a_lost_client_leaves_its_durable_and_its_messages,
    a_client_that_missed_a_heartbeat_gets_no_redeliveries,
    a_group_avoids_a_client_that_missed_a_heartbeat,
    a_ping_after_a_missed_heartbeat_causes_another,
);

const TAKEN: &str = "stan: clientID already registered";
/// Heartbeats fail soon, and close no client.
const LENIENT: &str = "hb_interval: \"50ms\"\nhb_timeout: \"300ms\"\nhb_fail_count: 10000";

/// The second heartbeat follows the failure of the first.
fn miss_a_heartbeat(client: &mut StanClient) {
    client.answers_heartbeats = false;
    client.await_heartbeats(2);
}

fn the_answer_to_a_connect_names_the_subjects(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let expected = ConnectResponse {
        publish_prefix: "_STAN.pub.test-cluster".into(),
        subscribe_subject: "_STAN.sub.test-cluster".into(),
        unsubscribe_subject: "_STAN.unsub.test-cluster".into(),
        close_subject: "_STAN.close.test-cluster".into(),
        error: String::new(),
        close_subscription_subject: "_STAN.subclose.test-cluster".into(),
        ping_subject: "_STAN.discover.test-cluster.pings".into(),
        ping_interval: 5,
        ping_max_out: 88,
        protocol: 1,
    };
    assert_eq!(client.subjects, expected);
    assert_eq!(client.ping(), Ok(()));
}

fn cluster_id_and_discover_prefix_are_configured(launch: Launch) {
    let server = StanServer::start(launch, "cluster_id: shop\ndiscover_prefix: find");
    let mut client = StanClient::unregistered(server.address(), "me", "");
    assert_eq!(client.register(), rejected("no responders"));
    let hello = client.hello.encode_to_vec();
    client.subjects = client.ask("find.shop", &hello).expect("an answer");
    assert_eq!(client.subjects.publish_prefix, "_STAN.pub.shop");
    assert_eq!(client.subjects.ping_subject, "find.shop.pings");
    assert_eq!(client.ping(), Ok(()));
    client.publish("a", "1");
}

fn protocol_0_has_no_connection_id(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = StanClient::unregistered(server.address(), "old", "");
    client.hello = ConnectRequest {
        client_id: "old".into(),
        heartbeat_inbox: client.hello.heartbeat_inbox.clone(),
        ..ConnectRequest::default()
    };
    assert_eq!(client.register(), Ok(()));
    let answer = &client.subjects;
    assert_eq!((answer.protocol, &*answer.ping_subject), (1, ""));
    assert_eq!((answer.ping_interval, answer.ping_max_out), (0, 0));

    let subscription = client.subscribe(all_of("a"));
    client.publish("a", "1");
    assert_eq!(client.next(&subscription).data, b"1");
    assert_eq!(client.close(), Ok(()));
    let rejection = rejected("stan: invalid publish request");
    assert_eq!(client.try_publish("a", "2"), rejection);
}

fn invalid_connects_are_refused(launch: Launch) {
    let server = StanServer::start(launch, "");
    let invalid = "stan: invalid clientID: only alphanumeric and `-` or `_` characters allowed";
    for id in ["", "a.b", "a b", "a:b", "a*", "gr\u{fc}n"] {
        let mut client = StanClient::unregistered(server.address(), id, "");
        assert_eq!(client.register(), rejected(invalid), "{id:?}");
    }
    let mut client = StanClient::unregistered(server.address(), "a.b", "");
    client.hello.heartbeat_inbox.clear();
    let rejection = rejected("stan: invalid connection request");
    assert_eq!(client.register(), rejection);
    assert_eq!(server.client("Az-09_").ping(), Ok(()));
}

fn a_closed_client_is_unknown(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let subscription = client.subscribe(all_of("a"));
    assert_eq!(client.close(), Ok(()));

    let unknown = rejected("stan: unknown clientID");
    assert_eq!(client.ping(), rejected(NOT_REGISTERED));
    assert_eq!(client.close(), unknown);
    assert_eq!(client.try_subscribe(all_of("a")).map(drop), unknown);
    server.client("me").publish("a", "1");
    client.assert_quiet(&[&subscription]);
}

fn a_client_that_answers_keeps_its_id(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut first = server.client("me");
    let mut second = StanClient::unregistered(server.address(), "me", "");
    let reply = second.begin(DISCOVER, &second.hello.encode_to_vec());
    first.await_heartbeats(1);
    let answer: ConnectResponse = second.answer(&reply).expect("an answer");
    assert_eq!(answer.error, TAKEN);
    assert_eq!(first.ping(), Ok(()));
    first.publish("a", "1");
}

fn a_silent_client_is_replaced(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut old = server.client("me");
    let plain = old.subscribe(all_of("a"));
    let durable = old.subscribe(named("a", "d", ""));
    old.publish("a", "1");
    assert_eq!(old.take(&plain, 1), [1]);
    assert_eq!(old.take(&durable, 1), [1]);

    let mut new = server.client("me");
    old.answers_heartbeats = false;
    assert_eq!(old.ping(), rejected(NOT_REGISTERED));
    let rejection = rejected("stan: invalid publish request");
    assert_eq!(old.try_publish("a", "lost"), rejection);
    let resumed = new.subscribe(named("a", "d", ""));
    new.publish("a", "2");
    assert_eq!(new.take(&resumed, 2), [1, 2]);
    old.assert_quiet(&[&plain, &durable]);
}

fn a_client_without_a_connection_is_replaced(launch: Launch) {
    let server = StanServer::start(launch, "");
    server.client("me").subscribe(named("a", "d", ""));
    let mut client = server.client("me");
    let subscription = client.subscribe(named("a", "d", ""));
    client.publish("a", "1");
    assert_eq!(client.take(&subscription, 1), [1]);
}

fn one_of_two_successors_gets_the_id(launch: Launch) {
    let server = StanServer::start(launch, "");
    let _silent = server.client("me");
    let mut client = StanClient::unregistered(server.address(), "me", "");
    let second = client.hello.encode_to_vec();
    let mut third = client.hello.clone();
    third.connection_id = b"third".to_vec();
    let replies = [second, third.encode_to_vec()].map(|hello| client.begin(DISCOVER, &hello));
    let answers = replies.map(|reply| client.answer::<ConnectResponse>(&reply));
    let errors = answers.map(|answer| answer.expect("an answer").error);
    assert_eq!(errors, ["", TAKEN]);
}

fn a_client_outlives_its_connection(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let subscription = client.subscribe(all_of("a"));
    client.reconnect(server.address());
    assert_eq!(client.ping(), Ok(()));
    client.publish("a", "1");
    assert_eq!(client.take(&subscription, 1), [1]);
}

fn a_client_that_answers_heartbeats_stays(launch: Launch) {
    let server = StanServer::start(launch, "hb_interval: \"20ms\"\nhb_fail_count: 1");
    let mut client = server.client("me");
    client.await_heartbeats(5);
    assert_eq!(client.ping(), Ok(()));
}

fn one_failure_more_than_the_count_closes_a_client(launch: Launch) {
    let lines = "hb_interval: \"50ms\"\nhb_timeout: \"50ms\"\nhb_fail_count: 2";
    let server = StanServer::start(launch, lines);
    let mut client = StanClient::unregistered(server.address(), "me", "");
    client.answers_heartbeats = false;
    assert_eq!(client.register(), Ok(()));
    client.await_heartbeats(3);
    client.await_closed();
    assert_eq!(client.heartbeats, 3);
}

fn a_lost_client_leaves_its_durable_and_its_messages(launch: Launch) {
    let lines = "hb_interval: \"100ms\"\nhb_timeout: \"400ms\"\nhb_fail_count: 2";
    let server = StanServer::start(launch, lines);
    let mut lost = server.client("me");
    let durable = lost.subscribe(named("a", "d", ""));
    let member = lost.subscribe(named("a", "d", "g"));
    lost.publish_numbers("a", 1..=2);
    assert_eq!(lost.work(&durable, 1), [1]);
    assert_eq!(lost.work(&member, 1), [1]);
    lost.answers_heartbeats = false;
    lost.await_closed();

    let mut client = server.client("me");
    for group in ["", "g"] {
        let resumed = client.subscribe(named("a", "d", group));
        let delivery = client.next(&resumed);
        assert_eq!((delivery.sequence, delivery.is_redelivered), (2, true));
    }
}

fn a_client_that_missed_a_heartbeat_gets_no_redeliveries(launch: Launch) {
    let server = StanServer::start(launch, LENIENT);
    let mut client = server.client("me");
    let subscription = client.subscribe(SubscriptionRequest {
        ack_wait: 1,
        ..all_of("a")
    });
    miss_a_heartbeat(&mut client);
    client.publish("a", "1");
    assert_eq!(client.take(&subscription, 1), [1]);
    let early = client.next_within(&subscription, Duration::from_millis(1300));
    assert_eq!(early, None);

    client.answers_heartbeats = true;
    let again = client.next(&subscription);
    assert_eq!((again.sequence, again.is_redelivered), (1, true));
}

fn a_group_avoids_a_client_that_missed_a_heartbeat(launch: Launch) {
    let lines = "hb_interval: \"50ms\"\nhb_timeout: \"1s\"\nhb_fail_count: 10000";
    let server = StanServer::start(launch, lines);
    let mut silent = server.client("silent");
    let avoided = silent.subscribe(named("a", "", "g"));
    miss_a_heartbeat(&mut silent);
    let mut client = server.client("me");
    let member = client.subscribe(named("a", "", "g"));
    client.publish_numbers("a", 1..=4);
    assert_eq!(client.take(&member, 4), [1, 2, 3, 4]);
    silent.assert_quiet(&[&avoided]);
}

/// Without the pings, the heartbeats would take longer than the client waits.
fn a_ping_after_a_missed_heartbeat_causes_another(launch: Launch) {
    let lines = "hb_interval: \"1s\"\nhb_timeout: \"10ms\"\nhb_fail_count: 10000";
    let server = StanServer::start(launch, lines);
    let mut client = server.client("me");
    client.answers_heartbeats = false;
    client.await_heartbeats(1);
    let end = Instant::now() + PATIENCE;
    while client.heartbeats < 40 {
        assert!(Instant::now() < end, "{}", client.heartbeats);
        assert_eq!(client.ping(), Ok(()));
        client.await_message(Duration::from_millis(15), |_| false);
    }
}
