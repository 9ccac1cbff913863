//! What requests, advisories and the monitor show of replicas. *Control path.*

use super::{Duty, Stage};
use crate::advisory::ClusterEvent;
use crate::api::{Alternate, Cluster, StreamInfo};
use crate::api::{Desired, DesiredPeer, DesiredStatus, Origin};
use crate::catalog::reservation;
use crate::cluster::replica_report::ReplicaView;
use crate::cluster::report::ReplicaReport;
use crate::cluster::{Assignment, Phase};
use crate::config::Storage;
use crate::consumer::{Interest, Moment};
use crate::home::host::Host;
use crate::home::slot::StreamSlot;
use crate::home::{Home, StreamTotals};
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_consensus::Peer;

impl Host {
    pub(super) fn describe(&self, duty: &Duty) -> Cluster {
        self.describe_at(duty, self.responder.time.now)
    }

    /// Describes a group to clients. They take the state beside a leader's name for that leader's,
    /// so a replica that does not serve names none.
    fn describe_to_clients(&self, key: u32, duty: &Duty) -> Cluster {
        self.describe_as(duty, self.streams[key].is_serving, self.responder.time.now)
    }

    /// The same with its mirrors. Those in the cluster of `server` come first.
    pub(super) fn describe_for(&self, key: u32, duty: &Duty, server: Peer) -> Cluster {
        let roster = self.roster();
        let alternate = |stream: &Arc<Assignment>| Alternate {
            name: stream.name().to_owned(),
            domain: self.responder.server.domain.clone(),
            cluster: roster.cluster_of(&stream.wanted).to_owned(),
        };
        let own = Some(&duty.assignment).filter(|_| !duty.mirrors.is_empty());
        let all = own.into_iter().chain(&duty.mirrors);
        let mut alternates: Vec<Alternate> = all.map(alternate).collect();
        alternates.sort_by_key(|one| one.cluster != roster.cluster_of(&[server]));
        Cluster {
            alternates,
            ..self.describe_to_clients(key, duty)
        }
    }

    pub(in crate::home) fn describe_at(&self, duty: &Duty, now: Now) -> Cluster {
        self.describe_as(duty, true, now)
    }

    fn describe_as(&self, duty: &Duty, names_leader: bool, now: Now) -> Cluster {
        let (roster, stream) = (self.roster(), &duty.assignment);
        let is_single = stream.active == [roster.me]
            && duty.replica.as_ref().is_none_or(|it| it.group.is_leader());
        let Some(replica) = duty.replica.as_ref().filter(|_| !is_single) else {
            return Cluster {
                name: roster.cluster_name.clone(),
                leader: roster.name(roster.me),
                desired: self.desired(duty),
                ..Cluster::default()
            };
        };
        // A server that is neither wanted nor a member has only its files left.
        let is_member = |peer| replica.group.members().0.iter().any(|it| it.peer == peer);
        let servers = stream
            .active
            .iter()
            .copied()
            .filter(|it| stream.wanted.contains(it) || is_member(*it));
        let mut cluster = ReplicaView(replica).describe_under(
            replica.group.leader().filter(|_| names_leader),
            stream.group_name(),
            &servers.collect::<Vec<_>>(),
            roster,
            now,
        );
        let since = duty.lead.since.filter(|_| names_leader);
        cluster.leader_since = since.map(|(_, since)| since);
        cluster.desired = self.desired(duty);
        cluster
    }

    fn desired(&self, duty: &Duty) -> Option<Box<Desired>> {
        let (roster, stream) = (self.roster(), &duty.assignment);
        let (_, before) = stream.origin.as_ref()?;
        let shown = |peer: &Peer| DesiredPeer {
            name: roster.name(*peer),
            offline: !roster.is_up(*peer),
            peer: peer.to_string(),
        };
        let replicas: Vec<_> = stream.wanted.iter().map(shown).collect();
        let (kind, description) = if replicas.iter().any(|it| it.offline) {
            ("quorum", "a wanted server is down")
        } else if stream.wanted.iter().all(|it| stream.voters.contains(it)) {
            ("membership", "the earlier replicas leave")
        } else {
            ("catchup", "the new replicas get their copies")
        };
        Some(Box::new(Desired {
            created: duty.reshaped_at.unwrap_or(stream.created),
            name: roster.cluster_of(&stream.wanted).to_owned(),
            replicas,
            origin: Origin {
                replicas: before.num_replicas,
                placement: before.placement.clone(),
            },
            status: DesiredStatus { description, kind },
        }))
    }

    /// A stream as lists show it.
    pub(super) fn shown(&self, key: u32, names_leader: bool) -> Option<StreamInfo> {
        let slot = &self.streams[key];
        let mut info = self.info(slot, self.responder.time)?;
        if let Some(duty) = slot.duty.as_deref().filter(|_| !names_leader) {
            info.cluster = Some(self.describe_as(duty, false, self.responder.time.now));
        }
        Some(info)
    }

