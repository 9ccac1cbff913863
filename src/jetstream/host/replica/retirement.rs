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
use super::forwarding::RESPONSES_KEY;
use super::receipts::is_read_only;
use crate::api::Call;
use crate::cluster::messages::{self, ClientRequest, HostEvent, ToReplica};
use crate::consumer::{Interest, ReplySubject, parse_ack};
use crate::failures;
use crate::host::context::HostContext;
use crate::host::interests::{InterestKind, SubscriptionRole};
use crate::host::view::StreamView;
use crate::interest::InterestId;
use crate::stream::{Publication, error_response, outcome_unknown, publish_error_ack};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_base::failures::Outcome;
use trunkline_base::subject::{Subject, handovers, orphans};

/// A host's streams that have recently stopped serving.
#[derive(Debug, Default)]
pub(super) struct Retirements {
    /// Each retirement has its own key, under which it subscribes to orphaned requests. These keys
    /// are disjoint from those of streams.
    by_key: BTreeMap<u32, Retirement>,
    /// Maps a leader's subject to its key in `by_key`. A stream name has only one key, so an
    /// orphaned request gets only one response.
    keys: BTreeMap<String, u32>,
    key_counter: u32,
    /// The streams' removed subscriptions, each with its key in `by_key`.
    removed_interests: BTreeMap<InterestId, (u32, SubscriptionRole)>,
    /// Oldest first.
    errors: VecDeque<DelayedError>,
    /// Total size of the errors, and of the reply subjects of the waiting pull requests.
    bytes: usize,
    check_at: Option<MonoTime>,
}

#[derive(Debug)]
struct DelayedError {
    send_at: MonoTime,
    reply: Box<[u8]>,
    payload: Vec<u8>,
}

impl DelayedError {
    fn bytes(&self) -> usize {
        ITEM_OVERHEAD_BYTES + self.reply.len() + self.payload.len()
    }
}

#[derive(Debug, Default)]
struct Retirement {
    /// The subject that the next leader subscribes to.
    leader_subject: String,
    /// The error response for a publish.
    outcome_unknown_ack: Vec<u8>,
    interest_ids: Vec<InterestId>,
    /// No other server can serve the stream before this time. `ZERO` once it has resigned.
    sole_leader_until: MonoTime,
    /// When the stream stopped serving, or when the last message arrived.
    last_message_at: MonoTime,
    quiet_period_ends_at: MonoTime,
    /// The number of periods that have ended since the last message.
    quiet_periods: u8,
    /// Pull requests to end once the next leader is serving, and the deadline for that.
    pulls: Vec<ReplySubject>,
    pulls_deadline: MonoTime,
    /// The servers hold back their clients until the next leader is serving, or until this time.
    throttle_until: Option<MonoTime>,
}

/// How long an error is delayed, so that another leader's response can arrive first.
pub(super) const ERROR_DELAY: Duration = Duration::from_millis(500);
/// A leader that is transferring leadership resigns once no message has arrived for this long.
const DRAIN_QUIET_TIME: Duration = Duration::from_millis(10);
/// A stopping server waits until no message has arrived for this long.
const SHUTDOWN_QUIET_TIME: Duration = Duration::from_millis(50);
/// A leader that is transferring leadership can only assume for this long that it is the sole
/// leader, because it may have been paused.
const SOLE_LEADER_WINDOW: Duration = Duration::from_secs(1);
/// A stream is forgotten after two full periods of this length without a message. Periods are
/// counted, so that a long pause of the server counts as only one.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Maximum time that pull requests are held. A client that pulls again while there is no leader
/// gets no responders, and then waits a long time.
const MAX_PULL_HOLD: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Beyond this size, errors and pull requests are no longer delayed.
const MAX_DELAYED_BYTES: usize = 8 << 20;
/// Memory overhead of each delayed error or pull request.
const ITEM_OVERHEAD_BYTES: usize = 64;
const ERRORS_PER_SLICE: usize = 256;

impl Retirement {
    fn restart_quiet_periods(&mut self, now: MonoTime) {
        self.quiet_period_ends_at = now.after(QUIET_PERIOD);
        self.quiet_periods = 0;
    }

    fn has_next_leader(&self, clients: &mut dyn Interest) -> bool {
        clients.has_system_receiver(self.leader_subject.as_bytes())
    }
}

impl Retirements {
    pub(super) fn contains(&self, key: u32) -> bool {
        self.by_key.contains_key(&key)
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.check_at.unwrap_or(MonoTime::NEVER)
    }

    /// Whether errors or pull requests are waiting, or more messages may be in flight.
    pub(super) fn is_busy(&self, now: MonoTime) -> bool {
        self.bytes > 0
            || self.by_key.values().any(|retirement| {
                retirement.throttle_until.is_some()
                    || now < retirement.last_message_at.after(SHUTDOWN_QUIET_TIME)
            })
    }

