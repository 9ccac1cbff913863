//! Opens TCP listening sockets. *At startup.*

#![allow(clippy::disallowed_methods, reason = "start-up, not a shard")]

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, getsockname, ipproto, listen, socket_with,
    sockopt,
};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

/// The listen backlog. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 4096;
/// How long to retry an address that is in use. `IN_USE_RETRY_INTERVAL` is the retry interval.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(1);
const IN_USE_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// Listens on `host` and `port`, and returns the socket with its actual address. Port 0 picks any
/// free port.
///
/// As in nats-server, a wildcard host listens on all IPv6 and IPv4 addresses with one socket, if
/// the machine has IPv6.
///
/// # Errors
/// If the host name does not resolve, or the address is in use, not local or not permitted.
pub fn open(host: &str, port: u16) -> io::Result<(OwnedFd, SocketAddr)> {
    let is_wildcard = matches!(host, "0.0.0.0" | "::" | "[::]" | "");
    if is_wildcard {
        let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        // Try a dual-stack socket, and fall back to IPv4 if the machine has no IPv6.
        match open_address(wildcard, true) {
            Err(error) if error.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error()) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            result => return result,
        }
    }

    let host = if is_wildcard {
        "0.0.0.0"
    } else {
        host.trim_matches(['[', ']'])
    };
    let address = match host.parse::<IpAddr>() {
        // As in Go, an IPv4-mapped IPv6 address counts as IPv4.
        Ok(ip) => SocketAddr::new(ip.to_canonical(), port),
        Err(_) => resolve(host, port)?,
    };
    open_address(address, false)
}

/// Resolves a host name. As in nats-server, the first IPv4 address is preferred, because most
/// clients of `localhost` dial 127.0.0.1.
///
/// Short numeric addresses such as `0` or `127.1` are rejected. The C library accepts them, but
/// nats-server does not.
fn resolve(host: &str, port: u16) -> io::Result<SocketAddr> {
    let last_label = host.trim_end_matches('.').rsplit('.').next();
    let is_number = last_label.is_some_and(|last_label| {
        last_label.starts_with("0x") || last_label.bytes().all(|byte| byte.is_ascii_digit())
    });
    let found = if is_number {
        None
    } else {
        (host, port)
            .to_socket_addrs()
            .ok()
            .and_then(|found| found.min_by_key(SocketAddr::is_ipv6))
    };
    found.ok_or_else(|| {
        let text = format!("lookup {host}: no such host");
        io::Error::new(io::ErrorKind::NotFound, text)
    })
}

fn open_address(address: SocketAddr, is_dual_stack: bool) -> io::Result<(OwnedFd, SocketAddr)> {
    let family = if address.is_ipv6() {
        AddressFamily::INET6
    } else {
        AddressFamily::INET
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::STREAM, flags, Some(ipproto::TCP))?;

    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, !is_dual_stack)?;
    }
    // A restarted broker gets its port back, even while old connections are in `TIME_WAIT`.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // The broker does its own batching, so Nagle's algorithm would only add delay. Accepted sockets
    // inherit the option, which saves a system call for each.
    sockopt::set_tcp_nodelay(&socket, true)?;

    retry_while_in_use(|| Ok(bind(&socket, &address)?))?;
    listen(&socket, BACKLOG)?;
    let local_address = SocketAddr::try_from(getsockname(&socket)?)?;
    Ok((socket, local_address))
}

/// Retries `attempt` for a short time while the address is in use.
///
/// After a process is killed, the kernel keeps its io_uring instances, and with them its listening
/// socket, for some milliseconds (longer on a busy machine). A restarted broker finds its address
/// in use during that time.
pub(super) fn retry_while_in_use(mut attempt: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let deadline = Instant::now() + IN_USE_TIMEOUT;
    loop {
        match attempt() {
            Err(error) if is_in_use(&error) && Instant::now() < deadline => {
                thread::sleep(IN_USE_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

fn is_in_use(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn accepted_sockets_send_without_delay() {
        let (socket, address) = open("127.0.0.1", 0).unwrap();
        let listener = TcpListener::from(socket);
        listener.set_nonblocking(false).unwrap();
        let _client = TcpStream::connect(address).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert!(accepted.nodelay().unwrap());
    }
}
