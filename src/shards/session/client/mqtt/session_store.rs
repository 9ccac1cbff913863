//! Claims the session of a device (an MQTT client) at its session stores, and handles their events.
//! To *claim* a session is to ask for ownership of its client ID, and a *grant* is a store's
//! positive response. The *agent* talks to the stores for all devices of an account on this shard.
//! *Hot path* of QoS 1 and 2.

use super::connect::decode_will;
use super::cut_off::{ANNOUNCEMENT_DELAY, can_be_cut_off, id_entry, publish_will, wall_nanos};
use super::filters::may_receive;
use super::multi_store::GrantedSession;
use super::output::{pause_live_deliveries, resume_live_deliveries};
use super::requests::StoreTarget;
use super::retainers::is_publisher_revoked;
use super::uplink::FIRST_STORE;
use super::{Device, Stage, UNCLAIMED, as_sender, mqtt_options};
use crate::session::client::Client;
use crate::session::connected_user::ConnectedUser;
use crate::session::role::{Context, Handled};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_mqtt::StoreFailure;
use trunkline_mqtt::layout::StoreSet;
use trunkline_mqtt::records::{self, Added, Claim, ConnectionEvent, Request, SessionSettings};
use trunkline_protocols::protocol::mqtt::delivery::{Delivery, QueueMode};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::window::{PushOutcome, Window};
use trunkline_protocols::protocol::mqtt::{MqttError, Reason, Version};
use trunkline_routing::lanes::Pause;

/// Retained messages and redeliveries resume once the client's outbox has drained to this size.
const DRAINED_BYTES: usize = 1 << 20;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a connection with a will is still read after its takeover. A `DISCONNECT` that reached
/// its socket before the new connection's `CONNECT` therefore still counts.
const TAKEOVER_GRACE: Duration = Duration::from_millis(1);

/// Polling interval of a clean session that waits for its agent to determine whether this server is
/// cut off from the session store.
const CUT_OFF_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the other agents get to submit their retained messages after a cut-off ends.
const CATCH_UP_DELAY: Duration = Duration::from_secs(1);

pub(super) const STORE_TIMEOUT: MqttError = MqttError(
    Reason::UNAVAILABLE,
    "the MQTT session stream is not responding",
);
pub(super) const STORE_LOST: MqttError = MqttError(
    Reason::UNAVAILABLE,
    "the MQTT session stream was lost during a request",
);
const NO_STREAM: MqttError = MqttError(
    Reason::UNAVAILABLE,
    "the MQTT session stream cannot be created",
);
const SESSION_LOST: &str =
    "the MQTT session stream has lost this session, or considers its device disconnected";
pub(super) const STORE_FULL: MqttError = MqttError(
    Reason::QUOTA_EXCEEDED,
    "the MQTT session stream is out of space",
);

impl Client {
    /// Whether this is a device that has requested its session in this account.
    #[inline]
    pub fn uses_uplink(&self, account: AccountId) -> bool {
        let stage = self.device.as_ref().map(|device| device.stage);
        stage.is_some_and(|stage| stage >= Stage::Claiming) && self.user.account() == account
    }
}

/// The handle by which the agent finds the connection. `shard::agents::connection_of_handle`
/// decodes it.
pub(super) fn agent_handle(user: &ConnectedUser) -> u64 {
    let id = user.endpoint.id;
    u64::from(id.slot.0) << 32 | u64::from(id.generation)
}

fn log_takeover(user: &ConnectedUser, context: &mut Context<'_>) -> MqttError {
    let text = "Closed for a new connection with the same client ID";
    let line = user.endpoint.log_line(text);
    context
        .log
        .add_rate_limited_for_client(context.now, Level::Warn, line);
    MqttError(
        Reason::TAKEN_OVER,
        "another connection has the same client ID",
    )
}

