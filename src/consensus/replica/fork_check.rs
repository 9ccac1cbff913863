//! Checks a member's log for a fork (a history that differs from the leader's), before and after a
//! snapshot. *Control path.*
//!
//! A snapshot transfers only what the member lacks, so it would leave a fork's messages in place.
//! The leader no longer has the entries to compare, so the logs are compared instead:
//!
//! - A fork's messages have different timestamps and come last, so it is enough to compare the
//!   newest message that both logs should have.
//! - A fork that only removed messages shows in the message count.
//! - If the leader has removed all messages with the fork's sequences, only a term can reveal the
//!   fork. If none does, the snapshot removes those messages from the member too, so the logs still
//!   end up equal.

use crate::Group;
use crate::entry_cache::EntryId;
use trunkline_base::codec::{Decode, Encode};
use trunkline_log::{Log, Sequence};

#[derive(Clone, Copy, Debug)]
pub(super) struct ForkCheck {
    /// The sequence and timestamp of a message on the leader, or zeros if there is none.
    sequence: Sequence,
    time: u64,
    /// The leader's last entry.
    last: EntryId,
    /// An entry that the member should have applied, or else `last`.
    earlier: EntryId,
    /// Whether the leader's log contains everything that is committed. Only then does it determine
    /// what a member must have and cannot have.
    is_complete: bool,
    /// The leader's next sequence.
    next: Sequence,
    /// The minimum number of messages that the member must have.
    messages_min: u64,
}

impl ForkCheck {
    /// Builds the check for a member whose next sequence is `next` and that has the entries up to
    /// `applied`. Returns `None` while a segment's index is being loaded.
    pub(super) fn before_snapshot(
        log: &Log,
        group: &Group,
        next: Sequence,
        applied: u64,
    ) -> Option<ForkCheck> {
        let mut check = ForkCheck::after_snapshot(log, group, 0);
        check.earlier = group.node.store().term_start(applied).unwrap_or(check.last);

        if let Some(sequence) = last_before(log, next) {
            if !log.is_indexed(sequence) {
                return None;
            }
            if let Some(time) = log.time_of(sequence) {
                check.sequence = sequence;
                check.time = time;
            }
        }
        Some(check)
    }

    /// Builds the check for a member that has received all messages before `next`. Some may have
    /// been removed since.
    pub(super) fn after_snapshot(log: &Log, group: &Group, next: Sequence) -> ForkCheck {
        // A new leader's last entry only marks the start of its term.
        let is_new_leader = !group.node.raft.commit_to_current_term();
        let has_all_committed =
            log.is_leading() || is_new_leader && log.applied().index + 1 >= group.last_index();
        // Corruption may have brought back removed messages.
        let is_intact = log.damage().is_none() && group.members().voters().count() > 1;

        ForkCheck {
            sequence: 0,
            time: 0,
            last: group.last_id(),
            earlier: group.last_id(),
            is_complete: has_all_committed && is_intact,
            next: log.next_sequence(),
            messages_min: (log.state().messages).saturating_sub(log.next_sequence() - next),
        }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.put_varints(&[self.sequence, self.time, self.last.index, self.last.term]);
        out.put_varints(&[self.is_complete.into(), self.next, self.messages_min]);
        out.put_varints(&[self.earlier.index, self.earlier.term]);
    }

    pub(super) fn read(mut rest: &[u8]) -> Option<ForkCheck> {
        let [sequence, time, index, term, is_complete, next, messages_min] = rest.take_varints()?;
        Some(ForkCheck {
            sequence,
            time,
            last: EntryId { index, term },
            earlier: EntryId::new(rest.take_varint()?, rest.take_varint()?),
            is_complete: is_complete != 0,
            next,
            messages_min,
        })
    }

    /// Whether the member's history differs from the leader's. Returns `None` while a segment's
    /// index is being loaded.
    pub(super) fn shows_fork(&self, log: &Log, group: &Group) -> Option<bool> {
        let sequence = self.sequence;
        if !log.is_indexed(sequence) {
            return None;
        }

        let has_message = log.contains(sequence);
        let time_differs =
            has_message && log.time_of(sequence).is_some_and(|time| time != self.time);
        let term_differs = group.contradicts(self.last) || group.contradicts(self.earlier);

        // A member without entries has only what snapshots have delivered, so it cannot be on a
        // fork.
        let applied = log.applied().index;
        let has_more = applied > self.last.index || log.next_sequence() > self.next;
        let has_less = sequence > 0 && !has_message || log.state().messages < self.messages_min;
        let extent_differs = self.is_complete && applied > 0 && (has_more || has_less);

        Some(time_differs || term_differs || extent_differs)
    }
}

/// Finds the newest message before `end`, with a binary search that needs no index.
fn last_before(log: &Log, mut end: Sequence) -> Option<Sequence> {
    let mut last = log.first_in(1, end.checked_sub(1)?)?;
    while last + 1 < end {
        let middle = last.midpoint(end);
        match log.first_in(middle, end - 1) {
            Some(found) => last = found,
            None => end = middle,
        }
    }
    Some(last)
}
