//! Overwrites the bytes of messages that clients have deleted. *Control path.*
//!
//! A record without content takes the place of the message, so the records around it stay valid.
//!
//! Invariants
//! - The removal is durable first. If a crash tears the new record, the message is not missed.
//! - No record of the last wave is overwritten: a damaged last wave looks torn, and a recovery
//!   would cut it off. If no other wave comes, an empty one is written.
//! - The wave of the removal says that the message is to be overwritten, and no checkpoint passes
//!   that wave before it is. So the next start does what a crash has left undone.

use crate::files::{Files, Purpose};
use crate::format::file_op::{FileNumber, Work};
use crate::format::ranges::{self, Ranges};
use crate::format::record;
use crate::format::record::Record;
use crate::messages::segment::Copied;
use crate::messages::segments::Segments;
use crate::{Forgotten, Log, Sequence};
use std::ops::{Range, RangeInclusive};

/// What is to be overwritten.
#[derive(Debug, Default)]
pub(crate) struct Erasures {
    waiting: Vec<Erasure>,
    /// Those since the last wave.
    pub(crate) unrecorded: Ranges,
    /// Where the last wave begins that is durable.
    last_wave: (FileNumber, u32),
}

/// The record of a removed message.
#[derive(Clone, Debug)]
pub(crate) struct Erasure {
    pub(crate) file: FileNumber,
    range: Range<u32>,
    /// The changes that must be durable first.
    due: u64,
}

impl Erasures {
    pub(crate) fn extend(&mut self, place: Option<(FileNumber, Range<u32>)>, due: u64) {
        let erasure = place.map(|(file, range)| Erasure { file, range, due });
        self.waiting.extend(erasure);
    }

    pub(crate) fn wave_is_durable(&mut self, file: FileNumber, start: u32) {
        self.last_wave = (file, start);
    }

    pub(crate) fn retry_later(&mut self, erasures: Vec<Erasure>) {
        self.waiting.extend(erasures);
    }

    /// The messages of a file have other places now.
    pub(crate) fn file_is_replaced(&mut self, file: FileNumber, copied: &Copied) {
        self.waiting.retain_mut(|erasure| {
            if erasure.file != file {
                return true;
            }
            let place = copied.place_of(erasure.range.start);
            if let Some(place) = place {
                erasure.range = place..place + (erasure.range.end - erasure.range.start);
            }
            place.is_some()
        });
    }

    /// Takes out what is due, but for files that are busy.
    fn take_due(&mut self, durable: u64, is_busy: impl Fn(FileNumber) -> bool) -> Vec<Erasure> {
        let last_wave = self.last_wave;
        let is_due = |erasure: &mut Erasure| {
            erasure.due <= durable
                && (erasure.file, erasure.range.start) < last_wave
                && !is_busy(erasure.file)
        };
        self.waiting.extract_if(.., is_due).collect()
    }
}

impl Log {
    /// Whether removed messages are still to be overwritten.
    pub fn has_erasures(&self) -> bool {
        self.has_erasures_up_to(u64::MAX)
    }

    /// The same for those that the first so many changes have removed.
    pub(crate) fn has_erasures_up_to(&self, changes: u64) -> bool {
        self.files.as_ref().is_some_and(|files| {
            let mut all = files.erasures.waiting.iter().chain(files.erasing());
            all.any(|erasure| erasure.due <= changes)
        })
    }

    /// Asks for a wave if a message in the last one is to be overwritten.
    #[inline]
    pub(crate) fn flush_for_erasures(&mut self) {
        let Some(files) = &self.files else {
            return;
        };
        let (own, durable) = (&files.erasures, files.waves.durable());
        let needs_wave = |erasure: &Erasure| {
            erasure.due <= durable && (erasure.file, erasure.range.start) >= own.last_wave
        };
        if own.waiting.iter().any(needs_wave) && files.orders.wave().is_none() {
            self.changes += u64::from(durable == self.changes);
            self.flush();
        }
    }

    /// Writes down which messages are to be overwritten.
    pub(crate) fn append_erasures(&mut self) {
        let files = self.files.as_mut().expect("the log is in files");
        let unrecorded = files.erasures.unrecorded.take(0);
        if unrecorded.is_empty() {
            return;
        }
        let mut bytes = Vec::new();
        ranges::write(&unrecorded, &mut bytes);
        let segment = self.segments.back_mut().expect("one segment is open");
        let number = segment.number();
        let closed = segment.append_record(&Record::ToErase(&bytes));
        self.note_closed(number, closed);
    }

    /// An opening has found that the messages of `range` are to be overwritten. Notes the first one
    /// that it has read nevertheless, and moves the start of the range past it.
    pub(crate) fn erase_again(&mut self, range: &mut RangeInclusive<Sequence>) -> Forgotten {
        let Some(sequence) = self.first_in(*range.start(), *range.end()) else {
            return Forgotten::All;
        };
        if !self.is_indexed(sequence) {
            return Forgotten::Waiting;
        }
        let files = self.files.as_mut().expect("the log is in files");
        files.erasures.extend(self.segments.place_of(sequence), 0);
        *range = sequence + 1..=*range.end();
        Forgotten::More
    }
}

impl Files {
    /// Whether something in this file is to be overwritten, or is just now.
    pub(crate) fn has_erasures(&self, file: FileNumber) -> bool {
        let mut all = self.erasures.waiting.iter().chain(self.erasing());
        all.any(|erasure| erasure.file == file)
    }

    /// What is being overwritten.
    fn erasing(&self) -> impl Iterator<Item = &Erasure> {
        self.orders.purposes().flat_map(|purpose| match purpose {
            Purpose::Erase(erasures) => &erasures[..],
            _ => &[],
        })
    }

    /// Orders what is due.
    pub(crate) fn erase(&mut self, segments: &Segments) {
        if self.erasures.waiting.is_empty() || self.erasing().next().is_some() {
            return;
        }
        let durable = self.waves.durable();
        let is_viewed = |file: FileNumber| self.viewed.iter().any(|all| all.contains(&file));
        let is_busy = |file: FileNumber| self.compactor.has(file) || is_viewed(file);
        let mut due = self.erasures.take_due(durable, is_busy);
        let file_of = |erasure: &Erasure| {
            let segment = &segments[segments.with_file(erasure.file)?];
            segment.file.as_ref()
        };
        // What a failed wave had written is gone already.
        due.retain(|erasure| {
            file_of(erasure).is_some_and(|file| erasure.range.end <= file.durable)
        });
        due.sort_by_key(|erasure| erasure.file);
        let mut works = Vec::new();
        for of_file in due.chunk_by(|one, next| one.file == next.file) {
            let number = of_file[0].file;
            let Some(salt) = file_of(&of_file[0]).map(|file| file.salt) else {
                continue;
            };
            for Erasure { range, .. } in of_file {
                let offset = range.start;
                let record = record::erased((range.end - offset) as usize, salt, offset);
                let pieces = vec![record.into()];
                works.push((number, Work::Write { offset, pieces }));
            }
            works.push((number, Work::Sync));
        }
        if !works.is_empty() {
            self.orders.add(Purpose::Erase(due), works);
        }
    }
}

impl Segments {
    /// Where the record of a message is, in a log in files.
    pub(crate) fn place_of(&self, sequence: Sequence) -> Option<(FileNumber, Range<u32>)> {
        let segment = &self[self.index_of(sequence)?];
        let entry = segment.entry(sequence).filter(|entry| !entry.is_lost())?;
        let end = entry.offset + record::length(entry.record_bytes());
        let file = segment.file.as_ref()?;
        Some((file.number, entry.offset..end))
    }
}
