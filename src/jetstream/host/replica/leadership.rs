//! How a replica follows, takes over, serves, transfers leadership and rolls back. *Hot path.*
//!
//! A stream *takes over* after its Raft member has been elected. It *serves* while it also accepts
//! messages and requests. A *slice* is a bounded amount of work.
//!
//! Invariants
//! - A stream is leader only in the term in which it took over.
//! - A stream that loses leadership passes its pending responses to `uncommitted_responses`. If it
//!   has uncommitted changes, it is reopened, which discards them. It keeps the state that is not
//!   in its log.

use super::handover::Handover;
use super::{LeaderSince, LeaderState, ReplicaStage, Replicas, StreamReplica};
use crate::cluster::Phase;
use crate::cluster::messages::HostEvent;
use crate::cluster::replica_report::ReplicaView;
use crate::consumer::Interest;
use crate::host::context::HostContext;
use crate::host::open_stream::OpenStream;
use crate::host::slot::{ClosedReason, ClosedStream, SlotState};
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::stream::{Role, SliceStatus};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::replica::{ENTRY_BYTES, Replica};
use trunkline_consensus::{MembershipChange, Peer, Peers, voters_needed};
use trunkline_log::{Log, Rollback};

/// How long a member that was elected, but cannot serve, tries to transfer leadership.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// A leader with a failing disk transfers leadership only after it has led for this long, because
/// the other disks may be failing too.
const MIN_LEADER_TENURE: Duration = Duration::from_secs(5);
/// How long a new group waits for all of its servers. After that, a majority is enough.
pub(super) const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of messages per slice that count as a follower's work. The count is derived from
/// the log's next sequence, which may jump further than that.
const MAX_COUNTED_MESSAGES: u64 = 8192;

impl StreamReplica {
    /// Passes the commit index to a leading stream before it runs. If the stream learned of it only
    /// afterwards, it would have to run twice per commit.
    pub(in crate::host) fn apply_commit_early(&mut self, view: &mut StreamView<'_>) {
        if self.is_steady(view)
            && let Some(replica) = &mut self.member
            && let Some(stream) = view.slot.recovered_stream()
            && (stream.log().replication())
                .is_some_and(|replication| replication.closed_count() > 0)
        {
            let now = view.context.responder.time.now;
            replica.group.advance(now);
            if self.leader_state.is_current(&replica.group) {
                replica.commit(stream.log_mut(), now);
            }
        }
    }

    /// Proposes the open Raft entry between two publishes, if it is full. Otherwise a burst that
    /// the shard receives at once would become a single entry, whose first publisher would wait for
    /// the last.
    #[inline]
    pub(in crate::host) fn propose_full_entry(&mut self, view: &mut StreamView<'_>) {
        let replication = (view.slot.as_open()).and_then(|open| open.stream.log().replication());
        if replication.and_then(|replication| replication.open_bytes()) >= Some(ENTRY_BYTES)
            && self.is_steady(view)
            && let Some(replica) = &mut self.member
            && replica.group.can_propose()
            && replica.group.term() == self.leader_state.term
            && let Some(stream) = view.slot.recovered_stream()
            && !stream.has_change_in_progress()
        {
            stream.save_pending_state();
            replica.close_entry(stream.log_mut(), view.context.responder.time.now);
        }
    }

    /// Whether the replica is serving as a member, and no change of that state is in progress.
    fn is_steady(&self, view: &StreamView<'_>) -> bool {
        view.slot.is_serving
            && !view.slot.is_switching()
            && !self.is_abandoned
            && matches!(self.stage, ReplicaStage::Member)
            && self.held_frames.is_none()
            && self.leader_state.handover.is_none()
    }

