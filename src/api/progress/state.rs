//! A consumer's persistent state, and the log records that encode it. *Off the hot path.*
//!
//! A record is either a full state or a delta against the previous one. Deltas are small, because a
//! message that was delivered and acked between two records appears in neither. A record is a
//! series of varints (seven bits per byte, least significant first):
//!
//! ```text
//! version | next | delivered: consumer, stream | floor: consumer, stream | lasts_end
//! settled:     count | each range: first - previous last, last - first
//! given up:    count | each range: first - previous last, last - first
//! deliveries:  count | each: sequence*, consumer sequence*, deliveries, wait* (version 2+)
//! reset_from:  optional in version 2, always present in version 3
//! keys:        lasts_end | count | each: key, first_deferred, lingering (version 3)
//!
//! * zigzag-encoded difference from the previous delivery
//! ```
//!
//! "Given up" messages have reached `max_deliver`. With per-key ordering, a message is *deferred*
//! while it waits for an earlier message with the same key. Records come from files, so the reader
//! does not trust a count or length until it has read the data that it announces.

use super::ranges::SequenceSet;
use std::collections::BTreeMap;
use std::fmt;
use trunkline_base::codec::{Decode, Encode};
use trunkline_log::{LogState, Sequence};

/// A position in both the stream and the consumer's deliveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SequencePair {
    pub consumer_sequence: u64,
    pub stream_sequence: Sequence,
}

/// The persistent state of a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerState {
    pub positions: Positions,
    /// Delivered messages that are not yet acked.
    pub pending: BTreeMap<Sequence, Delivered>,
    /// Messages that reached `max_deliver`.
    pub given_up: SequenceSet,
    /// Only present for a consumer with per-key ordering.
    pub keys: Option<SavedKeys>,
}

/// The keys that have deferred messages or a lingering message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedKeys {
    /// Before this sequence, only the last message of each subject can be deferred.
    pub lasts_end: Sequence,
    /// In a delta, an all-zero entry removes its key.
    pub keys: BTreeMap<Box<[u8]>, SavedKey>,
}

/// The saved state of one key. Sequence 0 means no message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SavedKey {
    /// The key's messages from this sequence up to the cursor are deferred.
    pub first_deferred: Sequence,
    /// A message that the stream removed while a client was processing it.
    pub lingering: Sequence,
}

impl SavedKeys {
    /// Returns the lowest sequence that may be deferred.
    pub(super) fn first_deferred(&self) -> Option<Sequence> {
        let firsts = self.keys.values().map(|key| key.first_deferred);
        firsts.filter(|first| *first > 0).min()
    }
}

/// The positions that every record contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Positions {
    /// The cursor: the first sequence not yet examined.
    pub next: Sequence,
    pub delivered: SequencePair,
    /// The ack floor: no message up to here still needs an ack.
    pub floor: SequencePair,
    /// The end of the range in which only the last message of each subject is delivered.
    pub lasts_end: Sequence,
    /// Messages before this sequence were delivered before a reset. A record without keys stores it
    /// last, and only while it is greater than `next`.
    pub reset_from: Sequence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// The consumer sequence of the first delivery.
    pub consumer_sequence: u64,
    pub deliveries: u32,
    pub wait: SavedWait,
}

/// The saved redelivery timer of a pending message, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedWait {
    /// Version 1 records do not store timers.
    Unknown,
    /// The ack wait started at this time.
    Since(u64),
    /// The message is delayed until this time.
    Until(u64),
}

impl SavedWait {
    /// The lowest bit selects the variant, and the other bits hold the time.
    fn decode(number: u64) -> SavedWait {
        match number & 1 {
            0 => SavedWait::Since(number >> 1),
            _ => SavedWait::Until(number >> 1),
        }
    }

    fn encode(self) -> u64 {
        match self {
            SavedWait::Unknown => 0,
            SavedWait::Since(millis) => millis << 1,
            SavedWait::Until(millis) => millis << 1 | 1,
        }
    }
}

/// The changes since the previous record, other than [`Positions`] and new deliveries.
#[derive(Debug, Default)]
pub struct Changes {
    /// Messages that are no longer pending or given up.
    pub settled: SequenceSet,
    pub given_up: SequenceSet,
    pub keys: Option<SavedKeys>,
}

/// The error for a record that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedRecord;

