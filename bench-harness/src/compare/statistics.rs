//! Confidence intervals for the ratio between two servers.
//!
//! Each round gives one ratio, of two runs that were seconds apart. Pairing them cancels the slow
//! drift of a shared machine, which an unpaired test would count as noise. The interval is
//! Student's t interval on the logarithms of the ratios. One run that a noisy neighbour has ruined
//! would widen the interval a lot, so up to a quarter of the ratios is trimmed at each end, and the
//! variance is winsorized to match (Tukey and McLaughlin).

use crate::record::{Interval, Spread};
use distrs::StudentsT;

/// The confidence level of reports. A table has dozens of cells, so at 95 % some cell would be
/// marked as significant by chance.
pub(crate) const REPORT_CONFIDENCE: f64 = 0.99;

/// The trimmed mean of log ratios, with its standard error.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Estimate {
    mean: f64,
    standard_error: f64,
    degrees_of_freedom: f64,
}

impl Estimate {
    /// Returns `None` for fewer than two ratios. The ratios must be positive.
    pub(crate) fn from_ratios(ratios: &[f64]) -> Option<Estimate> {
        if ratios.len() < 2 {
            return None;
        }
        let mut logs: Vec<f64> = ratios.iter().map(|ratio| ratio.ln()).collect();
        logs.sort_by(f64::total_cmp);
        let trim_count = (logs.len() - 2) / 4;
        let central = &logs[trim_count..logs.len() - trim_count];
        let winsorize = |log: &f64| log.clamp(central[0], central[central.len() - 1]);
        let winsorized: Vec<f64> = logs.iter().map(winsorize).collect();
        let center = mean(&winsorized);
        let sum_of_squares: f64 = winsorized.iter().map(|log| (log - center).powi(2)).sum();
        let count = central.len() as f64;
        Some(Estimate {
            mean: mean(central),
            standard_error: (sum_of_squares / (count * (count - 1.0))).sqrt(),
            degrees_of_freedom: count - 1.0,
        })
    }

    pub(crate) fn ratio(&self) -> f64 {
        self.mean.exp()
    }

    /// The two-sided interval at this confidence level, such as 0.99.
    pub(crate) fn interval(&self, level: f64) -> Interval {
        // `ppf` is the inverse CDF. A two-sided interval needs the quantile `(1 + level) / 2`.
        let quantile = StudentsT::ppf(f64::midpoint(level, 1.0), self.degrees_of_freedom);
        let half_width = quantile * self.standard_error;
        Interval {
            low: (self.mean - half_width).exp(),
            high: (self.mean + half_width).exp(),
        }
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

impl Interval {
    /// Whether the servers differ: the interval excludes a ratio of 1.
    pub fn is_significant(&self) -> bool {
        self.low > 1.0 || self.high < 1.0
    }
}

impl Spread {
    /// Like [`Spread::from_values`], with the confidence interval.
    pub fn from_ratios(ratios: &[f64]) -> Option<Spread> {
        Spread::from_sequential_ratios(ratios, 1)
    }

    /// Like [`Spread::from_ratios`], if the rounds could have ended at any of `checks` tests. Each
    /// test gets an equal share of the error rate, so that all together keep the stated level.
    pub(crate) fn from_sequential_ratios(ratios: &[f64], checks: usize) -> Option<Spread> {
        assert!(checks > 0, "the last round ends with a test");
        let level = 1.0 - (1.0 - REPORT_CONFIDENCE) / checks as f64;
        Some(Spread {
            interval: Estimate::from_ratios(ratios).map(|estimate| estimate.interval(level)),
            ..Spread::from_values(ratios)?
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::rng::Rng;

    /// Returns a random factor near 1 with standard deviation `sigma`. One in twenty is an outlier
    /// with three times the deviation.
    pub(in crate::compare) fn noise(rng: &mut Rng, sigma: f64) -> f64 {
        let normal = (0..12).map(|_| rng.below(1000) as f64 / 999.0).sum::<f64>() - 6.0;
        let scale = if rng.below(20) == 0 { 3.0 } else { 1.0 };
        (normal * sigma * scale).exp()
    }

    #[test]
    fn five_ratios_give_the_textbook_interval() {
        // The logarithms have mean 0.2 and standard deviation 0.1 × √2.5; t(0.995, 4) is 4.604.
        let ratios = [0.0, 0.1, 0.2, 0.3, 0.4].map(f64::exp);
        let Interval { low, high } = Estimate::from_ratios(&ratios).unwrap().interval(0.99);
        let half_width = 4.604 * 0.1 * 0.5_f64.sqrt();
        assert!((low.ln() - (0.2 - half_width)).abs() < 1e-3, "{low}");
        assert!((high.ln() - (0.2 + half_width)).abs() < 1e-3, "{high}");
        assert!(Estimate::from_ratios(&[1.5]).is_none());
    }

    #[test]
    fn equal_servers_differ_in_about_one_of_a_hundred_comparisons() {
        let mut rng = Rng::new(1);
        for rounds in [5, 8, 20] {
            let differs = |_: &u32| {
                let ratios: Vec<f64> = (0..rounds).map(|_| noise(&mut rng, 0.05)).collect();
                let interval = Spread::from_ratios(&ratios).unwrap().interval;
                interval.unwrap().is_significant()
            };
            let false_alarms = (0..4000).filter(differs).count();
            assert!((10..80).contains(&false_alarms), "{rounds}: {false_alarms}");
        }
    }

    #[test]
    fn one_ruined_run_does_not_hide_a_difference() {
        let ratios = [0.90, 0.91, 0.89, 0.92, 0.88, 0.90, 3.0];
        let interval = Estimate::from_ratios(&ratios)
            .unwrap()
            .interval(REPORT_CONFIDENCE);
        assert!(interval.high < 1.0, "{interval:?}");
    }
}
