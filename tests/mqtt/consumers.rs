//! A JetStream consumer on the stream of the MQTT clients hears of its messages.

use super::device::{Hello, QOS_1, RETAIN};
use super::{OURS, plain};
use crate::links::nodes::{Port, each};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;

const STREAM: &str = "$MQTT_keeper";

fn await_counts(api: &mut ApiClient, pending: u64, unacknowledged: u64) {
    eventually("the consumer has these counts", || {
        let info = api.consumer(STREAM, "c");
        let is_right = info["num_pending"] == pending && info["num_ack_pending"] == unacknowledged;
        require(is_right, info)
    });
}

#[test]
fn a_consumer_follows_the_retained_messages() {
    each(&OURS, |brand| {
        let node = plain(brand);
        let mut device = Hello::clean("lamp").at(&node);
        device.publish(QOS_1 | RETAIN, "a", "first");
        let mut api = ApiClient::join_at(node.address(Port::Client), "");
        api.add_consumer(
            STREAM,
            "c",
            r#""ack_policy":"explicit","ack_wait":600000000000"#,
        );
        api.pull(STREAM, "c", r#"{"batch":2}"#);
        assert_eq!(api.next().payload(), b"first");

        // A new message wakes the pull that waits, and the next one is counted.
        device.publish(QOS_1 | RETAIN, "b", "second");
        assert_eq!(api.next().payload(), b"second");
        device.publish(QOS_1 | RETAIN, "c", "third");
        await_counts(&mut api, 1, 2);

        // A removed message is neither pending nor waits for an ack.
        device.publish(QOS_1 | RETAIN, "a", "");
        device.publish(QOS_1 | RETAIN, "c", "");
        await_counts(&mut api, 0, 1);
    });
}
