//! A *group* is the set of members (NATS Streaming subscriptions) that share a consumer. The group
//! creates, updates and deletes that consumer, one step at a time. *Control path.*

use super::calls::{self, CONSUMER_NOT_FOUND, Failure, Outcome, Purpose, STREAM_NOT_FOUND};
use super::channels::StreamInfo;
use super::delivering::Flow;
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
use trunkline_base::budget::price;
use trunkline_jetstream::consumer::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use trunkline_jetstream::consumer::{Bulk, Moment};
use trunkline_jetstream::json::{self, Time};
use trunkline_jetstream::stream::Rest;
use trunkline_log::Sequence;

#[derive(Debug, Default)]
pub(super) struct Groups {
    all: BTreeMap<u64, Group>,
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
    pub(super) is_in_doubt: bool,
    /// The queued steps. The first one is in progress.
    pub(super) steps: VecDeque<Step>,
    is_asking: bool,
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
    start: Start,
}

#[derive(Clone, Copy, Debug)]
enum Start {
    By(DeliverPolicy),
    Time(Time),
    /// A requested sequence. Any sequence beyond the end means the next message, so the end must be
    /// queried first.
    Wanted(Sequence),
    Sequence(Sequence),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum GroupCall {
    /// Checks that the consumer still exists. Not part of any step.
    Verify,
    Find,
    End,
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
    pub(super) fn new(member: u64, reply: Vec<u8>, of: &SubscriptionRequest, now: Moment) -> Join {
        let then = (Time::since_epoch(now.wall).nanos()).saturating_sub(of.start_time_delta);
        let start = match of.start_position {
            start::NEW_ONLY => Start::By(DeliverPolicy::New),
            start::LAST_RECEIVED => Start::By(DeliverPolicy::Last),
            start::TIME_DELTA if then > 0 => Start::Time(Time::from_nanos(then)),
            start::SEQUENCE if of.start_sequence > 1 => Start::Wanted(of.start_sequence),
            _ => Start::By(DeliverPolicy::All),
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
    fn joining(&self) -> Option<&MemberOptions> {
        match self.steps.front()? {
            Step::Join(join) => Some(&self.windows.members().get(&join.member)?.terms),
            _ => None,
        }
    }
}

impl Groups {
    pub(super) fn get(&self, number: u64) -> &Group {
        &self.all[&number]
    }

    pub(super) fn get_mut(&mut self, number: u64) -> &mut Group {
        self.all.get_mut(&number).expect("a group exists while its id is in use")
    }

    pub(super) fn find(&self, channel: u64, terms: &MemberOptions) -> Option<u64> {
        self.by_key.get(&(channel, terms.key()?)).copied()
    }

    pub(super) fn of_member(&self, id: u64) -> Option<u64> {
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

    pub(super) fn add_member(&mut self, number: u64, id: u64, member: Member) {
        self.by_member.insert(id, number);
        self.get_mut(number).windows.add(id, member);
        self.touch(number);
    }

    pub(super) fn remove_member(&mut self, id: u64) -> (Member, Vec<Sequence>) {
        let number = self.by_member.remove(&id).expect("every member belongs to a group");
        self.touch(number);
        let (member, messages) = self.get_mut(number).windows.remove(id);
        (self.unacked).replace(member.client, member.counted_bytes, 0);
        (member, messages)
    }

    /// A group's windows, and the byte accounting that all groups share.
    #[inline]
    pub(super) fn windows(&mut self, number: u64) -> (&mut Windows, &mut Unacked) {
        let group = self.all.get_mut(&number).expect("a group exists while its id is in use");
        (&mut group.windows, &mut self.unacked)
    }

    pub(super) fn set_failing(&mut self, id: u64, is_failing: bool) {
        let windows = &mut self.get_mut(self.by_member[&id]).windows;
        windows.change(id, |member| member.is_failing = is_failing);
    }

    #[inline]
    pub(super) fn touch(&mut self, number: u64) {
        if !std::mem::replace(&mut self.get_mut(number).is_due, true) {
            self.due.push_back(number);
        }
    }

    /// Marks a group for verification, because its consumer may have lost its pull or be gone.
    pub(super) fn doubt(&mut self, number: u64) {
        self.get_mut(number).is_in_doubt = true;
        self.touch(number);
    }

    pub(super) fn check_invariants(&self) {
        let Groups {
            all,
            by_key,
            by_member,
            by_inbox,
            // No invariants to check: `due` may refer to groups that are gone.
            due: _,
            last_inbox: _,
            unacked: _,
        } = self;
        for ((channel, key), number) in by_key {
            assert_eq!(
                (all[number].channel, all[number].key.as_ref()),
                (*channel, Some(key))
            );
        }
        assert!(
            by_member
                .values()
                .chain(by_inbox.values())
                .all(|it| all.contains_key(it))
        );
    }
}

impl Adapter {
    /// Finds or creates the group for a member with these `options`. `restored` is the consumer
    /// name from the member's record.
    pub(super) fn group_for(
        &mut self,
        channel: u64,
        of: &MemberOptions,
        restored: Option<String>,
    ) -> u64 {
        self.groups.find(channel, of).unwrap_or_else(|| {
            let number = self.new_number();
            let key = of.key();
            let is_in_doubt = restored.is_some();
            let named = restored.or_else(|| of.identity().consumer_name());
            let group = Group {
                channel,
                key: key.clone(),
                may_have_consumer: named.is_some(),
                consumer: named.unwrap_or_else(|| self.random.name()),
                config: None,
                is_in_doubt,
                steps: VecDeque::new(),
                is_asking: false,
                is_due: false,
                windows: Windows::default(),
                flow: Flow::default(),
            };
            self.groups.all.insert(number, group);
            (self.groups.by_key).extend(key.map(|key| ((channel, key), number)));
            self.channels.get_mut(channel).groups.insert(number);
            number
        })
    }

    fn forget_group(&mut self, number: u64) {
        let group = self.groups.all.remove(&number).expect("the group exists");
        if let Some(key) = group.key {
            self.groups.by_key.remove(&(group.channel, key));
        }
        self.timers.cancel(Timer::Group(number));
        let channel = self.channels.get_mut(group.channel);
        channel.groups.remove(&number);
        channel.active_at = self.time.now;
        self.channels.touch(group.channel);
    }

    /// Advances one slice (a bounded number) of the groups that are due.
    pub(super) fn serve_groups(&mut self, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some(number) = self.groups.due.pop_front() {
            io.log.meter.count(price::LOOK_UP);
            if self.groups.all.contains_key(&number) {
                self.groups.get_mut(number).is_due = false;
                self.take_step(number, io);
                self.serve_flow(number, io);
                let group = self.groups.get(number);
                if group.windows.members().is_empty() && group.steps.is_empty() && !group.is_asking
                {
                    self.forget_group(number);
                }
            }
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
        }
        Rest::Idle
    }

    /// Starts the next step, or completes it immediately if it needs no request.
    fn take_step(&mut self, number: u64, io: &mut Io<'_>) {
        let group = self.groups.get(number);
        let is_open = self.channels.get(group.channel).is_open();
        let exists = group.may_have_consumer;
        let call = match (group.steps.front(), group.joining()) {
            _ if group.is_asking => return,
            (None, _) if group.windows.members().is_empty() || !is_open || !exists => return,
            (None, _) if !group.is_in_doubt || group.flow.rests(self.time.now) => return,
            (None, _) => GroupCall::Verify,
            // The member left before its join began.
            (Some(Step::Join(_)), None) => return self.end_step(number, Ok(()), io),
            (Some(Step::Join(_)), _) if !is_open => return,
            (Some(Step::Join(join)), Some(terms)) => match (&group.config, join.start) {
                (Some(config), _)
                    if !group.is_in_doubt && with_member_options(config, terms).is_none() =>
                {
                    return self.end_step(number, Ok(()), io);
                }
                _ if exists => GroupCall::Find,
                (_, Start::Wanted(_)) => GroupCall::End,
                (_, start) => {
                    let config = new_config(&group.consumer, terms, start);
                    return self.put_consumer(number, &config);
                }
            },
            (Some(_), _) if !exists => return self.end_step(number, Ok(()), io),
            (Some(Step::AwaitAcks(_)), _) => GroupCall::AwaitAcks,
            (Some(Step::Delete(_)), _) => GroupCall::Delete,
        };
        self.ask_consumer(number, call, Vec::new());
    }

    fn put_consumer(&mut self, number: u64, config: &ConsumerConfig) {
        #[derive(Serialize)]
        struct Request<'a> {
            stream_name: &'a str,
            config: &'a ConsumerConfig,
        }

        let group = self.groups.get_mut(number);
        group.may_have_consumer = true;
        let stream_name = &self.channels.get(group.channel).stream;
        let body = json::write(&Request {
            stream_name,
            config,
        });
        self.ask_consumer(number, GroupCall::Put, body);
    }

    fn ask_consumer(&mut self, number: u64, what: GroupCall, body: Vec<u8>) {
        let group = self.groups.get_mut(number);
        group.is_asking = true;
        let stream = &self.channels.get(group.channel).stream;
        let name = &group.consumer;
        let purpose = Purpose::Group(number, what);
        let call = match what {
            GroupCall::Verify | GroupCall::Find => format!("CONSUMER.INFO.{stream}.{name}"),
            GroupCall::End => format!("STREAM.INFO.{stream}"),
            GroupCall::Put => format!("CONSUMER.CREATE.{stream}.{name}"),
            GroupCall::Delete => format!("CONSUMER.DELETE.{stream}.{name}"),
            GroupCall::AwaitAcks => {
                self.request(
                    self.ack_subject(number, (0, 0)),
                    Bulk::Done.body(&[]),
                    purpose,
                );
                return;
            }
        };
        self.call(&call, body, purpose);
    }

    pub(super) fn group_answered(
        &mut self,
        number: u64,
        call: GroupCall,
        of: Outcome<'_>,
        io: &mut Io<'_>,
    ) {
        self.groups.touch(number);
        let group = self.groups.get_mut(number);
        group.is_asking = false;
        let code = of.as_ref().err().map(|failure| failure.code);
        let is_gone = matches!(code, Some(CONSUMER_NOT_FOUND | STREAM_NOT_FOUND));
        match call {
            GroupCall::AwaitAcks => self.end_step(number, Ok(()), io),
            GroupCall::Delete => {
                group.config = None;
                group.may_have_consumer = code.is_some() && !is_gone;
                self.end_step(number, if is_gone { Ok(()) } else { of.map(drop) }, io);
            }
            _ if code == Some(STREAM_NOT_FOUND) => self.channels.doubt(group.channel),
            GroupCall::Verify | GroupCall::Find if is_gone => self.lose_consumer(number),
            GroupCall::End => match (calls::read::<StreamInfo>(of), group.steps.front_mut()) {
                (Err(failure), _) => self.end_step(number, Err(failure), io),
                (Ok(info), Some(Step::Join(Join { start, .. }))) => {
                    if let Start::Wanted(wanted) = *start {
                        *start = Start::Sequence(wanted.min(info.state.last_seq + 1));
                    }
                }
                (Ok(_), _) => unreachable!("a step stays until it is answered"),
            },
            GroupCall::Verify => match self.take_consumer(number, of) {
                Ok(()) => {}
                Err(_) => self.groups.get_mut(number).flow.rest(self.time.now),
            },
            GroupCall::Find | GroupCall::Put => {
                let outcome = self.take_consumer(number, of);
                let group = self.groups.get(number);
                let both = group.config.as_ref().zip(group.joining());
                let changed = both.and_then(|(config, terms)| with_member_options(config, terms));
                match (changed, call, &outcome) {
                    (Some(config), GroupCall::Find, Ok(())) => self.put_consumer(number, &config),
                    _ => self.end_step(number, outcome, io),
                }
            }
        }
    }

    fn take_consumer(&mut self, number: u64, outcome: Outcome<'_>) -> Result<(), Failure> {
        let mut info: ConsumerInfo = calls::read(outcome)?;
        if info.config.is_push() || info.config.ack_policy != AckPolicy::Explicit {
            return Err(Failure::new(format!(
                "consumer {:?} exists, and is not a pull consumer with explicit acks",
                info.config.name
            )));
        }
        let group = self.groups.get_mut(number);
        group.config = Some(Box::new(std::mem::take(&mut info.config)));
        if std::mem::take(&mut group.is_in_doubt) {
            self.resume_flow(number, &info);
        }
        Ok(())
    }

    fn end_step(&mut self, number: u64, outcome: Result<(), Failure>, io: &mut Io<'_>) {
        self.groups.touch(number);
        let group = self.groups.get_mut(number);
        let error = outcome.err().map(|failure| failure.text);
        let join = match group.steps.pop_front().expect("a step is in progress") {
            Step::AwaitAcks(close_reply) | Step::Delete(close_reply) => {
                return self.count_for_close_reply(close_reply, error.as_deref());
            }
            Step::Join(join) => join,
        };
        let member = group.windows.members().get(&join.member);
        let Some(member) = member.filter(|_| error.is_none()) else {
            return self.refuse_join(join, error.as_deref().unwrap_or(INVALID_SUBSCRIPTION));
        };
        let record = SubscriptionRecord {
            client: member.client,
            member: join.member,
            consumer: group.consumer.clone(),
            terms: member.terms.clone(),
        };
        let record = records::add_subscription(&record, io);
        (group.windows).change(join.member, |member| member.record = Some(record));
        let answer = SubscriptionResponse {
            ack_inbox: self.subjects.inbox(ACK, join.member),
            error: String::new(),
        };
        (self.records).when_durable(WhenDurable::Answer(join.reply, answer.encode_to_vec()));
        self.records.when_durable(WhenDurable::Start(join.member));
    }

    fn refuse_join(&mut self, join: Join, error: &str) {
        // Not a permanent unsubscribe, and no close reply waits for it.
        self.leave(join.member, false, 0);
        self.reject_subscription(join.reply, error);
    }

    /// Rejects the members that wait to join, except one whose request is in flight.
    pub(super) fn reject_joins(&mut self, number: u64, error: &str) {
        let group = self.groups.get_mut(number);
        // 1 if the first step has a call in flight, and otherwise 0.
        let kept = group.steps.len().min(group.is_asking.into());
        let mut joins = Vec::new();
        for step in group.steps.split_off(kept) {
            match step {
                Step::Join(join) => joins.push(join),
                step => group.steps.push_back(step),
            }
        }
        (joins.into_iter()).for_each(|join| self.refuse_join(join, error));
        self.groups.touch(number);
    }

    /// Handles a consumer that no longer exists. The protocol has no way to cancel a subscription,
    /// so the members' clients are closed, which they discover on their next ping.
    pub(super) fn lose_consumer(&mut self, number: u64) {
        let group = self.groups.get_mut(number);
        group.config = None;
        group.may_have_consumer = false;
        group.is_in_doubt = false;
        let members = group.windows.members().iter();
        let members = members.filter(|(_, member)| member.record.is_some());
        let members: Vec<_> = members.map(|(id, member)| (*id, member.client)).collect();
        if !members.is_empty() {
            let name = &group.consumer;
            let channel = &self.channels.get(group.channel).name;
            self.effects
                .push_back(trunkline_jetstream::stream::StreamEffect::Warn(format!(
                    "is closing the clients of consumer {name:?} of channel {channel:?}, which no \
                     longer exists"
                )));
        }
        for (member, client) in members {
            self.leave(member, false, 0);
            self.remove_client(client, None);
        }
        self.groups.touch(number);
    }
}

/// Returns `config` with a new member's options applied, or `None` if that changes nothing.
fn with_member_options(config: &ConsumerConfig, terms: &MemberOptions) -> Option<ConsumerConfig> {
    let mut new = config.clone();
    (terms.identity()).apply_member_options(&mut new, terms.window, terms.wait());
    (new != *config).then_some(new)
}

fn new_config(name: &str, terms: &MemberOptions, start: Start) -> ConsumerConfig {
    let mut config = (terms.identity()).consumer_config(name, terms.window, terms.wait());
    match start {
        Start::By(policy) => config.deliver_policy = policy,
        Start::Time(time) => {
            config.deliver_policy = DeliverPolicy::ByStartTime;
            config.opt_start_time = Some(time.into());
        }
        Start::Wanted(sequence) | Start::Sequence(sequence) => {
            config.deliver_policy = DeliverPolicy::ByStartSequence;
            config.opt_start_seq = sequence;
        }
    }
    config
}
