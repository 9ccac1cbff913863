//! The protocol state of one peer, by role.
//!
//! A shard drives a [`Session`] through [`Role`], without knowing which role it has. To add a role:
//! 1. add its file here, and implement [`Role`] in it;
//! 2. add a variant to [`Session`], a constructor, and an arm to each `match` below.
//!
//! | roles | |
//! |---|---|
//! | `client` | a NATS or MQTT client, and in `mqtt` the agent of MQTT clients |
//! | `client::leaf` | the login of an inbound leaf node, until it becomes a link |
//! | `internal_client` | the server as a client of its own system account |
//! | `route` | a link to another server: a route, a leaf node or a gateway |
//! | `replica_link` | a link to a shard of another server, for the Raft frames of streams |
//!
//! | building blocks of roles | |
//! |---|---|
//! | `connected_user` | a client's identity, permissions, publishes and subscriptions |
//! | `profile`, `permissions` | its parts: the client's self-description; its publish permissions |
//! | `revocation` | closes a client whose certificate is revoked |
//! | `endpoint` | the peer's address, its name in the log, and short responses to it |
//! | `member` | the account that a session acts in, with its limits |
//! | `subscriptions` | subscriptions, by the peer's identifiers |
//! | `reserved_subjects` | the subjects that not every publisher may reach |
//! | `carry` | input that cannot be handled yet |
//! | `intake` | whether input is handled or buffered |
//! | `liveness` | pings |
//! | `throttle` | rate limits: when a client may publish its next message |
//! | `session_move` | why a session cannot move to another shard |
//! | `client_event` | the JSON of client events |
//!
//! | between a session and its shard | |
//! |---|---|
//! | `role` | the calls that a shard makes to a session of any role |
//! | `settings` | the options, and everything compiled from them |
//! | `status` | server state that is not configuration, such as lame duck mode |
//! | `close` | why a connection is closed |
//!
//! | for monitoring, the log and events | |
//! |---|---|
//! | `description` | a read-only view of a client |
//! | `record` | snapshots of connections and subscriptions, which can leave their shard |
//! | `slow_consumer` | a client that did not keep up, and its backlog |
//!
//! Invariant: a session is one owned value. It refers to its shard's tables only by ID: its own
//! [`ConnectionId`], those of its subscriptions, and a possibly stale reference into the routing
//! cache.

mod carry;
pub(crate) mod client;
mod client_event;
pub mod close;
mod connected_user;
pub mod description;
pub mod endpoint;
pub(crate) mod failures;
pub mod intake;
mod internal_client;
mod liveness;
mod member;
mod permissions;
mod profile;
pub mod record;
pub mod replica_link;
pub(crate) mod reserved_subjects;
mod revocation;
pub mod role;
pub mod route;
pub mod session_move;
pub mod settings;
pub mod slow_consumer;
pub mod status;
pub(crate) mod subscriptions;
pub mod throttle;

use client::Client;
use client::mqtt::agent::Agent;
use close::CloseReason;
use internal_client::InternalClient;
use replica_link::ReplicaLink;
use role::{Context, Role};
use route::Route;
use std::ops::{Deref, DerefMut};
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::wire::handshake::Greeting;
use trunkline_routing::links::{LinkInfo, ReplicaLinkInfo};

/// The protocol state of one peer.
#[derive(Debug)]
pub enum Session {
    Client(Box<Client>),
    Internal(Box<InternalClient>),
    Route(Box<Route>),
    Agent(Box<Agent>),
    ReplicaLink(Box<ReplicaLink>),
}

/// A session that can migrate to another shard.
#[derive(Debug)]
pub enum MovableSession {
    Client(Box<Client>),
    Route(Box<Route>),
}

impl Session {
    /// Creates a client that has yet to be greeted and opened. Its outbox must be open.
    pub fn client(
        id: ConnectionId,
        number: ClientNumber,
        address: PeerAddress,
        kind: ConnectionType,
        context: &mut Context<'_>,
    ) -> Session {
        Session::Client(Box::new(Client::new(id, number, address, kind, context)))
    }

