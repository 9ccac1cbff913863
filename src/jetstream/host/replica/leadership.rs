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

use super::{LeaderState, REPORT_INTERVAL, ReplicaStage, Replicas, StreamReplica};
use crate::advisory::ClusterEvent;
use crate::cluster::messages::{HostEvent, LeaderReport, StatusUpdate};
use crate::cluster::replica_report::ReplicaView;
use crate::cluster::{Assignment, Phase};
use crate::consumer::Interest;
use crate::errors::ApiError;
use crate::host::context::HostContext;
use crate::host::open_stream::OpenStream;
use crate::host::slot::{ClosedReason, ClosedStream, SlotState};
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::json::Time;
use crate::stream::{Role, SliceStatus};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::replica::{ENTRY_BYTES, Replica};
use trunkline_consensus::{MembershipChange, Peer, Peers, majority, voters_needed};
use trunkline_log::{Log, Rollback};
use trunkline_log::{Loss, LossCause};

/// How long a member that was elected, but cannot serve, tries to transfer leadership.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// A leader with a failing disk transfers leadership only after it has led for this long, because
/// the other disks may be failing too.
const MIN_LEADER_TENURE: Duration = Duration::from_secs(5);
/// How long a new group waits for all of its servers. After that, a majority is enough.
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of messages per slice that count as a follower's work. The count is derived from
/// the log's next sequence, which may jump further than that.
const MAX_COUNTED_MESSAGES: u64 = 8192;

impl StreamReplica {
    /// Passes the commit index to a leading stream before it runs. If the stream learned of it only
    /// afterwards, it would have to run twice per commit.
    pub(in crate::host) fn apply_commit_early(&mut self, view: &mut StreamView<'_>) {
        let is_steady = self.is_steady(view);
        if let Some(replica) = self.member.as_mut().filter(|_| is_steady)
            && let Some(stream) = view.slot.recovered_stream()
            && (stream.log().replication())
                .is_some_and(|replication| replication.closed_count() > 0)
        {
            let now = view.context.responder.time.now;
            replica.group.advance(now);
            if replica.group.is_leader() && replica.group.term() == self.leader_state.term {
                replica.commit(stream.log_mut(), now);
            }
        }
    }

    /// Proposes the open Raft entry between two publishes, if it is full. Otherwise a burst that
    /// the shard receives at once would become a single entry, whose first publisher would wait for
    /// the last.
    #[inline]
    pub(in crate::host) fn propose_full_entry(&mut self, view: &mut StreamView<'_>) {
        let replication = (view.slot.as_open()).and_then(|it| it.stream.log().replication());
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
        status = status.or(
            match view
                .slot
                .recovered_stream()
                .filter(|_| is_member)
                .map(|it| it.role())
            {
                Some(Role::Following) => self.run_follower(view, &known_peers),
                Some(Role::Leading | Role::SteppingDown) => {
                    self.run_leader(view, &known_peers, clients)
                }
                None => self.transfer_if_failed(view, &known_peers),
            },
        );
        let Some(replica) = &mut self.member else {
            return status;
        };
        let mut stream = view
            .slot
            .recovered_stream()
            .filter(|_| is_member && self.rollback.is_none());
        if let Some(stream) = stream.as_deref_mut() {
            status = status.or(replica.send_snapshots(stream, &known_peers, now));
        }
        let log = stream.map(|stream| stream.log_mut());
        let old_commit = replica.group.committed();
        let term = replica.group.term();
        replica.finish_turn(log.as_deref(), &known_peers, &self.assignment.active, now);
        let is_deposed = log.is_some_and(|log| log.is_leading()) && !replica.group.is_leader();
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
        let has_failed = view.slot.failure().is_some();
        if let Some(Replica { group, .. }) = self
            .member
            .as_mut()
            .filter(|it| has_failed && it.group.can_propose())
            && let Some(successor) = group.successor(known_peers, now, |_| true)
        {
            group.transfer_leadership(successor.id, "its files cannot be opened", now);
        }
        SliceStatus::Idle
    }

