//! Creates a stream's restore points. An uploader persists nothing in the store. After a restart or
//! an election, it reads the bucket to find what it can build on. It reads the stream through a
//! *tap* (a feed of the stream's changes), up to a *cut* (a consistent state of the stream).
//!
//! | file | purpose |
//! |---|---|
//! | `resume` | compares a stream with its newest manifest |
//! | `manifest` | uploads segments, and then a manifest |
//! | `bundle` | uploads the deltas of many streams in one object |
//!
//! Invariant: a point is uploaded only after its stream has confirmed the cut. A deposed leader
//! therefore uploads either committed history, or a segment that nothing refers to.

mod bundle;
mod manifest;
mod resume;

use crate::bucket::Error;
use crate::deployment::Deployment;
use crate::format::checkpoints::{Setback, Upload};
use crate::format::names::{ManifestKind, ManifestName, SegmentName};
use crate::format::points::Inventory;
use crate::host::{Host, Settings};
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::Encode;
use trunkline_log::Sequence;
use trunkline_log::tap::{Archived, Cut, TapChunk, TapError, TapRequest, TapState, TappedStream};

pub(crate) use bundle::Bundle;

/// How long a manifest accepts deltas. This limits how long bundles are needed.
const MANIFEST_OPEN_TIME: Duration = Duration::from_secs(6 * 3600);
/// Number of pending erasures that triggers a rewrite of their segments. A smaller number of
/// erasures is batched for up to [`MANIFEST_OPEN_TIME`].
const ERASURES_MAX: usize = 4096;
/// Timeout for a stream's response. After it, the stream is retried in a later interval.
const STREAM_TIMEOUT: Duration = Duration::from_secs(3);

/// The environment of one job.
pub(crate) struct JobContext<'a> {
    pub(crate) deployment: &'a Deployment,
    pub(crate) host: &'a dyn Host,
    pub(crate) settings: Settings,
    pub(crate) writer: u64,
    /// The number of the writer's first bundle that is not yet stored.
    pub(crate) next_bundle: u64,
}

#[derive(Debug, Default)]
pub(crate) enum Uploader {
    /// The stream has not been compared with the bucket.
    #[default]
    Unknown,
    /// The stream is not loaded, and matches its newest manifest.
    Dormant(Box<Upload>),
    /// The bucket has the stream's end marker, or no objects of the stream. Holds the last erasure
    /// in that marker.
    Ended(Option<Sequence>),
    Following(Box<TapFollower>),
}

/// The kind of point that a stream needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextPoint {
    /// Holds the estimated size in bytes.
    Delta(usize),
    Manifest,
}

/// The uploader's state for a stream whose tap is attached.
#[derive(Debug, Default)]
pub(crate) struct TapFollower {
    stream: u64,
    inventory: Inventory,
    /// The newest manifest in the bucket.
    base: Option<ManifestName>,
    /// `None` unless this uploader wrote `base` and has not attempted a later manifest.
    chain: Option<DeltaChain>,
    /// Whether changes were read from the tap that are not in any point yet.
    has_unsaved_changes: bool,
    /// The time of a manifest whose upload failed but may still take effect.
    failed_manifest_time: u64,
    /// The erasures of the last cut that the stream still lists.
    erasures: Vec<Sequence>,
    /// When the erased bytes must be purged from the segments. Until then, restores already omit
    /// them.
    erasures_due_at: Option<MonoTime>,
    /// The last point that this uploader stored.
    last_upload: Option<Upload>,
    /// Becomes the `possible_setback` of each [`Upload`].
    possible_setback: Option<Setback>,
    /// How many of `erasures` the next manifest purges. `None` until that manifest is planned.
    planned_erasures: Option<usize>,
    /// Segments to rewrite from the stream.
    outdated_segments: BTreeSet<SegmentName>,
}

/// The deltas that follow a manifest.
#[derive(Debug)]
struct DeltaChain {
    started_at: MonoTime,
    deltas: u64,
    bytes: usize,
    /// The first sequence that is not in any point.
    next_sequence: Sequence,
}

