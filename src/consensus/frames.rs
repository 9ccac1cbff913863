//! The frames that the members of a group exchange, and their wire format. *Hot path.*
//!
//! ```text
//! version | kind | group | sender's server | sender | receiver | body (depends on kind)
//! ```

use super::entry_cache::{EntryId, NUMBER_MAX, read_entries};
use super::{Peer, ReadIndex};
use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use trunkline_base::codec::{Decode, Encode};

/// The first byte of a frame. A server drops frames of any other version.
pub const VERSION: u8 = 1;

#[derive(Debug)]
pub struct Frame {
    pub group: u64,
    pub peer: Peer,
    pub from: u64,
    /// The receiving member, or 0 for whichever member is on the server.
    pub to: u64,
    pub body: Body,
}

#[derive(Debug)]
pub enum Body {
    Raft(Message),
    /// The last heartbeat before the group quiesces (stops sending heartbeats while it is idle).
    Quiesce(Message),
    /// A join request. The sender knows no leader, and may not be a member.
    Join {
        /// The sender's server has none of the log.
        is_empty: bool,
    },
    /// The sender has just become leader, and its group is short of members.
    Invite,
    /// A step of the snapshot transfer with this number.
    Snapshot(u64, SnapshotStep),
    /// A step in the repair of the message with this sequence.
    Repair(u64, RepairStep),
    /// Requests the read index from the leader. `term` is the sender's current term.
    ReadIndexRequest {
        round: u64,
        term: u64,
    },
    /// The sender has written, but not necessarily synced, the entries of this term's leader up to
    /// `index`.
    Written {
        term: u64,
        index: u64,
    },
    /// The response to `ReadIndexRequest`, from the leader of `term`.
    ReadIndexResponse {
        read_index: ReadIndex,
        term: u64,
    },
}

#[derive(Clone, Debug)]
pub enum SnapshotStep {
    /// The leader of `term` offers the member a snapshot.
    Offer {
        term: u64,
        /// The first and last sequence of each gap that data loss has left in the leader's log.
        gaps: Vec<(u64, u64)>,
    },
    /// The member requests the messages from sequence `next` on. It has the entries up to
    /// `applied`.
    Accept {
        next: u64,
        applied: u64,
        /// Whether the leader should send fork checks. Every member requests them. The simulator
        /// clears the flag to show that forks go unnoticed without the checks.
        supports_checks: bool,
    },
    /// A chunk of a slice, which is one batch of the snapshot's data. `is_last` marks the slice's
    /// last chunk. Chunks are numbered from 1, and number 0 cancels the snapshot.
    Chunk {
        number: u64,
        is_last: bool,
        bytes: Bytes,
    },
    /// The number of chunks that the member has applied.
    Ack(u64),
}

#[derive(Clone, Debug)]
pub enum RepairStep {
    /// Requests a message that is missing from the sender's files, which belong to `group`. The
    /// sender has already received `offset` bytes of it.
    Request {
        group: u64,
        offset: u64,
        /// The sender has waited a long time, and wants a response even from a lagging replica.
        is_urgent: bool,
    },
    /// A chunk of the change that stores the message. The whole change is `length` bytes long.
    Chunk {
        offset: u64,
        length: u64,
        bytes: Bytes,
    },
    /// The messages from this one up to `end` (exclusive) were removed.
    Removed { end: u64 },
    /// The sender has no information on the messages from this one up to `end` (exclusive).
    Unknown { end: u64 },
    /// The sender's history has forked from its leader's. It ends with this message, whose
    /// timestamp is `time`.
    Fork { time: u64 },
    /// The leader has recorded the loss caused by that fork.
    ForkRecorded,
    /// A [`crate::Testimony`]: a returning voter's report on the end of its log. The frame's
    /// sequence field carries the testimony's index.
    Testimony {
        member: u64,
        last_term: u64,
        term: u64,
    },
}

