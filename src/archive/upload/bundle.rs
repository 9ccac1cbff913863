//! Gathers the deltas (changes since the last restore point) of many streams, and uploads them as
//! one object.
//!
//! Invariant: a failed bundle upload is retried unchanged, so a gap in a writer's bundle numbers
//! means a lost object.

use super::{JobContext, STREAM_TIMEOUT, TapFollower, follow_request};
use crate::bucket::Error;
use crate::format::bundles::BundleParts;
use crate::format::names::BundleName;
use crate::format::points::Delta;
use trunkline_log::tap::{Cut, TapError, TapRequest};
use trunkline_log::{Change, Sequence};

#[derive(Debug, Default)]
pub(crate) struct Bundle {
    pending: Vec<PendingDelta>,
    /// The time of the earliest delta, and the content. `None` until the deltas are gathered.
    gathered: Option<(Option<u64>, BundleParts)>,
}

#[derive(Debug)]
struct PendingDelta {
    follower: Box<TapFollower>,
    next_sequence: Sequence,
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
    Dropped,
}

impl Bundle {
    pub(crate) fn add(&mut self, follower: Box<TapFollower>) {
        let next_sequence = follower
            .chain
            .as_ref()
            .expect("a delta has a manifest")
            .next_sequence;
        self.pending.push(PendingDelta {
            follower,
            next_sequence,
            changes: Vec::new(),
            state_bytes: 0,
            stage: Stage::Reading,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the streams, each with whether the bundle holds its delta.
    pub(crate) fn into_streams(self) -> impl Iterator<Item = (u64, Box<TapFollower>, bool)> {
        self.pending.into_iter().map(|delta| {
            let is_stored = matches!(delta.stage, Stage::Ready(_));
            (delta.follower.stream, delta.follower, is_stored)
        })
    }

    /// Releases the streams, but keeps the gathered content.
    pub(crate) fn release_streams(&mut self) -> Vec<u64> {
        self.pending
            .drain(..)
            .map(|delta| delta.follower.stream)
            .collect()
    }

    /// Uploads the bundle. Returns `false` if there was nothing to upload.
    pub(crate) fn upload(&mut self, context: &JobContext<'_>) -> Result<bool, Error> {
        let gathered = self
            .gathered
            .get_or_insert_with(|| gather(&mut self.pending, context));
        let (Some(time), ref content) = *gathered else {
            return Ok(false);
        };

        let name = BundleName {
            writer: context.writer,
            number: context.next_bundle,
            time,
        };
        context.deployment.put_bundle(&name.path(), content)?;

        for delta in &mut self.pending {
            if let Stage::Ready(cut) = &delta.stage {
                let upload = delta.follower.last_upload.as_mut();
                let upload = upload.expect("a delta has a manifest");
                upload.bundles.insert(name.number);
                upload.bundles.optimize();
                upload.bundles_end = name.number + 1;
                upload.time = cut.time;
                upload.current_until = cut.time;
                upload.messages = cut.messages;
                upload.last_sequence = cut.next - 1;
                upload.losses = Some(cut.losses);
                // A delta purges no erasures from the segments.
                delta.follower.record_stored(cut, 0, context);
            }
        }
        Ok(true)
    }
}

/// Polls the streams round-robin, so that their waits for disks and replicas overlap.
fn gather(pending: &mut [PendingDelta], context: &JobContext<'_>) -> (Option<u64>, BundleParts) {
    let host = context.host;
    let mut budget = 2 * context.settings.object_bytes;
    let mut active: Vec<&mut PendingDelta> = pending.iter_mut().collect();

    let mut last_progress_at = host.now();
    while !active.is_empty() && host.now().since(last_progress_at) < STREAM_TIMEOUT {
        let mut has_progress = false;
        for delta in &mut active {
            match delta.advance(&mut budget, context) {
                Ok(()) => has_progress = true,
                Err(TapError::Wait) => {}
                Err(_) => {
                    delta.stage = Stage::Dropped;
                    delta.follower.has_unsaved_changes = true;
                }
            }
        }
        active.retain(|delta| matches!(delta.stage, Stage::Reading | Stage::Confirming(_)));
        if has_progress {
            last_progress_at = host.now();
        } else {
            host.sleep_before_retry()
        }
    }

    // A stalled stream must not delay the next bundle too. This flag makes its next point a
    // manifest.
    for delta in active {
        delta.follower.has_unsaved_changes = true;
    }

    let mut content = BundleParts::default();
    let earliest = pending
        .iter_mut()
        .filter_map(|delta| delta.write(&mut content))
        .min();
    (earliest, content)
}

impl PendingDelta {
    fn advance(&mut self, budget: &mut usize, context: &JobContext<'_>) -> Result<(), TapError> {
        if let Stage::Confirming(cut) = &mut self.stage {
            self.follower
                .try_request(TapRequest::Confirm, context.host)?;
            self.stage = Stage::Ready(std::mem::take(cut));
            return Ok(());
        }

        if *budget == 0 || self.changes.len() > context.settings.chain_bytes() {
            self.stage = Stage::Dropped;
            return Ok(());
        }

        let request = follow_request(self.next_sequence, self.state_bytes, &context.settings);
        let known_erasures = self.follower.erasures.len();
        let chunk = self.follower.try_request(request, context.host)?;
        self.next_sequence = chunk.next;
        self.state_bytes += chunk.states.len();

        let old_len = self.changes.len();
        for (first, last) in chunk.removed {
            Change::Remove(first, last).write(&mut self.changes);
        }
        self.changes.extend(chunk.messages);
        self.changes.extend(chunk.states);
        if let Some(cut) = chunk.cut {
            for sequence in cut.erasures.iter().skip(known_erasures) {
                Change::Erase(*sequence).write(&mut self.changes);
            }
            Change::SkipTo(cut.next, cut.last_time).write(&mut self.changes);
            self.stage = Stage::Confirming(cut);
        }
        *budget = budget.saturating_sub(self.changes.len() - old_len);
        Ok(())
    }

    /// Adds the stream's delta to `bundle` and returns its time, if the delta is ready.
    fn write(&mut self, bundle: &mut BundleParts) -> Option<u64> {
        let changes = std::mem::take(&mut self.changes);
        let Stage::Ready(cut) = &self.stage else {
            return None;
        };

        let base_and_chain = self.follower.base.zip(self.follower.chain.as_mut());
        let (base, chain) = base_and_chain.expect("a delta has a manifest");
        let manifest = [base.stream, base.generation, base.time];
        bundle.add(&Delta {
            manifest,
            index: chain.deltas,
            time: cut.time,
            changes: &changes,
        });
        chain.deltas += 1;
        chain.bytes += changes.len();
        chain.next_sequence = cut.next;
        Some(cut.time)
    }
}
