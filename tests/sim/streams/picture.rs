//! What the server shows of the stream when all has come to rest, and whether that fits to what the
//! clients know.

use super::client::Request;
use super::gets::{Get, Got, header};
use super::ledger::Ledger;
use super::neighbours::{Contents, bytes_of};
use super::plan::Policy;
use super::rules::{Checked, Rule, broken};
use super::world::World;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Picture {
    /// `None`: there is no such stream.
    info: Option<Info>,
    /// By sequence, the numbers of the messages.
    pub(super) messages: BTreeMap<u64, usize>,
    /// By number.
    pub(super) consumers: BTreeMap<usize, Counts>,
    streams: Vec<String>,
    pub(super) neighbours: BTreeMap<usize, Contents>,
    pub(super) account: Account,
    gets: Vec<(Get, Got)>,
    /// The messages that the stream says it has lost to damage.
    lost: Vec<u64>,
    /// A stream could not be loaded, and waits for its next attempt.
    has_offline: bool,
}

/// What the server says of the account, whose streams may lie on several shards.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Account {
    streams: u64,
    consumers: u64,
    /// In files and in memory.
    pub(super) bytes: u64,
}

#[derive(Clone, Debug, PartialEq)]
struct Info {
    description: u32,
    messages: u64,
    bytes: u64,
    first: u64,
    last: u64,
    subjects: u64,
    /// The number of messages for each subject.
    by_subject: BTreeMap<String, u64>,
    deleted: u64,
}

/// What the server says of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Counts {
    delivered: u64,
    floor: u64,
    pub(super) ack_pending: u64,
    pub(super) pending: u64,
}

/// A part of the picture, for which there is a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Info,
    Messages,
    Streams,
    Consumer(usize),
    Neighbour(usize),
    Account,
    Get(Get),
}

/// So many single messages are asked for.
const GETS: usize = 4;

/// The error of a stream that is offline.
const OFFLINE: u64 = 10194;

/// So many seconds after its disk has recovered, a stream is online.
const OFFLINE_SECONDS_MAX: u32 = 40;

impl Picture {
    /// Takes an answer in. Returns whether it was the last one about this part.
    pub(super) fn take(
        &mut self,
        part: Part,
        headers: &str,
        payload: &[u8],
        ledger: &mut Ledger,
    ) -> Checked<bool> {
        self.has_offline |= headers.starts_with("NATS/1.0 5");
        match part {
            Part::Messages => return self.take_message(headers, payload, ledger),
            Part::Neighbour(index) => return Ok(self.take_neighbour(index, headers, payload)),
            _ => {}
        }
        let answer: Value = serde_json::from_slice(payload).unwrap_or_default();
        self.has_offline |= answer["error"]["err_code"] == OFFLINE;
        let number = |value: &Value| value.as_u64().unwrap_or(u64::MAX);
        match part {
            Part::Info => {
                let (state, config) = (&answer["state"], &answer["config"]);
                self.lost =
                    serde_json::from_value(state["lost"]["msgs"].clone()).unwrap_or_default();
                let description = config["description"].as_str();
                self.info = description.map(|description| Info {
                    description: description.parse().unwrap_or(0),
                    messages: number(&state["messages"]),
                    bytes: number(&state["bytes"]),
                    first: number(&state["first_seq"]),
                    last: number(&state["last_seq"]),
                    subjects: state["num_subjects"].as_u64().unwrap_or(0),
                    by_subject: serde_json::from_value(state["subjects"].clone())
                        .unwrap_or_default(),
                    deleted: state["num_deleted"].as_u64().unwrap_or(0),
                });
            }
            Part::Consumer(index) if answer.get("error").is_none() => {
                let counts = Counts {
                    delivered: number(&answer["delivered"]["stream_seq"]),
                    floor: number(&answer["ack_floor"]["stream_seq"]),
                    ack_pending: number(&answer["num_ack_pending"]),
                    pending: number(&answer["num_pending"]),
                };
                self.consumers.insert(index, counts);
            }
            Part::Get(get) => self.gets.push((get, ledger.got(headers, payload)?)),
            Part::Account => {
                self.account = Account {
                    streams: number(&answer["streams"]),
                    consumers: number(&answer["consumers"]),
                    bytes: number(&answer["storage"]).saturating_add(number(&answer["memory"])),
                };
            }
            Part::Streams => {
                let names = answer["streams"].as_array().into_iter().flatten();
                let names = names.filter_map(|name| name.as_str().map(str::to_owned));
                self.streams = names.collect();
            }
            _ => {}
        }
        Ok(true)
    }

