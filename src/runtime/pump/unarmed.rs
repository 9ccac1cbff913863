//! The order in which receives are rearmed. *Hot path.*

use std::collections::VecDeque;
use trunkline_base::ids::ConnectionId;

/// Connections whose receives have ended and must be rearmed.
///
/// The first connection to be armed may use up all receive buffers. So connections that found no
/// buffer go first. Each of them then waits for at most one flooding connection, however many are
/// flooding.
#[derive(Debug, Default)]
pub(super) struct RearmQueue {
    /// Connections that have bytes but found no buffer.
    starved: VecDeque<ConnectionId>,
    /// Connections that received something when they were last armed.
    served: VecDeque<ConnectionId>,
    /// Connections that received something in this turn. They are not rearmed until the next.
    served_this_turn: Vec<ConnectionId>,
}

impl RearmQueue {
    pub(super) fn add_starved(&mut self, id: ConnectionId) {
        self.starved.push_back(id);
    }

    pub(super) fn add_served(&mut self, id: ConnectionId, in_this_turn: bool) {
        if in_this_turn {
            self.served_this_turn.push(id);
        } else {
            self.served.push_back(id);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.starved.is_empty() && self.served.is_empty() && self.served_this_turn.is_empty()
    }

    /// Arms up to `free` receives, one per free buffer. `arm_up_to` returns whether the connection
    /// needed one.
    pub(super) fn arm_up_to(&mut self, free: usize, mut arm: impl FnMut(ConnectionId) -> bool) {
        let mut free = free;
        while free > 0
            && let Some(id) = self.starved.pop_front().or_else(|| self.served.pop_front())
        {
            free -= usize::from(arm(id));
        }
        self.served.extend(self.served_this_turn.drain(..));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::ids::Slot;

    fn id(slot: u32) -> ConnectionId {
        let slot = Slot(slot);
        ConnectionId {
            slot,
            generation: 0,
        }
    }

    fn armed(unarmed: &mut RearmQueue, free: usize) -> Vec<u32> {
        let mut armed = Vec::new();
        unarmed.arm_up_to(free, |id| {
            // A connection that is gone, or is armed already, takes no buffer.
            let is_there = id.slot.0 % 10 != 3;
            armed.extend(is_there.then_some(id.slot.0));
            is_there
        });
        armed
    }

    #[test]
    fn a_receive_is_armed_for_each_free_buffer_only() {
        let mut unarmed = RearmQueue::default();
        unarmed.add_served(id(5000), true);
        for slot in 0..1000 {
            unarmed.add_starved(id(slot));
        }
        assert_eq!(armed(&mut unarmed, 0), [0; 0]);
        assert_eq!(armed(&mut unarmed, 5), [0, 1, 2, 4, 5]);
        unarmed.add_served(id(0), true);
        unarmed.add_starved(id(2000));
        let mut rest = Vec::new();
        while rest.len() < 898 {
            let some = armed(&mut unarmed, 32);
            assert!(!some.is_empty() && some.len() <= 32);
            rest.extend(some);
        }
        // Connections that received something come after those that found no buffer.
        assert_eq!(rest[895..], [2000, 5000, 0]);
        assert!(rest[..895].is_sorted());
    }

    #[test]
    fn two_floods_cannot_keep_a_quiet_connection_from_a_buffer() {
        let quiet = 0;
        let mut unarmed = RearmQueue::default();
        // Two floods: each time the first to be armed takes all buffers, and the others find none.
        unarmed.add_served(id(1), true);
        unarmed.add_starved(id(2));
        unarmed.add_starved(id(quiet));
        for _ in 0..2 {
            let order = armed(&mut unarmed, 32);
            if order.first() == Some(&quiet) {
                return;
            }
            for slot in &order[1..] {
                unarmed.add_starved(id(*slot));
            }
            unarmed.add_served(id(order[0]), true);
        }
        panic!("the quiet connection never gets a buffer");
    }
}
