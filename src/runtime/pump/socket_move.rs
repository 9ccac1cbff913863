//! Migrates sockets between shards. *Per migration.*
//!
//! `shard::connection_move` explains how messages keep their order meanwhile. This file moves the
//! socket: receiving stops, the last send completes, and any unread input moves with the socket.
//!
//! Invariant: no input is processed for a connection until all of its state has arrived.

use super::shard_io::ShardIo;
use crate::directive::{Directive, MoveReply, MoveRequest};
use crate::doorbell::Doorbells;
use crate::inbox::Waiting;
use crate::socket::Transport;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::limits::MOVED_SUBSCRIPTIONS_MAX;
use trunkline_shards::session::session_move::Immovable;
use trunkline_shards::shard::connection_move::MovedSession;

/// A migration is abandoned if the connection stays busy for this long. Its client is stalled in
/// the meantime.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// The same limit for a migration that only balances load.
const RELIEF_WAIT_MAX: Duration = Duration::from_millis(5);

/// The connections migrating to or from this shard.
#[derive(Debug, Default)]
pub(super) struct Moving {
    leaving: Vec<Leaving>,
    /// Arrived connections that wait until this shard has their sessions' newer settings.
    early: Vec<MovedConnection>,
    /// Directives (messages to other shards' threads) whose target shard's mailbox was full, oldest
    /// first.
    unsent: VecDeque<(ShardId, Directive)>,
}

/// A connection that leaves as soon as it can.
#[derive(Debug)]
struct Leaving {
    id: ConnectionId,
    to: ShardId,
    /// When the migration is abandoned.
    until: Now,
    reply: MoveReply,
}

/// A connection in transit to another shard.
#[derive(Debug)]
pub struct MovedConnection {
    session: Box<MovedSession>,
    transport: Transport,
    unread: Waiting,
}

