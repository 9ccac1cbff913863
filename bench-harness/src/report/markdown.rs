//! The Markdown page: tables for the summary of a CI job. Also readable as plain text.
//!
//! Text from the files is escaped: it cannot break a table or become markup.

use super::difference::{CPU_PER_MESSAGE, FIGURES, Metric, P99_LATENCY};
use super::digest::{Case, Part, Series};
use super::quantity::{ABSENT, bytes, counted, rate, time};
use super::sweep;
use crate::columns::Row;
use crate::record::{Ratios, Spread};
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
        for other in part.others() {
            tables.push(brief_table(part, other).text());
        }
    }
    tables.join("\n")
}

fn brief_table(part: &Part<'_>, other: &str) -> Table {
    let first = escaped(part.reference.unwrap_or_default());
    let of_first = |figure: &str| format!("{figure}, {first}");
    let mut table = Table::new(&[
        ("Case", Side::Left),
        ("Rate", Side::Left),
        (&of_first("CPU per message"), Side::Right),
        (&escaped(other), Side::Right),
        ("Difference", Side::Right),
        (&of_first("p50"), Side::Right),
        (&escaped(other), Side::Right),
        (&of_first("p99"), Side::Right),
        (&escaped(other), Side::Right),
        ("Difference", Side::Right),
    ]);
    let words = |figure: Metric, ratios| {
        let difference = figure.difference(ratios);
        difference.map_or_else(|| ABSENT.to_owned(), |difference| difference.words)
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
            escaped(&case.scenario.name),
            case.rate(),
            median(first.server_ns_per_message(), time),
            median(series.server_ns_per_message(), time),
            words(CPU_PER_MESSAGE, ratios),
            median(first.p50_ns(), time),
            median(series.p50_ns(), time),
            median(first.p99_ns(), time),
            median(series.p99_ns(), time),
            words(P99_LATENCY, ratios),
        ]);
    }
    table
}

fn contents(parts: &[Part<'_>]) -> String {
    let line = |part: &Part<'_>| {
        let heading = escaped(&part.heading);
        format!(
            "- [{heading}](#{}): {}\n",
            anchor(&part.heading),
            escaped(&part.outcome().1)
        )
    };
    parts.iter().map(line).collect()
}

/// The identifier that GitHub and GitLab give to a heading.
fn anchor(heading: &str) -> String {
    let lower = heading.to_lowercase().replace(' ', "-");
    let is_kept = |character: &char| character.is_alphanumeric() || "-_".contains(*character);
    lower.chars().filter(is_kept).collect()
}

fn part(part: &Part<'_>) -> String {
    let (good, outcome) = part.outcome();
    let outcome = escaped(&outcome);
    let mut page = format!("## {}\n\n", escaped(&part.heading));
    if good {
        page.push_str(&format!("{outcome}\n"))
    } else {
        page.push_str(&format!("**{outcome}**\n"))
    }
    for (index, remark) in part.gate_remarks().iter().enumerate() {
        let gap = if index == 0 { "\n" } else { "" };
        let _ = writeln!(page, "{gap}- {}", escaped(remark));
    }
    for (label, sweep) in &part.sweeps {
        let table = Table::of_rows(&sweep::rows(sweep));
        let _ = write!(page, "\n{}:\n\n{}", escaped(label), table.text());
    }
    let ratios = ratios(part);
    if !ratios.rows.is_empty() {
        let first = escaped(part.reference.unwrap_or_default());
        let other = escaped(part.only_other().unwrap_or("the other server"));
        page.push_str(&format!(
            "\n{first} compared with {other}:\n\n{}",
            ratios.text()
        ));
    }
    if !part.cases.is_empty() {
        page.push_str(&format!("\n{}", figures(part).text()));
    }
    page.push_str(&facts(part));
    page
}

fn figures(part: &Part<'_>) -> Table {
    let mut table = Table::new(&[
        ("Case", Side::Left),
        ("Publishers → subscribers", Side::Left),
        ("Rate", Side::Left),
        ("Server", Side::Left),
        ("Delivered", Side::Right),
        ("CPU per message", Side::Right),
        ("p50 latency", Side::Right),
        ("p99 latency", Side::Right),
        ("Verification", Side::Left),
    ]);
    for case in &part.cases {
        for series in &case.series {
            table.rows.push(figures_row(case, series));
        }
    }
    table
}

