//! Runs the program `micro` under callgrind. Each benchmark prints a line of JSON. Other output of
//! cargo and the benchmarks goes to standard error.

use super::MicroError;
use super::checkout::Checkout;
use super::operations::OPERATIONS;
use super::toolbox::Toolbox;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;

/// The instructions of one benchmark.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Count {
    /// `group/id`, such as `publish/one-to-one-16`.
    pub(super) name: String,
    pub(super) per_operation: f64,
    /// The directory with callgrind's files.
    pub(super) output_dir: PathBuf,
}

/// The fields of the summary of gungraun (the benchmark framework) that are needed here.
#[derive(Deserialize)]
struct Summary {
    group: String,
    id: Option<String>,
    output_dir: PathBuf,
    profiles: Vec<Profile>,
}

#[derive(Deserialize)]
struct Profile {
    data: Data,
}

#[derive(Deserialize)]
struct Data {
    total: Total,
}

#[derive(Deserialize)]
struct Total {
    metrics: BTreeMap<String, Metric>,
}

#[derive(Deserialize)]
struct Metric {
    values: Values,
}

#[derive(Deserialize)]
struct Values {
    /// The value of this run, as opposed to that of gungraun's previous run.
    new: Option<f64>,
}

/// Callgrind's name for executed instructions.
const INSTRUCTIONS: &str = "Ir";

/// Builds and runs the benchmarks, or only those that match `filter`.
pub(super) fn run(
    toolbox: &Toolbox,
    checkout: &Checkout,
    filter: Option<&str>,
) -> Result<Vec<Count>, MicroError> {
    let mut command = toolbox.cargo(checkout);
    command.args(["run", "--release", "--locked"]);
    // Without `--bench`, gungraun runs the functions as tests and counts nothing.
    command.args(["--bin", "micro", "--", "--bench", "--output-format=json"]);
    if let Some(filter) = filter {
        command.arg(pattern(filter));
    }
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| MicroError::new(format!("cargo cannot be started: {error}")))?;
    if !output.status.success() {
        return Err(MicroError::new(format!(
            "the benchmarks failed ({}); the output is above",
            output.status
        )));
    }
    let counts = parse_output(&String::from_utf8_lossy(&output.stdout))?;
    if counts.is_empty() {
        let no_counts = "the benchmarks printed no counts".to_owned();
        let text = filter.map_or(no_counts, |filter| {
            format!("no benchmark is called `{filter}`; `trunkline-bench micro` lists all")
        });
        return Err(MicroError::new(text));
    }
    Ok(counts)
}

/// Converts a benchmark filter to a pattern for gungraun's names, `micro::GROUP::FUNCTION::ID`.
fn pattern(filter: &str) -> String {
    let filter = filter.replace('-', "_");
    match filter.split_once('/') {
        Some((group, id)) => format!("micro::{group}::*::{id}"),
        None => format!("micro::{filter}::*"),
    }
}

fn parse_output(output: &str) -> Result<Vec<Count>, MicroError> {
    let mut counts: Vec<Count> = Vec::new();
    for line in output.lines().filter(|line| line.starts_with('{')) {
        let summary: Summary = serde_json::from_str(line).map_err(|error| {
            MicroError::new(format!(
                "cannot parse a line of gungraun's summary: {error}\n{line}"
            ))
        })?;
        let count = count_from_summary(summary)?;
        if counts.iter().any(|other| other.name == count.name) {
            return Err(MicroError::new(format!(
                "two benchmarks are called {}: give one of them another id",
                count.name
            )));
        }
        counts.push(count);
    }
    Ok(counts)
}

fn count_from_summary(summary: Summary) -> Result<Count, MicroError> {
    let Summary {
        group,
        id,
        output_dir,
        profiles,
    } = summary;
    let id = id.ok_or_else(|| {
        MicroError::new(format!(
            "a benchmark of the group {group} has no id: give it one with #[bench::…]"
        ))
    })?;
    let name = format!("{group}/{id}").replace('_', "-");
    let total = profiles.first().map(|profile| &profile.data.total);
    let metric = total.and_then(|total| total.metrics.get(INSTRUCTIONS));
    let instructions = metric.and_then(|metric| metric.values.new).ok_or_else(|| {
        MicroError::new(format!("callgrind has counted no instructions for {name}"))
    })?;
    Ok(Count {
        name,
        per_operation: instructions / OPERATIONS as f64,
        output_dir,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(group: &str, id: &str, values: &str) -> String {
        format!(
            r#"{{"group":"{group}","id":"{id}","output_dir":"out","profiles":[{{"data":{{"total":{{"metrics":
            {{"Ir":{{"values":{values}}}}},"regressions":[]}}}},"tool":"Callgrind"}}],"version":"7"}}"#
        )
        .replace('\n', "")
    }

    #[test]
    fn counts_are_per_operation_and_of_this_run() {
        let text = format!(
            "{}\nsomething else\n{}\n",
            summary("parse", "pub_16", r#"{"new":88186}"#),
            summary("lane", "cross_16", r#"{"new":225554,"old":1}"#)
        );
        let counts = parse_output(&text).expect("two counts");
        let found: Vec<(&str, f64)> = counts
            .iter()
            .map(|count| (count.name.as_str(), count.per_operation))
            .collect();
        assert_eq!(
            found,
            [("parse/pub-16", 88.186), ("lane/cross-16", 225.554)]
        );
    }

    #[test]
    fn an_unreadable_file_is_reported() {
        let bad = [
            (
                summary("parse", "a", r#"{"old":1}"#),
                "no instructions for parse/a",
            ),
            (
                summary("parse", "a", "{}").replace("Ir", "Dr"),
                "no instructions",
            ),
            (summary("parse", "a", "{").to_owned(), "cannot parse a line"),
            (
                summary("parse", "a", "{}").replace(r#""a""#, "null"),
                "no id",
            ),
        ];
        for (text, expected) in bad {
            let error = parse_output(&text)
                .expect_err("nothing to read")
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
        let twice = format!("{0}\n{0}", summary("parse", "a", r#"{"new":1}"#));
        let error = parse_output(&twice)
            .expect_err("one name, two counts")
            .to_string();
        assert!(
            error.contains("two benchmarks are called parse/a"),
            "{error}"
        );
    }

    #[test]
    fn names_become_gungraun_s() {
        assert_eq!(pattern("publish"), "micro::publish::*");
        assert_eq!(pattern("publish/one-*"), "micro::publish::*::one_*");
    }
}
