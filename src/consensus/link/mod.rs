//! One end of a replica link: a connection that carries the frames (Raft messages) of many groups
//! between a local shard and a shard of another server. *Hot path.*
//!
//! | file | what it does |
//! |---|---|
//! | `records` | the wire format, with its reader and writer |
//! | `queue` | queued frames per stream, and the splitting of large frames |
//! | `pacing` | limits the bytes in flight |
//!
//! Invariants
//! - Votes, heartbeats and responses are sent immediately. Only the bytes in flight are ahead of
//!   them.
//! - The appends of one stream stay in order, and so do the chunks of its snapshots.
//! - Whenever frames are queued, enough bytes are in flight that the peer will send an
//!   acknowledgement.

mod pacing;
mod queue;
mod records;

use crate::{Body, Frame, RepairStep, SnapshotStep};
use bytes::Bytes;
use pacing::Pacing;
use queue::{Queue, is_large};
use raft::eraftpb::MessageType;
use records::{Reader, Record, Writer};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// The destination of a frame: a stream, and the id of its JetStream cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub cluster: u64,
    pub stream: u64,
}

/// Receives the connection's outgoing bytes, in order.
pub trait Sink {
    fn write(&mut self, fill: impl FnOnce(&mut Vec<u8>));
    /// Appends bytes without copying them.
    fn write_shared(&mut self, bytes: Bytes);
    /// Number of bytes not yet written to the socket.
    fn pending(&self) -> usize;
}

/// A received record that the owner must handle.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are frames")]
pub enum Incoming {
    Frame(Address, Frame),
    /// A stream's number, and the shard on which the peer runs that stream.
    Moved(u64, u8),
}

/// The peer sent bytes that violate the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

#[derive(Debug)]
pub struct Channel {
    reader: Reader,
    pacing: Pacing,
    entries: Queue,
    snapshots: Queue,
    /// Bytes of entries sent while a snapshot was queued.
    bytes_since_snapshot_part: usize,
    /// Total bytes received, and how many of them have been acknowledged.
    received: u64,
    acked: u64,
    /// From this time on, the lower threshold `TRICKLE_BYTES` triggers an acknowledgement.
    trickle_at: MonoTime,
}

/// Decodes the frames in one direction of a link, for an observer of both ends.
#[derive(Debug, Default)]
pub struct Tap(Reader);

/// Frames that may exceed this size are sent in parts of this size.
const PART_BYTES: usize = 16 << 10;
/// Number of unacknowledged bytes that triggers an acknowledgement. From `PIGGYBACK_ACK_BYTES` on,
/// an acknowledgement is also sent along with an outgoing frame.
const ACK_BYTES: u64 = 16 << 10;
const PIGGYBACK_ACK_BYTES: u64 = 2 << 10;
/// A lower acknowledgement threshold for bytes that arrive slowly. Without it, the sender would
/// give up on the link.
const TRICKLE_BYTES: u64 = 4 << 10;
const TRICKLE_AFTER: Duration = Duration::from_millis(250);
/// Queued frames are moved to the sink while it holds less than this. This also bounds the work of
/// one call.
const SINK_FILL_BYTES: usize = 1 << 20;
/// A sink that holds more than this is not being read by the peer, so nothing more is added.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// Size limits of the queues. Queued entries share their memory with the groups.
const ENTRIES_BYTES_MAX: usize = 64 << 20;
const ENTRIES_BYTES_MIN: usize = 4 << 20;
const SNAPSHOTS_BYTES_MAX: usize = 128 << 20;
/// A queued snapshot sends one part after this many bytes of entries. If it were starved, the
/// receiver would abort it.
const BYTES_BETWEEN_SNAPSHOT_PARTS_MAX: usize = 7 * PART_BYTES;

impl Channel {
    /// `round_trip` is the round-trip time of the handshake.
    pub fn new(round_trip: Duration, now: MonoTime) -> Channel {
        Channel {
            reader: Reader::default(),
            pacing: Pacing::new(round_trip, now),
            entries: Queue::new(0, ENTRIES_BYTES_MAX),
            snapshots: Queue::new(1, SNAPSHOTS_BYTES_MAX),
            bytes_since_snapshot_part: 0,
            received: 0,
            acked: 0,
            trickle_at: now.after(TRICKLE_AFTER),
        }
    }

    /// Sizes the entry queue for a server whose [`crate::Budget`] has this limit. The queue of a
    /// slow link keeps entries in memory after their group has dropped them.
    pub fn set_budget(&mut self, limit: u64) {
        let half = usize::try_from(limit / 2).unwrap_or(usize::MAX);
        self.entries.bytes_max = half.clamp(ENTRIES_BYTES_MIN, ENTRIES_BYTES_MAX);
    }

    /// Total bytes sent and received.
    pub fn traffic(&self) -> (u64, u64) {
        (self.pacing.sent, self.received)
    }

    /// When the peer last acknowledged part of a backlog.
    pub fn last_progress_at(&self) -> MonoTime {
        self.pacing.last_progress_at
    }

    pub fn queued_bytes(&self) -> usize {
        self.entries.bytes() + self.snapshots.bytes()
    }

    /// Sends or queues a frame. Returns `false` if the queue or the sink is full.
    pub fn send(&mut self, to: Address, frame: Frame, sink: &mut impl Sink, now: MonoTime) -> bool {
        if let Some(queue) = self.queue_for(to, &frame, now) {
            let is_queued = queue.push(to, frame);
            self.send_queued(sink, now);
            return is_queued;
        }
        if sink.pending() >= PENDING_BYTES_MAX {
            return false;
        }

        self.acknowledge(PIGGYBACK_ACK_BYTES, sink);
        self.writer(sink).frame(to, &frame);
        true
    }

