//! A cluster loses all its disks under load, and comes back from the bucket.

use super::mock::Mock;
use super::{Archive, archived_in, await_end, await_point, info_with_status, message};
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::jetstream::ApiClient;
use data_encoding::BASE64;
use std::time::{Duration, Instant};

/// A log, a bucket with ten keys, and a work queue. Each gets the same messages.
const STREAMS: [(&str, &str); 3] = [
    ("LOG", r#""max_msgs":-1"#),
    ("KEYS", r#""max_msgs_per_subject":1"#),
    ("JOBS", r#""retention":"workqueue""#),
];

fn payload(sequence: u64) -> Vec<u8> {
    format!("{sequence:08}")
        .repeat(if sequence % 50 == 2 { 40_000 } else { 10 })
        .into()
}

pub(super) fn cluster_for(archive: &Archive) -> Cluster {
    let mut cluster = Cluster::plan(archive.launch.clone(), 3);
    for member in &mut cluster.members {
        member.jetstream = Some(archive.block.clone());
        member.accounts = String::new();
        // It makes the segments small.
        member.lines = "memory_limit: 128MB".to_owned();
    }
    cluster
}

/// Publishes until the archive has 60 new messages of each stream. Returns how far it has each.
fn work(client: &mut ApiClient, last: &mut u64) -> [u64; 3] {
    let goal = *last + 60;
    let mut deadline = None;
    loop {
        *last += 1;
        let archived = STREAMS.map(|(name, _)| {
            assert_eq!(
                client.store(&format!("{name}.{}", *last % 10), &payload(*last))["seq"],
                *last
            );
            archived_in(&info_with_status(client, name)).unwrap_or(0)
        });
        if last.is_multiple_of(2) {
            let job = client.fetch("JOBS", "worker", 1, PATIENCE).remove(0);
            client.ack(&job, "+ACK");
        }
        if archived.iter().all(|it| *it >= goal) {
            return archived;
        }
        // The archive's time begins when the messages are there, however slow the disks are.
        if *last >= goal {
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + PATIENCE);
            assert!(Instant::now() < deadline, "{archived:?} of {last}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn await_replicas(client: &mut ApiClient, count: usize) {
    for (name, _) in STREAMS {
        eventually("replicas", || {
            let answer = client.try_request(
                &format!("$JS.API.STREAM.INFO.{name}"),
                Duration::from_secs(2),
            )?;
            require(
                String::from_utf8_lossy(answer.payload())
                    .matches(r#""current":true"#)
                    .count()
                    + 1
                    == count,
                name,
            )
        });
    }
}

pub(super) fn all_disks_are_lost(archive: &Archive) {
    let mut cluster = cluster_for(archive);
    let mut last = 0;
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    for (name, rule) in STREAMS {
        client.add_stream(
            name,
            &format!(r#""subjects":["{name}.*"],"num_replicas":3,{rule}"#),
        );
    }
    client.add_consumer("JOBS", "worker", r#""ack_policy":"explicit""#);
    work(&mut client, &mut last);
    let leader = cluster
        .named(&client.must("STREAM.INFO.LOG", "")["cluster"]["leader"])
        .expect("a leader");
    cluster[leader].stop("KILL");
    cluster[leader].start();
    cluster.await_health();
    client = ApiClient::join(cluster[0].server(), "");
    await_replicas(&mut client, 3);
    work(&mut client, &mut last);
    let archived = work(&mut client, &mut last);
    cluster.stop_all("KILL");

    archive.expect("archive verify", 0, "Missing or damaged: 0");
    let old = archive.expect("archive list", 0, "$G/LOG");
    cluster = cluster_for(archive);
    archive.restore("", cluster[1].store(), 0);
    cluster.start_all();
    client = ApiClient::join(cluster[0].server(), "");
    await_replicas(&mut client, 3);
    let done = client.consumer("JOBS", "worker")["ack_floor"]["stream_seq"]
        .as_u64()
        .expect("a floor");
    for ((name, _), archived) in STREAMS.into_iter().zip(archived) {
        let end = client.state(name)["last_seq"].as_u64().expect("a sequence");
        assert!(
            (archived..=last).contains(&end),
            "{name} ends at {end}, and had {archived}"
        );
        let gone = match name {
            "LOG" => 0,
            "KEYS" => end - 10,
            _ => done,
        };
        assert!(gone > 0 || name == "LOG", "{name}");
        assert_eq!(client.state(name)["messages"], end - gone, "{name}");
        for sequence in gone + 1..=end {
            assert!(
                message(&mut client, name, sequence)["data"] == BASE64.encode(&payload(sequence)),
                "{name} {sequence}"
            );
        }
        client.must(&format!("STREAM.PURGE.{name}"), "");
        await_point(&mut client, name);
    }
    // The clone has an archive of its own. A slow list also prints its progress, which varies.
    let rows = |list: &str| -> String {
        let lines = list.split_inclusive('\n');
        lines.filter(|line| !line.starts_with("Read ")).collect()
    };
    let both = rows(&archive.await_answer("archive list", 0, "$G/LOG"));
    assert!(both.contains(&rows(&old)), "{old} is not in {both}");
    archive.expect("archive restore x", 2, "has 2 deployments");
}

#[test]
fn expensive_all_disks_are_lost_with_the_mock() {
    all_disks_are_lost(&Archive::at(Mock::start().address, ""));
}

#[test]
fn a_stream_that_is_deleted_while_its_server_is_down_ends() {
    let archive = Archive::at(Mock::start().address, "");
    let mut cluster = cluster_for(&archive);
    cluster.start_all();
    let mut client = ApiClient::join(cluster[0].server(), "");
    let own = cluster
        .named(&client.add_stream("S", r#""num_replicas":1"#)["cluster"]["leader"])
        .unwrap();
    await_point(&mut client, "S");
    cluster[own].stop("KILL");
    ApiClient::join(cluster[cluster.catalog_leader()].server(), "").must("STREAM.DELETE.S", "");
    await_end(&archive);
}
