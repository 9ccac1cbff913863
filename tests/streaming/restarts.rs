//! What a file store keeps over a stop and over `kill -9`. Clients do not register again.

use super::{NOT_REGISTERED, rejected, trunkline};
use crate::support::Launch;
use crate::support::streaming::*;

on_both_streaming_servers!(
    clients_and_subscriptions_survive_a_stop,
    clients_and_subscriptions_survive_a_kill,
    offline_durables_survive_a_kill,
    what_has_ended_stays_so_after_a_kill,
    pending_messages_come_again_after_a_stop,
    a_client_that_does_not_come_back_is_closed,
    a_memory_store_forgets_its_clients,
);

/// The durable name and the group of each kind of subscription.
const KINDS: [(&str, &str); 4] = [("", ""), ("d", ""), ("", "g"), ("d", "g")];

fn restart(server: &mut StanServer, signal: &str, client: &mut StanClient) {
    server.restart(signal);
    client.reconnect(server.address());
}

fn clients_and_subscriptions_survive(launch: Launch, signal: &str) {
    let mut server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish("a", "before the start position");
    let all = KINDS.map(|(durable, group)| {
        client.subscribe(SubscriptionRequest {
            start_position: start::NEW_ONLY,
            ..named("a", durable, group)
        })
    });
    for sequence in [2, 3] {
        restart(&mut server, signal, &mut client);
        assert_eq!(client.ping(), Ok(()));
        client.publish("a", "new");
        for subscription in &all {
            // A kill may lose the last acks.
            let mut seen = std::iter::repeat_with(|| client.work(subscription, 1)[0]).take(2);
            assert_eq!(
                seen.find(|it| *it != sequence - 1 || *it == 1),
                Some(sequence)
            );
        }
    }
    let outcome = client.try_subscribe(named("a", "d", "")).map(drop);
    assert_eq!(outcome, rejected("stan: duplicate durable registration"));
    for subscription in &all {
        assert_eq!(client.unsubscribe(subscription), Ok(()));
    }
    assert_eq!(client.close(), Ok(()));
}

fn clients_and_subscriptions_survive_a_stop(launch: Launch) {
    clients_and_subscriptions_survive(launch, "INT");
}

fn clients_and_subscriptions_survive_a_kill(launch: Launch) {
    clients_and_subscriptions_survive(launch, "KILL");
}

fn offline_durables_survive_a_kill(launch: Launch) {
    let mut server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=3);
    let mut times = Vec::new();
    for group in ["", "g"] {
        let subscription = client.subscribe(named("a", "d", group));
        times.push(client.next(&subscription).timestamp);
        assert_eq!(client.work(&subscription, 2), [2, 3]);
        assert_eq!(client.close_subscription(&subscription), Ok(()));
    }
    client.publish("a", "4");
    restart(&mut server, "KILL", &mut client);
    for (group, time) in ["", "g"].into_iter().zip(times) {
        let subscription = client.subscribe(named("a", "d", group));
        let again = client.next(&subscription);
        assert_eq!((again.sequence, again.is_redelivered), (1, true));
        assert_eq!((again.timestamp, &*again.data), (time, &b"1"[..]));
        assert_eq!(client.take(&subscription, 1), [4]);
    }
}

fn what_has_ended_stays_so_after_a_kill(launch: Launch) {
    let mut server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let mut closed = server.client("closed");
    client.publish("a", "1");
    let of_closed = closed.subscribe(all_of("a"));
    assert_eq!(closed.close(), Ok(()));
    let ended = KINDS.map(|(durable, group)| {
        let subscription = client.subscribe(named("a", durable, group));
        assert_eq!(client.work(&subscription, 1), [1]);
        assert_eq!(client.unsubscribe(&subscription), Ok(()));
        subscription
    });
    restart(&mut server, "KILL", &mut client);
    closed.reconnect(server.address());
    assert_eq!(closed.ping(), rejected(NOT_REGISTERED));
    client.publish("a", "2");
    for (durable, group) in KINDS {
        let subscription = client.subscribe(named("a", durable, group));
        assert_eq!(client.take(&subscription, 2), [1, 2]);
    }
    client.assert_quiet(&ended.each_ref());
    closed.assert_quiet(&[&of_closed]);
}

fn pending_messages_come_again_after_a_stop(launch: Launch) {
    let mut server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=2);
    let all = KINDS.map(|(durable, group)| {
        let subscription = client.subscribe(SubscriptionRequest {
            max_in_flight: 1,
            ack_wait: 1,
            ..named("a", durable, group)
        });
        assert_eq!(client.take(&subscription, 1), [1]);
        subscription
    });
    restart(&mut server, "INT", &mut client);
    for subscription in &all {
        let again = client.next(subscription);
        assert_eq!((again.sequence, again.is_redelivered), (1, true));
        client.ack(subscription, 1);
        let mut later = std::iter::repeat_with(|| client.next(subscription)).take(10);
        assert!(later.any(|delivery| delivery.sequence == 2));
    }
}

fn a_client_that_does_not_come_back_is_closed(launch: Launch) {
    let mut server = StanServer::start(launch, "");
    let mut client = server.client("me");
    server.lines = "hb_interval: \"50ms\"\nhb_timeout: \"50ms\"\nhb_fail_count: 1".into();
    client.answers_heartbeats = false;
    restart(&mut server, "KILL", &mut client);
    client.await_closed();
}

fn a_memory_store_forgets_its_clients(launch: Launch) {
    let mut server = StanServer::start(launch, "store: memory");
    let mut client = server.client("me");
    client.publish("a", "old");
    restart(&mut server, "INT", &mut client);
    assert_eq!(client.ping(), rejected(NOT_REGISTERED));
    assert_eq!(client.register(), Ok(()));
    client.publish("a", "new");
    let subscription = client.subscribe(all_of("a"));
    let delivery = client.next(&subscription);
    assert_eq!((delivery.sequence, &*delivery.data), (1, &b"new"[..]));
}

/// By design: the other server counts from 1 again.
#[test]
fn the_redelivery_count_survives_a_stop() {
    let mut server = StanServer::start(trunkline(), "");
    let mut client = server.client("me");
    client.publish("a", "1");
    for count in 0..3 {
        let subscription = client.subscribe(named("a", "d", ""));
        assert_eq!(client.next(&subscription).redelivery_count, count);
        assert_eq!(client.close_subscription(&subscription), Ok(()));
        restart(&mut server, "INT", &mut client);
    }
}
