//! The subscriber roles: count messages and optionally verify them, or respond to them. *Hot path.*

use super::connection::MessageHandler;
use super::counters::Counters;
use super::envelope::{Envelope, Envelopes};
use crate::scenario::Scenario;
use crate::scenario::subjects::{self, SubjectNames};
use crate::sequence_set::SequenceSet;
use crate::stamp::Stamp;
use crate::verification::{GroupTrack, Track};
use crate::wire::{Message, Wire};
use serde::{Deserialize, Serialize};

/// Receives the messages of one class: a group of subjects whose messages each publisher numbers
/// consecutively.
#[derive(Debug)]
pub(super) struct Subscriber {
    class: u32,
    group: Option<u32>,
    verifier: Option<Verifier>,
    records_latency: bool,
}

/// Verifies each delivery.
#[derive(Debug)]
struct Verifier {
    /// The prefix of all subjects in this class, in the protocol's syntax.
    prefix: Vec<u8>,
    /// The highest subscription id.
    max_sid: u64,
    envelopes: Option<Box<Envelopes>>,
    /// Whether messages come from a stream, in which case the server sets the reply subject.
    is_from_stream: bool,
    tracks: Tracks,
    /// See [`SubscriberResult::received`].
    received: Vec<SequenceSet>,
    damaged: u64,
    unexpected: u64,
}

/// One track (a record of received sequences) for each publisher. `Own` is for a plain subscriber,
/// and `Group` for a member of a queue group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Tracks {
    Own(Vec<Track>),
    Group(Vec<GroupTrack>),
}

/// The results of a subscriber.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SubscriberResult {
    pub(super) class: u32,
    pub(super) group: Option<u32>,
    pub(super) tracks: Tracks,
    /// For a worker of a work queue, the sequences that it received from each publisher. Otherwise
    /// empty. A `GroupTrack` keeps only sums, which cannot distinguish a redelivery from a loss.
    pub(super) received: Vec<SequenceSet>,
    pub(super) damaged: u64,
    pub(super) unexpected: u64,
}

impl Subscriber {
    pub(super) fn new<W: Wire>(
        scenario: &Scenario,
        index: u32,
        names: &SubjectNames,
        max_sid: u64,
    ) -> Subscriber {
        let class = subjects::class_of_subscriber(scenario, index);
        let group = subjects::group_of_subscriber(scenario, index);
        // Without publishers, the messages were stored in advance, and count as coming from one
        // publisher.
        let publishers = scenario.publishers.max(1) as usize;
        let tracks = || match group {
            Some(_) => Tracks::Group(vec![GroupTrack::default(); publishers]),
            None => Tracks::Own(vec![Track::default(); publishers]),
        };
        let is_worker = group.is_some() && scenario.jetstream.is_some();
        Subscriber {
            class,
            group,
            verifier: scenario.verify.then(|| Verifier {
                prefix: W::native_subject(names.prefix(class)),
                max_sid,
                envelopes: Envelopes::new(scenario, names),
                is_from_stream: scenario.jetstream.is_some(),
                tracks: tracks(),
                received: vec![SequenceSet::default(); publishers * usize::from(is_worker)],
                damaged: 0,
                unexpected: 0,
            }),
            // Without publishers, the messages were stored in advance, and their latency is
            // meaningless.
            records_latency: scenario.latency && scenario.publishers > 0,
        }
    }

    /// `None` without verification.
    pub(super) fn finish(self) -> Option<SubscriberResult> {
        let verifier = self.verifier?;
        Some(SubscriberResult {
            class: self.class,
            group: self.group,
            tracks: verifier.tracks,
            received: verifier.received,
            damaged: verifier.damaged,
            unexpected: verifier.unexpected,
        })
    }
}

impl<W: Wire> MessageHandler<W> for Subscriber {
    #[inline]
    fn on_message(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        _wire: &W,
        _out: &mut Vec<u8>,
    ) {
        counters.record_delivery(message.payload.len(), now_ns);
        let stamp = match &mut self.verifier {
            Some(verifier) => verifier.verify(message, self.class),
            None if self.records_latency => Stamp::read_unverified(message.payload),
            None => None,
        };
        if let (Some(stamp), true) = (stamp, self.records_latency) {
            let (corrected_ns, service_ns) = stamp.delays(now_ns);
            if corrected_ns < crate::stamp::NEGATIVE_NS {
                counters.record_latency(corrected_ns, service_ns);
            } else {
                // The delay is negative and has wrapped around: the publisher's clock is ahead.
                counters.counts.early += 1;
            }
        }
    }
}

impl Verifier {
    /// Checks a delivery and records its sequence. Returns the stamp from its payload, or `None` if
    /// the message is unexpected or damaged.
    #[inline]
    fn verify(&mut self, message: &Message<'_>, class: u32) -> Option<Stamp> {
        let is_valid_sid = message
            .subscription
            .is_none_or(|id| id != 0 && id <= self.max_sid);
        if !is_valid_sid || !message.subject.starts_with(&self.prefix) {
            self.unexpected += 1;
            return None;
        }
        let Ok(stamp) = Stamp::read(message.payload) else {
            self.damaged += 1;
            return None;
        };
        if let Some(envelopes) = &mut self.envelopes {
            let header = message.header;
            let reply = message.reply.filter(|_| !self.is_from_stream);
            if envelopes.generate(stamp.publisher, class, stamp.sequence)
                != (Envelope { header, reply })
            {
                self.damaged += 1;
                return None;
            }
        }
        let publisher = usize::from(stamp.publisher);
        let recorded = match &mut self.tracks {
            Tracks::Own(tracks) => {
                let track = tracks.get_mut(publisher);
                track.map(|track| track.record(stamp.sequence))
            }
            Tracks::Group(tracks) => {
                if let Some(received) = self.received.get_mut(publisher) {
                    received.insert(stamp.sequence);
                }
                let track = tracks.get_mut(publisher);
                track.map(|track| track.record(stamp.sequence))
            }
        };
        if recorded.is_none() {
            self.unexpected += 1;
            return None;
        }
        Some(stamp)
    }
}

/// Responds to each request by echoing its payload.
#[derive(Debug)]
pub(super) struct Responder;

impl<W: Wire> MessageHandler<W> for Responder {
    #[inline]
    fn on_message(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        wire: &W,
        out: &mut Vec<u8>,
    ) {
        counters.last_activity_ns = now_ns;
        if let Some(reply) = message.reply {
            wire.publish(out, reply, None, message.payload);
        }
    }
}

/// Ignores messages: for idle connections, and for all connections before the load begins.
#[derive(Debug)]
pub(super) struct IgnoreMessages;

impl<W: Wire> MessageHandler<W> for IgnoreMessages {
    fn on_message(
        &mut self,
        _message: &Message<'_>,
        _now_ns: u64,
        _counters: &mut Counters,
        _wire: &W,
        _out: &mut Vec<u8>,
    ) {
    }
}
