//! How a server obtains and keeps its replica of the catalog, which is the meta group's replicated
//! state. *Control path.*
//!
//! - Servers without a cluster found one together.
//! - A cluster is *established* once a majority of the configured servers has an entry. Other
//!   servers then join it. A cluster that never gets that far is abandoned.
//! - If every server has lost its store, those that had already joined again found a new cluster.
//! - A damaged replica rejoins as a new member. Its files are kept until a server with the catalog
//!   is up.
//! - After the majority is lost, a *rescue* starts a new meta group on the server with the newest
//!   log.
//!
//! | file | what it does |
//! |---|---|
//! | `founding` | agrees on the founders with other servers, and waits for absent ones |
//! | `quorum` | which servers are enough to found a cluster |
//! | `rescue` | continues without a majority, at an operator's request |
//! | `lost_majority` | decides when that needs no operator |
//! | `ballot`, `vote` | the promises that a rescue needs; when they are made and persisted |
//! | `leader_watch` | how long the meta group has been leaderless; logs its leaders |
//! | `files` | opens the catalog at startup, and schedules the writes of its log |
//!
//! Invariants
//! - A server that has streams from a cluster never founds another cluster.
//! - A new replica starts only after the files of the previous one are gone.
//! - Only a server with a replica can have caught up, or be between the two groups of a rescue.
//!   Only a server without a replica has a former cluster.

mod ballot;
#[cfg(test)]
mod ballot_model;
mod files;
mod founding;
mod leader_watch;
mod lost_majority;
mod quorum;
mod rescue;
mod vote;

pub(super) use ballot::Ballot;
pub(super) use founding::Founding;
pub(super) use quorum::FoundingQuorum;

use super::assignments::LocalAssignments;
use super::catalog::Catalog;
use super::catalog_replica::{CATALOG, CatalogReplica};
use super::context::Context;
use super::detector::FailureDetector;
use super::heartbeat::Position;
use super::operator_request::{Quorums, RescueRequest, read_required};
use super::removals::Removals;
use super::setup::Network;
use files::{StaleCatalog, WriteTimers};
use leader_watch::LeaderWatch;
use lost_majority::{LocalCatalog, LostMajority};
use rescue::Rescue;
use std::sync::Arc;
use std::time::Duration;
use trunkline_api::advisory::ClusterEvent;
use trunkline_api::errors::{self, ApiError};
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::{Identity, Members, Peer, Peers, majority};
use trunkline_jetstream::cluster::subjects;
use trunkline_jetstream::ids::StreamId;
use trunkline_jetstream::interest::{InterestChange, InterestId};
use trunkline_jetstream::restored::Restored;
use trunkline_log::StreamDirectory;
use trunkline_wal::{MemberEvent, Replay};
use vote::{CandidacyStatus, Vote};

#[derive(Debug)]
pub(super) struct Membership {
    /// `None` until the server has founded or joined a cluster.
    pub(super) replica: Option<CatalogReplica>,
    stale: Option<StaleCatalog>,
    /// The cluster id of a server whose replica is being removed, or else 0.
    former_cluster: u64,
    /// When the replica was created or opened.
    joined_at: MonoTime,
    /// The subscription for Raft frames, and the cluster that it is for.
    inbox: InterestId,
    inbox_cluster: u64,
    rescue: Rescue,
    lost_majority: LostMajority,
    vote: Vote,
    leader_watch: LeaderWatch,
    write_timers: WriteTimers,
    /// The local catalog has found no leader since startup, and a server with a different catalog
    /// is up.
    is_shut_out: bool,
    /// Whether the catalog has caught up at any time since startup.
    has_been_current: bool,
    alert: Option<String>,
}

/// The changes in one run that other parts must react to.
#[derive(Debug, Default)]
pub(super) struct CatalogChanges {
    pub(super) have_servers_changed: bool,
    pub(super) has_new_leader: bool,
}

/// The existing clusters, according to the other servers' heartbeats and links.
struct Surroundings {
    /// The newest established group of this server's cluster, or of any cluster if it has none.
    newest: Option<GroupId>,
    /// The name of a server in another established cluster.
    foreign_server: Option<String>,
    /// A nats-server with JetStream is among the routes.
    has_nats_server: bool,
}

/// Identifies a meta group. Each rescue starts one with a higher number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct GroupId {
    number: u64,
    cluster: u64,
}

