//! A start reads little of a large stream, and damage in the rest is still told.

use super::calls::{self, Call, Kind};
use super::tools::{PATIENCE, await_health, health, segments, store_check};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, http, wait_until};
use serde_json::json;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use trunkline::log::Checkpoint;

const MESSAGES: u64 = 100;

/// Waits until the checkpoint of `S` is as `is_it` wants its bytes.
fn await_checkpoint(server: &StoringServer, is_it: impl Fn(&[u8]) -> bool) {
    let path = segments(server.store(), "S")[0].with_file_name("checkpoint");
    let is_there = || fs::read(&path).is_ok_and(|bytes| is_it(&bytes));
    assert!(wait_until(PATIENCE, is_there), "no such checkpoint");
}

/// Stores 50 MB in `S`, and waits for the checkpoint that follows in the background.
fn fill(server: &StoringServer, client: &mut ApiClient, subject: &str) {
    for _ in 0..MESSAGES {
        assert!(client.store(subject, &vec![b'x'; 500_000])["seq"].is_u64());
    }
    await_checkpoint(server, |bytes| {
        Checkpoint::head_bytes(bytes) < bytes.len() as u64
    });
}

/// Changes a byte as a disk does: the time of the file stays.
fn overwrite(path: &Path, place: u64) {
    let time = fs::metadata(path).and_then(|file| file.modified());
    let file = File::options().write(true).open(path).expect("a segment");
    file.write_all_at(b"y", place).expect("a segment");
    file.set_modified(time.expect("a time")).expect("a segment");
}

/// A stopped server whose stream has 50 MB, and damage in the first message.
fn damaged(signal: &str) -> StoringServer {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    fill(&server, &mut client, "s");
    server.stop(signal);
    overwrite(&segments(server.store(), "S")[0], 100_000);
    server
}

