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
use super::space::{LAYERS, Layer};
use std::collections::BTreeMap;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::Keyed;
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
    roots: [Vec<u32>; LAYERS],
    hasher: Keyed,
}

#[derive(Debug)]
struct Node {
    parent: u32,
    /// The child for `*`. Children for literal tokens are found through `edges`.
    star: u32,
    /// The pattern that ends here, or `NONE`.
    here: PatternId,
    /// The pattern that ends here with a `>`, or `NONE`.
    rest: PatternId,
    /// The worst-case number of nodes that a walk visits from here.
    visits: u32,
    literals: Literals,
    token: SmallBytes<14>,
}

/// A histogram of the `visits` of a node's literal children. In most nodes all children have the
/// same value, even if there are a million.
#[derive(Debug)]
#[expect(
    clippy::box_collection,
    reason = "boxed, it makes no node larger; few nodes have it"
)]
enum Literals {
    None,
    Equal { visits: u32, count: u32 },
    Unequal(Box<BTreeMap<u32, u32>>),
}

/// The state of a walk, reused to avoid allocation.
///
/// `current` holds the nodes at the depth being visited, and `next` those at the following depth.
#[derive(Debug, Default)]
pub(super) struct Walk {
    now: Vec<u32>,
    next: Vec<u32>,
    /// Nodes visited and recipients found since [`super::Interest::take_work`].
    pub(super) visited: u64,
    /// Set if a node reached before the last token has literal children, so a different last token
    /// may match other patterns. Stays set until the caller clears it.
    pub(super) names_last: bool,
    /// Set if the last token led to a node, so a longer subject may match other patterns. Also
    /// stays set.
    pub(super) reaches_last: bool,
}

impl Literals {
    fn max(&self) -> u32 {
        match self {
            Literals::None => 0,
            Literals::Equal { visits, .. } => *visits,
            Literals::Unequal(counts) => counts.last_key_value().map_or(0, |(visits, _)| *visits),
        }
    }

    fn is_none(&self) -> bool {
        matches!(self, Literals::None)
    }

    /// Updates the `visits` of one child. 0 means that the child does not exist.
    fn change(&mut self, before: u32, now: u32) {
        if now > 0 {
            self.add(now);
        }
        if before > 0 {
            self.take(before);
        }
    }

    fn add(&mut self, added: u32) {
        match self {
            Literals::None => {
                *self = Literals::Equal {
                    visits: added,
                    count: 1,
                }
            }
            Literals::Equal { visits, count } if *visits == added => *count += 1,
            Literals::Equal { visits, count } => {
                let counts = BTreeMap::from([(*visits, *count), (added, 1)]);
                *self = Literals::Unequal(Box::new(counts));
            }
            Literals::Unequal(counts) => *counts.entry(added).or_default() += 1,
        }
    }

