//! A connection that publishes, or sends requests and reads the responses. *Hot path.*
//!
//! - Due messages are only counted, not queued. Their due times follow from the schedule.
//! - Each class (a group of subjects that the same subscribers receive) has its own sequence, so a
//!   subscriber of one class sees no gaps.
//! - A batch is rendered only after the previous one is written, so the write time stamped into a
//!   payload is off by at most the duration of one batch.

use super::connection::MessageHandler;
use super::counters::Counters;
use super::envelope::{Envelope, Envelopes};
use super::frames::{Frames, OnlyFrame};
use super::jetstream::{AckSummary, InFlightPublish, PendingPublishes};
use super::pacing::{Schedule, duration_ns};
use super::requests::Requests;
use super::subject_digest::SubjectDigest;
use crate::record::Verdict;
use crate::scenario::size::SizeGenerator;
use crate::scenario::subjects::{self, SubjectNames, SubjectPicker};
use crate::scenario::{Exchange, JetStream, Scenario, Size, Work};
use crate::stamp::Stamp;
use crate::timeline::LATE_NS;
use crate::wire::{Message, Protocol, Wire};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug)]
pub(super) struct Publisher {
    id: u16,
    picker: SubjectPicker,
    sizes: SizeGenerator,
    frames: Arc<Frames>,
    envelopes: Option<Box<Envelopes>>,
    /// Messages sent in the whole run, by class.
    sent_per_class: Vec<SubjectDigest>,
    is_stamped: bool,
    batch_bytes: usize,
    responses: ResponseSource,
    unexpected: u64,
    /// `None` at saturation, when messages are sent as fast as possible.
    schedule: Option<Schedule>,
    /// Number of messages in this phase that are due by now, including those already sent.
    due: u64,
    sent: u64,
    /// Number of messages to send in this phase.
    quota: u64,
    /// No message of this phase is scheduled at or after this time.
    end_ns: u64,
    /// The messages of this phase below this ordinal were sent in time, or counted as late.
    late_checked_below: u64,
    timeout_ns: u64,
    /// Set if the socket or the window was full, in which case a late batch is not the generator's
    /// fault.
    pub(super) was_blocked: bool,
}

/// The source of responses to the published messages.
#[derive(Debug)]
enum ResponseSource {
    None,
    /// A subscriber, which echoes the payload.
    Subscriber(Requests),
    Stream(PendingPublishes),
    /// An MQTT server, with QoS 1 or 2.
    MqttServer(MqttWindow),
}

#[derive(Debug)]
struct MqttWindow {
    size: u64,
    sent: u64,
    acknowledged: u64,
}

impl Publisher {
    pub(super) fn new(
        scenario: &Scenario,
        id: u16,
        frames: Arc<Frames>,
        names: &SubjectNames,
        batch_bytes: usize,
        timeout: Duration,
    ) -> Publisher {
        let inbox = names.inbox(id);
        let responses = match (scenario.exchange, &scenario.jetstream) {
            (_, Some(jetstream)) => {
                ResponseSource::Stream(PendingPublishes::new(id, scenario, jetstream, inbox))
            }
            (Exchange::Publish, None) => match scenario.mqtt {
                Some(mqtt) if mqtt.qos > 0 => ResponseSource::MqttServer(MqttWindow {
                    size: mqtt.window.into(),
                    sent: 0,
                    acknowledged: 0,
                }),
                _ => ResponseSource::None,
            },
            (Exchange::Request { in_flight }, None) => {
                ResponseSource::Subscriber(Requests::new(scenario, in_flight, inbox))
            }
        };
        // A requester receives the responses of all classes, so it numbers its requests in a single
        // sequence.
        let classes = match responses {
            ResponseSource::Subscriber(_) => 1,
            ResponseSource::None | ResponseSource::Stream(_) | ResponseSource::MqttServer(_) => {
                subjects::classes(scenario)
            }
        };
        // A KV get has no payload.
        let is_get = |jetstream: &JetStream| jetstream.work == Work::Get;
        let has_no_payload = scenario.jetstream.as_ref().is_some_and(is_get);
        let size = if has_no_payload {
            &Size::Fixed(0)
        } else {
            &scenario.size
        };
        Publisher {
            id,
            picker: SubjectPicker::new(scenario, u32::from(id)),
            sizes: SizeGenerator::new(size, u64::from(id)),
            frames,
            envelopes: Envelopes::new(scenario, names),
            sent_per_class: vec![SubjectDigest::default(); classes as usize],
            is_stamped: (scenario.verify || scenario.latency) && !has_no_payload,
            batch_bytes,
            responses,
            unexpected: 0,
            schedule: None,
            due: 0,
            sent: 0,
            quota: 0,
            end_ns: 0,
            late_checked_below: 0,
            timeout_ns: duration_ns(timeout),
            was_blocked: false,
        }
    }

