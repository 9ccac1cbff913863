//! A log's subjects, each with its message count, first message and last message. *Hot path.*
//!
//! Subjects form a trie of tokens, so that a pattern visits only the matching part. All edges are
//! in one hash table keyed by (parent, token), and a node is half a cache line. Siblings are
//! linked, because `*` and `>` need all children. Unlike the tries that route subscriptions, this
//! one holds literal subjects, possibly millions of them, and is searched with a pattern.
//!
//! Invariants:
//!
//! - A subject's first and last messages are always known without a search. Per-subject limits
//!   remove the first with each publish, and compare-and-set needs the last. The only exception is
//!   the first message of a subject in cold segments (see `cold.rs`).
//! - To that end, a subject with up to [`LIST_LEN_MAX`] messages keeps a list of the messages
//!   between its first and last. A subject with more is *dense* and has no list. Its messages are
//!   close together, so `Messages` finds the next one with a short search.
//! - A subject without messages is forgotten at the next change, so its name can still be read
//!   after its last message is removed. Its node stays longer if a walk has paused there.

mod matching;
mod node;
mod pins;
mod prefetch;
mod tokens;

use crate::Sequence;
use node::{Details, Node, NodePayload};
use pins::Pins;
use std::collections::VecDeque;
use tokens::Tokens;
use trunkline_base::budget::cost;
use trunkline_base::bytes::bytes_eq;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_base::subject::{self, Subject};

pub(super) use matching::Bookmark;

/// Identifies a subject for as long as the log has messages for it. The id may then be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubjectId(pub(crate) u32);

impl SubjectId {
    pub(crate) const NONE: SubjectId = SubjectId(NONE);
}

/// The count, first message and last message of one subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubjectState {
    pub count: u64,
    /// The first message. Only a lower bound if the subject has messages in cold segments. Other
    /// crates use `Messages::first_of`.
    pub(crate) first: Sequence,
    pub last: Sequence,
}

impl SubjectState {
    /// A lower bound on the subject's first message.
    pub fn first_lower_bound(self) -> Sequence {
        self.first
    }

    pub(crate) fn end(self, end: SubjectEnd) -> Sequence {
        match end {
            SubjectEnd::First => self.first,
            SubjectEnd::Last => self.last,
        }
    }

    pub(crate) fn single(sequence: Sequence) -> SubjectState {
        SubjectState {
            count: 1,
            first: sequence,
            last: sequence,
        }
    }

    /// Adds a message that follows all others.
    #[inline]
    pub(crate) fn push(&mut self, sequence: Sequence) {
        self.count += 1;
        self.last = sequence;
    }

    /// Subtracts the messages `removed`, between which the subject has no others. Returns the end
    /// that is unknown afterwards, if any.
    #[inline]
    fn subtract(&mut self, removed: SubjectState) -> Option<SubjectEnd> {
        let remaining = self.count.checked_sub(removed.count);
        self.count = remaining.expect("a subject loses only what it has");

        let is_first = removed.first == self.first;
        match (self.count, is_first) {
            (0, _) => {}
            (1, true) => self.first = self.last,
            (1, false) => self.last = self.first,
            (_, true) => return Some(SubjectEnd::First),
            (_, false) => return (removed.last == self.last).then_some(SubjectEnd::Last),
        }
        None
    }
}

/// One end of a subject: its first or its last message. A removal from a dense subject returns the
/// end that the log must search for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubjectEnd {
    First,
    Last,
}

#[derive(Debug)]
pub(crate) struct Subjects {
    nodes: Slab<Node>,
    details: Slab<Details>,
    tokens: Tokens,
    edges: KeyTable,
    hasher: KeyedHasher,
    /// The first top-level node.
    first_root: u32,
    len: usize,
    /// The subject that just lost its last message, or `NONE`.
    last_emptied: u32,
    pins: Pins,
    /// The approximate memory of the nodes.
    bytes: usize,
    /// Number of node insertions and removals not yet charged to the meter.
    uncharged_changes: usize,
}

const NONE: u32 = u32::MAX;

const NO_MESSAGES: SubjectState = SubjectState {
    count: 0,
    first: 0,
    last: 0,
};

/// Maximum length of a subject's list of messages between its first and last. Each takes 8 bytes,
/// and a removal moves at most half of them.
const LIST_LEN_MAX: usize = 1024;

impl Subjects {
    pub(crate) fn new(seed: u64) -> Subjects {
        Subjects::with_hasher(KeyedHasher::with_seed(seed))
    }

