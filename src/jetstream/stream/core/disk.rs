//! Disk backpressure: whether a stream may queue more writes. *Hot path.*

use super::Core;
use crate::consumer::config::ConsumerConfig;
use crate::errors::{ApiError, INSUFFICIENT_RESOURCES};
use trunkline_log::Storage;

/// Maximum size of a stream's messages that wait for the disk.
const WAITING_BYTES_MAX: u64 = 64 << 20;

/// The same limit for paced publishers (those that the stream slows down by pausing reads from
/// them). They are paused long before they reach it. Many publishers together can still reach it,
/// because no client can be paused before its first message has arrived.
const PACED_WAITING_BYTES_MAX: u64 = 256 << 20;

/// A stream may always queue this much, so that a flood in other streams cannot block a quiet one.
const WAITING_BYTES_MIN: u64 = 64 << 10;

/// The factor by which paced publishers of replicated streams may exceed the server-wide limit on
/// queued bytes. The stream's leader receives publishes from all servers, and publishers on other
/// servers are paused slightly later.
const REPLICATED_EXCESS: u64 = 3;

#[inline]
fn waiting_max(is_paced: bool) -> u64 {
    if is_paced {
        PACED_WAITING_BYTES_MAX
    } else {
        WAITING_BYTES_MAX
    }
}

impl Core {
    /// Whether the stream uses file storage and the disk is full.
    pub(in crate::stream) fn is_disk_full(&self) -> bool {
        self.log.storage() == Storage::File && self.server.capacity.disk.is_full()
    }

    /// Whether so much is waiting to be written that nothing more is accepted.
    #[inline]
    pub(in crate::stream) fn is_disk_behind(&self, is_paced: bool) -> bool {
        let waiting = self.log.waiting_bytes();
        let disk = &self.server.capacity.disk;
        let are_all_behind = || disk.waiting() > self.waiting_max_of_all(is_paced);
        waiting > WAITING_BYTES_MIN && (waiting > waiting_max(is_paced) || are_all_behind())
    }

    /// Returns how many more bytes may be queued before [`Core::is_disk_behind`] becomes true.
    #[inline]
    pub(in crate::stream) fn write_queue_capacity(&self, is_paced: bool) -> u64 {
        let waiting = self.log.waiting_bytes();
        let disk = &self.server.capacity.disk;
        let of_all = (self.waiting_max_of_all(is_paced)).saturating_sub(disk.waiting());
        let own = waiting_max(is_paced).saturating_sub(waiting);
        own.min(of_all)
            .max(WAITING_BYTES_MIN.saturating_sub(waiting))
    }

    /// Returns the limit on the queued bytes of all streams, as it applies to a publisher to this
    /// stream.
    #[inline]
    fn waiting_max_of_all(&self, is_paced: bool) -> u64 {
        let max = self.server.capacity.disk.waiting_max();
        if is_paced && self.log.is_replicated() {
            max.saturating_mul(REPLICATED_EXCESS)
        } else {
            max
        }
    }

    /// Rejects a new consumer that could not be written, because its client would never get a
    /// response.
    pub(in crate::stream) fn check_disk(&self, new: &ConsumerConfig) -> Result<(), ApiError> {
        if self.log.fault().is_some() || self.is_disk_full() && !new.mem_storage {
            Err(INSUFFICIENT_RESOURCES)
        } else {
            Ok(())
        }
    }
}
