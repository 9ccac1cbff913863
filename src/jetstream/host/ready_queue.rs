//! A FIFO queue of stream keys, without duplicates. *Hot path.*

use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct ReadyQueue {
    keys: VecDeque<u32>,
    /// Indexed by key: whether the key is in the queue.
    is_queued: Vec<bool>,
}

impl ReadyQueue {
    #[inline]
    pub(super) fn push(&mut self, key: u32) {
        let index = key as usize;
        if index >= self.is_queued.len() {
            self.is_queued.resize(index + 1, false);
        }
        if !std::mem::replace(&mut self.is_queued[index], true) {
            self.keys.push_back(key);
        }
    }

    pub(super) fn first(&self) -> Option<u32> {
        self.keys.front().copied()
    }

    pub(super) fn pop(&mut self) -> Option<u32> {
        let key = self.keys.pop_front()?;
        self.is_queued[key as usize] = false;
        Some(key)
    }

    pub(super) fn remove(&mut self, key: u32) {
        if self.is_queued.get(key as usize) == Some(&true) {
            self.is_queued[key as usize] = false;
            self.keys.retain(|other| *other != key);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}
