//! Interprets the entries of a backup that is being restored. Messages go to the log at once, and
//! everything else is held until the backup has ended.

use super::checks::{
    check_consumer, check_subject, consumer_error, insufficient_storage, out_of_order,
    restore_error,
};
use crate::api::BackupState;
use crate::backup::{BackupConsumer, CONSUMER_ENTRY, Entry, STATE_ENTRY};
use crate::consumer::BASE_BYTES;
use crate::errors::ApiError;
use crate::json::Time;
use crate::stream::admission::IdImport;
use crate::stream::consumer_api::Definitions;
use crate::stream::core::Core;
use crate::stream::follower::Follower;
use crate::stream::sourcing::{LearnedPositions, SavedPositions};
use crate::stream::timers::ended::EndedSchedules;
use crate::stream::{Quota, SliceStatus};
use std::collections::BTreeMap;
use trunkline_base::budget::cost;
use trunkline_log::{CLIENT_SEQUENCE_MAX, Change, NewMessage};

/// Everything read from the backup so far, other than messages.
#[derive(Debug, Default)]
pub(super) struct RestoredContent {
    pub(super) state: Option<BackupState>,
    consumers: BTreeMap<String, BackupConsumer>,
    consumers_bytes: usize,
    ended_schedules: EndedSchedules,
    removed_ids: IdImport,
    pub(super) positions: LearnedPositions,
    saved_positions: SavedPositions,
}

impl RestoredContent {
    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.consumers_bytes + self.ended_schedules.bytes()
    }

    /// Whether the next entry is the stream's state or a consumer, rather than a message.
    pub(super) fn awaits_files(&self) -> bool {
        self.state
            .is_none_or(|state| self.consumers.len() < state.consumer_count)
    }

    pub(super) fn handle_file(
        &mut self,
        stream: &mut Core,
        entry: &Entry<'_>,
        capacity: u64,
    ) -> Result<(), ApiError> {
        let steps = cost::STREAM_REQUEST + entry.payload.len() * cost::JSON_BYTE;
        stream.log.meter.count(steps);
        if self.state.is_some() {
            return self.handle_consumer(stream, entry);
        }
        if entry.name != STATE_ENTRY {
            return Err(restore_error("expected state.json first"));
        }

        let invalid = |error| restore_error(format_args!("error in state.json: {error}"));
        let state: BackupState = serde_json::from_slice(entry.payload).map_err(invalid)?;
        self.ended_schedules = serde_json::from_slice(entry.payload).map_err(invalid)?;
        self.saved_positions = serde_json::from_slice(entry.payload).map_err(invalid)?;
        self.saved_positions.retain_for(&stream.config);

        if state.last_seq >= CLIENT_SEQUENCE_MAX || state.first_seq > state.last_seq + 1 {
            return Err(restore_error(
                "invalid stream state: inconsistent message count or sequence range",
            ));
        }
        self.state = Some(state);
        if state.bytes > capacity {
            Err(insufficient_storage(stream))
        } else {
            Ok(())
        }
    }

    pub(super) fn handle_annex(
        &mut self,
        stream: &mut Core,
        annex: &[u8],
        quota: &Quota,
    ) -> Result<(), ApiError> {
        let Some(state) = self.state else {
            return Err(restore_error("expected state.json first"));
        };
        if !quota.has_index {
            return Err(insufficient_storage(stream));
        }

        self.removed_ids
            .add(&mut stream.log, annex, state.last_seq)
            .map_err(restore_error)
    }

    fn handle_consumer(&mut self, stream: &Core, entry: &Entry<'_>) -> Result<(), ApiError> {
        let entry_name = String::from_utf8_lossy(&entry.name[..entry.name.len().min(300)]);
        let Some(name) = entry_name.strip_prefix(CONSUMER_ENTRY) else {
            return Err(restore_error(format!(
                "expected consumer, found {entry_name:?}"
            )));
        };

        let consumer =
            serde_json::from_slice(entry.payload).map_err(|error| consumer_error(name, &error))?;
        self.add_consumer(stream, name, consumer, entry.payload.len())
    }

    /// Adds a consumer. `bytes` is its size in the backup.
    pub(super) fn add_consumer(
        &mut self,
        stream: &Core,
        name: &str,
        mut consumer: BackupConsumer,
        bytes: usize,
    ) -> Result<(), ApiError> {
        // The stream may now have fewer replicas than before.
        if consumer.config.num_replicas != stream.config.num_replicas {
            consumer.config.num_replicas = 0;
        }

        self.consumers_bytes += bytes;
        check_consumer(stream, name, &mut consumer.config, self.consumers_bytes)?;
        self.consumers_bytes += BASE_BYTES + consumer.config.memory_bytes();
        match self.consumers.insert(name.to_owned(), consumer) {
            Some(_) => Err(consumer_error(name, &"it is in the archive twice")),
            None => Ok(()),
        }
    }

    #[inline]
    pub(super) fn handle_message(
        &mut self,
        follower: &mut Follower<'_>,
        entry: &Entry<'_>,
    ) -> Result<(), ApiError> {
        let sequence = entry.sequence;
        let last = self
            .state
            .map_or(CLIENT_SEQUENCE_MAX, |state| state.last_seq);
        if !(follower.core.log.next_sequence()..=last).contains(&sequence) {
            return Err(out_of_order(sequence));
        }

        let time = u64::try_from(entry.time).unwrap_or(0);
        let message = NewMessage {
            subject: check_subject(entry.name, sequence)?,
            headers: entry.headers,
            payload: entry.payload,
            time: time.max(follower.core.log.last_time()),
        };
        follower.apply(&Change::Append(sequence, message));

        let log = &mut follower.core.log;
        self.ended_schedules.restore(log, sequence);
        let bytes = entry.headers.len() + entry.payload.len();
        let steps = cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP;
        log.meter.count(steps);
        if !follower.core.config.sources.is_empty() {
            self.positions.learn(entry.headers);
        }
        Ok(())
    }

    /// Skips to the backup's last sequence, because its last messages may have been deleted.
    pub(super) fn end_messages(&self, follower: &mut Follower<'_>) {
        let state = self
            .state
            .expect("the stream's state precedes its messages in a backup");
        let saved_time = u64::try_from(state.last_ts.nanos()).unwrap_or(0);
        let time = saved_time.max(follower.core.log.last_time());
        follower.apply(&Change::SkipTo(state.last_seq + 1, time));
    }

    /// Adds one slice of the consumers to the stream. After the last one, starts them all, and
    /// applies the saved source positions.
    pub(super) fn install(&mut self, stream: &mut Core) -> Result<SliceStatus, ApiError> {
        let slice_end = stream.log.slice_end();
        let seconds = stream.time.wall / 1_000_000_000;
        let created = Time::since_epoch(stream.time.wall);
        while let Some((_, BackupConsumer { config, state })) = self.consumers.pop_first() {
            let state = state.to_state(stream.state().last, &config, seconds);
            Definitions::new(stream, &mut None).add_restored(config, created, state.as_ref());
            if stream.log.meter.has_reached(slice_end) {
                return Ok(SliceStatus::More);
            }
        }

        for name in stream.consumer_names() {
            stream.consumers.start(&name);
        }
        stream.await_clients(None);

        let saved_positions = std::mem::take(&mut self.saved_positions);
        saved_positions.restore(&mut stream.log, &mut self.positions);
        Ok(SliceStatus::Idle)
    }
}
