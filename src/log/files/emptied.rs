//! Removes files without messages, as soon as nothing rests on them: no removal of a message in an
//! older file, and no state. *Control path.*

use crate::files::states::Hold;
use crate::files::{Files, Purpose};
use crate::format::file_op::{FileNumber, Work};
use crate::format::head::HEAD_BYTES;
use crate::messages::segment::Segment;
use crate::{Log, Sequence};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Files without a message.
#[derive(Debug, Default)]
pub(crate) struct Emptied {
    /// With the changes that must be durable before they go, as soon as that is known.
    due: BTreeMap<FileNumber, Option<u64>>,
    /// Their removal has failed. They may be gone, and a crash may bring them back. So they go
    /// before any other.
    failed: Vec<FileNumber>,
    /// The next sequence at the last [`Log::retry`] that found the open segment spent.
    spent_at: Option<Sequence>,
    /// How often a segment has lost its last message.
    pub(crate) count: u64,
    /// Those that the log had given up, and that somebody has put back. They are set aside.
    pub(crate) unexpected: BTreeSet<FileNumber>,
}

/// An open segment without messages is worth a new file if it has so many bytes.
const SPENT_BYTES: u32 = 256 << 10;

impl Emptied {
    pub(crate) fn removal_has_failed(&mut self, files: Vec<FileNumber>) {
        self.failed = files;
    }

    /// Notes that a segment has lost its last message.
    pub(crate) fn add(&mut self, file: FileNumber) {
        self.due.entry(file).or_default();
        self.count += 1;
    }

    pub(crate) fn among(&self, files: Range<FileNumber>) -> impl Iterator<Item = FileNumber> {
        self.due.range(files).map(|(file, _)| *file)
    }

    /// The newest one before `file`.
    pub(crate) fn newest_before(&self, file: FileNumber) -> Option<FileNumber> {
        self.due.range(..file).next_back().map(|(file, _)| *file)
    }
}

impl Files {
    fn is_removing(&self) -> bool {
        let mut purposes = self.orders.purposes();
        purposes.any(|purpose| matches!(purpose, Purpose::Remove(_)))
    }

    fn remove(&mut self, numbers: Vec<FileNumber>) {
        let Some(any) = numbers.first().copied() else {
            return;
        };
        for number in &numbers {
            self.emptied.due.remove(number);
        }
        let unexpected = &self.emptied.unexpected;
        let works = numbers
            .iter()
            .map(|number| match unexpected.contains(number) {
                true => (*number, Work::Quarantine),
                false => (*number, Work::Remove),
            });
        let works = works.chain([(any, Work::SyncDirectory)]).collect();
        self.orders.add(Purpose::Remove(numbers), works);
    }
}

impl Log {
    /// Whether there are closed files without a message.
    pub fn has_empty_files(&self) -> bool {
        let open = self.segments.back().map_or(FileNumber(0), Segment::number);
        let files = self.files.as_ref();
        files.is_some_and(|files| files.emptied.newest_before(open).is_some())
    }

    /// Whether the open segment takes much space, and has no message.
    pub(crate) fn is_spent(&self) -> bool {
        let open = self.segments.back();
        open.is_some_and(|open| open.alive() == 0 && open.removed_bytes() > SPENT_BYTES)
    }

    /// Closes a spent segment, so that its file can go. Not while messages come: a work queue that
    /// keeps up would get a new file again and again.
    pub(crate) fn close_if_spent(&mut self) {
        let spent_at = self.is_spent().then_some(self.next);
        let Some(files) = self.files.as_mut().filter(|files| !files.is_deleted) else {
            return;
        };
        let before = std::mem::replace(&mut files.emptied.spent_at, spent_at);
        let can_close = |open: &Segment| !open.must_stay_open();
        if spent_at.is_some() && before == spent_at && self.segments.back().is_some_and(can_close) {
            self.close_segment();
        }
    }

