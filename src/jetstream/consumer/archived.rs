//! The progress of a consumer as nats-server has it in archives. *Control path.*

use super::config::ConsumerConfig;
use super::state::{ConsumerState, Delivered, Marks, NotedWait, Progress};
use crate::json::is_default;
use crate::store::Sequence;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortableState {
    pub delivered: Sequences,
    pub ack_floor: Sequences,
    #[serde(skip_serializing_if = "is_default")]
    pub pending: BTreeMap<Sequence, PortableDelivery>,
    /// Deliveries but the first. A message that is here and not pending was given up.
    #[serde(skip_serializing_if = "is_default")]
    pub redelivered: BTreeMap<Sequence, u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sequences {
    pub consumer_seq: u64,
    pub stream_seq: Sequence,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PortableDelivery {
    /// The consumer's, of the first delivery.
    pub sequence: u64,
    /// When the wait for its ack has begun, in nanoseconds since the Unix epoch.
    pub timestamp: i64,
}

const NANOS_A_MILLI: u64 = 1_000_000;

impl PortableState {
    pub fn of(state: &ConsumerState, config: &ConsumerConfig) -> PortableState {
        let sequences = |it: Progress| Sequences {
            consumer_seq: it.consumer_sequence,
            stream_seq: it.stream_sequence,
        };
        let mut own = PortableState {
            delivered: sequences(state.marks.delivered),
            ack_floor: sequences(state.marks.floor),
            ..PortableState::default()
        };
        let nanos =
            |millis: u64| i64::try_from(millis.saturating_mul(NANOS_A_MILLI)).unwrap_or(i64::MAX);
        for (sequence, delivered) in &state.pending {
            let timestamp = match delivered.wait {
                NotedWait::Unknown => 0,
                NotedWait::Since(millis) => nanos(millis),
                NotedWait::Until(millis) => nanos(millis).saturating_sub(config.ack_wait.0),
            };
            own.pending.insert(
                *sequence,
                PortableDelivery {
                    sequence: delivered.consumer_sequence,
                    timestamp,
                },
            );
            if delivered.deliveries > 1 {
                own.redelivered
                    .insert(*sequence, u64::from(delivered.deliveries) - 1);
            }
        }
        let given_up = state
            .given_up
            .ranges()
            .flat_map(|(first, last)| first..=last);
        own.redelivered
            .extend(given_up.map(|sequence| (sequence, config.max_deliver.unsigned_abs())));
        own
    }

    /// The state in a stream that ends at `last`. `None` if the consumer has not begun.
    pub fn within(&self, last: Sequence, config: &ConsumerConfig) -> Option<ConsumerState> {
        if self.delivered == Sequences::default() {
            return None;
        }
        let below = |it: Sequences, most: Progress| Progress {
            consumer_sequence: it.consumer_seq.min(most.consumer_sequence),
            stream_sequence: it.stream_seq.min(most.stream_sequence),
        };
        let most = Progress {
            consumer_sequence: u64::MAX >> 1,
            stream_sequence: last,
        };
        let delivered = below(self.delivered, most);
        let floor = below(self.ack_floor, delivered);
        let mut state = ConsumerState {
            marks: Marks {
                next: delivered.stream_sequence + 1,
                delivered,
                floor,
                ..Marks::default()
            },
            ..ConsumerState::default()
        };
        let open = floor.stream_sequence + 1..=delivered.stream_sequence;
        for (sequence, pending) in self.pending.iter().filter(|(it, _)| open.contains(it)) {
            let again = self.redelivered.get(sequence).copied().unwrap_or(0);
            let delivery = Delivered {
                consumer_sequence: pending
                    .sequence
                    .clamp(1, delivered.consumer_sequence.max(1)),
                deliveries: u32::from(u16::try_from(again).unwrap_or(u16::MAX)) + 1,
                wait: NotedWait::Since(
                    u64::try_from(pending.timestamp).unwrap_or(0) / NANOS_A_MILLI,
                ),
            };
            state.pending.insert(*sequence, delivery);
        }
        let given_up = self
            .redelivered
            .keys()
            .filter(|it| config.max_deliver > 0 && !self.pending.contains_key(it));
        for sequence in given_up.filter(|it| (1..=delivered.stream_sequence).contains(it)) {
            state.given_up.insert(*sequence);
        }
        Some(state)
    }
}
