//! Describes replicas for API responses, advisories and the monitor. *Control path.*

use super::{ReplicaStage, Replicas, StreamReplica};
use crate::advisory::ClusterEvent;
use crate::api::{Alternate, Cluster, Desired, DesiredPeer, DesiredStatus, Origin, StreamInfo};
use crate::catalog::reservation;
use crate::cluster::replica_report::ReplicaView;
use crate::cluster::report::ReplicaReport;
use crate::cluster::{Assignment, Phase};
use crate::config::Storage;
use crate::consumer::{Interest, Moment};
use crate::host::context::HostContext;
use crate::host::responder::Responder;
use crate::host::scrubbing::scrubbed_at;
use crate::host::slot::{SlotState, StreamSlot};
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::host::{JetStreamAccount, StreamTotals};
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Group, Peer, Peers};

/// Why a replica is not current while it is stale, or is being replaced.
const AWAITS_COPY: &str = "it is waiting for a copy from a leader";

impl StreamReplica {
    /// Describes the replica's group and mirrors for a client. `server` is the client's server, and
    /// mirrors in its cluster come first. Clients assume that the state shown with a leader's name
    /// is that leader's, so a replica that is not serving names no leader.
    pub(super) fn describe_for(&self, view: &StreamView<'_>, server: Peer) -> Cluster {
        let known_peers = view.context.known_peers();
        let alternate = |assignment: &Arc<Assignment>| Alternate {
            name: assignment.name().to_owned(),
            domain: view.context.responder.server.domain.clone(),
            cluster: known_peers.cluster_of(&assignment.wanted).to_owned(),
        };
        let this_stream = (!self.mirrors.is_empty()).then_some(&self.assignment);
        let streams = this_stream.into_iter().chain(&self.mirrors);
        let mut alternates: Vec<Alternate> = streams.map(alternate).collect();
        alternates.sort_cold_by_key(|entry| entry.cluster != known_peers.cluster_of(&[server]));

        Cluster {
            alternates,
            ..self.describe(
                known_peers,
                view.slot.is_serving,
                view.context.responder.time.now,
            )
        }
    }

    /// Describes the group from this member's point of view.
    pub(in crate::host) fn describe(
        &self,
        known_peers: &Peers,
        include_leader: bool,
        now: MonoTime,
    ) -> Cluster {
        let assignment = &self.assignment;
        let is_single =
            assignment.active == [known_peers.me] && self.group().is_none_or(Group::is_leader);
        let (Some(member), false) = (&self.member, is_single) else {
            return Cluster {
                name: known_peers.cluster_name.clone(),
                leader: known_peers.name(known_peers.me),
                desired: self.desired_state(known_peers),
                ..Cluster::default()
            };
        };

        // A server that is neither desired nor a member only has leftover files.
        let members = &member.group.members().0;
        let mut servers = assignment.active.clone();
        servers.retain(|peer| {
            assignment.wanted.contains(peer) || members.iter().any(|member| member.peer == *peer)
        });

        let leader = if include_leader {
            member.group.leader()
        } else {
            None
        };
        let name = assignment.group_name();
        let mut cluster =
            ReplicaView(member).describe_with_leader(leader, name, &servers, known_peers, now);
        if include_leader && let Some(since) = self.leader_state.since {
            cluster.leader_since = Some(since.wall);
        }
        cluster.desired = self.desired_state(known_peers);
        cluster
    }

    /// Describes an unfinished move or scaling. Returns `None` if there is none.
    fn desired_state(&self, known_peers: &Peers) -> Option<Box<Desired>> {
        let assignment = &self.assignment;
        let (_, old_config) = assignment.origin.as_ref()?;
        let to_desired_peer = |peer: &Peer| DesiredPeer {
            name: known_peers.name(*peer),
            offline: !known_peers.is_up(*peer),
            peer: peer.to_string(),
        };
        let replicas: Vec<_> = assignment.wanted.iter().map(to_desired_peer).collect();

        let (kind, description) = if replicas.iter().any(|replica| replica.offline) {
            ("quorum", "a target server is down")
        } else if assignment
            .wanted
            .iter()
            .all(|peer| assignment.voters.contains(peer))
        {
            ("membership", "the old replicas are being removed")
        } else {
            ("catchup", "the new replicas are receiving their copies")
        };

        Some(Box::new(Desired {
            created: self.membership_changed_at.unwrap_or(assignment.created),
            name: known_peers.cluster_of(&assignment.wanted).to_owned(),
            replicas,
            origin: Origin {
                replicas: old_config.num_replicas,
                placement: old_config.placement.clone(),
            },
            status: DesiredStatus { description, kind },
        }))
    }

