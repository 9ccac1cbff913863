//! Migrates sockets between shards. *Per migration.*
//!
//! `shard::connection_move` explains how messages keep their order meanwhile. This file moves the
//! socket: receiving stops, the last send completes, and any unread input moves with the socket.
//!
//! Invariant: no input is processed for a connection until all of its state has arrived.

use super::shard_io::ShardIo;
use crate::directive::{Directive, MoveReply, MoveRequest};
use crate::doorbell::Doorbells;
use crate::inbox::InputQueue;
use crate::socket::Transport;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::limits::MOVED_SUBSCRIPTIONS_MAX;
use trunkline_shards::session::session_move::MoveError;
use trunkline_shards::shard::connection_move::MovedSession;

/// A migration is abandoned if the connection stays busy for this long. Its client is stalled in
/// the meantime.
const MOVE_TIMEOUT: Duration = Duration::from_millis(250);
/// The same limit for a migration that only balances load.
const REBALANCE_MOVE_TIMEOUT: Duration = Duration::from_millis(5);

/// The connections migrating to or from this shard.
#[derive(Debug, Default)]
pub(super) struct Migrations {
    leaving: Vec<PendingMove>,
    /// Arrived connections that wait until this shard has their sessions' newer settings.
    awaiting_settings: Vec<MovedConnection>,
    /// Directives (messages to other shards' threads) whose target shard's mailbox was full, oldest
    /// first.
    unsent: VecDeque<(ShardId, Directive)>,
}

/// A connection that leaves as soon as it can.
#[derive(Debug)]
struct PendingMove {
    id: ConnectionId,
    to: ShardId,
    /// When the migration is abandoned.
    abandon_at: MonoTime,
    reply: MoveReply,
}

/// A connection in transit to another shard.
#[derive(Debug)]
pub struct MovedConnection {
    session: Box<MovedSession>,
    transport: Transport,
    unread: InputQueue,
}

impl Migrations {
    /// Whether [`Migrations::hand_over`] has something to do.
    #[inline]
    pub(super) fn has_leaving(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Whether there are unsent directives for the next turn to retry.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// The earliest time at which a pending migration is abandoned.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        self.leaving.iter().map(|leaving| leaving.abandon_at).min()
    }

    /// Starts migrating a connection to another shard.
    pub(super) fn start(&mut self, io: &mut ShardIo, request: MoveRequest) {
        let MoveRequest { target, to, reply } = request;
        match io.shard.find_movable(target, to) {
            Ok(id) => self.start_move(io, id, to, MOVE_TIMEOUT, reply),
            Err(error) => reply.send(Err(error)),
        }
    }

    /// Migrates connections to balance load. Skips any that cannot move now, or that would make the
    /// turn too long.
    pub(super) fn start_rebalance(
        &mut self,
        io: &mut ShardIo,
        moves: Vec<(ConnectionId, ShardId)>,
    ) {
        let mut budget = MOVED_SUBSCRIPTIONS_MAX;
        for (id, to) in moves {
            if let Ok(cost) = io.shard.move_cost(id, to)
                && cost <= budget
            {
                budget -= cost;
                self.start_move(io, id, to, REBALANCE_MOVE_TIMEOUT, MoveReply::new(|_| {}));
            }
        }
    }

    fn start_move(
        &mut self,
        io: &mut ShardIo,
        id: ConnectionId,
        to: ShardId,
        timeout: Duration,
        reply: MoveReply,
    ) {
        match io.sockets.get(id) {
            Some(socket) if socket.is_leaving => return reply.send(Err(MoveError::Busy)),
            Some(socket) => socket.is_leaving = true,
            None => return reply.send(Err(MoveError::NoSuchClient)),
        }
        io.stop_receiving(id);
        let deadline_at = io.now.after(timeout);
        self.leaving.push(PendingMove {
            id,
            to,
            abandon_at: deadline_at,
            reply,
        });
    }

