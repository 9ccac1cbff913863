//! The clients of a consumer with order by key. They have no sockets: the simulator passes on what
//! they say and hear, and may lose any of it.

use super::history::{Delivery, Fault, History, Kept, Key};
use super::setup::{Mutant, STREAM, Setup};
use crate::chance::{chance, pick, range};
use crate::server_lines::Message;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use trunkline::base::rng::Rng;

#[derive(Debug)]
pub(crate) struct Workers {
    pub(crate) setup: Setup,
    pub(crate) met: BTreeSet<&'static str>,
    /// Whether a broken promise ends the run.
    pub(crate) is_judging: bool,
    pub(super) history: History,
    /// The key whose messages no worker finishes. Each round has a new one.
    pub(super) stuck: u32,
    /// Workers acknowledge all other messages at once.
    pub(super) is_calm: bool,
    clients: u32,
    rng: Rng,
    /// By client, what it has yet to send.
    output: Vec<(usize, String)>,
    /// By number, the requests without an answer.
    requests: BTreeMap<u64, Request>,
    next: u64,
    /// By subject, the last answer of the API.
    answers: BTreeMap<String, Value>,
    /// Messages on which a worker still works. Their ack wait may end meanwhile.
    held: Vec<Job>,
    fault: Option<Fault>,
}

#[derive(Debug)]
enum Request {
    Publish(String),
    Api(String),
}

#[derive(Debug)]
struct Job {
    key: Key,
    sequence: u64,
    ack_subject: String,
}

/// What the quick run must meet, so that its checks mean something.
pub(crate) const CASES: [&str; 5] = [
    "redeliveries",
    "late answers",
    "removals",
    "messages without a key",
    "backlogs of stuck keys",
];

/// Above all keys that are not stuck.
const FIRST_STUCK: u32 = 100;
/// The event of which the stream may keep only the last message.
const REPLACED: &str = "state";

impl Workers {
    pub(crate) fn new(setup: Setup, clients: u32, seed: u64) -> Workers {
        Workers {
            setup,
            met: BTreeSet::new(),
            is_judging: true,
            history: History::new(setup.max_deliver),
            stuck: FIRST_STUCK,
            is_calm: false,
            clients,
            rng: Rng::from_seed(seed),
            output: Vec::new(),
            requests: BTreeMap::new(),
            next: 0,
            answers: BTreeMap::new(),
            held: Vec::new(),
            fault: None,
        }
    }

    /// What a client says when it has connected.
    pub(crate) fn subscriptions(client: usize) -> String {
        format!("SUB w.{client}.* answers\r\nSUB pushed workers pushed\r\n")
    }

    pub(crate) fn take_output(&mut self) -> Vec<(usize, String)> {
        std::mem::take(&mut self.output)
    }

    /// The first promise that was broken.
    pub(crate) fn check(&self) -> Kept {
        let fault = self.fault.clone().filter(|_| self.is_judging);
        fault.map_or(Ok(()), Err)
    }

    /// A client does something of its own accord.
    pub(crate) fn act(&mut self) {
        match self.rng.below(100) {
            0..30 => (0..range(&mut self.rng, 1, 4)).for_each(|_| self.publish()),
            30..45 if !self.held.is_empty() => {
                self.met.insert("late answers");
                let job = self.held.remove(0);
                self.work_on(job);
            }
            45..49 if self.setup.removes => self.remove(),
            45..49 if self.setup.mutant == Mutant::GoesBack => {
                self.ask("CONSUMER.RESET.O.W", &Value::Null);
            }
            _ => {
                let batch = range(&mut self.rng, 1, 6);
                self.pull(batch);
            }
        }
    }

    /// Sends a request to the API. [`Self::answer`] has the answer later.
    pub(crate) fn ask(&mut self, subject: &str, body: &Value) {
        let body = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let request = Request::Api(subject.to_owned());
        self.send(&format!("$JS.API.{subject}"), Some(request), &body);
    }

    /// `null` if none has come.
    pub(super) fn answer(&self, subject: &str) -> &Value {
        self.answers.get(subject).unwrap_or(&Value::Null)
    }

    /// Also those that are still on their way.
    pub(super) fn forget_answers(&mut self) {
        self.answers.clear();
        self.requests
            .retain(|_, request| matches!(request, Request::Publish(_)));
    }

    pub(super) fn pull(&mut self, batch: u32) {
        if !self.setup.is_push {
            let body = json!({"batch": batch, "expires": 200_000_000}).to_string();
            self.send("$JS.API.CONSUMER.MSG.NEXT.O.W", None, &body);
        }
    }

    pub(super) fn finish_held(&mut self) {
        for job in std::mem::take(&mut self.held) {
            self.work_on(job);
        }
    }

    /// A client has got a message.
    pub(crate) fn hear(&mut self, message: &Message<'_>) {
        let [subject, reply] = [message.subject, message.reply].map(String::from_utf8_lossy);
        let outcome = match reply.starts_with("$JS.ACK.") {
            true => self.take_delivery(&subject, &reply),
            false => self.take_answer(&subject, message.payload),
        };
        if let Err(fault) = outcome {
            self.fault.get_or_insert(fault);
        }
    }

