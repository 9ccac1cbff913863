//! Begins the snapshot of a stream that does not run. *In commands.*

use super::{ArchivedConsumer, CONSUMER_ENTRY, STATE_ENTRY};
use crate::api::{SnapshotShown, StreamState};
use crate::consumer::ArchivedProgress;
use crate::consumer::config::ConsumerConfig;
use crate::json;
use crate::portable::PortableStream;
use crate::snapshot::{Entry, Writer};
use trunkline_log::LogState;

impl PortableStream {
    /// Returns the body of a restore request, and a writer that lacks only the messages of `state`.
    /// `now_seconds` is the time of day.
    pub fn begin_snapshot(&self, state: &LogState, now_seconds: u64) -> (Vec<u8>, Writer) {
        let (mut writer, state) = (
            Writer::default(),
            StreamState::new(state, self.consumers.len()),
        );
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
            let record = consumer
                .progress
                .as_ref()
                .map(|it| it.to_state(&config, now_seconds));
            let state =
                record.map(|it| ArchivedProgress::of(&it, &config).expect("it was just written"));
            let consumer = ArchivedConsumer {
                config,
                state: state.unwrap_or_default(),
            };
            add(
                format!("{CONSUMER_ENTRY}{name}").as_bytes(),
                &json::write(&consumer),
            );
        }
        let request = SnapshotShown {
            config: Some(self.config.clone()),
            state: Some(state),
        };
        (json::write(&request), writer)
    }
}
