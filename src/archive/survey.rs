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
use crate::deployment::{Deployment, StreamObjects, tolerate};
use crate::format::checkpoints::{Checkpoint, Record, Setback, Upload};
use crate::format::names::{CheckpointName, ManifestKind, ManifestName, SegmentName};
use crate::format::points::{Place, Point};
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
pub struct Survey {
    /// The time of interest. `u64::MAX` means the end of the archive.
    pub at: u64,
    /// For each store, its last checkpoint up to `at`, and the next one.
    stores: Vec<(Option<Checkpoint>, Option<Checkpoint>)>,
    /// The streams that should exist.
    pub expected: BTreeMap<u64, Record>,
}

/// The state of one stream according to the bucket and the checkpoints.
#[derive(Clone, Debug)]
pub struct StreamFinding {
    pub number: u64,
    pub account: String,
    pub name: String,
    /// Oldest first.
    pub manifests: Vec<ManifestName>,
    /// For a stream that has ended, the last point before its end.
    pub reached: Option<ReachablePoint>,
    pub standing: ArchiveStatus,
    /// Messages that no user removed, but that only earlier points have.
    pub losses: Vec<ArchivedLoss>,
}

/// A stream's last reachable point.
#[derive(Clone, Debug)]
pub struct ReachablePoint {
    pub place: Place,
    pub time: u64,
    pub messages: u64,
    pub last: u64,
    pub segments: Vec<SegmentName>,
    /// Changes after this time are lost. 0 if messages of any age may be lost.
    pub broken_after: Option<u64>,
}

/// A stream's archive status. Unless stated otherwise, the value is the time up to which the
/// archive is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveStatus {
    Whole(u64),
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
    pub fn is_restored(self) -> bool {
        use ArchiveStatus::{Behind, Broken, Gone, Unknown, Whole};
        matches!(
            self,
            Whole(_) | Behind(_) | Broken(_) | Gone(_) | Unknown(_)
        )
    }
}

/// Returns the time up to which all the streams are complete, or `None` if any has a gap or a loss.
pub fn whole_until(findings: &[StreamFinding]) -> Option<u64> {
    if findings.iter().any(|it| !it.losses.is_empty()) {
        return None;
    }
    findings
        .iter()
        .try_fold(u64::MAX, |until, it| match it.standing {
            ArchiveStatus::Whole(own) | ArchiveStatus::New(own) => Some(until.min(own)),
            other => (!other.is_gap()).then_some(until),
        })
}

impl Survey {
    /// Reads the checkpoints around `at`. Unreadable ones are added to `faults`.
    pub fn read(
        deployment: &Deployment,
        at: u64,
        faults: &mut BTreeSet<String>,
    ) -> Result<Survey, Error> {
        let mut stores = Vec::new();
        for store in deployment.stores()? {
            stores.push(around(deployment, store, at, faults)?);
        }
        let mut own = Survey {
            at,
            stores,
            expected: BTreeMap::new(),
        };
        own.expected = own.find_expected();
        Ok(own)
    }

    /// The time of the newest checkpoint up to [`Survey::at`].
    pub fn newest(&self) -> Option<u64> {
        self.last_ones().map(|it| it.name.time).max()
    }

    pub(crate) fn store_count(&self) -> usize {
        self.stores.len()
    }

    /// The time that the streams' archives should reach. `None` without a checkpoint.
    fn target(&self) -> Option<u64> {
        let newest = self.newest()?;
        Some(if self.at == u64::MAX { newest } else { self.at })
    }

    fn last_ones(&self) -> impl Iterator<Item = &Checkpoint> {
        self.stores.iter().filter_map(|it| it.0.as_ref())
    }

    fn all(&self) -> impl Iterator<Item = &Checkpoint> {
        self.stores.iter().flat_map(|it| it.0.iter().chain(&it.1))
    }