impl fmt::Display for MalformedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the record of a consumer cannot be read")
    }
}

impl std::error::Error for MalformedRecord {}

/// The record version of ordinary consumers. Version 1 lacks the timers.
const VERSION: u64 = 2;
/// The record version of consumers with per-key ordering. Earlier releases cannot read it, and take
/// such a consumer offline. That is intended: they would otherwise treat its deferred messages as
/// acknowledged.
const VERSION_WITH_KEYS: u64 = 3;

impl ConsumerState {
    /// Decodes a full state.
    ///
    /// # Errors
    /// Fails if the record is malformed.
    pub fn read(record: &[u8]) -> Result<ConsumerState, MalformedRecord> {
        let mut state = ConsumerState::default();
        state.apply_delta(record)?;
        Ok(state)
    }

    /// Returns the number of messages left to deliver. Returns `None` if an ack is pending, or if
    /// the number cannot be derived from `log` without reading messages.
    pub fn remaining_in(&self, log: &LogState, has_filter: bool) -> Option<u64> {
        let next = self.positions.next.max(log.first);
        let sequences = (log.last + 1).saturating_sub(next);
        let will_deliver_all =
            !has_filter && log.deleted() == 0 && self.positions.lasts_end <= next;
        let is_settled =
            self.pending.is_empty() && self.keys.iter().all(|order| order.keys.is_empty());
        (is_settled && (sequences == 0 || will_deliver_all)).then_some(sequences)
    }

    /// Whether this is the state of a consumer with per-key ordering.
    pub fn has_keys(&self) -> bool {
        self.keys.is_some()
    }

    /// Whether all messages that were delivered in `earlier` are now below the ack floor. Always
    /// `false` with per-key ordering, because `earlier` may also have had deferred messages.
    pub fn has_settled(&self, earlier: &ConsumerState) -> bool {
        self.keys.is_none()
            && self.positions.floor.stream_sequence >= earlier.positions.delivered.stream_sequence
    }

    /// Returns whether `record` shows new deliveries, and whether it shows new acks, compared with
    /// `previous`.
    pub fn activity_in(record: &[u8], previous: Option<&[u8]>) -> [bool; 2] {
        let read_counters = |record: &[u8]| -> Result<[u64; 3], MalformedRecord> {
            let mut record = Reader(record);
            let _version = record.number()?;
            let _next = record.number()?;
            let delivered = record.sequence_pair()?;
            let floor = record.sequence_pair()?;
            let _lasts_end = record.number()?;
            let settled = record.number()?;
            Ok([
                delivered.consumer_sequence,
                floor.consumer_sequence,
                settled,
            ])
        };

        let [delivered, floor, settled] = read_counters(record).unwrap_or_default();
        let previous = previous
            .and_then(|record| read_counters(record).ok())
            .unwrap_or_default();
        [delivered > previous[0], floor > previous[1] || settled > 0]
    }

    /// Applies a delta.
    ///
    /// # Errors
    /// Fails if the record is malformed. The state must then be discarded.
    pub fn apply_delta(&mut self, record: &[u8]) -> Result<(), MalformedRecord> {
        let mut record = Reader(record);
        let version = record.number()?;
        if !(1..=VERSION_WITH_KEYS).contains(&version) {
            return Err(MalformedRecord);
        }

        self.positions = Positions {
            next: record.number()?,
            delivered: record.sequence_pair()?,
            floor: record.sequence_pair()?,
            lasts_end: record.number()?,
            reset_from: 0,
        };

        // Drop the deliveries up to the ack floor, and those that were settled.
        let floor = self.positions.floor.stream_sequence;
        self.pending = self.pending.split_off(&floor.saturating_add(1));
        for (first, last) in record.ranges()? {
            let settled = self.pending.range(first..=last);
            for sequence in settled.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
                self.pending.remove(&sequence);
            }
            self.given_up.remove_range(first, last);
        }
        for (first, last) in record.ranges()? {
            self.given_up.insert_range(first, last);
        }

        // Each delivery is encoded as its difference from the previous one.
        let mut sequence = 0;
        let mut consumer_sequence = 0;
        let mut time = 0;
        for _ in 0..record.number()? {
            sequence = record.difference(sequence)?;
            consumer_sequence = record.difference(consumer_sequence)?;
            let deliveries = u32::try_from(record.number()?).map_err(|_| MalformedRecord)?;
            let mut wait = SavedWait::Unknown;
            if version > 1 {
                time = record.difference(time)?;
                wait = SavedWait::decode(time);
            }
            let delivered = Delivered {
                consumer_sequence,
                deliveries,
                wait,
            };
            self.pending.insert(sequence, delivered);
        }

