//! Messages that cross into another account: requests through service imports, and their responses.
//! *Off the hot path.* The router passes a message to this module if a service import of the
//! message's account matches it.
//!
//! ```text
//! importing account       exporting account
//!   PUB ask inbox  ──────►  MSG help _R_.<shard>.<number>   request, with a new reply subject
//!   MSG inbox      ◄──────  PUB _R_.<shard>.<number>        response, via the requester's shard
//! ```
//!
//! | file | contents |
//! |---|---|
//! | this one | the entry points for messages, and the cancellation of pending responses |
//! | `crossings` | routing a message from account to account |
//! | `requests` | one request through one service import |
//! | `responses` | one response back to its requester's account |
//! | `named_accounts` | JetStream requests that a leaf node sends through the system account |
//! | `import_path` | the accounts that a message has passed through |
//! | `replies` | a shard's pending responses |
//! | `expired_replies` | recognises a response that arrives too late |
//! | `moved_pulls` | imported pulls whose clients have moved to another shard |
//! | `rejections` | "no responders" for JetStream requests |
//! | `latency` | service latency tracking |
//! | `remote_latency`, `recent` | latency tracking with a responder on another shard or server |
//! | `server_quota` | rate limits on requests to the server's own services |
//! | `requesters` | the identity of clients that make JetStream requests |
//!
//! The entry points differ in who produced the message, and so in their `ImportPath`:
//!
//! | entry point | message | may be a server request | counts a drop |
//! |---|---|---|---|
//! | `publish`, `publish_traced` | a client's | yes | yes |
//! | `publish_internal` | the internal client's | if it has a reply subject | yes |
//! | `cross_from_leaf` | a leaf node's | yes | no |
//! | `publish_as_server` | the server's request | yes | no |
//! | `publish_shown` | a stream's output | no | no |
//! | `publish_server_message` | the server's reply or event | no | no |
//!
//! As in [`Router::publish`], `dropped_no_interest` counts what a client has published. The
//! server and its streams routinely send to subjects without a subscriber. A leaf node's message is
//! not counted here, because it enters after the router has delivered it.
//!
//! `crossings` charges the budget for every crossing, so an entry point charges only a flat cost
//! for entering the first account. Two charge nothing: a trace is charged by its steps when it
//! ends, and the cost of a server message is left to the caller that composes it.
//!
//! Invariants
//! - The publisher's shard takes a request through every account of a chain. Other shards only
//!   deliver it.
//! - The requester's shard publishes the response. If the reply's subscriber is on a third shard,
//!   the response takes a second lane (a queue between two shards). If too much is blocked on full
//!   lanes, the response is dropped and counted ([`RELAYED_PARCELS_MAX`]). Apart from responses, a
//!   shard forwards only messages whose picked queue member has left.
//! - A shard announces its response subjects in an account before it sends the first request there.
//!   The announcement is on every lane before any message, so no response can overtake it.
//! - A message passes each export once. A chain that returns to the same export ends there.
//! - Whatever the imports, one message causes bounded work and recursion ([`CROSSINGS_STEPS_MAX`],
//!   [`CROSSINGS_NESTED_MAX`]).
//! - Neither a response nor a stream's output ever becomes a JetStream request in any account.
//! - Accounts that import streams from the exporting account also receive the message, except for
//!   those that it came through.
//!
//! [`RELAYED_PARCELS_MAX`]: trunkline_base::limits::RELAYED_PARCELS_MAX
//! [`CROSSINGS_STEPS_MAX`]: trunkline_base::limits::CROSSINGS_STEPS_MAX
//! [`CROSSINGS_NESTED_MAX`]: trunkline_base::limits::CROSSINGS_NESTED_MAX

mod crossings;
mod expired_replies;
mod import_path;
mod latency;
mod moved_pulls;
mod named_accounts;
mod recent;
mod rejections;
mod remote_latency;
mod replies;
mod requesters;
mod requests;
mod responses;
mod server_quota;

#[cfg(test)]
mod tests;

use crate::interest::{CacheHint, Scope, SubscriptionId};
use crate::lanes::ForwardedMessages;
use crate::router::{Publisher, Router, Sender, ShownSubject, Unwatched, imported_pulls};
use crate::tracing::{Journal, TraceEvent};
use bytes::Bytes;
use hashbrown::HashSet;
use import_path::ImportPath;
use latency::{Failure, Measurement, Outcome};
use moved_pulls::MovedPulls;
pub use named_accounts::NamedAccount;
use recent::Recent;
use rejections::Rejections;
use remote_latency::RemoteLatency;
pub use replies::is_measured;
use replies::{PendingResponse, Replies};
pub use requesters::Requester;
pub use requests::{api_call, is_command, is_for_jetstream, is_server_request};
use server_quota::ServerQuota;
use trunkline_base::budget::cost;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::ids::AccountId;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::{self, Pattern};
use trunkline_protocols::events::client_info::{ClientInfo, Describe};
use trunkline_protocols::protocol::message::{Message, UniformBatch};

