//! Counts what happens to a stream's messages. *Hot path* of removals.
//!
//! Invariants
//! - Every message that the stream held at the start or has accepted since is either still held or
//!   was removed for a recorded cause. The log independently counts the initial, accepted and held
//!   messages, so a removal without a cause is detected.
//! - Lost work (messages dropped before they were processed) is stored in the same commit batch as
//!   its cause.

use super::{Core, Role};
use crate::config::Storage;
use crate::json::{self, Time};
use trunkline_api::ledger::{
    Attempt, Attempts, Cause, CauseCounts, LostWork, RECENT_LOSS_WINDOW, StreamLedger,
};
use trunkline_log::{Log, SavedState};

/// The name of the state that stores the stream's own lost work.
pub(in crate::stream) const LOST_WORK_STATE: &[u8] = b".ledger";

#[derive(Debug, Default)]
pub(in crate::stream) struct Ledger {
    /// When counting started, in nanoseconds since the Unix epoch.
    since: u64,
    held_at_start: u64,
    /// The value of [`Log::appended`] at the start.
    appended_before: u64,
    /// Accepted messages that were never appended to the log.
    never_appended: u64,
    removed: CauseCounts,
    duplicates: u64,
    skipped: u64,
    /// Counts the outcomes of operations. Accepted publishes are excluded, because the log counts
    /// them.
    pub(in crate::stream) attempts: Attempts,
    /// Every message in a work queue is a job, whether or not it has a consumer yet.
    pub(super) is_work_queue: bool,
    lost: LostWork,
    /// Whether a mirror contacted its origin (the stream that it copies) before the origin had any
    /// message, and should therefore get every message. [`LOST_WORK_STATE`] stores this as an empty
    /// list.
    expects_first: bool,
    /// Whether this is a memory stream that had no data from before `since`.
    has_restarted_empty: bool,
    is_unsaved: bool,
    /// Lost work that is not yet in the stream's history.
    unrecorded: Vec<(Cause, u64)>,
}

impl Ledger {
    #[inline]
    pub(in crate::stream) fn count_removed(&mut self, cause: Cause, count: u64, wall_ns: u64) {
        self.removed.add(cause, count);
        // In a work queue, every stored message is unfinished work.
        if self.is_work_queue && cause.loses_work(true) || cause == Cause::InactiveThreshold {
            self.count_loss(cause, count, wall_ns);
        } else if self.is_work_queue && cause == Cause::Rollup {
            // A publisher requested the rollup, so it is not lost work. The history still shows it.
            self.add_unrecorded(cause, count);
        }
    }

    /// Counts a message that no consumer wants. `was_appended` says whether it was briefly in the
    /// log.
    #[inline]
    pub(in crate::stream) fn record_unwanted(&mut self, was_appended: bool) {
        self.never_appended += u64::from(!was_appended);
        self.removed.add(Cause::Unwanted, 1);
    }

    #[inline]
    pub(in crate::stream) fn record_duplicate(&mut self) {
        self.duplicates += 1;
    }

    /// Counts origin sequences that a mirror or source will never receive.
    pub(in crate::stream) fn record_skipped(&mut self, count: u64, is_loss: bool, wall_ns: u64) {
        self.skipped = self.skipped.saturating_add(count);
        if is_loss {
            self.count_loss(Cause::Origin, count, wall_ns);
        }
    }

    pub(in crate::stream) fn expect_first(&mut self) {
        self.is_unsaved |= !self.expects_first;
        self.expects_first = true;
    }

    pub(in crate::stream) fn expects_first(&self) -> bool {
        self.expects_first
    }

    /// Counts the first `count` messages of an origin that was recreated at `created`. A mirror
    /// skips them, because they reuse sequences. Returns `false` if they were already counted,
    /// since every restart and election rediscovers them.
    pub(in crate::stream) fn skip_reused(
        &mut self,
        count: u64,
        created: Time,
        wall_ns: u64,
    ) -> bool {
        if count == 0 || self.lost.has_counted_reuse(created) {
            return false;
        }
        self.record_skipped(count, true, wall_ns);
        self.lost.mark_reuse(created);
        true
    }

    /// Counts a schedule that reached `max_age` before it fired.
    pub(in crate::stream) fn record_lost_schedule(&mut self, wall_ns: u64) {
        // A work queue already counts it like any other message.
        self.count_loss(Cause::MaxAge, u64::from(!self.is_work_queue), wall_ns);
    }

    /// Takes over the recent losses of a deleted consumer. A work queue has already counted its
    /// removed jobs, and keeps the abandoned ones for the next consumer.
    pub(in crate::stream) fn inherit(&mut self, consumer_losses: &LostWork, wall_ns: u64) {
        if self.is_work_queue {
            return;
        }
        for lost in consumer_losses.entries() {
            if lost.age(wall_ns) < RECENT_LOSS_WINDOW {
                let own = self
                    .lost
                    .entries()
                    .iter()
                    .find(|own| own.cause == lost.cause);
                let last_at = own.map_or(0, |own| own.last_at).max(lost.last_at);
                self.add_lost(lost.cause, lost.unfinished(), last_at);
            }
        }
    }

