//! Determines which segments of a stream's newest manifest an uploader can reuse.
//!
//! The manifest may belong to a diverged history, after a volume rollback or a cluster rescue.
//! Messages have nanosecond timestamps, so two histories with an identical message at one sequence
//! stored the same messages before it. The two histories may still have removed different messages.
//!
//! Invariant: a reused segment contains every message that the stream has in its range.

use super::{Context, Follower, Uploader};
use crate::bucket::Error;
use crate::deployment::tolerate;
use crate::format::checkpoints::Upload;
use crate::format::names::{ManifestKind, ManifestName};
use crate::format::points::{Point, Segment, encoded_messages};
use roaring::RoaringTreemap;
use std::collections::BTreeSet;
use trunkline_log::Sequence;
use trunkline_log::tap::{Archived, Chunk, TapRequest, TapState, TappedStream};

pub(super) fn resume(stream: &TappedStream, context: &Context<'_>) -> Result<Uploader, Error> {
    let base = context.deployment.newest_manifest(stream.number)?;
    let point = readable(base, context)?;
    let stored = if point.inventory.segments.is_empty() {
        BTreeSet::new()
    } else {
        context.deployment.segments(stream.number)?
    };
    let listed = point.inventory.segments.iter().map(|it| it.name);
    let outdated: BTreeSet<_> = listed.filter(|it| !stored.contains(it)).collect();
    if stream.state == TapState::Unloaded
        && outdated.is_empty()
        && let Some(manifest) = base.filter(|it| it.kind == ManifestKind::Closed)
        && equals(&point, &context.host.ask(stream.number, TapRequest::Peek)?)
    {
        let since = point.inventory.since;
        let history = context.settings.history_nanos();
        let archived = Archived {
            last: point.next - 1,
            time: point.time,
            since,
            history,
        };
        context.host.ask(
            stream.number,
            TapRequest::Stored {
                archived: Some(archived),
                erasures: 0,
            },
        )?;
        return Ok(Uploader::Dormant(Box::new(Upload {
            manifest,
            bundles: RoaringTreemap::new(),
            bundles_end: context.next_bundle,
            segments: Some(point.needed_segments().collect()),
            time: point.time,
            messages: point.inventory.alive.len(),
            last: point.next - 1,
            whole_until: point.time,
            losses: Some(point.losses().all().len() as u64),
            setbacks: Vec::new(),
        })));
    }
    let mut own = Follower {
        stream: stream.number,
        inventory: point.inventory,
        base,
        outdated,
        ..Follower::default()
    };
    own.inventory.account.clone_from(&stream.account);
    own.inventory.stream.clone_from(&stream.name);
    own.keep_complete_segments(context)?;
    own.keep_common_history(context)?;
    Ok(Uploader::Following(Box::new(own)))
}

/// Reads the base manifest. Without a readable one, the stream starts from an empty point.
fn readable(base: Option<ManifestName>, context: &Context<'_>) -> Result<Point, Error> {
    let Some(name) = base.filter(|it| it.kind != ManifestKind::End) else {
        return Ok(Point::default());
    };
    Ok(tolerate(context.deployment.manifest(&name), &mut BTreeSet::new())?.unwrap_or_default())
}

/// Whether the unloaded stream, as summarised in `peeked`, still equals `point`.
fn equals(point: &Point, peeked: &Chunk) -> bool {
    let mut own = Point::default();
    let figures = (point.next, point.last_time, point.inventory.alive.len());
    peeked
        .cut
        .as_ref()
        .is_some_and(|it| (it.next, it.last_time, it.messages) == figures)
        && own.apply(0, &peeked.states).is_some()
        && own.states == point.states
}

impl Follower {
    /// Attaches the tap (the stream's feed of changes), and keeps the segments before the first
    /// message that the manifest lacks.
    fn keep_complete_segments(&mut self, context: &Context<'_>) -> Result<(), Error> {
        let archived = std::mem::take(&mut self.inventory.alive);
        let next = self.ask(TapRequest::Attach, context.host)?.next;
        let mut from = 1;
        let end = self.inventory.segments_end().min(next);
        while from < end {
            from = self.ask(TapRequest::Scan { from, end }, context.host)?.next;
        }
        let lacking = (&self.inventory.alive - &archived).min().unwrap_or(next);
        self.inventory.segments.retain(|it| it.last < lacking);
        Ok(())
    }

    /// Drops trailing segments until the last live message in them is identical to the stream's.
    fn keep_common_history(&mut self, context: &Context<'_>) -> Result<(), Error> {
        while let Some(segment) = self.inventory.segments.last().copied() {
            let alive = &self.inventory.alive;
            // The highest live sequence up to the end of the segment.
            let last = alive
                .rank(segment.last)
                .checked_sub(1)
                .and_then(|it| alive.select(it));
            if let Some(from) = last.filter(|it| *it >= segment.first) {
                let read = TapRequest::Read {
                    from,
                    end: from + 1,
                    bytes: 1,
                };
                let message = self.ask(read, context.host)?.messages;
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
        context: &Context<'_>,
    ) -> Result<bool, Error> {
        if sequence == segment.last {
            return Ok(u64::from(crc32c::crc32c(message)) == segment.last_checksum);
        }
        let content = context.deployment.get(&segment.name.path(self.stream));
        let content = tolerate(content, &mut BTreeSet::new())?.unwrap_or_default();
        Ok(encoded_messages(&content).any(|it| it == (sequence, message)))
    }
}
