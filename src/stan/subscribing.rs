//! Requests to start and end subscriptions. Each subscription is a *member* of a group, and a plain
//! subscription is its group's only member. *Control path.*
//!
//! A member's id is random, and is the suffix of its ack inbox.

use super::clients::UNKNOWN_CLIENT;
use super::failures::FailedOperation;
use super::groups::{Join, Step};
use super::mapping::{Identity, is_channel};
use super::records::{SubscriptionRecord, WhenDurable};
use super::subjects::ACK;
use super::windows::{Member, Presence};
use super::{Adapter, Io, NO_RESOURCES, TEXT_BYTES_MAX};
use crate::protocol::{
    Message, SubscriptionRequest, SubscriptionResponse, UnsubscribeRequest, start,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_jetstream::consumer::BulkAck;
use trunkline_jetstream::stream::{Publication, SliceStatus};
use trunkline_log::Sequence;

const INVALID_REQUEST: &str = "stan: invalid subscription request";
const NO_CLIENT_ID: &str = "stan: clientID missing";
const INVALID_ACK_WAIT: &str = "stan: invalid ack wait time, should be >= 1s";
const INVALID_WINDOW: &str = "stan: invalid MaxInflight, should be >= 1";
const INVALID_START: &str = "stan: invalid start position";
const INVALID_CHANNEL: &str = "stan: invalid subject";
const COLON_IN_DURABLE: &str =
    "stan: durable name of a durable queue subscriber can't contain the character ':'";
const DUPLICATE_DURABLE: &str = "stan: duplicate durable registration";
const TOO_MANY_SUBSCRIPTIONS: &str = "too many subscriptions per channel";
const INVALID_UNSUBSCRIBE: &str = "stan: invalid unsubscribe request";
const UNKNOWN_CHANNEL: &str = "stan: unknown channel";
pub(super) const INVALID_SUBSCRIPTION: &str = "stan: invalid subscription";

/// The memory accounted per member, in addition to its strings. It assumes that the member has its
/// own group.
const MEMBER_BYTES: usize = 2048;

/// The parts of a subscription request that must outlive the request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct MemberOptions {
    pub(super) client_id: String,
    pub(super) channel: String,
    /// `durable` and `group` may each be empty.
    pub(super) durable: String,
    pub(super) group: String,
    pub(super) inbox: String,
    pub(super) window: u32,
    /// In seconds.
    pub(super) ack_wait: u32,
}

/// Members that are leaving, and the requests that wait for them.
#[derive(Debug, Default)]
pub(super) struct Departures {
    /// The members of removed clients, each with the id of its close reply.
    members: VecDeque<(u64, u64)>,
    close_replies: BTreeMap<u64, CloseReply>,
}

/// The pending response to a close or an unsubscribe.
#[derive(Debug)]
struct CloseReply {
    reply: Vec<u8>,
    /// Number of members that have not left yet.
    remaining: usize,
    /// Empty on success.
    payload: Vec<u8>,
}

impl MemberOptions {
    pub(super) fn identity(&self) -> Identity<'_> {
        Identity {
            client: &self.client_id,
            durable: &self.durable,
            group: &self.group,
        }
    }

    /// Members of a channel with the same key form one group. `None` for a member that is always
    /// alone.
    pub(super) fn key(&self) -> Option<String> {
        let group_key = || (!self.group.is_empty()).then(|| format!("g~{}", self.group));
        self.identity().consumer_name().or_else(group_key)
    }

    pub(super) fn ack_timeout(&self) -> Duration {
        Duration::from_secs(self.ack_wait.into())
    }

    fn bytes(&self) -> u64 {
        let texts = [&self.client_id, &self.channel, &self.durable, &self.inbox];
        (MEMBER_BYTES + texts.map(String::len).iter().sum::<usize>() + 3 * self.group.len()) as u64
    }
}

impl Departures {
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

impl Adapter {
    pub(super) fn handle_subscribe(&mut self, message: &Publication<'_>, io: &mut Io<'_>) {
        io.log.meter.count(cost::SESSION);
        let reply = self.reply_subject(message);
        let Ok(request) = SubscriptionRequest::decode(message.payload) else {
            return self.reject_subscription(reply, INVALID_REQUEST);
        };
        let (client, options) = match self.validate_request(&request, io) {
            Ok(checked) => checked,
            Err(error) => return self.reject_subscription(reply, error),
        };

        let member_id = self.random.next_u64();
        let group = self.add_member(member_id, client, options, None);
        let join = Join::new(member_id, reply, &request, self.time);
        self.groups.get_mut(group).steps.push_back(Step::Join(join));
    }

    /// Validates a request, and returns its client and options. If the request replaces the member
    /// of a durable subscription, that member is removed.
    fn validate_request(
        &mut self,
        request: &SubscriptionRequest,
        io: &Io<'_>,
    ) -> Result<(Sequence, MemberOptions), &'static str> {
        let positive = |number: i32| u32::try_from(number).ok().filter(|number| *number > 0);
        let require = |condition: bool, error| if condition { Ok(()) } else { Err(error) };

