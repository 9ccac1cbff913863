//! Wakes sleeping shards. Each has an eventfd that its driver polls. *Hot path, once per turn and
//! peer.*
//!
//! `sleep_state` explains why no wakeup is lost.
#![allow(
    clippy::disallowed_types,
    reason = "only the monitor and a shard without sockets take the lock, to copy a pointer"
)]

use super::directive::{Directive, ShardCall};
use super::sleep_state::{Fenced, SleepState};
use super::stats_request::{PublishedStats, StatsResponse};
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, TrySendError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::Failure;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_shards::shard::stats::StatsQuery;

/// The capacity of a shard's mailbox. Only a burst of new connections comes close to it.
const MAILBOX_CAPACITY: usize = 4096;
/// The interval at which a blocked sender retries a full mailbox.
const MAILBOX_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Handles through which other threads wake shards and send them directives (commands), which queue
/// in each shard's mailbox.
#[derive(Clone, Debug)]
pub struct Doorbells {
    shards: Arc<[Doorbell]>,
}

// Each has its own cache line, so that a shard going to sleep does not cause false sharing.
#[derive(Debug)]
#[repr(align(128))]
struct Doorbell {
    eventfd: OwnedFd,
    state: SleepState,
    mailbox: Sender<Directive>,
    /// The number of directives in the mailbox. It enforces the bound, because a bounded channel
    /// would preallocate 350 KiB.
    unread: Arc<AtomicUsize>,
    /// The total number of connections that have closed on or left the shard.
    departed: AtomicU64,
    /// The total number of connections that have migrated to the shard.
    moved_in: AtomicU64,
    /// Set only between two turns of the shard, so it is never stale.
    stats: Mutex<Option<Arc<PublishedStats>>>,
}

/// The shard's end of its mailbox.
#[derive(Debug)]
pub struct Directives {
    mailbox: Receiver<Directive>,
    unread: Arc<AtomicUsize>,
}

impl Directives {
    pub(super) fn take(&self) -> Option<Directive> {
        let directive = self.mailbox.try_recv().ok()?;
        self.unread.fetch_sub(1, Ordering::Relaxed);
        Some(directive)
    }
}

impl Doorbells {
    /// Creates doorbells and mailboxes for `count` shards.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub fn new(count: u8) -> io::Result<(Doorbells, Vec<Directives>)> {
        let mut bells = Vec::new();
        let mut mailboxes = Vec::new();
        for _ in 0..count {
            let (mailbox, directives) = channel();
            let unread = Arc::default();
            mailboxes.push(Directives {
                mailbox: directives,
                unread: Arc::clone(&unread),
            });
            bells.push(Doorbell {
                eventfd: eventfd(0, EventfdFlags::CLOEXEC)?,
                state: SleepState::default(),
                mailbox,
                unread,
                departed: AtomicU64::new(0),
                moved_in: AtomicU64::new(0),
                stats: Mutex::default(),
            });
        }

