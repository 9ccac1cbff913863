//! The interface between a shard and a session of any role.
//!
//! Each role has its own file or folder in `session`, where it implements [`Role`]. Most methods do
//! nothing by default.

use super::client::mqtt::uplink::Uplinks;
use super::close::CloseReason;
use super::description::ClientView;
use super::endpoint::Endpoint;
use super::intake::Intake;
use super::replica_link::ReplicaLinks;
use super::session_move::MoveError;
use super::settings::Settings;
use super::slow_consumer::SlowConsumer;
use super::status::ServerStatus;
use crate::grants::AssetInfoCache;
use crate::message::ShardMessage;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::FailureTable;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_base::log::Log;
use trunkline_jetstream::file_work::WalRequest;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::handshake::{Greeting, HandshakeInfo};
use trunkline_routing::account::ConnectionChange;
use trunkline_routing::auth::{Check, CheckResult};
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::links::LinkEvent;
use trunkline_routing::router::DeliveredRequest;
use trunkline_routing::router::{Delivery, Router};
use trunkline_routing::services::Services;
use trunkline_routing::tracing::Traces;

/// `Err`: the connection must be closed.
pub type Handled = Result<(), CloseReason>;

/// The protocol for one kind of peer, and its state for one connection.
///
/// `receive`, `deadline` and `tick` drive it: bytes and time go in, and its output goes to its
/// outbox. The other methods notify it of other events.
///
/// The trait does not require `Debug`, because every crate that uses `dyn Role` would then compile
/// the `Debug` implementations of all types in a shard.
pub trait Role {
    fn endpoint(&self) -> &Endpoint;

    fn endpoint_mut(&mut self) -> &mut Endpoint;

    /// The account that the session acts in. The session reports a change in [`Requests::changed`].
    fn account(&self) -> AccountId;

