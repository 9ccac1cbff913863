//! Limits how much work a shard does for one client before serving the next. *Hot path.*
//!
//! Work is counted rather than timed, so that the same input leads to the same turns (passes of the
//! shard's event loop) in the simulator and on real hardware. One *step* is about the cost of
//! delivering a small message to one more subscriber, roughly 7 ns. Everything that a client can
//! make a shard do has a cost in steps. Only the order of magnitude matters.
//!
//! Rules that a tenant chooses, such as permissions and mappings, are charged by their size. A
//! budget may split a batch of messages, but never a single message.
//!
//! Invariant: a budget only limits starting work. Work that has started runs to completion, so a
//! budget can be overdrawn by one operation. Other limits bound each operation.

use super::limits::{BUDGET_UNLIMITED, TIME_SLICE_STEPS};
use std::cell::Cell;

/// The remaining steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    remaining: i64,
}

impl Default for Budget {
    /// Unlimited, for tests that drive a shard manually.
    fn default() -> Budget {
        Budget::with_steps(BUDGET_UNLIMITED)
    }
}

impl Budget {
    pub fn with_steps(steps: u32) -> Budget {
        Budget {
            remaining: steps.into(),
        }
    }

    /// Subtracts the cost of work that is done or about to be done.
    #[inline]
    pub fn charge(&mut self, steps: usize) {
        // Overflowing an `i64` would take work on more memory than exists.
        self.remaining = self.remaining.wrapping_sub(steps as i64);
    }

    /// Whether no more work should start.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.remaining <= 0
    }

    /// Prevents further work from starting.
    pub fn exhaust(&mut self) {
        self.remaining = self.remaining.min(0);
    }

    /// Returns how many of `count` operations, costing `steps` each, may start. Always allows at
    /// least one, even if the budget is spent.
    #[inline]
    pub fn affordable_count(&self, count: usize, steps: usize) -> usize {
        let is_enough = (count * steps) as i64 <= self.remaining;
        if is_enough {
            count
        } else {
            self.affordable_count_slow(count, steps)
        }
    }

    #[cold]
    #[inline(never)]
    fn affordable_count_slow(&self, count: usize, steps: usize) -> usize {
        let remaining = usize::try_from(self.remaining).unwrap_or(0);
        (remaining / steps.max(1)).clamp(1, count)
    }

    /// The steps used since the budget was `before`.
    pub fn used_since(&self, before: Budget) -> usize {
        usize::try_from(before.remaining - self.remaining).unwrap_or(0)
    }

    /// The steps used so far, if the budget started at `granted`. Exceeds `granted` if overdrawn.
    pub fn used_out_of(&self, granted: u32) -> u64 {
        u64::try_from(i64::from(granted) - self.remaining).unwrap_or(0)
    }
}

/// Counts steps for a component that has no access to the shard's [`Budget`]. The owner takes the
/// count and charges it. Counting needs only `&self`, so lookups can do it.
#[derive(Debug, Default)]
pub struct Meter {
    total: Cell<u64>,
    taken: Cell<u64>,
}

/// A [`Meter`] reading at which some work should stop.
#[derive(Clone, Copy, Debug)]
pub struct MeterLimit(u64);

impl Meter {
    #[inline]
    pub fn count(&self, steps: usize) {
        self.total.set(self.total.get() + steps as u64);
    }

    /// Returns the steps counted since the last call.
    #[inline]
    pub fn take(&self) -> usize {
        let counted = self.total.get();
        usize::try_from(counted - self.taken.replace(counted)).unwrap_or(usize::MAX)
    }

    /// Returns the limit that lies `steps` ahead of the current reading.
    #[inline]
    pub fn limit_after(&self, steps: usize) -> MeterLimit {
        MeterLimit(self.total.get() + steps as u64)
    }

    #[inline]
    pub fn has_reached(&self, limit: MeterLimit) -> bool {
        self.total.get() >= limit.0
    }
}