/// One shard's state for service imports.
#[derive(Debug)]
pub struct Services {
    pub counters: ServiceCounters,
    /// The pending responses to this shard's requests.
    replies: Replies,
    /// The reply subject of the last pull request that ended early, because its export allows only
    /// one response.
    truncated_pull: Vec<u8>,
    rejections: Recent<Rejections>,
    /// The clients whose JetStream requests may be reported.
    requesters: Recent<ClientInfo>,
    remote: RemoteLatency,
    moved_pulls: MovedPulls,
    server_quota: ServerQuota,
    /// The accounts in which this shard has announced its response subjects.
    announced: HashSet<AccountId, KeyedHasher>,
    /// The clock for timestamps in measurements.
    wall: WallClock,
    rng: Rng,
    /// The recursion depth of [`Services::route_across_accounts`].
    depth: usize,
    /// The cost of the current message's crossings so far.
    crossings_steps: usize,
}

/// Messages that did not reach another account, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceCounters {
    /// Rejected requests: too many responses were pending, the account exceeded its quota for the
    /// server's services, or one message caused too many requests.
    pub requests_rejected: u64,
    /// Responses dropped because too much was blocked on full lanes.
    pub responses_congested: u64,
    /// Deliveries for a pull that were dropped because its export allows only one response.
    pub deliveries_cut_off: u64,
    /// Responses that were dropped, because they arrived after the export's `response_threshold`.
    pub responses_late: u64,
}

/// Where a leaf node's message came from.
#[derive(Clone, Copy, Debug)]
pub struct LeafSource {
    pub account: AccountId,
    pub sender: Sender,
    /// Whether the message was delivered in `account`.
    pub is_reached: bool,
}

impl Services {
    pub fn new(mut secrets: Secrets) -> Services {
        Services {
            counters: ServiceCounters::default(),
            replies: Replies::new(secrets.child()),
            truncated_pull: Vec::new(),
            rejections: Recent::new(),
            requesters: Recent::new(),
            remote: RemoteLatency::new(),
            moved_pulls: MovedPulls::default(),
            server_quota: ServerQuota::new(),
            announced: HashSet::with_hasher(KeyedHasher::with_seed(secrets.next_u64())),
            wall: WallClock::default(),
            rng: Rng::from_seed(secrets.next_u64()),
            depth: 0,
            crossings_steps: 0,
        }
    }

    pub fn set_wall_clock(&mut self, wall: WallClock) {
        self.wall = wall;
    }

    /// Publishes messages for which [`Router::publish`] returned [`Published::Imported`]. Returns
    /// whether any subscription received one.
    ///
    /// [`Published::Imported`]: crate::router::Published::Imported
    #[cold]
    pub fn publish(
        &mut self,
        router: &mut Router,
        publisher: Publisher<'_>,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        describe: Describe<'_>,
    ) -> bool {
        let mut reached_any = false;
        for (single, processed) in uniform.iter_single().zip(1..) {
            router.charge(cost::LOOKUP);
            let mut import_path = ImportPath::from_publisher(&publisher, describe);
            let scope = publisher.scope;
            let reached =
                self.route_across_accounts(router, scope, &single.first, shared, &mut import_path);
            router.counters.dropped_no_interest += u64::from(!reached);
            reached_any |= reached;
            if router.defer_rest(uniform, processed) {
                break;
            }
        }
        reached_any
    }

    /// Publishes a message of the server's internal client. All requests of that client have a
    /// reply subject, so a message without one is a reply or an event.
    #[cold]
    pub fn publish_internal(
        &mut self,
        router: &mut Router,
        publisher: Publisher<'_>,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        describe: Describe<'_>,
    ) {
        router.charge(cost::LOOKUP);
        let scope = publisher.scope;
        let mut import_path = ImportPath::from_publisher(&publisher, describe);
        import_path.forbids_server_requests = message.reply().is_empty();

        let reached = self.route_across_accounts(router, scope, message, shared, &mut import_path);
        router.counters.dropped_no_interest += u64::from(!reached);
    }