    fn run_follower(&mut self, view: &mut StreamView<'_>, known_peers: &Peers) -> SliceStatus {
        let time = view.context.responder.time;
        let wanted = &self.assignment.wanted;
        let stream = view.slot.recovered_stream().expect("the stream is open");
        let replica = self
            .member
            .as_mut()
            .expect("a replica in the member stage has a Raft member");
        let old_next_seq = stream.log().next_sequence();
        let status = replica.run_follower(stream, time.now);
        let stored_count = stream.log().next_sequence().saturating_sub(old_next_seq);
        view.slot.steps += stored_count.min(MAX_COUNTED_MESSAGES) * cost::STORE_MESSAGE as u64;
        let stream = view.slot.recovered_stream().expect("the stream is open");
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
        if !replica.group.can_propose() {
            return status;
        }
        let membership = replica
            .group
            .change_membership(wanted, known_peers, time.now);
        // A repair usually takes less time than an election, and the other replicas may need one
        // too.
        let repairs = self
            .repairs
            .as_mut()
            .filter(|_| stream.log().awaits_messages());
        let repair_is_too_slow = repairs.is_some_and(|it| it.should_yield_leadership(time.now));
        let is_unfit = membership == MembershipChange::MustTransferLeadership
            || repair_is_too_slow
            || !known_peers.can_lead(known_peers.me)
            || replica.has_fault(Some(stream.log()));
        let successor = is_unfit.then(|| {
            replica
                .group
                .successor(known_peers, time.now, |it| wanted.contains(&it))
        });
        if let Some(successor) = successor
            .flatten()
            .filter(|_| self.leader_state.handover.is_none())
        {
            // If the transfer fails, the replica serves until it tries again.
            self.leader_state.handover = Some((successor.id, time.now.after(HANDOVER_TIMEOUT)));
            replica.group.transfer_leadership(
                successor.id,
                "it was elected but cannot serve",
                time.now,
            );
        } else if replica.is_ready_to_lead(stream.log()) {
            let first_new_sequence = stream.log().next_sequence();
            stream.take_over(time);
            let restart_witnesses = || self.assignment.witnesses.clone();
            if let Some(witnesses) = replica.group.take_witnesses().or_else(restart_witnesses) {
                stream.set_witnesses(first_new_sequence, witnesses);
            }
            let since = Some((time.now, Time::since_epoch(time.wall)));
            self.leader_state = LeaderState {
                term: replica.group.term(),
                since,
                ..LeaderState::default()
            };
            return SliceStatus::More;
        }
        status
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
        let stream = view.slot.recovered_stream().expect("the stream is open");
        let replica = self
            .member
            .as_mut()
            .expect("a replica in the member stage has a Raft member");
        let is_deposed =
            !replica.group.is_leader() || replica.group.term() != self.leader_state.term;
        if is_deposed || replica.is_deadlocked(now) {
            self.resign(view);
            return SliceStatus::More;
        }
        stream.save_pending_state();
        let is_stepping_down = stream.role() == Role::SteppingDown;
        let is_awaited = is_stepping_down
            || view.context.scheduler.is_closing
            || stream.awaits_log() && !is_delayed
            || !self.list_requests.is_empty()
            || self.repairs.as_ref().is_some_and(|it| it.awaits_commit())
            || stream.log().durable() < self.leader_state.applied_revision.1;
        let has_change_in_progress = stream.has_change_in_progress();
        let has_new_commits =
            replica.run_leader(stream.log_mut(), is_awaited, has_change_in_progress, now);
        if let Some((successor, deadline)) = self.leader_state.handover {
            let log = stream.log();
            let is_committed = log.replication().is_none_or(|it| !it.has_uncommitted());
            let is_done = log.durable() == log.end()
                && is_committed
                && !has_new_commits
                && !stream.has_unsent_responses();
            if is_done && is_drained || deadline <= now {
                view.publish_stream_advisories(clients);
                self.resign(view);
                self.member.iter_mut().for_each(|it| {
                    it.group
                        .transfer_leadership(successor, "its step-down is complete", now)
                });
                return SliceStatus::More;
            }
        } else if self.leader_state.announcement.is_some() {
            if self.poll_announcement(view) {
                return SliceStatus::More;
            }
        } else {
            let wanted = &self.assignment.wanted;
            let membership = replica.group.change_membership(wanted, known_peers, now);
            let tenure = self
                .leader_state
                .since
                .map_or(Duration::ZERO, |(since, _)| now.since(since));
            let voters = || replica.group.members().voters();
            if membership != MembershipChange::Done
                && voters().count() < voters_needed(wanted.len())
            {
                let is_joining =
                    |peer: &Peer| known_peers.is_up(*peer) && voters().all(|it| it.peer != *peer);
                let is_late = self.assignment.phase != Phase::Ready && tenure >= ESTABLISH_TIMEOUT;
                if is_late || !wanted.iter().any(is_joining) {
                    let random = view.context.rng.next_u64();
                    replica
                        .group
                        .add_placeholder(wanted, known_peers, random, now);
                }
            }
            if let Some(reason) =
                reason_to_hand_over(replica, stream.log(), known_peers, membership, tenure, now)
                && let Some(successor) = replica
                    .group
                    .successor(known_peers, now, |it| wanted.contains(&it))
            {
                self.start_handover(view, successor.id, reason);
                return SliceStatus::More;
            }
        }
        // The stream's consumers may have been waiting for the commit.
        if has_new_commits {
            SliceStatus::More
        } else {
            SliceStatus::Idle
        }
    }

