//! Evicts a closed segment's entries (per-message index records) from memory, and reloads them. A
//! small summary of the sequences and subjects stays in memory. *Control path.*
//!
//! Invariant: entries are reloaded only if they agree with the summary, so a log's counts stay
//! exact whatever happens to its files.

use super::entry::{LOST, lower_bound};
use super::summary::{SPAN_MAX, runs_from_distances};
use super::{Entry, IndexFile, Segment, Summary};
use crate::format::record::{MESSAGE_OVERHEAD_BYTES, length};
use crate::messages::cold::ColdSubjects;
use crate::messages::index_requests::IndexPart;
use crate::messages::subjects::{SubjectId, SubjectState};
use crate::messages::tally::tally;
use crate::{Sequence, Stored};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;

/// The subject of an entry loaded from a single block. Such entries are used only to read messages.
const UNKNOWN_SUBJECT: u32 = u32::MAX - 1;

/// The number of messages whose entries are in index files, and the memory that they still use.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EvictableTotals {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Segment {
    /// Whether a summary can describe the segment's entries.
    pub(crate) fn can_have_index(&self) -> bool {
        let last = self.entries.last();
        last.is_some_and(|last| last.distance < SPAN_MAX) && !self.has_lost_records()
    }

    pub(crate) fn write_index(
        &self,
        cold: &ColdSubjects,
        block_entries: usize,
    ) -> (IndexFile, Vec<u8>) {
        let entries = self.iter_from(0).map(|(_, entry)| entry);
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
        let first = self.first_message().expect("the segment has messages");
        let runs = runs_from_distances(self.iter_from(0).map(|(_, entry)| entry.distance));
        Summary::new(self.base, first.time, &runs, subjects)
    }

    /// The memory used by the entries.
    pub(crate) fn entries_bytes(&self) -> u64 {
        let postings: usize = self
            .postings
            .values()
            .map(|block| size_of_val(&**block))
            .sum();
        (self.entries.capacity() * size_of::<Entry>() + postings) as u64
    }

    /// The memory that remains in use after eviction.
    pub(crate) fn summary_bytes(&self) -> u64 {
        let summary = self.summary.as_ref().map_or(0, |summary| summary.bytes());
        let blocks = self.index_file.as_ref().map_or(0, IndexFile::memory_bytes);
        (size_of::<Segment>() + summary + blocks) as u64
    }

    /// The part of the index to read for a message. That is one block, unless there is no index
    /// file, it has only one block, or the reader appears sequential because the previous message's
    /// entry is loaded.
    pub(crate) fn index_part_for(&self, sequence: Sequence) -> IndexPart {
        let previous = self.entries[..self.lower_bound(sequence)].last();
        let next = previous.and_then(|entry| self.first_from(self.sequence_of(entry) + 1));
        match &self.index_file {
            Some(file) if file.blocks.len() > 1 && next != Some(sequence) => {
                IndexPart::Block(file.block_of(self.distance_to(sequence)))
            }
            _ => IndexPart::Whole,
        }
    }

    /// Loads one block of the index file. `None` if it does not match the segment.
    pub(crate) fn load_block(
        &mut self,
        block: usize,
        bytes: &[u8],
        cold: &ColdSubjects,
    ) -> Option<()> {
        let file = self.index_file.as_ref()?;
        let summary = self.evicted_summary()?;
        let mut entries = file.read(block..block + 1, bytes, self.file.as_ref()?)?;
        let range = file.distances_of(block);
        entries.retain(|entry| range.contains(&entry.distance) && summary.contains(entry.distance));
        if entries.len() != summary.count_from(range.start) - summary.count_from(range.end) {
            return None;
        }

        if self.is_cold {
            resolve_cold_subjects(&mut entries, cold)?;
        } else {
            for entry in &mut entries {
                entry.subject = UNKNOWN_SUBJECT;
            }
        }

        let start = lower_bound(&self.entries, range.start);
        let end = lower_bound(&self.entries, range.end);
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
        let summary = self.evicted_summary()?;
        let mut entries = file.read(file.all_blocks(), bytes, self.file.as_ref()?)?;
        entries.retain(|entry| summary.contains(entry.distance));
        if !self.matches_totals(&entries) {
            return None;
        }

        if self.is_cold {
            resolve_cold_subjects(&mut entries, cold)?;
        } else {
            self.translate_subject_ids(&mut entries, summary)?;
        }
        self.restore_entries(entries);
        Some(())
    }

    /// Translates the entries' subject ids to the current ones, since a restart changes them. Each
    /// subject's first message reveals its old id. `None` if the subjects do not match the summary.
    fn translate_subject_ids(&self, entries: &mut [Entry], summary: &Summary) -> Option<()> {
        // Translate each subject's first message, and note the old id if it has further ones.
        let mut is_translated = vec![false; entries.len()];
        let mut multi_message = Vec::new();
        for (id, state) in summary.subjects.iter() {
            let distance = self.distance_to(state.first);
            let index = lower_bound(entries, distance);
            let entry = entries.get_mut(index)?;
            if entry.distance != distance || is_translated[index] {
                return None;
            }

            if state.count > 1 {
                multi_message.push((entry.subject, id, state));
            }
            entry.subject = id.0;
            is_translated[index] = true;
        }
        multi_message.sort_unstable_by_key(|(old_id, ..)| *old_id);

        // Translate the other messages. A subject's count must reach 1 exactly at its last message.
        let entries = entries.iter_mut().zip(is_translated);
        for (entry, _) in entries.filter(|(_, is_translated)| !is_translated) {
            let position =
                multi_message.binary_search_by_key(&entry.subject, |(old_id, ..)| *old_id);
            let (_, id, state) = &mut multi_message[position.ok()?];
            let sequence = self.sequence_of(entry);
            state.count -= 1;
            if state.count == 0
                || sequence < state.first
                || (state.count == 1) != (sequence == state.last)
            {
                return None;
            }
            entry.subject = id.0;
        }
        Some(())
    }

    /// Adds the entry for a record of the segment's file to `found`, if its message is still live.
    pub(crate) fn collect_entry(
        &self,
        found: &mut Vec<Entry>,
        message: &Stored<'_>,
        id: SubjectId,
        location: Range<u32>,
    ) {
        let distance = self.distance_to(message.sequence);
        let is_in_order = found.last().is_none_or(|last| last.distance < distance);
        if is_in_order && self.contains(message.sequence) {
            found.push(Entry {
                distance,
                subject: id.0,
                ..Entry::from_stored(message, location.start, location.len())
            });
        }
    }

    /// Loads the entries that [`Segment::collect_entry`] found in the whole file. Messages that it
    /// did not find are kept as damaged.
    pub(crate) fn load_collected(&mut self, found: Vec<Entry>) {
        if self.matches_summary(&found) {
            return self.restore_entries(found);
        }

        // If the records that were found contradict the summary, treat all messages as damaged.
        let completed = self
            .add_placeholders(&found)
            .filter(|entries| self.matches_summary(entries))
            .or_else(|| self.add_placeholders(&[]));
        self.restore_entries(completed.expect("the summary's counts are consistent"));
    }

    /// The messages of a cold segment that [`Segment::collect_entry`] did not find.
    pub(crate) fn missing_from(&self, found: &[Entry]) -> Vec<Sequence> {
        let summary = self.evicted_summary().expect("the segment is evicted");
        let missing = summary
            .iter_from(0)
            .filter(|distance| !has_distance(found, *distance));
        missing.map(|distance| self.sequence_at(distance)).collect()
    }

    /// Like [`Segment::load_collected`], given the subjects of the missing messages.
    pub(crate) fn load_with_placeholders(&mut self, found: &[Entry], subjects: Vec<SubjectId>) {
        let mut subjects = subjects.into_iter();
        let entries = self.fill_placeholders(found, |_| subjects.next());
        self.restore_entries(entries.expect("the found records fit the segment's byte count"));
    }

    fn restore_entries(&mut self, entries: Vec<Entry>) {
        self.set_entries(entries);
        self.is_evicted = false;
    }

    /// Whether `entries` describe exactly the messages in the summary.
    pub(super) fn matches_summary(&self, entries: &[Entry]) -> bool {
        let messages = entries.iter().map(|entry| (self.sequence_of(entry), entry));
        self.matches_totals(entries) && (self.is_cold || tally(messages) == self.subjects())
    }

    pub(super) fn matches_totals(&self, entries: &[Entry]) -> bool {
        let bytes: usize = entries.iter().map(Entry::record_bytes).sum();
        let with_headers = entries.iter().filter(|entry| entry.has_headers()).count();
        (entries.len(), bytes, with_headers)
            == (self.alive, self.alive_bytes as usize, self.with_headers)
    }

    /// Adds placeholder entries for the messages that `found` lacks. The bytes and subjects that
    /// `found` does not account for are divided among them, so that removing them keeps all counts
    /// correct.
    fn add_placeholders(&self, found: &[Entry]) -> Option<Vec<Entry>> {
        let summary = self.evicted_summary()?;
        let mut remaining: BTreeMap<SubjectId, SubjectState> = summary.subjects.iter().collect();
        for entry in found {
            let state = remaining.get_mut(&entry.subject())?;
            state.count = state.count.checked_sub(1)?;
        }

        let mut subjects = SubjectAssigner::new(remaining, |sequence| {
            !has_distance(found, self.distance_to(sequence))
        });
        self.fill_placeholders(found, |sequence| subjects.take(sequence))
    }

    /// Merges `found` with a placeholder for each other message. The placeholders share the
    /// remaining bytes evenly. `None` if `found` does not fit the segment's totals.
    fn fill_placeholders(
        &self,
        found: &[Entry],
        mut subject_of: impl FnMut(Sequence) -> Option<SubjectId>,
    ) -> Option<Vec<Entry>> {
        let summary = self.evicted_summary()?;
        let mut unassigned_bytes = self.alive_bytes;
        let mut with_headers = self.with_headers;
        for entry in found {
            unassigned_bytes = unassigned_bytes.checked_sub(length(entry.record_bytes()))?;
            with_headers = with_headers.checked_sub(usize::from(entry.has_headers()))?;
        }

        let mut missing_count = length(self.alive - found.len());
        let mut found = found.iter().peekable();
        let mut entries = Vec::new();
        let mut time = summary.first_time;
        let mut offset = 0;
        for distance in summary.iter_from(0) {
            if let Some(entry) = found.next_if(|entry| entry.distance == distance) {
                time = entry.time;
                offset = entry.end();
                entries.push(*entry);
                continue;
            }

            let share = unassigned_bytes.checked_div(missing_count)?;
            if (share as usize) < MESSAGE_OVERHEAD_BYTES {
                return None;
            }
            entries.push(Entry {
                distance,
                subject: subject_of(self.base + u64::from(distance))?.0,
                ..Entry::new(time, offset, share | LOST, with_headers > 0)
            });
            unassigned_bytes -= share;
            missing_count -= 1;
            with_headers = with_headers.saturating_sub(1);
        }
        Some(entries)
    }
}

