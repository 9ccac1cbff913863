//! The streams that a server is responsible for archiving, and the queues in which they wait for
//! their next restore point. A restore point is either a manifest or a delta, and each kind has a
//! queue.
//!
//! Invariant: a stream holds its uploader unless a job has taken it, and is in at most one queue.

use super::recorder::Recorder;
use crate::format::checkpoints::Upload;
use crate::host::Settings;
use crate::upload::{Bundle, Need, Uploader};
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::clock::Now;
use trunkline_log::tap::{Catalog, CatalogStream, TapState, TappedStream};

#[derive(Debug, Default)]
pub(super) struct Streams {
    all: BTreeMap<u64, Entry>,
    for_delta: VecDeque<u64>,
    for_manifest: VecDeque<u64>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) listed: TappedStream,
    uploader: Option<Uploader>,
    is_queued: bool,
    /// Number of consecutive lists that omitted the stream. A single list can miss a stream that is
    /// moving between shards.
    absences: u32,
    pub(super) behind_since: Option<Now>,
    /// Why the stream's last job failed, unless the bucket was the cause.
    pub(super) failure: Option<String>,
    /// Whether an object of the latest point is missing, so that the stream must be compared with
    /// the bucket again.
    is_doubted: bool,
    /// The upload's `current_until` as of the previous interval. A deposed leader does not notice
    /// at once that it was deposed, so only this older time can be trusted after the stream has
    /// left the server.
    surely_until: u64,
}

/// The result of a job for one stream.
pub(super) enum Outcome {
    Stored,
    /// The stream goes to the back of its queue.
    Unfinished,
    /// The stream is retried in the next interval.
    Failed(String),
}

/// The inputs that determine a stream's [`Need`].
#[derive(Clone, Copy)]
pub(super) struct UploadInputs {
    pub(super) next_bundle: u64,
    pub(super) settings: Settings,
    pub(super) now: Now,
}

impl Entry {
    fn need(&self, terms: UploadInputs) -> Option<Need> {
        let uploader = self.uploader.as_ref()?;
        uploader.need(&self.listed, terms.next_bundle, &terms.settings, terms.now)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.uploader
            .as_ref()
            .is_some_and(|it| it.has_ended(&self.listed))
    }

    fn is_over(&self) -> bool {
        match (&self.uploader, self.listed.state) {
            (None, _) => false,
            (Some(_), TapState::Deleted) => self.has_ended() && self.absences > 0,
            (Some(_), _) => self.absences > 1,
        }
    }
}

