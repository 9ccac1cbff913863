//! A *scan* finds the retained messages for a new subscription. *Per subscription.*
//!
//! For a persistent session with QoS 1 or 2, the scan is persisted in the log, so it resumes after
//! a restart. Such a scan proceeds in log order, so that one sequence describes its progress.
//!
//! A retained message that is published during a `SUBSCRIBE` may arrive twice. In a cluster and
//! across a link, it can be missed unless both have QoS 1 or 2. A clean session can also miss it if
//! the publisher uses another JetStream.

use super::{Outgoing, Subscribed};
use crate::store_protocol::records::{Addition, Subscription};
use crate::store_protocol::stream_schema::RETAINED;
use std::cmp::Reverse;
use trunkline_base::budget::cost;
use trunkline_base::subject::Pattern;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Filter, ListingCursor, Log, SearchResult, Sequence, SubjectId};
use trunkline_protocols::protocol::mqtt::topic;

/// Approximate limit on the subjects that a persisted scan sorts in memory.
const SORTED_SUBJECTS_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct RetainedScan {
    pub(crate) pattern: Box<[u8]>,
    pub(crate) subscribed: Subscribed,
    filter: Filter,
    search: SearchState,
    /// Messages found but not yet sent, in reverse order.
    pub(crate) found: Vec<(Sequence, SubjectId)>,
    /// For a persisted scan: all messages before this sequence have been sent.
    pub(crate) next: Option<Sequence>,
    /// The scan was started by an earlier connection.
    pub(crate) is_inherited: bool,
}

#[derive(Debug)]
enum SearchState {
    /// Lists the matching subjects from this cursor on. A persisted scan collects all of them
    /// first.
    Subjects(ListingCursor, Vec<SubjectId>),
    /// Walks the messages, if there are too many subjects to sort at once. The replacement of a
    /// retained message gets a sequence after the subscription's start. So `end` is only fixed once
    /// the scan reaches that start.
    Messages {
        from: Sequence,
        end: Option<Sequence>,
    },
    Done,
}

impl RetainedScan {
    pub(crate) fn new(
        subscription: &Subscription<'_>,
        since: Sequence,
        next: Option<Sequence>,
    ) -> RetainedScan {
        let log_patterns: Vec<Vec<u8>> = topic::patterns(subscription.pattern)
            .map(|pattern| [RETAINED, pattern].concat())
            .collect();
        let patterns = log_patterns.iter().filter_map(|bytes| Pattern::new(bytes));

        RetainedScan {
            pattern: subscription.pattern.into(),
            subscribed: Subscribed::from_subscription(subscription, since),
            filter: Filter::new(patterns),
            search: SearchState::Subjects(ListingCursor::default(), Vec::new()),
            found: Vec::new(),
            next,
            is_inherited: false,
        }
    }

    /// The change record that represents the scan in the log, if the scan is persisted.
    pub(crate) fn to_addition(&self) -> Option<Addition<'_>> {
        Some(Addition::ScanStarted {
            subscription: self.subscribed.to_subscription(b"", &self.pattern),
            since: self.subscribed.since,
            next: self.next?,
        })
    }

    /// Searches for more messages once all found ones are sent. Returns `Idle` if there are no
    /// more.
    pub(crate) fn search(&mut self, log: &Log) -> SliceStatus {
        match self.search {
            SearchState::Subjects(ref mut cursor, ref mut subjects) => {
                let cursor = std::mem::take(cursor);
                let subjects = std::mem::take(subjects);
                self.search_subjects(cursor, subjects, log);
            }
            SearchState::Messages { from, end } => return self.search_messages(from, end, log),
            SearchState::Done => return SliceStatus::Idle,
        }
        SliceStatus::More
    }

    fn search_subjects(
        &mut self,
        mut cursor: ListingCursor,
        mut subjects: Vec<SubjectId>,
        log: &Log,
    ) {
        let is_complete = log.subjects(&self.filter, &mut cursor, &mut subjects);

        // A scan that is not persisted sends as it finds. A persisted one first collects all
        // subjects, or switches to walking the messages if there are too many.
        self.search = if is_complete {
            SearchState::Done
        } else if let Some(from) = self.next {
            if subjects.len() <= SORTED_SUBJECTS_MAX {
                SearchState::Subjects(cursor, std::mem::take(&mut subjects))
            } else {
                subjects.clear();
                SearchState::Messages { from, end: None }
            }
        } else {
            SearchState::Subjects(cursor, Vec::new())
        };

        // The subjects that remain are ready to send. Only the last message of each counts.
        log.meter.count(subjects.len() * cost::NODE);
        let first = self.next.unwrap_or(0);
        let last_messages = subjects
            .into_iter()
            .filter_map(|id| Some((log.subject_state(id)?.last, id)));
        self.found
            .extend(last_messages.filter(|(last, _)| *last >= first));
        self.found.sort_unstable_by_key(|(last, _)| Reverse(*last));
        // A subject id that was reused between two calls may have been found twice.
        self.found.dedup();
    }

    fn search_messages(&mut self, from: Sequence, end: Option<Sequence>, log: &Log) -> SliceStatus {
        let is_past_start = from >= self.subscribed.since;
        let end = end.or_else(|| is_past_start.then(|| log.next_sequence()));

        let sequence = match log.next(from, &self.filter) {
            SearchResult::Message(sequence) if end.is_none_or(|end| sequence < end) => sequence,
            SearchResult::More(from) if end.is_none_or(|end| from < end) => {
                self.search = SearchState::Messages { from, end };
                return SliceStatus::from_search(log);
            }
            SearchResult::Message(_) | SearchResult::More(_) | SearchResult::End => {
                return SliceStatus::Idle;
            }
        };

        // Skip a message that a later one has replaced.
        let Some((_, subject, _)) = log.sizes(sequence).next() else {
            return SliceStatus::Reading;
        };
        let state = log.subject_state(subject);
        if state.is_some_and(|state| state.last == sequence) {
            self.found.push((sequence, subject));
        }

        let from = sequence + 1;
        self.search = SearchState::Messages { from, end };
        SliceStatus::More
    }
}

impl Outgoing {
    pub(super) fn apply(&mut self, addition: &Addition<'_>) {
        let scans = &mut self.scans;
        match *addition {
            Addition::ScanStarted {
                subscription,
                since,
                next,
            } => scans.push_back(RetainedScan::new(&subscription, since, Some(next))),
            Addition::ScanPassed { next } => {
                if let Some(first) = scans.front_mut() {
                    first.next = Some(next);
                }
            }
            Addition::ScanEnded { pattern } => {
                let is_match =
                    |scan: &RetainedScan| scan.next.is_some() && *scan.pattern == *pattern;
                if let Some(index) = scans.iter().position(is_match) {
                    scans.remove(index);
                }
            }
            Addition::Stamped { .. } => {}
        }
    }
}
