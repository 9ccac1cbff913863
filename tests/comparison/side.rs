//! One of the two servers or clusters, and its only client. The client holds the deliveries that it
//! has not answered yet.
//!
//! The client is in the account of the stream, unless the `server` step names another path:
//! `imported` is an account without JetStream that imports the API, and `prefixed` is an account
//! with JetStream that imports it under a prefix.

use crate::observation::{AckSubject, Observation, describe};
use crate::script::{Fields, REQUESTS, Step};
use crate::servers::Servers;
use crate::support::jetstream::ApiClient;
use crate::support::{Launch, Message};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const MAX_DELIVERIES: &str = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>";

pub(crate) struct Side {
    client: ApiClient,
    servers: Servers,
    api: &'static str,
    /// A cluster of nats-servers leaves requests unanswered while a stream or a leader changes.
    may_be_silent: bool,
    /// The number of the current step, and its verb.
    step: (usize, String),
    /// The messages since the step began.
    received: Vec<Message>,
    /// The `SUB` lines by their ids, which are their subjects.
    subscriptions: BTreeMap<String, String>,
    /// By consumer: the reply subjects of deliveries, by their stream sequences.
    held: BTreeMap<String, BTreeMap<u64, String>>,
    answered: BTreeMap<String, BTreeMap<u64, String>>,
    pin: String,
    /// The last information about the stream, and about the consumers by their names.
    pub(crate) stream: Value,
    pub(crate) consumers: BTreeMap<String, Value>,
}

impl Side {
    pub(crate) fn start(
        launch: Launch,
        replicas: Option<usize>,
        path: &str,
        jetstream_lines: &str,
    ) -> Self {
        let (user, api, own) = match path {
            "imported" => ("guest", "$JS.API", ""),
            "prefixed" => ("guest", "js.home.API", "jetstream: enabled"),
            _ => ("home", "$JS.API", ""),
        };
        let accounts = format!(
            r#"no_auth_user: {user}
            accounts {{
              HOME {{
                jetstream: enabled
                users: [ {{ user: home, password: p }} ]
                exports: [
                  {{ service: "$JS.API.>", response_type: stream }}
                  {{ service: "$JS.ACK.>", response_type: stream }}
                  {{ service: "s.>" }}, {{ stream: "deliver.>" }}, {{ stream: "again.>" }}
                ]
              }}
              GUEST {{
                {own}
                users: [ {{ user: guest, password: p }} ]
                imports: [
                  {{ service: {{ account: HOME, subject: "$JS.API.>" }}, to: "{api}.>" }}
                  {{ service: {{ account: HOME, subject: "$JS.ACK.>" }} }}
                  {{ service: {{ account: HOME, subject: "s.>" }} }}
                  {{ stream: {{ account: HOME, subject: "deliver.>" }} }}
                  {{ stream: {{ account: HOME, subject: "again.>" }} }}
                ]
              }}
            }}"#
        );
        let may_be_silent = replicas.is_some() && !launch.is_trunkline();
        let servers = Servers::start(launch, replicas, &accounts, jetstream_lines);
        let mut this = Self {
            client: servers.client(),
            servers,
            api,
            may_be_silent,
            step: (0, String::new()),
            received: Vec::new(),
            subscriptions: BTreeMap::new(),
            held: BTreeMap::new(),
            answered: BTreeMap::new(),
            pin: "none".to_owned(),
            stream: Value::Null,
            consumers: BTreeMap::new(),
        };
        for subject in ["answer.*", "state.*", "again.>", MAX_DELIVERIES] {
            this.subscribe(subject, "");
        }
        this
    }

