//! Delivered messages that wait for an ack, and when each is delivered again. *Hot path.*
//!
//! A first delivery only gets a place in a [`Ring`]. A message moves to an entry, which is in a
//! hash table and in lists, when anything but its ack happens to it, or when the ring is crowded.
//!
//! Invariants
//! - The entries without a place in the ring are in `order`, and lie before all that have one. The
//!   exceptions are [`Late`].
//! - Messages are in stream order, and the first one marks the ack floor.
//! - Each message waits in one place: for its ack, for the end of a delay, or for its next
//!   delivery. An ack takes it out of there at once, so nothing is left behind for messages that
//!   are gone.
//! - Apart from short passes over the ring, no operation looks at messages that it does not return.

mod late;
mod ring;

use super::chain::{Chain, Linked, Links};
use late::Late;
use ring::{Holds, Place, Ring};
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::time::Duration;
use trunkline_base::budget::price;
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
    /// The message of a fresh place. `is_noted`: the log knows of its delivery.
    #[inline]
    fn fresh(place: &Place, is_noted: bool) -> Unacked {
        Unacked {
            sequence: place.sequence,
            consumer_sequence: place.consumer_sequence,
            deliveries: 1,
            awaiting: Awaiting::FirstAck,
            is_known: is_noted,
            is_noted,
            wait: Wait::Since(place.since),
            order: Links::UNLINKED,
            turn: Links::UNLINKED,
            news: Links::UNLINKED,
        }
    }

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
    /// The ack of its first delivery, as it has done in the ring.
    FirstAck,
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
    ring: Ring,
    entries: Slab<Unacked>,
    slots: KeyTable,
    hasher: Keyed,
    /// The entries before the ring, in stream order.
    order: Chain<ORDER>,
    late: Late,
    /// Those that a crowded ring has given up, oldest first. None is newer than a fresh message.
    first_acks: Chain<TURN>,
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
    /// The most messages at a time since there was none.
    most: usize,
}

const ORDER: usize = 0;
const TURN: usize = 1;
const NEWS: usize = 2;

/// An entry takes this, with its places in the table and among the delays. A fresh message counts
/// as much, because a timeout can move all of them to entries.
const UNACKED_BYTES: usize = 136;

/// Memory is counted for so many messages at a time, as a slab takes it.
const CHUNK: usize = 128;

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
    /// When the wait for its ack is over. `None` if no client works on it.
    pub(super) fn ack_deadline(&self, waits: &AckWaits) -> Option<Now> {
        matches!(self.awaiting, Awaiting::FirstAck | Awaiting::Ack(_))
            .then(|| deadline(self, waits))
    }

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
    pub(super) fn after(&self, deliveries: u32) -> Option<Duration> {
        if self.usual.is_zero() {
            return None;
        }
        let step = deliveries.saturating_sub(1) as usize;
        let wait = self.steps.get(step).or_else(|| self.steps.last());
        Some(wait.copied().unwrap_or(self.usual))
    }
}

