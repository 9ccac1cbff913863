//! The servers, their links and the time. A single server is a cluster of one, without links.
//!
//! | file | what |
//! |---|---|
//! | `links`, `replica_links` | the connections between the servers |
//! | `wiretap` | the promises of Raft, checked on these connections |
//! | `moves` | streams and routes that move between the shards of a server |

mod links;
mod moves;
mod replica_links;
mod wiretap;

use super::mutant::Mutant;
use super::plan::Plan;
use super::rules::Checked;
use super::server::{End, Server};
use crate::chance::{Rngs, range};
use links::Links;
use moves::Moves;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) servers: Vec<Server>,
    pub(super) links: Links,
    pub(super) now: MonoTime,
    pub(super) rngs: Rngs,
    moves: Moves,
    pub(super) are_streams_moved: bool,
    /// Whether servers learn which routes are down. That matters once a majority has no store.
    reports_routes: bool,
    /// A step with work takes up to so many microseconds.
    pub(super) step_micros: u32,
}

/// The faults of links end no later than this after their time.
const SLEEP_MAX: Duration = Duration::from_millis(25);

impl Cluster {
    pub(super) fn new(plan: &Plan, mut rngs: Rngs) -> Cluster {
        let server = |place| {
            let options = plan.options(place, 0);
            let mut server = Server::new(&format!("n{place}"), options, rngs.faults.next_u64());
            server.replication_bytes = plan.replication_bytes();
            server.disk_speed = plan.disk_speed;
            server.may_lose_power = plan.may_lose_power(place);
            server.start_crashes = plan.start_crashes();
            let wal = &mut server.disks.wal;
            wal.hides_power_cuts = plan.mutant == Mutant::SamePageCache;
            wal.hides_damage = plan.mutant == Mutant::NoDoubt;
            wal.drops_early_writes = plan.mutant == Mutant::AckInMemory;
            server
        };
        let mut links = Links::new(plan.servers, plan.mutant);
        links.wiretap.victim = plan.victim;
        Cluster {
            servers: (0..plan.servers).map(server).collect(),
            links,
            now: MonoTime::ZERO,
            moves: Moves::new(rngs.schedule.next_u64()),
            rngs,
            are_streams_moved: true,
            reports_routes: plan.disaster.is_some(),
            step_micros: if plan.is_single() { 60 } else { 400 },
        }
    }

    /// Everything goes on a little. If nothing can, the time does, at most until `limit`.
    pub(super) fn step(&mut self, limit: MonoTime) -> Checked {
        let now = self.now;
        let rngs = &mut self.rngs;
        let mut is_busy = self.links.step(&mut self.servers, now, rngs)?;
        if self.reports_routes {
            for place in 0..self.servers.len() {
                let routed = self.links.routed_peers(place, &self.servers);
                self.servers[place].set_routed(routed);
            }
        }
        for server in &mut self.servers {
            if !server.is_up() && server.down_until <= now {
                server.begin(now, rngs);
                is_busy = true;
            }
            if self.are_streams_moved {
                self.moves.step(server, now);
            }
            server.carry(now);
            is_busy |= server.step(now, rngs);
        }

        let micros = range(&mut rngs.clock, 1, self.step_micros);
        self.now = now.after(Duration::from_micros(micros.into()));
        if !is_busy {
            let longest = match self.servers.len() {
                1 => Duration::from_secs(1),
                _ => SLEEP_MAX,
            };
            let times = self.servers.iter().map(|it| it.next_time(now));
            let next = times.fold(limit.min(now.after(longest)), MonoTime::min);
            self.now = self.now.max(next);
        }
        Ok(())
    }

    /// Ends a server, which begins again at `until`.
    pub(super) fn end(&mut self, place: usize, how: End, until: MonoTime) {
        self.servers[place].end(how, self.now, &mut self.rngs);
        self.servers[place].down_until = until;
    }

    /// Ends all faults. A server that is `left_out` stays down.
    pub(super) fn heal(&mut self, left_out: Option<usize>) {
        self.links.heal();
        self.servers.iter_mut().for_each(Server::heal);
        if let Some(place) = left_out {
            self.servers[place].down_until = MonoTime::NEVER;
        }
    }
}
