//! The message IDs within the duplicate window. *Hot path.*
//!
//! IDs can be long, so each is represented by a 12-byte fingerprint from two hashes with secret
//! keys. A publisher cannot craft a collision, and accidental ones do not happen in practice.
//! Fingerprints are kept in message order, grouped into *runs*, within which sequence and time are
//! stored as small offsets.

use crate::json::Nanos;
use std::collections::VecDeque;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::{KeyedHasher, StableHasher};
use trunkline_log::Sequence;

#[derive(Debug)]
pub(in crate::stream) struct MessageIds {
    seed: u64,
    hashers: [StableHasher; 2],
    /// Hashes fingerprints for `latest`. Backups reveal `seed`, and a restored one chooses its own
    /// fingerprints, so the table needs a secret that is never saved.
    table_hasher: KeyedHasher,
    runs: VecDeque<IdRun>,
    /// The key of the oldest ID. A key combines a run's number with an index in that run, and wraps
    /// around.
    first_key: u32,
    count: usize,
    /// Maps each ID to the key of its latest entry. Unlike a `HashMap`, this table grows without
    /// stalling the shard.
    latest: KeyTable,
    /// The IDs of removed messages that earlier leaders have saved, one set for each seed. They
    /// only expire.
    inherited: Vec<MessageIds>,
}

/// The IDs of one run, from some sequence on.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunTail<'a> {
    run: &'a IdRun,
    entries: &'a [IdEntry],
}

#[derive(Debug)]
struct IdRun {
    /// The sequence and time of the run's first message.
    sequence: Sequence,
    time: u64,
    ids: Vec<IdEntry>,
}

#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct IdEntry {
    fingerprint: IdFingerprint,
    /// The offsets from the run's first message: the sequence in the high bits, the time in the low
    /// `TIME_BITS`.
    offsets: u64,
}

/// The fingerprint of an ID.
type IdFingerprint = [u32; 3];

const IDS_PER_RUN: u32 = 1024;

/// The width of a time offset. A run spans at most 73 minutes, so there are enough keys for any
/// window.
const TIME_BITS: u32 = 42;

const EXPIRED_PER_CALL: usize = 1024;

/// The memory used by an ID, including its share of the table, which is between half full and full.
const ID_BYTES: usize = size_of::<IdEntry>() + 16;

/// A text whose hashes are saved together with the IDs and the seed. If another version computes
/// different hashes for it, its hash function has changed, and the saved IDs are unusable.
const HASH_PROBE: &[u8] =
    b"Each length has its own way through the hash function, so this text is long \
                       enough for all of them, and each of its beginnings counts. It takes more \
                       than a hundred and twenty-eight bytes, and then as many again, to reach the \
                       widest loop of the function.";

impl IdRun {
    fn sequence_of(&self, entry: IdEntry) -> Sequence {
        self.sequence.saturating_add(entry.offsets >> TIME_BITS)
    }

    fn time_of(&self, entry: IdEntry) -> u64 {
        self.time.saturating_add(entry.offsets % (1 << TIME_BITS))
    }

    /// Packs the offsets of a message. Returns `None` if it needs a new run.
    fn offsets(&self, sequence: Sequence, time: u64) -> Option<u64> {
        let sequence_offset = sequence.checked_sub(self.sequence)?;
        let time_offset = time.saturating_sub(self.time);
        let fits = sequence_offset >> (64 - TIME_BITS) == 0 && time_offset >> TIME_BITS == 0;
        (fits && self.ids.len() < IDS_PER_RUN as usize)
            .then_some(sequence_offset << TIME_BITS | time_offset)
    }
}

impl MessageIds {
    /// Creates an empty set. `seed` must be secret, so that clients cannot craft collisions.
    pub(in crate::stream) fn new(seed: u64) -> MessageIds {
        MessageIds {
            seed,
            hashers: [seed, !seed.rotate_left(17)].map(StableHasher::with_seed),
            table_hasher: KeyedHasher::default(),
            runs: VecDeque::new(),
            first_key: 0,
            count: 0,
            latest: KeyTable::new(),
            inherited: Vec::new(),
        }
    }

