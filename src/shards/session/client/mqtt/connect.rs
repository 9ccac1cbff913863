//! Handles `CONNECT` and `AUTH`, up to `CONNACK`, for a *device* (an MQTT client). *Per
//! connection.*
//!
//! The password doubles as the server's auth token, or as the user JWT in operator mode. With the
//! authentication method [`NKEY_METHOD`], a client signs a nonce, as NATS clients do.
//!
//! The server sends the nonce in an `AUTH` packet, and the client responds with its signature in
//! base64url, so its JWT need not be a bearer token. Without an operator, the client sends its
//! public nkey as the user name.

use super::cut_off::{can_be_cut_off, id_entry};
use super::output::send_packet;
use super::publish::{MAX_TOPIC_ALIASES, TOO_LARGE};
use super::retainers::with_publisher_header;
use super::session_store::STORE_TIMEOUT;
use super::{Device, MAX_PENDING, Stage, agent, device_of, mqtt_options};
use crate::grants::PublishAttempt;
use crate::session::client::Client;
use crate::session::connected_user::ConnectedUser;
use crate::session::role::{Context, Handled};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::mqtt::Mqtt;
use trunkline_configuration::model::Secret;
use trunkline_mqtt::client_id_hash;
use trunkline_mqtt::records::{Content, NEVER, Record, SessionSettings, Will, to_bytes};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::packet::{self, Connect, Publish};
use trunkline_protocols::protocol::mqtt::properties::{self as kind, Properties, Value};
use trunkline_protocols::protocol::mqtt::window::{self, STORED_ID_MAX, Window};
use trunkline_protocols::protocol::mqtt::{MqttError, Reason, Version, topic, write};
use trunkline_routing::auth::Nonce;

/// Space reserved for the headers that the server adds to a message, which count against
/// `max_payload`.
const SERVER_HEADER_BYTES: u32 = 128;
/// Space reserved for the headers that the session store adds when it publishes a will.
const WILL_HEADER_BYTES: usize = 96;
const NKEY_METHOD: &[u8] = b"nats-nkey";
/// Maximum length of a client ID, which appears in log lines, pages and the session store's log.
const MAX_CLIENT_ID_BYTES: usize = 1024;

pub(super) const QOS_2_REJECTED: MqttError = MqttError(
    Reason::UNSUPPORTED_QOS,
    "QoS=2 is disabled for PUBLISH messages",
);

pub(super) fn max_expiry_seconds(options: &Mqtt) -> u32 {
    let seconds = options.max_session_expiry.map(|span| span.as_secs().max(1));
    seconds
        .and_then(|seconds| seconds.try_into().ok())
        .unwrap_or(NEVER)
}

impl Client {
    pub(super) fn handle_mqtt_connect(
        &mut self,
        body: &[u8],
        context: &mut Context<'_>,
    ) -> Handled {
        context.router.charge(cost::CONNECT);
        self.active_at = context.now;
        let signs_nonce = device_of(&mut self.device)
            .read_connect(&mut self.user, body, context)
            .map_err(|error| self.fail_device(error, context))?;
        if !signs_nonce {
            return self.log_in_device(context);
        }

        // Send the nonce in an `AUTH` packet.
        let endpoint = &self.user.endpoint;
        let directory = context.settings.directory(endpoint.kind);
        let nonce = directory.nonce(endpoint.number);
        let nonce = Value::Bytes(nonce.as_ref().map_or("", Nonce::as_str).as_bytes());
        let method = Value::Bytes(NKEY_METHOD);
        let mut properties = Vec::new();
        kind::put(kind::AUTHENTICATION_METHOD, method, &mut properties);
        kind::put(kind::AUTHENTICATION_DATA, nonce, &mut properties);
        let reason = Reason::CONTINUE_AUTHENTICATION;
        send_packet(&self.user, context, |out| {
            write::with_reason(write::AUTH, reason, &properties, out)
        });

        self.device().stage = Stage::Challenged;
        self.device().rare().signs_nonce = true;
        Ok(())
    }

    /// Handles `AUTH`, which carries the signature of the nonce.
    pub(super) fn handle_auth(
        &mut self,
        reason: Reason,
        properties: Properties<'_>,
        context: &mut Context<'_>,
    ) -> Handled {
        let is_expected = self.device().stage == Stage::Challenged
            && reason == Reason::CONTINUE_AUTHENTICATION
            && properties.bytes(kind::AUTHENTICATION_METHOD) == Some(NKEY_METHOD);
        if is_expected && let Some(signature) = properties.bytes(kind::AUTHENTICATION_DATA) {
            self.user.profile.options.signature = Secret::new(&*String::from_utf8_lossy(signature));
            return self.log_in_device(context);
        }

        let error = MqttError(Reason::PROTOCOL_ERROR, "this AUTH is not expected");
        Err(self.fail_device(error, context))
    }

