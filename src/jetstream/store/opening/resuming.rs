//! Takes a log from its checkpoint, so that only later waves are read. *Control path.*
//!
//! The body of a checkpoint has parts, each behind its length (u32):
//!
//! ```text
//! the owner's memo | where the states are | the last manifest, behind its file's number u32 |
//! for each segment: base u64, salt u32, other bytes u32, files with its removals u32 each |
//!                   its messages
//! ```
//!
//! Segments that are gone since are left out: the manifest tells whether they may be.
//!
//! Invariant: an opening that has used a checkpoint reports no damage. Whatever is not as the
//! checkpoint says, or is damaged behind it, makes it begin again and read all segments.

use super::super::checkpoint::Checkpoint;
use super::super::checkpointing::{Memo, next_part};
use super::super::manifest::Manifest;
use super::super::orders::FileNumber;
use super::super::record::{self, COMMIT_BYTES, Salt, sequence_at, u32_at};
use super::super::saving::NamesRead;
use super::super::segment::{Segment, SegmentFile};
use super::super::states::States;
use super::{HEAD_BYTES, Opening, Phase, Step};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// A checkpoint whose segments are being taken in.
#[derive(Debug)]
pub(super) struct Resuming {
    head: Checkpoint,
    /// Those that are left, with their lengths, and their parts of the body.
    segments: VecDeque<(FileNumber, u64)>,
    rest: Bytes,
    /// The memo, the places of the states, and the manifest.
    parts: [Bytes; 3],
    names: NamesRead,
}

impl Opening {
    /// The checkpoint is read. Without a use for it, goes on with the first segment.
    pub(super) fn begin_resuming(&mut self, file: Option<Bytes>) -> Step {
        let file = file.unwrap_or_default();
        self.has_unused_body = self.has_unused_body && Checkpoint::may_have_body(&file);
        let read = || {
            let (head, mut rest) = Checkpoint::with_body_from(&file, self.directory.number)?;
            let mut part = || next_part(&mut rest).map(|part| file.slice_ref(part));
            let parts = [part()?, part()?, part()?];
            Some(Box::new(Resuming {
                segments: head.files.iter().copied().collect(),
                head,
                rest: file.slice_ref(rest),
                parts,
                names: NamesRead::default(),
            }))
        };
        match read() {
            Some(resuming) => {
                self.resumed_bytes = Some(file.len() as u64);
                self.phase = Phase::Resuming(resuming);
                Step::More
            }
            None => self.read_next(),
        }
    }

    /// Takes in one segment.
    pub(super) fn resume(&mut self, mut resuming: Box<Resuming>) -> Step {
        if self.resume_segment(&mut resuming).is_none() {
            return self.begin_again();
        }
        if !resuming.segments.is_empty() {
            self.phase = Phase::Resuming(resuming);
            return Step::More;
        }
        match self.resume_rest(&resuming) {
            Some(()) => self.read_next(),
            None => self.begin_again(),
        }
    }

    fn resume_segment(&mut self, resuming: &mut Resuming) -> Option<()> {
        let (number, length) = resuming.segments.pop_front()?;
        let (length, is_last) = (u32::try_from(length).ok()?, resuming.segments.is_empty());
        let whole = resuming.rest.clone();
        let mut rest = &whole[..];
        let (fields, messages) = (next_part(&mut rest)?, next_part(&mut rest)?);
        resuming.rest = whole.slice_ref(rest);
        let file = self.files.front_mut()?;
        if file.number > number && !is_last {
            return resuming.names.pass(messages);
        }
        let (head, salt) = (file.head?, Salt(u32_at(fields, 8)?));
        let fits = match is_last {
            true => !head.is_copy && file.known.is_none_or(|known| known >= length),
            false => file.known.unwrap_or(file.bytes) == length,
        };
        let is_whole = (HEAD_BYTES + record::length(COMMIT_BYTES)..=file.bytes).contains(&length);
        if file.number != number || head.salt != salt || !fits || !is_whole {
            return None;
        }
        let mut own = SegmentFile::new(number, salt);
        own.has_leftovers = file.known.is_some_and(|known| known < file.bytes);
        own.other_bytes = u32_at(fields, 12).filter(|bytes| *bytes <= length)?;
        let removed_in = fields.get(16..)?.chunks_exact(4);
        own.removed_in = removed_in
            .map(|file| u32_at(file, 0).map(FileNumber))
            .collect::<Option<_>>()?;
        match is_last {
            true => file.resumed = Some(length),
            false => drop(self.files.pop_front()),
        }
        let base = sequence_at(fields, 0).filter(|base| *base > 0)?;
        match &mut self.log {
            Some(log) if log.next > base => return None,
            Some(log) => log.segments.push_back(Segment::new(base, Some(own))),
            None => self.log = Some(self.new_log(base, Some(own))),
        }
        let log = self.log.as_mut()?;
        log.next = base;
        log.restore_messages(messages, &mut resuming.names)?;
        log.segments.back_mut()?.ends_at(length);
        self.starts.push((number, base));
        self.last_written = number;
        Some(())
    }

    /// Takes in what is about the whole log.
    fn resume_rest(&mut self, resuming: &Resuming) -> Option<()> {
        let (log, state) = (self.log.as_mut()?, &resuming.head.state);
        let [memo, places, manifest] = &resuming.parts;
        let next = Some(state.last + 1).filter(|next| *next >= log.next)?;
        (log.next, log.last_time) = (next, state.last_time);
        let files = log.files.as_mut()?;
        let segments = &log.segments;
        files.states = States::restore(places, |file| segments.with_file(file).is_some())?;
        let bytes = memo.to_vec();
        files.checkpoints.memo = Some(Memo { next, bytes });
        if let Some(file) = u32_at(manifest, 0) {
            let manifest = Manifest::from_bytes(FileNumber(file), manifest.get(4..)?)?;
            self.manifest = Some((manifest, (file, HEAD_BYTES)));
        }
        self.states = resuming.head.states();
        self.first_alive = state.first;
        self.has_unused_body = false;
        Some(())
    }

    /// Gives up the checkpoint, and reads all segments.
    pub(super) fn begin_again(&mut self) -> Step {
        let (directory, files) = (Arc::clone(&self.directory), self.listed.clone());
        // What was ordered so far is done, and only files without a use are gone.
        let is_unchanged = !self.has_changed_files;
        let again = match is_unchanged {
            true => Opening::new(directory, files, self.first, self.seed),
            false => Opening::listing(directory, self.seed),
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
