//! Describes a replica for the API and the monitor. *Control path.*

use crate::api::{Cluster, PeerInfo};
use crate::cluster::HEARTBEAT_INTERVAL;
use crate::cluster::report::{GroupReport, MemberReport};
use crate::json::{Nanos, Time};
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Peer, Peers};

/// A follower that lacks at most this many committed entries counts as current. Under load, some
/// entries are always in flight.
const MAX_CURRENT_LAG: u64 = 8;
/// A follower that has been silent for longer than this is not current, even if its server is up.
/// The server may have come back without the replica.
const CONTACT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Converts a replica's state into API values.
#[derive(Debug)]
pub struct ReplicaView<'a>(pub &'a Replica);

impl ReplicaView<'_> {
    /// Builds the `cluster` field of a stream or of the meta group. `servers` are those that have a
    /// replica or should have one.
    pub fn describe(
        &self,
        group_name: String,
        servers: &[Peer],
        known_peers: &Peers,
        now: MonoTime,
    ) -> Cluster {
        self.describe_with_leader(self.0.group.leader(), group_name, servers, known_peers, now)
    }

    /// Like `describe`, with a leader supplied by the caller. Without a leader, no replica is
    /// current.
    pub(crate) fn describe_with_leader(
        &self,
        leader: Option<Peer>,
        group_name: String,
        servers: &[Peer],
        known_peers: &Peers,
        now: MonoTime,
    ) -> Cluster {
        let has_leader = leader.is_some();
        let leads_here = has_leader && self.0.group.is_leader();
        let mut replicas: Vec<_> = servers
            .iter()
            .filter(|peer| Some(**peer) != leader && !(leads_here && **peer == known_peers.me))
            .map(|peer| self.describe_peer(*peer, has_leader, known_peers, now))
            .collect();
        replicas.sort_cold_by(|a, b| a.name.cmp(&b.name));

        Cluster {
            name: known_peers.cluster_name.clone(),
            raft_group: group_name,
            leader: leader
                .map(|leader| known_peers.name(leader))
                .unwrap_or_default(),
            system_account: true,
            traffic_account: known_peers.system_account.clone(),
            replicas,
            ..Cluster::default()
        }
    }

    fn describe_peer(
        &self,
        peer: Peer,
        has_leader: bool,
        known_peers: &Peers,
        now: MonoTime,
    ) -> PeerInfo {
        let group = &self.0.group;
        let is_up = known_peers.is_up(peer);
        let member = group.members().0.iter().rfind(|member| member.peer == peer);
        let progress = member.map(|member| group.progress(member.id, now));

        // Only the leader knows the other members' progress.
        let lag = if group.is_leader() {
            let matched = progress.map_or(0, |progress| progress.matched);
            group.committed().saturating_sub(matched)
        } else {
            0
        };

        // A quiescent (idle) group sends no Raft heartbeats, so a server's own heartbeats count as
        // activity of its members.
        let mut since_contact = progress
            .and_then(|progress| progress.silence)
            .unwrap_or_default();
        if is_up && (group.is_quiescent() || !group.is_leader()) {
            since_contact = since_contact.min(HEARTBEAT_INTERVAL);
        } else if is_up {
            since_contact = since_contact.min(HEARTBEAT_INTERVAL + group.awake_for(now));
        }

        let has_responded = !group.is_leader()
            || progress.is_some_and(|progress| progress.matched > 0 && progress.is_replicating);
        let is_in_sync =
            has_responded && lag <= MAX_CURRENT_LAG && since_contact <= CONTACT_TIMEOUT;
        let is_voter = member.is_some_and(|member| member.is_voter);
        let current = is_up && is_voter && !group.is_joining(peer) && is_in_sync && has_leader;
        PeerInfo {
            name: known_peers.name(peer),
            current,
            offline: !is_up,
            active: Nanos(i64::try_from(since_contact.as_nanos()).unwrap_or(i64::MAX)),
            lag: if current { 0 } else { lag },
            peer: peer.to_string(),
            pending: !is_voter,
        }
    }

    /// Returns why this replica is not current, or `None` if it is. `applied` is the index of the
    /// last entry that it has applied.
    pub(crate) fn not_current_reason(&self, applied: u64) -> Option<&'static str> {
        let group = &self.0.group;
        Some(if group.leader().is_none() {
            "its group has no leader"
        } else if group.is_full() {
            "its server has no space for it"
        } else if !group.is_voter() || self.0.is_receiving() {
            "it is receiving a copy from its leader"
        } else if !group.has_caught_up()
            || !group.is_leader() && applied + MAX_CURRENT_LAG < group.committed()
        {
            "it is catching up with its leader"
        } else {
            return None;
        })
    }

    /// Builds the monitor's report on this replica's Raft group.
    pub fn report(
        &self,
        group_name: String,
        applied: u64,
        leader_since: Option<Time>,
        known_peers: &Peers,
        now: MonoTime,
    ) -> GroupReport {
        let group = &self.0.group;
        let (last_index, last_term) = group.last();
        let (cache_base, bytes) = group.cache_extent();
        let format_peer =
            |peer: Option<Peer>| peer.map(|peer| peer.to_string()).unwrap_or_default();
        let members = group.members().0.iter();
        let other_members = members.filter(|member| member.id != group.identity().member);
        let peers = other_members.map(|member| {
            let progress = group.progress(member.id, now);
            MemberReport {
                name: known_peers.name(member.peer),
                peer: member.peer.to_string(),
                is_voter: member.is_voter,
                last_replicated_index: progress.matched,
                last_seen: progress.silence,
            }
        });

        GroupReport {
            name: group_name,
            peer: known_peers.me.to_string(),
            state: match (group.is_leader(), group.is_candidate()) {
                (true, _) => "LEADER",
                (_, true) => "CANDIDATE",
                _ => "FOLLOWER",
            },
            voters: group.members().voters().count(),
            committed: group.committed(),
            applied: if group.is_leader() {
                group.committed()
            } else {
                applied
            },
            is_catching_up: !group.is_voter() || self.0.is_receiving(),
            is_quiescent: group.is_quiescent(),
            leader: format_peer(group.leader()),
            leader_since: if group.is_leader() {
                leader_since
            } else {
                None
            },
            ever_had_leader: group.ever_had_leader(),
            term: group.term(),
            voted_for: format_peer(group.voted_for()),
            last_term,
            last_index,
            first_index: cache_base + 1,
            bytes: bytes as u64,
            peers: peers.collect(),
        }
    }
}
