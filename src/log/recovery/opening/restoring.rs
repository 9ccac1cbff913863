//! Restores a log from its checkpoint, so that only later batches need to be read. *Control path.*
//!
//! `checkpoint_builder.rs` describes the parts of the body. Segments that have since been removed
//! are skipped, and the manifest shows whether that is legitimate. A closed segment that has since
//! been compacted is read in full.
//!
//! Invariant: an opening that uses a checkpoint reports no damage. Any mismatch with the
//! checkpoint, or any damage after it, makes it start over and read all segments.

use super::{LogOpener, OpenStep, PendingSegment, Phase, SegmentStart};
use crate::files::checkpointing::OwnerState;
use crate::files::states::StateLocations;
use crate::format::body::{BodyReadError, BodyReader, CHECKPOINT_BYTES_MAX, next_field};
use crate::format::checkpoint::Checkpoint;
use crate::format::file_op::{FileNumber, FileOpKind, FilePosition, FileResult};
use crate::format::head::HEAD_BYTES;
use crate::format::manifest::Manifest;
use crate::format::record::{self, COMMIT_BYTES, Salt, sequence_at, u32_at};
use crate::messages::saving::NameDecoder;
use crate::messages::segment::SegmentFile;
use crate::report::DamageReport;
use crate::states::CONFIG_STATE;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// A checkpoint whose body is being restored.
#[derive(Debug)]
pub(super) struct CheckpointRestore {
    head: Checkpoint,
    body: BodyReader,
    /// The remaining segments, with their lengths.
    segments: VecDeque<(FileNumber, u64)>,
    names: NameDecoder,
    /// The parts with the names of cold subjects (those of segments without per-subject data in
    /// memory), held until the log exists.
    cold_names: Vec<Bytes>,
    /// Whether the in-flight read is for the last segment's postings.
    awaits_postings: bool,
    /// Segments that were compacted after the checkpoint.
    compacted_files: Vec<FileNumber>,
    /// The parts that follow those of the segments.
    parts: VecDeque<Bytes>,
}

/// Where the messages of a segment come from.
enum SegmentSource {
    Checkpoint,
    Compacted,
    /// The checkpoint lacks the messages' subjects, so the postings (per-subject message lists)
    /// must be read from the index file.
    Postings,
}

/// Number of parts before the owner's derived state: the state locations and the manifest.
const PARTS_BEFORE_OWNER_STATE: usize = 2;

/// Bytes of parts that one step restores.
const SLICE_BYTES: usize = 64 << 10;

impl LogOpener {
    /// Starts reading the checkpoint. Without one, continues with the first segment.
    pub(super) fn read_checkpoint(&mut self) -> OpenStep {
        if self.may_use_checkpoint
            && self.report == DamageReport::default()
            && let Some(&(FileNumber::CHECKPOINT, bytes @ ..=CHECKPOINT_BYTES_MAX)) =
                self.listed_files.last()
            && let Ok(bytes) = u32::try_from(bytes)
        {
            return self.read_checkpoint_head(BodyReader::new(bytes), Vec::new());
        }
        self.read_next()
    }

    pub(super) fn read_checkpoint_head(
        &mut self,
        mut body: BodyReader,
        mut results: Vec<FileResult>,
    ) -> OpenStep {
        if let Some(read) = results.pop() {
            body.feed(read.unwrap_or_default());
        }
        // The other results belong to removals or quarantines.
        if let Some(error) = results.into_iter().find_map(Result::err) {
            return OpenStep::Failed(error);
        }

        match body.read_head(self.directory.number) {
            Ok(head) if head.is_large && !body.is_at_end() => {
                self.checkpoint_bytes = Some(body.file_bytes().into());
                self.phase = Phase::Restoring(Box::new(CheckpointRestore {
                    segments: head.files.iter().copied().collect(),
                    head,
                    body,
                    names: NameDecoder::default(),
                    cold_names: Vec::new(),
                    awaits_postings: false,
                    compacted_files: Vec::new(),
                    parts: VecDeque::new(),
                }));
            }
            Ok(head) => {
                self.has_unused_checkpoint = head.is_large;
                return self.read_next();
            }
            Err(BodyReadError::Invalid) => return self.read_next(),
            Err(BodyReadError::NeedsRead { offset, bytes }) => {
                self.read(FileNumber::CHECKPOINT, offset, bytes);
                self.phase = Phase::Checkpoint(body);
            }
        }
        OpenStep::More
    }