    pub(super) fn transfer_leadership_to(&mut self, view: &mut StreamView<'_>, to: Peer) {
        let known_peers = Arc::clone(view.context.known_peers());
        let now = view.context.responder.time.now;

        let group = self
            .member
            .as_ref()
            .map(|it| &it.group)
            .filter(|_| view.slot.is_serving);
        if let Some(successor) =
            group.and_then(|group| group.successor(&known_peers, now, |it| it == to))
        {
            self.start_handover(view, successor.id, "the cluster is rebalancing its leaders");
        }
    }

    /// Whether the replica is transferring leadership, or is the leader while another server could
    /// take over.
    pub(super) fn needs_leader_transfer(&self, known_peers: &Peers, now: MonoTime) -> bool {
        let Some(Replica { group, .. }) = self.member.as_ref().filter(|_| !self.is_abandoned)
        else {
            return false;
        };
        let is_wanted = |peer| self.assignment.wanted.contains(&peer);
        group.is_leader()
            && (self.leader_state.handover.is_some()
                || group.successor(known_peers, now, is_wanted).is_some())
    }

    /// Gives up leadership, if the stream has it. A stream without a group only stops serving.
    pub(super) fn resign(&mut self, view: &mut StreamView<'_>) {
        self.set_serving(view, false);
        let mut pulls = self.hold_responses(view);
        self.leader_state = LeaderState::default();
        let slot = &mut *view.slot;
        let Some(stream) = slot.recovered_stream().filter(|it| it.log().is_leading()) else {
            return;
        };
        self.member.iter_mut().for_each(Replica::reset_log_state);
        self.repairs.iter_mut().for_each(|it| it.forget_log());
        let (consumers, waiting_pulls) = stream.resign();
        view.context.deletions.add_consumers(consumers);
        pulls.extend(waiting_pulls);
        self.finish_resignation(view.context, pulls);
        if !stream
            .log()
            .replication()
            .is_some_and(|replication| replication.has_uncommitted())
        {
            self.has_caught_up = true;
            return stream.log_mut().replicator().become_follower();
        }
        self.discard_uncommitted(view);
    }

