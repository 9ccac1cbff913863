//! Delivered messages that await an ack, and their redelivery timers. *Hot path.*
//!
//! A first delivery only takes a position in a [`Ring`]. There it is called *fresh*. The message is
//! promoted to a full entry when anything other than an ack happens to it, or when the ring is
//! crowded (close to its size limit). Full entries are kept in a hash table and in linked lists.
//!
//! Invariants
//! - The entries without a position in the ring are in `order`, and precede all that have one. The
//!   exceptions are in [`OutOfOrder`].
//! - Messages are in stream order, and the first one determines the ack floor.
//! - Each message is in exactly one wait queue: for its ack, for the end of a delay, or for
//!   redelivery. An ack removes it from that queue immediately, so no stale timers remain.
//! - Apart from short passes over the ring, no operation visits messages that it does not return.

mod late;
mod ring;

use super::linked_list::{Linked, Links, SlabList};
use late::Late;
use ring::{Ring, RingEntry, RingEntryState};
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::Keyed;
use trunkline_base::slab::Slab;
use trunkline_log::Sequence;

/// A delivered message that is not yet acked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unacked {
    pub(super) sequence: Sequence,
    /// The consumer sequence of the first delivery.
    pub(super) consumer_sequence: u64,
    pub(super) deliveries: u32,
    awaiting: Awaiting,
    /// Whether any delivery of this message is recorded in the log.
    pub(super) is_known: bool,
    /// Whether the latest delivery and the current timer are recorded in the log.
    is_noted: bool,
    pub(super) wait: Wait,
    order: Links,
    turn: Links,
    news: Links,
}

impl Unacked {
    /// Builds the entry for a fresh ring position. `is_noted` says whether its delivery is recorded
    /// in the log.
    #[inline]
    fn fresh(place: &RingEntry, is_noted: bool) -> Unacked {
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

    /// Whether the message is queued for redelivery.
    pub(super) fn is_due(&self) -> bool {
        self.awaiting == Awaiting::Delivery
    }
}

/// A message's redelivery timer, in nanoseconds on the shard's clock. Times before the server
/// started are negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait {
    /// The time of the delivery, or of the latest in-progress ack.
    Since(i64),
    /// The end of the delay.
    Until(i64),
}

/// What a pending message is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaiting {
    /// The ack of its first delivery, after being evicted from the ring.
    FirstAck,
    /// Its ack. Holds the index of the backoff step.
    Ack(u8),
    /// The end of a delay. An entry that is temporarily in no queue also has this value.
    Delay,
    /// Redelivery, which needs a pull request or capacity at the push receiver.
    Delivery,
}

/// A consumer's ack timeouts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AckWaits {
    /// The ack wait. Zero means no timeout.
    pub(super) usual: Duration,
    /// The backoff, indexed by delivery count. The last step applies to all further deliveries. If
    /// empty, `usual` applies.
    pub(super) steps: Vec<Duration>,
}

/// All unacknowledged messages of a consumer.
#[derive(Debug, Default)]
pub(super) struct Pending {
    ring: Ring,
    entries: Slab<Unacked>,
    slots: KeyTable,
    hasher: Keyed,
    /// The entries that precede the ring, in stream order.
    order: SlabList<ORDER>,
    late: Late,
    /// The entries evicted from a crowded ring, oldest first. None is newer than a fresh message.
    first_acks: SlabList<TURN>,
    /// The entries awaiting an ack: one list per backoff step, oldest delivery first.
    acks: Vec<SlabList<TURN>>,
    delays: BTreeSet<(Now, u32)>,
    /// The redelivery queue.
    again: SlabList<TURN>,
    redeliveries_len: usize,
    /// The entries whose delivery or timer is not yet recorded in the log, oldest first.
    news: SlabList<NEWS>,
    unrecorded_len: usize,
    redelivered: usize,
    /// The high-water mark of pending messages since the set was last empty.
    most: usize,
}

const ORDER: usize = 0;
const TURN: usize = 1;
const NEWS: usize = 2;

/// The memory used by an entry, including its share of the hash table and of `delays`. A fresh
/// message is charged the same, because a timeout can promote all of them to entries.
const UNACKED_BYTES: usize = 136;

/// Memory is accounted in chunks of this many messages, as the slab allocates it.
const CHUNK: usize = 128;