    /// Returns the sequence of the message with this ID, if it is within the window.
    pub(in crate::stream) fn find(&self, id: &[u8], window: Nanos, now: u64) -> Option<Sequence> {
        let key = self.key_of(self.fingerprint(id));
        key.and_then(|key| self.sequence_if_in_window(key, window, now))
            .or_else(|| self.find_inherited(id, window, now))
    }

    #[inline]
    fn find_inherited(&self, id: &[u8], window: Nanos, now: u64) -> Option<Sequence> {
        self.inherited
            .iter()
            .find_map(|ids| ids.find(id, window, now))
    }

    /// Adds an ID. Messages must be added in order.
    pub(in crate::stream) fn insert(&mut self, id: &[u8], sequence: Sequence, time: u64) {
        self.insert_fingerprint(self.fingerprint(id), sequence, time);
    }

    /// Combines [`MessageIds::find`] and, if that finds nothing, [`MessageIds::insert`] in one
    /// lookup.
    #[inline]
    pub(in crate::stream) fn find_or_insert(
        &mut self,
        id: &[u8],
        window: Nanos,
        now: u64,
        sequence: Sequence,
        time: u64,
    ) -> Option<Sequence> {
        if window == Nanos::ZERO {
            return None;
        }
        let fingerprint = self.fingerprint(id);
        let previous_key = self.key_of(fingerprint);
        let original = previous_key
            .and_then(|key| self.sequence_if_in_window(key, window, now))
            .or_else(|| self.find_inherited(id, window, now));
        if original.is_none() {
            self.replace(previous_key, fingerprint, sequence, time);
        }
        original
    }

    /// Returns the sequence of the entry at `key`, if it is within the window.
    fn sequence_if_in_window(&self, key: u32, window: Nanos, now: u64) -> Option<Sequence> {
        let (run, entry) = self.entry_at(key);
        (!is_expired(run.time_of(entry), window, now)).then_some(run.sequence_of(entry))
    }

    fn insert_fingerprint(&mut self, fingerprint: IdFingerprint, sequence: Sequence, time: u64) {
        self.replace(self.key_of(fingerprint), fingerprint, sequence, time);
    }

    /// Adds an ID, superseding its previous entry `previous_key`.
    #[inline]
    fn replace(
        &mut self,
        previous_key: Option<u32>,
        fingerprint: IdFingerprint,
        sequence: Sequence,
        time: u64,
    ) {
        if let Some(previous_key) = previous_key {
            self.latest.remove(self.hash_of(fingerprint), previous_key);
        }

        // Start a new run if the last one cannot hold the message.
        let last = self.runs.back();
        let offsets = last.and_then(|run| run.offsets(sequence, time));
        if offsets.is_none() {
            // After a full run, the next one will probably fill up too.
            let is_full = last.is_some_and(|run| run.ids.len() == IDS_PER_RUN as usize);
            let ids = Vec::with_capacity(usize::from(is_full) * IDS_PER_RUN as usize);
            self.runs.push_back(IdRun {
                sequence,
                time,
                ids,
            });
        }

        let index = self.runs.len() - 1;
        let offsets = offsets.unwrap_or(0);
        let ids = &mut self.runs[index].ids;
        let offset = u32::try_from(index * IDS_PER_RUN as usize + ids.len());
        let offset = offset.expect("memory runs out before the number of IDs overflows a u32");
        ids.push(IdEntry {
            fingerprint,
            offsets,
        });

        let key = self.first_run_key().wrapping_add(offset);
        self.latest.insert(self.hash_of(fingerprint), key);
        self.count += 1;
    }

