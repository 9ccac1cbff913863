//! Sinks: the way into a session without a socket. *Hot path* of streams.
//!
//! A sink stands in place of an outbox. It keeps the parts of each message apart, with its
//! publisher, so the session parses nothing. The outbox of the same slot takes no deliveries, and
//! only then does the router look for a sink: other deliveries pay nothing for sinks.
//!
//! Messages wait here for the processor only, never for a disk. The work for an ordinary message is
//! paid on the budget of its publisher ([`Outboxes::take_credit`]), so only expensive requests make
//! a sink grow.
//!
//! Invariants
//! - Messages come out in the order in which they came.
//! - Above its share, a sink pauses the clients that fill it, until it has drained.
//! - Above [`BYTES_MAX`] it keeps only what an error needs. At twice that, it takes nothing.

mod feeders;
mod messages;
mod move_gate;

use super::Outboxes;
use crate::lanes::{Pause, Sender};
use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{BATCH_BYTES, OUTBOX_SHARE_BYTES};
use trunkline_base::subject::orphans;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::publish_batch::{PUBLISH_BATCH_BYTES_MAX, PublishBatch};

pub use feeders::Feeders;
pub(in crate::router) use messages::Incoming;
pub use messages::{SinkBatch, SinkMessage, SinkParts, StreamTicket};
pub use move_gate::SinkGate;

/// Bytes of a sink beyond which messages are refused.
const BYTES_MAX: usize = 32 << 20;

/// Empty batches that a shard keeps for their memory.
const SPARE_MAX: usize = 4;

/// The sinks of a shard.
#[derive(Debug, Default)]
pub(super) struct Sinks {
    by_slot: Vec<Option<Box<Sink>>>,
    /// Sinks with messages of which their sessions do not know.
    unread: Vec<Slot>,
    spare: Vec<SinkBatch>,
    /// Number of messages that all sinks have ever received.
    arrived: u64,
}

#[derive(Debug, Default)]
struct Sink {
    /// New messages go into the last one.
    batches: VecDeque<SinkBatch>,
    /// Bytes of these, and of the batch that the session reads.
    pending: usize,
    /// How many messages have ever come.
    arrived: u64,
    /// Steps that the publishers pay for reading their messages.
    credit: usize,
    /// The session knows that messages wait, or is about to learn it.
    is_announced: bool,
    is_heavy: bool,
    feeders: Feeders,
    gates: Vec<SinkGate>,
}

impl Sinks {
    fn get(&self, slot: Slot) -> Option<&Sink> {
        self.by_slot.get(slot.index())?.as_deref()
    }

    fn of(&mut self, slot: Slot) -> &mut Sink {
        let sink = self.by_slot[slot.index()].as_deref_mut();
        sink.expect("the slot has a sink")
    }

    /// The batch into which new messages go.
    #[inline]
    fn open_batch(&mut self, slot: Slot) -> &mut SinkBatch {
        let sink = self.by_slot[slot.index()].as_deref_mut();
        let batches = &mut sink.expect("the slot has a sink").batches;
        let is_full = |batch: &SinkBatch| batch.bytes() >= BATCH_BYTES;
        if batches.back().is_none_or(is_full) {
            batches.push_back(self.spare.pop().unwrap_or_default());
        }
        batches.back_mut().expect("there is an open batch")
    }

    /// Drops the sink of a slot, if it has one. The clients that it has paused go on.
    pub(super) fn close(&mut self, slot: Slot, resumes: &mut Vec<Sender>) {
        if let Some(mut sink) = self.by_slot.get_mut(slot.index()).and_then(Option::take) {
            self.unread.retain(|other| *other != slot);
            sink.feeders.release_all(|sender| resumes.push(sender));
        }
    }
}

impl Outboxes {
    /// From now on, messages for the slot go into a sink. Its outbox is open and empty.
    pub fn open_sink(&mut self, slot: Slot) {
        let outbox = &mut self.boxes[slot.index()];
        assert_eq!(outbox.pending, 0, "nothing was said to slot {slot}");
        outbox.accepts = false;
        outbox.dialect = Dialect::Internal;
        let sinks = &mut self.sinks.by_slot;
        if sinks.len() <= slot.index() {
            sinks.resize_with(slot.index() + 1, || None);
        }
        sinks[slot.index()] = Some(Box::default());
    }

    /// Whether the slot has a sink, and so no socket.
    #[inline]
    pub fn is_sink(&self, slot: Slot) -> bool {
        self.sinks.get(slot).is_some()
    }

    /// Puts a message into a sink. Returns whether the sink has taken it.
    #[inline]
    pub(in crate::router) fn deliver_to_sink(&mut self, slot: Slot, message: Incoming<'_>) -> bool {
        let sink = self.sinks.of(slot);
        if !sink.gates.is_empty()
            && let Some(has_copy) = move_gate::keeps_out(&sink.gates, message.key, self.source)
        {
            return has_copy;
        }
        let before = sink.pending;
        let sender = message.sender;
        if before > 2 * BYTES_MAX {
            return false;
        }
        let is_refused = before > BYTES_MAX && !has_reply_in_payload(message.subject);
        let bytes = self.sinks.open_batch(slot).push(message, is_refused);
        self.note_arrivals(slot, sender, (1, bytes));
        true
    }

