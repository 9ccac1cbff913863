//! The nodes at which walks over the trie have paused. *Both paths.*
//!
//! A pinned node and its ancestors stay in the trie even without messages, so a walk can always
//! resume there.
//!
//! Invariants:
//!
//! - Every entry refers to an existing node.
//! - A walk releases its pin by dropping it. Adding a pin and removing a message both sweep for
//!   released pins, so the number of entries stays close to the number of paused walks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Keeps a node in its trie.
#[derive(Clone, Debug)]
pub(super) struct Pin(Arc<()>);

#[derive(Debug, Default)]
pub(super) struct Pins {
    by_node: RefCell<BTreeMap<u32, Arc<()>>>,
    /// The node at which the sweep resumes.
    sweep_cursor: Cell<u32>,
}

impl Pins {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_node.borrow().is_empty()
    }

    #[inline]
    pub(super) fn contains(&self, node: u32) -> bool {
        self.by_node.borrow().contains_key(&node)
    }

    pub(super) fn add(&self, node: u32) -> Pin {
        let mut by_node = self.by_node.borrow_mut();
        Pin(Arc::clone(by_node.entry(node).or_default()))
    }

    /// Whether `pin` belongs to this trie, rather than to one that it replaced.
    pub(super) fn owns(&self, node: u32, pin: &Pin) -> bool {
        let by_node = self.by_node.borrow();
        by_node
            .get(&node)
            .is_some_and(|entry| Arc::ptr_eq(entry, &pin.0))
    }

    /// Examines the next entry, round-robin. If its pin is released and `can_remove` agrees,
    /// removes the entry and returns its node.
    pub(super) fn sweep_one(&self, can_remove: impl FnOnce(u32) -> bool) -> Option<u32> {
        let mut by_node = self.by_node.borrow_mut();
        let next = by_node.range(self.sweep_cursor.get()..).next();
        let (&node, pin) = next.or_else(|| by_node.first_key_value())?;
        self.sweep_cursor.set(node + 1);

        // If the map holds the only reference, all pins on this node have been dropped.
        if Arc::strong_count(pin) > 1 || !can_remove(node) {
            return None;
        }
        by_node.remove(&node);
        Some(node)
    }
}
