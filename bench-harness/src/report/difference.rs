//! The metrics by which servers are compared, and descriptions of their ratios.
//!
//! A difference is reported only if it is statistically significant.

use super::quantity::{bytes, fixed_ratio, plain, rate, time};
use crate::record::{Interval, Ratios, Record, Spread};

/// The smallest factor that is reported as a difference. A smaller one would be printed as 1.00.
const MIN_VISIBLE_RATIO: f64 = 1.005;

/// A metric of a run that has a ratio in [`Ratios`].
#[derive(Debug)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) value: fn(&Record) -> Option<f64>,
    pub(crate) format: fn(f64) -> String,
    ratio: fn(&Ratios) -> Option<Spread>,
    pub(crate) is_higher_better: bool,
}

pub(crate) const THROUGHPUT: Metric = Metric {
    name: "Throughput",
    value: |record| Some(record.throughput_per_s()),
    format: rate,
    ratio: |ratios| ratios.delivered_per_s,
    is_higher_better: true,
};
pub(crate) const CPU_PER_MESSAGE: Metric = Metric {
    name: "CPU per message",
    value: |record| Some(record.server_cost.as_ref()?.ns_per_message),
    format: time,
    ratio: |ratios| ratios.server_ns_per_message,
    is_higher_better: false,
};
pub(crate) const P50_LATENCY: Metric = Metric {
    name: "p50 latency",
    value: |record| Some(record.latency.as_ref()?.corrected.p50_ns as f64),
    format: time,
    ratio: |ratios| ratios.p50,
    is_higher_better: false,
};
pub(crate) const P99_LATENCY: Metric = Metric {
    name: "p99 latency",
    value: |record| Some(record.latency.as_ref()?.corrected.p99_ns as f64),
    format: time,
    ratio: |ratios| ratios.p99,
    is_higher_better: false,
};
pub(crate) const PEAK_MEMORY: Metric = Metric {
    name: "Peak memory",
    value: |record| Some(record.server_cost.as_ref()?.memory_peak_bytes as f64),
    format: bytes,
    ratio: |ratios| ratios.memory_peak,
    is_higher_better: false,
};
pub(crate) const CONTEXT_SWITCHES: Metric = Metric {
    name: "Context switches per message",
    value: |record| {
        let cost = record.server_cost.as_ref()?;
        let switches = cost
            .voluntary_switches
            .saturating_add(cost.involuntary_switches);
        Some(switches as f64 / record.messages().max(1) as f64)
    },
    format: plain,
    ratio: |ratios| ratios.switches_per_message,
    is_higher_better: false,
};
pub(crate) const SYSTEM_CALLS: Metric = Metric {
    name: "System calls per message",
    value: |record| record.server_cost.as_ref()?.system_calls_per_message,
    format: plain,
    ratio: |ratios| ratios.system_calls_per_message,
    is_higher_better: false,
};

/// The columns of a comparison's tables.
pub(crate) const TABLE_METRICS: [Metric; 5] = [
    THROUGHPUT,
    CPU_PER_MESSAGE,
    P50_LATENCY,
    P99_LATENCY,
    PEAK_MEMORY,
];
/// Additional metrics that the regression gate checks.
pub(crate) const COUNT_METRICS: [Metric; 2] = [CONTEXT_SWITCHES, SYSTEM_CALLS];

impl Metric {
    pub(crate) fn difference(&self, ratios: &Ratios) -> Option<Difference> {
        let ratio = (self.ratio)(ratios)?;
        Some(Difference::from_ratio(&ratio, self.is_higher_better))
    }
}

/// How a metric of the first server differs from another server's.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    /// `1.45 times higher`, `no difference`, or `unknown` after a single round.
    pub(crate) description: String,
    /// The confidence interval: `1.38–1.52` for a factor, and otherwise `-3 % to +4 %`.
    pub(crate) interval: String,
    /// Whether the first server is better. `None` without a significant difference.
    pub(crate) is_better: Option<bool>,
}

