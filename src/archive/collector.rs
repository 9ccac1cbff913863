//! Garbage collection: deletes the objects that no restore point within the history (the retention
//! period) needs.
//!
//! A stream's *base* is its newest manifest that is older than the history. Every later manifest,
//! even one not yet written, descends from a manifest of the base's generation. A segment of an
//! earlier generation is therefore garbage unless a manifest of the base's generation lists it.
//!
//! No uploader writes manifests for a stream that is no longer in the deployment. The collector
//! therefore closes that stream's last manifest. An open manifest would forever pin its window: the
//! range of bundles that may hold its deltas.
//!
//! The last point before a [loss](crate::losses) is kept beyond the history, along with the
//! checkpoints of that time. After a setback (a rollback of the stream's files), all points of the
//! stream are kept.
//!
//! Invariants:
//!
//! - An object is old only if both the server's clock and the bucket's clock agree.
//! - Nothing is deleted during a fork (two copies of one store writing to the archive), or from a
//!   stream whose base is unreadable.
//! - A collection may be interrupted at any step, and may run concurrently with another.

use crate::bucket::Error;
use crate::claims::{Claim, forked_stores};
use crate::deployment::{Deployment, StreamObjects, tolerate};
use crate::format::names::{
    BUNDLES, BundleName, CLAIMS, CheckpointName, ManifestKind, ManifestName, checkpoints_of,
};
use crate::format::points::Place;
use crate::host::Settings;
use crate::losses::{self, ArchivedLoss};
use crate::reader::Reader;
use crate::survey::Survey;
use crate::upload::write_end;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use trunkline_log::tap::TappedStream;

#[derive(Debug, Default)]
pub struct Collection {
    pub deleted: u64,
    /// Error messages about missing or damaged objects.
    pub faults: BTreeSet<String>,
    /// Number, account and name of each archived stream that is gone from the deployment without a
    /// recorded deletion.
    pub absent: Vec<(u64, String, String)>,
    /// Account and name of each stream with an undismissed loss.
    pub with_losses: Vec<(String, String)>,
}

struct Collector<'a> {
    deployment: &'a Deployment,
    own: Claim,
    /// The start of the history.
    horizon: u64,
    /// The end of each kept manifest's window, keyed by writer and first bundle.
    windows: BTreeMap<(u64, u64), u64>,
    /// The times of the points that are kept because of a loss.
    kept_times: BTreeSet<u64>,
    report: Collection,
}

