//! Finds deferred messages (those that wait in a key's backlog, behind an earlier message with that
//! key). It scans the stream's index in slices, which are bounded units of work. *Off the hot
//! path.*
//!
//! A *count* follows a restart or a filter change, and scans from the first deferred message to the
//! cursor. A *refill* finds the next sequences of a backlog that has run low. It also refills all
//! other backlogs that it passes, so keys that advance together share one scan.

use super::backlog::Scan;
use super::{KeyLookup, Keys};
use crate::consumer::RunState;
use std::collections::VecDeque;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Filter, Log, Sequence, SubjectId};

#[derive(Debug, Default)]
pub(super) struct Search {
    /// Restored pending messages whose keys are not known yet, in descending order.
    unkeyed: Vec<Sequence>,
    restored_at: MonoTime,
    /// The sequence at which the count continues.
    count_position: Option<Sequence>,
    /// The queue of keys waiting for a refill.
    refill_queue: VecDeque<u32>,
    refill: Option<Refill>,
    scan_count: u64,
}

#[derive(Clone, Copy, Debug)]
struct Refill {
    /// The slot of the key for which the refill was started.
    slot: u32,
    scan: Scan,
    next: Sequence,
    /// The refill yields to other keys at this sequence, however few messages it has found.
    end: Sequence,
}

/// Maximum number of sequences that one refill scans for its key.
const MAX_REFILL_SPAN: u64 = if cfg!(test) { 8 } else { 1 << 18 };

impl Search {
    pub(super) fn queue_refill(&mut self, slot: u32) {
        self.refill_queue.push_back(slot);
    }
}

impl Keys {
    /// Whether all keys and their counts are known. Nothing is delivered until then.
    pub(in crate::consumer) fn is_prepared(&self) -> bool {
        self.search.unkeyed.is_empty() && self.search.count_position.is_none()
    }

    /// Whether any backlog is waiting for a refill.
    pub(in crate::consumer) fn is_refilling(&self) -> bool {
        self.search.refill.is_some() || !self.search.refill_queue.is_empty()
    }

    /// Schedules [`Keys::prepare`] to find the keys of `pending`, which is in ascending order.
    pub(super) fn start_key_lookup(&mut self, mut pending: Vec<Sequence>, now: MonoTime) {
        pending.reverse();
        self.search.unkeyed = pending;
        self.search.restored_at = now;
    }

    /// Handles a filter change. Each key then defers all matching messages after its pending one.
    pub(in crate::consumer) fn handle_filter_change(&mut self) {
        let busy_keys = self.entries.iter().filter(|(_, key)| key.pending > 0);
        for slot in busy_keys.map(|(slot, _)| slot).collect::<Vec<_>>() {
            let key = &mut self.entries[slot];
            let backlog = key.backlog.get_or_insert_default();
            backlog.count_from(key.blocker + 1);
        }
        self.start_count();
    }

    /// Schedules [`Keys::prepare`] to recount the deferred messages.
    pub(super) fn start_count(&mut self) {
        self.deferred_count = 0;
        self.cached_count = 0;
        self.search.count_position = None;
        if let Some(refill) = self.search.refill.take() {
            self.search.queue_refill(refill.slot);
        }

        for slot in self.slots_with_backlog() {
            let backlog = self.entries[slot].backlog_mut();
            let starts = [backlog.start_count(), self.search.count_position];
            self.search.count_position = starts.into_iter().flatten().min();
            self.reindex(slot);
        }
    }

    pub(super) fn slots_with_backlog(&self) -> Vec<u32> {
        let keys = self.entries.iter().filter(|(_, key)| key.backlog.is_some());
        keys.map(|(slot, _)| slot).collect()
    }

    /// Does one slice of the preparation for the first delivery: finds the keys of restored pending
    /// messages, and then counts the deferred ones. `cursor` is the first sequence that the
    /// consumer has not examined.
    pub(in crate::consumer) fn prepare(
        &mut self,
        filter: &Filter,
        cursor: Sequence,
        log: &Log,
        is_pending: impl Fn(Sequence) -> bool,
    ) -> RunState {
        let slice_end = log.slice_end();
        while let Some(&sequence) = self.search.unkeyed.last() {
            if log.meter.has_reached(slice_end) {
                return RunState::MoreWork;
            }
            if is_pending(sequence) {
                if !log.is_indexed(sequence) {
                    return RunState::Reading;
                }
                let lookup = self.look_up_stored(sequence, log);
                self.record_delivery(lookup, sequence, self.search.restored_at);
            }
            self.search.unkeyed.pop();
        }
        self.search.unkeyed = Vec::new();
        self.count_deferred(filter, cursor, log)
    }

    /// Does one slice of the count, if one is in progress.
    fn count_deferred(&mut self, filter: &Filter, cursor: Sequence, log: &Log) -> RunState {
        let Some(mut next) = self.search.count_position else {
            return RunState::Idle;
        };
        let on_match = |keys: &mut Keys, slot: u32, sequence: Sequence, subject: SubjectId| {
            // Within the last-per-subject range, only a subject's last message counts.
            if let Some(backlog) = &keys.entries[slot].backlog
                && backlog.is_uncounted(sequence)
                && (sequence >= keys.last_per_subject_end
                    || log.subject_state(subject).map(|state| state.last) == Some(sequence))
            {
                keys.defer(slot, sequence);
            }
            true
        };
        let state = self.scan_range(&mut next, cursor, filter, log, on_match);
        if state != RunState::Idle {
            self.search.count_position = Some(next);
            return state;
        }

        self.search.count_position = None;
        for slot in self.slots_with_backlog() {
            self.entries[slot].backlog_mut().finish_count();
            self.reindex(slot);
        }
        RunState::Idle
    }

