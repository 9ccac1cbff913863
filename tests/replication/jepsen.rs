//! The ways in which Jepsen made nats-server 2.12.1 lose data. The numbers are those of its issues.

use super::calls::{self, Call, Kind};
use super::client::{code, sequences};
use super::files;
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::ledger::Ledger;
use crate::trunkline;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

/// #7564. The disks of both followers stand still.
#[test]
fn no_acknowledgement_comes_before_a_majority_has_fsynced() {
    let stalled: Mutex<Vec<PathBuf>> = Mutex::default();
    let must_wait = |call: &Call| {
        // A write to the WAL is a flush too.
        let flushes =
            call.kind == Kind::Flush || (call.kind == Kind::Write && !call.is_on_segment());
        let stores = stalled.lock().expect("no panic");
        flushes && stores.iter().any(|store| call.path.starts_with(store))
    };
    calls::stall(must_wait, || {
        let cluster = Cluster::start(trunkline(), 3);
        Ledger::begin(&cluster, "S", 10).verify(&cluster, 3);
        let leader = cluster.leader("S");
        let mut client = cluster[leader].client();
        let followers = cluster.others(leader).into_iter();
        let stores = followers
            .map(|index| cluster[index].store().to_owned())
            .collect();
        *stalled.lock().expect("no panic") = stores;
        let reply = client.begin("S.a", &["Nats-Msg-Id: waits"], "waits");
        let early = client.answer(&reply, Duration::from_millis(700));
        // One follower is enough for a majority.
        stalled.lock().expect("no panic").pop();
        let is_ack = |answer: &crate::support::Message| {
            answer.status().is_none() && code(&answer.json()) == 0
        };
        let ack = crate::support::cluster::eventually("an acknowledgement", || {
            let reply = client.begin("S.a", &["Nats-Msg-Id: waits"], "waits");
            client
                .answer(&reply, PATIENCE / 20)
                .filter(is_ack)
                .ok_or_else(String::new)
        });
        stalled.lock().expect("no panic").clear();
        assert_eq!(early.filter(is_ack), None);
        assert_eq!(ack.json()["seq"], 11);
    });
}

/// The segments by their inodes, as they were at their last flushes. The open file follows a
/// rename, and keeps its inode from being used again.
#[derive(Default)]
struct Disks(Mutex<BTreeMap<u64, (File, Vec<u8>)>>);

impl Disks {
    fn flush(&self, path: &Path) {
        if let Ok(mut file) = File::options().read(true).write(true).open(path) {
            let inode = file.metadata().expect("a file").ino();
            let mut content = Vec::new();
            file.read_to_end(&mut content).expect("a file");
            self.0
                .lock()
                .expect("no panic")
                .insert(inode, (file, content));
        }
    }

    /// Takes back what the killed servers have not flushed. Their WALs are always flushed.
    fn cut_power(&self) {
        let flushed = std::mem::take(&mut *self.0.lock().expect("no panic"));
        assert!(!flushed.is_empty(), "nothing was flushed");
        for (file, content) in flushed.values() {
            file.set_len(0).expect("a file");
            file.write_all_at(content, 0).expect("a file");
        }
    }
}

/// #7564.
#[test]
fn a_power_cut_of_all_servers_loses_nothing() {
    let disks = Disks::default();
    let note = |call: &Call| {
        if call.kind == Kind::Flush && call.is_on_segment() {
            disks.flush(&call.path);
        }
        None
    };
    calls::watch(note, || {
        let mut cluster = Cluster::start(trunkline(), 3);
        let mut ledger = Ledger::begin(&cluster, "S", 10);
        let mut client = cluster.client();
        client.add_consumer("S", "C", json!({}));
        ledger.under_load(&mut cluster, |cluster, _| {
            let deliveries = client.fetch("S", "C", 5);
            client.ack(&deliveries);
            cluster.stop_all("KILL");
            disks.cut_power();
            cluster.start_all();
        });
        ledger.verify(&cluster, 3);
        assert_eq!(sequences(&cluster.client().fetch("S", "C", 1)), [6]);
    });
}

