//! The disk space available for new messages. *Hot path*, but rarely written.
//!
//! The I/O threads publish the free space, and the shards publish how much they have accepted but
//! not yet written. A message is rejected unless it fits in the difference, so batches never hit a
//! full disk and no publisher waits for space.
//!
//! A replica's message temporarily needs space twice, because the write-ahead log (WAL) releases it
//! only once it is in its segment. If the WAL used up the space that those segments need, it could
//! never shrink.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Shared by all shards and I/O threads.
#[derive(Debug)]
pub struct DiskSpace {
    free: AtomicU64,
    /// Bytes of WAL files that will be removed once their entries are in segments.
    wal_surplus: AtomicU64,
    /// Bytes waiting to be written, across all logs.
    waiting: AtomicU64,
    /// The memory limit for `pending_bytes`.
    waiting_max: AtomicU64,
    /// Number of batches submitted to the disk. `batches_ended` counts the completed ones.
    batches_begun: AtomicU64,
    batches_ended: AtomicU64,
}

impl Default for DiskSpace {
    fn default() -> DiskSpace {
        DiskSpace {
            free: AtomicU64::new(u64::MAX),
            wal_surplus: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            waiting_max: AtomicU64::new(u64::MAX),
            batches_begun: AtomicU64::new(0),
            batches_ended: AtomicU64::new(0),
        }
    }
}

impl DiskSpace {
    /// Sets the space available to new messages. 0 means that the disk counts as full: any space
    /// that is really left is reserved for changes that free space.
    pub fn set_free(&self, bytes: u64) {
        // Avoid needless stores, since shards read this for every message.
        if self.free.load(Relaxed) != bytes {
            self.free.store(bytes, Relaxed);
        }
    }

    pub fn is_full(&self) -> bool {
        self.free.load(Relaxed) == 0
    }

    /// The space left after all pending bytes are written.
    #[inline]
    pub fn room(&self) -> u64 {
        let waiting = self.waiting.load(Relaxed);
        self.free.load(Relaxed).saturating_sub(waiting)
    }

    /// The additional bytes that replicas may have in flight to their segments.
    ///
    /// Including its spare file and the unused ends of its files, a WAL takes up to three bytes per
    /// two bytes of Raft entries. The segments take another two, so entries get two fifths of the
    /// space. The segments must also fit into the space that is free before any WAL file is
    /// removed. A quarter of that is kept as a margin, because segments grow in steps.
    #[inline]
    pub fn room_for_entries(&self) -> u64 {
        let free = self.free.load(Relaxed);
        let shared = free.saturating_add(self.wal_surplus.load(Relaxed));
        let of_segments = (shared / 5 * 2).min(free - free / 4);
        of_segments.saturating_sub(self.waiting.load(Relaxed))
    }

    /// Updates one WAL's surplus from `before` to `now` bytes.
    pub fn recount_wal_surplus(&self, before: u64, now: u64) {
        if before != now {
            (self.wal_surplus).fetch_add(now.wrapping_sub(before), Relaxed);
        }
    }

    pub fn begin_commit_batch(&self) {
        self.batches_begun.fetch_add(1, Relaxed);
    }

    pub fn end_commit_batch(&self) {
        self.batches_ended.fetch_add(1, Relaxed);
    }

    /// A counter that advances with each completed batch, or `None` if no batch is in flight.
    pub fn progress(&self) -> Option<u64> {
        let ended = self.batches_ended.load(Relaxed);
        (self.batches_begun.load(Relaxed) > ended).then_some(ended)
    }

    pub fn set_waiting_max(&self, bytes: u64) {
        self.waiting_max.store(bytes, Relaxed);
    }

    pub fn waiting_max(&self) -> u64 {
        self.waiting_max.load(Relaxed)
    }

    /// Bytes waiting to be written, across all logs.
    #[inline]
    pub fn waiting(&self) -> u64 {
        self.waiting.load(Relaxed)
    }

    /// Updates one log's pending bytes from `before` to `now`.
    pub fn recount_waiting(&self, before: u64, now: u64) {
        self.waiting.fetch_add(now.wrapping_sub(before), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn entries_leave_space_for_the_wal_and_count_once_in_it() {
        let disk = DiskSpace::default();
        disk.set_free(100 * MB);
        assert_eq!(disk.room_for_entries(), 40 * MB);
        disk.recount_waiting(0, 20 * MB);
        assert_eq!(disk.room_for_entries(), 20 * MB);
        disk.set_free(70 * MB);
        disk.recount_wal_surplus(0, 30 * MB);
        assert_eq!(disk.room_for_entries(), 20 * MB);
    }

    #[test]
    fn segments_never_count_on_the_space_of_a_wal() {
        let disk = DiskSpace::default();
        disk.recount_wal_surplus(0, 96 * MB);
        disk.set_free(4 * MB);
        assert_eq!(disk.room_for_entries(), 3 * MB);
        disk.set_free(0);
        assert_eq!(disk.room_for_entries(), 0);
    }
}
