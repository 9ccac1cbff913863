//! `/raftz`: the Raft groups of one account on this server. Field names, order and omissions match
//! nats-server's (`monitor.go`).
//!
//! The meta group belongs to the system account, which is the default for the `acc` parameter.
//! Consumers are part of their stream's group.

use super::meta::{entry_count, quorum};
use crate::context::MonitorContext;
use crate::go_json::{pretty, rtt};
use crate::query::Query;
use crate::reply::{JSON, Rejection, Reply};
use serde::Serialize;
use std::collections::BTreeMap;
use trunkline_jetstream::api::{Cluster, StreamState};
use trunkline_jetstream::cluster::report::{GroupReport, MemberReport};
use trunkline_jetstream::json::{Time, is_default};

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let Some(meta) = context.meta_report().await? else {
        return Err(Rejection::NotFound("No Raft nodes registered"));
    };
    let account = match query.text("acc") {
        "" => context.system_account(),
        name => name,
    };

    let mut reports = Vec::new();
    if account == context.system_account() {
        reports.push((meta.group, meta.cluster));
    } else if let Some((id, _)) = context.account_named(account) {
        for (owner, replica) in context.collector.scan().await?.replicas().await? {
            if owner == id {
                reports.push((replica.group, replica.cluster));
            }
        }
    }

    let group_name = query.text("group");
    let mut page: BTreeMap<&str, BTreeMap<String, Group>> = BTreeMap::new();
    for (group, cluster) in reports {
        if let Some(group) = group
            && (group_name.is_empty() || group.name == group_name)
        {
            let groups = page.entry(account).or_default();
            groups.insert(group.name.clone(), Group::new(group, cluster));
        }
    }
    Ok(Reply::page(JSON, pretty(&page)))
}

#[derive(Debug, Default, Serialize)]
struct Group {
    id: String,
    state: &'static str,
    size: usize,
    quorum_needed: usize,
    committed: u64,
    applied: u64,
    #[serde(skip_serializing_if = "is_default")]
    catching_up: bool,
    /// A Trunkline extension: whether the group is quiescent. All of its live members then have all
    /// entries, and it sends no heartbeats.
    #[serde(skip_serializing_if = "is_default")]
    resting: bool,
    #[serde(skip_serializing_if = "is_default")]
    leader: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_since: Option<Time>,
    ever_had_leader: bool,
    term: u64,
    #[serde(skip_serializing_if = "is_default")]
    voted_for: String,
    pterm: u64,
    pindex: u64,
    system_account: bool,
    traffic_account: String,
    /// The four `ipq_*` queue lengths are always 0. A group has no queues, because its shard
    /// handles each Raft message immediately.
    ipq_proposal_len: usize,
    ipq_entry_len: usize,
    ipq_resp_len: usize,
    ipq_apply_len: usize,
    /// The log entries in memory, in the format of a stream's state.
    wal: StreamState,
    peers: BTreeMap<String, Peer>,
}

impl Group {
    fn new(report: GroupReport, cluster: Cluster) -> Group {
        Group {
            state: report.state,
            size: report.voters,
            quorum_needed: quorum(&report),
            committed: report.committed,
            applied: report.applied,
            catching_up: report.is_catching_up,
            resting: report.is_quiescent,
            leader_since: report.leader_since,
            ever_had_leader: report.ever_had_leader,
            term: report.term,
            pterm: report.last_term,
            pindex: report.last_index,
            system_account: cluster.system_account,
            traffic_account: cluster.traffic_account,
            wal: StreamState {
                messages: entry_count(&report),
                bytes: report.bytes,
                first_seq: report.first_index,
                last_seq: report.last_index,
                ..StreamState::default()
            },
            id: report.peer,
            leader: report.leader,
            voted_for: report.voted_for,
            peers: report.peers.into_iter().map(Peer::with_id).collect(),
            ..Group::default()
        }
    }
}

#[derive(Debug, Serialize)]
struct Peer {
    name: String,
    known: bool,
    #[serde(skip_serializing_if = "is_default")]
    last_replicated_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_seen: Option<String>,
}

impl Peer {
    fn with_id(member: MemberReport) -> (String, Peer) {
        let peer = Peer {
            name: member.name,
            known: member.is_voter,
            last_replicated_index: member.last_replicated_index,
            last_seen: member.last_seen.map(rtt),
        };
        (member.peer, peer)
    }
}
