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
use crate::deployment::{Deployment, tolerate};
use crate::format::checkpoints::Upload;
use crate::format::names::{BundleName, ManifestKind, ManifestName};
use crate::format::points::{Place, Point};
use deltas::Deltas;
use std::collections::BTreeSet;
use trunkline_base::codec::Take;
use trunkline_log::{Change, NewMessage, Sequence};

pub use deltas::Spool;

pub type EachMessage<'a> = dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), Error> + 'a;

#[derive(Debug)]
pub struct Reader<'a> {
    pub deployment: &'a Deployment,
    /// Error messages about missing or damaged objects.
    pub faults: BTreeSet<String>,
    deltas: Deltas<'a>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for reading most of the deployment's streams. It lists all bundles up
    /// front, and fetches them whole.
    pub fn new(deployment: &'a Deployment, spool: Box<dyn Spool>) -> Result<Reader<'a>, Error> {
        let mut own = Reader::selective(deployment, spool);
        own.deltas.is_selective = false;
        own.list_bundles()?;
        Ok(own)
    }

    /// Creates a reader for reading only a few streams. It lists and fetches only what they need.
    pub fn selective(deployment: &'a Deployment, spool: Box<dyn Spool>) -> Reader<'a> {
        let mut deltas = Deltas::new(deployment, spool);
        deltas.is_selective = true;
        Reader {
            deployment,
            faults: BTreeSet::new(),
            deltas,
        }
    }

    pub(crate) fn list_bundles(&mut self) -> Result<BTreeSet<BundleName>, Error> {
        self.deltas.list_all()
    }

    /// Records which bundles hold a manifest's deltas, according to a checkpoint.
    pub(crate) fn learn(&mut self, upload: &Upload) {
        self.deltas.learn(upload);
    }

    /// Returns the bundles up to time `at` that may hold a manifest's deltas. Missing ones are
    /// added to `faults`.
    pub(crate) fn window(
        &mut self,
        name: &ManifestName,
        at: u64,
    ) -> Result<Vec<BundleName>, Error> {
        self.deltas.window(name, at, &mut self.faults)
    }

    /// Returns the last reachable point up to time `at`. `manifests` are one stream's manifests,
    /// oldest first. Returns `None` if the stream had no point or was deleted at that time.
    pub fn point(&mut self, manifests: &[ManifestName], at: u64) -> Result<Option<Point>, Error> {
        let mut unreadable = Vec::new();
        for name in manifests.iter().rev().filter(|it| it.time <= at) {
            if name.kind == ManifestKind::End {
                if tolerate(self.deployment.get(&name.path()), &mut self.faults)?.is_some() {
                    break;
                }
            } else if let Some(mut point) = self.follow(name, at, at)? {
                // A delta holds complete messages and states, so it is useful even without its
                // manifest. Apply the deltas of the later, unreadable manifests too.
                for later in unreadable.iter().rev() {
                    point.broken_after.get_or_insert(point.time);
                    self.apply_deltas(&mut point, later, at, at, &mut |_| {})?;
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
            .find(|it| it.time > at && it.kind != ManifestKind::End);
        first.map_or(Ok(None), |name| self.follow(name, name.time, name.time))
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
        let mut erased = point.inventory.erased.clone();
        // Collect the erasures after `at`. A stream that was temporarily excluded starts over after
        // its end marker, so each run of manifests up to an end marker has its own erasures.
        let own = manifests
            .iter()
            .rposition(|it| it.time <= at)
            .filter(|_| at < u64::MAX);
        for part in manifests[own.unwrap_or(manifests.len())..]
            .split_inclusive(|it| it.kind == ManifestKind::End)
        {
            let (points, end) =
                part.split_at(part.partition_point(|it| it.kind != ManifestKind::End));
            let last = self.point(points, u64::MAX)?.unwrap_or_default();
            erased |= last.inventory.erased;
            for name in end {
                let content = tolerate(self.deployment.get(&name.path()), &mut self.faults)?
                    .unwrap_or_default();
                let mut rest = &content[..];
                erased.extend(std::iter::from_fn(|| rest.number()));
            }
        }
        point.inventory.alive -= &erased;
        point.inventory.erased = erased;
        Ok(Some(point))
    }

    /// Calls `each` with the point's messages in order. Returns the number of unreadable messages.
    pub fn messages(
        &mut self,
        stream: u64,
        point: &Point,
        each: &mut EachMessage<'_>,
    ) -> Result<u64, Error> {
        let inventory = &point.inventory;
        let paths: Vec<String> = point.needed_segments().map(|it| it.path(stream)).collect();
        let mut alive = inventory.alive.iter();
        // Counts down with each message that is visited.
        let mut lost = inventory.alive.len();
        let mut wanted = alive.next();
        let mut give = |mut rest: &[u8]| {
            while let Some(Change::Append(sequence, message)) = Change::read(&mut rest) {
                if wanted.is_some_and(|it| it < sequence) {
                    alive.advance_to(sequence);
                    wanted = alive.next();
                }
                if wanted == Some(sequence) {
                    each(sequence, &message)?;
                    wanted = alive.next();
                    lost -= 1;
                }
            }
            Ok(())
        };
        self.deployment.get_each(&paths, &mut |_, content| {
            give(&tolerate(content, &mut self.faults)?.unwrap_or_default())
        })?;
        give(&point.tail)?;
        Ok(lost)
    }

    /// Like [`Reader::messages`], but includes messages from earlier points that were removed after
    /// time `since`. `point` must come from [`Reader::point_to_restore`] for `at`.
    pub fn messages_since(
        &mut self,
        manifests: &[ManifestName],
        (since, at): (u64, u64),
        point: &mut Point,
        each: &mut EachMessage<'_>,
    ) -> Result<u64, Error> {
        let own = point.place.expect("a point returned by a reader has a position").manifest;
        let earlier = &manifests[..manifests.partition_point(|it| *it <= own)];
        let is_first = |it: &ManifestName| it.time <= since || it.kind == ManifestKind::End;
        let first = earlier.iter().rposition(is_first).unwrap_or(0);
        let mut lost = 0;
        // Each message is taken from the first manifest that has it, which keeps them in order.
        let mut next = 0;
        for name in earlier[first..]
            .iter()
            .filter(|it| it.kind != ManifestKind::End)
        {
            let Some(mut layer) = self.follow(name, at, since)? else {
                continue;
            };
            let mut shared = point.inventory.alive.clone();
            shared.remove_range(layer.next..);
            let is_same_history =
                layer.next <= point.next && shared.is_subset(&layer.inventory.alive);
            if is_same_history {
                layer.inventory.alive -= &point.inventory.erased;
                layer.inventory.alive.remove_range(..next);
                lost += self.messages(own.stream, &layer, each)?;
                next = next.max(layer.next);
                point.inventory.alive -= shared;
            }
        }
        Ok(lost + self.messages(own.stream, point, each)?)
    }

    /// Calls `each` with the manifest's own point, and then with each delta's point up to time
    /// `at`.
    pub fn each_point(
        &mut self,
        name: &ManifestName,
        at: u64,
        each: &mut dyn FnMut(&Point),
    ) -> Result<(), Error> {
        let Some(mut point) = tolerate(self.deployment.manifest(name), &mut self.faults)? else {
            return Ok(());
        };
        each(&point);
        self.apply_deltas(&mut point, name, at, at, each)
    }

    /// Reads a manifest and applies its deltas up to time `at`, ignoring removals after
    /// `removals_until`.
    fn follow(
        &mut self,
        name: &ManifestName,
        at: u64,
        removals_until: u64,
    ) -> Result<Option<Point>, Error> {
        let Some(mut point) = tolerate(self.deployment.manifest(name), &mut self.faults)? else {
            return Ok(None);
        };
        point.place = Some(Place {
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
        each: &mut dyn FnMut(&Point),
    ) -> Result<(), Error> {
        let mut expected = 0;
        for delta in self.deltas.of(name, at, &mut self.faults)? {
            let changes = self.deltas.changes(&delta)?;
            let before = point.time;
            let applied = point.apply_with(delta.time, &changes, delta.time <= removals_until);
            if delta.index != expected || applied.is_none() {
                point.broken_after.get_or_insert(before);
            }
            if applied.is_none() {
                self.faults
                    .insert(self.deployment.damaged(&name.path()).into());
                break;
            }
            expected = delta.index + 1;
            point.place = Some(Place {
                manifest: *name,
                deltas: expected,
            });
            each(point);
        }
        Ok(())
    }
}
