//! Plain subscriptions of other shards' clients, known by a hash only. *Needed when an answer is
//! made, and for each reply.*
//!
//! A shard without a link announces no patterns to other servers. It needs to know where to send a
//! message, and a hash does for that (docs/decisions/0030). These are the patterns of which there
//! are millions: literal ones, and inboxes such as `_INBOX.abc.*`.
//!
//! Before its first link, a shard *learns the names*: it takes no further hashes, and the other
//! shards announce their patterns again. Such an announcement changes nothing on a third shard.
//!
//! Gain: with eight shards, an inbox takes five times the memory without it.
//!
//! Invariants
//! - What a shard wants of a pattern is either here or in `patterns`, never in both.
//! - A hash is here for one shard at most. Further shards, and any with many subscriptions of the
//!   pattern, are in `patterns`, where one entry serves them all.
//! - An entry ends only with the pattern that has made it, because an announcement tells whether it
//!   is the first. So equal hashes lose no message. They cause false hits, as in `digest`.

use super::digest::Hashes;
use super::patterns::{Key, Text};
use super::space::Layer;
use super::subscription_counts::FEW;
use super::{Interest, InterestUpdate, NONE, PatternId};
use trunkline_base::budget::price;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_base::keyed::Keyed;
use trunkline_base::subject::INBOX_PREFIX;

#[derive(Debug)]
pub(super) struct HashedPatterns {
    literals: Hashes,
    /// By the tokens before the `*`.
    inboxes: Hashes,
    hasher: Keyed,
    /// The shard is learning the names.
    pub(super) is_ending: bool,
}

impl Interest {
    /// From now on, the patterns that other shards announce are kept by name.
    pub fn begin_naming(&mut self) {
        if let Some(hashed) = &mut self.hashed {
            hashed.is_ending = true;
        }
    }

    /// All other shards have announced their patterns again since [`Interest::begin_naming`].
    pub fn end_naming(&mut self) {
        let left = self.hashed.take().map_or(0, |hashed| hashed.len());
        debug_assert_eq!(left, 0, "each hash has got its name, or has ended");
    }

    /// Announces the pattern with this number again, if other shards may know it by its hash only.
    /// Returns the next number, if there is one.
    pub fn announce_again(
        &mut self,
        id: PatternId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> Option<PatternId> {
        self.budget.charge(price::NODE);
        let own = self.patterns.get(id).filter(|wanted| {
            let layer = wanted.layer();
            layer == Layer::own(layer.account()) && wanted.plain != NONE
        });
        if let Some(wanted) = own.filter(|_| self.subscription_counts.count_here(id) <= FEW) {
            self.budget.charge(price::SUBSCRIPTION);
            announce(&InterestUpdate {
                is_first: false,
                ..InterestUpdate::new(wanted.layer(), wanted.text(), b"", 1)
            });
        }
        Some(id + 1).filter(|next| *next < self.patterns.bound())
    }
}

impl HashedPatterns {
    pub(super) fn new(hasher: Keyed) -> HashedPatterns {
        HashedPatterns {
            literals: Hashes::default(),
            inboxes: Hashes::default(),
            hasher,
            is_ending: false,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.literals.len() + self.inboxes.len()
    }

    /// Notes the first plain subscription of a shard, if this is the place for it.
    pub(super) fn add(&mut self, key: Key<'_>, shard: ShardId) -> bool {
        match self.place_of(key) {
            Some((table, hash)) if table.find(hash).is_empty() => {
                table.add(hash, shard);
                true
            }
            Some(_) | None => false,
        }
    }

    /// Forgets what a shard has wanted. The caller has not found that in `patterns`.
    pub(super) fn remove(&mut self, key: Key<'_>, shard: ShardId) {
        if let Some((table, hash)) = self.place_of(key) {
            table.remove(hash, shard);
        }
    }

    /// The shards that want the messages of a subject. `hash` is that of the subject.
    #[inline]
    pub(super) fn shards_for(&self, layer: Layer, subject: &[u8], hash: u64) -> ShardSet {
        let shards = self.of_literal(layer, hash);
        if self.inboxes.is_empty() || !subject.starts_with(INBOX_PREFIX) {
            return shards;
        }
        let stem = &subject[..memchr::memrchr(b'.', subject).unwrap_or(0)];
        shards.union(
            self.inboxes
                .find(self.hasher.hash_bytes(stem) ^ layer.salt()),
        )
    }

    /// The shards that want the literal pattern with this hash.
    #[inline]
    pub(super) fn of_literal(&self, layer: Layer, hash: u64) -> ShardSet {
        if self.literals.is_empty() {
            ShardSet::EMPTY
        } else {
            self.literals.find(hash ^ layer.salt())
        }
    }

    /// The table for a pattern, and its hash there.
    fn place_of(&mut self, key: Key<'_>) -> Option<(&mut Hashes, u64)> {
        if key.layer != Layer::own(key.layer.account()) {
            return None;
        }
        let (table, hash) = match key.text {
            Text::Literal { hash, .. } => (&mut self.literals, hash),
            Text::Wildcard(pattern) => {
                let stem = pattern.as_bytes().strip_suffix(b".*")?;
                if !stem.starts_with(INBOX_PREFIX) || stem.contains(&b'*') {
                    return None;
                }
                (&mut self.inboxes, self.hasher.hash_bytes(stem))
            }
        };
        Some((table, hash ^ key.layer.salt()))
    }
}