    /// Runs one slice of a member's work.
    pub(super) fn run_member(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> SliceStatus {
        let known_peers = Arc::clone(view.context.known_peers());
        let now = view.context.responder.time.now;
        let mut status = self.run_rollback(view);
        if let Some(replica) = &mut self.member {
            replica.group.advance(now);
            let uncommitted = &mut view.context.cluster_mut().uncommitted_responses;
            uncommitted.resolve_entries(self.assignment.number, &replica.group);
        }

        let is_member = matches!(self.stage, ReplicaStage::Member) && self.rollback.is_none();
        let role = view.slot.recovered_stream().map(|stream| stream.role());
        status = status.or(match role {
            Some(Role::Following) if is_member => self.run_follower(view, &known_peers),
            Some(Role::Leading | Role::SteppingDown) if is_member => {
                self.run_leader(view, &known_peers, clients)
            }
            _ => self.transfer_if_failed(view, &known_peers),
        });
        let Some(replica) = &mut self.member else {
            return status;
        };

        // A leader that has just resigned may have started a rollback.
        let mut log = None;
        if is_member
            && self.rollback.is_none()
            && let Some(stream) = view.slot.recovered_stream()
        {
            status = status.or(replica.send_snapshots(stream, &known_peers, now));
            log = Some(stream.log());
        }

        let old_commit = replica.group.committed();
        let term = replica.group.term();
        replica.finish_turn(log, &known_peers, &self.assignment.active, now);
        let is_deposed = log.is_some_and(Log::is_leading) && !replica.group.is_leader();
        if is_deposed || (replica.group.committed(), replica.group.term()) != (old_commit, term) {
            SliceStatus::More
        } else {
            status
        }
    }

    /// Transfers leadership away from a member whose files cannot be opened. It may win an
    /// election, but cannot serve.
    fn transfer_if_failed(&mut self, view: &StreamView<'_>, known_peers: &Peers) -> SliceStatus {
        let now = view.context.responder.time.now;
        if view.slot.failure().is_some()
            && let Some(Replica { group, .. }) = &mut self.member
            && group.can_propose()
            && let Some(successor) = group.successor(known_peers, now, |_| true)
        {
            group.transfer_leadership(successor.id, "its files cannot be opened", now);
        }
        SliceStatus::Idle
    }

    fn run_follower(&mut self, view: &mut StreamView<'_>, known_peers: &Peers) -> SliceStatus {
        let time = view.context.responder.time;
        let stream = view.slot.stream_mut();
        let replica = self.member.as_mut().expect("the replica is a member");

        let old_next_seq = stream.log().next_sequence();
        let status = replica.run_follower(stream, time.now);
        let stored_count = stream.log().next_sequence().saturating_sub(old_next_seq);
        view.slot.steps += stored_count.min(MAX_COUNTED_MESSAGES) * cost::STORE_MESSAGE as u64;
        let stream = view.slot.stream_mut();
        let applied = stream.log().applied().index;

        // Without a leader, no replica can get further than what it knows to be committed.
        let group = &replica.group;
        let is_leaderless =
            group.ever_had_leader() && group.leader().is_none() && applied >= group.committed();
        // Under load, the leader is always slightly ahead, so the target index is frozen once the
        // replica is close to it.
        let is_near =
            !self.has_caught_up && ReplicaView(replica).not_current_reason(applied).is_none();
        let target_index = self.catch_up_target.unwrap_or_else(|| group.known_commit());
        self.catch_up_target = is_near.then_some(target_index);
        self.has_caught_up = applied > 0
            && !replica.is_receiving()
            && !stream.log().awaits_messages()
            && !group.is_full()
            && (self.has_caught_up || (is_leaderless || is_near) && applied >= target_index);

        if self.has_caught_up
            && applied >= replica.group.known_commit()
            && let Some(testimony) = replica.group.take_testimony()
            && stream.awaits_witnesses()
        {
            replica.group.send_to_leader(testimony.to_body());
        }

        if replica.group.can_propose() && self.take_over_or_yield(view, known_peers) {
            return SliceStatus::More;
        }
        status
    }

    /// Takes over the stream after an election, or transfers leadership if this replica is unfit
    /// to serve. Returns whether the stream has taken over.
    fn take_over_or_yield(&mut self, view: &mut StreamView<'_>, known_peers: &Peers) -> bool {
        let time = view.context.responder.time;
        let wanted = &self.assignment.wanted;
        let stream = view.slot.stream_mut();
        let replica = self.member.as_mut().expect("the replica was elected");
        let membership = replica
            .group
            .change_membership(wanted, known_peers, time.now);

        // A repair usually takes less time than an election, and the other replicas may need one
        // too.
        let repair_is_too_slow = stream.log().awaits_messages()
            && self
                .repairs
                .as_mut()
                .is_some_and(|repairs| repairs.should_yield_leadership(time.now));
        let is_unfit = membership == MembershipChange::MustTransferLeadership
            || repair_is_too_slow
            || !known_peers.can_lead(known_peers.me)
            || replica.has_fault(Some(stream.log()));
        let group = &mut replica.group;
        if is_unfit
            && self.leader_state.handover.is_none()
            && let Some(successor) =
                group.successor(known_peers, time.now, |peer| wanted.contains(&peer))
        {
            // If the transfer fails, the replica serves until it tries again.
            self.leader_state.handover = Some(Handover {
                successor: successor.id,
                deadline: time.now.after(HANDOVER_TIMEOUT),
            });
            group.transfer_leadership(successor.id, "it was elected but cannot serve", time.now);
            return false;
        }
        if !replica.is_ready_to_lead(stream.log()) {
            return false;
        }

        let first_new_sequence = stream.log().next_sequence();
        stream.take_over(time);
        let witnesses = replica.group.take_witnesses();
        if let Some(witnesses) = witnesses.or_else(|| self.assignment.witnesses.clone()) {
            stream.set_witnesses(first_new_sequence, witnesses);
        }
        self.leader_state = LeaderState {
            term: replica.group.term(),
            since: Some(LeaderSince::new(time)),
            ..LeaderState::default()
        };
        true
    }

    fn run_leader(
        &mut self,
        view: &mut StreamView<'_>,
        known_peers: &Peers,
        clients: &mut dyn Interest,
    ) -> SliceStatus {
        let now = view.context.responder.time.now;
        let is_delayed = view.context.commit_delay.is_holding(view.slot.id);
        let is_drained =
            self.leader_state.handover.is_some() && self.drained_at(view.context) <= now;
        let stream = view.slot.stream_mut();
        let replica = self.member.as_mut().expect("the replica is a member");

        let is_deposed = !self.leader_state.is_current(&replica.group);
        if is_deposed || replica.is_deadlocked(now) {
            self.resign(view);
            return SliceStatus::More;
        }

        stream.save_pending_state();
        let is_awaited = stream.role() == Role::SteppingDown
            || view.context.scheduler.is_closing
            || stream.awaits_log() && !is_delayed
            || !self.list_requests.is_empty()
            || self
                .repairs
                .as_ref()
                .is_some_and(|repairs| repairs.awaits_commit())
            || stream.log().durable() < self.leader_state.revision_position;
        let has_change_in_progress = stream.has_change_in_progress();
        let has_new_commits =
            replica.run_leader(stream.log_mut(), is_awaited, has_change_in_progress, now);

        if let Some(Handover {
            successor,
            deadline,
        }) = self.leader_state.handover
        {
            let log = stream.log();
            let is_done = log.durable() == log.end()
                && !has_uncommitted(log)
                && !has_new_commits
                && !stream.has_unsent_responses();
            if is_done && is_drained || deadline <= now {
                view.publish_stream_advisories(clients);
                self.resign(view);
                if let Some(Replica { group, .. }) = &mut self.member {
                    group.transfer_leadership(successor, "its step-down is complete", now);
                }
                return SliceStatus::More;
            }
        } else if self.leader_state.announcement.is_some() {
            if self.poll_announcement(view) {
                return SliceStatus::More;
            }
        } else if self.maintain_group(view, known_peers) {
            return SliceStatus::More;
        }

        // The stream's consumers may have been waiting for the commit.
        if has_new_commits {
            SliceStatus::More
        } else {
            SliceStatus::Idle
        }
    }

    /// Moves a leader's group towards the wanted servers, and starts a handover if another member
    /// should lead. Returns whether it started one.
    fn maintain_group(&mut self, view: &mut StreamView<'_>, known_peers: &Peers) -> bool {
        let now = view.context.responder.time.now;
        let wanted = &self.assignment.wanted;
        let stream = view.slot.stream_mut();
        let replica = self.member.as_mut().expect("the replica is the leader");
        let since = self.leader_state.since;
        let tenure = since.map_or(Duration::ZERO, |since| now.since(since.mono));

        let group = &mut replica.group;
        let membership = group.change_membership(wanted, known_peers, now);
        let voters = || group.members().voters();
        if membership != MembershipChange::Done && voters().count() < voters_needed(wanted.len()) {
            let is_any_joining = wanted
                .iter()
                .any(|&peer| known_peers.is_up(peer) && voters().all(|voter| voter.peer != peer));
            let is_late = self.assignment.phase != Phase::Ready && tenure >= ESTABLISH_TIMEOUT;
            if is_late || !is_any_joining {
                group.add_placeholder(wanted, known_peers, view.context.rng.next_u64(), now);
            }
        }

        if let Some(reason) =
            reason_to_hand_over(replica, stream.log(), known_peers, membership, tenure, now)
            && let Some(successor) = replica
                .group
                .successor(known_peers, now, |peer| wanted.contains(&peer))
        {
            self.start_handover(view, successor.id, reason);
            return true;
        }
        false
    }

    pub(super) fn transfer_leadership_to(&mut self, view: &mut StreamView<'_>, to: Peer) {
        let known_peers = view.context.known_peers();
        let now = view.context.responder.time.now;
        if view.slot.is_serving
            && let Some(group) = self.group()
            && let Some(successor) = group.successor(known_peers, now, |peer| peer == to)
        {
            self.start_handover(view, successor.id, "the cluster is rebalancing its leaders");
        }
    }

    /// Whether the replica is transferring leadership, or is the leader while another server could
    /// take over.
    pub(super) fn needs_leader_transfer(&self, known_peers: &Peers, now: MonoTime) -> bool {
        let Some(group) = self.group() else {
            return false;
        };
        let is_wanted = |peer| self.assignment.wanted.contains(&peer);
        !self.is_abandoned
            && group.is_leader()
            && (self.leader_state.handover.is_some()
                || group.successor(known_peers, now, is_wanted).is_some())
    }

    /// Gives up leadership, if the stream has it. A stream without a group only stops serving.
    pub(super) fn resign(&mut self, view: &mut StreamView<'_>) {
        self.set_serving(view, false);
        let mut pulls = self.hold_responses(view);
        self.leader_state = LeaderState::default();
        let stream = view.slot.recovered_stream();
        let Some(stream) = stream.filter(|stream| stream.log().is_leading()) else {
            return;
        };

        self.forget_log();
        let (consumers, waiting_pulls) = stream.resign();
        view.context.deletions.consumers.push(consumers);
        pulls.extend(waiting_pulls);
        self.finish_resignation(view.context, pulls);

        if !has_uncommitted(stream.log()) {
            self.has_caught_up = true;
            return stream.log_mut().replicator().become_follower();
        }
        self.discard_uncommitted(view);
    }

    /// Resets the state that the member and the repairs keep about the stream's log.
    fn forget_log(&mut self) {
        if let Some(member) = &mut self.member {
            member.reset_log_state();
        }
        if let Some(repairs) = &mut self.repairs {
            repairs.forget_log();
        }
    }

    /// Rereads the stream's files after a repair has changed them.
    pub(super) fn reopen(&mut self, view: &mut StreamView<'_>) {
        self.resign(view);
        self.forget_log();
        if let ReplicaStage::Stale(stale) = &mut self.stage {
            stale.forget_log();
        }
        if view.slot.recovered_stream().is_some() {
            self.discard_uncommitted(view);
        }
        // The stream must learn the ids of the repaired messages.
        self.unlogged_state = None;
    }

    /// Discards everything that is not in the stream's files. The stream must not be leader.
    fn discard_uncommitted(&mut self, view: &mut StreamView<'_>) {
        let slot = &mut *view.slot;
        self.has_caught_up = false;
        slot.serves_reads = false;
        let stream = slot.stream_mut();
        self.unlogged_state = Some(Box::new(stream.take_unlogged_state()));

        // A memory stream has no files to reread, so its log is rebuilt.
        let Some(directory) = stream.log().files().directory() else {
            let rollback = Rollback::new(stream.log_mut(), view.context.rng.next_u64());
            self.rollback = Some(Box::new(rollback));
            return view.sync_subscriptions();
        };

        let SlotState::Open(open) = slot.take_state() else {
            unreachable!("it is open");
        };
        let entry = self.assignment.entry();
        let bytes = open.stream.log().bytes();
        slot.state = SlotState::Unloaded(Box::new(ClosedStream {
            directory,
            entry,
            bytes,
            reason: ClosedReason::RolledBack,
        }));

        // The files are reopened once the operations in flight have completed.
        slot.opening_ops_in_flight += std::mem::take(&mut slot.ops_in_flight);
        view.context.usage.remove(view.key, &open);
        view.context.usage.adjust_storage(0, bytes);
        view.context.deletions.logs.push(open.stream.into_parts().0);
        view.sync_subscriptions();
    }

    /// Runs one slice of a memory stream's rollback.
    pub(super) fn run_rollback(&mut self, view: &mut StreamView<'_>) -> SliceStatus {
        let Some(rollback) = &mut self.rollback else {
            return SliceStatus::Idle;
        };
        let old_stream = view
            .slot
            .recovered_stream()
            .expect("the old stream stays open until the rollback has built the new one");

        if rollback.step(old_stream.log_mut())
            && let Some(rollback) = self.rollback.take()
        {
            let log = rollback.finish();
            let states = log.states().clone();
            let stream = view
                .context
                .restore_stream(log, &states)
                .expect("a leader has committed its configuration");
            let new_state = SlotState::Recovering(Box::new(OpenStream::new(stream)));
            if let SlotState::Open(open) = std::mem::replace(&mut view.slot.state, new_state) {
                view.context.usage.remove(view.key, &open);
                view.context.deletions.logs.push(open.stream.into_parts().0);
            }
        }
        SliceStatus::More
    }

    /// Updates the stream's subscriptions to match the replica's current state.
    pub(super) fn update_subscriptions(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) {
        let slot = &mut *view.slot;
        let is_ready = self.assignment.phase == Phase::Ready && !self.is_abandoned;
        let has_failed = slot.failure().is_some();
        let is_serving = is_ready
            && match (&self.stage, slot.recovered_stream()) {
                (
                    ReplicaStage::Unreplicated | ReplicaStage::Founding(_) | ReplicaStage::Member,
                    Some(stream),
                ) => {
                    stream.role() == Role::Leading
                        && stream.is_ready()
                        && self.leader_state.applied_revision > 0
                }
                // A stream whose files cannot be opened serves only in order to respond that it is
                // offline.
                (ReplicaStage::Opening(_), None) => has_failed,
                _ => false,
            };

        let serves_reads =
            is_serving || is_ready && self.has_caught_up && slot.recovered_stream().is_some();
        if serves_reads != slot.serves_reads {
            slot.serves_reads = serves_reads;
            view.sync_subscriptions();
        }

        if is_serving == view.slot.is_serving {
            return;
        }
        self.set_serving(view, is_serving);
        if is_serving && self.member.is_some() {
            self.has_caught_up = true;
            self.announce_leadership(view, clients);
        }
    }

    /// Reports that this replica has started to serve: in the stream's history, to the coordinator,
    /// and in advisories.
    fn announce_leadership(&self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        view.record_now(crate::history::Action::LeaderElected, None);
        let context = &mut *view.context;
        let cluster = self.describe(context.known_peers(), true, context.responder.time.now);
        let name = self.assignment.name();
        let account = self.assignment.account.clone();
        context.send_event(HostEvent::BecameLeader(account, name.to_owned()));

        let stream = view.slot.stream_mut();
        let consumers = stream.consumers().names_after("");
        context.publish_leader_events(name, consumers, &cluster, false, clients);
    }

    pub(super) fn set_serving(&mut self, view: &mut StreamView<'_>, is_serving: bool) {
        if view.slot.is_serving == is_serving {
            return;
        }

        view.slot.is_serving = is_serving;
        if is_serving {
            view.context.scheduler.busy.push(view.key)
        } else {
            view.stop_background();
            self.retire(view);
            self.withdraw_pulls(view);
        }

        let config = view.slot.config().unwrap_or(&self.assignment.config);
        let subjects = if is_serving {
            config.served_subjects().to_vec()
        } else {
            Vec::new()
        };
        let has_acks = !config.no_ack;
        view.subscribe_as_leader(&subjects, has_acks);
        view.context.recount(view.slot);
    }
}

impl Replicas {
    /// Replicates the consumers' progress to the other replicas, because the server is about to
    /// stop.
    pub(in crate::host) fn replicate_consumer_progress(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        clients: &mut dyn Interest,
    ) {
        for key in streams.keys_by_name() {
            if let Some(stream) = streams[key].recovered_stream()
                && stream.log().is_leading()
            {
                stream.dispatcher().save_consumers();
                self[key].run(&mut streams.view(key, context), clients);
            }
        }
        context.relay().reject_pending();
    }
}

fn has_uncommitted(log: &Log) -> bool {
    log.replication()
        .is_some_and(|replication| replication.has_uncommitted())
}

fn reason_to_hand_over(
    replica: &Replica,
    log: &Log,
    known_peers: &Peers,
    membership: MembershipChange,
    tenure: Duration,
    now: MonoTime,
) -> Option<&'static str> {
    if replica.group.has_slower_disk(known_peers, now) {
        Some("another member has a faster disk")
    } else if tenure >= MIN_LEADER_TENURE && replica.has_fault(Some(log)) {
        Some("its disk is not accepting writes")
    } else if membership == MembershipChange::MustTransferLeadership {
        Some("this server is leaving the group")
    } else if !known_peers.can_lead(known_peers.me) {
        Some("this server is stopping, or is short of disk space")
    } else {
        None
    }
}
