//! One segment of a log: its entries (one index record per message) in sequence order, and those of
//! its records that are in memory. *Hot path.*
//!
//! Invariants:
//!
//! - Entries are ordered by sequence and by offset, and also by time if the log's owner ensures
//!   that.
//! - Entries of removed messages are dropped once they are the majority, so a mostly empty segment
//!   uses little memory.
//! - An *evicted* segment has its entries in an index file. In memory, it has a summary and at most
//!   a few blocks of its entries.
//! - A *cold* segment's summary has no rows, which are per-subject counts
//!   (`messages/cold.rs`).

mod by_subject;
mod entry;
mod eviction;
mod file;
mod index_file;
mod postings;
mod removal;
mod rows;
mod saved;
mod summary;

pub(crate) use entry::Entry;
pub(crate) use eviction::EvictableTotals;
pub(crate) use file::{OffsetMap, SegmentFile};
pub(crate) use index_file::{BLOCK_ENTRIES, IndexFile};
pub(crate) use postings::MissingBlock;
pub(crate) use rows::Rows;
pub(crate) use summary::Summary;

use crate::format::head;
use crate::format::record::{self, Record, Salt, length};
use crate::messages::content::{SegmentContent, Usage};
use crate::messages::subjects::SubjectId;
use crate::messages::tally::tally;
use crate::{NewMessage, Sequence, Storage, Stored, SubjectState};
use by_subject::SubjectOrder;
use entry::FAR_DISTANCE;
use postings::Posting;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// The number of sequences, and of bytes, at which a segment is closed.
pub(crate) const SEQUENCES_MAX: u64 = 1 << 16;
pub(crate) const BYTES_MAX: usize = 64 << 20;

#[derive(Debug)]
pub(crate) struct Segment {
    /// All of the segment's sequences are at or above this one, and below the next segment's base.
    pub(crate) base: Sequence,
    entries: Vec<Entry>,
    /// The sequences that are too far from `base` for an entry to encode, ascending. A purge can
    /// skip any number of sequences in the middle of a batch, when no new segment can start.
    far_sequences: Vec<Sequence>,
    /// All entries before this index are removed.
    first_live_index: usize,
    alive: usize,
    /// The total size of the live messages' records.
    alive_bytes: u32,
    /// Number of live messages with headers.
    with_headers: usize,
    /// Whether the segment was found to have too many subjects to be dropped at once.
    pub(super) has_many_subjects: bool,
    /// The time of the last message, even if it was removed.
    newest_time: Option<u64>,
    /// Built when the entries are evicted, and kept until the next removal.
    summary: Option<Box<Summary>>,
    is_evicted: bool,
    /// Whether the summary omits the per-subject rows.
    is_cold: bool,
    /// The blocks of postings (a cold segment's messages, sorted by subject) that are loaded while
    /// the segment is evicted, by block index.
    postings: BTreeMap<usize, Box<[Posting]>>,
    /// Whether a message was removed since the segment was created or last evicted.
    pub(crate) has_new_removals: bool,
    by_subject: Option<Box<SubjectOrder>>,
    /// The index file that holds the entries.
    pub(crate) index_file: Option<IndexFile>,
    /// This segment's contribution to the log's totals of evictable entries.
    pub(crate) evictable: EvictableTotals,
    /// How the entries were used since the cache last visited them.
    pub(crate) usage: Cell<Usage>,
    pub(crate) content: SegmentContent,
    /// `None` in a memory log.
    pub(crate) file: Option<SegmentFile>,
}

/// The first live message of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstMessage {
    pub(super) sequence: Sequence,
    pub(super) time: u64,
}

impl Segment {
    pub(crate) fn new(base: Sequence, file: Option<SegmentFile>) -> Segment {
        let start = file.as_ref().map_or(0, |_| head::HEAD_BYTES);
        Segment {
            base,
            entries: Vec::new(),
            far_sequences: Vec::new(),
            first_live_index: 0,
            alive: 0,
            alive_bytes: 0,
            with_headers: 0,
            has_many_subjects: false,
            newest_time: None,
            summary: None,
            is_evicted: false,
            is_cold: false,
            postings: BTreeMap::new(),
            has_new_removals: false,
            by_subject: None,
            index_file: None,
            evictable: EvictableTotals::default(),
            usage: Cell::new(Usage::Unused),
            content: SegmentContent::new(start),
            file,
        }
    }

