//! Uploads a stream's segments, followed by a manifest that lists them.
//!
//! A segment is uploaded when it is full, or before a manifest if it has at least
//! `Settings::tail_bytes`. It is rewritten from the stream when more than half of it has been
//! removed (unless it is the first segment of an active stream), or at most six hours after one of
//! its messages was erased. Small adjacent segments are merged into it. The erasure itself is
//! recorded in the next restore point.
//!
//! Invariant: a manifest lists only segments of its predecessor, and new segments named after the
//! predecessor's generation. The collector relies on this.

use super::{DeltaChain, JobContext, TapFollower, follow_request};
use crate::bucket::Error;
use crate::format::checkpoints::Upload;
use crate::format::names::{ManifestKind, ManifestName, SegmentName};
use crate::format::points::{Segment, encoded_messages};
use roaring::RoaringTreemap;
use std::ops::RangeInclusive;
use trunkline_base::clock::MonoTime;
use trunkline_log::tap::{Cut, TapChunk, TapError, TapRequest};
use trunkline_log::{Change, Sequence};

/// Number of segments after which a job yields to other streams.
const SEGMENTS_PER_JOB: usize = 4;
/// Maximum number of half-empty segments rewritten for one manifest.
const COMPACTED_MAX: usize = 32;

/// The messages of a segment that has not been uploaded yet.
#[derive(Default)]
struct PendingSegment {
    bytes: Vec<u8>,
    first: Option<Sequence>,
    messages: u64,
    /// Offset of the last chunk that contains messages.
    last_chunk_offset: usize,
}

impl PendingSegment {
    /// Starts the next segment, reusing the buffer.
    fn clear(&mut self) {
        self.bytes.clear();
        self.first = None;
        self.messages = 0;
        self.last_chunk_offset = 0;
    }

    fn add(&mut self, chunk: &TapChunk) {
        for (first, last) in &chunk.present {
            self.first.get_or_insert(*first);
            self.messages += last - first + 1;
            self.last_chunk_offset = self.bytes.len();
        }
        self.bytes.extend_from_slice(&chunk.messages);
    }
}

impl TapFollower {
    /// Returns `false` if the job yielded to other streams before writing the manifest.
    pub(super) fn write_manifest(
        &mut self,
        has_changes: bool,
        context: &JobContext<'_>,
    ) -> Result<bool, Error> {
        // An active stream gets an open manifest, which deltas may follow.
        let is_active = self
            .chain
            .as_ref()
            .is_some_and(|chain| has_changes || chain.deltas > 0);
        self.has_unsaved_changes = true;
        if self.planned_erasures.is_none() {
            self.plan_rewrites(is_active, context.host.now());
        }

        let mut segments_uploaded = 0;
        while let Some(range) = self.next_outdated(context) {
            self.rewrite(range, context)?;
            segments_uploaded += 1;
            if segments_uploaded == SEGMENTS_PER_JOB {
                return Ok(false);
            }
        }

        // Read the messages after the last segment, and all states, up to a cut.
        self.request(TapRequest::AllStates, context.host)?;
        let mut from = self.inventory.segments_end();
        let mut pending = PendingSegment::default();
        let mut states = Vec::new();
        loop {
            let request = follow_request(from, states.len(), &context.settings);
            let chunk = self.request(request, context.host)?;
            pending.add(&chunk);
            if chunk.cut.is_none() {
                // Reserve the full size at once. Growing incrementally would copy the bytes and
                // touch twice as many pages.
                pending.bytes.reserve_exact(
                    (context.settings.object_bytes + context.settings.chunk_bytes())
                        .saturating_sub(pending.bytes.len()),
                );
            }
            states.extend(chunk.states);
            from = chunk.next;

            let bytes_max = match chunk.cut {
                Some(_) => context.settings.tail_bytes(),
                None => context.settings.object_bytes - context.settings.chunk_bytes(),
            };
            if pending.bytes.len() >= bytes_max {
                let segment = self.upload_segment(&pending, context)?;
                pending.clear();
                self.inventory.segments.extend(segment);
                segments_uploaded += 1;
            }

            if let Some(cut) = chunk.cut {
                self.upload_manifest(&cut, [pending.bytes, states], is_active, context)?;
                return Ok(true);
            } else if segments_uploaded == SEGMENTS_PER_JOB {
                return Ok(false);
            }
        }
    }

    /// Chooses the segments to rewrite.
    fn plan_rewrites(&mut self, is_active: bool, now: MonoTime) {
        self.drop_empty_segments();
        let inventory = &self.inventory;
        let segments = &self.inventory.segments;
        let erasures = if self.are_erasures_due(now) {
            &self.erasures[..]
        } else {
            &[]
        };
        for sequence in erasures {
            let segment = segments.get(segments.partition_point(|entry| entry.last < *sequence));
            if let Some(segment) = segment
                && segment.first <= *sequence
            {
                self.outdated_segments.insert(segment.name);
            }
        }

        // Skip the first segment of an active stream, because the stream's limits will soon remove
        // the rest of that segment.
        let candidates = segments.iter().skip(usize::from(is_active));
        let sparse = candidates.filter(|entry| inventory.alive_in(entry) * 2 < entry.messages);
        self.outdated_segments
            .extend(sparse.take(COMPACTED_MAX).map(|entry| entry.name));
        self.planned_erasures = Some(erasures.len());
    }

