//! What clients know of a consumer: what it has delivered, and what they have acknowledged.

use super::Context;
use super::accounting::{ConsumerTally, Losses};
use super::removals::matches;
use super::stream::Message;
use crate::storage::rules::{Checked, Rule};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline::base::clock::MonoTime;

#[derive(Debug)]
pub(in crate::storage) struct Consumer {
    /// No other consumer of its stream ever has it.
    pub(in crate::storage) name: String,
    pub(in crate::storage) plan: ConsumerPlan,
    /// The tick at which its creation was answered.
    pub(in crate::storage) created: Option<u64>,
    pub(in crate::storage) is_rejected: bool,
    pub(in crate::storage) deletion: Deletion,
    pub(in crate::storage) losses: Losses,
    pub(super) tally: ConsumerTally,
    delivered: BTreeMap<u64, Delivered>,
    /// Deliveries may have been counted that have reached no client.
    has_lost_deliveries: bool,
    /// Naks for deliveries of an earlier life: how many, and since when. The server may take them
    /// for a delivery that is on its way.
    late_naks: BTreeMap<u64, (u32, MonoTime)>,
    /// By client, the last message that it got for the first time.
    lasts: BTreeMap<usize, u64>,
    /// Messages of which a client has said that they are done.
    acked: Acks,
    /// Those of them that a single server must have heard of, as soon as all has come to rest.
    heard: Acks,
    /// Those that the server has confirmed. They outlive it.
    confirmed: Acks,
    /// Those that must not come again.
    settled: Acks,
}

/// The parts of a configuration that the rules depend on.
#[derive(Clone, Debug)]
pub(in crate::storage) struct ConsumerPlan {
    pub(in crate::storage) is_push: bool,
    pub(in crate::storage) policy: Policy,
    pub(in crate::storage) ack_wait: Duration,
    /// 0: none.
    pub(super) max_deliver: u64,
    pub(super) max_ack_pending: Option<u64>,
    pub(super) has_dead_letters: bool,
    pub(super) is_by_key: bool,
    filter: String,
}

/// Which acks a consumer expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) enum Policy {
    None,
    All,
    Explicit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) enum Deletion {
    No,
    Asked,
    Done,
}

/// The numbers in the ack subject of a delivery.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::storage) struct Numbers {
    pub(in crate::storage) count: u64,
    pub(in crate::storage) sequence: u64,
    pub(in crate::storage) consumer_sequence: u64,
}

/// Messages that are done.
#[derive(Clone, Debug, Default)]
struct Acks {
    single: BTreeSet<u64>,
    /// All up to here.
    through: u64,
}

#[derive(Clone, Copy, Debug)]
struct Delivered {
    life: u32,
    /// The highest count. Deliveries to different clients may arrive in any order.
    count: u64,
    /// Earlier it must not come again, but for those that clients have asked for.
    not_before: MonoTime,
    /// So many times, and since when.
    asked_for: (u32, MonoTime),
}

impl Consumer {
    pub(in crate::storage) fn new(config: &Value, is_exact: bool) -> Consumer {
        let metadata = &config["metadata"];
        let plan = ConsumerPlan {
            is_push: config["deliver_subject"].is_string(),
            policy: match config["ack_policy"].as_str() {
                Some("none") => Policy::None,
                Some("all") => Policy::All,
                _ => Policy::Explicit,
            },
            ack_wait: Duration::from_nanos(config["ack_wait"].as_u64().unwrap_or(30_000_000_000)),
            max_deliver: config["max_deliver"].as_u64().unwrap_or(0),
            max_ack_pending: config["max_ack_pending"].as_u64().filter(|it| *it > 0),
            has_dead_letters: metadata["trunkline.dead_letter_subject"].is_string(),
            is_by_key: metadata["trunkline.order_by"].is_string(),
            filter: config["filter_subject"].as_str().unwrap_or(">").to_owned(),
        };
        Consumer {
            name: config["durable_name"].as_str().expect("a name").to_owned(),
            plan,
            created: None,
            is_rejected: false,
            deletion: Deletion::No,
            losses: Losses::default(),
            tally: ConsumerTally::default(),
            delivered: BTreeMap::new(),
            has_lost_deliveries: !is_exact,
            late_naks: BTreeMap::new(),
            lasts: BTreeMap::new(),
            acked: Acks::default(),
            heard: Acks::default(),
            confirmed: Acks::default(),
            settled: Acks::default(),
        }
    }