    /// Publishes a stream's message for which [`Router::publish_for_stream`] returned
    /// [`Published::Imported`]. Subscribers see the subject `shown_subject`. Returns whether any
    /// received it.
    ///
    /// [`Published::Imported`]: crate::router::Published::Imported
    #[cold]
    pub fn publish_shown(
        &mut self,
        router: &mut Router,
        account: AccountId,
        sender: Sender,
        message: &Message<'_>,
        shown_subject: Option<&[u8]>,
    ) -> bool {
        router.charge(cost::IMPORT);
        let mut import_path = ImportPath::anonymous(account, sender);
        import_path.shown_subject = shown_subject;
        import_path.forbids_server_requests = true;

        let scope = Scope::published(account);
        self.route_across_accounts(router, scope, message, None, &mut import_path)
    }

    /// Routes a leaf node's message into other accounts, after [`Router::publish_routed`] has
    /// delivered it in its own.
    #[cold]
    pub fn cross_from_leaf(
        &mut self,
        router: &mut Router,
        source: LeafSource,
        message: &Message<'_>,
        shown_subject: Option<&[u8]>,
        describe: Describe<'_>,
        journal: Option<&mut Journal>,
    ) {
        router.charge(cost::LOOKUP);
        let mut import_path = ImportPath::from_leaf(source, describe);
        import_path.shown_subject = shown_subject;
        import_path.journal = journal;

        let scope = Scope::published(source.account);
        self.route_across_accounts(router, scope, message, None, &mut import_path);
    }

    /// Publishes a request that the server has composed itself, and that may be for JetStream.
    #[cold]
    pub fn publish_as_server(
        &mut self,
        router: &mut Router,
        account: AccountId,
        message: &Message<'_>,
    ) {
        router.charge(cost::IMPORT);
        let sender = Sender::server(router.lanes.shard());
        let mut import_path = ImportPath::anonymous(account, sender);

        let scope = Scope::published(account);
        self.route_across_accounts(router, scope, message, None, &mut import_path);
    }

    /// Publishes a traced message. Returns whether any subscription received it or, for a
    /// trace-only message, would have.
    pub fn publish_traced(
        &mut self,
        router: &mut Router,
        journal: Option<&mut Journal>,
        publisher: Publisher<'_>,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        describe: Describe<'_>,
    ) -> bool {
        let scope = publisher.scope;
        let mut import_path = ImportPath::from_publisher(&publisher, describe);
        import_path.journal = journal;

        let reached = self.route_across_accounts(router, scope, message, shared, &mut import_path);
        router.counters.dropped_no_interest += u64::from(!reached);
        reached
    }

    /// Delivers messages from another shard that [`Router::receive`] declined. Returns the number
    /// of messages processed before the budget ran out.
    #[cold]
    pub fn receive(
        &mut self,
        router: &mut Router,
        forwarded: &ForwardedMessages<'_>,
        hint: &mut CacheHint,
    ) -> usize {
        if forwarded.uniform.count == 1 {
            self.receive_one(router, forwarded, hint);
            return 1;
        }

        for (single, processed) in forwarded.iter_single().zip(1..) {
            self.receive_one(router, &single, hint);
            router.charge(cost::OPERATION);
            if router.is_spent() {
                return processed;
            }
        }
        forwarded.uniform.count
    }

    fn receive_one(
        &mut self,
        router: &mut Router,
        forwarded: &ForwardedMessages<'_>,
        hint: &mut CacheHint,
    ) {
        if router.receive_in_account(forwarded, hint, Unwatched) {
            self.respond_from_lane(router, forwarded, None, None);
        }
    }

    /// Delivers a traced message from another shard.
    pub fn receive_traced(
        &mut self,
        router: &mut Router,
        forwarded: &ForwardedMessages<'_>,
        journal: &mut Journal,
    ) {
        let mut hint = CacheHint::default();
        if router.receive_in_account(forwarded, &mut hint, &mut *journal) {
            self.respond_from_lane(router, forwarded, None, Some(journal));
        }
    }

    /// Delivers a message from another shard with the displayed subject `shown_subject`.
    pub fn receive_shown(
        &mut self,
        router: &mut Router,
        shown_subject: &[u8],
        forwarded: &ForwardedMessages<'_>,
        hint: &mut CacheHint,
    ) {
        if router.receive_in_account(forwarded, hint, ShownSubject(shown_subject)) {
            self.respond_from_lane(router, forwarded, Some(shown_subject), None);
        }
    }

    /// Publishes a trace event.
    pub fn publish_trace_event(&mut self, router: &mut Router, event: &TraceEvent) {
        let TraceEvent { headers, body, .. } = event;
        router.charge(body.len());

        // Every step that publishing the event takes is charged `EVENT_FACTOR` times.
        let budget_before = router.budget();
        self.publish_server_message(router, event.account, &event.destination, headers, body);
        router.charge(router.budget().used_since(budget_before) * (cost::EVENT_FACTOR - 1));
    }

