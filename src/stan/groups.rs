//! A *group* is the set of members (NATS Streaming subscriptions) that share a consumer. The group
//! creates, updates and deletes that consumer, one step at a time. *Control path.*

use super::calls::{self, ApiError, CONSUMER_NOT_FOUND, Outcome, Purpose, STREAM_NOT_FOUND};
use super::channels::StreamInfo;
use super::delivering::{AckPosition, Flow};
use super::records::{self, SubscriptionRecord, WhenDurable};
use super::subjects::{ACK, AdapterSubscription};
use super::subscribing::{INVALID_SUBSCRIPTION, MemberOptions};
use super::timers::Timer;
use super::unacked::Unacked;
use super::windows::{Member, Windows};
use super::{Adapter, Io};
use crate::protocol::{Message, SubscriptionRequest, SubscriptionResponse, start};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::budget::cost;
use trunkline_jetstream::consumer::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use trunkline_jetstream::consumer::{BulkAck, Moment};
use trunkline_jetstream::json::{self, Time};
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::Sequence;

#[derive(Debug, Default)]
pub(super) struct Groups {
    by_id: BTreeMap<u64, Group>,
    /// Keyed by channel and [`MemberOptions::key`].
    by_key: BTreeMap<(u64, String), u64>,
    by_member: BTreeMap<u64, u64>,
    /// Keyed by the number of the group's [`AdapterSubscription::Deliveries`].
    pub(super) by_inbox: BTreeMap<u32, u64>,
    pub(super) last_inbox: u32,
    due: VecDeque<u64>,
    unacked: Unacked,
}

#[derive(Debug)]
pub(super) struct Group {
    pub(super) channel: u64,
    key: Option<String>,
    pub(super) consumer: String,
    /// `false` if the consumer is known not to exist.
    may_have_consumer: bool,
    /// The consumer's configuration, or `None` until it is known.
    pub(super) config: Option<Box<ConsumerConfig>>,
    /// Whether the consumer must be verified before the next pull.
    pub(super) needs_verify: bool,
    /// The queued steps. The first one is in progress.
    pub(super) steps: VecDeque<Step>,
    has_call_in_flight: bool,
    is_due: bool,
    pub(super) windows: Windows,
    pub(super) flow: Flow,
}

/// A step of a group. The `u64` is the id of the `CloseReply` that waits for the step.
#[derive(Debug)]
pub(super) enum Step {
    Join(Join),
    /// Waits until the acks sent so far are durable.
    AwaitAcks(u64),
    Delete(u64),
}

#[derive(Debug)]
pub(super) struct Join {
    member: u64,
    reply: Vec<u8>,
    /// The start position, if a new consumer is created.
    start: StartPosition,
}

