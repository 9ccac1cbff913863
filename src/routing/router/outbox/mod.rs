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
mod stalls;
mod traffic;
mod zero_copy;

#[cfg(test)]
mod tests;

use super::send_batch::SendBatch;
use crate::lanes::{Pause, Sender};
use backpressure::LastPause;
use flush_scheduler::SendQueue;
use lossy_backlog::LossyBacklogs;
use memory_limit::MemoryAccounting;
use move_gate::Gate;
use mqtt_windows::Windows;
use sink::Sinks;
use stalls::Stalls;
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::limits::{
    BYTES_PER_PAUSE_CREDIT, OUTBOX_SHARE_BYTES, PAUSE_CREDIT_MAX, PUBLISHER_PAUSE,
};
use trunkline_protocols::protocol::dialect::Dialect;
use zero_copy::ZeroCopy;

pub(super) use enqueue_in_place::DeliveryLengths;
pub use lossy_backlog::BacklogProgress;
pub use memory_limit::BacklogLimits;
pub(super) use move_gate::GateVerdict;
pub use move_gate::MovedOutbox;
pub use sink::{Feeders, SinkBatch, SinkGate, SinkMessage, SinkParts, StreamTicket};
pub(super) use sink::{IncomingMessage, sink_key};
pub use slow_consumer_report::BacklogSource;
pub use traffic::Traffic;

/// Maximum pause credit, measured in the drained bytes that earn it.
const CREDIT_MAX: usize =
    (PAUSE_CREDIT_MAX.as_micros() / PUBLISHER_PAUSE.as_micros()) as usize * BYTES_PER_PAUSE_CREDIT;

/// The outboxes of a shard, by connection slot.
#[derive(Debug)]
pub struct Outboxes {
    slots: Vec<Outbox>,
    limits: OutboxLimits,
    /// The number of pending bytes above which an outbox slows publishers.
    share: usize,
    /// The number of pending bytes above which a delivery is [`Delivered::OverShare`]. It is 0
    /// during a probe (see `stalls`), and otherwise `share`.
    cold_above: usize,
    now: MonoTime,
    work_lists: WorkLists,
    send_queue: SendQueue,
    /// Pending requests to pause a publisher. The queue is FIFO, so that a throttle and its release
    /// are never reordered.
    pauses: VecDeque<(Sender, Pause)>,
    resumes: Vec<Sender>,
    spare_buffers: Vec<Vec<u8>>,
    /// The gates of connections migrating to or from this shard. A gate decides which shards'
    /// messages the outbox accepts. Usually empty.
    gates: BTreeMap<Slot, Gate>,
    /// The shard on which the messages being delivered were published.
    source_shard: ShardId,
    zero_copy: ZeroCopy,
    memory: MemoryAccounting,
    sinks: Sinks,
    windows: Windows,
    lossy_backlogs: LossyBacklogs,
    stalls: Stalls,
}

/// The slots whose outboxes need attention.
#[derive(Debug, Default)]
struct WorkLists {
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
    Rejected,
    Accepted,
    /// The message was accepted, and the outbox may now exceed its share. The caller must call
    /// [`Outboxes::apply_backpressure`].
    OverShare,
}

/// The options that apply to outboxes.
#[derive(Clone, Copy, Debug)]
pub struct OutboxLimits {
    /// Maximum pending bytes (`max_pending`). Beyond it, the client is a slow consumer.
    pub pending: usize,
    /// Whether outboxes slow publishers. `no_fast_producer_stall` turns it off.
    pub may_stall_publishers: bool,
}

#[derive(Debug, Default)]
struct Outbox {
    open: SendBatch,
    full: VecDeque<SendBatch>,
    pending: usize,
    /// Bytes held back in an MQTT client's window.
    window_bytes: usize,
    /// The part of `pending` that does not count against the limit, because it accumulated while
    /// the shard was behind on sending or is in a lossy backlog.
    excused: usize,
    in_flight: bool,
    /// Bytes of the batch in flight that the kernel has not accepted yet.
    unsent: usize,
    is_accepting: bool,
    is_dirty: bool,
    is_heavy: bool,
    dialect: Dialect,
    /// When the kernel last accepted bytes, or was given the batch in flight.
    progress_at: MonoTime,
    /// The credit that this outbox may spend on pausing publishers, measured in the drained bytes
    /// that earn it.
    credit: usize,
    last_pause: Option<LastPause>,
    /// The publishers that this outbox has paused. They resume when `pending` falls to
    /// `resume_below`.
    paused_publishers: Vec<Sender>,
    resume_below: usize,
    /// Until when the outbox does not object to stalls, because it was far behind itself.
    outrun_until: MonoTime,
    traffic: Traffic,
    /// The message count of `traffic` when a batch was last taken for sending. `delivered_at` is
    /// when a batch with new messages was last taken.
    messages_taken: u64,
    delivered_at: Option<MonoTime>,
}

impl Outboxes {
    pub fn new(limits: OutboxLimits) -> Outboxes {
        Outboxes {
            slots: Vec::new(),
            limits,
            share: share(limits),
            cold_above: share(limits),
            now: MonoTime::ZERO,
            work_lists: WorkLists::default(),
            send_queue: SendQueue::default(),
            pauses: VecDeque::new(),
            resumes: Vec::new(),
            spare_buffers: Vec::new(),
            gates: BTreeMap::new(),
            source_shard: ShardId(0),
            zero_copy: ZeroCopy::default(),
            memory: MemoryAccounting::default(),
            sinks: Sinks::default(),
            windows: Windows::default(),
            lossy_backlogs: LossyBacklogs::new(),
            stalls: Stalls::default(),
        }
    }

    /// Sets new limits for all outboxes.
    pub fn set_limits(&mut self, limits: OutboxLimits) {
        self.share = share(limits);
        self.limits = limits;
        self.update_cold_threshold();
    }

