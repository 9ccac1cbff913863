//! Queries the credentials of the process at the other end of a Unix socket. *Once per connection.*
//!
//! Why `unsafe`: it calls `getsockopt` with raw structures. rustix supports `SO_PEERCRED`, but its
//! pid type cannot be 0, which the kernel returns for processes in another pid namespace. rustix
//! also lacks `SO_PEERGROUPS`.
#![allow(unsafe_code)]

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use trunkline_base::peer_address::Peer;

/// The initial buffer size, in groups. Few processes belong to more groups than this.
const GROUPS_AT_ONCE: usize = 32;
/// The kernel's limit on supplementary groups.
const GROUPS_MAX: usize = 65_536;

/// The peer process, with the user and groups that it had when it connected.
///
/// # Errors
/// If `socket` is not a connected Unix socket.
pub(super) fn of(socket: BorrowedFd<'_>) -> io::Result<Peer> {
    let mut found = MaybeUninit::<libc::ucred>::uninit();
    let mut len = length(size_of::<libc::ucred>());
    // SAFETY: the kernel writes at most `len` bytes to `found`, which has that size.
    let got = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            found.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    if got != 0 {
        return Err(io::Error::last_os_error());
    }
    if len != length(size_of::<libc::ucred>()) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    // SAFETY: the kernel has written the whole structure, which consists only of integers.
    let found = unsafe { found.assume_init() };
    Ok(Peer {
        pid: u32::try_from(found.pid).unwrap_or_default(),
        user: found.uid,
        group: found.gid,
        groups: groups(socket)?,
    })
}

fn groups(socket: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    let mut groups: Vec<libc::gid_t> = vec![0; GROUPS_AT_ONCE];
    loop {
        let mut len = length(size_of_val(&*groups));
        // SAFETY: the kernel writes at most `len` bytes to `groups`, which has that size. Every bit
        // pattern is a valid `gid_t`.
        let got = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &raw mut len,
            )
        };
        let count = len as usize / size_of::<libc::gid_t>();
        if got == 0 {
            groups.truncate(count);
            return Ok(groups);
        }
        let error = io::Error::last_os_error();
        // On `ERANGE`, the buffer was too small, and the kernel has returned the required size.
        if error.raw_os_error() != Some(libc::ERANGE)
            || !(groups.len()..=GROUPS_MAX).contains(&count)
        {
            return Err(error);
        }
        groups.resize(count.max(groups.len() + 1), 0);
    }
}

fn length(bytes: usize) -> libc::socklen_t {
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
        let peer = of(one.as_fd()).expect("the kernel knows");
        assert_eq!(peer.pid, std::process::id());
        assert_eq!(peer.user, rustix::process::getuid().as_raw());
        assert_eq!(peer.group, rustix::process::getgid().as_raw());
        let mut groups: Vec<u32> = rustix::process::getgroups()
            .expect("its groups")
            .into_iter()
            .map(|group| group.as_raw())
            .collect();
        let mut found = peer.groups;
        groups.sort_unstable();
        found.sort_unstable();
        assert_eq!(found, groups);
    }

    #[test]
    fn a_tcp_socket_has_no_process() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        // The kernel returns an error, or credentials without a process.
        if let Ok(peer) = of(socket.as_fd()) {
            assert_eq!((peer.pid, peer.user), (0, u32::MAX));
        }
    }
}
