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
use trunkline_base::clock::MonoTime;
use trunkline_base::histogram::Histogram;
use trunkline_log::StreamDirectory;

/// Shared by the workers and the monitor.
#[derive(Debug, Default)]
pub struct StoreStats {
    metrics: Mutex<StoreMetrics>,
    pub faults: StoreFaults,
    unreadable: Mutex<UnreadableStreams>,
}

/// The streams whose last read failed, keyed by number, with the time of the failure.
type UnreadableStreams = BTreeMap<u64, (Arc<StreamDirectory>, Instant)>;

/// How long a failed read is remembered. A waiting consumer retries much sooner.
const FAILED_READ_TTL: Duration = Duration::from_secs(5);

/// A write plus fsync that takes this long counts as a disk stall.
pub const STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// Totals since startup, except for `waiting_bytes` and `longest_commit_batch`.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreMetrics {
    /// The time taken to write and fsync a stream's changes.
    pub commit_batches: Histogram,
    /// The longest commit batch since the last [`StoreStats::take_longest_commit_batch`].
    pub longest_commit_batch: Duration,
    /// A histogram of commit batch sizes, with the bounds in [`COMMIT_BATCH_BUCKETS`] and an
    /// overflow bucket.
    pub commit_batch_sizes: [u64; COMMIT_BATCH_BUCKETS.len() + 1],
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
pub const COMMIT_BATCH_BUCKETS: [u64; 8] = [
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
pub(super) enum JobKind {
    CommitBatch,
    Read,
    Copy,
    Other,
}

impl StoreStats {
    pub fn snapshot(&self) -> StoreMetrics {
        self.with_metrics(|metrics| *metrics)
    }

    pub fn take_longest_commit_batch(&self) -> Duration {
        self.with_metrics(|metrics| std::mem::take(&mut metrics.longest_commit_batch))
    }

    fn with_metrics<T>(&self, f: impl FnOnce(&mut StoreMetrics) -> T) -> T {
        f(&mut self.metrics.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a stream whose last read failed recently.
    pub fn unreadable_stream(&self) -> Option<Arc<StreamDirectory>> {
        let mut unreadable = self.unreadable();
        unreadable.retain(|_, (_, failed_at)| failed_at.elapsed() < FAILED_READ_TTL);
        unreadable
            .values()
            .next()
            .map(|(stream, _)| Arc::clone(stream))
    }

    /// Records the result of a stream's read.
    pub(super) fn record_read(&self, stream: Arc<StreamDirectory>, has_failed: bool) {
        if has_failed {
            self.unreadable()
                .insert(stream.number, (stream, Instant::now()))
        } else {
            self.unreadable().remove(&stream.number)
        };
    }

    fn unreadable(&self) -> MutexGuard<'_, UnreadableStreams> {
        self.unreadable
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a commit batch is queued for a thread.
    pub(super) fn record_queued(&self, bytes: u64) {
        self.with_metrics(|metrics| metrics.waiting_bytes += bytes);
    }

    /// Adds the difference between one WAL's `old` and `new` metrics to the totals.
    pub(super) fn update_wal(
        &self,
        old: &trunkline_wal::WalMetrics,
        new: &trunkline_wal::WalMetrics,
    ) {
        self.with_metrics(|metrics| {
            metrics.wal_file_bytes = metrics.wal_file_bytes + new.file_bytes - old.file_bytes;
            metrics.wal_rewritten_bytes += new.rewritten_bytes - old.rewritten_bytes;
            metrics.wal_commit_batches += new.commit_batches - old.commit_batches;
        });
    }

    pub(super) fn count_failure(&self) {
        self.with_metrics(|metrics| metrics.failures += 1);
    }

    /// Records a completed job.
    pub(super) fn record_done(&self, kind: JobKind, bytes: u64, elapsed: Duration) {
        self.with_metrics(|metrics| match kind {
            JobKind::CommitBatch => {
                let bucket = COMMIT_BATCH_BUCKETS
                    .iter()
                    .take_while(|bound| bytes > **bound)
                    .count();
                metrics.commit_batch_sizes[bucket] += 1;
                metrics.commit_batch_bytes += bytes;
                metrics.waiting_bytes -= bytes;
                metrics.longest_commit_batch = metrics.longest_commit_batch.max(elapsed);
                // The histogram takes a start and an end time.
                metrics
                    .commit_batches
                    .record(MonoTime::ZERO, MonoTime::ZERO.after(elapsed));
            }
            JobKind::Read => {
                metrics.reads += 1;
                metrics.read_bytes += bytes;
            }
            JobKind::Copy => metrics.copied_bytes += bytes,
            JobKind::Other => {}
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_batch_is_in_one_class() {
        let metrics = StoreStats::default();
        for (bytes, class) in [(1, 0), (1024, 0), (1025, 1), (16 << 20, 7), (17 << 20, 8)] {
            let before = metrics.snapshot();
            metrics.record_queued(bytes);
            assert_eq!(metrics.snapshot().waiting_bytes, bytes);
            metrics.record_done(JobKind::CommitBatch, bytes, Duration::from_millis(1));
            let after = metrics.snapshot();
            assert_eq!(
                after.commit_batch_sizes[class],
                before.commit_batch_sizes[class] + 1
            );
            assert_eq!(after.waiting_bytes, 0);
        }
        assert_eq!(
            metrics.snapshot().commit_batches.sum(),
            Duration::from_millis(5)
        );
    }
}
