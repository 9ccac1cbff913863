//! The state of per-key ordering: which keys are busy, and which messages are *deferred* behind
//! them. *Hot path* of consumers with per-key ordering.
//!
//! A key is tracked while it has a message in flight or deferred messages. Its backlog holds their
//! number and the first few sequences. A message *lingers* if the stream removes it while a client
//! is still processing it. `search` finds the other sequences in the stream, and `saving` writes
//! the keys into the consumer's progress records.
//!
//! Invariants
//! - A key's deferred messages are all of its messages that match the filter, from the first
//!   deferred one up to the cursor. Within the last-per-subject range, they are listed individually
//!   instead.
//! - A key's pending message precedes its deferred ones.
//! - A key has at most one message in flight. Only progress imported from another server can have
//!   more.

mod backlog;
mod saving;
mod search;

use super::config::KeyRule;
use backlog::{Backlog, IndexEntries};
use search::Search;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_log::{Log, Sequence, SubjectId};

#[derive(Debug)]
pub(super) struct Keys {
    rule: KeyRule,
    hasher: KeyedHasher,
    entries: Slab<Key>,
    by_name: KeyTable,
    in_flight: Slab<InFlight>,
    /// Maps a message's sequence to its slot in `in_flight`.
    by_sequence: KeyTable,
    /// The keys whose first deferred message can be delivered, ordered by its sequence.
    ready: BTreeSet<(Sequence, u32)>,
    /// The keys with deferred messages and no pending one that are not in `ready`, because a
    /// message lingers or because the next sequence is not in memory. They are ordered by
    /// [`Backlog::head`].
    unready: BTreeSet<(Sequence, u32)>,
    /// The keys with deferred messages behind one in flight, ordered by the time of its first
    /// delivery.
    blocked: BTreeSet<(MonoTime, u32)>,
    /// The in-flight messages that the stream has removed, ordered by ack deadline.
    lingering: BTreeSet<(MonoTime, Sequence)>,
    deferred_count: u64,
    /// The total number of sequences that backlogs hold in memory. `incomplete_count` counts the
    /// backlogs that hold only some of theirs.
    cached_count: usize,
    incomplete_count: usize,
    name_bytes: usize,
    /// Before this sequence, the consumer delivers only the last message of each subject.
    last_per_subject_end: Sequence,
    is_short_of_memory: bool,
    search: Search,
    /// The keys that have changed since the last record. `deleted_keys` names the keys that the
    /// next record must delete.
    unsaved: Vec<u32>,
    deleted_keys: Vec<Box<[u8]>>,
    /// The key of the latest lookup.
    key_buffer: Vec<u8>,
    /// Scratch buffer for subject names.
    subject_buffer: Vec<u8>,
}

#[derive(Debug)]
struct Key {
    name: Box<[u8]>,
    hash: u64,
    /// The number of pending messages with this key.
    pending: u32,
    /// The key's latest in-flight message. `since` is the time of its first delivery.
    blocker: Sequence,
    since: MonoTime,
    backlog: Option<Box<Backlog>>,
}

/// An in-flight message, which keeps its key busy.
#[derive(Debug)]
struct InFlight {
    sequence: Sequence,
    key_slot: u32,
    /// The ack deadline and the delivery count of a lingering message. The count is lost in a
    /// restart.
    deadline: Option<MonoTime>,
    deliveries: u32,
}

/// The state of a message that the stream has removed while a client is still processing it.
pub(super) struct Lingering {
    pub(super) deliveries: u32,
    /// The ack deadline.
    pub(super) until: MonoTime,
}

/// The state of a new message's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyLookup {
    NoKey,
    /// The key is not in use. Holds its hash.
    Free(u64),
    /// The message must wait behind the messages of the key in this slot.
    Busy(u32),
}

/// A key with deferred messages behind one in flight.
#[derive(Debug)]
pub(super) struct BlockedKeyInfo {
    pub(super) key: String,
    pub(super) sequence: Sequence,
    pub(super) since: MonoTime,
    pub(super) deferred: u64,
}

/// The memory used by a key with its backlog and index entries, excluding its name and sequences.
const KEY_BYTES: usize = 320;
/// Limits on the sequences held in memory: the guaranteed minimum per backlog, the maximum per
/// backlog, and the total shared by all backlogs.
const MIN_CACHED: usize = 2;
const MAX_CACHED: usize = if cfg!(test) { 3 } else { 1024 };
const MAX_CACHED_TOTAL: usize = 1 << 18;

