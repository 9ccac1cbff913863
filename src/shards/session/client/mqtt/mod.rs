//! The session of an MQTT client, called a *device*. *Hot path: [`Client::receive_packets`].*
//!
//! A device is a [`Client`] with a different parser, so logins, permissions, limits, reloads,
//! events and monitoring work as for any client.
//!
//! ```text
//! New ──CONNECT──► LoggingIn ──authenticated──► Claiming ──CONNACK──► Connected
//!  │                   ▲
//!  └──► Challenged ────┘ AUTH (only if the client signs a nonce)
//! ```
//!
//! | file | contents |
//! |---|---|
//! | this one | packet dispatch, timeouts and closing |
//! | `connect` | `CONNECT` and `AUTH`, up to `CONNACK` |
//! | `publish` | `PUBLISH` and acknowledgements |
//! | `subscribe`, `filters` | `SUBSCRIBE` and `UNSUBSCRIBE`; the resulting filters |
//! | `output` | packets for the client, and pausing its deliveries |
//! | `retainers` | the publishers of retained messages, and whether they may still publish |
//! | `session_store` | claiming the session, and events from the store |
//! | `requests` | other store requests, and the responses that wait for them |
//! | `cut_off` | clean sessions while the store is unreachable |
//! | `multi_store` | one session across several stores |
//! | `agent` | the session that talks to the stores for all devices of an account |
//! | `uplink` | the channels and lease that the agent shares with its devices |
//!
//! Invariants
//! - Responses are sent in the order of their packets, each after the session store's response if
//!   it needs one.
//! - A device whose request may have been lost is closed, so that its client resends it. A request
//!   for which the client awaits no response never closes the device.

pub(crate) mod agent;
mod connect;
pub(in crate::session) mod cut_off;
mod filters;
mod multi_store;
mod output;
mod publish;
mod requests;
mod retainers;
mod session_store;
mod subscribe;
pub(crate) mod uplink;

use super::Client;
use crate::session::close::CloseReason;
use crate::session::connected_user::ConnectedUser;
use crate::session::failures;
use crate::session::role::{Context, Handled};
use filters::FilterSet;
use multi_store::MultiStoreState;
use output::send_packet;
use requests::PendingResponse;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::limits::UNAUTHENTICATED_BYTES_MAX;
use trunkline_configuration::config::mqtt::Mqtt;
use trunkline_mqtt::records::SessionSettings;
use trunkline_protocols::protocol::mqtt::packet::{self, FixedHeader, Packet};
use trunkline_protocols::protocol::mqtt::properties::{self, Properties, Value};
use trunkline_protocols::protocol::mqtt::{MqttError, Reason, Version, write};
use trunkline_routing::auth::Permissions;
use trunkline_routing::router::Sender;
use uplink::StoreChannel;

/// Timeout for `CONNECT` if no credentials are required. Otherwise the authentication timeout
/// applies.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECT_BYTES: usize = 256 << 10;
/// How much a packet may exceed `max_payload`.
const PACKET_EXTRA_BYTES: usize = 4096;
/// Maximum number of packets awaiting a response. Advertised to MQTT 5 clients as Receive Maximum.
const MAX_PENDING: u16 = 1024;
/// The packet type of `PUBLISH`, in the high nibble of the first byte.
const PUBLISH_TYPE: u8 = 3;
/// The value of `Device::generation` while the session is not claimed.
const UNCLAIMED: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Device {
    stage: Stage,
    version: Version,
    /// Input that could not be handled yet.
    buffer: Vec<u8>,
    received_at: MonoTime,
    /// The keep-alive time in seconds, or 0 for none.
    keep_alive: u16,
    /// When the device next checks its timeouts, and since when it has been waiting for the session
    /// store.
    check_at: MonoTime,
    waiting_since: MonoTime,
    is_throttled: bool,
    /// Another connection has claimed the session. The device closes at its next check.
    is_taken_over: bool,
    is_bridge: bool,
    is_clean_start: bool,
    is_persistent: bool,
    /// Whether the session store tracks the device's subscriptions, because it is persistent or
    /// requested a queue.
    is_tracked: bool,
    /// Whether the session store supports queues for clean sessions. Older releases of the store do
    /// not.
    can_queue: bool,
    has_assigned_id: bool,
    packet_bytes_max: u32,
    /// The client's limit on unacknowledged messages.
    receive_max: u16,
    settings: SessionSettings,
    /// A random number that identifies this connection to the session store.
    token: u64,
    /// The generation of the agent's channels to the store in which the session was claimed, or
    /// [`UNCLAIMED`].
    generation: u64,
    /// The wall-clock time at which the device connected to a server that was cut off from the
    /// session store. Otherwise 0. It is reset to 0 once the session store grants the session.
    cut_off_connect_time: u64,
    /// When to request the retained messages that the device missed during an outage.
    catch_up_at: MonoTime,
    store_id: u64,
    will: Option<Box<[u8]>>,
    filters: FilterSet,
    /// Number of outstanding lookups of retained messages.
    retained_scans: u32,
    pending: VecDeque<PendingResponse>,
    /// Number of entries in `pending` that are [`PendingResponse::is_awaited`].
    awaited_count: u32,
    rare: Option<Box<RareState>>,
    /// `None` if the account has a single session store.
    multi_store: Option<Box<MultiStoreState>>,
}