    fn uploads(&self, stream: u64) -> impl Iterator<Item = &Upload> {
        self.all()
            .filter_map(move |it| it.records.get(&stream)?.upload.as_ref())
    }

    pub(crate) fn setbacks(&self, stream: u64) -> BTreeSet<Setback> {
        let all = self.uploads(stream).flat_map(|it| &it.setbacks);
        all.copied().collect()
    }

    /// The nanoseconds that a change may take to reach the bucket.
    fn slack(&self) -> u64 {
        let interval = self.all().map(|it| it.interval).max().unwrap_or(0);
        interval
            .saturating_mul(SLACK_INTERVALS)
            .saturating_add(SECOND)
    }

    /// Returns the deadline for an idle server's next checkpoint after `checkpoint`.
    fn due_after(&self, checkpoint: &Checkpoint) -> u64 {
        let heartbeat = checkpoint
            .interval
            .saturating_mul(HEARTBEAT_INTERVALS.into());
        let wait = heartbeat.saturating_add(self.slack());
        checkpoint.name.time.saturating_add(wait)
    }

    /// Returns the streams in the latest catalog of any running server, plus streams that a server
    /// found in its store and has not yet added to that catalog.
    fn find_expected(&self) -> BTreeMap<u64, Record> {
        let Some(newest) = self.newest() else {
            return BTreeMap::new();
        };
        // A server counts as running if its next checkpoint is not overdue.
        let running = || self.last_ones().filter(|it| self.due_after(it) >= newest);
        let catalog = running().map(|it| it.catalog).max();
        let latest = running().filter(|it| Some(it.catalog) == catalog);
        let later = self.stores.iter().filter_map(|it| it.1.as_ref());
        let later = later.flat_map(|it| &it.records);
        let known: BTreeSet<&u64> = self.last_ones().flat_map(|it| it.records.keys()).collect();
        let created = later.filter(|it| it.1.created <= self.at && !known.contains(it.0));
        let found = running()
            .flat_map(|it| &it.records)
            .filter(|it| it.1.created == 0);
        created
            .chain(found)
            .chain(latest.flat_map(|it| &it.records))
            .map(|(number, record)| (*number, record.clone()))
            .collect()
    }

    /// Returns the expected streams that no recent checkpoint confirms as current, each with the
    /// time up to which it is complete. Trusts the checkpoints, and reads no other object.
    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = (u64, &Record, Option<u64>)> {
        self.expected.iter().filter_map(|(&number, record)| {
            let upload = self.uploads(number).max_by_key(|it| it.whole_until);
            let reached = upload.map(ReachablePoint::of_upload);
            match self.judge(number, reached.as_ref()) {
                _ if record.is_excluded => None,
                ArchiveStatus::Behind(until) => Some((number, record, Some(until))),
                ArchiveStatus::Missing(_) => Some((number, record, None)),
                _ => None,
            }
        })
    }

    /// Examines all streams. With `reads_points`, reads each stream's manifest and deltas.
    /// Otherwise trusts the checkpoint, provided that the objects exist.
    pub fn all_streams(
        &self,
        reader: &mut Reader<'_>,
        reads_points: bool,
    ) -> Result<Vec<StreamFinding>, Error> {
        let mut objects = reader.deployment.all_stream_objects()?;
        for number in self.expected.keys() {
            objects.entry(*number).or_default();
        }
        if reads_points {
            let mut paths = Vec::new();
            for own in objects.values() {
                for (name, _) in own.manifests.iter().rev().filter(|it| it.0.time <= self.at) {
                    paths.push(name.path());
                    if name.kind != ManifestKind::End {
                        break;
                    }
                }
            }
            reader.deployment.prefetch(&paths)?;
        }
        let mut all = Vec::new();
        for (number, objects) in &objects {
            all.extend(self.stream(reader, *number, objects, reads_points)?);
        }
        self.settle(reader, all)
    }

