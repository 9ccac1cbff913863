//! The stream replicas that a cluster's catalog places on a host (the part that runs an account's
//! streams on one shard).
//!
//! A [`StreamReplica`] stays in its slot in [`Replicas`]. It borrows its stream and the host's
//! shared state as a [`StreamView`].
//!
//! | file | what it does |
//! |---|---|
//! | `replicas` | the replicas of one host |
//! | `context` | their shared state: the peers, the account's usage, and the outgoing queues |
//! | `commands` | handles the coordinator's commands: creates, restores and removes replicas |
//! | `stages` | makes a replica a member of its group, or replaces it |
//! | `stale` | a replica that awaits replacement, and what is kept of it |
//! | `repairing` | fetches corrupt messages from the other replicas |
//! | `frames` | passes frames (Raft messages) into and out of the host |
//! | `leadership` | takes over, serves, transfers leadership and rolls back |
//! | `leader_report` | applies the catalog's configuration, and reports to the meta leader |
//! | `handover` | announces a planned leadership transfer, so that clients wait |
//! | `uncommitted_responses` | responses that wait for a commit that may never happen |
//! | `retirement` | responds to messages that reach a stream after it has stopped serving |
//! | `pulls` | lets the next leader end the pull requests of a failed leader |
//! | `forwarding` | forwards requests to the leader, and handles them there |
//! | `receipts` | responds to requests that were lost with a failed server |
//! | `list_queries` | list responses, which name a leader only once a majority confirms it |
//! | `definitions` | keeps the consumer definitions in the catalog, and restores them |
//! | `follower_reads` | direct gets on a follower |
//! | `consistent` | direct gets that wait for the read index |
//! | `accounting` | the usage of the account's streams, and what remains of its limits |
//! | `capacity` | keeps a replica within its server's memory budget and storage limit |
//! | `replica_move` | moves a replica along with its stream to another shard |
//! | `reports` | describes replicas for the API and the monitor |
//!
//! Invariant: a stream subscribes to its subjects, pull requests and acks only while it *serves*:
//! it is leader, and the catalog marks it as ready.

mod accounting;
mod capacity;
mod commands;
mod consistent;
mod context;
mod definitions;
mod follower_reads;
mod forwarding;
mod frames;
mod handover;
mod leader_report;
mod leadership;
mod list_queries;
mod pulls;
mod receipts;
mod repairing;
mod replica_move;
mod replicas;
mod reports;
mod retirement;
mod stages;
mod stale;
mod uncommitted_responses;

use crate::cluster::Assignment;
use crate::consumer::{Interest, Moment};
use crate::host::slot::{SlotState, StreamSlot};
use crate::host::view::StreamView;
use crate::json::Time;
use crate::stream::{SliceStatus, Stream, UnloggedState};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_consensus::link::Address;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Body, Frame, Group, RaftLog, SavedMember};
use trunkline_log::{Position, Rollback};
use trunkline_wal::{MemberEvent, MemberUpdate};

pub(super) use context::ClusterContext;
pub use frames::frame_subject;
pub(super) use replica_move::{IncomingReplica, ReplicaInTransit};
pub(super) use replicas::Replicas;

