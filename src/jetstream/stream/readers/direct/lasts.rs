//! `multi_last`: the last messages of many subjects, at a single point in the stream. *Control
//! path.*
//!
//! The stream keeps changing while the request searches for its subjects and reads their messages.
//! The response therefore reflects the stream as of the end of the search. From then on, a view (a
//! handle that keeps removed messages readable) retains the messages that get replaced.
//!
//! Invariant: unless the request specifies an earlier point, a response that ends with `EOB` omits
//! no subject because of a concurrent write. The search for an earlier point has no such
//! protection: a message that is removed before the view opens is left out.

use super::{BatchPosition, SendOutcome, SendProgress, UNREADABLE, WAITING_BYTES_MAX};
use crate::api::MessageRequest;
use crate::stream::SliceStatus;
use crate::stream::readers::Reader;
use crate::stream::readers::get::to_timestamp;
use crate::stream::scan::{LoopBudget, SubjectWalk, WalkStep, still_matches};
use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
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
    /// The last sequence that the results may include. Unknown in [`Phase::FindingTime`] and
    /// [`Phase::Live`].
    up_to: Sequence,
    phase: Phase,
    /// The sequences to send. Sorted once all subjects have been examined.
    found: VecDeque<Sequence>,
    /// Whether a subject's last message lies before `from`. Such a request has paged past its
    /// results, so it ends with `EOB` instead of 404.
    has_earlier_result: bool,
    /// Opened the first time that sending pauses.
    view: Option<ViewId>,
    sent: SendProgress,
}

/// A request goes from `FindingTime` to `Bounded`, and from `Bounded` or `Live` to `Sending`.
#[derive(Debug)]
enum Phase {
    /// Resolves the request's `up_to_time` to a sequence.
    FindingTime(u64),
    /// Searches each subject's last message up to a fixed sequence. The value is set if the walk's
    /// current subject has later messages.
    Bounded(Option<OlderSearch>),
    /// Collects the subjects of a request that specifies no point.
    Live(LiveSearch),
    Sending,
}

/// The outcome of one step of the search.
enum SearchStep {
    Continue,
    /// The search must wait for the disk.
    Reading,
    Finished,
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
        let phase = if let Some(time) = request.up_to_time {
            Phase::FindingTime(to_timestamp(time))
        } else if request.up_to_seq > 0 || patterns.is_empty() {
            Phase::Bounded(None)
        } else {
            Phase::Live(LiveSearch {
                subjects: BTreeSet::new(),
                start_position: log.local_end(),
                next_unscanned: log.next_sequence().max(request.sequence),
                new_messages: 0,
            })
        };

