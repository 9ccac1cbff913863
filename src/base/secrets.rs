//! Names and numbers that clients must not be able to guess: reply subjects and hash table seeds.
//! The same kind of generator also makes random names that clients do see. *Control path.*
//!
//! A generator hashes its key and a counter with SHA-256, so its outputs reveal nothing about each
//! other. [`super::rng::Rng`] is faster, but any one of its outputs determines the rest.
//!
//! Invariants:
//!
//! - Visible names and secrets come from separate generators with different keys.
//! - The same key gives the same names, so simulator runs are reproducible.

use sha2::{Digest, Sha256};
use std::fmt;

/// A generator of secrets.
pub struct Secrets {
    key: [u8; 32],
    counter: u64,
    /// The unused output of the last hash.
    buffered: Vec<u64>,
}

impl Secrets {
    /// `key` must come from the system's secure random source.
    pub fn from_key(key: [u8; 32]) -> Secrets {
        Secrets {
            key,
            counter: 0,
            buffered: Vec::with_capacity(4),
        }
    }

    /// Creates a generator that is only as secret as its seed, for reproducible runs.
    pub fn from_seed(seed: u64) -> Secrets {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&seed.to_le_bytes());
        Secrets::from_key(key)
    }

    /// Derives a new generator whose outputs reveal nothing about this one's.
    pub fn child(&mut self) -> Secrets {
        let mut key = [0; 32];
        for word in key.as_chunks_mut::<8>().0 {
            *word = self.next_u64().to_le_bytes();
        }
        Secrets::from_key(key)
    }

    pub fn next_u64(&mut self) -> u64 {
        loop {
            if let Some(word) = self.buffered.pop() {
                return word;
            }
            let mut hash = Sha256::new();
            hash.update(self.key);
            hash.update(self.counter.to_le_bytes());
            self.counter += 1;
            let digest: [u8; 32] = hash.finalize().into();
            let words = digest.as_chunks::<8>().0;
            self.buffered
                .extend(words.iter().copied().map(u64::from_le_bytes));
        }
    }

    /// Generates a name of 22 letters and digits.
    pub fn next_name(&mut self) -> String {
        let mut name = String::with_capacity(2 * DIGITS_PER_WORD);
        for _ in 0..2 {
            let mut number = self.next_u64();
            for _ in 0..DIGITS_PER_WORD {
                name.push(char::from(DIGITS[(number % 62) as usize]));
                number /= 62;
            }
        }
        name
    }
}

/// Number of base-62 digits in a 64-bit number.
const DIGITS_PER_WORD: usize = 11;
const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[REDACTED]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;
    use std::collections::HashSet;

    /// The increment between consecutive SplitMix64 states.
    const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

    /// Recovers the SplitMix64 state that produced `number`.
    fn state_behind(number: u64) -> u64 {
        let unshifted = |mut value: u64, by: u32| {
            let shifted = value;
            for _ in 0..64 / by {
                value = shifted ^ (value >> by);
            }
            value
        };
        let inverse = |factor: u64| {
            let mut result = 1u64;
            for _ in 0..6 {
                result = result.wrapping_mul(2u64.wrapping_sub(factor.wrapping_mul(result)));
            }
            result
        };
        let mixed = unshifted(number, 31).wrapping_mul(inverse(0x94d0_49bb_1331_11eb));
        let mixed = unshifted(mixed, 27).wrapping_mul(inverse(0xbf58_476d_1ce4_e5b9));
        unshifted(mixed, 30)
    }

    fn is_predicted(first: u64, second: u64) -> bool {
        state_behind(second).wrapping_sub(state_behind(first)) == GAMMA
    }

    /// Recovers the two numbers from which a name was generated.
    fn numbers_of(name: &str) -> [u64; 2] {
        let number = |half: &[u8]| {
            half.iter().rev().fold(0u64, |number, digit| {
                let value = DIGITS.iter().position(|other| other == digit);
                number
                    .wrapping_mul(62)
                    .wrapping_add(value.expect("a digit") as u64)
            })
        };
        let (first, second) = name.as_bytes().split_at(DIGITS_PER_WORD);
        [number(first), number(second)]
    }

    #[test]
    fn names_do_not_reveal_the_next_name() {
        // The attack works on a generator that reveals its state.
        let mut weak = Rng::from_seed(5);
        assert!(is_predicted(weak.next_u64(), weak.next_u64()));
        for seed in 0..100 {
            let mut secrets = Secrets::from_seed(seed);
            let numbers: Vec<u64> = (0..20)
                .flat_map(|_| numbers_of(&secrets.next_name()))
                .collect();
            for (index, first) in numbers.iter().enumerate() {
                for second in &numbers[index + 1..] {
                    let apart = state_behind(*second).wrapping_sub(state_behind(*first));
                    // No small number of steps leads from one state to another, in either
                    // direction.
                    let steps = apart.wrapping_mul(inverse_of_gamma());
                    let steps = steps.min(steps.wrapping_neg());
                    assert!(steps > 1 << 32, "{seed}: {steps} steps");
                }
            }
        }
    }

    fn inverse_of_gamma() -> u64 {
        (0..6).fold(1u64, |result, _| {
            result.wrapping_mul(2u64.wrapping_sub(GAMMA.wrapping_mul(result)))
        })
    }

    #[test]
    fn generators_share_nothing() {
        let mut seen = HashSet::new();
        let mut parent = Secrets::from_key([7; 32]);
        for _ in 0..20 {
            let mut child = parent.child();
            let mut grandchild = child.child();
            for generator in [&mut child, &mut grandchild] {
                assert!((0..50).all(|_| seen.insert(generator.next_u64())));
            }
        }
        assert!((0..50).all(|_| seen.insert(parent.next_u64())));
    }

    #[test]
    fn the_same_key_gives_the_same_names() {
        let names = |seed| {
            let mut secrets = Secrets::from_seed(seed);
            [
                secrets.next_name(),
                secrets.child().next_name(),
                secrets.next_name(),
            ]
        };
        assert_eq!(names(1), names(1));
        assert_ne!(names(1), names(2));
        assert!(names(1).iter().all(|name| name.len() == 22));
    }
}