    fn take_delivery(&mut self, subject: &str, ack_subject: &str) -> Kept {
        let from_end = |place| {
            let token = ack_subject.rsplit('.').nth(place);
            token.and_then(|it| it.parse().ok()).expect("a number")
        };
        let delivery = Delivery {
            count: from_end(4),
            sequence: from_end(3),
            consumer_sequence: from_end(2),
        };
        let key = key_of(subject);
        if key.is_none() {
            self.met.insert("messages without a key");
        } else if delivery.count > 1 {
            self.met.insert("redeliveries");
        }
        (self.history).delivered(key, delivery, subject.ends_with(REPLACED))?;
        self.work_on(Job {
            key,
            sequence: delivery.sequence,
            ack_subject: ack_subject.to_owned(),
        });
        Ok(())
    }

    fn take_answer(&mut self, reply: &str, payload: &[u8]) -> Kept {
        let number = reply.rsplit('.').next().and_then(|it| it.parse().ok());
        let answer: Value = serde_json::from_slice(payload).unwrap_or_default();
        match number.and_then(|number| self.requests.remove(&number)) {
            Some(Request::Publish(subject)) => {
                let why = answer["error"]["description"].as_str();
                if why.is_some_and(|it| it.contains("resource")) {
                    self.met.insert("full stores");
                }
                let sequence = answer["seq"].as_u64().filter(|_| answer["error"].is_null());
                sequence.map_or(Ok(()), |sequence| {
                    (self.history).stored(key_of(&subject), sequence, subject.ends_with(REPLACED))
                })
            }
            Some(Request::Api(subject)) => {
                self.answers.insert(subject, answer);
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn work_on(&mut self, job: Job) {
        const FINISHING: u32 = 70;
        let choice = match (job.key == Some(self.stuck), self.is_calm) {
            (true, true) => return,
            (true, false) => range(&mut self.rng, FINISHING, 100),
            (false, true) => 0,
            (false, false) => self.rng.below(100),
        };
        if choice < FINISHING {
            self.history.finished(job.key, job.sequence);
        }
        let body = match choice {
            0..62 => "+ACK",
            62..FINISHING => "+TERM",
            FINISHING..78 if self.setup.mutant == Mutant::NakFrees => "+TERM",
            FINISHING..78 => "-NAK",
            78..82 => r#"-NAK {"delay":3000000}"#,
            82..84 => "+WPI",
            // The worker has crashed.
            84..86 => return,
            _ => return self.held.push(job),
        };
        match chance(&mut self.rng, 25) {
            true => self.send(&job.ack_subject, None, body),
            false => {
                let (client, subject) = (self.some_client(), job.ack_subject);
                let text = format!("PUB {subject} {}\r\n{body}\r\n", body.len());
                self.output.push((client, text));
            }
        }
    }

    fn publish(&mut self) {
        let key = match self.rng.below(10) {
            0..3 => self.stuck,
            _ => self.rng.below(self.setup.keys),
        };
        let number = self.next;
        let subject = match (self.rng.below(10), self.setup.replaces) {
            (0, _) => format!("o.free-{number}"),
            (1..4, true) => format!("o.{key}.{REPLACED}"),
            (_, true) => format!("o.{key}.{number}"),
            (_, false) => format!("o.{key}.{}", pick(&mut self.rng, &["a", "b"])),
        };
        let payload = "x".repeat(self.rng.below(self.setup.payload_max) as usize);
        self.send(&subject, Some(Request::Publish(subject.clone())), &payload);
    }

    /// Deletes one of the last messages, or purges those before it, mostly of one key.
    fn remove(&mut self) {
        self.met.insert("removals");
        let last = self.history.last();
        // A purge up to 0 would remove all messages.
        let sequence = last.saturating_sub(self.rng.below(12).into()).max(1);
        if chance(&mut self.rng, 70) {
            self.history.may_remove(None, sequence..sequence + 1);
            let body = json!({"seq": sequence, "no_erase": true});
            return self.ask(&format!("STREAM.MSG.DELETE.{STREAM}"), &body);
        }
        let key = *pick(&mut self.rng, &[None, Some(0), Some(self.stuck)]);
        let filter = key.map_or_else(String::new, |key| format!("o.{key}.>"));
        self.history.may_remove(key, 0..sequence + 1);
        let body = json!({"seq": sequence + 1, "filter": filter});
        self.ask(&format!("STREAM.PURGE.{STREAM}"), &body);
    }

    /// Publishes with a reply subject. Without a `request`, its answer is of no interest.
    fn send(&mut self, subject: &str, request: Option<Request>, body: &str) {
        self.next += 1;
        let (client, number) = (self.some_client(), self.next);
        self.requests.extend(request.map(|it| (number, it)));
        let head = format!("PUB {subject} w.{client}.{number} {}", body.len());
        self.output.push((client, format!("{head}\r\n{body}\r\n")));
    }

    fn some_client(&mut self) -> usize {
        self.rng.below(self.clients) as usize
    }
}

fn key_of(subject: &str) -> Key {
    subject.split('.').nth(1)?.parse().ok()
}
