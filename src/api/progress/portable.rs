//! The part of a consumer's progress that nats-server also has, so that it can move between the two
//! servers. *Used by commands that move a store.*

use super::state::{
    self, Changes, ConsumerState, Delivered, Positions, SavedKeys, SavedWait, SequencePair,
};
use crate::consumer_config::{ConsumerConfig, KeyRule};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_log::Sequence;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortableProgress {
    pub delivered: SequencePair,
    pub floor: SequencePair,
    pub pending: BTreeMap<Sequence, PortablePending>,
    /// Messages that reached `max_deliver`.
    pub given_up: BTreeSet<Sequence>,
    /// The state of per-key ordering. nats-server has no equivalent: see
    /// [`PortableProgress::without_keys`].
    pub keys: SavedKeys,
}

/// A delivered message that is not yet acked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortablePending {
    /// The consumer sequence of the first delivery.
    pub consumer_sequence: u64,
    pub deliveries: u32,
    /// When the ack wait started, in seconds since the Unix epoch. For a delayed message, this is
    /// one ack wait before the delay ends.
    pub since_seconds: u64,
}

/// Later times are clamped to this value, so that they can be expressed in nanoseconds.
const SECONDS_MAX: u64 = i64::MAX.cast_unsigned() / 1_000_000_000;

impl PortableProgress {
    pub fn from_state(state: &ConsumerState, config: &ConsumerConfig) -> PortableProgress {
        let to_portable = |delivered: &Delivered| PortablePending {
            consumer_sequence: delivered.consumer_sequence,
            deliveries: delivered.deliveries,
            since_seconds: match delivered.wait {
                SavedWait::Unknown => 0,
                SavedWait::Since(millis) => millis / 1000,
                SavedWait::Until(millis) => millis.saturating_sub(ack_wait_millis(config)) / 1000,
            },
        };
        let pending = state.pending.iter();
        let given_up = state.given_up.ranges();
        PortableProgress {
            delivered: state.positions.delivered,
            floor: state.positions.floor,
            pending: pending
                .map(|(sequence, delivered)| (*sequence, to_portable(delivered)))
                .collect(),
            given_up: given_up.flat_map(|(first, last)| first..=last).collect(),
            keys: state.keys.clone().unwrap_or_default(),
        }
    }

    /// Converts the progress for a server that does not support deferred messages (those that wait
    /// for an earlier message with the same key). That server resumes at the first deferred
    /// message, so it skips nothing, but redelivers the later messages.
    #[must_use]
    pub fn without_keys(&self) -> PortableProgress {
        let mut progress = self.clone();
        if let Some(first_deferred) = std::mem::take(&mut progress.keys).first_deferred() {
            for position in [&mut progress.delivered, &mut progress.floor] {
                position.stream_sequence = position.stream_sequence.min(first_deferred - 1);
            }
            progress.pending.split_off(&first_deferred);
            progress.given_up.split_off(&first_deferred);
        }
        progress
    }

    /// Makes the progress consistent with itself and with a stream that ends at `last`. A consumer
    /// that is ahead of its stream, as after a power cut, would miss the next messages.
    pub fn clamp_to_stream(&mut self, config: &ConsumerConfig, last: Sequence) {
        let delivered = &mut self.delivered;
        let floor = &mut self.floor;
        // A start sequence beyond the stream's end is a valid position.
        let end = last.max(config.opt_start_seq.saturating_sub(1));
        delivered.stream_sequence = delivered.stream_sequence.min(end);
        floor.stream_sequence = floor.stream_sequence.min(delivered.stream_sequence);
        let below_deferred = self.keys.first_deferred().map_or(end, |first| first - 1);
        floor.stream_sequence = floor.stream_sequence.min(below_deferred);
        floor.consumer_sequence = floor.consumer_sequence.min(delivered.consumer_sequence);
        let unacked_range = floor.stream_sequence + 1..=delivered.stream_sequence;
        self.pending.retain(|sequence, pending| {
            let first = pending.consumer_sequence.min(delivered.consumer_sequence);
            pending.consumer_sequence = first.max(1);
            pending.deliveries = pending.deliveries.max(1);
            pending.since_seconds = pending.since_seconds.min(SECONDS_MAX);
            unacked_range.contains(sequence)
        });
        let delivered_range = 1..=delivered.stream_sequence;
        self.given_up
            .retain(|sequence| delivered_range.contains(sequence));
    }

    /// Encodes the progress as a full state record. It must already have passed through
    /// `clamp_to_stream`. `now_seconds` is the wall-clock time.
    pub fn to_state(&self, config: &ConsumerConfig, now_seconds: u64) -> Vec<u8> {
        let positions = Positions {
            next: self.delivered.stream_sequence + 1,
            delivered: self.delivered,
            floor: self.floor,
            ..Positions::default()
        };

        let mut full_state = Changes {
            keys: KeyRule::from_config(config).map(|_| self.keys.clone()),
            ..Changes::default()
        };
        for sequence in &self.given_up {
            full_state.given_up.insert(*sequence);
        }

        state::write(&positions, &full_state, self.pending.len(), |emit| {
            for (sequence, pending) in &self.pending {
                let since = pending.since_seconds * 1000;
                let delivered = Delivered {
                    consumer_sequence: pending.consumer_sequence,
                    deliveries: pending.deliveries,
                    wait: if pending.since_seconds > now_seconds {
                        SavedWait::Until(since + ack_wait_millis(config))
                    } else {
                        SavedWait::Since(since)
                    },
                };
                emit(*sequence, delivered);
            }
        })
    }
}

fn ack_wait_millis(config: &ConsumerConfig) -> u64 {
    u64::try_from(config.ack_wait.0 / 1_000_000).unwrap_or(0)
}