        MultiLast {
            // A filter without patterns would match all subjects.
            walk: if patterns.is_empty() {
                SubjectWalk::finished()
            } else {
                SubjectWalk::new(Filter::new(patterns))
            },
            from: request.sequence,
            up_to: request.up_to_seq,
            phase,
            found: VecDeque::new(),
            has_earlier_result: false,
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
        if !matches!(self.phase, Phase::Sending)
            && let ControlFlow::Break(status) = self.search(reader, reply)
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

    /// Does one slice (a bounded amount) of the search. Continues once the messages can be sent,
    /// and otherwise breaks with the request's status.
    fn search(&mut self, reader: &mut Reader<'_>, reply: &[u8]) -> ControlFlow<SliceStatus> {
        if let Phase::FindingTime(time) = self.phase {
            let Some(end) = reader.log.find_time(time) else {
                return ControlFlow::Break(reader.yield_search(reply));
            };
            self.up_to = end - 1;
            self.phase = Phase::Bounded(None);
        }

        let mut budget = LoopBudget::new(reader.log, MAX_SUBJECTS);
        while budget.try_continue(reader.log) {
            let step = self.search_step(reader.log);
            let subject_count = match &self.phase {
                Phase::Live(live) => live.subjects.len(),
                _ => self.found.len(),
            };
            if subject_count > MAX_SUBJECTS {
                reader.respond_informational(reply, TOO_MANY_RESULTS, b"");
                return ControlFlow::Break(SliceStatus::Idle);
            }

            match step {
                SearchStep::Continue => {}
                SearchStep::Reading => return ControlFlow::Break(reader.yield_search(reply)),
                // Too many replies are queued to start sending. Delay the end of the search,
                // because pausing after it would require a view.
                SearchStep::Finished if reader.replies.bytes() > WAITING_BYTES_MAX => break,
                SearchStep::Finished => {
                    self.finish_search(reader.log);
                    return ControlFlow::Continue(());
                }
            }
        }
        ControlFlow::Break(SliceStatus::More)
    }

    fn search_step(&mut self, log: &Log) -> SearchStep {
        match (self.walk.step(log), &mut self.phase) {
            (_, Phase::FindingTime(_) | Phase::Sending) => unreachable!("no walk is in progress"),

            (WalkStep::At(subject, state), Phase::Live(live)) => {
                if state.last >= self.from.max(1) {
                    live.subjects.insert(subject);
                } else if state.last > 0 {
                    self.has_earlier_result = true;
                }
                self.walk.advance();
            }
            (WalkStep::Searching, Phase::Live(_)) => {}
            (WalkStep::End, Phase::Live(live)) => {
                return live.visit_new_message(self.walk.filter(), log);
            }

            (WalkStep::At(subject, state), Phase::Bounded(older)) => {
                let last = match find_last_up_to(self.up_to, subject, state, older, log) {
                    ControlFlow::Continue(last) => last,
                    ControlFlow::Break(step) => return step,
                };
                if last >= self.from.max(1) {
                    self.found.push_back(last);
                } else if last > 0 {
                    self.has_earlier_result = true;
                }
                self.walk.advance();
            }
            (WalkStep::Searching, Phase::Bounded(older)) => *older = None,
            (WalkStep::End, Phase::Bounded(_)) => return SearchStep::Finished,
        }
        SearchStep::Continue
    }

    fn finish_search(&mut self, log: &Log) {
        if let Phase::Live(live_search) = std::mem::replace(&mut self.phase, Phase::Sending) {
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

        if self.sent.last == 0 && !self.has_earlier_result {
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

/// Continues with the subject's last message that is not beyond `up_to`, or 0. Breaks if that takes
/// further calls, between which `progress` keeps the position.
fn find_last_up_to(
    up_to: Sequence,
    subject: SubjectId,
    state: SubjectState,
    progress: &mut Option<OlderSearch>,
    log: &Log,
) -> ControlFlow<SearchStep, Sequence> {
    if state.last <= up_to {
        return ControlFlow::Continue(state.last);
    }

    let mut name = Vec::new();
    log.subject_name(subject, &mut name);
    let older = progress.take().unwrap_or_else(|| OlderSearch {
        found: 0,
        next: state.first_lower_bound(),
    });
    match log.next(older.next, &Filter::exact(&name)) {
        SearchResult::Message(found) if found <= up_to => {
            let next = found + 1;
            *progress = Some(OlderSearch { found, next });
            ControlFlow::Break(SearchStep::Continue)
        }
        SearchResult::More(next) if next <= up_to => {
            *progress = Some(OlderSearch { next, ..older });
            ControlFlow::Break(SearchStep::after_partial_search(log))
        }
        _ => ControlFlow::Continue(older.found),
    }
}

impl SearchStep {
    fn after_partial_search(log: &Log) -> SearchStep {
        match SliceStatus::from_search(log) {
            SliceStatus::Reading => SearchStep::Reading,
            SliceStatus::More | SliceStatus::Idle => SearchStep::Continue,
        }
    }
}

impl LiveSearch {
    /// Records the subject of the next matching message that arrived during the search. Returns
    /// [`SearchStep::Finished`] if there is none.
    fn visit_new_message(&mut self, filter: &Filter, log: &Log) -> SearchStep {
        if self.new_messages == NEW_MESSAGES_MAX || self.next_unscanned >= log.next_sequence() {
            return SearchStep::Finished;
        }

        match log.next(self.next_unscanned, filter) {
            SearchResult::End => SearchStep::Finished,
            SearchResult::More(next) => {
                self.next_unscanned = next;
                SearchStep::after_partial_search(log)
            }
            SearchResult::Message(sequence) if !log.is_indexed(sequence) => SearchStep::Reading,
            SearchResult::Message(sequence) => {
                log.meter.count(cost::LOOKUP);
                self.subjects.extend(log.subject_of(sequence));
                self.next_unscanned = sequence + 1;
                self.new_messages += 1;
                SearchStep::Continue
            }
        }
    }
}
