//! A parcel: the items that one shard sends to another in one push, packed into one buffer. *Hot
//! path.*
//!
//! | item | meaning for the receiving shard | if it were lost |
//! |---|---|---|
//! | `InterestUpdate` | the sender's subscription count for a pattern and group | see below |
//! | `Messages` | a uniform batch of messages for its subscriptions | see below |
//! | `PublishBatch` | differing messages that the sender routed the same way | see below |
//! | `Pause` | one of its publishers fills an outbox or a stream | no backpressure |
//! | `Resume` | that outbox has drained | the pause times out |
//! | `StallProbe` | a subscriber stalls this publisher of the sender | it is repeated |
//! | `Responder` | the publisher of the following response | a measurement lacks a name |
//! | `Traced` | a message with a trace | see below |
//! | `TraceReport` | the outcome of a traced message | see below |
//! | `Migration` | later messages for this connection are for its new shard | see below |
//! | `HostMessage` | a value for one of its parts, such as a host or a link | see below |
//! | `Shown` | a message that is delivered with another subject | see below |
//! | `InDeliveryBatch` | a message that probably has the previous recipient | see below |
//! | `ByReference` | a stream's message with a reference to its payload | see below |
//! | `Context` | context from a link's protocol lines for the next messages | see below |
//!
//! A parcel can only be lost together with its shard, and a dead shard ends the process.
//!
//! Invariants
//! - Items are unpacked in the order in which they were packed.
//! - Only `packing` writes the buffer and only `unpacking` reads it. A buffer that does not parse
//!   is a bug in this module, and panics.

mod by_reference;
mod delivery_batch;
mod head;
mod packing;
mod publish_batch;
mod unpacking;

use super::Sender;
use crate::interest::{InterestUpdate, Scope};
use bytes::Bytes;
use std::any::Any;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_base::limits;
use trunkline_protocols::protocol::message::UniformBatch;

pub use by_reference::ReferencedMessage;
pub use publish_batch::ForwardedPublishBatch;
pub use unpacking::{Items, Remainder};

/// The items for one shard.
#[derive(Debug, Default)]
pub struct Parcel {
    packed: Vec<u8>,
    /// Tails (the bytes after the subject) of large messages, which are shared and not copied.
    shared_tails: Vec<Bytes>,
    shared_bytes: usize,
    /// The values of the `HostMessage` items, until they are taken.
    host_messages: Vec<Option<Box<dyn Any + Send>>>,
    sealed_at: MonoTime,
}

