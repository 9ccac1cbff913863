//! What clients know of one stream.

use super::accounting::{Losses, Rested, StreamTally};
use super::consumer::Consumer;
use super::removals::Removal;
use super::{Context, Id};
use crate::storage::clients::Heard;
use crate::storage::rules::{Checked, Rule};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

#[derive(Debug)]
pub(in crate::storage) struct Record {
    pub(in crate::storage) name: String,
    /// The last one that a client has asked for.
    pub(in crate::storage) config: Value,
    pub(in crate::storage) limits: Limits,
    pub(in crate::storage) context: Context,
    /// A single server has had it all its life, so clients know when each delivery was made.
    pub(in crate::storage) is_exact: bool,
    /// It also gets messages that no client has published to it.
    pub(in crate::storage) is_fed: bool,
    /// The server makes consumers on it, for a source.
    pub(in crate::storage) has_other_consumers: bool,
    /// The place of a message is its number.
    pub(in crate::storage) messages: Vec<Message>,
    /// The numbers of the messages that have come from other streams.
    pub(in crate::storage) copies: BTreeMap<Id, usize>,
    /// What clients have seen at each sequence.
    pub(in crate::storage) seen: BTreeMap<u64, Seen>,
    /// The times of messages, as direct gets have shown them.
    times: BTreeMap<u64, String>,
    pub(in crate::storage) removals: Vec<Removal>,
    pub(in crate::storage) consumers: Vec<Consumer>,
    /// Messages that were stored because another one was the last: both sequences.
    pub(in crate::storage) winners: Vec<(u64, u64)>,
    /// Requests whose clients still wait.
    pub(in crate::storage) open_requests: u32,
    /// When a client has last got a delivery or sent an ack.
    pub(in crate::storage) busy_at: MonoTime,
    pub(in crate::storage) tally: StreamTally,
    pub(in crate::storage) losses: Losses,
    pub(super) rested: Option<Rested>,
}

/// The parts of a configuration by which a stream removes messages.
#[derive(Clone, Copy, Debug)]
pub(in crate::storage) struct Limits {
    pub(in crate::storage) retention: Retention,
    pub(in crate::storage) is_file: bool,
    pub(in crate::storage) max_age: Option<Duration>,
    pub(super) max_messages: Option<u64>,
    pub(super) max_bytes: Option<u64>,
    pub(super) max_per_subject: Option<u64>,
    pub(super) marker_ttl: Option<Duration>,
    /// A full stream refuses messages, and removes none.
    pub(super) discards_new: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) enum Retention {
    Limits,
    Interest,
    WorkQueue,
}

#[derive(Clone, Debug, Default)]
pub(in crate::storage) struct Message {
    pub(in crate::storage) subject: String,
    /// Header lines, without the first line of the block.
    pub(in crate::storage) headers: String,
    pub(in crate::storage) payload: Vec<u8>,
    pub(in crate::storage) has_id: bool,
    /// Earlier messages of the subject go.
    pub(in crate::storage) is_rollup: bool,
    /// The last message of the subject, as its publisher expects it.
    pub(in crate::storage) expected: Option<u64>,
    pub(in crate::storage) ttl: Option<Duration>,
    /// The numbers of all messages of its atomic batch. Empty: it has none.
    pub(in crate::storage) batch: Range<usize>,
    /// The client that has published it first, and the number of that client's connection.
    pub(in crate::storage) publisher: Option<(usize, u32)>,
    /// When it was made: the tick, the time and the life.
    pub(in crate::storage) tick: u64,
    pub(in crate::storage) sent: MonoTime,
    pub(in crate::storage) life: u32,
    /// How often it was sent, and how often the answer said that it is not stored.
    pub(in crate::storage) attempts: u32,
    pub(in crate::storage) rejections: u32,
    /// It is a copy, and its origin may have stored it twice.
    pub(in crate::storage) may_repeat: bool,
    /// The life in which it was stored, and its sequence.
    pub(in crate::storage) stored: Option<(u32, u64)>,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::storage) struct Seen {
    /// The number of the message.
    pub(in crate::storage) message: usize,
    /// When a client has seen it first.
    pub(in crate::storage) tick: u64,
    pub(in crate::storage) at: MonoTime,
    pub(in crate::storage) is_acknowledged: bool,
}

/// What a file stream counts beside the content of a message, as nats-server does.
const EXTRA_BYTES: usize = 30;

