//! Determines whether an MQTT message's copy passes the same imports and leaf node links as the
//! message. *Hot path* of MQTT across leaf nodes.
//! A QoS 1 or 2 message may be followed by a *copy* for the session stores of other JetStreams. A
//! *note* is the `Nmqtt-Copy` header, which records what happened to that copy.
//! Invariant: a copy is reported as missing only if no session store behind the import or link
//! receives it.

use super::forwarding_rules::imported;
use crate::account::Accounts;
use crate::router::delivery::{Copy, Delivering};
use crate::router::delivery_hooks::Watch;
use crate::router::link_permissions::LinkPolicy;
use bytes::Bytes;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_base::subject::Pattern;
use trunkline_configuration::config::mqtt::is_copy;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::copies::{Copied, with_subject_of_copy};

/// The subjects by which the MQTT clients on one side of a link can use a session store on the
/// other side.
const OF_SESSION_STORES: &[u8] = b"$MQTT.TL.>";

/// An upper bound on the bytes that a note adds to a message, including its longer length fields.
const NOTE_ROOM_BYTES: usize = 32;

/// A message's tail (its wire bytes after the subject) with a note added, and the matching length
/// fields for [`Message`].
#[derive(Clone, Debug)]
pub(in crate::router) struct NotedTail {
    copied: Copied,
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
    with_subject_of_copy(subject, |copy| {
        imported(accounts, importer, exporter, copy).any(|here| is_copy(&here))
    })
}

impl LinkPolicy {
    /// What happens to the copy of a message that comes from the other server.
    pub fn incoming_copy(&self, account: AccountId, subject: &[u8]) -> Copied {
        if with_subject_of_copy(subject, |copy| self.imports(account, copy)) {
            Copied::Along
        } else if self.asks_for(account, OF_SESSION_STORES) {
            Copied::Unclear
        } else {
            Copied::Missing
        }
    }

    /// What happens to the copy of a message that goes to the other server.
    pub(super) fn outgoing_copy(&self, account: AccountId, subject: &[u8]) -> Copied {
        if with_subject_of_copy(subject, |copy| self.exports(account, copy, b"")) {
            Copied::Along
        } else if Pattern::new(OF_SESSION_STORES).is_some_and(|all| self.admits(account, all, b""))
        {
            Copied::Unclear
        } else {
            Copied::Missing
        }
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Writes messages to a leaf node or hub. Adds a note to each message that needs one, unless
    /// the note would push it over the link's size limit.
    #[inline(never)]
    pub(super) fn write_with_note<'p>(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        names: &(impl ExactSizeIterator<Item = &'p [u8]> + Clone),
        copied: Copied,
    ) -> bool {
        let link = self.links.get(slot);
        let limit = link.and_then(|link| Some(link.terms.border.as_ref()?.size_limit));
        let mut is_wanted = false;
        for one in copy.uniform.singly() {
            let kept = self.noted_tail(&one.first, copied, copy.uniform.count == 1);
            let noted = kept.as_ref().map(|kept| Message {
                tail: &kept.tail[..],
                line_len: kept.line_len,
                header_len: kept.header_len,
                ..one.first
            });
            let noted = noted.filter(|noted| limit.is_none_or(|it| noted.size() <= it.payload_max));
            let tail = kept.as_ref().map(|kept| &kept.tail);
            let copy = Copy {
                shared: match noted {
                    Some(_) => tail.filter(|tail| tail.len() >= SHARED_TAIL_BYTES),
                    None => copy.shared,
                },
                uniform: &UniformBatch::of_one(noted.unwrap_or(one.first)),
                routing: copy.routing,
            };
            is_wanted |= self.write_to_link(&copy, slot, names.clone(), b"");
        }
        is_wanted
    }

    /// A message's tail with a note, if it needs one. `is_single` means that the message is alone
    /// in its batch. The tail is then encoded once for all links.
    fn noted_tail(
        &mut self,
        message: &Message<'_>,
        copied: Copied,
        is_alone: bool,
    ) -> Option<NotedTail> {
        if !copied.is_needed_in(message) {
            return None;
        }
        if let Some(known) = self.scratch.noted.iter().find(|it| it.copied == copied) {
            debug_assert!(is_alone, "the tails of an earlier message are forgotten");
            return Some(known.clone());
        }
        let mut tail = Vec::with_capacity(message.tail.len() + NOTE_ROOM_BYTES);
        let written = copied.write_note(message, &mut tail);
        let line_len = written.line_len;
        let header_len = written.header_len;
        let noted = NotedTail {
            copied,
            tail: Bytes::from(tail),
            line_len,
            header_len,
        };
        if is_alone {
            self.scratch.noted.push(noted.clone());
        }
        Some(noted)
    }
}
