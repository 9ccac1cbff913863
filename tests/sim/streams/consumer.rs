//! What clients know of a consumer: what it has delivered, and what they have acknowledged.

use super::accounting::{ConsumerTally, Losses};
use super::ledger::{Life, Message};
use super::plan::{ConsumerPlan, Policy};
use super::rules::{Checked, Rule, broken};
use std::collections::{BTreeMap, BTreeSet};
use trunkline::base::clock::Now;

#[derive(Debug)]
pub(super) struct Consumer {
    /// No other consumer ever has it.
    pub(super) name: String,
    pub(super) plan: ConsumerPlan,
    /// The client that subscribes to its deliver subject.
    pub(super) subscriber: usize,
    /// The step in which its creation was answered.
    pub(super) created: Option<u64>,
    pub(super) is_refused: bool,
    pub(super) deletion: Deletion,
    pub(super) tally: ConsumerTally,
    pub(super) losses: Losses,
    delivered: BTreeMap<u64, Delivered>,
    /// Naks for deliveries of an earlier life: how many, and since when. The server may take them
    /// for a delivery that is on its way.
    late_naks: BTreeMap<u64, (u32, Now)>,
    /// By client, the last message that it got for the first time.
    lasts: BTreeMap<usize, u64>,
    /// Messages of which a client has said that they are done.
    acked: Acks,
    /// Those of them that the server must have heard of, as soon as all has come to rest.
    heard: Acks,
    /// Those that the server has confirmed. They outlive it.
    confirmed: Acks,
    /// Those that must not come again.
    settled: Acks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deletion {
    No,
    Asked,
    Done,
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
    times: u64,
    /// The server has crashed since. It may have counted deliveries that never arrived.
    has_crashed: bool,
    /// Earlier it must not come again, but for those that clients have asked for.
    not_before: Now,
    /// So many times, and since when.
    asked_for: (u32, Now),
}

/// The numbers in the ack subject of a delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Numbers {
    pub(super) times: u64,
    pub(super) sequence: u64,
}

impl Acks {
    fn contain(&self, sequence: u64) -> bool {
        sequence <= self.through || self.single.contains(&sequence)
    }

    fn add(&mut self, sequence: u64, policy: Policy) {
        match policy {
            Policy::All => self.through = self.through.max(sequence),
            _ => {
                self.single.insert(sequence);
            }
        }
    }

    fn append(&mut self, other: &mut Acks) {
        self.single.append(&mut other.single);
        self.through = self.through.max(other.through);
    }
}

impl Consumer {
    pub(super) fn new(name: String, plan: ConsumerPlan, subscriber: usize) -> Consumer {
        Consumer {
            name,
            plan,
            subscriber,
            created: None,
            is_refused: false,
            deletion: Deletion::No,
            tally: ConsumerTally::default(),
            losses: Losses::default(),
            delivered: BTreeMap::new(),
            late_naks: BTreeMap::new(),
            lasts: BTreeMap::new(),
            acked: Acks::default(),
            heard: Acks::default(),
            confirmed: Acks::default(),
            settled: Acks::default(),
        }
    }

    pub(super) fn wants(&self, message: &Message) -> bool {
        self.plan
            .filter
            .is_none_or(|subject| subject == message.subject)
    }

    /// Whether it was there in this step, and still is as far as clients are concerned.
    pub(super) fn has_existed(&self, step: u64) -> bool {
        self.is_there() && self.created.is_some_and(|created| created < step)
    }

    pub(super) fn is_there(&self) -> bool {
        self.created.is_some() && self.deletion == Deletion::No
    }

    pub(super) fn may_exist(&self) -> bool {
        !self.is_refused && self.deletion != Deletion::Done
    }

    pub(super) fn has_acked(&self, sequence: u64) -> bool {
        self.acked.contain(sequence)
    }

    pub(super) fn has_settled(&self, sequence: u64) -> bool {
        self.settled.contain(sequence)
    }

    /// Whether the message needs no further delivery.
    pub(super) fn is_done_with(&self, sequence: u64) -> bool {
        let max = self.plan.max_deliver;
        let is_used_up = |known: &Delivered| max > 0 && (known.times >= max || known.has_crashed);
        self.has_acked(sequence) || self.delivered.get(&sequence).is_some_and(is_used_up)
    }

    /// Messages that have come more than once.
    pub(super) fn redeliveries(&self) -> u64 {
        let again = self.delivered.values().filter(|one| one.times > 1);
        again.count() as u64
    }

    /// Messages that it has delivered in this life, and that no client has acknowledged.
    pub(super) fn pending(&self, life: u32) -> impl Iterator<Item = u64> {
        let delivered = self.delivered.iter();
        let pending = delivered.filter(move |(sequence, delivered)| {
            delivered.life == life && !self.has_acked(**sequence)
        });
        pending.map(|(sequence, _)| *sequence)
    }

