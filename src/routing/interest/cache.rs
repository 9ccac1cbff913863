//! The answers that a shard remembers, by subject. *Hot path.*
//!
//! An entry is one cache line. With one subscriber, which is the usual case, the look-up and the
//! delivery need no other memory of it. The answer that a subject has no recipient is remembered
//! too.
//!
//! Gain: `mixed-traffic` takes 70 % more processor time without the cache, and `mixed-sizes` 5 %
//! more without the [`Memo`].
//!
//! Invariants
//! - An entry is valid only while its [`Stamp`] is current. A change of a wildcard pattern does not
//!   search for the entries that it concerns.
//! - The stamp says for which scope the answer is, so that a message never gets an answer of
//!   another account or audience.
//! - Entries are limited in number and in bytes. Those that have not been used lately make room
//!   (CLOCK). All accounts share that room.
//! - Subjects that are used once, such as those of replies, do not fill the cache. When it holds
//!   some thousand answers, it takes a new one only when the subject is looked up again
//!   ([`AdmissionFilter`]). It takes none for long subjects.
//! - An answer that has not been used for a minute is dropped ([`Cache::age`]), and its memory
//!   given back.
//! - No step takes long. The search for room ends after some entries, and then the new answer is
//!   not remembered.

use super::admission_filter::AdmissionFilter;
use super::epochs::{Epochs, Stamp};
use super::fanout::Answer;
use super::space::{Audience, Scope};
use hashbrown::HashTable;
use trunkline_base::bytes::same;
use trunkline_base::ids::AccountId;
use trunkline_base::keyed::Keyed;
use trunkline_base::limits::{
    CACHED_AT_ONCE, CACHED_BYTES_MAX, CACHED_SUBJECT_BYTES_MAX, CACHED_SUBJECTS_MAX,
};

/// Where an answer was found last time. If it is not there any more, that costs a comparison.
/// Sessions and lanes keep one each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memo(u32);

#[derive(Debug)]
pub(super) struct Cache {
    table: HashTable<Location>,
    entries: Vec<Entry>,
    /// Where the search for an entry to drop goes on.
    hand: usize,
    /// The entries that the hand has still to pass, times [`ROUND_STEPS`].
    due: usize,
    /// The memory of all entries with what belongs to them.
    bytes: usize,
    pub(super) bytes_max: usize,
    admission_filter: AdmissionFilter,
    /// How many subscriptions and groups the answers name, and the most that one ever named.
    named: usize,
    widest: usize,
    /// The audiences of the answers there have been. [`Audience::ALL`] comes first.
    audiences: Vec<Audience>,
    hasher: Keyed,
}

/// Where the entry of a subject is. With the tag, which is most of the subject's hash, a search
/// passes over entries of other subjects, and the table grows without looking at entries.
#[derive(Clone, Copy, Debug)]
struct Location {
    tag: Tag,
    key: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tag(pub(super) u32);

#[derive(Debug)]
#[repr(align(64))]
struct Entry {
    answer: Answer,
    stamp: Stamp,
}

const _: () = assert!(size_of::<Entry>() == 64, "an entry is one cache line");

/// An entry and its location. The table is never fuller than seven eighths.
const ENTRY_BYTES: usize = size_of::<Entry>() + 12;

/// How many entries are looked at in search of one that was not used lately, and how many are
/// dropped for a new one.
const LOOKED_AT: usize = 64;
const DROPPED_AT_ONCE: usize = 256;

/// After so many calls of [`Cache::age`] the hand has passed all entries.
const ROUND_STEPS: usize = 32;

/// What [`Cache::look_up`] has found.
pub(super) enum Found {
    Current(Memo),
    /// The answer must be made again.
    Outdated(Memo),
    Absent,
}

impl Cache {
    /// `hasher` gives the hashes that other functions are called with.
    pub(super) fn new(hasher: Keyed) -> Cache {
        Cache {
            table: HashTable::new(),
            entries: Vec::new(),
            hand: 0,
            due: 0,
            bytes: 0,
            bytes_max: CACHED_BYTES_MAX,
            admission_filter: AdmissionFilter::default(),
            named: 0,
            widest: 0,
            audiences: vec![Audience::ALL],
            hasher,
        }
    }

