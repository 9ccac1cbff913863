//! Routes requests to the server that handles them, and holds them while there is none. *Control
//! path.*
//!
//! A request about a single stream goes to that stream's leader, if it has one. All other requests
//! go to the meta leader, which also determines whether a leaderless stream exists.
//!
//! Invariants
//! - A request that has reached a leader is never resent. If that leader fails, the outcome is
//!   unknown.
//! - No single account can fill the queue of waiting requests.

use super::catalog::Catalog;
use super::context::Context;
use super::decision_queue::DecisionQueue;
use super::setup::Network;
use super::{definitions, offline_consumers};
use std::time::Duration;
use trunkline_api::admission::META_QUEUE;
use trunkline_api::errors;
use trunkline_base::clock::MonoTime;
use trunkline_base::fair_queue::{FairQueue, Queued};
use trunkline_consensus::{Peer, majority};
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::cluster::messages::{self, ClientRequest, ControlMessage, ToReplica};
use trunkline_jetstream::cluster::{Assignment, DELETED_PREFIX, is_for_stream, subjects};

/// Requests that are waiting for a leader.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    pending: FairQueue<PendingRequest>,
    retry_at: MonoTime,
}

#[derive(Debug)]
struct PendingRequest {
    request: ClientRequest,
    deadline: MonoTime,
    /// The meta leader has confirmed that the stream exists.
    is_confirmed: bool,
}

/// Finds the server that handles a request, from this server's knowledge during one run.
pub(super) struct Forwarder<'a> {
    pub(super) catalog: Option<&'a Catalog>,
    pub(super) is_catalog_current: bool,
    pub(super) meta_leader: Option<Peer>,
    /// Set while this server is the meta leader.
    pub(super) queue: Option<&'a mut DecisionQueue>,
    pub(super) context: &'a mut Context,
}

/// Maximum time that a request waits for an election.
pub(super) const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of times that a request is forwarded between servers that disagree about the
/// leader.
const HOPS_MAX: u8 = 16;

impl Queued for PendingRequest {
    fn account(&self) -> &str {
        &self.request.account
    }

    fn bytes(&self) -> usize {
        self.request.bytes()
    }
}

impl PendingRequests {
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn retry_soon(&mut self) {
        self.retry_at = MonoTime::ZERO;
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        if self.pending.is_empty() {
            MonoTime::NEVER
        } else {
            self.retry_at
        }
    }

    /// Queues a request from a shard of this server, or from another server.
    pub(super) fn enqueue(&mut self, request: ClientRequest, context: &mut Context) {
        self.push(request, false, context);
    }

    /// Queues a request whose stream the meta leader has confirmed to exist.
    pub(super) fn enqueue_confirmed(&mut self, request: ClientRequest, context: &mut Context) {
        self.push(request, true, context);
    }

    fn push(&mut self, request: ClientRequest, is_confirmed: bool, context: &mut Context) {
        if request.hops > HOPS_MAX {
            return context.reject(request, errors::CLUSTER_NOT_AVAILABLE);
        }

        let pending = PendingRequest {
            request,
            deadline: context.time.now.after(ELECTION_WAIT_TIMEOUT),
            is_confirmed,
        };
        if let Err(rejected) = self.pending.push(pending, META_QUEUE) {
            return context.reject(rejected.request, errors::STREAM_TOO_MANY_REQUESTS);
        }
        self.retry_soon();
    }

    /// Forwards the requests that now have a leader, and rejects those that have timed out.
    pub(super) fn run(&mut self, mut forwarder: Forwarder<'_>, network: &mut dyn Network) {
        let now = forwarder.context.time.now;
        if self.next_deadline() > now {
            return;
        }

        self.retry_at = now.after(RETRY_INTERVAL);
        let mut still_waiting = Vec::new();
        while let Some(pending) = self.pending.pop() {
            still_waiting.extend(forwarder.forward(pending, network));
        }
        self.pending.requeue_front(still_waiting);
    }
}