impl Key {
    /// Returns the backlog of a key that is known to have one.
    fn backlog_mut(&mut self) -> &mut Backlog {
        self.backlog.as_mut().expect("the key has a backlog")
    }
}

impl Keys {
    pub(super) fn new(rule: KeyRule, last_per_subject_end: Sequence) -> Box<Keys> {
        Box::new(Keys {
            rule,
            hasher: KeyedHasher::default(),
            entries: Slab::new(),
            by_name: KeyTable::new(),
            in_flight: Slab::new(),
            by_sequence: KeyTable::new(),
            ready: BTreeSet::new(),
            unready: BTreeSet::new(),
            blocked: BTreeSet::new(),
            lingering: BTreeSet::new(),
            deferred_count: 0,
            cached_count: 0,
            incomplete_count: 0,
            name_bytes: 0,
            last_per_subject_end,
            is_short_of_memory: false,
            search: Search::default(),
            unsaved: Vec::new(),
            deleted_keys: Vec::new(),
            key_buffer: Vec::new(),
            subject_buffer: Vec::new(),
        })
    }

    /// Returns a fresh state with the same rule and no busy keys.
    pub(super) fn cleared(self: Box<Keys>, last_per_subject_end: Sequence) -> Box<Keys> {
        Keys::new(self.rule, last_per_subject_end)
    }

    pub(super) fn set_short_of_memory(&mut self, is_short: bool) {
        self.is_short_of_memory = is_short;
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        let keys = self.entries.len().max(self.entries.extra_capacity());
        let buffers = self.key_buffer.capacity() + self.subject_buffer.capacity();
        keys * KEY_BYTES + self.name_bytes + self.cached_count * 2 * size_of::<Sequence>() + buffers
    }

    pub(super) fn deferred(&self) -> u64 {
        self.deferred_count
    }

    /// Whether any message may be deferred. While the deferred messages are being recounted, their
    /// number is unknown, so this returns `true`.
    pub(super) fn may_defer(&self) -> bool {
        self.deferred_count > 0 || !self.is_prepared()
    }

    /// Returns the deferred message to deliver next.
    #[inline]
    pub(super) fn first_ready(&self) -> Option<Sequence> {
        self.ready.first().map(|(sequence, _)| *sequence)
    }

    /// Returns how many deferred messages can be delivered now, or as soon as they are found.
    pub(super) fn deliverable(&self) -> u64 {
        let awaiting_refill = if self.is_refilling() {
            self.unready.len()
        } else {
            0
        };
        (self.ready.len() + awaiting_refill) as u64
    }

    /// Returns a lower bound on the sequences of the deferred messages whose keys have no pending
    /// message.
    pub(super) fn min_deferred_without_pending(&self) -> Option<Sequence> {
        let heads = [self.ready.first(), self.unready.first()]
            .into_iter()
            .flatten();
        heads.map(|(sequence, _)| *sequence).min()
    }

    /// Returns the number of blocked keys, and an iterator over them, longest blocked first.
    pub(super) fn blocked(&self) -> (usize, impl Iterator<Item = BlockedKeyInfo>) {
        let keys = self.blocked.iter().map(|(since, slot)| {
            let key = &self.entries[*slot];
            BlockedKeyInfo {
                key: self.rule.display_key(&key.name),
                sequence: key.blocker,
                since: *since,
                deferred: key.backlog.as_ref().map_or(0, |backlog| backlog.len()),
            }
        });
        (self.blocked.len(), keys)
    }

    #[inline]
    pub(super) fn look_up(&mut self, subject: &[u8]) -> KeyLookup {
        if self.rule.write_key(subject, &mut self.key_buffer) {
            self.look_up_buffered_key()
        } else {
            KeyLookup::NoKey
        }
    }

    /// Looks up the key of a stored message, which must be indexed.
    pub(super) fn look_up_stored(&mut self, sequence: Sequence, log: &Log) -> KeyLookup {
        match log.subject_of(sequence) {
            Some(subject) => self.look_up_subject(subject, log),
            None => KeyLookup::NoKey,
        }
    }

