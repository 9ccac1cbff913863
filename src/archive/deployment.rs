//! Access to the objects of one *deployment*: a standalone server or a cluster, stored under its
//! random id.
//!
//! Invariant: every name that is written or deleted consists of numbers and lies in the
//! deployment's own folder. Objects with other names are ignored.

use crate::bucket::{Bucket, Error};
use crate::format::checkpoints::Checkpoint;
use crate::format::keys::MasterKey;
use crate::format::names::{
    self, BUNDLES, BundleName, CHECKPOINTS, CheckpointName, DISCARDED, KEYS, ManifestName, STREAMS,
    SegmentName,
};
use crate::format::points::Point;
use crate::format::{bundles, frames};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use trunkline_base::cold::SortCold;

#[derive(Clone, Debug)]
pub struct Deployment {
    bucket: Arc<dyn Bucket>,
    pub id: u64,
    pub(crate) key: MasterKey,
    /// The writers (server runs) whose restore points are ignored, because an operator discarded
    /// them to resolve a fork.
    pub discarded: BTreeSet<u64>,
    /// Maximum number of concurrent downloads.
    pub max_downloads: usize,
    pub cache: Option<Arc<dyn Cache>>,
}

/// A cache of downloaded objects in their stored form. It may drop or corrupt any of them.
pub trait Cache: Debug + Send + Sync {
    fn get(&self, name: &str) -> Option<Vec<u8>>;

    fn put(&self, name: &str, object: &[u8]);

    /// Returns whether the object is not cached yet and would be accepted now.
    fn would_accept(&self, name: &str) -> bool;
}

/// The objects of one stream, across all writers.
#[derive(Clone, Debug, Default)]
pub struct StreamObjects {
    /// Oldest first, each with its upload time.
    pub(crate) manifests: Vec<(ManifestName, u64)>,
    pub(crate) segments: BTreeSet<SegmentName>,
}

impl StreamObjects {
    pub(crate) fn has_manifest(&self, name: &ManifestName) -> bool {
        self.manifests.iter().any(|(listed, _)| listed == name)
    }
}

/// One list request covers the bundles whose numbers differ only in this many trailing hex digits.
const BLOCK_DIGITS: usize = 2;
pub(crate) const BLOCK_BUNDLES: u64 = 1 << (4 * BLOCK_DIGITS);

impl Deployment {
    /// Returns the ids of the deployments in a bucket that have at least one stream.
    pub fn list_ids(bucket: &dyn Bucket) -> Result<Vec<u64>, Error> {
        let mut ids = Vec::new();
        for id in numbered_folders(bucket, "")? {
            if !bucket.list(&format!("{id:016x}/{STREAMS}"), 1)?.is_empty() {
                ids.push(id);
            }
        }
        Ok(ids)
    }

    /// Opens a deployment without writing anything.
    ///
    /// # Errors
    /// Fails on bucket errors, and if the deployment was written with a different key.
    pub fn open(bucket: Arc<dyn Bucket>, id: u64, key: Option<&str>) -> Result<Deployment, Error> {
        let mut deployment = Deployment {
            bucket,
            id,
            key: MasterKey::new(key, id),
            discarded: BTreeSet::new(),
            max_downloads: 1,
            cache: None,
        };

        let key_ids = deployment.list_names(KEYS, names::parse_number)?;
        let configured_key_id = deployment.key.id();
        if !key_ids.is_empty() && !key_ids.contains(&configured_key_id) {
            // Key id 0 means no encryption.
            let text = if key_ids.contains(&0) {
                "the archive is not encrypted, and a key is configured. A new key needs a new prefix"
            } else if configured_key_id == 0 {
                "the archive is encrypted, and no key is configured"
            } else {
                "the archive is encrypted with a different key. A new key needs a new prefix"
            };
            return Err(Error::Unavailable(text.to_owned()));
        }
        deployment.discarded = deployment.list_names(DISCARDED, names::parse_number)?;
        Ok(deployment)
    }