impl<'a> Forwarder<'a> {
    /// Forwards a request, or responds to it if it has timed out. Returns the request if it must
    /// keep waiting.
    fn forward(
        &mut self,
        mut pending: PendingRequest,
        network: &mut dyn Network,
    ) -> Option<PendingRequest> {
        let request = &pending.request;
        let known_peers = &self.context.known_peers;

        // A nonzero revision means that the meta leader has decided the request, and the stream's
        // leader must respond.
        let is_decided = request.revision > 0;
        if let Some(call) = Call::parse(request.subject.as_bytes())
            && (is_decided || is_for_stream(&call))
            && let subject = subjects::leader(known_peers.cluster, &request.account, call.stream)
            && network.has_subscriber(&subject)
        {
            pending.request.hops += 1;
            self.send_to_replica(subject, pending.request);
            return None;
        }

        if !is_decided
            && !pending.is_confirmed
            && let Some(meta_leader) = self.meta_leader
        {
            if meta_leader != known_peers.me {
                pending.request.hops += 1;
                let message = ControlMessage::Request(Box::new(pending.request));
                self.context.send(meta_leader, &message);
                return None;
            }
            if let Some(queue) = &mut self.queue {
                queue.push(pending.request, self.context);
                return None;
            }
        }

        let is_offline = pending.is_confirmed
            && self
                .stream_of(request)
                .is_some_and(|stream| stream.is_offline(known_peers));
        if is_offline || self.context.is_overdue(pending.deadline) {
            self.handle_timeout(pending.request, network);
            return None;
        }
        Some(pending)
    }

    fn send_to_replica(&mut self, subject: String, request: ClientRequest) {
        let message = messages::encode(&ToReplica::Request(Box::new(request)));
        self.context.outbox.publish(subject, message);
    }

    /// The stream that a request names, according to this server's catalog.
    fn stream_of(&self, request: &ClientRequest) -> Option<&'a Assignment> {
        let call = Call::parse(request.subject.as_bytes())?;
        let stream = self
            .catalog?
            .stream_by_name(&request.account, call.stream)?;
        Some(stream)
    }

    /// Handles a request for which no leader has appeared.
    fn handle_timeout(&mut self, request: ClientRequest, network: &mut dyn Network) {
        let call = Call::parse(request.subject.as_bytes()).filter(is_for_stream);
        let (Some(call), Some(stream)) = (call, self.stream_of(&request)) else {
            return self.context.reject(request, errors::CLUSTER_NOT_AVAILABLE);
        };
        let live_count = stream.live_servers(&self.context.known_peers).count();
        let is_offline = live_count == 0 || stream.group == 0;

        // The stream cannot come back yet, so the catalog answers for its consumers.
        if (is_offline || live_count < majority(stream.active.len()))
            && self.is_catalog_current
            && let Some(catalog) = self.catalog
        {
            let definition = definitions::get(&catalog.log, stream.number, call.consumer);
            let is_deleted = definition.is_some_and(|json| json.starts_with(DELETED_PREFIX));
            if is_deleted && !matches!(call.kind, Kind::ConsumerCreate | Kind::DurableCreate) {
                return self.context.reject(request, errors::CONSUMER_NOT_FOUND);
            }
            let server = &self.context.setup.server;
            if let Some(list) =
                offline_consumers::list(catalog, stream, &call, &request.body.0, server)
            {
                return self.context.respond(request, list, false);
            }
        }

        match (is_offline, call.kind) {
            (false, Kind::StreamInfo) => self.send_to_any_replica(stream, request, network),
            (false, _) => self.context.reject(request, errors::CLUSTER_NOT_AVAILABLE),
            (true, Kind::ConsumerInfo) => self.context.reject(request, errors::CONSUMER_IS_OFFLINE),
            (true, _) => self.context.reject(request, errors::STREAM_IS_OFFLINE),
        }
    }

    /// Lets any replica of a leaderless stream respond to a stream info request.
    fn send_to_any_replica(
        &mut self,
        stream: &Assignment,
        mut request: ClientRequest,
        network: &mut dyn Network,
    ) {
        // A server starts its replicas only once its catalog (the meta group's state) has caught
        // up, so look for a replica that has subscribed.
        let known_peers = &self.context.known_peers;
        let subject = stream
            .live_servers(known_peers)
            .map(|peer| subjects::replica(known_peers.cluster, peer, stream.number))
            .find(|subject| network.has_subscriber(subject));
        let Some(subject) = subject else {
            return self.context.reject(request, errors::CLUSTER_NOT_AVAILABLE);
        };

        request.is_for_any_replica = true;
        // Prevent the request from being forwarded again.
        request.hops = HOPS_MAX + 1;
        self.send_to_replica(subject, request);
    }
}
