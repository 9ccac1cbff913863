//! Benchmarks lookups in one shard's subscription index.

use crate::operations::OPERATIONS;
use crate::traffic;
use gungraun::{library_benchmark, library_benchmark_group};
use std::hint::black_box;
use std::sync::Arc;
use trunkline::base::ids::{AccountId, Slot};
use trunkline::base::keyed;
use trunkline::interest::{CacheHint, Interest, NewSubscription, Recipients, Scope};
use trunkline::subject::Pattern;

const SEED: u64 = 7;
const SCOPE: Scope = Scope::published(AccountId::GLOBAL);
/// Number of warm-up lookups. They grow the cache to a capacity of 3,584 results, so that it does
/// not grow during the measurement.
const WARM_UP: usize = 2_500;

pub(crate) struct LookupBench {
    interest: Interest,
    subjects: Vec<String>,
}

fn interest_with(patterns: impl Iterator<Item = String>) -> Interest {
    keyed::make_repeatable();
    let mut interest = Interest::new(Arc::default(), SEED);
    for pattern in patterns {
        let pattern = Pattern::new(pattern.as_bytes()).expect("the pattern is valid");
        let result = interest.subscribe(&new_subscription(pattern), &mut |_| {});
        result.expect("the subscription is within the limits");
    }
    interest
}

fn new_subscription(pattern: Pattern<'_>) -> NewSubscription<'_> {
    NewSubscription {
        account: AccountId::GLOBAL,
        slot: Slot(0),
        pattern,
        queue: b"",
        sid: b"1",
    }
}

impl LookupBench {
    /// Warms up the cache with the first `WARM_UP` subjects, and keeps the rest for the
    /// measurement.
    fn new(interest: Interest, subjects: impl Iterator<Item = String>) -> LookupBench {
        let mut all: Vec<String> = subjects.take(WARM_UP + OPERATIONS).collect();
        let subjects = all.split_off(WARM_UP);
        let mut bench = LookupBench {
            interest,
            subjects: all,
        };
        bench.look_up_all();
        assert_eq!(bench.interest.cached_count(), WARM_UP);
        bench.subjects = subjects;
        bench
    }

    /// Looks up each subject once.
    fn look_up_all(&mut self) {
        let mut last_lookup = CacheHint::default();
        for subject in &self.subjects {
            let answer = self
                .interest
                .answer(SCOPE, subject.as_bytes(), &mut last_lookup);
            let answer = answer.expect("the subject is valid").answer;
            assert!(!matches!(answer.recipients(), Recipients::None));
            black_box(answer.recipients());
        }
    }
}

/// Cycles through 1,000 subjects. Each lookup misses the single-entry cache of the last result but
/// hits the main cache.
fn cached() -> LookupBench {
    let interest = interest_with(traffic::subjects(WARM_UP + OPERATIONS));
    let mut bench = LookupBench::new(interest, traffic::subjects(WARM_UP + OPERATIONS));
    bench.look_up_all();
    bench
}

/// Uncached subjects, each matching one of 100,000 subscriptions.
fn uncached() -> LookupBench {
    LookupBench::new(
        interest_with(traffic::subjects(100_000)),
        traffic::subjects(100_000),
    )
}

/// Uncached subjects against 10,000 patterns; each matches one or two.
fn wildcards() -> LookupBench {
    let patterns = (0..10_000).map(|number| match number % 4 {
        0 => format!("*.{number:06}.new"),
        1 => format!("orders.{:06}.>", number - 1),
        _ => format!("orders.{number:06}.*"),
    });
    let has_match = |number: &u32| number % 4 != 1;
    let subjects = (0..10_000).filter(has_match);
    LookupBench::new(
        interest_with(patterns),
        subjects.map(|number| format!("orders.{number:06}.new")),
    )
}

#[library_benchmark]
#[bench::cached_literal(setup = cached)]
#[bench::uncached_literal_of_100k(setup = uncached)]
#[bench::uncached_wildcard_of_10k(setup = wildcards)]
fn answer(mut bench: LookupBench) -> LookupBench {
    bench.look_up_all();
    bench
}

/// 10,000 permanent subscriptions, and subjects for temporary ones.
fn churn_setup() -> LookupBench {
    let mut all: Vec<String> = traffic::subjects(10_000 + OPERATIONS).collect();
    let subjects = all.split_off(10_000);
    let mut bench = LookupBench {
        interest: interest_with(all.into_iter()),
        subjects,
    };
    bench.subscribe_and_unsubscribe();
    assert_eq!(bench.interest.subscription_count(), 10_000);
    bench
}

impl LookupBench {
    fn subscribe_and_unsubscribe(&mut self) {
        for subject in &self.subjects {
            let pattern = Pattern::new(subject.as_bytes()).expect("the pattern is valid");
            let result = self
                .interest
                .subscribe(&new_subscription(pattern), &mut |change| {
                    black_box(change);
                });
            let id = result.expect("the subscription is within the limits");
            self.interest.unsubscribe(id, &mut |change| {
                black_box(change);
            });
        }
    }
}

#[library_benchmark]
#[bench::literal_come_and_gone(setup = churn_setup)]
fn churn(mut bench: LookupBench) -> LookupBench {
    bench.subscribe_and_unsubscribe();
    bench
}

library_benchmark_group!(name = lookup, benchmarks = [answer]);
library_benchmark_group!(name = subscription, benchmarks = [churn]);
