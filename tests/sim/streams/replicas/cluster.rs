//! The servers, their links and the time.

use super::links::Links;
use super::moves::Moves;
use super::plan::{Checked, Plan, Rule};
use super::server::Server;
use crate::chance::{Rngs, range};
use std::time::Duration;
use trunkline::base::clock::Now;

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) servers: Vec<Server>,
    pub(super) links: Links,
    pub(super) now: Now,
    pub(super) rngs: Rngs,
    moves: Moves,
    pub(super) are_streams_moved: bool,
    victim: Option<usize>,
    /// The bytes by which a server may exceed its budget.
    slack: u64,
}

/// Faults end, and clients act, no later than this after their time.
const SLEEP_MAX: Duration = Duration::from_millis(25);

impl Cluster {
    pub(super) fn new(plan: &Plan, mut rngs: Rngs) -> Cluster {
        let server = |place| Server::new(place, plan, rngs.faults.next_u64());
        let mut links = Links::new(plan.servers, plan.mutant);
        links.wiretap.victim = plan.victim;
        Cluster {
            servers: (0..plan.servers).map(server).collect(),
            links,
            now: Now::ZERO,
            moves: Moves::new(rngs.schedule.next_u64()),
            rngs,
            are_streams_moved: true,
            victim: plan.victim,
            // Dead letters are a second crowd, which can come at the same moment.
            slack: (256 << 10)
                + 16 * u64::from(plan.payload_max) * (1 + u64::from(plan.has_dead_letters)),
        }
    }

    /// Gives all servers `on_lost_majority: continue`, before they begin.
    pub(super) fn continue_without_majority(&mut self) {
        self.servers
            .iter_mut()
            .for_each(Server::continue_without_majority);
    }

    /// Everything goes on a little. If nothing can, the time does.
    pub(super) fn step(&mut self) -> Checked {
        let (now, rngs) = (self.now, &mut self.rngs);
        let mut is_busy = self.links.step(&mut self.servers, now, rngs)?;
        for (place, server) in self.servers.iter_mut().enumerate() {
            if !server.is_up() && server.down_until <= now {
                server.begin(now, rngs);
            }
            if self.are_streams_moved {
                self.moves.step(server, now);
            }
            server.carry(now);
            is_busy |= server.step(now, rngs);
            server.check_budget(self.slack)?;
            // No client moves or deletes that stream. While the victim's replica is replaced, it
            // has two voters. If one of them goes, a new group begins, and gives all a new copy.
            let is_kept = !server.store.removed.drain(..).any(|name| name == "K")
                || self.victim == Some(place)
                || self.victim.is_some() && self.links.wiretap.has_seen_restart();
            let has_existed = server.store.is_watched;
            Rule::FilesStay.check(is_kept || !has_existed, || format!("n{place} removes K"))?;
        }
        let soon = now.after(Duration::from_micros(
            range(&mut rngs.clock, 10, 400).into(),
        ));
        self.now = match is_busy {
            true => soon,
            false => self
                .servers
                .iter()
                .map(Server::next_time)
                .fold(now.after(SLEEP_MAX), Now::min)
                .max(soon),
        };
        Ok(())
    }

    /// Ends all faults. A server that is `left_out` stays down.
    pub(super) fn heal(&mut self, left_out: Option<usize>) {
        self.links.heal();
        for (place, server) in self.servers.iter_mut().enumerate() {
            (
                server.paused_until,
                server.stalled_until,
                server.failing_until,
            ) = (Now::ZERO, Now::ZERO, Now::ZERO);
            server.narrow = (0, Now::ZERO);
            server.down_until = if left_out == Some(place) {
                Now::NEVER
            } else {
                Now::ZERO
            };
        }
    }
}
