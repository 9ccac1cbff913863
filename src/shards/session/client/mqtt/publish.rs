//! Handles `PUBLISH` and acknowledgements. *Hot path.*
//!
//! A message is routed to current subscribers immediately, as a NATS message. If it is retained, or
//! has QoS 1 or 2 and may be wanted by a session's queue, it also goes to the session store, and
//! its acknowledgement waits for the store. The session store grants this shard a *lease*, which
//! lets the shard decide by itself that no queue wants a message.
//!
//! Invariant: a persistent session's QoS 2 message goes only to the session store, which publishes
//! it once it is durable. No subscriber therefore receives it twice, even after a crash.

use super::connect::QOS_2_REJECTED;
use super::filters::may_receive;
use super::requests::{PendingResponse, ResponseKind, StoreTarget};
use super::retainers::with_publisher_header;
use super::session_store::STORE_TIMEOUT;
use super::{Device, MAX_PENDING, mqtt_options};
use crate::grants::PublishAttempt;
use crate::session::client::Client;
use crate::session::connected_user::{ConnectedUser, PublishBlocked, is_reserved_reply};
use crate::session::failures;
use crate::session::role::Context;
use crate::session::subscriptions::Subscribe;
use trunkline_base::budget::cost;
use trunkline_mqtt::layout::StoreSet;
use trunkline_mqtt::records::{Added, Content, Request};
use trunkline_mqtt::{StoreFailure, client_id_hash};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::delivery::{self, RESPONSES_SID};
use trunkline_protocols::protocol::mqtt::envelope::{Envelope, site_of, subject_hash};
use trunkline_protocols::protocol::mqtt::packet::{self, Packet, Publish};
use trunkline_protocols::protocol::mqtt::properties::{self as kind, Properties};
use trunkline_protocols::protocol::mqtt::window::STORED_ID_MAX;
use trunkline_protocols::protocol::mqtt::{
    Ack, MqttError, Reason, Version, copies, sparkplug, topic,
};

pub(super) const MAX_TOPIC_ALIASES: u32 = 32;
pub(super) const TOO_LARGE: MqttError = MqttError(Reason::TOO_LARGE, "maximum payload exceeded");

/// Maximum capacity that a scratch buffer retains between messages.
const MAX_SCRATCH_CAPACITY: usize = 128 << 10;

/// The recipients of a published message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Destination {
    /// The current subscribers. The message is acknowledged at once.
    Router,
    /// The current subscribers, and the session store, for which the acknowledgement waits.
    RouterAndStore,
    /// The session store, which publishes the message exactly once when it is durable.
    Store,
}

impl Client {
    /// Whether a packet from a device with grants must wait for a JetStream lookup. An invalid
    /// packet does not wait, and fails later when it is handled.
    #[inline(never)]
    pub(super) fn packet_must_wait(
        &mut self,
        first_byte: u8,
        body: &[u8],
        context: &mut Context<'_>,
    ) -> bool {
        let Ok(Packet::Publish(publish)) = packet::parse(first_byte, body, self.device().version)
        else {
            return false;
        };

        let mut subject = Vec::new();
        if self.device().write_subject(&publish, &mut subject).is_err()
            || subject.starts_with(b"$JS.")
        {
            return false;
        }

        let attempt = PublishAttempt {
            subject: &subject,
            ..PublishAttempt::default()
        };
        self.publish_must_wait(attempt, context)
    }
}

/// The acknowledgement of a message, if its QoS has one.
#[inline]
fn response_to(publish: &Publish<'_>, reason: Reason) -> PendingResponse {
    let response_kind = match publish.qos {
        0 => ResponseKind::None,
        1 => ResponseKind::Ack(Ack::Puback),
        _ => ResponseKind::Ack(Ack::Pubrec),
    };
    PendingResponse::ready(response_kind, publish.id, reason)
}

/// Whether the session store is unavailable, and no more QoS 0 messages can be queued for it.
fn cannot_retain(user: &ConnectedUser, subject: &[u8], context: &mut Context<'_>) -> bool {
    let uplink = context.requests.uplinks.get_or_create(user.account());
    let store = uplink.store(uplink.layout.store_of(subject));
    let is_full = !store.is_open && store.channel.is_congested();
    if is_full {
        let text = "A QoS 0 message was not retained: the MQTT session stream is unavailable";
        user.endpoint.log_rate_limited(text, context);
        let failure = failures::dropped(
            "mqtt_not_retained",
            "they cannot be retained while the MQTT session stream is unavailable",
        );
        user.endpoint
            .record_failure(failure.with_message(subject, b""), context);
    }
    is_full
}

