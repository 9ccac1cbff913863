//! The fixed workload of the rig, with a model of what the server has acknowledged.
//!
//! A request may be refused while files fail, and is repeated then. But each one gets an answer,
//! a refusal changes nothing unless it says that it may, and no answer denies what is there.

use super::tools::{PATIENCE, await_health, await_shrinking, sequence_in, store_check};
use crate::support::jetstream::ApiClient;
use crate::support::{Folder, Launch, Message, Server};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Seven of these fill a segment.
const LARGE: usize = 140_000;

pub(super) struct Workload<'a> {
    client: Option<ApiClient>,
    server: Option<Server>,
    launch: Launch,
    store: Folder,
    has_layers: bool,
    streams: BTreeMap<&'static str, Model>,
    /// How many calls have failed so far.
    faults: &'a (dyn Fn() -> usize + Sync),
    /// What the servers that have ended have logged.
    log: String,
}

#[derive(Default)]
struct Model {
    last: u64,
    /// The subject and the length of each message.
    messages: BTreeMap<u64, (String, usize)>,
}

fn body(sequence: u64, bytes: usize) -> Vec<u8> {
    let mut body = format!("{sequence}:").into_bytes();
    body.resize(bytes, sequence.to_le_bytes()[0]);
    body
}

impl<'a> Workload<'a> {
    /// `lines` are for the `jetstream` block.
    pub(super) fn new(
        lines: &str,
        has_layers: bool,
        faults: &'a (dyn Fn() -> usize + Sync),
    ) -> Self {
        let store = Folder::create().expect("a folder");
        // With this limit, segments have 1 MB.
        let path = store.path();
        let key = if has_layers { super::tools::KEY } else { "" };
        let block =
            format!("jetstream {{\nstore_dir: {path:?}\nmax_file_store: 16MB\n{lines}\n{key}\n}}");
        Workload {
            client: None,
            server: None,
            launch: Launch::trunkline(1).config_line(&block).flags(["-m", "-1"]),
            store,
            has_layers,
            streams: BTreeMap::new(),
            faults,
            log: String::new(),
        }
    }

    pub(super) fn run(&mut self) {
        self.start();
        self.fill();
        self.stop("INT");
        self.start();
        self.change();
        self.stop("KILL");
        self.start();
        self.finish();
        self.stop("INT");
        assert!(!self.log.contains("damaged"));
    }

    /// Checks the files of the stopped server.
    pub(super) fn check_store(&self) {
        let (code, report) = store_check(self.store.path());
        assert_eq!(code, Some(0), "{report}");
    }