    fn with_hasher(hasher: KeyedHasher) -> Subjects {
        Subjects {
            nodes: Slab::new(),
            details: Slab::new(),
            tokens: Tokens::default(),
            edges: KeyTable::new(),
            hasher,
            first_root: NONE,
            len: 0,
            last_emptied: NONE,
            pins: Pins::default(),
            bytes: 0,
            uncharged_changes: 0,
        }
    }

    /// Takes all subjects, leaving an empty trie.
    pub(crate) fn take(&mut self) -> Subjects {
        let empty = Subjects::with_hasher(self.hasher.clone());
        std::mem::replace(self, empty)
    }

    /// Frees part of a trie that is no longer used. Returns `true` when nothing is left.
    pub(crate) fn free_some(&mut self) -> bool {
        self.nodes.drop_some() && self.details.drop_some() && self.tokens.free_some()
    }

    /// The number of subjects with messages.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the work, in meter steps, spent on changes since the last call. Inserting or
    /// removing a node costs more than visiting one.
    #[inline]
    pub(super) fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.uncharged_changes) * 2 * cost::NODE
    }

    /// The approximate memory, excluding the message lists. It includes unused slab capacity,
    /// because a few remaining nodes can keep the memory of many allocated.
    pub(crate) fn bytes(&self) -> usize {
        let nodes = self.nodes.extra_capacity() * size_of::<Node>();
        let details = self.details.len().max(self.details.extra_capacity());
        self.bytes.max(nodes) + details * size_of::<Details>()
    }

    pub(crate) fn find(&self, name: &[u8]) -> Option<SubjectId> {
        let mut node_id = NONE;
        for token in subject::tokens(name) {
            node_id = self.child(node_id, token, self.hasher.hash_bytes(token))?;
        }
        self.state(SubjectId(node_id)).map(|_| SubjectId(node_id))
    }

    /// `None` if the subject has no messages.
    #[inline]
    pub(crate) fn state(&self, id: SubjectId) -> Option<SubjectState> {
        match self.nodes.get(id.0)?.payload() {
            NodePayload::Empty | NodePayload::Children(_) => None,
            NodePayload::Message(sequence) => Some(SubjectState::single(sequence)),
            NodePayload::Details(key) => Some(self.details[key].state),
        }
    }

    /// The state of a subject that must have messages.
    #[inline]
    pub(super) fn expect_state(&self, id: SubjectId) -> SubjectState {
        self.state(id).expect("the subject has messages")
    }

    /// Writes the name of a subject to `name`.
    pub(crate) fn name(&self, id: SubjectId, name: &mut Vec<u8>) {
        name.clear();
        let mut node_id = id.0;
        while let Some(node) = self.nodes.get(node_id) {
            // Append the tokens from last to first, each reversed, and reverse the whole at the
            // end.
            if !name.is_empty() {
                name.push(b'.');
            }
            name.extend(self.tokens.bytes(&node.token).iter().rev());
            node_id = node.parent;
        }
        name.reverse();
    }

    /// Adds a message, which must be the newest in the log.
    #[inline]
    pub(crate) fn add(&mut self, subject: Subject<'_>, sequence: Sequence) -> SubjectId {
        let id = self.intern(subject);
        self.add_to(id, sequence);
        id
    }

    /// Finds or assigns a subject's id. A message must be added to it next.
    #[inline]
    pub(crate) fn intern(&mut self, subject: Subject<'_>) -> SubjectId {
        self.intern_below(NONE, subject.as_bytes())
    }

    /// Like [`Subjects::intern`], given the name and id of a nearby subject that has messages.
    /// Consecutive subjects are often equal, or differ only in their last tokens.
    #[inline]
    pub(super) fn intern_near(
        &mut self,
        nearby_name: &[u8],
        id: SubjectId,
        subject: Subject<'_>,
    ) -> SubjectId {
        if bytes_eq(nearby_name, subject.as_bytes()) {
            id
        } else {
            self.intern_from_sibling(nearby_name, id, subject.as_bytes())
        }
    }

    /// Ascends from a known subject to the last shared token, and descends from there.
    fn intern_from_sibling(&mut self, nearby_name: &[u8], id: SubjectId, name: &[u8]) -> SubjectId {
        let shared = &name[..common_prefix_len(nearby_name, name)];
        let Some(dot) = shared.iter().rposition(|byte| *byte == b'.') else {
            return self.intern_below(NONE, name);
        };

        let dots = nearby_name[dot..].iter().filter(|byte| **byte == b'.');
        let parent = dots.fold(id.0, |node_id, _| self.nodes[node_id].parent);
        self.intern_below(parent, &name[dot + 1..])
    }

    fn intern_below(&mut self, mut node_id: u32, tokens: &[u8]) -> SubjectId {
        for token in subject::tokens(tokens) {
            let hash = self.hasher.hash_bytes(token);
            node_id = match self.child(node_id, token, hash) {
                Some(child) => child,
                None => self.insert(node_id, token, hash),
            };
        }
        SubjectId(node_id)
    }

    #[inline]
    pub(super) fn add_to(&mut self, id: SubjectId, sequence: Sequence) {
        let node = &mut self.nodes[id.0];
        if node.payload() == NodePayload::Empty {
            node.set_payload(NodePayload::Message(sequence));
            self.len += 1;
        } else {
            let Details { state, between, .. } = self.details_mut(id.0);
            assert!(state.last < sequence, "sequences ascend");
            // Start a list at the third message, or extend the existing one.
            if state.count == 2 || !between.is_empty() {
                between.push_back(state.last);
                if between.len() > LIST_LEN_MAX {
                    *between = VecDeque::new();
                }
            }

            state.push(sequence);
            if state.count == 1 {
                state.first = sequence;
                self.len += 1;
            }
        }

        if self.last_emptied != NONE {
            self.prune_emptied();
        }
    }

    /// Adds a whole segment's messages on one subject, which must be the newest in the log. Returns
    /// `false` if the subject already has newer ones.
    pub(super) fn add_many(&mut self, id: SubjectId, added: SubjectState) -> bool {
        if added.count == 1 && self.state(id).is_none() {
            self.add_to(id, added.first);
            return true;
        }

        let Details { state, between, .. } = self.details_mut(id.0);
        *between = VecDeque::new();
        if state.count == 0 {
            *state = added;
            self.len += 1;
        } else if state.last < added.first {
            state.count += added.count;
            state.last = added.last;
        } else {
            return false;
        }
        self.inline_details(id.0);
        true
    }

    /// Drops the message lists of these subjects, which makes them dense. Otherwise the lists would
    /// grow with the messages whose index is only on disk.
    pub(crate) fn drop_lists(&mut self, ids: impl Iterator<Item = SubjectId>) {
        for id in ids {
            if let NodePayload::Details(key) = self.nodes[id.0].payload() {
                self.details[key].between = VecDeque::new();
            }
        }
    }

    /// Removes one message of a subject. Returns the end that the log must search for, if any.
    pub(crate) fn remove(&mut self, id: SubjectId, sequence: Sequence) -> Option<SubjectEnd> {
        self.prune_emptied();

        let node = &mut self.nodes[id.0];
        let NodePayload::Details(key) = node.payload() else {
            assert!(
                node.payload() == NodePayload::Message(sequence),
                "it has it"
            );
            node.set_payload(NodePayload::Empty);
            self.mark_emptied(id);
            return None;
        };

        let details = &mut self.details[key];
        let state = &mut details.state;
        assert!((state.first..=state.last).contains(&sequence), "it has it");
        if !details.between.is_empty() {
            details.remove_listed(sequence);
            return None;
        }

        let end = state.subtract(SubjectState::single(sequence));
        let remaining = state.count;
        self.finish_removal(id, remaining);
        end
    }

    /// Removes the messages `removed` from a subject, which has no others between them. Returns the
    /// end that the log must search for, if any.
    pub(super) fn remove_many(
        &mut self,
        id: SubjectId,
        removed: SubjectState,
    ) -> Option<SubjectEnd> {
        self.prune_emptied();

        let Details { state, between, .. } = self.details_mut(id.0);
        *between = VecDeque::new();
        let end = state.subtract(removed);
        let remaining = state.count;
        self.finish_removal(id, remaining);
        end
    }

    /// Completes a removal from a subject with details, which has `remaining` messages left.
    #[inline]
    fn finish_removal(&mut self, id: SubjectId, remaining: u64) {
        if remaining == 0 {
            self.mark_emptied(id);
        }
        if remaining <= 1 {
            self.inline_details(id.0);
        }
    }

    /// Records that a subject has lost its last message. The next change prunes its node.
    #[inline]
    fn mark_emptied(&mut self, id: SubjectId) {
        self.len -= 1;
        self.last_emptied = id.0;
    }

    /// Replaces a subject's state, which makes it dense.
    pub(super) fn set_state(&mut self, id: SubjectId, new_state: SubjectState) {
        // Add details first, so that a new subject's node is not pruned as empty.
        self.details_mut(id.0);
        self.prune_emptied();

        let Details { state, between, .. } = self.details_mut(id.0);
        *between = VecDeque::new();
        let old_state = std::mem::replace(state, new_state);
        if old_state.count == 0 {
            self.len += 1;
        } else if new_state.count == 0 {
            self.mark_emptied(id);
        }
        self.inline_details(id.0);
    }

    /// Sets the end that a search has found.
    pub(crate) fn set_end(&mut self, id: SubjectId, end: SubjectEnd, sequence: Sequence) {
        let state = &mut self.details_mut(id.0).state;
        match end {
            SubjectEnd::First => state.first = sequence,
            SubjectEnd::Last => state.last = sequence,
        }
        assert!(state.first < state.last, "it has several messages");
    }

    /// Returns a node's details, creating them if necessary. [`Subjects::inline_details`] frees
    /// them again.
    #[inline]
    fn details_mut(&mut self, node_id: u32) -> &mut Details {
        match self.nodes[node_id].payload() {
            NodePayload::Details(key) => &mut self.details[key],
            _ => self.new_details(node_id),
        }
    }

    fn new_details(&mut self, node_id: u32) -> &mut Details {
        let node = &mut self.nodes[node_id];
        let (state, first_child) = match node.payload() {
            NodePayload::Details(_) => unreachable!("the caller has looked"),
            NodePayload::Empty => (NO_MESSAGES, NONE),
            NodePayload::Message(sequence) => (SubjectState::single(sequence), NONE),
            NodePayload::Children(first) => (NO_MESSAGES, first),
        };

        let key = self.details.insert(Details {
            state,
            between: VecDeque::new(),
            first_child,
        });
        node.set_payload(NodePayload::Details(key));
        &mut self.details[key]
    }

    /// Frees a node's details if the node can hold the same information inline.
    #[inline]
    fn inline_details(&mut self, node_id: u32) {
        let node = &mut self.nodes[node_id];
        let NodePayload::Details(key) = node.payload() else {
            return;
        };

        let details = &self.details[key];
        node.set_payload(match (details.state.count, details.first_child) {
            (0, NONE) => NodePayload::Empty,
            (0, first) => NodePayload::Children(first),
            (1, NONE) => NodePayload::Message(details.state.last),
            _ => return,
        });
        self.details.remove(key);
    }

    /// Samples `count` nodes from across the trie, and yields those that are subjects.
    pub(super) fn sample(&self, count: u32) -> impl Iterator<Item = SubjectId> {
        let bound = u64::from(self.nodes.key_bound());
        // Step by the golden ratio, because equal steps could coincide with a period in the names.
        let fractions = (0..count).map(|step| u64::from(step.wrapping_mul(0x9e37_79b9)));
        let ids = fractions.map(move |fraction| SubjectId(((fraction * bound) >> 32) as u32));
        ids.filter(|id| self.state(*id).is_some())
    }

    /// Returns the subjects among at most `count` nodes starting at `from`, and the node at which
    /// to resume.
    pub(crate) fn scan_range(
        &self,
        from: u32,
        count: u32,
    ) -> (impl Iterator<Item = SubjectId>, u32) {
        let end = self.nodes.key_bound().min(from.saturating_add(count));
        let ids = (from..end).map(SubjectId);
        (ids.filter(|id| self.state(*id).is_some()), end)
    }

    /// Whether [`Subjects::scan_range`] has nothing from `from` on.
    pub(super) fn is_scan_done(&self, from: u32) -> bool {
        from >= self.nodes.key_bound()
    }

    fn first_child(&self, parent: u32) -> u32 {
        match self.nodes.get(parent).map(Node::payload) {
            None => self.first_root,
            Some(NodePayload::Empty | NodePayload::Message(_)) => NONE,
            Some(NodePayload::Children(first)) => first,
            Some(NodePayload::Details(key)) => self.details[key].first_child,
        }
    }

    #[inline]
    fn child(&self, parent: u32, token: &[u8], token_hash: u64) -> Option<u32> {
        self.edges.find(edge_hash(parent, token_hash), |key| {
            let node = &self.nodes[key];
            node.parent == parent && self.tokens.equals(&node.token, token)
        })
    }

    fn insert(&mut self, parent: u32, token: &[u8], token_hash: u64) -> u32 {
        self.uncharged_changes += 1;
        self.bytes += node_bytes(token);
        let next = self.first_child(parent);
        let node = Node::new(self.tokens.add(token), parent, next);
        let key = self.nodes.insert(node);

        if let Some(next) = self.nodes.get_mut(next) {
            next.previous = key;
        }
        self.set_first_child(parent, key);
        self.edges.insert(edge_hash(parent, token_hash), key);
        key
    }

    fn set_first_child(&mut self, parent: u32, child: u32) {
        let Some(node) = self.nodes.get_mut(parent) else {
            self.first_root = child;
            return;
        };

        match (node.payload(), child) {
            (NodePayload::Message(_) | NodePayload::Details(_), _) => {
                self.details_mut(parent).first_child = child;
                self.inline_details(parent);
            }
            (_, NONE) => node.set_payload(NodePayload::Empty),
            (_, first) => node.set_payload(NodePayload::Children(first)),
        }
    }

    /// Prunes the subject that lost its last message, and one node that a walk had pinned.
    #[inline]
    fn prune_emptied(&mut self) {
        if self.last_emptied != NONE {
            let emptied = std::mem::replace(&mut self.last_emptied, NONE);
            self.prune(emptied);
        }
        if !self.pins.is_empty()
            && let Some(released) = self.pins.sweep_one(|_| true)
        {
            self.prune(released);
        }
    }

    /// Removes a node and its ancestors, up to the first one that a subject or a walk still needs.
    fn prune(&mut self, mut node_id: u32) {
        while self.nodes.get(node_id).map(Node::payload) == Some(NodePayload::Empty)
            && !self.pins.contains(node_id)
        {
            let node = self.nodes.remove(node_id).expect("the node exists");
            let token = self.tokens.bytes(&node.token);
            self.uncharged_changes += 1;
            self.bytes -= node_bytes(token);
            let hash = edge_hash(node.parent, self.hasher.hash_bytes(token));
            assert!(self.edges.remove(hash, node_id), "each node has an edge");
            self.tokens.remove(&node.token);

            if let Some(next) = self.nodes.get_mut(node.next) {
                next.previous = node.previous;
            }
            match self.nodes.get_mut(node.previous) {
                Some(previous) => previous.next = node.next,
                None => self.set_first_child(node.parent, node.next),
            }
            node_id = node.parent;
        }
    }
}

