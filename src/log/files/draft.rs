//! A draft: a checkpoint in progress, which is written in bounded slices. *Control path.*
//!
//! It describes the log at the moment when it started. The head, the states and the open segment
//! are captured then. The closed segments and the owner's derived state are written while the log
//! keeps running, so they may lack messages that were removed in the meantime. Startup replays
//! those removals anyway, and the last part records how long the newest segment must be to contain
//! them.
//!
//! ```text
//! parts with the names of the cold subjects, each after an empty field |
//! for each segment: a field with base u64, salt u32, other bytes u32, and the files with its
//!                   removals, u32 each; then its messages, unless it has none
//! | the locations of the states | the last manifest, after its file's number u32
//! | the owner's state parts | an empty part | the newest file u32, and its length u32
//! ```
//!
//! Invariant: no segment is compacted or becomes cold during a draft. A failed batch aborts the
//! draft.

use super::checkpointing::{CheckpointSource, MemoCursor, MemoSource};
use crate::format::body::{BodyWriter, add_field};
use crate::format::checkpoint::Checkpoint;
use crate::format::file_op::FileNumber;
use crate::messages::saving::NamesWritten;
use crate::messages::segment::Segment;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug)]
pub(crate) struct CheckpointDraft {
    pub(crate) file: BodyWriter,
    pub(super) has_body: bool,
    /// The numbers of the cold subjects that remain to be written. These are the subjects of cold
    /// segments, which keep no per-subject data in memory.
    cold: Range<u32>,
    /// The closed segments that remain to be written, each with its length and encoded field.
    closed: VecDeque<(FileNumber, u32, Vec<u8>)>,
    names: NamesWritten,
    /// The parts captured at the start, which follow the closed segments.
    noted: VecDeque<Vec<u8>>,
    /// `None` when the owner's state is complete.
    memo: Option<MemoCursor>,
    /// The number of changes that must be durable for the checkpoint to be valid.
    changes: u64,
}

const NAMES_PER_PART: u32 = 4096;

impl CheckpointDraft {
    pub(super) fn of_head(changes: u64, head: &Checkpoint, stream: u64) -> CheckpointDraft {
        CheckpointDraft {
            file: BodyWriter::after(head.to_bytes(stream)),
            has_body: false,
            cold: 0..0,
            closed: VecDeque::new(),
            names: NamesWritten::default(),
            noted: VecDeque::new(),
            memo: None,
            changes,
        }
    }

    pub(super) fn with_body(mut self, log: CheckpointSource<'_>) -> CheckpointDraft {
        let files = log.files;
        let note = |segment: &Segment| (segment.number(), segment.content.end(), field_of(segment));
        self.closed = log.messages.segments.iter().map(note).collect();
        self.cold = 0..log.messages.cold.bound();
        let (.., mut open) = self.closed.pop_back().expect("a log has a segment");
        // The open segment's subjects may be gone by the time it is written, so it carries its own
        // names.
        save_messages(
            log,
            self.closed.len(),
            &mut NamesWritten::default(),
            &mut open,
        );
        let mut places = Vec::new();
        let mut manifest = Vec::new();
        files.states.save(&mut places);
        if let Some(written) = &files.manifests.written {
            manifest.extend(written.file.0.to_le_bytes());
            manifest.extend(written.to_bytes());
        }
        self.noted = [open, places, manifest].into();
        self.memo = Some(MemoCursor::before(log.messages.next));
        self.has_body = true;
        self
    }

    /// Adds the next part. Returns `false` if only the final part remains.
    pub(super) fn add_part(
        &mut self,
        log: CheckpointSource<'_>,
        memo: &mut MemoSource<'_>,
    ) -> bool {
        if !self.cold.is_empty() {
            let numbers = self.cold.start..self.cold.end.min(self.cold.start + NAMES_PER_PART);
            self.cold.start = numbers.end;
            self.file.add(|out| {
                add_field(out, |_| {});
                log.messages.save_cold_names(numbers, out);
            });
        } else if let Some((number, end, field)) = self.closed.pop_front() {
            let index = log.messages.segments.with_file(number);
            let is_same = |index: usize| log.messages.segments[index].content.end() == end;
            assert!(index.is_none_or(is_same), "a segment changes under a draft");
            self.file.add(|out| {
                out.extend(field);
                if let Some(index) = index {
                    save_messages(log, index, &mut self.names, out);
                }
            });
        } else if let Some(part) = self.noted.pop_front() {
            self.file.add(|out| out.extend(part));
        } else if let Some(place) = &mut self.memo {
            if self.file.add(|out| memo(place, out)) == 0 {
                self.memo = None;
            }
        } else {
            return false;
        }
        self.changes = log.changes;
        true
    }

    /// Adds the final part, provided that everything in the checkpoint is durable. Returns whether
    /// it did.
    pub(crate) fn finish(&mut self, log: CheckpointSource<'_>) -> bool {
        // Wait until the changes are durable and their erasures are done. A start from this
        // checkpoint would not know about pending erasures.
        if log.files.writer.durable() < self.changes
            || log
                .files
                .eraser
                .has_any_up_to(self.changes, &log.files.orders)
        {
            return false;
        }
        if self.has_body {
            let (file, bytes) = log.messages.segments.durable_place();
            let numbers = [file.0, bytes].into_iter().flat_map(u32::to_le_bytes);
            self.file.add(|out| out.extend(numbers));
        }
        true
    }
}

fn field_of(segment: &Segment) -> Vec<u8> {
    let file = segment.file.as_ref().expect("the log uses file storage");
    let mut field = Vec::new();
    add_field(&mut field, |out| {
        out.extend(segment.base.to_le_bytes());
        out.extend(file.salt.0.to_le_bytes());
        out.extend(file.other_bytes.to_le_bytes());
        out.extend(file.removed_in.iter().flat_map(|file| file.0.to_le_bytes()));
    });
    field
}

fn save_messages(
    log: CheckpointSource<'_>,
    index: usize,
    names: &mut NamesWritten,
    out: &mut Vec<u8>,
) {
    let segment = &log.messages.segments[index];
    if segment.alive() > 0 {
        let is_in_files = log.files.index.is_in_files(segment);
        log.messages.save_messages(index, is_in_files, names, out);
    }
}
