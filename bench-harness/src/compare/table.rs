//! Formats a comparison for the terminal: the metrics of each case (one scenario at one load
//! level), then a summary.

use crate::columns::{Row, align, row};
use crate::record::{Case, Comparison, Finding, Ratios, Record, Spread};
use crate::report::difference::{Difference, Metric, TABLE_METRICS};
use crate::report::{notes, quantity};
use crate::scenario::{Exchange, Rate};
use std::iter::once;

/// Stands for the version of a server that reported none, or had no run.
const UNKNOWN: &str = "unknown";

/// Formats the full result.
pub fn text(comparison: &Comparison) -> String {
    let first = comparison.servers.first().map_or("", String::as_str);
    let machine = &comparison.machine;
    let mut text = format!(
        "{}{}: {}, {} processors, {}\n{}{}\n",
        comparison.servers.join(" | "),
        cluster_note(comparison),
        machine.processor,
        machine.processors,
        machine.kernel,
        versions_line(comparison),
        pinning_note(comparison)
    );

    let mut cases = Vec::new();
    for case in &comparison.cases {
        cases.push(case.clone());
        cases.extend(case.load_cases());
    }
    for case in &cases {
        text += &format_case(case, &comparison.servers);
    }

    if comparison.cases.iter().any(|case| !case.ratios.is_empty()) {
        text += &format!(
            "\n\"{first}'s is\": compared with the server above the line, median of the rounds. A difference\n\
             is named only if its 99 % confidence interval excludes equality.\n"
        );
    }
    if cases.len() > 1 {
        for other in comparison.servers.iter().skip(1) {
            text += &summary(&cases, first, other);
        }
    }
    for warning in &comparison.warnings {
        text += &format!("warning: {warning}\n");
    }
    if let Some(gate) = &comparison.gate {
        text += &format!("\n{}\n", gate.sentence());
        for sentence in gate.findings.iter().filter_map(Finding::sentence) {
            text += &format!("  {sentence}\n");
        }
    }
    text
}

/// Lists the versions that the servers reported, in the order of the servers.
fn versions_line(comparison: &Comparison) -> String {
    let version_of = |name: &String| {
        let rounds = comparison.cases.iter().flat_map(|case| &case.rounds);
        let mut servers = rounds.flat_map(|round| &round.records).map(|it| &it.server);
        let server = servers.find(|it| it.name == *name && !it.version.is_empty());
        server.map_or(UNKNOWN, |it| it.version.as_str())
    };
    let versions: Vec<&str> = comparison.servers.iter().map(version_of).collect();
    if versions.iter().all(|version| *version == UNKNOWN) {
        return String::new();
    }
    format!("versions: {}\n", versions.join(" | "))
}

/// Describes the cluster size, which is the same in all runs.
fn cluster_note(comparison: &Comparison) -> String {
    let rounds = comparison.cases.iter().flat_map(|case| &case.rounds);
    let record = rounds.flat_map(|round| &round.records).next();
    record.map_or_else(String::new, |record| record.server.cluster_note())
}

/// Describes the load generator's pinning, which is the same in all runs.
fn pinning_note(comparison: &Comparison) -> String {
    let rounds = comparison.cases.iter().flat_map(|case| &case.rounds);
    let pinned = rounds
        .flat_map(|round| &round.records)
        .map(|record| &record.generator_cores)
        .find(|cores| !cores.is_empty());
    match pinned {
        Some(cores) => format!("load generator: pinned to {}", quantity::cores(cores)),
        None => "load generator: not pinned".to_owned(),
    }
}

fn format_case(case: &Case, servers: &[String]) -> String {
    let rounds = quantity::pluralize(case.rounds.len(), "round");
    let first = servers.first().map_or("", String::as_str);
    let cpu_heading = match (case.scenario.exchange, &case.scenario.jetstream) {
        (Exchange::Request { .. }, None) => "CPU per round trip",
        _ => "CPU per message",
    };
    let mut rows = vec![row([
        "",
        "throughput",
        cpu_heading,
        "p50 latency",
        "p99 latency",
        "peak memory",
    ])];
    for server in servers {
        rows.extend(median_row(case, server));
        if let Some(ratios) = case.ratios.get(server) {
            rows.extend(ratio_rows(first, ratios));
        }
    }

    let mut remarks = String::new();
    for server in servers {
        for note in notes::all(&server_records(case, server)) {
            remarks += &format!("  {server}: {note}\n");
        }
    }
    remarks.extend(
        servers
            .iter()
            .filter_map(|server| first_warning(case, server)),
    );

    format!(
        "\n{}, {rounds}{}\n{}{remarks}",
        title(case),
        fsync_note(case),
        align(&rows, "  ")
    )
}

