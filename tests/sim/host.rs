//! A server whose shards take whole turns: shards, lanes and sockets. The simulators of storage and
//! of clusters use it.

use crate::chance::{Rngs, chance, pick, range};
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use trunkline::base::clock::{MonoTime, WallClock};
use trunkline::base::ids::{ClientNumber, ConnectionId, ShardId};
use trunkline::base::rng::Rng;
use trunkline::base::secrets::Secrets;
use trunkline::jetstream::file_work::{FileCompletion, FileRequest};
use trunkline::lanes;
use trunkline::links::{Link, LinkEvent, LinkFamily, LinkInfo, ReplicaLinkInfo};
use trunkline::log::FileError;
use trunkline::model::ConnectionType;
use trunkline::router::SendBatch;
use trunkline::router::standby::SharedInterest;
use trunkline::session::close::CloseReason;
use trunkline::session::route::SendQueue;
use trunkline::session::session_move::{MoveError, MoveTarget};
use trunkline::session::settings::Settings;
use trunkline::shard::connection_move::{MoveRemainder, MovedSession};
use trunkline::shard::{Effect, Shard};
use trunkline::wal::{BatchWrite, WalJob, WalJobId};
use trunkline::wire::handshake::{Greeting, HandshakeInfo};

/// In the place of a socket's shard.
const UNDER_WAY: usize = usize::MAX;
const CLOSED: usize = usize::MAX - 1;

/// So few that one large message spends the budget of a turn.
const SEND_BYTES: usize = 16 * 1024;

#[derive(Debug, Default)]
pub(crate) struct Host {
    pub(crate) shards: Vec<Shard>,
    pub(crate) sockets: Vec<Socket>,
    /// By shard.
    mailboxes: Vec<VecDeque<Mail>>,
    /// By shard: the settings that it has not taken over yet.
    reloads: Vec<Option<Arc<Settings>>>,
    /// What the shards want of their disks.
    pub(crate) files: Vec<(usize, FileRequest)>,
    pub(crate) wal_work: Vec<(usize, WalWork)>,
    /// The replica links that the shards have asked for.
    pub(crate) wanted_links: Vec<(u64, [ShardId; 2])>,
    /// Connections so far.
    connections: u64,
    /// Clients that have moved.
    pub(crate) moves: u64,
    /// Links that have moved, by [`LinkFamily`].
    pub(crate) link_moves: [u64; 3],
    /// What the shards have logged, if that is kept.
    pub(crate) log: Option<Vec<String>>,
    is_stopping: bool,
}

/// Work for the write-ahead log of a shard.
#[derive(Debug)]
pub(crate) enum WalWork {
    Write(BatchWrite),
    Job(WalJobId, WalJob),
}

/// The connection of a client, or of another server.
#[derive(Debug)]
pub(crate) struct Socket {
    shard: usize,
    id: ConnectionId,
    number: ClientNumber,
    /// `None` for a client, and for a replica link.
    family: Option<LinkFamily>,
    /// The last shard that has had it.
    pub(crate) last_shard: ShardId,
    pub(crate) to_server: VecDeque<u8>,
    pub(crate) to_client: Vec<u8>,
    /// How many bytes `to_client` takes.
    pub(crate) room: usize,
    /// A batch that has not fitted, and how much of it is done.
    in_flight: Option<(SendBatch, usize)>,
    is_reading: bool,
    moving: Moving,
    /// The other end has closed it. The server learns that after the last byte.
    pub(crate) has_ended: bool,
    /// The server may close it before that.
    pub(crate) may_be_closed: bool,
    /// Its shard waits for [`Host::answer_for_kernel`].
    is_measured: bool,
}

impl Socket {
    pub(crate) fn is_closed(&self) -> bool {
        self.shard == CLOSED
    }

    fn is_quiet(&self) -> bool {
        let is_idle = self.to_server.is_empty()
            && self.to_client.is_empty()
            && self.in_flight.is_none()
            && self.moving == Moving::No
            && self.is_reading
            && !self.has_ended;
        is_idle || self.is_closed()
    }

