//! Removals that are not caused by a publish: messages that have expired, exceed new limits, or are
//! deleted by a client. *Hot path.*
//!
//! A message expires through the stream's `max_age`, or through its own TTL.

mod jobs;

use super::Rest;
use super::core::Core;
use super::intake::Intake;
use super::scan::{Unread, need_entry};
use crate::consumer::Removal as Why;
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::{Filter, Found, Leading, Log, Sequence};

pub(super) use jobs::{Delete, TrimSubjects, purge_for};

/// The progress of enforcing `max_age`.
#[derive(Debug, Default)]
pub(super) struct Ageing {
    /// All messages before this sequence either never expire or are spared, as the last message of
    /// their subject.
    from: Sequence,
    /// The first message at or after `scan_from` and its timestamp, as last seen. With this cache,
    /// its index entry need not stay in memory.
    first: Option<(Sequence, u64)>,
    /// Whether the next message to expire is being read from disk.
    is_reading: bool,
}

impl Ageing {
    /// Starts over, so that all messages are examined again.
    pub(super) fn restart(&mut self, core: &mut Core) {
        *self = Ageing::default();
        core.spared_before = 0;
    }

    /// Removes messages that exceed the count, size or age limits.
    pub(super) fn trim(&mut self, intake: &mut Intake<'_>) -> Rest {
        match intake.core.trim_totals() {
            Ok(Rest::More) => Rest::More,
            Ok(_) => self.end_old(intake),
            Err(Unread) => self.end_old(intake).or(Rest::Reading),
        }
    }

    /// Returns when the next message expires.
    pub(super) fn next_end(&self, core: &Core) -> Option<u64> {
        if self.is_reading {
            // Expiry resumes when the read completes.
            return None;
        }
        let end_of_first = |age| Some(self.first_time(&core.log)?.saturating_add(age));
        let limit = core.limits().age().and_then(end_of_first);
        let own = core.timers.lifetimes.next_time();
        limit.into_iter().chain(own).min()
    }

    /// Removes expired messages.
    fn end_old(&mut self, intake: &mut Intake<'_>) -> Rest {
        let rest = match Ageing::end_expired(intake) {
            Ok(Rest::Idle) => self.end_aged(intake),
            rest => rest,
        };
        self.is_reading = rest.is_err();
        rest.unwrap_or(Rest::Reading)
    }

    fn end_expired(intake: &mut Intake<'_>) -> Result<Rest, Unread> {
        let mut slice = intake.core.slice_of_removals();
        while let Some(sequence) = intake.core.timers.lifetimes.ended(intake.core.time.wall) {
            if !slice.goes_on(&intake.core.log) {
                return Ok(Rest::More);
            }
            intake.end_message(sequence, Cause::Ttl)?;
            intake.core.timers.lifetimes.removed(sequence);
        }
        Ok(Rest::Idle)
    }

    fn end_aged(&mut self, intake: &mut Intake<'_>) -> Result<Rest, Unread> {
        let Some(age) = intake.core.limits().age() else {
            return Ok(Rest::Idle);
        };
        let now = intake.core.time.wall;
        let is_old = |time: u64| time.saturating_add(age) <= now;
        let is_over = |stream: &Core, segment: &Leading| {
            is_old(segment.last_time)
                && !stream.keeps_last
                && stream.config.marker_seconds().is_none()
                && !stream.timers.lifetimes.has_endless_up_to(segment.last)
        };
        if intake
            .core
            .drop_segments(Why::Single(Cause::MaxAge), is_over)
            > 0
        {
            return Ok(Rest::More);
        }
        let mut slice = intake.core.slice_of_removals();
        while slice.goes_on(&intake.core.log) {
            match self.first(&intake.core.log)? {
                Some((sequence, _)) if intake.core.timers.lifetimes.is_endless(sequence) => {
                    self.from = sequence + 1;
                }
                Some((sequence, time)) if is_old(time) && is_spared(intake.core, sequence)? => {
                    self.from = sequence + 1;
                    intake.core.spared_before = sequence + 1;
                }
                Some((sequence, time)) if is_old(time) => {
                    intake.end_message(sequence, Cause::MaxAge)?
                }
                _ => return Ok(Rest::Idle),
            }
        }
        Ok(Rest::More)
    }

    /// Returns the first message that `max_age` applies to, and its timestamp.
    fn first(&mut self, log: &Log) -> Result<Option<(Sequence, u64)>, Unread> {
        let state = log.state();
        if self.from <= state.first {
            return Ok((state.messages > 0).then_some((state.first, state.first_time)));
        }
        let Found::Message(sequence) = log.next(self.from, &Filter::all()) else {
            self.first = None;
            return Ok(None);
        };
        if self.first.is_none_or(|(known, _)| known != sequence) {
            need_entry(log, sequence)?;
            self.first = log.time_of(sequence).map(|time| (sequence, time));
        }
        Ok(self.first)
    }

    /// Returns a lower bound on the timestamp of the message that `first_candidate` returns.
    fn first_time(&self, log: &Log) -> Option<u64> {
        let state = log.state();
        if self.from <= state.first {
            (state.messages > 0).then_some(state.first_time)
        } else {
            self.first.map(|(_, time)| time)
        }
    }
}

/// Whether `keeps_last` exempts this message from `max_age`, because it is the last of its subject.
fn is_spared(stream: &Core, sequence: Sequence) -> Result<bool, Unread> {
    if !stream.keeps_last {
        return Ok(false);
    }
    need_entry(&stream.log, sequence)?;
    let subject = stream.log.subject_of(sequence);
    let state = subject.and_then(|subject| stream.log.subject_state(subject));
    Ok(state.is_some_and(|state| state.last == sequence))
}
