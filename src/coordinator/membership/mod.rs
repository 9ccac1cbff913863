//! How a server obtains and keeps its replica of the catalog, which is the meta group's replicated
//! state. *Control path.*
//!
//! - Servers without a cluster found one together.
//! - A cluster is *established* once a majority of the configured servers has an entry. Other
//!   servers then join it. A cluster that never gets that far is abandoned.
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
use lost_majority::{LostMajority, OwnCatalog};
use rescue::Rescue;
use std::sync::Arc;
use std::time::Duration;
use trunkline_api::advisory::ClusterEvent;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::json;
use trunkline_base::clock::Now;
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
    joined_at: Now,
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
    trouble: Option<String>,
}

/// The changes in one run that other parts must react to.
#[derive(Debug, Default)]
pub(super) struct CatalogChanges {
    pub(super) have_servers_changed: bool,
    pub(super) has_new_leader: bool,
}

/// A cluster that is not established is abandoned after this long without a leader.
const FOUNDING_MAX: Duration = Duration::from_secs(3);

impl Membership {
    /// Removes the catalog's member and the stored promise (see `ballot`) from `replay`.
    pub(super) fn take_members(replay: &mut Replay) -> [Option<trunkline_wal::Member>; 2] {
        [StreamId::CATALOG, StreamId::PROMISE].map(|it| replay.members.remove(&it.0))
    }

    /// `found` is the catalog's directory. Each cluster that the server joins gets a new
    /// subscription, with ids that follow `inbox`.
    pub(super) fn open(
        found: Option<(Arc<StreamDirectory>, Restored)>,
        [member, promise]: [Option<trunkline_wal::Member>; 2],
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
            trouble: None,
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
        let of_replica = self.replica().map(CatalogReplica::position);
        of_replica
            .or_else(|| self.stale_position())
            .unwrap_or_default()
    }

    pub(super) fn ballot(&self) -> Ballot {
        self.vote.for_beat()
    }

    pub(super) fn handle_promise_event(&mut self, news: MemberEvent, context: &mut Context) {
        self.vote.handle_member_event(news, context);
    }

    pub(super) fn catalog(&self) -> Option<&Catalog> {
        self.replica.as_ref().map(|own| &own.catalog)
    }

