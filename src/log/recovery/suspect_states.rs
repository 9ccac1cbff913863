//! Which states damage may have cost a record. *Control path.*
//!
//! Damaged bytes often still tell what they were. A message or a commit costs no state. A record of
//! a state that can be named costs that state. All else is a *gap*: any record may have been there.
//!
//! Nothing of a damaged record is used but its kind and its name.

use crate::format::checkpoint::SavedState;
use crate::format::file_op::FileNumber;
use crate::format::record::{self, Record, Salt, length};
use crate::report::{Doubt, FileOffset};
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// Follows the records of states, and the damage between them.
#[derive(Debug, Default)]
pub(crate) struct SuspectStates {
    /// Of the value of each state, and of its changes.
    places: BTreeMap<Box<[u8]>, Vec<FileOffset>>,
    /// The states with a damaged record, and its file.
    hit: BTreeMap<Box<[u8]>, FileNumber>,
    /// The last change of each state that has no value.
    orphans: BTreeMap<Box<[u8]>, FileOffset>,
    pub(crate) gaps: Vec<FileOffset>,
}

/// The gravest record that damaged bytes may have been.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Casualty {
    /// Messages and commits.
    Messages,
    /// The record of a state that can be named.
    State,
    /// A removal, or anything.
    Unknown,
}

impl SuspectStates {
    /// Notes a good record.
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

    /// Whether a record of this state may be lost after `place`.
    pub(super) fn has_loss_after(&self, name: &[u8], place: FileOffset) -> bool {
        self.hit.contains_key(name) || self.gaps.iter().any(|gap| *gap > place)
    }

    /// Notes damaged bytes that begin where a record should.
    pub(crate) fn note_damage(
        &mut self,
        mut bytes: &[u8],
        salt: Salt,
        place: FileOffset,
    ) -> Casualty {
        let (file, mut offset) = place;
        let mut casualty = Casualty::Messages;
        while !bytes.is_empty() {
            let mended = record::mended(bytes, salt, offset);
            let Some(found) = mended.as_deref().or_else(|| record::first(bytes)) else {
                self.gaps.push(place);
                return Casualty::Unknown;
            };
            if !record::is_without_state(found) {
                let name = record::parse(found).and_then(|record| record.state_name());
                let is_sure = |name: &&[u8]| mended.is_some() || self.places.contains_key(*name);
                if let Some(name) = name.filter(is_sure) {
                    self.hit.insert(name.into(), FileNumber(file));
                }
                if mended.is_none() {
                    self.gaps.push(place);
                    return Casualty::Unknown;
                }
                casualty = casualty.max(Casualty::State);
            } else if record::is_removal(found) {
                casualty = Casualty::Unknown;
            }
            bytes = bytes.get(found.len()..).unwrap_or_default();
            offset += length(found.len());
        }
        casualty
    }

    /// The states that have lost a record, each with a file that tells so.
    pub(crate) fn lost(&self) -> impl Iterator<Item = (&[u8], FileNumber)> {
        // Without a gap before them, these are the changes of a state that was removed.
        let first_gap = self.gaps.iter().min().copied();
        let orphans = self.orphans.iter();
        let orphans = orphans.filter(move |(_, place)| first_gap.is_some_and(|gap| gap < **place));
        let orphans = orphans.map(|(name, (file, _))| (&**name, FileNumber(*file)));
        orphans.chain(self.hit.iter().map(|(name, file)| (&**name, *file)))
    }

    /// All states that are in doubt. `states` are those that were found.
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