    /// Drops up to [`EXPIRED_PER_CALL`] IDs that are older than the window.
    pub(in crate::stream) fn expire_old(&mut self, window: Nanos, now: u64) {
        self.inherited.retain_mut(|ids| {
            ids.expire_old(window, now);
            !ids.is_empty()
        });

        for _ in 0..self.count.min(EXPIRED_PER_CALL) {
            let (run, entry) = self.entry_at(self.first_key);
            if !is_expired(run.time_of(entry), window, now) {
                return;
            }

            let is_last_of_run = (self.first_key % IDS_PER_RUN) as usize + 1 == run.ids.len();
            self.latest
                .remove(self.hash_of(entry.fingerprint), self.first_key);
            self.count -= 1;
            if !is_last_of_run {
                self.first_key += 1;
                continue;
            }

            self.first_key = self.first_run_key().wrapping_add(IDS_PER_RUN);
            self.runs.pop_front();
            if self.runs.len() < self.runs.capacity() / 8 {
                self.runs.shrink_to(2 * self.runs.len());
            }
        }
    }

    /// Drops the IDs of the messages from `first` on.
    pub(in crate::stream) fn truncate(&mut self, first: Sequence) {
        while self.count > 0 {
            let index = self.runs.len() - 1;
            let offset = index * IDS_PER_RUN as usize + self.runs[index].ids.len() - 1;
            let offset =
                u32::try_from(offset).expect("the offset of an existing entry fits in a u32");
            let key = self.first_run_key().wrapping_add(offset);
            let (run, entry) = self.entry_at(key);
            if run.sequence_of(entry) < first {
                return;
            }

            self.latest.remove(self.hash_of(entry.fingerprint), key);
            self.count -= 1;
            self.runs[index].ids.pop();
            if self.runs[index].ids.is_empty() {
                self.runs.pop_back();
            }
        }

        self.runs = VecDeque::new();
        self.first_key = 0;
    }

    /// Returns the approximate memory usage.
    pub(in crate::stream) fn bytes(&self) -> usize {
        let inherited: usize = self.inherited.iter().map(|ids| ids.count).sum();
        (self.count + inherited) * ID_BYTES
    }

    /// Whether the set has no IDs of its own.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns when the oldest ID expires.
    pub(in crate::stream) fn next_deadline(&self, window: Nanos) -> Option<u64> {
        let time = self
            .inherited
            .iter()
            .chain([self])
            .filter(|ids| !ids.is_empty())
            .map(|ids| ids.entry_at(ids.first_key))
            .map(|(run, entry)| run.time_of(entry))
            .min()?;
        Some(time.saturating_add(window_nanos(window)))
    }

    fn first_run_key(&self) -> u32 {
        self.first_key - self.first_key % IDS_PER_RUN
    }

    fn entry_at(&self, key: u32) -> (&IdRun, IdEntry) {
        let run = &self.runs[(key.wrapping_sub(self.first_run_key()) / IDS_PER_RUN) as usize];
        (run, run.ids[(key % IDS_PER_RUN) as usize])
    }

    fn key_of(&self, fingerprint: IdFingerprint) -> Option<u32> {
        let is_match = |key: u32| self.entry_at(key).1.fingerprint == fingerprint;
        self.latest.find(self.hash_of(fingerprint), is_match)
    }

    #[inline]
    fn hash_of(&self, fingerprint: IdFingerprint) -> u64 {
        self.table_hasher
            .hash_bytes(fingerprint.map(u32::to_le_bytes).as_flattened())
    }

    #[expect(clippy::cast_possible_truncation, reason = "it takes halves")]
    fn fingerprint(&self, id: &[u8]) -> IdFingerprint {
        let [first, second] = self.hashers.each_ref().map(|key| key.hash_bytes(id));
        [(first >> 32) as u32, first as u32, (second >> 32) as u32]
    }