    pub(in crate::storage) fn wants(&self, message: &Message) -> bool {
        matches(&self.plan.filter, &message.subject)
    }

    /// Whether it was there at this tick, and still is as far as clients are concerned.
    pub(super) fn has_existed(&self, tick: u64) -> bool {
        self.is_there() && self.created.is_some_and(|created| created < tick)
    }

    pub(in crate::storage) fn is_there(&self) -> bool {
        self.created.is_some() && self.deletion == Deletion::No
    }

    pub(super) fn may_exist(&self) -> bool {
        !self.is_rejected && self.deletion != Deletion::Done
    }

    pub(in crate::storage) fn has_acked(&self, sequence: u64) -> bool {
        self.acked.contain(sequence)
    }

    /// A dead letter takes the place of an ack.
    pub(super) fn may_release(&self, sequence: u64) -> bool {
        self.has_acked(sequence) || self.plan.has_dead_letters && self.is_done_with(sequence)
    }

    pub(super) fn has_settled(&self, sequence: u64) -> bool {
        self.settled.contain(sequence)
    }

    /// Whether the message may need no further delivery.
    pub(in crate::storage) fn is_done_with(&self, sequence: u64) -> bool {
        let max = self.plan.max_deliver;
        let is_used_up = self.has_lost_deliveries
            || (self.delivered.get(&sequence)).is_some_and(|it| it.count >= max);
        self.has_acked(sequence) || max > 0 && is_used_up
    }

    /// Messages that it has delivered in this life, and that no client has acknowledged.
    pub(super) fn pending(&self, life: u32) -> impl Iterator<Item = u64> {
        let all = self.delivered.iter();
        all.filter(move |(sequence, it)| it.life == life && !self.has_acked(**sequence))
            .map(|(sequence, _)| *sequence)
    }

    /// Whether a client has got the message in this life of the server.
    pub(in crate::storage) fn has_delivered(&self, sequence: u64, life: u32) -> bool {
        let delivered = self.delivered.get(&sequence);
        delivered.is_some_and(|delivered| delivered.life == life)
    }

    /// A client has got a message. With `is_exact`, the time and the order of deliveries count.
    pub(in crate::storage) fn delivered(
        &mut self,
        Numbers {
            count, sequence, ..
        }: Numbers,
        message: &Message,
        client: usize,
        context: &Context,
        is_exact: bool,
    ) -> Checked {
        let life = context.life;
        let before = self.delivered.get(&sequence).copied();
        // Unless a crash has come in between, the server knows of each earlier delivery.
        let is_counted = before.is_none_or(|it| it.life == life.number || count > it.count);
        let before = before.filter(|before| before.life == life.number);
        let is_hasty = before.is_some_and(|it| {
            context.now < it.not_before && it.asked_for.0 == 1 && context.now < it.asked_for.1
        });
        let (earliest, asked_for) = match before {
            // The first delivery was not before the publish.
            None => {
                let asked_for = self.late_naks.remove(&sequence).unwrap_or_default();
                (life.began.max(message.sent), Some(asked_for))
            }
            Some(it) if context.now >= it.not_before => (it.not_before, Some(it.asked_for)),
            Some(it) => {
                let (naks, since) = it.asked_for;
                (since, naks.checked_sub(1).map(|left| (left, since)))
            }
        };
        let delivered = Delivered {
            life: life.number,
            count: before.map_or(count, |before| before.count.max(count)),
            not_before: earliest.after(self.plan.ack_wait),
            asked_for: asked_for.unwrap_or_default(),
        };
        self.delivered.insert(sequence, delivered);
        self.tally.deliveries += 1;
        self.tally.redeliveries += u64::from(count > 1);
        if self.plan.policy == Policy::None {
            self.acked.add(sequence, Policy::None);
            self.tally.finished.insert(sequence);
        }

        let text = |what: &str| format!("{} delivers {sequence} {what}", self.name);
        let max = self.plan.max_deliver;
        Rule::Wanted.check(self.wants(message), || text("against its filter"))?;
        Rule::Settled.check(!self.has_settled(sequence), || text("after its ack"))?;
        Rule::Limits.check(max == 0 || count <= max, || text("too often"))?;
        if !is_exact {
            return Ok(());
        }
        Rule::OneHolder.check(asked_for.is_some(), || text("while a client works on it"))?;
        Rule::OneHolder.check(!is_hasty, || text("before the delay of its nak is over"))?;
        Rule::Counts.check(is_counted || self.has_lost_deliveries, || {
            text("with a count that it has had")
        })?;
        let is_first = count == 1 && !self.plan.is_by_key;
        let last = is_first
            .then(|| self.lasts.insert(client, sequence))
            .flatten();
        Rule::Order.check(last <= Some(sequence), || {
            format!("{} delivers {sequence} after {last:?}", self.name)
        })
    }

