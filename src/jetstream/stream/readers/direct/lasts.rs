//! `multi_last`: the last messages of many subjects, at a single point in the stream. *Control
//! path.*
//!
//! The stream keeps changing while the request searches for its subjects and reads their messages.
//! The response therefore reflects the stream as of the end of the search. From then on, a view (a
//! handle that keeps removed messages readable) retains the messages that get replaced.
//!
//! Invariant: unless the request specifies an earlier point, a response that ends with `EOB` omits
//! no subject because of a concurrent write.

use super::{BatchPosition, SendOutcome, SendProgress, UNREADABLE, WAITING_BYTES_MAX};
use crate::api::MessageRequest;
use crate::stream::SliceStatus;
use crate::stream::readers::Reader;
use crate::stream::readers::get::to_timestamp;
use crate::stream::scan::{LoopBudget, SubjectWalk, WalkStep, still_matches};
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::budget::cost;
use trunkline_base::subject::Pattern;
use trunkline_log::{
    Filter, Log, Position, SearchResult, Sequence, SubjectId, SubjectState, ViewId,
};

/// Maximum number of subjects in one request.
const MAX_SUBJECTS: usize = 1024;

/// Maximum number of concurrently arriving messages that a search examines, so that it terminates
/// under any load. Subjects that first appear after these are newer than the request, and may be
/// missing.
const NEW_MESSAGES_MAX: u32 = 1 << 16;

const NO_RESULTS: &[u8] = b"NATS/1.0 404 No Results\r\n\r\n";
const TOO_MANY_RESULTS: &[u8] = b"NATS/1.0 413 Too Many Results\r\n\r\n";
const TOO_MANY_REPLACED: &[u8] = b"NATS/1.0 500 Too Many Messages Were Replaced\r\n\r\n";

#[derive(Debug)]
pub(super) struct MultiLast {
    walk: SubjectWalk,
    from: Sequence,
    /// The request's `up_to_time`. Cleared once it has been resolved to the sequence `up_to`.
    before_time: Option<u64>,
    /// The last sequence that the results may include.
    up_to: Sequence,
    /// Set during the search, if the request specifies no point.
    live_search: Option<LiveSearch>,
    /// Set if the walk's current subject has messages beyond `up_to`.
    older_search: Option<OlderSearch>,
    /// The sequences to send. Sorted once all subjects have been examined.
    found: VecDeque<Sequence>,
    is_search_done: bool,
    /// Opened the first time that sending pauses.
    view: Option<ViewId>,
    sent: SendProgress,
}

/// The search for a subject's last message that is not beyond `up_to`.
#[derive(Debug)]
struct OlderSearch {
    /// The newest such message found so far, or 0.
    found: Sequence,
    /// The sequence at which the search continues.
    next: Sequence,
}

/// The subjects whose last messages are looked up when the search ends.
#[derive(Debug)]
struct LiveSearch {
    subjects: BTreeSet<SubjectId>,
    /// The log's change position at the time of the request.
    start_position: Position,
    /// The messages from this sequence on may have subjects that the walk missed.
    next_unscanned: Sequence,
    new_messages: u32,
}

impl MultiLast {
    pub(super) fn new(request: &MessageRequest, log: &Log, sent: SendProgress) -> MultiLast {
        let subjects = request.multi_last.iter().map(String::as_bytes);
        let patterns: Vec<Pattern<'_>> = subjects.filter_map(Pattern::new).collect();
        let has_upper_bound = request.up_to_seq > 0 || request.up_to_time.is_some();

        MultiLast {
            live_search: (!has_upper_bound && !patterns.is_empty()).then(|| LiveSearch {
                subjects: BTreeSet::new(),
                start_position: log.local_end(),
                next_unscanned: log.next_sequence().max(request.sequence),
                new_messages: 0,
            }),
            // A filter without patterns would match all subjects.
            walk: if patterns.is_empty() {
                SubjectWalk::finished()
            } else {
                SubjectWalk::new(Filter::new(patterns))
            },
            from: request.sequence,
            before_time: request.up_to_time.map(to_timestamp),
            up_to: request.up_to_seq,
            older_search: None,
            found: VecDeque::new(),
            is_search_done: false,
            view: None,
            sent,
        }
    }

    pub(super) fn run(
        &mut self,
        reader: &mut Reader<'_>,
        reply: &[u8],
        no_headers: bool,
    ) -> SliceStatus {
        if !self.is_search_done
            && let Some(status) = self.search(reader, reply)
        {
            return status;
        }

        // While sending is paused, a view keeps the unsent messages readable.
        let status = self.send(reader, reply, no_headers);
        match (status, self.view) {
            (SliceStatus::Idle, Some(view)) => reader.log.views().close(view),
            (SliceStatus::More | SliceStatus::Reading, None) => {
                let unsent = self.found.iter().copied().collect();
                self.view = Some(reader.log.views().open_selection(unsent));
            }
            (SliceStatus::Idle, None) | (_, Some(_)) => {}
        }
        status
    }

