//! `trunkline-bench micro`: counts the instructions of the broker's sans-IO parts, and compares
//! them with a committed baseline.
//!
//! | file | contents |
//! |---|---|
//! | `checkout` | the repository checkout being measured |
//! | `toolbox` | the required tools, and how to install them |
//! | `count` | runs the program `micro` under callgrind |
//! | `environment` | the environment that affects counts, such as the compiler |
//! | `baseline` | the committed counts |
//! | `comparison` | the comparison with the baseline: the table, and whether the run fails |
//!
//! - A count more than 3 % above its baseline fails the run. So does a benchmark without a
//!   baseline, or a baseline without its benchmark.
//! - A baseline rises only with a reason, which is kept in the file.
//! - In a different environment, such as with another compiler, the table is printed and nothing
//!   fails.
//!
//! Fewer instructions do not always take less time: measure that with `run` and `compare`.

mod baseline;
mod checkout;
mod comparison;
mod count;
mod environment;
mod operations;
mod toolbox;

use baseline::Baseline;
use checkout::Checkout;
use comparison::BaselineComparison;
use environment::BuildEnvironment;
use std::env;
use std::ffi::OsStr;
use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use toolbox::Toolbox;

/// Maximum relative difference from the baseline that needs no explanation.
pub const CHANGE_MAX: f64 = 0.03;

/// The command line of `trunkline-bench micro`.
#[derive(Debug, Default, clap::Args)]
pub struct Arguments {
    /// Count only these benchmarks: a group such as `publish`, or `publish/one-to-one-16`; `*`
    /// matches anything
    #[arg(value_name = "BENCHMARKS")]
    pub benchmarks: Option<String>,
    /// Write the counts into the baseline. Rises of up to 3 % are not written, so that small ones
    /// do not add up
    #[arg(long)]
    pub update: bool,
    /// Reason to allow counts to rise by more than 3 %; saved in the baseline
    #[arg(long, value_name = "SENTENCE", requires = "update")]
    pub because: Option<String>,
    /// Another baseline file. To compare two commits, `--update` it on the one and use it on the
    /// other
    #[arg(long, value_name = "FILE")]
    pub baseline: Option<PathBuf>,
}

/// Runs the benchmarks, and compares them with the baseline of the checkout in the current
/// directory. Returns exit code 1 if a count is too high.
///
/// # Errors
/// If nothing could be counted, or the baseline could not be read or written.
pub fn run(arguments: &Arguments) -> Result<ExitCode, MicroError> {
    let dir = env::current_dir().map_err(|error| {
        MicroError::new(format!("the current directory cannot be read: {error}"))
    })?;
    let search_path = env::var_os("PATH").unwrap_or_default();
    let passed = run_in(&dir, &search_path, arguments, &mut io::stdout())?;
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Like [`run`], with an explicit directory and `PATH`. Returns whether the check passed.
///
/// # Errors
/// As [`run`].
pub fn run_in(
    dir: &Path,
    search_path: &OsStr,
    arguments: &Arguments,
    out: &mut dyn Write,
) -> Result<bool, MicroError> {
    let reason = arguments
        .because
        .as_deref()
        .map(normalize_reason)
        .transpose()?;
    let checkout = Checkout::find(dir)?;
    let toolbox = Toolbox::find(search_path, &checkout)?;
    let file = match &arguments.baseline {
        Some(file) => dir.join(file),
        None => checkout.baseline_path(),
    };
    let baseline = Baseline::read(&file)?;
    let environment = BuildEnvironment::detect(&toolbox, &checkout)?;
    let counts = count::run(&toolbox, &checkout, arguments.benchmarks.as_deref())?;
    let is_full_run = arguments.benchmarks.is_none();
    let comparison = BaselineComparison::new(&counts, baseline.as_ref(), &environment, is_full_run);
    let print_error = |error| MicroError::new(format!("the result cannot be printed: {error}"));
    if !arguments.update {
        write!(out, "{comparison}").map_err(print_error)?;
        return Ok(comparison.passed());
    }
    let update = baseline::Update {
        counts: &counts,
        environment,
        is_full_run,
        reason,
    };
    write!(out, "{}", comparison.table()).map_err(print_error)?;
    let updated = update.apply(baseline)?;
    updated.write(&file)?;
    writeln!(out, "\nWritten: {}", file.display()).map_err(print_error)?;
    Ok(true)
}

/// Normalizes whitespace, and rejects a reason of fewer than three words.
fn normalize_reason(text: &str) -> Result<String, MicroError> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.split(' ').count() < 3 {
        return Err(MicroError::new(
            "--because needs a sentence: what became more expensive, and why".to_owned(),
        ));
    }
    Ok(text)
}

/// A failure to run the benchmarks or to update the baseline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MicroError {
    text: String,
}

impl MicroError {
    fn new(text: String) -> MicroError {
        MicroError { text }
    }
}

impl fmt::Display for MicroError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for MicroError {}
