//! The replica links between the shards of two servers. One opens some time after a shard has
//! asked for it, while the two have a route, and it ends with that route or by itself.

use super::wiretap::{self, Wiretap};
use crate::chance::{Rngs, chance};
use crate::storage::rules::Checked;
use crate::storage::server::Server;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{ClientNumber, ShardId};
use trunkline::consensus::Peer;
use trunkline::consensus::link::Tap;
use trunkline::links::{Link, ReplicaLinkInfo};

#[derive(Debug, Default)]
pub(super) struct ReplicaLinks {
    open: Vec<Connection>,
    /// The servers and the shards of the links that have been asked for.
    wanted: Vec<[(usize, ShardId); 2]>,
    made: u64,
}

/// How the route between two servers is, for what the first one sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Down,
    Stalled,
    Open,
}

#[derive(Debug)]
struct Connection {
    ends: [End; 2],
    is_cut: bool,
    /// The network drops its packets, and tells neither end.
    is_forgotten: bool,
}

#[derive(Debug)]
struct End {
    server: usize,
    shard: ShardId,
    boot: u32,
    socket: usize,
    tap: Tap,
    /// Bytes on a slow path, with their arrival times. They go on to `sent` then.
    delayed: VecDeque<(MonoTime, Vec<u8>)>,
    sent: VecDeque<u8>,
    /// When its kernel has last had a packet of the other one.
    packet_at: MonoTime,
}

impl ReplicaLinks {
    /// Breaks some of the links of two servers, and silently drops some others.
    pub(super) fn cut(&mut self, one: usize, other: usize, rngs: &mut Rngs) {
        for link in &mut self.open {
            let servers = link.ends.each_ref().map(|end| end.server);
            let is_theirs = servers == [one, other] || servers == [other, one];
            link.is_cut |= is_theirs && chance(&mut rngs.faults, 50);
            link.is_forgotten |= is_theirs && chance(&mut rngs.faults, 50);
        }
    }

    /// The ends of forgotten links learn of that.
    pub(super) fn heal(&mut self) {
        for link in &mut self.open {
            link.is_cut |= link.is_forgotten;
        }
    }

    /// Opens links, and carries some bytes on each. Returns whether any can move.
    pub(super) fn step(
        &mut self,
        servers: &mut [Server],
        route: impl Fn(usize, usize) -> Route,
        wiretap: &mut Wiretap,
        now: MonoTime,
        rngs: &mut Rngs,
    ) -> Checked<bool> {
        self.take_requests(servers);
        let mut is_busy = !self.wanted.is_empty();
        if is_busy && chance(&mut rngs.kernel, 30) {
            let ends @ [(one, _), (other, _)] = self.wanted.remove(0);
            if [route(one, other), route(other, one)] == [Route::Open; 2] {
                self.connect(ends, servers);
            }
        }
        for link in &mut self.open {
            let one = link.ends[0].server;
            let other = link.ends[1].server;
            let routes = [route(one, other), route(other, one)];
            for side in 0..2 {
                link.is_cut |= routes[side] == Route::Down;
                link.take_sent(side, servers, wiretap, now)?;
                link.ends[side].release_delayed(now);
                let passes = |side: usize| routes[side] == Route::Open && !link.is_forgotten;
                let is_dark = servers[link.ends[1 - side].server].is_dark;
                let sends = passes(side);
                let hears = passes(1 - side) && !is_dark;
                link.ends[side].measure(sends, hears, servers, now);
                if link.is_cut || sends {
                    is_busy |= link.carry(side, servers, rngs);
                }
            }
        }
        let is_held = |link: &Connection| link.ends.iter().any(|end| end.is_open(servers));
        self.open.retain(is_held);
        Ok(is_busy)
    }

    fn take_requests(&mut self, servers: &mut [Server]) {
        for one in 0..servers.len() {
            for (name, [own, theirs]) in std::mem::take(&mut servers[one].host.wanted_links) {
                let is_it = |it: &Server| Peer::named(&it.name).0 == name && it.is_up();
                if let Some(other) = servers.iter().position(is_it) {
                    let theirs = ShardId(theirs.0 % shards_of(&servers[other]));
                    self.wanted.push([(one, own), (other, theirs)]);
                }
            }
        }
    }