    /// The id of the server's JetStream cluster, or 0.
    pub(super) fn cluster(&self) -> u64 {
        self.replica()
            .map_or(self.former_cluster, |own| own.group().identity().cluster)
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

    pub(super) fn trouble(&self) -> Option<&str> {
        self.trouble.as_deref()
    }

    pub(super) fn rescued_at(&self) -> Option<Now> {
        self.rescue.done_at
    }

    pub(super) fn is_rescuing(&self, now: Now) -> bool {
        self.rescue.is_requested(now)
    }

    /// The meta leader's server.
    pub(super) fn catalog_leader(
        &self,
        detector: &FailureDetector,
        known_peers: &Peers,
    ) -> Option<Peer> {
        let of_group = self.replica().and_then(|own| own.group().leader());
        // A server that is not a member learns the leader from heartbeats.
        let is_member = self.replica().is_some_and(|own| {
            let record = own.catalog.servers.get(&known_peers.me);
            own.group().is_voter() && !record.is_some_and(|record| record.is_removed)
        });
        let leading = detector.up_in(known_peers.cluster);
        let leading = leading
            .filter_map(|(peer, beat)| Some((beat.lead?, peer)))
            .max();
        of_group.or_else(|| leading.filter(|_| !is_member).map(|(_, peer)| peer))
    }

    /// Whether the catalog has everything that the meta leader had applied at its last heartbeat.
    pub(super) fn is_current(
        &self,
        is_leading: bool,
        detector: &FailureDetector,
        me: Peer,
    ) -> bool {
        let Some(CatalogReplica { catalog, replica }) = &self.replica else {
            return false;
        };
        let leader = replica.group.leader();
        let applied = catalog.log.applied().index;
        let of_leader = leader.and_then(|leader| detector.last_heartbeat(leader)?.lead);
        let has_all = is_leading || of_leader.is_some_and(|(_, index)| applied >= index);
        has_all && catalog.servers.contains_key(&me)
    }

    /// Records that the catalog has caught up. Returns `true` the first time.
    pub(super) fn mark_current(&mut self) -> bool {
        assert!(self.replica.is_some(), "only a replica can be current");
        !std::mem::replace(&mut self.has_been_current, true)
    }

    /// Founds, joins, leaves or rescues a cluster, based on the other servers' heartbeats.
    pub(super) fn review(
        &mut self,
        founding: &mut Founding,
        local: &LocalAssignments,
        removals: &mut Removals,
        detector: &FailureDetector,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        let is_established = self.replica().is_some_and(CatalogReplica::is_established);
        founding.begin_run(is_established, context, network);
        let cluster = context.known_peers.cluster;
        let now = context.time.now;
        let established = detector.up().filter(|(_, beat)| beat.is_established);
        let foreign = established
            .clone()
            .find(|(_, beat)| cluster != 0 && beat.cluster != cluster);
        let foreign = foreign.map(|(_, beat)| beat.name.clone());
        let known = established.filter(|(_, beat)| cluster == 0 || beat.cluster == cluster);
        let known = known.map(|(_, beat)| (beat.log.0, beat.cluster)).max();
        self.is_shut_out = foreign.is_some()
            && !self.has_been_current
            && self.leader_watch.is_leaderless_for(FOUNDING_MAX, now);
        let has_nats_server = network.has_foreign_jetstream();
        let goes_on = self.review_vote(detector, context);
        let candidate = self.vote.promised_in(self.position().0);
        // The candidate to which this server has made a promise is down, or has no log entries any
        // more.
        let lost_candidate = candidate.filter(|it| {
            !detector
                .up()
                .any(|(peer, beat)| peer == *it && beat.log.2 > 0)
        });
        let trouble = match &self.replica {
            _ if has_nats_server => Some(
                "A nats-server with JetStream is among the routes. The two cannot share a JetStream \
                 cluster: turn JetStream off there, or remove the route".to_owned(),
            ),
            Some(own) if own.is_established() && foreign.is_some() => foreign.map(|name| {
                format!(
                    "Server {name:?} belongs to another JetStream cluster, and is excluded from \
                     this one. If the route or gateway is a mistake, remove it. To let a server \
                     join the other cluster with its streams, stop it, run \"trunkline store \
                     detach\" on its store, and start it again"
                )
            }),
            Some(own) if !own.catalog.unreadable.is_empty() => {
                Some("The cluster metadata has entries of a newer version: \
                      upgrade this server".to_owned())
            }
            None if known.is_none() && self.stale_position().is_some() && !self.has_damaged_catalog() => Some(
                "This server has the metadata of a JetStream cluster, but not its write-ahead log. \
                 It is waiting for a server that has both. If none has, stop all servers and put \
                 their directories %wal back. To continue without them, request a \
                 rescue".to_owned(),
            ).filter(|_| self.leader_watch.is_overdue(now)),
            _ if lost_candidate.is_some() => lost_candidate.map(|peer| {
                format!(
                    "This server voted to continue from the metadata of server {:?}, and is \
                     waiting for it. If that server or its store is permanently lost, request a \
                     rescue",
                    context.known_peers.name(peer)
                )
            }),
            _ if self.lost_majority.wait().is_some() => self.lost_majority.wait().map(str::to_owned),
            None if known.is_none() && (cluster != 0 || local.has_streams_of_cluster()) => Some(
                "This server has streams of a JetStream cluster, but not its metadata. It is \
                 waiting for a server that has it. To continue without it, run \"trunkline store \
                 detach\"".to_owned(),
            ).filter(|_| self.leader_watch.is_overdue(now)),
            _ => None,
        };
        if trouble != self.trouble {
            if let Some(text) = &trouble {
                context.outbox.log(Level::Error, text.clone());
            }
            self.trouble = trouble;
        }
        if self.replica.is_some() {
            if goes_on {
                self.rescue.begin();
            }
            self.review_replica(known.map(|(group, _)| group), removals, detector, context);
        } else if !removals.is_removing(CATALOG) && !has_nats_server {
            let mut next = known.map(|(group, cluster)| (cluster, group, Members::default()));
            if next.is_none() && cluster == 0 && !local.has_streams_of_cluster() {
                let is_overdue = self.leader_watch.is_overdue(now);
                let agreed = founding.negotiate(is_overdue, &local.found, detector, context);
                // A new cluster starts with group number 1.
                next = agreed.map(|(cluster, founders)| (cluster, 1, founders));
            }
            match (next, self.stale.take()) {
                (Some((cluster, group, founders)), None) => {
                    self.join(cluster, group, founders, founding, context);
                }
                (Some((cluster, ..)), Some(stale)) => {
                    let has_leader = detector.up_in(cluster).any(|(_, it)| it.lead.is_some());
                    // Without a leader, the cluster may have to continue from these files.
                    if has_leader || !stale.has_raft_log() {
                        stale.give_up(has_leader && known.is_some(), removals)
                    } else {
                        self.keep_or_rescue(stale, goes_on, detector, context)
                    }
                }
                (None, Some(stale)) => self.keep_or_rescue(stale, goes_on, detector, context),
                (None, None) => {}
            }
        }
        match self.replica {
            Some(_) => assert_eq!(self.former_cluster, 0),
            None => assert!(!self.has_been_current && !self.rescue.is_between_groups()),
        }
    }

    /// Takes part in a vote on a new group, as candidate or by promising. Returns whether this
    /// server has won.
    fn review_vote(&mut self, detector: &FailureDetector, context: &mut Context) -> bool {
        let of_replica = self.replica.as_ref().filter(|own| {
            own.is_established()
                && own.group().leader().is_none()
                && !self.rescue.is_between_groups()
        });
        let last = of_replica.and_then(|own| own.group().at(own.group().last().0));
        let of_replica = of_replica.map(|own| OwnCatalog {
            members: own.group().members(),
            last_members: last.as_ref().map(|(_, members)| members),
            position: own.position(),
            member: own.group().identity().member,
            is_damaged: false,
        });
        let of_stale = || {
            let stale = self.stale.as_ref()?;
            Some(OwnCatalog {
                members: stale.members(),
                last_members: None,
                position: stale.position()?,
                member: 0,
                is_damaged: stale.has_raft_log(),
            })
        };
        let own = of_replica.or_else(of_stale);
        let is_by_policy = self.lost_majority.review(own, detector, context);
        let is_requested = own.is_some_and(|it| self.rescue.is_due(it.position, detector, context));
        let standing = CandidacyStatus {
            position: self.position(),
            has_leader: self
                .replica()
                .is_some_and(|it| it.group().leader().is_some()),
            is_candidate: is_by_policy || is_requested,
            has_won: self.rescue.is_between_groups(),
        };
        let backers = self.vote.review(standing, detector, context);
        let cluster = context.known_peers.cluster;
        let is_won = is_by_policy && own.is_some_and(|it| it.is_won_by(&backers))
            || is_requested && self.rescue.is_won_by(&backers, detector, cluster);
        is_won && !backers.is_empty()
    }

    fn keep_or_rescue(
        &mut self,
        stale: StaleCatalog,
        goes_on: bool,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        if goes_on {
            let cluster = detector
                .up()
                .map(|(_, beat)| beat.cluster)
                .find(|it| *it != 0);
            self.replica = Some(stale.revive(cluster, context));
            self.former_cluster = 0;
            self.rescue.begin();
            context.has_work = true;
        } else {
            self.stale = Some(stale);
        }
    }

    /// Abandons a replica that cannot make progress, or continues its rescue. `known_group` is the
    /// cluster's newest established group on any other server.
    fn review_replica(
        &mut self,
        known_group: Option<u64>,
        removals: &mut Removals,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        let own = self.replica.as_mut().expect("the server has a replica");
        let group = own.group();
        let now = context.time.now;
        // A founder that has lost its replica counts as a new server, which cannot join yet.
        let has_others = self.joined_at.after(FOUNDING_MAX) <= now
            && detector.up().any(|(_, beat)| beat.cluster == 0);
        let is_stuck = self.leader_watch.is_leaderless_for(FOUNDING_MAX, now)
            || has_others
            || group.leader().is_some() && detector.up().any(|(_, beat)| beat.is_established);
        let is_founder = group.identity().group == 1 && group.last().0 > 0;
        if group.is_broken() || known_group.is_some_and(|number| number > group.identity().group) {
            let text = "The JetStream cluster metadata on this server is out of date, and \
                        will be fetched again";
            context.outbox.log(Level::Warn, text.to_owned());
            self.former_cluster = group.identity().cluster;
            self.remove_replica(removals);
        } else if is_stuck && is_founder && !own.is_established() && known_group.is_none() {
            self.remove_replica(removals);
        } else {
            self.rescue.run(own, context);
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
        context.beat_timer.send_soon();
        context.has_work = true;
    }

    fn remove_replica(&mut self, removals: &mut Removals) {
        let own = self.replica.take().expect("the server has a replica");
        self.rescue.set_next_group(None);
        self.has_been_current = false;
        own.remove_files(removals);
    }

    /// Subscribes to the frames of the server's current cluster. Returns whether the cluster has
    /// changed.
    pub(super) fn update_inbox(&mut self, context: &mut Context) -> bool {
        let (id, before) = self.inbox;
        let cluster = self.cluster();
        if before == cluster {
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
        let needed = usize::try_from(quorum_needed)
            .ok()
            .filter(|it| *it > 0)
            .ok_or(errors::BAD_REQUEST)?;
        self.vote.handle_rescue(detector, context);
        let expected = founding.quorum(detector, context).servers_expected();
        let before = match self.replica().map(CatalogReplica::group) {
            Some(group) if group.leader().is_some() => {
                return Err(errors::CLUSTER_RESCUE.with("meta leader is known"));
            }
            Some(group) => majority(group.members().voters().count()),
            None if self.stale_position().is_some() || self.has_damaged_catalog() => {
                majority(expected)
            }
            None => {
                let ordered = founding.end_wait(needed, &mut context.outbox);
                ordered.map_err(|why| errors::CLUSTER_RESCUE.with(why))?;
                return Ok((expected, needed));
            }
        };
        self.rescue.request(needed, context.time.now);
        context.beat_timer.send_soon();
        context.outbox.log(
            Level::Warn,
            format!(
                "JetStream rescue requested: {needed} servers will continue without the others"
            ),
        );
        let server = context.setup.server.name.clone();
        context.advise(&ClusterEvent::Rescue {
            server: &server,
            before,
            needed,
        });
        Ok((before, needed))
    }

    /// Applies committed entries, and keeps the group's membership in sync with the server records.
    pub(super) fn run_replica(&mut self, context: &mut Context) -> CatalogChanges {
        let is_running = self.is_running();
        let Some(own) = self.replica.as_mut().filter(|_| is_running) else {
            return CatalogChanges::default();
        };
        let have_servers_changed = own.apply(context);
        own.change_membership(&context.known_peers, context.time.now);
        let has_new_leader = self.leader_watch.observe(own.group(), context);
        CatalogChanges {
            have_servers_changed,
            has_new_leader,
        }
    }

    pub(super) fn finish_run(&mut self, context: &mut Context) {
        if let Some(own) = self.running_replica() {
            own.send_frames(context);
        }
    }

    /// Submits the replica's pending file operations. `now` is [`Now::NEVER`] during shutdown.
    pub(super) fn submit_file_ops(&mut self, now: Now, context: &mut Context) {
        if let Some(own) = &mut self.replica {
            self.write_timers.submit_file_ops(own, now, context);
        }
    }
}
