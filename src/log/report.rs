//! The damage that a log has found in its files. *Control path.*

use crate::Sequence;
use crate::format::file_op::FileNumber;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// What an operator should know about the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Messages that were durable and are lost, or sequences that had none.
    pub lost: Vec<RangeInclusive<Sequence>>,
    /// Files with bytes that should be records and are none, and how many.
    pub damaged: Vec<(FileNumber, u64)>,
    /// Records of messages whose sequence was used before them. They are ignored.
    pub misplaced: u64,
    /// Files that belong to no log, or are damaged as a whole.
    pub quarantined: Vec<FileNumber>,
    /// Segments that the log needs, and that are not there.
    pub missing: Vec<FileNumber>,
    /// Segments that the log had given up. They are set aside when no state rests on them.
    pub unexpected: Vec<FileNumber>,
    /// Where records are lost of which nothing is known. Ascending.
    pub gaps: Vec<FileOffset>,
    /// The states that may not be as they were written last.
    pub doubts: BTreeMap<Box<[u8]>, Doubt>,
}

/// A file, and an offset in it.
pub type FileOffset = (u32, u32);

/// Why a state may not be the one that was written last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// A record of it is lost, and no later value replaces that.
    Lost,
    /// There are gaps after its value. So many changes come before the first one, and before the
    /// last one.
    Gaps { first: usize, last: usize },
}

impl Report {
    /// Whether it has nothing but files in quarantine, which a crash in the first commit batch of a
    /// segment may leave.
    pub fn is_sound(&self) -> bool {
        let others = Report {
            quarantined: Vec::new(),
            ..self.clone()
        };
        others == Report::default()
    }

    /// Whether a message or a state may be missing. A torn erasure damages only what is gone.
    pub fn has_losses(&self) -> bool {
        !self.lost.is_empty() || self.has_lost_structure()
    }

    /// Whether a file or a record of a state may be missing.
    pub(crate) fn has_lost_structure(&self) -> bool {
        let has_files = !self.missing.is_empty() || !self.unexpected.is_empty();
        has_files || !self.gaps.is_empty() || !self.doubts.is_empty() || self.misplaced > 0
    }

    /// So many damaged bytes of a file are records again.
    pub(crate) fn remove_damaged(&mut self, file: FileNumber, mut bytes: u64) {
        self.damaged.retain_mut(|(own, sum)| {
            let mended = if *own == file { bytes.min(*sum) } else { 0 };
            bytes -= mended;
            *sum -= mended;
            *sum > 0
        });
    }

    /// Whether the next start would find something of it again. Files in quarantine are out of its
    /// way, and any crash during the first batch of a segment can leave one.
    pub(crate) fn is_lasting(&self) -> bool {
        self.has_losses() || !self.damaged.is_empty()
    }

    /// The sequences from `from` up to `next` may be lost.
    pub(crate) fn add_lost(&mut self, from: Sequence, next: Sequence) {
        if from < next {
            self.lost.push(from..=next - 1);
        }
    }

    /// These messages were removed, so they are not lost.
    pub(crate) fn remove_lost(&mut self, removed: &RangeInclusive<Sequence>) {
        let lost = std::mem::take(&mut self.lost);
        for range in lost {
            let (start, end) = range.into_inner();
            let before = start..=end.min(removed.start().saturating_sub(1));
            let after = start.max(removed.end().saturating_add(1))..=end;
            if *removed.start() > 0 && !before.is_empty() {
                self.lost.push(before);
            }
            if !after.is_empty() {
                self.lost.push(after);
            }
        }
    }
}
