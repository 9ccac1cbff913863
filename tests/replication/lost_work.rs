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

/// The mirror M is empty, and was down while its origin removed the first 25 of 30 messages.
fn outrun_an_empty_mirror() -> Cluster {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("O", json!({"max_msgs": 5}));
    client.add_stream(
        "M",
        json!({"subjects": [], "num_replicas": 1, "mirror": {"name": "O"}}),
    );
    eventually("the mirror has met its origin", || {
        let mirror = client.info("M")["mirror"].take();
        require(mirror["active"].as_i64() >= Some(0), mirror)
    });

    let stopped = cluster.leader("M");
    cluster.hand_over("O", (stopped + 1) % 3);
    cluster[stopped].stop("TERM");
    let mut client = cluster.client();
    for _ in 0..30 {
        client.store("O.a", &[], "job");
    }
    cluster
}

fn start_and_await_skipped(mut cluster: Cluster) {
    cluster.start_all();
    eventually("the mirror tells of its loss", || {
        let page = cluster[cluster.leader("M")].page("/dashboard/list?of=troubles&fresh=1");
        require(page["rows"][0]["lost"] == 25, page)
    });
}

#[test]
fn an_empty_mirror_reports_what_it_has_missed_during_a_restart() {
    let _repeats = Repeats::allow();
    start_and_await_skipped(outrun_an_empty_mirror());
}

/// In `tests/store/11-empty-mirror.tar.gz`, a mirror expects its origin's first message.
#[test]
fn stores_with_an_empty_mirror_are_read() {
    let _repeats = Repeats::allow();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut cluster = outrun_an_empty_mirror();
        cluster.stop_all("TERM");
        return pack(&cluster, &Path::new(&folder).join("11-empty-mirror.tar.gz"));
    }
    start_and_await_skipped(sample_of("11-empty-mirror"));
}
