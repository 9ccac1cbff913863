//! What goes wrong in a storm.
//!
//! Only the victim of a plan loses data, so every run must keep all rules. A server that holds a
//! stream in memory loses data with each end.

use super::cluster::Cluster;
use super::plan::{Mutant, Plan, Seen, Weather, trace};
use super::server::End;
use super::slowness::Slowness;
use super::store::Backup;
use crate::chance::{chance, pick, range};
use std::time::Duration;
use trunkline::base::clock::Now;

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// Of the victim, or of a mutant's server.
    backup: Option<Backup>,
    /// Damage may lie where only the background check finds it.
    pub(super) has_damaged: bool,
    /// The server that has got an old store. That may have a replica which has moved away since.
    pub(super) set_back: Option<String>,
    pub(super) slowness: Slowness,
    pub(super) seen: Seen,
}

fn some_server(cluster: &mut Cluster) -> usize {
    cluster
        .rngs
        .faults
        .below(u32::try_from(cluster.servers.len()).expect("few")) as usize
}

/// When a fault ends: too soon for an election, or late enough.
fn some_end(cluster: &mut Cluster) -> Now {
    let most = *pick(&mut cluster.rngs.faults, &[50, 600, 3_000]);
    cluster.now.after(Duration::from_millis(
        range(&mut cluster.rngs.faults, most / 3, most).into(),
    ))
}

fn end(cluster: &mut Cluster, place: usize, how: End) {
    let until = some_end(cluster);
    cluster.servers[place].end(how, cluster.now, &mut cluster.rngs);
    cluster.servers[place].down_until = until;
}

impl Faults {
    /// Damages the victim while all replicas have everything. At any other time, the loss of the
    /// end of a log looks like a write that was never finished.
    pub(super) fn strike_at_rest(&mut self, plan: &Plan, cluster: &mut Cluster) {
        let Some(victim) = plan.victim.filter(|_| chance(&mut cluster.rngs.faults, 70)) else {
            return;
        };
        let how = *pick(&mut cluster.rngs.faults, &[End::Stopped, End::Killed]);
        end(cluster, victim, how);
        let store = &mut cluster.servers[victim].store;
        if let Some(backup) = self
            .backup
            .take()
            .filter(|_| chance(&mut cluster.rngs.faults, 30))
        {
            trace(cluster.now, || format!("n{victim} gets an old store"));
            self.seen.count("old stores");
            store.put_back(&backup);
            self.set_back = Some(cluster.servers[victim].name.clone());
            return;
        }
        self.backup = Some(store.backup());
        for _ in 0..range(&mut cluster.rngs.faults, 1, 4) {
            let what = store.damage();
            trace(cluster.now, || format!("n{victim}: {what:?}"));
            self.seen.count("damage");
        }
        self.has_damaged = true;
    }

    pub(super) fn strike(&mut self, plan: &Plan, cluster: &mut Cluster) {
        match plan.weather {
            Weather::Breakdowns => self.break_something(plan, cluster),
            Weather::UnequalRoom => {}
            _ => self.slowness.strike(plan, cluster, &mut self.seen),
        }
    }

    fn break_something(&mut self, plan: &Plan, cluster: &mut Cluster) {
        let (one, other, until, now) = (
            some_server(cluster),
            some_server(cluster),
            some_end(cluster),
            cluster.now,
        );
        let mortal = plan.victim.filter(|_| plan.in_memory).unwrap_or(one);
        let rng = &mut cluster.rngs.faults;
        let how = *pick(
            rng,
            &[
                End::Stopped,
                End::Killed,
                End::Killed,
                End::PowerCut,
                End::PowerCut,
            ],
        );
        let choice = match plan.mutant {
            Mutant::AckAtWritten | Mutant::UnwrittenVote | Mutant::EarlyCompaction => {
                *pick(rng, &[0, 25, 50, 50])
            }
            Mutant::NoReadIndex | Mutant::OrdinaryGets | Mutant::OwnReadIndex => {
                let forever = now.after(Duration::from_secs(60));
                for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
                    cluster.links.stall(from, to, forever);
                }
                return;
            }
            Mutant::OldId => return self.lose_newest(cluster, one),
            _ => rng.below(100),
        };
        let kind = match (choice, plan.victim) {
            (25..32, _) if !plan.in_memory => {
                let how = if plan.mutant == Mutant::None {
                    how
                } else {
                    End::PowerCut
                };
                (0..plan.servers).for_each(|place| end(cluster, place, how));
                "ends of all"
            }
            (32..40, Some(victim)) => {
                end(cluster, victim, how);
                cluster.servers[victim].store.put_back(&Vec::new());
                "wipes"
            }
            (0..40, _) => {
                end(cluster, mortal, how);
                if how == End::PowerCut {
                    "power cuts"
                } else {
                    "kills"
                }
            }
            (40..55, _) => {
                let (sends, hears) = *pick(
                    rng,
                    &[(true, true), (true, true), (true, false), (false, true)],
                );
                for other in (0..plan.servers).filter(|other| *other != one) {
                    cluster
                        .links
                        .stall(one, other, if sends { until } else { now });
                    cluster
                        .links
                        .stall(other, one, if hears { until } else { now });
                }
                "partitions"
            }
            (55..62, _) => {
                cluster.links.stall(one, other, until);
                "stalled links"
            }
            (62..72, _) => {
                cluster.links.cut(one, other, until, &mut cluster.rngs);
                "broken links"
            }
            (72..80, _) => {
                cluster.servers[one].paused_until = until;
                "pauses"
            }
            (80..88, _) => {
                cluster.servers[one].stalled_until = until;
                "stalled disks"
            }
            (88..96, _) => {
                let server = &mut cluster.servers[one];
                (server.failing_until, server.store.failures) = (until, *pick(rng, &[1, 4, 20]));
                "full or failing disks"
            }
            _ => {
                cluster.servers[one].set_clock(rng.below(30), now);
                "clock jumps"
            }
        };
        trace(now, || {
            format!("FAULT {kind}: n{one}, n{other}, for {:?}", until.since(now))
        });
        self.seen.count(kind);
    }

    /// [`Mutant::OldId`]: while `n0` hears nothing, a server loses all that it has acknowledged.
    fn lose_newest(&mut self, cluster: &mut Cluster, one: usize) {
        let (now, forever) = (cluster.now, cluster.now.after(Duration::from_secs(60)));
        let Some(backup) = self.backup.take() else {
            cluster.servers[0].paused_until = forever;
            self.backup = Some(cluster.servers[1].store.backup());
            return;
        };
        if one == 0 {
            self.backup = Some(backup);
            return;
        }
        (0..3).for_each(|place| end(cluster, place, End::Killed));
        cluster.servers[1].store.put_back(&backup);
        cluster.servers[2].down_until = now.after(Duration::from_secs(3));
    }
}
