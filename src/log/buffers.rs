//! Decides when a stream's buffers and tables release memory. *Hot path* and *Control path*.
//!
//! A client can have very many streams, and no limit accounts for unused buffer capacity. Buffers
//! therefore do not keep their peak size.

use std::collections::VecDeque;

/// The capacity that an idle stream's buffer retains.
pub const IDLE_CAPACITY_BYTES: usize = 2 << 10;

/// Releases a queue's excess capacity if it is empty.
pub fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        queue.shrink_to(IDLE_CAPACITY_BYTES / size_of::<T>());
    }
}

/// Whether a list or table should shrink to a capacity of twice its length. This happens rarely
/// enough that the cost amortises to a few moves per removal.
pub fn is_oversized(len: usize, capacity: usize) -> bool {
    capacity > 8 * len + 8
}
