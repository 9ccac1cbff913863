//! This version reads a store that an earlier one has written, and `store check` finds it good.
//!
//! `tests/store` has one for each format. `WRITE_STORE=DIR` writes that of the present format.
//! From format 3 on they are archives: they have 4 MB of repeated bytes, and the times of their
//! files count.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::{Folder, Launch, RawClient, Server};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const OPTIONS: &str = r#"{"verbose":false,"headers":true,"no_responders":true}"#;
const LARGE_MESSAGES: u64 = 1300;

#[test]
fn a_store_of_format_1_is_read() {
    let store = sample(1);
    // The second start reads what the first one has added in the present format.
    for _ in 0..2 {
        let mut server = check_and_start(&store);
        let stopped = server.stop("TERM", TEST_TIMEOUT);
        assert!(stopped.expect("the server stops").success());
    }
}

#[test]
fn a_store_of_format_2_is_read() {
    let store = sample(2);
    let server = check_and_start(&store);
    // The wait for its ack has ended long ago.
    let mut client = server.join(OPTIONS);
    client.subscribe("next");
    client.publish("$JS.API.CONSUMER.MSG.NEXT.ORDERS.reader next", b"1");
    assert_eq!(client.message().expect("a message").body, b"third");
}

/// It has index files, a checkpoint with a body, and messages that only the journal has.
#[test]
fn a_store_of_format_3_is_read() {
    check_large(&unpack(3));
}

/// The last message is in the WAL only.
#[test]
fn a_store_of_format_11_is_read() {
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let store = Folder::create().expect("a folder");
        write(store.path());
        add_large_stream(store.path());
        return pack(&store, &Path::new(&folder).join("11.tar.gz"));
    }
    check_large(&unpack(11));
}

#[test]
fn a_downgrade_puts_what_the_wal_has_into_a_store_of_format_3() {
    let store = unpack(11);
    let path = store.path().to_str().expect("a text");
    let downgrade = Launch::trunkline(1).flags(["store", "downgrade", path]);
    let output = downgrade.command().output().expect("the program runs");
    assert!(output.status.success(), "{output:?}");
    let format = fs::read_to_string(store.path().join("jetstream/trunkline"));
    assert_eq!(format.expect("a store"), "trunkline store 3\n");
    assert!(!store.path().join("jetstream/%wal").exists());
    check_large(&store);
}

/// Its segments are cold, and its checkpoint has more removed consumers than it names.
#[test]
fn a_store_with_cold_segments_is_read() {
    const SUBJECTS: u64 = 300;
    const MESSAGES: u64 = 6000;
    let message = |number: u64| {
        (
            format!("cold.{}", number % SUBJECTS),
            format!("{number:>3500}"),
        )
    };
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let store = Folder::create().expect("a folder");
        write(store.path());
        let mut server = launch(store.path()).start().expect("the server starts");
        let mut client = server.join(OPTIONS);
        let config = r#"{"name":"COLD","subjects":["cold.*"],"max_msgs_per_subject":100,
            "max_bytes":33554432}"#;
        ask(&mut client, "STREAM.CREATE.COLD", config);
        for name in 0..=40 {
            let config =
                format!(r#"{{"stream_name":"COLD","config":{{"durable_name":"{name}"}}}}"#);
            ask(
                &mut client,
                &format!("CONSUMER.CREATE.COLD.{name}"),
                &config,
            );
        }
        for (subject, body) in (1..=MESSAGES).map(message) {
            request(&mut client, &subject, &body);
        }
        for name in 1..=40 {
            ask(&mut client, &format!("CONSUMER.DELETE.COLD.{name}"), "");
        }
        let stopped = server.stop("TERM", TEST_TIMEOUT);
        assert!(stopped.expect("the server stops").success());
        return pack(&store, &Path::new(&folder).join("11-cold.tar.gz"));
    }

    let store = unpack("11-cold");
    let server = check_and_start(&store);
    let mut client = server.join(OPTIONS);
    let info = ask(&mut client, "STREAM.INFO.COLD", "");
    let state = ["messages", "num_subjects", "consumer_count"].map(|it| &info["state"][it]);
    assert_eq!(state, [MESSAGES, SUBJECTS, 1], "{info}");
    for sequence in 1..=MESSAGES {
        let (subject, body) = message(sequence);
        let first = sequence.saturating_sub(SUBJECTS) + 1;
        let get = format!(r#"{{"seq":{first},"next_by_subj":"{subject}"}}"#);
        let answer = ask(&mut client, "STREAM.MSG.GET.COLD", &get);
        assert_eq!(text(&answer["message"]["data"]), body);
    }
}

