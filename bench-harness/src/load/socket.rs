//! Server addresses, and non-blocking TCP and Unix sockets. *Hot path.*

use mio::event::Source;
use mio::net::{TcpStream, UnixStream};
use mio::{Interest, Registry, Token};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, socket_with};
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;

/// The address of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl Address {
    pub(super) fn is_loopback(&self) -> bool {
        matches!(self, Address::Tcp(address) if address.ip().is_loopback())
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address::Tcp(address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => address.fmt(formatter),
            Address::Unix(path) => write!(formatter, "unix:{}", path.display()),
        }
    }
}

#[derive(Debug)]
pub(super) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Socket {
    /// Starts to connect, over TCP from the address `source` if it is given. With a Unix socket,
    /// the error is `WouldBlock` while the server's accept queue is full.
    pub(super) fn connect(address: &Address, source: Option<Ipv4Addr>) -> io::Result<Socket> {
        match (address, source) {
            (Address::Unix(path), _) => UnixStream::connect(path).map(Socket::Unix),
            (Address::Tcp(SocketAddr::V4(address)), Some(source)) => {
                connect_from(source, *address).map(Socket::Tcp)
            }
            (Address::Tcp(address), _) => TcpStream::connect(*address).map(Socket::Tcp),
        }
    }

    /// Whether the connection is established. Returns the socket's error if connecting failed.
    pub(super) fn is_connected(&self) -> io::Result<bool> {
        let (error, is_connected) = match self {
            Socket::Tcp(socket) => (socket.take_error()?, socket.peer_addr().is_ok()),
            Socket::Unix(socket) => (socket.take_error()?, socket.peer_addr().is_ok()),
        };
        match error {
            Some(error) => Err(error),
            None => Ok(is_connected),
        }
    }

    /// Sets `TCP_NODELAY`, since Nagle's algorithm would delay small messages. Does nothing on a
    /// Unix socket.
    pub(super) fn disable_nagle(&self) -> io::Result<()> {
        match self {
            Socket::Tcp(socket) => socket.set_nodelay(true),
            Socket::Unix(_) => Ok(()),
        }
    }
}

impl Read for Socket {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(socket) => socket.read(buffer),
            Socket::Unix(socket) => socket.read(buffer),
        }
    }
}

impl Write for Socket {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(socket) => socket.write(bytes),
            Socket::Unix(socket) => socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Source for Socket {
    fn register(
        &mut self,
        registry: &Registry,
        token: Token,
        interests: Interest,
    ) -> io::Result<()> {
        match self {
            Socket::Tcp(socket) => socket.register(registry, token, interests),
            Socket::Unix(socket) => socket.register(registry, token, interests),
        }
    }

    fn reregister(
        &mut self,
        registry: &Registry,
        token: Token,
        interests: Interest,
    ) -> io::Result<()> {
        match self {
            Socket::Tcp(socket) => socket.reregister(registry, token, interests),
            Socket::Unix(socket) => socket.reregister(registry, token, interests),
        }
    }

    fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
        match self {
            Socket::Tcp(socket) => socket.deregister(registry),
            Socket::Unix(socket) => socket.deregister(registry),
        }
    }
}

fn connect_from(source: Ipv4Addr, address: SocketAddrV4) -> io::Result<TcpStream> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    bind(&socket, &SocketAddrV4::new(source, 0))?;
    match connect(&socket, &address) {
        Ok(()) | Err(rustix::io::Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(TcpStream::from_std(socket.into()))
}

/// Picks the source address of a loopback connection. One address has too few ephemeral ports for
/// many connections, but the loopback network has many addresses. Returns `None`, so that the
/// kernel picks the address, for other networks and for the first `PORTS_PER_ADDRESS` connections.
pub(super) fn source_address(connection_index: u32, target: &Address) -> Option<Ipv4Addr> {
    let Address::Tcp(SocketAddr::V4(address)) = target else {
        return None;
    };
    let block = u8::try_from(connection_index / PORTS_PER_ADDRESS).ok()?;
    (address.ip().is_loopback() && block > 0).then(|| Ipv4Addr::new(127, 0, 1, block))
}

/// Connections per source address. Linux has 28,232 ephemeral ports by default, and is slow to find
/// a free one once half are in use.
const PORTS_PER_ADDRESS: u32 = 10_000;

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn many_loopback_connections_use_several_addresses() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().into();
        for (connection, expected) in [
            (0, [127, 0, 0, 1]),
            (10_000, [127, 0, 1, 1]),
            (29_999, [127, 0, 1, 2]),
        ] {
            let _socket = Socket::connect(&address, source_address(connection, &address)).unwrap();
            let (_, from) = listener.accept().unwrap();
            assert_eq!(from.ip(), IpAddr::from(expected));
        }
    }

    #[test]
    fn in_other_networks_the_kernel_selects_the_address() {
        for address in ["192.0.2.1:4222", "[::1]:4222"] {
            let address: SocketAddr = address.parse().unwrap();
            assert_eq!(source_address(100_000, &address.into()), None);
        }
        assert_eq!(source_address(100_000, &Address::Unix("/a".into())), None);
    }
}
