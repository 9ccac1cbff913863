//! Qualifies the subjects in allowed messages of a user with grants, so that they can only reach
//! what was authorized: an inbox gets the user's name, and an ack gets its domain and account. *Hot
//! path* for such users.
//!
//! The default ack subject has no domain, so it reaches the consumers of that name in all linked
//! domains. Trunkline's consumers ignore a foreign ack, but nats-server's do not. The server knows
//! the domain and the account only for its own streams. So if users with grants reach a hub's
//! streams from a leaf node, both servers need `js_ack_fc_v2`. The leaf node then rejects acks
//! without the hub's domain.

use super::ConnectedUser;
use crate::grants::AckRoute;
use crate::session::role::Context;
use trunkline_base::budget::cost;
use trunkline_base::bytes::count_dots;
use trunkline_jetstream::consumer::parse_ack;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::parser::Limits;
use trunkline_protocols::protocol::publish_batch::{ClientVerbs, PublishBatchReader, offsets};
use trunkline_routing::router::ConsumedBatch;

const ACK: &[u8] = b"$JS.ACK.";
const NEXT: &[u8] = b"+NXT";
/// Number of bytes copied for one publish batch. The router may accept only a few of its messages.
const PUBLISH_BATCH_BYTES: usize = 8 << 10;

/// Where a message ends in the rewritten copy of a publish batch, and in the client's input.
struct MessageEnd {
    in_copy: usize,
    in_input: usize,
}

/// The offset at which an ack or flow control subject lacks its domain and account.
#[inline]
fn missing_domain_offset(subject: &[u8]) -> Option<usize> {
    let is_short = |(prefix, dots): &(&[u8], usize)| {
        subject.starts_with(prefix) && count_dots(subject) == *dots
    };
    // Each prefix with the number of dots in its short form, which has no domain and account.
    [(ACK, 8), (b"$JS.FC.", 4)]
        .into_iter()
        .find(is_short)
        .map(|(prefix, _)| prefix.len())
}

fn is_ack_next(message: &Message<'_>) -> bool {
    message.subject.starts_with(ACK) && message.payload().starts_with(NEXT)
}

impl ConnectedUser {
    /// The server-side name of one of this user's inboxes. `None` if the subject needs no change.
    pub(super) fn qualified_inbox(&self, subject: &[u8]) -> Option<Vec<u8>> {
        self.grant_state()?.inbox.qualified(subject)
    }

    /// [`ConnectedUser::qualified_inbox`] for a reply subject. Returns `None` for an inbox of
    /// another user to which this user may respond, so that a service can forward a request with
    /// its caller's inbox.
    pub(super) fn qualified_reply(
        &mut self,
        reply: &[u8],
        context: &mut Context<'_>,
    ) -> Option<Vec<u8>> {
        let qualified = self.qualified_inbox(reply)?;
        let account = self.account();
        let slot = self.endpoint.id.slot;
        let granted = self.granted.as_deref_mut()?;
        if !granted.grants.as_ref()?.is_own_inbox(reply) {
            let router = &mut *context.router;
            router.charge(granted.permissions().publish_check_cost());
            if granted.may_reply_to(reply)
                && router
                    .interest
                    .subscription_for(account, slot, &qualified)
                    .is_none()
            {
                return None;
            }
            granted.grants.as_mut()?.record_own_inbox(reply);
        }
        Some(qualified)
    }

