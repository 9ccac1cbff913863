//! Fills a replica's holes (damaged byte ranges in its segments) with messages from other replicas.
//! *Control path.*
//!
//! The owner polls [`Log::poll_missing_message`] for the next missing message, and responds with
//! [`Log::restore_message`], [`Log::mark_removed_elsewhere`] or [`Log::mark_unrecoverable`]. The
//! log repairs one hole at a time, by overwriting it with patches. A hole that no replica can fill
//! is parked:
//!
//! ```text
//! open ──► all its sequences are resolved ──► its patches are written ──► repaired
//!                        │                                 └──► the log is reopened
//!                        └──► parked ──► its loss is listed, or its message removed ──► open
//! ```
//!
//! Invariants:
//!
//! - A follower applies no Raft entry while its index lacks a message that may be restored, because
//!   it would miss that message's removal.
//! - Neither a commit record's first sequence nor a file removal advances past a hole that may be
//!   filled.
//! - A hole with a lost message is filled only once the files list that loss.

use super::Log;
use crate::files::holes::{Filler, Hole, HoleContent, Holes, Replacement};
use crate::format::record;
use crate::losses::Losses;
use crate::report::DamageReport;
use crate::{CopyStatus, NewMessage, Sequence, SliceStatus};
use std::ops::RangeInclusive;

/// Bytes of messages that one slice verifies.
const VERIFY_BYTES_PER_SLICE: usize = 256 << 10;

impl Log {
    /// Reads one slice (a bounded amount) of the messages from `next` on, to detect damage.
    /// [`SliceStatus::Idle`] means that every message is intact, repaired or known to be
    /// unrecoverable.
    pub fn verify_messages(&mut self, next: &mut Sequence) -> SliceStatus {
        if self.files.is_none() {
            return SliceStatus::Idle;
        }

        let end = self.next_sequence();
        match self.copy_messages(next, end, VERIFY_BYTES_PER_SLICE, &mut Vec::new()) {
            CopyStatus::Done if self.is_repairing() => SliceStatus::Reading,
            CopyStatus::Done => SliceStatus::Idle,
            CopyStatus::More => SliceStatus::More,
            CopyStatus::Reading => SliceStatus::Reading,
            CopyStatus::Damaged => {
                *next += 1;
                SliceStatus::More
            }
        }
    }

    /// Pads truncated or missing segments to their former lengths. The next open finds holes there,
    /// which a repair can fill. Returns whether there were any such segments.
    pub fn pad_short_segments(&mut self) -> bool {
        let Some(files) = &mut self.files else {
            return false;
        };
        if files.holes.short_segments.is_empty() {
            return false;
        }

        let short_segments = std::mem::take(&mut files.holes.short_segments);
        files
            .eraser
            .pad_segments(&short_segments, &mut files.requests);
        files.holes.clear();
        true
    }

    /// The stream's list of losses.
    pub fn losses(&self) -> Losses {
        Losses::from_states(self.states())
    }

    /// Enables repairs. From now on, a reader waits for a damaged message.
    #[inline]
    pub fn enable_repairs(&mut self) {
        if let Some(files) = &mut self.files
            && !files.holes.has_repairer
        {
            files.holes.has_repairer = true;
            // The owner has already skipped the headers of any message that a read found damaged,
            // so the log must be reopened after the repair.
            files.holes.needs_reopening |= files.holes.queue.iter().any(Hole::is_indexed);
        }
    }

    /// Sets whether readers that cannot wait should give up on a damaged message.
    pub fn set_repair_stalled(&mut self, is_stalled: bool) {
        if let Some(files) = &mut self.files {
            files.holes.is_stalled = is_stalled;
        }
    }

    /// Whether a repair has remaining steps that need no decision from a leader.
    #[inline]
    pub fn is_repairing(&self) -> bool {
        self.holes()
            .is_some_and(|holes| !holes.queue.is_empty() || holes.needs_reopening)
    }

