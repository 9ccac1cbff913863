//! Handles `CONNECT` and `AUTH`, up to `CONNACK`, for a *device* (an MQTT client). *Per
//! connection.*
//!
//! The password doubles as the server's auth token, or as the user JWT in operator mode. With the
//! authentication method [`NKEY_METHOD`], a client signs a nonce, as NATS clients do.

use super::cut_off::{can_be_cut_off, id_entry};
use super::output::send_packet;
use super::publish::{ALIASES_MAX, TOO_LARGE};
use super::retainers::with_retainer;
use super::session_store::NO_ANSWER;
use super::{Device, PENDING_MAX, Stage, agent, device_of, options_of};
use crate::grants::Attempt;
use crate::session::client::Client;
use crate::session::connected_user::ConnectedUser;
use crate::session::role::{Context, Handled};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_configuration::config::mqtt::Mqtt;
use trunkline_configuration::model::Secret;
use trunkline_mqtt::from_of;
use trunkline_mqtt::records::{Content, NEVER, Record, SessionSettings, Will, packed};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::packet::{self, Connect, Publish};
use trunkline_protocols::protocol::mqtt::properties::{self as kind, Properties, Value};
use trunkline_protocols::protocol::mqtt::window::{self, KEPT_ID_MAX, Window};
use trunkline_protocols::protocol::mqtt::{Fault, Reason, Version, topic, write};
use trunkline_routing::auth::Nonce;

/// Space reserved for the headers that the server adds to a message, which count against
/// `max_payload`.
const OWN_HEADER_BYTES: u32 = 128;
/// Space reserved for the headers that the session store adds when it publishes a will.
const WILL_GROWTH_BYTES: usize = 96;
const NKEY_METHOD: &[u8] = b"nats-nkey";
/// Maximum length of a client ID, which appears in log lines, pages and the session store's log.
const CLIENT_ID_BYTES_MAX: usize = 1024;

pub(super) const QOS_2_REJECTED: Fault = Fault(
    Reason::UNSUPPORTED_QOS,
    "QoS=2 is disabled for PUBLISH messages",
);

pub(super) fn expiry_max(options: &Mqtt) -> u32 {
    let seconds = options.max_session_expiry.map(|span| span.as_secs().max(1));
    seconds.and_then(|it| it.try_into().ok()).unwrap_or(NEVER)
}

impl Client {
    pub(super) fn connect_device(&mut self, body: &[u8], context: &mut Context<'_>) -> Handled {
        context.router.charge(price::CONNECT);
        self.active_at = context.now;
        let read = device_of(&mut self.device).read_connect(&mut self.user, body, context);
        // `parsed` is `true` if the client wants to sign a nonce. Otherwise, log in at once.
        if !read
            .map_err(|fault| device_of(&mut self.device).fail(&mut self.user, fault, context))?
        {
            return self.log_in_device(context);
        }
        let endpoint = &self.user.endpoint;
        let mut properties = Vec::new();
        let nonce = context
            .settings
            .directory(endpoint.kind)
            .nonce(endpoint.number);
        let nonce = nonce.as_ref().map_or("", Nonce::as_str).as_bytes();
        kind::put(
            kind::AUTHENTICATION_METHOD,
            Value::Bytes(NKEY_METHOD),
            &mut properties,
        );
        kind::put(
            kind::AUTHENTICATION_DATA,
            Value::Bytes(nonce),
            &mut properties,
        );
        let reason = Reason::CONTINUE_AUTHENTICATION;
        send_packet(&self.user, context, |into| {
            write::with_reason(write::AUTH, reason, &properties, into)
        });
        self.device().stage = Stage::Challenged;
        self.device().rare().signs_nonce = true;
        Ok(())
    }

    /// Handles `AUTH`, which carries the signature of the nonce.
    pub(super) fn authenticate(
        &mut self,
        reason: Reason,
        properties: Properties<'_>,
        context: &mut Context<'_>,
    ) -> Handled {
        let is_awaited = self.device().stage == Stage::Challenged
            && reason == Reason::CONTINUE_AUTHENTICATION
            && properties.bytes(kind::AUTHENTICATION_METHOD) == Some(NKEY_METHOD);
        let Some(signature) = properties
            .bytes(kind::AUTHENTICATION_DATA)
            .filter(|_| is_awaited)
        else {
            return Err(device_of(&mut self.device).fail(
                &mut self.user,
                Fault(Reason::PROTOCOL_ERROR, "this AUTH is not expected"),
                context,
            ));
        };
        self.user.profile.options.signature = Secret::new(&*String::from_utf8_lossy(signature));
        self.log_in_device(context)
    }

