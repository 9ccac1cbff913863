//! Patterns with their owners: the subjects of streams, and the filters of consumers. *Both paths.*
//!
//! Unlike the trie of `interest`, this one also finds the patterns that overlap a pattern, for
//! which each node must be able to list its children.
//!
//! A trie of tokens, of which a search visits only the branches that can match. Its nodes are in a
//! slab, because nested ones would be dropped by recursion, as deep as a client likes.
//!
//! Patterns with `*` in many places can make every comparison visit every node, and no structure
//! avoids that. So a `Comparison` has a limit, and the configuration that needs more is refused.

use super::errors::{ApiError, STREAM_INVALID_CONFIG};
use hashbrown::HashMap;
use trunkline_base::budget::{Mark, Meter, price};
use trunkline_base::keyed::Keyed;
use trunkline_base::slab::Slab;
use trunkline_base::subject::tokens;
use trunkline_log::buffers::is_oversized;

/// Tokens of all subjects of a stream, or of all filters of a consumer. Each may become a node of
/// some 200 bytes. nats-server has no limit.
pub const TOKENS_MAX: usize = 16_384;

/// Nodes that the comparisons for one configuration may visit: some 10 ms.
const COMPARED_NODES_MAX: usize = 1 << 18;

/// Patterns, each with the numbers of its owners.
#[derive(Debug, Default)]
pub struct Patterns {
    nodes: Slab<Node>,
    /// `None` without patterns.
    top: Option<u32>,
}

#[derive(Debug, Default)]
struct Node {
    /// By token; `*` and `>` are among them.
    next: HashMap<Box<[u8]>, u32, Keyed>,
    /// Of the pattern that ends here.
    owners: Vec<u32>,
    /// The children for `*` and `>` again, which each search needs.
    any: Option<u32>,
    open: Option<u32>,
}

impl Node {
    /// Follows a change of the child for a token.
    fn note_child(&mut self, token: &[u8], child: Option<u32>) {
        match token {
            b"*" => self.any = child,
            b">" => self.open = child,
            _ => {}
        }
    }
}

/// The buffers of a search for the patterns that match a subject.
#[derive(Debug, Default)]
pub struct Search {
    /// Nodes that are still to be visited, each with the place of its token in the subject.
    branches: Vec<(u32, usize)>,
    owners: Vec<u32>,
}

/// The searches for overlapping patterns that one configuration needs.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    meter: &'a Meter,
    end: Mark,
}

impl<'a> Comparison<'a> {
    /// Its work is counted in `meter`.
    pub fn new(meter: &'a Meter) -> Comparison<'a> {
        let end = meter.after(COMPARED_NODES_MAX * price::NODE);
        Comparison { meter, end }
    }

    /// For what was accepted once: after a restart, streams come in another order.
    pub fn unlimited(meter: &'a Meter) -> Comparison<'a> {
        let end = meter.after(usize::MAX / 2);
        Comparison { meter, end }
    }

    /// Counts one look at these bytes.
    ///
    /// # Errors
    /// At the limit.
    pub(super) fn look_at(&self, bytes: &[u8]) -> Result<(), ApiError> {
        self.meter.count(price_of_node(bytes));
        if self.meter.has_reached(self.end) {
            Err(unsupported("so many wildcards to compare"))
        } else {
            Ok(())
        }
    }
}

/// Refuses patterns with more than [`TOKENS_MAX`] tokens in all.
pub(super) fn check_size<'a>(patterns: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
    let mut all = patterns.flat_map(|pattern| tokens(pattern.as_bytes()));
    match all.nth(TOKENS_MAX) {
        Some(_) => Err(unsupported(&format!(
            "subjects of more than {TOKENS_MAX} tokens in all"
        ))),
        None => Ok(()),
    }
}

/// The error for a configuration beyond a limit that nats-server does not have.
pub(super) fn unsupported(what: &str) -> ApiError {
    STREAM_INVALID_CONFIG.with(format_args!("{what} are not supported by this server"))
}

fn price_of_node(token: &[u8]) -> usize {
    price::NODE + token.len() / price::SUBJECT_BYTES
}

impl Patterns {
    /// The owner of each pattern is its place in the list.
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

    /// Memory of nodes that are gone, which the others keep.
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
                nodes[at].note_child(token, Some(child));
                child
            });
        }
        nodes[at].owners.push(owner);
    }

    /// Removes an owner of a pattern once, and the nodes that no other pattern needs.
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
            self.nodes[parent].note_child(token, None);
            let next = &mut self.nodes[parent].next;
            next.remove(token);
            if is_oversized(next.len(), next.capacity()) {
                next.shrink_to(next.len() * 2);
            }
            at = parent;
        }
    }

    /// The owners of the patterns that match `subject`, each once.
    pub fn matching(&self, subject: &[u8], meter: &Meter) -> Vec<u32> {
        let mut search = Search::default();
        self.search(subject, &mut search, meter);
        search.owners
    }

    /// [`Patterns::matching`] in buffers that are used again.
    pub fn search<'a>(&self, subject: &[u8], search: &'a mut Search, meter: &Meter) -> &'a [u32] {
        let Search { branches, owners } = search;
        owners.clear();
        let mut next = self.top.map(|top| (top, 0));
        while let Some((at, from)) = next.take().or_else(|| branches.pop()) {
            let node = &self.nodes[at];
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
            // A subject may have `*` and `>` as ordinary tokens.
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

    /// Asks `is_it` about the owners of all patterns that have a subject in common with `pattern`,
    /// in no order, until it says yes. Returns whether it did.
    ///
    /// # Errors
    /// At the limit of the comparison, and those of `is_it`.
    pub fn any_overlapping(
        &self,
        pattern: &[u8],
        comparison: Comparison<'_>,
        mut is_it: impl FnMut(u32) -> Result<bool, ApiError>,
    ) -> Result<bool, ApiError> {
        let wanted: Vec<&[u8]> = tokens(pattern).collect();
        // A last `>` stands for all further tokens, too.
        let open_end = wanted.last().copied().filter(|last| *last == b">");
        // Nodes, each with the number of tokens of `pattern` that lead to it.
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
        /// The model compares with each pattern.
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
