//! Outboxes of connections that migrate between shards (`shard::connection_move`). *Per migration,
//! not per message.*
//!
//! During a migration, the connection has an outbox on both shards. Each has a gate that admits
//! messages from a set of source shards, and the two sets are complementary.
//!
//! Invariants
//! - A gated outbox is marked as not accepting. So only a rejected delivery checks for a gate, and
//!   other deliveries pay nothing.
//! - Nothing is sent from a gated outbox. To ensure that, each is marked as having a batch in
//!   flight. On the new shard this is almost literally true: whatever the old shard still holds
//!   must be sent first.

use super::{Outbox, Outboxes};
use trunkline_base::ids::{ConnectionId, ShardId, ShardSet, Slot};

/// Decides which messages an outbox accepts during a migration.
#[derive(Debug)]
pub(super) struct Gate {
    id: ConnectionId,
    lets_in: ShardSet,
    /// The verdict for messages from shards that are not in `lets_in`.
    otherwise: GateVerdict,
}

/// An outbox, or a part of it, in transit to another shard.
#[derive(Debug)]
pub struct MovedOutbox(Outbox);

/// A gate's verdict on a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::router) enum GateVerdict {
    /// The connection is about to be closed.
    None,
    /// The connection gets the message from the shard that it left.
    OldShard,
    /// The connection gets the message from its new shard, given here, unless it has unsubscribed
    /// there.
    NewShard(ShardId),
    Here,
}

impl Outboxes {
    /// Sets the shard on which the following deliveries were published. Returns the previous value.
    #[inline]
    pub fn set_source(&mut self, shard: ShardId) -> ShardId {
        std::mem::replace(&mut self.source, shard)
    }

    /// Starts migrating a connection to the shard `new_shard`. At first, its outbox here still
    /// accepts messages from every shard in `all_shards`. Returns an empty outbox that carries over
    /// the counters.
    pub fn leave(&mut self, id: ConnectionId, to: ShardId, all: ShardSet) -> MovedOutbox {
        self.forget(id.slot);
        let outbox = &mut self.boxes[id.slot.index()];
        assert!(!outbox.in_flight, "a batch stays until it is sent");
        outbox.accepts = false;
        outbox.is_dirty = false;
        outbox.is_heavy = false;
        outbox.in_flight = true;
        self.gates.push(Gate {
            id,
            lets_in: all,
            otherwise: GateVerdict::NewShard(to),
        });
        MovedOutbox(Outbox {
            dialect: outbox.dialect,
            credit: outbox.credit,
            traffic: std::mem::take(&mut outbox.traffic),
            messages_taken: std::mem::take(&mut outbox.messages_taken),
            delivered_at: outbox.delivered_at,
            ..Outbox::default()
        })
    }

    /// Opens the outbox of a connection arriving from another shard. At first it accepts only this
    /// shard's messages.
    pub fn enter(&mut self, id: ConnectionId, moved: MovedOutbox, this_shard: ShardId) {
        self.open(id.slot);
        self.boxes[id.slot.index()] = Outbox {
            in_flight: true,
            progress: self.now,
            ..moved.0
        };
        let mut lets_in = ShardSet::EMPTY;
        lets_in.insert(this_shard);
        self.gates.push(Gate {
            id,
            lets_in,
            otherwise: GateVerdict::OldShard,
        });
    }

    /// Makes the outbox also accept messages from `shard`. The gate is removed once it admits
    /// `all`.
    pub fn let_in(&mut self, id: ConnectionId, shard: ShardId, all: ShardSet) {
        let Some(place) = self.gates.iter().position(|gate| gate.id == id) else {
            return;
        };
        self.gates[place].lets_in.insert(shard);
        if self.gates[place].lets_in == all {
            self.gates.swap_remove(place);
            self.boxes[id.slot.index()].accepts = true;
        }
    }

    /// Makes the outbox reject messages from `shard`. Returns whether it now rejects all shards.
    pub fn keep_out(&mut self, id: ConnectionId, shard: ShardId) -> bool {
        let gate = self.gates.iter_mut().find(|gate| gate.id == id);
        gate.is_none_or(|gate| {
            gate.lets_in.remove(shard);
            gate.lets_in.is_empty()
        })
    }

    /// Takes the bytes that accumulated on this shard for a connection that has left.
    pub fn take_rest(&mut self, slot: Slot) -> MovedOutbox {
        MovedOutbox(self.take_out(slot))
    }

    /// Prepends the bytes from the old shard to those queued here, and allows the outbox to be
    /// sent.
    pub fn add_rest(&mut self, slot: Slot, rest: MovedOutbox) {
        let outbox = &mut self.boxes[slot.index()];
        let MovedOutbox(mut rest) = rest;
        if !rest.open.is_empty() {
            rest.full.push_back(rest.open);
        }
        // Mark the old shard's batches as fixed (sent as they are), because they are older than
        // anything in a slow client's lossy backlog.
        for batch in &mut rest.full {
            batch.is_fixed = true;
        }
        rest.full.append(&mut outbox.full);
        outbox.full = rest.full;
        outbox.pending += rest.pending;
        outbox.traffic.add(rest.traffic);
        outbox.in_flight = false;
        outbox.progress = self.now;
        if outbox.pending > self.limits.pending && outbox.accepts {
            outbox.accepts = false;
            self.waiting.overflowed.push(slot);
        }
        self.put_back(slot);
    }

