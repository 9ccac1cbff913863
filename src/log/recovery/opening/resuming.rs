//! Restores a log from its checkpoint, so that only later batches need to be read. *Control path.*
//!
//! `draft.rs` describes the parts of the body. Segments that have since been removed are skipped,
//! and the manifest shows whether that is legitimate. A closed segment that has since been
//! compacted is read in full.
//!
//! Invariant: an opening that uses a checkpoint reports no damage. Any mismatch with the
//! checkpoint, or any damage after it, makes it start over and read all segments.

use super::{Opening, Phase, Step};
use crate::files::checkpointing::Memo;
use crate::files::states::StateLocations;
use crate::format::body::{BodyReadError, BodyReader, CHECKPOINT_BYTES_MAX, next_field};
use crate::format::checkpoint::Checkpoint;
use crate::format::file_op::{FileNumber, FileResult, Work};
use crate::format::head::HEAD_BYTES;
use crate::format::manifest::Manifest;
use crate::format::record::{self, COMMIT_BYTES, Salt, sequence_at, u32_at};
use crate::messages::saving::NamesRead;
use crate::messages::segment::{Segment, SegmentFile};
use crate::report::Report;
use crate::states::CONFIG_STATE;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// A checkpoint whose body is being restored.
#[derive(Debug)]
pub(super) struct Resuming {
    head: Checkpoint,
    body: BodyReader,
    /// The remaining segments, with their lengths.
    segments: VecDeque<(FileNumber, u64)>,
    names: NamesRead,
    /// The parts with the names of cold subjects (those of segments without per-subject data in
    /// memory), held until the log exists.
    cold_names: Vec<Bytes>,
    /// Whether the in-flight read is for the last segment's postings.
    awaits_postings: bool,
    /// Segments that were compacted after the checkpoint.
    copies: Vec<FileNumber>,
    /// The parts that follow those of the segments.
    parts: VecDeque<Bytes>,
}

/// Where the messages of a segment come from.
enum Source {
    Checkpoint,
    Copy,
    /// The checkpoint lacks the messages' subjects, so the postings (per-subject message lists)
    /// must be read from the index file.
    Postings,
}

/// Number of parts before the owner's derived state: the state locations and the manifest.
const PARTS_BEFORE_MEMO: usize = 2;

/// Bytes of parts that one step restores.
const SLICE_BYTES: usize = 64 << 10;

impl Opening {
    /// Starts reading the checkpoint. Without one, continues with the first segment.
    pub(super) fn read_checkpoint(&mut self) -> Step {
        let may_use = self.may_use_checkpoint && self.report == Report::default();
        let file = self.listed.last().filter(|(number, bytes)| {
            may_use && *number == FileNumber::CHECKPOINT && *bytes <= CHECKPOINT_BYTES_MAX
        });
        match file.and_then(|(_, bytes)| u32::try_from(*bytes).ok()) {
            Some(bytes) => self.read_head(BodyReader::new(bytes), Vec::new()),
            None => self.read_next(),
        }
    }

    pub(super) fn read_head(&mut self, mut body: BodyReader, mut results: Vec<FileResult>) -> Step {
        if let Some(read) = results.pop() {
            body.feed(read.unwrap_or_default());
        }
        // The other results belong to removals or quarantines.
        if let Some(error) = results.into_iter().find_map(Result::err) {
            return Step::Failed(error);
        }
        match body.head(self.directory.number) {
            Ok(head) if head.is_large && !body.is_over() => {
                self.resumed_bytes = Some(body.file_bytes().into());
                self.phase = Phase::Resuming(Box::new(Resuming {
                    segments: head.files.iter().copied().collect(),
                    head,
                    body,
                    names: NamesRead::default(),
                    cold_names: Vec::new(),
                    awaits_postings: false,
                    copies: Vec::new(),
                    parts: VecDeque::new(),
                }));
            }
            Ok(head) => {
                self.has_unused_checkpoint = head.is_large;
                return self.read_next();
            }
            Err(BodyReadError::Invalid) => return self.read_next(),
            Err(BodyReadError::Unread { offset, bytes }) => {
                self.order(FileNumber::CHECKPOINT, Work::Read { offset, bytes }, false);
                self.phase = Phase::Checkpoint(body);
            }
        }
        Step::More
    }

