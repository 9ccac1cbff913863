//! Removals that are not caused by a publish: messages that have expired, exceed new limits, or are
//! deleted by a client. *Hot path.*
//!
//! A message expires through the stream's `max_age`, or through its own TTL.

mod dry_run;
mod jobs;

use super::SliceStatus;
use super::core::Core;
use super::intake::Intake;
use super::scan::{NeedsRead, require_index_entry};
use crate::consumer::Removal;
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{Filter, LeadingSegment, Log, SearchResult, Sequence};

pub(super) use dry_run::DryRun;
pub(super) use jobs::{DeleteJob, TrimSubjects, new_purge_job};

/// The progress of enforcing `max_age`.
#[derive(Debug, Default)]
pub(super) struct AgeExpiry {
    /// All messages before this sequence either never expire or are spared, as the last message of
    /// their subject.
    scan_from: Sequence,
    /// The first message at or after `scan_from` and its timestamp, as last seen. With this cache,
    /// its index entry need not stay in memory.
    cached_first: Option<Candidate>,
    /// Whether the next message to expire is being read from disk.
    is_reading: bool,
}

/// A message that `max_age` may apply to.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    sequence: Sequence,
    time: u64,
}

impl AgeExpiry {
    /// Starts over, so that all messages are examined again.
    pub(super) fn restart(&mut self, core: &mut Core) {
        *self = AgeExpiry::default();
        core.spared_before = 0;
    }

    /// Removes messages that exceed the count, size or age limits.
    pub(super) fn trim(&mut self, intake: &mut Intake<'_>) -> SliceStatus {
        match intake.core.trim_totals() {
            Ok(SliceStatus::More) => SliceStatus::More,
            Ok(_) => self.expire(intake),
            Err(NeedsRead) => self.expire(intake).or(SliceStatus::Reading),
        }
    }

    /// Returns when the next message expires.
    pub(super) fn next_expiry(&self, core: &Core) -> Option<u64> {
        if self.is_reading {
            // Expiry resumes when the read completes.
            return None;
        }

        let max_age = core.limits().max_age();
        let age_expiry =
            max_age.and_then(|age| Some(self.first_time(&core.log)?.saturating_add(age)));
        let ttl_expiry = core.timers.lifetimes.next_expiry();
        age_expiry.into_iter().chain(ttl_expiry).min()
    }

    /// Removes expired messages.
    fn expire(&mut self, intake: &mut Intake<'_>) -> SliceStatus {
        let result = match AgeExpiry::expire_by_ttl(intake) {
            Ok(SliceStatus::Idle) => self.expire_by_age(intake),
            result => result,
        };
        self.is_reading = result.is_err();
        result.unwrap_or(SliceStatus::Reading)
    }

    fn expire_by_ttl(intake: &mut Intake<'_>) -> Result<SliceStatus, NeedsRead> {
        let mut budget = intake.core.removal_slice();
        let now = intake.core.time.wall;
        while let Some(sequence) = intake.core.timers.lifetimes.next_expired(now) {
            if !budget.try_continue(&intake.core.log) {
                return Ok(SliceStatus::More);
            }
            intake.expire_message(sequence, Cause::Ttl)?;
            intake.core.timers.lifetimes.remove(sequence);
        }
        Ok(SliceStatus::Idle)
    }

    fn expire_by_age(&mut self, intake: &mut Intake<'_>) -> Result<SliceStatus, NeedsRead> {
        let Some(max_age) = intake.core.limits().max_age() else {
            return Ok(SliceStatus::Idle);
        };
        let now = intake.core.time.wall;

        // Drop whole segments, unless some of their messages may need individual treatment.
        let is_segment_expired = |core: &Core, segment: &LeadingSegment| {
            is_expired(segment.last_time, max_age, now)
                && !core.keeps_last
                && core.config.marker_ttl_seconds().is_none()
                && !core.timers.lifetimes.has_never_expiring_up_to(segment.last)
        };
        let reason = Removal::Single(Cause::MaxAge);
        if intake.core.drop_segments(reason, is_segment_expired) > 0 {
            return Ok(SliceStatus::More);
        }

        let mut budget = intake.core.removal_slice();
        while budget.try_continue(&intake.core.log) {
            let Some(Candidate { sequence, time }) = self.first_candidate(&intake.core.log)? else {
                return Ok(SliceStatus::Idle);
            };

            if intake.core.timers.lifetimes.never_expires(sequence) {
                self.scan_from = sequence + 1;
            } else if !is_expired(time, max_age, now) {
                return Ok(SliceStatus::Idle);
            } else if is_spared(intake.core, sequence)? {
                self.scan_from = sequence + 1;
                intake.core.spared_before = sequence + 1;
            } else {
                intake.expire_message(sequence, Cause::MaxAge)?;
            }
        }
        Ok(SliceStatus::More)
    }

    /// Returns the first message that `max_age` applies to.
    fn first_candidate(&mut self, log: &Log) -> Result<Option<Candidate>, NeedsRead> {
        let state = log.state();
        if self.scan_from <= state.first {
            return Ok((state.messages > 0).then_some(Candidate {
                sequence: state.first,
                time: state.first_time,
            }));
        }

        let SearchResult::Message(sequence) = log.next(self.scan_from, &Filter::all()) else {
            self.cached_first = None;
            return Ok(None);
        };
        if self.cached_first.map(|cached| cached.sequence) != Some(sequence) {
            require_index_entry(log, sequence)?;
            self.cached_first = log
                .time_of(sequence)
                .map(|time| Candidate { sequence, time });
        }
        Ok(self.cached_first)
    }

    /// Returns a lower bound on the timestamp of the message that `first_candidate` returns.
    fn first_time(&self, log: &Log) -> Option<u64> {
        let state = log.state();
        if self.scan_from <= state.first {
            (state.messages > 0).then_some(state.first_time)
        } else {
            self.cached_first.map(|cached| cached.time)
        }
    }
}

#[inline]
fn is_expired(time: u64, max_age: u64, now: u64) -> bool {
    time.saturating_add(max_age) <= now
}

/// Whether `keeps_last` exempts this message from `max_age`, because it is the last of its subject.
fn is_spared(core: &Core, sequence: Sequence) -> Result<bool, NeedsRead> {
    if !core.keeps_last {
        return Ok(false);
    }
    require_index_entry(&core.log, sequence)?;
    let subject = core.log.subject_of(sequence);
    let state = subject.and_then(|subject| core.log.subject_state(subject));
    Ok(state.is_some_and(|state| state.last == sequence))
}
