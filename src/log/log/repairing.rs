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
use crate::files::Files;
use crate::files::holes::{Filler, Hole, HoleContent, Replacement};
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
        match self.copy_messages(
            next,
            self.next_sequence(),
            VERIFY_BYTES_PER_SLICE,
            &mut Vec::new(),
        ) {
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
        let Some(files) = self
            .files
            .as_mut()
            .filter(|it| !it.holes.short_segments.is_empty())
        else {
            return false;
        };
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
        if let Some(files) = self.files.as_mut().filter(|it| !it.holes.has_repairer) {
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
        let holes = self.files.as_ref().map(|files| &files.holes);
        holes.is_some_and(|holes| !holes.queue.is_empty() || holes.needs_reopening)
    }

    /// Whether the index lacks messages that may be restored. If so, the log must neither lead nor
    /// follow.
    #[inline]
    pub fn awaits_messages(&self) -> bool {
        let has_missing = |hole: &Hole| !hole.is_indexed() && !hole.sequences.is_empty();
        let holes = self.files.as_ref().map(|files| &files.holes);
        holes.is_some_and(|it| it.needs_reopening || it.queue.iter().any(has_missing))
    }

    /// Whether the files have, or may get, messages that the index lacks. If so, no file may be
    /// removed.
    #[inline]
    pub(super) fn has_pending_holes(&self) -> bool {
        let is_unlisted = |hole: &Hole| hole.content == HoleContent::Messages;
        let mut parked = self.files.iter().flat_map(|files| &files.holes.parked);
        self.is_replicated() && (self.awaits_messages() || parked.any(is_unlisted))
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
        let Some((files, report)) = self.files.as_ref().zip(self.damage()) else {
            return false;
        };
        let holes = || files.holes.queue.iter().chain(&files.holes.parked);
        let is_in_hole = |range: &RangeInclusive<Sequence>| {
            holes()
                .any(|it| it.sequences.start <= *range.start() && *range.end() < it.sequences.end)
        };
        let losses = self.losses();
        let mut outside_holes = report.lost.iter().filter(|range| !is_in_hole(range));
        report.has_lost_structure()
            || holes().any(|hole| hole.content == HoleContent::Unknown)
            || !files.holes.needs_reopening
                && outside_holes.any(|it| !losses.unlisted(it).is_empty())
    }

    /// The damaged or missing messages that cannot be repaired and are not yet in the list of
    /// losses.
    pub fn unlisted_losses(&self) -> Vec<RangeInclusive<Sequence>> {
        let are_listed = self
            .files
            .as_ref()
            .is_none_or(|files| files.holes.losses_are_listed);
        let Some(report) = self
            .damage()
            .filter(|_| !are_listed && self.are_losses_known())
        else {
            return Vec::new();
        };
        let losses = self.losses();
        report
            .lost
            .iter()
            .flat_map(|range| losses.unlisted(range))
            .collect()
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
        let parked = self.files.iter().flat_map(|files| &files.holes.parked);
        let sequences = parked
            .filter(|it| it.is_indexed())
            .map(|it| it.sequences.start);
        sequences
            .filter(|it| self.is_lost(*it) && self.contains(*it))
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
            let holes = &mut self
                .files
                .as_mut()
                .expect("a log with holes uses file storage")
                .holes;
            if is_due {
                holes.queue.push_back(hole)
            } else {
                holes.parked.push(hole)
            }
        }
    }

    /// Supplies the missing message from another replica. Returns whether it fits the hole.
    pub fn restore_message(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> bool {
        let holes = &mut self.files.as_mut().expect("a hole is being repaired").holes;
        let hole = holes
            .queue
            .front()
            .expect("a missing message was requested for the first hole");
        let mut record = Vec::new();
        record::write_message(&mut record, message, sequence);
        let lost_bytes = usize::from(holes.follows_loss) * record::HEAD_BYTES;
        let used_bytes = holes
            .replacements
            .iter()
            .map(Replacement::bytes)
            .sum::<usize>()
            + lost_bytes;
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
        let report = self
            .files
            .as_mut()
            .and_then(|files| files.damage_report.as_mut());
        report
            .expect("a hole is being repaired")
            .remove_lost(&(sequence..=end - 1));
    }

    /// Reports that no replica has the missing message, or its successors before `end`.
    pub fn mark_unrecoverable(&mut self, end: Sequence) {
        self.advance_repair(end);
        self.files
            .as_mut()
            .expect("a hole is being repaired")
            .holes
            .follows_loss = true;
    }

    fn advance_repair(&mut self, end: Sequence) -> Sequence {
        let holes = &mut self.files.as_mut().expect("a hole is being repaired").holes;
        let hole = holes
            .queue
            .front()
            .expect("a missing message was requested for the first hole");
        holes.next_unresolved = end.min(hole.sequences.end);
        holes.next_unresolved
    }

    /// Schedules the patches of the first hole, once all its sequences are resolved. Returns
    /// `false` if it must wait.
    fn schedule_patches(&mut self, losses: &Losses) -> bool {
        let files = self.files.as_ref().expect("a hole is being repaired");
        let hole = files
            .holes
            .queue
            .front()
            .expect("the repair queue is not empty");
        let replacements = &files.holes.replacements;
        let restored_count = replacements
            .iter()
            .filter(|it| **it != Replacement::Lost)
            .count() as u64;
        let filler = match hole.content {
            HoleContent::Unknown => Filler::Gap,
            HoleContent::Indexed { .. } if replacements.is_empty() => {
                if self.contains(hole.sequences.start) {
                    Filler::DamagedMessage
                } else {
                    Filler::Empty
                }
            }
            _ if self.missing_count(hole, losses) > restored_count => Filler::DamagedMessage,
            _ => Filler::Empty,
        };
        let is_useful = filler == Filler::Empty || !replacements.is_empty();
        // Do not restore a message that was removed in the meantime, which could undo an erasure.
        let is_removed = hole.is_indexed() && !self.contains(hole.sequences.start);
        let replacements = if is_removed { &[] } else { &replacements[..] };
        let patches = hole
            .build_patches(replacements, filler)
            .filter(|_| is_useful);
        // Wait until the checkpoint is invalidated. A checkpoint from before the damage expects
        // different messages at these offsets.
        if patches.is_some() && !hole.is_indexed() && !files.checkpoints.is_voided() {
            return false;
        }
        let file = hole.file;
        let has_new_messages = !hole.is_indexed() && !replacements.is_empty();
        let files = self.files.as_mut().expect("a hole is being repaired");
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
        let files: &mut Files = self.files.as_mut().expect("a hole is being repaired");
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
