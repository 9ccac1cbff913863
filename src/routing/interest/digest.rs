//! The subscriptions that other shards' links (connections to other servers) have received, stored
//! as hashes. *Off the hot path.*
//!
//! Only the shard that owns a link needs the remote server's patterns. Other shards only need to
//! know where to forward a message. A hash suffices for that, and takes a tenth of the memory.
//!
//! The digest holds the kinds of pattern that occur in millions: literals, and the prefix patterns
//! of the `prefixed` module. Other patterns and queue groups are in every shard's trie
//! (docs/decisions/0026).
//!
//! Gain: without the digest and `prefixed`, a remote inbox takes nine times the memory on eight
//! shards.
//!
//! Invariants
//! - Duplicate entries are kept, so removing one pattern never removes another with the same hash.
//! - A false positive sends a message to a shard that drops and counts it. With a million entries,
//!   that happens once in 10^11 lookups. The hash is keyed, so a peer cannot provoke more.

use super::prefixed::{Depths, PrefixPattern};
use super::space::Layer;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::limits::SHARDS_MAX;

/// The number of low bits in an entry's key that hold its shard. The remaining bits extend the
/// hash.
const SHARD_BITS: u32 = SHARDS_MAX.next_power_of_two().ilog2();

/// Pairs of a hash and a shard, in eight bytes each.
#[derive(Debug, Default)]
pub(super) struct Hashes(KeyTable);

impl Hashes {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, hash: u64, shard: ShardId) {
        self.0.insert(hash, key_of(hash) | u32::from(shard.0));
    }

    /// Returns whether the pair was there.
    pub(super) fn remove(&mut self, hash: u64, shard: ShardId) -> bool {
        self.0.remove(hash, key_of(hash) | u32::from(shard.0))
    }

    pub(super) fn find(&self, hash: u64) -> ShardSet {
        let key = key_of(hash);
        let mut shards = ShardSet::EMPTY;
        self.0.find(hash, |entry| {
            // Collect every match. Returning `false` keeps the search going.
            if entry >> SHARD_BITS == key >> SHARD_BITS {
                shards.insert(ShardId((entry ^ key).to_le_bytes()[0]));
            }
            false
        });
        shards
    }
}

/// Builds an entry's key from the lower half of the hash, leaving the shard bits zero. The table
/// itself stores the upper half.
#[expect(clippy::cast_possible_truncation, reason = "the lower half is wanted")]
fn key_of(hash: u64) -> u32 {
    (hash as u32) << SHARD_BITS
}

#[derive(Debug)]
pub(super) struct Digest {
    entries: Hashes,
    depths: Depths,
    hasher: KeyedHasher,
}

impl Digest {
    pub(super) fn new(hasher: KeyedHasher) -> Digest {
        Digest {
            entries: Hashes::default(),
            depths: Depths::default(),
            hasher,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Records a shard's interest in a pattern.
    pub(super) fn add(&mut self, layer: Layer, pattern: PrefixPattern<'_>, shard: ShardId) {
        self.entries.add(pattern.hash(layer, &self.hasher), shard);
        self.depths.add(pattern);
    }

    /// Removes a shard's interest in a pattern. Returns whether it was recorded.
    pub(super) fn remove(
        &mut self,
        layer: Layer,
        pattern: PrefixPattern<'_>,
        shard: ShardId,
    ) -> bool {
        let hash = pattern.hash(layer, &self.hasher);
        let was_present = self.entries.remove(hash, shard);
        if was_present {
            self.depths.remove(pattern);
        }
        was_present
    }

    /// The shards with interest in a subject.
    pub(super) fn shards_for(&self, layer: Layer, subject: &[u8]) -> ShardSet {
        if self.entries.is_empty() {
            return ShardSet::EMPTY;
        }
        let literal = self.find(layer, PrefixPattern::literal(subject));
        literal.union(self.shards_for_wildcards(layer, subject))
    }

    /// The shards with a wildcard pattern that matches a subject.
    #[inline]
    pub(super) fn shards_for_wildcards(&self, layer: Layer, subject: &[u8]) -> ShardSet {
        if self.entries.is_empty() {
            return ShardSet::EMPTY;
        }
        self.depths
            .wildcards_for(subject)
            .map(|pattern| self.find(layer, pattern))
            .fold(ShardSet::EMPTY, ShardSet::union)
    }

    /// Whether a literal pattern is equal to a subject.
    pub(super) fn has_literal(&self, layer: Layer, subject: &[u8]) -> bool {
        !self.entries.is_empty() && !self.find(layer, PrefixPattern::literal(subject)).is_empty()
    }

    /// The shards with interest in exactly this pattern.
    pub(super) fn find(&self, layer: Layer, pattern: PrefixPattern<'_>) -> ShardSet {
        self.entries.find(pattern.hash(layer, &self.hasher))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::ids::AccountId;
    use trunkline_base::rng::Rng;
    use trunkline_base::subject::{Pattern, matches};

    fn prefixed(text: &str) -> Option<PrefixPattern<'_>> {
        PrefixPattern::new(Pattern::new(text.as_bytes()).unwrap())
    }

    #[test]
    fn it_finds_the_shards_that_a_list_of_patterns_finds() {
        let mut rng = Rng::from_seed(3);
        let words = |rng: &mut Rng| {
            let words = (0..=rng.below(4)).map(|_| ["a", "b"][rng.below(2) as usize]);
            words.collect::<Vec<_>>().join(".")
        };
        let layer = |rng: &mut Rng| Layer::links(AccountId(rng.below(2)));
        let mut digest = Digest::new(KeyedHasher::with_seed(1));
        let mut list = Vec::new();
        for _ in 0..5000 {
            if rng.below(40) as usize >= list.len() {
                let text = words(&mut rng) + ["", ".*", ".>"][rng.below(3) as usize];
                let shard =
                    ShardId([0, 1, u8::try_from(SHARDS_MAX - 1).unwrap()][rng.below(3) as usize]);
                let layer = layer(&mut rng);
                digest.add(layer, prefixed(&text).unwrap(), shard);
                list.push((layer, text, shard));
            } else {
                let (layer, text, shard) = list.remove(0);
                assert!(digest.remove(layer, prefixed(&text).unwrap(), shard));
            }
            let asked = layer(&mut rng);
            let subject = words(&mut rng);
            let mut expected = ShardSet::EMPTY;
            for (layer, text, shard) in &list {
                if *layer == asked && matches(text.as_bytes(), subject.as_bytes()) {
                    expected.insert(*shard);
                }
            }
            assert_eq!(digest.shards_for(asked, subject.as_bytes()), expected);
            assert_eq!(digest.len(), list.len());
        }
    }
}
