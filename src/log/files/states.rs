//! Tracks which files hold the log's *states*: named values, such as the configuration or a
//! consumer's progress, that are stored alongside the messages. *Both paths.*
//!
//! The log records which file has each state's latest complete value. Neither that file nor any
//! later one can be removed. The values themselves are in `StateValues`.
//!
//! A removed state is tracked too, as long as older files may have a value for it. Without its
//! removal record, it would reappear at the next start. Beyond the first few, such removals are
//! *folded*: only their file is tracked, not the state's name. That file is scanned again if it is
//! to be removed before the older files.
//!
//! A compacted file holds the states that were in use at the time. When compacted files hold far
//! more state than is in use now, the states in the oldest one are moved out, so that it can be
//! compacted again.

use super::compaction::Compactor;
use super::emptied::EmptyFiles;
use crate::format::body::{add_field, next_field};
use crate::format::file_op::FileNumber;
use crate::format::record::{Record, u32_at, u64_at};
use crate::messages::segments::Segments;
use hashbrown::HashMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use trunkline_base::keyed::KeyedHasher;

#[derive(Debug, Default)]
pub(crate) struct StateLocations {
    by_name: HashMap<Box<[u8]>, StateLocation, KeyedHasher>,
    /// The live states, ordered by the file with their latest value.
    values: BTreeSet<(FileNumber, Box<[u8]>)>,
    /// The removed states, ordered by the file with their removal record.
    removals: BTreeSet<(FileNumber, Box<[u8]>)>,
    /// The files with folded removals. Each maps to the oldest file that may still hold a value for
    /// one of those removed states.
    folded: BTreeMap<FileNumber, FileNumber>,
    /// The bytes needed to rewrite all states.
    bytes: u64,
    /// Removals that are not yet durable, oldest first.
    pending_removals: VecDeque<PendingRemoval>,
    /// Bytes of state values and changes in each compacted file, and their total.
    compacted_bytes: BTreeMap<FileNumber, u32>,
    compacted_bytes_total: u64,
}

#[derive(Debug)]
struct PendingRemoval {
    /// The number of the change that removed the state.
    change: u64,
    name: Box<[u8]>,
}

/// The memory for a removed state whose name has the maximum length.
const REMOVAL_BYTES: u64 = 640;

/// Number of individually tracked removals. Further ones are folded.
const REMOVALS_MAX: usize = if cfg!(test) { 1 } else { 16 };

/// Maximum overhead of a state beyond its name and value: its record header, and possibly a batch
/// and file of its own.
const STATE_OVERHEAD_BYTES: usize = 160;

#[derive(Clone, Copy, Debug)]
struct StateLocation {
    /// The file with the latest value, or with its removal.
    latest: FileNumber,
    /// No older file has a record of this state.
    oldest: FileNumber,
    is_removed: bool,
    /// The number of the change that removed the state, or 0 if unknown.
    removed_by: u64,
    bytes: u64,
}

/// Why a file cannot be removed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RemovalBlocker {
    /// A state's latest value is in this file or an earlier one. Its owner must rewrite it.
    Value,
    /// The removal of this state must be rewritten.
    Removal(Box<[u8]>),
    /// The file must be scanned for [`StateLocations::unfold`].
    Folded,
}

impl StateLocations {
    /// Appends the state locations to a checkpoint. All removals are durable by the time it is
    /// written.
    pub(super) fn save(&self, out: &mut Vec<u8>) {
        add_field(out, |out| {
            for (file, bytes) in &self.compacted_bytes {
                out.extend([file.0, *bytes].into_iter().flat_map(u32::to_le_bytes));
            }
        });

        for (file, oldest) in &self.folded {
            add_field(out, |out| {
                out.extend([file.0, oldest.0].map(u32::to_le_bytes).as_flattened())
            });
        }

        for (_, name) in self.values.iter().chain(&self.removals) {
            let state = &self.by_name[name];
            add_field(out, |out| {
                out.extend(state.latest.0.to_le_bytes());
                out.extend(state.oldest.0.to_le_bytes());
                out.extend(state.bytes.to_le_bytes());
                out.push(state.is_removed.into());
                out.extend_from_slice(name);
            });
        }
    }

