//! The server says what is wrong with the store directory of JetStream, and writes into no
//! directory that another server uses. A full disk costs publishes to streams, and nothing else.

use crate::support::actors::{TEST_TIMEOUT, subscribe};
use crate::support::{Folder, Launch, RawClient, http, wait_until};
use std::fmt::Write;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

on_1_2_and_4_shards!(
    #[ignore = "needs root"]
    a_full_disk_costs_publishes_only,
    overwritten_messages_free_their_space
);

const OPTIONS: &str = r#"{"verbose":false,"headers":true,"no_responders":true}"#;

/// Clients without a login have streams. The disk is full before the server's limit is reached.
const CONFIG: &str = "
    jetstream { max_file_store: 1GB }
    accounts {
        A { jetstream: enabled, users: [{ user: a }] }
        SYS { users: [{ user: operator, password: secret }] }
    }
    system_account: SYS
    no_auth_user: a";

fn launch(shards: u32, store: &Folder) -> Launch {
    let path = store.path().to_str().expect("a text");
    Launch::trunkline(shards).flags(["-js", "-sd", path])
}

fn rejection(launch: Launch) -> String {
    launch.start().expect_err("the start fails")
}

#[test]
fn a_directory_is_for_one_server() {
    let store = Folder::create().expect("a folder");
    let first = launch(1, &store).start().expect("the server starts");
    let rejected = rejection(launch(1, &store));
    assert!(
        rejected.contains("Another server is using the store directory"),
        "{rejected}"
    );
    drop(first);
    launch(1, &store)
        .start()
        .expect("the lock ends with the server");
}

#[test]
fn a_store_of_nats_server_is_not_touched() {
    let store = Folder::create().expect("a folder");
    let path = store.path().to_str().expect("a text");
    let launch_other = Launch::nats_server().expect("nats-server is installed");
    let server = launch_other.flags(["-js", "-sd", path]).start();
    let server = server.expect("nats-server starts");
    let mut client = server.join(OPTIONS);
    create_stream(&mut client, "OLD");
    drop(server);
    let rejected = rejection(launch(1, &store));
    assert!(
        rejected.contains("was written by nats-server"),
        "{rejected}"
    );
    assert!(!store.path().join("jetstream/trunkline").exists());
    assert!(
        store
            .path()
            .join("jetstream/$G/streams/OLD/meta.inf")
            .exists()
    );
}

#[test]
#[ignore = "needs root"]
fn a_directory_without_rights_is_named() {
    let store = Folder::create().expect("a folder");
    let rejected = rejection(launch(1, &store).read_only());
    let text = format!(
        "Could not use the store directory {}",
        store.path().display()
    );
    assert!(
        rejected.contains(&text) && rejected.contains("Read-only"),
        "{rejected}"
    );
}

