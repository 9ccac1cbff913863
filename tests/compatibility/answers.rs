//! The order of the API's checks, and the scope of its names and figures.

use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::Value;
use std::collections::BTreeSet;

on_both_servers!(
    a_bad_request_is_refused_before_its_stream_is_missed,
    a_cluster_counts_an_account_as_a_whole,
    a_cluster_takes_an_update_that_changes_only_a_time_zone,
);

const BODIES: [&str; 4] = [
    "",
    r#"{"x":1}"#,
    r#"{"seq":1,"keep":1}"#,
    r#"{"stream_name":"O"}"#,
];
const MISSING: u64 = 10059;
/// The errors for those bodies, and whether a cluster has them too.
const ERRORS: &[(&str, [u64; 4], bool)] = &[
    ("STREAM.INFO.M", [MISSING, 10025, 10025, 10025], false),
    ("STREAM.PURGE.M", [MISSING, 10025, 10003, 10025], false),
    ("STREAM.MSG.GET.M", [10003, 10025, 10025, 10025], false),
    ("STREAM.MSG.DELETE.M", [10003, 10025, 10025, 10025], false),
    ("CONSUMER.UNPIN.M.c", [10025; 4], false),
    ("CONSUMER.CREATE.M.c", [10056, 10025, 10025, 10056], true),
    (
        "CONSUMER.DURABLE.CREATE.M.c",
        [10056, 10025, 10025, 10056],
        true,
    ),
    ("CONSUMER.NAMES.M", [MISSING, 10025, 10025, 10025], true),
    ("CONSUMER.PAUSE.M.c", [MISSING, 10025, 10025, 10025], true),
    ("CONSUMER.INFO.M.c", [MISSING, 10038, 10038, 10038], true),
    ("CONSUMER.DELETE.M.c", [MISSING, 10038, 10038, 10038], true),
];

fn errors_of(client: &mut ApiClient, request: &str) -> [u64; 4] {
    BODIES.map(|body| {
        client.api(request, body)["error"]["err_code"]
            .as_u64()
            .unwrap_or(0)
    })
}

fn a_bad_request_is_refused_before_its_stream_is_missed(launch: Launch) {
    let single = StoringServer::start(launch.clone());
    let cluster = Cluster::start(launch, 3);
    let mut alone = single.client();
    let mut member = ApiClient::join(cluster[0].server(), "");
    for (request, errors, is_in_cluster) in ERRORS {
        assert_eq!(errors_of(&mut alone, request), *errors, "{request}");
        let errors = if *is_in_cluster {
            *errors
        } else {
            [MISSING; 4]
        };
        assert_eq!(errors_of(&mut member, request), errors, "{request}");
    }
    assert_eq!(
        errors_of(&mut member, "STREAM.PEER.REMOVE.M"),
        [10003, 10025, 10025, 10025]
    );
    assert_eq!(
        errors_of(&mut alone, "STREAM.SNAPSHOT.M"),
        [10003, MISSING, MISSING, MISSING]
    );
}