impl Record {
    pub(super) fn new(config: &Value, context: Context) -> Record {
        let limits = Limits::of(config);
        let has_origins = config["mirror"].is_object() || config["sources"].is_array();
        Record {
            name: config["name"].as_str().expect("a name").to_owned(),
            config: config.clone(),
            limits,
            context,
            is_exact: context.is_single,
            is_fed: has_origins || limits.marker_ttl.is_some(),
            has_other_consumers: false,
            messages: Vec::new(),
            copies: BTreeMap::new(),
            seen: BTreeMap::new(),
            times: BTreeMap::new(),
            removals: Vec::new(),
            consumers: Vec::new(),
            winners: Vec::new(),
            open_requests: 0,
            busy_at: MonoTime::ZERO,
            tally: StreamTally::default(),
            losses: Losses::default(),
            rested: None,
        }
    }

    pub(super) fn has_origins(&self) -> bool {
        self.config["mirror"].is_object() || self.config["sources"].is_array()
    }

    /// A client is about to update the stream.
    pub(in crate::storage) fn configure(&mut self, config: &Value) {
        self.config = config.clone();
        self.limits = Limits::of(config);
    }

    /// Makes a message with a payload that no other has. Returns its number.
    pub(in crate::storage) fn add(&mut self, message: Message, length: u32) -> usize {
        let number = self.messages.len();
        let head = format!("{}#{number}:", self.name).into_bytes();
        let letters = b"abcdefghijklmnopqrstuvwxyz".repeat(length as usize / 26 + 1);
        self.messages.push(Message {
            payload: [&head, &letters[..length as usize]].concat(),
            tick: self.context.tick,
            sent: self.context.now,
            life: self.context.life.number,
            ..message
        });
        number
    }

    /// A restart or a new replica may forget the id of a message that is removed.
    pub(in crate::storage) fn may_store_twice(&self, number: usize) -> bool {
        self.limits.retention != Retention::Limits && self.messages[number].attempts > 1
    }

    /// The number that a message of another stream has in this one.
    pub(super) fn number_of_copy(&mut self, id: Id, copy: &Heard, may_repeat: bool) -> usize {
        let number = *self.copies.entry(id).or_insert_with(|| {
            self.messages.push(Message {
                subject: copy.subject.clone(),
                payload: copy.payload.clone(),
                ..Message::default()
            });
            self.messages.len() - 1
        });
        self.messages[number].may_repeat |= may_repeat;
        number
    }

    /// A client has read the marker that the stream has left for an expired key.
    pub(super) fn see_marker(&mut self, sequence: u64, subject: &str) -> Checked<usize> {
        let known = self.seen.get(&sequence).map(|it| it.message);
        let known = known.filter(|it| self.messages[*it].payload.is_empty());
        let number = known.unwrap_or_else(|| {
            self.messages.push(Message {
                subject: subject.to_owned(),
                ttl: self.limits.marker_ttl,
                ..Message::default()
            });
            self.messages.len() - 1
        });
        Rule::Integrity.check(self.limits.marker_ttl.is_some(), || {
            format!("{} has a marker at {sequence}", self.name)
        })?;
        self.see(sequence, number, false).map(|()| number)
    }

    /// The highest sequence that a client has seen. 0: none.
    pub(in crate::storage) fn last_seen(&self) -> u64 {
        self.seen.keys().next_back().copied().unwrap_or(0)
    }

    /// The same for one subject.
    pub(in crate::storage) fn last_seen_of(&self, subject: &str) -> u64 {
        let mut all = self.seen.iter().rev();
        let found = all.find(|(_, seen)| self.messages[seen.message].subject == subject);
        found.map_or(0, |(sequence, _)| *sequence)
    }

    pub(in crate::storage) fn message_at(&self, sequence: u64) -> &Message {
        &self.messages[self.seen[&sequence].message]
    }

    /// A client has learned that a message has this sequence. The others of its batch stand beside
    /// it then.
    pub(in crate::storage) fn see(
        &mut self,
        sequence: u64,
        number: usize,
        is_ack: bool,
    ) -> Checked {
        self.see_one(sequence, number, is_ack)?;
        for other in self.messages[number].batch.clone() {
            let place = (sequence + other as u64).saturating_sub(number as u64);
            self.see_one(place, other, false)?;
        }
        Ok(())
    }