    /// The stream's info for a list response.
    pub(super) fn list_info(
        &self,
        view: &StreamView<'_>,
        include_leader: bool,
    ) -> Option<StreamInfo> {
        let Responder { server, time, .. } = &view.context.responder;
        let cluster = self.describe(view.context.known_peers(), include_leader, time.now);
        view.slot.info(Some(cluster), server, *time)
    }

    /// Why the replica is not current, or `None` if it is.
    pub(super) fn not_current_reason(
        &self,
        slot: &StreamSlot,
        known_peers: &Peers,
    ) -> Option<String> {
        if let Some(repairs) = &self.repairs
            && let Some(text) = &repairs.stall_reason
        {
            return Some(format!("it {text}"));
        }
        self.static_not_current_reason(slot, known_peers)
            .map(str::to_owned)
    }

    fn static_not_current_reason(
        &self,
        slot: &StreamSlot,
        known_peers: &Peers,
    ) -> Option<&'static str> {
        if self.is_abandoned || slot.is_arriving() {
            return None;
        }
        if matches!(self.stage, ReplicaStage::Stale(..)) {
            return Some(AWAITS_COPY);
        }
        if let Some(failure) = slot.failure() {
            return Some(failure.outage.text());
        }
        let log = match &slot.state {
            SlotState::Open(open) if !matches!(self.stage, ReplicaStage::Opening(_)) => {
                open.stream.log()
            }
            _ => return Some("its files are being read"),
        };

        // No client knows of the stream yet.
        if self.assignment.phase == Phase::Creating {
            return None;
        }

        let member = self.member.as_ref()?;
        if log.is_repairing() {
            return Some("it is repairing damaged messages");
        }
        if member.has_fault(Some(log)) {
            return Some("its disk is not accepting writes");
        }
        if self.is_dispensable(known_peers.me) {
            return None;
        }

        // A small lag is normal under load, but entries missed during an absence are a problem.
        let applied = log.applied().index;
        let is_taking_over = member.group.is_leader() && applied < member.group.last().0;
        let is_behind = !slot.is_serving && (!self.has_caught_up || is_taking_over);
        let lag_reason = ReplicaView(member).not_current_reason(applied);
        lag_reason.or_else(|| is_behind.then_some("it is catching up with its leader"))
    }

    /// Whether the replica is about to be removed, and so need not hold up a rolling restart. While
    /// the replica still counts as a voter, it must have caught up. Otherwise restarting the next
    /// server would cost the group its majority.
    fn is_dispensable(&self, me: Peer) -> bool {
        let assignment = &self.assignment;
        !assignment.wanted.contains(&me) && (self.has_caught_up || !assignment.voters.contains(&me))
    }
}

impl HostContext {
    /// Publishes the advisories that a stream and its consumers have a new leader, or have lost
    /// their quorum.
    pub(super) fn publish_leader_events<'a>(
        &mut self,
        stream: &str,
        consumers: impl Iterator<Item = &'a str>,
        cluster: &Cluster,
        is_lost: bool,
        clients: &mut dyn Interest,
    ) {
        for consumer in [None].into_iter().chain(consumers.map(Some)) {
            let event = ClusterEvent::Leader {
                stream,
                consumer,
                cluster,
                is_lost,
            };
            self.publish_cluster_event(&event, clients);
        }
    }

    /// Publishes an advisory in the account, and in the system account.
    pub(in crate::host) fn publish_cluster_event(
        &mut self,
        event: &ClusterEvent<'_>,
        clients: &mut dyn Interest,
    ) {
        let subject = event.subject();
        if clients.exists(subject.as_bytes()) {
            // The version for the account itself omits the account's name.
            let payload = self.responder.cluster_advisory(event, false);
            self.responder.respond(subject.as_bytes(), b"", &payload);
        }
        if clients.exists_in_system(subject.as_bytes()) {
            let payload = self.responder.cluster_advisory(event, true);
            self.cluster_mut().messages.push_back((subject, payload));
        }
    }
}

