//! What a device asks of the session store, and what it does with its news. *Hot path* of QoS 1 and
//! 2.

use super::cut_off::{ANNOUNCEMENT_WAIT, Rank, can_be_cut_off};
use super::{Stage, UNCLAIMED, options_of};
use crate::session::client::Client;
use crate::session::role::{Context, Handled};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_mqtt::records::{self, Added, Claim, News, Record, Request, SessionSettings, Will};
use trunkline_protocols::protocol::mqtt::delivery::Delivery;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::window::Taken;
use trunkline_protocols::protocol::mqtt::{Ack, Fault, Reason, Version, write};
use trunkline_routing::lanes::Pause;

/// Retained and repeated messages go on when less than this waits for the client.
const DRAINED_BYTES: usize = 1 << 20;
const DRAIN_CHECKED_EVERY: Duration = Duration::from_millis(5);
/// A connection with a will is read for this long after its dismissal. So a `DISCONNECT` counts
/// that has reached its socket before the `CONNECT` of the new connection.
const LAST_READ: Duration = Duration::from_millis(1);

/// A clean session waits on in such steps, until its agent knows whether it is cut off.
const CUT_OFF_CHECKED_EVERY: Duration = Duration::from_millis(250);
/// After a cut-off, the other agents have this long to bring their retained messages.
const CATCH_UP_AFTER: Duration = Duration::from_secs(1);

pub(super) const NO_ANSWER: Fault = Fault(
    Reason::UNAVAILABLE,
    "the stream of MQTT sessions does not answer",
);
const LOST: Fault = Fault(
    Reason::UNAVAILABLE,
    "the stream of MQTT sessions was lost during a request",
);
const NO_STREAM: Fault = Fault(
    Reason::UNAVAILABLE,
    "the stream of MQTT sessions cannot be created",
);
const SESSION_LOST: &str = "the stream of MQTT sessions has lost this session";
const FULL: Fault = Fault(
    Reason::QUOTA_EXCEEDED,
    "the stream of MQTT sessions has no room",
);

/// A packet, or one filter of it, whose answer has not left.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    pub(super) answer: Answer,
    pub(super) id: u16,
    /// The reason code of the answer, unless the session store refuses the request.
    pub(super) reason: Reason,
    /// Whether the answer waits for the session store. Otherwise it waits for the answers before
    /// it.
    pub(super) is_asked: bool,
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
        /// The filter is out of the router until this answer.
        is_dormant: bool,
    },
    /// The server has asked for the queue of a shared subscription. The client gets no packet.
    Joined,
    /// The server has asked for the retained messages that the client has missed.
    CaughtUp,
    /// `SUBACK` or `UNSUBACK`, given by its first byte.
    Filters(u8),
}

impl Pending {
    pub(super) fn now(answer: Answer, id: u16, reason: Reason) -> Pending {
        Pending {
            answer,
            id,
            reason,
            is_asked: false,
        }
    }

    /// Whether the connection cannot go on without the session store's answer.
    fn is_awaited(&self) -> bool {
        self.is_asked && self.answer != Answer::None
    }
}

impl Client {
    /// Whether it is a device that has asked for its session in this account.
    #[inline]
    pub fn is_of_uplink(&self, account: AccountId) -> bool {
        self.device
            .as_ref()
            .is_some_and(|it| it.stage >= Stage::Claiming)
            && self.user.account() == account
    }

    /// Claims its session again if the agent has another channel, or ends if it gets no stream.
    pub fn follow_uplink(&mut self, context: &mut Context<'_>) -> Handled {
        let uplink = context.requests.uplinks.of(self.user.account());
        if uplink.is_refused() && self.device().stage == Stage::Claiming {
            return Err(self.fail(NO_STREAM, context));
        }
        self.seek_session(context)
            .map_err(|fault| self.fail(fault, context))
    }