    /// Stores the key's id in the bucket.
    ///
    /// # Errors
    /// Fails on bucket errors, and if another server has stored the id of a different key.
    pub(crate) fn publish_key_id(&self) -> Result<(), Error> {
        self.put_empty(&format!("{KEYS}{:016x}", self.key.id()))?;
        let text =
            "the servers of the cluster have different keys. Give them one key, and a new prefix";
        match self.list_names(KEYS, names::parse_number)?.len() {
            0 | 1 => Ok(()),
            _ => Err(Error::Unavailable(text.to_owned())),
        }
    }

    pub(crate) fn has_key_id(&self) -> Result<bool, Error> {
        Ok(!self.list_names(KEYS, names::parse_number)?.is_empty())
    }

    pub fn streams(&self) -> Result<Vec<u64>, Error> {
        numbered_folders(&*self.bucket, &self.full_name(STREAMS))
    }

    /// Returns the objects of all streams, using a single listing.
    pub(crate) fn all_stream_objects(&self) -> Result<BTreeMap<u64, StreamObjects>, Error> {
        self.stream_objects("")
    }

    pub(crate) fn objects_of(&self, stream: u64) -> Result<StreamObjects, Error> {
        let mut by_stream = self.stream_objects(&format!("{stream:016x}/"))?;
        Ok(by_stream.remove(&stream).unwrap_or_default())
    }

    fn stream_objects(&self, folder: &str) -> Result<BTreeMap<u64, StreamObjects>, Error> {
        let full_folder = self.full_name(&format!("{STREAMS}{folder}"));
        let mut by_stream: BTreeMap<u64, StreamObjects> = BTreeMap::new();
        for listed in self.bucket.list(&full_folder, usize::MAX)? {
            let path = format!("{folder}{}", listed.name);
            let Some((Some(stream), rest)) = path
                .split_once('/')
                .map(|(stream, rest)| (names::parse_number(stream), rest))
            else {
                continue;
            };
            let manifest = rest.strip_prefix("manifests/");
            if let Some(name) = manifest.and_then(|name| ManifestName::parse(stream, name)) {
                let objects = by_stream.entry(stream).or_default();
                objects.manifests.push((name, listed.modified));
            } else if let Some(name) = rest.strip_prefix("segments/").and_then(SegmentName::parse) {
                by_stream.entry(stream).or_default().segments.insert(name);
            }
        }

        by_stream
            .values_mut()
            .for_each(|objects| objects.manifests.sort_cold());
        Ok(by_stream)
    }

    /// Lists a writer's bundles from number `block * BLOCK_BUNDLES` up to the next block.
    pub(crate) fn bundle_block(&self, writer: u64, block: u64) -> Result<Vec<BundleName>, Error> {
        let mut prefix = names::join_numbers(&[writer, block * BLOCK_BUNDLES]);
        prefix.truncate(prefix.len() - BLOCK_DIGITS);
        let parse = |rest: &str| BundleName::parse(&format!("{prefix}{rest}"));
        let listed = self.list_with_times(&format!("{BUNDLES}{prefix}"), parse)?;
        Ok(listed.into_iter().map(|(name, _)| name).collect())
    }

    /// Returns the stores that have written a checkpoint.
    pub(crate) fn stores(&self) -> Result<Vec<u64>, Error> {
        numbered_folders(&*self.bucket, &self.full_name(CHECKPOINTS))
    }

    /// Returns at least the newest `limit` checkpoints of a store, oldest first, ignoring
    /// discarded writers.
    pub(crate) fn checkpoints(
        &self,
        store: u64,
        limit: usize,
    ) -> Result<Vec<CheckpointName>, Error> {
        let parse = |name: &str| CheckpointName::parse(store, name).map(|name| (name, name.writer));
        self.newest(&names::checkpoints_folder(store), limit, parse)
    }