    /// New streams, new segments, removed and copied ones, an erased message, a deleted stream.
    fn fill(&mut self) {
        self.create("IDLE", "");
        let compression = if self.has_layers { "s2" } else { "none" };
        self.create(
            "LOG",
            &format!(r#","allow_rollup_hdrs":true,"compression":"{compression}""#),
        );
        self.create("QUEUE", r#","retention":"workqueue""#);
        self.create("GONE", "");
        for (stream, consumer) in [("LOG", "reader"), ("LOG", "brief"), ("QUEUE", "worker")] {
            let config = format!(r#"{{"durable_name":"{consumer}","ack_policy":"explicit"}}"#);
            let body = format!(r#"{{"stream_name":"{stream}","config":{config}}}"#);
            self.ask(&format!("CONSUMER.CREATE.{stream}.{consumer}"), &body);
        }
        self.publish("IDLE", "a", &[], 100);
        self.publish("GONE", "a", &[], 100);
        for number in 1..=23 {
            let token = if number % 7 == 2 { "kept" } else { "brief" };
            self.publish("LOG", token, &[], LARGE);
        }
        self.ask("STREAM.MSG.DELETE.LOG", r#"{"seq":23}"#);
        self.ask("STREAM.PURGE.LOG", r#"{"filter":"LOG.brief","seq":15}"#);
        self.model("LOG").messages.retain(|sequence, (subject, _)| {
            *sequence != 23 && (*sequence >= 15 || subject == "LOG.kept")
        });
        for _ in 0..10 {
            self.publish("QUEUE", "a", &[], LARGE);
        }
        self.work(8);
        self.ask("STREAM.DELETE.GONE", "");
        self.streams.remove("GONE");
        self.compare();
        // The first segment of the queue is removed, and the second one of the log is copied. After
        // a failed write, the segments have other messages.
        if (self.faults)() == 0 {
            await_shrinking(self.store.path(), "QUEUE", 600_000);
            await_shrinking(self.store.path(), "LOG", 2_700_000);
        }
    }

    /// With a cold cache: a consumer reads all, a rollup, a deleted consumer.
    fn change(&mut self) {
        let sequences: Vec<u64> = self.model("LOG").messages.keys().copied().collect();
        for sequence in sequences {
            self.consume("LOG", "reader", sequence);
        }
        self.compare();
        self.work(1);
        self.publish("LOG", "brief", &["Nats-Rollup: sub"], 100);
        let log = self.model("LOG");
        let rollup = log.last;
        log.messages
            .retain(|sequence, (subject, _)| *sequence == rollup || subject == "LOG.kept");
        self.ask("CONSUMER.DELETE.LOG.brief", "");
    }

    fn finish(&mut self) {
        self.compare();
        let names = self.ask("CONSUMER.NAMES.LOG", "");
        assert_eq!(names["consumers"], serde_json::json!(["reader"]));
        let rollup = self.model("LOG").last;
        self.consume("LOG", "reader", rollup);
        self.work(1);
        for stream in ["IDLE", "LOG", "QUEUE"] {
            self.publish(stream, "a", &[], 100);
        }
        for stream in ["LOG", "QUEUE"] {
            self.ask(&format!("STREAM.PURGE.{stream}"), "");
            self.model(stream).messages.clear();
            await_shrinking(self.store.path(), stream, 400_000);
        }
        self.compare();
    }

    /// A start may fail with its files. A service manager would repeat it.
    fn start(&mut self) {
        let server = loop {
            let before = (self.faults)();
            match self.launch.clone().start() {
                Ok(server) => break server,
                Err(error) => assert!((self.faults)() > before, "{error}"),
            }
        };
        self.client = Some(ApiClient::join(&server, ""));
        self.server = Some(server);
    }

    /// The server must have recovered before it stops.
    fn stop(&mut self, signal: &str) {
        await_health(self.server.as_ref().expect("the server runs"));
        self.client = None;
        let mut server = self.server.take().expect("the server runs");
        server.stop(signal, PATIENCE).expect("the server ends");
        self.log += &server.log();
    }

    fn model(&mut self, stream: &str) -> &mut Model {
        self.streams.get_mut(stream).expect("a stream")
    }

    fn client(&mut self) -> &mut ApiClient {
        self.client.as_mut().expect("the server runs")
    }

    /// Repeats a request while the server answers with an error of its own.
    fn request(&mut self, subject: &str, headers: &[&str], body: &[u8]) -> Message {
        let begun = Instant::now();
        loop {
            let answer = self.client().request(subject, headers, body);
            let json: Value = serde_json::from_slice(answer.payload()).unwrap_or_default();
            let code = answer.status().map(u64::from);
            let Some(code) = code.or_else(|| json["error"]["code"].as_u64()) else {
                return answer;
            };
            let may_fail = code >= 500 && (self.faults)() > 0 && begun.elapsed() < PATIENCE;
            assert!(may_fail, "{subject}: {} {json}", answer.headers());
            let text = json["error"]["description"].as_str().unwrap_or_default();
            if text.contains("may still take effect") && subject.contains(".DELETE.") {
                // A repeat would find nothing to delete.
                await_health(self.server.as_ref().expect("the server runs"));
                return answer;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn ask(&mut self, request: &str, body: &str) -> Value {
        let subject = format!("$JS.API.{request}");
        self.request(&subject, &[], body.as_bytes()).json()
    }

    fn create(&mut self, name: &'static str, fields: &str) {
        // A start reads the messages of the window for duplicates, which would warm the cache.
        let usual = r#""allow_direct":true,"duplicate_window":100000000"#;
        let config = format!(r#"{{"name":"{name}","subjects":["{name}.*"],{usual}{fields}}}"#);
        self.ask(&format!("STREAM.CREATE.{name}"), &config);
        self.streams.insert(name, Model::default());
    }

    fn publish(&mut self, stream: &str, token: &str, headers: &[&str], bytes: usize) {
        let subject = format!("{stream}.{token}");
        let sequence = self.model(stream).last + 1;
        let ack = self.request(&subject, headers, &body(sequence, bytes));
        assert_eq!(ack.json()["seq"], sequence, "{subject}");
        let model = self.model(stream);
        model.last = sequence;
        model.messages.insert(sequence, (subject, bytes));
    }

    /// The next message of a consumer must be this one. Acks it.
    fn consume(&mut self, stream: &str, consumer: &str, sequence: u64) {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}");
        let inbox = format!("pull.{consumer}.{sequence}");
        // This waits until the stream can be used.
        self.ask(&format!("CONSUMER.INFO.{stream}.{consumer}"), "");
        self.client().listen(&inbox);
        self.client().send(&subject, &inbox, &[], b"1");
        let message = self.client().next();
        assert_eq!(message.status(), None, "{subject}");
        assert_eq!(sequence_in(&message.reply), sequence, "{subject}");
        let (_, bytes) = self.model(stream).messages[&sequence];
        assert!(message.payload() == body(sequence, bytes), "{subject}");
        self.request(&message.reply, &[], b"+ACK");
    }

    /// Does so many jobs of the queue.
    fn work(&mut self, jobs: usize) {
        for _ in 0..jobs {
            let next = self.model("QUEUE").messages.keys().next().copied();
            self.consume("QUEUE", "worker", next.expect("a job"));
            self.model("QUEUE").messages.pop_first();
        }
    }

    /// The server has what it has acknowledged, and nothing else.
    fn compare(&mut self) {
        let names: Vec<&str> = self.streams.keys().copied().collect();
        for name in &names {
            let state = self.ask(&format!("STREAM.INFO.{name}"), "")["state"].take();
            let model = self.model(name);
            assert_eq!(state["last_seq"], model.last, "{name}: {state}");
            assert_eq!(state["messages"], model.messages.len(), "{name}: {state}");
            assert!(state["lost"].is_null(), "{name}: {state}");
            for (sequence, (_, bytes)) in model.messages.clone() {
                let subject = format!("$JS.API.DIRECT.GET.{name}");
                let found =
                    self.request(&subject, &[], format!(r#"{{"seq":{sequence}}}"#).as_bytes());
                assert!(
                    found.payload() == body(sequence, bytes),
                    "{name} {sequence}"
                );
            }
        }
        assert_eq!(
            self.ask("STREAM.NAMES", "")["streams"],
            serde_json::json!(names)
        );
    }
}

impl Drop for Workload<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let running = self.server.as_ref().map(Server::log).unwrap_or_default();
            eprintln!("{}{running}", self.log);
        }
    }
}
