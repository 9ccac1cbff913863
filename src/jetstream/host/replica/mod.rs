//! The replicas that the catalog of a cluster places on a host.
//!
//! A [`StreamReplica`] stays in its place in [`Replicas`]. It borrows its stream and the shared
//! parts of its host as a [`StreamView`].
//!
//! | file | what it does |
//! |---|---|
//! | `replicas` | the replicas of one host |
//! | `context` | what they share: the servers, the account's usage, and what leaves |
//! | `assigning` | takes the coordinator's orders: creates, restores and removes replicas |
//! | `stages` | makes a replica a member of its group, or replaces it |
//! | `stale` | a replica that waits for its replacement, and what is kept of it |
//! | `repairing` | fetches damaged messages from the other replicas |
//! | `frames` | the frames of their groups, as they enter and leave the host |
//! | `leading` | takes over, serves, hands over and rolls back |
//! | `handover` | announces a planned change of leader, so that clients wait |
//! | `uncommitted_answers` | answers that wait for a commit which may never come |
//! | `retiring` | answers what reaches a stream after it has ceased to serve |
//! | `pulls` | lets the next leader end the pulls of one that is gone |
//! | `asking` | requests: from the front to the leader, and at the leader |
//! | `receipts` | answers the requests that a lost server has taken with it |
//! | `surveys` | answers for lists, which name a leader only when a majority has confirmed it |
//! | `defining` | keeps the definitions of consumers in the catalog, and restores them |
//! | `reading` | direct gets at a follower |
//! | `consistent` | direct gets that wait for the read index |
//! | `accounting` | what the account's streams hold, and what is left of its limits |
//! | `room` | keeps a replica within the memory budget and the store of its server |
//! | `replica_move` | takes a replica along when its stream moves to another shard |
//! | `scrubbing` | looks for damage in the background |
//! | `showing` | what requests and the monitor show of replicas |
//!
//! Invariant: a stream subscribes to its subjects, pulls and acks only while it *serves*: it leads,
//! and the catalog says that it is ready.

mod accounting;
mod asking;
mod assigning;
mod consistent;
mod context;
mod defining;
mod frames;
mod handover;
mod leading;
mod pulls;
mod reading;
mod receipts;
mod repairing;
mod replica_move;
mod replicas;
mod retiring;
mod room;
mod scrubbing;
mod showing;
mod stages;
mod stale;
mod surveys;
mod uncommitted_answers;

use crate::cluster::Assignment;
use crate::consumer::Interest;
use crate::errors::ApiError;
use crate::host::slot::{State, StreamSlot};
use crate::host::view::StreamView;
use crate::json::Time;
use crate::stream::{Rest, Stream, UnloggedState};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;
use trunkline_consensus::link::Address;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Body, Frame, RaftLog, Saved};
use trunkline_log::{Position, Rollback};
use trunkline_wal::{News, Update};

pub(super) use context::ClusterContext;
pub use frames::frame_subject;
pub(super) use replica_move::{Carried, Expected};
pub(super) use replicas::Replicas;

/// One stream's part in its cluster.
#[derive(Debug)]
pub(super) struct StreamReplica {
    assignment: Arc<Assignment>,
    /// Its mirrors.
    mirrors: Vec<Arc<Assignment>>,
    /// When the wanted servers have last changed.
    membership_changed_at: Option<Time>,
    /// The catalog does not know it here any more.
    is_abandoned: bool,
    stage: Stage,
    /// Its member of the Raft group.
    member: Option<Replica>,
    /// The Raft log while no member uses it.
    spare_log: Option<Box<RaftLog>>,
    /// The last group that it has founded.
    founded: u64,
    /// It has founded that group with damaged files, because no replica had better ones.
    accepts_damage: bool,
    /// `None` while it repairs nothing, and helps no other replica.
    repairs: Option<Box<repairing::Repairs>>,
    /// The member that it becomes when its files are gone.
    rebirth: Option<u64>,
    lead: Lead,
    rollback: Option<Box<Rollback>>,
    /// What the stream has known beyond its log, until it is open again.
    unlogged_state: Option<Box<UnloggedState>>,
    /// Since when it knows no leader, and whether an advisory has said so.
    leaderless: Option<(Now, bool)>,
    /// The catalog has heard that it knows no leader.
    has_told_status: bool,
    /// When it may repeat what it tells the catalog.
    note_at: Now,
    /// It has been current, so it answers direct gets.
    has_caught_up: bool,
    /// Until then: the entry that it must apply first.
    catches_up_to: Option<u64>,
    reads: reading::Reads,
    /// `None` while no such get waits.
    consistent_gets: Option<Box<consistent::ConsistentGets>>,
    held_frames: Option<Box<replica_move::HeldFrames>>,
    /// Lists that wait until a majority has confirmed its lead, oldest first.
    surveys: VecDeque<surveys::Survey>,
    /// Its key among the streams that have ceased to serve, if it ever has.
    retirement: Option<u32>,
    /// `None` before the first pull.
    pulls: Option<Box<pulls::Pulls>>,
}