    pub(crate) fn alive(&self) -> usize {
        self.alive
    }

    pub(crate) fn alive_bytes(&self) -> u32 {
        self.alive_bytes
    }

    /// Whether a message with this sequence may still be added.
    pub(crate) fn has_capacity(
        &self,
        sequence: Sequence,
        record_bytes: usize,
        bytes_max: usize,
    ) -> bool {
        let used = self.content.end() as usize;
        sequence - self.base < SEQUENCES_MAX
            && (used <= head::HEAD_BYTES as usize || used + record_bytes <= bytes_max)
    }

    /// Appends a message. Returns the range of the in-memory chunk that became full, if any.
    #[inline]
    pub(crate) fn append(
        &mut self,
        message: &NewMessage<'_>,
        sequence: Sequence,
        id: SubjectId,
    ) -> Option<Range<u32>> {
        let bytes = record::message_bytes(message);
        let offset = self.content.end();
        let closed = self.write_record(bytes, |out| record::write_message(out, message, sequence));

        let has_headers = !message.headers.is_empty();
        let entry = Entry::new(message.time, offset, length(bytes), has_headers);
        self.push(sequence, id, entry);
        closed
    }

    /// The subject of the newest message, unless it was removed or its record is no longer in the
    /// tail.
    #[inline]
    pub(super) fn newest_subject(&self) -> Option<(&[u8], SubjectId)> {
        let entry = self.entries.last()?;
        if !entry.is_alive() || entry.is_lost() {
            return None;
        }

        let tail = self.content.tail();
        let record = tail.get(entry.offset, entry.record_bytes())?;
        Some((record::parse_message(record)?.subject, entry.subject()))
    }

    /// Appends a record other than a message.
    pub(crate) fn append_record(&mut self, record: &Record<'_>) -> Option<Range<u32>> {
        self.write_record(0, |out| record::write(out, record))
    }

