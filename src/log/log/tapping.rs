//! Handles the requests with which the archive reads a log. The log's [`Tap`] tracks what has
//! changed since the last request. *Control path.*
//!
//! A memory log returns no messages, because the archive stores only its stream's definition.

use super::Log;
use crate::format::changes::Change;
use crate::format::checkpoint::{Checkpoint, SavedState};
use crate::format::ranges::add_range;
use crate::tap::{Cut, ERASED_STATE, Tap, TapChunk, TapError, TapRequest, TapState, is_tapped};
use crate::{Lookup, Sequence, Stored};
use trunkline_base::budget::cost;

impl Log {
    pub fn tap(&self) -> Option<&Tap> {
        self.tap.as_deref()
    }

    pub fn tap_mut(&mut self) -> Option<&mut Tap> {
        self.tap.as_deref_mut()
    }

    pub fn detach_tap(&mut self) {
        self.tap = None;
    }

    pub fn tap_state(&self) -> TapState {
        let Some(tap) = &self.tap else {
            return TapState::Detached;
        };
        let new_messages = self.messages.next - tap.first_unsent;
        if new_messages == 0 && tap.removed.is_empty() && tap.changed_states.is_empty() {
            return TapState::Unchanged;
        }

        // Estimate the new bytes from the average message size.
        let average_bytes = self.bytes() / self.len().max(1);
        TapState::Changed(new_messages.min(self.len()) * average_bytes)
    }

    /// Whether the reader is waiting for its cut (a consistent point in the log) to become durable.
    #[inline]
    pub fn has_pending_cut(&self) -> bool {
        self.tap
            .as_ref()
            .is_some_and(|tap| self.durable() < tap.cut_at)
    }

    /// Records an erasure for the archive. The record survives restarts and leader changes.
    pub fn record_erasure(&mut self, sequence: Sequence) {
        if self.files.is_none() {
            return;
        }
        if self.states().contains_key(ERASED_STATE) {
            self.change_state(ERASED_STATE, &sequence.to_le_bytes());
        } else {
            self.put_state(ERASED_STATE, &sequence.to_le_bytes());
        }
    }

    /// Handles a request from the tap's reader. `time` is the wall-clock time for a cut.
    ///
    /// # Errors
    /// Fails if the request cannot be served now. The tap then keeps its recorded changes.
    pub fn handle_tap_request(
        &mut self,
        request: TapRequest,
        time: u64,
    ) -> Result<TapChunk, TapError> {
        let mut tap = match request {
            TapRequest::Attach => Box::default(),
            _ => self.tap.take().ok_or(TapError::Detached)?,
        };
        let response = self.serve_tap_request(&mut tap, request, time);
        self.tap = Some(tap);
        response
    }

    #[inline]
    pub(super) fn tap_removal(&mut self, first: Sequence, last: Sequence) {
        if let Some(tap) = &mut self.tap
            && !tap.record_removal(first, last)
        {
            self.tap = None;
        }
    }

    #[inline]
    pub(super) fn tap_state_change(&mut self, name: &[u8]) {
        if self.tap.is_some() {
            let state_count = self.states().len();
            self.tap
                .take_if(|tap| !tap.record_state_change(name, state_count));
        }
    }

    fn serve_tap_request(
        &mut self,
        tap: &mut Tap,
        request: TapRequest,
        time: u64,
    ) -> Result<TapChunk, TapError> {
        let next = if self.files.is_some() {
            self.messages.next
        } else {
            1
        };

        let mut chunk = match request {
            TapRequest::Peek | TapRequest::Attach => return Ok(TapChunk::empty(next)),
            TapRequest::FindNewer(time) => {
                let found = self.find_time(time.saturating_add(1));
                return Ok(TapChunk::empty(found.ok_or(TapError::Wait)?.min(next)));
            }
            TapRequest::AllStates => {
                let names = self.states().keys().filter(|name| is_tapped(name));
                tap.changed_states = names.cloned().collect();
                return Ok(TapChunk::default());
            }
            TapRequest::Confirm => {
                let is_committed = self
                    .replication()
                    .is_none_or(|replication| replication.is_committed(tap.cut_at));
                if !is_committed || self.durable() < tap.cut_at {
                    return Err(TapError::Wait);
                }
                return Ok(TapChunk::default());
            }
            TapRequest::Stored { archived, erasures } => {
                tap.archived = archived;
                self.trim_erasures(erasures);
                return Ok(TapChunk::default());
            }
            TapRequest::Scan { from, end } => self.scan_for_tap(from, end.min(next)),
            TapRequest::Read { from, end, bytes } => {
                self.read_for_tap(tap, from, end.min(next), bytes)?
            }
            TapRequest::Follow { from, bytes } => {
                let mut chunk = self.read_for_tap(tap, from, next, bytes)?;

                // The states follow the last message, and the cut follows the last state.
                while chunk.next == next && chunk.cut.is_none() && chunk.states.len() < bytes {
                    match tap.changed_states.pop_first() {
                        Some(name) => {
                            encode_state(&name, self.states().get(&name), &mut chunk.states)
                        }
                        None => chunk.cut = Some(self.make_cut(tap, next, time)),
                    }
                }
                chunk
            }
        };

        tap.first_unsent = tap.first_unsent.max(chunk.next);
        chunk.removed = std::mem::take(&mut tap.removed);
        self.meter
            .count((chunk.messages.len() + chunk.states.len()) / cost::COPIED_BYTES_PER_STEP);
        Ok(chunk)
    }

