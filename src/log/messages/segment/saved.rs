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
use super::postings::Posting;
use super::rows::{self, Rows};
use super::summary::SPAN_MAX;
use super::{IndexFile, Segment, Summary};
use crate::format::record::MESSAGE_OVERHEAD_BYTES;
use crate::messages::subjects::{SubjectId, SubjectState};
use std::ops::Range;
use trunkline_base::codec::{Decode, Encode};

impl Segment {
    /// Appends the segment's summary. `subjects` are its rows, with the ids used in the checkpoint.
    pub(crate) fn save_summary(&self, subjects: &[(SubjectId, SubjectState)], out: &mut Vec<u8>) {
        let built = self.summary.is_none().then(|| self.summarise(subjects));
        let summary = self
            .summary
            .as_deref()
            .or(built.as_ref())
            .expect("the summary existed or was just built");

        let rows = Rows::new(self.base, subjects);
        out.put_varints(&[
            summary.first_time,
            self.newest_time.unwrap_or(0),
            self.alive_bytes.into(),
            self.with_headers as u64,
        ]);
        out.put_string(rows.as_bytes());

        let runs = summary.runs();
        out.put_varint(runs.len() as u64);
        let mut previous_end = 0;
        for run in runs {
            out.put_varints(&[(run.start - previous_end).into(), run.len() as u64]);
            previous_end = run.end;
        }

        match &self.index_file {
            Some(file) => write_index_file(file, out),
            // No stamp, and no blocks.
            None => out.put_varints(&[0, 0]),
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

        let runs = read_runs(rest)?;
        let alive: usize = runs.iter().map(ExactSizeIterator::len).sum();
        if alive == 0
            || with_headers > alive
            || alive * MESSAGE_OVERHEAD_BYTES > alive_bytes as usize
        {
            return None;
        }
        let has_valid_rows = if is_cold {
            rows.is_empty()
        } else {
            self.rows_match_runs(&rows, &runs, alive)
        };
        if !has_valid_rows {
            return None;
        }

        self.index_file = read_index_file(rest)?;
        let file = self.index_file.as_ref();
        if file.is_some_and(|file| !file.postings.is_empty()) != is_cold {
            return None;
        }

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

    /// Whether `rows` have distinct subjects, and cover the `alive` messages in `runs` from the
    /// first to the last. `runs` must not be empty.
    fn rows_match_runs(
        &self,
        rows: &[(SubjectId, SubjectState)],
        runs: &[Range<u32>],
        alive: usize,
    ) -> bool {
        let states = || rows.iter().map(|(_, state)| state);
        let first = self.base + u64::from(runs[0].start);
        let end = self.base + u64::from(runs[runs.len() - 1].end);
        states().map(|state| state.count).sum::<u64>() == alive as u64
            && states().map(|state| state.first).min() == Some(first)
            && states().map(|state| state.last + 1).max() == Some(end)
            && rows.is_sorted_by(|(id, _), (next, _)| id < next)
    }
}

/// Reads the runs of messages. `None` if one is empty, or ends beyond [`SPAN_MAX`].
fn read_runs(rest: &mut &[u8]) -> Option<Vec<Range<u32>>> {
    let mut runs = Vec::new();
    let mut end = 0;
    for _ in 0..read_below(rest, SPAN_MAX)? {
        let start = end + read_below(rest, SPAN_MAX - end)?;
        end = start + read_below(rest, SPAN_MAX + 1 - start)?;
        runs.push(start..end);
    }
    runs.iter().all(|run| !run.is_empty()).then_some(runs)
}

fn write_index_file(file: &IndexFile, out: &mut Vec<u8>) {
    out.put_varints(&[file.stamp.into(), file.blocks.len() as u64]);

    let mut previous_end = 0;
    for block in &file.blocks {
        out.put_varints(&[block.first, block.end - previous_end].map(u64::from));
        previous_end = block.end;
    }
    for block in &file.postings {
        let Posting { number, distance } = block.first;
        out.put_varints(&[number, distance, block.end - previous_end].map(u64::from));
        previous_end = block.end;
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

    let mut end: u32 = 0;
    let mut blocks: Vec<EntryBlock> = Vec::new();
    for _ in 0..next_u32()? {
        let first = next_u32()?;
        let bytes = next_u32()?;
        end = end.checked_add(bytes)?;
        // A block has at least a checksum and one entry.
        if bytes < 9 || end >= LOST || blocks.last().is_some_and(|last| last.first >= first) {
            return None;
        }
        blocks.push(EntryBlock { first, end });
    }

    let mut postings = Vec::new();
    while !rest.is_empty() {
        let first = Posting {
            number: read_below(rest, u32::MAX)?,
            distance: read_below(rest, SPAN_MAX)?,
        };
        end += read_below(rest, LOST - end)?;
        postings.push(PostingBlock { first, end });
    }

    let file = IndexFile {
        stamp,
        blocks: blocks.into(),
        postings: postings.into(),
    };
    Some((!file.blocks.is_empty()).then_some(file))
}
