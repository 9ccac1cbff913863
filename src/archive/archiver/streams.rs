//! The streams that a server is responsible for archiving, and the queues in which they wait for
//! their next restore point. A restore point is either a manifest or a delta, and each kind has a
//! queue.
//!
//! Invariant: a stream holds its uploader unless a job has taken it, and is in at most one queue.

use super::recorder::CheckpointBuilder;
use crate::format::checkpoints::Upload;
use crate::host::Settings;
use crate::upload::{Bundle, NextPoint, Uploader};
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::clock::MonoTime;
use trunkline_log::tap::{Catalog, CatalogStream, TapState, TappedStream};

#[derive(Debug, Default)]
pub(super) struct Streams {
    by_number: BTreeMap<u64, StreamEntry>,
    delta_queue: VecDeque<u64>,
    manifest_queue: VecDeque<u64>,
}

#[derive(Debug)]
pub(super) struct StreamEntry {
    pub(super) listed: TappedStream,
    uploader: Option<Uploader>,
    is_queued: bool,
    /// Number of consecutive lists that omitted the stream. A single list can miss a stream that is
    /// moving between shards.
    absences: u32,
    pub(super) behind_since: Option<MonoTime>,
    /// Why the stream's last job failed, unless the bucket was the cause.
    pub(super) failure: Option<String>,
    /// Whether an object of the latest point is missing, so that the stream must be compared with
    /// the bucket again.
    needs_recheck: bool,
    /// The upload's `current_until` as of the previous interval. A deposed leader does not notice
    /// at once that it was deposed, so only this older time can be trusted after the stream has
    /// left the server.
    trusted_until: u64,
}

/// The result of a job for one stream.
pub(super) enum Outcome {
    Stored,
    /// The stream goes to the back of its queue.
    Unfinished,
    /// The stream is retried in the next interval.
    Failed(String),
}

/// The inputs that determine a stream's [`NextPoint`].
#[derive(Clone, Copy)]
pub(super) struct UploadInputs {
    pub(super) next_bundle: u64,
    pub(super) settings: Settings,
    pub(super) now: MonoTime,
}

impl StreamEntry {
    fn next_point(&self, inputs: UploadInputs) -> Option<NextPoint> {
        let uploader = self.uploader.as_ref()?;
        uploader.next_point(
            &self.listed,
            inputs.next_bundle,
            &inputs.settings,
            inputs.now,
        )
    }

    pub(super) fn has_ended(&self) -> bool {
        self.uploader
            .as_ref()
            .is_some_and(|uploader| uploader.has_ended(&self.listed))
    }

    fn is_obsolete(&self) -> bool {
        match (&self.uploader, self.listed.state) {
            (None, _) => false,
            (Some(_), TapState::Deleted) => self.has_ended() && self.absences > 0,
            (Some(_), _) => self.absences > 1,
        }
    }
}

impl Streams {
    pub(super) fn entries(&self) -> impl Iterator<Item = &StreamEntry> {
        self.by_number.values()
    }

    /// Applies a new stream list without queueing any work.
    pub(super) fn apply_list(&mut self, list: Vec<TappedStream>) {
        for entry in self.by_number.values_mut() {
            entry.absences += 1;
        }

        for mut listed in list {
            let entry = self
                .by_number
                .entry(listed.number)
                .or_insert_with(|| StreamEntry {
                    listed: listed.clone(),
                    uploader: Some(Uploader::Unknown),
                    is_queued: false,
                    absences: 0,
                    behind_since: None,
                    failure: None,
                    needs_recheck: false,
                    trusted_until: 0,
                });
            // The catalog also reports deletions, but without the erasures.
            if listed.state == TapState::Deleted && listed.erasures.is_empty() {
                listed.erasures = std::mem::take(&mut entry.listed.erasures);
            }
            entry.listed = listed;
            entry.absences = 0;
        }
    }