    /// A client has got a message.
    pub(super) fn delivered(
        &mut self,
        numbers: Numbers,
        message: &Message,
        client: usize,
        life: Life,
        now: Now,
    ) -> Checked {
        let Numbers { times, sequence } = numbers;
        let name = &self.name;
        if !self.wants(message) {
            let text = format!(
                "{name} delivers {}, which it does not want",
                message.subject()
            );
            return broken(Rule::Integrity, text);
        }
        if self.has_settled(sequence) {
            let text = format!("{name} delivers {sequence} again, which was acknowledged");
            return broken(Rule::Settled, text);
        }
        if self.plan.max_deliver > 0 && times > self.plan.max_deliver {
            let text = format!("{name} delivers {sequence} for the {times}th time");
            return broken(Rule::Limits, text);
        }
        let wait = self.plan.ack_wait;
        let before = self.delivered.get(&sequence).copied();
        let before = before.filter(|before| before.life == life.number);
        // The first delivery was not before the publish.
        let (earliest, asked_for) = match before {
            None => {
                let asked_for = self.late_naks.remove(&sequence).unwrap_or_default();
                (life.began.max(message.sent), asked_for)
            }
            Some(before) => match before.asked_for {
                _ if now >= before.not_before => (before.not_before, before.asked_for),
                (0, _) => {
                    let text = format!("{name} delivers {sequence} while a client works on it");
                    return broken(Rule::OneHolder, text);
                }
                (times, since) => (since, (times - 1, since)),
            },
        };
        if times == 1 {
            let last = self.lasts.insert(client, sequence);
            if last.is_some_and(|last| last > sequence) {
                let text = format!("{name} delivers {sequence} to client {client} after {last:?}");
                return broken(Rule::Order, text);
            }
        }
        let delivered = Delivered {
            life: life.number,
            times: before.map_or(times, |before| before.times.max(times)),
            has_crashed: false,
            not_before: earliest.after(wait),
            asked_for,
        };
        self.delivered.insert(sequence, delivered);
        self.tally.deliveries += 1;
        self.tally.redeliveries += u64::from(times > 1);
        if self.plan.policy == Policy::None {
            self.acked.add(sequence, Policy::None);
            self.tally.finished.insert(sequence);
        }
        Ok(())
    }

    pub(super) fn ack(&mut self, sequence: u64, life: u32) {
        self.tally.acked.insert(sequence);
        self.finish(sequence, life);
    }

    pub(super) fn terminate(&mut self, sequence: u64, life: u32) {
        self.tally.terminated.insert(sequence);
        self.finish(sequence, life);
    }

    /// A client says that a message is done.
    fn finish(&mut self, sequence: u64, life: u32) {
        let policy = self.plan.policy;
        self.acked.add(sequence, policy);
        // The server may have forgotten deliveries of an earlier life.
        if self.has_delivered(sequence, life) && self.deletion == Deletion::No {
            self.heard.add(sequence, policy);
            self.tally.finished.insert(sequence);
        }
    }

    /// Whether a client has got the message in this life of the server.
    pub(super) fn has_delivered(&self, sequence: u64, life: u32) -> bool {
        let delivered = self.delivered.get(&sequence);
        delivered.is_some_and(|delivered| delivered.life == life)
    }

    /// A client wants to delete the consumer. An ack on its way may come too late.
    pub(super) fn ask_for_deletion(&mut self) {
        self.deletion = Deletion::Asked;
        self.heard = Acks::default();
    }

    /// A client wants a message again.
    pub(super) fn nak(&mut self, sequence: u64, life: u32, now: Now) {
        let delivered = self.delivered.get_mut(&sequence);
        let asked_for = match delivered.filter(|delivered| delivered.life == life) {
            Some(delivered) => &mut delivered.asked_for,
            None => self.late_naks.entry(sequence).or_default(),
        };
        *asked_for = (asked_for.0 + 1, now);
    }

    /// The server has confirmed an ack.
    pub(super) fn confirmed(&mut self, sequence: u64) {
        self.confirmed.add(sequence, self.plan.policy);
    }

    /// Nothing is on its way any more.
    pub(super) fn rested(&mut self) {
        self.settled.append(&mut self.heard);
        self.settled.append(&mut self.confirmed);
    }

    /// The server ends while deliveries may be on their way.
    pub(super) fn crashed(&mut self) {
        for delivered in self.delivered.values_mut() {
            delivered.has_crashed = true;
        }
    }

    pub(super) fn restarted(&mut self) {
        self.heard = Acks::default();
        self.settled.append(&mut self.confirmed);
        self.tally = ConsumerTally::default();
        self.lasts.clear();
        self.late_naks.clear();
    }
}