    /// Returns at least the newest `limit` objects in a folder, oldest first, ignoring discarded
    /// writers. `parse` returns an object's name and writer.
    fn newest<N: Ord>(
        &self,
        folder: &str,
        limit: usize,
        parse: impl Fn(&str) -> Option<(N, u64)>,
    ) -> Result<Vec<N>, Error> {
        // Any number of the newest objects may belong to discarded writers, so list everything in
        // that case.
        let limit = if self.discarded.is_empty() {
            limit
        } else {
            usize::MAX
        };
        let listed = self.bucket.list(&self.full_name(folder), limit)?;
        let items = listed.iter().filter_map(|object| parse(&object.name));
        let retained = items.filter(|(_, writer)| !self.discarded.contains(writer));
        let mut names: Vec<N> = retained.map(|(name, _)| name).collect();
        names.sort_cold();
        Ok(names)
    }

    pub(crate) fn checkpoint(&self, name: &CheckpointName) -> Result<Checkpoint, Error> {
        let content = self.get(&name.path())?;
        let base = match Checkpoint::base_of(name, &content) {
            Some(base) => Some((base, self.get(&base.path())?)),
            None => None,
        };
        let base = base.as_ref().map(|(name, content)| (*name, &content[..]));
        Checkpoint::read(*name, &content, base).ok_or_else(|| self.damaged_error(&name.path()))
    }

    /// Returns a stream's manifests, oldest first, ignoring discarded writers.
    pub fn manifests(&self, stream: u64) -> Result<Vec<ManifestName>, Error> {
        self.newest_manifests(stream, usize::MAX)
    }

    pub(crate) fn newest_manifest(&self, stream: u64) -> Result<Option<ManifestName>, Error> {
        Ok(self.newest_manifests(stream, 1)?.pop())
    }

    fn newest_manifests(&self, stream: u64, limit: usize) -> Result<Vec<ManifestName>, Error> {
        let parse = |name: &str| ManifestName::parse(stream, name).map(|name| (name, name.writer));
        self.newest(&names::manifests_folder(stream), limit, parse)
    }

    pub(crate) fn segments(&self, stream: u64) -> Result<BTreeSet<SegmentName>, Error> {
        self.list_names(&names::segments_folder(stream), SegmentName::parse)
    }

    pub fn manifest(&self, name: &ManifestName) -> Result<Point, Error> {
        Point::from_manifest(name.time, &self.get(&name.path())?)
            .ok_or_else(|| self.damaged_error(&name.path()))
    }

