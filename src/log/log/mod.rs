//! One log: what [`super`] describes. *Hot path.*
//!
//! It has segments, ascending by sequence. The last one is open: new messages go there. In memory,
//! a segment without a message is dropped. What files need is in [`super::files`].

pub(crate) mod copying;
pub(crate) mod dropping;
pub(crate) mod rest;
pub(crate) mod rollback;

use super::files::Files;
use super::replication::Replication;
use super::{
    Filter, LogMemory, LogState, Lookup, NewMessage, Removal, Removed, Sequence, Storage, Stored,
    SubjectId, SubjectState,
};
use crate::files::views::Views;
use crate::format::changes::Change;
use crate::format::file_op::{FileNumber, StreamDirectory};
use crate::format::record;
use crate::messages::content::Need;
use crate::messages::search::{self, Matches, VISITS_A_STEP};
use crate::messages::segment::{self, Entry, InFiles, Segment};
use crate::messages::segments::Segments;
use crate::messages::subjects::{Subjects, Unknown};
use std::ops::Range;
use std::sync::Arc;
use trunkline_base::budget::{Mark, Meter, price};
use trunkline_base::subject::Subject;

/// The messages of one stream.
#[derive(Debug)]
pub struct Log {
    pub(crate) subjects: Subjects,
    pub(crate) segments: Segments,
    /// The sequence of the next message.
    pub(crate) next: Sequence,
    pub(crate) last_time: u64,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    /// How many changes there were.
    pub(crate) changes: u64,
    pub(crate) segment_bytes_max: usize,
    /// What [`Log::fit_segments`] has chosen.
    segment_bytes_fitting: usize,
    /// `None` in memory.
    pub(crate) files: Option<Box<Files>>,
    /// `None` unless it is one of several replicas.
    pub(crate) replication: Option<Box<Replication>>,
    pub(crate) views: Views,
    /// The work of searches. The stream adds its own.
    pub meter: Meter,
}

/// Nodes of the subjects that one slice visits.
const SUBJECTS_SLICE: u32 = 4096;

/// In memory, an open segment without messages is replaced when it has used this much.
const EMPTY_BYTES_KEPT: u32 = 4096;

/// Space on the disk is freed by whole segments. So a segment is this part of what the log holds,
/// or of what it may hold. But a new file costs some flushes, so there are least lengths.
const HELD_PART: u64 = 8;
const HELD_SEGMENT_BYTES_MIN: u64 = 8 << 20;
const LIMIT_PART: u64 = 16;
const LIMIT_SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// On a full disk, records of acks and removals live on its reserve, and must go soon.
const FULL_DISK_SEGMENT_BYTES: u64 = 64 << 10;

impl Log {
    /// An empty log in memory. The first message gets the sequence `first`. `seed` is a secret.
    pub fn in_memory(first: Sequence, seed: u64) -> Log {
        let first = first.max(1);
        Log::new(Segment::new(first, None), seed, None)
    }

    /// An empty log in files, in a new directory. `seed` is a secret.
    pub fn in_files(directory: Arc<StreamDirectory>, first: Sequence, seed: u64) -> Log {
        let first = first.max(1);
        let mut files = Files::new(directory, seed);
        let segment = Segment::new(first, Some(files.next_file()));
        Log::new(segment, seed, Some(Box::new(files)))
    }

    pub(crate) fn new(segment: Segment, seed: u64, files: Option<Box<Files>>) -> Log {
        Log {
            subjects: Subjects::new(seed),
            next: segment.base,
            segments: Segments::new(segment),
            last_time: 0,
            messages: 0,
            bytes: 0,
            changes: 0,
            segment_bytes_max: segment::BYTES_MAX,
            segment_bytes_fitting: segment::BYTES_MAX,
            files,
            replication: None,
            views: Views::default(),
            meter: Meter::default(),
        }
    }

    /// Where a slice of work ends that begins now. Each search is one slice at most, so a loop
    /// over searches must stop there.
    pub fn slice(&self) -> Mark {
        self.meter.after(price::SLICE)
    }

    pub fn storage(&self) -> Storage {
        match self.files {
            Some(_) => Storage::File,
            None => Storage::Memory,
        }
    }

