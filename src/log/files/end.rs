//! The *end mark*: a small file that says how far the log had come at a clean stop. *Control path.*
//!
//! Only a later batch or segment proves that a batch was durable. So without the mark, damage at
//! the end of the newest segment looks like a write that a crash has torn, and the sequences there
//! would be given again.
//!
//! The mark has the form of the head of a next segment: it names the newest file with its length,
//! and the next sequence. It stays true when the log goes on, as the least that must be there. It
//! is not synced: without a valid mark, a start does what it does after a crash.
//!
//! A start writes a mark that lies beyond the log if the end of that may be lost.

use super::orders::{Orders, Purpose};
use super::writer::CommitWriter;
use crate::format::file_op::{FileNumber, Work};
use crate::format::head::Head;
use crate::format::record::Salt;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;

#[derive(Debug, Default)]
pub(crate) struct EndMark {
    /// What the file has, or is about to get.
    written: Option<Head>,
    /// The server stops.
    pub(crate) is_wanted: bool,
    /// Writes that have failed.
    failures: u32,
}

/// In place of the salt: only messages that were not flushed may be missing, so that is no damage.
pub(crate) const UNFLUSHED_END: Salt = Salt(1);

/// The server is about to end, so a write that fails is repeated at once, and not for long.
const ATTEMPTS: u32 = 3;

/// Whether the segments among `files` end just where the end mark with these bytes says. Then the
/// log has not been written since a clean stop.
pub fn ends_at_mark(mark: &[u8], files: &[(FileNumber, u64)]) -> bool {
    let newest = files.iter().filter(|(file, _)| file.is_segment()).max();
    let marked = Head::from_bytes(mark).and_then(|mark| mark.previous);
    marked.is_some_and(|it| newest == Some(&(it.number, it.length.into())))
}

/// The mark for these segments, with the next sequence and the time of the last message. `None` if
/// none of them is written.
pub(crate) fn mark_of(
    stream: u64,
    segments: &Segments,
    (base, last_time): (u64, u64),
) -> Option<Head> {
    let is_written = |segment: &Segment| segment.file.as_ref().is_some_and(|file| file.durable > 0);
    let newest = segments.iter().rposition(is_written)?;
    Some(Head {
        stream,
        number: FileNumber::END_MARK,
        salt: Salt(0),
        base,
        last_time,
        previous: segments.previous_of(newest + 1),
        is_copy: false,
    })
}

impl EndMark {
    pub(crate) fn found(written: Option<Head>) -> EndMark {
        EndMark {
            written,
            ..EndMark::default()
        }
    }

    pub(super) fn note_failure(&mut self) {
        self.written = None;
        self.failures += 1;
    }

    /// Orders the mark if it is wanted, as soon as no batch is in flight.
    pub(crate) fn write(
        &mut self,
        segments: &Segments,
        writer: &CommitWriter,
        orders: &mut Orders,
    ) {
        if !self.is_wanted {
            return;
        }
        let is_marking = orders.purposes().any(|it| matches!(it, Purpose::MarkEnd));
        if is_marking || orders.batch().is_some() || self.failures >= ATTEMPTS {
            return;
        }
        // The mark would say that nothing was answered behind it.
        if writer.has_unflushed_answers() {
            return;
        }
        let Some(mark) = mark_of(orders.directory.number, segments, writer.durable_end()) else {
            return;
        };
        // Until the log has skipped the lost sequences on the disk, only the mark tells of them.
        if self
            .written
            .is_some_and(|it| it.salt == UNFLUSHED_END && it.base > mark.base)
        {
            return;
        }
        let before = self.written.replace(mark);
        if before == Some(mark) {
            return;
        }
        let pieces = vec![mark.to_bytes().into()];
        let make = before.is_none().then_some(Work::Make);
        let works = make.into_iter().chain([Work::Write { offset: 0, pieces }]);
        let works = works.map(|work| (FileNumber::END_MARK, work));
        orders.add(Purpose::MarkEnd, works.collect());
    }
}
