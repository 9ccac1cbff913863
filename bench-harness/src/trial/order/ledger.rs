//! Tracks the messages of a run and their processing, shared by all workers.
//!
//! A worker *starts* a message when it arrives, and *finishes* it before sending the ack. So on a
//! server that preserves order, a message starts only after the previous message with the same key
//! has finished.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

const PAYLOAD_BYTES: usize = 128;

#[derive(Debug)]
pub(super) struct Ledger {
    /// In stream order.
    messages: Vec<Entry>,
    keys: Vec<Key>,
    is_ordered: bool,
    finished_count: AtomicUsize,
    created_at: Instant,
    /// The first error.
    failure: OnceLock<String>,
}

#[derive(Debug)]
struct Entry {
    key: usize,
    /// The message's position among those with its key.
    key_position: u32,
    has_arrived: AtomicBool,
    /// Time since the ledger was created, or 0 if not finished yet.
    finished_ns: AtomicU64,
}

#[derive(Debug)]
struct Key {
    subject: String,
    finished_count: AtomicU32,
}

impl Ledger {
    /// `keys` has the key of each message.
    pub(super) fn new(keys: &[u32], partitions: u32, is_ordered: bool) -> Ledger {
        let max_key = keys.iter().copied().max().unwrap_or(0);
        let mut counts = vec![0; max_key as usize + 1];
        let entry = |key: &u32| {
            let key = *key as usize;
            counts[key] += 1;
            Entry {
                key,
                key_position: counts[key] - 1,
                has_arrived: AtomicBool::new(false),
                finished_ns: AtomicU64::new(0),
            }
        };
        let key = |key| Key {
            subject: format!("orders.{}.{key}.placed", key % partitions),
            finished_count: AtomicU32::new(0),
        };
        Ledger {
            messages: keys.iter().map(entry).collect(),
            keys: (0..=max_key).map(key).collect(),
            is_ordered,
            finished_count: AtomicUsize::new(0),
            created_at: Instant::now(),
            failure: OnceLock::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.created_at.elapsed()
    }

    /// The subject and the payload of a message.
    pub(super) fn message(&self, index: usize) -> (&str, [u8; PAYLOAD_BYTES]) {
        let mut payload = [b'x'; PAYLOAD_BYTES];
        payload[..size_of::<usize>()].copy_from_slice(&index.to_le_bytes());
        (&self.keys[self.messages[index].key].subject, payload)
    }

    /// Records and checks the arrival of a message. Returns its index.
    pub(super) fn start(&self, subject: &[u8], payload: &[u8]) -> Result<usize, String> {
        let index = payload.first_chunk().copied().map(usize::from_le_bytes);
        let index = index.filter(|index| *index < self.len()).filter(|index| {
            let (expected_subject, expected_payload) = self.message(*index);
            expected_subject.as_bytes() == subject && expected_payload == payload
        });
        let subject = subject.escape_ascii();
        let index = index.ok_or_else(|| format!("a message on {subject} is damaged"))?;
        let entry = &self.messages[index];
        let number = entry.key_position + 1;
        if entry.has_arrived.swap(true, Relaxed) {
            return Err(format!("message {number} of {subject} was delivered twice"));
        }
        let finished = self.keys[entry.key].finished_count.load(Acquire);
        if self.is_ordered && finished != entry.key_position {
            Err(format!(
                "message {number} of {subject} was delivered before message {} was acknowledged",
                finished + 1
            ))
        } else {
            Ok(index)
        }
    }

    pub(super) fn finish(&self, index: usize) {
        let entry = &self.messages[index];
        let now_ns = u64::try_from(self.elapsed().as_nanos()).unwrap_or(u64::MAX);
        entry.finished_ns.store(now_ns.max(1), Relaxed);
        self.keys[entry.key].finished_count.fetch_add(1, Release);
        self.finished_count.fetch_add(1, Relaxed);
    }

    /// How many messages are finished.
    pub(super) fn finished_count(&self) -> usize {
        self.finished_count.load(Relaxed)
    }

    /// When a message was finished, measured from the ledger's creation. `None` if it is not
    /// finished.
    pub(super) fn finished_at(&self, index: usize) -> Option<Duration> {
        let ns = self.messages[index].finished_ns.load(Relaxed);
        (ns > 0).then(|| Duration::from_nanos(ns))
    }

    pub(super) fn fail(&self, reason: String) {
        self.failure.get_or_init(|| reason);
    }

    pub(super) fn verdict(&self) -> Result<(), String> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(ledger: &Ledger, index: usize) -> Result<usize, String> {
        let (subject, payload) = ledger.message(index);
        ledger.start(subject.as_bytes(), &payload)
    }

    #[test]
    fn a_message_may_begin_only_when_the_one_before_it_of_its_key_is_finished() {
        let ledger = Ledger::new(&[7, 7, 3, 7], 4, true);
        assert_eq!([2, 0].map(|index| begin(&ledger, index)), [Ok(2), Ok(0)]);
        ledger.finish(0);
        assert_eq!(begin(&ledger, 1), Ok(1));
        assert_eq!(
            begin(&ledger, 3).unwrap_err(),
            "message 3 of orders.3.7.placed was delivered before message 2 was acknowledged"
        );
    }

    #[test]
    fn without_order_each_message_must_still_come_once_and_unchanged() {
        let ledger = Ledger::new(&[0, 0], 1, false);
        assert_eq!(begin(&ledger, 1), Ok(1));
        assert!(begin(&ledger, 1).unwrap_err().contains("twice"));
        let (subject, mut payload) = ledger.message(0);
        payload[100] ^= 1;
        for wrong in [&payload[..], b"x"] {
            let error = ledger.start(subject.as_bytes(), wrong).unwrap_err();
            assert!(error.contains("damaged"), "{error}");
        }
    }
}
