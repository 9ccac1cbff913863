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
use trunkline_base::budget::{Mark, Meter, price};
use trunkline_base::keyed::Keyed;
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
    top: Option<u32>,
}

#[derive(Debug, Default)]
struct Node {
    /// The children by token, including `*` and `>`.
    next: HashMap<Box<[u8]>, u32, Keyed>,
    /// The owners of the pattern that ends at this node.
    owners: Vec<u32>,
    /// The children for `*` and `>`, cached because every search needs them.
    any: Option<u32>,
    open: Option<u32>,
}

impl Node {
    /// Keeps `any` and `open` in sync when the child for `token` changes.
    fn update_wildcard_child(&mut self, token: &[u8], child: Option<u32>) {
        match token {
            b"*" => self.any = child,
            b">" => self.open = child,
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
    end: Mark,
}

impl<'a> Comparison<'a> {
    /// Starts a comparison whose work is charged to `meter`.
    pub fn new(meter: &'a Meter) -> Comparison<'a> {
        let end = meter.after(COMPARED_NODES_MAX * price::NODE);
        Comparison { meter, end }
    }

    /// Starts a comparison without a limit, for a configuration that was accepted before. A restart
    /// loads streams in a different order, so the same comparison could otherwise exceed the limit.
    pub fn unlimited(meter: &'a Meter) -> Comparison<'a> {
        let end = meter.after(usize::MAX / 2);
        Comparison { meter, end }
    }

    /// Charges the cost of examining `bytes`.
    ///
    /// # Errors
    /// Fails once the limit is reached.
    pub(super) fn look_at(&self, bytes: &[u8]) -> Result<(), ApiError> {
        self.meter.count(node_cost(bytes));
        if self.meter.has_reached(self.end) {
            Err(unsupported("so many wildcards to compare"))
        } else {
            Ok(())
        }
    }
}

/// Rejects patterns with more than [`TOKENS_MAX`] tokens in total.
pub(super) fn check_size<'a>(patterns: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
    let mut all = patterns.flat_map(|pattern| tokens(pattern.as_bytes()));
    match all.nth(TOKENS_MAX) {
        Some(_) => Err(unsupported(&format!(
            "subjects of more than {TOKENS_MAX} tokens in all"
        ))),
        None => Ok(()),
    }
}

/// Builds the error for a configuration that exceeds a limit which nats-server does not have.
pub(super) fn unsupported(what: &str) -> ApiError {
    STREAM_INVALID_CONFIG.with(format_args!("{what} are not supported by this server"))
}

fn node_cost(token: &[u8]) -> usize {
    price::NODE + token.len() / price::SUBJECT_BYTES
}

impl Patterns {
    /// Builds a set in which each pattern's owner is its index in `list`.
    pub(super) fn numbered<'a>(list: impl Iterator<Item = &'a str>) -> Patterns {
        let mut patterns = Patterns::default();
        for (pattern, owner) in list.zip(0..) {
            patterns.insert(pattern.as_bytes(), owner);
        }
        patterns
    }

    pub fn is_empty(&self) -> bool {
        self.top.is_none()
    }

    /// Returns the bytes of vacant slab slots, which stay allocated while other nodes remain.
    pub fn unused_bytes(&self) -> usize {
        self.nodes
            .further_capacity()
            .saturating_sub(self.nodes.len())
            * size_of::<Node>()
    }

    pub fn insert(&mut self, pattern: &[u8], owner: u32) {
        let nodes = &mut self.nodes;
        let mut at = *self
            .top
            .get_or_insert_with(|| nodes.insert(Node::default()));
        for token in tokens(pattern) {
            at = nodes[at].next.get(token).copied().unwrap_or_else(|| {
                let child = nodes.insert(Node::default());
                nodes[at].next.insert(token.into(), child);
                nodes[at].update_wildcard_child(token, Some(child));
                child
            });
        }
        nodes[at].owners.push(owner);
    }

    /// Removes one occurrence of `owner` from a pattern, and prunes the nodes that are no longer
    /// needed.
    pub fn remove(&mut self, pattern: &[u8], owner: u32) {
        let Some(mut at) = self.top else { return };
        let mut path = Vec::new();
        for token in tokens(pattern) {
            let Some(child) = self.nodes[at].next.get(token) else {
                return;
            };
            path.push((at, token));
            at = *child;
        }
        let owners = &mut self.nodes[at].owners;
        if let Some(place) = owners.iter().position(|other| *other == owner) {
            owners.remove(place);
        }
        while self.nodes[at].owners.is_empty() && self.nodes[at].next.is_empty() {
            let Some((parent, token)) = path.pop() else {
                *self = Patterns::default();
                return;
            };
            self.nodes.remove(at);
            self.nodes[parent].update_wildcard_child(token, None);
            let next = &mut self.nodes[parent].next;
            next.remove(token);
            if is_oversized(next.len(), next.capacity()) {
                next.shrink_to(next.len() * 2);
            }
            at = parent;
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
        let mut next = self.top.map(|top| (top, 0));
        while let Some((at, from)) = next.take().or_else(|| branches.pop()) {
            let node = &self.nodes[at];
            // An offset past the end means that all tokens have matched.
            let Some(rest) = subject.get(from..) else {
                owners.extend(node.owners.iter().copied());
                continue;
            };
            meter.count(price::NODE);
            if let Some(open) = node.open {
                owners.extend(self.nodes[open].owners.iter().copied());
            }
            let others = node.next.len() - usize::from(node.open.is_some());
            if others == 0 {
                continue;
            }
            let token = tokens(rest).next().unwrap_or_default();
            meter.count(token.len() / price::SUBJECT_BYTES);
            let behind = from + token.len() + 1;
            next = node.any.map(|any| (any, behind));
            // A subject may contain `*` and `>` as literal tokens.
            if others > usize::from(node.any.is_some())
                && !matches!(token, b"*" | b">")
                && let Some(child) = node.next.get(token)
            {
                branches.extend(next.replace((*child, behind)));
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
        mut is_it: impl FnMut(u32) -> Result<bool, ApiError>,
    ) -> Result<bool, ApiError> {
        let wanted: Vec<&[u8]> = tokens(pattern).collect();
        // A trailing `>` also matches all further tokens.
        let open_end = wanted.last().copied().filter(|last| *last == b">");
        // The nodes to visit, each with the number of tokens of `pattern` consumed so far.
        let mut waiting: Vec<(u32, usize)> = self.top.map(|top| (top, 0)).into_iter().collect();
        while let Some((at, depth)) = waiting.pop() {
            let Node { next, owners, .. } = &self.nodes[at];
            let token = wanted.get(depth).copied();
            comparison.look_at(token.unwrap_or_default())?;
            if token.is_none() {
                for owner in owners {
                    if is_it(*owner)? {
                        return Ok(true);
                    }
                }
            }
            let Some(token) = token.or(open_end) else {
                continue;
            };
            // A stored `>` matches all remaining tokens of `pattern`.
            let step = |theirs: &[u8], child: u32| match theirs {
                b">" => (child, wanted.len()),
                _ => (child, depth + 1),
            };
            if matches!(token, b"*" | b">") {
                comparison.meter.count(next.len());
                waiting.extend(next.iter().map(|(theirs, child)| step(theirs, *child)));
            } else {
                let candidates = [token, b"*", b">"].into_iter();
                waiting.extend(candidates.filter_map(|one| Some(step(one, *next.get(one)?))));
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
            let mut patterns = Patterns::numbered(list.iter().map(String::as_str));
            let all = || list.iter().map(String::as_bytes).zip(0..);
            all().take(removed as usize).for_each(|(one, owner)| patterns.remove(one, owner));
            let expected = |is_it: &dyn Fn(&[u8]) -> bool| -> Vec<u32> {
                let found = all().filter(|(one, owner)| *owner >= removed && is_it(one));
                found.map(|(_, owner)| owner).collect()
            };
            prop_assert_eq!(
                patterns.matching(subject.as_bytes(), &Meter::default()),
                expected(&|one| matches(one, subject.as_bytes()))
            );
            prop_assert_eq!(
                overlapping(&patterns, &pattern),
                Ok(expected(&|one| intersection(one, pattern.as_bytes()).is_some()))
            );
            all().for_each(|(one, owner)| patterns.remove(one, owner));
            prop_assert!(patterns.is_empty());
        }
    }

    #[test]
    fn nodes_go_with_their_last_pattern() {
        let mut patterns = Patterns::numbered(["a.b", "a.*.c.>"].into_iter());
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
        let patterns = Patterns::numbered(list.iter().map(String::as_str));
        let meter = Meter::default();
        let searches = |comparison| {
            let search = |_: &u32| patterns.any_overlapping(b"*.x", comparison, |_| Ok(false));
            (0..8).take_while(|number| search(number).is_ok()).count()
        };
        assert_eq!(searches(Comparison::new(&meter)), 3);
        assert_eq!(searches(Comparison::unlimited(&meter)), 8);
    }
}
