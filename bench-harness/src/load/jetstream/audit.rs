//! Compares the stored messages with those that were sent and acknowledged.
//!
//! - Each message must be stored once, in its publisher's order ([`Track`]), with its subject and
//!   its id.
//! - Each ack must name the sequence that its message really has. To check this without per-message
//!   memory, the publishers and this audit each sum a hash of sequence and message ([`ack_hash`]),
//!   and the sums must be equal.
//! - An unacknowledged message may be missing or stored at any position, but only once. A message
//!   acknowledged after its timeout must be stored, at any position. Both kinds are excluded from
//!   the order check, which sees the other messages renumbered without gaps.

use super::AuditReport;
use super::reader::StoredMessage;
use crate::load::envelope::Envelopes;
use crate::load::publisher::PublisherResult;
use crate::load::subject_digest::{SubjectDigest, SubjectHash};
use crate::record;
use crate::rng::Rng;
use crate::sequence_set::SequenceSet;
use crate::stamp::Stamp;
use crate::verification::{self, Track};

pub(super) struct Audit<'a> {
    sent: &'a [PublisherResult],
    envelopes: Option<Box<Envelopes>>,
    stream: u32,
    class: u32,
    /// The state of each publisher in the current class, by its id.
    ledgers: Vec<Ledger>,
    ack_hash_sum: u64,
    subjects: SubjectDigest,
    damaged: u64,
    verdict: record::Verdict,
    stored: record::Stored,
}

/// The messages of one publisher in one class (a group of subjects whose messages the publisher
/// numbers consecutively).
#[derive(Clone, Default)]
struct Ledger {
    sent: u64,
    track: Track,
    /// Messages that were rejected, or never got a response.
    unconfirmed: SequenceSet,
    /// Messages that may be stored at any position: those in `unconfirmed`, and those acknowledged
    /// after their timeout.
    unordered: SequenceSet,
    /// The subset of `unordered` that was found in the stream.
    found: SequenceSet,
}

impl Audit<'_> {
    pub(super) fn new(sent: &[PublisherResult], envelopes: Option<Box<Envelopes>>) -> Audit<'_> {
        Audit {
            sent,
            envelopes,
            stream: 0,
            class: 0,
            ledgers: Vec::new(),
            ack_hash_sum: 0,
            subjects: SubjectDigest::default(),
            damaged: 0,
            verdict: record::Verdict::default(),
            stored: record::Stored::default(),
        }
    }

    /// Starts auditing the messages of this stream and subject class.
    pub(super) fn start_class(&mut self, stream: u32, class: u32) {
        self.close_ledgers();
        self.stream = stream;
        self.class = class;
        let publishers = self.sent.iter().map(|sent| usize::from(sent.publisher) + 1);
        self.ledgers = vec![Ledger::default(); publishers.max().unwrap_or(0)];
        for sent in self.sent {
            let ledger = &mut self.ledgers[usize::from(sent.publisher)];
            ledger.sent = sent.of_class[class as usize];
            if let Some(unconfirmed) = sent.answered.unconfirmed.get(&class) {
                ledger.unconfirmed.clone_from(unconfirmed);
                ledger.unordered.clone_from(unconfirmed);
            }
            if let Some(overdue) = sent.answered.overdue.get(&class) {
                *ledger.unordered |= &**overdue;
            }
        }
    }

    pub(super) fn check(&mut self, stored: &StoredMessage<'_>) {
        self.stored.messages += 1;
        let Ok(stamp) = Stamp::read(stored.payload) else {
            self.damaged += 1;
            return;
        };
        let Stamp {
            publisher,
            sequence,
            ..
        } = stamp;
        if let Some(envelopes) = &mut self.envelopes
            && envelopes.generate(publisher, self.class, sequence).header != stored.header
        {
            self.damaged += 1;
            return;
        }
        let Some(ledger) = self.ledgers.get_mut(usize::from(publisher)) else {
            self.verdict.unexpected += 1;
            return;
        };
        self.subjects
            .record(SubjectHash::of(stored.subject), publisher, sequence);
        if !ledger.unordered.contains(sequence) {
            // Renumber the message, leaving out the unordered messages before it.
            let skipped = u32::try_from(ledger.unordered.rank(sequence));
            let skipped = skipped.expect("fewer sequences precede a sequence than its value");
            ledger.track.record(sequence - skipped);
        } else if !ledger.found.insert(sequence) {
            self.verdict.duplicated += 1;
        }
        if ledger.unconfirmed.contains(sequence) {
            self.stored.unacknowledged += 1;
        } else {
            let ack_hash = ack_hash(self.stream, stored.sequence, publisher, sequence);
            self.ack_hash_sum = self.ack_hash_sum.wrapping_add(ack_hash);
        }
    }

    fn close_ledgers(&mut self) {
        for ledger in self.ledgers.drain(..) {
            let ordered_count = ledger.sent - ledger.unordered.len();
            verification::add(
                &mut self.verdict,
                &ledger.track.verdict(ordered_count, true),
            );
            let overdue = &*ledger.unordered - &*ledger.unconfirmed;
            self.verdict.lost += overdue.difference_len(&ledger.found);
        }
    }

    pub(super) fn finish(mut self) -> AuditReport {
        self.close_ledgers();
        let mut verdict = self.verdict;
        // A damaged message was also counted as lost, because it never reached its track.
        verdict.lost = verdict.lost.saturating_sub(self.damaged);
        verdict.damaged += self.damaged;
        let acked_hash_sums = self.sent.iter().map(|sent| sent.answered.bonds);
        let sent_subjects = self.sent.iter().flat_map(|sent| &sent.subjects);
        let mut problems = Vec::new();
        if !verdict.is_clean() {
            problems.push(format!(
                "the streams do not match the acknowledged messages: {verdict}"
            ));
        } else if acked_hash_sums.fold(0, u64::wrapping_add) != self.ack_hash_sum {
            verdict.unexpected += 1;
            problems.push(
                "the sequences in the acknowledgements differ from those in the stream".to_owned(),
            );
        } else if self.subjects.contradicts(sent_subjects.copied().sum()) {
            verdict.unexpected += 1;
            problems.push(
                "a message is stored under another subject than it was published to".to_owned(),
            );
        }
        AuditReport {
            verdict,
            problems,
            stored: Some(self.stored),
            unverified: None,
        }
    }
}

