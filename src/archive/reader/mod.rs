//! Finds the point of a stream at some time, and reads its messages. It needs only the bucket and
//! the key, and writes nothing there.
//!
//! Invariants
//! - Each object that it has had to do without is named in [`Reader::faults`].
//! - A lost delta or manifest costs only its own changes. The point then says that it is broken.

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
    /// Sentences about objects that are missing or damaged.
    pub faults: BTreeSet<String>,
    deltas: Deltas<'a>,
}

impl<'a> Reader<'a> {
    /// A reader of most streams. It lists all bundles now, and fetches whole ones.
    pub fn new(deployment: &'a Deployment, spool: Box<dyn Spool>) -> Result<Reader<'a>, Error> {
        let mut own = Reader::selective(deployment, spool);
        own.deltas.is_selective = false;
        own.list_bundles()?;
        Ok(own)
    }

    /// A reader of few streams. It lists and fetches only what these need.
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

    /// Takes from a checkpoint which bundles have the deltas of a manifest.
    pub(crate) fn learn(&mut self, upload: &Upload) {
        self.deltas.learn(upload);
    }

    /// The bundles up to the time `at` that may have deltas of a manifest. It notes the lost ones.
    pub(crate) fn window(
        &mut self,
        name: &ManifestName,
        at: u64,
    ) -> Result<Vec<BundleName>, Error> {
        self.deltas.window(name, at, &mut self.faults)
    }

    /// The last point up to the time `at` that can be reached. `manifests` are those of one stream,
    /// the oldest first. `None` if the stream has none, or was deleted then.
    pub fn point(&mut self, manifests: &[ManifestName], at: u64) -> Result<Option<Point>, Error> {
        let mut unreadable = Vec::new();
        for name in manifests.iter().rev().filter(|it| it.time <= at) {
            if name.kind == ManifestKind::End {
                if tolerate(self.deployment.get(&name.path()), &mut self.faults)?.is_some() {
                    break;
                }
            } else if let Some(mut point) = self.follow(name, at, at)? {
                // A delta has whole messages and states, so it is of use without its manifest.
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

    /// The same, or else the first point behind that time.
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

    /// As [`Reader::point`], without the messages that were erased later.
    pub fn point_to_restore(
        &mut self,
        manifests: &[ManifestName],
        at: u64,
    ) -> Result<Option<Point>, Error> {
        let Some(mut point) = self.point(manifests, at)? else {
            return Ok(None);
        };
        let mut erased = point.inventory.erased.clone();
        // A stream that was excluded for a while has begun anew behind its end marker.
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

    /// Gives `each` the messages of a point in order. Returns how many it could not read.
    pub fn messages(
        &mut self,
        stream: u64,
        point: &Point,
        each: &mut EachMessage<'_>,
    ) -> Result<u64, Error> {
        let inventory = &point.inventory;
        let paths: Vec<String> = point.needed_segments().map(|it| it.path(stream)).collect();
        let mut alive = inventory.alive.iter();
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

    /// As [`Reader::messages`], with the messages that earlier points have had, and that were
    /// removed after the time `since`. `point` is that of [`Reader::point_to_restore`] for `at`.
    pub fn messages_since(
        &mut self,
        manifests: &[ManifestName],
        (since, at): (u64, u64),
        point: &mut Point,
        each: &mut EachMessage<'_>,
    ) -> Result<u64, Error> {
        let own = point.place.expect("a reader has found it").manifest;
        let earlier = &manifests[..manifests.partition_point(|it| *it <= own)];
        let is_first = |it: &ManifestName| it.time <= since || it.kind == ManifestKind::End;
        let first = earlier.iter().rposition(is_first).unwrap_or(0);
        let mut lost = 0;
        // Each message comes from the first manifest that has it, so they are in order.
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

    /// Calls `each` with a manifest's own point, and with that of each delta up to the time `at`.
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

    /// A manifest with its deltas up to the time `at`, and their removals up to `removals_until`.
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
