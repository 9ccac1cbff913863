//! The write-ahead log (WAL) of a server in a cluster: damage, erasure, encryption, fewer shards,
//! and the way back to an earlier version.

use super::calls::{self, Call, Kind};
use super::client::{EMPTY, sequences};
use super::files;
use super::repeats::Repeats;
use super::samples::store_command;
use crate::support::Launch;
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::support::ledger::Ledger;
use crate::trunkline;
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const COPY: &str = "is fetching a new copy";

fn wal(member: &Member) -> PathBuf {
    member.store().join("jetstream/%wal")
}

/// Flips a bit wherever the WAL has the text. Returns whether it has.
fn damage(member: &Member, text: &str) -> bool {
    files::damage(&wal(member), text, |bytes| bytes[0] ^= 1)
}

#[test]
fn only_the_stream_whose_entry_is_damaged_gets_a_copy() {
    // With one shard, both streams are in one WAL.
    let mut cluster = Cluster::start(Launch::trunkline(1), 3);
    let mut client = cluster.client();
    for stream in ["HIT", "SPARED"] {
        client.add_stream(stream, json!({}));
        cluster.settled(stream, 3);
    }
    for (stream, body, count) in [
        ("SPARED", "one", 1),
        ("HIT", "a mark", 1),
        ("SPARED", "two", 2),
    ] {
        client.store(&format!("{stream}.a"), &[], body);
        cluster[2].await_replica(stream, count);
    }
    eventually("the last entry is in the WAL", || {
        require(files::contains(&wal(&cluster[2]), "two"), "")
    });
    let _repeats = Repeats::allow();
    cluster.stop_all("KILL");
    assert!(damage(&cluster[2], "a mark"));
    let (code, report) = store_command("check", cluster[2].store());
    assert!(
        code == Some(1) && report.contains("write-ahead log"),
        "{report}"
    );

    // On a slow machine, the segment may have got the message meanwhile.
    let is_needed = !files::contains(&cluster[2].store().join("jetstream/$G"), "a mark");
    let before = cluster[2].log().len();
    cluster.start_all();
    for (stream, count, last) in [("HIT", 1, "a mark"), ("SPARED", 2, "two")] {
        cluster.settled(stream, 3);
        cluster[2].await_replica(stream, count);
        cluster.hand_over(stream, 2);
        assert_eq!(cluster.client().get(stream, json!({"seq": count})), last);
    }
    let log = cluster[2].log().split_off(before);
    let copies: Vec<&str> = log.lines().filter(|line| line.contains(COPY)).collect();
    let is_copied = copies.iter().any(|line| line.contains("HIT"));
    assert!(is_copied || !is_needed, "{log}");
    assert!(!copies.iter().any(|line| line.contains("SPARED")), "{log}");
}

#[test]
fn a_server_that_has_lost_its_wal_gets_all_again() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 20);
    let _repeats = Repeats::allow();
    cluster.stop_all("KILL");
    fs::remove_dir_all(wal(&cluster[0])).expect("a folder");
    cluster.start_all();
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);
}

/// Stops a cluster with a stream, moves all WALs away, and starts the servers.
fn start_without_wals() -> (Cluster, Ledger, Repeats) {
    let mut cluster = Cluster::start(trunkline(), 3);
    let ledger = Ledger::begin(&cluster, "S", 20);
    let repeats = Repeats::allow();
    cluster
        .members
        .iter()
        .for_each(|it| it.await_replica("S", 20));
    cluster.stop_all("INT");
    for member in &mut cluster.members {
        fs::rename(wal(member), member.store().join("away")).expect("a folder");
        member.start();
    }
    (cluster, ledger, repeats)
}

#[test]
fn a_cluster_returns_when_all_wals_are_put_back() {
    let (mut cluster, mut ledger, _repeats) = start_without_wals();
    eventually("the servers say what they wait for", || {
        require(
            cluster
                .members
                .iter()
                .all(|it| it.log().contains("It is waiting for")),
            "",
        )
    });
    cluster.stop_all("INT");
    for member in &cluster.members {
        fs::rename(member.store().join("away"), wal(member)).expect("there is no new WAL");
    }
    cluster.start_all();
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);
}

#[test]
fn a_cluster_without_any_wal_is_rescued() {
    let (cluster, mut ledger, _repeats) = start_without_wals();
    // Each server takes the request for itself. The routes may not be there yet.
    for member in &cluster.members {
        member
            .admin()
            .api("META.RESCUE", json!({"quorum_needed": 3}));
    }
    // No replica can prove that its files have all that its WAL had.
    let has_loss = |info: &Value| info["state"]["lost"]["msgs"][0] == 21;
    cluster.client().until("STREAM.INFO.S", EMPTY, has_loss);
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);
}

