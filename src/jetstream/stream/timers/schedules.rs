//! Scheduled messages: a message with a schedule is published to its target subject when it is due.
//!
//! A subject has at most one schedule. A later message on that subject ends it, unless that message
//! has a `Nats-Scheduler` header. A schedule can therefore publish to a subject that has a schedule
//! of its own. After a restart, the schedules are recovered from the stored messages, except
//! those that are recorded as [`ended`].
//!
//! ```text
//!  recovered, and its subject             stored, or recovered as the
//!  has later messages                     last message of its subject
//!          |                                          |
//!          v       each later message turns           v
//!    +----------+  out to name a scheduler      +-----------+  `fire` sets the
//!    | in doubt | ----------------------------> |   armed   | ---+ next time, or
//!    +----------+   (`mark_message_checked`)    +-----------+ <--+ a retry time
//!          |                                          |
//!          +-------------------> ended <--------------+
//!               its message is removed, or a new message supersedes it
//! ```
//!
//! An armed schedule is in `times`. One in doubt has `unchecked_messages > 0`, and does not fire.
//! The last message that a schedule publishes has `Nats-Schedule-Next: purge`, which removes the
//! schedule's own message.
//!
//! Schedules fire in order of time and then sequence. Recovery assumes that every schedule that was
//! due before the stream's last message has fired, unless the state [`work::SCHEDULES`] records an
//! earlier position.

use super::ended;
use super::lifetimes::Lifetime;
use super::timetable::{Occurrence, Timetable};
use crate::config::{StreamConfig, overlap};
use crate::errors::{self, ApiError};
use crate::json::{Time, read_time};
use crate::schedule::Schedule;
use crate::stream::Publication;
use crate::stream::headers::{HeaderName, PublishHeaders, header_value};
use crate::stream::saved::work;
use crate::stream::scan::{MessageHeaders, NeedsRead};
use jiff::tz::TimeZone;
use std::collections::BTreeMap;
use std::fmt::Debug;
use trunkline_base::budget::cost;
use trunkline_base::subject::is_publishable;
use trunkline_log::{Log, Lookup, NewMessage, Sequence, SubjectId};

/// The parsed schedule headers of a message.
#[derive(Debug)]
struct ScheduleHeaders<'a> {
    schedule: Schedule,
    /// This field and the following ones are empty if their header is absent.
    ttl: &'a [u8],
    rollup: &'a [u8],
    target: &'a [u8],
    source: &'a [u8],
}

/// A stream's schedules, and when each is due.
#[derive(Debug, Default)]
pub(in crate::stream) struct Schedules {
    times: Timetable,
    by_subject: BTreeMap<SubjectId, Sequence>,
    entries: BTreeMap<Sequence, ScheduleEntry>,
    /// The occurrence up to which all schedules have fired.
    fired_up_to: Occurrence,
    sweep: ended::Sweep,
    /// The sequence from which [`Schedules::record_inferred_ends`] continues.
    in_doubt_from: Option<Sequence>,
    /// Whether a due message is being read from disk.
    pub(in crate::stream) is_reading: bool,
}

/// A message with a schedule.
#[derive(Clone, Copy, Debug)]
struct ScheduleEntry {
    subject: SubjectId,
    /// When the schedule is first due.
    first_due: u64,
    /// After a restart, the number of later messages on its subject that are not yet known to have
    /// a `Nats-Scheduler` header. The schedule is armed once this reaches zero.
    unchecked_messages: u64,
}

/// A stored message whose headers define a schedule.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct StoredSchedule<'a> {
    sequence: Sequence,
    subject: SubjectId,
    headers: &'a [u8],
    stored_at: u64,
}

impl StoredSchedule<'_> {
    pub(in crate::stream) fn new(
        message: &MessageHeaders,
        subject: SubjectId,
    ) -> StoredSchedule<'_> {
        StoredSchedule {
            sequence: message.sequence,
            subject,
            headers: &message.headers,
            stored_at: message.time,
        }
    }
}

