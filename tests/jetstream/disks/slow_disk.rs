//! Publishers that are faster than the disk are slowed down, and each message gets an answer.

use super::calls::{self, Call, Kind};
use super::tools::PATIENCE;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, http, wait_until};
use serde_json::Value;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle};
use std::time::Duration;

on_1_2_and_4_shards!(
    fast_publishers_wait_while_all_else_goes_on,
    a_publisher_of_another_account_waits,
    a_publisher_that_leaves_while_it_waits_loses_nothing,
);

/// 16 MiB may wait for the disk.
const LITTLE_MEMORY: &str = "memory_limit: 192MB";

const TOO_MANY_REQUESTS: u64 = 10167;

/// A disk whose flushes do not end while it is stopped.
#[derive(Default)]
struct Disk(AtomicBool);

impl Disk {
    fn with(test: impl FnOnce(&Disk) + Send) {
        let disk = Disk::default();
        let must_wait = |call: &Call| call.kind == Kind::Flush && disk.0.load(SeqCst);
        calls::stall(must_wait, || test(&disk));
    }

    fn stop(&self) {
        self.0.store(true, SeqCst);
    }

    fn go_on(&self) {
        self.0.store(false, SeqCst);
    }
}

/// A client that publishes without waiting for answers.
struct Flood {
    client: ApiClient,
    writer: JoinHandle<()>,
    count: usize,
}

impl Flood {
    /// `reply` may be empty.
    fn begin(
        mut client: ApiClient,
        subject: &str,
        reply: &str,
        count: usize,
        bytes: usize,
    ) -> Flood {
        let one = format!("PUB {subject} {reply} {bytes}\r\n{}\r\n", "x".repeat(bytes));
        if !reply.is_empty() {
            client.raw.subscribe(reply);
        }
        // A `PONG` would land in the middle of a message.
        client.raw.leave_pings().patience(PATIENCE);
        let mut socket = client.raw.stream().try_clone().expect("a descriptor");
        socket
            .set_write_timeout(Some(2 * PATIENCE))
            .expect("a socket");
        let writer = thread::spawn(move || {
            for _ in 0..count {
                socket.write_all(one.as_bytes()).expect("the server reads");
            }
        });
        Flood {
            client,
            writer,
            count,
        }
    }

    /// The answer to each message.
    fn answers(mut self) -> Vec<Value> {
        let mut answers = Vec::new();
        while answers.len() < self.count {
            let line = self.client.raw.line().expect("each message gets an answer");
            if line.starts_with(b"{") {
                answers.push(serde_json::from_slice(&line).expect("JSON"));
            }
        }
        self.writer.join().expect("all is sent");
        answers
    }

    fn assert_all_stored(self) {
        let mut last = 0;
        for ack in self.answers() {
            assert!(ack["seq"].as_u64() > Some(last), "{ack} after {last}");
            last = ack["seq"].as_u64().expect("a sequence");
        }
    }
}

fn start(shards: u32, config: &str) -> StoringServer {
    StoringServer::start(Launch::trunkline(shards).config_line(config))
}

/// Waits until the server has stopped reading, or has read all that the floods send.
fn await_standstill(server: &StoringServer, floods: &[Flood]) {
    let mut last = Value::Null;
    let mut unchanged = 0;
    let stands_still = wait_until(PATIENCE, || {
        thread::sleep(Duration::from_millis(50));
        let page = http::get(server.server().monitor(), "/varz");
        let page = page.expect("the monitor answers").json();
        unchanged = if page["in_msgs"] == last {
            unchanged + 1
        } else {
            0
        };
        last = page["in_msgs"].clone();
        let has_paused = page["stalled_clients"].as_u64() > Some(0);
        unchanged >= 3 && (has_paused || floods.iter().all(|one| one.writer.is_finished()))
    });
    assert!(stands_still, "{}", server.server().log());
}

