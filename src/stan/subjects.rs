//! The subjects that the NATS Streaming adapter subscribes to, and those it may send to. *Hot path*
//! of its clients.

use super::TEXT_BYTES_MAX;
use data_encoding::HEXLOWER;
use trunkline_base::subject::Subject;
use trunkline_configuration::config::streaming::Streaming;
use trunkline_jetstream::consumer::BULK_CLIENT_PREFIX;
use trunkline_jetstream::stream;
use trunkline_jetstream::stream::service::{ServiceSubscription, Traffic};

/// Identifies one of the adapter's subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AdapterSubscription {
    Connects,
    Pings,
    Closes,
    Publishes,
    Subscribes,
    Unsubscribes,
    SubscriptionCloses,
    /// Acks, and responses to heartbeats.
    Inbox,
    /// JetStream's responses to publishes and requests.
    Responses,
    Advisories,
    /// Receives no messages. Its existence shows all servers that the adapter is serving.
    Presence,
    /// The deliveries of one consumer.
    Deliveries(u32),
}

impl AdapterSubscription {
    /// The permanent subscriptions, ordered so that the other request subjects exist once a client
    /// can connect.
    pub(super) const FIXED: [AdapterSubscription; 11] = [
        AdapterSubscription::Inbox,
        AdapterSubscription::Responses,
        AdapterSubscription::Advisories,
        AdapterSubscription::Pings,
        AdapterSubscription::Closes,
        AdapterSubscription::Publishes,
        AdapterSubscription::Subscribes,
        AdapterSubscription::Unsubscribes,
        AdapterSubscription::SubscriptionCloses,
        AdapterSubscription::Connects,
        AdapterSubscription::Presence,
    ];

    /// Converts to the id by which the host (the JetStream code that runs the stream) knows the
    /// subscription.
    pub(super) fn to_host_id(self) -> stream::StreamSubscription {
        let (kind, number, traffic) = match self {
            AdapterSubscription::Connects => (0, 0, Traffic::Registrations),
            AdapterSubscription::Pings => (1, 0, Traffic::Requests),
            AdapterSubscription::Closes => (2, 0, Traffic::Requests),
            AdapterSubscription::Publishes => (3, 0, Traffic::Publishes),
            AdapterSubscription::Subscribes => (4, 0, Traffic::Registrations),
            AdapterSubscription::Unsubscribes => (5, 0, Traffic::Requests),
            AdapterSubscription::SubscriptionCloses => (6, 0, Traffic::Requests),
            AdapterSubscription::Inbox => (7, 0, Traffic::Requests),
            AdapterSubscription::Responses => (8, 0, Traffic::Responses),
            AdapterSubscription::Advisories => (9, 0, Traffic::Responses),
            AdapterSubscription::Presence => (10, 0, Traffic::Requests),
            AdapterSubscription::Deliveries(number) => (11, number, Traffic::Deliveries),
        };
        let host_id = ServiceSubscription {
            kind,
            number,
            traffic,
        };
        debug_assert_eq!(AdapterSubscription::from_host_id(host_id), self);
        stream::StreamSubscription::Service(host_id)
    }

    /// The inverse of [`AdapterSubscription::to_host_id`].
    #[inline]
    pub(super) fn from_host_id(host_id: ServiceSubscription) -> AdapterSubscription {
        match host_id.kind {
            0 => AdapterSubscription::Connects,
            1 => AdapterSubscription::Pings,
            2 => AdapterSubscription::Closes,
            3 => AdapterSubscription::Publishes,
            4 => AdapterSubscription::Subscribes,
            5 => AdapterSubscription::Unsubscribes,
            6 => AdapterSubscription::SubscriptionCloses,
            7 => AdapterSubscription::Inbox,
            8 => AdapterSubscription::Responses,
            9 => AdapterSubscription::Advisories,
            10 => AdapterSubscription::Presence,
            _ => AdapterSubscription::Deliveries(host_id.number),
        }
    }
}

/// The prefix of the subjects on which JetStream responds to the adapter.
pub(super) const REPLY_PREFIX: &str = BULK_CLIENT_PREFIX;

/// The kinds of subjects for [`AdapterSubscription::Inbox`].
pub(super) const ACK: u8 = b'a';
pub(super) const HEARTBEAT: u8 = b'h';
pub(super) const PROBE: u8 = b'p';
/// The kinds of subjects for [`AdapterSubscription::Responses`].
pub(super) const STORED: u8 = b's';
pub(super) const CALL_RESPONSE: u8 = b'c';

/// The prefix of the subjects on which client libraries receive publish acks.
const PUBLISH_ACKS: &[u8] = b"_STAN.acks.";

pub(super) const ADVISORIES: &str = "$JS.EVENT.ADVISORY.STREAM.";

