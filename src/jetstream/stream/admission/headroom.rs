//! Fast admission for consecutive publishes: computes how many plain messages a stream is certain
//! to accept, so that each needs only a few comparisons. *Hot path.*
//!
//! A message is *plain* if it belongs to no atomic or fast batch, and its headers request nothing
//! but checks of its ID and of the stream's name.
//!
//! Invariant: [`Admission::check`](super::Admission::check) would neither reject nor modify any
//! message that a [`Headroom`] admits. Nothing is rejected here: a message that is not admitted
//! goes through the full checks.

use super::{AdmissionContext, HEADERS_BYTES_MAX, STORED_TOKENS_MAX, fast_batch_reply};
use crate::config::{Discard, StreamConfig};
use crate::stream::Publication;
use crate::stream::headers::{self, PublishHeaders};
use trunkline_log::{NewMessage, Storage};

/// The capacity that a stream is certain to have for plain messages. It does not include space
/// freed by removing older messages to stay within limits.
#[derive(Debug)]
pub(in crate::stream) struct Headroom {
    messages: u64,
    /// The remaining bytes, counted as the stream's limits count them.
    bytes: u64,
    /// Maximum size of one message's headers and payload.
    max_size: usize,
    storage: Storage,
}

/// A plain message that is admitted, unless it is a duplicate.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct PlainMessage<'a> {
    /// The timestamp is assigned when the message is stored.
    pub(in crate::stream) message: NewMessage<'a>,
    pub(in crate::stream) reply: &'a [u8],
    /// Empty if the message has no ID.
    pub(in crate::stream) id: &'a [u8],
}

impl AdmissionContext<'_> {
    /// Returns `None` if every message needs the full checks.
    #[inline]
    pub(in crate::stream) fn headroom(&self) -> Option<Headroom> {
        // The pattern lists every option, so a new one does not compile until it is classified
        // here.
        let &StreamConfig {
            sealed,
            allow_msg_counter,
            discard,
            discard_new_per_subject,
            max_msgs,
            max_bytes,
            max_msg_size,
            // These only affect messages that are not plain.
            allow_rollup: _,
            allow_msg_ttl: _,
            allow_atomic: _,
            allow_batched: _,
            allow_msg_schedules: _,
            // `Intake::headroom` checks the state that is derived from these.
            subject_transform: _,
            republish: _,
            metadata: _,
            // These neither reject nor modify a plain message.
            name: _,
            description: _,
            subjects: _,
            retention: _,
            max_consumers: _,
            max_age: _,
            max_msgs_per_subject: _,
            storage: _,
            num_replicas: _,
            no_ack: _,
            duplicate_window: _,
            placement: _,
            mirror: _,
            sources: _,
            compression: _,
            first_seq: _,
            allow_direct: _,
            mirror_direct: _,
            deny_delete: _,
            deny_purge: _,
            consumer_limits: _,
            subject_delete_marker_ttl: _,
            persist_mode: _,
            pedantic: _,
        } = self.config;

        let quota = self.quota;
        if sealed
            || allow_msg_counter
            || discard_new_per_subject
            || !quota.has_index
            || self.log.write_error().is_some()
        {
            return None;
        }

        let storage = self.storage();
        let mut messages = u64::MAX;
        let mut bytes = quota.account.min(quota.server);
        if storage == Storage::File {
            bytes = bytes.min(self.log.available_space(&self.server.capacity.disk));
        }
        if discard == Discard::New {
            let remaining = |limit: i64, used: u64| {
                StreamConfig::limit(limit).map_or(u64::MAX, |max| max.saturating_sub(used))
            };
            bytes = bytes.min(remaining(max_bytes, self.log.bytes()));
            if StreamConfig::limit(max_msgs).is_some() {
                messages = remaining(max_msgs, self.log.state().messages);
            }
        }

        let max_size = usize::try_from(max_msg_size).unwrap_or(usize::MAX);
        Some(Headroom {
            messages,
            bytes: bytes.min(quota.disks),
            max_size: max_size.min(self.content_bytes_max()),
            storage,
        })
    }
}

impl Headroom {
    /// Caps the remaining byte capacity at `bytes`.
    #[inline]
    pub(in crate::stream) fn cap_bytes(&mut self, bytes: u64) {
        self.bytes = self.bytes.min(bytes);
    }

    /// Reserves capacity for a message to the stream named `stream_name`, if it is plain and fits.
    #[inline(always)]
    pub(in crate::stream) fn admit<'a>(
        &mut self,
        message: &Publication<'a>,
        stream_name: &str,
    ) -> Option<PlainMessage<'a>> {
        let new_message = NewMessage {
            subject: message.subject,
            headers: message.headers,
            payload: message.payload,
            time: 0,
        };
        let bytes = self.storage.message_bytes(&new_message);
        let fits = self.messages > 0
            && bytes <= self.bytes
            && new_message.headers.len() + new_message.payload.len() <= self.max_size
            && new_message.subject.as_bytes().len() <= STORED_TOKENS_MAX;
        if !fits || fast_batch_reply(message, &PublishHeaders::NONE).is_some() {
            return None;
        }

        let id = match new_message.headers.len() {
            0 => &[],
            1..=HEADERS_BYTES_MAX => headers::id_if_plain(new_message.headers, stream_name)?,
            _ => return None,
        };

        self.messages -= 1;
        self.bytes -= bytes;
        Some(PlainMessage {
            message: new_message,
            reply: message.reply,
            id,
        })
    }
}
