//! The messages that a cursor with the last-per-subject policy delivers first. *Hot path* of such
//! consumers, until the list is used up.

use trunkline_log::{Log, Sequence, SubjectId};

/// The last message of each subject, in ascending order.
#[derive(Debug, Default)]
pub(super) struct LastPerSubjectList {
    /// A removed message keeps its slot.
    pub(super) sequences: Vec<Sequence>,
    /// For each entry of `sequences`, whether the message was removed.
    pub(super) is_removed: Vec<bool>,
    /// The index of the first undelivered entry.
    pub(super) next_index: usize,
    /// The number of undelivered messages that still exist.
    pub(super) remaining: u64,
    /// All entries are below this sequence, at which the cursor continues afterwards.
    pub(super) end: Sequence,
    /// While the list is being built, an upper bound on its length.
    len_max: usize,
    /// Messages that were removed before the list was complete and sorted.
    pub(super) removed_early: Vec<Sequence>,
    /// All messages up to this sequence were dropped before the list was complete.
    pub(super) dropped_early_through: Sequence,
}

impl LastPerSubjectList {
    pub(super) fn ending_at(end: Sequence) -> Box<LastPerSubjectList> {
        Box::new(LastPerSubjectList {
            end,
            ..LastPerSubjectList::default()
        })
    }

    /// Returns the approximate memory usage, including entries not found yet.
    pub(super) fn bytes(&self) -> usize {
        self.sequences.len().max(self.len_max) * (size_of::<Sequence>() + 1)
    }

    /// Adds the last message of each of `subjects`, if it is in `from..self.end`.
    pub(super) fn add(&mut self, log: &Log, from: Sequence, subjects: &[SubjectId]) {
        let states = subjects.iter().filter_map(|id| log.subject_state(*id));
        let range = from..self.end;
        let last_sequences = states.map(|state| state.last);
        let old_len = self.sequences.len();
        self.sequences
            .extend(last_sequences.filter(|last| range.contains(last)));

        self.remaining += (self.sequences.len() - old_len) as u64;
        self.is_removed.resize(self.sequences.len(), false);
        self.len_max = usize::try_from(log.state().subjects).unwrap_or(0);
    }

    /// Finalizes the list after all subjects have been scanned.
    pub(super) fn finish(&mut self) {
        self.len_max = 0;
        self.sequences.sort_unstable();
        for sequence in std::mem::take(&mut self.removed_early) {
            self.handle_removal(sequence);
        }
        self.remove_up_to(self.dropped_early_through);
    }

    pub(super) fn remove_up_to(&mut self, last: Sequence) {
        while self
            .sequences
            .get(self.next_index)
            .is_some_and(|next| *next <= last)
        {
            if !self.is_removed[self.next_index] {
                self.is_removed[self.next_index] = true;
                self.remaining -= 1;
            }
            self.next_index += 1;
        }
    }

    pub(super) fn peek(&mut self) -> Option<Sequence> {
        while let Some(sequence) = self.sequences.get(self.next_index) {
            if !self.is_removed[self.next_index] {
                return Some(*sequence);
            }
            self.next_index += 1;
        }
        None
    }

    pub(super) fn handle_removal(&mut self, sequence: Sequence) {
        if let Some(index) = self.find(sequence) {
            self.is_removed[index] = true;
            self.remaining -= 1;
        }
    }

    /// Returns the index of the message, if it still exists and is undelivered.
    pub(super) fn find(&self, sequence: Sequence) -> Option<usize> {
        let rest = self.sequences.get(self.next_index..)?;
        let index = self.next_index + rest.binary_search(&sequence).ok()?;
        (!self.is_removed[index]).then_some(index)
    }
}
