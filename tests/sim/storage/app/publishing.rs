//! Creates streams, and publishes, removes and gets their messages. A request leaves at once, and a
//! task of its own takes the answer into the model.

use super::{App, bytes_of, nanos};
use crate::storage::clients::Heard;
use crate::storage::model::gets::{Get, Got};
use crate::storage::model::removals::{Removal, Removed};
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::plan::Weather;
use crate::storage::rules::{Checked, Rule};
use serde_json::{Value, json};
use std::time::Duration;

/// How a client asks for a single message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) enum Way {
    Api,
    Direct,
    /// The first answer counts, and not the end of the batch.
    MultiLast,
}

/// A workload makes no further request while so many wait for one stream.
const OPEN_MAX: u32 = 24;
const UNAVAILABLE: u64 = 10_008;
const NO_MESSAGE: u64 = 10_037;
pub(in crate::storage) const NO_STREAM: u64 = 10_059;

impl App {
    /// Adds what all streams of a run have in common.
    pub(in crate::storage) fn stream_config(&self, mut config: Value) -> Value {
        config["num_replicas"] = json!(self.plan.replicas);
        config["allow_direct"] = json!(true);
        if config["mirror"].is_null() && config["duplicate_window"].is_null() {
            config["duplicate_window"] = json!(nanos(Duration::from_secs(24 * 3600)));
        }
        config
    }

    pub(in crate::storage) async fn create_stream(&self, config: Value) -> Checked {
        let config = self.stream_config(config);
        let name = config["name"].as_str().expect("a name");
        self.insist(&format!("STREAM.CREATE.{name}"), &config)
            .await?;
        self.stage().model.add_stream(&config);
        Ok(())
    }

    /// Whether the stream's clients wait for so many answers that they send nothing more.
    pub(in crate::storage) fn is_waiting(&self, stream: &str) -> bool {
        self.record(stream).open_requests >= OPEN_MAX
    }

    /// [`App::request`], for which the stream waits before it comes to rest.
    pub(in crate::storage) fn ask(
        &self,
        stream: &str,
        client: usize,
        subject_and_lines: [&str; 2],
        payload: &[u8],
    ) -> impl Future<Output = Option<Heard>> + use<> {
        self.record(stream).open_requests += 1;
        let answer = self.request(client, subject_and_lines, payload);
        let app = self.clone();
        let stream = stream.to_owned();
        async move {
            let answer = answer.await;
            app.record(&stream).open_requests -= 1;
            answer
        }
    }

    /// Makes a message with an id and a payload of up to `length_max` bytes. Returns its number.
    pub(in crate::storage) fn new_message(
        &self,
        stream: &str,
        mut message: Message,
        length_max: u32,
    ) -> usize {
        let length = self.range(0, length_max);
        let mut record = self.record(stream);
        if message.has_id {
            message.headers += &format!("Nats-Msg-Id: {stream}{}\r\n", record.messages.len());
        }
        if message.is_rollup {
            message.headers += "Nats-Rollup: sub\r\n";
        }
        if let Some(last) = message.expected {
            message.headers += &format!("Nats-Expected-Last-Subject-Sequence: {last}\r\n");
        }
        if let Some(ttl) = message.ttl {
            message.headers += &format!("Nats-TTL: {}s\r\n", ttl.as_secs());
        }
        record.add(message, length)
    }

    /// Publishes a short new message, or one again whose fate is unknown.
    pub(in crate::storage) fn publish(&self, stream: &str, subject: &str) {
        if !(self.is_waiting(stream) || self.chance(15) && self.publish_again(stream)) {
            let message = Message {
                has_id: true,
                ..Message::to(subject)
            };
            let number = self.new_message(stream, message, self.plan.payload_max.min(300));
            self.send(stream, number, self.some_client());
        }
    }

    /// Returns whether there was a message with an id and without an answer.
    pub(in crate::storage) fn publish_again(&self, stream: &str) -> bool {
        let is_open = |it: &Message| {
            it.has_id && it.stored.is_none() && it.attempts < 3 && it.expected.is_none()
        };
        let number = self.record(stream).messages.iter().rposition(is_open);
        number
            .inspect(|it| self.send(stream, *it, self.some_client()))
            .is_some()
    }

    /// Sends a message, and does not wait for the answer.
    pub(in crate::storage) fn send(&self, stream: &str, number: usize, client: usize) {
        let stored = self.store(stream, number, client);
        self.spawn(async move { stored.await.map(drop) });
    }

