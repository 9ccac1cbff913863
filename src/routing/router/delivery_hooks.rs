//! Hooks for the few deliveries that are traced or show a different subject. *Hot path*, at no cost
//! for most messages, which are [`Unwatched`].
//!
//! The hooks let all messages share the code of [`super::delivery::Delivering`].

use super::{Envelope, OpenLink, StreamTicket};
use crate::interest::{Interest, SubscriptionId};
use crate::lanes::Lanes;
use trunkline_base::ids::{ShardId, Slot};

/// Observes the deliveries of one message. The defaults are those of a message that is not traced.
pub trait Watch {
    /// Whether the message is delivered. `false` for a trace-only message.
    #[inline(always)]
    fn delivers(&self) -> bool {
        true
    }

    /// Attributes the following deliveries to this queue group. Empty for plain subscriptions.
    #[inline(always)]
    fn enter_group(&mut self, _name: &[u8]) {}

    /// Reports the outcome of a delivery to a subscription. `miss` is `None` if it got the message,
    /// or would have got a trace-only one. For streams, see `on_stream_match`.
    #[inline(always)]
    fn on_delivery(&mut self, _slot: Slot, _id: SubscriptionId, _miss: Option<MissReason>) {}

    /// Sends a copy to another shard. `picks` names the queue groups for which that shard chooses a
    /// member.
    fn send_to_shard<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        envelope: Envelope<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    );

    /// Whether streams must report on the message.
    #[inline(always)]
    fn is_traced(&self) -> bool {
        false
    }

    /// Called when a traced message matches streams. The implementation calls `deliver` with the
    /// ticket that the streams need for their report. `deliver` returns whether the streams' queue
    /// accepted the message. Streams that may not be shown in the trace do not report.
    fn on_stream_match(
        &mut self,
        _subscription: SubscriptionId,
        _allows_trace: bool,
        deliver: &mut dyn FnMut(Option<StreamTicket>) -> bool,
    ) {
        deliver(None);
    }

    /// Called when a message with these headers matches a link to another server. Decides what is
    /// sent on that link.
    #[inline(always)]
    fn on_link_match(&mut self, _link: &OpenLink, _headers: &[u8]) -> ForwardAction {
        ForwardAction::Unchanged
    }

    /// Called after all deliveries. Looks up the details that the trace reports about them.
    #[inline(always)]
    fn finish(&mut self, _interest: &Interest, _subject: &[u8]) {}

    /// The subject that subscribers see. `None` if it is the one by which the message is routed.
    #[inline(always)]
    fn shown_subject(&self) -> Option<&[u8]> {
        None
    }
}

/// What is forwarded to a link.
#[derive(Debug)]
pub enum ForwardAction {
    Unchanged,
    /// The message with these headers instead of its own.
    WithHeaders(Vec<u8>),
    Skip,
}

/// Why a matching subscription did not get a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissReason {
    NoEcho,
    Exhausted,
    Closed,
}

/// The hooks for an ordinary message. The type has no size, and its methods compile to nothing.
#[derive(Clone, Copy, Debug)]
pub struct Unwatched;

impl Watch for Unwatched {
    #[inline(always)]
    fn send_to_shard<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        envelope: Envelope<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        lanes.send(
            to,
            envelope.uniform,
            envelope.shared,
            envelope.routing,
            picks,
        );
    }
}

/// For a message that is delivered with this subject. A stream routes a stored message to a
/// client's inbox, but the client sees the subject to which it was originally published.
#[derive(Clone, Copy, Debug)]
pub struct ShownSubject<'a>(pub &'a [u8]);

impl Watch for ShownSubject<'_> {
    fn send_to_shard<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        envelope: Envelope<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        lanes.send_shown(
            to,
            self.0,
            envelope.uniform,
            envelope.shared,
            envelope.routing,
            picks,
        );
    }

    fn shown_subject(&self) -> Option<&[u8]> {
        Some(self.0)
    }
}