        if version > 1 && !record.0.is_empty() {
            self.positions.reset_from = record.number()?;
        }
        if version == VERSION_WITH_KEYS {
            record.keys(self.keys.get_or_insert_default())?;
        }

        if record.0.is_empty() {
            Ok(())
        } else {
            Err(MalformedRecord)
        }
    }
}

/// Encodes a record. `for_each_delivery` must yield the `deliveries` messages that were newly
/// delivered.
pub fn write(
    positions: &Positions,
    changes: &Changes,
    deliveries: usize,
    for_each_delivery: impl FnOnce(&mut dyn FnMut(Sequence, Delivered)),
) -> Vec<u8> {
    let mut record = Writer(Vec::with_capacity(24 + 5 * deliveries));
    record.number(match changes.keys {
        Some(_) => VERSION_WITH_KEYS,
        None => VERSION,
    });

    record.number(positions.next);
    record.sequence_pair(positions.delivered);
    record.sequence_pair(positions.floor);
    record.number(positions.lasts_end);
    record.ranges(&changes.settled);
    record.ranges(&changes.given_up);

    record.number(deliveries as u64);
    let mut previous_sequence = 0;
    let mut previous_consumer_sequence = 0;
    let mut previous_time = 0;
    for_each_delivery(&mut |sequence, delivered| {
        record.difference(previous_sequence, sequence);
        record.difference(previous_consumer_sequence, delivered.consumer_sequence);
        record.number(delivered.deliveries.into());
        let time = delivered.wait.encode();
        record.difference(previous_time, time);

        previous_sequence = sequence;
        previous_consumer_sequence = delivered.consumer_sequence;
        previous_time = time;
    });

    if positions.reset_from > positions.next || changes.keys.is_some() {
        record.number(positions.reset_from);
    }
    if let Some(keys) = &changes.keys {
        record.keys(keys);
    }
    record.0
}

struct Writer(Vec<u8>);

impl Writer {
    fn number(&mut self, number: u64) {
        self.0.put_varint(number);
    }

    /// Writes the zigzag-encoded difference `to - from`.
    fn difference(&mut self, from: u64, to: u64) {
        let delta = to.wrapping_sub(from).cast_signed();
        self.number(((delta << 1) ^ (delta >> 63)).cast_unsigned());
    }

    fn sequence_pair(&mut self, progress: SequencePair) {
        self.number(progress.consumer_sequence);
        self.number(progress.stream_sequence);
    }

    fn keys(&mut self, keys: &SavedKeys) {
        self.number(keys.lasts_end);
        self.number(keys.keys.len() as u64);
        for (name, key) in &keys.keys {
            self.0.put_string(name);
            self.number(key.first_deferred);
            self.number(key.lingering);
        }
    }

