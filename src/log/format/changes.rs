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
use trunkline_base::codec::{Put, Take};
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
    pub(crate) fn of(stored: &Stored<'a>) -> Option<Change<'a>> {
        let message = NewMessage {
            subject: Subject::new(stored.subject)?,
            headers: stored.headers(),
            payload: stored.payload(),
            time: stored.time,
        };
        Some(Change::Append(stored.sequence, message))
    }

    /// An upper bound on the bytes that [`Change::write`] appends.
    #[inline]
    pub(crate) fn bytes_max(&self) -> usize {
        let strings = match *self {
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
        32 + strings
    }

    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        let mut with = |kind: u8, numbers: &[u64], strings: &[&[u8]]| {
            out.push(kind);
            out.numbers(numbers);
            strings.iter().for_each(|string| out.string(string));
        };
        match *self {
            Change::Append(sequence, message) => {
                out.push(APPEND);
                out.number(sequence);
                out.extend_from_slice(&message.time.to_le_bytes());
                out.string(message.subject.as_bytes());
                out.string(message.headers);
                out.string(message.payload);
            }
            Change::SkipTo(next, last_time) => with(SKIP_TO, &[next, last_time], &[]),
            Change::Remove(first, last) => with(REMOVE, &[first, last - first], &[]),
            Change::Erase(sequence) => with(ERASE, &[sequence], &[]),
            Change::PutState(name, value) => with(PUT_STATE, &[], &[name, value]),
            Change::ChangeState(name, change) => with(CHANGE_STATE, &[], &[name, change]),
            Change::RemoveState(name) => with(REMOVE_STATE, &[], &[name]),
        }
    }

    /// Decodes the first change in `rest`. `None` if it is malformed or out of range.
    #[inline]
    pub fn read(rest: &mut &'a [u8]) -> Option<Change<'a>> {
        let sequence = |rest: &mut &[u8]| rest.number().filter(|at| *at < SEQUENCE_MAX);
        let name = |rest: &mut &'a [u8]| {
            let name = rest.string();
            name.filter(|name| (1..=usize::from(u16::MAX)).contains(&name.len()))
        };
        Some(match rest.byte()? {
            APPEND => {
                let at = sequence(rest)?;
                let message = NewMessage {
                    time: u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?),
                    subject: Subject::new(name(rest)?)?,
                    headers: rest.string()?,
                    payload: rest.string()?,
                };
                let bytes = message.headers.len() + message.payload.len();
                (bytes <= MESSAGE_BYTES_MAX).then_some(Change::Append(at, message))?
            }
            SKIP_TO => Change::SkipTo(sequence(rest)?, rest.number()?),
            REMOVE => {
                let first = sequence(rest)?;
                Change::Remove(first, first.checked_add(rest.number()?)?)
            }
            ERASE => Change::Erase(sequence(rest)?),
            PUT_STATE => Change::PutState(name(rest)?, rest.string()?),
            CHANGE_STATE => Change::ChangeState(name(rest)?, rest.string()?),
            REMOVE_STATE => Change::RemoveState(name(rest)?),
            _ => return None,
        })
    }
}
