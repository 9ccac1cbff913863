//! The keys of a consumer that keeps each key in order: which are busy, and which messages are
//! *deferred* behind them. *Hot path* of such consumers.
//!
//! A key is here while it has a message in flight, or deferred ones. A backlog has their number and
//! the first few sequences. `search` finds the rest in the stream, and `saving` writes the records.
//!
//! Invariants
//! - The deferred messages of a key are all that the filter lets through, from its first deferred
//!   one up to the cursor. Among the last messages of subjects they are listed one by one instead.
//! - The pending message of a key lies before its deferred ones.
//! - A key has one message in flight. Only progress that another server has made can have more.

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
    by_sequence: KeyTable,
    /// The keys whose first deferred message can be delivered, by its sequence.
    ready: BTreeSet<(Sequence, u32)>,
    /// The other keys with deferred messages and no pending one, by [`Backlog::head`].
    unready: BTreeSet<(Sequence, u32)>,
    /// The keys with deferred messages behind one in flight, by the time of its first delivery.
    blocked: BTreeSet<(Now, u32)>,
    /// The messages in flight that the stream has removed, by the end of their ack waits.
    removed: BTreeSet<(Now, Sequence)>,
    deferred: u64,
    /// The sequences that all backlogs have in memory, and the backlogs that have only some.
    known: usize,
    incomplete: usize,
    name_bytes: usize,
    /// Before this sequence, the consumer delivers only the last message of each subject.
    lasts_end: Sequence,
    is_short_of_memory: bool,
    search: Search,
    /// The keys whose next record differs from their last one, and the names of those that need
    /// none any more.
    unsaved: Vec<u32>,
    ended: Vec<Box<[u8]>>,
    /// The key of the last look-up.
    name: Vec<u8>,
    /// A buffer.
    subject: Vec<u8>,
}

#[derive(Debug)]
struct Key {
    name: Box<[u8]>,
    hash: u64,
    /// The number of its pending messages.
    pending: u32,
    /// Its last message in flight, and the time of the first delivery.
    blocker: Sequence,
    since: Now,
    backlog: Option<Box<Backlog>>,
}

/// A message that holds its key.
#[derive(Debug)]
struct Flight {
    sequence: Sequence,
    key: u32,
    /// If it lingers: the end of its ack wait, and its deliveries. A restart forgets the latter.
    ends_at: Option<Now>,
    deliveries: u32,
}

/// What a message finds that the consumer looks at for the first time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    NoKey,
    /// Its key is not in use, and has this hash.
    Free(u64),
    /// It must wait behind the messages of the key in this slot.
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