/// A hash that binds a message to its sequence in a stream.
#[inline]
pub(super) fn ack_hash(stream: u32, stream_seq: u64, publisher: u16, sequence: u32) -> u64 {
    let message = u64::from(sequence) | u64::from(publisher) << 32;
    let position_hash = Rng::new(stream_seq ^ u64::from(stream) << 44).next_u64();
    Rng::new(position_hash ^ message).next_u64()
}

#[cfg(test)]
mod tests {
    use super::super::AckSummary;
    use super::*;
    use crate::record::Verdict;
    use crate::scenario::subjects::SubjectNames;
    use crate::scenario::{JetStream, Scenario};

    /// Two publishers with three messages each, stored alternately.
    fn sent() -> Vec<PublisherResult> {
        let ack_hash_sum = |publisher: u16| {
            let ack_hash = |sequence: u32| {
                let stored = u64::from(2 * sequence) + u64::from(publisher) + 1;
                ack_hash(0, stored, publisher, sequence)
            };
            (0..3).map(ack_hash).fold(0, u64::wrapping_add)
        };
        let of = |publisher| PublisherResult {
            publisher,
            of_class: vec![3],
            subjects: Vec::new(),
            verdict: Verdict::default(),
            answered: AckSummary {
                bonds: ack_hash_sum(publisher),
                ..AckSummary::default()
            },
        };
        vec![of(0), of(1)]
    }

    fn payload(publisher: u16, sequence: u32) -> Vec<u8> {
        let mut payload = vec![b'x'; 20];
        let stamp = Stamp {
            publisher,
            sequence,
            intended_ns: 0,
            written_ns: 0,
        };
        stamp.write(&mut payload);
        payload
    }

    /// The findings if the stream has these messages of the publishers.
    fn findings(messages: &[(u16, u32)], damage: Option<usize>) -> AuditReport {
        audit(&sent(), messages, damage)
    }

    fn audit(
        sent: &[PublisherResult],
        messages: &[(u16, u32)],
        damage: Option<usize>,
    ) -> AuditReport {
        let mut audit = Audit::new(sent, None);
        audit.start_class(0, 0);
        for (position_hash, (publisher, sequence)) in messages.iter().enumerate() {
            let mut payload = payload(*publisher, *sequence);
            if damage == Some(position_hash) {
                payload[17] ^= 1;
            }
            let stored = StoredMessage {
                sequence: position_hash as u64 + 1,
                subject: b"",
                header: &[],
                payload: &payload,
            };
            audit.check(&stored);
        }
        audit.finish()
    }

    const SOUND: [(u16, u32); 6] = [(0, 0), (1, 0), (0, 1), (1, 1), (0, 2), (1, 2)];

    #[test]
    fn an_intact_stream_passes() {
        let findings = findings(&SOUND, None);
        assert_eq!(findings.verdict, Verdict::default());
        assert!(findings.problems.is_empty());
    }

