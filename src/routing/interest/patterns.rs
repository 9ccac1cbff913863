//! The patterns that have subscriptions on any shard. *Off the hot path*: used when a subscription
//! is added or removed, and when a subject is resolved. Each pattern belongs to a *layer*: one
//! account's clients, its importers, or one kind of link (connection to another server).
//!
//! Invariant: a pattern is stored exactly as long as it has a subscription.

use super::prefixed::{Depths, PrefixPattern};
use super::space::Layer;
use super::trie::Trie;
use super::{NONE, PatternId, SubscriptionId};
use std::ops::{Index, IndexMut};
use trunkline_base::bytes::bytes_eq;
use trunkline_base::ids::ShardSet;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_base::small_bytes::SmallBytes;
use trunkline_base::subject::Pattern;

/// The patterns of all accounts.
#[derive(Debug)]
pub(super) struct Patterns {
    entries: Slab<PatternEntry>,
    literals: KeyTable,
    pub(super) wildcards: Trie,
    /// Wildcard patterns of links that can be found by hash, at a third of the trie's memory.
    prefixed: KeyTable,
    depths: Depths,
    /// The sum of [`entry_bytes`] over all patterns.
    entry_bytes: usize,
    hasher: KeyedHasher,
}

/// A pattern with its plain subscriptions. Its queue groups are in [`super::groups`].
#[derive(Debug)]
pub(super) struct PatternEntry {
    text: SmallBytes<22>,
    /// The other shards that have plain subscriptions.
    pub(super) shards: ShardSet,
    /// The head of the list of local plain subscriptions, linked through `ListPosition`. In a link
    /// layer, the head of a list in `remote`.
    pub(super) first_plain: SubscriptionId,
    /// The layer number, combined with the [`WILDCARD`] flag.
    layer_and_flag: u32,
}

// There may be millions of entries on every shard.
const _: () = assert!(size_of::<PatternEntry>() <= 40);

/// Marks a pattern that is not literal.
const WILDCARD: u32 = 1 << 31;

/// A pattern in a layer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Key<'a> {
    pub(super) layer: Layer,
    pub(super) text: PatternText<'a>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum PatternText<'a> {
    Literal { bytes: &'a [u8], hash: u64 },
    Wildcard(Pattern<'a>),
}

impl PatternEntry {
    pub(super) fn text(&self) -> &[u8] {
        self.text.as_slice()
    }

    pub(super) fn layer(&self) -> Layer {
        Layer::from_number(self.layer_and_flag & !WILDCARD)
    }

    pub(super) fn is_wildcard(&self) -> bool {
        self.layer_and_flag & WILDCARD != 0
    }

    /// Whether any shard has a plain subscription to the pattern.
    pub(super) fn has_plain(&self) -> bool {
        self.first_plain != NONE || !self.shards.is_empty()
    }

    fn as_pattern(&self) -> Pattern<'_> {
        Pattern::new(self.text()).expect("patterns are validated before they are stored")
    }
}

impl<'a> Key<'a> {
    pub(super) fn bytes(self) -> &'a [u8] {
        match self.text {
            PatternText::Literal { bytes, .. } => bytes,
            PatternText::Wildcard(pattern) => pattern.as_bytes(),
        }
    }

    /// The hash of a literal pattern. 0 for others.
    pub(super) fn hash(self) -> u64 {
        match self.text {
            PatternText::Literal { hash, .. } => hash,
            PatternText::Wildcard(_) => 0,
        }
    }
}

impl Patterns {
    pub(super) fn new(hasher: KeyedHasher, seed: u64) -> Patterns {
        Patterns {
            entries: Slab::new(),
            literals: KeyTable::new(),
            wildcards: Trie::new(seed),
            prefixed: KeyTable::new(),
            depths: Depths::default(),
            entry_bytes: 0,
            hasher,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// An estimate of the memory for the patterns of clients.
    #[inline]
    pub(super) fn client_memory_bytes(&self) -> usize {
        const NODE_BYTES: usize = 100;
        self.entry_bytes + self.wildcards.node_count() * NODE_BYTES
    }

    /// An exclusive upper bound on pattern IDs.
    pub(super) fn id_bound(&self) -> PatternId {
        self.entries.key_bound()
    }

    pub(super) fn get(&self, id: PatternId) -> Option<&PatternEntry> {
        self.entries.get(id)
    }

    pub(super) fn key<'a>(&self, layer: Layer, pattern: Pattern<'a>) -> Key<'a> {
        let bytes = pattern.as_bytes();
        let text = if pattern.is_literal() {
            self.literal(bytes)
        } else {
            PatternText::Wildcard(pattern)
        };
        Key { layer, text }
    }