/// The message that a schedule publishes when it fires.
#[derive(Debug)]
pub(in crate::stream) struct ScheduledMessage {
    pub(in crate::stream) target: Vec<u8>,
    pub(in crate::stream) headers: Vec<u8>,
    pub(in crate::stream) payload: Vec<u8>,
}

/// The delay before retrying a one-time schedule whose message the stream has rejected.
const RETRY_NANOS: u64 = 10_000_000_000;

/// The memory used by a schedule in `by_subject` and `entries`.
const ENTRY_BYTES: usize = 64;
const INFERRED_ENDS_PER_SLICE: usize = 256;

impl Schedules {
    /// Sets a subject's schedule, replacing any earlier one.
    fn insert(&mut self, sequence: Sequence, entry: ScheduleEntry) {
        self.end(entry.subject);
        self.by_subject.insert(entry.subject, sequence);
        self.entries.insert(sequence, entry);
        if entry.unchecked_messages == 0 {
            self.times.set(sequence, entry.first_due);
        } else {
            self.in_doubt_from = Some(0);
        }
    }

    /// Ends a subject's schedule, but keeps its message. Returns the sequence of that message.
    fn end(&mut self, subject: SubjectId) -> Option<Sequence> {
        let sequence = *self.by_subject.get(&subject)?;
        self.remove(sequence);
        Some(sequence)
    }

    /// During recovery, records that one more message on `subject` names a scheduler.
    fn mark_message_checked(&mut self, subject: SubjectId) {
        if let Some(sequence) = self.by_subject.get(&subject)
            && let Some(entry) = self.entries.get_mut(sequence)
            && entry.unchecked_messages > 0
        {
            entry.unchecked_messages -= 1;
            if entry.unchecked_messages == 0 {
                self.times.set(*sequence, entry.first_due);
            }
        }
    }

    /// During recovery, sets when a subject's schedule is next due.
    fn set_next_due(&mut self, subject: SubjectId, next: u64) {
        if let Some(sequence) = self.by_subject.get(&subject)
            && let Some(entry) = self.entries.get_mut(sequence)
        {
            entry.first_due = next;
            if entry.unchecked_messages == 0 {
                self.times.set(*sequence, next);
            }
        }
    }

    /// Drops the schedule of a removed message.
    #[inline]
    pub(super) fn remove(&mut self, sequence: Sequence) {
        if !self.entries.is_empty()
            && let Some(entry) = self.entries.remove(&sequence)
        {
            self.by_subject.remove(&entry.subject);
            self.times.remove(sequence);
        }
    }

    #[inline]
    pub(in crate::stream) fn contains(&self, sequence: Sequence) -> bool {
        self.entries.contains_key(&sequence)
    }

    /// Whether a subject's last message has a schedule. Returns `None` if the subject has no
    /// message.
    pub(in crate::stream) fn subject_has_schedule(
        &self,
        subject: &[u8],
        log: &Log,
    ) -> Option<bool> {
        let (_, state) = log.subject(subject)?;
        Some(self.times.contains(state.last))
    }

    #[inline]
    pub(in crate::stream) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Iterates over the messages up to `last` that have a schedule.
    pub(super) fn up_to(&self, last: Sequence) -> impl Iterator<Item = Sequence> {
        self.entries.range(..=last).map(|(sequence, _)| *sequence)
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.times.bytes() + self.entries.len() * ENTRY_BYTES
    }

    /// Returns when the next schedule is due.
    pub(in crate::stream) fn next_time(&self) -> Option<u64> {
        if self.is_reading {
            return None;
        }
        self.times.next_time()
    }

    pub(super) fn check_invariants(&self) {
        let Schedules {
            times,
            by_subject,
            entries,
            fired_up_to: _,
            sweep: _,
            in_doubt_from: _,
            is_reading: _,
        } = self;

        times.check_invariants();
        for (sequence, _) in times.iter_from(0) {
            assert!(entries.contains_key(&sequence));
        }
        for (subject, sequence) in by_subject {
            assert_eq!(
                entries.get(sequence).map(|entry| entry.subject),
                Some(*subject)
            );
        }
    }
}

