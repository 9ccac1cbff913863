//! `trunkline-bench run` against running servers that reject messages, fail over or restart.

use crate::broker::{api, await_measurement, configured, record_of, spawn, start_with_jetstream};
use crate::command::finished;
use bench_harness::load::Credentials;
use bench_harness::server::{Cluster, RunningServer, Server};
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::thread::sleep;
use std::time::Duration;

const LAME_DUCK: &str = r#"lame_duck_grace_period: "100ms", lame_duck_duration: "30s""#;

fn pid_of(server: &RunningServer) -> Pid {
    Pid::from_raw(server.pid().try_into().unwrap()).unwrap()
}

fn cluster(folder: &Path) -> (Server, Cluster, String) {
    let server = configured("trunkline", folder, LAME_DUCK).with_jetstream();
    let stop = AtomicBool::new(false);
    let cluster = Cluster::start(&server, 3, &[], &Credentials::default(), &stop).unwrap();
    let urls: Vec<String> = cluster
        .servers
        .iter()
        .map(|it| it.address.to_string())
        .collect();
    (server, cluster, urls.join(","))
}

#[test]
fn rejected_messages_do_not_count_as_stored() {
    const CONFIG: &str = "no_auth_user: ann
        accounts { A { jetstream { max_file: 5MB }, users: [{ user: ann, password: p }] } }";
    let folder = tempfile::tempdir().unwrap();
    for name in ["trunkline", "nats-server"] {
        let server = start_with_jetstream(name, folder.path(), CONFIG);
        let (record, ran) = record_of(spawn(&format!(
            "run -s {} --jetstream publish --window 20 --size 10KiB --messages 2000 --warm-up 0",
            server.address
        )));
        assert_eq!(ran.code, Some(1), "{name}: {ran:?}");
        let totals = record.totals().unwrap();
        assert_eq!(totals.acknowledged + totals.rejected, 2000, "{name}");
        assert!(totals.rejected > 1000, "{name}: {totals:?}");
        assert_eq!(record.delivered.messages, totals.acknowledged, "{name}");
        assert_eq!(record.delivered.payload_bytes, totals.acknowledged * 10_240);
        assert_eq!(record.verdict.lost, 0, "{name}");
        assert!(ran.err.contains(" rejected"), "{name}: {}", ran.err);
    }
}

#[test]
fn a_leader_that_steps_down_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (_, cluster, urls) = cluster(folder.path());
    let mut child = spawn(&format!(
        "run -s {urls} --jetstream publish --replicas 3 --window 200 --duration 4s --warm-up 0 \
         --timeout 1s --max-errors 100% --progress"
    ));
    await_measurement(&mut child);
    let address = cluster.servers[0].address;
    let names = api(address, "STREAM.NAMES");
    let stream = names["streams"][0].as_str().unwrap();
    let reply = api(address, &format!("STREAM.LEADER.STEPDOWN.{stream}"));
    assert_eq!(reply["success"], true, "{reply}");

    let (record, ran) = record_of(child);
    assert_eq!(ran.code, Some(0), "{}", ran.err);
    let totals = record.totals().unwrap();
    assert_eq!(record.verdict.lost, 0);
    assert_eq!(record.verdict.unanswered, totals.sent - totals.acknowledged);
    let stored = record.stored.unwrap();
    assert_eq!(stored.messages - stored.unacknowledged, totals.acknowledged);
    assert!(record.timeline.last().unwrap().counts.acknowledged > 0);
}

#[test]
fn a_run_survives_a_kill_and_lame_duck_mode_and_deletes_its_stream() {
    for signal in [Signal::KILL, Signal::USR2] {
        let folder = tempfile::tempdir().unwrap();
        let (server, mut cluster, urls) = cluster(folder.path());
        let mut child = spawn(&format!(
            "run -s {urls} --spread --jetstream publish --replicas 3 --publishers 3 --window 50 \
             --rate 600 --duration 8s --warm-up 0 --timeout 1s --max-errors 50% --progress"
        ));
        await_measurement(&mut child);
        let victim = &mut cluster.servers[0];
        kill_process(pid_of(victim), signal).unwrap();
        while victim.exit_status().is_none() {
            sleep(Duration::from_millis(20));
        }
        victim.respawn(&[]).unwrap();
        victim.wait_until_ready(&server).unwrap();

        let (record, ran) = record_of(child);
        assert_eq!(ran.code, Some(0), "{signal:?}: {}", ran.err);
        let totals = record.totals().unwrap();
        assert!(totals.reconnects >= 1, "{signal:?}: {totals:?}");
        assert_eq!(record.timeline[0].counts.reconnects, 0, "{signal:?}");
        let stored = record.stored.unwrap();
        assert_eq!(stored.messages - stored.unacknowledged, totals.acknowledged);
        assert!(record.server_cost.is_none(), "a process has ended");
        assert_eq!(api(cluster.servers[1].address, "STREAM.NAMES")["total"], 0);
    }
}

