//! An index from subject patterns to their owners, used for stream subjects and consumer filters.
//! *Hot path and control path.*
//!
//! It is a trie of tokens, and a search visits only the branches that can match. Unlike the trie in
//! `interest`, it can also find the patterns that overlap another pattern, which requires each node
//! to list its children. Nodes live in a slab, because nested nodes would be dropped recursively,
//! to a depth that a client controls.
//!
//! Patterns with many `*` tokens can force every comparison to visit every node, and no data
//! structure avoids that. A `Comparison` therefore has a work limit, and a configuration that
//! exceeds it is rejected.

use super::errors::{ApiError, STREAM_INVALID_CONFIG};
use hashbrown::HashMap;
use trunkline_base::budget::{Meter, MeterLimit, cost};
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_base::subject::tokens;
use trunkline_log::buffers::is_oversized;

/// Maximum total number of tokens in a stream's subjects or a consumer's filters. Each may become a
/// node of about 200 bytes. nats-server has no limit.
pub const TOKENS_MAX: usize = 16_384;

/// Maximum number of nodes that the comparisons for one configuration may visit, which takes about
/// 10 ms.
const COMPARED_NODES_MAX: usize = 1 << 18;

/// A set of patterns, each with the IDs of its owners.
#[derive(Debug, Default)]
pub struct Patterns {
    nodes: Slab<Node>,
    /// The root node, or `None` if the set is empty.
    root: Option<u32>,
}

#[derive(Debug, Default)]
struct Node {
    /// The children by token, including `*` and `>`.
    children: HashMap<Box<[u8]>, u32, KeyedHasher>,
    /// The owners of the pattern that ends at this node.
    owners: Vec<u32>,
    /// The children for `*` and `>`, cached because every search needs them.
    star_child: Option<u32>,
    tail_child: Option<u32>,
}

impl Node {
    /// Keeps `star_child` and `tail_child` in sync when the child for `token` changes.
    fn update_wildcard_child(&mut self, token: &[u8], child: Option<u32>) {
        match token {
            b"*" => self.star_child = child,
            b">" => self.tail_child = child,
            _ => {}
        }
    }
}

/// Reusable buffers for finding the patterns that match a subject.
#[derive(Debug, Default)]
pub struct Search {
    /// The nodes still to visit, each with the offset of its token in the subject.
    branches: Vec<(u32, usize)>,
    owners: Vec<u32>,
}

/// The work limit shared by all overlap searches for one configuration.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    meter: &'a Meter,
    limit: MeterLimit,
}

impl<'a> Comparison<'a> {
    /// Starts a comparison whose work is charged to `meter`.
    pub fn new(meter: &'a Meter) -> Comparison<'a> {
        let limit = meter.limit_after(COMPARED_NODES_MAX * cost::NODE);
        Comparison { meter, limit }
    }

    /// Starts a comparison without a limit, for a configuration that was accepted before. A restart
    /// loads streams in a different order, so the same comparison could otherwise exceed the limit.
    pub fn unlimited(meter: &'a Meter) -> Comparison<'a> {
        let limit = meter.limit_after(usize::MAX / 2);
        Comparison { meter, limit }
    }

    /// Charges the cost of examining `bytes`.
    ///
    /// # Errors
    /// Fails once the limit is reached.
    pub(super) fn charge(&self, bytes: &[u8]) -> Result<(), ApiError> {
        self.meter.count(node_cost(bytes));
        if self.meter.has_reached(self.limit) {
            Err(unsupported_error("so many wildcards to compare"))
        } else {
            Ok(())
        }
    }
}

/// Rejects patterns with more than [`TOKENS_MAX`] tokens in total.
pub(super) fn check_size<'a>(patterns: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
    let mut all_tokens = patterns.flat_map(|pattern| tokens(pattern.as_bytes()));
    match all_tokens.nth(TOKENS_MAX) {
        Some(_) => Err(unsupported_error(&format!(
            "subjects of more than {TOKENS_MAX} tokens in all"
        ))),
        None => Ok(()),
    }
}

/// Builds the error for a configuration that exceeds a limit which nats-server does not have.
pub(super) fn unsupported_error(feature: &str) -> ApiError {
    STREAM_INVALID_CONFIG.with(format_args!("{feature} are not supported by this server"))
}

fn node_cost(token: &[u8]) -> usize {
    cost::NODE + token.len() / cost::SUBJECT_BYTES
}

impl Patterns {
    /// Builds a set in which each pattern's owner is its index in `list`.
    pub(super) fn from_indexed<'a>(list: impl Iterator<Item = &'a str>) -> Patterns {
        let mut patterns = Patterns::default();
        for (pattern, owner) in list.zip(0..) {
            patterns.insert(pattern.as_bytes(), owner);
        }
        patterns
    }

    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// Returns the bytes of vacant slab slots, which stay allocated while other nodes remain.
    pub fn unused_bytes(&self) -> usize {
        self.nodes.extra_capacity().saturating_sub(self.nodes.len()) * size_of::<Node>()
    }

