//! Deletes the objects that no point within the history needs.
//!
//! The *base* of a stream is its newest manifest that is older than the history. Each later
//! manifest, written or not, descends from one of the base's generation. So a segment of an earlier
//! generation is garbage unless one of those lists it.
//!
//! A stream that the deployment does not have gets no manifest from an uploader. The collector
//! closes its last one, which would keep the bundles of its window for ever.
//!
//! Invariants
//! - An object is old only if the clocks of the server and of the bucket both say so.
//! - Nothing is deleted during a fork, or from a stream whose base cannot be read.
//! - A collection may end at any step, and may run beside another one.

use crate::bucket::Error;
use crate::claims::{Claim, forked_stores};
use crate::deployment::{Deployment, StreamObjects, tolerate};
use crate::format::names::{
    BUNDLES, BundleName, CLAIMS, CheckpointName, ManifestKind, ManifestName, checkpoints_of,
};
use crate::host::Settings;
use crate::reader::Reader;
use crate::upload::write_end;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use trunkline_log::tap::TappedStream;

#[derive(Debug, Default)]
pub struct Collection {
    pub deleted: u64,
    /// Sentences about objects that are missing or damaged.
    pub faults: BTreeSet<String>,
    /// The archived streams that are not deleted, and that the deployment does not have: number,
    /// account and name.
    pub absent: Vec<(u64, String, String)>,
}

struct Collector<'a> {
    deployment: &'a Deployment,
    own: Claim,
    /// The history begins at this time.
    horizon: u64,
    /// The ends of the windows of kept manifests, by their writers and first bundles.
    windows: BTreeMap<(u64, u64), u64>,
    report: Collection,
}

/// `own` is a recent claim of this server, and `streams` are those that the deployment has now.
pub(crate) fn collect(
    deployment: &Deployment,
    own: Claim,
    streams: &BTreeSet<u64>,
    settings: &Settings,
) -> Result<Collection, Error> {
    let claims = deployment.dated(CLAIMS, Claim::parse)?;
    let is_forked = !forked_stores(&claims.iter().map(|it| it.0).collect()).is_empty();
    let Some((_, uploaded)) = claims.iter().find(|it| it.0 == own).filter(|_| !is_forked) else {
        return Ok(Collection::default());
    };
    let horizon = own
        .time
        .min(*uploaded)
        .saturating_sub(settings.history_nanos());
    let mut collector = Collector {
        deployment,
        own,
        horizon,
        windows: BTreeMap::new(),
        report: Collection::default(),
    };
    for (stream, objects) in deployment.all_stream_objects()? {
        let manifests = &objects.manifests;
        collector.check_newest(&objects, streams.contains(&stream))?;
        let result = collector.collect_stream(stream, &objects);
        let kept_from = tolerate(result, &mut collector.report.faults)?.unwrap_or(0);
        for (name, _) in &manifests[kept_from..] {
            collector
                .windows
                .insert((name.writer, name.window().start), name.window().end);
        }
    }
    for (name, uploaded) in deployment.dated(BUNDLES, BundleName::parse)? {
        let mut windows = collector
            .windows
            .range((name.writer, 0)..=(name.writer, name.number));
        let is_needed = windows
            .next_back()
            .is_some_and(|(_, end)| name.number < *end);
        if !is_needed && name.time.max(uploaded) < horizon {
            collector.delete(&name.path())?;
        }
    }
    for store in deployment.stores()? {
        collector.collect_checkpoints(store)?;
    }
    for of_store in claims.chunk_by(|one, other| one.0.store == other.0.store) {
        let older = of_store[..of_store.len() - 1].iter();
        for (claim, _) in older.take_while(|(_, uploaded)| *uploaded < horizon) {
            collector.delete(&claim.path())?;
        }
    }
    Ok(collector.report)
}