/// The fields that few devices need. They are boxed to keep an idle device small.
#[derive(Debug, Default)]
struct RareState {
    /// The identifiers of QoS 2 messages that the client has yet to release.
    unreleased_ids: BTreeSet<u16>,
    aliases: Vec<Vec<u8>>,
    /// The reason codes for the next `SUBACK` or `UNSUBACK`.
    reason_codes: Vec<u8>,
    awaits_drain: bool,
    signs_nonce: bool,
    /// Whether the session expiry is shorter than the client requested.
    is_expiry_capped: bool,
    /// Why the connection ends.
    error: Option<MqttError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    New,
    /// The client was sent a nonce to sign.
    Challenged,
    LoggingIn,
    Claiming,
    Connected,
}

impl Device {
    pub(super) fn new(now: MonoTime) -> Box<Device> {
        Box::new(Device {
            stage: Stage::New,
            version: Version::V311,
            buffer: Vec::new(),
            received_at: now,
            keep_alive: 0,
            check_at: MonoTime::NEVER,
            waiting_since: now,
            is_throttled: false,
            is_taken_over: false,
            is_bridge: false,
            is_clean_start: true,
            is_persistent: false,
            is_tracked: false,
            can_queue: false,
            has_assigned_id: false,
            packet_bytes_max: u32::MAX,
            receive_max: 1,
            settings: SessionSettings::default(),
            token: 0,
            generation: UNCLAIMED,
            cut_off_connect_time: 0,
            catch_up_at: MonoTime::NEVER,
            store_id: 0,
            will: None,
            filters: FilterSet::default(),
            retained_scans: 0,
            pending: VecDeque::new(),
            awaited_count: 0,
            rare: None,
            multi_store: None,
        })
    }

    fn check_invariants(&self) {
        let Self {
            stage,
            pending,
            awaited_count,
            // No invariants for these fields.
            version: _,
            buffer: _,
            received_at: _,
            keep_alive: _,
            check_at: _,
            waiting_since: _,
            is_throttled: _,
            is_taken_over: _,
            is_bridge: _,
            is_clean_start: _,
            is_persistent: _,
            is_tracked: _,
            can_queue: _,
            has_assigned_id: _,
            packet_bytes_max: _,
            receive_max: _,
            settings: _,
            token: _,
            generation: _,
            cut_off_connect_time: _,
            catch_up_at: _,
            store_id: _,
            will: _,
            filters: _,
            retained_scans: _,
            rare: _,
            multi_store: _,
        } = self;

        let awaited = pending
            .iter()
            .filter(|response| response.is_awaited())
            .count();
        assert_eq!(*awaited_count as usize, awaited);
        assert!(
            *stage >= Stage::Claiming || pending.is_empty(),
            "a device asks nothing of a store before its login"
        );
    }

    fn rare(&mut self) -> &mut RareState {
        self.rare.get_or_insert_default()
    }

    /// Starts the `CONNECT` timeout once the connection is open.
    pub(super) fn start(&mut self, now: MonoTime, login_deadline: Option<MonoTime>) {
        self.received_at = now;
        self.check_at = login_deadline.unwrap_or_else(|| now.after(CONNECT_TIMEOUT));
    }

    pub(super) fn deadline(&self) -> MonoTime {
        self.check_at.min(self.keep_alive_deadline())
    }

