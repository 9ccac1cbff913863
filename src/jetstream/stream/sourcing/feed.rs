//! What a stream knows of one origin.

use crate::api::SourceInfo;
use crate::config::StreamSource;
use crate::errors::{self, ApiError};
use crate::json::{Nanos, Time};
use crate::store::Sequence;
use crate::stream::admission::Backlog;
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::subject::Transform;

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
    /// Where a source begins that has no position yet, if not where its configuration says.
    pub(super) since: Option<Time>,
    /// Its position has changed since the log has heard of it.
    pub(super) is_unnoted: bool,
    pub(super) phase: Phase,
    pub(super) wake: Now,
    /// Attempts since it has last made progress.
    pub(super) failures: u32,
    pub(super) error: Option<ApiError>,
    /// Messages that the origin had left at the last delivery.
    pub(super) lag: u64,
    pub(super) heard_at: Option<Now>,
    pub(super) has_caught_up: bool,
}

#[derive(Debug)]
pub(super) enum Phase {
    Waiting,
    /// With the level of the API that the request needs.
    Asking {
        level: u32,
    },
    Reading(Box<Reading>),
}

/// A consumer on the origin delivers.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) consumer: String,
    /// The consumer's sequence of the last delivery that was taken.
    pub(super) delivered: u64,
    /// What the stream could not take yet, and since when it has taken none of that.
    pub(super) queue: Backlog,
    pub(super) stuck_since: Now,
    /// The open question of flow control, and how many heartbeats have repeated it.
    pub(super) stalled: (Vec<u8>, u32),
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
            since: None,
            is_unnoted: false,
            phase: Phase::Waiting,
            wake: Now::NEVER,
            failures: 0,
            error: None,
            lag: 0,
            heard_at: None,
            has_caught_up: false,
        }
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
        match self.is_mirror {
            true => errors::MIRROR_CONSUMER_SETUP_FAILED.with(why),
            false => errors::SOURCE_CONSUMER_SETUP_FAILED.with(why),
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
