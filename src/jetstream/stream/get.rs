//! Reading one message: `STREAM.MSG.GET`, and what direct gets need for it too.

use super::Stream;
use super::job::Rest;
use crate::jetstream::api::{self, MessageRequest, MessageShown};
use crate::jetstream::errors::NO_MESSAGE_FOUND;
use crate::jetstream::json::Time;
use crate::jetstream::store::{Filter, Found, Log, Lookup, Sequence, SubjectId};
use crate::subject::Pattern;

/// The search for the message that a request means.
#[derive(Debug)]
pub(super) enum Search {
    /// This one, or none.
    Exactly(Sequence),
    /// The first matching one from here on.
    Next(Filter, Sequence),
    /// The last matching one.
    Last {
        filter: Filter,
        at: u32,
        subjects: Vec<SubjectId>,
    },
    /// The subject is none.
    Nothing,
}

impl Search {
    pub(super) fn new(request: &MessageRequest, log: &Log) -> Search {
        let start = match request.start_time {
            Some(time) => log.at_time(nanos(time)),
            None => request.sequence,
        };
        if !request.next.is_empty() {
            return match filter(&request.next) {
                Some(filter) => Search::Next(filter, start),
                None => Search::Nothing,
            };
        }
        if start > 0 {
            return Search::Exactly(start);
        }
        match filter(&request.last) {
            Some(filter) => Search::Last {
                filter,
                at: 0,
                subjects: Vec::new(),
            },
            None => Search::Nothing,
        }
    }

    /// Does one slice.
    pub(super) fn run(&mut self, log: &Log) -> Found {
        match self {
            Search::Exactly(sequence) => Found::Message(*sequence),
            Search::Next(filter, from) => {
                let found = log.next(*from, filter);
                if let Found::More(next) = found {
                    *from = next;
                }
                found
            }
            Search::Last {
                filter,
                at,
                subjects,
            } => {
                if let Some(subject) = filter.literal() {
                    let last = log.subject(subject).map(|(_, state)| state.last);
                    return last.map_or(Found::End, Found::Message);
                }
                if !log.subjects(filter, at, subjects) {
                    return Found::More(0);
                }
                let states = subjects.iter().filter_map(|id| log.subject_state(*id));
                let last = states.map(|state| state.last).max();
                last.map_or(Found::End, Found::Message)
            }
            Search::Nothing => Found::End,
        }
    }
}

/// The messages of a subject or pattern; `None` if it is neither.
pub(super) fn filter(pattern: &str) -> Option<Filter> {
    let pattern = Pattern::new(pattern.as_bytes())?;
    Some(Filter::new([pattern]))
}

/// Times before 1970 are before all messages.
pub(super) fn nanos(time: Time) -> u64 {
    u64::try_from(time.nanos()).unwrap_or(0)
}

/// A request for one message.
#[derive(Debug)]
pub(super) struct Get {
    pub(super) search: Search,
    pub(super) no_headers: bool,
    pub(super) to: Box<[u8]>,
    /// The type of the answer.
    pub(super) answer: &'static str,
}

impl Get {
    pub(super) fn run(&mut self, stream: &mut Stream) -> Rest {
        let found = self.search.run(&stream.log);
        let is_durable = match found {
            Found::Message(sequence) => stream.log.position_of(sequence) <= stream.log.durable(),
            _ => true,
        };
        let shown = match found {
            Found::More(_) => return Rest::More,
            Found::End => Err(NO_MESSAGE_FOUND),
            Found::Message(sequence) => match stream.log.get(sequence) {
                Lookup::Reading => return Rest::Reading,
                Lookup::Gone | Lookup::Damaged => Err(NO_MESSAGE_FOUND),
                Lookup::Ready(stored) => Ok(MessageShown::new(&stored, self.no_headers)),
            },
        };
        stream.refusals += u64::from(shown.is_err());
        let payload = api::answer(self.answer, shown);
        match is_durable {
            true => stream.inform(&self.to, b"", &payload),
            false => stream.answer(&self.to, b"", &payload),
        }
        Rest::Idle
    }
}
