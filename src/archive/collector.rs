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
//! The single server or the meta leader runs a collection two hours after startup, and then daily.
//! It keeps a stream that has disappeared without a recorded deletion, and logs its folder. It
//! detects missing objects, but only `verify` reads them all.
//!
//! Invariants:
//!
//! - An object is old only if both the server's clock and the bucket's clock agree.
//! - Nothing is deleted during a fork (two copies of one store writing to the archive), or from a
//!   stream whose base is unreadable.
//! - A collection may be interrupted at any step, and may run concurrently with another.

use crate::bucket::Error;
use crate::checkpoint_scan::CheckpointScan;
use crate::claims::{Claim, forked_stores};
use crate::deployment::{Deployment, StreamObjects, tolerate_object_error};
use crate::format::names::{
    BUNDLES, BundleName, CLAIMS, CheckpointName, ManifestKind, ManifestName, checkpoints_folder,
};
use crate::format::points::PointPosition;
use crate::host::Settings;
use crate::losses::{self, ArchivedLoss};
use crate::reader::Reader;
use crate::upload::write_end_marker;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use trunkline_log::tap::TappedStream;

#[derive(Debug, Default)]
pub struct GcReport {
    pub deleted: u64,
    /// Error messages about missing or damaged objects.
    pub problems: BTreeSet<String>,
    /// Number, account and name of each archived stream that is gone from the deployment without a
    /// recorded deletion.
    pub absent: Vec<(u64, String, String)>,
    /// Account and name of each stream with an undismissed loss.
    pub with_losses: Vec<(String, String)>,
}

struct Collector<'a> {
    deployment: &'a Deployment,
    claim: Claim,
    /// The start of the history.
    horizon: u64,
    /// The end of each kept manifest's window, keyed by writer and first bundle.
    windows: BTreeMap<(u64, u64), u64>,
    /// The times of the points that are kept because of a loss.
    kept_times: BTreeSet<u64>,
    report: GcReport,
}

