//! Scheduled messages: a message that has a schedule is published to its target when it is due.
//!
//! The schedule of a subject is its last message, and comes back with it after a restart. So no
//! names are kept here.

use super::checks::Origin;
use super::headers::{Name, Wishes};
use super::job::{Job, Rest};
use super::lifetimes::Lifetime;
use super::publish::Room;
use super::purge::Purge;
use super::timetable::Timetable;
use super::{Publication, Stream};
use crate::base::budget::price;
use crate::jetstream::config::{StreamConfig, overlap};
use crate::jetstream::errors::{self, ApiError};
use crate::jetstream::json::{Time, read_time};
use crate::jetstream::schedule::Schedule;
use crate::jetstream::store::{Filter, Log, Lookup, Sequence, Stored};
use crate::protocol::headers;
use crate::subject::{Subject, is_publishable};
use jiff::tz::TimeZone;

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
    /// Whether a message that is due is on its way into memory.
    is_reading: bool,
}

/// When a message is tried again that the stream has refused.
const RETRY_NANOS: u64 = 10_000_000_000;

impl Schedules {
    /// A message is gone.
    #[inline]
    pub(super) fn removed(&mut self, sequence: Sequence) {
        self.times.remove(sequence);
    }

    /// Whether the last message of a subject has a schedule. `None` if there is no message.
    pub(super) fn has(&self, subject: &[u8], log: &Log) -> Option<bool> {
        let (_, state) = log.subject(subject)?;
        Some(self.times.contains(state.last))
    }

    /// About its memory.
    pub(super) fn bytes(&self) -> usize {
        self.times.bytes()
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
    wishes: &Wishes<'_>,
    config: &StreamConfig,
) -> Result<bool, ApiError> {
    if !wishes.has(Name::Schedule) {
        return Ok(false);
    }
    if !config.allow_msg_schedules {
        return Err(errors::MESSAGE_SCHEDULES_DISABLED);
    }
    let order = Order::read(message.headers)?;
    order.check(message.subject.as_bytes(), config)?;
    match wishes.get(Name::Rollup) {
        None | Some(b"sub") => Ok(true),
        Some(_) => Err(errors::MESSAGE_SCHEDULES_ROLLUP_INVALID),
    }
}

impl Stream {
    /// Notes when a message is due that was stored at `time`.
    pub(super) fn schedule(&mut self, sequence: Sequence, block: &[u8], time: u64) {
        self.log.meter.count(price::SCHEDULE);
        let order = Order::read(block).ok();
        if let Some(next) = order.and_then(|order| order.schedule.first(time, self.time.wall)) {
            self.schedules.times.set(sequence, next);
        }
    }

    /// Takes in what a message says of the schedule that has published it, after a restart.
    pub(super) fn remember_schedule(&mut self, stored: &Wishes<'_>) {
        let next = stored.get(Name::ScheduleNext).and_then(|next| {
            let next = read_time(std::str::from_utf8(next).ok()?)?;
            u64::try_from(next.as_nanosecond()).ok()
        });
        let scheduler = stored.get(Name::Scheduler).unwrap_or_default();
        if let Some(next) = next
            && self.schedules.has(scheduler, &self.log) == Some(true)
            && let Some((_, state)) = self.log.subject(scheduler)
        {
            self.schedules.times.set(state.last, next);
        }
    }

    /// Removes a schedule that has published its last message, or that a client ends.
    pub(super) fn end_schedule(&mut self, wishes: &Wishes<'_>) {
        if wishes.get(Name::ScheduleNext) == Some(b"purge")
            && let Some(scheduler) = wishes.get(Name::Scheduler)
        {
            let purge = Purge::before(self.state().last + 1, Filter::only(scheduler));
            self.begin(Job::Purge(Box::new(purge)));
        }
    }

    /// Publishes the scheduled messages that are due.
    pub(super) fn publish_scheduled(&mut self, room: &Room) -> Rest {
        self.schedules.is_reading = false;
        let (slice, bytes) = (self.log.slice(), self.log.bytes());
        while !self.log.meter.has_reached(slice) {
            self.log.meter.count(price::LOOK_UP);
            let Some((due, sequence)) = self.schedules.times.due(self.time.wall) else {
                return Rest::Idle;
            };
            let subject = self.log.subject_of(sequence);
            let state = subject.and_then(|subject| self.log.subject_state(subject));
            if state.is_none_or(|state| state.last != sequence) {
                // A later message without a schedule has ended this one.
                self.schedules.removed(sequence);
            } else if self.publish_due(sequence, due, &room.after(bytes, self.log.bytes()))
                == Rest::Reading
            {
                self.schedules.is_reading = true;
                return Rest::Reading;
            }
        }
        Rest::More
    }

    fn publish_due(&mut self, sequence: Sequence, due: u64, room: &Room) -> Rest {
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
        let other = match source.map(|(_, state)| self.log.get(state.last)) {
            Some(Lookup::Reading) => return Rest::Reading,
            Some(Lookup::Ready(stored)) => Some(content(&stored)),
            _ => None,
        };
        let (block, payload) = other.as_ref().unwrap_or(&own);
        let next = match order.schedule.repeats() {
            true => order.schedule.next(due, self.time.wall),
            false => None,
        };
        let Some(target) = Subject::new(order.target).filter(|_| is_publishable(order.target))
        else {
            self.schedules.removed(sequence);
            return Rest::Idle;
        };
        let message = Publication {
            subject: target,
            reply: b"",
            headers: &order.headers(block, &subject, next),
            payload,
        };
        // The next time comes first: the message may end its own schedule.
        let retry = self.time.wall + RETRY_NANOS;
        self.schedules.times.set(sequence, next.unwrap_or(retry));
        self.log
            .meter
            .count(price::SCHEDULE + 2 * payload.len() / price::COPIED);
        if !self.is_disk_behind() {
            // Without room this time is left out. A schedule for one time is tried again.
            let _ = self.accept(&message, room, Origin::Schedule);
        }
        Rest::Idle
    }
}