    /// The queue in which a frame must wait, or `None` if it is sent immediately.
    #[inline]
    fn queue_for(&mut self, to: Address, frame: &Frame, now: MonoTime) -> Option<&mut Queue> {
        let must_wait = match &frame.body {
            Body::Snapshot(_, SnapshotStep::Chunk { .. })
            | Body::Repair(_, RepairStep::Chunk { .. }) => return Some(&mut self.snapshots),
            Body::Raft(message) if !message.entries.is_empty() => {
                !self.entries.is_empty() || is_large(frame) || !self.pacing.poll_capacity(now)
            }
            Body::Raft(message) if message.msg_type != MessageType::MsgAppend => false,
            // An empty append or a quiesce frame must not overtake the stream's queued appends. An
            // append that arrived after the quiesce frame would keep the follower awake forever.
            Body::Raft(_) | Body::Quiesce(_) => self.entries.contains(to),
            Body::Join { .. } | Body::Invite | Body::Snapshot(..) | Body::Repair(..) => false,
            Body::ReadIndexRequest { .. }
            | Body::ReadIndexResponse { .. }
            | Body::Written { .. } => false,
        };
        must_wait.then_some(&mut self.entries)
    }

    /// Notifies the peer that a stream is on another shard of this server.
    pub fn redirect(&mut self, stream: u64, shard: u8, sink: &mut impl Sink) {
        if sink.pending() < PENDING_BYTES_MAX {
            self.writer(sink).moved(stream, shard);
        }
    }

    /// Sends an untimed probe, which the peer echoes.
    pub fn ping(&mut self, sink: &mut impl Sink) {
        if sink.pending() < PENDING_BYTES_MAX {
            self.writer(sink).probe(false);
        }
    }

    /// Consumes `bytes` until a record for the owner is complete or the input is exhausted. Call
    /// [`Channel::finish_reading`] after the last call.
    ///
    /// # Errors
    /// If the input is malformed. The connection must then be closed.
    pub fn read(
        &mut self,
        bytes: &mut &[u8],
        sink: &mut impl Sink,
        now: MonoTime,
    ) -> Result<Option<Incoming>, Malformed> {
        loop {
            let len_before = bytes.len();
            let record = self.reader.next(bytes)?;
            self.received += (len_before - bytes.len()) as u64;

            match record {
                None => return Ok(None),
                Some(Record::Incoming(incoming)) => return Ok(Some(incoming)),
                Some(Record::Ack(total)) => self.pacing.handle_ack(total, now)?,
                // The peer keeps probing without reading the echoes.
                Some(Record::Probe(_)) if sink.pending() >= 2 * PENDING_BYTES_MAX => {
                    return Err(Malformed);
                }
                Some(Record::Probe(is_timed)) => self.writer(sink).echo(is_timed),
                // Only the echo of a timed probe measures the round trip.
                Some(Record::Echo(true)) => self.pacing.handle_echo(now),
                Some(Record::Echo(false)) => {}
            }
        }
    }

    /// Acknowledges the received bytes, and sends queued frames if the peer's acknowledgements have
    /// freed capacity.
    pub fn finish_reading(&mut self, sink: &mut impl Sink, now: MonoTime) {
        let threshold = if self.trickle_at <= now {
            TRICKLE_BYTES
        } else {
            ACK_BYTES
        };
        if self.received - self.acked >= threshold {
            self.trickle_at = now.after(TRICKLE_AFTER);
            self.acknowledge(threshold, sink);
        }

        self.send_queued(sink, now);
    }

    fn acknowledge(&mut self, threshold: u64, sink: &mut impl Sink) {
        let total = self.received;
        if total - self.acked >= threshold {
            self.acked = total;
            self.writer(sink).ack(total);
        }
    }

    fn send_queued(&mut self, sink: &mut impl Sink, now: MonoTime) {
        while !(self.entries.is_empty() && self.snapshots.is_empty()) {
            if self.pacing.poll_probe(now) {
                self.writer(sink).probe(true);
            }
            if !self.pacing.poll_capacity(now) || sink.pending() >= SINK_FILL_BYTES {
                return;
            }

            // Entries come first, but must not starve snapshots.
            let is_snapshot_due = self.entries.is_empty()
                || self.bytes_since_snapshot_part >= BYTES_BETWEEN_SNAPSHOT_PARTS_MAX;
            let mut writer = Writer::new(sink, &mut self.pacing.sent);
            if self.snapshots.is_empty() {
                self.entries.send_next(&mut writer);
            } else if is_snapshot_due {
                self.snapshots.send_next(&mut writer);
                self.bytes_since_snapshot_part = 0;
            } else {
                self.bytes_since_snapshot_part += self.entries.send_next(&mut writer);
            }
        }
    }

    fn writer<'a, S: Sink>(&'a mut self, sink: &'a mut S) -> Writer<'a, S> {
        Writer::new(sink, &mut self.pacing.sent)
    }

    /// Panics if the queues are inconsistent. Tests call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            entries,
            snapshots,
            // No invariants to check.
            reader: _,
            pacing: _,
            bytes_since_snapshot_part: _,
            received: _,
            acked: _,
            trickle_at: _,
        } = self;
        entries.check_invariants();
        snapshots.check_invariants();
    }
}

impl Tap {
    /// Consumes `bytes` until a frame is complete or the input is exhausted.
    ///
    /// # Errors
    /// Same as [`Channel::read`].
    pub fn next_frame(&mut self, bytes: &mut &[u8]) -> Result<Option<(Address, Frame)>, Malformed> {
        while let Some(record) = self.0.next(bytes)? {
            if let Record::Incoming(Incoming::Frame(to, frame)) = record {
                return Ok(Some((to, frame)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
