//! An open stream, as seen by its host (the part that runs an account's streams on one shard): when
//! it runs, when its log is written, and its resource usage. *Hot path.*

use crate::consumer::{Interest, Moment};
use crate::free_space::SpaceClaim;
use crate::host::late_flush::{self, FlushRateLimiter};
use crate::stream::{Quota, SliceStatus, Stream};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{FileError, FileOp};

/// A stream, with the host's bookkeeping for it.
#[derive(Debug)]
pub(super) struct OpenStream {
    pub(super) stream: Stream,
    /// When to write the changes that no client is waiting for.
    flush_at: MonoTime,
    /// `flush_at` has passed, or there is another reason to write.
    is_flush_due: bool,
    quiescent_flushes: FlushRateLimiter,
    /// When the log retries failed operations.
    retry_at: MonoTime,
    /// When to check whether the replies that a disk error is blocking should fail, and that error.
    reply_review: Option<(MonoTime, FileError)>,
    /// Since when a change that affects many messages, such as a purge, has kept the log from
    /// starting a commit batch (a group commit).
    commits_blocked_since: MonoTime,
    pub(super) accounted: AccountedBytes,
    /// In a cluster: the stream's claim on the servers' free space.
    pub(super) claim: Option<Box<SpaceClaim>>,
    /// The bytes that the host has accounted to its cache for this stream.
    pub(super) cached_bytes: u64,
}

/// Changes that no client is waiting for, mainly consumer progress, are written after this time.
const FLUSH_DELAY: Duration = Duration::from_millis(100);

/// Once commit batches have been held back for this long, consumers are paused too. Otherwise their
/// acks could keep starting changes that affect many messages, and no publisher would get an
/// acknowledgement.
const MAX_COMMIT_HOLD: Duration = Duration::from_millis(250);

/// How long a log waits after an I/O error before it retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// While reads are failing, work that is due and needs a read is retried after this time.
const READ_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The bytes that a host has accounted for one open stream.
#[derive(Debug, Default)]
pub(super) struct AccountedBytes {
    pub(super) bytes: u64,
    /// The bytes that are waiting to be written.
    pub(super) unwritten_bytes: u64,
    pub(super) batch_bytes: u64,
    pub(super) index_bytes: u64,
    /// The memory of the stream itself and its consumers.
    pub(super) asset_bytes: u64,
}

impl OpenStream {
    pub(super) fn new(stream: Stream) -> OpenStream {
        OpenStream {
            stream,
            flush_at: MonoTime::NEVER,
            is_flush_due: false,
            quiescent_flushes: FlushRateLimiter::FULL,
            retry_at: MonoTime::NEVER,
            reply_review: None,
            commits_blocked_since: MonoTime::NEVER,
            accounted: AccountedBytes::default(),
            claim: None,
            cached_bytes: 0,
        }
    }

    /// Runs one slice of work. Returns whether more work can be done now.
    pub(super) fn run(&mut self, quota: &Quota, time: Moment, clients: &mut dyn Interest) -> bool {
        if let Some((_, error)) = self.reply_review.take_if(|(at, _)| *at <= time.now) {
            self.stream.fail_stalled_replies(error);
        }
        if self.flush_at <= time.now {
            self.flush_soon();
        }
        if self.retry_at <= time.now {
            self.retry_at = MonoTime::NEVER;
            self.stream.log_mut().retry();
        }

        self.stream.update_segment_sizing(quota);
        let did_renew_state = self.stream.renew_outdated_state();
        let has_more = self.stream.run(quota, time) == SliceStatus::More;

        // Consumers are paused while a change has blocked commits for too long.
        self.commits_blocked_since = if self.stream.has_change_in_progress() {
            self.commits_blocked_since.min(time.now)
        } else {
            MonoTime::NEVER
        };
        let consumers_have_more = self.commits_blocked_since.after(MAX_COMMIT_HOLD) > time.now
            && self.stream.dispatcher().run_consumers(time, clients) == SliceStatus::More;
        did_renew_state || has_more || consumers_have_more || self.stream.can_continue_change()
    }

    /// Returns an alert for the operator if reads have found new corruption.
    pub(super) fn poll_alert(&mut self) -> Option<String> {
        let (first, last) = self
            .stream
            .log_mut()
            .maintenance()
            .take_new_damage()?
            .into_inner();
        // A replica tries to repair the messages first.
        if !self.stream.log().is_replicated() {
            self.stream.record_damage();
        }
        let name = &self.stream.config().name;
        Some(format!(
            "Stream {name:?} has damaged messages, the first at {first} and the last at {last}"
        ))
    }