    /// Whether the index lacks messages that may be restored. If so, the log must neither lead nor
    /// follow.
    #[inline]
    pub fn awaits_messages(&self) -> bool {
        let has_missing = |hole: &Hole| !hole.is_indexed() && !hole.sequences.is_empty();
        self.holes()
            .is_some_and(|holes| holes.needs_reopening || holes.queue.iter().any(has_missing))
    }

    /// Whether the files have, or may get, messages that the index lacks. If so, no file may be
    /// removed.
    #[inline]
    pub(super) fn has_pending_holes(&self) -> bool {
        let mut parked = self.holes().into_iter().flat_map(|holes| &holes.parked);
        self.is_replicated()
            && (self.awaits_messages() || parked.any(|hole| hole.content == HoleContent::Messages))
    }

    /// The first sequence to put in a commit record, which declares all earlier messages removed.
    #[inline]
    pub(super) fn first_retained(&self) -> Sequence {
        let first = self.messages.state().first;
        match &self.files {
            Some(files) if self.has_pending_holes() => first.min(files.holes.committed_first),
            _ => first,
        }
    }

    /// Whether the owner must reopen the files to pick up the restored messages.
    pub fn must_be_reopened(&self) -> bool {
        self.files.as_ref().is_some_and(|files| {
            files.holes.needs_reopening
                && files.holes.queue.is_empty()
                && !files.eraser.has_patches(&files.requests)
                && (!self.files().has_persistent_damage() || files.checkpoints.is_voided())
        })
    }

    /// Whether the log has damage that only a full Raft snapshot can repair.
    pub fn needs_snapshot(&self) -> bool {
        let (Some(holes), Some(report)) = (self.holes(), self.damage()) else {
            return false;
        };
        let all_holes = || holes.queue.iter().chain(&holes.parked);
        if report.has_lost_structure()
            || all_holes().any(|hole| hole.content == HoleContent::Unknown)
        {
            return true;
        }

        // Patches cannot restore a message that lies outside every hole.
        let losses = self.losses();
        !holes.needs_reopening
            && report.lost.iter().any(|range| {
                let is_in_hole = all_holes().any(|hole| {
                    hole.sequences.start <= *range.start() && *range.end() < hole.sequences.end
                });
                !is_in_hole && !losses.unlisted(range).is_empty()
            })
    }

    /// The damaged or missing messages that cannot be repaired and are not yet in the list of
    /// losses.
    pub fn unlisted_losses(&self) -> Vec<RangeInclusive<Sequence>> {
        let (Some(holes), Some(report)) = (self.holes(), self.damage()) else {
            return Vec::new();
        };
        if holes.losses_are_listed || !self.are_losses_known() {
            return Vec::new();
        }

        let losses = self.losses();
        let unlisted = report.lost.iter().flat_map(|range| losses.unlisted(range));
        unlisted.collect()
    }

    /// Like `unlisted_losses`, for an owner that lists them now. Each is returned only once, even
    /// if the owner's list overflows.
    pub fn take_unlisted_losses(&mut self) -> Vec<RangeInclusive<Sequence>> {
        let unlisted = self.unlisted_losses();
        let are_known = self.are_losses_known();
        if let Some(files) = &mut self.files {
            files.holes.losses_are_listed = are_known;
        }
        unlisted
    }

    fn are_losses_known(&self) -> bool {
        !self.is_replicated() || !self.is_repairing()
    }

    /// The damaged messages that are still in the index and cannot be repaired.
    pub fn unrepairable_messages(&self) -> Vec<Sequence> {
        let parked = self.holes().into_iter().flat_map(|holes| &holes.parked);
        parked
            .filter(|hole| hole.is_indexed())
            .map(|hole| hole.sequences.start)
            .filter(|sequence| self.is_lost(*sequence) && self.contains(*sequence))
            .collect()
    }

    /// Whether this message was, or may have been, lost to damage on this replica.
    pub fn is_lost(&self, sequence: Sequence) -> bool {
        let mut lost = self.damage().into_iter().flat_map(|report| &report.lost);
        lost.any(|range| range.contains(&sequence))
    }

