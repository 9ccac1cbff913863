//! The stores of a cluster that an earlier version has written: as a cluster, and each one alone
//! after `trunkline store detach`.
//!
//! `tests/store/4.tar.gz` has the stores `s0` to `s2`, and `6.tar.gz` the same with a key.
//! `11-cluster.tar.gz` has the last entries in the WALs only, and `11-digests.tar.gz` is the same
//! from release 0.5. `WRITE_STORE=DIR` writes these archives, and with a `$TRUNKLINE` of format 4
//! also `4-journal.tar.gz`.

use super::calls::{self, Call, Kind};
use super::client::{Client, EMPTY, payload, sequences};
use super::files;
use super::repeats::Repeats;
use crate::support::Folder;
use crate::support::cluster::Cluster;
use crate::trunkline;
use serde_json::json;
use std::path::Path;
use std::process::Command;

#[test]
fn stores_of_format_4_are_read() {
    assert_is_read(sample());
}

#[test]
fn stores_of_format_11_are_read() {
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        return write(&Path::new(&folder).join("11-cluster.tar.gz"), false);
    }
    assert_is_read(sample_of("11-cluster"));
}

#[test]
fn stores_with_digests_and_witnesses_are_read() {
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        return write(&Path::new(&folder).join("11-digests.tar.gz"), false);
    }
    assert_is_read(sample_of("11-digests"));
}

/// The catalog has marked a consumer as deleted, and the only server of its stream still has it.
#[test]
fn stores_with_a_consumer_that_was_deleted_offline_are_read() {
    let _repeats = Repeats::allow();
    let is_gone = |names: &serde_json::Value| names["consumers"] == json!(["kept"]);
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut cluster = Cluster::start(trunkline(), 3);
        let mut client = cluster.client();
        client.add_stream("S", json!({"num_replicas": 1}));
        client.store("S.a", &[], "first");
        client.add_consumer("S", "gone", json!({}));
        client.add_consumer("S", "kept", json!({}));
        let home = cluster.leader("S");
        cluster[home].stop("KILL");
        let mut client = cluster.client();
        client.insist("CONSUMER.DELETE.S.gone", EMPTY);
        client.until("CONSUMER.NAMES.S", EMPTY, is_gone);
        cluster.stop_all("TERM");
        let archive = Path::new(&folder).join("11-deleted-consumer.tar.gz");
        return pack(&cluster, &archive);
    }
    let mut cluster = sample_of("11-deleted-consumer");
    cluster.start_all();
    let mut client = cluster.client();
    client.until("STREAM.INFO.S", EMPTY, |it| {
        it["state"]["consumer_count"] == 1
    });
    assert!(is_gone(&client.must("CONSUMER.NAMES.S", EMPTY)));
    assert_eq!(sequences(&client.fetch("S", "kept", 1)), [1]);
}

/// A power cut has left the last entry of a Raft log in the journal only.
#[test]
fn stores_of_format_4_with_a_journal_are_read() {
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        return write(&Path::new(&folder).join("4-journal.tar.gz"), true);
    }
    assert_is_read(sample_of("4-journal"));
}

fn assert_is_read(mut cluster: Cluster) {
    for member in &cluster.members {
        let (code, report) = store_command("check", member.store());
        assert_eq!(code, Some(0), "{report}");
    }
    cluster.start_all();
    cluster.settled("ORDERS", 3);
    verify(&mut cluster.client());
}

#[test]
fn stores_of_format_6_are_read() {
    const KEY: &str = "key: sesame";
    let mut cluster = sample_of("6");
    for member in &mut cluster.members {
        let rejected = member.try_start().expect_err("it is encrypted");
        assert!(rejected.contains("no key is configured"), "{rejected}");
        member.jetstream = Some(KEY.to_owned());
    }
    cluster.start_all();
    cluster.settled("ORDERS", 3);
    verify(&mut cluster.client());
    assert!(!files::contains(cluster[0].store(), "fifth"));
}

#[test]
fn a_detached_store_has_the_entries_of_its_raft_logs() {
    assert_detaches(sample());
}

#[test]
fn a_detached_store_has_the_entries_of_its_wal() {
    assert_detaches(sample_of("11-cluster"));
}

fn assert_detaches(mut cluster: Cluster) {
    for index in 0..2 {
        let member = &mut cluster[index];
        member.routes.clear();
        let rejected = member.try_start().expect_err("it belongs to a cluster");
        assert!(rejected.contains("trunkline store detach"), "{rejected}");
        for command in ["detach", "detach", "check"] {
            let (code, report) = store_command(command, member.store());
            assert_eq!(code, Some(0), "{report}");
        }
        assert!(!member.store().join("jetstream/$RAFT").exists());
        assert!(!member.store().join("jetstream/%wal").exists());
        member.start();
        let mut client = member.client();
        assert_eq!(client.info("ORDERS")["config"]["num_replicas"], 1);
        client.update("ORDERS", json!({"max_msgs": 100}));
        verify(&mut client);
        let (code, report) = store_command("detach", member.store());
        assert!(
            code == Some(2) && report.contains("stop it first"),
            "{report}"
        );
    }
}