    /// Goes on with the batch in flight, as far as there is room.
    fn fill(&mut self, shard: &mut Shard) {
        let Some((batch, done)) = self.in_flight.take() else {
            return;
        };
        let before = self.to_client.len();
        for slice in batch.slices(done) {
            let room = self.room.saturating_sub(self.to_client.len());
            (self.to_client).extend_from_slice(&slice[..slice.len().min(room)]);
        }
        let count = self.to_client.len() - before;
        if count > 0 {
            shard.batch_progressed(self.id, count);
        }
        if done + count == batch.len() {
            shard.batch_finished(self.id, batch)
        } else {
            self.in_flight = Some((batch, done + count));
        }
    }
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
    Files(FileCompletion),
    Wal(WalWork, Result<(), FileError>),
    Connection(usize, Box<MovedSession>),
    Rest(Box<MoveRemainder>),
}

fn is_idle(shard: &Shard) -> bool {
    !shard.has_arrivals()
        && !shard.has_output()
        && !shard.is_congested()
        && !shard.has_jobs()
        && !shard.has_effects()
}

impl Host {
    /// Begins with new shards. What the kernel has of the sockets stays.
    pub(crate) fn begin(
        &mut self,
        settings: &Settings,
        shards: u8,
        now: MonoTime,
        rngs: &mut Rngs,
    ) {
        self.is_stopping = false;
        self.wal_work.clear();
        let parcels = range(&mut rngs.faults, 1, 6) as usize;
        self.mailboxes = (0..shards).map(|_| VecDeque::new()).collect();
        self.reloads = vec![None; shards.into()];
        let shared = SharedInterest::new(ShardId(1));
        let shard = |lanes| {
            let secrets = Secrets::from_seed(rngs.faults.next_u64());
            let mut shard = Shard::new(settings.clone(), lanes, secrets).in_standby(shared.clone());
            shard.set_now(now);
            shard
        };
        self.shards = lanes::build(shards, parcels)
            .into_iter()
            .map(shard)
            .collect();
    }

    /// Closes all connections. The shards go on while they have work on files.
    pub(crate) fn shut_down(&mut self, now: MonoTime) {
        self.is_stopping = true;
        for socket in &mut self.sockets {
            socket.to_server.clear();
            socket.moving = Moving::No;
        }
        for shard in &mut self.shards {
            shard.set_budget(u32::MAX);
            (0..3).for_each(|_| shard.drain_lanes(|| now));
            shard.shut_down();
        }
    }

    /// Each shard takes over these settings in one of its next turns.
    pub(crate) fn reload(&mut self, settings: &Arc<Settings>) {
        assert!(!self.is_reloading(), "one reload follows another");
        self.reloads.fill(Some(Arc::clone(settings)));
    }

    pub(crate) fn is_reloading(&self) -> bool {
        self.reloads.iter().any(Option::is_some) || self.shards.iter().any(Shard::is_reloading)
    }

    pub(crate) fn set_wall_clock(&mut self, wall: WallClock) {
        for shard in &mut self.shards {
            shard.set_wall_clock(wall);
        }
    }

    /// Connects a client, or connects it again. `says` are its first words.
    pub(crate) fn connect(&mut self, socket: usize, says: &str, rngs: &mut Rngs) {
        let shard = self.some_shard(rngs);
        self.connections += 1;
        let number = ClientNumber(self.connections);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = self.shards[shard].connect(number, address);
        self.plug(socket, shard, id, number);
        self.sockets[socket].to_server.extend(says.bytes());
    }

    /// Connects an MQTT client. Returns its socket.
    pub(crate) fn connect_device(&mut self, rngs: &mut Rngs) -> usize {
        let index = self.some_shard(rngs);
        self.connections += 1;
        let number = ClientNumber(self.connections);
        let shard = &mut self.shards[index];
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = shard.admit(number, address, ConnectionType::Mqtt);
        shard.greet(id, Greeting::PLAIN);
        shard.open(id, HandshakeInfo::default());
        let socket = self.sockets.len();
        self.plug(socket, index, id, number);
        self.sockets[socket].may_be_closed = true;
        socket
    }

    /// Takes in a link to another server.
    pub(crate) fn adopt(&mut self, socket: usize, info: LinkInfo) {
        let Link { number, shard } = info.link;
        let family = info.kind().family();
        let id = self.shards[shard.index()].adopt_link(info);
        self.plug(socket, shard.index(), id, number);
        self.sockets[socket].family = Some(family);
    }

    /// Takes in a replica link. Returns its socket.
    pub(crate) fn adopt_replica_link(&mut self, info: ReplicaLinkInfo) -> usize {
        let Link { number, shard } = info.link;
        let socket = self.sockets.len();
        let id = self.shards[shard.index()].adopt_replica_link(info);
        self.plug(socket, shard.index(), id, number);
        self.sockets[socket].may_be_closed = true;
        socket
    }

