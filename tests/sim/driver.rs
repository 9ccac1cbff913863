//! A shard's driver, without a kernel. It does what `runtime` does, in steps that the simulator
//! runs one at a time.
//!
//! The order of the steps is what the promises rest on, so it is a table ([`turn`]). Mutants of the
//! driver have another table.

use super::chance::{chance, range};
use super::moves::{Mail, Mailbox, Moving};
use super::mutants::Mutant;
use super::oracle::Fate;
use super::promise::{Checked, Promise, broken};
use super::settings::PAYLOAD_MAX;
use super::sockets::{some_of, transfer};
use super::world::World;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{ClientNumber, ConnectionId};
use trunkline::router::SendBatch;
use trunkline::session::close::CloseReason;
use trunkline::shard::{Effect, Shard};

/// A step of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Begin,
    Reap,
    NoteMessages,
    NoteAnnouncements,
    /// Takes in one noted parcel. The step is repeated while there is one and a budget for it.
    TakeIn,
    Ingest,
    /// Timers and chores.
    Work,
    Push,
    /// Sends one outbox. The step is repeated while there is one that may be sent.
    Send,
    /// Sends one outbox at most.
    SendOnce,
    Close,
}

/// The turn, as docs/internals/architecture.md has it. A mutant swaps, repeats or adds steps.
fn turn(mutant: Mutant) -> Vec<Step> {
    use Step::{
        Begin, Close, Ingest, NoteAnnouncements, NoteMessages, Push, Reap, Send, SendOnce, TakeIn,
        Work,
    };
    let drain: &[Step] = match mutant {
        Mutant::DrainBeforeReap => &[NoteMessages, NoteAnnouncements, Reap, TakeIn],
        Mutant::AnnouncementsLast => &[Reap, NoteMessages, TakeIn, NoteAnnouncements, TakeIn],
        Mutant::MessagesNotedLast => &[Reap, NoteAnnouncements, TakeIn, NoteMessages, TakeIn],
        Mutant::DrainBeyondNoted => &[
            Reap,
            NoteMessages,
            NoteAnnouncements,
            TakeIn,
            NoteMessages,
            TakeIn,
            NoteMessages,
            TakeIn,
            NoteMessages,
            TakeIn,
        ],
        _ => &[Reap, NoteMessages, NoteAnnouncements, TakeIn],
    };
    let flush: &[Step] = match mutant {
        Mutant::SendBeforePush => &[SendOnce, Push, Send],
        _ => &[Push, Send],
    };
    [&[Begin], drain, &[Ingest, Work], flush, &[Close]].concat()
}

/// A shard and its driver.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) shard: Shard,
    turn: Vec<Step>,
    /// The next step, as a place in `turn`.
    next: usize,
    /// When its turn began.
    pub(crate) turn_began: MonoTime,
    /// Whether this turn goes on with the drain of an earlier one.
    pub(crate) was_draining: bool,
    /// The same, or the last drain waited for a parcel that was owed.
    pub(crate) defers_input: bool,
    /// Whether this turn has noted messages and announcements in one step.
    pub(crate) has_noted_all: bool,
    pub(crate) connections: Vec<Connection>,
    /// Clients whose connection waits to be accepted.
    pub(crate) arrivals: Vec<usize>,
    /// Connections that come from other cores.
    pub(crate) mailbox: Mailbox,
    /// The shard does not run before this step.
    pub(crate) stalled_until: u64,
    effects: Vec<Effect>,
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    pub(crate) client: usize,
    /// Reaped and not yet handed in.
    pub(crate) reaped: VecDeque<Input>,
    pub(crate) in_flight: Option<(SendBatch, usize)>,
    pub(crate) is_reading: bool,
    pub(crate) moving: Moving,
    pub(crate) saw_end: bool,
    /// Whether the session knows that the client has gone.
    told_end: bool,
    pub(crate) closing_since: Option<u64>,
}

#[derive(Debug)]
pub(crate) enum Input {
    Bytes(Vec<u8>),
    HangUp(CloseReason),
}

/// Subject, identifiers, reply and lengths of one delivery.
const HEAD_MAX: usize = 1024;
/// A closing connection that does not read is given up after so many steps.
const FAREWELL_STEPS_MAX: u64 = 2_000;

impl Core {
    pub(crate) fn new(shard: Shard, mutant: Mutant) -> Core {
        Core {
            shard,
            turn: turn(mutant),
            next: 0,
            turn_began: MonoTime::ZERO,
            was_draining: false,
            defers_input: false,
            has_noted_all: false,
            connections: Vec::new(),
            arrivals: Vec::new(),
            mailbox: Mailbox::new(),
            stalled_until: 0,
            effects: Vec::new(),
        }
    }

