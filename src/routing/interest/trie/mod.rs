//! Wildcard patterns, token by token. *Off the hot path*: used only when no answer is remembered.
//!
//! Unlike the other tries of patterns, this one bounds the cost of each walk when a pattern is
//! added, because a publish cannot be refused for the subscriptions of other clients.
//!
//! All edges of the trie are in one hash table with (parent, token) as its key. So a node takes the
//! memory of its token and a few words, however many children it has. Each layer that has patterns
//! has a root.
//!
//! A walk visits all nodes of one depth before it goes deeper. So nothing is recursive, each token
//! is hashed once, and the cache misses of one depth overlap.
//!
//! Invariants
//! - Every node knows how many nodes a walk visits at most from there on, for any subject: itself,
//!   those below its `*`, and those below the worst of its literal children. So patterns that would
//!   make walks too long are noticed when they are added ([`Trie::visits_max`]), and no walk needs
//!   a budget.
//! - One more pattern adds at most as many visits as it has tokens.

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

/// Which wildcard patterns exist, and which of them match a subject.
#[derive(Debug)]
pub(super) struct Trie {
    nodes: Slab<Node>,
    edges: KeyTable,
    /// By kind of layer and by account.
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
    /// How many nodes a walk visits at most from here on.
    visits: u32,
    literals: Literals,
    token: SmallBytes<14>,
}

/// How many literal children a node has, by their `visits`. The children of most nodes, even a
/// million of them, have the same number of visits.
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

/// The state of a walk. It is kept because its lists have memory.
#[derive(Debug, Default)]
pub(super) struct Walk {
    now: Vec<u32>,
    next: Vec<u32>,
    /// Nodes visited and recipients found since [`super::Interest::take_work`].
    pub(super) visited: u64,
    /// A node from which the last token leads on has children for literal tokens: for another last
    /// token other patterns may match. It stays `true` until the caller changes it.
    pub(super) names_last: bool,
    /// The last token has led to a node: for more tokens other patterns may match. It also stays.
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

    /// The `visits` of a child change. 0 stands for no child.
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

    /// How many nodes of a layer a walk visits at most.
    pub(super) fn visits_max(&self, layer: Layer) -> usize {
        match self.root(layer) {
            NONE => 0,
            root => self.nodes[root].visits as usize,
        }
    }

    /// Adds a pattern that is not in the layer.
    pub(super) fn insert(&mut self, layer: Layer, pattern: Pattern<'_>, id: PatternId) {
        let is_open_ended = pattern.is_open_ended();
        let depth = pattern.token_count() - usize::from(is_open_ended);
        let mut at = self.root(layer);
        if at == NONE {
            at = self.nodes.insert(Node::new(NONE, b"", 1));
            self.set_root(layer, at);
        }
        // The first node that is new, and where it was added.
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

    /// Removes a pattern that is in the layer, and the nodes that are not needed any more.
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

    /// How far the patterns of a layer look into a subject.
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

    /// The `visits` of a child of `at` have changed. 0 stands for no child.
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
            // A parent that is removed too needs no new `visits`.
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

/// [`KeyTable`] uses the upper half of a hash. There the edges of one token differ by parent.
#[inline]
fn edge_hash(parent: u32, token_hash: u64) -> u64 {
    token_hash ^ (u64::from(parent.wrapping_mul(0x9e37_79b1)) << 32)
}

#[cfg(test)]
mod tests;
