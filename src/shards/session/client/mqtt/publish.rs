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
use super::filters::may_get;
use super::requests::{Answer, Pending, To};
use super::retainers::with_retainer;
use super::session_store::NO_ANSWER;
use super::{Device, PENDING_MAX, options_of};
use crate::grants::Attempt;
use crate::session::client::Client;
use crate::session::connected_user::{ConnectedUser, Withheld, is_reserved_reply};
use crate::session::failures;
use crate::session::role::Context;
use crate::session::subscriptions::Subscribe;
use trunkline_base::budget::price;
use trunkline_mqtt::layout::Stores;
use trunkline_mqtt::records::{Added, Content, Request};
use trunkline_mqtt::{StoreFailure, from_of};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::delivery::{self, RESPONSES_SID};
use trunkline_protocols::protocol::mqtt::envelope::{Envelope, hash_of, site_of};
use trunkline_protocols::protocol::mqtt::packet::{self, Packet, Publish};
use trunkline_protocols::protocol::mqtt::properties::{self as kind, Properties};
use trunkline_protocols::protocol::mqtt::window::KEPT_ID_MAX;
use trunkline_protocols::protocol::mqtt::{Ack, Fault, Reason, Version, copies, sparkplug, topic};

pub(super) const ALIASES_MAX: u32 = 32;
pub(super) const TOO_LARGE: Fault = Fault(Reason::TOO_LARGE, "maximum payload exceeded");

/// Maximum capacity that a scratch buffer retains between messages.
const SCRATCH_BYTES_KEPT: usize = 128 << 10;

impl Client {
    /// Whether a packet from a device with grants must wait for a JetStream lookup. An invalid
    /// packet does not wait, and fails later when it is handled.
    #[inline(never)]
    pub(super) fn packet_waits(
        &mut self,
        first: u8,
        body: &[u8],
        context: &mut Context<'_>,
    ) -> bool {
        let Ok(Packet::Publish(publish)) = packet::parse(first, body, self.device().version) else {
            return false;
        };
        let mut subject = Vec::new();
        if self.device().write_subject(&publish, &mut subject).is_err()
            || subject.starts_with(b"$JS.")
        {
            return false;
        }
        let attempt = Attempt {
            subject: &subject,
            ..Attempt::default()
        };
        self.attempt_waits(attempt, context)
    }
}

/// Whether the session store is unavailable, and no more QoS 0 messages can be queued for it.
fn cannot_retain(user: &ConnectedUser, subject: &[u8], context: &mut Context<'_>) -> bool {
    let uplink = context.requests.uplinks.of(user.account());
    let store = uplink.store(uplink.layout.store_of(subject));
    let is_full = !store.is_open && store.channel.is_congested();
    if is_full {
        let text = "A QoS 0 message was not retained: the MQTT session stream is unavailable";
        user.endpoint.log_seldom(text, context);
        let failure = failures::dropped(
            "mqtt_not_retained",
            "they cannot be retained while the MQTT session stream is unavailable",
        );
        user.endpoint
            .count(failure.of_message(subject, b""), context);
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
    ) -> Result<(), Fault> {
        let slot = user.endpoint.id.slot;
        let token = self.token;
        while let Some((kept, count)) = context
            .router
            .outboxes
            .with_window(slot, |window, _, into| {
                (window.drop_expired(into), window.take_expired())
            })
        {
            if count > 0 {
                let failure = StoreFailure::Expired.of(b"").times(count.into());
                user.endpoint.count(failure, context);
            }
            let Some(id) = kept else { break };
            self.send_to_store(
                user,
                To::SenderOf(id),
                &Request::Done { token, id },
                context,
            )?;
        }
        Ok(())
    }
}

impl Device {
    #[inline]
    pub(super) fn publish_packet(
        &mut self,
        user: &mut ConnectedUser,
        publish: Publish<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let mut scratch = std::mem::take(&mut context.requests.uplinks.scratch);
        let published = self.publish_with(user, publish, &mut scratch, context);
        for buffer in &mut scratch {
            buffer.clear();
            buffer.shrink_to(SCRATCH_BYTES_KEPT);
        }
        context.requests.uplinks.scratch = scratch;
        published
    }