    /// Lists a folder in ascending order, with each object's upload time.
    pub(crate) fn list_with_times<T: Ord>(
        &self,
        folder: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<(T, u64)>, Error> {
        let listed = self.bucket.list(&self.full_name(folder), usize::MAX)?;
        let mut items: Vec<_> = listed
            .iter()
            .filter_map(|object| Some((parse(&object.name)?, object.modified)))
            .collect();
        items.sort_cold();
        Ok(items)
    }

    pub(crate) fn list_names<T: Ord>(
        &self,
        folder: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<BTreeSet<T>, Error> {
        let listed = self.list_with_times(folder, parse)?;
        Ok(listed.into_iter().map(|(name, _)| name).collect())
    }

    pub(crate) fn put(&self, path: &str, content: &[u8]) -> Result<(), Error> {
        let name = self.full_name(path);
        self.bucket
            .put(&name, &frames::seal(&self.key, &name, content))
    }

    pub(crate) fn put_bundle(&self, path: &str, parts: &bundles::BundleParts) -> Result<(), Error> {
        let name = self.full_name(path);
        self.bucket.put(&name, &parts.seal(&self.key, &name))
    }

    /// Writes an empty object, whose name carries all the information.
    pub(crate) fn put_empty(&self, path: &str) -> Result<(), Error> {
        self.put(path, b"")
    }

    pub(crate) fn get(&self, path: &str) -> Result<Vec<u8>, Error> {
        let name = self.full_name(path);
        let open = |object| {
            if path.starts_with(BUNDLES) {
                bundles::open(&self.key, &name, object)
            } else {
                frames::open(&self.key, &name, object)
            }
        };

        let Some(cache) = &self.cache else {
            return open(self.bucket.get(&name)?);
        };
        if let Some(Ok(content)) = cache.get(&name).map(open) {
            return Ok(content);
        }
        let object = self.bucket.get(&name)?;
        cache.put(&name, &object);
        open(object)
    }

    pub(crate) fn get_range(&self, path: &str, range: Range<usize>) -> Result<Vec<u8>, Error> {
        self.bucket.get_range(&self.full_name(path), range)
    }

    /// Calls `on_result` with the index and content of each object in order, downloading ahead.
    pub(crate) fn get_each(
        &self,
        paths: &[String],
        on_result: &mut OnResult<'_, Vec<u8>>,
    ) -> Result<(), Error> {
        self.fetch_each(paths, &|path| self.get(path), on_result)
    }

    /// Runs `fetch` on the items concurrently, and passes the results to `on_result` in order.
    pub(crate) fn fetch_each<I: Sync, T: Send>(
        &self,
        items: &[I],
        fetch: &(dyn Fn(&I) -> Result<T, Error> + Sync),
        on_result: &mut OnResult<'_, T>,
    ) -> Result<(), Error> {
        let threads = self.max_downloads.min(items.len());
        if threads <= 1 {
            return items
                .iter()
                .enumerate()
                .try_for_each(|(index, item)| on_result(index, fetch(item)));
        }

        std::thread::scope(|scope| {
            // The items are dealt to the threads round-robin, so reading the channels in turn
            // yields the results in order.
            let mut receivers = Vec::new();
            for first in 0..threads {
                let (sender, receiver) = mpsc::sync_channel(0);
                let mut share = items[first..].iter().step_by(threads);
                scope.spawn(move || share.all(|item| sender.send(fetch(item)).is_ok()));
                receivers.push(receiver);
            }

            (0..items.len()).try_for_each(|index| {
                let result = receivers[index % threads].recv();
                on_result(index, result.expect("no download panics"))
            })
        })
    }

    /// Downloads the objects into the cache in parallel, so that later reads do not wait.
    pub fn prefetch(&self, paths: &[String]) -> Result<(), Error> {
        let Some(cache) = &self.cache else {
            return Ok(());
        };
        let fetch = |path: &String| {
            let name = self.full_name(path);
            if cache.would_accept(&name) {
                cache.put(&name, &self.bucket.get(&name)?);
            }
            Ok(())
        };
        // A bad object is reported later, by its reader.
        self.fetch_each(paths, &fetch, &mut |_, result| {
            tolerate_object_error(result, &mut BTreeSet::new()).map(drop)
        })
    }

    pub(crate) fn delete(&self, path: &str) -> Result<(), Error> {
        self.bucket.delete(&self.full_name(path))
    }

    pub(crate) fn damaged_error(&self, path: &str) -> Error {
        Error::Damaged(self.full_name(path))
    }

    pub(crate) fn missing_error(&self, path: &str) -> Error {
        Error::Missing(self.full_name(path))
    }

    pub(crate) fn full_name(&self, path: &str) -> String {
        format!("{:016x}/{path}", self.id)
    }
}

type OnResult<'a, T> = dyn FnMut(usize, Result<T, Error>) -> Result<(), Error> + 'a;

/// Lists the subfolders of `folder` whose names are numbers.
fn numbered_folders(bucket: &dyn Bucket, folder: &str) -> Result<Vec<u64>, Error> {
    let folders = bucket.folders(folder)?;
    let numbers = folders.iter().filter_map(|name| names::parse_number(name));
    Ok(numbers.collect())
}

/// Adds an error about a missing, damaged or rejected object to `problems`, so that work can
/// continue. Other errors are returned.
pub(crate) fn tolerate_object_error<T>(
    result: Result<T, Error>,
    problems: &mut BTreeSet<String>,
) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_object_error() => {
            problems.insert(error.to_string());
            Ok(None)
        }
        other => other.map(Some),
    }
}