    /// Claims its session unless it has. On a server that can be cut off, a new clean session waits
    /// for an open channel first, because it may have to begin alone.
    pub(super) fn seek_session(&mut self, context: &mut Context<'_>) -> Result<(), Fault> {
        let (account, device) = (self.user.account(), self.device());
        let is_new = device.stage == Stage::Claiming;
        let can_wait = device.is_clean()
            && (is_new || device.generation == UNCLAIMED)
            && !context.requests.uplinks.of(account).is_open
            && can_be_cut_off(account, context);
        if !can_wait {
            return self.renew(context);
        } else if is_new && device.alone_since == 0 && self.is_served_alone(context) {
            self.connect_alone(context);
        }
        Ok(())
    }

    /// A server that is cut off has accepted another connection with its client id.
    pub(crate) fn hear_of_rival(&mut self, rival: Rank, context: &mut Context<'_>) -> Handled {
        self.meet_rival(rival, context)
            .map_err(|fault| self.fail(fault, context))
    }

    /// By this number, the agent finds the connection.
    pub(super) fn agent_handle(&self) -> u64 {
        let id = self.user.endpoint.id;
        u64::from(id.slot.0) << 32 | u64::from(id.reuse)
    }

    #[inline]
    fn renew(&mut self, context: &mut Context<'_>) -> Result<(), Fault> {
        let generation = context
            .requests
            .uplinks
            .of(self.user.account())
            .channel
            .generation;
        let device = self.device();
        if device.generation == generation {
            return Ok(());
        }
        if device.awaited > 0 || device.walks > 0 {
            return Err(LOST);
        }
        // A retained message of QoS 0 has no promise to keep, so the answers behind it leave.
        for pending in std::mem::take(&mut device.pending) {
            self.answer(pending, context);
        }
        self.claim_session(context);
        self.go_on_if_held(context);
        Ok(())
    }

    pub(super) fn claim_session(&mut self, context: &mut Context<'_>) {
        let (handle, uplink) = (
            self.agent_handle(),
            context.requests.uplinks.touch(self.user.account()),
        );
        let device = self.device.as_deref_mut().expect("it speaks MQTT");
        device.generation = uplink.channel.generation;
        let claim = Claim {
            token: device.token,
            handle,
            id: self.user.profile.options.name.as_bytes(),
            is_clean_start: device.is_clean_start,
            is_renewal: device.stage == Stage::Connected && device.alone_since == 0,
            // A session store refuses the renewal of a session with an expiry if it has lost that
            // session. That is right for a clean one with a queue too. A renewal changes no terms.
            terms: SessionSettings {
                expiry_seconds: device.terms.expiry_seconds.max(device.is_kept.into()),
                ..device.terms
            },
            will: device
                .will
                .as_deref()
                .and_then(|mut bytes| Will::read(&mut bytes)),
            outbox_bytes_max: context
                .settings
                .outbox
                .pending
                .try_into()
                .unwrap_or(u32::MAX),
        };
        let alone_since = Added(device.alone_since);
        uplink.channel.push(&Request::Claim { claim, alone_since });
    }

    pub(super) fn leave_store(&mut self, context: &mut Context<'_>) {
        let uplink = context.requests.uplinks.touch(self.user.account());
        uplink.connections -= 1;
        if !uplink.outage.by_id.is_empty() {
            uplink.outage.by_id.remove(&self.id_entry());
        }
        let device = self.device();
        if device.generation == UNCLAIMED {
            let has_will = device.will.is_some();
            if device.stage != Stage::Connected
                || device.has_assigned_id && !has_will
                || !uplink.has_room_for_visit(has_will)
            {
                return;
            }
            self.claim_session(context);
        }
        let device = self.device.as_deref().expect("it speaks MQTT");
        let will = device
            .will
            .as_deref()
            .filter(|_| device.stage == Stage::Connected);
        let will = will.and_then(|mut bytes| Will::read(&mut bytes));
        // A reload may have taken the permission away.
        let granted = self
            .user
            .granted
            .as_deref()
            .map(|granted| granted.permissions());
        let will =
            will.filter(|will| granted.is_none_or(|it| it.may_publish(will.content.subject)));
        let uplink = context.requests.uplinks.touch(self.user.account());
        uplink.say_farewell(&Request::Leave {
            token: device.token,
            id: self.user.profile.options.name.as_bytes(),
            expiry_seconds: device.terms.expiry_seconds,
            will,
            is_published: Added(false),
        });
    }

