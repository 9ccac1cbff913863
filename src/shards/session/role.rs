//! What a shard asks of a session, whatever its role.
//!
//! A role has a file or a folder of its own in `session`, and implements [`Role`] there. Most
//! methods do nothing unless a role needs them.

use super::client::mqtt::uplink::Uplinks;
use super::close::CloseReason;
use super::description::Description;
use super::endpoint::Endpoint;
use super::intake::Intake;
use super::replica_link::ReplicaLinks;
use super::session_move::Immovable;
use super::settings::Settings;
use super::slow_consumer::SlowConsumer;
use super::status::ServerStatus;
use crate::grants::RecentFacts;
use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::failures::FailureTable;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_base::log::Log;
use trunkline_configuration::model::JetstreamLimits;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::file_work::WalNews;
pub use trunkline_jetstream::file_work::{FileDone, FileWork, WalRequest};
use trunkline_jetstream::ids::StreamId;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::handshake::{ClientFacts, Greeting};
use trunkline_routing::account::Change;
use trunkline_routing::auth::{Check, CheckResult};
use trunkline_routing::interest::SubscriptionId;
use trunkline_routing::links::LinkNews;
use trunkline_routing::router::Asked;
use trunkline_routing::router::{Delivery, Router};
use trunkline_routing::services::Services;
use trunkline_routing::tracing::Traces;

/// `Err`: the connection must be closed.
pub type Handled = Result<(), CloseReason>;

/// The protocol of one kind of peer, and its state for one connection.
///
/// `receive`, `deadline` and `tick` drive it: bytes and time go in, and what it has to say goes
/// into its outbox. The other methods tell it what else has happened.
///
/// It does not require `Debug`, because each crate that uses `dyn Role` would then compile the
/// `Debug` of all types in a shard.
pub trait Role {
    fn endpoint(&self) -> &Endpoint;

    fn endpoint_mut(&mut self) -> &mut Endpoint;

    /// The account that the session acts in. If it changes, the session says so in
    /// [`Requests::changed`].
    fn account(&self) -> AccountId;