impl<'a> ScheduleHeaders<'a> {
    fn parse(block: &'a [u8]) -> Result<ScheduleHeaders<'a>, ApiError> {
        let header = |name| header_value(block, name);
        let text = |value| std::str::from_utf8(value).unwrap_or_default();

        let zone = match header("Nats-Schedule-Time-Zone").map(text) {
            Some(name) => {
                Some(TimeZone::get(name).map_err(|_| errors::MESSAGE_SCHEDULES_TIME_ZONE_INVALID)?)
            }
            None => None,
        };
        let pattern = text(header("Nats-Schedule").unwrap_or_default());
        Ok(ScheduleHeaders {
            schedule: Schedule::read(pattern, zone)
                .ok_or(errors::MESSAGE_SCHEDULES_PATTERN_INVALID)?,
            ttl: header("Nats-Schedule-TTL").unwrap_or_default(),
            rollup: header("Nats-Schedule-Rollup").unwrap_or_default(),
            target: header("Nats-Schedule-Target").unwrap_or_default(),
            source: header("Nats-Schedule-Source").unwrap_or_default(),
        })
    }

    /// Validates the schedule of a message on `subject` against the stream's configuration.
    fn check(&self, subject: &[u8], config: &StreamConfig) -> Result<(), ApiError> {
        if !self.ttl.is_empty() && Lifetime::parse(self.ttl).is_none() {
            return Err(errors::MESSAGE_SCHEDULES_TTL_INVALID);
        }
        if ![&b""[..], b"sub"].contains(&self.rollup) {
            return Err(errors::MESSAGE_SCHEDULES_ROLLUP_INVALID);
        }
        if !self.ttl.is_empty() && !config.allow_msg_ttl {
            return Err(errors::MESSAGE_TTL_DISABLED);
        }

        let is_stream_subject = |other: &[u8]| {
            let other = std::str::from_utf8(other).unwrap_or_default();
            config
                .subjects
                .iter()
                .any(|pattern| overlap(pattern, other))
        };
        let is_valid_subject = |other: &[u8]| is_publishable(other) && other != subject;
        if !is_valid_subject(self.target) {
            return Err(errors::MESSAGE_SCHEDULES_TARGET_INVALID);
        }
        let has_source = !self.source.is_empty();
        if has_source && (!is_valid_subject(self.source) || self.source == self.target) {
            return Err(errors::MESSAGE_SCHEDULES_SOURCE_INVALID);
        }
        if !is_stream_subject(self.target) {
            return Err(errors::MESSAGE_SCHEDULES_TARGET_INVALID);
        }
        if has_source && !is_stream_subject(self.source) {
            return Err(errors::MESSAGE_SCHEDULES_SOURCE_INVALID);
        }
        Ok(())
    }

    /// Builds the headers of the message to publish: those of `content`, minus the ones that
    /// controlled its own publish. `next` is when the schedule of `subject` fires again.
    fn publish_headers_for(&self, content: &[u8], subject: &[u8], next: Option<u64>) -> Vec<u8> {
        const STRIPPED_HEADERS: [&[u8]; 5] = [
            b"Nats-Schedule",
            b"Nats-Expected-",
            b"Nats-Msg-Id:",
            b"Nats-TTL:",
            b"Nats-Rollup:",
        ];

        let mut block = b"NATS/1.0\r\n".to_vec();
        for line in content.split_inclusive(|byte| *byte == b'\n').skip(1) {
            if line != b"\r\n" && !STRIPPED_HEADERS.iter().any(|start| line.starts_with(start)) {
                block.extend_from_slice(line);
            }
        }

        let next = match next {
            Some(next) => Time::since_epoch(next).to_string(),
            None => "purge".to_owned(),
        };
        for (name, value) in [
            (&b"Nats-Scheduler"[..], subject),
            (b"Nats-Schedule-Next", next.as_bytes()),
            (b"Nats-TTL", self.ttl),
            (b"Nats-Rollup", self.rollup),
        ] {
            if !value.is_empty() {
                block.extend_from_slice(&[name, b": ", value, b"\r\n"].concat());
            }
        }

        block.extend_from_slice(b"\r\n");
        block
    }
}

/// Validates a message's schedule, if it has one. Returns whether it does.
pub(in crate::stream) fn check_schedule(
    message: &Publication<'_>,
    publish_headers: &PublishHeaders<'_>,
    config: &StreamConfig,
) -> Result<bool, ApiError> {
    if !publish_headers.has(HeaderName::Schedule) {
        return Ok(false);
    }
    if !config.allow_msg_schedules {
        return Err(errors::MESSAGE_SCHEDULES_DISABLED);
    }

    let parsed = ScheduleHeaders::parse(message.headers)?;
    parsed.check(message.subject.as_bytes(), config)?;
    match publish_headers.get(HeaderName::Rollup) {
        None | Some(b"sub") => Ok(true),
        Some(_) => Err(errors::MESSAGE_SCHEDULES_ROLLUP_INVALID),
    }
}

impl Schedules {
    /// Starts the schedule of a message that was just stored, unless the message is already
    /// removed.
    pub(in crate::stream) fn start(
        &mut self,
        log: &Log,
        sequence: Sequence,
        new: &NewMessage<'_>,
        now: u64,
    ) {
        if let Some((subject, state)) = log.subject(new.subject.as_bytes())
            && state.last == sequence
        {
            let stored = StoredSchedule {
                sequence,
                subject,
                headers: new.headers,
                stored_at: new.time,
            };
            self.add(log, stored, now, 0);
        }
    }

