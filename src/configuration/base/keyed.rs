//! The hasher for all tables whose keys come from outside. *Hot path.*
//!
//! Each 16 bytes are folded into the state by one multiplication. Its two factors are the bytes
//! mixed with the state, and the bytes mixed with a key of the table. State and key are secret, so
//! a client cannot choose bytes that make a factor zero or let two strings collide.
//!
//! With public constants that attack works. foldhash with its fixed seeds gives the same hash to
//! all strings of 17 to 31 bytes that end in its constants, whatever the seed of the table, and a
//! look-up then searches a list.
//!
//! Invariants
//! - Clients see neither a hash nor the order of a table, so they learn nothing about the key.
//! - The same seed gives the same hashes, so that a run of the simulator can be repeated.
//!
//! This is not a cryptographic hash. Secret names come from [`super::secrets`].

use super::rng::Rng;
use std::fmt;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::LazyLock;

/// The hash key of a table.
#[derive(Clone)]
pub struct Keyed {
    start: u64,
    mix: u64,
}

/// Hashes one entry.
#[derive(Clone, Debug)]
pub struct KeyedHasher {
    state: u64,
    mix: u64,
}

/// The seed of tables that get none of their own: one for each process.
static OF_THE_PROCESS: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

impl Keyed {
    /// `seed` is a secret.
    pub fn with_seed(seed: u64) -> Keyed {
        let mut words = Rng::from_seed(seed);
        Keyed {
            start: words.next_u64(),
            mix: words.next_u64(),
        }
    }

    /// The hash of one byte string. It is cheaper than `hash_one`, which takes in the length twice.
    #[inline(always)]
    pub fn hash_bytes(&self, bytes: &[u8]) -> u64 {
        let mut hasher = self.build_hasher();
        hasher.write(bytes);
        hasher.finish()
    }
}

/// For tables whose order does not matter, such as those made from the configuration.
impl Default for Keyed {
    fn default() -> Keyed {
        Keyed::with_seed(*OF_THE_PROCESS)
    }
}

impl BuildHasher for Keyed {
    type Hasher = KeyedHasher;

    #[inline(always)]
    fn build_hasher(&self) -> KeyedHasher {
        KeyedHasher {
            state: self.start,
            mix: self.mix,
        }
    }
}

impl KeyedHasher {
    #[inline(always)]
    fn fold_in(&mut self, low: u64, high: u64) {
        self.state = folded(low ^ self.state, high ^ self.mix);
    }

    #[inline(never)]
    fn write_long(&mut self, bytes: &[u8]) {
        let (blocks, _) = bytes.as_chunks::<16>();
        // The last 16 bytes are a block of their own. It overlaps the block before it, unless the
        // length is a multiple of 16.
        let before = bytes.len().saturating_sub(1) / 16;
        for block in blocks.iter().take(before).chain(bytes.last_chunk()) {
            let (low, high) = halves(block);
            self.fold_in(low, high);
        }
    }
}

impl Hasher for KeyedHasher {
    #[inline(always)]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the lowest six bits of a length fit"
    )]
    fn write(&mut self, bytes: &[u8]) {
        // Strings of different lengths may have the same first and last bytes.
        self.state = self.state.rotate_right((bytes.len() % 64) as u32);
        if bytes.len() > 16 {
            return self.write_long(bytes);
        }
        let (low, high) =
            if let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) {
                (u64::from_le_bytes(*first), u64::from_le_bytes(*last))
            } else if let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) {
                let wide = |four: &[u8; 4]| u64::from(u32::from_le_bytes(*four));
                (wide(first), wide(last))
            } else if let [first, .., last] | [first @ last] = bytes {
                let middle = bytes[bytes.len() / 2];
                (
                    u64::from(*first),
                    u64::from(u16::from_le_bytes([middle, *last])),
                )
            } else {
                (0, 0)
            };
        self.fold_in(low, high);
    }

    #[inline(always)]
    fn write_u8(&mut self, number: u8) {
        self.write_u64(u64::from(number));
    }

    #[inline(always)]
    fn write_u16(&mut self, number: u16) {
        self.write_u64(u64::from(number));
    }

    #[inline(always)]
    fn write_u32(&mut self, number: u32) {
        self.write_u64(u64::from(number));
    }

    #[inline(always)]
    fn write_u64(&mut self, number: u64) {
        self.fold_in(number, 0);
    }

    #[inline(always)]
    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }

    #[inline(always)]
    fn finish(&self) -> u64 {
        self.state
    }
}

