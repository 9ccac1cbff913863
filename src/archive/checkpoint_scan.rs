//! Compares the bucket with its checkpoints, to determine which streams should exist at a given
//! time and up to when each is completely archived. A checkpoint is one server's record of what the
//! bucket should contain. Every status report about the archive comes from here.
//!
//! Invariants:
//!
//! - A stream counts as complete beyond the time of its restore point only if a checkpoint confirms
//!   that it still matched that exact point. Losing a checkpoint can therefore only make the time
//!   earlier.
//! - Points and catalogs are chosen by their logical order. Clocks are used only to measure gaps.

use crate::bucket::Error;
use crate::deployment::{Deployment, StreamObjects, tolerate_object_error};
use crate::format::checkpoints::{Checkpoint, Setback, StreamRecord, Upload};
use crate::format::names::{CheckpointName, ManifestKind, ManifestName, SegmentName};
use crate::format::points::{Point, PointPosition};
use crate::losses::{self, ArchivedLoss};
use crate::reader::Reader;
use std::collections::{BTreeMap, BTreeSet};

/// Number of intervals between the checkpoints of an idle server.
pub(crate) const HEARTBEAT_INTERVALS: u32 = 6;
/// A change may take this many intervals, plus one second, to reach the bucket.
const SLACK_INTERVALS: u64 = 3;
const SECOND: u64 = 1_000_000_000;
/// Maximum number of a store's checkpoints to try, not counting those with an unreadable base.
const ATTEMPTS_MAX: usize = 16;

/// The checkpoints just before and after a point in time.
#[derive(Debug)]
pub struct CheckpointScan {
    /// The time of interest. `u64::MAX` means the end of the archive.
    pub at: u64,
    stores: Vec<StoreCheckpoints>,
    /// The streams that should exist.
    pub expected: BTreeMap<u64, StreamRecord>,
}

/// One store's readable checkpoints on either side of a point in time.
#[derive(Debug)]
pub(crate) struct StoreCheckpoints {
    /// The last checkpoint up to that time.
    pub(crate) last: Option<Checkpoint>,
    next: Option<Checkpoint>,
}

/// The state of one stream according to the bucket and the checkpoints.
#[derive(Clone, Debug)]
pub struct StreamReport {
    pub number: u64,
    pub account: String,
    pub name: String,
    /// Oldest first.
    pub manifests: Vec<ManifestName>,
    /// For a stream that has ended, the last point before its end.
    pub last_point: Option<ReachablePoint>,
    pub status: ArchiveStatus,
    /// Messages that no user removed, but that only earlier points have.
    pub losses: Vec<ArchivedLoss>,
}

/// A stream's last reachable point.
#[derive(Clone, Debug)]
pub struct ReachablePoint {
    pub position: PointPosition,
    pub time: u64,
    pub messages: u64,
    pub last_sequence: u64,
    pub segments: Vec<SegmentName>,
    /// Changes after this time are lost. 0 if messages of any age may be lost.
    pub broken_after: Option<u64>,
}

/// A stream's archive status. Unless stated otherwise, the value is the time up to which the
/// archive is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveStatus {
    Complete(u64),
    /// The stream has no point yet. It was created at this time, just before the target time.
    New(u64),
    /// No server has confirmed the stream since this time.
    Behind(u64),
    /// Objects are missing. 0 if the archive is not complete at any time.
    Broken(u64),
    /// The stream should have existed since this time, but has no point.
    Missing(u64),
    /// The stream is no longer in the deployment, but no deletion is recorded.
    Gone(u64),
    /// There is no checkpoint, or the last one is much older than the points.
    Unknown(u64),
    /// The stream was deleted at this time.
    Deleted(u64),
    Excluded,
    /// The stream is gone and never had an archived message, or a later stream has taken its name.
    Superseded,
}

impl ArchiveStatus {
    pub fn is_gap(self) -> bool {
        use ArchiveStatus::{Behind, Broken, Gone, Missing, Unknown};
        matches!(
            self,
            Behind(_) | Broken(_) | Missing(_) | Gone(_) | Unknown(_)
        )
    }

