//! Determines which states (named values in the log) may have lost a record to damage. *Control
//! path.*
//!
//! Damaged bytes often still show what kind of record they were. A message, removal, erasure or
//! commit affects no state. A state record with a recognisable name affects that state. Unless its
//! error can be corrected, it is also a *gap*, as is anything unrecognisable. A gap may have held
//! any record.
//!
//! Only the kind and name of a damaged record are used. The exception is a removal whose error can
//! be corrected, because ignoring it would bring its messages back.

use crate::format::checkpoint::SavedState;
use crate::format::file_op::FileNumber;
use crate::format::record::{self, Record, Salt, length};
use crate::report::{FileOffset, Suspicion};
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// Tracks the state records, and the damage between them.
#[derive(Debug, Default)]
pub(crate) struct SuspectStates {
    /// The locations of each state's value and changes.
    locations: BTreeMap<Box<[u8]>, Vec<FileOffset>>,
    /// The states with a damaged record, and that record's file.
    damaged: BTreeMap<Box<[u8]>, FileNumber>,
    /// For each state whose changes were found without a value, the location of its last change.
    orphans: BTreeMap<Box<[u8]>, FileOffset>,
    pub(crate) gaps: Vec<FileOffset>,
    /// The corrected records of removals that have not been replayed yet.
    pub(crate) corrected_removals: Vec<Vec<u8>>,
    /// Whether the record of a removal could not be corrected.
    pub(crate) has_damaged_removal: bool,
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
    pub(crate) fn track_record(&mut self, record: &Record<'_>, location: FileOffset) {
        match *record {
            Record::PutState { name, .. } => {
                self.clear(name);
                self.locations.insert(name.into(), vec![location]);
            }
            Record::RemoveState { name } => self.clear(name),
            Record::ChangeState { name, .. } => match self.locations.get_mut(name) {
                Some(locations) => locations.push(location),
                None => {
                    self.orphans.insert(name.into(), location);
                }
            },
            _ => {}
        }
    }

    pub(crate) fn clear(&mut self, name: &[u8]) {
        self.locations.remove(name);
        self.damaged.remove(name);
        self.orphans.remove(name);
    }

    /// Whether a record of this state may have been lost after `location`.
    pub(super) fn has_loss_after(&self, name: &[u8], location: FileOffset) -> bool {
        self.damaged.contains_key(name) || self.gaps.iter().any(|gap| *gap > location)
    }

    /// Registers damaged bytes that start at a record boundary.
    pub(crate) fn record_damage(
        &mut self,
        mut bytes: &[u8],
        salt: Salt,
        location: FileOffset,
    ) -> DamagedKind {
        let (file, mut offset) = location;
        let mut kind = DamagedKind::Messages;
        while !bytes.is_empty() {
            let corrected = record::correct_single_error(bytes, salt, offset);
            let Some(found) = corrected.as_deref().or_else(|| record::first(bytes)) else {
                self.gaps.push(location);
                return DamagedKind::Unknown;
            };
            if !record::is_stateless(found) {
                let name = record::parse(found).and_then(|record| record.state_name());
                let is_trusted =
                    |name: &&[u8]| corrected.is_some() || self.locations.contains_key(*name);
                if let Some(name) = name.filter(is_trusted) {
                    self.damaged.insert(name.into(), FileNumber(file));
                }
                if corrected.is_none() {
                    self.gaps.push(location);
                    return DamagedKind::Unknown;
                }
                kind = kind.max(DamagedKind::State);
            } else if record::is_removal(found) {
                kind = DamagedKind::Unknown;
                match &corrected {
                    Some(removal) => self.corrected_removals.push(removal.clone()),
                    None => self.has_damaged_removal = true,
                }
            }
            bytes = bytes.get(found.len()..).unwrap_or_default();
            offset += length(found.len());
        }
        kind
    }

    /// The states that have lost a record, each with the file that holds the evidence.
    pub(crate) fn lost_states(&self) -> impl Iterator<Item = (&[u8], FileNumber)> {
        // Without a preceding gap, orphaned changes just belong to a removed state.
        let first_gap = self.gaps.iter().min().copied();
        let orphans = self.orphans.iter();
        let orphans =
            orphans.filter(move |(_, location)| first_gap.is_some_and(|gap| gap < **location));
        let orphans = orphans.map(|(name, (file, _))| (&**name, FileNumber(*file)));
        orphans.chain(self.damaged.iter().map(|(name, file)| (&**name, *file)))
    }

    /// Returns all states that are in doubt. `states` are the states that were found.
    pub(crate) fn suspects(
        &mut self,
        states: &BTreeMap<Box<[u8]>, SavedState>,
    ) -> BTreeMap<Box<[u8]>, Suspicion> {
        self.gaps.sort_cold();
        self.gaps.dedup();
        let mut suspects = BTreeMap::new();
        for name in states.keys() {
            let locations = self
                .locations
                .get(name)
                .and_then(|locations_of_state| locations_of_state.split_first());
            let Some((value_location, change_locations)) = locations else {
                continue;
            };
            let later_gaps = &self.gaps[self.gaps.partition_point(|gap| gap < value_location)..];
            if let Some((first, last)) = later_gaps.first().zip(later_gaps.last()) {
                let changes_before =
                    |gap: &FileOffset| change_locations.partition_point(|change| change < gap);
                let first = changes_before(first);
                let last = changes_before(last);
                suspects.insert(name.clone(), Suspicion::Gaps { first, last });
            }
        }
        suspects.extend(
            self.lost_states()
                .map(|(name, _)| (name.into(), Suspicion::Lost)),
        );
        suspects
    }
}
