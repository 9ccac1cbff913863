//! The write-behind, through which all file operations of a shard pass. *Hot path.*
//!
//! While the shard is busy with small commit batches (appends to a stream's segment file), a batch
//! that continues its stream's last successful one is *deferred*: it is complete once the WAL has
//! it, and reaches its segment later.
//!
//! With `durability: written`, a larger batch (a *burst*) goes directly to its segment, and is
//! acknowledged as soon as it is in the page cache. Until its fsync, the stream is listed in
//! [`UnflushedStreams`] and has a mark in the early log, so that startup can tell that the batch
//! may have been lost.
//!
//! [`AckRoute`] lists all ways in which a commit batch reaches its acknowledgement.
//!
//! Gain: without this, `streams-500` reaches a quarter of its rate.
//!
//! Deferred batches reach their segments within about 5 s. A batch is fsynced in its segment
//! instead if `sync_interval` is set, if less than 128 MiB is free, or if the stream is on another
//! volume.

use crate::deferred_stream::{DeferredStream, Effects, WalView, WatchedOp};
use crate::early_log::EarlyLog;
use crate::format::{Batch, Key};
use crate::member_table::STREAM_ERASE_DELAY;
use crate::output_queue::OutputQueue;
use crate::outputs::Output;
use crate::stream_write_buffer::{commit_write, total_len};
use crate::unflushed::UnflushedStreams;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{FileError, FileOp, FileOpKind, FileResult, Ticket, WRITTEN_EARLY};

const BUSY_WINDOW: Duration = Duration::from_secs(10);
/// No commit batch is deferred while this many bytes are pending across all streams.
const TOTAL_PENDING_BYTES_MAX: u64 = 16 << 20;

/// When a small commit batch may count as complete before its segment has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deferral {
    /// Never, because the log belongs to a replica, or is not a stream's log.
    None,
    /// When the WAL has it.
    Flushed,
    /// When the early log has it.
    Written,
}

impl Deferral {
    /// Whether a commit batch is small enough to defer. Writing a larger one twice costs more than
    /// its own fsync.
    fn accepts(self, bytes: usize) -> bool {
        match self {
            Deferral::None => false,
            Deferral::Flushed => bytes <= 32 << 10,
            Deferral::Written => bytes <= 256 << 10,
        }
    }
}

/// How the commit batch of an unreplicated file stream reaches the point at which it may be
/// acknowledged. [`WriteBehind::choose_route`] is the only place that chooses.
///
/// | route | [`Deferral`] | batch | acknowledged after |
/// |---|---|---|---|
/// | `Wal` | `Flushed` | up to 32 KiB | the WAL's next durable write |
/// | `EarlyLog` | `Written` | up to 256 KiB | the early log's write to the page cache |
/// | `Burst` | `Written` | larger, or without an fsync | its segment's write to the page cache |
/// | `Segment` | any | any | its segment's fsync |
///
/// Two things that also decide when a client gets its ack are not routes. A memory stream has no
/// commit batches, so its changes count as durable at once (`Log::durable`). A host's commit delay
/// only postpones the start of a batch, which then takes one of these routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AckRoute {
    /// The batch shares a write of the WAL with other streams, and reaches its segment later
    /// (docs/decisions/0034). A `Written` batch takes this route until the early log is usable.
    Wal,
    /// Like `Wal`, and the batch is first copied to the early log (docs/decisions/0051). If the
    /// early log rejects it, it waits for the WAL after all.
    EarlyLog,
    /// The batch is written to its segment, and acknowledged before the fsync
    /// (docs/decisions/0063). If the disk has fallen behind by the end of that write, it waits for
    /// the fsync after all.
    Burst,
    /// The operations run as they are. This is the fallback for the other routes, and the route of
    /// everything else: a replica's batches, and operations that are not commit batches.
    Segment,
}

