//! Reads a single message, for `STREAM.MSG.GET` and for direct gets.

use super::Reader;
use crate::api::{self, MessageGetResponse, MessageRequest, Server};
use crate::errors::{ApiError, NO_MESSAGE_FOUND, STREAM_GENERAL, STREAM_STORE_FAILED};
use crate::json::Time;
use crate::stream::scan::still_matches;
use crate::stream::{Request, Rest};
use std::fmt::Debug;
use trunkline_base::subject::Pattern;
use trunkline_log::{Filter, Found, Listing, Log, Lookup, Sequence, SubjectId};

/// The search for the message that a request selects.
#[derive(Debug)]
pub(in crate::stream) enum Search {
    /// Exactly this sequence.
    Exactly(Sequence),
    /// The first matching message at or after this sequence.
    Next(Filter, Sequence),
    /// The first matching message at or after this time.
    Since(Filter, u64),
    /// The last matching message.
    Last {
        filter: Filter,
        at: Listing,
        /// The candidates: from each slice (bounded step) of the search, the subject with the
        /// newest message.
        subjects: Vec<SubjectId>,
        /// How many more times the search may restart because one of `subjects` lost its messages.
        restarts: u8,
    },
    /// The requested subject is invalid.
    Nothing,
}

impl Search {
    pub(in crate::stream) fn new(request: &MessageRequest) -> Search {
        let next = match &*request.next {
            "" => None,
            next => Some(filter(next)),
        };
        match (next, request.start_time) {
            // A filter was given, but it is invalid.
            (Some(None), _) => return Search::Nothing,
            (next, Some(time)) => {
                return Search::Since(next.flatten().unwrap_or_default(), nanos(time));
            }
            (Some(Some(filter)), None) => return Search::Next(filter, request.sequence),
            (None, None) if request.sequence > 0 => return Search::Exactly(request.sequence),
            (None, None) => {}
        }
        filter(&request.last).map_or(Search::Nothing, Search::last)
    }

    pub(super) fn last(filter: Filter) -> Search {
        Search::Last {
            filter,
            at: Listing::default(),
            subjects: Vec::new(),
            restarts: 3,
        }
    }

    /// Whether this search scans the message index, and may therefore wait for a disk read. The
    /// other searches only pause while they list subjects.
    pub(super) fn is_in_index(&self) -> bool {
        matches!(self, Search::Next(..) | Search::Since(..))
    }

    /// Continues after the message `found`, if a later one would satisfy the request. Returns
    /// whether the search continues.
    pub(super) fn pass(&mut self, found: Sequence) -> bool {
        let Search::Next(_, from) = self else {
            return false;
        };
        *from = found + 1;
        true
    }

    /// Does one slice of the search. `More(0)` means that it is unfinished and has no position to
    /// report.
    pub(super) fn run(&mut self, log: &Log) -> Found {
        match self {
            Search::Since(filter, time) => match log.find_time(*time) {
                Some(from) => {
                    *self = Search::Next(std::mem::take(filter), from);
                    self.run(log)
                }
                None => Found::More(0),
            },
            Search::Exactly(sequence) => Found::Message(*sequence),
            Search::Next(filter, from) => {
                let found = log.next(*from, filter);
                if let Found::More(next) | Found::Message(next) = found {
                    *from = next;
                }
                found
            }
            Search::Last {
                filter,
                at,
                subjects,
                restarts,
            } => {
                if let Some(subject) = filter.literal() {
                    let last = log.subject(subject).map(|(_, state)| state.last);
                    return last.map_or(Found::End, Found::Message);
                }
                let last_of = |id: &SubjectId| log.subject_state(*id).map(|state| state.last);
                let mut found = Vec::new();
                let are_all = log.subjects(filter, at, &mut found);
                subjects.extend(found.into_iter().max_by_key(last_of));
                if !are_all {
                    return Found::More(0);
                }
                let last_of =
                    |id: &SubjectId| last_of(id).filter(|_| still_matches(*id, filter, log));
                if *restarts > 0 && subjects.iter().any(|id| last_of(id).is_none()) {
                    *at = Listing::default();
                    *subjects = Vec::new();
                    *restarts -= 1;
                    return Found::More(0);
                }
                let last = subjects.iter().filter_map(last_of).max();
                last.map_or(Found::End, Found::Message)
            }
            Search::Nothing => Found::End,
        }
    }
}

/// Builds the filter for a subject or pattern. Returns `None` if it is invalid.
pub(in crate::stream) fn filter(pattern: &str) -> Option<Filter> {
    let pattern = Pattern::new(pattern.as_bytes())?;
    Some(Filter::new([pattern]))
}

/// Converts a time to a timestamp. Times before 1970 precede all messages.
pub(super) fn nanos(time: Time) -> u64 {
    u64::try_from(time.nanos()).unwrap_or(0)
}

/// A request for one message.
#[derive(Debug)]
pub(in crate::stream) struct Get {
    pub(in crate::stream) search: Search,
    pub(in crate::stream) no_headers: bool,
    pub(in crate::stream) to: Box<[u8]>,
    pub(in crate::stream) answer: &'static str,
}

impl Get {
    pub(in crate::stream) fn new(request: &Request<'_>, server: &Server) -> Result<Get, ApiError> {
        let wanted = request.wanted_message(server)?;
        Ok(Get {
            search: Search::new(&wanted),
            no_headers: wanted.no_headers,
            to: request.reply.into(),
            answer: request.call.answer,
        })
    }

    pub(in crate::stream) fn run(&mut self, stream: &mut Reader<'_>) -> Rest {
        let found = self.search.run(stream.log);
        let is_durable = match found {
            Found::Message(sequence) => stream.log.position_of(sequence) <= stream.log.durable(),
            _ => true,
        };
        let unreadable = || STREAM_STORE_FAILED.with("the message cannot be read at the moment");
        let shown = match found {
            Found::More(_) if !self.search.is_in_index() => return Rest::More,
            Found::More(_) => match stream.rest_of_search() {
                Some(rest) => return rest,
                None => Err(unreadable()),
            },
            Found::End => Err(NO_MESSAGE_FOUND),
            Found::Message(sequence)
                if stream.replies.is_copy_limit_reached(stream.log, sequence) =>
            {
                return Rest::Reading;
            }
            Found::Message(sequence) if stream.log.files().is_unreadable(sequence) => {
                Err(unreadable())
            }
            Found::Message(sequence) => match stream.log.get(sequence) {
                Lookup::Reading => return Rest::Reading,
                Lookup::Gone => Err(NO_MESSAGE_FOUND),
                Lookup::Damaged => Err(STREAM_GENERAL.with("the message is damaged")),
                Lookup::Ready(stored) => Ok(MessageGetResponse::new(&stored, self.no_headers)),
            },
        };
        stream.replies.refusals += u64::from(shown.is_err());
        let payload = api::answer(self.answer, shown);
        if is_durable {
            stream.inform(&self.to, b"", &payload)
        } else {
            stream.replies.note_copy(payload.len());
            stream.answer(&self.to, b"", &payload);
        }
        Rest::Idle
    }
}
