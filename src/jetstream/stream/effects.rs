//! The effects that a host carries out for the feeds, backups and service of a stream: their
//! subscriptions, and messages with a reply subject. *Hot path* of such streams.

use super::service::ServiceSubscription;
use std::fmt::Debug;

/// Names a subscription that a stream has asked its host for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamSubscription {
    /// The deliveries of a feed, and the answers to its requests.
    Feed(FeedId),
    FeedAnswers(FeedId),
    /// A mirror that answers direct gets hears here of a new origin with consistent reads.
    ConsistentOrigin,
    /// The acks of the snapshot with this number.
    Backup(u8),
    Restore,
    Service(ServiceSubscription),
    /// The acknowledgements of dead letters.
    DeadLetters,
}

/// Something that the host must do. It keeps the order of the effects.
#[derive(Debug)]
pub enum StreamEffect {
    /// Sets the one subject of a subscription, or ends the subscription.
    Listen(StreamSubscription, Option<String>),
    Send(OutboundMessage),
    /// A mirror answers the direct gets for this stream.
    AnswerFor(Option<String>),
    /// The rest of a sentence about the stream, for the log.
    Warn(String),
    /// The same for a line that tells of no trouble.
    Inform(String),
    /// The stream is restored, and takes messages.
    Open,
    /// Its restore has failed, so it must be deleted.
    GiveUp,
}

/// A message that may have a reply subject. Empty parts are left out.
#[derive(Debug, Default)]
pub struct OutboundMessage {
    pub to: Vec<u8>,
    pub reply: String,
    pub headers: String,
    pub payload: Vec<u8>,
    /// The server has composed the subject, so the message may reach JetStream.
    pub is_for_origin: bool,
}

/// Names a feed of a stream while it has that origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeedId(pub(super) u16);
