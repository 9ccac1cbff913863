//! `durability: written` with real processes. A copy of a store has another page cache, so it
//! stands for a power cut here. `scripts/power-cuts` makes real ones.

use super::calls::{self, Call, Kind};
use super::client::{Client, EMPTY, payload, stream_config, text};
use super::files;
use super::repeats::Repeats;
use super::samples::{pack, sample_of, store_command};
use crate::support::Folder;
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::trunkline;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use trunkline::wal::FileName;

const LOSS: &str = "may have lost messages from sequence";

pub(super) fn plan(servers: usize, jetstream: &str) -> Cluster {
    let mut cluster = Cluster::plan(trunkline(), servers);
    for member in &mut cluster.members {
        member.jetstream = Some(jetstream.to_owned());
        member.routes.retain(|_| servers > 1);
    }
    cluster
}

pub(super) fn start(servers: usize, jetstream: &str) -> Cluster {
    let mut cluster = plan(servers, jetstream);
    start_again(&mut cluster);
    cluster
}

fn start_again(cluster: &mut Cluster) {
    match &mut cluster.members[..] {
        [alone] => alone.start(),
        _ => cluster.start_all(),
    }
}

/// Whether the early log of a server has a batch.
pub(super) fn writes_early(member: &Member) -> bool {
    let all = files::files(member.store());
    all.iter().any(|path| {
        let name = path
            .file_name()
            .and_then(|it| FileName::parse(it.to_str()?));
        name.is_some_and(FileName::is_early_log)
            && fs::read(path).is_ok_and(|it| it.starts_with(b"TRKLWAL"))
    })
}

/// Publishes to a new stream until all its servers use their early logs, and ends them. Returns the
/// last sequence.
fn publish_and_end(cluster: &mut Cluster, signal: &str) -> u64 {
    let mut client = cluster[0].client();
    client.add_stream("S", json!({"num_replicas": cluster.members.len()}));
    eventually("all servers write early", || {
        client.store("S.a", &[], "earlier");
        require(cluster.members.iter().all(writes_early), "")
    });
    let last = client.store("S.a", &[], "the last one");
    cluster.stop_all(signal);
    last
}

#[test]
fn a_stalled_write_to_the_early_log_holds_up_no_shard() {
    let is_stalled = AtomicBool::new(false);
    let has_stalled = AtomicBool::new(false);
    let must_wait = |call: &Call| {
        let name = call
            .path
            .file_name()
            .and_then(|it| FileName::parse(it.to_str()?));
        let is_early = call.kind == Kind::Write && name.is_some_and(FileName::is_early_log);
        let waits = is_early && is_stalled.load(SeqCst);
        has_stalled.fetch_or(waits, SeqCst);
        waits
    };
    calls::stall(must_wait, || {
        let cluster = start(3, "durability: written");
        let mut client = cluster[0].client();
        client.add_stream("S", json!({}));
        eventually("all servers write early", || {
            client.store("S.a", &[], "earlier");
            require(cluster.members.iter().all(writes_early), "")
        });
        is_stalled.store(true, SeqCst);
        // The flush answers in its place, which takes the shards of two servers.
        eventually("a write stalls", || {
            client.store("S.a", &[], "later");
            require(has_stalled.load(SeqCst), "")
        });
        client.store("S.a", &[], "the last one");
        is_stalled.store(false, SeqCst);
    });
}

pub(super) fn lose_page_cache(member: &Member) {
    let copy = Folder::create().expect("a folder");
    files::copy(member.store(), copy.path());
    files::copy(copy.path(), member.store());
}

/// Returns the next sequence, and the first one that is reported as lost.
fn go_on(cluster: &mut Cluster, last: u64) -> (u64, Option<u64>) {
    start_again(cluster);
    let mut client = cluster[0].client();
    let info = client.until("STREAM.INFO.S", EMPTY, |it| {
        it["state"]["messages"] == last
            && (cluster.members.len() == 1 || it["cluster"]["leader"].is_string())
    });
    assert_eq!(client.get("S", json!({"seq": last})), "the last one");
    client.add_consumer("S", "C", json!({"deliver_policy": "last"}));
    assert_eq!(payload(&client.fetch("S", "C", 1)[0]), "the last one");
    (
        client.store("S.a", &[], "later"),
        info["state"]["lost"]["msgs"][0].as_u64(),
    )
}

#[test]
fn a_kill_of_all_servers_loses_nothing() {
    let _repeats = Repeats::allow();
    for servers in [1, 3] {
        let mut cluster = start(servers, "durability: written, key: sesame");
        let last = publish_and_end(&mut cluster, "KILL");
        assert!(!files::contains(cluster[0].store(), "the last one"));
        assert_eq!(go_on(&mut cluster, last), (last + 1, None));
    }
}

#[test]
fn a_power_cut_after_a_clean_stop_or_of_a_minority_skips_nothing() {
    let _repeats = Repeats::allow();
    for (servers, signal) in [(1, "TERM"), (3, "KILL")] {
        let mut cluster = start(servers, "durability: written");
        let last = publish_and_end(&mut cluster, signal);
        lose_page_cache(&cluster[0]);
        assert_eq!(go_on(&mut cluster, last), (last + 1, None));
    }
}