/// One item of a parcel.
#[derive(Debug)]
pub enum Item<'a> {
    InterestUpdate(InterestUpdate<'a>),
    Messages(ForwardedMessages<'a>),
    PublishBatch(ForwardedPublishBatch<'a>),
    /// Identifies the publisher of the next item, which is the response to a request with latency
    /// tracking. The same item is also used to report that the account's JetStream has no responder
    /// for a request.
    Responder {
        account: AccountId,
        subject: &'a [u8],
        /// The responder as JSON, or the headers of "no responders".
        info: &'a [u8],
    },
    Pause(ConnectionId, Pause),
    Resume(ConnectionId),
    StallProbe(ConnectionId),
    Traced(TraceTicket, ForwardedMessages<'a>),
    TraceReport(TraceReport<'a>),
    Migration(Migration),
    /// A value of a higher layer, as an index for [`Parcel::take_host_message`].
    HostMessage(AccountId, usize),
    /// A message, and the subject that subscribers see.
    Shown(&'a [u8], ForwardedMessages<'a>),
    /// One message for plain subscriptions, and the subject that they see if it differs.
    InDeliveryBatch(Option<&'a [u8]>, ForwardedMessages<'a>),
    ByReference(ReferencedMessage<'a>),
    /// Context that applies to the later items on the lane ([`super::Lanes::set_context`]).
    Context(&'a [u8]),
}

/// The trace context that travels with a traced message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceTicket {
    /// The number of the trace on the publisher's shard.
    pub number: u32,
    /// This copy's share of the trace. The trace is complete when all shares have been reported.
    pub weight: u32,
    /// The account in which the message was published.
    pub account: AccountId,
    /// Whether the message is only traced, and not delivered.
    pub trace_only: bool,
}

/// The outcome of a traced message on another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceReport<'a> {
    pub number: u32,
    pub weight: u32,
    /// The rendered steps, separated by commas.
    pub steps: &'a [u8],
    /// The number of steps in `steps`. `omitted` counts those that did not fit.
    pub step_count: u32,
    pub omitted: u32,
    /// The number of other servers that received the message and will report on it.
    pub hops: u32,
}

/// Messages in transit to another shard.
#[derive(Debug)]
pub struct ForwardedMessages<'a> {
    pub uniform: UniformBatch<'a>,
    pub scope: Scope,
    /// The tail as a shared buffer, if it is large. In that case `uniform` holds a single message.
    pub shared: Option<&'a Bytes>,
    /// Identifies the publisher, so that it can be paused.
    pub publisher: Sender,
    /// Whether plain subscriptions receive the messages, in addition to the picked queue groups.
    pub plain: bool,
    /// Whether the publisher's own subscriptions receive the messages.
    pub echo: bool,
    /// How often the messages were redirected because the picked member had left.
    pub hops: u8,
    /// The packed names of the picked queue groups: those for which the receiving shard chooses a
    /// member.
    picks: &'a [u8],
}

/// A connection that migrates between shards, with its IDs on both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Migration {
    pub from: ShardId,
    pub old_id: ConnectionId,
    pub to: ShardId,
    pub new_id: ConnectionId,
}

/// A message's scope, publisher and delivery flags.
#[derive(Clone, Copy, Debug)]
pub struct Routing {
    pub scope: Scope,
    pub publisher: Sender,
    pub plain: bool,
    pub echo: bool,
    pub hops: u8,
}

/// How long a publisher waits if it is not resumed earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// A consumer is slower than the publisher.
    Short,
    /// The consumer is near its limit. The value is the pause in milliseconds.
    Stall(u8),
    /// Like [`Pause::Stall`], but an objection overrules it.
    SubscriberStall(u8),
    /// Another subscriber keeps up with the publisher, so the stalls delay it.
    Objection,
    /// The shard of the publisher's consumers is behind on sending, or the queue of a socketless
    /// session is too long.
    Long,
    /// A stream is behind. Only [`Pause::Unthrottled`] ends this pause early, not a consumer that
    /// has drained.
    Throttled,
    /// The stream has caught up.
    Unthrottled,
}

impl Pause {
    pub fn duration(self) -> Duration {
        match self {
            Pause::Short => limits::PUBLISHER_PAUSE,
            Pause::Stall(millis) | Pause::SubscriberStall(millis) => {
                Duration::from_millis(millis.into())
            }
            Pause::Long | Pause::Throttled => limits::PUBLISHER_PAUSE_LONG,
            Pause::Unthrottled | Pause::Objection => Duration::ZERO,
        }
    }
}

// The first byte of each item.
const INTEREST_UPDATE: u8 = 1;
const MESSAGES: u8 = 2;
const PAUSE: u8 = 3;
const RESUME: u8 = 4;
const RESPONDER: u8 = 5;
const TRACED: u8 = 6;
const TRACE_REPORT: u8 = 7;
const MIGRATION: u8 = 8;
const SHOWN: u8 = 9;
const PAUSE_LONG: u8 = 10;
const PAUSE_THROTTLED: u8 = 11;
const PAUSE_UNTHROTTLED: u8 = 12;
const HOST_MESSAGE: u8 = 13;
const PAUSE_STALL: u8 = 14;
const PUBLISH_BATCH: u8 = 16;
const IN_DELIVERY_BATCH: u8 = 15;
const CONTEXT: u8 = 17;
const PAUSE_SUBSCRIBER_STALL: u8 = 18;
const PAUSE_OBJECTION: u8 = 19;
const STALL_PROBE: u8 = 20;
const BY_REFERENCE: u8 = 21;

impl Parcel {
    /// Creates an empty parcel from a recycled buffer.
    pub(super) fn with_buffer(mut packed: Vec<u8>) -> Parcel {
        packed.clear();
        Parcel::sealed(packed, MonoTime::ZERO)
    }

    /// Creates a parcel from packed items that have no shared tails.
    pub(super) fn sealed(packed: Vec<u8>, sealed_at: MonoTime) -> Parcel {
        Parcel {
            packed,
            shared_tails: Vec::new(),
            shared_bytes: 0,
            host_messages: Vec::new(),
            sealed_at,
        }
    }

    /// Stamps the parcel. Nothing is packed into it afterwards.
    #[inline]
    pub(super) fn seal(&mut self, now: MonoTime) {
        self.sealed_at = now;
    }

    /// The stamp: when the push of the parcel began.
    #[inline]
    pub fn sealed_at(&self) -> MonoTime {
        self.sealed_at
    }

    /// Takes the value of an [`Item::HostMessage`].
    pub fn take_host_message(&mut self, index: usize) -> Box<dyn Any + Send> {
        self.host_messages[index]
            .take()
            .expect("each host message is taken only once")
    }

    pub(super) fn into_buffer(self) -> Vec<u8> {
        self.packed
    }

    pub fn is_empty(&self) -> bool {
        self.packed.is_empty()
    }

    pub(super) fn has_no_buffer(&self) -> bool {
        self.packed.capacity() == 0
    }

    /// The parcel's size in bytes, including shared tails.
    pub fn size_bytes(&self) -> usize {
        self.packed.len() + self.shared_bytes
    }

    /// The reader's work, in bytes of small messages. Large ones cost less per byte.
    #[inline]
    pub(super) fn weight(&self) -> usize {
        self.packed.len() + self.shared_bytes / 4
    }

    /// Whether the parcel came from an announcement lane, in which case it holds only
    /// announcements.
    #[inline]
    pub fn is_announcement(&self) -> bool {
        self.packed.first() == Some(&INTEREST_UPDATE)
    }
}

impl<'a> ForwardedMessages<'a> {
    /// Skips the first `count` messages. There must be more than `count`.
    pub fn skip(self, count: usize) -> ForwardedMessages<'a> {
        let uniform = self.uniform.skip(count);
        ForwardedMessages { uniform, ..self }
    }

    /// Iterates over the individual messages.
    pub fn iter_single(&self) -> impl Iterator<Item = ForwardedMessages<'a>> {
        self.uniform
            .iter_single()
            .map(|uniform| ForwardedMessages { uniform, ..*self })
    }
}

#[inline]
fn to_u32(len: usize) -> u32 {
    u32::try_from(len).expect("subjects, tails and picks fit 4 GiB")
}

#[cfg(test)]
mod tests;
