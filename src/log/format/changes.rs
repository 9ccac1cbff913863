//! The encoding of a log's changes for replication. *Hot path* of replicated streams.
//!
//! ```text
//! 1 append:       sequence, time u64, subject, headers, payload
//! 2 skip to:      next, last time
//! 3 remove:       first, count - 1
//! 4 erase:        sequence
//! 5 put state:    name, value
//! 6 change state: name, change
//! 7 remove state: name
//! ```
//!
//! Invariant: changes to messages are idempotent. An append below the log's next sequence is
//! ignored, and so is the removal of a message that does not exist.

use crate::{MESSAGE_BYTES_MAX, NewMessage, SEQUENCE_MAX, Sequence, Stored};
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::subject::Subject;

/// One change to a log.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    Append(Sequence, NewMessage<'a>),
    /// Skips sequences. Holds the new next sequence, and the time of the last message.
    SkipTo(Sequence, u64),
    /// Removes an inclusive range of messages.
    Remove(Sequence, Sequence),
    Erase(Sequence),
    PutState(&'a [u8], &'a [u8]),
    ChangeState(&'a [u8], &'a [u8]),
    RemoveState(&'a [u8]),
}

const APPEND: u8 = 1;
const SKIP_TO: u8 = 2;
const REMOVE: u8 = 3;
const ERASE: u8 = 4;
const PUT_STATE: u8 = 5;
const CHANGE_STATE: u8 = 6;
const REMOVE_STATE: u8 = 7;

impl<'a> Change<'a> {
    /// Builds the change that appends `stored`. `None` if its subject is invalid.
    pub(crate) fn from_stored(stored: &Stored<'a>) -> Option<Change<'a>> {
        Some(Change::Append(stored.sequence, stored.to_message()?))
    }

    /// An upper bound on the bytes that [`Change::write`] appends.
    #[inline]
    pub(crate) fn bytes_max(&self) -> usize {
        let string_bytes = match *self {
            Change::Append(_, message) => {
                message.subject.as_bytes().len() + message.headers.len() + message.payload.len()
            }
            Change::PutState(name, bytes) | Change::ChangeState(name, bytes) => {
                name.len() + bytes.len()
            }
            Change::RemoveState(name) => name.len(),
            Change::SkipTo(..) | Change::Remove(..) | Change::Erase(_) => 0,
        };
        // 32 bytes cover the kind, the numbers and the length prefixes.
        32 + string_bytes
    }

    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        let mut encode = |kind: u8, numbers: &[u64], strings: &[&[u8]]| {
            out.push(kind);
            out.put_varints(numbers);
            strings.iter().for_each(|string| out.put_string(string));
        };
        match *self {
            Change::Append(sequence, message) => {
                out.push(APPEND);
                out.put_varint(sequence);
                out.extend_from_slice(&message.time.to_le_bytes());
                out.put_string(message.subject.as_bytes());
                out.put_string(message.headers);
                out.put_string(message.payload);
            }
            Change::SkipTo(next, last_time) => encode(SKIP_TO, &[next, last_time], &[]),
            Change::Remove(first, last) => encode(REMOVE, &[first, last - first], &[]),
            Change::Erase(sequence) => encode(ERASE, &[sequence], &[]),
            Change::PutState(name, value) => encode(PUT_STATE, &[], &[name, value]),
            Change::ChangeState(name, change) => encode(CHANGE_STATE, &[], &[name, change]),
            Change::RemoveState(name) => encode(REMOVE_STATE, &[], &[name]),
        }
    }

    /// Decodes the first change in `rest`. `None` if it is malformed or out of range.
    #[inline]
    pub fn read(rest: &mut &'a [u8]) -> Option<Change<'a>> {
        Some(match rest.take_byte()? {
            APPEND => {
                let sequence = take_sequence(rest)?;
                let message = NewMessage {
                    time: u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?),
                    subject: Subject::new(take_name(rest)?)?,
                    headers: rest.take_string()?,
                    payload: rest.take_string()?,
                };
                let bytes = message.headers.len() + message.payload.len();
                if bytes > MESSAGE_BYTES_MAX {
                    return None;
                }
                Change::Append(sequence, message)
            }
            SKIP_TO => Change::SkipTo(take_sequence(rest)?, rest.take_varint()?),
            REMOVE => {
                let first = take_sequence(rest)?;
                Change::Remove(first, first.checked_add(rest.take_varint()?)?)
            }
            ERASE => Change::Erase(take_sequence(rest)?),
            PUT_STATE => Change::PutState(take_name(rest)?, rest.take_string()?),
            CHANGE_STATE => Change::ChangeState(take_name(rest)?, rest.take_string()?),
            REMOVE_STATE => Change::RemoveState(take_name(rest)?),
            _ => return None,
        })
    }
}

#[inline]
fn take_sequence(rest: &mut &[u8]) -> Option<Sequence> {
    rest.take_varint()
        .filter(|sequence| *sequence < SEQUENCE_MAX)
}

/// Takes a subject or a state's name. A record stores the name's length in 16 bits.
#[inline]
fn take_name<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    rest.take_string()
        .filter(|name| (1..=usize::from(u16::MAX)).contains(&name.len()))
}
