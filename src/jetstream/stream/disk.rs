//! A stream and the space on its disk. *Hot path.*
//!
//! What would take more space is refused while the disk is full. Acks, purges, expiry and deletions
//! go on: the disk has a reserve for their records, and then they free space.

use super::{Quota, Stream};
use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::errors::{ApiError, INSUFFICIENT_RESOURCES};
use crate::store::Storage;

impl Stream {
    /// Whether the stream has files, and these are on a full disk.
    pub fn is_disk_full(&self) -> bool {
        self.log.storage() == Storage::File && self.server.capacity.disk.is_full()
    }

    #[inline]
    pub(super) fn has_disk_for(&self, bytes: u64) -> bool {
        self.log.storage() == Storage::Memory
            || bytes + self.log.room_for_copies() <= self.server.capacity.disk.room()
    }

    /// Refuses a new consumer that could not be written. Its client would wait without an answer.
    pub(super) fn check_disk(&self, new: &ConsumerConfig) -> Result<(), ApiError> {
        match self.log.fault().is_some() || self.is_disk_full() && !new.mem_storage {
            true => Err(INSUFFICIENT_RESOURCES),
            false => Ok(()),
        }
    }

    /// Tells the log how large it can become.
    pub fn fit_segments(&mut self, room: &Quota) {
        if self.log.storage() == Storage::Memory {
            return;
        }
        let disk = &self.server.capacity.disk;
        let left = room.account.min(room.server).min(disk.room());
        let own = StreamConfig::limit(self.config.max_bytes).unwrap_or(u64::MAX);
        let bytes_max = own.min(self.log.bytes().saturating_add(left));
        self.log.set_disk_room(disk.room());
        self.log.fit_segments(bytes_max, disk.is_full());
    }
}
