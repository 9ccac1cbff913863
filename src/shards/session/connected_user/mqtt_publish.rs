//! The steps of publishing as separate functions, for MQTT. The session store needs the mapped
//! subject, and must only get allowed messages. *Hot path* of MQTT.

use super::ConnectedUser;
use super::classify::{has_mqtt_headers, may_request_trace};
use crate::grants::PublishAttempt;
use crate::session::failures;
use crate::session::reserved_subjects::is_for_session_stores;
use crate::session::role::Context;
use std::borrow::Cow;
use trunkline_base::budget::cost;
use trunkline_base::subject::{
    IMPORTED_REPLY_PREFIX, Mapped, is_for_replication, is_imported_reply, is_publishable,
};
use trunkline_mqtt::records::{Added, Content, Request};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::envelope;
use trunkline_protocols::protocol::reply::{self, ErrorReply};
use trunkline_protocols::protocol::route::marks::may_be_marked;
use trunkline_routing::router::Sender;
use trunkline_routing::services::is_server_request;

/// Subject prefixes of the server's own services and of replies. Such messages never go to the
/// session store, whatever their headers say.
const NOT_FOR_STORE: [&[u8]; 6] = [
    b"$JS.",
    b"$KV.",
    b"$O.",
    b"$SYS.",
    b"_INBOX.",
    IMPORTED_REPLY_PREFIX,
];

/// Why a message is not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::session) enum PublishBlocked {
    /// A mapping dropped the message.
    DroppedByMapping,
    Forbidden,
}

/// Whether this reply subject is reserved for the server. A responder with wider rights than the
/// requester would otherwise send a request or an ack on its behalf.
#[inline]
pub(in crate::session) fn is_reserved_reply(reply: &[u8]) -> bool {
    if !matches!(reply.first(), Some(b'$' | b'_')) {
        return false;
    }
    is_imported_reply(reply)
        || reply.starts_with(b"$JS.")
        || reply.starts_with(b"$") && is_server_request(reply)
        || may_be_marked(reply)
        || is_for_session_stores(reply)
        || is_for_replication(reply)
}

