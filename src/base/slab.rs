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
const CHUNK: usize = 128;
/// `CHUNK_LEN` as a `u32`.
const CHUNK_KEYS: u32 = 128;
/// Number of chunks that one call of `drop_some` drops.
const CHUNKS_DROPPED: usize = 32;
/// Ends a chunk's free list. Never used as a key.
const NONE: u32 = u32::MAX;

/// Values of one type under 32-bit keys.
#[derive(Debug)]
pub struct Slab<T> {
    chunks: Vec<Chunk<T>>,
    /// The chunks with vacant slots. The next value goes into the last one.
    open: Vec<usize>,
    /// The index of the empty chunk that is kept, or `usize::MAX` if there is none.
    spare: usize,
    /// Number of chunks that have no allocation.
    freed: usize,
    len: usize,
}

#[derive(Debug)]
struct Chunk<T> {
    slots: Vec<SlabSlot<T>>,
    /// The head of the free list.
    vacant: u32,
    taken: u32,
}

#[derive(Debug)]
enum SlabSlot<T> {
    Vacant { next: u32 },
    Taken(T),
}

impl<T> Default for Slab<T> {
    fn default() -> Slab<T> {
        Slab {
            chunks: Vec::new(),
            open: Vec::new(),
            spare: usize::MAX,
            freed: 0,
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
    pub fn further_capacity(&self) -> usize {
        self.chunks.len().saturating_sub(self.freed + 1) * CHUNK
    }

    /// An exclusive upper bound on all keys.
    pub fn bound(&self) -> u32 {
        let last = self.chunks.iter().rposition(|chunk| chunk.taken > 0);
        last.map_or(0, |index| key_of(index, self.chunks[index].slots.len()))
    }

    /// The key that the next insert will return.
    pub fn next_key(&self) -> u32 {
        match self.open.last() {
            Some(index) => key_of(*index, self.chunks[*index].next()),
            None => key_of(self.chunks.len(), 0),
        }
    }

    /// Stores `value` and returns its key.
    ///
    /// # Panics
    /// Panics at 2^32 - 1 values, far above the limits on connections and subscriptions.
    pub fn insert(&mut self, value: T) -> u32 {
        self.len += 1;
        let index = match self.open.last() {
            Some(index) => *index,
            None => self.add_chunk(),
        };
        let chunk = &mut self.chunks[index];
        let place = chunk.next();
        let key = key_of(index, place);
        if chunk.vacant == NONE {
            // The first value in a chunk allocates it.
            self.freed -= usize::from(place == 0);
            chunk.slots.reserve_exact(CHUNK - place);
            chunk.slots.push(SlabSlot::Taken(value));
        } else {
            let SlabSlot::Vacant { next } = chunk.slots[place] else {
                unreachable!("the vacant list contains a taken slot");
            };
            chunk.vacant = next;
            chunk.slots[place] = SlabSlot::Taken(value);
        }
        chunk.taken += 1;
        if chunk.is_full() {
            self.open.pop();
        }
        key
    }

    /// Removes a value. Its key may be reused.
    pub fn remove(&mut self, key: u32) -> Option<T> {
        let index = key as usize / CHUNK;
        let place = key as usize % CHUNK;
        let chunk = self.chunks.get_mut(index)?;
        let slot = chunk.slots.get_mut(place)?;
        if matches!(slot, SlabSlot::Vacant { .. }) {
            return None;
        }
        let vacant = SlabSlot::Vacant { next: chunk.vacant };
        let SlabSlot::Taken(value) = std::mem::replace(slot, vacant) else {
            unreachable!("checked above");
        };
        if chunk.is_full() {
            self.open.push(index);
        }
        chunk.vacant = key % CHUNK_KEYS;
        chunk.taken -= 1;
        self.len -= 1;
        if self.chunks[index].taken == 0 {
            self.give_back(index);
        }
        Some(value)
    }

    #[inline]
    pub fn get(&self, key: u32) -> Option<&T> {
        match self
            .chunks
            .get(key as usize / CHUNK)?
            .slots
            .get(key as usize % CHUNK)?
        {
            SlabSlot::Taken(value) => Some(value),
            SlabSlot::Vacant { .. } => None,
        }
    }

    #[inline]
    pub fn get_mut(&mut self, key: u32) -> Option<&mut T> {
        match self
            .chunks
            .get_mut(key as usize / CHUNK)?
            .slots
            .get_mut(key as usize % CHUNK)?
        {
            SlabSlot::Taken(value) => Some(value),
            SlabSlot::Vacant { .. } => None,
        }
    }

    /// Drops a few thousand values of a slab that is no longer used, since dropping a million at
    /// once would stall the shard. Returns `true` when none are left.
    pub fn drop_some(&mut self) -> bool {
        let kept = self.chunks.len().saturating_sub(CHUNKS_DROPPED);
        let dropped: u32 = self.chunks.drain(kept..).map(|chunk| chunk.taken).sum();
        self.len -= dropped as usize;
        self.open = Vec::new();
        self.spare = usize::MAX;
        self.chunks.is_empty()
    }

    /// Iterates over all keys and values in ascending key order.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &T)> + '_ {
        let chunks = self.chunks.iter().enumerate();
        let slots = chunks.flat_map(|(index, chunk)| (key_of(index, 0)..).zip(&chunk.slots));
        slots.filter_map(|(key, slot)| match slot {
            SlabSlot::Taken(value) => Some((key, value)),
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
        self.freed += 1;
        self.chunks.push(Chunk {
            slots: Vec::new(),
            vacant: NONE,
            taken: 0,
        });
        self.open.push(index);
        index
    }

    /// Frees a chunk that has become empty, or keeps it if there is no other spare.
    fn give_back(&mut self, index: usize) {
        if self.len == 0 && self.chunks.len() > 1 {
            *self = Slab::default();
            return;
        }
        let spare = self.chunks.get(self.spare);
        let has_spare = spare.is_some_and(|spare| spare.taken == 0 && !spare.slots.is_empty());
        if has_spare && self.spare != index {
            let chunk = &mut self.chunks[index];
            chunk.slots = Vec::new();
            chunk.vacant = NONE;
            self.freed += 1;
        } else {
            self.spare = index;
        }
    }
}

impl<T> Chunk<T> {
    fn is_full(&self) -> bool {
        self.taken as usize == CHUNK
    }

    /// The slot for the next value.
    fn next(&self) -> usize {
        match self.vacant {
            NONE => self.slots.len(),
            vacant => vacant as usize,
        }
    }
}

fn key_of(chunk: usize, place: usize) -> u32 {
    let key = u32::try_from(chunk * CHUNK + place).ok();
    let key = key.filter(|key| *key != NONE);
    key.expect("fewer than 2^32 entries")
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
            prop_assert!(slab.iter().all(|(key, _)| key < slab.bound()));
            let found: BTreeMap<u32, u16> = slab.iter().map(|(key, value)| (key, *value)).collect();
            prop_assert_eq!(found, model);
        }
    }

    #[test]
    fn a_large_slab_is_dropped_in_parts() {
        let mut slab = Slab::new();
        (0..=2 * CHUNK * CHUNKS_DROPPED).for_each(|value| _ = slab.insert(value));
        assert_eq!([(); 3].map(|()| slab.drop_some()), [false, false, true]);
        assert!(slab.is_empty());
    }

    #[test]
    fn memory_is_freed_and_keys_stay_valid() {
        let mut slab = Slab::new();
        let keys: Vec<u32> = (0..100 * CHUNK).map(|number| slab.insert(number)).collect();
        for key in &keys[CHUNK..] {
            slab.remove(*key);
        }
        assert_eq!(slab.capacity(), 2 * CHUNK);
        assert_eq!(slab.bound(), 128);
        let again: Vec<u32> = (0..50 * CHUNK).map(|number| slab.insert(number)).collect();
        assert!(
            again
                .iter()
                .zip(0..)
                .all(|(key, number)| slab[*key] == number)
        );
        for key in keys[..CHUNK].iter().chain(&again) {
            assert!(slab.remove(*key).is_some());
        }
        assert_eq!((slab.capacity(), slab.bound(), slab.len()), (0, 0, 0));
        // Repeatedly inserting and removing a single value does not allocate.
        for _ in 0..3 {
            let key = slab.insert(1);
            slab.remove(key);
            assert_eq!(slab.capacity(), CHUNK);
        }
    }
}
