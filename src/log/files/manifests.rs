//! Decides when a batch needs a new manifest. *Both paths.*
//!
//! Invariant: a file is removed only after a manifest is durable in which it is not needed.

use super::emptied::Emptied;
use super::states::StateLocations;
use crate::format::file_op::FileNumber;
use crate::format::manifest::{Manifest, SegmentStatus};
use crate::messages::segments::Segments;
use std::collections::BTreeMap;

/// What a log knows of its manifest.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    /// The last one that a batch has taken.
    pub(crate) written: Option<Manifest>,
    /// The files that are missing, each with the one after it.
    pub(crate) missing: Vec<(FileNumber, FileNumber)>,
    /// While this stays the same, the manifest does.
    basis: Option<Basis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Basis {
    open: FileNumber,
    segments: usize,
    emptyings: u64,
    oldest_value: Option<FileNumber>,
}

impl Manifests {
    /// Whether the removal of a file must wait for a further manifest. The next batch has one then.
    pub(crate) fn must_release(&mut self, file: FileNumber) -> bool {
        let status = self
            .written
            .as_ref()
            .and_then(|last| last.closed.get(&file));
        let is_needed = status == Some(&SegmentStatus::Needed);
        if is_needed {
            self.basis = None;
        }
        is_needed
    }

    /// The manifest for the batch that begins. `None` if the open segment has it.
    pub(super) fn take_changed(
        &mut self,
        segments: &Segments,
        emptied: &Emptied,
        states: &StateLocations,
    ) -> Option<Vec<u8>> {
        let file = segments.back()?.number();
        if segments.len() == 1 && self.written.is_none() {
            return None;
        }
        let basis = Basis {
            open: file,
            segments: segments.len(),
            emptyings: emptied.count,
            oldest_value: states.oldest_value(),
        };
        if self.basis.replace(basis) == Some(basis) {
            return None;
        }
        let oldest = segments[0].number();
        self.missing.retain(|(_, before)| *before >= oldest);
        let mut closed = BTreeMap::new();
        for (number, before) in self.missing.iter().copied() {
            closed.insert(number, SegmentStatus::Missing { before });
        }
        for segment in segments.range(..basis.segments - 1) {
            let number = segment.number();
            let has_states = basis.oldest_value.is_some_and(|oldest| oldest <= number);
            let status = if segment.alive() > 0 || has_states {
                SegmentStatus::Needed
            } else {
                SegmentStatus::Spare
            };
            if !emptied.unexpected.contains(&number) {
                closed.insert(number, status);
            }
        }
        let manifest = Manifest { file, closed };
        if self.written.as_ref() == Some(&manifest) {
            return None;
        }
        Some(self.written.insert(manifest).to_bytes())
    }
}
