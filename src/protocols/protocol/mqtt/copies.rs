//! Tracks whether a QoS 1 or 2 message is followed by its *copy*: a second message, for the MQTT
//! session stores of other JetStream systems. The session stores of one such system share a *site*
//! ID.
//!
//! A subscription whose messages its session store queues skips the original message and waits for
//! that copy. By default, it expects a copy from every session store at another site. Where that
//! assumption is wrong, servers record it in the `Nmqtt-Copy` header, which older servers ignore.
//!
//! Invariant: the header's value only advances in the order of [`CopyState`], because a copy that
//! was dropped on the way cannot reappear.

use super::envelope::{Envelope, QOS, REQUEST_INFO_HEADER, STORED, site_of};
use crate::protocol::headers;
use crate::protocol::message::{Message, UniformBatch};
use crate::protocol::route::delivery::is_ack;
use trunkline_configuration::config::mqtt::{QUEUED_PREFIX, site_id};

const COPY_HEADER: &str = "Nmqtt-Copy";
/// The header prefix of a QoS 0 message from an MQTT client.
const QOS_0_PREFIX: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:0";

/// What has happened to a message's copy on its path so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyState {
    /// No server has set the header, so a copy is expected if the two session stores are at
    /// different sites.
    Unset,
    /// The copy crosses the same leaf node links. Only recorded for clusters without a domain,
    /// which all have the same site.
    Forwarded,
    /// The copy cannot cross a link, but the session store that creates it may be beyond that link.
    /// A copy is then expected if the two session stores are at different sites.
    Unknown,
    /// An import or a permission dropped the copy, or no session store has seen the message.
    Missing,
}

impl CopyState {
    /// Reads the state from a header block. Lines before `Nmqtt-Stored` are left over from an
    /// earlier publish of the message, and are ignored.
    pub fn from_headers(block: &[u8]) -> CopyState {
        let lines = headers::iter(block).skip_while(|(name, _)| *name != STORED.as_bytes());
        let states = lines.map(
            |(name, value)| match (name == COPY_HEADER.as_bytes(), value) {
                (true, b"1") => CopyState::Forwarded,
                (true, b"0") => CopyState::Missing,
                (true, _) => CopyState::Unknown,
                // The message has crossed a service import.
                (false, _) if name == REQUEST_INFO_HEADER => CopyState::Missing,
                (false, _) => CopyState::Unset,
            },
        );
        states.max().unwrap_or(CopyState::Unset)
    }

    /// Whether any subscription needs this state recorded in `message`.
    pub fn is_needed_in(self, message: &Message<'_>) -> bool {
        let envelope = Envelope::read(message.headers());
        envelope.has_copy(message.subject)
            && !is_ack(message.reply())
            && (self == CopyState::Missing || site_of(envelope.store_id) == u64::from(site_id("")))
            && self > CopyState::from_headers(message.headers())
    }

    /// Returns the message with this state recorded, if any subscription needs it. `tail` must be
    /// empty.
    pub fn annotate<'a>(self, message: &Message<'a>, tail: &'a mut Vec<u8>) -> Option<Message<'a>> {
        self.is_needed_in(message)
            .then(|| self.write_annotated(message, tail))
    }

    /// Returns the message with this state recorded. `tail` must be empty.
    pub fn write_annotated<'a>(self, message: &Message<'a>, tail: &'a mut Vec<u8>) -> Message<'a> {
        let value = match self {
            CopyState::Forwarded => b"1",
            CopyState::Missing => b"0",
            CopyState::Unset | CopyState::Unknown => b"?",
        };
        let block = headers::with(message.headers(), COPY_HEADER, value);
        Message::write(
            message.subject,
            message.reply(),
            &block,
            message.payload(),
            tail,
        )
    }
}

/// The bytes that a link may add to a QoS 1 or 2 message of this session store. A message without
/// that space would miss sessions behind the link, so it is rejected where it is published.
#[inline]
pub fn reserved_bytes(store_id: u64) -> usize {
    if site_of(store_id) == 0 {
        return 0;
    }
    COPY_HEADER.len() + ": 0\r\n".len()
}

/// Records in the headers of an MQTT client's message that no session store will copy it.
#[inline]
pub fn mark_missing(block: &mut Vec<u8>) {
    debug_assert!(block.ends_with(b"\r\n\r\n"));
    block.truncate(block.len() - 2);
    block.extend_from_slice(COPY_HEADER.as_bytes());
    block.extend_from_slice(b":0\r\n\r\n");
}

/// Whether any message in the batch may be an MQTT message with QoS 1 or 2.
#[inline]
pub fn may_have_copies(uniform: &UniformBatch<'_>) -> bool {
    let has_qos = |single: UniformBatch<'_>| {
        let block = single.first.headers();
        let rest = block.strip_prefix(QOS_0_PREFIX).unwrap_or(block);
        memchr::memmem::find(rest, QOS.as_bytes()).is_some()
    };
    uniform.first.header_len.is_some() && uniform.iter_single().any(has_qos)
}

/// Calls `action` with the subject of a message's copy. Allocates only for long subjects.
pub fn with_copy_subject<T>(subject: &[u8], action: impl FnOnce(&[u8]) -> T) -> T {
    let prefix = QUEUED_PREFIX.as_bytes();
    let mut buffer = [0; 256];
    let Some(copy) = buffer.get_mut(..prefix.len() + subject.len()) else {
        return action(&[prefix, subject].concat());
    };
    copy[..prefix.len()].copy_from_slice(prefix);
    copy[prefix.len()..].copy_from_slice(subject);
    action(copy)
}