    fn ranges(&mut self, set: &SequenceSet) {
        let ranges = set.ranges();
        self.number(ranges.len() as u64);
        let mut previous = 0;
        for (first, last) in ranges {
            self.number(first - previous);
            self.number(last - first);
            previous = last;
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn number(&mut self) -> Result<u64, MalformedRecord> {
        self.0.take_varint_exact().ok_or(MalformedRecord)
    }

    fn difference(&mut self, from: u64) -> Result<u64, MalformedRecord> {
        let delta = self.number()?;
        let delta = (delta >> 1) ^ (delta & 1).wrapping_neg();
        Ok(from.wrapping_add(delta))
    }

    fn sequence_pair(&mut self) -> Result<SequencePair, MalformedRecord> {
        Ok(SequencePair {
            consumer_sequence: self.number()?,
            stream_sequence: self.number()?,
        })
    }

    fn keys(&mut self, keys: &mut SavedKeys) -> Result<(), MalformedRecord> {
        keys.lasts_end = self.number()?;
        for _ in 0..self.number()? {
            let name = self.0.take_string().ok_or(MalformedRecord)?;
            let key = SavedKey {
                first_deferred: self.number()?,
                lingering: self.number()?,
            };
            if key == SavedKey::default() {
                keys.keys.remove(name)
            } else {
                keys.keys.insert(name.into(), key)
            };
        }
        Ok(())
    }

    fn ranges(&mut self) -> Result<Vec<(Sequence, Sequence)>, MalformedRecord> {
        let mut ranges = Vec::new();
        let mut previous: Sequence = 0;
        for _ in 0..self.number()? {
            let first = previous
                .checked_add(self.number()?)
                .ok_or(MalformedRecord)?;
            let last = first.checked_add(self.number()?).ok_or(MalformedRecord)?;
            if last == Sequence::MAX {
                return Err(MalformedRecord);
            }
            ranges.push((first, last));
            previous = last;
        }
        Ok(ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn set(sequences: &[Sequence]) -> SequenceSet {
        let mut set = SequenceSet::default();
        sequences.iter().for_each(|sequence| set.insert(*sequence));
        set
    }

    fn record(
        positions: Positions,
        changes: &Changes,
        pending: &[(Sequence, u64, u32)],
    ) -> Vec<u8> {
        write(&positions, changes, pending.len(), |for_each_delivery| {
            for (sequence, consumer_sequence, deliveries) in pending {
                let consumer_sequence = *consumer_sequence;
                let deliveries = *deliveries;
                for_each_delivery(
                    *sequence,
                    Delivered {
                        consumer_sequence,
                        deliveries,
                        wait: SavedWait::Until(1_800_000_000_000 - sequence),
                    },
                );
            }
        })
    }

    fn positions(floor: Sequence) -> Positions {
        let progress = |stream_sequence| SequencePair {
            consumer_sequence: stream_sequence + 100,
            stream_sequence,
        };
        Positions {
            next: u64::MAX,
            delivered: progress(9),
            floor: progress(floor),
            lasts_end: 7,
            reset_from: 0,
        }
    }

    #[test]
    fn changes_follow_a_whole_state() {
        let whole = Changes {
            given_up: set(&[1, 2]),
            ..Changes::default()
        };
        let pending = [(3, 3, 1), (5, 4, 2), (6, 5, 1), (9, 6, 1)];
        let mut state =
            ConsumerState::read(&record(positions(2), &whole, &pending)).expect("our own");
        assert_eq!((state.positions, state.pending.len()), (positions(2), 4));
        let change = Changes {
            settled: set(&[1, 6]),
            given_up: set(&[5]),
            keys: None,
        };
        let change = record(positions(3), &change, &[(9, 6, 2)]);
        state.apply_delta(&change).expect("our own");
        assert_eq!(state.given_up, set(&[2, 5]));
        let left = state
            .pending
            .iter()
            .map(|(sequence, delivered)| (*sequence, delivered.deliveries));
        assert_eq!(left.collect::<Vec<_>>(), [(5, 2), (9, 2)]);
        assert_eq!(state.pending[&9].wait, SavedWait::Until(1_799_999_999_991));
    }

    #[test]
    fn a_record_of_version_1_has_no_waits() {
        let record = [1, 4, 3, 3, 2, 2, 0, 0, 0, 1, 6, 6, 1];
        let state = ConsumerState::read(&record).expect("a record");
        let delivered = Delivered {
            consumer_sequence: 3,
            deliveries: 1,
            wait: SavedWait::Unknown,
        };
        assert_eq!(state.pending, BTreeMap::from([(3, delivered)]));
    }

    proptest! {
        /// Tries arbitrary bytes, and valid records with one corrupt byte.
        #[test]
        fn wrong_records_are_rejected_or_read(bytes: Vec<u8>, at: prop::sample::Index, wrong: u8, has_keys: bool) {
            let _ = ConsumerState::read(&bytes);
            let key = SavedKey { first_deferred: 8, lingering: 4 };
            let keys = SavedKeys { lasts_end: 2, keys: BTreeMap::from([(b"7"[..].into(), key)]) };
            let keys = has_keys.then_some(keys);
            let changes = Changes { settled: set(&[1, 6]), given_up: set(&[5]), keys };
            let mut record = record(positions(3), &changes, &[(9, 6, 2), (7, 8, 1)]);
            let at = at.index(record.len());
            prop_assert_eq!(ConsumerState::read(&record[..at]), Err(MalformedRecord));
            record[at] = wrong;
            let _ = ConsumerState::read(&record);
        }
    }
}