/// The number of backoff steps that get their own list. Later deliveries get individual deadlines.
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
    /// Returns the ack deadline, or `None` if no client is processing the message.
    pub(super) fn ack_deadline(&self, waits: &AckWaits) -> Option<Now> {
        matches!(self.awaiting, Awaiting::FirstAck | Awaiting::Ack(_))
            .then(|| deadline(self, waits))
    }

    /// Returns the time since the delivery, or since the latest in-progress ack.
    pub(super) fn held_for(&self, now: Now) -> Duration {
        match self.wait {
            Wait::Since(since) => duration(nanos(now).saturating_sub(since)),
            Wait::Until(_) => Duration::ZERO,
        }
    }
}

impl AckWaits {
    /// Returns the ack wait after delivery number `deliveries`. `None` means no timeout.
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

    /// Returns the approximate memory usage, not counting a small initial allocation.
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

    /// Returns the extra cost of a delivery, in meter steps, while the ring has to evict entries.
    #[inline]
    pub(super) fn price_of_growth(&self) -> usize {
        if self.ring.is_crowded(1) {
            price::OPERATION + self.slots.price_of_growth()
        } else {
            0
        }
    }

    /// Returns the number of messages that were delivered more than once.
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

    /// Returns the lowest consumer sequence of any pending message's first delivery.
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

    /// Iterates over all messages in stream order.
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

    /// Records the first deliveries of `count` messages with consecutive stream and consumer
    /// sequences. They must come after all pending messages. This is cheap even for a single
    /// message.
    #[inline]
    pub(super) fn delivered_range(
        &mut self,
        first: Sequence,
        consumer_sequence: u64,
        count: u64,
        now: Now,
    ) {
        let count = usize::try_from(count).expect("the length of a batch fits in a usize");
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

    /// Records a delivery.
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
        self.mark_unrecorded(slot);
        self.await_ack(slot, nanos(now), waits);
    }

    /// Adds a message restored from the log. Call this in stream order, and then call
    /// [`Pending::rebuild_ack_queues`]. `may_be_out_of_order` means that the consumer sequences
    /// need not ascend.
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

    /// Puts the messages that await an ack into the lists of their backoff steps, oldest first.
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

