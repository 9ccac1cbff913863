//! What the catalog says about one stream, and how the report of its leader changes that.
//!
//! Invariants
//! - `wanted` is part of `active`, and that of `holders`.
//! - A server leaves `active` only when the stream's leader has said that it has no member there.

use super::messages::{Base64Bytes, LeaderReport};
use crate::catalog::Entry;
use crate::config::{Storage, StreamConfig};
use crate::json::{Time, is_default};
use serde::{Deserialize, Serialize};
use trunkline_base::cold::SortCold;
use trunkline_consensus::{Peer, Witnesses};
use trunkline_log::LossCause;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignment {
    pub account: String,
    /// Names its directory on each server.
    pub number: u64,
    pub config: StreamConfig,
    pub created: Time,
    pub phase: Phase,
    /// Counts the changes of `config` and of `wanted`.
    pub revision: u64,
    /// The configuration before an update that the stream's leader has not confirmed.
    pub previous: Option<StreamConfig>,
    pub wanted: Vec<Peer>,
    /// The servers that run a replica.
    pub active: Vec<Peer>,
    /// The servers that may have files of it.
    pub holders: Vec<Peer>,
    /// As its leader has last reported them, without stand-ins.
    pub voters: Vec<Peer>,
    /// An index of its group that was committed with these voters.
    pub committed: u64,
    /// A sequence that it has reached, for the case that all its replicas lose everything.
    #[serde(skip_serializing_if = "is_default")]
    pub reached: u64,
    /// The number of its Raft group. 0: it has always had one replica.
    pub group: u64,
    /// While it restarts without some voters: the group that has served last, and is closed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed_group: Option<u64>,
    /// The server that begins the stream or its group, and the only start of it that may.
    pub founder: Option<(Peer, u64)>,
    /// Where it was before a move or a scaling that is not over, and its configuration then.
    pub origin: Option<(Vec<Peer>, StreamConfig)>,
    /// While its founder fills it from a snapshot: the reply subject of that request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_for: Option<Base64Bytes>,
    /// If it was adopted: its last sequence then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adopted_at: Option<u64>,
    /// While its group begins anew: what the founder may lack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<LostEnd>,
    /// The holders that were away when it went on with a loss. They set their files aside.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bypassed: Vec<Peer>,
    /// An operator has given up a replica while the stream had no leader.
    pub is_forced: bool,
    /// The servers of the replicas that the operator has given up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub given_up: Vec<Peer>,
    /// During overlapping moves or scalings: the fewest servers that an earlier one wanted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fewest_wanted: Option<usize>,
    /// With `loss`: the absent voters that can prove that nothing was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub witnesses: Option<Witnesses>,
    /// If it was created with replicas: the lowest number that no other stream had then. All
    /// servers derive its shard from it. Earlier versions neither set nor keep it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ordinal: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// No client has heard of it.
    #[default]
    Creating,
    /// A new group gets its members.
    Restarting,
    Ready,
    /// It stays in the catalog until no server has files of it.
    Deleted,
}

/// What the founder of a new group may lack at the end of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LostEnd {
    /// Only messages that were acknowledged before their flush.
    Unflushed,
    Unknown,
}

impl LostEnd {
    pub(crate) fn cause(self) -> LossCause {
        match self {
            LostEnd::Unflushed => LossCause::PowerCut,
            LostEnd::Unknown => LossCause::LostMajority,
        }
    }
}

impl Assignment {
    /// The subjects that it claims.
    pub fn subjects(&self) -> Vec<String> {
        let mut all: Vec<String> = self
            .previous
            .iter()
            .chain([&self.config])
            .flat_map(|config| &config.subjects)
            .cloned()
            .collect();
        all.sort_cold();
        all.dedup();
        all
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
        usize::try_from(self.config.num_replicas)
            .unwrap_or(1)
            .clamp(1, 5)
    }

    /// The name of its group, in nats-server's form.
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

    /// Whether a server has lost its replica while it was away, and may have more than the others.
    pub fn has_bypassed(&self, server: Peer) -> bool {
        self.phase != Phase::Deleted
            && self.bypassed.contains(&server)
            && !self.active.contains(&server)
    }

    /// Whether its replicas are where they should be.
    pub fn is_settled(&self) -> bool {
        self.active.len() == self.wanted.len() && self.origin.is_none()
    }

    /// The fewest replicas that any leader can have aimed at since the stream was last settled.
    pub fn fewest_replicas(&self) -> usize {
        let before = self.origin.as_ref().map(|(wanted, _)| wanted.len());
        let earlier = before.into_iter().chain(self.fewest_wanted);
        earlier.fold(self.wanted.len(), usize::min)
    }

