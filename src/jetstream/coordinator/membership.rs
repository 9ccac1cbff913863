//! How a server gets and keeps its replica of the catalog. *Control path.*
//!
//! - Servers without a cluster offer to found one with all such servers that they hear. When these
//!   agree, wait for no further server, and are a majority of the configured servers and clusters
//!   (`founders`), they do.
//! - A cluster is *established* once such a majority has an entry. Other servers then join it. One
//!   that does not get so far is given up.
//! - A damaged replica is removed, and joins anew.
//! - A rescue begins a new group on the server with the newest log.
//!
//! Invariant: a server that has streams of a cluster founds no other one.

use super::{Coordinator, FIRST_INBOX, Network, Seat};
use crate::cluster::replica_report::ReplicaView;
use crate::cluster::report::{CatalogReport, ServerReport};
use crate::cluster::subjects;
use crate::coordinator::catalog::Catalog;
use crate::home::{InterestChange, InterestId, Restored, StreamId};
use crate::stream::Rest;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::log::Level;
use trunkline_configuration::config::RAFT_ACCOUNT;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Member, Members, Peer, RaftLog, Reshaped};
use trunkline_log::codec::Put;
use trunkline_log::{Applied, FileResult, Log, Report, Shortage, StreamDirectory, Ticket};

#[derive(Debug)]
pub(super) struct Membership {
    /// The cluster of a server whose seat is being removed. Otherwise 0.
    pub(super) cluster: u64,
    /// The id of its next member.
    member: u64,
    /// The founders that it wants, as a hash, and since when. 0 while it waits for further ones.
    proposal: (u64, Now),
    /// Since when its seat knows no leader.
    leaderless_since: Now,
    /// When it has taken its seat.
    seated_at: Now,
    /// Until when a rescue may begin a group, and the servers that it needs.
    rescue: Option<(Now, usize)>,
    /// The group that begins when the catalog's log has stored its mark.
    founding: Option<u64>,
    /// Its subscription for frames, and the cluster of that.
    inbox: (InterestId, u64),
    /// When the catalog's log writes, and when it tries again what has failed.
    flush_at: Now,
    retry_at: Now,
    /// The leader that the log has named last.
    told_leader: Option<Peer>,
    /// The log has said that there is none.
    has_told_loss: bool,
    /// Its catalog has found no leader since the start, and a server of another one is up.
    pub(super) is_shut_out: bool,
    /// The catalog has been current since the start.
    pub(super) has_been_current: bool,
    trouble: Option<String>,
    pub(super) warned: BTreeSet<String>,
}

/// The number of the catalog's directory.
pub(super) const CATALOG: u64 = 1;
const CATALOG_NAME: &str = "catalog";
/// How long founders wait for further ones, unless all configured servers are there.
const SETTLE_FOR: Duration = Duration::from_millis(500);
/// A cluster that is not established is given up after so long without a leader.
const FOUNDING_MAX: Duration = Duration::from_secs(3);
const TELL_AFTER: Duration = Duration::from_secs(10);
const RESCUE_FOR: Duration = Duration::from_secs(300);
const FLUSH_AFTER: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(1);
const SEGMENT_BYTES: usize = 4 << 20;

impl Membership {
    pub(super) fn new(member: u64, now: Now) -> Membership {
        Membership {
            cluster: 0,
            member: member | 1,
            proposal: (0, now),
            leaderless_since: now,
            seated_at: now,
            rescue: None,
            founding: None,
            inbox: (FIRST_INBOX, 0),
            flush_at: Now::NEVER,
            retry_at: Now::NEVER,
            told_leader: None,
            has_told_loss: false,
            is_shut_out: false,
            has_been_current: false,
            trouble: None,
            warned: BTreeSet::new(),
        }
    }

    pub(super) fn offer(&self) -> (u64, u64) {
        (self.member, self.proposal.0)
    }

    pub(super) fn is_rescuing(&self, now: Now) -> bool {
        self.rescue.is_some_and(|(until, _)| until > now)
    }

