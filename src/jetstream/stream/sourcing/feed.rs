//! A feed: the state of copying from one origin (the upstream stream of a mirror or source).
//!
//! ```text
//!             request              response
//! Waiting --------> Requesting ------------------> Reading
//!  ^  ^                |  ^                         |  |
//!  |  +----------------+  +-------------------------+  |
//!  |   timeout or error    ephemeral consumer silent   |
//!  +---------------------------------------------------+
//!        deliveries lost, or durable consumer silent
//! ```
//!
//! While the feed requests a replacement for a silent consumer, a message from the old one also
//! returns it to `Reading`.

use super::history::CopyMark;
use crate::api::SourceInfo;
use crate::config::StreamSource;
use crate::errors::{self, ApiError};
use crate::json::{Nanos, Time};
use crate::stream::admission::Backlog;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::Transform;
use trunkline_log::Sequence;

#[derive(Debug)]
pub(super) struct Feed {
    pub(super) source: StreamSource,
    pub(super) is_mirror: bool,
    /// Whether another source has an origin of the same name. If so, the consumer's name is also
    /// derived from the feed's key.
    pub(super) shares_origin_name: bool,
    /// The two parts of the feed's key: `label` names the origin, and `selection` its filters. In a
    /// message's `Nats-Stream-Source` header, the sequence stands between them.
    pub(super) label: String,
    pub(super) selection: String,
    pub(super) transforms: Vec<Transform>,
    /// For a source, the last origin sequence that was copied or skipped.
    pub(super) position: Sequence,
    /// The identity of the origin that `position` refers to, or empty if unknown.
    pub(super) identity: String,
    pub(super) last_copied: Option<CopyMark>,
    /// The origin sequence up to which an ephemeral consumer has delivered all messages that match
    /// the filter, if that is known. It is not saved.
    pub(super) scanned_to: Option<Sequence>,
    /// The start time of a source that has no position yet, if it overrides the configuration.
    pub(super) start_time: Option<Time>,
    /// Whether the position has changed since it was last written to the log.
    pub(super) is_unsaved: bool,
    /// For a re-added source, the sequence at which the search for its earlier messages continues.
    pub(super) search_from: Option<Sequence>,
    pub(super) phase: FeedPhase,
    /// A feed has both `reading` and `request` while it requests a replacement for a silent
    /// consumer.
    pub(super) reading: Option<Box<ReadState>>,
    pub(super) request: Option<Box<PendingRequest>>,
    pub(super) wake_at: MonoTime,
    /// The number of attempts since the feed last made progress.
    pub(super) failures: u32,
    /// How often the consumer has gone silent, possibly because of a slow link, since the feed last
    /// caught up.
    pub(super) silence_count: u32,
    /// The latency of the last response.
    pub(super) response_latency: Duration,
    pub(super) error: Option<ApiError>,
    /// The number of messages remaining in the origin, as of the last delivery.
    pub(super) lag: u64,
    pub(super) last_contact_at: Option<MonoTime>,
    pub(super) has_caught_up: bool,
    /// Whether the feed has ever had all of its origin's messages, so that any later gap is new.
    pub(super) has_reached_end: bool,
    /// Whether a source's position was restored after a restart or an election.
    pub(super) is_resumed: bool,
    pub(super) has_consistent_origin: bool,
    /// Whether an origin with consistent reads has rejected the mirror. Until it has a consumer,
    /// the mirror's requests then no longer offer to serve direct gets.
    pub(super) gets_were_rejected: bool,
}

/// What a feed's timer is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeedPhase {
    /// The backoff before a request.
    Waiting,
    /// The response to a request.
    Requesting,
    /// A delivery or a heartbeat.
    Reading,
}

/// An outstanding request for a consumer. All attempts share one reply subject, so a late response
/// still counts.
#[derive(Debug)]
pub(super) struct PendingRequest {
    /// The API level that the request requires.
    pub(super) level: u32,
    pub(super) reply: String,
    /// The latest attempts, oldest first.
    pub(super) attempts: Vec<Attempt>,
}

#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) deliver_subject: String,
    pub(super) sent_at: MonoTime,
}