    /// Creates a client without TLS or any other stage between its socket and its session.
    pub fn plain_client(
        id: ConnectionId,
        number: ClientNumber,
        address: PeerAddress,
        context: &mut Context<'_>,
    ) -> Session {
        let kind = ConnectionType::Standard;
        let mut client = Client::new(id, number, address, kind, context);
        client.greet(Greeting::PLAIN, context);
        client.start(context);
        Session::Client(Box::new(client))
    }

    /// The server as a client of `account`.
    pub fn internal(id: ConnectionId, account: AccountId, context: &mut Context<'_>) -> Session {
        Session::Internal(Box::new(InternalClient::new(id, account, context)))
    }

    /// The agent of the MQTT clients of `account`.
    pub fn agent(id: ConnectionId, account: AccountId, context: &mut Context<'_>) -> Session {
        Session::Agent(Box::new(Agent::new(id, account, context)))
    }

    /// A link to another server.
    pub fn route(id: ConnectionId, info: LinkInfo, context: &mut Context<'_>) -> Session {
        Session::Route(Box::new(Route::from_handshake(id, info, context)))
    }

    /// A link to a shard of another server, for the Raft frames of streams.
    pub fn replica_link(
        id: ConnectionId,
        info: ReplicaLinkInfo,
        context: &mut Context<'_>,
    ) -> Session {
        Session::ReplicaLink(Box::new(ReplicaLink::new(id, info, context)))
    }

    /// Whether this is a logged-in leaf node that must become a link.
    pub fn is_admitted_leaf(&self) -> bool {
        matches!(self, Session::Client(client) if client.is_admitted_leaf())
    }

    /// Converts an admitted leaf node into its link.
    pub fn into_link(self, context: &mut Context<'_>) -> Session {
        match self {
            Session::Client(client) => Session::Route(Box::new(Route::from_leaf(client, context))),
            other => other,
        }
    }

    pub fn as_route(&self) -> Option<&Route> {
        match self {
            Session::Route(route) => Some(route),
            _ => None,
        }
    }

    pub fn as_route_mut(&mut self) -> Option<&mut Route> {
        match self {
            Session::Route(route) => Some(route),
            _ => None,
        }
    }

    /// Converts the session for a move to another shard, if [`Role::check_movable`] allows it.
    pub fn into_movable(self) -> Option<MovableSession> {
        match self {
            Session::Client(client) => Some(MovableSession::Client(client)),
            Session::Route(route) => Some(MovableSession::Route(route)),
            Session::Internal(_) | Session::Agent(_) | Session::ReplicaLink(_) => None,
        }
    }

    pub fn id(&self) -> ConnectionId {
        self.endpoint().id
    }

    /// [`Role::receive`] with static dispatch.
    #[inline]
    pub fn receive(
        &mut self,
        bytes: &[u8],
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason> {
        match self {
            Session::Client(client) => client.receive(bytes, context),
            Session::Internal(client) => client.receive(bytes, context),
            Session::Route(route) => route.receive(bytes, context),
            Session::Agent(agent) => agent.receive(bytes, context),
            Session::ReplicaLink(link) => link.receive(bytes, context),
        }
    }
}

impl Deref for Session {
    type Target = dyn Role;

    fn deref(&self) -> &Self::Target {
        match self {
            Session::Client(client) => &**client,
            Session::Internal(client) => &**client,
            Session::Route(route) => &**route,
            Session::Agent(agent) => &**agent,
            Session::ReplicaLink(link) => &**link,
        }
    }
}

impl DerefMut for Session {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Session::Client(client) => &mut **client,
            Session::Internal(client) => &mut **client,
            Session::Route(route) => &mut **route,
            Session::Agent(agent) => &mut **agent,
            Session::ReplicaLink(link) => &mut **link,
        }
    }
}

impl From<MovableSession> for Session {
    fn from(session: MovableSession) -> Session {
        match session {
            MovableSession::Client(client) => Session::Client(client),
            MovableSession::Route(route) => Session::Route(route),
        }
    }
}