/// Damages the store of the last leader while no server runs. That one starts first, so it has the
/// best chance to lead again. In the end it must serve a majority.
fn damage_on_a_minority_is_repaired(signal: &str, damage: impl Fn(&Path)) {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 300);
    let mut client = cluster.client();
    client.add_consumer("S", "C", json!({}));
    let deliveries = client.fetch("S", "C", 5);
    client.ack(&deliveries);
    ledger.verify(&cluster, 3);
    let damaged = cluster.leader("S");
    let _repeats = Repeats::allow();
    cluster.stop_all(signal);
    damage(cluster[damaged].store());
    cluster[damaged].start();
    cluster.start_all();
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);

    cluster.hand_over("S", damaged);
    let other = cluster.others(damaged)[0];
    cluster[other].stop("KILL");
    ledger.store(&cluster, 10);
    ledger.verify_on(&cluster, &[damaged]);
    assert_eq!(sequences(&cluster.client().fetch("S", "C", 1)), [6]);
}

/// #7549.
#[test]
fn a_flipped_bit_in_a_replica_loses_nothing() {
    damage_on_a_minority_is_repaired("INT", |store| {
        files::flip_a_bit(&files::first_segment(store, "S"));
    });
}

/// #7549.
#[test]
fn a_shortened_replica_loses_nothing() {
    damage_on_a_minority_is_repaired("KILL", |store| {
        files::cut_in_half(&files::first_segment(store, "S"));
    });
}

/// #7549.
#[test]
fn a_replica_without_files_loses_nothing() {
    damage_on_a_minority_is_repaired("INT", |store| {
        let segment = files::first_segment(store, "S");
        fs::remove_dir_all(segment.parent().expect("a folder")).expect("a folder");
    });
}

/// #7556. The catalog and the server's own log take the place of nats-server's snapshots.
#[test]
fn a_damaged_catalog_deletes_no_stream() {
    damage_on_a_minority_is_repaired("INT", |store| {
        let mut segments = files::files(store);
        let streams = store.join("jetstream/$G");
        segments.retain(|file| files::is_segment(file) && !file.starts_with(&streams));
        assert!(!segments.is_empty(), "the catalog has no files");
        segments.iter().for_each(|file| files::flip_a_bit(file));
    });
}

/// #7567. A follower loses messages that only the leader has besides, and then meets the follower
/// that never had them. These two must not go on with another history.
#[test]
fn a_server_that_lost_its_tail_makes_no_majority() {
    let mut cluster = Cluster::start_impatient(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    let leader = cluster.leader("S");
    let [behind, crashed] = cluster.others(leader)[..] else {
        panic!("two followers");
    };
    let _repeats = Repeats::allow();
    cluster[behind].stop("KILL");
    ledger.store(&cluster, 300);
    cluster[leader].signal("STOP");
    // After a clean stop, the server knows how long its log was.
    cluster[crashed].stop("INT");
    files::cut_in_half(&files::first_segment(cluster[crashed].store(), "S"));
    cluster[crashed].start();
    cluster[behind].start();
    cluster.catalog_leader();
    let mut client = cluster.client();
    for _ in 0..25 {
        client.begin(
            "S.a",
            &["Nats-Expected-Last-Sequence: 10"],
            "another history",
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    while let Some(answer) = client.any_answer(Duration::from_millis(100)) {
        assert!(
            answer.status().is_some(),
            "a leader has answered: {}",
            answer.json()
        );
    }
    cluster[leader].signal("CONT");
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);
}

/// #7545. The leader is killed or paused just after each change of members has begun.
#[test]
fn faults_during_changes_of_members_split_nothing() {
    let mut cluster = Cluster::start_impatient(trunkline(), 5);
    let mut ledger = Ledger::begin(&cluster, "S", 300);
    ledger.under_load(&mut cluster, |cluster, load| {
        let old = cluster.leader("S");
        cluster.client().update("S", json!({"num_replicas": 5}));
        cluster[old].stop("KILL");
        load.await_progress();
        cluster.start_all();
        cluster.settled("S", 5);

        let old = cluster.leader("S");
        cluster.client().update("S", json!({"num_replicas": 3}));
        cluster[old].signal("STOP");
        load.await_progress();
        cluster[old].signal("CONT");
        cluster.await_health();
        cluster.settled("S", 3);

        let old = cluster.leader("S");
        cluster
            .client()
            .must("STREAM.PEER.REMOVE.S", json!({"peer": cluster[old].name}));
        cluster[old].stop("KILL");
        cluster.settled("S", 3);
        load.await_progress();
        cluster.start_all();
        cluster[old].await_no_replica("S");
    });
    ledger.verify(&cluster, 3);
}
