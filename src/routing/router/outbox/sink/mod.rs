//! Sinks: the input queues of sessions without a socket. *Hot path* of streams.
//!
//! A sink takes the place of an outbox. It stores each message's parts and publisher separately, so
//! the session does no parsing. The slot's outbox rejects all deliveries, and only then does the
//! router check for a sink, so other deliveries pay nothing for sinks.
//!
//! Messages wait here only for the CPU, never for a disk. The work for an ordinary message is
//! charged to its publisher's budget ([`Outboxes::take_credit`]), so only expensive requests make a
//! sink grow.
//!
//! Invariants
//! - Messages are read in the order in which they arrived.
//! - Above `OUTBOX_SHARE_BYTES`, a sink pauses the clients that fill it, until it has drained.
//! - Above [`BYTES_MAX`], it keeps only what is needed for an error response. At twice that, it
//!   accepts nothing.

mod feeders;
mod messages;
mod move_gate;

use super::Outboxes;
use crate::lanes::{Pause, Sender};
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{BATCH_BYTES, OUTBOX_SHARE_BYTES};
use trunkline_base::subject::orphans;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::publish_batch::{PUBLISH_BATCH_BYTES_MAX, PublishBatch};

pub use feeders::Feeders;
pub(in crate::router) use messages::IncomingMessage;
pub use messages::{SinkBatch, SinkMessage, SinkParts, StreamTicket};
pub use move_gate::SinkGate;

/// The size of a sink above which messages are rejected.
const BYTES_MAX: usize = 32 << 20;

/// Maximum number of empty batches that a shard keeps for reuse.
const SPARE_MAX: usize = 4;

/// The sinks of a shard.
#[derive(Debug, Default)]
pub(super) struct Sinks {
    by_slot: Vec<Option<Box<Sink>>>,
    /// Sinks with messages whose sessions have not been notified.
    unread: Vec<Slot>,
    spare: Vec<SinkBatch>,
    /// The total number of messages that all sinks have received.
    received: u64,
}

#[derive(Debug, Default)]
struct Sink {
    /// New messages are appended to the last batch.
    batches: VecDeque<SinkBatch>,
    /// The size of `batches` plus the batch that the session is reading.
    pending_bytes: usize,
    /// The total number of messages received.
    received: u64,
    /// Budget steps for reading the messages, which are charged to their publishers.
    credit: usize,
    /// Whether the session has been notified of pending messages, or is about to be.
    is_notified: bool,
    /// Whether the sink is on the `heavy` work list, because it holds at least a full batch.
    is_heavy: bool,
    feeders: Feeders,
    gates: Vec<SinkGate>,
}

impl Sinks {
    fn get(&self, slot: Slot) -> Option<&Sink> {
        self.by_slot.get(slot.index())?.as_deref()
    }

    fn get_mut(&mut self, slot: Slot) -> &mut Sink {
        sink_in(&mut self.by_slot, slot)
    }

    /// The batch to which new messages are appended.
    #[inline]
    fn open_batch(&mut self, slot: Slot) -> &mut SinkBatch {
        let batches = &mut sink_in(&mut self.by_slot, slot).batches;
        if batches
            .back()
            .is_none_or(|last| last.bytes() >= BATCH_BYTES)
        {
            batches.push_back(self.spare.pop().unwrap_or_default());
        }
        batches.back_mut().expect("there is an open batch")
    }

    /// Drops a slot's sink, if it has one, and resumes the clients that it paused.
    pub(super) fn close(&mut self, slot: Slot, resumes: &mut Vec<Sender>) {
        if let Some(mut sink) = self.by_slot.get_mut(slot.index()).and_then(Option::take) {
            self.unread.retain(|other| *other != slot);
            sink.feeders.release_all(|sender| resumes.push(sender));
        }
    }
}

/// Like [`Sinks::get_mut`], but leaves the other fields of [`Sinks`] free to borrow.
#[inline]
fn sink_in(by_slot: &mut [Option<Box<Sink>>], slot: Slot) -> &mut Sink {
    by_slot[slot.index()]
        .as_deref_mut()
        .expect("the slot has a sink")
}

