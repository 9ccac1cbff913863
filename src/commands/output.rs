//! The standard output and the standard error of a command.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Prints a text. If that fails, the command goes on, because a conversion must not stop halfway
/// for its report. A reader that has left, such as `head`, is no failure.
pub fn show(text: impl Display) {
    let mut output = io::stdout();
    if let Err(error) = write!(output, "{text}").and_then(|()| output.flush())
        && error.kind() != ErrorKind::BrokenPipe
        && !HAS_FAILED.swap(true, Relaxed)
    {
        let _ = writeln!(io::stderr(), "Could not write the output: {error}");
    }
}

/// Prints a text and a line end, as [`show`] does.
pub fn show_line(text: impl Display) {
    show(format_args!("{text}\n"));
}

/// Prints a line on the standard error. Unlike `eprintln!`, it does not panic if the reader has
/// left.
pub fn show_error(text: impl Display) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// The status of a command that has ended with `own`. It is no success if output was lost.
pub fn exit_status(own: ExitCode) -> ExitCode {
    if own == ExitCode::SUCCESS && HAS_FAILED.load(Relaxed) {
        ExitCode::FAILURE
    } else {
        own
    }
}