    /// The key for the stream whose leader has this subject.
    fn key_for(&mut self, leader_subject: &str) -> u32 {
        *self
            .keys
            .entry(leader_subject.to_owned())
            .or_insert_with(|| {
                self.key_counter = (self.key_counter + 1) % (1 << 30);
                // Count down from the frontend's keys, at the top of the key space, which streams
                // do not use.
                RESPONSES_KEY - self.key_counter
            })
    }

    fn schedule_check(&mut self, at: MonoTime) {
        self.check_at = Some(self.next_deadline().min(at));
    }
}

impl StreamReplica {
    /// When all messages that were in flight to this leader have probably arrived. A stopping
    /// server does not wait for them.
    pub(super) fn drained_at(&self, context: &HostContext) -> MonoTime {
        if !context.scheduler.is_closing
            && let Some(key) = self.retirement_key
            && let Some(retirement) = context.cluster().retirements.by_key.get(&key)
        {
            return retirement.last_message_at.after(DRAIN_QUIET_TIME);
        }
        MonoTime::ZERO
    }

    /// Asks all servers to hold back the publishes, pull requests and acks for a stream that is
    /// still serving.
    pub(super) fn throttle_clients(&mut self, view: &mut StreamView<'_>) {
        let context = &mut *view.context;
        let assignment = &self.assignment;
        let now = context.responder.time.now;

        let mut patterns = vec![handovers::IN_PROGRESS.to_owned()];
        for (_, role, pattern) in context.interests.stream_subscriptions(view.key) {
            if matches!(
                role,
                SubscriptionRole::Messages
                    | SubscriptionRole::Pulls
                    | SubscriptionRole::Acks
                    | SubscriptionRole::AcksV2
            ) {
                patterns.push(handovers::prefix(&assignment.account) + pattern);
            }
        }

        let leader_subject = context.leader_subject(assignment.name());
        let retirements = &mut context.cluster_mut().retirements;
        let key = retirements.key_for(&leader_subject);
        self.retirement_key = Some(key);
        let retirement = retirements.by_key.entry(key).or_default();
        retirement.leader_subject = leader_subject;
        retirement.restart_quiet_periods(now);
        retirement.sole_leader_until = now.after(SOLE_LEADER_WINDOW);
        retirement.throttle_until = Some(now.after(handovers::WAIT_MAX));
        retirements.schedule_check(now.after(POLL_INTERVAL));

        (context.interests).set_with_kind(
            InterestKind::System,
            (key, SubscriptionRole::LeaderMarkers),
            &patterns,
        );
    }

    /// Subscribes to orphaned requests, just before the stream's subscriptions are removed.
    pub(super) fn retire(&mut self, view: &mut StreamView<'_>) {
        let context = &mut *view.context;
        let assignment = &self.assignment;
        let has_acks = !view.slot.config().unwrap_or(&assignment.config).no_ack;
        let now = context.responder.time.now;
        let leader_subject = context.leader_subject(assignment.name());
        let group = self.member.as_ref().map(|member| &member.group);

        let mut removed = Vec::new();
        let mut patterns = vec![orphans::LISTENER_SUBJECT.to_owned()];
        for (id, role, pattern) in context.interests.stream_subscriptions(view.key) {
            let account = match role {
                SubscriptionRole::Messages if has_acks => Some(&*context.responder.account),
                SubscriptionRole::Pulls | SubscriptionRole::Acks | SubscriptionRole::AcksV2 => {
                    Some(&*context.responder.account)
                }
                SubscriptionRole::Requests if orphans::is_for_leader(pattern.as_bytes()) => None,
                _ => continue,
            };
            removed.push((id, role));
            // A stream without a group has no successor, but the meta leader responds to its API
            // requests.
            if group.is_some() || role == SubscriptionRole::Requests {
                patterns.push(orphans::prefix(account) + pattern);
            }
        }

        let retirements = &mut context.cluster_mut().retirements;
        let key = retirements.key_for(&leader_subject);
        self.retirement_key = Some(key);
        let is_sole_leader = group.is_none_or(|group| self.leader_state.is_current(group));
        let retirement = retirements.by_key.entry(key).or_default();
        retirement.outcome_unknown_ack = publish_error_ack(assignment.name(), &outcome_unknown());
        retirement.sole_leader_until = if is_sole_leader {
            now.after(SOLE_LEADER_WINDOW)
        } else {
            now
        };
        retirement.leader_subject = leader_subject;
        retirement.last_message_at = now;
        retirement.restart_quiet_periods(now);

        // These subscriptions replace those of the stream's previous retirement.
        for id in retirement.interest_ids.drain(..) {
            retirements.removed_interests.remove(&id);
        }
        for (id, role) in removed {
            retirement.interest_ids.push(id);
            retirements.removed_interests.insert(id, (key, role));
        }
        retirements.schedule_check(now.after(QUIET_PERIOD));

        context.subscribe(key, SubscriptionRole::Orphans, &patterns);
    }