/// Runs a collection. `claim` is a recent claim of this server, and `streams` are the deployment's
/// current streams.
pub(crate) fn collect(
    deployment: &Deployment,
    claim: Claim,
    streams: &BTreeSet<u64>,
    settings: &Settings,
) -> Result<GcReport, Error> {
    let claims = deployment.list_with_times(CLAIMS, Claim::parse)?;
    let is_forked = !forked_stores(&claims.iter().map(|(claim, _)| *claim).collect()).is_empty();
    if is_forked {
        return Ok(GcReport::default());
    }
    // Collect nothing if this server's claim is gone.
    let Some((_, uploaded_at)) = claims.iter().find(|(other, _)| *other == claim) else {
        return Ok(GcReport::default());
    };

    let horizon = claim
        .time
        .min(*uploaded_at)
        .saturating_sub(settings.history_nanos());
    let mut collector = Collector {
        deployment,
        claim,
        horizon,
        windows: BTreeMap::new(),
        kept_times: BTreeSet::new(),
        report: GcReport::default(),
    };

    // Collect each stream, and record the windows of the manifests that remain.
    let scan = CheckpointScan::read(deployment, u64::MAX, &mut BTreeSet::new())?;
    for (stream, objects) in deployment.all_stream_objects()? {
        let manifests = &objects.manifests;
        collector.check_newest(&objects, streams.contains(&stream))?;
        let pinned = collector.manifests_before_losses(&objects)?;
        let mut first_kept = 0;
        if !collector.has_undismissed_setback(stream, &objects, &scan)?
            && let Some(pinned) = &pinned
        {
            let result = collector.collect_stream(stream, &objects, pinned);
            first_kept =
                tolerate_object_error(result, &mut collector.report.problems)?.unwrap_or(0);
        }
        let kept = manifests[first_kept..].iter().map(|(name, _)| name);
        for name in kept.chain(pinned.iter().flatten()) {
            collector
                .windows
                .insert((name.writer, name.window().start), name.window().end);
        }
    }

    // Delete the old bundles that are in no window.
    for (name, uploaded_at) in deployment.list_with_times(BUNDLES, BundleName::parse)? {
        let mut windows = collector
            .windows
            .range((name.writer, 0)..=(name.writer, name.number));
        let is_needed = windows
            .next_back()
            .is_some_and(|(_, end)| name.number < *end);
        if !is_needed && name.time.max(uploaded_at) < horizon {
            collector.delete(&name.path())?;
        }
    }

    for store in deployment.stores()? {
        collector.collect_checkpoints(store)?;
    }

    // Delete old claims, but keep each store's last one.
    for store_claims in claims.chunk_by(|a, b| a.0.store == b.0.store) {
        let older = store_claims[..store_claims.len() - 1].iter();
        for (claim, _) in older.take_while(|(_, uploaded_at)| *uploaded_at < horizon) {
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
        let manifests = self.live_manifests(objects);
        let newest = manifests
            .iter()
            .rfind(|name| name.kind != ManifestKind::End);
        let newest = match newest {
            Some(newest) if manifests.len() > 1 => newest,
            _ => return Ok(Some(BTreeSet::new())),
        };

        // The deltas need not be read: a loss appears in a manifest within six hours, which is
        // shorter than any history.
        let mut reader = Reader::selective(self.deployment, Box::new(Cursor::new(Vec::new())));
        let point = tolerate_object_error(self.deployment.manifest(newest), &mut reader.problems)?;
        let mut found_losses: Vec<ArchivedLoss> = Vec::new();
        if let Some(mut point) = point {
            point.position = Some(PointPosition {
                manifest: *newest,
                deltas: 0,
            });
            found_losses = losses::find(&mut reader, &manifests, &point)?;
            if !found_losses.is_empty() {
                let names = (point.inventory.account, point.inventory.stream);
                self.report.with_losses.push(names);
            }
        }

        self.kept_times
            .extend(found_losses.iter().map(|loss| loss.point_time));
        let is_complete = reader.problems.is_empty();
        self.report.problems.append(&mut reader.problems);
        let mut pinned: BTreeSet<_> = found_losses
            .into_iter()
            .flat_map(|loss| loss.manifests)
            .collect();
        // Pin the newest manifest too, even for a deleted stream, because the search for a loss
        // starts there.
        if !pinned.is_empty() {
            pinned.insert(*newest);
        }
        Ok(is_complete.then_some(pinned))
    }

    fn has_undismissed_setback(
        &mut self,
        stream: u64,
        objects: &StreamObjects,
        scan: &CheckpointScan,
    ) -> Result<bool, Error> {
        let manifests = self.live_manifests(objects);
        let mut reader = Reader::selective(self.deployment, Box::new(Cursor::new(Vec::new())));
        let open_setbacks =
            losses::find_in_setbacks(&mut reader, &manifests, &scan.setbacks(stream))?;
        self.kept_times
            .extend(open_setbacks.iter().map(|loss| loss.point_time));
        if !open_setbacks.is_empty()
            && let Some(record) = scan.expected.get(&stream)
        {
            let names = (record.account.clone(), record.name.clone());
            self.report.with_losses.push(names);
        }
        Ok(!open_setbacks.is_empty())
    }

    /// Checks a stream's newest manifest, and reports any segments that it lists but the bucket
    /// lacks. If the stream is gone without an end marker, also reports it as absent, and closes
    /// the manifest once that is older than the history. A gone stream that never had an archived
    /// message gets an end marker instead.
    fn check_newest(&mut self, objects: &StreamObjects, stream_exists: bool) -> Result<(), Error> {
        let mut manifests = objects.manifests.iter();
        let newest = manifests.rfind(|(name, _)| self.is_not_discarded(name));
        let Some((name, uploaded_at)) = newest.filter(|(name, _)| name.kind != ManifestKind::End)
        else {
            return Ok(());
        };
        let Some(point) =
            tolerate_object_error(self.deployment.manifest(name), &mut self.report.problems)?
        else {
            return Ok(());
        };

        let listed = point.inventory.segments.iter();
        for segment in listed.filter(|segment| !objects.segments.contains(&segment.name)) {
            let problem = self
                .deployment
                .missing_error(&segment.name.path(name.stream));
            self.report.problems.insert(problem.into());
        }

        if stream_exists || name.time > self.claim.time {
            return Ok(());
        }
        let mut reader = Reader::selective(self.deployment, Box::new(Cursor::new(Vec::new())));
        let Some(last) = reader.point(&[*name], u64::MAX)? else {
            return Ok(());
        };
        // Memory streams have no archived messages, and vanish whenever a standalone server
        // restarts.
        if last.next_sequence == 1 && reader.problems.is_empty() {
            let ended = TappedStream::deleted(name.stream, Vec::new());
            return write_end_marker(&ended, self.deployment, self.claim.time, self.claim.writer);
        }

        if name.kind != ManifestKind::Closed
            && name.time.max(*uploaded_at) < self.horizon
            && reader.problems.is_empty()
        {
            let closed = ManifestName {
                generation: name.generation + 1,
                time: last.time,
                writer: self.claim.writer,
                kind: ManifestKind::Closed,
                ..*name
            };
            self.deployment.put(&closed.path(), &last.to_manifest())?;
        }

        self.report.problems.append(&mut reader.problems);
        self.kept_times.insert(last.time);
        let inventory = last.inventory;
        self.report
            .absent
            .push((name.stream, inventory.account, inventory.stream));
        Ok(())
    }

    /// Deletes a store's old checkpoints. The last checkpoint before the history is kept, along
    /// with its base. The exception is another store that has written no later checkpoint.
    fn collect_checkpoints(&mut self, store: u64) -> Result<(), Error> {
        let parse = |name: &str| CheckpointName::parse(store, name);
        let checkpoints = self
            .deployment
            .list_with_times(&checkpoints_folder(store), parse)?;
        let old_count = checkpoints
            .iter()
            .take_while(|(name, uploaded_at)| name.time.max(*uploaded_at) < self.horizon)
            .count();
        let old = &checkpoints[..old_count];
        let is_live_writer =
            |name: &CheckpointName| !self.deployment.discarded.contains(&name.writer);
        let first_kept = match old.iter().rfind(|(name, _)| is_live_writer(name)) {
            Some((last, _)) if old.len() < checkpoints.len() || store == self.claim.store => {
                last.base
            }
            _ => u64::MAX,
        };

        let mut pinned = BTreeSet::new();
        for time in &self.kept_times {
            let last = checkpoints
                .iter()
                .rfind(|(name, _)| is_live_writer(name) && name.time <= *time);
            if let Some((name, _)) = last {
                pinned.extend([name.number, name.base]);
            }
        }

        for (name, _) in old {
            if name.number < first_kept && !pinned.contains(&name.number) {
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
        let Some((base, _)) = manifests.iter().rfind(|(name, uploaded_at)| {
            self.is_not_discarded(name) && name.time.max(*uploaded_at) < self.horizon
        }) else {
            return Ok(0);
        };

        let mut first_kept =
            manifests.partition_point(|(name, _)| name.generation < base.generation);
        let has_ended = base.kind == ManifestKind::End
            && manifests.last().is_some_and(|(last, _)| last == base);
        if has_ended {
            first_kept = manifests.len() - 1;
        }

        // Read all manifests that keep a segment alive before deleting anything.
        let mut needed = BTreeSet::new();
        for (index, (name, _)) in manifests.iter().enumerate() {
            let is_base = index >= first_kept && name.generation == base.generation;
            if is_base && name.kind != ManifestKind::End || pinned.contains(name) {
                let segments = self.deployment.manifest(name)?.inventory.segments;
                needed.extend(segments.iter().map(|segment| segment.name));
            }
        }

        for (name, _) in &manifests[..first_kept] {
            if !pinned.contains(name) {
                self.delete(&name.path())?;
            }
        }
        for name in &objects.segments {
            if name.generation < base.generation && !needed.contains(name) {
                self.delete(&name.path(stream))?;
            }
        }
        if has_ended && pinned.is_empty() {
            self.delete(&base.path())?;
        }
        Ok(first_kept)
    }

    /// The names of a stream's manifests, ignoring discarded writers.
    fn live_manifests(&self, objects: &StreamObjects) -> Vec<ManifestName> {
        let names = objects.manifests.iter().map(|(name, _)| *name);
        names.filter(|name| self.is_not_discarded(name)).collect()
    }

    fn is_not_discarded(&self, name: &ManifestName) -> bool {
        !self.deployment.discarded.contains(&name.writer)
    }

    fn delete(&mut self, path: &str) -> Result<(), Error> {
        self.report.deleted += 1;
        self.deployment.delete(path)
    }
}

/// Records that a stream which is no longer in the deployment was deleted at `time`.
pub fn mark_deleted(deployment: &Deployment, stream: u64, time: u64) -> Result<(), Error> {
    let ended = TappedStream::deleted(stream, Vec::new());
    write_end_marker(&ended, deployment, time, 0)
}