    /// Advances the repair. Returns the sequence of the message that it needs from another replica.
    pub fn poll_missing_message(&mut self) -> Option<Sequence> {
        self.damage()?;
        let losses = self.losses();
        self.resume_parked_holes(&losses);

        loop {
            let files = self.files.as_ref()?;
            let hole = files.holes.queue.front()?;
            if files.holes.is_being_written {
                if files.eraser.has_patches(&files.requests) {
                    return None;
                }
                self.finish_hole();
                continue;
            }

            let missing = self.first_missing(hole, files.holes.next_unresolved, &losses);
            if missing.is_some() || !self.schedule_patches(&losses) {
                return missing;
            }
        }
    }

    /// The first message of `hole` at or after `from` that is missing and not known to be lost.
    fn first_missing(&self, hole: &Hole, from: Sequence, losses: &Losses) -> Option<Sequence> {
        let from = from.max(hole.sequences.start);
        if hole.is_indexed() && !self.contains(from) {
            return None;
        }

        let lost = self.damage()?.lost.iter();
        let firsts = lost.filter_map(|range| {
            let first = losses.first_unlisted(from.max(*range.start()));
            range.contains(&first).then_some(first)
        });
        firsts.min().filter(|first| *first < hole.sequences.end)
    }

    /// Resumes the parked holes that no longer lack anything.
    fn resume_parked_holes(&mut self, losses: &Losses) {
        let Some(files) = &mut self.files else {
            return;
        };

        for hole in std::mem::take(&mut files.holes.parked) {
            let is_due = match hole.content {
                HoleContent::Indexed { .. } => !self.contains(hole.sequences.start),
                HoleContent::Messages => self.first_missing(&hole, 0, losses).is_none(),
                HoleContent::Unknown => false,
            };
            let holes = self.holes_in_repair();
            if is_due {
                holes.queue.push_back(hole);
            } else {
                holes.parked.push(hole);
            }
        }
    }

