//! The in-memory index of a log's messages, by sequence and by subject, with counts. *Hot path.*
//!
//! | file | purpose |
//! |---|---|
//! | `segments.rs`, `segment` | hold the messages' entries, by sequence |
//! | `content.rs` | holds the records that are in memory |
//! | `subjects`, `tally.rs` | count each subject's messages, per log and per segment |
//! | `cold.rs`, `cold_segments.rs` | avoid those counts in old segments with many subjects |
//! | `finding.rs`, `search.rs`, `filter.rs` | search by filter and by time |
//! | `listing.rs` | lists the subjects that match a filter |
//! | `matcher.rs` | applies a filter while reading a range |
//! | `prefetch.rs` | prefetches the index of some subjects into the CPU cache |
//! | `index_requests.rs` | tracks the entries that a search is waiting for |
//! | `removing.rs` | removes one message, a segment's messages, or all |
//! | `saving.rs` | saves the entries to a checkpoint, and restores them |
//! | `walking.rs` | finds the messages in a file's bytes |
//! | `invariants.rs` | asserts the invariants |
//!
//! An *entry* is the index record of one message, and a *record* is the message's stored bytes.
//! Invariants:
//!
//! - Segments are ordered by sequence, and do not overlap. The last one is open for new messages.
//! - The message and byte counts are the sums over all segments.

pub(crate) mod cold;
mod cold_segments;
pub(crate) mod content;
pub(crate) mod filter;
mod finding;
pub(crate) mod index_requests;
mod invariants;
pub(crate) mod listing;
pub(crate) mod matcher;
mod prefetch;
pub(crate) mod removing;
pub(crate) mod saving;
pub(crate) mod search;
pub(crate) mod segment;
pub(crate) mod segments;
pub(crate) mod subjects;
mod tally;
mod walking;

use crate::format::record;
use crate::{LogState, NewMessage, Sequence, Storage, Stored};
use cold::ColdSubjects;
use index_requests::IndexRequests;
use segment::{Entry, EvictableTotals, Segment};
use segments::Segments;
use std::ops::Range;
use subjects::{SubjectId, SubjectState, Subjects};
use trunkline_base::budget::{Meter, MeterLimit, cost};
use trunkline_base::subject::Subject;

/// The index of one log's messages. It serves all queries that need no record.
#[derive(Debug)]
pub struct Messages {
    pub(crate) subjects: Subjects,
    pub(crate) cold: ColdSubjects,
    pub(crate) segments: Segments,
    /// The sequence of the next message.
    pub(crate) next: Sequence,
    pub(crate) last_time: u64,
    count: u64,
    bytes: u64,
    storage: Storage,
    pub(crate) index_requests: IndexRequests,
    /// Counts the work of searches. The stream adds its own work.
    pub meter: Meter,
}

impl Messages {
    /// Creates an empty index with one open segment. `seed` must be secret.
    pub(crate) fn new(segment: Segment, seed: u64) -> Messages {
        Messages {
            subjects: Subjects::new(seed),
            cold: ColdSubjects::default(),
            next: segment.base,
            storage: match segment.file {
                Some(_) => Storage::File,
                None => Storage::Memory,
            },
            segments: Segments::new(segment),
            last_time: 0,
            count: 0,
            bytes: 0,
            index_requests: IndexRequests::default(),
            meter: Meter::default(),
        }
    }

    pub fn storage(&self) -> Storage {
        self.storage
    }

    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    /// The meter reading at which a slice (a bounded amount of work) that starts now ends. A single
    /// search takes at most one slice, so a loop over searches must stop at this limit.
    pub fn slice_end(&self) -> MeterLimit {
        self.meter.limit_after(cost::SLICE)
    }

    /// The sequence of the next message.
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// The last message's time, even if it was removed. 0 before the first message.
    pub fn last_time(&self) -> u64 {
        self.last_time
    }

    /// The timestamp for a message stored at `now`. Timestamps strictly increase, even within a
    /// batch or when the clock steps back, so that a client can resume after a message by its time.
    #[inline]
    pub fn next_timestamp(&self, now: u64) -> u64 {
        now.max(self.last_time.saturating_add(1))
    }

    /// The total size of all messages, as nats-server counts it.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn state(&self) -> LogState {
        let mut first = None;
        if self.count > 0
            && let Some(oldest) = self.segments.oldest_index()
        {
            first = self.segments[oldest].first_message();
        }

