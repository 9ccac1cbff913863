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
mod output;
mod publish;
mod requests;
mod retainers;
mod session_store;
mod spread;
mod subscribe;
pub(crate) mod uplink;

use super::Client;
use crate::session::close::CloseReason;
use crate::session::connected_user::ConnectedUser;
use crate::session::failures;
use crate::session::role::{Context, Handled};
use filters::FilterSet;
use output::send_packet;
use requests::Pending;
use spread::Spread;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::limits::UNAUTHENTICATED_BYTES_MAX;
use trunkline_configuration::config::mqtt::Mqtt;
use trunkline_mqtt::records::SessionSettings;
use trunkline_protocols::protocol::mqtt::packet::{self, Head, Packet};
use trunkline_protocols::protocol::mqtt::properties::{self, Properties, Value};
use trunkline_protocols::protocol::mqtt::{Fault, Reason, Version, write};
use trunkline_routing::auth::Permissions;
use trunkline_routing::router::Sender;
use uplink::StoreChannel;

/// Timeout for `CONNECT` if no credentials are required. Otherwise the authentication timeout
/// applies.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
const CONNECT_BYTES_MAX: usize = 256 << 10;
/// How much a packet may exceed `max_payload`.
const PACKET_EXTRA_BYTES: usize = 4096;
/// Maximum number of packets awaiting a response. Advertised to MQTT 5 clients as Receive Maximum.
const PENDING_MAX: u16 = 1024;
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
    heard_at: Now,
    /// The keep-alive time in seconds, or 0 for none.
    keep_alive: u16,
    /// When the device next checks its timeouts, and since when it has been waiting for the session
    /// store.
    check_at: Now,
    waits_since: Now,
    is_held: bool,
    /// Another connection has claimed the session. The device closes at its next check.
    is_taken_over: bool,
    is_bridge: bool,
    is_clean_start: bool,
    is_persistent: bool,
    /// Whether the session store tracks the device's subscriptions, because it is persistent or
    /// requested a queue.
    is_kept: bool,
    /// Whether the session store supports queues for clean sessions. Older releases of the store do
    /// not.
    can_queue: bool,
    has_assigned_id: bool,
    packet_bytes_max: u32,
    /// The client's limit on unacknowledged messages.
    receive_max: u16,
    terms: SessionSettings,
    /// A random number that identifies this connection to the session store.
    token: u64,
    /// The generation of the agent's channels to the store in which the session was claimed, or
    /// [`UNCLAIMED`].
    generation: u64,
    /// The wall-clock time at which the device connected to a server that was cut off from the
    /// session store. Otherwise 0. It is reset to 0 once the session store grants the session.
    alone_since: u64,
    /// When to request the retained messages that the device missed during an outage.
    catches_up_at: Now,
    store_id: u64,
    will: Option<Box<[u8]>>,
    filters: FilterSet,
    /// Number of outstanding lookups of retained messages.
    scans: u32,
    pending: VecDeque<Pending>,
    /// Number of entries in `pending` that are [`Pending::is_awaited`].
    awaited: u32,
    rare: Option<Box<Rare>>,
    /// `None` if the account has a single session store.
    spread: Option<Box<Spread>>,
}

/// The fields that few devices need. They are boxed to keep an idle device small.
#[derive(Debug, Default)]
struct Rare {
    /// The identifiers of QoS 2 messages that the client has yet to release.
    accepted: BTreeSet<u16>,
    aliases: Vec<Vec<u8>>,
    /// The reason codes for the next `SUBACK` or `UNSUBACK`.
    codes: Vec<u8>,
    awaits_drain: bool,
    signs_nonce: bool,
    /// Whether the session expiry is shorter than the client requested.
    is_expiry_cut: bool,
    /// Why the connection ends.
    fault: Option<Fault>,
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
    pub(super) fn new(now: Now) -> Box<Device> {
        Box::new(Device {
            stage: Stage::New,
            version: Version::V311,
            buffer: Vec::new(),
            heard_at: now,
            keep_alive: 0,
            check_at: Now::NEVER,
            waits_since: now,
            is_held: false,
            is_taken_over: false,
            is_bridge: false,
            is_clean_start: true,
            is_persistent: false,
            is_kept: false,
            can_queue: false,
            has_assigned_id: false,
            packet_bytes_max: u32::MAX,
            receive_max: 1,
            terms: SessionSettings::default(),
            token: 0,
            generation: UNCLAIMED,
            alone_since: 0,
            catches_up_at: Now::NEVER,
            store_id: 0,
            will: None,
            filters: FilterSet::default(),
            scans: 0,
            pending: VecDeque::new(),
            awaited: 0,
            rare: None,
            spread: None,
        })
    }