    pub(super) fn id(&self) -> u16 {
        self.id
    }

    /// Begins a phase. Without a schedule, all messages are due at once.
    pub(super) fn start_phase(&mut self, schedule: Option<Schedule>, quota: u64, end_ns: u64) {
        self.schedule = schedule;
        self.end_ns = end_ns;
        self.late_checked_below = 0;
        self.quota = quota;
        self.sent = 0;
        self.due = if schedule.is_some() { 0 } else { quota };
        self.was_blocked = false;
    }

    pub(super) fn add_due(&mut self) {
        self.due = (self.due + 1).min(self.quota);
    }

    /// Ends the phase at once, and counts the messages that were due as unsent.
    pub(super) fn abort_phase(&mut self, counters: &mut Counters) {
        if self.schedule.is_some() {
            counters.counts.unsent += self.due - self.sent;
            self.count_late_below(self.due, counters);
        }
        self.due = self.sent;
        self.quota = self.sent;
    }

    /// Counts messages that are late to be sent, and frees the window slots of messages whose reply
    /// has timed out.
    pub(super) fn tick(&mut self, now_ns: u64, counters: &mut Counters) {
        self.count_late(now_ns, counters);
        let written_before_ns = now_ns.saturating_sub(self.timeout_ns);
        counters.counts.timed_out += match &mut self.responses {
            ResponseSource::None | ResponseSource::MqttServer(_) => 0,
            ResponseSource::Subscriber(requests) => requests.expire(now_ns, written_before_ns),
            ResponseSource::Stream(pending) => pending.expire(written_before_ns),
        };
    }

    /// Times out all messages that wait for a reply.
    pub(super) fn abandon_in_flight(&mut self, counters: &mut Counters) {
        counters.counts.timed_out += match &mut self.responses {
            ResponseSource::None => 0,
            ResponseSource::MqttServer(window) => window.unacked(),
            ResponseSource::Subscriber(requests) => requests.expire_all(),
            ResponseSource::Stream(pending) => pending.expire(u64::MAX),
        };
    }

    fn count_late(&mut self, now_ns: u64, counters: &mut Counters) {
        if let Some(schedule) = &self.schedule {
            let time_ns = now_ns.saturating_sub(LATE_NS).min(self.end_ns);
            let overdue = schedule.due_before(self.id.into(), time_ns);
            self.count_late_below(overdue.min(self.quota), counters);
        }
    }

    /// Counts each unsent message below `ordinal` as late, unless it was counted before.
    fn count_late_below(&mut self, ordinal: u64, counters: &mut Counters) {
        self.late_checked_below = self.late_checked_below.max(self.sent);
        counters.counts.late += ordinal.saturating_sub(self.late_checked_below);
        self.late_checked_below = self.late_checked_below.max(ordinal);
    }

    /// Stops further messages from becoming due.
    pub(super) fn close_schedule(&mut self) {
        self.quota = self.due;
    }

    pub(super) fn is_finished(&self) -> bool {
        let has_unacked =
            matches!(&self.responses, ResponseSource::MqttServer(window) if window.unacked() > 0);
        self.sent == self.quota && !has_unacked
    }

