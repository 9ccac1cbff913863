//! A cluster without faults: each server answers each request, wherever the replicas are.

use super::client::{EMPTY, code, consumer_request, list, payload, sequences, stream_config, text};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::ledger::Ledger;
use serde_json::{Value, json};
use std::collections::BTreeSet;

on_both_brands!(
    r3,
    any_server_answers_any_request,
    r1_streams_are_anywhere,
    a_server_without_jetstream_serves_its_clients,
);

/// A stream, a durable consumer and a bucket.
fn r3(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let ledger = Ledger::begin(&cluster, "S", 100);
    ledger.verify(&cluster, 3);
    let mut client = cluster.client();
    assert_r3_group(&cluster, &client.info("S"), "S-R3F-");

    client.add_consumer("S", "C", json!({}));
    for (index, first) in [(0, 1), (1, 11), (2, 21)] {
        let deliveries = cluster[index].client().fetch("S", "C", 10);
        assert_eq!(sequences(&deliveries), Vec::from_iter(first..first + 10));
        cluster[(index + 1) % 3].client().ack(&deliveries);
    }
    let info = client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
        info["ack_floor"]["stream_seq"] == 30 && cluster.current_servers(info).is_some()
    });
    assert_eq!(info["num_pending"], 70, "{info}");
    assert_r3_group(&cluster, &info, "C-R3F-");

    client.add_stream("KV_B", super::buckets::bucket());
    for index in 0..3 {
        let value = format!("from {index}");
        cluster[index].client().store("$KV.B.key", &[], &value);
        assert_eq!(
            client.get("KV_B", json!({"last_by_subj": "$KV.B.key"})),
            value
        );
    }
    for member in &cluster.members {
        member.await_replica("KV_B", 2);
    }
}

fn assert_r3_group(cluster: &Cluster, info: &Value, prefix: &str) {
    let group = &info["cluster"];
    assert_eq!(group["name"], "C", "{group}");
    let name = text(&group["raft_group"]);
    assert_eq!(name.strip_prefix(prefix).map(str::len), Some(8), "{group}");
    let since = text(&group["leader_since"]);
    assert!(since.parse::<jiff::Timestamp>().is_ok(), "{group}");
    assert_eq!(group["system_account"], true, "{group}");
    assert_eq!(group["traffic_account"], "$SYS", "{group}");
    assert_eq!(
        cluster.current_servers(info),
        Some(vec![0, 1, 2]),
        "{group}"
    );
    for replica in list(&group["replicas"]) {
        assert!(
            replica["active"].is_u64() && replica["offline"].is_null(),
            "{group}"
        );
        assert_eq!(text(&replica["peer"]).len(), 8, "{group}");
    }
}

/// Each request goes to another server than the one before, and sees what that one did.
/// A response follows a stream's new subscriptions only on its way to the requester's server. The
/// other servers may learn of them a moment later.
fn await_subject(cluster: &Cluster, subject: &str) {
    let _repeats = Repeats::allow();
    for member in &cluster.members {
        let rejected = member
            .client()
            .publish(subject, &["Nats-Expected-Stream: NONE"], "");
        assert_eq!(rejected["error"]["err_code"], 10060, "{rejected}");
    }
}

pub(super) fn any_server_answers_any_request(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    for (first, replicas) in [(0, 3), (1, 1), (2, 3)] {
        let mut servers = (0..3).cycle().skip(first);
        let mut next = || cluster[servers.next().expect("it cycles")].client();
        next().add_stream("S", json!({"num_replicas": replicas}));
        await_subject(&cluster, "S.a");
        for sequence in 1..=4 {
            assert_eq!(next().store("S.a", &[], &format!("m{sequence}")), sequence);
        }
        let overlapping = stream_config("T", json!({"subjects": ["S.a"]}));
        next().rejected("STREAM.CREATE.T", overlapping, 10065);
        next().rejected(
            "STREAM.CREATE.S",
            stream_config("S", json!({"max_msgs": 1})),
            10058,
        );
        next().rejected("STREAM.INFO.T", EMPTY, 10059);
        next().update("S", json!({"subjects": ["S.>", "more"]}));
        await_subject(&cluster, "more");
        assert_eq!(next().store("more", &[], "m5"), 5);
        let names = next().must("STREAM.NAMES", json!({"subject": "more"}));
        assert_eq!(names["streams"], json!(["S"]));
        let streams = next().must("STREAM.LIST", EMPTY);
        assert_eq!(streams["streams"][0]["state"]["messages"], 5, "{streams}");
        assert_eq!(next().get("S", json!({"seq": 2})), "m2");
        next().must("STREAM.MSG.DELETE.S", json!({"seq": 2}));
        next().rejected("STREAM.MSG.GET.S", json!({"seq": 2}), 10037);

        next().add_consumer("S", "C", json!({}));
        assert_eq!(
            next().must("CONSUMER.NAMES.S", EMPTY)["consumers"],
            json!(["C"])
        );
        let consumers = next().must("CONSUMER.LIST.S", EMPTY);
        assert_eq!(consumers["consumers"][0]["num_pending"], 4, "{consumers}");
        assert_eq!(sequences(&next().fetch("S", "C", 2)), [1, 3]);
        let pause = json!({"pause_until": "2200-01-01T00:00:00Z"});
        assert_eq!(next().must("CONSUMER.PAUSE.S.C", pause)["paused"], true);
        next().until("INFO", EMPTY, |info| {
            info["streams"] == 1 && info["consumers"] == 1
        });
        next().must("CONSUMER.DELETE.S.C", EMPTY);
        next().rejected("CONSUMER.INFO.S.C", EMPTY, 10014);
        let too_many = consumer_request("S", "C", json!({"num_replicas": 5}));
        next().rejected("CONSUMER.CREATE.S.C", too_many, 10126);

        assert_eq!(next().must("STREAM.PURGE.S", EMPTY)["purged"], 4);
        next().must("STREAM.DELETE.S", EMPTY);
        for member in &cluster.members {
            member.await_no_replica("S");
            member.client().rejected("STREAM.INFO.S", EMPTY, 10059);
        }
    }
}

