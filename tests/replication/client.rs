//! A client of the JetStream API. It sends each request once, unless the test allows [`Repeats`].

use super::repeats::Repeats;
use crate::support::cluster::{PATIENCE, eventually};
use crate::support::{Message, RawClient};
use data_encoding::BASE64;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The body of a request that has none.
pub(super) const EMPTY: Value = Value::Null;
/// How long a request waits before it is repeated. A request may be lost with a leader.
pub(super) const ATTEMPT: Duration = Duration::from_secs(3);
/// "JetStream system temporarily unavailable": a group has no leader.
const UNAVAILABLE: u64 = 10008;
/// The text of error 10051 when a leader cannot tell whether a change is committed.
const UNKNOWN: &str = "outcome unknown";
const INBOX_SID: &str = "inbox";

#[derive(Debug)]
pub(super) struct Client {
    raw: RawClient,
    inbox: String,
    requests: u64,
    /// Messages of [`Client::listen`] that came during a request.
    heard: VecDeque<Message>,
    /// nats-server refuses requests for a moment after it has answered a change, so its clients
    /// always repeat them.
    pub(super) is_nats_server_store: bool,
}

impl Client {
    /// `login` has further fields of `CONNECT`.
    pub(super) fn connect(
        address: SocketAddr,
        mut login: Value,
        within: Duration,
    ) -> io::Result<Self> {
        static CLIENTS: AtomicU64 = AtomicU64::new(0);
        let inbox = format!("_INBOX.{}", CLIENTS.fetch_add(1, Ordering::Relaxed));
        let mut raw = RawClient::connect(address)?;
        raw.patience(within).line()?;
        for (option, value) in [
            ("verbose", false),
            ("headers", true),
            ("no_responders", true),
        ] {
            login[option] = value.into();
        }
        raw.send(format!("CONNECT {login}\r\nSUB {inbox}.* {INBOX_SID}\r\n").as_bytes())?;
        raw.sync()?;
        Ok(Self {
            raw,
            inbox,
            requests: 0,
            heard: VecDeque::new(),
            is_nats_server_store: false,
        })
    }

    /// Waits until the server has handled all that was sent. No answer may be due.
    pub(super) fn sync(&mut self) {
        self.raw.patience(PATIENCE);
        self.raw.sync().expect("the server answers");
    }

    pub(super) fn repeats(&self) -> bool {
        self.is_nats_server_store || Repeats::are_allowed()
    }

    /// How long a request waits for its answer: briefly only if it may be repeated.
    pub(super) fn patience(&self) -> Duration {
        // A list waits 4 s for a server that is down.
        if self.repeats() {
            ATTEMPT * 2
        } else {
            PATIENCE
        }
    }

    /// Fails the test unless the client may repeat a request that has had this `outcome`.
    #[track_caller]
    pub(super) fn failed(&self, request: &str, outcome: impl Display) -> String {
        assert!(self.repeats(), "{request}, without a fault: {outcome}");
        outcome.to_string()
    }

    /// Publishes a message. `reply` may be empty. A header is a line such as `Nats-Msg-Id: 1`.
    pub(super) fn send(&mut self, subject: &str, reply: &str, headers: &[&str], body: &str) {
        let text = if headers.is_empty() {
            format!("PUB {subject} {reply} {}\r\n{body}\r\n", body.len())
        } else {
            let block = format!("NATS/1.0\r\n{}\r\n\r\n", headers.join("\r\n"));
            let size = block.len();
            let total = block.len() + body.len();
            format!("HPUB {subject} {reply} {size} {total}\r\n{block}{body}\r\n")
        };
        // The next read notices a closed connection.
        drop(self.raw.send(text.as_bytes()));
    }

    /// Sends a request once, and waits long for its answer.
    pub(super) fn request_with_bytes(&mut self, subject: &str, body: &[u8]) -> Message {
        self.requests += 1;
        let reply = format!("{}.{}", self.inbox, self.requests);
        let head = format!("PUB {subject} {reply} {}\r\n", body.len());
        self.raw
            .send(&[head.as_bytes(), body, b"\r\n"].concat())
            .expect("the server reads");
        self.answer(&reply, 10 * ATTEMPT).expect("an answer")
    }