/// Replaces the numbers of cold subjects with their ids.
fn resolve_cold_subjects(entries: &mut [Entry], cold: &ColdSubjects) -> Option<()> {
    for entry in entries {
        entry.subject = cold.by_number(entry.subject)?.id.0;
    }
    Some(())
}

/// Whether the sorted `entries` include one with this distance.
fn has_distance(entries: &[Entry], distance: u32) -> bool {
    let position = entries.binary_search_by_key(&distance, |entry| entry.distance);
    position.is_ok()
}

/// Assigns subjects to messages whose records are lost.
struct SubjectAssigner {
    /// Missing messages that are a subject's first or last, and so have a known subject.
    endpoints: BTreeMap<Sequence, SubjectId>,
    /// Subjects with further missing messages, in descending order of their first message.
    upcoming: Vec<(SubjectId, SubjectState)>,
    /// Subjects whose first message has been passed. The one that ends first gets the next message,
    /// so that each subject's messages fall between its first and last.
    active: BinaryHeap<Reverse<ActiveSubject>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ActiveSubject {
    last: Sequence,
    id: SubjectId,
    /// The number of messages that the subject has yet to get.
    count: u64,
}

impl SubjectAssigner {
    fn new(
        mut remaining: BTreeMap<SubjectId, SubjectState>,
        is_missing: impl Fn(Sequence) -> bool,
    ) -> SubjectAssigner {
        let mut endpoints = BTreeMap::new();
        for (id, state) in &mut remaining {
            for end in [state.first, state.last] {
                if state.count > 0 && is_missing(end) && endpoints.insert(end, *id).is_none() {
                    state.count -= 1;
                }
            }
        }

        let mut upcoming =
            Vec::from_iter(remaining.into_iter().filter(|(_, state)| state.count > 0));
        upcoming.sort_unstable_by_key(|(_, state)| Reverse(state.first));
        SubjectAssigner {
            endpoints,
            upcoming,
            active: BinaryHeap::new(),
        }
    }

    /// The subject of the next lost message.
    fn take(&mut self, sequence: Sequence) -> Option<SubjectId> {
        if let Some(id) = self.endpoints.get(&sequence) {
            return Some(*id);
        }

        while let Some((id, state)) = self.upcoming.pop_if(|(_, state)| state.first < sequence) {
            let SubjectState { last, count, .. } = state;
            self.active.push(Reverse(ActiveSubject { last, id, count }));
        }

        let Reverse(mut subject) = self.active.pop()?;
        let id = subject.id;
        subject.count -= 1;
        if subject.count > 0 {
            self.active.push(Reverse(subject));
        }
        Some(id)
    }
}