    /// Records that the stream has resigned, so another server may serve it. The pull requests in
    /// `pulls` are ended once that happens.
    pub(super) fn finish_resignation(
        &self,
        context: &mut HostContext,
        mut pulls: Vec<ReplySubject>,
    ) {
        let retirements = &mut context.cluster_mut().retirements.by_key;
        if let Some(key) = self.retirement_key
            && let Some(retirement) = retirements.get_mut(&key)
        {
            retirement.sole_leader_until = MonoTime::ZERO;
        }

        pulls.sort_cold();
        pulls.dedup();
        for pull in pulls {
            context.end_pull_later(self.retirement_key, pull);
        }
    }
}

impl HostContext {
    /// If subscription `id` was recently removed by a retirement, returns that retirement's key and
    /// the subscription's role.
    pub(in crate::host) fn retired_interest(
        &self,
        id: InterestId,
    ) -> Option<(u32, SubscriptionRole)> {
        let retirements = &self.cluster.as_ref()?.retirements;
        retirements.removed_interests.get(&id).copied()
    }

    pub(in crate::host) fn handle_orphaned_request(&mut self, key: u32, orphan: &Publication<'_>) {
        let Some(subject) =
            orphans::original_subject(orphan.subject.as_bytes()).and_then(Subject::new)
        else {
            return;
        };

        let plain_subject = self.responder.without_domain(subject.as_bytes());
        let role = if orphan.reply.is_empty() {
            // An orphan from the account itself always has a reply subject. One without is a
            // request that another server has forwarded to the leader.
            SubscriptionRole::Requests
        } else if Call::parse(&plain_subject).is_some() {
            SubscriptionRole::Pulls
        } else if parse_ack(&plain_subject).is_some() {
            SubscriptionRole::Acks
        } else {
            SubscriptionRole::Messages
        };
        self.handle_retired_message(key, role, &Publication { subject, ..*orphan });
    }

    /// Responds to a message that was in flight when its stream stopped serving.
    pub(in crate::host) fn handle_retired_message(
        &mut self,
        key: u32,
        role: SubscriptionRole,
        message: &Publication<'_>,
    ) {
        let now = self.responder.time.now;
        let Some(retirement) = self.cluster_mut().retirements.by_key.get_mut(&key) else {
            return;
        };

        retirement.last_message_at = now;
        retirement.quiet_periods = 0;
        let is_sole_leader = now < retirement.sole_leader_until;
        if role != SubscriptionRole::Requests && message.reply.is_empty() {
            return;
        }

        match role {
            SubscriptionRole::Requests => match messages::decode(message.payload) {
                Some(ToReplica::Request(mut request)) => {
                    request.respond_through_frontend();
                    self.handle_late_request(key, request, is_sole_leader)
                }
                _ => self.responder.meter.count(cost::OPERATION),
            },
            SubscriptionRole::Pulls => self.end_pull_later(Some(key), message.reply.into()),
            SubscriptionRole::Messages if !is_sole_leader => {
                let error = retirement.outcome_unknown_ack.clone();
                let failure = failures::from_error(Outcome::RejectedPublish, &outcome_unknown());
                let failure = failure.with_message(message.subject.as_bytes(), message.reply);
                self.responder.failures.add(failure);
                self.reject_later(message.reply.into(), error);
            }
            _ => self.responder.send_no_responders(message),
        }
    }

    fn handle_late_request(&mut self, key: u32, request: Box<ClientRequest>, is_sole_leader: bool) {
        if request.pull_of.is_some() {
            return self.end_pull_later(Some(key), request.reply.0.into());
        }
        let (Some(call), Some(message)) =
            (Call::parse(request.subject.as_bytes()), request.message())
        else {
            return;
        };

        // If there is a revision, the meta leader has made the change, and the stream only reports
        // it.
        if is_sole_leader || is_read_only(call.kind) || request.revision > 0 {
            return self.send_event(HostEvent::Request(request));
        }

        let now = self.responder.time.now;
        self.cluster_mut().queue_receipt(&request, None, now);
        self.responder.count_rejections(&call, 1);
        let reply = self
            .responder
            .response_subject(&message, request.audited.as_deref());
        self.reject_later(reply.into(), error_response(&call, outcome_unknown()));
    }

