//! Tracks the next message that a consumer delivers for the first time, and how many are left. *Hot
//! path.*
//!
//! Invariants
//! - The number of messages left is exact once [`Cursor::prepare`] has finished. Appends, removals
//!   and deliveries keep it up to date. It is only recounted if the cursor's segment is dropped.
//! - With the last-per-subject policy, the cursor lists the last message of each subject as of the
//!   consumer's creation. After that list, it continues like any other cursor.

mod ahead;
mod last_per_subject;

pub(super) use ahead::Lookahead;

use super::RunState;
use super::config::DeliverPolicy;
use last_per_subject::LastPerSubjectList;
use trunkline_log::{
    CountCursor, Filter, LeadingSegment, ListingCursor, Log, MatchCache, RELEASED_SEQUENCES_MAX,
    SearchResult, Sequence,
};

#[derive(Debug)]
pub(super) struct Cursor {
    filter: Filter,
    /// The first sequence not yet examined.
    next: Sequence,
    preparation: Preparation,
    /// The number of matching messages at or after `next`, excluding those in `last_per_subject`.
    remaining: u64,
    /// The last-per-subject messages that are still to be delivered.
    last_per_subject: Option<Box<LastPerSubjectList>>,
    /// Caches which subjects match, while the cursor lags far behind.
    match_cache: Option<Box<MatchCache>>,
}

/// The preparation that remains before the first delivery.
#[derive(Debug)]
enum Preparation {
    /// Find the first message stored at or after this time.
    FindTime(u64),
    /// Scan the subjects for the last message of each. If `only_last` is set, keep only the newest
    /// of those messages.
    ScanSubjects {
        at: ListingCursor,
        only_last: bool,
    },
    /// Count the matching messages that remain.
    Count(CountCursor),
    Done,
}