    /// Processes a message that was stored before the stream allowed schedules. Messages must be
    /// passed in order.
    pub(super) fn adopt(
        &mut self,
        log: &mut Log,
        message: &MessageHeaders,
        publish_headers: &PublishHeaders<'_>,
        now: u64,
    ) {
        let sequence = message.sequence;
        if let Some(schedule) = self.end_fired(log, sequence, publish_headers) {
            ended::record(log, schedule);
        }

        if publish_headers.has(HeaderName::Schedule)
            && let Some((subject, state)) = log.subject(&message.subject)
            && state.last == sequence
        {
            self.add(log, StoredSchedule::new(message, subject), now, 0);
        }
    }

    /// If the message `sequence` is the final one that a schedule published, ends that schedule. A
    /// stream that was a mirror or had sources may still hold the schedule's own message. Returns
    /// the sequence of that message.
    fn end_fired(
        &mut self,
        log: &Log,
        sequence: Sequence,
        publish_headers: &PublishHeaders<'_>,
    ) -> Option<Sequence> {
        let (subject, _) = log.subject(publish_headers.cancelled_schedule()?)?;
        if *self.by_subject.get(&subject)? >= sequence {
            return None;
        }
        self.end(subject)
    }

    /// Ends a subject's schedule, because a message without one was just stored on it.
    #[inline]
    pub(in crate::stream) fn supersede(
        &mut self,
        log: &mut Log,
        subject: &[u8],
        publish_headers: &PublishHeaders<'_>,
    ) {
        if !self.entries.is_empty()
            && !publish_headers.has(HeaderName::Scheduler)
            && let Some((subject, _)) = log.subject(subject)
            && let Some(schedule) = self.end(subject)
        {
            ended::record(log, schedule);
        }
    }

