//! `--signal`: finds running servers and sends them a signal.
//!
//! *Control path.* The error messages are nats-server's, but also include the OS error, and the
//! reason why a target is not a pid. There are three more differences from nats-server. Pid 0 and
//! negative pids are rejected, because the kernel treats them as process groups. A pid file may
//! contain a newline. A pid pattern that matches no process is an error.
//!
//! A reload waits for its outcome, and fails if the server rejects it.
//!
//! A pattern such as `--signal 'ldm=12*'` selects servers by a pid prefix.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "start, exit and --signal may wait for the file system: no shard runs here"
)]

use crate::output::show_error;
use crate::running_servers;
use rustix::process::{Pid, Signal, kill_process};
use std::fmt;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;
use trunkline_base::go_text::{go_error, go_quote};
use trunkline_configuration::config::{Identity, SignalCommand, SignalRequest};
use trunkline_os::regular_file;
use trunkline_os::reload_report::ReportReceiver;

/// Sends the signal in `request`. The caller exits with 0, or prints the error and exits with 1.
///
/// # Errors
/// If the target is not a pid, if it matches no process or is ambiguous, if `kill` fails, or if
/// a server rejects the reload.
pub fn send_signal(identity: &Identity, request: &SignalRequest) -> Result<(), SignalError> {
    let program = &identity.program;
    let target = Target::read(request.target.as_deref().unwrap_or_default());
    let pids = resolve_pids(program, &target, || {
        let servers = running_servers::find(&[program])?;
        Ok(servers.iter().map(|server| server.pid).collect())
    })?;
    let mut failures = Vec::new();
    for pid in pids {
        let result = match (Pid::from_raw(pid), request.command) {
            (None, _) => Err(go_error(&io::ErrorKind::InvalidInput.into())),
            (Some(pid), SignalCommand::Reload) => reload(program, pid),
            (Some(pid), command) => signal(pid, command),
        };
        if let Err(reason) = result {
            let command = go_quote(request.command.name());
            failures.push(format!("signal {command} {pid}: {reason}"));
        }
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(SignalError(failures.join("\n")))
    }
}

fn signal(pid: Pid, command: SignalCommand) -> Result<(), String> {
    kill_process(pid, os_signal(command)).map_err(|error| go_error(&error.into()))
}

/// Signals a server, and waits for the outcome of its reload.
fn reload(program: &str, pid: Pid) -> Result<(), String> {
    // Another command holds the name only until the server has handled its signal.
    let mut receiver = ReportReceiver::listen(pid);
    for _ in 0..LISTEN_RETRIES {
        if !receiver
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        {
            break;
        }
        std::thread::sleep(LISTEN_RETRY_DELAY);
        receiver = ReportReceiver::listen(pid);
    }
    signal(pid, SignalCommand::Reload)?;

    match receiver.map_or(Ok(None), ReportReceiver::receive) {
        Ok(Some(Ok(()))) => Ok(()),
        Ok(Some(Err(reason))) => Err(format!("the server keeps its old configuration: {reason}")),
        Ok(None) => {
            show_error(format_args!(
                "{program}: warning: the signal was sent, but process {} has reported no outcome; \
                 see its log",
                pid.as_raw_nonzero()
            ));
            Ok(())
        }
        Err(error) => Err(format!("the reload did not finish: {error}")),
    }
}

/// A failure to signal one or more processes. The caller prefixes it with the program's name and `:
/// `.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignalError(String);

impl fmt::Display for SignalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SignalError {}

