//! Decides when a commit batch needs a new manifest, the record that lists which closed segment
//! files the log needs. *Both paths.*
//!
//! Invariant: a file is removed only after a manifest that does not need it is durable.

use super::emptied::EmptyFiles;
use super::states::StateLocations;
use crate::format::file_op::FileNumber;
use crate::format::manifest::{Manifest, SegmentStatus};
use crate::messages::segments::Segments;
use std::collections::BTreeMap;

/// A log's manifest state.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    /// The last manifest that was added to a batch.
    pub(crate) last_written: Option<Manifest>,
    pub(crate) missing: Vec<MissingFile>,
    /// The inputs of the last manifest. The manifest only changes if these do.
    inputs: Option<ManifestInputs>,
}

/// A file that should exist, but does not.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissingFile {
    pub(crate) number: FileNumber,
    /// The next file that exists.
    pub(crate) next_file: FileNumber,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ManifestInputs {
    open_file: FileNumber,
    segment_count: usize,
    emptied_count: u64,
    /// The oldest file that holds the current value of a state.
    oldest_value: Option<FileNumber>,
}

impl Manifests {
    /// Requests a new manifest in the next batch, if the last one lists `file` as needed. Returns
    /// whether it did. The removal of `file` must then wait for that batch.
    pub(crate) fn request_update_for(&mut self, file: FileNumber) -> bool {
        let last = self.last_written.as_ref();
        let status = last.and_then(|last| last.closed.get(&file));
        let is_needed = status == Some(&SegmentStatus::Needed);
        if is_needed {
            self.inputs = None;
        }
        is_needed
    }

    /// Returns the manifest for the batch that is starting, or `None` if the open segment already
    /// has it.
    pub(super) fn take_changed(
        &mut self,
        segments: &Segments,
        empty_files: &EmptyFiles,
        states: &StateLocations,
    ) -> Option<Vec<u8>> {
        let open_file = segments.back()?.number();
        if segments.len() == 1 && self.last_written.is_none() {
            return None;
        }

        let inputs = ManifestInputs {
            open_file,
            segment_count: segments.len(),
            emptied_count: empty_files.emptied_count,
            oldest_value: states.oldest_value(),
        };
        if self.inputs.replace(inputs) == Some(inputs) {
            return None;
        }

        let oldest = segments[0].number();
        self.missing.retain(|missing| missing.next_file >= oldest);
        let mut closed = BTreeMap::new();
        for &MissingFile { number, next_file } in &self.missing {
            closed.insert(number, SegmentStatus::Missing { next_file });
        }

        for segment in segments.range(..inputs.segment_count - 1) {
            let number = segment.number();
            let has_states = inputs.oldest_value.is_some_and(|oldest| oldest <= number);
            let status = if segment.alive() > 0 || has_states {
                SegmentStatus::Needed
            } else {
                SegmentStatus::Removable
            };
            if !empty_files.unexpected.contains(&number) {
                closed.insert(number, status);
            }
        }

        let manifest = Manifest {
            file: open_file,
            closed,
        };
        if self.last_written.as_ref() == Some(&manifest) {
            return None;
        }
        Some(self.last_written.insert(manifest).to_bytes())
    }
}