    /// Does one slice (a bounded amount) of the search. Returns `None` once the messages can be
    /// sent.
    fn search(&mut self, reader: &mut Reader<'_>, reply: &[u8]) -> Option<SliceStatus> {
        if let Some(time) = self.before_time {
            let Some(end) = reader.log.find_time(time) else {
                return Some(reader.yield_search(reply));
            };
            self.before_time = None;
            self.up_to = end - 1;
        }

        let mut budget = LoopBudget::new(reader.log, MAX_SUBJECTS);
        while budget.try_continue(reader.log) {
            let status = match self.walk.step(reader.log) {
                WalkStep::At(subject, state) => self.find_last(subject, state, reader.log),
                WalkStep::Searching => {
                    self.older_search = None;
                    SliceStatus::More
                }
                WalkStep::End => match &mut self.live_search {
                    Some(live_search) => {
                        live_search.visit_new_message(self.walk.filter(), reader.log)
                    }
                    None => SliceStatus::Idle,
                },
            };

            let live_search = self.live_search.as_ref();
            let live_subjects = live_search.map_or(0, |search| search.subjects.len());
            if self.found.len() + live_subjects > MAX_SUBJECTS {
                reader.respond_informational(reply, TOO_MANY_RESULTS, b"");
                return Some(SliceStatus::Idle);
            }
            match status {
                SliceStatus::More => {}
                SliceStatus::Reading => return Some(reader.yield_search(reply)),
                // Too many replies are queued to start sending. Delay the end of the search,
                // because pausing after it would require a view.
                SliceStatus::Idle if reader.replies.bytes() > WAITING_BYTES_MAX => break,
                SliceStatus::Idle => {
                    self.finish_search(reader.log);
                    return None;
                }
            }
        }
        Some(SliceStatus::More)
    }

    /// Finds the last message of the walk's current subject.
    fn find_last(&mut self, subject: SubjectId, state: SubjectState, log: &Log) -> SliceStatus {
        let last = if self.live_search.is_some() || state.last <= self.up_to {
            state.last
        } else {
            let mut name = Vec::new();
            log.subject_name(subject, &mut name);
            let filter = Filter::exact(&name);
            let mut older = self.older_search.take().unwrap_or_else(|| OlderSearch {
                found: 0,
                next: state.first_lower_bound(),
            });

            match log.next(older.next, &filter) {
                SearchResult::Message(found) if found <= self.up_to => {
                    let next = found + 1;
                    self.older_search = Some(OlderSearch { found, next });
                    return SliceStatus::More;
                }
                SearchResult::More(next) if next <= self.up_to => {
                    older.next = next;
                    self.older_search = Some(older);
                    return SliceStatus::from_search(log);
                }
                _ => older.found,
            }
        };

        if last > 0 && last >= self.from {
            match &mut self.live_search {
                Some(live_search) => drop(live_search.subjects.insert(subject)),
                None => self.found.push_back(last),
            }
        }
        self.walk.advance();
        SliceStatus::More
    }

    fn finish_search(&mut self, log: &Log) {
        if let Some(live_search) = self.live_search.take() {
            let is_unchanged = log.local_end() == live_search.start_position;
            debug_assert!(
                self.found.is_empty(),
                "a live search collects only subjects"
            );
            for id in live_search.subjects {
                if let Some(state) = log.subject_state(id)
                    && state.last >= self.from
                    && (is_unchanged || still_matches(id, self.walk.filter(), log))
                {
                    self.found.push_back(state.last);
                }
            }
            self.up_to = log.state().last;
        }

        self.found.make_contiguous().sort_unstable();
        self.is_search_done = true;
    }

    /// Sends as many of the messages as it can without waiting.
    fn send(&mut self, reader: &mut Reader<'_>, reply: &[u8], no_headers: bool) -> SliceStatus {
        if self
            .view
            .is_some_and(|view| reader.log.views().is_lost(view))
        {
            reader.respond(reply, TOO_MANY_REPLACED, b"");
            return SliceStatus::Idle;
        }

        while !self.sent.is_complete()
            && let Some(&sequence) = self.found.front()
        {
            if reader.replies.bytes() > WAITING_BYTES_MAX {
                return SliceStatus::More;
            }

            let batch = Some(BatchPosition {
                pending: self.found.len() as u64 - 1,
                previous: self.sent.last,
            });
            match reader.send(reply, sequence, self.view, no_headers, batch) {
                SendOutcome::Reading => return SliceStatus::Reading,
                SendOutcome::Unreadable => {
                    reader.respond(reply, UNREADABLE, b"");
                    return SliceStatus::Idle;
                }
                SendOutcome::Gone | SendOutcome::Damaged => {}
                SendOutcome::Sent(bytes) => self.sent.record(sequence, bytes),
            }

            if let Some(view) = self.view {
                reader.log.views().advance_past(view, sequence);
            }
            self.found.pop_front();
        }

        if self.sent.last == 0 {
            reader.respond_not_found(reply, NO_RESULTS);
            return SliceStatus::Idle;
        }
        let headers = format!(
            "NATS/1.0 204 EOB\r\nNats-Num-Pending: {}\r\nNats-Last-Sequence: {}\r\n\
             Nats-UpTo-Sequence: {}\r\n\r\n",
            self.found.len(),
            self.sent.last,
            self.up_to
        );
        reader.respond(reply, headers.as_bytes(), b"");
        SliceStatus::Idle
    }
}

impl LiveSearch {
    /// Records the subject of the next matching message that arrived during the search. Returns
    /// [`SliceStatus::Idle`] if there is none.
    fn visit_new_message(&mut self, filter: &Filter, log: &Log) -> SliceStatus {
        if self.new_messages == NEW_MESSAGES_MAX || self.next_unscanned >= log.next_sequence() {
            return SliceStatus::Idle;
        }

        match log.next(self.next_unscanned, filter) {
            SearchResult::End => SliceStatus::Idle,
            SearchResult::More(next) => {
                self.next_unscanned = next;
                SliceStatus::from_search(log)
            }
            SearchResult::Message(sequence) if !log.is_indexed(sequence) => SliceStatus::Reading,
            SearchResult::Message(sequence) => {
                log.meter.count(cost::LOOKUP);
                self.subjects.extend(log.subject_of(sequence));
                self.next_unscanned = sequence + 1;
                self.new_messages += 1;
                SliceStatus::More
            }
        }
    }
}
