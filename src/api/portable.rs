//! Everything about a stream except its messages, as plain values that can move between two kinds
//! of store. *Used by restores, and by commands that move a store.*

use crate::config::StreamConfig;
use crate::consumer_config::{ConsumerConfig, KeyRule};
use crate::json::Time;
use crate::progress::PortableProgress;
use std::collections::BTreeMap;
use trunkline_base::codec::{Decode, Encode};
use trunkline_log::Sequence;

#[derive(Clone, Debug)]
pub struct PortableStream {
    pub config: StreamConfig,
    pub created: Time,
    pub consumers: BTreeMap<String, PortableConsumer>,
    pub sources: SourcePositions,
    /// The saved states of the service that runs on this stream, such as MQTT sessions, keyed by
    /// name.
    pub service_states: BTreeMap<Box<[u8]>, Vec<u8>>,
    /// The last assigned sequence, and its timestamp.
    pub last: Sequence,
    pub last_time: u64,
}

#[derive(Clone, Debug)]
pub struct PortableConsumer {
    pub config: ConsumerConfig,
    pub created: Time,
    /// `None` if the consumer has not yet resolved the start position of its deliver policy.
    pub progress: Option<PortableProgress>,
}

/// Maps each source's key to the last sequence that was copied from the source's origin (the
/// upstream stream), and to the identity of that origin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourcePositions(pub BTreeMap<Vec<u8>, (Sequence, Vec<u8>)>);

impl PortableStream {
    /// Creates a stream that has never had messages or consumers.
    pub fn new(config: StreamConfig, created: Time) -> PortableStream {
        PortableStream {
            config,
            created,
            consumers: BTreeMap::new(),
            sources: SourcePositions::default(),
            service_states: BTreeMap::new(),
            last: 0,
            last_time: 0,
        }
    }

    /// Returns the names of the consumers with per-key ordering.
    pub fn consumers_with_key_order(&self) -> impl Iterator<Item = &str> {
        let consumers = self.consumers.iter();
        consumers.filter_map(|(name, consumer)| {
            KeyRule::from_config(&consumer.config).map(|_| name.as_str())
        })
    }

    /// Converts the progress of all consumers for a server that does not support per-key ordering.
    pub fn strip_keys(&mut self) {
        for consumer in self.consumers.values_mut() {
            if let Some(progress) = &mut consumer.progress {
                *progress = progress.without_keys();
            }
        }
    }

    /// Applies [`PortableProgress::clamp_to_stream`] to all consumers. Call this once `last` is
    /// known.
    pub fn clamp_consumers(&mut self) {
        for consumer in self.consumers.values_mut() {
            if let Some(progress) = &mut consumer.progress {
                progress.clamp_to_stream(&consumer.config, self.last);
            }
        }
    }
}

impl SourcePositions {
    /// Decodes and adds a series of (key, position, identity) records. Returns `None` if `encoded`
    /// is truncated.
    pub fn add_encoded(&mut self, mut encoded: &[u8]) -> Option<()> {
        while !encoded.is_empty() {
            let key = encoded.take_string()?;
            let position = encoded.take_varint()?;
            let identity = encoded.take_string()?;
            self.0.insert(key.to_vec(), (position, identity.to_vec()));
        }
        Some(())
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        for (key, (position, identity)) in &self.0 {
            encoded.put_string(key);
            encoded.put_varint(*position);
            encoded.put_string(identity);
        }
        encoded
    }
}
