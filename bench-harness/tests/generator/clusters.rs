//! Runs, comparisons and trials with clusters of real servers, and small sizes.

use crate::command::{ran, ran_line, rejection, result};
use bench_harness::load::Credentials;
use bench_harness::record::Trials;
use bench_harness::server::{Cluster, RunningServer, ServerTable, Topology};
use bench_harness::{Comparison, Record};
use std::fs;
use std::sync::atomic::AtomicBool;

fn addresses(servers: &[RunningServer]) -> String {
    let addresses = servers.iter().map(|server| server.address.to_string());
    addresses.collect::<Vec<_>>().join(",")
}

#[test]
fn clusters_are_compared_in_routed_scenarios() {
    let (comparison, text): (Comparison, _) = result(
        "compare --against nats-server --cluster 3 --pairs 1 --at saturation --duration 50ms \
         --warm-up 0 --scenarios queue-4,ping-pong-64",
    );
    assert!(text.contains("nats-server, a cluster of 3"), "{text}");
    assert_eq!(comparison.cases.len(), 2, "{text}");
    for case in &comparison.cases {
        assert!(case.ratios["nats-server"].server_ns_per_message.is_some());
        for record in &case.rounds[0].records {
            assert_eq!(record.server.others.len(), 2);
            assert!(record.delivered.messages > 0, "{text}");
        }
    }
}

#[test]
fn messages_cross_a_leaf_node_and_a_gateway() {
    for (option, topology) in [("--leaf", Topology::Leaf), ("--gateway", Topology::Gateway)] {
        let (comparison, text): (Comparison, _) = result(&format!(
            "compare --against nats-server {option} --pairs 1 --at saturation --duration 50ms \
             --warm-up 0 --scenarios ping-pong-64"
        ));
        let records = &comparison.cases[0].rounds[0].records;
        assert_eq!(records.len(), 2, "{text}");
        for record in records {
            assert_eq!(record.server.topology, topology);
            assert!(record.delivered.messages > 0, "{text}");
        }
    }
}

#[test]
fn idle_leaf_nodes_return_to_a_restarted_hub() {
    let (trials, text): (Trials, _) =
        result("leaves --against nats-server --leaves 100 --warm-up 0 --duration 50ms --pairs 1");
    assert!(text.contains("100 idle leaf nodes"), "{text}");
    assert!(trials.ratios["nats-server"].contains_key("back_ns"));
}

#[test]
fn a_leaf_node_returns_after_an_outage_of_its_hub() {
    let (trials, text): (Trials, _) =
        result("outage --against nats-server --duration 100ms --pairs 1");
    assert!(text.contains("A leaf node and its hub"), "{text}");
    assert!(trials.ratios["nats-server"].contains_key("back_ns"));
}

#[test]
fn a_report_names_a_cluster_once_although_its_ports_change() {
    let directory = tempfile::tempdir().unwrap();
    let files = ["one.json", "two.json"].map(|name| {
        let json = ran_line("run --start nats-server --cluster 2 --messages 10 --warm-up 0").out;
        let path = directory.path().join(name);
        fs::write(&path, json).unwrap();
        path.display().to_string()
    });
    let report = ran(&["report", &files[0], &files[1]]);
    let named = report.out.matches(", a cluster of 2").count();
    assert_eq!(named, 1, "{report:?}");
}

#[test]
fn the_first_message_waits_until_all_subscriptions_have_crossed_the_route() {
    let (record, _): (Record, _) = result(
        "run --start trunkline --cluster 3 --subscribers 2 --subjects 10k --wildcards 0 \
         --pick uniform --messages 2000 --warm-up 0",
    );
    assert_eq!(record.delivered.messages, 4000);
}

