//! Durable subscriptions.

use super::rejected;
use crate::support::Launch;
use crate::support::streaming::*;

on_both_streaming_servers!(
    a_durable_resumes_with_its_unacknowledged_messages,
    acks_before_a_close_count,
    a_durable_keeps_its_start_without_a_delivery,
    a_resumed_durable_takes_the_new_window_and_ack_wait,
    a_smaller_window_delays_no_unacknowledged_message,
    client_channel_and_name_identify_a_durable,
    unsubscribe_deletes_a_durable,
    a_duplicate_durable_is_refused,
    replace_durable_closes_the_earlier_subscription,
);

fn durable() -> SubscriptionRequest {
    named("a", "d", "")
}

fn a_durable_resumes_with_its_unacknowledged_messages(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=5);
    let first = client.subscribe(durable());
    assert_eq!(client.take(&first, 5), [1, 2, 3, 4, 5]);
    client.ack(&first, 1);
    client.ack(&first, 3);
    assert_eq!(client.close_subscription(&first), Ok(()));
    client.publish("a", "6");

    let second = client.subscribe(SubscriptionRequest {
        start_position: start::NEW_ONLY,
        ..durable()
    });
    let seen = [(); 4].map(|()| client.next(&second));
    let seen = seen.map(|it| (it.sequence, it.is_redelivered));
    assert_eq!(seen, [(2, true), (4, true), (5, true), (6, false)]);
    client.assert_quiet(&[&first, &second]);
}

fn acks_before_a_close_count(launch: Launch) {
    let server = StanServer::start(launch, "");
    for round in 0..5 {
        let mut client = server.client("me");
        let subscription = client.subscribe(durable());
        let numbers = round * 20 + 1..=round * 20 + 20;
        client.publish_numbers("a", numbers.clone());
        assert_eq!(client.work(&subscription, 20), Vec::from_iter(numbers));
        assert_eq!(client.close(), Ok(()));
    }
}

fn a_durable_keeps_its_start_without_a_delivery(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=2);
    let only_new = SubscriptionRequest {
        start_position: start::NEW_ONLY,
        ..durable()
    };
    let first = client.subscribe(only_new.clone());
    assert_eq!(client.close_subscription(&first), Ok(()));
    client.publish_numbers("a", 3..=4);
    let second = client.subscribe(only_new);
    assert_eq!(client.take(&second, 2), [3, 4]);
}

fn a_resumed_durable_takes_the_new_window_and_ack_wait(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let first = client.subscribe(SubscriptionRequest {
        max_in_flight: 1,
        ..durable()
    });
    assert_eq!(client.close_subscription(&first), Ok(()));
    client.publish_numbers("a", 1..=3);
    let second = client.subscribe(SubscriptionRequest {
        max_in_flight: 2,
        ack_wait: 1,
        ..durable()
    });
    assert_eq!(client.take(&second, 4), [1, 2, 1, 2]);
}

fn a_smaller_window_delays_no_unacknowledged_message(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=3);
    let first = client.subscribe(durable());
    assert_eq!(client.take(&first, 3), [1, 2, 3]);
    assert_eq!(client.close_subscription(&first), Ok(()));
    client.publish("a", "4");
    let second = client.subscribe(SubscriptionRequest {
        max_in_flight: 1,
        ..durable()
    });
    assert_eq!(client.work(&second, 4), [1, 2, 3, 4]);
}

fn client_channel_and_name_identify_a_durable(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish("a", "1");
    client.publish("b", "1");
    let names = [("a", "d"), ("a", "D"), ("a", "d e.*"), ("b", "d")];
    for (channel, name) in names {
        let subscription = client.subscribe(named(channel, name, ""));
        assert_eq!(client.work(&subscription, 1), [1], "{channel} {name}");
    }
    let mut other = server.client("other");
    let subscription = other.subscribe(durable());
    assert_eq!(other.work(&subscription, 1), [1]);
}

fn unsubscribe_deletes_a_durable(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=2);
    for _ in 0..3 {
        let subscription = client.subscribe(durable());
        let delivery = client.next(&subscription);
        assert_eq!((delivery.sequence, delivery.is_redelivered), (1, false));
        client.ack(&subscription, 1);
        assert_eq!(client.unsubscribe(&subscription), Ok(()));
    }
}

fn a_duplicate_durable_is_refused(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let first = client.subscribe(durable());
    let rejection = rejected("stan: duplicate durable registration");
    assert_eq!(client.try_subscribe(durable()).map(drop), rejection);
    client.publish("a", "1");
    assert_eq!(client.take(&first, 1), [1]);
}

fn replace_durable_closes_the_earlier_subscription(launch: Launch) {
    let server = StanServer::start(launch, "replace_durable: true");
    let mut client = server.client("me");
    let first = client.subscribe(durable());
    client.publish("a", "1");
    assert_eq!(client.take(&first, 1), [1]);
    let second = client.subscribe(durable());
    client.publish("a", "2");
    assert_eq!(client.take(&second, 2), [1, 2]);
    client.assert_quiet(&[&first]);
}
