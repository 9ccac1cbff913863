//! What a host does for the streams that the catalog of a cluster places on it: their *duties*.
//!
//! | file | what it does |
//! |---|---|
//! | `assigning` | takes the coordinator's orders: creates, restores and removes replicas |
//! | `stages` | makes a replica a member of its group, or replaces it |
//! | `leading` | takes over, serves, hands over and rolls back |
//! | `asking` | requests: from the front to the leader, and at the leader |
//! | `surveys` | answers for lists, which name a leader only when a majority has confirmed it |
//! | `defining` | keeps the definitions of consumers in the catalog, and restores them |
//! | `reading` | direct gets at a follower |
//! | `accounting` | what the account's streams hold, and what is left of its limits |
//! | `scrubbing` | looks for damage in the background |
//! | `showing` | what requests and the monitor show of replicas |
//!
//! Invariant: a stream subscribes to its subjects, pulls and acks only while it *serves*: it leads,
//! and the catalog says that it is ready.

mod accounting;
mod asking;
mod assigning;
mod defining;
mod leading;
mod reading;
mod scrubbing;
mod showing;
mod stages;
mod surveys;

use super::host::Host;
use super::interests::Role;
use super::slot::{State, StreamSlot};
use crate::cluster::messages::{HostEvent, ReplicaStatus, StreamUsage};
use crate::cluster::{Assignment, subjects};
use crate::consumer::Interest;
use crate::errors::ApiError;
use crate::interest::InterestId;
use crate::json::Time;
use crate::stream::{Recollection, Rest, Stream};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Frame, RaftLog, Roster, Saved};
use trunkline_log::{FileOp, FileResult, Position, Rollback, Ticket};

/// What a host has in a cluster.
#[derive(Debug)]
pub(super) struct Clustered {
    /// Empty until the coordinator has met the host.
    roster: Arc<Roster>,
    /// For the coordinator.
    pub(super) news: VecDeque<HostEvent>,
    /// Subjects of the system account, and payloads.
    pub(super) messages: VecDeque<(String, Vec<u8>)>,
    /// Streams that are placed here and have no files, each with the reason.
    missing: BTreeMap<u64, (Arc<Assignment>, ApiError)>,
    create_at: Now,
    /// What the catalog has of the consumers of each stream here.
    defined: BTreeMap<u64, defining::Defined>,
    pending: asking::Pending,
    /// Subscriptions that have ended lately. Messages may be on their way to them.
    retired: VecDeque<(InterestId, Role)>,
    accounts: accounting::Accounts,
    scrub: scrubbing::Scrub,
}

/// One stream's part in its cluster.
#[derive(Debug)]
pub(super) struct Duty {
    assignment: Arc<Assignment>,
    /// Its mirrors.
    mirrors: Vec<Arc<Assignment>>,
    /// When the wanted servers have last changed.
    reshaped_at: Option<Time>,
    /// The catalog does not know it here any more.
    is_abandoned: bool,
    stage: Stage,
    replica: Option<Replica>,
    /// The Raft log while no member uses it.
    spare_log: Option<RaftLog>,
    /// The last group that it has founded.
    founded: u64,
    /// The member that it becomes when its files are gone.
    rebirth: Option<u64>,
    lead: Lead,
    rollback: Option<Box<Rollback>>,
    /// What the stream has known beyond its log, until it is open again.
    recollection: Option<Box<Recollection>>,
    /// Since when it knows no leader, and whether an advisory has said so.
    leaderless: Option<(Now, bool)>,
    /// When it may repeat what it tells the catalog.
    note_at: Now,
    /// It has been current, so it answers direct gets.
    has_caught_up: bool,
    reads: reading::Reads,
    /// Lists that wait until a majority has confirmed its lead, oldest first.
    surveys: VecDeque<surveys::Survey>,
    /// What the host has counted of it, and what the coordinator was told.
    counted: Option<accounting::Counted>,
    told: Option<StreamUsage>,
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
    /// Its data is damaged, or of an earlier group. It asks to join under a new id, and keeps its
    /// files until a leader offers a copy. With what it was, and its earlier member.
    Stale(Box<ReplicaStatus>, Option<Box<Replica>>),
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
    /// Stands for its last report.
    reported: (u64, usize, bool, bool),
}

/// How often a note is repeated until the catalog shows it.
const NOTE_EVERY: Duration = Duration::from_millis(250);

impl Clustered {
    pub(super) fn new() -> Clustered {
        Clustered {
            roster: Arc::default(),
            news: VecDeque::new(),
            messages: VecDeque::new(),
            missing: BTreeMap::new(),
            create_at: Now::NEVER,
            defined: BTreeMap::new(),
            pending: asking::Pending::default(),
            retired: VecDeque::new(),
            accounts: accounting::Accounts::default(),
            scrub: scrubbing::Scrub::default(),
        }
    }

    /// When [`Host::run_cluster`] has something to do.
    pub(super) fn next_time(&self) -> Now {
        let own = self.create_at.min(self.pending.next_time());
        own.min(self.accounts.next_time())
            .min(self.scrub.next_time())
    }
}

impl Duty {
    fn new(assignment: Arc<Assignment>, stage: Stage) -> Box<Duty> {
        Box::new(Duty {
            assignment,
            mirrors: Vec::new(),
            reshaped_at: None,
            is_abandoned: false,
            stage,
            replica: None,
            spare_log: None,
            founded: 0,
            rebirth: None,
            lead: Lead::default(),
            rollback: None,
            recollection: None,
            leaderless: None,
            note_at: Now::ZERO,
            has_caught_up: false,
            reads: reading::Reads::default(),
            surveys: VecDeque::new(),
            counted: None,
            told: None,
        })
    }

