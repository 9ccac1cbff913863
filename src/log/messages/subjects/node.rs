//! One token of the trie of subjects. *Hot path.*
//!
//! A bucket has a node for each key, so a node is small. Most have either children or one message,
//! and then they need no [`Details`].

use super::SubjectState;
use super::tokens::Token;
use crate::Sequence;
use std::collections::VecDeque;

/// Half a cache line.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) token: Token,
    pub(super) parent: u32,
    pub(super) next: u32,
    pub(super) previous: u32,
    /// A [`Holds`]: its upper half is one of the tags below, or a part of a sequence.
    packed: u64,
}

/// What a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holds {
    Nothing,
    Message(Sequence),
    /// With the first one.
    Children(u32),
    /// With their key.
    Details(u32),
}

/// What is known of a subject that has several messages, or children beside a message.
#[derive(Debug)]
pub(super) struct Details {
    pub(super) state: SubjectState,
    /// The messages between the first and the last one. Empty if the subject is dense.
    pub(super) between: VecDeque<Sequence>,
    pub(super) child: u32,
}

/// Sequences end far below these.
const DETAILS: u64 = 0xffff_ffff;
const CHILDREN: u64 = 0xffff_fffe;

impl Node {
    /// The first child of `parent`, before `next`.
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
    pub(super) fn holds(&self) -> Holds {
        match self.packed >> 32 {
            DETAILS => Holds::Details(self.packed as u32),
            CHILDREN => Holds::Children(self.packed as u32),
            _ if self.packed == 0 => Holds::Nothing,
            _ => Holds::Message(self.packed),
        }
    }

    #[inline]
    pub(super) fn hold(&mut self, holds: Holds) {
        self.packed = match holds {
            Holds::Nothing => 0,
            Holds::Message(sequence) => sequence,
            Holds::Children(first) => CHILDREN << 32 | u64::from(first),
            Holds::Details(key) => DETAILS << 32 | u64::from(key),
        };
        debug_assert_eq!(self.holds(), holds);
    }
}
