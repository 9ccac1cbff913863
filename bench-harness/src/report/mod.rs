//! Renders recorded runs and comparisons as Markdown, HTML and CSV.
//!
//! | module | contents |
//! |---|---|
//! | `input` | reads a JSON file: a run, a comparison or a sweep |
//! | `digest` | the content of both pages: parts, cases, series and their medians |
//! | `quantity` | formats numbers with units |
//! | `difference` | describes ratios |
//! | `timeline`, `sweep`, `scaling` | the tables of timelines and sweeps |
//! | `threads` | formats the CPU time of a server's threads |
//! | `notes` | describes disk writes and slow subscribers |
//! | `markdown`, `html` | the two pages |
//! | `csv` | one line per run |
//! | `plot` | the charts of the HTML page |
//!
//! Ratios and verdicts are taken from the files. The only exception is files from before 0.7, whose
//! missing confidence intervals are computed from their rounds.

pub(crate) mod csv;
pub(crate) mod difference;
mod digest;
mod html;
mod input;
mod markdown;
pub(crate) mod notes;
mod plot;
pub(crate) mod quantity;
pub(crate) mod scaling;
pub(crate) mod sweep;
pub(crate) mod threads;
pub(crate) mod timeline;

use crate::atomic_file::AtomicFile;
use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

pub use input::{Content, Input};

/// Reads the inputs and writes the given files. If no output file is given, prints Markdown.
pub fn run(
    inputs: &[PathBuf],
    markdown_file: Option<&Path>,
    html_file: Option<&Path>,
    csv_file: Option<&Path>,
) -> Result<(), ReportError> {
    if inputs.is_empty() {
        return Err(ReportError::NoInput);
    }
    for output in [markdown_file, html_file, csv_file].into_iter().flatten() {
        let is_output = |input: &PathBuf| input.canonicalize().ok() == output.canonicalize().ok();
        if output.exists() && inputs.iter().any(is_output) {
            let path = output.to_owned();
            return Err(ReportError::SameFile { path });
        }
    }
    let inputs = read_all(inputs)?;
    // Render all pages before writing one, so that an error leaves no file behind.
    let mut pages = Vec::new();
    if let Some(path) = markdown_file {
        pages.push((path, markdown(&inputs)?));
    }
    if let Some(path) = html_file {
        pages.push((path, html(&inputs)?));
    }
    if let Some(path) = csv_file {
        pages.push((path, csv::page(&inputs)));
    }
    if pages.is_empty() {
        return print(&markdown(&inputs)?);
    }
    write_all(&pages)
}

/// Prints a table for each comparison and nothing else.
pub fn run_brief(inputs: &[PathBuf]) -> Result<(), ReportError> {
    print(&brief(&read_all(inputs)?)?)
}

fn read_all(paths: &[PathBuf]) -> Result<Vec<Input>, ReportError> {
    paths.iter().map(|path| Input::read(path)).collect()
}

/// Renders a Markdown page, suitable for the summary of a CI job.
pub fn markdown(inputs: &[Input]) -> Result<String, ReportError> {
    Ok(markdown::page(&digest::parts(inputs)?))
}

/// Renders only a Markdown table for each pair of servers, for embedding in another page.
pub fn brief(inputs: &[Input]) -> Result<String, ReportError> {
    Ok(markdown::brief(&digest::parts(inputs)?))
}

/// Renders a self-contained HTML page without scripts.
pub fn html(inputs: &[Input]) -> Result<String, ReportError> {
    Ok(html::page(&digest::parts(inputs)?))
}

/// Writes all pages or none.
fn write_all(pages: &[(&Path, String)]) -> Result<(), ReportError> {
    let mut files: Vec<AtomicFile> = Vec::new();
    for (path, text) in pages {
        let map_error = |error| write_error(path, error);
        let mut file = AtomicFile::open(path).map_err(map_error)?;
        if files
            .iter()
            .any(|other| other.final_path() == file.final_path())
        {
            let path = file.final_path().to_owned();
            return Err(ReportError::SameFile { path });
        }
        file.write(text.as_bytes()).map_err(map_error)?;
        files.push(file);
    }
    for file in files {
        let path = file.final_path().to_owned();
        file.commit().map_err(|error| write_error(&path, error))?;
    }
    Ok(())
}

fn write_error(path: &Path, error: io::Error) -> ReportError {
    ReportError::Write {
        path: path.to_owned(),
        error,
    }
}

fn print(text: &str) -> Result<(), ReportError> {
    let mut output = io::stdout().lock();
    match output
        .write_all(text.as_bytes())
        .and_then(|()| output.flush())
    {
        // The reader closed the pipe, as in `report … | head`.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other.map_err(ReportError::Print),
    }
}

/// A failure to produce a report.
#[derive(Debug)]
pub enum ReportError {
    NoInput,
    Read {
        path: PathBuf,
        error: io::Error,
    },
    /// The JSON is broken, or a field is missing or has the wrong type.
    Parse {
        path: PathBuf,
        error: serde_json::Error,
    },
    /// Valid JSON, but not a run, a comparison or a sweep.
    UnknownFormat {
        path: PathBuf,
    },
    Schema {
        path: PathBuf,
        found: serde_json::Value,
    },
    Histogram {
        path: PathBuf,
        scenario: String,
        server: String,
        error: String,
    },
    SameFile {
        path: PathBuf,
    },
    Write {
        path: PathBuf,
        error: io::Error,
    },
    Print(io::Error),
}

impl fmt::Display for ReportError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReportError::NoInput => write!(
                out,
                "no file given: name the JSON files that `trunkline-bench run` or `compare` wrote"
            ),
            ReportError::Read { path, error } => {
                write!(out, "cannot read {}: {error}", path.display())
            }
            ReportError::Parse { path, error } => {
                // The serde_json error includes the line and the column.
                write!(
                    out,
                    "{}: not a result of trunkline-bench: {error}",
                    path.display()
                )
            }
            ReportError::UnknownFormat { path } => write!(
                out,
                "{} is neither a run (it has no `scenario`) nor a comparison (it has no `cases`): \
                 name files that `trunkline-bench run`, `compare` or `sweep` wrote",
                path.display()
            ),
            ReportError::Schema { path, found } => write!(
                out,
                "{} has schema {found}, and this program reads schema {}: \
                 use the trunkline-bench that wrote it, or measure again",
                path.display(),
                crate::record::SCHEMA
            ),
            ReportError::Histogram {
                path,
                scenario,
                server,
                error,
            } => write!(
                out,
                "{}: the histogram of {server} in {scenario} cannot be read ({error}): the file was \
                 damaged or edited. Measure again, or make the `histogram` field empty to leave out the curve",
                path.display()
            ),
            ReportError::SameFile { path } => write!(
                out,
                "{} is specified twice: use a different file for each format",
                path.display()
            ),
            ReportError::Write { path, error } => {
                write!(out, "cannot write {}: {error}", path.display())
            }
            ReportError::Print(error) => write!(out, "cannot write to standard output: {error}"),
        }
    }
}

impl std::error::Error for ReportError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            ReportError::Read { error, .. } | ReportError::Write { error, .. } => Some(error),
            ReportError::Print(error) => Some(error),
            ReportError::Parse { error, .. } => Some(error),
            _ => None,
        }
    }
}