    fn log_in_device(&mut self, context: &mut Context<'_>) -> Handled {
        self.device().stage = Stage::LoggingIn;
        self.log_in(context)
    }

    /// Whether this is a device that is logging in, and has yet to claim its session.
    pub(in crate::session::client) fn is_device_logging_in(&self) -> bool {
        self.device
            .as_ref()
            .is_some_and(|it| it.stage == Stage::LoggingIn)
    }

    /// Claims the session of a device that has logged in, that is, asks the session store for
    /// ownership of its client ID. A device with grants may first have to look up which stream
    /// would store its will.
    pub(in crate::session::client) fn admit_device(
        &mut self,
        context: &mut Context<'_>,
    ) -> Handled {
        if lacks_jetstream(&self.user, context) {
            let fault = Fault(
                Reason::UNAVAILABLE,
                "JetStream is not enabled for the account, and MQTT needs it",
            );
            return Err(device_of(&mut self.device).fail(&mut self.user, fault, context));
        }
        let written = self.device().will.take();
        if let Some(will) = written
            .as_deref()
            .and_then(|mut bytes| Will::read(&mut bytes))
        {
            if !has_room_for(&self.user, &will) {
                return Err(device_of(&mut self.device).fail(&mut self.user, TOO_LARGE, context));
            }
            let attempt = Attempt {
                subject: will.content.subject,
                headers: will.content.headers,
                ..Attempt::default()
            };
            if self.user.has_grants() && self.attempt_waits(attempt, context) {
                self.device().will = written;
                return Ok(());
            }
            let mut headers = will.content.headers.to_vec();
            let subject = self.user.admit(will.content.subject, context).ok();
            let subject =
                subject.filter(|it| self.user.admits_envelope(it, b"", &headers, context));
            self.user.stamp(&mut headers);
            if Envelope::read(&headers).is_retained {
                let other_bytes = WILL_GROWTH_BYTES + will.content.payload.len();
                headers =
                    with_retainer(&self.user, &headers, other_bytes, context).unwrap_or(headers);
            }
            let with = |subject| {
                packed(&Will {
                    content: Content {
                        subject,
                        headers: &headers,
                        ..will.content
                    },
                    ..will
                })
            };
            self.device().will = subject.as_deref().map(with);
        }
        let account = self.user.account();
        let is_behind_link = can_be_cut_off(self.user.account(), context);
        let uplink = context.requests.uplinks.touch(account);
        if uplink.is_overloaded() {
            return Err(device_of(&mut self.device).fail(
                &mut self.user,
                Fault(
                    Reason::BUSY,
                    "too much data is queued for the MQTT session store",
                ),
                context,
            ));
        } else if uplink.outage.is_cut_off && !self.device().is_clean() {
            // The store is unreachable. A queued claim would arrive late, and displace any
            // connection that the client has since made elsewhere.
            return Err(device_of(&mut self.device).fail(&mut self.user, NO_ANSWER, context));
        }
        uplink.connections += 1;
        (uplink.outage.by_id).extend(is_behind_link.then(|| id_entry(&self.user)));
        let device = self.device();
        device.stage = Stage::Claiming;
        device.token = agent::draw(context.router);
        device.check_at = Now::NEVER;
        // A server-assigned ID is unique, so this claim cannot fail.
        let is_certain = device.has_assigned_id
            && device.is_clean()
            && !is_behind_link
            && uplink.has_lease(account, context.router);
        if is_certain {
            device.store_id = uplink.lease.store_id;
            device.can_queue = true;
            device.begin_layout(uplink.layout);
            let all = uplink.layout.all();
            device_of(&mut self.device).accept_device(&mut self.user, false, context);
            device_of(&mut self.device).claim_at(&mut self.user, all, false, context);
            return Ok(());
        }
        device_of(&mut self.device).begin_to_wait(&mut self.user, context);
        device_of(&mut self.device)
            .seek_session(&mut self.user, context)
            .map_err(|fault| device_of(&mut self.device).fail(&mut self.user, fault, context))
    }
}

