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
use backlog::{Backlog, Listed};
use search::Search;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::Keyed;
use trunkline_base::slab::Slab;
use trunkline_log::{Log, Sequence, SubjectId};

#[derive(Debug)]
pub(super) struct Keys {
    rule: KeyRule,
    hasher: Keyed,
    entries: Slab<Key>,
    by_name: KeyTable,
    flights: Slab<Flight>,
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
    blocked: BTreeSet<(Now, u32)>,
    /// The in-flight messages that the stream has removed, ordered by ack deadline.
    removed: BTreeSet<(Now, Sequence)>,
    deferred: u64,
    /// The total number of sequences that backlogs hold in memory. `incomplete` counts the backlogs
    /// that hold only some of theirs.
    known: usize,
    incomplete: usize,
    name_bytes: usize,
    /// Before this sequence, the consumer delivers only the last message of each subject.
    lasts_end: Sequence,
    is_short_of_memory: bool,
    search: Search,
    /// The keys that have changed since the last record. `ended` names the keys that the next
    /// record must delete.
    unsaved: Vec<u32>,
    ended: Vec<Box<[u8]>>,
    /// The key of the latest lookup.
    name: Vec<u8>,
    /// Scratch buffer for subject names.
    subject: Vec<u8>,
}

#[derive(Debug)]
struct Key {
    name: Box<[u8]>,
    hash: u64,
    /// The number of pending messages with this key.
    pending: u32,
    /// The key's latest in-flight message. `since` is the time of its first delivery.
    blocker: Sequence,
    since: Now,
    backlog: Option<Box<Backlog>>,
}

/// An in-flight message, which keeps its key busy.
#[derive(Debug)]
struct Flight {
    sequence: Sequence,
    key: u32,
    /// The ack deadline and the delivery count of a lingering message. The count is lost in a
    /// restart.
    ends_at: Option<Now>,
    deliveries: u32,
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
pub(super) struct Blocked {
    pub(super) key: String,
    pub(super) sequence: Sequence,
    pub(super) since: Now,
    pub(super) deferred: u64,
}

/// The memory used by a key with its backlog and index entries, excluding its name and sequences.
const KEY_BYTES: usize = 320;
/// Limits on the sequences held in memory: the guaranteed minimum per backlog, the maximum per
/// backlog, and the total shared by all backlogs.
const KNOWN_MIN: usize = 2;
const KNOWN_MAX: usize = if cfg!(test) { 3 } else { 1024 };
const KNOWN_SHARED: usize = 1 << 18;

impl Keys {
    pub(super) fn new(rule: KeyRule, lasts_end: Sequence) -> Box<Keys> {
        Box::new(Keys {
            rule,
            hasher: Keyed::default(),
            entries: Slab::new(),
            by_name: KeyTable::new(),
            flights: Slab::new(),
            by_sequence: KeyTable::new(),
            ready: BTreeSet::new(),
            unready: BTreeSet::new(),
            blocked: BTreeSet::new(),
            removed: BTreeSet::new(),
            deferred: 0,
            known: 0,
            incomplete: 0,
            name_bytes: 0,
            lasts_end,
            is_short_of_memory: false,
            search: Search::default(),
            unsaved: Vec::new(),
            ended: Vec::new(),
            name: Vec::new(),
            subject: Vec::new(),
        })
    }

    /// Returns a fresh state with the same rule and no busy keys.
    pub(super) fn renewed(self: Box<Keys>, lasts_end: Sequence) -> Box<Keys> {
        Keys::new(self.rule, lasts_end)
    }

    pub(super) fn set_short_of_memory(&mut self, is_short: bool) {
        self.is_short_of_memory = is_short;
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        let keys = self.entries.len().max(self.entries.further_capacity());
        let buffers = self.name.capacity() + self.subject.capacity();
        keys * KEY_BYTES + self.name_bytes + self.known * 2 * size_of::<Sequence>() + buffers
    }

    pub(super) fn deferred(&self) -> u64 {
        self.deferred
    }

    /// Whether any message may be deferred. While the deferred messages are being recounted, their
    /// number is unknown, so this returns `true`.
    pub(super) fn may_defer(&self) -> bool {
        self.deferred > 0 || !self.is_prepared()
    }

