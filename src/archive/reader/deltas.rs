//! Finds a manifest's deltas in the bundles of its writer (the server run that uploaded it).
//!
//! A bundle holds the deltas of many streams. It is fetched once, either whole or only the
//! requested parts. The deltas are kept in a spool (temporary storage), so memory use does not grow
//! with the number of messages.

use crate::bucket::Error;
use crate::deployment::{BLOCK_BUNDLES, Deployment, tolerate_object_error};
use crate::format::bundles::{self, Part};
use crate::format::checkpoints::Upload;
use crate::format::frames;
use crate::format::names::{BUNDLES, BundleName, ManifestName, bundle_pattern};
use crate::format::points::Delta;
use roaring::RoaringTreemap;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

/// Temporary storage. Its contents are encrypted if the archive is.
pub trait Spool: Read + Write + Seek + Debug {}

impl<T: Read + Write + Seek + Debug> Spool for T {}

/// Size of the first range request for a bundle's index.
const INDEX_GUESS_BYTES: usize = 2 << 10;

#[derive(Debug)]
pub(super) struct DeltaFetcher<'a> {
    deployment: &'a Deployment,
    /// Bundle times, keyed by writer and bundle number.
    bundle_times: BTreeMap<(u64, u64), u64>,
    /// The blocks (ranges of `BLOCK_BUNDLES` bundle numbers) already listed, as writer and block
    /// number. `None` once all bundles are listed.
    listed_blocks: Option<BTreeSet<(u64, u64)>>,
    known_bundles: BTreeMap<ManifestName, KnownBundles>,
    /// The bundles in the spool, each with `None` if it was fetched whole, or with the stream whose
    /// part was fetched.
    fetched: BTreeSet<(BundleName, Option<u64>)>,
    indexes: BTreeMap<BundleName, Arc<[Part]>>,
    /// Keyed by manifest and delta index.
    spooled: BTreeMap<([u64; 3], u64), SpooledDelta>,
    spool: Box<dyn Spool>,
    /// Whether to fetch only the parts for the stream being read.
    pub(super) is_selective: bool,
}

