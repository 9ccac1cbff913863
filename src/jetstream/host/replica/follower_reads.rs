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
    /// Each item holds the Raft index that a get is waiting for, its deadline, and the get itself.
    waiting: VecDeque<(u64, MonoTime, QueuedMessage)>,
    bytes: usize,
}

/// Limits on how long a get waits, and on the size of all waiting gets. Beyond either limit, a get
/// is served from the replica's current state.
const MAX_READ_DELAY: Duration = Duration::from_millis(250);
const WAITING_BYTES_MAX: usize = 4 << 20;
const READS_PER_SLICE: usize = 64;

impl FollowerReads {
    /// Makes the waiting gets also wait for the entries up to `index`, which arrived before them.
    pub(super) fn wait_for(&mut self, index: u64) {
        for (awaited_index, ..) in &mut self.waiting {
            *awaited_index = index.max(*awaited_index);
        }
    }

    /// Rejects all gets because the replica is being removed. The status is "no responders", which
    /// clients cannot mistake for a value or a missing key.
    pub(super) fn reject_all(&mut self, responder: &mut Responder) {
        for (.., get) in std::mem::take(self).waiting {
            responder.respond(get.as_publication().reply, NO_RESPONDERS, b"");
        }
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.waiting
            .front()
            .map_or(MonoTime::NEVER, |(_, deadline, _)| *deadline)
    }
}

impl StreamReplica {
    /// Queues a direct get if it must wait for entries. Returns whether it was queued.
    pub(in crate::host) fn defer_direct_get(
        &mut self,
        view: &mut StreamView<'_>,
        get: &Publication<'_>,
    ) -> bool {
        let open = view.slot.as_open();
        let now = view.context.responder.time.now;
        if open.is_some_and(|it| it.stream.has_consistent_reads()) {
            return self.defer_consistent_get(view, get);
        }
        let open = open.filter(|it| it.stream.role() == Role::Following);
        let Some(applied) = open.map(|it| it.stream.log().applied().index) else {
            return false;
        };
        let group = self.member.as_ref().map(|it| &it.group);
        let last_index = group
            .filter(|it| it.leader().is_some())
            .map_or(0, |it| it.last().0);
        let is_current = last_index <= applied && self.held_frames.is_none();
        if is_current && self.reads.waiting.is_empty() || self.reads.bytes > WAITING_BYTES_MAX {
            return false;
        }
        let get = QueuedMessage::new(get);
        self.reads.bytes += get.size();
        self.reads
            .waiting
            .push_back((last_index, now.after(MAX_READ_DELAY), get));
        view.context.scheduler.busy.push(view.key);
        true
    }

    /// Serves a bounded number of the gets whose entries have been applied, or whose deadline has
    /// passed.
    pub(super) fn run_reads(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        for _ in 0..READS_PER_SLICE {
            let slot = &mut *view.slot;
            let now = view.context.responder.time.now;
            let applied = slot
                .as_open()
                .map_or(u64::MAX, |it| it.stream.log().applied().index);
            let is_due = |reads: &&mut FollowerReads| {
                let first = reads.waiting.front();
                first.is_some_and(|(index, deadline, _)| *index <= applied || *deadline <= now)
            };
            let Some(reads) = Some(&mut self.reads).filter(is_due) else {
                return;
            };
            let (_, _, get) = reads
                .waiting
                .pop_front()
                .expect("`is_due` has found a waiting get");
            reads.bytes -= get.size();
            if reads.waiting.is_empty() {
                *reads = FollowerReads::default();
            }
            view.context.responder.meter.count(cost::STREAM_REQUEST);
            view.handle_request(&get.as_publication(), None, clients);
        }
        view.context.scheduler.busy.push(view.key);
    }
}
