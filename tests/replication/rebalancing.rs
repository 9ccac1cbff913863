//! A cluster that grows evens out its servers, on request or by itself.

use super::client::{Client, EMPTY, list, text};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::ledger::Ledger;
use crate::trunkline;
use serde_json::{Value, json};
use std::time::Duration;
use std::{fs, thread};

const REBALANCE: &str = "META.REBALANCE";
const STREAMS: usize = 20;

/// Three servers with streams of unequal size, and then a fourth and a fifth one.
fn grown(jetstream: &str, tags: [&str; 5], fields: &Value) -> (Cluster, Ledger) {
    let mut cluster = Cluster::plan(trunkline(), 3);
    for (index, tag) in tags.into_iter().enumerate() {
        if index == 3 {
            cluster.start_all();
            fill(&mut cluster.client(), fields);
        }
        if index >= 3 {
            cluster.add(trunkline());
        }
        cluster[index].jetstream = Some(jetstream.to_owned());
        cluster[index].lines = format!("server_tags: [{tag:?}]");
    }
    let ledger = Ledger::begin(&cluster, "LEDGER", 10);
    cluster.start_all();
    let has_all = |plan: &Value| list(&plan["servers"]).len() == 5;
    cluster.admin().until(REBALANCE, EMPTY, has_all);
    (cluster, ledger)
}

fn fill(client: &mut Client, fields: &Value) {
    for number in 0..STREAMS {
        client.add_stream(&format!("S{number}"), fields.clone());
        for _ in 0..=number % 4 {
            client.store(&format!("S{number}.a"), &[], &"x".repeat(200_000));
        }
    }
}

fn is_over(plan: &Value) -> bool {
    plan["running"] == false && plan["waiting_for"].is_null()
}

/// Asks the servers themselves, and not the planner.
#[track_caller]
fn assert_even(cluster: &Cluster) {
    let mut bytes = [0; 5];
    let mut leads = [0; 5];
    for number in 0..STREAMS {
        let name = format!("S{number}");
        for server in cluster.settled(&name, 3) {
            cluster[server].await_replica(&name, 1 + number as u64 % 4);
            bytes[server] += 1 + number % 4;
        }
        leads[cluster.leader(&name)] += 1;
    }
    assert!(bytes.iter().all(|it| (24..=36).contains(it)), "{bytes:?}");
    assert!(leads.iter().all(|it| (2..=6).contains(it)), "{leads:?}");
}

#[test]
fn a_request_shows_the_plan_and_runs_it_once() {
    let (mut cluster, mut ledger) = grown("peer_timeout: 2", ["any"; 5], &json!({}));
    let mut admin = cluster[0].admin();
    let plan = admin.until(REBALANCE, EMPTY, |it| list(&it["moves"]).len() > STREAMS);
    assert!(is_over(&plan) && plan["paused"].is_null(), "{plan}");
    admin.rejected(REBALANCE, json!({"go": true}), 10025);

    cluster[4].stop("INT");
    let _repeats = Repeats::allow();
    let plan = admin.until(REBALANCE, EMPTY, |it| {
        it["paused"] == r#"server "s4" is down"#
    });
    assert_eq!(plan["done"], false);
    for mut asking in [cluster[1].admin(), cluster[2].admin()] {
        let plan = asking.must(REBALANCE, json!({"run": true}));
        assert_eq!(plan["running"], true);
    }
    ledger.store(&cluster, 100);
    assert_eq!(cluster[3].page("/jsz")["streams"], 0);

    cluster.start_all();
    eventually("the run ends", || {
        ledger.store(&cluster, 10);
        let plan = admin.must(REBALANCE, EMPTY);
        require(is_over(&plan), plan)
    });
    assert_even(&cluster);
    ledger.verify(&cluster, 3);
    let logs: String = cluster.members.iter().map(|it| it.log()).collect();
    assert_eq!(logs.matches("Rebalancing started").count(), 1);
}

