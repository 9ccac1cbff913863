//! The *end mark*: a small file that records how far the log is known to extend. *Control path.*
//!
//! Only a later batch or segment proves that a batch was durable. Without the mark, damage at the
//! end of the newest segment would look like a torn write, and its sequences would be reused.
//!
//! The mark has the format of a next segment's header. It names the newest file, its length and the
//! next sequence. It remains valid as a lower bound when the log continues. It is not fsynced,
//! because without a valid mark, startup simply recovers as after a crash.
//!
//! The log writes the mark at a clean stop. While an unreplicated log runs, the thread that fsyncs
//! a segment writes a *progress mark* into the same file, after the fsync and before its result is
//! reported. A crash can thus leave the mark behind the log, but never ahead of it. The log may
//! have continued beyond a progress mark, so its sequence is only a lower bound for a loss.
//!
//! If the end of a log may have been lost, startup writes a mark that lies beyond the surviving
//! data, so that the lost sequences are not reused.

use super::requests::{FileOpQueue, Purpose};
use super::writer::CommitWriter;
use crate::Sequence;
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::format::head::{PreviousSegment, SegmentHeader};
use crate::format::record::{self, COMMIT_BYTES, Salt, length};
use crate::messages::segments::Segments;
use bytes::Bytes;

#[derive(Debug, Default)]
pub(crate) struct EndMark {
    /// The mark that is on disk or being written.
    written: Option<SegmentHeader>,
    /// Set if the log was opened with a lost tail: its next sequence at that time.
    lost_from: Option<Sequence>,
    /// Whether the server is stopping.
    pub(crate) is_stopping: bool,
    /// Number of failed writes.
    failures: u32,
}

/// A special value for a mark's salt field. It means that only unsynced messages may be missing
/// before the mark, so the gap is not damage.
pub(crate) const UNSYNCED_END: Salt = Salt(1);

/// The value of the salt field in a progress mark.
const PROGRESS: Salt = Salt(2);

/// The occasion on which a mark was written, which its salt field encodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkKind {
    /// The log ended at the mark.
    Exact,
    /// The log had come at least as far as the mark.
    Progress,
    /// Unsynced messages may be missing before the mark.
    Unsynced,
}

impl MarkKind {
    pub(crate) fn of(mark: &SegmentHeader) -> MarkKind {
        match mark.salt {
            PROGRESS => MarkKind::Progress,
            UNSYNCED_END => MarkKind::Unsynced,
            _ => MarkKind::Exact,
        }
    }
}

/// Maximum write attempts. The server is about to exit, so they follow each other immediately.
const MAX_ATTEMPTS: u32 = 3;

/// Whether the segments in `files` end exactly at the encoded end mark `mark`, which means that the
/// log has not been written since a clean stop.
pub fn ends_at_mark(mark: &[u8], files: &[(FileNumber, u64)]) -> bool {
    let newest = files.iter().filter(|(file, _)| file.is_segment()).max();
    let mark = SegmentHeader::from_bytes(mark).filter(|mark| mark.salt != PROGRESS);
    let marked_file = mark.and_then(|mark| mark.previous);
    marked_file.is_some_and(|file| newest == Some(&(file.number, file.length.into())))
}

/// Encodes the progress mark for commit batches that are written to the segment `file` at `offset`.
/// The mark must be written only once they are durable. `None` if `chunks` do not end with a commit
/// record.
pub fn progress_mark(
    stream: u64,
    file: FileNumber,
    offset: u32,
    chunks: &[Bytes],
) -> Option<Vec<u8>> {
    let mut last_record = [0; COMMIT_BYTES];
    let mut backwards = chunks.iter().rev().flat_map(|chunk| chunk.iter().rev());
    for byte in last_record.iter_mut().rev() {
        *byte = *backwards.next()?;
    }
    let commit = record::parse_commit(&last_record)?;

    let end = offset + length(chunks.iter().map(Bytes::len).sum());
    let segment = PreviousSegment {
        number: file,
        length: end,
        salt: record::recover_salt(&last_record, end - length(COMMIT_BYTES))?,
    };
    let mark = SegmentHeader {
        stream,
        number: FileNumber::END_MARK,
        salt: PROGRESS,
        base: commit.next,
        last_time: commit.last_time,
        previous: Some(segment),
        is_compacted: false,
    };
    Some(mark.to_bytes())
}

/// Builds the mark for `segments`, given the next sequence and the last message's time. `None` if
/// no segment has been written.
pub(crate) fn build_mark(
    stream: u64,
    segments: &Segments,
    base: u64,
    last_time: u64,
) -> Option<SegmentHeader> {
    let newest = segments.iter().rposition(|segment| segment.durable() > 0)?;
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
    pub(crate) fn from_existing(
        written: Option<SegmentHeader>,
        lost_from: Option<Sequence>,
    ) -> EndMark {
        EndMark {
            written,
            lost_from,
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
        let is_in_flight = requests.has_any(|purpose| matches!(purpose, Purpose::MarkEnd));
        if is_in_flight || requests.batch().is_some() || self.failures >= MAX_ATTEMPTS {
            return;
        }
        // Acknowledged messages are not synced yet. The mark would wrongly claim that nothing
        // beyond it was acknowledged.
        if writer.has_unsynced_acks() {
            return;
        }

        let stream = requests.directory.number;
        let base = writer.durable_next();
        let Some(mark) = build_mark(stream, segments, base, writer.durable_last_time()) else {
            return;
        };
        // Until the log has durably skipped the lost sequences, the old mark is their only record.
        if self.lost_from == Some(base) {
            return;
        }
        let previous_mark = self.written.replace(mark);
        if previous_mark == Some(mark) {
            return;
        }

        let mut ops = Vec::new();
        if previous_mark.is_none() {
            ops.push((FileNumber::END_MARK, FileOpKind::Create));
        }
        let chunks = vec![mark.to_bytes().into()];
        ops.push((
            FileNumber::END_MARK,
            FileOpKind::Write { offset: 0, chunks },
        ));
        requests.add(Purpose::MarkEnd, ops);
    }
}
