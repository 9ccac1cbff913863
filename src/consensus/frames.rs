//! The frames that the members of a group exchange, and their wire format. *Hot path.*
//!
//! ```text
//! version | kind | group | sender's server | sender | receiver | body (depends on kind)
//! ```

use super::entry_cache::{NUMBER_MAX, read_entries_with};
use super::{Peer, ReadIndex};
use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use trunkline_base::codec::{Put, Take};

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
        /// The sender's server has none of the log. Releases before 0.6 do not send this.
        is_empty: bool,
    },
    /// The sender has just become leader, and its group is short of members.
    Invite,
    /// A step of the snapshot transfer with this number.
    Snapshot(u64, SnapshotStep),
    /// A step in the repair of the message with this sequence. Releases before 0.6 drop the frame.
    Repair(u64, RepairStep),
    /// Requests the read index from the leader. `term` is the sender's current term.
    ReadQuestion {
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
    ReadAnswer {
        answer: ReadIndex,
        term: u64,
    },
}

#[derive(Clone, Debug)]
pub enum SnapshotStep {
    /// The leader of `term` offers the member a snapshot.
    Offer {
        term: u64,
        /// The first and last sequence of each gap that data loss has left in the leader's log.
        /// Releases before 0.6 do not send this.
        gaps: Vec<(u64, u64)>,
    },
    /// The member requests the messages from sequence `next` on. It has the entries up to
    /// `applied`.
    Accept {
        next: u64,
        applied: u64,
        /// Whether the member supports checks. Releases before 0.5 abort a snapshot at a check, and
        /// do not send this.
        takes_checks: bool,
    },
    /// A chunk of a slice, which is one batch of the snapshot's data. `is_last` marks the slice's
    /// last chunk. Chunks are numbered from 1, and number 0 cancels the snapshot.
    Piece {
        number: u64,
        is_last: bool,
        bytes: Bytes,
    },
    /// The number of chunks that the member has applied.
    Taken(u64),
}

#[derive(Clone, Debug)]
pub enum RepairStep {
    /// Requests a message that is missing from the sender's files, which belong to `group`. The
    /// sender has already received `offset` bytes of it.
    Ask {
        group: u64,
        offset: u64,
        /// The sender has waited a long time, and wants a response even from a lagging replica.
        is_urgent: bool,
    },
    /// A chunk of the change that stores the message. The whole change is `length` bytes long.
    Piece {
        offset: u64,
        length: u64,
        bytes: Bytes,
    },
    /// The messages from this one up to `end` (exclusive) were removed.
    Removed { end: u64 },
    /// The sender has no information on the messages from this one up to `end` (exclusive).
    Lacks { end: u64 },
    /// The sender's history has forked from its leader's. It ends with this message, whose
    /// timestamp is `time`.
    Fork { time: u64 },
    /// The leader has recorded the loss caused by that fork.
    ForkNoted,
    /// A [`crate::Testimony`]: a returning voter's report on the end of its log. The frame's
    /// sequence field carries the testimony's index.
    Testimony {
        member: u64,
        last_term: u64,
        term: u64,
    },
}