#[test]
fn expensive_a_hanging_move_does_not_hold_up_the_other_servers() {
    let (cluster, ledger) = grown("peer_timeout: 2", ["any"; 5], &json!({}));
    // A file in the place of the streams' directory lets no replica begin on the last server.
    let account = cluster[4].store().join("jetstream/$G");
    fs::create_dir_all(&account).expect("the store is writable");
    fs::write(account.join("streams"), "").expect("it has no streams yet");

    let _repeats = Repeats::allow();
    let mut admin = cluster.admin();
    admin.must(REBALANCE, json!({"run": true}));
    let has_logged = |text| {
        let logs: String = cluster.members.iter().map(|it| it.log()).collect();
        require(logs.contains(text), "no such line")
    };
    // A run waits for fifteen peer timeouts.
    thread::sleep(Duration::from_secs(30));
    eventually("the run ends", || has_logged("Rebalancing ended while"));

    let plan = admin.must(REBALANCE, EMPTY);
    assert!(
        plan["done"] == false && plan["waiting_for"].is_array(),
        "{plan}"
    );
    let taken = cluster[3].page("/jsz")["streams"].as_u64();
    assert!(taken >= Some(8), "{taken:?}: {plan}");

    fs::remove_file(account.join("streams")).expect("it was written");
    admin.until(REBALANCE, EMPTY, is_over);
    ledger.verify(&cluster, 3);
}

#[test]
fn expensive_a_cluster_rebalances_by_itself_and_comes_to_rest() {
    let (cluster, ledger) = grown("rebalance: true, peer_timeout: 2", ["any"; 5], &json!({}));
    let _repeats = Repeats::allow();
    eventually("a run ends", || {
        let logs: String = cluster.members.iter().map(|it| it.log()).collect();
        require(
            logs.contains("Rebalancing found no further useful move"),
            "no end",
        )
    });
    assert_even(&cluster);
    assert!(is_over(&cluster.admin().must(REBALANCE, EMPTY)));
    ledger.verify(&cluster, 3);
}

#[test]
fn a_plan_obeys_placement_and_zones() {
    let zones = ["az:a", "az:b", "az:c", "az:a", "az:d"];
    let fields = json!({"placement": {"tags": ["!az:d"]}});
    let (cluster, _) = grown(r#"unique_tag: "az:""#, zones, &fields);
    let is_replica = |it: &&Value| it["kind"] == "replica" && it["stream"] != "LEDGER";
    let is_full = |plan: &Value| list(&plan["moves"]).iter().filter(is_replica).count() >= 6;
    let plan = cluster.admin().until(REBALANCE, EMPTY, is_full);
    for one in list(&plan["moves"]).iter().filter(is_replica) {
        assert_eq!(
            [text(&one["from"]), text(&one["to"])],
            ["s0", "s3"],
            "{one}"
        );
    }
}

#[test]
fn a_plan_leaves_space_for_what_streams_have_reserved() {
    let fields = json!({"max_bytes": 1_000_000});
    let tags = ["any", "any", "any", "any", "last"];
    let (cluster, _) = grown("max_file_store: 30000000", tags, &fields);
    // Rebalancing fills a server to 24 MB at most.
    let pinned =
        json!({"num_replicas": 1, "max_bytes": 20_500_000, "placement": {"tags": ["last"]}});
    cluster.client().add_stream("PINNED", pinned);
    let is_for_it =
        |it: &&Value| it["kind"] == "replica" && it["to"] == "s4" && it["stream"] != "LEDGER";
    let count = |plan: &Value| list(&plan["moves"]).iter().filter(is_for_it).count();
    cluster.admin().until(REBALANCE, EMPTY, |it| {
        it["paused"].is_null() && count(it) == 3
    });
}

#[test]
fn a_plan_leaves_space_in_the_memory_of_a_server() {
    let (mut cluster, _) = grown("", ["any"; 5], &json!({}));
    cluster[4].jetstream = Some("max_asset_memory: 1".to_owned());
    cluster[4].stop("INT");
    cluster.start_all();
    let gets_some = |plan: &Value, server| list(&plan["moves"]).iter().any(|it| it["to"] == server);
    let plan = cluster.admin().until(REBALANCE, EMPTY, |it| {
        it["paused"].is_null() && gets_some(it, "s3") && !gets_some(it, "s4")
    });
    assert!(list(&plan["uneven"]).contains(&json!("s4")), "{plan}");
}