#[test]
fn damage_before_a_checkpoint_is_reported_when_it_is_read_and_from_then_on() {
    for signal in ["INT", "KILL"] {
        let mut server = damaged(signal);
        assert_eq!(store_check(server.store()).0, Some(1));
        server.start_again();
        let mut client = server.client();
        let state = client.state("S");
        assert!(state["lost"].is_null(), "the segment was read: {state}");
        assert_eq!(state["messages"], MESSAGES);
        let answer = client.api("STREAM.MSG.GET.S", r#"{"seq":1}"#);
        assert_eq!(answer["error"]["code"], 500, "{answer}");
        server.restart("INT");
        assert_eq!(server.client().state("S")["lost"]["msgs"], json!([1]));
    }
}

#[test]
fn a_start_reads_all_segments_if_the_checkpoint_is_damaged() {
    let mut server = damaged("INT");
    let checkpoint = segments(server.store(), "S")[0].with_file_name("checkpoint");
    let mut bytes = fs::read(&checkpoint).expect("a checkpoint");
    let place = bytes.len() - 10;
    bytes[place] ^= 1;
    fs::write(checkpoint, bytes).expect("a checkpoint");
    server.start_again();
    let state = server.client().state("S");
    assert_eq!(state["lost"]["msgs"], json!([1]));
    assert_eq!(state["messages"], MESSAGES - 1);
}

#[test]
fn expensive_ids_lifetimes_and_schedules_come_back_without_their_messages_being_read() {
    for signal in ["INT", "KILL"] {
        let mut server = StoringServer::start(Launch::trunkline(1));
        let mut client = server.client();
        let fields = r#""subjects":["s.>"],"allow_msg_ttl":true,"allow_msg_schedules":true,
            "duplicate_window":3600000000000"#;
        client.add_stream("S", fields);
        let store = |client: &mut ApiClient, subject: &str, headers: &[&str]| {
            client.request(subject, headers, b"UNREAD").json()
        };
        store(&mut client, "s.id", &["Nats-Msg-Id: early"]);
        store(&mut client, "s.never", &["Nats-TTL: never"]);
        for name in ["runs", "ends"] {
            let target = format!("Nats-Schedule-Target: s.target.{name}");
            let headers = ["Nats-Schedule: @every 1s", &target];
            let stored = client.request(&format!("s.{name}"), &headers, b"").json();
            assert!(stored["seq"].is_u64(), "{stored}");
        }
        fill(&server, &mut client, "s.large");
        client.store("s.ends", b"");
        let late = store(&mut client, "s.id", &["Nats-Msg-Id: late"])["seq"].take();
        store(&mut client, "s.short", &["Nats-TTL: 2"]);
        server.stop(signal);
        // A start that reads the first two messages would report them as lost.
        let first = segments(server.store(), "S").remove(0);
        let bytes = fs::read(&first).expect("a segment");
        for place in memchr::memmem::find_iter(&bytes, b"UNREAD") {
            overwrite(&first, place as u64);
        }
        server.start_again();
        let mut client = server.client();
        for (id, sequence) in [("early", json!(1)), ("late", late)] {
            let again = store(&mut client, "s.id", &[&format!("Nats-Msg-Id: {id}")]);
            assert_eq!(
                (&again["duplicate"], &again["seq"]),
                (&json!(true), &sequence)
            );
        }
        let mut counts = || {
            let info = client.must("STREAM.INFO.S", r#"{"subjects_filter":">"}"#);
            assert!(info["state"]["lost"].is_null(), "{info}");
            let count = |subject: &str| info["state"]["subjects"][subject].as_u64().unwrap_or(0);
            ["s.target.runs", "s.target.ends", "s.short"].map(count)
        };
        let [runs, ends, _] = counts();
        let has_gone_on = || matches!(counts(), [now, _, 0] if now >= runs + 2);
        assert!(wait_until(PATIENCE, has_gone_on), "{signal}");
        assert_eq!(counts()[1], ends, "{signal}");
        let aged = format!(r#"{{"name":"S",{fields},"max_age":1000000000}}"#);
        client.must("STREAM.UPDATE.S", &aged.replace("3600", "1"));
        let has_aged = || client.state("S")["bytes"].as_u64() < Some(500_000);
        assert!(wait_until(PATIENCE, has_aged));
        assert_eq!(client.state("S")["first_seq"], 2, "{signal}");
    }
}

#[test]
fn clients_are_served_while_a_large_stream_loads() {
    for signal in ["INT", "KILL"] {
        let is_slow = AtomicBool::new(false);
        let is_held =
            |call: &Call| is_slow.load(SeqCst) && call.kind == Kind::Read && call.is_on_segment();
        let test = || {
            let mut server = StoringServer::start(Launch::trunkline(1));
            let mut client = server.client();
            client.add_stream("S", r#""subjects":["old"]"#);
            fill(&server, &mut client, "old");
            client.must("STREAM.UPDATE.S", r#"{"name":"S","subjects":["newer"]}"#);
            await_checkpoint(&server, |bytes| {
                memchr::memmem::find(bytes, b"newer").is_some()
            });
            client.store("newer", b"");
            server.stop(signal);
            is_slow.store(true, SeqCst);
            server.start_again();
            let mut client = server.client();
            client.listen("ack");
            client.send("newer", "ack", &[], b"waits");
            assert_eq!(client.request("old", &[], b"").status(), Some(503));
            let page = http::get(server.server().monitor(), "/healthz?js-server-only=true");
            assert_eq!(page.expect("the monitor answers").json()["status"], "ok");
            assert_eq!(health(server.server())["status"], "unavailable");
            is_slow.store(false, SeqCst);
            let list = client.must("STREAM.LIST", "");
            let listed = list["streams"][0]["state"]["messages"].as_u64();
            assert!(listed > Some(MESSAGES), "{list}");
            assert_eq!(client.next().json()["seq"], MESSAGES + 2);
            await_health(server.server());
        };
        calls::stall(is_held, test);
    }
}
