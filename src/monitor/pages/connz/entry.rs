//! One connection as shown by `/connz`.
//!
//! nats-server's proxy fields are absent, as they are there for connections without a proxy. The
//! text of an auth token is never shown.

use crate::context::MonitorContext;
use crate::go_json::{Time, rtt, text, uptime};
use crate::pages::subsz::SubscriptionDetail;
use crate::query::Subscriptions;
use serde::Serialize;
use std::ops::Not;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::json::is_default;
use trunkline_protocols::wire::tls::peer::{PeerCertificate, hex};
use trunkline_shards::session::record::{ClosedConnection, ConnectionRecord, SubscriptionRecord};

/// Which optional details to include.
#[derive(Clone, Copy, Debug)]
pub(super) struct IncludedDetails {
    pub(super) auth: bool,
    pub(super) subscriptions: Subscriptions,
}

#[derive(Debug, Serialize)]
pub(super) struct ConnectionEntry<'a> {
    pub(super) cid: u64,
    kind: &'static str,
    #[serde(rename = "type", skip_serializing_if = "str::is_empty")]
    protocol: &'static str,
    ip: String,
    port: u16,
    start: Time,
    last_activity: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop: Option<Time>,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    rtt: String,
    uptime: String,
    idle: String,
    pending_bytes: usize,
    /// Only the console shows this field and the next.
    #[serde(skip)]
    pub(super) send_queue_bytes: u32,
    #[serde(skip)]
    pub(super) unanswered_pings: u32,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    stalls: u64,
    /// A Trunkline extension.
    #[serde(skip_serializing_if = "is_default")]
    dropped_msgs: u64,
    subscriptions: usize,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    lang: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    version: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    tls_version: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    tls_cipher_suite: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tls_peer_certs: Vec<PeerCert>,
    #[serde(skip_serializing_if = "Not::not")]
    tls_first: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    authorized_user: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    account: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list_detail: Vec<SubscriptionDetail<'a>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    jwt: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    issuer_key: Box<str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    name_tag: Box<str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mqtt_client: Option<Box<str>>,
}