    pub(super) fn begin_rescue(&mut self, needed: usize, now: Now) {
        self.rescue = Some((now.after(RESCUE_FOR), needed));
    }
}

impl Seat {
    /// The number of its group, and the term and the index of its last entry.
    pub(super) fn standing(&self) -> (u64, u64, u64) {
        let (index, term) = self.replica.group.last();
        (self.replica.group.identity().group, term, index)
    }
}

fn directory() -> Arc<StreamDirectory> {
    let (account, stream) = (RAFT_ACCOUNT.to_owned(), CATALOG_NAME.to_owned());
    Arc::new(StreamDirectory {
        account,
        stream,
        number: CATALOG,
    })
}

impl Coordinator {
    /// Takes in the catalog's two directories, as far as the start has found them.
    pub(super) fn open_seat(&mut self, found: Vec<(Arc<StreamDirectory>, Restored)>) {
        let directories: Vec<_> = found
            .iter()
            .map(|(directory, _)| Arc::clone(directory))
            .collect();
        let (mut log, mut raft, mut is_sound) = (None, None, true);
        for (directory, restored) in found {
            match restored {
                Restored::Read(opened) if directory.number == CATALOG => {
                    is_sound &= Report {
                        quarantined: Vec::new(),
                        ..opened.report.clone()
                    } == Report::default();
                    log = Some((Applied::among(&opened.states), opened.log));
                }
                Restored::Read(opened) => raft = Some(RaftLog::opened(*opened)),
                _ => is_sound = false,
            }
        }
        let seed = self.rng.next_u64();
        let (mark, mut log) = log.unwrap_or_else(|| (None, Log::in_files(directory(), 1, seed)));
        let had_entries = mark.is_some_and(|mark| mark.index > 1) || !is_sound;
        if let Some((raft_log, Some(saved))) = raft {
            let Identity { cluster, group, .. } = saved.identity;
            self.membership.cluster = cluster;
            // The first entry of the first group is empty.
            let is_empty = saved.base() == 0 || (group, saved.base()) == (1, 1);
            let empty = is_empty.then_some(Applied {
                group,
                index: saved.base(),
                erased_at: 0,
            });
            let is_rescued = |mark: &Applied| mark.group > group && mark.index == 1;
            let fits = |mark: &Applied| {
                mark.group == group && mark.index >= saved.base() || is_rescued(mark)
            };
            if let Some(applied) = mark.or(empty).filter(|mark| is_sound && fits(mark)) {
                self.membership.founding = is_rescued(&applied).then_some(applied.group);
                log.replicate(applied, mark);
                let group = Group::restored(saved, self.roster.me, Some(raft_log), seed);
                return self.take_seat(log, group);
            }
        }
        if had_entries {
            let text = "The catalog of the JetStream cluster is damaged here, and is fetched again";
            self.log(Level::Error, text.to_owned());
        }
        for directory in directories {
            self.remove_directory(
                Log::in_files(Arc::clone(&directory), 1, 0),
                directory.number,
                0,
            );
        }
    }

    fn take_seat(&mut self, mut log: Log, group: Group) {
        log.set_segment_bytes_max(SEGMENT_BYTES);
        let replica = Replica::new(group, self.rng.next_u64());
        self.seat = Some(Seat {
            catalog: Catalog::new(log),
            replica,
        });
        (self.membership.leaderless_since, self.membership.cluster) = (self.time.now, 0);
        self.membership.seated_at = self.time.now;
        self.servers.beat_soon();
        self.has_work = true;
    }

