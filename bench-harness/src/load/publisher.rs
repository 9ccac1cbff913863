//! A connection that publishes, or sends requests and reads the answers. *Hot path.*
//!
//! - Messages that are due are only counted, not stored. The schedule tells when each was due.
//! - Every class of subjects has its own sequence, so a subscriber of one class sees no gaps.
//! - A batch is rendered after the one before is written. So the time of writing in a stamp is
//!   wrong by at most the time that one batch takes.

use super::connection::Listener;
use super::counters::Counters;
use super::envelope::{Envelope, Envelopes};
use super::frames::Frames;
use super::jetstream::{Answered, Asks, Question};
use super::pacing::Schedule;
use crate::record::Verdict;
use crate::scenario::size::Sizes;
use crate::scenario::subjects::{self, Names, Picker};
use crate::scenario::{Exchange, JetStream, Rate, Scenario, Size, Work};
use crate::stamp::Stamp;
use crate::verification::OpenRequests;
use crate::wire::{Message, Protocol, Wire, decimal};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Publisher {
    id: u16,
    picker: Picker,
    sizes: Sizes,
    frames: Arc<Frames>,
    envelopes: Option<Box<Envelopes>>,
    /// Messages of the whole run, by class.
    sent_of_class: Vec<u64>,
    is_stamped: bool,
    batch_bytes: usize,
    answers: Answers,
    unexpected: u64,
    /// Only with a rate.
    schedule: Option<Schedule>,
    /// Messages of this phase that are due by now, including those that are sent.
    due: u64,
    sent: u64,
    /// The messages of the whole phase.
    quota: u64,
    /// The socket was full, or too few messages were answered. Then a late batch is not the
    /// generator's fault.
    pub(super) was_blocked: bool,
}

/// Who answers the messages.
#[derive(Debug)]
enum Answers {
    None,
    /// A subscriber, with the same payload.
    Subscriber(Requests),
    Stream(Asks),
    /// An MQTT server, with QoS 1 or 2.
    Server(Window),
}

#[derive(Debug)]
struct Window {
    size: u64,
    sent: u64,
    acknowledged: u64,
}

#[derive(Debug)]
struct Requests {
    /// The reply subject: a fixed beginning and a number.
    reply: Vec<u8>,
    fixed_length: usize,
    /// Only without a rate.
    in_flight_max: Option<u64>,
    in_flight: u64,
    answered: u64,
    damaged: u64,
    is_verified: bool,
    open: OpenRequests,
}

impl Publisher {
    pub(super) fn new(
        scenario: &Scenario,
        id: u16,
        frames: Arc<Frames>,
        names: &Names,
        batch_bytes: usize,
    ) -> Publisher {
        let inbox = names.inbox(id);
        let answers = match (scenario.exchange, &scenario.jetstream) {
            (_, Some(jetstream)) => Answers::Stream(Asks::new(id, scenario, jetstream, inbox)),
            (Exchange::Publish, None) => match scenario.mqtt {
                Some(mqtt) if mqtt.qos > 0 => Answers::Server(Window {
                    size: mqtt.window.into(),
                    sent: 0,
                    acknowledged: 0,
                }),
                _ => Answers::None,
            },
            (Exchange::Request { in_flight }, None) => Answers::Subscriber(Requests {
                fixed_length: inbox.len(),
                reply: inbox.into_bytes(),
                in_flight_max: (scenario.rate == Rate::Saturate).then_some(u64::from(in_flight)),
                in_flight: 0,
                answered: 0,
                damaged: 0,
                is_verified: scenario.verify,
                open: OpenRequests::default(),
            }),
        };
        // A requester gets the answers of all classes.
        let classes = match answers {
            Answers::Subscriber(_) => 1,
            Answers::None | Answers::Stream(_) | Answers::Server(_) => subjects::classes(scenario),
        };
        // A request for a value has no payload.
        let is_get = |jetstream: &JetStream| jetstream.work == Work::Get;
        let is_empty = scenario.jetstream.as_ref().is_some_and(is_get);
        let size = if is_empty {
            &Size::Fixed(0)
        } else {
            &scenario.size
        };
        Publisher {
            id,
            picker: Picker::new(scenario, u32::from(id)),
            sizes: Sizes::new(size, u64::from(id)),
            frames,
            envelopes: Envelopes::new(scenario, names),
            sent_of_class: vec![0; classes as usize],
            is_stamped: (scenario.verify || scenario.latency) && !is_empty,
            batch_bytes,
            answers,
            unexpected: 0,
            schedule: None,
            due: 0,
            sent: 0,
            quota: 0,
            was_blocked: false,
        }
    }

    pub(super) fn id(&self) -> u16 {
        self.id
    }