    fn log_in_device(&mut self, context: &mut Context<'_>) -> Handled {
        self.device().stage = Stage::LoggingIn;
        self.log_in(context)
    }

    /// Whether this is a device that is logging in, and has yet to claim its session.
    pub(in crate::session::client) fn is_device_logging_in(&self) -> bool {
        self.device
            .as_ref()
            .is_some_and(|device| device.stage == Stage::LoggingIn)
    }

    /// Claims the session of a device that has logged in, that is, asks the session store for
    /// ownership of its client ID. A device with grants may first have to look up which stream
    /// would store its will.
    pub(in crate::session::client) fn admit_device(
        &mut self,
        context: &mut Context<'_>,
    ) -> Handled {
        if lacks_jetstream(&self.user, context) {
            let error = MqttError(
                Reason::UNAVAILABLE,
                "JetStream is not enabled for the account, and MQTT needs it",
            );
            return Err(self.fail_device(error, context));
        }

        let encoded_will = self.device().will.take();
        if let Some(will) = decode_will(encoded_will.as_deref()) {
            if !will_fits(&self.user, &will) {
                return Err(self.fail_device(TOO_LARGE, context));
            }
            let attempt = PublishAttempt {
                subject: will.content.subject,
                headers: will.content.headers,
                ..PublishAttempt::default()
            };
            if self.user.has_grants() && self.publish_must_wait(attempt, context) {
                self.device().will = encoded_will;
                return Ok(());
            }
            self.device().will = authorize_will(&mut self.user, will, context);
        }

        device_of(&mut self.device)
            .start_session(&mut self.user, context)
            .map_err(|error| self.fail_device(error, context))
    }
}

pub(super) fn decode_will(encoded: Option<&[u8]>) -> Option<Will<'_>> {
    Will::read(&mut encoded?)
}

/// Encodes a will with its mapped subject and the server's headers. Returns `None` if the user may
/// not publish it.
fn authorize_will(
    user: &mut ConnectedUser,
    will: Will<'_>,
    context: &mut Context<'_>,
) -> Option<Box<[u8]>> {
    let subject = user.map_and_authorize(will.content.subject, context).ok()?;
    if !user.allows_envelope(&subject, b"", will.content.headers, context) {
        return None;
    }

    let mut headers = will.content.headers.to_vec();
    user.stamp(&mut headers);
    if Envelope::read(&headers).is_retained {
        let other_bytes = WILL_HEADER_BYTES + will.content.payload.len();
        headers = with_publisher_header(user, &headers, other_bytes, context).unwrap_or(headers);
    }

    let content = Content {
        subject: &subject,
        headers: &headers,
        ..will.content
    };
    Some(to_bytes(&Will { content, ..will }))
}

fn set_credentials(
    user: &mut ConnectedUser,
    connect: &Connect<'_>,
    signs_nonce: bool,
    context: &mut Context<'_>,
) {
    let password = connect.password;
    let endpoint = &user.endpoint;
    let options = &mut user.profile.options;
    let accepts_jwts = context.settings.directory(endpoint.kind).accepts_jwts();
    options.verbose = false;
    options.pedantic = false;
    options.name = match connect.client_id {
        "" => context.services.event_id().into(),
        id => id.into(),
    };

    if signs_nonce && !accepts_jwts {
        options.nkey = connect.user.into();
    } else {
        options.user = connect.user.into();
    }

    // Every JWT starts with `eyJ`, the Base64 of its opening `{"`.
    if accepts_jwts && password.starts_with(b"eyJ") {
        options.jwt = Secret::from_bytes(password.to_vec());
    } else if !password.is_empty() {
        options.password = Secret::from_bytes(password.to_vec());
        // Also try the password as a token, unless it equals the user name, which would then be
        // treated as a secret.
        if password != connect.user.as_bytes() {
            options.token = options.password.clone();
        }
    }

    if let Some(upgrade_request) = &endpoint.upgrade_request {
        options.apply_cookies(&upgrade_request.cookies);
    }
    if !accepts_jwts {
        options.jwt = Secret::default();
    }
}

