//! Formats trials for the terminal: one line per metric, with the medians of the rounds.

use super::{Metric, Trial};
use crate::columns::{Row, align};
use crate::record::{Spread, Trials};
use crate::report::difference::Difference;
use crate::report::quantity::{ABSENT, bytes, counted, plain, rate, time};

/// Formats the full result.
pub fn text(trial: &dyn Trial, trials: &Trials) -> String {
    let mut head = vec![String::new()];
    for (index, server) in trials.servers.iter().enumerate() {
        head.push(server.clone());
        if index > 0 {
            head.extend([
                format!("{}'s is", trials.servers[0]),
                "(99 % interval)".to_owned(),
            ]);
        }
    }
    let mut rows = vec![head];
    rows.extend(
        trial
            .figures()
            .iter()
            .filter_map(|figure| row(figure, trials)),
    );
    let mut servers = match trials.cluster_size {
        1 if trials.topology.is_routes() => "one server".to_owned(),
        size => trials.topology.words(size.into()),
    };
    servers[..1].make_ascii_uppercase();
    format!(
        "{}\n{servers}, the median of {}\n\n{}",
        trials.about,
        counted(trials.rounds.len(), "round"),
        align(&rows, "  ")
    )
}

/// Formats one metric for all servers. Returns `None` if the metric was not measured for the first
/// server.
fn row(figure: &Metric, trials: &Trials) -> Option<Row> {
    let show = match figure.key.rsplit('_').next() {
        _ if figure.is_rate() => rate,
        Some("bytes") => bytes,
        Some("ratio") => plain,
        _ => time,
    };
    let mut row = vec![figure.title.to_owned()];
    for server in &trials.servers {
        let rounds = trials.rounds.iter();
        let each: Vec<f64> = rounds
            .filter_map(|round| figure.of(round, server))
            .collect();
        let median = Spread::of(&each).map(|spread| show(spread.median));
        // Only the first server has no ratios.
        let Some(ratios) = trials.ratios.get(server) else {
            row.push(median?);
            continue;
        };
        row.push(median.unwrap_or_else(|| ABSENT.to_owned()));
        row.extend(match ratios.get(figure.key) {
            Some(ratio) => {
                let difference = Difference::of(ratio, figure.is_rate());
                [difference.words, difference.interval]
            }
            None => [ABSENT.to_owned(), ABSENT.to_owned()],
        });
    }
    Some(row)
}