/// The raft-rs message types that may be sent over the network, indexed by frame kind.
const MESSAGES: [MessageType; 9] = [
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
const PIECE: u8 = 21;
const TAKEN: u8 = 22;
const READ_QUESTION: u8 = 23;
const READ_ANSWER: u8 = 24;
const WRITTEN: u8 = 25;
const REPAIR: u8 = 26;

/// Maximum size of a message's context, which is a read's number or the marker that raft-rs uses
/// for a leadership transfer.
const CONTEXT_BYTES_MAX: usize = 32;

/// Maximum size of a frame, excluding its entries or chunk data: the version and kind, 11 varints
/// of up to 10 bytes, and the context with its length.
const HEAD_BYTES_MAX: usize = 2 + 11 * 10 + 1 + CONTEXT_BYTES_MAX;

impl Frame {
    /// Encodes the frame. Returns `None` for a raft-rs message that is local to its server.
    pub fn write(&self) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(self.size_max());
        self.write_around(&mut out, |out, payload| out.extend_from_slice(payload))?;
        Some(out)
    }

    /// Appends the encoded frame to `out`, or nothing for a local message. `write_payload` is
    /// called to emit the data of each entry or chunk.
    pub(super) fn write_around(
        &self,
        out: &mut Vec<u8>,
        mut put: impl FnMut(&mut Vec<u8>, &Bytes),
    ) -> Option<()> {
        let kind = match &self.body {
            Body::Raft(it) => {
                u8::try_from(MESSAGES.iter().position(|kind| *kind == it.msg_type)?).ok()?
            }
            Body::Quiesce(_) => QUIESCE,
            Body::Join { .. } => JOIN,
            Body::Repair(..) => REPAIR,
            Body::Invite => INVITE,
            Body::Snapshot(_, SnapshotStep::Offer { .. }) => OFFER,
            Body::Snapshot(_, SnapshotStep::Accept { .. }) => ACCEPT,
            Body::Snapshot(_, SnapshotStep::Piece { .. }) => PIECE,
            Body::Snapshot(_, SnapshotStep::Taken(_)) => TAKEN,
            Body::ReadQuestion { .. } => READ_QUESTION,
            Body::ReadAnswer { .. } => READ_ANSWER,
            Body::Written { .. } => WRITTEN,
        };
        out.extend([VERSION, kind]);
        out.numbers(&[self.group, self.peer.0, self.from, self.to]);
        match self.body {
            Body::Raft(ref it) | Body::Quiesce(ref it) => {
                out.numbers(&[it.term, it.log_term, it.index, it.commit, it.commit_term]);
                out.numbers(&[it.reject.into(), it.reject_hint]);
                out.string(&it.context);
                for entry in it.entries.iter() {
                    out.numbers(&[entry.term, entry.data.len() as u64]);
                    put(out, &entry.data);
                }
            }
            Body::Join { is_empty } => out.extend(is_empty.then_some(1)),
            Body::Invite => {}
            Body::Repair(sequence, ref step) => {
                out.number(sequence);
                out.numbers(&step.numbers());
                if let RepairStep::Piece { bytes, .. } = step {
                    put(out, bytes);
                }
            }
            Body::Snapshot(snapshot, SnapshotStep::Offer { term, ref gaps }) => {
                out.numbers(&[snapshot, term]);
                gaps.iter().for_each(|gap| out.numbers(&[gap.0, gap.1]));
            }
            Body::Snapshot(
                snapshot,
                SnapshotStep::Accept {
                    next,
                    applied,
                    takes_checks,
                },
            ) => {
                out.numbers(&[snapshot, next, applied]);
                out.extend(takes_checks.then_some(1));
            }
            Body::Snapshot(
                snapshot,
                SnapshotStep::Piece {
                    number,
                    is_last,
                    ref bytes,
                },
            ) => {
                out.numbers(&[snapshot, number, is_last.into()]);
                put(out, bytes);
            }
            Body::Snapshot(snapshot, SnapshotStep::Taken(pieces)) => {
                out.numbers(&[snapshot, pieces])
            }
            Body::ReadQuestion { round, term } => out.numbers(&[round, term]),
            Body::Written { term, index } => out.numbers(&[term, index]),
            Body::ReadAnswer { answer, term } => out.numbers(&[answer.round, answer.index, term]),
        }
        Some(())
    }

    /// An upper bound on the encoded size.
    pub fn size_max(&self) -> usize {
        // An entry's term and length, like a gap's bounds, are two varints of at most 10 bytes
        // each.
        let payload = match &self.body {
            Body::Raft(it) => it.entries.iter().map(|entry| entry.data.len() + 20).sum(),
            Body::Snapshot(_, SnapshotStep::Piece { bytes, .. })
            | Body::Repair(_, RepairStep::Piece { bytes, .. }) => bytes.len(),
            Body::Snapshot(_, SnapshotStep::Offer { gaps, .. }) => 20 * gaps.len(),
            _ => 0,
        };
        HEAD_BYTES_MAX + payload
    }

    /// Decodes a frame. Returns `None` if `bytes` is not a valid frame of this version.
    pub fn read(bytes: &[u8]) -> Option<Frame> {
        Frame::read_with(bytes, Bytes::copy_from_slice)
    }

    /// Like [`Frame::read`], but does not copy the entries.
    pub fn read_shared(bytes: &Bytes) -> Option<Frame> {
        Frame::read_with(bytes, |part| bytes.slice_ref(part))
    }

    fn read_with(mut rest: &[u8], keep: impl Fn(&[u8]) -> Bytes) -> Option<Frame> {
        rest.byte().filter(|version| *version == VERSION)?;
        let kind = rest.byte()?;
        let [group, peer, from, to] = rest.numbers()?;
        let body = match kind {
            QUIESCE => Body::Quiesce(message(MessageType::MsgHeartbeat, from, to, rest, keep)?),
            JOIN => Body::Join {
                is_empty: rest.number() == Some(1),
            },
            REPAIR => {
                let sequence = rest.number().filter(|it| *it < u64::MAX)?;
                Body::Repair(sequence, RepairStep::read(rest, keep)?)
            }
            INVITE => Body::Invite,
            OFFER => {
                let [snapshot, term] = rest.numbers()?;
                (1..NUMBER_MAX).contains(&term).then_some(())?;
                let mut gaps = Vec::new();
                while !rest.is_empty() {
                    gaps.push(rest.numbers::<2>()?.into());
                }
                Body::Snapshot(snapshot, SnapshotStep::Offer { term, gaps })
            }
            ACCEPT => {
                let [snapshot, next, applied] = rest.numbers()?;
                let takes_checks = rest.number() == Some(1);
                Body::Snapshot(
                    snapshot,
                    SnapshotStep::Accept {
                        next,
                        applied,
                        takes_checks,
                    },
                )
            }
            PIECE => {
                let [snapshot, number, is_last] = rest.numbers()?;
                Body::Snapshot(
                    snapshot,
                    SnapshotStep::Piece {
                        number,
                        is_last: is_last != 0,
                        bytes: keep(rest),
                    },
                )
            }
            TAKEN => {
                let [snapshot, pieces] = rest.numbers()?;
                Body::Snapshot(snapshot, SnapshotStep::Taken(pieces))
            }
            READ_QUESTION => {
                let [round, term] = rest.numbers()?;
                Body::ReadQuestion { round, term }
            }
            WRITTEN => {
                let [term, index] = rest.numbers()?;
                Body::Written { term, index }
            }
            READ_ANSWER => {
                let [round, index, term] = rest.numbers()?;
                // raft-rs uses term 0 for any entry that it does not have.
                (term > 0).then_some(())?;
                let answer = ReadIndex { round, index };
                Body::ReadAnswer { answer, term }
            }
            kind => Body::Raft(message(
                *MESSAGES.get(usize::from(kind))?,
                from,
                to,
                rest,
                keep,
            )?),
        };
        (from != 0 && from != to).then_some(Frame {
            group,
            peer: Peer(peer),
            from,
            to,
            body,
        })
    }
}

