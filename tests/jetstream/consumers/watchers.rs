//! A watcher of a key sees its values, although each replaces the one before it.

use super::{LONG, SHORT, fill, payloads};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};

const VALUES: usize = 500;

/// Publishes all values at once, so that most are replaced before they are on the disk.
fn put_all(server: &StoringServer, headers: &[&str]) {
    let mut writer = server.client();
    for value in 1..=VALUES {
        let key = format!("kv.{}", value % 3);
        writer.send(&key, "", headers, value.to_string().as_bytes());
    }
    writer.raw.sync().expect("the server answers");
}

fn expect_all(watcher: &mut ApiClient) {
    for value in 1..=VALUES {
        let message = watcher.next();
        assert_eq!(message.payload(), value.to_string().as_bytes());
        assert_eq!(message.subject, format!("kv.{}", value % 3));
        let numbers = format!("$JS.ACK.S.C.1.{value}.{value}.");
        assert!(message.reply.starts_with(&numbers), "{}", message.reply);
    }
}

#[test]
fn a_watcher_that_keeps_up_sees_each_value() {
    let server = StoringServer::start(Launch::trunkline(2));
    for (limit, headers) in [
        (r#""max_msgs_per_subject":1"#, &[][..]),
        (r#""max_msgs_per_subject":1,"storage":"memory""#, &[]),
        (r#""max_msgs":2"#, &[]),
        (r#""allow_rollup_hdrs":true"#, &["Nats-Rollup: sub"]),
    ] {
        for consumer in [
            r#""ack_policy":"none","deliver_subject":"watch""#,
            r#""ack_policy":"explicit""#,
        ] {
            let mut watcher = server.client();
            watcher.add_stream("S", &format!(r#""subjects":["kv.*"],{limit}"#));
            watcher.listen("watch");
            watcher.add_consumer("S", "C", consumer);
            if !consumer.contains("watch") {
                watcher.pull("S", "C", &VALUES.to_string());
                assert_eq!(watcher.consumer("S", "C")["num_waiting"], 1);
            }
            put_all(&server, headers);
            expect_all(&mut watcher);
            watcher.must("STREAM.DELETE.S", "");
        }
    }
}

#[test]
fn a_watcher_that_is_away_sees_the_last_values_only() {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut watcher = server.client();
    watcher.add_stream("S", r#""subjects":["kv.*"],"max_msgs_per_subject":1"#);
    watcher.add_consumer("S", "C", r#""ack_policy":"none""#);
    fill(&mut watcher, "kv.0", 20);
    assert_eq!(payloads(&watcher.fetch("S", "C", 1, LONG)), ["20"]);
    assert!(watcher.fetch("S", "C", 1, SHORT).is_empty());
}

#[test]
fn a_consumer_at_its_limit_gets_nothing_that_a_rollup_has_replaced() {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"],"allow_rollup_hdrs":true"#);
    client.add_consumer("S", "C", r#""ack_policy":"explicit","max_ack_pending":1"#);
    client.pull("S", "C", "3");
    fill(&mut client, "s", 2);
    client.request("s", &["Nats-Rollup: sub"], b"3");
    assert_eq!(payloads(&[client.next(), client.next()]), ["1", "3"]);
}
