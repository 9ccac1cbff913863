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
use super::operator_request::RescueRequest;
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
use trunkline_api::json;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::{Identity, Members, Peer, Peers, majority};
use trunkline_jetstream::catalog::read;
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
    inbox: (InterestId, u64),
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
            inbox: (inbox, 0),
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
        let is_running = self.is_running();
        self.replica.as_mut().filter(|_| is_running)
    }

    pub(super) fn is_running(&self) -> bool {
        !self.rescue.is_between_groups() && self.vote.promised_in(self.position().0).is_none()
    }

    /// The group number, last term and last index of the replica, or else of the files that a
    /// rescue could continue from.
    fn position(&self) -> (u64, u64, u64) {
        let replica_position = self.replica().map(CatalogReplica::position);
        replica_position
            .or_else(|| self.stale_position())
            .unwrap_or_default()
    }

    pub(super) fn ballot(&self) -> Ballot {
        self.vote.for_heartbeat()
    }

    pub(super) fn handle_promise_event(&mut self, event: MemberEvent, context: &mut Context) {
        self.vote.handle_member_event(event, context);
    }

    pub(super) fn catalog(&self) -> Option<&Catalog> {
        self.replica
            .as_ref()
            .map(|catalog_replica| &catalog_replica.catalog)
    }

    /// The id of the server's JetStream cluster, or 0.
    pub(super) fn cluster(&self) -> u64 {
        self.replica()
            .map_or(self.former_cluster, |catalog_replica| {
                catalog_replica.group().identity().cluster
            })
    }

    /// The position of a catalog without a usable Raft log, from which a rescue could continue.
    pub(super) fn stale_position(&self) -> Option<(u64, u64, u64)> {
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
        let group_leader = self
            .replica()
            .and_then(|catalog_replica| catalog_replica.group().leader());
        // A server that is not a member learns the leader from heartbeats.
        let is_member = self.replica().is_some_and(|catalog_replica| {
            let record = catalog_replica.catalog.servers.get(&known_peers.me);
            catalog_replica.group().is_voter() && !record.is_some_and(|record| record.is_removed)
        });
        let leaders = detector.up_in(known_peers.cluster);
        let leaders = leaders
            .filter_map(|(peer, heartbeat)| Some((heartbeat.lead?, peer)))
            .max();
        group_leader.or_else(|| leaders.filter(|_| !is_member).map(|(_, peer)| peer))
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
        let cluster = context.known_peers.cluster;
        let now = context.time.now;
        let established = detector
            .up()
            .filter(|(_, heartbeat)| heartbeat.is_established);
        let foreign = established
            .clone()
            .find(|(_, heartbeat)| cluster != 0 && heartbeat.cluster != cluster);
        let foreign = foreign.map(|(_, heartbeat)| heartbeat.name.clone());
        let newest_group =
            established.filter(|(_, heartbeat)| cluster == 0 || heartbeat.cluster == cluster);
        let newest_group = newest_group
            .map(|(_, heartbeat)| (heartbeat.log.0, heartbeat.cluster))
            .max();
        self.is_shut_out = foreign.is_some()
            && !self.has_been_current
            && self.leader_watch.is_leaderless_for(FOUNDING_TIMEOUT, now);
        let has_nats_server = network.has_foreign_jetstream();
        let has_won_vote = self.run_vote(detector, context);
        let candidate = self.vote.promised_in(self.position().0);
        // The candidate to which this server has made a promise is down, or has no log entries any
        // more.
        let lost_candidate = candidate.filter(|candidate| {
            !detector
                .up()
                .any(|(peer, heartbeat)| peer == *candidate && heartbeat.log.2 > 0)
        });
        let alert = match &self.replica {
            _ if has_nats_server => Some(
                "A nats-server with JetStream is among the routes. The two cannot share a JetStream \
                 cluster: turn JetStream off there, or remove the route".to_owned(),
            ),
            Some(catalog_replica) if catalog_replica.is_established() && foreign.is_some() => foreign.map(|name| {
                format!(
                    "Server {name:?} belongs to another JetStream cluster, and is excluded from \
                     this one. If the route or gateway is a mistake, remove it. To let a server \
                     join the other cluster with its streams, stop it, run \"trunkline store \
                     detach\" on its store, and start it again"
                )
            }),
            Some(catalog_replica) if !catalog_replica.catalog.unreadable.is_empty() => {
                Some("The cluster metadata has entries of a newer version: \
                      upgrade this server".to_owned())
            }
            None if newest_group.is_none() && self.stale_position().is_some() && !self.has_damaged_catalog() => self.leader_watch.is_overdue(now).then(||
                "This server has the metadata of a JetStream cluster, but not its write-ahead log. \
                 It is waiting for a server that has both. If none has, stop all servers and put \
                 their directories %wal back. To continue without them, request a \
                 rescue".to_owned(),
            ),
            _ if lost_candidate.is_some() => lost_candidate.map(|peer| {
                format!(
                    "This server voted to continue from the metadata of server {:?}, and is \
                     waiting for it. If that server or its store is permanently lost, request a \
                     rescue",
                    context.known_peers.name(peer)
                )
            }),
            _ if self.lost_majority.wait_reason().is_some() => self.lost_majority.wait_reason().map(str::to_owned),
            None if newest_group.is_none() && (cluster != 0 || assignments.has_clustered_streams()) => self.leader_watch.is_overdue(now).then(||
                "This server has streams of a JetStream cluster, but not its metadata. It is \
                 waiting for a server that has it. To continue without it, run \"trunkline store \
                 detach\"".to_owned(),
            ),
            _ => None,
        };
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
            self.check_replica(
                newest_group.map(|(group, _)| group),
                removals,
                detector,
                context,
            );
        } else if !removals.is_removing(CATALOG) && !has_nats_server {
            let mut to_join =
                newest_group.map(|(group, cluster)| (cluster, group, Members::default()));
            if to_join.is_none() && cluster == 0 && !assignments.has_clustered_streams() {
                let is_overdue = self.leader_watch.is_overdue(now);
                let agreed = founding.negotiate(is_overdue, &assignments.found, detector, context);
                // A new cluster starts with group number 1.
                to_join = agreed.map(|(cluster, founders)| (cluster, 1, founders));
            }
            match (to_join, self.stale.take()) {
                (Some((cluster, group, founders)), None) => {
                    self.join(cluster, group, founders, founding, context);
                }
                (Some((cluster, ..)), Some(stale)) => {
                    let has_leader = detector.up_in(cluster).any(|(_, it)| it.lead.is_some());
                    // Without a leader, the cluster may have to continue from these files.
                    if has_leader || !stale.has_raft_log() {
                        stale.discard(has_leader && newest_group.is_some(), removals)
                    } else {
                        self.keep_or_rescue(stale, has_won_vote, detector, context)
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
            let (_, _, last_index) = heartbeat.log;
            last_index > 0 || heartbeat.is_established || heartbeat.has_damaged_catalog
        });
        let mut running: Vec<Peer> = detector.up().map(|(peer, _)| peer).collect();
        running.push(context.known_peers.me);
        let is_complete = founding
            .quorum(detector, context)
            .absent(&running)
            .is_empty();
        !has_copy && (is_complete || self.rescue.is_requested(now))
    }

    /// Takes part in a vote on a new group, as candidate or by promising. Returns whether this
    /// server has won.
    fn run_vote(&mut self, detector: &FailureDetector, context: &mut Context) -> bool {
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
        let is_allowed_by_policy = self.lost_majority.is_candidate(local, detector, context);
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
        cluster: u64,
        group: u64,
        founders: Members,
        founding: &mut Founding,
        context: &mut Context,
    ) {
        assert!(self.replica.is_none(), "a server has one replica");
        let member = founding.take_member_id(&mut context.rng);
        let identity = Identity {
            cluster,
            group,
            member,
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
        let (id, previous) = self.inbox;
        let cluster = self.cluster();
        if previous == cluster {
            return false;
        }
        context
            .outbox
            .change_interest(InterestChange::Remove { id });
        let id = InterestId(id.0 + 1);
        let pattern = subjects::coordinator(cluster, context.known_peers.me).into();
        context
            .outbox
            .change_interest(InterestChange::AddInSystem { id, pattern });
        self.inbox = (id, cluster);
        true
    }

    /// Handles an operator's rescue request. Without a catalog, this ends the wait for founders.
    /// Returns the previous quorum and the quorum of the rescue.
    pub(super) fn handle_rescue(
        &mut self,
        body: &[u8],
        founding: &mut Founding,
        detector: &FailureDetector,
        context: &mut Context,
    ) -> Result<(usize, usize), ApiError> {
        if json::is_empty(body) {
            return Err(errors::BAD_REQUEST);
        }
        let RescueRequest { quorum_needed } = read(body, &context.setup.server)?;
        let new_quorum = usize::try_from(quorum_needed)
            .ok()
            .filter(|it| *it > 0)
            .ok_or(errors::BAD_REQUEST)?;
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
                return Ok((expected, new_quorum));
            }
        };
        self.rescue.request(new_quorum, context.time.now);
        context.heartbeat_timer.send_soon();
        context.outbox.log(
            Level::Warn,
            format!(
                "JetStream rescue requested: the meta group will continue with a quorum of {new_quorum}"
            ),
        );
        let server = context.setup.server.name.clone();
        context.publish_advisory(&ClusterEvent::Rescue {
            server: &server,
            previous_quorum: old_quorum,
            new_quorum,
        });
        Ok((old_quorum, new_quorum))
    }

    /// Applies committed entries, and keeps the group's membership in sync with the server records.
    pub(super) fn run_replica(&mut self, context: &mut Context) -> CatalogChanges {
        let is_running = self.is_running();
        let Some(catalog_replica) = self.replica.as_mut().filter(|_| is_running) else {
            return CatalogChanges::default();
        };
        let have_servers_changed = catalog_replica.apply(context);
        catalog_replica.change_membership(&context.known_peers, context.time.now);
        let has_new_leader = self.leader_watch.observe(catalog_replica.group(), context);
        CatalogChanges {
            have_servers_changed,
            has_new_leader,
        }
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
