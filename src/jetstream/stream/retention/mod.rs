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
    cached_first: Option<(Sequence, u64)>,
    /// Whether the next message to expire is being read from disk.
    is_reading: bool,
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
        let first_expiry = |age| Some(self.first_time(&core.log)?.saturating_add(age));
        let age_expiry = core.limits().max_age().and_then(first_expiry);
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
        while let Some(sequence) = intake
            .core
            .timers
            .lifetimes
            .next_expired(intake.core.time.wall)
        {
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
        let is_old = |time: u64| is_expired(time, max_age, now);
        let is_segment_expired = |core: &Core, segment: &LeadingSegment| {
            is_old(segment.last_time)
                && !core.keeps_last
                && core.config.marker_ttl_seconds().is_none()
                && !core.timers.lifetimes.has_never_expiring_up_to(segment.last)
        };
        if intake
            .core
            .drop_segments(Removal::Single(Cause::MaxAge), is_segment_expired)
            > 0
        {
            return Ok(SliceStatus::More);
        }
        let mut budget = intake.core.removal_slice();
        while budget.try_continue(&intake.core.log) {
            match self.first_candidate(&intake.core.log)? {
                Some((sequence, _)) if intake.core.timers.lifetimes.never_expires(sequence) => {
                    self.scan_from = sequence + 1;
                }
                Some((sequence, time)) if is_old(time) && is_spared(intake.core, sequence)? => {
                    self.scan_from = sequence + 1;
                    intake.core.spared_before = sequence + 1;
                }
                Some((sequence, time)) if is_old(time) => {
                    intake.expire_message(sequence, Cause::MaxAge)?
                }
                _ => return Ok(SliceStatus::Idle),
            }
        }
        Ok(SliceStatus::More)
    }

    /// Returns the first message that `max_age` applies to, and its timestamp.
    fn first_candidate(&mut self, log: &Log) -> Result<Option<(Sequence, u64)>, NeedsRead> {
        let state = log.state();
        if self.scan_from <= state.first {
            return Ok((state.messages > 0).then_some((state.first, state.first_time)));
        }
        let SearchResult::Message(sequence) = log.next(self.scan_from, &Filter::all()) else {
            self.cached_first = None;
            return Ok(None);
        };
        if self
            .cached_first
            .is_none_or(|(cached, _)| cached != sequence)
        {
            require_index_entry(log, sequence)?;
            self.cached_first = log.time_of(sequence).map(|time| (sequence, time));
        }
        Ok(self.cached_first)
    }

    /// Returns a lower bound on the timestamp of the message that `first_candidate` returns.
    fn first_time(&self, log: &Log) -> Option<u64> {
        let state = log.state();
        if self.scan_from <= state.first {
            (state.messages > 0).then_some(state.first_time)
        } else {
            self.cached_first.map(|(_, time)| time)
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
