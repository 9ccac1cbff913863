//! What kind of run a seed is. Each seed switches a random part of the workloads and of the faults
//! off, so that the others get their turn.

use super::disasters::{self, Disaster};
use super::faults::Fault;
use super::mutant::Mutant;
use super::server::options_of;
use super::workloads::{Workload, mqtt, streams};
use crate::chance::{chance, pick, range};
use std::fmt;
use std::time::Duration;
use trunkline::base::rng::Rng;
use trunkline::config::Options;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) servers: usize,
    pub(super) clients: usize,
    pub(super) workloads: Vec<Workload>,
    pub(super) faults: Vec<Fault>,
    pub(super) weather: Weather,
    /// Of each stream at its creation.
    pub(super) replicas: usize,
    /// The only server of a cluster that may lose data. No stream then has fewer than three
    /// replicas.
    pub(super) victim: Option<usize>,
    /// All streams have `durability: written`. To keep all rules, only a minority may lose power.
    pub(super) is_written: bool,
    pub(super) continues_without_majority: bool,
    /// Set in the runs of `disasters`, which have their own workloads and faults.
    pub(super) disaster: Option<Disaster>,
    /// So many of the last servers have small disks, and the cluster rebalances.
    pub(super) small_servers: usize,
    pub(super) rounds: u32,
    /// The mean time between two actions of a workload. Storms and faults last for some paces.
    pub(super) pace: Duration,
    /// The mean number of paces between two faults.
    pub(super) fault_paces: u32,
    pub(super) payload_max: u32,
    /// The orders that a disk does in a hundred steps.
    pub(super) disk_speed: u32,
    /// Most are so small that a run often reads.
    pub(super) cache_bytes_max: u64,
    /// How often a client reads its socket, and how often it then moves, in percent.
    pub(super) reads: u32,
    pub(super) moves: u32,
    pub(super) streams: streams::Plan,
    pub(super) devices: mqtt::Plan,
    pub(super) mutant: Mutant,
}

/// The kind of the storms of a cluster. Only the first one loses bytes between servers, so in all
/// others each request must get an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weather {
    /// Servers end, links break and disks fail. A single server has no other weather.
    Breakdowns,
    /// Processes and disks pause for up to 3 s, and links are narrow. The timeouts are the default.
    BriefPauses,
    /// These last longer, and overlap. Memory is scarce.
    LongPauses,
    /// Two of three servers have little room.
    UnequalRoom,
}

/// `max_file_store` of the servers with little room.
pub(super) const SMALL_STORE_BYTES: u64 = 1 << 20;
/// The memory for the replicas of a server, if that is scarce.
pub(super) const SCARCE_BYTES: u64 = 128 << 10;

impl Plan {
    /// Whether the cluster moves replicas and leaders by itself, beside the faults that do so.
    pub(super) fn rebalances(&self) -> bool {
        let is_scaled = self.faults.contains(&Fault::Scaling) && self.mutant == Mutant::None;
        is_scaled && self.servers > 3 && self.rounds.is_multiple_of(2) || self.small_servers > 0
    }

    /// Some of its choices may contradict each other, until [`Plan::settled`].
    pub(super) fn any(rng: &mut Rng) -> Plan {
        let servers = *pick(rng, &[1, 1, 1, 1, 3, 3, 3, 3, 4, 5]);
        let percent = *pick(rng, &[5, 10, 20, 35]);
        let mut workloads = Vec::from(Workload::ALL);
        let sure = *pick(rng, &workloads);
        workloads.retain(|it| *it == sure || chance(rng, percent * it.weight()));
        let percent = *pick(rng, &[25, 50, 50, 90]);
        let mut faults = Vec::from(Fault::ALL);
        faults.retain(|_| chance(rng, percent));

        use Weather::{Breakdowns, BriefPauses, LongPauses, UnequalRoom};
        let weather = match rng.below(10) {
            0 => BriefPauses,
            1 | 2 => LongPauses,
            3 => UnequalRoom,
            _ => Breakdowns,
        };
        Plan {
            servers,
            clients: range(rng, 1, 6) as usize,
            workloads,
            faults,
            weather,
            replicas: *pick(rng, &[1, 3, 3, 3, 3, 5]),
            victim: Some(rng.below(3) as usize),
            is_written: chance(rng, 35),
            continues_without_majority: false,
            disaster: None,
            small_servers: 0,
            rounds: range(rng, 1, 3),
            pace: Duration::from_micros(*pick(rng, &[150, 150, 1_000, 20_000])),
            fault_paces: *pick(rng, &[5, 15, 40]),
            payload_max: *pick(rng, &[20, 200, 200, 3_000, 3_000, 30_000]),
            disk_speed: *pick(rng, &[10, 50, 200]),
            cache_bytes_max: *pick(rng, &[0, 2_000, 20_000, 1 << 30]),
            reads: *pick(rng, &[30, 100]),
            moves: *pick(rng, &[0, 0, 10]),
            streams: streams::Plan::any(rng),
            devices: mqtt::Plan::any(rng),
            mutant: Mutant::None,
        }
    }

    /// Keeps only these workloads and faults, and leaves out what could excuse a mistake.
    pub(super) fn only(self, servers: usize, workloads: &[Workload], faults: &[Fault]) -> Plan {
        Plan {
            servers,
            workloads: workloads.to_vec(),
            faults: faults.to_vec(),
            weather: Weather::Breakdowns,
            replicas: 3,
            is_written: false,
            rounds: 2,
            payload_max: self.payload_max.min(3_000),
            streams: self.streams.plain(),
            devices: self.devices.plain(),
            ..self
        }
    }