    /// Adds the schedule of a stored message. Its first occurrence is at or after `from`.
    fn add(&mut self, log: &Log, stored: StoredSchedule<'_>, from: u64, unchecked_messages: u64) {
        log.meter.count(cost::SCHEDULE);
        if ended::contains(log, stored.sequence) {
            // Like any schedule, it has replaced the earlier one of its subject.
            self.end(stored.subject);
            return;
        }

        if let Ok(parsed) = ScheduleHeaders::parse(stored.headers)
            && let Some(first_due) = parsed.schedule.first(stored.stored_at, from)
        {
            let entry = ScheduleEntry {
                subject: stored.subject,
                first_due,
                unchecked_messages,
            };
            self.insert(stored.sequence, entry);
        }
    }

    /// Iterates over the armed schedules from sequence `first` on, with their due times.
    pub(in crate::stream) fn times_from(
        &self,
        first: Sequence,
    ) -> impl Iterator<Item = (Sequence, u64)> {
        self.times.iter_from(first)
    }

    /// Restores a schedule that was due at `due` when a checkpoint was written. Its subject has
    /// received `later_messages` messages since, which [`Schedules::recover`] processes next.
    pub(in crate::stream) fn restore(
        &mut self,
        log: &Log,
        stored: StoredSchedule<'_>,
        due: u64,
        later_messages: u64,
    ) {
        let missed_from = self.missed_from(log, stored.sequence);
        self.add(log, stored, missed_from, later_messages);
        if due >= missed_from {
            self.set_next_due(stored.subject, due);
        }
    }

    /// During recovery, returns the earliest time at which this message's schedule may have an
    /// occurrence that has not fired.
    fn missed_from(&mut self, log: &Log, sequence: Sequence) -> u64 {
        self.fired_up_to = Occurrence {
            time: log.state().last_time,
            sequence: Sequence::MAX,
        };
        if let Some((time, sequence)) = work::get(log, work::SCHEDULES) {
            self.fired_up_to = self.fired_up_to.min(Occurrence { time, sequence });
        }

        // At that time itself, the schedules up to that sequence have already fired.
        let has_fired = sequence <= self.fired_up_to.sequence;
        self.fired_up_to.time.saturating_add(has_fired.into())
    }

    /// Brings the saved states up to date. `fired_up_to` is saved only while schedules are overdue.
    /// Otherwise the time of the stream's last message implies it.
    pub(in crate::stream) fn save(&mut self, log: &mut Log) {
        self.sweep.advance(log);
        self.record_inferred_ends(log);
        if self.is_empty() {
            return;
        }

        if self.times.due(log.state().last_time).is_some() {
            let Occurrence { time, sequence } = self.fired_up_to;
            work::put(log, work::SCHEDULES, &(time, sequence));
        } else {
            work::remove(log, work::SCHEDULES);
        }
    }

    /// Does one slice of ending the schedules that recovery has left in doubt. A plain message has
    /// superseded them without a record, as in release 0.7 and nats-server, and may be removed.
    fn record_inferred_ends(&mut self, log: &mut Log) {
        let Some(from) = self.in_doubt_from.take() else {
            return;
        };

        let mut entries = self.entries.range(from..);
        let superseded: Vec<Sequence> = entries
            .by_ref()
            .take(INFERRED_ENDS_PER_SLICE)
            .filter(|(_, entry)| entry.unchecked_messages > 0)
            .map(|(sequence, _)| *sequence)
            .collect();
        self.in_doubt_from = entries.next().map(|(sequence, _)| *sequence);

        for sequence in superseded {
            self.remove(sequence);
            ended::record(log, sequence);
        }
    }

