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
//! | an earlier batch, or there is none | different | interrupted |
//!
//! A write overwrites the previous end block. So a torn write that has left that block in place was
//! interrupted too. No single corrupted block makes a completed write look interrupted.
//!
//! Killing the process never cuts a direct write between its batch and its end block. If it
//! interrupts the next write, that write has left its batch header behind.

use super::WalFiles;
use crate::format::{BatchHeader, EndBlock, lower_half};

/// The verdict on the end of a WAL. The end block, if present, lists the streams of the one
/// affected batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum TailStatus<'a> {
    Intact,
    Interrupted(Option<&'a EndBlock>),
    Torn(&'a EndBlock),
    Damaged(Option<&'a EndBlock>),
}

impl WalFiles {
    /// `page_cache` is the id of the page cache through which the files are read, or 0 if unknown.
    pub(super) fn tail_status(&self, page_cache: u64, are_writes_direct: bool) -> TailStatus<'_> {
        let Some(newest) = self.newest_header() else {
            return TailStatus::Intact;
        };

        // A batch is never started before the previous one is durable. So the header of a batch two
        // or more ahead proves that a durable batch is missing.
        if !self.has_complete_files(newest)
            || self.highest_invalid.saturating_sub(newest.number) > 1
        {
            return TailStatus::Damaged(None);
        }

        // No end block has survived from the newest batch or a later one.
        let end_block = self.end_block.as_ref();
        let Some(end_block) = end_block.filter(|block| block.number >= newest.number) else {
            let is_same_boot = page_cache != 0 && newest.page_cache == lower_half(page_cache);
            let is_end_block_destroyed =
                is_same_boot && are_writes_direct && self.highest_invalid <= newest.number;
            return if !newest.has_end_block {
                TailStatus::Intact
            } else if is_end_block_destroyed {
                TailStatus::Damaged(None)
            } else {
                TailStatus::Interrupted(None)
            };
        };

        match end_block.number - newest.number {
            0 => TailStatus::Intact,
            1 if page_cache != 0 && end_block.page_cache == page_cache => {
                TailStatus::Damaged(Some(end_block))
            }
            1 if self.highest_headless == end_block.number => {
                TailStatus::Interrupted(Some(end_block))
            }
            1 => TailStatus::Torn(end_block),
            _ => TailStatus::Damaged(None),
        }
    }

    /// Whether all files that could contain a batch after the newest one are complete.
    fn has_complete_files(&self, newest: BatchHeader) -> bool {
        // If a file has lost its leading magic bytes, its end block still shows what it contained.
        let has_later_end_block =
            (self.end_block.as_ref()).is_some_and(|end| end.number > newest.number);
        let needs_head = newest.has_end_block && !has_later_end_block;

        let mut complete_slots = 0;
        for file in &self.files {
            if !file.is_complete && file.newest_batch == newest.number {
                return false;
            }
            if file.is_complete && (file.has_head || !needs_head) {
                complete_slots |= 1_u64.wrapping_shl(file.name.slot.into());
            }
        }
        newest.spares & !complete_slots == 0
    }
}
