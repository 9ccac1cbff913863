//! Handles the requests with which the archive reads a log. The log's [`Tap`] tracks what has
//! changed since the last request. *Control path.*
//!
//! A memory log returns no messages, because the archive stores only its stream's definition.

use super::Log;
use crate::format::changes::Change;
use crate::format::checkpoint::{Checkpoint, SavedState};
use crate::tap::{
    Chunk, Cut, ERASED_STATE, Tap, TapError, TapRequest, TapState, add_range, is_tapped,
};
use crate::{Lookup, Sequence};
use trunkline_base::budget::price;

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
        let new = self.messages.next - tap.horizon;
        let count = self.messages.len();
        if new == 0 && tap.removed.is_empty() && tap.changed_states.is_empty() {
            TapState::Unchanged
        } else {
            // Estimate the new bytes from the average message size.
            TapState::Changed(new.min(count) * (self.bytes() / count.max(1)))
        }
    }

    /// Whether the reader is waiting for its cut (a consistent point in the log) to become durable.
    #[inline]
    pub fn has_awaited_cut(&self) -> bool {
        self.tap
            .as_ref()
            .is_some_and(|tap| self.durable() < tap.cut_at)
    }

    /// Records an erasure for the archive. The record survives restarts and leader changes.
    pub fn record_erasure(&mut self, sequence: Sequence) {
        match self.states().contains_key(ERASED_STATE) {
            _ if self.files.is_none() => {}
            true => self.change_state(ERASED_STATE, &sequence.to_le_bytes()),
            false => self.put_state(ERASED_STATE, &sequence.to_le_bytes()),
        }
    }

    /// Handles a request from the tap's reader. `time` is the wall-clock time for a cut.
    ///
    /// # Errors
    /// Fails if the request cannot be served now. The tap then keeps its recorded changes.
    pub fn answer_tap(&mut self, request: TapRequest, time: u64) -> Result<Chunk, TapError> {
        let mut tap = match request {
            TapRequest::Attach => Box::default(),
            _ => self.tap.take().ok_or(TapError::Detached)?,
        };
        let answer = self.answer_with(&mut tap, request, time);
        self.tap = Some(tap);
        answer
    }

    #[inline]
    pub(super) fn tap_removal(&mut self, first: Sequence, last: Sequence) {
        if self
            .tap
            .as_mut()
            .is_some_and(|tap| !tap.note_removal(first, last))
        {
            self.tap = None;
        }
    }

    #[inline]
    pub(super) fn tap_state_change(&mut self, name: &[u8]) {
        if self.tap.is_some() {
            let count = self.states().len();
            self.tap.take_if(|tap| !tap.note_state(name, count));
        }
    }

    fn answer_with(
        &mut self,
        tap: &mut Tap,
        request: TapRequest,
        time: u64,
    ) -> Result<Chunk, TapError> {
        let next = if self.files.is_some() {
            self.messages.next
        } else {
            1
        };
        let mut chunk = match request {
            TapRequest::Peek | TapRequest::Attach => {
                return Ok(Chunk {
                    next,
                    ..Chunk::default()
                });
            }
            TapRequest::AllStates => {
                let names = self.states().keys().filter(|name| is_tapped(name));
                tap.changed_states = names.cloned().collect();
                return Ok(Chunk::default());
            }
            TapRequest::Confirm => {
                let is_committed = self
                    .replication()
                    .is_none_or(|own| own.is_committed(tap.cut_at));
                let is_safe = is_committed && self.durable() >= tap.cut_at;
                return is_safe.then(Chunk::default).ok_or(TapError::Wait);
            }
            TapRequest::Stored { archived, erasures } => {
                tap.archived = archived;
                self.forget_erasures(erasures);
                return Ok(Chunk::default());
            }
            TapRequest::Scan { from, end } => self.scan(from, end.min(next)),
            TapRequest::Read { from, end, bytes } => self.read(tap, from, end.min(next), bytes)?,
            TapRequest::Follow { from, bytes } => {
                let mut chunk = self.read(tap, from, next, bytes)?;
                while chunk.next == next && chunk.cut.is_none() && chunk.states.len() < bytes {
                    match tap.changed_states.pop_first() {
                        Some(name) => {
                            write_state(&name, self.states().get(&name), &mut chunk.states)
                        }
                        None => chunk.cut = Some(self.cut(tap, next, time)),
                    }
                }
                chunk
            }
        };
        tap.horizon = tap.horizon.max(chunk.next);
        chunk.removed = std::mem::take(&mut tap.removed);
        self.meter
            .count((chunk.messages.len() + chunk.states.len()) / price::COPIED);
        Ok(chunk)
    }

    /// Lists the ranges of existing messages in `from..end`, without reading them.
    fn scan(&self, mut from: Sequence, end: Sequence) -> Chunk {
        let mut chunk = Chunk {
            next: from,
            ..Chunk::default()
        };
        let mut holes = Vec::new();
        self.copy_holes(&mut chunk.next, end, &mut holes);
        chunk.next = chunk.next.min(end);
        let mut rest = &holes[..];
        while let Some(Change::Remove(first, last)) = Change::read(&mut rest) {
            chunk
                .present
                .extend((from < first).then(|| (from, first - 1)));
            from = last + 1;
        }
        chunk
            .present
            .extend((from < chunk.next).then(|| (from, chunk.next - 1)));
        chunk
    }

    fn read(
        &mut self,
        tap: &mut Tap,
        from: Sequence,
        end: Sequence,
        bytes: usize,
    ) -> Result<Chunk, TapError> {
        let mut chunk = Chunk {
            next: from,
            ..Chunk::default()
        };
        while let Some(sequence) = self.first_in(chunk.next, end - 1) {
            if chunk.messages.len() >= bytes {
                return Ok(chunk);
            }
            match self.get(sequence) {
                Lookup::Ready(stored) => chunk.add(Change::of(&stored), sequence)?,
                Lookup::Reading => {
                    if let Some(passed) = tap.awaited.replace(sequence).filter(|it| *it != sequence)
                    {
                        self.cache().free_passed(passed);
                    }
                    return Some(chunk)
                        .filter(|it| it.next > from)
                        .ok_or(TapError::Wait);
                }
                Lookup::Damaged | Lookup::Gone => return Err(TapError::Damaged(sequence)),
            }
            let likely = usize::try_from(end - sequence)
                .unwrap_or(bytes)
                .saturating_mul(chunk.messages.len());
            chunk.messages.reserve(
                likely
                    .min(bytes + bytes / 8)
                    .saturating_sub(chunk.messages.len()),
            );
            for stored in self.read_from(chunk.next) {
                if stored.sequence >= end || chunk.messages.len() >= bytes {
                    break;
                }
                chunk.add(Change::of(&stored), stored.sequence)?;
            }
        }
        chunk.next = end;
        Ok(chunk)
    }

    /// Describes the log's current state as a cut, and makes sure that this state becomes durable.
    fn cut(&mut self, tap: &mut Tap, next: Sequence, time: u64) -> Cut {
        if self.is_replicated() {
            self.confirm_lead()
        } else {
            self.require_flush()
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
        state
            .as_chunks()
            .0
            .iter()
            .map(|it| Sequence::from_le_bytes(*it))
            .collect()
    }

    fn erased_state(&self) -> Vec<u8> {
        let state = self.states().get(ERASED_STATE);
        state.map_or_else(Vec::new, |it| {
            [&it.value[..], &it.changes.concat()].concat()
        })
    }

    /// Forgets the first `count` erasures, which the archive has applied.
    fn forget_erasures(&mut self, count: usize) {
        match self.erased_state().get(count * size_of::<Sequence>()..) {
            _ if count == 0 => {}
            None | Some([]) => self.remove_state(ERASED_STATE),
            Some(later) => self.put_state(ERASED_STATE, later),
        }
    }
}