fn will_fits(user: &ConnectedUser, will: &Will<'_>) -> bool {
    WILL_HEADER_BYTES + will.content.headers.len() + will.content.payload.len()
        <= user.member.rules.payload_max
}

/// Whether the account needs this server's own JetStream, but does not have it enabled.
fn lacks_jetstream(user: &ConnectedUser, context: &Context<'_>) -> bool {
    let options = &context.settings.options;
    let accounts = &context.settings.accounts;
    let id = user.account();
    !options.has_remote_mqtt_store(accounts.name(id))
        && accounts
            .get(id)
            .is_some_and(|account| account.jetstream.is_none())
}

impl Device {
    /// Joins the account's uplink, and claims the session.
    fn start_session(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let account = user.account();
        let is_store_remote = can_be_cut_off(account, context);
        let uplink = context.requests.uplinks.schedule(account);
        if uplink.is_overloaded() {
            let text = "too much data is queued for the MQTT session store";
            return Err(MqttError(Reason::BUSY, text));
        }
        if uplink.outage.is_cut_off && !self.is_clean() {
            // The store is unreachable. A queued claim would arrive late, and displace any
            // connection that the client has since made elsewhere.
            return Err(STORE_TIMEOUT);
        }

        uplink.connection_count += 1;
        if is_store_remote {
            uplink.outage.connections_by_id.insert(id_entry(user));
        }
        self.stage = Stage::Claiming;
        self.token = agent::random_id(context.router);
        self.check_at = MonoTime::NEVER;

        // A server-assigned ID is unique, so this claim cannot fail.
        let cannot_fail = self.has_assigned_id
            && self.is_clean()
            && !is_store_remote
            && uplink.has_lease(account, context.router);
        if cannot_fail {
            self.store_id = uplink.lease.store_id;
            self.can_queue = true;
            self.switch_layout(uplink.layout);
            let all_stores = uplink.layout.all_stores();
            self.accept_device(user, false, context);
            self.send_claim(user, all_stores, false, context);
            return Ok(());
        }

        self.start_store_timeout(user, context);
        self.acquire_session(user, context)
    }

    /// Parses and applies `CONNECT`. Returns whether the client wants to sign a nonce.
    fn read_connect(
        &mut self,
        user: &mut ConnectedUser,
        body: &[u8],
        context: &mut Context<'_>,
    ) -> Result<bool, MqttError> {
        let version = packet::version(body)?;
        let options = mqtt_options(context);
        self.version = version;
        let connect = packet::connect(body, version)?;
        let properties = connect.properties;

        let requested_expiry = match version {
            Version::V5 => properties.number(kind::SESSION_EXPIRY).unwrap_or(0),
            Version::V311 if connect.is_clean_start => 0,
            Version::V311 => NEVER,
        };
        let client_receive_max = properties
            .number(kind::RECEIVE_MAXIMUM)
            .and_then(|max| max.try_into().ok());
        let resend_millis =
            (version == Version::V311).then(|| options.resend_interval().as_millis());
        self.receive_max = client_receive_max.unwrap_or(u16::MAX).min(STORED_ID_MAX);
        self.settings = SessionSettings {
            expiry_seconds: requested_expiry.min(max_expiry_seconds(options)),
            in_flight_max: self.receive_max.min(options.in_flight_max()),
            resend_millis: resend_millis
                .map_or(0, |millis| millis.try_into().unwrap_or(u32::MAX).max(1)),
            queue_bytes_max: options.max_session_bytes,
        };
        if requested_expiry > self.settings.expiry_seconds {
            self.rare().is_expiry_capped = true;
        }

        self.packet_bytes_max = properties
            .number(kind::MAXIMUM_PACKET_SIZE)
            .unwrap_or(u32::MAX);
        self.keep_alive = connect.keep_alive;
        self.is_bridge = connect.is_bridge;
        self.is_clean_start = connect.is_clean_start;
        self.has_assigned_id = connect.client_id.is_empty();

        if connect.client_id.len() > MAX_CLIENT_ID_BYTES {
            let text = "the client id has more than 1,024 bytes";
            return Err(MqttError(Reason::INVALID_CLIENT_ID, text));
        }
        if self.has_assigned_id && version == Version::V311 && !connect.is_clean_start {
            let text = "when client ID is empty, clean session flag must be set to 1";
            return Err(MqttError(Reason::INVALID_CLIENT_ID, text));
        }

        let publisher_hash = if requested_expiry > 0 {
            client_id_hash(connect.client_id.as_bytes())
        } else {
            0
        };
        self.will = connect
            .will
            .map(|will| read_will(&will, publisher_hash, options))
            .transpose()?;

        let method = properties.bytes(kind::AUTHENTICATION_METHOD);
        let signs_nonce = match (method, properties.bytes(kind::AUTHENTICATION_DATA)) {
            (None, None) => false,
            (Some(NKEY_METHOD), _) => true,
            (None, Some(_)) => {
                let text = "authentication data need a method";
                return Err(MqttError(Reason::PROTOCOL_ERROR, text));
            }
            _ => {
                let text = "the only authentication method is nats-nkey";
                return Err(MqttError(Reason::BAD_AUTHENTICATION_METHOD, text));
            }
        };
        set_credentials(user, &connect, signs_nonce, context);
        Ok(signs_nonce)
    }

