//! The server in the simulator: shards, lanes, sockets and disks. It can die between any two turns,
//! and begins again with what is on its disks.

use super::disks::{Disks, End, Found};
use super::mutants::Mutant;
use crate::chance::{Rngs, chance, pick, range};
use crate::settings::settings_with_streams;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use trunkline::base::clock::{Now, WallClock};
use trunkline::base::ids::{ClientNumber, ConnectionId, ShardId};
use trunkline::base::secrets::Secrets;
use trunkline::mesh;
use trunkline::session::role::FileDone;
use trunkline::session::settings::Settings;
use trunkline::shard::moving::{MovedSession, Moves, Rest};
use trunkline::shard::{Effect, Shard, Streams, home_of};

#[derive(Debug)]
pub(super) struct Server {
    shards: Vec<Shard>,
    /// By client.
    pub(super) sockets: Vec<Socket>,
    /// By shard.
    mailboxes: Vec<VecDeque<Mail>>,
    pub(super) disks: Disks,
    settings: Settings,
    /// Connections so far.
    connections: u64,
    /// Connections that have moved.
    pub(super) moves: u64,
}

/// The connection of a client.
#[derive(Debug)]
pub(super) struct Socket {
    shard: usize,
    id: ConnectionId,
    number: ClientNumber,
    pub(super) to_server: VecDeque<u8>,
    pub(super) to_client: Vec<u8>,
    is_reading: bool,
    moving: Moving,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moving {
    No,
    /// It is to leave for this shard.
    To(ShardId),
    /// Its session is on the way, or the rest of its outbox.
    Arriving,
}

/// What comes to a shard besides parcels.
#[derive(Debug)]
enum Mail {
    Files(FileDone),
    Connection(usize, Box<MovedSession>),
    Rest(Box<Rest>),
}

/// What all clients send first.
const CONNECT: &str =
    "CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true,\"protocol\":1}\r\n";

impl Server {
    pub(super) fn new(seed: u64, mutant: Mutant, cache_bytes_max: u64) -> Server {
        Server {
            shards: Vec::new(),
            sockets: Vec::new(),
            mailboxes: Vec::new(),
            disks: Disks::new(seed, mutant),
            settings: settings_with_streams(cache_bytes_max),
            connections: 0,
            moves: 0,
        }
    }

    /// Ends the server. What the kernel has of its sockets stays.
    pub(super) fn end(&mut self, how: End) {
        self.shards.clear();
        self.mailboxes.clear();
        self.disks.crash(how);
    }

    /// Begins anew, with another number of shards. Returns why streams are left out.
    pub(super) fn begin(
        &mut self,
        wall: WallClock,
        now: Now,
        crashes: u32,
        rngs: &mut Rngs,
    ) -> Vec<String> {
        let (found, mut refused) = self.disks.recover(crashes);
        let count = *pick(&mut rngs.faults, &[1, 2, 2, 3]);
        let parcels = range(&mut rngs.faults, 1, 6) as usize;
        self.mailboxes = (0..count).map(|_| VecDeque::new()).collect();
        let settings = &self.settings;
        let shard = |mesh| {
            let secrets = Secrets::from_seed(rngs.faults.next_u64());
            let mut shard = Shard::new(settings.clone(), mesh, secrets);
            shard.set_wall_clock(wall);
            shard.set_now(now);
            shard
        };
        self.shards = mesh::build(count, parcels).into_iter().map(shard).collect();
        refused.extend(found.into_iter().filter_map(|found| self.restore(found)));
        // The server accepts clients when every shard has had a turn.
        for index in 0..self.shards.len() {
            self.turn(index, now, rngs);
            while self.shards[index].has_chores() && !self.shards[index].is_congested() {
                self.turn(index, now, rngs);
            }
        }
        refused
    }

    fn restore(&mut self, (directory, restored): Found) -> Option<String> {
        let home = home_of(&directory.account, self.shards.len()).index();
        let result = Streams::of(&mut self.shards[home]).restore(&directory, restored);
        let why = result.err()?;
        Some(format!("{} is left out: {why}", directory.stream))
    }

    pub(super) fn set_wall_clock(&mut self, wall: WallClock) {
        for shard in &mut self.shards {
            shard.set_wall_clock(wall);
        }
    }

