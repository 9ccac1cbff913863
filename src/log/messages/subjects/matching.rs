//! Matches patterns against the subject trie, without reassembling names. *Hot path.*
//!
//! A walk visits all children at a wildcard, and one child at any other token. It needs no stack,
//! because each node knows its parent and its next sibling.
//!
//! Invariant: siblings keep their order, and a new one is inserted first. A walk that pauses
//! therefore finds every subject that exists throughout the walk exactly once.

use super::node::{Node, NodePayload};
use super::pins::Pin;
use super::{NONE, SubjectId, Subjects};
use trunkline_base::subject;

/// Number of bytes that take as long to hash as one node takes to visit.
const TOKEN_BYTES_PER_VISIT: usize = 128;

/// The node that a walk visits next.
#[derive(Clone, Copy, Debug)]
pub(in crate::messages) struct WalkPosition {
    node: u32,
    depth: usize,
}

/// A [`WalkPosition`] that stays valid while the trie changes.
#[derive(Clone, Debug)]
pub(in crate::messages) struct Bookmark {
    position: WalkPosition,
    pin: Pin,
}

impl Subjects {
    /// Appends the subjects that match `pattern` to `found`. Each node costs one of `visits_left`,
    /// and a long token costs more. Returns `false` if they run out.
    pub(crate) fn find_matching(
        &self,
        pattern: &[u8],
        visits_left: &mut usize,
        found: &mut Vec<SubjectId>,
    ) -> bool {
        let position = self.walk(pattern, None, visits_left, |id, _| found.push(id));
        position.is_none() && *visits_left > 0
    }

    /// Calls `on_match` with every matching subject and the remaining visits. If `visits_left` runs
    /// out, returns where to resume.
    pub(in crate::messages) fn walk(
        &self,
        pattern: &[u8],
        from: Option<WalkPosition>,
        visits_left: &mut usize,
        mut on_match: impl FnMut(SubjectId, &mut usize),
    ) -> Option<WalkPosition> {
        let pattern_tokens: Vec<&[u8]> = subject::tokens(pattern).collect();
        let token_at = |depth: usize| pattern_tokens.get(depth).copied().unwrap_or(b">");
        let mut depth = from.map_or(0, |position| position.depth);
        let mut node_id = match from {
            Some(position) => position.node,
            None => self.first_matching_child(NONE, token_at(0), visits_left)?,
        };

        while *visits_left > 0 {
            *visits_left -= 1;
            let is_last_token = depth + 1 >= pattern_tokens.len();
            if is_last_token && self.state(SubjectId(node_id)).is_some() {
                on_match(SubjectId(node_id), visits_left);
            }

            // Descend if the pattern continues, or ends in `>`.
            if (!is_last_token || token_at(depth) == b">")
                && let Some(child) =
                    self.first_matching_child(node_id, token_at(depth + 1), visits_left)
            {
                node_id = child;
                depth += 1;
                continue;
            }

            // Otherwise, ascend to the nearest wildcard level that has another sibling.
            let mut node = &self.nodes[node_id];
            while node.next == NONE || !is_wildcard(token_at(depth)) {
                depth = depth.checked_sub(1)?;
                node = &self.nodes[node.parent];
            }
            node_id = node.next;
        }
        Some(WalkPosition {
            node: node_id,
            depth,
        })
    }

    /// The first child of `parent` that matches a token of a pattern.
    #[inline]
    fn first_matching_child(
        &self,
        parent: u32,
        token: &[u8],
        visits_left: &mut usize,
    ) -> Option<u32> {
        let first = self.first_child(parent);
        let node = self.nodes.get(first)?;
        if is_wildcard(token) {
            return Some(first);
        }

        *visits_left = visits_left.saturating_sub(token.len() / TOKEN_BYTES_PER_VISIT);
        // An only child is usually next to its parent in memory, while looking up its edge would
        // miss the cache.
        match node.next {
            NONE => self.tokens.equals(&node.token, token).then_some(first),
            _ => self.child(parent, token, self.hasher.hash_bytes(token)),
        }
    }

    pub(in crate::messages) fn bookmark(&self, position: WalkPosition) -> Bookmark {
        // A pin keeps a node in the trie. An empty node must keep its pin entry, even if released,
        // until a removal can prune the node.
        let is_needed =
            |node_id| self.nodes.get(node_id).map(Node::payload) != Some(NodePayload::Empty);
        // Sweep two entries for each pin that is added, so that released pins cannot accumulate.
        for _ in 0..2 {
            self.pins.sweep_one(is_needed);
        }

        let pin = self.pins.add(position.node);
        Bookmark { position, pin }
    }