#[derive(Debug)]
pub(super) struct Subjects {
    cluster_id: String,
    discover: String,
    presence: String,
    /// Includes the trailing dot, as do `inbox_prefix` and `reply_prefix`.
    pub(super) publish_prefix: String,
    /// Stable across restarts and replicas. It starts with `_INBOX.`, so the usual permissions for
    /// inboxes cover it.
    inbox_prefix: String,
    /// Different for each start of the adapter.
    reply_prefix: String,
    /// Prefixes of the subjects to which a client must not make the server send.
    forbidden_prefixes: [String; 4],
}

/// See [`AdapterSubscription::Presence`].
pub(super) fn presence(site: Option<u32>) -> String {
    format!("{REPLY_PREFIX}adapter.{}", site.unwrap_or(0))
}

impl Subjects {
    pub(super) fn new(
        options: &Streaming,
        site: Option<u32>,
        created: i64,
        run_id: u64,
    ) -> Subjects {
        let cluster_id = options.cluster_id.clone();
        Subjects {
            discover: format!("{}.{cluster_id}", options.discover_prefix),
            presence: presence(site),
            publish_prefix: format!("_STAN.pub.{cluster_id}."),
            inbox_prefix: format!("_INBOX.STAN{created:x}."),
            reply_prefix: format!("{REPLY_PREFIX}{run_id:x}."),
            forbidden_prefixes: [
                "$".to_owned(),
                "_STAN.".to_owned(),
                format!("{}.{cluster_id}", options.discover_prefix),
                format!("{}.", options.subject_prefix),
            ],
            cluster_id,
        }
    }

    pub(super) fn pattern(&self, subscription: AdapterSubscription) -> String {
        let request = |kind: &str| format!("_STAN.{kind}.{}", self.cluster_id);
        match subscription {
            AdapterSubscription::Connects => self.discover.clone(),
            AdapterSubscription::Pings => format!("{}.pings", self.discover),
            AdapterSubscription::Closes => request("close"),
            AdapterSubscription::Publishes => format!("{}>", self.publish_prefix),
            AdapterSubscription::Subscribes => request("sub"),
            AdapterSubscription::Unsubscribes => request("unsub"),
            AdapterSubscription::SubscriptionCloses => request("subclose"),
            AdapterSubscription::Inbox => format!("{}*", self.inbox_prefix),
            AdapterSubscription::Responses => format!("{}*", self.reply_prefix),
            AdapterSubscription::Advisories => format!("{ADVISORIES}*.*"),
            AdapterSubscription::Presence => self.presence.clone(),
            AdapterSubscription::Deliveries(number) => {
                format!("{}next.{number}", self.reply_prefix)
            }
        }
    }

    pub(super) fn inbox(&self, kind: u8, number: u64) -> String {
        encode_subject(&self.inbox_prefix, kind, number)
    }

    pub(super) fn parse_inbox(&self, subject: &[u8]) -> Option<(u8, u64)> {
        decode_subject(&self.inbox_prefix, subject)
    }

    pub(super) fn reply_subject(&self, kind: u8, number: u64) -> String {
        encode_subject(&self.reply_prefix, kind, number)
    }

    pub(super) fn parse_reply_subject(&self, subject: &[u8]) -> Option<(u8, u64)> {
        decode_subject(&self.reply_prefix, subject)
    }

    /// Whether a client may use this inbox. The server sends to it without checking the client's
    /// permissions.
    pub(super) fn may_send_to(&self, inbox: &[u8]) -> bool {
        let is_wildcard = |token: &[u8]| token == b"*" || token == b">";
        inbox.len() <= TEXT_BYTES_MAX
            && inbox.iter().fold(true, |all, byte| all & (*byte > b' '))
            && Subject::new(inbox).is_some_and(|subject| !subject.tokens().any(is_wildcard))
            && (inbox.starts_with(PUBLISH_ACKS)
                || !(self.forbidden_prefixes.iter())
                    .any(|prefix| inbox.starts_with(prefix.as_bytes())))
    }
}

/// Builds `prefix`, followed by the kind byte and `number` as 16 hex digits.
fn encode_subject(prefix: &str, kind: u8, number: u64) -> String {
    let mut subject = String::with_capacity(prefix.len() + 17);
    subject.push_str(prefix);
    subject.push(kind.into());
    HEXLOWER.encode_append(&number.to_be_bytes(), &mut subject);
    subject
}

fn decode_subject(prefix: &str, subject: &[u8]) -> Option<(u8, u64)> {
    let (kind, digits) = subject.strip_prefix(prefix.as_bytes())?.split_first()?;
    let digits = <&[u8; 16]>::try_from(digits).ok()?;
    let mut number = [0; 8];
    HEXLOWER.decode_mut(digits, &mut number).ok()?;
    Some((*kind, u64::from_be_bytes(number)))
}
