//! What the members of a group say to each other. *Hot path.*
//!
//! ```text
//! version | kind | group, the sender's server, the sender, the receiver | the rest, by its kind
//! ```

use super::Peer;
use super::window::{NUMBER_MAX, read_entries, write_entries};
use raft::eraftpb::{Message, MessageType};
use trunkline_base::codec::{Put, Take};

/// The first byte of a frame. A server drops frames of any other version.
pub const VERSION: u8 = 1;

#[derive(Debug)]
pub struct Frame<'a> {
    pub group: u64,
    pub peer: Peer,
    pub from: u64,
    /// 0: whichever member is on the server.
    pub to: u64,
    pub body: Body<'a>,
}

#[derive(Debug)]
pub enum Body<'a> {
    Raft(Box<Message>),
    /// A heartbeat after which no further ones come.
    Rest(Box<Message>),
    /// The sender knows no leader, and may be no member.
    Join,
    /// The sender has just begun to lead, and lacks members.
    Invite,
    /// A step of the copy with this number.
    Copy(u64, CopyStep<'a>),
}

#[derive(Clone, Copy, Debug)]
pub enum CopyStep<'a> {
    /// The leader of this term has a copy for the member.
    Offer { term: u64 },
    /// The member wants the messages from this one on. It has the entries up to `applied`.
    Accept { next: u64, applied: u64 },
    /// A piece of a slice. Pieces are numbered from 1.
    Piece {
        number: u64,
        is_last: bool,
        bytes: &'a [u8],
    },
    /// The member has applied so many pieces.
    Taken(u64),
}

/// The library's messages that may cross the network, by the kind of their frames.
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
const REST: u8 = 16;
const JOIN: u8 = 17;
const INVITE: u8 = 18;
const OFFER: u8 = 19;
const ACCEPT: u8 = 20;
const PIECE: u8 = 21;
const TAKEN: u8 = 22;

/// Bytes of the context of a message: the number of a read, or the library's word for a transfer.
const CONTEXT_BYTES_MAX: usize = 32;

impl<'a> Frame<'a> {
    /// `None` for a message of the library that stays on its server.
    pub fn write(&self) -> Option<Vec<u8>> {
        let begin = |kind: u8, numbers: &[u64], bytes: usize| {
            let mut out = Vec::with_capacity(96 + bytes);
            out.extend([VERSION, kind]);
            out.numbers(&[self.group, self.peer.0, self.from, self.to]);
            out.numbers(numbers);
            out
        };
        let with_message = |kind: u8, it: &Message| {
            let numbers = [
                it.term,
                it.log_term,
                it.index,
                it.commit,
                it.commit_term,
                it.reject.into(),
                it.reject_hint,
            ];
            let bytes = it.entries.iter().map(|entry| entry.data.len() + 16).sum();
            let mut out = begin(kind, &numbers, bytes);
            out.string(&it.context);
            write_entries(it.entries.iter(), &mut out);
            out
        };
        Some(match self.body {
            Body::Raft(ref message) => {
                let kind = MESSAGES.iter().position(|kind| *kind == message.msg_type)?;
                with_message(u8::try_from(kind).ok()?, message)
            }
            Body::Rest(ref message) => with_message(REST, message),
            Body::Join => begin(JOIN, &[], 0),
            Body::Invite => begin(INVITE, &[], 0),
            Body::Copy(copy, CopyStep::Offer { term }) => begin(OFFER, &[copy, term], 0),
            Body::Copy(copy, CopyStep::Accept { next, applied }) => {
                begin(ACCEPT, &[copy, next, applied], 0)
            }
            Body::Copy(
                copy,
                CopyStep::Piece {
                    number,
                    is_last,
                    bytes,
                },
            ) => {
                let mut out = begin(PIECE, &[copy, number, is_last.into()], bytes.len());
                out.extend_from_slice(bytes);
                out
            }
            Body::Copy(copy, CopyStep::Taken(pieces)) => begin(TAKEN, &[copy, pieces], 0),
        })
    }

    /// `None` if the bytes are no frame of this version.
    pub fn read(mut rest: &'a [u8]) -> Option<Frame<'a>> {
        rest.byte().filter(|version| *version == VERSION)?;
        let kind = rest.byte()?;
        let [group, peer, from, to] = rest.numbers()?;
        let body = match kind {
            REST => Body::Rest(message(MessageType::MsgHeartbeat, [from, to], rest)?),
            JOIN => Body::Join,
            INVITE => Body::Invite,
            OFFER => {
                let [copy, term] = rest.numbers()?;
                (1..NUMBER_MAX).contains(&term).then_some(())?;
                Body::Copy(copy, CopyStep::Offer { term })
            }
            ACCEPT => {
                let [copy, next, applied] = rest.numbers()?;
                Body::Copy(copy, CopyStep::Accept { next, applied })
            }
            PIECE => {
                let [copy, number, is_last] = rest.numbers()?;
                Body::Copy(
                    copy,
                    CopyStep::Piece {
                        number,
                        is_last: is_last != 0,
                        bytes: rest,
                    },
                )
            }
            TAKEN => {
                let [copy, pieces] = rest.numbers()?;
                Body::Copy(copy, CopyStep::Taken(pieces))
            }
            kind => Body::Raft(message(
                *MESSAGES.get(usize::from(kind))?,
                [from, to],
                rest,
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

fn message(msg_type: MessageType, [from, to]: [u64; 2], mut rest: &[u8]) -> Option<Box<Message>> {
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
    let entries = read_entries(rest, (index, log_term))?;
    let is_valid = match msg_type {
        // The library takes the term 0 for that of each entry that it does not have.
        MessageType::MsgAppend => {
            (1..=term).contains(&log_term) && entries.last().is_none_or(|last| last.term <= term)
        }
        _ => entries.is_empty(),
    };
    is_valid.then(|| {
        Box::new(Message {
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
            context: context.to_vec().into(),
            entries: entries.into(),
            ..Message::default()
        })
    })
}