    /// Examines the streams whose account and name satisfy `is_wanted`.
    pub fn named_streams(
        &self,
        reader: &mut Reader<'_>,
        is_wanted: &dyn Fn(&str, &str) -> bool,
    ) -> Result<Vec<StreamFinding>, Error> {
        let expected = self.expected.iter();
        let mut numbers: Vec<u64> = expected
            .filter(|it| is_wanted(&it.1.account, &it.1.name))
            .map(|it| *it.0)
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
            let has_ended = |it: &ManifestName| it.kind == ManifestKind::End;
            if !has_expected || !manifests.last().is_some_and(has_ended) {
                newest.extend(manifests.into_iter().rfind(|it| !has_ended(it)));
            }
        }
        let fetch = |name: &ManifestName| deployment.manifest(name);
        deployment.fetch_each(&newest, &fetch, &mut |place, point| {
            let own = tolerate(point, &mut reader.faults)?.map(|it| it.inventory);
            let is_it = own.is_some_and(|it| is_wanted(&it.account, &it.stream));
            numbers.extend(is_it.then_some(newest[place].stream));
            Ok(())
        })?;
        let mut all = Vec::new();
        for number in numbers {
            all.extend(self.stream(reader, number, &deployment.objects_of(number)?, true)?);
        }
        self.settle(reader, all)
    }

    fn settle(
        &self,
        reader: &mut Reader<'_>,
        mut all: Vec<StreamFinding>,
    ) -> Result<Vec<StreamFinding>, Error> {
        supersede(&mut all);
        let times = all.iter().filter_map(|it| Some(it.reached.as_ref()?.time));
        let latest = times.max().unwrap_or(0);
        // Running servers write restore points while the bucket is being listed, so reread the
        // checkpoints before declaring them missing.
        if self.lacks_checkpoint_for(latest)
            && Survey::read(reader.deployment, self.at, &mut BTreeSet::new())?
                .lacks_checkpoint_for(latest)
        {
            for one in &mut all {
                if let ArchiveStatus::Whole(time) | ArchiveStatus::Behind(time) = one.standing {
                    one.standing = ArchiveStatus::Unknown(time);
                }
            }
        }
        Ok(all)
    }

    /// Returns whether a restore point at `time` is much newer than all checkpoints. If so,
    /// checkpoints were lost, or a release without checkpoints continued the archive.
    fn lacks_checkpoint_for(&self, time: u64) -> bool {
        let due = self.last_ones().map(|it| self.due_after(it)).max();
        due.is_some_and(|due| time > due)
    }

    /// Returns the time up to which the stream is known to have matched `point`.
    pub fn confirmed_until(&self, point: &Point) -> u64 {
        let place = point.place.expect("a point returned by a reader has a position");
        let uploads = self.uploads(place.manifest.stream);
        let own = uploads.filter(|it| it.place() == place);
        own.map(|it| it.whole_until).fold(point.time, u64::max)
    }

    /// Examines one stream. Returns `None` if it did not exist yet.
    fn stream(
        &self,
        reader: &mut Reader<'_>,
        number: u64,
        objects: &StreamObjects,
        reads_points: bool,
    ) -> Result<Option<StreamFinding>, Error> {
        self.uploads(number).for_each(|it| reader.learn(it));
        let manifests = self.manifests(reader.deployment, number, objects);
        let record = self.expected.get(&number);
        let (account, name) = record
            .map(|it| (it.account.clone(), it.name.clone()))
            .unwrap_or_default();
        let mut own = StreamFinding {
            number,
            account,
            name,
            manifests,
            reached: None,
            standing: ArchiveStatus::Excluded,
            losses: Vec::new(),
        };
        let past = own.manifests.iter().rposition(|it| it.time <= self.at);
        let past = &own.manifests[..past.map_or(0, |it| it + 1)];
        let ends = past
            .iter()
            .rev()
            .take_while(|it| it.kind == ManifestKind::End);
        let (points, ends) = past.split_at(past.len() - ends.count());
        let deployment = reader.deployment;
        if let Some(end) = ends.last()
            && (!reads_points
                || tolerate(deployment.get(&end.path()), &mut reader.faults)?.is_some())
        {
            // A missing object of a deleted stream is not an error, so discard the problems that
            // the following reads add.
            let faults = std::mem::take(&mut reader.faults);
            let last = &points[points.len().saturating_sub(1)..];
            let at = last
                .first()
                .filter(|_| reads_points)
                .map_or(ends[0].time, |it| it.time);
            if let Some(point) = reader.point(last, at)? {
                own.reached = Some(ReachablePoint::of_point(&point));
                own.losses = losses::find(reader, points, &point)?;
                own.account = point.inventory.account;
                own.name = point.inventory.stream;
            }
            reader.faults = faults;
            // If the stream is still expected well after its end marker, it was only temporarily
            // excluded, and should have new points.
            let is_back = end.time.saturating_add(self.slack()) < self.newest().unwrap_or(0);
            own.standing = match record {
                Some(record) if record.is_excluded => ArchiveStatus::Excluded,
                Some(_) if is_back => ArchiveStatus::Missing(end.time),
                _ => ArchiveStatus::Deleted(ends[0].time),
            };
            return Ok(Some(own));
        }
        if !reads_points && record.is_some() {
            own.reached = self.recorded(reader, points, objects)?;
        }
        if own.reached.is_none()
            && let Some(point) = reader.point(points, self.at)?
        {
            own.reached = Some(ReachablePoint::of_point(&point));
            own.losses = losses::find(reader, points, &point)?;
            own.account = point.inventory.account;
            own.name = point.inventory.stream;
        }
        if let Some(reached) = &mut own.reached {
            let mut setbacks = self.setbacks(number);
            setbacks.retain(|it| it.before < reached.time);
            own.losses
                .extend(losses::of_setbacks(reader, points, &setbacks)?);
            for lost in reached
                .segments
                .iter()
                .filter(|it| !objects.segments.contains(it))
            {
                reader
                    .faults
                    .insert(reader.deployment.missing(&lost.path(number)).into());
                reached.broken_after = Some(0);
            }
        }
        if own.reached.is_none() && record.is_none() {
            if own.manifests.is_empty() && self.target().is_none() && objects.manifests.is_empty() {
                reader.faults.insert(format!(
                    "streams/{number:016x} has no manifest: its first upload has not finished, or \
                     its manifests are lost"
                ));
            }
            return Ok(None);
        }
        own.standing = match (
            self.judge(number, own.reached.as_ref()),
            own.manifests.last(),
        ) {
            // A stream leaves the catalog before its end marker is written.
            (ArchiveStatus::Gone(_), Some(end)) if end.kind == ManifestKind::End => {
                ArchiveStatus::Deleted(end.time)
            }
            (standing, _) => standing,
        };
        Ok(Some(own))
    }

    /// Returns a stream's manifests, ignoring discarded writers, plus missing manifests that a
    /// checkpoint names.
    fn manifests(
        &self,
        deployment: &Deployment,
        number: u64,
        objects: &StreamObjects,
    ) -> Vec<ManifestName> {
        let counts = |it: &ManifestName| !deployment.discarded.contains(&it.writer);
        let mut all: BTreeSet<_> = objects
            .manifests
            .iter()
            .map(|it| it.0)
            .filter(counts)
            .collect();
        let last = all.iter().rfind(|it| it.time <= self.at).copied();
        let named = self.uploads(number).map(|it| it.manifest).filter(counts);
        // Do this only for expected streams, because the collector has deleted all objects of a
        // stream that ended long ago.
        let named = named.filter(|_| self.expected.contains_key(&number));
        all.extend(
            named.filter(|it| it.time <= self.at && last.is_none_or(|last| follows(it, &last))),
        );
        all.into_iter().collect()
    }

    /// Returns the point that a checkpoint records for the last of `manifests`, if its objects
    /// exist.
    fn recorded(
        &self,
        reader: &mut Reader<'_>,
        manifests: &[ManifestName],
        objects: &StreamObjects,
    ) -> Result<Option<ReachablePoint>, Error> {
        let is_there = |name: &&ManifestName| objects.manifests.iter().any(|it| it.0 == **name);
        let Some(name) = manifests.last().filter(is_there) else {
            return Ok(None);
        };
        let uploads = self.uploads(name.stream);
        let upload = uploads.filter(|it| it.manifest == *name && it.time <= self.at);
        // The points of a stream with losses must be read, to count the lost messages.
        let upload = upload.max_by_key(|it| it.place());
        let Some(upload) = upload.filter(|it| it.losses == Some(0)) else {
            return Ok(None);
        };
        let there = reader.window(name, self.at)?;
        let there = there.iter().filter(|it| upload.bundles.contains(it.number));
        let is_whole = upload.segments.is_some() && there.count() as u64 == upload.bundles.len();
        Ok(is_whole.then(|| ReachablePoint::of_upload(upload)))
    }

    fn judge(&self, number: u64, reached: Option<&ReachablePoint>) -> ArchiveStatus {
        let record = self.expected.get(&number);
        let (Some(target), slack) = (self.target(), self.slack()) else {
            return match reached {
                Some(ReachablePoint {
                    broken_after: Some(time),
                    ..
                }) => ArchiveStatus::Broken(*time),
                _ => ArchiveStatus::Unknown(reached.map_or(0, |it| it.time)),
            };
        };
        let mut past = self.uploads(number).filter(|it| it.time <= self.at);
        let Some(reached) = reached else {
            let created = record.map_or(0, |it| it.created);
            return match record {
                Some(record) if record.is_excluded => ArchiveStatus::Excluded,
                _ if past.next().is_none() && created.saturating_add(slack) >= target => {
                    ArchiveStatus::New(created.min(target))
                }
                _ => ArchiveStatus::Missing(created),
            };
        };
        let own = reached.place;
        let is_lost = |it: &Upload| {
            if it.manifest == own.manifest {
                it.place() > own
            } else {
                follows(&it.manifest, &own.manifest)
            }
        };
        if reached.broken_after.is_some() || record.is_some() && past.any(is_lost) {
            return ArchiveStatus::Broken(reached.broken_after.unwrap_or(reached.time));
        }
        let confirmed = self.uploads(number).filter(|it| it.place() == own);
        let until = confirmed
            .map(|it| it.whole_until)
            .fold(reached.time, u64::max)
            .min(self.at);
        let is_recent = until.saturating_add(slack) >= target;
        let is_known = || self.last_ones().any(|it| it.records.contains_key(&number));
        match record {
            Some(record) if record.is_excluded => ArchiveStatus::Excluded,
            Some(_) if is_recent || self.is_idle(number, own, target) => {
                ArchiveStatus::Whole(until)
            }
            Some(_) => ArchiveStatus::Behind(until),
            // No checkpoint has been written since the stream was created.
            None if reached.time.saturating_add(slack) >= self.newest().unwrap_or(0)
                && !is_known() =>
            {
                ArchiveStatus::Whole(until)
            }
            None if reached.last == 0 => ArchiveStatus::Superseded,
            None => ArchiveStatus::Gone(until),
        }
    }

    /// Returns whether a server confirmed the point in its last checkpoint, and its next checkpoint
    /// is not yet due.
    fn is_idle(&self, number: u64, place: Place, target: u64) -> bool {
        self.stores.iter().any(|(last, next)| {
            let Some(last) = last else {
                return false;
            };
            let upload = last.records.get(&number).and_then(|it| it.upload.as_ref());
            let failed = next.as_ref().and_then(|it| it.failed_since);
            upload.is_some_and(|it| it.place() == place && it.whole_until >= last.name.time)
                && self.due_after(last) >= target
                && failed.is_none_or(|since| since >= target)
        })
    }
}