/// The messages that were refused because too many waited.
fn rejections(server: &StoringServer) -> usize {
    let page = http::get(server.server().monitor(), "/metrics");
    let page = page.expect("the monitor answers").text();
    let line = page
        .lines()
        .find(|line| line.contains(r#"limit="backlog""#));
    let count = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
    count.expect("the metric is there")
}

fn fast_publishers_wait_while_all_else_goes_on(shards: u32) {
    Disk::with(|disk| {
        let server = start(shards, LITTLE_MEMORY);
        let mut other = server.client();
        other.add_stream("S", r#""subjects":["s"]"#);
        other.add_stream("M", r#""subjects":["m"],"storage":"memory""#);
        other.add_consumer("M", "C", r#""ack_policy":"explicit""#);
        disk.stop();
        let flood = |number| Flood::begin(server.client(), "s", &format!("a.{number}"), 1000, 4096);
        let floods: Vec<Flood> = (0..8).map(flood).collect();
        await_standstill(&server, &floods);
        assert_eq!(other.store("m", b"one")["seq"], 1);
        let fetched = other.fetch("M", "C", 1, PATIENCE);
        other.ack(&fetched[0], "+ACK");
        assert_eq!(other.must("INFO", "")["streams"], 2);
        disk.go_on();
        floods.into_iter().for_each(Flood::assert_all_stored);
        assert_eq!(other.state("S")["messages"], 8000);
        assert_eq!(rejections(&server), 0);
    });
}

fn a_publisher_of_another_account_waits(shards: u32) {
    const ACCOUNTS: &str = r"accounts {
        STORE {
            jetstream: enabled
            users: [{ user: store, password: p }]
            exports: [{ service: s }]
            imports: [{ stream: { account: GUEST, subject: t } }]
        }
        GUEST {
            users: [{ user: guest, password: p }]
            exports: [{ stream: t }]
            imports: [{ service: { account: STORE, subject: s } }]
        }
    }";
    Disk::with(|disk| {
        let server = start(shards, &format!("{LITTLE_MEMORY}\n{ACCOUNTS}"));
        let mut owner = server.client_of("store");
        owner.add_stream("S", r#""subjects":["s","t"]"#);
        disk.stop();
        let floods = [("s", "a"), ("t", "")].map(|(subject, reply)| {
            Flood::begin(server.client_of("guest"), subject, reply, 300, 64 << 10)
        });
        await_standstill(&server, &floods);
        disk.go_on();
        let [requests, _messages] = floods;
        requests.assert_all_stored();
        assert!(wait_until(PATIENCE, || owner.state("S")["messages"] == 600));
    });
}

fn a_publisher_that_leaves_while_it_waits_loses_nothing(shards: u32) {
    Disk::with(|disk| {
        let server = start(shards, LITTLE_MEMORY);
        let mut other = server.client();
        other.add_stream("S", r#""subjects":["s"]"#);
        disk.stop();
        let floods = [Flood::begin(server.client(), "s", "", 400, 64 << 10)];
        await_standstill(&server, &floods);
        // The stream is behind, so this one is paused within its first messages.
        let last = Flood::begin(server.client(), "s", "", 20, 2048);
        last.writer.join().expect("the socket has room");
        last.client.raw.finish_sending().expect("it is open");
        await_standstill(&server, &floods);
        disk.go_on();
        assert!(wait_until(PATIENCE, || other.state("S")["messages"] == 420));
    });
}

/// None can be paused before its message has come, and together they send more than 64 MiB.
#[test]
fn a_crowd_with_one_large_message_each_is_not_rejected() {
    Disk::with(|disk| {
        let server = start(2, "memory_limit: 2GB");
        server.client().add_stream("S", r#""subjects":["s"]"#);
        let clients: Vec<ApiClient> = (0..80).map(|_| server.client()).collect();
        disk.stop();
        let flood =
            |(client, number)| Flood::begin(client, "s", &format!("a.{number}"), 1, 1 << 20);
        let floods: Vec<Flood> = clients.into_iter().zip(0..).map(flood).collect();
        await_standstill(&server, &floods);
        disk.go_on();
        floods.into_iter().for_each(Flood::assert_all_stored);
    });
}

#[test]
fn messages_of_another_stream_are_rejected_counted_and_logged() {
    Disk::with(|disk| {
        let server = start(2, LITTLE_MEMORY);
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        let source = r#""subjects":["m"],"storage":"memory","max_msgs":1"#;
        client.add_stream(
            "M",
            &format!(r#"{source},"republish":{{"src":"m","dest":"s"}}"#),
        );
        disk.stop();
        Flood::begin(server.client(), "m", "a", 400, 64 << 10).assert_all_stored();
        let line = r#"stream "S" of account "$G" is rejecting messages"#;
        assert!(server.server().logs_within(line, PATIENCE));
        disk.go_on();
        assert!(wait_until(PATIENCE, || {
            client.state("S")["messages"] == 400 - rejections(&server)
        }));
    });
}

#[test]
fn expensive_publishers_get_errors_when_the_disk_stands_still() {
    Disk::with(|disk| {
        let server = start(2, LITTLE_MEMORY);
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        disk.stop();
        let flood = Flood::begin(server.client(), "s", "a", 400, 64 << 10);
        assert!(wait_until(2 * PATIENCE, || rejections(&server) > 0));
        disk.go_on();
        let answers = flood.answers();
        let is_rejected = |ack: &&Value| ack["error"]["err_code"] == TOO_MANY_REQUESTS;
        let rejected = answers.iter().filter(is_rejected).count();
        assert_eq!(rejected, rejections(&server));
        assert_eq!(client.state("S")["messages"], 400 - rejected);
    });
}