    fn keep_alive_deadline(&self) -> MonoTime {
        if self.keep_alive == 0 || self.stage != Stage::Connected {
            return MonoTime::NEVER;
        }
        // MQTT allows one and a half times the keep-alive time.
        let timeout = Duration::from_millis(u64::from(self.keep_alive) * 1500);
        self.received_at.after(timeout)
    }
}

fn mqtt_options<'a>(context: &Context<'a>) -> &'a Mqtt {
    let options = context.settings.options.mqtt.as_ref();
    options.expect("a reload does not remove the listener")
}

/// Borrows only the `device` field of a client, so that its user can be borrowed at the same time.
#[inline]
fn device_of(field: &mut Option<Box<Device>>) -> &mut Device {
    field.as_deref_mut().expect("the client is an MQTT client")
}

impl Client {
    pub(crate) fn mqtt(&mut self) -> (&mut Device, &mut ConnectedUser) {
        (device_of(&mut self.device), &mut self.user)
    }

    pub(crate) fn check_invariants(&self) {
        let Self {
            device,
            // No invariants for these fields.
            user: _,
            pending_permissions: _,
            login: _,
            carry: _,
            intake: _,
            liveness: _,
            active_at: _,
            has_pinged: _,
            tls_offer: _,
            leaf: _,
            throttle: _,
            unacked: _,
            awaits_leader_since: _,
        } = self;
        if let Some(device) = device {
            device.check_invariants();
        }
    }

    #[inline]
    fn device(&mut self) -> &mut Device {
        device_of(&mut self.device)
    }

    #[cold]
    fn fail_device(&mut self, error: MqttError, context: &mut Context<'_>) -> CloseReason {
        device_of(&mut self.device).fail(&mut self.user, error, context)
    }

