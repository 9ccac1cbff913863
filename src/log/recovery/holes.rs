//! Collects the holes (damaged byte ranges in segments) found while opening a log, so that a
//! replica can repair them. *Control path.*

use crate::Sequence;
use crate::files::holes::{Hole, HoleContent, ShortSegment};
use crate::format::file_op::FileNumber;
use crate::format::head::Previous;
use crate::recovery::suspect_states::DamagedKind;
use crate::report::Report;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug, Default)]
pub(crate) struct FoundHoles {
    /// Each hole, with the most serious kind of record that it may have held.
    all: Vec<(Hole, DamagedKind)>,
    /// Number of holes whose sequences are known. The rest come after the last intact message or
    /// commit.
    closed: usize,
    /// Files that are missing, or shorter than the length that another file records for them.
    short: Vec<ShortSegment>,
}

impl FoundHoles {
    /// Compares a segment's former length, as recorded in another file, with its current length,
    /// which is `None` if the file is missing.
    pub(crate) fn note_length(&mut self, former: Previous, bytes: Option<u64>) {
        let is_known = self.short.iter().any(|it| it.file == former.number);
        if !is_known && bytes.is_none_or(|it| it < former.length.into()) {
            self.short.push(ShortSegment {
                file: former.number,
                length: former.length,
                is_missing: bytes.is_none(),
            });
        }
    }

    /// Takes the truncated segments, and the missing ones that the log needs.
    pub(crate) fn take_short(&mut self, report: &Report) -> Vec<ShortSegment> {
        let mut short = std::mem::take(&mut self.short);
        short.retain(|it| !it.is_missing || report.missing.contains(&it.file));
        short
    }
    pub(crate) fn add(&mut self, file: FileNumber, place: Range<u32>, casualty: DamagedKind) {
        match self.all[self.closed..].last_mut() {
            _ if place.is_empty() => {}
            Some((hole, gravest)) if hole.file == file => {
                hole.places.push(place);
                *gravest = casualty.max(*gravest);
            }
            _ => {
                let hole = Hole {
                    file,
                    places: vec![place],
                    sequences: 0..0,
                    content: HoleContent::Messages,
                };
                self.all.push((hole, casualty));
            }
        }
    }

    /// Assigns `sequences` to the unresolved hole, once an intact record shows which messages are
    /// missing.
    pub(crate) fn close(&mut self, sequences: Range<Sequence>) {
        match &mut self.all[self.closed..] {
            [(hole, _)] => hole.sequences = sequences,
            // With several holes, there is no way to tell which segment held which message.
            _ => self.all.truncate(self.closed),
        }
        self.closed = self.all.len();
    }

    /// Returns the holes, except those at the locations in `erasures`, where a crash interrupted
    /// the overwriting of a deleted message.
    pub(crate) fn finish(
        self,
        report: &Report,
        erasures: &[(FileNumber, Range<u32>)],
    ) -> VecDeque<Hole> {
        let is_erasure = |hole: &Hole| {
            let mut own = erasures.iter().filter(|(file, _)| *file == hole.file);
            own.any(|(_, it)| hole.places.iter().any(|own| own.start == it.start))
        };
        let holes = self.all.into_iter().filter(|(hole, _)| !is_erasure(hole));
        let holes = holes.map(|(mut hole, casualty)| {
            let is_harmless = match casualty {
                DamagedKind::Messages => true,
                // The damage is harmless if no state is suspect, because a later value has then
                // replaced the damaged record.
                DamagedKind::State => report.doubts.is_empty(),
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
