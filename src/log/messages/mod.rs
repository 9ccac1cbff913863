//! The messages of a log, as memory knows them: by sequence, by subject, and counted. *Hot path.*
//!
//! | file | what it does |
//! |---|---|
//! | `segments.rs`, `segment` | keep the entries of the messages, by sequence |
//! | `content.rs` | keeps the records that are in memory |
//! | `subjects`, `tally.rs` | count the messages of each subject, in the log and in a segment |
//! | `cold.rs`, `cold_segments.rs` | do without those counts in old segments with many subjects |
//! | `finding.rs`, `search.rs`, `filter.rs` | search by filter and by time |
//! | `listing.rs` | lists the subjects that match a filter |
//! | `sieve.rs` | applies a filter to a range that is read |
//! | `prefetch.rs` | brings the index of some subjects into the processor's cache |
//! | `wanted.rs` | notes the entries that a search must wait for |
//! | `removing.rs` | removes one message, a segment's, or all |
//! | `saving.rs` | writes the entries into a checkpoint, and reads them back |
//! | `walking.rs` | finds the messages in the bytes of a file |
//! | `invariants.rs` | asserts the invariants |
//!
//! Invariants
//! - Segments ascend by sequence, and do not overlap. The last one is open: new messages go there.
//! - The counts of messages and bytes are the sums of those of the segments.

pub(crate) mod cold;
mod cold_segments;
pub(crate) mod content;
pub(crate) mod filter;
mod finding;
mod invariants;
pub(crate) mod listing;
mod prefetch;
pub(crate) mod removing;
pub(crate) mod saving;
pub(crate) mod search;
pub(crate) mod segment;
pub(crate) mod segments;
pub(crate) mod sieve;
pub(crate) mod subjects;
mod tally;
mod walking;
pub(crate) mod wanted;

use crate::format::record;
use crate::{LogState, NewMessage, Sequence, Storage, Stored};
use cold::ColdSubjects;
use segment::{Entry, InFiles, Segment};
use segments::Segments;
use std::ops::Range;
use subjects::{SubjectId, SubjectState, Subjects};
use trunkline_base::budget::{Mark, Meter, price};
use trunkline_base::subject::Subject;
use wanted::Wanted;

/// The index of the messages of one log. It answers all questions that need no record.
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
    pub(crate) wanted: Wanted,
    /// The work of searches. The stream adds its own.
    pub meter: Meter,
}

