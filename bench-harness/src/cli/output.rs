//! Result files. They are opened before the run, so that a wrong path does not waste a run.

use super::{Failure, failure, open_result_file, print, write_result_file};
use crate::atomic_file::AtomicFile;
use crate::latency::{Histograms, write_hgrm, write_hlog};
use crate::record::Record;
use crate::report::{self, Content, Input, csv};
use crate::scenario::Scenario;
use crate::text::printable;
use jiff::Timestamp;
use std::iter::once;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The files for one run.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Results")]
pub(super) struct Output {
    /// Write the result as JSON; - for standard output
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write the results as comma-separated values, with a header row; - for standard output
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Write each second's counts and latencies as comma-separated values; - for standard output
    #[arg(long, value_name = "FILE")]
    timeline: Option<PathBuf>,
    /// Write an HTML page with plots
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write the corrected latencies as an HdrHistogram percentile file
    #[arg(long, value_name = "FILE")]
    pub(super) hgrm: Option<PathBuf>,
    /// Write both latencies of each second as an HdrHistogram interval log
    #[arg(long, value_name = "FILE")]
    pub(super) hlog: Option<PathBuf>,
}

impl Output {
    /// Rejects the files whose format holds only one load, if the scenario has several.
    pub(super) fn check(&self, scenario: &Scenario) -> Result<(), Failure> {
        let needs_single_load =
            self.timeline.is_some() || self.hgrm.is_some() || self.hlog.is_some();
        if needs_single_load && scenario.is_combined() {
            return Err(failure(
                "--timeline, --hgrm and --hlog need a scenario with a single load. --json and \
                 --html have the timeline and the latencies of each load",
            ));
        }
        Ok(())
    }
}

pub(super) struct ResultFiles {
    json: Destination,
    csv: Destination,
    timeline: Destination,
    html: Destination,
    hgrm: Option<AtomicFile>,
    hlog: Option<AtomicFile>,
}

/// The destination of a result.
pub(super) enum Destination {
    None,
    StandardOutput,
    File(AtomicFile),
}

impl Destination {
    pub(super) fn open(path: Option<&Path>) -> Result<Destination, Failure> {
        Ok(match path {
            None => Destination::None,
            Some(path) if path == Path::new("-") => Destination::StandardOutput,
            Some(path) => Destination::File(open_result_file(path)?),
        })
    }

    pub(super) fn write(
        self,
        content: impl FnOnce() -> Result<String, Failure>,
    ) -> Result<(), Failure> {
        match self {
            Destination::None => Ok(()),
            Destination::StandardOutput => print(&content()?),
            Destination::File(file) => write_result_file(file, content()?.as_bytes()),
        }
    }
}

/// Rejects two options that name the same file.
pub(super) fn check_distinct(files: &[(&str, &Option<PathBuf>)]) -> Result<(), Failure> {
    for (index, (option, path)) in files.iter().enumerate() {
        if path.is_some()
            && let Some((earlier, _)) = files[..index].iter().find(|(_, other)| other == path)
        {
            return Err(failure(format!(
                "--{earlier} and --{option} name the same file; nothing was run"
            )));
        }
    }
    Ok(())
}

/// Prints the human-readable text: to standard output, or to standard error if a result is written
/// to standard output.
pub(super) fn print_summary(text: &str, destinations: &[&Destination]) -> Result<(), Failure> {
    if destinations
        .iter()
        .any(|destination| matches!(destination, Destination::StandardOutput))
    {
        eprint!("{}", printable(text));
        return Ok(());
    }
    print(text)
}

pub(super) fn html_page(name: &str, content: Content) -> Result<String, Failure> {
    let path = name.into();
    Ok(report::html(&[Input { path, content }])?)
}

impl ResultFiles {
    pub(super) fn open(output: &Output) -> Result<ResultFiles, Failure> {
        check_distinct(&[
            ("json", &output.json),
            ("csv", &output.csv),
            ("timeline", &output.timeline),
            ("html", &output.html),
            ("hgrm", &output.hgrm),
            ("hlog", &output.hlog),
        ])?;
        let open = |path: &Option<PathBuf>| path.as_deref().map(open_result_file).transpose();
        Ok(ResultFiles {
            json: Destination::open(output.json.as_deref())?,
            csv: Destination::open(output.csv.as_deref())?,
            timeline: Destination::open(output.timeline.as_deref())?,
            html: Destination::open(output.html.as_deref())?,
            hgrm: open(&output.hgrm)?,
            hlog: open(&output.hlog)?,
        })
    }

    /// Prints `text`, and writes the files.
    pub(super) fn write_all(
        self,
        text: &str,
        record: &Record,
        histograms: Option<&Histograms>,
    ) -> Result<(), Failure> {
        print_summary(text, &[&self.json, &self.csv, &self.timeline, &self.html])?;
        self.json
            .write(|| Ok(serde_json::to_string_pretty(record)? + "\n"))?;
        self.csv.write(|| Ok(csv::table(once(record))))?;
        self.timeline.write(|| Ok(csv::timeline(record)))?;
        let content = || Content::Run(Box::new(record.clone()));
        self.html
            .write(|| html_page(&record.scenario.name, content()))?;
        let Some(histograms) = histograms else {
            if self.hgrm.is_some() || self.hlog.is_some() {
                return Err(failure(
                    "nothing was delivered, so there is no latency histogram to write",
                ));
            }
            return Ok(());
        };
        if let Some(file) = self.hgrm {
            let mut content = Vec::new();
            write_hgrm(&histograms.corrected, &mut content)?;
            write_result_file(file, &content)?;
        }
        if let Some(file) = self.hlog {
            let start_time = record
                .measurement_started
                .as_ref()
                .unwrap_or(&record.started);
            let since_epoch = start_time
                .parse::<Timestamp>()?
                .as_duration()
                .unsigned_abs();
            let start_time = SystemTime::UNIX_EPOCH + since_epoch;
            let mut content = Vec::new();
            write_hlog(&record.timeline, start_time, &mut content)?;
            write_result_file(file, &content)?;
        }
        Ok(())
    }
}
