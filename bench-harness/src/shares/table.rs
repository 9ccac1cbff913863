//! Formats the busiest thread's share of the CPU time for the terminal: one line per load, shard
//! count and server, with the medians of the rounds.

use crate::columns::{Row, align, row};
use crate::record::{ShareCase, ShareSample, Shares, Spread};
use crate::report::difference::Difference;
use crate::report::quantity::{ABSENT, pluralize, rate, time};
use crate::report::threads;

/// Below this fraction of the offered rate, the table shows both rates.
const RATE_FRACTION_MIN: f64 = 0.9;

/// Formats the full result. `show_threads` adds each thread's CPU time.
pub fn text(shares: &Shares, show_threads: bool) -> String {
    let mut headings = row([
        "load",
        "shards",
        "rate",
        "CPU each",
        "busiest thread",
        "share",
        "goal",
    ]);
    let is_comparison = shares.servers.len() > 1;
    if is_comparison {
        headings.insert(2, "server".to_owned());
        headings.extend([
            format!("{}'s CPU is", shares.servers[0]),
            "(99 % interval)".to_owned(),
        ]);
    }
    let mut rows = vec![headings];
    let mut notes = String::new();
    for case in &shares.cases {
        for server in &shares.servers {
            let mut row = case_row(case, server);
            if is_comparison {
                row.insert(2, server.clone());
            }
            rows.push(row);
            let title = format!(
                "\n{}, {}, {server}:",
                case.load,
                pluralize(case.shards.into(), "shard")
            );
            if let Some(reason) = case.failures.get(server) {
                notes += &format!("{title} {reason}\n");
            } else if let Some(sample) = median_sample(case, server).filter(|_| show_threads) {
                notes += &format!(
                    "{title}\n{}",
                    threads::text(&sample.server_cost.threads, "  ")
                );
            }
        }
    }
    let rounds = shares.cases.iter().map(|case| case.rounds.len()).max();
    format!(
        "The busiest thread's share of its server's CPU, with placement {}: the median of {}\n\n{}{notes}",
        shares.placement,
        pluralize(rounds.unwrap_or(0), "round"),
        align(&rows, "  ")
    )
}

fn case_row(case: &ShareCase, server: &str) -> Row {
    let mut row = vec![case.load.clone(), case.shards.to_string()];
    let Some(typical) = median_sample(case, server) else {
        let has_failed = case.failures.contains_key(server);
        row.push(if has_failed { "failed" } else { ABSENT }.to_owned());
        return row;
    };
    let median = |metric: fn(&ShareSample) -> f64| {
        let values: Vec<f64> = samples(case, server).into_iter().map(metric).collect();
        Spread::from_values(&values).map_or(f64::NAN, |spread| spread.median)
    };
    let per_s = median(|sample| sample.per_s);
    let cost = &typical.server_cost;
    let or_absent = |text: Option<String>| text.unwrap_or_else(|| ABSENT.to_owned());
    row.extend([
        match typical.offered_per_s {
            Some(offered) if per_s < offered * RATE_FRACTION_MIN => {
                format!("{} of {}", rate(per_s), rate(offered))
            }
            _ => rate(per_s),
        },
        time(median(|sample| sample.server_cost.ns_per_message)),
        or_absent(cost.busiest_thread_name.clone()),
        or_absent(
            cost.busiest_thread
                .map(|share| format!("{:.1} %", share * 100.0)),
        ),
        or_absent(case.goal.map(|share| format!("≤ {:.0} %", share * 100.0))),
    ]);
    if let Some(ratio) = case.ratios.get(server) {
        // `false`: for CPU time, lower is better.
        let difference = Difference::from_ratio(ratio, false);
        row.extend([difference.description, difference.interval]);
    }
    row
}

fn samples<'a>(case: &'a ShareCase, server: &str) -> Vec<&'a ShareSample> {
    case.rounds
        .iter()
        .filter_map(|round| round.get(server))
        .collect()
}

/// Returns the sample with the median share. With an even count, this is the worse of the middle
/// two.
fn median_sample<'a>(case: &'a ShareCase, server: &str) -> Option<&'a ShareSample> {
    let mut samples = samples(case, server);
    let share = |sample: &ShareSample| sample.server_cost.busiest_thread.unwrap_or(0.0);
    samples.sort_by(|left, right| share(left).total_cmp(&share(right)));
    samples.get(samples.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::super::tests::sample;
    use super::*;

    fn case(samples: impl IntoIterator<Item = ShareSample>) -> ShareCase {
        let round = |sample| [("new".to_owned(), sample)].into();
        ShareCase {
            load: "pairs".to_owned(),
            shards: 8,
            goal: Some(0.16),
            rounds: samples.into_iter().map(round).collect(),
            ..ShareCase::default()
        }
    }

    #[test]
    fn a_line_has_medians_and_the_thread_of_the_median_share() {
        let case = case([
            sample(100.0, "a", 0.9),
            sample(900.0, "b", 0.15),
            sample(200.0, "c", 0.1),
        ]);
        let expected = ["pairs", "8", "1 k/s", "200 ns", "b", "15.0 %", "≤ 16 %"];
        assert_eq!(case_row(&case, "new"), expected);
    }

    #[test]
    fn a_missed_rate_and_a_failure_are_shown() {
        let mut case = case([ShareSample {
            per_s: 500.0,
            ..sample(100.0, "a", 0.5)
        }]);
        case.failures.insert("old".to_owned(), "1 lost".to_owned());
        assert_eq!(case_row(&case, "new")[2], "500 /s of 1 k/s");
        assert_eq!(case_row(&case, "old"), ["pairs", "8", "failed"]);
    }
}