    #[inline(always)]
    pub(super) fn look_up(
        &mut self,
        scope: Scope,
        subject: &[u8],
        memo: Memo,
        epochs: &Epochs,
    ) -> Found {
        let key = match self.entries.get(memo.0 as usize) {
            Some(entry) if same(entry.answer.subject(), subject) => memo.0,
            _ => match self.find(scope, subject, self.hasher.hash_bytes(subject)) {
                Some(key) => key,
                None => return Found::Absent,
            },
        };
        let entry = &mut self.entries[key as usize];
        if !entry.answer.used {
            entry.answer.used = true;
        }
        if entry.stamp == epochs.stamp(scope, entry.answer.area) {
            Found::Current(Memo(key))
        } else if entry.stamp.scope() == scope {
            Found::Outdated(Memo(key))
        } else {
            self.look_up_elsewhere(scope, subject, epochs)
        }
    }

    /// The memo has led to the same subject in another scope.
    #[cold]
    #[inline(never)]
    fn look_up_elsewhere(&mut self, scope: Scope, subject: &[u8], epochs: &Epochs) -> Found {
        let Some(key) = self.find(scope, subject, self.hasher.hash_bytes(subject)) else {
            return Found::Absent;
        };
        let entry = &mut self.entries[key as usize];
        entry.answer.used = true;
        if entry.stamp == epochs.stamp(scope, entry.answer.area) {
            Found::Current(Memo(key))
        } else {
            Found::Outdated(Memo(key))
        }
    }

    #[inline]
    pub(super) fn tag(&self, scope: Scope, subject: &[u8]) -> Tag {
        Tag::new(scope, self.hasher.hash_bytes(subject))
    }

    /// Where the answer for a subject with that tag may be.
    #[inline]
    pub(super) fn place(&self, tag: Tag) -> Option<Memo> {
        let found = self.table.find(tag.hash(), |at| at.tag == tag)?;
        Some(Memo(found.key))
    }

    #[inline]
    fn find(&self, scope: Scope, subject: &[u8], hash: u64) -> Option<u32> {
        let tag = Tag::new(scope, hash);
        // A subject has another tag in every scope, so the scope need not be compared.
        let is_it = |at: &Location| {
            at.tag == tag && same(self.entries[at.key as usize].answer.subject(), subject)
        };
        self.table.find(tag.hash(), is_it).map(|found| found.key)
    }

    #[inline]
    pub(super) fn answer(&self, memo: Memo) -> &Answer {
        &self.entries[memo.0 as usize].answer
    }

    /// The answer at a memo that may be old. `None` if the cache has no entry there any more.
    pub(super) fn get(&self, memo: Memo) -> Option<&Answer> {
        Some(&self.entries.get(memo.0 as usize)?.answer)
    }

    /// Whether the answer for a subject that has no entry should be remembered. `hash` is that of
    /// the subject.
    pub(super) fn admits(&mut self, scope: Scope, subject: &[u8], hash: u64) -> bool {
        subject.len() <= CACHED_SUBJECT_BYTES_MAX
            && (!self.is_selective() || self.admission_filter.note_lookup(Tag::new(scope, hash)))
    }

    /// Whether it takes only subjects that are looked up again.
    pub(super) fn is_selective(&self) -> bool {
        self.entries.len() >= CACHED_AT_ONCE
    }

    /// Replaces an outdated answer. Returns the new one when there is no room for it.
    pub(super) fn refresh(
        &mut self,
        memo: Memo,
        mut answer: Answer,
        hash: u64,
        epochs: &Epochs,
    ) -> Result<Memo, Answer> {
        let entry = &mut self.entries[memo.0 as usize];
        debug_assert_eq!(entry.answer.subject(), answer.subject());
        let bytes = self.bytes - entry.bytes() + ENTRY_BYTES + answer.heap_bytes();
        let scope = entry.stamp.scope();
        if bytes > self.bytes_max {
            self.drop_entry(memo.0 as usize);
            return self.remember(scope, answer, hash, epochs);
        }
        self.bytes = bytes;
        self.named = self.named - entry.answer.width() + answer.width();
        self.widest = self.widest.max(answer.width());
        answer.area = entry.answer.area;
        entry.stamp = epochs.stamp(scope, answer.area);
        entry.answer = answer;
        Ok(memo)
    }

    /// Remembers the answer for a subject that has no entry. Returns it when there is no room for
    /// it.
    pub(super) fn remember(
        &mut self,
        scope: Scope,
        mut answer: Answer,
        hash: u64,
        epochs: &Epochs,
    ) -> Result<Memo, Answer> {
        let bytes = ENTRY_BYTES + answer.heap_bytes();
        if !self.make_room(bytes) {
            return Err(answer);
        }
        answer.area = epochs.area_of(scope.account(), answer.subject());
        let stamp = epochs.stamp(scope, answer.area);
        let audience = scope.audience();
        if !self.audiences.contains(&audience) {
            self.audiences.push(audience);
        }
        self.bytes += bytes;
        self.named += answer.width();
        self.widest = self.widest.max(answer.width());
        let memo = Memo(u32::try_from(self.entries.len()).unwrap_or(u32::MAX));
        self.entries.push(Entry { answer, stamp });
        let tag = Tag::new(scope, hash);
        let location = Location { tag, key: memo.0 };
        self.table
            .insert_unique(tag.hash(), location, |at| at.tag.hash());
        Ok(memo)
    }

