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
use trunkline_jetstream::cluster::DELETED_PREFIX;
use trunkline_jetstream::cluster::messages::{self, ClientRequest, ControlMessage, ToReplica};
use trunkline_jetstream::cluster::{is_for_stream, subjects};

/// Requests that are waiting for a leader.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    pending: FairQueue<PendingRequest>,
    /// `None` means immediately.
    retry_at: Option<MonoTime>,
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
        self.retry_at = None;
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        if self.pending.is_empty() {
            MonoTime::NEVER
        } else {
            self.retry_at.unwrap_or(MonoTime::ZERO)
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
        self.retry_at = Some(now.after(RETRY_INTERVAL));
        let mut still_waiting = Vec::new();
        while let Some(pending) = self.pending.pop() {
            still_waiting.extend(forwarder.forward(pending, network));
        }
        self.pending.requeue_front(still_waiting);
    }
}

impl Forwarder<'_> {
    /// Forwards a request, or responds to it if it has timed out. Returns the request if it must
    /// keep waiting.
    fn forward(
        &mut self,
        mut pending: PendingRequest,
        network: &mut dyn Network,
    ) -> Option<PendingRequest> {
        let request = &pending.request;
        let cluster = self.context.known_peers.cluster;
        let call = Call::parse(request.subject.as_bytes());
        // A nonzero revision means that the meta leader has decided the request, and the stream's
        // leader must respond.
        let stream_call = call.filter(|call| is_for_stream(call) || request.revision > 0);
        let subject =
            stream_call.map(|call| subjects::leader(cluster, &request.account, call.stream));
        let meta_leader = self
            .meta_leader
            .filter(|_| !pending.is_confirmed && request.revision == 0);
        if let Some(subject) = subject.filter(|subject| network.has_subscriber(subject)) {
            pending.request.hops += 1;
            let message = messages::encode(&ToReplica::Request(Box::new(pending.request)));
            self.context.outbox.publish(subject, message);
        } else if let Some(meta_leader) =
            meta_leader.filter(|meta_leader| *meta_leader != self.context.known_peers.me)
        {
            pending.request.hops += 1;
            self.context.send(
                meta_leader,
                &ControlMessage::Request(Box::new(pending.request)),
            );
        } else if let Some(queue) = self.queue.as_mut().filter(|_| meta_leader.is_some()) {
            queue.push(pending.request, self.context);
        } else if self.context.is_overdue(pending.deadline)
            || pending.is_confirmed && self.is_offline(request)
        {
            self.handle_timeout(pending.request, network);
        } else {
            return Some(pending);
        }
        None
    }

    /// Whether all servers of the request's stream are down.
    fn is_offline(&self, request: &ClientRequest) -> bool {
        let call = Call::parse(request.subject.as_bytes());
        let stream = self
            .catalog
            .zip(call)
            .and_then(|(catalog, call)| catalog.stream_by_name(&request.account, call.stream));
        stream.is_some_and(|stream| {
            !stream
                .active
                .iter()
                .any(|peer| self.context.known_peers.is_up(*peer))
        })
    }

    /// Handles a request for which no leader has appeared. Any replica can still respond to a
    /// stream info request.
    fn handle_timeout(&mut self, mut request: ClientRequest, network: &mut dyn Network) {
        let call = Call::parse(request.subject.as_bytes());
        let stream = self
            .catalog
            .zip(call)
            .and_then(|(catalog, call)| catalog.stream_by_name(&request.account, call.stream));
        let Some((stream, kind)) = stream.zip(call.filter(is_for_stream).map(|call| call.kind))
        else {
            return self.context.reject(request, errors::CLUSTER_NOT_AVAILABLE);
        };
        let live = stream
            .active
            .iter()
            .find(|peer| self.context.known_peers.is_up(**peer));
        let is_offline = live.is_none() || stream.group == 0;
        let live_replicas = stream
            .active
            .iter()
            .filter(|it| self.context.known_peers.is_up(**it));
        let has_majority = live_replicas.count() >= majority(stream.active.len());
        let call = call.filter(|_| (is_offline || !has_majority) && self.is_catalog_current);
        let definition = self.catalog.zip(call).and_then(|(catalog, call)| {
            definitions::get(&catalog.log, stream.number, call.consumer)
        });
        if kind != Kind::ConsumerCreate
            && kind != Kind::DurableCreate
            && definition.is_some_and(|it| it.starts_with(DELETED_PREFIX))
        {
            return self.context.reject(request, errors::CONSUMER_NOT_FOUND);
        }
        let consumer_list = self.catalog.zip(call).and_then(|(catalog, call)| {
            offline_consumers::list(
                catalog,
                stream,
                &call,
                &request.body.0,
                &self.context.setup.server,
            )
        });
        if let Some(payload) = consumer_list {
            return self.context.respond(request, payload, false);
        }
        match (live.filter(|_| !is_offline), kind) {
            (Some(_), Kind::StreamInfo) => {
                // A server starts its replicas only once its catalog (the meta group's state) has
                // caught up, so look for a replica that has subscribed.
                let live = stream
                    .active
                    .iter()
                    .filter(|peer| self.context.known_peers.is_up(**peer));
                let mut replica_subjects = live.map(|it| {
                    subjects::replica(self.context.known_peers.cluster, *it, stream.number)
                });
                let Some(subject) =
                    replica_subjects.find(|subject| network.has_subscriber(subject))
                else {
                    return self.context.reject(request, errors::CLUSTER_NOT_AVAILABLE);
                };
                request.is_for_any_replica = true;
                // Prevent the request from being forwarded again.
                request.hops = HOPS_MAX + 1;
                self.context.outbox.publish(
                    subject,
                    messages::encode(&ToReplica::Request(Box::new(request))),
                );
            }
            (None, Kind::ConsumerInfo) => self.context.reject(request, errors::CONSUMER_IS_OFFLINE),
            (None, _) => self.context.reject(request, errors::STREAM_IS_OFFLINE),
            _ => self.context.reject(request, errors::CLUSTER_NOT_AVAILABLE),
        }
    }
}