    /// Whether a restore brings the stream back.
    pub fn is_restorable(self) -> bool {
        use ArchiveStatus::{Behind, Broken, Complete, Gone, Unknown};
        matches!(
            self,
            Complete(_) | Behind(_) | Broken(_) | Gone(_) | Unknown(_)
        )
    }
}

/// Returns the time up to which all the streams are complete, or `None` if any has a gap or a loss.
pub fn complete_until(reports: &[StreamReport]) -> Option<u64> {
    if reports.iter().any(|report| !report.losses.is_empty()) {
        return None;
    }
    reports
        .iter()
        .try_fold(u64::MAX, |until, report| match report.status {
            ArchiveStatus::Complete(time) | ArchiveStatus::New(time) => Some(until.min(time)),
            other => (!other.is_gap()).then_some(until),
        })
}

impl CheckpointScan {
    /// Reads the checkpoints around `at`. Unreadable ones are added to `problems`.
    pub fn read(
        deployment: &Deployment,
        at: u64,
        problems: &mut BTreeSet<String>,
    ) -> Result<CheckpointScan, Error> {
        let mut stores = Vec::new();
        for store in deployment.stores()? {
            stores.push(checkpoints_around(deployment, store, at, problems)?);
        }
        let mut scan = CheckpointScan {
            at,
            stores,
            expected: BTreeMap::new(),
        };
        scan.expected = scan.find_expected();
        Ok(scan)
    }

    /// The time of the newest checkpoint up to [`CheckpointScan::at`].
    pub fn newest(&self) -> Option<u64> {
        self.last_checkpoints()
            .map(|checkpoint| checkpoint.name.time)
            .max()
    }

    pub(crate) fn store_count(&self) -> usize {
        self.stores.len()
    }

    /// The time that the streams' archives should reach. `None` without a checkpoint.
    fn target_time(&self) -> Option<u64> {
        let newest = self.newest()?;
        Some(if self.at == u64::MAX { newest } else { self.at })
    }

    fn last_checkpoints(&self) -> impl Iterator<Item = &Checkpoint> {
        self.stores.iter().filter_map(|store| store.last.as_ref())
    }

    fn all_checkpoints(&self) -> impl Iterator<Item = &Checkpoint> {
        self.stores
            .iter()
            .flat_map(|store| store.last.iter().chain(&store.next))
    }

    fn uploads(&self, stream: u64) -> impl Iterator<Item = &Upload> {
        self.all_checkpoints()
            .filter_map(move |checkpoint| checkpoint.records.get(&stream)?.upload.as_ref())
    }

    pub(crate) fn setbacks(&self, stream: u64) -> BTreeSet<Setback> {
        let setbacks = self.uploads(stream).flat_map(|upload| &upload.setbacks);
        setbacks.copied().collect()
    }

    /// The nanoseconds that a change may take to reach the bucket.
    fn slack(&self) -> u64 {
        let interval = self
            .all_checkpoints()
            .map(|checkpoint| checkpoint.interval)
            .max()
            .unwrap_or(0);
        interval
            .saturating_mul(SLACK_INTERVALS)
            .saturating_add(SECOND)
    }

    /// Returns the deadline for an idle server's next checkpoint after `checkpoint`.
    fn next_checkpoint_due(&self, checkpoint: &Checkpoint) -> u64 {
        let heartbeat = checkpoint
            .interval
            .saturating_mul(HEARTBEAT_INTERVALS.into());
        let wait = heartbeat.saturating_add(self.slack());
        checkpoint.name.time.saturating_add(wait)
    }

