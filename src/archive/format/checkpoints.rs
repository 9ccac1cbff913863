//! A *checkpoint* is one server's record of what the bucket should contain: all streams of the
//! deployment, and the latest restore point that this server has uploaded for each.
//!
//! ```text
//! checkpoint: interval, catalog, next bundle, failed since | the name of its base, if it has one
//!             | for each stream: number, record; an empty record removes the base's record
//! record:     account, name | created, is excluded | upload, if there is one
//! upload:     the name of the manifest | time, messages, last, current until, end of bundles
//!             | bundles | segment count + 1, or 0 if segments are omitted | segments
//!             | from version 3 on: the count of losses | for each setback: time, first lost
//! ```
//!
//! In an upload, 0 stands for the checkpoint's own time or next bundle. The record of an idle
//! stream therefore does not change, and only a *full* checkpoint repeats it.

use super::names::{CheckpointName, ManifestName, SegmentName};
use super::points::Place;
use roaring::RoaringTreemap;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::codec::{Put, Take};
use trunkline_log::Sequence;

/// Maximum number of segments listed in an upload. A stream with more segments lists them only in
/// its manifest, which is small relative to such a stream.
const SEGMENTS_MAX: usize = 16;
const SETBACKS_MAX: usize = 16;

/// A decoded checkpoint. Times are nanoseconds since the Unix epoch.
#[derive(Clone, Debug, Default)]
pub struct Checkpoint {
    pub name: CheckpointName,
    /// Nanoseconds between two stream lists on the writing server.
    pub interval: u64,
    /// The revision of the cluster's catalog.
    pub catalog: u64,
    pub next_bundle: u64,
    /// Time of the first bucket failure since this writer's previous checkpoint.
    pub failed_since: Option<u64>,
    pub records: BTreeMap<u64, Record>,
}

/// A stream that should exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub account: String,
    pub name: String,
    pub created: u64,
    /// Whether the stream's metadata excludes it from the archive.
    pub is_excluded: bool,
    pub upload: Option<Upload>,
}

/// The latest point of a stream that one store has uploaded, and the objects that it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upload {
    pub manifest: ManifestName,
    /// The bundles that hold the point's deltas, one delta each. No other bundle before
    /// `bundles_end` has a delta for this manifest.
    pub bundles: RoaringTreemap,
    pub bundles_end: u64,
    /// `None` if the segments are listed only in the manifest.
    pub segments: Option<Arc<[SegmentName]>>,
    pub time: u64,
    pub messages: u64,
    pub last: Sequence,
    /// The stream is known to have matched the point until this time.
    pub whole_until: u64,
    /// The number of losses that the point lists. `None` if release 0.6 wrote the upload.
    pub losses: Option<u64>,
    /// The most recent setbacks that the store has detected.
    pub setbacks: Vec<Setback>,
}

/// A rollback: the stream's last sequence decreased because its files were replaced with an older
/// copy. The stream cannot detect this, so it lists no loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Setback {
    /// The time of the last point before the setback.
    pub before: u64,
    /// One past the last sequence of the first point after the setback.
    pub first: Sequence,
}

/// The encoded records of a checkpoint, keyed by stream number.
pub(crate) type Encoded = BTreeMap<u64, Vec<u8>>;

impl Upload {
    pub fn place(&self) -> Place {
        Place {
            manifest: self.manifest,
            deltas: self.bundles.len(),
        }
    }

    /// Returns a copy of this upload that inherits the setbacks of `previous`, the upload that it
    /// replaces in the store's record. Adds a new setback if the last sequence has decreased.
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
            .expect("writing to a Vec cannot fail");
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
        // `count` is the number of segments plus one, or 0 if they are omitted.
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
    /// Encodes a checkpoint with this header and `records`, omitting records that equal those in
    /// `base`.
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

    /// Returns the name of the full checkpoint that `content` builds on, if any.
    pub fn base_of(name: &CheckpointName, content: &[u8]) -> Option<CheckpointName> {
        Checkpoint::read_head(*name, &mut { content })?.1
    }

    /// Decodes a checkpoint. `base` is the name and content of [`Checkpoint::base_of`]. Returns
    /// `None` if either is damaged.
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