fn a_full_disk_costs_publishes_only(shards: u32) {
    let store = Folder::create().expect("a folder");
    let launch = launch(shards, &store).small_disk(store.path(), 8 << 20);
    let server = launch.flags(["-m", "-1"]).config_line(CONFIG).start();
    let server = server.expect("the server starts");
    let failures = || {
        let page = http::get(server.monitor(), "/dashboard/streams").expect("the server replies");
        page.json()["store"]["failures"].as_u64()
    };
    let health = |query: &str| {
        let page = http::get(server.monitor(), &format!("/healthz{query}"));
        page.expect("the server replies").json()
    };
    let mut operator = server.join(r#"{"verbose":false,"user":"operator","pass":"secret"}"#);
    subscribe(&mut operator, "$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE 1");
    let mut client = server.join(OPTIONS);
    create_stream(&mut client, "FULL");
    assert_eq!(failures(), Some(0));
    let body = "x".repeat(100_000);
    // The acknowledgement of the message that fills the disk waits for space.
    client.patience(Duration::from_secs(3));
    let mut acks = (0..200).map(|_| request(&mut client, "full", &body));
    let rejected = acks.find(|ack| ack.as_ref().is_some_and(|ack| !ack["error"].is_null()));
    let rejected = rejected.flatten().expect("the disk is full");
    assert_eq!(rejected["error"]["err_code"], 10023, "{rejected}");
    assert!(failures() > Some(0));
    client.patience(TEST_TIMEOUT);

    // Operators learn of it. The check for restarts does not fail: a restart would not help.
    operator.patience(TEST_TIMEOUT);
    let advisory = operator.message().expect("an advisory").body;
    let advisory: serde_json::Value = serde_json::from_slice(&advisory).expect("JSON");
    assert_eq!(advisory["stream"], "FULL", "{advisory}");
    let wanted = r#"JetStream stream "FULL" on account "A" cannot write: the disk is full"#;
    assert_eq!(health("")["error"], wanted);
    assert_eq!(health("?js-enabled-only=true")["status"], "ok");

    // Streams can be read, and core messages go on.
    let first = request(&mut client, "$JS.API.STREAM.MSG.GET.FULL", r#"{"seq":1}"#);
    assert_eq!(first.expect("an answer")["message"]["seq"], 1);
    let mut other = server.join(OPTIONS);
    other.send(b"SUB core 1\r\n").expect("the server reads");
    other.sync().expect("the server answers");
    client
        .send(b"PUB core 2\r\nhi\r\n")
        .expect("the server reads");
    assert_eq!(other.message().expect("a message").body, b"hi");

    // Space that becomes free is used.
    let deleted = request(&mut client, "$JS.API.STREAM.DELETE.FULL", "");
    assert_eq!(deleted.expect("an answer")["success"], true);
    create_stream(&mut client, "NEXT");
    let ack = request(&mut client, "next", &body).expect("an answer");
    assert_eq!(ack["seq"], 1, "{ack}");
    assert_eq!(health("")["status"], "ok");
}

/// A bucket with history 1 takes twice the bytes of its messages, and 32 MB.
fn overwritten_messages_free_their_space(shards: u32) {
    const KEYS: usize = 200;
    let store = Folder::create().expect("a folder");
    let server = launch(shards, &store).start().expect("the server starts");
    let mut client = server.join(OPTIONS);
    let config = r#"{"name":"KV","subjects":["kv.*"],"max_msgs_per_subject":1}"#;
    let answer = request(&mut client, "$JS.API.STREAM.CREATE.KV", config);
    let answer = answer.expect("an answer");
    assert!(answer["error"].is_null(), "{answer}");
    let body = "x".repeat(10_000);
    client.send(b"SUB acks 1\r\n").expect("the server reads");
    // 200 MB for 2 MB of messages.
    for round in 0..100 {
        let mut batch = String::new();
        for key in 0..KEYS {
            // Some keys are written once only, so each file has one that stays.
            let key = if key == 0 { KEYS + round } else { key };
            let _ = write!(batch, "PUB kv.{key} acks {}\r\n{body}\r\n", body.len());
        }
        client.send(batch.as_bytes()).expect("the server reads");
        for _ in 0..KEYS {
            let ack = client.message().expect("an acknowledgement");
            assert!(!ack.body.starts_with(b"{\"error"), "{ack:?}");
        }
    }
    let live = (KEYS + 100) * body.len();
    let limit = 2 * live as u64 + 32_000_000;
    let is_small = || used_bytes(store.path()) < limit;
    let used = || used_bytes(store.path());
    assert!(wait_until(TEST_TIMEOUT, is_small), "{} bytes", used());
}

/// The length of all files below a folder.
fn used_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).expect("a folder").flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(file) if file.is_dir() => used_bytes(&entry.path()),
        Ok(file) => file.len(),
        // It was removed just now.
        Err(_) => 0,
    });
    bytes.sum()
}

fn create_stream(client: &mut RawClient, name: &str) {
    let subject = name.to_lowercase();
    let config = format!(r#"{{"name":"{name}","subjects":["{subject}"],"storage":"file"}}"#);
    let answer = request(client, &format!("$JS.API.STREAM.CREATE.{name}"), &config);
    let answer = answer.expect("an answer");
    assert!(answer["error"].is_null(), "{answer}");
}

/// The answer to a request, if one comes in time.
fn request(client: &mut RawClient, subject: &str, body: &str) -> Option<serde_json::Value> {
    static REQUESTS: AtomicU32 = AtomicU32::new(0);
    let number = REQUESTS.fetch_add(1, Ordering::Relaxed);
    let inbox = format!("_INBOX.{number}");
    let length = body.len();
    let text = format!("SUB {inbox} {number}\r\nPUB {subject} {inbox} {length}\r\n{body}\r\n");
    client.send(text.as_bytes()).expect("the server reads");
    loop {
        match client.message() {
            // Late answers to earlier requests may come before.
            Ok(answer) if answer.subject != inbox => {}
            Ok(answer) => return Some(serde_json::from_slice(&answer.body).expect("JSON")),
            Err(error) if error.kind() == ErrorKind::TimedOut => return None,
            Err(error) => panic!("{subject}: {error}"),
        }
    }
}
