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

use super::lossy_backlog::LossyBacklog;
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
pub struct MovedOutbox {
    outbox: Outbox,
    backlog: Option<Box<LossyBacklog>>,
}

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

        let gate = Gate {
            id,
            admitted: all_shards,
            fallback: GateVerdict::NewShard(new_shard),
        };
        self.gates.insert(id.slot, gate);

        let outbox = Outbox {
            dialect: outbox.dialect,
            credit: outbox.credit,
            traffic: std::mem::take(&mut outbox.traffic),
            messages_taken: std::mem::take(&mut outbox.messages_taken),
            delivered_at: outbox.delivered_at,
            ..Outbox::default()
        };
        let backlog = self.lossy_backlogs.get_mut(&id.slot);
        let backlog = backlog.map(|backlog| Box::new(backlog.split_off_successor()));
        MovedOutbox { outbox, backlog }
    }

    /// Opens the outbox of a connection arriving from another shard. At first it accepts only this
    /// shard's messages.
    pub fn start_move_in(&mut self, id: ConnectionId, moved: MovedOutbox, this_shard: ShardId) {
        self.open(id.slot);
        self.slots[id.slot.index()] = Outbox {
            in_flight: true,
            progress_at: self.now,
            ..moved.outbox
        };
        if let Some(backlog) = moved.backlog {
            self.lossy_backlogs.insert(id.slot, *backlog);
        }

        let gate = Gate {
            id,
            admitted: ShardSet::single(this_shard),
            fallback: GateVerdict::OldShard,
        };
        self.gates.insert(id.slot, gate);
    }

    /// Makes the outbox also accept messages from `shard`. The gate is removed once it admits
    /// `all_shards`.
    pub fn admit_shard(&mut self, id: ConnectionId, shard: ShardId, all_shards: ShardSet) {
        let Some(gate) = self.gate_of(id) else {
            return;
        };

        gate.admitted.insert(shard);
        if gate.admitted == all_shards {
            self.gates.remove(&id.slot);
            self.slots[id.slot.index()].is_accepting = true;
        }
    }

    /// Makes the outbox reject messages from `shard`. Returns whether it now rejects all shards.
    pub fn block_shard(&mut self, id: ConnectionId, shard: ShardId) -> bool {
        self.gate_of(id).is_none_or(|gate| {
            gate.admitted.remove(shard);
            gate.admitted.is_empty()
        })
    }

    fn gate_of(&mut self, id: ConnectionId) -> Option<&mut Gate> {
        self.gates.get_mut(&id.slot).filter(|gate| gate.id == id)
    }

    /// Takes the bytes that accumulated on this shard for a connection that has left.
    pub fn take_moved_outbox(&mut self, slot: Slot) -> MovedOutbox {
        let backlog = self.lossy_backlogs.remove(&slot).map(Box::new);
        let outbox = self.remove_outbox(slot);
        MovedOutbox { outbox, backlog }
    }

    /// Prepends the bytes from the old shard to those queued here, and allows the outbox to be
    /// sent. Returns the number of messages that the client's policy dropped to make them fit.
    pub fn prepend_moved_outbox(&mut self, slot: Slot, moved: MovedOutbox) -> u64 {
        let mut older = moved.outbox;
        if !older.open.is_empty() {
            older.full.push_back(std::mem::take(&mut older.open));
        }
        self.slots[slot.index()].pending += older.pending;
        let dropped = self.prepend_lossy_backlog(slot, moved.backlog, &mut older.full);

        let outbox = &mut self.slots[slot.index()];
        older.full.append(&mut outbox.full);
        outbox.full = older.full;
        outbox.traffic.add(older.traffic);
        outbox.in_flight = false;
        outbox.progress_at = self.now;
        self.refill(slot);

        // Together, the two parts may exceed the limit.
        let outbox = &mut self.slots[slot.index()];
        if outbox.counted_bytes() > self.limits.pending && outbox.is_accepting {
            let backlog = self.lossy_backlogs.get(&slot);
            if backlog.is_some_and(LossyBacklog::is_lossy) {
                self.schedule_split(slot);
            } else {
                outbox.is_accepting = false;
                self.work_lists.overflowed.push(slot);
            }
        }

        self.mark_dirty_if_pending(slot);
        dropped
    }

    /// Whether a connection is migrating.
    pub fn has_gate(&self, slot: Slot) -> bool {
        self.gates.contains_key(&slot)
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
        match self.gates.get(&slot) {
            None => GateVerdict::Closing,
            Some(gate) if !gate.admitted.contains(self.source_shard) => gate.fallback,
            Some(_) if self.has_gated_capacity(slot) => GateVerdict::Admit,
            Some(_) => GateVerdict::Closing,
        }
    }

    /// Whether the outbox is still within its limit.
    pub(super) fn has_gated_capacity(&self, slot: Slot) -> bool {
        self.slots[slot.index()].counted_bytes() <= self.limits.pending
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
        self.gates.remove(&slot);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Delivered, OutboxLimits};
    use super::*;
    use trunkline_configuration::config::flow::SlowPolicy;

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

    /// Delivers a message through an open gate, and moves it into the lossy backlog.
    fn deliver_to_backlog(outboxes: &mut Outboxes, subject: &str, payload: &str) {
        let message = format!("MSG {subject} 1 {}\r\n{payload}\r\n", payload.len());
        write(outboxes, message.as_bytes());
        let outbox = &mut outboxes.slots[0];
        outbox.full.push_back(std::mem::take(&mut outbox.open));
        outboxes.schedule_split(ID.slot);
        while let Some(slot) = outboxes.next_overflowed() {
            assert!(outboxes.move_to_lossy_backlog(slot).is_some());
        }
    }

    #[test]
    fn the_lossy_backlogs_of_both_shards_become_one() {
        let mut old = outboxes();
        let mut new = outboxes();
        old.open(ID.slot);
        old.set_policy(ID.slot, SlowPolicy::KeepLast);
        let moved = old.start_move_out(ID, ShardId(1), shards(&[0, 1]));
        new.start_move_in(ID, moved, ShardId(1));

        for (subject, payload) in [("a", "1"), ("b", "2"), ("b", "3")] {
            deliver_to_backlog(&mut old, subject, payload);
        }
        write(&mut old, b"PONG\r\nMSG c 1 1\r\n4\r\n");
        deliver_to_backlog(&mut new, "a", "5");
        deliver_to_backlog(&mut new, "d", "6");
        write(&mut new, b"MSG e 1 1\r\n7\r\n");

        new.admit_shard(ID, ShardId(0), shards(&[0, 1]));
        let dropped = new.prepend_moved_outbox(ID.slot, old.take_moved_outbox(ID.slot));
        assert_eq!((dropped, new.dropped(ID.slot)), (1, 2));

        let mut sent: Vec<u8> = Vec::new();
        while let Some(batch) = new.take_batch(ID.slot) {
            sent.extend(batch.slices(0).flatten());
            new.record_sent(ID.slot, batch.len());
            new.finish_batch(ID.slot, batch);
        }
        assert_eq!(
            String::from_utf8(sent).unwrap().replace("\r\n", "|"),
            "MSG a 1 1|5|MSG b 1 1|3|PONG|MSG c 1 1|4|MSG d 1 1|6|MSG e 1 1|7|"
        );
        assert_eq!(new.pending(ID.slot), 0);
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
