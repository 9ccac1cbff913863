//! How the archive (the continuous copy in an object store) reads a stream. It does so through a
//! tap, which tracks the changes to the stream's log. *Control path.*
//!
//! Invariant: at a cut (a point to which the archive can restore the stream), the log has the
//! progress of all consumers and sources, and no bulk change is half done.

use super::Stream;
use super::saved::{STREAM, config_state_name, is_config_state};
use trunkline_log::tap::{TapChunk, TapError, TapRequest, TapState};
use trunkline_log::{Change, Storage};

impl Stream {
    pub fn tap_state(&self) -> TapState {
        let log = &self.core.log;
        if log.storage() != Storage::Memory {
            return log.tap_state();
        }
        match log.tap() {
            Some(tap) if tap.changed_states.iter().any(|name| is_config_state(name)) => {
                TapState::Changed(0)
            }
            Some(_) => TapState::Unchanged,
            None => log.tap_state(),
        }
    }

    /// Handles a request from the archive. `wall_ns` is the wall-clock time.
    ///
    /// # Errors
    /// Fails if the request cannot be answered now.
    pub fn handle_tap_request(
        &mut self,
        request: TapRequest,
        wall_ns: u64,
    ) -> Result<TapChunk, TapError> {
        if self.core.log.storage() == Storage::Memory {
            return self.handle_memory_tap_request(request, wall_ns);
        }
        let TapRequest::Follow { from, bytes } = request else {
            return self.core.log.handle_tap_request(request, wall_ns);
        };

        // A half-done change allows no cut, so only messages can be read.
        if self.has_change_in_progress() {
            let end = self.core.log.next_sequence();
            if from >= end {
                return Err(TapError::Wait);
            }
            let read = TapRequest::Read { from, end, bytes };
            return self.core.log.handle_tap_request(read, wall_ns);
        }

        self.save_pending_state();
        self.dispatcher().save_consumers();
        self.core.log.handle_tap_request(request, wall_ns)
    }

    /// Handles the request for a memory stream. Its log need not keep any states, so the stream
    /// serializes them itself.
    fn handle_memory_tap_request(
        &mut self,
        request: TapRequest,
        wall_ns: u64,
    ) -> Result<TapChunk, TapError> {
        let core = &mut self.core;
        let changed = match (request, core.log.tap_mut()) {
            (TapRequest::AllStates, Some(tap)) => {
                let names = core.consumers.names_after("").map(config_state_name);
                tap.changed_states = names.chain([STREAM.to_vec()]).map(Into::into).collect();
                return Ok(TapChunk::default());
            }
            (TapRequest::Follow { .. }, Some(tap)) => std::mem::take(&mut tap.changed_states),
            _ => return core.log.handle_tap_request(request, wall_ns),
        };

        let mut chunk = core.log.handle_tap_request(request, wall_ns)?;
        for name in changed.iter().filter(|name| is_config_state(name)) {
            match core.serialize_state(name) {
                Some(value) => Change::PutState(name, &value).write(&mut chunk.states),
                None => Change::RemoveState(name).write(&mut chunk.states),
            }
        }
        Ok(chunk)
    }
}
