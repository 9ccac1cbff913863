//! Plans the moves that would balance fill levels and leaders in each cluster. *Control path.*
//!
//! Planning changes nothing. A plan soon becomes stale, so each step is rechecked just before it
//! runs.

use super::load_leveling::{Item, even_out, fair_levels, spread};
use super::placement::Candidate;
use super::placer::{PlacementCapacity, Placer};
use super::scale::Scale;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_consensus::Peer;
use trunkline_jetstream::catalog::reservation;
use trunkline_jetstream::cluster::{Assignment, Phase, storage_index};

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Replica moves come before leader moves.
    pub(super) steps: Vec<Step>,
    /// What each server holds now, and after the steps.
    pub(super) servers: Vec<(Peer, [ServerLoad; 2])>,
    /// The servers whose bytes remain more than [`UNEVEN_PERCENT`] from the mean after the steps.
    pub(super) uneven: BTreeSet<Peer>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) number: u64,
    pub(super) what: MoveKind,
    pub(super) from: Peer,
    pub(super) to: Peer,
    pub(super) bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MoveKind {
    Replica,
    Leader,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ServerLoad {
    /// Bytes in memory and in files.
    pub(super) bytes: [u64; 2],
    /// The number of replicated streams that the server leads.
    pub(super) leaders: u64,
}

/// Takes a stream's number. Returns whether its replica or leadership was recently moved to the
/// given server.
pub(super) type IsRecent<'a> = &'a dyn Fn(u64, MoveKind, Peer) -> bool;

/// A server that is further than this from its cluster's mean is *uneven*.
pub(super) const UNEVEN_PERCENT: u64 = 15;
/// Maximum number of steps in a plan. More moves take several plans.
pub(super) const STEPS_MAX: usize = 1024;
/// The weight of a replica in addition to its bytes. It makes empty streams spread too, and keeps
/// small changes of small streams from triggering moves.
const REPLICA_BYTES: u64 = 64 << 10;
/// Caps the size of a stream, so that sums cannot overflow.
const STREAM_BYTES_MAX: u64 = 1 << 44;

/// The planning state for one cluster. Servers are identified by their index in `servers`.
struct Planning<'a> {
    placer: &'a Placer<'a>,
    servers: Vec<Candidate<'a>>,
    streams: Vec<Planned<'a>>,
    held: Vec<ServerLoad>,
    /// Each server's free capacity. Space that a departing replica frees only counts in the next
    /// plan.
    room: Vec<PlacementCapacity>,
    is_recent: IsRecent<'a>,
    percent: u64,
}

struct Planned<'a> {
    stream: &'a Assignment,
    bytes: u64,
    places: Vec<usize>,
    leader: Option<usize>,
}

impl Plan {
    /// Plans the moves for all clusters. Servers within `percent` of the mean need no steps.
    pub(super) fn new(placer: &Placer<'_>, percent: u64, is_recent: IsRecent<'_>) -> Plan {
        let mut clusters: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
        for server in placer.candidates(&[]) {
            if !server.is_excluded() {
                let name = &server.presence.cluster_name;
                clusters.entry(name).or_default().push(server);
            }
        }

        let mut plan = Plan::default();
        for servers in clusters.into_values() {
            let mut planning = Planning::new(placer, servers, percent, is_recent);
            let before = planning.held_now();
            // Balance memory storage (0) and file storage (1) separately.
            planning.move_replicas(0, &mut plan);
            planning.move_replicas(1, &mut plan);
            planning.move_leaders(&mut plan.steps);
            let held = before
                .into_iter()
                .zip(planning.held)
                .map(<[ServerLoad; 2]>::from);
            plan.servers
                .extend(planning.servers.iter().map(|it| it.peer).zip(held));
        }
        plan
    }
}

/// Whether a stream has all of its replicas, and no other change is in progress.
pub(super) fn is_movable(stream: &Assignment) -> bool {
    stream.phase == Phase::Ready
        && stream.is_settled()
        && stream.previous.is_none()
        && (stream.group == 0 || stream.wanted.iter().all(|it| stream.voters.contains(it)))
}

impl<'a> Planning<'a> {
    fn new(
        placer: &'a Placer<'a>,
        servers: Vec<Candidate<'a>>,
        percent: u64,
        is_recent: IsRecent<'a>,
    ) -> Planning<'a> {
        let place_of = |peer: &Peer| servers.iter().position(|it| it.peer == *peer);
        let all = placer.catalog.streams.values();
        let streams = all.filter(|it| it.phase != Phase::Deleted).map(|stream| {
            let figures = placer.usage.of(stream.number);
            Planned {
                stream,
                bytes: figures.map_or(0, |(it, _)| it.bytes.min(STREAM_BYTES_MAX)),
                places: stream.wanted.iter().filter_map(place_of).collect(),
                leader: figures.and_then(|(_, leader)| place_of(&leader)),
            }
        });
        let streams: Vec<_> = streams.filter(|it| !it.places.is_empty()).collect();

