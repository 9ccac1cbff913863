//! Wakes sleeping shards. Each has an eventfd that its ring watches. *Hot path, once per turn and
//! peer.*
//!
//! Invariant: a sleeping shard wakes for everything that was put on its lanes or into its mailbox.
//! A shard that wants to sleep first sets `is_asleep`, and then looks for work once more. A thread
//! that brings work first puts it there, and then reads `is_asleep`. Both have a full fence in
//! between, so at least one of the two notices the other.
//!
//! The exception is a shard without sessions, which sleeps through a few announcements. Otherwise
//! each subscription would wake all cores. It sets `is_unused` before the same fence.

use super::directive::Directive;
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use trunkline_base::ids::{ShardId, ShardSet};

/// Directives that may wait for one shard. Only a burst of new connections comes close to it.
const DIRECTIVES_MAX: usize = 4096;
/// How often a task looks for room in a shard's mailbox.
const MAILBOX_WAIT: Duration = Duration::from_millis(1);

/// How other threads reach each shard.
#[derive(Clone, Debug)]
pub struct Doorbells {
    shards: Arc<[Bell]>,
}

// Each has its own cache line: a shard that falls asleep must not disturb the others.
#[derive(Debug)]
#[repr(align(128))]
struct Bell {
    eventfd: OwnedFd,
    is_asleep: AtomicBool,
    /// The shard had no session when it last fell asleep.
    is_unused: AtomicBool,
    has_mail: AtomicBool,
    mailbox: SyncSender<Directive>,
    /// Connections that have ended on the shard since its start.
    departed: AtomicU64,
    /// Connections that have come to the shard from others.
    moved_here: AtomicU64,
}

