//! How changes of a log come into its files. *Hot path.*
//!
//! What happens to a log since the last *wave* is in memory, at the end of the open segment. A wave
//! writes all of it and syncs the file, as linked orders. One wave is in flight at most, so waves
//! grow while a flush takes its time.
//!
//! A wave ends with a commit record. A record at its beginning would need
//! the wave's length before it is known. With the record at the end, a wave without a valid
//! one is not there: waves are whole or absent, and what is in one wave is atomic.
//!
//! Invariants
//! - A wave begins when the one before is durable. So a commit record proves that everything before
//!   its wave was durable, and a recovery can tell a torn wave from damage.
//! - A file that has failed is not written again. What was not durable goes to a new file.

use crate::files::{Orders, Purpose};
use crate::format::file_op::{FileError, FileNumber, Work};
use crate::format::head::{HEAD_BYTES, Head};
use crate::format::record::{self, Commit, Record};
use crate::format::{manifest, ranges};
use crate::messages::segment::{Segment, SegmentFile};
use crate::{Log, Position, Sequence};
use bytes::Bytes;
use std::ops::RangeInclusive;

/// How far the files have come.
#[derive(Debug, Default)]
pub(crate) struct Waves {
    is_flush_wanted: bool,
    /// The owner is in the middle of a change that must be in one wave.
    is_held_back: bool,
    /// The changes that waves have taken.
    submitted: u64,
    /// The changes that are durable, and what the log was like after them.
    durable: u64,
    durable_next: Sequence,
    durable_last_time: u64,
    /// Waves that failed, one after the other.
    failures: u32,
    fault: Option<FileError>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Wave {
    pub(crate) file: FileNumber,
    start: u32,
    end: u32,
    changes: u64,
    next: Sequence,
    last_time: u64,
}

/// A file that grows reserves this part of its length in addition, and ends at a multiple of
/// [`ALLOCATED_UNIT`]. No limit counts that space, so it is little.
const ALLOCATED_PART: u32 = 16;
const ALLOCATED_UNIT: u32 = 16 << 10;

impl Wave {
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.end - self.start)
    }
}

impl Waves {
    /// The changes that are durable.
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    pub(crate) fn fault(&self) -> Option<FileError> {
        self.fault
    }

    pub(crate) fn forget_fault(&mut self) {
        self.fault = None;
    }

    pub(crate) fn retry(&mut self) {
        self.is_flush_wanted |= self.fault.take().is_some();
    }

    /// The next sequence and the time of the last message, as far as they are durable.
    pub(crate) fn durable_end(&self) -> (Sequence, u64) {
        (self.durable_next, self.durable_last_time)
    }

    /// The files have all sequences before `next`.
    pub(crate) fn begin_after(&mut self, next: Sequence, last_time: u64) {
        (self.durable_next, self.durable_last_time) = (next, last_time);
    }

    /// The stream's directory is gone, or could not be removed.
    pub(crate) fn stream_is_removed(&mut self, error: Option<FileError>, changes: u64) {
        self.fault = error;
        if error.is_none() {
            self.durable = changes;
        }
    }
}

impl Orders {
    /// The wave in flight.
    pub(crate) fn wave(&self) -> Option<&Wave> {
        self.purposes().find_map(|purpose| match purpose {
            Purpose::Wave(wave) => Some(wave),
            _ => None,
        })
    }
}

/// Durability.
impl Log {
    /// The position after all changes so far.
    #[inline]
    pub fn end(&self) -> Position {
        self.replication
            .as_ref()
            .map_or(Position(self.changes), |own| own.end())
    }

    /// The same for the files. Only a replica counts them apart.
    pub fn changed(&self) -> Position {
        Position(self.changes)
    }

    /// A crash takes back nothing that happened before this position.
    #[inline]
    pub fn durable(&self) -> Position {
        self.replication
            .as_ref()
            .map_or_else(|| self.written(), |own| own.durable())
    }

    /// How much of [`Log::changed`] is in the files.
    #[inline]
    pub fn written(&self) -> Position {
        let files = self.files.as_ref();
        Position(files.map_or(self.changes, |files| files.waves.durable))
    }

    /// The position that makes a message durable. Until then it must not be shown.
    pub fn position_of(&self, sequence: Sequence) -> Position {
        if let Some(own) = &self.replication {
            return own.position_of(sequence);
        }
        let Some(files) = &self.files else {
            return self.durable();
        };
        match files.orders.wave() {
            _ if sequence < files.waves.durable_next => Position(files.waves.durable),
            Some(wave) if sequence < wave.next => Position(wave.changes),
            _ => self.end(),
        }
    }

