//! The events exchanged between the system services of all servers that share a system account,
//! over routes, gateways and leaf nodes. Subjects and JSON are nats-server's (`events.go`).
//!
//! Invariant: a message from another server only updates state. The resulting work is batched, so a
//! flood of messages is not amplified.

use super::catalogue::PeerEvent;
use super::envelope::{EnvelopeWriter, json};
use super::handler::{Publication, RequestHandler, account_from_subject};
use super::peers::{Counts, Peers};
use super::sums::{Sum, Sums};
use super::{UNAVAILABLE, alert_notes, publish};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_monitor::MonitorContext;
use trunkline_net::conversation::{LocalClient, ReceivedMessage};
use trunkline_protocols::events::LeafConnected;
use trunkline_routing::account::{Account, Accounts};

/// Minimum interval between two greetings. A greeting republishes this server's statistics and
/// client counts for a newly seen server.
const MIN_GREETING_INTERVAL: Duration = Duration::from_millis(250);
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of clients closed before other events are handled.
pub(super) const CLOSE_BATCH_SIZE: u32 = 256;
/// Prefix of the subject on which a server receives client counts. The server's id follows.
pub(super) const COUNTS_INBOX: &str = "$SYS._INBOX_.";
/// Prefix of a server's other reply subjects. The hash of its name follows.
pub(super) const SERVER_INBOX: &str = "$SYS._INBOX.";

/// The state of the other servers, and the pending work that their messages have caused.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    peers: Peers,
    subscriber_sums: Sums,
    has_new_peer: bool,
    next_greeting_at: MonoTime,
    next_sweep_at: MonoTime,
    /// Accounts whose client count must be sent to the other servers.
    counts_to_send: BTreeSet<AccountId>,
    /// Accounts whose client count must be requested from the other servers.
    counts_to_request: BTreeSet<AccountId>,
    /// Accounts with more clients or leaf nodes than their limits allow.
    over_limit: BTreeSet<AccountId>,
}

/// The events that must now be sent to the other servers.
#[derive(Debug)]
pub(super) struct DueEvents {
    /// A new server has appeared, and needs this server's statistics.
    pub(super) has_new_peer: bool,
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
    pub(super) fn handle_peer_event(
        &mut self,
        event: PeerEvent,
        message: &ReceivedMessage,
        context: &Rc<MonitorContext>,
        client: &mut LocalClient,
    ) {
        let subject_token = |index| message.subject.split('.').nth(index).unwrap_or_default();
        match event {
            PeerEvent::Update => self.handle_update(&message.body, context),
            // In `$SYS.SERVER.<id>.SHUTDOWN`, token 2 is the server's id.
            PeerEvent::Departure => self.peers.handle_shutdown(subject_token(2)),
            PeerEvent::SubscriptionCount => {
                let count = String::from_utf8_lossy(&message.body).parse().unwrap_or(0);
                let request_id = subject_token(3).parse().unwrap_or(0);
                let sum = self.subscriber_sums.add(request_id, count);
                publish(sum.map(sum_response), client);
            }
            PeerEvent::AlertNotes => alert_notes::handle_notes(&message.body, context, client),
            PeerEvent::Measurement => {}
        }
        self.apply_counts(context);
    }

    /// Intercepts another server's request for an account's client count, and returns whether the
    /// message was one. The regular client count event serves as the response, because a separate
    /// response could arrive after a newer event.
    pub(super) fn intercept_count_request(
        &mut self,
        message: &ReceivedMessage,
        context: &MonitorContext,
    ) -> bool {
        let state = context.server_state();
        if !state.options.has_peers() || !message.reply.starts_with(COUNTS_INBOX) {
            return false;
        }
        if let Some(name) = account_from_subject(&message.subject)
            && let Some(account) = state.accounts.find_by_name(name.as_bytes())
        {
            self.counts_to_send.insert(account);
        }
        true
    }