    /// Restores one slice of parts.
    pub(super) fn resume(&mut self, mut own: Box<Resuming>, mut results: Vec<FileResult>) -> Step {
        let read = results.pop().map(Result::unwrap_or_default);
        if std::mem::take(&mut own.awaits_postings) {
            let messages = &mut self.log.as_mut().expect("postings are only read for a segment of the log").messages;
            if messages
                .restore_postings(&read.unwrap_or_default())
                .is_none()
            {
                return self.start_over();
            }
        } else if let Some(read) = read {
            own.body.feed(read);
        }
        let mut used_bytes = 0;
        while used_bytes < SLICE_BYTES {
            let part = match own.body.next_part() {
                Ok(part) => part,
                Err(BodyReadError::Invalid) => return self.start_over(),
                Err(BodyReadError::Unread { offset, bytes }) => {
                    self.order(FileNumber::CHECKPOINT, Work::Read { offset, bytes }, false);
                    break;
                }
            };
            used_bytes += part.len() + 1;
            // A part that starts with an empty field holds names of cold subjects.
            if !own.segments.is_empty() && next_field(&mut &part[..]) == Some(&[]) {
                own.cold_names.push(part);
                continue;
            }
            if !own.segments.is_empty() {
                match self.resume_segment(&mut own, &part) {
                    Some(Source::Checkpoint) => continue,
                    Some(Source::Postings) => {
                        own.awaits_postings = true;
                        break;
                    }
                    Some(Source::Copy) => {
                        self.paused = Some(own);
                        return self.read_first_file();
                    }
                    None => return self.start_over(),
                }
            }
            // An empty part ends the owner's state, so the current part is the last one.
            if own.parts.len() > PARTS_BEFORE_MEMO && own.parts.back().is_some_and(Bytes::is_empty)
            {
                own.parts.pop_back();
                return match self.resume_rest(*own, &part) {
                    Some(()) => self.read_next(),
                    None => self.start_over(),
                };
            }
            own.parts.push_back(part);
        }
        self.phase = Phase::Resuming(own);
        Step::More
    }

    fn resume_segment(&mut self, own: &mut Resuming, mut part: &[u8]) -> Option<Source> {
        let (number, length) = own.segments.pop_front()?;
        let length = u32::try_from(length).ok()?;
        let is_last = own.segments.is_empty();
        let field = next_field(&mut part)?;
        let messages = part;
        let file = self.files.front_mut()?;
        if file.number > number && !is_last {
            pass(&mut own.names, messages)?;
            return Some(Source::Checkpoint);
        }
        let head = file.head?;
        let salt = Salt(u32_at(field, 8)?);
        let next = self.log.as_ref().map_or(1, |log| log.messages.next);
        let base = sequence_at(field, 0).filter(|base| *base >= next)?;
        if file.number != number || head.salt != salt {
            return None;
        }
        if let Some(log) = &mut self.log {
            log.messages.next = base;
        }
        if head.is_copy && file.bytes < length && !is_last {
            pass(&mut own.names, messages)?;
            own.copies.push(number);
            return Some(Source::Copy);
        }
        let fits = if is_last {
            !head.is_copy && file.known.is_none_or(|known| known >= length)
        } else {
            file.known.unwrap_or(file.bytes) == length
        };
        if !fits || !(HEAD_BYTES + record::length(COMMIT_BYTES)..=file.bytes).contains(&length) {
            return None;
        }
        let mut restored = SegmentFile::new(number, salt);
        restored.has_leftovers = file.known.is_some_and(|known| known < file.bytes);
        restored.other_bytes = u32_at(field, 12).filter(|bytes| *bytes <= length)?;
        let removed_in = field.get(16..)?.chunks_exact(4);
        restored.removed_in = removed_in
            .map(|file| u32_at(file, 0).map(FileNumber))
            .collect::<Option<_>>()?;
        if is_last {
            (file.resumed, own.names) = (Some(length), NamesRead::default());
        } else {
            self.files.pop_front();
        }
        match &mut self.log {
            Some(log) => log
                .messages
                .segments
                .push_back(Segment::new(base, Some(restored))),
            None => self.log = Some(self.new_log(base, Some(restored))),
        }
        let log = self.log.as_mut()?;
        if !own.cold_names.is_empty() && log.messages.cold.bound() > 0 {
            return None;
        }
        for part in std::mem::take(&mut own.cold_names) {
            let mut names = &part[..];
            next_field(&mut names)?;
            log.messages.restore_cold_names(names)?;
        }
        if !messages.is_empty() {
            log.messages.restore_messages(messages, &mut own.names)?;
        }
        let segment = log.messages.segments.back_mut()?;
        segment.ends_at(length);
        self.starts.push((number, base));
        self.last_written = number;
        self.is_copy = false;
        let Some(index) = segment.index_file.as_ref().filter(|_| segment.is_cold()) else {
            return Some(Source::Checkpoint);
        };
        let place = index.range_of_all_postings();
        let offset = place.start;
        let bytes = place.end - place.start;
        self.order(number, Work::ReadIndex { offset, bytes }, false);
        Some(Source::Postings)
    }

