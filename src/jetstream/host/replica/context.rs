//! The state shared by all replicas of a host (the part that runs an account's streams on one
//! shard). *Hot path.*

use super::accounting::ClusterUsage;
use super::definitions::CatalogDefinitions;
use super::forwarding::{LeaderRequest, PendingRequests};
use super::receipts::{Receipts, Tickets};
use super::retirement::Retirements;
use super::uncommitted_responses::UncommittedResponses;
use crate::cluster::messages::HostEvent;
use crate::host::context::HostContext;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_consensus::link::Address;
use trunkline_consensus::{Frame, Peer, Peers};

#[derive(Debug)]
pub(in crate::host) struct ClusterContext {
    pub(in crate::host) account: AccountId,
    /// Empty until the coordinator has registered the host.
    pub(super) known_peers: Arc<Peers>,
    /// Events for the server's coordinator, which keeps the server in the cluster.
    pub(in crate::host) events: VecDeque<HostEvent>,
    /// Messages to publish in the system account, as subject and payload.
    pub(in crate::host) messages: VecDeque<(String, Vec<u8>)>,
    pub(in crate::host) leader_requests: VecDeque<LeaderRequest>,
    /// Outgoing Raft messages, each with its destination server.
    pub(super) frames: VecDeque<(Peer, Address, Frame)>,
    /// The streams whose replicas have arrived on this host (`true`) or have left it.
    pub(super) placement_changes: VecDeque<(u64, bool)>,
    /// The catalog's consumer definitions for each local stream.
    pub(super) definitions: BTreeMap<u64, CatalogDefinitions>,
    pub(super) pending_requests: PendingRequests,
    pub(super) retirements: Retirements,
    pub(super) uncommitted_responses: UncommittedResponses,
    pub(super) tickets: Tickets,
    pub(super) receipts: Receipts,
    pub(super) usage: ClusterUsage,
    /// Total size of the consistent gets waiting at this host's replicas.
    pub(super) waiting_gets_bytes: usize,
    /// The streams most recently changed by requests from this server's clients, oldest first.
    pub(super) changed_streams: VecDeque<String>,
}

impl ClusterContext {
    /// Releases the unused capacity of the queues.
    pub(in crate::host) fn shrink(&mut self) {
        self.events.shrink_to_fit();
        self.messages.shrink_to_fit();
        self.leader_requests.shrink_to_fit();
        self.frames.shrink_to_fit();
    }

    pub(in crate::host) fn new(account: AccountId) -> ClusterContext {
        ClusterContext {
            account,
            known_peers: Arc::default(),
            events: VecDeque::new(),
            messages: VecDeque::new(),
            leader_requests: VecDeque::new(),
            frames: VecDeque::new(),
            placement_changes: VecDeque::new(),
            definitions: BTreeMap::new(),
            pending_requests: PendingRequests::default(),
            retirements: Retirements::default(),
            uncommitted_responses: UncommittedResponses::default(),
            tickets: Tickets::default(),
            receipts: Receipts::default(),
            usage: ClusterUsage::default(),
            waiting_gets_bytes: 0,
            changed_streams: VecDeque::new(),
        }
    }
}

impl HostContext {
    pub(in crate::host) fn cluster(&self) -> &ClusterContext {
        self.cluster.as_ref().expect("the host is in a cluster")
    }

    pub(in crate::host) fn cluster_mut(&mut self) -> &mut ClusterContext {
        self.cluster.as_mut().expect("the host is in a cluster")
    }

    pub(in crate::host) fn known_peers(&self) -> &Arc<Peers> {
        &self.cluster().known_peers
    }
}