    /// The inverse of [`StateLocations::save`].
    pub(crate) fn restore(
        mut rest: &[u8],
        exists: impl Fn(FileNumber) -> bool,
    ) -> Option<StateLocations> {
        let mut states = StateLocations::default();
        for compacted in next_field(&mut rest)?.as_chunks::<8>().0 {
            let file = FileNumber(u32_at(compacted, 0)?);
            if exists(file) {
                states.take_compacted_bytes(file);
                states.add_compacted_bytes(file, u32_at(compacted, 4)?);
            }
        }

        while !rest.is_empty() {
            let field = next_field(&mut rest)?;
            // An 8-byte field is a file with folded removals. A state has 17 fixed bytes, followed
            // by its name.
            if field.len() == 8 {
                let [file, oldest] = [u32_at(field, 0)?, u32_at(field, 4)?].map(FileNumber);
                states.folded.insert(file, oldest);
                continue;
            }

            let (fields, name) = field.split_at_checked(17)?;
            let state = StateLocation {
                latest: FileNumber(u32_at(fields, 0)?),
                oldest: FileNumber(u32_at(fields, 4)?),
                is_removed: fields[16] == 1,
                removed_by: 0,
                bytes: u64_at(fields, 8).filter(|bytes| *bytes <= u32::MAX.into())?,
            };
            states.untrack(name);
            if !state.is_removed || state.oldest < state.latest {
                states.track(name, state);
                states.handle_removal_durable(name);
            }
        }

        Some(states)
    }

    /// The files with the latest values.
    pub(crate) fn files_with_values(&self) -> impl Iterator<Item = FileNumber> {
        self.values.iter().map(|(file, _)| *file)
    }

    /// Records which file a state record is in.
    pub(crate) fn track_record(&mut self, record: &Record<'_>, file: FileNumber) {
        match record {
            Record::PutState { name, value } => self.set(name, Some(value), file),
            Record::RemoveState { name } if self.by_name.contains_key(*name) => {
                self.set(name, None, file)
            }
            _ => {}
        }
    }

    /// The file with the latest value of a state, or with its removal.
    pub(super) fn latest(&self, name: &[u8]) -> Option<FileNumber> {
        self.by_name.get(name).map(|state| state.latest)
    }

    pub(crate) fn is_removed(&self, name: &[u8]) -> bool {
        self.by_name.get(name).is_some_and(|state| state.is_removed)
    }

    /// The oldest file with the latest value of a state.
    pub(super) fn oldest_value(&self) -> Option<FileNumber> {
        self.values.first().map(|(file, _)| *file)
    }

    /// Registers a state that is known only from damage in `file`. This keeps the file from being
    /// removed until the log's owner has rewritten or removed the state.
    pub(crate) fn track_lost(&mut self, name: &[u8], file: FileNumber) {
        if self.latest(name).is_none() || self.is_removed(name) {
            self.set(name, Some(b""), file);
        }
    }

    pub(crate) fn removals_bytes(&self) -> u64 {
        self.removals.len() as u64 * REMOVAL_BYTES
    }

    /// Forgets the removals that no older file needs, and returns what still prevents `file` from
    /// being removed. `any_file_exists` checks whether any file in a range of numbers exists.
    pub(crate) fn poll_removal_blocker(
        &mut self,
        file: FileNumber,
        any_file_exists: impl Fn(Range<FileNumber>) -> bool,
    ) -> Option<RemovalBlocker> {
        if self.oldest_value_up_to(file).is_some() {
            return Some(RemovalBlocker::Value);
        }
        if let Some(oldest) = self.folded.get(&file)
            && any_file_exists(*oldest..file)
        {
            return Some(RemovalBlocker::Folded);
        }

        self.folded
            .retain(|latest, oldest| any_file_exists(*oldest..*latest));

        // Forget each removal in this file or before it, unless an older file may have a value.
        while let Some((latest, name)) = self.removals.first()
            && *latest <= file
        {
            let name = name.clone();
            if any_file_exists(self.by_name.get(&name)?.oldest..*latest) {
                return Some(RemovalBlocker::Removal(name));
            }
            self.untrack(&name);
        }
        None
    }