fn take_credentials(
    user: &mut ConnectedUser,
    connect: &Connect<'_>,
    signs: bool,
    context: &mut Context<'_>,
) {
    let password = connect.password;
    let endpoint = &user.endpoint;
    let options = &mut user.profile.options;
    let takes_tokens = context.settings.directory(endpoint.kind).takes_tokens();
    options.verbose = false;
    options.pedantic = false;
    options.name = match connect.client_id {
        "" => context.services.event_id().into(),
        id => id.into(),
    };
    if signs && !takes_tokens {
        options.nkey = connect.user.into();
    } else {
        options.user = connect.user.into();
    }
    // Every JWT starts with `eyJ`, the Base64 of its opening `{"`.
    if takes_tokens && password.starts_with(b"eyJ") {
        options.jwt = Secret::of_bytes(password.to_vec());
    } else if !password.is_empty() {
        options.password = Secret::of_bytes(password.to_vec());
        // Also try the password as a token, unless it equals the user name, which would then be
        // treated as a secret.
        if password != connect.user.as_bytes() {
            options.token = options.password.clone();
        }
    }
    if let Some(introduction) = &endpoint.introduction {
        options.fill_in(&introduction.cookies);
    }
    if !takes_tokens {
        options.jwt = Secret::default();
    }
}

fn has_room_for(user: &ConnectedUser, will: &Will<'_>) -> bool {
    WILL_GROWTH_BYTES + will.content.headers.len() + will.content.payload.len()
        <= user.member.rules.payload_max
}

/// Whether the account needs this server's own JetStream, but does not have it enabled.
fn lacks_jetstream(user: &ConnectedUser, context: &Context<'_>) -> bool {
    let options = &context.settings.options;
    let accounts = &context.settings.accounts;
    let id = user.account();
    !options.has_mqtt_elsewhere(accounts.name(id))
        && accounts
            .get(id)
            .is_some_and(|account| account.jetstream.is_none())
}

impl Device {
    /// Parses and applies `CONNECT`. Returns whether the client wants to sign a nonce.
    fn read_connect(
        &mut self,
        user: &mut ConnectedUser,
        body: &[u8],
        context: &mut Context<'_>,
    ) -> Result<bool, Fault> {
        let version = packet::version(body)?;
        let options = options_of(context);
        self.version = version;
        let connect = packet::connect(body, version)?;
        let properties = connect.properties;
        let wanted_expiry = match version {
            Version::V5 => properties.number(kind::SESSION_EXPIRY).unwrap_or(0),
            Version::V311 if connect.is_clean_start => 0,
            Version::V311 => NEVER,
        };
        let window = properties
            .number(kind::RECEIVE_MAXIMUM)
            .and_then(|it| it.try_into().ok());
        let resend = Some(options.resend_after().as_millis()).filter(|_| version == Version::V311);
        self.receive_max = window.unwrap_or(u16::MAX).min(KEPT_ID_MAX);
        self.terms = SessionSettings {
            expiry_seconds: wanted_expiry.min(expiry_max(options)),
            in_flight_max: self.receive_max.min(options.in_flight_max()),
            resend_millis: resend.map_or(0, |it| it.try_into().unwrap_or(u32::MAX).max(1)),
            queue_bytes_max: options.max_session_bytes,
        };
        if wanted_expiry > self.terms.expiry_seconds {
            self.rare().is_expiry_cut = true;
        }
        self.packet_bytes_max = properties
            .number(kind::MAXIMUM_PACKET_SIZE)
            .unwrap_or(u32::MAX);
        self.keep_alive = connect.keep_alive;
        self.is_bridge = connect.is_bridge;
        self.is_clean_start = connect.is_clean_start;
        self.has_assigned_id = connect.client_id.is_empty();
        if connect.client_id.len() > CLIENT_ID_BYTES_MAX {
            return Err(Fault(
                Reason::INVALID_CLIENT_ID,
                "the client id has more than 1,024 bytes",
            ));
        } else if self.has_assigned_id && version == Version::V311 && !connect.is_clean_start {
            let text = "when client ID is empty, clean session flag must be set to 1";
            return Err(Fault(Reason::INVALID_CLIENT_ID, text));
        }
        let from = if wanted_expiry > 0 {
            from_of(connect.client_id.as_bytes())
        } else {
            0
        };
        self.will = connect
            .will
            .map(|will| read_will(&will, from, options))
            .transpose()?;
        let signs = match (
            properties.bytes(kind::AUTHENTICATION_METHOD),
            properties.bytes(kind::AUTHENTICATION_DATA),
        ) {
            (None, None) => false,
            (Some(NKEY_METHOD), _) => true,
            (None, Some(_)) => {
                return Err(Fault(
                    Reason::PROTOCOL_ERROR,
                    "authentication data need a method",
                ));
            }
            _ => {
                return Err(Fault(
                    Reason::BAD_AUTHENTICATION_METHOD,
                    "the only authentication method is nats-nkey",
                ));
            }
        };
        take_credentials(user, &connect, signs, context);
        Ok(signs)
    }

