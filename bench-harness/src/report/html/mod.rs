//! The HTML report: a self-contained file with its style sheet and charts, and without scripts or
//! external links.
//!
//! All text from input files is escaped through [`Escaped`]. Every chart has a table with its
//! values.

mod charts;
mod drawings;
mod tables;

use super::digest::{Case, Part};
use super::quantity::{bytes, pluralize};
use crate::text::reorders_text;
use std::fmt::{self, Write as _};

pub(super) fn page(parts: &[Part<'_>]) -> String {
    let title = match parts {
        [part] => format!("Benchmark: {}", part.heading),
        _ => "Benchmark report".to_owned(),
    };
    let mut contents = String::new();
    let mut body = String::new();
    for (number, part) in (1..).zip(parts) {
        let sections = sections(number, part);
        contents.push_str(&table_of_contents(number, part, &sections));
        body.push_str(&render_part(number, part, &sections));
    }
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>{title}</title>\n<style>\n{style}</style>\n</head>\n<body>\n\
         <header>\n<h1>Benchmark report</h1>\n</header>\n\
         <nav aria-label=\"Contents\">\n<ul>\n{contents}</ul>\n</nav>\n<main>\n{body}</main>\n\
         <footer>\n<p>Written by trunkline-bench {version}.</p>\n</footer>\n</body>\n</html>\n",
        title = Escaped(&title),
        style = include_str!("page.css"),
        version = env!("CARGO_PKG_VERSION"),
    )
}

/// A section of the page, with an entry in the table of contents.
struct Section {
    id: String,
    heading: String,
    text: String,
}

/// Returns the sections of one part of the report (a comparison, the single runs, or a group of
/// sweeps). `number` makes their identifiers unique.
fn sections(number: usize, part: &Part<'_>) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut add = |id: &str, heading: String, text: String| {
        if !text.is_empty() {
            let id = format!("{id}-{number}");
            sections.push(Section { id, heading, text });
        }
    };
    add(
        "gate",
        "Regression gate".to_owned(),
        bullet_list(&part.gate_remarks()),
    );
    add(
        "sweep",
        "Sweep".to_owned(),
        charts::sweeps(number, &part.sweeps),
    );
    if let Some(result) = part.scaling {
        add("costs", "Costs".to_owned(), charts::scaling(number, result));
    }
    add("comparison", "Comparison".to_owned(), tables::ratios(part));
    add("results", "Results".to_owned(), tables::results(part));
    for metric in &drawings::BAR_METRICS {
        add(
            metric.id,
            metric.heading.to_owned(),
            metric.bars(number, part),
        );
    }
    for (index, case) in (1..).zip(&part.cases) {
        let id = format!("case-{index}");
        add(
            &id,
            case.title(),
            render_case(&format!("{number}-{index}"), case),
        );
    }
    add(
        "warnings",
        "Warnings".to_owned(),
        bullet_list(&part.warnings),
    );
    add("method", "Method".to_owned(), render_methodology(part));
    sections
}

fn table_of_contents(number: usize, part: &Part<'_>, sections: &[Section]) -> String {
    let mut text = format!(
        "<li><a href=\"#part-{number}\">{}</a>\n<ul>\n",
        Escaped(&part.heading)
    );
    for Section { id, heading, .. } in sections {
        let _ = writeln!(text, "<li><a href=\"#{id}\">{}</a></li>", Escaped(heading));
    }
    text.push_str("</ul>\n</li>\n");
    text
}

fn render_part(number: usize, part: &Part<'_>, sections: &[Section]) -> String {
    let (passed, outcome) = part.outcome();
    let class = if passed { "good" } else { "bad" };
    let mut text = format!(
        "<section aria-labelledby=\"part-{number}\">\n<h2 id=\"part-{number}\">{}</h2>\n\
         <p class=\"outcome {class}\">{}</p>\n",
        Escaped(&part.heading),
        Escaped(&outcome)
    );
    for section in sections {
        let _ = write!(
            text,
            "<article aria-labelledby=\"{id}\">\n<h3 id=\"{id}\">{}</h3>\n{}</article>\n",
            Escaped(&section.heading),
            section.text,
            id = section.id
        );
    }
    text.push_str("</section>\n");
    text
}

fn render_case(id: &str, case: &Case<'_>) -> String {
    let mut text = String::new();
    if !case.scenario.about.is_empty() {
        let _ = writeln!(text, "<p>{}</p>", Escaped(&case.scenario.about));
    }
    text.push_str("<dl class=\"parameters\">\n");
    for (name, value) in case.parameters() {
        let _ = writeln!(
            text,
            "<div><dt>{name}</dt><dd>{}</dd></div>",
            Escaped(&value)
        );
    }
    text.push_str("</dl>\n");
    for note in case.notes() {
        let _ = writeln!(text, "<p>{}</p>", Escaped(&note));
    }
    for (index, series) in case.series.iter().enumerate() {
        if let [run] = series.runs[..] {
            text.push_str(&charts::timeline(
                &format!("{id}-{index}"),
                &series.label,
                run,
            ));
        }
    }
    text.push_str(&drawings::latency(id, case));
    let _ = write!(
        text,
        "<div class=\"tables\">\n{}{}</div>\n",
        tables::latency(case),
        tables::costs(case)
    );
    text
}

fn bullet_list(items: &[String]) -> String {
    if items.is_empty() {
        return String::new();
    }
    let mut text = String::from("<ul class=\"warnings\">\n");
    for warning in items {
        let _ = writeln!(text, "<li>{}</li>", Escaped(warning));
    }
    text.push_str("</ul>\n");
    text
}

fn render_methodology(part: &Part<'_>) -> String {
    let mut text = String::new();
    for sentence in part.methodology() {
        let _ = writeln!(text, "<p>{}</p>", Escaped(&sentence));
    }
    text.push_str("<dl class=\"facts\">\n");
    for machine in &part.machines {
        let _ = writeln!(
            text,
            "<div><dt>Machine</dt><dd>{}, {}, {}, {}</dd></div>",
            Escaped(&machine.processor),
            pluralize(machine.processors as usize, "processor"),
            bytes(machine.memory_bytes as f64),
            Escaped(&machine.kernel)
        );
    }
    for server in &part.servers {
        let command = if server.command.is_empty() {
            format!("already running at {}", server.address)
        } else {
            server.command.join(" ")
        };
        let _ = writeln!(
            text,
            "<div><dt>{}</dt><dd>{}{}<br><code>{}</code></dd></div>",
            Escaped(server.label()),
            Escaped(&server.version),
            server.cluster_note(),
            Escaped(&command)
        );
    }
    if !part.started.is_empty() {
        let started = part.started.join(", ");
        let _ = writeln!(
            text,
            "<div><dt>Started</dt><dd>{}</dd></div>",
            Escaped(&started)
        );
    }
    text.push_str("</dl>\n");
    text
}

/// Displays a string HTML-escaped, for use in elements and quoted attributes.
pub(super) struct Escaped<'a>(pub &'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in self.0.chars() {
            match character {
                '<' => out.write_str("&lt;")?,
                '>' => out.write_str("&gt;")?,
                '&' => out.write_str("&amp;")?,
                '"' => out.write_str("&quot;")?,
                '\'' => out.write_str("&#39;")?,
                // HTML forbids control characters, even as entities.
                control if control.is_control() || reorders_text(control) => out.write_char(' ')?,
                other => out.write_char(other)?,
            }
        }
        Ok(())
    }
}
