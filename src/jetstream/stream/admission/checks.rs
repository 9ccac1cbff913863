//! The publish checks that depend on the message's headers and on the stored messages. They run in
//! nats-server's order. *Hot path.*

use super::counters::BigInt;
use crate::config::StreamConfig;
use crate::errors::{self, ApiError};
use crate::stream::Publication;
use crate::stream::headers::{HeaderName, PublishHeaders};
use crate::stream::scan::still_matches;
use crate::stream::timers::{Lifetime, Schedules, check_schedule};
use trunkline_api::ledger::Cause;
use trunkline_base::budget::{MeterLimit, cost};
use trunkline_base::go_text::go_quote;
use trunkline_base::subject::{Pattern, is_pedantic_publish};
use trunkline_log::{Filter, ListingCursor, Log, Sequence};

/// A message being checked, and the stream state that it is checked against.
#[derive(Clone, Copy, Debug)]
pub(super) struct PublishChecks<'a> {
    pub(super) message: &'a Publication<'a>,
    pub(super) publish_headers: &'a PublishHeaders<'a>,
    pub(super) config: &'a StreamConfig,
    pub(super) log: &'a Log,
    pub(super) schedules: &'a Schedules,
    /// The meter reading at which [`MAX_SEARCH_STEPS`] are used up. The log's meter counts work in
    /// steps.
    pub(super) search_limit: MeterLimit,
}

/// Where a message comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stream) enum MessageOrigin {
    Client,
    /// A client that is only tracing the message, which is checked but not stored.
    Trace,
    /// A scheduled message that is due.
    Schedule,
    /// A delete marker. Its subject comes from a stored message, so it is already transformed.
    /// Holds why the message that it replaces is removed.
    Marker(Cause),
    /// The mirrored stream. Like a source, it has already checked the headers. Holds the message's
    /// timestamp in the origin, which the mirror keeps.
    Mirror(u64),
    Source,
}

impl MessageOrigin {
    #[inline]
    pub(in crate::stream) fn is_client(self) -> bool {
        matches!(self, MessageOrigin::Client | MessageOrigin::Trace)
    }
}

/// Which older messages a rollup replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stream) enum Rollup {
    Subject,
    All,
}

/// The headers that a counter message must not have.
const FORBIDDEN_COUNTER_HEADERS: [HeaderName; 6] = [
    HeaderName::Rollup,
    HeaderName::ExpectedStream,
    HeaderName::ExpectedLastId,
    HeaderName::ExpectedLastSequence,
    HeaderName::ExpectedLastSubjectSequence,
    HeaderName::ExpectedLastSubjectSequenceSubject,
];

/// Maximum steps that a publish, or a whole atomic batch, may spend searching for the last message
/// of a pattern. The search cannot be interrupted, and this many steps take about 10 ms.
pub(super) const MAX_SEARCH_STEPS: usize = 96 * cost::SLICE;