/// A key with its backlog and its places in the tables, beside its name and the sequences.
const KEY_BYTES: usize = 320;
/// The sequences that a backlog can always have in memory, those that it has at most, and those
/// that all share.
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

    /// Begins again without a busy key.
    pub(super) fn renewed(self: Box<Keys>, lasts_end: Sequence) -> Box<Keys> {
        Keys::new(self.rule, lasts_end)
    }

    pub(super) fn set_short_of_memory(&mut self, is_short: bool) {
        self.is_short_of_memory = is_short;
    }

    /// About the memory that they take.
    pub(super) fn bytes(&self) -> usize {
        let keys = self.entries.len().max(self.entries.further_capacity());
        let buffers = self.name.capacity() + self.subject.capacity();
        keys * KEY_BYTES + self.name_bytes + self.known * 2 * size_of::<Sequence>() + buffers
    }

    pub(super) fn deferred(&self) -> u64 {
        self.deferred
    }

    /// Whether messages may be deferred. Their number is not known during a count.
    pub(super) fn may_defer(&self) -> bool {
        self.deferred > 0 || !self.is_prepared()
    }

    /// The deferred message whose turn it is.
    #[inline]
    pub(super) fn first_ready(&self) -> Option<Sequence> {
        self.ready.first().map(|(sequence, _)| *sequence)
    }

    /// How many deferred messages can be delivered now, or as soon as they are found.
    pub(super) fn deliverable(&self) -> u64 {
        let sought = self.is_seeking().then_some(self.unready.len());
        (self.ready.len() + sought.unwrap_or(0)) as u64
    }

    /// No deferred message lies before this sequence, except behind a pending one.
    pub(super) fn first_unpinned(&self) -> Option<Sequence> {
        let firsts = [self.ready.first(), self.unready.first()];
        firsts.into_iter().flatten().map(|(at, _)| *at).min()
    }

    /// The number of blocked keys, and the keys themselves, longest first.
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
    pub(super) fn look_up(&mut self, subject: &[u8]) -> Turn {
        if self.rule.write_key(subject, &mut self.name) {
            self.find_name()
        } else {
            Turn::NoKey
        }
    }

    /// The same for a stored message, which must be indexed.
    pub(super) fn look_up_stored(&mut self, sequence: Sequence, log: &Log) -> Turn {
        match log.subject_of(sequence) {
            Some(subject) => self.look_up_subject(subject, log),
            None => Turn::NoKey,
        }
    }

    /// Leaves the name of the subject in the buffer.
    fn look_up_subject(&mut self, subject: SubjectId, log: &Log) -> Turn {
        log.subject_name(subject, &mut self.subject);
        (log.meter).count(price::IN_RUN + self.subject.len() / price::SUBJECT_BYTES);
        if self.rule.write_key(&self.subject, &mut self.name) {
            self.find_name()
        } else {
            Turn::NoKey
        }
    }

    #[inline]
    fn find_name(&self) -> Turn {
        let hash = self.hasher.hash_bytes(&self.name);
        let is_it = |slot: u32| *self.entries[slot].name == *self.name;
        (self.by_name.find(hash, is_it)).map_or(Turn::Free(hash), Turn::Busy)
    }

    /// The slot of the key of the last look-up, which is added if it is not in use.
    #[inline]
    fn slot_of(&mut self, turn: Turn, now: Now) -> Option<u32> {
        let hash = match turn {
            Turn::NoKey => return None,
            Turn::Busy(slot) => return Some(slot),
            Turn::Free(hash) => hash,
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

    /// The message of the last look-up is pending from now on.
    #[inline]
    pub(super) fn delivered(&mut self, turn: Turn, sequence: Sequence, now: Now) {
        if let Some(slot) = self.slot_of(turn, now) {
            self.hold(slot, sequence, now);
        }
    }

    /// The message that [`Keys::first_ready`] names is pending from now on.
    pub(super) fn deliver_ready(&mut self, now: Now) {
        let (sequence, slot) = *self.ready.first().expect("a key is ready");
        self.take_out(slot, sequence);
        self.hold(slot, sequence, now);
    }

    /// That message cannot be read.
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

    /// Takes a message out of a backlog, if it is counted there. [`Keys::review`] must follow.
    fn take_out(&mut self, slot: u32, sequence: Sequence) {
        let backlog = self.entries[slot].backlog.as_mut();
        if let Some(was_known) = backlog.and_then(|backlog| backlog.remove(sequence)) {
            self.known -= usize::from(was_known);
            self.deferred -= 1;
        }
    }

    /// The key that defers a message behind the cursor. The message matches, and is indexed.
    pub(super) fn deferring(&mut self, sequence: Sequence, log: &Log) -> Option<u32> {
        let Turn::Busy(slot) = self.look_up_stored(sequence, log) else {
            return None;
        };
        let backlog = self.entries[slot].backlog.as_ref();
        backlog?.contains(sequence).then_some(slot)
    }

    /// The stream removes a message that this key defers.
    pub(super) fn remove_deferred(&mut self, slot: u32, sequence: Sequence) {
        self.take_out(slot, sequence);
        self.review(slot);
    }

    /// A message has left the pending ones. It frees its key, unless it [lingers](Keys::linger).
    #[inline]
    pub(super) fn settled(&mut self, sequence: Sequence) {
        if let Some(flight) = self.flight_of(sequence)
            && self.flights[flight].ends_at.is_none()
        {
            self.end_flight(flight);
        }
    }

    /// A message that a client works on leaves the pending ones. It holds its key until that client
    /// answers, or until `ends_at`.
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

    /// A client has answered for a message. If that lingers, it does so until `ends_at`, or frees
    /// its key. Returns whether it has lingered.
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

    /// The deliveries of a lingering message, and the end of its ack wait.
    #[inline]
    pub(super) fn lingering(&self, sequence: Sequence) -> Option<(u32, Now)> {
        self.removed.first()?;
        let flight = &self.flights[self.flight_of(sequence)?];
        Some((flight.deliveries, flight.ends_at?))
    }

    /// The lingering message whose ack wait ends first, with that time.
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
        let ended = self.flights.remove(flight).expect("it was found");
        (self.by_sequence).remove(self.hasher.hash_one(ended.sequence), flight);
        let key = &mut self.entries[ended.key];
        match ended.ends_at {
            Some(_) => {
                key.backlog
                    .as_mut()
                    .expect("it names the message")
                    .lingering = 0
            }
            None => key.pending -= 1,
        }
        self.review(ended.key);
    }

    /// The sequences that a backlog may have in memory now.
    #[inline]
    fn known_max(&self) -> usize {
        if self.is_short_of_memory || self.known >= KNOWN_SHARED {
            KNOWN_MIN
        } else {
            (KNOWN_SHARED / self.entries.len().max(1)).clamp(KNOWN_MIN, KNOWN_MAX)
        }
    }

    /// Brings the lists up to date with a key that has changed, and forgets it if it is not in use.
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
        let backlog = key.backlog.as_mut().expect("it has one");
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
            // Records and searches skip the keys that have gone since.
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
