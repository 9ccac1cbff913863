//! Scheduled messages: a message that has a schedule is published to its target when it is due.
//!
//! A subject has one schedule at most. A later message of that subject ends it, unless this message
//! names a scheduler: so a schedule may publish to a subject that has a schedule itself. Nothing
//! but the messages is stored, and a restart finds the schedules in them.

use super::checks::Origin;
use super::headers::{Name, PublishHeaders};
use super::job::{Job, Rest};
use super::lifetimes::Lifetime;
use super::publish::Quota;
use super::purge::Purge;
use super::timetable::Timetable;
use super::{Publication, Stream};
use crate::config::{StreamConfig, overlap};
use crate::errors::{self, ApiError};
use crate::json::{Time, read_time};
use crate::schedule::Schedule;
use crate::store::{Filter, Log, Lookup, Sequence, Stored, SubjectId};
use jiff::tz::TimeZone;
use std::collections::BTreeMap;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::subject::{Subject, is_publishable};
use trunkline_protocols::protocol::headers;

/// What the headers of a scheduled message say.
#[derive(Debug)]
struct Order<'a> {
    schedule: Schedule,
    /// Empty: none, as for the others.
    lifetime: &'a [u8],
    rollup: &'a [u8],
    target: &'a [u8],
    source: &'a [u8],
}

/// When the scheduled messages of a stream are due.
#[derive(Debug, Default)]
pub(super) struct Schedules {
    times: Timetable,
    by_subject: BTreeMap<SubjectId, Sequence>,
    known: BTreeMap<Sequence, Known>,
    /// Whether a message that is due is on its way into memory.
    is_reading: bool,
}

/// A message with a schedule.
#[derive(Clone, Copy, Debug)]
struct Known {
    subject: SubjectId,
    /// When it is due first.
    first: u64,
    /// After a restart: the later messages of its subject that are not known to name a scheduler.
    /// It runs when there are none.
    doubts: u64,
}

/// When a message is tried again that the stream has refused.
const RETRY_NANOS: u64 = 10_000_000_000;

/// A schedule in `by_subject` and in `known`.
const KNOWN_BYTES: usize = 64;

impl Schedules {
    /// Sets the schedule of a subject, in place of an earlier one.
    fn insert(&mut self, sequence: Sequence, known: Known) {
        self.end(known.subject);
        self.by_subject.insert(known.subject, sequence);
        self.known.insert(sequence, known);
        if known.doubts == 0 {
            self.times.set(sequence, known.first);
        }
    }

    /// Ends the schedule of a subject. Its message stays.
    fn end(&mut self, subject: SubjectId) {
        if let Some(sequence) = self.by_subject.get(&subject) {
            self.removed(*sequence);
        }
    }

    /// After a restart: one more message of a subject names a scheduler.
    fn clear_doubt(&mut self, subject: SubjectId) {
        if let Some(sequence) = self.by_subject.get(&subject)
            && let Some(known) = self.known.get_mut(sequence)
            && known.doubts > 0
        {
            known.doubts -= 1;
            if known.doubts == 0 {
                self.times.set(*sequence, known.first);
            }
        }
    }

    /// After a restart: the schedule of a subject has said when it is due next.
    fn move_to(&mut self, subject: SubjectId, next: u64) {
        if let Some(sequence) = self.by_subject.get(&subject)
            && let Some(known) = self.known.get_mut(sequence)
        {
            known.first = next;
            if known.doubts == 0 {
                self.times.set(*sequence, next);
            }
        }
    }

    /// A message is gone.
    #[inline]
    pub(super) fn removed(&mut self, sequence: Sequence) {
        if !self.known.is_empty()
            && let Some(known) = self.known.remove(&sequence)
        {
            self.by_subject.remove(&known.subject);
            self.times.remove(sequence);
        }
    }

    /// Whether the last message of a subject has a schedule. `None` if there is no message.
    pub(super) fn has(&self, subject: &[u8], log: &Log) -> Option<bool> {
        let (_, state) = log.subject(subject)?;
        Some(self.times.contains(state.last))
    }

    /// About its memory.
    pub(super) fn bytes(&self) -> usize {
        self.times.bytes() + self.known.len() * KNOWN_BYTES
    }

    /// When the next message is due.
    pub(super) fn next_time(&self) -> Option<u64> {
        self.times.next_time().filter(|_| !self.is_reading)
    }
}