    /// Returns the streams in the latest catalog of any running server, plus streams that a server
    /// found in its store and has not yet added to that catalog.
    fn find_expected(&self) -> BTreeMap<u64, StreamRecord> {
        let Some(newest) = self.newest() else {
            return BTreeMap::new();
        };
        // A server counts as running if its next checkpoint is not overdue.
        let running = || {
            self.last_checkpoints()
                .filter(|checkpoint| self.next_checkpoint_due(checkpoint) >= newest)
        };
        let catalog_revision = running()
            .map(|checkpoint| checkpoint.catalog_revision)
            .max();
        let latest =
            running().filter(|checkpoint| Some(checkpoint.catalog_revision) == catalog_revision);

        // A stream that was created before `at` may appear only in a store's next checkpoint.
        let later = self
            .stores
            .iter()
            .filter_map(|store| store.next.as_ref())
            .flat_map(|checkpoint| &checkpoint.records);
        let known: BTreeSet<&u64> = self
            .last_checkpoints()
            .flat_map(|checkpoint| checkpoint.records.keys())
            .collect();
        let created =
            later.filter(|(number, record)| record.created <= self.at && !known.contains(number));

        let uncatalogued = running()
            .flat_map(|checkpoint| &checkpoint.records)
            .filter(|(_, record)| record.created == 0);
        created
            .chain(uncatalogued)
            .chain(latest.flat_map(|checkpoint| &checkpoint.records))
            .map(|(number, record)| (*number, record.clone()))
            .collect()
    }

    /// Returns the expected streams that no recent checkpoint confirms as current, each with the
    /// time up to which it is complete. Trusts the checkpoints, and reads no other object.
    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = (u64, &StreamRecord, Option<u64>)> {
        self.expected.iter().filter_map(|(&number, record)| {
            if record.is_excluded {
                return None;
            }
            let upload = self
                .uploads(number)
                .max_by_key(|upload| upload.current_until);
            let last_point = upload.map(ReachablePoint::from_upload);
            match self.classify(number, last_point.as_ref()) {
                ArchiveStatus::Behind(until) => Some((number, record, Some(until))),
                ArchiveStatus::Missing(_) => Some((number, record, None)),
                _ => None,
            }
        })
    }

    /// Examines all streams. With `read_points`, reads each stream's manifest and deltas.
    /// Otherwise trusts the checkpoint, provided that the objects exist.
    pub fn all_streams(
        &self,
        reader: &mut Reader<'_>,
        read_points: bool,
    ) -> Result<Vec<StreamReport>, Error> {
        let mut objects = reader.deployment.all_stream_objects()?;
        for number in self.expected.keys() {
            objects.entry(*number).or_default();
        }

        // Prefetch each stream's last manifest up to `at`, and the end markers that follow it.
        if read_points {
            let mut paths = Vec::new();
            for stream_objects in objects.values() {
                let newest_first = stream_objects.manifests.iter().rev();
                for (name, _) in newest_first.filter(|(name, _)| name.time <= self.at) {
                    paths.push(name.path());
                    if name.kind != ManifestKind::End {
                        break;
                    }
                }
            }
            reader.deployment.prefetch(&paths)?;
        }

        let mut reports = Vec::new();
        for (number, objects) in &objects {
            reports.extend(self.examine_stream(reader, *number, objects, read_points)?);
        }
        self.finalize(reader, reports)
    }

    /// Examines the streams whose account and name satisfy `is_selected`.
    pub fn named_streams(
        &self,
        reader: &mut Reader<'_>,
        is_selected: &dyn Fn(&str, &str) -> bool,
    ) -> Result<Vec<StreamReport>, Error> {
        let expected = self.expected.iter();
        let mut numbers: Vec<u64> = expected
            .filter(|(_, record)| is_selected(&record.account, &record.name))
            .map(|(number, _)| *number)
            .collect();

        let deployment = reader.deployment;
        // A vanished stream of the same name may have messages that its successor lacks.
        let has_expected = !numbers.is_empty();
        let mut newest = Vec::new();
        for number in deployment.streams()? {
            if self.expected.contains_key(&number) {
                continue;
            }
            let manifests = deployment.manifests(number)?;
            let has_ended = |name: &ManifestName| name.kind == ManifestKind::End;
            if !has_expected || !manifests.last().is_some_and(has_ended) {
                newest.extend(manifests.into_iter().rfind(|name| !has_ended(name)));
            }
        }
        let fetch = |name: &ManifestName| deployment.manifest(name);

        deployment.fetch_each(&newest, &fetch, &mut |index, point| {
            if let Some(point) = tolerate_object_error(point, &mut reader.problems)?
                && is_selected(&point.inventory.account, &point.inventory.stream)
            {
                numbers.push(newest[index].stream);
            }
            Ok(())
        })?;

        let mut reports = Vec::new();
        for number in numbers {
            let objects = deployment.objects_of(number)?;
            reports.extend(self.examine_stream(reader, number, &objects, true)?);
        }
        self.finalize(reader, reports)
    }

