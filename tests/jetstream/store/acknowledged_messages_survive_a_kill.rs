//! A message that the server has acknowledged is in its stream after `kill -9`, at any moment and
//! under load. A publisher keeps a ledger of what was acknowledged, and the next server must have
//! all of it.
//!
//! `KILLS=1000` kills the server more often.

use crate::support::{Folder, Launch, RawClient, Server};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

on_1_2_and_4_shards!(nothing_acknowledged_is_lost);

/// Publishes that wait for their acknowledgement.
const WINDOW: usize = 64;
/// Requests that wait for their answer.
const REQUESTS: usize = 64;

/// What the publisher knows.
#[derive(Default)]
struct Ledger {
    sent: u64,
    /// The number of each acknowledged message, by its sequence.
    acknowledged: BTreeMap<u64, u64>,
    /// Up to here the messages were compared after a restart.
    checked: u64,
}

fn nothing_acknowledged_is_lost(shards: u32) {
    let kills = std::env::var("KILLS")
        .ok()
        .and_then(|kills| kills.parse().ok());
    let store = Folder::create().expect("a folder");
    let mut ledger = Ledger::default();
    for round in 0..kills.unwrap_or(4) {
        let server = start(shards, &store);
        if round == 0 {
            create_stream(&mut server.join(OPTIONS));
        }
        ledger.check(&mut server.join(OPTIONS));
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
            ledger.publish_until_the_end(&mut client, &has_begun);
        });
    }
    let server = start(shards, &store);
    ledger.checked = 0;
    ledger.check(&mut server.join(OPTIONS));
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

impl Ledger {
    /// Publishes until the server is gone. Tells `has_begun` of each window.
    fn publish_until_the_end(&mut self, client: &mut RawClient, has_begun: &Sender<()>) {
        if client.send(b"SUB _INBOX.acks.* 1\r\n").is_err() {
            return;
        }
        loop {
            let mut batch = String::new();
            for _ in 0..WINDOW {
                self.sent += 1;
                let (number, body) = (self.sent, payload(self.sent));
                let (part, length) = (number % 7, body.len());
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
                let before = self.acknowledged.insert(sequence, number);
                assert_eq!(before, None, "sequence {sequence} is used twice");
            }
            let _ = has_begun.send(());
        }
    }

    /// Compares the messages that were acknowledged with those of the stream.
    fn check(&mut self, client: &mut RawClient) {
        client
            .send(b"SUB _INBOX.got.* 2\r\n")
            .expect("the server reads");
        let wanted: Vec<(u64, u64)> = self
            .acknowledged
            .range(self.checked + 1..)
            .map(|(sequence, number)| (*sequence, *number))
            .collect();
        for some in wanted.chunks(REQUESTS) {
            let mut requests = String::new();
            for (sequence, _) in some {
                let body = format!("{{\"seq\":{sequence}}}");
                let length = body.len();
                let _ = write!(
                    requests,
                    "PUB $JS.API.STREAM.MSG.GET.ORDERS _INBOX.got.{sequence} {length}\r\n{body}\r\n"
                );
            }
            client.send(requests.as_bytes()).expect("the server reads");
            let mut left: BTreeMap<u64, u64> = some.iter().copied().collect();
            while !left.is_empty() {
                let answer = client.message().expect("an answer");
                let sequence = answer.subject.rsplit('.').next().expect("a sequence");
                let number = left.remove(&sequence.parse().expect("a sequence"));
                let number = number.expect("one answer for each request");
                let answer: serde_json::Value = serde_json::from_slice(&answer.body).expect("JSON");
                let data = answer["message"]["data"].as_str();
                let data = data.unwrap_or_else(|| panic!("{sequence} is lost: {answer}"));
                let data = data_encoding::BASE64
                    .decode(data.as_bytes())
                    .expect("base64");
                assert_eq!(String::from_utf8(data).expect("a text"), payload(number));
            }
        }
        self.checked = self.acknowledged.keys().next_back().copied().unwrap_or(0);
        client.send(b"UNSUB 2\r\n").expect("the server reads");
    }
}
