//! A sign that the long work of a start or a stop moves on. *Control path.*
//!
//! Any thread calls [`advance`] when it has finished a piece of such work, such as a file or an
//! account. The supervisor asks for more time as long as that happens, and needs to know nothing
//! else about the work. Waiting and trying again are no progress.

use std::sync::atomic::{AtomicU64, Ordering};

/// One for the process, which starts and stops once.
static STEPS: AtomicU64 = AtomicU64::new(0);

/// A piece of work is done.
pub fn advance() {
    STEPS.fetch_add(1, Ordering::Relaxed);
}

/// Notices calls of [`advance`].
#[derive(Debug)]
pub struct Observer {
    seen: u64,
}

impl Observer {
    pub fn from_now() -> Observer {
        Observer {
            seen: STEPS.load(Ordering::Relaxed),
        }
    }

    /// Whether there was progress since the last call.
    pub fn take_progress(&mut self) -> bool {
        let before = std::mem::replace(&mut self.seen, STEPS.load(Ordering::Relaxed));
        before != self.seen
    }
}