    pub(crate) fn next_step(&self) -> Step {
        self.turn[self.next]
    }

    /// Whether the shard is about to close the connection of a client.
    pub(crate) fn closes(&self, client: usize) -> bool {
        let mut connections = self.connections.iter();
        connections.any(|c| c.client == client && c.closing_since.is_some())
    }
}

impl World {
    pub(crate) fn run_some_core(&mut self) -> Checked {
        let shards = u32::from(self.knobs.shards);
        let index = self.rngs.schedule.below(shards) as usize;
        if self.cores[index].stalled_until > self.steps {
            return Ok(());
        }
        // Mostly a few steps at once. A whole turn without interruption is rare.
        for _ in 0..range(&mut self.rngs.schedule, 1, 5) {
            self.run_step(index);
            self.check_memory(index)?;
        }
        Ok(())
    }

    fn run_step(&mut self, index: usize) {
        let step = self.cores[index].next_step();
        let is_repeated = self.perform(index, step);
        let core = &mut self.cores[index];
        if !is_repeated {
            core.next = (core.next + 1) % core.turn.len();
        }
        self.obey(index);
    }

    /// Does one step; says whether it is to be repeated.
    fn perform(&mut self, index: usize, step: Step) -> bool {
        match step {
            Step::Begin => self.begin_turn(index),
            Step::Reap => self.reap(index),
            Step::NoteMessages => {
                self.grant(index);
                self.note_messages(index);
                self.perhaps_stall(index);
            }
            Step::NoteAnnouncements => {
                self.grant(index);
                self.note_announcements(index);
                self.perhaps_stall(index);
            }
            Step::TakeIn => return self.take_in(index),
            Step::Ingest => {
                self.follow_reloads(index);
                self.open_mail(index);
                self.ingest(index);
            }
            Step::Work => {
                self.grant(index);
                self.cores[index].shard.run_timers();
                self.grant(index);
                self.cores[index].shard.run_jobs();
                let has_jobs = self.cores[index].shard.has_jobs();
                self.work.jobs_left += u64::from(has_jobs);
            }
            Step::Push => {
                self.push(index);
                self.hand_over(index);
            }
            Step::Send => return self.send_one(index),
            Step::SendOnce => {
                self.send_one(index);
            }
            Step::Close => self.release_closed(index),
        }
        false
    }

    /// The thread may lose its core in the middle of a drain, while other shards push.
    fn perhaps_stall(&mut self, index: usize) {
        if index == 0 && chance(&mut self.rngs.faults, self.knobs.drain_stalls) {
            self.stall(index);
        }
    }

    fn take_in(&mut self, index: usize) -> bool {
        if self.cores[index].shard.drain_next() {
            return true;
        }
        let is_draining = self.cores[index].shard.is_draining();
        self.work.drains_cut += u64::from(is_draining);
        false
    }

    /// Takes from the kernel what it has done, and hands nothing in.
    fn reap(&mut self, index: usize) {
        // The kernel promises no order among sockets.
        self.cores[index].connections.reverse();
        let World {
            cores,
            clients,
            wires,
            rngs,
            mutant,
            moved_at,
            steps,
            ..
        } = self;
        let Core {
            shard,
            connections,
            defers_input,
            ..
        } = &mut cores[index];
        // Bytes that come during an unfinished drain wait for the next drain; here in the kernel.
        let may_receive = !*defers_input || *mutant == Mutant::ReapWhileDraining;
        for connection in connections {
            let wire = &mut wires[connection.client];
            let fate = clients[connection.client].fate;
            if let Some((batch, done)) = connection.in_flight.take() {
                if fate == Fate::Here {
                    let done = transfer(shard, connection.id, &batch, done, wire, rngs);
                    if done < batch.len() {
                        connection.in_flight = Some((batch, done));
                    } else {
                        shard.batch_finished(connection.id, batch);
                    }
                } else {
                    shard.batch_finished(connection.id, batch);
                    if !connection.saw_end {
                        // The driver learns of a broken pipe before it has looked at earlier bytes.
                        let reason = CloseReason::WriteError;
                        if fate == Fate::CutOff {
                            connection.saw_end = true;
                            connection.reaped.push_back(Input::HangUp(reason));
                        }
                    }
                }
            }
            let may_receive =
                may_receive && matches!(connection.moving, Moving::No | Moving::Stopping(_));
            if !connection.is_reading || connection.closing_since.is_some() || !may_receive {
                continue;
            }
            let count = some_of(wire.to_server.len(), &mut rngs.kernel);
            if count > 0 {
                *moved_at = *steps;
                let bytes = wire.to_server.drain(..count).collect();
                connection.reaped.push_back(Input::Bytes(bytes));
            }
            let is_end = fate != Fate::Here && wire.to_server.is_empty();
            if is_end && !connection.saw_end && *mutant != Mutant::ForgetHangUps {
                connection.saw_end = true;
                let reason = CloseReason::ClientClosed;
                connection.reaped.push_back(Input::HangUp(reason));
            }
        }
    }

