//! The limits for costs that must not grow with the number of shards. Most compare counts, or two
//! shard counts on the same machine, so they do not depend on the machine's speed.

use super::loads::{Kind, Load};
use crate::record::ScalingCase;
use crate::report::quantity::{bytes, percent, plain, pluralize, time};

/// The factor by which a fetch may cost more than with the fewest shards above one. A single shard
/// is no baseline, because it never wakes another thread. With more shards than cores, the stream
/// does not reach its client's shard during the warm-up, and crossing a lane can double the cost.
const FETCH_GROWTH_MAX: f64 = 2.0;
/// Added to that limit, because the CPU time of a thread that mostly sleeps varies this much.
const FETCH_NOISE_NS: f64 = 100_000.0;
/// Added to the limit for wake-ups: the client and its stream may or may not share a shard.
const FETCH_NOISE_WAKE_UPS: f64 = 3.0;
/// About what nats-server needs for a subscription.
const SUBSCRIPTION_BYTES_MAX: f64 = 1536.0;
/// The factor by which the acks per fsync may fall from the fewest shards above one. The load
/// saturates the server, so it spreads over about eight shards, each with fsyncs of its own.
const FSYNC_GROWTH_MAX: f64 = 6.0;
/// The busiest thread may have this many even shares of a load that divides well, because the
/// default placement uses only as many shards as the generator keeps busy.
const EVEN_SHARES_MAX: f64 = 3.0;
/// Added to that limit, for the work that does not divide, such as a single publisher's.
const SHARE_MARGIN: f64 = 0.25;

/// Returns a sentence for each limit that a case exceeds. `cases` are those of one load, in
/// ascending order of shards.
pub(super) fn check(load: &Load, cases: &[ScalingCase], core_count: usize) -> Vec<String> {
    let mut violations = Vec::new();
    for case in cases {
        let Some(shards) = case.shards else {
            continue;
        };

        for limit in limits(load, shards, cases, core_count) {
            let Some(value) = (limit.figure)(case) else {
                continue;
            };
            if value > limit.max {
                violations.push(format!(
                    "{}, {}: {} is {}, and the limit is {}.",
                    load.name,
                    pluralize(shards.into(), "shard"),
                    limit.name,
                    (limit.format)(value),
                    (limit.format)(limit.max)
                ));
            }
        }
    }
    violations
}

struct Limit {
    name: &'static str,
    figure: fn(&ScalingCase) -> Option<f64>,
    format: fn(f64) -> String,
    max: f64,
}

/// Returns the limits for one shard count. A limit whose baseline was not measured is left out.
fn limits(load: &Load, shards: u8, cases: &[ScalingCase], core_count: usize) -> Vec<Limit> {
    let baseline = cases.iter().find(|case| case.shards > Some(1));
    let mut limits = Vec::new();
    match load.kind {
        Kind::Fetch => {
            if let Some(cpu_ns) = baseline.and_then(ScalingCase::cpu_ns) {
                limits.push(Limit {
                    name: "the CPU time per fetch",
                    figure: ScalingCase::cpu_ns,
                    format: time,
                    max: cpu_ns * FETCH_GROWTH_MAX + FETCH_NOISE_NS,
                });
            }
            if let Some(wake_ups) = baseline.and_then(ScalingCase::wake_ups) {
                limits.push(Limit {
                    name: "the number of wake-ups per fetch",
                    figure: ScalingCase::wake_ups,
                    format: plain,
                    max: wake_ups * FETCH_GROWTH_MAX + FETCH_NOISE_WAKE_UPS,
                });
            }
        }
        Kind::Subscriptions(_) => limits.push(Limit {
            name: "the memory per subscription",
            figure: ScalingCase::memory_bytes,
            format: bytes,
            max: SUBSCRIPTION_BYTES_MAX,
        }),
        Kind::WaitingPublishers => {
            if let Some(fsyncs) = baseline.and_then(fsyncs_per_ack) {
                limits.push(Limit {
                    name: "the number of fsyncs per ack",
                    figure: fsyncs_per_ack,
                    format: plain,
                    max: fsyncs * FSYNC_GROWTH_MAX,
                });
            }
        }
        Kind::Pairs | Kind::Requests | Kind::RequestsWithNewInbox | Kind::FanOut => {
            // With a core for each shard, one shard may be enough for all that the generator sends.
            if usize::from(shards) > core_count {
                limits.push(Limit {
                    name: "the busiest thread's share",
                    figure: ScalingCase::busiest_share,
                    format: percent,
                    max: EVEN_SHARES_MAX / f64::from(shards) + SHARE_MARGIN,
                });
            }
        }
        // One stream or one route limits these loads on any server.
        Kind::Route
        | Kind::AckingConsumers
        | Kind::Watchers
        | Kind::Gets
        | Kind::ConsumerInfo
        | Kind::ConsumerChurn => {}
    }
    limits
}

fn fsyncs_per_ack(case: &ScalingCase) -> Option<f64> {
    case.acks_per_fsync().map(f64::recip)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::ScalingSample;
    use crate::scaling::figures::tests::case;

    /// Checks a load on two cores, whose case with 32 shards and whose reference are changed.
    fn violations(load: &str, change: fn(&mut ScalingSample)) -> Vec<String> {
        let cases = [
            case(Some(1), |_| {}),
            case(Some(2), |_| {}),
            case(Some(32), change),
            case(None, change),
        ];
        check(&Load::named(load).unwrap(), &cases, 2)
    }

    #[test]
    fn equal_costs_pass() {
        for load in crate::scaling::LOADS {
            assert!(violations(load.name, |_| {}).is_empty(), "{}", load.name);
        }
    }

    #[test]
    fn a_fetch_may_double_and_grow_by_the_noise() {
        let noisy = violations("fetch", |sample| {
            sample.server_cost.user_ns = 100_000_000;
            sample.server_cost.voluntary_switches = 6000;
        });
        assert!(noisy.is_empty(), "{noisy:?}");

        let grown = violations("fetch", |sample| {
            sample.server_cost.user_ns = 199_500_000;
            sample.server_cost.voluntary_switches = 8000;
        });
        let expected = [
            "fetch, 32 shards: the CPU time per fetch is 200 µs, and the limit is 104 µs.",
            "fetch, 32 shards: the number of wake-ups per fetch is 8, and the limit is 7.",
        ];
        assert_eq!(grown, expected);
    }

    #[test]
    fn memory_fsyncs_and_the_share_have_limits() {
        let memory = |sample: &mut ScalingSample| sample.server_cost.memory_peak_bytes = 2_000_000;
        assert_eq!(violations("subs-queue", memory).len(), 1);

        let fsyncs = |sample: &mut ScalingSample| sample.fsyncs = Some(400);
        assert_eq!(violations("waiting-publishers", fsyncs).len(), 1);

        let share = |sample: &mut ScalingSample| sample.server_cost.busiest_thread = Some(0.5);
        assert_eq!(violations("fan-out", share).len(), 1);
        assert!(violations("gets", share).is_empty());
    }

    #[test]
    fn the_share_has_no_limit_if_each_shard_has_a_core() {
        let cases = [case(Some(8), |sample| {
            sample.server_cost.busiest_thread = Some(1.0);
        })];
        assert!(check(&Load::named("pairs").unwrap(), &cases, 8).is_empty());
    }
}