#[test]
fn erased_messages_and_deleted_streams_leave_the_wal_while_others_go_on() {
    let cluster = Cluster::start(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "BUSY", 5);
    let mut client = cluster.client();
    for (stream, request, body) in [
        ("ERASED", "STREAM.MSG.DELETE", json!({"seq": 1})),
        ("DELETED", "STREAM.DELETE", super::client::EMPTY),
    ] {
        client.add_stream(stream, json!({}));
        cluster.settled(stream, 3);
        let secret = format!("a secret of {stream}");
        client.store(&format!("{stream}.a"), &[], &secret);
        eventually("the WAL has the message", || {
            require(files::contains(&wal(&cluster[0]), &secret), "")
        });
        client.must(&format!("{request}.{stream}"), body);
        for member in &cluster.members {
            eventually("no file has the message", || {
                ledger.store(&cluster, 1);
                require(!files::contains(member.store(), &secret), &member.name)
            });
        }
    }
    ledger.verify(&cluster, 3);
}

#[test]
fn expensive_a_first_key_and_a_new_key_cover_entries_that_only_the_wal_has() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    let _repeats = Repeats::allow();
    for lines in ["key: one", "key: two\nprev_key: one\ncipher: aes"] {
        cluster.stop_all("KILL");
        for member in &mut cluster.members {
            member.jetstream = Some(lines.to_owned());
        }
        cluster.start_all();
        ledger.store(&cluster, 10);
        for member in &cluster.members {
            eventually("no file has a message", || {
                require(!files::contains(member.store(), "message-"), &member.name)
            });
        }
    }
    ledger.verify(&cluster, 3);
}

#[test]
fn a_start_with_fewer_shards_reads_all_wals() {
    let mut cluster = Cluster::start(Launch::trunkline(4), 3);
    let ledgers = ["A", "B", "C", "D", "E"].map(|stream| Ledger::begin(&cluster, stream, 5));
    let _repeats = Repeats::allow();
    // The second start needs what the first one has taken over.
    for _ in 0..2 {
        cluster.stop_all("KILL");
        for member in &mut cluster.members {
            member.launch = Launch::trunkline(1);
        }
        cluster.start_all();
    }
    ledgers.iter().for_each(|ledger| ledger.verify(&cluster, 3));
    for member in &cluster.members {
        assert!(!member.log().contains(COPY), "{}", member.log());
        eventually("the files of earlier runs are gone", || {
            let names = files::files(&wal(member)).into_iter();
            let names = names.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
            let runs = names.filter_map(|name| name.split('-').next()?.parse().ok());
            let runs: Vec<u64> = runs.collect();
            require(runs.iter().min() == runs.iter().max(), format!("{runs:?}"))
        });
    }
}

/// `$TRUNKLINE_EARLIER` may name the program of an earlier version, which then opens the stores.
#[test]
fn a_downgrade_leaves_all_entries_in_the_files_of_format_4() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 20);
    let mut client = cluster.client();
    client.add_consumer("S", "C", json!({}));
    let deliveries = client.fetch("S", "C", 5);
    client.ack(&deliveries);
    let _repeats = Repeats::allow();
    cluster.stop_all("KILL");
    for member in &mut cluster.members {
        for command in ["downgrade", "downgrade", "check"] {
            let (code, report) = store_command(command, member.store());
            assert_eq!(code, Some(0), "{report}");
        }
        let format = fs::read_to_string(member.store().join("jetstream/trunkline"));
        assert_eq!(format.expect("a store"), "trunkline store 4\n");
        assert!(!wal(member).exists());
        if let Some(program) = std::env::var_os("TRUNKLINE_EARLIER") {
            member.launch = Launch::of(program.into()).flags(["--shards", "2"]);
        }
    }
    cluster.start_all();
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);
    assert_eq!(sequences(&cluster.client().fetch("S", "C", 1)), [6]);
    for member in &cluster.members {
        assert!(!member.log().contains(COPY), "{}", member.log());
    }
}

#[test]
fn a_downgrade_on_a_full_disk_asks_for_space_and_can_be_repeated() {
    let is_full = AtomicBool::new(false);
    let decide = |call: &Call| {
        let is_of_raft_log = call.path.to_string_lossy().contains("RAFT/streams/ORDERS.");
        let fails = matches!(call.kind, Kind::Write) && is_of_raft_log && is_full.load(SeqCst);
        fails.then_some(libc::ENOSPC)
    };
    calls::watch(decide, || {
        let mut cluster = Cluster::start(trunkline(), 3);
        cluster.client().add_stream("ORDERS", json!({}));
        cluster.settled("ORDERS", 3);
        let _repeats = Repeats::allow();
        cluster.stop_all("KILL");
        is_full.store(true, SeqCst);
        let (code, report) = store_command("downgrade", cluster[0].store());
        assert!(code == Some(2) && report.contains("Free space"), "{report}");
        is_full.store(false, SeqCst);
        let (code, report) = store_command("downgrade", cluster[0].store());
        assert!(code == Some(0) && report.contains("format 4,"), "{report}");
    });
}