fn pack(store: &Folder, archive: &Path) {
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(archive);
    tar.arg("-C").arg(store.path()).arg("jetstream");
    assert!(tar.status().expect("tar runs").success());
}

fn unpack(format: impl std::fmt::Display) -> Folder {
    let store = Folder::create().expect("a folder");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    tar.arg("-xzf")
        .arg(root.join(format!("tests/store/{format}.tar.gz")));
    assert!(
        tar.arg("-C")
            .arg(store.path())
            .status()
            .expect("tar runs")
            .success()
    );
    store
}

/// Checks all that [`write`] and [`add_large_stream`] have stored.
fn check_large(store: &Folder) {
    let server = check_and_start(store);
    let mut client = server.join(OPTIONS);
    let info = ask(&mut client, "STREAM.INFO.LARGE", "");
    assert_eq!(info["state"]["messages"], LARGE_MESSAGES, "{info}");
    assert_eq!(info["state"]["num_subjects"], 7, "{info}");
    for sequence in 1..=LARGE_MESSAGES {
        let get = format!(r#"{{"seq":{sequence}}}"#);
        let answer = ask(&mut client, "STREAM.MSG.GET.LARGE", &get);
        let (subject, body) = large_message(sequence);
        assert_eq!(answer["message"]["subject"], subject);
        assert_eq!(text(&answer["message"]["data"]), body);
    }
}

/// A copy of the store of this format.
fn sample(format: u32) -> Folder {
    let store = Folder::create().expect("a folder");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    copy(&root.join(format!("tests/store/{format}")), store.path());
    store
}

/// Starts a server that has all that [`write`] has stored.
fn check_and_start(store: &Folder) -> Server {
    let path = store.path().to_str().expect("a text");
    let check = Launch::trunkline(1).flags(["store", "check", path]);
    let checked = check.command().output().expect("the program runs");
    let report = String::from_utf8_lossy(&checked.stdout).into_owned();
    assert_eq!(checked.status.code(), Some(0), "{report}");

    let server = launch(store.path()).start().expect("the server starts");
    let mut client = server.join(OPTIONS);
    let info = ask(&mut client, "STREAM.INFO.ORDERS", "");
    assert_eq!(info["config"]["subjects"][0], "orders.>");
    let state = &info["state"];
    let numbers = ["messages", "first_seq", "last_seq", "num_deleted"];
    let numbers = numbers.map(|field| state[field].as_u64().unwrap_or(0));
    assert_eq!(numbers, [2, 2, 3, 0], "{info}");
    let message = ask(&mut client, "STREAM.MSG.GET.ORDERS", r#"{"seq":2}"#);
    let message = &message["message"];
    assert_eq!(message["subject"], "orders.b");
    assert_eq!(text(&message["hdrs"]), "NATS/1.0\r\nA: b\r\n\r\n");
    assert_eq!(text(&message["data"]), "second");
    let consumer = ask(&mut client, "CONSUMER.INFO.ORDERS.reader", "");
    assert_eq!(consumer["ack_floor"]["stream_seq"], 2, "{consumer}");
    assert_eq!(consumer["num_ack_pending"], 1, "{consumer}");
    // Nothing has happened in this one, so its files are read when a client asks.
    let get = r#"{"last_by_subj":"kv.one"}"#;
    let message = ask(&mut client, "STREAM.MSG.GET.KV", get);
    assert_eq!(text(&message["message"]["data"]), "1");
    server
}

fn launch(store: &Path) -> Launch {
    let path = store.to_str().expect("a text");
    Launch::trunkline(1).flags(["-js", "-sd", path])
}

/// Writes the store that the test reads.
fn write(folder: &Path) {
    let mut server = launch(folder).start().expect("the server starts");
    let mut client = server.join(OPTIONS);
    let config = r#"{"name":"ORDERS","subjects":["orders.>"]}"#;
    ask(&mut client, "STREAM.CREATE.ORDERS", config);
    let config = r#"{"name":"KV","subjects":["kv.>"],"max_msgs_per_subject":1}"#;
    ask(&mut client, "STREAM.CREATE.KV", config);
    client
        .send(
            b"PUB orders.a 5\r\nfirst\r\n\
              HPUB orders.b 18 24\r\nNATS/1.0\r\nA: b\r\n\r\nsecond\r\n\
              PUB orders.a 5\r\nthird\r\nPUB kv.one 1\r\n0\r\nPUB kv.one 1\r\n1\r\n",
        )
        .expect("the server reads");
    ask(&mut client, "STREAM.MSG.DELETE.ORDERS", r#"{"seq":1}"#);
    let config =
        r#"{"stream_name":"ORDERS","config":{"durable_name":"reader","ack_policy":"explicit"}}"#;
    ask(&mut client, "CONSUMER.CREATE.ORDERS.reader", config);
    client
        .send(b"SUB next 2\r\nPUB $JS.API.CONSUMER.MSG.NEXT.ORDERS.reader next 1\r\n2\r\n")
        .expect("the server reads");
    let delivered = [(); 2].map(|()| client.message().expect("a message"));
    let ack = format!("SUB acked 3\r\nPUB {} acked 0\r\n\r\n", delivered[0].reply);
    client.send(ack.as_bytes()).expect("the server reads");
    client.message().expect("the ack is durable");
    // The second start cuts off space that was reserved, and writes checkpoints.
    for _ in 0..2 {
        let stopped = server.stop("TERM", TEST_TIMEOUT);
        assert!(stopped.expect("the server stops").success());
        server = launch(folder).start().expect("the server starts");
    }
}

fn large_message(sequence: u64) -> (String, String) {
    let subject = format!("large.{}", sequence % 7);
    (subject, format!("{sequence:>3500}"))
}

/// Adds a stream of several segments, and leaves the store as a power cut does.
fn add_large_stream(folder: &Path) {
    let mut server = launch(folder).start().expect("the server starts");
    let mut client = server.join(OPTIONS);
    let config = r#"{"name":"LARGE","subjects":["large.*"],"max_bytes":16777216}"#;
    ask(&mut client, "STREAM.CREATE.LARGE", config);
    let config = r#"{"name":"BUSY","subjects":["busy"],"max_msgs":1}"#;
    ask(&mut client, "STREAM.CREATE.BUSY", config);
    for (subject, body) in (1..LARGE_MESSAGES - 1).map(large_message) {
        request(&mut client, &subject, &body);
    }
    let stopped = server.stop("TERM", TEST_TIMEOUT);
    assert!(stopped.expect("the server stops").success());

    let server = launch(folder).start().expect("the server starts");
    let mut client = server.join(OPTIONS);
    for _ in 0..500 {
        request(&mut client, "busy", "");
    }
    // The first write of a process to a segment never goes through the WAL.
    let (subject, body) = large_message(LARGE_MESSAGES - 1);
    request(&mut client, &subject, &body);
    let files = |path: &Path| {
        let entries = fs::read_dir(path).expect("a folder").flatten();
        entries.map(|entry| entry.path())
    };
    let is_large = |path: &PathBuf| path.file_stem().is_some_and(|stem| stem == "LARGE");
    let stream = files(&folder.join("jetstream/$G/streams")).find(is_large);
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|end| end == "seg");
    let open = files(&stream.expect("the stream")).filter(is_segment).max();
    let open = open.expect("a segment");
    let flushed = fs::read(&open).expect("a segment");
    let (subject, body) = large_message(LARGE_MESSAGES);
    request(&mut client, &subject, &body);
    drop(server);
    fs::write(open, flushed).expect("a segment");
}

/// The answer to a request to the JetStream API.
fn ask(client: &mut RawClient, api: &str, body: &str) -> Value {
    request(client, &format!("$JS.API.{api}"), body)
}

fn request(client: &mut RawClient, subject: &str, body: &str) -> Value {
    let length = body.len();
    let text = format!("SUB _INBOX.one 9\r\nPUB {subject} _INBOX.one {length}\r\n{body}\r\n");
    client.send(text.as_bytes()).expect("the server reads");
    let answer = client.message().expect("an answer");
    client.send(b"UNSUB 9\r\n").expect("the server reads");
    let answer: Value = serde_json::from_slice(&answer.body).expect("JSON");
    assert!(answer["error"].is_null(), "{subject}: {answer}");
    answer
}

/// The text in a field with base64.
fn text(field: &Value) -> String {
    let encoded = field.as_str().expect("a text").as_bytes();
    let decoded = data_encoding::BASE64.decode(encoded).expect("base64");
    String::from_utf8(decoded).expect("a text")
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder").flatten() {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target)
        } else {
            fs::copy(entry.path(), target).expect("a copy");
        }
    }
}
