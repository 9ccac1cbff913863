//! The requests that an MQTT connection (a *device*) sends to its session stores, and the responses
//! to its client that wait for them. *Hot path* of QoS 1 and 2.

use super::Device;
use super::output::{release_for_suback, send_packet};
use super::session_store::{FULL, NO_ANSWER};
use crate::session::connected_user::ConnectedUser;
use crate::session::role::Context;
use std::collections::VecDeque;
use trunkline_mqtt::layout::Stores;
use trunkline_mqtt::records::Request;
use trunkline_protocols::protocol::mqtt::{Ack, Fault, Reason, Version, write};

/// A packet, or one of its filters, whose response has not been sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    pub(super) answer: Answer,
    pub(super) id: u16,
    /// The response's reason code, unless the session store rejects the request.
    pub(super) reason: Reason,
    /// The session stores that have yet to respond. Once they have, the response still waits for
    /// all earlier responses to the client.
    pub(super) asked: Stores,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    None,
    Ack(Ack),
    /// One code of the next [`Answer::Filters`].
    Code,
    Subscribed {
        number: u32,
        wants_retained: bool,
        /// The filter is not in the router until this response is sent.
        is_dormant: bool,
    },
    /// The server requested the queue of a shared subscription. The client gets no packet.
    Joined,
    /// The server requested the retained messages that the client missed.
    CaughtUp,
    /// `SUBACK` or `UNSUBACK`, given by its first byte.
    Filters(u8),
}

/// Selects the session stores that receive a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum To<'a> {
    Topic(&'a [u8]),
    /// The store that sent the message with this identifier.
    SenderOf(u16),
    Stores(Stores),
}

impl To<'_> {
    pub(super) const ALL: To<'static> = To::Stores(Stores::MAX);
}

impl Pending {
    pub(super) fn now(answer: Answer, id: u16, reason: Reason) -> Pending {
        Pending {
            answer,
            id,
            reason,
            asked: 0,
        }
    }

    /// Whether the connection cannot proceed without the session store's response.
    pub(super) fn is_awaited(&self) -> bool {
        self.asked != 0 && self.answer != Answer::None
    }
}

impl Device {
    /// Sends a request that gets no response. Returns the stores that it was sent to.
    #[inline]
    pub(super) fn send_to_store(
        &mut self,
        user: &mut ConnectedUser,
        to: To<'_>,
        request: &Request<'_>,
        context: &mut Context<'_>,
    ) -> Result<Stores, Fault> {
        self.renew(user, context)?;
        let uplink = context.requests.uplinks.touch(user.account());
        if uplink.is_overloaded()
            && self.pending.is_empty()
            && !matches!(request, Request::Publish { .. })
        {
            return Err(NO_ANSWER);
        }
        let stores = match to {
            To::Topic(subject) => uplink.stores_of(subject),
            To::SenderOf(id) => self.sender_of(id),
            To::Stores(stores) => stores & uplink.layout.all(),
        };
        uplink.push(stores, request);
        Ok(stores)
    }

    /// Sends a request, and returns the stores that it was sent to. The client gets its response
    /// once they have all responded.
    #[inline]
    pub(super) fn ask(
        &mut self,
        user: &mut ConnectedUser,
        to: To<'_>,
        request: &Request<'_>,
        pending: Pending,
        context: &mut Context<'_>,
    ) -> Result<Stores, Fault> {
        let asked = self.send_to_store(user, to, request, context)?;
        debug_assert!(asked != 0, "a store answers");
        let pending = Pending { asked, ..pending };
        if pending.is_awaited() && self.awaited == 0 {
            self.begin_to_wait(user, context);
        }
        self.awaited += u32::from(pending.is_awaited());
        self.pending.push_back(pending);
        Ok(asked)
    }