/// Costs, in steps.
pub mod cost {
    /// Moving a message from the parser to one outbox or lane (a queue to another shard), or any
    /// other cheap operation.
    pub const OPERATION: usize = 8;
    /// Storing a message in a stream.
    pub const STORE_MESSAGE: usize = 48;
    /// Each further message of a batch that a stream has checked once.
    pub const BATCHED_MESSAGE: usize = 16;
    /// A JetStream API request, which parses and writes JSON in about 20 µs. `JSON_BYTE` is added
    /// per byte of the request and response.
    pub const STREAM_REQUEST: usize = 3072;
    pub const JSON_BYTE: usize = 2;
    /// Parsing a schedule and finding its next firing time.
    pub const SCHEDULE: usize = 4096;
    /// A full slice of long-running work on a stream, about 100 µs.
    pub const SLICE: usize = 16_384;
    /// Inserting a key into a large new hash table, which may cause a page fault.
    pub const NEW_TABLE_KEY: usize = 64;
    /// Visiting one trie node, or comparing two subjects.
    pub const NODE: usize = 8;
    /// One delivery of a message with several recipients. One more step is added per
    /// [`COPIED_BYTES_PER_STEP`] bytes of the message.
    pub const DELIVERY: usize = 1;
    pub const COPIED_BYTES_PER_STEP: usize = 256;
    /// Choosing a queue group member and delivering to it.
    pub const QUEUE_PICK: usize = 16;
    /// Looking up a subject that is not cached. `LOOKUP_PER_MATCH` is added per pattern and
    /// subscription in the result.
    pub const LOOKUP: usize = 64;
    pub const LOOKUP_PER_MATCH: usize = 4;
    /// Adding or removing a subscription, including the announcement to other shards. With
    /// wildcards, `WILDCARD_TOKEN` is added per token.
    pub const SUBSCRIPTION: usize = 128;
    pub const WILDCARD_TOKEN: usize = 16;
    /// Sending an error, and usually logging it.
    pub const ERROR: usize = 256;
    /// Subject bytes per step when looking up or caching a subject, on top of [`LOOKUP`].
    pub const SUBJECT_BYTES: usize = 4;
    /// A request through a service import, plus one step per `HEADER_BYTES` of its headers.
    pub const IMPORT: usize = 1024;
    pub const HEADER_BYTES: usize = 8;
    /// Decrypting a TLS record, plus one step per `TLS_RECORD_BYTES`. `TLS_KEYS` is the cost of new
    /// keys for a connection.
    pub const TLS_RECORD: usize = 32;
    pub const TLS_RECORD_BYTES: usize = 16;
    pub const TLS_KEYS: usize = 512;
    /// One byte of a compressed message. A few bytes can make the inflater rebuild its tables. One
    /// step is added per `INFLATED_BYTES` of output.
    pub const COMPRESSED_BYTE: usize = 8;
    pub const INFLATED_BYTES: usize = 4;
    /// Compressing a message, for which the deflater clears its tables. `DEFLATED_BYTE` is added
    /// per byte.
    pub const DEFLATION: usize = 1024;
    pub const DEFLATED_BYTE: usize = 2;
    /// Scanning one header byte for tracing. `TRACE_STEP` is the cost of one entry in a message's
    /// trace.
    pub const TRACE_HEADER_BYTE: usize = 2;
    pub const TRACE_STEP: usize = 64;
    /// A traced message. Its event is published after the connection's time slice and may have many
    /// subscribers, so it uses up the whole slice.
    pub const TRACE: usize = super::TIME_SLICE_STEPS as usize;
    /// Cost multiplier for delivering an event. No backpressure applies to the server's own
    /// messages, so they use fresh memory and are sent without a budget.
    pub const EVENT_FACTOR: usize = 4;
    /// Parsing a `CONNECT` and compiling the user's permissions.
    pub const CONNECT: usize = 1024;
    /// Expanding and compiling one subject token of the permissions in a JWT.
    pub const PERMISSION: usize = 64;
    /// Freeing one subject token of compiled permissions.
    pub const PERMISSION_FREED: usize = 8;
    /// The permission templates that may have been expanded for a client that is not admitted now.
    pub const TEMPLATES: usize = 32_768;
    /// Opening or closing a session.
    pub const SESSION: usize = 1024;
    /// Analysing what filled a slow consumer's outbox. Freeing the outbox adds one step per
    /// `FREED_BYTES`.
    pub const SLOW_CONSUMER: usize = 32_768;
    pub const FREED_BYTES: usize = 256;
    /// Verifying an Ed25519 signature, which takes 37 µs.
    pub const SIGNATURE: usize = 5400;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_can_be_overdrawn_once() {
        let mut budget = Budget::with_steps(10);
        budget.charge(9);
        assert!(!budget.is_spent());
        budget.charge(5);
        assert!(budget.is_spent());
        assert_eq!(budget.used_out_of(10), 14);
        budget.exhaust();
        assert_eq!(budget.used_out_of(10), 14, "a debt stays");
    }

    #[test]
    fn a_mark_holds_although_steps_are_taken_out() {
        let meter = Meter::default();
        meter.count(3);
        let limit = meter.limit_after(10);
        meter.count(9);
        assert_eq!((meter.take(), meter.take()), (12, 0));
        assert!(!meter.has_reached(limit));
        meter.count(1);
        assert!(meter.has_reached(limit));
    }

    #[test]
    fn the_default_budget_is_not_spent() {
        let mut budget = Budget::default();
        budget.charge(1 << 20);
        assert!(!budget.is_spent());
    }

    #[test]
    fn chunks_begin_while_steps_are_left() {
        let mut budget = Budget::with_steps(100);
        let affordable_count = |budget: Budget| {
            (
                budget.affordable_count(3, 30),
                budget.affordable_count(5, 30),
            )
        };
        assert_eq!(affordable_count(budget), (3, 3));
        budget.charge(90);
        assert_eq!(affordable_count(budget), (1, 1), "one at least");
        assert_eq!(
            (budget.affordable_count(5, 2), budget.affordable_count(6, 2)),
            (5, 5)
        );
    }
}
