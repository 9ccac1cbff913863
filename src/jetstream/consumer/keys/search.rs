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
    pub(super) refill_queue: VecDeque<u32>,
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

/// Selects what [`Keys::scan_range`] does with each message that it finds.
#[derive(Clone, Copy, Debug)]
enum ScanPurpose {
    Count,
    /// The scan ends early once the key in `target_slot` can cache no more sequences.
    Refill {
        target_slot: u32,
        scan: Scan,
    },
}

/// Maximum number of sequences that one refill scans for its key.
const MAX_REFILL_SPAN: u64 = if cfg!(test) { 8 } else { 1 << 18 };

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
            self.search.refill_queue.push_back(refill.slot);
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
        let state = self.scan_range(&mut next, cursor, filter, log, ScanPurpose::Count);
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

    /// Adds a message to its key's backlog, if it belongs there and is not counted yet.
    fn count_found(&mut self, slot: u32, sequence: Sequence, subject: SubjectId, log: &Log) {
        // Within the last-per-subject range, only a subject's last message counts.
        if let Some(backlog) = &self.entries[slot].backlog
            && backlog.is_uncounted(sequence)
            && (sequence >= self.last_per_subject_end
                || log.subject_state(subject).map(|state| state.last) == Some(sequence))
        {
            self.defer(slot, sequence);
        }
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
                let purpose = ScanPurpose::Refill { target_slot, scan };
                let state = self.scan_range(&mut refill.next, end, filter, log, purpose);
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

    /// Caches a message's sequence, if it is the next one that its key's backlog needs.
    fn cache_found(&mut self, slot: u32, sequence: Sequence, scan: Scan) {
        let max_cached = self.max_cached();
        if let Some(backlog) = &mut self.entries[slot].backlog
            && backlog.handle_found(sequence, scan, max_cached)
        {
            self.cached_count += 1;
            self.reindex(slot);
        }
    }

    fn can_refill(&self, slot: u32, scan: Scan) -> bool {
        let backlog = self.entries.get(slot).and_then(|key| key.backlog.as_ref());
        backlog.is_some_and(|backlog| backlog.can_refill_from(scan))
    }

    /// Starts a refill for the first queued key that still needs one.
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

    /// Records how far a refill has scanned. If its key needs more, `reindex` queues it again.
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

    /// Scans `next..end` for messages that match the filter and whose key is busy, and advances
    /// `next`. Stops after one slice. Returns [`RunState::Idle`] when the scan has ended.
    fn scan_range(
        &mut self,
        next: &mut Sequence,
        end: Sequence,
        filter: &Filter,
        log: &Log,
        purpose: ScanPurpose,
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
            let Some(slot) = slot else {
                continue;
            };
            match purpose {
                ScanPurpose::Count => self.count_found(slot, sequence, subject_id, log),
                ScanPurpose::Refill { target_slot, scan } => {
                    self.cache_found(slot, sequence, scan);
                    if slot == target_slot && !self.can_refill(slot, scan) {
                        return RunState::Idle;
                    }
                }
            }
        }

        if *next < end && log.awaits_index() {
            return RunState::Reading;
        }
        *next = end;
        RunState::Idle
    }
}
