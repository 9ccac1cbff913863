//! Finds a stream's restore point at a given time, and reads its messages. Needs only the bucket
//! and the key, and never writes to the bucket.
//!
//! Invariants:
//!
//! - Every object that could not be used is named in `Reader::problems`.
//! - Losing a delta or manifest loses only its own changes. The resulting point is marked as
//!   broken.

mod deltas;

use crate::bucket::Error;
use crate::deployment::{Deployment, tolerate_object_error};
use crate::format::checkpoints::Upload;
use crate::format::names::{BundleName, ManifestKind, ManifestName};
use crate::format::points::{Point, PointPosition};
use deltas::DeltaFetcher;
use std::collections::BTreeSet;
use trunkline_base::codec::Decode;
use trunkline_log::{Change, NewMessage, Sequence};

pub use deltas::Spool;

pub type MessageVisitor<'a> = dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), Error> + 'a;

#[derive(Debug)]
pub struct Reader<'a> {
    pub deployment: &'a Deployment,
    /// Error messages about missing or damaged objects.
    pub problems: BTreeSet<String>,
    deltas: DeltaFetcher<'a>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for reading most of the deployment's streams. It lists all bundles up
    /// front, and fetches them whole.
    pub fn new(deployment: &'a Deployment, spool: Box<dyn Spool>) -> Result<Reader<'a>, Error> {
        let mut reader = Reader::selective(deployment, spool);
        reader.deltas.is_selective = false;
        reader.list_bundles()?;
        Ok(reader)
    }

    /// Creates a reader for reading only a few streams. It lists and fetches only what they need.
    pub fn selective(deployment: &'a Deployment, spool: Box<dyn Spool>) -> Reader<'a> {
        let mut deltas = DeltaFetcher::new(deployment, spool);
        deltas.is_selective = true;
        Reader {
            deployment,
            problems: BTreeSet::new(),
            deltas,
        }
    }

    pub(crate) fn list_bundles(&mut self) -> Result<BTreeSet<BundleName>, Error> {
        self.deltas.list_all()
    }

    /// Records which bundles hold a manifest's deltas, according to a checkpoint.
    pub(crate) fn add_known_bundles(&mut self, upload: &Upload) {
        self.deltas.add_known_bundles(upload);
    }

    /// Returns the bundles up to time `at` that may hold a manifest's deltas. Missing ones are
    /// added to `problems`.
    pub(crate) fn candidate_bundles(
        &mut self,
        name: &ManifestName,
        at: u64,
    ) -> Result<Vec<BundleName>, Error> {
        self.deltas.candidate_bundles(name, at, &mut self.problems)
    }

    /// Returns the last reachable point up to time `at`. `manifests` are one stream's manifests,
    /// oldest first. Returns `None` if the stream had no point or was deleted at that time.
    pub fn point(&mut self, manifests: &[ManifestName], at: u64) -> Result<Option<Point>, Error> {
        let mut unreadable = Vec::new();
        for name in manifests.iter().rev().filter(|name| name.time <= at) {
            if name.kind == ManifestKind::End {
                if self.read_object(&name.path())?.is_some() {
                    break;
                }
            } else if let Some(mut point) = self.read_point(name, at, at)? {
                // A delta holds complete messages and states, so it is useful even without its
                // manifest. Apply the deltas of the later, unreadable manifests too.
                for later_manifest in unreadable.iter().rev() {
                    point.broken_after.get_or_insert(point.time);
                    self.apply_deltas(&mut point, later_manifest, at, at, &mut |_| {})?;
                }
                return Ok(Some(point));
            } else {
                unreadable.push(*name);
            }
        }
        Ok(None)
    }

    /// Like `point`, but falls back to the first point after `at`.
    pub fn point_or_first(
        &mut self,
        manifests: &[ManifestName],
        at: u64,
    ) -> Result<Option<Point>, Error> {
        if let Some(point) = self.point(manifests, at)? {
            return Ok(Some(point));
        }
        let first = manifests
            .iter()
            .find(|name| name.time > at && name.kind != ManifestKind::End);
        first.map_or(Ok(None), |name| self.read_point(name, name.time, name.time))
    }

    /// Like [`Reader::point`], but excludes messages that were erased later.
    pub fn point_to_restore(
        &mut self,
        manifests: &[ManifestName],
        at: u64,
    ) -> Result<Option<Point>, Error> {
        let Some(mut point) = self.point(manifests, at)? else {
            return Ok(None);
        };
        if at == u64::MAX {
            point.inventory.alive -= &point.inventory.erased;
            return Ok(Some(point));
        }

        // Collect the erasures after `at`. A stream that was temporarily excluded starts over after
        // its end marker, so each run of manifests up to an end marker has its own erasures.
        let mut erased = point.inventory.erased.clone();
        let start = manifests.iter().rposition(|name| name.time <= at);
        let later = &manifests[start.unwrap_or(manifests.len())..];
        for run in later.split_inclusive(|name| name.kind == ManifestKind::End) {
            let (points, end_markers) =
                run.split_at(run.partition_point(|name| name.kind != ManifestKind::End));
            let last = self.point(points, u64::MAX)?.unwrap_or_default();
            erased |= last.inventory.erased;
            for name in end_markers {
                let content = self.read_object(&name.path())?.unwrap_or_default();
                let mut rest = &content[..];
                erased.extend(std::iter::from_fn(|| rest.take_varint()));
            }
        }

        point.inventory.alive -= &erased;
        point.inventory.erased = erased;
        Ok(Some(point))
    }

    /// Calls `visit` with the point's messages in order. Returns the number of unreadable messages.
    pub fn messages(
        &mut self,
        stream: u64,
        point: &Point,
        visit: &mut MessageVisitor<'_>,
    ) -> Result<u64, Error> {
        let inventory = &point.inventory;
        let paths: Vec<String> = point
            .needed_segments()
            .map(|segment| segment.path(stream))
            .collect();
        let mut alive = inventory.alive.iter();
        // Counts down with each message that is visited.
        let mut lost = inventory.alive.len();
        let mut next_live = alive.next();

        let mut visit_messages = |mut rest: &[u8]| {
            while let Some(Change::Append(sequence, message)) = Change::read(&mut rest) {
                if next_live.is_some_and(|live| live < sequence) {
                    alive.advance_to(sequence);
                    next_live = alive.next();
                }
                if next_live == Some(sequence) {
                    visit(sequence, &message)?;
                    next_live = alive.next();
                    lost -= 1;
                }
            }
            Ok(())
        };

        self.deployment.get_each(&paths, &mut |_, content| {
            visit_messages(&tolerate_object_error(content, &mut self.problems)?.unwrap_or_default())
        })?;
        visit_messages(&point.tail)?;
        Ok(lost)
    }

    /// Like [`Reader::messages`], but includes messages from earlier points that were removed after
    /// time `since`. `point` must come from [`Reader::point_to_restore`] for `at`.
    pub fn messages_since(
        &mut self,
        manifests: &[ManifestName],
        since: u64,
        at: u64,
        point: &mut Point,
        visit: &mut MessageVisitor<'_>,
    ) -> Result<u64, Error> {
        let manifest = point.manifest();
        let earlier = &manifests[..manifests.partition_point(|name| *name <= manifest)];
        let is_first = |name: &ManifestName| name.time <= since || name.kind == ManifestKind::End;
        let first = earlier.iter().rposition(is_first).unwrap_or(0);

        let mut lost = 0;
        // Each message is taken from the first manifest that has it, which keeps them in order.
        let mut next_sequence = 0;
        for name in earlier[first..]
            .iter()
            .filter(|name| name.kind != ManifestKind::End)
        {
            let Some(mut earlier_point) = self.read_point(name, at, since)? else {
                continue;
            };

            let mut shared = point.inventory.alive.clone();
            shared.remove_range(earlier_point.next_sequence..);
            let is_same_history = earlier_point.next_sequence <= point.next_sequence
                && shared.is_subset(&earlier_point.inventory.alive);
            if is_same_history {
                earlier_point.inventory.alive -= &point.inventory.erased;
                earlier_point.inventory.alive.remove_range(..next_sequence);
                lost += self.messages(manifest.stream, &earlier_point, visit)?;
                next_sequence = next_sequence.max(earlier_point.next_sequence);
                point.inventory.alive -= shared;
            }
        }
        Ok(lost + self.messages(manifest.stream, point, visit)?)
    }

    /// Calls `visit` with the manifest's own point, and then with each delta's point up to time
    /// `at`.
    pub fn for_each_point(
        &mut self,
        name: &ManifestName,
        at: u64,
        visit: &mut dyn FnMut(&Point),
    ) -> Result<(), Error> {
        let Some(mut point) = self.read_manifest(name)? else {
            return Ok(());
        };
        visit(&point);
        self.apply_deltas(&mut point, name, at, at, visit)
    }

    /// Reads an object. Returns `None` if it is unreadable, and adds that to `problems`.
    fn read_object(&mut self, path: &str) -> Result<Option<Vec<u8>>, Error> {
        tolerate_object_error(self.deployment.get(path), &mut self.problems)
    }

    /// Like [`Reader::read_object`], for a manifest without its deltas.
    pub(crate) fn read_manifest(&mut self, name: &ManifestName) -> Result<Option<Point>, Error> {
        tolerate_object_error(self.deployment.manifest(name), &mut self.problems)
    }

    /// Reads a manifest and applies its deltas up to time `at`, ignoring removals after
    /// `removals_until`.
    fn read_point(
        &mut self,
        name: &ManifestName,
        at: u64,
        removals_until: u64,
    ) -> Result<Option<Point>, Error> {
        let Some(mut point) = self.read_manifest(name)? else {
            return Ok(None);
        };
        point.position = Some(PointPosition {
            manifest: *name,
            deltas: 0,
        });
        self.apply_deltas(&mut point, name, at, removals_until, &mut |_| {})?;
        Ok(Some(point))
    }

    fn apply_deltas(
        &mut self,
        point: &mut Point,
        name: &ManifestName,
        at: u64,
        removals_until: u64,
        visit: &mut dyn FnMut(&Point),
    ) -> Result<(), Error> {
        let mut expected_index = 0;
        for delta in self.deltas.deltas_of(name, at, &mut self.problems)? {
            let changes = self.deltas.read_changes(&delta)?;
            let previous_time = point.time;
            let applied = point.apply_with(delta.time, &changes, delta.time <= removals_until);
            if delta.index != expected_index || applied.is_none() {
                point.broken_after.get_or_insert(previous_time);
            }
            if applied.is_none() {
                self.problems
                    .insert(self.deployment.damaged_error(&name.path()).into());
                break;
            }

            expected_index = delta.index + 1;
            point.position = Some(PointPosition {
                manifest: *name,
                deltas: expected_index,
            });
            visit(point);
        }
        Ok(())
    }
}
