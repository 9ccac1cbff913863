//! Saves one segment's in-memory index to a checkpoint, and restores it. *Control path.*
//!
//! ```text
//! new subjects, each with the length of its name and the name | 0 | then one of
//!     0 | entries, each with the distance from the previous sequence; the rest: `entry.rs`
//!     1 | summary
//!     2   the segment has lost records: the next start must read the segments
//!     3 | the summary of a cold segment, whose subjects are in its index file
//! ```
//!
//! The first 0 is an empty name, which ends the list of names. `entry.rs` describes the remaining
//! fields of an entry. A cold segment lists its subjects only in its index file, by persistent
//! subject number (see `cold.rs`). The names of those subjects are stored in separate parts of the
//! checkpoint, ordered by that number. Each is length-prefixed, and a free number has an empty
//! name.
//!
//! Lengths and distances are varints. All segments of a checkpoint share one subject numbering, in
//! order of first appearance. The checkpoint provides the checksum.

use super::Messages;
use super::segment::Entry;
use super::subjects::{SubjectId, Subjects};
use crate::format::record::length;
use crate::{SEQUENCE_MAX, Storage};
use std::collections::BTreeMap;
use std::ops::Range;
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::subject::Subject;

const ENTRIES: u8 = 0;
const SUMMARY: u8 = 1;
const DAMAGED: u8 = 2;
const COLD: u8 = 3;

/// The subjects that earlier segments of a checkpoint have named.
///
/// The log may change between writing two segments, as long as those segments get no new messages.
/// If a subject id is freed and reused in between, the new subject has no messages in those
/// segments, so the mapping stays valid.
#[derive(Debug, Default)]
pub(crate) struct NameEncoder {
    /// Maps the log's subject ids to the checkpoint's.
    ids: Vec<SubjectId>,
    count: u32,
}

/// The counterpart of `NameEncoder` for reading a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct NameDecoder {
    /// Maps the checkpoint's subject ids to the log's.
    ids: Vec<SubjectId>,
    /// Subjects named by segments that no longer exist. They have no id in the log yet.
    skipped: BTreeMap<u32, Box<[u8]>>,
}

impl NameEncoder {
    /// Appends the names that have not been written yet.
    fn write(
        &mut self,
        ids: impl Iterator<Item = SubjectId>,
        subjects: &Subjects,
        out: &mut Vec<u8>,
    ) {
        let mut name = Vec::new();
        for id in ids {
            let index = id.0 as usize;
            if index >= self.ids.len() {
                self.ids.resize(index + 1, SubjectId::NONE);
            }
            if self.ids[index] == SubjectId::NONE {
                self.ids[index] = SubjectId(self.count);
                self.count += 1;
                subjects.name(id, &mut name);
                out.put_string(&name);
            }
        }
        out.push(0);
    }

    fn checkpoint_id(&self, id: SubjectId) -> SubjectId {
        self.ids[id.0 as usize]
    }
}

impl NameDecoder {
    /// Reads only the names from the output of [`Messages::save_messages`], for a segment that no
    /// longer exists.
    pub(crate) fn skip_segment(&mut self, mut saved: &[u8]) -> Option<()> {
        while let name @ [_, ..] = saved.take_string()? {
            self.skipped.insert(length(self.ids.len()), name.into());
            self.ids.push(SubjectId::NONE);
        }
        Some(())
    }

    fn read(&mut self, rest: &mut &[u8], subjects: &mut Subjects) -> Option<()> {
        while let name @ [_, ..] = rest.take_string()? {
            self.ids.push(subjects.intern(Subject::new(name)?));
        }
        Some(())
    }

    #[inline]
    fn log_id(&mut self, saved: SubjectId, subjects: &mut Subjects) -> Option<SubjectId> {
        let id = self.ids.get_mut(saved.0 as usize)?;
        if *id == SubjectId::NONE {
            *id = subjects.intern(Subject::new(&self.skipped.remove(&saved.0)?)?);
        }
        Some(*id)
    }
}