    /// Sends a request. Returns the subject of its answers.
    pub(super) fn begin(&mut self, subject: &str, headers: &[&str], body: &str) -> String {
        self.requests += 1;
        let reply = format!("{}.{}", self.inbox, self.requests);
        self.send(subject, &reply, headers, body);
        reply
    }

    fn read(&mut self, end: Instant) -> Option<Message> {
        let left = end.saturating_duration_since(Instant::now());
        self.raw.patience(left).message().ok()
    }

    /// The next answer to any request.
    pub(super) fn any_answer(&mut self, within: Duration) -> Option<Message> {
        let end = Instant::now() + within;
        loop {
            let message = self.read(end)?;
            if message.sid == INBOX_SID {
                return Some(message);
            }
            self.heard.push_back(message);
        }
    }

    /// The next answer on this subject. Late answers to other requests are dropped.
    pub(super) fn answer(&mut self, reply: &str, within: Duration) -> Option<Message> {
        std::iter::from_fn(|| self.any_answer(within)).find(|answer| answer.subject == reply)
    }

    /// The JSON of the answer, or what came instead.
    fn try_json(
        &mut self,
        subject: &str,
        headers: &[&str],
        body: &str,
        within: Duration,
    ) -> Result<Value, String> {
        let reply = self.begin(subject, headers, body);
        match self.answer(&reply, within) {
            None => Err("no answer".to_owned()),
            Some(answer) if answer.status().is_some() => Err(answer.headers()),
            Some(answer) => Ok(answer.json()),
        }
    }

