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
    admitted: ShardSet,
    /// The verdict for messages from shards that are not in `admitted`.
    fallback: GateVerdict,
}

/// An outbox, or a part of it, in transit to another shard.
#[derive(Debug)]
pub struct MovedOutbox(Outbox);

/// A gate's verdict on a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::router) enum GateVerdict {
    /// The connection is about to be closed.
    Closing,
    /// The connection gets the message from the shard that it left.
    OldShard,
    /// The connection gets the message from its new shard, given here, unless it has unsubscribed
    /// there.
    NewShard(ShardId),
    Admit,
}

impl Outboxes {
    /// Sets the shard on which the following deliveries were published. Returns the previous value.
    #[inline]
    pub fn set_source(&mut self, shard: ShardId) -> ShardId {
        std::mem::replace(&mut self.source_shard, shard)
    }

    /// Starts migrating a connection to the shard `new_shard`. At first, its outbox here still
    /// accepts messages from every shard in `all_shards`. Returns an empty outbox that carries over
    /// the counters.
    pub fn start_move_out(
        &mut self,
        id: ConnectionId,
        new_shard: ShardId,
        all_shards: ShardSet,
    ) -> MovedOutbox {
        self.unschedule(id.slot);
        let outbox = &mut self.slots[id.slot.index()];
        assert!(!outbox.in_flight, "a batch stays until it is sent");
        outbox.is_accepting = false;
        outbox.is_dirty = false;
        outbox.is_heavy = false;
        outbox.in_flight = true;
        self.gates.push(Gate {
            id,
            admitted: all_shards,
            fallback: GateVerdict::NewShard(new_shard),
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
    pub fn start_move_in(&mut self, id: ConnectionId, moved: MovedOutbox, this_shard: ShardId) {
        self.open(id.slot);
        self.slots[id.slot.index()] = Outbox {
            in_flight: true,
            progress_at: self.now,
            ..moved.0
        };
        let mut admitted = ShardSet::EMPTY;
        admitted.insert(this_shard);
        self.gates.push(Gate {
            id,
            admitted,
            fallback: GateVerdict::OldShard,
        });
    }

    /// Makes the outbox also accept messages from `shard`. The gate is removed once it admits
    /// `all_shards`.
    pub fn admit_shard(&mut self, id: ConnectionId, shard: ShardId, all_shards: ShardSet) {
        let Some(index) = self.gates.iter().position(|gate| gate.id == id) else {
            return;
        };
        self.gates[index].admitted.insert(shard);
        if self.gates[index].admitted == all_shards {
            self.gates.swap_remove(index);
            self.slots[id.slot.index()].is_accepting = true;
        }
    }

    /// Makes the outbox reject messages from `shard`. Returns whether it now rejects all shards.
    pub fn block_shard(&mut self, id: ConnectionId, shard: ShardId) -> bool {
        let gate = self.gates.iter_mut().find(|gate| gate.id == id);
        gate.is_none_or(|gate| {
            gate.admitted.remove(shard);
            gate.admitted.is_empty()
        })
    }

    /// Takes the bytes that accumulated on this shard for a connection that has left.
    pub fn take_moved_outbox(&mut self, slot: Slot) -> MovedOutbox {
        MovedOutbox(self.remove_outbox(slot))
    }

    /// Prepends the bytes from the old shard to those queued here, and allows the outbox to be
    /// sent.
    pub fn prepend_moved_outbox(&mut self, slot: Slot, moved: MovedOutbox) {
        let outbox = &mut self.slots[slot.index()];
        let MovedOutbox(mut moved) = moved;
        if !moved.open.is_empty() {
            moved.full.push_back(moved.open);
        }
        // Mark the old shard's batches as fixed (sent as they are), because they are older than
        // anything in a slow client's lossy backlog.
        for batch in &mut moved.full {
            batch.is_fixed = true;
        }
        moved.full.append(&mut outbox.full);
        outbox.full = moved.full;
        outbox.pending += moved.pending;
        outbox.traffic.add(moved.traffic);
        outbox.in_flight = false;
        outbox.progress_at = self.now;
        if outbox.pending > self.limits.pending && outbox.is_accepting {
            outbox.is_accepting = false;
            self.work_lists.overflowed.push(slot);
        }
        self.mark_dirty_if_pending(slot);
    }

    /// Whether a connection is migrating.
    pub fn has_gate(&self, slot: Slot) -> bool {
        self.gates.iter().any(|gate| gate.id.slot == slot)
    }

    /// Runs `action` with the outbox's gate open if it admits the current source. The caller has
    /// already checked the gate's verdict.
    #[inline]
    pub(in crate::router) fn with_gate_open<T>(
        &mut self,
        slot: Slot,
        action: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        let must_open = !self.gates.is_empty() && self.gate_verdict(slot) == GateVerdict::Admit;
        if must_open {
            self.open_gate(slot);
        }
        let result = action(self);
        if must_open {
            self.close_gate(slot);
        }
        result
    }

    /// The gate's verdict on a message that the outbox did not accept.
    #[cold]
    pub(in crate::router) fn gate_verdict(&self, slot: Slot) -> GateVerdict {
        match self.gates.iter().find(|gate| gate.id.slot == slot) {
            None => GateVerdict::Closing,
            Some(gate) if !gate.admitted.contains(self.source_shard) => gate.fallback,
            Some(_) if self.has_gated_capacity(slot) => GateVerdict::Admit,
            Some(_) => GateVerdict::Closing,
        }
    }

    /// Whether the outbox is still within its limit.
    pub(super) fn has_gated_capacity(&self, slot: Slot) -> bool {
        self.slots[slot.index()].pending <= self.limits.pending
    }

    /// Opens the gate for one admitted delivery or response.
    pub(in crate::router) fn open_gate(&mut self, slot: Slot) {
        self.slots[slot.index()].is_accepting = true;
    }

    pub(in crate::router) fn close_gate(&mut self, slot: Slot) {
        self.slots[slot.index()].is_accepting = false;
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
        generation: 0,
    };
    const LIMIT: usize = 1000;

    fn outboxes() -> Outboxes {
        Outboxes::new(OutboxLimits {
            pending: LIMIT,
            may_stall_publishers: true,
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
        let moved = old.start_move_out(ID, ShardId(1), shards(&[0, 1]));
        new.start_move_in(ID, moved, ShardId(1));
        (old, new)
    }

    #[test]
    fn the_rest_of_the_old_outbox_is_sent_first() {
        let (mut old, mut new) = moving();
        write(&mut old, b"meanwhile ");
        write(&mut new, b"here");
        assert!(old.take_batch(ID.slot).is_none() && new.take_batch(ID.slot).is_none());
        new.admit_shard(ID, ShardId(0), shards(&[0, 1]));
        new.prepend_moved_outbox(ID.slot, old.take_moved_outbox(ID.slot));
        assert_eq!(new.next_dirty(), Some(ID.slot));
        let mut sent: Vec<u8> = Vec::new();
        while let Some(batch) = new.take_batch(ID.slot) {
            sent.extend(batch.slices(0).flatten());
            new.record_sent(ID.slot, batch.len());
            new.finish_batch(ID.slot, batch);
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
                assert_eq!(
                    outboxes.deliver(ID.slot, b"", b"x", None, 1),
                    Delivered::Rejected
                );
                outboxes.gate_verdict(ID.slot)
            })
        };
        let before = [GateVerdict::Admit, GateVerdict::OldShard];
        assert_eq!(passages(&mut old, &mut new, 0), before);
        assert!(!old.block_shard(ID, ShardId(0)));
        assert!(old.block_shard(ID, ShardId(1)), "it has everything");
        let after = [GateVerdict::NewShard(ShardId(1)), GateVerdict::Admit];
        assert_eq!(passages(&mut old, &mut new, 1), after);
    }

    #[test]
    fn both_outboxes_together_have_the_limit_of_one() {
        for (bytes, is_slow) in [(LIMIT - 7, false), (LIMIT - 6, true)] {
            let (mut old, mut new) = moving();
            write(&mut new, &vec![b'x'; bytes]);
            new.admit_shard(ID, ShardId(0), shards(&[0, 1]));
            new.prepend_moved_outbox(ID.slot, old.take_moved_outbox(ID.slot));
            assert_eq!(new.has_overflowed(), is_slow, "{bytes} and 7 more");
        }
    }
}
