//! A token trie of wildcard patterns. *Off the hot path*: used only on a cache miss.
//!
//! Unlike the other pattern tries, this one bounds the cost of a walk when a pattern is added,
//! because the cost cannot be limited later: a publish must not be rejected on account of other
//! clients' subscriptions.
//!
//! All edges are in one hash table keyed by (parent, token). A node therefore takes its token plus
//! a few words, however many children it has. Each layer (one account's patterns for one kind of
//! recipient) has a root while it has patterns.
//!
//! Walks are breadth-first. So there is no recursion, each token is hashed once, and the cache
//! misses at one depth overlap.
//!
//! Invariants
//! - Every node stores the worst-case number of nodes that a walk visits from it, for any subject:
//!   itself, those below its `*`, and those below its worst literal child. Patterns that would make
//!   walks too long are thus detected on insertion ([`Trie::visits_max`]), and walks need no
//!   budget.
//! - Adding a pattern adds at most as many visits as it has tokens.

use super::PatternId;
use super::branches::Depth;
use super::space::{LAYER_KINDS, Layer};
use std::collections::BTreeMap;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_base::small_bytes::SmallBytes;
use trunkline_base::subject::{Pattern, Subject};

const NONE: u32 = u32::MAX;

/// A set of wildcard patterns that can be matched against a subject.
#[derive(Debug)]
pub(super) struct Trie {
    nodes: Slab<Node>,
    edges: KeyTable,
    /// Indexed by layer kind, then by account.
    roots: [Vec<u32>; LAYER_KINDS],
    hasher: KeyedHasher,
}

#[derive(Debug)]
struct Node {
    parent: u32,
    /// The child for `*`. Children for literal tokens are found through `edges`.
    star: u32,
    /// The pattern that ends here, or `NONE`.
    terminal: PatternId,
    /// The pattern that ends here with a `>`, or `NONE`.
    full_wildcard: PatternId,
    /// The worst-case number of nodes that a walk visits from here.
    visits: u32,
    literals: LiteralVisits,
    token: SmallBytes<14>,
}

/// A histogram of the `visits` of a node's literal children. In most nodes all children have the
/// same value, even if there are a million.
#[derive(Debug)]
#[expect(
    clippy::box_collection,
    reason = "boxed, it makes no node larger; few nodes have it"
)]
enum LiteralVisits {
    None,
    Equal { visits: u32, count: u32 },
    Unequal(Box<BTreeMap<u32, u32>>),
}

/// The state of a walk, reused to avoid allocation.
///
/// `current` holds the nodes at the depth being visited, and `next` those at the following depth.
#[derive(Debug, Default)]
pub(super) struct Walk {
    current: Vec<u32>,
    next: Vec<u32>,
    /// Nodes visited and recipients found since [`super::Interest::take_work`].
    pub(super) visited: u64,
    /// Set if a node reached before the last token has literal children, so a different last token
    /// may match other patterns. Stays set until the caller clears it.
    pub(super) depends_on_last_token: bool,
    /// Set if the last token led to a node, so a longer subject may match other patterns. Also
    /// stays set.
    pub(super) consumed_last_token: bool,
}

/// A change in the `visits` of a node's child. 0 means that the child does not exist.
#[derive(Clone, Copy)]
struct ChildChange {
    parent: u32,
    is_star: bool,
    old_visits: u32,
    new_visits: u32,
}

impl LiteralVisits {
    fn max(&self) -> u32 {
        match self {
            LiteralVisits::None => 0,
            LiteralVisits::Equal { visits, .. } => *visits,
            LiteralVisits::Unequal(counts) => {
                counts.last_key_value().map_or(0, |(visits, _)| *visits)
            }
        }
    }

    fn is_none(&self) -> bool {
        matches!(self, LiteralVisits::None)
    }

    /// Updates the `visits` of one child. 0 means that the child does not exist.
    fn update(&mut self, old_visits: u32, new_visits: u32) {
        if new_visits > 0 {
            self.add(new_visits);
        }
        if old_visits > 0 {
            self.remove(old_visits);
        }
    }

