//! Tracks the next message that a consumer delivers for the first time, and how many are left. *Hot
//! path.*
//!
//! Invariants
//! - The number of messages left is exact once [`Cursor::prepare`] has finished. Appends, removals
//!   and deliveries keep it up to date. It is only recounted if the cursor's segment is dropped.
//! - With the last-per-subject policy, the cursor lists the last message of each subject as of the
//!   consumer's creation. After that list, it continues like any other cursor.

mod ahead;

pub(super) use ahead::Ahead;

use super::Rest;
use super::config::DeliverPolicy;
use trunkline_log::EARLY_SEQUENCES_MAX;
use trunkline_log::{Count, Filter, Found, Leading, Listing, Log, MatchCache, Sequence, SubjectId};

#[derive(Debug)]
pub(super) struct Cursor {
    filter: Filter,
    /// The first sequence not yet examined.
    next: Sequence,
    work: Work,
    /// The number of matching messages at or after `next`, excluding those in `lasts`.
    left: u64,
    /// The last-per-subject messages that are still to be delivered.
    lasts: Option<Box<LastPerSubjectList>>,
    /// Caches which subjects match, while the cursor lags far behind.
    verdicts: Option<Box<MatchCache>>,
}

/// The preparation that remains before the first delivery.
#[derive(Debug)]
enum Work {
    /// Find the first message stored at or after this time.
    Time(u64),
    /// Scan the subjects for the last message of each. If `only_last` is set, keep only the newest
    /// of those messages.
    Subjects {
        at: Listing,
        only_last: bool,
    },
    /// Count the matching messages that remain.
    Count(Count),
    Done,
}

/// The last message of each subject, in ascending order.
#[derive(Debug, Default)]
struct LastPerSubjectList {
    /// A removed message keeps its slot.
    sequences: Vec<Sequence>,
    /// For each entry of `sequences`, whether the message was removed.
    are_gone: Vec<bool>,
    /// The index of the first undelivered entry.
    at: usize,
    /// The number of undelivered messages that still exist.
    left: u64,
    /// All entries are below this sequence, at which the cursor continues afterwards.
    end: Sequence,
    /// While the list is being built, an upper bound on its length.
    len_max: usize,
    /// Messages that were removed before the list was complete and sorted.
    removed_early: Vec<Sequence>,
    /// All messages up to this sequence were dropped before the list was complete.
    dropped_early: Sequence,
}

/// The result of searching for the next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Message(Sequence),
    /// The search continues in the next slice (bounded unit of work).
    Searching,
    End,
}

impl Cursor {
    /// Creates a cursor at the start position of `policy`. `start` is the sequence or time, for
    /// policies that need one.
    pub(super) fn new(filter: Filter, policy: DeliverPolicy, start: u64, log: &Log) -> Cursor {
        let state = log.state();
        let end = state.last + 1;
        let mut work = Work::Done;
        // After data loss, a stream skips a range of sequences. Its last sequence then has no
        // message, so the last message must be searched for.
        let has_skipped = || {
            let skipped = end.saturating_sub(EARLY_SEQUENCES_MAX);
            state.first < skipped && log.first_in(skipped, state.last).is_none()
        };
        let next = match policy {
            DeliverPolicy::All => state.first,
            DeliverPolicy::New => end,
            DeliverPolicy::Last if filter.is_all() && !has_skipped() => state.last,
            DeliverPolicy::Last | DeliverPolicy::LastPerSubject => {
                work = Work::Subjects {
                    at: Listing::default(),
                    only_last: policy == DeliverPolicy::Last,
                };
                state.first
            }
            // A start beyond the end of the stream is kept.
            DeliverPolicy::ByStartSequence => start,
            DeliverPolicy::ByStartTime => log.find_time(start).unwrap_or_else(|| {
                work = Work::Time(start);
                state.first
            }),
        };
        let mut cursor = Cursor::at(filter, next.max(state.first));
        if let Work::Subjects { .. } = work {
            cursor.lasts = Some(LastPerSubjectList::before(end));
        }
        if !matches!(work, Work::Done) {
            cursor.work = work;
        }
        cursor
    }

    /// Creates a cursor that resumes at `next`.
    pub(super) fn at(filter: Filter, next: Sequence) -> Cursor {
        Cursor {
            filter,
            next,
            work: Work::Count(Count::new(next)),
            left: 0,
            lasts: None,
            verdicts: None,
        }
    }

    /// Resumes a cursor within the last-per-subject messages before `last_per_subject_end`.
    /// Subjects that have since received newer messages are omitted, because the newer messages are
    /// delivered later.
    pub(super) fn among_lasts(filter: Filter, next: Sequence, lasts_end: Sequence) -> Cursor {
        let mut cursor = Cursor::at(filter, next);
        if next < lasts_end {
            cursor.lasts = Some(LastPerSubjectList::before(lasts_end));
            cursor.work = Work::Subjects {
                at: Listing::default(),
                only_last: false,
            };
        }
        cursor
    }