    /// Whether the slot has a sink that takes any publish batch whole.
    #[inline]
    pub(in crate::router) fn takes_publish_batch(&self, slot: Slot) -> bool {
        // With its entries, a publish batch of the smallest messages takes some times its bytes.
        let has_room = |sink: &Sink| sink.pending + 4 * PUBLISH_BATCH_BYTES_MAX <= BYTES_MAX;
        (self.sinks.get(slot)).is_some_and(|sink| sink.gates.is_empty() && has_room(sink))
    }

    /// Puts messages for the subscription `key` into a sink that [`Outboxes::takes_publish_batch`].
    pub(in crate::router) fn deliver_publish_batch_to_sink(
        &mut self,
        slot: Slot,
        (key, sender): (u64, Sender),
        batch: PublishBatch<'_>,
    ) {
        let bytes = self.sinks.open_batch(slot).extend(key, sender, batch);
        self.note_arrivals(slot, sender, (batch.places.len(), bytes));
    }

    /// Counts messages that were put into a sink, and announces them.
    #[inline]
    fn note_arrivals(&mut self, slot: Slot, sender: Sender, (count, bytes): (usize, usize)) {
        self.sinks.arrived += count as u64;
        let Sinks {
            by_slot, unread, ..
        } = &mut self.sinks;
        let sink = by_slot[slot.index()].as_deref_mut();
        let sink = sink.expect("the slot has a sink");
        let before = sink.pending;
        sink.pending += bytes;
        sink.arrived += count as u64;
        sink.credit += 2 * (count * price::STORED + bytes / price::COPIED);
        if !std::mem::replace(&mut sink.is_announced, true) {
            unread.push(slot);
        }
        if sink.pending >= BATCH_BYTES && !std::mem::replace(&mut sink.is_heavy, true) {
            self.waiting.heavy.push(slot);
        }
        if before > OUTBOX_SHARE_BYTES && sink.feeders.add(sender, bytes) {
            self.pause(sender, Pause::Long);
        }
    }

    /// Number of messages that the sinks of this shard have ever received.
    pub fn arrived_at_sinks(&self) -> u64 {
        self.sinks.arrived
    }

    /// A sink with messages. Its session reads them, and goes on by itself until
    /// [`Outboxes::take_from_sink`] has no more.
    pub fn next_unread(&mut self) -> Option<Slot> {
        self.sinks.unread.pop()
    }

    /// Whether [`Outboxes::next_unread`] has one.
    #[inline]
    pub fn has_unread(&self) -> bool {
        !self.sinks.unread.is_empty()
    }

    /// The steps that the session of a heavy sink may take at once, at the cost of the work that
    /// has filled the sink.
    pub fn take_credit(&mut self, slot: Slot) -> u32 {
        let sink = self.sinks.of(slot);
        sink.is_heavy = false;
        u32::try_from(std::mem::take(&mut sink.credit)).unwrap_or(u32::MAX)
    }

    /// How many messages have ever come to a sink.
    pub fn arrived_at_sink(&self, slot: Slot) -> u64 {
        self.sinks.get(slot).map_or(0, |sink| sink.arrived)
    }

    /// The oldest messages of a sink. The session gives them to [`Outboxes::finish_reading`] before
    /// it takes more.
    pub fn take_from_sink(&mut self, slot: Slot) -> Option<SinkBatch> {
        let sink = self.sinks.of(slot);
        let batch = sink.batches.pop_front();
        if batch.is_none() {
            assert_eq!(sink.pending, 0, "pending bytes are in a batch");
            sink.is_announced = false;
            sink.credit = 0;
        }
        batch
    }

    /// The session has read all messages of a batch.
    pub fn finish_reading(&mut self, slot: Slot, mut batch: SinkBatch) {
        let sink = self.sinks.of(slot);
        sink.pending -= batch.bytes();
        if sink.pending <= OUTBOX_SHARE_BYTES / 2 {
            sink.feeders.release_all(|sender| self.resumes.push(sender));
        }
        if self.sinks.spare.len() < SPARE_MAX && batch.clear() {
            self.sinks.spare.push(batch);
        }
    }
}

/// The number of a subscription of a sink. Its id is that number in decimal digits.
#[inline]
pub(in crate::router) fn sink_key(sid: &[u8]) -> u64 {
    let add = |key: u64, digit: &u8| key * 10 + u64::from(digit - b'0');
    sid.iter().fold(0, add)
}

/// Whether a message is a client's request inside one of a server, which no error could reach.
#[cold]
fn has_reply_in_payload(subject: &[u8]) -> bool {
    orphans::is_for_leader(orphans::original(subject).unwrap_or(subject))
}

#[cfg(test)]
mod tests;