fn figures_row(case: &Case<'_>, series: &Series<'_>) -> Vec<String> {
    vec![
        escaped(&case.scenario.name),
        case.shape(),
        case.rate(),
        escaped(&series.label),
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
    if verification.failed() {
        format!("**{verification}**")
    } else {
        verification.to_string()
    }
}

fn ratios(part: &Part<'_>) -> Table {
    let is_only_other = part.only_other().is_some();
    let mut head = vec![("Case", Side::Left), ("Rate", Side::Left)];
    if !is_only_other {
        head.push(("Compared with", Side::Left));
    }
    head.extend(FIGURES.iter().map(|figure| (figure.name, Side::Right)));
    let mut table = Table::new(&head);
    for case in &part.cases {
        for series in &case.series {
            let Some(ratios) = series.ratios else {
                continue;
            };
            let mut row = vec![escaped(&case.scenario.name), case.rate()];
            if !is_only_other {
                row.push(escaped(&series.label));
            }
            row.extend(FIGURES.iter().map(|figure| difference(figure, ratios)));
            table.rows.push(row);
        }
    }
    table
}

fn difference(figure: &Metric, ratios: &Ratios) -> String {
    figure.difference(ratios).map_or_else(
        || ABSENT.to_owned(),
        |difference| difference.with_interval(),
    )
}

fn facts(part: &Part<'_>) -> String {
    let mut list = String::from("\n");
    for machine in &part.machines {
        let _ = writeln!(
            list,
            "- Machine: {}, {}, {}, {}",
            escaped(&machine.processor),
            counted(machine.processors as usize, "processor"),
            bytes(machine.memory_bytes as f64),
            escaped(&machine.kernel)
        );
    }
    for server in &part.servers {
        let name = escaped(&server.name);
        let version = escaped(&server.version);
        let _ = writeln!(list, "- Server {name}: {version}{}", server.cluster_note());
    }
    if !part.started.is_empty() {
        let _ = writeln!(list, "- Started: {}", escaped(&part.started.join(", ")));
    }
    for sentence in part.method() {
        let _ = writeln!(list, "- {}", escaped(&sentence));
    }
    if !part.warnings.is_empty() {
        list.push_str("\nWarnings:\n\n");
    }
    for warning in &part.warnings {
        let _ = writeln!(list, "- {}", escaped(warning));
    }
    list
}

/// Cells padded to the width of their column.
struct Table {
    head: Vec<(String, Side)>,
    rows: Vec<Vec<String>>,
}

#[derive(Clone, Copy)]
enum Side {
    Left,
    Right,
}

impl Table {
    fn new(head: &[(&str, Side)]) -> Table {
        Table {
            head: head
                .iter()
                .map(|(name, side)| ((*name).to_owned(), *side))
                .collect(),
            rows: Vec::new(),
        }
    }

    /// Builds a table from rows, of which the first has the headings. The last column holds text
    /// and is left-aligned; the others are right-aligned.
    fn of_rows(rows: &[Row]) -> Table {
        let mut head: Vec<_> = rows[0]
            .iter()
            .map(|name| (name.clone(), Side::Right))
            .collect();
        if let Some((_, side)) = head.last_mut() {
            *side = Side::Left;
        }
        let escape = |row: &Row| row.iter().map(|cell| escaped(cell)).collect();
        Table {
            head,
            rows: rows[1..].iter().map(escape).collect(),
        }
    }

    fn text(&self) -> String {
        let names: Vec<String> = self.head.iter().map(|(name, _)| name.clone()).collect();
        let widths: Vec<usize> = (0..names.len())
            .map(|column| {
                let cells = self.rows.iter().map(|row| &row[column]);
                let widths = cells
                    .chain([&names[column]])
                    .map(|cell| cell.chars().count());
                widths.max().unwrap_or(0).max(RULE_LEAST)
            })
            .collect();
        let mut text = self.line(&names, &widths);
        let rule: Vec<String> = self
            .head
            .iter()
            .zip(&widths)
            .map(|((_, side), width)| match side {
                Side::Left => "-".repeat(*width),
                Side::Right => format!("{}:", "-".repeat(width - 1)),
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
        for ((cell, width), (_, side)) in cells.iter().zip(widths).zip(&self.head) {
            let _ = match side {
                Side::Left => write!(line, " {cell:<width$} |"),
                Side::Right => write!(line, " {cell:>width$} |"),
            };
        }
        line.push('\n');
        line
    }
}

/// Minimum number of dashes in a table's delimiter row that Markdown accepts.
const RULE_LEAST: usize = 3;

/// Escapes markup characters with a backslash or an entity, and replaces line breaks with spaces.
fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    let mut before = ' ';
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let after = characters.peek().copied().unwrap_or(' ');
        match character {
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '&' => safe.push_str("&amp;"),
            // Names often contain underscores, and inside a word they do not mark emphasis.
            '_' if before.is_alphanumeric() && after.is_alphanumeric() => safe.push('_'),
            '\\' | '`' | '*' | '_' | '[' | ']' | '|' | '~' | '#' => {
                safe.push('\\');
                safe.push(character);
            }
            control if control.is_control() => safe.push(' '),
            other => safe.push(other),
        }
        before = character;
    }
    safe.truncate(safe.trim_end().len());
    safe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_stays_text() {
        assert_eq!(escaped("a|b\nc"), "a\\|b c");
        assert_eq!(escaped("<script>&"), "&lt;script&gt;&amp;");
        assert_eq!(escaped("one_to_one _not_"), "one_to_one \\_not\\_");
        assert_eq!(escaped("[x](y) `z` *w*"), "\\[x\\](y) \\`z\\` \\*w\\*");
    }

    #[test]
    fn columns_are_aligned_by_characters() {
        let mut table = Table::new(&[("Name", Side::Left), ("p50", Side::Right)]);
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