impl ConnectedUser {
    /// Applies the mappings and checks the permissions. Returns the subject to publish under.
    #[inline]
    pub(in crate::session) fn map_and_authorize<'s>(
        &mut self,
        subject: &'s [u8],
        context: &mut Context<'_>,
    ) -> Result<Cow<'s, [u8]>, PublishBlocked> {
        let mut subject = Cow::Borrowed(subject);
        if self.member.rules.has_mappings
            && let Some(account) = context.settings.accounts.get(self.account())
        {
            context.router.charge(account.mappings.cost(&subject));
            let draw = &mut |bound| context.router.random_below(bound);
            let mapping = account.mappings.find(&subject);
            match mapping.map(|mapping| mapping.map(&subject, draw)) {
                Some(Mapped::To(mapped)) if is_publishable(&mapped) => subject = Cow::Owned(mapped),
                Some(_) => return Err(PublishBlocked::DroppedByMapping),
                None => {}
            }
        }

        let is_allowed = if self.has_grants() {
            self.allows_envelope(&subject, b"", b"", context)
        } else {
            self.granted.as_mut().is_none_or(|granted| {
                let is_allowed = granted.admit_publish(&subject, context.now);
                context.router.charge(granted.take_steps());
                is_allowed
            })
        };
        if is_allowed
            && !(matches!(subject[0], b'$' | b'_') && self.is_server_subject(&subject, context))
        {
            return Ok(subject);
        }

        self.log_publish_violation(&subject, context);
        self.endpoint
            .send_error(&ErrorReply::PublishRejected(&subject), context);
        Err(PublishBlocked::Forbidden)
    }

    /// Whether the user's permissions and grants allow a message with this mapped subject, reply
    /// subject and headers.
    #[inline]
    pub(in crate::session) fn allows_envelope(
        &mut self,
        subject: &[u8],
        reply: &[u8],
        headers: &[u8],
        context: &mut Context<'_>,
    ) -> bool {
        let attempt = PublishAttempt {
            subject,
            reply,
            headers,
            body: b"",
        };
        self.allows_effects(attempt, context)
            && (!self.has_grants() || self.grants_allow(attempt, context))
    }

    /// Publishes a NATS client's messages if they have MQTT headers that the server must act on.
    /// Returns whether it handled them.
    #[inline(never)]
    pub(super) fn publish_with_mqtt_headers(
        &mut self,
        uniform: &UniformBatch<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let mut singles = uniform.iter_single();
        if !singles.any(|single| has_mqtt_headers(&single.first)) {
            return false;
        }

        // The headers can differ between messages, so each one is published on its own.
        if uniform.count > 1 {
            for (single, count) in uniform.iter_single().zip(1..) {
                self.publish_with_header_checks(&single, None, context);
                if context.router.defer_rest(uniform, count) {
                    break;
                }
            }
            return true;
        }

        let message = &uniform.first;
        let reply = message.reply();
        let headers = message.headers();
        let payload = message.payload();
        context.router.charge(headers.len() / cost::HEADER_BYTES);

        // A message with session store or publisher IDs starts over with those zeroed.
        if let Some(headers) = envelope::clear_ids(headers) {
            context
                .router
                .charge(payload.len() / cost::COPIED_BYTES_PER_STEP);
            let mut tail = Vec::new();
            let message = Message::write(message.subject, reply, &headers, payload, &mut tail);
            self.publish_with_header_checks(&UniformBatch::single(message), None, context);
            return true;
        }

        let subject = message.subject;
        if !envelope::requests_storage(headers)
            || may_request_trace(&self.member.rules, uniform)
            || NOT_FOR_STORE
                .iter()
                .any(|prefix| subject.starts_with(prefix))
        {
            return false;
        }

        self.authorize_and_store(message, context);
        true
    }

    /// Sends a message that requests storage to the session store, if the user may publish it.
    #[inline]
    fn authorize_and_store(&mut self, message: &Message<'_>, context: &mut Context<'_>) {
        let reply = message.reply();
        if is_reserved_reply(reply) {
            let error = ErrorReply::ReplyReserved(reply);
            return self.endpoint.send_error(&error, context);
        }
        let Ok(subject) = self.map_and_authorize(message.subject, context) else {
            return;
        };
        if !self.allows_envelope(&subject, reply, message.headers(), context) {
            let error = ErrorReply::PublishRejected(&subject);
            return self.endpoint.send_error(&error, context);
        }

        let content = Content {
            subject: &subject,
            headers: message.headers(),
            payload: message.payload(),
        };
        let inbox = self.qualified_reply(reply, context);
        self.send_to_session_store(inbox.as_deref().unwrap_or(reply), content, context);
    }

    fn send_to_session_store(&self, reply: &[u8], content: Content<'_>, context: &mut Context<'_>) {
        let has_no_responders = !reply.is_empty()
            && self.profile.options.no_responders
            && !context.router.has_interest(self.account(), content.subject);
        if self.profile.options.verbose {
            self.endpoint.send(reply::OK, context);
        }

        let uplink = context.requests.uplinks.schedule(self.account());
        let requested_at =
            uplink.time_if_waiting(content.subject, context.status.wall.at(context.now));
        if uplink.is_overloaded() {
            context.router.counters.dropped_no_interest += 1;
            let failure = failures::dropped(
                "mqtt_sessions_busy",
                "too much data is queued for the MQTT session stream",
            );
            self.endpoint
                .record_failure(failure.with_message(content.subject, b""), context);
            return self
                .endpoint
                .log_rate_limited("The MQTT session store is not accepting messages", context);
        }

        uplink.push(
            uplink.stores_of(content.subject),
            &Request::Inject {
                reply,
                content,
                has_no_subscribers: Added(has_no_responders),
                requested_at,
            },
        );
        if uplink.is_congested() {
            let sender = Sender::new(context.router.lanes.shard(), self.endpoint.id);
            uplink.throttle(sender, context.router);
        }
    }
}
