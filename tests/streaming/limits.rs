//! The limits in `store_limits`.

use super::{rejected, trunkline};
use crate::support::cluster::{eventually, require};
use crate::support::streaming::*;
use crate::support::{Launch, http};
use serde_json::Value;

on_both_streaming_servers!(
    max_channels_refuses_one_more,
    max_subs_counts_the_members_of_a_channel,
    an_offline_durable_takes_no_place_on_trunkline,
    max_msgs_removes_unacknowledged_messages,
    a_removed_message_leaves_the_window,
    max_bytes_removes_the_oldest_messages,
    a_message_beyond_max_bytes_is_not_lost,
    max_age_removes_old_messages,
    max_inactivity_deletes_unused_channels,
    channels_inherit_the_limits_of_wider_patterns,
    a_start_applies_new_limits,
);

const TOO_MANY_CHANNELS: &str = "too many channels";
const TOO_MANY_SUBSCRIPTIONS: &str = "too many subscriptions per channel";

fn start(launch: Launch, limits: &str) -> StanServer {
    StanServer::start(launch, &format!("store_limits {{\n{limits}\n}}"))
}

/// A page under `/streaming/`, which is no activity of a channel.
fn page(server: &StanServer, path: &str) -> Value {
    let reply = http::get(server.server().monitor(), &format!("/streaming/{path}"));
    reply.expect("the monitor answers").json()
}

fn max_channels_refuses_one_more(launch: Launch) {
    let mut server = start(launch, "max_channels: 2");
    let mut client = server.client("me");
    client.publish("a", "");
    client.subscribe(all_of("b"));
    let rejection = rejected(TOO_MANY_CHANNELS);
    assert_eq!(client.try_publish("c", ""), rejection);
    assert_eq!(client.try_subscribe(all_of("c")).map(drop), rejection);
    client.publish("b", "");
    server.restart("INT");
    assert_eq!(server.client("next").try_publish("c", ""), rejection);
}

fn max_subs_counts_the_members_of_a_channel(launch: Launch) {
    let server = start(launch, "max_subs: 3");
    let mut client = server.client("me");
    let plain = client.subscribe(all_of("a"));
    client.subscribe(named("a", "", "g"));
    client.subscribe(named("a", "", "g"));
    for request in [all_of("a"), named("a", "", "g"), named("a", "d", "")] {
        let outcome = client.try_subscribe(request).map(drop);
        assert_eq!(outcome, rejected(TOO_MANY_SUBSCRIPTIONS));
    }
    client.subscribe(all_of("b"));
    assert_eq!(client.unsubscribe(&plain), Ok(()));
    client.subscribe(all_of("a"));
}

/// The servers differ by design.
fn an_offline_durable_takes_no_place_on_trunkline(launch: Launch) {
    let server = start(launch, "max_subs: 1");
    let mut client = server.client("me");
    let durable = client.subscribe(named("a", "d", ""));
    assert_eq!(client.close_subscription(&durable), Ok(()));
    let expected = if server.is_trunkline() {
        Ok(())
    } else {
        rejected(TOO_MANY_SUBSCRIPTIONS)
    };
    assert_eq!(client.try_subscribe(all_of("a")).map(drop), expected);
}

fn max_msgs_removes_unacknowledged_messages(launch: Launch) {
    let server = start(launch, "max_msgs: 3");
    let mut client = server.client("me");
    let first = client.subscribe(named("a", "d", ""));
    client.publish("a", "1");
    assert_eq!(client.take(&first, 1), [1]);
    assert_eq!(client.close_subscription(&first), Ok(()));
    client.publish_numbers("a", 2..=6);
    let second = client.subscribe(named("a", "d", ""));
    assert_eq!(client.take(&second, 3), [4, 5, 6]);
}

fn a_removed_message_leaves_the_window(launch: Launch) {
    let server = start(launch, "max_msgs: 2");
    let mut client = server.client("me");
    let subscription = client.subscribe(SubscriptionRequest {
        max_in_flight: 1,
        ack_wait: 1,
        ..named("a", "", "g")
    });
    client.publish("a", "1");
    assert_eq!(client.take(&subscription, 1), [1]);
    client.publish_numbers("a", 2..=3);
    let mut deliveries = std::iter::repeat_with(|| client.next(&subscription)).take(5);
    assert!(deliveries.any(|delivery| delivery.sequence == 2));
}