impl Pending {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.ring.fresh()
    }

    /// About the memory that they take beyond that of a few.
    pub(super) fn bytes(&self) -> usize {
        let further = self.entries.further_capacity();
        let kept = further + self.entries.len().min(CHUNK) + self.ring.places().len();
        let counted = kept.min(self.most).saturating_sub(1) / CHUNK * CHUNK;
        (counted * UNACKED_BYTES).max(further * UNACKED_BYTES + self.ring.further_bytes())
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The steps that a delivery costs now, beyond its usual price.
    #[inline]
    pub(super) fn price_of_growth(&self) -> usize {
        if self.ring.is_crowded(1) {
            price::OPERATION + self.slots.price_of_growth()
        } else {
            0
        }
    }

    /// Messages that were delivered more than once.
    pub(super) fn redelivered(&self) -> usize {
        self.redelivered
    }

    /// The first message in stream order.
    #[inline]
    pub(super) fn first(&self) -> Option<Unacked> {
        if self.late.is_empty() {
            self.first_in_order()
        } else {
            self.first_of_all()
        }
    }

    #[inline(never)]
    fn first_of_all(&self) -> Option<Unacked> {
        let late = self.late.slots().next().map(|slot| self.entries[slot]);
        let firsts = [self.first_in_order(), late].into_iter().flatten();
        firsts.min_by_key(|entry| entry.sequence)
    }

    /// The lowest consumer sequence of their first deliveries.
    pub(super) fn first_consumer_sequence(&self) -> Option<u64> {
        let in_order = self.first_in_order().map(|entry| entry.consumer_sequence);
        let firsts = [in_order, self.late.first_consumer_sequence()];
        firsts.into_iter().flatten().min()
    }

    #[inline]
    fn first_in_order(&self) -> Option<Unacked> {
        match self.order.first() {
            Some(slot) => Some(self.entries[slot]),
            None => Some(Unacked::fresh(
                self.ring.places().front()?,
                self.ring.is_noted(0),
            )),
        }
    }

    #[inline]
    pub(super) fn get(&self, sequence: Sequence) -> Option<Unacked> {
        if let Some(slot) = self.late.slot(sequence) {
            return Some(self.entries[slot]);
        }
        if self.ring.covers(sequence) {
            self.in_ring(self.ring.find(sequence)?)
        } else {
            Some(self.entries[self.slot(sequence)?])
        }
    }

    /// All messages in stream order.
    pub(super) fn iter(&self) -> impl Iterator<Item = Unacked> {
        let before = (self.order.iter(&self.entries)).map(|slot| self.entries[slot]);
        let in_ring = (0..self.ring.places().len()).filter_map(|at| self.in_ring(at));
        let mut in_order = before.chain(in_ring).peekable();
        let mut late = self.late.slots().map(|slot| self.entries[slot]).peekable();
        std::iter::from_fn(move || {
            let bound = late.peek().map_or(Sequence::MAX, |entry| entry.sequence);
            (in_order.next_if(|entry| entry.sequence < bound)).or_else(|| late.next())
        })
    }

    /// Notes the first deliveries of `count` messages, whose sequences follow each other in the
    /// stream and for the consumer. They lie behind all pending ones. A delivery batch of one is
    /// cheap too.
    #[inline]
    pub(super) fn delivered_range(
        &mut self,
        first: Sequence,
        consumer_sequence: u64,
        count: u64,
        now: Now,
    ) {
        let count = usize::try_from(count).expect("a run is short");
        if self.ring.is_crowded(count) {
            self.make_room(count);
        }
        debug_assert!(
            self.order.last().map(|last| self.entries[last].sequence) < Some(first),
            "first deliveries are in stream order"
        );
        self.count_new(count);
        self.ring.push(first, consumer_sequence, count, nanos(now));
    }

    /// Notes a delivery.
    pub(super) fn delivered(
        &mut self,
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u32,
        now: Now,
        waits: &AckWaits,
    ) {
        let last = self.ring.places().back().map(|last| last.sequence);
        let last = last.or_else(|| Some(self.entries[self.order.last()?].sequence));
        if deliveries == 1 && last < Some(sequence) && self.late.slot(sequence).is_none() {
            return self.delivered_range(sequence, consumer_sequence, 1, now);
        }
        let slot = match self.entry_of(sequence) {
            Some(slot) => {
                self.leave(slot);
                slot
            }
            None if last > Some(sequence) => self.insert_late(sequence, consumer_sequence),
            None => self.insert(sequence, consumer_sequence),
        };
        let entry = &mut self.entries[slot];
        self.redelivered += usize::from(entry.deliveries <= 1 && deliveries > 1);
        entry.deliveries = deliveries;
        self.add_to_news(slot);
        self.await_ack(slot, nanos(now), waits);
    }

    /// Adds a message that the log remembers, in stream order. [`Pending::sort`] follows the last
    /// one. `may_be_late`: the consumer sequences need not ascend.
    pub(super) fn restore(
        &mut self,
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u32,
        wait: Wait,
        may_be_late: bool,
    ) {
        let slot = if may_be_late {
            self.insert_late(sequence, consumer_sequence)
        } else {
            self.insert(sequence, consumer_sequence)
        };
        self.redelivered += usize::from(deliveries > 1);
        let entry = &mut self.entries[slot];
        entry.deliveries = deliveries;
        entry.wait = wait;
        entry.is_known = true;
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
    #[inline]
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<Unacked> {
        if let Some(slot) = self.late.slot(sequence) {
            let entry = self.remove_entry(slot);
            self.late.remove(sequence, entry.consumer_sequence, slot);
            return Some(entry);
        } else if !self.ring.covers(sequence) {
            return self.remove_before_ring(sequence);
        }
        let at = self.ring.find(sequence)?;
        let place = &self.ring.places()[at];
        let entry = match place.holds() {
            Holds::Fresh => Unacked::fresh(place, self.ring.is_noted(at)),
            Holds::Moved(slot) => self.remove_entry(slot),
            Holds::Gone => return None,
        };
        self.vacate(at, None);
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
        let slot = self.entry_of(sequence);
        if let Some(slot) = slot.filter(|slot| self.entries[*slot].awaiting != Awaiting::Delivery) {
            self.await_delivery(slot);
        }
    }

    /// Lets the first `max` messages be delivered again, in stream order.
    pub(super) fn deliver_first_again(&mut self, max: usize) {
        let first: Vec<_> = self.iter().take(max).map(|entry| entry.sequence).collect();
        for sequence in first {
            let slot = self.entry_of(sequence).expect("it is pending");
            self.await_delivery(slot);
        }
    }

    /// Lets a message be delivered again, but not before `until`.
    pub(super) fn delay(&mut self, sequence: Sequence, until: Now) {
        if let Some(slot) = self.entry_of(sequence) {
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
        let slot = self.entry_of(sequence);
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
        if let Some(slot) = self.entry_of(sequence) {
            let deliveries = &mut self.entries[slot].deliveries;
            self.redelivered -= usize::from(*deliveries == 2);
            *deliveries = deliveries.saturating_sub(1);
            self.add_to_news(slot);
            self.deliver_again(sequence);
        }
    }

    /// Adds messages whose wait or delay is over to `due`, in stream order and at most about `max`.
    pub(super) fn due(&self, now: Now, waits: &AckWaits, max: usize, due: &mut Vec<Sequence>) {
        self.first_due(now, waits, max, due);
        for acks in self.acks.iter().skip(1) {
            let entries = acks.iter(&self.entries).map(|slot| &self.entries[slot]);
            let over = entries.take_while(|entry| deadline(entry, waits) <= now);
            let room = max.saturating_sub(due.len());
            due.extend(over.take(room).map(|entry| entry.sequence));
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
        let lists = self.acks.iter().chain([&self.first_acks]);
        let firsts = lists.filter_map(Chain::first);
        let deadlines = firsts.map(|slot| deadline(&self.entries[slot], waits));
        let fresh = self.ring.places().front();
        let deadlines = deadlines.chain(fresh.map(|place| first_deadline(place.since, waits)));
        let delay = self.delays.first().map(|(until, _)| *until);
        deadlines.chain(delay).min().unwrap_or(Now::NEVER)
    }

    /// When the last wait or delay is over that has an end.
    pub(super) fn last_due(&self, waits: &AckWaits) -> Option<Now> {
        let lists = self.acks.iter().chain([&self.first_acks]);
        let lasts = lists.filter_map(Chain::last);
        let deadlines = lasts.map(|slot| deadline(&self.entries[slot], waits));
        let fresh = self.ring.last_fresh();
        let deadlines = deadlines.chain(fresh.map(|place| first_deadline(place.since, waits)));
        let delay = self.delays.last().map(|(until, _)| *until);
        deadlines.chain(delay).filter(|end| *end < Now::NEVER).max()
    }

    /// How many messages have deliveries or waits that the log does not know of.
    pub(super) fn news_len(&self) -> usize {
        self.news_len + self.ring.news()
    }

    /// Gives each message with such deliveries to `note`, after which the log knows of them.
    pub(super) fn take_news(&mut self, mut note: impl FnMut(&Unacked)) {
        while let Some(slot) = self.news.first() {
            note(&self.entries[slot]);
            self.entries[slot].is_known = true;
            self.set_noted(slot);
        }
        for place in self.ring.take_news() {
            note(&Unacked::fresh(place, false));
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

    /// Adds the oldest of the messages to `due` whose wait is the first step, and is over.
    fn first_due(&self, now: Now, waits: &AckWaits, max: usize, due: &mut Vec<Sequence>) {
        let is_over = |since| first_deadline(since, waits) <= now;
        let listed = |list: &Chain<TURN>| {
            let entries = list.iter(&self.entries).map(|slot| &self.entries[slot]);
            let over = entries.take_while(|entry| deadline(entry, waits) <= now);
            over.map(|entry| (entry.wait, entry.sequence))
        };
        let places = (self.ring.places().iter()).take_while(|place| is_over(place.since));
        let fresh = places.filter(|place| place.is_fresh());
        let fresh = fresh.map(|place| (Wait::Since(place.since), place.sequence));
        let room = max.saturating_sub(due.len());
        let mut over: Vec<_> = listed(&self.first_acks).chain(fresh).take(room).collect();
        over.extend(self.acks.first().into_iter().flat_map(listed).take(room));
        over.sort_by_key(|(wait, _)| *wait);
        due.extend(over.into_iter().take(room).map(|(_, sequence)| sequence));
    }

    /// The message of the place at this index, unless it is gone.
    #[inline]
    fn in_ring(&self, at: usize) -> Option<Unacked> {
        let place = &self.ring.places()[at];
        match place.holds() {
            Holds::Fresh => Some(Unacked::fresh(place, self.ring.is_noted(at))),
            Holds::Moved(slot) => Some(self.entries[slot]),
            Holds::Gone => None,
        }
    }

    /// The slot of a message. A fresh one moves to an entry for that.
    fn entry_of(&mut self, sequence: Sequence) -> Option<u32> {
        if let Some(slot) = self.late.slot(sequence) {
            return Some(slot);
        } else if !self.ring.covers(sequence) {
            return self.slot(sequence);
        }
        let at = self.ring.find(sequence)?;
        match self.ring.places()[at].holds() {
            Holds::Fresh => Some(self.move_to_entry(at, Awaiting::Delay)),
            Holds::Moved(slot) => Some(slot),
            Holds::Gone => None,
        }
    }

    /// Gives a fresh message an entry, which is in no list of waits. With [`Awaiting::Delay`] it
    /// waits nowhere, and the caller finds its place.
    fn move_to_entry(&mut self, at: usize, awaiting: Awaiting) -> u32 {
        let fresh = Unacked::fresh(&self.ring.places()[at], self.ring.is_noted(at));
        let slot = self.entries.insert(Unacked {
            awaiting,
            is_noted: true,
            ..fresh
        });
        self.slots
            .insert(self.hasher.hash_one(fresh.sequence), slot);
        if !fresh.is_noted {
            self.add_to_news(slot);
        }
        self.vacate(at, Some(slot));
        slot
    }

    #[inline]
    fn vacate(&mut self, at: usize, slot: Option<u32>) {
        self.ring.vacate(at, slot);
        if at == 0 {
            (self.ring).trim(|slot| self.order.push(&mut self.entries, slot));
        }
    }

    /// Moves the oldest messages of a crowded ring to entries, two for each one that is added.
    #[cold]
    fn make_room(&mut self, added: usize) {
        for _ in 0..2 * added {
            if !self.ring.is_crowded(added) {
                break;
            }
            self.move_oldest();
        }
    }

    fn move_oldest(&mut self) {
        let slot = self.move_to_entry(0, Awaiting::FirstAck);
        self.first_acks.push(&mut self.entries, slot);
    }

    /// So many messages are about to be added.
    #[inline]
    fn count_new(&mut self, count: usize) {
        self.most = match self.len() {
            0 => count,
            len => self.most.max(len + count),
        };
    }

    /// Adds an entry for a message that has no place in the ring. It waits nowhere.
    fn insert(&mut self, sequence: Sequence, consumer_sequence: u64) -> u32 {
        while self.ring.fresh() > 0 {
            self.move_oldest();
        }
        let last = self.order.last().map(|last| self.entries[last].sequence);
        debug_assert!(
            last < Some(sequence),
            "first deliveries are in stream order"
        );
        let slot = self.new_entry(sequence, consumer_sequence);
        self.slots.insert(self.hasher.hash_one(sequence), slot);
        self.order.push(&mut self.entries, slot);
        slot
    }

    fn insert_late(&mut self, sequence: Sequence, consumer_sequence: u64) -> u32 {
        let slot = self.new_entry(sequence, consumer_sequence);
        self.late.insert(sequence, consumer_sequence, slot);
        slot
    }

    fn new_entry(&mut self, sequence: Sequence, consumer_sequence: u64) -> u32 {
        self.count_new(1);
        self.entries.insert(Unacked {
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
        })
    }

    fn remove_before_ring(&mut self, sequence: Sequence) -> Option<Unacked> {
        let slot = self.slot(sequence)?;
        self.order.remove(&mut self.entries, slot);
        Some(self.remove_entry(slot))
    }

    /// Frees an entry that is not in `order`.
    fn remove_entry(&mut self, slot: u32) -> Unacked {
        self.leave(slot);
        self.set_noted(slot);
        let entry = self.entries.remove(slot).expect("a slot has its entry");
        self.slots
            .remove(self.hasher.hash_one(entry.sequence), slot);
        self.redelivered -= usize::from(entry.deliveries > 1);
        entry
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
            Awaiting::FirstAck => self.first_acks.remove(&mut self.entries, slot),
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

    /// The slot of a message that lies before the ring.
    #[inline]
    fn slot(&self, sequence: Sequence) -> Option<u32> {
        let is_it = |slot: u32| self.entries[slot].sequence == sequence;
        // Most acks come in order.
        let first = self.order.first()?;
        if is_it(first) {
            Some(first)
        } else {
            self.slots.find(self.hasher.hash_one(sequence), is_it)
        }
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            ring,
            entries: own_entries,
            first_acks,
            acks,
            delays,
            again,
            again_len,
            news,
            news_len,
            redelivered,
            // These have no rule here.
            slots: _,
            hasher: _,
            order: _,
            late: _,
            most: _,
        } = self;
        ring.check_invariants();
        assert!(
            self.iter().is_sorted_by(|a, b| a.sequence < b.sequence),
            "messages are in stream order"
        );
        assert_eq!(self.iter().count(), self.len());
        let entries = own_entries;
        let lists = acks.iter().chain([first_acks, again]);
        let listed = lists.map(|list| list.iter(entries).count()).sum::<usize>();
        assert_eq!(
            listed + delays.len(),
            entries.len(),
            "each message waits in one place"
        );
        assert_eq!(again.iter(entries).count(), *again_len);
        assert_eq!(news.iter(entries).count(), *news_len);
        assert_eq!(
            entries.iter().filter(|(_, it)| it.deliveries > 1).count(),
            *redelivered
        );
    }
}

/// When the wait for an ack is over.
fn deadline(entry: &Unacked, waits: &AckWaits) -> Now {
    match (entry.awaiting, entry.wait) {
        (Awaiting::Ack(step), Wait::Since(since)) => {
            point(end_of(since, waits.after(u32::from(step) + 1)))
        }
        (Awaiting::FirstAck, Wait::Since(since)) => first_deadline(since, waits),
        _ => Now::NEVER,
    }
}

/// When the wait for the ack of a first delivery is over.
fn first_deadline(since: i64, waits: &AckWaits) -> Now {
    point(end_of(since, waits.after(1)))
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
