//! The I/O that a stream asks its host (the code that runs it on a shard) to perform: managing
//! subscriptions, and sending messages with a reply subject. *Hot path* of streams that use these
//! effects.
//! They come from backups, from the stream's service (such as the MQTT session store), and from
//! feeds. A feed copies messages from one origin: the upstream of a mirror or source.

use super::service::ServiceSubscription;
use std::fmt::Debug;

/// Identifies a subscription that a stream has requested from its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamSubscription {
    /// A feed's deliveries. `FeedResponses` receives the responses to its requests.
    Feed(FeedId),
    FeedResponses(FeedId),
    /// Tells a mirror that serves direct gets when a new origin has consistent reads enabled.
    ConsistentOrigin,
    /// The acks for the backup with this number.
    Backup(u8),
    Restore,
    Service(ServiceSubscription),
    /// The acks for dead letters.
    DeadLetters,
    /// The responses of the streams whose dead letters this one republishes.
    Republishing,
}

/// An action for the host to execute. The host preserves the order of effects.
#[derive(Debug)]
pub enum StreamEffect {
    /// Sets a subscription's single subject, or ends the subscription.
    Subscribe(StreamSubscription, Option<String>),
    Send(OutboundMessage),
    /// Makes a mirror serve the direct gets for the named stream.
    ServeGetsFor(Option<String>),
    /// A warning for the server's log: the rest of a sentence that starts with the stream's name.
    Warn(String),
    /// Like `Warn`, for an informational line.
    Notice(String),
    /// The stream is restored, and accepts messages.
    RestoreCompleted,
    /// The stream's restore failed, so it must be deleted.
    RestoreFailed,
}

/// A message to send, optionally with a reply subject. Empty parts are omitted.
#[derive(Debug, Default)]
pub struct OutboundMessage {
    pub to: Vec<u8>,
    pub reply: String,
    pub headers: String,
    pub payload: Vec<u8>,
    /// Whether the server composed the subject, in which case the message may reach the JetStream
    /// API.
    pub is_for_origin: bool,
}

/// Identifies a feed for as long as the stream has its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeedId(pub(super) u16);