impl Streams {
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.all.values()
    }

    /// Applies a new stream list without queueing any work.
    pub(super) fn take_list(&mut self, list: Vec<TappedStream>) {
        self.all.values_mut().for_each(|it| it.absences += 1);
        for mut listed in list {
            let entry = self.all.entry(listed.number).or_insert_with(|| Entry {
                listed: listed.clone(),
                uploader: Some(Uploader::Unknown),
                is_queued: false,
                absences: 0,
                behind_since: None,
                failure: None,
                is_doubted: false,
                surely_until: 0,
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
        let all = self.entries();
        let all = all.filter(|it| it.listed.state != TapState::Deleted && it.absences <= 1);
        let streams = all.map(|it| CatalogStream {
            number: it.listed.number,
            account: it.listed.account.clone(),
            name: it.listed.name.clone(),
            created: it.listed.created,
            is_excluded: it.listed.state == TapState::Excluded,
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
        recorder: &mut Recorder,
        next_bundle: u64,
        begins_round: bool,
    ) {
        let listed_at = recorder.listed_at;
        for (number, entry) in &mut self.all {
            let Some(recorded) = recorder.upload(*number) else {
                continue;
            };
            let home = entry.uploader.as_ref().filter(|_| !entry.is_doubted);
            if let Some(stored) = home.and_then(Uploader::stored)
                && recorded
                    .as_ref()
                    .is_none_or(|it| it.place() != stored.place())
            {
                *recorded = Some(stored.succeeding(recorded.as_ref()));
            }
            let Some(own) = recorded else {
                continue;
            };
            if entry.absences > 0 {
                own.whole_until = own.whole_until.min(entry.surely_until.max(own.time));
            } else if begins_round {
                entry.surely_until = own.whole_until;
            }
            if entry.absences == 0 && home.is_some_and(|it| it.matches_stored(entry.listed.state)) {
                own.whole_until = listed_at;
                own.bundles_end = next_bundle;
            }
        }
    }

    /// Queues the streams in the last list that need a new point.
    pub(super) fn begin_round(&mut self, terms: UploadInputs) {
        self.all.retain(|_, entry| !entry.is_over());
        self.for_delta.retain(|it| self.all.contains_key(it));
        self.for_manifest.retain(|it| self.all.contains_key(it));
        let present = self
            .all
            .iter()
            .filter(|(_, it)| it.absences == 0 || it.listed.state == TapState::Deleted);
        for number in present.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.enqueue(number, terms);
        }
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.for_delta.is_empty() || !self.for_manifest.is_empty()
    }

    pub(super) fn is_responsible_for(&self, number: u64) -> bool {
        self.all.get(&number).is_some_and(|it| it.absences == 0)
    }

    /// Returns the latest uploaded point of each stream that this server is responsible for.
    pub(super) fn uploads(&self, recorder: &mut Recorder) -> Vec<Upload> {
        let is_archived = |it: &&Entry| {
            let has_ended = matches!(it.listed.state, TapState::Deleted | TapState::Excluded);
            it.absences == 0 && !has_ended && !it.is_doubted
        };
        let upload = |it: &Entry| match &it.uploader {
            Some(uploader) => uploader.stored().cloned(),
            None => recorder.upload(it.listed.number)?.clone(),
        };
        self.entries()
            .filter(is_archived)
            .filter_map(upload)
            .collect()
    }

    pub(super) fn doubt(&mut self, number: u64, terms: UploadInputs) {
        if let Some(entry) = self.all.get_mut(&number) {
            entry.is_doubted = true;
            self.enqueue(number, terms);
        }
    }

    /// Forces all streams to be compared with the bucket again. No job may hold a stream.
    pub(super) fn forget_uploads(&mut self) {
        for entry in self.all.values_mut() {
            *entry.uploader.as_mut().expect("no job holds an uploader during a reset") = Uploader::Unknown;
        }
    }

    pub(super) fn take_bundle(&mut self, terms: UploadInputs) -> Option<Bundle> {
        let mut bundle = Bundle::default();
        let mut total = 0;
        while total < terms.settings.object_bytes
            && let Some(number) = self.for_delta.pop_front()
        {
            let entry = self.dequeued(number);
            let Some(Need::Delta(bytes)) = entry.need(terms) else {
                self.enqueue(number, terms);
                continue;
            };
            let Some(Uploader::Following(follower)) = entry.uploader.take() else {
                unreachable!("only a follower makes deltas");
            };
            bundle.add(follower);
            total += bytes;
        }
        Some(bundle).filter(|it| !it.is_empty())
    }

    pub(super) fn take_manifest(&mut self) -> Option<(TappedStream, Uploader)> {
        let number = self.for_manifest.pop_front()?;
        let entry = self.dequeued(number);
        Some((
            entry.listed.clone(),
            entry.uploader.take().expect("a queued stream holds its uploader"),
        ))
    }

    pub(super) fn give_back(
        &mut self,
        number: u64,
        uploader: Uploader,
        outcome: Outcome,
        terms: UploadInputs,
    ) {
        let entry = self
            .all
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
            Outcome::Stored if entry.is_doubted => self.enqueue(number, terms),
            Outcome::Stored => entry.behind_since = None,
            Outcome::Unfinished => self.enqueue(number, terms),
            Outcome::Failed(why) => entry.failure = Some(why),
        }
    }

    fn dequeued(&mut self, number: u64) -> &mut Entry {
        let entry = self.all.get_mut(&number).expect("a queued stream is known");
        assert!(
            std::mem::take(&mut entry.is_queued),
            "a stream is queued once"
        );
        entry
    }

    fn enqueue(&mut self, number: u64, terms: UploadInputs) {
        let entry = self.all.get_mut(&number).expect("the caller passes the number of a known stream");
        if let Some(uploader) = &mut entry.uploader
            && std::mem::take(&mut entry.is_doubted)
        {
            *uploader = Uploader::Unknown;
        }
        match entry.need(terms) {
            _ if entry.is_queued || entry.uploader.is_none() => return,
            Some(Need::Delta(_)) => self.for_delta.push_back(number),
            Some(Need::Manifest) => self.for_manifest.push_back(number),
            None => return entry.behind_since = None,
        }
        entry.is_queued = true;
        entry.behind_since.get_or_insert(terms.now);
    }

    pub(super) fn check_invariants(&self) {
        let Streams {
            all,
            for_delta,
            for_manifest,
        } = self;
        for (number, entry) in all {
            let places = for_delta
                .iter()
                .chain(for_manifest)
                .filter(|it| *it == number)
                .count();
            assert!(
                !entry.is_queued || places > 0,
                "a stream that is due is in a queue"
            );
            assert!(
                !entry.is_queued || entry.uploader.is_some(),
                "no job has a stream that waits"
            );
        }
    }
}