    fn check_invariants(&self) {
        let Self {
            stage,
            pending,
            awaited: own_awaited,
            // No invariants for these fields.
            version: _,
            buffer: _,
            heard_at: _,
            keep_alive: _,
            check_at: _,
            waits_since: _,
            is_held: _,
            is_taken_over: _,
            is_bridge: _,
            is_clean_start: _,
            is_persistent: _,
            is_kept: _,
            can_queue: _,
            has_assigned_id: _,
            packet_bytes_max: _,
            receive_max: _,
            terms: _,
            token: _,
            generation: _,
            alone_since: _,
            catches_up_at: _,
            store_id: _,
            will: _,
            filters: _,
            scans: _,
            rare: _,
            spread: _,
        } = self;
        let awaited = pending.iter().filter(|it| it.is_awaited()).count();
        assert_eq!(*own_awaited as usize, awaited);
        assert!(
            *stage >= Stage::Claiming || pending.is_empty(),
            "a device asks nothing of a store before its login"
        );
    }

    fn rare(&mut self) -> &mut Rare {
        self.rare.get_or_insert_default()
    }

    /// Starts the `CONNECT` timeout once the connection is open.
    pub(super) fn begin(&mut self, now: Now, login_deadline: Option<Now>) {
        self.heard_at = now;
        self.check_at = login_deadline.unwrap_or_else(|| now.after(CONNECT_WITHIN));
    }

    pub(super) fn deadline(&self) -> Now {
        self.check_at.min(self.silence_ends_at())
    }

    fn silence_ends_at(&self) -> Now {
        match self.keep_alive {
            // MQTT allows one and a half times the keep-alive time.
            1.. if self.stage == Stage::Connected => self
                .heard_at
                .after(Duration::from_millis(u64::from(self.keep_alive) * 1500)),
            _ => Now::NEVER,
        }
    }
}

fn options_of<'a>(context: &Context<'a>) -> &'a Mqtt {
    let options = context.settings.options.mqtt.as_ref();
    options.expect("a reload does not remove the listener")
}