    pub(super) fn check_invariants(&self) {
        let MessageIds {
            runs,
            count,
            latest,
            inherited,
            // These only determine how entries are identified.
            seed: _,
            hashers: _,
            table_hasher: _,
            first_key: _,
        } = self;

        inherited.iter().for_each(MessageIds::check_invariants);
        assert!(*count <= runs.iter().map(|run| run.ids.len()).sum());
        assert!(
            latest.len() <= *count,
            "the table names only ids that are kept"
        );
    }
}

/// Serialization, for checkpoints and Raft snapshots.
impl MessageIds {
    /// Returns the seed and the probe hash, which are needed to use saved IDs again.
    pub(in crate::stream) fn saved_keys(&self) -> [u64; 2] {
        let prefix_lens = (0..=HASH_PROBE.len()).step_by(3);
        let hashes = prefix_lens.map(|end| self.hashers[0].hash_bytes(&HASH_PROBE[..end]));
        [self.seed, hashes.fold(0, u64::wrapping_add)]
    }

    /// Creates an empty set with the seed and probe hash from [`MessageIds::saved_keys`]. Returns
    /// `None` if the seed now produces a different probe hash.
    pub(in crate::stream) fn with_saved_keys(saved: [u64; 2]) -> Option<MessageIds> {
        Some(MessageIds::new(saved[0])).filter(|ids| ids.saved_keys() == saved)
    }

    /// Returns the first sequence of the last run.
    pub(in crate::stream) fn last_run_start(&self) -> Option<Sequence> {
        self.runs.back().map(|run| run.sequence)
    }

    /// Serializes the first run that starts in `from..end`, omitting messages from `end` on.
    /// Returns the value of `from` for the next call.
    pub(in crate::stream) fn save_run(
        &self,
        from: Sequence,
        end: Sequence,
        out: &mut Vec<u8>,
    ) -> Option<Sequence> {
        let index = self.runs.partition_point(|run| run.sequence < from);
        let run = self.runs.get(index).filter(|run| run.sequence < end)?;

        let expired_count = if index == 0 {
            self.first_key % IDS_PER_RUN
        } else {
            0
        };
        let entries = &run.ids[expired_count as usize..];
        let count = entries.partition_point(|entry| run.sequence_of(*entry) < end);
        let entries = &entries[..count];
        RunTail { run, entries }.write(out);
        Some(run.sequence + 1)
    }

    /// Loads the output of [`MessageIds::save_run`], omitting IDs outside the window. Returns
    /// `None` if the data is truncated.
    pub(in crate::stream) fn restore_run(
        &mut self,
        mut saved: &[u8],
        window: Nanos,
        now: u64,
    ) -> Option<()> {
        let run = take_run_head(&mut saved)?;
        for entry in read_entries(saved)? {
            let time = run.time_of(entry);
            if !is_expired(time, window, now) {
                self.insert_fingerprint(entry.fingerprint, run.sequence_of(entry), time);
            }
        }
        Some(())
    }

    /// Returns the IDs from the sequence `from` on, as far as they are in one run.
    pub(super) fn run_tail(&self, from: Sequence) -> Option<RunTail<'_>> {
        let index = self.runs.partition_point(|run| run.sequence <= from);
        self.runs.range(index.saturating_sub(1)..).find_map(|run| {
            let start = run
                .ids
                .partition_point(|entry| run.sequence_of(*entry) < from);
            let entries = &run.ids[start..];
            (!entries.is_empty()).then_some(RunTail { run, entries })
        })
    }

    /// Adds the IDs that this set lacks from a run that was saved with the hash keys `keys`.
    /// Returns the time of the run's last ID, or `None` if the run is unusable.
    pub(super) fn inherit_run(
        &mut self,
        keys: [u64; 2],
        mut saved: &[u8],
        window: Nanos,
        now: u64,
    ) -> Option<u64> {
        let run = take_run_head(&mut saved)?;
        let mut sets = std::mem::take(&mut self.inherited);
        let mut index = sets.iter().position(|ids| ids.seed == keys[0]);
        let mut known: Option<RunTail<'_>> = None;
        let mut last_time = None;

        for entry in read_entries(saved).into_iter().flatten() {
            let sequence = run.sequence_of(entry);
            let time = run.time_of(entry);
            last_time = Some(time);

            // A follower usually has every ID, in the same order.
            known = known
                .and_then(RunTail::without_first)
                .filter(|tail| tail.first() == sequence)
                .or_else(|| self.run_tail(sequence));
            if known.is_some_and(|tail| tail.first() == sequence) || is_expired(time, window, now) {
                continue;
            }

            if index.is_none()
                && let Some(ids) = MessageIds::with_saved_keys(keys)
            {
                index = Some(sets.len());
                sets.push(ids);
            }
            let Some(index) = index else { break };
            sets[index].insert_fingerprint(entry.fingerprint, sequence, time);
        }
        self.inherited = sets;
        last_time
    }

    pub(super) fn forget_inherited(&mut self) {
        self.inherited = Vec::new();
    }
}

