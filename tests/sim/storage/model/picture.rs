//! What a stream shows when it has come to rest, and whether that fits what the clients know.

use super::consumer::Policy;
use super::gets::{Get, Got};
use super::stream::Record;
use crate::storage::rules::{Checked, Rule};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::storage) struct Picture {
    pub(in crate::storage) state: State,
    pub(in crate::storage) description: String,
    /// By sequence, the numbers of the messages.
    pub(in crate::storage) messages: BTreeMap<u64, usize>,
    /// By their places in the record.
    pub(in crate::storage) consumers: BTreeMap<usize, Counts>,
    pub(in crate::storage) gets: Vec<(Get, Got)>,
    /// The messages that the stream says it has lost.
    pub(in crate::storage) lost: Vec<u64>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::storage) struct State {
    messages: u64,
    pub(in crate::storage) bytes: u64,
    first: u64,
    pub(in crate::storage) last: u64,
    /// The number of messages for each subject.
    by_subject: BTreeMap<String, u64>,
    subjects: u64,
    deleted: u64,
}

/// What the server says of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) struct Counts {
    delivered: u64,
    floor: u64,
    pub(in crate::storage) ack_pending: u64,
    pub(in crate::storage) pending: u64,
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

impl State {
    pub(in crate::storage) fn of(info: &Value) -> State {
        let state = &info["state"];
        State {
            messages: number(&state["messages"]),
            bytes: number(&state["bytes"]),
            first: number(&state["first_seq"]),
            last: number(&state["last_seq"]),
            by_subject: serde_json::from_value(state["subjects"].clone()).unwrap_or_default(),
            subjects: number(&state["num_subjects"]),
            deleted: number(&state["num_deleted"]),
        }
    }
}

impl Counts {
    pub(in crate::storage) fn of(info: &Value) -> Counts {
        Counts {
            delivered: number(&info["delivered"]["stream_seq"]),
            floor: number(&info["ack_floor"]["stream_seq"]),
            ack_pending: number(&info["num_ack_pending"]),
            pending: number(&info["num_pending"]),
        }
    }
}

impl Picture {
    /// The picture of a stream's info, without messages and consumers.
    pub(in crate::storage) fn of(info: &Value) -> Picture {
        let lost = info["state"]["lost"]["msgs"].clone();
        let description = info["config"]["description"].as_str().unwrap_or_default();
        Picture {
            state: State::of(info),
            description: description.to_owned(),
            lost: serde_json::from_value(lost).unwrap_or_default(),
            ..Picture::default()
        }
    }

    /// Whether nothing has changed. Of a consumer that has delivered nothing, the server shows how
    /// far it has looked for messages, and forgets that.
    pub(in crate::storage) fn is_same(&self, other: &Picture) -> bool {
        let [own, others] = [self, other].map(|picture| {
            let mut picture = picture.clone();
            picture.gets.clear();
            for counts in picture.consumers.values_mut() {
                let has_begun = counts.floor > 0 || counts.ack_pending > 0;
                counts.delivered = if has_begun { counts.delivered } else { 0 };
            }
            picture
        });
        own == others
    }

    /// Compares what the stream has with what clients know.
    pub(in crate::storage) fn check(&self, record: &Record) -> Checked {
        let name = &record.name;
        for (sequence, seen) in &record.seen {
            if self.messages.contains_key(sequence) {
                if let Some(why) = record.must_be_gone(*sequence) {
                    return Rule::Removed.broken(format!("{name} still has {sequence}: {why}"));
                }
            } else if !record.may_be_gone(*sequence, self.state.last) {
                let batch = &record.messages[seen.message].batch;
                let is_half = self.messages.values().any(|other| batch.contains(other));
                let rule = match seen.is_acknowledged {
                    true => Rule::Durable,
                    false if is_half => Rule::Atomic,
                    false => Rule::SeenIsDurable,
                };
                return rule.broken(format!("{name} has lost {sequence}: {seen:?}"));
            }
        }
        Rule::LossIsReported.check(self.lost.is_empty() || record.context.may_skip, || {
            format!("{name} reports a loss without a cause: {:?}", self.lost)
        })?;

        self.check_order(record)?;
        self.check_state(record)?;
        self.check_winners(record)?;
        for (get, got) in &self.gets {
            let expected = get.among(&self.messages, record);
            Rule::Found.check(*got == expected, || {
                format!("{get:?} of {name} gets {got:?}, not {expected:?}")
            })?;
        }
        (0..record.consumers.len()).try_for_each(|index| self.check_consumer(index, record))
    }

