//! Formats the busiest thread's share of the CPU time for the terminal: one line per load, shard
//! count and server, with the medians of the rounds.

use crate::columns::{Row, align, row};
use crate::record::{ShareCase, ShareSample, Shares, Spread};
use crate::report::difference::Difference;
use crate::report::quantity::{ABSENT, counted, rate, time};
use crate::report::threads;

/// Below this fraction of the offered rate, the table shows both rates.
const KEPT_UP: f64 = 0.9;

/// Formats the full result. `has_threads` adds each thread's CPU time.
pub fn text(shares: &Shares, has_threads: bool) -> String {
    let mut head = row([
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
        head.insert(2, "server".to_owned());
        head.extend([
            format!("{}'s CPU is", shares.servers[0]),
            "(99 % interval)".to_owned(),
        ]);
    }
    let mut rows = vec![head];
    let mut notes = String::new();
    for case in &shares.cases {
        for server in &shares.servers {
            let mut row = line(case, server);
            if is_comparison {
                row.insert(2, server.clone());
            }
            rows.push(row);
            let title = format!(
                "\n{}, {}, {server}:",
                case.load,
                counted(case.shards.into(), "shard")
            );
            if let Some(why) = case.failures.get(server) {
                notes += &format!("{title} {why}\n");
            } else if let Some(middle) = middle(case, server).filter(|_| has_threads) {
                notes += &format!(
                    "{title}\n{}",
                    threads::text(&middle.server_cost.threads, "  ")
                );
            }
        }
    }
    let rounds = shares.cases.iter().map(|case| case.rounds.len()).max();
    format!(
        "The busiest thread's share of its server's CPU, with placement {}: the median of {}\n\n{}{notes}",
        shares.placement,
        counted(rounds.unwrap_or(0), "round"),
        align(&rows, "  ")
    )
}

fn line(case: &ShareCase, server: &str) -> Row {
    let mut row = vec![case.load.clone(), case.shards.to_string()];
    let Some(middle) = middle(case, server) else {
        let has_failed = case.failures.contains_key(server);
        row.push(if has_failed { "failed" } else { ABSENT }.to_owned());
        return row;
    };
    let median = |figure: fn(&ShareSample) -> f64| {
        let each: Vec<f64> = samples(case, server).into_iter().map(figure).collect();
        Spread::of(&each).map_or(f64::NAN, |spread| spread.median)
    };
    let per_s = median(|sample| sample.per_s);
    let cost = &middle.server_cost;
    let or_absent = |text: Option<String>| text.unwrap_or_else(|| ABSENT.to_owned());
    row.extend([
        match middle.offered_per_s {
            Some(offered) if per_s < offered * KEPT_UP => {
                format!("{} of {}", rate(per_s), rate(offered))
            }
            _ => rate(per_s),
        },
        time(median(|sample| sample.server_cost.ns_per_message)),
        or_absent(cost.busiest_thread_name.clone()),
        or_absent(cost.busiest_thread.map(|it| format!("{:.1} %", it * 100.0))),
        or_absent(case.goal.map(|it| format!("≤ {:.0} %", it * 100.0))),
    ]);
    if let Some(ratio) = case.ratios.get(server) {
        // `false`: for CPU time, lower is better.
        let difference = Difference::of(ratio, false);
        row.extend([difference.words, difference.interval]);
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
fn middle<'a>(case: &'a ShareCase, server: &str) -> Option<&'a ShareSample> {
    let mut samples = samples(case, server);
    let share = |sample: &ShareSample| sample.server_cost.busiest_thread.unwrap_or(0.0);
    samples.sort_by(|one, other| share(one).total_cmp(&share(other)));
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
        assert_eq!(line(&case, "new"), expected);
    }

    #[test]
    fn a_missed_rate_and_a_failure_are_shown() {
        let mut case = case([ShareSample {
            per_s: 500.0,
            ..sample(100.0, "a", 0.5)
        }]);
        case.failures.insert("old".to_owned(), "1 lost".to_owned());
        assert_eq!(line(&case, "new")[2], "500 /s of 1 k/s");
        assert_eq!(line(&case, "old"), ["pairs", "8", "failed"]);
    }
}
