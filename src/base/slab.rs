//! A slab, which stores values under small integer keys. *Hot path.*
//!
//! Invariants:
//!
//! - A key is valid until its value is removed, and is then reused.
//! - Memory grows in chunks and never moves, so growing to a million entries copies nothing and
//!   leaves no half-empty vector.
//! - Empty chunks are freed. One is kept, so that repeatedly inserting and removing a single value
//!   does not allocate.
//!
//! A slab does not detect stale keys. To detect them, a caller stores a generation count next to
//! the key.

/// Values per chunk: enough to keep the chunk table small, but few enough that an idle shard needs
/// little memory.
const CHUNK_LEN: usize = 128;
/// `CHUNK_LEN` as a `u32`.
const CHUNK_KEYS: u32 = 128;
/// Number of chunks that one call of `drop_some` drops.
const CHUNKS_PER_DROP: usize = 32;
/// Ends a chunk's free list. Never used as a key.
const NO_SLOT: u32 = u32::MAX;

/// Values of one type under 32-bit keys.
#[derive(Debug)]
pub struct Slab<T> {
    chunks: Vec<Chunk<T>>,
    /// The chunks with vacant slots. The next value goes into the last one.
    open_chunks: Vec<usize>,
    /// The index of the empty chunk that is kept, or `usize::MAX` if there is none.
    spare_chunk: usize,
    /// Number of chunks that have no allocation.
    freed_chunks: usize,
    len: usize,
}

#[derive(Debug)]
struct Chunk<T> {
    slots: Vec<SlabSlot<T>>,
    /// The head of the free list.
    free_head: u32,
    occupied: u32,
}

#[derive(Debug)]
enum SlabSlot<T> {
    Vacant { next: u32 },
    Occupied(T),
}

impl<T> Default for Slab<T> {
    fn default() -> Slab<T> {
        Slab {
            chunks: Vec::new(),
            open_chunks: Vec::new(),
            spare_chunk: usize::MAX,
            freed_chunks: 0,
            len: 0,
        }
    }
}

impl<T> Slab<T> {
    pub fn new() -> Slab<T> {
        Slab::default()
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The allocated capacity beyond the first chunk. A single remaining value can pin a whole
    /// chunk.
    pub fn extra_capacity(&self) -> usize {
        self.chunks.len().saturating_sub(self.freed_chunks + 1) * CHUNK_LEN
    }

    /// An exclusive upper bound on all keys.
    pub fn key_bound(&self) -> u32 {
        let last = self.chunks.iter().rposition(|chunk| chunk.occupied > 0);
        last.map_or(0, |index| key_of(index, self.chunks[index].slots.len()))
    }

    /// The key that the next insert will return.
    pub fn next_key(&self) -> u32 {
        match self.open_chunks.last() {
            Some(index) => key_of(*index, self.chunks[*index].next_slot()),
            None => key_of(self.chunks.len(), 0),
        }
    }

    /// Stores `value` and returns its key.
    ///
    /// # Panics
    /// Panics at 2^32 - 1 values, far above the limits on connections and subscriptions.
    pub fn insert(&mut self, value: T) -> u32 {
        self.len += 1;
        let index = match self.open_chunks.last() {
            Some(index) => *index,
            None => self.add_chunk(),
        };
        let chunk = &mut self.chunks[index];
        let offset = chunk.next_slot();
        let key = key_of(index, offset);

        if chunk.free_head == NO_SLOT {
            // The first value in a chunk allocates it.
            self.freed_chunks -= usize::from(offset == 0);
            chunk.slots.reserve_exact(CHUNK_LEN - offset);
            chunk.slots.push(SlabSlot::Occupied(value));
        } else {
            let SlabSlot::Vacant { next } = chunk.slots[offset] else {
                unreachable!("the vacant list contains a taken slot");
            };
            chunk.free_head = next;
            chunk.slots[offset] = SlabSlot::Occupied(value);
        }

        chunk.occupied += 1;
        if chunk.is_full() {
            self.open_chunks.pop();
        }
        key
    }

    /// Removes a value. Its key may be reused.
    pub fn remove(&mut self, key: u32) -> Option<T> {
        let index = key as usize / CHUNK_LEN;
        let offset = key as usize % CHUNK_LEN;
        let chunk = self.chunks.get_mut(index)?;
        let slot = chunk.slots.get_mut(offset)?;
        if matches!(slot, SlabSlot::Vacant { .. }) {
            return None;
        }

        let vacant = SlabSlot::Vacant {
            next: chunk.free_head,
        };
        let SlabSlot::Occupied(value) = std::mem::replace(slot, vacant) else {
            unreachable!("checked above");
        };

        if chunk.is_full() {
            self.open_chunks.push(index);
        }
        chunk.free_head = key % CHUNK_KEYS;
        chunk.occupied -= 1;
        self.len -= 1;

        if self.chunks[index].occupied == 0 {
            self.release_chunk(index);
        }
        Some(value)
    }

    #[inline]
    pub fn get(&self, key: u32) -> Option<&T> {
        match self
            .chunks
            .get(key as usize / CHUNK_LEN)?
            .slots
            .get(key as usize % CHUNK_LEN)?
        {
            SlabSlot::Occupied(value) => Some(value),
            SlabSlot::Vacant { .. } => None,
        }
    }

    #[inline]
    pub fn get_mut(&mut self, key: u32) -> Option<&mut T> {
        match self
            .chunks
            .get_mut(key as usize / CHUNK_LEN)?
            .slots
            .get_mut(key as usize % CHUNK_LEN)?
        {
            SlabSlot::Occupied(value) => Some(value),
            SlabSlot::Vacant { .. } => None,
        }
    }

    /// Drops a few thousand values of a slab that is no longer used, since dropping a million at
    /// once would stall the shard. Returns `true` when none are left.
    pub fn drop_some(&mut self) -> bool {
        let remaining = self.chunks.len().saturating_sub(CHUNKS_PER_DROP);
        let dropped: u32 = self
            .chunks
            .drain(remaining..)
            .map(|chunk| chunk.occupied)
            .sum();
        self.len -= dropped as usize;
        self.open_chunks = Vec::new();
        self.spare_chunk = usize::MAX;
        self.chunks.is_empty()
    }

    /// Iterates over all keys and values in ascending key order.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &T)> + '_ {
        let chunks = self.chunks.iter().enumerate();
        let slots = chunks.flat_map(|(index, chunk)| (key_of(index, 0)..).zip(&chunk.slots));
        slots.filter_map(|(key, slot)| match slot {
            SlabSlot::Occupied(value) => Some((key, value)),
            SlabSlot::Vacant { .. } => None,
        })
    }

