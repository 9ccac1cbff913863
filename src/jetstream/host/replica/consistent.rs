//! Serves the direct gets of a stream with consistent reads. *Hot path* of such streams.
//!
//! Each get waits for a round of Raft's ReadIndex protocol that starts after the get has arrived.
//! The replica responds once it has applied the entries up to that round's index. One round serves
//! all waiting gets. The gets stay queued across a leader change, so a failover only delays them.
//!
//! Invariants
//! - A get is served from a log that has every change committed before the get arrived.
//! - Every get receives a response or an error within [`GET_TIMEOUT`].
//! - `ClusterContext::waiting_gets_bytes` is the total size of the queues of all of the account's
//!   replicas on this shard.

use super::{Stage, StreamReplica};
use crate::consumer::Interest;
use crate::host::backlog::QueuedMessage;
use crate::host::context::HostContext;
use crate::host::full::TOO_MANY_REQUESTS;
use crate::host::view::StreamView;
use crate::stream::{NO_RESPONDERS, Publication, read_bytes_of_gets};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_consensus::{Group, Identity};

/// The gets waiting at one replica. They are numbered from 0 in arrival order.
#[derive(Debug, Default)]
pub(super) struct ConsistentGets {
    /// Each get with its deadline.
    waiting: VecDeque<(Now, QueuedMessage)>,
    bytes: usize,
    /// The number of the first waiting get.
    first: u64,
    /// The identity of the Raft member that started the rounds. If it changes, the rounds are
    /// discarded.
    member: Option<Identity>,
    /// The rounds in flight, as (round, end) pairs. `read_indexes` holds the completed rounds, as
    /// (read index, end) pairs. Each pair covers the gets whose numbers are below `end`.
    rounds: VecDeque<(u64, u64)>,
    indexes: VecDeque<(u64, u64)>,
}

/// The response to a get that cannot be confirmed. It uses neither 503, which clients treat as "no
/// responders", nor 404, which means a missing key.
const UNCONFIRMED: &[u8] = b"NATS/1.0 500 Read Not Confirmed By A Majority\r\n\r\n";

/// Maximum wait of a get. It outlasts a short pause of a server, and ends before a client times
/// out.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// Maximum size of the queued gets of one stream, and of all streams of a host.
const BYTES_MAX: usize = 4 << 20;
const HOST_BYTES_MAX: usize = 32 << 20;
const GETS_A_SLICE: usize = 256;

impl ConsistentGets {
    /// The number that the next get will receive.
    fn end(&self) -> u64 {
        self.first + self.waiting.len() as u64
    }

    fn need_round(&self) -> bool {
        self.indexes.back().map_or(self.first, |(_, end)| *end) < self.end()
    }

    /// Collects the group's responses, and starts a round for the gets that are not covered yet.
    fn follow_rounds(&mut self, group: &mut Group, now: Now) {
        if self.member != Some(group.identity()) {
            self.forget_rounds();
            self.member = Some(group.identity());
        }
        self.take_answer(group);
        if self.need_round()
            && let Some(round) = group.request_read_index(now)
        {
            self.rounds.push_back((round, self.end()));
            group.respond_to_read_requests(now);
            self.take_answer(group);
        }
    }

    fn take_answer(&mut self, group: &Group) {
        let answer = group.read_index();
        while let Some((round, end)) = self.rounds.front().copied()
            && round <= answer.round
        {
            self.rounds.pop_front();
            self.indexes.push_back((answer.index, end));
        }
    }

    fn forget_rounds(&mut self) {
        self.rounds.clear();
        self.indexes.clear();
    }

    fn pop(&mut self) -> QueuedMessage {
        let (_, get) = self.waiting.pop_front().expect("the queue of gets is not empty");
        (self.first, self.bytes) = (self.first + 1, self.bytes - get.size());
        for covering in [&mut self.rounds, &mut self.indexes] {
            while covering.front().is_some_and(|(_, end)| *end <= self.first) {
                covering.pop_front();
            }
        }
        get
    }
}

impl StreamReplica {
    /// Queues a direct get for a stream with consistent reads. Returns `false` if the stream can
    /// respond immediately, because it has never had another replica.
    pub(super) fn defer_consistent_get(
        &mut self,
        view: &mut StreamView<'_>,
        get: &Publication<'_>,
    ) -> bool {
        if matches!(self.stage, Stage::Alone) && self.assignment.group == 0 {
            return false;
        }
        let queued = QueuedMessage::new(get);
        let now = view.context.responder.time.now;
        let size = queued.size();
        let own = self.waiting_gets_bytes();
        let of_host = &mut view.context.cluster_mut().waiting_gets_bytes;
        if own + size > BYTES_MAX || *of_host + size > HOST_BYTES_MAX {
            view.note_backlog_refusals(1);
            (view.context.responder).answer(get.reply, TOO_MANY_REQUESTS, b"");
            return true;
        }
        *of_host += size;
        let gets = self.consistent_gets.get_or_insert_default();
        gets.bytes += size;
        gets.waiting.push_back((now.after(WAIT_MAX), queued));
        view.context.scheduler.busy.add(view.key);
        true
    }

