//! Decides from their headers which files are segments of the log. *Control path.*

use super::{File, Opening};
use crate::format::file_op::{FileNumber, Work};
use crate::format::head::Head;
use bytes::Bytes;

/// Maximum size of a segment file. A larger file is quarantined.
const FILE_BYTES_MAX: u64 = 512 << 20;

impl Opening {
    /// Decides which files are segments of the log.
    pub(super) fn plan(&mut self, files: &[(FileNumber, u64)], heads: &[Bytes]) {
        // Go backwards, because each header describes the file before it.
        let mut later: Option<Head> = None;
        let mut files = files.iter().zip(heads).peekable();
        if let Some(((_, bytes), mark)) = files.next_if(|(file, _)| file.0 == FileNumber::END_MARK)
        {
            let is_own = |mark: &Head| {
                (mark.stream, mark.number) == (self.directory.number, FileNumber::END_MARK)
            };
            self.end_mark = Head::from_bytes(mark).filter(is_own);
            self.has_end_mark_file = *bytes > 0;
        }
        let newest = self.end_mark.and_then(|mark| mark.previous);
        for ((number, bytes), head) in files.rev() {
            let head = Head::from_bytes(head);
            let is_headless_end = head.is_none() && later.is_none();
            let own = head.filter(|head| head.stream == self.directory.number);
            // A compacted copy under a different number never replaced its original, so it is an
            // unfinished copy.
            if own.is_some_and(|head| head.is_copy && head.number != *number) {
                self.order(*number, Work::Remove, false);
                continue;
            }
            let head = own.filter(|head| head.number == *number);
            let previous = later.and_then(|later| later.previous);
            if let Some(previous) = previous.filter(|it| it.number > *number) {
                self.holes.note_length(previous, None);
            }
            let known = previous.filter(|previous| previous.number == *number);
            // The newest segment has no successor, but the end mark may record its length and salt
            // instead.
            let marked = newest.filter(|newest| {
                let is_it = |head: Head| head.salt == newest.salt && !head.is_copy;
                later.is_none() && newest.number == *number && head.is_none_or(is_it)
            });
            if let Some(former) = known
                .or(marked)
                .filter(|_| head.is_none_or(|it| !it.is_copy))
            {
                self.holes.note_length(former, Some(*bytes));
            }
            // A later segment was started without this file, so either this file's first batch
            // failed, or it was copied into the directory.
            let is_stray =
                later.is_some() && previous.is_none_or(|previous| previous.number < *number);
            let head = head.filter(|_| !is_stray);
            if let (true, Ok(bytes)) = (*bytes <= FILE_BYTES_MAX, u32::try_from(*bytes)) {
                self.files.push_front(File {
                    number: *number,
                    bytes,
                    salt: head
                        .map(|head| head.salt)
                        .or_else(|| known.or(marked).map(|named| named.salt)),
                    least: if self.is_durable {
                        bytes
                    } else {
                        marked.map_or(0, |marked| marked.length)
                    },
                    head,
                    is_followed: later.is_some() || *number < self.headless_end,
                    is_headless_end,
                    resumed: None,
                    known: match head {
                        Some(head) if head.is_copy => Some(bytes),
                        _ => known.map(|known| known.length),
                    },
                });
            } else {
                self.order(*number, Work::Quarantine, false);
                self.report.quarantined.push(*number);
            }
            later = head.or(later);
        }
        // Record the predecessor of the oldest file and the end mark's file as possibly missing.
        // They count only if the manifest or end mark shows that they are missing.
        for former in [later.and_then(|it| it.previous), newest]
            .into_iter()
            .flatten()
        {
            self.holes.note_length(former, None);
        }
    }
}
