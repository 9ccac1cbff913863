//! Requests in a cluster: forwarding from the frontend (the part that takes an account's API
//! requests) on the client's server to the stream's leader, and handling at that leader. *Control
//! path.*
//!
//! The leader responds in the client's account, after the subscriptions that the request has
//! created, and the frontend relays the response. The request arrives over a different link than
//! the account's subscriptions, so the leader first waits briefly for one to the reply subject.

use super::receipts::may_be_relayed;
use super::{ClusterContext, Replicas, StreamReplica};
use crate::advisory::Action;
use crate::api::{self, Call, Kind, Success};
use crate::cluster::messages::{self, Base64Bytes, ClientRequest, HostEvent, ToReplica};
use crate::cluster::{is_for_stream, stepdown, subjects};
use crate::config::{API_LEVEL, AccountLimits};
use crate::consumer::Interest;
use crate::errors::{
    ApiError, CLUSTER_NOT_AVAILABLE, CONSUMER_NOT_FOUND, STREAM_TOO_MANY_REQUESTS,
};
use crate::history;
use crate::host::context::HostContext;
use crate::host::frontend::REQUEST_PATTERNS;
use crate::host::interests::{InterestKind, SubscriptionRole, api_patterns};
use crate::host::messages::ForwardedRequest;
use crate::host::requests::REQUEST_BYTES_MAX;
use crate::host::responder::Responder;
use crate::host::slot::StreamSlot;
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::ids::StreamId;
use crate::stream::{Publication, error_response};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::relayed;
use trunkline_consensus::Frame;

/// Requests that are waiting at their leader, for a subscription to the reply subject or for the
/// stream to apply the revision of its configuration that the meta leader has decided.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    waiting: RequestQueue,
    bytes: usize,
    poll_at: Option<MonoTime>,
}

pub(super) type RequestQueue = VecDeque<WaitingRequest>;

#[derive(Debug)]
pub(super) struct WaitingRequest {
    stream: StreamId,
    request: Box<ClientRequest>,
    arrived_at: MonoTime,
}

/// A request that is about to be sent to a stream's leader.
#[derive(Debug)]
pub(in crate::host) struct LeaderRequest {
    leader_subject: String,
    request: Box<ClientRequest>,
    /// The stream, if this is a pull request.
    pull_stream: Option<StreamId>,
}

/// The parts of a host that are needed to pass requests on, to a stream's leader or to the server's
/// coordinator.
#[derive(Debug)]
pub(in crate::host) struct Relay<'a> {
    responder: &'a mut Responder,
    cluster: &'a mut ClusterContext,
}

/// The keys for the frontend's subscriptions to requests and to responses, which no stream has.
const FRONTEND_KEY: u32 = u32::MAX;
pub(super) const RESPONSES_KEY: u32 = u32::MAX - 1;
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum wait for a subscription to a request's reply subject.
const REPLY_INTEREST_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum wait for a revision. It outlasts a short pause of a server, and ends before a client
/// times out.
const REVISION_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time for which a pull request waits for its stream to have a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const PENDING_BYTES_MAX: usize = 8 << 20;
const CHANGED_STREAMS_MAX: usize = 8;

impl PendingRequests {
    /// Removes and returns the requests of a stream that is leaving this host.
    pub(super) fn take_for_stream(&mut self, stream: StreamId) -> RequestQueue {
        let requests = std::mem::take(&mut self.waiting).into_iter();
        let (taken, others): (RequestQueue, RequestQueue) =
            requests.partition(|waiting| waiting.stream == stream);
        self.bytes -= taken
            .iter()
            .map(|waiting| waiting.request.bytes())
            .sum::<usize>();
        self.waiting = others;
        taken
    }

    /// Puts the requests of a stream that has arrived from another shard at the front of the queue.
    pub(super) fn push_front(&mut self, requests: RequestQueue) {
        for waiting in requests.into_iter().rev() {
            self.bytes += waiting.request.bytes();
            self.waiting.push_front(waiting);
            self.poll_at = Some(MonoTime::ZERO);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.poll_at.unwrap_or(MonoTime::NEVER)
    }
}

impl HostContext {
    /// Subscribes to the API requests of the account's clients on this server, and on servers
    /// without JetStream, and to the leaders' responses.
    pub(in crate::host) fn become_frontend(&mut self) {
        let relay_prefix = relayed::prefix_for(&self.responder.next_secret());
        let responses = format!("{relay_prefix}>");
        self.subscribe(RESPONSES_KEY, SubscriptionRole::Frontend, &[responses]);
        self.cluster_mut().tickets.relay_prefix = relay_prefix;

        let suffixes = [&REQUEST_PATTERNS[..], &["CONSUMER.PEER.*.*.*"]].concat();
        let patterns = api_patterns(&self.responder.server.domain, &suffixes);
        self.interests.set_with_kind(
            InterestKind::Shared,
            (FRONTEND_KEY, SubscriptionRole::Frontend),
            &patterns,
        );
    }