/// From some write on, all writes fail. The files are then as after a kill.
#[test]
fn expensive_a_detach_that_ends_at_any_step_can_be_repeated() {
    let original = sample();
    let (_, report) = store_command("check", original[0].store());
    assert!(
        !report.contains("to 4,"),
        "the last message is in the Raft log only: {report}"
    );
    for allowed in 0.. {
        let mut alone = Cluster::plan(trunkline(), 1);
        let member = &mut alone[0];
        files::copy(original[0].store(), member.store());
        let mut writes = 0;
        let decide = |call: &Call| {
            writes += usize::from(matches!(
                call.kind,
                Kind::Write | Kind::Rename | Kind::Remove
            ));
            (writes > allowed).then_some(libc::EIO)
        };
        let store = member.store();
        calls::watch(decide, || store_command("detach", store));
        if std::fs::read(store.join("jetstream/%server")).is_ok_and(|name| name == b"\n")
            && files::contains(store, "trunkline store 4")
        {
            let rejected = member.try_start().expect_err("it is half detached");
            assert!(rejected.contains("run it again"), "{rejected}");
        }
        let (code, report) = store_command("detach", member.store());
        assert_eq!(code, Some(0), "after {allowed} writes: {report}");
        member.routes.clear();
        member.start();
        verify(&mut member.client());
        if writes <= allowed {
            return;
        }
    }
}

/// Three servers on the sample's stores. They do not run yet.
fn sample() -> Cluster {
    sample_of("4")
}

pub(super) fn sample_of(format: &str) -> Cluster {
    let cluster = Cluster::plan(trunkline(), 3);
    unpack_sample(format, &cluster);
    cluster
}

/// Gives each server its store from the sample.
pub(super) fn unpack_sample(format: &str, cluster: &Cluster) {
    let folder = Folder::create().expect("a folder");
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/store/{format}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).arg("-C").arg(folder.path());
    assert!(tar.status().expect("tar runs").success());
    for member in &cluster.members {
        files::copy(&folder.path().join(&member.name), member.store());
    }
}

/// The exit code and the output of a command of `trunkline store`.
pub(super) fn store_command(command: &str, store: &Path) -> (Option<i32>, String) {
    let mut program = Command::new(trunkline().command().get_program());
    let output = program.args(["store", command]).arg(store).output();
    let output = output.expect("the program runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), text)
}

/// Checks all that [`write`] has stored, and goes on with it.
fn verify(client: &mut Client) {
    let state = client.info("ORDERS")["state"].take();
    assert_eq!([&state["messages"], &state["first_seq"]], [3, 2], "{state}");
    assert_eq!(client.get("ORDERS", json!({"seq": 2})), "second");
    assert_eq!(client.get("KV", json!({"last_by_subj": "KV.one"})), "1");
    let reader = client.consumer("ORDERS", "reader");
    assert_eq!(reader["ack_floor"]["stream_seq"], 2, "{reader}");
    assert_eq!(reader["num_ack_pending"], 1, "{reader}");
    assert_eq!(payload(&client.fetch("ORDERS", "reader", 1)[0]), "fourth");
    assert_eq!(client.store("ORDERS.a", &[], "fifth"), 5);
}

/// Writes the sample. `s2` has missed the last changes, and the others are killed right after them.
fn write(archive: &Path, with_journal: bool) {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster[0].client();
    client.add_stream("ORDERS", json!({}));
    client.add_stream("KV", json!({"max_msgs_per_subject": 1}));
    // The wait for an ack does not end within a century.
    let ack_wait = super::client::seconds(100 * 366 * 86_400);
    client.add_consumer(
        "ORDERS",
        "reader",
        json!({"num_replicas": 3, "ack_wait": ack_wait}),
    );
    for (subject, body) in [
        ("ORDERS.a", "first"),
        ("ORDERS.b", "second"),
        ("KV.one", "0"),
    ] {
        client.store(subject, &[], body);
    }
    for stream in ["ORDERS", "KV"] {
        cluster.settled(stream, 3);
        cluster.hand_over(stream, 1);
    }
    let _repeats = Repeats::allow();
    cluster[2].stop("INT");
    client.insist("STREAM.NAMES", EMPTY);
    client.store("KV.one", &[], "1");
    client.store("ORDERS.a", &[], "third");
    client.must("STREAM.MSG.DELETE.ORDERS", json!({"seq": 1}));
    let deliveries = client.fetch("ORDERS", "reader", 2);
    assert_eq!(sequences(&deliveries), [2, 3]);
    client.ack(&deliveries[..1]);
    let mut flushed = Vec::new();
    if with_journal {
        for _ in 0..500 {
            client.store("KV.busy", &[], "");
        }
        for index in 0..2 {
            assert!(cluster[index].store().join("jetstream/%journal").exists());
            let mut logs = files::files(&cluster[index].store().join("jetstream/$RAFT"));
            logs.retain(|it| files::is_segment(it) && it.to_string_lossy().contains("/ORDERS."));
            let read = |path| (std::fs::read(&path).expect("a file"), path);
            flushed.extend(logs.into_iter().map(read));
        }
    }
    client.store("ORDERS.a", &[], "fourth");
    cluster.stop_all("KILL");
    for (content, path) in flushed {
        std::fs::write(path, content).expect("a file");
    }
    pack(&cluster, archive);
}

pub(super) fn pack(cluster: &Cluster, archive: &Path) {
    let folder = Folder::create().expect("a folder");
    for member in &cluster.members {
        let copy = folder.path().join(&member.name);
        std::fs::create_dir_all(&copy).expect("a folder");
        files::copy(member.store(), &copy);
    }
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(archive).arg("-C").arg(folder.path());
    assert!(
        tar.args(cluster.members.iter().map(|member| &member.name))
            .status()
            .expect("tar runs")
            .success()
    );
}
