//! Whether a shard sleeps, and whether it has mail. *Hot path, once per turn and peer.*
//!
//! Invariant: a sleeping shard wakes for everything that was put on its lanes or into its mailbox.
//! A shard that wants to sleep first sets `is_asleep`, and then looks for work once more. A thread
//! that brings work first puts it there, and then reads `is_asleep`. Both have a full fence in
//! between, so at least one of the two notices the other. `tests/atomics` checks that with loom.
//!
//! The exception is a shard without sessions, which sleeps through a few announcements. Otherwise
//! each subscription would wake all cores. It sets `is_unused` before the same fence.

use super::atomic::{AtomicBool, Ordering, fence};

#[derive(Debug, Default)]
pub(super) struct SleepState {
    is_asleep: AtomicBool,
    /// The shard had no session when it last fell asleep.
    is_unused: AtomicBool,
    has_mail: AtomicBool,
}

/// Shows that a thread has passed a full fence since it brought work. One serves for many shards.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fenced(());

impl Fenced {
    #[inline]
    pub(super) fn pass() -> Fenced {
        fence(Ordering::SeqCst);
        Fenced(())
    }
}

impl SleepState {
    /// After this call, the shard must look for work once more.
    pub(super) fn fall_asleep(&self, is_unused: bool) {
        self.is_unused.store(is_unused, Ordering::Relaxed);
        self.is_asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    pub(super) fn wake_up(&self) {
        self.is_asleep.store(false, Ordering::Relaxed);
    }

    /// Whether the caller must wake the shard. Of several callers, only one must.
    #[inline]
    pub(super) fn claim_waking(&self, _: Fenced, is_unhurried: bool) -> bool {
        !(is_unhurried && self.is_unused.load(Ordering::Relaxed))
            && self.is_asleep.load(Ordering::Relaxed)
            && self.is_asleep.swap(false, Ordering::AcqRel)
    }

    /// A directive is in the mailbox.
    pub(super) fn announce_mail(&self) -> Fenced {
        self.has_mail.swap(true, Ordering::Release);
        Fenced::pass()
    }

    /// Whether a directive may have come since [`SleepState::clear_mail`].
    #[inline]
    pub(super) fn has_mail(&self) -> bool {
        self.has_mail.load(Ordering::Acquire)
    }

    /// After this call, the shard must look into its mailbox. Both sides swap, so it sees the
    /// directives of all senders whose flag it has cleared.
    pub(super) fn clear_mail(&self) {
        self.has_mail.swap(false, Ordering::Acquire);
    }
}
