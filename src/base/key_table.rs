//! A hash table of small keys, such as slab slots. Each key refers to an entry that the caller
//! stores elsewhere. The caller therefore computes the hash and compares the entries. *Hot path.*
//!
//! Invariants:
//!
//! - Every operation has bounded latency regardless of the number of keys. When the table becomes
//!   too small or much too large, a new one replaces it, and each later change migrates a few keys.
//!   Rehashing a million keys at once would stall a shard for 10 ms.
//! - Each key is stored with a tag, the upper half of its hash, so migrating a key does not read
//!   the entry that it refers to.
//! - Memory is freed: beyond a small minimum, the capacity is at most about ten times the number of
//!   keys.

use super::budget::cost;
use hashbrown::HashTable;

/// A set of keys, looked up by hash.
#[derive(Debug, Default)]
pub struct KeyTable {
    slots: HashTable<TaggedKey>,
    /// The previous table, until all its keys have migrated.
    old: Option<Box<OldTable>>,
}

/// A table whose keys are migrating to its successor.
#[derive(Debug)]
struct OldTable {
    slots: HashTable<TaggedKey>,
    /// All buckets before this one are empty.
    next_bucket: usize,
}

#[derive(Clone, Copy, Debug)]
struct TaggedKey {
    tag: u32,
    key: u32,
}

/// A table with at most this many buckets is never shrunk.
const SMALL_TABLE_BUCKETS: usize = 64;
/// A table with fewer buckets is rehashed in one go, which takes less than 100 µs.
const INCREMENTAL_BUCKETS_MIN: usize = 8192;
/// Number of keys migrated per change. The new table has capacity for twice the keys, so migration
/// ends long before it is full. Both tables use memory until then.
const KEYS_MOVED_PER_CHANGE: usize = 32;

impl KeyTable {
    pub fn new() -> KeyTable {
        KeyTable::default()
    }

    pub fn len(&self) -> usize {
        self.slots.len() + self.old.as_ref().map_or(0, |old| old.slots.len())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the key with this hash for which `is_match` is true.
    #[inline]
    pub fn find(&self, hash: u64, mut is_match: impl FnMut(u32) -> bool) -> Option<u32> {
        let tag = tag_of(hash);
        let found = find_in(&self.slots, tag, &mut is_match);
        match &self.old {
            Some(old) if found.is_none() => old.find(tag, &mut is_match),
            _ => found,
        }
    }

    /// Adds a key, without checking for duplicates.
    pub fn insert(&mut self, hash: u64, key: u32) {
        if self.old.is_some() {
            self.migrate_some();
        }
        if self.slots.len() == self.slots.capacity()
            && self.slots.num_buckets() >= INCREMENTAL_BUCKETS_MIN
        {
            self.start_migration();
        }
        self.insert_tagged(TaggedKey {
            tag: tag_of(hash),
            key,
        });
    }

    /// The extra cost of an insert while a migration is in progress, in steps of the shard's work
    /// budget.
    #[inline]
    pub fn growth_cost(&self) -> usize {
        usize::from(self.old.is_some()) * cost::NEW_TABLE_KEY
    }

    /// Removes a key. Returns whether it was in the table.
    pub fn remove(&mut self, hash: u64, key: u32) -> bool {
        if self.old.is_some() {
            self.migrate_some();
        }

        let tag = tag_of(hash);
        let spread_hash = spread(tag);
        let is_match = |slot: &TaggedKey| slot.key == key && slot.tag == tag;
        if let Ok(entry) = self.slots.find_entry(spread_hash, is_match) {
            entry.remove();
        } else if let Some(old) = &mut self.old
            && let Ok(entry) = old.slots.find_entry(spread_hash, is_match)
        {
            entry.remove();
        } else {
            return false;
        }

        // Shrink a table that is less than an eighth full.
        let len = self.slots.len();
        let buckets = self.slots.num_buckets();
        if buckets > SMALL_TABLE_BUCKETS && len * 8 < buckets && self.old.is_none() {
            if buckets < INCREMENTAL_BUCKETS_MIN {
                self.slots.shrink_to(len * 2, |slot| spread(slot.tag));
            } else {
                self.start_migration();
            }
        }
        true
    }

    /// Removes an arbitrary key. Draining the table this way visits each bucket once.
    pub fn pop(&mut self) -> Option<u32> {
        if self.old.is_none() && !self.slots.is_empty() {
            let slots = std::mem::take(&mut self.slots);
            self.old = Some(Box::new(OldTable {
                slots,
                next_bucket: 0,
            }));
        }
        let old = self.old.as_mut()?;
        let popped = old.pop();
        if old.slots.is_empty() {
            self.old = None;
        }
        popped.map(|slot| slot.key)
    }

    /// Iterates over all keys in arbitrary order.
    pub fn keys(&self) -> impl Iterator<Item = u32> + '_ {
        let old = self.old.iter().flat_map(|old| old.slots.iter());
        self.slots.iter().chain(old).map(|slot| slot.key)
    }

