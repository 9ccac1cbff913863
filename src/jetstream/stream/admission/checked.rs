//! Messages that have passed all checks, in the form in which they are stored. *Hot path.*

use super::Target;
use super::checks::Rollup;
use super::counters::SOURCES;
use super::quota::Arrival;
use crate::stream::Publication;
use crate::stream::headers::{self, Name, PublishHeaders};
use crate::stream::timers::Lifetime;
use std::borrow::Cow;
use trunkline_base::budget::{Meter, price};
use trunkline_base::subject::Subject;
use trunkline_log::{NewMessage, Storage};
use trunkline_protocols::protocol::headers as block;

/// A message that the stream has accepted.
#[derive(Debug)]
pub(in crate::stream) struct Checked<'a> {
    subject: Subject<'a>,
    headers: Cow<'a, [u8]>,
    payload: Cow<'a, [u8]>,
    pub(in crate::stream) time: u64,
    pub(in crate::stream) publish_headers: &'a PublishHeaders<'a>,
    /// `None` if the TTL header is invalid.
    pub(in crate::stream) lifetime: Option<Lifetime>,
    pub(in crate::stream) rollup: Option<Rollup>,
    pub(in crate::stream) has_schedule: bool,
    /// The subject of the schedule that this message cancels.
    pub(in crate::stream) ends: Option<&'a [u8]>,
    /// `false` if the stream has interest retention and no consumer wants the message. It is then
    /// not stored.
    pub(in crate::stream) is_wanted: bool,
    /// The new value of the message's counter, if the stream has counters.
    pub(in crate::stream) value: Option<String>,
}

impl<'a> Checked<'a> {
    #[inline]
    pub(super) fn new(
        target: &Target<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        mut rollup: Option<Rollup>,
        has_schedule: bool,
    ) -> Checked<'a> {
        let mut headers = headers::stored(message.headers, publish_headers);
        let mut lifetime = match publish_headers.get(Name::Ttl) {
            // A mirrored or sourced message keeps its TTL header, even if the stream does not allow
            // TTLs.
            Some(value) if !target.config.allow_msg_ttl => {
                Lifetime::read(value).map(|_| Lifetime::Unlimited)
            }
            Some(value) => Lifetime::read(value),
            None => Some(Lifetime::Unlimited),
        };
        if let Some(Lifetime::Seconds(seconds)) = &mut lifetime
            && let Some(least) = target.config.marker_seconds()
            && *seconds < least
            && target.config.max_msgs_per_subject != 1
        {
            // Raise the TTL to that of delete markers. If the message expired while an earlier
            // marker for its subject still existed, it would get no marker of its own.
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
            time: match target.config.mirror {
                // A mirror keeps its origin's timestamps, which may be equal.
                Some(_) => target.now.max(target.log.last_time()),
                None => target.log.time_for(target.now),
            },
            publish_headers,
            lifetime,
            rollup,
            has_schedule,
            ends: target.schedule_removed_by(publish_headers),
            is_wanted: target.has_interest(message.subject.as_bytes()),
            value: None,
        }
    }

    /// Replaces the payload with the counter's new value.
    pub(super) fn set_value(&mut self, value: String, meter: &Meter) {
        meter.count(value.len() * price::JSON_BYTE);
        self.payload = Cow::Owned(format!("{{\"val\":\"{value}\"}}").into_bytes());
        self.value = Some(value);
    }

    /// Carries over the header that records each source's contribution to the counter.
    pub(super) fn keep_counter_sources(&mut self, sources: &[u8]) {
        if !sources.is_empty() {
            self.headers = Cow::Owned(block::with(&self.headers, SOURCES, sources));
        }
    }

    #[inline]
    pub(in crate::stream) fn message(&self) -> NewMessage<'_> {
        NewMessage {
            subject: self.subject,
            headers: &self.headers,
            payload: &self.payload,
            time: self.time,
        }
    }

    /// Returns what the message adds to the stream, or `None` if it is not stored.
    #[inline]
    pub(super) fn arrival(&self, storage: Storage) -> Option<Arrival<'_>> {
        self.is_wanted.then(|| Arrival {
            subject: self.subject.as_bytes(),
            bytes: storage.message_bytes(&self.message()),
            rollup: self.rollup,
            ends: self.ends,
        })
    }
}