impl Messages {
    /// An index without messages, with one open segment. `seed` is a secret.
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
            wanted: Wanted::default(),
            meter: Meter::default(),
        }
    }

    pub fn storage(&self) -> Storage {
        self.storage
    }

    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    /// Where a slice of work ends that begins now. Each search is one slice at most, so a loop
    /// over searches must stop there.
    pub fn slice(&self) -> Mark {
        self.meter.after(price::SLICE)
    }

    /// The sequence of the next message.
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// The time of the last message, also when it is gone; 0 before the first one.
    pub fn last_time(&self) -> u64 {
        self.last_time
    }

    /// The time of a message that is stored `now`. It is later than all before it, also within a
    /// run or when the clock goes back, so that a client can go on behind a message by its time.
    #[inline]
    pub fn time_for(&self, now: u64) -> u64 {
        now.max(self.last_time.saturating_add(1))
    }

    /// Bytes of all messages, as nats-server counts them.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn state(&self) -> LogState {
        let oldest = (self.count > 0).then(|| self.segments.oldest());
        let first = oldest
            .flatten()
            .and_then(|at| self.segments[at].first_message());
        LogState {
            first: first.map_or(self.next, |(sequence, _)| sequence),
            first_time: first.map_or(0, |(_, time)| time),
            last: self.next - 1,
            last_time: self.last_time,
            messages: self.count,
            bytes: self.bytes,
            subjects: self.subjects.len() as u64,
        }
    }

    /// Whether there is a message with this sequence. It never waits.
    pub fn contains(&self, sequence: Sequence) -> bool {
        let index = self.segments.index_of(sequence);
        index.is_some_and(|index| self.segments[index].contains(sequence))
    }

    /// The first message in a range.
    pub fn first_in(&self, first: Sequence, last: Sequence) -> Option<Sequence> {
        self.segments.first_from(first).filter(|at| *at <= last)
    }

    /// The subject with this name, if there are messages of it.
    pub fn subject(&self, name: &[u8]) -> Option<(SubjectId, SubjectState)> {
        let id = self.subjects.find(name)?;
        Some((id, self.subjects.state(id)?))
    }

    pub fn subject_state(&self, id: SubjectId) -> Option<SubjectState> {
        self.subjects.state(id)
    }

    /// Writes the name of a subject over `name`.
    pub fn subject_name(&self, id: SubjectId, name: &mut Vec<u8>) {
        self.subjects.name(id, name);
    }

    /// The subject of a message, which must be indexed.
    pub fn subject_of(&self, sequence: Sequence) -> Option<SubjectId> {
        let segment = &self.segments[self.segments.index_of(sequence)?];
        segment.indexed_entry(sequence).map(Entry::subject)
    }

    /// The size of a message as limits count it. It must be indexed.
    pub fn size_of(&self, sequence: Sequence) -> Option<u64> {
        let segment = &self.segments[self.segments.index_of(sequence)?];
        Some(segment.indexed_entry(sequence)?.counted_bytes(self.storage))
    }

    /// When a message was stored. It must be indexed.
    pub fn time_of(&self, sequence: Sequence) -> Option<u64> {
        let segment = &self.segments[self.segments.index_of(sequence)?];
        segment.indexed_entry(sequence).map(|entry| entry.time)
    }

    /// When the first message from `from` on was stored. It never waits: if the entry is on the
    /// disk only, the answer may be the time of the last message of the same segment.
    pub fn rough_time_from(&self, from: Sequence) -> Option<u64> {
        let sequence = self.segments.first_from(from)?;
        let segment = &self.segments[self.segments.index_of(sequence)?];
        let first = segment.first_message().filter(|(at, _)| *at == sequence);
        (first.map(|(_, time)| time))
            .or_else(|| segment.entry(sequence).map(|entry| entry.time))
            .or_else(|| segment.newest_time())
    }

    /// About the memory of the entries and the subjects. `in_files` is the part of the entries for
    /// which summaries stand.
    #[inline]
    pub(crate) fn index_bytes(&self, in_files: InFiles) -> u64 {
        let each = size_of::<Entry>() + size_of::<Sequence>();
        (self.count - in_files.messages) * each as u64
            + in_files.bytes
            + (self.subjects.bytes() + self.cold.bytes()) as u64
    }

    /// Adds the next message to the open segment. Returns the piece that this has closed.
    #[inline]
    pub(crate) fn push(&mut self, message: &NewMessage<'_>) -> Option<Range<u32>> {
        let segment = self.segments.back_mut().expect("one segment is open");
        let id = match segment.newest_subject() {
            Some(known) => self.subjects.number_near(known, message.subject),
            None => self.subjects.number(message.subject),
        };
        self.subjects.add_to(id, self.next);
        self.meter.count(self.subjects.take_steps());
        let closed = segment.append(message, self.next, id);
        self.next += 1;
        self.last_time = message.time;
        self.count += 1;
        self.bytes += self.storage.message_bytes(message);
        closed
    }

    /// Takes in a message whose record is in the last segment's file.
    pub(crate) fn restore(&mut self, message: &Stored<'_>, offset: u32, bytes: usize) {
        let subject = Subject::new(message.subject).filter(|_| message.sequence >= self.next);
        let (Some(subject), Some(segment)) = (subject, self.segments.back_mut()) else {
            return;
        };
        let id = self.subjects.add(subject, message.sequence);
        segment.restore(message, id, offset, bytes);
        self.next = message.sequence + 1;
        self.last_time = message.time;
        self.count += 1;
        let content = bytes - record::MESSAGE_EXTRA_BYTES;
        self.bytes += Storage::File.counted_bytes(content, !message.headers().is_empty());
    }
}
