//! Pending announcements (changes to this shard's subscriptions) for all other shards, coalesced to
//! the latest one per pattern and queue group.
//!
//! An announcement carries a state, not a delta, so a later one replaces an earlier one. However
//! fast a client subscribes and unsubscribes, the cost to other shards depends only on the number
//! of patterns and of pushes. A push sends the pending announcements as one parcel (a packed batch)
//! on every lane (the queue to another shard).

use super::Parcel;
use crate::interest::InterestUpdate;
use hashbrown::HashTable;
use std::hash::BuildHasher;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::keyed::KeyedHasher;

/// After a push, the index is freed if its capacity exceeds twice this many entries.
const RETAINED_CAPACITY: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Announcements {
    parcel: Parcel,
    /// For each pattern and group, the offset of its announcement in the parcel. The hash is keyed,
    /// because clients choose the patterns.
    offsets: HashTable<usize>,
    hasher: KeyedHasher,
}

/// The announcements of one push, shared by all lanes.
#[derive(Debug)]
pub(super) struct SharedAnnouncements {
    packed: Vec<u8>,
    stamp: MonoTime,
}

impl SharedAnnouncements {
    pub(super) fn len(&self) -> usize {
        self.packed.len()
    }

    /// Converts to a parcel for one reader. The last reader avoids the copy.
    pub(super) fn into_parcel(self: Arc<Self>) -> Parcel {
        let stamp = self.stamp;
        let packed = Arc::try_unwrap(self)
            .map_or_else(|shared| shared.packed.clone(), |shared| shared.packed);
        Parcel::sealed(packed, stamp)
    }
}

impl Announcements {
    pub(super) fn put(&mut self, update: &InterestUpdate<'_>) {
        let Announcements {
            parcel,
            offsets,
            hasher,
        } = self;

        let key = (update.layer.number(), update.pattern, update.queue);
        let hash = hasher.hash_one(key);
        if let Some(offset) = offsets.find(hash, |offset| parcel.interest_key_at(*offset) == key) {
            return parcel.replace_weight(*offset, update.weight);
        }

        let offset = parcel.put_interest_update(update);
        offsets.insert_unique(hash, offset, |offset| {
            hasher.hash_one(parcel.interest_key_at(*offset))
        });
    }

    /// Appends an announcement that is never coalesced with another.
    pub(super) fn append(&mut self, update: &InterestUpdate<'_>) {
        self.parcel.put_interest_update(update);
    }

    /// Takes the announcements for the next push. `None` if there are none.
    pub(super) fn take(&mut self, stamp: MonoTime) -> Option<Arc<SharedAnnouncements>> {
        if self.is_empty() {
            return None;
        }

        self.offsets.clear();
        if self.offsets.capacity() > 2 * RETAINED_CAPACITY {
            self.offsets = HashTable::new();
        }

        let packed = std::mem::take(&mut self.parcel).into_buffer();
        Some(Arc::new(SharedAnnouncements { packed, stamp }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parcel.is_empty()
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.parcel.size_bytes()
    }
}