    pub(crate) fn remove_empty_files(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        if !files.emptied.failed.is_empty() {
            let again = std::mem::take(&mut files.emptied.failed);
            return files.remove(again);
        }
        if files.emptied.due.is_empty() || files.is_removing() {
            return;
        }
        let durable = files.waves.durable();
        let last = self.segments.back().map_or(FileNumber(0), Segment::number);
        let emptied = files.emptied.due.range(..last);
        let emptied: Vec<_> = emptied.map(|(number, due)| (*number, *due)).collect();
        let first = self.state().first;
        let mut removed = Vec::new();
        for (number, mut due) in emptied {
            let index = self.segments.with_file(number);
            let Some(index) = index.filter(|index| self.segments[*index].alive() == 0) else {
                // It was the open segment then, and got messages again. Or a failed wave has
                // replaced it.
                if let Some(files) = &mut self.files {
                    files.emptied.due.remove(&number);
                }
                continue;
            };
            // Commit records say that no message is left up to here. Otherwise a file may have the
            // only record of the removal of earlier messages. Those go one at a time: if a crash
            // brought back one of two files, it could be the wrong one.
            let is_oldest = self.segments[index + 1].base <= first;
            if due.is_none() && self.prepare_removal(index, is_oldest) {
                let last = self.segments.back();
                let last = last.and_then(|segment| segment.file.as_ref());
                if last.is_none_or(|file| file.durable <= HEAD_BYTES) {
                    // It needs a commit record first, or this file has the only one.
                    self.changes += 1;
                }
                if let Some(files) = &mut self.files {
                    self.changes += u64::from(files.manifests.must_release(number));
                    due = Some(self.changes);
                    files.emptied.due.insert(number, due);
                }
            }
            // The removal takes the index file along, so it must not overtake its write.
            let is_indexed = |files: &Files| files.index.writing == Some(number);
            if self.files.as_deref().is_some_and(is_indexed) {
                break;
            }
            if due.is_some_and(|due| due <= durable) {
                removed.push(number);
                if !is_oldest {
                    break;
                }
            }
        }
        if let Some(files) = &mut self.files {
            files.remove(removed);
        }
    }

    /// Writes anew what only the segment's file says about others. Returns whether the file can go
    /// when all changes so far are durable.
    fn prepare_removal(&mut self, index: usize, is_oldest: bool) -> bool {
        let number = self.segments[index].number();
        let before = index
            .checked_sub(1)
            .and_then(|before| self.segments.get(before));
        let before = before.and_then(|segment| segment.file.as_ref());
        let between = before.map_or(FileNumber(0), |file| file.number)..number;
        let is_in_the_way = |files: &Files| {
            files.leftovers.has_stray_among(between) || files.leftovers.has_tail(number)
        };
        // Only this segment's head says where the one before ends, and that no file lies between.
        if before.is_some_and(|file| file.has_leftovers)
            || self.files.as_deref().is_some_and(is_in_the_way)
        {
            return false;
        }
        loop {
            let Some(files) = &mut self.files else {
                return false;
            };
            let is_written = files.orders.wave().is_some_and(|wave| wave.file == number);
            let is_needed = files.has_erasures(number) || files.is_viewed(number);
            if is_written || is_needed || files.compactor.has(number) {
                return false;
            }
            let segments = &self.segments;
            let has_any = |range: Range<FileNumber>| {
                let next = segments.partition_point(|segment| segment.number() < range.start);
                segments
                    .get(next)
                    .is_some_and(|segment| segment.number() < range.end)
            };
            match files.states.hold(number, has_any) {
                None => break,
                Some(Hold::Value) => return false,
                Some(Hold::Removal(name)) => self.remove_state(&name),
            }
        }
        if is_oldest {
            return true;
        }
        let Some(files) = &mut self.files else {
            return false;
        };
        for earlier in 0..index {
            let end = self.segments[earlier + 1].base;
            let segment = &mut self.segments[earlier];
            let Some(file) = &mut segment.file else {
                continue;
            };
            let count = file.removed_in.len();
            file.removed_in.retain(|removed_in| *removed_in != number);
            if file.removed_in.len() < count {
                for hole in segment.holes(end) {
                    files.removed.add(*hole.start(), *hole.end());
                }
                self.changes += 1;
            }
        }
        true
    }
}
