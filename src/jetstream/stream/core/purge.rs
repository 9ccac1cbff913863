//! Bulk removals: purges, rollups and releases (removals of messages that consumers no longer
//! need). They may take several slices, which are bounded amounts of work.
//!
//! A bulk removal drops whole segments unread. Messages are removed individually in a purge by
//! subject, in a stream with delete markers, and in a segment with more than 8,192 subjects,
//! pending messages, TTLs or schedules.

use super::{Core, RemovalEvent};
use crate::api::{self, PurgeResponse};
use crate::config::Retention;
use crate::consumer::{Claim, Claims, Removal};
use crate::history::Action;
use crate::stream::consumers::ReleaseJob;
use crate::stream::scan::{NeedsRead, require_index_entry};
use crate::stream::{Request, SliceStatus};
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{CLIENT_SEQUENCE_MAX, Filter, LogState, RemovalMode, SearchResult, Sequence};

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
    purged_count: u64,
    cause: Cause,
    requester: Option<Requester>,
}

/// The client that waits for a purge.
#[derive(Debug)]
struct Requester {
    reply: Box<[u8]>,
    response_type: &'static str,
    /// The history event, which is completed when the purge ends.
    removal: Box<RemovalEvent>,
}

impl Purge {
    /// Notifies the client that the stream has lost leadership.
    pub(in crate::stream) fn abort(&self, core: &mut Core) {
        if let Some(requester) = &self.requester {
            core.abort_change(&requester.reply, requester.response_type);
        }
    }

    /// Creates a requested purge. `sequence` and `keep` are zero if not given. Its first slice must
    /// run at once, because the history counts its removals from here on.
    pub(in crate::stream) fn new(
        core: &mut Core,
        request: &Request<'_>,
        filter: Filter,
        sequence: Sequence,
        keep: u64,
    ) -> Purge {
        let LogState { first, last, .. } = core.state();
        let next = sequence.min(CLIENT_SEQUENCE_MAX);
        if filter.is_all() && next > last + 1 {
            // Skip immediately, so that messages stored in the meantime come after the skip.
            core.log.skip_to(next);
        }

        let end = match sequence {
            0 => last + 1,
            _ => sequence.min(last + 1),
        };
        Purge {
            next: first,
            keep,
            requester: Some(Requester {
                reply: request.reply.into(),
                response_type: request.call.response_type,
                removal: core.start_removal(core.new_event(Action::Purged), Cause::Purged),
            }),
            ..Purge::up_to(end, filter, Cause::Purged)
        }
    }

    /// Creates the purge for a rollup, which removes all matching messages before `sequence`.
    pub(in crate::stream) fn up_to(sequence: Sequence, filter: Filter, cause: Cause) -> Purge {
        Purge {
            filter,
            next: 0,
            end: sequence,
            keep: 0,
            purged_count: 0,
            cause,
            requester: None,
        }
    }

    /// Creates a purge of `first..=last`, for a migration in which the original stream has removed
    /// that range.
    pub(in crate::stream) fn for_migrated_range(first: Sequence, last: Sequence) -> Purge {
        Purge::matching_in_range(first, last, Filter::all(), Cause::Deleted)
    }

    /// Creates a purge of the matching messages in `first..=last`.
    pub(super) fn matching_in_range(
        first: Sequence,
        last: Sequence,
        filter: Filter,
        cause: Cause,
    ) -> Purge {
        Purge {
            next: first,
            ..Purge::up_to(last.saturating_add(1), filter, cause)
        }
    }

    /// Returns the messages that a rollup has yet to remove.
    pub(super) fn remainder(&self) -> ReleaseJob {
        ReleaseJob {
            cause: self.cause,
            ..ReleaseJob::new(self.filter.clone(), self.next, self.end.saturating_sub(1))
        }
    }

    pub(in crate::stream) fn is_rollup(&self) -> bool {
        self.requester.is_none()
    }

