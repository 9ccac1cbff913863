//! The pid file and the ports file, through which other programs find a running server.
//!
//! *Control path.* Each file is written atomically, under a temporary name, and then renamed. As in
//! nats-server, the pid file stays when the server exits, and the ports file is removed.
//!
//! These files are created without following a symbolic link that another user has put in their
//! place.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "start, exit and --signal may wait for the file system: no shard runs here"
)]

use serde::{Serialize, Serializer};
use std::ffi::OsString;
use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use trunkline_base::cold::SortCold;
use trunkline_base::go_text::go_error;
use trunkline_configuration::config::Identity;
use trunkline_os::ownership;

/// Writes this process's pid to `path`, without a newline, and readable only by the owner.
///
/// # Errors
/// `Could not write pidfile: …`. nats-server logs this as fatal and exits with 1.
pub fn write_pid_file(path: &Path) -> Result<(), ProcessFileError> {
    let pid = std::process::id().to_string();
    write_atomically(path, pid.as_bytes(), PID_FILE_MODE)
        .map_err(|error| ProcessFileError::new("Could not write pidfile: open", path, &error))
}

/// A ports file on disk. [`PortsFile::remove`] removes it, but dropping it does not. A killed
/// server also leaves it behind, so its presence does not prove that a server runs.
#[derive(Debug)]
pub struct PortsFile {
    path: PathBuf,
}

impl PortsFile {
    /// Writes `<program>_<pid>.ports` into `directory`, listing the URLs at which the server can be
    /// reached. As in nats-server, the first list is written even if it is empty.
    ///
    /// # Errors
    /// `Error writing ports file (…): …`. nats-server logs this as an error and continues.
    pub fn write(
        directory: &Path,
        identity: &Identity,
        lists: &[PortsList],
    ) -> Result<PortsFile, ProcessFileError> {
        let name = format!("{}_{}.ports", identity.program, std::process::id());
        let path = directory.join(name);

        let written = serde_json::to_vec(&Ports(lists))
            .map_err(io::Error::from)
            .and_then(|json| write_atomically(&path, &json, PORTS_FILE_MODE));
        match written {
            Ok(()) => Ok(PortsFile { path }),
            Err(error) => {
                let prefix = format!("Error writing ports file ({}): open", path.display());
                Err(ProcessFileError::new(&prefix, &path, &error))
            }
        }
    }

    /// Removes the file.
    ///
    /// # Errors
    /// `Error cleaning up ports file …`, for the log.
    pub fn remove(self) -> Result<(), ProcessFileError> {
        fs::remove_file(&self.path).map_err(|error| {
            let prefix = format!(
                "Error cleaning up ports file {}: remove",
                self.path.display()
            );
            ProcessFileError::new(&prefix, &self.path, &error)
        })
    }
}

/// The addresses of all interfaces, ordered by interface and with IPv4 before IPv6. Empty if they
/// cannot be listed.
///
/// These addresses stand in for a wildcard address, in the ports file and in the `connect_urls` of
/// `INFO`.
pub fn interface_addresses() -> Vec<IpAddr> {
    let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.sort_cold_by_key(|interface| (interface.index, interface.ip().is_ipv6()));
    interfaces.iter().map(if_addrs::Interface::ip).collect()
}

/// Why the pid file or the ports file could not be written or removed, worded as in nats-server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessFileError(String);

impl ProcessFileError {
    fn new(prefix: &str, path: &Path, error: &io::Error) -> ProcessFileError {
        // Both files are created under a temporary name, so their directory's permissions are what
        // matters.
        let advice = ownership::advice(path.parent().unwrap_or(path), error);
        let path = path.display();
        let error = go_error(error);
        ProcessFileError(format!("{prefix} {path}: {error}{advice}"))
    }
}

impl fmt::Display for ProcessFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ProcessFileError {}

/// The name of a list in the ports file, and its URLs.
pub type PortsList = (&'static str, Vec<String>);

/// The contents of the ports file: an object with one field per list.
struct Ports<'a>(&'a [PortsList]);

impl Serialize for Ports<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (first, others) = self.0.split_at(self.0.len().min(1));
        let others = others.iter().filter(|(_, urls)| !urls.is_empty());
        serializer.collect_map(first.iter().chain(others).map(|(name, urls)| (name, urls)))
    }
}

/// The URLs of a port. A wildcard listener has one per interface address.
pub(super) fn urls(scheme: &str, listening: SocketAddr) -> Vec<String> {
    addresses(listening)
        .map(|address| format!("{scheme}://{address}"))
        .collect()
}

/// The addresses of a listener, with a wildcard expanded to those of all interfaces.
pub(super) fn addresses(listening: SocketAddr) -> impl Iterator<Item = SocketAddr> {
    let ips = if listening.ip().is_unspecified() {
        interface_addresses()
    } else {
        vec![listening.ip()]
    };
    ips.into_iter()
        .map(move |ip| SocketAddr::new(ip.to_canonical(), listening.port()))
}