    fn add(&mut self, added: u32) {
        match self {
            LiteralVisits::None => {
                *self = LiteralVisits::Equal {
                    visits: added,
                    count: 1,
                }
            }
            LiteralVisits::Equal { visits, count } if *visits == added => *count += 1,
            LiteralVisits::Equal { visits, count } => {
                let counts = BTreeMap::from([(*visits, *count), (added, 1)]);
                *self = LiteralVisits::Unequal(Box::new(counts));
            }
            LiteralVisits::Unequal(counts) => *counts.entry(added).or_default() += 1,
        }
    }

    fn remove(&mut self, removed: u32) {
        match self {
            LiteralVisits::None => {}
            LiteralVisits::Equal { count, .. } => {
                *count -= 1;
                if *count == 0 {
                    *self = LiteralVisits::None;
                }
            }
            LiteralVisits::Unequal(counts) => {
                if let Some(count) = counts.get_mut(&removed) {
                    *count -= 1;
                    if *count == 0 {
                        counts.remove(&removed);
                    }
                }
                if counts.len() == 1
                    && let Some((&visits, &count)) = counts.first_key_value()
                {
                    *self = LiteralVisits::Equal { visits, count };
                }
            }
        }
    }
}

impl Node {
    fn new(parent: u32, token: &[u8], visits: u32) -> Node {
        Node {
            parent,
            star: NONE,
            terminal: NONE,
            full_wildcard: NONE,
            visits,
            literals: LiteralVisits::None,
            token: SmallBytes::new(token),
        }
    }

    fn is_star(&self) -> bool {
        self.token.as_slice() == b"*"
    }

    fn has_pattern_or_star(&self) -> bool {
        self.star != NONE || self.terminal != NONE || self.full_wildcard != NONE
    }

    fn is_unused(&self) -> bool {
        self.literals.is_none() && !self.has_pattern_or_star()
    }
}

impl Trie {
    pub(super) fn new(seed: u64) -> Trie {
        Trie {
            nodes: Slab::new(),
            edges: KeyTable::new(),
            roots: [const { Vec::new() }; LAYER_KINDS],
            hasher: KeyedHasher::with_seed(seed),
        }
    }