    /// Asks `$JS.API.<request>` once. The answer may be an error.
    pub(super) fn try_api(
        &mut self,
        request: &str,
        body: &Value,
        within: Duration,
    ) -> Result<Value, String> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.try_json(&format!("$JS.API.{request}"), &[], &body, within)
    }

    /// The answer to a request. It may be an error, but not one of an election.
    #[track_caller]
    pub(super) fn api(&mut self, request: &str, body: Value) -> Value {
        self.until(request, body, |answer| {
            code(answer) != UNAVAILABLE && !is_unknown(answer)
        })
    }

    /// [`Self::api`] that panics on an error.
    #[track_caller]
    pub(super) fn must(&mut self, request: &str, body: Value) -> Value {
        if self.is_nats_server_store {
            return self.insist(request, body);
        }
        let answer = self.until(request, body.clone(), |answer| !is_passing(answer));
        assert_eq!(code(&answer), 0, "{request} {body}: {answer}");
        answer
    }

    /// [`Self::api`] that expects this error. Returns its description.
    #[track_caller]
    pub(super) fn rejected(&mut self, request: &str, body: Value, error: u64) -> String {
        let answer = self.api(request, body.clone());
        assert_eq!(code(&answer), error, "{request} {body}: {answer}");
        text(&answer["error"]["description"])
    }

    /// [`Self::until`] the answer is no error, for a cluster that is changing.
    #[track_caller]
    pub(super) fn insist(&mut self, request: &str, body: Value) -> Value {
        self.until(request, body, |answer| code(answer) == 0)
    }

    /// Asks again until `holds` accepts the answer. Each request must get one.
    #[track_caller]
    pub(super) fn until(
        &mut self,
        request: &str,
        body: Value,
        holds: impl Fn(&Value) -> bool,
    ) -> Value {
        eventually(&format!("the right answer to {request}"), || {
            match self.try_api(request, &body, self.patience()) {
                Ok(answer) if holds(&answer) => Ok(answer),
                Ok(answer) if is_passing(&answer) => Err(self.failed(request, answer)),
                Ok(answer) => Err(answer.to_string()),
                Err(outcome) => Err(self.failed(request, outcome)),
            }
        })
    }

    /// Creates a stream with [`stream_config`].
    #[track_caller]
    pub(super) fn add_stream(&mut self, name: &str, fields: Value) -> Value {
        self.must(
            &format!("STREAM.CREATE.{name}"),
            stream_config(name, fields),
        )
    }

    /// The present configuration of a stream with these changes.
    #[track_caller]
    pub(super) fn changed(&mut self, stream: &str, changes: Value) -> Value {
        merged(self.info(stream)["config"].take(), changes)
    }

    #[track_caller]
    pub(super) fn update(&mut self, stream: &str, changes: Value) -> Value {
        let config = self.changed(stream, changes);
        self.must(&format!("STREAM.UPDATE.{stream}"), config)
    }

    #[track_caller]
    pub(super) fn info(&mut self, stream: &str) -> Value {
        self.insist(&format!("STREAM.INFO.{stream}"), EMPTY)
    }

    /// Waits until the stream has so many messages. Returns its state.
    #[track_caller]
    pub(super) fn await_messages(&mut self, stream: &str, count: u64) -> Value {
        let has_them = |info: &Value| info["state"]["messages"] == count;
        self.until(&format!("STREAM.INFO.{stream}"), EMPTY, has_them)["state"].take()
    }

    /// Creates a consumer with [`consumer_request`].
    #[track_caller]
    pub(super) fn add_consumer(&mut self, stream: &str, name: &str, fields: Value) -> Value {
        let request = consumer_request(stream, name, fields);
        self.must(&format!("CONSUMER.CREATE.{stream}.{name}"), request)
    }

    #[track_caller]
    pub(super) fn consumer(&mut self, stream: &str, name: &str) -> Value {
        self.insist(&format!("CONSUMER.INFO.{stream}.{name}"), EMPTY)
    }

    /// The answer to a request, which must have a responder.
    #[track_caller]
    pub(super) fn request(&mut self, subject: &str, headers: &[&str], body: &str) -> Message {
        eventually(&format!("{subject} has a responder"), || {
            let reply = self.begin(subject, headers, body);
            match self.answer(&reply, self.patience()) {
                None => Err(self.failed(subject, "no answer")),
                Some(it) if it.status() == Some(503) => Err(self.failed(subject, it.headers())),
                Some(it)
                    if serde_json::from_slice(it.payload()).is_ok_and(|it| is_unknown(&it)) =>
                {
                    Err(self.failed(subject, payload(&it)))
                }
                Some(answer) => Ok(answer),
            }
        })
    }

    /// Publishes to a stream. Returns the acknowledgement, which may be an error.
    #[track_caller]
    pub(super) fn publish(&mut self, subject: &str, headers: &[&str], body: &str) -> Value {
        // With an id, a repeated message is stored once.
        let id = format!("Nats-Msg-Id: {}.{}", self.inbox, self.requests);
        let mut headers = headers.to_vec();
        if self.repeats() && !headers.iter().any(|line| line.starts_with("Nats-Msg-Id")) {
            headers.push(&id);
        }
        self.request(subject, &headers, body).json()
    }

    /// Publishes to a stream. Returns the sequence.
    #[track_caller]
    pub(super) fn store(&mut self, subject: &str, headers: &[&str], body: &str) -> u64 {
        let ack = self.publish(subject, headers, body);
        assert_eq!(code(&ack), 0, "{subject}: {ack}");
        ack["seq"].as_u64().expect("a sequence")
    }

    /// The payload of a message, from the stream's leader.
    #[track_caller]
    pub(super) fn get(&mut self, stream: &str, which: Value) -> String {
        let answer = self.insist(&format!("STREAM.MSG.GET.{stream}"), which);
        let data = BASE64.decode(text(&answer["message"]["data"]).as_bytes());
        String::from_utf8(data.expect("base64")).expect("a text")
    }

    /// Pulls until so many messages have come.
    #[track_caller]
    pub(super) fn fetch(&mut self, stream: &str, consumer: &str, count: usize) -> Vec<Message> {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}");
        let mut messages = Vec::new();
        eventually(&format!("{consumer} delivers {count} messages"), || {
            let pull = json!({"batch": count - messages.len(), "expires": 1_000_000_000});
            let reply = self.begin(&subject, &[], &pull.to_string());
            while messages.len() < count {
                let got = messages.len();
                let Some(message) = self.any_answer(self.patience()) else {
                    return Err(self.failed(&subject, format!("{got}, then silence")));
                };
                if message.reply.starts_with("$JS.ACK.") {
                    messages.push(message);
                } else if message.subject == reply {
                    let outcome = format!("{got}, then {}", message.headers());
                    return Err(match message.status() {
                        // The pull has expired.
                        Some(408) => outcome,
                        _ => self.failed(&subject, outcome),
                    });
                }
            }
            Ok(())
        });
        messages
    }

    /// Acknowledges deliveries, and waits for each confirmation.
    #[track_caller]
    pub(super) fn ack(&mut self, deliveries: &[Message]) {
        for delivery in deliveries {
            let answer = self.request(&delivery.reply, &[], "+ACK");
            assert_eq!(answer.status(), None, "{}", delivery.reply);
        }
    }

    /// Subscribes. Messages come from [`Self::hear`].
    pub(super) fn listen(&mut self, subject: &str) {
        let line = format!("SUB {subject} {subject}\r\n");
        self.raw.send(line.as_bytes()).expect("the server reads");
    }

    /// The next message of a subscription.
    pub(super) fn hear(&mut self, within: Duration) -> Option<Message> {
        let end = Instant::now() + within;
        let mut arriving = std::iter::from_fn(|| self.heard.pop_front().or_else(|| self.read(end)));
        arriving.find(|message| message.sid != INBOX_SID)
    }
}