    fn check_order(&self, record: &Record) -> Checked {
        let mut sequences = BTreeMap::new();
        let mut publishers = BTreeMap::new();
        for (sequence, number) in &self.messages {
            let name = &record.name;
            let message = &record.messages[*number];
            let other = sequences.insert(number, sequence);
            Rule::Once.check(other.is_none() || message.may_repeat, || {
                format!("{name} has message {number} at {other:?} and at {sequence}")
            })?;

            // Those that were sent again may be later.
            let is_ordered = record.context.keeps_order && message.attempts == 1;
            if let Some(publisher) = message.publisher.filter(|_| is_ordered) {
                let before = publishers.insert(publisher, number);
                Rule::Order.check(before < Some(number), || {
                    format!("{name} has message {number} at {sequence}, behind {before:?}")
                })?;
            }
        }
        Ok(())
    }

    fn check_state(&self, record: &Record) -> Checked {
        let limits = &record.limits;
        let shown = &self.state;
        let mut by_subject = BTreeMap::new();
        let mut bytes = 0;
        for number in self.messages.values() {
            let message = &record.messages[*number];
            *by_subject.entry(message.subject.clone()).or_insert(0) += 1;
            bytes += message.bytes();
        }
        let messages = self.messages.len() as u64;
        let first = self.messages.keys().next();
        let first = first.copied().unwrap_or(shown.last + 1);
        let most = by_subject.values().max().copied().unwrap_or(0);
        let found = State {
            messages,
            bytes: if limits.is_file && !record.is_fed {
                bytes
            } else {
                shown.bytes
            },
            first: if shown.last == 0 { 0 } else { first },
            last: shown.last.max(record.last_seen()),
            subjects: by_subject.len() as u64,
            by_subject,
            deleted: (shown.last + 1).saturating_sub(first + messages),
        };
        Rule::Counts.check(*shown == found, || {
            format!("{} shows {shown:?}, and has {found:?}", record.name)
        })?;

        let is_within = |limit: Option<u64>, count| limit.is_none_or(|limit| count <= limit);
        let holds = is_within(limits.max_messages, messages)
            && is_within(limits.max_bytes, shown.bytes)
            && is_within(limits.max_per_subject, most);
        Rule::Limits.check(holds, || format!("{} has {shown:?}", record.name))
    }

    fn check_winners(&self, record: &Record) -> Checked {
        for (expected, sequence) in &record.winners {
            let subject = &record.message_at(*sequence).subject;
            let between = record.seen.range(expected + 1..).map(|(at, _)| *at);
            let mut between = between.take_while(|at| at < sequence);
            // No limit of the subject takes the message that is its last one.
            let other = between.find(|at| {
                record.message_at(*at).subject == *subject && !record.may_be_gone(*at, *sequence)
            });
            Rule::Linearizable.check(other.is_none(), || {
                format!(
                    "{sequence} of {} expected {expected}, not {other:?}",
                    record.name
                )
            })?;
        }
        Ok(())
    }

    fn check_consumer(&self, index: usize, record: &Record) -> Checked {
        let consumer = &record.consumers[index];
        let name = format!("{}.{}", record.name, consumer.name);
        let Some(counts) = self.consumers.get(&index) else {
            return Rule::Changes.check(!consumer.is_there(), || format!("{name} is gone"));
        };
        Rule::Changes.check(consumer.may_exist(), || format!("{name} exists"))?;
        // The workload of order by key has the rules for its counts.
        if consumer.plan.is_by_key {
            return Ok(());
        }

        let all = self.messages.iter();
        let wanted = all.filter(|(_, number)| consumer.wants(&record.messages[**number]));
        let (before, left): (Vec<u64>, Vec<u64>) = wanted
            .map(|(sequence, _)| *sequence)
            .partition(|sequence| *sequence <= counts.delivered);
        Rule::Counts.check(counts.pending == left.len() as u64, || {
            format!("{name} shows {counts:?}, and these are left: {left:?}")
        })?;
        if consumer.plan.policy == Policy::None || consumer.plan.max_deliver > 0 {
            return Ok(());
        }

        // Clients have these, and the server may have delivered more.
        let held = consumer.pending(record.context.life.number);
        let held = held.filter(|sequence| record.is_exact && self.messages.contains_key(sequence));
        let open = before.iter().filter(|it| !consumer.has_settled(**it));
        let possible = held.count() as u64..=open.count() as u64;
        Rule::Counts.check(possible.contains(&counts.ack_pending), || {
            format!("{name} shows {counts:?}, and {possible:?} can be pending")
        })
    }

    /// All consumers say that they have nothing left.
    pub(in crate::storage) fn check_delivered(&self, record: &Record) -> Checked {
        let all = record.consumers.iter();
        for consumer in all.filter(|it| it.is_there() && it.plan.policy != Policy::None) {
            let missed = self.messages.iter().find(|(sequence, number)| {
                consumer.wants(&record.messages[**number]) && !consumer.is_done_with(**sequence)
            });
            Rule::Delivered.check(missed.is_none(), || {
                format!(
                    "{}.{} never delivers {missed:?}",
                    record.name, consumer.name
                )
            })?;
        }
        Ok(())
    }
}