    /// Handles a new server state, which may have different links or accounts.
    pub(super) fn refresh(&mut self, previous: &MonitorContext, context: &MonitorContext) {
        let old = &previous.server_state().accounts;
        let state = context.server_state();
        if state.options.trust().is_some() && !std::sync::Arc::ptr_eq(old, &state.accounts) {
            self.find_over_limit(old, &state.accounts);
        }

        if !state.options.has_peers() {
            return;
        }

        self.peers
            .set_linked(&state.mesh.server_ids, context.clock());
        if !std::sync::Arc::ptr_eq(old, &state.accounts) {
            for account in state.accounts.changed_since(old).iter().copied() {
                let name = state.accounts.name(account);
                if old.find_by_name(name.as_bytes()) != Some(account) {
                    self.peers.forget_account(account);
                    self.counts_to_request.insert(account);
                }
            }
        }
        self.apply_counts(context);
    }

    /// Records the accounts whose new tokens allow fewer clients than they have.
    fn find_over_limit(&mut self, old: &Accounts, accounts: &Accounts) {
        let exceeds_limit = |id: &AccountId| accounts.get(*id).is_some_and(is_over_limit);
        if accounts.is_successor_of(old) {
            let changed = accounts.changed_since(old);
            self.over_limit
                .extend(changed.iter().copied().filter(exceeds_limit));
        } else {
            self.over_limit
                .extend(accounts.iter().map(|(id, _)| id).filter(exceeds_limit));
        }
    }

    /// Does the part of a response that involves other servers: broadcasts the silencing of an
    /// alert, or requests their share of a subscriber count. Returns the response if it can be
    /// published now.
    pub(super) fn finish_response(
        &mut self,
        mut response: Publication,
        context: &MonitorContext,
        client: &mut LocalClient,
    ) -> Option<Publication> {
        if let Some(notes) = response.for_peers.take() {
            notes.send(context, client);
        }

        let Some(query) = response.subscriber_query.take() else {
            return Some(response);
        };
        let servers = self.peers.server_count_in(query.account);
        if servers == 0 {
            return Some(response);
        }

        let sums = &mut self.subscriber_sums;
        match sums.start_sum(&response.subject, query.count, servers, context.clock()) {
            Some(request_id) => {
                let name = &context.server_state().info.server_name;
                let hash = trunkline_protocols::events::server_hash(name);
                let reply = format!("{SERVER_INBOX}{hash}.{request_id}");
                client.queue_request("$SYS.REQ.ACCOUNT.NSUBS", &reply, b"", &query.body);
            }
            None => client.queue_publish(&response.subject, UNAVAILABLE, b""),
        }
        None
    }

    /// When [`Cluster::run_due_work`] is next due.
    pub(super) fn next_deadline(&self) -> MonoTime {
        let lists = [
            &self.counts_to_send,
            &self.counts_to_request,
            &self.over_limit,
        ];
        if lists.iter().any(|list| !list.is_empty()) {
            return MonoTime::ZERO;
        }

        let deadline = self.subscriber_sums.next_deadline();
        if self.has_new_peer {
            deadline.min(self.next_greeting_at)
        } else {
            deadline
        }
    }