    fn raft_log(&mut self) -> Option<&mut RaftLog> {
        let of_member = self
            .replica
            .as_mut()
            .and_then(|it| it.group.raft_log.as_mut());
        of_member.or(self.spare_log.as_mut())
    }

    /// Whether it has a Raft log. That goes before the files of its stream.
    pub(super) fn has_raft_log(&mut self) -> bool {
        self.raft_log().is_some()
    }

    /// Takes out the orders of its Raft log. `now` is [`Now::NEVER`] when the server stops.
    pub(super) fn take_orders(&mut self, now: Now, orders: &mut Vec<FileOp>) {
        if let Some(raft_log) = self.raft_log() {
            raft_log.take_orders(now, orders);
        }
    }
}

impl StreamSlot {
    /// The stream, once it knows all that its files say.
    fn open_stream(&mut self) -> Option<&mut Stream> {
        match &mut self.state {
            State::Open(held) => Some(&mut held.stream),
            _ => None,
        }
    }
}

impl Host {
    fn clustered(&mut self) -> &mut Clustered {
        self.cluster.as_mut().expect("the host is in a cluster")
    }

    fn roster(&self) -> &Arc<Roster> {
        &self
            .cluster
            .as_ref()
            .expect("the host is in a cluster")
            .roster
    }

    /// Does the work that belongs to no single stream.
    pub(super) fn run_cluster(&mut self, clients: &mut dyn Interest) {
        let now = self.responder.time.now;
        if self
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.next_time() <= now)
        {
            self.create_missing();
            self.run_pending(clients);
            self.tell_figures();
            self.scrub();
        }
    }

    /// Does one slice of a stream's duty, after the stream itself has run.
    pub(super) fn run_duty(&mut self, key: u32, clients: &mut dyn Interest) {
        let Some(mut duty) = self.streams[key].duty.take() else {
            return;
        };
        let now = self.responder.time.now;
        let mut wake = Now::NEVER;
        if matches!(self.streams[key].state, State::Deleting(_) | State::Deleted) {
            duty.spare_log.take_if(|raft_log| raft_log.is_idle());
        } else if !duty.is_abandoned {
            if duty.rollback.is_none()
                && let Some(stream) = self.streams[key].open_stream()
                && let Some(recollection) = duty.recollection.take()
            {
                stream.recollect(*recollection);
            }
            let mut rest = self.run_stage(key, &mut duty);
            rest = rest.or(self.run_member(key, &mut duty, clients));
            wake = self.tell_catalog(key, &mut duty, clients);
            self.follow_duty(key, &mut duty, clients);
            wake = wake.min(self.compare_definitions(key, &duty));
            if rest == Rest::More {
                self.scheduler.busy.add(key);
            }
        }
        if let Some(replica) = duty.replica.as_mut().filter(|_| !duty.is_abandoned) {
            let (cluster, number) = (self.clustered(), duty.assignment.number);
            for (peer, frame) in replica.group.outbox.drain(..) {
                let subject = subjects::replica(cluster.roster.cluster, peer, number);
                cluster.messages.push_back((subject, frame));
            }
            wake = wake.min(replica.next_time());
        }
        wake = wake.min(
            duty.spare_log
                .as_ref()
                .map_or(Now::NEVER, RaftLog::next_time),
        );
        wake = wake.min(duty.lead.handover.map_or(Now::NEVER, |(_, until)| until));
        self.streams[key].duty = Some(duty);
        wake = wake.min(self.run_surveys(key));
        self.run_reads(key, clients);
        let slot = &mut self.streams[key];
        wake = wake.min(
            slot.duty
                .as_ref()
                .map_or(Now::NEVER, |it| it.reads.next_time()),
        );
        // A timer of the stream that is due has made it busy already.
        let own = Some(slot.wake)
            .filter(|wake| *wake > now)
            .unwrap_or(Now::NEVER);
        if slot.wake <= now && slot.held().is_some() {
            self.scheduler.busy.add(key);
        }
        self.scheduler.set_wake(key, &mut slot.wake, own.min(wake));
        self.count(key);
    }

    /// Takes a frame of a stream's group.
    fn take_frame(&mut self, key: u32, bytes: &[u8]) {
        let (slot, now) = (&mut self.streams[key], self.responder.time.now);
        let (Some(frame), Some(duty)) = (Frame::read(bytes), &mut slot.duty) else {
            return;
        };
        let is_stale = matches!(duty.stage, Stage::Stale(..));
        let Some(replica) = duty.replica.as_mut().filter(|_| !duty.is_abandoned) else {
            return;
        };
        let log = match &slot.state {
            State::Open(held) if !is_stale && duty.rollback.is_none() => Some(held.stream.log()),
            _ => None,
        };
        let member = replica.group.identity().member;
        self.scheduler.busy.add(key);
        if replica.take(frame, log, now) && is_stale {
            // The group has admitted it, so a majority has all that is committed.
            self.end_replica(key, Some(member));
        }
    }

    /// Work on the files of a Raft log is done.
    pub(super) fn raft_file_done(&mut self, key: u32, ticket: Ticket, result: FileResult) {
        let now = self.responder.time.now;
        if let Some(raft_log) = self.streams[key].duty.as_mut().and_then(|it| it.raft_log()) {
            raft_log.completed(ticket, result, now);
            self.scheduler.busy.add(key);
        }
    }
}
