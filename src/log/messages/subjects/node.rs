//! A node of the subject trie, for one token. *Hot path.*
//!
//! A KV bucket has a node per key, so nodes must be small. Most have either children or a single
//! message, and then need no [`Details`].

use super::SubjectState;
use super::tokens::Token;
use crate::Sequence;
use crate::buffers::is_oversized;
use std::collections::VecDeque;

/// A trie node, which takes half a cache line.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) token: Token,
    pub(super) parent: u32,
    /// The next and previous sibling.
    pub(super) next: u32,
    pub(super) previous: u32,
    /// A packed [`NodePayload`]. The upper half is one of the tags below, or the upper half of a
    /// message's sequence.
    packed: u64,
}

/// The payload of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodePayload {
    Empty,
    Message(Sequence),
    /// Holds the first child.
    Children(u32),
    /// Holds the key of the node's `Details`.
    Details(u32),
}

/// The state of a subject that has several messages, or both children and a message.
#[derive(Debug)]
pub(super) struct Details {
    pub(super) state: SubjectState,
    /// The messages between the first and the last one. Empty if the subject has too many messages
    /// to list (it is dense).
    pub(super) between: VecDeque<Sequence>,
    pub(super) first_child: u32,
}

impl Details {
    /// Removes a message from a subject whose list is not empty.
    #[inline]
    pub(super) fn remove_listed(&mut self, sequence: Sequence) {
        let Details { state, between, .. } = self;
        state.count -= 1;
        if sequence == state.first {
            state.first = between.pop_front().expect("the list is not empty");
        } else if sequence == state.last {
            state.last = between.pop_back().expect("the list is not empty");
        } else {
            let position = between.binary_search(&sequence);
            between.remove(position.expect("the message is in the list"));
        }

        if is_oversized(between.len(), between.capacity()) {
            between.shrink_to(between.len() * 2);
        }
    }
}

/// Tags for `packed`. Sequences stay far below them.
const DETAILS_TAG: u64 = 0xffff_ffff;
const CHILDREN_TAG: u64 = 0xffff_fffe;

impl Node {
    /// Creates the new first child of `parent`, before `next`.
    pub(super) fn new(token: Token, parent: u32, next: u32) -> Node {
        Node {
            token,
            parent,
            next,
            previous: super::NONE,
            packed: 0,
        }
    }

    #[inline]
    #[allow(clippy::cast_possible_truncation, reason = "the lower half is the key")]
    pub(super) fn payload(&self) -> NodePayload {
        match self.packed >> 32 {
            DETAILS_TAG => NodePayload::Details(self.packed as u32),
            CHILDREN_TAG => NodePayload::Children(self.packed as u32),
            0 if self.packed == 0 => NodePayload::Empty,
            _ => NodePayload::Message(self.packed),
        }
    }

    #[inline]
    pub(super) fn set_payload(&mut self, payload: NodePayload) {
        self.packed = match payload {
            NodePayload::Empty => 0,
            NodePayload::Message(sequence) => sequence,
            NodePayload::Children(first) => CHILDREN_TAG << 32 | u64::from(first),
            NodePayload::Details(key) => DETAILS_TAG << 32 | u64::from(key),
        };
        debug_assert_eq!(self.payload(), payload);
    }
}