    /// The session as monitoring shows it. `None` if the peer is not a client, in which case the
    /// session does not count towards client limits, and lame duck mode does not close it.
    fn describe(&self) -> Option<ClientView<'_>> {
        None
    }

    /// Sends the first line, before any input is handled.
    fn greet(&mut self, _greeting: Greeting, _context: &mut Context<'_>) {}

    /// Called when the stages below the session, such as TLS, have finished their handshakes. Input
    /// may arrive from now on, and timers run.
    fn open(&mut self, _info: HandshakeInfo, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// Handles input from the peer, and returns the number of bytes consumed. That is all of them
    /// unless the router's budget is exhausted. The shard resubmits the rest before any later
    /// input.
    fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, CloseReason>;

    /// Called when messages have arrived in the session's sink (its in-memory input queue). Only an
    /// MQTT agent has one.
    fn handle_sink_ready(&mut self, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// Called when the system clock has stepped, so that wall-clock deadlines map to a different
    /// [`MonoTime`].
    fn handle_clock_step(&mut self, _context: &Context<'_>) {}

    /// When [`Role::tick`] must next be called.
    fn deadline(&self) -> MonoTime {
        MonoTime::NEVER
    }

    /// Handles expired timers.
    fn tick(&mut self, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// How long the peer may accept no data before the connection is closed. `None` means no limit.
    fn write_deadline(&self, settings: &Settings) -> Option<Duration> {
        Some(settings.options.write_deadline)
    }

    /// The state of the session's input. `None` for a role that is never paused.
    fn intake(&mut self) -> Option<&mut Intake> {
        None
    }

    /// Ends a pause, and handles the input received in the meantime.
    fn resume(&mut self, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// Handles the result of a check that the session submitted to [`Requests::checks`].
    fn handle_check_result(&mut self, _result: CheckResult, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// Called when the context's settings have replaced the old ones, and before the session does
    /// anything under the new ones.
    fn reload(&mut self, _old_settings: &Settings, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// Fails if the session exceeds the limits of the new settings. Returns `false` if it must be
    /// called again, because the session has not applied its new permissions yet.
    fn enforce_limits(&mut self, _context: &mut Context<'_>) -> Result<bool, CloseReason> {
        Ok(true)
    }

    /// Sends an `INFO` update. Returns `false` if the peer does not support updates.
    fn send_info(&self, _info: &ServerInfo, _context: &mut Context<'_>) -> bool {
        false
    }

    /// Records that a message with this reply subject was delivered to the peer, which may
    /// therefore respond.
    fn record_delivered_request(
        &mut self,
        _request: &DeliveredRequest,
        _context: &mut Context<'_>,
    ) {
    }

    /// Writes a delivered message to the log. Called with trace logging only.
    fn trace_delivery(&self, _delivery: &Delivery, _context: &mut Context<'_>) {}

    fn subscription_count(&self) -> usize {
        0
    }

    fn subscription_ids(&self) -> Vec<SubscriptionId> {
        Vec::new()
    }

    /// Ends a subscription that has had its last delivery.
    fn end_subscription(&mut self, _id: SubscriptionId, _context: &mut Context<'_>) {}

    /// Checks whether the session can migrate to another shard.
    fn check_movable(&self) -> Result<(), MoveError> {
        Err(MoveError::NoSuchClient)
    }

    /// Called when the session has migrated to the context's shard, where it has this ID and these
    /// subscription IDs.
    fn finish_migration(
        &mut self,
        id: ConnectionId,
        _subscriptions: &[SubscriptionId],
        _context: &mut Context<'_>,
    ) {
        self.endpoint_mut().id = id;
    }

    /// Called before the connection is closed: sends any final message, ends the subscriptions, and
    /// reports the close. Returns `false` if the budget did not suffice for all subscriptions.
    fn end(&mut self, close_info: CloseInfo<'_>, context: &mut Context<'_>) -> bool;

    /// Ends more subscriptions after [`Role::end`]. Returns whether all have ended.
    fn end_subscriptions(&mut self, _context: &mut Context<'_>) -> bool {
        true
    }
}

/// The shard's resources that a session, a host or the coordinator may use while it runs.
#[derive(Debug)]
pub struct Context<'a> {
    pub router: &'a mut Router,
    /// Routes messages that may cross into another account.
    pub services: &'a mut Services,
    pub traces: &'a mut Traces,
    pub settings: &'a Settings,
    pub status: &'a ServerStatus,
    pub log: &'a mut Log,
    pub requests: &'a mut Requests,
    pub now: MonoTime,
}

impl Context<'_> {
    /// Sends a message to a shard, which may be this one.
    pub(crate) fn send_to_shard(&mut self, to: ShardId, account: AccountId, message: ShardMessage) {
        if to == self.router.lanes.shard() {
            self.requests.local_messages.push_back((account, message));
        } else {
            message.send(&mut self.router.lanes, to, account);
        }
    }
}

/// Requests to the shard, which processes them after the requester has returned.
#[derive(Debug, Default)]
pub struct Requests {
    /// Checks for logins and grants, which other threads must perform.
    pub checks: Vec<(ConnectionId, Check)>,
    /// Each connected client whose credentials are being checked again holds a clone of this. The
    /// reference count is therefore right however its session ends.
    pub(crate) revalidations: Arc<()>,
    /// The cache of stream and consumer metadata for grants.
    pub asset_info: AssetInfoCache,
    /// The shard's rejections, drops and other failures.
    pub failures: FailureTable,
    /// Accounts that a client joined or left.
    pub account_changes: Vec<ConnectionChange>,
    /// New events for the history of streams.
    #[allow(
        clippy::vec_box,
        reason = "each becomes an `Effect`, which must stay small"
    )]
    pub history: Vec<Box<trunkline_jetstream::history::Event>>,
    /// In operator mode: accounts to load for their streams or for links, without a client.
    pub accounts_to_load: Vec<String>,
    /// Messages for a host or the coordinator on this shard, each with the account of the host.
    pub(crate) local_messages: VecDeque<(AccountId, ShardMessage)>,
    /// File operations of streams, and all other requests for the write-ahead log.
    pub wal: Vec<(ConnectionId, WalRequest)>,
    /// Link events for the cluster membership.
    pub links: Vec<(ClientNumber, LinkEvent)>,
    /// The shard's replica links, with the frames received on them.
    pub replica_links: ReplicaLinks,
    /// Links that start or stop compressing their output.
    pub compressions: Vec<(ConnectionId, bool)>,
    /// Leaf nodes that start S2 framing, and whether their output is compressed.
    pub framings: Vec<(ConnectionId, bool)>,
    /// Links that request a measurement of their socket's send queue.
    pub send_queue_probes: Vec<ConnectionId>,
    /// The requests of MQTT clients to their session stores.
    pub uplinks: Uplinks,
    /// Other sessions to close. The shard closes them only after it has handled an entry of
    /// `changed`, so the requester must add itself there too.
    pub to_close: Vec<(ConnectionId, CloseReason)>,
    /// The slots whose owners have a new deadline, a new account, or more work than the budget
    /// allowed.
    pub changed: Vec<ConnectionId>,
}

/// Why a session ends.
#[derive(Clone, Copy, Debug)]
pub struct CloseInfo<'a> {
    pub reason: CloseReason,
    /// The backlog of a slow consumer.
    pub slow_consumer: Option<&'a SlowConsumer>,
}

impl From<CloseReason> for CloseInfo<'_> {
    fn from(reason: CloseReason) -> Self {
        CloseInfo {
            reason,
            slow_consumer: None,
        }
    }
}