impl Device {
    /// Drops the stored messages that expired in the window's queue, where they block later ones,
    /// and reports them to the store as done.
    pub(super) fn drop_expired(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let slot = user.endpoint.id.slot;
        let token = self.token;
        while let Some((stored_id, count)) =
            context.router.outboxes.with_window(slot, |window, _, out| {
                (window.drop_expired(out), window.take_expired())
            })
        {
            if count > 0 {
                let failure = StoreFailure::Expired
                    .to_failure(b"")
                    .with_count(count.into());
                user.endpoint.record_failure(failure, context);
            }

            let Some(id) = stored_id else { break };
            let request = Request::Done { token, id };
            self.send_to_store(user, StoreTarget::SenderOf(id), &request, context)?;
        }
        Ok(())
    }

    #[inline]
    pub(super) fn handle_publish(
        &mut self,
        user: &mut ConnectedUser,
        publish: Publish<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let mut scratch = std::mem::take(&mut context.requests.uplinks.scratch);
        let result = self.publish_with_scratch(user, publish, &mut scratch, context);
        for buffer in &mut scratch {
            buffer.clear();
            buffer.shrink_to(MAX_SCRATCH_CAPACITY);
        }
        context.requests.uplinks.scratch = scratch;
        result
    }

    #[inline]
    fn publish_with_scratch(
        &mut self,
        user: &mut ConnectedUser,
        publish: Publish<'_>,
        scratch: &mut [Vec<u8>; 3],
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let [subject, headers, tail] = scratch;
        let payload = publish.payload;
        self.write_subject(&publish, subject)?;
        if payload.len() > user.member.rules.payload_max {
            return Err(TOO_LARGE);
        }
        user.member.published.count(payload.len());
        context.router.counters.published.count(payload.len());

        // A duplicate QoS 2 message is acknowledged, but not published again.
        let success = response_to(&publish, Reason::SUCCESS);
        let forbidden = response_to(&publish, Reason::NOT_AUTHORIZED);
        if publish.qos == 2 && !self.record_qos2_id(user, publish.id, context)? {
            return self.respond_in_order(user, success, context);
        }

        let subject = match user.map_and_authorize(subject, context) {
            Ok(subject) => subject,
            Err(PublishBlocked::DroppedByMapping) => {
                return self.respond_in_order(user, success, context);
            }
            Err(PublishBlocked::Forbidden) => {
                return self.respond_in_order(user, forbidden, context);
            }
        };

        let destination = self.choose_destination(user, &publish, &subject, context)?;
        let envelope = self.envelope_for(user, &publish, &subject, destination, context);
        envelope.write(publish.properties, headers);

        // The message must also fit with the headers that the stores add to their copies.
        let mut reserved_bytes = 0;
        if publish.qos > 0 && destination != Destination::Router {
            reserved_bytes = copies::reserved_bytes(envelope.store_id);
        } else if publish.qos > 0 && site_of(envelope.store_id) != 0 {
            // No store will copy this message, so record that in its headers. The session store may
            // not have noticed a JetStream behind a link yet.
            copies::mark_missing(headers);
        }
        if headers.len() + reserved_bytes + payload.len() > user.member.rules.payload_max {
            return Err(TOO_LARGE);
        }
        user.stamp(headers);
        context.router.charge(headers.len() / cost::HEADER_BYTES);

        // A forbidden header rejects the message. A forbidden response topic only loses the reply.
        let mut reply = None;
        if !publish.properties.is_empty() {
            if !user.allows_envelope(&subject, b"", headers, context) {
                return self.respond_in_order(user, forbidden, context);
            }
            reply = self
                .reply_subject(user, publish.properties, context)
                .filter(|reply| user.allows_envelope(&subject, reply, b"", context));
        }
        let reply = reply.as_deref().unwrap_or_default();

        if destination != Destination::Store {
            let message = Message::write(&subject, reply, headers, payload, tail);
            user.route(&UniformBatch::single(message), None, context);
        }
        match (destination, publish.qos) {
            (Destination::Router, 0) => return Ok(()),
            (Destination::Router, _) => return self.respond_in_order(user, success, context),
            (_, 0) if cannot_retain(user, &subject, context) => return Ok(()),
            _ => {}
        }

        if publish.is_retained
            && let Some(with_publisher) =
                with_publisher_header(user, headers, reserved_bytes + payload.len(), context)
        {
            *headers = with_publisher;
        }
        let content = Content {
            subject: &subject,
            headers,
            payload,
        };
        let exactly_once = (destination == Destination::Store).then_some(reply);
        self.store_message(user, content, exactly_once, success, context)
    }

