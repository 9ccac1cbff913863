//! A map with small keys, for tables that clients can grow large. *Off the hot path.*
//!
//! Invariant: every operation has bounded latency regardless of the number of entries, and memory
//! is freed as entries are removed. [`super::key_table`] and [`super::slab`] guarantee this, while
//! the maps of `std` and `hashbrown` do not.

use super::key_table::KeyTable;
use super::keyed::KeyedHasher;
use super::slab::Slab;
use std::hash::{BuildHasher, Hash};

/// A hash map that resizes incrementally.
#[derive(Debug)]
pub struct KeyMap<K, V> {
    slots: KeyTable,
    entries: Slab<(K, V)>,
    hasher: KeyedHasher,
}

impl<K, V> Default for KeyMap<K, V> {
    fn default() -> KeyMap<K, V> {
        KeyMap {
            slots: KeyTable::new(),
            entries: Slab::new(),
            hasher: KeyedHasher::default(),
        }
    }
}

impl<K: Copy + Eq + Hash, V> KeyMap<K, V> {
    pub fn new() -> KeyMap<K, V> {
        KeyMap::default()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    pub fn contains(&self, key: K) -> bool {
        self.find_slot(key).is_some()
    }

    #[inline]
    pub fn get(&self, key: K) -> Option<&V> {
        let slot = self.find_slot(key)?;
        self.entries.get(slot).map(|(_, value)| value)
    }

    pub fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let slot = self.find_slot(key)?;
        self.entries.get_mut(slot).map(|(_, value)| value)
    }

    /// Sets a value and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(existing) = self.get_mut(key) {
            return Some(std::mem::replace(existing, value));
        }
        let slot = self.entries.insert((key, value));
        self.slots.insert(self.hasher.hash_one(key), slot);
        None
    }

    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        let slot = match self.find_slot(key) {
            Some(slot) => slot,
            None => {
                let slot = self.entries.insert((key, V::default()));
                self.slots.insert(self.hasher.hash_one(key), slot);
                slot
            }
        };
        &mut self.entries[slot].1
    }

    #[inline]
    pub fn remove(&mut self, key: K) -> Option<V> {
        let slot = self.find_slot(key)?;
        self.slots.remove(self.hasher.hash_one(key), slot);
        self.entries.remove(slot).map(|(_, value)| value)
    }

    /// Returns the slab slot of `key`. Skips hashing if the map is empty, because many maps serve
    /// rarely used features.
    #[inline]
    fn find_slot(&self, key: K) -> Option<u32> {
        if self.entries.is_empty() {
            return None;
        }
        self.find_by_hash(key)
    }

    #[inline(never)]
    fn find_by_hash(&self, key: K) -> Option<u32> {
        let is_match = |slot: u32| self.entries[slot].0 == key;
        self.slots.find(self.hasher.hash_one(key), is_match)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn behaves_like_a_map(operations in proptest::collection::vec((0u8..4, 0u32..40, any::<u8>()), 0..300)) {
            let mut map = KeyMap::new();
            let mut model = BTreeMap::new();
            for (kind, key, value) in operations {
                match kind {
                    0 => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                    1 => prop_assert_eq!(map.remove(key), model.remove(&key)),
                    2 => prop_assert_eq!(map.get_or_default(key), model.entry(key).or_default()),
                    _ => prop_assert_eq!(map.get_mut(key), model.get_mut(&key)),
                }
                prop_assert_eq!(map.get(key), model.get(&key));
                prop_assert_eq!(map.contains(key), model.contains_key(&key));
                prop_assert_eq!((map.len(), map.is_empty()), (model.len(), model.is_empty()));
            }
        }
    }
}