    /// Removes a message, and returns its entry.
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
            RingEntryState::Fresh => Unacked::fresh(place, self.ring.is_noted(at)),
            RingEntryState::Moved(slot) => self.remove_entry(slot),
            RingEntryState::Gone => return None,
        };
        self.vacate(at, None);
        Some(entry)
    }

    /// Returns the message at the head of the redelivery queue.
    pub(super) fn next_redelivery(&self) -> Option<&Unacked> {
        self.entries.get(self.again.first()?)
    }

    pub(super) fn has_redeliveries(&self) -> bool {
        self.again.first().is_some()
    }

    /// Returns the length of the redelivery queue.
    pub(super) fn redeliveries_len(&self) -> usize {
        self.redeliveries_len
    }

    /// Appends a message to the redelivery queue, unless it is already queued.
    pub(super) fn queue_redelivery(&mut self, sequence: Sequence) {
        let slot = self.entry_of(sequence);
        if let Some(slot) = slot.filter(|slot| self.entries[*slot].awaiting != Awaiting::Delivery) {
            self.await_delivery(slot);
        }
    }

    /// Queues the first `max` messages for redelivery, in stream order.
    pub(super) fn deliver_first_again(&mut self, max: usize) {
        let first: Vec<_> = self.iter().take(max).map(|entry| entry.sequence).collect();
        for sequence in first {
            let slot = self.entry_of(sequence).expect("the message was just listed as pending");
            self.await_delivery(slot);
        }
    }

    /// Schedules a message for redelivery at `until`.
    pub(super) fn delay(&mut self, sequence: Sequence, until: Now) {
        if let Some(slot) = self.entry_of(sequence) {
            self.leave(slot);
            self.mark_unrecorded(slot);
            self.wait_until(slot, nanos(until));
        }
    }

    /// Turns each message in the redelivery queue into a delay that has already expired, because
    /// progress records cannot represent that queue.
    pub(super) fn convert_redeliveries_to_delays(&mut self, now: Now) {
        while let Some(sequence) = self.next_redelivery().map(|entry| entry.sequence) {
            self.delay(sequence, now);
        }
    }

    /// Restarts the ack wait of a message that its client is still processing. A message that is
    /// already queued for redelivery stays queued. Returns whether anything changed.
    pub(super) fn progress(&mut self, sequence: Sequence, now: Now, waits: &AckWaits) -> bool {
        let slot = self.entry_of(sequence);
        let slot = slot.filter(|slot| self.entries[*slot].awaiting != Awaiting::Delivery);
        if let Some(slot) = slot {
            self.leave(slot);
            self.mark_unrecorded(slot);
            self.await_ack(slot, nanos(now), waits);
        }
        slot.is_some()
    }

    /// Undoes a delivery that did not reach its client. It is not counted, and the message is
    /// appended to the redelivery queue.
    pub(super) fn undelivered(&mut self, sequence: Sequence) {
        if let Some(slot) = self.entry_of(sequence) {
            let deliveries = &mut self.entries[slot].deliveries;
            self.redelivered -= usize::from(*deliveries == 2);
            *deliveries = deliveries.saturating_sub(1);
            self.mark_unrecorded(slot);
            self.queue_redelivery(sequence);
        }
    }

    /// Adds up to about `max` messages whose ack wait or delay has expired to `due`, in stream
    /// order.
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

    /// Returns when the next ack wait or delay expires.
    pub(super) fn next_due(&self, waits: &AckWaits) -> Now {
        let lists = self.acks.iter().chain([&self.first_acks]);
        let firsts = lists.filter_map(SlabList::first);
        let deadlines = firsts.map(|slot| deadline(&self.entries[slot], waits));
        let fresh = self.ring.places().front();
        let deadlines = deadlines.chain(fresh.map(|place| first_deadline(place.since, waits)));
        let delay = self.delays.first().map(|(until, _)| *until);
        deadlines.chain(delay).min().unwrap_or(Now::NEVER)
    }

    /// Returns when the last finite ack wait or delay expires.
    pub(super) fn last_due(&self, waits: &AckWaits) -> Option<Now> {
        let lists = self.acks.iter().chain([&self.first_acks]);
        let lasts = lists.filter_map(SlabList::last);
        let deadlines = lasts.map(|slot| deadline(&self.entries[slot], waits));
        let fresh = self.ring.last_fresh();
        let deadlines = deadlines.chain(fresh.map(|place| first_deadline(place.since, waits)));
        let delay = self.delays.last().map(|(until, _)| *until);
        deadlines.chain(delay).filter(|end| *end < Now::NEVER).max()
    }

    /// Returns the number of messages whose delivery or timer is not yet recorded in the log.
    pub(super) fn unrecorded_len(&self) -> usize {
        self.unrecorded_len + self.ring.news()
    }

    /// Passes each unrecorded message to `record`, and marks it as recorded.
    pub(super) fn take_unrecorded(&mut self, mut note: impl FnMut(&Unacked)) {
        while let Some(slot) = self.news.first() {
            note(&self.entries[slot]);
            self.entries[slot].is_known = true;
            self.set_noted(slot);
        }
        for place in self.ring.take_unrecorded() {
            note(&Unacked::fresh(place, false));
        }
    }

    fn mark_unrecorded(&mut self, slot: u32) {
        if std::mem::replace(&mut self.entries[slot].is_noted, false) {
            self.news.push(&mut self.entries, slot);
            self.unrecorded_len += 1;
        }
    }

    fn set_noted(&mut self, slot: u32) {
        if !std::mem::replace(&mut self.entries[slot].is_noted, true) {
            self.news.remove(&mut self.entries, slot);
            self.unrecorded_len -= 1;
        }
    }

    /// Adds the oldest expired messages of the first backoff step to `due`.
    fn first_due(&self, now: Now, waits: &AckWaits, max: usize, due: &mut Vec<Sequence>) {
        let is_over = |since| first_deadline(since, waits) <= now;
        let listed = |list: &SlabList<TURN>| {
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

    /// Returns the message at ring index `at`, unless it is gone.
    #[inline]
    fn in_ring(&self, at: usize) -> Option<Unacked> {
        let place = &self.ring.places()[at];
        match place.holds() {
            RingEntryState::Fresh => Some(Unacked::fresh(place, self.ring.is_noted(at))),
            RingEntryState::Moved(slot) => Some(self.entries[slot]),
            RingEntryState::Gone => None,
        }
    }

    /// Returns the slot of a message, promoting it to an entry if it is fresh.
    fn entry_of(&mut self, sequence: Sequence) -> Option<u32> {
        if let Some(slot) = self.late.slot(sequence) {
            return Some(slot);
        } else if !self.ring.covers(sequence) {
            return self.slot(sequence);
        }
        let at = self.ring.find(sequence)?;
        match self.ring.places()[at].holds() {
            RingEntryState::Fresh => Some(self.move_to_entry(at, Awaiting::Delay)),
            RingEntryState::Moved(slot) => Some(slot),
            RingEntryState::Gone => None,
        }
    }

    /// Promotes a fresh message to an entry, without adding it to a wait queue. `queue` only sets
    /// the entry's tag. With [`WaitQueue::Delay`], the entry counts as being in no queue, and the
    /// caller must add it to one.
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
            self.mark_unrecorded(slot);
        }
        self.vacate(at, Some(slot));
        slot
    }

    /// Marks a ring position as promoted to `slot` or, with `None`, as removed. Then trims the
    /// front of the ring.
    #[inline]
    fn vacate(&mut self, at: usize, slot: Option<u32>) {
        self.ring.vacate(at, slot);
        if at == 0 {
            (self.ring).trim(|slot| self.order.push(&mut self.entries, slot));
        }
    }

    /// Evicts the oldest messages of a crowded ring to entries, two for each message added.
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

    /// Updates the high-water mark before `count` messages are added.
    #[inline]
    fn count_new(&mut self, count: usize) {
        self.most = match self.len() {
            0 => count,
            len => self.most.max(len + count),
        };
    }

    /// Adds an entry for a message that is not in the ring. The entry is in no wait queue.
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

    /// Adds an entry to the ack queue of its backoff step, with an ack wait that starts at `since`.
    fn await_ack(&mut self, slot: u32, since: i64, waits: &AckWaits) {
        let entry = &mut self.entries[slot];
        // Each list stays sorted by deadline, because all its messages have the same ack wait.
        let steps = waits.steps.len().max(1);
        let last = u32::try_from(steps - 1).unwrap_or(u32::MAX);
        let step = entry.deliveries.saturating_sub(1).min(last);
        match u8::try_from(step) {
            Ok(number) if step < STEPS_MAX => {
                entry.wait = Wait::Since(since);
                entry.awaiting = Awaiting::Ack(number);
                let index = usize::from(number);
                if self.acks.len() <= index {
                    self.acks.resize_with(index + 1, SlabList::default);
                }
                self.acks[index].push(&mut self.entries, slot);
            }
            _ => {
                let until = end_of(since, waits.after(entry.deliveries));
                self.wait_until(slot, until);
            }
        }
    }

    /// Moves a message to the back of the redelivery queue.
    fn await_delivery(&mut self, slot: u32) {
        self.leave(slot);
        self.entries[slot].awaiting = Awaiting::Delivery;
        self.again.push(&mut self.entries, slot);
        self.redeliveries_len += 1;
    }

    fn wait_until(&mut self, slot: u32, until: i64) {
        let entry = &mut self.entries[slot];
        entry.awaiting = Awaiting::Delay;
        entry.wait = Wait::Until(until);
        self.delays.insert((point(until), slot));
    }

    /// Removes a message from its wait queue.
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
                self.redeliveries_len -= 1;
            }
        }
    }

    /// Returns the slot of a message that precedes the ring.
    #[inline]
    fn slot(&self, sequence: Sequence) -> Option<u32> {
        let is_it = |slot: u32| self.entries[slot].sequence == sequence;
        // Most acks arrive in order.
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
            redeliveries_len,
            news,
            unrecorded_len,
            redelivered,
            // No invariants are checked for these.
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
        assert_eq!(again.iter(entries).count(), *redeliveries_len);
        assert_eq!(news.iter(entries).count(), *unrecorded_len);
        assert_eq!(
            entries.iter().filter(|(_, it)| it.deliveries > 1).count(),
            *redelivered
        );
    }
}