    pub(super) fn waiting_gets_bytes(&self) -> usize {
        self.consistent_gets.as_ref().map_or(0, |gets| gets.bytes)
    }

    /// The size of the waiting gets, weighted for backpressure. It slows down clients that send a
    /// burst of gets.
    #[inline]
    pub(in crate::host) fn awaited_read_bytes(&self) -> u64 {
        let gets = self.consistent_gets.as_ref();
        gets.map_or(0, |gets| read_bytes_of_gets(gets.waiting.len()))
    }

    /// Serves a bounded number of the waiting gets. Must run before the group's Raft messages are
    /// sent. Returns the next time at which there is work, unless an event arrives first.
    #[inline]
    pub(super) fn run_consistent_gets(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> Now {
        if let Some(replica) = self.member.as_mut().filter(|_| !self.is_abandoned) {
            (replica.group).respond_to_read_requests(view.context.responder.time.now);
        }
        let Some(mut gets) = self.consistent_gets.take() else {
            return Now::NEVER;
        };
        let wake = self.serve_gets(&mut gets, view, clients);
        self.consistent_gets = Some(gets).filter(|gets| !gets.waiting.is_empty());
        wake
    }

    fn serve_gets(
        &mut self,
        gets: &mut ConsistentGets,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> Now {
        let now = view.context.responder.time.now;
        let is_member = matches!(self.stage, Stage::Member) && !self.is_abandoned;
        let mut round_at = Now::NEVER;
        let mut lacks_majority = false;
        // A replica that is receiving a snapshot requests no read index. A partly applied snapshot
        // is not a state that the stream ever had, and only a later index covers all of it.
        match (self.member.as_mut()).filter(|it| is_member && !it.is_receiving()) {
            Some(replica) => {
                gets.follow_rounds(&mut replica.group, now);
                round_at = replica.group.next_round_at();
                lacks_majority = replica.group.lacks_majority(view.context.known_peers());
            }
            None => gets.forget_rounds(),
        }
        let reached = self.reached_index(view);
        let slice = view.context.responder.meter.after(price::SLICE);
        for _ in 0..GETS_A_SLICE {
            let Some(&(until, _)) = gets.waiting.front() else {
                return Now::NEVER;
            };
            let index = gets.indexes.front().map(|(index, _)| *index);
            let is_ready = index.is_some_and(|index| Some(index) <= reached);
            if !is_ready && !lacks_majority && until > now {
                return if gets.need_round() {
                    until.min(round_at)
                } else {
                    until
                };
            }
            let get = gets.pop();
            view.context.cluster_mut().waiting_gets_bytes -= get.size();
            view.context.responder.meter.count(price::STORED);
            if is_ready {
                view.answer_gets(&get.get(), &mut std::iter::empty(), clients);
            } else {
                view.context.refusals.unconfirmed_gets += 1;
                (view.context.responder).answer(get.get().reply, UNCONFIRMED, b"");
                // This replica is far behind, so it leaves the gets to the others until it has
                // caught up.
                if index.is_some() && !lacks_majority {
                    self.has_caught_up = false;
                    view.context.scheduler.busy.add(view.key);
                }
            }
            if view.context.responder.meter.has_reached(slice) {
                break;
            }
        }
        view.context.scheduler.busy.add(view.key);
        Now::NEVER
    }

    /// The index up to which the stream has all entries. Returns `None` while it cannot serve
    /// reads.
    fn reached_index(&self, view: &mut StreamView<'_>) -> Option<u64> {
        let group = &self.member.as_ref()?.group;
        let stream = view.slot.recovered_stream();
        let log = stream.filter(|_| self.rollback.is_none())?.log();
        if !log.is_leading() {
            return Some(log.applied().index);
        }
        // A leader's log applies no entries, so its applied index omits the entries that Raft
        // itself creates. Use the commit index instead.
        (group.is_leader() && group.term() == self.lead.term).then(|| group.committed())
    }

    /// Rejects the waiting gets because the replica is being removed. The status is "no
    /// responders", which clients cannot mistake for a value or a missing key.
    pub(super) fn refuse_consistent_gets(&mut self, context: &mut HostContext) {
        if let Some(gets) = self.consistent_gets.take() {
            context.cluster_mut().waiting_gets_bytes -= gets.bytes;
            for (_, get) in gets.waiting {
                (context.responder).answer(get.get().reply, NO_RESPONDERS, b"");
            }
        }
    }
}