#[test]
fn a_power_cut_of_all_servers_is_reported_and_skips_sequences() {
    let _repeats = Repeats::allow();
    for servers in [1, 3] {
        let mut cluster = start(servers, "durability: written");
        let last = publish_and_end(&mut cluster, "KILL");
        cluster.members.iter().for_each(lose_page_cache);
        assert_eq!(
            go_on(&mut cluster, last),
            (last + 1 + 65_536, Some(last + 1))
        );
        cluster[0].await_health();
        let line = format!("{LOSS} {} on", last + 1);
        eventually("the log tells of the loss", || {
            require(
                cluster.members.iter().any(|it| it.log().contains(&line)),
                "",
            )
        });
    }
}

#[test]
fn the_commands_of_the_store_pass_a_loss_on() {
    let mut cluster = start(1, "durability: written");
    let last = publish_and_end(&mut cluster, "KILL");
    lose_page_cache(&cluster[0]);
    let store = cluster[0].store();
    let report = format!("{LOSS} {} on", last + 1);
    let (code, said) = store_command("check", store);
    assert!(code == Some(0) && said.contains(&report), "{said}");

    let copy = Folder::create().expect("a folder");
    files::copy(store, copy.path());
    let mut migrate = Command::new(trunkline().command().get_program());
    migrate
        .args(["migrate", "--back", "--accept-loss", "-js", "-sd"])
        .arg(copy.path());
    let said = format!("{:?}", migrate.output().expect("the program runs"));
    let skipped = format!("to {}", last + 65_536);
    assert!(said.contains(&report) && said.contains(&skipped), "{said}");

    // Without damage, a repair only completes the segments.
    store_command("repair", store);
    for path in files::files(store) {
        let mut bytes = fs::read(&path).expect("a file");
        if let Some(at) = memchr::memmem::find(&bytes, b"earlier") {
            bytes[at] ^= 1;
            fs::write(&path, bytes).expect("a file");
        }
    }
    let (_, said) = store_command("repair", store);
    assert!(said.contains("repaired,"), "{said}");
    start_again(&mut cluster);
    assert_eq!(
        cluster[0].client().store("S.a", &[], "later"),
        last + 1 + 65_536
    );
}

fn in_force(client: &mut Client, name: &str, mut fields: Value) -> Value {
    fields["num_replicas"] = json!(1);
    client.add_stream(name, fields);
    let mut info = client.insist(&format!("STREAM.INFO.{name}"), json!({"trunkline": true}));
    info["trunkline"]["durability"].take()
}

#[test]
fn the_info_of_a_stream_shows_the_durability_in_force() {
    let choice = |name| json!({"metadata": {"trunkline.durability": name}});
    let cluster = start(1, "durability: flushed");
    let client = &mut cluster[0].client();
    assert_eq!(in_force(client, "A", json!({})), "flushed");
    assert_eq!(in_force(client, "B", choice("written")), "written");
    assert_eq!(
        in_force(client, "C", json!({"persist_mode": "async"})),
        "written"
    );
    let rejection = client.api("STREAM.CREATE.D", stream_config("D", choice("fast")));
    assert!(
        text(&rejection["error"]["description"]).contains(r#""flushed" or "written""#),
        "{rejection}"
    );

    let cluster = start(1, r#"durability: written, sync_interval: "2m""#);
    let client = &mut cluster[0].client();
    assert_eq!(in_force(client, "A", json!({})), "written");
    assert_eq!(in_force(client, "B", choice("flushed")), "flushed");
    assert_eq!(
        in_force(client, "C", json!({"sources": [{"name": "A"}]})),
        "flushed"
    );
    assert_eq!(
        in_force(client, "D", json!({"storage": "memory"})),
        Value::Null
    );

    let cluster = start(1, r#"sync_interval: "2m""#);
    assert_eq!(
        in_force(&mut cluster[0].client(), "A", choice("flushed")),
        "sync_interval"
    );
}

/// `tests/store/11-written.tar.gz` has early logs and their marks. `WRITE_STORE=DIR` writes it.
#[test]
fn stores_with_early_logs_are_read() {
    let _repeats = Repeats::allow();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut cluster = start(3, "durability: written");
        publish_and_end(&mut cluster, "KILL");
        // This one then has the state of a suspect member in its WAL.
        lose_page_cache(&cluster[2]);
        cluster[2].start();
        eventually("its earlier files are gone", || {
            require(!writes_early(&cluster[2]), "")
        });
        cluster[2].stop("KILL");
        return pack(&cluster, &Path::new(&folder).join("11-written.tar.gz"));
    }
    let mut cluster = sample_of("11-written");
    cluster.start_all();
    let mut client = cluster.client();
    let state =
        client.until("STREAM.INFO.S", EMPTY, |it| it["state"]["lost"].is_object())["state"].take();
    let last = state["messages"].as_u64().expect("a count");
    assert_eq!(client.get("S", json!({"seq": last})), "the last one");
    assert_eq!(client.store("S.a", &[], "later"), last + 1 + 65_536);
}
