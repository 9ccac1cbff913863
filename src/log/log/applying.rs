//! Applies changes that another replica has made. *Hot path* of replicated streams.

use super::Log;
use super::dropping::Forgotten;
use crate::format::changes::Change;
use crate::{Removal, Sequence};

impl Log {
    /// Applies a change from another log. Unless the result is `Done`, a removal is unfinished, and
    /// the caller must apply the same change again.
    #[inline]
    pub fn apply(&mut self, change: &Change<'_>) -> Forgotten {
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
                return self.apply_removal(first, Removal::Plain);
            }
            Change::Remove(first, last) => return self.apply_range(first, last),
            Change::Erase(sequence) => return self.apply_removal(sequence, Removal::Erase),
            Change::PutState(name, value) => self.put_state(name, value),
            Change::ChangeState(name, change) => self.change_state(name, change),
            Change::RemoveState(name) => self.remove_state(name),
        }
        Forgotten::All
    }

    #[inline]
    fn apply_removal(&mut self, sequence: Sequence, how: Removal) -> Forgotten {
        if !self.is_indexed(sequence) {
            return Forgotten::Waiting;
        }
        self.remove(sequence, how);
        Forgotten::All
    }

    /// Removes part of `first..=last`. Only the messages removed so far are recorded for the files,
    /// so that a commit batch may start between two calls.
    fn apply_range(&mut self, first: Sequence, last: Sequence) -> Forgotten {
        let Some(from) = self.first_in(first, last) else {
            return Forgotten::All;
        };
        let forgotten = self.forget_some(&mut (from..=last));
        let end = self
            .first_in(from, last)
            .unwrap_or_else(|| last.min(self.messages.next - 1) + 1);
        if end > from {
            self.tap_removal(from, end - 1);
            self.changes += 1;
            if let Some(files) = &mut self.files {
                files.writer.removed.add(from, end - 1);
            }
        }
        forgotten
    }
}
