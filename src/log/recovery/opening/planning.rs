//! Decides from their headers which files are segments of the log. *Control path.*

use super::{LogOpener, PendingSegment};
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::format::head::{PreviousSegment, SegmentHeader};
use bytes::Bytes;

/// Maximum size of a segment file. A larger file is quarantined.
const FILE_BYTES_MAX: u32 = 512 << 20;

impl LogOpener {
    /// Decides which files are segments of the log. `headers` are the first bytes of each of
    /// `files`.
    pub(super) fn plan(&mut self, files: &[(FileNumber, u64)], headers: &[Bytes]) {
        let stream = self.directory.number;
        let mut files = files.iter().zip(headers).peekable();
        if let Some(((_, bytes), mark)) =
            files.next_if(|((number, _), _)| *number == FileNumber::END_MARK)
        {
            self.end_mark = SegmentHeader::from_bytes(mark)
                .filter(|mark| mark.stream == stream && mark.number == FileNumber::END_MARK);
            self.has_end_mark_file = *bytes > 0;
        }

        // Go backwards, because each header describes the file before it.
        let mut next_header = None;
        for (&(number, bytes), header) in files.rev() {
            let header = self.plan_file(number, bytes, header, next_header);
            next_header = header.or(next_header);
        }

        // Record the predecessor of the oldest file and the end mark's file as possibly missing.
        // They count only if the manifest or end mark shows that they are missing.
        for header in [next_header, self.end_mark].into_iter().flatten() {
            if let Some(former) = header.previous {
                self.holes.check_length(former, None);
            }
        }
    }

    /// Queues one file for reading, or else removes or quarantines it. `next_header` is the nearest
    /// later segment's header. Returns the file's header if that is valid for this place in the
    /// log.
    fn plan_file(
        &mut self,
        number: FileNumber,
        bytes: u64,
        header: &[u8],
        next_header: Option<SegmentHeader>,
    ) -> Option<SegmentHeader> {
        let header = SegmentHeader::from_bytes(header);
        let is_headerless_end = header.is_none() && next_header.is_none();
        let header = header.filter(|header| header.stream == self.directory.number);

        // A compacted copy under a different number never replaced its original, so it is an
        // unfinished copy.
        if header.is_some_and(|header| header.is_compacted && header.number != number) {
            self.submit(number, FileOpKind::Remove);
            return None;
        }
        let mut header = header.filter(|header| header.number == number);

        // Compare the file with what its successor records. The newest segment has no successor,
        // but the end mark may record its length and salt instead.
        let previous = next_header.and_then(|next_header| next_header.previous);
        if let Some(previous) = previous
            && previous.number > number
        {
            self.holes.check_length(previous, None);
        }
        let from_successor = previous.filter(|previous| previous.number == number);
        let from_end_mark = match next_header {
            Some(_) => None,
            None => self.recorded_in_end_mark(number, header),
        };
        let recorded = from_successor.or(from_end_mark);
        if let Some(former) = recorded
            && header.is_none_or(|header| !header.is_compacted)
        {
            self.holes.check_length(former, Some(bytes));
        }

        // A later segment was started without this file, so either this file's first batch
        // failed, or it was copied into the directory.
        if next_header.is_some() && previous.is_none_or(|previous| previous.number < number) {
            header = None;
        }

        let Ok(bytes @ ..=FILE_BYTES_MAX) = u32::try_from(bytes) else {
            self.quarantine(number);
            return header;
        };
        let marked_length = from_end_mark.map_or(0, |marked| marked.length);
        self.pending_segments.push_front(PendingSegment {
            number,
            bytes,
            salt: header
                .map(|header| header.salt)
                .or_else(|| Some(recorded?.salt)),
            min_length: if self.is_durable {
                bytes
            } else {
                marked_length
            },
            header,
            has_successor: next_header.is_some() || number < self.headerless_end,
            is_headerless_end,
            checkpoint_end: None,
            known_length: match header {
                Some(header) if header.is_compacted => Some(bytes),
                _ => from_successor.map(|recorded| recorded.length),
            },
        });
        header
    }

    /// What the end mark records about the file `number`, unless `header` shows that this is
    /// another file or a compacted copy.
    fn recorded_in_end_mark(
        &self,
        number: FileNumber,
        header: Option<SegmentHeader>,
    ) -> Option<PreviousSegment> {
        let marked = self.end_mark?.previous?;
        let is_same_file =
            header.is_none_or(|header| header.salt == marked.salt && !header.is_compacted);
        (marked.number == number && is_same_file).then_some(marked)
    }
}