#[derive(Debug)]
enum Stage {
    /// The start reads its files. With what its Raft log says.
    Opening(Option<Box<Saved>>),
    /// It has always had one replica, and has no group.
    Alone,
    /// The group of this number begins when the log has stored its mark.
    Founding(u64),
    Member,
    Stale(Box<stale::Stale>),
}

/// What a stream has done since it began to lead.
#[derive(Debug, Default)]
struct Lead {
    /// The term in which its log leads.
    term: u64,
    since: Option<(Now, Time)>,
    /// The revision of the catalog that it has taken, and where that is durable.
    revised: (u64, Position),
    /// Or the one that it has refused.
    refusal: Option<(u64, ApiError)>,
    /// The member that it hands over to, and until when it waits for its last commit.
    handover: Option<(u64, Now)>,
    /// The step before that.
    announced: Option<handover::Announced>,
    stall: Option<uncommitted_answers::Stall>,
    /// For a revision with fewer replicas: it has read its messages before this one.
    verified: (u64, u64),
    /// Stands for its last report.
    reported: (u64, usize, bool, bool),
}

/// How often a note is repeated until the catalog shows it.
const NOTE_EVERY: Duration = Duration::from_millis(250);

impl StreamReplica {
    fn new(assignment: Arc<Assignment>, stage: Stage) -> Box<StreamReplica> {
        Box::new(StreamReplica {
            assignment,
            mirrors: Vec::new(),
            membership_changed_at: None,
            is_abandoned: false,
            stage,
            member: None,
            spare_log: None,
            founded: 0,
            accepts_damage: false,
            repairs: None,
            rebirth: None,
            lead: Lead::default(),
            rollback: None,
            unlogged_state: None,
            leaderless: None,
            has_told_status: false,
            note_at: Now::ZERO,
            has_caught_up: false,
            catches_up_to: None,
            reads: reading::Reads::default(),
            consistent_gets: None,
            held_frames: None,
            surveys: VecDeque::new(),
            retirement: None,
            pulls: None,
        })
    }

    fn raft_log(&mut self) -> Option<&mut RaftLog> {
        let of_member = self
            .member
            .as_mut()
            .and_then(|it| it.group.raft_log.as_mut());
        of_member.or(self.spare_log.as_deref_mut())
    }

    /// Whether a restart could still find the member of this deleted replica.
    pub(super) fn is_ending(&self) -> bool {
        self.spare_log.is_some()
    }

    /// Gives out the updates for the write-ahead log of `shard`.
    #[inline]
    pub(super) fn take_updates(&mut self, shard: ShardId, mut give: impl FnMut(Update)) {
        if let Some(member) = &mut self.member {
            member.group.take_updates(shard, &mut give);
        }
        if let Some(end) = self.spare_log.as_mut().and_then(|it| it.take_end()) {
            give(end);
        }
    }

