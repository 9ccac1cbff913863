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
use late::OutOfOrder;
use ring::{Ring, RingEntry, RingEntryState};
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_log::Sequence;

/// A delivered message that is not yet acked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unacked {
    pub(super) sequence: Sequence,
    /// The consumer sequence of the first delivery.
    pub(super) consumer_sequence: u64,
    pub(super) deliveries: u32,
    queue: WaitQueue,
    /// Whether any delivery of this message is recorded in the log.
    pub(super) was_ever_recorded: bool,
    /// Whether the latest delivery and the current timer are recorded in the log.
    is_recorded: bool,
    pub(super) timer: Timer,
    order_links: Links,
    queue_links: Links,
    unrecorded_links: Links,
}

impl Unacked {
    /// Builds the entry for a fresh ring position. `is_recorded` says whether its delivery is
    /// recorded in the log.
    #[inline]
    fn fresh(ring_entry: &RingEntry, is_recorded: bool) -> Unacked {
        Unacked {
            sequence: ring_entry.sequence,
            consumer_sequence: ring_entry.consumer_sequence,
            deliveries: 1,
            queue: WaitQueue::FirstAck,
            was_ever_recorded: is_recorded,
            is_recorded,
            timer: Timer::Since(ring_entry.delivered_at),
            order_links: Links::UNLINKED,
            queue_links: Links::UNLINKED,
            unrecorded_links: Links::UNLINKED,
        }
    }

    /// Whether the message is queued for redelivery.
    pub(super) fn is_due(&self) -> bool {
        self.queue == WaitQueue::Redelivery
    }
}

/// A message's redelivery timer, in nanoseconds on the shard's clock. Times before the server
/// started are negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The time of the delivery, or of the latest in-progress ack.
    Since(i64),
    /// The end of the delay.
    Until(i64),
}

/// What a pending message is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitQueue {
    /// The ack of its first delivery, after being evicted from the ring.
    FirstAck,
    /// Its ack. Holds the index of the backoff step.
    Ack(u8),
    /// The end of a delay. An entry that is temporarily in no queue also has this value.
    Delay,
    /// Redelivery, which needs a pull request or capacity at the push receiver.
    Redelivery,
}

/// A consumer's ack timeouts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AckWaits {
    /// The ack wait. Zero means no timeout.
    pub(super) ack_wait: Duration,
    /// The backoff, indexed by delivery count. The last step applies to all further deliveries. If
    /// empty, `ack_wait` applies.
    pub(super) backoff: Vec<Duration>,
}

/// All unacknowledged messages of a consumer.
#[derive(Debug, Default)]
pub(super) struct Pending {
    ring: Ring,
    entries: Slab<Unacked>,
    slots: KeyTable,
    hasher: KeyedHasher,
    /// The entries that precede the ring, in stream order.
    order: SlabList<ORDER_LIST>,
    out_of_order: OutOfOrder,
    /// The entries evicted from a crowded ring, oldest first. None is newer than a fresh message.
    evicted: SlabList<QUEUE_LIST>,
    /// The entries awaiting an ack: one list per backoff step, oldest delivery first.
    ack_queues: Vec<SlabList<QUEUE_LIST>>,
    delays: BTreeSet<(MonoTime, u32)>,
    /// The redelivery queue.
    redeliveries: SlabList<QUEUE_LIST>,
    redeliveries_len: usize,
    /// The entries whose delivery or timer is not yet recorded in the log, oldest first.
    unrecorded: SlabList<UNRECORDED_LIST>,
    unrecorded_len: usize,
    redelivered: usize,
    /// The high-water mark of pending messages since the set was last empty.
    high_water_mark: usize,
}

const ORDER_LIST: usize = 0;
const QUEUE_LIST: usize = 1;
const UNRECORDED_LIST: usize = 2;

/// The memory used by an entry, including its share of the hash table and of `delays`. A fresh
/// message is charged the same, because a timeout can promote all of them to entries.
const UNACKED_BYTES: usize = 136;

/// Memory is accounted in chunks of this many messages, as the slab allocates it.
const CHUNK_LEN: usize = 128;

/// The number of backoff steps that get their own list. Later deliveries get individual deadlines.
const MAX_BACKOFF_LISTS: u32 = 32;

