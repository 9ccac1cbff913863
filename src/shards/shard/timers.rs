//! When sessions have something to do. *Per timer, not per message.*
//!
//! A session has one timer. Setting it anew leaves the old entry in the heap, where it is passed
//! over when its time comes.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use trunkline_base::clock::Now;
use trunkline_base::ids::{ConnectionId, Slot};

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// Time, slot and `reuse` number.
    heap: BinaryHeap<Reverse<(Now, Slot, u32)>>,
    /// By slot: the entry that counts.
    set_for: Vec<Now>,
}

impl Timers {
    /// Sets the timer of a session; `Now::NEVER` for none.
    pub(super) fn set(&mut self, id: ConnectionId, at: Now) {
        let slot = id.slot.index();
        if self.set_for.len() <= slot {
            self.set_for.resize(slot + 1, Now::NEVER);
        }
        self.set_for[slot] = at;
        if at < Now::NEVER {
            self.heap.push(Reverse((at, id.slot, id.reuse)));
        }
    }

    /// Sets the timer of a session if it would go off later than this.
    pub(super) fn set_earlier(&mut self, id: ConnectionId, at: Now) {
        if at < self.set_for[id.slot.index()] {
            self.set(id, at);
        }
    }

    /// Takes an entry whose time has come.
    pub(super) fn next_due(&mut self, now: Now) -> Option<Due> {
        let Reverse((at, slot, reuse)) = *self.heap.peek()?;
        if at > now {
            return None;
        }
        self.heap.pop();
        Some(Due {
            id: ConnectionId { slot, reuse },
            counts: self.set_for[slot.index()] == at,
        })
    }

    /// When the next entry is due.
    pub(super) fn deadline(&self) -> Option<Now> {
        self.heap.peek().map(|Reverse((at, ..))| *at)
    }
}

/// A timer that has gone off.
#[derive(Clone, Copy, Debug)]
pub(super) struct Due {
    pub(super) id: ConnectionId,
    /// The timer has not been set anew since.
    pub(super) counts: bool,
}