    /// Builds the catalog of a standalone server from its streams.
    pub(super) fn as_catalog(&self) -> Catalog {
        let entries = self.entries();
        let entries =
            entries.filter(|entry| entry.listed.state != TapState::Deleted && entry.absences <= 1);
        let streams = entries.map(|entry| CatalogStream {
            number: entry.listed.number,
            account: entry.listed.account.clone(),
            name: entry.listed.name.clone(),
            created: entry.listed.created,
            is_excluded: entry.listed.state == TapState::Excluded,
        });
        Catalog {
            revision: 0,
            streams: streams.collect(),
        }
    }

    /// Copies each stream's latest upload into the checkpoint's record. If the stream was still
    /// unchanged when it was listed, the upload's `current_until` advances to the time of the list.
    pub(super) fn confirm(
        &mut self,
        checkpoint_builder: &mut CheckpointBuilder,
        next_bundle: u64,
        starts_round: bool,
    ) {
        let listed_at = checkpoint_builder.listed_at;
        for (number, entry) in &mut self.by_number {
            let Some(recorded) = checkpoint_builder.upload_mut(*number) else {
                continue;
            };

            let idle_uploader = if entry.needs_recheck {
                None
            } else {
                entry.uploader.as_ref()
            };
            if let Some(stored) = idle_uploader.and_then(Uploader::stored)
                && recorded
                    .as_ref()
                    .is_none_or(|upload| upload.position() != stored.position())
            {
                *recorded = Some(stored.with_setbacks_from(recorded.as_ref()));
            }
            let Some(upload) = recorded else {
                continue;
            };

            if entry.absences > 0 {
                upload.current_until = upload
                    .current_until
                    .min(entry.trusted_until.max(upload.time));
            } else if starts_round {
                entry.trusted_until = upload.current_until;
            }
            if entry.absences == 0
                && idle_uploader.is_some_and(|uploader| uploader.matches_stored(entry.listed.state))
            {
                upload.current_until = listed_at;
                upload.bundles_end = next_bundle;
            }
        }
    }