    /// Bytes of changes that are not durable. The stream slows its publishers down if there are
    /// many.
    pub fn waiting_bytes(&self) -> u64 {
        if let (Some(own), None) = (&self.replication, &self.files) {
            return own.uncommitted_bytes();
        }
        let durable = |file: &SegmentFile| file.durable.max(HEAD_BYTES);
        let waiting = |segment: &Segment| {
            let durable = segment.file.as_ref().map(durable)?;
            Some(u64::from(segment.content.end() - durable)).filter(|bytes| *bytes > 0)
        };
        self.segments.iter().rev().map_while(waiting).sum()
    }

    /// Why the log can store nothing at the moment. Messages that are stored meanwhile wait in
    /// memory.
    pub fn fault(&self) -> Option<FileError> {
        self.files.as_ref()?.waves.fault
    }

    /// Lets all changes so far become durable. The owner calls this at the end of a turn in which
    /// something rests on them. Smaller changes can wait for others.
    pub fn flush(&mut self) {
        if let Some(files) = &mut self.files {
            files.waves.is_flush_wanted = true;
        }
    }

    /// While waves are held back, none begins. So all changes meanwhile are durable together, or
    /// not at all.
    pub fn hold_back_waves(&mut self, is_held_back: bool) {
        if let Some(files) = &mut self.files {
            files.waves.is_held_back = is_held_back;
        }
    }
}

/// Waves.
impl Log {
    /// Whether each change so far is durable, or in the wave in flight.
    pub(crate) fn have_waves_all(&self) -> bool {
        let waves = self.files.as_ref().map(|files| &files.waves);
        waves.is_some_and(|waves| waves.submitted == self.changes && !waves.is_held_back)
    }

    /// Begins a wave, if one is wanted and none is in flight.
    pub(crate) fn submit(&mut self) {
        if self
            .replication
            .as_ref()
            .is_some_and(|own| own.has_open_changes())
        {
            return;
        }
        let (first, changes) = (self.state().first, self.changes);
        let Some(files) = &mut self.files else {
            return;
        };
        let waves = &mut files.waves;
        let can_begin =
            !waves.is_held_back && waves.fault.is_none() && !files.checkpoints.is_cutting;
        if !waves.is_flush_wanted || !can_begin || files.orders.wave().is_some() {
            return;
        }
        waves.is_flush_wanted = false;
        if waves.submitted == changes {
            return;
        }
        assert!(waves.submitted < changes, "positions ascend");
        self.append_mark();
        let (changes, files) = (
            self.changes,
            self.files.as_mut().expect("the log is in files"),
        );
        files.waves.submitted = changes;
        let removed = files.removed.take(first);
        self.audit();
        let is_done = |last: &Segment| {
            last.content.end() as usize > self.closing_bytes()
                || last.is_worn(self.segment_bytes_max)
        };
        if self.segments.back().is_some_and(is_done) {
            // Waves with nothing but removals and skipped sequences would let it grow for ever.
            self.open_segment(0);
        }
        self.append_erasures();
        self.append_removed(&removed);
        self.append_manifest();
        let (next, last_time) = (self.next, self.last_time);
        let previous = self.segments.previous_of(self.segments.len() - 1);
        let files = self.files.as_mut().expect("the log is in files");
        let segment = self.segments.back_mut().expect("one segment is open");
        let file = segment.file.as_ref().expect("a segment of a log in files");
        let start = file.submitted;
        assert_eq!(
            start,
            file.durable.max(HEAD_BYTES),
            "the wave before is durable"
        );
        let closed = segment.append_record(&Record::Commit(Commit {
            start,
            first,
            next,
            last_time,
        }));
        let end = segment.content.end();
        let mut pieces = segment.content.from(start);
        let base = segment.base;
        let file = segment.file.as_mut().expect("a segment of a log in files");
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        assert_eq!(bytes, (end - start) as usize, "a wave is whole in memory");
        let number = file.number;
        if let Some(closed) = closed {
            files.cache.add(number, closed);
        }
        file.submitted = end;
        let mut works = Vec::new();
        let mut offset = start;
        if file.durable == 0 {
            let head = Head {
                stream: files.orders.directory.number,
                number,
                salt: file.salt,
                base,
                last_time: files.waves.durable_last_time,
                previous,
                is_copy: false,
            };
            pieces.insert(0, Bytes::from(head.to_bytes()));
            offset = 0;
            works.extend([(number, Work::Make), (number, Work::SyncDirectory)]);
        }
        if end > file.allocated {
            file.allocated = (end + end / ALLOCATED_PART).next_multiple_of(ALLOCATED_UNIT);
            let bytes = file.allocated;
            works.push((number, Work::Allocate { bytes }));
        }
        works.push((number, Work::Write { offset, pieces }));
        works.push((number, Work::Sync));
        let wave = Wave {
            file: number,
            start,
            end,
            changes,
            next,
            last_time,
        };
        files.orders.add(Purpose::Wave(wave), works);
    }

