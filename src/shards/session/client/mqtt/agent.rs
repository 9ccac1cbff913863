//! The *agent* of an account on one shard, which talks to the MQTT session store (`trunkline_mqtt`)
//! on behalf of all MQTT clients there. *Hot path* of QoS 1 and 2.
//!
//! Connections queue their requests in the agent's [`Uplink`], which has one *channel* (an ordered
//! stream of frames) per session store. The shard then has the agent send them as a batch, and
//! dispatches the session stores' events to the connections (`shard::agents`).
//!
//! Invariant: a connection claims (takes ownership of) its session before it sends any other
//! request on a channel.

use super::cut_off;
use super::uplink::{HEARTBEAT_INTERVAL_BYTES, StoreChannel, Uplink};
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::role::{CloseInfo, Context, Handled, Role};
use crate::session::settings::Settings;
use crate::session::subscriptions::{Subscribe, Subscriptions};
use serde_json::Value;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, Slot};
use trunkline_base::log::Level;
use trunkline_configuration::config::mqtt::{Mqtt, PRIVATE_PREFIX};
use trunkline_mqtt::channel::{
    Frame, FrameKind, agent_subject, api_reply_subject, indexed_store_subject, store_of_generation,
};
use trunkline_mqtt::indexed_stream_config;
use trunkline_mqtt::layout::{store_indexes, stream_name};
use trunkline_mqtt::lease::PARTITION_TIMEOUT;
use trunkline_mqtt::records::{Layout, Notice, Request};
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::interest::{CacheHint, Scope, SubscriptionId};
use trunkline_routing::lanes::Pause;
use trunkline_routing::router::{Origin, Publisher, Router, Sender, Unwatched};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds of the exponential backoff between attempts to open a channel.
const OPEN_BACKOFF_MIN: Duration = Duration::from_millis(2);
const OPEN_BACKOFF_MAX: Duration = Duration::from_millis(250);
const CREATE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Idle timeout of an agent without connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle timeout if the server can be cut off from the store, so that the agent keeps its copy of
/// the store's topic filters for longer.
const REMOTE_STORE_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// JetStream's code for a stream that exists with another configuration.
const NAME_IN_USE: u64 = 10_058;
/// JetStream's code while it has no leader.
const NOT_AVAILABLE: u64 = 10_008;

/// The reason that is logged until JetStream responds to the request to create the stream.
const NO_RESPONSE_REASON: &str = "JetStream has no leader, is not enabled for the account, or is behind a \
    leaf node's link that is down, or lacks js_domain or default_js_domain";

/// The subscription IDs of the agent's subscriptions.
const FRAMES_SID: u64 = 1;
const RESPONSES_SID: u64 = 2;
const NOTICES_SID: u64 = 3;
const DIRECT_NOTICES_SID: u64 = 4;

#[derive(Debug)]
pub struct Agent {
    endpoint: Endpoint,
    account: AccountId,
    subscriptions: Subscriptions,
    /// The earliest [`StoreChannel::next_tick_at`].
    next_tick_at: MonoTime,
    last_used_at: MonoTime,
    ticked_at: MonoTime,
}

/// Returns a nonzero random number.
pub(in crate::session) fn random_id(router: &mut Router) -> u64 {
    u64::from(router.random_below(u32::MAX)) << 32 | u64::from(router.random_below(u32::MAX) + 1)
}

/// Publishes to a private subject of session stores or agents. Returns whether there appears to be
/// a subscriber.
pub(super) fn publish_privately(
    account: AccountId,
    subject: &[u8],
    payload: &[u8],
    cache_hint: &mut CacheHint,
    router: &mut Router,
) -> bool {
    let mut tail = Vec::with_capacity(payload.len() + 16);
    let message = Message::write(subject, b"", b"", payload, &mut tail);
    router.charge(cost::STORE_MESSAGE + payload.len() / cost::COPIED_BYTES_PER_STEP);
    let publisher = Publisher {
        sender: Sender::server(router.lanes.shard()),
        scope: Scope::published(account),
        echo: true,
        hint: cache_hint,
    };
    router.publish_in_account(publisher, message, None, Unwatched)
}

