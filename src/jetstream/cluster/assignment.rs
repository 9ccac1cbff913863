//! The record of one stream in the catalog (the replicated state of the meta group), and how a
//! report from the stream's leader changes it.
//!
//! Invariants
//! - `wanted` is a subset of `active`, which is a subset of `holders`.
//! - A server leaves `active` only after the stream's leader has reported that the Raft group has
//!   no member on that server.

use super::messages::{Base64Bytes, LeaderReport};
use super::tier_of;
use crate::catalog::Entry;
use crate::config::{Storage, StreamConfig};
use crate::json::{Time, is_default};
use serde::{Deserialize, Serialize};
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Peer, Peers, Witnesses};
use trunkline_log::LossCause;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignment {
    pub account: String,
    /// Identifies the stream's directory on every server.
    pub number: u64,
    pub config: StreamConfig,
    pub created: Time,
    pub phase: Phase,
    /// Incremented by every change of `config` or `wanted`.
    pub revision: u64,
    /// The configuration before an update that the stream's leader has not confirmed yet.
    pub previous: Option<StreamConfig>,
    /// The servers that should run a replica once any move or scaling has finished.
    pub wanted: Vec<Peer>,
    /// The servers that run a replica.
    pub active: Vec<Peer>,
    /// The servers that may have files of the stream.
    pub holders: Vec<Peer>,
    /// The voters as last reported by the leader, excluding placeholders.
    pub voters: Vec<Peer>,
    /// An index that the group committed with these voters.
    pub committed: u64,
    /// A sequence that the stream is known to have reached, kept here in case all replicas lose all
    /// their data.
    #[serde(skip_serializing_if = "is_default")]
    pub reached: u64,
    /// The number of the stream's Raft group, or 0 if it has always had a single replica.
    pub group: u64,
    /// During a restart without some voters: the number of the last group that served clients,
    /// which is now closed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed_group: Option<u64>,
    /// The founder (the server that creates the stream or its group) and its boot id. The founder
    /// may only create them while it runs under that boot id, so not after a restart.
    pub founder: Option<(Peer, u64)>,
    /// The servers and the configuration from before an unfinished move or scaling.
    pub origin: Option<(Vec<Peer>, StreamConfig)>,
    /// While the founder is restoring the stream from a backup: the reply subject of that request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_for: Option<Base64Bytes>,
    /// For a stream that the cluster adopted from a standalone server: its last sequence at the
    /// time of adoption.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adopted_at: Option<u64>,
    /// During a restart of the group: what the founder may lack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<TailLoss>,
    /// The holders that were absent when the stream continued with a loss. When they return, they
    /// set their files aside instead of deleting them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bypassed: Vec<Peer>,
    /// Whether an operator has abandoned a replica while the stream had no leader.
    pub is_forced: bool,
    /// The servers whose replicas the operator has abandoned.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub given_up: Vec<Peer>,
    /// During overlapping moves or scalings: the smallest number of servers that an earlier one
    /// wanted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fewest_wanted: Option<usize>,
    /// Set together with `loss`: the absent voters that can prove that nothing was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub witnesses: Option<Witnesses>,
    /// For a stream created with several replicas: the lowest ordinal that no other stream had at
    /// that time. All servers derive the stream's shard from it. Earlier versions neither set nor
    /// preserve it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ordinal: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// No client knows of the stream yet.
    #[default]
    Creating,
    /// A new group is gaining its members.
    Restarting,
    Ready,
    /// The stream stays in the catalog until no server has files of it.
    Deleted,
}

/// What the founder of a new group may lack at the end of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TailLoss {
    /// Only messages that were acknowledged before their fsync.
    Unflushed,
    Unknown,
}

impl TailLoss {
    pub(crate) fn cause(self) -> LossCause {
        match self {
            TailLoss::Unflushed => LossCause::PowerCut,
            TailLoss::Unknown => LossCause::LostMajority,
        }
    }
}

impl Assignment {
    /// The subjects that the stream claims, including those of the previous configuration while an
    /// update is unconfirmed.
    pub fn subjects(&self) -> Vec<String> {
        let mut subjects: Vec<String> = self
            .previous
            .iter()
            .chain([&self.config])
            .flat_map(|config| &config.subjects)
            .cloned()
            .collect();
        subjects.sort_cold();
        subjects.dedup();
        subjects
    }

    pub fn name(&self) -> &str {
        &self.config.name
    }

    pub(crate) fn entry(&self) -> Entry {
        Entry {
            config: self.config.clone(),
            created: self.created,
        }
    }

    pub fn replicas(&self) -> usize {
        tier_of(&self.config)
    }

    /// The group's name, in nats-server's format.
    pub(crate) fn group_name(&self) -> String {
        let storage = if self.config.storage == Storage::File {
            'F'
        } else {
            'M'
        };
        format!("S-R{}{storage}-{}", self.replicas(), Peer(self.number))
    }

    /// Whether a server must run a replica.
    pub fn is_active_on(&self, server: Peer) -> bool {
        self.phase != Phase::Deleted && self.active.contains(&server)
    }

    /// The servers that run a replica and are up.
    pub fn live_servers(&self, known_peers: &Peers) -> impl Iterator<Item = Peer> {
        self.active
            .iter()
            .copied()
            .filter(|peer| known_peers.is_up(*peer))
    }

    /// Whether all servers that run a replica are down.
    pub fn is_offline(&self, known_peers: &Peers) -> bool {
        self.live_servers(known_peers).next().is_none()
    }

