//! Every file operation fails once. The real binary runs a fixed workload with restarts and a cold
//! cache, and the n-th system call on its store fails. Afterwards nothing acknowledged is missing,
//! skipped or back again, and the server has recovered without a restart.
//!
//! | variable | what runs |
//! |---|---|
//! | none | a few seeds. Each chooses a dozen places where one call fails, or some in a row |
//! | `FILE_FAULT_SEEDS=0..500` | these seeds |
//! | `FILE_FAULT_CALLS=all`, or `=100..200` | for each of these calls and each error, one run |
//!
//! The server's threads race, so the n-th call is not always the same one. A run that fails prints
//! the calls that it has hit.

use super::calls::{self, Call};
use super::workload::Workload;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;
use trunkline::base::rng::Rng;

const ERRORS: [i32; 4] = [libc::EMFILE, libc::EIO, libc::ENOSPC, libc::EACCES];

/// With seed 314, a removal fails just before a stop.
const USUAL_SEEDS: [u32; 9] = [0, 1, 2, 3, 4, 5, 6, 7, 314];
const PLACES_A_SEED: usize = 12;

/// Runs at once. Much of their time is the server's rest after a failure.
const THREADS: usize = 4;

#[derive(Debug, Default)]
struct Plan {
    name: String,
    /// The error for each call that fails, by its number.
    faults: BTreeMap<u32, i32>,
    syncs_later: bool,
    /// The store is encrypted, and its streams are compressed.
    has_layers: bool,
}

impl Plan {
    fn from_seed(seed: u32, calls: u32) -> Plan {
        let mut rng = Rng::from_seed(seed.into());
        let mut faults = BTreeMap::new();
        for _ in 0..PLACES_A_SEED {
            let first = rng.below(calls);
            let error = ERRORS[rng.below(4) as usize];
            let count = [1, 1, 1, 2, 3, 5][rng.below(6) as usize];
            faults.extend((first..first + count).map(|call| (call, error)));
        }
        Plan {
            name: format!("FILE_FAULT_SEEDS={seed}..{}", seed + 1),
            faults,
            syncs_later: seed % 4 == 3,
            has_layers: seed % 3 == 1,
        }
    }

    fn single(call: u32, error: i32) -> Plan {
        Plan {
            name: format!("FILE_FAULT_CALLS={call}..{}", call + 1),
            faults: BTreeMap::from([(call, error)]),
            syncs_later: false,
            has_layers: false,
        }
    }

    /// Returns the number of calls, or those that have failed before a check did.
    fn run(&self) -> Result<u32, String> {
        let mut count = 0;
        let mut hit = String::new();
        let faults = AtomicUsize::new(0);
        let decide = |call: &Call| {
            count += 1;
            let error = *self.faults.get(&(count - 1))?;
            faults.fetch_add(1, SeqCst);
            hit += &format!("\n  call {}, error {error}: {call:?}", count - 1);
            Some(error)
        };
        let lines = if self.syncs_later {
            r#"sync_interval: "20ms""#
        } else {
            ""
        };
        let faults_so_far = || faults.load(SeqCst);
        let run = || {
            let mut workload = Workload::new(lines, self.has_layers, &faults_so_far);
            workload.run();
            workload
        };
        let checked = || calls::watch(decide, run).check_store();
        match panic::catch_unwind(AssertUnwindSafe(checked)) {
            Ok(()) => Ok(count),
            Err(_) => Err(format!("{}{hit}", self.name)),
        }
    }
}

/// The range in an environment variable.
fn range_in(variable: &str, all: Range<u32>) -> Option<Range<u32>> {
    let text = std::env::var(variable).ok()?;
    if text == "all" {
        return Some(all);
    }
    let (first, end) = text.split_once("..").expect("a range such as 0..10");
    Some(first.parse().expect("a number")..end.parse().expect("a number"))
}

#[test]
fn expensive_every_file_operation_may_fail() {
    let calls = Plan::default().run().expect("no call fails");
    assert!(calls > 300, "only {calls} calls were seen");
    let plans: Vec<Plan> = match range_in("FILE_FAULT_CALLS", 0..calls) {
        Some(calls) => calls
            .flat_map(|call| ERRORS.map(|error| Plan::single(call, error)))
            .collect(),
        None => range_in("FILE_FAULT_SEEDS", 0..calls)
            .map_or_else(|| USUAL_SEEDS.to_vec(), Vec::from_iter)
            .into_iter()
            .map(|seed| Plan::from_seed(seed, calls))
            .collect(),
    };
    eprintln!("{} runs of about {calls} calls", plans.len());
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(plan) = plans.get(next.fetch_add(1, SeqCst)) {
                    if let Err(calls) = plan.run() {
                        eprintln!("FAILED: {calls}");
                        failed.lock().expect("no panic").push(&plan.name);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("no panic");
    assert!(failed.is_empty(), "{failed:?}");
}