    /// Decides whether the session store must get a message. Fails if it must, but cannot.
    #[inline]
    fn choose_destination(
        &self,
        user: &ConnectedUser,
        publish: &Publish<'_>,
        subject: &[u8],
        context: &mut Context<'_>,
    ) -> Result<Destination, MqttError> {
        let is_kept = publish.is_retained || sparkplug::certificate_subject(subject).is_some();
        if publish.qos == 0 && is_kept {
            return Ok(Destination::RouterAndStore);
        }
        if publish.qos == 0 {
            return Ok(Destination::Router);
        }

        let account = user.account();
        let uplink = context.requests.uplinks.get_or_create(account);
        let destination = if publish.qos == 2 && self.is_persistent {
            Destination::Store
        } else if is_kept
            || self.is_taken_over
            || uplink.needs_store(account, subject, context.router)
        {
            Destination::RouterAndStore
        } else {
            return Ok(Destination::Router);
        };

        // The headers must name the session store, whose ID this device may never have learned.
        if self.store_id == 0 {
            return Err(STORE_TIMEOUT);
        }
        // A message that the client will resend must not be queued through an outage.
        if uplink.outage.is_cut_off && !uplink.store(uplink.layout.store_of(subject)).is_open {
            return Err(STORE_TIMEOUT);
        }
        Ok(destination)
    }

    /// Returns the MQTT attributes that travel in a message's headers.
    #[inline]
    fn envelope_for(
        &self,
        user: &ConnectedUser,
        publish: &Publish<'_>,
        subject: &[u8],
        destination: Destination,
        context: &mut Context<'_>,
    ) -> Envelope<'static> {
        let mut envelope = Envelope {
            qos: publish.qos,
            is_retained: publish.is_retained,
            store_id: 0,
            subject_hash: 0,
            publisher_hash: 0,
            expiry: publish.properties.number(kind::MESSAGE_EXPIRY),
            properties: None,
        };
        if publish.qos == 0 {
            if publish.is_retained {
                envelope.store_id = self.store_id;
            }
            return envelope;
        }

