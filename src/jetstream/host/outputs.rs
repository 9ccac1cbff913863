//! An account's outputs, in the order in which its shard must execute them. *Hot path.*
//!
//! Invariant: messages for clients are sent last, because only [`JetStreamAccount::poll_outputs`]
//! gives access to them. So a response never overtakes the subscriptions that its request has
//! created.

use super::JetStreamAccount;
use super::messages::{Content, HostMessage};
use super::stream_move::Gate;
use crate::cluster::ToCoordinator;
use crate::interest::InterestChange;
use crate::stream::{OutboundMessage, Outlet};
use trunkline_base::ids::ShardId;

/// An action for the shard to execute on behalf of an account. Outputs are returned in the order of
/// the variants.
#[derive(Debug)]
pub enum Output {
    /// An error about files, for the log.
    Trouble(String),
    /// A warning about a limit, for the log. It is repeated while the limit is reached.
    Warning(String),
    /// An informational line for the log.
    Notice(String),
    /// A line for the debug log.
    Debug(String),
    Interest(InterestChange),
    /// Switches the routing of a moving stream's messages to its new shard.
    Gate(Gate),
    /// A message for the same account on another shard.
    ToShard(ShardId, HostMessage),
    ToCoordinator(ToCoordinator),
    /// Publishes a payload to a subject in the system account.
    SystemMessage(String, Vec<u8>),
    /// A message that a stream sends for a mirror or source, for a backup or restore, or for its
    /// service.
    Outbound(OutboundMessage),
}

/// An account's pending messages for its clients.
#[derive(Debug)]
#[must_use = "clients wait for these messages"]
pub struct Messages<'a> {
    account: &'a mut JetStreamAccount,
}

impl JetStreamAccount {
    /// Passes all outputs to `emit`, and returns the messages that must follow them.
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

    /// Passes only the outputs that stay within the server to `emit`. Use this for an account that
    /// has lost JetStream, but whose purge must continue.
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
    /// Passes the requests for stream leaders to `send`, each as a system account subject and a
    /// payload. `send` returns whether the subject still has a leader. Returns `true` if any
    /// subject had no leader. The caller must then poll for outputs again.
    #[inline]
    pub fn ask_leaders(&mut self, send: impl FnMut(&str, &[u8]) -> bool) -> bool {
        let context = &mut self.account.host.context;
        let has_any = (context.cluster.as_ref()).is_some_and(|it| !it.for_leaders.is_empty());
        has_any && context.relay().ask_leaders(send)
    }

    /// Sends all messages that are ready.
    #[inline]
    pub fn drain(self, outlet: &mut impl Outlet) {
        if let Some(front) = &mut self.account.front {
            front.responder.drain(outlet);
        }
        self.account.host.drain(outlet);
    }
}
