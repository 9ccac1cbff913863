//! Tests that a shard that was on standby routes like one that always had its own index.

use super::*;
use crate::interest::{CacheHint, Scope};
use crate::router::tests::{join, routers};
use proptest::prelude::*;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_base::rng::Rng;

const PATTERNS: [&str; 4] = ["a.#", "a.#.>", "_INBOX.#.*", "*.#"];
const NUMBERS: u32 = 12;

/// Processes up to `parcels` parcels. `between` runs after each item.
fn drain(router: &mut Router, parcels: u32, mut between: impl FnMut(&mut Router)) {
    router.lanes.start_drain(|| MonoTime::NEVER);
    for _ in 0..parcels {
        let Some((from, parcel)) = router.lanes.next_arrival() else {
            return;
        };
        start_parcel(router, from, &parcel);
        for item in parcel.items() {
            if let Item::InterestUpdate(wants) = item {
                router.apply_peer_update(from, &wants);
                between(router);
            }
        }
    }
}

/// For each subject, the shards with plain subscriptions, and whether the group has members.
fn routes(router: &mut Router) -> Vec<(u64, bool)> {
    let scope = Scope::published(AccountId::GLOBAL);
    let mut routes = Vec::new();
    for number in 0..NUMBERS {
        for pattern in PATTERNS {
            let subject = pattern
                .replace('#', &number.to_string())
                .replace(['*', '>'], "x");
            let interest = &mut router.interest;
            let subject = subject.as_bytes();
            let known = interest.answer(scope, subject, &mut CacheHint::default());
            let shards = known.expect("a subject").answer.shards().bits();
            routes.push((shards, interest.has_group_interest(scope, subject, b"q")));
        }
    }
    routes
}

proptest! {
    #[test]
    fn a_shard_can_leave_at_any_moment(seed in any::<u64>()) {
        let mut rng = Rng::from_seed(seed);
        let mut now = MonoTime::ZERO;
        // Two shards have subscriptions, the third has an index, and three are on standby.
        let mut all = routers(6, 1000);
        let shared = SharedInterest::new(ShardId(3));
        for router in &mut all {
            router.interest.use_hashed_patterns();
            start(router, shared.clone());
        }
        let mut subscriptions = Vec::new();
        for _ in 0..600 {
            now = now.after(Duration::from_micros(1));
            let owner = rng.below(2) as usize;
            let any = rng.below(6) as usize;
            match rng.below(8) {
                0 | 1 => {
                    let number = rng.below(NUMBERS).to_string();
                    let pattern = PATTERNS[rng.below(4) as usize].replace('#', &number);
                    let queue = if rng.below(4) == 0 { "q" } else { "" };
                    subscriptions.push((owner, join(&mut all[owner], &pattern, queue)));
                }
                2 if any < subscriptions.len() => {
                    let (owner, id) = subscriptions.swap_remove(any);
                    all[owner].unsubscribe(id);
                }
                3 => _ = all[owner].lanes.push(|| now),
                _ => drain(&mut all[any], rng.below(5), |router| match rng.below(150) {
                    0 => start_replay(router),
                    1..10 => replay(router, 3),
                    _ => {}
                }),
            }
        }
        for is_emptied in [false, true] {
            for (owner, id) in subscriptions.extract_if(.., |_| is_emptied) {
                all[owner].unsubscribe(id);
            }
            for shard in (0..6).cycle().take(24) {
                all[shard].lanes.push(|| now);
                drain(&mut all[shard], u32::MAX, |_| {});
            }
            let expected = routes(&mut all[2]);
            for router in &mut all[3..] {
                leave(router);
                prop_assert_eq!(routes(router), &expected[..]);
                prop_assert_eq!(router.interest.pattern_count() == 0, is_emptied);
            }
        }
        prop_assert_eq!(Arc::strong_count(&shared.table), 1);
    }
}