    /// The number of keys that fit in the allocated memory.
    pub fn capacity(&self) -> usize {
        let old = self.old.as_ref();
        self.slots.capacity() + old.map_or(0, |old| old.slots.capacity())
    }

    fn insert_tagged(&mut self, slot: TaggedKey) {
        self.slots
            .insert_unique(spread(slot.tag), slot, |slot| spread(slot.tag));
    }

    /// Starts migrating to a new table of the right size.
    #[cold]
    fn start_migration(&mut self) {
        while self.old.is_some() {
            self.migrate_some();
        }
        let slots = HashTable::with_capacity(self.slots.len() * 2);
        let slots = std::mem::replace(&mut self.slots, slots);
        self.old = Some(Box::new(OldTable {
            slots,
            next_bucket: 0,
        }));
    }

    #[cold]
    #[inline(never)]
    fn migrate_some(&mut self) {
        for _ in 0..KEYS_MOVED_PER_CHANGE {
            let Some(slot) = self.old.as_mut().and_then(|old| old.pop()) else {
                break;
            };
            self.insert_tagged(slot);
        }
        self.old.take_if(|old| old.slots.is_empty());
    }
}

impl OldTable {
    #[cold]
    #[inline(never)]
    fn find(&self, tag: u32, is_match: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        find_in(&self.slots, tag, is_match)
    }

    fn pop(&mut self) -> Option<TaggedKey> {
        while self.next_bucket < self.slots.num_buckets() {
            let bucket = self.slots.get_bucket_entry(self.next_bucket);
            self.next_bucket += 1;
            if let Ok(entry) = bucket {
                return Some(entry.remove().0);
            }
        }
        None
    }
}

#[inline]
fn find_in<F: FnMut(u32) -> bool + ?Sized>(
    slots: &HashTable<TaggedKey>,
    tag: u32,
    is_match: &mut F,
) -> Option<u32> {
    let found = slots.find(spread(tag), |slot| slot.tag == tag && is_match(slot.key));
    found.map(|slot| slot.key)
}

/// The upper half of the hash.
#[inline]
fn tag_of(hash: u64) -> u32 {
    (hash >> 32) as u32
}