/// One stream's replica on this host.
#[derive(Debug)]
pub(super) struct StreamReplica {
    assignment: Arc<Assignment>,
    /// The stream's mirrors.
    mirrors: Vec<Arc<Assignment>>,
    /// When the set of desired servers last changed.
    membership_changed_at: Option<Time>,
    /// The catalog no longer places the stream on this server.
    is_abandoned: bool,
    stage: ReplicaStage,
    /// The replica's member of the Raft group.
    member: Option<Replica>,
    /// The Raft log, while no member is using it.
    spare_log: Option<Box<RaftLog>>,
    /// The number of the last group that this replica founded.
    founded_group: u64,
    /// Whether the replica founded that group with damaged files, because no replica had better
    /// ones.
    accepts_damage: bool,
    /// `None` unless the replica is repairing itself or helping another replica.
    repairs: Option<Box<repairing::RepairState>>,
    /// The member id under which the replica is recreated once its files are gone.
    replacement_id: Option<u64>,
    leader_state: LeaderState,
    rollback: Option<Box<Rollback>>,
    /// The stream's state that is not in its log, held until the stream is reopened.
    unlogged_state: Option<Box<UnloggedState>>,
    /// `None` while a leader is known.
    leaderless: Option<stages::Leaderless>,
    /// Whether the meta leader has been notified that this replica has no leader.
    has_reported_status: bool,
    /// The earliest time to resend a report to the meta leader.
    next_report_at: MonoTime,
    /// The replica has caught up at some point, so it serves direct gets.
    has_caught_up: bool,
    /// Until the replica has caught up: the index that it must reach to count as caught up.
    catch_up_target: Option<u64>,
    reads: follower_reads::FollowerReads,
    /// `None` while no consistent get is waiting.
    consistent_gets: Option<Box<consistent::ConsistentGets>>,
    /// The frames that arrived while the replica was frozen for a move to another shard.
    held_frames: Option<Box<replica_move::HeldFrames>>,
    /// List requests that are waiting for a majority to confirm its leadership, oldest first.
    list_requests: VecDeque<list_queries::ListQuery>,
    /// The replica's key in `Retirements`, which responds to late messages. Set when it announces a
    /// handover or stops serving, and cleared when it moves to another shard.
    retirement_key: Option<u32>,
    /// `None` before the first pull request.
    pulls: Option<Box<pulls::SharedPulls>>,
}

#[derive(Debug)]
enum ReplicaStage {
    /// The files are being read at startup. Contains the state from the Raft log.
    Opening(Option<Box<SavedMember>>),
    /// The stream has always had a single replica, and has no group.
    Unreplicated,
    /// The group with this number starts once the log has persisted its applied index.
    Founding(u64),
    Member,
    Stale(Box<stale::StaleReplica>),
}

/// A stream's state for its current period of leadership.
#[derive(Debug, Default)]
struct LeaderState {
    /// The Raft term in which the stream took over.
    term: u64,
    since: Option<LeaderSince>,
    /// The catalog revision that was applied.
    applied_revision: u64,
    /// The log position at which `applied_revision` is durable.
    revision_position: Position,
    rejection: Option<leader_report::RejectedRevision>,
    handover: Option<handover::Handover>,
    /// The announcement that precedes `handover`.
    announcement: Option<handover::TransferAnnouncement>,
    stall: Option<uncommitted_responses::CommitStall>,
    /// The last revision that has reduced the replica count, and so requires a verification.
    verify_revision: u64,
    /// The next message to verify for `verify_revision`.
    verify_cursor: u64,
    last_report: leader_report::ReportSummary,
}

impl LeaderState {
    /// Whether the member leads `group`, in the term in which the stream took over.
    #[inline]
    fn is_current(&self, group: &Group) -> bool {
        group.is_leader() && group.term() == self.term
    }
}

/// When a stream took over, on both clocks.
#[derive(Clone, Copy, Debug)]
struct LeaderSince {
    mono: MonoTime,
    wall: Time,
}

impl LeaderSince {
    fn new(time: Moment) -> LeaderSince {
        LeaderSince {
            mono: time.now,
            wall: Time::since_epoch(time.wall),
        }
    }
}

/// Interval at which a report is resent until the catalog reflects it.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

impl StreamReplica {
    fn new(assignment: Arc<Assignment>, stage: ReplicaStage) -> Box<StreamReplica> {
        Box::new(StreamReplica {
            assignment,
            mirrors: Vec::new(),
            membership_changed_at: None,
            is_abandoned: false,
            stage,
            member: None,
            spare_log: None,
            founded_group: 0,
            accepts_damage: false,
            repairs: None,
            replacement_id: None,
            leader_state: LeaderState::default(),
            rollback: None,
            unlogged_state: None,
            leaderless: None,
            has_reported_status: false,
            next_report_at: MonoTime::ZERO,
            has_caught_up: false,
            catch_up_target: None,
            reads: follower_reads::FollowerReads::default(),
            consistent_gets: None,
            held_frames: None,
            list_requests: VecDeque::new(),
            retirement_key: None,
            pulls: None,
        })
    }

    /// The member's view of the Raft group, if the replica has a member.
    #[inline]
    fn group(&self) -> Option<&Group> {
        self.member.as_ref().map(|member| &member.group)
    }