/// The raft-rs message types that may be sent over the network, indexed by frame kind.
const MESSAGE_TYPES: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgTimeoutNow,
];
const QUIESCE: u8 = 16;
const JOIN: u8 = 17;
const INVITE: u8 = 18;
const OFFER: u8 = 19;
const ACCEPT: u8 = 20;
const CHUNK: u8 = 21;
const SNAPSHOT_ACK: u8 = 22;
const READ_INDEX_REQUEST: u8 = 23;
const READ_INDEX_RESPONSE: u8 = 24;
const WRITTEN: u8 = 25;
const REPAIR: u8 = 26;

/// Maximum size of a message's context, which is a read's number or the marker that raft-rs uses
/// for a leadership transfer.
const CONTEXT_BYTES_MAX: usize = 32;

/// Maximum size of a frame, excluding its entries or chunk data: the version and kind, 11 varints
/// of up to 10 bytes, and the context with its length.
const HEADER_BYTES_MAX: usize = 2 + 11 * 10 + 1 + CONTEXT_BYTES_MAX;

impl Frame {
    /// Encodes the frame. Returns `None` for a raft-rs message that is local to its server.
    pub fn write(&self) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(self.max_encoded_len());
        self.write_with(&mut out, |out, payload| out.extend_from_slice(payload))?;
        Some(out)
    }

    /// Appends the encoded frame to `out`, or nothing for a local message. `write_payload` is
    /// called to emit the data of each entry or chunk.
    pub(super) fn write_with(
        &self,
        out: &mut Vec<u8>,
        mut write_payload: impl FnMut(&mut Vec<u8>, &Bytes),
    ) -> Option<()> {
        let kind = match &self.body {
            Body::Raft(message) => {
                let mut types = MESSAGE_TYPES.iter();
                u8::try_from(types.position(|kind| *kind == message.msg_type)?).ok()?
            }
            Body::Quiesce(_) => QUIESCE,
            Body::Join { .. } => JOIN,
            Body::Repair(..) => REPAIR,
            Body::Invite => INVITE,
            Body::Snapshot(_, SnapshotStep::Offer { .. }) => OFFER,
            Body::Snapshot(_, SnapshotStep::Accept { .. }) => ACCEPT,
            Body::Snapshot(_, SnapshotStep::Chunk { .. }) => CHUNK,
            Body::Snapshot(_, SnapshotStep::Ack(_)) => SNAPSHOT_ACK,
            Body::ReadIndexRequest { .. } => READ_INDEX_REQUEST,
            Body::ReadIndexResponse { .. } => READ_INDEX_RESPONSE,
            Body::Written { .. } => WRITTEN,
        };

        out.extend([VERSION, kind]);
        out.put_varints(&[self.group, self.peer.0, self.from, self.to]);

        match self.body {
            Body::Raft(ref message) | Body::Quiesce(ref message) => {
                out.put_varints(&[message.term, message.log_term, message.index]);
                out.put_varints(&[message.commit, message.commit_term]);
                out.put_varints(&[message.reject.into(), message.reject_hint]);
                out.put_string(&message.context);
                for entry in message.entries.iter() {
                    out.put_varints(&[entry.term, entry.data.len() as u64]);
                    write_payload(out, &entry.data);
                }
            }
            Body::Join { is_empty: true } => out.push(1),
            Body::Join { is_empty: false } | Body::Invite => {}
            Body::Repair(sequence, ref step) => {
                out.put_varint(sequence);
                out.put_varints(&step.to_numbers());
                if let RepairStep::Chunk { bytes, .. } = step {
                    write_payload(out, bytes);
                }
            }
            Body::Snapshot(snapshot, ref step) => {
                out.put_varint(snapshot);
                step.write_fields(out);
                if let SnapshotStep::Chunk { bytes, .. } = step {
                    write_payload(out, bytes);
                }
            }
            Body::ReadIndexRequest { round, term } => out.put_varints(&[round, term]),
            Body::Written { term, index } => out.put_varints(&[term, index]),
            Body::ReadIndexResponse { read_index, term } => {
                out.put_varints(&[read_index.round, read_index.index, term])
            }
        }
        Some(())
    }

    /// An upper bound on the encoded size.
    pub fn max_encoded_len(&self) -> usize {
        // An entry's term and length, like a gap's bounds, are two varints of at most 10 bytes
        // each.
        let payload = match &self.body {
            Body::Raft(message) => message
                .entries
                .iter()
                .map(|entry| entry.data.len() + 20)
                .sum(),
            Body::Snapshot(_, SnapshotStep::Chunk { bytes, .. })
            | Body::Repair(_, RepairStep::Chunk { bytes, .. }) => bytes.len(),
            Body::Snapshot(_, SnapshotStep::Offer { gaps, .. }) => 20 * gaps.len(),
            _ => 0,
        };
        HEADER_BYTES_MAX + payload
    }

    /// Decodes a frame. Returns `None` if `bytes` is not a valid frame of this version.
    pub fn read(bytes: &[u8]) -> Option<Frame> {
        Frame::read_with(bytes, Bytes::copy_from_slice)
    }

    /// Like [`Frame::read`], but does not copy the entries.
    pub fn read_shared(bytes: &Bytes) -> Option<Frame> {
        Frame::read_with(bytes, |part| bytes.slice_ref(part))
    }

    fn read_with(mut rest: &[u8], to_bytes: impl Fn(&[u8]) -> Bytes) -> Option<Frame> {
        if rest.take_byte()? != VERSION {
            return None;
        }
        let kind = rest.take_byte()?;
        let [group, peer, from, to] = rest.take_varints()?;
        if from == 0 || from == to {
            return None;
        }

        let body = match kind {
            QUIESCE => {
                let msg_type = MessageType::MsgHeartbeat;
                Body::Quiesce(read_message(msg_type, from, to, rest, to_bytes)?)
            }
            JOIN => Body::Join {
                is_empty: rest.take_varint() == Some(1),
            },
            REPAIR => {
                let sequence = rest.take_varint().filter(|sequence| *sequence < u64::MAX)?;
                Body::Repair(sequence, RepairStep::read(rest, to_bytes)?)
            }
            INVITE => Body::Invite,
            OFFER | ACCEPT | CHUNK | SNAPSHOT_ACK => {
                let snapshot = rest.take_varint()?;
                Body::Snapshot(snapshot, SnapshotStep::read(kind, rest, to_bytes)?)
            }
            READ_INDEX_REQUEST => {
                let [round, term] = rest.take_varints()?;
                Body::ReadIndexRequest { round, term }
            }
            WRITTEN => {
                let [term, index] = rest.take_varints()?;
                Body::Written { term, index }
            }
            READ_INDEX_RESPONSE => {
                // raft-rs uses term 0 for any entry that it does not have.
                let [round, index, term @ 1..=u64::MAX] = rest.take_varints()? else {
                    return None;
                };
                let read_index = ReadIndex { round, index };
                Body::ReadIndexResponse { read_index, term }
            }
            kind => {
                let msg_type = *MESSAGE_TYPES.get(usize::from(kind))?;
                Body::Raft(read_message(msg_type, from, to, rest, to_bytes)?)
            }
        };

        Some(Frame {
            group,
            peer: Peer(peer),
            from,
            to,
            body,
        })
    }
}

