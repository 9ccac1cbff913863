//! The entries of a backup that precede its messages: the stream state and the consumers.

use super::{Entry, Writer};
use crate::consumer_config::ConsumerConfig;
use crate::json;
use crate::portable::PortableStream;
use crate::progress::BackupProgress;
use crate::requests::{BackupDescription, StreamState};
use serde::{Deserialize, Serialize};
use trunkline_log::LogState;

pub const STATE_ENTRY: &[u8] = b"state.json";
pub const CONSUMER_ENTRY: &str = "consumers/";

/// The backup entry of a consumer.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupConsumer {
    pub config: ConsumerConfig,
    pub state: BackupProgress,
}

impl PortableStream {
    /// Starts the backup of a stream that is not running. Returns the body of a restore request,
    /// and a writer to which the caller only has to add the messages described by `state`.
    /// `now_seconds` is the wall-clock time.
    pub fn start_backup(&self, state: &LogState, now_seconds: u64) -> (Vec<u8>, Writer) {
        let mut writer = Writer::default();
        let state = StreamState::new(state, self.consumers.len());
        let mut add = |name: &[u8], payload: &[u8]| {
            writer.add(&Entry {
                name,
                time: self.created.nanos(),
                payload,
                ..Entry::default()
            });
        };

        add(STATE_ENTRY, &json::write(&state));

        for (name, consumer) in &self.consumers {
            let config = ConsumerConfig {
                name: name.clone(),
                ..consumer.config.clone()
            };
            let saved_progress = consumer
                .progress
                .as_ref()
                .map(|progress| progress.to_state(&config, now_seconds));
            let state = saved_progress.map(|record| {
                BackupProgress::from_record(&record, &config)
                    .expect("a progress record that was just serialized can be parsed")
            });

            let consumer = BackupConsumer {
                config,
                state: state.unwrap_or_default(),
            };
            add(
                format!("{CONSUMER_ENTRY}{name}").as_bytes(),
                &json::write(&consumer),
            );
        }

        let request = BackupDescription {
            config: Some(self.config.clone()),
            state: Some(state),
        };
        (json::write(&request), writer)
    }
}
