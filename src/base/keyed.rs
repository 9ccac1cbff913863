//! The hasher for all tables with untrusted keys: foldhash with secret seeds. *Hot path.*
//!
//! foldhash has a per-table seed and a shared seed. Both must be secret. With foldhash's default,
//! fixed shared seed, all strings of 17 to 31 bytes that end in certain words collide regardless of
//! the per-table seed, and lookups degrade to a linear search.
//!
//! Invariants:
//!
//! - Clients see neither hashes nor a table's iteration order, so they learn nothing about the
//!   seeds.
//! - Within one process, the same seed gives the same hashes.
//!
//! This is not a cryptographic hash. Secret names come from [`super::secrets`].

use super::rng::Rng;
use foldhash::SharedSeed;
use foldhash::fast::{FoldHasher, SeedableRandomState};
use std::cell::Cell;
use std::fmt;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::LazyLock;

/// A `BuildHasher` that holds the secret seeds of one table.
#[derive(Clone)]
pub struct KeyedHasher(SeedableRandomState);

/// The default per-table seed and the shared seed, both from the kernel's random numbers.
static PROCESS_SEEDS: LazyLock<(u64, SharedSeed)> = LazyLock::new(|| {
    let random = RandomState::new();
    (random.hash_one(0), SharedSeed::from_u64(random.hash_one(1)))
});

thread_local! {
    static IS_REPEATABLE: Cell<bool> = const { Cell::new(false) };
}

/// Makes the hashes of this thread's new tables depend only on their own seeds, so that simulator
/// runs and instruction counts are reproducible. Such tables are vulnerable to hash flooding.
pub fn make_repeatable() {
    IS_REPEATABLE.set(true);
}

impl KeyedHasher {
    /// `seed` must be secret.
    pub fn with_seed(seed: u64) -> KeyedHasher {
        let shared = if IS_REPEATABLE.get() {
            SharedSeed::global_fixed()
        } else {
            &PROCESS_SEEDS.1
        };
        // Mix the seed, so that similar seeds, such as a number and its complement, give unrelated
        // tables.
        let seed = Rng::from_seed(seed).next_u64();
        KeyedHasher(SeedableRandomState::with_seed(seed, shared))
    }

    /// Hashes one byte string. Cheaper than `hash_one`, which hashes the length twice.
    #[inline(always)]
    pub fn hash_bytes(&self, bytes: &[u8]) -> u64 {
        let mut hasher = self.build_hasher();
        hasher.write(bytes);
        hasher.finish()
    }
}

/// For tables whose order does not matter, such as those built from the configuration.
impl Default for KeyedHasher {
    fn default() -> KeyedHasher {
        if IS_REPEATABLE.get() {
            KeyedHasher::with_seed(0)
        } else {
            KeyedHasher::with_seed(PROCESS_SEEDS.0)
        }
    }
}

impl BuildHasher for KeyedHasher {
    type Hasher = FoldHasher<'static>;

    #[inline(always)]
    fn build_hasher(&self) -> FoldHasher<'static> {
        self.0.build_hasher()
    }
}

impl fmt::Debug for KeyedHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[REDACTED]")
    }
}

/// A hasher whose hashes depend only on its seed, so that they are comparable across restarts.
#[derive(Clone)]
pub struct StableHasher(u64, SharedSeed);

impl StableHasher {
    /// `seed` must be secret.
    pub fn with_seed(seed: u64) -> StableHasher {
        let mut seeds = Rng::from_seed(seed);
        StableHasher(seeds.next_u64(), SharedSeed::from_u64(seeds.next_u64()))
    }

    #[inline]
    pub fn hash_bytes(&self, bytes: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.0, &self.1);
        hasher.write(bytes);
        hasher.finish()
    }
}

impl fmt::Debug for StableHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[REDACTED]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{HashMap, HashSet};

    /// The constant that foldhash's fixed seeds mix into the second factor.
    const FOLDHASH_FIXED: u64 = 0xc0ac_29b7_c97c_50dd;

    /// Strings of 17 to 31 bytes that end in `word` twice. A hash that mixes `word` into them
    /// multiplies by zero.
    fn family(word: u64) -> Vec<Vec<u8>> {
        let mut strings = Vec::new();
        for free in 1..=15usize {
            for number in 0..200u64 {
                let mut bytes: Vec<u8> = (0..free)
                    .map(|index| {
                        b'a' + u8::try_from(number >> (4 * (index % 3)) & 15).expect("small")
                    })
                    .collect();
                bytes.extend_from_slice(&word.to_le_bytes());
                bytes.extend_from_slice(&word.to_le_bytes());
                strings.push(bytes);
            }
        }
        strings.sort_unstable();
        strings.dedup();
        strings
    }

    fn hashes(keyed: &KeyedHasher, strings: &[Vec<u8>]) -> HashSet<u64> {
        strings
            .iter()
            .map(|bytes| keyed.hash_one(&bytes[..]))
            .collect()
    }

    /// Returns the size of the fullest of 1,024 buckets, indexed by the lowest and by the highest
    /// bits.
    fn fullest(keyed: &KeyedHasher, strings: &[Vec<u8>]) -> usize {
        let mut buckets: HashMap<(bool, u64), usize> = HashMap::new();
        for bytes in strings {
            let hash = keyed.hash_one(&bytes[..]);
            *buckets.entry((false, hash % 1024)).or_default() += 1;
            *buckets.entry((true, hash >> 54)).or_default() += 1;
        }
        buckets.into_values().max().unwrap_or(0)
    }

    /// Shows that the strings used in the test below are a real attack.
    #[test]
    fn the_known_family_collides_under_the_fixed_seed() {
        make_repeatable();
        let known = family(FOLDHASH_FIXED);
        assert!(known.len() > 1000);
        assert!(hashes(&KeyedHasher::with_seed(1), &known).len() < 20);
    }

    #[test]
    fn the_default_key_is_random_and_shared_by_a_process() {
        let keyed = KeyedHasher::default();
        assert_eq!(keyed.hash_one(5), KeyedHasher::default().hash_one(5));
        assert_ne!(keyed.hash_one(5), KeyedHasher::with_seed(0).hash_one(5));
    }

    proptest! {
        #[test]
        fn no_seed_lets_the_known_family_collide(seed in any::<u64>()) {
            let strings = family(FOLDHASH_FIXED);
            let keyed = KeyedHasher::with_seed(seed);
            prop_assert_eq!(hashes(&keyed, &strings).len(), strings.len());
            prop_assert!(fullest(&keyed, &strings) < strings.len() / 4, "the table is not a list");
        }

        #[test]
        fn ordinary_subjects_spread(seed in any::<u64>(), width in 1usize..30) {
            let strings: Vec<Vec<u8>> = (0..4096)
                .map(|number| format!("orders.eu.{number:0width$}").into_bytes())
                .collect();
            let keyed = KeyedHasher::with_seed(seed);
            prop_assert_eq!(hashes(&keyed, &strings).len(), strings.len());
            prop_assert!(fullest(&keyed, &strings) < strings.len() / 4, "the table is not a list");
        }
    }
}