impl Device {
    /// Reclaims the session if the agent has a new channel, or closes if the stream cannot be
    /// created.
    pub(crate) fn handle_uplink_change(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Handled {
        let uplink = context.requests.uplinks.get_or_create(user.account());
        if uplink.is_stream_rejected() && self.stage == Stage::Claiming {
            return Err(self.fail(user, NO_STREAM, context));
        }
        self.acquire_session(user, context)
            .map_err(|error| self.fail(user, error, context))
    }

    /// Claims the session unless it is already claimed. On a server that can be cut off, a new
    /// clean session first waits for an open channel, because it may have to start without the
    /// store.
    pub(super) fn acquire_session(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let account = user.account();
        let is_new = self.stage == Stage::Claiming;
        let waits_for_channel = self.is_clean()
            && (is_new || self.generation == UNCLAIMED)
            && !context.requests.uplinks.get_or_create(account).is_open()
            && can_be_cut_off(account, context);
        if !waits_for_channel {
            return self.renew_claim(user, context);
        }

        if is_new && self.cut_off_connect_time == 0 && self.is_served_without_store(user, context) {
            self.connect_without_store(user, context);
        }
        Ok(())
    }

    /// Claims the session on every channel that is newer than the last claim.
    #[inline]
    pub(super) fn renew_claim(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let uplink = context.requests.uplinks.get_or_create(user.account());
        if self.generation == uplink.generation {
            Ok(())
        } else {
            self.renew_claim_slow(user, context)
        }
    }

    fn renew_claim_slow(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let uplink = context.requests.uplinks.get_or_create(user.account());
        let layout = uplink.layout;
        let is_same_layout = uplink.layout == self.layout();
        let reset_stores = if is_same_layout && self.generation != UNCLAIMED {
            uplink.reset_since(self.generation)
        } else {
            StoreSet::MAX
        };

        // Work that was in flight on a reset channel is lost.
        let has_lost_request = self
            .pending
            .iter()
            .any(|response| response.is_awaited() && response.awaited_stores & reset_stores != 0);
        if self.retained_scans > 0 || has_lost_request || self.is_joining() && !is_same_layout {
            return Err(STORE_LOST);
        }

        if !is_same_layout {
            self.switch_layout(layout);
        }
        if let Some(multi_store) = &mut self.multi_store {
            multi_store.reset_stores(reset_stores);
        }
        // A retained QoS 0 message has no delivery guarantee, so release the responses queued
        // behind it.
        for response in &mut self.pending {
            response.awaited_stores &= !reset_stores;
        }

        self.claim_session(user, reset_stores & layout.all_stores(), context);
        self.send_ready_responses(user, context)?;
        self.resume_if_throttled(user, context);
        Ok(())
    }

    /// Whether the first of several stores has granted the session, and `CONNACK` is not sent yet.
    fn is_joining(&self) -> bool {
        let multi_store = self.multi_store.as_ref();
        multi_store.is_some_and(|state| state.joining.is_some())
    }

    /// Claims the session at these stores. A new connection asks the first store, and the others
    /// only after its grant.
    pub(super) fn claim_session(
        &mut self,
        user: &mut ConnectedUser,
        mut stores: StoreSet,
        context: &mut Context<'_>,
    ) {
        if self.stage == Stage::Claiming && self.cut_off_connect_time == 0 && !self.is_joining() {
            stores &= FIRST_STORE;
        }
        let is_renewal = self.stage == Stage::Connected && self.cut_off_connect_time == 0;
        self.send_claim(user, stores, is_renewal, context);
    }

    pub(super) fn send_claim(
        &mut self,
        user: &mut ConnectedUser,
        mut stores: StoreSet,
        is_renewal: bool,
        context: &mut Context<'_>,
    ) {
        let handle = agent_handle(user);
        let uplink = context.requests.uplinks.schedule(user.account());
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
            settings: SessionSettings {
                expiry_seconds: self.settings.expiry_seconds.max(self.is_tracked.into()),
                ..self.settings
            },
            will: decode_will(self.will.as_deref()),
            // The stores share the outbox, so each gets an equal part of its limit.
            outbox_bytes_max: (context.settings.outbox.pending / uplink.stores.len())
                .try_into()
                .unwrap_or(u32::MAX),
        };

        if let Some(multi_store) = &self.multi_store
            && let Some(joining) = &multi_store.joining
        {
            let is_clean_start = !joining.has_session;
            let join = joining.join();
            let claim = Claim {
                is_clean_start,
                ..claim
            };
            let bytes = stores.count_ones() as usize * join.subscriptions.len();
            context.router.charge(bytes / cost::COPIED_BYTES_PER_STEP);
            // The first store gets a claim, and all others a join.
            uplink.push(stores & !FIRST_STORE, &Request::Join { claim, join });
            stores &= FIRST_STORE;
        }

        let request = Request::Claim {
            claim,
            partitioned_since: Added(self.cut_off_connect_time),
        };
        uplink.push(stores, &request);
    }

