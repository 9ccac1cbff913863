//! Sequence numbers for events that any thread may report. *Control path*: no message passes
//! through here.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An atomic counter that yields each number once, in increasing order. Clones share the counter.
#[derive(Clone, Debug, Default)]
pub struct Sequence(Arc<AtomicU64>);

impl Sequence {
    /// The next number; the first is 1.
    pub fn next_number(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }
}
