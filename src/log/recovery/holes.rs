//! Collects the holes (damaged byte ranges in segments) found while opening a log, so that a
//! replica can repair them. *Control path.*

use crate::Sequence;
use crate::files::holes::{Hole, HoleContent, ShortSegment};
use crate::format::file_op::{FileNumber, FileRange};
use crate::format::head::PreviousSegment;
use crate::recovery::suspect_states::DamagedKind;
use crate::report::DamageReport;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug, Default)]
pub(crate) struct HoleCollector {
    holes: Vec<FoundHole>,
    /// Number of holes whose sequences are known. The rest come after the last intact message or
    /// commit.
    resolved_count: usize,
    /// Files that are missing, or shorter than the length that another file records for them.
    short_segments: Vec<ShortSegment>,
}

#[derive(Debug)]
struct FoundHole {
    hole: Hole,
    /// The most serious kind of record that the hole may have held.
    kind: DamagedKind,
}

impl HoleCollector {
    /// Compares a segment's former length, as recorded in another file, with its current length,
    /// which is `None` if the file is missing.
    pub(crate) fn check_length(&mut self, former: PreviousSegment, current_len: Option<u64>) {
        let mut known = self.short_segments.iter();
        let is_known = known.any(|short| short.file == former.number);
        if !is_known && current_len.is_none_or(|len| len < former.length.into()) {
            self.short_segments.push(ShortSegment {
                file: former.number,
                length: former.length,
                is_missing: current_len.is_none(),
            });
        }
    }

    /// Takes the truncated segments, and the missing ones that the log needs.
    pub(crate) fn take_short_segments(&mut self, report: &DamageReport) -> Vec<ShortSegment> {
        let mut short = std::mem::take(&mut self.short_segments);
        short.retain(|segment| !segment.is_missing || report.missing.contains(&segment.file));
        short
    }

    /// Adds a damaged range. It extends the last hole if that is unresolved, and in the same file.
    pub(crate) fn add(&mut self, file: FileNumber, range: Range<u32>, kind: DamagedKind) {
        if range.is_empty() {
            return;
        }

        if let Some(last) = self.holes[self.resolved_count..].last_mut()
            && last.hole.file == file
        {
            last.hole.ranges.push(range);
            last.kind = kind.max(last.kind);
        } else {
            let hole = Hole {
                file,
                ranges: vec![range],
                sequences: 0..0,
                content: HoleContent::Messages,
            };
            self.holes.push(FoundHole { hole, kind });
        }
    }

    /// Assigns `sequences` to the unresolved hole, once an intact record shows which messages are
    /// missing.
    pub(crate) fn resolve_sequences(&mut self, sequences: Range<Sequence>) {
        match &mut self.holes[self.resolved_count..] {
            [found] => found.hole.sequences = sequences,
            // With several holes, there is no way to tell which segment held which message.
            _ => self.holes.truncate(self.resolved_count),
        }
        self.resolved_count = self.holes.len();
    }

    /// Returns the holes, except those at the locations in `erasures`, where a crash interrupted
    /// the overwriting of a deleted message.
    pub(crate) fn finish(self, report: &DamageReport, erasures: &[FileRange]) -> VecDeque<Hole> {
        let mut holes = VecDeque::new();
        for FoundHole { mut hole, kind } in self.holes {
            let is_erasure = erasures.iter().any(|erasure| {
                let mut starts = hole.ranges.iter().map(|range| range.start);
                erasure.file == hole.file && starts.any(|start| start == erasure.range.start)
            });
            if is_erasure {
                continue;
            }

            let is_harmless = match kind {
                DamagedKind::Messages => true,
                // The damage is harmless if no state is suspect, because a later value has then
                // replaced the damaged record.
                DamagedKind::State => report.suspect_states.is_empty(),
                DamagedKind::Unknown => false,
            };
            if !is_harmless {
                hole.content = HoleContent::Unknown;
            }
            holes.push_back(hole);
        }
        holes
    }
}
