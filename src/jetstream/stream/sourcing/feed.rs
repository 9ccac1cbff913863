//! What a stream knows of one origin.

use super::history::Mark;
use crate::api::SourceInfo;
use crate::config::StreamSource;
use crate::errors::{self, ApiError};
use crate::json::{Nanos, Time};
use crate::stream::admission::Backlog;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::subject::Transform;
use trunkline_log::Sequence;

#[derive(Debug)]
pub(super) struct Feed {
    pub(super) source: StreamSource,
    pub(super) is_mirror: bool,
    /// Another source has a stream of the same name, so the name of its consumer has its key.
    pub(super) is_namesake: bool,
    /// The two parts of its key. A sourced message has its sequence between them.
    pub(super) label: String,
    pub(super) selection: String,
    pub(super) transforms: Vec<Transform>,
    /// Of a source: the last sequence of the origin that is copied or passed over.
    pub(super) position: Sequence,
    /// Of the origin that the position is in. Empty: not known.
    pub(super) identity: String,
    pub(super) mark: Option<Mark>,
    /// Where a source begins that has no position yet, if not where its configuration says.
    pub(super) since: Option<Time>,
    /// Its position has changed since the log has heard of it.
    pub(super) is_unnoted: bool,
    /// Of a source that has come back: where the search for its earlier messages goes on.
    pub(super) search_from: Option<Sequence>,
    pub(super) phase: Phase,
    /// A feed has both while it asks for a successor of a silent consumer.
    pub(super) reading: Option<Box<Reading>>,
    pub(super) request: Option<Box<Request>>,
    pub(super) wake: Now,
    /// Attempts since it has last made progress.
    pub(super) failures: u32,
    /// Silences that a slow link may have caused, since it has last caught up.
    pub(super) silences: u32,
    /// How long the last answer has taken.
    pub(super) answer_took: Duration,
    pub(super) error: Option<ApiError>,
    /// Messages that the origin had left at the last delivery.
    pub(super) lag: u64,
    pub(super) heard_at: Option<Now>,
    pub(super) has_caught_up: bool,
    /// Whether the feed has once had all messages of its origin, so that any later gap is new.
    pub(super) has_reached_end: bool,
    /// Whether the position of a source is from before a restart or an election.
    pub(super) is_resumed: bool,
    pub(super) has_consistent_origin: bool,
    /// Such an origin has refused it. Until it has a consumer, it asks as one that answers no gets.
    pub(super) is_refused_gets: bool,
}

/// What the timer of a feed is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The pause before a request.
    Waiting,
    /// The wait for an answer.
    Asking,
    /// The wait for a delivery or a heartbeat.
    Reading,
}

/// The request for a consumer. All its attempts have one reply subject, so a late answer counts.
#[derive(Debug)]
pub(super) struct Request {
    /// The level of the API that it needs.
    pub(super) level: u32,
    pub(super) reply: String,
    /// The last attempts: the subject that each names for deliveries, and when it was sent.
    pub(super) attempts: Vec<(String, Now)>,
}

/// A consumer on the origin delivers.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) consumer: String,
    /// It outlasts outages, and a further request would take it back to its last ack.
    pub(super) is_durable: bool,
    /// The reply subject of the probes of a durable consumer, once it has been silent.
    pub(super) probe: Option<String>,
    /// It has brought a new message, or has said that it has none.
    pub(super) has_progressed: bool,
    /// The consumer's sequence of the last delivery that was taken.
    pub(super) delivered: u64,
    /// What the stream could not take yet, and since when it has taken none of that.
    pub(super) queue: Backlog,
    pub(super) stuck_since: Now,
    /// The open question of flow control, and since when heartbeats repeat it.
    pub(super) stalled: Option<(Vec<u8>, Now)>,
}

impl Feed {
    pub(super) fn new(source: &StreamSource, is_mirror: bool, is_namesake: bool) -> Feed {
        let transforms = source.subject_transforms.iter();
        let transforms = transforms.filter(|it| !it.destination.is_empty());
        Feed {
            source: source.clone(),
            is_mirror,
            is_namesake,
            label: source.label(),
            selection: source.selection(),
            transforms: transforms
                .filter_map(|it| Transform::compile(&it.source, &it.destination).ok())
                .collect(),
            position: 0,
            identity: String::new(),
            mark: None,
            since: None,
            is_unnoted: false,
            search_from: None,
            phase: Phase::Waiting,
            reading: None,
            request: None,
            wake: Now::NEVER,
            failures: 0,
            silences: 0,
            answer_took: Duration::ZERO,
            error: None,
            lag: 0,
            heard_at: None,
            has_caught_up: false,
            has_reached_end: false,
            is_resumed: false,
            has_consistent_origin: false,
            is_refused_gets: false,
        }
    }

    #[inline]
    pub(super) fn reading(&mut self) -> &mut Reading {
        let reading = self.reading.as_mut();
        reading.expect("only a feed that reads has deliveries")
    }

    pub(super) fn key(&self) -> String {
        format!("{} {}", self.label, self.selection)
    }

    /// Whether it would make the same request.
    pub(super) fn is_like(&self, other: &Feed) -> bool {
        self.source == other.source && self.shares_consumer(other)
    }

    pub(super) fn shares_consumer(&self, other: &Feed) -> bool {
        (self.is_mirror, self.is_namesake) == (other.is_mirror, other.is_namesake)
            && self.label == other.label
            && (!self.is_namesake || self.selection == other.selection)
    }

    pub(super) fn is_origin_gone(&self) -> bool {
        let code = self.error.as_ref().map(|error| error.err_code);
        code == Some(errors::STREAM_NOT_FOUND.err_code)
    }

    /// The error for a consumer that could not be made.
    pub(super) fn failure(&self, why: &str) -> ApiError {
        if self.is_mirror {
            errors::MIRROR_CONSUMER_SETUP_FAILED.with(why)
        } else {
            errors::SOURCE_CONSUMER_SETUP_FAILED.with(why)
        }
    }

    pub(super) fn info(&self, now: Now) -> SourceInfo {
        let silence = |at: Now| i64::try_from(now.since(at).as_nanos()).unwrap_or(i64::MAX);
        SourceInfo {
            lag: self.lag,
            sequence: if self.is_mirror { 0 } else { self.position },
            active: Nanos(self.heard_at.map_or(-1, silence)),
            error: self.error.clone(),
            ..SourceInfo::new(&self.source)
        }
    }
}