    fn connect(&mut self, ends: [(usize, ShardId); 2], servers: &mut [Server]) {
        let exists = |(server, shard): &(usize, ShardId)| shard.0 < shards_of(&servers[*server]);
        let is_it = |link: &Connection| {
            let mut own = link.ends.iter();
            own.all(|end| ends.contains(&(end.server, end.shard)) && end.is_open(servers))
        };
        if !ends.iter().all(exists) || self.open.iter().any(is_it) {
            return;
        }
        // A server closes the link that a new one replaces.
        for old in &mut self.open {
            old.is_cut |= old
                .ends
                .iter()
                .all(|end| ends.contains(&(end.server, end.shard)));
        }
        self.made += 1;
        let ends = [0, 1].map(|side| {
            let (server, shard) = ends[side];
            let (other, remote_shard) = ends[1 - side];
            let info = ReplicaLinkInfo {
                link: Link {
                    number: ClientNumber(u64::MAX / 2 - self.made),
                    shard,
                },
                address: ([127, 0, 0, 1], 6222).into(),
                server_name: servers[other].name.clone(),
                remote_shard,
                remote_shard_count: shards_of(&servers[other]),
                round_trip: Duration::ZERO,
            };
            End {
                server,
                shard,
                boot: servers[server].boot,
                socket: servers[server].host.adopt_replica_link(info),
                tap: Tap::default(),
                delayed: VecDeque::new(),
                sent: VecDeque::new(),
                packet_at: MonoTime::ZERO,
            }
        });
        self.open.push(Connection {
            ends,
            is_cut: false,
            is_forgotten: false,
        });
    }
}

impl Connection {
    fn take_sent(
        &mut self,
        side: usize,
        servers: &mut [Server],
        tap: &mut Wiretap,
        now: MonoTime,
    ) -> Checked {
        let other = self.ends[1 - side].server;
        let end = &mut self.ends[side];
        if !end.is_open(servers)
            || servers[end.server].host.sockets[end.socket]
                .to_client
                .is_empty()
        {
            return Ok(());
        }
        let receiver = Peer::named(&servers[other].name);
        let sent = std::mem::take(&mut servers[end.server].host.sockets[end.socket].to_client);
        let mut rest = &sent[..];
        while let Some((to, frame)) = end.tap.next_frame(&mut rest).expect("well formed") {
            let message = wiretap::as_message(receiver, to, &frame);
            tap.hear(&message, end.server, end.boot, now)?;
        }
        let latency = servers[end.server].latency + servers[other].latency;
        end.delayed.push_back((now.after(latency), sent));
        Ok(())
    }

    /// Takes some of what one side has sent to the other one, and then the news that it has gone.
    fn carry(&mut self, side: usize, servers: &mut [Server], rngs: &mut Rngs) -> bool {
        if !self.ends[1 - side].is_open(servers) {
            self.ends[side].sent.clear();
            return false;
        }
        let server = self.ends[1 - side].server;
        let socket = self.ends[1 - side].socket;
        let from = &mut self.ends[side];
        let has_left = !from.is_open(servers) && !servers[from.server].is_dark;
        let socket = &mut servers[server].host.sockets[socket];
        if socket.has_ended {
            return false;
        }
        if self.is_cut || has_left && from.sent.is_empty() && from.delayed.is_empty() {
            socket.has_ended = chance(&mut rngs.kernel, 30);
            return true;
        }
        let waiting = u32::try_from(from.sent.len()).expect("a link limits its bytes");
        if waiting > 0 {
            let count = if chance(&mut rngs.kernel, 70) {
                waiting
            } else {
                rngs.kernel.below(waiting)
            };
            socket.to_server.extend(from.sent.drain(..count as usize));
        }
        waiting > 0
    }
}

impl End {
    fn release_delayed(&mut self, now: MonoTime) {
        let arrivals = self.delayed.iter().map(|(arrival, _)| *arrival);
        let arrived = arrivals.take_while(|arrival| *arrival <= now).count();
        for (_, bytes) in self.delayed.drain(..arrived) {
            self.sent.extend(bytes);
        }
    }

    /// Answers for its kernel, whose packets may pass in each direction.
    fn measure(&mut self, sends: bool, hears: bool, servers: &mut [Server], now: MonoTime) {
        if hears {
            self.packet_at = now;
        }
        if self.is_open(servers) {
            let host = &mut servers[self.server].host;
            let silence = now.since(self.packet_at);
            host.answer_for_kernel(self.socket, silence, !sends || !hears);
        }
    }

    fn is_open(&self, servers: &[Server]) -> bool {
        let server = &servers[self.server];
        self.boot == server.boot && server.is_up() && !server.host.sockets[self.socket].is_closed()
    }
}

fn shards_of(server: &Server) -> u8 {
    u8::try_from(server.host.shards.len()).expect("few")
}
