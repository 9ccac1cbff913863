//! One end of a replica link: a connection that carries the frames of many groups between a shard
//! here and a shard of another server. *Hot path.*
//!
//! | file | what it does |
//! |---|---|
//! | `records` | the bytes on the connection, and their reader |
//! | `queue` | frames that wait, by stream, and the parts of large ones |
//! | `pacing` | how many bytes may be in flight |
//!
//! Invariants
//! - Votes, heartbeats and responses leave at once. Only the bytes in flight are ahead of them.
//! - The appends of one stream keep their order, and so do the pieces of its snapshots.
//! - While frames wait, so many bytes are in flight that the other end will acknowledge some.

mod pacing;
mod queue;
mod records;

use crate::{Body, Frame, RepairStep, SnapshotStep};
use bytes::Bytes;
use pacing::Pacing;
use queue::Queue;
use raft::eraftpb::MessageType;
use records::{Reader, Record, Writer};
use std::time::Duration;
use trunkline_base::clock::Now;

/// The stream that a frame is for, in the JetStream cluster with that id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub cluster: u64,
    pub stream: u64,
}

/// Takes the bytes for the connection, in order.
pub trait Sink {
    fn write(&mut self, say: impl FnOnce(&mut Vec<u8>));
    /// Appends bytes without a copy.
    fn share(&mut self, bytes: Bytes);
    /// The bytes that the kernel has not taken yet.
    fn pending(&self) -> usize;
}

/// A record of the other end that concerns the owner.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are frames")]
pub enum Arrival {
    Frame(Address, Frame),
    /// The other server has this stream on that shard.
    Moved(u64, u8),
}

/// The other end has sent bytes that no server writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

#[derive(Debug)]
pub struct Channel {
    reader: Reader,
    pacing: Pacing,
    entries: Queue,
    snapshots: Queue,
    /// Bytes of entries that have left while a snapshot has waited.
    overtaken: usize,
    /// Bytes that have come, and how many of them the other end knows of.
    received: u64,
    reported: u64,
    /// From then on, fewer bytes are acknowledged by themselves.
    trickle_at: Now,
}

/// Reads the frames in the bytes of one direction of a link, for an observer of both ends.
#[derive(Debug, Default)]
pub struct Tap(Reader);

/// A frame that may be longer travels in parts of this size.
const PART_BYTES: usize = 16 << 10;
/// So many received bytes are acknowledged at once, and fewer only beside a frame.
const ACK_BYTES: u64 = 16 << 10;
const ACK_BESIDE_BYTES: u64 = 2 << 10;
/// Bytes that come slowly are acknowledged sooner, or their sender would give the link up.
const TRICKLE_BYTES: u64 = 4 << 10;
const TRICKLE_AFTER: Duration = Duration::from_millis(250);
/// Queued frames move to the sink while it has less than this. It also limits one call.
const PENDING_BYTES: usize = 1 << 20;
/// A sink with more is not read by the other end, and gets nothing more.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// The limits of the queues. Their entries are shared with the groups.
const ENTRIES_BYTES_MAX: usize = 64 << 20;
const ENTRIES_BYTES_MIN: usize = 4 << 20;
const SNAPSHOTS_BYTES_MAX: usize = 128 << 20;
/// A snapshot gets one part after so many bytes of entries. Without any, its member would give it
/// up.
const OVERTAKEN_BYTES_MAX: usize = 7 * PART_BYTES;

impl Channel {
    /// `round_trip` is that of the handshake.
    pub fn new(round_trip: Duration, now: Now) -> Channel {
        Channel {
            reader: Reader::default(),
            pacing: Pacing::new(round_trip, now),
            entries: Queue::new(0, ENTRIES_BYTES_MAX),
            snapshots: Queue::new(1, SNAPSHOTS_BYTES_MAX),
            overtaken: 0,
            received: 0,
            reported: 0,
            trickle_at: now.after(TRICKLE_AFTER),
        }
    }

    /// Fits the queue of entries to a server whose [`crate::Budget`] has this limit. The queue
    /// of a slow link keeps entries in memory that their group has dropped.
    pub fn fit_budget(&mut self, limit: u64) {
        let half = usize::try_from(limit / 2).unwrap_or(usize::MAX);
        self.entries.bytes_max = half.clamp(ENTRIES_BYTES_MIN, ENTRIES_BYTES_MAX);
    }

    /// The bytes that have been sent, and those that have been received.
    pub fn traffic(&self) -> (u64, u64) {
        (self.pacing.sent, self.received)
    }

    /// When the other end has last acknowledged a part of a backlog.
    pub fn moved_at(&self) -> Now {
        self.pacing.moved_at
    }

    pub fn queued_bytes(&self) -> usize {
        self.entries.bytes() + self.snapshots.bytes()
    }

