//! Messages between threads: directives to the shards, and reports from them. *Control path.*
//!
//! A shard's mailbox is in `doorbell`. It is bounded, and a shard handles a few directives per turn
//! (one pass of its event loop).

use super::pump::socket_move::MovedConnection;
use super::stats_request::StatsRequest;
use std::convert::Infallible;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use tokio::sync::oneshot;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_base::peer_address::PeerAddress;
use trunkline_disk::workers::Completion;
use trunkline_jetstream::host::{PurgeProgress, RecoveredPart};
use trunkline_os::machine::cores::ThreadId;
use trunkline_protocols::wire::handshake::RelayedHandshake;
use trunkline_protocols::wire::listener::{ListenerId, ListenerPolicies};
use trunkline_protocols::wire::stages::Stages;
use trunkline_routing::auth::{Check, CheckResult};
use trunkline_routing::links::{LinkCommand, LinkInfo, ReplicaLinkInfo};
use trunkline_shards::session::session_move::{MoveError, MoveTarget};
use trunkline_shards::session::settings::Settings;
use trunkline_shards::shard::Shard;
use trunkline_shards::shard::command::{Command, CommandResponse};
use trunkline_shards::shard::connection_move::MoveRemainder;

/// A command to a shard.
#[derive(Debug)]
pub enum Directive {
    /// Adopt a new connection.
    Adopt(NewConnection),
    /// For shard 0: assign this connection from the HTTP thread to a shard.
    Assign(Accepted),
    /// This connection's check (slow work for another thread, such as verifying a password) has
    /// finished.
    CheckDone(ConnectionId, CheckResult),
    /// This connection's check was evicted to make room for one from another address.
    CheckDropped(ConnectionId),
    /// A store thread has completed some work.
    StoreDone(Completion),
    /// Switch to a new configuration. Send [`Report::Reloaded`] once the resulting announcements
    /// have reached the other shards.
    Reload(Box<Reload>),
    /// Close the newest clients until this many are left.
    LimitClients(usize),
    /// For shard 0: all shards are ready, so accept connections.
    Accept,
    /// For shard 0: close the listening sockets. Send [`Report::StoppedAccepting`] once the last
    /// accepted connection has been handed to its shard.
    StopAccepting,
    /// Notify the clients that the server is about to stop, and close them one by one after the
    /// grace period. No new client arrives after this.
    LameDuck,
    /// Adopt one of the server's own connections, as a client of this account.
    AdoptInternal(OwnedFd, AccountId),
    /// Adopt a link to another server.
    Link(Box<NewLink>),
    ReplicaLink(Box<NewLink<ReplicaLinkInfo>>),
    /// Apply a command to the link with this number.
    LinkCommand(ClientNumber, LinkCommand),
    /// Run a command on the shard, and pass its outcome to the request's callback.
    Run(CommandRequest),
    /// Move a client to another shard.
    Move(MoveRequest),
    /// Adopt a connection that migrates from another shard.
    AdoptMoved(Box<MovedConnection>),
    /// The rest of a migrated connection's outbox.
    CompleteMove(Box<MoveRemainder>),
    /// Add a page to the response to monitoring queries.
    Query(StatsRequest),
    /// Run a function on the shard: to let the archive list or read streams, or to count another
    /// thread's failure.
    Call(ShardCall),
    /// Send [`Report::Alive`].
    Ping,
    /// Run the next step of deleting all streams of the named account, and report the progress.
    PurgeAccount(Arc<str>, oneshot::Sender<PurgeProgress>),
    /// Adopt streams that were not found at startup, and then drop the sender to signal completion.
    Inherit(Vec<RecoveredPart>, mpsc::Sender<Infallible>),
    /// The server is about to stop: transfer the leadership of its streams. The shard sends on the
    /// channel if the transfer is still in progress.
    HandOver(mpsc::Sender<()>),
    /// The server is about to stop: respond to pending pull requests. Drop the sender once the
    /// other shards have the responses for their clients.
    StopStreams(mpsc::Sender<Infallible>),
    /// Close all sessions and stop.
    ShutDown,
}

impl Directive {
    pub(super) fn has_socket(&self) -> bool {
        match self {
            Self::Adopt(_)
            | Self::Assign(_)
            | Self::AdoptInternal(..)
            | Self::Link(_)
            | Self::ReplicaLink(_)
            | Self::AdoptMoved(_) => true,
            Self::CheckDone(..)
            | Self::CheckDropped(_)
            | Self::StoreDone(_)
            | Self::Reload(_)
            | Self::LimitClients(_)
            | Self::Accept
            | Self::StopAccepting
            | Self::LameDuck
            | Self::LinkCommand(..)
            | Self::Run(_)
            | Self::Move(_)
            | Self::CompleteMove(_)
            | Self::Query(_)
            | Self::Call(_)
            | Self::Ping
            | Self::PurgeAccount(..)
            | Self::Inherit(..)
            | Self::HandOver(_)
            | Self::StopStreams(_)
            | Self::ShutDown => false,
        }
    }
}