    /// Begins a seat without entries: as one of these founders, or without any as a joiner.
    fn begin_seat(&mut self, cluster: u64, group: u64, founders: Members) {
        let member = std::mem::replace(&mut self.membership.member, self.rng.next_u64() | 1);
        let mut log = Log::in_files(directory(), 1, self.rng.next_u64());
        log.replicate(
            Applied {
                group,
                index: u64::from(!founders.0.is_empty()),
                erased_at: 0,
            },
            None,
        );
        let raft_log = RaftLog::new(
            RaftLog::directory_for(CATALOG_NAME, CATALOG),
            self.rng.next_u64(),
        );
        let (identity, seed) = (
            Identity {
                cluster,
                group,
                member,
            },
            self.rng.next_u64(),
        );
        self.take_seat(
            log,
            Group::new(identity, self.roster.me, founders, Some(raft_log), seed),
        );
    }

    /// Removes the seat with its files. `is_kept`: the server stays in its cluster.
    fn give_up_seat(&mut self, is_kept: bool) {
        let Some(Seat {
            catalog,
            mut replica,
        }) = self.seat.take()
        else {
            return;
        };
        self.end_lead();
        self.membership.cluster = if is_kept {
            replica.group.identity().cluster
        } else {
            0
        };
        (self.membership.founding, self.membership.has_been_current) = (None, false);
        if let Some(raft_log) = replica.group.raft_log.take() {
            self.remove_directory(raft_log.into_log(), !CATALOG, 0);
        }
        self.remove_directory(catalog.log, CATALOG, 0);
    }

    pub(super) fn run_membership(&mut self, network: &mut dyn Network) {
        self.review_founders(network);
        let (own, now) = (self.roster.cluster, self.time.now);
        let established = self.servers.up().filter(|(_, beat)| beat.is_established);
        let foreign = established
            .clone()
            .find(|(_, beat)| own != 0 && beat.cluster != own);
        let foreign = foreign.map(|(_, beat)| beat.name.clone());
        let known = established.filter(|(_, beat)| own == 0 || beat.cluster == own);
        let known = known.map(|(_, beat)| (beat.log.0, beat.cluster)).max();
        self.membership.is_shut_out = foreign.is_some()
            && !self.membership.has_been_current
            && self.membership.leaderless_since.after(FOUNDING_MAX) <= now;
        let has_nats_server = network.has_foreign_jetstream();
        let trouble = match &self.seat {
            _ if has_nats_server => Some(
                "A nats-server with JetStream is among the routes. The two cannot share a JetStream \
                 cluster: turn JetStream off there, or remove the route".to_owned(),
            ),
            Some(seat) if !seat.catalog.servers.is_empty() && foreign.is_some() => foreign.map(|name| {
                format!(
                    "Server {name:?} belongs to another JetStream cluster, and takes no part in this \
                     one. If the route or gateway is a mistake, remove it. To let a server join the \
                     other cluster with its streams, stop it, run \"trunkline store detach\" on its \
                     store, and start it again"
                )
            }),
            Some(seat) if !seat.catalog.unreadable.is_empty() => {
                Some("The catalog has entries of a later version: upgrade this server".to_owned())
            }
            None if known.is_none() && (own != 0 || self.hosts.has_streams_of_cluster()) => Some(
                "This server has streams of a JetStream cluster, but not its catalog. It waits for \
                 a server that has it. To do without, run \"trunkline store detach\"".to_owned(),
            )
            .filter(|_| self.membership.leaderless_since.after(TELL_AFTER) <= now),
            _ => None,
        };
        if trouble != self.membership.trouble {
            self.wire
                .log
                .extend(trouble.clone().map(|text| (Level::Error, text)));
            self.membership.trouble = trouble;
        }
        match &self.seat {
            None if self.hosts.is_removing(CATALOG) || has_nats_server => {}
            None => match known {
                Some((group, cluster)) => self.begin_seat(cluster, group, Members::default()),
                None if own == 0 && !self.hosts.has_streams_of_cluster() => self.found(),
                None => {}
            },
            Some(seat) => {
                let group = &seat.replica.group;
                // A founder that has lost its seat is a new server, which cannot join yet.
                let has_others = self.membership.seated_at.after(FOUNDING_MAX) <= now
                    && self.servers.up().any(|(_, beat)| beat.cluster == 0);
                let is_stuck = self.membership.leaderless_since.after(FOUNDING_MAX) <= now
                    || has_others
                    || group.leader().is_some()
                        && self.servers.up().any(|(_, beat)| beat.is_established);
                let is_founder = group.identity().group == 1 && group.last().0 > 0;
                if group.is_broken()
                    || known.is_some_and(|(number, _)| number > group.identity().group)
                {
                    let text = "The catalog of the JetStream cluster is out of date here, and is fetched again";
                    self.log(Level::Warn, text.to_owned());
                    self.give_up_seat(true);
                } else if is_stuck
                    && is_founder
                    && seat.catalog.servers.is_empty()
                    && known.is_none()
                {
                    self.give_up_seat(false);
                } else {
                    self.rescue();
                }
            }
        }
        self.follow_cluster(network);
    }

