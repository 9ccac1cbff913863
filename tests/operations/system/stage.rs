//! A server with accounts, and clients for the tests of the system account.

use crate::support::{Launch, Message, RawClient, Server, wait_until};
use serde_json::{Map, Value, json};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Accounts with users, a limit and permissions. Operators are in `SYS`.
pub(crate) const CONFIG: &str = r#"
server_name: stage
accounts {
  SYS { users: [ {user: sys, password: p} ] }
  A { users: [
    {user: a, password: p, permissions: {
      publish: {allow: ["x.>", "$SYS.REQ.>"], deny: "x.no"}, subscribe: {allow: ">", deny: "secret"}, allow_responses: true }}
    {user: a2, password: p} ] }
  B { users: [ {user: b, password: p} ], limits: {max_connections: 1} }
}
system_account: SYS
# A client that does not log in stays connected, even on a busy machine.
authorization { timeout: 60 }
"#;

/// Fields that only one of the servers has, or that count differently: nats-server includes its own
/// subscriptions, Trunkline does not.
const LEFT_OUT: &[&str] = &[
    "feature_flags",
    "git_commit",
    "trunkline",
    "io",
    "memory_limit",
    "memory_limit_source",
    "num_subscriptions",
    "subscriptions",
    "num_cache",
    "num_inserts",
    "num_removes",
    "num_matches",
    "cache_hit_rate",
    "max_fanout",
    "avg_fanout",
    // These depend on the length of answers, which contain the server's name and address.
    "out_bytes",
    "out_client_bytes",
    "bytes",
    "memstats",
    "cmdline",
    "processor_seconds",
    "shards",
    // An internal queue of nats-server. Trunkline lists its lanes.
    "System recvQ",
];

/// Fields whose values differ in every run. Only their types are compared.
const OTHER_IN_EACH: &[&str] = &[
    "id",
    "seq",
    "time",
    "timestamp",
    "start",
    "stop",
    "now",
    "rtt",
    "uptime",
    "idle",
    "last_activity",
    "mem",
    "cpu",
    "cores",
    "gomaxprocs",
    "cid",
    "port",
    "go",
    "update_time",
    "config_load_time",
    "config_digest",
    "server_id",
    "pending_bytes",
    "in_client_bytes",
    "in_bytes",
    "msgs",
    "out_client_msgs",
    "in_client_msgs",
    "out_msgs",
    "in_msgs",
];

/// A server, and a watcher in the system account.
pub(crate) struct Stage {
    pub(crate) server: Server,
    pub(crate) id: String,
    pub(crate) watcher: RawClient,
    /// Stays connected, so that its end causes no event during the test.
    _greeted: RawClient,
}

impl Stage {
    pub(crate) fn set(launch: Launch) -> Stage {
        let launch = CONFIG
            .lines()
            .fold(launch, |launch, line| launch.config_line(line));
        let server = launch.start().expect("the configuration is valid");
        let mut greeted = server.connect();
        let info = greeted.line().expect("the server greets");
        let info: Value = serde_json::from_slice(&info[b"INFO ".len()..]).expect("valid JSON");
        let id = info["server_id"].as_str().expect("a name").to_owned();
        let watcher = join(&server, "sys");
        let mut stage = Stage {
            server,
            id,
            watcher,
            _greeted: greeted,
        };
        // nats-server sends `INFO` before it counts the client.
        let are_counted = wait_until(TEST_TIMEOUT, || stage.connections() == Some(2));
        assert!(are_counted, "both clients are counted");
        stage
    }

    fn connections(&mut self) -> Option<u64> {
        let answers = self.ask("$SYS.REQ.SERVER.PING", "");
        let answer: Value = serde_json::from_slice(&answers.first()?.body).ok()?;
        answer["statsz"]["connections"].as_u64()
    }

    pub(crate) fn join(&self, user: &str) -> RawClient {
        join(&self.server, user)
    }

    /// Sends a request and returns all answers that arrive before the answer to a later request.
    pub(crate) fn ask(&mut self, subject: &str, body: &str) -> Vec<Message> {
        self.ask_with(subject, b"", body)
    }

    pub(crate) fn ask_with(&mut self, subject: &str, headers: &[u8], body: &str) -> Vec<Message> {
        let subject = subject.replace("<id>", &self.id);
        // nats-server has a separate queue for requests for statistics.
        let is_statistics = subject.ends_with("STATSZ") || subject.ends_with("PING");
        let fence = if is_statistics {
            "$SYS.REQ.SERVER.PING.STATSZ"
        } else {
            "$SYS.REQ.SERVER.PING.IDZ"
        };
        ask_as(&mut self.watcher, &subject, headers, body, fence)
    }

