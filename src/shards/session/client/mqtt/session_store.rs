//! Claims the session of a device (an MQTT client) at its session stores, and handles their events.
//! To *claim* a session is to ask for ownership of its client ID, and a *grant* is a store's
//! positive response. The *agent* talks to the stores for all devices of an account on this shard.
//! *Hot path* of QoS 1 and 2.

use super::cut_off::{ANNOUNCEMENT_WAIT, Rank, can_be_cut_off, id_entry, publish_will, wall_of};
use super::filters::may_get;
use super::output::{hold_deliveries, release_deliveries};
use super::requests::To;
use super::retainers::is_withdrawn;
use super::{Device, Stage, UNCLAIMED, as_sender, options_of};
use crate::session::client::Client;
use crate::session::connected_user::ConnectedUser;
use crate::session::role::{Context, Handled};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_mqtt::StoreFailure;
use trunkline_mqtt::layout::Stores;
use trunkline_mqtt::records::{
    self, Added, Claim, ConnectionEvent, Record, Request, SessionSettings, Will,
};
use trunkline_protocols::protocol::mqtt::delivery::Delivery;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::window::Taken;
use trunkline_protocols::protocol::mqtt::{Fault, Reason, Version};
use trunkline_routing::lanes::Pause;

/// Retained messages and redeliveries resume once the client's outbox has drained to this size.
const DRAINED_BYTES: usize = 1 << 20;
const DRAIN_CHECKED_EVERY: Duration = Duration::from_millis(5);
/// How long a connection with a will is still read after its takeover. A `DISCONNECT` that reached
/// its socket before the new connection's `CONNECT` therefore still counts.
const LAST_READ: Duration = Duration::from_millis(1);

/// Polling interval of a clean session that waits for its agent to determine whether this server is
/// cut off from the session store.
const CUT_OFF_CHECKED_EVERY: Duration = Duration::from_millis(250);
/// How long the other agents get to submit their retained messages after a cut-off ends.
const CATCH_UP_AFTER: Duration = Duration::from_secs(1);

pub(super) const NO_ANSWER: Fault = Fault(
    Reason::UNAVAILABLE,
    "the MQTT session stream is not responding",
);
pub(super) const LOST: Fault = Fault(
    Reason::UNAVAILABLE,
    "the MQTT session stream was lost during a request",
);
const NO_STREAM: Fault = Fault(
    Reason::UNAVAILABLE,
    "the MQTT session stream cannot be created",
);
const SESSION_LOST: &str =
    "the MQTT session stream has lost this session, or considers its device disconnected";
pub(super) const FULL: Fault = Fault(
    Reason::QUOTA_EXCEEDED,
    "the MQTT session stream is out of space",
);

impl Client {
    /// Whether this is a device that has requested its session in this account.
    #[inline]
    pub fn is_of_uplink(&self, account: AccountId) -> bool {
        self.device
            .as_ref()
            .is_some_and(|it| it.stage >= Stage::Claiming)
            && self.user.account() == account
    }
}

/// The handle by which the agent finds the connection.
pub(super) fn agent_handle(user: &ConnectedUser) -> u64 {
    let id = user.endpoint.id;
    u64::from(id.slot.0) << 32 | u64::from(id.reuse)
}

fn log_takeover(user: &ConnectedUser, context: &mut Context<'_>) -> Fault {
    let text = "Closed for a new connection with the same client ID";
    let line = user.endpoint.line(text);
    context
        .log
        .add_rate_limited_for_client(context.now, Level::Warn, line);
    Fault(
        Reason::TAKEN_OVER,
        "another connection has the same client ID",
    )
}