    /// Leaves out what does not suit the rest.
    pub(super) fn settled(mut self) -> Plan {
        self.streams.in_memory &= self.workloads.contains(&Workload::Streams);
        if self.is_single() {
            self.settle_single()
        } else {
            self.settle_cluster()
        }
        if !self.workloads.contains(&Workload::Archive) {
            self.faults.retain(|it| *it != Fault::BadBucket);
        }
        let is_single = self.is_single();
        let weather = self.weather;
        self.faults.retain(|it| it.suits(is_single, weather));

        let loses_data = self.has(Fault::Damage) || self.has(Fault::LostDisk);
        self.victim
            .take_if(|_| !loses_data && !self.streams.in_memory);
        if self.victim.is_some() || weather == Weather::BriefPauses {
            self.replicas = self.replicas.max(3);
        }
        self.replicas = self.replicas.min(self.servers);
        self
    }

    fn settle_single(&mut self) {
        self.weather = Weather::Breakdowns;
        self.victim = None;
        if self.is_written {
            self.faults.retain(|it| *it != Fault::PowerCut);
        }
        // A stream in memory does not outlive its server.
        if self.streams.in_memory {
            self.faults.retain(|it| !it.ends_a_server());
        }
    }

    fn settle_cluster(&mut self) {
        self.pace = Duration::from_millis(20);
        self.disk_speed = self.disk_speed.max(50) * 2;
        self.clients = self.clients.max(self.servers);
        if self.weather != Weather::Breakdowns {
            self.victim = None;
        }
        if self.weather == Weather::LongPauses && self.payload_max >= 3_000 {
            self.payload_max = 60_000;
        }
        if self.weather == Weather::UnequalRoom {
            self.servers = 3;
            self.replicas = 3;
            self.streams = self.streams.clone().plain();
            self.faults.push(Fault::FullStore);
            if !self.workloads.contains(&Workload::Streams) {
                self.workloads.insert(0, Workload::Streams);
            }
            self.payload_max = 60_000;
        }
    }

    pub(super) fn is_single(&self) -> bool {
        self.servers == 1
    }

    pub(super) fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// Whether a request or its answer can be lost while its client's connection stays.
    pub(super) fn loses_bytes(&self) -> bool {
        !self.is_single() && self.weather == Weather::Breakdowns
    }

    /// Whether some kinds of requests may get no answer, because they wait for too long.
    pub(super) fn drops_requests(&self) -> bool {
        !self.is_single() || self.has(Fault::Suspend)
    }

    /// The only server that may lose power, if there is such a limit.
    pub(super) fn only_power_cut(&self) -> Option<usize> {
        self.is_written.then(|| self.victim.unwrap_or(0))
    }

    pub(super) fn may_lose_power(&self, place: usize) -> bool {
        // A single replica is its own majority.
        let has_three = self.victim.is_some() || self.replicas >= 3 && !self.has(Fault::Scaling);
        (self.only_power_cut()).is_none_or(|only| only == place && has_three)
    }

    pub(super) fn start_crashes(&self) -> u32 {
        if self.is_single() && self.has(Fault::PowerCut) {
            20
        } else {
            0
        }
    }

    pub(super) fn replication_bytes(&self) -> Option<u64> {
        let is_scarce = self.weather == Weather::LongPauses && self.mutant != Mutant::NoBudget;
        is_scarce.then_some(SCARCE_BYTES)
    }

    /// The options of a server. Each `revision` differs from the one before.
    pub(super) fn options(&self, place: usize, revision: usize) -> Options {
        let is_small = self.weather == Weather::UnequalRoom && place > 0
            || place + self.small_servers >= self.servers;
        let room = if is_small && self.mutant != Mutant::FalseRoom {
            SMALL_STORE_BYTES
        } else {
            1 << 30
        };
        let mut jetstream = format!(
            "store_dir: \"/sim\", max_memory_store: 1G, max_file_store: {room}, max_cache: {}\n",
            self.cache_bytes_max
        );
        if self.is_written {
            jetstream += "durability: written\n";
        }
        if self.continues_without_majority {
            jetstream += "on_lost_majority: continue\n";
        }
        if self.rebalances() {
            jetstream += "rebalance: true\n";
        }
        jetstream += match (self.mutant, self.weather) {
            (Mutant::HastyDetector, _) => "peer_timeout: \"1s\"\n",
            // The faults of these runs are short.
            (_, Weather::Breakdowns) => "peer_timeout: \"1500ms\"\n",
            _ => "",
        };

        // Connections are laid to any shard.
        let mut text = format!(
            "server_name: n{place}\nping_interval: \"100h\"\nplacement: spread\n\
             max_connections: {}\njetstream {{\n{jetstream}}}\n",
            10_000 + revision
        );
        if !self.is_single() {
            let routes = (0..self.servers).map(|other| format!("\"nats://n{other}:6222\""));
            let routes = routes.collect::<Vec<_>>().join(", ");
            text += &format!("cluster {{ name: sim, port: 6222, routes: [{routes}] }}\n");
        }
        if self.disaster.is_some() {
            text += disasters::ACCOUNTS;
        }
        for workload in &self.workloads {
            text += &workload.config(self, revision);
        }
        options_of(text)
    }
}

impl fmt::Display for Plan {
    /// Without the plans of the workloads that it lacks.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = format!("{self:?}");
        f.write_str(whole.split(", streams: ").next().unwrap_or_default())?;
        if self.workloads.contains(&Workload::Streams) {
            write!(f, "\n  {:?}", self.streams)?;
        }
        if self.workloads.contains(&Workload::Mqtt) {
            write!(f, "\n  {:?}", self.devices)?;
        }
        Ok(())
    }
}
