//! Evicts a closed segment's entries (per-message index records) from memory, and reloads them. A
//! small summary of the sequences and subjects stays in memory. *Control path.*
//!
//! Invariant: entries are reloaded only if they agree with the summary, so a log's counts stay
//! exact whatever happens to its files.

use super::entry::{LOST, lower_bound};
use super::summary::{SPAN_MAX, runs_of};
use super::{Entry, IndexFile, Segment, Summary};
use crate::format::record::{MESSAGE_EXTRA_BYTES, length};
use crate::messages::cold::ColdSubjects;
use crate::messages::subjects::{SubjectId, SubjectState};
use crate::messages::tally::tally;
use crate::{Sequence, Stored};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The subject of an entry loaded from a single block. Such entries are used only to read messages.
const UNKNOWN_SUBJECT: u32 = u32::MAX - 1;

/// The number of messages whose entries are in index files, and the memory that they still use.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct InFiles {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Segment {
    /// Whether a summary can describe the segment's entries.
    pub(crate) fn can_have_index(&self) -> bool {
        self.entries.last().is_some_and(|it| it.distance < SPAN_MAX) && !self.has_lost()
    }

    pub(crate) fn write_index(
        &self,
        cold: &ColdSubjects,
        block_entries: usize,
    ) -> (IndexFile, Vec<u8>) {
        let entries = self.from(0).map(|(_, entry)| entry);
        let file = self.file.as_ref().expect("the log uses file storage");
        IndexFile::write(entries, file, self.is_cold.then_some(cold), block_entries)
    }

    /// Marks the segment as cold, so that its summary lists no subjects. Its entries must be in
    /// memory, and it must have no index file.
    pub(crate) fn make_cold(&mut self) {
        assert!(!self.is_evicted && self.index_file.is_none());
        self.summary = None;
        self.is_cold = true;
    }

    /// Whether a summary exists already, which makes [`Segment::evict`] cheap.
    pub(crate) fn has_summary(&self) -> bool {
        self.summary.is_some()
    }

    /// Frees the entries, which must be in the index file.
    pub(crate) fn evict(&mut self) {
        assert!(
            self.index_file.is_some() || self.is_evicted,
            "it has an index"
        );
        if self.summary.is_none() {
            let subjects = if self.is_cold {
                Vec::new()
            } else {
                self.subjects()
            };
            self.summary = Some(Box::new(self.summarise(&subjects)));
        }
        self.set_entries(Vec::new());
        self.is_evicted = true;
        self.has_new_removals = false;
    }

    pub(super) fn summarise(&self, subjects: &[(SubjectId, SubjectState)]) -> Summary {
        let (_, first_time) = self.first_message().expect("the segment has messages");
        let runs = runs_of(self.from(0).map(|(_, entry)| entry.distance));
        Summary::new(self.base, first_time, &runs, subjects)
    }

    /// The memory used by the entries.
    pub(crate) fn entries_bytes(&self) -> u64 {
        let postings: usize = self.postings.values().map(|it| size_of_val(&**it)).sum();
        (self.entries.capacity() * size_of::<Entry>() + postings) as u64
    }

    /// The memory that remains in use after eviction.
    pub(crate) fn summary_bytes(&self) -> u64 {
        let summary = self.summary.as_ref().map_or(0, |summary| summary.bytes());
        let blocks = self.index_file.as_ref().map_or(0, IndexFile::memory);
        (size_of::<Segment>() + summary + blocks) as u64
    }

    /// The index block to read for a message. `None` means that the whole index should be read:
    /// there is no index file, it has only one block, or the reader appears sequential because the
    /// previous message's entry is loaded.
    pub(crate) fn block_for(&self, sequence: Sequence) -> Option<usize> {
        let file = self.index_file.as_ref()?;
        let before = self.entries[..self.lower_bound(sequence)].last();
        let next = before.and_then(|entry| self.first_from(self.sequence_of(entry) + 1));
        let is_alone = next != Some(sequence) && file.blocks.len() > 1;
        is_alone.then(|| file.block_of(self.distance_to(sequence)))
    }

    /// Loads one block of the index file. `None` if it does not match the segment.
    pub(crate) fn load_block(
        &mut self,
        block: usize,
        bytes: &[u8],
        cold: &ColdSubjects,
    ) -> Option<()> {
        let file = self.index_file.as_ref()?;
        let summary = self.evicted()?;
        let mut entries = file.read(block..block + 1, bytes, self.file.as_ref()?)?;
        let range = file.distances_of(block);
        entries.retain(|entry| range.contains(&entry.distance) && summary.contains(entry.distance));
        if entries.len() != summary.count_from(range.start) - summary.count_from(range.end) {
            return None;
        }
        let [start, end] = [range.start, range.end]
            .map(|at| self.entries.partition_point(|entry| entry.distance < at));
        if self.is_cold {
            name_subjects(&mut entries, cold)?
        } else {
            entries
                .iter_mut()
                .for_each(|it| it.subject = UNKNOWN_SUBJECT)
        }
        self.entries.splice(start..end, entries);
        Some(())
    }

    /// Drops the entries in `found` whose messages were removed while the file was being read.
    pub(crate) fn retain_live(&self, found: &mut Vec<Entry>) {
        found.retain(|entry| self.contains(self.sequence_of(entry)));
    }

    /// Loads all blocks of the index file. `None` if they do not match the segment.
    pub(crate) fn load(&mut self, bytes: &[u8], cold: &ColdSubjects) -> Option<()> {
        let file = self.index_file.as_ref()?;
        let summary = self.evicted()?;
        let mut entries = file.read(file.all_blocks(), bytes, self.file.as_ref()?)?;
        entries.retain(|entry| summary.contains(entry.distance));
        self.has_sums_of(&entries).then_some(())?;
        if self.is_cold {
            name_subjects(&mut entries, cold)?
        } else {
            self.renumber(&mut entries, summary)?
        }
        self.restore_entries(entries);
        Some(())
    }

    /// Translates the entries' subject ids to the current ones, since a restart changes them. Each
    /// subject's first message reveals its old id. `None` if the subjects do not match the summary.
    fn renumber(&self, entries: &mut [Entry], summary: &Summary) -> Option<()> {
        let mut is_done = vec![false; entries.len()];
        let mut several = Vec::new();
        for (id, state) in summary.subjects.iter() {
            let wanted = self.distance_to(state.first);
            let index = lower_bound(entries, wanted);
            let entry = entries
                .get_mut(index)
                .filter(|one| one.distance == wanted)?;
            if std::mem::replace(&mut is_done[index], true) {
                return None;
            }
            let old = std::mem::replace(&mut entry.subject, id.0);
            several.extend((state.count > 1).then_some((old, id, state)));
        }
        several.sort_unstable_by_key(|(old, ..)| *old);
        for (entry, _) in entries.iter_mut().zip(is_done).filter(|(_, done)| !done) {
            let place = several.binary_search_by_key(&entry.subject, |(old, ..)| *old);
            let (_, id, left) = &mut several[place.ok()?];
            let sequence = self.sequence_of(entry);
            left.count = Some(left.count - 1).filter(|count| *count > 0)?;
            if sequence < left.first || (left.count == 1) != (sequence == left.last) {
                return None;
            }
            entry.subject = id.0;
        }
        Some(())
    }

    /// Adds the entry for a record of the segment's file to `found`, if its message is still live.
    pub(crate) fn collect(
        &self,
        found: &mut Vec<Entry>,
        message: &Stored<'_>,
        id: SubjectId,
        (offset, bytes): (u32, u32),
    ) {
        let distance = self.distance_to(message.sequence);
        let is_next = found.last().is_none_or(|last| last.distance < distance);
        if is_next && self.contains(message.sequence) {
            found.push(Entry {
                distance,
                subject: id.0,
                ..Entry::new(message.time, offset, bytes, !message.headers().is_empty())
            });
        }
    }

    /// Loads the entries that [`Segment::collect`] found in the whole file. Messages that it did
    /// not find are kept as damaged.
    pub(crate) fn load_collected(&mut self, found: Vec<Entry>) {
        if self.add_up(&found) {
            return self.restore_entries(found);
        }
        let completed = self.complete(&found).filter(|all| self.add_up(all));
        let completed = completed.or_else(|| self.complete(&[]));
        self.restore_entries(completed.expect("the summary's counts are consistent"));
    }

    /// The messages of a cold segment that [`Segment::collect`] did not find.
    pub(crate) fn missing_among(&self, found: &[Entry]) -> Vec<Sequence> {
        let all = self.evicted().expect("a segment that is being rebuilt is evicted").from(0);
        let missing = all.filter(|at| found.binary_search_by_key(at, |it| it.distance).is_err());
        missing.map(|at| self.sequence_at(at)).collect()
    }

    /// Like [`Segment::load_collected`], given the subjects of the missing messages.
    pub(crate) fn load_completed(&mut self, found: &[Entry], subjects: Vec<SubjectId>) {
        let mut subjects = subjects.into_iter();
        let all = self.fill_up(found, |_| subjects.next());
        self.restore_entries(all.expect("the found records fit the segment's byte count"));
    }

    fn restore_entries(&mut self, entries: Vec<Entry>) {
        self.set_entries(entries);
        self.is_evicted = false;
    }

    /// Whether `entries` describe exactly the messages in the summary.
    pub(super) fn add_up(&self, entries: &[Entry]) -> bool {
        let messages = entries.iter().map(|entry| (self.sequence_of(entry), entry));
        self.has_sums_of(entries) && (self.is_cold || tally(messages) == self.subjects())
    }

    pub(super) fn has_sums_of(&self, entries: &[Entry]) -> bool {
        let bytes: usize = entries.iter().map(Entry::record_bytes).sum();
        let with_headers = entries.iter().filter(|entry| entry.has_headers()).count();
        (entries.len(), bytes, with_headers)
            == (self.alive, self.alive_bytes as usize, self.with_headers)
    }

    /// Adds placeholder entries for the messages that `found` lacks. The bytes and subjects that
    /// `found` does not account for are divided among them, so that removing them keeps all counts
    /// correct.
    fn complete(&self, found: &[Entry]) -> Option<Vec<Entry>> {
        let summary = self.evicted()?;
        let mut left: BTreeMap<SubjectId, SubjectState> = summary.subjects.iter().collect();
        for entry in found {
            let state = left.get_mut(&entry.subject())?;
            state.count = state.count.checked_sub(1)?;
        }
        let mut subjects = LeftOver::new(left, |sequence| {
            let distance = self.distance_to(sequence);
            let index = found.binary_search_by_key(&distance, |entry| entry.distance);
            index.is_err()
        });
        self.fill_up(found, |sequence| subjects.take(sequence))
    }

    fn fill_up(
        &self,
        found: &[Entry],
        mut subject_of: impl FnMut(Sequence) -> Option<SubjectId>,
    ) -> Option<Vec<Entry>> {
        let summary = self.evicted()?;
        let mut bytes = self.alive_bytes;
        let mut with_headers = self.with_headers;
        for entry in found {
            bytes = bytes.checked_sub(length(entry.record_bytes()))?;
            with_headers = with_headers.checked_sub(usize::from(entry.has_headers()))?;
        }
        let mut missing = length(self.alive - found.len());
        let mut found = found.iter().peekable();
        let mut all = Vec::new();
        let mut time = summary.first_time;
        let mut offset = 0;
        for distance in summary.from(0) {
            if let Some(entry) = found.next_if(|entry| entry.distance == distance) {
                time = entry.time;
                offset = entry.end();
                all.push(*entry);
                continue;
            }
            let share = bytes.checked_div(missing)?;
            if (share as usize) < MESSAGE_EXTRA_BYTES {
                return None;
            }
            all.push(Entry {
                distance,
                subject: subject_of(self.base + u64::from(distance))?.0,
                ..Entry::new(time, offset, share | LOST, with_headers > 0)
            });
            bytes -= share;
            missing -= 1;
            with_headers = with_headers.saturating_sub(1);
        }
        Some(all)
    }
}

