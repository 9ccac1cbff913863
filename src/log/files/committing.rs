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
            self.append_record(segments, &Record::ToErase(&ranges::encode(&to_erase)));
        }
        if !removed.is_empty() {
            self.append_record(segments, &Record::Removed(&ranges::encode(removed)));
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
        let requests = &mut self.requests;
        self.writer
            .submit(kind, messages, first_seq, &mut self.cache, requests);
    }

    /// Appends a record to the open segment.
    fn append_record(&mut self, segments: &mut Segments, record: &Record<'_>) {
        let segment = segments.open_mut();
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
        let index = segments
            .index_of_file(batch.file)
            .expect("a segment stays while its batch is in flight");
        let mut affected = segments.split_off(index);
        self.writer.mark_failed(error);

        // At most two segments are affected: the batch's own, from the batch's start, and one that
        // was opened after it.
        let base = self.writer.durable_next().max(affected[0].base);
        let mut new_segment = Segment::new(base, Some(self.names.next_file()));
        let mut removed = Vec::new();
        for (old, from) in affected.iter().zip([batch.start, HEAD_BYTES]) {
            self.move_records(old, from, &mut new_segment, &mut removed);
        }

        // If the failed file has durable bytes, keep it: its header may be the only record of the
        // next sequence.
        if let Some(mut old) = affected.pop_front()
            && old.durable() > 0
        {
            old.truncate(batch.start);
            if let Some(file) = &mut old.file {
                file.has_leftovers = true;
            }
            if old.alive() == 0 {
                self.empty_files.add(batch.file);
            }
            segments.push_back(old);
            self.leftovers.add_tail(batch.file);
            self.index.queue_write(batch.file);
        } else {
            self.leftovers.add_stray(batch.file);
        }
        segments.push_back(new_segment);

        // The chunks of these segments have changed, so register them with the cache again.
        self.cache.remove_files(|number| number >= batch.file);
        for segment in segments.range_mut(index..) {
            if segment.number() == batch.file {
                segment.content.close_early();
            }
            for chunk in segment.content.chunks() {
                self.cache.add_written(segment.number(), chunk);
            }
        }
        segments.record_removal_location(&removed);
    }

    /// Copies the records of `old` from offset `from` on to `new`, without removed messages. Adds
    /// the ranges that those records remove to `removed`.
    fn move_records(
        &mut self,
        old: &Segment,
        from: u32,
        new: &mut Segment,
        removed: &mut Vec<RangeInclusive<Sequence>>,
    ) {
        let content = old.content.bytes_from(from).concat();
        let mut rest = &content[..];
        while let Some(bytes) = record::first(rest) {
            rest = &rest[bytes.len()..];

            match record::parse(bytes) {
                Some(Record::Message(message)) => {
                    if let Some(entry) = old.entry(message.sequence) {
                        new.append_copy(bytes, Some((&message, entry.subject())));
                    }
                }
                Some(Record::Commit(_)) | None => {}
                // The next batch writes its own manifest.
                Some(record) if record.state_name() == Some(manifest::NAME) => {}
                Some(record) => {
                    if let Record::Removed(ranges) = record {
                        removed.extend(ranges::read(ranges));
                    }
                    self.states.track_record(&record, new.number());
                    new.append_copy(bytes, None);
                }
            }
        }
    }
}