    /// Counts the messages that a closing connection loses as a member of a shared subscription
    /// without a queue. No other member gets them. The count includes the device's other live
    /// messages, which are lost too.
    fn count_lost_shared(&self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let is_unqueued_member = self.filters.iter().any(|filter| {
            filter.queue_mode == QueueMode::None
                && filter.options.qos() > 0
                && !filter.subscription().group.is_empty()
        });
        if !is_unqueued_member {
            return;
        }

        let window = context.router.outboxes.window(user.endpoint.id.slot);
        let count = window.map_or(0, Window::count_unacknowledged_live);
        if count > 0 {
            let failure = StoreFailure::MemberLeft.to_failure(b"");
            user.endpoint
                .record_failure(failure.with_count(count as u64), context);
        }
    }

    pub(super) fn leave_store(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        self.count_lost_shared(user, context);
        let uplink = context.requests.uplinks.schedule(user.account());
        uplink.connection_count -= 1;
        if !uplink.outage.connections_by_id.is_empty() {
            uplink.outage.connections_by_id.remove(&id_entry(user));
        }

        // The store never saw an unclaimed session, so a claim must precede its leave request.
        let mut notifies_store = true;
        if self.generation == UNCLAIMED {
            let has_will = self.will.is_some();
            if self.stage != Stage::Connected || self.has_assigned_id && !has_will {
                return;
            }
            notifies_store = uplink.can_report_transient(has_will);
            if notifies_store {
                let all_stores = uplink.layout.all_stores();
                self.claim_session(user, all_stores, context);
            }
        }

        // A reload may have revoked the permission for the will.
        let will = decode_will(self.will.as_deref()).filter(|will| {
            let subject = will.content.subject;
            let granted = user.granted.as_deref();
            self.stage == Stage::Connected
                && granted.is_none_or(|granted| granted.permissions().may_write(subject))
        });
        if !notifies_store {
            if let Some(will) = will {
                publish_will(user.account(), will.content, context);
            }
            return;
        }

        let requested_at = Added(wall_nanos(context));
        let uplink = context.requests.uplinks.schedule(user.account());
        uplink.send_leave(&Request::Leave {
            token: self.token,
            id: user.profile.options.name.as_bytes(),
            expiry_seconds: self.settings.expiry_seconds,
            will,
            is_published: Added(false),
            requested_at,
        });
    }

    /// Expects `count` lookups of retained messages. Pauses live messages until they finish, so
    /// that no live message overtakes a retained one.
    pub(super) fn expect_retained_scans(
        &mut self,
        user: &mut ConnectedUser,
        count: u32,
        context: &mut Context<'_>,
    ) {
        self.retained_scans += count;
        for _ in 0..count {
            pause_live_deliveries(user, context);
        }
    }

    pub(super) fn finish_retained_scan(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) {
        self.retained_scans = self.retained_scans.saturating_sub(1);
        resume_live_deliveries(user, context);
    }

    #[inline]
    pub(super) fn start_store_timeout(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) {
        self.waiting_since = context.now;
        self.schedule_check(user, mqtt_options(context).session_store_timeout(), context);
    }

    #[inline]
    pub(super) fn schedule_check(
        &mut self,
        user: &mut ConnectedUser,
        delay: Duration,
        context: &mut Context<'_>,
    ) {
        let at = context.now.after(delay);
        if at < self.check_at {
            self.check_at = at;
            context.requests.changed.push(user.endpoint.id);
        }
    }

    /// Checks for a store timeout, a takeover, and whether the outbox has drained.
    pub(super) fn check_timeouts(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let is_store_remote = can_be_cut_off(user.account(), context);
        let uplink = context.requests.uplinks.get_or_create(user.account());
        let received_at = uplink.oldest_received_at();
        let is_cut_off = uplink.outage.is_cut_off;
        let may_start_without_store =
            is_store_remote && (is_cut_off || uplink.may_become_cut_off());

        if self.is_taken_over {
            return Err(log_takeover(user, context));
        }
        if self.stage == Stage::Claiming && self.cut_off_connect_time != 0 {
            let accept_at = self.waiting_since.after(ANNOUNCEMENT_DELAY);
            if accept_at > context.now {
                self.check_at = accept_at;
            } else {
                self.accept_device(user, false, context);
                // With several stores, some may have granted the session in the meantime.
                if self.multi_store.is_some() {
                    self.renew_claim(user, context)?;
                    self.resume_stores(user, context);
                }
                self.resume_if_throttled(user, context);
            }
        } else if self.stage == Stage::Claiming || self.awaited_count > 0 {
            // The store sends in order, so any traffic from it means progress towards our response.
            let deadline: MonoTime = (self.waiting_since.max(received_at))
                .after(mqtt_options(context).session_store_timeout());
            if deadline > context.now {
                self.check_at = deadline;
            } else if self.stage == Stage::Claiming && self.is_clean() && may_start_without_store {
                self.check_at = context.now.after(CUT_OFF_POLL_INTERVAL);
            } else {
                return Err(STORE_TIMEOUT);
            }
        }

        if self.catch_up_at <= context.now {
            self.catch_up_at = MonoTime::NEVER;
            self.catch_up(user, context)?;
        }
        self.check_at = self.check_at.min(self.catch_up_at);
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
    ) -> Result<(), MqttError> {
        let threshold = DRAINED_BYTES.min(context.settings.outbox.pending / 8);
        let is_drained = context.router.outboxes.pending(user.endpoint.id.slot) <= threshold;
        self.rare().awaits_drain = !is_drained;
        if !is_drained {
            self.schedule_check(user, DRAIN_POLL_INTERVAL, context);
            return Ok(());
        }
        self.send_drained(user, 0, context)
    }

