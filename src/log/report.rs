//! The damage that a log has found in its files. *Control path.*

use crate::Sequence;
use crate::format::file_op::FileNumber;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// What an operator should know about the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DamageReport {
    /// Ranges of durable messages that were lost. They may include sequences that had no message.
    pub lost: Vec<RangeInclusive<Sequence>>,
    /// Files with bytes that should be valid records but are not, with the number of such bytes.
    pub damaged: Vec<(FileNumber, u64)>,
    /// Number of message records whose sequence had already been used. They are ignored.
    pub duplicate_records: u64,
    /// Files that belong to no log, or are entirely damaged.
    pub quarantined: Vec<FileNumber>,
    /// Segments that the log needs but that do not exist.
    pub missing: Vec<FileNumber>,
    /// Segments that exist although the log had already dropped them. They are quarantined once no
    /// state depends on them.
    pub unexpected: Vec<FileNumber>,
    /// The locations where records of unknown kind were lost, ascending.
    pub gaps: Vec<FileOffset>,
    /// Whether the record of a removal is damaged beyond correction.
    pub has_damaged_removal: bool,
    /// The states (named values in the log) that may differ from what was last written.
    pub suspect_states: BTreeMap<Box<[u8]>, Suspicion>,
}

/// A file number, and an offset in that file.
pub type FileOffset = (u32, u32);

/// Why a state may differ from what was last written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// One of its records was lost, and no later value replaces it.
    Lost,
    /// Gaps (damage that may have held any record) follow its value. `first` and `last` are the
    /// numbers of its changes that precede the first and the last of those gaps.
    Gaps { first: usize, last: usize },
}

impl DamageReport {
    /// The description of [`DamageReport::may_lack_removals`] for an operator.
    pub const LOST_REMOVAL_TEXT: &str =
        "the record of a removal may be lost, so removed messages may have come back";

    /// Whether the report lists nothing but quarantined files, which a crash during a segment's
    /// first commit batch can leave.
    pub fn is_clean(&self) -> bool {
        let without_quarantined = DamageReport {
            quarantined: Vec::new(),
            ..self.clone()
        };
        without_quarantined == DamageReport::default()
    }

    /// Whether a message or state may be missing. Damaged bytes alone do not count, because an
    /// interrupted erasure damages only removed data.
    pub fn has_losses(&self) -> bool {
        !self.lost.is_empty() || self.has_lost_structure()
    }

    /// Whether the record of a removal may be lost, so that the log has its messages again.
    pub fn may_lack_removals(&self) -> bool {
        self.has_damaged_removal || !self.gaps.is_empty()
    }

    /// Whether a file or a state record may be missing.
    pub(crate) fn has_lost_structure(&self) -> bool {
        let has_file_mismatch = !self.missing.is_empty() || !self.unexpected.is_empty();
        has_file_mismatch
            || !self.gaps.is_empty()
            || !self.suspect_states.is_empty()
            || self.duplicate_records > 0
    }

    /// Records that `bytes` damaged bytes of `file` are repaired, or are not damage after all.
    pub(crate) fn remove_damaged(&mut self, file: FileNumber, mut bytes: u64) {
        self.damaged.retain_mut(|(number, total)| {
            if *number == file {
                let repaired = bytes.min(*total);
                bytes -= repaired;
                *total -= repaired;
            }
            *total > 0
        });
    }

    /// Whether the next start would find some of this damage again. Quarantined files do not count:
    /// they are out of the way, and any crash during a segment's first batch can leave one.
    pub(crate) fn is_persistent(&self) -> bool {
        self.has_losses() || !self.damaged.is_empty()
    }

    /// Records that the sequences in `from..next` may be lost.
    pub(crate) fn add_lost(&mut self, from: Sequence, next: Sequence) {
        if from < next {
            self.lost.push(from..=next - 1);
        }
    }

    /// Clears a range of messages that were removed, and so are not lost.
    pub(crate) fn remove_lost(&mut self, removed: &RangeInclusive<Sequence>) {
        for range in std::mem::take(&mut self.lost) {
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