    /// Subscribes to the frames of the cluster that the server is in now.
    fn follow_cluster(&mut self, network: &mut dyn Network) {
        let of_seat = self
            .seat
            .as_ref()
            .map(|seat| seat.replica.group.identity().cluster);
        let ((id, before), cluster) = (
            self.membership.inbox,
            of_seat.unwrap_or(self.membership.cluster),
        );
        if before == cluster {
            return;
        }
        self.wire.interests.push_back(InterestChange::Remove { id });
        let (id, pattern) = (
            InterestId(id.0 + 1),
            subjects::coordinator(cluster, self.roster.me).into(),
        );
        self.wire
            .interests
            .push_back(InterestChange::AddInSystem { id, pattern });
        self.membership.inbox = (id, cluster);
        self.review_servers(network);
    }

    fn found(&mut self) {
        let (now, member) = (self.time.now, self.membership.member);
        let invited = self
            .servers
            .up()
            .find(|(_, beat)| beat.founders.is_voter(member));
        if let Some((cluster, founders)) = invited.map(|(_, it)| (it.cluster, it.founders.clone()))
        {
            return self.begin_seat(cluster, 1, founders);
        }
        let free = || {
            self.servers
                .up()
                .filter(|(_, beat)| beat.cluster == 0 && beat.offer.0 != 0)
        };
        let mut all: Vec<(Peer, u64)> = free().map(|(peer, beat)| (peer, beat.offer.0)).collect();
        all.push((self.roster.me, member));
        all.sort_unstable();
        let mut bytes = Vec::new();
        all.iter()
            .for_each(|(peer, id)| bytes.numbers(&[peer.0, *id]));
        let hash = fnv_1a_64(&bytes) | 1;
        let is_agreed = free().all(|(_, beat)| beat.offer.1 == hash);
        let peers: Vec<Peer> = all.iter().map(|(peer, _)| *peer).collect();
        let is_accepted = self.accepts_founders(&peers);
        let proposed = if is_accepted { hash } else { 0 };
        if self.membership.proposal.0 != proposed {
            self.membership.proposal = (proposed, now);
            self.servers.beat_soon();
        }
        let is_settled = all.len() >= self.servers_expected().max(3)
            || self.membership.proposal.1.after(SETTLE_FOR) <= now;
        let is_distinct = all.iter().map(|(_, id)| id).collect::<BTreeSet<_>>().len() == all.len();
        let are_enough = self.may_found(peers.into_iter());
        if is_accepted && is_agreed && is_settled && is_distinct && are_enough {
            let founders = all.into_iter().map(|(peer, id)| Member {
                id,
                peer,
                is_voter: true,
            });
            self.begin_seat(hash, 1, Members(founders.collect()));
        } else if !are_enough && self.membership.leaderless_since.after(TELL_AFTER) <= now {
            self.warn_once(&self.why_not_founded());
        }
    }