/// The length of the common prefix of two names.
#[inline]
fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let start = 8 * words.take_while(|(a, b)| a == b).count();
    let bytes = a[start..].iter().zip(&b[start..]);
    start + bytes.take_while(|(a, b)| a == b).count()
}

/// The memory of a node, including its edge and token.
fn node_bytes(token: &[u8]) -> usize {
    // The 16 bytes are for the edge.
    size_of::<Node>() + 16 + tokens::extra_bytes(token)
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
    use trunkline_base::subject::matches;

    fn name(subjects: &Subjects, id: SubjectId) -> String {
        let mut name = Vec::new();
        subjects.name(id, &mut name);
        String::from_utf8(name).expect("text")
    }

    #[test]
    fn a_key_with_one_message_takes_half_a_cache_line() {
        assert_eq!(size_of::<Option<Node>>(), 32);
        let mut subjects = Subjects::new(1);
        let key = Subject::new(b"bucket.key").expect("a subject");
        let id = subjects.add(key, 1);
        subjects.add(key, 2);
        subjects.remove(id, 1);
        assert_eq!(subjects.state(id), Some(SubjectState::single(2)));
        assert!(subjects.details.is_empty());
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
        /// Compares the trie with a map of lists. Names share tokens, and some are prefixes of
        /// others.
        #[test]
        fn behaves_like_a_map_of_lists(
            operations in proptest::collection::vec((0u8..3, "[ab](\\.([abc]|c{12}|c{23})){0,2}", any::<prop::sample::Index>()), 1..200),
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
            prop_assert!(subjects.find_matching(pattern.as_bytes(), &mut 1000, &mut found));
            let mut found: Vec<String> = found.into_iter().map(|id| name(&subjects, id)).collect();
            found.sort();
            let wanted = |subject: &&String| matches(pattern.as_bytes(), subject.as_bytes());
            prop_assert_eq!(found, model.keys().filter(wanted).cloned().collect::<Vec<_>>());
            let (all, end) = subjects.scan_range(0, 1000);
            prop_assert_eq!(all.count(), model.len());
            prop_assert!(subjects.is_scan_done(end));
        }
    }
}