    pub(super) fn check_invariants(&self, slot: &StreamSlot) {
        let Self {
            stage,
            member: own_member,
            spare_log,
            lead,
            // These have no rule here.
            assignment: _,
            mirrors: _,
            membership_changed_at: _,
            is_abandoned: _,
            founded: _,
            accepts_damage: _,
            repairs: _,
            rebirth: _,
            rollback: _,
            unlogged_state: _,
            leaderless: _,
            has_told_status: _,
            note_at: _,
            has_caught_up: _,
            catches_up_to: _,
            reads: _,
            consistent_gets: _,
            held_frames: _,
            surveys: _,
            retirement: _,
            pulls: _,
        } = self;
        own_member.iter().for_each(Replica::check_invariants);
        let has_log = own_member
            .as_ref()
            .is_some_and(|it| it.group.raft_log.is_some());
        assert!(
            !(has_log && spare_log.is_some()),
            "a stream has one Raft log on a server"
        );
        assert!(!matches!(*stage, Stage::Alone | Stage::Opening(_)) || own_member.is_none());
        if let Some(member) = own_member
            && let State::Open(open) = &slot.state
            && let log = open.stream.log()
            && log.replication().is_some_and(|it| it.closed_count() > 0)
        {
            assert!(
                lead.term <= member.group.term(),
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
    /// The stream, once it knows all that its files say.
    fn recovered_stream(&mut self) -> Option<&mut Stream> {
        match &mut self.state {
            State::Open(open) => Some(&mut open.stream),
            _ => None,
        }
    }
}

impl StreamReplica {
    /// Does one slice of its work, after the stream itself has run.
    pub(super) fn run(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        if view.slot.is_switching() {
            return;
        }
        if self.held_frames.is_some() {
            self.take_held_frames(view);
        }
        let now = view.context.responder.time.now;
        let mut wake = Now::NEVER;
        if matches!(view.slot.state, State::Deleting(_) | State::Deleted) {
            self.spare_log.take_if(|raft_log| raft_log.is_idle());
        } else if !self.is_abandoned {
            if self.rollback.is_none()
                && let Some(stream) = view.slot.recovered_stream()
                && let Some(unlogged_state) = self.unlogged_state.take()
            {
                stream.restore_unlogged_state(*unlogged_state);
            }
            let mut rest = self.run_stage(view);
            wake = self.run_repairs(view, &mut rest);
            rest = rest.or(self.run_member(view, clients));
            self.keep_to_room(view);
            wake = wake.min(self.tell_catalog(view, clients));
            self.update_subscriptions(view, clients);
            wake = wake.min(self.compare_definitions(view));
            wake = wake.min(self.watch_stall(view));
            wake = wake.min(self.run_pulls(view, clients));
            if rest == Rest::More {
                view.context.scheduler.busy.add(view.key);
            }
        }
        wake = wake.min(self.run_consistent_gets(view, clients));
        if let Some(replica) = self.member.as_mut().filter(|_| !self.is_abandoned) {
            let cluster = view.context.cluster_mut();
            let number = self.assignment.number;
            wake = wake.min(replica.group.announce_commit(now));
            if self.reads.next_time() < Now::NEVER {
                replica.group.hurry_commit(now);
            }
            for (peer, frame) in replica.group.outbox.drain(..) {
                let to = Address {
                    cluster: cluster.known_peers.cluster,
                    stream: number,
                };
                cluster.frames.push_back((peer, to, frame));
            }
            let context = &mut *view.context;
            let known_peers = &context
                .cluster
                .as_ref()
                .expect("it has replicas")
                .known_peers;
            replica.group.take_debug_lines(known_peers, |line| {
                let account = &context.responder.account;
                let stream = &view.slot.name;
                context
                    .refusals
                    .debug_lines
                    .push(format!("RAFT [{account} > {stream}] {line}"));
            });
            wake = wake.min(replica.next_time());
            if replica.group.is_quiescent()
                && let Some(open) = view.slot.as_open_mut()
            {
                replica.group.outbox = Vec::new();
                open.flush_on_quiesce(now);
            }
        }
        if let Some((_, until)) = self.lead.handover {
            let drained_at = self.drained_at(view.context);
            wake = wake.min(if drained_at > now {
                drained_at.min(until)
            } else {
                until
            });
        }

        let announced = self.lead.announced.map(|it| it.due_at());
        wake = wake.min(announced.filter(|at| *at > now).unwrap_or(Now::NEVER));
        wake = wake.min(self.run_surveys(view));
        self.run_reads(view, clients);
        let slot = &mut *view.slot;
        wake = wake.min(self.reads.next_time());
        // A timer of the stream that is due has made it busy already.
        let own = Some(slot.wake)
            .filter(|wake| *wake > now)
            .unwrap_or(Now::NEVER);
        if slot.wake <= now && slot.as_open().is_some() {
            view.context.scheduler.busy.add(view.key);
        }
        view.context
            .scheduler
            .set_wake(view.key, &mut slot.wake, own.min(wake));
        view.count();
    }

    /// Takes a frame of a stream's group. Returns the member that is to replace this replica.
    fn handle_frame(&mut self, view: &mut StreamView<'_>, frame: Frame) -> Option<u64> {
        let slot = &mut *view.slot;
        let now = view.context.responder.time.now;
        if slot.is_switching() || self.held_frames.is_some() {
            self.hold_frame(frame);
            return None;
        }
        slot.steps += (price::OPERATION + frame.size_max() / price::COPIED) as u64;
        if matches!(frame.body, Body::Repair(..)) && !self.is_abandoned {
            view.context.scheduler.busy.add(view.key);
            self.handle_repair_frame(view, frame);
            return None;
        }
        let is_stale = matches!(self.stage, Stage::Stale(..));
        let replica = self.member.as_mut().filter(|_| !self.is_abandoned)?;
        let log = match &slot.state {
            State::Open(open) if !is_stale && self.rollback.is_none() => Some(open.stream.log()),
            _ => None,
        };
        let leader = frame.from;
        let offered = replica.take(frame, log, now);
        view.context.scheduler.busy.add(view.key);
        // The group has admitted it, so a majority has all that is committed.
        let (gaps, Stage::Stale(stale)) = (offered?, &mut self.stage) else {
            return None;
        };
        let joiner = &mut replica.group;
        let is_replaced = match view.slot.recovered_stream() {
            Some(own) => stale.may_be_replaced(own.log_mut(), &gaps, (joiner, leader), now),
            None => {
                view.slot.keeps_files = !gaps.is_empty();
                view.slot.failure().is_some()
            }
        };
        is_replaced.then(|| joiner.identity().member)
    }

    /// Takes what the write-ahead log says about its member.
    pub(super) fn hear_wal(&mut self, view: &mut StreamView<'_>, news: News) {
        if let Some(raft_log) = self.raft_log() {
            raft_log.hear(news);
        }
        if let (News::Store, Some(open)) = (news, view.slot.as_open_mut()) {
            open.flush_soon();
        }
        view.context.scheduler.busy.add(view.key);
    }
}
