//! Responds to messages that reach a stream after it has stopped serving. *Control path.*
//!
//! A stream that stops serving *retires*. Some of its messages are then already queued locally,
//! under the ids of its removed subscriptions. Others are still in sockets, or in the queues
//! between shards. The router reports those as *orphaned requests*, to which the stream's host (the
//! part that runs it on its shard) subscribes for a while.
//!
//! A leader that transfers leadership has no successor until it resigns, so no other server has
//! received such a message. A publish then gets a no-responders status, and a request is forwarded
//! to the next leader. A deposed leader, however, was subscribed at the same time as its successor,
//! which may have executed the same message.
//!
//! Invariant: a change that another server may have received is neither forwarded nor reported as
//! failed. Its error is delayed briefly, so that the successor's response arrives first.

use super::StreamReplica;
use super::receipts::only_reads;
use crate::api::Call;
use crate::cluster::messages::{self, ClientRequest, HostEvent, ToReplica};
use crate::cluster::subjects;
use crate::consumer::{Interest, ReplySubject, Status, read_ack};
use crate::failures;
use crate::host::context::HostContext;
use crate::host::interests::{InterestKind, Role};
use crate::host::view::StreamView;
use crate::interest::InterestId;
use crate::stream::{Publication, outcome_unknown, publish_error_ack, refusal};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::cold::SortCold;
use trunkline_base::failures::Outcome;
use trunkline_base::subject::{Subject, handovers, orphans};

/// A host's streams that have recently stopped serving.
#[derive(Debug, Default)]
pub(super) struct Retirements {
    /// Each retirement has its own key, under which it subscribes to orphaned requests. These keys
    /// are disjoint from those of streams.
    all: BTreeMap<u32, Retirement>,
    /// Maps a leader's subject to its key in `by_key`. A stream name has only one key, so an
    /// orphaned request gets only one response.
    keys: BTreeMap<String, u32>,
    count: u32,
    /// The streams' removed subscriptions, each with its key in `by_key`.
    ended: BTreeMap<InterestId, (u32, Role)>,
    /// Delayed errors, oldest first: the time to send each, its subject and its payload.
    errors: VecDeque<(Now, Box<[u8]>, Vec<u8>)>,
    /// Total size of the errors, and of the reply subjects of the waiting pull requests.
    bytes: usize,
    look_at: Option<Now>,
}

#[derive(Debug, Default)]
struct Retirement {
    /// The subject that the next leader subscribes to.
    leader: String,
    /// The error response for a publish.
    unknown: Vec<u8>,
    ended: Vec<InterestId>,
    /// No other server can serve the stream before this time.
    alone_until: Now,
    /// When the stream stopped serving, or when the last message arrived.
    heard_at: Now,
    /// When the current quiet period ends, and the number of consecutive quiet periods.
    quiet: (Now, u8),
    /// Pull requests to end once the next leader is serving, and the deadline for that.
    pulls: Vec<ReplySubject>,
    pulls_until: Now,
    /// The servers hold back their clients until the next leader is serving, or until this time.
    holds_until: Option<Now>,
}

/// How long an error is delayed, so that another leader's response can arrive first.
pub(super) const SUCCESSOR_FIRST: Duration = Duration::from_millis(500);
/// A leader that is transferring leadership resigns once no message has arrived for this long.
const DRAINED_AFTER: Duration = Duration::from_millis(10);
/// A stopping server waits until no message has arrived for this long.
const STOP_AFTER: Duration = Duration::from_millis(50);
/// A leader that is transferring leadership can only assume for this long that it is the sole
/// leader, because it may have been paused.
const ALONE_MAX: Duration = Duration::from_secs(1);
/// A stream is forgotten after two full periods of this length without a message. Periods are
/// counted, so that a long pause of the server counts as only one.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Maximum time that pull requests are held. A client that pulls again while there is no leader
/// gets no responders, and then waits a long time.
const PULLS_WAIT_MAX: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Beyond this size, errors and pull requests are no longer delayed.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// Memory overhead of each delayed error or pull request.
const WAITING_BYTES: usize = 64;
const ERRORS_A_SLICE: usize = 256;

impl Retirements {
    pub(super) fn contains(&self, key: u32) -> bool {
        self.all.contains_key(&key)
    }

