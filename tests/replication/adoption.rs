//! A single server joins a cluster and keeps its streams. nats-server deletes them.

use super::client::{EMPTY, payload, sequences};
use super::files;
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::ledger::Ledger;
use crate::trunkline;
use serde_json::json;
use std::path::Path;

#[test]
fn a_store_of_format_1_becomes_r3() {
    let mut cluster = Cluster::plan(trunkline(), 3);
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store/1");
    files::copy(&sample, cluster[2].store());
    cluster.start_all();
    let mut client = cluster.client();
    let _repeats = Repeats::allow();
    for name in ["ORDERS", "KV"] {
        assert_eq!(cluster.settled(name, 1), [2]);
        client.update(name, json!({"num_replicas": 3}));
        cluster.settled(name, 3);
    }

    cluster[2].stop("KILL");
    assert_eq!(client.get("ORDERS", json!({"seq": 2})), "second");
    assert_eq!(client.get("KV", json!({"last_by_subj": "kv.one"})), "1");
    assert_eq!(client.await_messages("ORDERS", 2)["first_seq"], 2);
    let reader = client.consumer("ORDERS", "reader");
    assert_eq!(reader["ack_floor"]["stream_seq"], 2, "{reader}");
    assert_eq!(reader["num_ack_pending"], 1, "{reader}");
    assert_eq!(client.store("orders.c", &[], "fourth"), 4);
    cluster.start_all();
    cluster[2].await_replica("ORDERS", 3);
}

/// One of its streams has a name that the cluster uses already.
#[test]
fn a_server_brings_its_streams_to_a_running_cluster() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let taken = Ledger::begin(&cluster, "TAKEN", 10);
    let newcomer = cluster.add(trunkline());
    let routes = std::mem::take(&mut newcomer.routes);
    newcomer.start();
    let mut client = newcomer.client();
    for name in ["OWN", "TAKEN"] {
        client.add_stream(name, json!({"num_replicas": 1}));
        client.store(
            &format!("{name}.a"),
            &[],
            &format!("{name} of the newcomer"),
        );
    }
    client.add_consumer("OWN", "C", json!({}));
    let _repeats = Repeats::allow();
    newcomer.stop("INT");
    newcomer.routes = routes;

    cluster.start_all();
    assert_eq!(cluster.settled("OWN", 1), [3]);
    let mut client = cluster.client();
    let deliveries = client.fetch("OWN", "C", 1);
    assert_eq!(sequences(&deliveries), [1]);
    assert_eq!(payload(&deliveries[0]), "OWN of the newcomer");
    super::mistakes::await_warning(&[&cluster], &["TAKEN"]);
    taken.verify(&cluster, 3);
    client.must("STREAM.DELETE.TAKEN", EMPTY);
    cluster[3].stop("INT");
    assert!(files::contains(cluster[3].store(), "TAKEN of the newcomer"));

    // The deleted stream does not come back with the newcomer's messages.
    cluster.start_all();
    cluster[3].await_health();
    cluster.client().rejected("STREAM.INFO.TAKEN", EMPTY, 10059);
}

/// Each server has a copy, as after a migration. The first two could form a cluster alone.
#[test]
fn the_newest_copy_is_adopted_though_its_server_comes_last() {
    let mut cluster = Cluster::plan(trunkline(), 3);
    let _repeats = Repeats::allow();
    for (member, count) in cluster.members.iter_mut().zip([2, 1, 5]) {
        let routes = std::mem::take(&mut member.routes);
        member.start();
        let mut client = member.client();
        client.add_stream("S", json!({"num_replicas": 1}));
        for _ in 0..count {
            client.store("S.a", &[], "a message");
        }
        member.stop("INT");
        member.routes = routes;
    }
    cluster[0].start();
    cluster[1].start();
    eventually("the adoption waits", || {
        let logs = cluster[0].log() + &cluster[1].log();
        require(logs.contains("Streams are adopted when"), logs)
    });

    cluster.start_all();
    assert_eq!(cluster.settled("S", 1), [2]);
    assert_eq!(cluster.client().store("S.a", &[], "the next"), 6);
    let warning = "This copy ends at sequence 2, and the adopted one ended at 5";
    super::mistakes::await_warning(&[&cluster], &[warning]);
}
