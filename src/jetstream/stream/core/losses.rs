//! Records a stream's message losses in its list of losses. Only a leader does this. *Control
//! path.*
//!
//! Invariant: a sequence that may have been acknowledged is never reused for another message.

use super::Core;
use crate::api::Lost;
use crate::consumer::Removal;
use crate::json::Time;
use crate::stream::saved::{STREAM, work};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::time::Duration;
use trunkline_api::ledger::Cause;
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Testimony, Witnesses};
use trunkline_log::{
    LOSSES_STATE, Loss, LossCause, Losses, PENDING_LOSS_STATE, PendingLoss, RELEASED_SEQUENCES_MAX,
    RemovalMode, Sequence,
};

/// If nothing else bounds a loss, the stream is assumed to have used this many sequences per second
/// since its last message. No replica group can sustain this rate.
const SEQUENCES_PER_SECOND_MAX: u64 = 1_000_000;
/// Added to that time span, to allow for bursts and clock skew.
const SLACK_SECONDS: u64 = 60;

/// A loss from `first` on that absent replicas may still disprove. Stored under
/// [`work::WITNESSES`].
#[derive(Serialize, Deserialize)]
struct PossibleLoss {
    first: Sequence,
    witnesses: Witnesses,
}

/// Records that a mirror may have lost its messages from `first` on. Stored under [`work::MIRROR`].
#[derive(Serialize, Deserialize)]
struct LostCopies {
    first: Sequence,
    is_power_cut: bool,
}

impl Core {
    /// Returns the list of losses, including the single loss that release 0.5 stored with the
    /// configuration.
    pub(in crate::stream) fn losses(&self) -> Losses {
        let mut losses = self.log.losses();
        let mut listed = losses.all().iter();
        if let Some(saved) = &self.damage.loss
            && let Some(old) = saved.to_log_loss()
            && listed.all(|loss| loss.sequences != old.sequences)
        {
            losses.add(old);
        }
        losses
    }

    /// Summarizes `losses` for the stream's state. `wall` is the wall-clock time.
    pub(in crate::stream) fn loss_summary(&self, losses: &Losses, wall: u64) -> Option<Lost> {
        // Corruption in one replica is not a loss as long as another can repair it.
        let damage = if self.log.is_replicated() {
            None
        } else {
            self.log.damage()
        };
        Lost::new(losses, damage, self.state().first, wall)
    }

    /// Updates the list when the stream becomes leader, before it stores anything. `tail_loss` is
    /// the value of [`PENDING_LOSS_STATE`], if the log has that state or produced it while opening.
    pub(in crate::stream) fn update_losses(&mut self, tail_loss: Option<&[u8]>) {
        let saved_losses = self.log.losses();
        let mut losses = self.losses();

        // An operator may have put intact files back.
        losses.retain(|loss| {
            let (first, last) = loss.sequences.clone().into_inner();
            let is_restored = self
                .log
                .first_in(first, last)
                .is_some_and(|sequence| !self.log.is_lost(sequence));
            loss.cause != LossCause::Damage || !is_restored
        });
        if losses != saved_losses {
            self.log.put_state(LOSSES_STATE, &losses.to_state());
        }
        if self.damage.loss.take().is_some() {
            self.save(STREAM);
        }

        self.record_damage();
        if let Some(loss) = tail_loss.map(PendingLoss::from_state) {
            self.skip_lost_tail(loss.cause, loss.floor);
        }
    }

    /// Records as lost the corrupt messages that no replica can restore. A replicated stream also
    /// removes them, so that its consumers and Raft snapshots can proceed. A standalone server
    /// keeps them for the operator. Returns whether the log changed.
    pub(in crate::stream) fn record_damage(&mut self) -> bool {
        let end_before = self.log.end();
        let mut ranges = self.log.take_unlisted_losses();
        ranges.sort_cold_by_key(|range| *range.start());

        // Merge adjacent and overlapping ranges.
        ranges.dedup_by(|next, range| {
            let is_adjacent = *next.start() <= range.end() + 1;
            if is_adjacent {
                *range = *range.start()..=*next.end().max(range.end());
            }
            is_adjacent
        });

        if let (Some(first), Some(last)) = (ranges.first(), ranges.last())
            && self.log.is_replicated()
        {
            self.warnings.push(format!(
                "has lost messages to damage, the first at {} and the last at {}: no replica has \
                 an intact copy",
                first.start(),
                last.end()
            ));
        }
        self.add_losses(LossCause::Damage, ranges);

        for sequence in self.log.unrepairable_messages() {
            // If an index must be read first, that read makes the stream run again.
            let reason = Removal::Single(Cause::Damaged);
            let _ = self.remove(sequence, RemovalMode::Plain, reason);
        }
        self.log.end() != end_before
    }