    /// The number of values that fit in the allocated memory.
    #[cfg(test)]
    fn capacity(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.slots.capacity()).sum()
    }

    fn add_chunk(&mut self) -> usize {
        let index = self.chunks.len();
        self.freed_chunks += 1;
        self.chunks.push(Chunk {
            slots: Vec::new(),
            free_head: NO_SLOT,
            occupied: 0,
        });
        self.open_chunks.push(index);
        index
    }

    /// Frees a chunk that has become empty, or keeps it if there is no other spare.
    fn release_chunk(&mut self, index: usize) {
        if self.len == 0 && self.chunks.len() > 1 {
            *self = Slab::default();
            return;
        }

        let spare = self.chunks.get(self.spare_chunk);
        let has_spare = spare.is_some_and(|spare| spare.occupied == 0 && !spare.slots.is_empty());
        if has_spare && self.spare_chunk != index {
            let chunk = &mut self.chunks[index];
            chunk.slots = Vec::new();
            chunk.free_head = NO_SLOT;
            self.freed_chunks += 1;
        } else {
            self.spare_chunk = index;
        }
    }
}

impl<T> Chunk<T> {
    fn is_full(&self) -> bool {
        self.occupied as usize == CHUNK_LEN
    }

    /// The slot for the next value.
    fn next_slot(&self) -> usize {
        match self.free_head {
            NO_SLOT => self.slots.len(),
            vacant => vacant as usize,
        }
    }
}

fn key_of(chunk: usize, offset: usize) -> u32 {
    u32::try_from(chunk * CHUNK_LEN + offset)
        .ok()
        .filter(|key| *key != NO_SLOT)
        .expect("fewer than 2^32 entries")
}

impl<T> std::ops::Index<u32> for Slab<T> {
    type Output = T;

    /// # Panics
    /// Panics if `key` has no value, which is a bug in the caller.
    #[inline]
    fn index(&self, key: u32) -> &T {
        self.get(key).unwrap_or_else(|| vacant(key))
    }
}

impl<T> std::ops::IndexMut<u32> for Slab<T> {
    #[inline]
    fn index_mut(&mut self, key: u32) -> &mut T {
        self.get_mut(key).unwrap_or_else(|| vacant(key))
    }
}

#[cold]
#[inline(never)]
fn vacant(key: u32) -> ! {
    panic!("slab key {key} has no value")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        /// Checks that the slab matches a map after any sequence of inserts and removes.
        #[test]
        fn behaves_like_a_map(operations in proptest::collection::vec((any::<bool>(), any::<u16>()), 0..600)) {
            let mut slab = Slab::new();
            let mut model = BTreeMap::new();
            for (insert, number) in operations {
                if insert {
                    let foretold = slab.next_key();
                    let key = slab.insert(number);
                    prop_assert_eq!(key, foretold);
                    prop_assert!(model.insert(key, number).is_none(), "key {key} was in use");
                } else {
                    let key = u32::from(number) % 300;
                    prop_assert_eq!(slab.remove(key), model.remove(&key));
                }
                prop_assert_eq!(slab.len(), model.len());
            }
            prop_assert!(slab.iter().all(|(key, _)| key < slab.key_bound()));
            let found: BTreeMap<u32, u16> = slab.iter().map(|(key, value)| (key, *value)).collect();
            prop_assert_eq!(found, model);
        }
    }

    #[test]
    fn a_large_slab_is_dropped_in_parts() {
        let mut slab = Slab::new();
        (0..=2 * CHUNK_LEN * CHUNKS_PER_DROP).for_each(|value| _ = slab.insert(value));
        assert_eq!([(); 3].map(|()| slab.drop_some()), [false, false, true]);
        assert!(slab.is_empty());
    }

    #[test]
    fn memory_is_freed_and_keys_stay_valid() {
        let mut slab = Slab::new();
        let keys: Vec<u32> = (0..100 * CHUNK_LEN)
            .map(|number| slab.insert(number))
            .collect();
        for key in &keys[CHUNK_LEN..] {
            slab.remove(*key);
        }
        assert_eq!(slab.capacity(), 2 * CHUNK_LEN);
        assert_eq!(slab.key_bound(), 128);
        let again: Vec<u32> = (0..50 * CHUNK_LEN)
            .map(|number| slab.insert(number))
            .collect();
        assert!(
            again
                .iter()
                .zip(0..)
                .all(|(key, number)| slab[*key] == number)
        );
        for key in keys[..CHUNK_LEN].iter().chain(&again) {
            assert!(slab.remove(*key).is_some());
        }
        assert_eq!((slab.capacity(), slab.key_bound(), slab.len()), (0, 0, 0));
        // Repeatedly inserting and removing a single value does not allocate.
        for _ in 0..3 {
            let key = slab.insert(1);
            slab.remove(key);
            assert_eq!(slab.capacity(), CHUNK_LEN);
        }
    }
}
