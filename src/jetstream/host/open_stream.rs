//! An open stream, as seen by its host (the part that runs an account's streams on one shard): when
//! it runs, when its log is written, and its resource usage. *Hot path.*

use crate::consumer::{Interest, Moment};
use crate::host::late_flush::{self, QuiescentFlushes};
use crate::room::Claim;
use crate::stream::{Quota, Rest, Stream};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{FileError, FileOp};

/// A stream, with the host's bookkeeping for it.
#[derive(Debug)]
pub(super) struct OpenStream {
    pub(super) stream: Stream,
    /// When to write the changes that no client is waiting for.
    flush_at: Now,
    /// `flush_at` has passed, or there is another reason to write.
    is_flush_due: bool,
    quiescent_flushes: QuiescentFlushes,
    /// When the log retries failed operations.
    retry_at: Now,
    /// When to check whether the replies that a disk error is blocking should fail, and that error.
    review: Option<(Now, FileError)>,
    /// Since when a change that affects many messages, such as a purge, has kept the log from
    /// starting a commit batch (a group commit).
    held_back_since: Now,
    pub(super) counted: Counted,
    /// In a cluster: the stream's claim on the servers' free space.
    pub(super) claim: Option<Box<Claim>>,
    /// The bytes that the host has accounted to its cache for this stream.
    pub(super) cached: u64,
}

/// Changes that no client is waiting for, mainly consumer progress, are written after this time.
const FLUSH_AFTER: Duration = Duration::from_millis(100);

/// Once commit batches have been held back for this long, consumers are paused too. Otherwise their
/// acks could keep starting changes that affect many messages, and no publisher would get an
/// acknowledgement.
const HELD_BACK_MAX: Duration = Duration::from_millis(250);

/// How long a log waits after an I/O error before it retries.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// While reads are failing, work that is due and needs a read is retried after this time.
const LOOK_AFTER: Duration = Duration::from_millis(20);

/// The bytes that a host has accounted for one open stream.
#[derive(Debug, Default)]
pub(super) struct Counted {
    pub(super) bytes: u64,
    /// The bytes that are waiting to be written.
    pub(super) unwritten: u64,
    pub(super) in_batches: u64,
    pub(super) in_index: u64,
    /// The memory of the stream itself and its consumers.
    pub(super) in_assets: u64,
}

impl OpenStream {
    pub(super) fn new(stream: Stream) -> OpenStream {
        OpenStream {
            stream,
            flush_at: Now::NEVER,
            is_flush_due: false,
            quiescent_flushes: QuiescentFlushes::NONE,
            retry_at: Now::NEVER,
            review: None,
            held_back_since: Now::NEVER,
            counted: Counted::default(),
            claim: None,
            cached: 0,
        }
    }

    /// Runs one slice of work. Returns whether more work can be done now.
    pub(super) fn run(&mut self, room: &Quota, time: Moment, clients: &mut dyn Interest) -> bool {
        if let Some((_, obstacle)) = self.review.take_if(|(at, _)| *at <= time.now) {
            self.stream.review_replies(obstacle);
        }
        if self.flush_at <= time.now {
            self.flush_soon();
        }
        if self.retry_at <= time.now {
            self.retry_at = Now::NEVER;
            self.stream.log_mut().retry();
        }
        self.stream.fit_segments(room);
        let has_renewed = self.stream.renew_outdated_state();
        let has_more = self.stream.run(room, time) == Rest::More;
        self.held_back_since = if self.stream.has_change_in_progress() {
            self.held_back_since.min(time.now)
        } else {
            Now::NEVER
        };
        if self.held_back_since.after(HELD_BACK_MAX) <= time.now {
            return has_renewed || has_more || self.stream.can_continue_change();
        }
        let consumers_have_more =
            self.stream.dispatcher().run_consumers(time, clients) == Rest::More;
        has_renewed || has_more || consumers_have_more || self.stream.can_continue_change()
    }

    /// Returns an alert for the operator if reads have found new corruption.
    pub(super) fn next_trouble(&mut self) -> Option<String> {
        let (first, last) = self
            .stream
            .log_mut()
            .upkeep()
            .take_new_damage()?
            .into_inner();
        // A replica tries to repair the messages first.
        if !self.stream.log().is_replicated() {
            self.stream.list_damage();
        }
        let name = &self.stream.config().name;
        Some(format!(
            "Stream {name:?} has damaged messages, the first at {first} and the last at {last}"
        ))
    }

