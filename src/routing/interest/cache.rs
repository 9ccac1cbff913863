//! A shard's cache of lookup results ([`Answer`]s), by subject. *Hot path.*
//!
//! An entry is one cache line. In the common case of one subscriber, lookup and delivery touch no
//! other memory of the entry. Subjects without recipients are cached too.
//!
//! Gain: the benchmark `mixed-traffic` takes 70 % more CPU time without the cache, and
//! `mixed-sizes` 5 % more without the [`CacheHint`].
//!
//! Invariants
//! - An entry is valid only while its [`Stamp`] is current. A change to a wildcard pattern does not
//!   search for the affected entries.
//! - The stamp includes the answer's scope: its account and its audience (the kinds of recipient
//!   that a message may reach). A message therefore never gets the answer for another scope.
//! - The cache is limited in entries and in bytes, shared by all accounts. Entries are evicted with
//!   the CLOCK algorithm.
//! - One-off subjects, such as reply subjects, do not pollute the cache. Once it holds a few
//!   thousand answers, it admits a subject only on a repeated lookup ([`AdmissionFilter`]). Long
//!   subjects are never cached.
//! - An answer that is unused for a minute is evicted ([`Cache::age`]), and its memory is freed.
//! - Every operation is bounded. Eviction gives up after a fixed number of entries, and the new
//!   answer is then not cached.

use super::admission_filter::AdmissionFilter;
use super::epochs::{Epochs, Stamp};
use super::fanout::Answer;
use super::space::{Audience, Scope};
use hashbrown::HashTable;
use trunkline_base::bytes::bytes_eq;
use trunkline_base::ids::AccountId;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::limits::{
    CACHED_BYTES_MAX, CACHED_SUBJECT_BYTES_MAX, CACHED_SUBJECTS_MAX, EAGER_CACHE_THRESHOLD,
};

/// A hint: the cache index at which the previous answer was found. A stale hint costs one
/// comparison. Each session keeps one, and so does each lane (a queue from another shard).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheHint(u32);

#[derive(Debug)]
pub(super) struct Cache {
    table: HashTable<Location>,
    entries: Vec<Entry>,
    /// The CLOCK hand: the index at which the next eviction scan resumes.
    hand: usize,
    /// The number of entries that the hand still has to visit, times `CALLS_PER_SWEEP`.
    sweep_credit: usize,
    /// Total memory of all entries, including their heap allocations.
    bytes: usize,
    pub(super) bytes_max: usize,
    admission_filter: AdmissionFilter,
    /// The total number of subscriptions and groups in the cached answers.
    recipient_count: usize,
    /// The most subscriptions and groups that any one answer has had.
    max_recipients: usize,
    /// Every audience that has had a cached answer. [`Audience::ALL`] comes first.
    audiences: Vec<Audience>,
    hasher: KeyedHasher,
}

/// The index of a subject's entry. The tag, taken from the subject's hash, lets lookups skip other
/// subjects' entries, and lets the table grow without reading entries.
#[derive(Clone, Copy, Debug)]
struct Location {
    tag: Tag,
    index: u32,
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

/// Memory per entry, including its location. The table's load factor is at most 7/8.
const ENTRY_BYTES: usize = size_of::<Entry>() + 12;

/// Maximum number of entries scanned to find an eviction victim.
const EVICTION_SCAN_MAX: usize = 64;
/// Maximum number of evictions for one new entry.
const EVICTIONS_PER_INSERT_MAX: usize = 256;

/// The number of [`Cache::age`] calls in which the hand visits all entries.
const CALLS_PER_SWEEP: usize = 32;

/// The result of [`Cache::lookup`].
pub(super) enum CacheLookup {
    Current(CacheHint),
    /// The answer is stale and must be recomputed.
    Stale(CacheHint),
    Absent,
}

impl Cache {
    /// `hasher` must be the one that produces the hashes passed to the other methods.
    pub(super) fn new(hasher: KeyedHasher) -> Cache {
        Cache {
            table: HashTable::new(),
            entries: Vec::new(),
            hand: 0,
            sweep_credit: 0,
            bytes: 0,
            bytes_max: CACHED_BYTES_MAX,
            admission_filter: AdmissionFilter::default(),
            recipient_count: 0,
            max_recipients: 0,
            audiences: vec![Audience::ALL],
            hasher,
        }
    }

