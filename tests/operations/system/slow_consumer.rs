//! The event about a slow consumer: nats-server's event, with the subject and the subscription,
//! which nats-server omits.

use crate::operations::system::stage::{Stage, TEST_TIMEOUT};
use crate::support::{Launch, RawClient, wait_until};
use serde_json::Value;

const ROUNDS_MAX: usize = 4000;

/// The `DISCONNECT` event of the client with that name.
fn end_of(stage: &mut Stage, name: &str) -> Value {
    let mut event = Value::Null;
    let found = wait_until(TEST_TIMEOUT, || {
        let Ok(message) = stage.watcher.message() else {
            return false;
        };
        event = serde_json::from_slice(&message.body).expect("valid JSON");
        message.subject == "$SYS.ACCOUNT.A.DISCONNECT" && event["client"]["name"] == name
    });
    assert!(found, "{event}");
    event
}

fn publish(publisher: &mut RawClient, subject: &str) {
    let mut round = Vec::new();
    for _ in 0..64 {
        round.extend_from_slice(format!("PUB {subject} 16384\r\n").as_bytes());
        round.resize(round.len() + 16_384, b'.');
        round.extend_from_slice(b"\r\n");
    }
    publisher.send(&round).expect("the server reads");
    publisher.sync().expect("the server answers");
}

#[test]
fn the_event_names_the_subject_and_the_subscription() {
    for shards in [1, 2] {
        let mut stage = Stage::set(Launch::trunkline(shards).config_line("max_pending: 1MB"));
        stage
            .watcher
            .send(b"SUB $SYS.ACCOUNT.*.DISCONNECT 1\r\n")
            .expect("the server reads");
        stage.watcher.sync().expect("the server answers");
        drop(stage.join("a2+"));
        let plain = end_of(&mut stage, "a2");
        assert_eq!(plain["reason"], "Client Closed");
        assert_eq!(plain.get("slow_consumer"), None, "{plain}");

        let mut slow = stage.join("a");
        slow.send(b"SUB quiet 1\r\nSUB loud.* workers 77\r\n")
            .expect("the server reads");
        slow.sync().expect("the server answers");
        let mut publisher = stage.join("a2");
        let mut rounds = 0;
        while !stage.server.log().contains("Did not keep up") {
            assert!(rounds < ROUNDS_MAX, "no consumer is slow");
            publish(&mut publisher, "loud.b");
            rounds += 1;
        }
        let event = end_of(&mut stage, "a");
        assert_eq!(event["reason"], "Slow Consumer (Pending Bytes)");
        let told = &event["slow_consumer"];
        assert_eq!(told["subject"], "loud.b", "{event}");
        assert_eq!(told["subscription"], "loud.*", "{event}");
        assert_eq!(told["sid"], "77", "{event}");
        assert_eq!(told["queue"], "workers", "{event}");
        assert_eq!(told["percent"], 100, "{event}");
        assert!(
            told["pending_bytes"].as_u64() > Some(1 << 20),
            "above the limit: {event}"
        );
    }
}