impl Linked<ORDER_LIST> for Unacked {
    fn links(&self) -> &Links {
        &self.order_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.order_links
    }
}

impl Linked<QUEUE_LIST> for Unacked {
    fn links(&self) -> &Links {
        &self.queue_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.queue_links
    }
}

impl Linked<UNRECORDED_LIST> for Unacked {
    fn links(&self) -> &Links {
        &self.unrecorded_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.unrecorded_links
    }
}

impl Unacked {
    /// Returns the ack deadline, or `None` if no client is processing the message.
    pub(super) fn ack_deadline(&self, waits: &AckWaits) -> Option<MonoTime> {
        matches!(self.queue, WaitQueue::FirstAck | WaitQueue::Ack(_)).then(|| deadline(self, waits))
    }

    /// Returns the time since the delivery, or since the latest in-progress ack.
    pub(super) fn time_in_flight(&self, now: MonoTime) -> Duration {
        match self.timer {
            Timer::Since(since) => duration(nanos(now).saturating_sub(since)),
            Timer::Until(_) => Duration::ZERO,
        }
    }
}

impl AckWaits {
    /// Returns the ack wait after delivery number `deliveries`. `None` means no timeout.
    pub(super) fn after_delivery(&self, deliveries: u32) -> Option<Duration> {
        if self.ack_wait.is_zero() {
            return None;
        }
        let step = deliveries.saturating_sub(1) as usize;
        let wait = self.backoff.get(step).or_else(|| self.backoff.last());
        Some(wait.copied().unwrap_or(self.ack_wait))
    }
}

