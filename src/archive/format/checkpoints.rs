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
use super::points::PointPosition;
use roaring::RoaringTreemap;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::codec::{Decode, Encode};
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
    pub catalog_revision: u64,
    pub next_bundle: u64,
    /// Time of the first bucket failure since this writer's previous checkpoint.
    pub failed_since: Option<u64>,
    pub records: BTreeMap<u64, StreamRecord>,
}

/// A stream that should exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamRecord {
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
    pub last_sequence: Sequence,
    /// The stream is known to have matched the point until this time.
    pub current_until: u64,
    /// The number of losses that the point lists. `None` if release 0.6 wrote the upload.
    pub losses: Option<u64>,
    /// The most recent setbacks that the store has detected.
    pub setbacks: Vec<Setback>,
    /// The last recorded point when the uploader resumed, and the first sequence that is newer than
    /// that point. If the point already had that sequence, the stream was set back. Not stored.
    pub(crate) possible_setback: Option<Setback>,
}

/// A rollback: the stream reuses sequences because its files were replaced with an older copy. The
/// stream cannot detect this, so it lists no loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Setback {
    /// The time of the last point before the setback.
    pub last_point_time: u64,
    /// The first sequence of that point that the stream no longer has, or has reused.
    pub first_lost: Sequence,
}

/// The encoded records of a checkpoint, keyed by stream number.
pub(crate) type EncodedRecords = BTreeMap<u64, Vec<u8>>;

impl Upload {
    pub fn position(&self) -> PointPosition {
        PointPosition {
            manifest: self.manifest,
            deltas: self.bundles.len(),
        }
    }

    /// Returns a copy of this upload that inherits the setbacks of `previous`, the upload that it
    /// replaces in the store's record. Adds a new setback if the last sequence has decreased, or if
    /// `possible_setback` names a sequence that `previous` had.
    pub(crate) fn with_setbacks_from(&self, previous: Option<&Upload>) -> Upload {
        let mut upload = self.clone();
        upload.possible_setback = None;
        let Some(previous) = previous else {
            return upload;
        };

        let mut first_lost = self.last_sequence + 1;
        if let Some(possible) = self.possible_setback
            && possible.last_point_time == previous.time
        {
            first_lost = first_lost.min(possible.first_lost);
        }

        upload.setbacks.clone_from(&previous.setbacks);
        if first_lost <= previous.last_sequence {
            upload.setbacks.push(Setback {
                last_point_time: previous.time,
                first_lost,
            });
        }

        let surplus = upload.setbacks.len().saturating_sub(SETBACKS_MAX);
        upload.setbacks.drain(..surplus);
        upload
    }

    fn write(&self, checkpoint: &Checkpoint, out: &mut Vec<u8>) {
        let encode_default = |value: u64, default_value: u64| {
            if value == default_value {
                0
            } else {
                value.max(1)
            }
        };

        out.put_varints(&self.manifest.numbers());
        out.put_varints(&[self.time, self.messages, self.last_sequence]);
        out.put_varint(encode_default(self.current_until, checkpoint.name.time));
        out.put_varint(encode_default(self.bundles_end, checkpoint.next_bundle));
        self.bundles
            .serialize_into(&mut *out)
            .expect("writing to a Vec cannot fail");

        let segments = self.segments.as_deref();
        let segments = segments.filter(|names| names.len() <= SEGMENTS_MAX);
        out.put_varint(segments.map_or(0, |names| names.len() as u64 + 1));
        for name in segments.unwrap_or_default() {
            out.put_varints(&[name.generation, name.random]);
        }

        if let Some(losses) = self.losses {
            out.put_varint(losses);
            for setback in &self.setbacks {
                out.put_varints(&[setback.last_point_time, setback.first_lost]);
            }
        }
    }

