//! The links between the servers. Two servers have one for the system account, and one for all
//! others. A link keeps its order, and loses bytes only when it breaks.

use super::replica_links::{ReplicaLinks, Route};
use super::wiretap::{self, Wiretap};
use crate::chance::{Rngs, chance};
use crate::storage::mutant::Mutant;
use crate::storage::rules::Checked;
use crate::storage::server::Server;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{ClientNumber, ShardId};
use trunkline::config::cluster::Compression;
use trunkline::links::{AccountShare, Link, LinkInfo, RouteSlot};
use trunkline::protocol::info::RoutedPeers;

#[derive(Debug)]
pub(in crate::storage) struct Links {
    /// In the order that [`cables_between`] relies on.
    cables: Vec<Cable>,
    replica_links: ReplicaLinks,
    made: u64,
    pub(in crate::storage) wiretap: Wiretap,
    mutant: Mutant,
}

/// A slot between two servers. It has one connection after another.
#[derive(Debug)]
struct Cable {
    slot: RouteSlot,
    ends: [End; 2],
    is_cut: bool,
    /// No new connection is made before.
    cut_until: MonoTime,
}

#[derive(Debug, Default)]
struct End {
    server: usize,
    /// The start of the server that has the connection, and its socket.
    plug: Option<(u32, usize)>,
    /// What it has sent: a part of a line or message, and whole ones with their arrival times.
    partial: Vec<u8>,
    whole: VecDeque<(MonoTime, Vec<u8>)>,
    /// Nothing that it sends arrives before.
    stalled_until: MonoTime,
    /// When its kernel has last had a packet of the other one.
    packet_at: MonoTime,
}

const SYSTEM: &str = "$SYS";

/// The places of the cables that join two servers. A server has none to itself.
fn cables_between(one: usize, other: usize) -> Range<usize> {
    let (high, low) = match one.cmp(&other) {
        Ordering::Less => (other, one),
        Ordering::Equal => return 0..0,
        Ordering::Greater => (one, other),
    };
    let first = high * (high - 1) + 2 * low;
    first..first + 2
}

impl Links {
    pub(super) fn new(servers: usize, mutant: Mutant) -> Links {
        let pairs = (0..servers).flat_map(|one| (0..one).map(move |other| [one, other]));
        let cables = pairs.flat_map(|pair| {
            [RouteSlot::Pooled(0), RouteSlot::Pinned(SYSTEM.to_owned())].map(|slot| Cable {
                slot,
                ends: pair.map(|server| End {
                    server,
                    ..End::default()
                }),
                is_cut: true,
                cut_until: MonoTime::ZERO,
            })
        });
        Links {
            cables: cables.collect(),
            replica_links: ReplicaLinks::default(),
            made: 0,
            wiretap: Wiretap::default(),
            mutant,
        }
    }

    /// Holds up what `from` sends to `to`.
    pub(in crate::storage) fn stall(&mut self, from: usize, to: usize, until: MonoTime) {
        for cable in &mut self.cables[cables_between(from, to)] {
            let end = cable
                .ends
                .iter_mut()
                .find(|end| end.server == from)
                .expect("one of two");
            end.stalled_until = until;
        }
    }

    /// Breaks one or both links of two servers.
    pub(in crate::storage) fn cut(
        &mut self,
        one: usize,
        other: usize,
        until: MonoTime,
        rngs: &mut Rngs,
    ) {
        self.replica_links.cut(one, other, rngs);
        for cable in &mut self.cables[cables_between(one, other)] {
            if chance(&mut rngs.faults, 80) {
                cable.is_cut = true;
                cable.cut_until = until;
            }
        }
    }

    /// Breaks all links of two servers.
    pub(in crate::storage) fn sever(&mut self, one: usize, other: usize, until: MonoTime) {
        for cable in &mut self.cables[cables_between(one, other)] {
            cable.is_cut = true;
            cable.cut_until = until;
        }
    }