    /// Messages may have been lost from the end of the log. Skips every sequence that they could
    /// have had. The stream is known to have reached `floor` earlier.
    pub(in crate::stream) fn skip_lost_tail(&mut self, cause: LossCause, floor: Sequence) {
        if self.log.states().contains_key(PENDING_LOSS_STATE) {
            self.log.remove_state(PENDING_LOSS_STATE);
        }

        // A mirror uses its origin's sequences, and copies the messages again.
        if self.config.mirror.is_some() {
            let lost = LostCopies {
                first: self.log.next_sequence(),
                is_power_cut: cause == LossCause::PowerCut,
            };
            self.warnings.push(format!(
                "may lack messages from sequence {} on, and copies them from its origin again",
                lost.first
            ));
            return work::put(&mut self.log, work::MIRROR, &lost);
        }

        let state = self.state();
        let count = match cause {
            LossCause::PowerCut | LossCause::Damage => RELEASED_SEQUENCES_MAX,
            _ => self.sequences_since_last_message(),
        };
        let reason = match (cause, self.config.num_replicas) {
            (LossCause::PowerCut, _) => {
                "which were written but not synced before a power failure or a disk error"
            }
            (LossCause::Damage, _) => "because the end of its newest segment is damaged or missing",
            (_, 1) => "because its server was lost, or could not confirm that its log was complete",
            _ => {
                "because a majority of its replicas could not confirm that their logs were complete"
            }
        };

        let first = state.last + 1;
        let next = first.max(floor + 1) + count;
        let last_message_text = match state.last_time {
            0 => String::new(),
            time => format!(
                " The preceding message is from {}.",
                Time::since_epoch(time)
            ),
        };
        self.warnings.push(format!(
            "may have lost messages from sequence {first} on, {reason}.{last_message_text} Its \
             next sequence is {next}"
        ));
        self.add_losses(cause, vec![first..=next - 1]);
        self.log.skip_to(next);
    }

    /// Lists the messages from `first` on as doubtful. They stay, because they usually were
    /// committed. A mirror has no doubt, because its origin assigns the sequences.
    pub(in crate::stream) fn record_uncommitted(&mut self, first: Sequence) {
        let last = self.log.next_sequence() - 1;
        if first > last || self.config.mirror.is_some() {
            return;
        }

        self.warnings.push(format!(
            "keeps the messages {first} to {last}, which this replica did not know to be \
             committed. If the lost replicas had elected another leader, these sequences may have \
             referred to other messages"
        ));
        self.add_losses(LossCause::Uncommitted, vec![first..=last]);
    }

    /// Advances a mirror to `next`, because its origin has nothing before that. If the mirror lost
    /// its last messages, they may have been in this gap.
    #[cold]
    pub(in crate::stream) fn skip_in_mirror(&mut self, next: Sequence) {
        let mirror = self.config.mirror.as_ref();
        let start = mirror.map_or(0, |mirror| mirror.opt_start_seq);
        let first = self.log.next_sequence().max(start);

        // With a per-subject limit, as in a key-value bucket, a gap is no loss: the origin has
        // merely overwritten those values.
        if first < next
            && self.config.max_msgs_per_subject <= 0
            && let Some(lost) = work::get::<LostCopies>(&self.log, work::MIRROR)
        {
            self.record_lost_copies(&lost, first..=next - 1);
        }
        self.log.skip_to(next);
    }

    /// Records a gap in the origin as a loss. Later gaps in the same catch-up widen that entry.
    fn record_lost_copies(&mut self, lost: &LostCopies, gap: RangeInclusive<Sequence>) {
        let mut losses = self.log.losses();
        let from_catch_up = losses
            .all()
            .iter()
            .find(|loss| loss.cause.is_unconfirmed() && *loss.sequences.start() >= lost.first);
        if let Some(existing) = from_catch_up.cloned() {
            losses.retain(|loss| *loss != existing);
            losses.add(Loss {
                sequences: *existing.sequences.start()..=*gap.end(),
                ..existing
            });
            return self.log.put_state(LOSSES_STATE, &losses.to_state());
        }

        self.warnings.push(format!(
            "may have lost messages from sequence {} on: its origin no longer has them all",
            gap.start()
        ));
        let cause = if lost.is_power_cut {
            LossCause::PowerCut
        } else {
            LossCause::LostMajority
        };
        self.add_losses(cause, vec![gap]);
    }