impl Chunk {
    /// Builds the response to [`TapRequest::Peek`] from a checkpoint.
    pub fn of_checkpoint(checkpoint: &Checkpoint) -> Chunk {
        let mut chunk = Chunk::default();
        let state = checkpoint.state;
        for (name, saved) in checkpoint
            .states()
            .iter()
            .filter(|(name, _)| is_tapped(name))
        {
            write_state(name, Some(saved), &mut chunk.states);
        }
        chunk.cut = Some(Cut {
            next: state.last + 1,
            last_time: state.last_time,
            messages: state.messages,
            ..Cut::default()
        });
        chunk
    }

    #[inline]
    fn add(&mut self, message: Option<Change<'_>>, sequence: Sequence) -> Result<(), TapError> {
        message
            .ok_or(TapError::Damaged(sequence))?
            .write(&mut self.messages);
        add_range(&mut self.present, sequence, sequence);
        self.next = sequence + 1;
        Ok(())
    }
}

/// Appends the changes that set a state to this value, or remove it.
pub(super) fn write_state(name: &[u8], state: Option<&SavedState>, out: &mut Vec<u8>) {
    let Some(state) = state else {
        return Change::RemoveState(name).write(out);
    };
    Change::PutState(name, &state.value).write(out);
    for change in &state.changes {
        Change::ChangeState(name, change).write(out);
    }
}
