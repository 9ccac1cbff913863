//! Connections that move from shard to shard at random moments.
//!
//! The driver's half of a move is here: it stops reading, and carries the session, the socket and
//! unread bytes from core to core. That takes a random time, as with the mailboxes of `runtime`.

use super::chance::{chance, range};
use super::driver::{Connection, Core};
use super::mutants::Mutant;
use super::world::World;
use std::collections::VecDeque;
use trunkline::base::ids::{ClientNumber, ShardId};
use trunkline::session::session_move::MoveError;
use trunkline::shard::connection_move::{MoveRemainder, MovedSession};

/// How far the move of a connection is, as its driver knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moving {
    No,
    /// It is to leave for this shard. The kernel may still receive bytes.
    Stopping(ShardId),
    /// Nothing is received any more.
    Stopped(ShardId),
    /// It has come, and something that belongs to it has not.
    Arriving,
}

/// What one core sends to another one besides parcels.
#[derive(Debug)]
pub(crate) enum Mail {
    Connection(Box<MovedSession>, Connection),
    Rest(Box<MoveRemainder>),
}

/// Mail for a core, in the order in which it was sent, with the step before which it does not
/// arrive.
pub(crate) type Mailbox = VecDeque<(u64, Mail)>;

impl World {
    /// Sometimes has a connection leave for another shard.
    pub(crate) fn perhaps_move(&mut self) {
        let rng = &mut self.rngs.moves;
        if !chance(rng, self.knobs.moves) {
            return;
        }
        let shards = u32::from(self.knobs.shards);
        let from = rng.below(shards) as usize;
        let to = ShardId(u8::try_from(rng.below(shards)).expect("few"));
        let Core {
            shard, connections, ..
        } = &mut self.cores[from];
        let count = u32::try_from(connections.len()).expect("few");
        if count == 0 {
            return;
        }
        let connection = &mut connections[rng.below(count) as usize];
        let client = ClientNumber(connection.client as u64 + 1);
        if connection.moving == Moving::No && shard.find_movable(client, to) == Ok(connection.id) {
            connection.moving = Moving::Stopping(to);
            self.work.moves_begun += 1;
        }
    }

    /// Hands over the connections that can leave. Called between parcels and sends.
    pub(crate) fn hand_over(&mut self, index: usize) {
        let mut place = 0;
        while place < self.cores[index].connections.len() {
            let Core {
                shard, connections, ..
            } = &mut self.cores[index];
            let connection = &mut connections[place];
            place += 1;
            if let Moving::Stopping(to) = connection.moving
                && chance(&mut self.rngs.moves, 50)
            {
                connection.moving = Moving::Stopped(to);
            }
            let Moving::Stopped(to) = connection.moving else {
                continue;
            };
            if connection.in_flight.is_some() || !shard.may_send() {
                continue;
            }
            match shard.depart(connection.id, to) {
                Ok(session) => {
                    place -= 1;
                    let mut connection = connections.swap_remove(place);
                    if self.mutant == Mutant::ForgetUnread {
                        connection.reaped.clear();
                    }
                    self.post(to, Mail::Connection(session, connection));
                }
                Err(MoveError::Busy) if !chance(&mut self.rngs.moves, 10) => {}
                Err(_) => connection.moving = Moving::No,
            }
        }
    }

    pub(crate) fn post(&mut self, to: ShardId, mail: Mail) {
        let delay = range(&mut self.rngs.moves, 0, 60);
        let mailbox = &mut self.cores[to.index()].mailbox;
        let last = mailbox.back().map_or(0, |(due, _)| *due);
        let due = last.max(self.steps + u64::from(delay));
        mailbox.push_back((due, mail));
    }

    /// Takes in the mail that has arrived.
    pub(crate) fn open_mail(&mut self, index: usize) {
        while let Some((due, _)) = self.cores[index].mailbox.front()
            && *due <= self.steps
            && let Some((due, mail)) = self.cores[index].mailbox.pop_front()
        {
            self.grant(index);
            let Core {
                shard,
                connections,
                mailbox,
                ..
            } = &mut self.cores[index];
            match mail {
                Mail::Connection(session, mut connection) => match shard.arrive(session) {
                    Ok(id) => {
                        connection.id = id;
                        connection.moving = match self.mutant {
                            Mutant::ReadBeforeRest => Moving::No,
                            _ => Moving::Arriving,
                        };
                        connection.is_reading = true;
                        connections.push(connection);
                        self.work.moves += 1;
                    }
                    Err(session) => {
                        // It waits for a reload.
                        self.work.moves_early += 1;
                        mailbox.push_front((due, Mail::Connection(session, connection)));
                        return;
                    }
                },
                Mail::Rest(_) if self.mutant == Mutant::ForgetRest => {
                    connections
                        .iter_mut()
                        .for_each(|connection| connection.moving = Moving::No);
                }
                Mail::Rest(rest) => shard.complete_move(rest),
            }
            self.obey(index);
        }
    }
}