    fn finalize(
        &self,
        reader: &mut Reader<'_>,
        mut reports: Vec<StreamReport>,
    ) -> Result<Vec<StreamReport>, Error> {
        supersede(&mut reports);
        let times = reports
            .iter()
            .filter_map(|report| Some(report.last_point.as_ref()?.time));
        let latest = times.max().unwrap_or(0);
        // Running servers write restore points while the bucket is being listed, so reread the
        // checkpoints before declaring them missing.
        if self.lacks_checkpoint_for(latest)
            && CheckpointScan::read(reader.deployment, self.at, &mut BTreeSet::new())?
                .lacks_checkpoint_for(latest)
        {
            for report in &mut reports {
                if let ArchiveStatus::Complete(time) | ArchiveStatus::Behind(time) = report.status {
                    report.status = ArchiveStatus::Unknown(time);
                }
            }
        }
        Ok(reports)
    }

    /// Returns whether a restore point at `time` is much newer than all checkpoints. If so,
    /// checkpoints were lost, or a release without checkpoints continued the archive.
    fn lacks_checkpoint_for(&self, time: u64) -> bool {
        let due = self
            .last_checkpoints()
            .map(|checkpoint| self.next_checkpoint_due(checkpoint))
            .max();
        due.is_some_and(|due| time > due)
    }

    /// Returns the time up to which the stream is known to have matched `point`.
    pub fn confirmed_until(&self, point: &Point) -> u64 {
        let position = point
            .position
            .expect("a point returned by a reader has a position");
        let uploads = self.uploads(position.manifest.stream);
        let matching = uploads.filter(|upload| upload.position() == position);
        matching
            .map(|upload| upload.current_until)
            .fold(point.time, u64::max)
    }

