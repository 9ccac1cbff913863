//! Connects the other components of `Files` to commit batches (the changes that are written and
//! synced together). It adds each component's records to a batch, and passes the batch's result
//! back to the components. *Hot path.*

use super::Files;
use super::writer::{BatchKind, CommitBatch};
use crate::Sequence;
use crate::format::file_op::FileError;
use crate::format::head::HEAD_BYTES;
use crate::format::record::{self, Record};
use crate::format::{manifest, ranges};
use crate::messages::Messages;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use std::ops::RangeInclusive;

impl Files {
    /// Adds every component's records to the current batch, and submits its write.
    pub(crate) fn write_batch(
        &mut self,
        kind: BatchKind,
        messages: &mut Messages,
        first_seq: Sequence,
        removed: &[RangeInclusive<Sequence>],
    ) {
        let segments = &mut messages.segments;
        let to_erase = self.eraser.take_unrecorded();
        if !to_erase.is_empty() {
            let mut bytes = Vec::new();
            ranges::write(&to_erase, &mut bytes);
            self.append_record(segments, &Record::ToErase(&bytes));
        }
        if !removed.is_empty() {
            let mut bytes = Vec::new();
            ranges::write(removed, &mut bytes);
            self.append_record(segments, &Record::Removed(&bytes));
            segments.record_removal_location(removed);
        }
        // A manifest (the list of files that the log needs) allows other files to be removed, so it
        // must be in a synced batch.
        if kind == BatchKind::Synced
            && let Some(change) =
                &self
                    .manifests
                    .take_changed(segments, &self.empty_files, &self.states)
        {
            let name = manifest::NAME;
            self.append_record(segments, &Record::ChangeState { name, change });
        }
        self.holes.committed_first = first_seq;
        self.writer.submit(
            kind,
            messages,
            first_seq,
            &mut self.cache,
            &mut self.requests,
        );
    }

    /// Appends a record to the open segment.
    fn append_record(&mut self, segments: &mut Segments, record: &Record<'_>) {
        let segment = segments
            .back_mut()
            .expect("a log always has an open segment");
        if let Some(closed_chunk) = segment.append_record(record) {
            self.cache.add_written(segment.number(), closed_chunk);
        }
    }

    pub(crate) fn handle_batch_durable(&mut self, batch: CommitBatch, segments: &mut Segments) {
        self.eraser.handle_batch_durable(batch.file, batch.start);
        self.states.mark_durable(batch.changes);
        self.writer.mark_durable(batch, segments);
        self.cache.evict_written(segments);
    }

    /// Handles a failed batch. Its file is not written again, and everything that is not durable
    /// moves to a new file.
    pub(super) fn handle_batch_failed(
        &mut self,
        batch: CommitBatch,
        error: FileError,
        segments: &mut Segments,
    ) {
        let index = segments.index_of_file(batch.file);
        let index = index.expect("a segment stays while its batch is in flight");
        let mut affected = segments.split_off(index);
        self.writer.mark_failed(error);
        let (durable_next, _) = self.writer.durable_end();
        let base = durable_next.max(affected[0].base);
        let mut new_segment = Segment::new(base, Some(self.names.next_file()));
        let number = new_segment.number();
        let mut removed = Vec::new();
        // At most two segments are affected: the batch's own, from the batch's start, and one that
        // was opened after it.
        for (old, from) in affected.iter().zip([batch.start, HEAD_BYTES]) {
            let content = old.content.bytes_from(from).concat();
            let mut rest = &content[..];
            while let Some(bytes) = record::first(rest) {
                rest = &rest[bytes.len()..];
                match record::parse(bytes) {
                    Some(Record::Message(message)) => {
                        if let Some(entry) = old.entry(message.sequence) {
                            let message = Some((&message, entry.subject()));
                            new_segment.append_copy(bytes, message);
                        }
                    }
                    Some(Record::Commit(_)) | None => {}
                    // The next batch writes its own manifest.
                    Some(record) if record.state_name() == Some(manifest::NAME) => {}
                    Some(record) => {
                        if let Record::Removed(ranges) = record {
                            removed.extend(ranges::read(ranges));
                        }
                        self.states.track_record(&record, number);
                        new_segment.append_copy(bytes, None);
                    }
                }
            }
        }
        // If the failed file has durable bytes, keep it: its header may be the only record of the
        // next sequence.
        if affected[0]
            .file
            .as_ref()
            .is_some_and(|file| file.durable > 0)
        {
            let mut old = affected.swap_remove_front(0);
            if let Some(old) = &mut old {
                old.truncate(batch.start);
                if let Some(file) = &mut old.file {
                    file.has_leftovers = true;
                }
                if old.alive() == 0 {
                    self.empty_files.add(batch.file);
                }
            }
            segments.extend(old);
            self.leftovers.add_tail(batch.file);
            self.index.queue_write(batch.file);
        } else {
            self.leftovers.add_stray(batch.file);
        }
        segments.push_back(new_segment);
        self.cache.remove_files(|number| number >= batch.file);
        for new_segment in segments.range_mut(index..) {
            if new_segment.number() == batch.file {
                new_segment.content.close_early();
            }
            let number = new_segment.number();
            let chunks = new_segment.content.chunks();
            chunks.for_each(|chunk| self.cache.add_written(number, chunk));
        }
        segments.record_removal_location(&removed);
    }
}
