//! A progress counter for a long startup or shutdown. *Control path.*
//!
//! Any thread calls [`advance`] when it has finished a unit of such work, such as a file or an
//! account. The supervisor (the main thread) extends its timeout as long as the counter advances,
//! and needs to know nothing else about the work. Waiting and retrying do not count as progress.

use std::sync::atomic::{AtomicU64, Ordering};

/// Global, because the process starts and stops only once.
static STEPS: AtomicU64 = AtomicU64::new(0);

/// Records that a unit of work is done.
pub fn advance() {
    STEPS.fetch_add(1, Ordering::Relaxed);
}

/// Detects calls to [`advance`].
#[derive(Debug)]
pub struct Observer {
    last_seen: u64,
}

impl Observer {
    pub fn from_now() -> Observer {
        Observer {
            last_seen: STEPS.load(Ordering::Relaxed),
        }
    }

    /// Whether there was progress since the last call.
    pub fn take_progress(&mut self) -> bool {
        let previous = std::mem::replace(&mut self.last_seen, STEPS.load(Ordering::Relaxed));
        previous != self.last_seen
    }
}