    /// Does one slice of refill work.
    pub(in crate::consumer) fn refill(
        &mut self,
        filter: &Filter,
        cursor: Sequence,
        log: &Log,
    ) -> RunState {
        let slice_end = log.slice_end();
        while let Some(mut refill) = self.search.refill.take().or_else(|| self.start_refill(log)) {
            let target_slot = refill.slot;
            let scan = refill.scan;
            let end = refill.end.min(cursor);
            if self.can_refill(target_slot, scan) {
                let on_match = |keys: &mut Keys, slot: u32, sequence: Sequence, _: SubjectId| {
                    let max_cached = keys.max_cached();
                    if let Some(backlog) = &mut keys.entries[slot].backlog
                        && backlog.handle_found(sequence, scan, max_cached)
                    {
                        keys.cached_count += 1;
                        keys.reindex(slot);
                    }
                    slot != target_slot || keys.can_refill(target_slot, scan)
                };
                let state = self.scan_range(&mut refill.next, end, filter, log, on_match);
                if state != RunState::Idle {
                    self.search.refill = Some(refill);
                    return state;
                }
            }

            self.finish_refill(refill, cursor);
            if log.meter.has_reached(slice_end) && self.is_refilling() {
                return RunState::MoreWork;
            }
        }
        RunState::Idle
    }

    fn can_refill(&self, slot: u32, scan: Scan) -> bool {
        let backlog = self.entries.get(slot).and_then(|key| key.backlog.as_ref());
        backlog.is_some_and(|backlog| backlog.can_refill_from(scan))
    }

    fn start_refill(&mut self, log: &Log) -> Option<Refill> {
        let max_cached = self.max_cached();
        loop {
            let slot = self.search.refill_queue.pop_front()?;
            let key = self.entries.get_mut(slot);
            let Some(backlog) = key.and_then(|key| key.backlog.as_mut()) else {
                continue;
            };

            // Another key's refill may have filled this backlog already.
            backlog.is_refilling = backlog.needs_refill(max_cached);
            if backlog.is_refilling {
                // Start slightly earlier, to also serve keys that lag slightly behind this one.
                let lookbehind = (self.incomplete_count - 1) * max_cached / 4;
                let start = backlog.uncached_from().saturating_sub(lookbehind as u64);
                self.search.scan_count += 1;
                let number = self.search.scan_count;
                return Some(Refill {
                    slot,
                    scan: Scan { number, start },
                    next: start.max(log.state().first),
                    end: backlog.uncached_from().max(log.state().first) + MAX_REFILL_SPAN,
                });
            }
        }
    }

    fn finish_refill(&mut self, refill: Refill, cursor: Sequence) {
        let key = self.entries.get_mut(refill.slot);
        let Some(backlog) = key.and_then(|key| key.backlog.as_mut()) else {
            return;
        };

        backlog.is_refilling = false;
        if backlog.can_refill_from(refill.scan) {
            backlog.advance_to(refill.next);
            if refill.next >= cursor {
                self.deferred_count -= backlog.drop_uncached();
            }
        }
        self.reindex(refill.slot);
    }

    /// Calls `on_match` with the key's slot for each matching message in `next..end` whose key is
    /// busy. Stops after one slice, or when `on_match` returns `false`. Returns [`RunState::Idle`]
    /// when finished.
    fn scan_range(
        &mut self,
        next: &mut Sequence,
        end: Sequence,
        filter: &Filter,
        log: &Log,
        mut on_match: impl FnMut(&mut Keys, u32, Sequence, SubjectId) -> bool,
    ) -> RunState {
        if *next >= end {
            return RunState::Idle;
        }
        let slice_end = log.slice_end();

        // Caches the previous message's subject and key slot, to skip the lookup if the subject
        // repeats.
        let mut last_lookup = None;
        for (sequence, subject_id, _) in log.sizes(*next) {
            if sequence >= end {
                *next = end;
                return RunState::Idle;
            }
            if log.meter.has_reached(slice_end) {
                return RunState::MoreWork;
            }

            log.meter.count(1 + filter.patterns().len());
            let slot = match last_lookup {
                Some((last_id, slot)) if last_id == subject_id => slot,
                _ => match self.look_up_subject(subject_id, log) {
                    KeyLookup::Busy(slot) if filter.matches(&self.subject_buffer) => Some(slot),
                    _ => None,
                },
            };
            last_lookup = Some((subject_id, slot));

            *next = sequence + 1;
            if slot.is_some_and(|slot| !on_match(self, slot, sequence, subject_id)) {
                return RunState::Idle;
            }
        }

        if *next < end && log.awaits_index() {
            return RunState::Reading;
        }
        *next = end;
        RunState::Idle
    }
}