    /// How many messages may be sent now.
    pub(super) fn budget(&self) -> u64 {
        let due = self.due - self.sent;
        match &self.responses {
            ResponseSource::None => due,
            ResponseSource::Subscriber(requests) => due.min(requests.free_slots()),
            ResponseSource::Stream(pending) => due.min(pending.free_slots()),
            ResponseSource::MqttServer(window) => due.min(window.size - window.unacked()),
        }
    }

    /// Appends a batch of messages that may be sent now.
    pub(super) fn render<W: Wire>(
        &mut self,
        wire: &W,
        out: &mut Vec<u8>,
        now_ns: u64,
        counters: &mut Counters,
    ) {
        let budget = self.budget();
        if budget == 0 {
            self.was_blocked |= self.due > self.sent;
            return;
        }
        self.record_lag(now_ns, counters);
        self.count_late(now_ns, counters);

        let mut count = 0;
        if let Some(frame) = self.only_frame() {
            count = self.render_copies(&frame, budget, out, now_ns, counters);
        }
        while count < budget && out.len() < self.batch_bytes {
            counters.counts.sent_bytes += u64::from(self.render_one(wire, out, now_ns));
            count += 1;
        }
        counters.counts.sent += count;
        counters.last_activity_ns = now_ns;
        // The remaining messages are waiting for window space, a delay caused by the server.
        self.was_blocked = count == budget && self.due > self.sent;
    }

    /// The frame that all messages share, if they differ only in their stamps.
    fn only_frame(&self) -> Option<OnlyFrame> {
        match self.responses {
            ResponseSource::None if self.is_stamped => self.frames.only_frame(),
            _ => None,
        }
    }

    /// Fills a batch with copies of one frame, and then stamps them. Returns their number.
    fn render_copies(
        &mut self,
        frame: &OnlyFrame,
        budget: u64,
        out: &mut Vec<u8>,
        now_ns: u64,
        counters: &mut Counters,
    ) -> u64 {
        let room = self.batch_bytes.saturating_sub(out.len());
        let count = room
            .div_ceil(frame.length)
            .min(usize::try_from(budget).unwrap_or(usize::MAX));
        let start = out.len();
        self.frames.append_copies(out, count);

        let mut digest = self.sent_per_class[0];
        for (index, copy) in (0..).zip(out[start..].chunks_exact_mut(frame.length)) {
            #[expect(clippy::cast_possible_truncation, reason = "the sequence wraps")]
            let stamp = Stamp {
                publisher: self.id,
                sequence: digest.messages as u32,
                intended_ns: self.intended_ns(self.sent + index, now_ns),
                written_ns: now_ns,
            };
            stamp.write_before(&mut copy[frame.payload.clone()], frame.body);
            digest.record(frame.subject, self.id, stamp.sequence);
        }

        let count = count as u64;
        self.sent += count;
        self.sent_per_class[0] = digest;
        counters.counts.sent_bytes += count * frame.payload.len() as u64;
        count
    }

    /// When the message with this ordinal in the phase was due.
    #[inline]
    fn intended_ns(&self, ordinal: u64, now_ns: u64) -> u64 {
        match &self.schedule {
            Some(schedule) => schedule.intended_ns(u32::from(self.id), ordinal),
            None => now_ns,
        }
    }

