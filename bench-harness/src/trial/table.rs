//! Formats trials for the terminal: one line per metric, with the medians of the rounds.

use super::{Metric, Trial};
use crate::columns::{Row, align};
use crate::record::{Spread, Trials};
use crate::report::difference::Difference;
use crate::report::quantity::{ABSENT, bytes, plain, pluralize, rate, time};

/// Formats the full result.
pub fn text(trial: &dyn Trial, trials: &Trials) -> String {
    let mut headings = vec![String::new()];
    for (index, server) in trials.servers.iter().enumerate() {
        headings.push(server.clone());
        if index > 0 {
            headings.extend([
                format!("{}'s is", trials.servers[0]),
                "(99 % interval)".to_owned(),
            ]);
        }
    }
    let mut rows = vec![headings];
    rows.extend(
        trial
            .metrics()
            .iter()
            .filter_map(|metric| row(metric, trials)),
    );
    let mut servers = match trials.cluster_size {
        1 if trials.topology.is_routes() => "one server".to_owned(),
        size => trials.topology.describe(size.into()),
    };
    servers[..1].make_ascii_uppercase();
    format!(
        "{}\n{servers}, the median of {}\n\n{}",
        trials.about,
        pluralize(trials.rounds.len(), "round"),
        align(&rows, "  ")
    )
}

/// Formats one metric for all servers. Returns `None` if the metric was not measured for the first
/// server.
fn row(metric: &Metric, trials: &Trials) -> Option<Row> {
    let format_value = match metric.key.rsplit('_').next() {
        _ if metric.is_rate() => rate,
        Some("bytes") => bytes,
        Some("ratio") => plain,
        _ => time,
    };
    let mut row = vec![metric.title.to_owned()];
    for server in &trials.servers {
        let rounds = trials.rounds.iter();
        let values: Vec<f64> = rounds
            .filter_map(|round| metric.value_in(round, server))
            .collect();
        let median = Spread::from_values(&values).map(|spread| format_value(spread.median));
        // Only the first server has no ratios.
        let Some(ratios) = trials.ratios.get(server) else {
            row.push(median?);
            continue;
        };
        row.push(median.unwrap_or_else(|| ABSENT.to_owned()));
        row.extend(match ratios.get(metric.key) {
            Some(ratio) => {
                let difference = Difference::from_ratio(ratio, metric.is_rate());
                [difference.description, difference.interval]
            }
            None => [ABSENT.to_owned(), ABSENT.to_owned()],
        });
    }
    Some(row)
}