impl Agent {
    /// Creates the agent of an account, on a connection whose outbox is open.
    pub(in crate::session) fn new(
        id: ConnectionId,
        account: AccountId,
        context: &mut Context<'_>,
    ) -> Agent {
        context.router.outboxes.open_sink(id.slot);
        let agent_id = random_id(context.router);
        let now = context.now;
        let uplink = context.requests.uplinks.get_or_create(account);
        uplink.store(0).channel.agent = agent_id;

        let mut subjects = vec![
            (FRAMES_SID, agent_subject(agent_id)),
            (RESPONSES_SID, api_reply_subject(agent_id)),
        ];
        if cut_off::can_be_cut_off(account, context) {
            let direct_subject = cut_off::direct_notices_subject(agent_id);
            subjects.push((NOTICES_SID, cut_off::notices_subject(account, context)));
            subjects.push((DIRECT_NOTICES_SID, direct_subject));
        }

        let mut subscriptions = Subscriptions::new();
        for (key, subject) in subjects {
            let sid = key.to_string();
            let subscribe = Subscribe {
                subject: subject.as_bytes(),
                queue: b"",
                sid: sid.as_bytes(),
            };
            let added = subscriptions.add(account, id.slot, subscribe, context.router);
            added.expect("no limit applies to a literal subject");
        }

        Agent {
            endpoint: Endpoint::internal(id, now),
            account,
            subscriptions,
            next_tick_at: now,
            last_used_at: now,
            ticked_at: now,
        }
    }

    fn uplink<'a>(&self, context: &'a mut Context<'_>) -> &'a mut Uplink {
        context.requests.uplinks.get_or_create(self.account)
    }

    /// Sends the queued requests, and resumes throttled connections.
    pub fn send(&mut self, context: &mut Context<'_>) {
        let uplink = context.requests.uplinks.get_or_create(self.account);
        if !uplink.is_congested() {
            for sender in uplink.throttled.drain(..) {
                context.router.outboxes.pause(sender, Pause::Unthrottled);
            }
        }
        if uplink.lease.owes_confirmation() {
            uplink.renew_lease(context.now);
        }

        let is_cut_off = uplink.outage.is_cut_off;
        for index in store_indexes(uplink.layout.all_stores()) {
            let store = self.uplink(context).store(index);
            if store.is_open && store.channel.needs_flush() {
                // The response to a heartbeat confirms a leave request.
                let kind = if store.leave_requests.is_empty() {
                    FrameKind::Data
                } else {
                    FrameKind::Heartbeat
                };
                self.flush(index, kind, context);
            } else if is_cut_off && !store.is_open {
                cut_off::publish_wills(self.account, index, context);
            }
        }
    }

    fn flush(&mut self, index: u8, kind: FrameKind, context: &mut Context<'_>) {
        let has_peers = context.settings.options.has_peers();
        let uplink = context.requests.uplinks.get_or_create(self.account);

        // A long flush to one store is interleaved with heartbeats to the others.
        let heartbeats = if has_peers {
            uplink.heartbeats_for_other_stores(index)
        } else {
            Vec::new()
        };

        let store = uplink.store(index);
        let account = self.account;
        let store_subject = store.subject.as_bytes();
        let mut has_subscriber = true;
        let send = |frame: &[u8]| {
            has_subscriber &= publish_privately(
                account,
                store_subject,
                frame,
                &mut store.cache_hint,
                context.router,
            );
            store.bytes_since_heartbeats += frame.len() as u64;
            if store.bytes_since_heartbeats >= HEARTBEAT_INTERVAL_BYTES && !heartbeats.is_empty() {
                store.bytes_since_heartbeats = 0;
                for (subject, heartbeat) in &heartbeats {
                    publish_privately(
                        account,
                        subject.as_bytes(),
                        heartbeat,
                        &mut CacheHint::default(),
                        context.router,
                    );
                }
            }
        };
        store
            .channel
            .flush(kind, context.settings.payload_max, send);

        if !has_subscriber {
            self.reset(index, context);
        }
    }

    /// Publishes a control frame, which carries no channel data. Returns whether the session store
    /// appears to be subscribed.
    fn send_control_frame(&self, index: u8, frame: &[u8], context: &mut Context<'_>) -> bool {
        let uplink = context.requests.uplinks.get_or_create(self.account);
        let store = uplink.store(index);
        if store.subject.is_empty() {
            let name = context.settings.accounts.name(self.account);
            store.subject =
                indexed_store_subject(context.settings.options.mqtt_domain(name), index);
        }

        publish_privately(
            self.account,
            store.subject.as_bytes(),
            frame,
            &mut store.cache_hint,
            context.router,
        )
    }

