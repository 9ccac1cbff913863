//! The Markdown page: tables for the summary of a CI job. Also readable as plain text.
//!
//! Text from the files is escaped: it cannot break a table or become markup.

use super::difference::{CPU_PER_MESSAGE, Metric, P99_LATENCY, TABLE_METRICS};
use super::digest::{Case, Part, Series};
use super::quantity::{ABSENT, bytes, pluralize, rate, time};
use super::{scaling, sweep};
use crate::columns::Row;
use crate::record::{Ratios, Spread};
use crate::text::reorders_text;
use std::fmt::Write as _;

pub(super) fn page(parts: &[Part<'_>]) -> String {
    let mut pages: Vec<String> = parts.iter().map(part).collect();
    if parts.len() > 1 {
        pages.insert(0, contents(parts));
    }
    pages.join("\n")
}

/// Renders a table for each pair of compared servers, without any other text.
pub(super) fn brief(parts: &[Part<'_>]) -> String {
    let mut tables = Vec::new();
    for part in parts {
        for other in part.compared_servers() {
            tables.push(brief_table(part, other).text());
        }
    }
    tables.join("\n")
}

fn brief_table(part: &Part<'_>, other: &str) -> Table {
    let first = escape_markdown(part.reference.unwrap_or_default());
    let first_heading = |metric: &str| format!("{metric}, {first}");
    let mut table = Table::new(&[
        ("Case", Alignment::Left),
        ("Rate", Alignment::Left),
        (&first_heading("CPU per message"), Alignment::Right),
        (&escape_markdown(other), Alignment::Right),
        ("Difference", Alignment::Right),
        (&first_heading("p50"), Alignment::Right),
        (&escape_markdown(other), Alignment::Right),
        (&first_heading("p99"), Alignment::Right),
        (&escape_markdown(other), Alignment::Right),
        ("Difference", Alignment::Right),
    ]);
    let describe = |metric: Metric, ratios| {
        let difference = metric.difference(ratios);
        difference.map_or_else(|| ABSENT.to_owned(), |difference| difference.description)
    };
    for case in &part.cases {
        let series = case.series.iter().find(|series| series.label == other);
        let (Some(first), Some(series)) = (case.series.first(), series) else {
            continue;
        };
        let Some(ratios) = series.ratios else {
            continue;
        };
        table.rows.push(vec![
            escape_markdown(&case.scenario.name),
            case.rate(),
            median(first.server_ns_per_message(), time),
            median(series.server_ns_per_message(), time),
            describe(CPU_PER_MESSAGE, ratios),
            median(first.p50_ns(), time),
            median(series.p50_ns(), time),
            median(first.p99_ns(), time),
            median(series.p99_ns(), time),
            describe(P99_LATENCY, ratios),
        ]);
    }
    table
}

fn contents(parts: &[Part<'_>]) -> String {
    let line = |part: &Part<'_>| {
        let heading = escape_markdown(&part.heading);
        format!(
            "- [{heading}](#{}): {}\n",
            anchor(&part.heading),
            escape_markdown(&part.outcome().1)
        )
    };
    parts.iter().map(line).collect()
}

/// The identifier that GitHub and GitLab give to a heading.
fn anchor(heading: &str) -> String {
    let lower = heading.to_lowercase().replace(' ', "-");
    let is_allowed = |character: &char| character.is_alphanumeric() || "-_".contains(*character);
    lower.chars().filter(is_allowed).collect()
}

fn part(part: &Part<'_>) -> String {
    let (passed, outcome) = part.outcome();
    let outcome = escape_markdown(&outcome);
    let mut page = format!("## {}\n\n", escape_markdown(&part.heading));
    if passed {
        page.push_str(&format!("{outcome}\n"))
    } else {
        page.push_str(&format!("**{outcome}**\n"))
    }
    for (index, remark) in part.gate_remarks().iter().enumerate() {
        let gap = if index == 0 { "\n" } else { "" };
        let _ = writeln!(page, "{gap}- {}", escape_markdown(remark));
    }
    for (label, sweep) in &part.sweeps {
        let table = Table::from_rows(&sweep::rows(sweep));
        let _ = write!(page, "\n{}:\n\n{}", escape_markdown(label), table.text());
    }
    if let Some(result) = part.scaling {
        let table = Table::from_rows(&scaling::rows(result));
        let _ = write!(page, "\n{}", table.text());
    }
    let ratios = ratios(part);
    if !ratios.rows.is_empty() {
        let first = escape_markdown(part.reference.unwrap_or_default());
        let other = escape_markdown(part.sole_competitor().unwrap_or("the other server"));
        page.push_str(&format!(
            "\n{first} compared with {other}:\n\n{}",
            ratios.text()
        ));
    }
    if !part.cases.is_empty() {
        page.push_str(&format!("\n{}", results_table(part).text()));
    }
    page.push_str(&notes(part));
    page.push_str(&setup_and_warnings(part));
    page
}

/// A table of the figures that only some cases have. Empty if none has them.
fn notes(part: &Part<'_>) -> String {
    let mut table = Table::new(&[("Case", Alignment::Left), ("Note", Alignment::Left)]);
    for case in &part.cases {
        for note in case.notes() {
            let row = vec![escape_markdown(&case.title()), escape_markdown(&note)];
            table.rows.push(row);
        }
    }

    if table.rows.is_empty() {
        return String::new();
    }
    format!("\n{}", table.text())
}

fn results_table(part: &Part<'_>) -> Table {
    let mut table = Table::new(&[
        ("Case", Alignment::Left),
        ("Publishers → subscribers", Alignment::Left),
        ("Rate", Alignment::Left),
        ("Server", Alignment::Left),
        ("Delivered", Alignment::Right),
        ("CPU per message", Alignment::Right),
        ("p50 latency", Alignment::Right),
        ("p99 latency", Alignment::Right),
        ("Verification", Alignment::Left),
    ]);
    for case in &part.cases {
        for series in &case.series {
            table.rows.push(results_row(case, series));
        }
    }
    table
}

fn results_row(case: &Case<'_>, series: &Series<'_>) -> Vec<String> {
    vec![
        escape_markdown(&case.scenario.name),
        case.summary(),
        case.rate(),
        escape_markdown(&series.label),
        median(series.delivered_per_s(), rate),
        median(series.server_ns_per_message(), time),
        median(series.p50_ns(), time),
        median(series.p99_ns(), time),
        verification(series),
    ]
}

fn median(spread: Option<Spread>, unit: fn(f64) -> String) -> String {
    spread.map_or_else(|| ABSENT.to_owned(), |spread| unit(spread.median))
}

fn verification(series: &Series<'_>) -> String {
    let verification = series.verification();
    let text = escape_markdown(&verification.to_string());
    if verification.has_failed() {
        format!("**{text}**")
    } else {
        text
    }
}

fn ratios(part: &Part<'_>) -> Table {
    let has_sole_competitor = part.sole_competitor().is_some();
    let mut headings = vec![("Case", Alignment::Left), ("Rate", Alignment::Left)];
    if !has_sole_competitor {
        headings.push(("Compared with", Alignment::Left));
    }
    headings.extend(
        TABLE_METRICS
            .iter()
            .map(|metric| (metric.name, Alignment::Right)),
    );
    let mut table = Table::new(&headings);
    for case in &part.cases {
        for series in &case.series {
            let Some(ratios) = series.ratios else {
                continue;
            };
            let mut row = vec![escape_markdown(&case.scenario.name), case.rate()];
            if !has_sole_competitor {
                row.push(escape_markdown(&series.label));
            }
            row.extend(
                TABLE_METRICS
                    .iter()
                    .map(|metric| difference(metric, ratios)),
            );
            table.rows.push(row);
        }
    }
    table
}

fn difference(metric: &Metric, ratios: &Ratios) -> String {
    metric.difference(ratios).map_or_else(
        || ABSENT.to_owned(),
        |difference| difference.with_interval(),
    )
}

fn setup_and_warnings(part: &Part<'_>) -> String {
    let mut list = String::from("\n");
    for machine in &part.machines {
        let _ = writeln!(
            list,
            "- Machine: {}, {}, {}, {}",
            escape_markdown(&machine.processor),
            pluralize(machine.processors as usize, "processor"),
            bytes(machine.memory_bytes as f64),
            escape_markdown(&machine.kernel)
        );
    }
    for server in &part.servers {
        let name = escape_markdown(server.label());
        let version = escape_markdown(&server.version);
        let _ = writeln!(list, "- Server {name}: {version}{}", server.cluster_note());
    }
    if !part.started.is_empty() {
        let _ = writeln!(
            list,
            "- Started: {}",
            escape_markdown(&part.started.join(", "))
        );
    }
    for sentence in part.methodology() {
        let _ = writeln!(list, "- {}", escape_markdown(&sentence));
    }
    if !part.warnings.is_empty() {
        list.push_str("\nWarnings:\n\n");
    }
    for warning in &part.warnings {
        let _ = writeln!(list, "- {}", escape_markdown(warning));
    }
    list
}

/// Cells padded to the width of their column.
struct Table {
    headings: Vec<(String, Alignment)>,
    rows: Vec<Vec<String>>,
}

#[derive(Clone, Copy)]
enum Alignment {
    Left,
    Right,
}

impl Table {
    fn new(headings: &[(&str, Alignment)]) -> Table {
        Table {
            headings: headings
                .iter()
                .map(|(name, alignment)| ((*name).to_owned(), *alignment))
                .collect(),
            rows: Vec::new(),
        }
    }

    /// Builds a table from rows, of which the first has the headings. The last column holds text
    /// and is left-aligned; the others are right-aligned.
    fn from_rows(rows: &[Row]) -> Table {
        let mut headings: Vec<_> = rows[0]
            .iter()
            .map(|name| (name.clone(), Alignment::Right))
            .collect();
        if let Some((_, alignment)) = headings.last_mut() {
            *alignment = Alignment::Left;
        }
        let escape = |row: &Row| row.iter().map(|cell| escape_markdown(cell)).collect();
        Table {
            headings,
            rows: rows[1..].iter().map(escape).collect(),
        }
    }

    fn text(&self) -> String {
        let names: Vec<String> = self.headings.iter().map(|(name, _)| name.clone()).collect();
        let widths: Vec<usize> = (0..names.len())
            .map(|column| {
                let cells = self.rows.iter().map(|row| &row[column]);
                let widths = cells
                    .chain([&names[column]])
                    .map(|cell| cell.chars().count());
                widths.max().unwrap_or(0).max(MIN_RULE_WIDTH)
            })
            .collect();
        let mut text = self.line(&names, &widths);
        let rule: Vec<String> = self
            .headings
            .iter()
            .zip(&widths)
            .map(|((_, alignment), width)| match alignment {
                Alignment::Left => "-".repeat(*width),
                Alignment::Right => format!("{}:", "-".repeat(width - 1)),
            })
            .collect();
        text.push_str(&self.line(&rule, &widths));
        for row in &self.rows {
            text.push_str(&self.line(row, &widths));
        }
        text
    }

    fn line(&self, cells: &[String], widths: &[usize]) -> String {
        let mut line = String::from("|");
        for ((cell, width), (_, alignment)) in cells.iter().zip(widths).zip(&self.headings) {
            let _ = match alignment {
                Alignment::Left => write!(line, " {cell:<width$} |"),
                Alignment::Right => write!(line, " {cell:>width$} |"),
            };
        }
        line.push('\n');
        line
    }
}

/// Minimum number of dashes in a table's delimiter row that Markdown accepts.
const MIN_RULE_WIDTH: usize = 3;

/// Escapes markup characters with a backslash or an entity, and replaces line breaks with spaces.
fn escape_markdown(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    let mut previous = ' ';
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let next = characters.peek().copied().unwrap_or(' ');
        match character {
            '<' => output.push_str("&lt;"),
            '>' => output.push_str("&gt;"),
            '&' => output.push_str("&amp;"),
            // Names often contain underscores, and inside a word they do not mark emphasis.
            '_' if previous.is_alphanumeric() && next.is_alphanumeric() => output.push('_'),
            '\\' | '`' | '*' | '_' | '[' | ']' | '|' | '~' | '#' => {
                output.push('\\');
                output.push(character);
            }
            control if control.is_control() || reorders_text(control) => output.push(' '),
            other => output.push(other),
        }
        previous = character;
    }
    output.truncate(output.trim_end().len());
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_stays_text() {
        assert_eq!(escape_markdown("a|b\nc"), "a\\|b c");
        assert_eq!(escape_markdown("<script>&"), "&lt;script&gt;&amp;");
        assert_eq!(escape_markdown("one_to_one _not_"), "one_to_one \\_not\\_");
        assert_eq!(
            escape_markdown("[x](y) `z` *w*"),
            "\\[x\\](y) \\`z\\` \\*w\\*"
        );
    }

    #[test]
    fn columns_are_aligned_by_characters() {
        let mut table = Table::new(&[("Name", Alignment::Left), ("p50", Alignment::Right)]);
        table.rows.push(vec!["a".to_owned(), "310 µs".to_owned()]);
        table
            .rows
            .push(vec!["longer".to_owned(), "2 ms".to_owned()]);
        let expected = "\
| Name   |    p50 |
| ------ | -----: |
| a      | 310 µs |
| longer |   2 ms |
";
        assert_eq!(table.text(), expected);
    }
}