    /// Takes in a leaf node that has dialled, and says `connect`. Returns its socket.
    pub(crate) fn accept_leaf(&mut self, link: Link, connect: &[u8]) -> usize {
        let socket = self.sockets.len();
        let shard = &mut self.shards[link.shard.index()];
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = shard.admit(link.number, address, ConnectionType::Leafnode);
        shard.greet(id, Greeting::PLAIN);
        shard.open(id, HandshakeInfo::default());
        self.plug(socket, link.shard.index(), id, link.number);
        self.sockets[socket].family = Some(LinkFamily::Leafs);
        self.sockets[socket].to_server.extend(connect);
        socket
    }

    fn plug(&mut self, socket: usize, shard: usize, id: ConnectionId, number: ClientNumber) {
        let new = Socket {
            shard,
            id,
            number,
            family: None,
            last_shard: self.shards[shard].id(),
            to_server: VecDeque::new(),
            to_client: Vec::new(),
            room: usize::MAX,
            in_flight: None,
            is_reading: true,
            moving: Moving::No,
            has_ended: false,
            may_be_closed: false,
            is_measured: false,
        };
        match self.sockets.get_mut(socket) {
            Some(old) => *old = new,
            None => self.sockets.push(new),
        }
    }

    /// Says how many bytes each connection to another server takes. Their numbers lie above those
    /// of clients.
    pub(crate) fn set_room_of_links(&mut self, room: usize) {
        let is_link = |socket: &&mut Socket| socket.number.0 > self.connections;
        for socket in self.sockets.iter_mut().filter(is_link) {
            socket.room = room;
        }
    }

    /// Tells a link what its kernel sees, if it has asked. No kernel here has a backlog.
    pub(crate) fn answer_for_kernel(&mut self, socket: usize, silence: Duration, is_unacked: bool) {
        let socket = &mut self.sockets[socket];
        if let Some(shard) = self.shards.get_mut(socket.shard)
            && std::mem::take(&mut socket.is_measured)
        {
            let queue = SendQueue {
                silence,
                is_unacked,
                ..SendQueue::default()
            };
            shard.handle_send_queue(socket.id, queue);
        }
    }

    fn some_shard(&self, rngs: &mut Rngs) -> usize {
        let count = u32::try_from(self.shards.len()).expect("few shards");
        rngs.schedule.below(count) as usize
    }

    pub(crate) fn some_turn(&mut self, now: MonoTime, rngs: &mut Rngs) {
        let shard = self.some_shard(rngs);
        self.turn(shard, now, rngs);
    }

    pub(crate) fn all_turns(&mut self, now: MonoTime, rngs: &mut Rngs) {
        (0..self.shards.len()).for_each(|shard| self.turn(shard, now, rngs));
    }

    /// A disk has done an order.
    pub(crate) fn file_done(&mut self, shard: usize, done: FileCompletion) {
        self.mailboxes[shard].push_back(Mail::Files(done));
    }

    pub(crate) fn wal_done(&mut self, shard: usize, work: WalWork, result: Result<(), FileError>) {
        self.mailboxes[shard].push_back(Mail::Wal(work, result));
    }

    /// Whether a further turn would do something, although no time passes and no socket is read.
    pub(crate) fn has_work(&self) -> bool {
        let has_bytes = |socket: &Socket| socket.is_reading && !socket.to_server.is_empty();
        !self.mailboxes.iter().all(VecDeque::is_empty)
            || !self.shards.iter().all(is_idle)
            || self.sockets.iter().any(has_bytes)
    }

    /// Whether nothing is on its way. Only the time may bring something new.
    pub(crate) fn is_quiet(&self) -> bool {
        self.mailboxes.iter().all(VecDeque::is_empty)
            && self.shards.iter().all(is_idle)
            && self.reloads.iter().all(Option::is_none)
            && self.sockets.iter().all(Socket::is_quiet)
    }

    /// The shards and the socket that keep it from being quiet.
    pub(crate) fn unrest(&self) -> String {
        let busy = self.shards.iter().filter(|it| !is_idle(it));
        let busy: Vec<ShardId> = busy.map(Shard::id).collect();
        let socket = self.sockets.iter().find(|it| !it.is_quiet());
        format!("{busy:?} {socket:?}")
    }

