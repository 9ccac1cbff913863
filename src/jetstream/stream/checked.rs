//! Messages that have passed all checks, and how they are stored. *Hot path.*

use super::checks::Rollup;
use super::displaced::Arrival;
use super::headers::{self, Name, PublishHeaders};
use super::job::Job;
use super::lifetimes::Lifetime;
use super::purge::Purge;
use super::{Publication, Stream};
use crate::json::Nanos;
use crate::store::{Filter, NewMessage, Sequence, Storage};
use std::borrow::Cow;
use trunkline_configuration::subject::Subject;
use trunkline_protocols::protocol::headers as block;

/// A message that the stream takes.
#[derive(Debug)]
pub(super) struct Checked<'a> {
    subject: Subject<'a>,
    headers: Cow<'a, [u8]>,
    pub(super) payload: Cow<'a, [u8]>,
    publish_headers: &'a PublishHeaders<'a>,
    /// `None`: its header cannot be read.
    pub(super) lifetime: Option<Lifetime>,
    rollup: Option<Rollup>,
    has_schedule: bool,
    /// Messages without interest are not stored.
    pub(super) is_wanted: bool,
}

impl Checked<'_> {
    pub(super) fn message(&self, time: u64) -> NewMessage<'_> {
        NewMessage {
            subject: self.subject,
            headers: &self.headers,
            payload: &self.payload,
            time,
        }
    }

    /// What it adds to the stream. `None` if it is not stored.
    #[inline]
    pub(super) fn arrival(&self, storage: Storage) -> Option<Arrival<'_>> {
        self.is_wanted.then(|| Arrival {
            subject: self.subject.as_bytes(),
            bytes: storage.message_bytes(&self.message(0)),
            rollup: self.rollup,
            ends: self.publish_headers.ended_schedule(),
        })
    }
}

impl Stream {
    /// A message as it is stored.
    pub(super) fn checked<'a>(
        &self,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        mut rollup: Option<Rollup>,
        has_schedule: bool,
    ) -> Checked<'a> {
        let mut headers = headers::stored(message.headers, publish_headers);
        let mut lifetime = match publish_headers.get(Name::Ttl) {
            Some(value) => Lifetime::read(value),
            None => Some(Lifetime::Unlimited),
        };
        if let Some(least) = self.config.marker_seconds()
            && let Some(Lifetime::Seconds(seconds)) = &mut lifetime
            && *seconds < least
            && self.config.max_msgs_per_subject != 1
        {
            // While an earlier marker is there, the message would end without one.
            *seconds = least;
            let value = least.to_string();
            headers = Cow::Owned(block::with(&headers, "Nats-TTL", value.as_bytes()));
        }
        if has_schedule && rollup.is_none() {
            rollup = Some(Rollup::Subject);
            headers = Cow::Owned(block::with(&headers, "Nats-Rollup", b"sub"));
        }
        Checked {
            subject: message.subject,
            headers,
            payload: Cow::Borrowed(message.payload),
            publish_headers,
            lifetime,
            rollup,
            has_schedule,
            is_wanted: self.has_interest(message.subject.as_bytes()),
        }
    }

    /// Stores a message, and does what follows from it. `new` is the same message with its time.
    pub(super) fn store(&mut self, checked: &Checked<'_>, new: &NewMessage<'_>) -> Sequence {
        let subject = new.subject.as_bytes();
        let copy = match checked.is_wanted {
            true => self.republished(new.subject),
            false => None,
        };
        let sequence = match checked.is_wanted {
            true => self.log.append(new),
            // The client is answered as if it were stored, and removed at once.
            false => self.log.skip(),
        };
        self.last_id.clear();
        if let Some(id) = checked.publish_headers.get(Name::Id) {
            self.last_id.extend_from_slice(id);
            if self.config.duplicate_window != Nanos::ZERO {
                self.ids.insert(id, sequence, new.time);
            }
        }
        if checked.is_wanted {
            if let Some(lifetime) = checked.lifetime {
                self.lifetimes.insert(sequence, new.time, lifetime);
            }
            self.consumers.appended(subject, sequence, &self.log.meter);
            self.make_room(subject);
        }
        if let Some(rollup) = checked.rollup {
            let filter = match rollup {
                Rollup::Subject => Filter::only(subject),
                Rollup::All => Filter::all(),
            };
            let purge = Purge::before(sequence, filter);
            self.begin(Job::Purge(Box::new(purge)));
        }
        self.end_schedule(checked.publish_headers);
        if checked.is_wanted {
            match checked.has_schedule {
                true => self.begin_schedule(sequence, new.headers, new.time),
                false => self.supersede_schedule(subject, checked.publish_headers),
            }
        }
        if let Some(copy) = copy {
            self.republish(&copy, new, sequence);
        }
        sequence
    }
}