    /// Examines one stream. Returns `None` if it did not exist yet.
    fn examine_stream(
        &self,
        reader: &mut Reader<'_>,
        number: u64,
        objects: &StreamObjects,
        read_points: bool,
    ) -> Result<Option<StreamReport>, Error> {
        for upload in self.uploads(number) {
            reader.add_known_bundles(upload);
        }
        let manifests = self.manifests(reader.deployment, number, objects);
        let record = self.expected.get(&number);

        let mut report = StreamReport {
            number,
            account: record
                .map(|record| record.account.clone())
                .unwrap_or_default(),
            name: record.map(|record| record.name.clone()).unwrap_or_default(),
            manifests: manifests.clone(),
            last_point: None,
            status: ArchiveStatus::Excluded,
            losses: Vec::new(),
        };

        let past = manifests.iter().rposition(|name| name.time <= self.at);
        let past = &manifests[..past.map_or(0, |index| index + 1)];
        let end_markers = past
            .iter()
            .rev()
            .take_while(|name| name.kind == ManifestKind::End);
        let (points, end_markers) = past.split_at(past.len() - end_markers.count());
        let deployment = reader.deployment;
        if let Some(end) = end_markers.last()
            && (!read_points
                || tolerate_object_error(deployment.get(&end.path()), &mut reader.problems)?
                    .is_some())
        {
            // A missing object of a deleted stream is not an error, so discard the problems that
            // the following reads add.
            let problems = std::mem::take(&mut reader.problems);
            let last = &points[points.len().saturating_sub(1)..];
            let at = match last {
                [name] if read_points => name.time,
                _ => end_markers[0].time,
            };
            if let Some(point) = reader.point(last, at)? {
                report.set_last_point(reader, points, point)?;
            }
            reader.problems = problems;

            // If the stream is still expected well after its end marker, it was only temporarily
            // excluded, and should have new points.
            let has_returned = end.time.saturating_add(self.slack()) < self.newest().unwrap_or(0);
            report.status = match record {
                Some(record) if record.is_excluded => ArchiveStatus::Excluded,
                Some(_) if has_returned => ArchiveStatus::Missing(end.time),
                _ => ArchiveStatus::Deleted(end_markers[0].time),
            };
            return Ok(Some(report));
        }

        if !read_points && record.is_some() {
            report.last_point = self.recorded_point(reader, points, objects)?;
        }
        if report.last_point.is_none()
            && let Some(point) = reader.point(points, self.at)?
        {
            report.set_last_point(reader, points, point)?;
        }
        if let Some(last_point) = &mut report.last_point {
            let mut setbacks = self.setbacks(number);
            setbacks.retain(|setback| setback.last_point_time < last_point.time);
            report
                .losses
                .extend(losses::find_in_setbacks(reader, points, &setbacks)?);

            for segment in &last_point.segments {
                if !objects.segments.contains(segment) {
                    let missing = deployment.missing_error(&segment.path(number));
                    reader.problems.insert(missing.into());
                    last_point.broken_after = Some(0);
                }
            }
        }

        if report.last_point.is_none() && record.is_none() {
            if report.manifests.is_empty()
                && self.target_time().is_none()
                && objects.manifests.is_empty()
            {
                reader.problems.insert(format!(
                    "streams/{number:016x} has no manifest: its first upload has not finished, or \
                     its manifests are lost"
                ));
            }
            return Ok(None);
        }

        let status = self.classify(number, report.last_point.as_ref());
        report.status = match (status, report.manifests.last()) {
            // A stream leaves the catalog before its end marker is written.
            (ArchiveStatus::Gone(_), Some(end)) if end.kind == ManifestKind::End => {
                ArchiveStatus::Deleted(end.time)
            }
            (status, _) => status,
        };
        Ok(Some(report))
    }

    /// Returns a stream's manifests, ignoring discarded writers, plus missing manifests that a
    /// checkpoint names.
    fn manifests(
        &self,
        deployment: &Deployment,
        number: u64,
        objects: &StreamObjects,
    ) -> Vec<ManifestName> {
        let is_live_writer = |name: &ManifestName| !deployment.discarded.contains(&name.writer);
        let listed = objects.manifests.iter().map(|(name, _)| *name);
        let mut names: BTreeSet<_> = listed.filter(is_live_writer).collect();

        // Add the missing ones only for expected streams, because the collector has deleted all
        // objects of a stream that ended long ago.
        if self.expected.contains_key(&number) {
            let last = names.iter().rfind(|name| name.time <= self.at).copied();
            let named = self.uploads(number).map(|upload| upload.manifest);
            names.extend(named.filter(|name| {
                is_live_writer(name)
                    && name.time <= self.at
                    && last.is_none_or(|last| follows(name, &last))
            }));
        }
        names.into_iter().collect()
    }

    /// Returns the point that a checkpoint records for the last of `manifests`, if its objects
    /// exist.
    fn recorded_point(
        &self,
        reader: &mut Reader<'_>,
        manifests: &[ManifestName],
        objects: &StreamObjects,
    ) -> Result<Option<ReachablePoint>, Error> {
        let Some(name) = manifests.last().filter(|name| objects.has_manifest(name)) else {
            return Ok(None);
        };
        let uploads = self.uploads(name.stream);
        let upload = uploads.filter(|upload| upload.manifest == *name && upload.time <= self.at);
        // The points of a stream with losses must be read, to count the lost messages.
        let upload = upload.max_by_key(|upload| upload.position());
        let Some(upload) = upload.filter(|upload| upload.losses == Some(0)) else {
            return Ok(None);
        };

        let existing = reader.candidate_bundles(name, self.at)?;
        let existing = existing
            .iter()
            .filter(|bundle| upload.bundles.contains(bundle.number));
        let is_complete =
            upload.segments.is_some() && existing.count() as u64 == upload.bundles.len();
        Ok(is_complete.then(|| ReachablePoint::from_upload(upload)))
    }