impl Collector<'_> {
    /// Reports what the newest manifest lacks, and whether its stream is gone without an end.
    fn check_newest(&mut self, objects: &StreamObjects, exists: bool) -> Result<(), Error> {
        let mut all = objects.manifests.iter();
        let newest = all.rfind(|it| self.counts(&it.0));
        let Some((name, uploaded)) = newest.filter(|it| it.0.kind != ManifestKind::End) else {
            return Ok(());
        };
        let Some(point) = tolerate(self.deployment.manifest(name), &mut self.report.faults)? else {
            return Ok(());
        };
        let listed = point.inventory.segments.iter();
        for lost in listed.filter(|it| !objects.segments.contains(&it.name)) {
            let fault = self.deployment.missing(&lost.name.path(name.stream));
            self.report.faults.insert(fault.into());
        }
        if exists || name.time > self.own.time {
            return Ok(());
        }
        let mut reader = Reader::selective(self.deployment, Box::new(Cursor::new(Vec::new())));
        let Some(last) = reader.point(&[*name], u64::MAX)? else {
            return Ok(());
        };
        // Memory streams have no messages here, and each restart of a single server takes them.
        if last.next == 1 && reader.faults.is_empty() {
            let ended = TappedStream::deleted(name.stream, Vec::new());
            return write_end(&ended, self.deployment, (self.own.time, self.own.writer));
        }
        if name.kind != ManifestKind::Closed
            && name.time.max(*uploaded) < self.horizon
            && reader.faults.is_empty()
        {
            let closed = ManifestName {
                generation: name.generation + 1,
                time: last.time,
                writer: self.own.writer,
                kind: ManifestKind::Closed,
                ..*name
            };
            self.deployment.put(&closed.path(), &last.to_manifest())?;
        }
        self.report.faults.append(&mut reader.faults);
        let own = last.inventory;
        self.report
            .absent
            .push((name.stream, own.account, own.stream));
        Ok(())
    }

    /// Keeps the last checkpoint before the history, and its base, unless no later one has come.
    fn collect_checkpoints(&mut self, store: u64) -> Result<(), Error> {
        let parse = |it: &str| CheckpointName::parse(store, it);
        let all = self.deployment.dated(&checkpoints_of(store), parse)?;
        let is_old = |it: &&(CheckpointName, u64)| it.0.time.max(it.1) < self.horizon;
        let old = &all[..all.iter().take_while(is_old).count()];
        let counts =
            |it: &&(CheckpointName, u64)| !self.deployment.discarded.contains(&it.0.writer);
        let kept_from = match old.iter().rfind(counts) {
            Some((last, _)) if old.len() < all.len() || store == self.own.store => last.base,
            _ => u64::MAX,
        };
        for (name, _) in old.iter().filter(|it| it.0.number < kept_from) {
            self.delete(&name.path())?;
        }
        Ok(())
    }

    /// Returns the place of the first manifest that stays.
    fn collect_stream(&mut self, stream: u64, objects: &StreamObjects) -> Result<usize, Error> {
        let manifests = &objects.manifests;
        let is_old =
            |(name, uploaded): &(ManifestName, u64)| name.time.max(*uploaded) < self.horizon;
        let Some((base, _)) = manifests
            .iter()
            .rfind(|it| self.counts(&it.0) && is_old(it))
        else {
            return Ok(0);
        };
        let mut kept_from = manifests.partition_point(|it| it.0.generation < base.generation);
        let has_ended =
            base.kind == ManifestKind::End && manifests.last().is_some_and(|it| it.0 == *base);
        if has_ended {
            kept_from = manifests.len() - 1;
        }
        let (stored, mut needed) = (&objects.segments, BTreeSet::new());
        for (name, _) in &manifests[kept_from..] {
            if name.generation == base.generation && name.kind != ManifestKind::End {
                needed.extend(
                    self.deployment
                        .manifest(name)?
                        .inventory
                        .segments
                        .iter()
                        .map(|it| it.name),
                );
            }
        }
        for (name, _) in &manifests[..kept_from] {
            self.delete(&name.path())?;
        }
        for name in stored
            .iter()
            .filter(|it| it.generation < base.generation && !needed.contains(it))
        {
            self.delete(&name.path(stream))?;
        }
        if has_ended {
            self.delete(&base.path())?;
        }
        Ok(kept_from)
    }

    fn counts(&self, name: &ManifestName) -> bool {
        !self.deployment.discarded.contains(&name.writer)
    }

    fn delete(&mut self, path: &str) -> Result<(), Error> {
        self.report.deleted += 1;
        self.deployment.delete(path)
    }
}

/// Records the deletion of a stream that the deployment does not have, at the time `time`.
pub fn forget(deployment: &Deployment, stream: u64, time: u64) -> Result<(), Error> {
    write_end(
        &TappedStream::deleted(stream, Vec::new()),
        deployment,
        (time, 0),
    )
}