    /// The other servers, by whether this one has a route to them.
    pub(super) fn routed_peers(&self, place: usize, servers: &[Server]) -> RoutedPeers {
        let own = &servers[place];
        let is_open = |end: &End| {
            end.server == place
                && end
                    .plug
                    .is_some_and(|(boot, _)| boot == own.boot && own.is_up())
        };

        let mut routed = RoutedPeers::default();
        for other in (0..servers.len()).filter(|other| *other != place) {
            let cables = &self.cables[cables_between(place, other)];
            let name = servers[other].name.clone();
            if cables.iter().flat_map(|cable| &cable.ends).any(is_open) {
                routed.with_jetstream.push(name);
            } else {
                routed.unreachable_routes.push(name);
            }
        }
        routed
    }

    pub(super) fn heal(&mut self) {
        self.replica_links.heal();
        for cable in &mut self.cables {
            cable.cut_until = MonoTime::ZERO;
            cable
                .ends
                .iter_mut()
                .for_each(|end| end.stalled_until = MonoTime::ZERO);
        }
    }

    /// Carries some bytes on each link. Returns whether any can move.
    pub(super) fn step(
        &mut self,
        servers: &mut [Server],
        now: MonoTime,
        rngs: &mut Rngs,
    ) -> Checked<bool> {
        let mut is_busy = false;
        for index in 0..self.cables.len() {
            for side in 0..2 {
                self.take_sent(index, side, servers, now)?;
                self.cables[index].measure(side, servers, now);
                is_busy |= self.cables[index].carry(side, servers, now, rngs);
            }
            let cable = &mut self.cables[index];
            let is_free = |end: &End| {
                end.plug.is_none() && servers[end.server].is_up() && end.stalled_until <= now
            };
            if cable.cut_until <= now
                && cable.ends.iter().all(is_free)
                && chance(&mut rngs.kernel, 30)
            {
                self.made += 1;
                cable.connect(ClientNumber(u64::MAX - self.made), servers, rngs);
                is_busy = true;
            }
        }
        // These mutants change the bytes of routes, so all their frames stay there.
        let is_routed = matches!(
            self.mutant,
            Mutant::UncommittedCopy
                | Mutant::UncheckedHistory
                | Mutant::NoReadIndex
                | Mutant::OwnReadIndex
        );
        let route = |from: usize, to: usize| {
            let mut all = self.cables[cables_between(from, to)].iter();
            let is_plugged = |it: &&Cable| !it.is_cut && it.ends.iter().any(|it| it.plug.is_some());
            let is_stalled = |end: &End| end.server == from && end.stalled_until > now;
            match all.find(is_plugged).filter(|_| !is_routed) {
                None => Route::Down,
                Some(cable) if cable.ends.iter().any(is_stalled) => Route::Stalled,
                Some(_) => Route::Open,
            }
        };
        is_busy |= (self.replica_links).step(servers, route, &mut self.wiretap, now, rngs)?;
        Ok(is_busy)
    }

    fn take_sent(
        &mut self,
        index: usize,
        side: usize,
        servers: &mut [Server],
        now: MonoTime,
    ) -> Checked {
        let ends = &mut self.cables[index].ends;
        let arrival = now.after(ends.iter().map(|it| servers[it.server].latency).sum());
        let end = &mut ends[side];
        let server = &mut servers[end.server];
        let Some((boot, socket)) = end
            .plug
            .filter(|(boot, _)| *boot == server.boot && server.is_up())
        else {
            return Ok(());
        };
        let new = &mut server.host.sockets[socket].to_client;
        if new.is_empty() {
            return Ok(());
        }
        end.partial.append(new);
        while let Some(length) = wiretap::whole(&end.partial) {
            let mut sent: Vec<u8> = end.partial.drain(..length).collect();
            self.wiretap.hear(&sent, end.server, boot, now)?;
            match self.mutant {
                Mutant::UncommittedCopy => wiretap::falsify_copy(&mut sent),
                Mutant::UncheckedHistory => sent = wiretap::without_checks(&sent).unwrap_or(sent),
                Mutant::OwnClock => wiretap::falsify_clock(&mut sent, end.server),
                Mutant::KeepPulls => wiretap::spoil_withdrawal(&mut sent),
                _ => {}
            }
            let forged = match self.mutant {
                _ if end.stalled_until <= now => None,
                Mutant::NoReadIndex => wiretap::confirmation(&sent),
                Mutant::OwnReadIndex => wiretap::old_read_index(&sent),
                _ => None,
            };
            (server.host.sockets[socket].to_server).extend(forged.unwrap_or_default());
            end.whole.push_back((arrival, sent));
        }
        Ok(())
    }
}

