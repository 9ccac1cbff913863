//! The beat that a server sends to all others, and the time of its next one. *Control path.*
//!
//! Beats are JSON, and servers of other versions read them: the names of their fields stay.

use super::clocks::Reading;
use super::membership::Ballot;
use super::rooms::RoomReport;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::Members;
use trunkline_jetstream::api::ApiCounts;
use trunkline_jetstream::cluster::BEAT_EVERY;
use trunkline_jetstream::cluster::messages::StreamUsage;

/// The status that a server sends to all others, four times a second.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Beat {
    pub(super) name: String,
    pub(super) cluster_name: String,
    pub(super) boot: u64,
    pub(super) tags: Vec<String>,
    pub(super) is_leaving: bool,
    pub(super) capacity: [u64; 2],
    /// Its disk has had something to write for a second, and has finished nothing.
    pub(super) is_stalled: bool,
    /// The bytes of `max_index` and of `max_asset_memory` that rebalancing may still use.
    pub(super) spare_memory: [u64; 2],
    /// The boots of the servers whose beats it gets.
    pub(super) hears: Vec<u64>,
    /// 0: it is in none.
    pub(super) cluster: u64,
    /// The number of the catalog's group, and the term and the index of its last entry there.
    pub(super) log: (u64, u64, u64),
    /// Its catalog has had a majority of the configured servers.
    pub(super) is_established: bool,
    /// Until then: those who have founded it.
    pub(super) founders: Members,
    /// Without a cluster: the id that it would have as a founder, and the founders that it wants.
    pub(super) offer: (u64, u64),
    /// If it leads the catalog: its term, and what is committed.
    pub(super) lead: Option<(u64, u64)>,
    pub(super) is_rescuing: bool,
    /// Its part in a vote on a new meta group. Releases up to 0.6 do not vote.
    pub(super) ballot: Option<Ballot>,
    /// How many replicated streams it leads.
    pub(super) leads: usize,
    /// How many streams it has for adoption.
    pub(super) offers: usize,
    /// Those that the cluster has declined.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) declined: Vec<Declined>,
    /// How many servers of its routes have no JetStream.
    pub(super) plain_servers: usize,
    /// These figures of the streams that it leads have changed since its last beat.
    pub(super) figures: Vec<StreamUsage>,
    /// The server's counts of requests to the API that have changed, by account. From 0.6 on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) requests: Vec<(String, ApiCounts)>,
    /// The streams whose lead it hands over because an operator has asked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) stepdowns: Vec<u64>,
    /// It can read the definitions of consumers that other coordinators send. Earlier versions
    /// cannot.
    pub(super) takes_definitions: bool,
    /// It can run the MQTT sessions of an account on several streams. Earlier versions cannot.
    pub(super) spreads_sessions: bool,
    /// It knows order by key and consistent reads. Earlier versions ignore both.
    pub(super) has_metadata_settings: bool,
    /// The id of its member of the catalog's group, or 0. Releases before 0.6 do not say it. They
    /// also repair no single messages, and list no losses.
    pub(super) member: Option<u64>,
    /// It has files of the catalog and a Raft log, and cannot go on with them.
    pub(super) has_damaged_catalog: bool,
    /// Earlier versions report none.
    pub(super) room: Option<RoomReport>,
    /// Releases before 0.5 report none.
    pub(super) clock: Option<Reading>,
}

/// A declined stream, as beats tell of it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Declined {
    /// Stands for its account and its name.
    pub(super) key: u64,
    pub(super) number: u64,
    pub(super) last: u64,
}

/// Says when this server sends its next beat. Other parts can only bring that time forward.
#[derive(Debug, Default)]
pub(super) struct BeatTimer {
    /// `None`: at once.
    due_at: Option<Now>,
}

impl BeatTimer {
    pub(super) fn send_soon(&mut self) {
        self.due_at = None;
    }

    pub(super) fn send_within(&mut self, now: Now, wait: Duration) {
        self.due_at = self.due_at.map(|at| at.min(now.after(wait)));
    }

    /// A beat that is much too late means that this server has stood still.
    pub(super) fn is_overdue(&self, now: Now) -> bool {
        self.due_at.is_some_and(|at| now.since(at) > BEAT_EVERY)
    }

    /// Returns whether a beat is due. If so, the next period begins.
    pub(super) fn expire(&mut self, now: Now) -> bool {
        let is_due = self.due_at.is_none_or(|at| at <= now);
        if is_due {
            self.due_at = Some(now.after(BEAT_EVERY));
        }
        is_due
    }

    pub(super) fn next_time(&self) -> Now {
        self.due_at.unwrap_or(Now::ZERO)
    }
}
