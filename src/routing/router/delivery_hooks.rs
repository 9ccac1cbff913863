//! What is special about the deliveries of few messages: a trace observes them, or they show
//! another subject. *Hot path*, where it costs nothing: most messages are [`Unwatched`].
//!
//! The code of [`super::delivery::Delivering`] is the same for all messages.

use super::{Copy, OpenLink, StreamTicket};
use crate::interest::{Interest, SubscriptionId};
use crate::lanes::Lanes;
use trunkline_base::ids::{ShardId, Slot};

/// Observes the deliveries of one message.
pub trait Watch {
    /// Whether the message is delivered. Some traces only want to know its way.
    fn delivers(&self) -> bool;

    /// The deliveries until the next call are for this queue group. Empty for plain subscriptions.
    fn enter_group(&mut self, name: &[u8]);

    fn saw(&mut self, slot: Slot, subscription: SubscriptionId, miss: Option<Miss>);

    /// Sends a copy to another shard.
    fn send<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        copy: Copy<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    );

    /// Whether streams must report on the message.
    #[inline(always)]
    fn is_traced(&self) -> bool {
        false
    }

    /// Streams want a traced message. Calls `deliver` with what they need for their report, which
    /// says whether the sink has taken the message. Unless they may be shown, they do not report.
    fn reach_streams(
        &mut self,
        _subscription: SubscriptionId,
        _may_be_shown: bool,
        deliver: &mut dyn FnMut(Option<StreamTicket>) -> bool,
    ) {
        deliver(None);
    }

    /// A link wants a message with these headers. Decides what the link gets.
    #[inline(always)]
    fn reach_link(&mut self, _link: &OpenLink, _headers: &[u8]) -> Onward {
        Onward::Unchanged
    }

    /// All deliveries have been made. Looks up what the trace reports about them.
    fn conclude(&mut self, interest: &Interest, subject: &[u8]);

    /// The subject that subscribers see. `None` if it is the one by which the message is routed.
    #[inline(always)]
    fn shown(&self) -> Option<&[u8]> {
        None
    }
}

/// What a link gets of a message.
#[derive(Debug)]
pub enum Onward {
    Unchanged,
    /// The message with these headers instead of its own.
    With(Vec<u8>),
    Nothing,
}

/// Why a matching subscription did not get a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Miss {
    NoEcho,
    Spent,
    Closed,
}

/// For a message that is not traced. It has no size, and its methods compile to nothing.
#[derive(Clone, Copy, Debug)]
pub struct Unwatched;

impl Watch for Unwatched {
    #[inline(always)]
    fn delivers(&self) -> bool {
        true
    }

    #[inline(always)]
    fn enter_group(&mut self, _: &[u8]) {}

    #[inline(always)]
    fn saw(&mut self, _: Slot, _: SubscriptionId, _: Option<Miss>) {}

    #[inline(always)]
    fn send<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        copy: Copy<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        lanes.send(to, copy.uniform, copy.shared, copy.routing, picks);
    }

    #[inline(always)]
    fn conclude(&mut self, _: &Interest, _: &[u8]) {}
}

/// For a message that shows this subject. Streams send a stored message to the inbox of a client,
/// which sees the subject to which the message was published.
#[derive(Clone, Copy, Debug)]
pub struct Shown<'a>(pub &'a [u8]);

impl Watch for Shown<'_> {
    fn delivers(&self) -> bool {
        true
    }

    fn enter_group(&mut self, _: &[u8]) {}

    fn saw(&mut self, _: Slot, _: SubscriptionId, _: Option<Miss>) {}

    fn send<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        copy: Copy<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        lanes.send_shown(to, self.0, copy.uniform, copy.shared, copy.routing, picks);
    }

    fn conclude(&mut self, _: &Interest, _: &[u8]) {}

    fn shown(&self) -> Option<&[u8]> {
        Some(self.0)
    }
}