/// A new connection.
#[derive(Debug)]
pub struct Accepted {
    pub socket: OwnedFd,
    /// The listener that accepted the connection.
    pub listener: ListenerId,
    pub origin: PeerAddress,
    /// The state of a handshake that the HTTP thread has already performed. `None` if the socket is
    /// the client's own, and its handshake has not started.
    pub relayed: Option<Box<RelayedHandshake>>,
}

/// A new connection for a shard.
#[derive(Debug)]
pub struct NewConnection {
    pub accepted: Accepted,
    pub number: ClientNumber,
    /// Whether the connection is within the connection limit. If not, the shard sends the client an
    /// error and closes it.
    pub is_within_limit: bool,
}

/// A connection to another server that has completed its handshake.
#[derive(Debug)]
pub struct NewLink<Facts = LinkInfo> {
    pub socket: OwnedFd,
    /// The TLS and compression layers between the socket and the session. `None` if there are none.
    pub stages: Option<Box<Stages>>,
    /// Bytes received after the handshake, already decoded by the stages.
    pub decoded: Vec<u8>,
    pub info: Facts,
}

/// A command for a shard, and a callback for its outcome.
pub struct CommandRequest {
    pub command: Command,
    /// Called on the shard's thread, between the steps of a turn. Must not block.
    pub reply: Box<dyn FnOnce(CommandResponse) + Send>,
}

impl fmt::Debug for CommandRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.command.fmt(f)
    }
}

/// A request to migrate a connection to another shard.
#[derive(Debug)]
pub struct MoveRequest {
    pub target: MoveTarget,
    pub to: ShardId,
    pub reply: MoveReply,
}

/// A callback that receives whether a connection has left for its new shard.
pub struct MoveReply(Box<dyn FnOnce(Result<(), MoveError>) + Send>);

impl MoveReply {
    /// The shard calls `callback` on its thread, between the steps of a turn. It must not block.
    pub fn new(callback: impl FnOnce(Result<(), MoveError>) + Send + 'static) -> MoveReply {
        MoveReply(Box::new(callback))
    }

    pub(super) fn send(self, outcome: Result<(), MoveError>) {
        (self.0)(outcome);
    }
}

impl fmt::Debug for MoveReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MoveReply")
    }
}

/// A function that runs on the shard's thread, between the steps of a turn. It must not block.
pub struct ShardCall(pub Box<dyn FnOnce(&mut Shard) + Send>);

impl fmt::Debug for ShardCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardCall")
    }
}

/// The part of a new configuration that applies to a shard.
#[derive(Clone, Debug)]
pub struct Reload {
    pub settings: Arc<Settings>,
    /// Applies to new connections.
    pub listener_policies: ListenerPolicies,
    /// Only used by shard 0.
    pub connections_max: u32,
}

/// A connection that waits for [`Directive::CheckDone`].
#[derive(Clone, Copy, Debug)]
pub struct WaitingLogin {
    pub shard: ShardId,
    pub connection: ConnectionId,
}

/// A check for the `lookup` thread: an auth callout, a token or a JetStream lookup.
pub type LookupJob = (WaitingLogin, Check);

/// A message from a shard to the supervisor.
#[derive(Debug)]
pub enum Report {
    /// The shard is serving, on this thread.
    Ready(ShardId, ThreadId),
    /// The shard has switched to a new configuration.
    Reloaded(ShardId),
    /// The shard is checking the credentials of connected clients again. This precedes the
    /// [`Report::Reloaded`] of the reload that caused it.
    Revalidating(ShardId),
    /// The last of those checks has ended.
    Revalidated(ShardId),
    /// The listeners are closed, and the last connection has been handed to its shard.
    StoppedAccepting(ShardId),
    /// The response to [`Directive::Ping`].
    Alive(ShardId),
    /// In lame duck mode: the shard's last client has disconnected.
    LameDuckDone(ShardId),
    /// A login needs the account with this public nkey.
    LoadAccountForLogin(WaitingLogin, String),
    /// A stream of the account with this public nkey is placed on this server.
    LoadAccountForStream(String),
    Stopped(ShardId),
    Failed(ShardId, String),
}

/// The channel for reports to the supervisor.
#[derive(Clone)]
pub struct Reports(Arc<dyn Fn(Report) + Send + Sync>);

impl Reports {
    /// The shards call `callback` on their threads, between the steps of a turn. It must not block.
    pub fn new(callback: impl Fn(Report) + Send + Sync + 'static) -> Reports {
        Reports(Arc::new(callback))
    }

    pub(super) fn send(&self, report: Report) {
        (self.0)(report);
    }
}

impl fmt::Debug for Reports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reports")
    }
}
