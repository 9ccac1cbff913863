//! A *scan* finds the retained messages for a new subscription. *Per subscription.*
//!
//! For a persistent session with QoS 1 or 2, the scan is persisted in the log, so it resumes after
//! a restart. Such a scan proceeds in log order, so that one sequence describes its progress.

use super::{Outgoing, Subscribed};
use crate::store_protocol::records::{Addition, Subscription};
use crate::store_protocol::stream_schema::RETAINED;
use std::cmp::Reverse;
use trunkline_base::budget::price;
use trunkline_base::subject::Pattern;
use trunkline_jetstream::stream::Rest;
use trunkline_log::{Filter, Found, Listing, Log, Sequence, SubjectId};
use trunkline_protocols::protocol::mqtt::topic;

/// Approximate limit on the subjects that a persisted scan sorts in memory.
const SORTED_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct RetainedScan {
    pub(crate) pattern: Box<[u8]>,
    pub(crate) subscribed: Subscribed,
    filter: Filter,
    search: Search,
    /// Messages found but not yet sent, in reverse order.
    pub(crate) found: Vec<(Sequence, SubjectId)>,
    /// For a persisted scan: all messages before this sequence have been sent.
    pub(crate) next: Option<Sequence>,
    /// The scan was started by an earlier connection.
    pub(crate) is_inherited: bool,
}

#[derive(Debug)]
enum Search {
    /// Lists the matching subjects from this cursor on. A persisted scan collects all of them
    /// first.
    Subjects(Listing, Vec<SubjectId>),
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
        let stored: Vec<Vec<u8>> = topic::patterns(subscription.pattern)
            .map(|it| [RETAINED, it].concat())
            .collect();
        RetainedScan {
            pattern: subscription.pattern.into(),
            subscribed: Subscribed::of(subscription, since),
            filter: Filter::new(stored.iter().filter_map(|it| Pattern::new(it))),
            search: Search::Subjects(Listing::default(), Vec::new()),
            found: Vec::new(),
            next,
            is_inherited: false,
        }
    }

    /// The change record that represents the scan in the log, if the scan is persisted.
    pub(crate) fn saved(&self) -> Option<Addition<'_>> {
        Some(Addition::ScanBegun {
            subscription: self.subscribed.to(b"", &self.pattern),
            since: self.subscribed.since,
            next: self.next?,
        })
    }

    /// Searches for more messages once all found ones are sent. Returns `Idle` if there are no
    /// more.
    pub(crate) fn search(&mut self, log: &Log) -> Rest {
        match self.search {
            Search::Subjects(ref mut at, ref mut subjects) => {
                let at = std::mem::take(at);
                let subjects = std::mem::take(subjects);
                self.search_subjects(at, subjects, log);
            }
            Search::Messages { from, end } => return self.search_messages(from, end, log),
            Search::Done => return Rest::Idle,
        }
        Rest::More
    }

    fn search_subjects(&mut self, mut at: Listing, mut subjects: Vec<SubjectId>, log: &Log) {
        let is_all = log.subjects(&self.filter, &mut at, &mut subjects);
        // A scan that is not persisted sends as it finds. A persisted one first collects all
        // subjects, or switches to walking the messages if there are too many.
        self.search = match self.next {
            _ if is_all => Search::Done,
            None => Search::Subjects(at, Vec::new()),
            Some(_) if subjects.len() <= SORTED_MAX => {
                Search::Subjects(at, std::mem::take(&mut subjects))
            }
            Some(from) => {
                subjects.clear();
                Search::Messages { from, end: None }
            }
        };
        log.meter.count(subjects.len() * price::NODE);
        let first = self.next.unwrap_or(0);
        let lasts = subjects
            .into_iter()
            .filter_map(|id| Some((log.subject_state(id)?.last, id)));
        self.found.extend(lasts.filter(|(last, _)| *last >= first));
        self.found.sort_unstable_by_key(|(last, _)| Reverse(*last));
        // A subject id that was reused between two calls may have been found twice.
        self.found.dedup();
    }

    fn search_messages(&mut self, from: Sequence, end: Option<Sequence>, log: &Log) -> Rest {
        let is_behind = from >= self.subscribed.since;
        let end = end.or_else(|| is_behind.then(|| log.next_sequence()));
        let sequence = match log.next(from, &self.filter) {
            Found::Message(sequence) if end.is_none_or(|end| sequence < end) => sequence,
            Found::More(from) if end.is_none_or(|end| from < end) => {
                self.search = Search::Messages { from, end };
                return Rest::of_search(log);
            }
            Found::Message(_) | Found::More(_) | Found::End => return Rest::Idle,
        };
        let Some((_, subject, _)) = log.sizes(sequence).next() else {
            return Rest::Reading;
        };
        let state = log.subject_state(subject);
        if state.is_some_and(|state| state.last == sequence) {
            self.found.push((sequence, subject));
        }
        let from = sequence + 1;
        self.search = Search::Messages { from, end };
        Rest::More
    }
}

impl Outgoing {
    pub(super) fn apply(&mut self, addition: &Addition<'_>) {
        let scans = &mut self.scans;
        match *addition {
            Addition::ScanBegun {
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
                let is_it = |scan: &RetainedScan| scan.next.is_some() && *scan.pattern == *pattern;
                if let Some(place) = scans.iter().position(is_it) {
                    scans.remove(place);
                }
            }
            Addition::Stamped { .. } => {}
        }
    }
}