    #[inline]
    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let mut roots = self.roots.iter().flatten();
        self.nodes.is_empty() && self.edges.is_empty() && roots.all(|root| *root == NONE)
    }

    pub(super) fn find(&self, layer: Layer, pattern: Pattern<'_>) -> Option<PatternId> {
        let mut node_id = self.root(layer);
        if node_id == NONE {
            return None;
        }

        for token in pattern.tokens() {
            match token {
                b">" => return Some(self.nodes[node_id].full_wildcard).filter(|id| *id != NONE),
                b"*" => node_id = self.nodes[node_id].star,
                _ => node_id = self.child(node_id, token, self.token_hash(token)),
            }
            if node_id == NONE {
                return None;
            }
        }
        Some(self.nodes[node_id].terminal).filter(|id| *id != NONE)
    }

    /// The worst-case number of nodes that a walk visits in a layer.
    pub(super) fn visits_max(&self, layer: Layer) -> usize {
        match self.root(layer) {
            NONE => 0,
            root => self.nodes[root].visits as usize,
        }
    }

    /// Adds a pattern, which must not be in the layer yet.
    pub(super) fn insert(&mut self, layer: Layer, pattern: Pattern<'_>, id: PatternId) {
        let is_open_ended = pattern.is_open_ended();
        let depth = pattern.token_count() - usize::from(is_open_ended);
        let mut node_id = self.root(layer);
        if node_id == NONE {
            node_id = self.nodes.insert(Node::new(NONE, b"", 1));
            self.set_root(layer, node_id);
        }

        // Follow the pattern's tokens, and add the nodes that are missing. Only the first new node
        // changes the `visits` of existing ones.
        let mut first_new = None;
        for (index, token) in pattern.tokens().take(depth).enumerate() {
            let hash = self.token_hash(token);
            let child = match token {
                b"*" => self.nodes[node_id].star,
                _ => self.child(node_id, token, hash),
            };
            if child != NONE {
                node_id = child;
                continue;
            }

            // All nodes below a new one are new, and a walk visits each of them.
            let visits = u32::try_from(depth - index).unwrap_or(u32::MAX);
            let child = self.nodes.insert(Node::new(node_id, token, visits));
            let is_star = token == b"*";
            if is_star {
                self.nodes[node_id].star = child;
            } else {
                self.edges.insert(edge_hash(node_id, hash), child);
            }
            if first_new.is_none() {
                first_new = Some(ChildChange {
                    parent: node_id,
                    is_star,
                    old_visits: 0,
                    new_visits: visits,
                });
            } else if !is_star {
                self.nodes[node_id].literals.add(visits);
            }
            node_id = child;
        }

        let node = &mut self.nodes[node_id];
        if is_open_ended {
            node.full_wildcard = id;
        } else {
            node.terminal = id;
        }
        if let Some(change) = first_new {
            self.propagate_visits(change);
        }
    }

    /// Removes a pattern, which must be in the layer, and prunes unused nodes.
    pub(super) fn remove(&mut self, layer: Layer, pattern: Pattern<'_>) {
        let mut node_id = self.root(layer);
        assert!(node_id != NONE, "the pattern to remove has a root");

        let mut is_open_ended = false;
        for token in pattern.tokens() {
            match token {
                b">" => is_open_ended = true,
                b"*" => node_id = self.nodes[node_id].star,
                _ => node_id = self.child(node_id, token, self.token_hash(token)),
            }
            assert!(node_id != NONE, "the pattern to remove is in the trie");
        }

        let node = &mut self.nodes[node_id];
        if is_open_ended {
            node.full_wildcard = NONE;
        } else {
            node.terminal = NONE;
        }
        self.prune(layer, node_id);
    }

    /// Finds every pattern of the layer that matches.
    pub(super) fn matches(
        &self,
        layer: Layer,
        subject: Subject<'_>,
        walk: &mut Walk,
        found: &mut Vec<PatternId>,
    ) {
        let root = self.root(layer);
        if root == NONE {
            return;
        }

        walk.current.clear();
        walk.current.push(root);

        // Each token advances all current nodes to their matching children.
        let mut tokens = subject.tokens();
        let mut has_literal_child = false;
        while let Some(token) = tokens.next() {
            let hash = self.token_hash(token);
            has_literal_child = false;
            walk.next.clear();
            walk.visited += walk.current.len() as u64;
            for node_id in &walk.current {
                let node = &self.nodes[*node_id];
                if node.full_wildcard != NONE {
                    found.push(node.full_wildcard);
                }
                if node.star != NONE {
                    walk.next.push(node.star);
                }
                if !node.literals.is_none() {
                    has_literal_child = true;
                    let child = self.child(*node_id, token, hash);
                    if child != NONE {
                        walk.next.push(child);
                    }
                }
            }

            std::mem::swap(&mut walk.current, &mut walk.next);
            if walk.current.is_empty() {
                walk.depends_on_last_token |= has_literal_child && tokens.next().is_none();
                return;
            }
        }

        walk.depends_on_last_token |= has_literal_child;
        walk.consumed_last_token = true;
        walk.visited += walk.current.len() as u64;
        for node_id in &walk.current {
            let terminal = self.nodes[*node_id].terminal;
            if terminal != NONE {
                found.push(terminal);
            }
        }
    }

    /// How many of a subject's tokens the patterns of a layer examine.
    pub(super) fn depth(&self, layer: Layer, subject: Subject<'_>, walk: &mut Walk) -> Depth {
        let mut depth = Depth::default();
        walk.current.clear();
        let root = self.root(layer);
        if root != NONE {
            walk.current.push(root);
        }

        let mut tokens = subject.tokens();
        while !walk.current.is_empty() {
            let Some(token) = tokens.next() else {
                depth.ignored_from = usize::MAX;
                break;
            };
            depth.ignored_from += 1;
            let hash = self.token_hash(token);
            walk.next.clear();
            walk.visited += walk.current.len() as u64;

            for node_id in &walk.current {
                let node = &self.nodes[*node_id];
                if node.star != NONE {
                    walk.next.push(node.star);
                }
                if !node.literals.is_none() {
                    depth.literal_tokens = depth.ignored_from;
                    let child = self.child(*node_id, token, hash);
                    if child != NONE {
                        walk.next.push(child);
                    }
                }
            }
            std::mem::swap(&mut walk.current, &mut walk.next);
        }
        depth
    }

    fn root(&self, layer: Layer) -> u32 {
        let roots = &self.roots[layer.kind()];
        roots.get(layer.account().index()).copied().unwrap_or(NONE)
    }

    fn set_root(&mut self, layer: Layer, root: u32) {
        let roots = &mut self.roots[layer.kind()];
        let index = layer.account().index();
        if roots.len() <= index {
            roots.resize(index + 1, NONE);
        }
        roots[index] = root;
    }

    fn token_hash(&self, token: &[u8]) -> u64 {
        self.hasher.hash_bytes(token)
    }

    /// The child for a literal token, or `NONE`.
    #[inline]
    fn child(&self, parent: u32, token: &[u8], token_hash: u64) -> u32 {
        let found = self.edges.find(edge_hash(parent, token_hash), |key| {
            let node = &self.nodes[key];
            node.parent == parent && node.token.as_slice() == token
        });
        found.unwrap_or(NONE)
    }

    /// Propagates a change towards the root, as far as it changes the `visits` of a node.
    fn propagate_visits(&mut self, mut change: ChildChange) {
        while change.parent != NONE {
            let star_visits = match self.nodes[change.parent].star {
                NONE => 0,
                star => self.nodes[star].visits,
            };
            let node = &mut self.nodes[change.parent];
            if !change.is_star {
                node.literals.update(change.old_visits, change.new_visits);
            }

            let visits = star_visits
                .saturating_add(node.literals.max())
                .saturating_add(1);
            if visits == node.visits {
                return;
            }
            change = ChildChange {
                parent: node.parent,
                is_star: node.is_star(),
                old_visits: node.visits,
                new_visits: visits,
            };
            node.visits = visits;
        }
    }

    /// Removes a node if it is unused, and then each ancestor that this leaves unused.
    fn prune(&mut self, layer: Layer, mut node_id: u32) {
        while self.nodes[node_id].is_unused() {
            let node = self.nodes.remove(node_id).expect("the node was just read");
            let parent = node.parent;
            if parent == NONE {
                return self.set_root(layer, NONE);
            }

            let is_star = node.is_star();
            if is_star {
                self.nodes[parent].star = NONE;
            } else {
                let hash = edge_hash(parent, self.token_hash(node.token.as_slice()));
                self.edges.remove(hash, node_id);
            }

            // If the parent is about to be removed too, its `visits` need no update.
            let parent_node = &mut self.nodes[parent];
            let has_other_literals = match &parent_node.literals {
                LiteralVisits::None => false,
                LiteralVisits::Equal { count, .. } => is_star || *count > 1,
                LiteralVisits::Unequal(_) => true,
            };
            if has_other_literals || parent_node.has_pattern_or_star() {
                let change = ChildChange {
                    parent,
                    is_star,
                    old_visits: node.visits,
                    new_visits: 0,
                };
                return self.propagate_visits(change);
            }
            parent_node.literals = LiteralVisits::None;
            node_id = parent;
        }
    }
}

/// [`KeyTable`] uses the upper half of a hash, so the parent is mixed into that half.
#[inline]
fn edge_hash(parent: u32, token_hash: u64) -> u64 {
    token_hash ^ (u64::from(parent.wrapping_mul(0x9e37_79b1)) << 32)
}

#[cfg(test)]
mod tests;
