//! Opens a listening Unix socket, and removes its file afterwards. *At startup and shutdown.*
//!
//! - A socket file is replaced only if no server is listening on it. A file that is not a socket is
//!   never touched.
//! - The socket starts listening only after the file has its owner and permissions, so no client
//!   can connect earlier.
//! - Shutdown removes the file only if it is the one that this process created, because a successor
//!   may have replaced it.
//!
//! The socket never uses TLS or PROXY headers. Abstract sockets are rejected, because they have no
//! permissions. Lame duck mode removes the file, and the ports file lists it under `unix`.
//!
//! A client's address is shown as `unix:pid=4242,uid=1000`. Its `INFO` has no `client_ip`, and
//! without a TCP port the `host` is `unix:/path`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "start and end may wait for the file system: no shard does"
)]

use super::listener::retry_while_in_use;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with,
};
use rustix::process::{getegid, geteuid, getgroups};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use trunkline_configuration::config::system_names::{GROUPS_FILE, resolve_id};

/// The listen backlog. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 4096;

/// Where to listen, and who may connect.
#[derive(Clone, Copy, Debug)]
pub struct UnixAddress<'a> {
    pub path: &'a Path,
    pub mode: u32,
    /// A group name or number. `None` means the process's group.
    pub group: Option<&'a str>,
}

/// The file of a listening socket. Dropping this removes it.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    identity: FileIdentity,
}

/// Tells a file apart from a replacement at the same path.
#[derive(Debug, PartialEq, Eq)]
struct FileIdentity {
    device: u64,
    inode: u64,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        self.remove();
    }
}

impl SocketFile {
    /// Removes the file, unless a successor has replaced it.
    pub fn remove(&self) {
        if identity(&self.path).is_ok_and(|current| current == self.identity) {
            // Nothing can be done about an error during shutdown.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Binds to the path and listens.
///
/// # Errors
/// If another server is listening there, the path is not a socket, or the file cannot be created or
/// given its owner or permissions.
pub fn open(address: UnixAddress<'_>) -> io::Result<(OwnedFd, SocketFile)> {
    let group = address.group.map(group_number).transpose()?;
    let socket_address = SocketAddrUnix::new(address.path)?;
    retry_while_in_use(|| remove_stale_socket(address.path, &socket_address))?;

    let socket = socket()?;
    bind(&socket, &socket_address)?;
    let file = SocketFile {
        path: address.path.to_owned(),
        identity: identity(address.path)?,
    };

    fs::set_permissions(address.path, Permissions::from_mode(address.mode))?;
    if let Some(group) = group {
        set_group(address.path, group)?;
    }

    listen(&socket, BACKLOG)?;
    // Another server that started concurrently may have replaced the file before this one was
    // listening.
    if identity(address.path)? != file.identity {
        return Err(Errno::ADDRINUSE.into());
    }
    Ok((socket, file))
}

/// Sets the file's group.
fn set_group(path: &Path, group: u32) -> io::Result<()> {
    // Skip a call that would change nothing, because a system call filter may kill the process for
    // it.
    if fs::symlink_metadata(path)?.gid() == group {
        return Ok(());
    }
    lchown(path, None, Some(group)).map_err(|error| {
        if Errno::from_io_error(&error) != Some(Errno::PERM) {
            return error;
        }
        let groups = getgroups().unwrap_or_default();
        let is_member = groups.iter().any(|gid| gid.as_raw() == group);
        let remedy = if is_member || getegid().as_raw() == group || geteuid().is_root() {
            "chown is not permitted; under systemd, add SystemCallFilter=@chown"
        } else {
            "the server's user must be in it; under systemd, add SupplementaryGroups="
        };
        let text = format!("cannot change the file's group to unix_socket_group {group}: {remedy}");
        io::Error::new(error.kind(), text)
    })
}

/// Removes a stale socket file, on which no server is listening.
fn remove_stale_socket(path: &Path, address: &SocketAddrUnix) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if !metadata.file_type().is_socket() {
        let text = "a file that is not a socket exists at this path";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
    }
    match connect(&socket()?, address) {
        Err(Errno::CONNREFUSED) => fs::remove_file(path),
        // The server that owned the file removed it in the meantime.
        Err(Errno::NOENT) => Ok(()),
        // `EAGAIN` (a full backlog) also means that a server is listening.
        Ok(()) | Err(Errno::AGAIN) => Err(Errno::ADDRINUSE.into()),
        Err(error) => Err(error.into()),
    }
}

fn socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        flags,
        None,
    )?)
}

fn identity(path: &Path) -> io::Result<FileIdentity> {
    let metadata = fs::symlink_metadata(path)?;
    Ok(FileIdentity {
        device: metadata.dev(),
        inode: metadata.ino(),
    })
}

fn group_number(group: &str) -> io::Result<u32> {
    let groups_file = fs::read(GROUPS_FILE).unwrap_or_default();
    resolve_id(group, &groups_file).ok_or_else(|| {
        let text = format!("{GROUPS_FILE} does not list the group {group}");
        io::Error::new(io::ErrorKind::NotFound, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::{UnixListener, UnixStream};

    fn directory(name: &str) -> PathBuf {
        let name = format!("trunkline-unix-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).unwrap();
        path
    }

    fn place(path: &Path) -> UnixAddress<'_> {
        UnixAddress {
            path,
            mode: 0o640,
            group: None,
        }
    }

    #[test]
    fn the_file_gets_its_permissions_and_is_removed_at_the_end() {
        let directory = directory("file");
        let path = directory.join("s");
        let gid = rustix::process::getgid().as_raw().to_string();
        let place = UnixAddress {
            group: Some(&gid),
            ..place(&path)
        };
        let (_socket, file) = open(place).unwrap();
        let metadata = fs::symlink_metadata(&path).unwrap();
        assert!(metadata.file_type().is_socket());
        assert_eq!(metadata.permissions().mode() & 0o777, 0o640);
        UnixStream::connect(&path).unwrap();
        drop(file);
        assert!(!path.exists());
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn only_a_socket_without_a_listener_is_replaced() {
        let directory = directory("stale");
        let path = directory.join("s");
        let other = UnixListener::bind(&path).unwrap();
        let error = open(place(&path)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        drop(other);
        assert!(path.exists(), "a dead socket's file stays");
        let (_socket, file) = open(place(&path)).unwrap();
        UnixStream::connect(&path).unwrap();

        // A successor now owns the path, and keeps it.
        fs::remove_file(&path).unwrap();
        let _successor = UnixListener::bind(&path).unwrap();
        drop(file);
        UnixStream::connect(&path).unwrap();
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn a_file_that_is_no_socket_is_left_alone() {
        let directory = directory("mine");
        let path = directory.join("s");
        fs::write(&path, "mine").unwrap();
        assert!(open(place(&path)).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
        let without_group = UnixAddress {
            group: Some("no such group"),
            ..place(&path)
        };
        let error = open(without_group).unwrap_err();
        assert!(error.to_string().contains("no such group"), "{error}");
        fs::remove_dir_all(directory).unwrap();
    }
}