    fn raft_log(&mut self) -> Option<&mut RaftLog> {
        let member_log = self
            .member
            .as_mut()
            .and_then(|member| member.group.raft_log.as_mut());
        member_log.or(self.spare_log.as_deref_mut())
    }

    /// Whether a restart could still find this deleted replica's member.
    pub(super) fn is_being_removed(&self) -> bool {
        self.spare_log.is_some()
    }

    /// Passes the updates for the write-ahead log of `shard` to `emit`.
    #[inline]
    pub(super) fn take_updates(&mut self, shard: ShardId, mut emit: impl FnMut(MemberUpdate)) {
        if let Some(member) = &mut self.member {
            member.group.take_updates(shard, &mut emit);
        }
        if let Some(deletion) = self.spare_log.as_mut().and_then(|log| log.take_deletion()) {
            emit(deletion);
        }
    }

    pub(super) fn check_invariants(&self, slot: &StreamSlot) {
        let Self {
            stage,
            member: replica,
            spare_log,
            leader_state,
            // No invariants to check.
            assignment: _,
            mirrors: _,
            membership_changed_at: _,
            is_abandoned: _,
            founded_group: _,
            accepts_damage: _,
            repairs: _,
            replacement_id: _,
            rollback: _,
            unlogged_state: _,
            leaderless: _,
            has_reported_status: _,
            next_report_at: _,
            has_caught_up: _,
            catch_up_target: _,
            reads: _,
            consistent_gets: _,
            held_frames: _,
            list_requests: _,
            retirement_key: _,
            pulls: _,
        } = self;

        replica.iter().for_each(Replica::check_invariants);
        let has_log = self.group().is_some_and(|group| group.raft_log.is_some());
        assert!(
            !(has_log && spare_log.is_some()),
            "a stream has one Raft log on a server"
        );
        assert!(
            !matches!(
                *stage,
                ReplicaStage::Unreplicated | ReplicaStage::Opening(_)
            ) || replica.is_none()
        );

        if let Some(member) = replica
            && let SlotState::Open(open) = &slot.state
            && let log = open.stream.log()
            && log
                .replication()
                .is_some_and(|replication| replication.closed_count() > 0)
        {
            assert!(
                leader_state.term <= member.group.term(),
                "a log leads in a term that its member has seen"
            );
            assert_eq!(
                log.applied().group,
                member.group.identity().group,
                "a log proposes only to its own group"
            );
        }
    }
}

impl StreamSlot {
    /// The stream, once it has finished recovering from its files.
    fn recovered_stream(&mut self) -> Option<&mut Stream> {
        match &mut self.state {
            SlotState::Open(open) => Some(&mut open.stream),
            _ => None,
        }
    }

    /// Like `recovered_stream`, for a caller that has checked that there is one.
    #[inline]
    fn stream_mut(&mut self) -> &mut Stream {
        self.recovered_stream().expect("the stream is open")
    }
}

impl StreamReplica {
    /// Runs one slice (a bounded amount) of the replica's work, after the stream itself has run.
    pub(super) fn run(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        if view.slot.is_switching() {
            return;
        }
        if self.held_frames.is_some() {
            self.replay_held_frames(view);
        }

        let now = view.context.responder.time.now;
        let mut wake_at = MonoTime::NEVER;
        if matches!(view.slot.state, SlotState::Deleting(_) | SlotState::Deleted) {
            self.spare_log.take_if(|raft_log| raft_log.is_idle());
        } else if !self.is_abandoned {
            if self.rollback.is_none()
                && let Some(stream) = view.slot.recovered_stream()
                && let Some(unlogged_state) = self.unlogged_state.take()
            {
                stream.restore_unlogged_state(*unlogged_state);
            }

            let mut status = self.run_stage(view);
            wake_at = self.run_repairs(view, &mut status);
            status = status.or(self.run_member(view, clients));
            self.enforce_capacity(view);
            wake_at = wake_at.min(self.report_to_meta_leader(view, clients));
            self.update_subscriptions(view, clients);
            wake_at = wake_at.min(self.compare_definitions(view));
            wake_at = wake_at.min(self.watch_stall(view));
            wake_at = wake_at.min(self.run_pulls(view, clients));
            if status == SliceStatus::More {
                view.context.scheduler.busy.push(view.key);
            }
        }
        wake_at = wake_at.min(self.run_consistent_gets(view, clients));
        wake_at = wake_at.min(self.take_member_outputs(view, now));
        wake_at = wake_at.min(self.next_handover_deadline(view.context, now));
        wake_at = wake_at.min(self.run_list_queries(view));
        self.run_reads(view, clients);
        wake_at = wake_at.min(self.reads.next_deadline());

        // The replica shares its timer with the stream, which runs now if its own time is due.
        let slot = &mut *view.slot;
        if slot.wake_at > now {
            wake_at = wake_at.min(slot.wake_at);
        } else if slot.as_open().is_some() {
            view.context.scheduler.busy.push(view.key);
        }
        view.set_timer(wake_at);
        view.account_work();
    }