    /// The last sequence of the stream.
    pub(super) fn last(&self) -> u64 {
        self.info.as_ref().map_or(0, |info| info.last)
    }

    /// Whether a client can see that damage has cost this message, or the whole stream.
    pub(super) fn shows_loss_of(&self, sequence: u64) -> bool {
        self.info.is_none() || self.lost.contains(&sequence)
    }

    /// Whether nothing has changed. Of a consumer that has delivered nothing, the server shows how
    /// far it has looked for messages, and forgets that.
    pub(super) fn is_same(&self, other: &Picture) -> bool {
        let [own, others] = [self, other].map(|picture| {
            let mut picture = picture.clone();
            picture.gets.clear();
            picture.lost.clear();
            for counts in picture.consumers.values_mut() {
                let has_begun = counts.floor > 0 || counts.ack_pending > 0;
                counts.delivered = if has_begun { counts.delivered } else { 0 };
            }
            picture
        });
        own == others
    }

    fn take_message(
        &mut self,
        headers: &str,
        payload: &[u8],
        ledger: &mut Ledger,
    ) -> Checked<bool> {
        let Got::Message(sequence) = ledger.got(headers, payload)? else {
            return Ok(true);
        };
        self.messages
            .insert(sequence, ledger.seen[&sequence].message);
        Ok(false)
    }

    fn take_neighbour(&mut self, index: usize, headers: &str, payload: &[u8]) -> bool {
        let contents = self.neighbours.entry(index).or_default();
        let Ok(sequence) = header(headers, "Nats-Sequence").parse() else {
            return true;
        };
        let number = String::from_utf8_lossy(payload).parse();
        contents.insert(sequence, number.unwrap_or(usize::MAX));
        false
    }

    /// Compares what the stream has with what clients know.
    pub(super) fn check(&self, ledger: &Ledger) -> Checked {
        let Some(info) = &self.info else {
            return broken(Rule::Changes, "the stream is gone");
        };
        for (sequence, seen) in &ledger.seen {
            if self.messages.contains_key(sequence) {
                if let Some(why) = ledger.must_be_gone(*sequence) {
                    return broken(Rule::Removed, format!("{sequence} is still there: {why}"));
                }
            } else if !ledger.may_be_gone(*sequence, info.last) {
                let batch = &ledger.messages[seen.message].batch;
                let is_half = self.messages.values().any(|other| batch.contains(other));
                let rule = match seen.is_acknowledged {
                    true => Rule::Durable,
                    false if is_half => Rule::Atomic,
                    false => Rule::SeenIsDurable,
                };
                return broken(rule, format!("{sequence} is gone: {seen:?}"));
            }
        }
        self.check_messages(info, ledger)?;
        self.check_winners(ledger)?;
        for (index, counts) in &self.consumers {
            self.check_consumer(*index, counts, ledger)?;
        }
        for (get, got) in &self.gets {
            let expected = get.among(&self.messages, ledger);
            if *got != expected {
                return broken(
                    Rule::Found,
                    format!("{get:?} gets {got:?}, not {expected:?}"),
                );
            }
        }
        for (index, contents) in &self.neighbours {
            ledger.neighbours[*index].check(*index, contents)?;
        }
        self.check_account(info)
    }