    /// Adds the sender header to the will after the account has enabled stamping. A will without
    /// space for the header is dropped.
    pub(in crate::session::client) fn stamp_will(&mut self, user: &ConnectedUser) {
        if !matches!(self.stage, Stage::Claiming | Stage::Connected) {
            return;
        }
        let written = self.will.take();
        let will = (written.as_deref()).and_then(|mut bytes| Will::read(&mut bytes));
        if let Some(will) = will.filter(|will| has_room_for(user, will)) {
            let mut headers = will.content.headers.to_vec();
            user.stamp(&mut headers);
            let content = Content {
                headers: &headers,
                ..will.content
            };
            self.will = Some(packed(&Will { content, ..will }));
        }
    }

    /// Sends `CONNACK` and opens the send window, once the device has its session.
    pub(super) fn accept_device(
        &mut self,
        user: &mut ConnectedUser,
        has_session: bool,
        context: &mut Context<'_>,
    ) {
        let slot = user.endpoint.id.slot;
        let payload_max = user.member.rules.payload_max;
        let id = user.profile.options.name.as_bytes();
        let has_session = has_session && !self.is_clean_start;
        self.is_persistent = has_session || self.terms.expiry_seconds > 0;
        (self.stage, self.is_kept) = (Stage::Connected, self.is_persistent);
        let window = Window::new(window::WindowSettings {
            version: self.version,
            in_flight_max: self.terms.in_flight_max,
            packet_bytes_max: self.packet_bytes_max,
            store_id: self.store_id,
            own: if self.is_persistent { from_of(id) } else { 0 },
        });
        context.router.outboxes.open_window(slot, window);
        let mut properties = Vec::new();
        let rare = self.rare.take().unwrap_or_default();
        let payload_max = u32::try_from(payload_max).unwrap_or(u32::MAX);
        for (is_told, kind, value) in [
            (
                true,
                kind::RECEIVE_MAXIMUM,
                Value::Number(PENDING_MAX.into()),
            ),
            (true, kind::TOPIC_ALIAS_MAXIMUM, Value::Number(ALIASES_MAX)),
            (
                true,
                kind::MAXIMUM_PACKET_SIZE,
                Value::Number(payload_max.saturating_sub(OWN_HEADER_BYTES).max(1)),
            ),
            (
                options_of(context).rejects_qos2,
                kind::MAXIMUM_QOS,
                Value::Number(1),
            ),
            (
                self.has_assigned_id,
                kind::ASSIGNED_CLIENT_ID,
                Value::Bytes(id),
            ),
            (
                rare.is_expiry_cut,
                kind::SESSION_EXPIRY,
                Value::Number(self.terms.expiry_seconds),
            ),
            (
                rare.signs_nonce,
                kind::AUTHENTICATION_METHOD,
                Value::Bytes(NKEY_METHOD),
            ),
        ] {
            if is_told && self.version == Version::V5 {
                kind::put(kind, value, &mut properties);
            }
        }
        let version = self.version;
        send_packet(user, context, |into| {
            write::connack(version, has_session, Reason::SUCCESS, &properties, into)
        });
        context.requests.changed.push(user.endpoint.id);
    }
}

fn read_will(will: &Publish<'_>, from: u64, options: &Mqtt) -> Result<Box<[u8]>, Fault> {
    if will.qos == 2 && options.rejects_qos2 {
        return Err(QOS_2_REJECTED);
    }
    let mut subject = Vec::new();
    let mut headers = Vec::new();
    topic::to_subject(will.topic, &mut subject)?;
    let envelope = Envelope {
        qos: will.qos,
        is_retained: will.is_retained,
        from,
        expiry: will.properties.number(kind::MESSAGE_EXPIRY),
        ..Envelope::default()
    };
    envelope.write(will.properties, &mut headers);
    Ok(packed(&Will {
        content: Content {
            subject: &subject,
            headers: &headers,
            payload: will.payload,
        },
        delay_seconds: will.properties.number(kind::WILL_DELAY).unwrap_or(0),
    }))
}