    fn read(stream: u64, checkpoint: &Checkpoint, mut rest: &[u8]) -> Option<Upload> {
        let decode_default =
            |value: u64, default_value: u64| if value == 0 { default_value } else { value };
        let manifest = ManifestName::from_numbers(stream, rest.take_varints()?)?;
        let [time, messages, last_sequence, current_until, bundles_end] = rest.take_varints()?;
        let bundles = RoaringTreemap::deserialize_from(&mut rest).ok()?;

        let count = rest.take_varint()?;
        // `count` is the number of segments plus one, or 0 if they are omitted.
        let segments = (1..count).map(|_| {
            let [generation, random] = rest.take_varints()?;
            Some(SegmentName { generation, random })
        });
        let segments: Arc<[SegmentName]> = segments.collect::<Option<_>>()?;

        Some(Upload {
            manifest,
            bundles,
            bundles_end: decode_default(bundles_end, checkpoint.next_bundle),
            segments: (count > 0).then_some(segments),
            time,
            messages,
            last_sequence,
            current_until: decode_default(current_until, checkpoint.name.time),
            losses: rest.take_varint(),
            setbacks: std::iter::from_fn(|| rest.take_varints())
                .map(|[last_point_time, first_lost]| Setback {
                    last_point_time,
                    first_lost,
                })
                .collect(),
            possible_setback: None,
        })
    }
}

impl StreamRecord {
    pub(crate) fn to_bytes(&self, checkpoint: &Checkpoint) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_string(self.account.as_bytes());
        out.put_string(self.name.as_bytes());
        out.put_varints(&[self.created, self.is_excluded.into()]);
        if let Some(upload) = &self.upload {
            upload.write(checkpoint, &mut out);
        }
        out
    }

    fn read(stream: u64, checkpoint: &Checkpoint, mut rest: &[u8]) -> Option<StreamRecord> {
        let mut text = || String::from_utf8(rest.take_string()?.to_vec()).ok();
        let account = text()?;
        let name = text()?;
        let [created, is_excluded] = rest.take_varints()?;
        Some(StreamRecord {
            account,
            name,
            created,
            is_excluded: is_excluded != 0,
            upload: match rest {
                [] => None,
                _ => Some(Upload::read(stream, checkpoint, rest)?),
            },
        })
    }
}

impl Checkpoint {
    /// Encodes a checkpoint with this header and `records`, omitting records that equal those in
    /// `base`.
    pub(crate) fn write(
        &self,
        records: &EncodedRecords,
        base: Option<&(CheckpointName, EncodedRecords)>,
    ) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varints(&[self.interval, self.catalog_revision, self.next_bundle]);
        out.put_varint(self.failed_since.unwrap_or(0));

        if let Some((name, previous)) = base {
            out.put_varints(&name.numbers());
            for removed in previous
                .keys()
                .filter(|stream| !records.contains_key(stream))
            {
                out.put_varint(*removed);
                out.put_string(b"");
            }
        }

        for (stream, record) in records {
            if base.is_none_or(|(_, previous)| previous.get(stream) != Some(record)) {
                out.put_varint(*stream);
                out.put_string(record);
            }
        }
        out
    }

    /// Returns the name of the full checkpoint that `content` builds on, if any.
    pub fn base_of(name: &CheckpointName, content: &[u8]) -> Option<CheckpointName> {
        Checkpoint::read_header(*name, &mut { content })?.1
    }

    /// Decodes a checkpoint. `base` is the name and content of [`Checkpoint::base_of`]. Returns
    /// `None` if either is damaged.
    pub fn read(
        name: CheckpointName,
        mut content: &[u8],
        base: Option<(CheckpointName, &[u8])>,
    ) -> Option<Checkpoint> {
        let (mut checkpoint, _) = Checkpoint::read_header(name, &mut content)?;
        if let Some((name, mut previous)) = base {
            Checkpoint::read_header(name, &mut previous)?;
            checkpoint.read_records(previous)?;
        }
        checkpoint.read_records(content)?;
        Some(checkpoint)
    }

    fn read_header(
        name: CheckpointName,
        rest: &mut &[u8],
    ) -> Option<(Checkpoint, Option<CheckpointName>)> {
        let [interval, catalog_revision, next_bundle, failed_since] = rest.take_varints()?;
        let base = if name.is_full() {
            None
        } else {
            Some(CheckpointName::from_numbers(
                name.store,
                rest.take_varints()?,
            )?)
        };

        let checkpoint = Checkpoint {
            name,
            interval,
            catalog_revision,
            next_bundle,
            failed_since: Some(failed_since).filter(|since| *since > 0),
            records: BTreeMap::new(),
        };
        Some((checkpoint, base))
    }

    fn read_records(&mut self, mut rest: &[u8]) -> Option<()> {
        while !rest.is_empty() {
            match (rest.take_varint()?, rest.take_string()?) {
                (stream, []) => self.records.remove(&stream),
                (stream, bytes) => {
                    let record = StreamRecord::read(stream, self, bytes)?;
                    self.records.insert(stream, record)
                }
            };
        }
        Some(())
    }
}