    /// Returns the deferred message to deliver next.
    #[inline]
    pub(super) fn first_ready(&self) -> Option<Sequence> {
        self.ready.first().map(|(sequence, _)| *sequence)
    }

    /// Returns how many deferred messages can be delivered now, or as soon as they are found.
    pub(super) fn deliverable(&self) -> u64 {
        let sought = self.is_seeking().then_some(self.unready.len());
        (self.ready.len() + sought.unwrap_or(0)) as u64
    }

    /// Returns a lower bound on the sequences of the deferred messages whose keys have no pending
    /// message.
    pub(super) fn first_unpinned(&self) -> Option<Sequence> {
        let firsts = [self.ready.first(), self.unready.first()];
        firsts.into_iter().flatten().map(|(at, _)| *at).min()
    }

    /// Returns the number of blocked keys, and an iterator over them, longest blocked first.
    pub(super) fn blocked(&self) -> (usize, impl Iterator<Item = Blocked>) {
        let all = self.blocked.iter().map(|(since, slot)| {
            let key = &self.entries[*slot];
            Blocked {
                key: self.rule.show(&key.name),
                sequence: key.blocker,
                since: *since,
                deferred: key.backlog.as_ref().map_or(0, |backlog| backlog.len()),
            }
        });
        (self.blocked.len(), all)
    }

