//! Determines whether an MQTT message's copy passes the same imports and leaf node links as the
//! message. *Hot path* of MQTT across leaf nodes.
//!
//! A QoS 1 or 2 message may be followed by a *copy* for the session stores of other JetStreams. A
//! *note* is the `Nmqtt-Copy` header, which records what happened to that copy.
//!
//! Invariant: a copy is reported as missing only if no session store behind the import or link
//! receives it.

use super::forwarding_rules::imported_subjects;
use crate::account::Accounts;
use crate::router::delivery::{Delivering, Envelope};
use crate::router::delivery_hooks::Watch;
use crate::router::link_permissions::LinkPolicy;
use bytes::Bytes;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_base::subject::Pattern;
use trunkline_configuration::config::mqtt::is_copy;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::copies::{CopyState, with_copy_subject};

/// The subjects by which the MQTT clients on one side of a link can use a session store on the
/// other side.
const SESSION_STORE_SUBJECTS: &[u8] = b"$MQTT.TL.>";

/// An upper bound on the bytes that a note adds to a message, including its longer length fields.
const NOTE_BYTES_MAX: usize = 32;

/// A message's tail (its wire bytes after the subject) with a note added, and the matching length
/// fields for [`Message`].
#[derive(Clone, Debug)]
pub(in crate::router) struct AnnotatedTail {
    copy_state: CopyState,
    tail: Bytes,
    line_len: u32,
    header_len: Option<u32>,
}

/// Whether `importer` also imports the copy of a message that has `subject` in `exporter`.
pub(in crate::router) fn imports_copy(
    accounts: &Accounts,
    importer: AccountId,
    exporter: AccountId,
    subject: &[u8],
) -> bool {
    with_copy_subject(subject, |copy| {
        imported_subjects(accounts, importer, exporter, copy)
            .any(|local_subject| is_copy(&local_subject))
    })
}

impl LinkPolicy {
    /// What happens to the copy of a message that comes from the other server.
    pub fn incoming_copy(&self, account: AccountId, subject: &[u8]) -> CopyState {
        if with_copy_subject(subject, |copy| self.imports(account, copy)) {
            CopyState::Forwarded
        } else if self.should_announce(account, SESSION_STORE_SUBJECTS) {
            CopyState::Unknown
        } else {
            CopyState::Missing
        }
    }

    /// What happens to the copy of a message that goes to the other server.
    pub(super) fn outgoing_copy(&self, account: AccountId, subject: &[u8]) -> CopyState {
        if with_copy_subject(subject, |copy| self.exports(account, copy, b"")) {
            CopyState::Forwarded
        } else if Pattern::new(SESSION_STORE_SUBJECTS)
            .is_some_and(|pattern| self.admits_subscription(account, pattern, b""))
        {
            CopyState::Unknown
        } else {
            CopyState::Missing
        }
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Writes messages to a leaf node or hub. Adds a note to each message that needs one, unless
    /// the note would push it over the link's size limit.
    #[inline(never)]
    pub(super) fn write_with_note<'p>(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        queue_names: &(impl ExactSizeIterator<Item = &'p [u8]> + Clone),
        copy_state: CopyState,
    ) -> bool {
        let link = self.links.get(slot);
        let size_limit = link.and_then(|link| Some(link.policy.leaf.as_ref()?.size_limit));

        let mut has_recipient = false;
        for single in envelope.uniform.iter_single() {
            let annotation =
                self.annotated_tail(&single.first, copy_state, envelope.uniform.count == 1);
            let mut message = single.first;
            let mut shared = envelope.shared;
            if let Some(annotation) = &annotation {
                let annotated = Message {
                    tail: &annotation.tail[..],
                    line_len: annotation.line_len,
                    header_len: annotation.header_len,
                    ..single.first
                };
                if size_limit.is_none_or(|limit| annotated.size() <= limit.payload_max) {
                    message = annotated;
                    shared = Some(&annotation.tail).filter(|tail| tail.len() >= SHARED_TAIL_BYTES);
                }
            }

            let envelope = Envelope {
                uniform: &UniformBatch::single(message),
                shared,
                routing: envelope.routing,
            };
            has_recipient |= self.write_to_link(&envelope, slot, queue_names.clone(), b"");
        }
        has_recipient
    }

    /// A message's tail with a note, if it needs one. `is_single` means that the message is alone
    /// in its batch. The tail is then encoded once for all links.
    fn annotated_tail(
        &mut self,
        message: &Message<'_>,
        copy_state: CopyState,
        is_single: bool,
    ) -> Option<AnnotatedTail> {
        if !copy_state.is_needed_in(message) {
            return None;
        }

        let cache = &mut self.scratch.annotated_tails;
        if let Some(cached) = cache.iter().find(|entry| entry.copy_state == copy_state) {
            debug_assert!(is_single, "the tails of an earlier message are forgotten");
            return Some(cached.clone());
        }

        let mut tail = Vec::with_capacity(message.tail.len() + NOTE_BYTES_MAX);
        let written = copy_state.write_annotated(message, &mut tail);
        let annotated = AnnotatedTail {
            copy_state,
            line_len: written.line_len,
            header_len: written.header_len,
            tail: Bytes::from(tail),
        };

        if is_single {
            cache.push(annotated.clone());
        }
        Some(annotated)
    }
}
