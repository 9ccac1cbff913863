//! A run's timeline as a table.

use super::quantity::{ABSENT, count, plain, time};
use crate::columns::Row;
use crate::record::Record;
use crate::scenario::Exchange;
use crate::timeline::{Counts, Interval};

/// The name of a message counter, and a function that reads it.
type Flow = (&'static str, fn(&Counts) -> u64);

/// Returns the success counters that are nonzero in this run.
pub(super) fn flows(run: &Record) -> Vec<Flow> {
    let totals = run.totals().unwrap_or_default();
    let mut flows: Vec<Flow> = vec![
        ("sent", |counts| counts.sent),
        ("acknowledged", |counts| counts.acknowledged),
    ];
    // For requests, the delivered count equals the acknowledged count, so it is omitted.
    if run.scenario.exchange == Exchange::Publish {
        flows.push(("delivered", |counts| counts.delivered));
    }
    flows.retain(|(_, count)| count(&totals) > 0);
    flows
}

/// A row of headings, then a row for each interval.
pub(super) fn rows(run: &Record) -> Vec<Row> {
    let flows = flows(run);
    let mut headings = vec!["second"];
    headings.extend(flows.iter().map(|(name, _)| *name));
    headings.extend(Counts::default().problems().map(|(name, _)| name));
    headings.extend(["p50", "p99", "max"]);
    let row = |interval: &Interval| {
        let mut row = vec![plain(interval.start_s)];
        row.extend(flows.iter().map(|(_, flow)| count(flow(&interval.counts))));
        row.extend(interval.counts.problems().map(|(_, number)| count(number)));
        match interval.latency.as_ref().map(|latency| &latency.corrected) {
            Some(latency) => row
                .extend([latency.p50_ns, latency.p99_ns, latency.max_ns].map(|ns| time(ns as f64))),
            None => row.extend([ABSENT; 3].map(str::to_owned)),
        }
        row
    };
    let mut rows = vec![headings.into_iter().map(str::to_owned).collect()];
    rows.extend(run.timeline.iter().map(row));
    rows
}

/// Lists the nonzero problem counters, such as `12 rejected, 3 reconnects`. Empty for a healthy
/// run.
pub(crate) fn problems(counts: &Counts) -> String {
    let nonzero = counts
        .problems()
        .into_iter()
        .filter(|(_, number)| *number > 0);
    let parts = nonzero.map(|(name, number)| format!("{} {name}", count(number)));
    parts.collect::<Vec<_>>().join(", ")
}