impl Difference {
    /// Describes a ratio as stored in records: above 1, the first server is better.
    pub(crate) fn from_ratio(ratio: &Spread, is_higher_better: bool) -> Difference {
        let is_better = ratio.median >= 1.0;
        let factor = ratio.median.max(ratio.median.recip());
        let direction = if is_better == is_higher_better {
            "higher"
        } else {
            "lower"
        };
        let factor_text = format!("{} times {direction}", fixed_ratio(factor));
        let Some(interval) = ratio.interval else {
            return Difference {
                description: "unknown".to_owned(),
                interval: format!("one round: {factor_text}"),
                is_better: None,
            };
        };
        if interval.is_significant() && factor >= MIN_VISIBLE_RATIO {
            // Orient the interval like `factor`, which is at least 1.
            let Interval { low, high } = inverted_unless(is_better, interval);
            return Difference {
                description: factor_text,
                interval: format!("{}–{}", fixed_ratio(low), fixed_ratio(high)),
                is_better: Some(is_better),
            };
        }
        // Orient the interval as the first server's value divided by the other's.
        let Interval { low, high } = inverted_unless(is_higher_better, interval);
        Difference {
            description: "no difference".to_owned(),
            interval: format!("{} to {}", format_change(low), format_change(high)),
            is_better: None,
        }
    }

    /// Returns a text such as `1.45 times higher (1.38–1.52)`.
    pub(crate) fn with_interval(&self) -> String {
        format!("{} ({})", self.description, self.interval)
    }
}

fn inverted_unless(keep: bool, interval: Interval) -> Interval {
    if keep {
        return interval;
    }
    Interval {
        low: interval.high.recip(),
        high: interval.low.recip(),
    }
}

/// A ratio as a change in percent.
fn format_change(ratio: f64) -> String {
    let percent = ((ratio - 1.0) * 100.0).round();
    if percent > 999.0 {
        return "over +999 %".to_owned();
    }
    // Adding zero turns -0 into 0.
    format!("{:+} %", percent + 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(median: f64, low: f64, high: f64, is_higher_better: bool) -> Difference {
        let ratio = Spread {
            interval: Some(Interval { low, high }),
            ..Spread::from_values(&[median]).unwrap()
        };
        Difference::from_ratio(&ratio, is_higher_better)
    }

    #[test]
    fn a_significant_ratio_has_its_direction() {
        for (median, low, high, is_higher_better, expected, is_better) in [
            (
                1.5,
                1.38,
                12.34,
                true,
                "1.50 times higher (1.38–12.3)",
                true,
            ),
            (1.5, 1.4, 1.6, false, "1.50 times lower (1.40–1.60)", true),
            (0.5, 0.4, 0.8, true, "2.00 times lower (1.25–2.50)", false),
            (0.5, 0.4, 0.8, false, "2.00 times higher (1.25–2.50)", false),
        ] {
            let found = difference(median, low, high, is_higher_better);
            assert_eq!(found.with_interval(), expected);
            assert_eq!(found.is_better, Some(is_better));
        }
    }

    #[test]
    fn an_interval_that_includes_one_is_no_difference() {
        let throughput = difference(1.1, 0.8, 1.25, true);
        assert_eq!(throughput.with_interval(), "no difference (-20 % to +25 %)");
        assert_eq!(throughput.is_better, None);
        let cpu = difference(1.3, 0.8, 2.0, false);
        assert_eq!(cpu.with_interval(), "no difference (-50 % to +25 %)");
        let tiny = difference(1.002, 1.001, 1.003, true);
        assert_eq!(tiny.with_interval(), "no difference (+0 % to +0 %)");
    }

    #[test]
    fn a_single_round_proves_nothing() {
        let single = Difference::from_ratio(&Spread::from_ratios(&[3.0]).unwrap(), true);
        assert_eq!(
            single.with_interval(),
            "unknown (one round: 3.00 times higher)"
        );
        assert_eq!(single.is_better, None);
    }
}