    pub(crate) fn wave_is_durable(&mut self, wave: Wave) {
        if let Some(own) = &mut self.replication {
            own.wave_is_durable();
        }
        if let Some(files) = &mut self.files {
            files.erasures.wave_is_durable(wave.file, wave.start);
            files.states.mark_durable(wave.changes);
            let waves = &mut files.waves;
            assert!(waves.durable <= wave.changes, "positions ascend");
            assert!(waves.durable_next <= wave.next, "sequences ascend");
            waves.durable = wave.changes;
            waves.durable_next = wave.next;
            waves.durable_last_time = wave.last_time;
            waves.failures = 0;
        }
        let file = self.segments.file_mut(wave.file);
        let file = file.expect("a segment stays while its wave is in flight");
        assert_eq!(
            file.durable.max(HEAD_BYTES),
            wave.start,
            "waves leave no gap"
        );
        file.durable = wave.end;
    }

    /// The file of a failed wave gets nothing more. All that is not durable goes to a new one.
    pub(crate) fn wave_has_failed(&mut self, wave: Wave, error: FileError) {
        let index = self.segments.with_file(wave.file);
        let index = index.expect("a segment stays while its wave is in flight");
        let mut later = self.segments.split_off(index);
        let files = self.files.as_mut().expect("the log is in files");
        let waves = &mut files.waves;
        waves.failures += 1;
        // The first failure may be that of one file.
        waves.fault = (waves.failures > 1).then_some(error);
        waves.is_flush_wanted = true;
        waves.submitted = waves.durable;
        let base = waves.durable_next.max(later[0].base);
        let mut segment = Segment::new(base, Some(files.next_file()));
        let number = segment.number();
        let mut removed = Vec::new();
        for (old, from) in later.iter().zip([wave.start, HEAD_BYTES]) {
            let content = old.content.from(from).concat();
            let mut rest = &content[..];
            while let Some(bytes) = record::first(rest) {
                rest = &rest[bytes.len()..];
                match record::parse(bytes) {
                    Some(Record::Message(message)) => {
                        if let Some(entry) = old.entry(message.sequence) {
                            let message = Some((&message, entry.subject()));
                            segment.append_copy(bytes, message);
                        }
                    }
                    Some(Record::Commit(_)) | None => {}
                    // The next wave has its own.
                    Some(record) if record.state_name() == Some(manifest::NAME) => {}
                    Some(record) => {
                        if let Record::Removed(ranges) = record {
                            removed.extend(ranges::read(ranges));
                        }
                        files.states.note(&record, number);
                        segment.append_copy(bytes, None);
                    }
                }
            }
        }
        // Its head alone may be the only record of the sequence that comes next.
        if later[0].file.as_ref().is_some_and(|file| file.durable > 0) {
            let mut old = later.swap_remove_front(0);
            if let Some(old) = &mut old {
                old.truncate(wave.start);
                if let Some(file) = &mut old.file {
                    file.has_leftovers = true;
                }
                if old.alive() == 0 {
                    files.emptied.add(wave.file);
                }
            }
            self.segments.extend(old);
            files.leftovers.add_tail(wave.file);
            files.index.write_later(wave.file);
        } else {
            files.leftovers.add_stray(wave.file);
        }
        self.segments.push_back(segment);
        files.cache.forget(|number| number >= wave.file);
        for segment in self.segments.range_mut(index..) {
            if segment.number() == wave.file {
                segment.content.close_early();
            }
            let number = segment.number();
            let pieces = segment.content.pieces();
            pieces.for_each(|piece| files.cache.add(number, piece));
        }
        self.segments.note_removed(&removed);
    }

    /// Writes down which messages are removed.
    fn append_removed(&mut self, removed: &[RangeInclusive<Sequence>]) {
        if removed.is_empty() {
            return;
        }
        let mut bytes = Vec::new();
        ranges::write(removed, &mut bytes);
        if let Some(segment) = self.segments.back_mut() {
            let (number, record) = (segment.number(), Record::Removed(&bytes));
            let closed = segment.append_record(&record);
            self.note_closed(number, closed);
        }
        self.segments.note_removed(removed);
    }
}
