//! Replays the dialogues that were recorded from nats-server against an account's JetStream.

#[path = "../../tests/jetstream/dialogue.rs"]
mod dialogue;

use super::api::Server;
use super::capacity::Capacity;
use super::config::{AccountLimits, ServerLimits};
use super::consumer::{Interest, Moment};
use super::json::UnknownFields;
use super::stream::Publication;
use crate::host::{JetStreamAccount, Location, Output};
use crate::interest::{InterestChange, InterestId};
use bytes::Bytes;
use dialogue::{Step, is_answer, is_expected, shown, shown_stored, steps};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::{Subject, matches};
use trunkline_protocols::protocol::reply::no_responders_headers;

/// One account with its subscriptions and clients.
struct Account {
    jetstream: JetStreamAccount,
    subscriptions: BTreeMap<InterestId, Box<str>>,
    time: Moment,
    /// The reply subject of the last message from a consumer.
    last: String,
}

/// Clients that subscribe to everything except advisories.
struct Everybody;

impl Interest for Everybody {
    fn exists(&mut self, subject: &[u8]) -> bool {
        !subject.starts_with(b"$JS.EVENT.")
    }

    fn has_receiver(&mut self, subject: &[u8], group: &[u8]) -> bool {
        subject == b"push" && group.is_empty()
    }
}

impl Account {
    fn new() -> Account {
        let server = Arc::new(Server {
            name: "S1".to_owned(),
            version: "1".to_owned(),
            domain: String::new(),
            ack_format: crate::consumer::AckFormat::default(),
            owners: Default::default(),
            unknown_fields: UnknownFields::Reject,
            is_strict: false,
            max_payload: 1 << 20,
            max_pending: 64 << 20,
            site: None,
            streaming: None,
            limits: ServerLimits::default(),
            capacity: Arc::new(Capacity::new(1 << 40, 1 << 40)),
        });
        let mut account = Account {
            jetstream: JetStreamAccount::new(
                "A",
                server,
                AccountLimits::default(),
                Location::SINGLE_SHARD,
                1,
            ),
            subscriptions: BTreeMap::new(),
            last: String::new(),
            time: Moment {
                now: MonoTime::ZERO,
                wall: 1_800_000_000_000_000_000,
            },
        };
        account.collect(&mut Vec::new());
        account
    }

    /// Sends a message, and returns all responses to it.
    fn take(&mut self, step: &Step) -> Vec<String> {
        // Let some time pass, because clients wait for responses.
        let mut answers = Vec::new();
        self.pass(step.wait + Duration::from_millis(1));
        self.collect(&mut answers);
        let subject = match &*step.subject {
            "$LAST" => self.last.clone(),
            subject => subject.to_owned(),
        };
        let message = Publication {
            subject: Subject::new(subject.as_bytes()).expect("a subject"),
            reply: step.reply.as_bytes(),
            headers: &step.headers,
            payload: step.payload.as_bytes(),
        };
        let mut is_heard = false;
        for (id, pattern) in &self.subscriptions {
            if matches(pattern.as_bytes(), subject.as_bytes()) {
                is_heard = true;
                self.jetstream
                    .handle_message(*id, &message, self.time, &mut Everybody);
            }
        }
        if !is_heard && subject.starts_with("$JS.") && !step.reply.is_empty() {
            // This response would come from the router.
            answers.push(shown(&no_responders_headers(subject.as_bytes()), b""));
        }
        self.collect(&mut answers);
        if answers.len() < step.answers.len() {
            // Let a request expire.
            self.pass(Duration::from_millis(200));
            self.collect(&mut answers);
        }
        answers
    }

    fn pass(&mut self, span: Duration) {
        self.time.now = self.time.now.after(span);
        self.time.wall += u64::try_from(span.as_nanos()).expect("a short time");
    }

    /// Runs the account's JetStream until it is idle, and collects its output.
    fn collect(&mut self, answers: &mut Vec<String>) {
        loop {
            let messages = self.jetstream.poll_outputs(|output| match output {
                Output::Interest(
                    InterestChange::Add { id, pattern }
                    | InterestChange::AddForDeliveries { id, pattern },
                ) => drop(self.subscriptions.insert(id, pattern)),
                Output::Interest(InterestChange::Remove { id }) => {
                    drop(self.subscriptions.remove(&id))
                }
                Output::Interest(other) => unreachable!("it is in no cluster: {other:?}"),
                _ => {}
            });
            messages.drain(&mut |message: &crate::stream::Outgoing<'_>| {
                let answer = match message.display_subject {
                    Some(subject) => {
                        self.last = String::from_utf8_lossy(message.reply).into_owned();
                        let subject = String::from_utf8_lossy(subject);
                        shown_stored(&subject, &self.last, message.headers, message.payload)
                    }
                    None => shown(message.headers, message.payload),
                };
                assert!(is_answer(&String::from_utf8_lossy(message.to)));
                answers.push(answer);
                true
            });
            while let Some((stream, order)) = self.jetstream.poll_file_op() {
                // Everything that is written stays cached, so there are no reads.
                self.jetstream
                    .handle_file_result(stream, order.ticket, Ok(Bytes::new()));
            }
            if self.jetstream.poll_timeout() > self.time.now {
                return;
            }
            self.jetstream.run(self.time, &mut Everybody);
        }
    }
}

fn play(text: &str) {
    let mut account = Account::new();
    let mut differences = String::new();
    for step in steps(text) {
        let answers = account.take(&step);
        let mut pairs = answers.iter().zip(&step.answers);
        let is_equal = answers.len() == step.answers.len()
            && pairs.all(|(answer, expected)| is_expected(answer, expected));
        if !is_equal {
            let line = step.line;
            let expected = step.answers.join("\n         ");
            let got = answers.join("\n         ");
            differences += &format!(
                "\nline {line}: {} {}\nexpected {expected}\ngot      {got}\n",
                step.subject, step.payload
            );
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

/// Generates one test per dialogue.
macro_rules! dialogues {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            play(include_str!(concat!(
                "../../tests/jetstream/dialogues/",
                stringify!($name),
                ".txt"
            )));
        })*
    };
}

dialogues! {
    batches configs consumers counters direct fast interest limits lists markers messages publish pull purge push rewrites
    rollup schedules updates
}
