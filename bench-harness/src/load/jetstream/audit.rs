//! Compares the stored messages with those that were sent and acknowledged.
//!
//! - Each message is stored once, in the order of its publisher ([`Track`]), and with its id.
//! - Each acknowledgement names the sequence that its message really has. For this, both sides add
//!   up a hash of sequence and message ([`bond`]), and the sums must be equal. So millions of
//!   messages need no memory.

use super::Findings;
use super::reading::Stored;
use crate::load::envelope::Envelopes;
use crate::load::publisher::Sent;
use crate::rng::Rng;
use crate::stamp::Stamp;
use crate::verification::{self, Track};

pub(super) struct Audit<'a> {
    sent: &'a [&'a Sent],
    envelopes: Option<Box<Envelopes>>,
    stream: usize,
    /// Of each publisher at each stream.
    tracks: Vec<Vec<Track>>,
    bonds: u64,
    damaged: u64,
    unexpected: u64,
}

impl Audit<'_> {
    pub(super) fn new<'a>(sent: &'a [&'a Sent], envelopes: Option<Box<Envelopes>>) -> Audit<'a> {
        Audit {
            sent,
            envelopes,
            stream: 0,
            tracks: Vec::new(),
            bonds: 0,
            damaged: 0,
            unexpected: 0,
        }
    }

    /// The following messages are from this stream.
    pub(super) fn begin(&mut self, stream: usize) {
        let publishers = self.sent.iter().map(|sent| usize::from(sent.publisher) + 1);
        let publishers = publishers.max().unwrap_or(0);
        self.stream = stream;
        self.tracks.push(vec![Track::default(); publishers]);
    }

    pub(super) fn note(&mut self, stored: &Stored<'_>) {
        let Ok(stamp) = Stamp::read(stored.payload) else {
            self.damaged += 1;
            return;
        };
        let stream = u32::try_from(self.stream).unwrap_or(u32::MAX);
        if let Some(envelopes) = &mut self.envelopes
            && envelopes.of(stamp.publisher, stream, stamp.sequence).header != stored.header
        {
            self.damaged += 1;
            return;
        }
        let tracks = self.tracks.last_mut();
        let track = tracks.and_then(|tracks| tracks.get_mut(usize::from(stamp.publisher)));
        let Some(track) = track else {
            self.unexpected += 1;
            return;
        };
        track.note(stamp.sequence);
        let bond = bond(stream, stored.sequence, stamp.publisher, stamp.sequence);
        self.bonds = self.bonds.wrapping_add(bond);
    }

    /// `is_complete`: all messages were answered, so all must be stored.
    pub(super) fn finish(self, is_complete: bool, findings: &mut Findings) {
        let verdict = &mut findings.verdict;
        for sent in self.sent {
            for (tracks, count) in self.tracks.iter().zip(&sent.of_class) {
                let track = &tracks[usize::from(sent.publisher)];
                verification::add(verdict, &track.verdict(*count, is_complete));
            }
        }
        verdict.lost = verdict.lost.saturating_sub(self.damaged);
        verdict.damaged += self.damaged;
        verdict.unexpected += self.unexpected;
        if *verdict != crate::record::Verdict::default() {
            findings.complaints.push(format!(
                "the streams do not have what was published: {verdict}"
            ));
            return;
        }
        let acknowledged = self.sent.iter().map(|sent| sent.answered.bonds);
        let acknowledged = acknowledged.fold(0, u64::wrapping_add);
        let are_all_answered = self
            .sent
            .iter()
            .all(|sent| sent.answered.verdict.unanswered == 0);
        if is_complete && are_all_answered && acknowledged != self.bonds {
            verdict.unexpected += 1;
            findings.complaints.push(
                "acknowledgements named other sequences than the messages have in their stream"
                    .to_owned(),
            );
        }
    }
}

/// A hash that binds a message to its sequence in a stream.
#[inline]
pub(super) fn bond(stream: u32, stored: u64, publisher: u16, sequence: u32) -> u64 {
    let message = u64::from(sequence) | u64::from(publisher) << 32;
    let place = Rng::new(stored ^ u64::from(stream) << 44).number();
    Rng::new(place ^ message).number()
}

#[cfg(test)]
mod tests {
    use super::super::Answered;
    use super::*;
    use crate::record::Verdict;
    use crate::scenario::subjects::Names;
    use crate::scenario::{JetStream, Scenario};

    /// Two publishers with three messages each, which are stored in turn.
    fn sent() -> Vec<Sent> {
        let bonds = |publisher: u16| {
            let bond = |sequence: u32| {
                let stored = u64::from(2 * sequence) + u64::from(publisher) + 1;
                bond(0, stored, publisher, sequence)
            };
            (0..3).map(bond).fold(0, u64::wrapping_add)
        };
        let of = |publisher| Sent {
            publisher,
            of_class: vec![3],
            verdict: Verdict::default(),
            answered: Answered {
                bonds: bonds(publisher),
                ..Answered::default()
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
    fn findings(messages: &[(u16, u32)], damage: Option<usize>) -> Findings {
        let (sent, mut findings) = (sent(), Findings::default());
        let sent: Vec<&Sent> = sent.iter().collect();
        let mut audit = Audit::new(&sent, None);
        audit.begin(0);
        for (place, (publisher, sequence)) in messages.iter().enumerate() {
            let mut payload = payload(*publisher, *sequence);
            if damage == Some(place) {
                payload[17] ^= 1;
            }
            let stored = Stored {
                sequence: place as u64 + 1,
                subject: b"",
                header: &[],
                payload: &payload,
            };
            audit.note(&stored);
        }
        audit.finish(true, &mut findings);
        findings
    }

    const SOUND: [(u16, u32); 6] = [(0, 0), (1, 0), (0, 1), (1, 1), (0, 2), (1, 2)];

    #[test]
    fn a_sound_stream_passes() {
        let findings = findings(&SOUND, None);
        assert_eq!(findings.verdict, Verdict::default());
        assert!(findings.complaints.is_empty());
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
        let mut envelopes = Envelopes::new(&scenario, &Names::new(&scenario, "tag")).unwrap();
        let sent = sent();
        let sent: Vec<&Sent> = sent.iter().collect();
        let mut audit = Audit::new(&sent, Some(envelopes.clone()));
        audit.begin(0);
        let first = envelopes.of(0, 0, 0).header;
        for (sequence, header, damaged) in [(0, first, 0), (1, first, 1), (2, &[], 2)] {
            let payload = &payload(0, sequence);
            audit.note(&Stored {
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
        assert!(findings.complaints[0].contains("other sequences"));
    }
}
