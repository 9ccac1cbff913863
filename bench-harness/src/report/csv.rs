//! Formats records as CSV: a header line, then one line per run. A combined scenario has a line for
//! the whole, followed by one for each load.
//!
//! Units are as in `docs/records.md`. A value that was not measured is an empty field, not zero.

use super::input::{Content, Input};
use crate::record::{Distribution, Fate, Record, ServerCost};
use crate::scenario::Rate;
use crate::text::printable;
use crate::timeline::{Counts, Interval};
use std::iter::once;

/// Formats the runs of all inputs, including the runs inside comparisons.
pub(super) fn page(inputs: &[Input]) -> String {
    table(inputs.iter().flat_map(records))
}

pub(crate) fn table<'a>(records: impl Iterator<Item = &'a Record>) -> String {
    let names = COLUMNS.iter().map(|(name, _)| (*name).to_owned());
    let records = records.flat_map(|record| once(record).chain(&record.loads));
    let runs = records.map(|record| line(COLUMNS.iter().map(|(_, field)| field(record))));
    once(line(names)).chain(runs).collect()
}

/// Formats a run's timeline, with one line per interval.
pub(crate) fn timeline(run: &Record) -> String {
    let names = INTERVAL_COLUMNS.iter().map(|(name, _)| (*name).to_owned());
    let fields = |interval| line(INTERVAL_COLUMNS.iter().map(|(_, field)| field(interval)));
    once(line(names))
        .chain(run.timeline.iter().map(fields))
        .collect()
}

fn records(input: &Input) -> Vec<&Record> {
    match &input.content {
        Content::Run(record) => vec![record],
        Content::Comparison(comparison) => {
            let rounds = comparison.cases.iter().flat_map(|case| &case.rounds);
            rounds.flat_map(|round| &round.records).collect()
        }
        Content::Sweep(sweep) => sweep.records().collect(),
        // Its samples are not runs of a scenario.
        Content::Scaling(_) => Vec::new(),
    }
}

fn line(fields: impl Iterator<Item = String>) -> String {
    let fields: Vec<String> = fields.map(|field| quoted(&field)).collect();
    fields.join(",") + "\n"
}

/// Quoted as in RFC 4180. Text that a spreadsheet would take for a formula gets an apostrophe.
fn quoted(field: &str) -> String {
    let mut field = printable(field);
    if field.starts_with(['=', '+', '-', '@', '\t']) && field.parse::<f64>().is_err() {
        field.insert(0, '\'');
    }

    if field.contains([',', '"', '\n']) {
        format!("\"{}\"", field.replace('"', "\"\""))
    } else {
        field
    }
}

type Column = (&'static str, fn(&Record) -> String);

/// New columns are added at the end, because scripts may use the positions.
const COLUMNS: &[Column] = &[
    ("started", |run| run.started.clone()),
    ("server", |run| run.server.label().to_owned()),
    ("version", |run| run.server.version.clone()),
    ("scenario", |run| run.scenario.name.clone()),
    ("publishers", |run| run.scenario.publishers.to_string()),
    ("subscribers", |run| run.scenario.subscribers.to_string()),
    ("payload_bytes_max", |run| {
        run.scenario.size.max_bytes().to_string()
    }),
    ("offered_per_s", |run| match run.scenario.rate {
        Rate::PerSecond(rate) => rate.to_string(),
        Rate::Saturate => String::new(),
    }),
    ("interrupted", |run| run.interrupted.to_string()),
    ("measured_s", |run| run.measured_s.to_string()),
    ("published", |run| run.published.messages.to_string()),
    ("published_payload_bytes", |run| {
        run.published.payload_bytes.to_string()
    }),
    ("published_per_s", |run| {
        run.published.messages_per_s.to_string()
    }),
    ("delivered", |run| run.delivered.messages.to_string()),
    ("delivered_payload_bytes", |run| {
        run.delivered.payload_bytes.to_string()
    }),
    ("delivered_per_s", |run| {
        run.delivered.messages_per_s.to_string()
    }),
    ("corrected_p50_ns", |run| corrected(run, |of| of.p50_ns)),
    ("corrected_p90_ns", |run| corrected(run, |of| of.p90_ns)),
    ("corrected_p99_ns", |run| corrected(run, |of| of.p99_ns)),
    ("corrected_p999_ns", |run| corrected(run, |of| of.p999_ns)),
    ("corrected_max_ns", |run| corrected(run, |of| of.max_ns)),
    ("service_p50_ns", |run| service(run, |of| of.p50_ns)),
    ("service_p90_ns", |run| service(run, |of| of.p90_ns)),
    ("service_p99_ns", |run| service(run, |of| of.p99_ns)),
    ("service_p999_ns", |run| service(run, |of| of.p999_ns)),
    ("service_max_ns", |run| service(run, |of| of.max_ns)),
    ("lost", |run| run.verdict.lost.to_string()),
    ("duplicated", |run| run.verdict.duplicated.to_string()),
    ("disordered", |run| run.verdict.disordered.to_string()),
    ("damaged", |run| run.verdict.damaged.to_string()),
    ("unexpected", |run| run.verdict.unexpected.to_string()),
    ("unanswered", |run| run.verdict.unanswered.to_string()),
    ("server_ns_per_message", |run| {
        cost(run, |cost| cost.ns_per_message.to_string())
    }),
    ("server_memory_peak_bytes", |run| {
        cost(run, |cost| cost.memory_peak_bytes.to_string())
    }),
    ("generator_was_bottleneck", |run| {
        run.generator_cost.was_bottleneck.to_string()
    }),
    ("warnings", |run| run.warnings.join(" ")),
    ("disk_flush_ns", |run| {
        run.disk
            .map_or_else(String::new, |disk| disk.flush_ns.to_string())
    }),
    ("cluster_size", |run| {
        (1 + run.server.others.len()).to_string()
    }),
    ("acknowledged", |run| total(run, |it| it.acknowledged)),
    ("rejected", |run| total(run, |it| it.rejected)),
    ("timed_out", |run| total(run, |it| it.timed_out)),
    ("late", |run| total(run, |it| it.late)),
    ("unsent", |run| total(run, |it| it.unsent)),
    ("reconnects", |run| total(run, |it| it.reconnects)),
    ("uncertain", |run| run.verdict.uncertain.to_string()),
    ("missed_rate", |run| run.missed_rate().is_some().to_string()),
    ("aborted", |run| run.aborted.is_some().to_string()),
    ("written_bytes_per_message", |run| {
        optional(run.written_bytes_per_message())
    }),
    ("disk_flushes_per_message", |run| {
        optional(run.flushes_per_message())
    }),
    ("slow_subscribers_closed", |run| {
        let subscribers = run.slow_subscribers.iter();
        let closed = subscribers.filter(|slow| slow.fate == Fate::Closed).count();
        optional(run.scenario.slow.map(|_| closed))
    }),
    ("passed", |run| run.has_passed().to_string()),
];

fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(String::new, |value| value.to_string())
}

