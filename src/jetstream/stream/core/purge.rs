//! Bulk removals: purges, rollups and releases (removals of messages that consumers no longer
//! need). They may take several slices, which are bounded amounts of work.

use super::{Core, RemovalEvent};
use crate::api::{self, Purged};
use crate::config::Retention;
use crate::consumer::{Claim, Claims, Removal as Why};
use crate::history::Event;
use crate::stream::Rest;
use crate::stream::consumers::Release;
use crate::stream::scan::{Unread, need_entry};
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{CHOSEN_SEQUENCE_MAX, Filter, Found, Log, LogState, Removal, Sequence};

/// Removes the matching messages in a range. Messages stored in the meantime are kept.
#[derive(Debug)]
pub(in crate::stream) struct Purge {
    filter: Filter,
    next: Sequence,
    /// The end of the range, exclusive.
    end: Sequence,
    /// The number of matching messages before `end` that must still be kept. Before removing
    /// anything, the purge moves `end` back past that many matches.
    keep: u64,
    purged: u64,
    cause: Cause,
    /// The reply subject of the waiting client, and the response type.
    to: Option<(Box<[u8]>, &'static str)>,
    /// For a requested purge, its history event: in `event` before the job starts, and in `removal`
    /// afterwards.
    event: Option<Box<Event>>,
    removal: Option<Box<RemovalEvent>>,
}

impl Purge {
    /// Notifies the client that the stream has lost leadership.
    pub(in crate::stream) fn give_up(&self, core: &mut Core) {
        if let Some((to, answer)) = &self.to {
            // `true`: a purge is a change, so its outcome is reported as unknown.
            core.give_up(to, answer, true);
        }
    }

