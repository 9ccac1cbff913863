//! A small random number generator, one per shard. The seed is injected, so simulator runs are
//! reproducible.

/// SplitMix64, which is fast and good enough to pick queue members. Any one output reveals the
/// whole sequence, so use [`super::secrets::Secrets`] for secrets.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    pub fn from_seed(seed: u64) -> Rng {
        Rng(seed)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..bound`, with negligible bias.
    ///
    /// # Panics
    /// Panics if `bound` is zero.
    pub fn below(&mut self, bound: u32) -> u32 {
        assert!(bound > 0, "a pick needs at least one candidate");
        // Multiply and shift, which avoids a division. The result is below `bound`, so the
        // conversion cannot fail.
        let wide = u64::from(bound) * (self.next_u64() >> 32);
        u32::try_from(wide >> 32).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_candidate_is_picked_about_as_often() {
        let mut rng = Rng::from_seed(7);
        let mut counts = [0u32; 5];
        for _ in 0..50_000 {
            counts[rng.below(5) as usize] += 1;
        }
        assert!(
            counts.iter().all(|count| (9_000..11_000).contains(count)),
            "{counts:?}"
        );
    }

    #[test]
    fn one_seed_is_one_run() {
        let mut left = Rng::from_seed(42);
        let mut right = Rng::from_seed(42);
        assert!((0..100).all(|_| left.next_u64() == right.next_u64()));
    }
}
