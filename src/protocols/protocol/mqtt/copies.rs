//! Whether a message of QoS 1 or 2 is followed by its copy for the session stores of other
//! JetStreams.
//!
//! A subscription with a queue waits for that copy, and skips the message itself. Without further
//! knowledge, it expects one from each session store of another site. Servers note in `Nmqtt-Copy`
//! where that is wrong. Older servers ignore the header.
//!
//! Invariant: a note is only replaced by one that is later in [`Copied`]. A copy that has stayed
//! behind does not come back.

use super::envelope::{Envelope, OF_REQUEST, QOS, STORED, site_of};
use crate::protocol::headers;
use crate::protocol::message::{Message, UniformBatch};
use crate::protocol::route::delivery::is_ack;
use trunkline_configuration::config::mqtt::{QUEUED_PREFIX, site_named};

const NOTE: &str = "Nmqtt-Copy";
/// The headers of a device's message of QoS 0 begin like this.
const START_OF_QOS_0: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:0";

/// The fate of the copy of a message on the way so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Copied {
    /// No server has made a note, so the sites decide.
    Unsaid,
    /// It passes the same leaf node links. This is noted only for clusters without a domain, which
    /// all have the same site.
    Along,
    /// It cannot pass a link, but the session store that makes it may be behind that. The sites
    /// decide.
    Unclear,
    /// An import or a permission has left it behind, or no session store has seen the message.
    Missing,
}

impl Copied {
    /// Reads a header block. Lines before `Nmqtt-Stored` are from an earlier life of the message.
    pub fn of(block: &[u8]) -> Copied {
        let all = headers::iter(block).skip_while(|(name, _)| *name != STORED.as_bytes());
        let notes = all.map(|(name, value)| match (name == NOTE.as_bytes(), value) {
            (true, b"1") => Copied::Along,
            (true, b"0") => Copied::Missing,
            (true, _) => Copied::Unclear,
            // It has crossed a service import.
            (false, _) if name == OF_REQUEST => Copied::Missing,
            (false, _) => Copied::Unsaid,
        });
        notes.max().unwrap_or(Copied::Unsaid)
    }

    /// Whether any subscription needs this note in a message.
    pub fn is_needed_in(self, message: &Message<'_>) -> bool {
        let envelope = Envelope::read(message.headers());
        envelope.has_copy(message.subject)
            && !is_ack(message.reply())
            && (self == Copied::Missing || site_of(envelope.store_id) == u64::from(site_named("")))
            && self > Copied::of(message.headers())
    }

    /// The message with this note, if any subscription needs it. Writes into the empty `tail`.
    pub fn note<'a>(self, message: &Message<'a>, tail: &'a mut Vec<u8>) -> Option<Message<'a>> {
        self.is_needed_in(message)
            .then(|| self.write_note(message, tail))
    }

    /// The message with this note. Writes into the empty `tail`.
    pub fn write_note<'a>(self, message: &Message<'a>, tail: &'a mut Vec<u8>) -> Message<'a> {
        let value = match self {
            Copied::Along => b"1",
            Copied::Missing => b"0",
            Copied::Unsaid | Copied::Unclear => b"?",
        };
        let block = headers::with(message.headers(), NOTE, value);
        Message::write(
            message.subject,
            message.reply(),
            &block,
            message.payload(),
            tail,
        )
    }
}

/// Notes in the headers of a device's message that no session store makes a copy of it.
#[inline]
pub fn note_missing(block: &mut Vec<u8>) {
    debug_assert!(block.ends_with(b"\r\n\r\n"));
    block.truncate(block.len() - 2);
    block.extend_from_slice(NOTE.as_bytes());
    block.extend_from_slice(b":0\r\n\r\n");
}

/// Whether any of these messages may be one of MQTT with QoS 1 or 2.
#[inline]
pub fn may_have_copies(uniform: &UniformBatch<'_>) -> bool {
    let has_qos = |one: UniformBatch<'_>| {
        let block = one.first.headers();
        let rest = block.strip_prefix(START_OF_QOS_0).unwrap_or(block);
        memchr::memmem::find(rest, QOS.as_bytes()).is_some()
    };
    uniform.first.header_len.is_some() && uniform.singly().any(has_qos)
}

/// Calls `act` with the subject of the copy of a message. Only a long one takes memory of the heap.
pub fn with_subject_of_copy<T>(subject: &[u8], act: impl FnOnce(&[u8]) -> T) -> T {
    let prefix = QUEUED_PREFIX.as_bytes();
    let mut room = [0; 256];
    let Some(copy) = room.get_mut(..prefix.len() + subject.len()) else {
        return act(&[prefix, subject].concat());
    };
    copy[..prefix.len()].copy_from_slice(prefix);
    copy[prefix.len()..].copy_from_slice(subject);
    act(copy)
}