impl Surroundings {
    fn observe(cluster: u64, detector: &FailureDetector, network: &mut dyn Network) -> Self {
        let mut newest = None;
        let mut foreign_server = None;
        for (_, heartbeat) in detector
            .up()
            .filter(|(_, heartbeat)| heartbeat.is_established)
        {
            if cluster == 0 || heartbeat.cluster == cluster {
                newest = newest.max(Some(GroupId {
                    number: heartbeat.log.group,
                    cluster: heartbeat.cluster,
                }));
            } else if foreign_server.is_none() {
                foreign_server = Some(heartbeat.name.clone());
            }
        }
        Surroundings {
            newest,
            foreign_server,
            has_nats_server: network.has_foreign_jetstream(),
        }
    }
}

/// A cluster that is not established is abandoned after this long without a leader.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(3);

impl Membership {
    /// Removes the catalog's member and the stored promise (see `ballot`) from `replay`.
    pub(super) fn take_members(replay: &mut Replay) -> [Option<trunkline_wal::Member>; 2] {
        [StreamId::CATALOG, StreamId::PROMISE].map(|id| replay.members.remove(&id.0))
    }

    /// `found` is the catalog's directory. Each cluster that the server joins gets a new
    /// subscription, with ids that follow `inbox`.
    pub(super) fn open(
        found: Option<(Arc<StreamDirectory>, Restored)>,
        member: Option<trunkline_wal::Member>,
        promise: Option<trunkline_wal::Member>,
        inbox: InterestId,
        removals: &mut Removals,
        context: &mut Context,
    ) -> Membership {
        let opened = files::open(found, member, removals, context);
        let now = context.time.now;
        let mut rescue = Rescue::default();
        rescue.set_next_group(opened.rescued_group);
        Membership {
            replica: opened.replica,
            stale: opened.stale,
            former_cluster: opened.former_cluster,
            joined_at: now,
            inbox,
            inbox_cluster: 0,
            rescue,
            lost_majority: LostMajority::default(),
            vote: Vote::new(promise.as_ref()),
            leader_watch: LeaderWatch::new(now),
            write_timers: WriteTimers::IDLE,
            is_shut_out: false,
            has_been_current: false,
            alert: None,
        }
    }

    pub(super) fn replica(&self) -> Option<&CatalogReplica> {
        self.replica.as_ref()
    }

    pub(super) fn replica_mut(&mut self) -> Option<&mut CatalogReplica> {
        self.replica.as_mut()
    }

    /// The replica, unless it has left its group or has promised to take no part in it.
    pub(super) fn running_replica(&mut self) -> Option<&mut CatalogReplica> {
        if !self.is_running() {
            return None;
        }
        self.replica.as_mut()
    }

    pub(super) fn is_running(&self) -> bool {
        !self.rescue.is_between_groups() && self.vote.promised_in(self.position().group).is_none()
    }

    /// The position of the replica, or else of the files that a rescue could continue from.
    fn position(&self) -> Position {
        match self.replica() {
            Some(replica) => replica.position(),
            None => self.stale_position().unwrap_or_default(),
        }
    }

    pub(super) fn ballot(&self) -> Ballot {
        self.vote.for_heartbeat()
    }

    pub(super) fn handle_promise_event(&mut self, event: MemberEvent, context: &mut Context) {
        self.vote.handle_member_event(event, context);
    }

    pub(super) fn catalog(&self) -> Option<&Catalog> {
        Some(&self.replica()?.catalog)
    }

    /// The id of the server's JetStream cluster, or 0.
    pub(super) fn cluster(&self) -> u64 {
        match self.replica() {
            Some(replica) => replica.group().identity().cluster,
            None => self.former_cluster,
        }
    }

    /// The position of a catalog without a usable Raft log, from which a rescue could continue.
    pub(super) fn stale_position(&self) -> Option<Position> {
        self.stale.as_ref()?.position()
    }

    /// Whether the server has a catalog and a Raft log, but cannot continue from them.
    pub(super) fn has_damaged_catalog(&self) -> bool {
        self.stale.as_ref().is_some_and(StaleCatalog::has_raft_log)
    }

    pub(super) fn has_been_current(&self) -> bool {
        self.has_been_current
    }

    pub(super) fn is_shut_out(&self) -> bool {
        self.is_shut_out
    }