impl Pending {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.ring.fresh_count()
    }

    /// Returns the approximate memory usage, not counting a small initial allocation.
    pub(super) fn bytes(&self) -> usize {
        let extra_capacity = self.entries.extra_capacity();
        let allocated =
            extra_capacity + self.entries.len().min(CHUNK_LEN) + self.ring.entries().len();
        let counted = allocated.min(self.high_water_mark).saturating_sub(1) / CHUNK_LEN * CHUNK_LEN;
        (counted * UNACKED_BYTES).max(extra_capacity * UNACKED_BYTES + self.ring.extra_bytes())
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the extra cost of a delivery, in meter steps, while the ring has to evict entries.
    #[inline]
    pub(super) fn growth_cost(&self) -> usize {
        if self.ring.is_crowded(1) {
            cost::OPERATION + self.slots.growth_cost()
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
        if self.out_of_order.is_empty() {
            self.first_in_order()
        } else {
            self.first_with_out_of_order()
        }
    }

    #[inline(never)]
    fn first_with_out_of_order(&self) -> Option<Unacked> {
        let out_of_order = self
            .out_of_order
            .slots()
            .next()
            .map(|slot| self.entries[slot]);
        let heads = [self.first_in_order(), out_of_order].into_iter().flatten();
        heads.min_by_key(|entry| entry.sequence)
    }

    /// Returns the lowest consumer sequence of any pending message's first delivery.
    pub(super) fn first_consumer_sequence(&self) -> Option<u64> {
        let in_order = self.first_in_order().map(|entry| entry.consumer_sequence);
        let heads = [in_order, self.out_of_order.first_consumer_sequence()];
        heads.into_iter().flatten().min()
    }

    #[inline]
    fn first_in_order(&self) -> Option<Unacked> {
        match self.order.first() {
            Some(slot) => Some(self.entries[slot]),
            None => Some(Unacked::fresh(
                self.ring.entries().front()?,
                self.ring.is_recorded(0),
            )),
        }
    }

    #[inline]
    pub(super) fn get(&self, sequence: Sequence) -> Option<Unacked> {
        if let Some(slot) = self.out_of_order.slot(sequence) {
            return Some(self.entries[slot]);
        }
        if self.ring.covers(sequence) {
            self.get_in_ring(self.ring.find(sequence)?)
        } else {
            Some(self.entries[self.slot_before_ring(sequence)?])
        }
    }

    /// Iterates over all messages in stream order.
    pub(super) fn iter(&self) -> impl Iterator<Item = Unacked> {
        let before_ring = (self.order.iter(&self.entries)).map(|slot| self.entries[slot]);
        let in_ring = (0..self.ring.entries().len()).filter_map(|index| self.get_in_ring(index));
        let mut in_order = before_ring.chain(in_ring).peekable();
        let mut out_of_order = self
            .out_of_order
            .slots()
            .map(|slot| self.entries[slot])
            .peekable();
        std::iter::from_fn(move || {
            let bound = out_of_order
                .peek()
                .map_or(Sequence::MAX, |entry| entry.sequence);
            (in_order.next_if(|entry| entry.sequence < bound)).or_else(|| out_of_order.next())
        })
    }

    /// Records the first deliveries of `count` messages with consecutive stream and consumer
    /// sequences. They must come after all pending messages. This is cheap even for a single
    /// message.
    #[inline]
    pub(super) fn record_delivery_range(
        &mut self,
        first: Sequence,
        consumer_sequence: u64,
        count: u64,
        now: MonoTime,
    ) {
        let count = usize::try_from(count).expect("the length of a batch fits in a usize");
        if self.ring.is_crowded(count) {
            self.evict_for(count);
        }
        debug_assert!(
            self.order.last().map(|last| self.entries[last].sequence) < Some(first),
            "first deliveries are in stream order"
        );
        self.update_high_water_mark(count);
        self.ring.push(first, consumer_sequence, count, nanos(now));
    }

    /// Records a delivery.
    pub(super) fn record_delivery(
        &mut self,
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u32,
        now: MonoTime,
        waits: &AckWaits,
    ) {
        let last = self.ring.entries().back().map(|last| last.sequence);
        let last = last.or_else(|| Some(self.entries[self.order.last()?].sequence));
        if deliveries == 1 && last < Some(sequence) && self.out_of_order.slot(sequence).is_none() {
            return self.record_delivery_range(sequence, consumer_sequence, 1, now);
        }
        let slot = match self.promote(sequence) {
            Some(slot) => {
                self.dequeue(slot);
                slot
            }
            None if last > Some(sequence) => self.insert_out_of_order(sequence, consumer_sequence),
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
        wait: Timer,
        may_be_out_of_order: bool,
    ) {
        let slot = if may_be_out_of_order {
            self.insert_out_of_order(sequence, consumer_sequence)
        } else {
            self.insert(sequence, consumer_sequence)
        };
        self.redelivered += usize::from(deliveries > 1);
        let entry = &mut self.entries[slot];
        entry.deliveries = deliveries;
        entry.timer = wait;
        entry.was_ever_recorded = true;
        if let Timer::Until(until) = wait {
            self.wait_until(slot, until);
        }
    }

    /// Puts the messages that await an ack into the lists of their backoff steps, oldest first.
    pub(super) fn rebuild_ack_queues(&mut self, waits: &AckWaits) {
        let timers = |(slot, entry): (u32, &Unacked)| match entry.timer {
            Timer::Since(since) if !entry.is_due() => Some((since, slot)),
            _ => None,
        };
        let mut timers: Vec<_> = self.entries.iter().filter_map(timers).collect();
        timers.sort_unstable();
        for (since, slot) in timers {
            self.dequeue(slot);
            self.await_ack(slot, since, waits);
        }
    }

    /// Removes a message, and returns its entry.
    #[inline]
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<Unacked> {
        if let Some(slot) = self.out_of_order.slot(sequence) {
            let entry = self.remove_entry(slot);
            self.out_of_order
                .remove(sequence, entry.consumer_sequence, slot);
            return Some(entry);
        } else if !self.ring.covers(sequence) {
            return self.remove_before_ring(sequence);
        }
        let index = self.ring.find(sequence)?;
        let ring_entry = &self.ring.entries()[index];
        let entry = match ring_entry.state() {
            RingEntryState::Fresh => Unacked::fresh(ring_entry, self.ring.is_recorded(index)),
            RingEntryState::Promoted(slot) => self.remove_entry(slot),
            RingEntryState::Removed => return None,
        };
        self.vacate(index, None);
        Some(entry)
    }

    /// Returns the message at the head of the redelivery queue.
    pub(super) fn next_redelivery(&self) -> Option<&Unacked> {
        self.entries.get(self.redeliveries.first()?)
    }

    pub(super) fn has_redeliveries(&self) -> bool {
        self.redeliveries.first().is_some()
    }

    /// Returns the length of the redelivery queue.
    pub(super) fn redeliveries_len(&self) -> usize {
        self.redeliveries_len
    }

    /// Appends a message to the redelivery queue, unless it is already queued.
    pub(super) fn queue_redelivery(&mut self, sequence: Sequence) {
        let slot = self.promote(sequence);
        if let Some(slot) = slot.filter(|slot| self.entries[*slot].queue != WaitQueue::Redelivery) {
            self.enqueue_redelivery(slot);
        }
    }

    /// Queues the first `max` messages for redelivery, in stream order.
    pub(super) fn redeliver_first(&mut self, max: usize) {
        let first: Vec<_> = self.iter().take(max).map(|entry| entry.sequence).collect();
        for sequence in first {
            let slot = self
                .promote(sequence)
                .expect("the message was just listed as pending");
            self.enqueue_redelivery(slot);
        }
    }

    /// Schedules a message for redelivery at `until`.
    pub(super) fn delay(&mut self, sequence: Sequence, until: MonoTime) {
        if let Some(slot) = self.promote(sequence) {
            self.dequeue(slot);
            self.mark_unrecorded(slot);
            self.wait_until(slot, nanos(until));
        }
    }

    /// Turns each message in the redelivery queue into a delay that has already expired, because
    /// progress records cannot represent that queue.
    pub(super) fn convert_redeliveries_to_delays(&mut self, now: MonoTime) {
        while let Some(sequence) = self.next_redelivery().map(|entry| entry.sequence) {
            self.delay(sequence, now);
        }
    }

    /// Restarts the ack wait of a message that its client is still processing. A message that is
    /// already queued for redelivery stays queued. Returns whether anything changed.
    pub(super) fn renew_ack_wait(
        &mut self,
        sequence: Sequence,
        now: MonoTime,
        waits: &AckWaits,
    ) -> bool {
        let slot = self.promote(sequence);
        let slot = slot.filter(|slot| self.entries[*slot].queue != WaitQueue::Redelivery);
        if let Some(slot) = slot {
            self.dequeue(slot);
            self.mark_unrecorded(slot);
            self.await_ack(slot, nanos(now), waits);
        }
        slot.is_some()
    }

    /// Undoes a delivery that did not reach its client. It is not counted, and the message is
    /// appended to the redelivery queue.
    pub(super) fn undo_delivery(&mut self, sequence: Sequence) {
        if let Some(slot) = self.promote(sequence) {
            let deliveries = &mut self.entries[slot].deliveries;
            self.redelivered -= usize::from(*deliveries == 2);
            *deliveries = deliveries.saturating_sub(1);
            self.mark_unrecorded(slot);
            self.queue_redelivery(sequence);
        }
    }

    /// Adds up to about `max` messages whose ack wait or delay has expired to `due`, in stream
    /// order.
    pub(super) fn collect_due(
        &self,
        now: MonoTime,
        waits: &AckWaits,
        max: usize,
        due: &mut Vec<Sequence>,
    ) {
        self.collect_first_step_due(now, waits, max, due);
        for ack_queue in self.ack_queues.iter().skip(1) {
            let entries = ack_queue
                .iter(&self.entries)
                .map(|slot| &self.entries[slot]);
            let expired = entries.take_while(|entry| deadline(entry, waits) <= now);
            let remaining = max.saturating_sub(due.len());
            due.extend(expired.take(remaining).map(|entry| entry.sequence));
        }
        let delays = self.delays.range(..=(now, u32::MAX));
        let remaining = max.saturating_sub(due.len());
        due.extend(
            delays
                .take(remaining)
                .map(|(_, slot)| self.entries[*slot].sequence),
        );
        due.sort_unstable();
    }

    /// Returns when the next ack wait or delay expires.
    pub(super) fn next_due(&self, waits: &AckWaits) -> MonoTime {
        let lists = self.ack_queues.iter().chain([&self.evicted]);
        let heads = lists.filter_map(SlabList::first);
        let deadlines = heads.map(|slot| deadline(&self.entries[slot], waits));
        let fresh = self.ring.entries().front();
        let deadlines =
            deadlines.chain(fresh.map(|ring_entry| first_deadline(ring_entry.delivered_at, waits)));
        let delay = self.delays.first().map(|(until, _)| *until);
        deadlines.chain(delay).min().unwrap_or(MonoTime::NEVER)
    }

    /// Returns when the last finite ack wait or delay expires.
    pub(super) fn last_due(&self, waits: &AckWaits) -> Option<MonoTime> {
        let lists = self.ack_queues.iter().chain([&self.evicted]);
        let tails = lists.filter_map(SlabList::last);
        let deadlines = tails.map(|slot| deadline(&self.entries[slot], waits));
        let fresh = self.ring.last_fresh();
        let deadlines =
            deadlines.chain(fresh.map(|ring_entry| first_deadline(ring_entry.delivered_at, waits)));
        let delay = self.delays.last().map(|(until, _)| *until);
        deadlines
            .chain(delay)
            .filter(|end| *end < MonoTime::NEVER)
            .max()
    }

    /// Returns the number of messages whose delivery or timer is not yet recorded in the log.
    pub(super) fn unrecorded_len(&self) -> usize {
        self.unrecorded_len + self.ring.unrecorded_count()
    }

    /// Passes each unrecorded message to `record`, and marks it as recorded.
    pub(super) fn take_unrecorded(&mut self, mut record: impl FnMut(&Unacked)) {
        while let Some(slot) = self.unrecorded.first() {
            record(&self.entries[slot]);
            self.entries[slot].was_ever_recorded = true;
            self.mark_recorded(slot);
        }
        for ring_entry in self.ring.take_unrecorded() {
            record(&Unacked::fresh(ring_entry, false));
        }
    }

    fn mark_unrecorded(&mut self, slot: u32) {
        if std::mem::replace(&mut self.entries[slot].is_recorded, false) {
            self.unrecorded.push(&mut self.entries, slot);
            self.unrecorded_len += 1;
        }
    }

    fn mark_recorded(&mut self, slot: u32) {
        if !std::mem::replace(&mut self.entries[slot].is_recorded, true) {
            self.unrecorded.remove(&mut self.entries, slot);
            self.unrecorded_len -= 1;
        }
    }

    /// Adds the oldest expired messages of the first backoff step to `due`.
    fn collect_first_step_due(
        &self,
        now: MonoTime,
        waits: &AckWaits,
        max: usize,
        due: &mut Vec<Sequence>,
    ) {
        let is_expired = |since| first_deadline(since, waits) <= now;
        let expired_in = |list: &SlabList<QUEUE_LIST>| {
            let entries = list.iter(&self.entries).map(|slot| &self.entries[slot]);
            let expired = entries.take_while(|entry| deadline(entry, waits) <= now);
            expired.map(|entry| (entry.timer, entry.sequence))
        };
        let ring_entries = (self.ring.entries().iter())
            .take_while(|ring_entry| is_expired(ring_entry.delivered_at));
        let fresh = ring_entries.filter(|ring_entry| ring_entry.is_fresh());
        let fresh =
            fresh.map(|ring_entry| (Timer::Since(ring_entry.delivered_at), ring_entry.sequence));
        let remaining = max.saturating_sub(due.len());
        let mut expired: Vec<_> = expired_in(&self.evicted)
            .chain(fresh)
            .take(remaining)
            .collect();
        expired.extend(
            self.ack_queues
                .first()
                .into_iter()
                .flat_map(expired_in)
                .take(remaining),
        );
        expired.sort_by_key(|(wait, _)| *wait);
        due.extend(
            expired
                .into_iter()
                .take(remaining)
                .map(|(_, sequence)| sequence),
        );
    }

    /// Returns the message at ring index `index`, unless it is gone.
    #[inline]
    fn get_in_ring(&self, index: usize) -> Option<Unacked> {
        let ring_entry = &self.ring.entries()[index];
        match ring_entry.state() {
            RingEntryState::Fresh => Some(Unacked::fresh(ring_entry, self.ring.is_recorded(index))),
            RingEntryState::Promoted(slot) => Some(self.entries[slot]),
            RingEntryState::Removed => None,
        }
    }

    /// Returns the slot of a message, promoting it to an entry if it is fresh.
    fn promote(&mut self, sequence: Sequence) -> Option<u32> {
        if let Some(slot) = self.out_of_order.slot(sequence) {
            return Some(slot);
        } else if !self.ring.covers(sequence) {
            return self.slot_before_ring(sequence);
        }
        let index = self.ring.find(sequence)?;
        match self.ring.entries()[index].state() {
            RingEntryState::Fresh => Some(self.promote_at(index, WaitQueue::Delay)),
            RingEntryState::Promoted(slot) => Some(slot),
            RingEntryState::Removed => None,
        }
    }

    /// Promotes a fresh message to an entry, without adding it to a wait queue. `queue` only sets
    /// the entry's tag. With [`WaitQueue::Delay`], the entry counts as being in no queue, and the
    /// caller must add it to one.
    fn promote_at(&mut self, index: usize, queue: WaitQueue) -> u32 {
        let fresh = Unacked::fresh(&self.ring.entries()[index], self.ring.is_recorded(index));
        let slot = self.entries.insert(Unacked {
            queue,
            is_recorded: true,
            ..fresh
        });
        self.slots
            .insert(self.hasher.hash_one(fresh.sequence), slot);
        if !fresh.is_recorded {
            self.mark_unrecorded(slot);
        }
        self.vacate(index, Some(slot));
        slot
    }

    /// Marks a ring position as promoted to `slot` or, with `None`, as removed. Then trims the
    /// front of the ring.
    #[inline]
    fn vacate(&mut self, index: usize, slot: Option<u32>) {
        self.ring.vacate(index, slot);
        if index == 0 {
            (self.ring).trim(|slot| self.order.push(&mut self.entries, slot));
        }
    }

    /// Evicts the oldest messages of a crowded ring to entries, two for each message added.
    #[cold]
    fn evict_for(&mut self, added: usize) {
        for _ in 0..2 * added {
            if !self.ring.is_crowded(added) {
                break;
            }
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let slot = self.promote_at(0, WaitQueue::FirstAck);
        self.evicted.push(&mut self.entries, slot);
    }

    /// Updates the high-water mark before `count` messages are added.
    #[inline]
    fn update_high_water_mark(&mut self, count: usize) {
        self.high_water_mark = match self.len() {
            0 => count,
            len => self.high_water_mark.max(len + count),
        };
    }

    /// Adds an entry for a message that is not in the ring. The entry is in no wait queue.
    fn insert(&mut self, sequence: Sequence, consumer_sequence: u64) -> u32 {
        while self.ring.fresh_count() > 0 {
            self.evict_oldest();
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

    fn insert_out_of_order(&mut self, sequence: Sequence, consumer_sequence: u64) -> u32 {
        let slot = self.new_entry(sequence, consumer_sequence);
        self.out_of_order.insert(sequence, consumer_sequence, slot);
        slot
    }

    fn new_entry(&mut self, sequence: Sequence, consumer_sequence: u64) -> u32 {
        self.update_high_water_mark(1);
        self.entries.insert(Unacked {
            sequence,
            consumer_sequence,
            deliveries: 0,
            queue: WaitQueue::Delay,
            was_ever_recorded: false,
            is_recorded: true,
            timer: Timer::Since(0),
            order_links: Links::UNLINKED,
            queue_links: Links::UNLINKED,
            unrecorded_links: Links::UNLINKED,
        })
    }

    fn remove_before_ring(&mut self, sequence: Sequence) -> Option<Unacked> {
        let slot = self.slot_before_ring(sequence)?;
        self.order.remove(&mut self.entries, slot);
        Some(self.remove_entry(slot))
    }

    /// Frees an entry that is not in `order`.
    fn remove_entry(&mut self, slot: u32) -> Unacked {
        self.dequeue(slot);
        self.mark_recorded(slot);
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
        let steps = waits.backoff.len().max(1);
        let last_step = u32::try_from(steps - 1).unwrap_or(u32::MAX);
        let step = entry.deliveries.saturating_sub(1).min(last_step);
        match u8::try_from(step) {
            Ok(short_step) if step < MAX_BACKOFF_LISTS => {
                entry.timer = Timer::Since(since);
                entry.queue = WaitQueue::Ack(short_step);
                let index = usize::from(short_step);
                if self.ack_queues.len() <= index {
                    self.ack_queues.resize_with(index + 1, SlabList::default);
                }
                self.ack_queues[index].push(&mut self.entries, slot);
            }
            _ => {
                let until = expiry_nanos(since, waits.after_delivery(entry.deliveries));
                self.wait_until(slot, until);
            }
        }
    }

    /// Moves a message to the back of the redelivery queue.
    fn enqueue_redelivery(&mut self, slot: u32) {
        self.dequeue(slot);
        self.entries[slot].queue = WaitQueue::Redelivery;
        self.redeliveries.push(&mut self.entries, slot);
        self.redeliveries_len += 1;
    }

    fn wait_until(&mut self, slot: u32, until: i64) {
        let entry = &mut self.entries[slot];
        entry.queue = WaitQueue::Delay;
        entry.timer = Timer::Until(until);
        self.delays.insert((from_nanos(until), slot));
    }

    /// Removes a message from its wait queue.
    fn dequeue(&mut self, slot: u32) {
        let entry = &self.entries[slot];
        match entry.queue {
            WaitQueue::FirstAck => self.evicted.remove(&mut self.entries, slot),
            WaitQueue::Ack(step) => {
                self.ack_queues[usize::from(step)].remove(&mut self.entries, slot)
            }
            WaitQueue::Delay => {
                if let Timer::Until(until) = entry.timer {
                    self.delays.remove(&(from_nanos(until), slot));
                }
            }
            WaitQueue::Redelivery => {
                self.redeliveries.remove(&mut self.entries, slot);
                self.redeliveries_len -= 1;
            }
        }
    }

    /// Returns the slot of a message that precedes the ring.
    #[inline]
    fn slot_before_ring(&self, sequence: Sequence) -> Option<u32> {
        let is_match = |slot: u32| self.entries[slot].sequence == sequence;
        // Most acks arrive in order.
        let first = self.order.first()?;
        if is_match(first) {
            Some(first)
        } else {
            self.slots.find(self.hasher.hash_one(sequence), is_match)
        }
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            ring,
            entries: slab,
            evicted,
            ack_queues,
            delays,
            redeliveries,
            redeliveries_len,
            unrecorded,
            unrecorded_len,
            redelivered,
            // No invariants are checked for these.
            slots: _,
            hasher: _,
            order: _,
            out_of_order: _,
            high_water_mark: _,
        } = self;
        ring.check_invariants();
        assert!(
            self.iter().is_sorted_by(|a, b| a.sequence < b.sequence),
            "messages are in stream order"
        );
        assert_eq!(self.iter().count(), self.len());
        let entries = slab;
        let lists = ack_queues.iter().chain([evicted, redeliveries]);
        let listed = lists.map(|list| list.iter(entries).count()).sum::<usize>();
        assert_eq!(
            listed + delays.len(),
            entries.len(),
            "each message waits in one place"
        );
        assert_eq!(redeliveries.iter(entries).count(), *redeliveries_len);
        assert_eq!(unrecorded.iter(entries).count(), *unrecorded_len);
        assert_eq!(
            entries.iter().filter(|(_, it)| it.deliveries > 1).count(),
            *redelivered
        );
    }
}

/// Returns an entry's ack deadline.
fn deadline(entry: &Unacked, waits: &AckWaits) -> MonoTime {
    match (entry.queue, entry.timer) {
        (WaitQueue::Ack(step), Timer::Since(since)) => from_nanos(expiry_nanos(
            since,
            waits.after_delivery(u32::from(step) + 1),
        )),
        (WaitQueue::FirstAck, Timer::Since(since)) => first_deadline(since, waits),
        _ => MonoTime::NEVER,
    }
}

/// Returns the ack deadline of a first delivery.
fn first_deadline(since: i64, waits: &AckWaits) -> MonoTime {
    from_nanos(expiry_nanos(since, waits.after_delivery(1)))
}

fn expiry_nanos(since: i64, wait: Option<Duration>) -> i64 {
    let wait = wait.and_then(|wait| i64::try_from(wait.as_nanos()).ok());
    wait.map_or(i64::MAX, |wait| since.saturating_add(wait))
}

/// Converts a time on the shard's clock to the representation in [`Timer`].
pub(super) fn nanos(now: MonoTime) -> i64 {
    i64::try_from(now.nanos()).unwrap_or(i64::MAX)
}

/// The inverse of `nanos`. A negative time maps to the start of the clock, so it has expired.
fn from_nanos(nanos: i64) -> MonoTime {
    match nanos {
        i64::MAX => MonoTime::NEVER,
        _ => MonoTime::from_duration(duration(nanos)),
    }
}

fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}