    pub(super) fn key_of(&self, id: PatternId) -> Key<'_> {
        let entry = &self.entries[id];
        let text = if entry.is_wildcard() {
            PatternText::Wildcard(entry.as_pattern())
        } else {
            self.literal(entry.text())
        };
        let layer = entry.layer();
        Key { layer, text }
    }

    fn literal<'a>(&self, bytes: &'a [u8]) -> PatternText<'a> {
        let hash = self.hasher.hash_bytes(bytes);
        PatternText::Literal { bytes, hash }
    }

    pub(super) fn find(&self, key: Key<'_>) -> Option<PatternId> {
        match key.text {
            PatternText::Literal { bytes, hash } => self.find_literal(key.layer, bytes, hash),
            PatternText::Wildcard(pattern) => match as_prefixed(key.layer, pattern) {
                Some(prefixed) => self.find_prefixed(key.layer, prefixed),
                None => self.wildcards.find(key.layer, pattern),
            },
        }
    }

    fn find_prefixed(&self, layer: Layer, pattern: PrefixPattern<'_>) -> Option<PatternId> {
        self.prefixed.find(pattern.hash(layer, &self.hasher), |id| {
            self.entries[id].layer() == layer && pattern.equals(self.entries[id].text())
        })
    }

    /// Finds the literal pattern that equals a subject. `hash` is the subject's hash.
    pub(super) fn find_literal(&self, layer: Layer, bytes: &[u8], hash: u64) -> Option<PatternId> {
        self.literals.find(hash ^ layer.salt(), |id| {
            let entry = &self.entries[id];
            entry.layer_and_flag == layer.number() && bytes_eq(entry.text(), bytes)
        })
    }

    /// Adds a pattern, which must not exist yet.
    pub(super) fn add(&mut self, key: Key<'_>) -> PatternId {
        let flag = match key.text {
            PatternText::Literal { .. } => 0,
            PatternText::Wildcard(_) => WILDCARD,
        };
        let id = self.entries.insert(PatternEntry {
            text: SmallBytes::new(key.bytes()),
            shards: ShardSet::EMPTY,
            first_plain: NONE,
            layer_and_flag: key.layer.number() | flag,
        });
        self.entry_bytes += entry_bytes(&self.entries[id]);

        match key.text {
            PatternText::Literal { hash, .. } => self.literals.insert(hash ^ key.layer.salt(), id),
            PatternText::Wildcard(pattern) => match as_prefixed(key.layer, pattern) {
                Some(prefixed) => {
                    self.prefixed
                        .insert(prefixed.hash(key.layer, &self.hasher), id);
                    self.depths.add(prefixed);
                }
                None => self.wildcards.insert(key.layer, pattern, id),
            },
        }
        id
    }

    /// Removes a pattern. `hash` is [`Key::hash`].
    pub(super) fn remove(&mut self, id: PatternId, hash: u64) {
        let Some(removed) = self.entries.remove(id) else {
            return;
        };
        self.entry_bytes -= entry_bytes(&removed);

        let layer = removed.layer();
        if !removed.is_wildcard() {
            self.literals.remove(hash ^ layer.salt(), id);
            return;
        }
        let pattern = removed.as_pattern();
        if let Some(prefixed) = as_prefixed(layer, pattern) {
            self.prefixed.remove(prefixed.hash(layer, &self.hasher), id);
            self.depths.remove(prefixed);
        } else {
            self.wildcards.remove(layer, pattern);
        }
    }

    /// Finds the wildcard patterns of links that a subject matches, and that are not in the trie.
    pub(super) fn match_prefixed(&self, layer: Layer, subject: &[u8], found: &mut Vec<PatternId>) {
        if !self.prefixed.is_empty() {
            let candidates = self.depths.wildcards_for(subject);
            found.extend(candidates.filter_map(|pattern| self.find_prefixed(layer, pattern)));
        }
    }

    /// The worst-case number of trie nodes that a lookup visits, before and after adding `pattern`.
    pub(super) fn visits_before_after(
        &mut self,
        layer: Layer,
        pattern: Pattern<'_>,
    ) -> (usize, usize) {
        let before = self.wildcards.visits_max(layer);
        if as_prefixed(layer, pattern).is_some() {
            return (before, before);
        }

        // Insert the pattern temporarily, with a dummy ID, to measure its effect.
        self.wildcards.insert(layer, pattern, 0);
        let after = self.wildcards.visits_max(layer);
        self.wildcards.remove(layer, pattern);
        (before, after)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let tables = [&self.literals, &self.prefixed];
        self.entries.is_empty()
            && tables.iter().all(|table| table.is_empty())
            && self.wildcards.is_empty()
    }
}

/// The memory of a client's pattern with its share of a hash table. The trie has a second copy of
/// the tokens.
fn entry_bytes(entry: &PatternEntry) -> usize {
    const INDEX_BYTES: usize = 16;

    if entry.layer().is_links() {
        return 0;
    }
    let copies = if entry.is_wildcard() { 2 } else { 1 };
    size_of::<PatternEntry>() + INDEX_BYTES + copies * entry.text().len()
}

/// Returns the pattern if it is stored by hash. Client patterns never are: they are looked up
/// often, and one trie walk is cheaper than several hashes.
#[inline]
fn as_prefixed(layer: Layer, pattern: Pattern<'_>) -> Option<PrefixPattern<'_>> {
    if !layer.is_links() {
        return None;
    }
    PrefixPattern::new(pattern)
}

impl Index<PatternId> for Patterns {
    type Output = PatternEntry;

    #[inline]
    fn index(&self, id: PatternId) -> &PatternEntry {
        &self.entries[id]
    }
}

impl IndexMut<PatternId> for Patterns {
    #[inline]
    fn index_mut(&mut self, id: PatternId) -> &mut PatternEntry {
        &mut self.entries[id]
    }
}
