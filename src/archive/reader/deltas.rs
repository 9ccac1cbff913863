//! Finds a manifest's deltas in the bundles of its writer (the server run that uploaded it).
//!
//! A bundle holds the deltas of many streams. It is fetched once, either whole or only the
//! requested parts. The deltas are kept in a spool (temporary storage), so memory use does not grow
//! with the number of messages.

use crate::bucket::Error;
use crate::deployment::{BLOCK_BUNDLES, Deployment, tolerate};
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
pub(super) struct Deltas<'a> {
    deployment: &'a Deployment,
    /// Bundle times, keyed by writer and bundle number.
    listed: BTreeMap<(u64, u64), u64>,
    /// The blocks (ranges of `BLOCK_BUNDLES` bundle numbers) already listed, as writer and block
    /// number. `None` once all bundles are listed.
    blocks: Option<BTreeSet<(u64, u64)>>,
    /// For each manifest, the bundles that hold its deltas, and the number up to which that set is
    /// complete.
    known: BTreeMap<ManifestName, (RoaringTreemap, u64)>,
    /// The bundles in the spool, each with `None` if it was fetched whole, or with the stream whose
    /// part was fetched.
    fetched: BTreeSet<(BundleName, Option<u64>)>,
    indexes: BTreeMap<BundleName, Arc<[Part]>>,
    /// Keyed by manifest and delta index.
    spooled: BTreeMap<([u64; 3], u64), Spooled>,
    spool: Box<dyn Spool>,
    /// Whether to fetch only the parts for the stream being read.
    pub(super) is_selective: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Spooled {
    pub(super) index: u64,
    pub(super) time: u64,
    offset: u64,
    length: usize,
}

/// Deltas from a bundle, plus the bundle's index if only one part of the bundle was fetched.
type Fetched = (Vec<u8>, Option<Arc<[Part]>>);

