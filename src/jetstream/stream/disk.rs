//! A stream's use of the disk: free space, and the data waiting to be written. *Hot path.*
//!
//! While the disk is full, anything that would use more space is rejected. Acks, purges, expiry and
//! deletions continue: the disk has a reserve for their records, and these operations then free
//! space.
//!
//! - **The disk is full.** Publishes and the creation of file streams and their consumers get error
//!   10023, and the server publishes `$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE`. Without a reserve
//!   or free inodes, writes fail as in the next case, but with error 10023. Deleting a stream still
//!   frees space.
//! - **A write fails.** The stream rejects messages, and other changes and ack confirmations wait.
//!   After about 3 s, an API request gets error 10077, but may still take effect: the change is
//!   applied in memory, and is written when possible. A restart before then undoes it.
//! - **A read fails.** Getting or deleting a message gets error 10077, and a direct get status 500.
//!   A message that should be displaced stays until it can be read. An account is offline while its
//!   directory cannot be listed.
//! - **The disk stalls.** Requests wait, and the count of `trunkline_store_write_seconds` stops
//!   rising. `coordinator/disk_watch.rs` says how a cluster reacts.

use super::sourcing::Sourcing;
use super::{Quota, Stream};
use crate::config::{Compression, StreamConfig};
use crate::errors::{ApiError, INSUFFICIENT_RESOURCES, STREAM_STORE_FAILED};
use trunkline_log::{FileError, Storage};

/// Once this many bytes are waiting, they are written as a commit batch (a group commit) even if no
/// client waits for them.
const COMMIT_BATCH_DUE_BYTES: u64 = 1 << 20;

/// The lower threshold that applies when memory for the unwritten changes of all streams runs
/// short. It is below the amount at which publishers are paused in that situation.
const LOW_MEMORY_DUE_BYTES: u64 = 16 << 10;

const DISK_FULL_TEXT: &str =
    "insufficient resources: the disk is full, and the request may still take effect";

/// Returns the error for a request whose change cannot be written because of `file_error`.
pub(crate) fn write_failure_error(file_error: FileError) -> ApiError {
    match file_error {
        FileError::Full => ApiError {
            description: DISK_FULL_TEXT.into(),
            ..INSUFFICIENT_RESOURCES
        },
        FileError::Failed | FileError::Closed => STREAM_STORE_FAILED
            .with("the files cannot be written, and the request may still take effect"),
    }
}

impl Stream {
    /// Whether the stream uses file storage and the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.core.is_disk_full()
    }

    /// Returns the size of the messages that wait for the disk, either to be written, or because a
    /// read must complete before they can be stored.
    pub fn waiting_bytes(&self) -> u64 {
        self.core.log.pending_bytes() + self.admission.backlog.bytes() as u64
    }

    /// Whether a commit batch is due, because some output waits for the log to become durable, or
    /// because much data is waiting.
    pub fn awaits_log(&self) -> bool {
        self.core.replies.bytes() > 0
            || self.core.consumers.awaits_log(&self.core.log)
            || self.has_full_commit_batch()
            || self.core.log.has_pending_cut()
            || self.sourcing.as_deref().is_some_and(Sourcing::awaits_log)
            || self.service().is_some_and(|service| service.awaits_log())
    }

    /// Whether any subscriber gets the uncommitted messages as soon as they are durable.
    pub(crate) fn has_waiting_readers(&self) -> bool {
        self.core.consumers.awaits_log(&self.core.log) || self.core.config.republish.is_some()
    }

    /// Whether the reply to a get or an API request waits for the log to become durable.
    pub(crate) fn has_waiting_request(&self) -> bool {
        self.core.replies.requests_wait_for > self.core.log.durable()
    }

    /// Returns the disk error that may hold back the waiting replies for a long time, if any.
    #[inline]
    pub fn reply_blocking_error(&self) -> Option<FileError> {
        if self.core.replies.bytes() == 0 {
            return None;
        }

        // A replica's replies wait for Raft logs, whose write errors the stream cannot see. A full
        // disk is taken as the error instead.
        match self.core.log.write_error() {
            None if self.core.log.is_replicated() && self.is_disk_full() => Some(FileError::Full),
            write_error => write_error,
        }
    }

    /// Fails the requests that have waited too long because of `file_error`. Their changes are
    /// kept, and are written when possible.
    #[cold]
    pub fn fail_stalled_replies(&mut self, file_error: FileError) {
        let error = write_failure_error(file_error);
        let durable = self.core.log.durable();
        self.core.replies.fail_stalled(durable, &error);
    }

    /// Whether so much data is waiting that it should be written even if no client waits for it.
    pub fn has_full_commit_batch(&self) -> bool {
        self.core.log.pending_bytes() > COMMIT_BATCH_DUE_BYTES
    }

    /// Whether the stream's unwritten changes use memory that other streams need.
    #[inline]
    pub fn causes_memory_pressure(&self) -> bool {
        let disk = &self.core.server.capacity.disk;
        disk.pending_bytes() > disk.pending_bytes_max() / 8
            && self.core.log.pending_bytes() > LOW_MEMORY_DUE_BYTES
    }

    /// Tells the log how large it can grow, so that it can size its segments. Also passes on the
    /// free disk space and the compression setting.
    pub fn update_segment_sizing(&mut self, quota: &Quota) {
        if self.core.log.storage() == Storage::Memory {
            return;
        }

        let disk = &self.core.server.capacity.disk;
        let available = quota.account.min(quota.server).min(disk.available());
        let stream_max = StreamConfig::limit(self.core.config.max_bytes).unwrap_or(u64::MAX);
        let max_bytes = stream_max.min(self.core.log.bytes().saturating_add(available));

        let log = &mut self.core.log;
        let is_compressed = self.core.config.compression == Compression::S2;
        log.maintenance().set_free_space(disk.available());
        log.maintenance().set_compression(is_compressed);
        log.choose_segment_size(max_bytes, disk.is_full());
    }
}
