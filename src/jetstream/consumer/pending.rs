//! Delivered messages that wait for an ack, and when each is delivered again. *Hot path.*
//!
//! Invariants
//! - Messages are in stream order, and the first one marks the ack floor.
//! - Each message waits in one place: for its ack, for the end of a delay, or for its next
//!   delivery. An ack takes it out of there at once, so nothing is left behind for messages that
//!   are gone.
//! - No operation looks at messages that it does not return.

use super::chain::{Chain, Linked, Links};
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::Keyed;
use trunkline_base::slab::Slab;
use trunkline_log::Sequence;

/// A delivered message without its ack.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unacked {
    pub(super) sequence: Sequence,
    /// Of the first delivery.
    pub(super) consumer_sequence: u64,
    pub(super) deliveries: u32,
    awaiting: Awaiting,
    /// Whether the log knows that the message was delivered.
    pub(super) is_known: bool,
    /// Whether the log knows of the last delivery, and of the wait.
    is_noted: bool,
    pub(super) wait: Wait,
    order: Links,
    turn: Links,
    news: Links,
}

impl Unacked {
    /// Whether it is about to be delivered again.
    pub(super) fn is_due(&self) -> bool {
        self.awaiting == Awaiting::Delivery
    }
}

/// The time that decides when a message is delivered again, in nanoseconds on the shard's clock. A
/// time before the start of the server is negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait {
    /// It was delivered then, or the client reported progress.
    Since(i64),
    /// Its delay ends then.
    Until(i64),
}

/// What a message waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaiting {
    /// Its ack. The number is that of the wait.
    Ack(u8),
    Delay,
    /// A request, or room at the receiver.
    Delivery,
}

/// How long acks may take.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AckWaits {
    /// Zero: for ever.
    pub(super) usual: Duration,
    /// By number of deliveries, the last for all further ones. Empty: the usual wait.
    pub(super) steps: Vec<Duration>,
}

/// All unacknowledged messages of a consumer.
#[derive(Debug, Default)]
pub(super) struct Pending {
    entries: Slab<Unacked>,
    slots: KeyTable,
    hasher: Keyed,
    /// All messages, in stream order.
    order: Chain<ORDER>,
    /// Those that wait for their ack: a list for each step of the waits, oldest delivery first.
    acks: Vec<Chain<TURN>>,
    delays: BTreeSet<(Now, u32)>,
    /// Those to be delivered again, in this order.
    again: Chain<TURN>,
    again_len: usize,
    /// Those with deliveries or waits that the log does not know of, oldest first.
    news: Chain<NEWS>,
    news_len: usize,
    redelivered: usize,
}

const ORDER: usize = 0;
const TURN: usize = 1;
const NEWS: usize = 2;

/// What a message takes, with its places in the table and among the delays.
const UNACKED_BYTES: usize = 136;

/// Steps with a list of their own. Deliveries beyond have a deadline each.
const STEPS_MAX: u32 = 32;

impl Linked<ORDER> for Unacked {
    fn links(&self) -> &Links {
        &self.order
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.order
    }
}

impl Linked<TURN> for Unacked {
    fn links(&self) -> &Links {
        &self.turn
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.turn
    }
}

impl Linked<NEWS> for Unacked {
    fn links(&self) -> &Links {
        &self.news
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.news
    }
}

impl Unacked {
    /// How long the client has had it since its delivery, or since its last report of progress.
    pub(super) fn held_for(&self, now: Now) -> Duration {
        match self.wait {
            Wait::Since(since) => duration(nanos(now).saturating_sub(since)),
            Wait::Until(_) => Duration::ZERO,
        }
    }
}

impl AckWaits {
    /// The wait after a delivery with this number. `None`: for ever.
    fn after(&self, deliveries: u32) -> Option<Duration> {
        if self.usual.is_zero() {
            return None;
        }
        let step = deliveries.saturating_sub(1) as usize;
        let wait = self.steps.get(step).or_else(|| self.steps.last());
        Some(wait.copied().unwrap_or(self.usual))
    }
}

