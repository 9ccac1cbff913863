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
use trunkline_base::clock::Now;
use trunkline_base::fair_queue::{FairQueue, Queued};
use trunkline_consensus::{Peer, majority};
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::cluster::DELETED_MARK;
use trunkline_jetstream::cluster::messages::{self, ClientRequest, ControlMessage, ToReplica};
use trunkline_jetstream::cluster::{is_for_stream, subjects};

/// Requests that are waiting for a leader.
#[derive(Debug, Default)]
pub(super) struct WaitingRequests {
    waiting: FairQueue<Waiting>,
    /// `None` means immediately.
    retry_at: Option<Now>,
}

#[derive(Debug)]
struct Waiting {
    asked: ClientRequest,
    until: Now,
    /// The meta leader has confirmed that the stream exists.
    is_confirmed: bool,
}

/// Finds the server that handles a request, from this server's knowledge during one run.
pub(super) struct Forwarder<'a> {
    pub(super) catalog: Option<&'a Catalog>,
    pub(super) is_catalog_current: bool,
    pub(super) catalog_leader: Option<Peer>,
    /// Set while this server is the meta leader.
    pub(super) queue: Option<&'a mut DecisionQueue>,
    pub(super) context: &'a mut Context,
}

/// Maximum time that a request waits for an election.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(3);
const RETRY_EVERY: Duration = Duration::from_millis(20);
/// Maximum number of times that a request is forwarded between servers that disagree about the
/// leader.
const HOPS_MAX: u8 = 16;

impl Queued for Waiting {
    fn account(&self) -> &str {
        &self.asked.account
    }

    fn bytes(&self) -> usize {
        self.asked.bytes()
    }
}

impl WaitingRequests {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn retry_soon(&mut self) {
        self.retry_at = None;
    }

    pub(super) fn next_time(&self) -> Now {
        if self.waiting.is_empty() {
            Now::NEVER
        } else {
            self.retry_at.unwrap_or(Now::ZERO)
        }
    }

    /// Queues a request from a shard of this server, or from another server.
    pub(super) fn hold(&mut self, asked: ClientRequest, context: &mut Context) {
        self.hold_as(asked, false, context);
    }

    /// Queues a request whose stream the meta leader has confirmed to exist.
    pub(super) fn hold_confirmed(&mut self, asked: ClientRequest, context: &mut Context) {
        self.hold_as(asked, true, context);
    }

    fn hold_as(&mut self, asked: ClientRequest, is_confirmed: bool, context: &mut Context) {
        if asked.hops > HOPS_MAX {
            return context.refuse(asked, errors::CLUSTER_NOT_AVAILABLE);
        }
        let waiting = Waiting {
            asked,
            until: context.time.now.after(HOLD_MAX),
            is_confirmed,
        };
        if let Err(rejected) = self.waiting.push(waiting, META_QUEUE) {
            return context.refuse(rejected.asked, errors::STREAM_TOO_MANY_REQUESTS);
        }
        self.retry_soon();
    }

    /// Forwards the requests that now have a leader, and rejects those that have timed out.
    pub(super) fn run(&mut self, mut forwarder: Forwarder<'_>, network: &mut dyn Network) {
        let now = forwarder.context.time.now;
        if self.next_time() > now {
            return;
        }
        self.retry_at = Some(now.after(RETRY_EVERY));
        let mut still_waiting = Vec::new();
        while let Some(waiting) = self.waiting.pop() {
            still_waiting.extend(forwarder.forward(waiting, network));
        }
        self.waiting.put_back(still_waiting);
    }
}

