//! Statistics of the store's workers, for the monitor. *On threads that may block.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the lock is held for some nanoseconds, a few times per commit batch"
)]

use super::faults::StoreFaults;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use trunkline_base::clock::Now;
use trunkline_base::histogram::Histogram;
use trunkline_log::StreamDirectory;

/// Shared by the workers and the monitor.
#[derive(Debug, Default)]
pub struct StoreStats {
    counted: Mutex<Figures>,
    pub faults: StoreFaults,
    unreadable: Mutex<Unreadable>,
}

/// The streams whose last read failed, keyed by number, with the time of the failure.
type Unreadable = BTreeMap<u64, (Arc<StreamDirectory>, Instant)>;

/// How long a failed read is remembered. A waiting consumer retries much sooner.
const FAILED_READ_KEPT: Duration = Duration::from_secs(5);

/// A write plus fsync that takes this long counts as a disk stall.
pub const FLUSH_STALL: Duration = Duration::from_secs(1);

/// Totals since startup, except for `waiting_bytes` and `longest_commit_batch`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    /// The time taken to write and fsync a stream's changes.
    pub commit_batches: Histogram,
    /// The longest commit batch since the last [`StoreStats::take_longest_commit_batch`].
    pub longest_commit_batch: Duration,
    /// A histogram of commit batch sizes, with the bounds in [`COMMIT_BATCH_STEPS`] and an overflow
    /// bucket.
    pub commit_batch_sizes: [u64; COMMIT_BATCH_STEPS.len() + 1],
    pub commit_batch_bytes: u64,
    /// Bytes that streams have submitted to the workers and that are not yet durable.
    pub waiting_bytes: u64,
    /// Reads of messages that were not in memory.
    pub reads: u64,
    pub read_bytes: u64,
    /// Bytes copied to reclaim the space of removed messages.
    pub copied_bytes: u64,
    /// Operations that the file system rejected.
    pub failures: u64,
    /// The current total size of all WAL files.
    pub wal_file_bytes: u64,
    /// Bytes of entries that WALs rewrote to free a file.
    pub wal_rewritten_bytes: u64,
    /// Commit batches that completed as soon as they were in a WAL.
    pub wal_commit_batches: u64,
}

/// The upper bounds of the size buckets.
pub const COMMIT_BATCH_STEPS: [u64; 8] = [
    1 << 10,
    4 << 10,
    16 << 10,
    64 << 10,
    256 << 10,
    1 << 20,
    4 << 20,
    16 << 20,
];

/// The purpose of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    CommitBatch,
    Read,
    Copy,
    Other,
}

impl StoreStats {
    pub fn get(&self) -> Figures {
        self.with(|figures| *figures)
    }

    pub fn take_longest_commit_batch(&self) -> Duration {
        self.with(|figures| std::mem::take(&mut figures.longest_commit_batch))
    }

    fn with<T>(&self, use_them: impl FnOnce(&mut Figures) -> T) -> T {
        use_them(&mut self.counted.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a stream whose last read failed recently.
    pub fn unreadable_stream(&self) -> Option<Arc<StreamDirectory>> {
        let mut unreadable = self.unreadable();
        unreadable.retain(|_, (_, failed)| failed.elapsed() < FAILED_READ_KEPT);
        unreadable
            .values()
            .next()
            .map(|(stream, _)| Arc::clone(stream))
    }

    /// Records the result of a stream's read.
    pub(super) fn note_read(&self, stream: Arc<StreamDirectory>, has_failed: bool) {
        if has_failed {
            self.unreadable()
                .insert(stream.number, (stream, Instant::now()))
        } else {
            self.unreadable().remove(&stream.number)
        };
    }

    fn unreadable(&self) -> MutexGuard<'_, Unreadable> {
        self.unreadable
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a commit batch is queued for a thread.
    pub(super) fn waits(&self, bytes: u64) {
        self.with(|figures| figures.waiting_bytes += bytes);
    }

    /// Adds the difference between one WAL's `old` and `new` metrics to the totals.
    pub(super) fn recount_wal(&self, old: &trunkline_wal::Figures, new: &trunkline_wal::Figures) {
        self.with(|figures| {
            figures.wal_file_bytes = figures.wal_file_bytes + new.file_bytes - old.file_bytes;
            figures.wal_rewritten_bytes += new.rewritten_bytes - old.rewritten_bytes;
            figures.wal_commit_batches += new.commit_batches - old.commit_batches;
        });
    }

    pub(super) fn count_failure(&self) {
        self.with(|figures| figures.failures += 1);
    }

    /// Records a completed job.
    pub(super) fn count_done(&self, kind: Kind, bytes: u64, took: Duration) {
        self.with(|figures| match kind {
            Kind::CommitBatch => {
                let larger = COMMIT_BATCH_STEPS
                    .iter()
                    .take_while(|step| bytes > **step)
                    .count();
                figures.commit_batch_sizes[larger] += 1;
                figures.commit_batch_bytes += bytes;
                figures.waiting_bytes -= bytes;
                figures.longest_commit_batch = figures.longest_commit_batch.max(took);
                // The histogram takes a start and an end time.
                figures
                    .commit_batches
                    .record(Now::ZERO, Now::ZERO.after(took));
            }
            Kind::Read => {
                figures.reads += 1;
                figures.read_bytes += bytes;
            }
            Kind::Copy => figures.copied_bytes += bytes,
            Kind::Other => {}
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_batch_is_in_one_class() {
        let figures = StoreStats::default();
        for (bytes, class) in [(1, 0), (1024, 0), (1025, 1), (16 << 20, 7), (17 << 20, 8)] {
            let before = figures.get();
            figures.waits(bytes);
            assert_eq!(figures.get().waiting_bytes, bytes);
            figures.count_done(Kind::CommitBatch, bytes, Duration::from_millis(1));
            let after = figures.get();
            assert_eq!(
                after.commit_batch_sizes[class],
                before.commit_batch_sizes[class] + 1
            );
            assert_eq!(after.waiting_bytes, 0);
        }
        assert_eq!(figures.get().commit_batches.sum(), Duration::from_millis(5));
    }
}