    /// Queues the streams in the last list that need a new point.
    pub(super) fn start_round(&mut self, inputs: UploadInputs) {
        self.by_number.retain(|_, entry| !entry.is_obsolete());
        self.delta_queue
            .retain(|number| self.by_number.contains_key(number));
        self.manifest_queue
            .retain(|number| self.by_number.contains_key(number));

        let present = self
            .by_number
            .iter()
            .filter(|(_, entry)| entry.absences == 0 || entry.listed.state == TapState::Deleted);
        for number in present.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.enqueue(number, inputs);
        }
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.delta_queue.is_empty() || !self.manifest_queue.is_empty()
    }

    pub(super) fn is_responsible_for(&self, number: u64) -> bool {
        self.by_number
            .get(&number)
            .is_some_and(|entry| entry.absences == 0)
    }

    /// Returns the latest uploaded point of each stream that this server is responsible for.
    pub(super) fn uploads(&self, checkpoint_builder: &mut CheckpointBuilder) -> Vec<Upload> {
        let is_archived = |entry: &&StreamEntry| {
            let has_ended = matches!(entry.listed.state, TapState::Deleted | TapState::Excluded);
            entry.absences == 0 && !has_ended && !entry.needs_recheck
        };
        let upload = |entry: &StreamEntry| match &entry.uploader {
            Some(uploader) => uploader.stored().cloned(),
            None => checkpoint_builder.upload_mut(entry.listed.number)?.clone(),
        };
        self.entries()
            .filter(is_archived)
            .filter_map(upload)
            .collect()
    }

    pub(super) fn mark_for_recheck(&mut self, number: u64, inputs: UploadInputs) {
        if let Some(entry) = self.by_number.get_mut(&number) {
            entry.needs_recheck = true;
            self.enqueue(number, inputs);
        }
    }

    /// Forces all streams to be compared with the bucket again. No job may hold a stream.
    pub(super) fn reset_uploaders(&mut self) {
        for entry in self.by_number.values_mut() {
            assert!(
                entry.uploader.is_some(),
                "no job holds an uploader during a reset"
            );
            entry.uploader = Some(Uploader::Unknown);
        }
    }

    pub(super) fn take_bundle(&mut self, inputs: UploadInputs) -> Option<Bundle> {
        let mut bundle = Bundle::default();
        let mut total_bytes = 0;
        while total_bytes < inputs.settings.object_bytes
            && let Some(number) = self.delta_queue.pop_front()
        {
            let entry = self.mark_dequeued(number);
            let Some(NextPoint::Delta(bytes)) = entry.next_point(inputs) else {
                self.enqueue(number, inputs);
                continue;
            };
            let Some(Uploader::Following(follower)) = entry.uploader.take() else {
                unreachable!("only a follower makes deltas");
            };
            bundle.add(follower);
            total_bytes += bytes;
        }
        (!bundle.is_empty()).then_some(bundle)
    }

    pub(super) fn take_manifest(&mut self) -> Option<(TappedStream, Uploader)> {
        let number = self.manifest_queue.pop_front()?;
        let entry = self.mark_dequeued(number);
        let uploader = entry
            .uploader
            .take()
            .expect("a queued stream holds its uploader");
        Some((entry.listed.clone(), uploader))
    }

    pub(super) fn return_uploader(
        &mut self,
        number: u64,
        uploader: Uploader,
        outcome: Outcome,
        inputs: UploadInputs,
    ) {
        let entry = self
            .by_number
            .get_mut(&number)
            .expect("a stream's entry is kept while a job holds its uploader");
        // The job may have attached the tap (the stream's feed of changes for the archive) after
        // the stream was listed, so the listed state is stale.
        if let (Uploader::Following(_), TapState::Detached | TapState::Unloaded) =
            (&uploader, entry.listed.state)
        {
            entry.listed.state = TapState::Changed(0);
        }

        entry.uploader = Some(uploader);
        entry.failure = None;
        match outcome {
            Outcome::Stored if entry.needs_recheck => self.enqueue(number, inputs),
            Outcome::Stored => entry.behind_since = None,
            Outcome::Unfinished => self.enqueue(number, inputs),
            Outcome::Failed(reason) => entry.failure = Some(reason),
        }
    }

    fn mark_dequeued(&mut self, number: u64) -> &mut StreamEntry {
        let entry = self
            .by_number
            .get_mut(&number)
            .expect("a queued stream is known");
        assert!(entry.is_queued, "a stream is queued once");
        entry.is_queued = false;
        entry
    }

    fn enqueue(&mut self, number: u64, inputs: UploadInputs) {
        let entry = self
            .by_number
            .get_mut(&number)
            .expect("the caller passes the number of a known stream");
        let Some(uploader) = &mut entry.uploader else {
            return;
        };
        if std::mem::take(&mut entry.needs_recheck) {
            *uploader = Uploader::Unknown;
        }
        if entry.is_queued {
            return;
        }

        match entry.next_point(inputs) {
            Some(NextPoint::Delta(_)) => self.delta_queue.push_back(number),
            Some(NextPoint::Manifest) => self.manifest_queue.push_back(number),
            None => return entry.behind_since = None,
        }
        entry.is_queued = true;
        entry.behind_since.get_or_insert(inputs.now);
    }

    pub(super) fn check_invariants(&self) {
        let Streams {
            by_number: entries,
            delta_queue,
            manifest_queue,
        } = self;
        for (number, entry) in entries {
            let occurrences = delta_queue
                .iter()
                .chain(manifest_queue)
                .filter(|queued| *queued == number)
                .count();
            assert!(
                !entry.is_queued || occurrences > 0,
                "a stream that is due is in a queue"
            );
            assert!(
                !entry.is_queued || entry.uploader.is_some(),
                "no job has a stream that waits"
            );
        }
    }
}