    /// Hands in what was reaped, while the lanes have room for its consequences.
    fn ingest(&mut self, index: usize) {
        for client in std::mem::take(&mut self.cores[index].arrivals) {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 4000));
            let number = ClientNumber(client as u64 + 1);
            let core = &mut self.cores[index];
            let id = core.shard.connect(number, address);
            core.connections.push(Connection {
                id,
                client,
                reaped: VecDeque::new(),
                in_flight: None,
                is_reading: true,
                moving: Moving::No,
                saw_end: false,
                told_end: false,
                closing_since: None,
            });
        }
        for place in 0..self.cores[index].connections.len() {
            while self.hand_in(index, place) {}
        }
    }

    /// Hands in the next input of a connection; says whether the connection may have more.
    fn hand_in(&mut self, index: usize, place: usize) -> bool {
        let Core {
            shard, connections, ..
        } = &mut self.cores[index];
        let connection = &mut connections[place];
        let is_congested = shard.is_congested();
        self.work.congested += u64::from(is_congested);
        if connection.moving == Moving::Arriving {
            return false;
        }
        let may_take = match connection.reaped.front() {
            None => false,
            Some(Input::HangUp(_)) => true,
            Some(Input::Bytes(_)) => !is_congested,
        };
        if !may_take {
            return false;
        }
        let id = connection.id;
        let steps = self.knobs.steps(&mut self.rngs.schedule);
        shard.set_budget(steps);
        let mut is_whole = true;
        match connection.reaped.pop_front() {
            Some(Input::Bytes(bytes)) => {
                let taken = shard.receive(id, &bytes);
                if taken < bytes.len() {
                    self.work.put_aside += 1;
                    is_whole = false;
                    let rest = Input::Bytes(bytes[taken..].to_vec());
                    if self.mutant == Mutant::HearPutAsideLater {
                        connection.reaped.push_back(rest);
                    } else {
                        connection.reaped.push_front(rest);
                    }
                }
            }
            Some(Input::HangUp(reason)) => {
                connection.told_end = true;
                shard.hang_up(id, reason);
            }
            None => unreachable!("it was just there"),
        }
        self.obey(index);
        self.relieve(index);
        is_whole
    }

    /// Gives the shard the budget of its next step.
    pub(crate) fn grant(&mut self, index: usize) {
        let steps = self.knobs.steps(&mut self.rngs.schedule);
        self.cores[index].shard.set_budget(steps);
    }

    /// In the middle of a turn, heavy parcels and outboxes leave, in the same order as at its end.
    fn relieve(&mut self, index: usize) {
        if !chance(&mut self.rngs.kernel, 50) {
            return;
        }
        if self.cores[index].shard.has_heavy_parcel() {
            self.push(index);
        }
        while let Some(id) = self.cores[index].shard.next_heavy() {
            self.push(index);
            if self.cores[index].shard.may_send() {
                self.send(index, id);
                return;
            }
        }
    }

    fn send_one(&mut self, index: usize) -> bool {
        let core = &mut self.cores[index];
        if !core.shard.may_send() && self.mutant != Mutant::SendWhileAnnouncementsWait {
            self.work.held_sends += u64::from(core.shard.has_dirty());
            return false;
        }
        let Some(id) = core.shard.next_dirty() else {
            return false;
        };
        self.send(index, id);
        true
    }

    fn send(&mut self, index: usize, id: ConnectionId) {
        let Core {
            shard, connections, ..
        } = &mut self.cores[index];
        let Some(connection) = connections.iter_mut().find(|c| c.id == id) else {
            unreachable!("a shard names its own connections");
        };
        let is_impatient = self.mutant == Mutant::SendWhileAnnouncementsWait;
        if shard.must_defer_send(id) && !is_impatient {
            self.work.held_back += 1;
            return;
        }
        let Some(batch) = shard.take_batch(id) else {
            return;
        };
        assert!(connection.in_flight.is_none(), "one batch at a time");
        let wire = &mut self.wires[connection.client];
        let done = if self.clients[connection.client].fate == Fate::Here {
            transfer(shard, id, &batch, 0, wire, &mut self.rngs)
        } else {
            0
        };
        if done == batch.len() {
            shard.batch_finished(id, batch);
        } else {
            self.work.partial_sends += 1;
            connection.in_flight = Some((batch, done));
            shard.batch_delayed();
        }
    }

    /// Does what the shard asks its driver to do.
    pub(crate) fn obey(&mut self, index: usize) {
        let mut effects = std::mem::take(&mut self.cores[index].effects);
        self.cores[index].shard.take_effects(&mut effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Close(id, _) => self.begin_close(index, id),
                Effect::PauseReading(id) => self.connection(index, id).is_reading = false,
                Effect::ResumeReading(id) => {
                    let is_reading = self.mutant != Mutant::ForgetResume;
                    self.connection(index, id).is_reading = is_reading;
                }
                Effect::Arrived(id) => self.connection(index, id).moving = Moving::No,
                Effect::SendRemainder(to, rest) => self.post(to, Mail::Rest(rest)),
                Effect::Drain(_)
                | Effect::Check(..)
                | Effect::Link(..)
                | Effect::Compress(..)
                | Effect::StartFraming(..)
                | Effect::MeasureSendQueue(_)
                | Effect::Linked(_)
                | Effect::LoadAccount(_)
                | Effect::LameDuckDone
                | Effect::History(_)
                | Effect::AccountChanged(_)
                | Effect::File(_)
                | Effect::WalWrite(_)
                | Effect::WalJob(..) => {}
            }
        }
        self.cores[index].effects = effects;
        self.cores[index].shard.take_log();
    }

    fn connection(&mut self, index: usize, id: ConnectionId) -> &mut Connection {
        let mut connections = self.cores[index].connections.iter_mut();
        match connections.find(|connection| connection.id == id) {
            Some(connection) => connection,
            None => unreachable!("a shard names its own connections"),
        }
    }

    fn begin_close(&mut self, index: usize, id: ConnectionId) {
        let steps = self.steps;
        let connection = self.connection(index, id);
        connection.closing_since = Some(steps);
        connection.is_reading = true;
        connection.reaped.clear();
        let client = connection.client;
        let told_end = connection.told_end;
        let number = ClientNumber(client as u64 + 1);
        let mut slow_consumers = self.cores[index].shard.slow_consumers();
        let was_slow = slow_consumers.any(|slow| slow.number == number);
        if (was_slow || !told_end) && self.clients[client].fate == Fate::Left {
            // The server closed it while it was leaving: the rest of its bytes does not count.
            self.clients[client].fate = Fate::CutOff;
            self.oracle.gone(client, Fate::CutOff);
        }
    }

    /// Closes the sockets of ended sessions that have sent everything.
    fn release_closed(&mut self, index: usize) {
        let Core {
            shard, connections, ..
        } = &mut self.cores[index];
        let mut place = 0;
        while place < connections.len() {
            let connection = &mut connections[place];
            let id = connection.id;
            let is_done = match connection.closing_since {
                None => false,
                Some(_) if connection.moving == Moving::Arriving => false,
                Some(_) if self.clients[connection.client].fate != Fate::Here => true,
                Some(since) => shard.pending(id) == 0 || self.steps > since + FAREWELL_STEPS_MAX,
            };
            if !is_done {
                place += 1;
                continue;
            }
            if let Some((batch, _)) = connection.in_flight.take() {
                shard.batch_finished(id, batch);
            }
            let put_in = shard.outboxes().traffic(id.slot).messages;
            self.totals.into_outboxes += put_in;
            self.wires[connection.client].closed_by_server |=
                self.clients[connection.client].fate == Fate::Here;
            self.ended.push((connection.client, put_in));
            shard.release(id);
            // Bytes for a connection that is gone must do nothing.
            shard.receive(id, b"PUB a 1\r\nx\r\n");
            connections.swap_remove(place);
        }
    }

    fn check_memory(&self, index: usize) -> Checked {
        let core = &self.cores[index];
        for connection in &core.connections {
            let pending = core.shard.pending(connection.id);
            let max = self.knobs.pending_max + PAYLOAD_MAX + HEAD_MAX;
            if pending > max {
                let text = format!(
                    "shard {index} owes {pending} bytes to client {}",
                    connection.client
                );
                return broken(Promise::BoundedMemory, text);
            }
        }
        Ok(())
    }
}
