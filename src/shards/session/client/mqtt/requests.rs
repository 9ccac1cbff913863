//! The requests that an MQTT connection (a *device*) sends to its session stores, and the responses
//! to its client that wait for them. *Hot path* of QoS 1 and 2.
//!
//! When the session store's leader changes, only devices that are waiting for an acknowledgement
//! are disconnected, so that they resend the message.

use super::Device;
use super::output::{resume_after_suback, send_packet};
use super::session_store::{STORE_FULL, STORE_TIMEOUT};
use crate::session::connected_user::ConnectedUser;
use crate::session::role::Context;
use std::collections::VecDeque;
use trunkline_mqtt::layout::StoreSet;
use trunkline_mqtt::records::Request;
use trunkline_protocols::protocol::mqtt::{Ack, MqttError, Reason, Version, write};

/// A packet, or one of its filters, whose response has not been sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingResponse {
    pub(super) kind: ResponseKind,
    pub(super) id: u16,
    /// The response's reason code, unless the session store rejects the request.
    pub(super) reason: Reason,
    /// The session stores that have yet to respond. Once they have, the response still waits for
    /// all earlier responses to the client.
    pub(super) awaited_stores: StoreSet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseKind {
    None,
    Ack(Ack),
    /// One code of the next [`ResponseKind::FiltersAck`].
    FilterCode,
    Subscribed {
        number: u32,
        wants_retained: bool,
        /// The filter is not in the router until this response is sent.
        is_suspended: bool,
    },
    /// The server requested the queue of a shared subscription. The client gets no packet.
    Joined,
    /// The server requested the retained messages that the client missed.
    CaughtUp,
    /// `SUBACK` or `UNSUBACK`, given by its first byte.
    FiltersAck(u8),
}

/// Selects the session stores that receive a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum StoreTarget<'a> {
    Topic(&'a [u8]),
    /// The store that sent the message with this identifier.
    SenderOf(u16),
    Stores(StoreSet),
}

impl ResponseKind {
    /// Whether the request makes each of its stores look up retained messages.
    pub(super) fn wants_retained(self) -> bool {
        match self {
            ResponseKind::Subscribed { wants_retained, .. } => wants_retained,
            other => other == ResponseKind::CaughtUp,
        }
    }
}

impl StoreTarget<'_> {
    pub(super) const ALL: StoreTarget<'static> = StoreTarget::Stores(StoreSet::MAX);
}

impl PendingResponse {
    pub(super) fn ready(kind: ResponseKind, id: u16, reason: Reason) -> PendingResponse {
        PendingResponse {
            kind,
            id,
            reason,
            awaited_stores: 0,
        }
    }

    /// The entry for a request that no packet identifier belongs to.
    pub(super) fn success(kind: ResponseKind) -> PendingResponse {
        PendingResponse::ready(kind, 0, Reason::SUCCESS)
    }

    /// Whether the connection cannot proceed without the session store's response.
    pub(super) fn is_awaited(&self) -> bool {
        self.awaited_stores != 0 && self.kind != ResponseKind::None
    }
}

impl Device {
    /// Sends a request that gets no response. Returns the stores that it was sent to.
    #[inline]
    pub(super) fn send_to_store(
        &mut self,
        user: &mut ConnectedUser,
        target: StoreTarget<'_>,
        request: &Request<'_>,
        context: &mut Context<'_>,
    ) -> Result<StoreSet, MqttError> {
        self.renew_claim(user, context)?;
        let uplink = context.requests.uplinks.schedule(user.account());
        if uplink.is_overloaded()
            && self.pending.is_empty()
            && !matches!(request, Request::Publish { .. })
        {
            return Err(STORE_TIMEOUT);
        }

        let stores = match target {
            StoreTarget::Topic(subject) => uplink.stores_of(subject),
            StoreTarget::SenderOf(id) => self.sender_of(id),
            StoreTarget::Stores(stores) => stores & uplink.layout.all_stores(),
        };
        uplink.push(stores, request);
        Ok(stores)
    }

    /// Sends a request, and returns the stores that it was sent to. The client gets its response
    /// once they have all responded.
    #[inline]
    pub(super) fn send_and_await_response(
        &mut self,
        user: &mut ConnectedUser,
        target: StoreTarget<'_>,
        request: &Request<'_>,
        pending: PendingResponse,
        context: &mut Context<'_>,
    ) -> Result<StoreSet, MqttError> {
        let stores = self.send_to_store(user, target, request, context)?;
        debug_assert!(stores != 0, "a store answers");

        let pending = PendingResponse {
            awaited_stores: stores,
            ..pending
        };
        if pending.is_awaited() && self.awaited_count == 0 {
            self.start_store_timeout(user, context);
        }
        self.awaited_count += u32::from(pending.is_awaited());
        self.pending.push_back(pending);
        Ok(stores)
    }