    pub(in crate::host) fn relay(&mut self) -> Relay<'_> {
        Relay {
            responder: &mut self.responder,
            cluster: self.cluster.as_mut().expect("the host is in a cluster"),
        }
    }
}

impl Replicas {
    /// Handles a message for one of the cluster-only subscriptions.
    pub(in crate::host) fn handle_message(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
        role: SubscriptionRole,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        match role {
            SubscriptionRole::Frontend if key == RESPONSES_KEY => {
                return context.relay().handle_leader_response(message);
            }
            SubscriptionRole::Frontend => {
                let limits = context.limits;
                return context.relay().forward(limits, message, clients);
            }
            // Any client of the account may have published this, so it must not be treated as a
            // Raft message.
            SubscriptionRole::LeaderMarkers => return,
            SubscriptionRole::Orphans => return context.handle_orphaned_request(key, message),
            _ => {}
        }

        let bytes = message.payload;
        if !messages::is_control(bytes) {
            if let Some(frame) = Frame::read(bytes) {
                self.handle_frame(streams, context, key, frame);
            }
            return;
        }

        context.charge(cost::STREAM_REQUEST + bytes.len() * cost::JSON_BYTE);
        match messages::decode(bytes) {
            Some(ToReplica::Inquiry(inquiry)) if *inquiry.account == *context.responder.account => {
                let mut view = streams.view(key, context);
                let wall = view.context.responder.time.wall;
                if view.slot.is_serving
                    && let Some(open) = view.slot.as_open_mut()
                {
                    let stream = &mut open.stream;
                    stream.handle_inquiry(&inquiry.reply.0, &inquiry.id.0, inquiry.age, wall);
                    view.touch();
                }
            }
            Some(ToReplica::Request(mut request))
                if *request.account == *context.responder.account =>
            {
                request.respond_through_frontend();
                let id = streams[key].id;
                let now = context.responder.time.now;
                if let Some(request) =
                    self.try_handle_request(streams, context, id, request, now, clients)
                {
                    context.relay().defer_request(id, request, now);
                }
            }
            Some(ToReplica::Survey {
                number,
                from,
                with_info,
            }) => self[key].handle_list_query(
                &mut streams.view(key, context),
                number,
                from,
                with_info,
            ),
            Some(ToReplica::Pulls {
                term,
                replies,
                continues,
            }) => self[key].inherit_pulls(term, replies, continues),
            _ => {}
        }
    }

    /// Passes a pull request to its stream's leader. Returns the request while there is no leader.
    fn forward_pull(
        streams: &mut StreamTable,
        context: &mut HostContext,
        id: StreamId,
        pull: Box<ClientRequest>,
        waited: Duration,
        clients: &mut dyn Interest,
    ) -> Option<Box<ClientRequest>> {
        let leader_subject = context.leader_subject(pull.pull_of.as_deref()?);

        let local_key = streams.key_of(id);
        if let Some(key) = local_key.filter(|key| streams[*key].is_serving) {
            streams
                .view(key, context)
                .handle_request(&pull.message()?, None, clients);
        } else if pull.hops > 0 || waited >= LEADER_TIMEOUT {
            context.responder.end_pull(&pull.reply.0);
        } else if clients.has_system_receiver(leader_subject.as_bytes()) {
            let queue = &mut context.cluster_mut().leader_requests;
            queue.push_back(LeaderRequest {
                leader_subject,
                request: pull,
                pull_stream: Some(id),
            });
        } else {
            return Some(pull);
        }
        None
    }

