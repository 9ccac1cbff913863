//! Messages that are too old: by the age limit of the stream, or by a time of their own. *Hot
//! path.*
//!
//! A stream with delete markers does not lose the last message of a subject without a trace: a
//! marker replaces it, which consumers get like any message.

use super::checks::Origin;
use super::job::Rest;
use super::publish::Quota;
use super::{Publication, Stream};
use crate::config::StreamConfig;
use crate::consumer::Removal as Why;
use crate::json::Nanos;
use crate::store::{Filter, Found, Lookup, Removal, Sequence};
use std::time::Duration;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_configuration::subject::Subject;
use trunkline_protocols::protocol::headers;

impl StreamConfig {
    /// How many seconds delete markers stay, if the stream has them.
    pub(super) fn marker_seconds(&self) -> Option<u64> {
        let lifetime = self.subject_delete_marker_ttl;
        (lifetime > Nanos::ZERO).then(|| lifetime.duration().as_secs())
    }
}

impl Stream {
    /// When the next message grows too old.
    pub(super) fn next_end(&self) -> Option<u64> {
        if self.lifetimes.is_reading {
            // It goes on when the message is in memory.
            return None;
        }
        let age = self.max_age();
        let limit = age.and_then(|age| Some(self.first_ageing()?.1.saturating_add(age)));
        limit.into_iter().chain(self.lifetimes.next_time()).min()
    }

    /// The first message that the age limit holds for, with its time.
    fn first_ageing(&self) -> Option<(Sequence, u64)> {
        let state = self.state();
        let from = self.lifetimes.ageing_from;
        if from <= state.first {
            return (state.messages > 0).then_some((state.first, state.first_time));
        }
        match self.log.next(from, &Filter::all()) {
            Found::Message(sequence) => Some((sequence, self.log.time_of(sequence)?)),
            _ => None,
        }
    }

    /// Ends messages that are too old.
    pub(super) fn end_old(&mut self) -> Rest {
        self.lifetimes.is_reading = false;
        let rest = match self.end_expired() {
            Rest::Idle => self.end_aged(),
            rest => rest,
        };
        self.lifetimes.is_reading = rest == Rest::Reading;
        rest
    }

    fn end_expired(&mut self) -> Rest {
        let mut slice = self.slice_of_removals();
        while slice.goes_on(&self.log) {
            let Some(sequence) = self.lifetimes.ended(self.time.wall) else {
                return Rest::Idle;
            };
            if self.end_message(sequence) == Rest::Reading {
                return Rest::Reading;
            }
            self.lifetimes.removed(sequence);
        }
        Rest::More
    }

    fn end_aged(&mut self) -> Rest {
        let Some(age) = self.max_age() else {
            return Rest::Idle;
        };
        let mut slice = self.slice_of_removals();
        while slice.goes_on(&self.log) {
            match self.first_ageing() {
                Some((sequence, _)) if self.lifetimes.is_endless(sequence) => {
                    self.lifetimes.ageing_from = sequence + 1;
                }
                Some((sequence, time)) if time.saturating_add(age) <= self.time.wall => {
                    if self.end_message(sequence) == Rest::Reading {
                        return Rest::Reading;
                    }
                }
                _ => return Rest::Idle,
            }
        }
        Rest::More
    }

    /// Removes a message, or replaces it by a marker.
    fn end_message(&mut self, sequence: Sequence) -> Rest {
        if let Some(seconds) = self.config.marker_seconds()
            && self.is_last_of_subject(sequence)
        {
            let subject = match self.log.get(sequence) {
                Lookup::Reading => return Rest::Reading,
                Lookup::Ready(stored) if !is_marker(stored.headers()) => stored.subject.to_vec(),
                _ => Vec::new(),
            };
            if let Some(subject) = Subject::new(&subject) {
                self.publish_marker(subject, seconds);
            }
        }
        // A marker has removed it already, if the stream has taken the marker.
        self.remove(sequence, Removal::Plain, Why::Single);
        Rest::Idle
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