    #[inline]
    pub(super) fn look_up(&mut self, subject: &[u8]) -> KeyLookup {
        if self.rule.write_key(subject, &mut self.name) {
            self.find_name()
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
        log.subject_name(subject, &mut self.subject);
        (log.meter).count(price::IN_RUN + self.subject.len() / price::SUBJECT_BYTES);
        if self.rule.write_key(&self.subject, &mut self.name) {
            self.find_name()
        } else {
            KeyLookup::NoKey
        }
    }

    #[inline]
    fn find_name(&self) -> KeyLookup {
        let hash = self.hasher.hash_bytes(&self.name);
        let is_it = |slot: u32| *self.entries[slot].name == *self.name;
        (self.by_name.find(hash, is_it)).map_or(KeyLookup::Free(hash), KeyLookup::Busy)
    }

    /// Returns the slot of the key of the latest lookup, inserting the key if it is not in use.
    #[inline]
    fn slot_of(&mut self, turn: KeyLookup, now: Now) -> Option<u32> {
        let hash = match turn {
            KeyLookup::NoKey => return None,
            KeyLookup::Busy(slot) => return Some(slot),
            KeyLookup::Free(hash) => hash,
        };
        self.name_bytes += self.name.len();
        let slot = self.entries.insert(Key {
            name: self.name.as_slice().into(),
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
    pub(super) fn delivered(&mut self, turn: KeyLookup, sequence: Sequence, now: Now) {
        if let Some(slot) = self.slot_of(turn, now) {
            self.hold(slot, sequence, now);
        }
    }

    /// Records that the message returned by [`Keys::first_ready`] is now pending.
    pub(super) fn deliver_ready(&mut self, now: Now) {
        let (sequence, slot) = *self.ready.first().expect("a key is ready");
        self.take_out(slot, sequence);
        self.hold(slot, sequence, now);
    }

    /// Skips the first ready message, because it cannot be read.
    pub(super) fn skip_ready(&mut self) {
        let (sequence, slot) = *self.ready.first().expect("a key is ready");
        self.take_out(slot, sequence);
        self.review(slot);
    }

    #[inline]
    fn hold(&mut self, slot: u32, sequence: Sequence, now: Now) {
        self.add_flight(slot, sequence, None);
        let key = &mut self.entries[slot];
        key.pending += 1;
        key.blocker = sequence;
        key.since = now;
        if key.backlog.is_some() {
            self.review(slot);
        }
    }

    #[inline]
    fn add_flight(&mut self, key: u32, sequence: Sequence, ends_at: Option<Now>) {
        let flight = self.flights.insert(Flight {
            sequence,
            key,
            ends_at,
            deliveries: 0,
        });
        (self.by_sequence).insert(self.hasher.hash_one(sequence), flight);
    }

    /// Adds a message to the backlog of a busy key.
    #[inline]
    pub(super) fn defer(&mut self, slot: u32, sequence: Sequence) {
        let known_max = if sequence < self.lasts_end {
            usize::MAX
        } else {
            self.known_max()
        };
        let backlog = self.entries[slot].backlog.get_or_insert_default();
        self.known += usize::from(backlog.push(sequence, known_max));
        self.deferred += 1;
        self.review(slot);
    }

    /// Removes a message from a backlog, if it is counted there. The caller must then call
    /// [`Keys::review`].
    fn take_out(&mut self, slot: u32, sequence: Sequence) {
        let backlog = self.entries[slot].backlog.as_mut();
        if let Some(was_known) = backlog.and_then(|backlog| backlog.remove(sequence)) {
            self.known -= usize::from(was_known);
            self.deferred -= 1;
        }
    }

    /// Returns the slot of the key in whose backlog a message waits, if any. The message must
    /// precede the cursor and match the filter, and its index entry must be in memory.
    pub(super) fn deferring(&mut self, sequence: Sequence, log: &Log) -> Option<u32> {
        let KeyLookup::Busy(slot) = self.look_up_stored(sequence, log) else {
            return None;
        };
        let backlog = self.entries[slot].backlog.as_ref();
        backlog?.contains(sequence).then_some(slot)
    }

    /// Handles the stream's removal of a message that this key defers.
    pub(super) fn remove_deferred(&mut self, slot: u32, sequence: Sequence) {
        self.take_out(slot, sequence);
        self.review(slot);
    }

    /// Handles a message that is no longer pending. This frees its key, unless it
    /// [lingers](Keys::linger).
    #[inline]
    pub(super) fn settled(&mut self, sequence: Sequence) {
        if let Some(flight) = self.flight_of(sequence)
            && self.flights[flight].ends_at.is_none()
        {
            self.end_flight(flight);
        }
    }

    /// Makes a message linger: it is no longer pending, but a client is still processing it. It
    /// keeps its key busy until that client responds, or until `ends_at`.
    pub(super) fn linger(&mut self, sequence: Sequence, deliveries: u32, ends_at: Now) {
        let Some(flight) = self.flight_of(sequence) else {
            return;
        };
        let slot = self.flights[flight].key;
        let key = &mut self.entries[slot];
        let backlog = key.backlog.get_or_insert_default();
        if backlog.lingering == 0 {
            backlog.lingering = sequence;
            key.pending -= 1;
            self.flights[flight].deliveries = deliveries;
            self.flights[flight].ends_at = Some(ends_at);
            self.removed.insert((ends_at, sequence));
            self.review(slot);
        }
    }

    /// Handles a client's response for a message. A lingering message continues to linger until
    /// `ends_at` or, if that is `None`, frees its key. Returns whether the message was lingering.
    #[inline]
    pub(super) fn answered(&mut self, sequence: Sequence, ends_at: Option<Now>) -> bool {
        let flight = (!self.removed.is_empty()).then(|| self.flight_of(sequence));
        let lingering = |flight: u32| Some((flight, self.flights[flight].ends_at?));
        let Some((flight, before)) = flight.flatten().and_then(lingering) else {
            return false;
        };
        self.removed.remove(&(before, sequence));
        match ends_at {
            Some(ends_at) => {
                self.flights[flight].ends_at = Some(ends_at);
                self.removed.insert((ends_at, sequence));
            }
            None => self.end_flight(flight),
        }
        true
    }

    /// Returns the delivery count and the ack deadline of a lingering message.
    #[inline]
    pub(super) fn lingering(&self, sequence: Sequence) -> Option<(u32, Now)> {
        // Skip the lookup if no message lingers.
        self.removed.first()?;
        let flight = &self.flights[self.flight_of(sequence)?];
        Some((flight.deliveries, flight.ends_at?))
    }

    /// Returns the earliest ack deadline among the lingering messages, and its message.
    pub(super) fn first_lingering(&self) -> Option<(Now, Sequence)> {
        self.removed.first().copied()
    }

    #[inline]
    fn flight_of(&self, sequence: Sequence) -> Option<u32> {
        let is_it = |flight: u32| self.flights[flight].sequence == sequence;
        self.by_sequence.find(self.hasher.hash_one(sequence), is_it)
    }

    #[inline]
    fn end_flight(&mut self, flight: u32) {
        let ended = self.flights.remove(flight).expect("the in-flight slot is occupied");
        (self.by_sequence).remove(self.hasher.hash_one(ended.sequence), flight);
        let key = &mut self.entries[ended.key];
        match ended.ends_at {
            Some(_) => {
                key.backlog
                    .as_mut()
                    .expect("a key with a lingering message has a backlog")
                    .lingering = 0
            }
            None => key.pending -= 1,
        }
        self.review(ended.key);
    }

    /// Returns how many sequences a backlog may currently hold in memory.
    #[inline]
    fn known_max(&self) -> usize {
        if self.is_short_of_memory || self.known >= KNOWN_SHARED {
            KNOWN_MIN
        } else {
            (KNOWN_SHARED / self.entries.len().max(1)).clamp(KNOWN_MIN, KNOWN_MAX)
        }
    }

    /// Updates the indexes after a key has changed, and removes the key if it is no longer in use.
    #[inline]
    fn review(&mut self, slot: u32) {
        if self.entries[slot].backlog.is_some() {
            self.review_backlog(slot);
        }
        let key = &self.entries[slot];
        if key.pending == 0 && key.backlog.is_none() {
            self.name_bytes -= key.name.len();
            self.by_name.remove(key.hash, slot);
            self.entries.remove(slot);
        }
    }

    fn review_backlog(&mut self, slot: u32) {
        let known_max = self.known_max();
        let key = &mut self.entries[slot];
        let backlog = key.backlog.as_mut().expect("the caller has checked that the key has a backlog");
        let new = backlog.lists(key.pending > 0, key.since);
        let old: Listed = std::mem::replace(&mut backlog.listed, new);
        relist(&mut self.ready, old.ready, new.ready, slot);
        relist(&mut self.unready, old.unready, new.unready, slot);
        relist(&mut self.blocked, old.blocked, new.blocked, slot);
        self.incomplete += usize::from(new.is_incomplete);
        self.incomplete -= usize::from(old.is_incomplete);
        if backlog.runs_low(known_max) && !std::mem::replace(&mut backlog.is_sought, true) {
            self.search.ask_for(slot);
        }
        if backlog.is_over() {
            if backlog.has_record() {
                self.ended.push(key.name.clone());
            }
            key.backlog = None;
        } else if backlog.begins_to_differ_from_record() {
            self.unsaved.push(slot);
        }
    }

    pub(super) fn check_invariants(&self, is_pending: impl Fn(Sequence) -> bool) {
        let Keys {
            entries,
            by_name,
            flights,
            by_sequence,
            ready,
            unready,
            blocked,
            removed,
            deferred,
            known,
            incomplete,
            name_bytes,
            // These may refer to removed keys, which records and searches skip.
            unsaved: _,
            ended: _,
            search: _,
            // Settings and buffers.
            rule: _,
            hasher: _,
            lasts_end: _,
            is_short_of_memory: _,
            name: _,
            subject: _,
        } = self;
        assert_eq!(
            (by_name.len(), by_sequence.len()),
            (entries.len(), flights.len())
        );
        let keys = || entries.iter().map(|(_, key)| key);
        assert_eq!(keys().map(|key| key.name.len()).sum::<usize>(), *name_bytes);
        for (_, flight) in flights.iter() {
            let is_listed = |ends_at| removed.contains(&(ends_at, flight.sequence));
            let is_open = flight
                .ends_at
                .map_or_else(|| is_pending(flight.sequence), is_listed);
            assert!(is_open, "only a pending or lingering message holds a key");
        }
        let held: usize = keys().map(|key| key.pending as usize).sum();
        assert_eq!(held + removed.len(), flights.len());
        let backlogs = || keys().filter_map(|key| key.backlog.as_deref());
        assert_eq!(backlogs().map(Backlog::len).sum::<u64>(), *deferred);
        assert!(*known as u64 <= *deferred);
        let count = |is_in: fn(&Listed) -> bool| backlogs().filter(|it| is_in(&it.listed)).count();
        assert_eq!(count(|it| it.ready.is_some()), ready.len());
        assert_eq!(count(|it| it.unready.is_some()), unready.len());
        assert_eq!(count(|it| it.blocked.is_some()), blocked.len());
        assert_eq!(count(|it| it.is_incomplete), *incomplete);
    }
}

fn relist<T: Copy + Ord>(list: &mut BTreeSet<(T, u32)>, old: Option<T>, new: Option<T>, slot: u32) {
    if old != new {
        if let Some(old) = old {
            list.remove(&(old, slot));
        }
        list.extend(new.map(|new| (new, slot)));
    }
}