        require(!request.client_id.is_empty(), NO_CLIENT_ID)?;
        let ack_wait = positive(request.ack_wait).ok_or(INVALID_ACK_WAIT)?;
        let window = positive(request.max_in_flight).ok_or(INVALID_WINDOW)?;
        let starts = start::NEW_ONLY..=start::FIRST;
        require(starts.contains(&request.start_position), INVALID_START)?;
        require(is_channel(&request.channel), INVALID_CHANNEL)?;
        let client = *(self.clients.by_id.get(&request.client_id)).ok_or(UNKNOWN_CLIENT)?;
        let has_colon = !request.group.is_empty() && request.durable.contains(':');
        require(!has_colon, COLON_IN_DURABLE)?;
        let names_fit = request.durable.len().max(request.group.len()) <= TEXT_BYTES_MAX;
        let is_valid_inbox = self.subjects.may_send_to(request.inbox.as_bytes());
        require(names_fit && is_valid_inbox, INVALID_REQUEST)?;

        let options = MemberOptions {
            client_id: request.client_id.clone(),
            channel: request.channel.clone(),
            durable: request.durable.clone(),
            group: request.group.clone(),
            inbox: request.inbox.clone(),
            window,
            ack_wait,
        };

        if let Some(channel) = self.channels.find(&options.channel) {
            // Outside a queue group, only a durable subscription can have a group already.
            if options.group.is_empty()
                && let Some(group) = self.groups.find(channel, &options)
                && let Some(&previous) = self.groups.get(group).windows.members().keys().next()
            {
                require(self.options.replaces_durables, DUPLICATE_DURABLE)?;
                // Keep the durable consumer. No close reply waits for this removal.
                self.remove_member(previous, false, 0);
                return Ok((client, options));
            }

            let max = self.options.limits_of(&options.channel).max_subscriptions;
            let has_capacity = max == 0 || self.channels.get(channel).members < max;
            require(has_capacity, TOO_MANY_SUBSCRIPTIONS)?;
        }

        require(io.may_grow && io.log.write_error().is_none(), NO_RESOURCES)?;
        Ok((client, options))
    }

    pub(super) fn reject_subscription(&mut self, to: Vec<u8>, error: &str) {
        self.count_failure(FailedOperation::Subscription, error);
        self.send(to, rejection(error));
    }

    /// Adds a member, and returns its group. `consumer` is the consumer name from its record, if it
    /// is restored.
    fn add_member(
        &mut self,
        id: u64,
        client: u64,
        options: MemberOptions,
        consumer: Option<String>,
    ) -> u64 {
        let channel = self.find_or_add_channel(&options.channel);
        let group = self.find_or_add_group(channel, &options, consumer);
        self.channels.get_mut(channel).members += 1;
        self.channels.schedule(channel);
        self.bytes += options.bytes();

        let mut member = Member::new(client, options);
        let client = self.clients.get_mut(client);
        client.members.insert(id);
        member.is_failing = client.failures > 0;
        self.groups.add_member(group, id, member);
        group
    }

    /// Restores a member from its log record. Returns `None` if the record is invalid.
    pub(super) fn restore_member(
        &mut self,
        sequence: Sequence,
        record: SubscriptionRecord,
    ) -> Option<()> {
        let id = record.member;
        let options = record.terms;
        if !self.clients.by_sequence.contains_key(&record.client) {
            // The server stopped while the member's client was being removed.
            self.records.remove(sequence);
            return Some(());
        }

        let is_valid = is_channel(&options.channel)
            && self.subjects.may_send_to(options.inbox.as_bytes())
            && self.groups.group_of(id).is_none();
        if !is_valid {
            return None;
        }

        let group = self.add_member(id, record.client, options, Some(record.consumer));
        let windows = &mut self.groups.get_mut(group).windows;
        windows.update_member(id, |member| member.record = Some(sequence));
        self.start_member(id);
        Some(())
    }

    /// Starts a member. From now on, it gets messages whenever its inbox has a subscriber.
    pub(super) fn start_member(&mut self, id: u64) {
        if let Some(group_id) = self.groups.group_of(id) {
            let group = self.groups.get_mut(group_id);
            (group.windows).update_member(id, |member| member.presence = Presence::Absent);
            group.flow.poll_now();
            self.groups.schedule(group_id);
        }
    }

    /// Handles an unsubscribe if `is_permanent`, and otherwise a subscription close.
    pub(super) fn handle_unsubscribe(
        &mut self,
        message: &Publication<'_>,
        is_permanent: bool,
        io: &Io<'_>,
    ) {
        let reply = self.reply_subject(message);
        match self.find_member(message.payload, io) {
            Ok(member) => {
                let close_reply = self.new_close_reply(reply, 1);
                self.remove_member(member, is_permanent, close_reply);
            }
            Err(error) => self.reject_subscription(reply, error),
        }
    }

