//! Where the states beside the messages stand in the files. *Both paths.*
//!
//! The log does not keep their values in memory: their owners have them. It only notes which file
//! has the latest complete value of each. That file, and all after it, cannot go.
//!
//! A state that was removed stays noted too, as long as older files may have a value of it: without
//! the record of its removal, it would come back with the next start.

use super::Log;
use super::orders::FileNumber;
use super::record::Record;
use crate::base::keyed::Keyed;
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct States {
    by_name: HashMap<Box<[u8]>, State, Keyed>,
    /// By the file with the latest value.
    by_file: BTreeSet<(FileNumber, Box<[u8]>)>,
    /// What it takes to write all of them anew.
    bytes: u64,
}

/// What a state takes at most beside its name and value: the head of its record, and perhaps a
/// wave and a file of its own.
const STATE_EXTRA_BYTES: usize = 160;

#[derive(Clone, Copy, Debug)]
struct State {
    /// The file with the latest value, or with its removal.
    latest: FileNumber,
    /// No older file has a record of it.
    oldest: FileNumber,
    is_removed: bool,
    bytes: u64,
}

/// What keeps a file from being removed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Hold {
    /// This state has its latest value there, or earlier. Its owner must write it anew.
    Value(Box<[u8]>),
    /// The removal of this state must be written anew.
    Removal(Box<[u8]>),
}

impl States {
    /// Notes in which file a record of a state is.
    pub(super) fn note(&mut self, record: &Record<'_>, file: FileNumber) {
        match record {
            Record::PutState { name, value } => self.put(name, value, file),
            Record::RemoveState { name } => self.remove(name, file),
            _ => {}
        }
    }

    /// Notes a record with the complete value of a state.
    fn put(&mut self, name: &[u8], value: &[u8], file: FileNumber) {
        self.set(name, Some(value), file);
    }

    /// Notes a record that removes a state.
    fn remove(&mut self, name: &[u8], file: FileNumber) {
        if self.by_name.contains_key(name) {
            self.set(name, None, file);
        }
    }

    /// The file with the latest value of a state, or with its removal.
    pub(super) fn latest(&self, name: &[u8]) -> Option<FileNumber> {
        self.by_name.get(name).map(|state| state.latest)
    }

    pub(super) fn is_removed(&self, name: &[u8]) -> bool {
        self.by_name.get(name).is_some_and(|state| state.is_removed)
    }

    /// What keeps `file` from being removed. `has_any` says whether a file exists
    /// whose number is in a range.
    pub(super) fn hold(
        &mut self,
        file: FileNumber,
        has_any: impl Fn(Range<FileNumber>) -> bool,
    ) -> Option<Hold> {
        loop {
            let (latest, name) = self.by_file.first().filter(|(latest, _)| *latest <= file)?;
            let state = self.by_name.get(name)?;
            if !state.is_removed {
                return Some(Hold::Value(name.clone()));
            }
            if has_any(state.oldest..*latest) {
                return Some(Hold::Removal(name.clone()));
            }
            let name = name.clone();
            self.bytes -= state.bytes;
            self.by_file.remove(&(*latest, name.clone()));
            self.by_name.remove(&name);
        }
    }

    /// Without a value, the state is removed.
    fn set(&mut self, name: &[u8], value: Option<&[u8]>, file: FileNumber) {
        let known = self.by_name.get(name).copied();
        if let Some(state) = known {
            self.by_file.remove(&(state.latest, name.into()));
            self.bytes -= state.bytes;
        }
        let state = State {
            latest: file,
            oldest: known.map_or(file, |state| state.oldest),
            is_removed: value.is_none(),
            bytes: (STATE_EXTRA_BYTES + name.len() + value.map_or(0, <[u8]>::len)) as u64,
        };
        self.bytes += state.bytes;
        self.by_name.insert(name.into(), state);
        self.by_file.insert((file, name.into()));
    }
}

impl Log {
    /// Keeps `value` under `name`: the state of a consumer, or the stream's configuration. After a
    /// restart the log gives it back, with the changes since.
    pub fn put_state(&mut self, name: &[u8], value: &[u8]) {
        self.append_record(&Record::PutState { name, value });
    }

    /// Adds a change to a state. The log does not look into it.
    pub fn change_state(&mut self, name: &[u8], change: &[u8]) {
        self.append_record(&Record::ChangeState { name, change });
    }

    pub fn remove_state(&mut self, name: &[u8]) {
        self.append_record(&Record::RemoveState { name });
    }

    /// A state of which the value is in a file without messages. If the owner puts it anew, the
    /// file can go.
    ///
    /// There is none while such files take less than twice the bytes of all states. Otherwise
    /// states that fill a file would be written anew without end: the new file has no messages
    /// either.
    pub fn outdated_state(&mut self) -> Option<Box<[u8]>> {
        let last = self.segments.back()?.number();
        let files = self.files.as_mut()?;
        let empty = files.emptied.newest_before(last)?;
        let Hold::Value(name) = files.states.hold(empty, |_| true)? else {
            return None;
        };
        let mut held_bytes = 0;
        for number in files.emptied.among(files.states.latest(&name)?..last) {
            if let Some(index) = self.segments.with_file(number)
                && self.segments[index].alive() == 0
            {
                held_bytes += u64::from(self.segments[index].content.end());
            }
            if held_bytes > 2 * files.states.bytes {
                return Some(name);
            }
        }
        None
    }

    fn append_record(&mut self, record: &Record<'_>) {
        self.changes += 1;
        if self.files.is_none() {
            return;
        }
        let segment = self.open_segment(0);
        let number = segment.number();
        let closed = segment.append_record(record);
        self.note_closed(number, closed);
        if let Some(files) = &mut self.files {
            files.states.note(record, number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(states: &mut States, file: u32, there: &[u32]) -> Option<Hold> {
        states.hold(FileNumber(file), |range| {
            there
                .iter()
                .any(|number| range.contains(&FileNumber(*number)))
        })
    }

    #[test]
    fn a_file_is_held_by_the_latest_value() {
        let mut states = States::default();
        states.put(b"a", b"", FileNumber(1));
        assert_eq!(held(&mut states, 0, &[]), None);
        // A file between the value and now may have changes of it.
        assert_eq!(
            held(&mut states, 2, &[1, 2]),
            Some(Hold::Value((*b"a").into()))
        );
        states.put(b"a", b"", FileNumber(3));
        assert_eq!(held(&mut states, 2, &[1, 2]), None);
    }

    #[test]
    fn a_removal_is_kept_while_an_older_file_has_the_value() {
        let mut states = States::default();
        states.put(b"a", b"", FileNumber(1));
        states.put(b"a", b"", FileNumber(2));
        states.remove(b"a", FileNumber(3));
        states.remove(b"never there", FileNumber(3));
        assert_eq!(
            held(&mut states, 3, &[1, 3]),
            Some(Hold::Removal((*b"a").into()))
        );
        assert_eq!(held(&mut states, 3, &[3]), None);
        assert!(states.by_name.is_empty() && states.by_file.is_empty());
        assert_eq!(states.bytes, 0);
    }
}
