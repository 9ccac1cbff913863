//! Maps topics and packet identifiers to an account's session stores (docs/decisions/0042). *Hot
//! path.*
//!
//! Invariants
//! - The hash function never changes, because stored data and other servers depend on it.
//! - When the number of stores increases, a topic either stays or moves to one of the new stores.

use super::records::Layout;
use super::stream_schema::STREAM;
use std::ops::RangeInclusive;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_configuration::config::mqtt::{EXTRA_STREAM_PREFIX, SESSION_STORES_MAX};
use trunkline_protocols::protocol::mqtt::sparkplug;
use trunkline_protocols::protocol::mqtt::window::STORED_ID_MAX;

/// A set of session stores, with one bit per index.
pub type StoreSet = u32;

/// The distance between the packet identifier ranges of adjacent stores.
const ID_STRIDE: u16 = STORED_ID_MAX / SESSION_STORES_MAX as u16 + 1;

impl Layout {
    /// The layout of an account that was never spread over several stores.
    pub const ONE: Layout = Layout {
        family: 0,
        count: 1,
    };

    #[inline]
    pub fn is_spread(self) -> bool {
        self.count > 1
    }

    pub fn is_valid(self) -> bool {
        self == Layout::ONE || (2..=SESSION_STORES_MAX).contains(&self.count)
    }

    #[inline]
    pub fn all_stores(self) -> StoreSet {
        stores_below(self.count)
    }

    /// The store that owns a topic.
    #[inline]
    pub fn store_of(self, subject: &[u8]) -> u8 {
        if self.is_spread() {
            jump_hash(self.count, subject)
        } else {
            0
        }
    }

    /// The store that sent the message with this packet identifier.
    #[inline]
    pub fn store_of_id(self, id: u16) -> u8 {
        let index = u8::try_from(id / ID_STRIDE).ok();
        index.filter(|index| *index < self.count).unwrap_or(0)
    }
}

/// The set of stores whose indexes are less than `index`.
#[inline]
pub fn stores_below(index: u8) -> StoreSet {
    StoreSet::MAX
        .checked_shl(index.into())
        .map_or(StoreSet::MAX, |rest| !rest)
}

/// Iterates over the indexes in `stores`, in ascending order.
#[inline]
pub fn store_indexes(mut stores: StoreSet) -> impl Iterator<Item = u8> {
    std::iter::from_fn(move || {
        if stores == 0 {
            return None;
        }
        let index = u8::try_from(stores.trailing_zeros()).ok()?;
        // Clear the lowest set bit.
        stores &= stores - 1;
        Some(index)
    })
}

/// The jump consistent hash of Lamping and Veach. A Sparkplug certificate maps to the same store as
/// its birth message.
pub(crate) fn jump_hash(count: u8, subject: &[u8]) -> u8 {
    let subject = subject
        .strip_prefix(sparkplug::CERTIFICATES)
        .unwrap_or(subject);
    let hash = fnv_1a_64(subject);
    let mut state = hash ^ hash >> 32;

    let mut index = 0;
    loop {
        state = state.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
        state ^= state >> 29;
        let next = ((u64::from(index) + 1) << 31) / ((state >> 33) + 1);
        match u8::try_from(next) {
            Ok(next) if next < count => index = next,
            _ => return index,
        }
    }
}

/// A store's range of packet identifiers. `index` is `None` if it is the only store.
#[inline]
pub(crate) fn packet_id_range(index: Option<u8>) -> RangeInclusive<u16> {
    match index.map(|index| u16::from(index) * ID_STRIDE) {
        Some(start) => start + 1..=start + (ID_STRIDE - 1),
        None => 1..=STORED_ID_MAX,
    }
}

pub fn stream_name(index: u8) -> String {
    match index {
        0 => STREAM.to_owned(),
        _ => format!("{EXTRA_STREAM_PREFIX}{index}"),
    }
}

/// The index of the session store that runs on the stream of this name.
pub fn store_index(stream: &str) -> Option<u8> {
    let extra = trunkline_configuration::config::mqtt::extra_store_index(stream);
    extra.or_else(|| (stream == STREAM).then_some(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_spread_evenly_and_move_only_to_new_stores() {
        let mut counts = [0; 8];
        for subject in (0..8000).map(|number| format!("dev.{number}")) {
            let [few, many] = [3, 8].map(|count| jump_hash(count, subject.as_bytes()));
            assert!(few < 3 && (many == few || many >= 3), "{subject}");
            counts[usize::from(many)] += 1;
        }
        assert!(
            counts.iter().all(|it| (850..1150).contains(it)),
            "{counts:?}"
        );
    }

    #[test]
    fn the_hash_stays_as_it_is() {
        let stores = ["a", "b", "t.0", "dev.7.cmd"].map(|it| jump_hash(32, it.as_bytes()));
        assert_eq!(stores, [19, 13, 19, 2]);
    }

    #[test]
    fn each_identifier_leads_back_to_its_store() {
        let layout = Layout {
            family: 1,
            count: SESSION_STORES_MAX,
        };
        for index in store_indexes(layout.all_stores()) {
            let is_own = |id| id <= STORED_ID_MAX && layout.store_of_id(id) == index;
            assert!(packet_id_range(Some(index)).all(is_own));
        }
    }
}