    /// As [`Role::receive`](crate::session::role::Role::receive).
    #[inline(never)]
    pub(super) fn receive_packets(
        &mut self,
        bytes: &[u8],
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason> {
        let is_checking = self.intake.is_checking();
        let device = self.device();
        device.received_at = context.now;
        if is_checking && device.buffer.len() + bytes.len() > UNAUTHENTICATED_BYTES_MAX {
            let text = "too much data before the password was checked";
            return Err(self.fail_device(MqttError(Reason::QUOTA_EXCEEDED, text), context));
        }

        if device.buffer.is_empty() {
            let consumed = self.handle_packets(bytes, context)?;
            self.device().buffer.extend_from_slice(&bytes[consumed..]);
            self.defer_buffered_input(context);
        } else {
            device.buffer.extend_from_slice(bytes);
            self.handle_buffer(context)?;
        }
        Ok(bytes.len())
    }

    /// Resumes after a pause.
    pub(super) fn resume_packets(&mut self, context: &mut Context<'_>) -> Handled {
        let device = self.device();
        device.is_throttled = false;
        device.received_at = context.now;
        self.handle_buffer(context)?;
        if self.device().is_throttled {
            return Ok(());
        }
        self.intake.hangup_reason().map_or(Ok(()), Err)
    }

    fn handle_buffer(&mut self, context: &mut Context<'_>) -> Handled {
        let mut buffer = std::mem::take(&mut self.device().buffer);
        let consumed = self.handle_packets(&buffer, context)?;
        if consumed > 0 {
            buffer = buffer[consumed..].to_vec();
        }
        self.device().buffer = buffer;
        self.defer_buffered_input(context);
        Ok(())
    }

    /// Arranges for the buffered input to be handled later, and applies backpressure until then.
    fn defer_buffered_input(&mut self, context: &mut Context<'_>) {
        if self.device().buffer.is_empty() || !self.intake.is_open() {
            return;
        }
        if device_of(&mut self.device).must_wait(&mut self.user, context) {
            self.device().is_throttled = true;
            let sender = as_sender(&self.user, context);
            let uplink = context.requests.uplinks.get_or_create(self.user.account());
            uplink.throttle(sender, context.router);
        } else if context.router.is_spent() {
            self.intake.fall_behind();
            context.requests.changed.push(self.user.endpoint.id);
        }
    }

    /// Handles complete packets, and returns the number of bytes consumed.
    fn handle_packets(
        &mut self,
        bytes: &[u8],
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason> {
        let mut consumed = 0;
        self.user.expire_passes(context);
        while consumed < bytes.len()
            && self.intake.is_open()
            && !device_of(&mut self.device).must_wait(&mut self.user, context)
        {
            let rest = &bytes[consumed..];
            let head = device_of(&mut self.device)
                .parse_fixed_header(&mut self.user, rest)
                .map_err(|error| self.fail_device(error, context))?;
            let Some(head) = head else { break };
            let Some(body) = rest.get(head.body_offset..head.end) else {
                break;
            };

            if self.user.has_grants() && self.packet_must_wait(head.first_byte, body, context) {
                break;
            }
            let is_limited = self.throttle.is_some() && head.first_byte >> 4 == PUBLISH_TYPE;
            if is_limited && !self.admit_one(body.len(), context) {
                break;
            }

            context
                .router
                .charge(2 * cost::OPERATION + body.len() / cost::COPIED_BYTES_PER_STEP);
            match self.device().stage {
                Stage::New => self.handle_mqtt_connect(body, context)?,
                _ => self.handle_packet(head.first_byte, body, context)?,
            }
            consumed += head.end;
            if context.router.is_spent() {
                break;
            }
        }
        Ok(consumed)
    }

    #[inline]
    fn handle_packet(&mut self, first_byte: u8, body: &[u8], context: &mut Context<'_>) -> Handled {
        let version = self.device().version;
        let stage = self.device().stage;
        let packet = packet::parse(first_byte, body, version)
            .map_err(|error| self.fail_device(error, context))?;
        if context.log.trace && !matches!(packet, Packet::Auth(..)) {
            trace_packet(&self.user, &packet, context);
        }

        let device = device_of(&mut self.device);
        let user = &mut self.user;
        let handled = match packet {
            Packet::Auth(reason, properties) => {
                return self.handle_auth(reason, properties, context);
            }
            Packet::Disconnect(reason, properties) => {
                return Err(device.disconnect(user, reason, properties, context));
            }
            _ if stage != Stage::Connected => {
                Err(MqttError(Reason::PROTOCOL_ERROR, "AUTH must come first"))
            }
            Packet::Publish(publish) => {
                self.active_at = context.now;
                device.handle_publish(user, publish, context)
            }
            Packet::Ack(ack, id, reason) => device.handle_ack(user, ack, id, reason, context),
            Packet::Subscribe(id, properties, filters) => {
                self.active_at = context.now;
                device.handle_subscribe(user, id, properties, filters, context)
            }
            Packet::Unsubscribe(id, filters) => {
                self.active_at = context.now;
                device.handle_unsubscribe(user, id, filters, context)
            }
            Packet::Ping => {
                send_packet(user, context, |out| out.extend_from_slice(write::PINGRESP));
                Ok(())
            }
        };
        handled.map_err(|error| device.fail(user, error, context))
    }

    /// Closes a connection whose login or permission a reload revoked. Only an MQTT client is sent
    /// `message`.
    pub(super) fn close_revoked(&mut self, message: &'static str) -> CloseReason {
        if let Some(device) = &mut self.device {
            device.rare().error = Some(MqttError(Reason::NOT_AUTHORIZED, message));
        }
        CloseReason::Reconfigured
    }

    /// Handles expired timers.
    pub(super) fn tick_device(&mut self, context: &mut Context<'_>) -> Handled {
        let now = context.now;
        let is_reading = self.intake.is_open();
        let device = self.device();
        if device.keep_alive_deadline() <= now {
            if is_reading {
                return Err(CloseReason::StaleConnection);
            }
            device.received_at = now;
        }

        if device.check_at > now {
            return Ok(());
        }
        device.check_at = MonoTime::NEVER;
        match device.stage {
            Stage::New | Stage::Challenged => Err(CloseReason::AuthenticationTimeout),
            // The login has its own timeout.
            Stage::LoggingIn => Ok(()),
            Stage::Claiming | Stage::Connected => device_of(&mut self.device)
                .check_timeouts(&mut self.user, context)
                .map_err(|error| self.fail_device(error, context)),
        }
    }

    /// Whether this is a device with a filter that `permissions` forbid.
    pub(super) fn has_forbidden_filter(
        &self,
        permissions: &Permissions,
        context: &mut Context<'_>,
    ) -> bool {
        (self.device.as_ref())
            .is_some_and(|device| device.filters.has_forbidden(permissions, context))
    }
}

fn as_sender(user: &ConnectedUser, context: &Context<'_>) -> Sender {
    Sender::new(context.router.lanes.shard(), user.endpoint.id)
}

#[cold]
fn trace_packet(user: &ConnectedUser, packet: &Packet<'_>, context: &mut Context<'_>) {
    let quote = |bytes: &[u8]| format!("{:.200?}", String::from_utf8_lossy(bytes));
    let format_filters = |filters: packet::Filters<'_>| {
        filters
            .take(16)
            .map(|(filter, _)| quote(filter))
            .collect::<Vec<_>>()
            .join(" ")
    };

    let text = match *packet {
        Packet::Publish(publish) => format!(
            "PUBLISH {} QoS={} retain={} size={} pi={}",
            quote(publish.topic),
            publish.qos,
            publish.is_retained,
            publish.payload.len(),
            publish.id
        ),
        Packet::Ack(ack, id, _) => format!("{} pi={id}", format!("{ack:?}").to_uppercase()),
        Packet::Subscribe(id, _, filters) => {
            format!("SUBSCRIBE {} pi={id}", format_filters(filters))
        }
        Packet::Unsubscribe(id, filters) => {
            format!("UNSUBSCRIBE {} pi={id}", format_filters(filters))
        }
        Packet::Ping => "PINGREQ".to_owned(),
        Packet::Disconnect(..) | Packet::Auth(..) => "DISCONNECT".to_owned(),
    };

    context
        .log
        .trace(|| user.endpoint.log_line(&format!("<<- [{text}]")));
}

impl Device {
    /// Whether the next packet must wait for the session store.
    #[inline]
    fn must_wait(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) -> bool {
        let account = user.account();
        if self.pending.is_empty() || self.stage == Stage::Claiming {
            return self.stage == Stage::Claiming;
        }
        let uplink = context.requests.uplinks.get_or_create(account);
        // QoS 0 messages keep flowing while the session store is unavailable.
        let applies_backpressure = |store: &StoreChannel| store.is_open || self.awaited_count > 0;
        self.pending.len() >= MAX_PENDING.into() && uplink.stores.iter().all(applies_backpressure)
            || (uplink.stores.iter())
                .any(|store| store.channel.is_congested() && applies_backpressure(store))
    }