    /// Asks the first store to grow the number of stores to the configured one.
    fn request_more_stores(&self, context: &mut Context<'_>) {
        let configured = configured_store_count(context);
        let uplink = self.uplink(context);
        if configured > uplink.layout.count {
            let frame = uplink
                .store(0)
                .channel
                .control_frame_with(FrameKind::SpreadRequest, &configured);
            self.send_control_frame(0, &frame, context);
        }
    }

    #[cold]
    fn reset(&mut self, index: u8, context: &mut Context<'_>) {
        context.requests.uplinks.schedule(self.account).reset(index);
        self.tick_soon(context);
    }

    fn tick_soon(&mut self, context: &mut Context<'_>) {
        self.next_tick_at = context.now;
        context.requests.changed.push(self.endpoint.id);
    }

    /// Sends one request to open a store's channel, and schedules the next with a backoff.
    fn try_to_open(&mut self, index: u8, context: &mut Context<'_>) {
        if index == 0 {
            self.request_more_stores(context);
        }

        let now = context.now;
        let uplink = self.uplink(context);
        let layout = uplink.layout;
        let agent_id = uplink.agent_id();
        // Only the first store knows whether the account still has the others.
        let may_create = index == 0 || uplink.store(0).is_open;
        let lacks_filters = index == 0 && !uplink.lease.has_filters();

        let store = uplink.store(index);
        store.backoff = (store.backoff * 2).clamp(OPEN_BACKOFF_MIN, OPEN_BACKOFF_MAX);
        store.next_tick_at = now.after(store.backoff);
        let is_backoff_maxed = store.backoff == OPEN_BACKOFF_MAX;

        let frame = if layout.is_spread() {
            store
                .channel
                .control_frame_with(FrameKind::OpenSpread, &layout)
        } else {
            store.channel.control_frame(FrameKind::Open)
        };
        let has_subscriber = self.send_control_frame(index, &frame, context);

        // A store that is absent or stays silent may have no stream yet.
        let store = self.uplink(context).store(index);
        if may_create && store.may_create_at <= now && (!has_subscriber || is_backoff_maxed) {
            store.may_create_at = now.after(CREATE_RETRY_INTERVAL);
            self.create_stream(index, &api_reply_subject(agent_id), context);
        }

        if is_backoff_maxed && lacks_filters && cut_off::can_be_cut_off(self.account, context) {
            let notice = Notice::LacksFilters { agent: agent_id };
            cut_off::announce(self.account, &notice, context);
        }
    }

    fn create_stream(&self, index: u8, reply: &str, context: &mut Context<'_>) {
        let last_error = &mut self.uplink(context).last_error;
        if last_error.is_empty() {
            NO_RESPONSE_REASON.clone_into(last_error);
        }

        let options = &context.settings.options;
        let stream = stream_name(index);
        let subject = match options.mqtt_domain(context.settings.accounts.name(self.account)) {
            "" => format!("$JS.API.STREAM.CREATE.{stream}"),
            domain => format!("$JS.{domain}.API.STREAM.CREATE.{stream}"),
        };
        let config = indexed_stream_config(index, options.mqtt_replicas());
        let body = config.to_string();

        let mut tail = Vec::new();
        let request = Message::write(
            subject.as_bytes(),
            reply.as_bytes(),
            b"",
            body.as_bytes(),
            &mut tail,
        );
        context
            .services
            .publish_as_server(context.router, self.account, &request);
    }

    /// Handles JetStream's response to the request to create a store's stream.
    fn handle_api_response(&self, payload: &[u8], context: &mut Context<'_>) {
        let response: Value = serde_json::from_slice(payload).unwrap_or_default();
        let error = &response["error"];
        let description = if error["err_code"] == NAME_IN_USE {
            ""
        } else {
            error["description"].as_str().unwrap_or_default()
        };

        let uplink = context.requests.uplinks.schedule(self.account);
        uplink.last_error = format!("{description:.200}");
        let is_rejection = !description.is_empty() && error["err_code"] != NOT_AVAILABLE;
        uplink.create_rejections = if is_rejection && !uplink.is_open() {
            uplink.create_rejections.saturating_add(1)
        } else {
            0
        };
        if uplink.is_stream_rejected() {
            uplink.notify_cursor.get_or_insert(Slot(0));
        }

        if !description.is_empty() {
            let account = context.settings.accounts.name(self.account);
            let text = format!(
                "Could not create the MQTT stream of account {account:?}: {description:.200}"
            );
            context
                .log
                .add_rate_limited(context.now, Level::Error, &text, text.clone());
        }
    }