impl Uploader {
    pub(crate) fn has_ended(&self, stream: &TappedStream) -> bool {
        let Uploader::Ended(last_stored) = self else {
            return false;
        };
        stream
            .erasures
            .last()
            .is_none_or(|last| Some(*last) == *last_stored)
    }

    /// The stream's last point in the bucket, as far as this uploader knows.
    pub(crate) fn stored(&self) -> Option<&Upload> {
        match self {
            Uploader::Dormant(upload) => Some(upload),
            Uploader::Following(follower) => follower.last_upload.as_ref(),
            Uploader::Unknown | Uploader::Ended(_) => None,
        }
    }

    /// Returns whether a stream in `state` matches [`Uploader::stored`].
    pub(crate) fn matches_stored(&self, state: TapState) -> bool {
        match (self, state) {
            (Uploader::Dormant(_), TapState::Unloaded) => true,
            (Uploader::Following(follower), TapState::Unchanged) => {
                !follower.has_unsaved_changes && follower.last_upload.is_some()
            }
            _ => false,
        }
    }

    pub(crate) fn next_point(
        &self,
        stream: &TappedStream,
        next_bundle: u64,
        settings: &Settings,
        now: MonoTime,
    ) -> Option<NextPoint> {
        let (follower, new_bytes) = match (self, stream.state) {
            (_, TapState::Deleted | TapState::Excluded) if self.has_ended(stream) => return None,
            (Uploader::Dormant(_), TapState::Unloaded) => return None,
            (Uploader::Following(follower), TapState::Unchanged) => (follower, None),
            (Uploader::Following(follower), TapState::Changed(bytes)) => {
                (follower, usize::try_from(bytes).ok())
            }
            _ => return Some(NextPoint::Manifest),
        };
        if follower.has_unsaved_changes || follower.are_erasures_due(now) {
            return Some(NextPoint::Manifest);
        }
        let (Some(base), Some(chain)) = (follower.base, &follower.chain) else {
            return Some(NextPoint::Manifest);
        };

        let is_open = base.window().contains(&next_bundle)
            && now.since(chain.started_at) < MANIFEST_OPEN_TIME;
        match new_bytes {
            None if is_open || base.kind == ManifestKind::Closed => None,
            Some(bytes) if is_open && chain.bytes + bytes < settings.chain_bytes() => {
                Some(NextPoint::Delta(bytes))
            }
            _ => Some(NextPoint::Manifest),
        }
    }

    /// Makes progress towards a manifest or an end marker. Returns `false` if it yielded to other
    /// streams and must be called again. `recorded_at` is the time of its last recorded point.
    pub(crate) fn write_manifest(
        &mut self,
        stream: &TappedStream,
        recorded_at: Option<u64>,
        context: &JobContext<'_>,
    ) -> Result<bool, Error> {
        match (&*self, stream.state) {
            (_, TapState::Offline) => return Err(TapError::NotServedHere.into()),
            (_, TapState::Deleted | TapState::Excluded) => {
                *self = Uploader::Unknown;
                let host = context.host;
                write_end_marker(
                    stream,
                    context.deployment,
                    host.wall_clock(),
                    context.writer,
                )?;

                let erasures = stream.erasures.len();
                if stream.state == TapState::Excluded && erasures > 0 {
                    let stored = TapRequest::Stored {
                        archived: None,
                        erasures,
                    };
                    host.request_tap(stream.number, TapRequest::Attach)?;
                    host.request_tap(stream.number, stored)?;
                }
                *self = Uploader::Ended(stream.erasures.last().copied());
            }
            (Uploader::Following(_), TapState::Unchanged | TapState::Changed(_)) => {}
            _ => {
                // Reset first, so that the state is `Unknown` if `resume` fails.
                *self = Uploader::Unknown;
                *self = resume::resume(stream, recorded_at, context)?;
            }
        }

        let Uploader::Following(follower) = self else {
            return Ok(true);
        };
        let result = follower.write_manifest(stream.state != TapState::Unchanged, context);
        if result == Err(Error::Stream(TapError::Detached)) {
            *self = Uploader::Unknown;
        }
        result
    }
}