    /// Lets the stream go on without the replica on `peer`, whatever that costs.
    pub fn give_up(&mut self, peer: Peer) {
        self.is_forced = true;
        self.founder.take_if(|(founder, _)| *founder == peer);
        if !self.given_up.contains(&peer) {
            self.given_up.push(peer);
        }
    }

    /// Changes the wanted servers. `boot_of` names the present start of a server.
    pub fn move_to(&mut self, wanted: Vec<Peer>, boot_of: impl Fn(Peer) -> u64) {
        let is_same =
            wanted.len() == self.wanted.len() && wanted.iter().all(|it| self.wanted.contains(it));
        if is_same {
            return;
        }
        if let (0, Some(only)) = (self.group, self.active.first().copied()) {
            self.group = 1;
            self.founder = Some((only, boot_of(only)));
        }
        if self.origin.is_some() {
            self.fewest_wanted = Some(self.fewest_replicas());
        }
        self.origin
            .get_or_insert_with(|| (self.wanted.clone(), self.config.clone()));
        for list in [&mut self.active, &mut self.holders] {
            let new: Vec<Peer> = wanted
                .iter()
                .copied()
                .filter(|it| !list.contains(it))
                .collect();
            list.extend(new);
        }
        self.wanted = wanted;
        self.revision += 1;
    }

    /// Wants as many of the active servers as it has replicas. After an earlier move or scaling
    /// that is not over, `origin` does not know them. The servers that came last are preferred,
    /// because the others may be on their way out.
    fn fit_wanted_to_replicas(&mut self) {
        let spare = self.active.iter().rev();
        let spare = spare.filter(|it| !self.wanted.contains(it));
        let mut all: Vec<Peer> = self.wanted.iter().chain(spare).copied().collect();
        all[..self.wanted.len()].sort_cold_by_key(|it| !self.voters.contains(it));
        all.truncate(self.replicas());
        if all.len() != self.wanted.len() {
            self.wanted = all;
        }
    }

    /// The assignment after a report. `None` if that changes nothing.
    pub fn after(&self, report: &LeaderReport) -> Option<Assignment> {
        let is_current = (report.group, report.revision) == (self.group, self.revision);
        if !is_current || self.phase == Phase::Deleted {
            return None;
        }
        let mut new = self.clone();
        if let Some((revision, config)) = &report.later_config {
            // The servers are the catalog's to choose.
            new.config = StreamConfig {
                num_replicas: self.config.num_replicas,
                placement: self.config.placement.clone(),
                ..StreamConfig::clone(config)
            };
            new.revision = revision + 1;
            new.previous = None;
            return Some(new);
        }
        if report.refusal.is_some() {
            match (self.phase, new.previous.take()) {
                (Phase::Creating, _) => new.phase = Phase::Deleted,
                (_, Some(previous)) => {
                    // A scaling in the same update goes back with it.
                    let origin = self
                        .origin
                        .as_ref()
                        .filter(|(_, config)| *config == previous);
                    new.fewest_wanted = self.origin.as_ref().map(|_| self.fewest_replicas());
                    new.wanted = origin.map_or(new.wanted, |(wanted, _)| wanted.clone());
                    new.config = previous;
                    new.revision = self.revision + 1;
                    if origin.is_none() && new.replicas() != self.replicas() {
                        new.fit_wanted_to_replicas();
                    }
                }
                (_, None) => return None,
            }
            return Some(new);
        }
        if self.phase != Phase::Ready && !report.is_established {
            return None;
        }
        new.phase = Phase::Ready;
        new.previous = None;
        new.founder = None;
        new.is_forced = false;
        new.restore_for = None;
        new.closed_group = None;
        new.loss = None;
        new.witnesses = None;
        new.given_up.clear();
        new.bypassed
            .retain(|it| new.holders.contains(it) && !report.voters.contains(it));
        new.voters.clone_from(&report.voters);
        if report.is_done {
            let has_more = |it: &&Peer| report.has_damage_loss && !self.wanted.contains(it);
            for peer in self.active.iter().filter(has_more) {
                if !new.bypassed.contains(peer) {
                    new.bypassed.push(*peer);
                }
            }
            new.active = new.wanted.clone();
            new.origin = None;
            new.fewest_wanted = None;
        }
        (new != *self).then_some(Assignment {
            committed: report.committed,
            reached: report.last_sequence.max(self.reached),
            ..new
        })
    }
}
