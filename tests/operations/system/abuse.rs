//! Too many requests, and invalid ones, to the services of the system account: the server goes on
//! answering, and messages go on flowing.

use crate::operations::system::stage::{Stage, TEST_TIMEOUT, ask_as};
use crate::support::{Delays, Launch, RawClient, http, wait_until};
use memchr::memmem;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const PING: &str = "$SYS.REQ.SERVER.PING.IDZ";

/// Checks that the services answer and that messages of other accounts arrive.
fn is_well(stage: &mut Stage, other: &mut RawClient) {
    assert_eq!(stage.ask("$SYS.REQ.SERVER.PING.IDZ", "").len(), 1);
    other
        .send(b"SUB still.here 9\r\nPUB still.here 2\r\nhi\r\nUNSUB 9\r\n")
        .expect("the server reads");
    assert_eq!(other.message().expect("a message arrives").body, b"hi");
    other.sync().expect("the server answers");
    let log = stage.server.log();
    assert!(!log.contains("panicked"), "{log}");
}

#[test]
fn expensive_many_requests_at_once_are_all_answered() {
    for shards in [1, 2, 4] {
        let mut stage = Stage::set(Launch::trunkline(shards));
        let mut other = stage.join("a2");
        let mut asker = stage.join("sys+");
        let mut lines = b"SUB many 1\r\n".to_vec();
        for _ in 0..5_000 {
            lines.extend_from_slice(format!("PUB {PING} many 0\r\n\r\n").as_bytes());
        }
        asker.send(&lines).expect("the server reads");
        is_well(&mut stage, &mut other);
        for _ in 0..5_000 {
            assert_eq!(asker.message().expect("an answer arrives").subject, "many");
        }
    }
}

/// A request whose reply subject is a service makes no loop.
#[test]
fn answers_cause_no_loops() {
    for shards in [1, 2] {
        let mut stage = Stage::set(Launch::trunkline(shards));
        let mut other = stage.join("a2");
        let subjects = [
            "$SYS.REQ.SERVER.PING.IDZ",
            "$SYS.REQ.SERVER.PING.STATSZ",
            "$SYS.REQ.SERVER.PING",
            "$SYS.REQ.SERVER.PING.VARZ",
            "$SYS.REQ.ACCOUNT.A.CONNS",
            "$SYS.REQ.USER.INFO",
            "$SYS.DEBUG.SUBSCRIBERS",
        ];
        stage
            .watcher
            .send(b"SUB $SYS.> 1\r\n")
            .expect("the server reads");
        for asked in subjects {
            for reply in subjects {
                let line = format!("PUB {asked} {reply} 0\r\n\r\n");
                stage
                    .watcher
                    .send(line.as_bytes())
                    .expect("the server reads");
                stage.watcher.expect_line(&format!(
                    "-ERR 'Permissions Violation for Publish with Reply of {reply:?}'"
                ));
            }
        }
        is_well(&mut stage, &mut other);
        // Counts the messages in circulation.
        let heard = |stage: &mut Stage| {
            let mut count = 0;
            stage
                .watcher
                .send(b"SUB fence f\r\nPUB fence 0\r\n\r\n")
                .expect("the server reads");
            while stage.watcher.message().expect("a message arrives").subject != "fence" {
                count += 1;
            }
            stage
                .watcher
                .send(b"UNSUB f\r\n")
                .expect("the server reads");
            count
        };
        heard(&mut stage);
        stage.ask(PING, "");
        let round = heard(&mut stage);
        assert!(round < 20, "{round} messages without a request");
    }
}

#[test]
fn the_server_itself_cannot_be_kicked() {
    for shards in [1, 2] {
        let mut stage = Stage::set(Launch::trunkline(shards));
        let mut other = stage.join("a2");
        for body in [
            r#"{"cid":0}"#,
            "{}",
            r#"{"cid":18446744073709551615}"#,
            r#"{"cid":null}"#,
        ] {
            for name in ["KICK", "LDM"] {
                let answers = stage.ask(&format!("$SYS.REQ.SERVER.<id>.{name}"), body);
                let text = String::from_utf8_lossy(&answers[0].body).into_owned();
                assert!(text.contains("no such client"), "{name} {body}: {text}");
            }
        }
        is_well(&mut stage, &mut other);
    }
}