    fn find_member(&self, request: &[u8], io: &Io<'_>) -> Result<u64, &'static str> {
        let request = UnsubscribeRequest::decode(request).map_err(|_| INVALID_UNSUBSCRIBE)?;
        (self.channels.find(&request.channel)).ok_or(UNKNOWN_CHANNEL)?;
        let client = self.clients.by_id.get(&request.client_id);
        let member_ids = &self.clients.by_sequence[client.ok_or(UNKNOWN_CLIENT)?].members;
        let options = |id: u64| &self.groups.member(id).1.options;

        let found = match self.subjects.parse_inbox(request.inbox.as_bytes()) {
            Some((ACK, id)) => member_ids.get(&id),
            _ => {
                io.log.meter.count(member_ids.len() * cost::NODE);
                member_ids
                    .iter()
                    .find(|id| options(**id).inbox == request.inbox)
            }
        };
        let found = found.filter(|id| options(**id).channel == request.channel);
        found.copied().ok_or(INVALID_SUBSCRIPTION)
    }

    /// Queues the subscriptions of a removed client for closing.
    pub(super) fn queue_departures(&mut self, members: BTreeSet<u64>, reply: Option<Vec<u8>>) {
        // The extra count is settled below, so a client without members gets its response too.
        let close_reply = reply.map_or(0, |to| self.new_close_reply(to, members.len() + 1));
        let members = members.into_iter().map(|member| (member, close_reply));
        self.departures.members.extend(members);
        self.settle_close_reply(close_reply, None);
    }

    pub(super) fn process_departures(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some((member, close_reply)) = self.departures.members.pop_front() {
            let scanned = self.remove_member(member, false, close_reply);
            io.log.meter.count(cost::SESSION + scanned);
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }
        SliceStatus::Idle
    }

    /// Removes a member. A `close_reply` of 0 means none. Returns the number of messages scanned.
    pub(super) fn remove_member(&mut self, id: u64, is_permanent: bool, close_reply: u64) -> usize {
        let Some(group_id) = self.groups.group_of(id) else {
            self.settle_close_reply(close_reply, None);
            return 0;
        };

        self.send_acks(group_id);
        let (member, messages) = self.groups.remove_member(id);
        self.bytes -= member.options.bytes();
        if let Some(client) = self.clients.by_sequence.get_mut(&member.client) {
            client.members.remove(&id);
        }
        if let Some(record) = member.record {
            self.records.remove(record);
        }

        let group = self.groups.get_mut(group_id);
        self.channels.get_mut(group.channel).members -= 1;
        let is_last = group.windows.members().is_empty();
        let scanned = group.windows.len();

        // Only a durable subscription's response waits for the consumer.
        let is_durable = !member.options.durable.is_empty();
        let deletes_consumer = is_last && (is_permanent || !is_durable);
        match (is_durable, deletes_consumer) {
            (true, true) => group.steps.push_back(Step::Delete(close_reply)),
            (true, false) => group.steps.push_back(Step::AwaitAcks(close_reply)),
            (false, true) => group.steps.push_back(Step::Delete(0)),
            (false, false) => {}
        }
        if !is_durable {
            self.settle_close_reply(close_reply, None);
        }

        self.end_idle_flow(group_id);
        if !deletes_consumer {
            self.send_bulk_acks(group_id, BulkAck::Redeliver, &messages);
        }
        scanned
    }

    fn new_close_reply(&mut self, reply: Vec<u8>, remaining: usize) -> u64 {
        let id = self.new_id();
        let payload = Vec::new();
        let close_reply = CloseReply {
            reply,
            remaining,
            payload,
        };
        self.departures.close_replies.insert(id, close_reply);
        id
    }

    /// Records that one of the members that a close reply waits for has left. Only an unsubscribe
    /// can have an error.
    pub(super) fn settle_close_reply(&mut self, id: u64, error: Option<&str>) {
        if let Some(error) = error {
            self.count_failure(FailedOperation::Subscription, error);
        }

        let Some(close_reply) = self.departures.close_replies.get_mut(&id) else {
            return;
        };
        close_reply.remaining -= 1;
        if let Some(error) = error {
            close_reply.payload = rejection(error);
        }

        if close_reply.remaining == 0
            && let Some(CloseReply { reply, payload, .. }) =
                self.departures.close_replies.remove(&id)
        {
            self.records
                .when_durable(WhenDurable::Respond(reply, payload));
        }
    }
}

fn rejection(error: &str) -> Vec<u8> {
    let response = SubscriptionResponse {
        error: error.to_owned(),
        ..SubscriptionResponse::default()
    };
    response.encode_to_vec()
}