/// An R3 stream with direct gets whose subjects are `<name>.>`, unless `fields` say otherwise.
pub(super) fn stream_config(name: &str, fields: Value) -> Value {
    let subjects = [format!("{name}.>")];
    let config =
        json!({"name": name, "subjects": subjects, "num_replicas": 3, "allow_direct": true});
    merged(config, fields)
}

/// A durable pull consumer with explicit acks, unless `fields` say otherwise.
pub(super) fn consumer_request(stream: &str, name: &str, fields: Value) -> Value {
    let config = json!({
        "name": name, "durable_name": name, "ack_policy": "explicit", "ack_wait": seconds(600),
    });
    json!({"stream_name": stream, "config": merged(config, fields)})
}

/// `null` removes a field.
fn merged(mut object: Value, changes: Value) -> Value {
    let fields = object.as_object_mut().expect("an object");
    fields.extend(changes.as_object().cloned().unwrap_or_default());
    fields.retain(|_, value| !value.is_null());
    object
}

/// The `err_code` of an answer, or 0 if it is no error.
pub(super) fn code(answer: &Value) -> u64 {
    let error = answer.get("error");
    error.map_or(0, |error| error["err_code"].as_u64().expect("a code"))
}

/// Whether an answer is an error that an election or an absent server causes.
fn is_passing(answer: &Value) -> bool {
    let is_offline = text(&answer["error"]["description"]).contains("peer offline");
    code(answer) == UNAVAILABLE || is_offline || is_unknown(answer)
}

fn is_unknown(answer: &Value) -> bool {
    text(&answer["error"]["description"]).starts_with(UNKNOWN)
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// The elements of an array that may be absent.
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A duration as the API has it.
pub(super) fn seconds(count: u64) -> u64 {
    count * 1_000_000_000
}

pub(super) fn payload(message: &Message) -> String {
    String::from_utf8_lossy(message.payload()).into_owned()
}

pub(super) fn header(message: &Message, name: &str) -> Option<String> {
    let headers = message.headers();
    let start = format!("{name}: ");
    let value = headers.lines().find_map(|line| line.strip_prefix(&start));
    value.map(str::to_owned)
}

/// The numbers in the reply subject of a delivery.
#[derive(Debug, Clone, Copy)]
pub(super) struct Delivery {
    pub(super) count: u64,
    pub(super) stream_sequence: u64,
    pub(super) consumer_sequence: u64,
}

impl Delivery {
    pub(super) fn of(message: &Message) -> Self {
        let from_end = |place| {
            let token = message.reply.rsplit('.').nth(place);
            token
                .and_then(|token| token.parse().ok())
                .expect("a delivery")
        };
        Self {
            count: from_end(4),
            stream_sequence: from_end(3),
            consumer_sequence: from_end(2),
        }
    }
}

/// The stream sequences of deliveries.
pub(super) fn sequences(deliveries: &[Message]) -> Vec<u64> {
    let sequence = |message| Delivery::of(message).stream_sequence;
    deliveries.iter().map(sequence).collect()
}