    /// Begins a phase. Without a schedule, all messages are due at once.
    pub(super) fn begin(&mut self, schedule: Option<Schedule>, quota: u64) {
        self.schedule = schedule;
        self.quota = quota;
        self.sent = 0;
        self.due = if schedule.is_some() { 0 } else { quota };
        self.was_blocked = false;
    }

    pub(super) fn add_due(&mut self) {
        self.due = (self.due + 1).min(self.quota);
    }

    /// Ends the phase at once. Returns how many messages were due and not sent.
    pub(super) fn give_up(&mut self) -> u64 {
        let unsent = match self.schedule {
            Some(_) => self.due - self.sent,
            None => 0,
        };
        self.due = self.sent;
        self.quota = self.sent;
        unsent
    }

    /// Lets no more messages become due.
    pub(super) fn close_schedule(&mut self) {
        self.quota = self.due;
    }

    pub(super) fn is_finished(&self) -> bool {
        let is_waiting = matches!(&self.answers, Answers::Server(window) if window.open() > 0);
        self.sent == self.quota && !is_waiting
    }

    /// How many messages may be sent now.
    pub(super) fn budget(&self) -> u64 {
        let due = self.due - self.sent;
        match &self.answers {
            Answers::None => due,
            Answers::Subscriber(requests) => due.min(requests.room()),
            Answers::Stream(asks) => due.min(asks.room()),
            Answers::Server(window) => due.min(window.size - window.open()),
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
        self.note_lag(now_ns, counters);
        let mut count = 0;
        while count < budget && out.len() < self.batch_bytes {
            counters.published_bytes += u64::from(self.render_one(wire, out, now_ns));
            count += 1;
        }
        counters.published += count;
        // The rest waits for answers. This delay is the server's.
        self.was_blocked = count == budget && self.due > self.sent;
    }

    #[inline]
    fn render_one<W: Wire>(&mut self, wire: &W, out: &mut Vec<u8>, now_ns: u64) -> u32 {
        let subject = self.picker.pick();
        let length = self.sizes.next_length();
        let (class, sequence) = self.next_sequence(subject);
        let reply = match &mut self.answers {
            Answers::None | Answers::Server(_) => None,
            Answers::Subscriber(requests) => Some(requests.ask()),
            Answers::Stream(asks) => Some(asks.reply()),
        };
        let mut envelope = match &mut self.envelopes {
            Some(envelopes) => envelopes.of(self.id, class, sequence),
            None => Envelope::default(),
        };
        envelope.reply = reply.or(envelope.reply);
        let place = self.frames.append(wire, out, subject, envelope, length);
        if let Answers::Server(window) = &mut self.answers {
            wire.number(&mut out[..place], window.sent);
            window.sent += 1;
        }
        let intended_ns = match &self.schedule {
            Some(schedule) => schedule.intended_ns(u32::from(self.id), self.sent),
            None => now_ns,
        };
        if let Answers::Stream(asks) = &mut self.answers {
            asks.note(Question {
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
            stamp.write(&mut out[place..place + length as usize]);
        }
        self.sent += 1;
        length
    }

    /// Counts a message. Returns its class, and its sequence in that class.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the sequence wraps")]
    fn next_sequence(&mut self, subject: u32) -> (u32, u32) {
        let classes = self.sent_of_class.len();
        let class = if classes == 1 {
            0
        } else {
            subject as usize % classes
        };
        let sent = &mut self.sent_of_class[class];
        *sent += 1;
        (class as u32, (*sent - 1) as u32)
    }

    fn note_lag(&mut self, now_ns: u64, counters: &mut Counters) {
        if let (Some(schedule), false) = (&self.schedule, self.was_blocked) {
            let intended_ns = schedule.intended_ns(u32::from(self.id), self.sent);
            counters
                .lag
                .saturating_record(now_ns.saturating_sub(intended_ns));
        }
        self.was_blocked = false;
    }

    pub(super) fn result(self, is_complete: bool) -> Sent {
        let mut verdict = Verdict {
            unexpected: self.unexpected,
            ..Verdict::default()
        };
        let all: u64 = self.sent_of_class.iter().sum();
        let answered = match self.answers {
            Answers::None => Answered::default(),
            Answers::Subscriber(requests) => {
                crate::verification::add(&mut verdict, &requests.verdict(all, is_complete));
                Answered::default()
            }
            Answers::Stream(asks) => asks.result(is_complete),
            Answers::Server(window) => {
                verdict.unanswered = if is_complete { window.open() } else { 0 };
                verdict.unexpected += window.acknowledged.saturating_sub(window.sent);
                Answered::default()
            }
        };
        crate::verification::add(&mut verdict, &answered.verdict);
        Sent {
            publisher: self.id,
            of_class: self.sent_of_class,
            verdict,
            answered,
        }
    }
}

/// The results of a publisher.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) publisher: u16,
    pub(super) of_class: Vec<u64>,
    pub(super) verdict: Verdict,
    /// Only from streams. Its verdict is a part of the one above.
    pub(super) answered: Answered,
}

impl<W: Wire> Listener<W> for Publisher {
    #[inline]
    fn message(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        _wire: &W,
        _out: &mut Vec<u8>,
    ) {
        match &mut self.answers {
            Answers::None | Answers::Server(_) => self.unexpected += 1,
            Answers::Subscriber(requests) => {
                requests.receive(message, now_ns, counters, self.is_stamped);
            }
            Answers::Stream(asks) if W::PROTOCOL == Protocol::Resp => {
                asks.receive_id(message.payload, now_ns, counters);
            }
            Answers::Stream(asks) => asks.receive(message, now_ns, counters),
        }
    }

    #[inline]
    fn acknowledged(&mut self, count: u64) {
        if let Answers::Server(window) = &mut self.answers {
            window.acknowledged += count;
        }
    }
}

impl Window {
    /// Messages without an acknowledgement.
    fn open(&self) -> u64 {
        self.sent.saturating_sub(self.acknowledged)
    }
}

impl Requests {
    fn room(&self) -> u64 {
        match self.in_flight_max {
            Some(max) => max.saturating_sub(self.in_flight),
            None => u64::MAX,
        }
    }

    /// Counts a request, and returns its reply subject. Like clients, each request has its own.
    fn ask(&mut self) -> &[u8] {
        self.reply.truncate(self.fixed_length);
        let number = (self.in_flight + self.answered) % REPLY_SUBJECTS;
        decimal::write(&mut self.reply, number);
        self.in_flight += 1;
        if self.is_verified {
            self.open.ask();
        }
        &self.reply
    }

    fn receive(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        is_stamped: bool,
    ) {
        if message.is_no_responders {
            counters.no_responders += 1;
            self.in_flight = self.in_flight.saturating_sub(1);
            return;
        }
        let stamp = match (self.is_verified, is_stamped) {
            (true, _) => Stamp::read(message.payload).ok(),
            (false, true) => Stamp::read_unverified(message.payload),
            (false, false) => None,
        };
        if let (Some(stamp), true) = (&stamp, self.is_verified)
            && !self.open.answer(stamp.sequence)
        {
            // A duplicate must not count as the answer to another request.
            return;
        }
        counters.deliver(message.payload.len(), now_ns);
        if let Some(stamp) = stamp {
            let (corrected_ns, service_ns) = stamp.delays(now_ns);
            counters.record(corrected_ns, service_ns);
        } else if self.is_verified {
            self.damaged += 1;
        }
        self.answered += 1;
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    fn verdict(&self, sent: u64, is_complete: bool) -> Verdict {
        let mut verdict = match self.is_verified {
            true => self.open.verdict(is_complete),
            false => Verdict {
                unanswered: if is_complete {
                    sent.saturating_sub(self.answered)
                } else {
                    0
                },
                duplicated: self.answered.saturating_sub(sent),
                ..Verdict::default()
            },
        };
        // A damaged answer does not say which request it belongs to.
        verdict.damaged = self.damaged;
        verdict.unanswered = verdict.unanswered.saturating_sub(self.damaged);
        verdict
    }
}

/// A requester uses so many reply subjects in turn.
const REPLY_SUBJECTS: u64 = 10_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Credentials;
    use crate::wire::nats::Nats;

    /// With a window of one message, the second one waits for the first answer.
    #[test]
    fn waiting_for_a_stream_is_no_delay_of_the_generator() {
        let jetstream = JetStream::default();
        let scenario = Scenario {
            jetstream: Some(jetstream),
            exchange: jetstream.exchange(),
            ..Scenario::default()
        };
        let wire = Nats::new(&Credentials::default(), "");
        let names = Names::new(&scenario, "tag");
        let inbox = names.inbox(0);
        let frames = Arc::new(Frames::new(&scenario, names.clone(), &wire));
        let mut publisher = Publisher::new(&scenario, 0, frames, &names, 1024);
        let (mut out, mut counters) = (Vec::new(), Counters::new(true));
        publisher.begin(Some(Schedule::new(0, 1e9, 1)), 3);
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
            publisher.message(&message, 5_000, &mut counters, &wire, &mut out);
            publisher.render(&wire, &mut out, 5_000, &mut counters);
        }
        assert_eq!(counters.published, 3);
        assert_eq!(counters.lag.len(), 1, "only of the first message");
    }
}