    fn classify(&self, number: u64, last_point: Option<&ReachablePoint>) -> ArchiveStatus {
        let record = self.expected.get(&number);
        let Some(target) = self.target_time() else {
            return match last_point.and_then(|point| point.broken_after) {
                Some(time) => ArchiveStatus::Broken(time),
                None => ArchiveStatus::Unknown(last_point.map_or(0, |point| point.time)),
            };
        };

        let slack = self.slack();
        let mut past = self.uploads(number).filter(|upload| upload.time <= self.at);
        let Some(last_point) = last_point else {
            let created = record.map_or(0, |record| record.created);
            return if record.is_some_and(|record| record.is_excluded) {
                ArchiveStatus::Excluded
            } else if past.next().is_none() && created.saturating_add(slack) >= target {
                ArchiveStatus::New(created.min(target))
            } else {
                ArchiveStatus::Missing(created)
            };
        };

        let point_position = last_point.position;
        let is_lost = |upload: &Upload| {
            if upload.manifest == point_position.manifest {
                upload.position() > point_position
            } else {
                follows(&upload.manifest, &point_position.manifest)
            }
        };
        if last_point.broken_after.is_some() || record.is_some() && past.any(is_lost) {
            return ArchiveStatus::Broken(last_point.broken_after.unwrap_or(last_point.time));
        }

        let confirmed = self
            .uploads(number)
            .filter(|upload| upload.position() == point_position);
        let until = confirmed
            .map(|upload| upload.current_until)
            .fold(last_point.time, u64::max)
            .min(self.at);
        let is_recent = until.saturating_add(slack) >= target;
        let is_known = || {
            self.last_checkpoints()
                .any(|checkpoint| checkpoint.records.contains_key(&number))
        };

        match record {
            Some(record) if record.is_excluded => ArchiveStatus::Excluded,
            Some(_) if is_recent || self.is_idle(number, point_position, target) => {
                ArchiveStatus::Complete(until)
            }
            Some(_) => ArchiveStatus::Behind(until),
            // No checkpoint has been written since the stream was created.
            None if last_point.time.saturating_add(slack) >= self.newest().unwrap_or(0)
                && !is_known() =>
            {
                ArchiveStatus::Complete(until)
            }
            None if last_point.last_sequence == 0 => ArchiveStatus::Superseded,
            None => ArchiveStatus::Gone(until),
        }
    }

    /// Returns whether a server confirmed the point in its last checkpoint, and its next checkpoint
    /// is not yet due.
    fn is_idle(&self, number: u64, position: PointPosition, target: u64) -> bool {
        self.stores.iter().any(|StoreCheckpoints { last, next }| {
            let Some(last) = last else {
                return false;
            };
            let upload = last
                .records
                .get(&number)
                .and_then(|record| record.upload.as_ref());
            let failed = next.as_ref().and_then(|next| next.failed_since);
            upload.is_some_and(|upload| {
                upload.position() == position && upload.current_until >= last.name.time
            }) && self.next_checkpoint_due(last) >= target
                && failed.is_none_or(|since| since >= target)
        })
    }
}

impl StreamReport {
    /// Takes the last point, the losses and the names from `point`, which was read from
    /// `manifests`.
    fn set_last_point(
        &mut self,
        reader: &mut Reader<'_>,
        manifests: &[ManifestName],
        point: Point,
    ) -> Result<(), Error> {
        self.last_point = Some(ReachablePoint::from_point(&point));
        self.losses = losses::find(reader, manifests, &point)?;
        self.account = point.inventory.account;
        self.name = point.inventory.stream;
        Ok(())
    }
}

impl ReachablePoint {
    fn from_point(point: &Point) -> ReachablePoint {
        ReachablePoint {
            position: point
                .position
                .expect("a point returned by a reader has a position"),
            time: point.time,
            messages: point.inventory.alive.len(),
            last_sequence: point.next_sequence - 1,
            segments: point.needed_segments().collect(),
            broken_after: point.broken_after,
        }
    }

