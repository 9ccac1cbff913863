//! Queries the credentials of the process at the other end of a Unix socket. *Once per connection.*
//!
//! Why `unsafe`: it calls `getsockopt` with raw structures. rustix supports `SO_PEERCRED`, but its
//! pid type cannot be 0, which the kernel returns for processes in another pid namespace. rustix
//! also lacks `SO_PEERGROUPS`.
#![allow(unsafe_code)]

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use trunkline_base::peer_address::PeerCredentials;

/// The initial buffer size, in groups. Few processes belong to more groups than this.
const INITIAL_GROUPS: usize = 32;
/// The kernel's limit on supplementary groups.
const MAX_GROUPS: usize = 65_536;

/// The peer process, with the user and groups that it had when it connected.
///
/// # Errors
/// If `socket` is not a connected Unix socket.
pub(super) fn query(socket: BorrowedFd<'_>) -> io::Result<PeerCredentials> {
    let mut credentials = MaybeUninit::<libc::ucred>::uninit();
    let mut len = socklen(size_of::<libc::ucred>());
    // SAFETY: the kernel writes at most `len` bytes to `credentials`, which has that size.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            credentials.as_mut_ptr().cast(),
            &raw mut len,
        )
    };

    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    if len != socklen(size_of::<libc::ucred>()) {
        return Err(io::ErrorKind::InvalidData.into());
    }

    // SAFETY: the kernel has written the whole structure, which consists only of integers.
    let credentials = unsafe { credentials.assume_init() };
    Ok(PeerCredentials {
        pid: u32::try_from(credentials.pid).unwrap_or_default(),
        uid: credentials.uid,
        gid: credentials.gid,
        groups: groups(socket)?,
    })
}

fn groups(socket: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    let mut groups: Vec<libc::gid_t> = vec![0; INITIAL_GROUPS];
    loop {
        let mut len = socklen(size_of_val(&*groups));
        // SAFETY: the kernel writes at most `len` bytes to `groups`, which has that size. Every bit
        // pattern is a valid `gid_t`.
        let status = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &raw mut len,
            )
        };

        let count = len as usize / size_of::<libc::gid_t>();
        if status == 0 {
            groups.truncate(count);
            return Ok(groups);
        }

        let error = io::Error::last_os_error();
        // On `ERANGE`, the buffer was too small, and the kernel has returned the required size.
        if error.raw_os_error() != Some(libc::ERANGE)
            || !(groups.len()..=MAX_GROUPS).contains(&count)
        {
            return Err(error);
        }
        groups.resize(count.max(groups.len() + 1), 0);
    }
}

fn socklen(bytes: usize) -> libc::socklen_t {
    libc::socklen_t::try_from(bytes).unwrap_or(libc::socklen_t::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn the_other_end_of_a_socket_pair_is_this_process() {
        let (one, _other) = UnixStream::pair().expect("a pair");
        let peer = query(one.as_fd()).expect("the kernel knows");
        assert_eq!(peer.pid, std::process::id());
        assert_eq!(peer.uid, rustix::process::getuid().as_raw());
        assert_eq!(peer.gid, rustix::process::getgid().as_raw());
        let mut groups: Vec<u32> = rustix::process::getgroups()
            .expect("its groups")
            .into_iter()
            .map(|group| group.as_raw())
            .collect();
        let mut credentials = peer.groups;
        groups.sort_unstable();
        credentials.sort_unstable();
        assert_eq!(credentials, groups);
    }

    #[test]
    fn a_tcp_socket_has_no_process() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        // The kernel returns an error, or credentials without a process.
        if let Ok(peer) = query(socket.as_fd()) {
            assert_eq!((peer.pid, peer.uid), (0, u32::MAX));
        }
    }
}
