//! The subjects of a log, each with its number of messages, its first one and its last one. *Hot
//! path.*
//!
//! A trie of tokens, so that a pattern visits the matching part only. All edges are in one hash
//! table with (parent, token) as its key, and a node is one cache line. Siblings are linked,
//! because `*` and `>` need all children.
//!
//! Invariants
//! - First and last message of a subject are known at any time, without a search. Limits per
//!   subject remove the first one with each publish, and compare-and-set asks for the last one.
//! - For this, subjects of up to [`LISTED_MAX`] messages have a list of those between first and
//!   last. Subjects with more are *dense*: a search from one message to the next is short, and
//!   [`super::Log`] does it.
//! - A subject without messages is forgotten with the next change. So its name can still be read
//!   after the removal of its last message.

use super::Sequence;
use crate::buffers::is_oversized;
use std::collections::VecDeque;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::base::key_map::KeyMap;
use trunkline_configuration::base::key_table::KeyTable;
use trunkline_configuration::base::keyed::Keyed;
use trunkline_configuration::base::slab::Slab;
use trunkline_configuration::base::small_bytes::SmallBytes;
use trunkline_configuration::subject::{Subject, tokens};

/// Stands for a subject as long as the log has messages of it. Then the number may be used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubjectId(pub(super) u32);

impl SubjectId {
    /// Stands for no subject.
    pub(super) const NONE: SubjectId = SubjectId(NONE);
}

/// What a log knows about one subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubjectState {
    pub count: u64,
    pub first: Sequence,
    pub last: Sequence,
}

/// The end of a dense subject that a removal has left unknown: the log searches for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unknown {
    First,
    Last,
}

#[derive(Debug)]
pub(super) struct Subjects {
    nodes: Slab<Node>,
    edges: KeyTable,
    hasher: Keyed,
    /// The first node without a parent.
    top: u32,
    /// By subject with three messages or more, those between the first and the last one.
    between: KeyMap<u32, VecDeque<Sequence>>,
    len: usize,
    /// A subject that has lost its last message, or `NONE`.
    emptied: u32,
    /// About the memory of the nodes.
    bytes: usize,
    /// Nodes that have come or gone, and are not paid for.
    changes: usize,
}

#[derive(Debug)]
struct Node {
    token: SmallBytes<22>,
    parent: u32,
    child: u32,
    next: u32,
    previous: u32,
    state: SubjectState,
}

const NONE: u32 = u32::MAX;

/// Bytes that take as long to hash as a node takes to visit.
const TOKEN_BYTES_A_VISIT: usize = 128;

/// Messages of a subject, beside the first and the last, that are listed. At 8 bytes each, and a
/// removal moves half of them at most.
const LISTED_MAX: usize = 1024;

impl Subjects {
    pub(super) fn new(seed: u64) -> Subjects {
        Subjects {
            nodes: Slab::new(),
            edges: KeyTable::new(),
            hasher: Keyed::with_seed(seed),
            top: NONE,
            between: KeyMap::new(),
            len: 0,
            emptied: NONE,
            bytes: 0,
            changes: 0,
        }
    }

    /// Frees a part of the subjects of a log that has ended. Returns whether it was the last one.
    pub(super) fn free_some(&mut self) -> bool {
        self.nodes.drop_some()
    }