/// Returns an entry's ack deadline.
fn deadline(entry: &Unacked, waits: &AckWaits) -> Now {
    match (entry.awaiting, entry.wait) {
        (Awaiting::Ack(step), Wait::Since(since)) => {
            point(end_of(since, waits.after(u32::from(step) + 1)))
        }
        (Awaiting::FirstAck, Wait::Since(since)) => first_deadline(since, waits),
        _ => Now::NEVER,
    }
}

/// Returns the ack deadline of a first delivery.
fn first_deadline(since: i64, waits: &AckWaits) -> Now {
    point(end_of(since, waits.after(1)))
}

fn end_of(since: i64, wait: Option<Duration>) -> i64 {
    let wait = wait.and_then(|wait| i64::try_from(wait.as_nanos()).ok());
    wait.map_or(i64::MAX, |wait| since.saturating_add(wait))
}

/// Converts a time on the shard's clock to the representation in [`Wait`].
pub(super) fn nanos(now: Now) -> i64 {
    i64::try_from(now.nanos()).unwrap_or(i64::MAX)
}

/// The inverse of `nanos`. A negative time maps to the start of the clock, so it has expired.
fn point(nanos: i64) -> Now {
    match nanos {
        i64::MAX => Now::NEVER,
        _ => Now::from_duration(duration(nanos)),
    }
}

fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}
