//! Storms in which nothing ends and nothing is lost: processes pause, disks stall, and links are
//! narrow.

use super::cluster::Cluster;
use super::plan::{Plan, Seen, Weather, trace};
use crate::chance::{chance, pick, range};
use std::time::Duration;
use trunkline::base::clock::Now;

#[derive(Debug, Default)]
pub(super) struct Slowness {
    /// Brief pauses do not join to a long one.
    next_at: Now,
}

const BRIEF_MILLIS: u32 = 3_000;
const LONG_MILLIS: u32 = 9_000;
const BETWEEN: Duration = Duration::from_millis(700);

impl Slowness {
    pub(super) fn strike(&mut self, plan: &Plan, cluster: &mut Cluster, seen: &mut Seen) {
        let (now, rng) = (cluster.now, &mut cluster.rngs.faults);
        if now < self.next_at {
            return;
        }
        let most = match plan.weather {
            Weather::BriefPauses => BRIEF_MILLIS,
            _ => LONG_MILLIS,
        };
        let until = now.after(Duration::from_millis(range(rng, most / 3, most).into()));
        let kind = *pick(rng, &["slow processes", "slow disks", "narrow links"]);
        let (percent, bytes_a_second) = (*pick(rng, &[35, 35, 100]), range(rng, 100_000, 900_000));
        for (place, server) in cluster.servers.iter_mut().enumerate() {
            if !chance(rng, percent) {
                continue;
            }
            match kind {
                "slow processes" => server.paused_until = server.paused_until.max(until),
                "slow disks" => server.stalled_until = server.stalled_until.max(until),
                _ => server.narrow = (bytes_a_second, until),
            }
            trace(now, || {
                format!("FAULT {kind}: n{place}, for {:?}", until.since(now))
            });
            seen.count(kind);
        }
        if plan.weather == Weather::BriefPauses {
            self.next_at = until.after(BETWEEN);
        }
    }

    /// When the last brief pause is over.
    pub(super) fn ends_at(&self) -> Now {
        self.next_at
    }
}
