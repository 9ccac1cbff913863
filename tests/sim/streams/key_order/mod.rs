//! Consumers that keep each key in order (`trunkline.order_by`), under the faults of this
//! simulator. `replicas/key_order.rs` runs the same workers in a cluster.
//!
//! `cargo test --test sim -- key_order` runs both, with their mutants. A round has a storm, in
//! which no worker finishes a message of one key. In the calm, all other keys must go on, and then
//! that key must finish too.
//!
//! | file | what |
//! |---|---|
//! | `setup` | the stream and the consumer of a run, and the mutants |
//! | `workers` | what clients publish and remove, and how they answer deliveries |
//! | `history` | what they have seen, and the promises that it must keep |
//! | `calm` | the steps without faults: the creation, and the end of a round |

pub(super) mod calm;
pub(super) mod history;
pub(super) mod setup;
pub(super) mod workers;

use super::disks::End;
use super::world::World;
use crate::chance::{chance, pick};
use calm::Stage;
use history::{Kept, Promise};
use setup::{Mutant, Setup};
use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::time::Duration;
use workers::Workers;

/// Seeds of the quick run. A mutant must be caught within them too.
const SEEDS: u64 = 60;
/// While consumers redeliver, the server may never rest. So the time goes on after so many turns.
const TURNS_MAX: u32 = 2_000;

#[test]
fn keys_stay_in_order() {
    let (mut met, mut failed) = (BTreeSet::new(), Vec::new());
    for seed in crate::seeds(SEEDS) {
        match catch_unwind(|| run(seed, Mutant::None)) {
            Ok(Ok(cases)) => met.extend(cases),
            outcome => {
                println!("SIM_SEED={seed}: {:?}", outcome.map_err(|_| "a panic"));
                failed.push(seed);
            }
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    if crate::seeds(SEEDS) == (0..SEEDS) {
        for case in workers::CASES {
            assert!(met.contains(case), "no run has {case}");
        }
    }
}

fn assert_caught(mutant: Mutant, promise: Promise) {
    let mut faults = (0..SEEDS).filter_map(|seed| run(seed, mutant).err());
    assert!(
        faults.any(|fault| fault.promise == promise),
        "{mutant:?} never breaks {promise:?}"
    );
}

#[test]
fn a_consumer_that_ignores_the_setting_is_caught() {
    assert_caught(Mutant::NoOrder, Promise::OneInFlight);
}

#[test]
fn a_key_that_is_too_narrow_is_caught() {
    assert_caught(Mutant::KeyIsSubject, Promise::OneInFlight);
}

#[test]
fn a_nak_that_frees_its_key_is_caught() {
    assert_caught(Mutant::NakFrees, Promise::OneInFlight);
}

#[test]
fn a_stuck_key_that_holds_up_others_is_caught() {
    assert_caught(Mutant::OneKey, Promise::OthersGoOn);
}

#[test]
fn a_skipped_message_is_caught() {
    assert_caught(Mutant::Skips, Promise::NothingSkipped);
}

#[test]
fn a_delivery_before_the_sync_is_caught() {
    assert_caught(Mutant::LyingDisk, Promise::Order);
}

/// Returns the cases that the run has met.
fn run(seed: u64, mutant: Mutant) -> Kept<BTreeSet<&'static str>> {
    let mut world = World::new(seed, super::mutant::Mutant::None);
    let plan = &mut world.ledger.plan;
    plan.lies = u32::from(mutant == Mutant::LyingDisk);
    if mutant == Mutant::LyingDisk {
        (plan.is_file, plan.crashes) = (true, 3);
    }
    let ack_waits = [30_000, 30_000, 40, 5].map(Duration::from_millis);
    let rng = &mut world.rngs.workload;
    let setup = Setup::new(mutant, plan.is_file, 1, *pick(rng, &ack_waits), rng);
    world.workers = Some(Workers::new(setup, plan.clients, rng.next_u64()));
    let outcome = world.run_workers();
    outcome.map_err(|fault| fault.within(&(&world.ledger.plan, setup)))?;
    Ok(world.workers().met.clone())
}

impl World {
    fn run_workers(&mut self) -> Kept {
        self.begin_server().map_err(history::other)?;
        (0..self.clients.len()).for_each(|client| self.come_back(client));
        calm::create(self)?;
        for _ in 0..self.plan().rounds {
            self.server.disks.lies = self.plan().lies;
            self.storm()?;
            if self.plan().is_file && chance(&mut self.rngs.faults, 50) {
                let how = *pick(&mut self.rngs.faults, &[End::PowerCut, End::Stopped]);
                self.restart(how).map_err(history::other)?;
            }
            self.end_disk_faults();
            calm::finish_round(self)?;
        }
        if self.plan().flips > 0 {
            self.storm_with_damage()?;
        }
        Ok(())
    }

    fn storm(&mut self) -> Kept {
        for _ in 0..300 + self.plan().operations * 15 {
            self.step().map_err(history::other)?;
            self.send_for_workers();
            self.workers().check()?;
        }
        Ok(())
    }

    /// Damage may cost messages and the consumer's progress, so only the server must live on.
    fn storm_with_damage(&mut self) -> Kept {
        self.storm()?;
        (self.ledger.is_damaged, self.workers().is_judging) = (true, false);
        let flips = self.plan().flips;
        self.server.disks.flip_at_next_end(setup::STREAM, flips);
        self.restart(End::Killed).map_err(history::other)?;
        self.storm()
    }

    fn end_disk_faults(&mut self) {
        self.server.disks.failures = 0;
        self.server.disks.stall(None);
    }

    fn send_for_workers(&mut self) {
        for (client, text) in self.workers().take_output() {
            self.trace(client, "sends", text.as_bytes());
            self.say(client, text.as_bytes());
        }
    }
}

impl Stage for World {
    const PAUSE_MIN: Duration = Duration::from_millis(40);
    const PAUSE_MAX: Duration = Duration::from_secs(3600);
    /// The delay of a nak outlasts a restart as a date, and the clock may have been set back.
    const PATIENCE: Duration = Duration::from_secs(24 * 3600);

    fn workers(&mut self) -> &mut Workers {
        self.workers.as_mut().expect("the run has workers")
    }

    fn pass(&mut self, time: Duration) -> Kept {
        for _ in 0..TURNS_MAX {
            self.ledger.step += 1;
            self.server.all_turns(self.ledger.now, &mut self.rngs);
            (0..4).for_each(|_| self.server.work_on_disk());
            for client in 0..self.clients.len() {
                self.listen(client).map_err(history::other)?;
            }
            self.send_for_workers();
            if self.server.is_quiet() && !self.server.host.is_due(self.ledger.now) {
                break;
            }
            self.wait(Duration::from_micros(20));
        }
        self.wait(time);
        self.workers().check()
    }
}
