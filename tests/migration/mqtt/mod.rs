//! MQTT sessions, their queues and retained messages outlast the commands of `trunkline store`.
//!
//! `tests/store/7.tar.gz` to `10.tar.gz` have stores with them. `WRITE_STORE=DIR` writes such
//! archives with this version.

mod scene;
mod spread;

use super::{LATEST, files, nats, text_of, trunkline};
use crate::mqtt::device::{QOS_1, RETAIN, contains};
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::support::{ClosedPort, Folder, Launch};
use scene::{
    assert_retained, assert_sessions, await_retained, connect, describe, fill, subscriber,
};
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

const BROUGHT: &str = "MQTT sessions: 5, subscriptions: 6, queued messages: 7, retained messages: \
                       2, held messages of QoS 2: 1, pending PUBRELs: 1";

/// One server or a cluster, with listeners for MQTT.
struct Brokers {
    cluster: Cluster,
    ports: Vec<ClosedPort>,
}

impl Brokers {
    fn plan(launch: Launch, size: usize) -> Brokers {
        let mut cluster = Cluster::plan(launch, size);
        let listen = |member: &mut Member| {
            let port = ClosedPort::reserve();
            member.lines = format!("mqtt {{ listen: \"{}\" }}", port.address());
            member.routes.retain(|_| size > 1);
            port
        };
        let ports = cluster.members.iter_mut().map(listen).collect();
        Brokers { cluster, ports }
    }

    fn in_domain(mut self, domain: &str) -> Brokers {
        self.cluster[0].jetstream = Some(format!("domain: {domain}"));
        self
    }

    /// Returns the address of the first one.
    fn start(&mut self) -> SocketAddr {
        self.cluster.members.iter_mut().for_each(Member::start);
        if self.ports.len() > 1 {
            self.cluster.await_health();
        }
        self.ports[0].address()
    }

    fn store(&self) -> &Path {
        self.cluster[0].store()
    }

    /// Stops nats-servers after [`fill`], when each has noted all of it.
    fn stop_when_settled(&mut self) {
        for member in &self.cluster.members {
            eventually("nats-server has noted all", || {
                let page = member.page("/jsz?consumers=true");
                let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
                let accounts = list(&page["account_details"]);
                let streams = accounts.iter().flat_map(|it| list(&it["stream_detail"]));
                let streams: Vec<Value> = streams.collect();
                let of_sessions = streams.iter().filter(|it| it["name"] != "$MQTT_rmsgs");
                let consumers = of_sessions.flat_map(|it| list(&it["consumer_detail"]));
                let consumers: Vec<Value> = consumers.collect();
                let sum = |all: &[Value], path| -> u64 {
                    all.iter().filter_map(|it| it.pointer(path)?.as_u64()).sum()
                };
                // Of 5 sessions, 2 retained, 6 queued, 1 held and 1 released message.
                let found = [
                    sum(&streams, "/state/messages"),
                    sum(&consumers, "/delivered/consumer_seq"),
                    sum(&consumers, "/num_ack_pending"),
                ];
                require(found == [15, 5, 3], format!("{found:?}"))
            });
        }
        self.cluster.stop_all("INT");
    }
}

/// Runs `trunkline store WORDS PATHS`, which must end with this code. Returns all that it says.
#[track_caller]
fn store_command(words: &[&str], paths: &[&Path], code: i32) -> String {
    let mut command = Command::new(trunkline().command().get_program());
    let output = command.arg("store").args(words).args(paths).output();
    let output = output.expect("the command starts");
    let text = text_of(&output);
    assert_eq!(output.status.code(), Some(code), "{words:?}: {text}");
    text
}

fn features_of(store: &Path) -> Vec<String> {
    let format = format_of(store);
    let features = format.lines().filter_map(|line| line.strip_prefix('+'));
    let mut features: Vec<String> = features.map(str::to_owned).collect();
    features.sort_unstable();
    features
}

