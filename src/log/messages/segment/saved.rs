//! The encoding of a segment's summary (what stays in memory while its index is on disk) in a
//! checkpoint. *Control path.*
//!
//! ```text
//! first time, newest time, bytes, messages with headers | bytes of the subjects: `rows.rs` |
//! runs of messages, each with gap and length | stamp | blocks, each with first entry and length
//! | if it is cold: blocks of postings, each with first number, first distance and length
//! ```
//!
//! All numbers are varints. Sequences are distances from the base, and lists are length-prefixed. A
//! segment without an index file has no blocks, and a cold one has no subjects.

use super::entry::LOST;
use super::index_file::{EntryBlock, PostingBlock};
use super::rows::{self, Rows};
use super::summary::SPAN_MAX;
use super::{IndexFile, Segment, Summary};
use crate::format::record::MESSAGE_OVERHEAD_BYTES;
use crate::messages::subjects::{SubjectId, SubjectState};
use trunkline_base::codec::{Decode, Encode};

impl Segment {
    /// Appends the segment's summary. `subjects` are its rows, with the ids used in the checkpoint.
    pub(crate) fn save_summary(&self, subjects: &[(SubjectId, SubjectState)], out: &mut Vec<u8>) {
        let built = self.summary.is_none().then(|| self.summarise(subjects));
        let summary = self.summary.as_deref().or(built.as_ref());
        let summary = summary.expect("the summary existed or was just built");
        let rows = Rows::new(self.base, subjects);
        let rows = rows.as_bytes();
        let numbers = [
            summary.first_time,
            self.newest_time.unwrap_or(0),
            self.alive_bytes.into(),
            self.with_headers as u64,
            rows.len() as u64,
        ];
        for number in numbers {
            out.put_varint(number);
        }
        out.extend_from_slice(rows);
        let mut put_varints =
            |numbers: &[u64]| numbers.iter().for_each(|value| out.put_varint(*value));
        let runs = summary.runs();
        let mut previous = 0;
        put_varints(&[runs.len() as u64]);
        for run in runs {
            put_varints(&[(run.start - previous).into(), run.len() as u64]);
            previous = run.end;
        }
        let file = self.index_file.as_ref();
        let (stamp, blocks) = file.map_or((0, &[][..]), |file| (file.stamp, &file.blocks));
        put_varints(&[stamp.into(), blocks.len() as u64]);
        let mut previous = 0;
        for block in blocks {
            put_varints(&[block.first.into(), (block.end - previous).into()]);
            previous = block.end;
        }
        for block in file.iter().flat_map(|file| &file.postings) {
            let (number, distance) = block.first;
            put_varints(&[
                number.into(),
                distance.into(),
                (block.end - previous).into(),
            ]);
            previous = block.end;
        }
    }

    /// Restores an empty segment as an evicted one. `add_subject` is called with each subject's
    /// saved id, and returns its current id.
    pub(crate) fn restore_summary(
        &mut self,
        mut saved: &[u8],
        is_cold: bool,
        mut add_subject: impl FnMut(SubjectId, SubjectState) -> Option<SubjectId>,
    ) -> Option<()> {
        let rest = &mut saved;
        let first_time = rest.take_varint()?;
        let newest_time = rest.take_varint()?;
        // `LOST` is the lowest flag bit of an entry's size, and so serves as the upper bound for
        // sizes and offsets.
        let alive_bytes = read_below(rest, LOST)?;
        let with_headers = read_below(rest, SPAN_MAX + 1)? as usize;
        let rows_bytes = read_below(rest, LOST)? as usize;
        let mut rows = Vec::new();
        for (saved_id, state) in rows::read(rest.split_off(..rows_bytes)?, self.base, SubjectId(0))
        {
            let max_count = state.last - state.first + 1;
            let is_in_span = state.last - self.base < u64::from(SPAN_MAX);
            if !is_in_span || !(max_count.min(2)..=max_count).contains(&state.count) {
                return None;
            }
            rows.push((add_subject(saved_id, state)?, state));
        }
        rows.sort_unstable_by_key(|(id, _)| *id);
        let mut runs = Vec::new();
        let mut end = 0;
        for _ in 0..read_below(rest, SPAN_MAX)? {
            let start = end + read_below(rest, SPAN_MAX - end)?;
            end = start + read_below(rest, SPAN_MAX + 1 - start)?;
            runs.push(start..end);
        }
        let states = || rows.iter().map(|(_, state)| state);
        let alive: usize = runs.iter().map(ExactSizeIterator::len).sum();
        let has_all_rows = || {
            let first = self.base + u64::from(runs[0].start);
            states().map(|state| state.count).sum::<u64>() == alive as u64
                && states().map(|state| state.first).min() == Some(first)
                && states().map(|state| state.last + 1).max() == Some(self.base + u64::from(end))
                && rows.is_sorted_by(|value, next| value.0 < next.0)
        };
        let is_consistent = alive > 0
            && runs.iter().all(|run| !run.is_empty())
            && if is_cold {
                rows.is_empty()
            } else {
                has_all_rows()
            }
            && with_headers <= alive
            && alive * MESSAGE_OVERHEAD_BYTES <= alive_bytes as usize;
        if !is_consistent {
            return None;
        }
        self.index_file = read_index_file(rest)?;
        let has_postings = self
            .index_file
            .as_ref()
            .is_some_and(|it| !it.postings.is_empty());
        (has_postings == is_cold).then_some(())?;
        let summary = Summary::new(self.base, first_time, &runs, &rows);
        self.summary = Some(Box::new(summary));
        self.is_evicted = true;
        self.is_cold = is_cold;
        self.alive = alive;
        self.alive_bytes = alive_bytes;
        self.with_headers = with_headers;
        self.newest_time = Some(newest_time);
        Some(())
    }
}

/// Reads a varint. Returns `None` unless it is below `end`.
fn read_below(rest: &mut &[u8], end: u32) -> Option<u32> {
    let number = u32::try_from(rest.take_varint()?).ok();
    number.filter(|number| *number < end)
}

/// Returns `None` if the data is invalid, and `Some(None)` if the segment has no index file.
fn read_index_file(rest: &mut &[u8]) -> Option<Option<IndexFile>> {
    let mut next_u32 = || u32::try_from(rest.take_varint()?).ok();
    let stamp = next_u32()?;
    let mut blocks: Vec<EntryBlock> = Vec::new();
    for _ in 0..next_u32()? {
        let previous = blocks.last();
        let first = next_u32()?;
        let bytes = next_u32()?;
        let end = previous
            .map_or(0, |previous| previous.end)
            .checked_add(bytes)?;
        // A block has at least a checksum and one entry.
        if bytes < 9 || end >= LOST || previous.is_some_and(|previous| previous.first >= first) {
            return None;
        }
        blocks.push(EntryBlock { first, end });
    }
    let mut postings = Vec::new();
    let mut end = blocks.last().map_or(0, |it| it.end);
    while !rest.is_empty() {
        let first = (read_below(rest, u32::MAX)?, read_below(rest, SPAN_MAX)?);
        end = Some(end + read_below(rest, LOST)?).filter(|end| *end < LOST)?;
        postings.push(PostingBlock { first, end });
    }
    let file = IndexFile {
        stamp,
        blocks: blocks.into(),
        postings: postings.into(),
    };
    Some((!file.blocks.is_empty()).then_some(file))
}