    pub(super) fn alert(&self) -> Option<&str> {
        self.alert.as_deref()
    }

    pub(super) fn rescued_at(&self) -> Option<MonoTime> {
        self.rescue.rescued_at
    }

    pub(super) fn is_rescuing(&self, now: MonoTime) -> bool {
        self.rescue.is_requested(now)
    }

    /// The meta leader's server.
    pub(super) fn meta_leader(
        &self,
        detector: &FailureDetector,
        known_peers: &Peers,
    ) -> Option<Peer> {
        if let Some(CatalogReplica { catalog, replica }) = &self.replica {
            let record = catalog.servers.get(&known_peers.me);
            let is_member =
                replica.group.is_voter() && record.is_none_or(|record| !record.is_removed);
            if is_member || replica.group.leader().is_some() {
                return replica.group.leader();
            }
        }

        // A server that is not a member learns the leader from heartbeats.
        let (_, leader) = detector
            .up_in(known_peers.cluster)
            .filter_map(|(peer, heartbeat)| Some((heartbeat.lead?, peer)))
            .max()?;
        Some(leader)
    }

    /// Whether the catalog has everything that the meta leader had applied at its last heartbeat.
    pub(super) fn is_current(
        &self,
        is_leading: bool,
        detector: &FailureDetector,
        local_peer: Peer,
    ) -> bool {
        let Some(CatalogReplica { catalog, replica }) = &self.replica else {
            return false;
        };
        let leader = replica.group.leader();
        let applied = catalog.log.applied().index;
        let leader_progress = leader.and_then(|leader| detector.last_heartbeat(leader)?.lead);
        let is_caught_up = is_leading || leader_progress.is_some_and(|(_, index)| applied >= index);
        is_caught_up && catalog.servers.contains_key(&local_peer)
    }

    /// Records that the catalog has caught up. Returns `true` the first time.
    pub(super) fn mark_current(&mut self) -> bool {
        assert!(self.replica.is_some(), "only a replica can be current");
        !std::mem::replace(&mut self.has_been_current, true)
    }

    /// Founds, joins, leaves or rescues a cluster, based on the other servers' heartbeats.
    pub(super) fn update(
        &mut self,
        founding: &mut Founding,
        assignments: &LocalAssignments,
        removals: &mut Removals,
        detector: &FailureDetector,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        let is_established = self.replica().is_some_and(CatalogReplica::is_established);
        founding.start_run(is_established, context, network);

        let now = context.time.now;
        let surroundings = Surroundings::observe(context.known_peers.cluster, detector, network);
        self.is_shut_out = surroundings.foreign_server.is_some()
            && !self.has_been_current
            && self.leader_watch.is_leaderless_for(FOUNDING_TIMEOUT, now);
        if is_established || surroundings.newest.is_some() {
            founding.reset_wait();
        }
        let has_won_vote = self.run_vote(detector, context);

        let alert = self.find_alert(&surroundings, assignments, detector, context);
        if alert != self.alert {
            if let Some(text) = &alert {
                context.outbox.log(Level::Error, text.clone());
            }
            self.alert = alert;
        }

        if self.has_joined_lost_cluster(founding, detector, context) {
            let text = "No running server has the metadata of the JetStream cluster: their stores \
                        were lost. They form a new, empty cluster";
            context.outbox.log(Level::Error, text.to_owned());
            if self.rescue.take_request(now) {
                founding.skip_wait();
            }
            self.remove_replica(removals);
        } else if self.replica.is_some() {
            if has_won_vote {
                self.rescue.start();
            }
            let known_group = surroundings.newest.map(|group| group.number);
            self.check_replica(known_group, removals, detector, context);
        } else if !removals.is_removing(CATALOG) && !surroundings.has_nats_server {
            let to_join = match surroundings.newest {
                Some(group) => Some((group, Members::default())),
                None => self.try_to_found(founding, assignments, detector, context),
            };
            match (to_join, self.stale.take()) {
                (Some((group, founders)), None) => self.join(group, founders, founding, context),
                (Some((group, _)), Some(stale)) => {
                    let mut servers = detector.up_in(group.cluster);
                    let has_leader = servers.any(|(_, heartbeat)| heartbeat.lead.is_some());
                    // Without a leader, the cluster may have to continue from these files.
                    if has_leader || !stale.has_raft_log() {
                        stale.discard(has_leader && surroundings.newest.is_some(), removals);
                    } else {
                        self.keep_or_rescue(stale, has_won_vote, detector, context);
                    }
                }
                (None, Some(stale)) => self.keep_or_rescue(stale, has_won_vote, detector, context),
                (None, None) => {}
            }
        }

        match self.replica {
            Some(_) => assert_eq!(self.former_cluster, 0),
            None => assert!(!self.has_been_current && !self.rescue.is_between_groups()),
        }
    }

