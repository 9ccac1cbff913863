//! Messages between threads: orders to the shards, and reports of the shards. *Control path.*
//!
//! The mailbox of a shard is in `doorbell`. It is bounded, and a shard takes a few directives per
//! turn.

use super::pulse::Pulse;
use super::pump::socket_move::MovedConnection;
use std::convert::Infallible;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use tokio::sync::oneshot;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_base::peer_address::PeerAddress;
use trunkline_disk::workers::Done;
use trunkline_jetstream::host::{Inherited, Purging};
use trunkline_os::machine::cores::ThreadId;
use trunkline_protocols::wire::handshake::Relayed;
use trunkline_protocols::wire::listener::{ListenerId, ListenerPolicies};
use trunkline_protocols::wire::stages::Stages;
use trunkline_routing::auth::{Check, CheckResult};
use trunkline_routing::links::{LinkFacts, LinkOrder, ReplicaLinkFacts};
use trunkline_shards::session::session_move::{Immovable, Mover};
use trunkline_shards::session::settings::Settings;
use trunkline_shards::shard::Shard;
use trunkline_shards::shard::command::{Command, Outcome};
use trunkline_shards::shard::connection_move::Rest;
use trunkline_shards::shard::survey::{SurveyPage, SurveyQuery};

/// An order to a shard.
#[derive(Debug)]
pub enum Directive {
    /// Take in a new connection.
    Adopt(Arrival),
    /// For shard 0: give this connection of the thread for HTTP to a shard.
    Place(Accepted),
    /// The check of this connection has ended.
    Checked(ConnectionId, CheckResult),
    /// The check of this connection has made room for that of another address.
    Unchecked(ConnectionId),
    /// A thread of the store has done some work.
    Stored(Done),
    /// Change to another configuration. Send [`Report::Reloaded`] when the other shards know what
    /// they must know of it.
    Reload(Box<Reload>),
    /// Close the newest clients until so many are left.
    KeepAtMost(usize),
    /// For shard 0: all shards are ready, so accept connections.
    Accept,
    /// For shard 0: close the listening sockets. Send [`Report::StoppedAccepting`] when the last
    /// accepted connection is on its way to its shard.
    StopAccepting,
    /// Tell the clients that the server is about to stop, and close them one by one after the grace
    /// period. No client comes after this.
    LameDuck,
    /// Take in a connection of the server itself, as a client of this account.
    Host(OwnedFd, AccountId),
    /// Take in a link to another server.
    Link(Box<NewLink>),
    ReplicaLink(Box<NewLink<ReplicaLinkFacts>>),
    /// Do this with the link of that number.
    Order(ClientNumber, LinkOrder),
    Run(CommandRequest),
    /// Move a client to another shard.
    Move(MoveRequest),
    /// Go on with a connection of another shard.
    TakeOver(Box<MovedConnection>),
    /// The rest of the outbox of such a connection.
    Complete(Box<Rest>),
    Answer(SurveyRequest),
    /// Let the archive list or read streams, or count a failure of another thread.
    Call(ShardCall),
    /// Send [`Report::Alive`].
    SignOfLife,
    /// Do the next step of deleting all streams of the account with this name, and say how far that
    /// is.
    PurgeAccount(Arc<str>, oneshot::Sender<Purging>),
    /// Take in streams that the start has not found, and then drop the sender.
    Inherit(Vec<Inherited>, mpsc::Sender<Infallible>),
    /// The server is about to stop: let others lead its streams. Send if that is not done yet.
    HandOver(mpsc::Sender<()>),
    /// The server is about to stop: answer the pull requests that wait. Drop the sender when the
    /// other shards have the answers for their clients.
    StopStreams(mpsc::Sender<Infallible>),
    /// End all sessions and stop.
    ShutDown,
}

