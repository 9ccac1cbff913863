//! Payload lengths: the limits of a [`Size`], and a sequence of random lengths.

use super::Size;
use crate::rng::Rng;

impl Size {
    /// The shortest possible payload.
    pub fn min_bytes(&self) -> u32 {
        match self {
            Size::Fixed(bytes) => *bytes,
            Size::Between(first, _) => *first,
            Size::Mix(shares) => shares.iter().map(|share| share.bytes).min().unwrap_or(0),
        }
    }

    /// The longest possible payload.
    pub fn max_bytes(&self) -> u32 {
        match self {
            Size::Fixed(bytes) => *bytes,
            Size::Between(_, last) => *last,
            Size::Mix(shares) => shares.iter().map(|share| share.bytes).max().unwrap_or(0),
        }
    }

    /// Returns the length, if it is the same for all payloads.
    pub fn fixed(&self) -> Option<u32> {
        (self.min_bytes() == self.max_bytes()).then(|| self.min_bytes())
    }
}

/// A sequence of payload lengths.
#[derive(Debug, Clone)]
pub struct SizeGenerator {
    lengths: Lengths,
    rng: Rng,
}

#[derive(Debug, Clone)]
enum Lengths {
    Fixed(u32),
    Between {
        first: u32,
        count: u32,
    },
    /// Pairs of a cumulative weight and a length. The weights are normalized, so the last one is 1.
    Mix(Vec<(f64, u32)>),
}

impl SizeGenerator {
    /// Creates a generator. `size` must have passed `Scenario::check`.
    pub fn new(size: &Size, seed: u64) -> SizeGenerator {
        let lengths = match size {
            _ if size.fixed().is_some() => Lengths::Fixed(size.min_bytes()),
            Size::Fixed(bytes) => Lengths::Fixed(*bytes),
            Size::Between(first, last) => Lengths::Between {
                first: *first,
                count: last - first + 1,
            },
            Size::Mix(shares) => {
                let total_weight: f64 = shares.iter().map(|share| share.weight).sum();
                let mut sum = 0.0;
                let cumulative = shares.iter().map(|share| {
                    sum += share.weight / total_weight;
                    (sum, share.bytes)
                });
                Lengths::Mix(cumulative.collect())
            }
        };
        SizeGenerator {
            lengths,
            rng: Rng::new(seed),
        }
    }

    #[inline(always)]
    pub fn next_length(&mut self) -> u32 {
        match &self.lengths {
            Lengths::Fixed(bytes) => *bytes,
            Lengths::Between { first, count } => first + self.rng.below(*count),
            Lengths::Mix(cumulative) => {
                let random = self.rng.next_f64();
                let index = cumulative.partition_point(|(sum, _)| *sum <= random);
                // Because of rounding, the last sum may be a little less than 1.
                cumulative[index.min(cumulative.len() - 1)].1
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Share;
    use super::*;

    fn counts(size: &Size, samples: u32) -> std::collections::BTreeMap<u32, u32> {
        let mut sizes = SizeGenerator::new(size, 7);
        let mut counts = std::collections::BTreeMap::new();
        for _ in 0..samples {
            *counts.entry(sizes.next_length()).or_default() += 1;
        }
        counts
    }

    #[test]
    fn a_range_holds_both_ends() {
        let found = counts(&Size::Between(16, 19), 1000);
        assert_eq!(found.keys().copied().collect::<Vec<_>>(), [16, 17, 18, 19]);
        assert!(found.values().all(|&count| count > 200));
    }

    #[test]
    fn a_mix_keeps_its_weights() {
        let share = |bytes, weight| Share { bytes, weight };
        let size = Size::Mix(vec![share(100, 3.0), share(20, 1.0), share(5, 0.0)]);
        let found = counts(&size, 10_000);
        assert!((7300..7700).contains(&found[&100]), "{found:?}");
        assert_eq!(found[&100] + found[&20], 10_000, "no weight, no message");
        assert_eq!(
            (size.min_bytes(), size.max_bytes(), size.fixed()),
            (5, 100, None)
        );
    }
}
