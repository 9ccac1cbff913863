//! What a stream needs of its host for mirrors, sources and backups: subscriptions of their own,
//! and messages with a reply subject. *Hot path* of such streams.

use super::Stream;
use super::sourcing::FeedId;

/// What a subscription of a stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Line {
    /// The deliveries of a feed, and the answers to its requests.
    Feed(FeedId),
    FeedAnswers(FeedId),
    /// The acks of the snapshot with this number.
    Snapshot(u8),
    Restore,
    /// The frames for a keeper, under its own subject and under that of the domain.
    Agents,
    AgentsOfDomain,
    /// Messages of MQTT clients elsewhere: for queues, and retained ones.
    QueuedCopies,
    RetainedCopies,
    /// These two carry the words of other keepers: those to all, and those to this one.
    Peers,
    PeersToOwn,
    Streaming(crate::streaming::Line),
    /// The acknowledgements of dead letters.
    DeadLetters,
}

/// What the host must do, in this order.
#[derive(Debug)]
pub enum Want {
    /// The one subject of a line from now on.
    Listen(Line, Option<String>),
    Send(Ask),
    /// A mirror answers the direct gets for this stream.
    AnswerFor(Option<String>),
    /// The rest of a sentence about the stream, for the log.
    Warn(String),
    /// The stream is restored, and takes messages.
    Open,
    /// Its restore has failed, so it must be deleted.
    GiveUp,
}

/// A message that may have a reply subject. Empty parts are left out.
#[derive(Debug, Default)]
pub struct Ask {
    pub to: Vec<u8>,
    pub reply: String,
    pub headers: String,
    pub payload: Vec<u8>,
    /// The server has composed the subject, so the message may reach JetStream.
    pub is_for_origin: bool,
}

impl Stream {
    /// Whether it may have a [`Want`].
    #[inline]
    pub fn has_lines(&self) -> bool {
        self.sourcing.is_some()
            || self.backups.is_some()
            || self.keeping.is_some()
            || self.adapting.is_some()
            || self.letter_inbox.is_some()
    }

    pub fn next_want(&mut self) -> Option<Want> {
        let of_feeds = self
            .sourcing
            .as_mut()
            .and_then(|own| own.next_want(&self.log));
        of_feeds
            .or_else(|| self.backups.as_mut()?.wants.pop_front())
            .or_else(|| self.keeping.as_mut()?.next_want())
            .or_else(|| self.adapting.as_mut()?.next_want())
            .or_else(|| self.next_want_for_letters())
    }
}