    /// Whether a connection is migrating.
    pub fn has_gate(&self, slot: Slot) -> bool {
        self.gates.iter().any(|gate| gate.id.slot == slot)
    }

    /// Runs `act` with the outbox's gate open if it admits the current source. The caller has
    /// already checked the gate's verdict.
    #[inline]
    pub(in crate::router) fn past_gate<T>(
        &mut self,
        slot: Slot,
        act: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        let is_gated = !self.gates.is_empty() && self.passage(slot) == GateVerdict::Here;
        if is_gated {
            self.open_gate(slot);
        }
        let result = act(self);
        if is_gated {
            self.shut_gate(slot);
        }
        result
    }

    /// The gate's verdict on a message that the outbox did not accept.
    #[cold]
    pub(in crate::router) fn passage(&self, slot: Slot) -> GateVerdict {
        match self.gates.iter().find(|gate| gate.id.slot == slot) {
            None => GateVerdict::None,
            Some(gate) if !gate.lets_in.contains(self.source) => gate.otherwise,
            Some(_) if self.has_room_behind_gate(slot) => GateVerdict::Here,
            Some(_) => GateVerdict::None,
        }
    }

    /// Whether the outbox is still within its limit.
    pub(super) fn has_room_behind_gate(&self, slot: Slot) -> bool {
        self.boxes[slot.index()].pending <= self.limits.pending
    }

    /// Opens the gate for one admitted delivery or response.
    pub(in crate::router) fn open_gate(&mut self, slot: Slot) {
        self.boxes[slot.index()].accepts = true;
    }

    pub(in crate::router) fn shut_gate(&mut self, slot: Slot) {
        self.boxes[slot.index()].accepts = false;
    }

    /// Removes the gate of a connection that is about to be closed.
    pub(super) fn remove_gate(&mut self, slot: Slot) {
        self.gates.retain(|gate| gate.id.slot != slot);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Delivered, OutboxLimits};
    use super::*;

    const ID: ConnectionId = ConnectionId {
        slot: Slot(0),
        reuse: 0,
    };
    const LIMIT: usize = 1000;

    fn outboxes() -> Outboxes {
        Outboxes::new(OutboxLimits {
            pending: LIMIT,
            stall: true,
        })
    }

    fn shards(shards: &[u8]) -> ShardSet {
        let mut set = ShardSet::EMPTY;
        shards.iter().for_each(|shard| set.insert(ShardId(*shard)));
        set
    }

    fn write(outboxes: &mut Outboxes, bytes: &[u8]) {
        outboxes.write(ID.slot, |into| into.extend_from_slice(bytes));
    }

    /// The outboxes of the old shard 0 and the new shard 1, in the middle of a move.
    fn moving() -> (Outboxes, Outboxes) {
        let mut old = outboxes();
        let mut new = outboxes();
        old.open(ID.slot);
        write(&mut old, b"before ");
        let moved = old.leave(ID, ShardId(1), shards(&[0, 1]));
        new.enter(ID, moved, ShardId(1));
        (old, new)
    }

    #[test]
    fn the_rest_of_the_old_outbox_is_sent_first() {
        let (mut old, mut new) = moving();
        write(&mut old, b"meanwhile ");
        write(&mut new, b"here");
        assert!(old.take(ID.slot).is_none() && new.take(ID.slot).is_none());
        new.let_in(ID, ShardId(0), shards(&[0, 1]));
        new.add_rest(ID.slot, old.take_rest(ID.slot));
        assert_eq!(new.next_dirty(), Some(ID.slot));
        let mut sent: Vec<u8> = Vec::new();
        while let Some(batch) = new.take(ID.slot) {
            sent.extend(batch.slices(0).flatten());
            new.sent(ID.slot, batch.len());
            new.finished(ID.slot, batch);
        }
        assert_eq!(sent, b"before meanwhile here");
        assert_eq!(old.pending(ID.slot) + new.pending(ID.slot), 0);
    }

    #[test]
    fn each_message_passes_one_of_the_two_gates() {
        let (mut old, mut new) = moving();
        let passages = |old: &mut Outboxes, new: &mut Outboxes, source| {
            [old, new].map(|outboxes| {
                outboxes.set_source(ShardId(source));
                assert_eq!(outboxes.deliver(ID.slot, b"", b"x", None, 1), Delivered::No);
                outboxes.passage(ID.slot)
            })
        };
        let before = [GateVerdict::Here, GateVerdict::OldShard];
        assert_eq!(passages(&mut old, &mut new, 0), before);
        assert!(!old.keep_out(ID, ShardId(0)));
        assert!(old.keep_out(ID, ShardId(1)), "it has everything");
        let after = [GateVerdict::NewShard(ShardId(1)), GateVerdict::Here];
        assert_eq!(passages(&mut old, &mut new, 1), after);
    }

    #[test]
    fn both_outboxes_together_have_the_limit_of_one() {
        for (bytes, is_slow) in [(LIMIT - 7, false), (LIMIT - 6, true)] {
            let (mut old, mut new) = moving();
            write(&mut new, &vec![b'x'; bytes]);
            new.let_in(ID, ShardId(0), shards(&[0, 1]));
            new.add_rest(ID.slot, old.take_rest(ID.slot));
            assert_eq!(new.has_overflowed(), is_slow, "{bytes} and 7 more");
        }
    }
}
