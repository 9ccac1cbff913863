//! Delivers messages from a consumer to the members of its group, and passes their acks back. A
//! member is a NATS Streaming subscription, and its window holds its unacknowledged messages. *Hot
//! path.*
//!
//! A group has one pull request outstanding at a time, sized to the free capacity of its members'
//! windows. When a message's ack wait expires, its slot in the window is freed, and the consumer
//! redelivers the same message.

use super::failures::FailedOperation;
use super::groups::ConsumerInfo;
use super::mapping::REPLY_HEADER;
use super::subjects::AdapterSubscription;
use super::timers::Timer;
use super::{Adapter, Io};
use crate::protocol::{Ack, Delivery, Message};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::consumer::config::ConsumerConfig;
use trunkline_jetstream::consumer::{BulkAck, DeliveryMetadata, parse_ack};
use trunkline_jetstream::stream::{OutboundMessage, Publication, StreamEffect};
use trunkline_log::Sequence;
use trunkline_protocols::protocol::headers;

/// Limits of one pull request. The maximum payload size is added to `PULL_BYTES`.
const PULL_MESSAGES_MAX: u64 = 4096;
const PULL_BYTES: usize = 2 << 20;
const PULL_EXPIRES: Duration = Duration::from_secs(10);
/// A pull that has not ended this long after its expiry is considered lost.
const PULL_GRACE: Duration = Duration::from_secs(2);

/// Backoff after a consumer has rejected a request.
const BACKOFF: Duration = Duration::from_millis(250);

/// Added to the ack wait, so that the consumer sees it expire before the message leaves the window.
const ACK_GRACE: Duration = Duration::from_millis(5);
const EXPIRIES_PER_SLICE: usize = 1024;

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
    byte_limit_shift: u32,
    backoff_until: MonoTime,
    poll_at: MonoTime,
    poll_interval: Duration,
    /// Acks that have not been sent yet.
    acks: Vec<Sequence>,
    /// The highest of `acks`. The consumer is sent it too, in case a crash made it forget these
    /// deliveries.
    highest_ack: AckPosition,
}

/// The message that an ack subject names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AckPosition {
    sequence: Sequence,
    /// When the message was stored.
    time: u64,
}

impl AckPosition {
    /// For a request that has no highest ack to report.
    pub(super) const NONE: AckPosition = AckPosition {
        sequence: 0,
        time: 0,
    };
}

#[derive(Clone, Copy, Debug)]
struct Pull {
    /// Tracked because the consumer sends no status when a pull uses up its bytes exactly.
    bytes_left: u64,
    has_received: bool,
    lost_at: MonoTime,
}

impl Flow {
    pub(super) fn back_off(&mut self, now: MonoTime) {
        self.backoff_until = now.after(BACKOFF);
    }

    pub(super) fn is_backing_off(&self, now: MonoTime) -> bool {
        now < self.backoff_until
    }

    pub(super) fn poll_now(&mut self) {
        self.poll_at = MonoTime::ZERO;
        self.poll_interval = Duration::ZERO;
    }
}

impl Adapter {
    /// Sends a group's pending acks, deliveries and pull, and schedules its next timer.
    pub(super) fn drive_flow(&mut self, group_id: u64, io: &mut Io<'_>) {
        self.send_acks(group_id);

        let group = self.groups.get_mut(group_id);
        let now = self.time.now;
        let flow = &mut group.flow;
        let windows = &mut group.windows;

        if windows.has_absent() && flow.poll_at <= now {
            windows.poll_absent(|inbox| io.clients.exists(inbox));
            flow.poll_interval =
                (2 * flow.poll_interval).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
            flow.poll_at = now.after(flow.poll_interval);
        }

        // Free the slots of messages whose ack wait has expired, and give up on a lost pull.
        let ack_wait =
            (group.config.as_ref()).map_or(Duration::MAX, |config| config.ack_wait.duration());
        let expiry_of = |received_at: MonoTime| received_at.after(ack_wait).after(ACK_GRACE);
        let oldest = windows.expire(EXPIRIES_PER_SLICE, |received_at| {
            expiry_of(received_at) <= now
        });
        if flow.pull.take_if(|pull| pull.lost_at <= now).is_some() {
            self.groups.invalidate(group_id);
        }

        self.deliver(group_id, false, io);
        self.end_idle_flow(group_id);
        self.send_pull(group_id, io);

        let group = self.groups.get(group_id);
        let deadlines = [
            oldest.map(expiry_of),
            group.flow.pull.map(|pull| pull.lost_at),
            group.windows.has_absent().then_some(group.flow.poll_at),
            (group.flow.is_backing_off(now)).then_some(group.flow.backoff_until),
        ];
        if let Some(at) = deadlines.into_iter().flatten().min() {
            self.timers.set_at_latest(Timer::Group(group_id), at);
        }
    }

