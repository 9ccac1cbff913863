//! The subjects that have messages in cold segments. *Both paths.*
//!
//! A closed segment with many subjects is *cold*: memory has no row for each of them. Its index
//! file lists the messages of each subject instead (`segment/postings.rs`). That file outlives the
//! process and its [`SubjectId`]s, so it names a subject by a *number* that checkpoints keep.
//!
//! Invariants
//! - A subject has a number just as long as it has cold messages. The number is then used again.
//!   Index files still name it, but only for messages that are removed.
//! - The last cold message of a subject is known, so no removal of a later one needs a read.
//! - Its first message may be unknown. [`SubjectState::first`] is then only a lower bound.

use super::subjects::{SubjectId, SubjectState};
use crate::Sequence;
use crate::format::record::length;
use std::cell::Cell;

#[derive(Debug, Default)]
pub(crate) struct ColdSubjects {
    /// By number.
    slots: Vec<Slot>,
    /// By [`SubjectId`]: its number, or [`NO_NUMBER`].
    numbers: Vec<u32>,
    free: Vec<u32>,
    /// Damage has hidden the subject of a message.
    pub(crate) has_guessed: bool,
}

#[derive(Debug)]
enum Slot {
    Free,
    /// A checkpoint has named it, and has not come to its messages yet.
    Saved(Box<[u8]>),
    Used(ColdSubject),
}

#[derive(Debug)]
pub(crate) struct ColdSubject {
    pub(crate) id: SubjectId,
    pub(crate) number: u32,
    /// Of its cold messages. The count is too high if damage has hidden the subject of some.
    pub(super) count: u64,
    pub(super) last: Sequence,
    /// How far the search for its first message of all has come.
    pub(super) first: Cell<Search>,
    /// The same for the cold message before `last`, backwards.
    pub(super) before_last: Cell<Search>,
}

/// A search that may take several reads. It is kept, so it never needs all of them at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Search {
    /// Forwards it goes on at this sequence, and backwards before it.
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

    /// All numbers are below this one.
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

    /// The messages `more` of a subject are cold now. `first` is its first message of all, unless
    /// it has cold ones already.
    pub(super) fn add(&mut self, id: SubjectId, more: SubjectState, first: Sequence) {
        if let Some(subject) = self.get_mut(id) {
            subject.count += more.count;
            return subject.set_last(subject.last.max(more.last));
        }
        let number = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::Free);
            self.bound() - 1
        });
        self.begin(number, id, more, first);
    }

    /// Gives a subject this number, which no other has.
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

    /// A subject has lost its last cold message.
    pub(super) fn end(&mut self, id: SubjectId) {
        let number = std::mem::replace(&mut self.numbers[id.0 as usize], NO_NUMBER);
        self.slots[number as usize] = Slot::Free;
        self.free.push(number);
        if self.free.len() == self.slots.len() {
            (self.slots, self.numbers, self.free) = Default::default();
        }
    }

    /// Keeps the next number for a subject of a checkpoint. An empty name leaves it free.
    pub(super) fn push_saved(&mut self, name: &[u8]) {
        self.slots.push(Slot::Saved(name.into()));
    }

    /// The name for which a number is kept.
    pub(super) fn saved(&self, number: u32) -> Option<&[u8]> {
        match self.slots.get(number as usize)? {
            Slot::Saved(name) => Some(name),
            Slot::Free | Slot::Used(_) => None,
        }
    }

    /// Frees the numbers of a checkpoint for which no message is left.
    pub(crate) fn free_saved(&mut self) {
        for (number, slot) in (0..).zip(&mut self.slots) {
            if matches!(slot, Slot::Saved(_)) {
                *slot = Slot::Free;
                self.free.push(number);
            }
        }
    }

    /// `messages`: how many the cold segments have.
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