    /// Rereads the stream's files after a repair has changed them.
    pub(super) fn reopen(&mut self, view: &mut StreamView<'_>) {
        self.resign(view);
        self.member.iter_mut().for_each(Replica::reset_log_state);
        self.repairs.iter_mut().for_each(|it| it.forget_log());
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
        let stream = slot.recovered_stream().expect("the stream is open");
        self.unlogged_state = Some(Box::new(stream.take_unlogged_state()));
        let Some(directory) = stream.log().files().directory() else {
            self.rollback = Some(Box::new(Rollback::new(
                stream.log_mut(),
                view.context.rng.next_u64(),
            )));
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
        view.context.deletions.add_log(open.stream.into_parts().0);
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
                view.context.deletions.add_log(open.stream.into_parts().0);
            }
        }
        SliceStatus::More
    }

    /// Applies the catalog's configuration on a leader, and reports its progress to the meta
    /// leader. Returns when to report again.
    pub(super) fn report_as_leader(&mut self, view: &mut StreamView<'_>) -> MonoTime {
        let time = view.context.responder.time;
        let assignment = Arc::clone(&self.assignment);
        let open = view
            .slot
            .as_open()
            .filter(|_| assignment.phase == Phase::Creating);
        if let Some(error) = open.and_then(|it| it.stream.restore_failure()) {
            return self.report_failed_restore(view, error.clone());
        }
        let is_leading = matches!(
            self.stage,
            ReplicaStage::Unreplicated | ReplicaStage::Member
        );
        let stream = view.slot.recovered_stream();
        let Some(stream) = stream.filter(|it| {
            is_leading && it.role() == Role::Leading && it.is_ready() && !it.is_restoring()
        }) else {
            self.leader_state.handover.take_if(|(_, deadline)| {
                *deadline <= time.now && !view.slot.is_serving && self.leader_state.term == 0
            });
            return MonoTime::NEVER;
        };
        let (since, _) = *self
            .leader_state
            .since
            .get_or_insert_with(|| (time.now, Time::since_epoch(time.wall)));
        let is_rejected = self
            .leader_state
            .rejection
            .as_ref()
            .is_some_and(|(it, _)| *it == assignment.revision && assignment.previous.is_some());
        if assignment.revision > self.leader_state.applied_revision.0
            && assignment.revision >= stream.revision()
            && !is_rejected
        {
            stream.set_memory_allowance(view.context.usage.assets.for_stream());
            let limits = view
                .context
                .limits
                .for_replicas(assignment.config.num_replicas)
                .unwrap_or(view.context.limits);
            stream.set_limits(limits, Arc::clone(&view.context.responder.server));
            match stream.apply_revision(&assignment.config, assignment.revision) {
                Ok(()) => {
                    (
                        self.leader_state.applied_revision,
                        self.leader_state.rejection,
                    ) = ((assignment.revision, stream.log().end()), None)
                }
                Err(error) if assignment.previous.is_some() => {
                    self.leader_state.rejection = Some((assignment.revision, error))
                }
                Err(_) => return time.now.after(REPORT_INTERVAL),
            }
            if !stream.log().is_replicated() {
                stream.log_mut().flush();
            }
            let config = stream.config();
            let subjects = config.served_subjects().to_vec();
            let has_acks = !config.no_ack;
            if view.slot.is_serving {
                view.subscribe_as_leader(&subjects, has_acks);
            }
            view.context.scheduler.busy.push(view.key);
        }
        let known_peers = Arc::clone(view.context.known_peers());
        let group = self.member.as_ref().map(|it| &it.group);
        let voters = || {
            group
                .into_iter()
                .flat_map(|it| it.members().voting_replicas())
                .chain(group.is_none().then_some(known_peers.me))
        };
        let stream = view.slot.recovered_stream().expect("the stream is open");
        let rejection = self
            .leader_state
            .rejection
            .as_ref()
            .filter(|(it, _)| *it == assignment.revision);
        let is_revision_applied = self.leader_state.applied_revision.0 == assignment.revision
            && stream.log().durable() >= self.leader_state.applied_revision.1;
        let is_ahead = stream.revision() > assignment.revision;
        let is_in_catalog =
            is_assignment_stable(&assignment) && voters().eq(assignment.voters.iter().copied());
        if !is_ahead && (is_in_catalog || !is_revision_applied && rejection.is_none()) {
            return MonoTime::NEVER;
        }
        let voters: Vec<Peer> = voters().collect();
        let total_voters = group.map_or(1, |it| it.members().voters().count());
        let wanted_voter_count = assignment
            .wanted
            .iter()
            .filter(|peer| voters.contains(peer))
            .count();
        let awaits_voter = assignment
            .wanted
            .iter()
            .any(|peer| known_peers.is_up(*peer) && !voters.contains(peer));
        let removes_replicas = assignment.active.len() > wanted_voter_count;
        // The other replicas are about to be deleted, so this one must be verified as intact.
        let is_shrinking =
            (assignment.origin.as_ref()).is_some_and(|it| it.0.len() > assignment.wanted.len());
        let mut verification = SliceStatus::Idle;
        if is_shrinking && wanted_voter_count == assignment.wanted.len() {
            if self.leader_state.verify_progress.0 != assignment.revision {
                self.leader_state.verify_progress = (assignment.revision, 1);
            }
            verification = stream
                .log_mut()
                .verify_messages(&mut self.leader_state.verify_progress.1);
        }
        let is_damage = |it: &Loss| it.cause == LossCause::Damage && it.is_recent(time.wall);
        let report = LeaderReport {
            last_sequence: stream.log().state().last,
            has_damage_loss: stream.log().losses().all().iter().any(is_damage),
            later_config: is_ahead.then(|| (stream.revision(), Box::new(stream.config().clone()))),
            number: assignment.number,
            group: group.map_or(0, |group| group.identity().group),
            revision: assignment.revision,
            is_established: wanted_voter_count >= majority(assignment.wanted.len())
                && total_voters >= voters_needed(assignment.wanted.len())
                && (!awaits_voter || since.after(ESTABLISH_TIMEOUT) <= time.now),
            is_done: wanted_voter_count == assignment.wanted.len()
                && verification == SliceStatus::Idle
                && (!is_shrinking || stream.log().unlisted_losses().is_empty())
                && group.is_none_or(|it| it.members().0.len() == wanted_voter_count)
                && group.is_none_or(|it| !removes_replicas || it.is_membership_settled()),
            refusal: rejection.map(|(_, error)| error.clone()),
            committed: group.map_or(0, |group| group.committed()),
            voters,
        };
        let summary = (
            report.revision,
            report.voters.len(),
            report.is_established,
            report.is_done,
        );
        let is_new = std::mem::replace(&mut self.leader_state.last_report, summary) != summary;
        if is_new || self.next_report_at <= time.now {
            self.next_report_at = time.now.after(REPORT_INTERVAL);
            if assignment.apply_report(&report).is_some() {
                view.context
                    .cluster_mut()
                    .events
                    .push_back(HostEvent::Status(StatusUpdate::Report(report)));
            } else if let Some(replica) = self.member.as_mut().filter(|_| !is_new) {
                replica.group.invite(&assignment.wanted);
            }
        }
        match verification {
            SliceStatus::More => time.now,
            _ => self.next_report_at,
        }
    }

    /// Reports a failed restore to the meta leader, which then deletes the stream.
    fn report_failed_restore(&mut self, view: &mut StreamView<'_>, error: ApiError) -> MonoTime {
        let now = view.context.responder.time.now;
        let assignment = &self.assignment;
        if self.next_report_at <= now {
            let report = LeaderReport {
                number: assignment.number,
                group: assignment.group,
                revision: assignment.revision,
                refusal: Some(error),
                ..LeaderReport::default()
            };
            view.context
                .cluster_mut()
                .events
                .push_back(HostEvent::Status(StatusUpdate::Report(report)));
            self.next_report_at = now.after(REPORT_INTERVAL);
        }
        self.next_report_at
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
                        && self.leader_state.applied_revision.0 > 0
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
        if !is_serving || self.member.is_none() {
            return;
        }
        self.has_caught_up = true;
        view.record_now(crate::history::Action::LeaderElected, None);
        let cluster = &self.describe(
            view.context.known_peers(),
            true,
            view.context.responder.time.now,
        );
        let name = self.assignment.name();
        let event = HostEvent::BecameLeader(self.assignment.account.clone(), name.to_owned());
        view.context.cluster_mut().events.push_back(event);
        let stream = view
            .slot
            .recovered_stream()
            .expect("a serving stream is open");
        let consumers: Vec<String> = stream
            .consumers()
            .names_after("")
            .map(str::to_owned)
            .collect();
        for consumer in [None]
            .into_iter()
            .chain(consumers.iter().map(|it| Some(&**it)))
        {
            view.context.publish_cluster_event(
                &ClusterEvent::Leader {
                    stream: name,
                    consumer,
                    cluster,
                    is_lost: false,
                },
                clients,
            );
        }
    }

    pub(super) fn set_serving(&mut self, view: &mut StreamView<'_>, is_serving: bool) {
        if std::mem::replace(&mut view.slot.is_serving, is_serving) == is_serving {
            return;
        }
        if is_serving {
            view.context.scheduler.busy.push(view.key)
        } else {
            view.stop_background(false);
            self.retire(view);
            self.withdraw_pulls(view);
        }
        let assignment = &self.assignment;
        let config = view.slot.config().unwrap_or(&assignment.config);
        let mut subjects = config.served_subjects().to_vec();
        let has_acks = !config.no_ack;
        if !is_serving {
            subjects = Vec::new();
        }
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
            if let Some(stream) = streams[key]
                .recovered_stream()
                .filter(|it| it.log().is_leading())
            {
                stream.dispatcher().save_consumers();

                self[key].run(&mut streams.view(key, context), clients);
            }
        }
        context.relay().reject_pending();
    }
}

/// Whether the assignment has no change in progress, so the meta leader needs no report from the
/// stream's leader.
pub(super) fn is_assignment_stable(assignment: &Assignment) -> bool {
    assignment.phase == Phase::Ready
        && assignment.previous.is_none()
        && assignment.founder.is_none()
        && !assignment.is_forced
        && assignment.is_settled()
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
    } else {
        (!known_peers.can_lead(known_peers.me))
            .then_some("this server is stopping, or is short of disk space")
    }
}