    /// Returns the first group of a new cluster and its founders, once they agree.
    fn try_to_found(
        &self,
        founding: &mut Founding,
        assignments: &LocalAssignments,
        detector: &FailureDetector,
        context: &mut Context,
    ) -> Option<(GroupId, Members)> {
        if context.known_peers.cluster != 0 || assignments.has_clustered_streams() {
            return None;
        }
        let is_overdue = self.leader_watch.is_overdue(context.time.now);
        let (cluster, founders) =
            founding.negotiate(is_overdue, &assignments.found, detector, context)?;
        Some((GroupId { number: 1, cluster }, founders))
    }

    /// The most important problem that an operator must fix, if any.
    fn find_alert(
        &self,
        surroundings: &Surroundings,
        assignments: &LocalAssignments,
        detector: &FailureDetector,
        context: &Context,
    ) -> Option<String> {
        if surroundings.has_nats_server {
            let text = "A nats-server with JetStream is among the routes. The two cannot share a \
                        JetStream cluster: turn JetStream off there, or remove the route";
            return Some(text.to_owned());
        }

        if let Some(replica) = &self.replica {
            if replica.is_established()
                && let Some(name) = &surroundings.foreign_server
            {
                return Some(format!(
                    "Server {name:?} belongs to another JetStream cluster, and is excluded from \
                     this one. If the route or gateway is a mistake, remove it. To let a server \
                     join the other cluster with its streams, stop it, run \"trunkline store \
                     detach\" on its store, and start it again"
                ));
            }
            if !replica.catalog.unreadable.is_empty() {
                let text =
                    "The cluster metadata has entries of a newer version: upgrade this server";
                return Some(text.to_owned());
            }
        }

        let lacks_catalog = self.replica.is_none() && surroundings.newest.is_none();
        let is_overdue = self.leader_watch.is_overdue(context.time.now);
        if lacks_catalog && self.stale_position().is_some() && !self.has_damaged_catalog() {
            let text = "This server has the metadata of a JetStream cluster, but not its \
                        write-ahead log. It is waiting for a server that has both. If none has, \
                        stop all servers and put their directories %wal back. To continue without \
                        them, request a rescue";
            return is_overdue.then(|| text.to_owned());
        }

        // The candidate to which this server has made a promise is down, or has no log entries any
        // more.
        if let Some(candidate) = self.vote.promised_in(self.position().group)
            && !detector
                .up()
                .any(|(peer, heartbeat)| peer == candidate && heartbeat.log.index > 0)
        {
            return Some(format!(
                "This server voted to continue from the metadata of server {:?}, and is waiting \
                 for it. If that server or its store is permanently lost, request a rescue",
                context.known_peers.name(candidate)
            ));
        }
        if let Some(reason) = self.lost_majority.wait_reason() {
            return Some(reason.to_owned());
        }

        if lacks_catalog
            && is_overdue
            && (context.known_peers.cluster != 0 || assignments.has_clustered_streams())
        {
            let text = "This server has streams of a JetStream cluster, but not its metadata. It \
                        is waiting for a server that has it. To continue without it, run \
                        \"trunkline store detach\"";
            return Some(text.to_owned());
        }
        None
    }

    /// Whether this server has joined a cluster whose last copy of the catalog was lost before any
    /// entry arrived. An absent server may have a copy, so then an operator must decide.
    fn has_joined_lost_cluster(
        &self,
        founding: &Founding,
        detector: &FailureDetector,
        context: &Context,
    ) -> bool {
        let now = context.time.now;
        let Some(replica) = self.replica() else {
            return false;
        };
        let (own_last_index, _) = replica.group().last();
        if own_last_index > 0 || !self.leader_watch.is_leaderless_for(FOUNDING_TIMEOUT, now) {
            return false;
        }

        let has_copy = detector.up().any(|(_, heartbeat)| {
            heartbeat.log.index > 0 || heartbeat.is_established || heartbeat.has_damaged_catalog
        });
        let mut running: Vec<Peer> = detector.up().map(|(peer, _)| peer).collect();
        running.push(context.known_peers.me);
        let absent = founding.quorum(detector, context).absent(&running);
        !has_copy && (absent.is_empty() || self.rescue.is_requested(now))
    }

