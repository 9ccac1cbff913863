//! The *manifest*: a record that says which closed segments there are. *Both paths.*
//!
//! Segments without messages are removed, so a hole among the numbers of the files says nothing.
//! With the manifest, a start can tell a file that is missing from one that was removed, and a file
//! that somebody has put there from one that is still to be removed.
//!
//! It rides in the first wave of each segment, and in each wave before which it has changed. It has
//! the form of a change of the state with the empty name, which has no value. So copies drop it.
//!
//! ```text
//! each file: number u32 | 1 needed, 2 spare, 3 missing | if missing: the file after it u32
//! ```
//!
//! Invariant: a file is removed only after a manifest is durable in which it is not needed.

use crate::Log;
use crate::format::file_op::FileNumber;
use crate::format::record::{Record, u32_at};
use std::collections::BTreeMap;

/// The name in its record.
pub(crate) const NAME: &[u8] = b"";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The segment that has the record.
    pub(crate) file: FileNumber,
    pub(crate) closed: BTreeMap<FileNumber, Standing>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It has messages, or states rest on it.
    Needed,
    /// It may be removed at any time.
    Spare,
    /// A start has missed it. That is told as long as the log reaches back to the file `before`.
    Missing { before: FileNumber },
}

/// What a log knows of its manifest.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    /// The last one that a wave has taken.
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

impl Manifest {
    pub(crate) fn from_bytes(file: FileNumber, mut bytes: &[u8]) -> Option<Manifest> {
        let mut closed = BTreeMap::new();
        while !bytes.is_empty() {
            let (standing, length) = match bytes.get(4)? {
                1 => (Standing::Needed, 5),
                2 => (Standing::Spare, 5),
                3 => {
                    let before = FileNumber(u32_at(bytes, 5)?);
                    (Standing::Missing { before }, 9)
                }
                _ => return None,
            };
            closed.insert(FileNumber(u32_at(bytes, 0)?), standing);
            bytes = bytes.get(length..)?;
        }
        Some(Manifest { file, closed })
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, standing) in &self.closed {
            bytes.extend(number.0.to_le_bytes());
            match standing {
                Standing::Needed => bytes.push(1),
                Standing::Spare => bytes.push(2),
                Standing::Missing { before } => {
                    bytes.push(3);
                    bytes.extend(before.0.to_le_bytes());
                }
            }
        }
        bytes
    }
}

impl Manifests {
    /// Whether the removal of a file must wait for a further manifest. The next wave has one then.
    pub(crate) fn must_release(&mut self, file: FileNumber) -> bool {
        let standing = self
            .written
            .as_ref()
            .and_then(|last| last.closed.get(&file));
        let is_needed = standing == Some(&Standing::Needed);
        if is_needed {
            self.basis = None;
        }
        is_needed
    }
}

impl Log {
    /// Adds the manifest to the wave that begins, unless the open segment has it.
    pub(crate) fn append_manifest(&mut self) {
        let (Some(files), Some(open)) = (&mut self.files, self.segments.back()) else {
            return;
        };
        let (manifests, file) = (&mut files.manifests, open.number());
        if self.segments.len() == 1 && manifests.written.is_none() {
            return;
        }
        let basis = Basis {
            open: file,
            segments: self.segments.len(),
            emptyings: files.emptied.count,
            oldest_value: files.states.oldest_value(),
        };
        if manifests.basis.replace(basis) == Some(basis) {
            return;
        }
        let oldest = self.segments[0].number();
        manifests.missing.retain(|(_, before)| *before >= oldest);
        let mut closed = BTreeMap::new();
        for (number, before) in manifests.missing.iter().copied() {
            closed.insert(number, Standing::Missing { before });
        }
        for segment in self.segments.range(..basis.segments - 1) {
            let number = segment.number();
            let has_states = basis.oldest_value.is_some_and(|oldest| oldest <= number);
            let standing = match segment.alive() > 0 || has_states {
                true => Standing::Needed,
                false => Standing::Spare,
            };
            if !files.emptied.unexpected.contains(&number) {
                closed.insert(number, standing);
            }
        }
        let manifest = Manifest { file, closed };
        if manifests.written.as_ref() == Some(&manifest) {
            return;
        }
        let (name, change) = (NAME, &manifest.to_bytes()[..]);
        manifests.written = Some(manifest);
        let open = &mut self.segments[basis.segments - 1];
        let closed = open.append_record(&Record::ChangeState { name, change });
        self.note_closed(file, closed);
    }
}
