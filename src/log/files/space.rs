//! The disk space available for new messages. *Hot path*, but rarely written.
//!
//! The I/O threads publish the free space, and the shards publish how much they have accepted but
//! not yet written. A message is rejected unless it fits in the difference, so batches never hit a
//! full disk and no publisher waits for space.
//!
//! A replica's message temporarily needs space twice, because the write-ahead log (WAL) releases it
//! only once it is in its segment. If the WAL used up the space that those segments need, it could
//! never shrink.
//!
//! Each fsync adds a commit record of 44 bytes. A stream that removes only its oldest messages uses
//! about 1.03 times its reported bytes plus one segment, or 1.3 times for 128-byte messages that
//! are fsynced separately.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Shared by all shards and I/O threads.
#[derive(Debug)]
pub struct DiskSpace {
    free: AtomicU64,
    /// Bytes of WAL files that will be removed once their entries are in segments.
    wal_surplus: AtomicU64,
    /// Bytes waiting to be written, across all logs.
    pending_bytes: AtomicU64,
    /// The memory limit for `pending_bytes`.
    pending_bytes_max: AtomicU64,
    batches: BatchCounts,
}

/// The batches that were submitted to the disk. Each commit writes these, so they do not share a
/// cache line with the fields that all shards read for every message.
#[derive(Debug, Default)]
#[repr(align(128))]
struct BatchCounts {
    started: AtomicU64,
    completed: AtomicU64,
}

impl Default for DiskSpace {
    fn default() -> DiskSpace {
        DiskSpace {
            free: AtomicU64::new(u64::MAX),
            wal_surplus: AtomicU64::new(0),
            pending_bytes: AtomicU64::new(0),
            pending_bytes_max: AtomicU64::new(u64::MAX),
            batches: BatchCounts::default(),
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
    pub fn available(&self) -> u64 {
        let pending_bytes = self.pending_bytes.load(Relaxed);
        self.free.load(Relaxed).saturating_sub(pending_bytes)
    }

    /// The additional bytes that replicas may have in flight to their segments.
    ///
    /// Including its spare file and the unused ends of its files, a WAL takes up to three bytes per
    /// two bytes of Raft entries. The segments take another two, so entries get two fifths of the
    /// space. The segments must also fit into the space that is free before any WAL file is
    /// removed. A quarter of that is kept as a margin, because segments grow in steps.
    #[inline]
    pub fn available_for_entries(&self) -> u64 {
        let free = self.free.load(Relaxed);
        let total = free.saturating_add(self.wal_surplus.load(Relaxed));
        let segment_budget = (total / 5 * 2).min(free - free / 4);
        segment_budget.saturating_sub(self.pending_bytes.load(Relaxed))
    }

    /// Updates one WAL's surplus from `old` to `new` bytes.
    pub fn update_wal_surplus(&self, old: u64, new: u64) {
        if old != new {
            self.wal_surplus.fetch_add(new.wrapping_sub(old), Relaxed);
        }
    }

    pub fn begin_commit_batch(&self) {
        self.batches.started.fetch_add(1, Relaxed);
    }

    pub fn end_commit_batch(&self) {
        self.batches.completed.fetch_add(1, Relaxed);
    }

    /// A counter that advances with each completed batch, or `None` if no batch is in flight.
    pub fn progress(&self) -> Option<u64> {
        let completed = self.batches.completed.load(Relaxed);
        (self.batches.started.load(Relaxed) > completed).then_some(completed)
    }

    pub fn set_pending_bytes_max(&self, bytes: u64) {
        self.pending_bytes_max.store(bytes, Relaxed);
    }

    pub fn pending_bytes_max(&self) -> u64 {
        self.pending_bytes_max.load(Relaxed)
    }

    /// Bytes waiting to be written, across all logs.
    #[inline]
    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes.load(Relaxed)
    }

    /// Updates one log's pending bytes from `old` to `new`.
    pub fn update_pending_bytes(&self, old: u64, new: u64) {
        self.pending_bytes.fetch_add(new.wrapping_sub(old), Relaxed);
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
        assert_eq!(disk.available_for_entries(), 40 * MB);
        disk.update_pending_bytes(0, 20 * MB);
        assert_eq!(disk.available_for_entries(), 20 * MB);
        disk.set_free(70 * MB);
        disk.update_wal_surplus(0, 30 * MB);
        assert_eq!(disk.available_for_entries(), 20 * MB);
    }

    #[test]
    fn segments_never_count_on_the_space_of_a_wal() {
        let disk = DiskSpace::default();
        disk.update_wal_surplus(0, 96 * MB);
        disk.set_free(4 * MB);
        assert_eq!(disk.available_for_entries(), 3 * MB);
        disk.set_free(0);
        assert_eq!(disk.available_for_entries(), 0);
    }
}