impl SnapshotStep {
    /// Encodes everything except a chunk's data.
    fn write_fields(&self, out: &mut Vec<u8>) {
        match *self {
            SnapshotStep::Offer { term, ref gaps } => {
                out.put_varint(term);
                for &(first, last) in gaps {
                    out.put_varints(&[first, last]);
                }
            }
            SnapshotStep::Accept {
                next,
                applied,
                supports_checks,
            } => {
                out.put_varints(&[next, applied]);
                if supports_checks {
                    out.push(1);
                }
            }
            SnapshotStep::Chunk {
                number, is_last, ..
            } => out.put_varints(&[number, is_last.into()]),
            SnapshotStep::Ack(chunks) => out.put_varint(chunks),
        }
    }

    fn read(kind: u8, mut rest: &[u8], to_bytes: impl Fn(&[u8]) -> Bytes) -> Option<SnapshotStep> {
        Some(match (kind, rest.take_varint()?) {
            (OFFER, term @ 1..NUMBER_MAX) => {
                let mut gaps = Vec::new();
                while !rest.is_empty() {
                    gaps.push(rest.take_varints::<2>()?.into());
                }
                SnapshotStep::Offer { term, gaps }
            }
            (ACCEPT, next) => SnapshotStep::Accept {
                next,
                applied: rest.take_varint()?,
                supports_checks: rest.take_varint() == Some(1),
            },
            (CHUNK, number) => SnapshotStep::Chunk {
                number,
                is_last: rest.take_varint()? != 0,
                bytes: to_bytes(rest),
            },
            (SNAPSHOT_ACK, chunks) => SnapshotStep::Ack(chunks),
            _ => return None,
        })
    }
}