    /// Publishes allowed messages if their subjects need rewriting. Returns whether it did.
    #[inline]
    pub(super) fn publish_qualified<const TRACED: bool>(
        &mut self,
        uniform: &UniformBatch<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let message = &uniform.first;
        let reply = self.qualified_reply(message.reply(), context);
        let state = self.grant_state().expect("the user has grants");

        // An ack gets its domain and account. A `+NXT` for a remote JetStream needs a pull request.
        let subject = message.subject;
        let mut pull_subject = None;
        let qualified_ack = match (missing_domain_offset(subject), &state.ack_route) {
            (Some(offset), AckRoute::WithDomainAndAccount(origin)) => {
                Some([&subject[..offset], origin, &subject[offset..]].concat())
            }
            (Some(_), AckRoute::Remote(api)) if is_ack_next(message) && message.reply_len > 0 => {
                pull_subject = parse_ack(subject).map(|(address, _)| {
                    [
                        api.as_bytes(),
                        b"CONSUMER.MSG.NEXT.",
                        address.stream,
                        b".",
                        address.consumer,
                    ]
                    .concat()
                });
                None
            }
            _ => None,
        };
        let subject = qualified_ack.as_deref().unwrap_or(subject);

        // If at most the subject changes, the message's tail is not copied.
        if reply.is_none() && pull_subject.is_none() {
            if qualified_ack.is_some() {
                let uniform = uniform.with_first(Message {
                    subject,
                    ..*message
                });
                self.publish_allowed::<TRACED>(&uniform, None, context);
            }
            return qualified_ack.is_some();
        }

        let mut payload = message.payload();
        let mut tail = Vec::new();
        // Split the `+NXT` into a plain ack and a pull request.
        if pull_subject.is_some() {
            let ack = Message::write(subject, b"", b"", b"+ACK", &mut tail);
            self.route(&UniformBatch::single(ack), None, context);
            payload = payload[NEXT.len()..].trim_ascii();
            tail.clear();
        }

        context
            .router
            .charge(message.size() / cost::COPIED_BYTES_PER_STEP);
        let subject = pull_subject.as_deref().unwrap_or(subject);
        let reply = reply.as_deref().unwrap_or_else(|| message.reply());
        let message = Message::write(subject, reply, message.headers(), payload, &mut tail);
        self.publish_allowed::<TRACED>(&UniformBatch::single(message), None, context);
        true
    }

    /// Publishes a rewritten copy of the publish batch at the start of `bytes`, up to the first
    /// message without a pass (a cached authorization).
    pub(super) fn publish_qualified_batch(
        &mut self,
        bytes: &[u8],
        limits: Limits,
        context: &mut Context<'_>,
    ) -> ConsumedBatch {
        let granted = self.granted.as_deref().expect("the user has grants");
        let state = granted.grants.as_deref().expect("the user has grants");

        let mut copy = Vec::with_capacity(2 * PUBLISH_BATCH_BYTES);
        let mut ends = Vec::new();
        let mut start = 0;
        for (message, packed_offsets) in PublishBatchReader::new(bytes, ClientVerbs, limits) {
            let inbox = state.inbox.qualified_parts(message.reply());
            if copy.len() > PUBLISH_BATCH_BYTES
                || !granted.has_pass((&message).into())
                || granted.may_have_effects((&message).into())
                || is_ack_next(&message)
                || inbox.is_some() && !state.is_own_inbox(message.reply())
            {
                break;
            }

            // Copy the message, and insert the ack's origin and the inbox's prefix.
            let [subject, tail, reply_end, .., payload_end] =
                offsets(&packed_offsets).map(|offset| offset as usize);
            if let AckRoute::WithDomainAndAccount(origin) = &state.ack_route
                && let Some(offset) = missing_domain_offset(message.subject)
            {
                copy.extend_from_slice(&bytes[start..subject + offset]);
                copy.extend_from_slice(origin);
                start = subject + offset;
            }
            if let Some([prefix, rest]) = inbox {
                copy.extend_from_slice(&bytes[start..tail]);
                copy.extend_from_slice(prefix);
                start = reply_end - rest.len();
            }
            let end = payload_end + "\r\n".len();
            copy.extend_from_slice(&bytes[start..end]);
            ends.push(MessageEnd {
                in_copy: copy.len(),
                in_input: end,
            });
            start = end;
        }

        context
            .router
            .charge(copy.len() / cost::COPIED_BYTES_PER_STEP);
        let Some((first, _)) = PublishBatchReader::new(&copy, ClientVerbs, limits).next() else {
            return ConsumedBatch::default();
        };
        let routed = self.route_publish_batch(&copy, first.subject, limits, context);

        // Translate the length that the router consumed back to the client's input.
        let last = ends.iter().rfind(|end| end.in_copy == routed.len);
        ConsumedBatch {
            len: last.map_or(0, |end| end.in_input),
            ..routed
        }
    }
}
