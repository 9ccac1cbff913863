//! Messages that have passed all checks, in the form in which they are stored. *Hot path.*

use super::AdmissionContext;
use super::checks::Rollup;
use super::counters::SOURCES_HEADER;
use super::quota::Arrival;
use crate::stream::Publication;
use crate::stream::headers::{self, HeaderName, PublishHeaders};
use crate::stream::timers::Lifetime;
use std::borrow::Cow;
use trunkline_api::ledger::Cause;
use trunkline_base::budget::{Meter, cost};
use trunkline_base::subject::Subject;
use trunkline_log::{NewMessage, Storage};
use trunkline_protocols::protocol::headers as block;

/// A message that the stream has accepted.
#[derive(Debug)]
pub(in crate::stream) struct CheckedMessage<'a> {
    subject: Subject<'a>,
    headers: Cow<'a, [u8]>,
    payload: Cow<'a, [u8]>,
    pub(in crate::stream) time: u64,
    pub(in crate::stream) publish_headers: &'a PublishHeaders<'a>,
    /// `None` if the TTL header is invalid.
    pub(in crate::stream) lifetime: Option<Lifetime>,
    pub(in crate::stream) rollup: Option<Rollup>,
    /// The cause under which the ledger counts the messages that the rollup removes.
    pub(in crate::stream) rollup_cause: Cause,
    pub(in crate::stream) has_schedule: bool,
    /// The subject of the schedule that this message cancels.
    pub(in crate::stream) cancels_schedule: Option<&'a [u8]>,
    /// `false` if the stream has interest retention and no consumer wants the message. It is then
    /// not stored.
    pub(in crate::stream) has_interest: bool,
    /// The new value of the message's counter, if the stream has counters.
    pub(in crate::stream) counter_value: Option<String>,
}

impl<'a> CheckedMessage<'a> {
    #[inline]
    pub(super) fn new(
        context: &AdmissionContext<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        mut rollup: Option<Rollup>,
        has_schedule: bool,
    ) -> CheckedMessage<'a> {
        let mut headers = headers::for_storage(message.headers, publish_headers);
        let mut lifetime = match publish_headers.get(HeaderName::Ttl) {
            // A mirrored or sourced message keeps its TTL header, even if the stream does not allow
            // TTLs.
            Some(value) if !context.config.allow_msg_ttl => {
                Lifetime::parse(value).map(|_| Lifetime::Unlimited)
            }
            Some(value) => Lifetime::parse(value),
            None => Some(Lifetime::Unlimited),
        };

        if let Some(Lifetime::Seconds(seconds)) = &mut lifetime
            && let Some(min_seconds) = context.config.marker_ttl_seconds()
            && *seconds < min_seconds
            && context.config.max_msgs_per_subject != 1
        {
            // Raise the TTL to that of delete markers. If the message expired while an earlier
            // marker for its subject still existed, it would get no marker of its own.
            *seconds = min_seconds;
            let value = min_seconds.to_string();
            headers = Cow::Owned(block::with(&headers, "Nats-TTL", value.as_bytes()));
        }

        if has_schedule && rollup.is_none() {
            rollup = Some(Rollup::Subject);
            headers = Cow::Owned(block::with(&headers, "Nats-Rollup", b"sub"));
        }

        let time = match context.config.mirror {
            // A mirror keeps its origin's timestamps, which may be equal.
            Some(_) => context.now.max(context.log.last_time()),
            None => context.log.next_timestamp(context.now),
        };
        CheckedMessage {
            subject: message.subject,
            headers,
            payload: Cow::Borrowed(message.payload),
            time,
            publish_headers,
            lifetime,
            rollup,
            rollup_cause: Cause::Rollup,
            has_schedule,
            cancels_schedule: context.schedule_removed_by(publish_headers),
            has_interest: context.has_interest(message.subject.as_bytes()),
            counter_value: None,
        }
    }

    /// Replaces the payload with the counter's new value.
    pub(super) fn set_counter_value(&mut self, value: String, meter: &Meter) {
        meter.count(value.len() * cost::JSON_BYTE);
        self.payload = Cow::Owned(format!("{{\"val\":\"{value}\"}}").into_bytes());
        self.counter_value = Some(value);
    }

    /// Carries over the header that records each source's contribution to the counter.
    pub(super) fn keep_counter_sources(&mut self, sources: &[u8]) {
        if !sources.is_empty() {
            self.headers = Cow::Owned(block::with(&self.headers, SOURCES_HEADER, sources));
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
        self.has_interest.then(|| Arrival {
            subject: self.subject.as_bytes(),
            bytes: storage.message_bytes(&self.message()),
            rollup: self.rollup,
            cancels_schedule: self.cancels_schedule,
        })
    }
}
