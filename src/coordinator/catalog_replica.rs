//! This server's replica of the catalog, which is the meta group's replicated state. The replica
//! consists of the committed states and the local Raft member. *Control path.*
//!
//! The catalog is stored like a stream with the number [`StreamId::CATALOG`]. Its Raft state is in
//! the write-ahead log of the first shard.
//!
//! The meta group is outside the replication memory budget, so it accepts entries when that is
//! full.

use super::catalog::Catalog;
use super::context::Context;
use super::heartbeat::Position;
use super::removals::Removals;
use std::sync::Arc;
use trunkline_api::json::Time;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_configuration::config::RAFT_ACCOUNT;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Members, MembershipChange, Peer, Peers, RaftLog};
use trunkline_jetstream::api;
use trunkline_jetstream::cluster::replica_report::ReplicaView;
use trunkline_jetstream::cluster::report::{CatalogReport, ServerReport, StrandedReport};
use trunkline_jetstream::cluster::{Assignment, subjects};
use trunkline_jetstream::ids::{CATALOG_NAME, LogId, StreamId};
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Applied, Log, StreamDirectory};

/// Maximum number of subjects reported to the monitor for a stream that has no live server.
const MAX_REPORTED_SUBJECTS: usize = 8;

#[derive(Debug)]
pub(super) struct CatalogReplica {
    pub(super) catalog: Catalog,
    pub(super) replica: Replica,
}

/// The number of the catalog's directory.
pub(super) const CATALOG: u64 = StreamId::CATALOG.0;
/// The meta group's name in the API and the monitor.
const GROUP_NAME: &str = "_meta_";
const SEGMENT_BYTES: usize = 4 << 20;

impl CatalogReplica {
    pub(super) fn directory() -> Arc<StreamDirectory> {
        let account = RAFT_ACCOUNT.to_owned();
        let stream = CATALOG_NAME.to_owned();
        Arc::new(StreamDirectory {
            account,
            stream,
            number: CATALOG,
        })
    }

    pub(super) fn new(mut log: Log, group: Group, seed: u64) -> CatalogReplica {
        log.set_segment_bytes_max(SEGMENT_BYTES);
        CatalogReplica {
            catalog: Catalog::new(log),
            replica: Replica::new(group, seed),
        }
    }

    /// Creates a replica without entries: as one of `founders`, or as a joining member if
    /// `founders` is empty.
    pub(super) fn empty(
        identity: Identity,
        founders: Members,
        context: &mut Context,
    ) -> CatalogReplica {
        let rng = &mut context.rng;
        let mut log = Log::in_files(CatalogReplica::directory(), 1, rng.next_u64());
        let applied = Applied {
            group: identity.group,
            // A founder starts at index 1, and a joining member at 0.
            index: u64::from(!founders.0.is_empty()),
            erased_at: 0,
        };
        log.start_replication(applied, None);

        let local_peer = context.known_peers.me;
        let raft_log = Some(RaftLog::new(CATALOG));
        let group = Group::new(identity, local_peer, founders, raft_log, rng.next_u64());
        CatalogReplica::new(log, group, rng.next_u64())
    }

    pub(super) fn remove_files(mut self, removals: &mut Removals) {
        if self.group().has_forked() {
            self.catalog.log.quarantine_on_delete();
        }
        if let Some(raft_log) = self.replica.group.raft_log.take() {
            removals.remove_raft_log(CATALOG, raft_log);
        }
        removals.remove_log(self.catalog.log, LogId::Stream(StreamId::CATALOG), 0);
    }

    pub(super) fn group(&self) -> &Group {
        &self.replica.group
    }

    pub(super) fn position(&self) -> Position {
        let group = self.group().identity().group;
        let (index, term) = self.group().last();
        Position { group, term, index }
    }

    /// Whether an entry of the catalog has reached a majority of the configured servers.
    pub(super) fn is_established(&self) -> bool {
        !self.catalog.servers.is_empty()
    }

    pub(super) fn is_ready_to_lead(&self) -> bool {
        self.replica.is_ready_to_lead(&self.catalog.log)
    }

    /// The servers that should be in the meta group. A removed server stays while it is up and
    /// holds streams, so that it learns where they move.
    fn target_members(&self, known_peers: &Peers) -> Vec<Peer> {
        let mut members = Vec::new();
        for (peer, record) in &self.catalog.servers {
            let mut streams = self.catalog.streams.values();
            if !record.is_removed
                || known_peers.is_up(*peer) && streams.any(|stream| stream.holders.contains(peer))
            {
                members.push(*peer);
            }
        }
        members
    }