    /// Records that a mirror has recopied everything that it can.
    pub(in crate::stream) fn mark_mirror_complete(&mut self) {
        work::remove(&mut self.log, work::MIRROR);
    }

    /// Stores the witnesses of the possible loss that starts at `first`: the absent replicas that
    /// may have had more messages.
    pub(in crate::stream) fn set_witnesses(&mut self, first: Sequence, witnesses: Witnesses) {
        let losses = self.log.losses();
        let mut listed = losses.all().iter();
        if listed.any(|loss| is_possible_loss_from(loss, first)) {
            let loss = PossibleLoss { first, witnesses };
            work::put(&mut self.log, work::WITNESSES, &loss);
        }
    }

    /// Handles a witness's report on its log. Once all witnesses have confirmed that they had no
    /// further messages, the possible loss is removed from the list.
    pub(in crate::stream) fn handle_testimony(&mut self, testimony: &Testimony) {
        let Some(mut loss) = work::get::<PossibleLoss>(&self.log, work::WITNESSES) else {
            return;
        };
        if !loss.witnesses.accept(testimony) {
            return;
        }
        if !loss.witnesses.members.is_empty() {
            return work::put(&mut self.log, work::WITNESSES, &loss);
        }

        work::remove(&mut self.log, work::WITNESSES);
        let mut losses = self.log.losses();
        losses.retain(|listed| {
            // No witness had a later term, so there was no other leader either.
            let is_doubt =
                listed.cause == LossCause::Uncommitted && listed.sequences.end() + 1 == loss.first;
            !is_doubt && !is_possible_loss_from(listed, loss.first)
        });
        self.log.put_state(LOSSES_STATE, &losses.to_state());
        self.log.require_sync();
        self.warnings.push(format!(
            "has lost no message from {} on: the replicas that were absent had no more than the \
             others",
            loss.first
        ));
    }

    /// Returns an upper bound on the sequences that other replicas may have used since this log
    /// ended. It also covers the sequences that they skipped under the same rule.
    fn sequences_since_last_message(&self) -> u64 {
        let created_at = self.created.nanos().try_into().unwrap_or(0);
        let mut last_activity_at = self.state().last_time.max(created_at);
        for loss in self.log.losses().all() {
            if loss.cause == LossCause::LostMajority {
                last_activity_at = last_activity_at.max(loss.found_at);
            }
        }

        let seconds =
            Duration::from_nanos(self.time.wall.saturating_sub(last_activity_at)).as_secs();
        (seconds + SLACK_SECONDS) * SEQUENCES_PER_SECOND_MAX
    }

    /// Records the loss from a replica with a divergent history, whose last message has the
    /// sequence `last` and the timestamp `time`. Returns whether the list already covers that loss.
    pub(in crate::stream) fn record_fork(&mut self, last: Sequence, time: u64) -> bool {
        let losses = self.log.losses();
        let mut listed = losses.all().iter();
        let is_listed = listed.any(|loss| loss.sequences.contains(&last));
        if last == 0 || self.config.mirror.is_some() || is_listed {
            return true;
        }

        if !self.log.is_indexed(last) {
            return false;
        }
        let state = self.state();
        let matches_end = (state.last, state.last_time) == (last, time);
        if matches_end || self.log.time_of(last) == Some(time) {
            return true;
        }

        // The histories diverge no later than this log's first message after `time`.
        let Some(first) = self.log.find_time(time.saturating_add(1)) else {
            return false;
        };
        let first = first.min(last);
        self.warnings.push(format!(
            "has lost messages from {first} to {last} that only a forked replica has. Their \
             sequences may now refer to other messages"
        ));
        self.add_losses(LossCause::Fork, vec![first..=last]);
        if last > state.last {
            self.log.skip_to(last + 1);
        }
        false
    }

    pub(in crate::stream) fn add_losses(
        &mut self,
        cause: LossCause,
        ranges: Vec<RangeInclusive<Sequence>>,
    ) {
        if ranges.is_empty() {
            return;
        }

        let mut losses = self.log.losses();
        for sequences in ranges {
            let loss = Loss {
                cause,
                sequences,
                found_at: self.time.wall,
                last_time: self.state().last_time,
            };
            losses.add(loss.clone());
            self.unreported_losses.get_or_insert_default().add(loss);
        }
        self.log.put_state(LOSSES_STATE, &losses.to_state());
        self.log.require_sync();
    }
}

fn is_possible_loss_from(loss: &Loss, first: Sequence) -> bool {
    loss.cause.is_unconfirmed() && *loss.sequences.start() == first
}