    /// Creates a stream that stays empty.
    pub(crate) fn create_neighbour(&mut self) {
        let subject = format!("{}.STREAM.CREATE.N", self.api);
        let answer = self
            .client
            .request(&subject, &[], br#"{"name":"N"}"#)
            .json();
        assert!(answer.get("error").is_none(), "{answer}");
    }

    /// Sends a step whose values are resolved. Returns whether an answer should come.
    pub(crate) fn perform(&mut self, number: usize, step: &Step) -> bool {
        self.step = (number, step.verb().to_owned());
        self.received.clear();
        let words: Vec<&str> = step.words.iter().map(String::as_str).collect();
        let fields = &step.fields;
        match words[..] {
            ["server" | "idle"] => return false,
            ["stream"] => {
                let replicas = self.servers.replicas();
                let basis = json!({"name": "S", "subjects": ["s.>"], "num_replicas": replicas});
                let config = patched(&basis, fields);
                self.request("STREAM.CREATE.S", &config.to_string());
            }
            ["update"] => {
                let config = patched(&self.stream["config"], fields);
                self.request("STREAM.UPDATE.S", &config.to_string());
            }
            ["consumer", name] => {
                if !self.consumers.contains_key(name) {
                    self.held.remove(name);
                    self.answered.remove(name);
                }
                let config = patched(&json!({"name": name, "durable_name": name}), fields);
                self.put_consumer(name, "create", &config);
            }
            ["change", name] => {
                let Some(info) = self.consumers.get(name) else {
                    return false;
                };
                self.put_consumer(name, "update", &patched(&info["config"], fields));
            }
            ["pub", subject, size] => {
                let size = size.parse().expect("a size");
                self.publish(subject, &self.answer_subject(), fields, size);
            }
            ["batch", ref subjects @ ..] => self.batch(subjects, fields),
            ["pull", name] => {
                let subject = format!("{}.CONSUMER.MSG.NEXT.S.{name}", self.api);
                let body = body(fields).replace("$pin", &self.pin);
                let reply = self.pull_subject(name);
                self.client.send(&subject, &reply, &[], body.as_bytes());
                return false;
            }
            ["listen", name, ref group @ ..] => {
                let config = self.consumers.get(name).map(|info| &info["config"]);
                let subject = config.and_then(|config| config["deliver_subject"].as_str());
                let subject = subject.map_or_else(|| format!("deliver.{name}"), str::to_owned);
                self.subscribe(&subject, &group.concat());
                return false;
            }
            ["leave", name] => {
                self.unsubscribe(|subject| subject.split('.').nth(1) == Some(name));
                return false;
            }
            [
                verb @ ("ack" | "plain-ack" | "late-ack"),
                name,
                which,
                ref form @ ..,
            ] => {
                let form = format!("{} {}", form.join(" "), body(fields));
                return self.ack(verb, name, which.parse().expect("a number"), form.trim());
            }
            // nats-server writes the state of consumers some time after it has answered.
            ["kill"] if self.consumers.is_empty() => return self.restart("KILL", ""),
            ["restart" | "kill"] => return self.restart("INT", ""),
            ["restart", whom] => return self.restart("INT", whom),
            ["kill", whom] => return self.restart("KILL", whom),
            _ => {
                let request = REQUESTS.iter().find(|(verb, _)| *verb == words[0]);
                let (_, subject) = request.unwrap_or_else(|| panic!("unknown step `{step}`"));
                let subject = [&[*subject], &words[1..]].concat().join(".");
                self.request(&subject, &body(fields));
            }
        }
        true
    }

    fn answer_subject(&self) -> String {
        format!("answer.{}", self.step.0)
    }

    fn pull_subject(&mut self, consumer: &str) -> String {
        let subject = format!("pull.{consumer}.{}", self.step.0);
        self.subscribe(&subject, "");
        subject
    }

    fn request(&mut self, request: &str, body: &str) {
        let subject = format!("{}.{request}", self.api);
        let reply = self.answer_subject();
        self.client.send(&subject, &reply, &[], body.as_bytes());
    }

    fn put_consumer(&mut self, name: &str, action: &str, config: &Value) {
        let body = json!({"stream_name": "S", "action": action, "config": config});
        self.request(&format!("CONSUMER.CREATE.S.{name}"), &body.to_string());
    }

    /// The payload is the number of the step, filled up with dots.
    fn publish(&mut self, subject: &str, reply: &str, headers: &Fields, size: usize) {
        let lines = header_lines(headers);
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        let mut payload = format!("m{}", self.step.0).into_bytes();
        payload.resize(size, b'.');
        self.client.send(subject, reply, &lines, &payload);
    }

    fn batch(&mut self, subjects: &[&str], last_headers: &Fields) {
        let increment = last_headers.get("Nats-Incr");
        for (subject, place) in subjects.iter().zip(1..) {
            let mut headers = Fields::new();
            let mut reply = String::new();
            if place == subjects.len() {
                headers = last_headers.clone();
                reply = self.answer_subject();
                headers.insert("Nats-Batch-Commit".into(), 1.into());
            }
            headers.insert("Nats-Batch-Id".into(), self.step.0.into());
            headers.insert("Nats-Batch-Sequence".into(), place.into());
            headers.extend(increment.map(|by| ("Nats-Incr".into(), by.clone())));
            self.publish(subject, &reply, &headers, increment.map_or(8, |_| 0));
        }
    }

    fn ack(&mut self, verb: &str, consumer: &str, which: usize, form: &str) -> bool {
        let held = self.held.entry(consumer.to_owned()).or_default();
        let answered = self.answered.entry(consumer.to_owned()).or_default();
        let from = if verb == "late-ack" {
            &*answered
        } else {
            &*held
        };
        let Some((&sequence, subject)) = from.iter().cycle().nth(which) else {
            return false;
        };
        let subject = subject.clone();
        if verb != "late-ack" && form != "+WPI" {
            held.remove(&sequence);
            answered.insert(sequence, subject.clone());
        }
        let reply = match (verb, form) {
            ("plain-ack", _) => String::new(),
            (_, "+NXT") => self.pull_subject(consumer),
            _ => self.answer_subject(),
        };
        self.client.send(&subject, &reply, &[], form.as_bytes());
        reply.starts_with("answer")
    }

    fn subscribe(&mut self, subject: &str, group: &str) {
        let line = format!("SUB {subject} {group} {subject}\r\n");
        if !self.subscriptions.contains_key(subject) {
            self.client
                .raw
                .send(line.as_bytes())
                .expect("the server reads");
            self.subscriptions.insert(subject.to_owned(), line);
        }
    }

    fn unsubscribe(&mut self, is_meant: impl Fn(&str) -> bool) {
        for subject in self
            .subscriptions
            .keys()
            .filter(|subject| is_meant(subject))
        {
            let line = format!("UNSUB {subject}\r\n");
            self.client
                .raw
                .send(line.as_bytes())
                .expect("the server reads");
        }
        self.subscriptions.retain(|subject, _| !is_meant(subject));
    }

    /// The client subscribes again, as client libraries do. No answer follows.
    fn restart(&mut self, signal: &str, whom: &str) -> bool {
        if self.servers.replicas().is_some() {
            // Whether a waiting pull goes on depends on the brand, and on where the leaders are.
            self.unsubscribe(|subject| subject.starts_with("pull."));
        }
        self.servers
            .restart(signal, whom, &self.stream, self.consumers.values());
        self.client = self.servers.client();
        for line in self.subscriptions.values() {
            self.client
                .raw
                .send(line.as_bytes())
                .expect("the server reads");
        }
        false
    }

    /// Receives until the answer to the step is there, or the time is over.
    pub(crate) fn await_answer(&mut self, end: Instant) {
        let subject = self.answer_subject();
        while let Some(message) = self
            .client
            .next_within(end.saturating_duration_since(Instant::now()))
        {
            let is_answer = message.subject == subject;
            self.keep(message);
            if is_answer {
                break;
            }
        }
    }

    fn keep(&mut self, message: Message) {
        if let Some(ack) = AckSubject::parse(&message.reply) {
            let headers = message.headers();
            let mut lines = headers.lines();
            if let Some(pin) = lines.find_map(|line| line.strip_prefix("Nats-Pin-Id: ")) {
                pin.clone_into(&mut self.pin);
            }
            let held = self.held.entry(ack.consumer).or_default();
            held.insert(ack.stream_sequence, message.reply.clone());
        }
        self.received.push(message);
    }

    /// Asks for the state. [`Self::observe`] reads it, so both servers can work at the same time.
    pub(crate) fn ask_for_state(&mut self) {
        let details = br#"{"deleted_details":true,"subjects_filter":">"}"#;
        let info = format!("{}.STREAM.INFO.S", self.api);
        self.client.send(&info, "state.stream", &[], details);
        let list = format!("{}.CONSUMER.LIST.S", self.api);
        self.client.send(&list, "state.consumers", &[], b"");
    }

    pub(crate) fn observe(&mut self) -> Observation {
        let mut missing = vec!["state.stream", "state.consumers"];
        let began = Instant::now();
        while !missing.is_empty() {
            // A list waits 4 s for a consumer without a leader.
            let Some(message) = self.client.next_within(Duration::from_secs(5)) else {
                assert!(
                    began.elapsed() < Duration::from_secs(30),
                    "no {missing:?} after {:?}",
                    self.step
                );
                if self.may_be_silent {
                    missing = vec!["state.stream", "state.consumers"];
                    self.ask_for_state();
                }
                continue;
            };
            missing.retain(|subject| *subject != message.subject);
            match message.subject.as_str() {
                "state.stream" => self.stream = message.json(),
                "state.consumers" => {
                    let list = message.json();
                    let infos = list["consumers"].as_array().into_iter().flatten();
                    let name = |info: &Value| info["name"].as_str().unwrap_or("?").to_owned();
                    self.consumers = infos.map(|info| (name(info), info.clone())).collect();
                }
                _ => self.keep(message),
            }
        }
        let mut seen = Observation::default();
        for part in ["state", "config", "error"] {
            seen.add_json(&format!("stream.{part}"), &self.stream[part]);
        }
        for (name, info) in &self.consumers {
            seen.add_json(name, info);
            if self.servers.is_remote(info) {
                seen.remote.insert(name.clone());
            }
        }
        self.add_messages(&mut seen);
        seen
    }

    fn add_messages(&self, seen: &mut Observation) {
        // Timers that end at nearly the same time have no order. A consumer of nats-server may
        // see a part of a batch.
        let in_order = !["idle", "batch"].contains(&self.step.1.as_str());
        let mut lines = Vec::new();
        for message in &self.received {
            let line = describe(message, in_order);
            let tokens: Vec<&str> = message.sid.split('.').collect();
            match tokens[..] {
                ["answer", _] if message.subject != self.answer_subject() => {}
                ["answer", _] if message.body.starts_with(b"{") => {
                    seen.add_json("answer", &self.steady_part(message.json()));
                }
                ["answer", _] => seen.add_line("answer", &line),
                ["again", _] => seen.add_line("republished", &line),
                ["deliver", name, ..] => {
                    lines.push((format!("{name}.got"), "push:".to_owned(), line))
                }
                ["pull", name, step] => {
                    lines.push((format!("{name}.got"), format!("pull {step}:"), line));
                }
                _ => {
                    let event = message.json();
                    let about = format!("{} seq={}", event["consumer"], event["stream_seq"]);
                    let line = format!("deliveries={}", event["deliveries"]);
                    lines.push(("advisories".to_owned(), about, line));
                }
            }
        }
        if in_order {
            lines.sort_by(|one, other| one.1.cmp(&other.1));
        } else {
            lines.sort();
        }
        for (name, source, line) in lines {
            seen.add_line(&name, &format!("{source} {line}"));
        }
    }

    /// An answer without the state in it, which races with the effects of the request.
    fn steady_part(&self, mut answer: Value) -> Value {
        let kept: &[&str] = match self.step.1.as_str() {
            "consumer" => &["error", "num_pending"],
            "stream" | "update" | "change" | "reset" => &["error", "did_create", "reset_seq"],
            "info" => &["error", "state", "total"],
            // Servers tell each other their usage only from time to time.
            "account" if self.servers.replicas().is_some() => {
                &["error", "streams", "consumers", "limits"]
            }
            _ => return answer,
        };
        if let Some(fields) = answer.as_object_mut() {
            fields.retain(|key, _| kept.contains(&key.as_str()));
        }
        answer
    }
}

pub(crate) fn header_lines(headers: &Fields) -> Vec<String> {
    let lines = headers.iter().map(|(name, value)| match value {
        Value::String(text) => format!("{name}: {text}"),
        other => format!("{name}: {other}"),
    });
    lines.collect()
}

fn body(fields: &Fields) -> String {
    if fields.is_empty() {
        return String::new();
    }
    Value::Object(fields.clone()).to_string()
}

fn patched(config: &Value, changes: &Fields) -> Value {
    let mut config = config.as_object().cloned().unwrap_or_default();
    config.extend(changes.clone());
    config.retain(|_, value| !value.is_null());
    Value::Object(config)
}