#[derive(Clone, Copy, Debug)]
enum StartPosition {
    Policy(DeliverPolicy),
    Time(Time),
    /// A requested sequence. Any sequence beyond the end means the next message, so the end must be
    /// queried first.
    Requested(Sequence),
    Sequence(Sequence),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum GroupCall {
    /// Checks that the consumer still exists. Not part of any step.
    Verify,
    Find,
    LastSequence,
    /// Creates or updates the consumer.
    Put,
    AwaitAcks,
    Delete,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ConsumerInfo {
    config: ConsumerConfig,
    pub(super) num_ack_pending: usize,
    pub(super) num_waiting: usize,
    push_bound: bool,
}

impl ConsumerInfo {
    pub(super) fn has_clients(&self) -> bool {
        self.num_waiting > 0 || self.push_bound
    }
}

impl Join {
    pub(super) fn new(
        member: u64,
        reply: Vec<u8>,
        request: &SubscriptionRequest,
        now: Moment,
    ) -> Join {
        let start_nanos =
            (Time::since_epoch(now.wall).nanos()).saturating_sub(request.start_time_delta);
        let start = match request.start_position {
            start::NEW_ONLY => StartPosition::Policy(DeliverPolicy::New),
            start::LAST_RECEIVED => StartPosition::Policy(DeliverPolicy::Last),
            start::TIME_DELTA if start_nanos > 0 => {
                StartPosition::Time(Time::from_nanos(start_nanos))
            }
            start::SEQUENCE if request.start_sequence > 1 => {
                StartPosition::Requested(request.start_sequence)
            }
            _ => StartPosition::Policy(DeliverPolicy::All),
        };
        Join {
            member,
            reply,
            start,
        }
    }
}

impl Group {
    pub(super) fn has_joins(&self) -> bool {
        let is_waiting = |join: &Join| self.windows.members().contains_key(&join.member);
        (self.steps.iter()).any(|step| matches!(step, Step::Join(join) if is_waiting(join)))
    }

    /// The options of the member that is joining in the current step.
    fn joining_member(&self) -> Option<&MemberOptions> {
        match self.steps.front()? {
            Step::Join(join) => Some(&self.windows.members().get(&join.member)?.options),
            _ => None,
        }
    }
}

impl Groups {
    pub(super) fn get(&self, group_id: u64) -> &Group {
        &self.by_id[&group_id]
    }

    pub(super) fn get_mut(&mut self, group_id: u64) -> &mut Group {
        self.by_id
            .get_mut(&group_id)
            .expect("a group exists while its id is in use")
    }

    pub(super) fn find(&self, channel: u64, options: &MemberOptions) -> Option<u64> {
        self.by_key.get(&(channel, options.key()?)).copied()
    }

    pub(super) fn group_of(&self, id: u64) -> Option<u64> {
        self.by_member.get(&id).copied()
    }

    pub(super) fn member(&self, id: u64) -> (&Group, &Member) {
        let group = self.get(self.by_member[&id]);
        (group, &group.windows.members()[&id])
    }

    pub(super) fn member_count(&self) -> usize {
        self.by_member.len()
    }

    pub(super) fn subscriptions(&self) -> impl Iterator<Item = AdapterSubscription> {
        self.by_inbox
            .keys()
            .copied()
            .map(AdapterSubscription::Deliveries)
    }

    pub(super) fn add_member(&mut self, group_id: u64, id: u64, member: Member) {
        self.by_member.insert(id, group_id);
        self.get_mut(group_id).windows.add(id, member);
        self.schedule(group_id);
    }

    pub(super) fn remove_member(&mut self, id: u64) -> (Member, Vec<Sequence>) {
        let group_id = self
            .by_member
            .remove(&id)
            .expect("every member belongs to a group");
        self.schedule(group_id);
        let (member, messages) = self.get_mut(group_id).windows.remove(id);
        (self.unacked).replace(member.client, member.counted_bytes, 0);
        (member, messages)
    }

    /// A group's windows, and the byte accounting that all groups share.
    #[inline]
    pub(super) fn windows_and_unacked(&mut self, group_id: u64) -> (&mut Windows, &mut Unacked) {
        let group = self
            .by_id
            .get_mut(&group_id)
            .expect("a group exists while its id is in use");
        (&mut group.windows, &mut self.unacked)
    }

    pub(super) fn set_failing(&mut self, id: u64, is_failing: bool) {
        let windows = &mut self.get_mut(self.by_member[&id]).windows;
        windows.update_member(id, |member| member.is_failing = is_failing);
    }

    #[inline]
    pub(super) fn schedule(&mut self, group_id: u64) {
        if !std::mem::replace(&mut self.get_mut(group_id).is_due, true) {
            self.due.push_back(group_id);
        }
    }

    /// Marks a group for verification, because its consumer may have lost its pull or be gone.
    pub(super) fn invalidate(&mut self, group_id: u64) {
        self.get_mut(group_id).needs_verify = true;
        self.schedule(group_id);
    }

    pub(super) fn check_invariants(&self) {
        let Groups {
            by_id,
            by_key,
            by_member,
            by_inbox,
            // No invariants to check: `due` may refer to groups that are gone.
            due: _,
            last_inbox: _,
            unacked: _,
        } = self;
        for ((channel, key), group_id) in by_key {
            assert_eq!(
                (by_id[group_id].channel, by_id[group_id].key.as_ref()),
                (*channel, Some(key))
            );
        }
        assert!(
            by_member
                .values()
                .chain(by_inbox.values())
                .all(|id| by_id.contains_key(id))
        );
    }
}

impl Adapter {
    /// Finds or creates the group for a member with these `options`. `restored` is the consumer
    /// name from the member's record.
    pub(super) fn find_or_add_group(
        &mut self,
        channel: u64,
        options: &MemberOptions,
        restored: Option<String>,
    ) -> u64 {
        if let Some(group_id) = self.groups.find(channel, options) {
            return group_id;
        }

        let group_id = self.new_id();
        let key = options.key();
        let needs_verify = restored.is_some();
        let consumer_name = restored.or_else(|| options.identity().consumer_name());
        let group = Group {
            channel,
            key: key.clone(),
            may_have_consumer: consumer_name.is_some(),
            consumer: consumer_name.unwrap_or_else(|| self.random.next_name()),
            config: None,
            needs_verify,
            steps: VecDeque::new(),
            has_call_in_flight: false,
            is_due: false,
            windows: Windows::default(),
            flow: Flow::default(),
        };

        self.groups.by_id.insert(group_id, group);
        if let Some(key) = key {
            self.groups.by_key.insert((channel, key), group_id);
        }
        self.channels.get_mut(channel).groups.insert(group_id);
        group_id
    }

    fn remove_group(&mut self, group_id: u64) {
        let by_id = &mut self.groups.by_id;
        let group = by_id.remove(&group_id).expect("the group exists");
        if let Some(key) = group.key {
            self.groups.by_key.remove(&(group.channel, key));
        }
        self.timers.cancel(Timer::Group(group_id));

        let channel = self.channels.get_mut(group.channel);
        channel.groups.remove(&group_id);
        channel.active_at = self.time.now;
        self.channels.schedule(group.channel);
    }

    /// Advances one slice (a bounded number) of the groups that are due.
    pub(super) fn advance_groups(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some(group_id) = self.groups.due.pop_front() {
            io.log.meter.count(cost::LOOKUP);
            if self.groups.by_id.contains_key(&group_id) {
                self.groups.get_mut(group_id).is_due = false;
                self.start_step(group_id, io);
                self.drive_flow(group_id, io);

                let group = self.groups.get(group_id);
                if group.windows.members().is_empty()
                    && group.steps.is_empty()
                    && !group.has_call_in_flight
                {
                    self.remove_group(group_id);
                }
            }
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }
        SliceStatus::Idle
    }

    /// Starts the next step, or completes it immediately if it needs no request.
    fn start_step(&mut self, group_id: u64, io: &mut Io<'_>) {
        let group = self.groups.get(group_id);
        if group.has_call_in_flight {
            return;
        }

        let is_open = self.channels.get(group.channel).is_open();
        let call = match group.steps.front() {
            None => {
                let is_active =
                    is_open && group.may_have_consumer && !group.windows.members().is_empty();
                if !is_active || !group.needs_verify || group.flow.is_backing_off(self.time.now) {
                    return;
                }
                GroupCall::Verify
            }
            Some(Step::Join(join)) => {
                let Some(options) = group.joining_member() else {
                    // The member left before its join began.
                    return self.finish_step(group_id, Ok(()), io);
                };
                if !is_open {
                    return;
                }

                // A verified consumer that already suits the member needs no request.
                if !group.needs_verify
                    && let Some(config) = &group.config
                    && with_member_options(config, options).is_none()
                {
                    return self.finish_step(group_id, Ok(()), io);
                }

                if group.may_have_consumer {
                    GroupCall::Find
                } else if let StartPosition::Requested(_) = join.start {
                    GroupCall::LastSequence
                } else {
                    let config = new_config(&group.consumer, options, join.start);
                    return self.put_consumer(group_id, &config);
                }
            }
            Some(_) if !group.may_have_consumer => return self.finish_step(group_id, Ok(()), io),
            Some(Step::AwaitAcks(_)) => GroupCall::AwaitAcks,
            Some(Step::Delete(_)) => GroupCall::Delete,
        };
        self.send_consumer_call(group_id, call, Vec::new());
    }

    fn put_consumer(&mut self, group_id: u64, config: &ConsumerConfig) {
        #[derive(Serialize)]
        struct Request<'a> {
            stream_name: &'a str,
            config: &'a ConsumerConfig,
        }

        let group = self.groups.get_mut(group_id);
        group.may_have_consumer = true;
        let stream_name = &self.channels.get(group.channel).stream;
        let body = json::write(&Request {
            stream_name,
            config,
        });
        self.send_consumer_call(group_id, GroupCall::Put, body);
    }

    fn send_consumer_call(&mut self, group_id: u64, kind: GroupCall, body: Vec<u8>) {
        let group = self.groups.get_mut(group_id);
        group.has_call_in_flight = true;

        let stream = &self.channels.get(group.channel).stream;
        let name = &group.consumer;
        let purpose = Purpose::Group(group_id, kind);
        let call = match kind {
            GroupCall::Verify | GroupCall::Find => format!("CONSUMER.INFO.{stream}.{name}"),
            GroupCall::LastSequence => format!("STREAM.INFO.{stream}"),
            GroupCall::Put => format!("CONSUMER.CREATE.{stream}.{name}"),
            GroupCall::Delete => format!("CONSUMER.DELETE.{stream}.{name}"),
            GroupCall::AwaitAcks => {
                let subject = self.ack_subject(group_id, AckPosition::NONE);
                self.request(subject, BulkAck::Done.encode(&[]), purpose);
                return;
            }
        };
        self.call_api(&call, body, purpose);
    }

    pub(super) fn handle_group_response(
        &mut self,
        group_id: u64,
        call: GroupCall,
        result: Outcome<'_>,
        io: &mut Io<'_>,
    ) {
        self.groups.schedule(group_id);
        let group = self.groups.get_mut(group_id);
        group.has_call_in_flight = false;
        let code = result.as_ref().err().map(|failure| failure.code);
        let is_gone = matches!(code, Some(CONSUMER_NOT_FOUND | STREAM_NOT_FOUND));

        match call {
            GroupCall::AwaitAcks => self.finish_step(group_id, Ok(()), io),
            GroupCall::Delete => {
                group.config = None;
                group.may_have_consumer = code.is_some() && !is_gone;
                let outcome = if is_gone { Ok(()) } else { result.map(drop) };
                self.finish_step(group_id, outcome, io);
            }
            _ if code == Some(STREAM_NOT_FOUND) => self.channels.invalidate(group.channel),
            GroupCall::Verify | GroupCall::Find if is_gone => self.handle_lost_consumer(group_id),
            GroupCall::LastSequence => {
                let info: StreamInfo = match calls::parse_outcome(result) {
                    Ok(info) => info,
                    Err(failure) => return self.finish_step(group_id, Err(failure), io),
                };
                let Some(Step::Join(join)) = group.steps.front_mut() else {
                    unreachable!("a step stays until it is answered");
                };
                if let StartPosition::Requested(requested) = join.start {
                    join.start = StartPosition::Sequence(requested.min(info.state.last_seq + 1));
                }
            }
            GroupCall::Verify => {
                if self.handle_consumer_info(group_id, result).is_err() {
                    self.groups.get_mut(group_id).flow.back_off(self.time.now);
                }
            }
            GroupCall::Find | GroupCall::Put => {
                let outcome = self.handle_consumer_info(group_id, result);
                let group = self.groups.get(group_id);

                // An existing consumer is updated if the joining member has other options.
                if let (GroupCall::Find, Ok(())) = (call, &outcome)
                    && let (Some(config), Some(options)) = (&group.config, group.joining_member())
                    && let Some(updated) = with_member_options(config, options)
                {
                    return self.put_consumer(group_id, &updated);
                }
                self.finish_step(group_id, outcome, io);
            }
        }
    }

    fn handle_consumer_info(
        &mut self,
        group_id: u64,
        outcome: Outcome<'_>,
    ) -> Result<(), ApiError> {
        let mut info: ConsumerInfo = calls::parse_outcome(outcome)?;
        if info.config.is_push() || info.config.ack_policy != AckPolicy::Explicit {
            return Err(ApiError::new(format!(
                "consumer {:?} exists, and is not a pull consumer with explicit acks",
                info.config.name
            )));
        }

        let group = self.groups.get_mut(group_id);
        group.config = Some(Box::new(std::mem::take(&mut info.config)));
        if std::mem::take(&mut group.needs_verify) {
            self.resume_flow(group_id, &info);
        }
        Ok(())
    }

    fn finish_step(&mut self, group_id: u64, outcome: Result<(), ApiError>, io: &mut Io<'_>) {
        self.groups.schedule(group_id);
        let group = self.groups.get_mut(group_id);
        let error = outcome.err().map(|failure| failure.text);
        let join = match group.steps.pop_front().expect("a step is in progress") {
            Step::AwaitAcks(close_reply) | Step::Delete(close_reply) => {
                return self.settle_close_reply(close_reply, error.as_deref());
            }
            Step::Join(join) => join,
        };
        let member = group.windows.members().get(&join.member);
        let (Some(member), None) = (member, &error) else {
            return self.reject_join(join, error.as_deref().unwrap_or(INVALID_SUBSCRIPTION));
        };

        let record = SubscriptionRecord {
            client: member.client,
            member: join.member,
            consumer: group.consumer.clone(),
            terms: member.options.clone(),
        };
        let record = records::add_subscription(&record, io);
        (group.windows).update_member(join.member, |member| member.record = Some(record));

        let response = SubscriptionResponse {
            ack_inbox: self.subjects.inbox(ACK, join.member),
            error: String::new(),
        };
        (self.records).when_durable(WhenDurable::Respond(join.reply, response.encode_to_vec()));
        self.records.when_durable(WhenDurable::Start(join.member));
    }

    fn reject_join(&mut self, join: Join, error: &str) {
        // Not a permanent unsubscribe, and no close reply waits for it.
        self.remove_member(join.member, false, 0);
        self.reject_subscription(join.reply, error);
    }

    /// Rejects the members that wait to join, except one whose request is in flight.
    pub(super) fn reject_joins(&mut self, group_id: u64, error: &str) {
        let group = self.groups.get_mut(group_id);
        // 1 if the first step has a call in flight, and otherwise 0.
        let in_flight = group.steps.len().min(group.has_call_in_flight.into());
        let mut joins = Vec::new();
        for step in group.steps.split_off(in_flight) {
            match step {
                Step::Join(join) => joins.push(join),
                step => group.steps.push_back(step),
            }
        }

        for join in joins {
            self.reject_join(join, error);
        }
        self.groups.schedule(group_id);
    }

    /// Handles a consumer that no longer exists. The protocol has no way to cancel a subscription,
    /// so the members' clients are closed, which they discover on their next ping.
    pub(super) fn handle_lost_consumer(&mut self, group_id: u64) {
        let group = self.groups.get_mut(group_id);
        group.config = None;
        group.may_have_consumer = false;
        group.needs_verify = false;

        let members = group.windows.members().iter();
        let members = members.filter(|(_, member)| member.record.is_some());
        let members: Vec<_> = members.map(|(id, member)| (*id, member.client)).collect();
        if !members.is_empty() {
            let name = &group.consumer;
            let channel = &self.channels.get(group.channel).name;
            let text = format!(
                "is closing the clients of consumer {name:?} of channel {channel:?}, which no \
                 longer exists"
            );
            self.warn(text);
        }

        for (member, client) in members {
            self.remove_member(member, false, 0);
            self.remove_client(client, None);
        }
        self.groups.schedule(group_id);
    }
}

/// Returns `config` with a new member's options applied, or `None` if that changes nothing.
fn with_member_options(config: &ConsumerConfig, options: &MemberOptions) -> Option<ConsumerConfig> {
    let mut updated = config.clone();
    (options.identity()).apply_member_options(&mut updated, options.window, options.ack_timeout());
    (updated != *config).then_some(updated)
}

fn new_config(name: &str, options: &MemberOptions, start: StartPosition) -> ConsumerConfig {
    let mut config =
        (options.identity()).consumer_config(name, options.window, options.ack_timeout());
    match start {
        StartPosition::Policy(policy) => config.deliver_policy = policy,
        StartPosition::Time(time) => {
            config.deliver_policy = DeliverPolicy::ByStartTime;
            config.opt_start_time = Some(time.into());
        }
        StartPosition::Requested(sequence) | StartPosition::Sequence(sequence) => {
            config.deliver_policy = DeliverPolicy::ByStartSequence;
            config.opt_start_seq = sequence;
        }
    }
    config
}
