//! An account's frontend, which receives its API requests and owns its catalog (the list of its
//! streams). *Control path.*
//!
//! The frontend responds to requests that need no stream, forwards a request about one stream to
//! that stream's host, and gathers lists from all hosts. A *host* runs the account's streams on one
//! shard.
//!
//! Invariants
//! - Requests are decided in arrival order. While a host has not confirmed a change, later requests
//!   wait. A confirmation never waits for the disk or for a stream to load.
//! - The catalog decides about a stream only after opening its files has succeeded or failed. Until
//!   then, requests about that stream wait at the host. Only a deletion does not need open files.

mod decisions;
mod sharing;
mod stats_query;
mod status;

use super::Location;
use super::backlog::{BACKLOG_BYTES_MAX, Backlog};
use super::failed::OFFLINE_STATUS;
use super::interests::{Interests, api_patterns};
use super::requests::{REQUEST_BYTES_MAX, parse_call};
use super::responder::Responder;
use crate::api::{Call, Handler, Kind, Server};
use crate::capacity::AccountCapacity;
use crate::catalog::{CatalogTable, Placement, StreamLocation};
use crate::config::{AccountLimits, StreamConfig};
use crate::consumer::Interest;
use crate::errors::{ApiError, STREAM_OFFLINE, STREAM_TOO_MANY_REQUESTS};
use crate::host::messages::{ForwardReason, ForwardedRequest, StreamChange, ToFrontend, ToHost};
use crate::ids::StreamId;
use crate::interest::InterestId;
use crate::stream::Publication;
use stats_query::StatsQuery;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::ShardId;
use trunkline_base::rng::Rng;

#[derive(Debug)]
pub(super) struct Frontend {
    pub(super) responder: Responder,
    pub(super) interests: Interests<Purpose>,
    /// Messages for the hosts.
    pub(super) outbox: VecDeque<(ShardId, ToHost)>,
    pub(super) catalog: CatalogTable,
    placement: Placement,
    /// The capacity that all of the account's hosts share.
    pub(super) capacity: Arc<AccountCapacity>,
    /// Generates stream numbers.
    rng: Rng,
    /// The change that a host has yet to confirm.
    pending_change: Option<PendingChange>,
    stats_queries: BTreeMap<u64, StatsQuery>,
    last_query_id: u64,
    /// Bytes of forwarded requests that the hosts have not acknowledged as received yet.
    forwarded_bytes: usize,
    /// Requests that arrived while the frontend was blocked.
    queue: Backlog<QueuedRequest>,
    /// Streams that are ready to move.
    moves: VecDeque<RequestedMove>,
    /// Streams whose restore has failed.
    failed_restores: Vec<(StreamId, String)>,
    /// The mirrors that serve direct gets for an external origin, each with the origin's name.
    sharing_mirrors: BTreeMap<(ShardId, StreamId), String>,
    /// The account's directory could not be listed, so its streams are unknown.
    is_unlisted: bool,
}

/// The purpose of one of the frontend's subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Requests,
    /// Pull requests and direct gets, while the streams are unknown.
    Unlisted,
}

#[derive(Debug)]
enum PendingChange {
    Create(String),
    /// Contains the previous configuration.
    Update(Box<StreamConfig>),
    Delete(StreamId),
    /// Contains the target shard.
    Move(String, ShardId),
}

#[derive(Debug)]
struct RequestedMove {
    id: StreamId,
    name: String,
    target: ShardId,
}

#[derive(Debug)]
enum QueuedRequest {
    New(ForwardedRequest),
    /// A request that has waited for this stream to load.
    Returned(StreamId, ForwardedRequest),
}

/// Patterns for all API requests except pull requests and direct gets.
pub(super) const REQUEST_PATTERNS: [&str; 7] = [
    "*",
    "STREAM.>",
    "CONSUMER.*.*",
    "CONSUMER.*.*.*",
    "CONSUMER.CREATE.*.*.>",
    "CONSUMER.DURABLE.*.*.*",
    "CONSUMER.LEADER.*.*.*",
];

/// Maximum bytes of requests in flight to hosts. It exceeds `RECEIVED_REPORT_BYTES` times the
/// number of shards, so some host reports receipt before this limit is reached.
const FORWARDED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of concurrent queries for the hosts' stats.
const MAX_STATS_QUERIES: usize = 1024;
/// Maximum number of queued moves. Further move requests are dropped, and their hosts soon give up
/// on them.
const MOVES_MAX: usize = 256;
/// Maximum number of queued requests handled in one call to `run`.
const REQUESTS_PER_SLICE: usize = 64;

