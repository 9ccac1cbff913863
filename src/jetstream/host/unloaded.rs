//! The state of a stream whose files have not been read, taken from its checkpoint. List responses
//! and the monitor use this state to describe the stream. *Control path.*

use crate::api::{ConsumerInfo, Server, StreamState};
use crate::catalog::Entry;
use crate::consumer::{BATCH_INTERVAL_MAX, Moment, Stall};
use crate::stream::{Stream, UnloadedStream, listed_consumer_names};
use std::cell::Cell;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_log::tap::{Archived, TapChunk};
use trunkline_log::{Checkpoint, CheckpointMatch, Log, LogOpener, StreamDirectory};

#[derive(Debug)]
pub(super) struct Unloaded {
    checkpoint: Checkpoint,
    consumer_count: usize,
    /// Set if the stream loads at startup, to how well its checkpoint matches its files.
    loads_at_startup: Option<CheckpointMatch>,
    /// How much of the stream is in the archive, once the archive has reported that.
    pub(super) archived: Cell<Option<Archived>>,
}

impl Unloaded {
    /// The names of the stream's consumers, without those of mirrors and sources.
    pub(super) fn consumer_names(&self) -> Vec<String> {
        let states = self.checkpoint.states();
        listed_consumer_names(&states).map(str::to_owned).collect()
    }

    pub(super) fn new(checkpoint: Checkpoint, summary: UnloadedStream) -> (Unloaded, Entry) {
        let unloaded = Unloaded {
            checkpoint,
            consumer_count: summary.consumers,
            loads_at_startup: summary.loads_at_startup,
            archived: Cell::default(),
        };
        let entry = Entry {
            config: summary.config,
            created: summary.created,
        };
        (unloaded, entry)
    }

    /// Whether the stream loads before any client asks for it. If so, its checkpoint may be stale.
    pub(super) fn loads_at_startup(&self) -> bool {
        self.loads_at_startup.is_some()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.checkpoint.state.bytes
    }

    pub(super) fn consumers(&self) -> usize {
        self.consumer_count
    }

    pub(super) fn state(&self) -> StreamState {
        StreamState::new(&self.checkpoint.state, self.consumer_count)
    }

    pub(super) fn peek(&self) -> TapChunk {
        TapChunk::from_checkpoint(&self.checkpoint)
    }

    /// Starts reading the stream's files.
    pub(super) fn start_opening(&self, directory: Arc<StreamDirectory>, seed: u64) -> LogOpener {
        let checkpoint_match = self.loads_at_startup.unwrap_or(CheckpointMatch::Exact);
        LogOpener::new(directory, self.checkpoint.files.clone(), 1, seed)
            .with_checkpoint_match(checkpoint_match)
    }

    /// Up to `max` consumers in name order, starting after `after`.
    pub(super) fn consumers_after(
        &self,
        after: &str,
        max: usize,
        server: &Arc<Server>,
        time: Moment,
    ) -> Vec<ConsumerInfo> {
        let state = &self.checkpoint.state;
        let states = self.checkpoint.states();

        // Build a temporary stream without messages. Its hash seed need not be secret, because no
        // client-chosen key enters its hash tables.
        let seed = 0;
        let log = Log::in_memory(state.last + 1, seed);
        let Some(stream) = Stream::restore(Arc::clone(server), log, &states, seed, time) else {
            return Vec::new();
        };

        let names = stream.consumers().names_after(after).take(max);
        let infos = names.filter_map(|name| {
            let mut info = stream.consumer_info_at(name, time)?;
            info.num_pending = UnloadedStream::remaining_for(name, state, &states)?;
            // A pull request would have loaded the stream, so no client has pulled since the server
            // started. Shortly after startup, a batch worker may simply not have returned yet.
            let may_be_between_batches = !info.config.is_push()
                && info.delivered.consumer_seq > 0
                && time.now.since(MonoTime::ZERO) < BATCH_INTERVAL_MAX;
            let is_stalled = info.num_pending > 0 && !may_be_between_batches;
            info.stall = is_stalled.then_some(Stall::NoClient);
            Some(info)
        });
        infos.collect()
    }
}