type IntervalColumn = (&'static str, fn(&Interval) -> String);

const INTERVAL_COLUMNS: &[IntervalColumn] = &[
    ("start_s", |it| it.start_s.to_string()),
    ("duration_s", |it| it.duration_s.to_string()),
    ("sent", |it| it.counts.sent.to_string()),
    ("acknowledged", |it| it.counts.acknowledged.to_string()),
    ("delivered", |it| it.counts.delivered.to_string()),
    ("rejected", |it| it.counts.rejected.to_string()),
    ("timed_out", |it| it.counts.timed_out.to_string()),
    ("late", |it| it.counts.late.to_string()),
    ("unsent", |it| it.counts.unsent.to_string()),
    ("reconnects", |it| it.counts.reconnects.to_string()),
    ("corrected_p50_ns", |it| {
        interval_percentile(it, |of| of.p50_ns)
    }),
    ("corrected_p99_ns", |it| {
        interval_percentile(it, |of| of.p99_ns)
    }),
    ("corrected_max_ns", |it| {
        interval_percentile(it, |of| of.max_ns)
    }),
];

fn interval_percentile(interval: &Interval, field: fn(&Distribution) -> u64) -> String {
    let latency = interval.latency.as_ref();
    latency.map_or_else(String::new, |latency| field(&latency.corrected).to_string())
}

fn total(run: &Record, count: fn(&Counts) -> u64) -> String {
    run.totals()
        .map_or_else(String::new, |totals| count(&totals).to_string())
}

fn corrected(run: &Record, field: fn(&Distribution) -> u64) -> String {
    let latency = run.latency.as_ref();
    latency.map_or_else(String::new, |latency| field(&latency.corrected).to_string())
}

fn service(run: &Record, field: fn(&Distribution) -> u64) -> String {
    let latency = run.latency.as_ref();
    latency.map_or_else(String::new, |latency| field(&latency.service).to_string())
}

fn cost(run: &Record, field: fn(&ServerCost) -> String) -> String {
    run.server_cost.as_ref().map_or_else(String::new, field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_with_delimiters_are_quoted() {
        let fields = ["a", "b,c", "say \"hi\"", "", "two\nlines"].map(str::to_owned);
        let expected = "a,\"b,c\",\"say \"\"hi\"\"\",,\"two\nlines\"\n";
        assert_eq!(line(fields.into_iter()), expected);
    }

    #[test]
    fn the_names_of_columns_are_unique() {
        let mut names: Vec<&str> = COLUMNS.iter().map(|(name, _)| *name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), COLUMNS.len());
    }

    #[test]
    fn an_unnamed_server_is_shown_by_its_address() {
        let mut run = crate::compare::tests::record(&Default::default(), "given", 1.0, 1.0);
        run.server.address = "broker:4222".to_owned();

        let table = table(once(&run));
        let line = table.lines().nth(1).unwrap();
        assert_eq!(line.split(',').nth(1), Some("broker:4222"));
    }
}
