//! Mirrors, sources and backups of replicated streams.

use super::client::{EMPTY, payload, sequences};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::Cluster;
use crate::support::ledger::Ledger;
use serde_json::json;
use std::time::Duration;

on_both_brands!(
    expensive_copies_outlast_failovers_of_both_sides,
    a_backup_is_restored_with_three_replicas
);

fn expensive_copies_outlast_failovers_of_both_sides(launch: Launch) {
    // Each start of an encrypted replica begins new segments.
    let mut cluster = Cluster::start_with(launch, 3, |_, member| {
        member.jetstream = Some("key: sesame".to_owned())
    });
    let mut ledger = Ledger::begin(&cluster, "O", 100);
    let mut client = cluster.client();
    client.add_stream("M", json!({"subjects": [], "mirror": {"name": "O"}}));
    client.add_stream("S", json!({"subjects": [], "sources": [{"name": "O"}]}));
    let info = client.until("STREAM.INFO.O", EMPTY, |it| it["alternates"].is_array());
    let alternates = info["alternates"].as_array().into_iter().flatten();
    let mut names: Vec<_> = alternates.map(|it| it["name"].as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, [Some("M"), Some("O")]);
    ledger.under_load(&mut cluster, |cluster, load| {
        for stream in ["O", "M", "S"] {
            load.await_progress();
            cluster.fail_over(stream);
            cluster.start_all();
            cluster.await_health();
        }
    });
    ledger.verify(&cluster, 3);
    let mut client = cluster.client();
    let state = client.info("O")["state"].take();
    let count = &state["messages"];
    let last = &state["last_seq"];
    let mirror = client.until("STREAM.INFO.M", EMPTY, |it| {
        it["state"]["last_seq"] == *last
    });
    let source = client.until("STREAM.INFO.S", EMPTY, |it| {
        it["sources"][0]["seq"] == *last
    });
    assert_eq!(
        [&mirror["state"]["messages"], &source["state"]["messages"]],
        [count; 2]
    );
}

fn a_backup_is_restored_with_three_replicas(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 20);
    let mut client = cluster.client();
    client.add_consumer("S", "C", json!({}));
    let deliveries = client.fetch("S", "C", 3);
    client.ack(&deliveries);
    client.listen("backup");
    let answer = client.must("STREAM.SNAPSHOT.S", json!({"deliver_subject": "backup"}));
    let archive = client
        .hear(Duration::from_secs(30))
        .expect("the only chunk");
    client.must("STREAM.DELETE.S", EMPTY);

    let request = json!({"config": answer["config"], "state": answer["state"]});
    let mut restore = |archive: &[u8]| {
        let begun = client.insist("STREAM.RESTORE.S", request.clone());
        let subject = begun["deliver_subject"].as_str().expect("a subject");
        let first = client.request_with_bytes(subject, archive);
        if first.body.is_empty() {
            client.request_with_bytes(subject, b"")
        } else {
            first
        }
    };
    // In a cluster of nats-servers, a restore that has failed keeps the name in use.
    if cluster.is_trunkline() {
        let failure = restore(&archive.body[..archive.body.len() - 1]);
        assert_eq!(
            failure.json()["error"]["err_code"],
            10062,
            "{}",
            payload(&failure)
        );
    }
    assert_eq!(restore(&archive.body).json()["state"]["messages"], 20);
    cluster.settled("S", 3);
    cluster.fail_over("S");
    assert_eq!(sequences(&cluster.client().fetch("S", "C", 1)), [4]);
    ledger.store(&cluster, 5);
    let _repeats = Repeats::allow();
    cluster.start_all();
    ledger.verify(&cluster, 3);
}
