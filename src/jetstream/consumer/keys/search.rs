//! Finds deferred messages (those that wait in a key's backlog, behind an earlier message with that
//! key). It scans the stream's index in slices, which are bounded units of work. *Off the hot
//! path.*
//!
//! A *count* follows a restart or a filter change, and scans from the first deferred message to the
//! cursor. A *refill* finds the next sequences of a backlog that has run low. It also refills all
//! other backlogs that it passes, so keys that advance together share one scan.

use super::backlog::Pass;
use super::{KeyLookup, Keys};
use crate::consumer::Rest;
use std::collections::VecDeque;
use trunkline_base::clock::Now;
use trunkline_log::{Filter, Log, Sequence, SubjectId};

#[derive(Debug, Default)]
pub(super) struct Search {
    /// Restored pending messages whose keys are not known yet, in descending order.
    unkeyed: Vec<Sequence>,
    restored_at: Now,
    /// The sequence at which the count continues.
    count: Option<Sequence>,
    /// The queue of keys waiting for a refill.
    sought: VecDeque<u32>,
    refill: Option<Refill>,
    passes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Refill {
    /// The slot of the key for which the refill was started.
    slot: u32,
    pass: Pass,
    next: Sequence,
    /// The refill yields to other keys at this sequence, however few messages it has found.
    end: Sequence,
}

/// Maximum number of sequences that one refill scans for its key.
const REFILL_SPAN: u64 = if cfg!(test) { 8 } else { 1 << 18 };

impl Search {
    pub(super) fn ask_for(&mut self, slot: u32) {
        self.sought.push_back(slot);
    }
}

impl Keys {
    /// Whether all keys and their counts are known. Nothing is delivered until then.
    pub(in crate::consumer) fn is_prepared(&self) -> bool {
        self.search.unkeyed.is_empty() && self.search.count.is_none()
    }

    /// Whether any backlog is waiting for a refill.
    pub(in crate::consumer) fn is_seeking(&self) -> bool {
        self.search.refill.is_some() || !self.search.sought.is_empty()
    }

    /// Schedules [`Keys::prepare`] to find the keys of `pending`, which is in ascending order.
    pub(super) fn begin_keying(&mut self, mut pending: Vec<Sequence>, now: Now) {
        pending.reverse();
        self.search.unkeyed = pending;
        self.search.restored_at = now;
    }

    /// Handles a filter change. Each key then defers all matching messages after its pending one.
    pub(in crate::consumer) fn follow_filter(&mut self) {
        let held = self.entries.iter().filter(|(_, key)| key.pending > 0);
        for slot in held.map(|(slot, _)| slot).collect::<Vec<_>>() {
            let key = &mut self.entries[slot];
            let backlog = key.backlog.get_or_insert_default();
            backlog.count_from(key.blocker + 1);
        }
        self.begin_count();
    }

    /// Schedules [`Keys::prepare`] to recount the deferred messages.
    pub(super) fn begin_count(&mut self) {
        self.deferred = 0;
        self.known = 0;
        self.search.count = None;
        if let Some(refill) = self.search.refill.take() {
            self.search.ask_for(refill.slot);
        }
        for slot in self.with_backlogs() {
            let backlog = self.entries[slot].backlog.as_mut().expect("`slots_with_backlog` only returns keys with a backlog");
            let starts = [backlog.begin_count(), self.search.count];
            self.search.count = starts.into_iter().flatten().min();
            self.review(slot);
        }
    }

    pub(super) fn with_backlogs(&self) -> Vec<u32> {
        let all = self.entries.iter().filter(|(_, key)| key.backlog.is_some());
        all.map(|(slot, _)| slot).collect()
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
    ) -> Rest {
        let slice = log.slice();
        while let Some(&sequence) = self.search.unkeyed.last() {
            if log.meter.has_reached(slice) {
                return Rest::More;
            } else if is_pending(sequence) {
                if !log.is_indexed(sequence) {
                    return Rest::Reading;
                }
                let turn = self.look_up_stored(sequence, log);
                self.delivered(turn, sequence, self.search.restored_at);
            }
            self.search.unkeyed.pop();
        }
        self.search.unkeyed = Vec::new();
        let Some(mut next) = self.search.count else {
            return Rest::Idle;
        };
        let rest = self.visit(
            &mut next,
            cursor,
            filter,
            log,
            |keys, slot, sequence, id| {
                let is_last = || log.subject_state(id).is_some_and(|it| it.last == sequence);
                let backlog = keys.entries[slot].backlog.as_ref();
                if backlog.is_some_and(|backlog| backlog.is_uncounted(sequence))
                    && (sequence >= keys.lasts_end || is_last())
                {
                    keys.defer(slot, sequence);
                }
                true
            },
        );
        self.search.count = Some(next).filter(|_| rest != Rest::Idle);
        if rest == Rest::Idle {
            for slot in self.with_backlogs() {
                let backlog = self.entries[slot].backlog.as_mut().expect("`slots_with_backlog` only returns keys with a backlog");
                backlog.end_count();
                self.review(slot);
            }
        }
        rest
    }