    #[inline(always)]
    pub(super) fn lookup(
        &mut self,
        scope: Scope,
        subject: &[u8],
        hint: CacheHint,
        epochs: &Epochs,
    ) -> CacheLookup {
        let index = match self.entries.get(hint.0 as usize) {
            Some(entry) if bytes_eq(entry.answer.subject(), subject) => hint.0,
            _ => match self.find(scope, subject, self.hasher.hash_bytes(subject)) {
                Some(index) => index,
                None => return CacheLookup::Absent,
            },
        };

        let entry = &mut self.entries[index as usize];
        // Write only if the flag changes.
        if !entry.answer.used {
            entry.answer.used = true;
        }

        if entry.stamp == epochs.stamp(scope, entry.answer.epoch_indices) {
            CacheLookup::Current(CacheHint(index))
        } else if entry.stamp.scope() == scope {
            CacheLookup::Stale(CacheHint(index))
        } else {
            self.lookup_other_scope(scope, subject, epochs)
        }
    }

    /// The slow path for a hint that points to the same subject in another scope.
    #[cold]
    #[inline(never)]
    fn lookup_other_scope(&mut self, scope: Scope, subject: &[u8], epochs: &Epochs) -> CacheLookup {
        let Some(index) = self.find(scope, subject, self.hasher.hash_bytes(subject)) else {
            return CacheLookup::Absent;
        };

        let entry = &mut self.entries[index as usize];
        entry.answer.used = true;
        if entry.stamp == epochs.stamp(scope, entry.answer.epoch_indices) {
            CacheLookup::Current(CacheHint(index))
        } else {
            CacheLookup::Stale(CacheHint(index))
        }
    }

    #[inline]
    pub(super) fn tag(&self, scope: Scope, subject: &[u8]) -> Tag {
        Tag::new(scope, self.hasher.hash_bytes(subject))
    }

    /// The likely position of the answer for a subject with this tag.
    #[inline]
    pub(super) fn hint_for(&self, tag: Tag) -> Option<CacheHint> {
        let found = self
            .table
            .find(tag.hash(), |location| location.tag == tag)?;
        Some(CacheHint(found.index))
    }

    #[inline]
    fn find(&self, scope: Scope, subject: &[u8], hash: u64) -> Option<u32> {
        let tag = Tag::new(scope, hash);
        // A subject has a different tag in each scope, so the scope need not be compared.
        let found = self.table.find(tag.hash(), |location| {
            location.tag == tag
                && bytes_eq(self.answer(CacheHint(location.index)).subject(), subject)
        })?;
        Some(found.index)
    }

    #[inline]
    pub(super) fn answer(&self, hint: CacheHint) -> &Answer {
        &self.entries[hint.0 as usize].answer
    }

    /// The answer at a possibly stale hint. Returns `None` if there is no longer an entry at that
    /// index.
    pub(super) fn get(&self, hint: CacheHint) -> Option<&Answer> {
        Some(&self.entries.get(hint.0 as usize)?.answer)
    }

    /// Whether to cache the answer for a subject that has no entry. `hash` is the subject's hash.
    pub(super) fn admits(&mut self, scope: Scope, subject: &[u8], hash: u64) -> bool {
        subject.len() <= CACHED_SUBJECT_BYTES_MAX
            && (!self.is_selective() || self.admission_filter.record_lookup(Tag::new(scope, hash)))
    }

    /// Whether the cache admits only subjects that are looked up repeatedly.
    pub(super) fn is_selective(&self) -> bool {
        self.entries.len() >= EAGER_CACHE_THRESHOLD
    }

    /// Replaces a stale answer. Returns the new answer as the error if it does not fit.
    pub(super) fn refresh(
        &mut self,
        hint: CacheHint,
        mut answer: Answer,
        hash: u64,
        epochs: &Epochs,
    ) -> Result<CacheHint, Answer> {
        let entry = &mut self.entries[hint.0 as usize];
        debug_assert_eq!(entry.answer.subject(), answer.subject());
        let bytes = self.bytes - entry.bytes() + ENTRY_BYTES + answer.heap_bytes();
        let scope = entry.stamp.scope();
        if bytes > self.bytes_max {
            self.remove_entry(hint.0 as usize);
            return self.insert(scope, answer, hash, epochs);
        }

        self.bytes = bytes;
        self.recipient_count = self.recipient_count - entry.answer.width() + answer.width();
        self.max_recipients = self.max_recipients.max(answer.width());
        answer.epoch_indices = entry.answer.epoch_indices;
        entry.stamp = epochs.stamp(scope, answer.epoch_indices);
        entry.answer = answer;
        Ok(hint)
    }

