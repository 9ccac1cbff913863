//! A bounded queue shared by accounts. No account can fill it or delay the others for long.
//!
//! Invariants:
//!
//! - Each account's items leave in FIFO order, and accounts are served round-robin.
//! - An account never holds more bytes than remain free in the queue ([`is_within_share`]).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

/// An item of a [`FairQueue`].
pub trait Queued {
    fn account(&self) -> &str;
    /// The item's memory footprint, which must not change while it is queued.
    fn bytes(&self) -> usize;
}

/// The capacity of a [`FairQueue`], in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueLimit {
    pub per_account: usize,
    pub total: usize,
}

#[derive(Debug)]
pub struct FairQueue<T> {
    /// Contains no empty queues.
    accounts: BTreeMap<Box<str>, AccountQueue<T>>,
    len: usize,
    bytes: usize,
    last_served: Box<str>,
}

#[derive(Debug)]
struct AccountQueue<T> {
    items: VecDeque<T>,
    bytes: usize,
}

/// Returns whether an account may hold `account_total` units of a table or queue, when all accounts
/// together then hold `total`. The account's units must not exceed the remaining free capacity. One
/// account thus gets at most half, and the next at most half of the rest.
pub fn is_within_share(account_total: usize, total: usize, capacity: usize) -> bool {
    total <= capacity && account_total <= capacity - total
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        FairQueue {
            accounts: BTreeMap::new(),
            len: 0,
            bytes: 0,
            last_served: Box::default(),
        }
    }
}

impl<T: Queued> FairQueue<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an item. An account's only item may exceed `limit.per_account`.
    ///
    /// # Errors
    /// Returns the item if its account has used up its share.
    pub fn push(&mut self, item: T, limit: QueueLimit) -> Result<(), T> {
        let queued_bytes = self
            .accounts
            .get(item.account())
            .map_or(0, |queue| queue.bytes);
        let account_bytes = queued_bytes + item.bytes();
        if queued_bytes > 0 && account_bytes > limit.per_account
            || !is_within_share(account_bytes, self.bytes + item.bytes(), limit.total)
        {
            return Err(item);
        }
        self.count_item(&item).push_back(item);
        Ok(())
    }

    /// Removes the oldest item of the next account in round-robin order.
    pub fn pop(&mut self) -> Option<T> {
        let after = (Bound::Excluded(&*self.last_served), Bound::Unbounded);
        let next = self.accounts.range::<str, _>(after).next();
        let (account, _) = next.or_else(|| self.accounts.first_key_value())?;
        self.last_served = account.clone();

        let queue = self.accounts.get_mut(&self.last_served)?;
        let item = queue.items.pop_front().expect("no queue is empty");
        queue.bytes -= item.bytes();
        if queue.items.is_empty() {
            self.accounts.remove(&self.last_served);
        }
        self.len -= 1;
        self.bytes -= item.bytes();
        debug_assert_eq!(self.len == 0, self.accounts.is_empty());
        Some(item)
    }

    /// Puts just-popped items back at the front, preserving their order.
    pub fn requeue_front(&mut self, popped: Vec<T>) {
        for item in popped.into_iter().rev() {
            self.count_item(&item).push_front(item);
        }
    }

    /// Accounts for an item, and returns the queue to which the caller must add it.
    fn count_item(&mut self, item: &T) -> &mut VecDeque<T> {
        self.len += 1;
        self.bytes += item.bytes();
        let queue = self
            .accounts
            .entry(item.account().into())
            .or_insert_with(|| AccountQueue {
                items: VecDeque::new(),
                bytes: 0,
            });
        queue.bytes += item.bytes();
        &mut queue.items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: QueueLimit = QueueLimit {
        per_account: 1000,
        total: 1024,
    };

    impl Queued for (&'static str, usize) {
        fn account(&self) -> &str {
            self.0
        }

        fn bytes(&self) -> usize {
            self.1
        }
    }

    #[test]
    fn accounts_are_served_in_turn_and_keep_their_order() {
        let mut queue = FairQueue::default();
        for item in [("A", 1), ("A", 2), ("A", 3), ("B", 4), ("C", 5), ("C", 6)] {
            queue.push(item, LIMIT).expect("there is room");
        }
        let popped = Vec::from_iter(std::iter::from_fn(|| queue.pop()));
        queue.requeue_front(popped);
        let sizes = Vec::from_iter(std::iter::from_fn(|| Some(queue.pop()?.1)));
        assert_eq!(sizes, [4, 5, 1, 6, 2, 3]);
        assert_eq!((queue.len(), queue.bytes()), (0, 0));
    }

    #[test]
    fn each_flood_leaves_space_for_the_next_account() {
        let mut queue = FairQueue::default();
        let taken = ["A", "B", "C", "D"].map(|account| {
            let pushed = (0..).take_while(|_| queue.push((account, 1), LIMIT).is_ok());
            pushed.count()
        });
        assert_eq!(taken, [512, 256, 128, 64]);
    }
}