    pub(super) fn run_pending(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        clients: &mut dyn Interest,
    ) {
        let now = context.responder.time.now;
        let pending = &mut context.cluster_mut().pending_requests;
        if pending.next_deadline() > now {
            return;
        }

        for WaitingRequest {
            stream,
            request,
            arrived_at,
        } in std::mem::take(pending).waiting
        {
            if let Some(request) =
                self.try_handle_request(streams, context, stream, request, arrived_at, clients)
            {
                context.relay().defer_request(stream, request, arrived_at);
            }
        }
    }

    /// Passes a request to its stream. Returns the request if it must wait.
    fn try_handle_request(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        id: StreamId,
        client_request: Box<ClientRequest>,
        arrived_at: MonoTime,
        clients: &mut dyn Interest,
    ) -> Option<Box<ClientRequest>> {
        let key = streams.key_of(id);
        if key.is_some_and(|key| streams[key].is_switching()) {
            return Some(client_request);
        }

        let waited = context.responder.time.now.since(arrived_at);
        if client_request.pull_of.is_some() {
            if let Some((key, pull)) = key.zip(client_request.message())
                && streams[key].is_serving
            {
                self[key].record_pull(&pull, context.responder.time.now);
            }
            return Replicas::forward_pull(streams, context, id, client_request, waited, clients);
        }

        let call = Call::parse(client_request.subject.as_bytes())?;
        let message = client_request.message()?;
        let key = key.filter(|key| {
            let slot = &streams[*key];
            slot.is_serving
                || client_request.is_for_any_replica
                    && call.kind == Kind::StreamInfo
                    && slot.is_open()
        });
        let Some(key) = key else {
            context.send_event(HostEvent::Request(client_request));
            return None;
        };

        let applied_revision = self[key].leader_state.applied_revision;
        let lacks_reply_interest = !message.reply.is_empty()
            && waited < REPLY_INTEREST_TIMEOUT
            && !clients.exists(message.reply);
        // Once a stepdown has been acknowledged, the next leader handles all requests.
        let is_stepping_down = self[key].leader_state.announcement.is_some();
        if is_stepping_down
            || lacks_reply_interest
            || applied_revision < client_request.revision && waited < REVISION_TIMEOUT
        {
            return Some(client_request);
        }

        let mut view = streams.view(key, context);
        let cluster = self[key].describe_for(&view, client_request.origin);
        if let Some(open) = view.slot.as_open_mut() {
            open.stream.set_cluster_info(cluster);
        }
        if applied_revision < client_request.revision {
            context
                .relay()
                .reject_request(&client_request, CLUSTER_NOT_AVAILABLE);
        } else {
            self[key].execute_request(&mut view, &client_request, &call, &message, clients);
        }
        None
    }
}

