//! Restores into another kind of stream or server than most backups come from.

use super::backups::{back_up, restore};
use super::{PATIENCE, await_info, start, store_numbers};
use crate::support::Launch;
use serde_json::json;
use std::time::Duration;

on_both_servers!(a_memory_stream_comes_back_with_its_durables);

fn a_memory_stream_comes_back_with_its_durables(launch: Launch) {
    let (_server, mut client) = start(launch, json!({}));
    store_numbers(&mut client, "o.a", 0..5, 0);
    for name in ["C", "D", "E"] {
        client.add_consumer("O", name, r#""ack_policy":"explicit""#);
    }
    let (mut request, archive) = back_up(&mut client, "O");
    client.must("STREAM.DELETE.O", "");
    request["config"]["storage"] = "memory".into();
    let answer = restore(&mut client, &request, &archive);
    assert_eq!(answer["state"]["messages"], 5, "{answer}");
    assert_eq!(client.fetch("O", "C", 5, PATIENCE).len(), 5);
}

/// nats-server accepts the request, and then refuses the archive.
#[test]
fn a_backup_with_three_replicas_is_restored_on_one_server() {
    let (mut server, mut client) = start(Launch::trunkline(2), json!({}));
    store_numbers(&mut client, "o.a", 0..5, 0);
    client.add_consumer("O", "C", r#""ack_policy":"explicit""#);
    let (mut request, archive) = back_up(&mut client, "O");
    client.must("STREAM.DELETE.O", "");
    request["config"]["num_replicas"] = 3.into();
    let answer = restore(&mut client, &request, &archive);
    assert_eq!(answer["state"]["messages"], 5, "{answer}");
    assert_eq!(client.store("o.a", b"next")["seq"], 6);
    assert_eq!(answer["config"]["num_replicas"], 1);
    server.restart("INT");
    assert_eq!(server.client().fetch("O", "C", 6, PATIENCE).len(), 6);
}

#[test]
fn a_restored_interest_stream_waits_for_its_workers() {
    const THRESHOLD: Duration = Duration::from_secs(3);
    let (mut server, mut client) = start(Launch::trunkline(2), json!({"retention": "interest"}));
    let fields = format!(
        r#""ack_policy":"explicit","inactive_threshold":{}"#,
        THRESHOLD.as_nanos()
    );
    client.add_consumer("O", "C", &fields);
    store_numbers(&mut client, "o.a", 0..100, 0);
    let (request, archive) = back_up(&mut client, "O");
    client.must("STREAM.DELETE.O", "");
    restore(&mut client, &request, &archive);

    // A pull consumer gets up to a second more.
    let beyond_threshold = THRESHOLD + Duration::from_secs(2);
    std::thread::sleep(beyond_threshold);
    server.restart("KILL");
    std::thread::sleep(beyond_threshold);
    let mut client = server.client();
    let jobs = client.fetch("O", "C", 100, PATIENCE);
    assert_eq!(jobs.len(), 100);

    // Its first use ends the wait.
    jobs.iter().for_each(|job| client.ack(job, "+ACK"));
    await_info(&mut client, "O", |info| {
        info["state"]["consumer_count"] == 0
    });
}