    /// Publishes a reply or an event of the server itself.
    pub fn publish_server_message(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) {
        let mut tail = Vec::with_capacity(headers.len() + payload.len() + 16);
        let message = Message::write(subject, b"", headers, payload, &mut tail);

        let sender = Sender::server(router.lanes.shard());
        let mut import_path = ImportPath::anonymous(account, sender);
        import_path.forbids_server_requests = true;

        let scope = Scope::published(account);
        self.route_across_accounts(router, scope, &message, None, &mut import_path);
    }

    /// A new identifier for an event.
    pub fn event_id(&mut self) -> String {
        self.replies.event_id()
    }

    /// Removes a subscription, and cancels the pending responses that only it would have received.
    pub fn unsubscribe(&mut self, router: &mut Router, id: SubscriptionId) {
        let pending = self.pending_keys_for(router, id);
        router.unsubscribe(id);
        for key in pending {
            self.cancel_if_no_interest(router, key);
        }
        self.end_pulls(router);
    }

    /// Expires timed-out pending responses, as far as the budget allows.
    pub fn expire(&mut self, router: &mut Router) {
        while !router.is_spent()
            && let Some(pending) = self.replies.pop_expired(router.now())
        {
            router.charge(cost::LOOKUP);
            self.report_failure(router, &pending, Failure::Timeout);
            self.end_pulls(router);
        }
    }

    /// Announces to all shards the pulls that no longer await responses.
    #[inline]
    fn end_pulls(&mut self, router: &mut Router) {
        while let Some(pull) = self.replies.next_ended_pull() {
            imported_pulls::end_pull(router, &pull.subject, pull.importer);
        }
    }

    /// When [`Services::expire`] has something to do.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.replies.deadline()
    }

    /// The number of pending responses on this shard.
    pub fn pending_response_count(&self) -> usize {
        self.replies.len()
    }

    /// The pending responses whose reply subject matches a subscription.
    fn pending_keys_for(&self, router: &Router, id: SubscriptionId) -> Vec<u32> {
        if self.replies.len() == 0 {
            return Vec::new();
        }

        let (account, pattern) = router.interest.pattern_of_subscription(id);
        Pattern::new(pattern).map_or_else(Vec::new, |pattern| {
            self.replies.find_matching(account, pattern)
        })
    }

    /// Cancels a pending response if no subscription would receive it.
    fn cancel_if_no_interest(&mut self, router: &mut Router, key: u32) {
        let Some((importer, reply)) = self.replies.get(key).map(PendingResponse::requester) else {
            return;
        };
        let scope = Scope::published(importer);
        let mut hint = CacheHint::default();
        if router.interest.has_recipients(scope, reply, &mut hint) {
            return;
        }

        let response_subject = self.replies.subject(key);
        let pending = self.replies.remove(key).expect("the entry was just read");
        self.report_failure(router, &pending, Failure::InterestLost);
        if let Some(subject) = &pending.remote_pull {
            cancel_pull(router, pending.exporter, subject, &response_subject);
        }
    }

    /// Publishes a measured request's outcome in the exporting account.
    fn report(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        measurement: &Measurement,
        outcome: &Outcome,
    ) {
        let id = self.event_id();
        let json = measurement.metric(&id, outcome, router.now(), self.wall);
        router.charge(json.len() * cost::JSON_BYTE);
        self.publish_server_message(router, exporter, measurement.subject.as_bytes(), b"", &json);
    }

    /// Publishes why a response will not arrive, if its request is measured.
    fn report_failure(&mut self, router: &mut Router, pending: &PendingResponse, failure: Failure) {
        if let Some(measurement) = &pending.measurement {
            let outcome = Outcome::Failed(failure);
            self.report(router, pending.exporter, measurement, &outcome);
        }
    }
}

/// Withdraws a pull whose client has left. Another server cannot see that, because the pull's reply
/// subject belongs to this shard. The notice takes the same way as the pull, and so follows it.
fn cancel_pull(router: &mut Router, exporter: AccountId, subject: &[u8], reply: &[u8]) {
    let mut tail = Vec::new();
    let message = Message::write(subject, reply, b"", subject::CANCEL_PULL_BODY, &mut tail);
    let publisher = Publisher {
        sender: Sender::server(router.lanes.shard()),
        scope: Scope::served(exporter),
        echo: true,
        hint: &mut CacheHint::default(),
    };
    router.publish_in_account(publisher, message, None, Unwatched);
}

/// Narrows a message length, whose limit fits in 32 bits.
fn to_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
