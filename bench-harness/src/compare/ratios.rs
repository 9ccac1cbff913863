//! Computes the ratios between two servers' metrics in one case (a scenario at one load), and their
//! median and range over the rounds. The servers of a round run within seconds of each other, so a
//! temporary slowdown of the machine barely affects a ratio.

use crate::record::{Ratios, Record, Round, Spread};
use crate::report::difference::{
    CONTEXT_SWITCHES, CPU_PER_MESSAGE, Metric, P50_LATENCY, P99_LATENCY, PEAK_MEMORY, SYSTEM_CALLS,
    THROUGHPUT,
};

/// Computes the ratios over the rounds that include both servers. `checks` is the number of rounds
/// after which the comparison could have ended.
pub(crate) fn ratios(rounds: &[Round], first: &str, other: &str, checks: usize) -> Ratios {
    let spread = |metric| {
        Spread::from_sequential_ratios(&round_ratios(rounds, first, other, &metric), checks)
    };
    Ratios {
        server_ns_per_message: spread(CPU_PER_MESSAGE),
        delivered_per_s: spread(THROUGHPUT),
        p50: spread(P50_LATENCY),
        p99: spread(P99_LATENCY),
        memory_peak: spread(PEAK_MEMORY),
        switches_per_message: spread(CONTEXT_SWITCHES),
        system_calls_per_message: spread(SYSTEM_CALLS),
    }
}

/// Returns a metric's ratio for each round in which both servers have it. Above 1, the first server
/// is better.
pub(super) fn round_ratios(
    rounds: &[Round],
    first: &str,
    other: &str,
    metric: &Metric,
) -> Vec<f64> {
    let ratio = |round| {
        let value = |name| (metric.value)(find_record(round, name)?).filter(|value| *value > 0.0);
        let ratio = value(first)? / value(other)?;
        Some(if metric.is_higher_better {
            ratio
        } else {
            ratio.recip()
        })
    };
    rounds.iter().filter_map(ratio).collect()
}

fn find_record<'a>(round: &'a Round, server: &str) -> Option<&'a Record> {
    round
        .records
        .iter()
        .find(|record| record.server.name == server)
}

impl Spread {
    /// Returns `None` if `values` is empty.
    pub fn from_values(values: &[f64]) -> Option<Spread> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let middle = sorted.len() / 2;
        let median = if sorted.len().is_multiple_of(2) {
            f64::midpoint(sorted[middle - 1], sorted[middle])
        } else {
            sorted[middle]
        };
        Some(Spread {
            median,
            least: min,
            greatest: max,
            interval: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle_one_or_between_the_middle_two() {
        let odd = Spread::from_values(&[3.0, 1.0, 2.0]);
        let even = Spread::from_values(&[4.0, 1.0, 2.0, 3.0]);
        let spread = |median, min, max| {
            Some(Spread {
                median,
                least: min,
                greatest: max,
                interval: None,
            })
        };
        assert_eq!(odd, spread(2.0, 1.0, 3.0));
        assert_eq!(even, spread(2.5, 1.0, 4.0));
        assert_eq!(Spread::from_values(&[]), None);
    }
}
