//! Blocked keys and deferred messages outlast a stop and a kill.
//!
//! `WRITE_STORE=DIR` writes the sample `tests/store/key-order.tar.gz` into `DIR` anew.

use super::super::fetch_one;
use super::{expect, expect_numbers, publish, sequence_of, start};
use crate::support::Launch;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Command;

#[test]
fn keys_stay_blocked_over_a_restart() {
    for (signal, retention) in [("INT", "limits"), ("KILL", "interest")] {
        let (mut server, mut client) = start(json!({ "retention": retention }), json!({}));
        publish(&mut client, "a.x a.y a.x b.x b.x c.x c.x");
        let first = expect(&mut client, &[1, 4, 6]);
        client.ack(&first[&1], "+ACK");
        let second = expect(&mut client, &[2]);
        // This key is free, and its next message is not delivered yet.
        client.ack(&first[&6], "+ACK");

        server.restart(signal);
        let mut client = server.client();
        expect(&mut client, &[7]);
        expect_numbers(&mut client, [2, 2, 3], [1, 7]);
        client.ack(&second[&2], "+ACK");
        client.ack(&first[&4], "-NAK");
        expect(&mut client, &[3, 4]);
    }
}

/// The worker does not wait for a confirmation of its ack. The next delivery shows that it is
/// durable.
#[test]
fn a_kill_right_after_a_delivery_brings_no_earlier_message_back() {
    let (mut server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.x a.x a.x a.x");
    let mut held = fetch_one(&mut client);
    for sequence in 2..=4 {
        client.send(&held.reply, "", &[], b"+ACK");
        let next = fetch_one(&mut client);
        server.restart("KILL");
        assert_eq!(sequence_of(&next), sequence);
        client = server.client();
        client.ack(&held, "-NAK");
        expect(&mut client, &[]);
        let left = 5 - sequence;
        expect_numbers(&mut client, [left, left, 1], [sequence - 1, sequence]);
        held = next;
    }
}

#[test]
fn a_store_with_such_a_consumer_is_not_downgraded() {
    let (mut server, _client) = start(json!({}), json!({}));
    let store = server.store().to_string_lossy().into_owned();
    let downgrade = || {
        let launch = Launch::trunkline(1).flags(["store", "downgrade", &store]);
        launch.command().output().expect("the program runs")
    };
    server.stop("KILL");
    let rejection = downgrade();
    assert!(!rejection.status.success(), "{rejection:?}");
    let is_named = format!("{rejection:?}").contains("trunkline.order_by");
    assert!(is_named, "{rejection:?}");
    let format = server.store().join("jetstream/trunkline");
    let features = std::fs::read_to_string(&format)
        .unwrap()
        .replace("-written\n", "");
    std::fs::write(&format, features.replace("+written\n", "") + "+written\n").unwrap();
    let launch = Launch::trunkline(1).flags(["store", "downgrade", &store, "--to", "0.4"]);
    assert!(launch.command().output().unwrap().status.success());
    let features = std::fs::read_to_string(&format).unwrap();
    assert!(
        features.contains("+wal") && !features.contains("+written"),
        "{features}"
    );

    server.start_again();
    server.client().must("CONSUMER.DELETE.S.C", "");
    server.stop("INT");
    let output = downgrade();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn the_sample_store_has_its_deferred_messages() {
    let (mut server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.y b.x b.x a.x c.x");
    for message in expect(&mut client, &[1, 3, 6]).values() {
        client.ack(message, "+ACK");
    }
    expect_numbers(&mut client, [3, 3, 0], [1, 6]);
    server.stop("INT");
    let written = std::env::var_os("WRITE_STORE").map(PathBuf::from);
    let usual = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
    let sample = written.as_ref().unwrap_or(&usual).join("key-order.tar.gz");
    let tar = |mode: &str| {
        let mut tar = Command::new("tar");
        tar.arg(mode).arg(&sample).arg("-C").arg(server.store());
        assert!(tar.arg("jetstream").status().expect("tar runs").success());
    };
    if written.is_some() {
        tar("-czf");
    }
    std::fs::remove_dir_all(server.store().join("jetstream")).expect("it is ours");
    tar("-xzf");
    server.start_again();
    let mut client = server.client();
    expect_numbers(&mut client, [3, 3, 0], [1, 6]);
    let second = expect(&mut client, &[2, 4]);
    client.ack(&second[&2], "+ACK");
    expect(&mut client, &[5]);
}