    /// Connects a client, or connects it again. `says` are its first words.
    pub(super) fn connect(&mut self, client: usize, says: &str, rngs: &mut Rngs) {
        let shard = self.some_shard(rngs);
        self.connections += 1;
        let number = ClientNumber(self.connections);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let socket = Socket {
            shard,
            id: self.shards[shard].connect(number, address),
            number,
            to_server: CONNECT.bytes().chain(says.bytes()).collect(),
            to_client: Vec::new(),
            is_reading: true,
            moving: Moving::No,
        };
        match self.sockets.get_mut(client) {
            Some(old) => *old = socket,
            None => self.sockets.push(socket),
        }
    }

    fn some_shard(&self, rngs: &mut Rngs) -> usize {
        let count = u32::try_from(self.shards.len()).expect("few shards");
        rngs.schedule.below(count) as usize
    }

    pub(super) fn some_turn(&mut self, now: Now, rngs: &mut Rngs) {
        let shard = self.some_shard(rngs);
        self.turn(shard, now, rngs);
    }

    pub(super) fn all_turns(&mut self, now: Now, rngs: &mut Rngs) {
        (0..self.shards.len()).for_each(|shard| self.turn(shard, now, rngs));
    }

    /// A disk does one order.
    pub(super) fn work_on_disk(&mut self) {
        if let Some((shard, done)) = self.disks.work() {
            self.mailboxes[shard].push_back(Mail::Files(done));
        }
    }

    pub(super) fn has_chores(&self) -> bool {
        self.shards.iter().any(Shard::has_chores)
    }

    pub(super) fn cache_bytes(&self) -> u64 {
        self.settings.capacity.cache.used()
    }

    /// Whether nothing is on its way. Only the time may bring something new.
    pub(super) fn is_quiet(&self) -> bool {
        let is_idle = |shard: &Shard| {
            !shard.has_arrivals()
                && !shard.has_output()
                && !shard.is_congested()
                && !shard.has_chores()
                && !shard.has_effects()
        };
        let has_nothing = |socket: &Socket| {
            socket.to_server.is_empty()
                && socket.to_client.is_empty()
                && socket.moving == Moving::No
                && socket.is_reading
        };
        !self.disks.are_busy()
            && self.mailboxes.iter().all(VecDeque::is_empty)
            && self.shards.iter().all(is_idle)
            && self.sockets.iter().all(has_nothing)
    }

    /// Whether a shard has something to do at this time.
    pub(super) fn is_due(&self, now: Now) -> bool {
        let mut deadlines = self.shards.iter().filter_map(Shard::deadline);
        deadlines.any(|deadline| deadline <= now)
    }

    /// Lets a connection move to another shard.
    pub(super) fn perhaps_move(&mut self, client: usize, rngs: &mut Rngs) {
        let to = ShardId(u8::try_from(self.some_shard(rngs)).expect("few shards"));
        let socket = &mut self.sockets[client];
        if socket.moving != Moving::No {
            return;
        }
        let shard = &mut self.shards[socket.shard];
        if Moves::of(shard).find(socket.number, to) == Ok(socket.id) {
            socket.moving = Moving::To(to);
        }
    }

    fn grant(&mut self, shard: usize, rngs: &mut Rngs) {
        let steps = range(&mut rngs.faults, 1, 4_000);
        self.shards[shard].grant(steps);
    }

    /// One turn, as docs/architecture.md has it.
    fn turn(&mut self, index: usize, now: Now, rngs: &mut Rngs) {
        self.shards[index].set_now(now);
        self.grant(index, rngs);
        let shard = &mut self.shards[index];
        let was_draining = shard.is_draining();
        shard.begin_drain(|| now);
        while shard.drain_next() {}
        self.grant(index, rngs);
        self.open_mail(index);
        // What comes during a drain is later than it.
        for client in 0..self.sockets.len() {
            if self.sockets[client].shard == index && !was_draining {
                self.hand_in(client, now, rngs);
            }
        }
        self.grant(index, rngs);
        let shard = &mut self.shards[index];
        shard.run_timers();
        shard.run_chores();
        shard.push_parcels(|| now);
        self.hand_over(index, rngs);
        self.send_all(index);
        self.obey(index);
        self.shards[index].take_log();
    }

    fn open_mail(&mut self, index: usize) {
        while let Some(mail) = self.mailboxes[index].pop_front() {
            let shard = &mut self.shards[index];
            match mail {
                Mail::Files(done) => Streams::of(shard).file_done(done),
                Mail::Rest(rest) => Moves::of(shard).complete(rest),
                Mail::Connection(client, session) => {
                    let id = Moves::of(shard).arrive(session).expect("equal settings");
                    let socket = &mut self.sockets[client];
                    (socket.shard, socket.id) = (index, id);
                    socket.is_reading = true;
                }
            }
        }
    }