    /// Looks up the key of a subject, and leaves the subject's name in `self.subject_buffer`.
    fn look_up_subject(&mut self, subject: SubjectId, log: &Log) -> KeyLookup {
        log.subject_name(subject, &mut self.subject_buffer);
        (log.meter).count(cost::BATCHED_MESSAGE + self.subject_buffer.len() / cost::SUBJECT_BYTES);

        let subject = &self.subject_buffer;
        if self.rule.write_key(subject, &mut self.key_buffer) {
            self.look_up_buffered_key()
        } else {
            KeyLookup::NoKey
        }
    }

    #[inline]
    fn look_up_buffered_key(&self) -> KeyLookup {
        let hash = self.hasher.hash_bytes(&self.key_buffer);
        let is_match = |slot: u32| *self.entries[slot].name == *self.key_buffer;
        (self.by_name.find(hash, is_match)).map_or(KeyLookup::Free(hash), KeyLookup::Busy)
    }

    /// Returns the slot of the key of the latest lookup, inserting the key if it is not in use.
    #[inline]
    fn get_or_insert_slot(&mut self, lookup: KeyLookup, now: MonoTime) -> Option<u32> {
        let hash = match lookup {
            KeyLookup::NoKey => return None,
            KeyLookup::Busy(slot) => return Some(slot),
            KeyLookup::Free(hash) => hash,
        };

        self.name_bytes += self.key_buffer.len();
        let slot = self.entries.insert(Key {
            name: self.key_buffer.as_slice().into(),
            hash,
            pending: 0,
            blocker: 0,
            since: now,
            backlog: None,
        });
        self.by_name.insert(hash, slot);
        Some(slot)
    }

    /// Records that the message of the latest lookup is now pending.
    #[inline]
    pub(super) fn record_delivery(&mut self, lookup: KeyLookup, sequence: Sequence, now: MonoTime) {
        if let Some(slot) = self.get_or_insert_slot(lookup, now) {
            self.mark_in_flight(slot, sequence, now);
        }
    }

    /// Records that the message returned by [`Keys::first_ready`] is now pending.
    pub(super) fn deliver_ready(&mut self, now: MonoTime) {
        let (sequence, slot) = *self.ready.first().expect("a key is ready");
        self.remove_from_backlog(slot, sequence);
        self.mark_in_flight(slot, sequence, now);
    }

    /// Skips the first ready message, because it cannot be read.
    pub(super) fn skip_ready(&mut self) {
        let (sequence, slot) = *self.ready.first().expect("a key is ready");
        self.remove_from_backlog(slot, sequence);
        self.reindex(slot);
    }

    #[inline]
    fn mark_in_flight(&mut self, slot: u32, sequence: Sequence, now: MonoTime) {
        self.add_in_flight(slot, sequence, None);
        let key = &mut self.entries[slot];
        key.pending += 1;
        key.blocker = sequence;
        key.since = now;
        if key.backlog.is_some() {
            self.reindex(slot);
        }
    }

    #[inline]
    fn add_in_flight(&mut self, key_slot: u32, sequence: Sequence, deadline: Option<MonoTime>) {
        let flight = self.in_flight.insert(InFlight {
            sequence,
            key_slot,
            deadline,
            deliveries: 0,
        });
        (self.by_sequence).insert(self.hasher.hash_one(sequence), flight);
    }

    /// Adds a message to the backlog of a busy key.
    #[inline]
    pub(super) fn defer(&mut self, slot: u32, sequence: Sequence) {
        let max_cached = if sequence < self.last_per_subject_end {
            usize::MAX
        } else {
            self.max_cached()
        };
        let backlog = self.entries[slot].backlog.get_or_insert_default();
        self.cached_count += usize::from(backlog.push(sequence, max_cached));
        self.deferred_count += 1;
        self.reindex(slot);
    }

    /// Removes a message from a backlog, if it is counted there. The caller must then call
    /// [`Keys::reindex`].
    fn remove_from_backlog(&mut self, slot: u32, sequence: Sequence) {
        let backlog = self.entries[slot].backlog.as_mut();
        if let Some(was_cached) = backlog.and_then(|backlog| backlog.remove(sequence)) {
            self.cached_count -= usize::from(was_cached);
            self.deferred_count -= 1;
        }
    }