    #[inline]
    fn render_one<W: Wire>(&mut self, wire: &W, out: &mut Vec<u8>, now_ns: u64) -> u32 {
        let subject = self.picker.pick();
        let length = self.sizes.next_length();
        let (class, sequence) = self.next_sequence(subject);
        let reply = match &mut self.responses {
            ResponseSource::None | ResponseSource::MqttServer(_) => None,
            ResponseSource::Subscriber(requests) => Some(requests.start_request()),
            ResponseSource::Stream(pending) => Some(pending.next_reply()),
        };
        let mut envelope = match &mut self.envelopes {
            Some(envelopes) => envelopes.generate(self.id, class, sequence),
            None => Envelope::default(),
        };
        envelope.reply = reply.or(envelope.reply);
        let (payload_offset, subject_hash) =
            self.frames.append(wire, out, subject, envelope, length);
        self.sent_per_class[class as usize].record(subject_hash, self.id, sequence);
        if let ResponseSource::MqttServer(window) = &mut self.responses {
            wire.set_packet_id(&mut out[..payload_offset], window.sent);
            window.sent += 1;
        }
        let intended_ns = self.intended_ns(self.sent, now_ns);
        if let ResponseSource::Stream(pending) = &mut self.responses {
            pending.push(InFlightPublish {
                subject,
                sequence,
                payload_bytes: length,
                intended_ns,
                written_ns: now_ns,
            });
        }
        if self.is_stamped {
            let stamp = Stamp {
                publisher: self.id,
                sequence,
                intended_ns,
                written_ns: now_ns,
            };
            stamp.write(&mut out[payload_offset..payload_offset + length as usize]);
        }
        self.sent += 1;
        length
    }

    /// Returns the class of the next message to `subject`, and its sequence in that class.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the sequence wraps")]
    fn next_sequence(&self, subject: u32) -> (u32, u32) {
        let classes = self.sent_per_class.len();
        let class = if classes == 1 {
            0
        } else {
            subject as usize % classes
        };
        (class as u32, self.sent_per_class[class].messages as u32)
    }

    fn record_lag(&mut self, now_ns: u64, counters: &mut Counters) {
        if let (Some(schedule), false) = (&self.schedule, self.was_blocked) {
            let intended_ns = schedule.intended_ns(u32::from(self.id), self.sent);
            counters
                .lag
                .saturating_record(now_ns.saturating_sub(intended_ns));
        }
        self.was_blocked = false;
    }

    pub(super) fn finish(mut self, is_complete: bool, counters: &mut Counters) -> PublisherResult {
        if is_complete {
            self.abandon_in_flight(counters);
        }
        let mut verdict = Verdict {
            unexpected: self.unexpected,
            ..Verdict::default()
        };
        let acks = match self.responses {
            ResponseSource::None => AckSummary::default(),
            ResponseSource::Subscriber(requests) => {
                crate::verification::add(&mut verdict, &requests.verdict(is_complete));
                AckSummary::default()
            }
            ResponseSource::Stream(pending) => pending.finish(is_complete),
            ResponseSource::MqttServer(window) => {
                verdict.unanswered = if is_complete { window.unacked() } else { 0 };
                verdict.unexpected += window.acknowledged.saturating_sub(window.sent);
                AckSummary::default()
            }
        };
        crate::verification::add(&mut verdict, &acks.verdict);
        PublisherResult {
            verdict,
            answered: acks,
            ..PublisherResult::new(self.id, self.sent_per_class)
        }
    }
}

/// The results of a publisher.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PublisherResult {
    pub(super) publisher: u16,
    /// The number of messages sent in each class.
    pub(super) of_class: Vec<u64>,
    /// The digest of each class. Empty in older records.
    #[serde(default)]
    pub(super) subjects: Vec<SubjectDigest>,
    pub(super) verdict: Verdict,
    /// Only filled for streams. Its verdict is included in `verdict`.
    pub(super) answered: AckSummary,
}

impl PublisherResult {
    /// The result of a publisher that sent these messages in each class, and got no responses.
    pub(super) fn new(publisher: u16, subjects: Vec<SubjectDigest>) -> PublisherResult {
        PublisherResult {
            publisher,
            of_class: subjects.iter().map(|digest| digest.messages).collect(),
            subjects,
            verdict: Verdict::default(),
            answered: AckSummary::default(),
        }
    }
}