const UNLISTED_REASON: &str = "the directory of its account cannot be read";

impl Frontend {
    pub(super) fn new(
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        location: Location,
        seed: u64,
    ) -> Frontend {
        let mut rng = Rng::from_seed(seed);
        let mut interests = Interests::new(InterestId(1), rng.next_u64());
        interests.set(
            Purpose::Requests,
            &api_patterns(&server.domain, &REQUEST_PATTERNS),
        );

        Frontend {
            catalog: CatalogTable::new(limits, Arc::clone(&server.capacity)),
            responder: Responder::new(account, server, rng.next_u64()),
            interests,
            outbox: VecDeque::new(),
            placement: Placement::new(location.frontend, location.shards),
            capacity: Arc::default(),
            rng,
            pending_change: None,
            stats_queries: BTreeMap::new(),
            last_query_id: 0,
            forwarded_bytes: 0,
            queue: Backlog::default(),
            moves: VecDeque::new(),
            failed_restores: Vec::new(),
            sharing_mirrors: BTreeMap::new(),
            is_unlisted: false,
        }
    }

    /// Handles a message for one of the frontend's subscriptions.
    pub(super) fn handle_message(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let subject = self.responder.without_domain(message.subject.as_bytes());
        let Some(call) = self.interests.get(id).and_then(|_| Call::parse(&subject)) else {
            return;
        };
        if call.is_served_by_asset() {
            return self.responder.respond(message.reply, OFFLINE_STATUS, b"");
        }
        if message.payload.len() > REQUEST_BYTES_MAX {
            return self.responder.reject_oversized(&call, message.reply);
        }

        let audited = self.responder.audit_client(&call, message, clients);
        let request = ForwardedRequest {
            actor: self.responder.actor(message, clients),
            ..ForwardedRequest::new(message, audited)
        };
        let bytes = request.message.size();
        if self.queue.is_empty() && !self.is_blocked() {
            self.handle_queued(QueuedRequest::New(request));
        } else if self.queue.bytes() + bytes <= BACKLOG_BYTES_MAX {
            self.queue.push(QueuedRequest::New(request), bytes);
        } else {
            self.reject_busy(message);
        }
    }

    /// Rejects a request because a queue is full.
    pub(super) fn reject_busy(&mut self, message: &Publication<'_>) {
        let subject = self.responder.without_domain(message.subject.as_bytes());
        match Call::parse(&subject).filter(|call| !call.is_served_by_asset()) {
            Some(call) => {
                self.responder.requests.total += u64::from(call.is_counted());
                let error = STREAM_TOO_MANY_REQUESTS;
                self.responder.reject(&call, message.reply, error);
            }
            None => self.responder.send_no_responders(message),
        }
    }

