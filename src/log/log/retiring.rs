//! Prepares the removal of files without messages. *Control path.*
//!
//! Such a file may hold the only record of the removal of older messages, or of a state (a named
//! value). Rewriting those records is a change to the log, and the file is removed once that change
//! is durable.

use super::Log;
use crate::files::Files;
use crate::files::states::Hold;
use crate::format::file_op::FileNumber;
use crate::format::head::HEAD_BYTES;
use std::ops::Range;

impl Log {
    pub(super) fn remove_empty_files(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        let Some(emptied) = files
            .emptied
            .candidates(&self.messages.segments, &mut files.orders)
        else {
            return;
        };
        if self.keeps_holes() {
            return;
        }
        let durable = self.files.as_ref().map_or(0, |it| it.writer.durable());
        let first = self.messages.state().first;
        let mut removed = Vec::new();
        for (number, due) in emptied {
            let segments = &self.messages.segments;
            let index = segments.with_file(number);
            let Some(index) = index.filter(|index| segments[*index].alive() == 0) else {
                // The file is no longer empty or no longer exists: it was still the open segment
                // and has received new messages, or a failed batch replaced it.
                let files = self.files.as_mut().expect("the log uses file storage");
                files.emptied.forget(number);
                continue;
            };
            // A file before the log's first message is simple to remove, because commit records
            // already declare all messages up to there removed. Any later file may hold the only
            // record that earlier messages were removed. Those later files are removed one at a
            // time, because a crash could otherwise bring back the wrong one of two.
            let is_oldest = segments[index + 1].base <= first;
            let due = due.or_else(|| self.prepare_removal(index, is_oldest));
            // The removal also deletes the index file, so it must not overtake that file's write.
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
            files.emptied.remove(removed, &mut files.orders);
        }
    }

    /// Rewrites the records about other segments that exist only in this segment's file. Returns
    /// the change count that must be durable before its removal, or `None` if it is still needed.
    fn prepare_removal(&mut self, index: usize, is_oldest: bool) -> Option<u64> {
        let number = self.messages.segments[index].number();
        if self.files.as_ref()?.index.is_unfolding(number) {
            return None;
        }
        if self
            .files
            .as_ref()?
            .has_leftovers_at(&self.messages.segments, index)
        {
            return None;
        }
        loop {
            let files = self
                .files
                .as_mut()
                .filter(|files| !files.is_in_use(number))?;
            let segments = &self.messages.segments;
            let has_any = |range: Range<FileNumber>| {
                let next = segments.partition_point(|segment| segment.number() < range.start);
                segments
                    .get(next)
                    .is_some_and(|segment| segment.number() < range.end)
            };
            match files.states.hold(number, has_any) {
                None => break,
                Some(Hold::Value) => return None,
                Some(Hold::Folded) => {
                    files.index.unfold_later(number);
                    return None;
                }
                Some(Hold::Removal(name)) => self.remove_state(&name),
            }
        }
        let files = self.files.as_mut()?;
        let segments = &mut self.messages.segments;
        if !is_oldest {
            // If this file records removals from an earlier segment, record all of that segment's
            // gaps again.
            for earlier in 0..index {
                let end = segments[earlier + 1].base;
                let segment = &mut segments[earlier];
                let Some(file) = &mut segment.file else {
                    continue;
                };
                let count = file.removed_in.len();
                file.removed_in.retain(|removed_in| *removed_in != number);
                if file.removed_in.len() < count {
                    for hole in segment.holes(end) {
                        files.writer.removed.add(*hole.start(), *hole.end());
                    }
                    self.changes += 1;
                }
            }
        }
        let last = segments.back().and_then(|segment| segment.file.as_ref());
        if last.is_none_or(|file| file.durable <= HEAD_BYTES) {
            // The open segment needs a commit record first, because the file to be removed may hold
            // the only one. Count an empty change to force a batch.
            self.changes += 1;
        }
        self.changes += u64::from(files.manifests.must_release(number));
        files.emptied.schedule(number, self.changes);
        Some(self.changes)
    }
}