    /// A client sends an ack, or a term. `is_sure`: the server will hear it, unless it ends.
    pub(in crate::storage) fn finish(&mut self, sequence: u64, is_term: bool, is_sure: bool) {
        if is_term {
            self.tally.terminated.insert(sequence)
        } else {
            self.tally.acked.insert(sequence)
        };
        self.acked.add(sequence, self.plan.policy);
        if is_sure && self.deletion == Deletion::No {
            self.heard.add(sequence, self.plan.policy);
            self.tally.finished.insert(sequence);
        }
    }

    /// The server has confirmed an ack.
    pub(in crate::storage) fn confirmed(&mut self, sequence: u64) {
        self.confirmed.add(sequence, self.plan.policy);
    }

    /// A client wants a message again, after `delay`.
    pub(in crate::storage) fn nak(&mut self, sequence: u64, delay: Duration, context: &Context) {
        let delivered = self.delivered.get_mut(&sequence);
        let asked_for = match delivered.filter(|it| it.life == context.life.number) {
            Some(delivered) => &mut delivered.asked_for,
            None => self.late_naks.entry(sequence).or_default(),
        };
        // Of several naks, any may come first.
        let since = context.now.after(if asked_for.0 == 0 {
            delay
        } else {
            Duration::ZERO
        });
        *asked_for = (asked_for.0 + 1, since);
    }

    /// A client wants to delete the consumer. An ack on its way may come too late.
    pub(in crate::storage) fn ask_for_deletion(&mut self) {
        self.deletion = Deletion::Asked;
        self.heard = Acks::default();
    }

    /// Nothing is on its way any more.
    pub(in crate::storage) fn rested(&mut self) {
        self.settled.append(&mut self.heard);
        self.settled.append(&mut self.confirmed);
    }

    pub(super) fn server_ended(&mut self, was_at_rest: bool) {
        self.has_lost_deliveries |= !was_at_rest;
        self.heard = Acks::default();
        self.settled.append(&mut self.confirmed);
        self.tally = ConsumerTally::default();
        self.lasts.clear();
        self.late_naks.clear();
    }
}

impl Acks {
    fn contain(&self, sequence: u64) -> bool {
        sequence <= self.through || self.single.contains(&sequence)
    }

    fn add(&mut self, sequence: u64, policy: Policy) {
        match policy {
            Policy::All => self.through = self.through.max(sequence),
            _ => drop(self.single.insert(sequence)),
        }
    }

    fn append(&mut self, other: &mut Acks) {
        self.single.append(&mut other.single);
        self.through = self.through.max(other.through);
    }
}