    pub fn insert(&mut self, pattern: &[u8], owner: u32) {
        let nodes = &mut self.nodes;
        let mut node_id = *self
            .root
            .get_or_insert_with(|| nodes.insert(Node::default()));
        for token in tokens(pattern) {
            node_id = nodes[node_id]
                .children
                .get(token)
                .copied()
                .unwrap_or_else(|| {
                    let child = nodes.insert(Node::default());
                    nodes[node_id].children.insert(token.into(), child);
                    nodes[node_id].update_wildcard_child(token, Some(child));
                    child
                });
        }
        nodes[node_id].owners.push(owner);
    }

    /// Removes one occurrence of `owner` from a pattern, and prunes the nodes that are no longer
    /// needed.
    pub fn remove(&mut self, pattern: &[u8], owner: u32) {
        let Some(mut node_id) = self.root else { return };
        let mut path = Vec::new();
        for token in tokens(pattern) {
            let Some(child) = self.nodes[node_id].children.get(token) else {
                return;
            };
            path.push((node_id, token));
            node_id = *child;
        }
        let owners = &mut self.nodes[node_id].owners;
        if let Some(index) = owners.iter().position(|other| *other == owner) {
            owners.remove(index);
        }
        while self.nodes[node_id].owners.is_empty() && self.nodes[node_id].children.is_empty() {
            let Some((parent, token)) = path.pop() else {
                *self = Patterns::default();
                return;
            };
            self.nodes.remove(node_id);
            self.nodes[parent].update_wildcard_child(token, None);
            let children = &mut self.nodes[parent].children;
            children.remove(token);
            if is_oversized(children.len(), children.capacity()) {
                children.shrink_to(children.len() * 2);
            }
            node_id = parent;
        }
    }

    /// Returns the owners of the patterns that match `subject`, without duplicates.
    pub fn matching(&self, subject: &[u8], meter: &Meter) -> Vec<u32> {
        let mut search = Search::default();
        self.search(subject, &mut search, meter);
        search.owners
    }

