//! Applies a stream's subject transforms, for storing and for republishing. *Hot path.*

use crate::config::StreamConfig;
use crate::json::Time;
use crate::responses::Response;
use crate::stream::core::Core;
use crate::stream::headers;
use trunkline_base::budget::Meter;
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::{Subject, Transform, is_publishable};
use trunkline_log::{Log, NewMessage, Sequence};

/// A stream's compiled subject transforms.
#[derive(Debug, Default)]
pub(in crate::stream) struct Rewrites {
    store_transform: Option<Transform>,
    republish_transform: Option<Transform>,
    headers_only: bool,
}

/// The destination and metadata for republishing one message.
#[derive(Debug)]
pub(in crate::stream) struct RepublishTarget {
    subject: Vec<u8>,
    /// The sequence of the previous message on the same subject, or 0.
    previous_sequence: Sequence,
    headers_only: bool,
}

impl Rewrites {
    /// Compiles the transforms of a validated configuration.
    pub(super) fn new(config: &StreamConfig) -> Rewrites {
        let compile = |source: &str, destination: &str| {
            if destination.is_empty() {
                return None;
            }
            Transform::compile(source, destination).ok()
        };
        let transform = config.subject_transform.as_ref();
        let republish = config.republish.as_ref();
        Rewrites {
            store_transform: transform.and_then(|rule| compile(&rule.source, &rule.destination)),
            republish_transform: republish
                .and_then(|rule| compile(&rule.source, &rule.destination)),
            headers_only: republish.is_some_and(|rule| rule.headers_only),
        }
    }

    /// Whether the stream neither transforms subjects nor republishes.
    #[inline]
    pub(in crate::stream) fn is_empty(&self) -> bool {
        self.store_transform.is_none() && self.republish_transform.is_none()
    }

    /// Returns the transformed subject under which to store a message, if a transform applies.
    /// Charges the worst-case cost of both transforms to `meter`.
    #[inline]
    pub(in crate::stream) fn stored_subject(
        &self,
        subject: Subject<'_>,
        random: &mut Secrets,
        meter: &Meter,
    ) -> Option<Vec<u8>> {
        let subject = subject.as_bytes();
        if let Some(transform) = &self.republish_transform {
            meter.count(transform.cost(subject.len()));
        }
        let transform = self.store_transform.as_ref()?;
        meter.count(transform.cost(subject.len()));
        transform.apply(subject, &mut random_below(random))
    }

    /// Determines where a message will be republished. Call this before appending it to the log.
    #[inline]
    pub(in crate::stream) fn republish_target(
        &self,
        subject: Subject<'_>,
        random: &mut Secrets,
        log: &Log,
    ) -> Option<RepublishTarget> {
        let transform = self.republish_transform.as_ref()?;
        let destination = transform.apply(subject.as_bytes(), &mut random_below(random))?;
        let previous = log.subject(subject.as_bytes());
        // Like nats-server, do not republish to a destination that is not a valid publish subject.
        is_publishable(&destination).then(|| RepublishTarget {
            subject: destination,
            previous_sequence: previous.map_or(0, |(_, state)| state.last),
            headers_only: self.headers_only,
        })
    }
}

/// Returns a function that generates random numbers below a bound.
pub(in crate::stream) fn random_below(random: &mut Secrets) -> impl FnMut(u32) -> u32 {
    |bound| u32::try_from(random.next_u64() % u64::from(bound)).unwrap_or(0)
}

impl RepublishTarget {
    /// Republishes a stored message once it is durable. Headers from an earlier republish are kept,
    /// so a message lists all the streams that it has passed through.
    pub(in crate::stream) fn send(
        &self,
        core: &mut Core,
        message: &NewMessage<'_>,
        sequence: Sequence,
    ) {
        let time = Time::since_epoch(message.time).to_string();
        let sequence = sequence.to_string();
        let previous = self.previous_sequence.to_string();
        let size = message.payload.len().to_string();
        let extra_headers = [
            ("Nats-Stream", core.config.name.as_bytes()),
            ("Nats-Subject", message.subject.as_bytes()),
            ("Nats-Sequence", sequence.as_bytes()),
            ("Nats-Time-Stamp", time.as_bytes()),
            ("Nats-Last-Sequence", previous.as_bytes()),
            ("Nats-Msg-Size", size.as_bytes()),
        ];

        // The last header, `Nats-Msg-Size`, is only sent in place of the payload.
        let (extra_headers, payload) = if self.headers_only {
            (&extra_headers[..], &b""[..])
        } else {
            (&extra_headers[..extra_headers.len() - 1], message.payload)
        };

        let headers = headers::extended(message.headers, extra_headers);
        let response = Response {
            subject: &self.subject,
            headers: &headers,
            payload,
        };
        core.replies.push_republished(&core.log, response);
    }
}
