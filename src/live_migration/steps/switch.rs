//! Runs the user's `--switch` command, which redirects the clients to the new side.

use crate::failure::{Failure, Result};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Rejects a command whose program is missing or cannot start, before the cut-over changes
/// anything.
pub(super) fn check(command: &str) -> Result<()> {
    let program = command.split_whitespace().next().unwrap_or_default();
    let is_plain_name = program
        .chars()
        .all(|ch| ch.is_alphanumeric() || "./_-".contains(ch));

    let mut shell = Command::new("sh");
    let lookup_script = r#"case $1 in */*) [ -x "$1" ] ;; *) command -v -- "$1" ;; esac"#;
    // Only a plain program name can be checked. For anything else, check just that `sh` exists.
    let checked = if is_plain_name { program } else { "sh" };
    shell.args(["-c", lookup_script, "sh", checked]);

    match shell.stdout(Stdio::null()).status() {
        Ok(status) if status.success() => command.split_whitespace().try_for_each(check_script),
        Ok(_) => Err(Failure::permanent(format!(
            "--switch: {program:?} is missing, or not executable"
        ))),
        Err(error) => Err(Failure::from(error).context("--switch needs sh")),
    }
}

/// If `word` names a script in the current directory or on `PATH`, checks that it can start.
fn check_script(word: &str) -> Result<()> {
    let word = word.trim_matches(['"', '\'']);
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::iter::once(PathBuf::new()).chain(std::env::split_paths(&paths));
    let mut candidates = directories.map(|directory| directory.join(word));
    let Some(path) = candidates.find(|path| path.is_file()) else {
        return Ok(());
    };
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(4096).read_to_end(&mut head));
    if read.is_err() {
        return Ok(());
    }

    let line = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let shebang = String::from_utf8_lossy(line.strip_prefix(b"#!").unwrap_or_default());
    let interpreter = shebang.split_whitespace().next();
    let is_script = interpreter.is_some() || word.ends_with(".sh");

    let problem = if is_script && line.ends_with(b"\r") {
        "has Windows line endings (CRLF). Save it with LF"
    } else if is_script && line.starts_with(b"\xef\xbb\xbf") {
        "begins with a byte order mark. Save it without one"
    } else if interpreter.is_some_and(|program| !Path::new(program).exists()) {
        "names a missing interpreter in its first line"
    } else {
        return Ok(());
    };
    Err(Failure::permanent(format!("--switch: {word:?} {problem}")))
}

/// Spawns the command. Its output goes to standard error, which scripts do not parse.
pub(super) fn spawn(command: &str) -> Result<Child> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(std::io::stderr());
    shell
        .spawn()
        .map_err(|error| Failure::from(error).context("The switch could not be started: sh"))
}

/// Polls the command's exit status, and sets `switch` to `Ok(None)` once it has exited. Returns
/// `None` while the command is running, or if there is none.
pub(super) fn poll_exit(switch: &mut Result<Option<Child>>) -> Option<Result<()>> {
    let status = match switch {
        Ok(child) => child.as_mut()?.try_wait().transpose()?,
        Err(failure) => return Some(Err(failure.clone())),
    };
    *switch = Ok(None);
    Some(match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::permanent(format!(
            "The switch failed with {status}"
        ))),
        Err(error) => Err(error.into()),
    })
}