impl Pending {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// About the memory that they take beyond that of a few.
    pub(super) fn bytes(&self) -> usize {
        self.entries.further_capacity() * UNACKED_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The steps that a delivery costs now, beyond its usual price.
    pub(super) fn price_of_growth(&self) -> usize {
        self.slots.price_of_growth()
    }

    /// Messages that were delivered more than once.
    pub(super) fn redelivered(&self) -> usize {
        self.redelivered
    }

    /// The first message in stream order.
    pub(super) fn first(&self) -> Option<&Unacked> {
        self.entries.get(self.order.first()?)
    }

    pub(super) fn get(&self, sequence: Sequence) -> Option<&Unacked> {
        self.entries.get(self.slot(sequence)?)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Unacked> {
        let keys = self.order.iter(&self.entries);
        keys.filter_map(|key| self.entries.get(key))
    }

    /// Notes the first deliveries of `count` messages, whose sequences follow each other in the
    /// stream and for the consumer. They lie behind all pending ones. A run of one is cheap too.
    #[inline]
    pub(super) fn delivered_run(
        &mut self,
        first: Sequence,
        consumer_sequence: u64,
        count: u64,
        now: Now,
        waits: &AckWaits,
    ) {
        for at in 0..count {
            self.delivered(first + at, consumer_sequence + at, 1, now, waits);
        }
    }

    /// Notes a delivery. The first ones of messages come in stream order.
    pub(super) fn delivered(
        &mut self,
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u32,
        now: Now,
        waits: &AckWaits,
    ) {
        let last = self.order.last().map(|last| self.entries[last].sequence);
        let known = (last >= Some(sequence)).then(|| self.slot(sequence));
        let slot = match known.flatten() {
            Some(slot) => {
                self.leave(slot);
                slot
            }
            None => self.insert(sequence, consumer_sequence),
        };
        let entry = &mut self.entries[slot];
        self.redelivered += usize::from(entry.deliveries <= 1 && deliveries > 1);
        entry.deliveries = deliveries;
        self.add_to_news(slot);
        self.await_ack(slot, nanos(now), waits);
    }

    /// Adds a message that the log remembers, in stream order. [`Pending::sort`] follows the last
    /// one.
    pub(super) fn restore(
        &mut self,
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u32,
        wait: Wait,
    ) {
        let slot = self.insert(sequence, consumer_sequence);
        self.redelivered += usize::from(deliveries > 1);
        let entry = &mut self.entries[slot];
        (entry.deliveries, entry.wait, entry.is_known) = (deliveries, wait, true);
        if let Wait::Until(until) = wait {
            self.wait_until(slot, until);
        }
    }

    /// Puts the messages that wait for their ack into the lists of these waits, oldest first.
    pub(super) fn sort(&mut self, waits: &AckWaits) {
        let awaited = |(slot, entry): (u32, &Unacked)| match entry.wait {
            Wait::Since(since) if !entry.is_due() => Some((since, slot)),
            _ => None,
        };
        let mut awaited: Vec<_> = self.entries.iter().filter_map(awaited).collect();
        awaited.sort_unstable();
        for (since, slot) in awaited {
            self.leave(slot);
            self.await_ack(slot, since, waits);
        }
    }

    /// Takes a message out.
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<Unacked> {
        let slot = self.slot(sequence)?;
        self.leave(slot);
        self.set_noted(slot);
        self.order.remove(&mut self.entries, slot);
        self.slots.remove(self.hasher.hash_one(sequence), slot);
        let entry = self.entries.remove(slot)?;
        self.redelivered -= usize::from(entry.deliveries > 1);
        Some(entry)
    }

    /// The message whose turn it is to be delivered again.
    pub(super) fn next_again(&self) -> Option<&Unacked> {
        self.entries.get(self.again.first()?)
    }

    pub(super) fn has_again(&self) -> bool {
        self.again.first().is_some()
    }

    /// Messages to be delivered again.
    pub(super) fn again_len(&self) -> usize {
        self.again_len
    }

    /// Lets a message be delivered again, after those that wait for this already.
    pub(super) fn deliver_again(&mut self, sequence: Sequence) {
        let slot = self.slot(sequence);
        if let Some(slot) = slot.filter(|slot| self.entries[*slot].awaiting != Awaiting::Delivery) {
            self.await_delivery(slot);
        }
    }

    /// Lets the first `max` messages be delivered again, in stream order.
    pub(super) fn deliver_first_again(&mut self, max: usize) {
        for slot in self.order.iter(&self.entries).take(max).collect::<Vec<_>>() {
            self.await_delivery(slot);
        }
    }

    /// Lets a message be delivered again, but not before `until`.
    pub(super) fn delay(&mut self, sequence: Sequence, until: Now) {
        if let Some(slot) = self.slot(sequence) {
            self.leave(slot);
            self.add_to_news(slot);
            self.wait_until(slot, nanos(until));
        }
    }

    /// Turns the wait for another delivery, which no record can state, into a delay that is over.
    pub(super) fn date_again(&mut self, now: Now) {
        while let Some(sequence) = self.next_again().map(|entry| entry.sequence) {
            self.delay(sequence, now);
        }
    }

    /// The client still works on a message: its wait begins anew. A message that is about to be
    /// delivered again will be. Returns whether anything has changed.
    pub(super) fn progress(&mut self, sequence: Sequence, now: Now, waits: &AckWaits) -> bool {
        let slot = self.slot(sequence);
        let slot = slot.filter(|slot| self.entries[*slot].awaiting != Awaiting::Delivery);
        if let Some(slot) = slot {
            self.leave(slot);
            self.add_to_news(slot);
            self.await_ack(slot, nanos(now), waits);
        }
        slot.is_some()
    }

    /// A delivery has not reached its client. It does not count, and the message is the next one to
    /// be delivered again, after those that wait for this already.
    pub(super) fn undelivered(&mut self, sequence: Sequence) {
        if let Some(slot) = self.slot(sequence) {
            let deliveries = &mut self.entries[slot].deliveries;
            self.redelivered -= usize::from(*deliveries == 2);
            *deliveries = deliveries.saturating_sub(1);
            self.deliver_again(sequence);
        }
    }

    /// Adds messages whose wait or delay is over to `due`, in stream order and at most about `max`.
    pub(super) fn due(&self, now: Now, waits: &AckWaits, max: usize, due: &mut Vec<Sequence>) {
        for acks in &self.acks {
            for slot in acks.iter(&self.entries) {
                let entry = &self.entries[slot];
                if due.len() >= max || deadline(entry, waits) > now {
                    break;
                }
                due.push(entry.sequence);
            }
        }
        let delays = self.delays.range(..=(now, u32::MAX));
        let room = max.saturating_sub(due.len());
        due.extend(
            delays
                .take(room)
                .map(|(_, slot)| self.entries[*slot].sequence),
        );
        due.sort_unstable();
    }

    /// When the next wait or delay is over.
    pub(super) fn next_due(&self, waits: &AckWaits) -> Now {
        let firsts = self.acks.iter().filter_map(Chain::first);
        let deadlines = firsts.map(|slot| deadline(&self.entries[slot], waits));
        let delay = self.delays.first().map(|(until, _)| *until);
        deadlines.chain(delay).min().unwrap_or(Now::NEVER)
    }

    /// When the last wait or delay is over that has an end.
    pub(super) fn last_due(&self, waits: &AckWaits) -> Option<Now> {
        let lasts = self.acks.iter().filter_map(Chain::last);
        let deadlines = lasts.map(|slot| deadline(&self.entries[slot], waits));
        let delay = self.delays.last().map(|(until, _)| *until);
        deadlines.chain(delay).filter(|end| *end < Now::NEVER).max()
    }

    /// How many messages have deliveries or waits that the log does not know of.
    pub(super) fn news_len(&self) -> usize {
        self.news_len
    }

    /// Gives each message with such deliveries to `note`, after which the log knows of them.
    pub(super) fn take_news(&mut self, mut note: impl FnMut(&Unacked)) {
        while let Some(slot) = self.news.first() {
            note(&self.entries[slot]);
            self.entries[slot].is_known = true;
            self.set_noted(slot);
        }
    }

    fn add_to_news(&mut self, slot: u32) {
        if std::mem::replace(&mut self.entries[slot].is_noted, false) {
            self.news.push(&mut self.entries, slot);
            self.news_len += 1;
        }
    }

    fn set_noted(&mut self, slot: u32) {
        if !std::mem::replace(&mut self.entries[slot].is_noted, true) {
            self.news.remove(&mut self.entries, slot);
            self.news_len -= 1;
        }
    }

    fn insert(&mut self, sequence: Sequence, consumer_sequence: u64) -> u32 {
        let last = self.order.last().map(|last| self.entries[last].sequence);
        debug_assert!(
            last < Some(sequence),
            "first deliveries are in stream order"
        );
        let slot = self.entries.insert(Unacked {
            sequence,
            consumer_sequence,
            deliveries: 0,
            awaiting: Awaiting::Delay,
            is_known: false,
            is_noted: true,
            wait: Wait::Since(0),
            order: Links::UNLINKED,
            turn: Links::UNLINKED,
            news: Links::UNLINKED,
        });
        self.slots.insert(self.hasher.hash_one(sequence), slot);
        self.order.push(&mut self.entries, slot);
        slot
    }

    fn await_ack(&mut self, slot: u32, since: i64, waits: &AckWaits) {
        let entry = &mut self.entries[slot];
        // A list is in the order of its deadlines because all its messages wait equally long.
        let steps = waits.steps.len().max(1);
        let last = u32::try_from(steps - 1).unwrap_or(u32::MAX);
        let step = entry.deliveries.saturating_sub(1).min(last);
        match u8::try_from(step) {
            Ok(number) if step < STEPS_MAX => {
                entry.wait = Wait::Since(since);
                entry.awaiting = Awaiting::Ack(number);
                let index = usize::from(number);
                if self.acks.len() <= index {
                    self.acks.resize_with(index + 1, Chain::default);
                }
                self.acks[index].push(&mut self.entries, slot);
            }
            _ => {
                let until = end_of(since, waits.after(entry.deliveries));
                self.wait_until(slot, until);
            }
        }
    }

    /// Moves a message behind those that are to be delivered again.
    fn await_delivery(&mut self, slot: u32) {
        self.leave(slot);
        self.entries[slot].awaiting = Awaiting::Delivery;
        self.again.push(&mut self.entries, slot);
        self.again_len += 1;
    }

    fn wait_until(&mut self, slot: u32, until: i64) {
        let entry = &mut self.entries[slot];
        entry.awaiting = Awaiting::Delay;
        entry.wait = Wait::Until(until);
        self.delays.insert((point(until), slot));
    }

    /// Takes a message out of the place where it waits.
    fn leave(&mut self, slot: u32) {
        let entry = &self.entries[slot];
        match entry.awaiting {
            Awaiting::Ack(step) => self.acks[usize::from(step)].remove(&mut self.entries, slot),
            Awaiting::Delay => {
                if let Wait::Until(until) = entry.wait {
                    self.delays.remove(&(point(until), slot));
                }
            }
            Awaiting::Delivery => {
                self.again.remove(&mut self.entries, slot);
                self.again_len -= 1;
            }
        }
    }

    #[inline]
    fn slot(&self, sequence: Sequence) -> Option<u32> {
        let is_it = |slot: u32| self.entries[slot].sequence == sequence;
        // Most acks come in order.
        let first = self.order.first()?;
        match is_it(first) {
            true => Some(first),
            false => self.slots.find(self.hasher.hash_one(sequence), is_it),
        }
    }
}

/// When the wait for an ack is over.
fn deadline(entry: &Unacked, waits: &AckWaits) -> Now {
    match (entry.awaiting, entry.wait) {
        (Awaiting::Ack(step), Wait::Since(since)) => {
            point(end_of(since, waits.after(u32::from(step) + 1)))
        }
        _ => Now::NEVER,
    }
}

fn end_of(since: i64, wait: Option<Duration>) -> i64 {
    let wait = wait.and_then(|wait| i64::try_from(wait.as_nanos()).ok());
    wait.map_or(i64::MAX, |wait| since.saturating_add(wait))
}

/// A point on the shard's clock as [`Wait`] has it.
pub(super) fn nanos(now: Now) -> i64 {
    i64::try_from(now.nanos()).unwrap_or(i64::MAX)
}

/// The reverse. What lies before the start is over.
fn point(nanos: i64) -> Now {
    match nanos {
        i64::MAX => Now::NEVER,
        _ => Now::from_duration(duration(nanos)),
    }
}

fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}
