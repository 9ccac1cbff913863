//! A *checkpoint* is one server's record of what the bucket should have: all streams of the
//! deployment, and the last point of each that the server has uploaded.
//!
//! ```text
//! checkpoint: interval, catalog, next bundle, failed since | the name of its base, if it has one
//!             | for each stream: number, record; an empty record removes that of the base
//! record:     account, name | created, is excluded | upload, if there is one
//! upload:     the name of the manifest | time, messages, last, whole until, end of bundles
//!             | bundles | the count of segments and one, or 0 if they are left out | segments
//!             | from version 3 on: the count of losses | for each setback: before, first
//! ```
//!
//! In an upload, 0 stands for the time or the next bundle of the checkpoint. So the record of an
//! idle stream stays the same, and only a *full* checkpoint repeats it.

use super::names::{CheckpointName, ManifestName, SegmentName};
use super::points::Place;
use roaring::RoaringTreemap;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::codec::{Put, Take};
use trunkline_log::Sequence;

/// The manifest of a stream with more segments is small beside the stream.
const SEGMENTS_MAX: usize = 16;
const SETBACKS_MAX: usize = 16;

/// Times are nanoseconds since the Unix epoch.
#[derive(Clone, Debug, Default)]
pub struct Checkpoint {
    pub name: CheckpointName,
    /// The nanoseconds between two lists of its server.
    pub interval: u64,
    /// Counts the changes of a cluster's catalog.
    pub catalog: u64,
    pub next_bundle: u64,
    /// The first failure of the bucket since the last checkpoint of its writer.
    pub failed_since: Option<u64>,
    pub records: BTreeMap<u64, Record>,
}

/// A stream that should exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub account: String,
    pub name: String,
    pub created: u64,
    /// Its metadata keeps it out of the archive.
    pub is_excluded: bool,
    pub upload: Option<Upload>,
}

/// The last point of a stream that one store has uploaded, and the objects that it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upload {
    pub manifest: ManifestName,
    /// The bundles with its deltas, one in each. The bundles before `bundles_end` have no others.
    pub bundles: RoaringTreemap,
    pub bundles_end: u64,
    /// `None` if only the manifest lists them.
    pub segments: Option<Arc<[SegmentName]>>,
    pub time: u64,
    pub messages: u64,
    pub last: Sequence,
    /// The stream has equalled the point until this time.
    pub whole_until: u64,
    /// The number of losses that the point lists. `None` if release 0.6 wrote the upload.
    pub losses: Option<u64>,
    /// The latest ones that its store has noticed.
    pub setbacks: Vec<Setback>,
}

/// A stream's last sequence went backwards, because its files were replaced with an older copy.
/// The stream cannot know that, so it lists no loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Setback {
    /// The time of the last point before it.
    pub before: u64,
    /// The sequence after the last one of the first point after it.
    pub first: Sequence,
}

/// The records of a checkpoint as they are written, by the numbers of their streams.
pub(crate) type Encoded = BTreeMap<u64, Vec<u8>>;

impl Upload {
    pub fn place(&self) -> Place {
        Place {
            manifest: self.manifest,
            deltas: self.bundles.len(),
        }
    }

    /// This upload as the successor of `earlier` in the same store's record.
    pub(crate) fn succeeding(&self, earlier: Option<&Upload>) -> Upload {
        let mut own = self.clone();
        if let Some(earlier) = earlier {
            own.setbacks.clone_from(&earlier.setbacks);
            if own.last < earlier.last {
                own.setbacks.push(Setback {
                    before: earlier.time,
                    first: own.last + 1,
                });
            }
            own.setbacks
                .drain(..own.setbacks.len().saturating_sub(SETBACKS_MAX));
        }
        own
    }

    fn write(&self, head: &Checkpoint, out: &mut Vec<u8>) {
        let unless = |value: u64, usual: u64| if value == usual { 0 } else { value.max(1) };
        out.numbers(&self.manifest.numbers());
        out.numbers(&[self.time, self.messages, self.last]);
        out.number(unless(self.whole_until, head.name.time));
        out.number(unless(self.bundles_end, head.next_bundle));
        self.bundles
            .serialize_into(&mut *out)
            .expect("a vector takes all bytes");
        let segments = self.segments.as_deref();
        let segments = segments.filter(|it| it.len() <= SEGMENTS_MAX);
        out.number(segments.map_or(0, |it| it.len() as u64 + 1));
        for name in segments.unwrap_or_default() {
            out.numbers(&[name.generation, name.random]);
        }
        if let Some(losses) = self.losses {
            out.number(losses);
            for setback in &self.setbacks {
                out.numbers(&[setback.before, setback.first]);
            }
        }
    }