impl Device {
    /// Reclaims the session if the agent has a new channel, or closes if the stream cannot be
    /// created.
    pub(crate) fn follow_uplink(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Handled {
        let uplink = context.requests.uplinks.of(user.account());
        if uplink.is_refused() && self.stage == Stage::Claiming {
            return Err(self.fail(user, NO_STREAM, context));
        }
        self.seek_session(user, context)
            .map_err(|fault| self.fail(user, fault, context))
    }

    /// Claims the session unless it is already claimed. On a server that can be cut off, a new
    /// clean session first waits for an open channel, because it may have to start without the
    /// store.
    pub(super) fn seek_session(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let account = user.account();
        let is_new = self.stage == Stage::Claiming;
        let can_wait = self.is_clean()
            && (is_new || self.generation == UNCLAIMED)
            && !context.requests.uplinks.of(account).is_open()
            && can_be_cut_off(account, context);
        if !can_wait {
            return self.renew(user, context);
        } else if is_new && self.alone_since == 0 && self.is_served_alone(user, context) {
            self.connect_alone(user, context);
        }
        Ok(())
    }

    /// Handles the notice that a cut-off server accepted another connection with this client ID.
    pub(crate) fn handle_rival_notice(
        &mut self,
        user: &mut ConnectedUser,
        rival: Rank,
        context: &mut Context<'_>,
    ) -> Handled {
        self.handle_rival_announcement(user, rival, context)
            .map_err(|fault| self.fail(user, fault, context))
    }

    /// Claims the session on every channel that is newer than the last claim.
    #[inline]
    pub(super) fn renew(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let generation = context.requests.uplinks.of(user.account()).generation;
        if self.generation == generation {
            Ok(())
        } else {
            self.renew_now(user, context)
        }
    }

    fn renew_now(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let uplink = context.requests.uplinks.of(user.account());
        let layout = uplink.layout;
        let is_same_layout = uplink.layout == self.layout();
        let lost = if is_same_layout && self.generation != UNCLAIMED {
            uplink.reset_since(self.generation)
        } else {
            Stores::MAX
        };
        let is_joining = (self.spread.as_ref()).is_some_and(|it| it.joining.is_some());
        if self.scans > 0
            || self
                .pending
                .iter()
                .any(|it| it.is_awaited() && it.asked & lost != 0)
            || is_joining && !is_same_layout
        {
            return Err(LOST);
        } else if !is_same_layout {
            self.begin_layout(layout);
        }
        (self.spread.iter_mut()).for_each(|spread| spread.forget(lost));
        // A retained QoS 0 message has no delivery guarantee, so release the responses queued
        // behind it.
        self.pending.iter_mut().for_each(|it| it.asked &= !lost);
        self.claim_session(user, lost & layout.all(), context);
        self.send_ready_responses(user, context)?;
        self.resume_if_held(user, context);
        Ok(())
    }

    /// Claims the session at these stores. A new connection asks the first store, and the others
    /// only after its grant.
    pub(super) fn claim_session(
        &mut self,
        user: &mut ConnectedUser,
        mut stores: Stores,
        context: &mut Context<'_>,
    ) {
        let is_joining = (self.spread.as_ref()).is_some_and(|it| it.joining.is_some());
        if self.stage == Stage::Claiming && self.alone_since == 0 && !is_joining {
            // Bit 0 is the first store.
            stores &= 1;
        }
        let is_renewal = self.stage == Stage::Connected && self.alone_since == 0;
        self.claim_at(user, stores, is_renewal, context);
    }

    pub(super) fn claim_at(
        &mut self,
        user: &mut ConnectedUser,
        mut stores: Stores,
        is_renewal: bool,
        context: &mut Context<'_>,
    ) {
        let handle = agent_handle(user);
        let uplink = context.requests.uplinks.touch(user.account());
        self.generation = uplink.generation;
        let claim = Claim {
            token: self.token,
            handle,
            id: user.profile.options.name.as_bytes(),
            is_clean_start: self.is_clean_start,
            is_renewal,
            // A store that has lost a session rejects its renewal only if the claim has an expiry.
            // A clean session with a queue needs the same treatment, so claim a nonzero expiry. A
            // renewal does not change the stored settings.
            terms: SessionSettings {
                expiry_seconds: self.terms.expiry_seconds.max(self.is_kept.into()),
                ..self.terms
            },
            will: self
                .will
                .as_deref()
                .and_then(|mut bytes| Will::read(&mut bytes)),
            // The stores share the outbox, so each gets an equal part of its limit.
            outbox_bytes_max: (context.settings.outbox.pending / uplink.stores.len())
                .try_into()
                .unwrap_or(u32::MAX),
        };
        let alone_since = Added(self.alone_since);
        if let Some(joining) = self.spread.as_ref().and_then(|it| it.joining.as_ref()) {
            let is_clean_start = !joining.has_session;
            let join = joining.join();
            let claim = Claim {
                is_clean_start,
                ..claim
            };
            let bytes = stores.count_ones() as usize * join.subscriptions.len();
            context.router.charge(bytes / price::COPIED);
            // The first store (bit 0) gets a claim, and all others a join.
            uplink.push(stores & !1, &Request::Join { claim, join });
            stores &= 1;
        }
        uplink.push(stores, &Request::Claim { claim, alone_since });
    }

    pub(super) fn leave_store(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let uplink = context.requests.uplinks.touch(user.account());
        uplink.connections -= 1;
        if !uplink.outage.by_id.is_empty() {
            uplink.outage.by_id.remove(&id_entry(user));
        }
        let mut is_told = true;
        if self.generation == UNCLAIMED {
            let has_will = self.will.is_some();
            if self.stage != Stage::Connected || self.has_assigned_id && !has_will {
                return;
            }
            is_told = uplink.has_room_for_visit(has_will);
            if is_told {
                let all = uplink.layout.all();
                self.claim_session(user, all, context);
            }
        }
        let will = self
            .will
            .as_deref()
            .filter(|_| self.stage == Stage::Connected);
        let will = will.and_then(|mut bytes| Will::read(&mut bytes));
        // A reload may have revoked the permission.
        let granted = user.granted.as_deref().map(|granted| granted.permissions());
        let will = will.filter(|will| granted.is_none_or(|it| it.may_write(will.content.subject)));
        if !is_told {
            if let Some(will) = will {
                publish_will(user.account(), will.content, context);
            }
            return;
        }
        let made_at = Added(wall_of(context));
        let uplink = context.requests.uplinks.touch(user.account());
        uplink.send_leave(&Request::Leave {
            token: self.token,
            id: user.profile.options.name.as_bytes(),
            expiry_seconds: self.terms.expiry_seconds,
            will,
            is_published: Added(false),
            made_at,
        });
    }

    /// Expects `count` lookups of retained messages. Pauses live messages until they finish, so
    /// that no live message overtakes a retained one.
    pub(super) fn expect_scans(
        &mut self,
        user: &mut ConnectedUser,
        count: u32,
        context: &mut Context<'_>,
    ) {
        self.scans += count;
        (0..count).for_each(|_| hold_deliveries(user, context));
    }

    pub(super) fn end_scan(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        self.scans = self.scans.saturating_sub(1);
        release_deliveries(user, context);
    }

    #[inline]
    pub(super) fn begin_to_wait(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        self.waits_since = context.now;
        self.check_within(user, options_of(context).session_store_timeout(), context);
    }

    #[inline]
    pub(super) fn check_within(
        &mut self,
        user: &mut ConnectedUser,
        time: Duration,
        context: &mut Context<'_>,
    ) {
        let at = context.now.after(time);
        if at < self.check_at {
            self.check_at = at;
            context.requests.changed.push(user.endpoint.id);
        }
    }

    /// Checks for a store timeout, a takeover, and whether the outbox has drained.
    pub(super) fn check_waits(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let is_behind_link = can_be_cut_off(user.account(), context);
        let uplink = context.requests.uplinks.of(user.account());
        let heard_at = uplink.heard_at();
        let is_cut_off = uplink.outage.is_cut_off;
        let may_begin_alone = is_behind_link && (is_cut_off || uplink.may_become_cut_off());
        if self.is_taken_over {
            return Err(log_takeover(user, context));
        } else if self.stage == Stage::Claiming && self.alone_since != 0 {
            match self.waits_since.after(ANNOUNCEMENT_WAIT) {
                at if at > context.now => self.check_at = at,
                _ => {
                    self.accept_device(user, false, context);
                    // With several stores, some may have granted the session in the meantime.
                    if self.spread.is_some() {
                        self.renew(user, context)?;
                        self.resume_stores(user, context);
                    }
                    self.resume_if_held(user, context);
                }
            }
        } else if self.stage == Stage::Claiming || self.awaited > 0 {
            // The store sends in order, so any traffic from it means progress towards our response.
            let ends_at: Now =
                (self.waits_since.max(heard_at)).after(options_of(context).session_store_timeout());
            if ends_at > context.now {
                self.check_at = ends_at;
            } else if self.stage == Stage::Claiming && self.is_clean() && may_begin_alone {
                self.check_at = context.now.after(CUT_OFF_CHECKED_EVERY);
            } else {
                return Err(NO_ANSWER);
            }
        }
        if self.catches_up_at <= context.now {
            self.catches_up_at = Now::NEVER;
            self.catch_up(user, context)?;
        }
        self.check_at = self.check_at.min(self.catches_up_at);
        if self.rare.as_ref().is_some_and(|rare| rare.awaits_drain) {
            self.await_drain(user, context)
        } else {
            Ok(())
        }
    }

    fn await_drain(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let drained = DRAINED_BYTES.min(context.settings.outbox.pending / 8);
        let is_drained = context.router.outboxes.pending(user.endpoint.id.slot) <= drained;
        self.rare().awaits_drain = !is_drained;
        if !is_drained {
            self.check_within(user, DRAIN_CHECKED_EVERY, context);
            return Ok(());
        }
        let token = self.token;
        let in_flight_max = Added(0);
        self.send_to_store(
            user,
            To::ALL,
            &Request::Drained {
                token,
                in_flight_max,
            },
            context,
        )
        .map(drop)
    }

    /// Applies `max_ack_pending` after a reload.
    pub(in crate::session::client) fn renew_window(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Handled {
        let slot = user.endpoint.id.slot;
        let max = self.receive_max.min(options_of(context).in_flight_max());
        if self.stage != Stage::Connected || self.terms.in_flight_max == max {
            return Ok(());
        }
        self.terms.in_flight_max = max;
        let outboxes = &mut context.router.outboxes;
        outboxes.with_window(slot, |window, _, into| window.set_in_flight_max(max, into));
        if self.generation == UNCLAIMED {
            return Ok(());
        }
        let token = self.token;
        let in_flight_max = Added(max);
        let told = self.send_to_store(
            user,
            To::ALL,
            &Request::Drained {
                token,
                in_flight_max,
            },
            context,
        );
        told.map(drop)
            .map_err(|fault| self.fail(user, fault, context))
    }

    pub(super) fn resume_if_held(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        if self.is_held && !self.must_wait(user, context) {
            self.is_held = false;
            context
                .router
                .outboxes
                .pause(as_sender(user, context), Pause::Lifted);
        }
    }

    /// Handles an event from the session store with this index.
    #[inline]
    pub(crate) fn handle_store_event(
        &mut self,
        user: &mut ConnectedUser,
        index: u8,
        news: ConnectionEvent<'_>,
        context: &mut Context<'_>,
    ) -> Handled {
        let slot = user.endpoint.id.slot;
        if self.spread.is_some() {
            // The channel to another store may have been reset.
            self.renew(user, context)
                .map_err(|fault| self.fail(user, fault, context))?;
        }
        let heard = match news {
            ConnectionEvent::Granted {
                store_id,
                has_session,
                scans,
                subscriptions,
                can_queue,
                grant,
                ..
            } => {
                self.store_id = store_id;
                self.can_queue = can_queue.0;
                if self.filters.misses_retained() {
                    self.catches_up_at = context.now.after(CATCH_UP_AFTER);
                    self.check_within(user, CATCH_UP_AFTER, context);
                }
                let outboxes = &mut context.router.outboxes;
                outboxes.with_window(slot, |window, _, _| window.set_store_id(store_id));
                if self.stage == Stage::Connected && self.is_persistent && !has_session {
                    return Err(self.fail(user, Fault(Reason::UNAVAILABLE, SESSION_LOST), context));
                }
                match grant.0.filter(|_| self.spread.is_some()) {
                    Some(grant) => self.handle_spread_grant(
                        user,
                        index,
                        grant,
                        (has_session, scans),
                        subscriptions,
                        context,
                    ),
                    None => self.handle_single_store_grant(
                        user,
                        has_session,
                        scans,
                        subscriptions,
                        context,
                    ),
                }
            }
            ConnectionEvent::Missing { .. } => self.handle_session_missing(user, index, context),
            ConnectionEvent::CaughtUp { .. } => {
                self.handle_store_caught_up(user, index, context);
                Ok(())
            }
            ConnectionEvent::Join { group, pattern, .. } => {
                self.join_queue(user, group, pattern, context)
            }
            ConnectionEvent::Dismissed { reason, .. } if Reason(reason) == Reason::TAKEN_OVER => {
                // With several stores, each one reports the takeover.
                if self.is_taken_over && self.spread.is_some() {
                    Ok(())
                } else {
                    self.give_way(user, context)
                }
            }
            ConnectionEvent::Dismissed { reason, .. } if Reason(reason) == FULL.0 => Err(FULL),
            ConnectionEvent::Dismissed { reason, .. } => Err(Fault(Reason(reason), SESSION_LOST)),
            ConnectionEvent::Answer { reason, count, .. } => {
                self.handle_store_responses(user, 1 << index, Reason(reason), count, context)
            }
            ConnectionEvent::Deliver { delivery, .. } => self.deliver(user, &delivery, context),
            ConnectionEvent::Release { id, .. } => {
                context
                    .router
                    .outboxes
                    .with_window(slot, |window, _, into| window.release(id, into));
                Ok(())
            }
            ConnectionEvent::Mark { .. } => self.await_drain(user, context),
            ConnectionEvent::Scanned { .. } => {
                self.end_scan(user, context);
                Ok(())
            }
        };
        heard.map_err(|fault| self.fail(user, fault, context))
    }

    /// Handles the grant from an account's only session store.
    fn handle_single_store_grant(
        &mut self,
        user: &mut ConnectedUser,
        has_session: bool,
        scans: u32,
        subscriptions: &[u8],
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        self.alone_since = 0;
        let is_new = self.stage == Stage::Claiming;
        if is_new {
            self.accept_device(user, has_session, context);
        }
        self.expect_scans(user, scans, context);
        if is_new {
            self.restore_filters(user, subscriptions, context);
            self.resume_if_held(user, context);
        }
        self.report_shared_filters(user, 1, context)
    }

    /// Closes the connection in favour of another with the same client ID, now or after
    /// [`LAST_READ`].
    pub(super) fn give_way(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        if self.stage != Stage::Connected || self.will.is_none() || self.is_taken_over {
            return Err(log_takeover(user, context));
        }
        self.is_taken_over = true;
        self.check_at = Now::NEVER;
        self.check_within(user, LAST_READ, context);
        Ok(())
    }

    #[inline]
    fn deliver(
        &mut self,
        user: &mut ConnectedUser,
        kept: &records::Delivery<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let content = kept.content;
        let slot = user.endpoint.id.slot;
        let delivery = Delivery {
            subject: content.subject,
            reply: b"",
            headers: content.headers,
            payload: content.payload,
            envelope: match self.version {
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
        let is_withheld = kept.is_retained
            && (kept.qos == 2 && options_of(context).rejects_qos2
                || is_withdrawn(user, &content, context));
        let is_allowed = !is_withheld && may_get(user, content.subject, kept.group, context);
        let router = &mut *context.router;
        let taken = if is_allowed {
            router.outboxes.with_window(slot, |window, scratch, into| {
                window.push_stored(delivery, kept.is_reminder, scratch, into)
            })
        } else {
            Some(Taken::Unfit)
        };
        match taken {
            Some(Taken::Yes) => {
                router.outboxes.count_delivery(slot, content.payload.len());
                router.counters.delivered.count(content.payload.len());
            }
            Some(Taken::Unfit) => {
                router.counters.dropped_unfit += u64::from(is_allowed);
                if kept.qos > 0 {
                    let token = self.token;
                    // The client may hold the identifier of the first delivery until it is
                    // released.
                    let request = if kept.qos == 2 && kept.is_duplicate {
                        Request::Received { token, id: kept.id }
                    } else {
                        Request::Done { token, id: kept.id }
                    };
                    return self
                        .send_to_store(user, To::SenderOf(kept.id), &request, context)
                        .map(drop);
                }
            }
            Some(Taken::Received) => {
                let token = self.token;
                let request = Request::Received { token, id: kept.id };
                return self
                    .send_to_store(user, To::SenderOf(kept.id), &request, context)
                    .map(drop);
            }
            Some(Taken::Skipped) if kept.is_reminder => {
                let failure = StoreFailure::Unacknowledged.of(content.subject);
                user.endpoint.count(failure, context);
            }
            Some(Taken::Skipped) | None => {}
        }
        Ok(())
    }
}
