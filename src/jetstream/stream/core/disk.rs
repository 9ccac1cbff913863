//! Whether the disk takes more from a stream. *Hot path.*

use super::Core;
use crate::consumer::config::ConsumerConfig;
use crate::errors::{ApiError, INSUFFICIENT_RESOURCES};
use trunkline_log::Storage;

/// Bytes of messages that wait for the disk.
const WAITING_BYTES_MAX: u64 = 64 << 20;

/// The same for publishers that are paused long before. A crowd gets so far, because none of its
/// clients can be paused before its first message has come.
const PACED_WAITING_BYTES_MAX: u64 = 256 << 20;

/// So many may wait whatever waits in other streams: a flood does not stop a quiet stream.
const WAITING_BYTES_MIN: u64 = 64 << 10;

/// The paced publishers of replicated streams may fill the memory for waiting messages so many
/// times. The crowds of all servers meet here, and those of other servers are held a moment later.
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
    /// Whether the stream has files, and these are on a full disk.
    pub(in crate::stream) fn is_disk_full(&self) -> bool {
        self.log.storage() == Storage::File && self.server.capacity.disk.is_full()
    }

    /// Whether so much waits to be written that nothing more is taken.
    #[inline]
    pub(in crate::stream) fn is_disk_behind(&self, is_paced: bool) -> bool {
        let waiting = self.log.waiting_bytes();
        let disk = &self.server.capacity.disk;
        let are_all_behind = || disk.waiting() > self.waiting_max_of_all(is_paced);
        waiting > WAITING_BYTES_MIN && (waiting > waiting_max(is_paced) || are_all_behind())
    }

    /// So many further bytes may wait without [`Core::is_disk_behind`].
    #[inline]
    pub(in crate::stream) fn room_for_waiting(&self, is_paced: bool) -> u64 {
        let waiting = self.log.waiting_bytes();
        let disk = &self.server.capacity.disk;
        let of_all = (self.waiting_max_of_all(is_paced)).saturating_sub(disk.waiting());
        let own = waiting_max(is_paced).saturating_sub(waiting);
        own.min(of_all)
            .max(WAITING_BYTES_MIN.saturating_sub(waiting))
    }

    /// The bytes that may wait in all streams together, for a publisher of this one.
    #[inline]
    fn waiting_max_of_all(&self, is_paced: bool) -> u64 {
        let max = self.server.capacity.disk.waiting_max();
        if is_paced && self.log.is_replicated() {
            max.saturating_mul(REPLICATED_EXCESS)
        } else {
            max
        }
    }

    /// Refuses a new consumer that could not be written. Its client would wait without an answer.
    pub(in crate::stream) fn check_disk(&self, new: &ConsumerConfig) -> Result<(), ApiError> {
        if self.log.fault().is_some() || self.is_disk_full() && !new.mem_storage {
            Err(INSUFFICIENT_RESOURCES)
        } else {
            Ok(())
        }
    }
}
