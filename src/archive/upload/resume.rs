//! Determines which segments of a stream's newest manifest an uploader can reuse.
//!
//! The manifest may belong to a diverged history, after a volume rollback or a cluster rescue.
//! Messages have nanosecond timestamps, so two histories with an identical message at one sequence
//! stored the same messages before it. The two histories may still have removed different messages.
//!
//! Invariant: a reused segment contains every message that the stream has in its range.

use super::{JobContext, TapFollower, Uploader};
use crate::bucket::Error;
use crate::deployment::tolerate_object_error;
use crate::format::checkpoints::{Setback, Upload};
use crate::format::names::{ManifestKind, ManifestName};
use crate::format::points::{Point, Segment, encoded_messages};
use roaring::RoaringTreemap;
use std::collections::BTreeSet;
use trunkline_log::Sequence;
use trunkline_log::tap::{Archived, TapChunk, TapRequest, TapState, TappedStream};

pub(super) fn resume(
    stream: &TappedStream,
    recorded_at: Option<u64>,
    context: &JobContext<'_>,
) -> Result<Uploader, Error> {
    let base = context.deployment.newest_manifest(stream.number)?;
    let point = read_base(base, context)?;
    let stored_segments = if point.inventory.segments.is_empty() {
        BTreeSet::new()
    } else {
        context.deployment.segments(stream.number)?
    };
    let listed = point.inventory.segments.iter().map(|segment| segment.name);
    let outdated_segments: BTreeSet<_> = listed
        .filter(|name| !stored_segments.contains(name))
        .collect();

    // A stream that is unloaded and equals its closed manifest need not be loaded.
    if stream.state == TapState::Unloaded
        && outdated_segments.is_empty()
        && let Some(manifest) = base.filter(|name| name.kind == ManifestKind::Closed)
        && matches_peek(
            &point,
            &context.host.request_tap(stream.number, TapRequest::Peek)?,
        )
    {
        let archived = Archived {
            last: point.next_sequence - 1,
            time: point.time,
            since: point.inventory.first_point_time,
            history: context.settings.history_nanos(),
        };
        let stored = TapRequest::Stored {
            archived: Some(archived),
            erasures: 0,
        };
        context.host.request_tap(stream.number, stored)?;

        return Ok(Uploader::Dormant(Box::new(Upload {
            manifest,
            bundles: RoaringTreemap::new(),
            bundles_end: context.next_bundle,
            segments: Some(point.needed_segments().collect()),
            time: point.time,
            messages: point.inventory.alive.len(),
            last_sequence: point.next_sequence - 1,
            current_until: point.time,
            losses: Some(point.losses().all().len() as u64),
            setbacks: Vec::new(),
            possible_setback: None,
        })));
    }

    let mut follower = TapFollower {
        stream: stream.number,
        inventory: point.inventory,
        base,
        outdated_segments,
        ..TapFollower::default()
    };
    follower.inventory.account.clone_from(&stream.account);
    follower.inventory.stream.clone_from(&stream.name);
    follower.keep_complete_segments(context)?;
    follower.keep_common_history(context)?;

    if let Some(time) = recorded_at {
        let first_newer = follower.request(TapRequest::FindNewer(time), context.host)?;
        follower.possible_setback = Some(Setback {
            last_point_time: time,
            first_lost: first_newer.next,
        });
    }
    Ok(Uploader::Following(Box::new(follower)))
}

/// Reads the base manifest. Without a readable one, the stream starts from an empty point.
fn read_base(base: Option<ManifestName>, context: &JobContext<'_>) -> Result<Point, Error> {
    let Some(name) = base.filter(|name| name.kind != ManifestKind::End) else {
        return Ok(Point::default());
    };
    let point = tolerate_object_error(context.deployment.manifest(&name), &mut BTreeSet::new())?;
    Ok(point.unwrap_or_default())
}

/// Whether the unloaded stream, as summarised in `peeked`, still equals `point`.
fn matches_peek(point: &Point, peeked: &TapChunk) -> bool {
    let mut peeked_point = Point::default();
    let summary = (
        point.next_sequence,
        point.last_time,
        point.inventory.alive.len(),
    );
    peeked
        .cut
        .as_ref()
        .is_some_and(|cut| (cut.next, cut.last_time, cut.messages) == summary)
        && peeked_point.apply(0, &peeked.states).is_some()
        && peeked_point.states == point.states
}

impl TapFollower {
    /// Attaches the tap (the stream's feed of changes), and keeps the segments before the first
    /// message that the manifest lacks.
    fn keep_complete_segments(&mut self, context: &JobContext<'_>) -> Result<(), Error> {
        let archived = std::mem::take(&mut self.inventory.alive);
        let next = self.request(TapRequest::Attach, context.host)?.next;
        let mut from = 1;
        let end = self.inventory.segments_end().min(next);
        while from < end {
            from = self
                .request(TapRequest::Scan { from, end }, context.host)?
                .next;
        }

        let first_missing = (&self.inventory.alive - &archived).min().unwrap_or(next);
        self.inventory
            .segments
            .retain(|segment| segment.last < first_missing);
        Ok(())
    }

    /// Drops trailing segments until the last live message in them is identical to the stream's.
    fn keep_common_history(&mut self, context: &JobContext<'_>) -> Result<(), Error> {
        while let Some(segment) = self.inventory.segments.last().copied() {
            let alive = &self.inventory.alive;
            // The highest live sequence up to the end of the segment.
            let last_alive = alive
                .rank(segment.last)
                .checked_sub(1)
                .and_then(|rank| alive.select(rank));
            if let Some(from) = last_alive.filter(|sequence| *sequence >= segment.first) {
                let request = TapRequest::Read {
                    from,
                    end: from + 1,
                    bytes: 1,
                };
                let message = self.request(request, context.host)?.messages;
                if message.is_empty() {
                    self.inventory.alive.remove(from);
                    continue;
                } else if self.has_message(&segment, from, &message, context)? {
                    break;
                }
            }
            self.inventory.segments.pop();
        }
        Ok(())
    }

    fn has_message(
        &self,
        segment: &Segment,
        sequence: Sequence,
        message: &[u8],
        context: &JobContext<'_>,
    ) -> Result<bool, Error> {
        if sequence == segment.last {
            return Ok(u64::from(crc32c::crc32c(message)) == segment.last_checksum);
        }
        let content = context.deployment.get(&segment.name.path(self.stream));
        let content = tolerate_object_error(content, &mut BTreeSet::new())?.unwrap_or_default();
        Ok(encoded_messages(&content).any(|stored| stored == (sequence, message)))
    }
}