impl RepairStep {
    /// The step's kind, followed by its fields.
    fn numbers(&self) -> [u64; 4] {
        match *self {
            RepairStep::Ask {
                group,
                offset,
                is_urgent,
            } => [1, group, offset, is_urgent.into()],
            RepairStep::Piece { offset, length, .. } => [2, offset, length, 0],
            RepairStep::Removed { end } => [3, end, 0, 0],
            RepairStep::Lacks { end } => [4, end, 0, 0],
            RepairStep::Fork { time } => [5, time, 0, 0],
            RepairStep::ForkNoted => [6, 0, 0, 0],
            RepairStep::Testimony {
                member,
                last_term,
                term,
            } => [7, member, last_term, term],
        }
    }

    fn read(mut rest: &[u8], keep: impl Fn(&[u8]) -> Bytes) -> Option<RepairStep> {
        Some(match rest.numbers()? {
            [1, group, offset, is_urgent] => RepairStep::Ask {
                group,
                offset,
                is_urgent: is_urgent != 0,
            },
            [2, offset, length, _] => RepairStep::Piece {
                offset,
                length,
                bytes: keep(rest),
            },
            [3, end, ..] => RepairStep::Removed { end },
            [4, end, ..] => RepairStep::Lacks { end },
            [5, time, ..] => RepairStep::Fork { time },
            [6, ..] => RepairStep::ForkNoted,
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
fn message(
    msg_type: MessageType,
    from: u64,
    to: u64,
    mut rest: &[u8],
    keep: impl Fn(&[u8]) -> Bytes,
) -> Option<Message> {
    let numbers @ [
        term,
        log_term,
        index,
        commit,
        commit_term,
        reject,
        reject_hint,
    ] = rest.numbers()?;
    let context = rest
        .string()
        .filter(|bytes| bytes.len() <= CONTEXT_BYTES_MAX)?;
    if term == 0 || numbers.iter().any(|number| *number >= NUMBER_MAX) {
        return None;
    }
    let entries = read_entries_with(rest, (index, log_term), keep)?;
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
        reject_hint,
        reject: reject != 0,
        context: Bytes::copy_from_slice(context),
        entries: entries.into(),
        ..Message::default()
    })
}
