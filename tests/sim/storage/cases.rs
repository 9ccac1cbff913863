//! Plans for what few seeds meet by themselves.

use super::faults::Fault::{self, Damage, FailingDisk, Kill, PowerCut, StalledDisk, Stop};
use super::plan::Plan;
use super::workloads::Workload;
use super::{Search, keeps_its_rules};

const SEEDS: u64 = 20;

/// The stream `S` alone on a single server.
fn run(faults: &[Fault], change: fn(&mut Plan)) -> Search {
    keeps_its_rules(SEEDS, |plan| {
        let mut plan = plan.only(1, &[Workload::Streams], faults);
        change(&mut plan);
        plan
    })
}

fn assert_met(search: &Search, case: &str) {
    let is_whole = crate::seeds(SEEDS) == (0..SEEDS);
    assert!(search.seen.of(case) > 0 || !is_whole, "no run has {case}");
}

/// A consumer must not count deliveries that wait for a read.
#[test]
fn slow_reads_use_up_no_deliveries() {
    let search = run(&[StalledDisk], |plan| {
        plan.cache_bytes_max = 0;
        plan.streams.is_impatient = true;
    });
    assert_met(&search, "redeliveries");
}

/// Nothing is confirmed or shown before it is durable, not even a change that was made already.
#[test]
fn changes_wait_for_a_failing_disk() {
    let search = run(&[FailingDisk, Kill, PowerCut], |plan| {
        plan.streams.changes = 30;
        plan.streams.gets = 20;
    });
    assert_met(&search, "removals");
}

#[test]
fn a_moving_stream_says_that_a_consumer_is_missing() {
    run(&[Stop], |plan| plan.streams.asks_nobody = true);
}

#[test]
fn lost_work_is_counted_across_restarts() {
    run(&[Stop, Kill, PowerCut], |plan| {
        plan.streams.max_messages = 5;
        plan.rounds = 4;
    });
}

/// A start from a checkpoint does not read the messages before it, so a read finds their damage.
#[test]
fn reads_find_the_damage_that_a_start_passes() {
    assert_met(&run(&[Damage], |_| {}), "damage that a read finds");
}

/// Publishers are held while the disk stands still, and refused when that lasts too long.
#[test]
fn expensive_a_flood_is_rejected_when_the_disk_is_stuck() {
    let search = run(&[], |plan| {
        plan.streams.floods = true;
        plan.clients = 3;
        plan.rounds = 1;
    });
    assert_met(&search, "floods");
    assert_met(&search, "refused floods");
}
