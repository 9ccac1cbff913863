//! Shards, sockets and clients on one thread. The seed decides which of them acts next.
//!
//! Threads meet only on lanes and through what clients read. So the simulator cuts a shard's turn
//! into steps (`driver`), and lets other shards and clients act between any two steps.

use super::chance::{Rngs, chance, range};
use super::client::Client;
use super::driver::Core;
use super::knobs::{Closes, Knobs};
use super::mutants::Mutant;
use super::oracle::{Fate, Oracle, Totals};
use super::promise::Checked;
use super::reload::Reloads;
use super::settings::settings;
use super::sockets::{Wire, some_of};
use super::work::Work;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::ShardId;
use trunkline::base::keyed;
use trunkline::base::secrets::Secrets;
use trunkline::lanes;
use trunkline::router::standby::SharedInterest;
use trunkline::shard::Shard;

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) knobs: Knobs,
    pub(crate) mutant: Mutant,
    pub(crate) rngs: Rngs,
    pub(crate) now: MonoTime,
    /// The reading of a coarse clock, in the runs whose lanes have one.
    pub(crate) last_tick: Option<MonoTime>,
    pub(crate) steps: u64,
    /// The last step in which a client or the server took a byte from a socket.
    pub(crate) moved_at: u64,
    pub(crate) cores: Vec<Core>,
    pub(crate) reloads: Reloads,
    pub(crate) clients: Vec<Client>,
    /// By client.
    pub(crate) wires: Vec<Wire>,
    pub(crate) oracle: Oracle,
    pub(crate) totals: Totals,
    /// Clients whose connections were released in this round, and how many messages were put into
    /// their outboxes.
    pub(crate) ended: Vec<(usize, u64)>,
    pub(crate) work: Work,
}

/// More clients do not join once there have been so many.
const CLIENTS_MAX: usize = 24;

impl World {
    pub(crate) fn new(seed: u64, mutant: Mutant) -> World {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let knobs = Knobs::new(&mut rngs.faults, mutant);
        let ends = lanes::build(knobs.shards, knobs.lane_parcels);
        let mut settings = settings(&knobs);
        if mutant == Mutant::NoLimit {
            settings.outbox.pending *= 64;
        }
        let reloads = Reloads::new(&settings, knobs.shards);
        let shared = SharedInterest::new(ShardId(1));
        let cores = ends.into_iter().map(|lanes| {
            let secrets = Secrets::from_seed(rngs.faults.next_u64());
            let shard = Shard::new(settings.clone(), lanes, secrets);
            match mutant {
                Mutant::None => Core::new(shard.in_standby(shared.clone()), mutant),
                _ => Core::new(shard, mutant),
            }
        });
        let has_coarse_clock = match mutant {
            Mutant::None => seed.is_multiple_of(3),
            _ => mutant == Mutant::ClockSlowerThanClients,
        };
        World {
            cores: cores.collect(),
            reloads,
            knobs,
            mutant,
            rngs,
            now: MonoTime::ZERO,
            last_tick: has_coarse_clock.then_some(MonoTime::ZERO),
            steps: 0,
            moved_at: 0,
            clients: Vec::new(),
            wires: Vec::new(),
            oracle: Oracle::default(),
            totals: Totals::default(),
            ended: Vec::new(),
            work: Work::default(),
        }
    }

    /// The whole run: rounds of operations, each of which comes to rest and is checked. In the end
    /// all clients leave.
    pub(crate) fn run(&mut self) -> Checked {
        for _ in 0..self.knobs.clients {
            self.join();
        }
        for _ in 0..self.knobs.rounds {
            let mut left = self.knobs.operations;
            while left > 0 {
                self.step(&mut left)?;
            }
            self.come_to_rest()?;
        }
        for client in 0..self.clients.len() {
            if self.clients[client].fate == Fate::Here {
                self.leave(client, Fate::CutOff);
            }
        }
        self.come_to_rest()?;
        self.check_nothing_leaks()
    }

    fn step(&mut self, operations: &mut u32) -> Checked {
        self.tick();
        self.perhaps_reload();
        self.perhaps_move();
        match range(&mut self.rngs.schedule, 0, 100) {
            0..55 => self.run_some_core(),
            55..80 => self.some_client_reads(),
            80..97 => {
                *operations -= 1;
                self.some_client_acts();
                Ok(())
            }
            _ => {
                self.something_breaks();
                Ok(())
            }
        }
    }