/// Runs a collection. `own` is a recent claim of this server, and `streams` are the deployment's
/// current streams.
pub(crate) fn collect(
    deployment: &Deployment,
    own: Claim,
    streams: &BTreeSet<u64>,
    settings: &Settings,
) -> Result<Collection, Error> {
    let claims = deployment.dated(CLAIMS, Claim::parse)?;
    let is_forked = !forked_stores(&claims.iter().map(|it| it.0).collect()).is_empty();
    // Collect nothing during a fork, or if this server's claim is gone.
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
        kept_times: BTreeSet::new(),
        report: Collection::default(),
    };
    let survey = Survey::read(deployment, u64::MAX, &mut BTreeSet::new())?;
    for (stream, objects) in deployment.all_stream_objects()? {
        let manifests = &objects.manifests;
        collector.check_newest(&objects, streams.contains(&stream))?;
        let pinned = collector.manifests_before_losses(&objects)?;
        let mut kept_from = 0;
        if !collector.has_open_setback(stream, &objects, &survey)?
            && let Some(pinned) = &pinned
        {
            let result = collector.collect_stream(stream, &objects, pinned);
            kept_from = tolerate(result, &mut collector.report.faults)?.unwrap_or(0);
        }
        let kept = manifests[kept_from..].iter().map(|it| &it.0);
        for name in kept.chain(pinned.iter().flatten()) {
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
    /// Returns the manifests that a stream's losses pin, or `None` if an unreadable object makes
    /// that unknown.
    fn manifests_before_losses(
        &mut self,
        objects: &StreamObjects,
    ) -> Result<Option<BTreeSet<ManifestName>>, Error> {
        let manifests = objects.manifests.iter().map(|it| it.0);
        let manifests: Vec<_> = manifests.filter(|it| self.counts(it)).collect();
        let newest = manifests.iter().rfind(|it| it.kind != ManifestKind::End);
        let Some(newest) = newest.filter(|_| manifests.len() > 1) else {
            return Ok(Some(BTreeSet::new()));
        };
        // The deltas need not be read: a loss appears in a manifest within six hours, which is
        // shorter than any history.
        let mut reader = Reader::selective(self.deployment, Box::new(Cursor::new(Vec::new())));
        let point = tolerate(self.deployment.manifest(newest), &mut reader.faults)?;
        let mut found: Vec<ArchivedLoss> = Vec::new();
        if let Some(mut point) = point {
            point.place = Some(Place {
                manifest: *newest,
                deltas: 0,
            });
            found = losses::find(&mut reader, &manifests, &point)?;
            if !found.is_empty() {
                let names = (point.inventory.account, point.inventory.stream);
                self.report.with_losses.push(names);
            }
        }
        self.kept_times.extend(found.iter().map(|it| it.before));
        let is_known = reader.faults.is_empty();
        self.report.faults.append(&mut reader.faults);
        let mut pinned: BTreeSet<_> = found.into_iter().flat_map(|it| it.manifests).collect();
        // Pin the newest manifest too, even for a deleted stream, because the search for a loss
        // starts there.
        pinned.extend((!pinned.is_empty()).then_some(*newest));
        Ok(is_known.then_some(pinned))
    }

    fn has_open_setback(
        &mut self,
        stream: u64,
        objects: &StreamObjects,
        survey: &Survey,
    ) -> Result<bool, Error> {
        let manifests = objects.manifests.iter().map(|it| it.0);
        let manifests: Vec<_> = manifests.filter(|it| self.counts(it)).collect();
        let mut reader = Reader::selective(self.deployment, Box::new(Cursor::new(Vec::new())));
        let open = losses::of_setbacks(&mut reader, &manifests, &survey.setbacks(stream))?;
        self.kept_times.extend(open.iter().map(|it| it.before));
        if let Some(record) = survey.expected.get(&stream).filter(|_| !open.is_empty()) {
            let names = (record.account.clone(), record.name.clone());
            self.report.with_losses.push(names);
        }
        Ok(!open.is_empty())
    }

    /// Checks a stream's newest manifest, and reports any segments that it lists but the bucket
    /// lacks. If the stream is gone without an end marker, also reports it as absent, and closes
    /// the manifest once that is older than the history.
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
        // Memory streams have no archived messages, and vanish whenever a standalone server
        // restarts.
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
        self.kept_times.insert(last.time);
        let own = last.inventory;
        self.report
            .absent
            .push((name.stream, own.account, own.stream));
        Ok(())
    }

    /// Deletes a store's old checkpoints. The last checkpoint before the history is kept, along
    /// with its base. The exception is another store that has written no later checkpoint.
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
        let mut pinned = BTreeSet::new();
        for time in &self.kept_times {
            let last = all.iter().filter(counts).rfind(|it| it.0.time <= *time);
            pinned.extend(last.into_iter().flat_map(|it| [it.0.number, it.0.base]));
        }
        for (name, _) in old {
            if name.number < kept_from && !pinned.contains(&name.number) {
                self.delete(&name.path())?;
            }
        }
        Ok(())
    }

    /// Collects one stream. Returns the index from which all manifests are kept. Earlier ones are
    /// kept only if `pinned`.
    fn collect_stream(
        &mut self,
        stream: u64,
        objects: &StreamObjects,
        pinned: &BTreeSet<ManifestName>,
    ) -> Result<usize, Error> {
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
        let stored = &objects.segments;
        let mut needed = BTreeSet::new();
        for (index, (name, _)) in manifests.iter().enumerate() {
            let is_base = index >= kept_from && name.generation == base.generation;
            if is_base && name.kind != ManifestKind::End || pinned.contains(name) {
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
            if !pinned.contains(name) {
                self.delete(&name.path())?;
            }
        }
        for name in stored
            .iter()
            .filter(|it| it.generation < base.generation && !needed.contains(it))
        {
            self.delete(&name.path(stream))?;
        }
        if has_ended && pinned.is_empty() {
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

/// Records that a stream which is no longer in the deployment was deleted at `time`.
pub fn forget(deployment: &Deployment, stream: u64, time: u64) -> Result<(), Error> {
    write_end(
        &TappedStream::deleted(stream, Vec::new()),
        deployment,
        (time, 0),
    )
}