    fn reject_later(&mut self, reply: Box<[u8]>, payload: Vec<u8>) {
        let send_at = self.responder.time.now.after(ERROR_DELAY);
        let error = DelayedError {
            send_at,
            reply,
            payload,
        };
        let retirements = &mut self.cluster_mut().retirements;
        retirements.bytes += error.bytes();
        retirements.errors.push_back(error);
        retirements.schedule_check(send_at);
        if retirements.bytes > MAX_DELAYED_BYTES {
            self.send_oldest_error();
        }
    }

    fn send_oldest_error(&mut self) {
        let retirements = &mut self.cluster_mut().retirements;
        if let Some(error) = retirements.errors.pop_front() {
            retirements.bytes -= error.bytes();
            self.responder.respond(&error.reply, b"", &error.payload);
        }
    }

    fn end_pull_later(&mut self, key: Option<u32>, reply: ReplySubject) {
        let now = self.responder.time.now;
        let retirements = &mut self.cluster_mut().retirements;
        let is_full = retirements.bytes >= MAX_DELAYED_BYTES;
        let retirement = key.and_then(|key| retirements.by_key.get_mut(&key));
        let (Some(retirement), false) = (retirement, is_full) else {
            return self.responder.end_pull(&reply);
        };

        if retirement.pulls.is_empty() {
            retirement.pulls_deadline = now.after(MAX_PULL_HOLD);
        }
        retirements.bytes += ITEM_OVERHEAD_BYTES + reply.len();
        retirement.pulls.push(reply);
        retirements.schedule_check(now.after(POLL_INTERVAL));
    }

    /// Sends the errors that are due, ends pull requests, and forgets streams that no longer
    /// receive messages.
    pub(super) fn run_retirements(&mut self, clients: &mut dyn Interest) {
        let now = self.responder.time.now;
        if self.cluster().retirements.next_deadline() > now {
            return;
        }

        for _ in 0..ERRORS_PER_SLICE {
            let oldest = self.cluster().retirements.errors.front();
            if oldest.is_none_or(|error| error.send_at > now) {
                break;
            }
            self.send_oldest_error();
        }

        let oldest = self.cluster().retirements.errors.front();
        let next_error_at = oldest.map_or(MonoTime::NEVER, |error| error.send_at);
        if next_error_at > now {
            self.scan_retirements(next_error_at, clients);
        }
    }

    /// Advances the timers of every retirement, and schedules the next check.
    fn scan_retirements(&mut self, next_error_at: MonoTime, clients: &mut dyn Interest) {
        let now = self.responder.time.now;
        let retirements = &mut self.cluster_mut().retirements;
        // Errors that are due in quick succession share one scan of the streams.
        let poll_at = now.after(POLL_INTERVAL);
        let mut next_check = next_error_at.max(poll_at);

        let mut pulls = Vec::new();
        let mut expired = Vec::new();
        let mut unthrottled = Vec::new();
        for (key, retirement) in &mut retirements.by_key {
            if let Some(until) = retirement.throttle_until {
                let has_resigned = retirement.sole_leader_until == MonoTime::ZERO;
                if until <= now || has_resigned && retirement.has_next_leader(clients) {
                    retirement.throttle_until = None;
                    unthrottled.push(*key);
                }
                next_check = next_check.min(poll_at);
            }

            if !retirement.pulls.is_empty() {
                if retirement.pulls_deadline <= now || retirement.has_next_leader(clients) {
                    pulls.append(&mut retirement.pulls)
                } else {
                    next_check = next_check.min(poll_at);
                }
            }

            if retirement.quiet_period_ends_at <= now {
                retirement.quiet_period_ends_at = now.after(QUIET_PERIOD);
                retirement.quiet_periods = retirement.quiet_periods.saturating_add(1);
            }
            if retirement.quiet_periods > 2 && retirement.pulls.is_empty() {
                expired.push(*key)
            } else {
                next_check = next_check.min(retirement.quiet_period_ends_at.max(poll_at));
            }
        }

        retirements.check_at = Some(next_check);
        for reply in &pulls {
            retirements.bytes -= ITEM_OVERHEAD_BYTES + reply.len();
        }
        if retirements.errors.is_empty() {
            retirements.errors = VecDeque::new();
        }
        for retirement in expired
            .iter()
            .filter_map(|key| retirements.by_key.remove(key))
        {
            retirements.keys.remove(&retirement.leader_subject);
            for id in retirement.interest_ids {
                retirements.removed_interests.remove(&id);
            }
        }

        for key in unthrottled {
            self.subscribe(key, SubscriptionRole::LeaderMarkers, &[]);
        }
        for key in expired {
            self.subscribe(key, SubscriptionRole::Orphans, &[]);
        }
        for reply in pulls {
            self.responder.end_pull(&reply);
        }
    }
}