    /// During recovery, processes the schedule headers of a stored message. Messages must be passed
    /// in order, and each must [be indexed](trunkline_log::Messages::is_indexed).
    ///
    /// A schedule catches up on all its missed occurrences with a single message.
    pub(in crate::stream) fn recover(
        &mut self,
        log: &Log,
        message: &MessageHeaders,
        publish_headers: &PublishHeaders<'_>,
    ) {
        let sequence = message.sequence;
        if !publish_headers.has(HeaderName::Schedule) && !publish_headers.has(HeaderName::Scheduler)
        {
            return;
        }
        let subject = log.subject_of(sequence);
        let state = subject.and_then(|subject| log.subject_state(subject));
        let (Some(subject), Some(state)) = (subject, state) else {
            return;
        };

        if publish_headers.has(HeaderName::Schedule) {
            let missed_from = self.missed_from(log, sequence);
            let later_messages = if log.first_of(subject) == Some(sequence) {
                state.count - 1
            } else {
                // The server stopped during this message's rollup, so the subject's count includes
                // earlier messages. It is only known whether a later one exists.
                u64::from(state.last != sequence)
            };
            let stored = StoredSchedule::new(message, subject);
            return self.add(log, stored, missed_from, later_messages);
        }

        self.mark_message_checked(subject);
        self.end_fired(log, sequence, publish_headers);

        // The schedule that published this message continues at the time that the message names.
        let scheduler = publish_headers.get(HeaderName::Scheduler);
        if let Some(next) = publish_headers.get(HeaderName::ScheduleNext)
            && let Some(next) = str::from_utf8(next).ok().and_then(read_time)
            && let Ok(next) = u64::try_from(next.as_nanosecond())
            && let Some((scheduler, _)) = log.subject(scheduler.unwrap_or_default())
            && let Some(schedule) = self.by_subject.get(&scheduler).copied()
            && next >= self.missed_from(log, schedule)
        {
            self.set_next_due(scheduler, next);
        }
    }

    /// Returns the first occurrence that is due.
    pub(in crate::stream) fn due(&self, now: u64) -> Option<Occurrence> {
        self.times.due(now)
    }

    /// Makes a schedule due again, because its message could not be published yet.
    pub(in crate::stream) fn requeue(&mut self, due: Occurrence) {
        self.times.set(due.sequence, due.time);
        if self.fired_up_to == due {
            self.fired_up_to.sequence -= 1;
        }
    }

    /// Advances a due schedule to its next occurrence, and returns the message to publish now. If
    /// the content to publish is unreadable, this occurrence is skipped, and a one-time schedule is
    /// retried.
    pub(in crate::stream) fn fire(
        &mut self,
        log: &mut Log,
        due: Occurrence,
        now: u64,
    ) -> Result<Option<ScheduledMessage>, NeedsRead> {
        let (subject, block, payload) = match log.get(due.sequence) {
            Lookup::Reading => return Err(NeedsRead),
            Lookup::Ready(stored) => (
                stored.subject.to_vec(),
                stored.headers().to_vec(),
                stored.payload().to_vec(),
            ),
            Lookup::NotFound | Lookup::Damaged => {
                self.remove(due.sequence);
                return Ok(None);
            }
        };
        let parsed = ScheduleHeaders::parse(&block).ok();
        let Some(parsed) = parsed.filter(|parsed| is_publishable(parsed.target)) else {
            self.remove(due.sequence);
            return Ok(None);
        };

        // The content is that of the source subject's last message, or else the schedule's own.
        let source = log.subject(parsed.source);
        let content = match source.map(|(_, state)| log.get(state.last)) {
            Some(Lookup::Reading) => return Err(NeedsRead),
            Some(Lookup::Ready(stored)) => {
                Some((stored.headers().to_vec(), stored.payload().to_vec()))
            }
            None => Some((block.clone(), payload)),
            // The source subject has an unreadable message, so the schedule's own content would be
            // wrong.
            Some(_) => None,
        };

        // Set the next time before publishing, because the message may end its own schedule.
        let next = if parsed.schedule.repeats() {
            parsed.schedule.next(due.time, now)
        } else {
            None
        };
        self.fired_up_to = self.fired_up_to.max(due);
        self.times
            .set(due.sequence, next.unwrap_or(now + RETRY_NANOS));
        log.meter.count(cost::SCHEDULE);

        Ok(content.map(|(block, payload)| ScheduledMessage {
            target: parsed.target.to_vec(),
            headers: parsed.publish_headers_for(&block, &subject, next),
            payload,
        }))
    }
}
