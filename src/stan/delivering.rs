//! Delivers messages from a consumer to the members of its group, and passes their acks back. A
//! member is a NATS Streaming subscription, and its window holds its unacknowledged messages. *Hot
//! path.*
//!
//! A group has one pull request outstanding at a time, sized to the free capacity of its members'
//! windows. When a message's ack wait expires, its slot in the window is freed, and the consumer
//! redelivers the same message.

use super::failures::Failed;
use super::groups::ConsumerInfo;
use super::mapping::REPLY_HEADER;
use super::subjects::AdapterSubscription;
use super::timers::Timer;
use super::{Adapter, Io};
use crate::protocol::{Ack, Delivery, Message};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::consumer::config::ConsumerConfig;
use trunkline_jetstream::consumer::{Bulk, DeliveryNumbers, read_ack};
use trunkline_jetstream::stream::{OutboundMessage, Publication, StreamEffect};
use trunkline_log::Sequence;
use trunkline_protocols::protocol::headers;

/// Limits of one pull request. The maximum payload size is added to `PULL_BYTES`.
const PULL_MESSAGES: u64 = 4096;
const PULL_BYTES: usize = 2 << 20;
const PULL_EXPIRES: Duration = Duration::from_secs(10);
/// A pull that has not ended this long after its expiry is considered lost.
const PULL_GRACE: Duration = Duration::from_secs(2);

/// Backoff after a consumer has rejected a request.
const REST: Duration = Duration::from_millis(250);

/// Added to the ack wait, so that the consumer sees it expire before the message leaves the window.
const ACK_GRACE: Duration = Duration::from_millis(5);
const EXPIRIES_A_SLICE: usize = 1024;

/// Minimum and maximum interval for polling absent members, whose inboxes have no subscriber.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The state of a group's traffic with its consumer.
#[derive(Debug, Default)]
pub(super) struct Flow {
    /// The number of the group's [`AdapterSubscription::Deliveries`], while a member is present.
    inbox: Option<u32>,
    pull: Option<Pull>,
    /// How many times the byte limit of pulls is doubled, to fit messages stored under a higher
    /// `max_payload`.
    doublings: u32,
    rests_until: Now,
    look_at: Now,
    look_after: Duration,
    /// Acks that have not been sent yet. `highest_ack` is the sequence and time of the highest one.
    /// The consumer is sent that too, in case a crash made it forget these deliveries.
    acks: Vec<Sequence>,
    highest: (Sequence, u64),
}

#[derive(Clone, Copy, Debug)]
struct Pull {
    /// Tracked because the consumer sends no status when a pull uses up its bytes exactly.
    bytes_left: u64,
    has_got_some: bool,
    lost_at: Now,
}

impl Flow {
    pub(super) fn rest(&mut self, now: Now) {
        self.rests_until = now.after(REST);
    }

    pub(super) fn rests(&self, now: Now) -> bool {
        now < self.rests_until
    }

    pub(super) fn look_at_once(&mut self) {
        self.look_at = Now::ZERO;
        self.look_after = Duration::ZERO;
    }
}

impl Adapter {
    /// Sends a group's pending acks, deliveries and pull, and schedules its next timer.
    pub(super) fn serve_flow(&mut self, number: u64, io: &mut Io<'_>) {
        self.send_acks(number);
        let group = self.groups.get_mut(number);
        let now = self.time.now;
        let flow = &mut group.flow;
        let windows = &mut group.windows;
        if windows.has_absent() && flow.look_at <= now {
            windows.poll_absent(|inbox| io.clients.exists(inbox));
            flow.look_after = (2 * flow.look_after).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
            flow.look_at = now.after(flow.look_after);
        }
        let wait = (group.config.as_ref()).map_or(Duration::MAX, |it| it.ack_wait.duration());
        let end_of = |came_at: Now| came_at.after(wait).after(ACK_GRACE);
        let oldest = windows.expire(EXPIRIES_A_SLICE, |came_at| end_of(came_at) <= now);
        if flow.pull.take_if(|pull| pull.lost_at <= now).is_some() {
            self.groups.doubt(number);
        }
        self.deliver(number, false, io);
        self.end_idle_flow(number);
        self.pull(number, io);

        let group = self.groups.get(number);
        let times = [
            oldest.map(end_of),
            group.flow.pull.map(|pull| pull.lost_at),
            group.windows.has_absent().then_some(group.flow.look_at),
            group.flow.rests(now).then_some(group.flow.rests_until),
        ];
        if let Some(at) = times.into_iter().flatten().min() {
            self.timers.set_at_latest(Timer::Group(number), at);
        }
    }

