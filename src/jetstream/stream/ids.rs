//! The ids of the messages in the window for duplicates. *Hot path.*
//!
//! Ids can be long, so 16 bytes stand for each: two hashes with different secret keys. A client
//! cannot make two ids collide, and by chance it does not happen.

use crate::json::Nanos;
use crate::store::Sequence;
use std::collections::VecDeque;
use trunkline_configuration::base::key_table::KeyTable;
use trunkline_configuration::base::keyed::Keyed;
use trunkline_configuration::base::slab::Slab;

#[derive(Debug)]
pub(super) struct MessageIds {
    keys: [Keyed; 2],
    known: Slab<Known>,
    /// The latest entry of each id. Unlike a `HashMap`, it does not stop the shard to grow.
    latest: KeyTable,
    /// By time.
    order: VecDeque<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    short: [u64; 2],
    sequence: Sequence,
    time: u64,
}

impl MessageIds {
    pub(super) fn new(seed: u64) -> MessageIds {
        let keys = [
            Keyed::with_seed(seed),
            Keyed::with_seed(!seed.rotate_left(17)),
        ];
        MessageIds {
            known: Slab::new(),
            latest: KeyTable::new(),
            keys,
            order: VecDeque::new(),
        }
    }

    /// The message with this id, if it is not older than the window.
    pub(super) fn find(&self, id: &[u8], window: Nanos, now: u64) -> Option<Sequence> {
        let known = &self.known[self.key_of(self.short(id))?];
        (!is_old(known.time, window, now)).then_some(known.sequence)
    }

    pub(super) fn insert(&mut self, id: &[u8], sequence: Sequence, time: u64) {
        let short = self.short(id);
        if let Some(earlier) = self.key_of(short) {
            self.latest.remove(short[0], earlier);
        }
        let key = self.known.insert(Known {
            short,
            sequence,
            time,
        });
        self.latest.insert(short[0], key);
        self.order.push_back(key);
    }

    /// Forgets ids that are older than the window, [`FORGOTTEN_AT_ONCE`] at most.
    pub(super) fn forget_old(&mut self, window: Nanos, now: u64) {
        for _ in 0..FORGOTTEN_AT_ONCE {
            let is_over = |key: &u32| is_old(self.known[*key].time, window, now);
            let Some(key) = self.order.front().copied().filter(is_over) else {
                return;
            };
            self.order.pop_front();
            self.latest.remove(self.known[key].short[0], key);
            self.known.remove(key);
            if self.order.len() < self.order.capacity() / 8 {
                self.order.shrink_to(2 * self.order.len());
            }
        }
    }

    /// About its memory.
    pub(super) fn bytes(&self) -> usize {
        self.order.len() * ID_BYTES
    }

    /// When the oldest id can be forgotten.
    pub(super) fn next_time(&self, window: Nanos) -> Option<u64> {
        let oldest = self.known[*self.order.front()?].time;
        Some(oldest.saturating_add(length(window)))
    }

    fn key_of(&self, short: [u64; 2]) -> Option<u32> {
        self.latest
            .find(short[0], |key| self.known[key].short == short)
    }

    fn short(&self, id: &[u8]) -> [u64; 2] {
        self.keys.each_ref().map(|key| key.hash_bytes(id))
    }
}

const FORGOTTEN_AT_ONCE: usize = 1024;

/// An id with its places in the table and in the order.
const ID_BYTES: usize = 64;

fn is_old(time: u64, window: Nanos, now: u64) -> bool {
    now.saturating_sub(time) >= length(window)
}

fn length(window: Nanos) -> u64 {
    u64::try_from(window.0).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_known_as_long_as_the_window() {
        let window = Nanos(10);
        let mut ids = MessageIds::new(1);
        ids.insert(b"a", 1, 100);
        ids.insert(b"b", 2, 105);
        assert_eq!(ids.find(b"a", window, 109), Some(1));
        assert_eq!(ids.find(b"a", window, 110), None);
        assert_eq!(ids.next_time(window), Some(110));
        ids.insert(b"a", 3, 110);
        ids.forget_old(window, 114);
        assert_eq!(ids.find(b"a", window, 114), Some(3));
        assert_eq!(ids.find(b"b", window, 114), Some(2));
        ids.forget_old(window, 1000);
        assert_eq!((ids.known.len(), ids.next_time(window)), (0, None));
    }
}