    pub(crate) fn tick(&mut self) {
        self.steps += 1;
        let rng = &mut self.rngs.clock;
        let micros = match rng.below(4_000) {
            0 => 300_000,
            1..40 => range(rng, 500, 5_000),
            _ => rng.below(40),
        };
        self.now = self.now.after(Duration::from_micros(micros.into()));
    }

    fn join(&mut self) {
        let index = self.clients.len();
        let rng = &mut self.rngs.workload;
        let (client, says) = Client::new(index, &self.knobs, rng, &mut self.oracle);
        self.clients.push(client);
        self.wires.push(Wire {
            to_server: says.into(),
            to_client: VecDeque::new(),
            room: range(&mut self.rngs.kernel, 512, 65_536) as usize,
            closed_by_server: false,
        });
        let shards = u32::from(self.knobs.shards);
        let core = self.rngs.schedule.below(shards) as usize;
        self.cores[core].arrivals.push(index);
    }

    fn some_client(&mut self) -> Option<usize> {
        let here = |index: &usize| self.clients[*index].fate == Fate::Here;
        let here: Vec<usize> = (0..self.clients.len()).filter(here).collect();
        let count = u32::try_from(here.len()).ok().filter(|count| *count > 0)?;
        Some(here[self.rngs.schedule.below(count) as usize])
    }

    fn some_client_acts(&mut self) {
        let Some(index) = self.some_client() else {
            self.join();
            return;
        };
        let rng = &mut self.rngs.workload;
        let says = self.clients[index].act(&self.knobs, rng, &mut self.oracle);
        self.wires[index].to_server.extend(says);
    }

    pub(crate) fn some_client_reads(&mut self) -> Checked {
        let Some(index) = self.some_client() else {
            return Ok(());
        };
        let client = &mut self.clients[index];
        let wire = &mut self.wires[index];
        if client.blocked_until > self.steps {
            return Ok(());
        }
        let count = some_of(wire.to_client.len(), &mut self.rngs.kernel);
        let bytes: Vec<u8> = wire.to_client.drain(..count).collect();
        if count > 0 {
            self.moved_at = self.steps;
        }
        let rng = &mut self.rngs.workload;
        let says = client.hear(&bytes, &self.knobs, rng, &mut self.oracle, self.mutant)?;
        wire.to_server.extend(says);
        if wire.closed_by_server && wire.to_client.is_empty() {
            client.fate = Fate::CutOff;
            self.oracle.gone(index, Fate::CutOff);
        }
        if count > 0 {
            self.pass_socket();
        }
        Ok(())
    }

    fn leave(&mut self, index: usize, fate: Fate) {
        let mut cores = self.cores.iter();
        let is_late = self.wires[index].closed_by_server || cores.any(|core| core.closes(index));
        let fate = if is_late { Fate::CutOff } else { fate };
        self.clients[index].fate = fate;
        self.oracle.gone(index, fate);
        if fate == Fate::CutOff {
            let wire = &mut self.wires[index];
            let kept = some_of(wire.to_server.len() + 1, &mut self.rngs.kernel) - 1;
            wire.to_server.truncate(kept);
        }
        self.work.hang_ups += 1;
    }

    /// A shard does not run for some steps.
    pub(crate) fn stall(&mut self, core: usize) {
        let steps = self.rngs.faults.below(self.knobs.stall_steps);
        self.cores[core].stalled_until = self.steps + u64::from(steps);
    }

    fn something_breaks(&mut self) {
        let rng = &mut self.rngs.faults;
        match rng.below(10) {
            0..4 => {
                let core = rng.below(self.knobs.shards.into()) as usize;
                self.stall(core);
            }
            4..6 if self.knobs.is_slow => {
                let steps = range(rng, 100, 3_000);
                if let Some(index) = self.some_client() {
                    self.clients[index].blocked_until = self.steps + u64::from(steps);
                }
            }
            6..8 if self.knobs.closes != Closes::Never => {
                let fate = if self.knobs.closes == Closes::CutOff && chance(rng, 50) {
                    Fate::CutOff
                } else {
                    Fate::Left
                };
                if let Some(index) = self.some_client() {
                    self.leave(index, fate);
                    self.join();
                }
            }
            8 if self.clients.len() < CLIENTS_MAX => self.join(),
            _ => {}
        }
    }
}