    /// Hands over the connections that can leave now. Must be called after this turn's messages
    /// have been pushed to the other shards, and before sends.
    #[cold]
    pub(super) fn hand_over(&mut self, io: &mut ShardIo) {
        for leaving in std::mem::take(&mut self.leaving) {
            let PendingMove {
                id,
                to,
                abandon_at: deadline_at,
                ..
            } = leaving;
            match depart(io, id, to) {
                Ok(connection) => {
                    self.post(io, to, Directive::AdoptMoved(Box::new(connection)));
                    leaving.reply.send(Ok(()));
                }
                Err(MoveError::Busy) if io.now < deadline_at => self.leaving.push(leaving),
                Err(error) => {
                    if let Some(socket) = io.sockets.get(id) {
                        socket.is_leaving = false;
                        io.schedule_receive(id);
                    }
                    leaving.reply.send(Err(error));
                }
            }
        }
    }

    /// Sends a directive to another shard, after any earlier unsent ones.
    pub(super) fn post(&mut self, io: &ShardIo, to: ShardId, directive: Directive) {
        self.unsent.push_back((to, directive));
        self.send_queued(&io.doorbells, io.is_stopping);
    }

    /// Sends the queued directives until a mailbox is full. If this shard is stopping, so are the
    /// others, and undeliverable directives are dropped.
    pub(super) fn send_queued(&mut self, doorbells: &Doorbells, is_stopping: bool) {
        while let Some((to, directive)) = self.unsent.pop_front() {
            if let Some(directive) = doorbells.try_send(to, directive)
                && !is_stopping
            {
                self.unsent.push_front((to, directive));
                return;
            }
        }
    }

    /// Adopts a connection from another shard.
    pub(super) fn adopt(&mut self, io: &mut ShardIo, connection: MovedConnection) {
        if io.is_stopping {
            if connection.transport.is_counted {
                io.doorbells.count_departure(io.id());
            }
            return;
        }
        let MovedConnection {
            session,
            transport,
            mut unread,
        } = connection;
        match io.shard.arrive(session) {
            Ok(id) => {
                let socket = io.sockets.insert(id, transport);
                socket.is_arriving = true;
                unread.attach(&mut io.inbox);
                socket.input = unread;
                if let Some(balance) = &mut io.balancer {
                    balance.postpone_decisions(io.now);
                }
                if socket.has_staged_output() {
                    io.stages_to_send.push(id);
                }
            }
            Err(session) => self.awaiting_settings.push(MovedConnection {
                session,
                transport,
                unread,
            }),
        }
    }

    /// Retries the connections that had newer settings than this shard.
    pub(super) fn adopt_early(&mut self, io: &mut ShardIo) {
        for connection in std::mem::take(&mut self.awaiting_settings) {
            self.adopt(io, connection);
        }
    }
}

/// Detaches a connection from this shard.
fn depart(io: &mut ShardIo, id: ConnectionId, to: ShardId) -> Result<MovedConnection, MoveError> {
    let socket = io.sockets.get(id).ok_or(MoveError::NoSuchClient)?;
    if socket.closing.is_some() {
        return Err(MoveError::NoSuchClient);
    }
    if socket.is_receiving || socket.in_flight.is_some() {
        return Err(MoveError::Busy);
    }
    let session = io.shard.depart(id, to)?;
    let mut unread = std::mem::take(&mut socket.input);
    // Copy the unread bytes, because receive buffers stay on this shard.
    while let Some((index, buffer)) = unread.take_last_buffer(&mut io.inbox) {
        let bytes = io.driver.bytes(&buffer).to_vec();
        unread.insert_copied(index, bytes, &mut io.inbox);
        io.driver.release_buffer(buffer);
    }
    unread.detach(&mut io.inbox);
    io.driver.release(socket.descriptor(), id);
    let transport = io.sockets.remove(id).ok_or(MoveError::NoSuchClient)?;
    if transport.is_counted {
        io.doorbells.count_move(io.shard.id(), to);
    }
    Ok(MovedConnection {
        session,
        transport,
        unread,
    })
}

/// Resumes reading once all of a migrated connection's state has arrived.
pub(super) fn handle_arrived(io: &mut ShardIo, id: ConnectionId) {
    if let Some(socket) = io.sockets.get(id) {
        socket.is_arriving = false;
        if socket.input.is_empty() {
            io.schedule_receive(id);
        } else {
            io.inbox.schedule(id, &mut socket.input);
        }
    }
}
