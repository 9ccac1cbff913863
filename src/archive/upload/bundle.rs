//! Gathers the deltas (changes since the last restore point) of many streams, and uploads them as
//! one object.
//!
//! Invariant: a failed bundle upload is retried unchanged, so a gap in a writer's bundle numbers
//! means a lost object.

use super::{Context, Follower, STREAM_TIMEOUT, follow_request};
use crate::bucket::Error;
use crate::format::bundles::Parts;
use crate::format::names::BundleName;
use crate::format::points::Delta;
use trunkline_log::tap::{Cut, TapError, TapRequest};
use trunkline_log::{Change, Sequence};

#[derive(Debug, Default)]
pub(crate) struct Bundle {
    drafts: Vec<PendingDelta>,
    /// The time of the earliest delta, and the content. `None` until the deltas are gathered.
    gathered: Option<(Option<u64>, Parts)>,
}

#[derive(Debug)]
struct PendingDelta {
    follower: Box<Follower>,
    from: Sequence,
    changes: Vec<u8>,
    state_bytes: usize,
    stage: Stage,
}

/// The progress of one stream's delta. Its changes are read up to a cut (a consistent state of the
/// stream), which the stream must then confirm.
#[derive(Debug)]
enum Stage {
    Reading,
    Confirming(Cut),
    Ready(Cut),
    /// The stream has dropped out of this bundle, and gets its restore point from a later job.
    Left,
}

impl Bundle {
    pub(crate) fn add(&mut self, follower: Box<Follower>) {
        let from = follower
            .chain
            .as_ref()
            .expect("a delta has a manifest")
            .next;
        self.drafts.push(PendingDelta {
            follower,
            from,
            changes: Vec::new(),
            state_bytes: 0,
            stage: Stage::Reading,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.drafts.is_empty()
    }

    /// Returns the streams, each with whether the bundle holds its delta.
    pub(crate) fn into_streams(self) -> impl Iterator<Item = (u64, Box<Follower>, bool)> {
        let drafts = self.drafts.into_iter();
        drafts.map(|it| {
            (
                it.follower.stream,
                it.follower,
                matches!(it.stage, Stage::Ready(_)),
            )
        })
    }

    /// Releases the streams, but keeps the gathered content.
    pub(crate) fn release_streams(&mut self) -> Vec<u64> {
        self.drafts.drain(..).map(|it| it.follower.stream).collect()
    }

    /// Uploads the bundle. Returns `false` if there was nothing to upload.
    pub(crate) fn upload(&mut self, context: &Context<'_>) -> Result<bool, Error> {
        let gathered = self
            .gathered
            .get_or_insert_with(|| gather(&mut self.drafts, context));
        let (Some(time), ref content) = *gathered else {
            return Ok(false);
        };
        let name = BundleName {
            writer: context.writer,
            number: context.next_bundle,
            time,
        };
        context.deployment.put_bundle(&name.path(), content)?;
        for draft in &mut self.drafts {
            if let Stage::Ready(cut) = &draft.stage {
                let own = draft.follower.stored.as_mut();
                let own = own.expect("a delta has a manifest");
                own.bundles.insert(name.number);
                own.bundles.optimize();
                own.bundles_end = name.number + 1;
                own.time = cut.time;
                own.whole_until = cut.time;
                own.messages = cut.messages;
                own.last = cut.next - 1;
                own.losses = Some(cut.losses);
                // A delta purges no erasures from the segments.
                draft.follower.note_stored(cut, 0, context);
            }
        }
        Ok(true)
    }
}

/// Polls the streams round-robin, so that their waits for disks and replicas overlap.
fn gather(drafts: &mut [PendingDelta], context: &Context<'_>) -> (Option<u64>, Parts) {
    let host = context.host;
    let mut room = 2 * context.settings.object_bytes;
    let mut open: Vec<&mut PendingDelta> = drafts.iter_mut().collect();
    let mut moved_at = host.now();
    while !open.is_empty() && host.now().since(moved_at) < STREAM_TIMEOUT {
        let mut has_moved = false;
        for draft in &mut open {
            match draft.step(&mut room, context) {
                Ok(()) => has_moved = true,
                Err(TapError::Wait) => {}
                Err(_) => (draft.stage, draft.follower.has_loose_changes) = (Stage::Left, true),
            }
        }
        open.retain(|it| matches!(it.stage, Stage::Reading | Stage::Confirming(_)));
        if has_moved {
            moved_at = host.now();
        } else {
            host.pause()
        }
    }
    // A stalled stream must not delay the next bundle too. This flag makes its next point a
    // manifest.
    for draft in open {
        draft.follower.has_loose_changes = true;
    }
    let mut content = Parts::default();
    let earliest = drafts
        .iter_mut()
        .filter_map(|draft| draft.write(&mut content))
        .min();
    (earliest, content)
}

impl PendingDelta {
    fn step(&mut self, room: &mut usize, context: &Context<'_>) -> Result<(), TapError> {
        if let Stage::Confirming(cut) = &mut self.stage {
            self.follower.try_ask(TapRequest::Confirm, context.host)?;
            self.stage = Stage::Ready(std::mem::take(cut));
            return Ok(());
        }
        if *room == 0 || self.changes.len() > context.settings.chain_bytes() {
            self.stage = Stage::Left;
            return Ok(());
        }
        let request = follow_request(self.from, self.state_bytes, &context.settings);
        let known_erasures = self.follower.erasures.len();
        let chunk = self.follower.try_ask(request, context.host)?;
        let before = self.changes.len();
        (self.from, self.state_bytes) = (chunk.next, self.state_bytes + chunk.states.len());
        for (first, last) in chunk.removed {
            Change::Remove(first, last).write(&mut self.changes);
        }
        self.changes.extend(chunk.messages);
        self.changes.extend(chunk.states);
        if let Some(cut) = chunk.cut {
            cut.erasures
                .iter()
                .skip(known_erasures)
                .for_each(|it| Change::Erase(*it).write(&mut self.changes));
            Change::SkipTo(cut.next, cut.last_time).write(&mut self.changes);
            self.stage = Stage::Confirming(cut);
        }
        *room = room.saturating_sub(self.changes.len() - before);
        Ok(())
    }

    /// Adds the stream's delta to `bundle` and returns its time, if the delta is ready.
    fn write(&mut self, bundle: &mut Parts) -> Option<u64> {
        let changes = std::mem::take(&mut self.changes);
        let Stage::Ready(cut) = &self.stage else {
            return None;
        };
        let own = self.follower.base.zip(self.follower.chain.as_mut());
        let (base, chain) = own.expect("a delta has a manifest");
        let manifest = [base.stream, base.generation, base.time];
        bundle.add(&Delta {
            manifest,
            index: chain.deltas,
            time: cut.time,
            changes: &changes,
        });
        (chain.deltas, chain.bytes, chain.next) =
            (chain.deltas + 1, chain.bytes + changes.len(), cut.next);
        Some(cut.time)
    }
}