/// Spreads the tag over 64 bits: `hashbrown` uses the low bits for the bucket and the high bits for
/// its own tag.
#[inline]
fn spread(tag: u32) -> u64 {
    u64::from(tag).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn hash(key: u32) -> u64 {
        u64::from(key).wrapping_mul(0xd6e8_feb8_6659_fd93)
    }

    proptest! {
        /// Compares the table with a map, using colliding hashes.
        #[test]
        fn behaves_like_a_map(operations in proptest::collection::vec((any::<bool>(), 0u32..200), 0..600)) {
            let mut table = KeyTable::new();
            let mut model = BTreeMap::new();
            let hash = |key: u32| u64::from(key % 50) << 40;
            for (insert, key) in operations {
                if insert && !model.contains_key(&key) {
                    table.insert(hash(key), key);
                    model.insert(key, ());
                } else if !insert {
                    prop_assert_eq!(table.remove(hash(key), key), model.remove(&key).is_some());
                }
                let found = table.find(hash(key), |other| other == key);
                prop_assert_eq!(found.is_some(), model.contains_key(&key));
                prop_assert_eq!(table.len(), model.len());
            }
            let mut keys: Vec<u32> = table.keys().collect();
            keys.sort_unstable();
            prop_assert_eq!(keys, model.into_keys().collect::<Vec<_>>());
        }

        /// During a migration, all keys can still be found, listed, removed and counted.
        #[test]
        fn expensive_moving_keys_are_found(removed in proptest::collection::vec(0u32..7300, 0..300)) {
            let mut table = KeyTable::new();
            (0..7300).for_each(|key| table.insert(hash(key), key));
            prop_assert!(table.old.is_some(), "7,168 is what 8,192 buckets hold");
            let mut left: BTreeMap<u32, ()> = (0..7300).map(|key| (key, ())).collect();
            for key in removed {
                prop_assert_eq!(table.remove(hash(key), key), left.remove(&key).is_some());
                prop_assert_eq!(table.len(), left.len());
            }
            let is_there = |key: &u32| table.find(hash(*key), |other| other == *key).is_some();
            prop_assert!((0..7300).all(|key| is_there(&key) == left.contains_key(&key)));
            let mut keys: Vec<u32> = table.keys().collect();
            keys.sort_unstable();
            prop_assert!(keys.iter().eq(left.keys()));
            let mut popped: Vec<u32> = std::iter::from_fn(|| table.pop()).collect();
            popped.sort_unstable();
            prop_assert_eq!(popped, keys);
            prop_assert!(table.is_empty() && table.old.is_none());
        }
    }

    #[test]
    fn each_change_moves_a_few_keys() {
        let mut table = KeyTable::new();
        let mut replaced = 0;
        let mut left = 0;
        let mut look = |table: &KeyTable, buckets: usize| {
            let now = table.old.as_ref().map_or(0, |old| old.slots.len());
            let has_begun = table.slots.num_buckets() != buckets;
            assert!(
                has_begun || left <= now + KEYS_MOVED_PER_CHANGE + 1,
                "{left} to {now}"
            );
            // A large table that resizes leaves its keys in the old table.
            assert!(
                !has_begun
                    || buckets < INCREMENTAL_BUCKETS_MIN
                    || now + KEYS_MOVED_PER_CHANGE >= table.len()
            );
            replaced += u32::from(has_begun && buckets >= INCREMENTAL_BUCKETS_MIN);
            left = now;
        };
        for key in 0..200_000 {
            let buckets = table.slots.num_buckets();
            table.insert(hash(key), key);
            look(&table, buckets);
        }
        for key in 0..200_000 {
            let buckets = table.slots.num_buckets();
            assert!(table.remove(hash(key), key));
            look(&table, buckets);
        }
        assert!(replaced > 6, "{replaced}");
    }

    #[test]
    fn memory_is_freed() {
        let mut table = KeyTable::new();
        for key in 0..100_000 {
            table.insert(hash(key), key);
        }
        for key in 0..100_000 {
            assert!(table.remove(hash(key), key));
            let most = SMALL_TABLE_BUCKETS.max(table.len() * 12 + 8);
            assert!(table.capacity() <= most, "{} of {most}", table.capacity());
        }
    }

    #[test]
    fn keys_cost_more_only_while_a_large_table_is_new() {
        let mut table = KeyTable::new();
        let dear = (0..14_000).filter(|key| {
            table.insert(hash(*key), *key);
            table.growth_cost() > 0
        });
        let dear: Vec<u32> = dear.collect();
        assert_eq!((dear[0], dear.len()), (7168, 7168 / KEYS_MOVED_PER_CHANGE));
    }
}
