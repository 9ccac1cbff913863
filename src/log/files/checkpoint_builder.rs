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

use super::checkpointing::{CheckpointSource, OwnerStateCursor, OwnerStateSource};
use crate::format::body::{BodyWriter, add_field};
use crate::format::checkpoint::Checkpoint;
use crate::format::file_op::FileNumber;
use crate::messages::saving::NameEncoder;
use crate::messages::segment::Segment;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug)]
pub(crate) struct CheckpointDraft {
    pub(crate) writer: BodyWriter,
    pub(super) has_body: bool,
    /// The numbers of the cold subjects that remain to be written. These are the subjects of cold
    /// segments, which keep no per-subject data in memory.
    cold_subjects: Range<u32>,
    /// The closed segments that remain to be written.
    closed_segments: VecDeque<CapturedSegment>,
    names: NameEncoder,
    /// The parts captured at the start, which follow the closed segments.
    captured_parts: VecDeque<Vec<u8>>,
    /// `None` when the owner's state is complete.
    owner_state: Option<OwnerStateCursor>,
    /// The number of changes that must be durable for the checkpoint to be valid.
    changes: u64,
}

/// A segment as it was when the draft started.
#[derive(Debug)]
struct CapturedSegment {
    number: FileNumber,
    end: u32,
    /// The encoded field that starts the segment's part.
    field: Vec<u8>,
}

const NAMES_PER_PART: u32 = 4096;

impl CheckpointDraft {
    pub(super) fn from_head(changes: u64, head: &Checkpoint, stream: u64) -> CheckpointDraft {
        CheckpointDraft {
            writer: BodyWriter::from_head(head.to_bytes(stream)),
            has_body: false,
            cold_subjects: 0..0,
            closed_segments: VecDeque::new(),
            names: NameEncoder::default(),
            captured_parts: VecDeque::new(),
            owner_state: None,
            changes,
        }
    }

    pub(super) fn with_body(mut self, source: CheckpointSource<'_>) -> CheckpointDraft {
        let segments = &source.messages.segments;
        let open_index = segments.len() - 1;
        let closed = segments.range(..open_index).map(|segment| CapturedSegment {
            number: segment.number(),
            end: segment.content.end(),
            field: encode_segment_field(segment),
        });
        self.closed_segments = closed.collect();
        self.cold_subjects = 0..source.messages.cold.number_bound();

        // The open segment's subjects may be gone by the time it is written, so it carries its own
        // names.
        let mut open_segment_part = encode_segment_field(segments.open());
        let mut names = NameEncoder::default();
        save_messages(source, open_index, &mut names, &mut open_segment_part);

        let mut locations = Vec::new();
        source.files.states.save(&mut locations);
        let mut manifest = Vec::new();
        if let Some(last_manifest) = &source.files.manifests.last_written {
            manifest.extend(last_manifest.file.0.to_le_bytes());
            manifest.extend(last_manifest.to_bytes());
        }

        self.captured_parts = [open_segment_part, locations, manifest].into();
        self.owner_state = Some(OwnerStateCursor::before(source.messages.next));
        self.has_body = true;
        self
    }

    /// Adds the next part. Returns `false` if only the final part remains.
    pub(super) fn add_part(
        &mut self,
        source: CheckpointSource<'_>,
        owner_state: &mut OwnerStateSource<'_>,
    ) -> bool {
        if !self.cold_subjects.is_empty() {
            let Range { start, end } = self.cold_subjects;
            let numbers = start..end.min(start + NAMES_PER_PART);
            self.cold_subjects.start = numbers.end;
            self.writer.add_part(|out| {
                add_field(out, |_| {});
                source.messages.save_cold_names(numbers, out);
            });
        } else if let Some(captured) = self.closed_segments.pop_front() {
            let segments = &source.messages.segments;
            let index = segments.index_of_file(captured.number);
            assert!(
                index.is_none_or(|index| segments[index].content.end() == captured.end),
                "a segment changes under a draft"
            );
            self.writer.add_part(|out| {
                out.extend(captured.field);
                if let Some(index) = index {
                    save_messages(source, index, &mut self.names, out);
                }
            });
        } else if let Some(part) = self.captured_parts.pop_front() {
            self.writer.add_part(|out| out.extend(part));
        } else if let Some(cursor) = &mut self.owner_state {
            if self.writer.add_part(|out| owner_state(cursor, out)) == 0 {
                self.owner_state = None;
            }
        } else {
            return false;
        }

        self.changes = source.changes;
        true
    }

    /// Adds the final part, provided that everything in the checkpoint is durable. Returns whether
    /// it did.
    pub(crate) fn finish(&mut self, source: CheckpointSource<'_>) -> bool {
        // Wait until the changes are durable and their erasures are done. A start from this
        // checkpoint would not know about pending erasures.
        let files = source.files;
        if files.writer.durable() < self.changes
            || files.eraser.has_any_up_to(self.changes, &files.requests)
        {
            return false;
        }

        if self.has_body {
            let end = source.messages.segments.durable_end();
            let durable_end = [end.file.0, end.offset]
                .into_iter()
                .flat_map(u32::to_le_bytes);
            self.writer.add_part(|out| out.extend(durable_end));
        }
        true
    }
}

fn encode_segment_field(segment: &Segment) -> Vec<u8> {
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
    source: CheckpointSource<'_>,
    index: usize,
    names: &mut NameEncoder,
    out: &mut Vec<u8>,
) {
    let segment = &source.messages.segments[index];
    if segment.alive() > 0 {
        let is_evictable = source.files.index.is_evictable(segment);
        source
            .messages
            .save_messages(index, is_evictable, names, out);
    }
}
