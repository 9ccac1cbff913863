//! Announcements for all other shards that have not been pushed. For each pattern and queue group
//! there is one: the latest.
//!
//! An announcement tells a state, not a change, so a later one replaces an earlier one. A client
//! may subscribe and unsubscribe as fast as it can: what the other shards pay for it depends on the
//! number of pushes and patterns, not on the number of operations.

use super::Parcel;
use crate::interest::InterestUpdate;
use hashbrown::HashTable;
use std::hash::BuildHasher;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_base::keyed::Keyed;

/// A table with room for more than twice as many entries is given back after a push.
const KEPT: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Announcements {
    parcel: Parcel,
    /// Where in the parcel each pattern and group is. The hash has a secret key, because clients
    /// choose the patterns.
    places: HashTable<usize>,
    secret: Keyed,
}

/// The announcements of one push. All lanes share them.
#[derive(Debug)]
pub(super) struct Announced {
    packed: Vec<u8>,
    stamp: Now,
}

impl Announced {
    pub(super) fn len(&self) -> usize {
        self.packed.len()
    }

    /// A parcel for one reader. The last reader needs no copy.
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
        if let Some(place) = places.find(hash, |place| parcel.wants_at(*place) == key) {
            return parcel.replace_weight(*place, wants.weight);
        }
        let place = parcel.put_wants(wants);
        places.insert_unique(hash, place, |place| {
            secret.hash_one(parcel.wants_at(*place))
        });
    }

    /// Adds one that replaces no other, and is never replaced.
    pub(super) fn append(&mut self, wants: &InterestUpdate<'_>) {
        self.parcel.put_wants(wants);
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