    fn handle_store_frame(&mut self, frame: &Frame<'_>, context: &mut Context<'_>) {
        let index = store_of_generation(frame.generation);
        let uplink = context.requests.uplinks.schedule(self.account);
        let store = uplink.stores.get_mut(usize::from(index));
        let Some(store) = store.filter(|store| store.channel.generation == frame.generation) else {
            return;
        };

        store.silence = Duration::ZERO;
        store.leave_requests_seen = 0;
        if uplink.outage.is_cut_off {
            uplink.outage.is_cut_off = uplink.longest_silence() >= PARTITION_TIMEOUT;
        }
        if frame.is_large() {
            uplink.credit_large_frame(context.now);
        }

        if frame.kind == FrameKind::Layout {
            return self.handle_layout(frame.record(), context);
        }
        if index == 0 && !frame.is_empty() && !uplink.lease.is_offered() {
            // Cleared again if this frame contains the store's welcome (its first event, which
            // offers a lease).
            uplink.outage.has_old_store = true;
        }

        let store = uplink.store(index);
        if frame.kind == FrameKind::Reset || !store.channel.receive(frame) {
            return self.reset(index, context);
        }

        store.has_events = true;
        store.received_at = context.now;
        store.credited_frames = 0;
        let confirmed = store.channel.confirmed();
        let confirmed_count = store
            .leave_requests
            .partition_point(|(end, _)| *end <= confirmed);
        store.leave_requests.drain(..confirmed_count);

        if !std::mem::replace(&mut store.is_open, true) {
            // The channel has just opened. The store sends its welcome in response to the first
            // heartbeat.
            store.next_tick_at = context.now;
            let name = context.settings.accounts.name(self.account);
            if !context.settings.options.can_lose_mqtt_session_store(name) {
                store.channel.push(&Request::PassBarrier {});
            }
            if uplink.is_open() {
                uplink.create_rejections = 0;
                uplink.last_error.clear();
                // Clean sessions may have deferred their claims.
                uplink.notify_connections();
            }
            self.tick_soon(context);
        }
    }

    /// Handles the first store's rejection of a channel because the account's store layout has
    /// changed.
    #[cold]
    fn handle_layout(&mut self, layout: Option<Layout>, context: &mut Context<'_>) {
        let uplink = self.uplink(context);
        let Some(layout) = layout else {
            return;
        };
        if !layout.is_valid() || layout == uplink.layout || uplink.stores[0].is_open {
            return;
        }

        let bytes = uplink.change_layout(layout);
        uplink.outage.is_cut_off = false;
        uplink.outage.has_old_store = false;
        context
            .router
            .charge(usize::try_from(bytes).unwrap_or(usize::MAX) / cost::COPIED_BYTES_PER_STEP);
        self.tick_soon(context);

        if (1..layout.count).contains(&configured_store_count(context)) {
            let text = format!(
                "Account {:?} keeps its {} MQTT session stores: session_stores cannot be lowered",
                context.settings.accounts.name(self.account),
                layout.count
            );
            (context.log).add_rate_limited(context.now, Level::Warn, &text, text.clone());
        }
    }

    /// Runs a store's timer: tries to open its channel, resets it after a timeout, or sends a
    /// heartbeat.
    fn tick_store(&mut self, index: u8, timeout: Duration, context: &mut Context<'_>) {
        let now = context.now;
        let uplink = self.uplink(context);
        let StoreChannel {
            is_open,
            received_at,
            next_tick_at,
            ..
        } = *uplink.store(index);
        if next_tick_at > now {
            // The timer fired for another store.
        } else if !is_open {
            self.try_to_open(index, context);
            cut_off::check_store_timeout(self.account, timeout, context);
        } else if now.since(received_at) > HEARTBEAT_INTERVAL + timeout {
            self.reset(index, context);
        } else {
            uplink.store(index).next_tick_at = now.after(HEARTBEAT_INTERVAL);
            if index == 0 {
                if uplink.lease.is_offered() && uplink.connection_count > 0 {
                    uplink.renew_lease(now);
                }
                self.request_more_stores(context);
            }
            self.flush(index, FrameKind::Heartbeat, context);
        }
    }
}