    pub(super) fn next_time(&self) -> Now {
        self.look_at.unwrap_or(Now::NEVER)
    }

    /// Whether errors or pull requests are waiting, or more messages may be in flight.
    pub(super) fn are_busy(&self, now: Now) -> bool {
        let is_busy =
            |it: &Retirement| it.holds_until.is_some() || now < it.heard_at.after(STOP_AFTER);
        self.bytes > 0 || self.all.values().any(is_busy)
    }

    /// The key for the stream whose leader has this subject.
    fn key_for(&mut self, leader: &str) -> u32 {
        *self.keys.entry(leader.to_owned()).or_insert_with(|| {
            self.count = (self.count + 1) % (1 << 30);
            // Count down from the top of the key space, which streams do not use. `u32::MAX` is the
            // frontend's key.
            u32::MAX - 1 - self.count
        })
    }

    fn look_by(&mut self, at: Now) {
        self.look_at = Some(self.next_time().min(at));
    }
}

impl StreamReplica {
    /// When all messages that were in flight to this leader have probably arrived. A stopping
    /// server does not wait for them.
    pub(super) fn drained_at(&self, context: &HostContext) -> Now {
        let key = self.retirement.filter(|_| !context.scheduler.is_closing);
        let own = key.and_then(|key| context.cluster().retirements.all.get(&key));
        own.map_or(Now::ZERO, |it| it.heard_at.after(DRAINED_AFTER))
    }

    /// Asks all servers to hold back the publishes, pull requests and acks for a stream that is
    /// still serving.
    pub(super) fn hold_clients(&mut self, view: &mut StreamView<'_>) {
        let context = &mut *view.context;
        let stream = &self.assignment;
        let now = context.responder.time.now;
        let cluster = context.known_peers().cluster;
        let mut patterns = vec![handovers::UNDER_WAY.to_owned()];
        for (_, role, pattern) in context.interests.described(view.key) {
            if matches!(
                role,
                Role::Messages | Role::Pulls | Role::Acks | Role::NewerAcks
            ) {
                patterns.push(handovers::prefix(&stream.account) + pattern);
            }
        }
        let leader = subjects::leader(cluster, &stream.account, stream.name());
        let all = &mut context.cluster_mut().retirements;
        let key = *self.retirement.insert(all.key_for(&leader));
        let own = all.all.entry(key).or_default();
        own.leader = leader;
        own.quiet = (now.after(QUIET_PERIOD), 0);
        own.alone_until = now.after(ALONE_MAX);
        own.holds_until = Some(now.after(handovers::WAIT_MAX));
        all.look_by(now.after(LOOK_EVERY));
        (context.interests).set_in(InterestKind::System, (key, Role::Badges), &patterns);
    }

    /// Subscribes to orphaned requests, just before the stream's subscriptions are removed.
    pub(super) fn retire(&mut self, view: &mut StreamView<'_>) {
        let context = &mut *view.context;
        let stream = &self.assignment;
        let has_acks = !view.slot.config().unwrap_or(&stream.config).no_ack;
        let now = context.responder.time.now;
        let leader = subjects::leader(
            context.known_peers().cluster,
            &stream.account,
            stream.name(),
        );
        let group = self.member.as_ref().map(|it| &it.group);
        let mut ended = Vec::new();
        let mut patterns = vec![orphans::LISTENING.to_owned()];
        for (id, role, pattern) in context.interests.described(view.key) {
            let account = match role {
                Role::Messages if has_acks => Some(&*context.responder.account),
                Role::Pulls | Role::Acks | Role::NewerAcks => Some(&*context.responder.account),
                Role::Requests => None,
                _ => continue,
            };
            ended.push((id, role));
            // A stream without a group has no successor, but the meta leader responds to its API
            // requests.
            if group.is_some() || role == Role::Requests {
                patterns.push(orphans::prefix(account) + pattern);
            }
        }
        let all = &mut context.cluster_mut().retirements;
        let key = all.key_for(&leader);
        self.retirement = Some(key);
        let is_alone = group.is_none_or(|it| it.is_leader() && it.term() == self.lead.term);
        let own = all.all.entry(key).or_default();
        own.unknown = publish_error_ack(stream.name(), &outcome_unknown());
        own.alone_until = if is_alone { now.after(ALONE_MAX) } else { now };
        own.leader = leader;
        own.heard_at = now;
        own.quiet = (now.after(QUIET_PERIOD), 0);
        for id in std::mem::replace(&mut own.ended, ended.iter().map(|it| it.0).collect()) {
            all.ended.remove(&id);
        }
        all.ended
            .extend(ended.into_iter().map(|(id, role)| (id, (key, role))));
        all.look_by(now.after(QUIET_PERIOD));
        context
            .interests
            .set_in(InterestKind::System, (key, Role::Orphans), &patterns);
    }

