//! The objects of one *deployment*: a single server or a cluster, under its random id.
//!
//! Invariant: each name that it writes or deletes is made of numbers, below its own folder. It
//! ignores objects with other names.

use crate::bucket::{Bucket, Error};
use crate::format::frames;
use crate::format::keys::MasterKey;
use crate::format::names::{self, DISCARDED, KEYS, ManifestName, STREAMS, SegmentName};
use crate::format::points::Point;
use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use trunkline_base::cold::SortCold;

#[derive(Debug)]
pub struct Deployment {
    bucket: Arc<dyn Bucket>,
    pub id: u64,
    pub(crate) key: MasterKey,
    /// The writers whose points do not count.
    pub discarded: BTreeSet<u64>,
    /// Objects that are fetched at the same time.
    pub downloads: usize,
}

impl Deployment {
    /// The ids of the deployments in a bucket that have any stream.
    pub fn all(bucket: &dyn Bucket) -> Result<Vec<u64>, Error> {
        let mut all = Vec::new();
        for id in bucket
            .folders("")?
            .iter()
            .filter_map(|it| names::number(it))
        {
            let has_streams = !bucket.list(&format!("{id:016x}/{STREAMS}"), 1)?.is_empty();
            all.extend(has_streams.then_some(id));
        }
        Ok(all)
    }

    /// Writes nothing.
    ///
    /// # Errors
    /// Also if the deployment has been written with another key.
    pub fn open(bucket: Arc<dyn Bucket>, id: u64, key: Option<&str>) -> Result<Deployment, Error> {
        let (key, discarded) = (MasterKey::new(key, id), BTreeSet::new());
        let mut own = Deployment {
            bucket,
            id,
            key,
            discarded,
            downloads: 1,
        };
        let (known, configured) = (own.names(KEYS, names::number)?, own.key.id());
        if !known.is_empty() && !known.contains(&configured) {
            return Err(Error::Unavailable(match (known.contains(&0), configured) {
                (true, _) => "the archive is not encrypted, and a key is configured. A new key needs a new prefix",
                (_, 0) => "the archive is encrypted, and no key is configured",
                _ => "the archive is encrypted with another key. A new key needs a new prefix",
            }.to_owned()));
        }
        own.discarded = own.names(DISCARDED, names::number)?;
        Ok(own)
    }

    /// Leaves the id of its key in the bucket.
    ///
    /// # Errors
    /// Also if another server has left that of another key.
    pub(crate) fn announce_key(&self) -> Result<(), Error> {
        self.put_name(&format!("{KEYS}{:016x}", self.key.id()))?;
        let text =
            "the servers of the cluster have different keys. Give them one key, and a new prefix";
        match self.names(KEYS, names::number)?.len() {
            0 | 1 => Ok(()),
            _ => Err(Error::Unavailable(text.to_owned())),
        }
    }

    pub(crate) fn has_announced_key(&self) -> Result<bool, Error> {
        Ok(!self.names(KEYS, names::number)?.is_empty())
    }

    pub fn streams(&self) -> Result<Vec<u64>, Error> {
        let folders = self.bucket.folders(&self.whole_name(STREAMS))?;
        Ok(folders.iter().filter_map(|it| names::number(it)).collect())
    }

    /// The manifests of a stream that count, the oldest first.
    pub fn manifests(&self, stream: u64) -> Result<Vec<ManifestName>, Error> {
        self.newest_manifests(stream, usize::MAX)
    }

    pub(crate) fn newest_manifest(&self, stream: u64) -> Result<Option<ManifestName>, Error> {
        let enough = if self.discarded.is_empty() {
            1
        } else {
            usize::MAX
        };
        Ok(self.newest_manifests(stream, enough)?.pop())
    }

    fn newest_manifests(&self, stream: u64, enough: usize) -> Result<Vec<ManifestName>, Error> {
        let listed = self
            .bucket
            .list(&self.whole_name(&names::manifests_of(stream)), enough)?;
        let all = listed
            .iter()
            .filter_map(|it| ManifestName::parse(stream, &it.name));
        let mut all: Vec<_> = all
            .filter(|it| !self.discarded.contains(&it.writer))
            .collect();
        all.sort_cold();
        Ok(all)
    }