/// The XOR of both halves of the product: each of its bits depends on all bits of the factors.
#[inline(always)]
fn folded(one: u64, other: u64) -> u64 {
    let (low, high) = parted(u128::from(one) * u128::from(other));
    low ^ high
}

#[inline(always)]
fn halves(block: &[u8; 16]) -> (u64, u64) {
    parted(u128::from_le_bytes(*block))
}

#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the lower half is what is wanted"
)]
fn parted(whole: u128) -> (u64, u64) {
    (whole as u64, (whole >> 64) as u64)
}

impl fmt::Debug for Keyed {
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

    fn hashes(keyed: &Keyed, strings: &[Vec<u8>]) -> HashSet<u64> {
        strings
            .iter()
            .map(|bytes| keyed.hash_one(&bytes[..]))
            .collect()
    }

    /// The fullest of 1,024 buckets, by the lowest and by the highest bits.
    fn fullest(keyed: &Keyed, strings: &[Vec<u8>]) -> usize {
        let mut buckets: HashMap<(bool, u64), usize> = HashMap::new();
        for bytes in strings {
            let hash = keyed.hash_one(&bytes[..]);
            *buckets.entry((false, hash % 1024)).or_default() += 1;
            *buckets.entry((true, hash >> 54)).or_default() += 1;
        }
        buckets.into_values().max().unwrap_or(0)
    }

    #[test]
    fn strings_collide_only_under_the_key_they_are_made_for() {
        let keyed = Keyed::with_seed(1);
        let known = family(keyed.mix);
        assert!(known.len() > 1000);
        // With the known key the attack works, so these strings are a valid test.
        assert_eq!(hashes(&keyed, &known).len(), 1);
        for seed in 2..200 {
            assert_eq!(hashes(&Keyed::with_seed(seed), &known).len(), known.len());
        }
    }

    #[test]
    fn the_default_key_is_random_and_shared_by_a_process() {
        let keyed = Keyed::default();
        assert_eq!(keyed.hash_one(5), Keyed::default().hash_one(5));
        assert_ne!(keyed.hash_one(5), Keyed::with_seed(0).hash_one(5));
    }

    #[test]
    fn the_length_changes_the_hash() {
        let keyed = Keyed::with_seed(3);
        let mut seen = HashSet::new();
        for len in 0..200 {
            let mut hash = keyed.build_hasher();
            hash.write(&vec![b'a'; len]);
            assert!(seen.insert(hash.finish()), "{len}");
        }
    }

    #[test]
    fn every_byte_counts() {
        let keyed = Keyed::with_seed(4);
        for len in 1..100 {
            let mut bytes = vec![b'x'; len];
            let plain = keyed.hash_one(&bytes[..]);
            for index in 0..len {
                bytes[index] = b'y';
                assert_ne!(keyed.hash_one(&bytes[..]), plain, "{index} of {len}");
                bytes[index] = b'x';
            }
        }
    }

    proptest! {
        #[test]
        fn no_seed_lets_the_known_family_collide(seed in any::<u64>()) {
            let strings = family(FOLDHASH_FIXED);
            let keyed = Keyed::with_seed(seed);
            prop_assert_eq!(hashes(&keyed, &strings).len(), strings.len());
            prop_assert!(fullest(&keyed, &strings) < strings.len() / 4, "the table is not a list");
        }

        #[test]
        fn ordinary_subjects_spread(seed in any::<u64>(), width in 1usize..30) {
            let strings: Vec<Vec<u8>> = (0..4096)
                .map(|number| format!("orders.eu.{number:0width$}").into_bytes())
                .collect();
            let keyed = Keyed::with_seed(seed);
            prop_assert_eq!(hashes(&keyed, &strings).len(), strings.len());
            prop_assert!(fullest(&keyed, &strings) < strings.len() / 4, "the table is not a list");
        }
    }

    /// One multiplication per 16 bytes mixes slightly worse under one key in a thousand. Buckets of
    /// 4 entries then have up to 40.
    #[test]
    fn ordinary_subjects_spread_evenly_under_nearly_all_keys() {
        let mut uneven = 0;
        for seed in 0..200 {
            let width = 1 + usize::try_from(seed % 29).expect("small");
            let strings: Vec<Vec<u8>> = (0..4096)
                .map(|number| format!("orders.eu.{number:0width$}").into_bytes())
                .collect();
            let keyed = Keyed::with_seed(seed);
            uneven += usize::from(fullest(&keyed, &strings) >= 30);
        }
        assert!(uneven <= 4, "{uneven} of 200");
    }
}
