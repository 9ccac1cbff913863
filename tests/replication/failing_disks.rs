//! The disk of one server stands still, or takes nothing.

use super::calls::{self, Call, Kind};
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::http;
use crate::trunkline;
use serde_json::json;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

fn writes_in(call: &Call, store: &OnceLock<PathBuf>) -> bool {
    let is_write = matches!(call.kind, Kind::Write | Kind::Flush);
    is_write && store.get().is_some_and(|it| call.path.starts_with(it))
}

#[test]
fn new_streams_avoid_a_server_whose_disk_stands_still() {
    let store = OnceLock::new();
    calls::stall(
        |call| writes_in(call, &store),
        || {
            let cluster = Cluster::start(trunkline(), 3);
            cluster.client().add_stream("S", json!({}));
            let busy = [cluster.catalog_leader(), cluster.leader("S")];
            let slow = (0..3).find(|it| !busy.contains(it)).expect("a third one");
            let mut client = cluster[busy[0]].client();
            store.get_or_init(|| cluster[slow].store().to_owned());
            client.store("S.a", &[], "one");
            std::thread::sleep(Duration::from_secs(2));
            for (number, replicas) in [1, 1, 1, 3, 3, 3].into_iter().enumerate() {
                let name = format!("N{number}");
                client.add_stream(&name, json!({"num_replicas": replicas}));
                assert_eq!(client.store(&format!("{name}.a"), &[], "one"), 1);
            }
        },
    );
}

#[test]
fn the_error_of_the_write_ahead_log_is_shown_without_an_internal_name() {
    let store = OnceLock::new();
    let decide = |call: &Call| {
        let is_of_stream = call.path.to_string_lossy().contains("$G");
        (writes_in(call, &store) && !is_of_stream).then_some(libc::EIO)
    };
    calls::watch(decide, || {
        let cluster = Cluster::start(trunkline(), 3);
        let mut client = cluster.client();
        client.add_stream("S", json!({}));
        cluster.settled("S", 3);
        let busy = [cluster.catalog_leader(), cluster.leader("S")];
        let failing = (0..3).find(|it| !busy.contains(it)).expect("a third one");
        store.get_or_init(|| cluster[failing].store().to_owned());
        client.store("S.a", &[], "one");
        let error = eventually("the fault is shown", || {
            let error = cluster[failing].page("/healthz")["error"].to_string();
            require(error.contains("cannot write"), error)
        });
        assert!(!error.contains("$RAFT"), "{error}");
    });
}

#[test]
fn a_disk_that_stands_still_for_long_fails_the_full_health_check_only() {
    const TEXT: &str = "JetStream's disk has not completed a write for";
    let store = OnceLock::new();
    let is_frozen = AtomicBool::new(true);
    calls::stall(
        |call| writes_in(call, &store) && is_frozen.load(SeqCst),
        || {
            let cluster = Cluster::start_impatient(trunkline(), 3);
            cluster.client().add_stream("S", json!({}));
            cluster.settled("S", 3);
            let busy = [cluster.catalog_leader(), cluster.leader("S")];
            let slow = &cluster[(0..3).find(|it| !busy.contains(it)).expect("a third one")];
            let get = |path| http::get(slow.server().monitor(), path).expect("an answer");
            let mut client = cluster[busy[1]].client();
            store.get_or_init(|| slow.store().to_owned());
            client.store("S.a", &[], "one");
            eventually("the check fails, and the log says why", || {
                let error = slow.page("/healthz")["error"].to_string();
                require(error.contains(TEXT) && slow.log().contains(TEXT), error)
            });
            assert_eq!(get("/healthz").status, 503);
            assert_eq!(get("/healthz?js-server-only=true").status, 200);
            assert_eq!(get("/healthz?js-enabled-only=true").status, 200);
            assert!(get("/metrics").text().contains(r#"kind="disk""#));
            is_frozen.store(false, SeqCst);
            slow.await_health();
        },
    );
}

#[test]
fn the_console_shows_a_stalled_disk_in_the_row_of_an_unreplicated_stream() {
    let store = OnceLock::new();
    let is_frozen = AtomicBool::new(true);
    calls::stall(
        |call| writes_in(call, &store) && is_frozen.load(SeqCst),
        || {
            let cluster = Cluster::start_impatient(trunkline(), 3);
            let mut client = cluster.client();
            client.add_stream("S", json!({}));
            client.add_stream("ONE", json!({"num_replicas": 1}));
            cluster.settled("S", 3);
            client.store("ONE.a", &[], "one");
            let slow = cluster.leader("ONE");
            let asked = &cluster[(slow + 1) % 3];
            let list = || asked.page("/dashboard/list?of=streams&stream=ONE");
            store.get_or_init(|| cluster[slow].store().to_owned());
            client.begin("S.a", &[], "one");
            client.begin("ONE.a", &[], "two");
            let page = eventually("the stream has the trouble", || {
                let page = list();
                require(page["rows"][0]["trouble"]["kind"] == "disk", page)
            });
            let text = page["rows"][0]["trouble"]["text"].to_string();
            assert!(text.contains(&cluster[slow].name), "{text}");
            is_frozen.store(false, SeqCst);
            eventually("the stream is fine again", || {
                let page = list();
                let row = &page["rows"][0];
                require(row["name"] == "ONE" && row["trouble"].is_null(), page)
            });
        },
    );
}