    /// Whether a shard has something to do at this time.
    pub(crate) fn is_due(&self, now: MonoTime) -> bool {
        let mut deadlines = self.shards.iter().filter_map(Shard::deadline);
        deadlines.any(|deadline| deadline <= now)
    }

    /// Lets a client move to another shard.
    pub(crate) fn perhaps_move(&mut self, client: usize, rngs: &mut Rngs) {
        let to = ShardId(u8::try_from(self.some_shard(rngs)).expect("few shards"));
        let socket = &self.sockets[client];
        if socket.moving == Moving::No && !socket.has_ended {
            self.begin_move(client, to);
        }
    }

    /// Lets a link move to another shard. It may still wait for its shard, or be broken already.
    pub(crate) fn perhaps_move_link(&mut self, rng: &mut Rng) {
        let is_free = |it: &Socket| it.family.is_some() && it.moving == Moving::No;
        let all = self.sockets.iter().enumerate();
        let free = all.filter(|(_, it)| is_free(it) && !it.is_closed());
        let free: Vec<usize> = free.map(|(socket, _)| socket).collect();
        if !free.is_empty() {
            let to = pick(rng, &self.shards).id();
            self.begin_move(*pick(rng, &free), to);
        }
    }

    fn begin_move(&mut self, socket: usize, to: ShardId) {
        let socket = &mut self.sockets[socket];
        let mover = match socket.family {
            Some(LinkFamily::Routes) => MoveTarget::Route(socket.number),
            _ => MoveTarget::Connection(socket.number),
        };
        if self.shards[socket.shard].find_movable(mover, to) == Ok(socket.id) {
            socket.moving = Moving::To(to);
        }
    }

    fn grant(&mut self, shard: usize, rngs: &mut Rngs) {
        let steps = range(&mut rngs.faults, 1, 4_000);
        self.shards[shard].set_budget(steps);
    }

    /// One turn, as docs/internals/architecture.md has it.
    pub(crate) fn turn(&mut self, index: usize, now: MonoTime, rngs: &mut Rngs) {
        self.shards[index].set_now(now);
        self.shards[index].set_send_budget(SEND_BYTES);
        self.grant(index, rngs);
        let shard = &mut self.shards[index];
        let defers_input = shard.defers_input();
        shard.start_drain(|| now);
        while shard.drain_next() {}
        self.grant(index, rngs);
        if let Some(settings) = self.reloads[index].take_if(|_| chance(&mut rngs.reloads, 30)) {
            self.shards[index].reload(settings);
        }
        self.open_mail(index);
        // What comes during a drain is later than it.
        for client in 0..self.sockets.len() {
            if self.sockets[client].shard == index && !defers_input {
                self.hand_in(client, now, rngs);
            }
        }
        self.grant(index, rngs);
        let shard = &mut self.shards[index];
        shard.run_timers();
        shard.run_jobs();
        shard.push_parcels(|| now);
        self.hand_over(index, rngs);
        self.send_all(index);
        self.obey(index);
        self.shards[index].check_invariants();
        let records = self.shards[index].take_log();
        if let Some(log) = &mut self.log {
            log.extend(records.into_iter().map(|record| record.text));
        }
    }

    fn open_mail(&mut self, index: usize) {
        while let Some(mail) = self.mailboxes[index].pop_front() {
            let shard = &mut self.shards[index];
            match mail {
                Mail::Files(done) => shard.handle_file_done(done),
                Mail::Wal(WalWork::Write(write), result) => shard.handle_wal_written(write, result),
                Mail::Wal(WalWork::Job(id, _), result) => shard.handle_wal_job_done(id, result),
                Mail::Rest(_) | Mail::Connection(..) if self.is_stopping => {}
                Mail::Rest(rest) => shard.complete_move(rest),
                Mail::Connection(client, session) => match shard.arrive(session) {
                    Ok(id) => {
                        let socket = &mut self.sockets[client];
                        socket.shard = index;
                        socket.id = id;
                        socket.last_shard = shard.id();
                        socket.is_reading = true;
                    }
                    Err(session) => {
                        assert!(self.reloads[index].is_some(), "it waits for a reload");
                        return self.mailboxes[index].push_front(Mail::Connection(client, session));
                    }
                },
            }
        }
    }

