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
    free: Vec<u32>,
    /// Whether damage has hidden the subject of any message.
    pub(crate) has_guessed: bool,
}

#[derive(Debug)]
enum Slot {
    Free,
    /// Reserved for a subject that a checkpoint names, but whose messages have not been loaded yet.
    /// Holds the subject's name.
    Saved(Box<[u8]>),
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
    pub(super) first: Cell<Search>,
    /// The progress of the backward search for the cold message before `last`.
    pub(super) before_last: Cell<Search>,
}

/// A resumable search. It may take several reads, and never needs all of their results in memory at
/// once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Search {
    /// A forward search resumes at this sequence, and a backward search before it.
    At(Sequence),
    Found(Sequence),
}

const NO_NUMBER: u32 = u32::MAX;

impl ColdSubjects {
    #[inline]
    pub(crate) fn get(&self, id: SubjectId) -> Option<&ColdSubject> {
        self.numbered(*self.numbers.get(id.0 as usize)?)
    }

    pub(super) fn get_mut(&mut self, id: SubjectId) -> Option<&mut ColdSubject> {
        match self
            .slots
            .get_mut(*self.numbers.get(id.0 as usize)? as usize)?
        {
            Slot::Used(subject) => Some(subject),
            Slot::Free | Slot::Saved(_) => None,
        }
    }

    #[inline]
    pub(crate) fn numbered(&self, number: u32) -> Option<&ColdSubject> {
        match self.slots.get(number as usize)? {
            Slot::Used(subject) => Some(subject),
            Slot::Free | Slot::Saved(_) => None,
        }
    }

    /// An exclusive upper bound on all numbers.
    pub(crate) fn bound(&self) -> u32 {
        length(self.slots.len())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ColdSubject> {
        (0..self.bound()).filter_map(|number| self.numbered(number))
    }

    pub(super) fn bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot>()
            + (self.numbers.capacity() + self.free.capacity()) * size_of::<u32>()
    }

    /// Adds the messages `added` to a subject's cold ones. `first` is the subject's first message
    /// in the whole log, and is ignored if the subject already has cold messages.
    pub(super) fn add(&mut self, id: SubjectId, more: SubjectState, first: Sequence) {
        if let Some(subject) = self.get_mut(id) {
            subject.count += more.count;
            // The subject already has a number.
            return subject.set_last(subject.last.max(more.last));
        }
        let number = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::Free);
            self.bound() - 1
        });
        self.begin(number, id, more, first);
    }

    /// Assigns an unused number to a subject.
    pub(super) fn begin(&mut self, number: u32, id: SubjectId, own: SubjectState, first: Sequence) {
        let index = id.0 as usize;
        if index >= self.numbers.len() {
            self.numbers.resize(index + 1, NO_NUMBER);
        }
        self.numbers[index] = number;
        self.slots[number as usize] = Slot::Used(ColdSubject {
            id,
            number,
            count: own.count,
            last: own.last,
            first: Cell::new(Search::Found(first)),
            before_last: Cell::new(Search::At(own.last)),
        });
    }

    /// Frees the number of a subject that has lost its last cold message.
    pub(super) fn end(&mut self, id: SubjectId) {
        let number = std::mem::replace(&mut self.numbers[id.0 as usize], NO_NUMBER);
        self.slots[number as usize] = Slot::Free;
        self.free.push(number);
        if self.free.len() == self.slots.len() {
            (self.slots, self.numbers, self.free) = Default::default();
        }
    }

    /// Reserves the next number for a subject from a checkpoint. An empty name leaves it free.
    pub(super) fn push_saved(&mut self, name: &[u8]) {
        self.slots.push(Slot::Saved(name.into()));
    }

    /// The name for which `number` is reserved.
    pub(super) fn saved(&self, number: u32) -> Option<&[u8]> {
        match self.slots.get(number as usize)? {
            Slot::Saved(name) => Some(name),
            Slot::Free | Slot::Used(_) => None,
        }
    }

    /// Frees the reserved numbers for which no message is left.
    pub(crate) fn free_saved(&mut self) {
        for (number, slot) in (0..).zip(&mut self.slots) {
            if matches!(slot, Slot::Saved(_)) {
                *slot = Slot::Free;
                self.free.push(number);
            }
        }
    }

    /// Panics if the state is inconsistent. `messages` is the number of messages in cold segments.
    pub(super) fn check_invariants(&self, messages: u64) {
        let ColdSubjects {
            numbers,
            free,
            slots: _,
            has_guessed: _,
        } = self;
        assert!(self.iter().map(|it| it.count).sum::<u64>() >= messages);
        assert!(free.iter().all(|it| self.numbered(*it).is_none()));
        for subject in self.iter() {
            assert!(subject.count > 0);
            assert_eq!(numbers[subject.id.0 as usize], subject.number);
        }
    }
}

impl ColdSubject {
    pub(super) fn set_last(&mut self, last: Sequence) {
        self.last = last;
        self.before_last.set(Search::At(last));
    }
}