    /// Supplies the missing message from another replica. Returns whether it fits the hole.
    pub fn restore_message(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> bool {
        let mut record = Vec::new();
        record::write_message(&mut record, message, sequence);

        let holes = self.holes_in_repair();
        let hole = holes.current();
        let replaced_bytes: usize = holes.replacements.iter().map(Replacement::bytes).sum();
        let used_bytes = replaced_bytes + usize::from(holes.follows_loss) * record::HEAD_BYTES;
        let fits = match hole.content {
            HoleContent::Indexed { time } => {
                time == message.time && record.len() as u64 == hole.bytes()
            }
            _ => (used_bytes + record.len()) as u64 <= hole.bytes(),
        };

        if fits {
            if std::mem::take(&mut holes.follows_loss) {
                holes.replacements.push(Replacement::Lost);
            }
            holes.replacements.push(Replacement::Message(record));
            holes.next_unresolved = sequence + 1;
        }
        fits
    }

    /// Reports that another replica has removed the missing message, and its successors before
    /// `end`.
    pub fn mark_removed_elsewhere(&mut self, sequence: Sequence, end: Sequence) {
        let end = self.advance_repair(end);
        let files = self.files.as_mut().expect("a hole is being repaired");
        let report = files
            .damage_report
            .as_mut()
            .expect("a hole is being repaired");
        report.remove_lost(&(sequence..=end - 1));
    }

    /// Reports that no replica has the missing message, or its successors before `end`.
    pub fn mark_unrecoverable(&mut self, end: Sequence) {
        self.advance_repair(end);
        self.holes_in_repair().follows_loss = true;
    }

    /// Marks the first hole's sequences before `end` as resolved. Returns `end`, limited to that
    /// hole.
    fn advance_repair(&mut self, end: Sequence) -> Sequence {
        let holes = self.holes_in_repair();
        holes.next_unresolved = end.min(holes.current().sequences.end);
        holes.next_unresolved
    }

    #[inline]
    fn holes(&self) -> Option<&Holes> {
        self.files.as_ref().map(|files| &files.holes)
    }

    fn holes_in_repair(&mut self) -> &mut Holes {
        &mut self.files.as_mut().expect("a hole is being repaired").holes
    }

    /// Schedules the patches of the first hole, once all its sequences are resolved. Returns
    /// `false` if it must wait.
    fn schedule_patches(&mut self, losses: &Losses) -> bool {
        let files = self.files.as_ref().expect("a hole is being repaired");
        let hole = files.holes.current();
        let replacements = &files.holes.replacements;
        let filler = self.choose_filler(hole, replacements, losses);
        let is_useful = filler == Filler::Empty || !replacements.is_empty();

        // Do not restore a message that was removed in the meantime, which could undo an erasure.
        let is_removed = hole.is_indexed() && !self.contains(hole.sequences.start);
        let replacements = if is_removed { &[] } else { &replacements[..] };
        let patches = if is_useful {
            hole.build_patches(replacements, filler)
        } else {
            None
        };

        // Wait until the checkpoint is invalidated. A checkpoint from before the damage expects
        // different messages at these offsets.
        if patches.is_some() && !hole.is_indexed() && !files.checkpoints.is_voided() {
            return false;
        }

        let file = hole.file;
        let has_new_messages = !hole.is_indexed() && !replacements.is_empty();
        let files = self.files.as_mut().expect("a hole is being repaired");

        // Park the hole. If its replacements do not fit, only a Raft snapshot can repair it.
        let Some(patches) = patches else {
            let mut hole = files.holes.advance();
            if is_useful {
                hole.content = HoleContent::Unknown;
            }
            files.holes.parked.push(hole);
            return true;
        };

        for patch in patches {
            files.eraser.add_patch(file, patch, self.changes);
        }
        files.holes.is_being_written = true;
        files.holes.needs_reopening |= has_new_messages;
        self.flush();
        true
    }

    /// Chooses the record that fills the bytes of `hole` that `replacements` leave unused.
    fn choose_filler(&self, hole: &Hole, replacements: &[Replacement], losses: &Losses) -> Filler {
        if hole.content == HoleContent::Unknown {
            return Filler::Gap;
        }

        let lacks_message = if hole.is_indexed() && replacements.is_empty() {
            self.contains(hole.sequences.start)
        } else {
            let restored = replacements
                .iter()
                .filter(|replacement| **replacement != Replacement::Lost);
            self.missing_count(hole, losses) > restored.count() as u64
        };
        if lacks_message {
            Filler::DamagedMessage
        } else {
            Filler::Empty
        }
    }

    /// The number of a hole's messages that are neither removed nor listed as lost.
    fn missing_count(&self, hole: &Hole, losses: &Losses) -> u64 {
        let lost = self.damage().into_iter().flat_map(|report| &report.lost);
        let unlisted = lost.flat_map(|range| losses.unlisted(range));
        let overlaps = unlisted.map(|range| {
            let end = hole.sequences.end.min(range.end() + 1);
            end.saturating_sub(hole.sequences.start.max(*range.start()))
        });
        overlaps.sum()
    }

    /// Completes the first hole, once its patches are durable.
    fn finish_hole(&mut self) {
        let files = self.files.as_mut().expect("a hole is being repaired");
        let hole = files.holes.advance();
        if hole.is_indexed() {
            files.clear_damage(&hole, &mut self.messages.segments);
        }

        // The next open reports any remaining damage.
        if files.holes.needs_reopening {
            return;
        }

        let report = files
            .damage_report
            .as_mut()
            .expect("a log with a hole has a damage report");
        if !hole.sequences.is_empty() {
            report.remove_lost(&(hole.sequences.start..=hole.sequences.end - 1));
        }
        report.remove_damaged(hole.file, hole.bytes());
        files
            .damage_report
            .take_if(|report| **report == DamageReport::default());
        files.checkpoints.is_outdated = true;
    }
}
