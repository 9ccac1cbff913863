//! Decides from their headers which files are segments of the log. *Control path.*

use super::{LogOpener, PendingSegment};
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::format::head::SegmentHeader;
use bytes::Bytes;

/// Maximum size of a segment file. A larger file is quarantined.
const FILE_BYTES_MAX: u64 = 512 << 20;

impl LogOpener {
    /// Decides which files are segments of the log.
    pub(super) fn plan(&mut self, files: &[(FileNumber, u64)], headers: &[Bytes]) {
        // Go backwards, because each header describes the file before it.
        let mut next_header: Option<SegmentHeader> = None;
        let mut files = files.iter().zip(headers).peekable();
        if let Some(((_, bytes), mark)) = files.next_if(|(file, _)| file.0 == FileNumber::END_MARK)
        {
            let belongs_to_stream = |mark: &SegmentHeader| {
                (mark.stream, mark.number) == (self.directory.number, FileNumber::END_MARK)
            };
            self.end_mark = SegmentHeader::from_bytes(mark).filter(belongs_to_stream);
            self.has_end_mark_file = *bytes > 0;
        }
        let marked_newest = self.end_mark.and_then(|mark| mark.previous);
        for ((number, bytes), header) in files.rev() {
            let header = SegmentHeader::from_bytes(header);
            let is_headerless_end = header.is_none() && next_header.is_none();
            let stream_header = header.filter(|header| header.stream == self.directory.number);
            // A compacted copy under a different number never replaced its original, so it is an
            // unfinished copy.
            if stream_header.is_some_and(|header| header.is_compacted && header.number != *number) {
                self.submit(*number, FileOpKind::Remove, false);
                continue;
            }
            let header = stream_header.filter(|header| header.number == *number);
            let previous = next_header.and_then(|next_header| next_header.previous);
            if let Some(previous) = previous.filter(|it| it.number > *number) {
                self.holes.check_length(previous, None);
            }
            let from_successor = previous.filter(|previous| previous.number == *number);
            // The newest segment has no successor, but the end mark may record its length and salt
            // instead.
            let from_end_mark = marked_newest.filter(|marked_newest| {
                let is_same_file = |header: SegmentHeader| {
                    header.salt == marked_newest.salt && !header.is_compacted
                };
                next_header.is_none()
                    && marked_newest.number == *number
                    && header.is_none_or(is_same_file)
            });
            if let Some(former) = from_successor
                .or(from_end_mark)
                .filter(|_| header.is_none_or(|it| !it.is_compacted))
            {
                self.holes.check_length(former, Some(*bytes));
            }
            // A later segment was started without this file, so either this file's first batch
            // failed, or it was copied into the directory.
            let is_stray =
                next_header.is_some() && previous.is_none_or(|previous| previous.number < *number);
            let header = header.filter(|_| !is_stray);
            if let (true, Ok(bytes)) = (*bytes <= FILE_BYTES_MAX, u32::try_from(*bytes)) {
                self.pending_segments.push_front(PendingSegment {
                    number: *number,
                    bytes,
                    salt: header.map(|header| header.salt).or_else(|| {
                        from_successor
                            .or(from_end_mark)
                            .map(|recorded| recorded.salt)
                    }),
                    min_length: if self.is_durable {
                        bytes
                    } else {
                        from_end_mark.map_or(0, |from_end_mark| from_end_mark.length)
                    },
                    header,
                    has_successor: next_header.is_some() || *number < self.headerless_end,
                    is_headerless_end,
                    checkpoint_end: None,
                    known_length: match header {
                        Some(header) if header.is_compacted => Some(bytes),
                        _ => from_successor.map(|from_successor| from_successor.length),
                    },
                });
            } else {
                self.submit(*number, FileOpKind::Quarantine, false);
                self.report.quarantined.push(*number);
            }
            next_header = header.or(next_header);
        }
        // Record the predecessor of the oldest file and the end mark's file as possibly missing.
        // They count only if the manifest or end mark shows that they are missing.
        for former in [next_header.and_then(|it| it.previous), marked_newest]
            .into_iter()
            .flatten()
        {
            self.holes.check_length(former, None);
        }
    }
}