/// Writes the end marker of a deleted or excluded stream.
pub(crate) fn write_end_marker(
    listed: &TappedStream,
    deployment: &Deployment,
    time: u64,
    writer: u64,
) -> Result<(), Error> {
    let stream = listed.number;
    let mut content = Vec::new();
    content.put_varints(&listed.erasures);
    let generation = match deployment.newest_manifest(stream)? {
        // Skip a duplicate end marker only for an excluded stream. A deletion is reported just
        // once, and the existing marker may belong to a writer that is later discarded.
        Some(newest)
            if newest.kind == ManifestKind::End
                && listed.state == TapState::Excluded
                && content.is_empty() =>
        {
            return Ok(());
        }
        Some(newest) => newest.generation + 1,
        None if deployment.segments(stream)?.is_empty() => return Ok(()),
        None => 1,
    };

    let name = ManifestName {
        stream,
        generation,
        time,
        writer,
        kind: ManifestKind::End,
    };
    deployment.put(&name.path(), &content)
}

impl TapFollower {
    /// Sends one request to the stream, and applies the response to the inventory.
    fn try_request(&mut self, request: TapRequest, host: &dyn Host) -> Result<TapChunk, TapError> {
        let chunk = host.request_tap(self.stream, request)?;
        let inventory = &mut self.inventory;
        self.has_unsaved_changes = true;
        for (first, last) in &chunk.removed {
            inventory.alive.remove_range(first..=last);
        }
        for (first, last) in &chunk.present {
            inventory.alive.insert_range(first..=last);
        }

        if let Some(cut) = &chunk.cut {
            debug_assert_eq!(
                inventory.alive.len(),
                cut.messages,
                "the tap notes each removal"
            );
            if inventory.alive.len() != cut.messages {
                return Err(TapError::Detached);
            }
            inventory.erased.extend(&cut.erasures);
            self.erasures.clone_from(&cut.erasures);
            // Erasures inherited from an earlier uploader may already have waited a long time.
            let wait = self
                .last_upload
                .as_ref()
                .map_or(Duration::ZERO, |_| MANIFEST_OPEN_TIME);
            let due = self
                .erasures_due_at
                .unwrap_or_else(|| host.now().after(wait));
            self.erasures_due_at = (!self.erasures.is_empty()).then_some(due);
        }
        Ok(chunk)
    }

    fn request(&mut self, request: TapRequest, host: &dyn Host) -> Result<TapChunk, TapError> {
        let deadline = host.now().after(STREAM_TIMEOUT);
        loop {
            match self.try_request(request, host) {
                Err(TapError::Wait) if host.now() < deadline => host.sleep_before_retry(),
                response => return response,
            }
        }
    }

    /// Records that the point for `cut` is in the bucket, and that it has purged the first
    /// `purged_count` erasures.
    fn record_stored(&mut self, cut: &Cut, purged_count: usize, context: &JobContext<'_>) {
        let archived = Archived {
            last: cut.next - 1,
            time: cut.time,
            since: self.inventory.first_point_time,
            history: context.settings.history_nanos(),
        };
        let stored = TapRequest::Stored {
            archived: Some(archived),
            erasures: purged_count,
        };

        // If the stream misses this request, it reports the erasures again.
        if self.request(stored, context.host).is_ok() {
            self.erasures.drain(..purged_count);
            if purged_count > 0 {
                let due = context.host.now().after(MANIFEST_OPEN_TIME);
                self.erasures_due_at = (!self.erasures.is_empty()).then_some(due);
            }
        }
        self.has_unsaved_changes = false;
    }

    fn are_erasures_due(&self, now: MonoTime) -> bool {
        self.erasures.len() >= ERASURES_MAX || self.erasures_due_at.is_some_and(|due| due <= now)
    }

    fn generation(&self) -> u64 {
        self.base.map_or(0, |base| base.generation)
    }
}

/// Builds the request for the next chunk before a cut. The chunk size grows with the state bytes
/// received so far, so that constantly changing states cannot prevent the cut.
fn follow_request(from: Sequence, state_bytes: usize, settings: &Settings) -> TapRequest {
    TapRequest::Follow {
        from,
        bytes: settings.chunk_bytes() + state_bytes / 2,
    }
}
