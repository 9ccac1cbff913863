//! Requests in a cluster: forwarding from the frontend (the part that takes an account's API
//! requests) on the client's server to the stream's leader, and handling at that leader. *Control
//! path.*
//!
//! The leader responds in the client's account, after the subscriptions that the request has
//! created. The request arrives over a different link than the client's subscriptions, so the
//! leader first waits briefly for a subscription to the reply subject.

use super::{ClusterContext, Replicas, StreamReplica};
use crate::advisory::{Action, Advisory};
use crate::api::{self, Call, Kind, Success};
use crate::cluster::messages::{self, Base64Bytes, ClientRequest, HostEvent, ToReplica};
use crate::cluster::{is_for_stream, stepdown, subjects};
use crate::config::{API_LEVEL, AccountLimits};
use crate::consumer::{Interest, Status};
use crate::errors::{
    ApiError, CLUSTER_NOT_AVAILABLE, CONSUMER_NOT_FOUND, INVALID_JSON, STREAM_TOO_MANY_REQUESTS,
};
use crate::history;
use crate::host::context::HostContext;
use crate::host::front::REQUESTS;
use crate::host::interests::{InterestKind, Role, api_patterns};
use crate::host::messages::Forwarded;
use crate::host::requests::REQUEST_BYTES_MAX;
use crate::host::responder::Responder;
use crate::host::slot::StreamSlot;
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::ids::StreamId;
use crate::stream::{Publication, refusal};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_consensus::Frame;

/// Requests that are waiting at their leader, for a subscription to the reply subject or for the
/// stream to apply the revision of its configuration that the meta leader has decided.
#[derive(Debug, Default)]
pub(super) struct Pending {
    waiting: Waiting,
    bytes: usize,
    look_at: Option<Now>,
}

/// Requests, each with its stream and its arrival time.
pub(super) type Waiting = VecDeque<(StreamId, Box<ClientRequest>, Now)>;

/// A request that is about to be sent to a stream's leader: the leader's subject, the request and,
/// for a pull request, the stream's id.
pub(in crate::host) type ForLeader = (String, Box<ClientRequest>, Option<StreamId>);

/// The parts of a host that are needed to pass requests on, to a stream's leader or to the server's
/// coordinator.
#[derive(Debug)]
pub(in crate::host) struct Relay<'a> {
    responder: &'a mut Responder,
    cluster: &'a mut ClusterContext,
}

/// The key for the frontend's subscriptions, which belong to no stream.
const FRONT: u32 = u32::MAX;
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// Maximum wait for a subscription to a request's reply subject.
const REPLY_WAIT_MAX: Duration = Duration::from_millis(250);
/// Maximum wait for a revision. It outlasts a short pause of a server, and ends before a client
/// times out.
const REVISION_WAIT_MAX: Duration = Duration::from_secs(4);
/// Maximum time for which a pull request waits for its stream to have a leader.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(2);
const PENDING_BYTES_MAX: usize = 8 << 20;
const CHANGED_STREAMS_MAX: usize = 8;

impl Pending {
    /// Removes and returns the requests of a stream that is leaving this host.
    pub(super) fn take_of(&mut self, stream: StreamId) -> Waiting {
        let all = std::mem::take(&mut self.waiting).into_iter();
        let (taken, others): (Waiting, Waiting) = all.partition(|(id, ..)| *id == stream);
        self.bytes -= taken.iter().map(|it| it.1.bytes()).sum::<usize>();
        self.waiting = others;
        taken
    }