impl<W: Wire> MessageHandler<W> for Publisher {
    #[inline]
    fn on_message(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        _wire: &W,
        _out: &mut Vec<u8>,
    ) {
        match &mut self.responses {
            ResponseSource::None | ResponseSource::MqttServer(_) => self.unexpected += 1,
            ResponseSource::Subscriber(requests) => {
                requests.handle_reply(message, now_ns, counters, self.is_stamped);
            }
            ResponseSource::Stream(pending) if W::PROTOCOL == Protocol::Resp => {
                pending.handle_redis_id(message.payload, now_ns, counters);
            }
            ResponseSource::Stream(pending) => {
                pending.handle_reply(message, &self.frames.names, now_ns, counters);
            }
        }
    }

    #[inline]
    fn on_acknowledged(&mut self, count: u64, counters: &mut Counters) {
        if let ResponseSource::MqttServer(window) = &mut self.responses {
            window.acknowledged += count;
            counters.counts.acknowledged += count;
        }
    }
}

impl MqttWindow {
    /// Returns the number of unacknowledged messages.
    fn unacked(&self) -> u64 {
        self.sent.saturating_sub(self.acknowledged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Credentials;
    use crate::wire::nats::Nats;

    /// With a window of one message, the second message waits for the first ack.
    #[test]
    fn waiting_for_a_stream_is_no_delay_of_the_generator() {
        let jetstream = JetStream::default();
        let scenario = Scenario {
            jetstream: Some(jetstream),
            exchange: jetstream.exchange(),
            ..Scenario::default()
        };
        let wire = Nats::new(&Credentials::default(), "");
        let names = SubjectNames::new(&scenario, "tag");
        let inbox = names.inbox(0);
        let frames = Arc::new(Frames::new(&scenario, names.clone(), &wire));
        let mut publisher = Publisher::new(&scenario, 0, frames, &names, 1024, Duration::MAX);
        let mut out = Vec::new();
        let mut counters = Counters::new(true);
        publisher.start_phase(Some(Schedule::new(0, 1e9, 1)), 3, u64::MAX);
        (0..3).for_each(|_| publisher.add_due());
        publisher.render(&wire, &mut out, 10, &mut counters);
        for number in 0..2 {
            let subject = format!("{inbox}{number}");
            let message = Message {
                subscription: Some(1),
                subject: subject.as_bytes(),
                reply: None,
                header: &[],
                payload: br#"{"stream":"S","seq":1}"#,
                is_no_responders: false,
            };
            publisher.on_message(&message, 5_000, &mut counters, &wire, &mut out);
            publisher.render(&wire, &mut out, 5_000, &mut counters);
        }
        assert_eq!(counters.counts.sent, 3);
        assert_eq!(counters.lag.len(), 1, "only of the first message");
    }

    #[test]
    fn each_overdue_message_counts_as_late_once() {
        const MS: u64 = 1_000_000;
        let scenario = Scenario::default();
        let wire = Nats::new(&Credentials::default(), "");
        let names = SubjectNames::new(&scenario, "tag");
        let frames = Arc::new(Frames::new(&scenario, names.clone(), &wire));
        let mut publisher = Publisher::new(&scenario, 0, frames, &names, 1 << 20, Duration::MAX);
        let mut counters = Counters::new(false);
        // One message every 10 ms, for a second.
        publisher.start_phase(Some(Schedule::new(0, 100.0, 1)), u64::MAX, 1000 * MS);
        publisher.tick(95 * MS, &mut counters);
        assert_eq!(counters.counts.late, 0);
        publisher.tick(125 * MS, &mut counters);
        assert_eq!(counters.counts.late, 3);
        (0..16).for_each(|_| publisher.add_due());
        publisher.render(&wire, &mut Vec::new(), 155 * MS, &mut counters);
        assert_eq!((counters.counts.sent, counters.counts.late), (16, 6));
        (16..100).for_each(|_| publisher.add_due());
        publisher.tick(5000 * MS, &mut counters);
        publisher.abort_phase(&mut counters);
        assert_eq!((counters.counts.unsent, counters.counts.late), (84, 90));
    }
}