    /// Does one slice of refill work.
    pub(in crate::consumer) fn refill(
        &mut self,
        filter: &Filter,
        cursor: Sequence,
        log: &Log,
    ) -> Rest {
        let slice = log.slice();
        while let Some(mut refill) = self.search.refill.take().or_else(|| self.begin_refill(log)) {
            let own = refill.slot;
            let pass = refill.pass;
            let end = refill.end.min(cursor);
            if self.takes_part(own, pass) {
                let found = |keys: &mut Keys, slot: u32, sequence: Sequence, _: SubjectId| {
                    let known_max = keys.known_max();
                    let backlog = keys.entries[slot].backlog.as_mut();
                    if backlog.is_some_and(|it| it.found(sequence, pass, known_max)) {
                        keys.known += 1;
                        keys.review(slot);
                    }
                    slot != own || keys.takes_part(own, pass)
                };
                let rest = self.visit(&mut refill.next, end, filter, log, found);
                if rest != Rest::Idle {
                    self.search.refill = Some(refill);
                    return rest;
                }
            }
            self.end_refill(refill, cursor);
            if log.meter.has_reached(slice) && self.is_seeking() {
                return Rest::More;
            }
        }
        Rest::Idle
    }

    fn takes_part(&self, slot: u32, pass: Pass) -> bool {
        let backlog = self.entries.get(slot).and_then(|key| key.backlog.as_ref());
        backlog.is_some_and(|backlog| backlog.takes_part_in(pass))
    }

    fn begin_refill(&mut self, log: &Log) -> Option<Refill> {
        let known_max = self.known_max();
        loop {
            let slot = self.search.sought.pop_front()?;
            let key = self.entries.get_mut(slot);
            let Some(backlog) = key.and_then(|key| key.backlog.as_mut()) else {
                continue;
            };
            // Another key's refill may have filled this backlog already.
            backlog.is_sought = backlog.runs_low(known_max);
            if backlog.is_sought {
                // Start slightly earlier, to also serve keys that lag slightly behind this one.
                let before = (self.incomplete - 1) * known_max / 4;
                let start = backlog.rest_from().saturating_sub(before as u64);
                self.search.passes += 1;
                let number = self.search.passes;
                return Some(Refill {
                    slot,
                    pass: Pass { number, start },
                    next: start.max(log.state().first),
                    end: backlog.rest_from().max(log.state().first) + REFILL_SPAN,
                });
            }
        }
    }

    fn end_refill(&mut self, refill: Refill, cursor: Sequence) {
        let key = self.entries.get_mut(refill.slot);
        let Some(backlog) = key.and_then(|key| key.backlog.as_mut()) else {
            return;
        };
        backlog.is_sought = false;
        if backlog.takes_part_in(refill.pass) {
            backlog.passed_to(refill.next);
            if refill.next >= cursor {
                self.deferred -= backlog.give_up_rest();
            }
        }
        self.review(refill.slot);
    }

    /// Calls `found` with the key's slot for each matching message in `next..end` whose key is
    /// busy. Stops after one slice, or when `found` returns `false`. Returns [`Rest::Idle`] when
    /// finished.
    fn visit(
        &mut self,
        next: &mut Sequence,
        end: Sequence,
        filter: &Filter,
        log: &Log,
        mut found: impl FnMut(&mut Keys, u32, Sequence, SubjectId) -> bool,
    ) -> Rest {
        if *next >= end {
            return Rest::Idle;
        }
        let slice = log.slice();
        // Caches the previous message's subject and key slot, to skip the lookup if the subject
        // repeats.
        let mut last = None;
        for (sequence, id, _) in log.sizes(*next) {
            if sequence >= end {
                *next = end;
                return Rest::Idle;
            } else if log.meter.has_reached(slice) {
                return Rest::More;
            }
            log.meter.count(1 + filter.patterns().len());
            let slot = match last {
                Some((same, slot)) if same == id => slot,
                _ => match self.look_up_subject(id, log) {
                    KeyLookup::Busy(slot) if filter.matches(&self.subject) => Some(slot),
                    _ => None,
                },
            };
            last = Some((id, slot));
            *next = sequence + 1;
            if slot.is_some_and(|slot| !found(self, slot, sequence, id)) {
                return Rest::Idle;
            }
        }
        if *next < end && log.awaits_index() {
            return Rest::Reading;
        }
        *next = end;
        Rest::Idle
    }
}