    #[inline]
    fn parse_fixed_header(
        &mut self,
        user: &mut ConnectedUser,
        bytes: &[u8],
    ) -> Result<Option<FixedHeader>, MqttError> {
        let mut max_bytes = user.member.rules.payload_max + PACKET_EXTRA_BYTES;
        if self.stage < Stage::Connected {
            max_bytes = max_bytes.min(MAX_CONNECT_BYTES);
        }

        // `G` starts an HTTP `GET`, and 0x16 a TLS handshake.
        if self.stage == Stage::New && bytes[0] != packet::CONNECT {
            let text = match bytes[0] {
                b'G' => {
                    "MQTT clients over websocket must connect to the Websocket port, not the MQTT \
                     port"
                }
                0x16 => "the client started a TLS handshake, but this port does not use TLS",
                _ => "the first packet should be a CONNECT",
            };
            return Err(MqttError(Reason::PROTOCOL_ERROR, text));
        }

        match packet::head(bytes)? {
            Some(head) if head.end > max_bytes => Err(publish::TOO_LARGE),
            head => Ok(head),
        }
    }

    fn disconnect(
        &mut self,
        user: &mut ConnectedUser,
        reason: Reason,
        properties: Properties<'_>,
        context: &mut Context<'_>,
    ) -> CloseReason {
        if let Some(seconds) = properties.number(properties::SESSION_EXPIRY) {
            if seconds > 0 && self.settings.expiry_seconds == 0 {
                let text = "DISCONNECT cannot set an expiry on a session that had none";
                return self.fail(user, MqttError(Reason::PROTOCOL_ERROR, text), context);
            }
            self.settings.expiry_seconds =
                seconds.min(connect::max_expiry_seconds(mqtt_options(context)));
        }

        // A normal disconnect discards the will.
        if reason == Reason::SUCCESS {
            self.will = None;
        }
        // No failure: the client has sent `DISCONNECT`.
        CloseReason::ClientClosed
    }