        Ok((
            Doorbells {
                shards: bells.into(),
            },
            mailboxes,
        ))
    }

    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Sends a directive to a shard. Returns it if the mailbox is full or the shard is gone.
    pub fn try_send(&self, shard: ShardId, directive: Directive) -> Option<Directive> {
        match self.shards[shard.index()].try_send(directive) {
            Ok(()) => None,
            Err(TrySendError::Full(directive) | TrySendError::Disconnected(directive)) => {
                Some(directive)
            }
        }
    }

    /// Responds on behalf of a sleeping shard that has published its statistics. Returns `None` if
    /// the shard itself must respond.
    ///
    /// Such a shard gets work only from its doorbell and its timers. Once either is due, it must
    /// respond itself, so a shard that hangs with work to do is still detected.
    pub fn respond_for_sleeping(
        &self,
        shard: ShardId,
        queries: &[StatsQuery],
        now: MonoTime,
    ) -> Option<StatsResponse> {
        let bell = &self.shards[shard.index()];
        if !bell.state.is_undisturbed() {
            return None;
        }

        let stats = bell.lock_stats().clone()?;
        stats.respond(queries, now)
    }

    /// Publishes a shard's statistics before it sleeps. It must withdraw them, with `None`, before
    /// its next turn.
    pub(super) fn publish_stats(&self, shard: ShardId, stats: Option<Arc<PublishedStats>>) {
        *self.shards[shard.index()].lock_stats() = stats;
    }

    /// Asks shard 0 to count a failure from a non-shard thread. A flood of rejections must not
    /// crowd out other directives, so the failure is dropped while that shard's mailbox is half
    /// full.
    #[cold]
    pub fn count_failure(&self, failure: Failure) {
        if self.shards[0].unread.load(Ordering::Relaxed) < MAILBOX_CAPACITY / 2 {
            let call = ShardCall(Box::new(|shard| shard.count_server_failure(failure)));
            self.try_send(ShardId(0), Directive::Call(call));
        }
    }

    /// Sends a directive, blocking while the mailbox is full. It retries for as long as the shard
    /// lives, because a shard that missed the result of a write would wait for it forever.
    #[expect(clippy::disallowed_methods, reason = "no shard calls it")]
    pub fn send_blocking(&self, shard: ShardId, mut directive: Directive) {
        let bell = &self.shards[shard.index()];
        while let Err(TrySendError::Full(returned)) = bell.try_send(directive) {
            directive = returned;
            std::thread::sleep(MAILBOX_RETRY_INTERVAL);
        }
    }

    /// The async version of [`Doorbells::send_blocking`], for tokio tasks.
    pub async fn send_async(&self, shard: ShardId, mut directive: Directive) {
        let bell = &self.shards[shard.index()];
        while let Err(TrySendError::Full(returned)) = bell.try_send(directive) {
            directive = returned;
            tokio::time::sleep(MAILBOX_RETRY_INTERVAL).await;
        }
    }

    /// Wakes those of `shards` that are asleep, after messages were pushed to them. A shard in
    /// `lazy_shards` is left asleep if it is a lazy reader.
    #[inline]
    pub(super) fn wake(&self, shards: ShardSet, lazy_shards: ShardSet) {
        if shards.is_empty() {
            return;
        }
        let fenced = Fenced::issue();
        for shard in shards.iter() {
            self.shards[shard.index()].ring_if_asleep(fenced, lazy_shards.contains(shard));
        }
    }

    /// Wakes all sleeping shards, even without work for them.
    pub(super) fn wake_all(&self) {
        let fenced = Fenced::issue();
        for bell in self.shards.iter() {
            bell.ring_if_asleep(fenced, false);
        }
    }

    /// The total number of connections that have closed on or left a shard.
    pub(super) fn departed(&self, shard: ShardId) -> u64 {
        self.shards[shard.index()].departed.load(Ordering::Relaxed)
    }

    /// The total number of connections that have migrated to a shard.
    pub(super) fn moved_in(&self, shard: ShardId) -> u64 {
        self.shards[shard.index()].moved_in.load(Ordering::Relaxed)
    }

    /// Counts a migration. The target is incremented first, so the total may briefly be one too
    /// high, but never too low.
    pub(super) fn count_move(&self, from: ShardId, to: ShardId) {
        let counter = &self.shards[to.index()].moved_in;
        counter.fetch_add(1, Ordering::AcqRel);
        self.count_departure(from);
    }

    pub(super) fn count_departure(&self, shard: ShardId) {
        // Only the shard itself writes this counter, so no atomic read-modify-write is needed.
        let counter = &self.shards[shard.index()].departed;
        counter.store(counter.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    pub(super) fn eventfd(&self, shard: ShardId) -> BorrowedFd<'_> {
        self.shards[shard.index()].eventfd.as_fd()
    }

    /// Whether a directive may have arrived since [`Doorbells::clear_mail`].
    #[inline]
    pub(super) fn has_mail(&self, shard: ShardId) -> bool {
        self.shards[shard.index()].state.has_mail()
    }

    pub(super) fn clear_mail(&self, shard: ShardId) {
        self.shards[shard.index()].state.clear_mail();
    }

    /// Announces that the shard is about to sleep. It must check for work once more after this
    /// call.
    pub(super) fn prepare_to_sleep(&self, shard: ShardId, is_lazy_reader: bool) {
        self.shards[shard.index()]
            .state
            .prepare_to_sleep(is_lazy_reader);
    }

    pub(super) fn wake_up(&self, shard: ShardId) {
        self.shards[shard.index()].state.wake_up();
    }
}

impl Doorbell {
    fn lock_stats(&self) -> MutexGuard<'_, Option<Arc<PublishedStats>>> {
        // Poisoning can be ignored, because a panicking shard ends the process.
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a directive unless the mailbox is full. Concurrent senders may each exceed the limit
    /// by one.
    fn try_send(&self, directive: Directive) -> Result<(), TrySendError<Directive>> {
        // If the shard is gone, skip the limit, so that the send reports `Disconnected` and not
        // `Full`.
        let has_reader = Arc::strong_count(&self.unread) > 1;
        if has_reader && self.unread.load(Ordering::Relaxed) >= MAILBOX_CAPACITY {
            return Err(TrySendError::Full(directive));
        }
        self.unread.fetch_add(1, Ordering::Relaxed);
        self.mailbox.send(directive)?;
        self.ring_if_asleep(self.state.announce_mail(), false);
        Ok(())
    }

    #[inline]
    fn ring_if_asleep(&self, fenced: Fenced, is_lazy: bool) {
        if self.state.claim_wakeup(fenced, is_lazy) {
            // An error means that the counter is full, so the eventfd is already signalled.
            let _ = rustix::io::write(&self.eventfd, &1u64.to_ne_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_disk::workers::Completion;

    #[test]
    #[allow(
        clippy::disallowed_methods,
        reason = "the test plays a shard that stands still"
    )]
    fn a_result_waits_for_a_shard_that_stands_still() {
        let (bells, mailboxes) = Doorbells::new(1).expect("an eventfd");
        let result = || Directive::StoreDone(Completion::Files(Vec::new()));
        while bells.try_send(ShardId(0), result()).is_none() {}
        let worker = std::thread::spawn(move || bells.send_blocking(ShardId(0), result()));
        std::thread::sleep(Duration::from_secs(7));
        assert!(!worker.is_finished() && mailboxes[0].take().is_some());
        worker.join().expect("no panic");
        assert_eq!(
            std::iter::from_fn(|| mailboxes[0].take()).count(),
            MAILBOX_CAPACITY
        );
    }

    #[test]
    fn only_a_lazy_reader_sleeps_through_an_unhurried_push() {
        let (bells, _mailboxes) = Doorbells::new(1).expect("an eventfd");
        let shard = ShardId(0);
        let it = ShardSet::from_bits(1);
        for (is_lazy_reader, lazy_shards, sleeps_on) in [
            (true, it, true),
            (true, ShardSet::EMPTY, false),
            (false, it, false),
        ] {
            bells.prepare_to_sleep(shard, is_lazy_reader);
            bells.wake(it, lazy_shards);
            assert_eq!(
                bells.shards[0].state.claim_wakeup(Fenced::issue(), false),
                sleeps_on
            );
        }
    }
}
