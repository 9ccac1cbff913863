//! What clients do on nats-streaming-server, and what they get when they come back.

use crate::support::Launch;
use crate::support::streaming::{
    StanClient, StanServer, Subscription, SubscriptionRequest, all_of, named,
};
use std::fmt::Write;
use std::net::SocketAddr;

/// Lines of the block `streaming`.
pub(super) const LIMITS: &str = r#"file_options { slice_max_msgs: 8 }
store_limits { channels { few { max_msgs: 5 }, aged { max_age: "1s" } } }"#;
pub(super) const KEY: &str = "encrypt: true, encryption_key: key";

const CHANNELS: [&str; 5] = ["orders.eu", "few", "aged", "empty", "secret"];
/// Durable names and groups.
const DURABLES: [(&str, &str); 5] = [
    ("live", ""),
    ("closed", ""),
    ("gone", ""),
    ("members", "g"),
    ("left", "g"),
];

/// Starts the real server, fills its store, and kills it.
pub(super) fn filled(launch: Launch) -> StanServer {
    let mut server = StanServer::start(launch, LIMITS);
    let mut a = server.client("a");
    let mut b = server.client("b");
    for channel in ["orders.eu", "few", "aged"] {
        publish(&mut a, channel, 1..=4);
    }
    for (durable, group) in DURABLES {
        let request = SubscriptionRequest {
            max_in_flight: 2,
            ..named("orders.eu", durable, group)
        };
        // It gets 1 to 3, and acknowledges 2. The other member of a group gets 4.
        let own = a.subscribe(request.clone());
        take(&mut a, &own, 2);
        a.ack(&own, 2);
        take(&mut a, &own, 1);
        if !group.is_empty() {
            let other = b.subscribe(SubscriptionRequest {
                max_in_flight: 1,
                ..request
            });
            take(&mut b, &other, 1);
            if durable == "left" {
                b.close_subscription(&other).expect("it is closed");
            }
        }
        match durable {
            "closed" | "left" => a.close_subscription(&own).expect("it is closed"),
            "gone" => a.unsubscribe(&own).expect("it is deleted"),
            _ => {}
        }
    }
    // The limit removes the pending messages of this one.
    let behind = a.subscribe(named("few", "closed", ""));
    take(&mut a, &behind, 4);
    a.close_subscription(&behind).expect("it is closed");
    a.subscribe(named("empty", "live", ""));
    a.subscribe(named("orders.eu", "", "not-durable"));
    publish(&mut a, "orders.eu", 5..=20);
    publish(&mut a, "few", 5..=20);

    server.lines = format!("{LIMITS}\n{KEY}");
    server.restart("INT");
    let mut late = server.client("late");
    publish(&mut late, "secret", 1..=3);
    // The restart and this wait outlast max_age.
    std::thread::sleep(std::time::Duration::from_secs(1));
    server.stop("KILL");
    server
}

fn publish(client: &mut StanClient, channel: &str, numbers: impl Iterator<Item = u64>) {
    for number in numbers {
        let mut message = client.message(channel, format!("{channel} {number}"));
        if number == 3 {
            message.reply = "answers".to_owned();
        }
        client.publish_on(channel, &message).expect("it is stored");
    }
}

fn take(client: &mut StanClient, subscription: &Subscription, count: usize) {
    (0..count).for_each(|_| drop(client.next(subscription)));
}

/// A line for each delivery of a replay, and of each durable that resumes.
pub(super) fn deliveries(address: SocketAddr) -> String {
    // The real server still has the earlier clients of these names.
    let mut member = StanClient::connect(address, "b");
    member.close().expect("it is closed");
    let mut client = StanClient::connect(address, "a");
    let mut lines = String::new();
    for channel in CHANNELS {
        let durables = DURABLES.map(|(durable, group)| named(channel, durable, group));
        let requests = [all_of(channel)].into_iter().chain(durables);
        let subscriptions: Vec<_> = requests
            .map(|request| (request.durable.clone(), client.subscribe(request)))
            .collect();
        client.publish(channel, "end");
        for (durable, subscription) in subscriptions {
            loop {
                let own = client.next(&subscription);
                let sequence = own.sequence;
                let text = String::from_utf8_lossy(&own.data);
                _ = write!(lines, "{channel} {durable:?} {sequence} {text:?}");
                if text == "end" {
                    break lines.push('\n');
                }
                let time = own.timestamp;
                let reply = &own.reply;
                let again = own.is_redelivered;
                _ = writeln!(lines, " at {time}, reply {reply:?}, redelivered {again}");
            }
        }
    }
    lines
}
