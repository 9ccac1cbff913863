//! A replica's part in moving its stream to another shard (`host::stream_move`). *Per move.*
//!
//! While the stream's traffic is switching over, the replica is frozen: it buffers incoming frames,
//! and requests for its leader wait. The new host (which runs the account's streams on the target
//! shard) has a placeholder that does the same. Frames are Raft messages. The other members only
//! notice a pause of a few round trips between shards.
//!
//! Invariants
//! - A frozen replica neither starts nor stops serving. So both hosts have the same subscriptions
//!   for it, and the move switches all of them over.
//! - A replica leaves with no update in flight in the write-ahead log. Its first update on the new
//!   shard contains its complete state.
//! - Frames and requests buffered by the old host are handled before those buffered by the new
//!   host.

use super::definitions::CatalogDefinitions;
use super::forwarding::RequestQueue;
use super::leader_report::is_assignment_stable;
use super::{ClusterContext, ReplicaStage, Replicas, StreamReplica};
use crate::cluster::Assignment;
use crate::cluster::messages::{BytesByTier, HostEvent};
use crate::host::context::HostContext;
use crate::host::interests::SubscriptionRole;
use crate::host::slot::CountedUsage;
use crate::host::view::StreamView;
use crate::ids::StreamId;
use std::sync::Arc;
use trunkline_base::ids::ShardId;
use trunkline_consensus::{Frame, Peers};

/// The frames that arrived while a replica was frozen.
#[derive(Debug, Default)]
pub(super) struct HeldFrames {
    frames: Vec<Frame>,
    bytes: usize,
}

/// What the new host needs to subscribe on behalf of an incoming replica.
#[derive(Debug)]
pub(in crate::host) struct IncomingReplica {
    assignment: Arc<Assignment>,
    /// For a host that the coordinator has not registered yet.
    known_peers: Arc<Peers>,
    is_serving: bool,
    serves_reads: bool,
}

/// A replica in transit between two hosts, with everything that the old host held for it.
#[derive(Debug)]
pub(in crate::host) struct ReplicaInTransit {
    replica: Box<StreamReplica>,
    definitions: Option<CatalogDefinitions>,
    requests: RequestQueue,
    counted_usage: CountedUsage,
    /// The usage of all of the account's streams, as the old host knew it.
    account_usage: BytesByTier,
    known_peers: Arc<Peers>,
}

/// Maximum size of the buffered frames. Further frames are dropped, and their senders resend them.
const HELD_BYTES_MAX: usize = 16 << 20;
/// Memory overhead of a frame, excluding its payload.
const FRAME_OVERHEAD_BYTES: usize = size_of::<Frame>();

impl StreamReplica {
    /// Whether the replica is simply leading or following, and nothing on this host is waiting for
    /// its group.
    pub(in crate::host) fn can_move(&self, context: &HostContext) -> bool {
        let cluster = context.cluster();
        let assignment = &self.assignment;
        let is_settled = match (&self.stage, &self.member) {
            (ReplicaStage::Unreplicated, _) => assignment.group == 0,
            (ReplicaStage::Member, Some(member)) => {
                member.group.leader().is_some()
                    && !member.has_snapshot_transfer()
                    && !member.has_fault(None)
            }
            _ => false,
        };

        // A former leader must stay on this host while it still responds to late messages.
        let is_retiring =
            (self.retirement_key).is_some_and(|key| cluster.retirements.contains(key));
        is_settled
            && is_assignment_stable(assignment)
            && !self.is_abandoned
            && self.rollback.is_none()
            && self.unlogged_state.is_none()
            && self.leader_state.handover.is_none()
            && !is_retiring
            && !cluster.uncommitted_responses.contains(assignment.number)
    }

    /// Whether an update of this replica's member is in flight in the shard's write-ahead log.
    pub(in crate::host) fn has_update_in_flight(&mut self) -> bool {
        self.raft_log()
            .is_some_and(|log| log.has_update_in_flight())
    }

    pub(in crate::host) fn describe_for_move(&self, view: &StreamView<'_>) -> Box<IncomingReplica> {
        Box::new(IncomingReplica {
            assignment: Arc::clone(&self.assignment),
            known_peers: Arc::clone(view.context.known_peers()),
            is_serving: view.slot.is_serving,
            serves_reads: view.slot.serves_reads,
        })
    }

    /// Buffers a frame until the replica resumes.
    #[cold]
    pub(super) fn hold_frame(&mut self, frame: Frame) {
        let held = self.held_frames.get_or_insert_default();
        let bytes = FRAME_OVERHEAD_BYTES + frame.max_encoded_len();
        if held.bytes + bytes <= HELD_BYTES_MAX {
            held.bytes += bytes;
            held.frames.push(frame);
        }
    }

