//! The timers of sessions and of the parts of storage. *Per timer, not per message.*
//!
//! Each slot has one timer. Resetting it leaves the old entry in the heap, where it is skipped when
//! it expires.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, Slot};

#[derive(Debug, Default)]
pub(super) struct Timers {
    heap: BinaryHeap<Reverse<Entry>>,
    /// The time of each slot's current entry.
    deadlines: Vec<MonoTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    at: MonoTime,
    slot: Slot,
    generation: u32,
}

impl Timers {
    /// Sets a slot's timer. `MonoTime::NEVER` cancels it.
    pub(super) fn set(&mut self, id: ConnectionId, at: MonoTime) {
        let ConnectionId { slot, generation } = id;
        if self.deadlines.len() <= slot.index() {
            self.deadlines.resize(slot.index() + 1, MonoTime::NEVER);
        }

        self.deadlines[slot.index()] = at;
        if at < MonoTime::NEVER {
            self.heap.push(Reverse(Entry {
                at,
                slot,
                generation,
            }));
        }
    }

    /// Sets a slot's timer, unless it already fires at or before `at`.
    pub(super) fn set_earlier(&mut self, id: ConnectionId, at: MonoTime) {
        if at < self.deadlines[id.slot.index()] {
            self.set(id, at);
        }
    }

    /// Pops an expired entry.
    pub(super) fn next_due(&mut self, now: MonoTime) -> Option<ExpiredTimer> {
        let Reverse(entry) = *self.heap.peek()?;
        if entry.at > now {
            return None;
        }

        self.heap.pop();
        Some(ExpiredTimer {
            id: ConnectionId {
                slot: entry.slot,
                generation: entry.generation,
            },
            is_current: self.deadlines[entry.slot.index()] == entry.at,
        })
    }

    /// When the next entry is due.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        self.heap.peek().map(|Reverse(entry)| entry.at)
    }
}

/// An expired timer entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiredTimer {
    pub(super) id: ConnectionId,
    /// The entry is still current: the timer has not been reset since.
    pub(super) is_current: bool,
}
