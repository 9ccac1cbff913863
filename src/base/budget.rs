//! Limits how much work a shard does for one client before it serves the next one. *Hot path.*
//!
//! Work is counted, not timed, so that the same bytes lead to the same turns in the simulator and
//! on a machine. One *step* is about the work of delivering a small message to one more subscriber:
//! some 7 ns. Everything that a client can make a shard do has a price in steps. Only the order of
//! magnitude matters.
//!
//! Invariant: a budget limits how often work begins. Work that has begun is finished, so a budget
//! can be overdrawn by one piece of work. Other limits bound each piece.

use super::limits::{BUDGET_UNLIMITED, HELPING_STEPS};
use std::cell::Cell;

/// The steps that are left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    left: i64,
}

impl Default for Budget {
    /// No limit: for tests that drive a shard by hand.
    fn default() -> Budget {
        Budget::of(BUDGET_UNLIMITED)
    }
}

impl Budget {
    pub fn of(steps: u32) -> Budget {
        Budget { left: steps.into() }
    }

    /// Subtracts the price of work that is done or about to be done.
    #[inline]
    pub fn charge(&mut self, steps: usize) {
        // Only work on more memory than exists could cost more than an `i64` holds.
        self.left = self.left.wrapping_sub(steps as i64);
    }

    /// Whether no more work should begin.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.left <= 0
    }

    /// Lets no more work begin.
    pub fn exhaust(&mut self) {
        self.left = self.left.min(0);
    }

    /// How many of `count` pieces of work at `steps` each may begin. At least one.
    #[inline]
    pub fn affords(&self, count: usize, steps: usize) -> usize {
        let is_enough = (count * steps) as i64 <= self.left;
        if is_enough {
            count
        } else {
            self.affords_some(count, steps)
        }
    }

    #[cold]
    #[inline(never)]
    fn affords_some(&self, count: usize, steps: usize) -> usize {
        let left = usize::try_from(self.left).unwrap_or(0);
        (left / steps.max(1)).clamp(1, count)
    }

    /// The steps used since the budget was `before`.
    pub fn used_since(&self, before: Budget) -> usize {
        usize::try_from(before.left - self.left).unwrap_or(0)
    }

    /// The steps used so far, if the budget began with `granted`. More than `granted` if it is
    /// overdrawn.
    pub fn used_of(&self, granted: u32) -> u64 {
        u64::try_from(i64::from(granted) - self.left).unwrap_or(0)
    }
}

/// Counts the steps of a part that does not know the shard's [`Budget`]. Its owner takes them out
/// and charges them. Counting needs no `&mut`, so searches can do it.
#[derive(Debug, Default)]
pub struct Meter {
    counted: Cell<u64>,
    taken: Cell<u64>,
}

/// The reading of a [`Meter`] at which some work stops.
#[derive(Clone, Copy, Debug)]
pub struct Mark(u64);

impl Meter {
    #[inline]
    pub fn count(&self, steps: usize) {
        self.counted.set(self.counted.get() + steps as u64);
    }

    /// The steps that were counted since the last call.
    #[inline]
    pub fn take(&self) -> usize {
        let counted = self.counted.get();
        usize::try_from(counted - self.taken.replace(counted)).unwrap_or(usize::MAX)
    }

    /// The reading after so many more steps.
    #[inline]
    pub fn after(&self, steps: usize) -> Mark {
        Mark(self.counted.get() + steps as u64)
    }

    #[inline]
    pub fn has_reached(&self, mark: Mark) -> bool {
        self.counted.get() >= mark.0
    }
}

