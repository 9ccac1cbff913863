//! The *end mark*: a small file that records where the log ended at a clean stop. *Control path.*
//!
//! Only a later batch or segment proves that a batch was durable. Without the mark, damage at the
//! end of the newest segment would look like a torn write, and its sequences would be reused.
//!
//! The mark has the format of a next segment's header. It names the newest file, its length and the
//! next sequence. It remains valid as a lower bound when the log continues. It is not fsynced,
//! because without a valid mark, startup simply recovers as after a crash.
//!
//! If the end of a log may have been lost, startup writes a mark that lies beyond the surviving
//! data, so that the lost sequences are not reused.

use super::requests::{FileOpQueue, Purpose};
use super::writer::CommitWriter;
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::format::head::SegmentHeader;
use crate::format::record::Salt;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;

#[derive(Debug, Default)]
pub(crate) struct EndMark {
    /// The mark that is on disk or being written.
    written: Option<SegmentHeader>,
    /// Whether the server is stopping.
    pub(crate) is_stopping: bool,
    /// Number of failed writes.
    failures: u32,
}

/// A special value for a mark's salt field. It means that only unsynced messages may be missing
/// before the mark, so the gap is not damage.
pub(crate) const UNSYNCED_END: Salt = Salt(1);

/// Maximum write attempts. The server is about to exit, so they follow each other immediately.
const MAX_ATTEMPTS: u32 = 3;

/// Whether the segments in `files` end exactly at the encoded end mark `mark`, which means that the
/// log has not been written since a clean stop.
pub fn ends_at_mark(mark: &[u8], files: &[(FileNumber, u64)]) -> bool {
    let newest = files.iter().filter(|(file, _)| file.is_segment()).max();
    let marked_file = SegmentHeader::from_bytes(mark).and_then(|mark| mark.previous);
    marked_file.is_some_and(|file| newest == Some(&(file.number, file.length.into())))
}

/// Builds the mark for `segments`, given the next sequence and the last message's time. `None` if
/// no segment has been written.
pub(crate) fn build_mark(
    stream: u64,
    segments: &Segments,
    base: u64,
    last_time: u64,
) -> Option<SegmentHeader> {
    let is_written = |segment: &Segment| segment.file.as_ref().is_some_and(|file| file.durable > 0);
    let newest = segments.iter().rposition(is_written)?;
    Some(SegmentHeader {
        stream,
        number: FileNumber::END_MARK,
        salt: Salt(0),
        base,
        last_time,
        previous: segments.previous_of(newest + 1),
        is_compacted: false,
    })
}

impl EndMark {
    pub(crate) fn from_existing(written: Option<SegmentHeader>) -> EndMark {
        EndMark {
            written,
            ..EndMark::default()
        }
    }

    pub(super) fn record_failure(&mut self) {
        self.written = None;
        self.failures += 1;
    }

    /// Submits the mark's write if the server is stopping and no batch is in flight.
    pub(crate) fn write(
        &mut self,
        segments: &Segments,
        writer: &CommitWriter,
        requests: &mut FileOpQueue,
    ) {
        if !self.is_stopping {
            return;
        }
        let is_in_flight = requests.purposes().any(|it| matches!(it, Purpose::MarkEnd));
        if is_in_flight || requests.batch().is_some() || self.failures >= MAX_ATTEMPTS {
            return;
        }
        // Acknowledged messages are not synced yet. The mark would wrongly claim that nothing
        // beyond it was acknowledged.
        if writer.has_unsynced_acks() {
            return;
        }
        let (base, last_time) = writer.durable_end();
        let Some(mark) = build_mark(requests.directory.number, segments, base, last_time) else {
            return;
        };
        // Until the log has durably skipped the lost sequences, the old mark is their only record.
        if self
            .written
            .is_some_and(|it| it.salt == UNSYNCED_END && it.base > mark.base)
        {
            return;
        }
        let previous_mark = self.written.replace(mark);
        if previous_mark == Some(mark) {
            return;
        }
        let chunks = vec![mark.to_bytes().into()];
        let create = previous_mark.is_none().then_some(FileOpKind::Create);
        let ops = create
            .into_iter()
            .chain([FileOpKind::Write { offset: 0, chunks }]);
        let ops = ops.map(|op| (FileNumber::END_MARK, op));
        requests.add(Purpose::MarkEnd, ops.collect());
    }
}
