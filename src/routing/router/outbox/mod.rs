//! Outboxes: the bounded output buffers of a shard's connections. *Hot path.*
//!
//! Invariants
//! - `pending` counts all bytes that the outbox has accepted and the kernel has not: those in the
//!   open batch, in full batches, and in the batch in flight.
//! - At most one batch per connection is in flight. Bytes are sent in the order in which they were
//!   added.
//! - An outbox above its limit accepts nothing more, and [`Outboxes::next_overflowed`] reports it:
//!   its client is a slow consumer.
//! - An outbox above its *share* (a threshold well below its limit) slows the publishers that fill
//!   it, but only while its client keeps reading ([`Outboxes::apply_backpressure`]).
//! - An empty outbox owns no heap memory.

mod backpressure;
mod dequeue;
mod enqueue;
mod enqueue_in_place;
mod flush_scheduler;
mod lossy_backlog;
mod memory_limit;
mod move_gate;
mod mqtt_windows;
mod self_limited;
mod sink;
mod slow_consumer_report;
mod traffic;
mod zero_copy;

#[cfg(test)]
mod tests;

use super::send_batch::SendBatch;
use crate::lanes::{Pause, Sender};
use flush_scheduler::SendQueue;
use lossy_backlog::LossyBacklogs;
use memory_limit::MemoryLimit;
use move_gate::Gate;
use mqtt_windows::Windows;
use sink::Sinks;
use std::collections::VecDeque;
use trunkline_base::clock::Now;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::limits::{OUTBOX_SHARE_BYTES, PAUSE, PAUSE_CREDIT_MAX, PAUSE_EARNED_BY_BYTES};
use trunkline_protocols::protocol::dialect::Dialect;
use zero_copy::ZeroCopy;

pub(super) use enqueue_in_place::Lengths;
pub use lossy_backlog::BacklogEntry;
pub use memory_limit::BacklogLimits;
pub(super) use move_gate::GateVerdict;
pub use move_gate::MovedOutbox;
pub use sink::{Feeders, SinkBatch, SinkGate, SinkMessage, SinkParts, StreamTicket};
pub(super) use sink::{Incoming, sink_key};
pub use slow_consumer_report::BacklogSource;
pub use traffic::Traffic;

/// Maximum pause credit, measured in the drained bytes that earn it.
const CREDIT_MAX: usize =
    (PAUSE_CREDIT_MAX.as_micros() / PAUSE.as_micros()) as usize * PAUSE_EARNED_BY_BYTES;

/// The outboxes of a shard, by connection slot.
#[derive(Debug)]
pub struct Outboxes {
    boxes: Vec<Outbox>,
    limits: OutboxLimits,
    /// The number of pending bytes above which an outbox slows publishers.
    share: usize,
    now: Now,
    waiting: Waiting,
    queue: SendQueue,
    /// Pending requests to pause a publisher. The queue is FIFO, so that a throttle and its release
    /// are never reordered.
    pauses: VecDeque<(Sender, Pause)>,
    resumes: Vec<Sender>,
    spare: Vec<Vec<u8>>,
    /// The gates of connections migrating to or from this shard. A gate decides which shards'
    /// messages the outbox accepts. Usually empty.
    gates: Vec<Gate>,
    /// The shard on which the messages being delivered were published.
    source: ShardId,
    borrowing: ZeroCopy,
    pressure: MemoryLimit,
    sinks: Sinks,
    windows: Windows,
    lossy_backlogs: LossyBacklogs,
}

/// The slots whose outboxes need attention.
#[derive(Debug, Default)]
struct Waiting {
    /// Outboxes with bytes to send, and with no batch in flight.
    dirty: Vec<Slot>,
    /// The dirty outboxes that hold enough for a send in the middle of the turn.
    heavy: Vec<Slot>,
    overflowed: Vec<Slot>,
}

/// The outcome of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivered {
    /// The connection accepts no more messages.
    No,
    Yes,
    /// The message was accepted, and the outbox now exceeds its share. The caller must call
    /// [`Outboxes::over_share`].
    OverShare,
}

/// The options that apply to outboxes.
#[derive(Clone, Copy, Debug)]
pub struct OutboxLimits {
    /// Maximum pending bytes (`max_pending`). Beyond it, the client is a slow consumer.
    pub pending: usize,
    /// Whether outboxes slow publishers. `no_fast_producer_stall` turns it off.
    pub stall: bool,
}