    fn check_account(&self, info: &Info) -> Checked {
        let has = Account {
            streams: self.streams.len() as u64,
            consumers: self.consumers.len() as u64,
            bytes: info.bytes + self.neighbours.values().map(bytes_of).sum::<u64>(),
        };
        match self.account == has {
            true => Ok(()),
            false => broken(
                Rule::Counts,
                format!("it shows {:?} and has {has:?}", self.account),
            ),
        }
    }

    fn check_messages(&self, info: &Info, ledger: &Ledger) -> Checked {
        let plan = &ledger.plan;
        let mut sequences = BTreeMap::new();
        let mut by_subject = BTreeMap::new();
        let mut bytes = 0;
        let mut publishers = BTreeMap::new();
        for (sequence, number) in &self.messages {
            let message = &ledger.messages[*number];
            if let Some(other) = sequences.insert(number, sequence) {
                let text = format!("message {number} is at {other} and at {sequence}");
                return broken(Rule::Once, text);
            }
            // Those that were sent again may be later.
            let publisher = (message.client, message.life);
            if message.attempts == 1
                && let Some(before) = publishers.insert(publisher, number)
                && before > number
            {
                let text = format!("message {number} is at {sequence}, behind {before}");
                return broken(Rule::Order, text);
            }
            *by_subject.entry(message.subject()).or_insert(0) += 1;
            bytes += message.bytes();
        }
        let messages = self.messages.len() as u64;
        let first = self
            .messages
            .keys()
            .next()
            .copied()
            .unwrap_or(info.last + 1);
        let shown = Info {
            description: info.description,
            messages,
            bytes: if plan.is_file { bytes } else { info.bytes },
            first: if info.last == 0 { 0 } else { first },
            last: info.last,
            subjects: by_subject.len() as u64,
            by_subject: by_subject.clone(),
            deleted: (info.last + 1 - first).saturating_sub(messages),
        };
        if *info != shown {
            return broken(Rule::Counts, format!("it shows {info:?} and has {shown:?}"));
        }
        let most = by_subject.values().max().copied().unwrap_or(0);
        let is_beyond = |limit: Option<u64>, count| limit.is_some_and(|limit| count > limit);
        if is_beyond(plan.max_messages, messages)
            || is_beyond(plan.max_bytes, info.bytes)
            || is_beyond(plan.max_per_subject, most)
        {
            return broken(Rule::Limits, format!("{info:?}, {most} of a subject"));
        }
        Ok(())
    }

    fn check_winners(&self, ledger: &Ledger) -> Checked {
        for (expected, sequence) in &ledger.winners {
            let subject = ledger.messages[ledger.seen[sequence].message].subject;
            let between = ledger.seen.range(expected + 1..*sequence);
            let mut same =
                between.filter(|(_, seen)| ledger.messages[seen.message].subject == subject);
            if let Some((between, _)) = same.find(|(at, _)| !ledger.may_be_gone(**at, *sequence)) {
                let text = format!("{sequence} expected {expected}, but there was {between}");
                return broken(Rule::OneWinner, text);
            }
        }
        Ok(())
    }

    fn check_consumer(&self, index: usize, counts: &Counts, ledger: &Ledger) -> Checked {
        let consumer = &ledger.consumers[index];
        let wants = |number: &usize| consumer.wants(&ledger.messages[*number]);
        let wanted = self.messages.iter().filter(|(_, number)| wants(number));
        let (before, left): (Vec<u64>, Vec<u64>) = wanted
            .map(|(sequence, _)| *sequence)
            .partition(|sequence| *sequence <= counts.delivered);
        let name = &consumer.name;
        if counts.pending != left.len() as u64 {
            let text = format!("{name} shows {counts:?}, and these are left: {left:?}");
            return broken(Rule::Counts, text);
        }
        if consumer.plan.policy == Policy::None || consumer.plan.max_deliver > 0 {
            return Ok(());
        }
        // Clients have these, and the server may have delivered more.
        let held = consumer.pending(ledger.life.number);
        let held = held
            .filter(|sequence| self.messages.contains_key(sequence))
            .count();
        let open = before
            .iter()
            .filter(|sequence| !consumer.has_settled(**sequence));
        let possible = held as u64..=open.count() as u64;
        if !possible.contains(&counts.ack_pending) {
            let text = format!("{name} shows {counts:?}, possible are {possible:?} pending");
            return broken(Rule::Counts, text);
        }
        Ok(())
    }