    /// Caches the answer for a subject that has no entry. Returns the answer as the error if it
    /// does not fit.
    pub(super) fn insert(
        &mut self,
        scope: Scope,
        mut answer: Answer,
        hash: u64,
        epochs: &Epochs,
    ) -> Result<CacheHint, Answer> {
        let bytes = ENTRY_BYTES + answer.heap_bytes();
        if !self.evict_for(bytes) {
            return Err(answer);
        }

        answer.epoch_indices = epochs.indices_for(scope.account(), answer.subject());
        let stamp = epochs.stamp(scope, answer.epoch_indices);
        let audience = scope.audience();
        if !self.audiences.contains(&audience) {
            self.audiences.push(audience);
        }

        self.bytes += bytes;
        self.recipient_count += answer.width();
        self.max_recipients = self.max_recipients.max(answer.width());

        let hint = CacheHint(u32::try_from(self.entries.len()).unwrap_or(u32::MAX));
        self.entries.push(Entry { answer, stamp });
        let tag = Tag::new(scope, hash);
        let location = Location { tag, index: hint.0 };
        self.table
            .insert_unique(tag.hash(), location, |slot| slot.tag.hash());
        Ok(hint)
    }

    /// Invalidates the answers for one subject of an account, after its literal pattern was added,
    /// changed or removed.
    pub(super) fn invalidate(&mut self, account: AccountId, subject: &[u8], hash: u64) {
        for index in 0..self.audiences.len() {
            let scope = Scope::new(account, self.audiences[index]);
            if let Some(entry_index) = self.find(scope, subject, hash) {
                self.entries[entry_index as usize].stamp = Stamp::stale(scope);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    pub(super) fn recipient_count(&self) -> usize {
        self.recipient_count
    }

    pub(super) fn max_width(&self) -> usize {
        self.max_recipients
    }

    /// Total memory of all entries, excluding spare capacity.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of entries that fit without reallocating.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity().max(self.table.capacity())
    }

    /// Evicts some entries that were not used since the hand last passed them. Called at regular
    /// intervals. The hand visits all entries in `CALLS_PER_SWEEP` calls, or fewer if most of the
    /// capacity is unused.
    pub(super) fn age(&mut self) {
        self.sweep_credit += self.entries.capacity();
        let count = self.sweep_credit / CALLS_PER_SWEEP;
        self.sweep_credit %= CALLS_PER_SWEEP;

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
                // The last entry moves into this index, so the hand stays.
                self.remove_entry(self.hand);
            }
        }

        // Free the memory that the remaining entries do not need.
        let len = self.entries.len();
        if self.entries.capacity() > 64 && len < self.entries.capacity() / 4 {
            self.entries.shrink_to(len * 2);
            self.table
                .shrink_to(len * 2, |location| location.tag.hash());
        }
        if len == 0 {
            self.entries = Vec::new();
            self.table = HashTable::new();
        }
        if len < EAGER_CACHE_THRESHOLD / 2 {
            self.admission_filter.clear();
        }
    }

    /// Evicts answers until `bytes` more fit. Returns `false` if that is impossible or would take
    /// too long.
    fn evict_for(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes_max {
            return false;
        }

        for _ in 0..EVICTIONS_PER_INSERT_MAX {
            let fits = self.bytes + bytes <= self.bytes_max;
            if fits && self.entries.len() < CACHED_SUBJECTS_MAX {
                return true;
            }
            if self.entries.is_empty() {
                return false;
            }
            let index = self.pick_victim();
            self.remove_entry(index);
        }
        false
    }

    /// Picks an eviction victim with CLOCK: an entry that was used since the hand last passed it
    /// gets a second chance.
    fn pick_victim(&mut self) -> usize {
        for _ in 0..EVICTION_SCAN_MAX {
            self.hand = (self.hand + 1) % self.entries.len();
            if !std::mem::take(&mut self.entries[self.hand].answer.used) {
                break;
            }
        }
        self.hand
    }

    /// Removes an entry, and moves the last entry into its index.
    fn remove_entry(&mut self, index: usize) {
        let tag = self.tag_of(index);
        let to_u32 = |index: usize| u32::try_from(index).unwrap_or(u32::MAX);
        let entry = self.entries.swap_remove(index);
        self.bytes -= entry.bytes();
        self.recipient_count -= entry.answer.width();

        let removed = self
            .table
            .find_entry(tag.hash(), |location| location.index == to_u32(index));
        if let Ok(location) = removed {
            location.remove();
        }

        // Point the location of the moved entry to its new index.
        let last = self.entries.len();
        if index < last {
            let hash = self.tag_of(index).hash();
            if let Some(moved) = self
                .table
                .find_mut(hash, |location| location.index == to_u32(last))
            {
                moved.index = to_u32(index);
            }
        }
    }

    fn tag_of(&self, index: usize) -> Tag {
        let entry = &self.entries[index];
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

    /// Spreads the tag over all 64 bits, because the table takes the bucket from the low bits and
    /// the control byte from the high bits.
    #[inline]
    fn hash(self) -> u64 {
        u64::from(self.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}
