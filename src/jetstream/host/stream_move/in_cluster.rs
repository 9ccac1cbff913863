//! The steps of moving a stream to another shard that are specific to a cluster. *Per move.*
//!
//! The server's coordinator approves the move, as the account's frontend does on a standalone
//! server. Before the stream's host asks for approval, the stream's Raft member holds back new
//! updates until the write-ahead log has completed those in flight.
//!
//! Invariant: a move is cancelled as soon as the replica has more to do than lead or follow, unless
//! the coordinator has already agreed. In that case the replica is frozen, and buffers its input
//! (`replica::replica_move`).

use super::{MoveStage, Moves};
use crate::cluster::messages::HostCommand;
use crate::consumer::Interest;
use crate::host::backlog::QueuedMessage;
use crate::host::interests::SubscriptionRole;
use crate::host::slot::SlotState;
use crate::host::stream_host::StreamHost;
use crate::ids::StreamId;
use crate::stream::Publication;
use trunkline_base::ids::ShardId;

impl Moves {
    /// Whether a leaving stream's member holds back its updates from the write-ahead log.
    #[cold]
    pub(in crate::host) fn holds_updates(&self, key: u32) -> bool {
        let stage = self.leaving.get(&key).map(|leaving| leaving.stage);
        matches!(stage, Some(MoveStage::Draining | MoveStage::Requested))
    }
}

impl StreamHost {
    /// Handles a command from the coordinator.
    pub(in crate::host) fn handle_coordinator_command(
        &mut self,
        command: HostCommand,
        clients: &mut dyn Interest,
    ) {
        let streams = &mut self.streams;
        let context = &mut self.context;
        if let HostCommand::Move(number, to) = command {
            return self.handle_move_approval(StreamId(number), to);
        }
        if let HostCommand::Remove(number, _) = command
            && let Some(key) = streams.key_of(StreamId(number))
        {
            self.moves.cancel(streams, context, key);
        }

        let replicas = self.replicas.as_mut().expect("the host is in a cluster");
        replicas.handle_command(streams, context, command, clients);
    }

    /// Handles the coordinator's approval of a move, which the host may have cancelled since.
    fn handle_move_approval(&mut self, id: StreamId, to: ShardId) {
        let streams = &mut self.streams;
        let context = &mut self.context;
        let replicas = self.replicas.as_mut().expect("the host is in a cluster");
        if let Some(key) = streams.key_of(id) {
            let replica = &mut replicas[key];
            if !replica.can_move(context) || replica.has_update_in_flight() {
                self.moves.cancel(streams, context, key);
            }
            let incoming = Some(replica.describe_for_move(&streams.view(key, context)));
            if self
                .moves
                .handle_approval(streams, context, id, to, incoming)
            {
                return;
            }
        }
        context.report_move_result(id, false);
    }

    /// Called after a leaving stream's replica has run. Either asks the coordinator to approve the
    /// move, or cancels the move.
    #[cold]
    pub(in crate::host) fn advance_move(&mut self, key: u32) {
        let streams = &mut self.streams;
        let context = &mut self.context;
        let replica = &mut self.replicas.as_mut().expect("the host is in a cluster")[key];
        let slot = &streams[key];
        if slot.is_switching() {
            return;
        }
        let Some(leaving) = self.moves.leaving.get_mut(&key) else {
            return;
        };

        if !slot.is_open() || !replica.can_move(context) {
            self.moves.cancel(streams, context, key);
        } else if leaving.stage == MoveStage::Draining && !replica.has_update_in_flight() {
            leaving.stage = MoveStage::Requested;
            context.cluster_mut().request_move(slot.id, leaving.to);
        }
    }

    /// Whether a message from another server must queue behind the messages that arrived before its
    /// stream did.
    #[inline]
    pub(in crate::host) fn must_join_backlog(
        &self,
        key: u32,
        role: SubscriptionRole,
        message: &Publication<'_>,
    ) -> bool {
        if !matches!(role, SubscriptionRole::Frames | SubscriptionRole::Requests) {
            return false;
        }

        let slot = &self.streams[key];
        let has_backlog = match slot.state {
            SlotState::Arriving(_) => true,
            SlotState::Open(_) => !slot.backlog.is_empty(),
            _ => false,
        };
        // If the backlog is full, the message overtakes it. A frozen replica then buffers the
        // message itself.
        has_backlog && self.backlog_has_capacity(key, QueuedMessage::new(message).size())
    }
}