impl ReachablePoint {
    fn of_point(point: &Point) -> ReachablePoint {
        ReachablePoint {
            place: point.place.expect("a point returned by a reader has a position"),
            time: point.time,
            messages: point.inventory.alive.len(),
            last: point.next - 1,
            segments: point.needed_segments().collect(),
            broken_after: point.broken_after,
        }
    }

    fn of_upload(upload: &Upload) -> ReachablePoint {
        ReachablePoint {
            place: upload.place(),
            time: upload.time,
            messages: upload.messages,
            last: upload.last,
            segments: upload.segments.as_deref().unwrap_or_default().to_vec(),
            broken_after: None,
        }
    }
}

/// Returns whether `manifest` succeeds `other`. After a loss, generations restart from the newest
/// surviving manifest, so an older manifest of another writer may have a higher generation.
fn follows(one: &ManifestName, other: &ManifestName) -> bool {
    one > other && (one.writer == other.writer || one.time > other.time)
}

/// Resolves duplicate stream names within an account: an expected stream supersedes one that is
/// gone, and a later one supersedes an earlier one. Unless a user deleted the superseded stream,
/// its messages count as a loss.
fn supersede(all: &mut [StreamFinding]) {
    let rank = |it: &StreamFinding| {
        let is_gone = matches!(it.standing, ArchiveStatus::Gone(_));
        (!is_gone, it.reached.as_ref().map(|it| it.time), it.number)
    };
    let mut best = BTreeMap::new();
    for one in all.iter().filter(|it| it.standing.is_restored()) {
        let own = best
            .entry((one.account.clone(), one.name.clone()))
            .or_default();
        *own = rank(one).max(*own);
    }
    for one in all.iter_mut().filter(|it| it.standing.is_restored()) {
        if best[&(one.account.clone(), one.name.clone())] != rank(one) {
            one.standing = ArchiveStatus::Superseded;
            let is_deleted = (one.manifests.last()).is_some_and(|it| it.kind == ManifestKind::End);
            let reached = one.reached.as_ref();
            if let Some(reached) = reached.filter(|it| it.messages > 0 && !is_deleted) {
                one.losses.push(ArchivedLoss {
                    id: one.number,
                    before: reached.time,
                    messages: reached.messages,
                    manifests: vec![reached.place.manifest],
                });
            }
        }
    }
}