    /// Does the work that is due, and returns the events that the caller must publish.
    pub(super) async fn run_due_work(
        &mut self,
        handler: &RequestHandler,
        client: &mut LocalClient,
    ) -> DueEvents {
        let context = &*handler.context;
        let now = context.clock();
        let state = context.server_state();

        while let Some(sum) = self.subscriber_sums.pop_expired(now) {
            publish(Some(sum_response(sum)), client);
        }

        // No separate timer is needed: this function runs whenever the statistics are published, at
        // least every ten seconds.
        if now >= self.next_sweep_at {
            self.next_sweep_at = now.after(SWEEP_INTERVAL);
            self.peers.sweep(now);
            self.apply_counts(context);
        }

        // Greet new servers: exchange the client counts, and repeat the leaf node events.
        let greeting_due = self.has_new_peer && now >= self.next_greeting_at;
        if greeting_due {
            self.has_new_peer = false;
            self.next_greeting_at = now.after(MIN_GREETING_INTERVAL);
            for (id, account) in state.accounts.iter() {
                self.counts_to_send.insert(id);
                if state.options.gateway.is_some() && account.leafnodes() > 0 {
                    announce_leafs(&account.name, handler, client);
                }
                let limits = &account.limits;
                if limits.connections_max.is_some() || limits.leafnodes_max.is_some() {
                    self.counts_to_request.insert(id);
                }
            }
        }

        for account in std::mem::take(&mut self.counts_to_request) {
            request_counts(state.accounts.name(account), context, client);
        }
        if let Some(account) = self.over_limit.pop_first() {
            let closed = context.close_surplus(account, CLOSE_BATCH_SIZE).await;
            // Check again: there may be more, or a client may have moved to another shard in the
            // meantime.
            if handler.ok_or_log(closed).is_some_and(|closed| closed > 0) {
                self.over_limit.insert(account);
            }
        }

        let mut accounts = Vec::from_iter(std::mem::take(&mut self.counts_to_send));
        accounts.retain(|&id| {
            id != AccountId::GLOBAL && state.accounts.get(id).is_some_and(Account::is_in_use)
        });
        DueEvents {
            has_new_peer: greeting_due,
            accounts,
        }
    }

    fn handle_update(&mut self, body: &[u8], context: &MonitorContext) {
        let state = context.server_state();
        let update = serde_json::from_slice::<Update>(body).ok();
        let Some(update) = update.filter(|update| update.server.id != state.info.server_id) else {
            return;
        };

        let Identity { id, name } = &update.server;
        let restarts = &context.alert_state.restarts;
        restarts
            .borrow_mut()
            .record_running(name, id, context.clock());
        self.has_new_peer |= self.peers.record_event(id, context.clock());

        if let Some(account) = state.accounts.find_by_name(update.acc.as_bytes()) {
            let counts = Counts {
                clients: update.conns,
                leafs: update.leafnodes,
            };
            self.peers.record_counts(&update.server.id, account, counts);
        }
    }

    /// Updates each account's count of clients and leaf nodes on other servers.
    fn apply_counts(&mut self, context: &MonitorContext) {
        context.set_indirect_servers(self.peers.indirect_count());
        for (id, counts) in self.peers.take_changed() {
            if let Some(account) = context.server_state().accounts.get(id) {
                account.set_remote_connections(counts.clients);
                account.set_remote_leafnodes(counts.leafs);
                if is_over_limit(account) {
                    self.over_limit.insert(id);
                }
            }
        }
    }
}

fn is_over_limit(account: &Account) -> bool {
    account.excess_clients() > 0 || account.excess_leafnodes() > 0
}

/// Whether an account name can be used in a subject, which cannot contain white space.
fn is_valid_in_subject(account: &str) -> bool {
    !account.is_empty() && !account.contains(char::is_whitespace)
}

/// Repeats the leaf node connect event, for a server that has missed it.
fn announce_leafs(account: &str, handler: &RequestHandler, client: &mut LocalClient) {
    if is_valid_in_subject(account) {
        let time = EnvelopeWriter::timestamp(&handler.context);
        let server = handler.envelope.server_info(&handler.context, &time);
        let event = json(&LeafConnected { server, account });
        client.queue_publish(&LeafConnected::subject(account), b"", &event);
    }
}

fn request_counts(account: &str, context: &MonitorContext, client: &mut LocalClient) {
    if is_valid_in_subject(account) {
        let subject = format!("$SYS.REQ.ACCOUNT.{account}.CONNS");
        let reply = format!("{COUNTS_INBOX}{}", context.server_state().info.server_id);
        client.queue_request(&subject, &reply, b"", b"");
    }
}

fn sum_response(sum: Sum) -> Publication {
    Publication::plain(&sum.reply, json(&sum.count))
}
