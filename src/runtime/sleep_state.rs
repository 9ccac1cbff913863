//! The flags for whether a shard is asleep and whether it has mail (directives from other threads
//! in its mailbox). *Hot path, once per turn and peer.*
//!
//! Invariant: no wakeup is lost for anything put on a shard's lanes (its queues from other shards)
//! or into its mailbox. A shard that wants to sleep first sets `is_asleep`, and then checks for
//! work once more. A producer first publishes its work, and then reads `is_asleep`. Both have a
//! full fence in between, so at least one of them sees the other's write. `tests/atomics` checks
//! this with loom.
//!
//! The exception is a *lazy reader*: a shard on which nothing acts on subscription announcements.
//! It sleeps through a few of them, because otherwise every subscription would wake all cores. It
//! sets `is_lazy_reader` before the same fence.

use super::atomic::{AtomicBool, Ordering, fence};

#[derive(Debug, Default)]
pub(super) struct SleepState {
    is_asleep: AtomicBool,
    /// Valid while the shard is asleep.
    is_lazy_reader: AtomicBool,
    has_mail: AtomicBool,
}

/// A token proving that a thread has executed a full fence since it published work. One fence
/// serves for any number of shards.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fenced(());

impl Fenced {
    #[inline]
    pub(super) fn issue() -> Fenced {
        fence(Ordering::SeqCst);
        Fenced(())
    }
}

impl SleepState {
    /// Marks the shard as asleep. It must check for work once more after this call.
    pub(super) fn prepare_to_sleep(&self, is_lazy_reader: bool) {
        self.is_lazy_reader.store(is_lazy_reader, Ordering::Relaxed);
        self.is_asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    pub(super) fn wake_up(&self) {
        self.is_asleep.store(false, Ordering::Relaxed);
    }

    /// Whether the shard is asleep, and no thread has tried to wake it since.
    pub(super) fn is_undisturbed(&self) -> bool {
        self.is_asleep.load(Ordering::Relaxed) && !self.has_mail()
    }

    /// Whether the caller must wake the shard. Among concurrent callers, only one gets `true`. With
    /// `is_lazy`, a lazy reader is left asleep.
    #[inline]
    pub(super) fn claim_wakeup(&self, _: Fenced, is_lazy: bool) -> bool {
        !(is_lazy && self.is_lazy_reader.load(Ordering::Relaxed))
            && self.is_asleep.load(Ordering::Relaxed)
            && self.is_asleep.swap(false, Ordering::AcqRel)
    }

    /// Signals that a directive is in the mailbox.
    pub(super) fn announce_mail(&self) -> Fenced {
        self.has_mail.swap(true, Ordering::Release);
        Fenced::issue()
    }

    /// Whether a directive may have arrived since [`SleepState::clear_mail`].
    #[inline]
    pub(super) fn has_mail(&self) -> bool {
        self.has_mail.load(Ordering::Acquire)
    }

    /// Clears the flag, after which the shard must check its mailbox. Both sides use `swap`, so the
    /// shard sees the directives of all senders whose flag it cleared.
    pub(super) fn clear_mail(&self) {
        self.has_mail.swap(false, Ordering::Acquire);
    }
}