/// The bundles that hold a manifest's deltas, according to the checkpoints.
#[derive(Clone, Debug, Default)]
struct KnownBundles {
    numbers: RoaringTreemap,
    /// `numbers` is complete up to this bundle number.
    end: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SpooledDelta {
    pub(super) index: u64,
    pub(super) time: u64,
    offset: u64,
    length: usize,
}

/// Deltas from a bundle, plus the bundle's index if only one part of the bundle was fetched.
type Fetched = (Vec<u8>, Option<Arc<[Part]>>);

impl<'a> DeltaFetcher<'a> {
    pub(super) fn new(deployment: &'a Deployment, spool: Box<dyn Spool>) -> DeltaFetcher<'a> {
        DeltaFetcher {
            deployment,
            bundle_times: BTreeMap::new(),
            listed_blocks: Some(BTreeSet::new()),
            known_bundles: BTreeMap::new(),
            fetched: BTreeSet::new(),
            indexes: BTreeMap::new(),
            spooled: BTreeMap::new(),
            spool,
            is_selective: false,
        }
    }

    pub(super) fn list_all(&mut self) -> Result<BTreeSet<BundleName>, Error> {
        let listed = self.deployment.list_names(BUNDLES, BundleName::parse)?;
        self.bundle_times = listed
            .iter()
            .map(|name| ((name.writer, name.number), name.time))
            .collect();
        self.listed_blocks = None;
        Ok(listed)
    }

    pub(super) fn add_known_bundles(&mut self, upload: &Upload) {
        let known = self.known_bundles.entry(upload.manifest).or_default();
        known.numbers |= &upload.bundles;
        known.end = known.end.max(upload.bundles_end);
    }

    /// Returns the bundles up to time `until` that may hold a manifest's deltas. Missing ones are
    /// added to `problems`.
    pub(super) fn candidate_bundles(
        &mut self,
        name: &ManifestName,
        until: u64,
        problems: &mut BTreeSet<String>,
    ) -> Result<Vec<BundleName>, Error> {
        let writer = name.writer;
        let window = name.window();
        if window.is_empty() {
            return Ok(Vec::new());
        }

        let known = self.known_bundles.get(name).cloned().unwrap_or_default();
        let first_unknown = known.end.clamp(window.start, window.end);
        let unknown = first_unknown..window.end;
        let known = known
            .numbers
            .iter()
            .filter(|number| *number < first_unknown);

        if let Some(blocks) = &mut self.listed_blocks {
            // List one bundle past the manifest's window of bundle numbers, because only a later
            // bundle reveals that the window's last bundles are missing.
            for block in window.start / BLOCK_BUNDLES..=window.end / BLOCK_BUNDLES {
                if blocks.insert((writer, block)) {
                    let listed = self.deployment.bundle_block(writer, block)?.into_iter();
                    self.bundle_times
                        .extend(listed.map(|name| ((writer, name.number), name.time)));
                }
            }
        }

        let newest = self
            .bundle_times
            .range((writer, 0)..=(writer, u64::MAX))
            .next_back();
        let newest = newest.map_or(0, |((_, number), _)| *number);
        let mut bundles = Vec::new();
        for number in known.chain(unknown.take_while(|number| *number <= newest)) {
            match self.bundle_times.get(&(writer, number)) {
                Some(time) if *time > until => break,
                Some(&time) => bundles.push(BundleName {
                    writer,
                    number,
                    time,
                }),
                None => {
                    let missing = self
                        .deployment
                        .missing_error(&bundle_pattern(writer, number));
                    problems.insert(missing.into());
                }
            }
        }
        Ok(bundles)
    }

    /// Returns a manifest's readable deltas up to time `until`, in order.
    pub(super) fn deltas_of(
        &mut self,
        name: &ManifestName,
        until: u64,
        problems: &mut BTreeSet<String>,
    ) -> Result<Vec<SpooledDelta>, Error> {
        let deployment = self.deployment;
        let only_stream = self.is_selective.then_some(name.stream);
        let mut to_fetch = self.candidate_bundles(name, until, problems)?;
        // Skip the bundles that are already in the spool, and mark the others as fetched.
        to_fetch.retain(|bundle| {
            !self.fetched.contains(&(*bundle, None)) && self.fetched.insert((*bundle, only_stream))
        });
        let to_fetch: Vec<_> = to_fetch
            .into_iter()
            .map(|bundle| (bundle, self.indexes.get(&bundle).cloned()))
            .collect();

        let fetch = |(bundle, index): &(BundleName, Option<Arc<[Part]>>)| match only_stream {
            Some(stream) => fetch_part(deployment, &bundle.path(), index.clone(), stream),
            None => Ok((deployment.get(&bundle.path())?, None)),
        };
        deployment.fetch_each(&to_fetch, &fetch, &mut |position, fetched| {
            let bundle = to_fetch[position].0;
            let (content, index) = tolerate_object_error(fetched, problems)?.unwrap_or_default();
            match index {
                Some(index) => drop(self.indexes.insert(bundle, index)),
                None => drop(self.fetched.insert((bundle, None))),
            }
            let deltas =
                Delta::parse_all(&content).ok_or_else(|| deployment.damaged_error(&bundle.path()));
            let deltas = tolerate_object_error(deltas, problems)?.unwrap_or_default();
            deltas.iter().try_for_each(|delta| self.put_in_spool(delta))
        })?;

        let key = [name.stream, name.generation, name.time];
        let spooled = self.spooled.range((key, 0)..=(key, u64::MAX));
        Ok(spooled
            .map(|(_, delta)| *delta)
            .take_while(|delta| delta.time <= until)
            .collect())
    }

    pub(super) fn read_changes(&mut self, delta: &SpooledDelta) -> Result<Vec<u8>, Error> {
        let mut sealed = vec![0; delta.length];
        self.spool
            .seek(SeekFrom::Start(delta.offset))
            .map_err(spool_error)?;
        self.spool.read_exact(&mut sealed).map_err(spool_error)?;
        frames::open(&self.deployment.key, "spool", sealed)
    }

    fn put_in_spool(&mut self, delta: &Delta<'_>) -> Result<(), Error> {
        let sealed = frames::seal(&self.deployment.key, "spool", delta.changes);
        let offset = self.spool.seek(SeekFrom::End(0)).map_err(spool_error)?;
        self.spool.write_all(&sealed).map_err(spool_error)?;
        let spooled = SpooledDelta {
            index: delta.index,
            time: delta.time,
            offset,
            length: sealed.len(),
        };
        self.spooled.insert((delta.manifest, delta.index), spooled);
        Ok(())
    }
}

/// Fetches the part of a bundle that holds a stream's delta. A version 1 bundle is fetched whole.
fn fetch_part(
    deployment: &Deployment,
    path: &str,
    index: Option<Arc<[Part]>>,
    stream: u64,
) -> Result<Fetched, Error> {
    let key = &deployment.key;
    let name = deployment.full_name(path);
    let mut head = Vec::new();
    let index = match index {
        Some(index) => index,
        None => {
            head = deployment.get_range(path, 0..INDEX_GUESS_BYTES)?;
            let Some(end) = bundles::index_end(&head) else {
                return Ok((deployment.get(path)?, None));
            };
            if end > head.len() {
                head.extend(deployment.get_range(path, head.len()..end)?);
            }
            bundles::parse_index(key, &name, &head)?.into()
        }
    };

    let Some(part) = index.iter().find(|part| part.streams.contains(&stream)) else {
        return Ok((Vec::new(), Some(index)));
    };
    let bytes = match head.get(part.range.clone()) {
        Some(bytes) => bytes.to_vec(),
        None => deployment.get_range(path, part.range.clone())?,
    };
    let content = part.open(key, &name, bytes)?;
    Ok((content, Some(index)))
}

fn spool_error(error: io::Error) -> Error {
    Error::Unavailable(format!(
        "a temporary file cannot be used: {error}. Set TMPDIR to use another directory"
    ))
}
