//! Messages that are too old: by the age limit of the stream, or by a time of their own. *Hot
//! path.*
//!
//! A stream with delete markers does not lose the last message of a subject without a trace: a
//! marker replaces it, which consumers get like any message.

use super::{Unread, need_entry};
use crate::config::StreamConfig;
use crate::consumer::Removal as Why;
use crate::json::Nanos;
use crate::stream::Rest;
use crate::stream::admission::{Origin, Quota};
use crate::stream::{Publication, Stream};
use std::time::Duration;
use trunkline_base::subject::Subject;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_log::{Filter, Found, Leading, Log, Lookup, Removal, Sequence};
use trunkline_protocols::protocol::headers;

/// How far the age limit has come.
#[derive(Debug, Default)]
pub(in crate::stream) struct Ageing {
    /// All messages before this one are endless.
    from: Sequence,
    /// The first message from there on, with its time, when it was last looked at. So its entry of
    /// the index need not stay in memory.
    first: Option<(Sequence, u64)>,
    /// Whether the next message to end is on its way into memory.
    is_reading: bool,
}

impl Ageing {
    /// The first message that the age limit holds for, with its time.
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

    /// The time of that message, or an earlier one.
    fn first_time(&self, log: &Log) -> Option<u64> {
        let state = log.state();
        match self.from <= state.first {
            true => (state.messages > 0).then_some(state.first_time),
            false => self.first.map(|(_, time)| time),
        }
    }
}

impl StreamConfig {
    /// How many seconds delete markers stay, if the stream has them.
    pub(in crate::stream) fn marker_seconds(&self) -> Option<u64> {
        let lifetime = self.subject_delete_marker_ttl;
        (lifetime > Nanos::ZERO).then(|| lifetime.duration().as_secs())
    }
}

impl Stream {
    /// When the next message grows too old.
    pub(in crate::stream) fn next_end(&self) -> Option<u64> {
        if self.ageing.is_reading {
            // It goes on when the message is in memory.
            return None;
        }
        let end_of_first = |age| Some(self.ageing.first_time(&self.log)?.saturating_add(age));
        let limit = self.limits().age().and_then(end_of_first);
        let own = self.timers.lifetimes.next_time();
        limit.into_iter().chain(own).min()
    }

    /// Ends messages that are too old.
    pub(super) fn end_old(&mut self) -> Rest {
        let rest = match self.end_expired() {
            Ok(Rest::Idle) => self.end_aged(),
            rest => rest,
        };
        self.ageing.is_reading = rest.is_err();
        rest.unwrap_or(Rest::Reading)
    }

    fn end_expired(&mut self) -> Result<Rest, Unread> {
        let mut slice = self.slice_of_removals();
        while let Some(sequence) = self.timers.lifetimes.ended(self.time.wall) {
            if !slice.goes_on(&self.log) {
                return Ok(Rest::More);
            }
            self.end_message(sequence)?;
            self.timers.lifetimes.removed(sequence);
        }
        Ok(Rest::Idle)
    }

    fn end_aged(&mut self) -> Result<Rest, Unread> {
        let Some(age) = self.limits().age() else {
            return Ok(Rest::Idle);
        };
        let now = self.time.wall;
        let is_old = |time: u64| time.saturating_add(age) <= now;
        let is_over = |stream: &Stream, segment: &Leading| {
            is_old(segment.last_time)
                && stream.config.marker_seconds().is_none()
                && !stream.timers.lifetimes.has_endless_up_to(segment.last)
        };
        if self.drop_segments(Why::Single, is_over) > 0 {
            return Ok(Rest::More);
        }
        let mut slice = self.slice_of_removals();
        while slice.goes_on(&self.log) {
            match self.ageing.first(&self.log)? {
                Some((sequence, _)) if self.timers.lifetimes.is_endless(sequence) => {
                    self.ageing.from = sequence + 1;
                }
                Some((sequence, time)) if is_old(time) => self.end_message(sequence)?,
                _ => return Ok(Rest::Idle),
            }
        }
        Ok(Rest::More)
    }

    /// Removes a message, or replaces it by a marker.
    fn end_message(&mut self, sequence: Sequence) -> Result<(), Unread> {
        need_entry(&self.log, sequence)?;
        if let Some(seconds) = self.config.marker_seconds()
            && self.is_last_of_subject(sequence)
        {
            let subject = match self.log.get(sequence) {
                Lookup::Reading => return Err(Unread),
                Lookup::Ready(stored) if !is_marker(stored.headers()) => stored.subject.to_vec(),
                _ => Vec::new(),
            };
            if let Some(subject) = Subject::new(&subject) {
                self.publish_marker(subject, seconds);
            }
        }
        // A marker has removed it already, if the stream has taken the marker.
        self.remove(sequence, Removal::Plain, Why::Single)?;
        Ok(())
    }

    fn is_last_of_subject(&self, sequence: Sequence) -> bool {
        let subject = self.log.subject_of(sequence);
        let state = subject.and_then(|subject| self.log.subject_state(subject));
        state.is_some_and(|state| state.count == 1)
    }

    fn publish_marker(&mut self, subject: Subject<'_>, seconds: u64) {
        let lifetime = GoDuration(Duration::from_secs(seconds));
        let headers = format!(
            "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: {lifetime}\r\n\
             Nats-Rollup: sub\r\n\r\n"
        );
        let marker = Publication {
            subject,
            reply: b"",
            headers: headers.as_bytes(),
            payload: b"",
        };
        // It replaces a message, so it needs no room. Without a marker the message just ends.
        let _ = self.accept(&marker, &Quota::UNLIMITED, Origin::Marker);
    }
}

/// Whether a message says that its subject has ended. It needs no marker when it ends itself.
fn is_marker(block: &[u8]) -> bool {
    headers::iter(block).any(|(name, value)| match name {
        b"Nats-Marker-Reason" => !value.is_empty(),
        b"KV-Operation" => value == b"PURGE",
        _ => false,
    })
}