fn configured_store_count(context: &Context<'_>) -> u8 {
    (context.settings.options.mqtt.as_ref()).map_or(0, |mqtt| mqtt.session_stores)
}

/// Whether this is the subject on which an agent receives JetStream API responses. No frames are
/// read there.
pub(crate) fn is_api_response_subject(subject: &[u8]) -> bool {
    let rest = subject.strip_prefix(PRIVATE_PREFIX.as_bytes());
    rest.is_some_and(|rest| rest.starts_with(b"agent.") && rest.ends_with(b".api"))
}

impl Role for Agent {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    fn account(&self) -> AccountId {
        self.account
    }

    /// Ignores bytes: an agent has no peer that could send any.
    fn receive(&mut self, bytes: &[u8], _context: &mut Context<'_>) -> Result<usize, CloseReason> {
        Ok(bytes.len())
    }

    /// Drains the session store's frames from the sink. The channel's flow control bounds this
    /// work.
    fn handle_sink_ready(&mut self, context: &mut Context<'_>) -> Handled {
        let slot = self.endpoint.id.slot;
        while let Some(batch) = context.router.outboxes.take_from_sink(slot) {
            for message in (0..).map_while(|index| batch.get(index)) {
                context.router.charge(
                    cost::STORE_MESSAGE + message.payload.len() / cost::COPIED_BYTES_PER_STEP,
                );

                if message.key == RESPONSES_SID {
                    self.handle_api_response(message.payload, context);
                } else if message.sender.origin() == Origin::Client {
                    // Notices and frames are only accepted from servers.
                } else if matches!(message.key, NOTICES_SID | DIRECT_NOTICES_SID) {
                    cut_off::handle_notice(self.account, message.payload, context);
                } else if let Some(frame) = Frame::read(message.payload) {
                    self.handle_store_frame(&frame, context);
                }
            }
            context.router.outboxes.finish_reading(slot, batch);
        }
        Ok(())
    }

    fn deadline(&self) -> MonoTime {
        self.next_tick_at
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        let now = context.now;
        let is_store_remote = cut_off::can_be_cut_off(self.account, context);
        let uplink = context.requests.uplinks.get_or_create(self.account);

        // An agent ends once it has been idle for long enough.
        let keeps_filters = is_store_remote && uplink.lease.has_filters();
        let idle_timeout = if keeps_filters {
            REMOTE_STORE_IDLE_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        let is_cut_off = uplink.outage.is_cut_off;
        let has_work = |store: &StoreChannel| {
            store.is_open && store.unconfirmed_bytes() > 0
                || is_cut_off && (keeps_filters || !store.leave_requests.is_empty())
        };
        if uplink.connection_count > 0 || uplink.stores.iter().any(has_work) {
            self.last_used_at = now;
        } else if now.since(self.last_used_at) >= idle_timeout {
            // No failure: the agent has no MQTT clients and no work.
            return Err(CloseReason::ClientClosed);
        }

        // A pause of this server does not count as silence from the session store.
        let ticked_at = std::mem::replace(&mut self.ticked_at, now);
        for store in &mut uplink.stores {
            store.silence += now
                .since(ticked_at.max(store.received_at))
                .min(HEARTBEAT_INTERVAL);
        }

        let mqtt = context.settings.options.mqtt.as_ref();
        let timeout = mqtt.map(Mqtt::session_store_timeout).unwrap_or_default();
        for index in store_indexes(uplink.layout.all_stores()) {
            self.tick_store(index, timeout, context);
        }

        let stores = &self.uplink(context).stores;
        let earliest = stores.iter().map(|store| store.next_tick_at).min();
        self.next_tick_at = earliest.expect("an uplink has at least one store").max(now);
        Ok(())
    }

    fn write_deadline(&self, _settings: &Settings) -> Option<Duration> {
        None
    }

    fn subscription_count(&self) -> usize {
        self.subscriptions.len()
    }

    fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.subscriptions.ids().collect()
    }

    fn end(&mut self, _close_info: CloseInfo<'_>, context: &mut Context<'_>) -> bool {
        context.requests.uplinks.by_account.remove(&self.account);
        self.end_subscriptions(context)
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        self.subscriptions.end_some(None, context)
    }
}