    fn read(stream: u64, head: &Checkpoint, mut rest: &[u8]) -> Option<Upload> {
        let or = |value: u64, usual: u64| if value == 0 { usual } else { value };
        let manifest = ManifestName::of_numbers(stream, rest.numbers()?)?;
        let [time, messages, last, whole_until, bundles_end] = rest.numbers()?;
        let bundles = RoaringTreemap::deserialize_from(&mut rest).ok()?;
        let count = rest.number()?;
        let segments = (1..count).map(|_| {
            let [generation, random] = rest.numbers()?;
            Some(SegmentName { generation, random })
        });
        let segments: Arc<[SegmentName]> = segments.collect::<Option<_>>()?;
        Some(Upload {
            manifest,
            bundles,
            bundles_end: or(bundles_end, head.next_bundle),
            segments: (count > 0).then_some(segments),
            time,
            messages,
            last,
            whole_until: or(whole_until, head.name.time),
            losses: rest.number(),
            setbacks: std::iter::from_fn(|| rest.numbers())
                .map(|[before, first]| Setback { before, first })
                .collect(),
        })
    }
}

impl Record {
    pub(crate) fn to_bytes(&self, head: &Checkpoint) -> Vec<u8> {
        let mut out = Vec::new();
        out.string(self.account.as_bytes());
        out.string(self.name.as_bytes());
        out.numbers(&[self.created, self.is_excluded.into()]);
        if let Some(upload) = &self.upload {
            upload.write(head, &mut out);
        }
        out
    }

    fn read(stream: u64, head: &Checkpoint, mut rest: &[u8]) -> Option<Record> {
        let mut text = || String::from_utf8(rest.string()?.to_vec()).ok();
        let account = text()?;
        let name = text()?;
        let [created, is_excluded] = rest.numbers()?;
        Some(Record {
            account,
            name,
            created,
            is_excluded: is_excluded != 0,
            upload: match rest {
                [] => None,
                _ => Some(Upload::read(stream, head, rest)?),
            },
        })
    }
}

impl Checkpoint {
    /// The content of a checkpoint with this head and these records. It has only what differs from
    /// its `base`.
    pub(crate) fn write(
        &self,
        records: &Encoded,
        base: Option<&(CheckpointName, Encoded)>,
    ) -> Vec<u8> {
        let mut out = Vec::new();
        out.numbers(&[self.interval, self.catalog, self.next_bundle]);
        out.number(self.failed_since.unwrap_or(0));
        if let Some((name, earlier)) = base {
            out.numbers(&name.numbers());
            for gone in earlier.keys().filter(|it| !records.contains_key(it)) {
                out.number(*gone);
                out.string(b"");
            }
        }
        for (stream, record) in records {
            if base.is_none_or(|(_, earlier)| earlier.get(stream) != Some(record)) {
                out.number(*stream);
                out.string(record);
            }
        }
        out
    }

    /// The full checkpoint on which this content builds. `None` if it names none.
    pub fn base_of(name: &CheckpointName, content: &[u8]) -> Option<CheckpointName> {
        Checkpoint::read_head(*name, &mut { content })?.1
    }

    /// `base` is the name and the content of [`Checkpoint::base_of`]. `None` if either is damaged.
    pub fn read(
        name: CheckpointName,
        mut content: &[u8],
        base: Option<(CheckpointName, &[u8])>,
    ) -> Option<Checkpoint> {
        let (mut own, _) = Checkpoint::read_head(name, &mut content)?;
        if let Some((name, mut earlier)) = base {
            Checkpoint::read_head(name, &mut earlier)?;
            own.read_records(earlier)?;
        }
        own.read_records(content)?;
        Some(own)
    }

    fn read_head(
        name: CheckpointName,
        rest: &mut &[u8],
    ) -> Option<(Checkpoint, Option<CheckpointName>)> {
        let [interval, catalog, next_bundle, failed_since] = rest.numbers()?;
        let base = if name.is_full() {
            None
        } else {
            Some(CheckpointName::of_numbers(name.store, rest.numbers()?)?)
        };
        let own = Checkpoint {
            name,
            interval,
            catalog,
            next_bundle,
            failed_since: Some(failed_since).filter(|it| *it > 0),
            records: BTreeMap::new(),
        };
        Some((own, base))
    }

    fn read_records(&mut self, mut rest: &[u8]) -> Option<()> {
        while !rest.is_empty() {
            match (rest.number()?, rest.string()?) {
                (stream, []) => self.records.remove(&stream),
                (stream, bytes) => {
                    let record = Record::read(stream, self, bytes)?;
                    self.records.insert(stream, record)
                }
            };
        }
        Some(())
    }
}
