//! Disk backpressure: whether a stream may queue more writes. *Hot path.*

use super::Core;
use crate::consumer::config::ConsumerConfig;
use crate::errors::{ApiError, INSUFFICIENT_RESOURCES};
use trunkline_log::Storage;

/// Maximum size of a stream's messages that wait for the disk.
const MAX_QUEUED_BYTES: u64 = 64 << 20;

/// The same limit for paced publishers (those that are paused when their stream falls behind). They
/// are paused long before they reach it. Many publishers together can still reach it, because no
/// client can be paused before its first message has arrived.
const MAX_PACED_QUEUED_BYTES: u64 = 256 << 20;

/// A stream may always queue this much, so that a flood in other streams cannot block a quiet one.
const MIN_QUEUED_BYTES: u64 = 64 << 10;

/// The factor by which paced publishers of replicated streams may exceed the server-wide limit on
/// queued bytes. The stream's leader receives publishes from all servers, and publishers on other
/// servers are paused slightly later.
const REPLICATED_LIMIT_FACTOR: u64 = 3;

#[inline]
fn stream_max_queued(is_paced: bool) -> u64 {
    if is_paced {
        MAX_PACED_QUEUED_BYTES
    } else {
        MAX_QUEUED_BYTES
    }
}

impl Core {
    /// Whether the stream uses file storage and the disk is full.
    pub(in crate::stream) fn is_disk_full(&self) -> bool {
        self.log.storage() == Storage::File && self.server.capacity.disk.is_full()
    }

    /// Whether the write backlog is so large that no more messages are accepted.
    #[inline]
    pub(in crate::stream) fn is_disk_behind(&self, is_paced: bool) -> bool {
        let queued = self.log.pending_bytes();
        let disk = &self.server.capacity.disk;
        queued > MIN_QUEUED_BYTES
            && (queued > stream_max_queued(is_paced)
                || disk.pending_bytes() > self.server_max_queued(is_paced))
    }

    /// Returns how many more bytes may be queued before [`Core::is_disk_behind`] becomes true.
    #[inline]
    pub(in crate::stream) fn write_queue_capacity(&self, is_paced: bool) -> u64 {
        let queued = self.log.pending_bytes();
        let server_queued = self.server.capacity.disk.pending_bytes();
        let server_capacity = self
            .server_max_queued(is_paced)
            .saturating_sub(server_queued);
        let stream_capacity = stream_max_queued(is_paced).saturating_sub(queued);
        stream_capacity
            .min(server_capacity)
            .max(MIN_QUEUED_BYTES.saturating_sub(queued))
    }

    /// Returns the limit on the queued bytes of all streams, as it applies to a publisher to this
    /// stream.
    #[inline]
    fn server_max_queued(&self, is_paced: bool) -> u64 {
        let max = self.server.capacity.disk.pending_bytes_max();
        if is_paced && self.log.is_replicated() {
            max.saturating_mul(REPLICATED_LIMIT_FACTOR)
        } else {
            max
        }
    }

    /// Rejects a new consumer that could not be written, because its client would never get a
    /// response.
    pub(in crate::stream) fn check_disk(&self, new: &ConsumerConfig) -> Result<(), ApiError> {
        if self.log.write_error().is_some() || self.is_disk_full() && !new.mem_storage {
            Err(INSUFFICIENT_RESOURCES)
        } else {
            Ok(())
        }
    }
}