    /// Adds the sender header to the will after the account has enabled stamping. A will without
    /// space for the header is dropped.
    pub(in crate::session::client) fn stamp_will(&mut self, user: &ConnectedUser) {
        if !matches!(self.stage, Stage::Claiming | Stage::Connected) {
            return;
        }
        let encoded_will = self.will.take();
        if let Some(will) = decode_will(encoded_will.as_deref())
            && will_fits(user, &will)
        {
            let mut headers = will.content.headers.to_vec();
            user.stamp(&mut headers);
            let content = Content {
                headers: &headers,
                ..will.content
            };
            self.will = Some(to_bytes(&Will { content, ..will }));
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
        self.is_persistent = has_session || self.settings.expiry_seconds > 0;
        self.is_tracked = self.is_persistent;
        self.stage = Stage::Connected;

        let window = Window::new(window::WindowSettings {
            version: self.version,
            in_flight_max: self.settings.in_flight_max,
            packet_bytes_max: self.packet_bytes_max,
            store_id: self.store_id,
            publisher_hash: if self.is_persistent {
                client_id_hash(id)
            } else {
                0
            },
        });
        context.router.outboxes.open_window(slot, window);

        let mut properties = Vec::new();
        let rare = self.rare.take().unwrap_or_default();
        if self.version == Version::V5 {
            let payload_max = u32::try_from(payload_max).unwrap_or(u32::MAX);
            let packet_max = payload_max.saturating_sub(SERVER_HEADER_BYTES).max(1);
            let mut put = |kind, value| kind::put(kind, value, &mut properties);
            put(kind::RECEIVE_MAXIMUM, Value::Number(MAX_PENDING.into()));
            put(kind::TOPIC_ALIAS_MAXIMUM, Value::Number(MAX_TOPIC_ALIASES));
            put(kind::MAXIMUM_PACKET_SIZE, Value::Number(packet_max));
            if mqtt_options(context).rejects_qos2 {
                put(kind::MAXIMUM_QOS, Value::Number(1));
            }
            if self.has_assigned_id {
                put(kind::ASSIGNED_CLIENT_ID, Value::Bytes(id));
            }
            if rare.is_expiry_capped {
                put(
                    kind::SESSION_EXPIRY,
                    Value::Number(self.settings.expiry_seconds),
                );
            }
            if rare.signs_nonce {
                put(kind::AUTHENTICATION_METHOD, Value::Bytes(NKEY_METHOD));
            }
        }

        let version = self.version;
        send_packet(user, context, |out| {
            write::connack(version, has_session, Reason::SUCCESS, &properties, out)
        });
        context.requests.changed.push(user.endpoint.id);
    }
}

fn read_will(
    will: &Publish<'_>,
    publisher_hash: u64,
    options: &Mqtt,
) -> Result<Box<[u8]>, MqttError> {
    if will.qos == 2 && options.rejects_qos2 {
        return Err(QOS_2_REJECTED);
    }

    let mut subject = Vec::new();
    let mut headers = Vec::new();
    topic::to_subject(will.topic, &mut subject)?;
    let envelope = Envelope {
        qos: will.qos,
        is_retained: will.is_retained,
        publisher_hash,
        expiry: will.properties.number(kind::MESSAGE_EXPIRY),
        ..Envelope::default()
    };
    envelope.write(will.properties, &mut headers);

    Ok(to_bytes(&Will {
        content: Content {
            subject: &subject,
            headers: &headers,
            payload: will.payload,
        },
        delay_seconds: will.properties.number(kind::WILL_DELAY).unwrap_or(0),
    }))
}
