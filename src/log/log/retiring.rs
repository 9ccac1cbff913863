//! Prepares the removal of files without messages. *Control path.*
//!
//! Such a file may hold the only record of the removal of older messages, or of a state (a named
//! value). Rewriting those records is a change to the log, and the file is removed once that change
//! is durable.

use super::Log;
use crate::files::states::RemovalBlocker;
use crate::format::file_op::FileNumber;
use crate::format::head::HEAD_BYTES;
use std::ops::Range;

impl Log {
    pub(super) fn remove_empty_files(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        let segments = &self.messages.segments;
        let Some(candidates) = files.empty_files.poll_closed(segments, &mut files.requests) else {
            return;
        };
        let durable_changes = files.writer.durable();
        if self.has_pending_holes() {
            return;
        }

        let first = self.messages.state().first;
        let mut to_remove = Vec::new();
        for candidate in candidates {
            let number = candidate.number;
            let segments = &self.messages.segments;
            let index = segments.index_of_file(number);
            let Some(index) = index.filter(|index| segments[*index].alive() == 0) else {
                // The file is no longer empty or no longer exists: it was still the open segment
                // and has received new messages, or a failed batch replaced it.
                let files = self.files.as_mut().expect("the log uses file storage");
                files.empty_files.cancel(number);
                continue;
            };

            // A file before the log's first message is simple to remove, because commit records
            // already declare all messages up to there removed. Any later file may hold the only
            // record that earlier messages were removed. Those later files are removed one at a
            // time, because a crash could otherwise bring back the wrong one of two.
            let is_before_first = segments[index + 1].base <= first;
            let required_changes = candidate
                .required_changes
                .or_else(|| self.prepare_removal(index, is_before_first));

            // The removal also deletes the index file, so it must not overtake that file's write.
            if let Some(files) = &self.files
                && files.index.writing == Some(number)
            {
                break;
            }

            if required_changes.is_some_and(|required| required <= durable_changes) {
                to_remove.push(number);
                if !is_before_first {
                    break;
                }
            }
        }

        if let Some(files) = &mut self.files {
            files.empty_files.remove(to_remove, &mut files.requests);
        }
    }

    /// Rewrites the records about other segments that exist only in this segment's file. Returns
    /// the change count that must be durable before its removal, or `None` if it is still needed.
    fn prepare_removal(&mut self, index: usize, is_before_first: bool) -> Option<u64> {
        let number = self.messages.segments[index].number();
        let files = self.files.as_ref()?;
        if files.index.is_scanning(number) || files.has_leftovers_at(&self.messages.segments, index)
        {
            return None;
        }

        self.rewrite_state_removals(number)?;
        if !is_before_first {
            self.rewrite_message_removals(index);
        }

        // The open segment needs a commit record first, because the file to be removed may hold the
        // only one. Count an empty change to force a batch.
        let open_file = self.messages.segments.open().file.as_ref();
        self.changes += u64::from(open_file.is_none_or(|file| file.durable <= HEAD_BYTES));

        let files = self.files.as_mut()?;
        self.changes += u64::from(files.manifests.request_update_for(number));
        files.empty_files.schedule(number, self.changes);
        Some(self.changes)
    }

    /// Rewrites the removals of states that only the file `number` records. Returns `None` if the
    /// file is still needed.
    fn rewrite_state_removals(&mut self, number: FileNumber) -> Option<()> {
        loop {
            let files = self
                .files
                .as_mut()
                .filter(|files| !files.is_in_use(number))?;
            let segments = &self.messages.segments;
            let any_file_exists = |range: Range<FileNumber>| {
                let next = segments.partition_point(|segment| segment.number() < range.start);
                segments
                    .get(next)
                    .is_some_and(|segment| segment.number() < range.end)
            };
            match files.states.poll_removal_blocker(number, any_file_exists) {
                None => return Some(()),
                Some(RemovalBlocker::Value) => return None,
                Some(RemovalBlocker::Folded) => {
                    files.index.request_removal_scan(number);
                    return None;
                }
                Some(RemovalBlocker::Removal(name)) => self.remove_state(&name),
            }
        }
    }

    /// Records all gaps of an earlier segment again, if the file of the segment at `index` records
    /// removals from it.
    fn rewrite_message_removals(&mut self, index: usize) {
        let files = self.files.as_mut().expect("the log uses file storage");
        let segments = &mut self.messages.segments;
        let number = segments[index].number();

        for earlier in 0..index {
            let end = segments[earlier + 1].base;
            let segment = &mut segments[earlier];
            if let Some(file) = &mut segment.file
                && file.removed_in.contains(&number)
            {
                file.removed_in.retain(|removed_in| *removed_in != number);
                for gap in segment.gaps(end) {
                    files.writer.removed.add(*gap.start(), *gap.end());
                }
                self.changes += 1;
            }
        }
    }
}