        let mut held = vec![ServerLoad::default(); servers.len()];
        for one in &streams {
            for place in &one.places {
                held[*place].bytes[one.kind()] += one.bytes;
            }
            if let Some(leader) = one.counted_leader() {
                held[leader].leaders += 1;
            }
        }
        Planning {
            placer,
            room: servers.iter().map(|it| placer.room_of(it)).collect(),
            servers,
            streams,
            held,
            is_recent,
            percent,
        }
    }

    /// The servers' loads before any step. A replica that is being moved counts for its old server.
    fn held_now(&self) -> Vec<ServerLoad> {
        let mut held = self.held.clone();
        for one in &self.streams {
            let Some((before, _)) = &one.stream.origin else {
                continue;
            };
            for (place, server) in self.servers.iter().enumerate() {
                let bytes = &mut held[place].bytes[one.kind()];
                *bytes += one.bytes * u64::from(before.contains(&server.peer));
                *bytes -= one.bytes * u64::from(one.places.contains(&place));
            }
        }
        held
    }

    fn move_replicas(&mut self, kind: usize, plan: &mut Plan) {
        let mut loads = vec![0; self.servers.len()];
        let mut items = Vec::new();
        let mut counts = loads.clone();
        for (id, one) in self.streams.iter().enumerate() {
            for server in one.places.iter().copied().filter(|_| one.kind() == kind) {
                let weight = one.bytes + REPLICA_BYTES;
                loads[server] += weight;
                counts[server] += 1;
                if self.may_leave(one, MoveKind::Replica, server) {
                    items.push(Item { id, server, weight });
                }
            }
        }
        let limits = (self.percent, STEPS_MAX - plan.steps.len());
        let scales = Scale::of_all(&Vec::from_iter(
            self.servers.iter().map(|it| it.capacity[kind]),
        ));
        let mut try_move = |item, to| {
            let step = self.move_replica(item, to);
            plan.steps.extend(step);
            step.is_some()
        };
        if even_out(
            &mut loads,
            &scales,
            items.iter().copied(),
            limits,
            &mut try_move,
        ) == 0
        {
            spread(&mut loads, &mut counts, &scales, &items, limits, try_move);
        }

        let fair = fair_levels(&loads, &scales, UNEVEN_PERCENT);
        let levels = scales.iter().zip(loads).map(|(it, load)| it.level(load));
        let uneven = self
            .servers
            .iter()
            .zip(levels)
            .filter(|(_, it)| !fair.contains(it));
        plan.uneven.extend(uneven.map(|(server, _)| server.peer));
    }

    fn move_replica(&mut self, item: Item, to: usize) -> Option<Step> {
        let one = &self.streams[item.id];
        let from = item.server;
        let kind = one.kind();
        let config = &one.stream.config;
        let others = one.places.iter().filter(|it| **it != from);
        let others = others.map(|place| &self.servers[*place]);
        let claim = self.placer.claim_of(one.stream);
        if one.places.contains(&to)
            || !self.room[to].has(claim)
            || !self.may_come(one, MoveKind::Replica, to)
            || !self.servers[to].can_join(config, others, &self.placer.rules(&[]))
        {
            return None;
        }

        let step = self.step(one, MoveKind::Replica, from, to);
        self.room[to].take(claim);
        self.held[from].bytes[kind] -= one.bytes;
        self.held[to].bytes[kind] += one.bytes;
        let load = &mut self.servers[to].load;
        load.reserved[kind] = load.reserved[kind].saturating_add(reservation(config));
        load.replicated += u64::from(one.places.len() > 1);
        // The group elects its next leader itself, so this is a guess.
        if one.counted_leader() == Some(from) {
            self.move_lead(item.id, to);
        }
        let places = &mut self.streams[item.id].places;
        places.retain(|it| *it != from);
        places.push(to);
        Some(step)
    }

    fn move_leaders(&mut self, steps: &mut Vec<Step>) {
        let mut loads: Vec<u64> = self.held.iter().map(|it| it.leaders).collect();
        let items = self.streams.iter().enumerate().filter_map(|(id, one)| {
            let server = one.counted_leader()?;
            let weight = 1;
            self.may_leave(one, MoveKind::Leader, server)
                .then_some(Item { id, server, weight })
        });
        let items: Vec<Item> = items.collect();
        let limits = (self.percent, STEPS_MAX - steps.len());
        let scales = vec![Scale::EQUAL; loads.len()];
        even_out(
            &mut loads,
            &scales,
            items.into_iter(),
            limits,
            |item, to| {
                let one = &self.streams[item.id];
                let suits = one.places.contains(&to) && self.may_come(one, MoveKind::Leader, to);
                if suits {
                    steps.push(self.step(one, MoveKind::Leader, item.server, to));
                    self.move_lead(item.id, to);
                }
                suits
            },
        );
    }

    fn move_lead(&mut self, id: usize, to: usize) {
        let from = self.streams[id]
            .leader
            .replace(to)
            .expect("only a stream with a leader has its leader moved");
        self.held[from].leaders -= 1;
        self.held[to].leaders += 1;
    }

    fn may_leave(&self, one: &Planned<'_>, what: MoveKind, from: usize) -> bool {
        let is_whole = one.places.len() == one.stream.replicas();
        is_whole
            && one.leader.is_some()
            && is_movable(one.stream)
            && !(self.is_recent)(one.stream.number, what, self.servers[from].peer)
    }

    fn may_come(&self, one: &Planned<'_>, what: MoveKind, to: usize) -> bool {
        let server = &self.servers[to];
        server.is_ready() && !(self.is_recent)(one.stream.number, what, server.peer)
    }

    fn step(&self, one: &Planned<'_>, what: MoveKind, from: usize, to: usize) -> Step {
        Step {
            number: one.stream.number,
            what,
            from: self.servers[from].peer,
            to: self.servers[to].peer,
            bytes: if what == MoveKind::Replica {
                one.bytes
            } else {
                0
            },
        }
    }
}

impl Planned<'_> {
    fn kind(&self) -> usize {
        storage_index(self.stream.config.storage)
    }

    /// The leader's index, if the stream is replicated. A single-replica stream counts only by its
    /// bytes.
    fn counted_leader(&self) -> Option<usize> {
        self.leader.filter(|_| self.stream.replicas() > 1)
    }
}