#[test]
fn a_running_cluster_is_loaded_and_all_its_processes_are_measured() {
    let table = ServerTable::built_in();
    let server = table.named("nats-server").unwrap();
    let never = AtomicBool::new(false);
    let cluster = Cluster::start(server, 2, &[], &Credentials::default(), &never).unwrap();
    let list = addresses(&cluster.servers);
    let pids = cluster.pids();
    let (record, text): (Record, _) = result(&format!(
        "run --server {list} --request --messages 100 --warm-up 0"
    ));
    assert_eq!(record.delivered.messages, 100);
    assert!(record.server_cost.is_some());
    let processes = format!("(processes {}, {})", pids[0], pids[1]);
    assert!(text.contains(&processes), "{text}");
    let text = rejection(&format!("run --server {list} --pid {}", pids[0]));
    assert!(text.contains("one process for each address"), "{text}");
}

#[test]
fn servers_without_routes_are_rejected() {
    let table = ServerTable::built_in();
    let server = table.named("nats-server").unwrap();
    let servers = [(); 2].map(|()| RunningServer::start(server, &[]).unwrap());
    let text = rejection(&format!("run --server {}", addresses(&servers)));
    assert!(text.contains("Are they in the same cluster?"), "{text}");
}

#[test]
fn impossible_clusters_are_rejected() {
    for (line, reason) in [
        (
            "failover --against redis",
            "redis cannot be started as a cluster",
        ),
        (
            "run --server 127.0.0.1:1,redis://127.0.0.1:2",
            "only NATS servers",
        ),
        ("run --cluster 2", "--start"),
        ("failover --cluster 1", "2..=100"),
        ("compare --against nats-server --cluster 101", "1..=100"),
        ("run --replicas 3", "`replicas` needs `jetstream`"),
        ("run kv-put --replicas 6", "`replicas`"),
        (
            "run kv-put --replicas 3 --start trunkline --cluster 2",
            "too small for 3 replicas",
        ),
        (
            "compare --against redis-always --replicas 3",
            "cannot be started as a cluster",
        ),
        (
            "compare --against nats-server --replicas 3 --scenarios queue-4",
            "queue-4: `replicas`",
        ),
        ("failover --replicas 2", "3..=5"),
        ("failover --missed 5", "--replicas"),
        ("idle --idle-streams 0", "1 to 1M"),
        ("idle --replicas 1 --kill", "3 replicas or more"),
        ("run --leaf", "need --start"),
        ("storm --leaf --gateway", "cannot be used with"),
        ("storm --leaf --cluster 3", "cannot be used with"),
        (
            "run kv-put --start trunkline --leaf",
            "do not work with streams",
        ),
        ("compare --against redis --gateway", "no `linked` arguments"),
        ("leaves --leaves 25001", "1 to 25k"),
        ("storm --subscriptions 0", "1 to 100M"),
        ("storm --subscriptions 101M", "1 to 100M"),
    ] {
        let text = rejection(line);
        assert!(text.contains(reason), "{line}: {text}");
    }
}

#[test]
fn a_storm_has_all_figures_for_a_client_and_for_a_server() {
    for (options, figures) in [("", 5), ("--join --bystanders", 8)] {
        let (trials, text): (Trials, _) = result(&format!(
            "storm --against nats-server --subscriptions 2k --pairs 1 {options}"
        ));
        assert!(text.contains("2,000 subscriptions"), "{text}");
        assert!(text.contains("memory per remote subscription"), "{text}");
        for server in &trials.servers {
            assert_eq!(trials.rounds[0][server].len(), figures, "{text}");
        }
        assert!(trials.ratios["nats-server"].contains_key("gone_ns"));
    }
}

#[test]
fn a_client_of_a_killed_server_receives_on_another_one() {
    let (trials, text): (Trials, _) = result("failover --against nats-server --pairs 1");
    assert_eq!(trials.rounds[0].len(), 2);
    for figures in trials.rounds[0].values() {
        let moments = ["noticed_ns", "subscribed_ns", "receiving_ns"].map(|key| figures[key]);
        assert!(moments[0] > 0.0 && moments.is_sorted(), "{text}");
    }
}

#[test]
fn failover_needs_connect_urls() {
    let text = rejection("failover --first nats-server --flags nats-server=--no_advertise");
    assert!(text.contains("`connect_urls` names no other"), "{text}");
}