#[derive(Debug)]
pub(crate) struct WriteBehind<O> {
    /// The streams that have had a small or early commit batch while the shard was busy.
    streams: BTreeMap<u64, DeferredStream<O>>,
    pub(crate) unflushed: UnflushedStreams,
    /// Whether any large commit batch has arrived that may be acknowledged before its fsync.
    pub(crate) has_bursts: bool,
    /// Linked operations whose last one has not arrived yet.
    chain: Vec<FileOp>,
    /// The submitted operations whose results matter, each with its stream.
    watched: BTreeMap<(O, Ticket), (u64, WatchedOp)>,
    /// The streams that have data for the next batch.
    queue: VecDeque<u64>,
    /// The streams that are waiting for a batch or an erasure.
    waiting_streams: BTreeSet<u64>,
    /// When each stream writes its pending bytes to its segment.
    timers: BTreeSet<(MonoTime, u64)>,
    /// The number of small commit batches within [`BUSY_WINDOW`] at which the shard counts as busy.
    busy_threshold: Option<u32>,
    /// The number of small commit batches in the current window, and when that window started.
    small_batches: u32,
    window_started_at: MonoTime,
    busy_until: MonoTime,
    /// When an erasure is due, and when an erasure for deleted streams is due. The latter may be
    /// postponed.
    pub(crate) erase_at: MonoTime,
    pub(crate) erase_deleted_at: MonoTime,
    pub(crate) pending_bytes: u64,
    pub(crate) commit_batches: u64,
}

/// Whether `op` is the write of a commit batch.
fn is_batch_write(op: &FileOp) -> bool {
    op.is_append && matches!(op.kind, FileOpKind::Write { .. })
}

/// Whether `chain` appends a commit batch to an existing segment. A chain that creates its segment
/// does not count, because startup might not find that file.
fn appends_to_segment(chain: &[FileOp]) -> bool {
    chain.iter().any(is_batch_write)
        && !chain.iter().any(|op| matches!(op.kind, FileOpKind::Create))
}

impl<O: Copy + Ord> WriteBehind<O> {
    pub(crate) fn new(busy_threshold: Option<u32>) -> WriteBehind<O> {
        WriteBehind {
            streams: BTreeMap::new(),
            unflushed: UnflushedStreams::default(),
            has_bursts: false,
            chain: Vec::new(),
            watched: BTreeMap::new(),
            queue: VecDeque::new(),
            waiting_streams: BTreeSet::new(),
            timers: BTreeSet::new(),
            busy_threshold,
            small_batches: 0,
            window_started_at: MonoTime::ZERO,
            busy_until: MonoTime::ZERO,
            erase_at: MonoTime::NEVER,
            erase_deleted_at: MonoTime::NEVER,
            pending_bytes: 0,
            commit_batches: 0,
        }
    }

    pub(crate) fn is_busy(&self, now: MonoTime) -> bool {
        now < self.busy_until
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    fn queued(&self) -> impl Iterator<Item = &DeferredStream<O>> {
        self.queue
            .iter()
            .filter_map(|stream| self.streams.get(stream))
    }

    /// Whether the early log has everything that is waiting for a batch.
    pub(crate) fn can_delay_sync(&self) -> bool {
        self.queued().all(DeferredStream::can_delay_sync)
    }

    pub(crate) fn first_early_only(&self) -> Option<u64> {
        self.queued()
            .filter_map(|deferred| deferred.first_early_only)
            .min()
    }

    /// Whether no segment and no file operation depends on the WAL.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending_bytes == 0
            && self.waiting_streams.is_empty()
            && self.queue.is_empty()
            && self.unflushed.is_empty()
    }

    pub(crate) fn next_time(&self) -> MonoTime {
        self.timers.first().map_or(MonoTime::NEVER, |(at, _)| *at)
    }

    /// Counts a commit batch towards the threshold. With `written`, one makes the shard busy.
    fn count_small_batch(&mut self, deferral: Deferral, now: MonoTime) {
        if now.since(self.window_started_at) >= BUSY_WINDOW {
            self.small_batches = 0;
            self.window_started_at = now;
        }
        self.small_batches += 1;

        if let Some(threshold) = self.busy_threshold
            && (self.small_batches >= threshold || deferral == Deferral::Written)
        {
            self.small_batches = 0;
            self.window_started_at = now;
            self.busy_until = now.after(BUSY_WINDOW);
        }
    }