impl Forwarder<'_> {
    /// Forwards a request, or responds to it if it has timed out. Returns the request if it must
    /// keep waiting.
    fn forward(&mut self, mut waiting: Waiting, network: &mut dyn Network) -> Option<Waiting> {
        let asked = &waiting.asked;
        let cluster = self.context.known_peers.cluster;
        let call = Call::of(asked.subject.as_bytes());
        // A nonzero revision means that the meta leader has decided the request, and the stream's
        // leader must respond.
        let stream = call.filter(|call| is_for_stream(call) || asked.revision > 0);
        let subject = stream.map(|call| subjects::leader(cluster, &asked.account, call.stream));
        let leader = self
            .catalog_leader
            .filter(|_| !waiting.is_confirmed && asked.revision == 0);
        if let Some(subject) = subject.filter(|subject| network.has_receiver(subject)) {
            waiting.asked.hops += 1;
            let message = messages::write(&ToReplica::Request(Box::new(waiting.asked)));
            self.context.outbox.publish(subject, message);
        } else if let Some(leader) = leader.filter(|leader| *leader != self.context.known_peers.me)
        {
            waiting.asked.hops += 1;
            self.context
                .send(leader, &ControlMessage::Request(Box::new(waiting.asked)));
        } else if let Some(queue) = self.queue.as_mut().filter(|_| leader.is_some()) {
            queue.push(waiting.asked, self.context);
        } else if self.context.is_overdue(waiting.until)
            || waiting.is_confirmed && self.is_offline(asked)
        {
            self.give_up(waiting.asked, network);
        } else {
            return Some(waiting);
        }
        None
    }

    /// Whether all servers of the request's stream are down.
    fn is_offline(&self, asked: &ClientRequest) -> bool {
        let call = Call::of(asked.subject.as_bytes());
        let stream = self
            .catalog
            .zip(call)
            .and_then(|(catalog, call)| catalog.named(&asked.account, call.stream));
        stream.is_some_and(|stream| {
            !stream
                .active
                .iter()
                .any(|peer| self.context.known_peers.is_up(*peer))
        })
    }

    /// Handles a request for which no leader has appeared. Any replica can still respond to a
    /// stream info request.
    fn give_up(&mut self, mut asked: ClientRequest, network: &mut dyn Network) {
        let call = Call::of(asked.subject.as_bytes());
        let stream = self
            .catalog
            .zip(call)
            .and_then(|(catalog, call)| catalog.named(&asked.account, call.stream));
        let Some((stream, kind)) = stream.zip(call.filter(is_for_stream).map(|call| call.kind))
        else {
            return self.context.refuse(asked, errors::CLUSTER_NOT_AVAILABLE);
        };
        let up = stream
            .active
            .iter()
            .find(|peer| self.context.known_peers.is_up(**peer));
        let is_offline = up.is_none() || stream.group == 0;
        let running = stream
            .active
            .iter()
            .filter(|it| self.context.known_peers.is_up(**it));
        let has_majority = running.count() >= majority(stream.active.len());
        let call = call.filter(|_| (is_offline || !has_majority) && self.is_catalog_current);
        let definition = self.catalog.zip(call).and_then(|(catalog, call)| {
            definitions::get(&catalog.log, stream.number, call.consumer)
        });
        if kind != Kind::ConsumerCreate
            && kind != Kind::DurableCreate
            && definition.is_some_and(|it| it.starts_with(DELETED_MARK))
        {
            return self.context.refuse(asked, errors::CONSUMER_NOT_FOUND);
        }
        let listed = self.catalog.zip(call).and_then(|(catalog, call)| {
            offline_consumers::list(
                catalog,
                stream,
                &call,
                &asked.body.0,
                &self.context.setup.server,
            )
        });
        if let Some(payload) = listed {
            return self.context.answer(asked, payload, false);
        }
        match (up.filter(|_| !is_offline), kind) {
            (Some(_), Kind::StreamInfo) => {
                // A server starts its replicas only once its catalog (the meta group's state) has
                // caught up, so look for a replica that has subscribed.
                let up = stream
                    .active
                    .iter()
                    .filter(|peer| self.context.known_peers.is_up(**peer));
                let mut all = up.map(|it| {
                    subjects::replica(self.context.known_peers.cluster, *it, stream.number)
                });
                let Some(subject) = all.find(|subject| network.has_receiver(subject)) else {
                    return self.context.refuse(asked, errors::CLUSTER_NOT_AVAILABLE);
                };
                asked.is_for_any_replica = true;
                // Prevent the request from being forwarded again.
                asked.hops = HOPS_MAX + 1;
                self.context.outbox.publish(
                    subject,
                    messages::write(&ToReplica::Request(Box::new(asked))),
                );
            }
            (None, Kind::ConsumerInfo) => self.context.refuse(asked, errors::CONSUMER_IS_OFFLINE),
            (None, _) => self.context.refuse(asked, errors::STREAM_IS_OFFLINE),
            _ => self.context.refuse(asked, errors::CLUSTER_NOT_AVAILABLE),
        }
    }
}