    /// Responds to the client once all earlier packets have been answered.
    #[inline]
    pub(super) fn respond_in_order(
        &mut self,
        user: &mut ConnectedUser,
        pending: PendingResponse,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        if self.pending.is_empty() {
            return self.send_response(user, pending, context);
        }

        // Nothing that the client awaits is pending, so do not wait behind an unavailable store.
        let uplinks = &mut context.requests.uplinks;
        if self.awaited_count == 0 && !uplinks.get_or_create(user.account()).is_open() {
            self.renew_claim(user, context)?;
            return self.send_response(user, pending, context);
        }
        self.pending.push_back(pending);
        Ok(())
    }

    /// Sends the responses that wait neither for a store nor for an earlier response.
    #[inline]
    pub(super) fn send_ready_responses(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        while let Some(next) = self.pending.pop_front_if(|next| next.awaited_stores == 0) {
            self.send_response(user, next, context)?;
        }

        let account = user.account();
        if self.pending.is_empty() {
            self.pending = VecDeque::new();
        } else if self.awaited_count == 0
            && !context.requests.uplinks.get_or_create(account).is_open()
        {
            // Later responses will not wait for the unavailable store, so send the ready responses
            // now instead of behind it.
            context.router.charge(self.pending.len() / 8);
            let entries = std::mem::take(&mut self.pending).into_iter();
            let (waiting, ready): (VecDeque<_>, _) =
                entries.partition(|entry| entry.awaited_stores != 0);
            self.pending = waiting;
            for response in ready {
                self.send_response(user, response, context)?;
            }
        }
        Ok(())
    }

    #[inline]
    fn send_response(
        &mut self,
        user: &mut ConnectedUser,
        response: PendingResponse,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let PendingResponse {
            kind, id, reason, ..
        } = response;
        let version = self.version;
        match kind {
            ResponseKind::None | ResponseKind::Joined | ResponseKind::CaughtUp => {}
            ResponseKind::Ack(ack) => {
                if ack == Ack::Pubrec && reason.is_failure() {
                    self.rare().unreleased_ids.remove(&id);
                    if let Some(multi_store) = &mut self.multi_store {
                        multi_store.free_id(id);
                    }
                }
                send_packet(user, context, |out| {
                    write::ack(version, ack, id, reason, out)
                });
            }
            ResponseKind::FilterCode => self.rare().reason_codes.push(reason.0),
            ResponseKind::Subscribed {
                number,
                is_suspended,
                ..
            } => {
                let reason = if is_suspended && !reason.is_failure() {
                    self.resume_filter(user, number, context)
                        .err()
                        .unwrap_or(reason)
                } else {
                    reason
                };
                self.rare().reason_codes.push(reason.0);
                if reason.is_failure() {
                    self.remove_rejected_filter(user, number, context)?;
                }
            }
            ResponseKind::FiltersAck(first_byte) => {
                let codes = std::mem::take(&mut self.rare().reason_codes);
                self.rare.take_if(|rare| {
                    rare.unreleased_ids.is_empty() && rare.aliases.is_empty() && !rare.awaits_drain
                });
                send_packet(user, context, |out| {
                    write::filters_ack(version, first_byte, id, &codes, out)
                });
                if first_byte == write::SUBACK {
                    resume_after_suback(user, context);
                    self.drop_expired(user, context)?;
                }
            }
        }
        Ok(())
    }

    /// Handles a store's responses to its next `count` requests.
    pub(super) fn handle_store_responses(
        &mut self,
        user: &mut ConnectedUser,
        store: StoreSet,
        reason: Reason,
        count: u32,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let mut remaining = count;
        let mut index = 0;
        while remaining > 0
            && let Some(next) = self.pending.get_mut(index)
        {
            index += 1;
            if next.awaited_stores & store == 0 {
                continue;
            }

            remaining -= 1;
            next.awaited_stores &= !store;
            self.awaited_count -=
                u32::from(next.awaited_stores == 0 && next.kind != ResponseKind::None);
            if !reason.is_failure() {
                continue;
            }

            next.reason = reason;
            match next.kind {
                // MQTT 5 reports the failure in the ack. MQTT 3.1.1 has no negative
                // acknowledgements, so the next arm closes the connection.
                ResponseKind::Ack(Ack::Puback | Ack::Pubrec) if self.version == Version::V5 => {}
                ResponseKind::Ack(Ack::Puback | Ack::Pubrec) | ResponseKind::Joined => {
                    self.pending.truncate(index - 1);
                    self.send_ready_responses(user, context)?;
                    return Err(STORE_FULL);
                }
                kind if kind.wants_retained() => self.finish_retained_scan(user, context),
                _ => {}
            }
        }

        context.router.charge(index / 8);
        self.waiting_since = context.now;
        self.send_ready_responses(user, context)?;
        self.resume_if_throttled(user, context);
        Ok(())
    }
}