        LogState {
            first: first.map_or(self.next, |first| first.sequence),
            first_time: first.map_or(0, |first| first.time),
            last: self.next - 1,
            last_time: self.last_time,
            messages: self.count,
            bytes: self.bytes,
            subjects: self.subjects.len() as u64,
        }
    }

    /// Whether a message with this sequence exists. Never waits for the index.
    pub fn contains(&self, sequence: Sequence) -> bool {
        let segment = self.segments.by_sequence(sequence);
        segment.is_some_and(|segment| segment.contains(sequence))
    }

    /// The first message in a range.
    pub fn first_in(&self, first: Sequence, last: Sequence) -> Option<Sequence> {
        self.segments
            .first_from(first)
            .filter(|sequence| *sequence <= last)
    }

    /// Looks up a subject that has messages.
    pub fn subject(&self, name: &[u8]) -> Option<(SubjectId, SubjectState)> {
        let id = self.subjects.find(name)?;
        Some((id, self.subjects.state(id)?))
    }

    pub fn subject_state(&self, id: SubjectId) -> Option<SubjectState> {
        self.subjects.state(id)
    }

    /// Overwrites `name` with the subject's name.
    pub fn subject_name(&self, id: SubjectId, name: &mut Vec<u8>) {
        self.subjects.name(id, name);
    }

    /// The subject of a message, whose entry must be in memory.
    pub fn subject_of(&self, sequence: Sequence) -> Option<SubjectId> {
        self.indexed_entry(sequence).map(Entry::subject)
    }

    /// A message's size as limits count it. Its entry must be in memory.
    pub fn size_of(&self, sequence: Sequence) -> Option<u64> {
        Some(self.indexed_entry(sequence)?.counted_bytes(self.storage))
    }

    /// When a message was stored. Its entry must be in memory.
    pub fn time_of(&self, sequence: Sequence) -> Option<u64> {
        Some(self.indexed_entry(sequence)?.time)
    }

    #[inline]
    fn indexed_entry(&self, sequence: Sequence) -> Option<&Entry> {
        self.segments.by_sequence(sequence)?.indexed_entry(sequence)
    }

    /// When the first message at or after `from` was stored. Never waits: if its entry is only on
    /// disk, the result may be the time of the segment's last message.
    pub fn approx_time_from(&self, from: Sequence) -> Option<u64> {
        let sequence = self.segments.first_from(from)?;
        let segment = self.segments.by_sequence(sequence)?;
        if let Some(first) = segment.first_message()
            && first.sequence == sequence
        {
            return Some(first.time);
        }

        let time = segment.entry(sequence).map(|entry| entry.time);
        time.or_else(|| segment.newest_time())
    }

    /// The approximate memory of the entries and subjects. `evictable` gives the totals for the
    /// entries that are in index files, and need not stay in memory.
    #[inline]
    pub(crate) fn index_bytes(&self, evictable: EvictableTotals) -> u64 {
        let entry_bytes = size_of::<Entry>() + size_of::<Sequence>();
        (self.count - evictable.messages) * entry_bytes as u64
            + evictable.bytes
            + (self.subjects.bytes() + self.cold.bytes()) as u64
    }

    /// Appends a message to the open segment. Returns the chunk that this closed, if any.
    #[inline]
    pub(crate) fn push(&mut self, message: &NewMessage<'_>) -> Option<Range<u32>> {
        let segment = self.segments.open_mut();
        let id = match segment.newest_subject() {
            Some((name, id)) => self.subjects.intern_near(name, id, message.subject),
            None => self.subjects.intern(message.subject),
        };
        self.subjects.add_to(id, self.next);
        self.meter.count(self.subjects.take_steps());

        let closed_chunk = segment.append(message, self.next, id);
        self.next += 1;
        self.last_time = message.time;
        self.count += 1;
        self.bytes += self.storage.message_bytes(message);
        closed_chunk
    }

    /// Indexes a message whose record is already in the last segment's file. Ignores it if its
    /// subject is invalid, or if its sequence is already used.
    pub(crate) fn restore(&mut self, message: &Stored<'_>, offset: u32, record_bytes: usize) {
        let Some(subject) = Subject::new(message.subject) else {
            return;
        };
        if message.sequence < self.next {
            return;
        }

        let id = self.subjects.add(subject, message.sequence);
        let segment = self.segments.open_mut();
        segment.restore(message, id, offset, record_bytes);

        self.next = message.sequence + 1;
        self.last_time = message.time;
        self.count += 1;
        let content_bytes = record_bytes - record::MESSAGE_OVERHEAD_BYTES;
        self.bytes += Storage::File.counted_bytes(content_bytes, !message.headers().is_empty());
    }
}