    /// Makes the answers for one subject of an account outdated, because its literal pattern has
    /// begun, changed or ended.
    pub(super) fn outdate(&mut self, account: AccountId, subject: &[u8], hash: u64) {
        for index in 0..self.audiences.len() {
            let scope = Scope::new(account, self.audiences[index]);
            if let Some(key) = self.find(scope, subject, hash) {
                self.entries[key as usize].stamp = Stamp::outdated(scope);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    pub(super) fn named(&self) -> usize {
        self.named
    }

    pub(super) fn widest(&self) -> usize {
        self.widest
    }

    /// The memory of all entries, apart from room that is kept for more.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many entries fit without more memory.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity().max(self.table.capacity())
    }

    /// Drops some entries that have not been used since the hand passed them last. It is called at
    /// regular intervals. The hand passes all entries in [`ROUND_STEPS`] calls, and in fewer when
    /// little is left of much.
    pub(super) fn age(&mut self) {
        self.due += self.entries.capacity();
        let count = self.due / ROUND_STEPS;
        self.due %= ROUND_STEPS;
        for _ in 0..count {
            if self.entries.is_empty() {
                break;
            }
            if self.hand >= self.entries.len() {
                self.hand = 0;
            }
            if std::mem::take(&mut self.entries[self.hand].answer.used) {
                self.hand += 1;
            } else {
                // The last entry takes its place.
                self.drop_entry(self.hand);
            }
        }
        let len = self.entries.len();
        if self.entries.capacity() > 64 && len < self.entries.capacity() / 4 {
            self.entries.shrink_to(len * 2);
            self.table.shrink_to(len * 2, |at| at.tag.hash());
        }
        if len == 0 {
            self.entries = Vec::new();
            self.table = HashTable::new();
        }
        if len < CACHED_AT_ONCE / 2 {
            self.admission_filter.forget();
        }
    }

    /// Drops answers until one of `bytes` fits. `false` when that would take long, or is
    /// impossible.
    fn make_room(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes_max {
            return false;
        }
        for _ in 0..DROPPED_AT_ONCE {
            let has_room = self.bytes + bytes <= self.bytes_max;
            if has_room && self.entries.len() < CACHED_SUBJECTS_MAX {
                return true;
            }
            if self.entries.is_empty() {
                return false;
            }
            let key = self.least_used();
            self.drop_entry(key);
        }
        false
    }

    /// CLOCK: an entry that was used since the hand passed it last stays for another round.
    fn least_used(&mut self) -> usize {
        for _ in 0..LOOKED_AT {
            self.hand = (self.hand + 1) % self.entries.len();
            if !std::mem::take(&mut self.entries[self.hand].answer.used) {
                break;
            }
        }
        self.hand
    }

    /// Drops an entry. The last one takes its place.
    fn drop_entry(&mut self, key: usize) {
        let tag = self.tag_of(key);
        let narrow = |key: usize| u32::try_from(key).unwrap_or(u32::MAX);
        let entry = self.entries.swap_remove(key);
        self.bytes -= entry.bytes();
        self.named -= entry.answer.width();
        let is_it = |at: &Location| at.key == narrow(key);
        if let Ok(found) = self.table.find_entry(tag.hash(), is_it) {
            found.remove();
        }
        let last = self.entries.len();
        if key < last {
            let tag = self.tag_of(key);
            let is_it = |at: &Location| at.key == narrow(last);
            if let Some(moved) = self.table.find_mut(tag.hash(), is_it) {
                moved.key = narrow(key);
            }
        }
    }

    fn tag_of(&self, key: usize) -> Tag {
        let entry = &self.entries[key];
        self.tag(entry.stamp.scope(), entry.answer.subject())
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.answer.heap_bytes()
    }
}

impl Tag {
    #[inline]
    fn new(scope: Scope, hash: u64) -> Tag {
        Tag(((hash ^ scope.salt()) >> 32) as u32)
    }

    /// Spread over all bits, because the table takes a place from the low ones and a mark from the
    /// high ones.
    #[inline]
    fn hash(self) -> u64 {
        u64::from(self.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}