    /// Begins a new group if a rescue was asked for, and this server has the newest log.
    fn rescue(&mut self) {
        let (now, me) = (self.time.now, self.roster.me);
        let Some(seat) = &mut self.seat else {
            return;
        };
        if seat.replica.group.leader().is_some() {
            self.membership.rescue = None;
        }
        let rescue = self.membership.rescue.filter(|(until, _)| *until > now);
        let others = || {
            self.servers
                .up()
                .filter(|(_, beat)| beat.cluster == self.roster.cluster)
        };
        let is_best = |(peer, beat): (Peer, &super::servers::Beat)| {
            beat.is_rescuing && (beat.log, peer) < (seat.standing(), me)
        };
        let is_due = rescue.is_some_and(|(_, needed)| others().count() + 1 >= needed)
            && others().all(is_best)
            && !seat.catalog.servers.is_empty();
        if is_due && self.membership.founding.is_none() {
            self.has_work = true;
            if seat
                .replica
                .apply_up_to(seat.replica.group.last().0, &mut seat.catalog)
                == Rest::Idle
            {
                let group = seat.standing().0 + 1;
                seat.catalog.log.replicate(
                    Applied {
                        group,
                        index: 1,
                        erased_at: 0,
                    },
                    None,
                );
                seat.catalog.log.store_applied();
                self.membership.founding = Some(group);
            }
        }
        let Some(group) = self
            .membership
            .founding
            .take_if(|group| seat.catalog.log.stored().group == *group)
        else {
            return;
        };
        let id = self.rng.next_u64() | 1;
        let identity = Identity {
            group,
            member: id,
            ..seat.replica.group.identity()
        };
        let members = Members(vec![Member {
            id,
            peer: me,
            is_voter: true,
        }]);
        let raft_log = seat.replica.group.raft_log.take();
        let group = Group::new(identity, me, members, raft_log, self.rng.next_u64());
        (seat.replica, self.membership.rescue) = (Replica::new(group, self.rng.next_u64()), None);
        self.servers.beat_soon();
        self.log(
            Level::Warn,
            "JetStream cluster rescued: the catalog goes on from this server".to_owned(),
        );
    }

    /// Applies what is committed, and keeps the group's members in step with the servers.
    pub(super) fn run_seat(&mut self) {
        let (now, is_founding) = (self.time.now, self.membership.founding.is_some());
        let Some(Seat { catalog, replica }) = self.seat.as_mut().filter(|_| !is_founding) else {
            return;
        };
        replica.group.advance(now);
        let mut rest = replica.follow(catalog, now);
        rest = rest.or(replica.send_copies(catalog, &self.roster, now));
        if let Some(name) = catalog.log.upkeep().outdated_state() {
            catalog.log.rewrite_state(&name);
            rest = Rest::More;
        }
        catalog.log.meter.take();
        self.has_work |= rest == Rest::More || catalog.have_servers_changed;
        if std::mem::take(&mut catalog.have_servers_changed) {
            self.servers.beat_soon();
            self.hosts.review_left_out();
            self.lead
                .iter_mut()
                .for_each(|lead| lead.must_review = true);
        }
        let wanted = self.catalog_servers();
        let Seat { catalog, replica } = self.seat.as_mut().expect("it has just been used");
        // A catalog that lacks entries may lack servers.
        let must_go = !catalog.servers.is_empty()
            && catalog.log.applied().index >= replica.group.committed()
            && replica.group.reshape(&wanted, &self.roster, now) == Reshaped::MustHandOver;
        let is_stalled = replica
            .group
            .unwritten_since()
            .is_some_and(|since| now.since(since) > RETRY_AFTER);
        let is_unfit = !self.roster.can_lead(self.roster.me)
            || is_stalled
            || replica.has_fault(Some(&catalog.log));
        if replica.group.can_propose()
            && (must_go || is_unfit)
            && let Some(next) = replica
                .group
                .successor(&self.roster, now, |peer| wanted.contains(&peer))
        {
            replica.group.transfer(next.id, now);
        }
        let leader = replica.group.leader();
        if leader.is_some() {
            (
                self.membership.leaderless_since,
                self.membership.has_told_loss,
            ) = (now, false);
        } else if self.membership.leaderless_since.after(TELL_AFTER) <= now
            && !self.membership.has_told_loss
            && (self.membership.told_leader.is_some() || replica.group.is_voter())
        {
            (self.membership.told_leader, self.membership.has_told_loss) = (None, true);
            let text = "JetStream cluster has no metadata leader: a majority of its servers is \
                        missing, or has lost its store. If that is for good, ask for a rescue";
            self.log(Level::Warn, text.to_owned());
        }
        if let Some(leader) = leader.filter(|leader| self.membership.told_leader != Some(*leader)) {
            self.membership.told_leader = Some(leader);
            self.held.retry_soon();
            self.log(
                Level::Info,
                match leader == self.roster.me {
                    true => "Self is new JetStream cluster metadata leader".to_owned(),
                    false => format!(
                        "JetStream cluster new metadata leader: {}/{}",
                        self.roster.name(leader),
                        self.roster.cluster_of(&[leader])
                    ),
                },
            );
        }
    }