    /// Sends a request that gets no answer.
    #[inline]
    pub(super) fn tell_store(
        &mut self,
        request: &Request<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        self.renew(context)?;
        let uplink = context.requests.uplinks.touch(self.user.account());
        if uplink.is_overloaded()
            && self.device().pending.is_empty()
            && !matches!(request, Request::Publish { .. })
        {
            return Err(NO_ANSWER);
        }
        uplink.channel.push(request);
        Ok(())
    }

    /// Sends a request. The client gets its answer after that of the session store.
    #[inline]
    pub(super) fn ask(
        &mut self,
        request: &Request<'_>,
        pending: Pending,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        self.tell_store(request, context)?;
        let pending = Pending {
            is_asked: true,
            ..pending
        };
        if pending.is_awaited() && self.device().awaited == 0 {
            self.begin_to_wait(context);
        }
        self.device().awaited += u32::from(pending.is_awaited());
        self.device().pending.push_back(pending);
        Ok(())
    }

    /// Answers the client when all earlier packets have their answers.
    #[inline]
    pub(super) fn answer_in_turn(
        &mut self,
        pending: Pending,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        if self.device().pending.is_empty() {
            self.answer(pending, context);
        } else if self.device().awaited == 0
            && !context.requests.uplinks.of(self.user.account()).is_open
        {
            self.renew(context)?;
            self.answer(pending, context);
        } else {
            self.device().pending.push_back(pending);
        }
        Ok(())
    }

    #[inline]
    fn answer(
        &mut self,
        Pending {
            answer, id, reason, ..
        }: Pending,
        context: &mut Context<'_>,
    ) {
        let version = self.device().version;
        match answer {
            Answer::None | Answer::Joined => {}
            Answer::CaughtUp if reason.is_failure() => self.end_walk(context),
            Answer::CaughtUp => {}
            Answer::Ack(ack) => {
                if ack == Ack::Pubrec && reason.is_failure() {
                    self.device().rare().accepted.remove(&id);
                }
                self.send_packet(context, |into| write::ack(version, ack, id, reason, into));
            }
            Answer::Code => self.device().rare().codes.push(reason.0),
            Answer::Subscribed {
                number,
                wants_retained,
                is_dormant,
            } => {
                let reason = match is_dormant && !reason.is_failure() {
                    true => self.wake_filter(number, context).err().unwrap_or(reason),
                    false => reason,
                };
                self.device().rare().codes.push(reason.0);
                if reason.is_failure() {
                    self.take_filter_back(number, context);
                    if wants_retained {
                        self.end_walk(context);
                    }
                }
            }
            Answer::Filters(first) => {
                let device = self.device();
                let codes = std::mem::take(&mut device.rare().codes);
                device.rare.take_if(|it| {
                    it.accepted.is_empty() && it.aliases.is_empty() && !it.awaits_drain
                });
                self.send_packet(context, |into| {
                    write::filters_ack(version, first, id, &codes, into)
                });
                if first == write::SUBACK {
                    self.release_deliveries(context);
                }
            }
        }
    }

    fn end_walk(&mut self, context: &mut Context<'_>) {
        self.device().walks = self.device().walks.saturating_sub(1);
        self.release_deliveries(context);
    }

    #[inline]
    pub(super) fn begin_to_wait(&mut self, context: &mut Context<'_>) {
        self.device().waits_since = context.now;
        self.check_within(options_of(context).session_store_timeout(), context);
    }

    #[inline]
    pub(super) fn check_within(&mut self, time: Duration, context: &mut Context<'_>) {
        let at = context.now.after(time);
        if at < self.device().check_at {
            self.device().check_at = at;
            context.requests.changed.push(self.user.endpoint.id);
        }
    }

