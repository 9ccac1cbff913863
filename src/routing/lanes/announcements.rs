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
use trunkline_base::clock::Now;
use trunkline_base::keyed::Keyed;

/// After a push, the index is freed if its capacity exceeds twice this many entries.
const KEPT: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Announcements {
    parcel: Parcel,
    /// For each pattern and group, the offset of its announcement in the parcel. The hash is keyed,
    /// because clients choose the patterns.
    places: HashTable<usize>,
    secret: Keyed,
}

/// The announcements of one push, shared by all lanes.
#[derive(Debug)]
pub(super) struct Announced {
    packed: Vec<u8>,
    stamp: Now,
}

impl Announced {
    pub(super) fn len(&self) -> usize {
        self.packed.len()
    }

    /// Converts to a parcel for one reader. The last reader avoids the copy.
    pub(super) fn into_parcel(self: Arc<Self>) -> Parcel {
        let stamp = self.stamp;
        let packed = Arc::try_unwrap(self).map_or_else(|it| it.packed.clone(), |it| it.packed);
        Parcel::sealed(packed, stamp)
    }
}

impl Announcements {
    pub(super) fn put(&mut self, wants: &InterestUpdate<'_>) {
        let Announcements {
            parcel,
            places,
            secret,
        } = self;
        let key = (wants.layer.number(), wants.pattern, wants.queue);
        let hash = secret.hash_one(key);
        if let Some(place) = places.find(hash, |place| parcel.interest_key_at(*place) == key) {
            return parcel.replace_weight(*place, wants.weight);
        }
        let place = parcel.put_interest_update(wants);
        places.insert_unique(hash, place, |place| {
            secret.hash_one(parcel.interest_key_at(*place))
        });
    }

    /// Appends an announcement that is never coalesced with another.
    pub(super) fn append(&mut self, wants: &InterestUpdate<'_>) {
        self.parcel.put_interest_update(wants);
    }

    /// Takes the announcements for the next push. `None` if there are none.
    pub(super) fn take(&mut self, stamp: Now) -> Option<Arc<Announced>> {
        if self.is_empty() {
            return None;
        }
        self.places.clear();
        if self.places.capacity() > 2 * KEPT {
            self.places = HashTable::new();
        }
        let packed = std::mem::take(&mut self.parcel).into_buffer();
        Some(Arc::new(Announced { packed, stamp }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parcel.is_empty()
    }

    pub(super) fn weight(&self) -> usize {
        self.parcel.weight()
    }
}