/// Resolves `target` to pids: a single pid, all pids that start with the digits before a `*`, or
/// the only running server.
fn resolve_pids(
    program: &str,
    target: &Target,
    list_running: impl FnOnce() -> io::Result<Vec<i32>>,
) -> Result<Vec<i32>, SignalError> {
    let (digits, is_pattern) = match target.text.strip_suffix('*') {
        Some(digits) => (digits, true),
        None => (&*target.text, false),
    };

    let invalid = || SignalError(format!("invalid pid: {digits} ({})", target.origin));
    if !digits.is_empty() {
        let pid: i32 = digits.parse().map_err(|_| invalid())?;
        if pid <= 0 || digits.starts_with('+') {
            return Err(invalid());
        }
        if !is_pattern {
            return Ok(vec![pid]);
        }
    }

    let mut pids = list_running()
        .map_err(|_| SignalError("unable to resolve pid, try providing one".to_owned()))?;
    pids.retain(|pid| pid.to_string().starts_with(digits));

    if pids.is_empty() {
        return Err(SignalError(format!("no {program} processes running")));
    }
    if pids.len() > 1 && !is_pattern {
        let list: String = pids.iter().map(|pid| format!("\n{pid}")).collect();
        return Err(SignalError(format!(
            "multiple {program} processes running:{list}"
        )));
    }
    Ok(pids)
}

/// The target of `--signal`: either the argument itself, or the content of the file that it
/// names.
struct Target {
    text: String,
    /// Where the text came from, for the error message.
    origin: String,
}

impl Target {
    fn read(argument: &str) -> Target {
        let mut content = String::new();
        let read = regular_file::open(Path::new(argument))
            .and_then(|file| file.take(PID_FILE_BYTES_MAX).read_to_string(&mut content));
        match read {
            Ok(_) => Target {
                text: content.trim().to_owned(),
                origin: format!("in the file {argument}"),
            },
            Err(error) => Target {
                text: argument.to_owned(),
                origin: format!("no pid file either: {}", go_error(&error)),
            },
        }
    }
}

fn os_signal(command: SignalCommand) -> Signal {
    match command {
        SignalCommand::Stop => Signal::KILL,
        SignalCommand::Quit => Signal::INT,
        SignalCommand::Term => Signal::TERM,
        SignalCommand::Reopen => Signal::USR1,
        SignalCommand::Reload => Signal::HUP,
        SignalCommand::LameDuck => Signal::USR2,
    }
}

const LISTEN_RETRIES: u32 = 600;
const LISTEN_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Maximum number of bytes read from a pid file. Longer than any pid plus a newline.
const PID_FILE_BYTES_MAX: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(target: &str, list_running: &[i32]) -> Result<Vec<i32>, String> {
        let target = Target {
            text: target.to_owned(),
            origin: "it is said".to_owned(),
        };
        resolve_pids("trunkline", &target, || Ok(list_running.to_vec()))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn one_running_process_needs_no_pid() {
        assert_eq!(chosen("", &[7]), Ok(vec![7]));
        assert_eq!(
            chosen("", &[]),
            Err("no trunkline processes running".to_owned())
        );
        assert_eq!(
            chosen("", &[7, 12]),
            Err("multiple trunkline processes running:\n7\n12".to_owned())
        );
    }

    #[test]
    fn a_pattern_matches_the_first_digits() {
        assert_eq!(chosen("*", &[7, 12]), Ok(vec![7, 12]));
        assert_eq!(chosen("1*", &[7, 12, 100]), Ok(vec![12, 100]));
        assert_eq!(
            chosen("3*", &[7, 12]),
            Err("no trunkline processes running".to_owned())
        );
    }

    #[test]
    fn a_pid_must_name_one_process() {
        assert_eq!(chosen("99", &[7, 12]), Ok(vec![99]));
        for target in ["abc", "0", "-5", "+5", "1.5", "99999999999"] {
            let text = format!("invalid pid: {target} (it is said)");
            assert_eq!(chosen(target, &[7]), Err(text));
        }
    }

    #[test]
    fn a_missing_process_is_reported() {
        let identity = Identity {
            program: "trunkline".to_owned(),
        };
        let request = SignalRequest {
            command: SignalCommand::Reload,
            target: Some(i32::MAX.to_string()),
        };
        let error = send_signal(&identity, &request).unwrap_err();
        assert_eq!(
            error.to_string(),
            "signal \"reload\" 2147483647: no such process"
        );
    }
}
