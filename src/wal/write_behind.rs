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
//! Gain: without this, `streams-500` reaches a quarter of its rate.

use crate::deferred_stream::{DeferredStream, Effects, WalView, Watched};
use crate::early_log::EarlyLog;
use crate::format::{Batch, Key};
use crate::member_table::ERASE_STREAM_AFTER;
use crate::output_queue::OutputQueue;
use crate::outputs::Output;
use crate::stream_write_buffer::{bytes_of, write_in};
use crate::unflushed::Unflushed;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{FileError, FileOp, FileResult, Ticket, WRITTEN_EARLY, Work};

const BUSY_WITHIN: Duration = Duration::from_secs(10);
/// No commit batch is deferred while this many bytes are pending across all streams.
const BYTES_MAX: u64 = 16 << 20;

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
    fn takes(self, bytes: usize) -> bool {
        match self {
            Deferral::None => false,
            Deferral::Flushed => bytes <= 32 << 10,
            Deferral::Written => bytes <= 256 << 10,
        }
    }
}

#[derive(Debug)]
pub(crate) struct WriteBehind<O> {
    /// The streams that have had a small or early commit batch while the shard was busy.
    streams: BTreeMap<u64, DeferredStream<O>>,
    pub(crate) unflushed: Unflushed,
    /// Whether any large commit batch has arrived that may be acknowledged before its fsync.
    pub(crate) has_bursts: bool,
    /// Linked operations whose last one has not arrived yet.
    chain: Vec<FileOp>,
    watched: BTreeMap<(O, Ticket), (u64, Watched)>,
    /// The streams that have data for the next batch.
    queue: VecDeque<u64>,
    /// The streams that are waiting for a batch or an erasure.
    waiting: BTreeSet<u64>,
    /// When each stream writes its pending bytes to its segment.
    timers: BTreeSet<(Now, u64)>,
    /// The number of small commit batches within [`BUSY_WITHIN`] at which the shard counts as busy.
    busy_count: Option<u32>,
    small_batches: RateWindow,
    busy_until: Now,
    /// When an erasure is due, and when an erasure for deleted streams is due. The latter may be
    /// postponed.
    pub(crate) erase_at: Now,
    pub(crate) erase_deleted_at: Now,
    pub(crate) bytes: u64,
    pub(crate) commit_batches: u64,
}

#[derive(Debug)]
struct RateWindow {
    count: u32,
    started_at: Now,
}

impl RateWindow {
    fn starting_at(started_at: Now) -> RateWindow {
        RateWindow {
            count: 0,
            started_at,
        }
    }
}

/// Returns the write with which `chain` appends a commit batch to an existing segment. A chain that
/// creates its segment does not count, because startup might not find that file.
fn append_to_segment(chain: &mut [FileOp]) -> Option<&mut FileOp> {
    if chain.iter().any(|it| matches!(it.work, Work::Make)) {
        return None;
    }
    let is_append =
        |order: &&mut FileOp| order.is_append && matches!(order.work, Work::Write { .. });
    chain.iter_mut().find(is_append)
}

impl<O: Copy + Ord> WriteBehind<O> {
    pub(crate) fn new(busy_count: Option<u32>) -> WriteBehind<O> {
        WriteBehind {
            streams: BTreeMap::new(),
            unflushed: Unflushed::default(),
            has_bursts: false,
            chain: Vec::new(),
            watched: BTreeMap::new(),
            queue: VecDeque::new(),
            waiting: BTreeSet::new(),
            timers: BTreeSet::new(),
            busy_count,
            small_batches: RateWindow::starting_at(Now::ZERO),
            busy_until: Now::ZERO,
            erase_at: Now::NEVER,
            erase_deleted_at: Now::NEVER,
            bytes: 0,
            commit_batches: 0,
        }
    }

