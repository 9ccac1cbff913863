//! Plain client subscriptions on other shards, stored only as hashes. *Consulted when a subject is
//! resolved, and for each reply.*
//!
//! A shard without a link (a connection to another server) never announces patterns to other
//! servers. It only needs to know where to forward a message, and a hash suffices for that
//! (docs/decisions/0030). This covers the kinds of pattern that occur in millions: literals, and
//! literal prefixes with a final wildcard, such as `_INBOX.abc.*` or `dev.7.cmd.>`.
//!
//! Before it gets its first link, a shard switches to full pattern texts: it stops storing hashes,
//! and the other shards announce their patterns again. The repeated announcement has no effect on
//! any other shard.
//!
//! Gain: without hashing, an inbox takes five times the memory on eight shards.
//!
//! Invariants
//! - A shard's interest in a pattern is recorded either here or in `patterns`, never in both.
//! - A hash is stored for at most one shard. Further shards, and any shard with many subscriptions
//!   to the pattern, go in `patterns`, where they share one entry.
//! - An entry is removed only by the pattern that created it, because each announcement says
//!   whether it is the shard's first for that pattern. Hash collisions therefore lose no messages.
//!   They only cause false positives, as in `digest`.

use super::digest::{Digest, Hashes};
use super::patterns::{Key, PatternText};
use super::prefixed::PrefixPattern;
use super::space::Layer;
use super::subscription_counts::SCAN_THRESHOLD;
use super::{Interest, InterestUpdate, NONE, PatternId};
use trunkline_base::budget::cost;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::{IMPORTED_REPLY_PREFIX, Pattern};

#[derive(Debug)]
pub(super) struct HashedPatterns {
    literals: Hashes,
    wildcards: Digest,
    /// Whether the shard is switching from hashes to full pattern texts.
    pub(super) is_draining: bool,
}

impl Interest {
    /// Starts storing the full text of the patterns that other shards announce.
    pub fn start_full_patterns(&mut self) {
        if let Some(hashed) = &mut self.hashed {
            hashed.is_draining = true;
        }
    }

    /// Called once all other shards have announced their patterns again after
    /// [`Interest::start_full_patterns`].
    pub fn finish_full_patterns(&mut self) {
        let remaining = self.hashed.take().map_or(0, |hashed| hashed.len());
        debug_assert_eq!(
            remaining, 0,
            "every hash was replaced by its text, or withdrawn"
        );
    }

    /// Announces pattern `id` again, if other shards may know it only by its hash. Returns the next
    /// pattern ID to pass, or `None` after the last.
    pub fn reannounce(
        &mut self,
        id: PatternId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> Option<PatternId> {
        self.budget.charge(cost::NODE);
        if let Some(entry) = self.patterns.get(id)
            && entry.layer() == Layer::clients(entry.layer().account())
            && entry.first_plain != NONE
            && self.subscription_counts.local_count(id) <= SCAN_THRESHOLD
        {
            self.budget.charge(cost::SUBSCRIPTION);
            announce(&InterestUpdate {
                is_first: false,
                ..InterestUpdate::new(entry.layer(), entry.text(), b"", 1)
            });
        }
        Some(id + 1).filter(|next| *next < self.patterns.id_bound())
    }
}

impl HashedPatterns {
    pub(super) fn new(hasher: KeyedHasher) -> HashedPatterns {
        HashedPatterns {
            literals: Hashes::default(),
            wildcards: Digest::new(hasher),
            is_draining: false,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.literals.len() + self.wildcards.len()
    }

    /// Records a shard's first plain subscription to a pattern. Returns `false` if it cannot be
    /// stored as a hash.
    pub(super) fn add(&mut self, key: Key<'_>, shard: ShardId) -> bool {
        let layer = key.layer;
        if layer != Layer::clients(layer.account()) {
            return false;
        }

        match key.text {
            PatternText::Literal { hash, .. }
                if self.shards_for_literal(layer, hash).is_empty() =>
            {
                self.literals.add(hash ^ layer.salt(), shard);
                true
            }
            PatternText::Wildcard(pattern)
                if let Some(pattern) = as_hashable(pattern)
                    && self.wildcards.find(layer, pattern).is_empty() =>
            {
                self.wildcards.add(layer, pattern, shard);
                true
            }
            PatternText::Literal { .. } | PatternText::Wildcard(_) => false,
        }
    }

    /// Removes a shard's interest in a pattern, which the caller did not find in `patterns`.
    pub(super) fn remove(&mut self, key: Key<'_>, shard: ShardId) {
        let layer = key.layer;
        if layer != Layer::clients(layer.account()) {
            return;
        }

        match key.text {
            PatternText::Literal { hash, .. } => {
                self.literals.remove(hash ^ layer.salt(), shard);
            }
            PatternText::Wildcard(pattern) => {
                if let Some(pattern) = as_hashable(pattern) {
                    self.wildcards.remove(layer, pattern, shard);
                }
            }
        }
    }

    /// The shards with interest in a subject. `hash` is the subject's hash.
    #[inline]
    pub(super) fn shards_for(&self, layer: Layer, subject: &[u8], hash: u64) -> ShardSet {
        let shards = self.shards_for_literal(layer, hash);
        if subject.starts_with(b"$") {
            return shards;
        }
        shards.union(self.wildcards.shards_for_wildcards(layer, subject))
    }

    /// The shards with interest in the literal pattern that has this hash.
    #[inline]
    pub(super) fn shards_for_literal(&self, layer: Layer, hash: u64) -> ShardSet {
        if self.literals.is_empty() {
            ShardSet::EMPTY
        } else {
            self.literals.find(hash ^ layer.salt())
        }
    }
}

/// Returns a wildcard pattern if it may be stored as a hash.
///
/// Acks and the keys of buckets start with `$`, and share answers that rely on a walk of the trie
/// (`one_off_subjects`). The pattern for imported responses is no subscription, so its shard would
/// not announce it again.
fn as_hashable(pattern: Pattern<'_>) -> Option<PrefixPattern<'_>> {
    let text = pattern.as_bytes();
    if text.starts_with(b"$") || text.starts_with(IMPORTED_REPLY_PREFIX) {
        return None;
    }
    PrefixPattern::new(pattern)
}