    /// Returns the approximate memory used by the match cache and the last-per-subject list,
    /// including entries not found yet.
    pub(super) fn bytes(&self) -> usize {
        let lasts = self.lasts.as_ref().map_or(0, |lasts| {
            lasts.sequences.len().max(lasts.len_max) * (size_of::<Sequence>() + 1)
        });
        lasts + self.verdicts.as_deref().map_or(0, MatchCache::bytes)
    }

    pub(super) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Returns the first sequence not yet examined.
    pub(super) fn next(&self) -> Sequence {
        self.next
    }

    /// Returns the end of the last-per-subject range, or 0 if the cursor is past it.
    pub(super) fn lasts_end(&self) -> Sequence {
        self.lasts.as_ref().map_or(0, |lasts| lasts.end)
    }

    /// Returns the number of messages left to deliver.
    pub(super) fn left(&self) -> u64 {
        self.left + self.lasts.as_ref().map_or(0, |lasts| lasts.left)
    }

    /// Whether [`Cursor::prepare`] has finished.
    pub(super) fn is_prepared(&self) -> bool {
        matches!(self.work, Work::Done)
    }

    /// Whether the start position of the deliver policy has been resolved.
    pub(super) fn is_placed(&self) -> bool {
        !matches!(
            self.work,
            Work::Time(_)
                | Work::Subjects {
                    only_last: true,
                    ..
                }
        )
    }

    /// Does one slice of the preparation for the first delivery. Returns [`Rest::Idle`] when
    /// finished.
    #[inline]
    pub(super) fn prepare(&mut self, log: &Log) -> Rest {
        match &mut self.work {
            Work::Done => return Rest::Idle,
            Work::Time(time) => match log.find_time(*time) {
                Some(first) => self.restart(first.max(self.next)),
                None => return Rest::Reading,
            },
            Work::Count(count) => {
                let Some(found) = log.count(count, &self.filter) else {
                    return Rest::of_search(log);
                };
                self.left = found;
                self.work = Work::Done;
                return Rest::Idle;
            }
            Work::Subjects { at, only_last } => {
                let only_last = *only_last;
                let mut found = Vec::new();
                let are_all = log.subjects(&self.filter, at, &mut found);
                if let Some(lasts) = &mut self.lasts {
                    lasts.add(log, self.next, &found);
                }
                if are_all {
                    self.end_subjects(only_last);
                }
            }
        }
        Rest::More
    }

    fn end_subjects(&mut self, only_last: bool) {
        let Some(lasts) = &mut self.lasts else {
            return;
        };
        lasts.complete();
        if only_last {
            let last = lasts.are_gone.iter().rposition(|is_gone| !is_gone);
            self.next = last.map_or(self.next, |index| lasts.sequences[index]);
            self.lasts = None;
            self.work = Work::Count(Count::new(self.next));
        } else {
            self.next = lasts.peek().unwrap_or(lasts.end);
            self.work = Work::Count(Count::new(lasts.end));
            self.leave_lasts_if_over();
        }
    }

    /// Returns the next message without consuming it. [`Cursor::pass`] consumes it.
    pub(super) fn peek(&mut self, log: &Log) -> Next {
        if let Some(sequence) = self.lasts.as_mut().and_then(|lasts| lasts.peek()) {
            return Next::Message(sequence);
        }
        match log.next(self.next, &self.filter) {
            Found::Message(sequence) => {
                self.next = sequence;
                Next::Message(sequence)
            }
            Found::More(sequence) => {
                self.next = sequence;
                Next::Searching
            }
            Found::End => {
                self.next = self.next.max(log.state().last + 1);
                Next::End
            }
        }
    }

    /// Advances past the message that [`Cursor::peek`] returned.
    pub(super) fn pass(&mut self, sequence: Sequence) {
        self.next = sequence + 1;
        match &mut self.lasts {
            Some(lasts) => {
                lasts.at += 1;
                lasts.left -= 1;
                self.leave_lasts_if_over();
            }
            None => self.left = self.left.saturating_sub(1),
        }
    }

    fn leave_lasts_if_over(&mut self) {
        if let Some(lasts) = self.lasts.take_if(|lasts| lasts.left == 0) {
            self.next = lasts.end;
        }
    }

    /// Handles `count` appended, matching messages with consecutive sequences. Returns how many of
    /// them the cursor will deliver.
    #[inline]
    pub(super) fn appended(&mut self, first: Sequence, count: u64) -> u64 {
        let ahead = count.saturating_sub(self.next.saturating_sub(first));
        // If the cursor is still being prepared, its count will include these messages.
        if matches!(self.work, Work::Done) {
            self.left += ahead;
        }
        ahead
    }