impl Directive {
    pub(super) fn has_socket(&self) -> bool {
        match self {
            Self::Adopt(_)
            | Self::Place(_)
            | Self::Host(..)
            | Self::Link(_)
            | Self::ReplicaLink(_)
            | Self::TakeOver(_) => true,
            Self::Checked(..)
            | Self::Unchecked(_)
            | Self::Stored(_)
            | Self::Reload(_)
            | Self::KeepAtMost(_)
            | Self::Accept
            | Self::StopAccepting
            | Self::LameDuck
            | Self::Order(..)
            | Self::Run(_)
            | Self::Move(_)
            | Self::Complete(_)
            | Self::Answer(_)
            | Self::Call(_)
            | Self::SignOfLife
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
    /// The listener that has accepted the connection.
    pub listener: ListenerId,
    pub origin: PeerAddress,
    /// `None` if the socket is the client's own, and its handshake has not begun.
    pub relayed: Option<Box<Relayed>>,
}

/// A new connection for a shard.
#[derive(Debug)]
pub struct Arrival {
    pub accepted: Accepted,
    pub number: ClientNumber,
    /// Whether there is room for the connection. If not, the shard says so to the client and closes
    /// it.
    pub is_welcome: bool,
}

/// A connection to another server whose handshake is over.
#[derive(Debug)]
pub struct NewLink<Facts = LinkFacts> {
    pub socket: OwnedFd,
    /// `None` without TLS and compression.
    pub stages: Option<Box<Stages>>,
    /// Bytes that have come after the handshake, and have passed the stages.
    pub opened: Vec<u8>,
    pub facts: Facts,
}

/// A command for a shard, and what to call with its outcome.
pub struct CommandRequest {
    pub command: Command,
    /// Called on the shard's thread, between the steps of a turn. It must not wait.
    pub reply: Box<dyn FnOnce(Outcome) + Send>,
}

impl fmt::Debug for CommandRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.command.fmt(f)
    }
}

/// A connection that is to move to another shard.
#[derive(Debug)]
pub struct MoveRequest {
    pub mover: Mover,
    pub to: ShardId,
    pub reply: MoveReply,
}

/// Learns whether a connection has left for its new shard.
pub struct MoveReply(Box<dyn FnOnce(Result<(), Immovable>) + Send>);

impl MoveReply {
    /// The shard calls `take` on its thread, between the steps of a turn. It must not wait.
    pub fn new(take: impl FnOnce(Result<(), Immovable>) + Send + 'static) -> MoveReply {
        MoveReply(Box::new(take))
    }

    pub(super) fn say(self, outcome: Result<(), Immovable>) {
        (self.0)(outcome);
    }
}

impl fmt::Debug for MoveReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MoveReply")
    }
}

/// A question to a shard, and what to call with the answer.
pub struct SurveyRequest {
    pub survey_query: SurveyQuery,
    /// Called on the shard's thread, between the steps of a turn. It must not wait.
    pub reply: SurveyReply,
}

/// Takes a page of the answer, and how busy the shard is.
pub type SurveyReply = Box<dyn FnOnce(SurveyPage, &Pulse) + Send>;

impl fmt::Debug for SurveyRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.survey_query.fmt(f)
    }
}

/// A function that runs on the shard's thread, between the steps of a turn. It must not wait.
pub struct ShardCall(pub Box<dyn FnOnce(&mut Shard) + Send>);

impl fmt::Debug for ShardCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardCall")
    }
}

/// The part of a new configuration that concerns a shard.
#[derive(Clone, Debug)]
pub struct Reload {
    pub settings: Arc<Settings>,
    /// For new connections.
    pub listener_policies: ListenerPolicies,
    /// For shard 0.
    pub connections_max: u32,
}

/// A connection that waits for [`Directive::Checked`].
#[derive(Clone, Copy, Debug)]
pub struct WaitingLogin {
    pub shard: ShardId,
    pub connection: ConnectionId,
}

/// A check for the thread of `lookup`: an auth callout, a token or an inquiry.
pub type LookupJob = (WaitingLogin, Check);

/// What a shard reports to the supervisor.
#[derive(Debug)]
pub enum Report {
    /// The shard serves, on this thread.
    Ready(ShardId, ThreadId),
    /// The shard has changed to a new configuration.
    Reloaded(ShardId),
    /// No more connections come: the last one is on its way to its shard.
    StoppedAccepting(ShardId),
    /// The answer to [`Directive::SignOfLife`].
    Alive(ShardId),
    /// In lame duck mode: the last client of the shard has gone.
    Deserted(ShardId),
    /// A login needs the account with this public nkey.
    AccountWanted(WaitingLogin, String),
    /// A stream of the account with this public nkey is placed on this server.
    AccountOfStream(String),
    Stopped(ShardId),
    Failed(ShardId, String),
}

/// The way of the reports to the supervisor.
#[derive(Clone)]
pub struct Reports(Arc<dyn Fn(Report) + Send + Sync>);

impl Reports {
    /// The shards call `take` on their threads, between the steps of a turn. It must not wait.
    pub fn new(take: impl Fn(Report) + Send + Sync + 'static) -> Reports {
        Reports(Arc::new(take))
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
