//! Everything that an account wants its shard to do, in the order in which it must be done. *Hot
//! path.*
//!
//! Invariant: messages for clients leave last, as only [`JetStreamAccount::poll_outputs`] gives
//! access to them. So an answer never overtakes the subscriptions that its request has caused.

use super::JetStreamAccount;
use super::messages::{Content, HostMessage};
use super::stream_move::Gate;
use crate::cluster::ToCoordinator;
use crate::interest::InterestChange;
use crate::stream::{OutboundMessage, Outlet};
use trunkline_base::ids::ShardId;

/// One thing that the shard does for an account. They come in the order of the variants.
#[derive(Debug)]
pub enum Output {
    /// An error for the log, about files.
    Trouble(String),
    /// A warning for the log, about a limit. It comes again while the limit is reached.
    Warning(String),
    /// A line for the log that tells of no trouble.
    Notice(String),
    /// A line for the debug log.
    Debug(String),
    Interest(InterestChange),
    Gate(Gate),
    /// For the same account on another shard.
    ToShard(ShardId, HostMessage),
    ToCoordinator(ToCoordinator),
    /// A subject of the system account, and a payload.
    SystemMessage(String, Vec<u8>),
    /// A message of a feed, a transfer or a service.
    Outbound(OutboundMessage),
}

/// The messages of an account for its clients.
#[derive(Debug)]
#[must_use = "clients wait for these messages"]
pub struct Messages<'a> {
    account: &'a mut JetStreamAccount,
}

impl JetStreamAccount {
    /// Gives all outputs to `take`, and returns the messages that follow them.
    #[inline]
    pub fn poll_outputs(&mut self, mut take: impl FnMut(Output)) -> Messages<'_> {
        let context = &mut self.host.context;
        let front = &mut self.front;
        while let Some(line) =
            (context.responder.troubles.pop()).or_else(|| front.as_mut()?.responder.troubles.pop())
        {
            take(Output::Trouble(line));
        }
        while let Some(line) = context.refusals.warnings.pop() {
            take(Output::Warning(line));
        }
        for line in context.refusals.notices.drain(..) {
            take(Output::Notice(line));
        }
        if !context.refusals.debug_lines.is_empty() {
            for line in std::mem::take(&mut context.refusals.debug_lines) {
                take(Output::Debug(line));
            }
        }
        if let Some(line) = self.founding.as_mut().and_then(|own| own.notice.take()) {
            take(Output::Notice(line.to_owned()));
        }
        while let Some(change) = (context.interests.next_change())
            .or_else(|| front.as_mut()?.interests.next_change())
            .or_else(|| self.founding.as_mut()?.interest.take())
        {
            take(Output::Interest(change));
        }
        self.poll_shard_outputs(&mut take);
        let context = &mut self.host.context;
        if let Some(cluster) = &mut context.cluster {
            while let Some((subject, payload)) = cluster.messages.pop_front() {
                take(Output::SystemMessage(subject, payload));
            }
        }
        while let Some(message) = context.outbound.pop_front() {
            take(Output::Outbound(message));
        }
        Messages { account: self }
    }

    /// Gives `take` only the outputs that stay inside the server. This is for an account that has
    /// lost JetStream, and whose purge must go on.
    #[inline]
    pub fn poll_shard_outputs(&mut self, mut take: impl FnMut(Output)) {
        while let Some(gate) = self.host.moves.gates.pop_front() {
            take(Output::Gate(gate));
        }
        while let Some((to, message)) = self.outbox.pop_front() {
            take(Output::ToShard(to, message));
        }
        while let Some((to, message)) = self.host.moves.outbox.pop_front() {
            take(Output::ToShard(to, HostMessage(Content::ToHost(message))));
        }
        if let Some(cluster) = &mut self.host.context.cluster {
            while let Some(news) = cluster.news.pop_front() {
                take(Output::ToCoordinator(ToCoordinator {
                    account: cluster.account,
                    shard: self.location.shard,
                    news,
                }));
            }
        }
    }
}

impl Messages<'_> {
    /// Gives `send` the requests for the leaders of streams: a subject of the system account, and a
    /// payload. It returns whether the subject still has its leader. If one has not, this returns
    /// `true`, and there are further outputs.
    #[inline]
    pub fn ask_leaders(&mut self, send: impl FnMut(&str, &[u8]) -> bool) -> bool {
        let context = &mut self.account.host.context;
        let has_any = (context.cluster.as_ref()).is_some_and(|it| !it.for_leaders.is_empty());
        has_any && context.relay().ask_leaders(send)
    }

    /// Sends all messages that may leave.
    #[inline]
    pub fn drain(self, outlet: &mut impl Outlet) {
        if let Some(front) = &mut self.account.front {
            front.responder.drain(outlet);
        }
        self.account.host.drain(outlet);
    }
}