    /// The servers that belong into the catalog's group. One that is removed stays while it is up
    /// and has streams, so that it hears where they go.
    pub(super) fn catalog_servers(&self) -> Vec<Peer> {
        let Some(Seat { catalog, .. }) = &self.seat else {
            return Vec::new();
        };
        let holds = |peer: Peer| {
            catalog
                .streams
                .values()
                .any(|it| it.holders.contains(&peer))
        };
        let records = catalog.servers.iter();
        let wanted = records
            .filter(|(peer, it)| !it.is_removed || self.roster.is_up(**peer) && holds(**peer));
        wanted.map(|(peer, _)| *peer).collect()
    }

    pub(super) fn finish_seat(&mut self) {
        let is_founding = self.membership.founding.is_some();
        let Some(Seat { catalog, replica }) = self.seat.as_mut().filter(|_| !is_founding) else {
            return;
        };
        let others: Vec<Peer> = self.roster.servers.keys().copied().collect();
        replica.finish(Some(&catalog.log), &self.roster, &others, self.time.now);
        self.has_work |= catalog.log.applied().index < replica.group.committed()
            && !replica.is_receiving()
            && !replica.has_fault(Some(&catalog.log));
        for (peer, frame) in replica.group.outbox.drain(..) {
            self.wire
                .messages
                .push_back((subjects::coordinator(self.roster.cluster, peer), frame));
        }
    }

    /// The server of the catalog's leader.
    pub(super) fn catalog_leader(&self) -> Option<Peer> {
        let of_group = self
            .seat
            .as_ref()
            .and_then(|seat| seat.replica.group.leader());
        // A server that is no member knows it from the beats.
        let is_member = self
            .seat
            .as_ref()
            .is_some_and(|seat| seat.replica.group.is_voter() && !self.is_dismissed());
        let leading = self
            .servers
            .up()
            .filter(|(_, beat)| beat.cluster == self.roster.cluster);
        let leading = leading
            .filter_map(|(peer, beat)| Some((beat.lead?, peer)))
            .max();
        of_group.or_else(|| leading.filter(|_| !is_member).map(|(_, peer)| peer))
    }

    fn is_dismissed(&self) -> bool {
        let record = self
            .seat
            .as_ref()
            .and_then(|seat| seat.catalog.servers.get(&self.roster.me));
        record.is_some_and(|record| record.is_removed)
    }

    /// Whether the catalog has all that its leader had applied at its last beat.
    pub(super) fn is_current(&self) -> bool {
        let Some(Seat { catalog, replica }) = &self.seat else {
            return false;
        };
        let (leader, applied) = (replica.group.leader(), catalog.log.applied().index);
        let of_leader = leader.and_then(|leader| self.servers.heard.get(&leader)?.beat.lead);
        let has_all = self.lead.is_some() || of_leader.is_some_and(|(_, index)| applied >= index);
        has_all && catalog.servers.contains_key(&self.roster.me)
    }