fn a_cluster_counts_an_account_as_a_whole(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = ApiClient::join(cluster[0].server(), "");
    let mut bytes = 0;
    for (name, replicas) in [("ONE", 1), ("THREE", 3)] {
        client.add_stream(name, &format!(r#""num_replicas":{replicas}"#));
        for consumer in ["a", "b"] {
            client.add_consumer(name, consumer, r#""ack_policy":"explicit""#);
        }
        // nats-server may answer a creation before the other servers know the stream's subjects.
        client.store(name, &[0; 1000]);
        bytes += replicas * client.state(name)["bytes"].as_u64().expect("bytes");
    }
    for request in [
        "STREAM.INFO.M",
        "CONSUMER.INFO.ONE.m",
        "CONSUMER.INFO.THREE.m",
        "STREAM.DELETE.M",
    ] {
        assert!(client.api(request, "")["error"].is_object());
    }
    let mut groups = BTreeSet::new();
    for member in &cluster.members {
        let mut client = ApiClient::join(member.server(), "");
        eventually(
            "the API and the page have the figures of the cluster",
            || {
                let page = member.page("/jsz?accounts=1")["account_details"][0].take();
                let both = [client.must("INFO", ""), page];
                let is_whole = |it: &Value| it["storage"] == bytes && it["api"]["errors"] == 4;
                require(both.iter().all(is_whole), Value::from(both))
            },
        );
        let page = member.page("/jsz?consumers=1&raft=1");
        for stream in page["account_details"][0]["stream_detail"]
            .as_array()
            .expect("streams")
        {
            let of_consumers = stream["consumer_raft_groups"].as_array().expect("groups");
            groups.extend(of_consumers.iter().map(|it| it["raft_group"].to_string()));
            groups.insert(stream["stream_raft_group"].to_string());
        }
    }
    assert_eq!(groups.len(), 6, "{groups:?}");
    assert!(groups.contains(&client.consumer("THREE", "a")["cluster"]["raft_group"].to_string()));
}

#[test]
fn all_servers_forget_the_requests_of_one_that_has_restarted() {
    let mut cluster = Cluster::start(Launch::trunkline(1), 3);
    let mut client = ApiClient::join(cluster[0].server(), "");
    client.add_stream("S", r#""num_replicas":3"#);
    assert!(client.api("CONSUMER.INFO.M.c", "")["error"].is_object());
    let await_errors = |cluster: &Cluster, count: u64| {
        for member in &cluster.members {
            eventually("the page has the count", || {
                let page = member.page("/jsz?accounts=1")["account_details"][0]["api"].take();
                require(page["errors"] == count, page)
            });
        }
    };
    await_errors(&cluster, 1);
    cluster[0].stop("TERM");
    cluster[0].start();
    await_errors(&cluster, 0);
}

#[test]
fn a_cluster_counts_an_oversized_get_once() {
    let cluster = Cluster::start(Launch::trunkline(1), 3);
    let mut client = ApiClient::join(cluster[0].server(), "");
    client.add_stream("S", r#""num_replicas":3"#);

    let oversized = " ".repeat(300_000);
    assert!(client.api("STREAM.MSG.GET.S", &oversized)["error"].is_object());
    eventually("the page counts the creation and the get", || {
        let page = cluster[0].page("/jsz?accounts=1")["account_details"][0]["api"].take();
        require(page["total"] == 2 && page["errors"] == 1, page)
    });
}

fn with_source(start: &str) -> String {
    format!(r#"{{"name":"O","sources":[{{"name":"S","opt_start_time":"{start}"}}]}}"#)
}

fn a_cluster_takes_an_update_that_changes_only_a_time_zone(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = ApiClient::join(cluster[0].server(), "");
    let start = "2020-01-05T09:00:00+01:00";
    client.must("STREAM.CREATE.O", &with_source("2020-01-05T08:00:00Z"));
    client.must("STREAM.UPDATE.O", &with_source(start));
    let info = client.must("STREAM.INFO.O", "");
    assert_eq!(info["config"]["sources"][0]["opt_start_time"], start);
}

/// Programs in Go refuse a whole page that has such an offset.
#[test]
fn a_time_with_an_offset_of_a_day_comes_back_in_utc() {
    let server = StoringServer::start(Launch::trunkline(1));
    let config = with_source("2020-01-05T09:00:00+25:00");
    let info = server.client().must("STREAM.CREATE.O", &config);
    let start = &info["config"]["sources"][0]["opt_start_time"];
    assert_eq!(start, "2020-01-04T08:00:00Z");
}

#[test]
fn a_creation_without_a_majority_mentions_no_stream() {
    let mut cluster = Cluster::start(Launch::trunkline(1), 3);
    let leader = cluster.catalog_leader();
    let mut client = ApiClient::join(cluster[leader].server(), "");
    for other in (0..3).filter(|it| *it != leader) {
        cluster[other].stop("KILL");
    }
    let error = client.api("STREAM.CREATE.S", r#"{"name":"S"}"#)["error"].take();
    assert!(
        error.is_object() && !error.to_string().contains("the stream"),
        "{error}"
    );
}

#[test]
fn false_turns_dead_letters_off() {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["S"]"#);
    client.add_stream("DEAD", r#""subjects":["dead","False"]"#);
    let with = |to: &str| {
        format!(r#""ack_policy":"explicit","metadata":{{"trunkline.dead_letter_subject":"{to}"}}"#)
    };
    client.add_consumer("S", "on", &with("dead"));
    client.add_consumer("S", "off", &with("dead"));
    let info = client.add_consumer("S", "off", &with("False"));
    assert!(!info.to_string().contains("warning"), "{info}");
    client.store("S", b"");
    for name in ["off", "on"] {
        let job = client
            .fetch("S", name, 1, crate::support::cluster::PATIENCE)
            .remove(0);
        client.ack(&job, "+TERM");
    }
    eventually("a dead letter has come", || {
        require(client.state("DEAD")["messages"] != 0, "")
    });
    assert_eq!(
        client.must("STREAM.MSG.GET.DEAD", r#"{"seq":1}"#)["message"]["subject"],
        "dead"
    );
    assert_eq!(client.state("DEAD")["messages"], 1);
}