    #[inline]
    fn publish_with(
        &mut self,
        user: &mut ConnectedUser,
        publish: Publish<'_>,
        [subject, headers, tail]: &mut [Vec<u8>; 3],
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let Publish {
            qos,
            id,
            properties,
            payload,
            ..
        } = publish;
        self.write_subject(&publish, subject)?;
        let is_persistent = self.is_persistent;
        let store_id = self.store_id;
        if payload.len() > user.member.rules.payload_max {
            return Err(TOO_LARGE);
        }
        user.member.published.count(payload.len());
        context.router.counters.published.count(payload.len());
        let answer = [
            Answer::None,
            Answer::Ack(Ack::Puback),
            Answer::Ack(Ack::Pubrec),
        ][usize::from(qos)];
        let pending = Pending::now(answer, id, Reason::SUCCESS);
        let is_once = qos == 2 && is_persistent;
        // A duplicate QoS 2 message is acknowledged, but not published again.
        if qos == 2 && !self.accept_id(id, context)? && !is_persistent
            || is_once && self.holders_of(user, id, context)? != 0
        {
            return self.respond_in_order(user, pending, context);
        }
        let subject = match user.admit(subject, context) {
            Ok(subject) => subject,
            Err(Withheld::Unmapped) => return self.respond_in_order(user, pending, context),
            Err(Withheld::Forbidden) => {
                let refusal = Pending::now(answer, id, Reason::NOT_AUTHORIZED);
                return self.respond_in_order(user, refusal, context);
            }
        };
        let mut is_for_store = publish.is_retained || sparkplug::certificate_of(&subject).is_some();
        let mut names_store = publish.is_retained;
        if qos > 0 {
            let account = user.account();
            let uplink = context.requests.uplinks.of(account);
            is_for_store = is_for_store
                || is_once
                || self.is_taken_over
                || uplink.needs_store(account, &subject, context.router);
            // During an outage, clean sessions with a queue must receive the message from the
            // router.
            names_store = is_for_store || !uplink.outage.is_cut_off;
            // The headers must name the session store, whose ID this device may never have learned.
            // Also, a message that the client will resend must not be queued through an outage.
            if is_for_store
                && (store_id == 0
                    || uplink.outage.is_cut_off
                        && !uplink.store(uplink.layout.store_of(&subject)).is_open)
            {
                return Err(NO_ANSWER);
            }
        }
        let envelope = Envelope {
            qos,
            is_retained: publish.is_retained,
            store_id: if names_store { store_id } else { 0 },
            subject: if qos > 0 { hash_of(&subject) } else { 0 },
            from: if qos > 0 && self.is_kept {
                from_of(user.profile.options.name.as_bytes())
            } else {
                0
            },
            expiry: properties.number(kind::MESSAGE_EXPIRY),
            properties: None,
        };
        envelope.write(properties, headers);
        if qos > 0 && !is_for_store && site_of(envelope.store_id) != 0 {
            // No store will copy this message, so record that in its headers. The session store may
            // not have noticed a JetStream behind a link yet.
            copies::note_missing(headers);
        }
        if headers.len() + payload.len() > user.member.rules.payload_max {
            return Err(TOO_LARGE);
        }
        user.stamp(headers);
        context.router.charge(headers.len() / price::HEADER_BYTES);
        let reply = match properties.is_empty() {
            true => None,
            false if !user.admits_envelope(&subject, b"", headers, context) => {
                let refusal = Pending::now(answer, id, Reason::NOT_AUTHORIZED);
                return self.respond_in_order(user, refusal, context);
            }
            false => (self.reply_subject(user, properties, context))
                .filter(|reply| user.admits_envelope(&subject, reply, b"", context)),
        };
        let reply = reply.as_deref().unwrap_or_default();
        if !is_once {
            let message = Message::write(&subject, reply, headers, payload, tail);
            user.route(&UniformBatch::of_one(message), None, context);
        }
        if qos == 0 && (!is_for_store || cannot_retain(user, &subject, context)) {
            return Ok(());
        } else if !is_for_store {
            return self.respond_in_order(user, pending, context);
        }
        if publish.is_retained
            && let Some(named) = with_retainer(user, headers, payload.len(), context)
        {
            *headers = named;
        }
        let uplink = context.requests.uplinks.of(user.account());
        let made_at = uplink.time_if_waiting(&subject, context.status.wall.at(context.now));
        let request = Request::Publish {
            token: self.token,
            id: if is_once { id } else { 0 },
            content: Content {
                subject: &subject,
                headers,
                payload,
            },
            reply: Added(if is_once { reply } else { &[] }),
            made_at,
        };
        let store = self.ask(user, To::Topic(&subject), &request, pending, context)?;
        if is_once && let Some(spread) = &mut self.spread {
            spread.hold_id(id, store);
        }
        Ok(())
    }

    /// With several session stores, returns those that hold this identifier of a client's QoS 2
    /// message.
    fn holders_of(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        context: &mut Context<'_>,
    ) -> Result<Stores, Fault> {
        self.renew(user, context)?;
        (self.spread.as_ref()).map_or(Ok(0), |spread| spread.holders_of(id))
    }

