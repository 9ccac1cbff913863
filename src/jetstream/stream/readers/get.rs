//! Reads a single message, for `STREAM.MSG.GET` and for direct gets.

use super::Reader;
use crate::api::{self, MessageGetResponse, MessageRequest, Server};
use crate::errors::{ApiError, NO_MESSAGE_FOUND, STREAM_GENERAL, STREAM_STORE_FAILED};
use crate::json::Time;
use crate::stream::scan::still_matches;
use crate::stream::{Request, SliceStatus};
use std::fmt::Debug;
use trunkline_base::subject::Pattern;
use trunkline_log::{Filter, ListingCursor, Log, Lookup, SearchResult, Sequence, SubjectId};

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
        cursor: ListingCursor,
        /// The candidates: from each slice (bounded step) of the search, the subject with the
        /// newest message.
        subjects: Vec<SubjectId>,
        /// How many more times the search may restart because one of `subjects` lost its messages.
        restarts_left: u8,
    },
    /// The requested subject is invalid.
    Invalid,
}

impl Search {
    pub(in crate::stream) fn new(request: &MessageRequest) -> Search {
        let Some(next_filter) = filter_or_all(&request.next) else {
            return Search::Invalid;
        };

        if let Some(time) = request.start_time {
            Search::Since(next_filter, to_timestamp(time))
        } else if !request.next.is_empty() {
            Search::Next(next_filter, request.sequence)
        } else if request.sequence > 0 {
            Search::Exactly(request.sequence)
        } else {
            filter(&request.last).map_or(Search::Invalid, Search::last)
        }
    }

    pub(super) fn last(filter: Filter) -> Search {
        Search::Last {
            filter,
            cursor: ListingCursor::default(),
            subjects: Vec::new(),
            restarts_left: 3,
        }
    }

    /// Whether this search scans the message index, and may therefore wait for a disk read. The
    /// other searches only pause while they list subjects.
    pub(super) fn is_in_index(&self) -> bool {
        matches!(self, Search::Next(..) | Search::Since(..))
    }

    /// Continues after the message `found`, if a later one would satisfy the request. Returns
    /// whether the search continues.
    pub(super) fn skip(&mut self, found: Sequence) -> bool {
        let Search::Next(_, from) = self else {
            return false;
        };
        *from = found + 1;
        true
    }

    /// Does one slice of the search. `More(0)` means that it is unfinished and has no position to
    /// report.
    pub(super) fn run(&mut self, log: &Log) -> SearchResult {
        match self {
            Search::Since(filter, time) => match log.find_time(*time) {
                Some(from) => {
                    *self = Search::Next(std::mem::take(filter), from);
                    self.run(log)
                }
                None => SearchResult::More(0),
            },
            Search::Exactly(sequence) => SearchResult::Message(*sequence),
            Search::Next(filter, from) => {
                let found = log.next(*from, filter);
                if let SearchResult::More(next) | SearchResult::Message(next) = found {
                    *from = next;
                }
                found
            }
            Search::Last {
                filter,
                cursor,
                subjects,
                restarts_left,
            } => {
                if let Some(subject) = filter.literal() {
                    let last = log.subject(subject).map(|(_, state)| state.last);
                    return last.map_or(SearchResult::End, SearchResult::Message);
                }

                // Keep the subject with the newest message of each slice.
                let last_of = |id: &SubjectId| log.subject_state(*id).map(|state| state.last);
                let mut found = Vec::new();
                let is_complete = log.subjects(filter, cursor, &mut found);
                subjects.extend(found.into_iter().max_by_key(last_of));
                if !is_complete {
                    return SearchResult::More(0);
                }

                // Since its slice, a candidate may have lost its messages, and its ID may have been
                // given to another subject.
                let last_of = |id: &SubjectId| {
                    let last = last_of(id)?;
                    still_matches(*id, filter, log).then_some(last)
                };
                if *restarts_left > 0 && subjects.iter().any(|id| last_of(id).is_none()) {
                    *cursor = ListingCursor::default();
                    *subjects = Vec::new();
                    *restarts_left -= 1;
                    return SearchResult::More(0);
                }
                let last = subjects.iter().filter_map(last_of).max();
                last.map_or(SearchResult::End, SearchResult::Message)
            }
            Search::Invalid => SearchResult::End,
        }
    }
}

/// Builds the filter for a subject or pattern. Returns `None` if it is invalid.
pub(super) fn filter(pattern: &str) -> Option<Filter> {
    let pattern = Pattern::new(pattern.as_bytes())?;
    Some(Filter::new([pattern]))
}

/// Like [`filter`], but an empty pattern matches all subjects.
pub(in crate::stream) fn filter_or_all(pattern: &str) -> Option<Filter> {
    match pattern {
        "" => Some(Filter::all()),
        pattern => filter(pattern),
    }
}

/// Converts a time to a timestamp. Times before 1970 precede all messages.
pub(super) fn to_timestamp(time: Time) -> u64 {
    u64::try_from(time.nanos()).unwrap_or(0)
}

/// A request for one message.
#[derive(Debug)]
pub(in crate::stream) struct MessageGet {
    pub(in crate::stream) search: Search,
    pub(in crate::stream) no_headers: bool,
    pub(in crate::stream) reply: Box<[u8]>,
    pub(in crate::stream) response_type: &'static str,
}

impl MessageGet {
    pub(in crate::stream) fn new(
        request: &Request<'_>,
        server: &Server,
    ) -> Result<MessageGet, ApiError> {
        let options = request.parse_message_request(server)?;
        Ok(MessageGet {
            search: Search::new(&options),
            no_headers: options.no_headers,
            reply: request.reply.into(),
            response_type: request.call.response_type,
        })
    }

    pub(in crate::stream) fn run(&mut self, reader: &mut Reader<'_>) -> SliceStatus {
        let found = self.search.run(reader.log);
        let is_durable = match found {
            SearchResult::Message(sequence) => {
                reader.log.position_of(sequence) <= reader.log.durable()
            }
            _ => true,
        };

        let unreadable = || STREAM_STORE_FAILED.with("the message cannot be read at the moment");
        let response = match found {
            SearchResult::More(_) if !self.search.is_in_index() => return SliceStatus::More,
            SearchResult::More(_) => match reader.search_status() {
                Some(state) => return state,
                None => Err(unreadable()),
            },
            SearchResult::End => Err(NO_MESSAGE_FOUND),
            SearchResult::Message(sequence)
                if !reader.replies.try_admit_copy(reader.log, sequence) =>
            {
                return SliceStatus::Reading;
            }
            SearchResult::Message(sequence) if reader.log.files().is_unreadable(sequence) => {
                Err(unreadable())
            }
            SearchResult::Message(sequence) => match reader.log.get(sequence) {
                Lookup::Reading => return SliceStatus::Reading,
                Lookup::NotFound => Err(NO_MESSAGE_FOUND),
                Lookup::Damaged => Err(STREAM_GENERAL.with("the message is damaged")),
                Lookup::Ready(stored) => Ok(MessageGetResponse::new(&stored, self.no_headers)),
            },
        };

        reader.replies.rejected_requests += u64::from(response.is_err());
        let payload = api::serialize_response(self.response_type, response);
        if is_durable {
            reader.respond_informational(&self.reply, b"", &payload)
        } else {
            reader.replies.record_copy(payload.len());
            reader.respond(&self.reply, b"", &payload);
        }
        SliceStatus::Idle
    }
}
