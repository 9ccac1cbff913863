//! The contents of manifests and deltas. Each manifest and each delta is a restore point.
//!
//! ```text
//! segment:  messages, as the changes of a log
//! manifest: account, stream, since | count, segments | alive, erased | changes
//! delta:    stream, generation and time of its manifest, index, time | changes
//! ```
//!
//! Numbers and strings are those of `base::codec`. Sets are portable Roaring bitmaps of 64 bits.

use super::names::{ManifestName, SegmentName};
use roaring::RoaringTreemap;
use std::collections::BTreeMap;
use trunkline_base::codec::{Put, Take};
use trunkline_log::{Change, Losses, SavedState, Sequence};

/// The part of a manifest that its successors build on.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub account: String,
    pub stream: String,
    /// The time of the stream's first point.
    pub since: u64,
    /// They ascend, and do not overlap.
    pub segments: Vec<Segment>,
    /// The sequences that have a message.
    pub alive: RoaringTreemap,
    /// The sequences that no restore may bring back.
    pub erased: RoaringTreemap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    pub name: SegmentName,
    pub first: Sequence,
    pub last: Sequence,
    pub messages: u64,
    pub bytes: u64,
    /// The crc32c of its last message.
    pub last_checksum: u64,
}

/// A stream at one moment.
#[derive(Debug, Default)]
pub struct Point {
    pub time: u64,
    pub inventory: Inventory,
    /// The messages behind the last segment, as changes. Some of them may not be alive.
    pub tail: Vec<u8>,
    pub states: BTreeMap<Box<[u8]>, SavedState>,
    pub next: Sequence,
    pub last_time: u64,
    /// `None` unless a reader has found it.
    pub place: Option<Place>,
    /// Deltas before it are lost: the time of the last point before them.
    pub broken_after: Option<u64>,
}

/// Where a point stands in the succession of its stream's points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub manifest: ManifestName,
    pub deltas: u64,
}

/// The changes of one stream since its previous point.
#[derive(Clone, Copy, Debug)]
pub struct Delta<'a> {
    /// The stream, the generation and the time of its manifest.
    pub manifest: [u64; 3],
    /// How many deltas lie between that manifest and this one.
    pub index: u64,
    pub time: u64,
    pub changes: &'a [u8],
}

impl Inventory {
    /// No segment has this sequence, or a later one.
    pub(crate) fn segments_end(&self) -> Sequence {
        self.segments.last().map_or(1, |it| it.last + 1)
    }

    pub(crate) fn alive_in(&self, segment: &Segment) -> u64 {
        self.alive.range_cardinality(segment.first..=segment.last)
    }

    /// The beginning of a manifest.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.string(self.account.as_bytes());
        out.string(self.stream.as_bytes());
        out.numbers(&[self.since, self.segments.len() as u64]);
        for it in &self.segments {
            out.numbers(&[it.name.generation, it.name.random, it.first, it.last]);
            out.numbers(&[it.messages, it.bytes, it.last_checksum]);
        }
        for set in [&self.alive, &self.erased] {
            set.serialize_into(&mut out)
                .expect("a vector takes all bytes");
        }
        out
    }

    fn read(rest: &mut &[u8]) -> Option<Inventory> {
        let mut text = || String::from_utf8(rest.string()?.to_vec()).ok();
        let account = text()?;
        let stream = text()?;
        let [since, count] = rest.numbers()?;
        let mut own = Inventory {
            account,
            stream,
            since,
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
            ] = rest.numbers()?;
            if first < own.segments_end() || !(first..u64::MAX).contains(&last) || messages == 0 {
                return None;
            }
            let name = SegmentName { generation, random };
            own.segments.push(Segment {
                name,
                first,
                last,
                messages,
                bytes,
                last_checksum,
            });
        }
        own.alive = RoaringTreemap::deserialize_from(&mut *rest).ok()?;
        own.erased = RoaringTreemap::deserialize_from(rest).ok()?;
        Some(own)
    }
}

impl Point {
    /// `None` if the content is no manifest.
    pub fn of_manifest(time: u64, mut content: &[u8]) -> Option<Point> {
        let mut inventory = Inventory::read(&mut content)?;
        let alive = std::mem::take(&mut inventory.alive);
        let next = inventory.segments_end();
        let mut point = Point {
            inventory,
            next,
            ..Point::default()
        };
        point.apply(time, content)?;
        point.inventory.alive = alive;
        (point.inventory.alive.max() < Some(point.next)).then_some(point)
    }

    /// Makes it the next point. `None` if these are no changes that can follow, which leaves it
    /// half changed.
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
                Change::Append(next, _) | Change::SkipTo(next, _) if next < self.next => {
                    return None;
                }
                message @ Change::Append(sequence, _) => {
                    message.write(&mut self.tail);
                    self.inventory.alive.insert(sequence);
                    self.next = sequence + 1;
                }
                Change::SkipTo(next, last_time) => (self.next, self.last_time) = (next, last_time),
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

    /// The content of a manifest that equals it, and has no bytes of removed messages in its tail.
    pub(crate) fn to_manifest(&self) -> Vec<u8> {
        let mut content = self.inventory.to_bytes();
        let tail = encoded_messages(&self.tail);
        for (_, bytes) in tail.filter(|it| self.inventory.alive.contains(it.0)) {
            content.extend_from_slice(bytes);
        }
        for (name, state) in &self.states {
            Change::PutState(name, &state.value).write(&mut content);
            for change in &state.changes {
                Change::ChangeState(name, change).write(&mut content);
            }
        }
        Change::SkipTo(self.next, self.last_time).write(&mut content);
        content
    }

    /// The losses that the stream had recorded at this point.
    pub fn losses(&self) -> Losses {
        Losses::among(&self.states)
    }

    /// The segments that have any of its messages.
    pub fn needed_segments(&self) -> impl Iterator<Item = SegmentName> {
        let all = self.inventory.segments.iter();
        all.filter(|it| self.inventory.alive_in(it) > 0)
            .map(|it| it.name)
    }
}

impl<'a> Delta<'a> {
    pub(crate) fn write(&self, bundle: &mut Vec<u8>) {
        bundle.numbers(&self.manifest);
        bundle.numbers(&[self.index, self.time]);
        bundle.string(self.changes);
    }

    /// `None` unless the content is a row of deltas.
    pub fn all_in(mut bundle: &'a [u8]) -> Option<Vec<Delta<'a>>> {
        let mut all = Vec::new();
        while !bundle.is_empty() {
            let manifest = bundle.numbers()?;
            let [index, time] = bundle.numbers()?;
            all.push(Delta {
                manifest,
                index,
                time,
                changes: bundle.string()?,
            });
        }
        Some(all)
    }
}

/// The messages of a segment or a chunk, each with its bytes.
pub(crate) fn encoded_messages(mut rest: &[u8]) -> impl Iterator<Item = (Sequence, &[u8])> {
    std::iter::from_fn(move || {
        let before = rest;
        match Change::read(&mut rest)? {
            Change::Append(sequence, _) => Some((sequence, &before[..before.len() - rest.len()])),
            _ => None,
        }
    })
}
