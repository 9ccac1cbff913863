//! Determines which states (named values in the log) may have lost a record to damage. *Control
//! path.*
//!
//! Damaged bytes often still show what kind of record they were. A message or commit affects no
//! state. A state record with a recognisable name affects that state. Anything else is a *gap*,
//! which may have held any record.
//!
//! Only the kind and name of a damaged record are used.

use crate::format::checkpoint::SavedState;
use crate::format::file_op::FileNumber;
use crate::format::record::{self, Record, Salt, length};
use crate::report::{Doubt, FileOffset};
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// Tracks the state records, and the damage between them.
#[derive(Debug, Default)]
pub(crate) struct SuspectStates {
    /// The locations of each state's value and changes.
    places: BTreeMap<Box<[u8]>, Vec<FileOffset>>,
    /// The states with a damaged record, and that record's file.
    hit: BTreeMap<Box<[u8]>, FileNumber>,
    /// For each state whose changes were found without a value, the location of its last change.
    orphans: BTreeMap<Box<[u8]>, FileOffset>,
    pub(crate) gaps: Vec<FileOffset>,
}

/// The most serious kind of record that damaged bytes may have held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DamagedKind {
    /// Messages and commits.
    Messages,
    /// A state record with a recognisable name.
    State,
    /// A removal, or an unknown record.
    Unknown,
}

impl SuspectStates {
    /// Registers an intact record.
    pub(crate) fn note(&mut self, record: &Record<'_>, place: FileOffset) {
        match *record {
            Record::PutState { name, .. } => {
                self.forget(name);
                self.places.insert(name.into(), vec![place]);
            }
            Record::RemoveState { name } => self.forget(name),
            Record::ChangeState { name, .. } => match self.places.get_mut(name) {
                Some(places) => places.push(place),
                None => {
                    self.orphans.insert(name.into(), place);
                }
            },
            _ => {}
        }
    }

    pub(crate) fn forget(&mut self, name: &[u8]) {
        self.places.remove(name);
        self.hit.remove(name);
        self.orphans.remove(name);
    }

    /// Whether a record of this state may have been lost after `place`.
    pub(super) fn has_loss_after(&self, name: &[u8], place: FileOffset) -> bool {
        self.hit.contains_key(name) || self.gaps.iter().any(|gap| *gap > place)
    }

    /// Registers damaged bytes that start at a record boundary.
    pub(crate) fn note_damage(
        &mut self,
        mut bytes: &[u8],
        salt: Salt,
        place: FileOffset,
    ) -> DamagedKind {
        let (file, mut offset) = place;
        let mut casualty = DamagedKind::Messages;
        while !bytes.is_empty() {
            let error_corrected = record::error_corrected(bytes, salt, offset);
            let Some(found) = error_corrected.as_deref().or_else(|| record::first(bytes)) else {
                self.gaps.push(place);
                return DamagedKind::Unknown;
            };
            if !record::is_without_state(found) {
                let name = record::parse(found).and_then(|record| record.state_name());
                let is_sure =
                    |name: &&[u8]| error_corrected.is_some() || self.places.contains_key(*name);
                if let Some(name) = name.filter(is_sure) {
                    self.hit.insert(name.into(), FileNumber(file));
                }
                if error_corrected.is_none() {
                    self.gaps.push(place);
                    return DamagedKind::Unknown;
                }
                casualty = casualty.max(DamagedKind::State);
            } else if record::is_removal(found) {
                casualty = DamagedKind::Unknown;
            }
            bytes = bytes.get(found.len()..).unwrap_or_default();
            offset += length(found.len());
        }
        casualty
    }

    /// The states that have lost a record, each with the file that holds the evidence.
    pub(crate) fn lost(&self) -> impl Iterator<Item = (&[u8], FileNumber)> {
        // Without a preceding gap, orphaned changes just belong to a removed state.
        let first_gap = self.gaps.iter().min().copied();
        let orphans = self.orphans.iter();
        let orphans = orphans.filter(move |(_, place)| first_gap.is_some_and(|gap| gap < **place));
        let orphans = orphans.map(|(name, (file, _))| (&**name, FileNumber(*file)));
        orphans.chain(self.hit.iter().map(|(name, file)| (&**name, *file)))
    }

    /// Returns all states that are in doubt. `states` are the states that were found.
    pub(crate) fn of(
        &mut self,
        states: &BTreeMap<Box<[u8]>, SavedState>,
    ) -> BTreeMap<Box<[u8]>, Doubt> {
        self.gaps.sort_cold();
        self.gaps.dedup();
        let mut doubts = BTreeMap::new();
        for name in states.keys() {
            let places = self.places.get(name).and_then(|all| all.split_first());
            let Some((value, changes)) = places else {
                continue;
            };
            let later = &self.gaps[self.gaps.partition_point(|gap| gap < value)..];
            if let Some((first, last)) = later.first().zip(later.last()) {
                let before = |gap: &FileOffset| changes.partition_point(|change| change < gap);
                let first = before(first);
                let last = before(last);
                doubts.insert(name.clone(), Doubt::Gaps { first, last });
            }
        }
        doubts.extend(self.lost().map(|(name, _)| (name.into(), Doubt::Lost)));
        doubts
    }
}