/// The state of a feed that has a consumer on the origin.
#[derive(Debug)]
pub(super) struct ReadState {
    pub(super) consumer: String,
    /// Whether the consumer is durable. It then survives outages, and another request would rewind
    /// it to its last ack.
    pub(super) is_durable: bool,
    /// The reply subject for probing a durable consumer, once it has been silent.
    pub(super) probe: Option<String>,
    /// Whether the consumer has delivered a new message, or reported that it has none.
    pub(super) has_progressed: bool,
    /// The consumer sequence of the last delivery that was accepted.
    pub(super) delivered: u64,
    /// The deliveries that the stream could not accept yet. `stuck_since` is when the queue last
    /// made progress.
    pub(super) queue: Backlog,
    pub(super) stuck_since: MonoTime,
    pub(super) stall: Option<Stall>,
}

/// An outstanding flow control request that heartbeats have been repeating.
#[derive(Debug)]
pub(super) struct Stall {
    pub(super) subject: Vec<u8>,
    pub(super) since: MonoTime,
}

impl Feed {
    pub(super) fn new(source: &StreamSource, is_mirror: bool, shares_origin_name: bool) -> Feed {
        let transforms = source
            .subject_transforms
            .iter()
            .filter(|rule| !rule.destination.is_empty())
            .filter_map(|rule| Transform::compile(&rule.source, &rule.destination).ok())
            .collect();

        Feed {
            source: source.clone(),
            is_mirror,
            shares_origin_name,
            label: source.label(),
            selection: source.filter_key(),
            transforms,
            position: 0,
            identity: String::new(),
            last_copied: None,
            scanned_to: None,
            start_time: None,
            is_unsaved: false,
            search_from: None,
            phase: FeedPhase::Waiting,
            reading: None,
            request: None,
            wake_at: MonoTime::NEVER,
            failures: 0,
            silence_count: 0,
            response_latency: Duration::ZERO,
            error: None,
            lag: 0,
            last_contact_at: None,
            has_caught_up: false,
            has_reached_end: false,
            is_resumed: false,
            has_consistent_origin: false,
            gets_were_rejected: false,
        }
    }

    #[inline]
    pub(super) fn reading(&mut self) -> &mut ReadState {
        let reading = self.reading.as_mut();
        reading.expect("only a feed that reads has deliveries")
    }

    pub(super) fn key(&self) -> String {
        format!("{} {}", self.label, self.selection)
    }

    /// Whether the feed may want only some of its origin's messages.
    pub(super) fn is_filtered(&self) -> bool {
        let is_all = |filter: &str| filter.is_empty() || filter == ">";
        let mut transforms = self.source.subject_transforms.iter();
        self.source.consumer.is_some()
            || !is_all(&self.source.filter_subject)
            || transforms.any(|transform| !is_all(&transform.source))
    }

    /// Records that the consumer has nothing more to deliver up to `sequence`. The origin of a
    /// durable consumer removes other consumers' messages all the time, so its gaps prove nothing.
    #[inline]
    pub(super) fn mark_scanned(&mut self, sequence: Sequence) {
        if !self.reading().is_durable {
            self.scanned_to = Some(sequence);
        }
    }

    /// Whether both feeds would send the same request.
    pub(super) fn is_equivalent(&self, other: &Feed) -> bool {
        self.source == other.source && self.shares_consumer(other)
    }

    /// Whether both feeds would use the same consumer name on the origin.
    pub(super) fn shares_consumer(&self, other: &Feed) -> bool {
        (self.is_mirror, self.shares_origin_name) == (other.is_mirror, other.shares_origin_name)
            && self.label == other.label
            && (!self.shares_origin_name || self.selection == other.selection)
    }

    pub(super) fn is_origin_gone(&self) -> bool {
        let code = self.error.as_ref().map(|error| error.err_code);
        code == Some(errors::STREAM_NOT_FOUND.err_code)
    }

    /// Builds the error for a failure to create the consumer.
    pub(super) fn setup_error(&self, reason: &str) -> ApiError {
        if self.is_mirror {
            errors::MIRROR_CONSUMER_SETUP_FAILED.with(reason)
        } else {
            errors::SOURCE_CONSUMER_SETUP_FAILED.with(reason)
        }
    }

    pub(super) fn info(&self, now: MonoTime) -> SourceInfo {
        let since_contact =
            |at: MonoTime| i64::try_from(now.since(at).as_nanos()).unwrap_or(i64::MAX);
        SourceInfo {
            lag: self.lag,
            sequence: if self.is_mirror { 0 } else { self.position },
            // -1 means that there has been no contact.
            active: Nanos(self.last_contact_at.map_or(-1, since_contact)),
            error: self.error.clone(),
            ..SourceInfo::new(&self.source)
        }
    }
}