    /// Takes part in a vote on a new group, as candidate or by promising. Returns whether this
    /// server has won.
    fn run_vote(&mut self, detector: &FailureDetector, context: &mut Context) -> bool {
        // A candidate would continue from its leaderless replica, or else from its stale files.
        let from_replica = self.replica.as_ref().filter(|local| {
            local.is_established()
                && local.group().leader().is_none()
                && !self.rescue.is_between_groups()
        });
        let last = from_replica
            .and_then(|local| local.group().term_and_members_at(local.group().last().0));
        let from_replica = from_replica.map(|local| LocalCatalog {
            members: local.group().members(),
            last_members: last.as_ref().map(|(_, members)| members),
            position: local.position(),
            member: local.group().identity().member,
            is_damaged: false,
        });
        let from_stale = || {
            let stale = self.stale.as_ref()?;
            Some(LocalCatalog {
                members: stale.members(),
                last_members: None,
                position: stale.position()?,
                member: 0,
                is_damaged: stale.has_raft_log(),
            })
        };
        let local = from_replica.or_else(from_stale);

        let is_allowed_by_policy = self.lost_majority.update(local, detector, context);
        let is_requested =
            local.is_some_and(|log| self.rescue.is_due(log.position, detector, context));
        let status = CandidacyStatus {
            position: self.position(),
            has_leader: self
                .replica()
                .is_some_and(|replica| replica.group().leader().is_some()),
            is_candidate: is_allowed_by_policy || is_requested,
            has_won: self.rescue.is_between_groups(),
        };

        let supporters = self.vote.update(status, detector, context);
        let wins_by_policy =
            is_allowed_by_policy && local.is_some_and(|log| log.is_won_by(&supporters));
        let wins_by_request = is_requested && self.rescue.is_won_by(&supporters);
        (wins_by_policy || wins_by_request) && !supporters.is_empty()
    }

    fn keep_or_rescue(
        &mut self,
        stale: StaleCatalog,
        has_won_vote: bool,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        if has_won_vote {
            let cluster = detector
                .up()
                .map(|(_, heartbeat)| heartbeat.cluster)
                .find(|cluster| *cluster != 0);
            self.replica = Some(stale.into_replica(cluster, context));
            self.former_cluster = 0;
            self.rescue.start();
            context.has_work = true;
        } else {
            self.stale = Some(stale);
        }
    }

    /// Abandons a replica that cannot make progress, or continues its rescue. `known_group` is the
    /// cluster's newest established group on any other server.
    fn check_replica(
        &mut self,
        known_group: Option<u64>,
        removals: &mut Removals,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        let catalog_replica = self.replica.as_mut().expect("the server has a replica");
        let group = catalog_replica.group();
        let now = context.time.now;
        // A founder that has lost its replica counts as a new server, which cannot join yet.
        let has_unclustered_peers = self.joined_at.after(FOUNDING_TIMEOUT) <= now
            && detector.up().any(|(_, heartbeat)| heartbeat.cluster == 0);
        let is_stuck = self.leader_watch.is_leaderless_for(FOUNDING_TIMEOUT, now)
            || has_unclustered_peers
            || group.leader().is_some()
                && detector.up().any(|(_, heartbeat)| heartbeat.is_established);
        let is_founder = group.identity().group == 1 && group.last().0 > 0;

        if group.is_broken() || known_group.is_some_and(|number| number > group.identity().group) {
            let text = "The JetStream cluster metadata on this server is out of date, and \
                        will be fetched again";
            context.outbox.log(Level::Warn, text.to_owned());
            self.former_cluster = group.identity().cluster;
            self.remove_replica(removals);
        } else if is_stuck
            && is_founder
            && !catalog_replica.is_established()
            && known_group.is_none()
        {
            self.remove_replica(removals);
        } else {
            self.rescue.run(catalog_replica, context);
        }
    }