impl Relay<'_> {
    /// Forwards a client's request to its stream's leader, or to the coordinator.
    fn forward(
        &mut self,
        limits: AccountLimits,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let subject = self.responder.without_domain(message.subject.as_bytes());
        let (Some(call), Ok(text)) = (Call::parse(&subject), std::str::from_utf8(&subject)) else {
            return;
        };
        if message.payload.len() > REQUEST_BYTES_MAX {
            return self.responder.reject_oversized(&call, message.reply);
        }
        // A leader of the previous release would ignore the header, and remove the messages.
        if let Err(error) = api::reject_dry_run(call.kind, message.headers) {
            self.responder.requests.total += u64::from(call.is_counted());
            return self.responder.reject(&call, message.reply, error);
        }

        let mut request = Box::new(ClientRequest {
            account: self.responder.account.to_string(),
            origin: self.cluster.known_peers.me,
            subject: text.to_owned(),
            reply: Base64Bytes(message.reply.to_vec()),
            headers: Base64Bytes(message.headers.to_vec()),
            body: Base64Bytes(message.payload.to_vec()),
            audited: self.responder.audit_client(&call, message, clients),
            actor: self.responder.actor(message, clients),
            limits: limits.to_numbers(),
            counts: api::ApiCounts {
                level: API_LEVEL,
                ..self.responder.requests
            },
            ..ClientRequest::default()
        });

        self.responder.requests.total += u64::from(call.is_counted());
        self.responder
            .meter
            .count(message.payload.len() * cost::JSON_BYTE);
        self.track_changed_streams(&call, &mut request);

        let cluster = &mut *self.cluster;
        let leader_subject =
            subjects::leader(cluster.known_peers.cluster, &request.account, call.stream);
        let is_direct =
            is_for_stream(&call) && clients.has_system_receiver(leader_subject.as_bytes());
        // A restore gets no ticket. The server that creates the stream responds without seeing the
        // request, so it could not send a receipt.
        if call.kind != Kind::Restore {
            let now = self.responder.time.now;
            cluster.tickets.issue(&mut request, is_direct, now);
            if !may_be_relayed(&call, message.payload) {
                request.relay_prefix.clear();
            }
        }

        if is_direct {
            let leader_request = LeaderRequest {
                leader_subject,
                request,
                pull_stream: None,
            };
            cluster.leader_requests.push_back(leader_request);
        } else {
            cluster.events.push_back(HostEvent::Request(request));
        }
    }

    /// Remembers the stream of a request that changes an account's usage without going through the
    /// meta leader. For an account info request, attaches the remembered streams instead, so that
    /// the response reflects those changes.
    fn track_changed_streams(&mut self, call: &Call<'_>, request: &mut ClientRequest) {
        let changed = &mut self.cluster.changed_streams;
        match call.kind {
            Kind::AccountInfo => request.changed_streams = changed.iter().cloned().collect(),
            Kind::ConsumerCreate
            | Kind::DurableCreate
            | Kind::ConsumerDelete
            | Kind::StreamPurge
            | Kind::MessageDelete => {
                changed.retain(|name| name != call.stream);
                changed.push_back(call.stream.to_owned());
                changed.drain(..changed.len().saturating_sub(CHANGED_STREAMS_MAX));
            }
            _ => {}
        }
    }

    /// Publishes the requests for leaders through `send`. `send` rejects a request whose leader has
    /// resigned since it arrived, and that request then waits for the next leader. Returns whether
    /// any was rejected.
    pub(in crate::host) fn send_leader_requests(
        &mut self,
        mut send: impl FnMut(&str, &[u8]) -> bool,
    ) -> bool {
        let mut any_requeued = false;
        while let Some(LeaderRequest {
            leader_subject,
            mut request,
            pull_stream,
        }) = self.cluster.leader_requests.pop_front()
        {
            request.hops = 1;
            let message = ToReplica::Request(request);
            if !send(&leader_subject, &messages::encode(&message))
                && let ToReplica::Request(mut request) = message
            {
                request.hops = 0;
                any_requeued = true;
                match pull_stream {
                    Some(id) => self.defer_request(id, request, self.responder.time.now),
                    None => self.cluster.events.push_back(HostEvent::Request(request)),
                }
            }
        }
        any_requeued
    }

    /// Relays a leader's response to the client, unless the request has had one.
    fn handle_leader_response(&mut self, response: &Publication<'_>) {
        if let Some(to) = relayed::parse(response.subject.as_bytes())
            && self.cluster.tickets.take(to.ticket, to.reply).is_some()
        {
            self.responder
                .send(to.reply, response.headers, response.payload);
        }
    }

    /// Sends an error in place of a leader's response for which the frontend had no capacity.
    pub(in crate::host) fn handle_dropped_response(&mut self, to: &relayed::Relayed<'_>) {
        if let Some(ticket) = self.cluster.tickets.take(to.ticket, to.reply) {
            ticket.fail(self.responder);
        }
    }

    /// Passes a coordinator's response on to the client, unless the request has had one.
    pub(super) fn forward_response(
        &mut self,
        request: &ClientRequest,
        payload: &[u8],
        is_error: bool,
    ) {
        let mut request = request.clone();
        let ticket = std::mem::take(&mut request.ticket);
        let tickets = &mut self.cluster.tickets;
        if ticket > 0 && tickets.take(ticket, &request.reply.0).is_none() {
            // The request is still counted and audited.
            request.reply.0.clear();
        }
        self.send_response(&request, payload, is_error);
    }

    /// Sends a response that does not come from a stream.
    fn send_response(&mut self, request: &ClientRequest, payload: &[u8], is_error: bool) {
        self.cluster
            .queue_receipt(request, None, self.responder.time.now);
        let Some(message) = request.message() else {
            return;
        };

        let call = Call::parse(request.subject.as_bytes());
        if is_error && let Some(call) = &call {
            self.responder.count_rejections(call, 1);
        }
        let reply = self
            .responder
            .response_subject(&message, request.audited.as_deref());
        self.responder
            .respond_to_call(call.as_ref(), &reply, b"", payload);
    }

    /// Holds a pull request until its stream has a new leader. Responding with a status instead
    /// makes some clients wait a long time.
    pub(super) fn hold_pull(
        &mut self,
        slot: &StreamSlot,
        subject: String,
        reply: &[u8],
        body: String,
    ) {
        let request = ClientRequest {
            account: self.responder.account.to_string(),
            pull_of: Some(slot.name.clone()),
            subject,
            reply: Base64Bytes(reply.to_vec()),
            body: Base64Bytes(body.into_bytes()),
            ..ClientRequest::default()
        };
        self.defer_request(slot.id, Box::new(request), self.responder.time.now);
    }

    /// Rejects all pending requests, because the server is stopping.
    pub(super) fn reject_pending(&mut self) {
        for waiting in std::mem::take(&mut self.cluster.pending_requests).waiting {
            self.reject_request(&waiting.request, CLUSTER_NOT_AVAILABLE);
        }
    }

    fn reject_request(&mut self, request: &ClientRequest, error: ApiError) {
        if request.pull_of.is_some() {
            self.responder.end_pull(&request.reply.0);
        } else if let Some(call) = Call::parse(request.subject.as_bytes()) {
            self.send_response(request, &error_response(&call, error), true);
        }
    }

    fn defer_request(
        &mut self,
        stream: StreamId,
        request: Box<ClientRequest>,
        arrived_at: MonoTime,
    ) {
        let now = self.responder.time.now;
        let pending = &mut self.cluster.pending_requests;
        if pending.bytes + request.bytes() > PENDING_BYTES_MAX {
            return self.reject_request(&request, STREAM_TOO_MANY_REQUESTS);
        }

        pending.bytes += request.bytes();
        pending
            .poll_at
            .get_or_insert_with(|| now.after(POLL_INTERVAL));
        pending.waiting.push_back(WaitingRequest {
            stream,
            request,
            arrived_at,
        });
    }
}

