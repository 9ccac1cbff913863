//! Channels as streams, and subscriptions as consumers: both kinds of client use them together.

use super::{rejected, trunkline};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::streaming::*;
use serde_json::json;
use std::time::{Duration, Instant};

fn start() -> (StanServer, StanClient, ApiClient) {
    let server = StanServer::start(trunkline(), "");
    let client = server.client("me");
    let api = ApiClient::join(server.server(), "");
    (server, client, api)
}

fn await_consumers(api: &mut ApiClient, stream: &str, count: u64) {
    eventually("the stream has so many consumers", || {
        let state = api.state(stream);
        require(state["consumer_count"] == count, state)
    });
}

#[test]
fn a_channel_is_a_stream_of_bare_messages() {
    let (_server, mut client, mut api) = start();
    client.publish("orders.eu", "plain");
    let mut message = client.message("orders.eu", "with a reply");
    message.reply = "answer.here".into();
    assert_eq!(client.publish_on("orders.eu", &message), Ok(()));

    let config = api.must("STREAM.INFO.STAN_orders~eu", "")["config"].take();
    assert_eq!(config["subjects"], json!(["STAN.orders.eu"]));
    assert_eq!(config["metadata"]["stan.channel"], "orders.eu");
    api.add_consumer("STAN_orders~eu", "reader", r#""ack_policy":"explicit""#);
    let stored = api.fetch("STAN_orders~eu", "reader", 2, PATIENCE);
    assert_eq!(stored[0].subject, "STAN.orders.eu");
    assert_eq!(stored[0].body, b"plain");
    assert_eq!(stored[1].payload(), b"with a reply");
    assert!(stored[1].headers().contains("Stan-Reply: answer.here\r\n"));
}

#[test]
fn a_jetstream_publisher_reaches_subscribers() {
    let (_server, mut client, mut api) = start();
    let subscription = client.subscribe(all_of("a"));
    client.publish("a", "1");
    let headers = ["Nats-Msg-Id: x", "Stan-Reply: answer"];
    assert_eq!(api.request("STAN.a", &headers, b"2").json()["seq"], 2);
    assert_eq!(api.request("STAN.a", &headers, b"2").json()["seq"], 2);
    client.publish("a", "3");
    for (sequence, reply) in [(1, ""), (2, "answer"), (3, "")] {
        let delivery = client.next(&subscription);
        assert_eq!((delivery.sequence, &*delivery.reply), (sequence, reply));
        assert_eq!(delivery.data, sequence.to_string().as_bytes());
    }
}

#[test]
fn subject_prefix_names_the_subjects_of_the_streams() {
    let server = StanServer::start(trunkline(), "subject_prefix: old.shop");
    server.client("me").publish("a", "1");
    let ack = ApiClient::join(server.server(), "").store("old.shop.a", b"2");
    assert_eq!((&ack["stream"], &ack["seq"]), (&json!("STAN_a"), &json!(2)));
}

#[test]
fn a_stream_with_the_metadata_is_a_channel() {
    let (_server, mut client, mut api) = start();
    let fields = r#""subjects":["orders"],"metadata":{"stan.channel":"a"}"#;
    api.add_stream("ORDERS", fields);
    api.store("orders", b"1");
    client.publish("a", "2");
    let subscription = client.subscribe(all_of("a"));
    assert_eq!(client.take(&subscription, 2), [1, 2]);
    assert_eq!(api.state("ORDERS")["messages"], 2);
}

#[test]
fn a_jetstream_worker_takes_over_a_durable_and_gives_it_back() {
    let (_server, mut client, mut api) = start();
    client.publish_numbers("a", 1..=3);
    let subscription = client.subscribe(named("a", "d", ""));
    assert_eq!(client.take(&subscription, 3), [1, 2, 3]);
    client.ack(&subscription, 1);
    client.ack(&subscription, 3);
    assert_eq!(client.close_subscription(&subscription), Ok(()));
    client.publish_numbers("a", 4..=5);

    let messages = api.fetch("STAN_a", "d~me~d", 2, PATIENCE);
    let payloads: Vec<_> = messages.iter().map(|it| it.payload()).collect();
    assert_eq!(payloads, [b"2", b"4"]);
    messages.iter().for_each(|it| api.ack(it, "+ACK"));
    let subscription = client.subscribe(named("a", "d", ""));
    assert_eq!(client.take(&subscription, 1), [5]);
}

#[test]
fn a_group_with_both_kinds_of_worker_handles_each_message_once() {
    const MESSAGES: u64 = 400;
    let (server, mut client, mut api) = start();
    let member = client.subscribe(SubscriptionRequest {
        max_in_flight: 4,
        ..named("a", "d", "g")
    });
    let pull = |api: &mut ApiClient| api.pull("STAN_a", "q~d~g", r#"{"batch":1}"#);
    pull(&mut api);
    let mut publisher = server.client("publisher");
    let mut of_stan = Vec::new();
    let mut of_jetstream = Vec::<u64>::new();
    std::thread::scope(|scope| {
        scope.spawn(|| publisher.publish_numbers("a", 1..=MESSAGES));
        let moment = Duration::from_millis(1);
        let end = Instant::now() + 2 * PATIENCE;
        while ((of_stan.len() + of_jetstream.len()) as u64) < MESSAGES {
            assert!(Instant::now() < end, "{of_stan:?} {of_jetstream:?}");
            if let Some(delivery) = client.next_within(&member, moment) {
                client.ack(&member, delivery.sequence);
                of_stan.push(delivery.sequence);
            }
            if let Some(message) = api.next_within(moment) {
                api.send(&message.reply, "", &[], b"+ACK");
                of_jetstream.push(message.json().as_u64().expect("a number"));
                pull(&mut api);
            }
        }
    });
    assert!(!of_stan.is_empty() && !of_jetstream.is_empty());
    let mut all = [of_stan, of_jetstream].concat();
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter(1..=MESSAGES));
    eventually("all messages are acknowledged", || {
        let info = api.consumer("STAN_a", "q~d~g");
        require(info["ack_floor"]["stream_seq"] == MESSAGES, info)
    });
    let deliveries = &api.consumer("STAN_a", "q~d~g")["delivered"]["consumer_seq"];
    assert_eq!(deliveries, MESSAGES);
}

#[test]
fn only_durables_leave_consumers_behind() {
    let (_server, mut client, mut api) = start();
    for (durable, group) in [("", ""), ("d", ""), ("", "g"), ("d", "g")] {
        client.subscribe(named("a", durable, group));
    }
    await_consumers(&mut api, "STAN_a", 4);
    assert_eq!(client.close(), Ok(()));
    await_consumers(&mut api, "STAN_a", 2);
    let names = api.must("CONSUMER.NAMES.STAN_a", "")["consumers"].take();
    assert_eq!(names, json!(["d~me~d", "q~d~g"]));
}

#[test]
fn a_deleted_stream_is_a_deleted_channel() {
    let (_server, mut client, mut api) = start();
    let old = client.subscribe(named("a", "d", ""));
    client.publish_numbers("a", 1..=2);
    assert_eq!(client.work(&old, 2), [1, 2]);
    api.must("STREAM.DELETE.STAN_a", "");
    client.await_closed();

    assert_eq!(client.register(), Ok(()));
    client.publish("a", "new");
    let new = client.subscribe(named("a", "d", ""));
    let delivery = client.next(&new);
    assert_eq!((delivery.sequence, &*delivery.data), (1, &b"new"[..]));
    assert_eq!(client.close(), Ok(()));
}

#[test]
fn a_deleted_consumer_closes_its_client() {
    let (_server, mut client, mut api) = start();
    let old = client.subscribe(named("a", "d", ""));
    client.publish("a", "1");
    assert_eq!(client.work(&old, 1), [1]);
    api.must("CONSUMER.DELETE.STAN_a.d~me~d", "");

    client.await_closed();
    assert_eq!(client.register(), Ok(()));
    client.publish("a", "2");
    let new = client.subscribe(named("a", "d", ""));
    assert_eq!(client.take(&new, 2), [1, 2]);
    client.assert_quiet(&[&old]);
    assert_eq!(client.close(), Ok(()));
}

#[test]
fn channels_outlive_the_stream_of_the_clients() {
    let (server, mut client, mut api) = start();
    let old = client.subscribe(named("a", "d", ""));
    client.publish("a", "1");
    assert_eq!(client.work(&old, 1), [1]);
    assert_eq!(client.close(), Ok(()));
    api.must("STREAM.DELETE.$STAN_clients", "");

    let mut client = StanClient::unregistered(server.address(), "me", "");
    client.patience = Duration::from_secs(2);
    eventually("the server takes clients", || client.register());
    client.patience = PATIENCE;
    client.publish("a", "2");
    let new = client.subscribe(named("a", "d", ""));
    assert_eq!(client.take(&new, 1), [2]);
}

#[test]
fn a_purged_message_leaves_the_window_after_its_ack_wait() {
    let (_server, mut client, mut api) = start();
    let subscription = client.subscribe(SubscriptionRequest {
        max_in_flight: 1,
        ack_wait: 1,
        ..named("a", "", "g")
    });
    client.publish_numbers("a", 1..=3);
    assert_eq!(client.take(&subscription, 1), [1]);
    api.must("STREAM.PURGE.STAN_a", "");
    client.publish("a", "4");
    let mut deliveries = std::iter::repeat_with(|| client.next(&subscription)).take(5);
    assert!(deliveries.any(|delivery| delivery.sequence == 4));
}

#[test]
fn the_rejection_of_a_stream_reaches_the_publisher() {
    let (_server, mut client, mut api) = start();
    client.publish("a", "1");
    let mut config = api.must("STREAM.INFO.STAN_a", "")["config"].take();
    config["max_msgs"] = json!(1);
    config["discard"] = json!("new");
    api.must("STREAM.UPDATE.STAN_a", &config.to_string());
    let outcome = client.try_publish("a", "2");
    assert_eq!(outcome, rejected("maximum messages exceeded"));

    api.add_stream("OTHER", r#""subjects":["STAN.b"]"#);
    let error = client.try_publish("b", "").expect_err("a refusal");
    assert!(error.contains("subjects overlap"), "{error}");
    let error = client.try_subscribe(all_of("b")).expect_err("a refusal");
    assert!(error.contains("subjects overlap"), "{error}");
}

#[test]
fn streaming_serves_one_named_account() {
    let accounts = "accounts {
        SHOP { jetstream: enabled, users: [ { user: shop, password: p } ] }
        OTHER { jetstream: enabled, users: [ { user: other, password: p } ] }
    }";
    let login = |user: &str| format!(r#","user":"{user}","pass":"p""#);
    for line in ["account: SHOP", "user: shop\npassword: p"] {
        let server = StanServer::start_with(trunkline(), line, accounts);
        let mut client = StanClient::unregistered(server.address(), "me", &login("shop"));
        assert_eq!(client.register(), Ok(()));
        let subscription = client.subscribe(all_of("a"));
        client.publish("a", "1");
        assert_eq!(client.work(&subscription, 1), [1]);
        let mut api = ApiClient::join(server.server(), &login("shop"));
        assert_eq!(api.state("STAN_a")["messages"], 1);

        let mut stranger = StanClient::unregistered(server.address(), "you", &login("other"));
        assert_eq!(stranger.register(), rejected("no responders"));
        let mut api = ApiClient::join(server.server(), &login("other"));
        assert_eq!(api.must("STREAM.NAMES", "")["total"], 0);
    }
}