    /// Sends or queues a frame. Returns `false` if there is no room for it.
    pub fn send(&mut self, to: Address, frame: Frame, sink: &mut impl Sink, now: Now) -> bool {
        let queue = match &frame.body {
            Body::Snapshot(_, SnapshotStep::Piece { .. })
            | Body::Repair(_, RepairStep::Piece { .. }) => Some(&mut self.snapshots),
            Body::Raft(it) if !it.entries.is_empty() => {
                let is_next = self.entries.is_empty() && frame.size_max() <= PART_BYTES;
                (!is_next || !self.pacing.has_room(now)).then_some(&mut self.entries)
            }
            Body::Raft(it) if it.msg_type != MessageType::MsgAppend => None,
            // An append behind the last heartbeat would wake the follower for good.
            Body::Raft(_) | Body::Quiesce(_) => Some(&mut self.entries).filter(|it| it.has(to)),
            Body::Join { .. } | Body::Invite | Body::Snapshot(..) | Body::Repair(..) => None,
            Body::ReadQuestion { .. } | Body::ReadAnswer { .. } | Body::Written { .. } => None,
        };
        if let Some(queue) = queue {
            let is_queued = queue.push(to, frame);
            self.send_queued(sink, now);
            return is_queued;
        }
        let has_room = sink.pending() < PENDING_BYTES_MAX;
        if has_room {
            self.acknowledge(ACK_BESIDE_BYTES, sink);
            self.writer(sink).frame(to, &frame);
        }
        has_room
    }

    /// Tells the other end that a stream is on another shard of this server.
    pub fn redirect(&mut self, stream: u64, shard: u8, sink: &mut impl Sink) {
        if sink.pending() < PENDING_BYTES_MAX {
            self.writer(sink).moved(stream, shard);
        }
    }

    /// Makes the other end send something.
    pub fn ping(&mut self, sink: &mut impl Sink) {
        if sink.pending() < PENDING_BYTES_MAX {
            self.writer(sink).probe(false);
        }
    }

    /// Takes bytes off the front until something has arrived, or none are left.
    /// [`Channel::finish_reading`] follows the last call.
    ///
    /// # Errors
    /// If the connection must be closed.
    pub fn read(
        &mut self,
        bytes: &mut &[u8],
        sink: &mut impl Sink,
        now: Now,
    ) -> Result<Option<Arrival>, Malformed> {
        loop {
            let before = bytes.len();
            let record = self.reader.next(bytes)?;
            self.received += (before - bytes.len()) as u64;
            match record {
                None => return Ok(None),
                Some(Record::Arrival(arrival)) => return Ok(Some(arrival)),
                Some(Record::Ack(total)) => self.pacing.note_ack(total, now)?,
                Some(Record::Probe(_)) if sink.pending() >= 2 * PENDING_BYTES_MAX => {
                    return Err(Malformed);
                }
                Some(Record::Probe(is_timed)) => self.writer(sink).echo(is_timed),
                Some(Record::Echo(true)) => self.pacing.note_echo(now),
                Some(Record::Echo(false)) => {}
            }
        }
    }

    /// Acknowledges what has come, and uses the room that the other end has made.
    pub fn finish_reading(&mut self, sink: &mut impl Sink, now: Now) {
        let at_least = if self.trickle_at <= now {
            TRICKLE_BYTES
        } else {
            ACK_BYTES
        };
        if self.received - self.reported >= at_least {
            self.trickle_at = now.after(TRICKLE_AFTER);
            self.acknowledge(at_least, sink);
        }
        self.send_queued(sink, now);
    }

    fn acknowledge(&mut self, at_least: u64, sink: &mut impl Sink) {
        let total = self.received;
        if total - self.reported >= at_least {
            self.reported = total;
            self.writer(sink).ack(total);
        }
    }

    fn send_queued(&mut self, sink: &mut impl Sink, now: Now) {
        while !(self.entries.is_empty() && self.snapshots.is_empty()) {
            if self.pacing.begin_probe(now) {
                self.writer(sink).probe(true);
            }
            if !self.pacing.has_room(now) || sink.pending() >= PENDING_BYTES {
                return;
            }
            let is_due = self.entries.is_empty() || self.overtaken >= OVERTAKEN_BYTES_MAX;
            let mut writer = Writer::new(sink, &mut self.pacing.sent);
            if self.snapshots.is_empty() {
                self.entries.send_next(&mut writer);
            } else if is_due {
                self.snapshots.send_next(&mut writer);
                self.overtaken = 0;
            } else {
                self.overtaken += self.entries.send_next(&mut writer);
            }
        }
    }

    fn writer<'a, S: Sink>(&'a mut self, sink: &'a mut S) -> Writer<'a, S> {
        Writer::new(sink, &mut self.pacing.sent)
    }

    /// Panics if its queues contradict themselves. Tests call it after each step.
    pub fn check_invariants(&self) {
        let Self {
            entries,
            snapshots,
            // These have no rule here.
            reader: _,
            pacing: _,
            overtaken: _,
            received: _,
            reported: _,
            trickle_at: _,
        } = self;
        entries.check_invariants();
        snapshots.check_invariants();
    }
}

impl Tap {
    /// Takes bytes off the front until a frame is whole, or none are left.
    ///
    /// # Errors
    /// As [`Channel::read`].
    pub fn next_frame(&mut self, bytes: &mut &[u8]) -> Result<Option<(Address, Frame)>, Malformed> {
        while let Some(record) = self.0.next(bytes)? {
            if let Record::Arrival(Arrival::Frame(to, frame)) = record {
                return Ok(Some((to, frame)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