    /// Returns the slot of the key in whose backlog a message waits, if any. The message must
    /// precede the cursor and match the filter, and its index entry must be in memory.
    pub(super) fn deferring_key(&mut self, sequence: Sequence, log: &Log) -> Option<u32> {
        let KeyLookup::Busy(slot) = self.look_up_stored(sequence, log) else {
            return None;
        };
        let backlog = self.entries[slot].backlog.as_ref();
        backlog?.contains(sequence).then_some(slot)
    }

    /// Handles the stream's removal of a message that this key defers.
    pub(super) fn remove_deferred(&mut self, slot: u32, sequence: Sequence) {
        self.remove_from_backlog(slot, sequence);
        self.reindex(slot);
    }

    /// Handles a message that is no longer pending. This frees its key, unless it
    /// [lingers](Keys::linger).
    #[inline]
    pub(super) fn handle_settled(&mut self, sequence: Sequence) {
        if let Some(flight) = self.find_in_flight(sequence)
            && self.in_flight[flight].deadline.is_none()
        {
            self.remove_in_flight(flight);
        }
    }

    /// Makes a message linger: it is no longer pending, but a client is still processing it. It
    /// keeps its key busy until that client responds, or until `deadline`.
    pub(super) fn linger(&mut self, sequence: Sequence, deliveries: u32, deadline: MonoTime) {
        let Some(flight) = self.find_in_flight(sequence) else {
            return;
        };

        let slot = self.in_flight[flight].key_slot;
        let key = &mut self.entries[slot];
        let backlog = key.backlog.get_or_insert_default();
        if backlog.lingering == 0 {
            backlog.lingering = sequence;
            key.pending -= 1;
            self.in_flight[flight].deliveries = deliveries;
            self.in_flight[flight].deadline = Some(deadline);
            self.lingering.insert((deadline, sequence));
            self.reindex(slot);
        }
    }

    /// Handles a client's response for a message. A lingering message continues to linger until
    /// `deadline` or, if that is `None`, frees its key. Returns whether the message was lingering.
    #[inline]
    pub(super) fn handle_client_response(
        &mut self,
        sequence: Sequence,
        deadline: Option<MonoTime>,
    ) -> bool {
        if self.lingering.is_empty() {
            return false;
        }
        let Some(flight) = self.find_in_flight(sequence) else {
            return false;
        };
        let Some(old_deadline) = self.in_flight[flight].deadline else {
            return false;
        };

        self.lingering.remove(&(old_deadline, sequence));
        match deadline {
            Some(deadline) => {
                self.in_flight[flight].deadline = Some(deadline);
                self.lingering.insert((deadline, sequence));
            }
            None => self.remove_in_flight(flight),
        }
        true
    }

    /// Returns the state of a message, if it lingers.
    #[inline]
    pub(super) fn lingering(&self, sequence: Sequence) -> Option<Lingering> {
        // Skip the lookup if no message lingers.
        self.lingering.first()?;
        let flight = &self.in_flight[self.find_in_flight(sequence)?];
        Some(Lingering {
            deliveries: flight.deliveries,
            until: flight.deadline?,
        })
    }

    /// Returns the earliest ack deadline among the lingering messages, and its message.
    pub(super) fn first_lingering(&self) -> Option<(MonoTime, Sequence)> {
        self.lingering.first().copied()
    }

    #[inline]
    fn find_in_flight(&self, sequence: Sequence) -> Option<u32> {
        let is_match = |flight: u32| self.in_flight[flight].sequence == sequence;
        self.by_sequence
            .find(self.hasher.hash_one(sequence), is_match)
    }

    #[inline]
    fn remove_in_flight(&mut self, flight: u32) {
        let ended = self
            .in_flight
            .remove(flight)
            .expect("the in-flight slot is occupied");
        (self.by_sequence).remove(self.hasher.hash_one(ended.sequence), flight);

        let key = &mut self.entries[ended.key_slot];
        if ended.deadline.is_some() {
            // A key with a lingering message has a backlog.
            key.backlog_mut().lingering = 0;
        } else {
            key.pending -= 1;
        }
        self.reindex(ended.key_slot);
    }