    /// The next time at which the stream has work, unless an event arrives first.
    pub(super) fn next_deadline(&self, time: Moment) -> MonoTime {
        let stream_deadline = self
            .stream
            .next_deadline()
            .map_or(MonoTime::NEVER, |wall_ns| time.to_monotonic(wall_ns));
        let consumer_deadline = if self.stream.is_active() {
            self.stream.consumers().next_deadline()
        } else {
            MonoTime::NEVER
        };

        let earliest = if self.stream.log().files().has_failed_reads() {
            time.now.after(READ_RETRY_DELAY)
        } else {
            MonoTime::ZERO
        };
        let other_deadline = self
            .flush_at
            .min(self.retry_at)
            .min(self.reply_review.map_or(MonoTime::NEVER, |(at, _)| at))
            .min(self.stream.feeds_deadline())
            .min(self.stream.transfers_deadline())
            .min(
                (self.stream.service())
                    .map_or(MonoTime::NEVER, |service| service.next_deadline(time)),
            );

        // While reads are failing, `earliest` keeps the stream and its consumers from retrying in a
        // busy loop.
        stream_deadline
            .min(consumer_deadline)
            .max(earliest)
            .min(other_deadline)
    }

    /// Cancels the flush timer. [`OpenStream::take_file_ops`] may set it again.
    pub(super) fn cancel_flush_timer(&mut self) {
        self.flush_at = MonoTime::NEVER;
    }

    /// Makes the next [`OpenStream::take_file_ops`] write all changes.
    pub(super) fn flush_soon(&mut self) {
        self.flush_at = MonoTime::NEVER;
        self.is_flush_due = true;
    }

    /// Flushes because this replica's group has quiesced, subject to a rate limit.
    pub(super) fn flush_on_quiesce(&mut self, now: MonoTime) {
        if self.flush_at < MonoTime::NEVER
            && !self.stream.log().files().has_batch_in_flight()
            && self.quiescent_flushes.try_acquire(now)
        {
            self.flush_soon();
        }
    }

    /// Collects the file operations that are due. Returns when the stream must run again for the
    /// remaining ones. `now` is [`MonoTime::NEVER`] during shutdown. `is_delayed` means that the
    /// commit is being delayed so that more clients can share its fsync.
    pub(super) fn take_file_ops(
        &mut self,
        now: MonoTime,
        is_delayed: bool,
        ops: &mut Vec<FileOp>,
    ) -> Option<MonoTime> {
        if now == MonoTime::NEVER {
            self.stream.finish_changes();
            self.stream.save_pending_state();
            self.stream.log_mut().maintenance().request_end_mark();
        }
        self.stream.save_pending_state();

        // Decide whether the changes must be written now.
        let stream = &self.stream;
        let frees_full_disk = stream.is_disk_full() && stream.log().files().has_empty_files();
        // A replica's responses wait for its Raft log, not for these files.
        let (is_awaited, flush_delay) = if stream.log().is_replicated() {
            (
                stream.has_full_commit_batch() || stream.causes_memory_pressure(),
                late_flush::max_flush_delay(stream),
            )
        } else {
            (stream.awaits_log(), FLUSH_DELAY)
        };
        let is_due = std::mem::take(&mut self.is_flush_due)
            || is_awaited
            || self.flush_at <= now
            || frees_full_disk;

        let has_change_in_progress = stream.has_change_in_progress();
        let log = self.stream.log_mut();
        log.pause_commit_batches(has_change_in_progress || is_delayed && !log.is_replicated());
        let end = log.local_end();
        if is_due && log.local_durable() < end {
            log.flush();
        }
        log.take_requests(ops);
        if is_due && log.local_end() > end {
            // Removing a file needs another commit batch.
            log.flush();
            log.take_requests(ops);
        }
        self.stream.continue_checkpoint(ops);

        // Set the timers for the remaining changes, and for failed operations.
        let log = self.stream.log_mut();
        let mut wake_at = MonoTime::NEVER;
        if is_due || log.local_durable() == log.local_end() {
            self.flush_at = MonoTime::NEVER;
        } else if now.after(flush_delay) < self.flush_at {
            self.flush_at = now.after(flush_delay);
            wake_at = self.flush_at;
        }
        if self.retry_at == MonoTime::NEVER && log.needs_retry() {
            self.retry_at = now.after(RETRY_DELAY);
            wake_at = wake_at.min(self.retry_at);
        }
        if self.reply_review.is_none()
            && let Some(error) = self.stream.reply_blocking_error()
        {
            let at = now.after(RETRY_DELAY);
            self.reply_review = Some((at, error));
            wake_at = wake_at.min(at);
        }
        (wake_at < MonoTime::NEVER).then_some(wake_at)
    }
}