    /// Writes the subject of a message, from its topic or its alias.
    #[inline]
    fn write_subject(&mut self, publish: &Publish<'_>, into: &mut Vec<u8>) -> Result<(), Fault> {
        let Some(alias) = publish.properties.number(kind::TOPIC_ALIAS) else {
            return topic::to_subject(publish.topic, into);
        };
        if !(1..=ALIASES_MAX).contains(&alias) {
            return Err(Fault(
                Reason::INVALID_ALIAS,
                "a topic alias must be 1 to 32",
            ));
        }
        let aliases = &mut self.rare().aliases;
        aliases.resize(aliases.len().max(alias as usize), Vec::new());
        let known = &mut aliases[alias as usize - 1];
        if !publish.topic.is_empty() {
            topic::to_subject(publish.topic, into)?;
            known.clone_from(into);
        } else if known.is_empty() {
            return Err(Fault(Reason::PROTOCOL_ERROR, "the topic alias is unknown"));
        } else {
            into.extend_from_slice(known);
        }
        Ok(())
    }

    /// Records the identifier of a QoS 2 message. Returns whether it is new on this connection.
    fn accept_id(&mut self, id: u16, context: &Context<'_>) -> Result<bool, Fault> {
        if options_of(context).rejects_qos2 {
            return Err(QOS_2_REJECTED);
        }
        let is_new = self.rare().accepted.insert(id);
        if self.version == Version::V5 && self.rare().accepted.len() > PENDING_MAX.into() {
            Err(Fault(
                Reason::RECEIVE_MAXIMUM_EXCEEDED,
                "more than 1,024 messages are not released",
            ))
        } else {
            Ok(is_new)
        }
    }

    /// The NATS reply subject for a message with a response topic.
    fn reply_subject(
        &mut self,
        user: &mut ConnectedUser,
        properties: Properties<'_>,
        context: &mut Context<'_>,
    ) -> Option<Vec<u8>> {
        let mut response = Vec::new();
        topic::to_subject(properties.bytes(kind::RESPONSE_TOPIC)?, &mut response).ok()?;
        let Some(correlation) = properties.bytes(kind::CORRELATION_DATA) else {
            let is_reserved =
                is_reserved_reply(&response) || user.is_server_subject(&response, context);
            let is_closed =
                user.has_grants() && response.starts_with(trunkline_base::subject::INBOX_PREFIX);
            return (!is_reserved && !is_closed).then_some(response);
        };
        may_get(user, &response, b"", context).then_some(())?;
        // Use a hash, because the token itself is secret.
        let inbox = format!("_INBOX.mqtt{:x}", from_of(&self.token.to_le_bytes()));
        let all = format!("{inbox}.>");
        let slot = user.endpoint.id.slot;
        let account = user.account();
        let subscribe = Subscribe {
            subject: all.as_bytes(),
            queue: b"",
            sid: RESPONSES_SID,
        };
        user.member
            .subscriptions
            .add(account, slot, subscribe, context.router)
            .ok()?;
        delivery::reply_subject(&inbox, correlation, &response)
    }

    #[inline]
    pub(super) fn acknowledge(
        &mut self,
        user: &mut ConnectedUser,
        ack: Ack,
        id: u16,
        reason: Reason,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let token = self.token;
        let slot = user.endpoint.id.slot;
        // A session that was imported from nats-server may wait for `PUBCOMP` with any identifier.
        let is_kept = id <= KEPT_ID_MAX || ack == Ack::Pubcomp && self.is_persistent;
        let outboxes = &mut context.router.outboxes;
        match ack {
            Ack::Pubrel => self.release_id(user, id, context),
            Ack::Pubrec if !reason.is_failure() && is_kept => {
                outboxes.with_window(slot, |window, _, _| window.note_received(id));
                self.send_to_store(
                    user,
                    To::SenderOf(id),
                    &Request::Received { token, id },
                    context,
                )
                .map(drop)
            }
            Ack::Pubrec if !reason.is_failure() => {
                outboxes.with_window(slot, |window, _, into| window.release(id, into));
                Ok(())
            }
            Ack::Puback | Ack::Pubrec | Ack::Pubcomp => {
                let passed = outboxes.with_window(slot, |window, _, into| window.finish(id, into));
                // Scanning eight in-flight entries costs one budget step.
                context.router.charge(passed.unwrap_or(0) / 8);
                if is_kept {
                    self.send_to_store(
                        user,
                        To::SenderOf(id),
                        &Request::Done { token, id },
                        context,
                    )?;
                }
                self.drop_expired(user, context)
            }
        }
    }

    fn release_id(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let was_accepted = self.rare().accepted.remove(&id);
        let reason = if was_accepted || self.is_persistent {
            Reason::SUCCESS
        } else {
            Reason::ID_NOT_FOUND
        };
        let token = self.token;
        let pending = Pending::now(Answer::Ack(Ack::Pubcomp), id, reason);
        if !self.is_persistent {
            return self.respond_in_order(user, pending, context);
        }
        // If no store holds the identifier, the first store responds (bit 0 of the set).
        let holders = To::Stores(self.holders_of(user, id, context)?.max(1));
        (self.spread.iter_mut()).for_each(|spread| spread.free_id(id));
        self.ask(
            user,
            holders,
            &Request::Release { token, id },
            pending,
            context,
        )
        .map(drop)
    }
}