#[derive(Debug, Default)]
struct Outbox {
    open: SendBatch,
    full: VecDeque<SendBatch>,
    pending: usize,
    /// Bytes held back in an MQTT client's window.
    held: usize,
    /// The part of `pending` that does not count against the limit, because it accumulated while
    /// the shard was behind on sending or is in a lossy backlog.
    excused: usize,
    in_flight: bool,
    /// Bytes of the batch in flight that the kernel has not accepted yet.
    unsent: usize,
    accepts: bool,
    is_dirty: bool,
    is_heavy: bool,
    dialect: Dialect,
    /// When the kernel last accepted bytes, or was given the batch in flight.
    progress: Now,
    /// The credit that this outbox may spend on pausing publishers, measured in the drained bytes
    /// that earn it.
    credit: usize,
    /// When the outbox last paused a publisher, and the byte count of `traffic` at that time.
    paused_at: Option<(Now, u64)>,
    /// The publishers that this outbox has paused. They resume when `pending` falls to
    /// `resume_below`.
    feeders: Vec<Sender>,
    resume_below: usize,
    traffic: Traffic,
    /// The message count of `traffic` when a batch was last taken for sending. `delivered_at` is
    /// when a batch with new messages was last taken.
    messages_taken: u64,
    delivered_at: Option<Now>,
}

impl Outboxes {
    pub fn new(limits: OutboxLimits) -> Outboxes {
        Outboxes {
            boxes: Vec::new(),
            limits,
            share: share(limits),
            now: Now::ZERO,
            waiting: Waiting::default(),
            queue: SendQueue::default(),
            pauses: VecDeque::new(),
            resumes: Vec::new(),
            spare: Vec::new(),
            gates: Vec::new(),
            source: ShardId(0),
            borrowing: ZeroCopy::default(),
            pressure: MemoryLimit::default(),
            sinks: Sinks::default(),
            windows: Windows::default(),
            lossy_backlogs: LossyBacklogs::new(),
        }
    }

    /// Sets new limits for all outboxes.
    pub fn set_limits(&mut self, limits: OutboxLimits) {
        self.share = share(limits);
        self.limits = limits;
    }

    /// Runs `act` with a different pending limit, for an outbox that has its own.
    #[inline]
    pub(super) fn with_limit<T>(
        &mut self,
        pending: usize,
        act: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        let usual = std::mem::replace(&mut self.limits.pending, pending);
        let result = act(self);
        self.limits.pending = usual;
        result
    }

    pub(super) fn now(&self) -> Now {
        self.now
    }

    /// Sets the current time for the rest of this turn.
    pub fn set_now(&mut self, now: Now) {
        self.now = now;
    }

    /// Opens an empty outbox for a slot that has none.
    pub fn open(&mut self, slot: Slot) {
        let index = slot.index();
        if self.boxes.len() <= index {
            self.boxes.resize_with(index + 1, Outbox::default);
        }
        let outbox = &mut self.boxes[index];
        assert!(
            !outbox.accepts && outbox.pending == 0,
            "slot {slot} has an outbox"
        );
        outbox.accepts = true;
        outbox.progress = self.now;
        outbox.credit = CREDIT_MAX;
        outbox.traffic = Traffic::default();
        outbox.messages_taken = 0;
        outbox.delivered_at = None;
    }

    /// Drops a slot's outbox. The runtime returns any batch in flight later.
    pub fn close(&mut self, slot: Slot) {
        self.take_out(slot);
    }

    fn take_out(&mut self, slot: Slot) -> Outbox {
        self.forget(slot);
        self.remove_gate(slot);
        self.sinks.close(slot, &mut self.resumes);
        self.windows.close(slot);
        self.lossy_backlogs.remove(&slot);
        let mut outbox = std::mem::take(&mut self.boxes[slot.index()]);
        self.resumes.append(&mut outbox.feeders);
        outbox
    }

    /// Removes a slot from all work lists.
    fn forget(&mut self, slot: Slot) {
        let waiting = &mut self.waiting;
        for slots in [
            &mut waiting.dirty,
            &mut waiting.heavy,
            &mut waiting.overflowed,
        ] {
            slots.retain(|other| *other != slot);
        }
        self.queue.forget(slot);
    }

