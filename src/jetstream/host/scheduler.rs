//! What the streams of a host have to do next. *Hot path.*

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
    /// When the others have some.
    wakes: BTreeSet<(Now, u32)>,
    /// The clock by which dates became these times.
    pub(super) clock: Option<WallClock>,
    /// Streams that may have messages to send.
    pub(super) speaking: ReadyQueue,
    /// Streams that may have file orders.
    pub(super) changed: ReadyQueue,
    /// Those that were taken out of a stream, and not given out yet.
    pub(super) orders: VecDeque<(LogId, FileOp)>,
    /// Updates of members and news of moves, for the write-ahead log.
    pub(super) wal_requests: Vec<WalRequest>,
    /// Streams with push consumers that have no subscriber.
    pub(super) unheard: Unheard,
    /// Streams that have worked since the driver last asked.
    pub(super) active: ReadyQueue,
    /// The server is about to stop.
    pub(super) is_closing: bool,
    /// The server stops, so no change waits for more to write with it.
    pub(super) is_stopping: bool,
}

impl Scheduler {
    /// Moves the timer of a stream from `wake`, which the stream keeps, to `at`.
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

    /// The streams whose timers are due become busy.
    pub(super) fn wake_due(&mut self, now: Now) {
        while let Some((wake, key)) = self.wakes.first().copied()
            && wake <= now
        {
            self.wakes.pop_first();
            self.busy.add(key);
        }
    }

    /// When a stream has something to do.
    pub(super) fn next_time(&self) -> Now {
        if self.busy.is_empty() {
            self.wakes.first().map_or(Now::NEVER, |(wake, _)| *wake)
        } else {
            Now::ZERO
        }
    }

    /// A stream is gone, and another one may get its key.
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