    /// Waits for `count` messages and returns their texts, sorted.
    pub(crate) fn hear(&mut self, count: usize) -> Vec<String> {
        let deadline = Instant::now() + TEST_TIMEOUT;
        let mut heard = Vec::new();
        while heard.len() < count {
            assert!(
                Instant::now() < deadline,
                "{count} messages, not {heard:#?}"
            );
            if let Ok(message) = self.watcher.message()
                // The watcher may still get the event about its own connection.
                && !message.subject.contains(".SYS.")
            {
                let subject = message.subject.replace(&self.id, "<id>");
                heard.push(format!("{subject} {}", plain_text(&message.body)));
            }
        }
        heard.sort();
        heard
    }
}

/// Sends a request as `client` and returns all answers that arrive before the answer to `fence`, a
/// second request in the same queue.
pub(crate) fn ask_as(
    client: &mut RawClient,
    subject: &str,
    headers: &[u8],
    body: &str,
    fence: &str,
) -> Vec<Message> {
    static ASKED: AtomicUsize = AtomicUsize::new(0);
    let number = ASKED.fetch_add(1, Ordering::Relaxed);
    let inbox = format!("_INBOX.{number}.a");
    let last = format!("_INBOX.{number}.b");
    let mut lines = format!("SUB {inbox} i{number}\r\nSUB {last} l{number}\r\n").into_bytes();
    if headers.is_empty() {
        lines.extend(format!("PUB {subject} {inbox} {}\r\n{body}\r\n", body.len()).bytes());
    } else {
        let head = headers.len();
        let total = headers.len() + body.len();
        lines.extend(format!("HPUB {subject} {inbox} {head} {total}\r\n").bytes());
        lines.extend(headers);
        lines.extend(format!("{body}\r\n").bytes());
    }
    lines.extend(format!("PUB {fence} {last} 0\r\n\r\n").bytes());
    client.send(&lines).expect("the server reads");
    let mut answers = Vec::new();
    loop {
        let message = client.message().expect("an answer arrives");
        if message.subject == last {
            break;
        }
        if message.subject == inbox {
            answers.push(message);
        }
    }
    let done = format!("UNSUB i{number}\r\nUNSUB l{number}\r\n");
    client.send(done.as_bytes()).expect("the server reads");
    answers
}

fn join(server: &Server, user: &str) -> RawClient {
    let name = user.trim_end_matches('+');
    let options = json!({
        "verbose": false, "pedantic": false, "headers": true, "no_responders": true, "protocol": 1,
        "lang": "test", "version": "1.0", "name": name, "user": name, "pass": "p",
    });
    server.join(&options.to_string())
}

/// The parts of the messages that must be the same on both servers, as text.
pub(crate) fn plain(messages: &[Message]) -> Vec<String> {
    messages
        .iter()
        .map(|message| plain_text(&message.body))
        .collect()
}

fn plain_text(body: &[u8]) -> String {
    match serde_json::from_slice::<Value>(body) {
        Ok(value) => serde_json::to_string_pretty(&stripped("", &value)).expect("plain data"),
        Err(_) => String::from_utf8_lossy(body).into_owned(),
    }
}

fn stripped(name: &str, value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let kept = fields
                .iter()
                .filter(|(name, _)| !LEFT_OUT.contains(&name.as_str()));
            let kept: Map<String, Value> = kept
                .map(|(name, value)| (name.clone(), stripped(name, value)))
                .collect();
            Value::Object(kept)
        }
        Value::Array(list) => {
            let mut list: Vec<Value> = list.iter().map(|one| stripped(name, one)).collect();
            list.sort_by_key(Value::to_string);
            Value::Array(list)
        }
        value if OTHER_IN_EACH.contains(&name) && !is_empty(value) => json!(kind(value)),
        value => value.clone(),
    }
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value == ""
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "a text",
        Value::Number(_) => "a number",
        _ => "something else",
    }
}

/// nats-server, and Trunkline with one and with two shards.
pub(crate) fn servers() -> (Launch, [Launch; 2]) {
    let theirs = Launch::nats_server().unwrap_or_else(|missing| panic!("{missing}"));
    // Otherwise, on a busy machine, `/varz` explains why shards are not pinned.
    let ours = |shards| Launch::trunkline(shards).flags(["--pin", "always"]);
    (theirs, [1, 2].map(ours))
}

pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);
