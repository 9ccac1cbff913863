//! A consumer's progress in nats-server's backup format. *Control path.*

use super::portable::{PortablePending, PortableProgress};
use super::state::{ConsumerState, MalformedRecord, SequencePair};
use crate::consumer_config::{ConsumerConfig, KeyRule};
use crate::json::is_default;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trunkline_log::Sequence;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupProgress {
    pub delivered: Sequences,
    pub ack_floor: Sequences,
    #[serde(skip_serializing_if = "is_default")]
    pub pending: BTreeMap<Sequence, BackupDelivery>,
    /// Redelivery counts, excluding the first delivery. A message that is listed here but is not
    /// pending has reached `max_deliver`.
    #[serde(skip_serializing_if = "is_default")]
    pub redelivered: BTreeMap<Sequence, u64>,
    /// For a consumer with per-key ordering, its full state record in Base64. Servers without
    /// per-key ordering ignore it. The fields above make them resume at the first deferred message
    /// (one that waits for an earlier message with the same key).
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_state: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sequences {
    pub consumer_seq: u64,
    pub stream_seq: Sequence,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct BackupDelivery {
    /// The consumer sequence of the first delivery.
    pub sequence: u64,
    /// When the ack wait started, in nanoseconds since the Unix epoch.
    pub timestamp: i64,
}

const NANOS_PER_SECOND: u64 = 1_000_000_000;

impl BackupProgress {
    /// Converts a consumer's state record.
    ///
    /// # Errors
    /// Fails if `record` is not a valid full state.
    pub fn from_record(
        record: &[u8],
        config: &ConsumerConfig,
    ) -> Result<BackupProgress, MalformedRecord> {
        let state = ConsumerState::read(record)?;
        let without_keys = PortableProgress::from_state(&state, config).without_keys();
        let mut backup = BackupProgress::from_portable(&without_keys, config);
        if state.keys.is_some() {
            backup.trunkline_state = BASE64.encode(record);
        }
        Ok(backup)
    }

    pub fn from_portable(progress: &PortableProgress, config: &ConsumerConfig) -> BackupProgress {
        let to_sequences = |pair: SequencePair| Sequences {
            consumer_seq: pair.consumer_sequence,
            stream_seq: pair.stream_sequence,
        };
        let mut backup = BackupProgress {
            delivered: to_sequences(progress.delivered),
            ack_floor: to_sequences(progress.floor),
            ..BackupProgress::default()
        };

        for (sequence, pending) in &progress.pending {
            let nanos = pending.since_seconds.saturating_mul(NANOS_PER_SECOND);
            let delivery = BackupDelivery {
                sequence: pending.consumer_sequence,
                timestamp: i64::try_from(nanos).unwrap_or(i64::MAX),
            };
            backup.pending.insert(*sequence, delivery);
            if pending.deliveries > 1 {
                backup
                    .redelivered
                    .insert(*sequence, u64::from(pending.deliveries) - 1);
            }
        }

        let max_deliver = config.max_deliver.unsigned_abs();
        backup.redelivered.extend(
            progress
                .given_up
                .iter()
                .map(|sequence| (*sequence, max_deliver)),
        );
        backup
    }

    /// Converts to a consumer state that is consistent with a stream ending at `last`. Returns
    /// `None` if the consumer has not started. `now_seconds` is the wall-clock time.
    pub fn to_state(
        &self,
        last: Sequence,
        config: &ConsumerConfig,
        now_seconds: u64,
    ) -> Option<ConsumerState> {
        let mut progress = self
            .decode_full_state(config)
            .or_else(|| self.to_portable(config))?;
        progress.clamp_to_stream(config, last);
        ConsumerState::read(&progress.to_state(config, now_seconds)).ok()
    }

    /// Decodes `trunkline_state`, if it is present and the consumer still uses per-key ordering.
    fn decode_full_state(&self, config: &ConsumerConfig) -> Option<PortableProgress> {
        KeyRule::from_config(config)?;
        let record = BASE64.decode(self.trunkline_state.as_bytes()).ok()?;
        let mut progress =
            PortableProgress::from_state(&ConsumerState::read(&record).ok()?, config);
        let delivered = &mut progress.delivered.consumer_sequence;
        *delivered = (*delivered).min(u64::MAX >> 1);
        Some(progress).filter(|progress| progress.delivered != SequencePair::default())
    }

    fn to_portable(&self, config: &ConsumerConfig) -> Option<PortableProgress> {
        if self.delivered == Sequences::default() {
            return None;
        }

        let to_pair = |sequences: Sequences| SequencePair {
            consumer_sequence: sequences.consumer_seq.min(u64::MAX >> 1),
            stream_sequence: sequences.stream_seq.min(u64::MAX >> 1),
        };

        let pending = self.pending.iter().map(|(sequence, delivery)| {
            let redeliveries = self.redelivered.get(sequence).copied().unwrap_or(0);
            let pending = PortablePending {
                consumer_sequence: delivery.sequence,
                deliveries: u32::from(u16::try_from(redeliveries).unwrap_or(u16::MAX)) + 1,
                since_seconds: u64::try_from(delivery.timestamp).unwrap_or(0) / NANOS_PER_SECOND,
            };
            (*sequence, pending)
        });

        Some(PortableProgress {
            delivered: to_pair(self.delivered),
            floor: to_pair(self.ack_floor),
            pending: pending.collect(),
            given_up: self
                .redelivered
                .keys()
                .copied()
                .filter(|sequence| config.max_deliver > 0 && !self.pending.contains_key(sequence))
                .collect(),
            ..PortableProgress::default()
        })
    }
}
