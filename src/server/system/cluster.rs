//! The events exchanged between the system services of all servers that share a system account,
//! over routes, gateways and leaf nodes. Subjects and JSON are nats-server's (`events.go`).
//!
//! Invariant: a message from another server only updates state. The resulting work is batched, so a
//! flood of messages is not amplified.

use super::catalogue::PeerEvent;
use super::envelope::{EnvelopeWriter, json};
use super::handler::{Publication, RequestHandler, SubscriberQuery, account_in};
use super::peers::{Counts, Peers};
use super::sums::{Sum, Sums};
use super::{UNAVAILABLE, publish, trouble_notes};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_monitor::MonitorContext;
use trunkline_net::conversation::{LocalClient, ReceivedMessage};
use trunkline_protocols::events::LeafConnected;
use trunkline_routing::account::{Account, Accounts};

/// Minimum interval between two greetings. A greeting republishes this server's statistics and
/// client counts for a newly seen server.
const GREETINGS_APART: Duration = Duration::from_millis(250);
const SWEEPS_APART: Duration = Duration::from_secs(30);
/// Maximum number of clients closed before other events are handled.
pub(super) const CLOSED_AT_ONCE: u32 = 256;
/// Prefix of the subject on which a server receives client counts. The server's id follows.
pub(super) const COUNTS_INBOX: &str = "$SYS._INBOX_.";
/// Prefix of a server's other reply subjects. The hash of its name follows.
pub(super) const INBOX: &str = "$SYS._INBOX.";

/// The state of the other servers, and the pending work that their messages have caused.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    peers: Peers,
    sums: Sums,
    has_newcomer: bool,
    greets_from: Now,
    sweeps_at: Now,
    /// Accounts whose client count must be sent to the other servers.
    to_tell: BTreeSet<AccountId>,
    /// Accounts whose client count must be requested from the other servers.
    to_ask: BTreeSet<AccountId>,
    /// Accounts with more clients or leaf nodes than their limits allow.
    crowded: BTreeSet<AccountId>,
}

/// The events that must now be sent to the other servers.
#[derive(Debug)]
pub(super) struct DueEvents {
    /// A new server has appeared, and needs this server's statistics.
    pub(super) has_newcomer: bool,
    pub(super) accounts: Vec<AccountId>,
}

/// The relevant fields of a statistics event, or of an account's client count event.
#[derive(Deserialize)]
struct Update {
    server: Identity,
    #[serde(default)]
    acc: String,
    #[serde(default)]
    conns: u32,
    #[serde(default)]
    leafnodes: u32,
}

#[derive(Deserialize)]
struct Identity {
    id: String,
    #[serde(default)]
    name: String,
}

impl Cluster {
    /// Handles a message from another server. Invalid messages are ignored.
    pub(super) fn hear(
        &mut self,
        event: PeerEvent,
        message: &ReceivedMessage,
        context: &Rc<MonitorContext>,
        conversation: &mut LocalClient,
    ) {
        let token = |place| message.subject.split('.').nth(place).unwrap_or_default();
        match event {
            PeerEvent::Update => self.handle_update(&message.body, context),
            // In `$SYS.SERVER.<id>.SHUTDOWN`, token 2 is the server's id.
            PeerEvent::Departure => self.peers.depart(token(2)),
            PeerEvent::SubscriptionCount => {
                let count = String::from_utf8_lossy(&message.body).parse().unwrap_or(0);
                let number = token(3).parse().unwrap_or(0);
                publish(self.sums.add(number, count).map(answer_of), conversation);
            }
            PeerEvent::TroubleNotes => trouble_notes::hear(&message.body, context, conversation),
            PeerEvent::Measurement => {}
        }
        self.apply_counts(context);
    }