/// Atomically replaces the file at `path` with `bytes`. A pipe, symlink or device is written to
/// instead of replaced.
///
/// In a world-writable directory such as `/tmp`, a planted symlink could point to any file of this
/// process's user. A symlink is therefore followed only if that user or root owns it.
fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let is_replaceable = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_symlink() && !is_owned_by_us_or_root(&metadata) => {
            return Err(io::Error::from_raw_os_error(libc::ELOOP));
        }
        Ok(metadata) => metadata.is_file(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => true,
        Err(error) => return Err(error),
    };

    if !is_replaceable {
        let mut file = OpenOptions::new()
            .write(true)
            .truncate(true)
            .create(true)
            .mode(mode)
            // Fail on a pipe without a reader, rather than block startup.
            .custom_flags(libc::O_NONBLOCK)
            .open(path)?;
        return file.write_all(bytes);
    }

    let mut temporary = OsString::from(path);
    temporary.push(format!(".{}.tmp", std::process::id()));
    let written = create_new(Path::new(&temporary), mode)
        .and_then(|mut file| file.write_all(bytes))
        .and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written
}

/// Whether the file belongs to this process's user or to root.
fn is_owned_by_us_or_root(metadata: &fs::Metadata) -> bool {
    [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid())
}

/// Creates a file exclusively. Another process can guess the name and plant something there, such
/// as a symlink to one of our files. Anything found at `path` is therefore removed without being
/// opened, including a leftover from an earlier process with the same pid.
fn create_new(path: &Path, mode: u32) -> io::Result<fs::File> {
    let create = || {
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .custom_flags(libc::O_NOFOLLOW)
            .open(path)
    };
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            create()
        }
        created => created,
    }
}

/// Readable only by the owner, as in nats-server.
const PID_FILE_MODE: u32 = 0o600;
/// World-readable, so that any user's tools can find the server.
const PORTS_FILE_MODE: u32 = 0o644;

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn directory(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("trunkline-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).unwrap();
        path
    }

    #[test]
    fn the_pid_file_holds_digits_only() {
        let directory = directory("pid");
        let path = directory.join("server.pid");
        fs::write(&path, "an older and much longer content").unwrap();
        write_pid_file(&path).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            std::process::id().to_string()
        );
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        let link = directory.join("link.pid");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        write_pid_file(&link).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn a_planted_link_is_not_followed() {
        let directory = directory("planted");
        let victim = directory.join("victim");
        fs::write(&victim, "precious").unwrap();
        let path = directory.join("server.pid");
        let mut temporary = path.clone().into_os_string();
        temporary.push(format!(".{}.tmp", std::process::id()));
        for target in [&*victim, &*directory.join("not-there")] {
            std::os::unix::fs::symlink(target, &temporary).unwrap();
            write_pid_file(&path).unwrap();
        }
        assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
        assert!(fs::symlink_metadata(&path).unwrap().is_file());
        assert!(!directory.join("not-there").exists());
        // Another user has planted a symlink at the pid file's path.
        let link = directory.join("link.pid");
        std::os::unix::fs::symlink(&victim, &link).unwrap();
        let is_root = rustix::process::geteuid().is_root();
        if is_root && std::os::unix::fs::lchown(&link, Some(65_533), None).is_ok() {
            let rejected = write_pid_file(&link).unwrap_err().to_string();
            assert!(
                rejected.contains("too many levels of symbolic links"),
                "{rejected}"
            );
            assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
        }
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn a_pipe_without_a_reader_does_not_block_the_start() {
        let directory = directory("pipe");
        let path = directory.join("server.pid");
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
        assert!(write_pid_file(&path).is_err());
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn errors_of_the_pid_file_have_nats_servers_text() {
        let error = write_pid_file(Path::new("/nonexistent/x.pid")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "Could not write pidfile: open /nonexistent/x.pid: no such file or directory"
        );
    }

    #[test]
    fn the_ports_file_lists_urls_and_goes_away() {
        let directory = directory("ports");
        let identity = Identity {
            program: "nats-server".to_owned(),
        };
        let lists = [
            ("nats", urls("nats", ([127, 0, 0, 1], 4222).into())),
            ("monitoring", urls("http", ([127, 0, 0, 1], 8222).into())),
        ];
        PortsFile::write(&directory, &identity, &lists).unwrap();
        let path = directory.join(format!("nats-server_{}.ports", std::process::id()));
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            r#"{"nats":["nats://127.0.0.1:4222"],"monitoring":["http://127.0.0.1:8222"]}"#
        );
        let lists = [
            ("nats", Vec::new()),
            ("monitoring", Vec::new()),
            ("unix", vec!["unix:/run/t.sock".to_owned()]),
        ];
        let file = PortsFile::write(&directory, &identity, &lists).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            r#"{"nats":[],"unix":["unix:/run/t.sock"]}"#
        );
        file.remove().unwrap();
        assert!(!path.exists());
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn a_wildcard_means_every_interface() {
        let urls_of = |address| urls("nats", address);
        let urls = urls_of(([0, 0, 0, 0], 4222).into());
        assert_eq!(
            urls.first().map(String::as_str),
            Some("nats://127.0.0.1:4222")
        );
        assert_eq!(urls_of("[::1]:9".parse().unwrap()), ["nats://[::1]:9"]);
    }
}