impl Outboxes {
    /// Redirects a slot's messages into a sink. Its outbox must be open and empty.
    pub fn open_sink(&mut self, slot: Slot) {
        let outbox = &mut self.slots[slot.index()];
        assert_eq!(outbox.pending, 0, "the outbox of slot {slot} must be empty");
        outbox.is_accepting = false;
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

    /// Queues a message in a sink. Returns whether the sink accepted it.
    #[inline]
    pub(in crate::router) fn deliver_to_sink(
        &mut self,
        slot: Slot,
        message: IncomingMessage<'_>,
    ) -> bool {
        let sink = self.sinks.get_mut(slot);
        if !sink.gates.is_empty()
            && let Some(has_copy) =
                move_gate::check_gates(&sink.gates, message.key, self.source_shard)
        {
            return has_copy;
        }

        let pending_before = sink.pending_bytes;
        let sender = message.sender;
        if pending_before > 2 * BYTES_MAX {
            return false;
        }

        let is_rejected = pending_before > BYTES_MAX && !has_reply_in_payload(message.subject);
        let bytes = self.sinks.open_batch(slot).push(message, is_rejected);
        self.record_sink_arrivals(slot, sender, 1, bytes);
        true
    }

    /// Whether the slot has a sink that can accept any publish batch in full.
    #[inline]
    pub(in crate::router) fn accepts_publish_batch(&self, slot: Slot) -> bool {
        // Including its entries, a batch of minimal messages takes several times its wire size.
        self.sinks.get(slot).is_some_and(|sink| {
            sink.gates.is_empty() && sink.pending_bytes + 4 * PUBLISH_BATCH_BYTES_MAX <= BYTES_MAX
        })
    }

    /// Queues messages for the subscription `key`. [`Outboxes::accepts_publish_batch`] must be true
    /// for the slot.
    pub(in crate::router) fn deliver_publish_batch_to_sink(
        &mut self,
        slot: Slot,
        key: u64,
        sender: Sender,
        batch: PublishBatch<'_>,
    ) {
        let bytes = self.sinks.open_batch(slot).extend(key, sender, batch);
        self.record_sink_arrivals(slot, sender, batch.offset_table.len(), bytes);
    }

    /// Accounts for messages queued in a sink, and schedules its session.
    #[inline]
    fn record_sink_arrivals(&mut self, slot: Slot, sender: Sender, count: usize, bytes: usize) {
        self.sinks.received += count as u64;
        let sink = sink_in(&mut self.sinks.by_slot, slot);
        let pending_before = sink.pending_bytes;
        sink.pending_bytes += bytes;
        sink.received += count as u64;
        sink.credit += 2 * (count * cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP);

        if !sink.is_notified {
            sink.is_notified = true;
            self.sinks.unread.push(slot);
        }
        if sink.pending_bytes >= BATCH_BYTES && !sink.is_heavy {
            sink.is_heavy = true;
            self.work_lists.heavy.push(slot);
        }

        if pending_before > OUTBOX_SHARE_BYTES && sink.feeders.add(sender, bytes) {
            self.pause(sender, Pause::Long);
        }
        if self.stalls.has_probes() {
            self.answer_probe(slot, sender, pending_before);
        }
    }

    /// The total number of messages that this shard's sinks have received.
    pub fn total_sink_messages(&self) -> u64 {
        self.sinks.received
    }

    /// Takes a slot whose sink has new messages. Its session must keep reading, without further
    /// notification, until [`Outboxes::take_from_sink`] returns `None`.
    pub fn next_unread(&mut self) -> Option<Slot> {
        self.sinks.unread.pop()
    }

    /// Whether [`Outboxes::next_unread`] would return a slot.
    #[inline]
    pub fn has_unread(&self) -> bool {
        !self.sinks.unread.is_empty()
    }

    /// Takes the budget steps that a sink's session may spend immediately, once the sink holds a
    /// full batch. The steps are charged to the work that filled the sink.
    pub fn take_credit(&mut self, slot: Slot) -> u32 {
        let sink = self.sinks.get_mut(slot);
        sink.is_heavy = false;
        u32::try_from(std::mem::take(&mut sink.credit)).unwrap_or(u32::MAX)
    }

    /// The total number of messages that a sink has received.
    pub fn sink_message_count(&self, slot: Slot) -> u64 {
        self.sinks.get(slot).map_or(0, |sink| sink.received)
    }

    /// Takes a sink's oldest batch. The session must return it through [`Outboxes::finish_reading`]
    /// before taking another.
    pub fn take_from_sink(&mut self, slot: Slot) -> Option<SinkBatch> {
        let sink = self.sinks.get_mut(slot);
        let batch = sink.batches.pop_front();
        if batch.is_none() {
            assert_eq!(sink.pending_bytes, 0, "pending bytes are in a batch");
            sink.is_notified = false;
            sink.credit = 0;
        }
        batch
    }

    /// Returns a batch that the session has fully read.
    pub fn finish_reading(&mut self, slot: Slot, mut batch: SinkBatch) {
        let sink = self.sinks.get_mut(slot);
        sink.pending_bytes -= batch.bytes();
        if sink.pending_bytes <= OUTBOX_SHARE_BYTES / 2 {
            sink.feeders.release_all(|sender| self.resumes.push(sender));
        }

        if self.sinks.spare.len() < SPARE_MAX && batch.clear() {
            self.sinks.spare.push(batch);
        }
    }
}

/// Parses a sink subscription's key from its SID, which is the key in decimal.
#[inline]
pub(in crate::router) fn sink_key(sid: &[u8]) -> u64 {
    sid.iter()
        .fold(0, |key, digit| key * 10 + u64::from(digit - b'0'))
}

/// Whether a message wraps a client's request in a server's request. The client's reply subject is
/// then in the payload, so an error could not reach the client.
#[cold]
fn has_reply_in_payload(subject: &[u8]) -> bool {
    orphans::is_for_leader(orphans::original_subject(subject).unwrap_or(subject))
}

#[cfg(test)]
mod tests;
