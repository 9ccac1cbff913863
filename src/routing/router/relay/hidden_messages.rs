//! Keeps a stored message from a leaf node whose user has its subject in `subscribe.deny`. *Hot
//! path* of such links only.
//!
//! A link cannot wait for the lookup that would judge a request, so the results are filtered: a
//! delivery is withheld, and the response to a get is replaced by an error.

use crate::auth::Permissions;
use crate::router::Watch;
use crate::router::delivery::{Delivering, Envelope};
use serde::Deserialize;
use trunkline_base::ids::Slot;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::delivery::is_direct_get_response;

const GET_RESPONSE_START: &[u8] = br#"{"type":"io.nats.jetstream.api.v1.stream_msg_get_response""#;
const GET_ERROR: &[u8] = br#"{"type":"io.nats.jetstream.api.v1.stream_msg_get_response","error":{"code":403,"err_code":19001,"description":"permissions violation: the leaf node's user is denied this subject"}}"#;
const DIRECT_GET_ERROR: &[u8] = b"NATS/1.0 403 Permissions Violation\r\n\r\n";

#[derive(Deserialize)]
struct GetResponse {
    message: StoredMessage,
}

#[derive(Deserialize)]
struct StoredMessage {
    subject: String,
}

/// Whether a message is the response to a get, for a subject that `permissions` hide.
fn is_hidden_response(message: &Message<'_>, permissions: &Permissions) -> bool {
    let is_hidden = |subject: &[u8]| permissions.hidden_overlap(subject).is_some();
    if message.header_len.is_some() && is_direct_get_response(message.headers()) {
        // The stream appends its header after those of the stored message.
        return headers::iter(message.headers())
            .filter(|(name, _)| *name == b"Nats-Subject")
            .last()
            .is_some_and(|(_, subject)| is_hidden(subject));
    }

    message.payload().starts_with(GET_RESPONSE_START)
        && serde_json::from_slice::<GetResponse>(message.payload())
            .is_ok_and(|response| is_hidden(response.message.subject.as_bytes()))
}

impl<W: Watch> Delivering<'_, W> {
    #[inline(never)]
    pub(super) fn has_hidden_message(
        &self,
        envelope: &Envelope<'_>,
        permissions: &Permissions,
    ) -> bool {
        match self.watch.shown_subject() {
            Some(subject) => permissions.hidden_overlap(subject).is_some(),
            None => (envelope.uniform.iter_single())
                .any(|single| is_hidden_response(&single.first, permissions)),
        }
    }

    /// Like `relay_to_link`, for a batch that [has a hidden message](Self::has_hidden_message).
    #[cold]
    pub(super) fn relay_without_hidden(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        queue_names: &[&[u8]],
    ) -> bool {
        // The link still counts as a recipient, so that the consumer continues.
        if self.watch.shown_subject().is_some() {
            return true;
        }

        // A single message is the hidden one. A batch is split, and each message is checked again.
        let mut has_recipient = false;
        for mut single in envelope.uniform.iter_single() {
            let mut tail = Vec::new();
            if envelope.uniform.count == 1 {
                let (headers, body) = match single.first.header_len {
                    Some(_) => (DIRECT_GET_ERROR, &b""[..]),
                    None => (&b""[..], GET_ERROR),
                };
                let error = Message::write(single.first.subject, b"", headers, body, &mut tail);
                single = UniformBatch::single(error);
            }
            let envelope = envelope.with_rewritten(&single);
            has_recipient |= self.relay_to_link(&envelope, slot, queue_names.iter().copied());
        }
        has_recipient
    }
}
