//! Verifies that, after many puts, each key of the key-value buckets holds its last value.
//!
//! Each publisher puts only its own keys, so a key's last value does not depend on the order
//! between publishers. A put that was not acknowledged in time may also be the last, if its
//! revision is higher than that of the last acknowledged put.

use super::reader::StoredMessage;
use super::{AckSummary, AuditReport};
use crate::load::publisher::PublisherResult;
use crate::record::Verdict;
use crate::scenario::{JetStream, Scenario};
use crate::stamp::Stamp;

pub(super) struct KvAudit<'a> {
    streams: u32,
    publishers: u32,
    /// The bucket that is being read, and the length of its subjects without the key.
    stream: u32,
    prefix_len: usize,
    /// The acks that each publisher received, indexed by publisher id.
    acks: Vec<Option<&'a AckSummary>>,
    is_found: Vec<bool>,
    verdict: Verdict,
}

impl<'a> KvAudit<'a> {
    pub(super) fn new(
        scenario: &Scenario,
        jetstream: &JetStream,
        sent: &'a [PublisherResult],
    ) -> KvAudit<'a> {
        let mut acks = vec![None; scenario.publishers as usize];
        for sent in sent {
            acks[usize::from(sent.publisher)] = Some(&sent.answered);
        }
        KvAudit {
            streams: jetstream.streams,
            publishers: scenario.publishers,
            stream: 0,
            prefix_len: 0,
            acks,
            is_found: vec![false; scenario.subjects.count as usize],
            verdict: Verdict::default(),
        }
    }

    /// Starts verifying the values of this bucket, whose subjects start with `prefix`.
    pub(super) fn start_bucket(&mut self, stream: usize, prefix: &[u8]) {
        self.stream = u32::try_from(stream).unwrap_or(u32::MAX);
        self.prefix_len = prefix.len();
    }

    pub(super) fn check(&mut self, stored: &StoredMessage<'_>) {
        let Some(key) = self.key(stored.subject) else {
            self.verdict.unexpected += 1;
            return;
        };
        if std::mem::replace(&mut self.is_found[key as usize], true) {
            self.verdict.duplicated += 1;
            return;
        }
        let Ok(stamp) = Stamp::read(stored.payload) else {
            self.verdict.damaged += 1;
            return;
        };
        let publisher = key % self.publishers;
        let acks = self.acks[publisher as usize];
        let index = (key / self.publishers) as usize;
        let last_put = acks.and_then(|acks| *acks.last.get(index)?);
        let found = (u32::from(stamp.publisher), stamp.sequence);
        let is_last = match last_put {
            // No put was acknowledged, so expect the prefilled value. It has the publisher id after
            // the last real one.
            None => found == (self.publishers, key / self.streams),
            Some(last_put) => found == (publisher, last_put.sequence),
        };
        let late_or_unacked = acks
            .iter()
            .flat_map(|summary| [&summary.unconfirmed, &summary.overdue]);
        let mut late_or_unacked = late_or_unacked.filter_map(|sets| sets.get(&self.stream));
        let is_later_unacked_put = found.0 == publisher
            && late_or_unacked.any(|set| set.contains(stamp.sequence))
            && last_put.is_none_or(|last_put| stored.sequence > last_put.revision);
        if !is_last && !is_later_unacked_put {
            self.verdict.lost += 1;
        }
    }

    /// The number of the key in a subject.
    fn key(&self, subject: &[u8]) -> Option<u32> {
        let digits = std::str::from_utf8(subject.get(self.prefix_len..)?).ok()?;
        let ordinal: u32 = digits.parse().ok()?;
        let key = ordinal
            .checked_mul(self.streams)?
            .checked_add(self.stream)?;
        ((key as usize) < self.is_found.len()).then_some(key)
    }

    pub(super) fn finish(mut self) -> AuditReport {
        let mut report = AuditReport::default();
        let missing = self.is_found.iter().filter(|is_found| !**is_found);
        self.verdict.lost += missing.count() as u64;
        if self.verdict != Verdict::default() {
            report.problems.push(format!(
                "the buckets do not have the last value of each key: {}",
                self.verdict
            ));
        }
        report.verdict = self.verdict;
        report
    }
}

#[cfg(test)]
mod tests {
    use super::super::pending::Put;
    use super::*;
    use crate::scenario::Work;

    /// Two publishers and four keys. The first publisher has put key 0 as its message 5, and the
    /// second one key 3 as its message 7. The first one's messages 3 and 9 got no answer.
    fn verdict(values: &[(u32, u16, u32)]) -> Verdict {
        let jetstream = JetStream {
            work: Work::Put,
            ..JetStream::default()
        };
        let mut scenario = Scenario {
            publishers: 2,
            ..Scenario::default()
        };
        scenario.subjects.count = 4;
        let put = |sequence| Put {
            sequence,
            revision: 20,
        };
        let of = |publisher, last_put: [Option<u32>; 2]| PublisherResult {
            publisher,
            of_class: Vec::new(),
            subjects: Vec::new(),
            verdict: Verdict::default(),
            answered: AckSummary {
                last: last_put.map(|summary| summary.map(put)).to_vec(),
                ..AckSummary::default()
            },
        };
        let mut sent = [of(0, [Some(5), None]), of(1, [None, Some(7)])];
        let unconfirmed = sent[0].answered.unconfirmed.entry(0).or_default();
        unconfirmed.extend([3, 9]);
        let mut audit = KvAudit::new(&scenario, &jetstream, &sent);
        audit.start_bucket(0, b"front.");
        for (key, publisher, sequence) in values {
            let mut payload = vec![b'x'; 16];
            let stamp = Stamp {
                publisher: *publisher,
                sequence: *sequence,
                intended_ns: 0,
                written_ns: 0,
            };
            stamp.write(&mut payload);
            audit.check(&StoredMessage {
                sequence: u64::from(*sequence) + 15,
                subject: format!("front.{key}").as_bytes(),
                header: &[],
                payload: &payload,
            });
        }
        audit.finish().verdict
    }

    const SOUND: [(u32, u16, u32); 4] = [(1, 2, 1), (2, 2, 2), (0, 0, 5), (3, 1, 7)];

    #[test]
    fn each_key_must_have_its_last_value_once() {
        assert_eq!(verdict(&SOUND), Verdict::default());
        assert_eq!(verdict(&SOUND[1..]).lost, 1, "a key is missing");
        let with = |value| {
            let mut values = SOUND;
            values[2] = value;
            verdict(&values)
        };
        assert_eq!(with((0, 0, 4)).lost, 1, "an older put");
        assert_eq!(with((0, 0, 9)).lost, 0, "a later put without an answer");
        assert_eq!(with((0, 0, 3)).lost, 1, "an earlier put without an answer");
        assert_eq!(with((0, 2, 0)).lost, 1, "the value from before the run");
        assert_eq!(with((0, 1, 5)).lost, 1, "the put of another publisher");
        assert_eq!(with((9, 0, 5)).unexpected, 1, "an unknown key");
        let twice = [&SOUND[..], &[(0, 0, 5)]].concat();
        assert_eq!(verdict(&twice).duplicated, 1);
    }
}