    #[cold]
    fn count_loss(&mut self, cause: Cause, count: u64, wall_ns: u64) {
        self.add_lost(cause, count, wall_ns);
        // The expiry of a consumer has its own event.
        if cause != Cause::InactiveThreshold {
            self.add_unrecorded(cause, count);
        }
    }

    #[cold]
    fn add_unrecorded(&mut self, cause: Cause, count: u64) {
        let mut sums = self.unrecorded.iter_mut();
        match sums.find(|(known, _)| *known == cause) {
            Some((_, sum)) => *sum = sum.saturating_add(count),
            None => self.unrecorded.push((cause, count)),
        }
    }

    #[inline]
    pub(super) fn has_unrecorded(&self) -> bool {
        !self.unrecorded.is_empty()
    }

    pub(super) fn take_unrecorded(&mut self) -> Vec<(Cause, u64)> {
        std::mem::take(&mut self.unrecorded)
    }

    /// The number of messages removed for `cause` since the counts began.
    pub(super) fn removed_for(&self, cause: Cause) -> u64 {
        self.removed.get(cause)
    }

    fn add_lost(&mut self, cause: Cause, count: u64, wall_ns: u64) {
        if count > 0 {
            self.lost.add(cause, count, wall_ns);
            self.is_unsaved = true;
        }
    }

    /// The value of [`LOST_WORK_STATE`], if there is anything to store.
    pub(super) fn encode_state(&self) -> Option<Vec<u8>> {
        (self.expects_first || !self.lost.is_empty()).then(|| json::write(&self.lost))
    }

    fn accepted(&self, log: &Log) -> u64 {
        log.appended() - self.appended_before + self.never_appended
    }

    pub(in crate::stream) fn check_invariants(&self, log: &Log) {
        let Ledger {
            held_at_start,
            removed,
            lost,
            expects_first,
            is_unsaved,
            // Checked through `accepted`.
            appended_before: _,
            never_appended: _,
            // Any value is valid for these.
            since: _,
            has_restarted_empty: _,
            duplicates: _,
            skipped: _,
            attempts: _,
            is_work_queue: _,
            unrecorded: _,
        } = self;

        assert_eq!(
            held_at_start + self.accepted(log),
            log.state().messages + removed.total(),
            "each message is accounted for: {self:?}"
        );
        assert!(!is_unsaved || *expects_first || !lost.is_empty());
    }
}

impl Core {
    /// Starts counting at wall-clock time `wall_ns`. `saved` is the state [`LOST_WORK_STATE`].
    pub(in crate::stream) fn open_ledger(&mut self, saved: Option<&SavedState>, wall_ns: u64) {
        let lost = saved.and_then(|saved| LostWork::read(&saved.value));
        let has_history = saved.is_some() || self.state().last_time > 0;
        self.ledger = Ledger {
            since: wall_ns,
            has_restarted_empty: self.config.storage == Storage::Memory && !has_history,
            held_at_start: self.state().messages,
            appended_before: self.log.appended(),
            is_work_queue: self.ledger.is_work_queue,
            expects_first: lost.as_ref().is_some_and(LostWork::is_empty),
            lost: lost.unwrap_or_default(),
            ..Ledger::default()
        };
    }

    /// Returns the time since which the stream has been copying its origins.
    pub(in crate::stream) fn copying_since(&self) -> Time {
        if self.ledger.has_restarted_empty {
            Time::since_epoch(self.ledger.since)
        } else {
            self.created
        }
    }

    /// Whether the ledger is maintained. Followers and streams being restored apply removals
    /// without knowing their causes.
    pub(in crate::stream) fn keeps_ledger(&self) -> bool {
        self.role != Role::Following && !self.is_restoring
    }

    pub(in crate::stream) fn ledger_snapshot(&self) -> Option<Box<StreamLedger>> {
        if !self.keeps_ledger() {
            return None;
        }

        let ledger = &self.ledger;
        let accepted = ledger.accepted(&self.log);
        let mut attempts = ledger.attempts;
        attempts.record_success(Attempt::Publish, accepted);
        Some(Box::new(StreamLedger {
            since: Time::since_epoch(ledger.since),
            held_at_start: ledger.held_at_start,
            accepted,
            held: self.state().messages,
            removed: ledger.removed.clone(),
            duplicates: ledger.duplicates,
            skipped: ledger.skipped,
            lost: ledger.lost.clone(),
            attempts,
        }))
    }

    /// Saves the lost work if it has changed.
    #[inline]
    pub(in crate::stream) fn save_lost_work(&mut self) {
        if self.ledger.is_unsaved && self.role != Role::Following {
            self.ledger.is_unsaved = false;
            self.save(LOST_WORK_STATE);
        }
    }
}
