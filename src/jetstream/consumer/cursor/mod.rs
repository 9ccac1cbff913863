//! Which message a consumer delivers next for the first time, and how many are left. *Hot path.*
//!
//! Invariants
//! - The number of messages left is exact as soon as [`Cursor::prepare`] is done. Appends, removals
//!   and deliveries keep it so. It is counted again only if the segment of the cursor is dropped.
//! - With the policy "last per subject", the cursor has a list of the last messages at the time of
//!   its creation. After these it goes on like any other.

mod ahead;

pub(super) use ahead::Ahead;

use super::Rest;
use super::config::DeliverPolicy;
use trunkline_log::EARLY_SEQUENCES_MAX;
use trunkline_log::{Count, Filter, Found, Leading, Listing, Log, Sequence, SubjectId, Verdicts};

#[derive(Debug)]
pub(super) struct Cursor {
    filter: Filter,
    /// The first message that was not looked at.
    next: Sequence,
    work: Work,
    /// Messages that match, at or after `next` and behind `lasts`.
    left: u64,
    /// The last messages of subjects that are still to come.
    lasts: Option<Box<Lasts>>,
    /// Which subjects match, while it is far behind.
    verdicts: Option<Box<Verdicts>>,
}

/// What is left to do before the first delivery.
#[derive(Debug)]
enum Work {
    /// Find the first message that is not older than this time.
    Time(u64),
    /// Look at the subjects: for their last messages, or only for the last one of all.
    Subjects {
        at: Listing,
        only_last: bool,
    },
    Count(Count),
    Done,
}

/// Last messages of their subjects, ascending.
#[derive(Debug, Default)]
struct Lasts {
    /// A message that is removed keeps its place.
    sequences: Vec<Sequence>,
    /// For each of them, whether it is removed.
    are_gone: Vec<bool>,
    /// The first one that is not delivered.
    at: usize,
    /// Those not delivered that still exist.
    left: u64,
    /// All are before this sequence, and the cursor goes on here after them.
    end: Sequence,
    /// While the list is not complete: how long it may become.
    len_max: usize,
    /// Messages that were removed before the list was complete and in order.
    removed_early: Vec<Sequence>,
    /// All messages up to this one were.
    dropped_early: Sequence,
}

/// The next message, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Message(Sequence),
    /// The search goes on in a later slice.
    Searching,
    End,
}

impl Cursor {
    /// A cursor at the place that the policy names. `start` is the sequence or the time for
    /// policies that need one.
    pub(super) fn new(filter: Filter, policy: DeliverPolicy, start: u64, log: &Log) -> Cursor {
        let state = log.state();
        let end = state.last + 1;
        let mut work = Work::Done;
        // After a loss, a stream ends in skipped sequences. The cursor then searches before them.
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
            // A start in the future stays.
            DeliverPolicy::ByStartSequence => start,
            DeliverPolicy::ByStartTime => log.find_time(start).unwrap_or_else(|| {
                work = Work::Time(start);
                state.first
            }),
        };
        let mut cursor = Cursor::at(filter, next.max(state.first));
        if let Work::Subjects { .. } = work {
            cursor.lasts = Some(Lasts::before(end));
        }
        if !matches!(work, Work::Done) {
            cursor.work = work;
        }
        cursor
    }

    /// A cursor that goes on at `next`.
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

    /// A cursor that was on its way through the last messages of subjects before `lasts_end`.
    /// Subjects with newer messages since are left out: the newer ones come later.
    pub(super) fn among_lasts(filter: Filter, next: Sequence, lasts_end: Sequence) -> Cursor {
        let mut cursor = Cursor::at(filter, next);
        if next < lasts_end {
            cursor.lasts = Some(Lasts::before(lasts_end));
            cursor.work = Work::Subjects {
                at: Listing::default(),
                only_last: false,
            };
        }
        cursor
    }

    /// About the memory for its verdicts and the last messages of subjects, found or not.
    pub(super) fn bytes(&self) -> usize {
        let lasts = self.lasts.as_ref().map_or(0, |lasts| {
            lasts.sequences.len().max(lasts.len_max) * (size_of::<Sequence>() + 1)
        });
        lasts + self.verdicts.as_deref().map_or(0, Verdicts::bytes)
    }

    pub(super) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// The first message that was not looked at.
    pub(super) fn next(&self) -> Sequence {
        self.next
    }

    /// Where the part with last messages ends; 0 if the cursor is past it.
    pub(super) fn lasts_end(&self) -> Sequence {
        self.lasts.as_ref().map_or(0, |lasts| lasts.end)
    }

    /// Messages left to deliver.
    pub(super) fn left(&self) -> u64 {
        self.left + self.lasts.as_ref().map_or(0, |lasts| lasts.left)
    }

    /// Whether [`Cursor::prepare`] is done.
    pub(super) fn is_prepared(&self) -> bool {
        matches!(self.work, Work::Done)
    }

    /// Whether it is known where the deliver policy begins.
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

    /// Does one slice of the work before the first delivery. [`Rest::Idle`]: all is done.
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

    /// The next message. It stays the next one until [`Cursor::pass`].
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

    /// Goes on behind the message that [`Cursor::peek`] has named.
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

    /// So many messages that match were appended, with consecutive sequences. Returns how many of
    /// them it will deliver.
    #[inline]
    pub(super) fn appended(&mut self, first: Sequence, count: u64) -> u64 {
        let ahead = count.saturating_sub(self.next.saturating_sub(first));
        // A count that is under way will find them.
        if matches!(self.work, Work::Done) {
            self.left += ahead;
        }
        ahead
    }

    /// A message that matches is gone. Returns whether the cursor is known to have had it ahead.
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

    /// The leading segment is gone, with so many messages that match.
    pub(super) fn dropped(&mut self, segment: &Leading, matching: u64) {
        let counted_from = self.lasts.as_ref().map_or(self.next, |lasts| lasts.end);
        match &mut self.work {
            Work::Time(_) => return,
            Work::Subjects { .. } => {
                let lasts = self.lasts.as_mut().expect("it lists the last messages");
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

    /// Whether a message that matches will be delivered for the first time.
    pub(super) fn will_deliver(&self, sequence: Sequence) -> bool {
        let is_listing = matches!(self.work, Work::Subjects { .. });
        match &self.lasts {
            Some(lasts) if sequence < lasts.end => is_listing || lasts.find(sequence).is_some(),
            _ => sequence >= self.next,
        }
    }

    /// No message before `first` matches.
    pub(super) fn skip_to(&mut self, first: Sequence) {
        assert!(self.lasts.is_none(), "the lasts decide about the place");
        self.next = self.next.max(first);
    }

    /// Goes on at `next`, before or behind the present place.
    pub(super) fn restart(&mut self, next: Sequence) {
        *self = Cursor::at(std::mem::take(&mut self.filter), next);
    }

    /// Looks for other messages from here on.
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

impl Lasts {
    fn before(end: Sequence) -> Box<Lasts> {
        Box::new(Lasts {
            end,
            ..Lasts::default()
        })
    }

    /// Adds the last message of each subject, if it is at or after `from` and before the end.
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

    /// All subjects were looked at.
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

    /// Where the message is, if it exists and is not delivered.
    fn find(&self, sequence: Sequence) -> Option<usize> {
        let rest = self.sequences.get(self.at..)?;
        let index = self.at + rest.binary_search(&sequence).ok()?;
        (!self.are_gone[index]).then_some(index)
    }
}
