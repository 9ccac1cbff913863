//! Removes messages from a segment. *Hot path.*

use super::entry::REMOVED;
use super::{Entry, Segment};
use crate::format::record::length;
use crate::messages::content::Usage;
use crate::messages::subjects::SubjectId;
use crate::{Sequence, SubjectState};

/// The entries of removed messages are dropped once they outnumber the live ones by more than this.
const TOMBSTONES_SLACK: usize = 64;

impl Segment {
    /// Removes a message. In a memory log, its record is freed too.
    pub(crate) fn remove(&mut self, sequence: Sequence) -> Option<Entry> {
        let index = self.expect_index_of(sequence)?;
        let removed = self.remove_at(index);
        if self.is_evicted {
            self.finish_cold_removal(removed.distance);
        } else {
            self.finish_removals();
        }
        Some(removed)
    }

    /// Updates the summary after a removal from a segment whose entries are evicted, which is only
    /// allowed for a cold segment. If the first message was removed, the next one's entry must be
    /// in memory too.
    #[cold]
    fn finish_cold_removal(&mut self, distance: u32) {
        self.usage.set(Usage::Used);
        if self.alive == 0 {
            self.summary = None;
            self.is_evicted = false;
            return self.set_entries(Vec::new());
        }

        let mut summary = self.summary.take().expect("the segment is evicted");
        let was_first = summary.first() == self.base + u64::from(distance);
        summary.remove(distance);
        if was_first {
            let first = self.entry(summary.first());
            summary.first_time = first.expect("the new first entry was loaded").time;
        }
        self.summary = Some(summary);
    }

    /// Removes the first message in `from..=last`, and its successors in that range for as long as
    /// they have the same subject. Returns that subject, with the count and the first and last
    /// sequence of the removed messages.
    pub(crate) fn remove_same_subject_run(
        &mut self,
        from: Sequence,
        last: Sequence,
    ) -> Option<(SubjectId, SubjectState)> {
        assert!(!self.is_evicted, "its entries are in memory");

        // A range usually starts with the oldest message.
        let oldest = self.entries.get(self.first_live_index)?;
        let start = if self.sequence_of(oldest) >= from {
            self.first_live_index
        } else {
            self.lower_bound(from)
        };

        let mut run: Option<(SubjectId, SubjectState)> = None;
        for index in start..self.entries.len() {
            let entry = &self.entries[index];
            let sequence = self.sequence_of(entry);
            if sequence > last {
                break;
            }
            if !entry.is_alive() {
                continue;
            }

            let id = entry.subject();
            match &mut run {
                Some((run_id, _)) if *run_id != id => break,
                Some((_, state)) => state.push(sequence),
                None => run = Some((id, SubjectState::single(sequence))),
            }
            self.remove_at(index);
        }

        if run.is_some() {
            self.finish_removals();
        }
        run
    }

    /// Removes the message of the entry at `index`. Call [`Segment::finish_removals`] afterwards.
    #[inline]
    fn remove_at(&mut self, index: usize) -> Entry {
        let entry = &mut self.entries[index];
        let removed = *entry;
        entry.subject = REMOVED;

        self.alive -= 1;
        self.alive_bytes -= length(removed.record_bytes());
        self.with_headers -= usize::from(removed.has_headers());
        if self.file.is_none()
            && let Some(chunk) = self.content.release(removed.offset, removed.record_bytes())
        {
            self.compact(chunk);
        }
        removed
    }

    /// Skips leading entries of removed messages, and drops all such entries if there are many.
    #[inline]
    fn finish_removals(&mut self) {
        self.summary = None;
        self.has_new_removals = true;
        self.usage.set(Usage::Used);

        while let Some(entry) = self.entries.get(self.first_live_index)
            && !entry.is_alive()
        {
            self.first_live_index += 1;
        }

        if self.entries.len() > 2 * self.alive + TOMBSTONES_SLACK {
            self.entries.retain(Entry::is_alive);
            self.entries.shrink_to(self.alive * 2);
            self.first_live_index = 0;
        }
    }
}
