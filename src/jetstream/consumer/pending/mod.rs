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

mod entry;
mod late;
mod ring;

pub(super) use entry::{AckWaits, Timer, Unacked, nanos};

use super::linked_list::SlabList;
use entry::{ORDER_LIST, QUEUE_LIST, UNRECORDED_LIST, WaitQueue, expiry_nanos, from_nanos};
use late::OutOfOrder;
use ring::{Ring, RingEntryState};
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_log::Sequence;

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

/// The memory used by an entry, including its share of the hash table and of `delays`. A fresh
/// message is charged the same, because a timeout can promote all of them to entries.
const UNACKED_BYTES: usize = 136;

/// Memory is accounted in chunks of this many messages, as the slab allocates it.
const CHUNK_LEN: usize = 128;

/// The number of backoff steps that get their own list. Later deliveries get individual deadlines.
const MAX_BACKOFF_LISTS: u32 = 32;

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
        let out_of_order = self.out_of_order_entries().next();
        let heads = [self.first_in_order(), out_of_order].into_iter().flatten();
        heads.min_by_key(|entry| entry.sequence)
    }

    fn out_of_order_entries(&self) -> impl Iterator<Item = Unacked> {
        self.out_of_order.slots().map(|slot| self.entries[slot])
    }

    /// Returns the lowest consumer sequence of any pending message's first delivery.
    pub(super) fn first_consumer_sequence(&self) -> Option<u64> {
        let in_order = self.first_in_order().map(|entry| entry.consumer_sequence);
        let heads = [in_order, self.out_of_order.first_consumer_sequence()];
        heads.into_iter().flatten().min()
    }

    #[inline]
    fn first_in_order(&self) -> Option<Unacked> {
        if let Some(slot) = self.order.first() {
            return Some(self.entries[slot]);
        }
        let front = self.ring.entries().front()?;
        Some(Unacked::fresh(front, self.ring.is_recorded(0)))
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
        let mut out_of_order = self.out_of_order_entries().peekable();

        // Merge the two sorted sequences.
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
            self.last_before_ring() < Some(first),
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
        let last = match self.ring.entries().back() {
            Some(ring_entry) => Some(ring_entry.sequence),
            None => self.last_before_ring(),
        };
        if deliveries == 1 && last < Some(sequence) && self.out_of_order.slot(sequence).is_none() {
            return self.record_delivery_range(sequence, consumer_sequence, 1, now);
        }

        // A redelivery, or the first delivery of a deferred message, needs a full entry.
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
        let mut timers = Vec::new();
        for (slot, entry) in self.entries.iter() {
            if let Timer::Since(since) = entry.timer
                && !entry.is_due()
            {
                timers.push((since, slot));
            }
        }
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
        }
        if !self.ring.covers(sequence) {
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
        if let Some(slot) = self.promote(sequence)
            && !self.entries[slot].is_due()
        {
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
        if let Some(slot) = self.promote(sequence)
            && !self.entries[slot].is_due()
        {
            self.dequeue(slot);
            self.mark_unrecorded(slot);
            self.await_ack(slot, nanos(now), waits);
            return true;
        }
        false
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
            let expired = self.expired_in(ack_queue, now, waits);
            let remaining = max.saturating_sub(due.len());
            due.extend(expired.take(remaining).map(|entry| entry.sequence));
        }

        let delays = self.delays.range(..=(now, u32::MAX));
        let remaining = max.saturating_sub(due.len());
        for (_, slot) in delays.take(remaining) {
            due.push(self.entries[*slot].sequence);
        }
        due.sort_unstable();
    }

    /// Iterates over the entries of an ack queue whose ack wait has expired, oldest first.
    fn expired_in(
        &self,
        queue: &SlabList<QUEUE_LIST>,
        now: MonoTime,
        waits: &AckWaits,
    ) -> impl Iterator<Item = &Unacked> {
        let entries = queue.iter(&self.entries).map(|slot| &self.entries[slot]);
        entries.take_while(move |entry| entry.deadline(waits) <= now)
    }

    /// Returns when the next ack wait or delay expires.
    pub(super) fn next_due(&self, waits: &AckWaits) -> MonoTime {
        let lists = self.ack_queues.iter().chain([&self.evicted]);
        let heads = lists.filter_map(SlabList::first);
        let listed = heads.map(|slot| self.entries[slot].deadline(waits));
        let first_fresh = self.ring.entries().front();
        let fresh = first_fresh.map(|entry| waits.first_deadline(entry.delivered_at));
        let delay = self.delays.first().map(|(until, _)| *until);

        let deadlines = listed.chain(fresh).chain(delay);
        deadlines.min().unwrap_or(MonoTime::NEVER)
    }

    /// Returns when the last finite ack wait or delay expires.
    pub(super) fn last_due(&self, waits: &AckWaits) -> Option<MonoTime> {
        let lists = self.ack_queues.iter().chain([&self.evicted]);
        let tails = lists.filter_map(SlabList::last);
        let listed = tails.map(|slot| self.entries[slot].deadline(waits));
        let last_fresh = self.ring.last_fresh();
        let fresh = last_fresh.map(|entry| waits.first_deadline(entry.delivered_at));
        let delay = self.delays.last().map(|(until, _)| *until);

        let deadlines = listed.chain(fresh).chain(delay);
        deadlines.filter(|end| *end < MonoTime::NEVER).max()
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
        if self.entries[slot].is_recorded {
            self.entries[slot].is_recorded = false;
            self.unrecorded.push(&mut self.entries, slot);
            self.unrecorded_len += 1;
        }
    }

    fn mark_recorded(&mut self, slot: u32) {
        if !self.entries[slot].is_recorded {
            self.entries[slot].is_recorded = true;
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
        let remaining = max.saturating_sub(due.len());
        let timer_of = |entry: &Unacked| (entry.timer, entry.sequence);

        // The evicted messages are older than the fresh ones, so the two form one sorted run.
        let evicted = self.expired_in(&self.evicted, now, waits).map(timer_of);
        let fresh = (self.ring.entries().iter())
            .take_while(|entry| waits.first_deadline(entry.delivered_at) <= now)
            .filter(|entry| entry.is_fresh())
            .map(|entry| (Timer::Since(entry.delivered_at), entry.sequence));
        let mut expired: Vec<_> = evicted.chain(fresh).take(remaining).collect();

        // The first step's queue is a second run. Keep the oldest messages of both.
        if let Some(queue) = self.ack_queues.first() {
            let queued = self.expired_in(queue, now, waits).map(timer_of);
            expired.extend(queued.take(remaining));
        }
        expired.sort_by_key(|(timer, _)| *timer);
        expired.truncate(remaining);
        due.extend(expired.into_iter().map(|(_, sequence)| sequence));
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
        }
        if !self.ring.covers(sequence) {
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
        let mut entry = fresh;
        entry.queue = queue;
        entry.is_recorded = true;
        let slot = self.entries.insert(entry);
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
            self.ring
                .trim(|slot| self.order.push(&mut self.entries, slot));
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
        debug_assert!(
            self.last_before_ring() < Some(sequence),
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
        self.entries
            .insert(Unacked::new(sequence, consumer_sequence))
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

        if step >= MAX_BACKOFF_LISTS {
            let until = expiry_nanos(since, waits.after_delivery(entry.deliveries));
            return self.wait_until(slot, until);
        }

        let step = u8::try_from(step).expect("there are fewer than 256 lists");
        entry.timer = Timer::Since(since);
        entry.queue = WaitQueue::Ack(step);
        let index = usize::from(step);
        if self.ack_queues.len() <= index {
            self.ack_queues.resize_with(index + 1, SlabList::default);
        }
        self.ack_queues[index].push(&mut self.entries, slot);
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

    /// Returns the last message that precedes the ring.
    #[inline]
    fn last_before_ring(&self) -> Option<Sequence> {
        Some(self.entries[self.order.last()?].sequence)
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
            entries,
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

        let lists = ack_queues.iter().chain([evicted, redeliveries]);
        let listed = lists.map(|list| list.iter(entries).count()).sum::<usize>();
        assert_eq!(
            listed + delays.len(),
            entries.len(),
            "each message waits in one place"
        );
        assert_eq!(redeliveries.iter(entries).count(), *redeliveries_len);
        assert_eq!(unrecorded.iter(entries).count(), *unrecorded_len);
        let redelivered_entries = entries.iter().filter(|(_, entry)| entry.deliveries > 1);
        assert_eq!(redelivered_entries.count(), *redelivered);
    }
}
