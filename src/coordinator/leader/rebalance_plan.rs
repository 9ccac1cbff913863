//! Plans the moves that would balance fill levels and leaders in each cluster. *Control path.*
//!
//! Planning changes nothing. A plan soon becomes stale, so each step is rechecked just before it
//! runs.

use super::load_leveling::{Item, LevelingLimits, even_out, even_out_counts, fair_levels};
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
    pub(super) servers: Vec<PlannedServer>,
    /// The servers whose bytes remain more than [`UNEVEN_PERCENT`] from the mean after the steps.
    pub(super) uneven: BTreeSet<Peer>,
}

/// A server's load before and after the plan's steps.
#[derive(Debug)]
pub(super) struct PlannedServer {
    pub(super) peer: Peer,
    pub(super) now: ServerLoad,
    pub(super) planned: ServerLoad,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) number: u64,
    pub(super) move_kind: MoveKind,
    pub(crate) from: Peer,
    pub(crate) to: Peer,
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
const REPLICA_OVERHEAD_BYTES: u64 = 64 << 10;
/// Caps the size of a stream, so that sums cannot overflow.
const STREAM_BYTES_MAX: u64 = 1 << 44;

/// The planning state for one cluster. Servers are identified by their index in `servers`.
struct Planner<'a> {
    placer: &'a Placer<'a>,
    servers: Vec<Candidate<'a>>,
    streams: Vec<PlannedStream<'a>>,
    server_loads: Vec<ServerLoad>,
    /// Each server's free capacity. Space that a departing replica frees only counts in the next
    /// plan.
    free_capacity: Vec<PlacementCapacity>,
    is_recent: IsRecent<'a>,
    tolerance_percent: u64,
}

struct PlannedStream<'a> {
    stream: &'a Assignment,
    bytes: u64,
    server_indexes: Vec<usize>,
    leader: Option<usize>,
}

impl Plan {
    /// Plans the moves for all clusters. Servers within `percent` of the mean need no steps.
    pub(super) fn new(placer: &Placer<'_>, percent: u64, is_recent: IsRecent<'_>) -> Plan {
        let mut clusters: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
        for server in placer.candidates(&[]) {
            if !server.is_excluded() {
                let name = &server.info.cluster_name;
                clusters.entry(name).or_default().push(server);
            }
        }

        let mut plan = Plan::default();
        for servers in clusters.into_values() {
            let mut planner = Planner::new(placer, servers, percent, is_recent);
            let current_loads = planner.current_loads();
            // Balance memory storage (0) and file storage (1) separately.
            planner.move_replicas(0, &mut plan);
            planner.move_replicas(1, &mut plan);
            planner.move_leaders(&mut plan.steps);

            for (index, server) in planner.servers.iter().enumerate() {
                plan.servers.push(PlannedServer {
                    peer: server.peer,
                    now: current_loads[index],
                    planned: planner.server_loads[index],
                });
            }
        }
        plan
    }
}

/// Whether a stream has all of its replicas, and no other change is in progress.
pub(super) fn is_movable(stream: &Assignment) -> bool {
    stream.phase == Phase::Ready
        && stream.is_settled()
        && stream.previous.is_none()
        && (stream.group == 0
            || stream
                .wanted
                .iter()
                .all(|peer| stream.voters.contains(peer)))
}

impl<'a> Planner<'a> {
    fn new(
        placer: &'a Placer<'a>,
        servers: Vec<Candidate<'a>>,
        tolerance_percent: u64,
        is_recent: IsRecent<'a>,
    ) -> Planner<'a> {
        let index_of = |peer: &Peer| servers.iter().position(|server| server.peer == *peer);
        let mut streams = Vec::new();
        for stream in placer.catalog.existing_streams() {
            let usage = placer.usage.get(stream.number);
            let planned = PlannedStream {
                stream,
                bytes: usage.map_or(0, |(usage, _)| usage.bytes.min(STREAM_BYTES_MAX)),
                server_indexes: stream.wanted.iter().filter_map(index_of).collect(),
                leader: usage.and_then(|(_, leader)| index_of(&leader)),
            };
            if !planned.server_indexes.is_empty() {
                streams.push(planned);
            }
        }

        let mut server_loads = vec![ServerLoad::default(); servers.len()];
        for planned in &streams {
            for index in &planned.server_indexes {
                server_loads[*index].bytes[planned.storage()] += planned.bytes;
            }
            if let Some(leader) = planned.counted_leader() {
                server_loads[leader].leaders += 1;
            }
        }