    fn send_pull(&mut self, group_id: u64, io: &mut Io<'_>) {
        let group = self.groups.get_mut(group_id);
        let now = self.time.now;
        let flow = &mut group.flow;
        let free_slots = group.windows.free_slots();
        if free_slots == 0 || flow.pull.is_some() || flow.is_backing_off(now) || group.needs_verify
        {
            return;
        }
        let Some(config) = &group.config else {
            return;
        };

        let bytes = ((PULL_BYTES + self.payload_max) as u64) << flow.byte_limit_shift;
        let (payload, pull) = build_pull(config, free_slots, bytes, now);
        flow.pull = Some(pull);

        let stream = &self.channels.get(group.channel).stream;
        let to = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{}", group.consumer);
        let inbox = flow.inbox.unwrap_or_else(|| self.start_flow(group_id));
        io.log.meter.count(cost::LOOKUP);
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
    fn start_flow(&mut self, group_id: u64) -> u32 {
        let groups = &mut self.groups;
        while groups.by_inbox.contains_key(&groups.last_inbox) {
            groups.last_inbox = groups.last_inbox.wrapping_add(1);
        }

        let inbox = groups.last_inbox;
        groups.last_inbox = inbox.wrapping_add(1);
        groups.by_inbox.insert(inbox, group_id);
        groups.get_mut(group_id).flow.inbox = Some(inbox);
        self.listen(AdapterSubscription::Deliveries(inbox));
        self.send_to_consumer(group_id, AckPosition::NONE, BulkAck::RedeliverAll, &[]);
        inbox
    }

    /// Stops pulling for a group that has no member present.
    pub(super) fn end_idle_flow(&mut self, group_id: u64) {
        let group = self.groups.get_mut(group_id);
        if let Some(inbox) = group.flow.inbox.take_if(|_| !group.windows.has_present()) {
            group.flow.pull = None;
            group.windows.clear();
            self.groups.by_inbox.remove(&inbox);
            let subscription = AdapterSubscription::Deliveries(inbox).to_host_id();
            self.effects
                .push_back(StreamEffect::Subscribe(subscription, None));
        }
    }

    /// Recovers from a change of the channel's leader, which may have lost a pull and deliveries.
    pub(super) fn resume_flow(&mut self, group_id: u64, info: &ConsumerInfo) {
        let group = self.groups.get_mut(group_id);
        let has_lost = group.flow.inbox.is_some() && info.num_ack_pending > group.windows.len();
        if has_lost || info.num_waiting == 0 {
            group.flow.pull = None;
        }
        if has_lost {
            self.send_to_consumer(group_id, AckPosition::NONE, BulkAck::RedeliverAll, &[]);
        }
    }

    pub(super) fn handle_delivery(
        &mut self,
        inbox: u32,
        message: &Publication<'_>,
        io: &mut Io<'_>,
    ) {
        let Some(&group_id) = self.groups.by_inbox.get(&inbox) else {
            return;
        };
        self.groups.schedule(group_id);
        let Some((_, metadata)) = parse_ack(message.reply) else {
            return self.handle_status(group_id, message.headers);
        };

        let group = self.groups.get_mut(group_id);
        if let Some(pull) = &mut group.flow.pull {
            let parts = [message.subject.as_bytes(), message.reply, message.headers];
            let bytes = parts.map(<[u8]>::len).iter().sum::<usize>() + message.payload.len();
            pull.bytes_left = pull.bytes_left.saturating_sub(bytes as u64);
            pull.has_received = true;
            group.flow.pull.take_if(|pull| pull.bytes_left == 0);
        }

        let reply = headers::iter(message.headers)
            .find(|(name, _)| *name == REPLY_HEADER.as_bytes())
            .map_or_else(String::new, |(_, value)| {
                String::from_utf8_lossy(value).into()
            });
        let redelivery_count = metadata.deliveries.saturating_sub(1);
        let channel = &mut self.channels.get_mut(group.channel).name;
        let delivery = Delivery {
            sequence: metadata.stream_sequence,
            // Borrow the name to avoid a copy. It is put back below.
            channel: std::mem::take(channel),
            reply,
            data: message.payload.to_vec(),
            timestamp: i64::try_from(metadata.time).unwrap_or(i64::MAX),
            is_redelivered: redelivery_count > 0,
            redelivery_count: u32::try_from(redelivery_count).unwrap_or(u32::MAX),
        };

        let encoded = delivery.encode_to_vec();
        *channel = delivery.channel;

        (group.windows).buffer(delivery.sequence, metadata.time, encoded, self.time.now);
        self.deliver(group_id, delivery.is_redelivered, io);
    }

    /// Sends the messages that a group holds to its members, as far as their windows allow.
    #[inline]
    fn deliver(&mut self, group_id: u64, is_redelivery: bool, io: &mut Io<'_>) {
        let (windows, unacked) = self.groups.windows_and_unacked(group_id);
        loop {
            windows.count_bytes(unacked, self.unacked_bytes_max);
            let next = windows.next_delivery(self.time.now, |inbox| io.clients.exists(inbox));
            let Some((member, payload)) = next else {
                return;
            };
            // Skip redeliveries to an unresponsive client, where they would pile up.
            if is_redelivery && member.is_failing && member.options.group.is_empty() {
                continue;
            }

            self.counts.out_msgs += 1;
            self.counts.out_bytes += payload.len() as u64;
            self.effects.push_back(StreamEffect::Send(OutboundMessage {
                to: member.options.inbox.clone().into_bytes(),
                payload,
                ..OutboundMessage::default()
            }));
        }
    }

    /// Handles a status message from the consumer. Any status ends the pull.
    fn handle_status(&mut self, group_id: u64, headers: &[u8]) {
        let status_line = headers.split(|byte| *byte == b'\r').next();
        let status = status_line.and_then(|line| line.strip_prefix(b"NATS/1.0 "));
        let Some(Ok(status)) = status.map(str::from_utf8) else {
            return;
        };

        let group = self.groups.get_mut(group_id);
        let has_received = group.flow.pull.take().is_none_or(|pull| pull.has_received);
        match status {
            "408 Request Timeout" | "409 Batch Completed" => {}
            "409 Message Size Exceeds MaxBytes" if has_received => {}
            "409 Message Size Exceeds MaxBytes" if group.flow.byte_limit_shift < 10 => {
                group.flow.byte_limit_shift += 1;
            }
            _ => {
                group.needs_verify = true;
                group.flow.back_off(self.time.now);
                let expected = [
                    "503",
                    "409 Consumer Deleted",
                    "409 Leadership",
                    "409 Server",
                ];
                if !expected.iter().any(|prefix| status.starts_with(prefix)) {
                    let name = &group.consumer;
                    let stream = &self.channels.get(group.channel).stream;
                    let text = format!("cannot pull from {name:?} of {stream:?}: {status:?}");
                    self.warn(text);
                }
            }
        }
    }

    pub(super) fn handle_ack(&mut self, member: u64, payload: &[u8]) {
        let Ok(ack) = Ack::decode(payload) else {
            return self.count_failure(FailedOperation::Decoding, "");
        };
        let Some(group_id) = self.groups.group_of(member) else {
            return;
        };

        self.groups.schedule(group_id);
        let group = self.groups.get_mut(group_id);

        // An ack is forwarded even after the ack wait, and even for a delivery by an earlier
        // adapter.
        if let Some(time) = group.windows.settle(ack.sequence) {
            let sequence = ack.sequence;
            group.flow.highest_ack = group.flow.highest_ack.max(AckPosition { sequence, time });
        }
        group.flow.acks.push(ack.sequence);
        if group.flow.acks.len() == BulkAck::MAX_SEQUENCES {
            self.send_acks(group_id);
        }
    }

    pub(super) fn send_acks(&mut self, group_id: u64) {
        let flow = &mut self.groups.get_mut(group_id).flow;
        if !flow.acks.is_empty() {
            let acks = std::mem::take(&mut flow.acks);
            let highest_ack = std::mem::take(&mut flow.highest_ack);
            self.send_to_consumer(group_id, highest_ack, BulkAck::Done, &acks);
        }
    }

    pub(super) fn send_bulk_acks(&mut self, group_id: u64, kind: BulkAck, messages: &[Sequence]) {
        for chunk in messages.chunks(BulkAck::MAX_SEQUENCES) {
            self.send_to_consumer(group_id, AckPosition::NONE, kind, chunk);
        }
    }

    fn send_to_consumer(
        &mut self,
        group_id: u64,
        highest_ack: AckPosition,
        kind: BulkAck,
        sequences: &[Sequence],
    ) {
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: self.ack_subject(group_id, highest_ack),
            payload: kind.encode(sequences),
            is_for_origin: true,
            ..OutboundMessage::default()
        }));
    }

    /// The ack subject for the message at `position`.
    pub(super) fn ack_subject(&self, group_id: u64, position: AckPosition) -> Vec<u8> {
        let group = self.groups.get(group_id);
        let mut subject = Vec::with_capacity(128);
        let metadata = DeliveryMetadata {
            deliveries: 1,
            stream_sequence: position.sequence,
            consumer_sequence: 0,
            time: position.time,
            pending: 0,
        };
        let stream = &self.channels.get(group.channel).stream;
        metadata.write(stream, &group.consumer, &mut subject);
        subject
    }
}

/// Builds a pull request within the consumer's limits. Returns its body and its state.
fn build_pull(
    config: &ConsumerConfig,
    messages: u64,
    bytes: u64,
    now: MonoTime,
) -> (Vec<u8>, Pull) {
    let clamp_to = |requested: u64, limit: i64| match limit {
        ..=0 => requested,
        limit => requested.min(limit.unsigned_abs()),
    };
    let batch = clamp_to(messages.min(PULL_MESSAGES_MAX), config.max_batch);
    let bytes = clamp_to(bytes, config.max_bytes);
    let expires = clamp_to(PULL_EXPIRES.as_secs() * 1_000_000_000, config.max_expires.0);

    let pull = Pull {
        bytes_left: bytes,
        has_received: false,
        lost_at: now.after(Duration::from_nanos(expires) + PULL_GRACE),
    };
    let body = format!(r#"{{"batch":{batch},"max_bytes":{bytes},"expires":{expires}}}"#);
    (body.into_bytes(), pull)
}
