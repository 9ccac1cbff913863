//! Uploads a stream's segments, followed by a manifest that lists them.
//!
//! Invariant: a manifest lists only segments of its predecessor, and new segments named after the
//! predecessor's generation. The collector relies on this.

use super::{Chain, Context, Follower, follow_request};
use crate::bucket::Error;
use crate::format::checkpoints::Upload;
use crate::format::names::{ManifestKind, ManifestName, SegmentName};
use crate::format::points::{Segment, encoded_messages};
use roaring::RoaringTreemap;
use std::ops::RangeInclusive;
use trunkline_base::clock::Now;
use trunkline_log::tap::{Chunk, Cut, TapError, TapRequest};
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
    last_chunk: usize,
}

impl PendingSegment {
    /// Starts the next segment, reusing the buffer.
    fn clear(&mut self) {
        self.bytes.clear();
        self.first = None;
        self.messages = 0;
        self.last_chunk = 0;
    }

    fn add(&mut self, chunk: &Chunk) {
        for (first, last) in &chunk.present {
            self.first.get_or_insert(*first);
            self.messages += last - first + 1;
            self.last_chunk = self.bytes.len();
        }
        self.bytes.extend_from_slice(&chunk.messages);
    }
}

impl Follower {
    /// Returns `false` if the job yielded to other streams before writing the manifest.
    pub(super) fn write_manifest(
        &mut self,
        has_changes: bool,
        context: &Context<'_>,
    ) -> Result<bool, Error> {
        // An active stream gets an open manifest, which deltas may follow.
        let is_active = self
            .chain
            .as_ref()
            .is_some_and(|chain| has_changes || chain.deltas > 0);
        self.has_loose_changes = true;
        if self.planned_erasures.is_none() {
            self.plan(is_active, context.host.now());
        }
        let mut uploads = 0;
        let mut draft = PendingSegment::default();
        let mut states = Vec::new();
        while let Some(range) = self.next_outdated(context) {
            self.rewrite(range, context)?;
            uploads += 1;
            if uploads == SEGMENTS_PER_JOB {
                return Ok(false);
            }
        }
        self.ask(TapRequest::AllStates, context.host)?;
        let mut from = self.inventory.segments_end();
        loop {
            let chunk = self.ask(
                follow_request(from, states.len(), &context.settings),
                context.host,
            )?;
            draft.add(&chunk);
            if chunk.cut.is_none() {
                // Reserve the full size at once. Growing incrementally would copy the bytes and
                // touch twice as many pages.
                draft.bytes.reserve_exact(
                    (context.settings.object_bytes + context.settings.chunk_bytes())
                        .saturating_sub(draft.bytes.len()),
                );
            }
            states.extend(chunk.states);
            from = chunk.next;
            let bytes_max = match chunk.cut {
                Some(_) => context.settings.tail_bytes(),
                None => context.settings.object_bytes - context.settings.chunk_bytes(),
            };
            if draft.bytes.len() >= bytes_max {
                let segment = self.upload(&draft, context)?;
                draft.clear();
                self.inventory.segments.extend(segment);
                uploads += 1;
            }
            if let Some(cut) = chunk.cut {
                self.commit(&cut, [draft.bytes, states], is_active, context)?;
                return Ok(true);
            } else if uploads == SEGMENTS_PER_JOB {
                return Ok(false);
            }
        }
    }

    /// Chooses the segments to rewrite.
    fn plan(&mut self, is_active: bool, now: Now) {
        self.drop_empty_segments();
        let inventory = &self.inventory;
        let segments = &self.inventory.segments;
        let erasures = if self.are_erasures_due(now) {
            &self.erasures[..]
        } else {
            &[]
        };
        for sequence in erasures {
            let segment = segments.get(segments.partition_point(|it| it.last < *sequence));
            self.outdated
                .extend(segment.filter(|it| it.first <= *sequence).map(|it| it.name));
        }
        // Skip the first segment of an active stream, because the stream's limits will soon remove
        // the rest of that segment.
        let candidates = segments.iter().skip(usize::from(is_active));
        let sparse = candidates.filter(|it| inventory.alive_in(it) * 2 < it.messages);
        self.outdated
            .extend(sparse.take(COMPACTED_MAX).map(|it| it.name));
        self.planned_erasures = Some(erasures.len());
    }

    fn drop_empty_segments(&mut self) {
        let mut segments = std::mem::take(&mut self.inventory.segments);
        segments.retain(|it| self.inventory.alive_in(it) > 0);
        self.inventory.segments = segments;
    }

