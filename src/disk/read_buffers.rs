//! A pool of large buffers, which travel from a store thread to a shard and back to any store
//! thread.
//!
//! The allocator returns freed memory to the thread that allocated it. The store threads take turns
//! reading. Without the pool, each of them would therefore fault in its own fresh pages for all the
//! data that a replay keeps in memory.
#![allow(
    clippy::disallowed_types,
    reason = "the lock is only tried, so no shard waits for it"
)]

use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Mutex;

/// The range of buffer sizes that are pooled. Small buffers cause few page faults.
const POOLED_SIZES: RangeInclusive<usize> = 64 << 10..=512 << 10;
/// Capacities are rounded up to a multiple of this, so that reads of similar lengths can share
/// buffers.
const SIZE_STEP: usize = 8 << 10;
/// Maximum total capacity of the buffers in the pool.
const SPARE_BYTES_MAX: usize = 2 << 20;

/// The process-wide pool.
pub(super) static READ_BUFFERS: ReadBuffers = ReadBuffers::new();

/// The pool never blocks. If its lock is contended, the allocator is used instead.
#[derive(Debug)]
pub(super) struct ReadBuffers {
    /// Empty buffers, oldest first.
    spare: Mutex<VecDeque<Vec<u8>>>,
}

struct PooledBuffer {
    content: Vec<u8>,
    pool: &'static ReadBuffers,
}

impl ReadBuffers {
    const fn new() -> ReadBuffers {
        ReadBuffers {
            spare: Mutex::new(VecDeque::new()),
        }
    }

    /// Returns an empty buffer with capacity for `bytes`.
    pub(super) fn take(&self, bytes: usize) -> Vec<u8> {
        if !POOLED_SIZES.contains(&bytes) {
            return Vec::with_capacity(bytes);
        }
        let capacity = bytes.next_multiple_of(SIZE_STEP);
        let spare = self.spare.try_lock().ok().and_then(|mut spare| {
            let index = spare
                .iter()
                .rposition(|buffer| buffer.capacity() == capacity)?;
            spare.remove(index)
        });
        spare.unwrap_or_else(|| Vec::with_capacity(capacity))
    }

    /// Wraps `content` in `Bytes`. The buffer returns to the pool when the last reference is
    /// dropped.
    pub(super) fn share(&'static self, content: Vec<u8>) -> Bytes {
        if !POOLED_SIZES.contains(&content.capacity()) {
            return content.into();
        }
        Bytes::from_owner(PooledBuffer {
            content,
            pool: self,
        })
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        if let Ok(mut spare) = self.pool.spare.try_lock() {
            self.content.clear();
            spare.push_back(std::mem::take(&mut self.content));
            while spare.iter().map(Vec::capacity).sum::<usize>() > SPARE_BYTES_MAX {
                spare.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_only_after_its_last_part_is_dropped() {
        static BUFFERS: ReadBuffers = ReadBuffers::new();
        let mut content = BUFFERS.take(500_000);
        content.resize(500_000, 7);
        let place = content.as_ptr();
        let part = BUFFERS.share(content).slice(10..12);
        let other = BUFFERS.take(500_000);
        assert_ne!(other.as_ptr(), place);
        assert_eq!(part, [7, 7][..]);

        drop(part);
        let small = BUFFERS.take(100_000);
        assert_ne!(small.as_ptr(), place, "the spare one is far too large");
        let again = BUFFERS.take(501_000);
        assert_eq!((again.as_ptr(), again.len()), (place, 0));
    }

    #[test]
    fn few_buffers_are_kept() {
        static BUFFERS: ReadBuffers = ReadBuffers::new();
        let share = |bytes| BUFFERS.share(BUFFERS.take(bytes));
        let kept = || BUFFERS.spare.lock().expect("not poisoned").len();
        drop([share(1000), share(8 << 20)]);
        assert_eq!(kept(), 0);
        drop([512 << 10; 9].map(share));
        assert_eq!(kept(), 4);
    }
}