    /// Closes segments at `bytes`, if that is below the usual length. With small limits of a
    /// stream, space becomes free sooner.
    pub fn set_segment_bytes_max(&mut self, bytes: usize) {
        self.segment_bytes_max = bytes.min(segment::BYTES_MAX);
    }

    /// Chooses the length of segments for a log that can grow to `bytes_max`.
    pub fn fit_segments(&mut self, bytes_max: u64, is_disk_full: bool) {
        let by_held = (self.bytes / HELD_PART).max(HELD_SEGMENT_BYTES_MIN);
        let by_limit = match is_disk_full {
            true => FULL_DISK_SEGMENT_BYTES,
            false => (bytes_max / LIMIT_PART).max(LIMIT_SEGMENT_BYTES_MIN),
        };
        self.segment_bytes_fitting = usize::try_from(by_held.min(by_limit)).unwrap_or(usize::MAX);
        if let Some(files) = &mut self.files {
            files.index.is_disk_full = is_disk_full;
        }
    }

    /// The length at which the open segment is closed.
    pub(crate) fn closing_bytes(&self) -> usize {
        self.segment_bytes_max.min(self.segment_bytes_fitting)
    }

    /// Frees a part of a log that nothing uses any more. Returns whether it was the last one. To
    /// drop a large log at once takes long.
    pub fn free_some(&mut self) -> bool {
        self.segments.pop_front();
        self.subjects.free_some() && self.segments.is_empty()
    }

    /// The time of the last message, also when it is gone; 0 before the first one.
    pub fn last_time(&self) -> u64 {
        self.last_time
    }

    /// Bytes of all messages, as nats-server counts them.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    #[inline]
    pub fn memory(&self) -> LogMemory {
        let each = size_of::<Entry>() + size_of::<Sequence>();
        let files = self.files.as_ref();
        let in_files = files.map_or_else(InFiles::default, |files| files.index.in_files);
        LogMemory {
            index: (self.messages - in_files.messages) * each as u64
                + in_files.bytes
                + self.views.bytes()
                + self.subjects.bytes() as u64,
            removed_states: files.map_or(0, |files| files.states.removals_bytes()),
        }
    }

    pub fn state(&self) -> LogState {
        let oldest = (self.messages > 0).then(|| self.segments.oldest());
        let first = oldest
            .flatten()
            .and_then(|at| self.segments[at].first_message());
        LogState {
            first: first.map_or(self.next, |(sequence, _)| sequence),
            first_time: first.map_or(0, |(_, time)| time),
            last: self.next - 1,
            last_time: self.last_time,
            messages: self.messages,
            bytes: self.bytes,
            subjects: self.subjects.len() as u64,
        }
    }

    // ---------------------------------------------------------------------------------------------
    // Changes

    /// Stores a message.
    pub fn append(&mut self, message: &NewMessage<'_>) -> Sequence {
        let sequence = self.next;
        self.record(&Change::Append(sequence, *message));
        let id = self.subjects.add(message.subject, sequence);
        self.meter.count(self.subjects.take_steps());
        let segment = self.open_segment(record::message_bytes(message));
        let number = segment.number();
        let closed = segment.append(message, sequence, id);
        self.note_closed(number, closed);
        self.next += 1;
        self.last_time = message.time;
        self.messages += 1;
        self.bytes += self.storage().message_bytes(message);
        self.changes += 1;
        sequence
    }

    /// Uses up a sequence without storing a message.
    pub fn skip(&mut self) -> Sequence {
        self.skip_to(self.next + 1);
        self.next - 1
    }

    /// The same for a message that has come at this time, which is the last one from now on.
    pub fn skip_at(&mut self, time: u64) -> Sequence {
        self.record(&Change::SkipTo(self.next + 1, time));
        (self.next, self.last_time) = (self.next + 1, time);
        self.changes += 1;
        self.next - 1
    }

    /// Lets the next message have the sequence `next`. Those before it are used up.
    pub fn skip_to(&mut self, next: Sequence) {
        self.record(&Change::SkipTo(next, self.last_time));
        self.next = self.next.max(next);
        self.changes += 1;
    }

