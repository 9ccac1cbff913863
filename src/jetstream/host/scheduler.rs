//! Tracks the pending work of a host's streams: those of one account on one shard. *Hot path.*

use super::ready_queue::ReadyQueue;
use crate::file_work::WalRequest;
use crate::ids::LogId;
use crate::unheard::Unheard;
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::clock::{Now, WallClock};
use trunkline_log::FileOp;

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// Streams with work to do.
    pub(super) busy: ReadyQueue,
    /// The wake-up times of the other streams.
    wakes: BTreeSet<(Now, u32)>,
    /// The wall clock with which `timers` was computed. A change shows that the clock was stepped.
    pub(super) clock: Option<WallClock>,
    /// Streams that may have messages to send.
    pub(super) speaking: ReadyQueue,
    /// Streams that may have file operations to submit.
    pub(super) changed: ReadyQueue,
    /// File operations that were collected from a stream but not yet returned.
    pub(super) orders: VecDeque<(LogId, FileOp)>,
    /// Raft member updates and move notifications for the write-ahead log.
    pub(super) wal_requests: Vec<WalRequest>,
    /// Streams with push consumers that have no subscriber.
    pub(super) unheard: Unheard,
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
    pub(super) fn set_wake(&mut self, key: u32, wake: &mut Now, at: Now) {
        if *wake < Now::NEVER {
            self.wakes.remove(&(*wake, key));
        }
        *wake = at;
        if at < Now::NEVER {
            self.wakes.insert((at, key));
        }
    }

    /// Marks the streams whose timers are due as busy.
    pub(super) fn wake_due(&mut self, now: Now) {
        while let Some((wake, key)) = self.wakes.first().copied()
            && wake <= now
        {
            self.wakes.pop_first();
            self.busy.add(key);
        }
    }

    /// The next time at which any stream has work.
    pub(super) fn next_time(&self) -> Now {
        if self.busy.is_empty() {
            self.wakes.first().map_or(Now::NEVER, |(wake, _)| *wake)
        } else {
            Now::ZERO
        }
    }

    /// Forgets a removed stream, whose key may be reused.
    pub(super) fn forget(&mut self, key: u32, wake: Now) {
        self.wakes.remove(&(wake, key));
        self.unheard.forget(key);
        for queue in [
            &mut self.busy,
            &mut self.speaking,
            &mut self.changed,
            &mut self.active,
        ] {
            queue.remove(key);
        }
    }
}