    fn see_one(&mut self, sequence: u64, number: usize, is_ack: bool) -> Checked {
        let seen = self.seen.entry(sequence).or_insert(Seen {
            message: number,
            tick: self.context.tick,
            at: self.context.now,
            is_acknowledged: false,
        });
        seen.is_acknowledged |= is_ack;
        if self.context.is_damaged {
            return Ok(());
        }

        let name = &self.name;
        let first = seen.message;
        let rule = match [first, number].map(|it| self.messages[it].batch.is_empty()) {
            [true, true] => Rule::OneHistory,
            _ => Rule::Atomic,
        };
        rule.check(first == number, || {
            format!("{name} has the messages {first} and {number} at {sequence}")
        })?;
        let message = &self.messages[number];
        let is_rejected = message.attempts > 0 && message.rejections == message.attempts;
        Rule::TrueRejections.check(!is_rejected, || {
            format!("{name} has refused message {number}, and has it at {sequence}")
        })
    }

    /// A message keeps its time on each replica, and in a backup.
    pub(in crate::storage) fn see_time(&mut self, sequence: u64, time: String) -> Checked {
        let first = self.times.entry(sequence).or_insert_with(|| time.clone());
        Rule::Integrity.check(*first == time || self.context.is_damaged, || {
            format!("{} has {sequence} from {first} and from {time}", self.name)
        })
    }

    /// A client was told that its message is stored, now or earlier.
    pub(in crate::storage) fn acknowledged(
        &mut self,
        number: usize,
        sequence: u64,
        is_new: bool,
    ) -> Checked {
        let name = &self.name;
        let life = self.context.life.number;
        let message = &mut self.messages[number];
        // A restart or a new replica may forget the id of a message that is removed.
        if let Some((stored_in, stored)) = message.stored.filter(|_| self.is_exact) {
            Rule::Once.check(stored == sequence || stored_in != life, || {
                format!("{name} has stored message {number} at {stored} and at {sequence}")
            })?;
        }
        // The next leader calls a lost publish a duplicate, even if that very attempt was stored.
        let unrejected = message.attempts.saturating_sub(message.rejections);
        let unrejected_min = if self.context.is_single { 2 } else { 1 };
        Rule::TrueRejections.check(is_new || unrejected >= unrejected_min, || {
            format!("{name} has refused message {number}, and calls it a duplicate")
        })?;

        if is_new {
            message.stored = Some((life, sequence));
            self.tally.accepted += message.batch.len().max(1) as u64;
            self.winners
                .extend(message.expected.map(|it| (it, sequence)));
        } else {
            self.tally.duplicates += 1;
        }
        self.see(sequence, number, true)
    }

    pub(super) fn server_ended(&mut self, was_at_rest: bool) {
        self.tally = StreamTally::default();
        for consumer in &mut self.consumers {
            consumer.server_ended(was_at_rest);
        }
    }

    /// The stream is restored from a backup that ends at this sequence.
    pub(in crate::storage) fn go_back_to(&mut self, last: u64) {
        self.seen.split_off(&(last + 1));
        self.times.split_off(&(last + 1));
        self.is_exact = false;
        self.rested = None;
    }
}

impl Limits {
    fn of(config: &Value) -> Limits {
        let limit = |key: &str| config[key].as_u64().filter(|it| *it > 0);
        Limits {
            retention: match config["retention"].as_str() {
                Some("interest") => Retention::Interest,
                Some("workqueue") => Retention::WorkQueue,
                _ => Retention::Limits,
            },
            is_file: config["storage"] != "memory",
            max_age: limit("max_age").map(Duration::from_nanos),
            max_messages: limit("max_msgs"),
            max_bytes: limit("max_bytes"),
            max_per_subject: limit("max_msgs_per_subject"),
            marker_ttl: limit("subject_delete_marker_ttl").map(Duration::from_nanos),
            discards_new: config["discard"] == "new",
        }
    }
}

impl Message {
    pub(in crate::storage) fn to(subject: impl Into<String>) -> Message {
        Message {
            subject: subject.into(),
            ..Message::default()
        }
    }

    /// What it counts in a file stream.
    pub(super) fn bytes(&self) -> u64 {
        let headers = match self.headers.len() {
            0 => 0,
            lines => "NATS/1.0\r\n\r\n".len() + lines + 4,
        };
        (EXTRA_BYTES + self.subject.len() + headers + self.payload.len()) as u64
    }
}
