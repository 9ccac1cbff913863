//! Holds back a member's outgoing messages until its Raft log is durable. *Hot path.*
//!
//! Invariant: messages are released in the order in which raft-rs produced them.

use super::entry_cache::EntryId;
use super::raft_log::RaftLog;
use raft::eraftpb::{Message, MessageType};
use std::collections::VecDeque;
use trunkline_base::clock::MonoTime;

#[derive(Default)]
pub(super) struct PendingWrites {
    queue: VecDeque<PendingWrite>,
    /// The number of the pending write of a snapshot. Nothing is reported to raft-rs as applied
    /// until that write is durable.
    snapshot_write: Option<u64>,
    /// The last write that is known to have reached the kernel.
    last_reported: u64,
}

/// One `Ready` of raft-rs, which waits for its write. `number` is the number of the `Ready`.
pub(super) struct PendingWrite {
    pub(super) number: u64,
    /// The number of the Raft log update that this waits for. `None` if there is none.
    pub(super) log_update: Option<u64>,
    /// The last entry at that time.
    pub(super) last: EntryId,
    pub(super) queued_at: MonoTime,
    pub(super) messages: Vec<Message>,
    pub(super) has_snapshot: bool,
}

/// Entries that have been written, but not necessarily synced.
pub(super) struct WrittenEntries<'a> {
    /// The last such entry.
    pub(super) last: EntryId,
    /// The newest append response that will be sent after their fsync.
    pub(super) response: Option<&'a Message>,
}

impl PendingWrites {
    #[inline]
    pub(super) fn push(&mut self, mut write: PendingWrite) {
        // A `Ready` without its own write waits only for earlier writes.
        write.log_update = write.log_update.or_else(|| self.queue.back()?.log_update);
        if write.has_snapshot {
            self.snapshot_write = Some(write.number);
        }
        self.queue.push_back(write);
    }

    /// Pops the oldest write if it is durable. Its `has_snapshot` is set only if no later write has
    /// a snapshot.
    #[inline]
    pub(super) fn pop_durable(&mut self, log: Option<&RaftLog>) -> Option<PendingWrite> {
        let log_update = self.queue.front()?.log_update;
        if log.is_some_and(|log| log_update > Some(log.durable())) {
            return None;
        }

        let mut write = self.queue.pop_front()?;
        write.has_snapshot = self.snapshot_write == Some(write.number);
        if write.has_snapshot {
            self.snapshot_write = None;
        }
        Some(write)
    }

    /// Returns the entries that have reached the kernel since the last call, up to the update
    /// `written`.
    #[inline]
    pub(super) fn take_written(&mut self, written: u64) -> Option<WrittenEntries<'_>> {
        let end = self
            .queue
            .partition_point(|write| write.log_update <= Some(written));
        let backwards = self.queue.range(..end).rev();
        let unreported = backwards.take_while(|write| write.number > self.last_reported);
        let newest = unreported.clone().next()?;
        let response = unreported
            .flat_map(|write| write.messages.iter().rev())
            .find(|message| message.msg_type == MessageType::MsgAppendResponse && !message.reject);

        self.last_reported = newest.number;
        let last = newest.last;
        Some(WrittenEntries { last, response })
    }

    pub(super) fn oldest_since(&self) -> Option<MonoTime> {
        self.queue.front().map(|oldest| oldest.queued_at)
    }

    pub(super) fn has_snapshot(&self) -> bool {
        self.snapshot_write.is_some()
    }

    pub(super) fn shrink(&mut self) {
        self.queue.shrink_to_fit();
    }

    pub(super) fn check_invariants(&self, log: Option<&RaftLog>) {
        let PendingWrites {
            queue,
            snapshot_write,
            // May refer to a write that completed long ago.
            last_reported: _,
        } = self;

        assert!(
            queue
                .iter()
                .is_sorted_by_key(|write| (write.number, write.log_update))
        );
        if let Some(number) = *snapshot_write {
            assert!(queue.iter().any(|write| write.number == number));
        }
        let last_log_update = queue.back().and_then(|last| last.log_update);
        assert!(
            last_log_update <= log.map(RaftLog::end),
            "frames wait only for a write that will come"
        );
    }
}