    /// Records that the stream has resigned, so another server may serve it. The pull requests in
    /// `pulls` are ended once that happens.
    pub(super) fn finish_resignation(
        &self,
        context: &mut HostContext,
        mut pulls: Vec<ReplySubject>,
    ) {
        let all = &mut context.cluster_mut().retirements.all;
        if let Some(own) = self.retirement.and_then(|key| all.get_mut(&key)) {
            own.alone_until = Now::ZERO;
        }
        pulls.sort_cold();
        pulls.dedup();
        for pull in pulls {
            context.end_pull_later(self.retirement, pull);
        }
    }
}

impl HostContext {
    /// If subscription `id` was recently removed by a retirement, returns that retirement's key and
    /// the subscription's role.
    pub(in crate::host) fn retired(&self, id: InterestId) -> Option<(u32, Role)> {
        self.cluster.as_ref()?.retirements.ended.get(&id).copied()
    }

    pub(in crate::host) fn handle_orphaned_request(&mut self, key: u32, orphan: &Publication<'_>) {
        let Some(subject) = orphans::original(orphan.subject.as_bytes()).and_then(Subject::new)
        else {
            return;
        };
        let usual = self.responder.without_domain(subject.as_bytes());
        let role = match Call::of(&usual) {
            // An orphan from the account itself always has a reply subject. One without is a
            // request that another server has forwarded to the leader.
            _ if orphan.reply.is_empty() => Role::Requests,
            Some(_) => Role::Pulls,
            None if read_ack(&usual).is_some() => Role::Acks,
            None => Role::Messages,
        };
        self.handle_retired_message((key, role), &Publication { subject, ..*orphan });
    }

    /// Responds to a message that was in flight when its stream stopped serving.
    pub(in crate::host) fn handle_retired_message(
        &mut self,
        (key, role): (u32, Role),
        message: &Publication<'_>,
    ) {
        let now = self.responder.time.now;
        let Some(own) = self.cluster_mut().retirements.all.get_mut(&key) else {
            return;
        };
        own.heard_at = now;
        own.quiet.1 = 0;
        let is_alone = now < own.alone_until;
        match role {
            Role::Requests => match messages::read(message.payload) {
                Some(ToReplica::Request(asked)) => self.handle_late_request(key, asked, is_alone),
                _ => self.responder.meter.count(price::OPERATION),
            },
            _ if message.reply.is_empty() => {}
            Role::Pulls => self.end_pull_later(Some(key), message.reply.into()),
            Role::Messages if !is_alone => {
                let error = own.unknown.clone();
                let failure = failures::of_error(Outcome::RefusedPublish, &outcome_unknown());
                let failure = failure.of_message(message.subject.as_bytes(), message.reply);
                self.responder.failures.add(failure);
                self.refuse_later(message.reply.into(), error);
            }
            _ => self.responder.no_responders(message),
        }
    }

    fn handle_late_request(&mut self, key: u32, asked: Box<ClientRequest>, is_alone: bool) {
        if asked.pull_of.is_some() {
            return self.end_pull_later(Some(key), asked.reply.0.into());
        }
        let (Some(call), Some(message)) = (Call::of(asked.subject.as_bytes()), asked.message())
        else {
            return;
        };
        // If there is a revision, the meta leader has made the change, and the stream only reports
        // it.
        if is_alone || only_reads(call.kind) || asked.revision > 0 {
            return self.cluster_mut().news.push_back(HostEvent::Request(asked));
        }
        let now = self.responder.time.now;
        self.cluster_mut().owe_receipt(&asked, None, now);
        self.responder.count_refusals(&call, 1);
        let to = self.responder.reply_to(&message, asked.audited.as_deref());
        self.refuse_later(to.into(), refusal(&call, outcome_unknown()));
    }