    /// What the monitor may show. `None` if the peer is no client of the server: then the session
    /// does not count towards limits on clients, and lame duck mode does not close it.
    fn describe(&self) -> Option<Description<'_>> {
        None
    }

    /// Sends the first line, before any byte of the peer is taken in.
    fn greet(&mut self, _how: Greeting, _context: &mut Context<'_>) {}

    /// The stages below the session are ready: from now on bytes may come, and timers run.
    fn open(&mut self, _facts: ClientFacts, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// Takes in bytes of the peer; says how many. It takes all of them unless the budget of the
    /// router is spent. The shard hands in the rest again, before any later byte.
    fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, CloseReason>;

    /// Messages have come to its sink. Only a session without a socket has one.
    fn take_in(&mut self, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// The session's account has JetStream with these limits from now on, on a server with those
    /// settings, or has none any more. Only hosts are told.
    fn serve_account(
        &mut self,
        _terms: Option<(JetstreamLimits, Arc<Server>)>,
        _context: &mut Context<'_>,
    ) {
    }

    /// Clients of the session's account have begun or ended subscriptions, on any shard, of the
    /// patterns with these hashes. Only hosts are told.
    fn clients_changed(&mut self, _patterns: &[u64]) {}

    /// The system's clock has stepped, so what is due at a date is due at another [`Now`].
    fn follow_clock(&mut self, _context: &Context<'_>) {}

    /// The server stops. Only hosts are told: they have to write what clients have said.
    fn stop(&mut self, _context: &mut Context<'_>) {}

    /// Work on a file is done that the session has given to [`Requests::wal`].
    fn file_done(&mut self, _done: FileDone, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// The shard's write-ahead log has news about a stream of the session.
    fn hear_wal(&mut self, _stream: StreamId, _news: WalNews) {}

    /// When [`Role::tick`] has something to do.
    fn deadline(&self) -> Now {
        Now::NEVER
    }

    /// Does what is due.
    fn tick(&mut self, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// The connection is closed when its peer takes nothing for this time. `None` for never.
    fn write_deadline(&self, settings: &Settings) -> Option<Duration> {
        Some(settings.options.write_deadline)
    }

    /// Whether the session takes in bytes at present. `None` for a role that is never paused.
    fn intake(&mut self) -> Option<&mut Intake> {
        None
    }

    /// Ends a pause, and handles the bytes that came meanwhile.
    fn resume(&mut self, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// A check that the session has given to [`Requests::checks`] has ended.
    fn checked(&mut self, _result: CheckResult, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// The settings of the context have taken the place of those `before`. The session hears this
    /// before it does anything under the new ones.
    fn reload(&mut self, _before: &Settings, _context: &mut Context<'_>) -> Handled {
        Ok(())
    }

    /// Fails if the new settings leave no room for this session. Says `false` if it has to be asked
    /// again, because the session has not taken over its new permissions yet.
    fn keep_to_limits(&mut self, _context: &mut Context<'_>) -> Result<bool, CloseReason> {
        Ok(true)
    }

    /// Sends `INFO` because something in it has changed. Says `false` if the peer would not
    /// understand it.
    fn send_info(&self, _info: &ServerInfo, _context: &mut Context<'_>) -> bool {
        false
    }

    /// A message with this reply subject was delivered to the peer: it may answer.
    fn note_request(&mut self, _asked: &Asked, _context: &mut Context<'_>) {}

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

    /// Whether the session can go on on another shard.
    fn may_move(&self) -> Result<(), Immovable> {
        Err(Immovable::NoSuchClient)
    }

    /// The session has come to the shard of the context. There it has this name, and these
    /// subscriptions in the place of its former ones.
    fn arrive(
        &mut self,
        id: ConnectionId,
        _subscriptions: &[SubscriptionId],
        _context: &mut Context<'_>,
    ) {
        self.endpoint_mut().id = id;
    }

    /// The connection is about to be closed: says goodbye, ends the subscriptions, and reports the
    /// end where it has to be reported. Says `false` if the budget was not enough for all
    /// subscriptions.
    fn end(&mut self, ending: Ending<'_>, context: &mut Context<'_>) -> bool;

    /// Ends more subscriptions after [`Role::end`]; says whether all have ended.
    fn end_subscriptions(&mut self, _context: &mut Context<'_>) -> bool {
        true
    }
}

/// What a session may use while it runs.
#[derive(Debug)]
pub struct Context<'a> {
    pub router: &'a mut Router,
    /// For messages that may go on into another account.
    pub services: &'a mut Services,
    pub traces: &'a mut Traces,
    pub settings: &'a Settings,
    pub status: &'a ServerStatus,
    pub log: &'a mut Log,
    pub requests: &'a mut Requests,
    pub now: Now,
}

impl Context<'_> {
    /// Sends a message to a shard, which may be this one.
    pub fn send_host_message(
        &mut self,
        to: ShardId,
        account: AccountId,
        message: Box<dyn Any + Send>,
    ) {
        if to == self.router.lanes.shard() {
            self.requests.host_messages.push_back((account, message))
        } else {
            self.router.lanes.send_host_message(to, account, message)
        }
    }
}

/// What sessions want from their shard. The shard sees to it when the session has returned.
#[derive(Debug, Default)]
pub struct Requests {
    /// What logins and grants need from other threads.
    pub checks: Vec<(ConnectionId, Check)>,
    /// What JetStream has lately told grants of its streams and consumers.
    pub recent_facts: RecentFacts,
    /// What the shard has refused, dropped or given up.
    pub failures: FailureTable,
    /// Accounts that have one client more or less.
    pub account_changes: Vec<Change>,
    /// New events for the history of streams.
    #[allow(
        clippy::vec_box,
        reason = "each becomes an `Effect`, which must stay small"
    )]
    pub history: Vec<Box<trunkline_jetstream::history::Event>>,
    /// In operator mode: accounts to load for their streams or for links, without a client.
    pub wanted_accounts: Vec<String>,
    /// Messages for a host or the coordinator on this shard, each with the account of the host.
    pub host_messages: VecDeque<(AccountId, Box<dyn Any + Send>)>,
    /// Work on the files of streams, and all else for the write-ahead log.
    pub wal: Vec<(ConnectionId, WalRequest)>,
    /// What the membership of the cluster must know of links.
    pub links: Vec<(ClientNumber, LinkNews)>,
    /// The replica links of the shard, with the frames that have come on them.
    pub replica_links: ReplicaLinks,
    /// Links that begin or cease to compress what they send.
    pub compressions: Vec<(ConnectionId, bool)>,
    /// Leaf nodes that begin the frames of S2, and whether what is sent is compressed.
    pub framings: Vec<(ConnectionId, bool)>,
    /// Links that want to know how far their bytes have come.
    pub measurements: Vec<ConnectionId>,
    /// What MQTT clients have for their session stores.
    pub uplinks: Uplinks,
    /// Other sessions that are to be closed.
    pub dismissed: Vec<(ConnectionId, CloseReason)>,
    /// Sessions that have another deadline, another account, or more to do than their turn allowed.
    pub changed: Vec<ConnectionId>,
}

/// Why a session ends.
#[derive(Clone, Copy, Debug)]
pub struct Ending<'a> {
    pub reason: CloseReason,
    /// For a slow consumer: what was too much for it.
    pub slow: Option<&'a SlowConsumer>,
}

impl From<CloseReason> for Ending<'_> {
    fn from(reason: CloseReason) -> Self {
        Ending { reason, slow: None }
    }
}