impl Messages {
    /// Appends the entries of the segment at `index`, or its summary if they are in an index file.
    pub(crate) fn save_messages(
        &self,
        index: usize,
        has_index_file: bool,
        names: &mut NameEncoder,
        out: &mut Vec<u8>,
    ) {
        let segment = &self.segments[index];
        if has_index_file && segment.is_cold() {
            out.push(0);
            if segment.index_file.is_none() {
                return out.push(DAMAGED);
            }
            out.push(COLD);
            return segment.save_summary(&[], out);
        }

        if has_index_file {
            let mut subjects = segment.subjects();
            names.write(subjects.iter().map(|(id, _)| *id), &self.subjects, out);
            for (id, _) in &mut subjects {
                *id = names.checkpoint_id(*id);
            }
            subjects.sort_unstable_by_key(|(id, _)| *id);
            out.push(SUMMARY);
            return segment.save_summary(&subjects, out);
        }

        let ids = segment.iter_from(0).map(|(_, entry)| entry.subject());
        names.write(ids, &self.subjects, out);
        if segment.has_lost_records() {
            return out.push(DAMAGED);
        }

        out.push(ENTRIES);
        let mut previous_sequence = segment.base;
        let mut previous = &Entry::BASELINE;
        for (sequence, entry) in segment.iter_from(0) {
            out.put_varint(sequence - previous_sequence);
            entry.write(previous, names.checkpoint_id(entry.subject()), out);
            previous_sequence = sequence;
            previous = entry;
        }
    }

    /// Restores the output of [`Messages::save_messages`] into the last segment, which must be
    /// empty. Returns `None` if the data is inconsistent, which leaves the log unusable. For a cold
    /// segment, call [`Messages::restore_postings`] next.
    pub(crate) fn restore_messages(
        &mut self,
        mut rest: &[u8],
        names: &mut NameDecoder,
    ) -> Option<()> {
        let segment = self.segments.back_mut()?;
        names.read(&mut rest, &mut self.subjects)?;

        match *rest.split_off_first()? {
            // `true` marks the segment as cold. Its summary lists no subjects, so the callback is
            // never called.
            COLD => segment.restore_summary(rest, true, |_, _| None)?,
            SUMMARY => segment.restore_summary(rest, false, |saved, state| {
                self.next = self.next.max(state.last + 1);
                let id = names.log_id(saved, &mut self.subjects)?;
                self.subjects.add_many(id, state).then_some(id)
            })?,
            ENTRIES => {
                let mut sequence = segment.base;
                let mut entry = Entry::BASELINE;
                while !rest.is_empty() {
                    sequence = sequence.checked_add(rest.take_varint()?)?;
                    entry = Entry::read(&mut rest, &entry)?;
                    if !(self.next..=SEQUENCE_MAX).contains(&sequence) {
                        return None;
                    }
                    let id = names.log_id(entry.subject(), &mut self.subjects)?;
                    self.subjects.add_to(id, sequence);
                    segment.push(sequence, id, entry);
                    self.next = sequence + 1;
                }
            }
            _ => return None,
        }

        self.count += segment.alive() as u64;
        self.bytes += segment.counted_bytes(Storage::File);
        Some(())
    }

    /// Appends the names of the cold subjects with these numbers.
    pub(crate) fn save_cold_names(&self, numbers: Range<u32>, out: &mut Vec<u8>) {
        let mut name = Vec::new();
        for number in numbers {
            match self.cold.by_number(number) {
                Some(subject) => self.subjects.name(subject.id, &mut name),
                None => name.clear(),
            }
            out.put_string(&name);
        }
    }

    pub(crate) fn restore_cold_names(&mut self, mut saved: &[u8]) -> Option<()> {
        while !saved.is_empty() {
            self.cold.push_reserved(saved.take_string()?);
        }
        Some(())
    }

    /// Adds the last segment's messages to their subjects' counts, given the bytes of all its
    /// postings (the per-subject message lists in its index file).
    pub(crate) fn restore_postings(&mut self, bytes: &[u8]) -> Option<()> {
        for (number, state) in self.segments.back()?.tally_postings(bytes)? {
            let existing = self.cold.by_number(number).map(|subject| subject.id);
            let id = match existing {
                Some(id) => id,
                None => {
                    let name = self.cold.reserved_name(number)?;
                    self.subjects.intern(Subject::new(name)?)
                }
            };
            // Fail if the messages contradict the subject's state so far.
            if !self.subjects.add_many(id, state) {
                return None;
            }

            let first = self.subjects.state(id)?.first;
            match (existing, self.cold.get(id)) {
                (Some(_), _) => self.cold.add(id, state, first),
                (None, None) => self.cold.assign_number(number, id, state, first),
                (None, Some(_)) => return None,
            }
            self.next = self.next.max(state.last + 1);
        }
        Some(())
    }
}
