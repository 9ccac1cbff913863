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
use crate::format::file_op::{FileNumber, FilePosition};
use crate::format::record::{self, Record, Salt, length};
use crate::report::Suspicion;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// Tracks the state records, and the damage between them.
#[derive(Debug, Default)]
pub(crate) struct SuspectStates {
    /// The locations of each state's value and changes.
    locations: BTreeMap<Box<[u8]>, Vec<FilePosition>>,
    /// The states with a damaged record, and that record's file.
    damaged: BTreeMap<Box<[u8]>, FileNumber>,
    /// For each state whose changes were found without a value, the location of its last change.
    orphans: BTreeMap<Box<[u8]>, FilePosition>,
    pub(crate) gaps: Vec<FilePosition>,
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
    pub(crate) fn track_record(&mut self, record: &Record<'_>, location: FilePosition) {
        match *record {
            Record::PutState { name, .. } => {
                self.clear(name);
                self.locations.insert(name.into(), vec![location]);
            }
            Record::RemoveState { name } => self.clear(name),
            Record::ChangeState { name, .. } => match self.locations.get_mut(name) {
                Some(locations) => locations.push(location),
                None => _ = self.orphans.insert(name.into(), location),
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
    pub(super) fn has_loss_after(&self, name: &[u8], location: FilePosition) -> bool {
        self.damaged.contains_key(name) || self.gaps.iter().any(|gap| *gap > location)
    }

    /// Registers damaged bytes that start at a record boundary.
    pub(crate) fn record_damage(
        &mut self,
        mut bytes: &[u8],
        salt: Salt,
        location: FilePosition,
    ) -> DamagedKind {
        let mut offset = location.offset;
        let mut kind = DamagedKind::Messages;
        while !bytes.is_empty() {
            let corrected = record::correct_single_error(bytes, salt, offset);
            let Some(found) = corrected.as_deref().or_else(|| record::first(bytes)) else {
                self.gaps.push(location);
                return DamagedKind::Unknown;
            };

            if !record::is_stateless(found) {
                // The name in an uncorrected record is trusted only if such a state is known.
                if let Some(name) = record::parse(found).and_then(|record| record.state_name())
                    && (corrected.is_some() || self.locations.contains_key(name))
                {
                    self.damaged.insert(name.into(), location.file);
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
        self.orphans
            .iter()
            .filter(move |(_, location)| first_gap.is_some_and(|gap| gap < **location))
            .map(|(name, location)| (&**name, location.file))
            .chain(self.damaged.iter().map(|(name, file)| (&**name, *file)))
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
            let Some([value, changes @ ..]) = self.locations.get(name).map(Vec::as_slice) else {
                continue;
            };
            let later_gaps = &self.gaps[self.gaps.partition_point(|gap| gap < value)..];
            if let (Some(first_gap), Some(last_gap)) = (later_gaps.first(), later_gaps.last()) {
                let first = changes.partition_point(|change| change < first_gap);
                let last = changes.partition_point(|change| change < last_gap);
                suspects.insert(name.clone(), Suspicion::Gaps { first, last });
            }
        }

        for (name, _) in self.lost_states() {
            suspects.insert(name.into(), Suspicion::Lost);
        }
        suspects
    }
}