    fn from_upload(upload: &Upload) -> ReachablePoint {
        ReachablePoint {
            position: upload.position(),
            time: upload.time,
            messages: upload.messages,
            last_sequence: upload.last_sequence,
            segments: upload.segments.as_deref().unwrap_or_default().to_vec(),
            broken_after: None,
        }
    }
}

/// Returns whether `manifest` succeeds `other`. After a loss, generations restart from the newest
/// surviving manifest, so an older manifest of another writer may have a higher generation.
fn follows(manifest: &ManifestName, other: &ManifestName) -> bool {
    manifest > other && (manifest.writer == other.writer || manifest.time > other.time)
}

/// Resolves duplicate stream names within an account: an expected stream supersedes one that is
/// gone, and a later one supersedes an earlier one. Unless a user deleted the superseded stream,
/// its messages count as a loss.
fn supersede(reports: &mut [StreamReport]) {
    let rank = |report: &StreamReport| {
        let is_gone = matches!(report.status, ArchiveStatus::Gone(_));
        let point_time = report.last_point.as_ref().map(|point| point.time);
        (!is_gone, point_time, report.number)
    };

    let mut best = BTreeMap::new();
    for report in reports
        .iter()
        .filter(|report| report.status.is_restorable())
    {
        let best_rank = best
            .entry((report.account.clone(), report.name.clone()))
            .or_default();
        *best_rank = rank(report).max(*best_rank);
    }

    for report in reports
        .iter_mut()
        .filter(|report| report.status.is_restorable())
    {
        if best[&(report.account.clone(), report.name.clone())] != rank(report) {
            report.status = ArchiveStatus::Superseded;
            let is_deleted =
                (report.manifests.last()).is_some_and(|name| name.kind == ManifestKind::End);
            if !is_deleted
                && let Some(last_point) = &report.last_point
                && last_point.messages > 0
            {
                report.losses.push(ArchivedLoss {
                    id: report.number,
                    point_time: last_point.time,
                    messages: last_point.messages,
                    manifests: vec![last_point.position.manifest],
                });
            }
        }
    }
}

/// Returns a store's last checkpoint up to time `at`, and the next one.
pub(crate) fn checkpoints_around(
    deployment: &Deployment,
    store: u64,
    at: u64,
    problems: &mut BTreeSet<String>,
) -> Result<StoreCheckpoints, Error> {
    if at == u64::MAX {
        let newest = deployment.checkpoints(store, 1)?;
        let last = first_readable(deployment, newest.iter().rev().take(1), problems)?;
        if last.is_some() {
            return Ok(StoreCheckpoints { last, next: None });
        }
    }

    let names = deployment.checkpoints(store, usize::MAX)?;
    let split = names
        .iter()
        .rposition(|name| name.time <= at)
        .map_or(0, |index| index + 1);
    Ok(StoreCheckpoints {
        last: first_readable(deployment, names[..split].iter().rev(), problems)?,
        next: first_readable(deployment, names[split..].iter(), problems)?,
    })
}

fn first_readable<'a>(
    deployment: &Deployment,
    names: impl Iterator<Item = &'a CheckpointName>,
    problems: &mut BTreeSet<String>,
) -> Result<Option<Checkpoint>, Error> {
    let mut attempts = 0;
    let mut lost_base = None;
    for name in names {
        if lost_base == Some(name.base) || attempts == ATTEMPTS_MAX {
            continue;
        }
        attempts += 1;
        let result = deployment.checkpoint(name);
        // If the error names another object, the checkpoint's base is unreadable. Skip the other
        // checkpoints on that base.
        if let Err(Error::Missing(object) | Error::Damaged(object) | Error::Rejected(object, _)) =
            &result
            && !object.ends_with(&name.path())
        {
            lost_base = Some(name.base);
        }
        if let Some(found) = tolerate_object_error(result, problems)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}