    /// Checks the time limit for the session store's answer, a takeover, and whether the outbox has
    /// drained.
    pub(super) fn check_waits(&mut self, context: &mut Context<'_>) -> Result<(), Fault> {
        let is_behind_link = can_be_cut_off(self.user.account(), context);
        let uplink = context.requests.uplinks.of(self.user.account());
        let (heard_at, is_cut_off) = (uplink.heard_at, uplink.outage.is_cut_off);
        let may_begin_alone = is_behind_link && (is_cut_off || uplink.may_become_cut_off());
        let device = self.device();
        if device.is_taken_over {
            return Err(self.log_takeover(context));
        } else if device.stage == Stage::Claiming && device.alone_since != 0 {
            match device.waits_since.after(ANNOUNCEMENT_WAIT) {
                at if at > context.now => device.check_at = at,
                _ => {
                    self.accept_device(false, context);
                    self.go_on_if_held(context);
                }
            }
        } else if device.stage == Stage::Claiming || device.awaited > 0 {
            // The session store speaks in order. While it is heard, the answer comes nearer.
            let ends_at: Now = (device.waits_since.max(heard_at))
                .after(options_of(context).session_store_timeout());
            if ends_at > context.now {
                device.check_at = ends_at;
            } else if device.stage == Stage::Claiming && device.is_clean() && may_begin_alone {
                device.check_at = context.now.after(CUT_OFF_CHECKED_EVERY);
            } else {
                return Err(NO_ANSWER);
            }
        }
        let device = self.device();
        if device.catches_up_at <= context.now {
            device.catches_up_at = Now::NEVER;
            self.catch_up(context)?;
        }
        let device = self.device();
        device.check_at = device.check_at.min(device.catches_up_at);
        match device.rare.as_ref().is_some_and(|rare| rare.awaits_drain) {
            true => self.await_drain(context),
            false => Ok(()),
        }
    }

    fn await_drain(&mut self, context: &mut Context<'_>) -> Result<(), Fault> {
        let drained = DRAINED_BYTES.min(context.settings.outbox.pending / 8);
        let is_drained = context.router.outboxes.pending(self.user.endpoint.id.slot) <= drained;
        self.device().rare().awaits_drain = !is_drained;
        if !is_drained {
            self.check_within(DRAIN_CHECKED_EVERY, context);
            return Ok(());
        }
        let token = self.device().token;
        self.tell_store(&Request::Drained { token }, context)
    }

    fn go_on_if_held(&mut self, context: &mut Context<'_>) {
        if self.device().is_held && !self.must_wait(context) {
            self.device().is_held = false;
            context
                .router
                .outboxes
                .pause(self.as_sender(context), Pause::Lifted);
        }
    }

    #[inline]
    pub fn hear_store(&mut self, news: News<'_>, context: &mut Context<'_>) -> Handled {
        let slot = self.user.endpoint.id.slot;
        let heard = match news {
            News::Granted {
                store_id,
                has_session,
                walks,
                subscriptions,
                can_queue,
                ..
            } => {
                let device = self.device();
                (device.store_id, device.can_queue) = (store_id, can_queue.0);
                device.alone_since = 0;
                if device.misses_retained() {
                    device.catches_up_at = context.now.after(CATCH_UP_AFTER);
                    self.check_within(CATCH_UP_AFTER, context);
                }
                let outboxes = &mut context.router.outboxes;
                outboxes.with_window(slot, |window, _, _| window.set_store_id(store_id));
                if self.device().stage == Stage::Connected
                    && self.device().is_persistent
                    && !has_session
                {
                    return Err(self.fail(Fault(Reason::UNAVAILABLE, SESSION_LOST), context));
                }
                let is_new = self.device().stage == Stage::Claiming;
                if is_new {
                    self.accept_device(has_session, context);
                }
                // No live message overtakes the retained ones that are left.
                self.device().walks += walks;
                (0..walks).for_each(|_| self.hold_deliveries(context));
                if is_new {
                    self.restore_filters(subscriptions, context);
                    self.go_on_if_held(context);
                }
                self.name_shared_filters(context)
            }
            News::Join { group, pattern, .. } => self.join_queue(group, pattern, context),
            News::Dismissed { reason, .. } if Reason(reason) == Reason::TAKEN_OVER => {
                self.give_way(context)
            }
            News::Dismissed { reason, .. } if Reason(reason) == FULL.0 => Err(FULL),
            News::Dismissed { reason, .. } => Err(Fault(Reason(reason), SESSION_LOST)),
            News::Answer { reason, count, .. } => self.hear_answers(Reason(reason), count, context),
            News::Deliver { delivery, .. } => self.deliver(&delivery, context),
            News::Release { id, .. } => {
                context
                    .router
                    .outboxes
                    .with_window(slot, |window, _, into| window.release(id, into));
                Ok(())
            }
            News::Mark { .. } => self.await_drain(context),
            News::Walked { .. } => {
                self.end_walk(context);
                Ok(())
            }
        };
        heard.map_err(|fault| self.fail(fault, context))
    }