impl<'a> ConnectionEntry<'a> {
    pub(super) fn open(
        context: &'a MonitorContext,
        details: IncludedDetails,
        record: &ConnectionRecord,
        subscriptions: &[SubscriptionRecord],
        now: MonoTime,
    ) -> ConnectionEntry<'a> {
        let mut entry = ConnectionEntry::new(context, details, record, now);
        match details.subscriptions {
            Subscriptions::None => {}
            Subscriptions::Subjects => entry.subscriptions_list = subjects(subscriptions),
            Subscriptions::Detail => {
                entry.subscriptions_list_detail = subscriptions
                    .iter()
                    .map(SubscriptionDetail::without_account)
                    .collect();
            }
        }
        entry
    }

    pub(super) fn closed(
        context: &'a MonitorContext,
        details: IncludedDetails,
        closed: &ClosedConnection,
    ) -> ConnectionEntry<'a> {
        let mut entry = ConnectionEntry::new(context, details, &closed.record, closed.stopped_at);
        entry.stop = Some(Time(context.time_of_day(closed.stopped_at)));
        entry.reason = closed.reason.to_string();

        // nats-server shows the issuer of a closed connection even without the `auth` parameter.
        entry.issuer_key = issuer_key(context, &closed.record);
        if let Some((user, _)) = &closed.record.token_user {
            // For a closed connection, `name_tag` is the user's name, even without `auth`.
            entry.name_tag.clone_from(&user.name);
            entry.tags.clone_from(&user.tags);
        }
        if closed.record.account == AccountId::GLOBAL {
            // nats-server does not keep the name of `$G` for closed connections.
            entry.name_tag = "".into();
        }

        let subscriptions = &closed.subscriptions;
        match details.subscriptions {
            Subscriptions::None => {}
            Subscriptions::Subjects => entry.subscriptions_list = subjects(subscriptions),
            Subscriptions::Detail => {
                let rows = subscriptions
                    .iter()
                    .map(|subscription| SubscriptionDetail::from_closed(context, subscription));
                entry.subscriptions_list_detail = rows.collect();
            }
        }
        entry
    }

    fn new(
        context: &'a MonitorContext,
        details: IncludedDetails,
        record: &ConnectionRecord,
        now: MonoTime,
    ) -> ConnectionEntry<'a> {
        let tls = record.tls.as_deref();
        let mut entry = ConnectionEntry {
            cid: record.number.0,
            kind: if record.is_leaf { "Leafnode" } else { "Client" },
            protocol: if record.is_leaf { "" } else { record.protocol },
            ip: record.origin.host(),
            port: record.origin.address().port(),
            start: Time(context.time_of_day(record.started_at)),
            last_activity: Time(context.time_of_day(record.active_at)),
            stop: None,
            reason: String::new(),
            rtt: rtt(record.rtt),
            uptime: uptime(now.since(record.started_at)),
            idle: uptime(now.since(record.active_at)),
            pending_bytes: record.pending_bytes,
            send_queue_bytes: record.send_queue_bytes,
            unanswered_pings: record.unanswered_pings,
            in_msgs: record.received.messages,
            out_msgs: record.sent.messages,
            in_bytes: record.received.bytes,
            out_bytes: record.sent.bytes,
            stalls: record.stalls,
            dropped_msgs: record.dropped,
            subscriptions: record.subscriptions,
            name: record.name.clone(),
            lang: record.language.clone(),
            version: record.version.clone(),
            tls_version: tls.map_or("", |tls| tls.version),
            tls_cipher_suite: tls.map_or("", |tls| tls.cipher_suite),
            tls_peer_certs: Vec::new(),
            tls_first: tls.is_some_and(|tls| tls.is_handshake_first),
            authorized_user: "".into(),
            account: "",
            subscriptions_list: Vec::new(),
            subscriptions_list_detail: Vec::new(),
            jwt: "".into(),
            issuer_key: "".into(),
            name_tag: "".into(),
            mqtt_client: record.mqtt_client().map(Into::into),
            tags: Vec::new(),
        };
        if details.auth {
            entry.add_identity(context, record);
        }
        entry
    }

    /// Fills in the fields that the `auth` parameter requests.
    fn add_identity(&mut self, context: &'a MonitorContext, record: &ConnectionRecord) {
        self.authorized_user.clone_from(&record.user);
        self.issuer_key = issuer_key(context, record);
        self.name_tag = context.account_tag(record.account).into();
        if record.account != AccountId::GLOBAL {
            self.account = context.account_name(record.account);
        }

        if let Some((user, jwt)) = &record.token_user {
            self.jwt.clone_from(jwt);
            self.tags.clone_from(&user.tags);
        }
        if let Some(tls) = &record.tls {
            self.tls_peer_certs = tls.peer.iter().map(PeerCert::new).collect();
        }
    }
}

/// A client's certificate.
#[derive(Debug, Serialize)]
struct PeerCert {
    #[serde(skip_serializing_if = "String::is_empty")]
    subject: String,
    spki_sha256: String,
    cert_sha256: String,
}

impl PeerCert {
    fn new(certificate: &PeerCertificate) -> PeerCert {
        PeerCert {
            subject: certificate.subject_text(),
            spki_sha256: hex(&certificate.key_sha256),
            cert_sha256: hex(&certificate.sha256),
        }
    }
}

/// The key that signed the user's JWT. For an nkey user without a JWT, it is the account's name.
fn issuer_key(context: &MonitorContext, record: &ConnectionRecord) -> Box<str> {
    match &record.token_user {
        Some((user, _)) => user.issuer().into(),
        None if record.has_nkey => context.account_name(record.account).into(),
        None => "".into(),
    }
}

fn subjects(subscriptions: &[SubscriptionRecord]) -> Vec<String> {
    subscriptions
        .iter()
        .map(|subscription| text(&subscription.subject))
        .collect()
}