        envelope.subject_hash = subject_hash(subject);
        if self.is_tracked {
            envelope.publisher_hash = client_id_hash(user.profile.options.name.as_bytes());
        }
        // During an outage, clean sessions with a queue must receive the message from the router,
        // which they only do if it names no store.
        let uplinks = &mut context.requests.uplinks;
        if destination != Destination::Router
            || !uplinks.get_or_create(user.account()).outage.is_cut_off
        {
            envelope.store_id = self.store_id;
        }
        envelope
    }

    /// Sends a message to its session store, for whose response `pending` then waits. If the store
    /// is to publish the message, `exactly_once` is its reply subject, which may be empty.
    #[inline]
    fn store_message(
        &mut self,
        user: &mut ConnectedUser,
        content: Content<'_>,
        exactly_once: Option<&[u8]>,
        pending: PendingResponse,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let subject = content.subject;
        let uplink = context.requests.uplinks.get_or_create(user.account());
        let request = Request::Publish {
            token: self.token,
            id: exactly_once.map_or(0, |_| pending.id),
            content,
            reply: Added(exactly_once.unwrap_or_default()),
            requested_at: uplink.time_if_waiting(subject, context.status.wall.at(context.now)),
        };

        let target = StoreTarget::Topic(subject);
        let store = self.send_and_await_response(user, target, &request, pending, context)?;
        if exactly_once.is_some()
            && let Some(multi_store) = &mut self.multi_store
        {
            multi_store.record_id(pending.id, store);
        }
        Ok(())
    }

    /// With several session stores, returns those that hold this identifier of a client's QoS 2
    /// message.
    fn stores_holding(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        context: &mut Context<'_>,
    ) -> Result<StoreSet, MqttError> {
        self.renew_claim(user, context)?;
        (self.multi_store.as_ref()).map_or(Ok(0), |spread| spread.stores_holding(id))
    }

    /// Writes the subject of a message, from its topic or its alias.
    #[inline]
    fn write_subject(&mut self, publish: &Publish<'_>, out: &mut Vec<u8>) -> Result<(), MqttError> {
        let Some(alias) = publish.properties.number(kind::TOPIC_ALIAS) else {
            return topic::to_subject(publish.topic, out);
        };
        if !(1..=MAX_TOPIC_ALIASES).contains(&alias) {
            let text = "a topic alias must be 1 to 32";
            return Err(MqttError(Reason::INVALID_ALIAS, text));
        }

        let aliases = &mut self.rare().aliases;
        aliases.resize(aliases.len().max(alias as usize), Vec::new());
        let aliased_subject = &mut aliases[alias as usize - 1];
        if !publish.topic.is_empty() {
            topic::to_subject(publish.topic, out)?;
            aliased_subject.clone_from(out);
        } else if aliased_subject.is_empty() {
            let text = "the topic alias is unknown";
            return Err(MqttError(Reason::PROTOCOL_ERROR, text));
        } else {
            out.extend_from_slice(aliased_subject);
        }
        Ok(())
    }

    /// Records the identifier of a QoS 2 message. Returns `false` for a known duplicate.
    fn record_qos2_id(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        context: &mut Context<'_>,
    ) -> Result<bool, MqttError> {
        if mqtt_options(context).rejects_qos2 {
            return Err(QOS_2_REJECTED);
        }
        let is_new = self.rare().unreleased_ids.insert(id);
        if self.version == Version::V5 && self.rare().unreleased_ids.len() > MAX_PENDING.into() {
            let text = "more than 1,024 messages are not released";
            return Err(MqttError(Reason::RECEIVE_MAXIMUM_EXCEEDED, text));
        }

        // A persistent session's identifiers outlive the connection, so its stores decide.
        if self.is_persistent {
            return Ok(self.stores_holding(user, id, context)? == 0);
        }
        Ok(is_new)
    }

    /// The NATS reply subject for a message with a response topic.
    fn reply_subject(
        &mut self,
        user: &mut ConnectedUser,
        properties: Properties<'_>,
        context: &mut Context<'_>,
    ) -> Option<Vec<u8>> {
        let mut response_subject = Vec::new();
        let response_topic = properties.bytes(kind::RESPONSE_TOPIC)?;
        topic::to_subject(response_topic, &mut response_subject).ok()?;

        let Some(correlation) = properties.bytes(kind::CORRELATION_DATA) else {
            let is_reserved = is_reserved_reply(&response_subject)
                || user.is_server_subject(&response_subject, context);
            let is_forbidden = user.has_grants()
                && response_subject.starts_with(trunkline_base::subject::INBOX_PREFIX);
            return (!is_reserved && !is_forbidden).then_some(response_subject);
        };
        if !may_receive(user, &response_subject, b"", context) {
            return None;
        }

        // A reply subject has no field for correlation data, so responses come through an inbox.
        // Its name uses a hash, because the token itself is secret.
        let inbox = format!("_INBOX.mqtt{:x}", client_id_hash(&self.token.to_le_bytes()));
        let pattern = format!("{inbox}.>");
        let slot = user.endpoint.id.slot;
        let account = user.account();
        let subscribe = Subscribe {
            subject: pattern.as_bytes(),
            queue: b"",
            sid: RESPONSES_SID,
        };
        user.member
            .subscriptions
            .add(account, slot, subscribe, context.router)
            .ok()?;
        delivery::reply_subject(&inbox, correlation, &response_subject)
    }

    #[inline]
    pub(super) fn handle_ack(
        &mut self,
        user: &mut ConnectedUser,
        ack: Ack,
        id: u16,
        reason: Reason,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let token = self.token;
        let slot = user.endpoint.id.slot;
        // A session that was imported from nats-server may wait for `PUBCOMP` with any identifier.
        let is_stored_id = id <= STORED_ID_MAX || ack == Ack::Pubcomp && self.is_persistent;
        let outboxes = &mut context.router.outboxes;
        match ack {
            Ack::Pubrel => self.handle_pubrel(user, id, context),
            Ack::Pubrec if !reason.is_failure() && is_stored_id => {
                outboxes.with_window(slot, |window, _, _| window.record_pubrec(id));
                let request = Request::Received { token, id };
                self.send_to_store(user, StoreTarget::SenderOf(id), &request, context)?;
                Ok(())
            }
            Ack::Pubrec if !reason.is_failure() => {
                outboxes.with_window(slot, |window, _, out| window.send_pubrel(id, out));
                Ok(())
            }
            Ack::Puback | Ack::Pubrec | Ack::Pubcomp => {
                let scanned =
                    outboxes.with_window(slot, |window, _, out| window.handle_ack(id, out));
                // Scanning eight in-flight entries costs one budget step.
                context.router.charge(scanned.unwrap_or(0) / 8);
                if is_stored_id {
                    let request = Request::Done { token, id };
                    self.send_to_store(user, StoreTarget::SenderOf(id), &request, context)?;
                }
                self.drop_expired(user, context)
            }
        }
    }

    fn handle_pubrel(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let was_accepted = self.rare().unreleased_ids.remove(&id);
        let reason = if was_accepted || self.is_persistent {
            Reason::SUCCESS
        } else {
            Reason::ID_NOT_FOUND
        };
        let token = self.token;
        let pending = PendingResponse::ready(ResponseKind::Ack(Ack::Pubcomp), id, reason);

        if !self.is_persistent {
            return self.respond_in_order(user, pending, context);
        }
        // If no store holds the identifier, the first store responds (bit 0 of the set).
        let holders = StoreTarget::Stores(self.stores_holding(user, id, context)?.max(1));
        if let Some(multi_store) = &mut self.multi_store {
            multi_store.free_id(id);
        }
        let request = Request::Release { token, id };
        self.send_and_await_response(user, holders, &request, pending, context)?;
        Ok(())
    }
}