    /// Returns the index range of an outdated segment and the neighbours to merge with it.
    fn next_outdated(&self, context: &Context<'_>) -> Option<RangeInclusive<usize>> {
        let segments = &self.inventory.segments;
        let settings = &context.settings;
        let is_outdated = |it: &Segment| self.outdated.contains(&it.name);
        let bytes_of =
            |it: &Segment| (it.bytes / it.messages).saturating_mul(self.inventory.alive_in(it));
        let place = segments.iter().position(is_outdated)?;
        let mut total = bytes_of(&segments[place]);
        let mut joins = |it: &&Segment| {
            let bytes = bytes_of(it);
            let room = (settings.object_bytes as u64).saturating_sub(total);
            let fits = bytes <= room && (is_outdated(it) || bytes < settings.tail_bytes() as u64);
            total += if fits { bytes } else { 0 };
            fits
        };
        let before = segments[..place]
            .iter()
            .rev()
            .take_while(&mut joins)
            .count();
        Some(place - before..=place + segments[place + 1..].iter().take_while(joins).count())
    }

    fn rewrite(
        &mut self,
        places: RangeInclusive<usize>,
        context: &Context<'_>,
    ) -> Result<(), Error> {
        let segments = &self.inventory.segments;
        let bytes = context.settings.chunk_bytes();
        let mut from = segments[*places.start()].first;
        let end = segments[*places.end()].last + 1;
        let mut draft = PendingSegment::default();
        while from < end {
            let chunk = self.ask(TapRequest::Read { from, end, bytes }, context.host)?;
            draft.add(&chunk);
            from = chunk.next;
        }
        let segment = self.upload(&draft, context)?;
        self.inventory.segments.splice(places, segment);
        Ok(())
    }

    /// Uploads `draft` as a segment. Returns `None` if it has no messages.
    fn upload(
        &self,
        draft: &PendingSegment,
        context: &Context<'_>,
    ) -> Result<Option<Segment>, Error> {
        let last = encoded_messages(&draft.bytes[draft.last_chunk..]).last();
        let Some((first, (last, message))) = draft.first.zip(last) else {
            return Ok(None);
        };
        let name = SegmentName {
            generation: self.generation(),
            random: context.host.random(),
        };
        context
            .deployment
            .put(&name.path(self.stream), &draft.bytes)?;
        let bytes = draft.bytes.len() as u64;
        let last_checksum = crc32c::crc32c(message).into();
        Ok(Some(Segment {
            name,
            first,
            last,
            messages: draft.messages,
            bytes,
            last_checksum,
        }))
    }

    /// Has the stream confirm `cut` (the consistent state that was read), and uploads the manifest
    /// for it. `changes` holds the encoded tail messages and states.
    fn commit(
        &mut self,
        cut: &Cut,
        changes: [Vec<u8>; 2],
        is_active: bool,
        context: &Context<'_>,
    ) -> Result<(), Error> {
        self.ask(TapRequest::Confirm, context.host)?;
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
            time: cut.time.max(self.failed_time + 1),
            writer: context.writer,
            kind: if is_active {
                ManifestKind::Open(context.next_bundle)
            } else {
                ManifestKind::Closed
            },
        };
        self.drop_empty_segments();
        let inventory = &mut self.inventory;
        if !(1..=name.time).contains(&inventory.since) {
            inventory.since = name.time;
        }
        // A diverged history may have erased other messages with these sequences.
        inventory.erased -= &inventory.alive;
        inventory.erased.remove_range(cut.next..);
        inventory.alive.optimize();
        let mut content = inventory.to_bytes();
        changes.into_iter().for_each(|part| content.extend(part));
        Change::SkipTo(cut.next, cut.last_time).write(&mut content);
        self.failed_time = name.time;
        context.deployment.put(&name.path(), &content)?;

        self.base = Some(name);
        self.failed_time = 0;
        self.chain = Some(Chain {
            began: context.host.now(),
            deltas: 0,
            bytes: 0,
            next: cut.next,
        });
        self.stored = Some(Upload {
            manifest: name,
            bundles: RoaringTreemap::new(),
            bundles_end: context.next_bundle,
            segments: Some(self.inventory.segments.iter().map(|it| it.name).collect()),
            time: name.time,
            messages: cut.messages,
            last: cut.next - 1,
            whole_until: cut.time,
            losses: Some(cut.losses),
            setbacks: Vec::new(),
        });
        self.outdated.clear();
        let erasures = self
            .planned_erasures
            .take()
            .expect("each manifest is planned");
        self.note_stored(cut, erasures, context);
        Ok(())
    }
}