    fn hand_in(&mut self, client: usize, now: MonoTime, rngs: &mut Rngs) {
        let Socket {
            shard,
            id,
            to_server,
            is_reading,
            moving,
            has_ended,
            ..
        } = &mut self.sockets[client];
        let shard = &mut self.shards[*shard];
        let is_here = *is_reading && *moving != Moving::Arriving;
        if to_server.is_empty() && is_here && *has_ended {
            shard.hang_up(*id, CloseReason::ClientClosed);
        }
        if to_server.is_empty() || !is_here || shard.is_congested() || shard.budget().is_spent() {
            return;
        }
        let count = u32::try_from(to_server.len()).expect("short texts");
        let some = 1 + if chance(&mut rngs.kernel, 60) {
            count - 1
        } else {
            rngs.kernel.below(count)
        };
        let taken = shard.receive(*id, &to_server.make_contiguous()[..some as usize]);
        to_server.drain(..taken);
        let index = self.sockets[client].shard;
        while let Some(heavy) = self.shards[index].next_heavy() {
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
            let departure = match socket.in_flight {
                Some(_) => Err(MoveError::Busy),
                None => shard.depart(socket.id, to),
            };
            match departure {
                Ok(session) => {
                    socket.moving = Moving::Arriving;
                    // No shard has it until it has arrived.
                    socket.shard = UNDER_WAY;
                    self.mailboxes[to.index()].push_back(Mail::Connection(client, session));
                }
                Err(_) if chance(&mut rngs.moves, 10) => socket.moving = Moving::No,
                Err(_) => {}
            }
        }
    }

    fn send_all(&mut self, index: usize) {
        for socket in self.sockets.iter_mut().filter(|it| it.shard == index) {
            socket.fill(&mut self.shards[index]);
        }
        while self.shards[index].may_send()
            && let Some(id) = self.shards[index].next_dirty()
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
        if !shard.must_defer_send(id)
            && let Some(batch) = shard.take_batch(id)
        {
            socket.in_flight = Some((batch, 0));
            socket.fill(shard);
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
                Effect::Close(id, _) if self.is_stopping => self.shards[index].release(id),
                Effect::Close(id, reason) => {
                    let socket = socket(id).expect("its own");
                    let heard = String::from_utf8_lossy(&socket.to_client);
                    assert!(
                        socket.has_ended || socket.may_be_closed,
                        "the server closes a connection: {reason}: {heard}"
                    );
                    socket.shard = CLOSED;
                    socket.moving = Moving::No;
                    socket.is_reading = true;
                    socket.to_client.clear();
                    socket.to_server.clear();
                    if let Some((batch, _)) = socket.in_flight.take() {
                        self.shards[index].batch_finished(id, batch);
                    }
                    self.shards[index].release(id);
                }
                Effect::PauseReading(id) => {
                    // It may have left for another shard in this turn.
                    if let Some(socket) = socket(id) {
                        socket.is_reading = false;
                    }
                }
                Effect::ResumeReading(id) | Effect::Linked(id) => {
                    if let Some(socket) = socket(id) {
                        socket.is_reading = true;
                    }
                }
                Effect::MeasureSendQueue(id) => {
                    if let Some(socket) = socket(id) {
                        socket.is_measured = true;
                    }
                }
                Effect::Arrived(id) => {
                    // A newer link may have replaced it in this turn.
                    if let Some(socket) = socket(id) {
                        socket.moving = Moving::No;
                        match socket.family {
                            Some(family) => self.link_moves[family as usize] += 1,
                            None => self.moves += 1,
                        }
                    }
                }
                Effect::SendRemainder(to, rest) => {
                    self.mailboxes[to.index()].push_back(Mail::Rest(rest));
                }
                Effect::File(work) => self.files.push((index, work)),
                Effect::WalWrite(write) => self.wal_work.push((index, WalWork::Write(write))),
                Effect::WalJob(id, it) => self.wal_work.push((index, WalWork::Job(id, it))),
                Effect::Link(_, LinkEvent::ReplicaLinkRequested(name, shards)) => {
                    self.wanted_links.push((name, shards))
                }
                Effect::Drain(_)
                | Effect::Check(..)
                | Effect::Link(..)
                | Effect::Compress(..)
                | Effect::StartFraming(..)
                | Effect::LoadAccount(_)
                | Effect::LameDuckDone
                | Effect::History(_)
                | Effect::AccountChanged(_) => {}
            }
        }
    }
}