    #[test]
    fn loss_repetition_disorder_and_damage_are_found() {
        let verdict = |messages: &[(u16, u32)], damage| findings(messages, damage).verdict;
        let mut lost = SOUND.to_vec();
        lost.remove(2);
        assert_eq!(verdict(&lost, None).lost, 1);
        assert_eq!(verdict(&SOUND[..5], None).lost, 1);
        let mut repeated = SOUND.to_vec();
        repeated.push((0, 1));
        assert_eq!(verdict(&repeated, None).duplicated, 1);
        let mut disordered = SOUND.to_vec();
        disordered.swap(2, 4);
        assert_eq!(verdict(&disordered, None).disordered, 1);
        let damaged = Verdict {
            damaged: 1,
            ..Verdict::default()
        };
        assert_eq!(verdict(&SOUND, Some(3)), damaged);
        let foreign = [&SOUND[..], &[(7, 0)]].concat();
        assert_eq!(verdict(&foreign, None).unexpected, 1);
    }

    /// One publisher sent five messages. Message 1 was never acknowledged, and message 3 too late.
    #[test]
    fn only_acknowledged_messages_can_be_lost() {
        let audit = |stream: &[u32]| {
            let mut answered = AckSummary::default();
            answered.unconfirmed.entry(0).or_default().insert(1);
            answered.overdue.entry(0).or_default().insert(3);
            for (sequence, stored) in stream.iter().zip(1..).filter(|(it, _)| **it != 1) {
                let ack_hash = ack_hash(0, stored, 0, *sequence);
                answered.bonds = answered.bonds.wrapping_add(ack_hash);
            }
            let sent = PublisherResult {
                publisher: 0,
                of_class: vec![5],
                subjects: Vec::new(),
                verdict: Verdict::default(),
                answered,
            };
            let messages: Vec<_> = stream.iter().map(|sequence| (0, *sequence)).collect();
            let findings = audit(&[sent], &messages, None);
            let unacknowledged = findings.stored.unwrap().unacknowledged;
            (findings.verdict.to_string(), unacknowledged)
        };
        assert_eq!(audit(&[0, 2, 3, 4]), ("nothing wrong".to_owned(), 0));
        assert_eq!(audit(&[0, 2, 4, 3, 1]), ("nothing wrong".to_owned(), 1));
        assert_eq!(audit(&[0, 1, 3, 4]), ("1 lost".to_owned(), 1));
        assert_eq!(audit(&[0, 2, 4]), ("1 lost".to_owned(), 0));
        assert_eq!(audit(&[0, 1, 1, 2, 3, 4]).0, "1 duplicated");
        assert_eq!(audit(&[0, 4, 2, 3]).0, "1 disordered");
    }

    #[test]
    fn a_message_without_its_id_is_damaged() {
        let jetstream = JetStream {
            id_share: 1.0,
            ..JetStream::default()
        };
        let scenario = Scenario {
            jetstream: Some(jetstream),
            ..Scenario::default()
        };
        let mut envelopes =
            Envelopes::new(&scenario, &SubjectNames::new(&scenario, "tag")).unwrap();
        let sent = sent();
        let mut audit = Audit::new(&sent, Some(envelopes.clone()));
        audit.start_class(0, 0);
        let first = envelopes.generate(0, 0, 0).header;
        for (sequence, header, damaged) in [(0, first, 0), (1, first, 1), (2, &[], 2)] {
            let payload = &payload(0, sequence);
            audit.check(&StoredMessage {
                sequence: 1,
                subject: b"",
                header,
                payload,
            });
            assert_eq!(audit.damaged, damaged);
        }
    }

    #[test]
    fn acknowledgements_must_name_the_right_sequences() {
        let mut exchanged = SOUND;
        exchanged.swap(0, 1);
        let findings = findings(&exchanged, None);
        assert_eq!(findings.verdict.unexpected, 1);
        assert!(findings.problems[0].contains("differ from those in the stream"));
    }

    #[test]
    fn a_message_must_be_stored_under_its_subject() {
        // `audit` stores each message under the empty subject.
        for (last_subject, unexpected) in [("", 0), ("other", 1)] {
            let mut sent = sent();
            for result in &mut sent {
                let mut digest = SubjectDigest::default();
                for (sequence, subject) in (0..).zip(["", "", last_subject]) {
                    digest.record(
                        SubjectHash::of(subject.as_bytes()),
                        result.publisher,
                        sequence,
                    );
                }
                result.subjects = vec![digest];
            }
            assert_eq!(audit(&sent, &SOUND, None).verdict.unexpected, unexpected);
        }
    }
}