    /// Submits one file operation. Returns whether it affects the WAL.
    pub(crate) fn submit(
        &mut self,
        owner: O,
        request: FileOp,
        deferral: Deferral,
        mut early: Option<&mut EarlyLog>,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) -> bool {
        // Linked operations are handled together, when the last one arrives.
        let stream = request.directory.number;
        let is_linked = request.is_linked;
        self.chain.push(request);
        if is_linked {
            return false;
        }
        let mut chain = std::mem::take(&mut self.chain);

        let route = self.choose_route(&chain, deferral, early.as_deref_mut(), view);
        match route {
            AckRoute::Wal | AckRoute::EarlyLog => self.commit_batches += 1,
            AckRoute::Burst => {
                let write = chain.iter_mut().find(|op| is_batch_write(op));
                write.expect("a burst has a write").reports_early = true;
            }
            AckRoute::Segment => {}
        }

        // A tracked stream takes the chain, and either defers it or submits it when it may.
        let is_known = self.update_stream(stream, view, outputs, |deferred| {
            if chain[0].is_append {
                deferred.detaching = None;
            }
            if matches!(route, AckRoute::Burst | AckRoute::Segment) {
                return deferred.enqueue(owner, std::mem::take(&mut chain));
            }

            deferred.defer(owner, &chain, view);
            chain.clear();
            if route == AckRoute::EarlyLog
                && let Some(early) = early
            {
                deferred.write_early(early, view);
            }
        });

        // The operations of any other stream pass through.
        let forwarded = chain.drain(..).map(|request| Output::File(owner, request));
        outputs.outputs.extend(forwarded);
        self.chain = chain;
        is_known
    }

    /// Chooses the route of a complete chain of linked operations. A small batch or a burst also
    /// counts towards the shard being busy, and starts the tracking of its stream. `early` is
    /// `None` while the early log cannot be used.
    fn choose_route(
        &mut self,
        chain: &[FileOp],
        deferral: Deferral,
        early: Option<&mut EarlyLog>,
        view: &WalView,
    ) -> AckRoute {
        let directory = &chain[0].directory;
        let stream = directory.number;

        // A short write whose fsync also covers a burst does not count as small.
        let mut is_small = false;
        if let Some(write) = commit_write(chain) {
            let covered_bytes = self.unflushed.start_sync(stream);
            is_small = deferral.accepts(total_len(write.chunks) + covered_bytes);
        }
        let is_burst = !is_small && deferral == Deferral::Written && appends_to_segment(chain);
        if !is_small && !is_burst {
            return AckRoute::Segment;
        }

        // Only a busy shard takes the other routes. One batch with `Written` makes it busy.
        self.count_small_batch(deferral, view.now);
        if !self.is_busy(view.now) || view.is_stopping {
            return AckRoute::Segment;
        }
        let deferred = self
            .streams
            .entry(stream)
            .or_insert_with(|| DeferredStream::new(Arc::clone(directory)));

        if is_burst {
            self.has_bursts = true;
            return if self.may_ack_early(stream, early, view.now) {
                AckRoute::Burst
            } else {
                AckRoute::Segment
            };
        }

        let wal_has_capacity = view.can_defer && self.pending_bytes < TOTAL_PENDING_BYTES_MAX;
        if !wal_has_capacity || !deferred.can_defer(chain) {
            AckRoute::Segment
        } else if deferral == Deferral::Written && early.is_some() {
            AckRoute::EarlyLog
        } else {
            AckRoute::Wal
        }
    }

    fn may_ack_early(&self, stream: u64, early: Option<&mut EarlyLog>, now: MonoTime) -> bool {
        !self.unflushed.is_overdue(stream, now) && early.is_some_and(|log| log.admit(stream, now))
    }

