//! What the links of other shards want, as hashes. *Off the hot path.*
//!
//! Only the shard of a link needs the patterns of the other server. Every other shard needs to know
//! where to send a message. A hash does for that, and takes a twentieth of the memory.
//!
//! It has the patterns of which there are millions: literal ones, and literal tokens before one
//! final wildcard, such as `_INBOX.abc.*`. Other patterns and queue groups are in the trie of every
//! shard (docs/decisions/0016).
//!
//! Invariants
//! - Equal entries are kept twice, so the end of one pattern never ends another.
//! - A false hit sends a message to a shard that drops and counts it. With a million entries, one
//!   of 10^11 look-ups has one. The hash is keyed, so a peer cannot cause more.

use super::space::Layer;
use crate::base::ids::{ShardId, ShardSet};
use crate::base::key_table::KeyTable;
use crate::base::keyed::Keyed;
use crate::base::limits::SHARDS_MAX;
use crate::subject::Pattern;
use std::hash::BuildHasher;

/// Literal tokens before a `>`. A look-up tries each length that some pattern has.
const DEPTH_MAX: usize = 8;
/// The lowest bits of an entry's key are its shard. The others are more bits of its hash.
const SHARD_BITS: u32 = SHARDS_MAX.next_power_of_two().ilog2();

#[derive(Debug)]
pub(super) struct Digest {
    entries: KeyTable,
    /// How many entries end with a `>`, by the number of their other tokens, from 1.
    open_ended: [usize; DEPTH_MAX],
    hasher: Keyed,
}

/// A pattern that the digest can hold.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefixed<'a> {
    /// The literal tokens, without the last dot.
    prefix: &'a [u8],
    end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum End {
    Nothing,
    Star,
    Rest,
}

impl<'a> Prefixed<'a> {
    pub(super) fn new(pattern: Pattern<'a>) -> Option<Prefixed<'a>> {
        let (prefix, end) = match pattern.as_bytes() {
            whole if pattern.is_literal() => (whole, End::Nothing),
            [prefix @ .., b'.', b'*'] => (prefix, End::Star),
            [prefix @ .., b'.', b'>'] => (prefix, End::Rest),
            _ => return None,
        };
        let prefixed = Prefixed { prefix, end };
        let is_literal = end == End::Nothing || Pattern::new(prefix)?.is_literal();
        (is_literal && prefixed.dots() < DEPTH_MAX).then_some(prefixed)
    }

    /// The dots of the prefix before a `>`. 0 for other ends.
    fn dots(self) -> usize {
        match self.end {
            End::Rest => memchr::memchr_iter(b'.', self.prefix).count(),
            End::Nothing | End::Star => 0,
        }
    }
}

impl Digest {
    pub(super) fn new(hasher: Keyed) -> Digest {
        Digest {
            entries: KeyTable::new(),
            open_ended: [0; DEPTH_MAX],
            hasher,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// A shard has begun to want a pattern.
    pub(super) fn add(&mut self, layer: Layer, pattern: Prefixed<'_>, shard: ShardId) {
        let (hash, key) = self.hash(layer, pattern);
        self.entries.insert(hash, key | u32::from(shard.0));
        self.open_ended[pattern.dots()] += usize::from(pattern.end == End::Rest);
    }

    /// A shard has ceased to want a pattern. Returns whether it had wanted it.
    pub(super) fn remove(&mut self, layer: Layer, pattern: Prefixed<'_>, shard: ShardId) -> bool {
        let (hash, key) = self.hash(layer, pattern);
        let was_there = self.entries.remove(hash, key | u32::from(shard.0));
        self.open_ended[pattern.dots()] -= usize::from(was_there && pattern.end == End::Rest);
        was_there
    }

    /// The shards that want the messages of a subject.
    pub(super) fn shards_for(&self, layer: Layer, subject: &[u8]) -> ShardSet {
        if self.entries.is_empty() {
            return ShardSet::EMPTY;
        }
        let depths = memchr::memchr_iter(b'.', subject).zip(self.open_ended);
        let rests = depths.filter_map(|(dot, count)| (count > 0).then_some((dot, End::Rest)));
        let star = memchr::memrchr(b'.', subject).map(|dot| (dot, End::Star));
        let tries = rests.chain(star).chain([(subject.len(), End::Nothing)]);
        tries.fold(ShardSet::EMPTY, |shards, (len, end)| {
            let prefix = &subject[..len];
            shards.union(self.find(layer, Prefixed { prefix, end }))
        })
    }

    /// Whether a literal pattern is equal to a subject.
    pub(super) fn has_literal(&self, layer: Layer, subject: &[u8]) -> bool {
        let (prefix, end) = (subject, End::Nothing);
        !self.entries.is_empty() && !self.find(layer, Prefixed { prefix, end }).is_empty()
    }

    fn find(&self, layer: Layer, pattern: Prefixed<'_>) -> ShardSet {
        let (hash, key) = self.hash(layer, pattern);
        let mut shards = ShardSet::EMPTY;
        self.entries.find(hash, |entry| {
            if entry >> SHARD_BITS == key >> SHARD_BITS {
                shards.insert(ShardId((entry ^ key).to_le_bytes()[0]));
            }
            false
        });
        shards
    }

    /// The hash, of which the table keeps the upper half, and the key without its shard.
    #[expect(clippy::cast_possible_truncation, reason = "the lower half is wanted")]
    fn hash(&self, layer: Layer, pattern: Prefixed<'_>) -> (u64, u32) {
        let text = self.hasher.hash_bytes(pattern.prefix);
        let hash = self.hasher.hash_one((text, layer.number(), pattern.end));
        (hash, (hash as u32) << SHARD_BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::AccountId;
    use crate::base::rng::Rng;
    use crate::subject::matches;

    fn prefixed(text: &str) -> Option<Prefixed<'_>> {
        Prefixed::new(Pattern::new(text.as_bytes()).unwrap())
    }

    #[test]
    fn it_takes_literal_tokens_with_one_final_wildcard() {
        let deep = |tokens: usize, end: &str| "a.".repeat(tokens) + end;
        for text in [
            "a",
            "a.b*",
            "a.*",
            "a.>",
            &deep(DEPTH_MAX, ">"),
            &deep(50, "*"),
        ] {
            assert!(prefixed(text).is_some(), "{text}");
        }
        for text in [
            "*",
            ">",
            "*.a",
            "a.*.b",
            "a.*.>",
            "*.*",
            &deep(DEPTH_MAX + 1, ">"),
        ] {
            assert!(prefixed(text).is_none(), "{text}");
        }
    }

    #[test]
    fn it_finds_the_shards_that_a_list_of_patterns_finds() {
        let mut rng = Rng::from_seed(3);
        let words = |rng: &mut Rng| {
            let words = (0..=rng.below(4)).map(|_| ["a", "b"][rng.below(2) as usize]);
            words.collect::<Vec<_>>().join(".")
        };
        let layer = |rng: &mut Rng| Layer::links(AccountId(rng.below(2)));
        let (mut digest, mut list) = (Digest::new(Keyed::with_seed(1)), Vec::new());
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
            let (asked, subject) = (layer(&mut rng), words(&mut rng));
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
