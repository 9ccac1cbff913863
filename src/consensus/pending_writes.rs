//! The messages of a member that wait for its Raft log. *Hot path.*
//!
//! Invariant: they leave in the order in which the library has made them.

use super::raft_log::RaftLog;
use raft::eraftpb::{Message, MessageType};
use std::collections::VecDeque;
use trunkline_base::clock::Now;

#[derive(Default)]
pub(super) struct PendingWrites {
    queue: VecDeque<PendingWrite>,
    /// The write of a snapshot. The library takes nothing as applied before that is durable.
    snapshot: Option<u64>,
    /// The last write that the kernel is known to have.
    reported: u64,
}

/// One `Ready` of the library.
pub(super) struct PendingWrite {
    pub(super) number: u64,
    /// The update of the Raft log that it waits for. `None` if it needs no write of its own.
    pub(super) position: Option<u64>,
    /// The index and the term of the last entry then.
    pub(super) last: (u64, u64),
    pub(super) since: Now,
    pub(super) messages: Vec<Message>,
    pub(super) has_snapshot: bool,
}

/// The entries that the kernel has got, and may not have flushed.
pub(super) struct WrittenEntries {
    /// The index and the term of the last one.
    pub(super) last: (u64, u64),
    /// The leader, the term and the index that the library's response will name after the flush.
    pub(super) response: Option<(u64, u64, u64)>,
}

impl PendingWrites {
    #[inline]
    pub(super) fn push(&mut self, mut write: PendingWrite) {
        // An update without a write of its own waits only for the writes before it.
        write.position = write.position.or_else(|| self.queue.back()?.position);
        if write.has_snapshot {
            self.snapshot = Some(write.number);
        }
        self.queue.push_back(write);
    }

    /// Takes out the oldest write if it is durable. It `has_snapshot` only if no later one has.
    #[inline]
    pub(super) fn pop_durable(&mut self, log: Option<&RaftLog>) -> Option<PendingWrite> {
        let position = self.queue.front()?.position;
        if log.is_some_and(|log| position > Some(log.durable())) {
            return None;
        }
        let mut write = self.queue.pop_front()?;
        write.has_snapshot = self.snapshot.take_if(|it| *it == write.number).is_some();
        Some(write)
    }

    /// The entries that have reached the kernel since the last call, up to the update `written`.
    #[inline]
    pub(super) fn take_written(&mut self, written: u64) -> Option<WrittenEntries> {
        let end = self
            .queue
            .partition_point(|it| it.position <= Some(written));
        let new = self.queue.range(..end).rev();
        let new = new.take_while(|it| it.number > self.reported);
        let newest = new.clone().next()?;
        let is_response =
            |it: &&Message| it.msg_type == MessageType::MsgAppendResponse && !it.reject;
        let response = new
            .flat_map(|it| it.messages.iter().rev())
            .find(is_response);
        let entries = WrittenEntries {
            last: newest.last,
            response: response.map(|it| (it.to, it.term, it.index)),
        };
        self.reported = newest.number;
        Some(entries)
    }

    pub(super) fn oldest_since(&self) -> Option<Now> {
        self.queue.front().map(|oldest| oldest.since)
    }

    pub(super) fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    pub(super) fn shrink(&mut self) {
        self.queue.shrink_to_fit();
    }

    pub(super) fn check_invariants(&self, log: Option<&RaftLog>) {
        let PendingWrites {
            queue,
            snapshot,
            // It may be that of a write which is long done.
            reported: _,
        } = self;
        assert!(queue.iter().is_sorted_by_key(|it| (it.number, it.position)));
        assert!(snapshot.is_none_or(|number| queue.iter().any(|it| it.number == number)));
        let awaited = queue.back().and_then(|last| last.position);
        assert!(
            awaited <= log.map(RaftLog::end),
            "frames wait only for a write that will come"
        );
    }
}