    fn take(&mut self, taken: u32) {
        match self {
            Literals::None => {}
            Literals::Equal { count, .. } => {
                *count -= 1;
                if *count == 0 {
                    *self = Literals::None;
                }
            }
            Literals::Unequal(counts) => {
                if let Some(count) = counts.get_mut(&taken) {
                    *count -= 1;
                    if *count == 0 {
                        counts.remove(&taken);
                    }
                }
                if let (1, Some((visits, count))) = (counts.len(), counts.first_key_value()) {
                    let visits = *visits;
                    let count = *count;
                    *self = Literals::Equal { visits, count };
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
            here: NONE,
            rest: NONE,
            visits,
            literals: Literals::None,
            token: SmallBytes::new(token),
        }
    }

    fn is_star(&self) -> bool {
        self.token.as_slice() == b"*"
    }

    fn is_useless(&self) -> bool {
        self.star == NONE && self.literals.is_none() && self.here == NONE && self.rest == NONE
    }
}

impl Trie {
    pub(super) fn new(seed: u64) -> Trie {
        Trie {
            nodes: Slab::new(),
            edges: KeyTable::new(),
            roots: [const { Vec::new() }; LAYERS],
            hasher: Keyed::with_seed(seed),
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let mut roots = self.roots.iter().flatten();
        self.nodes.is_empty() && self.edges.is_empty() && roots.all(|root| *root == NONE)
    }

    pub(super) fn find(&self, layer: Layer, pattern: Pattern<'_>) -> Option<PatternId> {
        let mut at = self.root(layer);
        if at == NONE {
            return None;
        }
        for token in pattern.tokens() {
            match token {
                b">" => return Some(self.nodes[at].rest).filter(|id| *id != NONE),
                b"*" => at = self.nodes[at].star,
                _ => at = self.child(at, token, self.token_hash(token)),
            }
            if at == NONE {
                return None;
            }
        }
        Some(self.nodes[at].here).filter(|id| *id != NONE)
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
        let mut at = self.root(layer);
        if at == NONE {
            at = self.nodes.insert(Node::new(NONE, b"", 1));
            self.set_root(layer, at);
        }
        // For the first new node: its parent, whether it is a `*`, and its `visits`.
        let mut added = None;
        for (index, token) in pattern.tokens().take(depth).enumerate() {
            let hash = self.token_hash(token);
            let child = match token {
                b"*" => self.nodes[at].star,
                _ => self.child(at, token, hash),
            };
            if child != NONE {
                at = child;
                continue;
            }
            // All nodes below a new one are new, and a walk visits each of them.
            let visits = u32::try_from(depth - index).unwrap_or(u32::MAX);
            let child = self.nodes.insert(Node::new(at, token, visits));
            let is_star = token == b"*";
            if is_star {
                self.nodes[at].star = child;
            } else {
                self.edges.insert(edge_hash(at, hash), child);
            }
            if added.is_some() {
                let parent = &mut self.nodes[at];
                parent.literals.change(0, if is_star { 0 } else { visits });
            } else {
                added = Some((at, is_star, visits));
            }
            at = child;
        }
        let node = &mut self.nodes[at];
        if is_open_ended {
            node.rest = id;
        } else {
            node.here = id;
        }
        if let Some((parent, is_star, visits)) = added {
            self.child_changed(parent, is_star, 0, visits);
        }
    }

    /// Removes a pattern, which must be in the layer, and prunes unused nodes.
    pub(super) fn remove(&mut self, layer: Layer, pattern: Pattern<'_>) {
        let mut at = self.root(layer);
        assert!(
            at != NONE,
            "the layer of the pattern to remove has patterns"
        );
        let mut open_ended = false;
        for token in pattern.tokens() {
            match token {
                b">" => open_ended = true,
                b"*" => at = self.nodes[at].star,
                _ => at = self.child(at, token, self.token_hash(token)),
            }
            assert!(at != NONE, "the pattern to remove is in the trie");
        }
        let node = &mut self.nodes[at];
        if open_ended {
            node.rest = NONE;
        } else {
            node.here = NONE;
        }
        self.prune(layer, at);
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
        walk.now.clear();
        walk.now.push(root);
        let mut tokens = subject.tokens();
        let mut names_token = false;
        while let Some(token) = tokens.next() {
            let hash = self.token_hash(token);
            names_token = false;
            walk.next.clear();
            walk.visited += walk.now.len() as u64;
            for at in &walk.now {
                let node = &self.nodes[*at];
                if node.rest != NONE {
                    found.push(node.rest);
                }
                if node.star != NONE {
                    walk.next.push(node.star);
                }
                if !node.literals.is_none() {
                    names_token = true;
                    let child = self.child(*at, token, hash);
                    if child != NONE {
                        walk.next.push(child);
                    }
                }
            }
            std::mem::swap(&mut walk.now, &mut walk.next);
            if walk.now.is_empty() {
                walk.names_last |= names_token && tokens.next().is_none();
                return;
            }
        }
        walk.names_last |= names_token;
        walk.reaches_last = true;
        walk.visited += walk.now.len() as u64;
        let here = walk.now.iter().map(|at| self.nodes[*at].here);
        found.extend(here.filter(|id| *id != NONE));
    }

    /// How many of a subject's tokens the patterns of a layer examine.
    pub(super) fn depth(&self, layer: Layer, subject: Subject<'_>, walk: &mut Walk) -> Depth {
        let mut depth = Depth::default();
        walk.now.clear();
        walk.now
            .extend(Some(self.root(layer)).filter(|at| *at != NONE));
        let mut tokens = subject.tokens();
        while !walk.now.is_empty() {
            let Some(token) = tokens.next() else {
                depth.open_from = usize::MAX;
                break;
            };
            depth.open_from += 1;
            let hash = self.token_hash(token);
            walk.next.clear();
            walk.visited += walk.now.len() as u64;
            for at in &walk.now {
                let node = &self.nodes[*at];
                let mut children = [node.star, NONE];
                if !node.literals.is_none() {
                    depth.named = depth.open_from;
                    children[1] = self.child(*at, token, hash);
                }
                walk.next
                    .extend(children.into_iter().filter(|at| *at != NONE));
            }
            std::mem::swap(&mut walk.now, &mut walk.next);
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
        let is_it = |key: u32| {
            let node = &self.nodes[key];
            node.parent == parent && node.token.as_slice() == token
        };
        let found = self.edges.find(edge_hash(parent, token_hash), is_it);
        found.unwrap_or(NONE)
    }

    /// Propagates a change in the `visits` of a child of `at` towards the root. 0 means that the
    /// child does not exist.
    fn child_changed(&mut self, mut at: u32, mut is_star: bool, mut before: u32, mut now: u32) {
        while at != NONE {
            let star = self.nodes[at].star;
            let behind_star = if star == NONE {
                0
            } else {
                self.nodes[star].visits
            };
            let node = &mut self.nodes[at];
            if !is_star {
                node.literals.change(before, now);
            }
            let sum = behind_star.saturating_add(node.literals.max());
            before = node.visits;
            now = sum.saturating_add(1);
            if before == now {
                return;
            }
            node.visits = now;
            is_star = node.is_star();
            at = node.parent;
        }
    }

    fn prune(&mut self, layer: Layer, mut at: u32) {
        while self.nodes[at].is_useless() {
            let Some(node) = self.nodes.remove(at) else {
                unreachable!("the node was just looked at");
            };
            let parent = node.parent;
            if parent == NONE {
                return self.set_root(layer, NONE);
            }
            let is_star = node.is_star();
            if is_star {
                self.nodes[parent].star = NONE;
            } else {
                let hash = edge_hash(parent, self.token_hash(node.token.as_slice()));
                self.edges.remove(hash, at);
            }
            // If the parent is about to be removed too, its `visits` need no update.
            let alone = &self.nodes[parent];
            let here = alone.here;
            let rest = alone.rest;
            let star = alone.star;
            let is_last = match &alone.literals {
                Literals::None => true,
                Literals::Equal { count, .. } => !is_star && *count == 1,
                Literals::Unequal(_) => false,
            };
            if here == NONE && rest == NONE && star == NONE && is_last {
                self.nodes[parent].literals = Literals::None;
            } else {
                return self.child_changed(parent, is_star, node.visits, 0);
            }
            at = parent;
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