#[test]
fn a_server_that_stays_down_ends_the_run_but_keeps_its_record() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_with_jetstream("trunkline", folder.path(), "");
    let mut child = spawn(&format!(
        "run -s {} --rate 1k --duration 60s --warm-up 0 --reconnect-wait 500ms --progress",
        server.address
    ));
    await_measurement(&mut child);
    server.kill();
    let (record, ran) = record_of(child);
    assert_eq!(ran.code, Some(2), "{ran:?}");
    assert!(record.aborted.is_some());
    assert!(record.timeline[0].counts.delivered > 0);
    assert!(ran.err.contains("UNKNOWN"), "{}", ran.err);
}

#[test]
fn messages_that_vanish_after_their_delivery_are_lost() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_with_jetstream("trunkline", folder.path(), "");
    for filters in ["", "--subjects 4 --filters 2 --subscribers 2"] {
        let mut child = spawn(&format!(
            "run -s {} --jetstream live --rate 100 --window 50 --duration 3s --warm-up 0 \
             --progress {filters}",
            server.address
        ));
        await_measurement(&mut child);
        let names = api(server.address, "STREAM.NAMES");
        let stream = names["streams"][0].as_str().unwrap();
        let purged = api(server.address, &format!("STREAM.PURGE.{stream}"));
        let (record, ran) = record_of(child);
        assert_eq!(ran.code, Some(1), "{}", ran.err);
        assert_eq!(Some(record.verdict.lost), purged["purged"].as_u64());
    }
}

#[test]
fn a_frozen_server_is_not_tolerated_as_a_failover() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_with_jetstream("trunkline", folder.path(), "");
    let mut child = spawn(&format!(
        "run -s {} --request --rate 100 --duration 3s --warm-up 0 --max-errors 100% \
         --reconnect-wait 1s --progress",
        server.address
    ));
    await_measurement(&mut child);
    kill_process(pid_of(&server), Signal::STOP).unwrap();
    let (record, ran) = record_of(child);
    kill_process(pid_of(&server), Signal::CONT).unwrap();
    assert_eq!(ran.code, Some(2), "{}", ran.err);
    assert!(record.aborted.unwrap().contains("delivered nothing"));
}

#[test]
fn a_hangup_ends_the_run_and_deletes_its_stream() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_with_jetstream("trunkline", folder.path(), "");
    let line = format!(
        "--default-signal=HUP {} run stream-publish-1 -s {} --rate 100 --duration 1h --progress",
        env!("CARGO_BIN_EXE_trunkline-bench"),
        server.address
    );
    let mut command = Command::new("env");
    command.args(line.split(' ')).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    await_measurement(&mut child);
    kill_process(Pid::from_child(&child), Signal::HUP).unwrap();
    assert_eq!(finished(child).code, Some(130));
    assert_eq!(api(server.address, "STREAM.NAMES")["total"], 0);
}

#[test]
fn a_deleted_stream_or_consumer_is_named_and_is_no_failover() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_with_jetstream("trunkline", folder.path(), "");
    for (work, kind) in [
        ("live --rate 1k --duration 2s", "stream"),
        ("get --rate 1k --duration 2s", "stream"),
        ("fetch --stored 500k --batch 1", "consumer"),
    ] {
        let mut child = spawn(&format!(
            "run -s {} --jetstream {work} --warm-up 0 --max-errors 100% --progress",
            server.address
        ));
        await_measurement(&mut child);
        let streams = api(server.address, "STREAM.NAMES");
        let stream = streams["streams"][0].as_str().unwrap();
        let request = match kind {
            "stream" => format!("STREAM.DELETE.{stream}"),
            _ => format!("CONSUMER.DELETE.{stream}.reader-0"),
        };
        assert_eq!(api(server.address, &request)["success"], true);

        let (record, ran) = record_of(child);
        assert_eq!(ran.code, Some(2), "{work}: {}", ran.err);
        let reason = record.aborted.unwrap();
        assert!(reason.contains(&format!("the {kind} ")), "{reason}");
        assert!(
            reason.contains(&format!("{stream} was deleted")),
            "{reason}"
        );
    }
}