impl Cable {
    /// Answers for the kernel of one side. That of a paused process still acknowledges packets.
    fn measure(&mut self, side: usize, servers: &mut [Server], now: MonoTime) {
        let other = &self.ends[1 - side];
        let hears = other.stalled_until <= now && !servers[other.server].is_dark;
        let end = &mut self.ends[side];
        if hears {
            end.packet_at = now;
        }
        let server = &mut servers[end.server];
        if let Some((_, socket)) = end.plug.filter(|it| it.0 == server.boot && server.is_up()) {
            let is_unanswered = !hears || end.stalled_until > now;
            server
                .host
                .answer_for_kernel(socket, now.since(end.packet_at), is_unanswered);
        }
    }

    /// Takes what one side has sent to the other one, and then the news that it has gone.
    fn carry(
        &mut self,
        side: usize,
        servers: &mut [Server],
        now: MonoTime,
        rngs: &mut Rngs,
    ) -> bool {
        let [first, second] = &mut self.ends;
        let (from, to) = if side == 0 {
            (first, second)
        } else {
            (second, first)
        };
        let is_gone = |end: &End| {
            let server = &servers[end.server];
            end.plug.is_none_or(|(boot, socket)| {
                boot != server.boot || !server.is_up() || server.host.sockets[socket].is_closed()
            })
        };
        let has_left = is_gone(from);
        let is_dark = servers[from.server].is_dark;
        to.plug = to.plug.filter(|_| !is_gone(to));
        let Some((_, socket)) = to.plug else {
            from.whole.clear();
            return false;
        };
        let socket = &mut servers[to.server].host.sockets[socket];
        if socket.has_ended || from.stalled_until > now && !self.is_cut {
            return false;
        }
        if self.is_cut || has_left && !is_dark && from.whole.is_empty() {
            socket.has_ended = chance(&mut rngs.kernel, 30);
            return true;
        }
        let has_arrived = |(arrival, _): &(MonoTime, Vec<u8>)| *arrival <= now;
        let is_busy = from.whole.front().is_some_and(has_arrived);
        while chance(&mut rngs.kernel, 85)
            && from.whole.front().is_some_and(has_arrived)
            && let Some((_, sent)) = from.whole.pop_front()
        {
            socket.to_server.extend(sent);
        }
        is_busy
    }

    fn connect(&mut self, number: ClientNumber, servers: &mut [Server], rngs: &mut Rngs) {
        self.is_cut = false;
        for side in 0..2 {
            let other = servers[self.ends[1 - side].server].name.clone();
            let end = &mut self.ends[side];
            let server = &mut servers[end.server];
            let shards = u32::try_from(server.host.shards.len()).expect("few");
            let shard = ShardId(u8::try_from(rngs.faults.below(shards)).expect("few"));
            let socket = server.host.sockets.len();
            end.plug = Some((server.boot, socket));
            end.partial = Vec::new();
            end.whole = VecDeque::new();
            let info = LinkInfo {
                edge: None,
                link: Link { number, shard },
                address: ([127, 0, 0, 1], 6222).into(),
                server_id: format!("SIM{other}"),
                server_name: other,
                version: String::new(),
                share: AccountShare {
                    slot: self.slot.clone(),
                    pool_size: 1,
                    pinned: [SYSTEM.to_owned()].into(),
                },
                has_headers: true,
                has_traces: true,
                is_trunkline: true,
                is_dialled: side == 0,
                is_configured: true,
                compression: Compression::Off,
                round_trip: Duration::ZERO,
                import: None,
                export: None,
            };
            server.host.adopt(socket, info);
            // A server closes a route that is silent for too long.
            server.host.sockets[socket].may_be_closed = true;
        }
    }
}