    /// Restores one slice of parts.
    pub(super) fn restore_slice(
        &mut self,
        mut restore: Box<CheckpointRestore>,
        mut results: Vec<FileResult>,
    ) -> OpenStep {
        let read = results.pop().map(Result::unwrap_or_default);
        if std::mem::take(&mut restore.awaits_postings) {
            let postings = read.unwrap_or_default();
            let messages = &mut self.expect_log().messages;
            if messages.restore_postings(&postings).is_none() {
                return self.restart_without_checkpoint();
            }
        } else if let Some(read) = read {
            restore.body.feed(read);
        }

        let mut used_bytes = 0;
        while used_bytes < SLICE_BYTES {
            let part = match restore.body.next_part() {
                Ok(part) => part,
                Err(BodyReadError::Invalid) => return self.restart_without_checkpoint(),
                Err(BodyReadError::NeedsRead { offset, bytes }) => {
                    self.read(FileNumber::CHECKPOINT, offset, bytes);
                    break;
                }
            };
            used_bytes += part.len() + 1;

            if !restore.segments.is_empty() {
                // A part that starts with an empty field holds names of cold subjects.
                if next_field(&mut &part[..]) == Some(&[]) {
                    restore.cold_names.push(part);
                    continue;
                }
                match self.restore_segment(&mut restore, &part) {
                    Some(SegmentSource::Checkpoint) => continue,
                    Some(SegmentSource::Postings) => {
                        restore.awaits_postings = true;
                        break;
                    }
                    Some(SegmentSource::Compacted) => {
                        self.paused_restore = Some(restore);
                        return self.read_first_file();
                    }
                    None => return self.restart_without_checkpoint(),
                }
            }

            // An empty part ends the owner's state, so the current part is the last one.
            if restore.parts.len() > PARTS_BEFORE_OWNER_STATE
                && restore.parts.back().is_some_and(Bytes::is_empty)
            {
                restore.parts.pop_back();
                return match self.restore_log_state(*restore, &part) {
                    Some(()) => self.read_next(),
                    None => self.restart_without_checkpoint(),
                };
            }
            restore.parts.push_back(part);
        }

        self.phase = Phase::Restoring(restore);
        OpenStep::More
    }

    /// Restores the checkpoint's next segment from its `part`. `None` if the files do not match the
    /// checkpoint.
    fn restore_segment(
        &mut self,
        restore: &mut CheckpointRestore,
        mut part: &[u8],
    ) -> Option<SegmentSource> {
        let (number, length) = restore.segments.pop_front()?;
        let length = u32::try_from(length).ok()?;
        let is_last = restore.segments.is_empty();
        let field = next_field(&mut part)?;
        let messages = part;

        // Skip a segment that has been removed since.
        let file = self.pending_segments.front_mut()?;
        if file.number > number && !is_last {
            skip_messages(&mut restore.names, messages)?;
            return Some(SegmentSource::Checkpoint);
        }

        let header = file.header?;
        let salt = Salt(u32_at(field, 8)?);
        let next = self.log.as_ref().map_or(1, |log| log.messages.next);
        let base = sequence_at(field, 0).filter(|base| *base >= next)?;
        if file.number != number || header.salt != salt {
            return None;
        }
        if let Some(log) = &mut self.log {
            log.messages.next = base;
        }
        if header.is_compacted && file.bytes < length && !is_last {
            skip_messages(&mut restore.names, messages)?;
            restore.compacted_files.push(number);
            return Some(SegmentSource::Compacted);
        }

        let restored = restore_file(file, field, length, is_last)?;
        if is_last {
            // The file stays pending, for the batches after the checkpoint. The open segment's part
            // carries its own names.
            file.checkpoint_end = Some(length);
            restore.names = NameDecoder::default();
        } else {
            self.pending_segments.pop_front();
        }

        self.segment_starts.push(SegmentStart {
            file: number,
            next: base,
        });
        self.last_written = number;
        self.is_compacted = false;
        let log = self.push_segment(base, restored);

        if !restore.cold_names.is_empty() && log.messages.cold.number_bound() > 0 {
            return None;
        }
        for part in std::mem::take(&mut restore.cold_names) {
            let mut names = &part[..];
            next_field(&mut names)?;
            log.messages.restore_cold_names(names)?;
        }
        if !messages.is_empty() {
            log.messages
                .restore_messages(messages, &mut restore.names)?;
        }

        let segment = log.messages.segments.open_mut();
        segment.set_durable_end(length);
        let range = match &segment.index_file {
            Some(index_file) if segment.is_cold() => index_file.range_of_all_postings(),
            _ => return Some(SegmentSource::Checkpoint),
        };
        let offset = range.start;
        let bytes = range.end - range.start;
        self.submit(number, FileOpKind::ReadIndex { offset, bytes });
        Some(SegmentSource::Postings)
    }