fn r1_streams_are_anywhere(launch: Launch) {
    // Otherwise the server that saw the most free space at its start may get all streams.
    let mut cluster = Cluster::start_with(launch, 3, |_, member| {
        member.jetstream = Some("max_file_store: 100MB".to_owned());
    });
    let names = ["A", "B", "C", "D", "E", "F"];
    for name in names {
        let info = cluster
            .client()
            .add_stream(name, json!({"num_replicas": 1}));
        assert_eq!(info["cluster"]["name"], "C", "{info}");
        assert!(info["cluster"]["replicas"].is_null(), "{info}");
    }
    for name in names {
        cluster.client().add_consumer(name, "C", json!({}));
        for member in &cluster.members {
            let mut client = member.client();
            client.store(&format!("{name}.a"), &[], &member.name);
            assert_eq!(payload(&client.fetch(name, "C", 1)[0]), member.name);
        }
    }
    let homes = names.map(|name| cluster.leader(name));
    assert!(BTreeSet::from(homes).len() > 1, "all are on one server");
    for (name, home) in names.iter().zip(homes) {
        cluster[home].await_replica(name, 3);
        for other in cluster.others(home) {
            assert_eq!(cluster[other].replica(name), Value::Null);
        }
    }

    let _repeats = Repeats::allow();
    cluster[homes[0]].stop("INT");
    cluster.catalog_leader();
    let mut client = cluster.client();
    let answer = client.until("STREAM.INFO.A", EMPTY, |answer| code(answer) == 10118);
    assert_eq!(answer["error"]["description"], "stream is offline");
    client.until("CONSUMER.INFO.A.C", EMPTY, |answer| code(answer) == 10119);
    let streams = client.insist("STREAM.LIST", EMPTY);
    for (name, home) in names.iter().zip(homes) {
        let is_missing = list(&streams["missing"]).contains(&json!(name));
        assert_eq!(is_missing, home == homes[0], "{name}: {streams}");
    }
    cluster.start_all();
    assert_eq!(client.store("A.a", &[], "back"), 4);
    assert_eq!(sequences(&client.fetch("A", "C", 1)), [4]);
}

fn a_server_without_jetstream_serves_its_clients(launch: Launch) {
    let mut cluster = Cluster::start(launch.clone(), 3);
    for plain in [launch, crate::nats_server()] {
        cluster.add(plain).jetstream = None;
    }
    cluster.start_all();
    // A server without JetStream is healthy before it has its routes: four to each other server.
    for member in &cluster.members[3..] {
        eventually("the server has its routes", || {
            let routes = member.page("/routez")["num_routes"].take();
            require(routes == 16, routes)
        });
    }
    for (index, name) in [(3, "S"), (4, "T")] {
        let mut client = cluster[index].client();
        client.insist("INFO", EMPTY);
        client.add_stream(name, json!({}));
        assert_eq!(cluster.settled(name, 3), [0, 1, 2]);
        client.add_consumer(name, "C", json!({}));
        assert_eq!(client.store(&format!("{name}.a"), &[], "one"), 1);
        let deliveries = client.fetch(name, "C", 1);
        client.ack(&deliveries);
        cluster.members[..3]
            .iter()
            .for_each(|one| one.await_replica(name, 1));
        let direct = client.request(&format!("$JS.API.DIRECT.GET.{name}"), &[], r#"{"seq":1}"#);
        assert_eq!(payload(&direct), "one");
        client.rejected(
            "STREAM.CREATE.U",
            stream_config("U", json!({"num_replicas": 4})),
            10005,
        );
    }
    cluster.fail_over("T");
    assert_eq!(cluster[4].client().store("T.a", &[], "two"), 2);
}
