//! All of a stream but its messages, as plain values that can move between two kinds of store. *In
//! a restore, and in commands that move a store.*

use crate::config::StreamConfig;
use crate::consumer_config::{ConsumerConfig, KeyRule};
use crate::json::Time;
use crate::progress::PortableProgress;
use std::collections::BTreeMap;
use trunkline_base::codec::{Put, Take};
use trunkline_log::Sequence;

#[derive(Clone, Debug)]
pub struct PortableStream {
    pub config: StreamConfig,
    pub created: Time,
    pub consumers: BTreeMap<String, PortableConsumer>,
    pub sources: SourcePositions,
    /// The states of its service, such as MQTT sessions, by their names.
    pub sessions: BTreeMap<Box<[u8]>, Vec<u8>>,
    /// The last sequence that was used, and its time.
    pub last: Sequence,
    pub last_time: u64,
}

#[derive(Clone, Debug)]
pub struct PortableConsumer {
    pub config: ConsumerConfig,
    pub created: Time,
    /// `None`: it has yet to find the start of its deliver policy.
    pub progress: Option<PortableProgress>,
}

/// For the key of each source, the last sequence of its origin that the stream has, and the
/// identity of that origin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourcePositions(pub BTreeMap<Vec<u8>, (Sequence, Vec<u8>)>);

impl PortableStream {
    /// A stream that has had no messages and no consumers.
    pub fn new(config: StreamConfig, created: Time) -> PortableStream {
        PortableStream {
            config,
            created,
            consumers: BTreeMap::new(),
            sources: SourcePositions::default(),
            sessions: BTreeMap::new(),
            last: 0,
            last_time: 0,
        }
    }

    /// The names of its consumers that keep each key in order.
    pub fn consumers_with_key_order(&self) -> impl Iterator<Item = &str> {
        let all = self.consumers.iter();
        all.filter_map(|(name, one)| KeyRule::of(&one.config).map(|_| name.as_str()))
    }

    /// Makes the progress of its consumers one that a server without order by key can have.
    pub fn forget_keys(&mut self) {
        for progress in self.consumers.values_mut().flat_map(|it| &mut it.progress) {
            *progress = progress.without_keys();
        }
    }

    /// To be called once `last` is known: see [`PortableProgress::fit`].
    pub fn fit_consumers(&mut self) {
        for consumer in self.consumers.values_mut() {
            if let Some(progress) = &mut consumer.progress {
                progress.fit(&consumer.config, self.last);
            }
        }
    }
}

impl SourcePositions {
    /// Takes in a run of keys, each with its position and identity. `None` if it is cut.
    pub fn add_run(&mut self, mut run: &[u8]) -> Option<()> {
        while !run.is_empty() {
            let key = run.string()?;
            let position = run.number()?;
            let identity = run.string()?;
            self.0.insert(key.to_vec(), (position, identity.to_vec()));
        }
        Some(())
    }

    pub fn to_run(&self) -> Vec<u8> {
        let mut run = Vec::new();
        for (key, (position, identity)) in &self.0 {
            run.string(key);
            run.number(*position);
            run.string(identity);
        }
        run
    }
}
