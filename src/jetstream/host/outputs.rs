//! An account's outputs, in the order in which its shard must execute them. *Hot path.*
//!
//! Invariant: messages for clients are sent last, because only [`JetStreamAccount::poll_outputs`]
//! gives access to them. So a response never overtakes the subscriptions that its request has
//! created.

use super::JetStreamAccount;
use super::messages::{Envelope, HostMessage};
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
    Alert(String),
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
pub struct PendingMessages<'a> {
    account: &'a mut JetStreamAccount,
}

impl JetStreamAccount {
    /// Passes all outputs to `emit`, and returns the messages that must follow them.
    #[inline]
    pub fn poll_outputs(&mut self, mut emit: impl FnMut(Output)) -> PendingMessages<'_> {
        let context = &mut self.host.context;
        let frontend = &mut self.frontend;

        while let Some(line) =
            (context.responder.alerts.pop()).or_else(|| frontend.as_mut()?.responder.alerts.pop())
        {
            emit(Output::Alert(line));
        }
        while let Some(line) = context.rejections.warnings.pop() {
            emit(Output::Warning(line));
        }
        for line in context.rejections.notices.drain(..) {
            emit(Output::Notice(line));
        }
        if !context.rejections.debug_lines.is_empty() {
            for line in std::mem::take(&mut context.rejections.debug_lines) {
                emit(Output::Debug(line));
            }
        }
        if let Some(founding) = &mut self.founding
            && let Some(line) = founding.notice.take()
        {
            emit(Output::Notice(line.to_owned()));
        }

        while let Some(change) = (context.interests.next_change())
            .or_else(|| frontend.as_mut()?.interests.next_change())
            .or_else(|| self.founding.as_mut()?.interest.take())
        {
            emit(Output::Interest(change));
        }

        self.poll_shard_outputs(&mut emit);
        let context = &mut self.host.context;
        if let Some(cluster) = &mut context.cluster {
            while let Some((subject, payload)) = cluster.messages.pop_front() {
                emit(Output::SystemMessage(subject, payload));
            }
        }
        while let Some(message) = context.outbound.pop_front() {
            emit(Output::Outbound(message));
        }
        PendingMessages { account: self }
    }

    /// Passes only the outputs that stay within the server to `emit`. Use this for an account that
    /// has lost JetStream, but whose purge must continue.
    #[inline]
    pub fn poll_shard_outputs(&mut self, mut emit: impl FnMut(Output)) {
        while let Some(gate) = self.host.moves.gates.pop_front() {
            emit(Output::Gate(gate));
        }
        while let Some((shard, message)) = self.outbox.pop_front() {
            emit(Output::ToShard(shard, message));
        }
        while let Some((shard, message)) = self.host.moves.outbox.pop_front() {
            emit(Output::ToShard(
                shard,
                HostMessage(Envelope::ToHost(message)),
            ));
        }
        if let Some(cluster) = &mut self.host.context.cluster {
            while let Some(event) = cluster.events.pop_front() {
                emit(Output::ToCoordinator(ToCoordinator {
                    account: cluster.account,
                    shard: self.location.shard,
                    event,
                }));
            }
        }
    }
}

impl PendingMessages<'_> {
    /// Passes the requests for stream leaders to `send`, each as a system account subject and a
    /// payload. `send` returns whether the subject still has a leader. Returns `true` if any
    /// subject had no leader. The caller must then poll for outputs again.
    #[inline]
    pub fn send_leader_requests(&mut self, send: impl FnMut(&str, &[u8]) -> bool) -> bool {
        let context = &mut self.account.host.context;
        let has_requests =
            (context.cluster.as_ref()).is_some_and(|cluster| !cluster.leader_requests.is_empty());
        has_requests && context.relay().send_leader_requests(send)
    }

    /// Sends all messages that are ready.
    #[inline]
    pub fn drain(self, outlet: &mut impl Outlet) {
        if let Some(frontend) = &mut self.account.frontend {
            frontend.responder.drain(outlet);
        }
        self.account.host.drain(outlet);
    }
}