    /// Queues the member's outgoing frames and debug lines. Returns the member's next deadline.
    #[inline]
    fn take_member_outputs(&mut self, view: &mut StreamView<'_>, now: MonoTime) -> MonoTime {
        let Some(replica) = &mut self.member else {
            return MonoTime::NEVER;
        };
        if self.is_abandoned {
            return MonoTime::NEVER;
        }

        let announce_at = replica.group.announce_commit(now);
        if self.reads.next_deadline() < MonoTime::NEVER {
            replica.group.expedite_commit(now);
        }

        let context = &mut *view.context;
        let cluster = context
            .cluster
            .as_mut()
            .expect("a host with replicas is in a cluster");
        for (peer, frame) in replica.group.outbox.drain(..) {
            let address = Address {
                cluster: cluster.known_peers.cluster,
                stream: self.assignment.number,
            };
            cluster.frames.push_back((peer, address, frame));
        }
        replica
            .group
            .take_debug_lines(&cluster.known_peers, |line| {
                let account = &context.responder.account;
                let line = format!("RAFT [{account} > {}] {line}", view.slot.name);
                context.rejections.debug_lines.push(line);
            });

        let wake_at = announce_at.min(replica.next_deadline());
        if replica.group.is_quiescent()
            && let Some(open) = view.slot.as_open_mut()
        {
            replica.group.outbox = Vec::new();
            open.flush_on_quiesce(now);
        }
        wake_at
    }

    /// Handles a frame of the stream's group. Returns the id of the member that must replace this
    /// replica, if any.
    fn handle_frame(&mut self, view: &mut StreamView<'_>, frame: Frame) -> Option<u64> {
        let slot = &mut *view.slot;
        let now = view.context.responder.time.now;
        if slot.is_switching() || self.held_frames.is_some() {
            self.hold_frame(frame);
            return None;
        }

        slot.steps +=
            (cost::OPERATION + frame.max_encoded_len() / cost::COPIED_BYTES_PER_STEP) as u64;
        if self.is_abandoned {
            return None;
        }
        if matches!(frame.body, Body::Repair(..)) {
            view.context.scheduler.busy.push(view.key);
            self.handle_repair_frame(view, frame);
            return None;
        }

        let is_stale = matches!(self.stage, ReplicaStage::Stale(..));
        let replica = self.member.as_mut()?;
        let log = match &slot.state {
            SlotState::Open(open) if !is_stale && self.rollback.is_none() => {
                Some(open.stream.log())
            }
            _ => None,
        };
        let leader = frame.from;
        let snapshot_gaps = replica.handle_frame(frame, log, now);
        view.context.scheduler.busy.push(view.key);

        // The group has admitted the new member, so a majority has everything that is committed.
        let (gaps, ReplicaStage::Stale(stale)) = (snapshot_gaps?, &mut self.stage) else {
            return None;
        };
        let group = &mut replica.group;
        let is_replaced = stale.handle_offer(view.slot, &gaps, group, leader, now);
        is_replaced.then(|| group.identity().member)
    }

    /// Handles an event from the write-ahead log about this replica's member.
    pub(super) fn handle_wal_event(&mut self, view: &mut StreamView<'_>, event: MemberEvent) {
        if let Some(raft_log) = self.raft_log() {
            raft_log.handle_event(event);
        }
        if let (MemberEvent::StoreRequested, Some(open)) = (event, view.slot.as_open_mut()) {
            open.flush_soon();
        }
        view.context.scheduler.busy.push(view.key);
    }
}
