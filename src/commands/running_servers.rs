//! Finds running server processes, for `--signal` and `health`. *Control path*, outside the broker
//! process.
//!
//! nats-server uses `pgrep`, which also matches processes whose name merely contains `nats-server`.
//! An exact name match is not enough here either, because `top` and the other commands run under
//! the same name.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::language::ConfigEnv;
use trunkline_configuration::config::{Action, Identity, parse_command_line};
use trunkline_server::supervisor::config_file::ProcessConfigEnv;

/// The standard program names, which are treated as interchangeable. Operators use other names to
/// distinguish servers.
pub(crate) const STANDARD_NAMES: [&str; 2] = ["trunkline", "nats-server"];
/// The kernel truncates process names (`comm`) to this length.
const COMM_BYTES_MAX: usize = 15;

pub(crate) struct RunningServer {
    pub(crate) pid: i32,
    /// The parsed command line, or `None` if this version cannot parse it.
    pub(crate) action: Option<Action>,
}

/// The environment in which to parse the configuration of the server with this pid. Files are read
/// normally. Environment variables come from the server's process, since a start script may have
/// set them. Only the server's user may read its environment, so other users fall back to their
/// own.
pub(crate) struct ServerConfigEnv(pub(crate) i32);

impl ConfigEnv for ServerConfigEnv {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        ProcessConfigEnv.read(path)
    }

    fn link_target(&self, path: &str) -> Option<String> {
        ProcessConfigEnv.link_target(path)
    }

    fn variable(&self, name: &str) -> Option<String> {
        let Ok(environ) = fs::read(format!("/proc/{}/environ", self.0)) else {
            return ProcessConfigEnv.variable(name);
        };
        let mut entries = environ.split(|byte| *byte == 0);
        let value =
            entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
        String::from_utf8(value.to_vec()).ok()
    }
}

/// Returns the servers with one of `names`, in ascending pid order. If there are none, falls back
/// to servers that run the same executable as this process, since the two may have been started
/// through different links.
pub(crate) fn find(names: &[&str]) -> io::Result<Vec<RunningServer>> {
    let named = list_servers(|pid| names.iter().any(|name| is_named(pid, name)))?;
    if !named.is_empty() {
        return Ok(named);
    }
    let Some(own_executable) = executable_path("self") else {
        return Ok(named);
    };

    let has_standard_name = names.iter().any(|name| STANDARD_NAMES.contains(name));
    // The fallback considers only pid 1 and, if a standard name was requested, processes with
    // either standard name.
    let is_candidate = |pid| {
        pid == 1 || has_standard_name && STANDARD_NAMES.iter().any(|name| is_named(pid, name))
    };
    list_servers(|pid| {
        is_candidate(pid) && executable_path(&pid.to_string()).as_ref() == Some(&own_executable)
    })
}

fn list_servers(is_candidate: impl Fn(i32) -> bool) -> io::Result<Vec<RunningServer>> {
    let mut pids = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        pids.extend(name.to_str().and_then(|digits| digits.parse::<i32>().ok()));
    }
    pids.sort_cold();
    Ok(pids
        .into_iter()
        .filter(|pid| is_candidate(*pid))
        .filter_map(as_server)
        .collect())
}

fn as_server(pid: i32) -> Option<RunningServer> {
    let args = command_line(pid)?;
    let (identity, arguments) = Identity::from_command_line(&args);
    let action = parse_command_line(&identity, arguments, &ServerConfigEnv(pid)).ok();
    let is_server = match &action {
        // A command line that this version cannot parse counts as a server's.
        Some(Action::Run(_)) | None => true,
        Some(Action::Configure(request)) => !request.check_only,
        Some(_) => false,
    };
    is_server.then_some(RunningServer { pid, action })
}

/// Reads a process's arguments. Returns `None` for a kernel thread or a process that has exited.
fn command_line(pid: i32) -> Option<Vec<OsString>> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let args = line.strip_suffix(b"\0")?.split(|byte| *byte == 0);
    Some(args.map(|arg| OsStr::from_bytes(arg).into()).collect())
}

fn is_named(pid: i32, name: &str) -> bool {
    let truncated = &name.as_bytes()[..name.len().min(COMM_BYTES_MAX)];
    command_line(pid).is_some_and(|args| Path::new(&args[0]).ends_with(name))
        || fs::read(format!("/proc/{pid}/comm"))
            .is_ok_and(|comm| comm.trim_ascii_end() == truncated)
}

/// Returns the path of a process's executable, even after an upgrade has replaced the file.
fn executable_path(process: &str) -> Option<Vec<u8>> {
    let path = fs::read_link(format!("/proc/{process}/exe")).ok()?;
    let path = path.as_os_str().as_bytes();
    Some(path.strip_suffix(b" (deleted)").unwrap_or(path).to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_are_found_by_their_name() {
        let own = i32::try_from(std::process::id()).unwrap();
        let program = std::env::current_exe().unwrap();
        assert!(is_named(
            own,
            program.file_name().unwrap().to_str().unwrap()
        ));
        assert!(!is_named(own, "no-such-name"));
        assert!(find(&["no-such-name"]).unwrap().is_empty());
    }
}
