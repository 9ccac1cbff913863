//! Serves direct gets on a follower. *Hot path* of replicated key-value buckets.
//!
//! A client's write is acknowledged before the followers learn of the commit. But by then they have
//! received its Raft entry, unless they are lagging. So a get waits until the follower has applied
//! the entries that arrived before the get. This is best effort only. See `consistent` for streams
//! with guaranteed consistency.

use super::StreamReplica;
use crate::consumer::Interest;
use crate::host::backlog::QueuedMessage;
use crate::host::responder::Responder;
use crate::host::view::StreamView;
use crate::stream::{NO_RESPONDERS, Publication, Role};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;

#[derive(Debug, Default)]
pub(super) struct FollowerReads {
    waiting: VecDeque<WaitingGet>,
    bytes: usize,
}

#[derive(Debug)]
struct WaitingGet {
    message: QueuedMessage,
    /// The Raft index that the follower must apply first.
    index: u64,
    deadline: MonoTime,
}

/// Limits on how long a get waits, and on the size of all waiting gets. Beyond either limit, a get
/// is served from the replica's current state.
const MAX_READ_DELAY: Duration = Duration::from_millis(250);
const WAITING_BYTES_MAX: usize = 4 << 20;
const READS_PER_SLICE: usize = 64;

impl FollowerReads {
    /// Makes the waiting gets also wait for the entries up to `index`, which arrived before them.
    pub(super) fn wait_for(&mut self, index: u64) {
        for get in &mut self.waiting {
            get.index = index.max(get.index);
        }
    }

    /// Rejects all gets because the replica is being removed. The status is "no responders", which
    /// clients cannot mistake for a value or a missing key.
    pub(super) fn reject_all(&mut self, responder: &mut Responder) {
        for get in std::mem::take(self).waiting {
            responder.respond(get.message.as_publication().reply, NO_RESPONDERS, b"");
        }
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.waiting
            .front()
            .map_or(MonoTime::NEVER, |get| get.deadline)
    }
}

impl StreamReplica {
    /// Queues a direct get if it must wait for entries. Returns whether it was queued.
    pub(in crate::host) fn defer_direct_get(
        &mut self,
        view: &mut StreamView<'_>,
        get: &Publication<'_>,
    ) -> bool {
        let Some(open) = view.slot.as_open() else {
            return false;
        };
        if open.stream.has_consistent_reads() {
            return self.defer_consistent_get(view, get);
        }
        if open.stream.role() != Role::Following {
            return false;
        }

        let index = match self.group() {
            Some(group) if group.leader().is_some() => group.last().0,
            _ => 0,
        };
        let is_current = index <= open.stream.log().applied().index && self.held_frames.is_none();
        if is_current && self.reads.waiting.is_empty() || self.reads.bytes > WAITING_BYTES_MAX {
            return false;
        }

        let message = QueuedMessage::new(get);
        let deadline = view.context.responder.time.now.after(MAX_READ_DELAY);
        self.reads.bytes += message.size();
        self.reads.waiting.push_back(WaitingGet {
            message,
            index,
            deadline,
        });
        view.context.scheduler.busy.push(view.key);
        true
    }

    /// Serves a bounded number of the gets whose entries have been applied, or whose deadline has
    /// passed.
    pub(super) fn run_reads(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        for _ in 0..READS_PER_SLICE {
            let now = view.context.responder.time.now;
            let open = view.slot.as_open();
            let applied = open.map_or(u64::MAX, |open| open.stream.log().applied().index);
            let reads = &mut self.reads;
            let Some(get) = reads
                .waiting
                .pop_front_if(|get| get.index <= applied || get.deadline <= now)
            else {
                return;
            };

            reads.bytes -= get.message.size();
            if reads.waiting.is_empty() {
                *reads = FollowerReads::default();
            }
            view.context.charge(cost::STREAM_REQUEST);
            view.handle_request(&get.message.as_publication(), None, clients);
        }
        view.context.scheduler.busy.push(view.key);
    }
}