fn format_of(store: &Path) -> String {
    fs::read_to_string(store.join("jetstream/trunkline")).expect("it is a store")
}

fn assert_all(address: SocketAddr, is_trunkline: bool) {
    assert_retained(address);
    assert_sessions(address, is_trunkline);
}

fn filled_nats_server() -> Brokers {
    let mut theirs = Brokers::plan(nats(LATEST), 1).in_domain("hub");
    fill(theirs.start());
    theirs.stop_when_settled();
    theirs
}

#[test]
fn the_clients_of_nats_server_go_on_after_an_import() {
    let theirs = filled_nats_server();
    let mut ours = Brokers::plan(trunkline(), 1);
    for words in [&["import", "--dry-run"][..], &["import"]] {
        let report = store_command(words, &[theirs.store(), ours.store()], 0);
        assert!(report.contains(BROUGHT), "{report}");
        assert!(!report.contains("left out"), "{report}");
    }
    assert_eq!(features_of(ours.store()), ["mqtt-sessions", "wal"]);
    let report = store_command(&["check"], &[ours.store()], 0);
    assert!(report.contains("streams: 1, damaged: 0"), "{report}");
    assert_all(ours.start(), true);
}

#[test]
fn an_import_names_what_the_store_lacks() {
    let theirs = filled_nats_server();
    let mut ours = Brokers::plan(trunkline(), 1);
    let streams = theirs.store().join("jetstream/$G/streams");
    fs::remove_dir_all(streams.join("$MQTT_rmsgs")).expect("it is there");
    fs::remove_dir_all(streams.join("$MQTT_msgs/obs")).expect("it is there");
    let paths = [theirs.store(), ours.store()];
    let report = store_command(&["import"], &paths, 1);
    assert!(report.contains("$MQTT_rmsgs is not in this"), "{report}");
    let report = store_command(&["import", "--accept-loss"], &paths, 0);
    for line in ["LOST: $MQTT_rmsgs", r#""a.*" of "busy" has no consumer"#] {
        assert!(report.contains(line), "{report}");
    }
    let mut busy = connect(ours.start(), "busy");
    for expected in ["a/1 early 1", "a/2 early 1", "a/3 early 1", "a/4 later 1"] {
        assert_eq!(describe(&busy.peek()), expected);
    }
}

#[test]
fn expensive_the_clients_of_a_cluster_go_on_after_an_import() {
    let mut theirs = Brokers::plan(nats(LATEST), 3);
    fill(theirs.start());
    theirs.stop_when_settled();
    let mut ours = Brokers::plan(trunkline(), 3);
    for (from, to) in theirs.cluster.members.iter().zip(&ours.cluster.members) {
        let report = store_command(&["import"], &[from.store(), to.store()], 0);
        assert!(report.contains(BROUGHT), "{report}");
    }
    ours.cluster.members.iter_mut().for_each(Member::start);
    assert_all(ours.ports[0].address(), true);
    assert_eq!(
        features_of(ours.store()),
        ["mqtt-sessions", "replicated", "wal"]
    );
}

#[test]
fn clients_go_on_with_nats_server_after_an_export() {
    let mut ours = Brokers::plan(trunkline(), 1);
    let address = ours.start();
    assert_eq!(features_of(ours.store()), ["wal"]);
    subscriber(address, "worker", &[("$share/team/jobs", 1)]).leave();
    connect(address, "with.dot").leave();
    connect(address, "").publish(RETAIN | QOS_1, "keep/with space", "x");
    fill(address);
    ours.cluster.stop_all("KILL");
    assert_eq!(features_of(ours.store()), ["mqtt-sessions", "wal"]);

    let mut theirs = Brokers::plan(nats(LATEST), 1).in_domain("hub");
    let paths = [ours.store(), theirs.store()];
    let report = store_command(&["export", "--domain", "hub"], &paths, 0);
    let left = report.lines().filter(|line| line.contains("LEFT BEHIND"));
    let left: Vec<&str> = left.collect();
    let expected = ["worker", "team", "with.dot", "sender", "topic"];
    let is_named = |word: &&str| left.iter().any(|line| line.contains(word));
    assert!(left.len() == 5 && expected.iter().all(is_named), "{report}");

    let mut again = Brokers::plan(trunkline(), 1);
    store_command(&["import"], &[theirs.store(), again.store()], 0);
    let address = theirs.start();
    await_retained(address);
    assert_all(address, false);
    assert_all(again.start(), false);
}

