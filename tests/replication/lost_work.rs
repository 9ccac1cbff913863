//! The counts of lost work outlast their leader, and a restart of all servers.

use super::repeats::Repeats;
use super::samples::{pack, sample_of};
use crate::support::cluster::{Cluster, eventually, require};
use crate::trunkline;
use serde_json::json;
use std::path::Path;

/// A work queue with three replicas displaces 25 of 30 jobs.
fn lose_jobs() -> Cluster {
    let cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"retention": "workqueue", "max_msgs": 5}));
    client.add_consumer("S", "work", json!({}));
    for _ in 0..30 {
        client.store("S.a", &[], "job");
    }
    await_counts(&cluster);
    cluster
}

fn await_counts(cluster: &Cluster) {
    eventually("the leader has the counts", || {
        let page =
            cluster[cluster.leader("S")].page("/jsz?accounts=1&streams=1&consumers=1&ledger=1");
        let stream = &page["account_details"][0]["stream_detail"][0];
        let ledgers = [&stream["ledger"], &stream["consumer_ledgers"]["work"]];
        let lost = ledgers.map(|ledger| &ledger["lost"][0]);
        let are_right = |it: &&serde_json::Value| it["cause"] == "max_msgs" && it["messages"] == 25;
        require(lost.iter().all(are_right), stream.clone())
    });
}

#[test]
fn the_counts_of_lost_work_outlast_their_leader() {
    let mut cluster = lose_jobs();
    let next = (cluster.leader("S") + 1) % 3;
    cluster.hand_over("S", next);
    await_counts(&cluster);

    let _repeats = Repeats::allow();
    cluster[next].stop("KILL");
    await_counts(&cluster);
}

/// `tests/store/11-lost-work.tar.gz` has the lost work of a stream and of a consumer.
/// `WRITE_STORE=DIR` writes it.
#[test]
fn stores_with_lost_work_are_read() {
    let _repeats = Repeats::allow();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut cluster = lose_jobs();
        cluster.stop_all("TERM");
        return pack(&cluster, &Path::new(&folder).join("11-lost-work.tar.gz"));
    }

    let mut cluster = sample_of("11-lost-work");
    cluster.start_all();
    await_counts(&cluster);
}
