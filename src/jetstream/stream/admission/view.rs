//! Tracks the earlier messages of a batch, which are not stored yet. Each message of the batch is
//! checked as if those were already in the stream.

use super::checks::{MessageOrigin, PublishChecks, Rollup, check_sequence};
use super::counters::BigInt;
use crate::config::{Discard, StreamConfig};
use crate::errors::{self, ApiError};
use crate::stream::headers::HeaderName;
use crate::stream::timers::Lifetime;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::MeterLimit;
use trunkline_log::{NewMessage, Storage};

#[derive(Debug, Default)]
pub(super) struct BatchView {
    subjects: BTreeMap<Box<[u8]>, BatchSubject>,
    ids: BTreeSet<Box<[u8]>>,
    messages: u64,
    pub(super) bytes: u64,
    /// Limits the work that all messages of the batch may spend on searching the log. The first
    /// message sets it.
    pub(super) search_limit: Option<MeterLimit>,
}

/// The batch's messages on one subject.
#[derive(Debug, Default)]
struct BatchSubject {
    messages: u64,
    /// Whether the last message has a schedule.
    has_schedule: bool,
    /// The counter's value after the last message.
    counter_value: Option<BigInt>,
}

impl BatchView {
    /// Checks a message, in nats-server's order. Returns its rollup, and whether it has a schedule.
    pub(super) fn check(
        &mut self,
        checks: &PublishChecks<'_>,
        is_duplicate: bool,
    ) -> Result<(Option<Rollup>, bool), ApiError> {
        let publish_headers = checks.publish_headers;
        checks.check_features()?;
        if let Some(value) = publish_headers.get(HeaderName::Ttl)
            && Lifetime::parse(value).is_none()
        {
            return Err(if checks.config.allow_msg_ttl {
                errors::MESSAGE_TTL_INVALID
            } else {
                errors::MESSAGE_TTL_DISABLED
            });
        }

        if let Some(id) = publish_headers.get(HeaderName::Id)
            && (is_duplicate || !self.ids.insert(id.into()))
        {
            return Err(errors::ATOMIC_PUBLISH_DUPLICATE);
        }
        if publish_headers.has(HeaderName::Source) {
            return Err(errors::MESSAGE_SOURCE_HDR_NOT_ALLOWED);
        }

        self.check_sequences(checks)?;
        let has_schedule = checks.validate_schedule()?;
        self.check_scheduler(checks)?;
        let rollup = self.check_rollup(checks, has_schedule)?;
        Ok((rollup, has_schedule))
    }

    fn check_sequences(&self, checks: &PublishChecks<'_>) -> Result<(), ApiError> {
        let publish_headers = checks.publish_headers;
        if let Some(expected) = publish_headers.number(HeaderName::ExpectedLastSequence) {
            check_sequence(expected, checks.log.state().last + self.messages)?;
            if self.messages > 0 {
                return Err(errors::STREAM_WRONG_LAST_SEQUENCE_IN_BATCH);
            }
        }

        let pattern = publish_headers.get(HeaderName::ExpectedLastSubjectSequenceSubject);
        let Some(expected) = publish_headers.number(HeaderName::ExpectedLastSubjectSequence) else {
            return match pattern {
                Some(_) => Err(errors::STREAM_EXPECTED_LAST_SEQ_PER_SUBJECT_INVALID),
                None => Ok(()),
            };
        };
        let subject = pattern.unwrap_or(checks.message.subject.as_bytes());
        if self.subjects.contains_key(subject) {
            return Err(errors::STREAM_WRONG_LAST_SEQUENCE_IN_BATCH);
        }
        check_sequence(expected, checks.last_matching(subject)?)
    }

    /// Checks a message that cancels a schedule. That schedule may be an earlier message of the
    /// same batch.
    fn check_scheduler(&self, checks: &PublishChecks<'_>) -> Result<(), ApiError> {
        let scheduler = checks.publish_headers.get(HeaderName::Scheduler);
        let in_batch = self.subjects.get(scheduler.unwrap_or_default());
        let has_schedule = in_batch.map(|subject| subject.has_schedule);
        if has_schedule == Some(false) {
            return Err(errors::MESSAGE_SCHEDULES_SCHEDULER_INVALID);
        }
        checks.check_scheduler_headers(has_schedule)
    }

    /// Checks a rollup, which may replace stored messages but none of its own batch. A schedule
    /// implies a rollup of its subject.
    fn check_rollup(
        &self,
        checks: &PublishChecks<'_>,
        has_schedule: bool,
    ) -> Result<Option<Rollup>, ApiError> {
        let rollup = checks.check_rollup(MessageOrigin::Client)?;
        let subject = checks.message.subject.as_bytes();
        match rollup.or_else(|| has_schedule.then_some(Rollup::Subject)) {
            Some(Rollup::Subject) if self.subjects.contains_key(subject) => {
                Err(errors::STREAM_ROLLUP_FAILED.with("batch rollup sub invalid"))
            }
            Some(Rollup::All) if self.messages > 0 => {
                Err(errors::STREAM_ROLLUP_FAILED.with("batch rollup all invalid"))
            }
            _ => Ok(rollup),
        }
    }

    /// Returns the value of a counter that the batch has changed.
    pub(super) fn counter_value(&self, subject: &[u8]) -> Option<&BigInt> {
        self.subjects.get(subject)?.counter_value.as_ref()
    }

    /// Adds a message that has passed its checks.
    pub(super) fn add(
        &mut self,
        message: &NewMessage<'_>,
        storage: Storage,
        has_schedule: bool,
        counter_value: Option<BigInt>,
    ) {
        let subject = message.subject.as_bytes().into();
        let batch_subject = self.subjects.entry(subject).or_default();
        batch_subject.messages += 1;
        batch_subject.has_schedule = has_schedule;
        batch_subject.counter_value = counter_value;
        self.messages += 1;
        self.bytes += storage.message_bytes(message);
    }

    /// Rejects the batch if it would exceed the limits of a stream that discards new messages.
    /// Unlike `Limits::rejection_reason`, it gives no credit for a message that is replaced.
    pub(super) fn check_limits(
        &self,
        checks: &PublishChecks<'_>,
        is_rollup: bool,
    ) -> Result<(), ApiError> {
        let config = checks.config;
        let log = checks.log;
        if config.discard != Discard::New {
            return Ok(());
        }

        let reject = |text: &str| Err(errors::STREAM_STORE_FAILED.with(text));
        let exceeds =
            |limit: i64, value: u64| StreamConfig::limit(limit).is_some_and(|limit| value > limit);
        let state = log.state();
        if exceeds(config.max_msgs, state.messages + self.messages) {
            return reject("maximum messages exceeded");
        }
        if exceeds(config.max_bytes, state.bytes + self.bytes) {
            return reject("maximum bytes exceeded");
        }

        let subject = checks.message.subject.as_bytes();
        let stored_count = log.subject(subject).map_or(0, |(_, state)| state.count);
        let batch_subject = self.subjects.get(subject);
        let count = stored_count + batch_subject.map_or(0, |batch_subject| batch_subject.messages);
        if config.discard_new_per_subject
            && !is_rollup
            && exceeds(config.max_msgs_per_subject, count)
        {
            return reject("maximum messages per subject exceeded");
        }
        Ok(())
    }
}