    /// Handles the removal of a matching message. Returns whether it is known to have been ahead of
    /// the cursor.
    pub(super) fn removed(&mut self, sequence: Sequence) -> bool {
        let is_listing = matches!(self.work, Work::Subjects { .. });
        let was_ahead = !is_listing && self.is_placed() && self.will_deliver(sequence);
        match (&mut self.lasts, &mut self.work) {
            (Some(lasts), _) if sequence < lasts.end => {
                if is_listing {
                    lasts.removed_early.push(sequence);
                } else {
                    lasts.removed(sequence);
                    self.leave_lasts_if_over();
                }
            }
            (_, Work::Count(count)) => count.removed(sequence),
            (_, Work::Done) if sequence >= self.next => self.left = self.left.saturating_sub(1),
            _ => {}
        }
        was_ahead
    }

    /// Handles the removal of the log's oldest segment, in which `matching` messages matched.
    pub(super) fn dropped(&mut self, segment: &Leading, matching: u64) {
        let counted_from = self.lasts.as_ref().map_or(self.next, |lasts| lasts.end);
        match &mut self.work {
            Work::Time(_) => return,
            Work::Subjects { .. } => {
                let lasts = self.lasts.as_mut().expect("a cursor that scans subjects has a last-per-subject list");
                lasts.dropped_early = segment.last;
                return;
            }
            _ if counted_from > segment.last => {}
            Work::Done if counted_from <= segment.first => {
                self.left = self.left.saturating_sub(matching);
            }
            work => *work = Work::Count(Count::new(counted_from)),
        }
        if let Some(lasts) = &mut self.lasts {
            lasts.remove_up_to(segment.last);
            self.leave_lasts_if_over();
        }
    }

    /// Whether a matching message still awaits its first delivery.
    pub(super) fn will_deliver(&self, sequence: Sequence) -> bool {
        let is_listing = matches!(self.work, Work::Subjects { .. });
        match &self.lasts {
            Some(lasts) if sequence < lasts.end => is_listing || lasts.find(sequence).is_some(),
            _ => sequence >= self.next,
        }
    }

    /// Skips ahead, given that no message before `first` matches.
    pub(super) fn skip_to(&mut self, first: Sequence) {
        assert!(self.lasts.is_none(), "the lasts decide about the place");
        self.next = self.next.max(first);
    }

    /// Moves the cursor to `next`, backwards or forwards.
    pub(super) fn restart(&mut self, next: Sequence) {
        *self = Cursor::at(std::mem::take(&mut self.filter), next);
    }

    /// Replaces the filter, keeping the position.
    pub(super) fn set_filter(&mut self, filter: Filter) {
        let new = Cursor::among_lasts(filter, self.next, self.lasts_end());
        let before = std::mem::replace(self, new);
        match (before.work, &mut self.work) {
            (Work::Time(time), work) => *work = Work::Time(time),
            (Work::Subjects { only_last, .. }, Work::Subjects { only_last: new, .. }) => {
                *new = only_last
            }
            _ => {}
        }
    }
}

impl LastPerSubjectList {
    fn before(end: Sequence) -> Box<LastPerSubjectList> {
        Box::new(LastPerSubjectList {
            end,
            ..LastPerSubjectList::default()
        })
    }

    /// Adds the last message of each of `subjects`, if it is in `from..self.end`.
    fn add(&mut self, log: &Log, from: Sequence, subjects: &[SubjectId]) {
        let states = subjects.iter().filter_map(|id| log.subject_state(*id));
        let wanted = from..self.end;
        let lasts = states.map(|state| state.last);
        let before = self.sequences.len();
        self.sequences
            .extend(lasts.filter(|last| wanted.contains(last)));
        self.left += (self.sequences.len() - before) as u64;
        self.are_gone.resize(self.sequences.len(), false);
        self.len_max = usize::try_from(log.state().subjects).unwrap_or(0);
    }

    /// Finalizes the list after all subjects have been scanned.
    fn complete(&mut self) {
        self.len_max = 0;
        self.sequences.sort_unstable();
        for sequence in std::mem::take(&mut self.removed_early) {
            self.removed(sequence);
        }
        self.remove_up_to(self.dropped_early);
    }

    fn remove_up_to(&mut self, last: Sequence) {
        while self
            .sequences
            .get(self.at)
            .is_some_and(|next| *next <= last)
        {
            self.left -= u64::from(!std::mem::replace(&mut self.are_gone[self.at], true));
            self.at += 1;
        }
    }

    fn peek(&mut self) -> Option<Sequence> {
        while let Some(sequence) = self.sequences.get(self.at) {
            if !self.are_gone[self.at] {
                return Some(*sequence);
            }
            self.at += 1;
        }
        None
    }

    fn removed(&mut self, sequence: Sequence) {
        if let Some(index) = self.find(sequence) {
            self.are_gone[index] = true;
            self.left -= 1;
        }
    }

    /// Returns the index of the message, if it still exists and is undelivered.
    fn find(&self, sequence: Sequence) -> Option<usize> {
        let rest = self.sequences.get(self.at..)?;
        let index = self.at + rest.binary_search(&sequence).ok()?;
        (!self.are_gone[index]).then_some(index)
    }
}