/// Returns a store's last checkpoint up to time `at`, and the next one.
pub(crate) fn around(
    deployment: &Deployment,
    store: u64,
    at: u64,
    faults: &mut BTreeSet<String>,
) -> Result<(Option<Checkpoint>, Option<Checkpoint>), Error> {
    if at == u64::MAX {
        let newest = deployment.checkpoints(store, 1)?;
        if let Some(found) = first_readable(deployment, newest.iter().rev().take(1), faults)? {
            return Ok((Some(found), None));
        }
    }
    let all = deployment.checkpoints(store, usize::MAX)?;
    let split = all
        .iter()
        .rposition(|it| it.time <= at)
        .map_or(0, |it| it + 1);
    Ok((
        first_readable(deployment, all[..split].iter().rev(), faults)?,
        first_readable(deployment, all[split..].iter(), faults)?,
    ))
}

fn first_readable<'a>(
    deployment: &Deployment,
    names: impl Iterator<Item = &'a CheckpointName>,
    faults: &mut BTreeSet<String>,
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
        if let Err(Error::Missing(object) | Error::Damaged(object) | Error::Refused(object, _)) =
            &result
            && !object.ends_with(&name.path())
        {
            lost_base = Some(name.base);
        }
        if let Some(found) = tolerate(result, faults)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}
