//! When buffers and tables of a stream give memory back. *Both paths.*
//!
//! A client can have very many streams, and no limit counts the unused part of a buffer. So none
//! keeps the size that it once needed.

use std::collections::VecDeque;

/// The memory that a buffer of an idle stream keeps.
pub const KEPT_BYTES: usize = 2 << 10;

/// Gives back the memory of a queue if it is empty.
pub fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        queue.shrink_to(KEPT_BYTES / size_of::<T>());
    }
}

/// Whether a list or a table should shrink to twice its length. It does so seldom enough that each
/// removal pays for a few moves.
pub fn is_oversized(len: usize, capacity: usize) -> bool {
    capacity > 8 * len + 8
}
