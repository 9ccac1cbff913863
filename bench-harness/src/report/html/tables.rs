//! The tables of the page. A wide table scrolls in its own frame, so the page never scrolls
//! horizontally.

use super::Escaped;
use crate::columns::Row;
use crate::record::{Distribution, Latency, Record, ServerCost, Spread};
use crate::report::difference::{Difference, TABLE_METRICS};
use crate::report::digest::{Case, Part, Series};
use crate::report::quantity::{ABSENT, bytes, plain, range, rate, time};
use std::fmt::Write as _;

type Formatter = fn(f64) -> String;

/// All cases and servers, as in the Markdown page.
pub(super) fn results(part: &Part<'_>) -> String {
    let headings = [
        "Publishers → subscribers",
        "Server",
        "Delivered",
        "CPU per message",
        "p50 latency",
        "p99 latency",
        "Verification",
    ];
    let caption = if part.cases.iter().any(Case::has_rounds) {
        "Medians of the rounds, with their ranges"
    } else {
        "Results per run"
    };
    let mut table = Table::new(caption, "Case", &headings);
    for case in &part.cases {
        for (row, series) in case.series.iter().enumerate() {
            if row == 0 {
                table.start_group(&case.title(), case.series.len());
                table.spanning_cell(&case.summary(), case.series.len());
            } else {
                table.start_row();
            }
            table.header_cell(&series.label);
            table.median_with_range(series.delivered_per_s(), rate);
            table.median_with_range(series.server_ns_per_message(), time);
            table.median_with_range(series.p50_ns(), time);
            table.median_with_range(series.p99_ns(), time);
            table.verdict(series);
        }
    }
    table.finish()
}

/// Shows how the first server's metrics differ from each other server's.
pub(super) fn ratios(part: &Part<'_>) -> String {
    let reference = part.reference.unwrap_or_default();
    let only_other = part.sole_competitor();
    let other = only_other.unwrap_or("the other server");
    let caption = format!("{reference} compared with {other}");
    let mut headings: Vec<&str> = TABLE_METRICS.iter().map(|metric| metric.name).collect();
    if only_other.is_none() {
        headings.insert(0, "Compared with");
    }
    let mut table = Table::new(&caption, "Case", &headings);
    for case in &part.cases {
        let rows: Vec<_> = case
            .series
            .iter()
            .filter_map(|series| Some((series, series.ratios?)))
            .collect();
        for (row, (series, ratios)) in rows.iter().enumerate() {
            if row == 0 {
                table.start_group(&case.title(), rows.len());
            } else {
                table.start_row();
            }
            if only_other.is_none() {
                table.header_cell(&series.label);
            }
            for metric in TABLE_METRICS {
                table.difference(metric.difference(ratios));
            }
        }
    }
    table.finish()
}

/// A table of text. The first row has the headings.
pub(super) fn plain_table(caption: &str, rows: &[Row]) -> String {
    let headings: Vec<&str> = rows[0].iter().map(String::as_str).collect();
    let mut table = Table::new(caption, headings[0], &headings[1..]);
    for row in &rows[1..] {
        table.start_group(&row[0], 1);
        for cell in &row[1..] {
            table.number_cell(&Escaped(cell).to_string());
        }
    }
    table.finish()
}

fn caption(case: &Case<'_>, name: &str) -> String {
    if case.has_rounds() {
        format!("{name}, medians of the rounds")
    } else {
        name.to_owned()
    }
}

