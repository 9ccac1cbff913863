//! The removal of many messages: purges, rollups, and limits that have become smaller.

use super::Stream;
use super::job::Rest;
use super::subject_walk::{SubjectWalk, Walked};
use crate::api::{self, Purged};
use crate::config::{Retention, StreamConfig};
use crate::consumer::Removal as Why;
use crate::store::{CHOSEN_SEQUENCE_MAX, Filter, Found, LogState, Removal, Sequence};

/// Removes the matching messages of a range. Messages that are stored meanwhile stay.
#[derive(Debug)]
pub(super) struct Purge {
    filter: Filter,
    next: Sequence,
    /// Exclusive.
    end: Sequence,
    /// So many more before the end stay. First the end moves back past them.
    keep: u64,
    purged: u64,
    /// The client that waits for the answer, and its type.
    to: Option<(Box<[u8]>, &'static str)>,
}

impl Purge {
    /// A purge by request. `sequence` and `keep` are zero if they are not given.
    pub(super) fn new(
        stream: &mut Stream,
        filter: Filter,
        sequence: Sequence,
        keep: u64,
        to: (Box<[u8]>, &'static str),
    ) -> Purge {
        let LogState { first, last, .. } = stream.state();
        let next = sequence.min(CHOSEN_SEQUENCE_MAX);
        if filter.is_all() && next > last + 1 {
            // At once, so that messages that are stored meanwhile come after the skip.
            stream.log.skip_to(next);
        }
        Purge {
            next: first,
            end: if sequence == 0 {
                last + 1
            } else {
                sequence.min(last + 1)
            },
            keep,
            purged: 0,
            to: Some(to),
            filter,
        }
    }

    /// Removes what a rollup replaces: all matching messages before it.
    pub(super) fn before(sequence: Sequence, filter: Filter) -> Purge {
        Purge {
            filter,
            next: 0,
            end: sequence,
            keep: 0,
            purged: 0,
            to: None,
        }
    }

    pub(super) fn is_rollup(&self) -> bool {
        self.to.is_none()
    }

    pub(super) fn run(&mut self, stream: &mut Stream) -> Rest {
        if self.keep > 0
            && !stream
                .log
                .go_back(&mut self.end, &mut self.keep, &self.filter)
        {
            return Rest::More;
        }
        let mut slice = stream.slice_of_removals();
        while slice.goes_on(&stream.log) {
            if self.next >= self.end {
                return self.finish(stream);
            }
            match stream.log.next(self.next, &self.filter) {
                Found::Message(sequence) if sequence < self.end => {
                    let why = if self.is_rollup() {
                        Why::Rollup
                    } else {
                        Why::Purge
                    };
                    stream.remove(sequence, Removal::Plain, why);
                    self.next = sequence + 1;
                    self.purged += 1;
                }
                Found::More(next) => {
                    self.next = next;
                    return Rest::More;
                }
                _ => return self.finish(stream),
            }
        }
        Rest::More
    }

    fn finish(&mut self, stream: &mut Stream) -> Rest {
        stream.purged(&self.filter);
        if let Some((to, answer)) = self.to.take() {
            let purged = Purged {
                success: true,
                purged: self.purged,
            };
            let payload = api::answer(answer, Ok(purged));
            stream.answer(&to, b"", &payload);
        }
        Rest::Idle
    }
}

/// Removes the oldest messages of all subjects that have too many.
#[derive(Debug, Default)]
pub(super) struct TrimSubjects(SubjectWalk);

impl TrimSubjects {
    pub(super) fn run(&mut self, stream: &mut Stream) -> Rest {
        let max = StreamConfig::limit(stream.config.max_msgs_per_subject);
        let Some(max) = max.filter(|_| !stream.damage.is_unconfirmed) else {
            return Rest::Idle;
        };
        let mut slice = stream.slice_of_removals();
        while slice.goes_on(&stream.log) {
            match self.0.step(&stream.log) {
                Walked::At(_, state) if state.count > max => {
                    stream.remove(state.first, Removal::Plain, Why::Purge);
                }
                Walked::At(..) => self.0.pass(),
                Walked::Searching => {}
                Walked::End => return Rest::Idle,
            }
        }
        Rest::More
    }
}

/// Removes the matching messages of a range that no consumer needs.
#[derive(Debug)]
pub(super) struct Release {
    filter: Filter,
    next: Sequence,
    last: Sequence,
}

impl Release {
    pub(super) fn new(filter: Filter, first: Sequence, last: Sequence) -> Release {
        Release {
            filter,
            next: first,
            last,
        }
    }

    pub(super) fn run(&mut self, stream: &mut Stream) -> Rest {
        if stream.config.retention == Retention::Limits || stream.has_unknown_interest() {
            return Rest::Idle;
        }
        let mut subject = Vec::new();
        let mut slice = stream.slice_of_removals();
        while slice.goes_on(&stream.log) {
            if self.next > self.last {
                return Rest::Idle;
            }
            match stream.log.next(self.next, &self.filter) {
                Found::Message(sequence) if sequence <= self.last => {
                    if let Some(id) = stream.log.subject_of(sequence) {
                        stream.log.subject_name(id, &mut subject);
                    }
                    if !stream.consumers.need(&subject, sequence, &stream.log.meter) {
                        stream.remove(sequence, Removal::Plain, Why::Purge);
                    }
                    self.next = sequence + 1;
                }
                Found::More(next) => self.next = next,
                _ => return Rest::Idle,
            }
        }
        Rest::More
    }
}
