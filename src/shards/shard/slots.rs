//! Allocates the router's slots, which connections share with the parts of storage. *Hot path.*
//!
//! A slot is the index of an outbox or a sink, and identifies the owner of a subscription.
//!
//! Invariant: a stale [`ConnectionId`] finds nothing, because the slot's next owner has a different
//! `generation`.

use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::slab::Slab;

#[derive(Debug, Default)]
pub(super) struct Slots {
    owners: Slab<Owner>,
    /// How often each slot has been freed.
    generations: Vec<u32>,
}

/// The holder of a slot. Only a connection ever frees its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Connection,
    /// The host with this key in the shard's `Storage`.
    Host(u32),
    Coordinator,
}

impl Slots {
    pub(super) fn allocate(&mut self, owner: Owner) -> ConnectionId {
        let slot = Slot(self.owners.insert(owner));
        if self.generations.len() <= slot.index() {
            self.generations.resize(slot.index() + 1, 0);
        }
        self.id_of(slot)
    }

    pub(super) fn free(&mut self, id: ConnectionId) {
        debug_assert_eq!(self.owner(id), Some(Owner::Connection));
        self.owners.remove(id.slot.0);
        self.generations[id.slot.index()] = id.generation.wrapping_add(1);
    }

    /// The holder of a slot, unless `id` is stale.
    #[inline]
    pub(super) fn owner(&self, id: ConnectionId) -> Option<Owner> {
        if self.generations.get(id.slot.index()) != Some(&id.generation) {
            return None;
        }
        self.owners.get(id.slot.0).copied()
    }

    /// The ID of a slot's current owner, or of the next one if the slot is free.
    pub(super) fn id_of(&self, slot: Slot) -> ConnectionId {
        ConnectionId {
            slot,
            generation: self.generations[slot.index()],
        }
    }

    pub(super) fn len(&self) -> usize {
        self.owners.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// An exclusive upper bound on the slots in use.
    pub(super) fn bound(&self) -> u32 {
        self.owners.key_bound()
    }
}