    /// Publishes an advisory in the account, and in the system account.
    pub(super) fn announce(&mut self, event: &ClusterEvent<'_>, clients: &mut dyn Interest) {
        let subject = event.subject();
        if clients.exists(subject.as_bytes()) {
            let payload = self.responder.cluster_advisory(event, false);
            self.responder.answer(subject.as_bytes(), b"", &payload);
        }
        if clients.exists_in_system(subject.as_bytes()) {
            let payload = self.responder.cluster_advisory(event, true);
            self.clustered().messages.push_back((subject, payload));
        }
    }

    /// Why a replica is not current.
    fn trouble(&self, slot: &StreamSlot, duty: &Duty) -> Option<&'static str> {
        let log = slot
            .held()
            .filter(|_| slot.is_open())
            .map(|held| held.stream.log());
        match (&duty.stage, &duty.replica, log) {
            _ if duty.is_abandoned => None,
            (Stage::Stale(..), ..) => Some("it waits for a copy from a leader"),
            (_, _, None) if slot.failure().is_some() => slot.failure().map(|it| it.outage.text()),
            (_, _, None) | (Stage::Opening(_), ..) => Some("its files are being read"),
            // No client has heard of it yet.
            _ if duty.assignment.phase == Phase::Creating => None,
            (_, Some(replica), Some(log)) if replica.has_fault(Some(log)) => {
                Some("its disk takes nothing")
            }
            // One that is about to go holds up no upgrade.
            (_, Some(_), _) if !duty.assignment.wanted.contains(&self.roster().me) => None,
            (_, Some(replica), Some(log)) => ReplicaView(replica).trouble(log.applied().index),
            (_, None, _) => None,
        }
    }

    fn missing(&self) -> impl Iterator<Item = (&Assignment, &str)> {
        let all = self
            .cluster
            .iter()
            .flat_map(|cluster| cluster.missing.values());
        all.map(|(stream, error)| (&**stream, &*error.description))
    }

    /// The replicas that are not current, each with the rest of a sentence that says so.
    pub(in crate::home) fn uncurrent_streams(&self) -> impl Iterator<Item = (&str, String)> {
        let slots = self
            .streams
            .iter()
            .map(|(_, slot)| slot)
            .filter(|_| self.cluster.is_some());
        let known = slots.filter_map(|slot| {
            let duty = slot.duty.as_deref()?;
            let why = match slot.config() {
                Some(_) => self.trouble(slot, duty),
                None => duty.rebirth.map(|_| "it waits for a copy from a leader"),
            };
            Some((&*slot.name, why?))
        });
        let missing = self.missing().map(|(stream, why)| (stream.name(), why));
        known
            .chain(missing)
            .map(|(name, why)| (name, format!("is not current: {why}")))
    }

    /// Adds what only a host in a cluster knows.
    pub(in crate::home) fn add_replicas(&self, totals: &mut StreamTotals) {
        for slot in self
            .by_name
            .values()
            .filter(|_| self.cluster.is_some())
            .map(|key| &self.streams[*key])
        {
            let Some(duty) = &slot.duty else {
                continue;
            };
            let (config, consumers) = (&duty.assignment.config, slot.consumers() as u64);
            let reserved = match config.storage {
                Storage::Memory => &mut totals.reserved_memory,
                Storage::File => &mut totals.reserved_storage,
            };
            *reserved = reserved.saturating_add(reservation(config));
            let (is_replicated, is_led) = (
                u64::from(config.num_replicas > 1),
                u64::from(slot.is_serving),
            );
            totals.replicated += is_replicated;
            totals.replicated_consumers += is_replicated * consumers;
            totals.led += is_led;
            totals.led_consumers += is_led * consumers;
            totals.offline += u64::from(slot.failure().is_some());
        }
        totals.offline += self.missing().count() as u64;
    }
}

impl Home {
    /// The next replicas here by name, after the one called `after`.
    pub fn replicas_after(&self, after: &str, max: usize, time: Moment) -> Vec<ReplicaReport> {
        let (host, next) = (&self.host, (Bound::Excluded(after), Bound::Unbounded));
        let slots = host
            .by_name
            .range::<str, _>(next)
            .map(|(_, key)| &host.streams[*key]);
        let reports = slots.filter_map(|slot| {
            let duty = slot.duty.as_deref()?;
            let applied = slot
                .held()
                .map_or(0, |held| held.stream.log().applied().index);
            let (name, since) = (
                duty.assignment.group_name(),
                duty.lead.since.map(|(_, it)| it),
            );
            Some(ReplicaReport {
                stream: slot.name.clone(),
                replicas: duty.assignment.replicas(),
                consumers: slot.consumers(),
                is_leader: slot.is_serving,
                cluster: host.describe_at(duty, time.now),
                group: duty.replica.as_ref().map(|it| {
                    ReplicaView(it).report(name, applied, since, host.roster(), time.now)
                }),
                trouble: host.trouble(slot, duty).map(str::to_owned),
            })
        });
        reports.take(max).collect()
    }
}