    /// Like [`Patterns::matching`], but reuses the buffers in `search`.
    pub fn search<'a>(&self, subject: &[u8], search: &'a mut Search, meter: &Meter) -> &'a [u32] {
        let Search { branches, owners } = search;
        owners.clear();

        let mut current = self.root.map(|root| (root, 0));
        while let Some((node_id, offset)) = current.take().or_else(|| branches.pop()) {
            let node = &self.nodes[node_id];
            // An offset past the end means that all tokens have matched.
            let Some(rest) = subject.get(offset..) else {
                owners.extend(node.owners.iter().copied());
                continue;
            };

            meter.count(cost::NODE);
            if let Some(tail_child) = node.tail_child {
                owners.extend(self.nodes[tail_child].owners.iter().copied());
            }
            let non_tail_children = node.children.len() - usize::from(node.tail_child.is_some());
            if non_tail_children == 0 {
                continue;
            }

            let token = tokens(rest).next().unwrap_or_default();
            meter.count(token.len() / cost::SUBJECT_BYTES);
            let next_offset = offset + token.len() + 1;
            current = node.star_child.map(|star_child| (star_child, next_offset));
            // A subject may contain `*` and `>` as literal tokens.
            if non_tail_children > usize::from(node.star_child.is_some())
                && !matches!(token, b"*" | b">")
                && let Some(child) = node.children.get(token)
            {
                branches.extend(current.replace((*child, next_offset)));
            }
        }

        if owners.len() > 1 {
            owners.sort_unstable();
            owners.dedup();
        }
        owners
    }

    /// Calls `predicate` for the owners of all patterns that overlap `pattern`, in no particular
    /// order, until `predicate` returns `true`. Returns whether that happened.
    ///
    /// # Errors
    /// Fails if the comparison reaches its limit, or if `predicate` fails.
    pub fn any_overlapping(
        &self,
        pattern: &[u8],
        comparison: Comparison<'_>,
        mut predicate: impl FnMut(u32) -> Result<bool, ApiError>,
    ) -> Result<bool, ApiError> {
        let query: Vec<&[u8]> = tokens(pattern).collect();
        // A trailing `>` also matches all further tokens.
        let tail_wildcard = query.last().copied().filter(|last| *last == b">");

        // The nodes to visit, each with the number of tokens of `pattern` consumed so far.
        let mut stack: Vec<(u32, usize)> = self.root.map(|root| (root, 0)).into_iter().collect();
        while let Some((node_id, depth)) = stack.pop() {
            let Node {
                children, owners, ..
            } = &self.nodes[node_id];
            let token = query.get(depth).copied();
            comparison.charge(token.unwrap_or_default())?;

            if token.is_none() {
                for owner in owners {
                    if predicate(*owner)? {
                        return Ok(true);
                    }
                }
            }

            let Some(token) = token.or(tail_wildcard) else {
                continue;
            };
            // A stored `>` matches all remaining tokens of `pattern`.
            let next_entry = |child_token: &[u8], child: u32| match child_token {
                b">" => (child, query.len()),
                _ => (child, depth + 1),
            };
            if matches!(token, b"*" | b">") {
                comparison.meter.count(children.len());
                stack.extend(
                    children
                        .iter()
                        .map(|(child_token, child)| next_entry(child_token, *child)),
                );
            } else {
                let candidates = [token, b"*", b">"].into_iter();
                stack.extend(candidates.filter_map(|candidate| {
                    Some(next_entry(candidate, *children.get(candidate)?))
                }));
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use trunkline_base::subject::{intersection, matches};

    const PATTERN: &str = "(a|b|\\*)(\\.(a|b|\\*)){0,2}(\\.>)?|>";

    fn overlapping(patterns: &Patterns, pattern: &str) -> Result<Vec<u32>, ApiError> {
        let meter = Meter::default();
        let mut found = Vec::new();
        patterns.any_overlapping(pattern.as_bytes(), Comparison::new(&meter), |owner| {
            found.push(owner);
            Ok(false)
        })?;
        found.sort_unstable();
        Ok(found)
    }

    proptest! {
        /// The reference model checks every pattern in turn.
        #[test]
        fn searches_find_what_comparisons_find(
            list in prop::collection::vec(PATTERN, 0..12),
            removed in 0..6_u32,
            subject in "(a|b|\\*|>)(\\.(a|b|\\*|>)){0,3}",
            pattern in PATTERN,
        ) {
            let mut patterns = Patterns::from_indexed(list.iter().map(String::as_str));
            let all_tokens = || list.iter().map(String::as_bytes).zip(0..);
            all_tokens().take(removed as usize).for_each(|(candidate, owner)| patterns.remove(candidate, owner));
            let expected = |predicate: &dyn Fn(&[u8]) -> bool| -> Vec<u32> {
                let found = all_tokens().filter(|(candidate, owner)| *owner >= removed && predicate(candidate));
                found.map(|(_, owner)| owner).collect()
            };
            prop_assert_eq!(
                patterns.matching(subject.as_bytes(), &Meter::default()),
                expected(&|candidate| matches(candidate, subject.as_bytes()))
            );
            prop_assert_eq!(
                overlapping(&patterns, &pattern),
                Ok(expected(&|candidate| intersection(candidate, pattern.as_bytes()).is_some()))
            );
            all_tokens().for_each(|(candidate, owner)| patterns.remove(candidate, owner));
            prop_assert!(patterns.is_empty());
        }
    }

    #[test]
    fn nodes_go_with_their_last_pattern() {
        let mut patterns = Patterns::from_indexed(["a.b", "a.*.c.>"].into_iter());
        patterns.remove(b"a.*.c.>", 1);
        assert_eq!(patterns.nodes.len(), 3);
    }

    #[test]
    fn tokens_are_limited_in_all() {
        let half = vec!["*"; TOKENS_MAX / 2].join(".");
        assert_eq!(check_size([&*half, &half].into_iter()), Ok(()));
        assert!(check_size([&*half, &half, "a"].into_iter()).is_err());
    }

    #[test]
    fn a_comparison_ends_at_its_limit() {
        let list: Vec<String> = (0..COMPARED_NODES_MAX / 4).map(|n| n.to_string()).collect();
        let patterns = Patterns::from_indexed(list.iter().map(String::as_str));
        let meter = Meter::default();
        let searches = |comparison| {
            let search = |_: &u32| patterns.any_overlapping(b"*.x", comparison, |_| Ok(false));
            (0..8).take_while(|number| search(number).is_ok()).count()
        };
        assert_eq!(searches(Comparison::new(&meter)), 3);
        assert_eq!(searches(Comparison::unlimited(&meter)), 8);
    }
}