    pub(in crate::stream) fn run(&mut self, core: &mut Core) -> Result<SliceStatus, NeedsRead> {
        let log = &core.log;
        if self.keep > 0 && !log.seek_back(&mut self.end, &mut self.keep, &self.filter) {
            return Ok(SliceStatus::from_search(log));
        }

        // Drop as much as possible in bulk: the whole log, or else its leading segments.
        let reason = if self.is_rollup() {
            Removal::Rollup(self.cause)
        } else {
            Removal::Purge(self.cause)
        };
        let includes_oldest = self.filter.is_all() && self.next <= core.state().first;
        if includes_oldest && self.end > core.state().last {
            self.purged_count += core.drop_all(reason);
        }
        if includes_oldest {
            let dropped = core.drop_segments(reason, |_, segment| segment.last < self.end);
            if dropped > 0 {
                self.purged_count += dropped;
                return Ok(SliceStatus::More);
            }
        }

        // Remove the rest one by one.
        let mut slice = core.removal_slice();
        while slice.try_continue(&core.log) {
            if self.next >= self.end {
                return Ok(self.finish(core));
            }
            match core.log.next(self.next, &self.filter) {
                SearchResult::Message(sequence) if sequence < self.end => {
                    self.next = sequence;
                    core.remove(sequence, RemovalMode::Plain, reason)?;
                    self.next = sequence + 1;
                    self.purged_count += 1;
                }
                SearchResult::More(next) if next < self.end => {
                    self.next = next;
                    return Ok(SliceStatus::from_search(&core.log));
                }
                _ => return Ok(self.finish(core)),
            }
        }
        Ok(SliceStatus::More)
    }

    fn finish(&mut self, core: &mut Core) -> SliceStatus {
        let consumers = &mut core.consumers;
        consumers.handle_purge(&core.log, &self.filter, self.end, core.time);

        if let Some(requester) = self.requester.take() {
            core.record_removal_with_count(*requester.removal, self.purged_count);
            let purged = PurgeResponse {
                success: true,
                purged: self.purged_count,
            };
            let payload = api::serialize_response(requester.response_type, Ok(purged));
            core.respond(&requester.reply, b"", &payload);
        }
        SliceStatus::Idle
    }
}

impl ReleaseJob {
    pub(in crate::stream) fn run(&mut self, core: &mut Core) -> Result<SliceStatus, NeedsRead> {
        if core.config.retention == Retention::Limits || core.has_unknown_interest() {
            return Ok(SliceStatus::Idle);
        }

        if self.filter.is_all() && self.next < self.last {
            let dropped = core.drop_segments(Removal::Purge(self.cause), |core, segment| {
                let is_within = self.next <= segment.first && segment.last <= self.last;
                is_within && core.consumers.all_past(&core.log, segment.last)
            });
            if dropped > 0 {
                return Ok(SliceStatus::More);
            }
        }

        // In a work queue, a worker's ack completes the message.
        let is_work_done = self.is_from_worker && core.config.retention == Retention::WorkQueue;
        let mut slice = core.removal_slice();
        let mut claims: Option<Claims> = None;
        while self.next <= self.last {
            if !slice.try_continue(&core.log) {
                return Ok(SliceStatus::More);
            }

            match core.log.next(self.next, &self.filter) {
                SearchResult::Message(sequence) if sequence <= self.last => {
                    self.next = sequence;
                    // The messages between two matches of a filter are not being released.
                    let last = if self.filter.is_all() {
                        self.last
                    } else {
                        sequence
                    };
                    claims.take_if(|claims| claims.last() < sequence);
                    let claims = claims.get_or_insert_with(|| {
                        core.consumers
                            .claims(&core.log, sequence, last, is_work_done)
                    });
                    self.next = release_run(core, sequence, claims, is_work_done, self.cause)? + 1;
                }
                SearchResult::More(next) if next <= self.last => {
                    self.next = next;
                    return Ok(SliceStatus::from_search(&core.log));
                }
                _ => break,
            }
        }
        Ok(SliceStatus::Idle)
    }
}

/// Removes the message `sequence` unless a consumer needs it. May also handle the following
/// messages, if `claims` gives the same answer for them. Returns the last sequence handled.
fn release_run(
    core: &mut Core,
    sequence: Sequence,
    claims: &Claims,
    is_work_done: bool,
    cause: Cause,
) -> Result<Sequence, NeedsRead> {
    match claims.claim_at(sequence) {
        (Claim::Needed, last) => Ok(last),
        (Claim::Free, last) => core.remove_unclaimed(sequence, last, cause),
        (Claim::Unknown, _) => {
            require_index_entry(&core.log, sequence)?;
            if !core.consumers.is_needed(&core.log, sequence, is_work_done) {
                core.remove(sequence, RemovalMode::Plain, Removal::Purge(cause))?;
            }
            Ok(sequence)
        }
    }
}