    /// Stops accepting messages for a connection that is about to be closed. Pending bytes are
    /// still sent.
    pub fn seal(&mut self, slot: Slot) {
        self.remove_gate(slot);
        self.boxes[slot.index()].accepts = false;
    }

    /// Discards all bytes not yet handed to the kernel, because the connection can no longer send
    /// them.
    pub fn discard(&mut self, slot: Slot) {
        self.remove_gate(slot);
        self.clear_lossy_backlog(slot);
        let outbox = &mut self.boxes[slot.index()];
        outbox.accepts = false;
        outbox.pending -= outbox.open.len() + outbox.full.iter().map(SendBatch::len).sum::<usize>();
        outbox.open = SendBatch::default();
        outbox.full = VecDeque::new();
    }

    /// Sets how messages are written for a connection.
    pub fn set_dialect(&mut self, slot: Slot, dialect: Dialect) {
        self.boxes[slot.index()].dialect = dialect;
    }

    pub(super) fn dialect(&self, slot: Slot) -> Dialect {
        self.boxes[slot.index()].dialect
    }

    /// The messages that were delivered to a connection.
    pub fn traffic(&self, slot: Slot) -> Traffic {
        self.boxes[slot.index()].traffic
    }

    /// When messages were last sent to a connection. `None` if it has received none.
    pub fn delivered_at(&self, slot: Slot) -> Option<Now> {
        self.boxes[slot.index()].delivered_at
    }

    /// The number of bytes that the kernel has not accepted yet.
    pub fn pending(&self, slot: Slot) -> usize {
        self.boxes[slot.index()].pending
    }

    /// A connection whose outbox is above its limit, or has a batch for
    /// [`Outboxes::move_to_lossy_backlog`].
    pub fn next_overflowed(&mut self) -> Option<Slot> {
        self.waiting.overflowed.pop()
    }

    #[inline]
    pub fn has_overflowed(&self) -> bool {
        !self.waiting.overflowed.is_empty()
    }

    /// Requests a pause, or the release of a throttle, for a publisher on any shard.
    pub fn pause(&mut self, publisher: Sender, pause: Pause) {
        if self.pauses.back() != Some(&(publisher, pause)) {
            self.pauses.push_back((publisher, pause));
        }
    }

    /// Takes the next pause request.
    pub fn next_pause(&mut self) -> Option<(Sender, Pause)> {
        self.pauses.pop_front()
    }

    /// Whether [`Outboxes::next_pause`] has a publisher.
    pub fn has_pauses(&self) -> bool {
        !self.pauses.is_empty()
    }

    /// Whether [`Outboxes::next_resume`] has a publisher.
    pub fn has_resumes(&self) -> bool {
        !self.resumes.is_empty()
    }

    /// Takes a publisher that may resume, because the outbox that paused it has drained.
    pub fn next_resume(&mut self) -> Option<Sender> {
        std::iter::from_fn(|| self.resumes.pop()).find(|one| !self.queue.has_paused(*one))
    }

    /// The numbers of pending batches and bytes, for the slow consumer log line.
    pub fn backlog(&self, slot: Slot) -> (usize, usize) {
        let outbox = &self.boxes[slot.index()];
        let open = usize::from(!outbox.open.is_empty());
        (
            outbox.full.len() + open + usize::from(outbox.in_flight),
            outbox.pending,
        )
    }
}

impl Outbox {
    /// The bytes that count against the limit.
    #[inline(always)]
    fn counted(&self) -> usize {
        self.pending.saturating_sub(self.excused)
    }

    /// The batch that is sent next. It may be empty.
    #[inline]
    fn next_batch(&self) -> &SendBatch {
        self.full.front().unwrap_or(&self.open)
    }

    /// Marks the outbox as dirty.
    #[inline(always)]
    fn wait_for_send(&mut self, slot: Slot, waiting: &mut Waiting) {
        if !self.is_dirty {
            self.is_dirty = true;
            waiting.dirty.push(slot);
        }
    }
}

fn share(limits: OutboxLimits) -> usize {
    OUTBOX_SHARE_BYTES.min(limits.pending / 4)
}