    /// Creates a replica without entries: as one of `founders`, or as a joining member if
    /// `founders` is empty.
    fn join(
        &mut self,
        group: GroupId,
        founders: Members,
        founding: &mut Founding,
        context: &mut Context,
    ) {
        assert!(self.replica.is_none(), "a server has one replica");
        let identity = Identity {
            cluster: group.cluster,
            group: group.number,
            member: founding.take_member_id(&mut context.rng),
        };
        self.replica = Some(CatalogReplica::empty(identity, founders, context));
        self.former_cluster = 0;
        self.joined_at = context.time.now;
        self.leader_watch.restart(context.time.now);
        context.heartbeat_timer.send_soon();
        context.has_work = true;
    }

    fn remove_replica(&mut self, removals: &mut Removals) {
        let catalog_replica = self.replica.take().expect("the server has a replica");
        self.rescue.set_next_group(None);
        self.has_been_current = false;
        catalog_replica.remove_files(removals);
    }

    /// Subscribes to the frames of the server's current cluster. Returns whether the cluster has
    /// changed.
    pub(super) fn update_inbox(&mut self, context: &mut Context) -> bool {
        let cluster = self.cluster();
        if self.inbox_cluster == cluster {
            return false;
        }

        let id = InterestId(self.inbox.0 + 1);
        let pattern = subjects::coordinator(cluster, context.known_peers.me).into();
        let outbox = &mut context.outbox;
        outbox.change_interest(InterestChange::Remove { id: self.inbox });
        outbox.change_interest(InterestChange::AddInSystem { id, pattern });
        self.inbox = id;
        self.inbox_cluster = cluster;
        true
    }

    /// Handles an operator's rescue request. Without a catalog, this ends the wait for founders.
    pub(super) fn handle_rescue(
        &mut self,
        body: &[u8],
        founding: &mut Founding,
        detector: &FailureDetector,
        context: &mut Context,
    ) -> Result<Quorums, ApiError> {
        let RescueRequest { quorum_needed } = read_required(body, &context.setup.server)?;
        let Ok(new_quorum @ 1..) = usize::try_from(quorum_needed) else {
            return Err(errors::BAD_REQUEST);
        };
        self.vote.handle_rescue(detector, context);

        let expected = founding.quorum(detector, context).servers_expected();
        let old_quorum = match self.replica().map(CatalogReplica::group) {
            Some(group) if group.leader().is_some() => {
                return Err(errors::CLUSTER_RESCUE.with("meta leader is known"));
            }
            Some(group) => majority(group.members().voters().count()),
            None if self.stale_position().is_some() || self.has_damaged_catalog() => {
                majority(expected)
            }
            None => {
                let result = founding.end_wait(new_quorum, &mut context.outbox);
                result.map_err(|reason| errors::CLUSTER_RESCUE.with(reason))?;
                return Ok(Quorums {
                    old: expected,
                    new: new_quorum,
                });
            }
        };

        self.rescue.request(new_quorum, context.time.now);
        context.heartbeat_timer.send_soon();
        let text = format!(
            "JetStream rescue requested: the meta group will continue with a quorum of {new_quorum}"
        );
        context.outbox.log(Level::Warn, text);
        let server = context.setup.server.name.clone();
        context.publish_advisory(&ClusterEvent::Rescue {
            server: &server,
            previous_quorum: old_quorum,
            new_quorum,
        });
        Ok(Quorums {
            old: old_quorum,
            new: new_quorum,
        })
    }

    /// Applies committed entries, and keeps the group's membership in sync with the server records.
    pub(super) fn run_replica(&mut self, context: &mut Context) -> CatalogChanges {
        let mut changes = CatalogChanges::default();
        if self.is_running()
            && let Some(replica) = &mut self.replica
        {
            changes.have_servers_changed = replica.apply(context);
            replica.change_membership(&context.known_peers, context.time.now);
            changes.has_new_leader = self.leader_watch.observe(replica.group(), context);
        }
        changes
    }

    pub(super) fn finish_run(&mut self, context: &mut Context) {
        if let Some(catalog_replica) = self.running_replica() {
            catalog_replica.send_frames(context);
        }
    }

    /// Submits the replica's pending file operations. `now` is [`MonoTime::NEVER`] during shutdown.
    pub(super) fn submit_file_ops(&mut self, now: MonoTime, context: &mut Context) {
        if let Some(catalog_replica) = &mut self.replica {
            self.write_timers
                .submit_file_ops(catalog_replica, now, context);
        }
    }
}
