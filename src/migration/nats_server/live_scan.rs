//! Determines the live messages in blocks without a current index, as after a crash. A message is
//! live if it has no tombstone, no rollup has replaced it, and it is within the stream's limits.
//! Expiry by age is left to the server.
//!
//! The scan runs from the newest record to the oldest. It therefore sees each tombstone before the
//! deleted message. It also sees the messages that fit within a limit before the older ones that
//! exceed it.

use std::collections::{BTreeMap, BTreeSet};
use trunkline_jetstream::backup::nats_files::block::{Content, Record};
use trunkline_jetstream::config::{Discard, StreamConfig};
use trunkline_jetstream::consumer::SequenceSet;
use trunkline_log::{NewMessage, Sequence, Storage};
use trunkline_protocols::protocol::headers;

#[derive(Debug)]
pub struct LiveScan {
    /// All messages before this sequence are dead.
    first: Sequence,
    removed: SequenceSet,
    max_per_subject: Option<u64>,
    /// Messages seen so far per subject, if there is a per-subject limit.
    subject_counts: BTreeMap<Box<[u8]>, u64>,
    /// The subjects for which a rollup was seen, if the stream allows rollups. Tombstones alone are
    /// not enough, because messages that a limit removed before the rollup have none.
    rolled_up: Option<BTreeSet<Box<[u8]>>>,
    /// The capacity that the limits leave for older messages.
    messages_left: u64,
    bytes_left: u64,
}

impl LiveScan {
    pub fn new(config: &StreamConfig) -> LiveScan {
        // A stream-wide limit only removes messages under `discard: old`.
        let stream_limit = |limit| match StreamConfig::limit(limit) {
            Some(limit) if config.discard == Discard::Old => limit,
            _ => u64::MAX,
        };
        LiveScan {
            first: config.first_seq,
            removed: SequenceSet::default(),
            max_per_subject: StreamConfig::limit(config.max_msgs_per_subject),
            subject_counts: BTreeMap::new(),
            rolled_up: config.rollup_is_allowed().then(BTreeSet::new),
            messages_left: stream_limit(config.max_msgs),
            bytes_left: stream_limit(config.max_bytes),
        }
    }

    /// Scans a block. Blocks must be added from newest to oldest.
    pub fn add_block<'a>(&mut self, records: impl Iterator<Item = Record<'a>>) {
        let records: Vec<Record<'a>> = records.collect();
        for record in records.iter().rev() {
            let message = match record.content {
                Content::Message(message) => message,
                Content::Tombstone => {
                    self.removed.insert(record.sequence);
                    continue;
                }
                _ => continue,
            };

            let is_replaced = self.track_rollups(record.sequence, &message);
            if !self.is_alive(record.sequence) {
                continue;
            }
            if is_replaced || !self.try_count_for_subject(message.subject.as_bytes()) {
                self.removed.insert(record.sequence);
                continue;
            }

            let bytes = Storage::File.message_bytes(&message);
            let messages_left = self.messages_left.checked_sub(1);
            match messages_left.zip(self.bytes_left.checked_sub(bytes)) {
                Some(remaining) => (self.messages_left, self.bytes_left) = remaining,
                // This message exceeds a limit, so it is dead, and so are all older ones.
                None => self.first = record.sequence + 1,
            }
        }
    }

    /// Records a message's rollup header, even if the message is dead. Returns whether a later
    /// rollup of its subject has replaced the message.
    fn track_rollups(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> bool {
        let Some(rolled_up) = &mut self.rolled_up else {
            return false;
        };
        let subject = message.subject.as_bytes();
        let is_replaced = rolled_up.contains(subject);
        let rollup = headers::iter(message.headers).find(|(name, _)| *name == b"Nats-Rollup");
        let rollup = rollup.map(|(_, value)| value.to_ascii_lowercase());
        match rollup.as_deref() {
            Some(b"sub") => drop(rolled_up.insert(subject.into())),
            Some(b"all") => self.first = self.first.max(sequence),
            _ => {}
        }
        is_replaced
    }

    /// Counts another message on `subject`. Returns whether it is within the per-subject limit.
    fn try_count_for_subject(&mut self, subject: &[u8]) -> bool {
        let Some(max) = self.max_per_subject else {
            return true;
        };
        match self.subject_counts.get_mut(subject) {
            Some(count) if *count >= max => return false,
            Some(count) => *count += 1,
            None => drop(self.subject_counts.insert(subject.into(), 1)),
        }
        true
    }

    pub fn is_alive(&self, sequence: Sequence) -> bool {
        sequence >= self.first && !self.removed.contains(sequence)
    }
}