impl<'a> RunTail<'a> {
    /// The sequence at which the whole run starts.
    pub(super) fn run_start(self) -> Sequence {
        self.run.sequence
    }

    pub(super) fn first(self) -> Sequence {
        self.run.sequence_of(self.entries[0])
    }

    pub(super) fn last(self) -> Sequence {
        self.run.sequence_of(self.entries[self.entries.len() - 1])
    }

    pub(super) fn last_time(self) -> u64 {
        self.run.time_of(self.entries[self.entries.len() - 1])
    }

    pub(super) fn sequences(self) -> impl Iterator<Item = Sequence> + 'a {
        self.entries
            .iter()
            .map(|entry| self.run.sequence_of(*entry))
    }

    fn without_first(self) -> Option<RunTail<'a>> {
        let entries = &self.entries[1..];
        (!entries.is_empty()).then_some(RunTail { entries, ..self })
    }

    /// Serializes the run's head, and these IDs.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let head = [self.run.sequence, self.run.time];
        out.extend_from_slice(head.map(u64::to_le_bytes).as_flattened());
        self.write_entries(out);
    }

    /// Serializes IDs that continue the output of [`RunTail::write`].
    pub(super) fn write_entries(self, out: &mut Vec<u8>) {
        for entry in self.entries {
            out.extend_from_slice(entry.fingerprint.map(u32::to_le_bytes).as_flattened());
            out.extend_from_slice(&entry.offsets.to_le_bytes());
        }
    }
}

fn take_run_head(rest: &mut &[u8]) -> Option<IdRun> {
    Some(IdRun {
        sequence: u64::from_le_bytes(take(rest)?),
        time: u64::from_le_bytes(take(rest)?),
        ids: Vec::new(),
    })
}

/// Returns `None` if the last entry is truncated.
fn read_entries(mut rest: &[u8]) -> Option<impl Iterator<Item = IdEntry>> {
    let is_whole = rest.len().is_multiple_of(size_of::<IdEntry>());
    let entries = std::iter::from_fn(move || {
        let rest = &mut rest;
        Some(IdEntry {
            fingerprint: [take(rest)?, take(rest)?, take(rest)?].map(u32::from_le_bytes),
            offsets: u64::from_le_bytes(take(rest)?),
        })
    });
    is_whole.then_some(entries)
}

fn take<const BYTES: usize>(rest: &mut &[u8]) -> Option<[u8; BYTES]> {
    rest.split_off(..BYTES)?.try_into().ok()
}

/// Cuts the IDs of messages after `last` off a serialized run. Returns `None` if it is malformed.
pub(super) fn truncate_run(saved: &[u8], last: Sequence) -> Option<&[u8]> {
    let mut entries = saved;
    let run = take_run_head(&mut entries)?;
    let kept = read_entries(entries)?
        .take_while(|entry| run.sequence_of(*entry) <= last)
        .count();
    if kept > IDS_PER_RUN as usize {
        return None;
    }

    let head_len = saved.len() - entries.len();
    Some(&saved[..head_len + kept * size_of::<IdEntry>()])
}