    pub(crate) fn segments(&self, stream: u64) -> Result<BTreeSet<SegmentName>, Error> {
        self.names(&names::segments_of(stream), SegmentName::parse)
    }

    /// Whether a stream has segments, and no manifest of any writer.
    pub(crate) fn has_only_segments(&self, stream: u64) -> Result<bool, Error> {
        let manifests = self
            .bucket
            .list(&self.whole_name(&names::manifests_of(stream)), 1)?;
        Ok(manifests.is_empty() && !self.segments(stream)?.is_empty())
    }

    pub fn manifest(&self, name: &ManifestName) -> Result<Point, Error> {
        Point::of_manifest(name.time, &self.get(&name.path())?)
            .ok_or_else(|| self.damaged(&name.path()))
    }

    /// The objects of a folder in ascending order, each with the time of its upload.
    pub(crate) fn dated<T: Ord>(
        &self,
        folder: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<(T, u64)>, Error> {
        let listed = self.bucket.list(&self.whole_name(folder), usize::MAX)?;
        let mut all: Vec<_> = listed
            .iter()
            .filter_map(|it| Some((parse(&it.name)?, it.modified)))
            .collect();
        all.sort_cold();
        Ok(all)
    }

    pub(crate) fn names<T: Ord>(
        &self,
        folder: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<BTreeSet<T>, Error> {
        Ok(self
            .dated(folder, parse)?
            .into_iter()
            .map(|(name, _)| name)
            .collect())
    }

    pub(crate) fn put(&self, path: &str, content: &[u8]) -> Result<(), Error> {
        let name = self.whole_name(path);
        self.bucket
            .put(&name, &frames::seal(&self.key, &name, content))
    }

    /// Writes an object whose name says all.
    pub(crate) fn put_name(&self, path: &str) -> Result<(), Error> {
        self.put(path, b"")
    }

    pub(crate) fn get(&self, path: &str) -> Result<Vec<u8>, Error> {
        let name = self.whole_name(path);
        frames::open(&self.key, &name, self.bucket.get(&name)?)
    }

    /// Gives `take` the index and the content of each object in order, and fetches some ahead.
    pub(crate) fn get_each(&self, paths: &[String], take: &mut Take<'_>) -> Result<(), Error> {
        let threads = self.downloads.min(paths.len());
        if threads <= 1 {
            return paths
                .iter()
                .enumerate()
                .try_for_each(|(index, path)| take(index, self.get(path)));
        }
        std::thread::scope(|scope| {
            let start = |first: usize| {
                let (sender, results) = mpsc::sync_channel(0);
                let mut own = paths[first..].iter().step_by(threads);
                scope.spawn(move || own.all(|path| sender.send(self.get(path)).is_ok()));
                results
            };
            let results: Vec<_> = (0..threads).map(start).collect();
            (0..paths.len()).try_for_each(|index| {
                take(
                    index,
                    results[index % threads].recv().expect("no download panics"),
                )
            })
        })
    }

    pub(crate) fn delete(&self, path: &str) -> Result<(), Error> {
        self.bucket.delete(&self.whole_name(path))
    }

    pub(crate) fn damaged(&self, path: &str) -> Error {
        Error::Damaged(self.whole_name(path))
    }

    pub(crate) fn missing(&self, path: &str) -> Error {
        Error::Missing(self.whole_name(path))
    }

    fn whole_name(&self, path: &str) -> String {
        format!("{:016x}/{path}", self.id)
    }
}

type Take<'a> = dyn FnMut(usize, Result<Vec<u8>, Error>) -> Result<(), Error> + 'a;

/// Notes a missing or damaged object among `faults`, so that the work can go on without it.
pub(crate) fn tolerate<T>(
    result: Result<T, Error>,
    faults: &mut BTreeSet<String>,
) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_of_object() => {
            faults.insert(error.to_string());
            Ok(None)
        }
        other => other.map(Some),
    }
}