    /// Whether `server` lost its replica while it was absent, and may have more data than the
    /// others.
    pub fn has_bypassed(&self, server: Peer) -> bool {
        self.phase != Phase::Deleted
            && self.bypassed.contains(&server)
            && !self.active.contains(&server)
    }

    /// Whether all replicas are on the desired servers.
    pub fn is_settled(&self) -> bool {
        self.active.len() == self.wanted.len() && self.origin.is_none()
    }

    /// The smallest replica count that any leader can have targeted since the stream was last
    /// settled.
    pub fn min_replicas(&self) -> usize {
        let origin_count = self.origin.as_ref().map(|(wanted, _)| wanted.len());
        let earlier_counts = origin_count.into_iter().chain(self.fewest_wanted);
        earlier_counts.fold(self.wanted.len(), usize::min)
    }

    /// Lets the stream continue without the replica on `peer`, even if that loses data.
    pub fn abandon_replica(&mut self, peer: Peer) {
        self.is_forced = true;
        self.founder.take_if(|(founder, _)| *founder == peer);
        if !self.given_up.contains(&peer) {
            self.given_up.push(peer);
        }
    }

    /// Changes the desired servers. `boot_id_of` returns a server's current boot id.
    pub fn move_to(&mut self, wanted: Vec<Peer>, boot_id_of: impl Fn(Peer) -> u64) {
        let is_same = wanted.len() == self.wanted.len()
            && wanted.iter().all(|peer| self.wanted.contains(peer));
        if is_same {
            return;
        }

        // A stream without a Raft group needs one in order to move. Its only server founds that
        // group.
        if let (0, Some(sole_server)) = (self.group, self.active.first().copied()) {
            self.group = 1;
            self.founder = Some((sole_server, boot_id_of(sole_server)));
        }

        if self.origin.is_some() {
            self.fewest_wanted = Some(self.min_replicas());
        }
        self.origin
            .get_or_insert_with(|| (self.wanted.clone(), self.config.clone()));
        for list in [&mut self.active, &mut self.holders] {
            for peer in &wanted {
                if !list.contains(peer) {
                    list.push(*peer);
                }
            }
        }
        self.wanted = wanted;
        self.revision += 1;
    }

    /// Resizes `wanted` to the configured number of replicas, choosing from the active servers.
    /// This is needed after an earlier unfinished move or scaling, whose servers `origin` does not
    /// record. The most recently added servers are preferred, because the others may be about to
    /// leave.
    fn fit_wanted_to_replicas(&mut self) {
        let spare = self
            .active
            .iter()
            .rev()
            .filter(|peer| !self.wanted.contains(peer));
        let mut candidates: Vec<Peer> = self.wanted.iter().chain(spare).copied().collect();
        // Among the wanted servers, voters sort first, so that truncation keeps them.
        candidates[..self.wanted.len()].sort_cold_by_key(|peer| !self.voters.contains(peer));
        candidates.truncate(self.replicas());
        if candidates.len() != self.wanted.len() {
            self.wanted = candidates;
        }
    }

    /// Applies a leader's report. Returns `None` if it changes nothing.
    pub fn apply_report(&self, report: &LeaderReport) -> Option<Assignment> {
        let is_current = (report.group, report.revision) == (self.group, self.revision);
        if !is_current || self.phase == Phase::Deleted {
            return None;
        }

        let mut updated = self.clone();
        if let Some((revision, config)) = &report.later_config {
            // The meta leader, not the stream, chooses the servers.
            updated.config = StreamConfig {
                num_replicas: self.config.num_replicas,
                placement: self.config.placement.clone(),
                ..StreamConfig::clone(config)
            };
            updated.revision = revision + 1;
            updated.previous = None;
            return Some(updated);
        }
        if report.refusal.is_some() {
            return self.after_rejection();
        }
        if self.phase != Phase::Ready && !report.is_established {
            return None;
        }

        updated.phase = Phase::Ready;
        updated.previous = None;
        updated.founder = None;
        updated.is_forced = false;
        updated.restore_for = None;
        updated.closed_group = None;
        updated.loss = None;
        updated.witnesses = None;
        updated.given_up.clear();
        updated
            .bypassed
            .retain(|peer| updated.holders.contains(peer) && !report.voters.contains(peer));
        updated.voters.clone_from(&report.voters);

        if report.is_done {
            // After a loss to corruption, a departing server may have more data than the others.
            for peer in &self.active {
                if report.has_damage_loss
                    && !self.wanted.contains(peer)
                    && !updated.bypassed.contains(peer)
                {
                    updated.bypassed.push(*peer);
                }
            }
            updated.active = updated.wanted.clone();
            updated.origin = None;
            updated.fewest_wanted = None;
        }

        (updated != *self).then_some(Assignment {
            committed: report.committed,
            reached: report.last_sequence.max(self.reached),
            ..updated
        })
    }

    /// The record after the leader has rejected the configuration: a new stream is deleted, and an
    /// update is reverted.
    fn after_rejection(&self) -> Option<Assignment> {
        let mut updated = self.clone();
        let previous = updated.previous.take();
        if self.phase == Phase::Creating {
            updated.phase = Phase::Deleted;
            return Some(updated);
        }

        updated.config = previous?;
        updated.revision = self.revision + 1;
        updated.fewest_wanted = self.origin.is_some().then(|| self.min_replicas());

        // Scaling that was part of the same update is reverted with it.
        if let Some((wanted, config)) = &self.origin
            && *config == updated.config
        {
            updated.wanted = wanted.clone();
        } else if updated.replicas() != self.replicas() {
            updated.fit_wanted_to_replicas();
        }
        Some(updated)
    }
}