    /// Appends a copy of a record with a new checksum, and indexes its message, if any.
    pub(crate) fn append_copy(&mut self, record: &[u8], message: Option<(&Stored<'_>, SubjectId)>) {
        let offset = self.content.end();
        self.write_record(record.len(), |out| out.extend_from_slice(record));
        if let Some((message, id)) = message {
            self.restore(message, id, offset, record.len());
        }
    }

    /// Indexes a message whose record is already at `offset`.
    pub(crate) fn restore(
        &mut self,
        message: &Stored<'_>,
        id: SubjectId,
        offset: u32,
        bytes: usize,
    ) {
        let entry = Entry::from_stored(message, offset, bytes);
        self.push(message.sequence, id, entry);
    }

    /// Appends a record of about `bytes` bytes. Returns the range of the chunk that became full, if
    /// any.
    #[inline]
    fn write_record(
        &mut self,
        bytes: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Option<Range<u32>> {
        let salt = self.file.as_ref().map(|file| file.salt);
        let closed = self.content.append(bytes, salt, write);

        // In a memory log, the closed chunk may already consist mostly of removed messages.
        if self.file.is_none()
            && let Some(closed) = &closed
            && let Some(sparse) = self.content.sparse_range(closed.start)
        {
            self.compact(sparse);
        }
        closed
    }

    /// Appends the entry of the newest message.
    #[inline]
    pub(crate) fn push(&mut self, sequence: Sequence, id: SubjectId, entry: Entry) {
        assert!(self.summary.is_none(), "it is open");
        let distance = self.distance_to(sequence);
        if distance >= FAR_DISTANCE {
            self.far_sequences.push(sequence);
        }
        self.entries.push(Entry {
            distance,
            subject: id.0,
            ..entry
        });

        self.alive += 1;
        self.alive_bytes += length(entry.record_bytes());
        self.with_headers += usize::from(entry.has_headers());
        self.newest_time = Some(entry.time);
    }

    /// The size of the live messages, as limits count it.
    pub(crate) fn counted_bytes(&self, storage: Storage) -> u64 {
        let content = self.alive_bytes as usize - self.alive * record::MESSAGE_OVERHEAD_BYTES;
        let overhead = |count: usize, headers| count as u64 * storage.counted_bytes(0, headers);
        content as u64
            + overhead(self.with_headers, true)
            + overhead(self.alive - self.with_headers, false)
    }

    /// The subjects of the live messages, ascending.
    pub(crate) fn subjects(&self) -> Vec<(SubjectId, SubjectState)> {
        match self.rows() {
            Some(rows) => rows.iter().collect(),
            None => tally(self.iter_from(0)),
        }
    }

    /// The per-subject rows, if the summary has them.
    #[inline]
    pub(crate) fn rows(&self) -> Option<&Rows> {
        match &self.summary {
            Some(summary) if !self.is_cold => Some(&summary.subjects),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn is_cold(&self) -> bool {
        self.is_cold
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.is_evicted
    }

    /// The summary, if the segment is evicted.
    #[inline]
    pub(crate) fn evicted_summary(&self) -> Option<&Summary> {
        if !self.is_evicted {
            return None;
        }
        self.summary.as_deref()
    }

    pub(crate) fn has_headers(&self) -> bool {
        self.with_headers > 0
    }

    /// Whether any message's record is lost.
    pub(crate) fn has_lost_records(&self) -> bool {
        self.iter_from(0).any(|(_, entry)| entry.is_lost())
    }

    pub(crate) fn contains(&self, sequence: Sequence) -> bool {
        match self.evicted_summary() {
            Some(summary) => sequence >= self.base && summary.contains(self.distance_to(sequence)),
            None => self.index_of(sequence).is_some(),
        }
    }

    #[inline]
    pub(super) fn first_message(&self) -> Option<FirstMessage> {
        let (sequence, time) = if let Some(summary) = self.evicted_summary() {
            (summary.first(), summary.first_time)
        } else {
            let (sequence, entry) = self.iter_from(0).next()?;
            (sequence, entry.time)
        };
        Some(FirstMessage { sequence, time })
    }

    /// The first message at or after `from`.
    #[inline]
    pub(crate) fn first_from(&self, from: Sequence) -> Option<Sequence> {
        match self.evicted_summary() {
            Some(summary) => {
                Some(self.sequence_at(summary.iter_from(self.distance_to(from)).next()?))
            }
            None => self.iter_from(from).next().map(|(sequence, _)| sequence),
        }
    }

    /// The number of messages at or after `from`.
    pub(super) fn count_from(&self, from: Sequence) -> usize {
        match &self.summary {
            Some(summary) => summary.count_from(self.distance_to(from)),
            None => self.iter_from(from).count(),
        }
    }

    /// Closes the segment to new messages. Only accesses from now on count as uses of its entries.
    pub(crate) fn close(&mut self) {
        self.entries.shrink_to_fit();
        self.usage.set(Usage::Unused);
    }

    /// Checks that the entries are ordered and agree with the counts.
    pub(crate) fn check_invariants(&self) {
        let Self {
            entries,
            summary,
            is_evicted,
            is_cold,
            postings,
            // No invariants are checked for these.
            base: _,
            far_sequences: _,
            first_live_index: _,
            alive: _,
            alive_bytes: _,
            with_headers: _,
            has_many_subjects: _,
            newest_time: _,
            has_new_removals: _,
            by_subject: _,
            index_file: _,
            evictable: _,
            usage: _,
            content: _,
            file: _,
        } = self;

        let is_ascending = entries.is_sorted_by(|entry, next| entry.distance < next.distance);
        assert!(is_ascending, "entries ascend");
        assert!(postings.is_empty() || *is_cold && *is_evicted);
        if !*is_evicted {
            let alive: Vec<Entry> = self.iter_from(0).map(|(_, entry)| *entry).collect();
            match *summary {
                Some(_) => assert!(self.matches_summary(&alive), "entries match the summary"),
                None => assert!(self.matches_totals(&alive), "entries add up"),
            }
        }
    }

    /// Removes all messages.
    pub(crate) fn clear(&mut self) {
        self.set_entries(Vec::new());
        self.summary = None;
        self.is_evicted = false;
        self.alive = 0;
        self.alive_bytes = 0;
        self.with_headers = 0;
    }

    fn set_entries(&mut self, entries: Vec<Entry>) {
        self.entries = entries;
        self.first_live_index = 0;
        self.by_subject = None;
        self.postings.clear();
    }

    /// A message's entry, including its subject. The entry must be in memory.
    pub(crate) fn indexed_entry(&self, sequence: Sequence) -> Option<&Entry> {
        self.entries.get(self.expect_index_of(sequence)?)
    }

    #[inline]
    fn expect_index_of(&self, sequence: Sequence) -> Option<usize> {
        let index = self.index_of(sequence);
        assert!(
            !self.is_evicted || self.is_cold && index.is_some() || !self.contains(sequence),
            "the message is indexed"
        );
        index
    }

    /// A message's entry, if it is in memory. In an evicted segment that is not cold, it has no
    /// subject.
    pub(crate) fn entry(&self, sequence: Sequence) -> Option<&Entry> {
        self.entries.get(self.index_of(sequence)?)
    }

    /// The message, if its record is in memory.
    #[inline]
    pub(crate) fn read(&self, entry: &Entry) -> Option<Stored<'_>> {
        record::parse_message(self.content.get(entry.offset, entry.record_bytes())?)
    }

    /// Discards everything from offset `offset` on.
    pub(crate) fn truncate(&mut self, offset: u32) {
        let end = self.index_at_offset(offset);
        self.entries.truncate(end);
        self.newest_time = self.entries.last().map(|entry| entry.time);
        self.by_subject = None;
        self.first_live_index = self.first_live_index.min(end);

        let alive = self.entries.iter().filter(|entry| entry.is_alive());
        self.alive = alive.clone().count();
        self.with_headers = alive.clone().filter(|entry| entry.has_headers()).count();
        self.alive_bytes = alive.map(|entry| length(entry.record_bytes())).sum();
        self.content.truncate(offset);
    }

    /// The messages at or after `from`, ascending.
    pub(crate) fn iter_from(&self, from: Sequence) -> impl Iterator<Item = (Sequence, &Entry)> {
        assert!(!self.is_evicted, "its entries are in memory");
        let start = self.lower_bound(from).max(self.first_live_index);
        self.live_entries(start..self.entries.len())
    }

    /// The entries at or after `from`, including those of removed messages.
    #[inline]
    pub(crate) fn entries_from(&self, from: Sequence) -> &[Entry] {
        assert!(!self.is_evicted, "its entries are in memory");
        &self.entries[self.lower_bound(from).max(self.first_live_index)..]
    }

    /// Whether the segment may have a message at or after `from`. A removed message's entry can
    /// cause a false positive.
    #[inline]
    pub(crate) fn may_have_from(&self, from: Sequence) -> bool {
        if self.is_evicted {
            self.first_from(from).is_some()
        } else {
            let last = self.entries.last();
            self.alive > 0 && last.is_some_and(|last| self.sequence_of(last) >= from)
        }
    }

    /// The offset of the first live message record at or after `offset`.
    pub(crate) fn first_record_from(&self, offset: u32) -> Option<u32> {
        let rest = self.content.end().saturating_sub(offset) as usize;
        let (_, entry) = self.messages_in(offset, rest).next()?;
        Some(entry.offset)
    }

    /// The messages before `before`, descending.
    pub(crate) fn iter_before(&self, before: Sequence) -> impl Iterator<Item = (Sequence, &Entry)> {
        assert!(!self.is_evicted, "its entries are in memory");
        let end = self.lower_bound(before).max(self.first_live_index);
        self.live_entries(self.first_live_index..end).rev()
    }

    /// The ranges of sequences between `base` and `end` that have no message.
    pub(crate) fn gaps(&self, end: Sequence) -> impl Iterator<Item = RangeInclusive<Sequence>> {
        let mut next = self.base;
        let messages =
            std::iter::successors(self.first_from(0), |previous| self.first_from(previous + 1));
        messages.chain([end]).filter_map(move |sequence| {
            let gap = next..=sequence.saturating_sub(1);
            next = sequence + 1;
            (!gap.is_empty()).then_some(gap)
        })
    }

    pub(super) fn newest_time(&self) -> Option<u64> {
        self.newest_time
    }

    /// The first message that is not older than `time`.
    pub(crate) fn first_at_time(&self, time: u64) -> Option<Sequence> {
        let start = self.entries.partition_point(|entry| entry.time < time);
        let mut found = self.live_entries(start..self.entries.len());
        found.next().map(|(sequence, _)| sequence)
    }

    /// The range to read for the record at `offset`: that record and its successors, up to
    /// `bytes_max` or the next one that is in memory.
    pub(crate) fn read_range(&self, offset: u32, bytes_max: usize) -> Range<u32> {
        let limit = self.content.next_in_memory(offset);
        let entries = &self.entries[self.index_at_offset(offset)..];

        // Stay within one index block: each message read is verified against its entry, and the
        // next block may not be loaded.
        let distance_end = if !self.is_evicted {
            u32::MAX
        } else if let (Some(file), Some(entry)) = (&self.index_file, entries.first()) {
            file.distances_of(file.block_of(entry.distance)).end
        } else {
            0
        };
        let mut ends = entries
            .iter()
            .filter(|entry| !entry.is_lost())
            .take_while(|entry| entry.distance < distance_end || entry.offset == offset)
            .map(Entry::end);

        // The first record is read regardless of the limits.
        let first_end = ends.next().unwrap_or(offset);
        let fitting = ends.take_while(|end| *end <= limit && (*end - offset) as usize <= bytes_max);
        offset..fitting.last().unwrap_or(first_end)
    }

    /// The messages whose records start within `bytes` bytes from offset `start`.
    pub(crate) fn messages_in(
        &self,
        start: u32,
        bytes: usize,
    ) -> impl Iterator<Item = (Sequence, &Entry)> {
        let first = self.index_at_offset(start);
        let end = self.index_at_offset(start + length(bytes));
        self.live_entries(first..end)
            .filter(|(_, entry)| !entry.is_lost())
    }

    /// Whether `rest` starts with the intact record for `entry`.
    pub(crate) fn is_intact(&self, entry: &Entry, rest: &[u8]) -> bool {
        let salt = self.file.as_ref().map_or(Salt(0), |file| file.salt);
        let record = record::verified(rest, salt, entry.offset);
        record.is_some_and(|record| record.len() == entry.record_bytes())
    }

    fn live_entries(
        &self,
        range: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = (Sequence, &Entry)> {
        let entries = self.entries.get(range).unwrap_or_default().iter();
        let alive = entries.filter(|entry| entry.is_alive());
        alive.map(|entry| (self.sequence_of(entry), entry))
    }

    #[inline]
    pub(crate) fn sequence_of(&self, entry: &Entry) -> Sequence {
        self.sequence_at(entry.distance)
    }

    #[inline]
    fn sequence_at(&self, distance: u32) -> Sequence {
        match distance.checked_sub(FAR_DISTANCE) {
            None => self.base + u64::from(distance),
            Some(far_index) => self.far_sequences[far_index as usize],
        }
    }

    /// The smallest distance (an entry's encoding of its sequence) that an entry at or after
    /// `sequence` can have.
    #[inline]
    fn distance_to(&self, sequence: Sequence) -> u32 {
        match u32::try_from(sequence.saturating_sub(self.base)) {
            Ok(distance @ ..FAR_DISTANCE) => distance,
            // This cannot overflow, because a segment has fewer messages than bytes.
            _ => FAR_DISTANCE + length(self.far_sequences.partition_point(|far| *far < sequence)),
        }
    }

    fn index_of(&self, sequence: Sequence) -> Option<usize> {
        let index = self.lower_bound(sequence);
        let entry = self.entries.get(index)?;
        let is_match = self.sequence_of(entry) == sequence && entry.is_alive();
        is_match.then_some(index)
    }

    /// The index of the first entry at or after `sequence`.
    #[inline]
    fn lower_bound(&self, sequence: Sequence) -> usize {
        entry::lower_bound(&self.entries, self.distance_to(sequence))
    }

    /// The index of the first entry whose record is at or after `offset`.
    fn index_at_offset(&self, offset: u32) -> usize {
        self.entries.partition_point(|entry| entry.offset < offset)
    }

    /// Rewrites an in-memory chunk with only its live records.
    #[inline(never)]
    fn compact(&mut self, chunk: Range<u32>) {
        let start = self.index_at_offset(chunk.start);
        let end = self.index_at_offset(chunk.end);
        let mut live_records = Vec::new();
        for entry in self.entries.get_mut(start..end).unwrap_or_default() {
            // Move the entries of removed messages too, so that offsets stay ordered.
            let new_offset = chunk.start + length(live_records.len());
            let record = self.content.get(entry.offset, entry.record_bytes());
            if entry.is_alive()
                && let Some(record) = record
            {
                live_records.extend_from_slice(record);
            }
            entry.offset = new_offset;
        }
        self.content.replace(chunk.start, live_records);
    }
}
