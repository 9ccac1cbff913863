//! Object names under `PREFIX/DEPLOYMENT/`. Each number has 16 hexadecimal digits.
//!
//! ```text
//! streams/NUMBER/manifests/!GENERATION-!TIME-WRITER-FIRST_BUNDLE
//! streams/NUMBER/segments/GENERATION-RANDOM
//! bundles/WRITER-NUMBER-TIME
//! checkpoints/STORE/!NUMBER-TIME-WRITER-BASE-ATTEMPT
//! claims/STORE-COUNT-TIME-WRITER
//! keys/ID
//! discarded/WRITER
//! dismissed/LOSS
//! ```
//!
//! `!` is bitwise negation, which makes the newest object sort first. A *writer* is one run of one
//! server. A *manifest* is a full restore point of a stream, and the *deltas* that follow it are
//! stored in *bundles*, which all streams share. No name contains user-chosen text.

use std::ops::Range;

pub(crate) const STREAMS: &str = "streams/";
pub(crate) const BUNDLES: &str = "bundles/";
pub(crate) const CHECKPOINTS: &str = "checkpoints/";
pub(crate) const CLAIMS: &str = "claims/";
pub(crate) const KEYS: &str = "keys/";
pub(crate) const DISCARDED: &str = "discarded/";
pub(crate) const DISMISSED: &str = "dismissed/";

/// Number of consecutive bundles of a writer that may hold a manifest's deltas.
const WINDOW_BUNDLES: u64 = 2160;

/// The name of a manifest. A stream's later manifests compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManifestName {
    pub stream: u64,
    /// The parent manifest's generation plus one.
    pub generation: u64,
    pub time: u64,
    pub writer: u64,
    pub kind: ManifestKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ManifestKind {
    /// No deltas follow, so restoring an idle stream reads no bundle.
    Closed,
    /// Deltas may follow, starting with this bundle number. Bundle numbers start at 1.
    Open(u64),
    /// The stream was deleted or excluded. This end marker holds only its final erasures, as
    /// numbers.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The generation of the newest manifest when the segment was written.
    pub generation: u64,
    pub random: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BundleName {
    pub writer: u64,
    /// A writer numbers its bundles without gaps.
    pub number: u64,
    /// The time of the earliest delta.
    pub time: u64,
}

/// The name of a checkpoint. A store's later checkpoints compare greater, regardless of its clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointName {
    pub store: u64,
    /// The number of the store's previous checkpoint plus one.
    pub number: u64,
    /// When the server listed its streams.
    pub time: u64,
    pub writer: u64,
    /// The number of the full checkpoint that this one builds on. Equals `number` for a full
    /// checkpoint.
    pub base: u64,
    /// Counts the writer's upload attempts, so that a retry gets a different name.
    pub attempt: u64,
}

impl CheckpointName {
    pub fn path(&self) -> String {
        checkpoints_folder(self.store) + &join_numbers(&self.numbers())
    }

    pub(crate) fn numbers(&self) -> [u64; 5] {
        [
            !self.number,
            self.time,
            self.writer,
            self.base,
            self.attempt,
        ]
    }

    pub(crate) fn parse(store: u64, name: &str) -> Option<CheckpointName> {
        CheckpointName::from_numbers(store, split_numbers(name)?)
    }

    pub(crate) fn from_numbers(store: u64, numbers: [u64; 5]) -> Option<CheckpointName> {
        let [number, time, writer, base, attempt] = numbers;
        let name = CheckpointName {
            store,
            number: !number,
            time,
            writer,
            base,
            attempt,
        };
        (name.number < 1 << 63).then_some(name)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.base == self.number
    }
}

impl ManifestName {
    pub fn path(&self) -> String {
        manifests_folder(self.stream) + &join_numbers(&self.numbers())
    }

    pub(crate) fn numbers(&self) -> [u64; 4] {
        let bundle = match self.kind {
            ManifestKind::Closed => 0,
            ManifestKind::Open(first) => first,
            ManifestKind::End => u64::MAX,
        };
        [!self.generation, !self.time, self.writer, bundle]
    }

    pub(crate) fn parse(stream: u64, name: &str) -> Option<ManifestName> {
        ManifestName::from_numbers(stream, split_numbers(name)?)
    }

    pub(crate) fn from_numbers(stream: u64, numbers: [u64; 4]) -> Option<ManifestName> {
        let [generation, time, writer, bundle] = numbers;
        let kind = match bundle {
            0 => ManifestKind::Closed,
            u64::MAX => ManifestKind::End,
            first => ManifestKind::Open(first),
        };
        let name = ManifestName {
            stream,
            generation: !generation,
            time: !time,
            writer,
            kind,
        };
        (name.generation < 1 << 63).then_some(name)
    }

    /// The range of bundle numbers that may hold this manifest's deltas.
    pub(crate) fn window(&self) -> Range<u64> {
        match self.kind {
            ManifestKind::Open(first) => first..first.saturating_add(WINDOW_BUNDLES),
            ManifestKind::Closed | ManifestKind::End => 0..0,
        }
    }
}

impl SegmentName {
    pub fn path(&self, stream: u64) -> String {
        segments_folder(stream) + &join_numbers(&[self.generation, self.random])
    }

    pub(crate) fn parse(name: &str) -> Option<SegmentName> {
        split_numbers(name).map(|[generation, random]| SegmentName { generation, random })
    }
}

impl BundleName {
    pub fn path(&self) -> String {
        BUNDLES.to_owned() + &join_numbers(&[self.writer, self.number, self.time])
    }

    pub(crate) fn parse(name: &str) -> Option<BundleName> {
        split_numbers(name).map(|[writer, number, time]| BundleName {
            writer,
            number,
            time,
        })
    }
}

pub(crate) fn checkpoints_folder(store: u64) -> String {
    format!("{CHECKPOINTS}{store:016x}/")
}

/// Returns a wildcard name for a bundle whose time is unknown.
pub(crate) fn bundle_pattern(writer: u64, number: u64) -> String {
    format!("{BUNDLES}{}-*", join_numbers(&[writer, number]))
}

pub(crate) fn manifests_folder(stream: u64) -> String {
    format!("{STREAMS}{stream:016x}/manifests/")
}

pub(crate) fn segments_folder(stream: u64) -> String {
    format!("{STREAMS}{stream:016x}/segments/")
}

pub(crate) fn join_numbers(numbers: &[u64]) -> String {
    let words: Vec<String> = numbers
        .iter()
        .map(|value| format!("{value:016x}"))
        .collect();
    words.join("-")
}

/// Parses a name produced by [`join_numbers`]. Returns `None` for any other name.
pub(crate) fn split_numbers<const COUNT: usize>(name: &str) -> Option<[u64; COUNT]> {
    name.split('-')
        .map(parse_number)
        .collect::<Option<Vec<u64>>>()?
        .try_into()
        .ok()
}

/// Parses a name that is a single number.
pub fn parse_number(word: &str) -> Option<u64> {
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if word.len() != 16 || !word.bytes().all(is_digit) {
        return None;
    }
    u64::from_str_radix(word, 16).ok()
}
