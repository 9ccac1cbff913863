//! The contents of manifests and deltas. Each manifest and each delta is a restore point. A
//! manifest describes a stream's whole state, and a delta holds the changes since the previous
//! point.
//!
//! ```text
//! segment:  messages, encoded as log changes
//! manifest: account, stream, since | count, segments | alive, erased | changes
//! delta:    stream, generation and time of its manifest, index, time | changes
//! ```
//!
//! Numbers and strings use `base::codec`. Sets are 64-bit Roaring bitmaps in the portable format.

use super::names::{ManifestName, SegmentName};
use roaring::RoaringTreemap;
use std::collections::BTreeMap;
use trunkline_base::codec::{Decode, Encode};
use trunkline_log::{Change, Losses, SavedState, Sequence};

/// The part of a manifest that its successors build on.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub account: String,
    pub stream: String,
    /// The time of the stream's first point.
    pub first_point_time: u64,
    /// In ascending order, without overlap.
    pub segments: Vec<Segment>,
    /// The sequences of live messages.
    pub alive: RoaringTreemap,
    /// The sequences of erased messages, which no restore may bring back.
    pub erased: RoaringTreemap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    pub name: SegmentName,
    pub first: Sequence,
    pub last: Sequence,
    pub messages: u64,
    pub bytes: u64,
    /// The crc32c of the segment's last message.
    pub last_checksum: u64,
}

/// A restore point: the state of a stream at one moment.
#[derive(Debug, Default)]
pub struct Point {
    pub time: u64,
    pub inventory: Inventory,
    /// The messages after the last segment, encoded as changes. Some may have been removed.
    pub tail: Vec<u8>,
    pub states: BTreeMap<Box<[u8]>, SavedState>,
    pub next_sequence: Sequence,
    pub last_time: u64,
    /// Set only on points returned by a reader.
    pub position: Option<PointPosition>,
    /// If earlier deltas were lost, the time of the last point before the gap.
    pub broken_after: Option<u64>,
}

/// The position of a point among its stream's points: its manifest, and the number of deltas
/// applied on top of that manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PointPosition {
    pub manifest: ManifestName,
    pub deltas: u64,
}

/// The changes of one stream since its previous point.
#[derive(Clone, Copy, Debug)]
pub struct Delta<'a> {
    /// The stream, generation and time of the delta's manifest.
    pub manifest: [u64; 3],
    /// Number of deltas between the manifest and this delta.
    pub index: u64,
    pub time: u64,
    pub changes: &'a [u8],
}

impl Inventory {
    /// Returns one past the last sequence in any segment.
    pub(crate) fn segments_end(&self) -> Sequence {
        self.segments.last().map_or(1, |segment| segment.last + 1)
    }

    /// Counts the live messages in `segment`.
    pub(crate) fn alive_in(&self, segment: &Segment) -> u64 {
        self.alive.range_cardinality(segment.first..=segment.last)
    }

    /// Encodes the first part of a manifest.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_string(self.account.as_bytes());
        out.put_string(self.stream.as_bytes());
        out.put_varints(&[self.first_point_time, self.segments.len() as u64]);
        for segment in &self.segments {
            out.put_varints(&[
                segment.name.generation,
                segment.name.random,
                segment.first,
                segment.last,
            ]);
            out.put_varints(&[segment.messages, segment.bytes, segment.last_checksum]);
        }
        for set in [&self.alive, &self.erased] {
            set.serialize_into(&mut out)
                .expect("writing to a Vec cannot fail");
        }
        out
    }

    fn read(rest: &mut &[u8]) -> Option<Inventory> {
        let mut text = || String::from_utf8(rest.take_string()?.to_vec()).ok();
        let account = text()?;
        let stream = text()?;
        let [first_point_time, count] = rest.take_varints()?;
        let mut inventory = Inventory {
            account,
            stream,
            first_point_time,
            ..Inventory::default()
        };

        for _ in 0..count {
            let [
                generation,
                random,
                first,
                last,
                messages,
                bytes,
                last_checksum,
            ] = rest.take_varints()?;
            if first < inventory.segments_end()
                || !(first..u64::MAX).contains(&last)
                || messages == 0
            {
                return None;
            }
            let name = SegmentName { generation, random };
            inventory.segments.push(Segment {
                name,
                first,
                last,
                messages,
                bytes,
                last_checksum,
            });
        }

        inventory.alive = RoaringTreemap::deserialize_from(&mut *rest).ok()?;
        inventory.erased = RoaringTreemap::deserialize_from(rest).ok()?;
        Some(inventory)
    }
}

