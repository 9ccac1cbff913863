//! A port that refuses connections.
//!
//! A listener that is dropped does not do for that. A process that another test is starting has a
//! copy of it for a moment, and afterwards another test may get the port.

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

/// A loopback port that is taken, and on which nothing listens.
#[derive(Debug)]
pub(crate) struct ClosedPort(OwnedFd);

impl ClosedPort {
    pub(crate) fn take() -> ClosedPort {
        let family = AddressFamily::INET;
        let kind = SocketType::STREAM;
        let socket = net::socket_with(family, kind, SocketFlags::CLOEXEC, None).expect("a socket");
        net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).expect("a free port");
        ClosedPort(socket)
    }

    /// A port on which a server with `SO_REUSEADDR` may listen, again and again. The kernel gives
    /// it to no other socket meanwhile.
    pub(crate) fn reserve() -> ClosedPort {
        let port = ClosedPort::take();
        net::sockopt::set_socket_reuseaddr(&port.0, true).expect("the option is set");
        port
    }

    pub(crate) fn address(&self) -> SocketAddr {
        let address = net::getsockname(&self.0).expect("it is bound");
        address.try_into().expect("an IP address")
    }
}