    /// The bytes of queued requests.
    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.bytes()
    }

    fn is_blocked(&self) -> bool {
        self.pending_change.is_some()
            || self.forwarded_bytes > FORWARDED_BYTES_MAX
            || self.stats_queries.len() >= MAX_STATS_QUERIES
    }

    /// Whether [`Frontend::run`] has work to do.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        (!self.queue.is_empty() || !self.moves.is_empty() || !self.failed_restores.is_empty())
            && !self.is_blocked()
    }

    /// Cleans up one failed restore, handles a bounded number of queued requests, and then starts
    /// one move.
    pub(super) fn run(&mut self) {
        if !self.is_blocked()
            && let Some((id, name)) = self.failed_restores.pop()
            && self.placement.get_mut(&name, id).is_some()
        {
            self.delete(&name, None);
        }

        self.run_requests();

        if !self.is_blocked()
            && let Some(RequestedMove { id, name, target }) = self.moves.pop_front()
            && let Some(location) = self.placement.get_mut(&name, id).copied()
            && location.host != target
        {
            let pending_change = PendingChange::Move(name, target);
            self.send_change(location, StreamChange::Move(target), pending_change);
        }
    }

    fn run_requests(&mut self) {
        let slice_end = self.responder.meter.limit_after(cost::SLICE);
        for _ in 0..REQUESTS_PER_SLICE {
            if self.is_blocked() || self.responder.meter.has_reached(slice_end) {
                return;
            }
            let Some((queued, _)) = self.queue.pop() else {
                return;
            };
            self.responder.meter.count(cost::STREAM_REQUEST);
            self.handle_queued(queued);
        }
    }

    pub(super) fn handle_host_message(&mut self, from: ShardId, message: ToFrontend) {
        match message {
            ToFrontend::Changed { is_applied } => self.handle_confirmation(is_applied),
            ToFrontend::Status(status) => self.handle_status(from, *status),
            ToFrontend::Returned(id, request) => {
                // These requests are already bounded by the host's backlog.
                let bytes = request.message.size();
                self.queue.push(QueuedRequest::Returned(id, request), bytes);
            }
            ToFrontend::Rejected(id, name) => {
                if let Some(location) = self.placement.get_mut(&name, id) {
                    location.requests_in_flight -= 1;
                }
            }
            ToFrontend::Stats(number, stats) => self.handle_host_stats(number, *stats),
            ToFrontend::RestoreFailed(id, name) => self.failed_restores.push((id, name)),
            ToFrontend::ServesGetsFor(id, origin) => self.record_sharing_mirror((from, id), origin),
            ToFrontend::Received(bytes) => self.forwarded_bytes -= bytes,
            ToFrontend::MoveRequested(id, name, target) => {
                if self.moves.len() < MOVES_MAX {
                    self.moves.push_back(RequestedMove { id, name, target });
                }
            }
        }
    }

    fn handle_queued(&mut self, queued: QueuedRequest) {
        let (returned_from, request) = match queued {
            QueuedRequest::New(request) => (None, request),
            QueuedRequest::Returned(id, request) => (Some(id), request),
        };
        let subject = request.plain_subject(&self.responder).into_owned();
        let call = parse_call(&subject);

        // A returned request has waited long enough, unless its stream was replaced meanwhile.
        let mut has_waited = false;
        if let Some(id) = returned_from
            && let Some(location) = self.placement.get_mut(call.stream, id)
        {
            location.requests_in_flight -= 1;
            has_waited = true;
        }
        self.dispatch(&call, request, has_waited);

        // Count afterwards, so that a response does not include its own request.
        self.responder.requests.total += u64::from(returned_from.is_none() && call.is_counted());
    }

    fn forward(
        &mut self,
        location: StreamLocation,
        reason: ForwardReason,
        request: ForwardedRequest,
    ) {
        self.forwarded_bytes += request.message.size();
        let message = ToHost::Forward(location.id, reason, request);
        self.outbox.push_back((location.host, message));
    }

    /// Routes a request to the part that handles it. `has_waited` means that it has already waited
    /// for its stream to load.
    fn dispatch(&mut self, call: &Call<'_>, request: ForwardedRequest, has_waited: bool) {
        if self.is_unlisted && call.kind != Kind::AccountInfo {
            return self.reject(call, &request, STREAM_OFFLINE.with(UNLISTED_REASON));
        }
        let Some(location) = self.placement.get(call.stream) else {
            return self.decide(call, request);
        };
        let needs_files = call.handler() == Handler::Catalog && call.kind != Kind::StreamDelete;

        // If earlier requests are waiting at the host, this one is sent there too, so that it does
        // not overtake them.
        let must_wait = location.requests_in_flight > 0 || (needs_files && !location.is_open);
        if must_wait && !has_waited {
            if let Some(location) = self.placement.get_mut(call.stream, location.id) {
                location.requests_in_flight += 1;
            }
            return self.forward(location, ForwardReason::Load, request);
        }

        if call.handler() == Handler::Host {
            self.forward(location, ForwardReason::Request, request);
        } else if needs_files && let Some(&reason) = self.catalog.offline().get(call.stream) {
            self.reject(call, &request, STREAM_OFFLINE.with(reason));
        } else {
            self.decide(call, request);
        }
    }

    fn location_of(&self, name: &str) -> StreamLocation {
        self.placement
            .get(name)
            .expect("each stream of the catalog has a host")
    }

    fn send_change(
        &mut self,
        location: StreamLocation,
        change: StreamChange,
        pending_change: PendingChange,
    ) {
        let previous = self.pending_change.replace(pending_change);
        assert!(previous.is_none(), "one change at a time");
        let message = ToHost::Change(location.id, change);
        self.outbox.push_back((location.host, message));
    }

    fn respond(&mut self, request: &ForwardedRequest, payload: &[u8]) {
        let reply = request.start_response(&mut self.responder);
        self.responder.respond(&reply, b"", payload);
    }

    fn reject(&mut self, call: &Call<'_>, request: &ForwardedRequest, error: ApiError) {
        let reply = request.start_response(&mut self.responder);
        self.responder.reject(call, &reply, error);
    }
}