    /// Lists the ranges of existing messages in `from..end`, without reading them.
    fn scan_for_tap(&self, mut from: Sequence, end: Sequence) -> TapChunk {
        let mut chunk = TapChunk::empty(from);
        let mut gaps = Vec::new();
        self.copy_gaps(&mut chunk.next, end, &mut gaps);
        chunk.next = chunk.next.min(end);

        // The messages lie between the gaps.
        let mut rest = &gaps[..];
        while let Some(Change::Remove(first, last)) = Change::read(&mut rest) {
            if from < first {
                chunk.present.push((from, first - 1));
            }
            from = last + 1;
        }
        if from < chunk.next {
            chunk.present.push((from, chunk.next - 1));
        }
        chunk
    }

    fn read_for_tap(
        &mut self,
        tap: &mut Tap,
        from: Sequence,
        end: Sequence,
        max_bytes: usize,
    ) -> Result<TapChunk, TapError> {
        let mut chunk = TapChunk::empty(from);
        while let Some(sequence) = self.first_in(chunk.next, end - 1) {
            if chunk.messages.len() >= max_bytes {
                return Ok(chunk);
            }

            match self.get(sequence) {
                Lookup::Ready(stored) => chunk.add(&stored)?,
                Lookup::Reading => {
                    if let Some(previous) = tap.last_disk_read.replace(sequence)
                        && previous != sequence
                    {
                        self.cache().evict_consumed(previous);
                    }
                    if chunk.next == from {
                        return Err(TapError::Wait);
                    }
                    return Ok(chunk);
                }
                Lookup::Damaged | Lookup::NotFound => return Err(TapError::Damaged(sequence)),
            }

            // Estimate the chunk's final size from its size so far, to avoid reallocations.
            let len = chunk.messages.len();
            let remaining = usize::try_from(end - sequence).unwrap_or(max_bytes);
            let estimated_bytes = remaining.saturating_mul(len).min(max_bytes + max_bytes / 8);
            chunk.messages.reserve(estimated_bytes.saturating_sub(len));

            for stored in self.read_from(chunk.next) {
                if stored.sequence >= end || chunk.messages.len() >= max_bytes {
                    break;
                }
                chunk.add(&stored)?;
            }
        }

        chunk.next = end;
        Ok(chunk)
    }

    /// Describes the log's current state as a cut, and makes sure that this state becomes durable.
    fn make_cut(&mut self, tap: &mut Tap, next: Sequence, time: u64) -> Cut {
        if self.is_replicated() {
            self.confirm_leadership();
        } else {
            self.require_sync();
        }
        tap.cut_at = self.end();

        let (last_time, messages) = match self.files {
            Some(_) => (self.messages.last_time, self.messages.len()),
            None => (0, 0),
        };
        Cut {
            time,
            next,
            last_time,
            messages,
            erasures: self.erasures(),
            losses: self.losses().all().len() as u64,
        }
    }

    /// The erasures that the archive has not applied yet.
    pub fn erasures(&self) -> Vec<Sequence> {
        let state = self.erased_state();
        let (sequences, _) = state.as_chunks();
        sequences.iter().copied().map(u64::from_le_bytes).collect()
    }

    fn erased_state(&self) -> Vec<u8> {
        let state = self.states().get(ERASED_STATE);
        state.map_or_default(|state| [&state.value[..], &state.changes.concat()].concat())
    }

    /// Forgets the first `count` erasures, which the archive has applied.
    fn trim_erasures(&mut self, count: usize) {
        if count == 0 {
            return;
        }

        match self.erased_state().get(count * size_of::<Sequence>()..) {
            None | Some([]) => self.remove_state(ERASED_STATE),
            Some(remaining) => self.put_state(ERASED_STATE, remaining),
        }
    }
}

impl TapChunk {
    /// Builds the response to [`TapRequest::Peek`] from a checkpoint.
    pub fn from_checkpoint(checkpoint: &Checkpoint) -> TapChunk {
        let mut chunk = TapChunk::default();
        for (name, saved) in &checkpoint.states() {
            if is_tapped(name) {
                encode_state(name, Some(saved), &mut chunk.states);
            }
        }

        let state = checkpoint.state;
        chunk.cut = Some(Cut {
            next: state.last + 1,
            last_time: state.last_time,
            messages: state.messages,
            ..Cut::default()
        });
        chunk
    }

    /// A chunk without content, after which the reader continues at `next`.
    fn empty(next: Sequence) -> TapChunk {
        TapChunk {
            next,
            ..TapChunk::default()
        }
    }

    #[inline]
    fn add(&mut self, stored: &Stored<'_>) -> Result<(), TapError> {
        let sequence = stored.sequence;
        let change = Change::from_stored(stored).ok_or(TapError::Damaged(sequence))?;
        change.write(&mut self.messages);
        add_range(&mut self.present, sequence, sequence);
        self.next = sequence + 1;
        Ok(())
    }
}

/// Appends the changes that set a state to this value, or remove it.
pub(super) fn encode_state(name: &[u8], state: Option<&SavedState>, out: &mut Vec<u8>) {
    let Some(state) = state else {
        return Change::RemoveState(name).write(out);
    };
    Change::PutState(name, &state.value).write(out);
    for change in &state.changes {
        Change::ChangeState(name, change).write(out);
    }
}