    /// Applies `change` to a stream, lets the stream make progress, and records what it is waiting
    /// for. Returns whether the stream is known.
    fn update_stream(
        &mut self,
        stream: u64,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
        change: impl FnOnce(&mut DeferredStream<O>),
    ) -> bool {
        let Some(deferred) = self.streams.get_mut(&stream) else {
            return false;
        };
        let pending_before = deferred.tail.pending_bytes();
        let settle_at_before = deferred.settle_at;
        let was_waiting = deferred.is_waiting();

        change(deferred);
        let mut effects = Effects {
            outputs,
            watched: &mut self.watched,
            erase_at: &mut self.erase_at,
        };
        deferred.step(view, &mut effects);

        // Bring the total, the timer and the queue in line with the stream's new state.
        self.pending_bytes =
            self.pending_bytes + deferred.tail.pending_bytes() as u64 - pending_before as u64;
        if deferred.settle_at != settle_at_before {
            self.timers.remove(&(settle_at_before, stream));
            if deferred.settle_at != MonoTime::NEVER {
                self.timers.insert((deferred.settle_at, stream));
            }
        }
        if deferred.has_records() && !std::mem::replace(&mut deferred.is_queued, true) {
            self.queue.push_back(stream);
        }

        // A stream that moves or was removed is dropped once nothing depends on its state.
        let is_needed = deferred.has_held_requests() || self.unflushed.contains(stream);
        if deferred.is_waiting() && deferred.is_forgotten() && !is_needed {
            if view.erasures_started < deferred.clean_after {
                // Schedule the erasure of the stream's bytes from the WAL's files. For a stream
                // that moves, it must not be postponed, because the stream may erase a message on
                // its next shard.
                let at = match deferred.detaching {
                    Some(_) => &mut self.erase_at,
                    None => &mut self.erase_deleted_at,
                };
                *at = view.now.after(STREAM_ERASE_DELAY).min(*at);
            }
            if let Some(owner) = deferred.detaching {
                outputs.push(Output::Detached(owner, stream));
            }
            self.streams.remove(&stream);
            self.waiting_streams.remove(&stream);
        } else if deferred.is_waiting() {
            self.waiting_streams.insert(stream);
        } else if was_waiting {
            self.waiting_streams.remove(&stream);
        }
        true
    }

    /// Returns whether the result affects the WAL. A write's result is changed to [`WRITTEN_EARLY`]
    /// if its commit batch may be acknowledged.
    pub(crate) fn handle_file_result(
        &mut self,
        key: (O, Ticket),
        result: &mut FileResult,
        early: Option<&mut EarlyLog>,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) -> bool {
        let Some((stream, watched)) = self.watched.remove(&key) else {
            return false;
        };

        match (watched, &mut *result) {
            (WatchedOp::EarlyWrite { unsynced_bytes }, Ok(output)) => {
                if self.may_ack_early(stream, early, view.now) {
                    match unsynced_bytes {
                        Some(bytes) => self.unflushed.add_unsynced(stream, bytes, view.now),
                        None => self.unflushed.add_syncing(stream, view.now),
                    }
                    *output = WRITTEN_EARLY;
                }
            }
            (WatchedOp::Commit { .. }, result) => {
                let error = result.as_ref().err().copied();
                self.unflushed.finish_sync(stream, error);
            }
            (WatchedOp::Removal, Ok(_)) => self.unflushed.remove(stream),
            (WatchedOp::EarlyWrite { .. } | WatchedOp::Removal, Err(_)) => {}
        }

        let result = result.as_deref().map_err(|error| *error);
        self.update_stream(stream, view, outputs, |deferred| {
            deferred.handle_watched_result(watched, result)
        })
    }

    pub(crate) fn handle_append_result(
        &mut self,
        stream: u64,
        result: Result<(), FileError>,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) {
        self.update_stream(stream, view, outputs, |deferred| {
            deferred.handle_settle_result(result)
        });
    }