    /// The number of subjects with messages.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The work of changes since the last call. A node that comes or goes costs more than one that
    /// is visited.
    #[inline]
    pub(super) fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.changes) * 2 * price::NODE
    }

    /// About their memory, without the lists of messages. Few nodes may keep that of many.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
            .max(self.nodes.further_capacity() * size_of::<Node>())
    }

    pub(super) fn find(&self, subject: &[u8]) -> Option<SubjectId> {
        let mut at = NONE;
        for token in tokens(subject) {
            at = self.child(at, token, self.hasher.hash_bytes(token))?;
        }
        self.state(SubjectId(at)).map(|_| SubjectId(at))
    }

    /// `None` if the log has no message of it.
    pub(super) fn state(&self, id: SubjectId) -> Option<SubjectState> {
        let node = self.nodes.get(id.0)?;
        (node.state.count > 0).then_some(node.state)
    }

    /// Writes the name of a subject to `name`.
    pub(super) fn name(&self, id: SubjectId, name: &mut Vec<u8>) {
        name.clear();
        let mut at = id.0;
        while let Some(node) = self.nodes.get(at) {
            // From the last token to the first one, each backwards.
            if !name.is_empty() {
                name.push(b'.');
            }
            name.extend(node.token.as_slice().iter().rev());
            at = node.parent;
        }
        name.reverse();
    }

    /// Notes a message, which is the newest of the log.
    pub(super) fn add(&mut self, subject: Subject<'_>, sequence: Sequence) -> SubjectId {
        let at = self.node_of(subject);
        let state = &mut self.nodes[at].state;
        let before = *state;
        state.count += 1;
        state.last = sequence;
        match before.count {
            0 => {
                state.first = sequence;
                self.len += 1;
            }
            1 => {}
            2 => self.between.get_or_default(at).push_back(before.last),
            _ => {
                if let Some(between) = self.between.get_mut(at) {
                    between.push_back(before.last);
                    if between.len() > LISTED_MAX {
                        self.between.remove(at);
                    }
                }
            }
        }
        let id = SubjectId(at);
        if self.emptied != at {
            self.forget_emptied();
        }
        self.emptied = NONE;
        id
    }

    /// Notes the messages of a summary, which are the newest of the log. `None` if the subject has
    /// newer ones.
    pub(super) fn add_many(
        &mut self,
        subject: Subject<'_>,
        more: SubjectState,
    ) -> Option<SubjectId> {
        self.forget_emptied();
        let at = self.node_of(subject);
        self.between.remove(at);
        let state = &mut self.nodes[at].state;
        match state.count {
            0 => (*state, self.len) = (more, self.len + 1),
            _ if state.last >= more.first => return None,
            _ => (state.count, state.last) = (state.count + more.count, more.last),
        }
        Some(SubjectId(at))
    }

    /// Makes these subjects dense: their lists would grow with the messages on the disk.
    pub(super) fn drop_lists(&mut self, ids: impl Iterator<Item = SubjectId>) {
        for id in ids {
            self.between.remove(id.0);
        }
    }

    /// Finds the node of a subject, or makes it.
    #[inline]
    fn node_of(&mut self, subject: Subject<'_>) -> u32 {
        let mut at = NONE;
        for token in subject.tokens() {
            let hash = self.hasher.hash_bytes(token);
            at = match self.child(at, token, hash) {
                Some(child) => child,
                None => self.insert(at, token, hash),
            };
        }
        at
    }

    /// Notes that a message is gone.
    pub(super) fn remove(&mut self, id: SubjectId, sequence: Sequence) -> Option<Unknown> {
        self.forget_emptied();
        let node = self.nodes.get_mut(id.0)?;
        let state = &mut node.state;
        state.count -= 1;
        match state.count {
            0 => {
                self.len -= 1;
                self.emptied = id.0;
                return None;
            }
            1 => {
                if sequence == state.first {
                    state.first = state.last;
                } else {
                    state.last = state.first;
                }
                return None;
            }
            _ => {}
        }
        let between = self.between.get_mut(id.0);
        let unknown = match between {
            Some(between) => {
                if sequence == state.first {
                    state.first = between.pop_front()?;
                } else if sequence == state.last {
                    state.last = between.pop_back()?;
                } else if let Ok(index) = between.binary_search(&sequence) {
                    between.remove(index);
                }
                if is_oversized(between.len(), between.capacity()) {
                    between.shrink_to(between.len() * 2);
                }
                None
            }
            None if sequence == state.first => Some(Unknown::First),
            None if sequence == state.last => Some(Unknown::Last),
            None => None,
        };
        if state.count == 2 {
            self.between.remove(id.0);
        }
        unknown
    }

    /// Notes that `count` messages of a subject are gone. Returns its state if others are left.
    /// The log must then search for the ends that are gone.
    pub(super) fn remove_many(&mut self, id: SubjectId, count: u64) -> Option<SubjectState> {
        self.forget_emptied();
        self.between.remove(id.0);
        let state = &mut self.nodes[id.0].state;
        assert!(state.count >= count, "a subject loses only what it has");
        state.count -= count;
        if state.count == 0 {
            self.len -= 1;
            self.emptied = id.0;
        }
        self.state(id)
    }

    /// What the search after [`Subjects::remove`] has found.
    pub(super) fn found(&mut self, id: SubjectId, end: Unknown, sequence: Sequence) {
        if let Some(node) = self.nodes.get_mut(id.0) {
            match end {
                Unknown::First => node.state.first = sequence,
                Unknown::Last => node.state.last = sequence,
            }
        }
    }

    /// Adds the subjects that match `pattern` to `found`. Each node takes one of `visits`, and a
    /// long token more. Returns `false` if they do not suffice.
    pub(super) fn matching(
        &self,
        pattern: &[u8],
        visits: &mut usize,
        found: &mut Vec<SubjectId>,
    ) -> bool {
        let wanted: Vec<&[u8]> = tokens(pattern).collect();
        // Nodes whose children are looked at, each with the place of their token.
        let mut waiting = vec![(NONE, 0)];
        while let Some((parent, depth)) = waiting.pop() {
            let token = wanted.get(depth).copied().unwrap_or(b">");
            let is_last = depth + 1 >= wanted.len();
            let (is_rest, is_literal) = (token == b">", token != b">" && token != b"*");
            let mut at = match is_literal {
                true => {
                    *visits = visits.saturating_sub(token.len() / TOKEN_BYTES_A_VISIT);
                    self.child(parent, token, self.hasher.hash_bytes(token))
                }
                false => Some(self.first_child(parent)),
            };
            if *visits == 0 {
                return false;
            }
            while let Some(node) = at.and_then(|at| self.nodes.get(at)) {
                let id = at.unwrap_or(NONE);
                let Some(left) = visits.checked_sub(1) else {
                    return false;
                };
                *visits = left;
                if is_last && node.state.count > 0 {
                    found.push(SubjectId(id));
                }
                if (is_rest || !is_last) && node.child != NONE {
                    waiting.push((id, depth + 1));
                }
                at = (!is_literal).then_some(node.next);
            }
        }
        true
    }

    /// The subjects among the nodes from `from` on, at most `count` nodes, and the node to go on
    /// with.
    pub(super) fn slice(&self, from: u32, count: u32) -> (impl Iterator<Item = SubjectId>, u32) {
        let end = self.nodes.bound().min(from.saturating_add(count));
        let ids = (from..end).map(SubjectId);
        (ids.filter(|id| self.state(*id).is_some()), end)
    }

    /// Whether [`Subjects::slice`] has nothing from `from` on.
    pub(super) fn is_end(&self, from: u32) -> bool {
        from >= self.nodes.bound()
    }

    fn first_child(&self, parent: u32) -> u32 {
        self.nodes.get(parent).map_or(self.top, |node| node.child)
    }

    #[inline]
    fn child(&self, parent: u32, token: &[u8], token_hash: u64) -> Option<u32> {
        let is_it = |key: u32| {
            let node = &self.nodes[key];
            node.parent == parent && node.token.as_slice() == token
        };
        self.edges.find(edge_hash(parent, token_hash), is_it)
    }

    fn insert(&mut self, parent: u32, token: &[u8], token_hash: u64) -> u32 {
        self.changes += 1;
        self.bytes += node_bytes(token);
        let next = self.first_child(parent);
        let key = self.nodes.insert(Node {
            token: SmallBytes::new(token),
            parent,
            child: NONE,
            next,
            previous: NONE,
            state: SubjectState {
                count: 0,
                first: 0,
                last: 0,
            },
        });
        if let Some(next) = self.nodes.get_mut(next) {
            next.previous = key;
        }
        self.set_first_child(parent, key);
        self.edges.insert(edge_hash(parent, token_hash), key);
        key
    }

    fn set_first_child(&mut self, parent: u32, child: u32) {
        match self.nodes.get_mut(parent) {
            Some(parent) => parent.child = child,
            None => self.top = child,
        }
    }

    /// Removes the nodes of a subject without messages that no other subject needs.
    fn forget_emptied(&mut self) {
        let mut at = std::mem::replace(&mut self.emptied, NONE);
        let is_needed = |node: &Node| node.state.count > 0 || node.child != NONE;
        while self.nodes.get(at).is_some_and(|node| !is_needed(node)) {
            let Some(node) = self.nodes.remove(at) else {
                return;
            };
            self.changes += 1;
            self.bytes -= node_bytes(node.token.as_slice());
            let token_hash = self.hasher.hash_bytes(node.token.as_slice());
            self.edges.remove(edge_hash(node.parent, token_hash), at);
            if let Some(next) = self.nodes.get_mut(node.next) {
                next.previous = node.previous;
            }
            match self.nodes.get_mut(node.previous) {
                Some(previous) => previous.next = node.next,
                None => self.set_first_child(node.parent, node.next),
            }
            at = node.parent;
        }
    }
}