impl PublishChecks<'_> {
    /// Runs the checks that precede duplicate detection. Returns whether the message has a
    /// schedule.
    pub(super) fn check(&self) -> Result<bool, ApiError> {
        self.check_features()?;
        self.check_expected_sequences()?;
        let has_schedule = self.validate_schedule()?;
        self.check_scheduler_headers(None)?;
        Ok(has_schedule)
    }

    /// Rejects messages that use a disabled feature, or that expect another stream.
    pub(super) fn check_features(&self) -> Result<(), ApiError> {
        let publish_headers = self.publish_headers;
        if let Some(increment) = publish_headers.get(HeaderName::Increment) {
            if BigInt::parse(increment).is_none() {
                return Err(errors::MESSAGE_INCR_INVALID);
            }
            if !self.config.allow_msg_counter {
                return Err(errors::MESSAGE_INCR_DISABLED);
            }
            if !self.message.payload.is_empty() {
                return Err(errors::MESSAGE_INCR_PAYLOAD);
            }
            if FORBIDDEN_COUNTER_HEADERS
                .iter()
                .any(|name| publish_headers.has(*name))
            {
                return Err(errors::MESSAGE_INCR_INVALID);
            }
        }

        let expected = publish_headers.get(HeaderName::ExpectedStream);
        if expected.is_some_and(|name| name != self.config.name.as_bytes()) {
            return Err(errors::STREAM_NOT_MATCH);
        }

        // An invalid TTL passes here, and is rejected by a later check.
        let lifetime = publish_headers
            .get(HeaderName::Ttl)
            .and_then(Lifetime::parse);
        if lifetime.is_some() && !self.config.allow_msg_ttl {
            return Err(errors::MESSAGE_TTL_DISABLED);
        }
        Ok(())
    }

    /// Checks the sequences that the client expects, which implements compare-and-set.
    /// `BatchView::check_sequences` does this for batches, with other errors and in another order.
    fn check_expected_sequences(&self) -> Result<(), ApiError> {
        let publish_headers = self.publish_headers;
        let pattern = publish_headers.get(HeaderName::ExpectedLastSubjectSequenceSubject);
        if let Some(expected) = publish_headers.number(HeaderName::ExpectedLastSubjectSequence) {
            let pattern = pattern.unwrap_or(self.message.subject.as_bytes());
            check_sequence(expected, self.last_matching(pattern)?)?;
        } else if pattern.is_some() {
            return Err(errors::STREAM_EXPECTED_LAST_SEQ_PER_SUBJECT_INVALID);
        }

        if let Some(expected) = publish_headers.number(HeaderName::ExpectedLastSequence) {
            check_sequence(expected, self.log.state().last)?;
        }
        Ok(())
    }

    /// Returns the sequence of the last message that matches `pattern`, or 0 if there is none.
    pub(super) fn last_matching(&self, pattern: &[u8]) -> Result<Sequence, ApiError> {
        if let Some((_, state)) = self.log.subject(pattern) {
            return Ok(state.last);
        }
        let Some(pattern) = Pattern::new(pattern).filter(|pattern| !pattern.is_literal()) else {
            return Ok(0);
        };

        let filter = Filter::new([pattern]);
        let mut cursor = ListingCursor::default();
        let mut subjects = Vec::new();
        let mut is_first_pass = true;
        while !self.log.meter.has_reached(self.search_limit) {
            if self.log.subjects(&filter, &mut cursor, &mut subjects) {
                let states = subjects.iter().filter_map(|id| self.log.subject_state(*id));
                return Ok(states.map(|state| state.last).max().unwrap_or(0));
            }
            if std::mem::take(&mut is_first_pass)
                && let Some(last) = self.last_matching_recent(&filter)
            {
                return Ok(last);
            }
        }
        Err(errors::STREAM_EXPECTED_LAST_SEQ_PER_SUBJECT_NOT_READY)
    }

    /// Like `last_matching`, but only scans the newest messages. That often suffices when many
    /// subjects match.
    fn last_matching_recent(&self, filter: &Filter) -> Option<Sequence> {
        let mut last = self.log.state().last + 1;
        // Search backwards for one matching message.
        let is_found = self.log.seek_back(&mut last, &mut 1, filter);
        if !is_found || !self.log.is_indexed(last) {
            return None;
        }

        match self.log.subject_of(last) {
            Some(subject) if still_matches(subject, filter, self.log) => Some(last),
            _ => Some(0),
        }
    }

    /// Parses and checks the rollup header.
    pub(super) fn check_rollup(&self, origin: MessageOrigin) -> Result<Option<Rollup>, ApiError> {
        let Some(value) = self.publish_headers.get(HeaderName::Rollup) else {
            return Ok(None);
        };
        let reject = |text: &str| Err(errors::STREAM_ROLLUP_FAILED.with(text));
        let is_copy = matches!(origin, MessageOrigin::Mirror(_) | MessageOrigin::Source);
        if !self.config.rollup_is_allowed() {
            if origin.is_client() {
                return reject("rollup not permitted");
            }
            if is_copy {
                // A mirrored or sourced message keeps the header, but the rollup is not applied.
                return Ok(None);
            }
        }

        match &*String::from_utf8_lossy(value).to_lowercase() {
            "sub" => Ok(Some(Rollup::Subject)),
            "all" => Ok(Some(Rollup::All)),
            other if !is_copy => reject(&format!("rollup value invalid: {}", go_quote(other))),
            _ => Ok(None),
        }
    }

    /// Validates the schedule headers, and returns whether the message has a schedule.
    pub(super) fn validate_schedule(&self) -> Result<bool, ApiError> {
        if self.publish_headers.has(HeaderName::Schedule) {
            self.log.meter.count(cost::SCHEDULE);
        }
        check_schedule(self.message, self.publish_headers, self.config)
    }

    /// Rejects headers that only the scheduler and sources may set. A client may only cancel a
    /// schedule. If the message's batch writes to the scheduler's subject, `batch_has_schedule`
    /// says whether it leaves a schedule there, and the stored messages do not count.
    pub(super) fn check_scheduler_headers(
        &self,
        batch_has_schedule: Option<bool>,
    ) -> Result<(), ApiError> {
        let publish_headers = self.publish_headers;
        if publish_headers.has(HeaderName::ScheduleNext) {
            let own_subject = self.message.subject.as_bytes();
            let scheduler = publish_headers
                .cancelled_schedule()
                .filter(|subject| *subject != own_subject && is_pedantic_publish(subject))
                .ok_or(errors::MESSAGE_SCHEDULES_SCHEDULER_INVALID)?;
            if !self.config.allow_msg_schedules {
                return Err(errors::MESSAGE_SCHEDULES_DISABLED);
            }
            let has_schedule = batch_has_schedule
                .or_else(|| self.schedules.subject_has_schedule(scheduler, self.log));
            if has_schedule == Some(false) {
                return Err(errors::MESSAGE_SCHEDULES_SCHEDULER_INVALID);
            }
        } else if publish_headers.has(HeaderName::Scheduler) {
            return Err(errors::MESSAGE_SCHEDULES_SCHEDULER_INVALID);
        }

        if publish_headers.has(HeaderName::Source) {
            Err(errors::MESSAGE_SOURCE_HDR_NOT_ALLOWED)
        } else {
            Ok(())
        }
    }
}

/// Rejects a message that expects another last sequence than `last`.
pub(super) fn check_sequence(expected: Sequence, last: Sequence) -> Result<(), ApiError> {
    if expected != last {
        return Err(errors::STREAM_WRONG_LAST_SEQUENCE.with(last));
    }
    Ok(())
}
