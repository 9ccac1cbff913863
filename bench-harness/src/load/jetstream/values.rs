//! Verifies the values of key-value buckets after many puts: each key has its last value.
//!
//! Each publisher puts only its own keys, so the last value of a key is known without looking at
//! the order of the publishers.

use super::Findings;
use super::reading::Stored;
use crate::load::publisher::Sent;
use crate::record::Verdict;
use crate::scenario::{JetStream, Scenario};
use crate::stamp::Stamp;

pub(super) struct Values {
    streams: u32,
    publishers: u32,
    /// The bucket that is being read, and the length of its subjects without the key.
    stream: u32,
    fixed_length: usize,
    /// For each publisher and each of its keys, one more than the sequence of the last acknowledged
    /// put. 0: the key has its value from before the run.
    last: Vec<Vec<u32>>,
    is_found: Vec<bool>,
    /// All puts were answered. Otherwise a value may be newer than the last acknowledged one.
    is_complete: bool,
    verdict: Verdict,
}

impl Values {
    pub(super) fn new(
        scenario: &Scenario,
        jetstream: &JetStream,
        sent: &[&Sent],
        is_complete: bool,
    ) -> Values {
        let mut last = vec![Vec::new(); scenario.publishers as usize];
        for sent in sent {
            last[usize::from(sent.publisher)].clone_from(&sent.answered.last);
        }
        Values {
            streams: jetstream.streams,
            publishers: scenario.publishers,
            stream: 0,
            fixed_length: 0,
            last,
            is_found: vec![false; scenario.subjects.count as usize],
            is_complete,
            verdict: Verdict::default(),
        }
    }

    /// The following values are from this bucket. Its subjects begin with `front`.
    pub(super) fn begin(&mut self, stream: usize, front: &[u8]) {
        self.stream = u32::try_from(stream).unwrap_or(u32::MAX);
        self.fixed_length = front.len();
    }

    pub(super) fn note(&mut self, stored: &Stored<'_>) {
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
        let (publisher, place) = (key % self.publishers, (key / self.publishers) as usize);
        let last = self.last[publisher as usize].get(place).copied();
        let found = (u32::from(stamp.publisher), stamp.sequence);
        let is_last = match last.unwrap_or(0) {
            0 => found == (self.publishers, key / self.streams),
            last => found == (publisher, last - 1),
        };
        let is_newer = found.0 == publisher && found.1 >= last.unwrap_or(0);
        if !is_last && (self.is_complete || !is_newer) {
            self.verdict.lost += 1;
        }
    }

    /// The number of the key in a subject.
    fn key(&self, subject: &[u8]) -> Option<u32> {
        let digits = std::str::from_utf8(subject.get(self.fixed_length..)?).ok()?;
        let ordinal: u32 = digits.parse().ok()?;
        let key = ordinal
            .checked_mul(self.streams)?
            .checked_add(self.stream)?;
        ((key as usize) < self.is_found.len()).then_some(key)
    }

    pub(super) fn finish(mut self, findings: &mut Findings) {
        let missing = self.is_found.iter().filter(|is_found| !**is_found);
        self.verdict.lost += missing.count() as u64;
        if self.verdict != Verdict::default() {
            findings.complaints.push(format!(
                "the buckets do not have the last value of each key: {}",
                self.verdict
            ));
        }
        findings.verdict = self.verdict;
    }
}

#[cfg(test)]
mod tests {
    use super::super::Answered;
    use super::*;
    use crate::scenario::Work;

    /// Two publishers and four keys. The first publisher has put key 0 as its message 5, and the
    /// second one key 3 as its message 7.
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
        let of = |publisher, last: [u32; 2]| Sent {
            publisher,
            of_class: Vec::new(),
            verdict: Verdict::default(),
            answered: Answered {
                last: last.to_vec(),
                ..Answered::default()
            },
        };
        let (first, second) = (of(0, [6, 0]), of(1, [0, 8]));
        let mut audit = Values::new(&scenario, &jetstream, &[&first, &second], true);
        audit.begin(0, b"front.");
        for (key, publisher, sequence) in values {
            let mut payload = vec![b'x'; 16];
            let stamp = Stamp {
                publisher: *publisher,
                sequence: *sequence,
                intended_ns: 0,
                written_ns: 0,
            };
            stamp.write(&mut payload);
            audit.note(&Stored {
                sequence: 1,
                subject: format!("front.{key}").as_bytes(),
                header: &[],
                payload: &payload,
            });
        }
        let mut findings = Findings::default();
        audit.finish(&mut findings);
        findings.verdict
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
        assert_eq!(with((0, 2, 0)).lost, 1, "the value from before the run");
        assert_eq!(with((0, 1, 5)).lost, 1, "the put of another publisher");
        assert_eq!(with((9, 0, 5)).unexpected, 1, "an unknown key");
        let twice = [&SOUND[..], &[(0, 0, 5)]].concat();
        assert_eq!(verdict(&twice).duplicated, 1);
    }
}