    fn drop_empty_segments(&mut self) {
        let mut segments = std::mem::take(&mut self.inventory.segments);
        segments.retain(|segment| self.inventory.alive_in(segment) > 0);
        self.inventory.segments = segments;
    }

    /// Returns the index range of an outdated segment and the neighbours to merge with it.
    fn next_outdated(&self, context: &JobContext<'_>) -> Option<RangeInclusive<usize>> {
        let segments = &self.inventory.segments;
        let settings = &context.settings;
        let is_outdated = |segment: &Segment| self.outdated_segments.contains(&segment.name);
        let bytes_of = |segment: &Segment| {
            (segment.bytes / segment.messages).saturating_mul(self.inventory.alive_in(segment))
        };

        let index = segments.iter().position(is_outdated)?;
        let mut total = bytes_of(&segments[index]);
        let mut can_merge = |segment: &&Segment| {
            let bytes = bytes_of(segment);
            let remaining = (settings.object_bytes as u64).saturating_sub(total);
            let fits = bytes <= remaining
                && (is_outdated(segment) || bytes < settings.tail_bytes() as u64);
            total += if fits { bytes } else { 0 };
            fits
        };
        let earlier = segments[..index].iter().rev();
        let merged_before = earlier.take_while(&mut can_merge).count();
        let merged_after = segments[index + 1..].iter().take_while(can_merge).count();
        Some(index - merged_before..=index + merged_after)
    }

    fn rewrite(
        &mut self,
        indexes: RangeInclusive<usize>,
        context: &JobContext<'_>,
    ) -> Result<(), Error> {
        let segments = &self.inventory.segments;
        let bytes = context.settings.chunk_bytes();
        let mut from = segments[*indexes.start()].first;
        let end = segments[*indexes.end()].last + 1;
        let mut pending = PendingSegment::default();
        while from < end {
            let chunk = self.request(TapRequest::Read { from, end, bytes }, context.host)?;
            pending.add(&chunk);
            from = chunk.next;
        }
        let segment = self.upload_segment(&pending, context)?;
        self.inventory.segments.splice(indexes, segment);
        Ok(())
    }

    /// Uploads `pending` as a segment. Returns `None` if it has no messages.
    fn upload_segment(
        &self,
        pending: &PendingSegment,
        context: &JobContext<'_>,
    ) -> Result<Option<Segment>, Error> {
        let last = encoded_messages(&pending.bytes[pending.last_chunk_offset..]).last();
        let Some((first, (last, message))) = pending.first.zip(last) else {
            return Ok(None);
        };

        let name = SegmentName {
            generation: self.generation(),
            random: context.host.random(),
        };
        context
            .deployment
            .put(&name.path(self.stream), &pending.bytes)?;
        let bytes = pending.bytes.len() as u64;
        let last_checksum = crc32c::crc32c(message).into();
        Ok(Some(Segment {
            name,
            first,
            last,
            messages: pending.messages,
            bytes,
            last_checksum,
        }))
    }

    /// Has the stream confirm `cut` (the consistent state that was read), and uploads the manifest
    /// for it. `changes` holds the encoded tail messages and states.
    fn upload_manifest(
        &mut self,
        cut: &Cut,
        changes: [Vec<u8>; 2],
        is_active: bool,
        context: &JobContext<'_>,
    ) -> Result<(), Error> {
        self.request(TapRequest::Confirm, context.host)?;
        // Check that `base` is still the newest manifest. An upload that took effect late may have
        // allowed the collector to delete segments that the new manifest lists.
        if self.chain.take().is_none()
            && context.deployment.newest_manifest(self.stream)? != self.base
        {
            return Err(TapError::Detached.into());
        }

        let name = ManifestName {
            stream: self.stream,
            generation: self.generation() + 1,
            time: cut.time.max(self.failed_manifest_time + 1),
            writer: context.writer,
            kind: if is_active {
                ManifestKind::Open(context.next_bundle)
            } else {
                ManifestKind::Closed
            },
        };

        self.drop_empty_segments();
        let inventory = &mut self.inventory;
        if !(1..=name.time).contains(&inventory.first_point_time) {
            inventory.first_point_time = name.time;
        }
        // A diverged history may have erased other messages with these sequences.
        inventory.erased -= &inventory.alive;
        inventory.erased.remove_range(cut.next..);
        inventory.alive.optimize();

        let mut content = inventory.to_bytes();
        changes.into_iter().for_each(|part| content.extend(part));
        Change::SkipTo(cut.next, cut.last_time).write(&mut content);
        self.failed_manifest_time = name.time;
        context.deployment.put(&name.path(), &content)?;

        self.base = Some(name);
        self.failed_manifest_time = 0;
        self.chain = Some(DeltaChain {
            started_at: context.host.now(),
            deltas: 0,
            bytes: 0,
            next_sequence: cut.next,
        });
        self.last_upload = Some(Upload {
            manifest: name,
            bundles: RoaringTreemap::new(),
            bundles_end: context.next_bundle,
            segments: Some(
                self.inventory
                    .segments
                    .iter()
                    .map(|segment| segment.name)
                    .collect(),
            ),
            time: name.time,
            messages: cut.messages,
            last_sequence: cut.next - 1,
            current_until: cut.time,
            losses: Some(cut.losses),
            setbacks: Vec::new(),
            possible_setback: self.possible_setback,
        });

        self.outdated_segments.clear();
        let erasures = self
            .planned_erasures
            .take()
            .expect("each manifest is planned");
        self.record_stored(cut, erasures, context);
        Ok(())
    }
}