    /// Sends a message at once. Returns its sequence, if it is acknowledged.
    pub(in crate::storage) fn store(
        &self,
        stream: &str,
        number: usize,
        client: usize,
    ) -> impl Future<Output = Checked<Option<u64>>> + use<> {
        let message = self.note_attempt(stream, number, client);
        let words = [&*message.subject, &message.headers];
        let answer = self.ask(stream, client, words, &message.payload);
        let app = self.clone();
        let stream = stream.to_owned();
        async move {
            let Some(answer) = answer.await.filter(|it| !it.is_outcome_unknown()) else {
                app.check_served(&stream, None)?;
                return Ok(None);
            };
            app.check_served(&stream, Some(&answer))?;
            let ack = answer.json();
            let Some(mut sequence) = ack["seq"].as_u64().filter(|_| ack["error"].is_null()) else {
                app.count("refusals");
                app.record(&stream).messages[number].rejections += 1;
                return Ok(None);
            };

            let is_new = ack["duplicate"] != true;
            app.count(if is_new { "acks" } else { "duplicates" });
            if app.plan.mutant == Mutant::IdsSurvive && is_new && message.attempts > 1 {
                sequence -= 1;
            }
            let mut record = app.record(&stream);
            record.acknowledged(number, sequence, is_new)?;
            Ok(Some(sequence))
        }
    }

    /// Publishes a new message in a calm, which must succeed. Returns its sequence.
    pub(in crate::storage) async fn store_surely(
        &self,
        stream: &str,
        subject: &str,
    ) -> Checked<u64> {
        let message = Message {
            has_id: true,
            ..Message::to(subject)
        };
        let number = self.new_message(stream, message, 50);
        let mut deadline = self.deadline();
        loop {
            match self.store(stream, number, self.some_client()).await? {
                Some(sequence) => return Ok(sequence),
                None => {
                    deadline
                        .pause(Rule::Progress, || format!("{stream} takes nothing"))
                        .await?
                }
            }
        }
    }

    /// Sends a message without a reply subject.
    pub(in crate::storage) fn send_silently(&self, stream: &str, number: usize, client: usize) {
        let message = self.note_attempt(stream, number, client);
        let stage = &mut *self.stage();
        stage.model.stream(stream).tally.silent += u64::from(message.batch.is_empty());
        (stage.clients).publish(
            &mut stage.cluster,
            client,
            &message.subject,
            "",
            &message.headers,
            &message.payload,
        );
    }

    /// Returns the message as it is to be sent.
    fn note_attempt(&self, stream: &str, number: usize, client: usize) -> Message {
        let connection = self.stage().clients.connection(client);
        let mut record = self.record(stream);
        record.tally.sent += 1;
        let message = &mut record.messages[number];
        message.attempts += 1;
        message.publisher.get_or_insert((client, connection));
        let mut message = message.clone();
        if self.plan.mutant == Mutant::ForgetIds && message.attempts > 1 {
            message.headers = message
                .headers
                .replace("Nats-Msg-Id: ", "Nats-Msg-Id: other");
        }
        message
    }

    /// A brief pause is no reason for an error.
    fn check_served(&self, stream: &str, answer: Option<&Heard>) -> Checked {
        let is_served =
            |it: &Heard| it.status() != 503 && it.json()["error"]["err_code"] != UNAVAILABLE;
        let must_serve =
            self.plan.weather == Weather::BriefPauses && self.stage().unmoved.contains(stream);
        Rule::SlowIsNotDead.check(!must_serve || answer.is_some_and(is_served), || {
            format!("{stream} answers {answer:?}")
        })
    }

    /// Asks to remove messages whose subjects match the filter.
    pub(in crate::storage) fn remove(&self, stream: &str, filter: &str, what: Removed) {
        let (call, body) = match what {
            Removed::One(sequence) => (
                "MSG.DELETE",
                json!({"seq": sequence, "no_erase": self.chance(60)}),
            ),
            Removed::Before(end) => ("PURGE", json!({"filter": filter, "seq": end})),
            Removed::AllBut(keep) => ("PURGE", json!({"filter": filter, "keep": keep})),
        };
        let index = {
            let mut record = self.record(stream);
            let removal = Removal {
                filter: filter.to_owned(),
                what,
                asked: record.context.tick,
                over: None,
                has_succeeded: false,
            };
            record.removals.push(removal);
            record.removals.len() - 1
        };
        let subject = format!("$JS.API.STREAM.{call}.{stream}");
        let answer = self.ask(stream, self.some_client(), [&subject, ""], &bytes_of(&body));

        let app = self.clone();
        let stream = stream.to_owned();
        self.spawn(async move {
            let answer = answer.await.map(|it| it.json()).unwrap_or_default();
            let has_succeeded = answer["success"] == true;
            if has_succeeded {
                app.count("removals");
            }
            let record = &mut *app.record(&stream);
            let removal = &mut record.removals[index];
            removal.has_succeeded = has_succeeded;
            removal.over = (has_succeeded || app.plan.is_single()).then_some(record.context.tick);
            match what {
                Removed::One(_) => record.tally.deleted += u64::from(has_succeeded),
                _ => record.tally.purged += answer["purged"].as_u64().unwrap_or(0),
            }
            Rule::Linearizable.check(answer["error"]["err_code"] != NO_STREAM, || {
                format!("{stream} is not found")
            })
        });
    }

