//! Applies changes that another replica has made. *Hot path* of replicated streams.

use super::Log;
use super::dropping::RemovalProgress;
use crate::format::changes::Change;
use crate::{RemovalMode, Sequence};

impl Log {
    /// Applies a change from another log. Unless the result is `Done`, a removal is unfinished, and
    /// the caller must apply the same change again.
    #[inline]
    pub fn apply(&mut self, change: &Change<'_>) -> RemovalProgress {
        match *change {
            Change::Append(sequence, message) if sequence >= self.messages.next => {
                self.messages.next = sequence;
                self.append(&message);
            }
            Change::Append(..) => {}
            Change::SkipTo(next, last_time) if next >= self.messages.next => {
                self.skip_to(next);
                self.messages.last_time = last_time;
            }
            Change::SkipTo(..) => {}
            Change::Remove(first, last) if first == last => {
                return self.apply_removal(first, RemovalMode::Plain);
            }
            Change::Remove(first, last) => return self.apply_range(first, last),
            Change::Erase(sequence) => return self.apply_removal(sequence, RemovalMode::Erase),
            Change::PutState(name, value) => self.put_state(name, value),
            Change::ChangeState(name, change) => self.change_state(name, change),
            Change::RemoveState(name) => self.remove_state(name),
        }
        RemovalProgress::Done
    }

    #[inline]
    fn apply_removal(&mut self, sequence: Sequence, mode: RemovalMode) -> RemovalProgress {
        if !self.is_indexed(sequence) {
            return RemovalProgress::Waiting;
        }
        self.remove(sequence, mode);
        RemovalProgress::Done
    }

    /// Removes part of `first..=last`. Only the messages removed so far are recorded for the files,
    /// so that a commit batch may start between two calls.
    fn apply_range(&mut self, first: Sequence, last: Sequence) -> RemovalProgress {
        let Some(first_live) = self.first_in(first, last) else {
            return RemovalProgress::Done;
        };
        let progress = self.unindex_some(&mut (first_live..=last));

        // Every message before `end` is removed.
        let end = self
            .first_in(first_live, last)
            .unwrap_or_else(|| last.min(self.messages.next - 1) + 1);
        if end > first_live {
            self.finish_removal(first_live, end - 1);
        }
        progress
    }
}
