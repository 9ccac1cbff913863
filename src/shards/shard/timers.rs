//! Session timers. *Per timer, not per message.*
//!
//! Each session has one timer. Resetting it leaves the old entry in the heap, where it is skipped
//! when it expires.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, Slot};

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// Entries of deadline, slot and the slot's generation, earliest first.
    heap: BinaryHeap<Reverse<(MonoTime, Slot, u32)>>,
    /// The time of each slot's current entry.
    deadlines: Vec<MonoTime>,
}

impl Timers {
    /// Sets a session's timer. `MonoTime::NEVER` cancels it.
    pub(super) fn set(&mut self, id: ConnectionId, at: MonoTime) {
        let slot = id.slot.index();
        if self.deadlines.len() <= slot {
            self.deadlines.resize(slot + 1, MonoTime::NEVER);
        }
        self.deadlines[slot] = at;
        if at < MonoTime::NEVER {
            self.heap.push(Reverse((at, id.slot, id.generation)));
        }
    }

    /// Sets a session's timer, unless it already fires at or before `at`.
    pub(super) fn set_earlier(&mut self, id: ConnectionId, at: MonoTime) {
        if at < self.deadlines[id.slot.index()] {
            self.set(id, at);
        }
    }

    /// Pops an expired entry.
    pub(super) fn next_due(&mut self, now: MonoTime) -> Option<ExpiredTimer> {
        let Reverse((at, slot, generation)) = *self.heap.peek()?;
        if at > now {
            return None;
        }
        self.heap.pop();
        Some(ExpiredTimer {
            id: ConnectionId { slot, generation },
            is_current: self.deadlines[slot.index()] == at,
        })
    }

    /// When the next entry is due.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        self.heap.peek().map(|Reverse((at, ..))| *at)
    }
}

/// An expired timer entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiredTimer {
    pub(super) id: ConnectionId,
    /// The entry is still current: the timer has not been reset since.
    pub(super) is_current: bool,
}