/// Prices in steps.
pub mod price {
    /// A message from the parser to one outbox or lane, and any other cheap operation.
    pub const OPERATION: usize = 8;
    /// A message that a stream stores.
    pub const STORED: usize = 48;
    /// Each further message of a run, about which a stream has decided once.
    pub const IN_RUN: usize = 16;
    /// A request to JetStream: JSON is read and written, some 20 µs. And each byte of the request,
    /// and of its answer.
    pub const STREAM_REQUEST: usize = 3072;
    pub const JSON_BYTE: usize = 2;
    /// Reading a schedule, and searching for its next time.
    pub const SCHEDULE: usize = 4096;
    /// A full slice of long work on a stream: some 100 µs.
    pub const SLICE: usize = 16_384;
    /// A key for a large hash table that is new: the kernel may have to find a page for it.
    pub const NEW_TABLE_KEY: usize = 64;
    /// One node of a trie that a search visits, or one comparison of two subjects.
    pub const NODE: usize = 8;
    /// One delivery of a message that has several recipients, and each further [`COPIED`] bytes of
    /// it.
    pub const DELIVERY: usize = 1;
    pub const COPIED: usize = 256;
    /// Choosing a member of a queue group, and the delivery to it.
    pub const PICK: usize = 16;
    /// A subject without a cached answer, and each pattern and subscription in its new answer.
    pub const LOOK_UP: usize = 64;
    pub const LOOK_UP_EACH: usize = 4;
    /// A subscription that begins or ends, with the announcement to other shards; and each of its
    /// tokens if it has wildcards.
    pub const SUBSCRIPTION: usize = 128;
    pub const WILDCARD_TOKEN: usize = 16;
    /// An error that is sent, and usually logged.
    pub const ERROR: usize = 256;
    /// Bytes of a subject that cost one step to look up or to remember, in addition to [`LOOK_UP`].
    pub const SUBJECT_BYTES: usize = 4;
    /// A request through a service import, and bytes of its headers that cost one more step.
    pub const IMPORT: usize = 1024;
    pub const HEADER_BYTES: usize = 8;
    /// Decrypting a TLS record, and bytes of it that cost one more step; and new keys for a
    /// connection.
    pub const RECORD: usize = 32;
    pub const RECORD_BYTES: usize = 16;
    pub const KEYS: usize = 512;
    /// One byte of a compressed message: a few of them can make the inflater build new tables. And
    /// the bytes of the result that cost one more step.
    pub const COMPRESSED_BYTE: usize = 8;
    pub const INFLATED_BYTES: usize = 4;
    /// Compressing a message: the deflater clears its tables. And each byte of the message.
    pub const DEFLATION: usize = 1024;
    pub const DEFLATED_BYTE: usize = 2;
    /// A byte of headers that is searched for tracing, and one entry in the trace of a message.
    pub const TRACE_HEADER_BYTE: usize = 2;
    pub const TRACE_STEP: usize = 64;
    /// A traced message. Its event is published after the helping, and may have many subscribers.
    /// So it ends the helping.
    pub const TRACE: usize = super::HELPING_STEPS as usize;
    /// The price of an event's deliveries, as a multiple of the usual one. The server's messages
    /// are never paused, so they go to new memory and are sent without a budget.
    pub const EVENT_FACTOR: usize = 4;
    /// Parsing a `CONNECT` and compiling the permissions of its user.
    pub const CONNECT: usize = 1024;
    /// Expanding and compiling one subject token of the permissions in a JWT.
    pub const PERMISSION: usize = 64;
    /// Freeing it again.
    pub const PERMISSION_FREED: usize = 8;
    /// Templates that may have been expanded for a client that is not let in now.
    pub const TEMPLATES: usize = 32_768;
    /// A session that begins or ends.
    pub const SESSION: usize = 1024;
    /// Finding out what has filled the outbox of a slow consumer, and the bytes of the outbox that
    /// cost one step to free.
    pub const SLOW_CONSUMER: usize = 32_768;
    pub const FREED_BYTES: usize = 256;
    /// Checking an Ed25519 signature: 37 µs.
    pub const SIGNATURE: usize = 5400;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_can_be_overdrawn_once() {
        let mut budget = Budget::of(10);
        budget.charge(9);
        assert!(!budget.is_spent());
        budget.charge(5);
        assert!(budget.is_spent());
        assert_eq!(budget.used_of(10), 14);
        budget.exhaust();
        assert_eq!(budget.used_of(10), 14, "a debt stays");
    }

    #[test]
    fn a_mark_holds_although_steps_are_taken_out() {
        let meter = Meter::default();
        meter.count(3);
        let mark = meter.after(10);
        meter.count(9);
        assert_eq!((meter.take(), meter.take()), (12, 0));
        assert!(!meter.has_reached(mark));
        meter.count(1);
        assert!(meter.has_reached(mark));
    }

    #[test]
    fn the_default_budget_is_not_spent() {
        let mut budget = Budget::default();
        budget.charge(1 << 20);
        assert!(!budget.is_spent());
    }

    #[test]
    fn pieces_begin_while_steps_are_left() {
        let mut budget = Budget::of(100);
        let affords = |budget: Budget| (budget.affords(3, 30), budget.affords(5, 30));
        assert_eq!(affords(budget), (3, 3));
        budget.charge(90);
        assert_eq!(affords(budget), (1, 1), "one at least");
        assert_eq!((budget.affords(5, 2), budget.affords(6, 2)), (5, 5));
    }
}