    /// Applies committed entries, and sends snapshots. Returns whether the server records have
    /// changed.
    pub(super) fn apply(&mut self, context: &mut Context) -> bool {
        let CatalogReplica { catalog, replica } = self;
        let now = context.time.now;
        replica.group.advance(now);
        let mut progress = replica.run_follower(catalog, now);
        progress = progress.or(replica.send_snapshots(catalog, &context.known_peers, now));

        if let Some(name) = catalog.log.maintenance().outdated_state() {
            catalog.log.rewrite_state(&name);
            progress = SliceStatus::More;
        }

        catalog.log.meter.take();
        context.has_work |= progress == SliceStatus::More || catalog.have_servers_changed;
        std::mem::take(&mut catalog.have_servers_changed)
    }

    /// Keeps the group's membership in sync with the server records. A leader that is leaving,
    /// stopping or has a bad disk transfers leadership.
    pub(super) fn change_membership(&mut self, known_peers: &Peers, now: MonoTime) {
        let target_members = self.target_members(known_peers);
        let CatalogReplica { catalog, replica } = self;

        // A catalog with unapplied entries may be missing servers.
        let must_leave = !catalog.servers.is_empty()
            && catalog.log.applied().index >= replica.group.committed()
            && replica
                .group
                .change_membership(&target_members, known_peers, now)
                == MembershipChange::MustTransferLeadership;
        let is_unfit = !known_peers.can_lead(known_peers.me)
            || replica.group.has_slower_disk(known_peers, now)
            || replica.has_fault(Some(&catalog.log));

        if replica.group.can_propose()
            && (must_leave || is_unfit)
            && let Some(successor) = replica
                .group
                .successor(known_peers, now, |peer| target_members.contains(&peer))
        {
            let reason = if must_leave {
                "this server is leaving the group"
            } else {
                "this server is stopping, or its disk is full, slow or failing"
            };
            replica.group.transfer_leadership(successor.id, reason, now);
        }
    }

    /// Ends a run of the coordinator, and sends the group's frames (Raft messages) to the other
    /// members.
    pub(super) fn send_frames(&mut self, context: &mut Context) {
        let CatalogReplica { catalog, replica } = self;
        let known_peers = &context.known_peers;
        let now = context.time.now;
        let others: Vec<Peer> = known_peers.servers.keys().copied().collect();
        replica.finish_turn(Some(&catalog.log), known_peers, &others, now);
        // A suspect member requests the read index.
        replica.group.respond_to_read_requests(now);
        context.has_work |= catalog.log.applied().index < replica.group.committed()
            && !replica.is_receiving()
            && !replica.has_fault(Some(&catalog.log));

        let outbox = &mut context.outbox;
        replica.group.take_debug_lines(known_peers, |line| {
            outbox.log(Level::Debug, format!("RAFT [meta] {line}"));
        });
        for (peer, frame) in replica.group.outbox.drain(..) {
            if let Some(frame) = frame.write() {
                outbox.publish(subjects::coordinator(known_peers.cluster, peer), frame);
            }
        }
    }

    /// Describes the meta group for the API.
    pub(super) fn describe(&self, known_peers: &Peers, now: MonoTime) -> api::Cluster {
        let servers = self.target_members(known_peers);
        ReplicaView(&self.replica).describe(GROUP_NAME.to_owned(), &servers, known_peers, now)
    }

    /// Adds the meta group, its servers and the streams without a live server to `report`.
    pub(super) fn report(
        &self,
        report: &mut CatalogReport,
        leader_since: Option<Time>,
        known_peers: &Peers,
        now: MonoTime,
    ) {
        let CatalogReplica { catalog, replica } = self;
        let name = GROUP_NAME.to_owned();
        let applied = catalog.log.applied().index;
        report.cluster = self.describe(known_peers, now);
        report.leader_peer = replica
            .group
            .leader()
            .map(|leader| leader.to_string())
            .unwrap_or_default();
        report.group =
            Some(ReplicaView(replica).report(name, applied, leader_since, known_peers, now));

        let servers = self.target_members(known_peers).into_iter();
        report.servers = servers
            .map(|peer| ServerReport {
                name: known_peers.name(peer),
                peer: peer.to_string(),
                is_up: known_peers.is_up(peer),
            })
            .collect();

        if report.servers.iter().any(|server| !server.is_up) {
            report.stranded_streams = catalog
                .existing_streams()
                .filter(|stream| !stream.active.is_empty() && stream.is_offline(known_peers))
                .map(|stream| report_stranded(stream, known_peers))
                .collect();
        }
    }
}

fn report_stranded(stream: &Assignment, known_peers: &Peers) -> StrandedReport {
    let servers = stream.active.iter().map(|peer| known_peers.name(*peer));
    let subjects = stream.config.subjects.iter().take(MAX_REPORTED_SUBJECTS);
    StrandedReport {
        account: stream.account.clone(),
        stream: stream.config.name.clone(),
        servers: servers.collect(),
        subjects: subjects.cloned().collect(),
        storage: stream.config.storage,
        retention: stream.config.retention,
        replicas: stream.replicas(),
    }
}