    /// Records and logs why the connection must close. `end_device` reports it to the client.
    #[cold]
    fn fail(
        &mut self,
        user: &mut ConnectedUser,
        error: MqttError,
        context: &mut Context<'_>,
    ) -> CloseReason {
        self.rare().error = Some(error);
        let reason = match error.0 {
            Reason::TAKEN_OVER => return CloseReason::DuplicateClientId,
            Reason::TOO_LARGE => CloseReason::MaximumPayloadExceeded,
            Reason::UNAVAILABLE | Reason::BUSY | Reason::QUOTA_EXCEEDED => {
                CloseReason::SessionUnavailable
            }
            _ => CloseReason::ProtocolViolation,
        };

        let uplink = context.requests.uplinks.by_account.get(&user.account());
        let text = match uplink {
            Some(uplink) if error.0 == Reason::UNAVAILABLE && !uplink.last_error.is_empty() => {
                format!("{}: {}", error.1, uplink.last_error)
            }
            _ => error.1.to_owned(),
        };
        user.endpoint.log_rate_limited(&text, context);
        if reason == CloseReason::ProtocolViolation {
            let failure = failures::from_mqtt_fault(&user.endpoint, error.1);
            user.endpoint.record_failure(failure, context);
        }
        reason
    }

    /// Sends the client the reason for closing its connection, and notifies the session store.
    pub(super) fn end_device(
        &mut self,
        user: &mut ConnectedUser,
        close_reason: CloseReason,
        context: &mut Context<'_>,
    ) {
        let error = self.rare.as_ref().and_then(|rare| rare.error);
        if let Some(MqttError(reason, text)) = error {
            self.send_close_reason(user, reason, text, context);
        } else if let Some(reason) = reason_code(close_reason, context.status.is_lame_duck) {
            self.send_close_reason(user, reason, &close_reason.to_string(), context);
        }

        if self.stage >= Stage::Claiming {
            self.leave_store(user, context);
        }
    }

    /// Sends `DISCONNECT` to a connected MQTT 5 client, or `CONNACK` to a client that awaits one.
    fn send_close_reason(
        &self,
        user: &ConnectedUser,
        reason: Reason,
        text: &str,
        context: &mut Context<'_>,
    ) {
        let mut properties = Vec::new();
        if text.len() + 16 <= self.packet_bytes_max as usize {
            let value = Value::Bytes(text.as_bytes());
            properties::put(properties::REASON_STRING, value, &mut properties);
        }

        let has_error = self.rare.as_ref().is_some_and(|rare| rare.error.is_some());
        send_packet(user, context, |out| match self.stage {
            Stage::Connected if self.version == Version::V5 => {
                // This code is not valid in `DISCONNECT`, and clients check that.
                let reason = match reason {
                    Reason::UNAVAILABLE => Reason::BUSY,
                    reason => reason,
                };
                write::with_reason(write::DISCONNECT, reason, &properties, out)
            }
            Stage::Connected => {}
            Stage::New if !has_error => {}
            // Some codes are not valid in `CONNACK`.
            _ => {
                let reason = match reason {
                    Reason::TAKEN_OVER | Reason::SHUTTING_DOWN | Reason::ADMINISTRATIVE_ACTION => {
                        Reason::UNAVAILABLE
                    }
                    Reason::MAXIMUM_CONNECT_TIME => Reason::NOT_AUTHORIZED,
                    reason => reason,
                };
                write::connack(self.version, false, reason, &properties, out);
            }
        });
    }
}

/// The reason code for a close. `None` if the client closed the connection, or is not reading.
fn reason_code(close_reason: CloseReason, is_lame_duck: bool) -> Option<Reason> {
    if close_reason.prevents_sending() {
        return None;
    }
    Some(match close_reason {
        CloseReason::ClientClosed | CloseReason::Reconfigured => return None,
        CloseReason::AuthenticationTimeout
        | CloseReason::AuthenticationFailure(_)
        | CloseReason::ProxyNotTrusted
        | CloseReason::ProxyRequired
        | CloseReason::CredentialsRevoked
        | CloseReason::SigningKeyRemoved => Reason::NOT_AUTHORIZED,
        CloseReason::UserExpired | CloseReason::AccountExpired => Reason::MAXIMUM_CONNECT_TIME,
        CloseReason::MaximumConnectionsExceeded
        | CloseReason::MaximumAccountConnectionsExceeded
        | CloseReason::MaximumSubscriptionsExceeded => Reason::QUOTA_EXCEEDED,
        CloseReason::StaleConnection => Reason::KEEP_ALIVE_TIMEOUT,
        CloseReason::ServerShutdown if is_lame_duck => Reason::USE_ANOTHER_SERVER,
        CloseReason::ServerShutdown => Reason::SHUTTING_DOWN,
        CloseReason::Kicked => Reason::ADMINISTRATIVE_ACTION,
        _ => Reason::UNSPECIFIED,
    })
}
