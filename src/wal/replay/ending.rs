//! Determines whether a WAL had batches after its newest valid one.
//!
//! A write that was torn by a crash was never acknowledged, but a write that was later corrupted
//! may have been. Both leave an invalid batch, so the verdict depends on the write's end block (a
//! marker that follows each batch), and on whether the page cache has survived since:
//!
//! | the newest end block belongs to | page cache since | verdict |
//! |---|---|---|
//! | the newest valid batch | any | intact |
//! | the next batch | the same | damaged: a killed process leaves no gap in a write |
//! | the next batch | different | torn: the disk may have written the sectors in any order |
//! | a later batch | any | damaged: the batches before that one were durable |
//! | an earlier batch, or there is none | the same | damaged, unless a write may have been cut |
//! | an earlier batch, or there is none | different | torn |
//!
//! Killing the process never cuts a direct write between its batch and its end block. If it
//! interrupts the next write, that write has left its batch header behind.

use super::{File, Read};
use crate::format::{EndBlock, Head, lower_half};

/// The verdict on the end of a WAL. The end block, if present, lists the streams of the one
/// affected batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending<'a> {
    Whole,
    Torn(Option<&'a EndBlock>),
    Damaged(Option<&'a EndBlock>),
}

impl Read {
    /// `page_cache` is the id of the page cache through which the files are read, or 0 if unknown.
    pub(super) fn ending(&self, page_cache: u64, are_writes_direct: bool) -> Ending<'_> {
        let Some(newest) = self.batches.values().next_back().map(|found| found.head) else {
            return Ending::Whole;
        };
        // A batch is never started before the previous one is durable. So the header of a batch two
        // or more ahead proves that a durable batch is missing.
        if !self.has_all_ends(newest) || self.begun.saturating_sub(newest.number) > 1 {
            return Ending::Damaged(None);
        }
        let Some(end) = (self.end_block.as_ref()).filter(|end| end.number >= newest.number) else {
            let has_kept_power = page_cache != 0 && newest.page_cache == lower_half(page_cache);
            let is_wiped = has_kept_power && are_writes_direct && self.begun <= newest.number;
            return match newest.has_end_block {
                true if is_wiped => Ending::Damaged(None),
                true => Ending::Torn(None),
                false => Ending::Whole,
            };
        };
        match end.number - newest.number {
            0 => Ending::Whole,
            1 if page_cache != 0 && end.page_cache == page_cache => Ending::Damaged(Some(end)),
            1 => Ending::Torn(Some(end)),
            _ => Ending::Damaged(None),
        }
    }

    /// Whether all files that could contain a batch after the newest one are complete.
    fn has_all_ends(&self, newest: Head) -> bool {
        // If a file has lost its leading magic bytes, its end block still shows what it contained.
        let is_told = (self.end_block.as_ref()).is_some_and(|end| end.number > newest.number);
        let has_head = |file: &&File| file.has_head || is_told || !newest.has_end_block;
        let whole = self.files.iter().filter(|file| file.is_whole);
        let slots = whole.filter(has_head).fold(0, |slots, file| {
            slots | 1_u64.wrapping_shl(file.name.slot.into())
        });
        let is_cut = |file: &File| file.newest == newest.number && !file.is_whole;
        newest.spares & !slots == 0 && !self.files.iter().any(is_cut)
    }
}
