//! The subjects that have messages in cold segments. *Both paths.*
//!
//! A closed segment with many subjects is *cold*: it keeps no per-subject counts in memory.
//! Instead, its index file lists each subject's messages (`segment/postings.rs`). That file
//! outlives the process and its [`SubjectId`]s, so it identifies a subject by a *number* that
//! checkpoints persist.
//!
//! Invariants:
//!
//! - A subject has a number exactly as long as it has cold messages. The number is then reused.
//!   Index files may still contain it, but only for removed messages.
//! - A subject's last cold message is always known, so removing a later message needs no read.
//! - A subject's first message may be unknown. [`SubjectState::first`] is then only a lower bound.

use super::subjects::{SubjectId, SubjectState};
use crate::Sequence;
use crate::format::record::length;
use std::cell::Cell;

#[derive(Debug, Default)]
pub(crate) struct ColdSubjects {
    /// Indexed by number.
    slots: Vec<Slot>,
    /// Each subject's number or [`NO_NUMBER`], indexed by [`SubjectId`].
    numbers: Vec<u32>,
    free_numbers: Vec<u32>,
    /// Whether damage has hidden the subject of any message.
    pub(crate) has_unknown_subjects: bool,
}

#[derive(Debug)]
enum Slot {
    Free,
    /// Reserved for a subject that a checkpoint names, but whose messages have not been loaded yet.
    /// Holds the subject's name.
    Reserved(Box<[u8]>),
    Used(ColdSubject),
}

#[derive(Debug)]
pub(crate) struct ColdSubject {
    pub(crate) id: SubjectId,
    pub(crate) number: u32,
    /// The number of the subject's cold messages, and the sequence of the last one. The count is
    /// too high if damage has hidden the subject of some of them.
    pub(super) count: u64,
    pub(super) last: Sequence,
    /// The progress of the search for the subject's first message in the whole log.
    pub(super) first: Cell<SearchState>,
    /// The progress of the backward search for the cold message before `last`.
    pub(super) before_last: Cell<SearchState>,
}

/// A resumable search. It may take several reads, and never needs all of their results in memory at
/// once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchState {
    /// A forward search resumes at this sequence, and a backward search before it.
    ResumeAt(Sequence),
    Found(Sequence),
}

const NO_NUMBER: u32 = u32::MAX;

impl ColdSubjects {
    #[inline]
    pub(crate) fn get(&self, id: SubjectId) -> Option<&ColdSubject> {
        self.by_number(*self.numbers.get(id.0 as usize)?)
    }

    pub(super) fn get_mut(&mut self, id: SubjectId) -> Option<&mut ColdSubject> {
        let number = *self.numbers.get(id.0 as usize)?;
        match self.slots.get_mut(number as usize)? {
            Slot::Used(subject) => Some(subject),
            Slot::Free | Slot::Reserved(_) => None,
        }
    }

    #[inline]
    pub(crate) fn by_number(&self, number: u32) -> Option<&ColdSubject> {
        match self.slots.get(number as usize)? {
            Slot::Used(subject) => Some(subject),
            Slot::Free | Slot::Reserved(_) => None,
        }
    }

    /// An exclusive upper bound on all numbers.
    pub(crate) fn number_bound(&self) -> u32 {
        length(self.slots.len())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ColdSubject> {
        (0..self.number_bound()).filter_map(|number| self.by_number(number))
    }

    pub(super) fn bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot>()
            + (self.numbers.capacity() + self.free_numbers.capacity()) * size_of::<u32>()
    }

    /// Adds the messages `added` to a subject's cold ones. `first` is the subject's first message
    /// in the whole log, and is ignored if the subject already has cold messages.
    pub(super) fn add(&mut self, id: SubjectId, added: SubjectState, first: Sequence) {
        if let Some(subject) = self.get_mut(id) {
            subject.count += added.count;
            return subject.set_last(subject.last.max(added.last));
        }

        let number = self.free_numbers.pop().unwrap_or_else(|| {
            self.slots.push(Slot::Free);
            self.number_bound() - 1
        });
        self.assign_number(number, id, added, first);
    }

    /// Assigns an unused number to a subject.
    pub(super) fn assign_number(
        &mut self,
        number: u32,
        id: SubjectId,
        state: SubjectState,
        first: Sequence,
    ) {
        let index = id.0 as usize;
        if index >= self.numbers.len() {
            self.numbers.resize(index + 1, NO_NUMBER);
        }
        self.numbers[index] = number;

        self.slots[number as usize] = Slot::Used(ColdSubject {
            id,
            number,
            count: state.count,
            last: state.last,
            first: Cell::new(SearchState::Found(first)),
            before_last: Cell::new(SearchState::ResumeAt(state.last)),
        });
    }

    /// Frees the number of a subject that has lost its last cold message.
    pub(super) fn release_number(&mut self, id: SubjectId) {
        let number = std::mem::replace(&mut self.numbers[id.0 as usize], NO_NUMBER);
        self.slots[number as usize] = Slot::Free;
        self.free_numbers.push(number);

        if self.free_numbers.len() == self.slots.len() {
            (self.slots, self.numbers, self.free_numbers) = Default::default();
        }
    }

    /// Reserves the next number for a subject from a checkpoint. An empty name leaves it free.
    pub(super) fn push_reserved(&mut self, name: &[u8]) {
        self.slots.push(Slot::Reserved(name.into()));
    }

    /// The name for which `number` is reserved.
    pub(super) fn reserved_name(&self, number: u32) -> Option<&[u8]> {
        match self.slots.get(number as usize)? {
            Slot::Reserved(name) => Some(name),
            Slot::Free | Slot::Used(_) => None,
        }
    }

    /// Frees the reserved numbers for which no message is left.
    pub(crate) fn free_reserved(&mut self) {
        for (number, slot) in (0..).zip(&mut self.slots) {
            if matches!(slot, Slot::Reserved(_)) {
                *slot = Slot::Free;
                self.free_numbers.push(number);
            }
        }
    }

    /// Panics if the state is inconsistent. `messages` is the number of messages in cold segments.
    pub(super) fn check_invariants(&self, messages: u64) {
        let ColdSubjects {
            numbers,
            free_numbers,
            slots: _,
            has_unknown_subjects: _,
        } = self;

        assert!(self.iter().map(|subject| subject.count).sum::<u64>() >= messages);
        assert!(
            free_numbers
                .iter()
                .all(|number| self.by_number(*number).is_none())
        );
        for subject in self.iter() {
            assert!(subject.count > 0);
            assert_eq!(numbers[subject.id.0 as usize], subject.number);
        }
    }
}

impl ColdSubject {
    pub(super) fn set_last(&mut self, last: Sequence) {
        self.last = last;
        self.before_last.set(SearchState::ResumeAt(last));
    }
}