        Planner {
            placer,
            free_capacity: servers
                .iter()
                .map(|server| placer.free_capacity(server))
                .collect(),
            servers,
            streams,
            server_loads,
            is_recent,
            tolerance_percent,
        }
    }

    /// The servers' loads before any step. A replica that is being moved counts for its old server.
    fn current_loads(&self) -> Vec<ServerLoad> {
        let mut server_loads = self.server_loads.clone();
        for planned in &self.streams {
            let Some((previous, _)) = &planned.stream.origin else {
                continue;
            };
            for (index, server) in self.servers.iter().enumerate() {
                let bytes = &mut server_loads[index].bytes[planned.storage()];
                *bytes += planned.bytes * u64::from(previous.contains(&server.peer));
                *bytes -= planned.bytes * u64::from(planned.server_indexes.contains(&index));
            }
        }
        server_loads
    }

    fn move_replicas(&mut self, storage: usize, plan: &mut Plan) {
        let mut loads = vec![0; self.servers.len()];
        let mut items = Vec::new();
        let mut counts = loads.clone();
        for (id, planned) in self.streams.iter().enumerate() {
            if planned.storage() != storage {
                continue;
            }
            for &server in &planned.server_indexes {
                let weight = planned.bytes + REPLICA_OVERHEAD_BYTES;
                loads[server] += weight;
                counts[server] += 1;
                if self.can_move_from(planned, MoveKind::Replica, server) {
                    items.push(Item { id, server, weight });
                }
            }
        }

        let limits = LevelingLimits {
            percent: self.tolerance_percent,
            moves_max: STEPS_MAX - plan.steps.len(),
        };
        let capacities = self.servers.iter().map(|server| server.capacity[storage]);
        let scales = Scale::from_capacities(&capacities.collect::<Vec<_>>());
        let mut try_move = |item, to| {
            let step = self.move_replica(item, to);
            plan.steps.extend(step);
            step.is_some()
        };
        let moves = even_out(
            &mut loads,
            &scales,
            items.iter().copied(),
            limits,
            &mut try_move,
        );
        if moves == 0 {
            even_out_counts(&mut loads, &mut counts, &scales, &items, limits, try_move);
        }

        let fair = fair_levels(&loads, &scales, UNEVEN_PERCENT);
        for (index, server) in self.servers.iter().enumerate() {
            if !fair.contains(&scales[index].level(loads[index])) {
                plan.uneven.insert(server.peer);
            }
        }
    }

    fn move_replica(&mut self, item: Item, to: usize) -> Option<Step> {
        let planned = &self.streams[item.id];
        let from = item.server;
        let storage = planned.storage();
        let config = &planned.stream.config;
        let others = planned
            .server_indexes
            .iter()
            .filter(|index| **index != from)
            .map(|index| &self.servers[*index]);
        let required = self.placer.required_capacity(planned.stream);
        if planned.server_indexes.contains(&to)
            || !self.free_capacity[to].fits(required)
            || !self.can_move_to(planned, MoveKind::Replica, to)
            || !self.servers[to].can_join(config, others, &self.placer.rules(&[]))
        {
            return None;
        }

        let step = self.step(planned, MoveKind::Replica, from, to);
        self.free_capacity[to].subtract(required);
        self.server_loads[from].bytes[storage] -= planned.bytes;
        self.server_loads[to].bytes[storage] += planned.bytes;
        let load = &mut self.servers[to].load;
        load.reserved[storage] = load.reserved[storage].saturating_add(reservation(config));
        load.replicated += u64::from(planned.server_indexes.len() > 1);

        // The group elects its next leader itself, so this is a guess.
        if planned.counted_leader() == Some(from) {
            self.move_leader(item.id, to);
        }

        let server_indexes = &mut self.streams[item.id].server_indexes;
        server_indexes.retain(|index| *index != from);
        server_indexes.push(to);
        Some(step)
    }

    fn move_leaders(&mut self, steps: &mut Vec<Step>) {
        let mut loads: Vec<u64> = self.server_loads.iter().map(|load| load.leaders).collect();
        let mut items = Vec::new();
        for (id, planned) in self.streams.iter().enumerate() {
            if let Some(server) = planned.counted_leader()
                && self.can_move_from(planned, MoveKind::Leader, server)
            {
                items.push(Item {
                    id,
                    server,
                    weight: 1,
                });
            }
        }

        let limits = LevelingLimits {
            percent: self.tolerance_percent,
            moves_max: STEPS_MAX - steps.len(),
        };
        let scales = vec![Scale::EQUAL; loads.len()];
        let try_move = |item: Item, to| {
            let planned = &self.streams[item.id];
            let is_allowed = planned.server_indexes.contains(&to)
                && self.can_move_to(planned, MoveKind::Leader, to);
            if is_allowed {
                steps.push(self.step(planned, MoveKind::Leader, item.server, to));
                self.move_leader(item.id, to);
            }
            is_allowed
        };
        even_out(&mut loads, &scales, items.into_iter(), limits, try_move);
    }

    fn move_leader(&mut self, id: usize, to: usize) {
        let from = self.streams[id]
            .leader
            .replace(to)
            .expect("only a stream with a leader has its leader moved");
        self.server_loads[from].leaders -= 1;
        self.server_loads[to].leaders += 1;
    }

    fn can_move_from(&self, planned: &PlannedStream<'_>, move_kind: MoveKind, from: usize) -> bool {
        let has_all_replicas = planned.server_indexes.len() == planned.stream.replicas();
        has_all_replicas
            && planned.leader.is_some()
            && is_movable(planned.stream)
            && !(self.is_recent)(planned.stream.number, move_kind, self.servers[from].peer)
    }

    fn can_move_to(&self, planned: &PlannedStream<'_>, move_kind: MoveKind, to: usize) -> bool {
        let server = &self.servers[to];
        server.is_ready() && !(self.is_recent)(planned.stream.number, move_kind, server.peer)
    }

    fn step(
        &self,
        planned: &PlannedStream<'_>,
        move_kind: MoveKind,
        from: usize,
        to: usize,
    ) -> Step {
        Step {
            number: planned.stream.number,
            move_kind,
            from: self.servers[from].peer,
            to: self.servers[to].peer,
            bytes: match move_kind {
                MoveKind::Replica => planned.bytes,
                MoveKind::Leader => 0,
            },
        }
    }
}

impl PlannedStream<'_> {
    fn storage(&self) -> usize {
        storage_index(self.stream.config.storage)
    }

    /// The leader's index, if the stream is replicated. A single-replica stream counts only by its
    /// bytes.
    fn counted_leader(&self) -> Option<usize> {
        if self.stream.replicas() > 1 {
            self.leader
        } else {
            None
        }
    }
}