    /// Restores the parts that concern the whole log. `last_part` holds the newest file and its
    /// length.
    fn resume_rest(&mut self, mut own: Resuming, end: &[u8]) -> Option<()> {
        let log = self.log.as_mut()?;
        let state = &own.head.state;
        let places = own.parts.pop_front()?;
        let manifest = own.parts.pop_front()?;
        let next = Some(state.last + 1).filter(|next| *next >= log.messages.next)?;
        log.messages.next = next;
        log.messages.last_time = state.last_time;
        log.messages.cold.free_saved();
        let files = log.files.as_mut()?;
        let is_as_it_was = |file: FileNumber| {
            log.messages.segments.with_file(file).is_some()
                && own.copies.binary_search(&file).is_err()
        };
        let mut states = StateLocations::restore(&places, is_as_it_was)?;
        for copy in &own.copies {
            let bytes = files.states.take_copied(*copy);
            states.add_copied(*copy, bytes);
        }
        files.states = states;
        let parts = own.parts;
        files.checkpoints.memo = Some(Memo { next, parts });
        if let Some(file) = u32_at(&manifest, 0) {
            let manifest = Manifest::from_bytes(FileNumber(file), manifest.get(4..)?)?;
            self.manifest = Some((manifest, (file, HEAD_BYTES)));
        }
        self.resumed_end = (FileNumber(u32_at(end, 0)?), u32_at(end, 4)?);
        self.states = own.head.states();
        self.resumed_config = self.states.get(CONFIG_STATE).cloned();
        self.first_alive = state.first;
        self.has_unused_checkpoint = false;
        Some(())
    }

    /// Abandons the checkpoint, and starts over by reading all segments.
    pub(super) fn start_over(&mut self) -> Step {
        let directory = Arc::clone(&self.directory);
        let files = self.listed.clone();
        // All earlier operations have completed. If they removed any unused files, the directory
        // must be listed again.
        let is_unchanged = !self.has_changed_files;
        let again = if is_unchanged {
            Opening::new(directory, files, self.first, self.seed)
        } else {
            Opening::listing(directory, self.seed)
        };
        let is_durable = self.is_durable && is_unchanged;
        *self = Opening {
            first: self.first,
            is_durable,
            indexer: self.indexer.renewed(),
            ..again.without_checkpoint()
        };
        Step::More
    }
}

/// Skips a segment's messages, but reads its subject names, which later segments may use.
fn pass(names: &mut NamesRead, messages: &[u8]) -> Option<()> {
    if messages.is_empty() {
        Some(())
    } else {
        names.pass(messages)
    }
}