impl<'a> Order<'a> {
    fn read(block: &'a [u8]) -> Result<Order<'a>, ApiError> {
        let header = |name: &str| {
            let mut all = headers::iter(block);
            let found = all.find(|(own, _)| *own == name.as_bytes());
            found.map(|(_, value)| value)
        };
        let text = |value| std::str::from_utf8(value).unwrap_or_default();
        let zone = match header("Nats-Schedule-Time-Zone").map(text) {
            Some(name) => {
                Some(TimeZone::get(name).map_err(|_| errors::MESSAGE_SCHEDULES_TIME_ZONE_INVALID)?)
            }
            None => None,
        };
        let pattern = text(header("Nats-Schedule").unwrap_or_default());
        Ok(Order {
            schedule: Schedule::read(pattern, zone)
                .ok_or(errors::MESSAGE_SCHEDULES_PATTERN_INVALID)?,
            lifetime: header("Nats-Schedule-TTL").unwrap_or_default(),
            rollup: header("Nats-Schedule-Rollup").unwrap_or_default(),
            target: header("Nats-Schedule-Target").unwrap_or_default(),
            source: header("Nats-Schedule-Source").unwrap_or_default(),
        })
    }

    /// Checks what does not follow from the headers alone, for a message of `subject`.
    fn check(&self, subject: &[u8], config: &StreamConfig) -> Result<(), ApiError> {
        if !self.lifetime.is_empty() && Lifetime::read(self.lifetime).is_none() {
            return Err(errors::MESSAGE_SCHEDULES_TTL_INVALID);
        }
        if ![&b""[..], b"sub"].contains(&self.rollup) {
            return Err(errors::MESSAGE_SCHEDULES_ROLLUP_INVALID);
        }
        if !self.lifetime.is_empty() && !config.allow_msg_ttl {
            return Err(errors::MESSAGE_TTL_DISABLED);
        }
        let is_own = |other: &[u8]| {
            let other = std::str::from_utf8(other).unwrap_or_default();
            config.subjects.iter().any(|own| overlap(own, other))
        };
        let is_other = |other: &[u8]| is_publishable(other) && other != subject;
        if !is_other(self.target) {
            return Err(errors::MESSAGE_SCHEDULES_TARGET_INVALID);
        }
        let has_source = !self.source.is_empty();
        if has_source && (!is_other(self.source) || self.source == self.target) {
            return Err(errors::MESSAGE_SCHEDULES_SOURCE_INVALID);
        }
        if !is_own(self.target) {
            return Err(errors::MESSAGE_SCHEDULES_TARGET_INVALID);
        }
        if has_source && !is_own(self.source) {
            return Err(errors::MESSAGE_SCHEDULES_SOURCE_INVALID);
        }
        Ok(())
    }

    /// The headers of the message that is published now: those of `content`, without what is about
    /// its own publishing. `next` is when the schedule of `subject` publishes again.
    fn headers(&self, content: &[u8], subject: &[u8], next: Option<u64>) -> Vec<u8> {
        const LEFT_OUT: [&[u8]; 5] = [
            b"Nats-Schedule",
            b"Nats-Expected-",
            b"Nats-Msg-Id:",
            b"Nats-TTL:",
            b"Nats-Rollup:",
        ];
        let mut block = b"NATS/1.0\r\n".to_vec();
        for line in content.split_inclusive(|byte| *byte == b'\n').skip(1) {
            if line != b"\r\n" && !LEFT_OUT.iter().any(|start| line.starts_with(start)) {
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
            (b"Nats-TTL", self.lifetime),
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

/// Checks the schedule of a message, if it has one. Returns whether it has.
pub(super) fn check(
    message: &Publication<'_>,
    publish_headers: &PublishHeaders<'_>,
    config: &StreamConfig,
) -> Result<bool, ApiError> {
    if !publish_headers.has(Name::Schedule) {
        return Ok(false);
    }
    if !config.allow_msg_schedules {
        return Err(errors::MESSAGE_SCHEDULES_DISABLED);
    }
    let order = Order::read(message.headers)?;
    order.check(message.subject.as_bytes(), config)?;
    match publish_headers.get(Name::Rollup) {
        None | Some(b"sub") => Ok(true),
        Some(_) => Err(errors::MESSAGE_SCHEDULES_ROLLUP_INVALID),
    }
}

impl Stream {
    /// Begins the schedule of a message that was just stored.
    pub(super) fn begin_schedule(&mut self, sequence: Sequence, block: &[u8], time: u64) {
        self.add_schedule(sequence, block, [time, self.time.wall], 0);
    }

    /// Ends the schedule of a subject, for a message without one that was just stored.
    #[inline]
    pub(super) fn supersede_schedule(
        &mut self,
        subject: &[u8],
        publish_headers: &PublishHeaders<'_>,
    ) {
        if !self.schedules.known.is_empty()
            && !publish_headers.has(Name::Scheduler)
            && let Some((subject, _)) = self.log.subject(subject)
        {
            self.schedules.end(subject);
        }
    }

    /// Adds the schedule of a message that was `stored` at that time. It is due `from` that time
    /// on.
    fn add_schedule(
        &mut self,
        sequence: Sequence,
        block: &[u8],
        [stored, from]: [u64; 2],
        doubts: u64,
    ) {
        self.log.meter.count(price::SCHEDULE);
        let order = Order::read(block).ok();
        let first = order.and_then(|order| order.schedule.first(stored, from));
        if let (Some(first), Some(subject)) = (first, self.log.subject_of(sequence)) {
            let known = Known {
                subject,
                first,
                doubts,
            };
            self.schedules.insert(sequence, known);
        }
    }

    /// Takes in what a stored message says of schedules, after a restart. Messages come in order.
    ///
    /// A schedule that publishes stores a message. So it has missed each time after the stream's
    /// last message, and it makes up for these with one message.
    pub(super) fn remember_schedule(
        &mut self,
        sequence: Sequence,
        block: &[u8],
        publish_headers: &PublishHeaders<'_>,
        time: u64,
    ) {
        if !publish_headers.has(Name::Schedule) && !publish_headers.has(Name::Scheduler) {
            return;
        }
        let subject = self.log.subject_of(sequence);
        let state = subject.and_then(|subject| self.log.subject_state(subject));
        let (Some(subject), Some(state)) = (subject, state) else {
            return;
        };
        let missed_from = self.state().last_time.saturating_add(1);
        if publish_headers.has(Name::Schedule) {
            let later = match state.first == sequence {
                true => state.count - 1,
                // The server has ended during its rollup, so the count has earlier messages too.
                false => u64::from(state.last != sequence),
            };
            return self.add_schedule(sequence, block, [time, missed_from], later);
        }
        self.schedules.clear_doubt(subject);
        let next = publish_headers.get(Name::ScheduleNext).and_then(|next| {
            let next = read_time(std::str::from_utf8(next).ok()?)?;
            u64::try_from(next.as_nanosecond()).ok()
        });
        let scheduler = publish_headers.get(Name::Scheduler).unwrap_or_default();
        if let Some(next) = next.filter(|next| *next >= missed_from)
            && let Some((scheduler, _)) = self.log.subject(scheduler)
        {
            self.schedules.move_to(scheduler, next);
        }
    }

    /// Removes a schedule that has published its last message, or that a client ends.
    pub(super) fn end_schedule(&mut self, publish_headers: &PublishHeaders<'_>) {
        if let Some(scheduler) = publish_headers.ended_schedule() {
            let purge = Purge::before(self.state().last + 1, Filter::only(scheduler));
            self.begin(Job::Purge(Box::new(purge)));
        }
    }

    /// Publishes the scheduled messages that are due.
    pub(super) fn publish_scheduled(&mut self, room: &Quota) -> Rest {
        self.schedules.is_reading = false;
        let (slice, bytes) = (self.log.slice(), self.log.bytes());
        while !self.log.meter.has_reached(slice) {
            self.log.meter.count(price::LOOK_UP);
            let Some((due, sequence)) = self.schedules.times.due(self.time.wall) else {
                return Rest::Idle;
            };
            let room = room.after(bytes, self.log.bytes());
            if self.publish_due(sequence, due, &room) == Rest::Reading {
                self.schedules.is_reading = true;
                return Rest::Reading;
            }
        }
        Rest::More
    }

    fn publish_due(&mut self, sequence: Sequence, due: u64, room: &Quota) -> Rest {
        let content = |stored: &Stored<'_>| (stored.headers().to_vec(), stored.payload().to_vec());
        let (own, subject) = match self.log.get(sequence) {
            Lookup::Reading => return Rest::Reading,
            Lookup::Ready(stored) => (content(&stored), stored.subject.to_vec()),
            Lookup::Gone | Lookup::Damaged => {
                self.schedules.removed(sequence);
                return Rest::Idle;
            }
        };
        let Ok(order) = Order::read(&own.0) else {
            self.schedules.removed(sequence);
            return Rest::Idle;
        };
        let source = self.log.subject(order.source);
        let content = match source.map(|(_, state)| self.log.get(state.last)) {
            Some(Lookup::Reading) => return Rest::Reading,
            Some(Lookup::Ready(stored)) => Some(content(&stored)),
            None => Some(own.clone()),
            // The source has a message, so the schedule's own content would be the wrong one.
            Some(_) => None,
        };
        let next = match order.schedule.repeats() {
            true => order.schedule.next(due, self.time.wall),
            false => None,
        };
        let Some(target) = Subject::new(order.target).filter(|_| is_publishable(order.target))
        else {
            self.schedules.removed(sequence);
            return Rest::Idle;
        };
        // The next time comes first: the message may end its own schedule.
        let retry = self.time.wall + RETRY_NANOS;
        self.schedules.times.set(sequence, next.unwrap_or(retry));
        self.log.meter.count(price::SCHEDULE);
        // Without content or room this time is left out. A schedule for one time is tried again.
        if let Some((block, payload)) = content.filter(|_| !self.is_disk_behind()) {
            let message = Publication {
                subject: target,
                reply: b"",
                headers: &order.headers(&block, &subject, next),
                payload: &payload,
            };
            self.log.meter.count(3 * payload.len() / price::COPIED);
            let _ = self.accept(&message, room, Origin::Schedule);
        }
        Rest::Idle
    }
}