/// The result of searching for the next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeekResult {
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
        // After data loss, a stream skips a range of sequences. Its last sequence then has no
        // message, so the last message must be searched for.
        let has_skipped = || {
            let skipped = end.saturating_sub(RELEASED_SEQUENCES_MAX);
            state.first < skipped && log.first_in(skipped, state.last).is_none()
        };

        let next = match policy {
            DeliverPolicy::All => state.first,
            DeliverPolicy::New => end,
            DeliverPolicy::Last if filter.is_all() && !has_skipped() => state.last,
            DeliverPolicy::Last | DeliverPolicy::LastPerSubject => {
                let mut cursor = Cursor::starting_at(filter, state.first);
                cursor.start_subject_scan(end, policy == DeliverPolicy::Last);
                return cursor;
            }
            // A start beyond the end of the stream is kept.
            DeliverPolicy::ByStartSequence => start,
            DeliverPolicy::ByStartTime => match log.find_time(start) {
                Some(first) => first,
                None => {
                    let mut cursor = Cursor::starting_at(filter, state.first);
                    cursor.preparation = Preparation::FindTime(start);
                    return cursor;
                }
            },
        };
        Cursor::starting_at(filter, next.max(state.first))
    }

    /// Makes [`Cursor::prepare`] list the last message of each subject before `end`.
    fn start_subject_scan(&mut self, end: Sequence, only_last: bool) {
        self.last_per_subject = Some(LastPerSubjectList::ending_at(end));
        let at = ListingCursor::default();
        self.preparation = Preparation::ScanSubjects { at, only_last };
    }

    /// Creates a cursor that resumes at `next`.
    pub(super) fn starting_at(filter: Filter, next: Sequence) -> Cursor {
        Cursor {
            filter,
            next,
            preparation: Preparation::Count(CountCursor::new(next)),
            remaining: 0,
            last_per_subject: None,
            match_cache: None,
        }
    }

    /// Resumes a cursor within the last-per-subject messages before `last_per_subject_end`.
    /// Subjects that have since received newer messages are omitted, because the newer messages are
    /// delivered later.
    pub(super) fn resume_last_per_subject(
        filter: Filter,
        next: Sequence,
        last_per_subject_end: Sequence,
    ) -> Cursor {
        let mut cursor = Cursor::starting_at(filter, next);
        if next < last_per_subject_end {
            cursor.start_subject_scan(last_per_subject_end, false);
        }
        cursor
    }

    /// Returns the approximate memory used by the match cache and the last-per-subject list,
    /// including entries not found yet.
    pub(super) fn bytes(&self) -> usize {
        let list = self.last_per_subject.as_deref();
        let list_bytes = list.map_or(0, LastPerSubjectList::bytes);
        list_bytes + self.match_cache.as_deref().map_or(0, MatchCache::bytes)
    }

    pub(super) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Returns the first sequence not yet examined.
    pub(super) fn next(&self) -> Sequence {
        self.next
    }

    /// Returns the end of the last-per-subject range, or 0 if the cursor is past it.
    pub(super) fn last_per_subject_end(&self) -> Sequence {
        self.last_per_subject.as_ref().map_or(0, |list| list.end)
    }

    /// Returns the number of messages left to deliver.
    pub(super) fn remaining(&self) -> u64 {
        let list = self.last_per_subject.as_ref();
        self.remaining + list.map_or(0, |list| list.remaining)
    }

    /// Whether [`Cursor::prepare`] has finished.
    pub(super) fn is_prepared(&self) -> bool {
        matches!(self.preparation, Preparation::Done)
    }

    /// Whether the start position of the deliver policy has been resolved.
    pub(super) fn is_positioned(&self) -> bool {
        match self.preparation {
            Preparation::FindTime(_) => false,
            Preparation::ScanSubjects { only_last, .. } => !only_last,
            Preparation::Count(_) | Preparation::Done => true,
        }
    }

    /// Does one slice of the preparation for the first delivery. Returns [`RunState::Idle`] when
    /// finished.
    #[inline]
    pub(super) fn prepare(&mut self, log: &Log) -> RunState {
        match &mut self.preparation {
            Preparation::Done => return RunState::Idle,
            Preparation::FindTime(time) => match log.find_time(*time) {
                Some(first) => self.restart(first.max(self.next)),
                None => return RunState::Reading,
            },
            Preparation::Count(count_cursor) => {
                let Some(found) = log.count(count_cursor, &self.filter) else {
                    return RunState::after_search(log);
                };
                self.remaining = found;
                self.preparation = Preparation::Done;
                return RunState::Idle;
            }
            Preparation::ScanSubjects { at, only_last } => {
                let only_last = *only_last;
                let mut found = Vec::new();
                let is_complete = log.subjects(&self.filter, at, &mut found);
                if let Some(list) = &mut self.last_per_subject {
                    list.add(log, self.next, &found);
                }
                if is_complete {
                    self.finish_subject_scan(only_last);
                }
            }
        }
        RunState::MoreWork
    }

    fn finish_subject_scan(&mut self, only_last: bool) {
        let Some(list) = &mut self.last_per_subject else {
            return;
        };
        list.finish();

        if only_last {
            let last = list.is_removed.iter().rposition(|is_removed| !is_removed);
            self.next = last.map_or(self.next, |index| list.sequences[index]);
            self.last_per_subject = None;
            self.preparation = Preparation::Count(CountCursor::new(self.next));
        } else {
            self.next = list.peek().unwrap_or(list.end);
            self.preparation = Preparation::Count(CountCursor::new(list.end));
            self.drop_list_if_done();
        }
    }

    /// Returns the next message without consuming it. [`Cursor::advance`] consumes it.
    pub(super) fn peek(&mut self, log: &Log) -> PeekResult {
        if let Some(sequence) = self.last_per_subject.as_mut().and_then(|list| list.peek()) {
            return PeekResult::Message(sequence);
        }

        match log.next(self.next, &self.filter) {
            SearchResult::Message(sequence) => {
                self.next = sequence;
                PeekResult::Message(sequence)
            }
            SearchResult::More(sequence) => {
                self.next = sequence;
                PeekResult::Searching
            }
            SearchResult::End => {
                self.next = self.next.max(log.state().last + 1);
                PeekResult::End
            }
        }
    }

    /// Advances past the message that [`Cursor::peek`] returned.
    pub(super) fn advance(&mut self, sequence: Sequence) {
        self.next = sequence + 1;
        match &mut self.last_per_subject {
            Some(list) => {
                list.next_index += 1;
                list.remaining -= 1;
                self.drop_list_if_done();
            }
            None => self.remaining = self.remaining.saturating_sub(1),
        }
    }

    fn drop_list_if_done(&mut self) {
        if let Some(list) = self.last_per_subject.take_if(|list| list.remaining == 0) {
            self.next = list.end;
        }
    }

    /// Handles `count` appended, matching messages with consecutive sequences. Returns how many of
    /// them the cursor will deliver.
    #[inline]
    pub(super) fn handle_append(&mut self, first: Sequence, count: u64) -> u64 {
        let deliverable = count.saturating_sub(self.next.saturating_sub(first));
        // If the cursor is still being prepared, its count will include these messages.
        if self.is_prepared() {
            self.remaining += deliverable;
        }
        deliverable
    }

    /// Handles the removal of a matching message. Returns whether it is known to have been ahead of
    /// the cursor.
    pub(super) fn handle_removal(&mut self, sequence: Sequence) -> bool {
        let is_scanning = matches!(self.preparation, Preparation::ScanSubjects { .. });
        let was_ahead = !is_scanning && self.is_positioned() && self.will_deliver(sequence);

        match (&mut self.last_per_subject, &mut self.preparation) {
            (Some(list), _) if sequence < list.end => {
                if is_scanning {
                    list.removed_early.push(sequence);
                } else {
                    list.handle_removal(sequence);
                    self.drop_list_if_done();
                }
            }
            (_, Preparation::Count(count)) => count.record_removal(sequence),
            (_, Preparation::Done) if sequence >= self.next => {
                self.remaining = self.remaining.saturating_sub(1)
            }
            _ => {}
        }
        was_ahead
    }

    /// Handles the removal of the log's oldest segment, in which `matching` messages matched.
    pub(super) fn handle_segment_dropped(&mut self, segment: &LeadingSegment, matching: u64) {
        let list = self.last_per_subject.as_ref();
        let counted_from = list.map_or(self.next, |list| list.end);

        match &mut self.preparation {
            Preparation::FindTime(_) => return,
            Preparation::ScanSubjects { .. } => {
                let list = self
                    .last_per_subject
                    .as_mut()
                    .expect("a cursor that scans subjects has a last-per-subject list");
                list.dropped_early_through = segment.last;
                return;
            }
            Preparation::Count(_) | Preparation::Done if counted_from > segment.last => {}
            Preparation::Done if counted_from <= segment.first => {
                self.remaining = self.remaining.saturating_sub(matching);
            }
            // The segment holds the cursor, or a count is in progress: count again.
            preparation => *preparation = Preparation::Count(CountCursor::new(counted_from)),
        }

        if let Some(list) = &mut self.last_per_subject {
            list.remove_up_to(segment.last);
            self.drop_list_if_done();
        }
    }

    /// Whether a matching message still awaits its first delivery.
    pub(super) fn will_deliver(&self, sequence: Sequence) -> bool {
        let is_scanning = matches!(self.preparation, Preparation::ScanSubjects { .. });
        match &self.last_per_subject {
            Some(list) if sequence < list.end => is_scanning || list.find(sequence).is_some(),
            _ => sequence >= self.next,
        }
    }

    /// Skips ahead, given that no message before `first` matches.
    pub(super) fn skip_to(&mut self, first: Sequence) {
        assert!(
            self.last_per_subject.is_none(),
            "the lasts decide about the place"
        );
        self.next = self.next.max(first);
    }

    /// Moves the cursor to `next` for a reset of its consumer. A cursor that has not finished the
    /// last message of each subject still leaves out the older ones.
    pub(super) fn reset(&mut self, next: Sequence) {
        let end = if self.is_positioned() {
            self.last_per_subject_end()
        } else {
            0
        };
        *self = Cursor::resume_last_per_subject(std::mem::take(&mut self.filter), next, end);
    }

    /// Moves the cursor to `next`, backwards or forwards.
    pub(super) fn restart(&mut self, next: Sequence) {
        *self = Cursor::starting_at(std::mem::take(&mut self.filter), next);
    }

    /// Replaces the filter, keeping the position.
    pub(super) fn set_filter(&mut self, filter: Filter) {
        let new = Cursor::resume_last_per_subject(filter, self.next, self.last_per_subject_end());
        let old = std::mem::replace(self, new);

        // A start position that is not resolved yet must still be resolved.
        match (old.preparation, &mut self.preparation) {
            (Preparation::FindTime(time), preparation) => {
                *preparation = Preparation::FindTime(time)
            }
            (
                Preparation::ScanSubjects { only_last, .. },
                Preparation::ScanSubjects { only_last: new, .. },
            ) => *new = only_last,
            _ => {}
        }
    }
}
