//! The heartbeat that a server sends to all others, and its timer. *Control path.*
//!
//! Heartbeats are JSON, and servers of other versions read them, so the serialized field names must
//! not change.

use super::clocks::ClockReading;
use super::free_space::FreeSpaceReport;
use super::membership::Ballot;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::Members;
use trunkline_jetstream::api::ApiCounts;
use trunkline_jetstream::cluster::HEARTBEAT_INTERVAL;
use trunkline_jetstream::cluster::messages::{self, StreamUsage};

/// The status that a server sends to all others, four times per second. In the field comments, "it"
/// is the sender.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Heartbeat {
    pub(super) name: String,
    pub(super) cluster_name: String,
    /// The boot id: a random number that changes on every restart.
    pub(super) boot: u64,
    pub(super) tags: Vec<String>,
    pub(super) is_leaving: bool,
    /// The bytes that streams may reserve on the server, in memory and in files.
    pub(super) capacity: [u64; 2],
    /// The server's disk has had pending writes for a second without completing any.
    pub(super) is_stalled: bool,
    /// The bytes of `max_index` and of `max_asset_memory` that rebalancing may still use.
    pub(super) spare_memory: [u64; 2],
    /// The unused bytes of `max_asset_memory`. Omitted by releases before 0.8.
    pub(super) free_assets: Option<u64>,
    /// The boot ids of the servers from which it receives heartbeats.
    #[serde(rename = "hears")]
    pub(super) reachable_boot_ids: Vec<u64>,
    /// The id of its JetStream cluster, or 0 if it is in none.
    pub(super) cluster: u64,
    /// The server's last entry in the meta group.
    pub(super) log: Position,
    /// Its catalog (the meta group's state) has been replicated to a majority of the configured
    /// servers.
    pub(super) is_established: bool,
    /// The founders of the meta group, until it is established.
    pub(super) founders: Members,
    /// While it has no cluster: the member id that it would have as a founder, and a number that
    /// identifies the founders that it proposes.
    pub(super) offer: (u64, u64),
    /// If it is the meta leader: its term and commit index.
    pub(super) lead: Option<(u64, u64)>,
    pub(super) is_rescuing: bool,
    /// Its state in a vote on a new meta group.
    pub(super) ballot: Ballot,
    /// The number of replicated streams that it leads.
    pub(super) leads: usize,
    /// The number of streams from its time as a standalone server that it offers to the cluster for
    /// adoption.
    pub(super) offers: usize,
    /// Its streams that the cluster has declined to adopt.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) declined: Vec<Declined>,
    /// The number of its routed servers that have no JetStream.
    pub(super) plain_servers: usize,
    /// Usage of the streams that it leads, where that has changed since its last heartbeat.
    pub(super) figures: Vec<StreamUsage>,
    /// Its API request counts that have changed, by account.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) requests: Vec<(String, ApiCounts)>,
    /// The streams whose leadership it is transferring at an operator's request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) stepdowns: Vec<u64>,
    /// These three are always `true`. Release 0.7 takes a server without them for an earlier
    /// release.
    pub(super) takes_definitions: bool,
    pub(super) spreads_sessions: bool,
    pub(super) has_metadata_settings: bool,
    /// The id of its meta group member, or 0.
    pub(super) member: u64,
    /// It has catalog files and a Raft log, but cannot continue from them.
    pub(super) has_damaged_catalog: bool,
    /// Its free space.
    pub(super) room: FreeSpaceReport,
    /// Its wall clock.
    pub(super) clock: ClockReading,
}

impl Heartbeat {
    /// Whether an encoded heartbeat is from a release that can share a cluster with this one. Those
    /// before 0.7 send no ballot, and lack other fields whose defaults would be taken for facts.
    pub(super) fn is_from_supported_release(bytes: &[u8]) -> bool {
        #[derive(Deserialize)]
        struct Required {
            #[serde(rename = "ballot")]
            _ballot: Ballot,
        }

        messages::decode::<Required>(bytes).is_some()
    }
}

/// The last entry of a copy of the catalog. A greater position is a newer copy. It is sent and
/// stored as an array.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "[u64; 3]", from = "[u64; 3]")]
pub(crate) struct Position {
    /// The meta group's number.
    pub(crate) group: u64,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl From<Position> for [u64; 3] {
    fn from(position: Position) -> [u64; 3] {
        [position.group, position.term, position.index]
    }
}

impl From<[u64; 3]> for Position {
    fn from(numbers: [u64; 3]) -> Position {
        let [group, term, index] = numbers;
        Position { group, term, index }
    }
}

/// A stream that the cluster has declined to adopt, as reported in heartbeats.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Declined {
    /// A hash of the stream's account and name.
    pub(super) key: u64,
    pub(super) number: u64,
    /// The stream's last sequence.
    pub(super) last: u64,
}

/// Schedules this server's next heartbeat. Other components can only make it earlier.
#[derive(Debug, Default)]
pub(super) struct HeartbeatTimer {
    /// `None` means immediately.
    due_at: Option<MonoTime>,
}

impl HeartbeatTimer {
    pub(super) fn send_soon(&mut self) {
        self.due_at = None;
    }

    pub(super) fn send_within(&mut self, now: MonoTime, delay: Duration) {
        self.due_at = self.due_at.map(|at| at.min(now.after(delay)));
    }

    /// Whether the heartbeat is very late, which means that this server was paused.
    pub(super) fn is_overdue(&self, now: MonoTime) -> bool {
        self.due_at
            .is_some_and(|at| now.since(at) > HEARTBEAT_INTERVAL)
    }

    /// Returns whether a heartbeat is due, and if so starts the next period.
    pub(super) fn take_due(&mut self, now: MonoTime) -> bool {
        let is_due = self.due_at.is_none_or(|at| at <= now);
        if is_due {
            self.due_at = Some(now.after(HEARTBEAT_INTERVAL));
        }
        is_due
    }

    pub(super) fn deadline(&self) -> MonoTime {
        self.due_at.unwrap_or(MonoTime::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_without_a_ballot_is_from_an_unsupported_release() {
        let current = messages::encode(&Heartbeat::default());
        assert!(Heartbeat::is_from_supported_release(&current));

        let earlier = br#"{"name":"a","boot":1,"member":2}"#;
        assert!(messages::decode::<Heartbeat>(earlier).is_some());
        assert!(!Heartbeat::is_from_supported_release(earlier));
    }
}