impl RepairStep {
    /// The step's kind, followed by its fields.
    fn to_numbers(&self) -> [u64; 4] {
        match *self {
            RepairStep::Request {
                group,
                offset,
                is_urgent,
            } => [1, group, offset, is_urgent.into()],
            RepairStep::Chunk { offset, length, .. } => [2, offset, length, 0],
            RepairStep::Removed { end } => [3, end, 0, 0],
            RepairStep::Unknown { end } => [4, end, 0, 0],
            RepairStep::Fork { time } => [5, time, 0, 0],
            RepairStep::ForkRecorded => [6, 0, 0, 0],
            RepairStep::Testimony {
                member,
                last_term,
                term,
            } => [7, member, last_term, term],
        }
    }

    fn read(mut rest: &[u8], to_bytes: impl Fn(&[u8]) -> Bytes) -> Option<RepairStep> {
        Some(match rest.take_varints()? {
            [1, group, offset, is_urgent] => RepairStep::Request {
                group,
                offset,
                is_urgent: is_urgent != 0,
            },
            [2, offset, length, _] => RepairStep::Chunk {
                offset,
                length,
                bytes: to_bytes(rest),
            },
            [3, end, ..] => RepairStep::Removed { end },
            [4, end, ..] => RepairStep::Unknown { end },
            [5, time, ..] => RepairStep::Fork { time },
            [6, ..] => RepairStep::ForkRecorded,
            [7, member, last_term, term] => RepairStep::Testimony {
                member,
                last_term,
                term,
            },
            _ => return None,
        })
    }
}

/// Decodes and validates the body of a frame that carries a raft-rs message.
fn read_message(
    msg_type: MessageType,
    from: u64,
    to: u64,
    mut rest: &[u8],
    to_bytes: impl Fn(&[u8]) -> Bytes,
) -> Option<Message> {
    let fields = rest.take_varints()?;
    let [term, log_term, index, commit, commit_term, reject, hint] = fields;
    let context = rest.take_string()?;
    let is_in_range = term > 0 && fields.iter().all(|number| *number < NUMBER_MAX);
    if !is_in_range || context.len() > CONTEXT_BYTES_MAX {
        return None;
    }

    let entries = read_entries(rest, EntryId::new(index, log_term), to_bytes)?;
    let is_valid = match msg_type {
        // raft-rs uses term 0 for any entry that it does not have.
        MessageType::MsgAppend => {
            (1..=term).contains(&log_term) && entries.last().is_none_or(|last| last.term <= term)
        }
        _ => entries.is_empty(),
    };

    is_valid.then(|| Message {
        msg_type,
        to,
        from,
        term,
        log_term,
        index,
        commit,
        commit_term,
        reject_hint: hint,
        reject: reject != 0,
        context: Bytes::copy_from_slice(context),
        entries: entries.into(),
        ..Message::default()
    })
}