    /// Responds to the client once all earlier packets have been answered.
    #[inline]
    pub(super) fn respond_in_order(
        &mut self,
        user: &mut ConnectedUser,
        pending: Pending,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        if self.pending.is_empty() {
            return self.answer(user, pending, context);
        } else if self.awaited == 0 && !context.requests.uplinks.of(user.account()).is_open() {
            self.renew(user, context)?;
            return self.answer(user, pending, context);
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
    ) -> Result<(), Fault> {
        while let Some(next) = self.pending.front().copied().filter(|it| it.asked == 0) {
            self.pending.pop_front();
            self.answer(user, next, context)?;
        }
        let account = user.account();
        if self.pending.is_empty() {
            self.pending = VecDeque::new();
        } else if self.awaited == 0 && !context.requests.uplinks.of(account).is_open() {
            // Later responses will not wait for the unavailable store, so send the ready responses
            // now instead of behind it.
            context.router.charge(self.pending.len() / 8);
            let all = std::mem::take(&mut self.pending).into_iter();
            let (asked, ready): (VecDeque<_>, _) = all.partition(|it| it.asked != 0);
            self.pending = asked;
            ready
                .into_iter()
                .try_for_each(|it| self.answer(user, it, context))?;
        }
        Ok(())
    }

    #[inline]
    fn answer(
        &mut self,
        user: &mut ConnectedUser,
        Pending {
            answer, id, reason, ..
        }: Pending,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let version = self.version;
        match answer {
            Answer::None | Answer::Joined | Answer::CaughtUp => {}
            Answer::Ack(ack) => {
                if ack == Ack::Pubrec && reason.is_failure() {
                    self.rare().accepted.remove(&id);
                    (self.spread.iter_mut()).for_each(|spread| spread.free_id(id));
                }
                send_packet(user, context, |into| {
                    write::ack(version, ack, id, reason, into)
                });
            }
            Answer::Code => self.rare().codes.push(reason.0),
            Answer::Subscribed {
                number, is_dormant, ..
            } => {
                let reason = if is_dormant && !reason.is_failure() {
                    self.wake_filter(user, number, context)
                        .err()
                        .unwrap_or(reason)
                } else {
                    reason
                };
                self.rare().codes.push(reason.0);
                if reason.is_failure() {
                    self.remove_rejected_filter(user, number, context)?;
                }
            }
            Answer::Filters(first) => {
                let codes = std::mem::take(&mut self.rare().codes);
                self.rare.take_if(|it| {
                    it.accepted.is_empty() && it.aliases.is_empty() && !it.awaits_drain
                });
                send_packet(user, context, |into| {
                    write::filters_ack(version, first, id, &codes, into)
                });
                if first == write::SUBACK {
                    release_for_suback(user, context);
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
        store: Stores,
        reason: Reason,
        count: u32,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let mut left = count;
        let mut place = 0;
        while left > 0
            && let Some(next) = self.pending.get_mut(place)
        {
            place += 1;
            if next.asked & store == 0 {
                continue;
            }
            left -= 1;
            next.asked &= !store;
            self.awaited -= u32::from(next.asked == 0 && next.answer != Answer::None);
            if !reason.is_failure() {
                continue;
            }
            next.reason = reason;
            match next.answer {
                // MQTT 5 reports the failure in the ack. MQTT 3.1.1 has no negative
                // acknowledgements, so the next arm closes the connection.
                Answer::Ack(Ack::Puback | Ack::Pubrec) if self.version == Version::V5 => {}
                Answer::Ack(Ack::Puback | Ack::Pubrec) | Answer::Joined => {
                    self.pending.truncate(place - 1);
                    self.send_ready_responses(user, context)?;
                    return Err(FULL);
                }
                Answer::CaughtUp
                | Answer::Subscribed {
                    wants_retained: true,
                    ..
                } => self.end_scan(user, context),
                _ => {}
            }
        }
        context.router.charge(place / 8);
        self.waits_since = context.now;
        self.send_ready_responses(user, context)?;
        self.resume_if_held(user, context);
        Ok(())
    }
}
