//! An evicted segment as a checkpoint keeps it. *Control path.*
//!
//! ```text
//! first time, newest time, bytes, messages with headers | for each subject: count, first, last |
//! runs of messages, each with gap and length | stamp | blocks, each with first entry and length
//! ```
//!
//! All numbers have 7 bits a byte. Sequences are distances from the base, and a list begins with
//! its length. A segment without an index file has no blocks.

use super::super::ranges::{read_number, write_number};
use super::super::record::MESSAGE_EXTRA_BYTES;
use super::super::subjects::{SubjectId, SubjectState};
use super::index_file::Block;
use super::summary::SPAN_MAX;
use super::{IndexFile, LOST, Segment, Summary};

impl Segment {
    /// Appends its summary. The subjects have the order of [`Segment::subjects`].
    pub(in super::super) fn save_summary(&self, out: &mut Vec<u8>) {
        let summary = self.summary.as_ref().expect("it has a summary");
        let mut write = |numbers: &[u64]| numbers.iter().for_each(|one| write_number(*one, out));
        write(&[summary.first_time, self.newest_time.unwrap_or(0)]);
        write(&[self.alive_bytes.into(), self.with_headers as u64]);
        for (_, state) in summary.subjects() {
            write(&[state.count, state.first - self.base, state.last - self.base]);
        }
        let (runs, mut before) = (summary.runs(), 0);
        write(&[runs.len() as u64]);
        for run in runs {
            write(&[(run.start - before).into(), run.len() as u64]);
            before = run.end;
        }
        let file = self.index_file.as_ref();
        let (stamp, blocks) = file.map_or((0, &[][..]), |file| (file.stamp, &file.blocks));
        write(&[stamp.into(), blocks.len() as u64]);
        let mut before = 0;
        for block in blocks {
            write(&[block.first.into(), (block.end - before).into()]);
            before = block.end;
        }
    }

    /// Makes an empty segment an evicted one, with so many `subjects`. `add` gets the place and the
    /// state of each, and returns its number.
    pub(in super::super) fn restore_summary(
        &mut self,
        rest: &mut &[u8],
        subjects: usize,
        mut add: impl FnMut(usize, SubjectState) -> Option<SubjectId>,
    ) -> Option<()> {
        let (first_time, newest_time) = (read_number(rest)?, read_number(rest)?);
        let mut below = |end: u32| u32::try_from(read_number(rest)?).ok().filter(|n| *n < end);
        let (bytes, with_headers) = (below(LOST)?, below(SPAN_MAX)? as usize);
        let mut rows = Vec::new();
        for place in 0..subjects {
            let (count, first, last) = (below(SPAN_MAX + 1)?, below(SPAN_MAX)?, below(SPAN_MAX)?);
            let most = last.checked_sub(first)? + 1;
            if !(most.min(2)..=most).contains(&count) {
                return None;
            }
            let state = SubjectState {
                count: count.into(),
                first: self.base + u64::from(first),
                last: self.base + u64::from(last),
            };
            rows.push((add(place, state)?, state));
        }
        rows.sort_unstable_by_key(|(id, _)| *id);
        let (mut runs, mut end) = (Vec::new(), 0);
        for _ in 0..below(SPAN_MAX)? {
            let start = end + below(SPAN_MAX - end)?;
            end = start + below(SPAN_MAX + 1 - start)?;
            runs.push(start..end);
        }
        let states = || rows.iter().map(|(_, state)| state);
        let alive: usize = runs.iter().map(ExactSizeIterator::len).sum();
        let adds_up = states().map(|state| state.count).sum::<u64>() == alive as u64
            && states().map(|state| state.first).min()? - self.base
                == u64::from(runs.first()?.start)
            && states().map(|state| state.last).max()? - self.base + 1 == u64::from(end)
            && with_headers <= alive
            && alive * MESSAGE_EXTRA_BYTES <= bytes as usize;
        if !adds_up {
            return None;
        }
        self.index_file = read_index_file(rest)?;
        let summary = Summary::new(self.base, first_time, runs.into_iter().flatten(), &rows);
        (self.summary, self.is_evicted) = (Some(Box::new(summary)), true);
        (self.alive, self.alive_bytes, self.with_headers) = (alive, bytes, with_headers);
        self.newest_time = Some(newest_time);
        Some(())
    }
}

fn read_index_file(rest: &mut &[u8]) -> Option<Option<IndexFile>> {
    let mut number = || u32::try_from(read_number(rest)?).ok();
    let stamp = number()?;
    let mut blocks: Vec<Block> = Vec::new();
    for _ in 0..number()? {
        let before = blocks.last();
        let (first, bytes) = (number()?, number()?);
        let end = before.map_or(0, |before| before.end).checked_add(bytes)?;
        // A block has a checksum and an entry.
        if bytes < 9 || end >= LOST || before.is_some_and(|before| before.first >= first) {
            return None;
        }
        blocks.push(Block { first, end });
    }
    let blocks: Box<[Block]> = blocks.into();
    Some((!blocks.is_empty()).then_some(IndexFile { stamp, blocks }))
}
