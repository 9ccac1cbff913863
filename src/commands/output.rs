//! Writes to a command's standard output and standard error.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// Set once a write to standard output has failed, other than with a broken pipe.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Prints to standard output. On failure the command continues, because a conversion must not stop
/// halfway just because its report cannot be written. A broken pipe, as with `head`, does not count
/// as a failure.
pub fn show(text: impl Display) {
    let mut output = io::stdout();
    if let Err(error) = write!(output, "{text}").and_then(|()| output.flush())
        && error.kind() != ErrorKind::BrokenPipe
        && !HAS_FAILED.swap(true, Relaxed)
    {
        let _ = writeln!(io::stderr(), "Could not write the output: {error}");
    }
}

/// Like [`show`], with a trailing newline.
pub fn show_line(text: impl Display) {
    show(format_args!("{text}\n"));
}

/// Prints a line to standard error. Unlike `eprintln!`, this does not panic on a broken pipe.
pub fn show_error(text: impl Display) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Returns the exit status of a command that ended with `status`. Success becomes failure if any
/// output was lost.
pub fn exit_status(status: ExitCode) -> ExitCode {
    if status == ExitCode::SUCCESS && HAS_FAILED.load(Relaxed) {
        ExitCode::FAILURE
    } else {
        status
    }
}

/// Replaces control characters and invisible Unicode characters with `?`. Some of the latter
/// reverse the text that follows them, and so can hide or spoof it.
pub(crate) fn sanitize(text: String) -> String {
    let is_harmful = |c: char| {
        c.is_control()
            || matches!(c,
                '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{feff}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e007f}')
    };
    if text.contains(is_harmful) {
        text.replace(is_harmful, "?")
    } else {
        text
    }
}