/// A node with its edge. A short token is in the node, but counts too.
fn node_bytes(token: &[u8]) -> usize {
    size_of::<Node>() + 16 + token.len()
}

/// The hash of an edge. The token's hash is keyed, so a client cannot make edges collide.
#[inline]
fn edge_hash(parent: u32, token_hash: u64) -> u64 {
    token_hash ^ u64::from(parent).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use trunkline_configuration::subject::matches;

    fn name(subjects: &Subjects, id: SubjectId) -> String {
        let mut name = Vec::new();
        subjects.name(id, &mut name);
        String::from_utf8(name).expect("text")
    }

    #[test]
    fn a_node_is_one_cache_line() {
        assert_eq!(size_of::<Node>(), 64);
    }

    #[test]
    fn a_subject_keeps_its_name_until_the_next_change() {
        let mut subjects = Subjects::new(1);
        let id = subjects.add(Subject::new(b"a.b").expect("a subject"), 1);
        subjects.remove(id, 1);
        assert_eq!((subjects.len(), name(&subjects, id).as_str()), (0, "a.b"));
        assert_eq!(subjects.find(b"a.b"), None);
        subjects.add(Subject::new(b"a.c").expect("a subject"), 2);
        assert_eq!(subjects.nodes.len(), 2);
    }

    proptest! {
        /// Against a map of lists. Names share tokens, and some are the beginning of others.
        #[test]
        fn behaves_like_a_map_of_lists(
            operations in proptest::collection::vec((0u8..3, "[ab](\\.[abc]){0,2}", any::<prop::sample::Index>()), 1..200),
            pattern in "([ab*](\\.[abc*]){0,2}(\\.>)?|>)",
        ) {
            let mut subjects = Subjects::new(7);
            let mut model: BTreeMap<String, Vec<Sequence>> = BTreeMap::new();
            let mut last = 0;
            for (kind, subject, index) in operations {
                if kind > 0 {
                    last += 1;
                    subjects.add(Subject::new(subject.as_bytes()).expect("a subject"), last);
                    model.entry(subject).or_default().push(last);
                } else if let Some((subject, sequences)) = model.iter_mut().nth(index.index(7)) {
                    let id = subjects.find(subject.as_bytes()).expect("it has messages");
                    let sequence = sequences.remove(index.index(sequences.len()));
                    prop_assert_eq!(subjects.remove(id, sequence), None);
                    model.retain(|_, sequences| !sequences.is_empty());
                }
                prop_assert_eq!(subjects.len(), model.len());
                for (subject, sequences) in &model {
                    let id = subjects.find(subject.as_bytes()).expect("it has messages");
                    let state = subjects.state(id).expect("it has messages");
                    prop_assert_eq!(state.count, sequences.len() as u64);
                    prop_assert_eq!(Some(&state.first), sequences.first());
                    prop_assert_eq!(Some(&state.last), sequences.last());
                }
            }
            let mut found = Vec::new();
            prop_assert!(subjects.matching(pattern.as_bytes(), &mut 1000, &mut found));
            let mut found: Vec<String> = found.into_iter().map(|id| name(&subjects, id)).collect();
            found.sort();
            let wanted = |subject: &&String| matches(pattern.as_bytes(), subject.as_bytes());
            prop_assert_eq!(found, model.keys().filter(wanted).cloned().collect::<Vec<_>>());
            let (all, end) = subjects.slice(0, 1000);
            prop_assert_eq!(all.count(), model.len());
            prop_assert!(subjects.is_end(end));
        }
    }
}