/// One percentile of a distribution.
type Percentile = (&'static str, fn(&Distribution) -> f64);

const PERCENTILES: [Percentile; 8] = [
    ("min", |latency| latency.min_ns as f64),
    ("mean", |latency| latency.mean_ns),
    ("p50", |latency| latency.p50_ns as f64),
    ("p90", |latency| latency.p90_ns as f64),
    ("p99", |latency| latency.p99_ns as f64),
    ("p99.9", |latency| latency.p999_ns as f64),
    ("p99.99", |latency| latency.p9999_ns as f64),
    ("max", |latency| latency.max_ns as f64),
];

/// The corrected and the service latency of every server in a case.
pub(super) fn latency(case: &Case<'_>) -> String {
    type Kind = (&'static str, fn(&Latency) -> &Distribution);
    const KINDS: [Kind; 2] = [
        ("corrected", |latency| &latency.corrected),
        ("service", |latency| &latency.service),
    ];
    let mut headings = vec![""];
    headings.extend(PERCENTILES.map(|(name, _)| name));
    let mut table = Table::new(&caption(case, "Latency"), "Server", &headings);
    for series in &case.series {
        if series.runs.iter().all(|run| run.latency.is_none()) {
            continue;
        }
        for (row, (kind, distribution)) in KINDS.iter().enumerate() {
            if row == 0 {
                table.start_group(&series.label, KINDS.len());
            } else {
                table.start_row();
            }
            table.header_cell(kind);
            for (_, percentile) in PERCENTILES {
                let value = |run: &Record| Some(percentile(distribution(run.latency.as_ref()?)));
                table.median(series.spread(value), time);
            }
        }
    }
    table.finish()
}

/// One metric of a run, with its unit.
type Cost = (&'static str, Formatter, fn(&Record) -> Option<f64>);

const COSTS: [Cost; 13] = [
    ("User CPU per message", time, |run| {
        per_message(run, |cost| cost.user_ns)
    }),
    ("System CPU per message", time, |run| {
        per_message(run, |cost| cost.system_ns)
    }),
    ("Memory before the run", bytes, |run| {
        Some(run.server_cost.as_ref()?.memory_before_bytes as f64)
    }),
    ("Peak memory", bytes, |run| {
        Some(run.server_cost.as_ref()?.memory_peak_bytes as f64)
    }),
    ("Voluntary context switches", rate, |run| {
        per_second(run, |cost| cost.voluntary_switches)
    }),
    ("Involuntary context switches", rate, |run| {
        per_second(run, |cost| cost.involuntary_switches)
    }),
    ("System calls per message", plain, |run| {
        run.server_cost.as_ref()?.system_calls_per_message
    }),
    ("Bytes per receive", bytes, |run| {
        run.server_cost.as_ref()?.bytes_per_receive
    }),
    ("Bytes per send", bytes, |run| {
        run.server_cost.as_ref()?.bytes_per_send
    }),
    ("Published messages", rate, |run| {
        Some(run.published.messages_per_s)
    }),
    ("Load generator: CPU per message", time, |run| {
        Some(run.generator_cost.ns_per_message)
    }),
    ("Load generator: threads", plain, |run| {
        Some(f64::from(run.generator_cost.threads))
    }),
    ("Load generator: busiest thread", percent, |run| {
        Some(run.generator_cost.busiest_thread)
    }),
];

/// Shows the resources that the server and the load generator used in a case. Metrics are rows,
/// because there are more metrics than servers.
pub(super) fn costs(case: &Case<'_>) -> String {
    let labels: Vec<&str> = case
        .series
        .iter()
        .map(|series| series.label.as_str())
        .collect();
    let mut table = Table::new(&caption(case, "Resources"), "Figure", &labels);
    for (name, unit, metric) in COSTS {
        let values: Vec<_> = case
            .series
            .iter()
            .map(|series| series.spread(metric))
            .collect();
        if values.iter().all(Option::is_none) {
            continue;
        }
        table.start_group(name, 1);
        for value in values {
            table.median(value, unit);
        }
    }
    table.finish()
}

/// The user or the system part of the server's CPU time per message.
fn per_message(run: &Record, cpu_ns: impl Fn(&ServerCost) -> u64) -> Option<f64> {
    let cost = run.server_cost.as_ref()?;
    let total = cost.user_ns.saturating_add(cost.system_ns) as f64;
    let share = if total > 0.0 {
        cpu_ns(cost) as f64 / total
    } else {
        0.0
    };
    Some(cost.ns_per_message * share)
}

fn per_second(run: &Record, number: impl Fn(&ServerCost) -> u64) -> Option<f64> {
    let number = number(run.server_cost.as_ref()?);
    (run.measured_s > 0.0).then(|| number as f64 / run.measured_s)
}

fn percent(share: f64) -> String {
    format!("{} %", plain(share * 100.0))
}

/// An HTML table builder. Each group of rows is a `tbody`, whose first heading spans the rows.
struct Table {
    text: String,
    groups: usize,
    row_open: bool,
}

impl Table {
    fn new(caption: &str, first: &str, headings: &[&str]) -> Table {
        let caption = Escaped(caption);
        let mut text = format!(
            "<div class=\"scroll\" role=\"region\" aria-label=\"{caption}\" tabindex=\"0\">\n<table>\n\
             <caption>{caption}</caption>\n<thead>\n<tr><th scope=\"col\">{}</th>",
            Escaped(first)
        );
        for name in headings {
            let _ = write!(text, "<th scope=\"col\">{}</th>", Escaped(name));
        }
        text.push_str("</tr>\n</thead>\n");
        Table {
            text,
            groups: 0,
            row_open: false,
        }
    }

    fn start_group(&mut self, name: &str, rows: usize) {
        self.end_row();
        if self.groups > 0 {
            self.text.push_str("</tbody>\n");
        }
        self.groups += 1;
        self.row_open = true;
        let _ = match rows {
            1 => write!(
                self.text,
                "<tbody>\n<tr><th scope=\"row\">{}</th>",
                Escaped(name)
            ),
            _ => write!(
                self.text,
                "<tbody>\n<tr><th scope=\"rowgroup\" rowspan=\"{rows}\">{}</th>",
                Escaped(name)
            ),
        };
    }

    fn start_row(&mut self) {
        self.end_row();
        self.row_open = true;
        self.text.push_str("<tr>");
    }

    fn end_row(&mut self) {
        if self.row_open {
            self.text.push_str("</tr>\n");
        }
        self.row_open = false;
    }

    /// Adds a cell that spans `rows` rows. Its text wraps only at commas, so that numbers stay with
    /// their units.
    fn spanning_cell(&mut self, text: &str, rows: usize) {
        let unbroken = text.replace(' ', "\u{a0}").replace(",\u{a0}", ", ");
        let _ = write!(
            self.text,
            "<td rowspan=\"{rows}\">{}</td>",
            Escaped(&unbroken)
        );
    }

    fn header_cell(&mut self, text: &str) {
        let _ = write!(self.text, "<th scope=\"row\">{}</th>", Escaped(text));
    }

    /// Adds a numeric cell. `text` is HTML, so the caller must escape it.
    fn number_cell(&mut self, text: &str) {
        let _ = write!(self.text, "<td class=\"number\">{text}</td>");
    }

    fn median(&mut self, spread: Option<Spread>, unit: Formatter) {
        let text = spread.map_or_else(|| ABSENT.to_owned(), |spread| unit(spread.median));
        self.number_cell(&Escaped(&text).to_string());
    }

    /// A median and its range.
    fn median_with_range(&mut self, spread: Option<Spread>, unit: Formatter) {
        match spread {
            // Omit the range if both ends format the same.
            Some(spread) if unit(spread.least) != unit(spread.greatest) => {
                self.number_cell(&format!(
                    "{} <span class=\"range\">{}</span>",
                    Escaped(&unit(spread.median)),
                    Escaped(&range(&unit(spread.least), &unit(spread.greatest)))
                ))
            }
            other => self.median(other, unit),
        }
    }

    fn difference(&mut self, difference: Option<Difference>) {
        let Some(difference) = difference else {
            return self.number_cell(ABSENT);
        };
        let class = match difference.is_better {
            Some(true) => " good",
            Some(false) => " bad",
            None => "",
        };
        let _ = write!(
            self.text,
            "<td class=\"number{class}\">{} <span class=\"range\">({})</span></td>",
            Escaped(&difference.description),
            Escaped(&difference.interval)
        );
    }

    fn verdict(&mut self, series: &Series<'_>) {
        let verification = series.verification();
        let class = match (verification.has_failed(), verification.is_doubtful()) {
            (true, _) => "bad",
            (_, true) => "doubtful",
            _ => "good",
        };
        let text = verification.to_string();
        let _ = write!(
            self.text,
            "<td class=\"verdict {class}\">{}</td>",
            Escaped(&text)
        );
    }

    /// Returns the table's HTML, or an empty string if there are no rows.
    fn finish(mut self) -> String {
        if self.groups == 0 {
            return String::new();
        }
        self.end_row();
        self.text.push_str("</tbody>\n</table>\n</div>\n");
        self.text
    }
}