/// Servers for a store of this format: 8 and 10 are of a cluster, and 9 and 10 have a key.
fn brokers_of(format: u8) -> Brokers {
    let size = if matches!(format, 8 | 10) { 3 } else { 1 };
    let mut ours = Brokers::plan(trunkline(), size);
    for member in ours.cluster.members.iter_mut().filter(|_| format > 8) {
        member.jetstream = Some("key: sesame".to_owned());
    }
    ours
}

fn tar(flag: &str, archive: &Path, folder: &Path, words: &[&str]) {
    let mut tar = Command::new("tar");
    tar.arg(flag).arg(archive).arg("-C").arg(folder).args(words);
    assert!(tar.status().expect("tar runs").success());
}

/// Servers on the sample of a format. They do not run yet. The archive of a cluster has the stores
/// `s0` to `s2`.
fn sample(format: u8) -> Brokers {
    let ours = brokers_of(format);
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/store/{format}.tar.gz"));
    for member in &ours.cluster.members {
        let own = ["--strip-components=1", &member.name];
        let words = if member.routes.is_empty() {
            &[][..]
        } else {
            &own
        };
        tar("-xzf", &archive, member.store(), words);
        assert_eq!(
            format_of(member.store()),
            format!("trunkline store {format}\n")
        );
    }
    ours
}

/// The sample passes `store check`, and has all that [`fill`] has left.
fn assert_sample_is_read(format: u8) {
    let mut ours = sample(format);
    for member in &ours.cluster.members {
        let folder = Folder::create().expect("a folder");
        let store = member.store();
        let config = folder.path().join("server.conf");
        let lines = member.jetstream.as_deref().unwrap_or_default();
        fs::write(&config, format!("jetstream {{ {lines} }}")).expect("a file");
        let report = store_command(&["check", "-c"], &[&config, store], 0);
        assert!(report.contains("streams: 1, damaged: 0"), "{report}");
        let has_text = |bytes: &Vec<u8>| contains(bytes, b"dotted");
        assert_eq!(files(store).values().any(has_text), format < 9);
    }
    assert_all(ours.start(), true);
}

#[test]
fn a_store_of_format_7_is_read() {
    assert_sample_is_read(7);
    let report = store_command(&["repair"], &[sample(7).store()], 0);
    assert!(report.contains("repaired: 0"), "{report}");
}

#[test]
fn stores_of_format_8_are_read() {
    assert_sample_is_read(8);
}

#[test]
fn a_store_of_format_9_is_read() {
    assert_sample_is_read(9);
}

#[test]
fn stores_of_format_10_are_read() {
    assert_sample_is_read(10);
}

#[test]
fn a_repair_keeps_the_sessions() {
    let mut ours = sample(7);
    for (name, mut bytes) in files(ours.store()) {
        if let Some(at) = bytes.windows(6).position(|it| it == b"dotted") {
            bytes[at] ^= 1;
            fs::write(ours.store().join(name), bytes).expect("the file exists");
        }
    }
    store_command(&["check"], &[ours.store()], 1);
    let elsewhere = Folder::create().expect("a folder");
    store_command(&["export"], &[ours.store(), elsewhere.path()], 1);
    let report = store_command(&["repair"], &[ours.store()], 0);
    assert!(report.contains("LOST: message 1\n"), "{report}");
    store_command(&["check"], &[ours.store()], 0);
    assert_sessions(ours.start(), true);
}