impl<'a> Deltas<'a> {
    pub(super) fn new(deployment: &'a Deployment, spool: Box<dyn Spool>) -> Deltas<'a> {
        Deltas {
            deployment,
            listed: BTreeMap::new(),
            blocks: Some(BTreeSet::new()),
            known: BTreeMap::new(),
            fetched: BTreeSet::new(),
            indexes: BTreeMap::new(),
            spooled: BTreeMap::new(),
            spool,
            is_selective: false,
        }
    }

    pub(super) fn list_all(&mut self) -> Result<BTreeSet<BundleName>, Error> {
        let all = self.deployment.names(BUNDLES, BundleName::parse)?;
        self.listed = all
            .iter()
            .map(|it| ((it.writer, it.number), it.time))
            .collect();
        self.blocks = None;
        Ok(all)
    }

    pub(super) fn learn(&mut self, upload: &Upload) {
        let (bundles, end) = self.known.entry(upload.manifest).or_default();
        *bundles |= &upload.bundles;
        *end = upload.bundles_end.max(*end);
    }

    /// Returns the bundles up to time `until` that may hold a manifest's deltas. Missing ones are
    /// added to `faults`.
    pub(super) fn window(
        &mut self,
        name: &ManifestName,
        at: u64,
        faults: &mut BTreeSet<String>,
    ) -> Result<Vec<BundleName>, Error> {
        let writer = name.writer;
        let window = name.window();
        if window.is_empty() {
            return Ok(Vec::new());
        }
        let (known, known_end) = self.known.get(name).cloned().unwrap_or_default();
        let unknown = known_end.clamp(window.start, window.end)..window.end;
        let first_unknown = unknown.start;
        let known = known.iter().filter(|it| *it < first_unknown);
        if let Some(blocks) = &mut self.blocks {
            // List one bundle past the manifest's window of bundle numbers, because only a later
            // bundle reveals that the window's last bundles are missing.
            for block in window.start / BLOCK_BUNDLES..=window.end / BLOCK_BUNDLES {
                if blocks.insert((writer, block)) {
                    let all = self.deployment.bundle_block(writer, block)?.into_iter();
                    self.listed
                        .extend(all.map(|it| ((writer, it.number), it.time)));
                }
            }
        }
        let newest = self
            .listed
            .range((writer, 0)..=(writer, u64::MAX))
            .next_back();
        let newest = newest.map_or(0, |((_, number), _)| *number);
        let mut found = Vec::new();
        for number in known.chain(unknown.take_while(|it| *it <= newest)) {
            match self.listed.get(&(writer, number)) {
                Some(time) if *time > at => break,
                Some(&time) => found.push(BundleName {
                    writer,
                    number,
                    time,
                }),
                None => {
                    let lost = self.deployment.missing(&bundle_pattern(writer, number));
                    faults.insert(lost.into());
                }
            }
        }
        Ok(found)
    }

    /// Returns a manifest's readable deltas up to time `until`, in order.
    pub(super) fn of(
        &mut self,
        name: &ManifestName,
        at: u64,
        faults: &mut BTreeSet<String>,
    ) -> Result<Vec<Spooled>, Error> {
        let deployment = self.deployment;
        let only = self.is_selective.then_some(name.stream);
        let mut wanted = self.window(name, at, faults)?;
        // Skip the bundles that are already in the spool, and mark the others as fetched.
        wanted
            .retain(|it| !self.fetched.contains(&(*it, None)) && self.fetched.insert((*it, only)));
        let wanted: Vec<_> = wanted
            .into_iter()
            .map(|it| (it, self.indexes.get(&it).cloned()))
            .collect();
        let fetch = |(bundle, index): &(BundleName, Option<Arc<[Part]>>)| match only {
            Some(stream) => fetch_part(deployment, &bundle.path(), index.clone(), stream),
            None => Ok((deployment.get(&bundle.path())?, None)),
        };
        deployment.fetch_each(&wanted, &fetch, &mut |place, fetched| {
            let bundle = wanted[place].0;
            let (content, index) = tolerate(fetched, faults)?.unwrap_or_default();
            match index {
                Some(index) => drop(self.indexes.insert(bundle, index)),
                None => drop(self.fetched.insert((bundle, None))),
            }
            let deltas = Delta::all_in(&content).ok_or_else(|| deployment.damaged(&bundle.path()));
            let deltas = tolerate(deltas, faults)?.unwrap_or_default();
            deltas.iter().try_for_each(|it| self.put_in_spool(it))
        })?;
        let key = [name.stream, name.generation, name.time];
        let all = self.spooled.range((key, 0)..=(key, u64::MAX));
        Ok(all.map(|it| *it.1).take_while(|it| it.time <= at).collect())
    }

    pub(super) fn changes(&mut self, delta: &Spooled) -> Result<Vec<u8>, Error> {
        let mut sealed = vec![0; delta.length];
        self.spool
            .seek(SeekFrom::Start(delta.offset))
            .map_err(spool_failure)?;
        self.spool.read_exact(&mut sealed).map_err(spool_failure)?;
        frames::open(&self.deployment.key, "spool", sealed)
    }

    fn put_in_spool(&mut self, delta: &Delta<'_>) -> Result<(), Error> {
        let sealed = frames::seal(&self.deployment.key, "spool", delta.changes);
        let offset = self.spool.seek(SeekFrom::End(0)).map_err(spool_failure)?;
        self.spool.write_all(&sealed).map_err(spool_failure)?;
        let spooled = Spooled {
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
            bundles::index(key, &name, &head)?.into()
        }
    };
    let Some(part) = index.iter().find(|it| it.streams.contains(&stream)) else {
        return Ok((Vec::new(), Some(index)));
    };
    let bytes = match head.get(part.range.clone()) {
        Some(bytes) => bytes.to_vec(),
        None => deployment.get_range(path, part.range.clone())?,
    };
    let content = part.open(key, &name, bytes)?;
    Ok((content, Some(index)))
}

fn spool_failure(error: io::Error) -> Error {
    Error::Unavailable(format!(
        "a temporary file cannot be used: {error}. Set TMPDIR to use another directory"
    ))
}