/// Describes the disk's fsync latency, as the median of all runs, if the scenario uses the disk.
fn fsync_note(case: &Case) -> String {
    let records = case.rounds.iter().flat_map(|round| &round.records);
    let flushes: Vec<f64> = records
        .filter_map(|record| Some(record.disk?.flush_ns as f64))
        .collect();
    Spread::from_values(&flushes).map_or_else(String::new, |spread| {
        format!(", an fsync takes {}", quantity::time(spread.median))
    })
}

/// Returns a title such as `fan-out-8, at saturation`.
fn title(case: &Case) -> String {
    let name = case.scenario.title();
    if case.scenario.is_combined() {
        return format!("{name}, all loads together");
    }

    match case.scenario.rate {
        Rate::Saturate => format!("{name}, at saturation"),
        Rate::PerSecond(rate) => format!("{name}, at {}", quantity::rate(rate)),
    }
}

/// Formats only the first warning of a server's runs, since most runs have the same warnings.
fn first_warning(case: &Case, server: &str) -> Option<String> {
    let records = server_records(case, server);
    let warnings: Vec<String> = records
        .iter()
        .filter_map(|record| {
            record
                .missed_rate()
                .or_else(|| record.warnings.first().cloned())
        })
        .collect();
    Some(format!(
        "  warning: {server}, {} of {}: {}\n",
        warnings.len(),
        quantity::pluralize(records.len(), "run"),
        warnings.first()?
    ))
}

fn server_records<'a>(case: &'a Case, server: &str) -> Vec<&'a Record> {
    case.rounds
        .iter()
        .flat_map(|round| &round.records)
        .filter(|record| record.server.name == *server)
        .collect()
}

/// The medians of one server, if it has runs.
fn median_row(case: &Case, server: &str) -> Option<Row> {
    let records = server_records(case, server);
    if records.is_empty() {
        return None;
    }
    let medians = TABLE_METRICS.iter().map(|metric| median(&records, metric));
    Some(once(server.to_owned()).chain(medians).collect())
}

fn median(records: &[&Record], metric: &Metric) -> String {
    let values: Vec<f64> = records.iter().copied().filter_map(metric.value).collect();
    Spread::from_values(&values).map_or_else(
        || quantity::ABSENT.to_owned(),
        |spread| (metric.format)(spread.median),
    )
}

/// Returns two rows: how the first server's metrics differ, and the confidence intervals.
fn ratio_rows(first: &str, ratios: &Ratios) -> [Row; 2] {
    let row = |name: String, cell: fn(&Difference) -> String| {
        let cells = TABLE_METRICS.iter().map(|metric| {
            let difference = metric.difference(ratios);
            difference.map_or_else(
                || quantity::ABSENT.to_owned(),
                |difference| cell(&difference),
            )
        });
        once(name).chain(cells).collect()
    };
    [
        row(format!("  {first}'s is"), |difference| {
            difference.description.clone()
        }),
        row("    (99 % interval)".to_owned(), |difference| {
            difference.interval.clone()
        }),
    ]
}

/// Formats one line per case: the first server's CPU time and latencies, and how they differ from
/// the other server's.
fn summary(cases: &[Case], first: &str, other: &str) -> String {
    let mut rows = vec![row(["", "CPU", "", "p50 latency", "", "p99 latency", ""])];
    for case in cases {
        let Some(ratios) = case.ratios.get(other) else {
            continue;
        };
        let records = server_records(case, first);
        let mut row = vec![title(case)];
        // CPU time and the two latencies, without throughput and memory.
        for metric in TABLE_METRICS.iter().skip(1).take(3) {
            let difference = metric.difference(ratios);
            row.push(median(&records, metric));
            row.push(difference.map_or_else(
                || quantity::ABSENT.to_owned(),
                |difference| difference.description,
            ));
        }
        rows.push(row);
    }
    match rows.len() {
        1 => String::new(),
        _ => format!("\n{first} compared with {other}\n{}", align(&rows, "  ")),
    }
}