    /// The state with the oldest value, if that is in `file` or before it.
    fn oldest_value_up_to(&self, file: FileNumber) -> Option<&[u8]> {
        let (latest, name) = self.values.first()?;
        (*latest <= file).then_some(name)
    }

    /// Records that the first `changes` changes are durable.
    pub(super) fn mark_durable(&mut self, changes: u64) {
        while let Some(removal) = self
            .pending_removals
            .pop_front_if(|removal| removal.change <= changes)
        {
            // The state may have been created or removed again since.
            if let Some(state) = self.by_name.get(&removal.name)
                && state.removed_by == removal.change
            {
                self.handle_removal_durable(&removal.name);
            }
        }
    }

    /// Handles a removal that has become durable. A state that was created and removed within one
    /// file is forgotten. Any other removal is folded if too many are tracked.
    pub(crate) fn handle_removal_durable(&mut self, name: &[u8]) {
        let Some(&state) = self.by_name.get(name).filter(|state| state.is_removed) else {
            return;
        };

        if state.oldest < state.latest {
            if self.removals.len() <= REMOVALS_MAX {
                return;
            }
            let oldest = self.folded.entry(state.latest).or_insert(state.oldest);
            *oldest = state.oldest.min(*oldest);
        }
        self.untrack(name);
    }

    /// Whether compacting `file` must keep its removal record for this state.
    pub(super) fn needs_removal(&self, name: &[u8], file: FileNumber) -> bool {
        self.folded.contains_key(&file) || self.latest(name).is_some_and(|latest| latest <= file)
    }

    /// Registers a removal record found in a file with folded removals.
    pub(super) fn unfold(&mut self, name: &[u8], file: FileNumber) {
        let Some(oldest) = self.folded.get(&file).copied() else {
            return;
        };
        if !self.by_name.contains_key(name) {
            self.set(name, None, file);
        }
        let state = self.by_name.get_mut(name).expect("the state is tracked");
        state.oldest = state.oldest.min(oldest);
    }

    /// Completes the scan of `file`.
    pub(super) fn finish_removal_scan(&mut self, file: FileNumber) {
        self.folded.remove(&file);
    }

    /// Adds `bytes` of state values and changes to a compacted file's count.
    pub(crate) fn add_compacted_bytes(&mut self, file: FileNumber, bytes: u32) {
        *self.compacted_bytes.entry(file).or_default() += bytes;
        self.compacted_bytes_total += u64::from(bytes);
    }

    /// Clears and returns a compacted file's count.
    pub(crate) fn take_compacted_bytes(&mut self, file: FileNumber) -> u32 {
        let bytes = self.compacted_bytes.remove(&file).unwrap_or(0);
        self.compacted_bytes_total -= u64::from(bytes);
        bytes
    }

    /// The oldest compacted file with states, if most state bytes in compacted files are obsolete.
    fn outdated_compacted_file(&self) -> Option<FileNumber> {
        if self.compacted_bytes_total <= 2 * self.bytes {
            return None;
        }
        self.compacted_bytes.keys().next().copied()
    }

    /// Sets a state's location. A `value` of `None` means that it was removed.
    fn set(&mut self, name: &[u8], value: Option<&[u8]>, file: FileNumber) {
        let state = StateLocation {
            latest: file,
            oldest: self.untrack(name).map_or(file, |state| state.oldest),
            is_removed: value.is_none(),
            removed_by: 0,
            bytes: (STATE_OVERHEAD_BYTES + name.len() + value.map_or(0, <[u8]>::len)) as u64,
        };
        self.track(name, state);
    }

    fn track(&mut self, name: &[u8], state: StateLocation) {
        self.bytes += state.bytes;
        self.by_name.insert(name.into(), state);
        self.ordered_set_for(state)
            .insert((state.latest, name.into()));
    }

    fn untrack(&mut self, name: &[u8]) -> Option<StateLocation> {
        let (name, state) = self.by_name.remove_entry(name)?;
        self.ordered_set_for(state).remove(&(state.latest, name));
        self.bytes -= state.bytes;
        Some(state)
    }

