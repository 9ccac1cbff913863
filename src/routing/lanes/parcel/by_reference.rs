//! A stream's large message whose payload is a reference into the stream's cache. The receiving
//! shard formats and copies it, so that the stream's shard does neither. *Hot path.*
//!
//! The reference ends with its parcel, so the capacity of the lanes bounds the memory that it keeps
//! beyond the cache's limit.

use super::{BY_REFERENCE, ForwardedMessages, Parcel};
use crate::interest::Scope;
use crate::lanes::Sender;
use bytes::Bytes;
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::tail::{Tail, TailParts};

/// One message for plain subscriptions.
#[derive(Clone, Copy, Debug)]
pub struct ReferencedMessage<'a> {
    pub scope: Scope,
    pub publisher: Sender,
    pub subject: &'a [u8],
    /// The subject that subscribers see, if it differs.
    pub shown_subject: Option<&'a [u8]>,
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a Bytes,
}

impl<'a> ReferencedMessage<'a> {
    pub fn tail(&self) -> TailParts<'a> {
        TailParts {
            reply: self.reply,
            headers: self.headers,
            payload: self.payload,
        }
    }

    /// Encodes the tail, for [`ReferencedMessage::to_forwarded`].
    pub fn encode_tail(&self) -> Bytes {
        let mut encoded = Vec::with_capacity(self.tail().len_max());
        self.tail().write_to(&mut encoded);
        encoded.into()
    }

    /// The message in the form that the general path takes.
    pub fn to_forwarded(&self, encoded_tail: &'a Bytes) -> ForwardedMessages<'a> {
        ForwardedMessages {
            uniform: UniformBatch::single(self.tail().to_message(self.subject, encoded_tail)),
            scope: self.scope,
            shared: Some(encoded_tail),
            publisher: self.publisher,
            plain: true,
            echo: true,
            hops: 0,
            picks: b"",
        }
    }
}

impl Parcel {
    pub(in crate::lanes) fn put_by_reference(&mut self, message: &ReferencedMessage<'_>) {
        let audience = message.scope.audience().bits();
        self.packed
            .extend_from_slice(&[BY_REFERENCE, audience, message.publisher.shard.0]);
        self.put_u32(message.scope.account().0);
        self.put_connection(message.publisher.connection);

        self.put_bytes(message.subject);
        self.put_bytes(message.shown_subject.unwrap_or_default());
        self.put_bytes(message.reply);
        self.put_bytes(message.headers);

        self.shared_bytes += message.payload.len();
        self.shared_tails.push(message.payload.clone());
    }
}