    fn pull(&mut self, number: u64, io: &mut Io<'_>) {
        let group = self.groups.get_mut(number);
        let now = self.time.now;
        let flow = &mut group.flow;
        let spare = group.windows.spare();
        let is_ready = spare > 0 && flow.pull.is_none() && !flow.rests(now) && !group.is_in_doubt;
        let Some(config) = group.config.as_ref().filter(|_| is_ready) else {
            return;
        };
        let bytes = ((PULL_BYTES + self.payload_max) as u64) << flow.doublings;
        let (payload, pull) = pull_for(config, spare, bytes, now);
        flow.pull = Some(pull);
        let stream = &self.channels.get(group.channel).stream;
        let to = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{}", group.consumer);
        let inbox = flow.inbox.unwrap_or_else(|| self.begin_flow(number));
        io.log.meter.count(price::LOOK_UP);
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: to.into_bytes(),
            reply: self
                .subjects
                .pattern(AdapterSubscription::Deliveries(inbox)),
            payload,
            is_for_origin: true,
            ..OutboundMessage::default()
        }));
    }

    /// Subscribes to a group's deliveries. No member holds the currently pending messages, so they
    /// are redelivered first.
    fn begin_flow(&mut self, number: u64) -> u32 {
        let own = &mut self.groups;
        while own.by_inbox.contains_key(&own.last_inbox) {
            own.last_inbox = own.last_inbox.wrapping_add(1);
        }
        let inbox = own.last_inbox;
        own.last_inbox = inbox.wrapping_add(1);
        own.by_inbox.insert(inbox, number);
        own.get_mut(number).flow.inbox = Some(inbox);
        self.listen(AdapterSubscription::Deliveries(inbox));
        self.send_to_consumer(number, (0, 0), Bulk::AllAgain, &[]);
        inbox
    }

    /// Stops pulling for a group that has no member present.
    pub(super) fn end_idle_flow(&mut self, number: u64) {
        let group = self.groups.get_mut(number);
        if let Some(inbox) = group.flow.inbox.take_if(|_| !group.windows.has_present()) {
            group.flow.pull = None;
            group.windows.clear();
            self.groups.by_inbox.remove(&inbox);
            let subscription = AdapterSubscription::Deliveries(inbox).for_host();
            self.effects
                .push_back(StreamEffect::Listen(subscription, None));
        }
    }

    /// Recovers from a change of the channel's leader, which may have lost a pull and deliveries.
    pub(super) fn resume_flow(&mut self, number: u64, info: &ConsumerInfo) {
        let group = self.groups.get_mut(number);
        let has_lost = group.flow.inbox.is_some() && info.num_ack_pending > group.windows.len();
        if has_lost || info.num_waiting == 0 {
            group.flow.pull = None;
        }
        if has_lost {
            self.send_to_consumer(number, (0, 0), Bulk::AllAgain, &[]);
        }
    }

    pub(super) fn handle_delivery(
        &mut self,
        inbox: u32,
        message: &Publication<'_>,
        io: &mut Io<'_>,
    ) {
        let Some(&number) = self.groups.by_inbox.get(&inbox) else {
            return;
        };
        self.groups.touch(number);
        let Some((_, numbers)) = read_ack(message.reply) else {
            return self.handle_status(number, message.headers);
        };
        let group = self.groups.get_mut(number);
        if let Some(pull) = &mut group.flow.pull {
            let parts = [message.subject.as_bytes(), message.reply, message.headers];
            let bytes = parts.map(<[u8]>::len).iter().sum::<usize>() + message.payload.len();
            pull.bytes_left = pull.bytes_left.saturating_sub(bytes as u64);
            pull.has_got_some = true;
            group.flow.pull.take_if(|pull| pull.bytes_left == 0);
        }
        let reply = headers::iter(message.headers).find(|it| it.0 == REPLY_HEADER.as_bytes());
        let count = numbers.deliveries.saturating_sub(1);
        let channel = &mut self.channels.get_mut(group.channel).name;
        let delivery = Delivery {
            sequence: numbers.stream_sequence,
            // Borrow the name to avoid a copy. It is put back below.
            channel: std::mem::take(channel),
            reply: reply.map_or_else(String::new, |it| String::from_utf8_lossy(it.1).into()),
            data: message.payload.to_vec(),
            timestamp: i64::try_from(numbers.time).unwrap_or(i64::MAX),
            is_redelivered: count > 0,
            redelivery_count: u32::try_from(count).unwrap_or(u32::MAX),
        };
        let encoded = delivery.encode_to_vec();
        *channel = delivery.channel;
        (group.windows).hold(delivery.sequence, numbers.time, encoded, self.time.now);
        self.deliver(number, delivery.is_redelivered, io);
    }

    /// Sends the messages that a group holds to its members, as far as their windows allow.
    #[inline]
    fn deliver(&mut self, number: u64, is_redelivery: bool, io: &mut Io<'_>) {
        let (windows, unacked) = self.groups.windows(number);
        loop {
            windows.count_bytes(unacked, self.unacked_bytes_max);
            let next = windows.next_delivery(self.time.now, |inbox| io.clients.exists(inbox));
            let Some((member, payload)) = next else {
                return;
            };
            // Skip redeliveries to an unresponsive client, where they would pile up.
            if is_redelivery && member.is_failing && member.terms.group.is_empty() {
                continue;
            }
            self.counts.out_msgs += 1;
            self.counts.out_bytes += payload.len() as u64;
            self.effects.push_back(StreamEffect::Send(OutboundMessage {
                to: member.terms.inbox.clone().into_bytes(),
                payload,
                ..OutboundMessage::default()
            }));
        }
    }

    /// Handles a status message from the consumer. Any status ends the pull.
    fn handle_status(&mut self, number: u64, headers: &[u8]) {
        let first = headers.split(|byte| *byte == b'\r').next();
        let status = first.and_then(|it| str::from_utf8(it.strip_prefix(b"NATS/1.0 ")?).ok());
        let (Some(status), group) = (status, self.groups.get_mut(number)) else {
            return;
        };
        let has_got_some = group.flow.pull.take().is_none_or(|it| it.has_got_some);
        match status {
            "408 Request Timeout" | "409 Batch Completed" => {}
            "409 Message Size Exceeds MaxBytes" if has_got_some => {}
            "409 Message Size Exceeds MaxBytes" if group.flow.doublings < 10 => {
                group.flow.doublings += 1;
            }
            _ => {
                group.is_in_doubt = true;
                group.flow.rest(self.time.now);
                let usual = [
                    "503",
                    "409 Consumer Deleted",
                    "409 Leadership",
                    "409 Server",
                ];
                if !usual.iter().any(|it| status.starts_with(it)) {
                    let name = &group.consumer;
                    let channel = self.channels.get(group.channel);
                    let stream = &channel.stream;
                    let text = format!("cannot pull from {name:?} of {stream:?}: {status:?}");
                    self.warn(text);
                }
            }
        }
    }

    pub(super) fn handle_ack(&mut self, member: u64, payload: &[u8]) {
        let Ok(ack) = Ack::decode(payload) else {
            return self.count_failure(Failed::Decoding, "");
        };
        let Some(number) = self.groups.of_member(member) else {
            return;
        };
        self.groups.touch(number);
        let group = self.groups.get_mut(number);
        // An ack is forwarded even after the ack wait, and even for a delivery by an earlier
        // adapter.
        if let Some(time) = group.windows.settle(ack.sequence) {
            group.flow.highest = group.flow.highest.max((ack.sequence, time));
        }
        group.flow.acks.push(ack.sequence);
        if group.flow.acks.len() == Bulk::MAX {
            self.send_acks(number);
        }
    }

    pub(super) fn send_acks(&mut self, number: u64) {
        let flow = &mut self.groups.get_mut(number).flow;
        if !flow.acks.is_empty() {
            let acks = std::mem::take(&mut flow.acks);
            let highest = flow.highest;
            flow.highest = (0, 0);
            self.send_to_consumer(number, highest, Bulk::Done, &acks);
        }
    }

    pub(super) fn send_bulk_acks(&mut self, number: u64, what: Bulk, messages: &[Sequence]) {
        for some in messages.chunks(Bulk::MAX) {
            // `(0, 0)` means that there is no highest ack to report.
            self.send_to_consumer(number, (0, 0), what, some);
        }
    }

    fn send_to_consumer(&mut self, number: u64, highest: (u64, u64), what: Bulk, of: &[Sequence]) {
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: self.ack_subject(number, highest),
            payload: what.body(of),
            is_for_origin: true,
            ..OutboundMessage::default()
        }));
    }

    /// The ack subject for the message with this sequence and time.
    pub(super) fn ack_subject(&self, number: u64, (sequence, time): (Sequence, u64)) -> Vec<u8> {
        let group = self.groups.get(number);
        let mut subject = Vec::with_capacity(128);
        let numbers = DeliveryNumbers {
            deliveries: 1,
            stream_sequence: sequence,
            consumer_sequence: 0,
            time,
            pending: 0,
        };
        let stream = &self.channels.get(group.channel).stream;
        numbers.write(stream, &group.consumer, &mut subject);
        subject
    }
}

/// Builds a pull request within the consumer's limits. Returns its body and its state.
fn pull_for(config: &ConsumerConfig, messages: u64, bytes: u64, now: Now) -> (Vec<u8>, Pull) {
    let within = |wanted: u64, limit: i64| match limit {
        ..=0 => wanted,
        limit => wanted.min(limit.unsigned_abs()),
    };
    let batch = within(messages.min(PULL_MESSAGES), config.max_batch);
    let bytes = within(bytes, config.max_bytes);
    let expires = within(PULL_EXPIRES.as_secs() * 1_000_000_000, config.max_expires.0);
    let pull = Pull {
        bytes_left: bytes,
        has_got_some: false,
        lost_at: now.after(Duration::from_nanos(expires) + PULL_GRACE),
    };
    let body = format!(r#"{{"batch":{batch},"max_bytes":{bytes},"expires":{expires}}}"#);
    (body.into_bytes(), pull)
}
