//! Removes files without messages, as soon as nothing rests on them: no removal of a message in an
//! older file, and no state. *Control path.*

use super::Log;
use super::files::{Files, Purpose};
use super::head::HEAD_BYTES;
use super::orders::{FileNumber, Work};
use super::segment::Segment;
use super::states::Hold;
use std::collections::BTreeMap;
use std::ops::Range;

/// Files without a message. With the changes that must be durable before they go, as soon as that
/// is known.
#[derive(Debug, Default)]
pub(super) struct Emptied(BTreeMap<FileNumber, Option<u64>>);

impl Emptied {
    /// Notes that a segment has lost its last message.
    pub(super) fn add(&mut self, file: FileNumber) {
        self.0.entry(file).or_default();
    }

    pub(super) fn among(&self, files: Range<FileNumber>) -> impl Iterator<Item = FileNumber> {
        self.0.range(files).map(|(file, _)| *file)
    }

    /// The newest one before `file`.
    pub(super) fn newest_before(&self, file: FileNumber) -> Option<FileNumber> {
        self.0.range(..file).next_back().map(|(file, _)| *file)
    }
}

impl Files {
    fn is_removing(&self) -> bool {
        let mut purposes = self.orders.purposes();
        purposes.any(|purpose| matches!(purpose, Purpose::Remove(_)))
    }
}

impl Log {
    pub(super) fn remove_empty_files(&mut self) {
        let Some(files) = &self.files else {
            return;
        };
        if files.emptied.0.is_empty() || files.is_removing() {
            return;
        }
        let durable = files.waves.durable();
        let last = self.segments.back().map_or(FileNumber(0), Segment::number);
        let emptied = files.emptied.0.range(..last);
        let emptied: Vec<_> = emptied.map(|(number, due)| (*number, *due)).collect();
        let first = self.state().first;
        let mut removed = Vec::new();
        for (number, due) in emptied {
            let index = self.segments.with_file(number);
            let Some(index) = index.filter(|index| self.segments[*index].alive() == 0) else {
                // It was the open segment then, and got messages again. Or a failed wave has
                // replaced it.
                if let Some(files) = &mut self.files {
                    files.emptied.0.remove(&number);
                }
                continue;
            };
            // Commit records say that no message is left up to here. Otherwise a file may have the
            // only record of the removal of earlier messages. Those go one at a time: if a crash
            // brought back one of two files, it could be the wrong one.
            let is_oldest = self.segments[index + 1].base <= first;
            match due {
                None if self.prepare_removal(index, is_oldest) => {
                    let last = self.segments.back();
                    let last = last.and_then(|segment| segment.file.as_ref());
                    if last.is_none_or(|file| file.durable <= HEAD_BYTES) {
                        // It needs a commit record first, or this file has the only one.
                        self.changes += 1;
                    }
                    let changes = self.changes;
                    if let Some(files) = &mut self.files {
                        files.emptied.0.insert(number, Some(changes));
                    }
                }
                Some(due) if due <= durable => {
                    removed.push(number);
                    if !is_oldest {
                        break;
                    }
                }
                _ => {}
            }
        }
        let (Some(files), Some(any)) = (&mut self.files, removed.first().copied()) else {
            return;
        };
        let works = removed.iter().map(|number| (*number, Work::Remove));
        let mut works: Vec<_> = works.collect();
        works.push((any, Work::SyncDirectory));
        for number in &removed {
            files.emptied.0.remove(number);
        }
        files.orders.add(Purpose::Remove(removed), works);
    }

    /// Writes anew what only the segment's file says about others. Returns whether the file can go
    /// when all changes so far are durable.
    fn prepare_removal(&mut self, index: usize, is_oldest: bool) -> bool {
        let number = self.segments[index].number();
        let before = index
            .checked_sub(1)
            .and_then(|before| self.segments.get(before));
        let before = before.and_then(|segment| segment.file.as_ref());
        if before.is_some_and(|file| file.has_leftovers) {
            // Only this segment's head says where the one before ends.
            return false;
        }
        loop {
            let Some(files) = &mut self.files else {
                return false;
            };
            let is_written = files.orders.wave().is_some_and(|wave| wave.file == number);
            if is_written || files.has_erasures(number) || files.compactor.has(number) {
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