    /// Puts the requests of a stream that has arrived from another shard at the front of the queue.
    pub(super) fn put_first(&mut self, requests: Waiting) {
        for request in requests.into_iter().rev() {
            self.bytes += request.1.bytes();
            self.waiting.push_front(request);
            self.look_at = Some(Now::ZERO);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn next_time(&self) -> Now {
        self.look_at.unwrap_or(Now::NEVER)
    }
}

impl HostContext {
    /// Subscribes to the API requests of the account's clients on this server, and on servers
    /// without JetStream.
    pub(in crate::host) fn become_front(&mut self) {
        let endings = [&REQUESTS[..], &["CONSUMER.PEER.*.*.*"]].concat();
        let patterns = api_patterns(&self.responder.server.domain, &endings);
        self.interests
            .set_in(InterestKind::Shared, (FRONT, Role::Front), &patterns);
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
        role: Role,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let bytes = message.payload;
        if role == Role::Front {
            let limits = context.limits;
            return context.relay().forward(limits, message, clients);
        }
        // Any client of the account may have published this, so it must not be treated as a Raft
        // message.
        if role == Role::Badges {
            return;
        }
        if role == Role::Orphans {
            return context.handle_orphaned_request(key, message);
        }
        if !messages::is_control(bytes) {
            if let Some(frame) = Frame::read(bytes) {
                self.take_frame(streams, context, key, frame);
            }
            return;
        }
        context
            .responder
            .meter
            .count(price::STREAM_REQUEST + bytes.len() * price::JSON_BYTE);
        match messages::read(bytes) {
            Some(ToReplica::Request(asked)) if *asked.account == *context.responder.account => {
                let id = streams[key].id;
                let now = context.responder.time.now;
                if let Some(asked) =
                    self.try_handle_request(streams, context, id, asked, now, clients)
                {
                    context.relay().put_off(id, asked, now);
                }
            }
            Some(ToReplica::Survey {
                number,
                from,
                with_info,
            }) => self[key].handle_survey(&mut streams.view(key, context), number, from, with_info),
            Some(ToReplica::Pulls {
                term,
                replies,
                continues,
            }) => self[key].inherit_pulls(term, replies, continues),
            _ => {}
        }
    }

    /// Passes a pull request to its stream's leader. Returns the request while there is no leader.
    fn pass_pull(
        streams: &mut StreamTable,
        context: &mut HostContext,
        id: StreamId,
        pull: Box<ClientRequest>,
        waited: Duration,
        clients: &mut dyn Interest,
    ) -> Option<Box<ClientRequest>> {
        let leader = subjects::leader(
            context.known_peers().cluster,
            &pull.account,
            pull.pull_of.as_deref()?,
        );
        let own = streams.key_of(id);
        if let Some(key) = own.filter(|key| streams[*key].is_serving) {
            streams
                .view(key, context)
                .request(&pull.message()?, None, clients);
        } else if pull.hops > 0 || waited >= LEADER_WAIT_MAX {
            context.relay().end_pull(&pull);
        } else if clients.has_system_receiver(leader.as_bytes()) {
            let leaving = &mut context.cluster_mut().for_leaders;
            leaving.push_back((leader, pull, Some(id)));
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
        let pending = &mut context.cluster_mut().pending;
        if pending.next_time() > now {
            return;
        }
        for (id, asked, since) in std::mem::take(pending).waiting {
            if let Some(asked) =
                self.try_handle_request(streams, context, id, asked, since, clients)
            {
                context.relay().put_off(id, asked, since);
            }
        }
    }

    /// Passes a request to its stream. Returns the request if it must wait.
    fn try_handle_request(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        id: StreamId,
        asked: Box<ClientRequest>,
        since: Now,
        clients: &mut dyn Interest,
    ) -> Option<Box<ClientRequest>> {
        if streams
            .key_of(id)
            .is_some_and(|key| streams[key].is_switching())
        {
            return Some(asked);
        }
        let waited = context.responder.time.now.since(since);
        if asked.pull_of.is_some() {
            if let Some((key, pull)) = streams.key_of(id).zip(asked.message())
                && streams[key].is_serving
            {
                self[key].note_pull(&pull, context.responder.time.now);
            }
            return Replicas::pass_pull(streams, context, id, asked, waited, clients);
        }
        let call = Call::of(asked.subject.as_bytes())?;
        let message = asked.message()?;
        let key = streams.key_of(id).filter(|key| {
            let slot = &streams[*key];
            slot.is_serving
                || asked.is_for_any_replica && call.kind == Kind::StreamInfo && slot.is_open()
        });
        let Some(key) = key else {
            context
                .cluster_mut()
                .news
                .push_back(HostEvent::Request(asked));
            return None;
        };
        let revised = self[key].lead.revised.0;
        let is_unheard =
            !message.reply.is_empty() && waited < REPLY_WAIT_MAX && !clients.exists(message.reply);
        // Once a stepdown has been acknowledged, the next leader handles all requests.
        let is_leaving = self[key].lead.announced.is_some();
        if is_leaving || is_unheard || revised < asked.revision && waited < REVISION_WAIT_MAX {
            return Some(asked);
        }
        let cluster = self[key].describe_for(&streams.view(key, context), asked.origin);
        if let Some(open) = streams[key].as_open_mut() {
            open.stream.set_cluster_info(cluster);
        }
        if revised < asked.revision {
            context
                .relay()
                .reject_request(&asked, CLUSTER_NOT_AVAILABLE);
            return None;
        }
        // The meta leader has already decided this create or update request, so only respond to it.
        if asked.revision > 0 {
            let request = Forwarded::new(&message, asked.audited.clone());
            streams.view(key, context).show(&request, asked.is_change);
            let action = if call.kind == Kind::StreamCreate {
                Action::Create
            } else {
                Action::Update
            };
            if asked.is_change {
                context.responder.tell(
                    &Advisory::Stream {
                        name: call.stream,
                        action,
                    },
                    clients,
                );
            }
        } else if call.is_stepdown() {
            match self[key].step_down(&mut streams.view(key, context), &call, message.payload) {
                Ok(()) => {
                    let actor = asked.actor.as_deref();
                    streams
                        .view(key, context)
                        .record_now(history::Action::StepdownRequested, actor);
                    let answer = api::answer(call.answer, Ok(Success::DONE));
                    context.relay().pass_answer(&asked, &answer, false);
                }
                Err(error) => context.relay().reject_request(&asked, error),
            }
            return None;
        } else if is_for_stream(&call) {
            streams.view(key, context).request_by(
                asked.actor.as_deref(),
                &message,
                asked.audited.as_deref(),
                clients,
            );
        }
        let awaits = streams[key].as_open().map(|it| (id, it.stream.log().end()));
        let now = context.responder.time.now;
        context.cluster_mut().owe_receipt(&asked, awaits, now);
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
        let (Some(call), Ok(text)) = (Call::of(&subject), std::str::from_utf8(&subject)) else {
            return;
        };
        if message.payload.len() > REQUEST_BYTES_MAX {
            let text =
                format!("more than {REQUEST_BYTES_MAX} bytes are not supported by this server");
            self.responder.requests.total += 1;
            return self
                .responder
                .refuse(&call, message.reply, INVALID_JSON.with(text));
        }
        let mut asked = Box::new(ClientRequest {
            account: self.responder.account.to_string(),
            origin: self.cluster.known_peers.me,
            subject: text.to_owned(),
            reply: Base64Bytes(message.reply.to_vec()),
            headers: Base64Bytes(message.headers.to_vec()),
            body: Base64Bytes(message.payload.to_vec()),
            audited: self.responder.audited_client(&call, message, clients),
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
            .count(message.payload.len() * price::JSON_BYTE);
        self.track_changed_streams(&call, &mut asked);
        let cluster = &mut *self.cluster;
        let leader = subjects::leader(cluster.known_peers.cluster, &asked.account, call.stream);
        let is_direct = is_for_stream(&call) && clients.has_system_receiver(leader.as_bytes());
        // A restore gets no ticket. The server that creates the stream responds without seeing the
        // request, so it could not send a receipt.
        if call.kind != Kind::Restore {
            asked.ticket = cluster
                .tickets
                .issue(&asked, is_direct, self.responder.time.now);
        }
        if is_direct {
            cluster.for_leaders.push_back((leader, asked, None));
        } else {
            cluster.news.push_back(HostEvent::Request(asked));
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
    pub(in crate::host) fn ask_leaders(
        &mut self,
        mut send: impl FnMut(&str, &[u8]) -> bool,
    ) -> bool {
        let mut has_returned = false;
        while let Some((leader, mut asked, pulled)) = self.cluster.for_leaders.pop_front() {
            asked.hops = 1;
            let message = ToReplica::Request(asked);
            if !send(&leader, &messages::write(&message))
                && let ToReplica::Request(mut asked) = message
            {
                asked.hops = 0;
                has_returned = true;
                match pulled {
                    Some(id) => self.put_off(id, asked, self.responder.time.now),
                    None => self.cluster.news.push_back(HostEvent::Request(asked)),
                }
            }
        }
        has_returned
    }

    /// Passes a coordinator's response on to the client.
    pub(super) fn pass_answer(&mut self, asked: &ClientRequest, payload: &[u8], is_refusal: bool) {
        self.cluster
            .owe_receipt(asked, None, self.responder.time.now);
        let Some(message) = asked.message() else {
            return;
        };
        let call = Call::of(asked.subject.as_bytes());
        if let Some(call) = call.filter(|_| is_refusal) {
            self.responder.count_refusals(&call, 1);
        }
        let to = self.responder.reply_to(&message, asked.audited.as_deref());
        self.responder.answer_call(call.as_ref(), &to, b"", payload);
    }

    /// Holds a pull request until its stream has a new leader. Responding with a status instead
    /// makes some clients wait a long time.
    pub(super) fn keep_pull(
        &mut self,
        slot: &StreamSlot,
        subject: String,
        reply: &[u8],
        body: String,
    ) {
        let asked = ClientRequest {
            account: self.responder.account.to_string(),
            pull_of: Some(slot.name.clone()),
            subject,
            reply: Base64Bytes(reply.to_vec()),
            body: Base64Bytes(body.into_bytes()),
            ..ClientRequest::default()
        };
        self.put_off(slot.id, Box::new(asked), self.responder.time.now);
    }

    /// Rejects all pending requests, because the server is stopping.
    pub(super) fn refuse_pending(&mut self) {
        for (_, asked, _) in std::mem::take(&mut self.cluster.pending).waiting {
            self.reject_request(&asked, CLUSTER_NOT_AVAILABLE);
        }
    }

    fn end_pull(&mut self, pull: &ClientRequest) {
        let status = Status::LeadershipChange.to_string();
        self.responder.answer(&pull.reply.0, status.as_bytes(), b"");
    }

    fn reject_request(&mut self, asked: &ClientRequest, error: ApiError) {
        if asked.pull_of.is_some() {
            self.end_pull(asked);
        } else if let Some(call) = Call::of(asked.subject.as_bytes()) {
            self.pass_answer(asked, &refusal(&call, error), true);
        }
    }

    fn put_off(&mut self, id: StreamId, asked: Box<ClientRequest>, since: Now) {
        let now = self.responder.time.now;
        let pending = &mut self.cluster.pending;
        if pending.bytes + asked.bytes() > PENDING_BYTES_MAX {
            return self.reject_request(&asked, STREAM_TOO_MANY_REQUESTS);
        }
        pending.bytes += asked.bytes();
        pending.look_at.get_or_insert_with(|| now.after(LOOK_EVERY));
        pending.waiting.push_back((id, asked, since));
    }
}

impl StreamReplica {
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
        if let Some(next) = stepdown::successor(
            &replica.group,
            body,
            &known_peers,
            &view.context.responder.server,
            now,
        )? {
            let news = HostEvent::StepsDown(self.assignment.number);
            view.context.cluster_mut().news.push_back(news);
            self.begin_handover(view, next, "a step-down was requested");
        }
        Ok(())
    }
}