    /// Lets the stores send more. An `in_flight_max` of 0 keeps their limit.
    fn send_drained(
        &mut self,
        user: &mut ConnectedUser,
        in_flight_max: u16,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let request = Request::Drained {
            token: self.token,
            in_flight_max: Added(in_flight_max),
        };
        self.send_to_store(user, StoreTarget::ALL, &request, context)?;
        Ok(())
    }

    /// Applies `max_ack_pending` after a reload.
    pub(in crate::session::client) fn update_window(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Handled {
        let slot = user.endpoint.id.slot;
        let max = self.receive_max.min(mqtt_options(context).in_flight_max());
        if self.stage != Stage::Connected || self.settings.in_flight_max == max {
            return Ok(());
        }

        self.settings.in_flight_max = max;
        let outboxes = &mut context.router.outboxes;
        outboxes.with_window(slot, |window, _, out| window.set_in_flight_max(max, out));
        if self.generation == UNCLAIMED {
            return Ok(());
        }
        self.send_drained(user, max, context)
            .map_err(|error| self.fail(user, error, context))
    }

    pub(super) fn resume_if_throttled(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) {
        if self.is_throttled && !self.must_wait(user, context) {
            self.is_throttled = false;
            let sender = as_sender(user, context);
            context.router.outboxes.pause(sender, Pause::Unthrottled);
        }
    }

    /// Handles an event from the session store with this index.
    #[inline]
    pub(crate) fn handle_store_event(
        &mut self,
        user: &mut ConnectedUser,
        store_index: u8,
        event: ConnectionEvent<'_>,
        context: &mut Context<'_>,
    ) -> Handled {
        let slot = user.endpoint.id.slot;
        if self.multi_store.is_some() {
            // The channel to another store may have been reset.
            self.renew_claim(user, context)
                .map_err(|error| self.fail(user, error, context))?;
        }

        let result = match event {
            ConnectionEvent::Granted {
                store_id,
                has_session,
                scans: retained_scans,
                subscriptions,
                can_queue,
                grant,
                ..
            } => {
                self.store_id = store_id;
                self.can_queue = can_queue.0;
                if self.filters.needs_retained() {
                    self.catch_up_at = context.now.after(CATCH_UP_DELAY);
                    self.schedule_check(user, CATCH_UP_DELAY, context);
                }
                let outboxes = &mut context.router.outboxes;
                outboxes.with_window(slot, |window, _, _| window.set_store_id(store_id));

                let session = GrantedSession {
                    has_session,
                    retained_scans,
                };
                if self.stage == Stage::Connected && self.is_persistent && !has_session {
                    Err(MqttError(Reason::UNAVAILABLE, SESSION_LOST))
                } else if self.multi_store.is_some()
                    && let Some(grant) = grant.0
                {
                    self.handle_multi_store_grant(
                        user,
                        store_index,
                        grant,
                        session,
                        subscriptions,
                        context,
                    )
                } else {
                    self.handle_single_store_grant(user, session, subscriptions, context)
                }
            }
            ConnectionEvent::Missing { .. } => {
                self.handle_session_missing(user, store_index, context)
            }
            ConnectionEvent::CaughtUp { .. } => {
                self.handle_store_caught_up(user, store_index, context);
                Ok(())
            }
            ConnectionEvent::Join { group, pattern, .. } => {
                self.join_queue(user, group, pattern, context)
            }
            ConnectionEvent::Dismissed { reason, .. } if Reason(reason) == Reason::TAKEN_OVER => {
                // With several stores, each one reports the takeover.
                if self.is_taken_over && self.multi_store.is_some() {
                    Ok(())
                } else {
                    self.close_for_takeover(user, context)
                }
            }
            ConnectionEvent::Dismissed { reason, .. } if Reason(reason) == STORE_FULL.0 => {
                Err(STORE_FULL)
            }
            ConnectionEvent::Dismissed { reason, .. } => {
                Err(MqttError(Reason(reason), SESSION_LOST))
            }
            ConnectionEvent::Answer { reason, count, .. } => {
                self.handle_store_responses(user, 1 << store_index, Reason(reason), count, context)
            }
            ConnectionEvent::Deliver { delivery, .. } => self.deliver(user, &delivery, context),
            ConnectionEvent::Release { id, .. } => {
                let outboxes = &mut context.router.outboxes;
                outboxes.with_window(slot, |window, _, out| window.send_pubrel(id, out));
                Ok(())
            }
            ConnectionEvent::Mark { .. } => self.await_drain(user, context),
            ConnectionEvent::Scanned { .. } => {
                self.finish_retained_scan(user, context);
                Ok(())
            }
        };
        result.map_err(|error| self.fail(user, error, context))
    }

    /// Handles the grant from an account's only session store.
    fn handle_single_store_grant(
        &mut self,
        user: &mut ConnectedUser,
        session: GrantedSession,
        subscriptions: &[u8],
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        self.cut_off_connect_time = 0;
        let is_new = self.stage == Stage::Claiming;
        if is_new {
            self.accept_device(user, session.has_session, context);
        }
        self.expect_retained_scans(user, session.retained_scans, context);
        if is_new {
            self.restore_filters(user, subscriptions, context);
            self.resume_if_throttled(user, context);
        }
        self.report_shared_filters(user, FIRST_STORE, context)
    }

    /// Closes the connection in favour of another with the same client ID, now or after
    /// [`TAKEOVER_GRACE`].
    pub(super) fn close_for_takeover(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        if self.stage != Stage::Connected || self.will.is_none() || self.is_taken_over {
            return Err(log_takeover(user, context));
        }
        self.is_taken_over = true;
        self.check_at = MonoTime::NEVER;
        self.schedule_check(user, TAKEOVER_GRACE, context);
        Ok(())
    }

    #[inline]
    fn deliver(
        &mut self,
        user: &mut ConnectedUser,
        stored: &records::Delivery<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let content = stored.content;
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
            qos: stored.qos.min(2),
            packet_id: stored.id,
            is_retained: stored.is_retained,
            is_duplicate: stored.is_duplicate,
            age_seconds: stored.age_seconds,
            properties: stored.properties,
        };

        let is_withheld = stored.is_retained
            && (stored.qos == 2 && mqtt_options(context).rejects_qos2
                || is_publisher_revoked(user, &content, context));
        let is_allowed = !is_withheld && may_receive(user, content.subject, stored.group, context);
        let router = &mut *context.router;
        let outcome = if is_allowed {
            router.outboxes.with_window(slot, |window, scratch, out| {
                window.push_stored(delivery, stored.is_timed_resend, scratch, out)
            })
        } else {
            Some(PushOutcome::Undeliverable)
        };

        let token = self.token;
        let id = stored.id;
        match outcome {
            Some(PushOutcome::Accepted) => {
                router.outboxes.count_delivery(slot, content.payload.len());
                router.counters.delivered.count(content.payload.len());
            }
            Some(PushOutcome::Undeliverable) => {
                router.counters.dropped_unfit += u64::from(is_allowed);
                if stored.qos > 0 {
                    // The client may hold the identifier of the first delivery until it is
                    // released.
                    let request = if stored.qos == 2 && stored.is_duplicate {
                        Request::Received { token, id }
                    } else {
                        Request::Done { token, id }
                    };
                    self.send_to_store(user, StoreTarget::SenderOf(id), &request, context)?;
                }
            }
            Some(PushOutcome::Received) => {
                let request = Request::Received { token, id };
                self.send_to_store(user, StoreTarget::SenderOf(id), &request, context)?;
            }
            Some(PushOutcome::Skipped) if stored.is_timed_resend => {
                let failure = StoreFailure::Unacknowledged.to_failure(content.subject);
                user.endpoint.record_failure(failure, context);
            }
            Some(PushOutcome::Skipped) | None => {}
        }
        Ok(())
    }
}
