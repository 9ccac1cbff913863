//! What memory holds about the messages of one segment, as a checkpoint keeps it. *Control path.*
//!
//! ```text
//! subjects u32, each with name length u16, name | entries u32, each with
//! distance from the sequence before (7 bits a byte), time u64, offset u32, size u32, subject u32
//! ```
//!
//! An evicted segment has `u32::MAX` for the number of entries, and then its summary. An entry names
//! its subject by the place in the list. The checkpoint has the checksum.

use super::ranges::{read_number, write_number};
use super::record::{MESSAGE_EXTRA_BYTES, length};
use super::segment::Entry;
use super::{Log, SEQUENCE_MAX, Storage};
use trunkline_configuration::subject::Subject;

const SUMMARY: u32 = u32::MAX;

impl Log {
    /// Appends what is known of the messages of the segment at `index`.
    pub fn save_messages(&self, index: usize, out: &mut Vec<u8>) {
        let segment = &self.segments[index];
        let subjects = segment.subjects();
        out.extend(length(subjects.len()).to_le_bytes());
        let mut name = Vec::new();
        for (id, _) in &subjects {
            self.subjects.name(*id, &mut name);
            out.extend(u16::try_from(name.len()).unwrap_or(u16::MAX).to_le_bytes());
            out.extend_from_slice(&name);
        }
        if segment.is_evicted() {
            out.extend(SUMMARY.to_le_bytes());
            return segment.save_summary(out);
        }
        out.extend(length(segment.alive()).to_le_bytes());
        let mut before = segment.base;
        for (sequence, entry) in segment.from(0) {
            write_number(sequence - before, out);
            before = sequence;
            let place = subjects.partition_point(|(id, _)| *id < entry.subject());
            out.extend(entry.time.to_le_bytes());
            for number in [entry.offset, entry.size_and_flags(), length(place)] {
                out.extend(number.to_le_bytes());
            }
        }
    }

    /// Puts what [`Log::save_messages`] has written into the last segment, which is empty. `None`:
    /// it does not fit, and the log is of no use any more.
    pub fn restore_messages(&mut self, mut saved: &[u8]) -> Option<()> {
        let rest = &mut saved;
        let mut subjects = Vec::new();
        for _ in 0..u32::from_le_bytes(take(rest)?) {
            let bytes = u16::from_le_bytes(take(rest)?);
            subjects.push(Subject::new(rest.split_off(..usize::from(bytes))?)?);
        }
        let segment = self.segments.back_mut()?;
        let entries = u32::from_le_bytes(take(rest)?);
        if entries == SUMMARY {
            segment.restore_summary(rest, subjects.len(), |place, state| {
                self.next = self.next.max(state.last + 1);
                self.subjects.add_many(subjects[place], state)
            })?;
            self.messages += segment.alive() as u64;
            self.bytes += segment.counted_bytes(Storage::File);
            return rest.is_empty().then_some(());
        }
        let (mut sequence, mut end) = (segment.base, 0);
        for _ in 0..entries {
            sequence = sequence.checked_add(read_number(rest)?)?;
            let time = u64::from_le_bytes(take(rest)?);
            let mut number = || take(rest).map(u32::from_le_bytes);
            let (offset, size, place) = (number()?, number()?, number()?);
            let subject = subjects.get(place as usize)?;
            let entry = Entry::saved(time, offset, size);
            let content = entry.record_bytes().checked_sub(MESSAGE_EXTRA_BYTES)?;
            if !(self.next..=SEQUENCE_MAX).contains(&sequence) || offset < end || entry.is_lost() {
                return None;
            }
            end = offset.checked_add(length(entry.record_bytes()))?;
            segment.push(sequence, self.subjects.add(*subject, sequence), entry);
            self.next = sequence + 1;
            self.messages += 1;
            self.bytes += Storage::File.counted_bytes(content, entry.has_headers());
        }
        rest.is_empty().then_some(())
    }
}

fn take<const BYTES: usize>(rest: &mut &[u8]) -> Option<[u8; BYTES]> {
    rest.split_off(..BYTES)?.try_into().ok()
}