impl Doorbells {
    /// Bells and mailboxes for `count` shards.
    ///
    /// # Errors
    /// When the process is out of file descriptors.
    pub fn new(count: u8) -> io::Result<(Doorbells, Vec<Receiver<Directive>>)> {
        let mut bells = Vec::new();
        let mut mailboxes = Vec::new();
        for _ in 0..count {
            let (mailbox, directives) = sync_channel(DIRECTIVES_MAX);
            mailboxes.push(directives);
            bells.push(Bell {
                eventfd: eventfd(0, EventfdFlags::CLOEXEC)?,
                is_asleep: AtomicBool::new(false),
                is_unused: AtomicBool::new(false),
                has_mail: AtomicBool::new(false),
                mailbox,
                departed: AtomicU64::new(0),
                moved_here: AtomicU64::new(0),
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
    pub fn tell(&self, shard: ShardId, directive: Directive) -> Option<Directive> {
        let bell = &self.shards[shard.index()];
        match bell.mailbox.try_send(directive) {
            Ok(()) => {
                bell.announce_mail();
                None
            }
            Err(TrySendError::Full(directive) | TrySendError::Disconnected(directive)) => {
                Some(directive)
            }
        }
    }

    /// Sends a directive from a thread that may wait for room in the mailbox. It waits for as long
    /// as the shard lives: a shard that misses the result of a write would wait for it for ever.
    pub fn tell_patiently(&self, shard: ShardId, directive: Directive) {
        let bell = &self.shards[shard.index()];
        if bell.mailbox.send(directive).is_ok() {
            bell.announce_mail();
        }
    }

    /// The same from a task of tokio.
    pub async fn tell_when_ready(&self, shard: ShardId, mut directive: Directive) {
        let bell = &self.shards[shard.index()];
        loop {
            match bell.mailbox.try_send(directive) {
                Ok(()) => return bell.announce_mail(),
                Err(TrySendError::Full(returned)) => directive = returned,
                Err(TrySendError::Disconnected(_)) => return,
            }
            tokio::time::sleep(MAILBOX_WAIT).await;
        }
    }

    /// Wakes those of `shards` that sleep, after something was put on their lanes. Those of
    /// `unhurried` sleep on if they are unused.
    #[inline]
    pub(super) fn wake(&self, shards: ShardSet, unhurried: ShardSet) {
        if shards.is_empty() {
            return;
        }
        fence(Ordering::SeqCst);
        for shard in shards.iter() {
            let bell = &self.shards[shard.index()];
            if !(unhurried.contains(shard) && bell.is_unused.load(Ordering::Relaxed)) {
                bell.ring_if_asleep();
            }
        }
    }

    /// Wakes the shards that sleep, although nothing has come for them.
    pub(super) fn wake_all(&self) {
        self.shards.iter().for_each(Bell::ring_if_asleep);
    }

    /// Connections that have ended on a shard so far.
    pub(super) fn departed(&self, shard: ShardId) -> u64 {
        self.shards[shard.index()].departed.load(Ordering::Relaxed)
    }

    /// Connections that have come to a shard from others so far.
    pub(super) fn moved_here(&self, shard: ShardId) -> u64 {
        self.shards[shard.index()]
            .moved_here
            .load(Ordering::Relaxed)
    }

    /// A connection leaves for another shard. There may be one too many for a moment, and never one
    /// too few.
    pub(super) fn count_move(&self, from: ShardId, to: ShardId) {
        let counter = &self.shards[to.index()].moved_here;
        counter.fetch_add(1, Ordering::AcqRel);
        self.count_departure(from);
    }

    pub(super) fn count_departure(&self, shard: ShardId) {
        // Only the shard itself writes it, so an atomic addition is not needed.
        let counter = &self.shards[shard.index()].departed;
        counter.store(counter.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    pub(super) fn eventfd(&self, shard: ShardId) -> BorrowedFd<'_> {
        self.shards[shard.index()].eventfd.as_fd()
    }

    /// Whether a directive may have come since [`Doorbells::clear_mail`].
    #[inline]
    pub(super) fn has_mail(&self, shard: ShardId) -> bool {
        self.shards[shard.index()].has_mail.load(Ordering::Acquire)
    }

    pub(super) fn clear_mail(&self, shard: ShardId) {
        self.shards[shard.index()]
            .has_mail
            .store(false, Ordering::Release);
        fence(Ordering::SeqCst);
    }

    /// The shard wants to sleep. After this call it must look for work once more.
    pub(super) fn fall_asleep(&self, shard: ShardId, is_unused: bool) {
        let bell = &self.shards[shard.index()];
        bell.is_unused.store(is_unused, Ordering::Relaxed);
        bell.is_asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    pub(super) fn wake_up(&self, shard: ShardId) {
        self.shards[shard.index()]
            .is_asleep
            .store(false, Ordering::Relaxed);
    }
}

impl Bell {
    fn announce_mail(&self) {
        self.has_mail.store(true, Ordering::Release);
        fence(Ordering::SeqCst);
        self.ring_if_asleep();
    }

    #[inline]
    fn ring_if_asleep(&self) {
        if self.is_asleep.load(Ordering::Relaxed) && self.is_asleep.swap(false, Ordering::AcqRel) {
            // An error means that the counter is full: the bell rings already.
            let _ = rustix::io::write(&self.eventfd, &1u64.to_ne_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_disk::workers::Done;

    #[test]
    #[allow(
        clippy::disallowed_methods,
        reason = "the test plays a shard that stands still"
    )]
    fn a_result_waits_for_a_shard_that_stands_still() {
        let (bells, mailboxes) = Doorbells::new(1).expect("an eventfd");
        let result = || Directive::Stored(Done::Files(Vec::new()));
        while bells.tell(ShardId(0), result()).is_none() {}
        let worker = std::thread::spawn(move || bells.tell_patiently(ShardId(0), result()));
        std::thread::sleep(Duration::from_secs(7));
        assert_eq!(mailboxes[0].iter().count(), DIRECTIVES_MAX + 1);
        worker.join().expect("no panic");
    }

    #[test]
    fn only_an_unused_shard_sleeps_through_an_unhurried_push() {
        let (bells, _mailboxes) = Doorbells::new(1).expect("an eventfd");
        let (shard, it) = (ShardId(0), ShardSet::from_bits(1));
        for (is_unused, unhurried, sleeps_on) in [
            (true, it, true),
            (true, ShardSet::EMPTY, false),
            (false, it, false),
        ] {
            bells.fall_asleep(shard, is_unused);
            bells.wake(it, unhurried);
            assert_eq!(bells.shards[0].is_asleep.load(Ordering::Relaxed), sleeps_on);
        }
    }
}