impl Moving {
    /// Whether [`Moving::hand_over`] has something to do.
    #[inline]
    pub(super) fn has_leaving(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Whether there are unsent directives for the next turn to retry.
    pub(super) fn has_more(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// The earliest time at which a pending migration is abandoned.
    pub(super) fn deadline(&self) -> Option<Now> {
        self.leaving.iter().map(|leaving| leaving.until).min()
    }

    /// Starts migrating a connection to another shard.
    pub(super) fn begin(&mut self, io: &mut ShardIo, request: MoveRequest) {
        let MoveRequest { mover, to, reply } = request;
        match io.shard.find_movable(mover, to) {
            Ok(id) => self.begin_with(io, id, to, WAIT_MAX, reply),
            Err(why) => reply.say(Err(why)),
        }
    }

    /// Migrates connections to balance load. Skips any that cannot move now, or that would make the
    /// turn too long.
    pub(super) fn relieve(&mut self, io: &mut ShardIo, moves: Vec<(ConnectionId, ShardId)>) {
        let mut left = MOVED_SUBSCRIPTIONS_MAX;
        for (id, to) in moves {
            if let Ok(weight) = io.shard.move_cost(id, to)
                && weight <= left
            {
                left -= weight;
                self.begin_with(io, id, to, RELIEF_WAIT_MAX, MoveReply::new(|_| {}));
            }
        }
    }

    fn begin_with(
        &mut self,
        io: &mut ShardIo,
        id: ConnectionId,
        to: ShardId,
        wait: Duration,
        reply: MoveReply,
    ) {
        match io.sockets.get(id) {
            Some(socket) if socket.is_leaving => return reply.say(Err(Immovable::Busy)),
            Some(socket) => socket.is_leaving = true,
            None => return reply.say(Err(Immovable::NoSuchClient)),
        }
        io.stop_receiving(id);
        let until = io.now.after(wait);
        self.leaving.push(Leaving {
            id,
            to,
            until,
            reply,
        });
    }

    /// Hands over the connections that can leave now. Must be called after this turn's messages
    /// have been pushed to the other shards, and before sends.
    #[cold]
    pub(super) fn hand_over(&mut self, io: &mut ShardIo) {
        for leaving in std::mem::take(&mut self.leaving) {
            let Leaving { id, to, until, .. } = leaving;
            match depart(io, id, to) {
                Ok(connection) => {
                    self.post(io, to, Directive::TakeOver(Box::new(connection)));
                    leaving.reply.say(Ok(()));
                }
                Err(Immovable::Busy) if io.now < until => self.leaving.push(leaving),
                Err(why) => {
                    if let Some(socket) = io.sockets.get(id) {
                        socket.is_leaving = false;
                        io.receive_again(id);
                    }
                    leaving.reply.say(Err(why));
                }
            }
        }
    }

    /// Sends a directive to another shard, after any earlier unsent ones.
    pub(super) fn post(&mut self, io: &ShardIo, to: ShardId, directive: Directive) {
        self.unsent.push_back((to, directive));
        self.send_mail(&io.bells, io.is_stopping);
    }

    /// Sends the queued directives until a mailbox is full. If this shard is stopping, so are the
    /// others, and undeliverable directives are dropped.
    pub(super) fn send_mail(&mut self, bells: &Doorbells, is_stopping: bool) {
        while let Some((to, directive)) = self.unsent.pop_front() {
            if let Some(directive) = bells.tell(to, directive)
                && !is_stopping
            {
                self.unsent.push_front((to, directive));
                return;
            }
        }
    }

    /// Adopts a connection from another shard.
    pub(super) fn take_over(&mut self, io: &mut ShardIo, connection: MovedConnection) {
        if io.is_stopping {
            if connection.transport.is_counted {
                io.bells.count_departure(io.id());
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
                unread.enter(&mut io.inbox);
                socket.waiting = unread;
                if let Some(balance) = &mut io.balance {
                    balance.postpone_decisions(io.now);
                }
                if socket.stages_owe_bytes() {
                    io.stages_to_send.push(id);
                }
            }
            Err(session) => self.early.push(MovedConnection {
                session,
                transport,
                unread,
            }),
        }
    }

    /// Retries the connections that had newer settings than this shard.
    pub(super) fn take_over_early(&mut self, io: &mut ShardIo) {
        for connection in std::mem::take(&mut self.early) {
            self.take_over(io, connection);
        }
    }
}

/// Detaches a connection from this shard.
fn depart(io: &mut ShardIo, id: ConnectionId, to: ShardId) -> Result<MovedConnection, Immovable> {
    let socket = io.sockets.get(id).ok_or(Immovable::NoSuchClient)?;
    if socket.closing.is_some() {
        return Err(Immovable::NoSuchClient);
    }
    if socket.is_receiving || socket.in_flight.is_some() {
        return Err(Immovable::Busy);
    }
    let session = io.shard.depart(id, to)?;
    let mut unread = std::mem::take(&mut socket.waiting);
    // Copy the unread bytes, because receive buffers stay on this shard.
    while let Some((index, lent)) = unread.take_last_lent(&mut io.inbox) {
        let bytes = io.driver.bytes(&lent).to_vec();
        unread.put_copied(index, bytes, &mut io.inbox);
        io.driver.give_back(lent);
    }
    unread.leave(&mut io.inbox);
    io.driver.release(socket.descriptor(), id);
    let transport = io.sockets.remove(id).ok_or(Immovable::NoSuchClient)?;
    if transport.is_counted {
        io.bells.count_move(io.shard.id(), to);
    }
    Ok(MovedConnection {
        session,
        transport,
        unread,
    })
}

/// Resumes reading once all of a migrated connection's state has arrived.
pub(super) fn arrived(io: &mut ShardIo, id: ConnectionId) {
    if let Some(socket) = io.sockets.get(id) {
        socket.is_arriving = false;
        if socket.waiting.is_empty() {
            io.receive_again(id);
        } else {
            io.inbox.list(id, &mut socket.waiting);
        }
    }
}