    /// Whether a change that was answered has been lost.
    fn check_changes(&self, world: &World) -> Checked {
        let description = self.info.as_ref().map_or(0, |info| info.description);
        if description < world.described_at_least {
            let text = format!("the description is {description} again");
            return broken(Rule::Changes, text);
        }
        for (number, other) in world.others.iter().enumerate() {
            let name = format!("T{number}");
            let exists = self.streams.contains(&name);
            if other.exists().is_some_and(|expected| expected != exists) {
                return broken(Rule::Changes, format!("{name} exists: {exists}"));
            }
        }
        for (index, consumer) in world.ledger.consumers.iter().enumerate() {
            let exists = self.consumers.contains_key(&index);
            if (consumer.is_there() && !exists) || (!consumer.may_exist() && exists) {
                let text = format!("{} exists: {exists}", consumer.name);
                return broken(Rule::Changes, text);
            }
        }
        Ok(())
    }
}

impl World {
    /// Looks at everything, and checks it. Before that, all comes to rest: otherwise the parts of
    /// the picture would be of different moments.
    pub(super) fn look(&mut self) -> Checked {
        self.come_to_rest()?;
        self.server.disks.spoil_indexes(self.ledger.plan.spoils);
        let mut offline_seconds = 0;
        // A wait for an ack can end while the picture is taken. Then it is out of date.
        loop {
            let deliveries = self.ledger.deliveries;
            self.take_picture()?;
            if self.ledger.is_damaged {
                return Ok(());
            }
            let may_be_offline = self.plan().failures > 0 && offline_seconds < OFFLINE_SECONDS_MAX;
            if self.picture.has_offline && may_be_offline {
                offline_seconds += 1;
                self.wait(Duration::from_secs(1));
                self.come_to_rest()?;
            } else if self.ledger.deliveries == deliveries {
                break;
            }
        }
        self.distort_picture();
        self.picture.check(&self.ledger)?;
        self.picture.check_changes(self)?;
        self.check_ledgers_at_rest()
    }

    fn take_picture(&mut self) -> Checked {
        self.picture = Picture::default();
        self.ask_for(Part::Info, "STREAM.INFO.S", r#"{"subjects_filter":">"}"#);
        self.ask_for(Part::Account, "INFO", "");
        for _ in 0..GETS {
            let get = Get::any(&self.ledger, &mut self.rngs.workload);
            self.ask_for(Part::Get(get), "DIRECT.GET.S", &get.body());
        }
        let all = r#"{"seq":1,"batch":1000000}"#;
        self.ask_for(Part::Messages, "DIRECT.GET.S", all);
        for index in 0..self.ledger.neighbours.len() {
            self.ask_for(Part::Neighbour(index), &format!("DIRECT.GET.N{index}"), all);
        }
        self.ask_for(Part::Streams, "STREAM.NAMES", "");
        for index in 0..self.ledger.consumers.len() {
            let subject = format!("CONSUMER.INFO.S.{}", self.ledger.consumers[index].name);
            self.ask_for(Part::Consumer(index), &subject, "");
        }
        self.come_to_rest()
    }

    fn ask_for(&mut self, part: Part, subject: &str, body: &str) {
        self.ask(0, subject, body, Request::Look(part));
    }
}