impl Replicas {
    fn missing(&self) -> impl Iterator<Item = (&Assignment, &str)> {
        self.missing
            .values()
            .map(|(assignment, error)| (&**assignment, &*error.description))
    }

    /// The replicas that are not current, each with the reason.
    pub(in crate::host) fn non_current_streams<'a>(
        &'a self,
        streams: &'a StreamTable,
        known_peers: &'a Peers,
    ) -> impl Iterator<Item = (&'a str, String)> {
        let present = streams.iter().filter_map(|(key, slot)| {
            let replica = &self[key];
            let reason = match slot.config() {
                Some(_) => replica.not_current_reason(slot, known_peers),
                None => replica.replacement_id.map(|_| AWAITS_COPY.to_owned()),
            };
            Some((&*slot.name, reason?))
        });
        present.chain(
            self.missing()
                .map(|(assignment, reason)| (assignment.name(), reason.to_owned())),
        )
    }

    /// Adds the totals that only a clustered host knows.
    pub(in crate::host) fn add_totals(&self, streams: &StreamTable, totals: &mut StreamTotals) {
        let slots = streams.by_name(Bound::Unbounded);
        for (_, key) in slots.filter(|(_, key)| !streams[*key].is_arriving()) {
            let slot = &streams[key];
            let replica = &self[key];
            let config = &replica.assignment.config;
            let consumers = slot.consumer_count() as u64;
            let reserved = match config.storage {
                Storage::Memory => &mut totals.reserved_memory,
                Storage::File => &mut totals.reserved_storage,
            };
            *reserved = reserved.saturating_add(reservation(config));

            let is_replicated = u64::from(config.num_replicas > 1);
            let is_led = u64::from(slot.is_serving);
            totals.replicated += is_replicated;
            totals.replicated_consumers += is_replicated * consumers;
            totals.led += is_led;
            totals.led_consumers += is_led * consumers;
            totals.offline += u64::from(slot.failure().is_some());
        }
        totals.offline += self.missing().count() as u64;
    }
}

impl JetStreamAccount {
    /// Reports on up to `max` local replicas in name order, starting after `after`.
    pub fn replicas_after(&self, after: &str, max: usize, time: Moment) -> Vec<ReplicaReport> {
        let (host, Some(replicas)) = (&self.host, &self.host.replicas) else {
            return Vec::new();
        };

        let known_peers = host.context.known_peers();
        let reports = host
            .streams
            .by_name(Bound::Excluded(after))
            .filter(|(_, key)| !host.streams[*key].is_arriving())
            .map(|(_, key)| {
                let slot = &host.streams[key];
                let replica = &replicas[key];
                let log = slot.as_open().map(|open| open.stream.log());
                let applied = log.map_or(0, |log| log.applied().index);
                let name = replica.assignment.group_name();
                let since = replica.leader_state.since.map(|since| since.wall);
                ReplicaReport {
                    stream: slot.name.clone(),
                    replicas: replica.assignment.replicas(),
                    consumers: slot.consumer_count(),
                    is_leader: slot.is_serving,
                    cluster: replica.describe(known_peers, true, time.now),
                    group: replica.member.as_ref().map(|member| {
                        ReplicaView(member).report(name, applied, since, known_peers, time.now)
                    }),
                    scrubbed_at: log.and_then(|log| scrubbed_at(log, replica.assignment.created)),
                    alert: replica.not_current_reason(slot, known_peers),
                }
            });
        reports.take(max).collect()
    }
}
