//! The names of objects below `PREFIX/DEPLOYMENT/`. Each number has 16 hexadecimal digits.
//!
//! ```text
//! streams/NUMBER/manifests/!GENERATION-!TIME-WRITER-FIRST_BUNDLE    ! inverts: the newest is first
//! streams/NUMBER/segments/GENERATION-RANDOM
//! bundles/WRITER-NUMBER-TIME
//! checkpoints/STORE/!NUMBER-TIME-WRITER-BASE-ATTEMPT
//! claims/STORE-COUNT-TIME-WRITER
//! keys/ID
//! discarded/WRITER
//! dismissed/LOSS
//! ```
//!
//! A *writer* is one start of one server. No name has a text that a user has chosen.

use std::ops::Range;

pub(crate) const STREAMS: &str = "streams/";
pub(crate) const BUNDLES: &str = "bundles/";
pub(crate) const CHECKPOINTS: &str = "checkpoints/";
pub(crate) const CLAIMS: &str = "claims/";
pub(crate) const KEYS: &str = "keys/";
pub(crate) const DISCARDED: &str = "discarded/";
pub(crate) const DISMISSED: &str = "dismissed/";

/// The deltas of a manifest are among so many bundles of its writer.
const WINDOW: u64 = 2160;

/// Later manifests of a stream are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManifestName {
    pub stream: u64,
    /// One more than that of the manifest from which it was made.
    pub generation: u64,
    pub time: u64,
    pub writer: u64,
    pub kind: ManifestKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ManifestKind {
    /// No delta follows, so the restore of an idle stream reads no bundle.
    Closed,
    /// Deltas may follow, from the bundle with this number on. The first bundle is 1.
    Open(u64),
    /// The stream is deleted or excluded. The object has only its last erasures, as numbers.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// That of the newest manifest when the segment was written.
    pub generation: u64,
    pub random: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BundleName {
    pub writer: u64,
    /// A writer leaves none out.
    pub number: u64,
    /// That of its earliest delta.
    pub time: u64,
}

/// Later checkpoints of a store are greater, whatever its clock has said.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointName {
    pub store: u64,
    /// One more than that of the store's last checkpoint.
    pub number: u64,
    /// When its server has listed its streams.
    pub time: u64,
    pub writer: u64,
    /// The number of the full checkpoint on which it builds, or else its own.
    pub base: u64,
    /// Counts the uploads of its writer, so that a second attempt has another name.
    pub attempt: u64,
}

impl CheckpointName {
    pub fn path(&self) -> String {
        checkpoints_of(self.store) + &join(&self.numbers())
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
        CheckpointName::of_numbers(store, split(name)?)
    }

    pub(crate) fn of_numbers(store: u64, numbers: [u64; 5]) -> Option<CheckpointName> {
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
        manifests_of(self.stream) + &join(&self.numbers())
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
        ManifestName::of_numbers(stream, split(name)?)
    }

    pub(crate) fn of_numbers(stream: u64, numbers: [u64; 4]) -> Option<ManifestName> {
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

    /// The numbers of the bundles that may have its deltas.
    pub(crate) fn window(&self) -> Range<u64> {
        match self.kind {
            ManifestKind::Open(first) => first..first.saturating_add(WINDOW),
            ManifestKind::Closed | ManifestKind::End => 0..0,
        }
    }
}

impl SegmentName {
    pub fn path(&self, stream: u64) -> String {
        segments_of(stream) + &join(&[self.generation, self.random])
    }

    pub(crate) fn parse(name: &str) -> Option<SegmentName> {
        split(name).map(|[generation, random]| SegmentName { generation, random })
    }
}

impl BundleName {
    pub fn path(&self) -> String {
        BUNDLES.to_owned() + &join(&[self.writer, self.number, self.time])
    }

    pub(crate) fn parse(name: &str) -> Option<BundleName> {
        split(name).map(|[writer, number, time]| BundleName {
            writer,
            number,
            time,
        })
    }
}

pub(crate) fn checkpoints_of(store: u64) -> String {
    format!("{CHECKPOINTS}{store:016x}/")
}

/// The name of a bundle whose time is not known.
pub(crate) fn bundle_pattern(writer: u64, number: u64) -> String {
    format!("{BUNDLES}{}-*", join(&[writer, number]))
}

pub(crate) fn manifests_of(stream: u64) -> String {
    format!("{STREAMS}{stream:016x}/manifests/")
}

pub(crate) fn segments_of(stream: u64) -> String {
    format!("{STREAMS}{stream:016x}/segments/")
}

pub(crate) fn join(numbers: &[u64]) -> String {
    let words: Vec<String> = numbers.iter().map(|it| format!("{it:016x}")).collect();
    words.join("-")
}

/// `None` unless [`join`] has written the name.
pub(crate) fn split<const COUNT: usize>(name: &str) -> Option<[u64; COUNT]> {
    name.split('-')
        .map(number)
        .collect::<Option<Vec<u64>>>()?
        .try_into()
        .ok()
}

/// A name that is one number.
pub fn number(word: &str) -> Option<u64> {
    let is_ours = word.len() == 16
        && word
            .bytes()
            .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    u64::from_str_radix(word, 16).ok().filter(|_| is_ours)
}