impl Point {
    /// Decodes a manifest. Returns `None` if `content` is malformed.
    pub fn from_manifest(time: u64, mut content: &[u8]) -> Option<Point> {
        let mut inventory = Inventory::read(&mut content)?;
        // `apply` would mark every message in the tail as alive, so set the manifest's own set
        // aside and restore it afterwards.
        let alive = std::mem::take(&mut inventory.alive);
        let next_sequence = inventory.segments_end();
        let mut point = Point {
            inventory,
            next_sequence,
            ..Point::default()
        };
        point.apply(time, content)?;
        point.inventory.alive = alive;
        (point.inventory.alive.max() < Some(point.next_sequence)).then_some(point)
    }

    /// Applies `changes` to advance to the next point. Returns `None` if they are malformed or
    /// cannot follow this point, which is then left partially updated.
    pub fn apply(&mut self, time: u64, changes: &[u8]) -> Option<()> {
        self.apply_with(time, changes, true)
    }

    pub(crate) fn apply_with(
        &mut self,
        time: u64,
        mut changes: &[u8],
        with_removals: bool,
    ) -> Option<()> {
        while !changes.is_empty() {
            match Change::read(&mut changes)? {
                Change::Append(next, _) | Change::SkipTo(next, _) if next < self.next_sequence => {
                    return None;
                }
                message @ Change::Append(sequence, _) => {
                    message.write(&mut self.tail);
                    self.inventory.alive.insert(sequence);
                    self.next_sequence = sequence + 1;
                }
                Change::SkipTo(next, last_time) => {
                    self.next_sequence = next;
                    self.last_time = last_time;
                }
                Change::Remove(first, last) if with_removals => {
                    self.inventory.alive.remove_range(first..=last);
                }
                Change::Remove(..) => {}
                Change::Erase(sequence) => drop(self.inventory.erased.insert(sequence)),
                Change::PutState(name, value) => {
                    let state = SavedState {
                        value: value.to_vec(),
                        changes: Vec::new(),
                    };
                    self.states.insert(name.into(), state);
                }
                Change::ChangeState(name, change) => {
                    self.states.get_mut(name)?.changes.push(change.to_vec())
                }
                Change::RemoveState(name) => drop(self.states.remove(name)),
            }
        }
        self.time = time;
        Some(())
    }

    /// Encodes this point as a manifest, leaving removed messages out of the tail.
    pub(crate) fn to_manifest(&self) -> Vec<u8> {
        let mut content = self.inventory.to_bytes();
        let tail = encoded_messages(&self.tail);
        for (_, bytes) in tail.filter(|(sequence, _)| self.inventory.alive.contains(*sequence)) {
            content.extend_from_slice(bytes);
        }

        for (name, state) in &self.states {
            Change::PutState(name, &state.value).write(&mut content);
            for change in &state.changes {
                Change::ChangeState(name, change).write(&mut content);
            }
        }
        Change::SkipTo(self.next_sequence, self.last_time).write(&mut content);
        content
    }

    /// The manifest of a point that a reader returned. Panics for any other point.
    pub(crate) fn manifest(&self) -> ManifestName {
        self.position
            .expect("a point returned by a reader has a position")
            .manifest
    }

    /// The losses that the stream had recorded at this point.
    pub fn losses(&self) -> Losses {
        Losses::from_states(&self.states)
    }

    /// Returns the segments that hold live messages of this point.
    pub fn needed_segments(&self) -> impl Iterator<Item = SegmentName> {
        let segments = self.inventory.segments.iter();
        segments
            .filter(|segment| self.inventory.alive_in(segment) > 0)
            .map(|segment| segment.name)
    }
}

impl<'a> Delta<'a> {
    pub(crate) fn write(&self, bundle: &mut Vec<u8>) {
        bundle.put_varints(&self.manifest);
        bundle.put_varints(&[self.index, self.time]);
        bundle.put_string(self.changes);
    }

    /// Decodes a sequence of deltas. Returns `None` if it is malformed.
    pub fn parse_all(mut bundle: &'a [u8]) -> Option<Vec<Delta<'a>>> {
        let mut deltas = Vec::new();
        while !bundle.is_empty() {
            let manifest = bundle.take_varints()?;
            let [index, time] = bundle.take_varints()?;
            deltas.push(Delta {
                manifest,
                index,
                time,
                changes: bundle.take_string()?,
            });
        }
        Some(deltas)
    }
}

/// Iterates over the messages of a segment or chunk, each with its encoded bytes.
pub(crate) fn encoded_messages(mut rest: &[u8]) -> impl Iterator<Item = (Sequence, &[u8])> {
    std::iter::from_fn(move || {
        let start = rest;
        match Change::read(&mut rest)? {
            Change::Append(sequence, _) => Some((sequence, &start[..start.len() - rest.len()])),
            _ => None,
        }
    })
}