    fn update_cold_threshold(&mut self) {
        self.cold_above = if self.stalls.has_probes() {
            0
        } else {
            self.share
        };
    }

    /// Runs `action` with a different pending limit, for an outbox that has its own.
    #[inline]
    pub(super) fn with_limit<T>(
        &mut self,
        pending: usize,
        action: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        let saved_limit = std::mem::replace(&mut self.limits.pending, pending);
        let result = action(self);
        self.limits.pending = saved_limit;
        result
    }

    pub(super) fn now(&self) -> MonoTime {
        self.now
    }

    /// Sets the current time for the rest of this turn.
    pub fn set_now(&mut self, now: MonoTime) {
        self.now = now;
    }

    /// Opens an empty outbox for a slot that has none.
    pub fn open(&mut self, slot: Slot) {
        let index = slot.index();
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, Outbox::default);
        }

        let outbox = &mut self.slots[index];
        assert!(
            !outbox.is_accepting && outbox.pending == 0,
            "slot {slot} has an outbox"
        );

        outbox.is_accepting = true;
        outbox.progress_at = self.now;
        outbox.credit = CREDIT_MAX;
        outbox.traffic = Traffic::default();
        outbox.messages_taken = 0;
        outbox.delivered_at = None;
    }

    /// Drops a slot's outbox. The runtime returns any batch in flight later.
    pub fn close(&mut self, slot: Slot) {
        self.remove_outbox(slot);
    }

    fn remove_outbox(&mut self, slot: Slot) -> Outbox {
        self.unschedule(slot);
        self.remove_gate(slot);
        self.sinks.close(slot, &mut self.resumes);
        self.windows.close(slot);
        self.lossy_backlogs.remove(&slot);

        let mut outbox = std::mem::take(&mut self.slots[slot.index()]);
        self.resumes.append(&mut outbox.paused_publishers);
        outbox
    }

    /// Removes a slot from all work lists.
    fn unschedule(&mut self, slot: Slot) {
        self.work_lists.dirty.retain(|other| *other != slot);
        self.work_lists.heavy.retain(|other| *other != slot);
        self.work_lists.overflowed.retain(|other| *other != slot);
        self.send_queue.remove(slot);
    }

    /// Stops accepting messages for a connection that is about to be closed. Pending bytes are
    /// still sent.
    pub fn seal(&mut self, slot: Slot) {
        self.remove_gate(slot);
        self.slots[slot.index()].is_accepting = false;
    }

    /// Discards all bytes not yet handed to the kernel, because the connection can no longer send
    /// them.
    pub fn discard(&mut self, slot: Slot) {
        self.remove_gate(slot);
        self.clear_lossy_backlog(slot);

        let outbox = &mut self.slots[slot.index()];
        outbox.is_accepting = false;
        outbox.pending -= outbox.open.len() + outbox.full.iter().map(SendBatch::len).sum::<usize>();
        outbox.open = SendBatch::default();
        outbox.full = VecDeque::new();
    }

    /// Sets how messages are written for a connection.
    pub fn set_dialect(&mut self, slot: Slot, dialect: Dialect) {
        self.slots[slot.index()].dialect = dialect;
    }

    pub(super) fn dialect(&self, slot: Slot) -> Dialect {
        self.slots[slot.index()].dialect
    }

    /// The messages that were delivered to a connection.
    pub fn traffic(&self, slot: Slot) -> Traffic {
        self.slots[slot.index()].traffic
    }

    /// When messages were last sent to a connection. `None` if it has received none.
    pub fn delivered_at(&self, slot: Slot) -> Option<MonoTime> {
        self.slots[slot.index()].delivered_at
    }

    /// The number of bytes that the kernel has not accepted yet.
    pub fn pending(&self, slot: Slot) -> usize {
        self.slots[slot.index()].pending
    }

    /// A connection whose outbox is above its limit, or has a batch for
    /// [`Outboxes::move_to_lossy_backlog`].
    pub fn next_overflowed(&mut self) -> Option<Slot> {
        self.work_lists.overflowed.pop()
    }

    #[inline]
    pub fn has_overflowed(&self) -> bool {
        !self.work_lists.overflowed.is_empty()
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
        std::iter::from_fn(|| self.resumes.pop())
            .find(|publisher| !self.send_queue.is_paused(*publisher))
    }

    /// The numbers of pending batches and bytes, for the slow consumer log line.
    pub fn backlog(&self, slot: Slot) -> (usize, usize) {
        let outbox = &self.slots[slot.index()];
        let open = usize::from(!outbox.open.is_empty());
        let batches = outbox.full.len() + open + usize::from(outbox.in_flight);
        (batches, outbox.pending)
    }
}

impl Outbox {
    /// The bytes that count against the limit.
    #[inline(always)]
    fn counted_bytes(&self) -> usize {
        self.pending.saturating_sub(self.excused)
    }

    /// The batch that is sent next. It may be empty.
    #[inline]
    fn next_batch(&self) -> &SendBatch {
        self.full.front().unwrap_or(&self.open)
    }

    /// Removes the batch that is sent next. It may be empty.
    #[inline]
    fn take_next_batch(&mut self) -> SendBatch {
        self.full
            .pop_front()
            .unwrap_or_else(|| std::mem::take(&mut self.open))
    }

    /// Marks the outbox as dirty.
    #[inline(always)]
    fn mark_dirty(&mut self, slot: Slot, work_lists: &mut WorkLists) {
        if !self.is_dirty {
            self.is_dirty = true;
            work_lists.dirty.push(slot);
        }
    }
}

fn share(limits: OutboxLimits) -> usize {
    OUTBOX_SHARE_BYTES.min(limits.pending / 4)
}