    /// Removes a message, which must be indexed. `None` if there is none with this sequence.
    pub fn remove(&mut self, sequence: Sequence, how: Removal) -> Option<Removed> {
        if self.is_leading() && self.contains(sequence) {
            self.record(&match how {
                Removal::Erase => Change::Erase(sequence),
                Removal::Plain => Change::Remove(sequence, sequence),
            });
        }
        let place = match how {
            Removal::Erase => self.segments.place_of(sequence),
            Removal::Plain => None,
        };
        let removed = self.forget(sequence)?;
        self.changes += 1;
        if let Some(files) = &mut self.files {
            files.removed.add(sequence, sequence);
            if place.is_some() {
                files.erasures.unrecorded.add(sequence, sequence);
            }
            files.erasures.extend(place, self.changes);
        }
        Some(removed)
    }

    // ---------------------------------------------------------------------------------------------
    // Reading

    pub fn get(&mut self, sequence: Sequence) -> Lookup<'_> {
        self.look_up(sequence, true)
    }

    /// The same for a message that was looked up just before. It is no further hit of the cache.
    pub fn get_again(&mut self, sequence: Sequence) -> Lookup<'_> {
        self.look_up(sequence, false)
    }

    fn look_up(&mut self, sequence: Sequence, is_counted: bool) -> Lookup<'_> {
        let Some(segment) = self
            .segments
            .index_of(sequence)
            .map(|index| &self.segments[index])
        else {
            return Lookup::Gone;
        };
        let entry = match (segment.entry(sequence), &mut self.files) {
            (Some(entry), Some(files)) if entry.is_lost() => {
                return files.read_lost(segment.number(), sequence, entry);
            }
            (Some(entry), _) => entry,
            (None, Some(files)) if segment.contains(sequence) => {
                return files.read_entry(segment, sequence);
            }
            (None, _) => return Lookup::Gone,
        };
        segment.need.set(Need::Used);
        match (segment.read(entry), &mut self.files) {
            (Some(message), Some(files)) if is_counted => {
                files.cache.note_found();
                Lookup::Ready(message)
            }
            (Some(message), _) => Lookup::Ready(message),
            (None, Some(files)) => files.read(segment, sequence, entry.offset),
            (None, None) => unreachable!("a log in memory has all its records"),
        }
    }

    // ---------------------------------------------------------------------------------------------
    // Subjects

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

    /// When a message was stored. It must be indexed.
    pub fn time_of(&self, sequence: Sequence) -> Option<u64> {
        let segment = &self.segments[self.segments.index_of(sequence)?];
        segment.indexed_entry(sequence).map(|entry| entry.time)
    }

    /// Adds matching subjects to `found`. Returns whether these were all; if not, call again with
    /// the same `at`, which is 0 at first. Subjects that come or go meanwhile may be missing.
    pub fn subjects(&self, filter: &Filter, at: &mut u32, found: &mut Vec<SubjectId>) -> bool {
        let before = found.len();
        if *at == 0 && self.all_subjects(filter, found) {
            return true;
        }
        found.truncate(before);
        let (ids, end) = self.subjects.slice(*at, SUBJECTS_SLICE);
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        for id in ids {
            if matches.is_over() {
                *at = id.0;
                return false;
            }
            found.extend(matches.includes(id).then_some(id));
        }
        *at = end;
        self.subjects.is_end(end)
    }

    /// The subjects that match, if few nodes must be visited for them.
    pub(crate) fn all_subjects(&self, filter: &Filter, found: &mut Vec<SubjectId>) -> bool {
        if let Some(subject) = filter.literal() {
            self.meter.count(price::NODE + subject.len());
            found.extend(self.subjects.find(subject));
            return true;
        }
        // Enough for any number of patterns without wildcards.
        let visits_max = SUBJECTS_SLICE as usize + filter.bytes();
        let mut visits = visits_max;
        let are_all = search::matching(&self.subjects, filter, &mut visits, found);
        self.meter.count((visits_max - visits) * price::NODE);
        are_all
    }

    // ---------------------------------------------------------------------------------------------
    // For the files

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
        self.messages += 1;
        let content = bytes - record::MESSAGE_EXTRA_BYTES;
        self.bytes += Storage::File.counted_bytes(content, !message.headers().is_empty());
    }

    /// Removes a message from what is in memory.
    pub(crate) fn forget(&mut self, sequence: Sequence) -> Option<Removed> {
        let index = self.segments.index_of(sequence)?;
        if !self.views.is_empty() {
            self.views.keep(&self.segments[index], sequence);
        }
        let entry = self.segments[index].remove(sequence)?;
        let id = entry.subject();
        let bytes = entry.counted_bytes(self.storage());
        self.fetch_ahead(index);
        self.messages -= 1;
        self.bytes -= bytes;
        if let Some(end) = self.subjects.remove(id, sequence) {
            self.find_end(id, end, sequence);
        }
        self.meter.count(self.subjects.take_steps());
        self.look_at(index);
        Some(Removed {
            sequence,
            subject: id,
            bytes,
        })
    }

    /// Finds the new first message of a subject after `gone`, or its new last one before it.
    pub(crate) fn find_end(&mut self, id: SubjectId, end: Unknown, gone: Sequence) {
        let mut visits = 0;
        let index = self.segments.nearest(gone);
        let search = |segment: &mut Segment| segment.neighbour(id, end, gone, &mut visits);
        let found = match end {
            Unknown::First => self.segments.range_mut(index..).find_map(search),
            Unknown::Last => self.segments.range_mut(..=index).rev().find_map(search),
        };
        let sequence = found.expect("a subject has the messages that it counts");
        self.meter.count(visits / VISITS_A_STEP);
        self.subjects.found(id, end, sequence);
    }

    /// Counts a piece that was closed, so that its memory can be freed.
    #[inline]
    pub(crate) fn note_closed(&mut self, number: FileNumber, closed: Option<Range<u32>>) {
        if let (Some(closed), Some(files)) = (closed, &mut self.files) {
            files.cache.add(number, closed);
        }
    }

    /// The segment for the next message. Closes the open one if that is full.
    pub(crate) fn open_segment(&mut self, record_bytes: usize) -> &mut Segment {
        let segment = &self.segments[self.segments.len() - 1];
        let is_full = || !segment.has_room(self.next, record_bytes, self.closing_bytes());
        if !segment.must_stay_open() && (is_full() || segment.is_worn(self.segment_bytes_max)) {
            self.close_segment();
        }
        let last = self.segments.len() - 1;
        &mut self.segments[last]
    }

    /// Lets further records go to a new file. Returns `false` while the open one is not written.
    pub fn begin_segment(&mut self) -> bool {
        let can_close = self
            .segments
            .back()
            .is_some_and(|open| !open.must_stay_open());
        if can_close {
            self.close_segment();
        }
        can_close
    }

    /// Closes the open segment, and begins the next one.
    pub(crate) fn close_segment(&mut self) {
        let last = self.segments.len() - 1;
        let number = self.segments[last].number();
        let closed = self.segments[last].content.close();
        self.note_closed(number, closed);
        if let Some(files) = &mut self.files
            && self.segments[last].has_tail()
        {
            files.leftovers.add_tail(number);
        }
        self.segments[last].close();
        if let Some(files) = &mut self.files {
            files.index.write_later(number);
        }
        let file = self.files.as_mut().map(|files| files.next_file());
        self.segments.push_back(Segment::new(self.next, file));
        self.look_at(last);
    }

    /// Notes what to do with a segment that has lost a message, or that was closed.
    pub(crate) fn look_at(&mut self, index: usize) {
        let segment = &self.segments[index];
        let (is_empty, is_closed) = (segment.alive() == 0, index + 1 < self.segments.len());
        match &mut self.files {
            Some(files) if is_empty => {
                files.emptied.add(segment.number());
                files.index.forget(&mut self.segments[index]);
            }
            Some(files) if is_closed => {
                files.compactor.look_at(segment, self.segment_bytes_max);
                if segment.in_files.messages > 0 {
                    files.index.recount(&mut self.segments[index]);
                }
            }
            None if is_empty && is_closed => {
                self.segments.remove(index);
            }
            None if is_empty && segment.content.end() > EMPTY_BYTES_KEPT => {
                self.segments[index] = Segment::new(self.next, None);
            }
            _ => {}
        }
    }
}
