//! The subscriber roles: count messages and optionally verify them, or respond to them. *Hot path.*

use super::connection::{MessageHandler, Original};
use super::counters::Counters;
use super::envelope::Envelopes;
use super::subject_digest::{SubjectDigest, SubjectHash};
use crate::scenario::Scenario;
use crate::scenario::subjects::{self, SubjectNames};
use crate::sequence_set::SequenceSet;
use crate::short_bytes;
use crate::stamp::{self, BodyHash, Stamp};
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
    /// Whether the last message was correct, and the next ones may differ only in their stamps.
    may_have_copies: bool,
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
    subjects: SubjectDigest,
    /// The subject of the last correct message, which its copies share.
    last_subject: SubjectHash,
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
    /// The digest of the messages in `tracks`. Empty in older records.
    #[serde(default)]
    pub(super) subjects: SubjectDigest,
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
                subjects: SubjectDigest::default(),
                last_subject: SubjectHash::default(),
                damaged: 0,
                unexpected: 0,
            }),
            // Without publishers, the messages were stored in advance, and their latency is
            // meaningless.
            records_latency: scenario.latency && scenario.publishers > 0,
            may_have_copies: false,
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
            subjects: verifier.subjects,
            damaged: verifier.damaged,
            unexpected: verifier.unexpected,
        })
    }
}

impl<W: Wire> MessageHandler<W> for Subscriber {
    #[inline(always)]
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

        let verifier = self.verifier.as_ref();
        self.may_have_copies =
            stamp.is_some() && verifier.is_some_and(|verifier| verifier.envelopes.is_none());
        if self.records_latency
            && let Some(stamp) = stamp
        {
            record_latency(&stamp, now_ns, counters);
        }
    }

    #[inline(always)]
    fn on_copies(
        &mut self,
        original: &Original<'_>,
        following: &[u8],
        now_ns: u64,
        counters: &mut Counters,
    ) -> usize {
        if !self.may_have_copies {
            return 0;
        }

        // Most loads without copies have another subject or size in the next frame.
        let head_length = original.payload.as_ptr().addr() - original.frame.as_ptr().addr();
        if !short_bytes::starts_with(following, &original.frame[..head_length]) {
            return 0;
        }
        self.verify_copies(original, head_length, following, now_ns, counters)
    }
}

impl Subscriber {
    /// Verifies the frames that equal a correct one, apart from their stamps. That takes a quarter
    /// of the time of parsing them. It stops at any other frame, and at any incorrect stamp.
    #[inline(never)]
    fn verify_copies(
        &mut self,
        original: &Original<'_>,
        head_length: usize,
        following: &[u8],
        now_ns: u64,
        counters: &mut Counters,
    ) -> usize {
        let Some(Verifier {
            tracks: Tracks::Own(tracks),
            subjects,
            last_subject,
            ..
        }) = &mut self.verifier
        else {
            return 0;
        };
        let (head, rest) = original.frame.split_at(head_length);
        let tail = &rest[stamp::LENGTH..];
        let body = BodyHash::of(original.payload);

        let mut count = 0;
        for frame in following.chunks_exact(original.frame.len()) {
            let (own_head, rest) = frame.split_at(head_length);
            let (own_stamp, own_tail) = rest.split_at(stamp::LENGTH);
            if !short_bytes::equal(own_head, head) || !short_bytes::equal(own_tail, tail) {
                break;
            }
            let Ok(stamp) = Stamp::read_before(own_stamp, body) else {
                break;
            };
            let Some(track) = tracks.get_mut(usize::from(stamp.publisher)) else {
                break;
            };

            track.record(stamp.sequence);
            subjects.record(*last_subject, stamp.publisher, stamp.sequence);
            if self.records_latency {
                record_latency(&stamp, now_ns, counters);
            }
            count += 1;
        }

        counters.counts.delivered += count as u64;
        counters.counts.delivered_bytes += (count * original.payload.len()) as u64;
        count * original.frame.len()
    }
}

#[inline(always)]
fn record_latency(stamp: &Stamp, now_ns: u64, counters: &mut Counters) {
    let (corrected_ns, service_ns) = stamp.delays(now_ns);
    if corrected_ns < stamp::NEGATIVE_NS {
        counters.record_latency(corrected_ns, service_ns);
    } else {
        // The delay is negative and has wrapped around: the publisher's clock is ahead.
        counters.counts.early += 1;
    }
}

impl Verifier {
    /// Checks a delivery and records its sequence. Returns the stamp from its payload, or `None` if
    /// the message is unexpected or damaged.
    #[inline(always)]
    fn verify(&mut self, message: &Message<'_>, class: u32) -> Option<Stamp> {
        let is_valid_sid = message
            .subscription
            .is_none_or(|id| id != 0 && id <= self.max_sid);
        if !is_valid_sid || !short_bytes::starts_with(message.subject, &self.prefix) {
            self.unexpected += 1;
            return None;
        }
        let Ok(stamp) = Stamp::read(message.payload) else {
            self.damaged += 1;
            return None;
        };
        if let Some(envelopes) = &mut self.envelopes {
            let expected = envelopes.generate(stamp.publisher, class, stamp.sequence);
            let reply = if self.is_from_stream {
                None
            } else {
                message.reply
            };
            if !short_bytes::equal(message.header, expected.header) || reply != expected.reply {
                self.damaged += 1;
                return None;
            }
        } else if !self.is_from_stream && (!message.header.is_empty() || message.reply.is_some()) {
            self.damaged += 1;
            return None;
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

        self.last_subject = SubjectHash::of(message.subject);
        self.subjects
            .record(self.last_subject, stamp.publisher, stamp.sequence);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::nats::Nats;
    use crate::wire::{Credentials, Event, Parsed};

    /// Returns how many of the frames after the first are handled as copies.
    fn count_copies(frames: &[u8], frame_length: usize) -> usize {
        let scenario = Scenario::default();
        let names = SubjectNames::new(&scenario, "tag");
        let mut subscriber = Subscriber::new::<Nats>(&scenario, 0, &names, 1);
        let mut wire = Nats::new(&Credentials::default(), "");
        let counters = &mut Counters::new(true);

        let (frame, following) = frames.split_at(frame_length);
        let Parsed::Event(_, Event::Message(message)) = wire.parse(frame) else {
            panic!("a message");
        };
        subscriber.on_message(&message, 9, counters, &wire, &mut Vec::new());
        let original = Original {
            frame,
            payload: message.payload,
        };
        MessageHandler::<Nats>::on_copies(&mut subscriber, &original, following, 9, counters)
            / frame_length
    }

    #[test]
    fn a_frame_with_any_changed_byte_is_no_copy() {
        let mut subject = Vec::new();
        SubjectNames::new(&Scenario::default(), "tag").write(0, &mut subject);
        for size in [16, 17, 24, 128] {
            let mut frames = Vec::new();
            for sequence in 0..4 {
                let mut payload = vec![b'x'; size];
                let stamp = Stamp {
                    publisher: 0,
                    sequence,
                    intended_ns: 1,
                    written_ns: 2,
                };
                stamp.write(&mut payload);
                let line = format!("MSG {} 1 {size}\r\n", String::from_utf8_lossy(&subject));
                frames.extend([line.as_bytes(), &payload, b"\r\n"].concat());
            }
            let length = frames.len() / 4;
            assert_eq!(count_copies(&frames, length), 3);

            for place in 2 * length..3 * length {
                let mut damaged = frames.clone();
                damaged[place] ^= 4;
                assert_eq!(count_copies(&damaged, length), 1, "{place} with {size}");
            }
        }
    }
}
