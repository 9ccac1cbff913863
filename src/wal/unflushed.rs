//! Tracks the streams whose acknowledged commit batches are only in the cached pages of their
//! segments. *Once per large commit batch.*
//!
//! Such a stream keeps its mark in the early log (which makes startup treat it as suspect if the
//! page cache was lost), and stays on its shard, until an fsync has covered all of those batches.
//!
//! If that fsync fails, the kernel may drop the batch. The early log is then truncated by one
//! block, which needs no disk space, and both of its files are kept until the batch is durable in a
//! new segment.

use crate::early_log::UNFLUSHED_AGE_MAX;
use std::collections::BTreeMap;
use trunkline_base::clock::MonoTime;
use trunkline_log::FileError;

#[derive(Debug, Default)]
pub(crate) struct UnflushedStreams(BTreeMap<u64, UnflushedStream>);

#[derive(Debug, Default)]
struct UnflushedStream {
    /// When the oldest batch covered by the fsync in flight was acknowledged.
    syncing_since: Option<MonoTime>,
    /// When the oldest batch that is waiting for the next fsync was acknowledged.
    unsynced_since: Option<MonoTime>,
    /// Total size of the batches that are waiting for the next fsync.
    unsynced_bytes: usize,
    /// The error of the stream's last fsync.
    error: Option<FileError>,
}

impl UnflushedStreams {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, stream: u64) -> bool {
        self.0.contains_key(&stream)
    }

    pub(crate) fn streams(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Returns the error of a failed fsync, if any stream has one.
    pub(crate) fn error(&self) -> Option<FileError> {
        self.0.values().find_map(|stream| stream.error)
    }

    /// Whether the stream's disk is too far behind for more early acknowledgements.
    pub(crate) fn is_overdue(&self, stream: u64, now: MonoTime) -> bool {
        let stream = self.0.get(&stream);
        let oldest = stream.and_then(|entry| entry.syncing_since.or(entry.unsynced_since));
        oldest.is_some_and(|oldest| now.since(oldest) >= UNFLUSHED_AGE_MAX)
    }

    /// Records that a batch was acknowledged while its own fsync is in flight.
    pub(crate) fn add_syncing(&mut self, stream: u64, now: MonoTime) {
        let stream = self.0.entry(stream).or_default();
        stream.syncing_since.get_or_insert(now);
    }

    /// Records that a batch without its own fsync was acknowledged.
    pub(crate) fn add_unsynced(&mut self, stream: u64, bytes: usize, now: MonoTime) {
        let stream = self.0.entry(stream).or_default();
        stream.unsynced_since.get_or_insert(now);
        stream.unsynced_bytes += bytes;
    }

    /// Records the start of a batch with an fsync. Returns the bytes of the unsynced batches that
    /// it covers.
    pub(crate) fn start_sync(&mut self, stream: u64) -> usize {
        let Some(stream) = self.0.get_mut(&stream) else {
            return 0;
        };
        let unsynced_since = stream.unsynced_since.take();
        stream.syncing_since = stream.syncing_since.or(unsynced_since);
        std::mem::take(&mut stream.unsynced_bytes)
    }

    /// Records the result of the fsync. After a failure, the stream's next batch rewrites
    /// everything that the fsync covered.
    pub(crate) fn finish_sync(&mut self, stream_number: u64, error: Option<FileError>) {
        let Some(stream) = self.0.get_mut(&stream_number) else {
            return;
        };
        stream.error = error;
        if error.is_none() {
            stream.syncing_since = None;
            if stream.unsynced_since.is_none() {
                self.remove(stream_number);
            }
        }
    }

    pub(crate) fn remove(&mut self, stream: u64) {
        self.0.remove(&stream);
    }
}