    /// Asks for one message at once.
    pub(in crate::storage) fn get(
        &self,
        stream: &str,
        get: &Get,
        way: Way,
        client: usize,
    ) -> impl Future<Output = Checked<Got>> + use<> {
        let (subject, body) = match (way, get) {
            (Way::Api, _) => (format!("STREAM.MSG.GET.{stream}"), get.body()),
            (Way::MultiLast, Get::LastOf(key)) => {
                (format!("DIRECT.GET.{stream}"), json!({"multi_last": [key]}))
            }
            (_, Get::LastOf(key)) if self.chance(60) => {
                (format!("DIRECT.GET.{stream}.{key}"), Value::Null)
            }
            _ => (format!("DIRECT.GET.{stream}"), get.body()),
        };
        let subject = format!("$JS.API.{subject}");
        let answer = self.ask(stream, client, [&subject, ""], &bytes_of(&body));

        let app = self.clone();
        let stream = stream.to_owned();
        async move {
            let answer = answer.await;
            app.check_served(&stream, answer.as_ref())?;
            match answer {
                Some(answer) if way == Way::Api => app.take_stored(&stream, &answer.json()),
                Some(answer) => app.take_direct(&stream, answer),
                None => Ok(Got::Error),
            }
        }
    }

    /// Asks for one message while other clients go on. With a `rule`, the answer must have all that
    /// was known when the request began.
    pub(in crate::storage) fn check_get(
        &self,
        stream: &str,
        get: Get,
        way: Way,
        client: usize,
        rule: Option<Rule>,
    ) {
        let context = self.record(stream).context;
        let is_unsent = self.plan.is_single() && !self.stage().cluster.servers[0].is_up();
        let got = self.get(stream, &get, way, client);
        let app = self.clone();
        let stream = stream.to_owned();
        self.spawn(async move {
            let got = match got.await? {
                Got::Message(1) if app.plan.mutant == Mutant::IndexAsAbsence => Got::Nothing,
                got => got,
            };
            app.count(if got == Got::Error {
                "failed gets"
            } else {
                "gets"
            });
            let record = app.record(&stream);
            let has_ended = is_unsent || record.context.life.number > context.life.number;
            let is_lost = got == Got::Error && has_ended;
            match (rule, record.fault_of(&get, context.tick, got)) {
                (Some(rule), Some(text)) if !is_lost => rule.broken(text),
                _ => Ok(()),
            }
        });
    }

    /// Reads the answer to `STREAM.MSG.GET`.
    pub(super) fn take_stored(&self, stream: &str, answer: &Value) -> Checked<Got> {
        let message = &answer["message"];
        let Some(sequence) = message["seq"].as_u64() else {
            let code = answer["error"]["err_code"].as_u64();
            Rule::Linearizable
                .check(code != Some(NO_STREAM), || format!("{stream} is not found"))?;
            return Ok(if code == Some(NO_MESSAGE) {
                Got::Nothing
            } else {
                Got::Error
            });
        };
        let [headers, payload] = ["hdrs", "data"].map(|key| {
            let text = message[key].as_str().unwrap_or_default();
            data_encoding::BASE64
                .decode(text.as_bytes())
                .expect("Base64")
        });
        let heard = Heard {
            subject: message["subject"].as_str().expect("a subject").to_owned(),
            headers: String::from_utf8_lossy(&headers).into_owned(),
            payload,
            ..Heard::default()
        };
        self.stage().model.read(stream, sequence, &heard)?;
        Ok(Got::Message(sequence))
    }

    /// Reads the answer to a direct get.
    pub(super) fn take_direct(&self, stream: &str, mut answer: Heard) -> Checked<Got> {
        match answer.status() {
            0 => {}
            204 | 404 => return Ok(Got::Nothing),
            _ => return Ok(Got::Error),
        }
        // The server adds its headers behind those of the message, which may be a copy.
        let last = |name: &str| {
            let mut lines = answer.headers.lines().rev();
            let found = lines.find_map(|line| line.strip_prefix(name));
            found.unwrap_or_default().to_owned()
        };
        let sequence = last("Nats-Sequence: ").parse().unwrap_or(0);
        let time = last("Nats-Time-Stamp: ");
        answer.subject = last("Nats-Subject: ");
        self.stage().model.read(stream, sequence, &answer)?;
        self.record(stream).see_time(sequence, time)?;
        Ok(Got::Message(sequence))
    }
}
