//! The reference model of a log: a plain list of messages.

use super::super::*;
use std::collections::BTreeMap;
use std::rc::Rc;
use trunkline_base::rng::Rng;
use trunkline_base::subject::{Pattern, matches};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Model {
    pub messages: Vec<Rc<Message>>,
    pub last: Sequence,
    pub last_time: u64,
    pub states: BTreeMap<Box<[u8]>, SavedState>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub sequence: Sequence,
    pub time: u64,
    pub subject: Vec<u8>,
    pub headers: Vec<u8>,
    pub payload: Vec<u8>,
}

const PATTERNS: &[&str] = &[">", "a.*", "a.1", "*.*.x", "b.>", "*.2", "none"];

pub fn filter(pattern: &str) -> Filter {
    Filter::new(Pattern::new(pattern.as_bytes()))
}

impl Message {
    /// Generates a message with a payload of `length` bytes. Subjects repeat often.
    pub fn random(rng: &mut Rng, time: u64, length: u32) -> Message {
        let first_token = if rng.below(3) == 0 { "b" } else { "a" };
        let suffix = if rng.below(4) == 0 { ".x" } else { "" };
        let headers: &[u8] = b"NATS/1.0\r\nA: b\r\n\r\n";
        let salt = rng.below(256);
        Message {
            sequence: 0,
            time,
            subject: format!("{first_token}.{}{suffix}", rng.below(5)).into_bytes(),
            headers: headers[..if rng.below(2) == 0 { headers.len() } else { 0 }].to_vec(),
            payload: (0..length).map(|i| (i ^ salt).to_le_bytes()[0]).collect(),
        }
    }

    pub fn as_new_message(&self) -> NewMessage<'_> {
        NewMessage {
            subject: Subject::new(&self.subject).expect("the generated subject is valid"),
            headers: &self.headers,
            payload: &self.payload,
            time: self.time,
        }
    }

    pub fn from_stored(stored: Stored<'_>) -> Message {
        let body = [stored.headers(), stored.payload(), b"\r\n"].concat();
        assert_eq!(stored.body(), body);
        Message {
            sequence: stored.sequence,
            time: stored.time,
            subject: stored.subject.to_vec(),
            headers: stored.headers().to_vec(),
            payload: stored.payload().to_vec(),
        }
    }
}

impl Model {
    pub fn state(&self, storage: Storage) -> LogState {
        let mut subjects: Vec<&[u8]> = self.messages.iter().map(|m| &m.subject[..]).collect();
        subjects.sort_unstable();
        subjects.dedup();
        let sizes = self
            .messages
            .iter()
            .map(|m| storage.message_bytes(&m.as_new_message()));
        LogState {
            first: self.messages.first().map_or(self.last + 1, |m| m.sequence),
            first_time: self.messages.first().map_or(0, |m| m.time),
            last: self.last,
            last_time: self.last_time,
            messages: self.messages.len() as u64,
            bytes: sizes.sum(),
            subjects: subjects.len() as u64,
        }
    }

    /// A human-readable summary.
    pub fn summary(&self) -> String {
        let sequences: Vec<Sequence> = self.messages.iter().map(|m| m.sequence).collect();
        let states: Vec<_> = self
            .states
            .iter()
            .map(|(n, s)| (n, &s.value, &s.changes))
            .collect();
        format!("{}@{} {sequences:?} {states:?}", self.last, self.last_time)
    }

    fn matching(&self, pattern: &str, from: Sequence) -> impl Iterator<Item = &Rc<Message>> {
        let messages = self.messages.iter().filter(move |m| m.sequence >= from);
        messages.filter(move |m| matches(pattern.as_bytes(), &m.subject))
    }

    /// Checks everything that `log` can report without reading a message.
    pub fn compare(&self, log: &Log, rng: &mut Rng) {
        assert_eq!(log.state(), self.state(log.storage()));
        // Pick a sequence near a message, because almost all sequences may have been skipped.
        let index =
            rng.below(u32::try_from(self.messages.len() + 1).expect("the count fits in a u32"));
        let nearby = self.messages.get(index as usize);
        let nearby = nearby.map_or(self.last, |message| message.sequence);
        let from = (nearby + 2).saturating_sub(random_up_to(rng, 8));
        for pattern in PATTERNS {
            let first = self.matching(pattern, from).next().map(|m| m.sequence);
            let found = first.map_or(SearchResult::End, SearchResult::Message);
            assert_eq!(
                log.next(from, &filter(pattern)),
                found,
                "{pattern} from {from}"
            );
            let count = log.count(&mut CountCursor::new(from), &filter(pattern));
            let expected = self.matching(pattern, from).count();
            assert_eq!(count, Some(expected as u64), "{pattern} from {from}");
            let mut ids = Vec::new();
            assert!(log.subjects(
                &filter(pattern),
                &mut crate::ListingCursor::default(),
                &mut ids
            ));
            let counts = ids.iter().filter_map(|id| log.subject_state(*id));
            let sum: u64 = counts.map(|state| state.count).sum();
            assert_eq!(sum, self.matching(pattern, 0).count() as u64, "{pattern}");
        }
        let mut subjects: BTreeMap<&[u8], SubjectState> = BTreeMap::new();
        for message in &self.messages {
            let count = 0;
            let first = message.sequence;
            let last = message.sequence;
            let initial = SubjectState { count, first, last };
            let state = subjects.entry(&message.subject).or_insert(initial);
            state.count += 1;
            state.last = last;
        }
        for (subject, state) in subjects {
            let (id, found) = log
                .subject(subject)
                .expect("the log has the model's subject");
            let first = log.first_of(id).expect("all entries are in memory");
            assert!(found.first <= first);
            assert_eq!(SubjectState { first, ..found }, state);
            assert_eq!(log.subject_of(state.first), Some(id));
        }
        // After a faked fsync, timestamps may be out of order, and a search by time is then
        // undefined.
        if !self.messages.is_sorted_by_key(|message| message.time) {
            return;
        }
        let time = random_up_to(rng, self.last_time + 2);
        let at_time = self.messages.iter().find(|m| m.time >= time);
        assert_eq!(
            log.find_time(time),
            Some(at_time.map_or(self.last + 1, |m| m.sequence))
        );
    }
}

fn random_up_to(rng: &mut Rng, last: u64) -> u64 {
    u64::from(rng.below(u32::try_from(last + 1).unwrap_or(u32::MAX)))
}