    /// Resolves a bookmark. `None` if the whole trie has been replaced since.
    pub(in crate::messages) fn resume(&self, bookmark: &Bookmark) -> Option<WalkPosition> {
        let Bookmark { position, pin } = bookmark;
        self.pins.owns(position.node, pin).then_some(*position)
    }

    /// Whether a subject matches a pattern without `>`, comparing from the last token.
    #[inline]
    pub(in crate::messages) fn matches_from_end(&self, id: SubjectId, pattern: &[u8]) -> bool {
        let mut tokens = pattern.rsplit(|byte| *byte == b'.');
        let ancestor = tokens.try_fold(id.0, |node_id, token| {
            let node = self.nodes.get(node_id)?;
            (token == b"*" || self.tokens.equals(&node.token, token)).then_some(node.parent)
        });
        ancestor == Some(NONE)
    }
}

#[inline]
fn is_wildcard(token: &[u8]) -> bool {
    matches!(token, b"*" | b">")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};
    use trunkline_base::subject::Subject;

    fn add(subjects: &mut Subjects, name: &str, sequence: u64) -> SubjectId {
        subjects.add(Subject::new(name.as_bytes()).expect("a subject"), sequence)
    }

    #[test]
    fn a_pinned_node_goes_after_its_walk() {
        let mut subjects = Subjects::new(1);
        let ids = [("a.x", 1), ("b", 2), ("c", 3)]
            .map(|(name, node_id)| add(&mut subjects, name, node_id));
        let position = subjects.walk(b"a.*", None, &mut 1, |_, _| {});
        let bookmark = subjects.bookmark(position.expect("one visit is too few"));
        subjects.remove(ids[0], 1);
        subjects.remove(ids[1], 2);
        assert_eq!((subjects.nodes.len(), subjects.find(b"a.x")), (4, None));
        assert!(Subjects::new(1).resume(&bookmark).is_none());
        drop(bookmark);
        subjects.remove(ids[2], 3);
        assert!(subjects.nodes.len() == 1 && subjects.pins.is_empty());
    }

    proptest! {
        /// The walk pauses after each node, and a subject is added or removed in between.
        #[test]
        fn a_walk_finds_each_lasting_subject_once(
            names in proptest::collection::btree_set("[abc](\\.[abc]){0,2}", 0..30),
            changes in proptest::collection::vec("[abc](\\.[abc]){0,2}", 0..60),
            pattern in "([ab*](\\.[ab*]){0,2}(\\.>)?|>)",
        ) {
            let mut subjects = Subjects::new(7);
            let pattern = pattern.as_bytes();
            let is_wanted = |name: &String| subject::matches(pattern, name.as_bytes());
            let mut model = BTreeMap::new();
            for (name, sequence) in names.iter().zip(1..) {
                let id = add(&mut subjects, name, sequence);
                model.insert(name.clone(), (id, sequence));
                if !pattern.ends_with(b">") {
                    prop_assert_eq!(subjects.matches_from_end(id, pattern), is_wanted(name));
                }
            }
            let mut missing: BTreeSet<String> = names.into_iter().filter(is_wanted).collect();
            let mut changes = changes.into_iter().zip(100..);
            let mut from = None;
            let mut seen = BTreeSet::new();
            loop {
                let mut found = Vec::new();
                let position = subjects.walk(pattern, from, &mut 1, |id, _| found.push(id));
                for id in found {
                    let (name, _) = model.iter().find(|(_, it)| it.0 == id).expect("it exists");
                    prop_assert!(is_wanted(name) && seen.insert(name.clone()), "{}", name);
                    missing.remove(name);
                }
                let Some(position) = position else { break };
                let bookmark = subjects.bookmark(position);
                for (name, sequence) in changes.by_ref().take(3) {
                    missing.remove(&name);
                    if let Some((id, sequence)) = model.remove(&name) {
                        subjects.remove(id, sequence);
                    } else {
                        let id = add(&mut subjects, &name, sequence);
                        model.insert(name, (id, sequence));
                    }
                }
                from = Some(subjects.resume(&bookmark).expect("it is the same trie"));
            }
            prop_assert!(missing.is_empty(), "{:?}", missing);
        }
    }
}