    /// Intercepts another server's request for an account's client count, and returns whether the
    /// message was one. The regular client count event serves as the response, because a separate
    /// response could arrive after a newer event.
    pub(super) fn takes_request(
        &mut self,
        message: &ReceivedMessage,
        context: &MonitorContext,
    ) -> bool {
        let state = context.server_state();
        let is_taken = state.options.has_peers() && message.reply.starts_with(COUNTS_INBOX);
        let name = account_in(&message.subject).filter(|_| is_taken);
        let account = name.and_then(|name| state.accounts.named(name.as_bytes()));
        self.to_tell.extend(account);
        is_taken
    }

    /// Handles a new server state, which may have different links or accounts.
    pub(super) fn refresh(&mut self, before: &MonitorContext, context: &MonitorContext) {
        let old = &before.server_state().accounts;
        let state = context.server_state();
        if state.options.trust().is_some() && !std::sync::Arc::ptr_eq(old, &state.accounts) {
            self.find_crowded(old, &state.accounts);
        }
        if !state.options.has_peers() {
            return;
        }
        self.peers.link(&state.mesh.server_ids, context.clock());
        if !std::sync::Arc::ptr_eq(old, &state.accounts) {
            for account in state.accounts.changed_since(old).iter().copied() {
                let name = state.accounts.name(account);
                if old.named(name.as_bytes()) != Some(account) {
                    self.peers.forget_account(account);
                    self.to_ask.insert(account);
                }
            }
        }
        self.apply_counts(context);
    }

    /// Records the accounts whose new tokens allow fewer clients than they have.
    fn find_crowded(&mut self, old: &Accounts, accounts: &Accounts) {
        let is_crowded = |id: &AccountId| accounts.get(*id).is_some_and(is_over_limit);
        if accounts.succeeds(old) {
            let changed = accounts.changed_since(old);
            self.crowded
                .extend(changed.iter().copied().filter(is_crowded));
        } else {
            self.crowded
                .extend(accounts.iter().map(|(id, _)| id).filter(is_crowded));
        }
    }

    /// Does the part of a response that involves other servers: broadcasts the silencing of an
    /// alert, or requests their share of a subscriber count. Returns the response if it can be
    /// published now.
    pub(super) fn complete(
        &mut self,
        mut answer: Publication,
        context: &MonitorContext,
        conversation: &mut LocalClient,
    ) -> Option<Publication> {
        if let Some(notes) = answer.for_peers.take() {
            notes.send(context, conversation);
        }
        let Some(SubscriberQuery {
            account,
            count,
            body,
        }) = answer.query.take()
        else {
            return Some(answer);
        };
        let servers = self.peers.servers_in(account);
        if servers == 0 {
            return Some(answer);
        }
        match self
            .sums
            .begin(&answer.subject, count, servers, context.clock())
        {
            Some(number) => {
                let hash = trunkline_protocols::events::server_hash(
                    &context.server_state().info.server_name,
                );
                let reply = format!("{INBOX}{hash}.{number}");
                conversation.queue_request("$SYS.REQ.ACCOUNT.NSUBS", &reply, b"", &body);
            }
            None => conversation.queue_publish(&answer.subject, UNAVAILABLE, b""),
        }
        None
    }

    /// When [`Cluster::work`] is next due.
    pub(super) fn next_at(&self) -> Now {
        let lists = [&self.to_tell, &self.to_ask, &self.crowded];
        if lists.iter().any(|list| !list.is_empty()) {
            return Now::ZERO;
        }
        let greets_at = self.has_newcomer.then_some(self.greets_from);
        self.sums.next_at().min(greets_at.unwrap_or(Now::NEVER))
    }