/// Borrows only the `device` field of a client, so that its user can be borrowed at the same time.
#[inline]
pub(super) fn device_of(field: &mut Option<Box<Device>>) -> &mut Device {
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
            revision: _,
            login: _,
            carry: _,
            intake: _,
            liveness: _,
            active_at: _,
            has_pinged: _,
            tls_offer: _,
            leaf: _,
            throttle: _,
            may_lose: _,
            unacked: _,
            awaits_leader_since: _,
        } = self;
        device.iter().for_each(|it| it.check_invariants());
    }
    #[inline]
    fn device(&mut self) -> &mut Device {
        device_of(&mut self.device)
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
        device.heard_at = context.now;
        if is_checking && device.buffer.len() + bytes.len() > UNAUTHENTICATED_BYTES_MAX {
            return Err(device_of(&mut self.device).fail(
                &mut self.user,
                Fault(
                    Reason::QUOTA_EXCEEDED,
                    "too much data before the password was checked",
                ),
                context,
            ));
        }
        if device.buffer.is_empty() {
            let taken = self.handle_packets(bytes, context)?;
            self.device().buffer.extend_from_slice(&bytes[taken..]);
            self.await_rest(context);
        } else {
            device.buffer.extend_from_slice(bytes);
            self.handle_buffer(context)?;
        }
        Ok(bytes.len())
    }

    /// Resumes after a pause.
    pub(super) fn resume_packets(&mut self, context: &mut Context<'_>) -> Handled {
        let device = self.device();
        device.is_held = false;
        device.heard_at = context.now;
        self.handle_buffer(context)?;
        let is_held = self.device().is_held;
        self.intake
            .hung_up()
            .filter(|_| !is_held)
            .map_or(Ok(()), Err)
    }

    fn handle_buffer(&mut self, context: &mut Context<'_>) -> Handled {
        let mut buffer = std::mem::take(&mut self.device().buffer);
        let taken = self.handle_packets(&buffer, context)?;
        match taken {
            0 => {}
            _ => buffer = buffer[taken..].to_vec(),
        }
        self.device().buffer = buffer;
        self.await_rest(context);
        Ok(())
    }

    /// Arranges for the buffered input to be handled later, and applies backpressure until then.
    fn await_rest(&mut self, context: &mut Context<'_>) {
        if self.device().buffer.is_empty() || !self.intake.is_open() {
            return;
        }
        if device_of(&mut self.device).must_wait(&mut self.user, context) {
            self.device().is_held = true;
            let own = as_sender(&self.user, context);
            let uplink = context.requests.uplinks.of(self.user.account());
            uplink.hold(own, context.router);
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
        let mut taken = 0;
        self.user.expire_passes(context);
        while taken < bytes.len()
            && self.intake.is_open()
            && !device_of(&mut self.device).must_wait(&mut self.user, context)
        {
            let rest = &bytes[taken..];
            let head = device_of(&mut self.device)
                .check_head(&mut self.user, rest)
                .map_err(|fault| {
                    device_of(&mut self.device).fail(&mut self.user, fault, context)
                })?;
            let Some((head, body)) = head.and_then(|it| Some((it, rest.get(it.body_at..it.end)?)))
            else {
                break;
            };
            if self.user.has_grants() && self.packet_waits(head.first, body, context) {
                break;
            }
            let is_limited = self.throttle.is_some() && head.first >> 4 == PUBLISH_TYPE;
            if is_limited && !self.admit_one(body.len(), context) {
                break;
            }
            context
                .router
                .charge(2 * price::OPERATION + body.len() / price::COPIED);
            match self.device().stage {
                Stage::New => self.connect_device(body, context)?,
                _ => self.handle_packet(head.first, body, context)?,
            }
            taken += head.end;
            if context.router.is_spent() {
                break;
            }
        }
        Ok(taken)
    }

    #[inline]
    fn handle_packet(&mut self, first: u8, body: &[u8], context: &mut Context<'_>) -> Handled {
        let version = self.device().version;
        let stage = self.device().stage;
        let packet = packet::parse(first, body, version)
            .map_err(|it| device_of(&mut self.device).fail(&mut self.user, it, context))?;
        if context.log.trace && !matches!(packet, Packet::Auth(..)) {
            trace_packet(&self.user, &packet, context);
        }
        let device = device_of(&mut self.device);
        let user = &mut self.user;
        let handled = match packet {
            Packet::Auth(reason, properties) => {
                return self.authenticate(reason, properties, context);
            }
            Packet::Disconnect(reason, properties) => {
                return Err(device.disconnect(user, reason, properties, context));
            }
            _ if stage != Stage::Connected => {
                Err(Fault(Reason::PROTOCOL_ERROR, "AUTH must come first"))
            }
            Packet::Publish(publish) => {
                self.active_at = context.now;
                device.publish_packet(user, publish, context)
            }
            Packet::Ack(ack, id, reason) => device.acknowledge(user, ack, id, reason, context),
            Packet::Subscribe(id, properties, filters) => {
                self.active_at = context.now;
                device.subscribe_all(user, id, properties, filters, context)
            }
            Packet::Unsubscribe(id, filters) => {
                self.active_at = context.now;
                device.unsubscribe_all(user, id, filters, context)
            }
            Packet::Ping => {
                send_packet(user, context, |into| {
                    into.extend_from_slice(write::PINGRESP)
                });
                Ok(())
            }
        };
        handled.map_err(|fault| device.fail(user, fault, context))
    }

    /// Closes a connection whose login or permission a reload revoked. Only an MQTT client is sent
    /// `message`.
    pub(super) fn dismiss(&mut self, why: &'static str) -> CloseReason {
        if let Some(device) = &mut self.device {
            device.rare().fault = Some(Fault(Reason::NOT_AUTHORIZED, why));
        }
        CloseReason::Reconfigured
    }

    /// Handles expired timers.
    pub(super) fn tick_device(&mut self, context: &mut Context<'_>) -> Handled {
        let now = context.now;
        let is_read = self.intake.is_open();
        let device = self.device();
        if device.silence_ends_at() <= now {
            if is_read {
                return Err(CloseReason::StaleConnection);
            }
            device.heard_at = now;
        }
        if device.check_at > now {
            return Ok(());
        }
        device.check_at = Now::NEVER;
        match device.stage {
            Stage::New | Stage::Challenged => Err(CloseReason::AuthenticationTimeout),
            // The login has its own timeout.
            Stage::LoggingIn => Ok(()),
            Stage::Claiming | Stage::Connected => device_of(&mut self.device)
                .check_waits(&mut self.user, context)
                .map_err(|fault| device_of(&mut self.device).fail(&mut self.user, fault, context)),
        }
    }

    /// Whether this is a device with a filter that `permissions` forbid.
    pub(super) fn loses_filter(
        &self,
        permissions: &Permissions,
        context: &mut Context<'_>,
    ) -> bool {
        (self.device.as_ref()).is_some_and(|it| it.filters.has_forbidden(permissions, context))
    }
}

