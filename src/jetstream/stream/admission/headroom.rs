//! Admission for a message batch: how many plain messages a stream surely takes, so that each needs
//! only a few comparisons. *Hot path.*
//!
//! A message is *plain* if its headers ask the stream for nothing but a look at its id and at the
//! stream's name, and if it belongs to no batch.
//!
//! Invariant: [`Admission::check`](super::Admission::check) would refuse no message that a
//! [`Headroom`] admits, and would change none. So nothing is refused here: a message that is not
//! admitted goes through those checks.

use super::{HEADERS_BYTES_MAX, STORED_TOKENS_MAX, Target, reply_of};
use crate::config::{Discard, StreamConfig};
use crate::stream::Publication;
use crate::stream::headers::{self, PublishHeaders};
use trunkline_log::{NewMessage, Storage};

/// The room that a stream surely has for plain messages. It does not count on those that they
/// displace.
#[derive(Debug)]
pub(in crate::stream) struct Headroom {
    messages: u64,
    /// As limits count them.
    bytes: u64,
    /// Of the headers and the payload of one message.
    size_max: usize,
    storage: Storage,
}

/// A plain message that is admitted, unless it is a duplicate.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct Plain<'a> {
    /// It gets its time when it is stored.
    pub(in crate::stream) new: NewMessage<'a>,
    pub(in crate::stream) reply: &'a [u8],
    /// Empty: none.
    pub(in crate::stream) id: &'a [u8],
}

impl Target<'_> {
    /// `None` if each message needs all checks.
    #[inline]
    pub(in crate::stream) fn headroom(&self) -> Option<Headroom> {
        // The pattern names each option, so a new one does not compile until it is placed here.
        let &StreamConfig {
            sealed,
            allow_msg_counter,
            discard,
            discard_new_per_subject,
            max_msgs,
            max_bytes,
            max_msg_size,
            // These concern only messages that are not plain.
            allow_rollup: _,
            allow_msg_ttl: _,
            allow_atomic: _,
            allow_batched: _,
            allow_msg_schedules: _,
            // `Intake::headroom` looks at the state that follows from these.
            subject_transform: _,
            republish: _,
            metadata: _,
            // These refuse no plain message, and change none.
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
            || self.log.fault().is_some()
        {
            return None;
        }
        let storage = self.storage();
        let mut messages = u64::MAX;
        let mut bytes = quota.account.min(quota.server);
        if storage == Storage::File {
            bytes = bytes.min(self.log.room_on(&self.server.capacity.disk));
        }
        if discard == Discard::New {
            let left = |limit: i64, used: u64| {
                StreamConfig::limit(limit).map_or(u64::MAX, |max| max.saturating_sub(used))
            };
            bytes = bytes.min(left(max_bytes, self.log.bytes()));
            if StreamConfig::limit(max_msgs).is_some() {
                messages = left(max_msgs, self.log.state().messages);
            }
        }
        let size_max = usize::try_from(max_msg_size).unwrap_or(usize::MAX);
        Some(Headroom {
            messages,
            bytes: bytes.min(quota.disks),
            size_max: size_max.min(self.content_bytes_max()),
            storage,
        })
    }
}

impl Headroom {
    /// Admits no more than so many further bytes.
    #[inline]
    pub(in crate::stream) fn limit(&mut self, bytes: u64) {
        self.bytes = self.bytes.min(bytes);
    }

    /// Takes the room for a message to the stream of this name, if it is plain and fits.
    #[inline(always)]
    pub(in crate::stream) fn admit<'a>(
        &mut self,
        message: &Publication<'a>,
        stream: &str,
    ) -> Option<Plain<'a>> {
        let new = NewMessage {
            subject: message.subject,
            headers: message.headers,
            payload: message.payload,
            time: 0,
        };
        let bytes = self.storage.message_bytes(&new);
        let fits = self.messages > 0
            && bytes <= self.bytes
            && new.headers.len() + new.payload.len() <= self.size_max
            && new.subject.as_bytes().len() <= STORED_TOKENS_MAX;
        if !fits || reply_of(message, &PublishHeaders::NONE).is_some() {
            return None;
        }
        let id = match new.headers.len() {
            0 => &[],
            1..=HEADERS_BYTES_MAX => headers::id_if_plain(new.headers, stream)?,
            _ => return None,
        };
        self.messages -= 1;
        self.bytes -= bytes;
        Some(Plain {
            new,
            reply: message.reply,
            id,
        })
    }
}
