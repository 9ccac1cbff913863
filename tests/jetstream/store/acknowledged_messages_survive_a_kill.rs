//! A message that the server has acknowledged is in its stream after `kill -9`, at any moment and
//! under load. A publisher keeps a ledger of what was acknowledged, and the next server must have
//! all of it.
//!
//! `KILLS=1000` kills the server more often.

use crate::support::ledger::{Ledger, Messages};
use crate::support::{Folder, Launch, RawClient, Server};
use std::fmt::Write;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

on_1_2_and_4_shards!(nothing_acknowledged_is_lost);

/// Publishes that wait for their acknowledgement.
const WINDOW: usize = 64;
/// Requests that wait for their answer.
const REQUESTS: usize = 64;

fn nothing_acknowledged_is_lost(shards: u32) {
    let kills = std::env::var("KILLS")
        .ok()
        .and_then(|kills| kills.parse().ok());
    let store = Folder::create().expect("a folder");
    let mut ledger = Ledger::with_payloads("ORDERS", payload);
    let mut checked = 0;
    for round in 0..kills.unwrap_or(4) {
        let server = start(shards, &store);
        if round == 0 {
            create_stream(&mut server.join(OPTIONS));
        }
        checked = check(&ledger, checked, &mut server.join(OPTIONS));
        let mut client = server.join(OPTIONS);
        let life = Duration::from_millis(5 + 67 * (round % 5));
        let (has_begun, begin) = channel();
        let server = &server;
        thread::scope(|scope| {
            scope.spawn(move || {
                begin.recv().expect("some messages are acknowledged");
                thread::sleep(life);
                server.signal("KILL").expect("the server runs");
            });
            publish_until_the_end(&mut ledger, &mut client, &has_begun);
        });
    }
    let server = start(shards, &store);
    check(&ledger, 0, &mut server.join(OPTIONS));
}

const OPTIONS: &str = r#"{"verbose":false,"headers":true,"no_responders":true}"#;

fn start(shards: u32, store: &Folder) -> Server {
    let path = store.path().to_str().expect("a text");
    let launch = Launch::trunkline(shards).flags(["-js", "-sd", path]);
    launch.start().expect("the server starts")
}

fn create_stream(client: &mut RawClient) {
    let config = r#"{"name":"ORDERS","subjects":["orders.*"],"storage":"file"}"#;
    let answer = request(client, "$JS.API.STREAM.CREATE.ORDERS", config);
    assert!(answer["error"].is_null(), "{answer}");
}

fn request(client: &mut RawClient, subject: &str, body: &str) -> serde_json::Value {
    let length = body.len();
    let text = format!("SUB _INBOX.one 9\r\nPUB {subject} _INBOX.one {length}\r\n{body}\r\n");
    client.send(text.as_bytes()).expect("the server reads");
    let answer = client.message().expect("an answer");
    client.send(b"UNSUB 9\r\n").expect("the server reads");
    serde_json::from_slice(&answer.body).expect("JSON")
}

/// The payload of a message: most are short, and some are not.
fn payload(number: u64) -> String {
    let length = if number.is_multiple_of(50) {
        20_000
    } else {
        100
    };
    format!("{number:0length$}")
}

/// Publishes until the server is gone. Tells `has_begun` of each window.
fn publish_until_the_end(ledger: &mut Ledger, client: &mut RawClient, has_begun: &Sender<()>) {
    if client.send(b"SUB _INBOX.acks.* 1\r\n").is_err() {
        return;
    }
    loop {
        let mut batch = String::new();
        for _ in 0..WINDOW {
            let number = ledger.add();
            let body = ledger.payload(number);
            let part = number % 7;
            let length = body.len();
            let _ = write!(
                batch,
                "PUB orders.{part} _INBOX.acks.{number} {length}\r\n{body}\r\n"
            );
        }
        if client.send(batch.as_bytes()).is_err() {
            return;
        }
        for _ in 0..WINDOW {
            let Ok(ack) = client.message() else {
                return;
            };
            let number = ack.subject.rsplit('.').next().expect("a number");
            let number = number.parse().expect("a number");
            let ack: serde_json::Value = serde_json::from_slice(&ack.body).expect("JSON");
            let sequence = ack["seq"].as_u64().expect("a sequence");
            ledger.acknowledge(number, sequence);
        }
        let _ = has_begun.send(());
    }
}

/// Compares the messages that were acknowledged after sequence `checked` with those of the stream.
/// Returns the sequence up to which they are compared now.
fn check(ledger: &Ledger, mut checked: u64, client: &mut RawClient) -> u64 {
    client
        .send(b"SUB _INBOX.got.* 2\r\n")
        .expect("the server reads");
    let mut wanted = ledger.acknowledged_after(checked);
    loop {
        let mut left: Messages = wanted.by_ref().take(REQUESTS).collect();
        let Some((last, _)) = left.last_key_value() else {
            break;
        };
        checked = *last;
        let mut requests = String::new();
        for sequence in left.keys() {
            let body = format!("{{\"seq\":{sequence}}}");
            let length = body.len();
            let _ = write!(
                requests,
                "PUB $JS.API.STREAM.MSG.GET.ORDERS _INBOX.got.{sequence} {length}\r\n{body}\r\n"
            );
        }
        client.send(requests.as_bytes()).expect("the server reads");
        while !left.is_empty() {
            let answer = client.message().expect("an answer");
            let sequence = answer.subject.rsplit('.').next().expect("a sequence");
            let sent = left.remove(&sequence.parse().expect("a sequence"));
            let sent = sent.expect("one answer for each request");
            let answer: serde_json::Value = serde_json::from_slice(&answer.body).expect("JSON");
            let data = answer["message"]["data"].as_str();
            let data = data.unwrap_or_else(|| panic!("{sequence} is lost: {answer}"));
            let data = data_encoding::BASE64
                .decode(data.as_bytes())
                .expect("base64");
            assert_eq!(String::from_utf8(data).expect("a text"), sent);
        }
    }
    client.send(b"UNSUB 2\r\n").expect("the server reads");
    checked
}
