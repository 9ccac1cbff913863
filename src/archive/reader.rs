//! Finds the point of a stream at some time, and reads its messages. It needs only the bucket and
//! the key, and writes nothing there.
//!
//! A bundle has the deltas of many streams. It is fetched once, and its deltas wait in a spool, so
//! that the memory does not grow with the messages.
//!
//! Invariant: each object that it has had to do without is named in [`Reader::faults`].

use crate::bucket::Error;
use crate::deployment::{Deployment, tolerate};
use crate::format::frames;
use crate::format::names::{BUNDLES, BundleName, ManifestKind, ManifestName, join};
use crate::format::points::{Delta, Point};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::{self, Read, Seek, SeekFrom, Write};
use trunkline_base::codec::Take;
use trunkline_log::{Change, NewMessage, Sequence};

/// Room for temporary bytes, which are encrypted if the archive is.
pub trait Spool: Read + Write + Seek + Debug {}

impl<T: Read + Write + Seek + Debug> Spool for T {}

pub type EachMessage<'a> = dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), Error> + 'a;

#[derive(Debug)]
pub struct Reader<'a> {
    pub deployment: &'a Deployment,
    /// Sentences about objects that are missing or damaged.
    pub faults: BTreeSet<String>,
    /// By writer and number: the time, and whether it has been fetched.
    bundles: BTreeMap<(u64, u64), (u64, bool)>,
    /// By manifest and index.
    deltas: BTreeMap<([u64; 3], u64), Spooled>,
    spool: Box<dyn Spool>,
}

#[derive(Clone, Copy, Debug)]
struct Spooled {
    time: u64,
    offset: u64,
    length: usize,
}

impl<'a> Reader<'a> {
    pub fn new(deployment: &'a Deployment, spool: Box<dyn Spool>) -> Result<Reader<'a>, Error> {
        let names = deployment.names(BUNDLES, BundleName::parse)?.into_iter();
        let bundles = names
            .map(|it| ((it.writer, it.number), (it.time, false)))
            .collect();
        Ok(Reader {
            deployment,
            faults: BTreeSet::new(),
            bundles,
            deltas: BTreeMap::new(),
            spool,
        })
    }

    /// The last point up to the time `at` that can be reached. `manifests` are those of one stream,
    /// the oldest first. `None` if the stream has none, or was deleted then.
    pub fn point(&mut self, manifests: &[ManifestName], at: u64) -> Result<Option<Point>, Error> {
        for name in manifests.iter().rev().filter(|it| it.time <= at) {
            if name.kind == ManifestKind::End {
                if tolerate(self.deployment.get(&name.path()), &mut self.faults)?.is_some() {
                    break;
                }
            } else if let Some(point) = tolerate(self.follow(name, at), &mut self.faults)? {
                return Ok(Some(point));
            }
        }
        Ok(None)
    }

    /// Notes a fault if a stream has segments and no manifest.
    pub fn check_begun(&mut self, stream: u64) -> Result<(), Error> {
        if self.deployment.has_only_segments(stream)? {
            self.faults.insert(format!("streams/{stream:016x} has no manifest: its first upload has not ended, or its manifests are lost"));
        }
        Ok(())
    }

    /// The same without the messages that were erased later.
    pub fn point_to_restore(
        &mut self,
        manifests: &[ManifestName],
        at: u64,
    ) -> Result<Option<Point>, Error> {
        let Some(mut point) = self.point(manifests, at)? else {
            return Ok(None);
        };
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
            point.inventory.alive -= self
                .point(points, u64::MAX)?
                .unwrap_or_default()
                .inventory
                .erased;
            for name in end {
                let content = tolerate(self.deployment.get(&name.path()), &mut self.faults)?
                    .unwrap_or_default();
                let mut rest = &content[..];
                while let Some(sequence) = rest.number() {
                    point.inventory.alive.remove(sequence);
                }
            }
        }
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
        let needed = inventory
            .segments
            .iter()
            .filter(|it| inventory.alive_in(it) > 0);
        let paths: Vec<String> = needed.map(|it| it.name.path(stream)).collect();
        let (mut alive, mut lost) = (inventory.alive.iter(), inventory.alive.len());
        let mut wanted = alive.next();
        let mut give = |mut rest: &[u8]| {
            while let Some(Change::Append(sequence, message)) = Change::read(&mut rest) {
                if wanted.is_some_and(|it| it < sequence) {
                    alive.advance_to(sequence);
                    wanted = alive.next();
                }
                if wanted == Some(sequence) {
                    each(sequence, &message)?;
                    (wanted, lost) = (alive.next(), lost - 1);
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

    fn follow(&mut self, name: &ManifestName, at: u64) -> Result<Point, Error> {
        let mut point = self.deployment.manifest(name)?;
        self.fetch_window(name, at)?;
        for index in 0.. {
            let delta = self
                .deltas
                .get(&([name.stream, name.generation, name.time], index));
            let Some(delta) = delta.filter(|it| it.time <= at) else {
                break;
            };
            let mut sealed = vec![0; delta.length];
            self.spool
                .seek(SeekFrom::Start(delta.offset))
                .map_err(spool_failure)?;
            self.spool.read_exact(&mut sealed).map_err(spool_failure)?;
            let changes = frames::open(&self.deployment.key, "spool", sealed)?;
            point
                .apply(delta.time, &changes)
                .ok_or_else(|| self.deployment.damaged(&name.path()))?;
        }
        Ok(point)
    }

    /// The bundles up to the time `at` that may have deltas of a manifest, and that no earlier call
    /// has returned.
    pub(crate) fn take_window(&mut self, name: &ManifestName, at: u64) -> Vec<String> {
        let (writer, window, mut paths) = (name.writer, name.window(), Vec::new());
        let mut expected = window.start;
        for (&(_, number), (time, is_fetched)) in self
            .bundles
            .range_mut((writer, expected)..=(writer, u64::MAX))
        {
            for lost in expected..number.min(window.end) {
                let path = format!("{BUNDLES}{}-*", join(&[writer, lost]));
                self.faults.insert(self.deployment.missing(&path).into());
            }
            if number >= window.end || *time > at {
                break;
            }
            if !std::mem::replace(is_fetched, true) {
                paths.push(
                    BundleName {
                        writer,
                        number,
                        time: *time,
                    }
                    .path(),
                );
            }
            expected = number + 1;
        }
        paths
    }

    fn fetch_window(&mut self, name: &ManifestName, at: u64) -> Result<(), Error> {
        let (paths, deployment) = (self.take_window(name, at), self.deployment);
        deployment.get_each(&paths, &mut |index, content| {
            let content = tolerate(content, &mut self.faults)?.unwrap_or_default();
            let deltas = Delta::all_in(&content).ok_or_else(|| deployment.damaged(&paths[index]));
            for delta in tolerate(deltas, &mut self.faults)?.unwrap_or_default() {
                let sealed = frames::seal(&deployment.key, "spool", delta.changes);
                let offset = self.spool.seek(SeekFrom::End(0)).map_err(spool_failure)?;
                self.spool.write_all(&sealed).map_err(spool_failure)?;
                let spooled = Spooled {
                    time: delta.time,
                    offset,
                    length: sealed.len(),
                };
                self.deltas.insert((delta.manifest, delta.index), spooled);
            }
            Ok(())
        })
    }
}

fn spool_failure(error: io::Error) -> Error {
    Error::Unavailable(format!(
        "a temporary file cannot be used: {error}. TMPDIR names its directory"
    ))
}