    fn hand_in(&mut self, client: usize, now: Now, rngs: &mut Rngs) {
        let Socket {
            shard,
            id,
            to_server,
            is_reading,
            moving,
            ..
        } = &mut self.sockets[client];
        let shard = &mut self.shards[*shard];
        let is_here = *is_reading && *moving != Moving::Arriving;
        if to_server.is_empty() || !is_here || shard.is_congested() || shard.budget().is_spent() {
            return;
        }
        let count = u32::try_from(to_server.len()).expect("short texts");
        let some = 1 + match chance(&mut rngs.kernel, 60) {
            true => count - 1,
            false => rngs.kernel.below(count),
        };
        let taken = shard.receive(*id, &to_server.make_contiguous()[..some as usize]);
        to_server.drain(..taken);
        let index = self.sockets[client].shard;
        while let Some(heavy) = self.shards[index].sends().next_heavy() {
            self.shards[index].push_parcels(|| now);
            if self.shards[index].may_send() {
                self.send(index, heavy);
            }
        }
    }

    /// Lets connections leave, between parcels and sends.
    fn hand_over(&mut self, index: usize, rngs: &mut Rngs) {
        for client in 0..self.sockets.len() {
            let socket = &mut self.sockets[client];
            let Moving::To(to) = socket.moving else {
                continue;
            };
            let shard = &mut self.shards[index];
            if socket.shard != index || !shard.may_send() {
                continue;
            }
            match Moves::of(shard).depart(socket.id, to) {
                Ok(session) => {
                    socket.moving = Moving::Arriving;
                    // No shard has it until it has arrived.
                    socket.shard = usize::MAX;
                    self.mailboxes[to.index()].push_back(Mail::Connection(client, session));
                }
                Err(_) if chance(&mut rngs.moves, 10) => socket.moving = Moving::No,
                Err(_) => {}
            }
        }
    }

    fn send_all(&mut self, index: usize) {
        while self.shards[index].may_send()
            && let Some(id) = self.shards[index].sends().next_dirty()
        {
            self.send(index, id);
        }
    }

    fn send(&mut self, index: usize, id: ConnectionId) {
        let shard = &mut self.shards[index];
        let mut sockets = self.sockets.iter_mut();
        let Some(socket) = sockets.find(|socket| socket.shard == index && socket.id == id) else {
            unreachable!("a shard names its own connections");
        };
        if !shard.sends().holds_back(id)
            && let Some(batch) = shard.sends().take_batch(id)
        {
            for slice in batch.slices(0) {
                socket.to_client.extend_from_slice(slice);
            }
            shard.sends().batch_progressed(id, batch.len());
            shard.sends().batch_finished(id, batch);
        }
    }

    /// Does what the shard asks for.
    fn obey(&mut self, index: usize) {
        let mut effects = Vec::new();
        self.shards[index].take_effects(&mut effects);
        for effect in effects {
            let mut sockets = self.sockets.iter_mut();
            let mut socket = |id| sockets.find(|one| one.shard == index && one.id == id);
            match effect {
                Effect::Close(id, _) => {
                    let heard = socket(id).map(|socket| socket.to_client.clone());
                    let heard = heard.unwrap_or_default();
                    let heard = String::from_utf8_lossy(&heard);
                    panic!("the server closes a connection: {heard}");
                }
                Effect::PauseReading(id) => {
                    socket(id).expect("its own").is_reading = false;
                }
                Effect::ResumeReading(id) => {
                    socket(id).expect("its own").is_reading = true;
                }
                Effect::Arrived(id) => {
                    socket(id).expect("its own").moving = Moving::No;
                    self.moves += 1;
                }
                Effect::SendRest(to, rest) => {
                    self.mailboxes[to.index()].push_back(Mail::Rest(rest));
                }
                Effect::File(work) => self.disks.submit(index, work),
                Effect::Drain(_)
                | Effect::Check(..)
                | Effect::Link(..)
                | Effect::Deserted
                | Effect::AccountChanged(_) => {}
            }
        }
    }
}

/// The time that the clients' watches show.
pub(super) fn wall_clock(seconds: u64, now: Now) -> WallClock {
    WallClock::showing(Duration::from_secs(seconds), now)
}