    pub(crate) fn is_busy(&self, now: Now) -> bool {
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
    pub(crate) fn can_wait(&self) -> bool {
        self.queued().all(DeferredStream::can_wait)
    }

    pub(crate) fn first_early_only(&self) -> Option<u64> {
        self.queued().filter_map(|it| it.first_early_only).min()
    }

    /// Whether no segment and no file operation depends on the WAL.
    pub(crate) fn is_idle(&self) -> bool {
        self.bytes == 0
            && self.waiting.is_empty()
            && self.queue.is_empty()
            && self.unflushed.is_empty()
    }

    pub(crate) fn next_time(&self) -> Now {
        self.timers.first().map_or(Now::NEVER, |(at, _)| *at)
    }

    fn count_small(&mut self, deferral: Deferral, now: Now) {
        if now.since(self.small_batches.started_at) >= BUSY_WITHIN {
            self.small_batches = RateWindow::starting_at(now);
        }
        self.small_batches.count += 1;
        if self
            .busy_count
            .is_some_and(|busy| self.small_batches.count >= busy || deferral == Deferral::Written)
        {
            self.small_batches = RateWindow::starting_at(now);
            self.busy_until = now.after(BUSY_WITHIN);
        }
    }

    /// Submits one file operation. Returns whether it affects the WAL.
    pub(crate) fn submit(
        &mut self,
        owner: O,
        order: FileOp,
        deferral: Deferral,
        mut early: Option<&mut EarlyLog>,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) -> bool {
        let stream = order.directory.number;
        let is_linked = order.is_linked;
        self.chain.push(order);
        if is_linked {
            return false;
        }
        let mut chain = std::mem::take(&mut self.chain);
        let mut is_small = false;
        if let Some((.., pieces)) = write_in(&chain) {
            // A short write whose fsync also covers a burst does not count as small.
            let covered_bytes = self.unflushed.begin_sync(stream);
            is_small = deferral.takes(bytes_of(pieces) + covered_bytes);
        }
        let burst =
            append_to_segment(&mut chain).filter(|_| !is_small && deferral == Deferral::Written);
        let is_burst = burst.is_some();
        if is_small || is_burst {
            self.count_small(deferral, view.now);
        }
        let is_wanted = (is_small || is_burst) && self.is_busy(view.now) && !view.is_stopping;
        self.has_bursts |= is_burst && is_wanted;
        if let Some(write) = burst.filter(|_| is_wanted) {
            write.is_early = self.may_answer_early(stream, early.as_deref_mut(), view.now);
        }
        if is_wanted {
            let new = || DeferredStream::new(Arc::clone(&chain[0].directory));
            self.streams.entry(stream).or_insert_with(new);
        }
        let may_defer = is_small && is_wanted && view.can_defer && self.bytes < BYTES_MAX;
        let mut is_deferred = false;
        let is_known = self.change(stream, view, outputs, |own| {
            own.leaving = own.leaving.filter(|_| !chain[0].is_append);
            is_deferred = may_defer && own.defer(owner, &chain, view);
            if let Some(early) = early.filter(|_| is_deferred && deferral == Deferral::Written) {
                own.write_early(early, view);
            }
            if is_deferred {
                chain.clear()
            } else {
                own.hold(owner, std::mem::take(&mut chain))
            }
        });
        self.commit_batches += u64::from(is_deferred);
        let passed = chain.drain(..).map(|order| Output::File(owner, order));
        outputs.due.extend(passed);
        self.chain = chain;
        is_known
    }

    fn may_answer_early(&self, stream: u64, early: Option<&mut EarlyLog>, now: Now) -> bool {
        !self.unflushed.is_overdue(stream, now) && early.is_some_and(|it| it.admits(stream, now))
    }

    /// Applies `change` to a stream, lets the stream make progress, and records what it is waiting
    /// for. Returns whether the stream is known.
    fn change(
        &mut self,
        stream: u64,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
        change: impl FnOnce(&mut DeferredStream<O>),
    ) -> bool {
        let Some(own) = self.streams.get_mut(&stream) else {
            return false;
        };
        let bytes = own.tail.waiting();
        let timer = own.settle_at;
        let was_waiting = own.is_waiting();
        change(own);
        let mut effects = Effects {
            outputs,
            watched: &mut self.watched,
            erase_at: &mut self.erase_at,
        };
        own.step(view, &mut effects);
        self.bytes = self.bytes + own.tail.waiting() as u64 - bytes as u64;
        if own.settle_at != timer {
            self.timers.remove(&(timer, stream));
            if own.settle_at != Now::NEVER {
                self.timers.insert((own.settle_at, stream));
            }
        }
        if own.has_records() && !std::mem::replace(&mut own.is_queued, true) {
            self.queue.push_back(stream);
        }
        let is_needed = own.has_held_orders() || self.unflushed.contains(stream);
        if own.is_waiting() && own.is_forgotten() && !is_needed {
            if view.erasures_begun < own.clean_after {
                // Schedule the erasure of the stream's bytes from the WAL's files. For a stream
                // that moves, it must not be postponed, because the stream may erase a message on
                // its next shard.
                let at = match own.leaving {
                    Some(_) => &mut self.erase_at,
                    None => &mut self.erase_deleted_at,
                };
                *at = view.now.after(ERASE_STREAM_AFTER).min(*at);
            }
            let left = own.leaving.map(|owner| Output::Left(owner, stream));
            outputs.due.extend(left);
            self.streams.remove(&stream);
            self.waiting.remove(&stream);
        } else if own.is_waiting() {
            self.waiting.insert(stream);
        } else if was_waiting {
            self.waiting.remove(&stream);
        }
        true
    }

    /// Returns whether the result affects the WAL. A write's result is changed to [`WRITTEN_EARLY`]
    /// if its commit batch may be acknowledged.
    pub(crate) fn file_done(
        &mut self,
        order: (O, Ticket),
        result: &mut FileResult,
        early: Option<&mut EarlyLog>,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) -> bool {
        let Some((stream, watched)) = self.watched.remove(&order) else {
            return false;
        };
        match (watched, &mut *result) {
            (Watched::EarlyWrite { unsynced_bytes }, Ok(receipt)) => {
                if self.may_answer_early(stream, early, view.now) {
                    match unsynced_bytes {
                        Some(bytes) => self.unflushed.add_unsynced(stream, bytes, view.now),
                        None => self.unflushed.add_syncing(stream, view.now),
                    }
                    *receipt = WRITTEN_EARLY;
                }
            }
            (Watched::Commit { .. }, result) => {
                let error = result.as_ref().err().copied();
                self.unflushed.end_sync(stream, error);
            }
            (Watched::Removal, Ok(_)) => self.unflushed.remove(stream),
            (Watched::EarlyWrite { .. } | Watched::Removal, Err(_)) => {}
        }
        let result = result.as_deref().map_err(|error| *error);
        self.change(stream, view, outputs, |own| own.saw(watched, result))
    }

    pub(crate) fn appended(
        &mut self,
        stream: u64,
        result: Result<(), FileError>,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) {
        self.change(stream, view, outputs, |own| own.settled(result));
    }

    pub(crate) fn leave(
        &mut self,
        owner: O,
        stream: u64,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
    ) -> bool {
        let before = outputs.due.len();
        self.change(stream, view, outputs, |own| own.leaving = Some(owner));
        let has_left = !self.streams.contains_key(&stream);
        if has_left {
            // The caller learns this from the return value.
            let is_left = |output: &mut Output<O>| matches!(output, Output::Left(..));
            outputs.due.extract_if(before.., is_left).for_each(drop);
        }
        has_left
    }

    pub(crate) fn fill(&mut self, batch: &mut Batch, view: &WalView) {
        for _ in 0..self.queue.len() {
            if batch.is_full() {
                return;
            }
            let stream = self.queue.pop_front().expect("the loop runs once per queued stream");
            if let Some(own) = self.streams.get_mut(&stream) {
                own.write(batch, view);
                own.is_queued = own.has_records();
                self.queue.extend(own.is_queued.then_some(stream));
            }
        }
    }

    /// Handles a batch with these keys that has become durable or, for the early log, has reached
    /// the kernel.
    pub(crate) fn written(&mut self, keys: &[Key], view: &WalView, outputs: &mut OutputQueue<O>) {
        for key in keys.iter().filter(|key| !key.is_member) {
            self.change(key.stream, view, outputs, |_| {});
        }
    }

    /// Lets the streams whose operations are waiting for the WAL check again.
    pub(crate) fn step_waiting(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        for stream in self.waiting.clone() {
            self.change(stream, view, outputs, |_| {});
        }
    }

    /// Applies `change` to all streams with pending bytes or operations.
    pub(crate) fn change_active(
        &mut self,
        view: &WalView,
        outputs: &mut OutputQueue<O>,
        mut change: impl FnMut(u64, &mut DeferredStream<O>),
    ) {
        let all = self.streams.iter();
        let active = all.filter(|(_, own)| own.tail.waiting() > 0 || own.is_waiting());
        for stream in active.map(|(stream, _)| *stream).collect::<Vec<u64>>() {
            self.change(stream, view, outputs, |own| change(stream, own));
        }
    }

    /// Submits the deferred segment writes that are due.
    pub(crate) fn tick(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        while self.next_time() <= view.now
            && let Some((_, stream)) = self.timers.pop_first()
        {
            self.change(stream, view, outputs, |_| {});
        }
    }

    /// Whether the stream depends on a batch before `batch`.
    pub(crate) fn needs_before(&self, stream: u64, batch: u64) -> bool {
        let own = self.streams.get(&stream);
        own.is_some_and(|own| own.needs_before(batch))
    }

    pub(crate) fn check_invariants(&self, view: &WalView) {
        let Self {
            streams,
            queue,
            waiting: own_waiting,
            timers: own_timers,
            bytes,
            unflushed,
            // No invariants to check.
            has_bursts: _,
            chain: _,
            watched: _,
            busy_count: _,
            small_batches: _,
            busy_until: _,
            erase_at: _,
            erase_deleted_at: _,
            commit_batches: _,
        } = self;
        for (stream, own) in streams {
            own.check_invariants(view);
            assert!(
                !own.has_records() || own.is_queued && queue.contains(stream),
                "records wait for a batch"
            );
            assert_eq!(own.is_waiting(), own_waiting.contains(stream));
            assert!(
                own.settle_at == Now::NEVER || own_timers.contains(&(own.settle_at, *stream)),
                "a late write has its timer"
            );
        }
        assert!(
            unflushed.streams().all(|it| streams.contains_key(&it)),
            "the flush of an answered commit batch is watched"
        );
        let waiting = streams.values().map(|own| own.tail.waiting() as u64);
        assert_eq!(*bytes, waiting.sum::<u64>());
    }
}