    /// Creates a requested purge. `sequence` and `keep` are zero if not given.
    pub(in crate::stream) fn new(
        log: &mut Log,
        filter: Filter,
        sequence: Sequence,
        keep: u64,
        to: (Box<[u8]>, &'static str),
        event: Event,
    ) -> Purge {
        let LogState { first, last, .. } = log.state();
        let next = sequence.min(CHOSEN_SEQUENCE_MAX);
        if filter.is_all() && next > last + 1 {
            // Skip immediately, so that messages stored in the meantime come after the skip.
            log.skip_to(next);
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
            cause: Cause::Purged,
            to: Some(to),
            event: Some(Box::new(event)),
            removal: None,
            filter,
        }
    }

    /// Creates the purge for a rollup, which removes all matching messages before `sequence`.
    pub(in crate::stream) fn before(sequence: Sequence, filter: Filter, cause: Cause) -> Purge {
        Purge {
            filter,
            next: 0,
            end: sequence,
            keep: 0,
            purged: 0,
            cause,
            to: None,
            event: None,
            removal: None,
        }
    }

    /// Creates a purge of `first..=last`, for a migration in which the original stream has removed
    /// that range.
    pub(in crate::stream) fn between(first: Sequence, last: Sequence) -> Purge {
        Purge::within(first, last, Filter::all(), Cause::Deleted)
    }

    /// Creates a purge of the matching messages in `first..=last`.
    pub(super) fn within(first: Sequence, last: Sequence, filter: Filter, cause: Cause) -> Purge {
        Purge {
            next: first,
            ..Purge::before(last.saturating_add(1), filter, cause)
        }
    }

    /// Returns the messages that a rollup has yet to remove.
    pub(super) fn remainder(&self) -> Release {
        Release {
            cause: self.cause,
            ..Release::new(self.filter.clone(), self.next, self.end.saturating_sub(1))
        }
    }

    pub(in crate::stream) fn is_rollup(&self) -> bool {
        self.to.is_none()
    }

    pub(in crate::stream) fn run(&mut self, stream: &mut Core) -> Result<Rest, Unread> {
        if let Some(event) = self.event.take() {
            self.removal = Some(stream.begin_removal(*event, self.cause));
        }
        let log = &stream.log;
        if self.keep > 0 && !log.go_back(&mut self.end, &mut self.keep, &self.filter) {
            return Ok(Rest::of_search(log));
        }
        let why = if self.is_rollup() {
            Why::Rollup(self.cause)
        } else {
            Why::Purge(self.cause)
        };
        let takes_oldest = self.filter.is_all() && self.next <= stream.state().first;
        if takes_oldest && self.end > stream.state().last {
            self.purged += stream.drop_all(why);
        }
        if takes_oldest {
            let dropped = stream.drop_segments(why, |_, segment| segment.last < self.end);
            if dropped > 0 {
                self.purged += dropped;
                return Ok(Rest::More);
            }
        }
        let mut slice = stream.slice_of_removals();
        while slice.goes_on(&stream.log) {
            if self.next >= self.end {
                return Ok(self.finish(stream));
            }
            match stream.log.next(self.next, &self.filter) {
                Found::Message(sequence) if sequence < self.end => {
                    self.next = sequence;
                    stream.remove(sequence, Removal::Plain, why)?;
                    self.next = sequence + 1;
                    self.purged += 1;
                }
                Found::More(next) if next < self.end => {
                    self.next = next;
                    return Ok(Rest::of_search(&stream.log));
                }
                _ => return Ok(self.finish(stream)),
            }
        }
        Ok(Rest::More)
    }

    fn finish(&mut self, stream: &mut Core) -> Rest {
        let consumers = &mut stream.consumers;
        consumers.purged(&stream.log, &self.filter, self.end, stream.time);
        if let Some(removal) = self.removal.take() {
            stream.record_removed(*removal, self.purged);
        }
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

impl Release {
    pub(in crate::stream) fn run(&mut self, stream: &mut Core) -> Result<Rest, Unread> {
        if stream.config.retention == Retention::Limits || stream.has_unknown_interest() {
            return Ok(Rest::Idle);
        }
        if self.filter.is_all() && self.next < self.last {
            let dropped = stream.drop_segments(Why::Purge(self.cause), |stream, segment| {
                let is_within = self.next <= segment.first && segment.last <= self.last;
                is_within && stream.consumers.are_past(&stream.log, segment.last)
            });
            if dropped > 0 {
                return Ok(Rest::More);
            }
        }
        // In a work queue, a worker's ack completes the message.
        let is_done = self.is_of_worker && stream.config.retention == Retention::WorkQueue;
        let mut slice = stream.slice_of_removals();
        let mut claims: Option<Claims> = None;
        while self.next <= self.last {
            if !slice.goes_on(&stream.log) {
                return Ok(Rest::More);
            }
            match stream.log.next(self.next, &self.filter) {
                Found::Message(sequence) if sequence <= self.last => {
                    self.next = sequence;
                    // The messages between two matches of a filter are not being released.
                    let last = if self.filter.is_all() {
                        self.last
                    } else {
                        sequence
                    };
                    claims.take_if(|claims| claims.last() < sequence);
                    let claims = claims.get_or_insert_with(|| {
                        (stream.consumers).claims(&stream.log, sequence, last, is_done)
                    });
                    self.next = release_alike(stream, sequence, claims, is_done, self.cause)? + 1;
                }
                Found::More(next) if next <= self.last => {
                    self.next = next;
                    return Ok(Rest::of_search(&stream.log));
                }
                _ => break,
            }
        }
        Ok(Rest::Idle)
    }
}

/// Removes the message `sequence` unless a consumer needs it. May also handle the following
/// messages, if `claims` gives the same answer for them. Returns the last sequence handled.
fn release_alike(
    stream: &mut Core,
    sequence: Sequence,
    claims: &Claims,
    is_done: bool,
    cause: Cause,
) -> Result<Sequence, Unread> {
    match claims.at(sequence) {
        (Claim::Needed, last) => Ok(last),
        (Claim::Free, last) => stream.remove_unclaimed(sequence, last, cause),
        (Claim::Unsure, _) => {
            need_entry(&stream.log, sequence)?;
            if !stream.consumers.need(&stream.log, sequence, is_done) {
                stream.remove(sequence, Removal::Plain, Why::Purge(cause))?;
            }
            Ok(sequence)
        }
    }
}
