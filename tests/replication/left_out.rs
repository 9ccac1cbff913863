//! A server comes too late for the founding of its cluster. Its streams are troubles until an
//! operator brings them back.

use super::client::EMPTY;
use super::files;
use super::founders::{order_founding, start_all_but_the_first, store_alone};
use super::repeats::Repeats;
use super::samples::store_command;
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::support::http;
use crate::support::ledger::Ledger;
use crate::trunkline;
use serde_json::json;
use std::process::Command;

/// Waits until the stream `S` is a critical trouble on a server, or is none.
#[track_caller]
fn await_alert(member: &Member, is_expected: bool) {
    eventually("the troubles are as expected", || {
        let page = http::get(member.server().monitor(), "/metrics").expect("a page");
        let is_it = |line: &str| {
            let labels = [
                r#"kind="stream_left_out""#,
                r#"level="critical""#,
                r#"stream_name="S""#,
            ];
            labels.iter().all(|label| line.contains(label))
        };
        let has_it = page.text().lines().any(is_it);
        require(has_it == is_expected, has_it)
    });
}

#[test]
fn a_stream_whose_name_was_taken_is_adopted_on_request() {
    let mut cluster = Cluster::plan(trunkline(), 3);
    store_alone(&mut cluster[0], 5);
    start_all_but_the_first(&mut cluster);
    order_founding(&cluster);
    cluster.await_health();
    let mut client = cluster.client();
    client.add_stream("S", json!({"num_replicas": 1}));
    cluster.start_all();
    await_alert(&cluster[0], true);
    assert!(cluster[0].log().contains("$JS.API.STREAM.ADOPT.S"));

    client.rejected("STREAM.ADOPT.OTHER", EMPTY, 10059);
    // The catalog's leader hears of the stream with a beat.
    let answer = client.until("STREAM.ADOPT.S", EMPTY, |it| {
        it["error"]["err_code"] != 10059
    });
    assert_eq!(answer["error"]["err_code"], 10130, "{answer}");
    client.must("STREAM.DELETE.S", EMPTY);
    client.add_stream("T", json!({"num_replicas": 1, "subjects": ["S.a"]}));
    client.rejected("STREAM.ADOPT.S", EMPTY, 10065);
    client.must("STREAM.DELETE.T", EMPTY);
    client.rejected("STREAM.INFO.S", EMPTY, 10059);

    assert_eq!(client.insist("STREAM.ADOPT.S", EMPTY)["success"], true);
    client.await_messages("S", 5);
    assert_eq!(client.store("S.a", &[], "the next"), 6);
    await_alert(&cluster[0], false);
}

#[test]
fn a_server_of_the_earlier_cluster_joins_with_its_streams_after_a_detach() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let ledger = Ledger::begin(&cluster, "S", 10);
    cluster[0].await_replica("S", 10);
    cluster.stop_all("INT");
    files::wipe(cluster[1].store());
    files::wipe(cluster[2].store());
    start_all_but_the_first(&mut cluster);
    order_founding(&cluster);
    cluster[0].start();
    await_alert(&cluster[0], true);
    assert!(cluster[0].log().contains("trunkline store detach"));

    cluster[0].stop("INT");
    let mut detach = Command::new(env!("CARGO_BIN_EXE_trunkline"));
    let output = detach.args(["store", "detach"]).arg(cluster[0].store());
    let output = output.output().expect("the command runs");
    assert!(output.status.success(), "{output:?}");
    let _repeats = Repeats::allow();
    cluster.start_all();
    ledger.verify(&cluster, 1);
    await_alert(&cluster[0], false);
}

/// As after a migration, each server has had a stream `S`. The copies that are left out are the
/// younger ones, and the replicas are beside them.
fn cluster_with_copies_beside_its_replicas() -> Cluster {
    let mut cluster = Cluster::plan(trunkline(), 3);
    for (index, count) in [5, 2, 2].into_iter().enumerate() {
        store_alone(&mut cluster[index], count);
    }
    cluster.start_all();
    cluster.catalog_leader();
    let mut client = cluster.client();
    client.await_messages("S", 5);
    client.update("S", json!({"num_replicas": 3}));
    cluster.settled("S", 3);
    assert_eq!(client.store("S.a", &[], "replicated"), 6);
    for member in &cluster.members {
        member.await_replica("S", 6);
    }
    cluster.stop_all("INT");
    cluster
}

#[test]
fn at_a_start_a_copy_that_was_left_out_gives_way_to_the_replica() {
    let mut cluster = cluster_with_copies_beside_its_replicas();
    // They are a majority only with their replicas.
    start_all_but_the_first(&mut cluster);
    let _repeats = Repeats::allow();
    cluster[1].client().await_messages("S", 6);
}

#[test]
fn a_detach_keeps_the_replica_and_not_the_copy_that_was_left_out() {
    let mut cluster = cluster_with_copies_beside_its_replicas();
    let member = &mut cluster[1];
    let (code, report) = store_command("detach", member.store());
    assert!(code == Some(0) && report.contains("set aside"), "{report}");
    member.routes.clear();
    member.start();
    assert_eq!(member.client().info("S")["state"]["messages"], 6);
}
