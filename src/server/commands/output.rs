//! The standard output of a command.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};

/// Prints a text. If that fails, the command goes on: its reader may be `head`, and a conversion
/// must not stop halfway for that.
pub fn show(text: impl Display) {
    let written = write!(io::stdout(), "{text}");
    if let Some(error) = written
        .err()
        .filter(|it| it.kind() != ErrorKind::BrokenPipe)
    {
        let _ = writeln!(io::stderr(), "Could not write the output: {error}");
    }
}

/// Prints a text and a line end, as [`show`] does.
pub fn show_line(text: impl Display) {
    show(format_args!("{text}\n"));
}