    /// Ends the connection for one with the same client id, now or after [`LAST_READ`].
    pub(super) fn give_way(&mut self, context: &mut Context<'_>) -> Result<(), Fault> {
        let device = self.device();
        if device.stage != Stage::Connected || device.will.is_none() || device.is_taken_over {
            return Err(self.log_takeover(context));
        }
        (device.is_taken_over, device.check_at) = (true, Now::NEVER);
        self.check_within(LAST_READ, context);
        Ok(())
    }

    fn log_takeover(&self, context: &mut Context<'_>) -> Fault {
        let text = "Closed for a new connection with the same client ID";
        let line = self.user.endpoint.line(text);
        context
            .log
            .add_seldom_of_client(context.now, Level::Warn, line);
        Fault(
            Reason::TAKEN_OVER,
            "another connection has the same client ID",
        )
    }

    fn hear_answers(
        &mut self,
        reason: Reason,
        count: u32,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let mut left = count;
        while let Some(next) = self
            .device()
            .pending
            .front()
            .copied()
            .filter(|it| left > 0 || !it.is_asked)
        {
            self.device().pending.pop_front();
            self.device().awaited -= u32::from(next.is_awaited());
            left -= u32::from(next.is_asked);
            let is_refused = next.is_asked && reason.is_failure();
            let is_publish = matches!(next.answer, Answer::Ack(Ack::Puback | Ack::Pubrec));
            // The acknowledgements of 3.1.1 cannot say no.
            let is_mute = is_publish && self.device().version == Version::V311;
            if is_refused && (is_mute || next.answer == Answer::Joined) {
                return Err(FULL);
            }
            self.answer(
                Pending {
                    reason: if is_refused { reason } else { next.reason },
                    ..next
                },
                context,
            );
        }
        let device = self.device();
        device.waits_since = context.now;
        if device.pending.is_empty() {
            device.pending = VecDeque::new();
        }
        self.go_on_if_held(context);
        Ok(())
    }

    #[inline]
    fn deliver(
        &mut self,
        kept: &records::Delivery<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let (content, slot) = (kept.content, self.user.endpoint.id.slot);
        let delivery = Delivery {
            subject: content.subject,
            reply: b"",
            headers: content.headers,
            payload: content.payload,
            envelope: match self.device().version {
                Version::V5 => Envelope::read(content.headers),
                Version::V311 => Envelope::default(),
            },
            qos: kept.qos.min(2),
            id: kept.id,
            is_retained: kept.is_retained,
            is_duplicate: kept.is_duplicate,
            age_seconds: kept.age_seconds,
            properties: kept.properties,
        };
        let is_allowed = self.may_get(content.subject, kept.group, context);
        let router = &mut *context.router;
        let taken = match is_allowed {
            true => router.outboxes.with_window(slot, |window, scratch, into| {
                window.take_kept(delivery, kept.is_reminder, scratch, into)
            }),
            false => Some(Taken::Unfit),
        };
        match taken {
            Some(Taken::Yes) => {
                router.outboxes.count_delivery(slot, content.payload.len());
                router.counters.delivered.count(content.payload.len());
            }
            Some(Taken::Unfit) => {
                router.counters.dropped_unfit += u64::from(is_allowed);
                if kept.qos > 0 {
                    let token = self.device().token;
                    // The client may keep the identifier of a first copy until it is released.
                    let request = match kept.qos == 2 && kept.is_duplicate {
                        true => Request::Received { token, id: kept.id },
                        false => Request::Done { token, id: kept.id },
                    };
                    return self.tell_store(&request, context);
                }
            }
            Some(Taken::Received) => {
                let token = self.device().token;
                return self.tell_store(&Request::Received { token, id: kept.id }, context);
            }
            Some(Taken::Skipped) | None => {}
        }
        Ok(())
    }
}
