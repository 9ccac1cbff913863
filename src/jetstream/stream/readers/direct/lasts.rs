//! `multi_last`: the last messages of many subjects, at a single point in the stream. *Control
//! path.*
//!
//! The stream keeps changing while the request searches for its subjects and reads their messages.
//! The response therefore reflects the stream as of the end of the search. From then on, a view (a
//! handle that keeps removed messages readable) retains the messages that get replaced.
//!
//! Invariant: unless the request specifies an earlier point, a response that ends with `EOB` omits
//! no subject because of a concurrent write.

use super::{Outcome, Sent, UNREADABLE, WAITING_BYTES_MAX};
use crate::api::MessageRequest;
use crate::stream::Rest;
use crate::stream::readers::Reader;
use crate::stream::readers::get::nanos;
use crate::stream::scan::{Slice, SubjectWalk, Walked, still_matches};
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::budget::price;
use trunkline_base::subject::Pattern;
use trunkline_log::{Filter, Found, Log, Position, Sequence, SubjectId, SubjectState, ViewId};

/// Maximum number of subjects in one request.
const LASTS_MAX: usize = 1024;

/// Maximum number of concurrently arriving messages that a search examines, so that it terminates
/// under any load. Subjects that first appear after these are newer than the request, and may be
/// missing.
const NEW_MESSAGES_MAX: u32 = 1 << 16;

const NO_RESULTS: &[u8] = b"NATS/1.0 404 No Results\r\n\r\n";
const TOO_MANY: &[u8] = b"NATS/1.0 413 Too Many Results\r\n\r\n";
const OVERTAKEN: &[u8] = b"NATS/1.0 500 Too Many Messages Were Replaced\r\n\r\n";

#[derive(Debug)]
pub(super) struct MultiLast {
    walk: SubjectWalk,
    from: Sequence,
    /// The request's `up_to_time`. Cleared once it has been resolved to the sequence `up_to`.
    before_time: Option<u64>,
    /// The last sequence that the results may include.
    up_to: Sequence,
    /// Set during the search, if the request specifies no point.
    present: Option<Present>,
    batch: u64,
    /// Set if the walk's current subject has messages beyond `up_to`. Holds its newest message
    /// found so far that is within `up_to` (or 0), and the sequence at which the search continues.
    older: Option<(Sequence, Sequence)>,
    /// The sequences to send. Sorted once all subjects have been examined.
    found: VecDeque<Sequence>,
    is_sorted: bool,
    /// Opened the first time that sending pauses.
    view: Option<ViewId>,
    sent: Sent,
}

/// The subjects whose last messages are looked up when the search ends.
#[derive(Debug)]
struct Present {
    subjects: BTreeSet<SubjectId>,
    /// The log's change position at the time of the request.
    began_at: Position,
    /// The messages from this sequence on may have subjects that the walk missed.
    unseen: Sequence,
    newcomers: u32,
}

impl MultiLast {
    pub(super) fn new(request: &MessageRequest, log: &Log, batch: u64, sent: Sent) -> MultiLast {
        let patterns = request.multi_last.iter().map(String::as_bytes);
        let patterns: Vec<Pattern<'_>> = patterns.filter_map(Pattern::new).collect();
        let names_point = request.up_to_seq > 0 || request.up_to_time.is_some();
        MultiLast {
            present: (!names_point && !patterns.is_empty()).then(|| Present {
                subjects: BTreeSet::new(),
                began_at: log.changed(),
                unseen: log.next_sequence().max(request.sequence),
                newcomers: 0,
            }),
            // A filter without patterns would match all subjects.
            walk: if patterns.is_empty() {
                SubjectWalk::ended()
            } else {
                SubjectWalk::new(Filter::new(patterns))
            },
            from: request.sequence,
            before_time: request.up_to_time.map(nanos),
            up_to: request.up_to_seq,
            batch: if batch == 0 { u64::MAX } else { batch },
            older: None,
            found: VecDeque::new(),
            is_sorted: false,
            view: None,
            sent,
        }
    }

    pub(super) fn run(&mut self, stream: &mut Reader<'_>, to: &[u8], no_headers: bool) -> Rest {
        if !self.is_sorted
            && let Some(rest) = self.search(stream, to)
        {
            return rest;
        }
        let rest = self.send(stream, to, no_headers);
        match (rest, self.view) {
            (Rest::Idle, Some(view)) => stream.log.views().close(view),
            (Rest::More | Rest::Reading, None) => {
                let left = self.found.iter().copied().collect();
                self.view = Some(stream.log.views().open_for(left));
            }
            (Rest::Idle, None) | (_, Some(_)) => {}
        }
        rest
    }