    /// Restores the parts that concern the whole log. `last_part` holds the newest file and its
    /// length.
    fn restore_log_state(
        &mut self,
        mut restore: CheckpointRestore,
        last_part: &[u8],
    ) -> Option<()> {
        let log = self.log.as_mut()?;
        let state = &restore.head.state;
        let locations = restore.parts.pop_front()?;
        let manifest = restore.parts.pop_front()?;
        let next = state.last + 1;
        if next < log.messages.next {
            return None;
        }
        log.messages.next = next;
        log.messages.last_time = state.last_time;
        log.messages.cold.free_reserved();

        let files = log.files.as_mut()?;
        let is_unchanged = |file: FileNumber| {
            log.messages.segments.index_of_file(file).is_some()
                && restore.compacted_files.binary_search(&file).is_err()
        };
        let mut states = StateLocations::restore(&locations, is_unchanged)?;
        for copy in &restore.compacted_files {
            let bytes = files.states.take_compacted_bytes(*copy);
            states.add_compacted_bytes(*copy, bytes);
        }
        files.states = states;
        let parts = restore.parts;
        files.checkpoints.owner_state = Some(OwnerState { next, parts });

        if let Some(file) = u32_at(&manifest, 0) {
            let file = FileNumber(file);
            self.manifest = Some(Manifest::from_bytes(file, manifest.get(4..)?)?);
            self.manifest_position = FilePosition {
                file,
                offset: HEAD_BYTES,
            };
        }

        self.restored_end = FilePosition {
            file: FileNumber(u32_at(last_part, 0)?),
            offset: u32_at(last_part, 4)?,
        };
        self.states = restore.head.states();
        self.restored_config = self.states.get(CONFIG_STATE).cloned();
        self.first_alive = state.first;
        self.has_unused_checkpoint = false;
        Some(())
    }

    /// Abandons the checkpoint, and starts over by reading all segments.
    pub(super) fn restart_without_checkpoint(&mut self) -> OpenStep {
        let directory = Arc::clone(&self.directory);
        let files = self.listed_files.clone();
        // All earlier operations have completed. If they removed any unused files, the directory
        // must be listed again.
        let is_unchanged = !self.has_changed_files;
        let reopened = if is_unchanged {
            LogOpener::new(directory, files, self.first_seq, self.seed)
        } else {
            LogOpener::from_directory(directory, self.seed)
        };

        let is_durable = self.is_durable && is_unchanged;
        *self = LogOpener {
            first_seq: self.first_seq,
            is_durable,
            index_progress: self.index_progress.fresh(),
            report: self.lasting_report(),
            ..reopened.without_checkpoint()
        };
        OpenStep::More
    }
}

/// Restores the state of `file` from its `field` in the checkpoint, which records the length
/// `length`. `None` if the file does not match.
fn restore_file(
    file: &PendingSegment,
    field: &[u8],
    length: u32,
    is_last: bool,
) -> Option<SegmentFile> {
    // Only the checkpoint's last segment may have grown since.
    let header = file.header?;
    let length_matches = if is_last {
        !header.is_compacted && file.known_length.is_none_or(|known| known >= length)
    } else {
        file.known_length.unwrap_or(file.bytes) == length
    };
    let length_min = HEAD_BYTES + record::length(COMMIT_BYTES);
    if !length_matches || !(length_min..=file.bytes).contains(&length) {
        return None;
    }

    let mut restored = file.to_segment_file(header.salt);
    restored.other_bytes = u32_at(field, 12).filter(|bytes| *bytes <= length)?;
    let (removed_in, _) = field.get(16..)?.as_chunks();
    let numbers = removed_in.iter().copied().map(u32::from_le_bytes);
    restored.removed_in = numbers.map(FileNumber).collect();
    Some(restored)
}

/// Skips a segment's messages, but reads its subject names, which later segments may use.
fn skip_messages(names: &mut NameDecoder, messages: &[u8]) -> Option<()> {
    if messages.is_empty() {
        Some(())
    } else {
        names.skip_segment(messages)
    }
}