    #[cold]
    pub(super) fn replay_held_frames(&mut self, view: &mut StreamView<'_>) {
        for frame in self
            .held_frames
            .take()
            .into_iter()
            .flat_map(|held| held.frames)
        {
            let replacement_id = self.handle_frame(view, frame);
            assert!(replacement_id.is_none(), "a stale replica does not move");
        }
        if let Some(member) = &self.member {
            self.reads.wait_for(member.group.last().0);
        }
    }
}

impl Replicas {
    /// Subscribes on behalf of an incoming replica. Its slot must already exist.
    pub(in crate::host) fn prepare_arrival(
        &mut self,
        view: &mut StreamView<'_>,
        incoming: &IncomingReplica,
    ) {
        let known_peers = &mut view.context.cluster_mut().known_peers;
        if known_peers.servers.is_empty() {
            *known_peers = Arc::clone(&incoming.known_peers);
        }

        let mut placeholder =
            StreamReplica::new(Arc::clone(&incoming.assignment), ReplicaStage::Unreplicated);
        view.slot.serves_reads = incoming.serves_reads;
        placeholder.set_serving(view, incoming.is_serving);
        view.sync_subscriptions();
        self.attach(view.context, view.key, placeholder);
    }

    /// Removes a departing replica, and its subscriptions in the system account.
    pub(in crate::host) fn depart(&mut self, view: &mut StreamView<'_>) -> Box<ReplicaInTransit> {
        let mut replica = self.remove(view.key);
        let id = view.slot.id;
        assert!(!replica.has_update_in_flight(), "an update stays behind");

        replica.retirement_key = None;
        view.slot.is_serving = false;
        view.slot.serves_reads = false;
        for role in [
            SubscriptionRole::Frames,
            SubscriptionRole::Requests,
            SubscriptionRole::LeaderMarkers,
        ] {
            view.subscribe(role, &[]);
        }

        let counted_usage = std::mem::take(&mut view.slot.counted_usage);
        let cluster = view.context.cluster_mut();
        cluster.placement_changes.push_back((id.0, false));
        cluster.waiting_gets_bytes -= replica.waiting_gets_bytes();
        Box::new(ReplicaInTransit {
            replica,
            definitions: cluster.definitions.remove(&id.0),
            requests: cluster.pending_requests.take_for_stream(id),
            account_usage: cluster.usage.move_out(&counted_usage),
            counted_usage,
            known_peers: Arc::clone(&cluster.known_peers),
        })
    }

    /// Replaces the placeholder with the replica that has arrived.
    pub(in crate::host) fn arrive(
        &mut self,
        view: &mut StreamView<'_>,
        in_transit: ReplicaInTransit,
    ) {
        let ReplicaInTransit {
            mut replica,
            definitions,
            requests,
            mut counted_usage,
            account_usage,
            known_peers,
        } = in_transit;

        let id = view.slot.id;
        let now = view.context.responder.time.now;

        let placeholder_frames = self.remove(view.key).held_frames;
        for frame in placeholder_frames.into_iter().flat_map(|held| held.frames) {
            replica.hold_frame(frame);
        }

        // The replica may have missed a change of the peer list while in transit.
        if let Some(member) = &mut replica.member
            && !Arc::ptr_eq(&known_peers, view.context.known_peers())
        {
            member.group.handle_peers_changed(now);
        }

        let cluster = view.context.cluster_mut();
        cluster.waiting_gets_bytes += replica.waiting_gets_bytes();
        self.insert(view.key, replica);
        if let Some(definitions) = definitions {
            cluster.definitions.insert(id.0, definitions);
        }
        cluster.pending_requests.push_front(requests);
        cluster
            .usage
            .move_in(id, &mut counted_usage, account_usage, now);
        view.slot.counted_usage = counted_usage;
    }
}

impl ClusterContext {
    pub(in crate::host) fn request_move(&mut self, stream: StreamId, to: ShardId) {
        self.events
            .push_back(HostEvent::MoveRequested(stream.0, to));
    }

    /// Responds to the coordinator's command to move a stream.
    pub(in crate::host) fn report_move(&mut self, stream: StreamId, has_arrived: bool) {
        self.events.push_back(if has_arrived {
            HostEvent::MoveCompleted(stream.0)
        } else {
            HostEvent::MoveAborted(stream.0)
        });
    }
}