    /// The next time at which the stream has work, unless an event arrives first.
    pub(super) fn next_time(&self, time: Moment) -> Now {
        let stream = self
            .stream
            .next_time()
            .map_or(Now::NEVER, |date| time.when(date));
        let consumers = if self.stream.is_active() {
            self.stream.consumers().next_time()
        } else {
            Now::NEVER
        };
        let log = self.flush_at.min(self.retry_at);
        let earliest = if self.stream.log().files().has_failed_reads() {
            time.now.after(LOOK_AFTER)
        } else {
            Now::ZERO
        };
        let log = log
            .min(self.review.map_or(Now::NEVER, |(at, _)| at))
            .min(self.stream.feeds_next_time())
            .min(self.stream.transfers_next_time())
            .min((self.stream.service()).map_or(Now::NEVER, |it| it.next_time(time)));
        // While reads are failing, `earliest` keeps the stream and its consumers from retrying in a
        // busy loop.
        stream.min(consumers).max(earliest).min(log)
    }

    /// Cancels the flush timer. [`OpenStream::take_file_ops`] may set it again.
    pub(super) fn forget_flush(&mut self) {
        self.flush_at = Now::NEVER;
    }

    /// Makes the next [`OpenStream::take_orders`] write all changes.
    pub(super) fn flush_soon(&mut self) {
        self.flush_at = Now::NEVER;
        self.is_flush_due = true;
    }

    /// Flushes because this replica's group has quiesced, subject to a rate limit.
    pub(super) fn flush_on_quiesce(&mut self, now: Now) {
        if self.flush_at < Now::NEVER
            && !self.stream.log().files().has_batch_in_flight()
            && self.quiescent_flushes.take(now)
        {
            self.flush_soon();
        }
    }

    /// Collects the file operations that are due. Returns when the stream must run again for the
    /// remaining ones. `now` is [`Now::NEVER`] during shutdown. `is_delayed` means that the commit
    /// is being delayed so that more clients can share its fsync.
    pub(super) fn take_orders(
        &mut self,
        now: Now,
        is_delayed: bool,
        orders: &mut Vec<FileOp>,
    ) -> Option<Now> {
        if now == Now::NEVER {
            self.stream.finish_changes();
            self.stream.save_positions();
            self.stream.log_mut().upkeep().mark_end();
        }
        self.stream.save_positions();
        let stream = &self.stream;
        let frees_full_disk = stream.is_disk_full() && stream.log().files().has_empty_files();
        // A replica's responses wait for its Raft log, not for these files.
        let (is_awaited, flush_after) = if stream.log().is_replicated() {
            (
                stream.has_full_commit_batch() || stream.crowds_memory(),
                late_flush::age_max(stream),
            )
        } else {
            (stream.awaits_log(), FLUSH_AFTER)
        };
        let is_due = std::mem::take(&mut self.is_flush_due)
            || is_awaited
            || self.flush_at <= now
            || frees_full_disk;
        let has_change_in_progress = stream.has_change_in_progress();
        let log = self.stream.log_mut();
        log.hold_back_commit_batches(has_change_in_progress || is_delayed && !log.is_replicated());
        let end = log.changed();
        if is_due && log.written() < end {
            log.flush();
        }
        log.take_orders(orders);
        if is_due && log.changed() > end {
            // Removing a file needs another commit batch.
            log.flush();
            log.take_orders(orders);
        }
        self.stream.take_checkpoint(orders);
        let log = self.stream.log_mut();
        let mut later = Now::NEVER;
        if is_due || log.written() == log.changed() {
            self.flush_at = Now::NEVER;
        } else if now.after(flush_after) < self.flush_at {
            self.flush_at = now.after(flush_after);
            later = self.flush_at;
        }
        if self.retry_at == Now::NEVER && log.wants_retry() {
            self.retry_at = now.after(RETRY_AFTER);
            later = later.min(self.retry_at);
        }
        if self.review.is_none()
            && let Some(obstacle) = self.stream.obstacle_of_replies()
        {
            let at = now.after(RETRY_AFTER);
            self.review = Some((at, obstacle));
            later = later.min(at);
        }
        (later < Now::NEVER).then_some(later)
    }
}