impl StreamReplica {
    /// Executes a request that has nothing left to wait for. `call` and `message` are its parsed
    /// forms.
    fn execute_request(
        &mut self,
        view: &mut StreamView<'_>,
        request: &ClientRequest,
        call: &Call<'_>,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let actor = request.actor.as_deref();
        if request.revision > 0 {
            // The meta leader has already decided this create or update request, so only respond.
            let forwarded = ForwardedRequest::new(message, request.audited.clone());
            view.respond_with_info(&forwarded, request.is_change);
            if request.is_change {
                let action = match call.kind {
                    Kind::StreamCreate => Action::Create,
                    _ => Action::Update,
                };
                view.publish_advisory(action, clients);
            }
        } else if call.is_stepdown() {
            if let Err(error) = self.step_down(view, call, message.payload) {
                return view.context.relay().reject_request(request, error);
            }
            view.record_now(history::Action::StepdownRequested, actor);
            let response = api::serialize_response(call.response_type, Ok(Success::DONE));
            return view
                .context
                .relay()
                .send_response(request, &response, false);
        } else if is_for_stream(call) {
            view.handle_request_as(actor, message, request.audited.as_deref(), clients);
        }

        let open = view.slot.as_open();
        let commit_wait = open.map(|open| (view.slot.id, open.stream.log().end()));
        let now = view.context.responder.time.now;
        view.context
            .cluster_mut()
            .queue_receipt(request, commit_wait, now);
    }

    /// Handles a stepdown request. A consumer's leader is its stream's leader, so the stream steps
    /// down for both.
    fn step_down(
        &mut self,
        view: &mut StreamView<'_>,
        call: &Call<'_>,
        body: &[u8],
    ) -> Result<(), ApiError> {
        let known_peers = Arc::clone(view.context.known_peers());
        let now = view.context.responder.time.now;
        let slot = &mut *view.slot;
        let stream = slot.recovered_stream().ok_or(CLUSTER_NOT_AVAILABLE)?;
        if !call.consumer.is_empty() && stream.consumers().get(call.consumer).is_none() {
            return Err(CONSUMER_NOT_FOUND);
        }

        let Some(replica) = &self.member else {
            return Ok(());
        };
        if let Some(successor) = stepdown::successor(
            &replica.group,
            body,
            &known_peers,
            &view.context.responder.server,
            now,
        )? {
            view.context
                .send_event(HostEvent::SteppingDown(self.assignment.number));
            self.start_handover(view, successor, "a step-down was requested");
        }
        Ok(())
    }
}
