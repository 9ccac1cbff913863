//! A bounded map of per-request state. Each entry awaits an event, such as a response, that may
//! never come. *Off the hot path.*
//!
//! Invariant: there are two generations, each of at most [`GENERATION_BYTES_MAX`] plus one entry.
//! When the young one is full, the old one is dropped, so abandoned entries need no timer.

use std::collections::BTreeMap;
use trunkline_base::ids::AccountId;

const GENERATION_BYTES_MAX: usize = 2 << 20;
/// The overhead charged per entry, on top of its subject and its value's heap memory.
const ENTRY_BYTES: usize = 128;

/// Values keyed by account and by a response subject or other name.
#[derive(Debug)]
pub(super) struct Recent<T> {
    young: Generation<T>,
    old: Generation<T>,
    young_bytes: usize,
}

type Generation<T> = BTreeMap<(AccountId, Box<[u8]>), Charged<T>>;

/// A value, and the size that counts against its generation.
#[derive(Debug)]
struct Charged<T> {
    value: T,
    bytes: usize,
}

impl<T> Recent<T> {
    pub(super) fn new() -> Recent<T> {
        Recent {
            young: BTreeMap::new(),
            old: BTreeMap::new(),
            young_bytes: 0,
        }
    }

    /// Inserts a value that owns `bytes` of heap memory.
    pub(super) fn insert(&mut self, account: AccountId, subject: &[u8], value: T, bytes: usize) {
        // Remove any previous value from both generations.
        self.take(account, subject);

        if self.young_bytes >= GENERATION_BYTES_MAX {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }

        let bytes = ENTRY_BYTES + subject.len() + bytes;
        self.young_bytes += bytes;
        self.young
            .insert((account, subject.into()), Charged { value, bytes });
    }

    pub(super) fn get(&self, account: AccountId, subject: &[u8]) -> Option<&T> {
        let key = (account, subject.into());
        Some(&self.young.get(&key).or_else(|| self.old.get(&key))?.value)
    }

    pub(super) fn take(&mut self, account: AccountId, subject: &[u8]) -> Option<T> {
        let key = (account, subject.into());
        if let Some(entry) = self.young.remove(&key) {
            self.young_bytes -= entry.bytes;
            return Some(entry.value);
        }
        Some(self.old.remove(&key)?.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_entries_are_dropped() {
        let mut recent = Recent::new();
        let account = AccountId::GLOBAL;
        for number in 0..5 {
            recent.insert(account, &[number], number, GENERATION_BYTES_MAX / 2);
        }
        let kept = (0..5).filter_map(|number| recent.take(account, &[number]));
        assert_eq!(kept.collect::<Vec<u8>>(), [2, 3, 4]);
        assert_eq!(recent.young_bytes, 0);
    }
}
