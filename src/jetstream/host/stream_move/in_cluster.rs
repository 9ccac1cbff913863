//! The steps of a move that only a host in a cluster takes. *Per move.*
//!
//! The coordinator has the part of the front. Before the host asks it, the stream's member holds
//! back its updates until the write-ahead log has answered those that it has got.
//!
//! Invariant: a stream stays as soon as its replica has more to do than to lead or follow, unless
//! the coordinator has agreed. Then the replica stands still (`replica::replica_move`).

use super::{Moves, Stage};
use crate::cluster::messages::HostCommand;
use crate::consumer::Interest;
use crate::host::backlog::QueuedMessage;
use crate::host::interests::Role;
use crate::host::slot::State;
use crate::host::stream_host::StreamHost;
use crate::ids::StreamId;
use crate::stream::Publication;
use trunkline_base::ids::ShardId;

impl Moves {
    /// Whether the member of a leaving stream gives the write-ahead log no more updates.
    #[cold]
    pub(in crate::host) fn holds_updates(&self, key: u32) -> bool {
        let stage = self.leaving.get(&key).map(|it| it.stage);
        matches!(stage, Some(Stage::Draining | Stage::Asked))
    }
}

impl StreamHost {
    /// Takes a command of the coordinator.
    pub(in crate::host) fn take_command(
        &mut self,
        command: HostCommand,
        clients: &mut dyn Interest,
    ) {
        let streams = &mut self.streams;
        let context = &mut self.context;
        if let HostCommand::Move(number, to) = command {
            return self.leave_for(StreamId(number), to);
        }
        if let HostCommand::Remove(number, _) = command
            && let Some(key) = streams.key_of(StreamId(number))
        {
            self.moves.stay(streams, context, key);
        }
        let replicas = self.replicas.as_mut().expect("the host is in a cluster");
        replicas.handle_command(streams, context, command, clients);
    }

    /// The coordinator agrees to a move, which the host may have given up.
    fn leave_for(&mut self, id: StreamId, to: ShardId) {
        let streams = &mut self.streams;
        let context = &mut self.context;
        let replicas = self.replicas.as_mut().expect("the host is in a cluster");
        if let Some(key) = streams.key_of(id) {
            let replica = &mut replicas[key];
            if !replica.can_move(context) || replica.has_update_out() {
                self.moves.stay(streams, context, key);
            }
            let expected = Some(replica.expected(&streams.view(key, context)));
            if self.moves.leave(streams, context, id, to, expected) {
                return;
            }
        }
        context.end_move(id, false);
    }

    /// The replica of a leaving stream has run. Asks the coordinator, or gives the move up.
    #[cold]
    pub(in crate::host) fn review_move(&mut self, key: u32) {
        let streams = &mut self.streams;
        let context = &mut self.context;
        let replica = &mut self.replicas.as_mut().expect("the host is in a cluster")[key];
        let slot = &streams[key];
        let leaving = self.moves.leaving.get_mut(&key);
        let Some(leaving) = leaving.filter(|_| !slot.is_switching()) else {
            return;
        };
        if !slot.is_open() || !replica.can_move(context) {
            self.moves.stay(streams, context, key);
        } else if leaving.stage == Stage::Draining && !replica.has_update_out() {
            leaving.stage = Stage::Asked;
            context.cluster_mut().ask_for_move(slot.id, leaving.to);
        }
    }

    /// Whether a message of another server waits behind what has come before its stream.
    #[inline]
    pub(in crate::host) fn joins_backlog(
        &self,
        key: u32,
        role: Role,
        message: &Publication<'_>,
    ) -> bool {
        if !matches!(role, Role::Frames | Role::Requests) {
            return false;
        }
        let slot = &self.streams[key];
        let has_backlog = match slot.state {
            State::Arriving(_) => true,
            State::Open(_) => !slot.backlog.is_empty(),
            _ => false,
        };
        // Without room it overtakes them, and its replica keeps it if that stands still.
        has_backlog && self.has_room(key, QueuedMessage::new(message).size())
    }
}
