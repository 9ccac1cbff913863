//! Collects the holes (damaged byte ranges in segments) found while opening a log, so that a
//! replica can repair them. *Control path.*

use crate::Sequence;
use crate::files::holes::{Hole, HoleContent, ShortSegment};
use crate::format::file_op::FileNumber;
use crate::format::head::PreviousSegment;
use crate::recovery::suspect_states::DamagedKind;
use crate::report::DamageReport;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug, Default)]
pub(crate) struct HoleCollector {
    /// Each hole, with the most serious kind of record that it may have held.
    holes: Vec<(Hole, DamagedKind)>,
    /// Number of holes whose sequences are known. The rest come after the last intact message or
    /// commit.
    resolved_count: usize,
    /// Files that are missing, or shorter than the length that another file records for them.
    short_segments: Vec<ShortSegment>,
}

impl HoleCollector {
    /// Compares a segment's former length, as recorded in another file, with its current length,
    /// which is `None` if the file is missing.
    pub(crate) fn check_length(&mut self, former: PreviousSegment, current_len: Option<u64>) {
        let is_known = self
            .short_segments
            .iter()
            .any(|it| it.file == former.number);
        if !is_known && current_len.is_none_or(|it| it < former.length.into()) {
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
        short.retain(|it| !it.is_missing || report.missing.contains(&it.file));
        short
    }
    pub(crate) fn add(&mut self, file: FileNumber, range: Range<u32>, kind: DamagedKind) {
        match self.holes[self.resolved_count..].last_mut() {
            _ if range.is_empty() => {}
            Some((hole, worst_kind)) if hole.file == file => {
                hole.ranges.push(range);
                *worst_kind = kind.max(*worst_kind);
            }
            _ => {
                let hole = Hole {
                    file,
                    ranges: vec![range],
                    sequences: 0..0,
                    content: HoleContent::Messages,
                };
                self.holes.push((hole, kind));
            }
        }
    }

    /// Assigns `sequences` to the unresolved hole, once an intact record shows which messages are
    /// missing.
    pub(crate) fn resolve_sequences(&mut self, sequences: Range<Sequence>) {
        match &mut self.holes[self.resolved_count..] {
            [(hole, _)] => hole.sequences = sequences,
            // With several holes, there is no way to tell which segment held which message.
            _ => self.holes.truncate(self.resolved_count),
        }
        self.resolved_count = self.holes.len();
    }

    /// Returns the holes, except those at the locations in `erasures`, where a crash interrupted
    /// the overwriting of a deleted message.
    pub(crate) fn finish(
        self,
        report: &DamageReport,
        erasures: &[(FileNumber, Range<u32>)],
    ) -> VecDeque<Hole> {
        let is_erasure = |hole: &Hole| {
            let mut file_erasures = erasures.iter().filter(|(file, _)| *file == hole.file);
            file_erasures.any(|(_, it)| hole.ranges.iter().any(|range| range.start == it.start))
        };
        let holes = self.holes.into_iter().filter(|(hole, _)| !is_erasure(hole));
        let holes = holes.map(|(mut hole, kind)| {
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
            hole
        });
        holes.collect()
    }
}
