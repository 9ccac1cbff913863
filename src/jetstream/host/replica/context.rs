//! The state shared by all replicas of a host (the part that runs an account's streams on one
//! shard). *Hot path.*

use super::accounting::ClusterUsage;
use super::definitions::CatalogDefinitions;
use super::forwarding::{LeaderRequest, PendingRequests};
use super::receipts::{Receipts, Tickets};
use super::retirement::Retirements;
use super::uncommitted_responses::UncommittedResponses;
use crate::cluster::messages::{self, ControlMessage, HostEvent, StatusUpdate};
use crate::cluster::subjects;
use crate::host::context::HostContext;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_consensus::link::Address;
use trunkline_consensus::{Frame, Group, Identity, Members, Peer, Peers, RaftLog};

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

    /// The subject on which the leader of one of the account's streams receives requests.
    pub(in crate::host) fn leader_subject(&self, stream: &str) -> String {
        subjects::leader(self.known_peers().cluster, &self.responder.account, stream)
    }

    /// Creates this server's member of the Raft group with the number `group`.
    pub(super) fn new_group(
        &mut self,
        group: u64,
        member: u64,
        members: Members,
        raft_log: Option<RaftLog>,
    ) -> Group {
        let Peers { cluster, me, .. } = **self.known_peers();
        let identity = Identity {
            cluster,
            group,
            member,
        };
        Group::new(identity, me, members, raft_log, self.rng.next_u64())
    }

    /// Queues an event for the server's coordinator.
    pub(super) fn send_event(&mut self, event: HostEvent) {
        self.cluster_mut().events.push_back(event);
    }

    /// Queues a message for the coordinator of the server `to`.
    pub(super) fn send_control(&mut self, to: Peer, message: &ControlMessage) {
        let subject = subjects::coordinator(self.known_peers().cluster, to);
        let payload = messages::encode(message);
        self.cluster_mut().messages.push_back((subject, payload));
    }

    /// Queues a status update, which the coordinator passes on to the meta leader.
    pub(super) fn send_status(&mut self, update: StatusUpdate) {
        self.send_event(HostEvent::Status(update));
    }

    pub(in crate::host) fn known_peers(&self) -> &Arc<Peers> {
        &self.cluster().known_peers
    }
}