    /// `now` is [`Now::NEVER`] when the server stops.
    pub(super) fn give_out_files(&mut self, now: Now) {
        self.give_out_removals(now);
        let (Some(Seat { catalog, replica }), own) = (&mut self.seat, &mut self.membership) else {
            return;
        };
        let (log, mut orders) = (&mut catalog.log, Vec::new());
        if own.retry_at <= now && own.retry_at < Now::NEVER {
            own.retry_at = Now::NEVER;
            log.retry();
        }
        if now == Now::NEVER {
            log.upkeep().mark_end();
        }
        if own.flush_at <= now {
            own.flush_at = Now::NEVER;
            log.flush();
            log.cache().free(Shortage::None);
        }
        log.take_orders(&mut orders);
        if log.written() < log.changed() {
            own.flush_at = own.flush_at.min(self.time.now.after(FLUSH_AFTER));
        }
        if log.wants_retry() {
            own.retry_at = own.retry_at.min(self.time.now.after(RETRY_AFTER));
        }
        self.wire
            .orders
            .extend(orders.drain(..).map(|order| (StreamId(CATALOG), order)));
        if let Some(raft_log) = &mut replica.group.raft_log {
            raft_log.take_orders(now, &mut orders);
        }
        self.wire
            .orders
            .extend(orders.into_iter().map(|order| (StreamId(!CATALOG), order)));
    }

    /// The work for a file is done.
    pub fn file_done(&mut self, id: StreamId, ticket: Ticket, result: FileResult, now: Now) {
        self.has_work = true;
        let Some(seat) = self
            .seat
            .as_mut()
            .filter(|_| [CATALOG, !CATALOG].contains(&id.0))
        else {
            return self.removal_done(id, ticket, result);
        };
        match &mut seat.replica.group.raft_log {
            Some(raft_log) if id.0 != CATALOG => raft_log.completed(ticket, result, now),
            _ => seat.catalog.log.completed(ticket, result),
        }
    }

    pub fn report(&self, now: Now) -> CatalogReport {
        let (roster, servers) = (&*self.roster, self.catalog_servers());
        let mut report = CatalogReport {
            is_rescuing: self.membership.is_rescuing(now),
            pending_requests: self.held.len()
                + self.lead.as_ref().map_or(0, |lead| lead.requests.len()),
            unplaced: self.unplaced(),
            trouble: self.membership.trouble.clone(),
            awaited: self.founders.awaited().map(str::to_owned),
            is_standing_by: self.founders.awaited().is_some() && !self.hosts.has_found_streams(),
            left_out: self.left_out(),
            ..CatalogReport::default()
        };
        report.cluster.name.clone_from(&self.setup.cluster_name);
        let Some(Seat { catalog, replica }) = &self.seat else {
            return report;
        };
        let (name, applied) = ("_meta_", catalog.log.applied().index);
        report.cluster = ReplicaView(replica).describe(name.to_owned(), &servers, roster, now);
        report.leader_peer = replica
            .group
            .leader()
            .map(|it| it.to_string())
            .unwrap_or_default();
        let since = self.lead.as_ref().map(|lead| lead.since);
        report.group =
            Some(ReplicaView(replica).report(name.to_owned(), applied, since, roster, now));
        report.is_current = self.is_current()
            && replica.group.is_voter()
            && self.membership.has_been_current
            && catalog.changed.is_empty();
        let shown = |peer: &Peer| ServerReport {
            name: roster.name(*peer),
            peer: peer.to_string(),
            is_up: roster.is_up(*peer),
        };
        report.servers = servers.iter().map(shown).collect();
        if report.servers.iter().any(|server| !server.is_up) {
            let all = catalog.streams.values().filter(|it| !it.active.is_empty());
            let stranded = all.filter(|it| !it.active.iter().any(|peer| roster.is_up(*peer)));
            report.stranded = stranded
                .map(|it| (it.account.clone(), it.config.name.clone()))
                .collect();
        }
        report
    }
}