    /// Does the work that is due, and returns the events that the caller must publish.
    pub(super) async fn work(
        &mut self,
        handler: &RequestHandler,
        conversation: &mut LocalClient,
    ) -> DueEvents {
        let context = &*handler.context;
        let now = context.clock();
        let state = context.server_state();
        while let Some(sum) = self.sums.expired(now) {
            publish(Some(answer_of(sum)), conversation);
        }
        // No separate timer is needed: this function runs whenever the statistics are published, at
        // least every ten seconds.
        if now >= self.sweeps_at {
            self.sweeps_at = now.after(SWEEPS_APART);
            self.peers.sweep(now);
            self.apply_counts(context);
        }
        let greets = self.has_newcomer && now >= self.greets_from;
        if greets {
            self.has_newcomer = false;
            self.greets_from = now.after(GREETINGS_APART);
            for (id, account) in state.accounts.iter() {
                self.to_tell.insert(id);
                if state.options.gateway.is_some() && account.leafnodes() > 0 {
                    announce_leafs(&account.name, handler, conversation);
                }
                let limits = &account.limits;
                if limits.connections_max.is_some() || limits.leafnodes_max.is_some() {
                    self.to_ask.insert(id);
                }
            }
        }
        for account in std::mem::take(&mut self.to_ask) {
            ask_for_counts(state.accounts.name(account), context, conversation);
        }
        if let Some(account) = self.crowded.pop_first() {
            let closed = context.close_surplus(account, CLOSED_AT_ONCE).await;
            // Check again: there may be more, or a client may have moved to another shard in the
            // meantime.
            if handler.or_log(closed).is_some_and(|closed| closed > 0) {
                self.crowded.insert(account);
            }
        }
        let has_clients = |id: &AccountId| {
            let account = state.accounts.get(*id).filter(|_| *id != AccountId::GLOBAL);
            account.is_some_and(Account::is_in_use)
        };
        let to_tell = std::mem::take(&mut self.to_tell).into_iter();
        DueEvents {
            has_newcomer: greets,
            accounts: to_tell.filter(has_clients).collect(),
        }
    }

    fn handle_update(&mut self, body: &[u8], context: &MonitorContext) {
        let state = context.server_state();
        let update = serde_json::from_slice::<Update>(body).ok();
        let Some(update) = update.filter(|update| update.server.id != state.info.server_id) else {
            return;
        };
        let Identity { id, name } = &update.server;
        context
            .trends
            .restarts
            .borrow_mut()
            .record_running(name, id, context.clock());
        self.has_newcomer |= self.peers.hear(id, context.clock());
        if let Some(account) = state.accounts.named(update.acc.as_bytes()) {
            let counts = Counts {
                clients: update.conns,
                leafs: update.leafnodes,
            };
            self.peers.count(&update.server.id, account, counts);
        }
    }

    /// Updates each account's count of clients and leaf nodes on other servers.
    fn apply_counts(&mut self, context: &MonitorContext) {
        context.set_distant_servers(self.peers.distant_count());
        for (id, counts) in self.peers.take_changed() {
            if let Some(account) = context.server_state().accounts.get(id) {
                account.set_remote_connections(counts.clients);
                account.set_remote_leafnodes(counts.leafs);
                if is_over_limit(account) {
                    self.crowded.insert(id);
                }
            }
        }
    }
}

fn is_over_limit(account: &Account) -> bool {
    account.surplus() > 0 || account.leaf_surplus() > 0
}

/// Whether an account name can be used in a subject, which cannot contain white space.
fn fits_subject(account: &str) -> bool {
    !account.is_empty() && !account.contains(char::is_whitespace)
}

/// Repeats the leaf node connect event, for a server that has missed it.
fn announce_leafs(account: &str, handler: &RequestHandler, conversation: &mut LocalClient) {
    if fits_subject(account) {
        let time = EnvelopeWriter::time(&handler.context);
        let server = handler.envelope.stamp(&handler.context, &time);
        let event = json(&LeafConnected { server, account });
        conversation.queue_publish(&LeafConnected::subject(account), b"", &event);
    }
}

fn ask_for_counts(account: &str, context: &MonitorContext, conversation: &mut LocalClient) {
    if fits_subject(account) {
        let subject = format!("$SYS.REQ.ACCOUNT.{account}.CONNS");
        let reply = format!("{COUNTS_INBOX}{}", context.server_state().info.server_id);
        conversation.queue_request(&subject, &reply, b"", b"");
    }
}

fn answer_of(sum: Sum) -> Publication {
    Publication::plain(&sum.reply, json(&sum.count))
}