fn is_expired(time: u64, window: Nanos, now: u64) -> bool {
    now.saturating_sub(time) >= window_nanos(window)
}

pub(super) fn window_nanos(window: Nanos) -> u64 {
    u64::try_from(window.0).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use trunkline_base::rng::Rng;

    #[test]
    fn ids_are_known_as_long_as_the_window() {
        let window = Nanos(10);
        let mut ids = MessageIds::new(1);
        ids.insert(b"a", 1, 100);
        ids.insert(b"b", 2, 105);
        assert_eq!(ids.find(b"a", window, 109), Some(1));
        assert_eq!(ids.find(b"a", window, 110), None);
        assert_eq!(ids.next_deadline(window), Some(110));
        ids.insert(b"a", 3, 110);
        ids.expire_old(window, 114);
        assert_eq!(ids.find(b"a", window, 114), Some(3));
        assert_eq!(ids.find(b"b", window, 114), Some(2));
        ids.expire_old(window, 1000);
        assert_eq!((ids.runs.len(), ids.next_deadline(window)), (0, None));
    }

    #[test]
    fn the_newest_ids_are_forgotten() {
        let mut ids = MessageIds::new(1);
        let window = Nanos(2500);
        let insert = |ids: &mut MessageIds, at: u64| ids.insert(&at.to_le_bytes(), at, at);
        let knows = |ids: &MessageIds, at: u64| ids.find(&at.to_le_bytes(), window, 3000).is_some();
        (1..=3000).for_each(|at| insert(&mut ids, at));
        ids.expire_old(window, 3000);
        ids.truncate(1000);
        assert!((1..=3000).all(|at| knows(&ids, at) == (501..1000).contains(&at)));
        insert(&mut ids, 1000);
        assert!(knows(&ids, 1000));
        ids.truncate(1);
        assert_eq!((ids.bytes(), ids.next_deadline(window)), (0, None));
        insert(&mut ids, 2000);
        assert!(knows(&ids, 2000));
    }

    /// Covers gaps that are too long for a run, keys that wrap around, and restarts.
    #[test]
    fn ids_agree_with_a_plain_table() {
        let mut rng = Rng::from_seed(1);
        let window = Nanos(5 << TIME_BITS);
        let mut ids = MessageIds::new(1);
        let mut plain = BTreeMap::new();
        ids.first_key = 0u32.wrapping_sub(2 * IDS_PER_RUN);
        let mut sequence = 0;
        let mut now = 0;
        let mut duplicates = 0;
        for step in 1..=40_000 {
            sequence += if rng.below(3000) == 0 { 1 << 22 } else { 1 };
            now += if rng.below(1000) == 0 {
                1 << TIME_BITS
            } else {
                7
            };
            let id = rng.below(8000).to_le_bytes();
            let entry = plain
                .get(&id)
                .filter(|(_, at)| !is_expired(*at, window, now));
            let entry = entry.map(|(sequence, _)| *sequence);
            assert_eq!(ids.find(&id, window, now), entry, "{step}");
            duplicates += u32::from(entry.is_some());
            ids.insert(&id, sequence, now);
            plain.insert(id, (sequence, now));
            ids.expire_old(window, now);
            if step % 9000 == 0 {
                let mut again = MessageIds::with_saved_keys(ids.saved_keys()).expect("the keys");
                let mut from = 0;
                let mut out = Vec::new();
                while let Some(next) = ids.save_run(from, sequence + 1, &mut out) {
                    let saved = std::mem::take(&mut out);
                    again.restore_run(&saved, window, now).expect("a run");
                    from = next;
                }
                ids = again;
            }
        }
        assert!(duplicates > 1000, "{duplicates}");
        assert!(MessageIds::with_saved_keys([1, 2]).is_none());
    }
}