    pub(crate) fn detach_stream(
        &mut self,
        owner: O,
        stream: u64,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) -> bool {
        let first_new = outputs.outputs.len();
        self.update_stream(stream, view, outputs, |deferred| {
            deferred.detaching = Some(owner)
        });

        let is_detached = !self.streams.contains_key(&stream);
        if is_detached {
            // The caller learns this from the return value.
            let is_detach_event = |output: &mut Output<O>| matches!(output, Output::Detached(..));
            outputs
                .outputs
                .extract_if(first_new.., is_detach_event)
                .for_each(drop);
        }
        is_detached
    }

    pub(crate) fn fill(&mut self, batch: &mut Batch, view: &WalView) {
        for _ in 0..self.queue.len() {
            if batch.is_full() {
                return;
            }

            let stream = self
                .queue
                .pop_front()
                .expect("the loop runs once per queued stream");
            if let Some(deferred) = self.streams.get_mut(&stream) {
                deferred.write_records(batch, view);
                deferred.is_queued = deferred.has_records();
                if deferred.is_queued {
                    self.queue.push_back(stream);
                }
            }
        }
    }

    /// Handles a batch with these keys that has become durable or, for the early log, has reached
    /// the kernel.
    pub(crate) fn handle_batch_written(
        &mut self,
        keys: &[Key],
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) {
        for key in keys.iter().filter(|key| !key.is_member) {
            self.update_stream(key.stream, view, outputs, |_| {});
        }
    }

    /// Lets the streams whose operations are waiting for the WAL check again.
    pub(crate) fn step_waiting(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        for stream in self.waiting_streams.clone() {
            self.update_stream(stream, view, outputs, |_| {});
        }
    }

    /// Applies `change` to all streams with pending bytes or operations.
    pub(crate) fn update_active(
        &mut self,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
        mut change: impl FnMut(u64, &mut DeferredStream<O>),
    ) {
        let active: Vec<u64> = self
            .streams
            .iter()
            .filter(|(_, deferred)| deferred.tail.pending_bytes() > 0 || deferred.is_waiting())
            .map(|(stream, _)| *stream)
            .collect();
        for stream in active {
            self.update_stream(stream, view, outputs, |deferred| change(stream, deferred));
        }
    }

    /// Submits the deferred segment writes that are due.
    pub(crate) fn tick(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        while self.next_time() <= view.now
            && let Some((_, stream)) = self.timers.pop_first()
        {
            self.update_stream(stream, view, outputs, |_| {});
        }
    }

    /// Whether the stream depends on a batch before `batch`.
    pub(crate) fn needs_batch_before(&self, stream: u64, batch: u64) -> bool {
        let deferred = self.streams.get(&stream);
        deferred.is_some_and(|deferred| deferred.needs_batch_before(batch))
    }

    pub(crate) fn check_invariants(&self, view: &WalView) {
        let Self {
            streams,
            queue,
            waiting_streams,
            timers,
            pending_bytes,
            unflushed,
            // No invariants to check.
            has_bursts: _,
            chain: _,
            watched: _,
            busy_threshold: _,
            small_batches: _,
            window_started_at: _,
            busy_until: _,
            erase_at: _,
            erase_deleted_at: _,
            commit_batches: _,
        } = self;

        for (stream, deferred) in streams {
            deferred.check_invariants(view);
            assert!(
                !deferred.has_records() || deferred.is_queued && queue.contains(stream),
                "records wait for a batch"
            );
            assert_eq!(deferred.is_waiting(), waiting_streams.contains(stream));
            assert!(
                deferred.settle_at == MonoTime::NEVER
                    || timers.contains(&(deferred.settle_at, *stream)),
                "a late write has its timer"
            );
        }

        assert!(
            unflushed
                .streams()
                .all(|stream| streams.contains_key(&stream)),
            "the flush of an answered commit batch is watched"
        );
        let waiting = streams
            .values()
            .map(|deferred| deferred.tail.pending_bytes() as u64);
        assert_eq!(*pending_bytes, waiting.sum::<u64>());
    }
}