    /// Does one slice (a bounded amount) of the search. Returns `None` once the messages can be
    /// sent.
    fn search(&mut self, stream: &mut Reader<'_>, to: &[u8]) -> Option<Rest> {
        if let Some(time) = self.before_time {
            let Some(end) = stream.log.find_time(time) else {
                return Some(stream.pause(to));
            };
            self.before_time = None;
            self.up_to = end - 1;
        }
        let mut slice = Slice::new(stream.log, LASTS_MAX);
        while slice.goes_on(stream.log) {
            let rest = match self.walk.step(stream.log) {
                Walked::At(subject, state) => self.look_at(subject, state, stream.log),
                Walked::Searching => {
                    self.older = None;
                    Rest::More
                }
                Walked::End => match &mut self.present {
                    Some(present) => present.visit_new_message(self.walk.filter(), stream.log),
                    None => Rest::Idle,
                },
            };
            let subjects = self.present.as_ref().map_or(0, |it| it.subjects.len());
            if self.found.len() + subjects > LASTS_MAX {
                stream.inform(to, TOO_MANY, b"");
                return Some(Rest::Idle);
            }
            match rest {
                Rest::More => {}
                Rest::Reading => return Some(stream.pause(to)),
                // Too many replies are queued to start sending. Delay the end of the search,
                // because pausing after it would require a view.
                Rest::Idle if stream.replies.bytes() > WAITING_BYTES_MAX => break,
                Rest::Idle => {
                    self.end_search(stream.log);
                    return None;
                }
            }
        }
        Some(Rest::More)
    }

    /// Finds the last message of the walk's current subject.
    fn look_at(&mut self, subject: SubjectId, state: SubjectState, log: &Log) -> Rest {
        let last = if self.present.is_some() || state.last <= self.up_to {
            state.last
        } else {
            let mut name = Vec::new();
            log.subject_name(subject, &mut name);
            let only = Filter::only(&name);
            let (older, from) = self.older.take().unwrap_or_else(|| (0, state.earliest()));
            match log.next(from, &only) {
                Found::Message(sequence) if sequence <= self.up_to => {
                    self.older = Some((sequence, sequence + 1));
                    return Rest::More;
                }
                Found::More(next) if next <= self.up_to => {
                    self.older = Some((older, next));
                    return Rest::of_search(log);
                }
                _ => older,
            }
        };
        if last > 0 && last >= self.from {
            match &mut self.present {
                Some(present) => drop(present.subjects.insert(subject)),
                None => self.found.push_back(last),
            }
        }
        self.walk.pass();
        Rest::More
    }

    fn end_search(&mut self, log: &Log) {
        if let Some(present) = self.present.take() {
            let is_unchanged = log.changed() == present.began_at;
            let last_of = |id: SubjectId| {
                let last = log.subject_state(id)?.last;
                let matches = || is_unchanged || still_matches(id, self.walk.filter(), log);
                (last >= self.from && matches()).then_some(last)
            };
            self.found = present.subjects.into_iter().filter_map(last_of).collect();
            self.up_to = log.state().last;
        }
        self.found.make_contiguous().sort_unstable();
        self.is_sorted = true;
    }

    /// Sends as many of the messages as it can without waiting.
    fn send(&mut self, stream: &mut Reader<'_>, to: &[u8], no_headers: bool) -> Rest {
        if self.view.is_some_and(|it| stream.log.views().is_lost(it)) {
            stream.answer(to, OVERTAKEN, b"");
            return Rest::Idle;
        }
        while let Some(sequence) = self.found.front().copied().filter(|_| self.batch > 0) {
            if stream.replies.bytes() > WAITING_BYTES_MAX {
                return Rest::More;
            }
            let pending = self.found.len() as u64 - 1;
            let batch = Some((pending, self.sent.last));
            match stream.send(to, sequence, self.view, no_headers, batch) {
                Outcome::Reading => return Rest::Reading,
                Outcome::Unreadable => {
                    stream.answer(to, UNREADABLE, b"");
                    return Rest::Idle;
                }
                Outcome::Gone | Outcome::Damaged => {}
                Outcome::Sent(bytes) => {
                    self.batch -= 1;
                    if self.sent.note(sequence, bytes) {
                        self.batch = 0;
                    }
                }
            }
            if let Some(view) = self.view {
                stream.log.views().pass(view, sequence);
            }
            self.found.pop_front();
        }
        if self.sent.last == 0 {
            stream.respond_not_found(to, NO_RESULTS);
            return Rest::Idle;
        }
        let headers = format!(
            "NATS/1.0 204 EOB\r\nNats-Num-Pending: {}\r\nNats-Last-Sequence: {}\r\n\
             Nats-UpTo-Sequence: {}\r\n\r\n",
            self.found.len(),
            self.sent.last,
            self.up_to
        );
        stream.answer(to, headers.as_bytes(), b"");
        Rest::Idle
    }
}

impl Present {
    /// Records the subject of the next matching message that arrived during the search. Returns
    /// [`Rest::Idle`] if there is none.
    fn visit_new_message(&mut self, filter: &Filter, log: &Log) -> Rest {
        if self.newcomers == NEW_MESSAGES_MAX || self.unseen >= log.next_sequence() {
            return Rest::Idle;
        }
        match log.next(self.unseen, filter) {
            Found::End => Rest::Idle,
            Found::More(next) => {
                self.unseen = next;
                Rest::of_search(log)
            }
            Found::Message(sequence) if !log.is_indexed(sequence) => Rest::Reading,
            Found::Message(sequence) => {
                log.meter.count(price::LOOK_UP);
                self.subjects.extend(log.subject_of(sequence));
                (self.unseen, self.newcomers) = (sequence + 1, self.newcomers + 1);
                Rest::More
            }
        }
    }
}