    /// Returns how many sequences a backlog may currently hold in memory.
    #[inline]
    fn max_cached(&self) -> usize {
        if self.is_short_of_memory || self.cached_count >= MAX_CACHED_TOTAL {
            MIN_CACHED
        } else {
            (MAX_CACHED_TOTAL / self.entries.len().max(1)).clamp(MIN_CACHED, MAX_CACHED)
        }
    }

    /// Updates the indexes after a key has changed, and removes the key if it is no longer in use.
    #[inline]
    fn reindex(&mut self, slot: u32) {
        if self.entries[slot].backlog.is_some() {
            self.reindex_backlog(slot);
        }

        let key = &self.entries[slot];
        if key.pending == 0 && key.backlog.is_none() {
            self.name_bytes -= key.name.len();
            self.by_name.remove(key.hash, slot);
            self.entries.remove(slot);
        }
    }

    fn reindex_backlog(&mut self, slot: u32) {
        let max_cached = self.max_cached();
        let key = &mut self.entries[slot];
        let backlog = key.backlog.as_mut().expect("the key has a backlog");

        let new = backlog.compute_index_entries(key.pending > 0, key.since);
        let old = std::mem::replace(&mut backlog.index_entries, new);
        update_index(&mut self.ready, old.ready, new.ready, slot);
        update_index(&mut self.unready, old.unready, new.unready, slot);
        update_index(&mut self.blocked, old.blocked, new.blocked, slot);
        self.incomplete_count += usize::from(new.is_incomplete);
        self.incomplete_count -= usize::from(old.is_incomplete);

        if backlog.needs_refill(max_cached) && !backlog.is_refilling {
            backlog.is_refilling = true;
            self.search.refill_queue.push_back(slot);
        }

        // Queue the change for the next progress record.
        if backlog.is_unused() {
            if backlog.has_record() {
                self.deleted_keys.push(key.name.clone());
            }
            key.backlog = None;
        } else if backlog.mark_unsaved_if_changed() {
            self.unsaved.push(slot);
        }
    }

    pub(super) fn check_invariants(&self, is_pending: impl Fn(Sequence) -> bool) {
        let Keys {
            entries,
            by_name,
            in_flight,
            by_sequence,
            ready,
            unready,
            blocked,
            lingering,
            deferred_count,
            cached_count,
            incomplete_count,
            name_bytes,
            // These may refer to removed keys, which records and searches skip.
            unsaved: _,
            deleted_keys: _,
            search: _,
            // Settings and buffers.
            rule: _,
            hasher: _,
            last_per_subject_end: _,
            is_short_of_memory: _,
            key_buffer: _,
            subject_buffer: _,
        } = self;

        assert_eq!(by_name.len(), entries.len());
        assert_eq!(by_sequence.len(), in_flight.len());
        let keys = || entries.iter().map(|(_, key)| key);
        assert_eq!(keys().map(|key| key.name.len()).sum::<usize>(), *name_bytes);

        for (_, flight) in in_flight.iter() {
            let is_open = match flight.deadline {
                Some(deadline) => lingering.contains(&(deadline, flight.sequence)),
                None => is_pending(flight.sequence),
            };
            assert!(is_open, "only a pending or lingering message holds a key");
        }
        let pending_count: usize = keys().map(|key| key.pending as usize).sum();
        assert_eq!(pending_count + lingering.len(), in_flight.len());

        let backlogs = || keys().filter_map(|key| key.backlog.as_deref());
        assert_eq!(backlogs().map(Backlog::len).sum::<u64>(), *deferred_count);
        assert!(*cached_count as u64 <= *deferred_count);
        let count = |predicate: fn(&IndexEntries) -> bool| {
            backlogs()
                .filter(|backlog| predicate(&backlog.index_entries))
                .count()
        };
        assert_eq!(count(|entries| entries.ready.is_some()), ready.len());
        assert_eq!(count(|entries| entries.unready.is_some()), unready.len());
        assert_eq!(count(|entries| entries.blocked.is_some()), blocked.len());
        assert_eq!(count(|entries| entries.is_incomplete), *incomplete_count);
    }
}

fn update_index<T: Copy + Ord>(
    index: &mut BTreeSet<(T, u32)>,
    old: Option<T>,
    new: Option<T>,
    slot: u32,
) {
    if old != new {
        if let Some(old) = old {
            index.remove(&(old, slot));
        }
        if let Some(new) = new {
            index.insert((new, slot));
        }
    }
}