/// Replaces the numbers of cold subjects with their ids.
fn name_subjects(entries: &mut [Entry], cold: &ColdSubjects) -> Option<()> {
    entries.iter_mut().try_for_each(|entry| {
        entry.subject = cold.numbered(entry.subject)?.id.0;
        Some(())
    })
}

/// Assigns subjects to messages whose records are lost.
struct LeftOver {
    /// Missing messages that are a subject's first or last, and so have a known subject.
    ends: BTreeMap<Sequence, SubjectId>,
    /// Subjects with further missing messages, in descending order of their first message.
    later: Vec<(SubjectId, SubjectState)>,
    /// Subjects whose first message has been passed, with their last message and remaining count.
    /// The one that ends first gets the next message, so that each subject's messages fall between
    /// its first and last.
    begun: BinaryHeap<Reverse<(Sequence, SubjectId, u64)>>,
}

impl LeftOver {
    fn new(
        mut left: BTreeMap<SubjectId, SubjectState>,
        is_missing: impl Fn(Sequence) -> bool,
    ) -> LeftOver {
        let mut ends = BTreeMap::new();
        for (id, state) in &mut left {
            for end in [state.first, state.last] {
                if state.count > 0 && is_missing(end) && ends.insert(end, *id).is_none() {
                    state.count -= 1;
                }
            }
        }
        let mut later = Vec::from_iter(left.into_iter().filter(|(_, state)| state.count > 0));
        later.sort_unstable_by_key(|(_, state)| Reverse(state.first));
        let begun = BinaryHeap::new();
        LeftOver { ends, later, begun }
    }

    /// The subject of the next lost message.
    fn take(&mut self, sequence: Sequence) -> Option<SubjectId> {
        if let Some(id) = self.ends.get(&sequence) {
            return Some(*id);
        }
        while let Some((id, state)) = self.later.pop_if(|(_, state)| state.first < sequence) {
            self.begun.push(Reverse((state.last, id, state.count)));
        }
        let Reverse((last, id, count)) = self.begun.pop()?;
        if count > 1 {
            self.begun.push(Reverse((last, id, count - 1)));
        }
        Some(id)
    }
}
