//! The store of an account with four session stores.
//!
//! `tests/store/mqtt-stores.tar.gz` is such a store. `WRITE_STORE=DIR` writes it into `DIR` anew.

use super::scene::{connect, describe, subscriber};
use super::{Brokers, features_of, store_command, tar};
use crate::migration::{LATEST, nats, trunkline};
use crate::mqtt::device::{PUBACK, QOS_1, RETAIN};
use crate::support::cluster::{eventually, require};
use std::net::SocketAddr;
use std::path::Path;

const SAMPLE: &str = "mqtt-stores.tar.gz";
/// Each of the four stores has some.
const TOPICS: usize = 16;

fn spread_brokers(size: usize, more: &str) -> Brokers {
    let mut ours = Brokers::plan(trunkline(), size);
    for member in &mut ours.cluster.members {
        member.lines = member
            .lines
            .replace('}', &format!(", session_stores: 4{more} }}"));
    }
    ours
}

/// One session has all messages in its queue. Another one has acknowledged those of the even
/// topics.
fn filled() -> Brokers {
    let mut ours = spread_brokers(1, "");
    let address = ours.start();
    subscriber(address, "away", &[("t/+", 1)]).leave();
    let mut busy = subscriber(address, "busy", &[("t/+", 1)]);
    let mut sender = connect(address, "");
    for number in 0..TOPICS {
        sender.publish(QOS_1 | RETAIN, &format!("t/{number}"), "x");
        let id = busy.peek().id;
        if number % 2 == 0 {
            busy.send(PUBACK, &id.to_be_bytes());
        }
    }
    busy.unsubscribe("none");
    busy.leave();
    ours.cluster.stop_all("INT");
    ours
}

fn assert_filled(address: SocketAddr) {
    let all = |step, end: &str| {
        Vec::from_iter(
            (step - 1..TOPICS)
                .step_by(step)
                .map(|it| format!("t/{it} x 1{end}")),
        )
    };
    for (mut device, mut expected) in [
        (connect(address, "away"), all(1, "")),
        (connect(address, "busy"), all(2, "")),
        (subscriber(address, "", &[("t/+", 1)]), all(1, " retained")),
    ] {
        let mut found = Vec::from_iter(expected.iter().map(|_| describe(&device.take())));
        found.sort();
        expected.sort();
        assert_eq!(found, expected);
        device.unsubscribe("none");
    }
}

#[test]
fn an_export_merges_the_session_stores() {
    let ours = filled();
    let theirs = Brokers::plan(nats(LATEST), 1);
    let report = store_command(&["export"], &[ours.store(), theirs.store()], 0);
    assert!(
        !report.contains("LEFT BEHIND") && !report.contains("keeper_"),
        "{report}"
    );
    let mut again = Brokers::plan(trunkline(), 1);
    store_command(&["import"], &[theirs.store(), again.store()], 0);
    assert_filled(again.start());
}

#[test]
fn a_store_with_several_session_stores_is_read_and_not_downgraded() {
    let mut folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
    if let Some(wanted) = std::env::var_os("WRITE_STORE") {
        folder = wanted.into();
        tar(
            "-czf",
            &folder.join(SAMPLE),
            filled().store(),
            &["jetstream"],
        );
    }
    // The number of stores is in the store, and not in this configuration.
    let mut ours = Brokers::plan(trunkline(), 1);
    tar("-xzf", &folder.join(SAMPLE), ours.store(), &[]);
    let report = store_command(&["check"], &[ours.store()], 0);
    assert!(report.contains("streams: 4, damaged: 0"), "{report}");
    let report = store_command(&["downgrade"], &[ours.store()], 2);
    assert!(report.contains("several MQTT session stores"), "{report}");
    assert_eq!(
        features_of(ours.store()),
        ["mqtt-sessions", "mqtt-stores", "wal"]
    );
    assert_filled(ours.start());
}

#[test]
fn each_server_of_a_cluster_gets_the_feature_also_without_such_a_stream() {
    let mut ours = spread_brokers(3, ", stream_replicas: 1");
    for member in &mut ours.cluster.members {
        // Two streams leave one server out.
        member.lines = member
            .lines
            .replace("session_stores: 4", "session_stores: 2");
    }
    let _device = connect(ours.start(), "d");
    for member in &ours.cluster.members {
        eventually("earlier releases refuse its store", || {
            let features = features_of(member.store());
            require(
                features.iter().any(|it| it == "mqtt-stores"),
                features.join(" "),
            )
        });
    }
}
