//! Tracks the pending work of a host's streams: those of one account on one shard. *Hot path.*

use super::ready_queue::ReadyQueue;
use crate::file_work::WalRequest;
use crate::ids::LogId;
use crate::interest_waiters::InterestWaiters;
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_log::FileOp;

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// Streams with work to do.
    pub(super) busy: ReadyQueue,
    /// The wake-up times of the other streams.
    timers: BTreeSet<(MonoTime, u32)>,
    /// The wall clock with which `timers` was computed. A change shows that the clock was stepped.
    pub(super) clock: Option<WallClock>,
    /// Streams that may have messages to send.
    pub(super) sending: ReadyQueue,
    /// Streams that may have file operations to submit.
    pub(super) dirty: ReadyQueue,
    /// File operations that were collected from a stream but not yet returned.
    pub(super) file_ops: VecDeque<(LogId, FileOp)>,
    /// Raft member updates and move notifications for the write-ahead log.
    pub(super) wal_requests: Vec<WalRequest>,
    /// Streams with push consumers that have no subscriber.
    pub(super) awaiting_subscriber: InterestWaiters,
    /// Streams that have done work since their work stats were last collected.
    pub(super) active: ReadyQueue,
    /// The first phase of shutdown has begun: the server is about to stop.
    pub(super) is_closing: bool,
    /// The final phase of shutdown has begun, so changes are written without waiting to be batched.
    pub(super) is_stopping: bool,
}

impl Scheduler {
    /// Moves a stream's timer to `at`. `stored_wake_at` is the timer's current time, as stored in
    /// the stream's slot, and is updated too.
    #[inline]
    pub(super) fn set_timer(&mut self, key: u32, stored_wake_at: &mut MonoTime, at: MonoTime) {
        if *stored_wake_at < MonoTime::NEVER {
            self.timers.remove(&(*stored_wake_at, key));
        }
        *stored_wake_at = at;
        if at < MonoTime::NEVER {
            self.timers.insert((at, key));
        }
    }

    /// Marks the streams whose timers are due as busy.
    pub(super) fn wake_due(&mut self, now: MonoTime) {
        while let Some((wake_at, key)) = self.timers.first().copied()
            && wake_at <= now
        {
            self.timers.pop_first();
            self.busy.push(key);
        }
    }

    /// The next time at which any stream has work.
    pub(super) fn next_deadline(&self) -> MonoTime {
        if self.busy.is_empty() {
            self.timers
                .first()
                .map_or(MonoTime::NEVER, |(wake, _)| *wake)
        } else {
            MonoTime::ZERO
        }
    }

    /// Forgets a removed stream, whose key may be reused.
    pub(super) fn remove(&mut self, key: u32, wake_at: MonoTime) {
        self.timers.remove(&(wake_at, key));
        self.awaiting_subscriber.remove(key);
        for queue in [
            &mut self.busy,
            &mut self.sending,
            &mut self.dirty,
            &mut self.active,
        ] {
            queue.remove(key);
        }
    }
}
