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
/// The same limit for a migration that only balances load. It counts from the end of the socket's
/// receive, because a saturated shard takes many turns to reap that.
const REBALANCE_MOVE_TIMEOUT: Duration = Duration::from_millis(5);
/// Maximum number of connections that leave at once to balance load. It bounds the length of a
/// turn, and the number of stalled clients.
const LEAVING_MAX: usize = 256;

/// The connections migrating to or from this shard.
#[derive(Debug, Default)]
pub(super) struct Migrations {
    /// The moves that the balancer has planned, and that have not started yet.
    planned: VecDeque<(ConnectionId, ShardId)>,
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
    /// The subscriptions of a connection that moves to balance load. `None` for a requested move.
    rebalance_cost: Option<usize>,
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

    /// Whether the next turn can retry unsent directives, or start planned moves.
    pub(super) fn has_more(&self) -> bool {
        !self.unsent.is_empty() || !self.planned.is_empty() && self.leaving.is_empty()
    }

    /// The earliest time at which a pending migration is abandoned.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        self.leaving.iter().map(|leaving| leaving.abandon_at).min()
    }

    /// Starts migrating a connection to another shard.
    pub(super) fn start(&mut self, io: &mut ShardIo, request: MoveRequest) {
        let MoveRequest { target, to, reply } = request;
        match io.shard.find_movable(target, to) {
            Ok(id) => self.start_move(io, id, to, None, reply),
            Err(error) => reply.send(Err(error)),
        }
    }

    /// Queues moves that balance load, and starts as many as one turn can complete. Skips the
    /// connections that cannot move.
    #[inline]
    pub(super) fn rebalance(&mut self, io: &mut ShardIo, moves: Vec<(ConnectionId, ShardId)>) {
        if moves.is_empty() && self.planned.is_empty() {
            return;
        }

        self.planned.extend(moves);
        if let Some(balancer) = &mut io.balancer {
            balancer.postpone_decisions(io.now);
        }

        let costs = self
            .leaving
            .iter()
            .filter_map(|leaving| leaving.rebalance_cost);
        let mut total_cost: usize = costs.sum();
        while self.leaving.len() < LEAVING_MAX
            && let Some(&(id, to)) = self.planned.front()
        {
            if let Ok(cost) = io.shard.move_cost(id, to) {
                total_cost += cost;
                if total_cost > MOVED_SUBSCRIPTIONS_MAX {
                    return;
                }
                self.start_move(io, id, to, Some(cost), MoveReply::new(|_| {}));
            }
            self.planned.pop_front();
        }
    }

    fn start_move(
        &mut self,
        io: &mut ShardIo,
        id: ConnectionId,
        to: ShardId,
        rebalance_cost: Option<usize>,
        reply: MoveReply,
    ) {
        match io.sockets.get(id) {
            Some(socket) if socket.is_leaving => return reply.send(Err(MoveError::Busy)),
            Some(socket) => socket.is_leaving = true,
            None => return reply.send(Err(MoveError::NoSuchClient)),
        }
        io.stop_receiving(id);
        self.leaving.push(PendingMove {
            id,
            to,
            abandon_at: io.now.after(MOVE_TIMEOUT),
            rebalance_cost,
            reply,
        });
    }

    /// Hands over the connections that can leave now. Must be called after this turn's messages
    /// have been pushed to the other shards, and before sends.
    #[cold]
    pub(super) fn hand_over(&mut self, io: &mut ShardIo) {
        for mut leaving in std::mem::take(&mut self.leaving) {
            let PendingMove { id, to, .. } = leaving;
            let error = match depart(io, id, to) {
                Ok(connection) => {
                    self.post(io, to, Directive::AdoptMoved(Box::new(connection)));
                    leaving.reply.send(Ok(()));
                    continue;
                }
                Err(error) => error,
            };
            let Some(socket) = io.sockets.get(id) else {
                leaving.reply.send(Err(error));
                continue;
            };

            if leaving.rebalance_cost.is_some() && !socket.is_receiving {
                let grace_end = io.now.after(REBALANCE_MOVE_TIMEOUT);
                leaving.abandon_at = leaving.abandon_at.min(grace_end);
            }
            socket.is_leaving = error == MoveError::Busy && io.now < leaving.abandon_at;

            if !socket.holds_sends() {
                io.shard.retry_send(id);
                if socket.has_staged_output() {
                    io.stages_to_send.push(id);
                }
            }
            if socket.is_leaving {
                self.leaving.push(leaving);
            } else {
                io.schedule_receive(id);
                leaving.reply.send(Err(error));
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