    fn refuse_later(&mut self, to: Box<[u8]>, payload: Vec<u8>) {
        let at = self.responder.time.now.after(SUCCESSOR_FIRST);
        let all = &mut self.cluster_mut().retirements;
        all.bytes += WAITING_BYTES + to.len() + payload.len();
        all.errors.push_back((at, to, payload));
        all.look_by(at);
        if all.bytes > WAITING_BYTES_MAX {
            self.send_oldest_error();
        }
    }

    fn send_oldest_error(&mut self) {
        let all = &mut self.cluster_mut().retirements;
        if let Some((_, to, payload)) = all.errors.pop_front() {
            all.bytes -= WAITING_BYTES + to.len() + payload.len();
            self.responder.answer(&to, b"", &payload);
        }
    }

    fn end_pull_later(&mut self, key: Option<u32>, reply: ReplySubject) {
        let now = self.responder.time.now;
        let all = &mut self.cluster_mut().retirements;
        let own = key.and_then(|key| all.all.get_mut(&key));
        let Some(own) = own.filter(|_| all.bytes < WAITING_BYTES_MAX) else {
            return self.end_pull(&reply);
        };
        if own.pulls.is_empty() {
            own.pulls_until = now.after(PULLS_WAIT_MAX);
        }
        all.bytes += WAITING_BYTES + reply.len();
        own.pulls.push(reply);
        all.look_by(now.after(LOOK_EVERY));
    }

    /// Notifies the client of a pull request that it must pull again.
    pub(super) fn end_pull(&mut self, reply: &[u8]) {
        let status = Status::LeadershipChange.to_string();
        self.responder.answer(reply, status.as_bytes(), b"");
    }

    /// Sends the errors that are due, ends pull requests, and forgets streams that no longer
    /// receive messages.
    pub(super) fn run_retirements(&mut self, clients: &mut dyn Interest) {
        let now = self.responder.time.now;
        if self.cluster().retirements.next_time() > now {
            return;
        }
        for _ in 0..ERRORS_A_SLICE {
            let oldest = self.cluster().retirements.errors.front();
            if oldest.is_none_or(|(at, ..)| *at > now) {
                break;
            }
            self.send_oldest_error();
        }
        let all = &mut self.cluster_mut().retirements;
        let mut next = all.errors.front().map_or(Now::NEVER, |(at, ..)| *at);
        if next <= now {
            return;
        }
        // Errors that are due in quick succession share one scan of the streams.
        next = next.max(now.after(LOOK_EVERY));
        let mut pulls = Vec::new();
        let mut over = Vec::new();
        let mut released = Vec::new();
        for (key, own) in &mut all.all {
            if let Some(until) = own.holds_until {
                let has_resigned = own.alone_until == Now::ZERO;
                if until <= now
                    || has_resigned && clients.has_system_receiver(own.leader.as_bytes())
                {
                    own.holds_until = None;
                    released.push(*key);
                }
                next = next.min(now.after(LOOK_EVERY));
            }
            if !own.pulls.is_empty() {
                if own.pulls_until <= now || clients.has_system_receiver(own.leader.as_bytes()) {
                    pulls.append(&mut own.pulls)
                } else {
                    next = next.min(now.after(LOOK_EVERY));
                }
            }
            if own.quiet.0 <= now {
                own.quiet = (now.after(QUIET_PERIOD), own.quiet.1.saturating_add(1));
            }
            if own.quiet.1 > 2 && own.pulls.is_empty() {
                over.push(*key)
            } else {
                next = next.min(own.quiet.0.max(now.after(LOOK_EVERY)));
            }
        }
        all.look_at = Some(next);
        all.bytes -= (pulls.iter().map(|it| WAITING_BYTES + it.len())).sum::<usize>();
        if all.errors.is_empty() {
            all.errors = VecDeque::new();
        }
        for own in over.iter().filter_map(|key| all.all.remove(key)) {
            all.keys.remove(&own.leader);
            for id in own.ended {
                all.ended.remove(&id);
            }
        }
        for key in released {
            self.interests.set((key, Role::Badges), &[]);
        }
        for key in over {
            self.interests.set((key, Role::Orphans), &[]);
        }
        for reply in pulls {
            self.end_pull(&reply);
        }
    }
}