fn as_sender(user: &ConnectedUser, context: &Context<'_>) -> Sender {
    Sender::new(context.router.lanes.shard(), user.endpoint.id)
}

#[cold]
fn trace_packet(user: &ConnectedUser, packet: &Packet<'_>, context: &mut Context<'_>) {
    let shown = |bytes: &[u8]| format!("{:.200?}", String::from_utf8_lossy(bytes));
    let all = |filters: packet::Filters<'_>| {
        filters
            .take(16)
            .map(|it| shown(it.0))
            .collect::<Vec<_>>()
            .join(" ")
    };
    let text = match *packet {
        Packet::Publish(it) => format!(
            "PUBLISH {} QoS={} retain={} size={} pi={}",
            shown(it.topic),
            it.qos,
            it.is_retained,
            it.payload.len(),
            it.id
        ),
        Packet::Ack(ack, id, _) => format!("{} pi={id}", format!("{ack:?}").to_uppercase()),
        Packet::Subscribe(id, _, filters) => format!("SUBSCRIBE {} pi={id}", all(filters)),
        Packet::Unsubscribe(id, filters) => format!("UNSUBSCRIBE {} pi={id}", all(filters)),
        Packet::Ping => "PINGREQ".to_owned(),
        Packet::Disconnect(..) | Packet::Auth(..) => "DISCONNECT".to_owned(),
    };
    context
        .log
        .trace(|| user.endpoint.line(&format!("<<- [{text}]")));
}

impl Device {
    /// Whether the next packet must wait for the session store.
    #[inline]
    fn must_wait(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) -> bool {
        let account = user.account();
        if self.pending.is_empty() || self.stage == Stage::Claiming {
            return self.stage == Stage::Claiming;
        }
        let uplink = context.requests.uplinks.of(account);
        // QoS 0 messages keep flowing while the session store is unavailable.
        let counts = |store: &StoreChannel| store.is_open || self.awaited > 0;
        self.pending.len() >= PENDING_MAX.into() && uplink.stores.iter().all(counts)
            || (uplink.stores.iter()).any(|store| store.channel.is_congested() && counts(store))
    }

    #[inline]
    fn check_head(
        &mut self,
        user: &mut ConnectedUser,
        bytes: &[u8],
    ) -> Result<Option<Head>, Fault> {
        let mut bytes_max = user.member.rules.payload_max + PACKET_EXTRA_BYTES;
        if self.stage < Stage::Connected {
            bytes_max = bytes_max.min(CONNECT_BYTES_MAX);
        }
        // `G` starts an HTTP `GET`, and 0x16 a TLS handshake.
        let why = match bytes[0] {
            _ if self.stage != Stage::New => "",
            packet::CONNECT => "",
            b'G' => {
                "MQTT clients over websocket must connect to the Websocket port, not the MQTT port"
            }
            0x16 => "the client started a TLS handshake, but this port does not use TLS",
            _ => "the first packet should be a CONNECT",
        };
        if !why.is_empty() {
            return Err(Fault(Reason::PROTOCOL_ERROR, why));
        }
        match packet::head(bytes)? {
            Some(head) if head.end > bytes_max => Err(publish::TOO_LARGE),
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
            if seconds > 0 && self.terms.expiry_seconds == 0 {
                let text = "DISCONNECT cannot set an expiry on a session that had none";
                return self.fail(user, Fault(Reason::PROTOCOL_ERROR, text), context);
            }
            self.terms.expiry_seconds = seconds.min(connect::expiry_max(options_of(context)));
        }
        // A normal disconnect discards the will.
        self.will.take_if(|_| reason == Reason::SUCCESS);
        // No failure: the client has sent `DISCONNECT`.
        CloseReason::ClientClosed
    }

