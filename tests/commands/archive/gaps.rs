//! Exit code 0 means that every stream is whole, and a restore loses nothing that the archive has.

use super::disasters::cluster_for;
use super::mock::{Gate, Mock};
use super::{Archive, await_checkpoint, await_point, message};
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::http;
use crate::support::jetstream::ApiClient;
use serde_json::json;
use std::time::Duration;

/// Longer than a change may take to reach the bucket, with an interval of a second.
const BEYOND_SLACK: Duration = Duration::from_millis(4500);

/// Three servers with the tags `n0` to `n2`. The last one reaches the bucket through the gate.
fn cluster_with_gate(mock: &Mock) -> (Cluster, Gate) {
    let mut cluster = cluster_for(&Archive::at(mock.address, ""));
    let gate = mock.gate();
    cluster[2].jetstream = Some(Archive::at(gate.address, "").block);
    for (place, member) in cluster.members.iter_mut().enumerate() {
        member.lines = format!("server_tags: [n{place}]");
    }
    (cluster, gate)
}

fn add_stream_on(client: &mut ApiClient, place: usize, name: &str, fields: &str) {
    let placement = format!(r#""placement":{{"tags":["n{place}"]}}"#);
    client.add_stream(
        name,
        &format!(r#""subjects":["{name}"],{placement}{fields}"#),
    );
}

fn store(client: &mut ApiClient, stream: &str, count: usize) {
    (0..count).for_each(|_| assert!(client.store(stream, b"job")["error"].is_null()));
}

fn await_last(client: &mut ApiClient, stream: &str, last: u64) {
    eventually("the copies", || {
        let state = client.state(stream);
        require(state["last_seq"] == last, state)
    });
}

#[test]
fn the_stream_of_a_server_that_has_never_reached_the_bucket_is_missing() {
    let mock = Mock::start();
    let (mut cluster, gate) = cluster_with_gate(&mock);
    let archive = Archive::at(mock.address, "");
    gate.cut();
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    for (place, name) in [(0, "NEAR"), (2, "FAR")] {
        add_stream_on(&mut client, place, name, "");
        store(&mut client, name, 3);
    }
    let gap = r#"GAP: Stream "FAR" of account "$G" is missing"#;
    archive.await_answer("archive list", 1, gap);
    cluster.stop_all("KILL");
    archive.expect("archive verify", 1, gap);
    archive.expect("archive export FAR out", 2, gap);
    archive.expect("archive export NEAR out", 0, "messages: 3");
    let (restored, report) = archive.restored("", 1);
    assert!(report.contains(gap), "{report}");
    assert_eq!(restored.client().state("NEAR")["messages"], 3);
}

#[test]
fn expensive_a_leader_without_the_block_raises_an_alert_and_a_gap() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut cluster = cluster_for(&archive);
    cluster[2].jetstream = Some(String::new());
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    client.add_stream("S", r#""subjects":["S"],"num_replicas":3"#);
    for place in [0, 2] {
        let name = &cluster[place].name;
        eventually("the leader", || {
            let leader = client.api("STREAM.INFO.S", "")["cluster"]["leader"].take();
            if leader != **name {
                let preferred = json!({"placement": {"preferred": name}});
                client.api("STREAM.LEADER.STEPDOWN.S", &preferred.to_string());
            }
            require(leader == **name, leader)
        });
        store(&mut client, "S", 10);
        if place == 0 {
            await_point(&mut client, "S");
        }
    }
    // The servers compare the bucket with their catalog after 30 intervals.
    std::thread::sleep(Duration::from_secs(20));
    eventually("the trouble", || {
        let text = http::get(cluster[1].server().monitor(), "/metrics")
            .unwrap()
            .text();
        require(text.contains(r#"kind="archive_behind""#), text)
    });
    let (_, report) = archive.restored("", 1);
    let gap = r#"GAP: Stream "S" of account "$G" is complete only up to"#;
    assert!(
        report.contains(gap) && report.contains("messages: 10"),
        "{report}"
    );
}

#[test]
fn expensive_a_first_upload_that_has_not_ended_names_the_other_streams() {
    let old = Mock::start();
    let new = Mock::start();
    let mut server = Archive::at(old.address, "").server();
    for number in 0..6 {
        server
            .client()
            .add_stream(&format!("S{number}"), r#""max_msgs":9"#);
    }
    std::thread::sleep(BEYOND_SLACK);
    server.stop("TERM");
    let archive = Archive::at(new.address, "");
    let mut server = archive.server();
    server.stop("TERM");
    std::fs::remove_dir_all(server.store().join("jetstream")).unwrap();
    Archive::at(old.address, "").restore("", server.store(), 0);
    new.state().objects.clear();
    server.start_again();
    eventually("the manifests", || {
        require(new.names("manifests/").len() == 6, "")
    });
    server.stop("KILL");
    // The server is lost after its first checkpoint and two manifests.
    let mut checkpoints = new.names("checkpoints/");
    let manifests = new.names("manifests/");
    checkpoints.pop();
    for name in checkpoints.iter().chain(&manifests[2..]) {
        new.state().objects.remove(name);
    }
    let (_, report) = archive.restored("", 1);
    assert_eq!(
        report
            .matches("is missing: it should have been archived")
            .count(),
        4,
        "{report}"
    );
}

#[test]
fn expensive_a_lost_bundle_costs_only_its_messages_until_the_server_makes_up_for_it() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let server = archive.server();
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["S"]"#);
    await_point(&mut client, "S");
    for count in [3, 1, 20, 30] {
        store(&mut client, "S", count);
        await_point(&mut client, "S");
    }
    await_checkpoint(&archive);
    let bundles = mock.names("bundles/");
    let whole = mock.state().objects.clone();
    for (lost, fewest) in [(&bundles[0], 50), (&bundles[bundles.len() - 1], 24)] {
        let copy = Mock::start();
        copy.state().objects = whole.clone();
        copy.state().objects.remove(lost);
        let copy = Archive::at(copy.address, "");
        copy.expect("archive list", 1, "objects with later changes are lost");
        let (restored, _) = copy.restored("", 1);
        let messages = restored.client().state("S")["messages"].as_u64().unwrap();
        assert!((fewest..54).contains(&messages), "{messages}");
    }
    mock.state().objects.remove(&bundles[0]);
    std::thread::sleep(Duration::from_secs(10));
    archive.await_answer("archive list", 0, "complete up to");
    assert!(server.server().log().contains("is incomplete: the object"));
    assert_eq!(
        archive.restored("", 0).0.client().state("S")["messages"],
        54
    );
}

#[test]
fn a_time_within_an_outage_of_the_bucket_is_a_gap() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["S"]"#);
    store(&mut client, "S", 3);
    let before = await_point(&mut client, "S");
    mock.state().rejection = Some((403, "AccessDenied"));
    store(&mut client, "S", 4);
    std::thread::sleep(BEYOND_SLACK);
    let within = jiff::Timestamp::now();
    store(&mut client, "S", 1);
    mock.state().rejection = None;
    await_point(&mut client, "S");
    server.stop("TERM");
    let (_, report) = archive.restored(&format!("--at {within}"), 1);
    assert!(
        report.contains("messages: 3") && report.contains("is complete only up to"),
        "{report}"
    );
    archive.expect(
        &format!("archive export --at {before} S early"),
        0,
        "messages: 3",
    );
    archive.expect("archive export S late", 0, "messages: 8");
}

#[test]
fn expensive_streams_that_are_ahead_of_their_origin_keep_their_messages() {
    let mock = Mock::start();
    let (mut cluster, gate) = cluster_with_gate(&mock);
    let archive = Archive::at(mock.address, "");
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    add_stream_on(&mut client, 2, "ORIGIN", "");
    add_stream_on(&mut client, 0, "ALL", r#","sources":[{"name":"ORIGIN"}]"#);
    store(&mut client, "ORIGIN", 20);
    await_point(&mut client, "ORIGIN");
    gate.cut();
    store(&mut client, "ORIGIN", 1);
    await_last(&mut client, "ALL", 21);
    store(&mut client, "ALL", 100);
    await_point(&mut client, "ALL");
    archive.await_answer("archive list", 1, r#"GAP: Stream "ORIGIN""#);
    cluster.stop_all("KILL");

    let (restored, report) = archive.restored("", 1);
    assert!(report.contains("continues after sequence 20"), "{report}");
    let mut client = restored.client();
    assert_eq!(client.state("ALL")["messages"], 121);
    assert_eq!(client.store("ORIGIN", b"new")["seq"], 21);
    await_last(&mut client, "ALL", 122);
    assert_eq!(message(&mut client, "ALL", 122)["data"], "bmV3");
}

#[test]
fn jobs_come_back_whose_results_are_not_in_the_archive() {
    let mock = Mock::start();
    let (mut cluster, gate) = cluster_with_gate(&mock);
    let archive = Archive::at(mock.address, "");
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    for queue in ["DRAINED", "JOBS"] {
        add_stream_on(&mut client, 0, queue, r#","retention":"workqueue""#);
        store(&mut client, queue, 30);
    }
    add_stream_on(&mut client, 2, "RESULTS", "");
    client.add_consumer("JOBS", "worker", r#""ack_policy":"explicit""#);
    let work = |client: &mut ApiClient, count| {
        for job in client.fetch("JOBS", "worker", count, PATIENCE) {
            store(client, "RESULTS", 1);
            client.ack(&job, "+ACK");
        }
    };
    work(&mut client, 10);
    await_checkpoint(&archive);
    gate.cut();
    // These jobs are in one point of the queue, and in no later one.
    store(&mut client, "JOBS", 5);
    await_point(&mut client, "JOBS");
    work(&mut client, 25);
    let sources = r#"{"name":"RESULTS","subjects":["RESULTS"],"placement":{"tags":["n2"]},"sources":[{"name":"DRAINED"}]}"#;
    client.must("STREAM.UPDATE.RESULTS", sources);
    await_last(&mut client, "RESULTS", 65);
    eventually("empty queues in the archive", || {
        let (_, list) = archive.try_run("archive list");
        let is_empty =
            |row: &&str| row.starts_with("$G/") && row.split_whitespace().nth(3) == Some("0");
        require(
            list.lines().filter(is_empty).count() == 2 && list.contains("GAP"),
            list,
        )
    });
    cluster.stop_all("KILL");

    let (restored, report) = archive.restored("", 1);
    assert!(
        report.contains("Consumers have their acks as of"),
        "{report}"
    );
    let mut client = restored.client();
    assert_eq!(client.state("RESULTS")["messages"], 10);
    assert_eq!(client.fetch("JOBS", "worker", 25, PATIENCE).len(), 25);
    client.must(
        "STREAM.UPDATE.RESULTS",
        &sources.replace(r#""placement":{"tags":["n2"]},"#, ""),
    );
    await_last(&mut client, "RESULTS", 40);
    let (restored, _) = archive.restored("--latest-acks", 1);
    assert_eq!(restored.client().state("JOBS")["messages"], 0);
}

#[test]
fn expensive_jobs_come_back_that_were_keys_or_purged_subjects() {
    let mock = Mock::start();
    let (mut cluster, gate) = cluster_with_gate(&mock);
    let archive = Archive::at(mock.address, "");
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    add_stream_on(&mut client, 2, "RESULTS", "");
    add_stream_on(&mut client, 0, "PLAIN", "");
    store(&mut client, "PLAIN", 3);
    let bucket = r#""subjects":["k.*"],"max_msgs_per_subject":1,"allow_rollup_hdrs":true"#;
    client.add_stream(
        "KV_jobs",
        &format!(r#"{bucket},"placement":{{"tags":["n0"]}}"#),
    );
    for key in ["k.earlier", "k.deleted", "k.purged", "k.updated"] {
        client.store(key, b"old");
    }
    client.request("k.earlier", &["KV-Operation: DEL"], b"");
    await_checkpoint(&archive);
    gate.cut();
    store(&mut client, "RESULTS", 5);
    client.request("k.deleted", &["KV-Operation: DEL"], b"");
    client.request(
        "k.purged",
        &["KV-Operation: PURGE", "Nats-Rollup: sub"],
        b"",
    );
    client.store("k.updated", b"new");
    client.must("STREAM.PURGE.PLAIN", "");
    store(&mut client, "PLAIN", 1);
    await_point(&mut client, "PLAIN");
    await_point(&mut client, "KV_jobs");
    archive.await_answer("archive list", 1, "GAP");
    cluster.stop_all("KILL");

    let (restored, report) = archive.restored("", 1);
    assert!(report.contains("gets 2 keys back"), "{report}");
    let mut client = restored.client();
    let sequences = ["earlier", "deleted", "purged", "updated"].map(|key| {
        let body = json!({"last_by_subj": format!("k.{key}")}).to_string();
        client.must("STREAM.MSG.GET.KV_jobs", &body)["message"]["seq"].take()
    });
    assert_eq!(sequences, [5, 2, 3, 8]);
    let info = client.must("STREAM.INFO.KV_jobs", "");
    assert_eq!(info["config"]["max_msgs_per_subject"], 1);
    assert_eq!(client.state("PLAIN")["messages"], 4);
    let (restored, _) = archive.restored("--latest-acks", 1);
    assert_eq!(restored.client().state("KV_jobs")["first_seq"], 5);
}

#[test]
fn jobs_come_back_to_full_queues_new_consumers_and_deleted_queues() {
    let mock = Mock::start();
    let (mut cluster, gate) = cluster_with_gate(&mock);
    let archive = Archive::at(mock.address, "");
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    add_stream_on(&mut client, 2, "RESULTS", "");
    let queues = [
        ("FULL", r#","max_msgs":10"#),
        ("NARROW", r#","max_msgs_per_subject":10"#),
        ("OLD", ""),
    ];
    for (queue, limit) in queues {
        add_stream_on(
            &mut client,
            0,
            queue,
            &format!(r#","retention":"workqueue"{limit}"#),
        );
        store(&mut client, queue, 10);
    }
    await_checkpoint(&archive);
    gate.cut();
    for (queue, _) in queues {
        client.add_consumer(queue, "worker", r#""ack_policy":"explicit""#);
        // The first two jobs stay unfinished.
        for job in &client.fetch(queue, "worker", 10, PATIENCE)[2..] {
            client.ack(job, "+ACK");
        }
        eventually("the acks", || {
            require(client.state(queue)["messages"] == 2, queue)
        });
        store(&mut client, queue, 8);
        await_point(&mut client, queue);
    }
    client.must("STREAM.DELETE.OLD", "");
    eventually("the end marker", || {
        let is_end = |name: &String| name.ends_with("-ffffffffffffffff");
        require(mock.names("manifests/").iter().any(is_end), "")
    });
    archive.await_answer("archive list", 1, "GAP");
    cluster.stop_all("KILL");

    let (restored, report) = archive.restored("", 1);
    for part in [
        "gets max_msgs 28",
        "gets max_msgs_per_subject 28",
        "but is restored",
    ] {
        assert!(report.contains(part), "{report}");
    }
    let mut client = restored.client();
    for (queue, _) in queues {
        assert_eq!(
            client.fetch(queue, "worker", 18, PATIENCE).len(),
            18,
            "{queue}"
        );
    }
}

#[test]
fn expensive_points_that_are_much_later_than_all_checkpoints_are_of_unknown_completeness() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["S"]"#);
    await_checkpoint(&archive);
    let early = mock.names("checkpoints/");
    std::thread::sleep(Duration::from_secs(12));
    store(&mut client, "S", 3);
    server.stop("TERM");
    for name in mock
        .names("checkpoints/")
        .iter()
        .filter(|it| !early.contains(it))
    {
        mock.state().objects.remove(name);
    }
    let (restored, report) = archive.restored("", 1);
    assert!(report.contains("UNKNOWN"), "{report}");
    assert_eq!(restored.client().state("S")["messages"], 3);
}

#[test]
fn expensive_a_stream_that_is_gone_without_a_deletion_comes_back_until_it_is_forgotten() {
    let mock = Mock::start();
    let archive = Archive::at(mock.address, "");
    let mut server = archive.server();
    for name in ["KEPT", "LOST"] {
        server
            .client()
            .add_stream(name, &format!(r#""subjects":["{name}"]"#));
        store(&mut server.client(), name, 2);
    }
    server.stop("TERM");
    for entry in std::fs::read_dir(server.store().join("jetstream/$G/streams"))
        .unwrap()
        .flatten()
    {
        if entry.file_name().to_string_lossy().starts_with("LOST") {
            std::fs::remove_dir_all(entry.path()).unwrap();
        }
    }
    server.start_again();
    let list = archive.await_answer("archive list", 1, "without being deleted");
    assert_eq!(
        archive.restored("", 1).0.client().state("LOST")["messages"],
        2
    );
    let id = &list.split("--forget ").nth(1).unwrap()[..16];
    archive.expect(
        &format!("archive resolve --forget {id}"),
        0,
        "is now marked as deleted",
    );
    let (_, report) = archive.restored("", 0);
    assert!(report.contains(r#"Left out: Stream "LOST""#), "{report}");
}