    /// Returns the set that `state` belongs in: `values` or `removals`.
    fn ordered_set_for(&mut self, state: StateLocation) -> &mut BTreeSet<(FileNumber, Box<[u8]>)> {
        if state.is_removed {
            &mut self.removals
        } else {
            &mut self.values
        }
    }

    /// Records that change number `change` removed a state.
    pub(crate) fn record_removal_change(&mut self, name: &[u8], change: u64) {
        if let Some(state) = self.by_name.get_mut(name) {
            state.removed_by = change;
            let name = name.into();
            self.pending_removals
                .push_back(PendingRemoval { change, name });
        }
    }

    /// Returns a state that must be rewritten before an outdated compacted file can drop its
    /// states. Files that no state pins are reconsidered for compaction.
    pub(super) fn find_in_outdated_file(
        &mut self,
        segments: &mut Segments,
        compactor: &mut Compactor,
        bytes_max: usize,
    ) -> Option<Box<[u8]>> {
        loop {
            let compacted = self.outdated_compacted_file()?;
            if let Some(name) = self.oldest_value_up_to(compacted) {
                return Some(name.into());
            }

            let bytes = self.take_compacted_bytes(compacted);
            if let Some(segment) = segments.by_file_mut(compacted) {
                segment.discount_other_bytes(bytes);
                compactor.queue_if_sparse(segment, bytes_max);
            }
        }
    }

    /// Returns a state that pins a file without messages.
    ///
    /// Returns `None` while such files take less than twice the size of all states. Without this
    /// threshold, states that fill a whole file would be rewritten endlessly, since the new file
    /// has no messages either. A follower rewrites a state along with its changes, so
    /// `bytes_with_changes` counts too.
    pub(super) fn find_in_empty_file(
        &self,
        segments: &Segments,
        empty_files: &EmptyFiles,
        bytes_with_changes: u64,
    ) -> Option<Box<[u8]>> {
        let open_file = segments.back()?.number();
        let newest_empty = empty_files.newest_before(open_file)?;
        let name = self.oldest_value_up_to(newest_empty)?;

        let mut pinned_bytes = 0;
        for number in empty_files.files_in(self.latest(name)?..open_file) {
            if let Some(segment) = segments.by_file(number)
                && segment.alive() == 0
            {
                pinned_bytes += u64::from(segment.content.end());
            }
            if pinned_bytes > 2 * self.bytes.max(bytes_with_changes) {
                return Some(name.into());
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(states: &mut StateLocations, file: u32, there: &[u32]) -> Option<RemovalBlocker> {
        states.poll_removal_blocker(FileNumber(file), |range| {
            there
                .iter()
                .any(|number| range.contains(&FileNumber(*number)))
        })
    }

    #[test]
    fn a_file_is_held_by_the_latest_value() {
        let mut states = StateLocations::default();
        states.set(b"a", Some(b""), FileNumber(1));
        assert_eq!(held(&mut states, 0, &[]), None);
        // Any file after the value may hold changes to it.
        assert_eq!(held(&mut states, 2, &[1, 2]), Some(RemovalBlocker::Value));
        states.set(b"a", Some(b""), FileNumber(3));
        assert_eq!(held(&mut states, 2, &[1, 2]), None);
    }

    #[test]
    fn a_removal_is_kept_while_an_older_file_has_the_value() {
        let mut states = StateLocations::default();
        states.set(b"a", Some(b""), FileNumber(1));
        states.set(b"a", Some(b""), FileNumber(2));
        states.track_record(&Record::RemoveState { name: b"a" }, FileNumber(3));
        states.track_record(
            &Record::RemoveState {
                name: b"never there",
            },
            FileNumber(3),
        );
        assert_eq!(
            held(&mut states, 3, &[1, 3]),
            Some(RemovalBlocker::Removal((*b"a").into()))
        );
        assert_eq!(held(&mut states, 3, &[3]), None);
        assert!(states.by_name.is_empty() && states.removals.is_empty());
        assert_eq!(states.bytes, 0);
    }
}