    /// Records and logs why the connection must close. `end_device` reports it to the client.
    #[cold]
    fn fail(
        &mut self,
        user: &mut ConnectedUser,
        fault: Fault,
        context: &mut Context<'_>,
    ) -> CloseReason {
        self.rare().fault = Some(fault);
        let reason = match fault.0 {
            Reason::TAKEN_OVER => return CloseReason::DuplicateClientId,
            Reason::TOO_LARGE => CloseReason::MaximumPayloadExceeded,
            Reason::UNAVAILABLE | Reason::BUSY | Reason::QUOTA_EXCEEDED => {
                CloseReason::SessionUnavailable
            }
            _ => CloseReason::ProtocolViolation,
        };
        let uplink = context.requests.uplinks.by_account.get(&user.account());
        let text =
            match uplink.filter(|it| fault.0 == Reason::UNAVAILABLE && !it.trouble.is_empty()) {
                Some(uplink) => format!("{}: {}", fault.1, uplink.trouble),
                None => fault.1.to_owned(),
            };
        user.endpoint.log_seldom(&text, context);
        if reason == CloseReason::ProtocolViolation {
            let failure = failures::of_mqtt_fault(&user.endpoint, fault.1);
            user.endpoint.count(failure, context);
        }
        reason
    }

    /// Sends the client the reason for closing its connection, and notifies the session store.
    pub(super) fn end_device(
        &mut self,
        user: &mut ConnectedUser,
        why: CloseReason,
        context: &mut Context<'_>,
    ) {
        let fault = self.rare.as_ref().and_then(|rare| rare.fault);
        let Device {
            stage,
            version,
            packet_bytes_max,
            ..
        } = *self;
        if let Some(reason) = fault
            .map(|it| it.0)
            .or_else(|| code_of(why, context.status.is_lame_duck))
        {
            let text = fault.map_or_else(|| why.to_string(), |it| it.1.to_owned());
            let mut properties = Vec::new();
            if text.len() + 16 <= packet_bytes_max as usize {
                properties::put(
                    properties::REASON_STRING,
                    Value::Bytes(text.as_bytes()),
                    &mut properties,
                );
            }
            send_packet(user, context, |into| match stage {
                Stage::Connected if version == Version::V5 => {
                    // This code is not valid in `DISCONNECT`, and clients check that.
                    let reason = match reason {
                        Reason::UNAVAILABLE => Reason::BUSY,
                        reason => reason,
                    };
                    write::with_reason(write::DISCONNECT, reason, &properties, into)
                }
                Stage::Connected => {}
                Stage::New if fault.is_none() => {}
                // Some codes are not valid in `CONNACK`.
                _ => {
                    let reason = match reason {
                        Reason::TAKEN_OVER
                        | Reason::SHUTTING_DOWN
                        | Reason::ADMINISTRATIVE_ACTION => Reason::UNAVAILABLE,
                        Reason::MAXIMUM_CONNECT_TIME => Reason::NOT_AUTHORIZED,
                        reason => reason,
                    };
                    write::connack(version, false, reason, &properties, into);
                }
            });
        }
        if stage >= Stage::Claiming {
            self.leave_store(user, context);
        }
    }
}

/// The reason code for a close. `None` if the client closed the connection, or is not reading.
fn code_of(why: CloseReason, is_lame_duck: bool) -> Option<Reason> {
    Some(match why {
        CloseReason::ClientClosed | CloseReason::Reconfigured => return None,
        _ if why.prevents_sending() => return None,
        CloseReason::AuthenticationTimeout
        | CloseReason::AuthenticationFailure(_)
        | CloseReason::ProxyNotTrusted
        | CloseReason::ProxyRequired
        | CloseReason::CredentialsRevoked
        | CloseReason::SignerGone => Reason::NOT_AUTHORIZED,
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
