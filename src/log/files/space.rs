//! The space that the disk has left for new messages. *Hot path*, but seldom written.
//!
//! The threads that work on files say what is free. Hosts say what they have taken in and not
//! written yet. A message is refused unless the difference has room for it, so a batch does not
//! meet a full disk, and no publisher waits for space.
//!
//! A replica's message needs space twice for a while: the write-ahead log (WAL) lets go of it only
//! when its segment has it. A WAL that had taken the space of those segments would never shrink.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Shared by all hosts and the threads that work on files.
#[derive(Debug)]
pub struct DiskSpace {
    free: AtomicU64,
    /// Bytes of WAL files that are removed when segments have their entries.
    wal_surplus: AtomicU64,
    /// Bytes of all logs that wait to be written.
    waiting: AtomicU64,
    /// The memory that they may take.
    waiting_max: AtomicU64,
    /// How many batches the disk was given, and how many of them have ended.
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
    /// Says what new messages may take. 0: the disk is full, and what is left of it is for changes
    /// that free space.
    pub fn set_free(&self, bytes: u64) {
        // Shards read it for each message.
        if self.free.load(Relaxed) != bytes {
            self.free.store(bytes, Relaxed);
        }
    }

    pub fn is_full(&self) -> bool {
        self.free.load(Relaxed) == 0
    }

    /// What is left when all that waits is written.
    #[inline]
    pub fn room(&self) -> u64 {
        let waiting = self.waiting.load(Relaxed);
        self.free.load(Relaxed).saturating_sub(waiting)
    }

    /// The further bytes that replicas may have on their way to segments at one time.
    ///
    /// With its spare and the unused ends of its files, a WAL takes up to three bytes for two of
    /// entries, so these get two fifths of the space. Their segments must also fit before any file
    /// of a WAL is gone, with a margin, because they grow in steps.
    #[inline]
    pub fn room_for_entries(&self) -> u64 {
        let free = self.free.load(Relaxed);
        let shared = free.saturating_add(self.wal_surplus.load(Relaxed));
        let of_segments = (shared / 5 * 2).min(free - free / 4);
        of_segments.saturating_sub(self.waiting.load(Relaxed))
    }

    /// A WAL that had a surplus of `before` bytes has one of `now` bytes.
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

    /// A number that changes with each batch that ends, or `None` if the disk has none to write.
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

    /// Bytes that wait in all logs.
    #[inline]
    pub fn waiting(&self) -> u64 {
        self.waiting.load(Relaxed)
    }

    /// A log in which `before` bytes waited has `now` bytes waiting.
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
