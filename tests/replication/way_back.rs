//! From a cluster of Trunkline to one of nats-servers, as the guide to migration describes it.

use super::client::{payload, sequences};
use super::repeats::Repeats;
use crate::support::Folder;
use crate::support::cluster::{Cluster, Member, PATIENCE, eventually, require};
use crate::{nats_server, trunkline};
use serde_json::json;
use std::process::Command;

/// Runs `trunkline`, which must succeed. Returns all that it says.
fn run(words: &[&str]) -> String {
    let mut program = Command::new(trunkline().command().get_program());
    let output = program.args(words).output().expect("the program runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

/// A stopped cluster with a stream and a consumer, and the server that has led them.
fn stopped_cluster() -> (Cluster, usize) {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_consumer("S", "C", json!({}));
    for body in ["first", "second", "third"] {
        client.store("S.a", &[], body);
    }
    let deliveries = client.fetch("S", "C", 1);
    client.ack(&deliveries);
    let leader = cluster.leader("S");
    cluster.stop_all("INT");
    (cluster, leader)
}

/// Converts the store of a server with the configuration of its cluster. Returns the report.
fn convert(member: &Member) -> String {
    let folder = Folder::create().expect("a folder");
    let config = folder.path().join("nats.conf");
    let store = member.store();
    let text = format!(
        "listen: \"127.0.0.1:-1\"\nserver_name: {}\njetstream {{ store_dir: {store:?} }}\n\
         cluster {{ name: C, listen: \"{route}\", routes: [\"nats://{route}\"] }}\n",
        member.name,
        route = member.route_address(),
    );
    std::fs::write(&config, text).expect("a file");
    run(&["store", "detach", &store.to_string_lossy()]);
    run(&["migrate", "--back", "-c", &config.to_string_lossy()])
}

#[test]
fn the_conversion_warns_that_a_cluster_would_delete_the_streams() {
    let (cluster, leader) = stopped_cluster();
    let report = convert(&cluster[leader]);
    for part in ["orphans", "this configuration has a cluster", "nats backup"] {
        assert!(report.contains(part), "{report}");
    }
}

#[test]
fn backups_bring_the_streams_into_a_cluster_of_nats_servers() {
    let (mut old, leader) = stopped_cluster();
    let alone = &mut old[leader];
    convert(alone);
    alone.launch = nats_server();
    alone.routes.clear();
    alone.start();
    let mut client = alone.client();
    client.listen("backup");
    let mut answer = client.must("STREAM.SNAPSHOT.S", json!({"deliver_subject": "backup"}));
    let archive = client.hear(PATIENCE).expect("the only chunk");

    let new = Cluster::start(nats_server(), 3);
    let _repeats = Repeats::allow();
    let mut client = new.client();
    answer["config"]["num_replicas"] = 3.into();
    let request = json!({"config": answer["config"], "state": answer["state"]});
    let begun = client.insist("STREAM.RESTORE.S", request);
    let subject = begun["deliver_subject"].as_str().expect("a subject");
    // nats-server answers before the other servers know of its subscription.
    eventually("the chunk is taken", || {
        let answer = client.request_with_bytes(subject, &archive.body);
        require(answer.status() != Some(503), "no responders")
    });
    let restored = client.request_with_bytes(subject, b"").json();
    assert_eq!(restored["state"]["messages"], 3, "{restored}");
    new.settled("S", 3);
    new.consumer_leader("S", "C");
    let deliveries = client.fetch("S", "C", 2);
    assert_eq!(sequences(&deliveries), [2, 3]);
    assert_eq!(payload(&deliveries[0]), "second");
}