/// Bodies of maximum length, and deeply nested ones.
#[test]
fn huge_and_deep_bodies_are_rejected() {
    let mut stage = Stage::set(Launch::trunkline(2));
    let mut other = stage.join("a2");
    let huge = format!(r#"{{"server_name":"{}"}}"#, "x".repeat(1_000_000));
    assert_eq!(stage.ask("$SYS.REQ.SERVER.PING.CONNZ", &huge).len(), 0);
    let deep = "[".repeat(1_000_000);
    let object = "{\"a\":".repeat(200_000);
    for body in [deep, object] {
        let answers = stage.ask("$SYS.REQ.SERVER.PING.CONNZ", &body);
        let text = String::from_utf8_lossy(&answers[0].body).into_owned();
        assert!(text.contains("exceeded max depth"), "{text}");
    }
    is_well(&mut stage, &mut other);
}

/// A message on a subject of the server's events is an ordinary message.
#[test]
fn users_may_publish_on_the_servers_subjects() {
    for shards in [1, 2] {
        let mut stage = Stage::set(Launch::trunkline(shards));
        let mut other = stage.join("a2");
        let id = stage.id.clone();
        let mut lines = String::new();
        for name in ["STATSZ", "SHUTDOWN", "LAMEDUCK", "CLIENT.AUTH.ERR"] {
            lines.push_str(&format!("PUB $SYS.SERVER.{id}.{name} 2\r\n{{}}\r\n"));
        }
        lines.push_str("PUB $SYS.ACCOUNT.A.SERVER.CONNS 1\r\nx\r\n");
        lines.push_str(&format!(
            "PUB $SYS.REQ.SERVER.{id}.KICK 9\r\n{{\"cid\":1}}\r\n"
        ));
        other.send(lines.as_bytes()).expect("the server reads");
        stage
            .watcher
            .send(lines.as_bytes())
            .expect("the server reads");
        is_well(&mut stage, &mut other);
        let fence = "$SYS.REQ.ACCOUNT.PING.STATZ";
        let answers = ask_as(&mut other, "$SYS.REQ.SERVER.PING.CONNZ", b"", "", fence);
        assert_eq!(answers.len(), 1, "{answers:?}");
    }
}

/// A client of an ordinary account that sends requests with long reply subjects, as fast as it can.
struct Flood {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    /// Answers with status 503.
    rejected: Arc<AtomicUsize>,
}

impl Flood {
    fn begin(stage: &Stage) -> Flood {
        let mut client = stage.join("a2");
        client.send(b"SUB in.> 1\r\n").expect("the server reads");
        let stop = Arc::new(AtomicBool::new(false));
        let rejected = Arc::new(AtomicUsize::new(0));
        let mut reading = client.stream().try_clone().expect("a second handle");
        let is_over = Arc::clone(&stop);
        let counter = Arc::clone(&rejected);
        let reader = thread::spawn(move || {
            let mut chunk = vec![0; 1 << 20];
            while !is_over.load(Ordering::Relaxed) {
                match reading.read(&mut chunk) {
                    Ok(len) if len > 0 => {
                        let found = memmem::find_iter(&chunk[..len], b"NATS/1.0 503").count();
                        counter.fetch_add(found, Ordering::Relaxed);
                    }
                    _ => return,
                }
            }
        });
        let is_over = Arc::clone(&stop);
        let writer = thread::spawn(move || {
            let reply = format!("in.{}", "r".repeat(3_900));
            let lines = format!("PUB $SYS.REQ.USER.INFO {reply} 0\r\n\r\n").repeat(100);
            while !is_over.load(Ordering::Relaxed) && client.send(lines.as_bytes()).is_ok() {}
        });
        Flood {
            stop,
            threads: vec![writer, reader],
            rejected,
        }
    }

    fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("it does not panic");
        }
    }
}

#[test]
fn expensive_a_flood_of_another_account_does_not_delay_operators() {
    for shards in [1, 2] {
        let mut stage = Stage::set(Launch::trunkline(shards).flags(["-m", "-1"]));
        let monitor = stage.server.monitor();
        let flood = Flood::begin(&stage);
        let is_rejected = || flood.rejected.load(Ordering::Relaxed) > 0;
        assert!(
            wait_until(TEST_TIMEOUT, is_rejected),
            "more is asked than can wait"
        );
        // On a busy machine, each thread on the way may wait long for a core. They wait at the
        // same time, so only the longest of these delays is taken off.
        let threads = ["monitor", "shard-0", "shard-1"];
        let delays = threads.map(|name| Delays::of(stage.server.pid(), name).with_own());
        let wait_of = |ask: &mut dyn FnMut()| {
            let lost_before = delays.each_ref().map(Delays::sum);
            let asked_at = Instant::now();
            ask();
            let took = asked_at.elapsed();
            let lost = delays.iter().zip(lost_before);
            let lost = lost.map(|(delays, before)| delays.sum().saturating_sub(before));
            took.saturating_sub(lost.max().unwrap_or_default())
        };
        let subjects = [
            "$SYS.REQ.SERVER.PING.IDZ",
            "$SYS.REQ.SERVER.PING.CONNZ",
            "$SYS.REQ.SERVER.<id>.KICK",
            "$SYS.REQ.SERVER.PING.STATSZ",
        ];
        let mut longest = Duration::ZERO;
        for _ in 0..10 {
            for subject in subjects {
                let mut ask =
                    || assert!(!stage.ask(subject, r#"{"cid":0}"#).is_empty(), "{subject}");
                longest = longest.max(wait_of(&mut ask));
            }
            let status = || {
                http::get(monitor, "/healthz")
                    .expect("the server replies")
                    .status
            };
            longest = longest.max(wait_of(&mut || assert_eq!(status(), 200)));
        }
        flood.end();
        // Behind the requests of the flood, a request would wait for seconds.
        assert!(longest < Duration::from_secs(1), "{longest:?}");
        let mut other = stage.join("a2");
        is_well(&mut stage, &mut other);
    }
}