/// Each server adds its own overhead to the size of a message.
fn max_bytes_removes_the_oldest_messages(launch: Launch) {
    let server = start(launch, "max_bytes: 35000");
    let mut client = server.client("me");
    for _ in 0..10 {
        client.publish("a", [b'x'; 10_000]);
    }
    assert_eq!(client.first_sequence("a"), 8);
}

/// The other server keeps it, and nothing else.
fn a_message_beyond_max_bytes_is_not_lost(launch: Launch) {
    let server = start(launch, "max_bytes: 1000");
    let mut client = server.client("me");
    client.publish("a", "small");
    let is_taken = client.try_publish("a", [b'x'; 1000]).is_ok();
    assert_eq!(is_taken, !server.is_trunkline());
    assert_eq!(client.first_sequence("a"), 1 + u64::from(is_taken));
}

fn max_age_removes_old_messages(launch: Launch) {
    let server = start(launch, "max_age: \"3s\"");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=3);
    eventually("the channel is empty", || {
        let channel = page(&server, "channelsz?channel=a");
        require(channel["msgs"] == 0, channel)
    });
    let subscription = client.subscribe(all_of("a"));
    client.publish("a", "4");
    assert_eq!(client.take(&subscription, 1), [4]);
}

fn max_inactivity_deletes_unused_channels(launch: Launch) {
    let server = start(launch, "max_channels: 3\nmax_inactivity: \"1s\"");
    let mut client = server.client("me");
    let watching = client.subscribe(all_of("watched"));
    client.publish("watched", "1");
    let offline = client.subscribe(named("left", "d", ""));
    client.publish("left", "1");
    assert_eq!(client.work(&offline, 1), [1]);
    assert_eq!(client.close_subscription(&offline), Ok(()));
    client.publish("unused", "1");
    eventually("one channel is left", || {
        let names = page(&server, "channelsz")["names"].take();
        require(names == serde_json::json!(["watched"]), names)
    });

    client.publish("watched", "2");
    assert_eq!(client.take(&watching, 2), [1, 2]);
    let again = client.subscribe(named("left", "d", ""));
    client.publish("left", "new");
    let delivery = client.next(&again);
    assert_eq!((delivery.sequence, &*delivery.data), (1, &b"new"[..]));
    client.publish("third", "");
}

fn channels_inherit_the_limits_of_wider_patterns(launch: Launch) {
    let limits = r#"
        max_msgs: 2
        channels {
            "a.>": { max_msgs: 3 }
            "a.b.*": { max_subs: 1 }
            "a.b.all": { max_msgs: 0 }
        }"#;
    let server = start(launch, limits);
    let mut client = server.client("me");
    for (channel, first) in [("b", 4), ("a.c", 3), ("a.b.c", 3), ("a.b.all", 1)] {
        client.publish_numbers(channel, 1..=5);
        assert_eq!(client.first_sequence(channel), first, "{channel}");
        client.subscribe(all_of(channel));
        let second = client.try_subscribe(all_of(channel));
        assert_eq!(second.is_err(), channel.starts_with("a.b."), "{channel}");
    }
}

fn a_start_applies_new_limits(launch: Launch) {
    let mut server = start(launch, "max_msgs: 10");
    server.client("me").publish_numbers("a", 1..=5);
    server.lines = "store_limits { max_msgs: 2 }".into();
    server.restart("INT");
    let mut client = server.client("next");
    eventually("the old messages are gone", || {
        let first = client.first_sequence("a");
        require(first == 4, first)
    });
}

/// The other server does not reload its limits.
#[test]
fn a_reload_applies_new_limits() {
    let mut server = start(trunkline(), "max_channels: 1\nmax_subs: 2");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=5);
    assert_eq!(client.try_publish("b", ""), rejected(TOO_MANY_CHANNELS));
    server.lines = "store_limits { max_channels: 2, max_subs: 1, max_msgs: 2 }".into();
    assert_eq!(server.server().reload(&server.config()), Ok(true));
    eventually("the old messages are gone", || {
        let first = client.first_sequence("a");
        require(first == 4, first)
    });
    client.publish_numbers("b", 1..=3);
    assert_eq!(client.first_sequence("b"), 2);
    client.subscribe(all_of("a"));
    let outcome = client.try_subscribe(all_of("a")).map(drop);
    assert_eq!(outcome, rejected(TOO_MANY_SUBSCRIPTIONS));
}
