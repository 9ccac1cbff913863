//! The streams of one account on one shard, indexed by key (the slot's index in the slab), by id
//! and by name. *Hot path.*
//!
//! Invariant: each slot has a unique id, and a name maps to at most one slot. A deleted or
//! abandoned stream keeps its slot, but releases its name.

use super::context::HostContext;
use super::slot::StreamSlot;
use super::view::StreamView;
use crate::ids::StreamId;
use std::collections::BTreeMap;
use std::ops::{Bound, Index, IndexMut};
use trunkline_base::key_map::KeyMap;
use trunkline_base::slab::Slab;
use trunkline_log::Log;

#[derive(Debug, Default)]
pub(super) struct StreamTable {
    slots: Slab<StreamSlot>,
    by_name: BTreeMap<String, u32>,
    by_id: BTreeMap<StreamId, u32>,
    /// A hashed copy of `by_id`, for the lookup on every file operation and result.
    hashed_ids: KeyMap<StreamId, u32>,
}

impl Index<u32> for StreamTable {
    type Output = StreamSlot;

    #[inline]
    fn index(&self, key: u32) -> &StreamSlot {
        &self.slots[key]
    }
}

impl IndexMut<u32> for StreamTable {
    #[inline]
    fn index_mut(&mut self, key: u32) -> &mut StreamSlot {
        &mut self.slots[key]
    }
}

impl StreamTable {
    /// Adds a stream, with its subscriptions.
    pub(super) fn insert(
        &mut self,
        context: &mut HostContext,
        slot: StreamSlot,
        subjects: &[String],
    ) -> u32 {
        assert!(
            self.check_unused(slot.id, &slot.name).is_ok(),
            "two streams have one name or number"
        );
        let key = self.insert_unnamed(slot);
        self.claim_name(key);

        let mut view = self.view(key, context);
        view.subscribe_standalone(subjects);
        view.sync_subscriptions();
        key
    }

    /// Adds a stream without its name, such as one that only waits for its files to be removed.
    pub(super) fn insert_unnamed(&mut self, slot: StreamSlot) -> u32 {
        let id = slot.id;
        let key = self.slots.insert(slot);
        self.by_id.insert(id, key);
        self.hashed_ids.insert(id, key);
        key
    }

    /// Removes a stream's slot. Its key may then be reused.
    pub(super) fn remove(&mut self, context: &mut HostContext, key: u32) {
        let slot = self
            .slots
            .remove(key)
            .expect("a stream's slot is removed only once");
        self.by_id.remove(&slot.id);
        self.hashed_ids.remove(slot.id);
        context.scheduler.remove(key, slot.wake_at);
    }

    #[inline]
    pub(super) fn view<'a>(&'a mut self, key: u32, context: &'a mut HostContext) -> StreamView<'a> {
        StreamView {
            key,
            slot: &mut self.slots[key],
            context,
        }
    }

    pub(super) fn key_of(&self, id: StreamId) -> Option<u32> {
        self.hashed_ids.get(id).copied()
    }

    /// A stream's log, if the stream is open.
    #[inline]
    pub(super) fn open_log(&self, id: StreamId) -> Option<&Log> {
        Some(self[self.key_of(id)?].as_open()?.stream.log())
    }

    pub(super) fn key_by_name(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    /// The streams that have a name, in name order.
    pub(super) fn by_name(&self, from: Bound<&str>) -> impl Iterator<Item = (&str, u32)> + use<'_> {
        let names = self.by_name.range::<str, _>((from, Bound::Unbounded));
        names.map(|(name, key)| (&**name, *key))
    }

    /// The keys of the streams that have a name, for a loop that modifies the streams.
    pub(super) fn keys_by_name(&self) -> Vec<u32> {
        self.by_name.values().copied().collect()
    }

    /// The streams in id order, starting after `after`.
    pub(super) fn by_id(&self, after: Option<StreamId>) -> impl Iterator<Item = (StreamId, u32)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let entries = self.by_id.range((from, Bound::Unbounded));
        entries.map(|(id, key)| (*id, *key))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &StreamSlot)> {
        self.slots.iter()
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn named_count(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn check_unused(&self, id: StreamId, name: &str) -> Result<(), &'static str> {
        if self.by_name.contains_key(name) {
            return Err("another stream has the same name");
        }
        if self.by_id.contains_key(&id) {
            return Err("another stream has the same number");
        }
        Ok(())
    }

    /// Maps the name in a stream's slot to that stream, replacing any previous owner of the name.
    pub(super) fn claim_name(&mut self, key: u32) {
        self.by_name.insert(self.slots[key].name.clone(), key);
    }

    /// Removes a name, whichever stream has it.
    pub(super) fn free_name(&mut self, name: &str) {
        self.by_name.remove(name);
    }

    /// Releases a stream's name, if that stream still has it. In a cluster, another stream may
    /// already have taken it.
    pub(super) fn release_name(&mut self, context: &mut HostContext, key: u32) {
        let name = &self.slots[key].name;
        if self.by_name.get(name) == Some(&key) {
            self.by_name.remove(name);
            context.damaged.remove(name);
        }
    }

    pub(super) fn rename(&mut self, key: u32, name: &str) {
        let old = std::mem::replace(&mut self.slots[key].name, name.to_owned());
        self.free_name(&old);
        self.claim_name(key);
    }
}
