//! Sends log lines to a local or remote syslog, in the format of Go's `log/syslog`.
//!
//! *Control path.* Used by the log thread, and once by the main thread at startup.
//!
//! - A log line is one datagram, or one line of a stream. Embedded newlines become spaces, so no
//!   client can forge a line.
//! - A failed send is retried on a new connection. If that fails too, the line is dropped, and the
//!   writer counts it.
//! - While the server is down, lines are dropped immediately, and reconnection is attempted once
//!   per second. No call blocks for longer than [`IO_TIMEOUT`].
//!
//! `remote_syslog` takes a `udp://`, `tcp://` or `unix://` URL. The server does not start if it
//! cannot connect. The severities are crit for `[FTL]`, err for `[ERR]`, warning for `[WRN]`,
//! notice for `[INF]` and `[TRC]`, and debug for `[DBG]`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "sockets and clocks are what this is about"
)]

use super::entry::Entry;
use super::error::LogStartError;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use std::fmt::Display;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use trunkline_base::go_text::go_error;
use trunkline_base::log::Level;
use trunkline_configuration::config::RemoteSyslog;

/// Timeout for connecting and for sending.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between reconnection attempts.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Longer lines are truncated to fit into a datagram.
const DATAGRAM_BYTES_MAX: usize = 65_000;
/// The paths at which Go looks for the local syslog.
const LOCAL_PATHS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];
/// Syslog facilities, shifted left so that a severity can be ORed in. nats-server uses `DAEMON` for
/// the local syslog and, perhaps by mistake, `KERNEL` for remote ones.
const DAEMON: u8 = 3 << 3;
const KERNEL: u8 = 0;

/// A connection to syslog.
#[derive(Debug)]
pub(super) struct Syslog {
    target: Target,
    /// The name under which the process was invoked.
    tag: String,
    host: String,
    zone: TimeZone,
    connection: Option<Connection>,
    retry_at: Option<Instant>,
}

#[derive(Debug)]
struct Target {
    /// `None` for the local syslog.
    server: Option<RemoteSyslog>,
    local_paths: Vec<PathBuf>,
}

#[derive(Debug)]
enum Connection {
    Udp(UdpSocket),
    Tcp(TcpStream),
    UnixDatagrams(UnixDatagram),
    UnixStream(UnixStream),
}

impl Syslog {
    /// Connects to `server`, or to the local syslog.
    ///
    /// # Errors
    /// If the connection fails, worded as in Go.
    pub(super) fn connect(server: Option<&RemoteSyslog>) -> Result<Syslog, LogStartError> {
        let local_paths = LOCAL_PATHS.iter().map(PathBuf::from).collect();
        Syslog::connect_to(Target {
            server: server.cloned(),
            local_paths,
        })
    }

    fn connect_to(target: Target) -> Result<Syslog, LogStartError> {
        let connection = target
            .connect()
            .map_err(|(_, reason)| LogStartError::Syslog(reason))?;
        let program = std::env::args_os().next().unwrap_or_default();
        let program = Path::new(&program).file_name().unwrap_or_default();
        Ok(Syslog {
            target,
            tag: program.to_string_lossy().into_owned(),
            host: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            zone: TimeZone::system(),
            connection: Some(connection),
            retry_at: None,
        })
    }

    /// Sends one line.
    pub(super) fn send(&mut self, entry: &Entry, message: &str) -> io::Result<()> {
        let frame = self.format_frame(entry, message);
        if let Some(connection) = &mut self.connection {
            match connection.send(&frame) {
                Ok(()) => return Ok(()),
                Err(_) => self.connection = None,
            }
        }
        self.reconnect()?.send(&frame)
    }

    fn reconnect(&mut self) -> io::Result<&mut Connection> {
        let now = Instant::now();
        if self.retry_at.is_some_and(|at| now < at) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        match self.target.connect() {
            Ok(connection) => {
                self.retry_at = None;
                Ok(self.connection.insert(connection))
            }
            Err((error, _)) => {
                self.retry_at = Some(now + RECONNECT_INTERVAL);
                Err(error)
            }
        }
    }

    fn format_frame(&self, entry: &Entry, message: &str) -> String {
        let time = Timestamp::try_from(entry.time).unwrap_or(Timestamp::UNIX_EPOCH);
        let tag = &self.tag;
        let pid = std::process::id();
        let severity = severity(entry.record.level);
        let head = match self.target.server {
            None => {
                let time = self.zone.to_datetime(time).strftime("%b %e %H:%M:%S");
                format!("<{}>{time} {tag}[{pid}]: ", DAEMON | severity)
            }
            Some(_) => {
                let time = self.rfc_3339(time);
                let host = &self.host;
                format!("<{}>{time} {host} {tag}[{pid}]: ", KERNEL | severity)
            }
        };

        // Truncate the message to what fits in a datagram.
        let mut end = message.len();
        if !self.target.is_stream() {
            end = end.min(DATAGRAM_BYTES_MAX.saturating_sub(head.len()));
            while !message.is_char_boundary(end) {
                end -= 1;
            }
        }
        let message = &message[..end];

        if message.contains('\n') {
            return format!("{head}{}\n", message.replace('\n', " "));
        }
        format!("{head}{message}\n")
    }

    fn rfc_3339(&self, time: Timestamp) -> String {
        match self.zone.to_offset(time) {
            Offset::UTC => format!("{time:.0}"),
            offset => format!("{:.0}", time.display_with_offset(offset)),
        }
    }
}

impl Target {
    /// Opens a new connection. On failure, also returns Go's wording of the error.
    fn connect(&self) -> Result<Connection, (io::Error, String)> {
        match &self.server {
            None => {
                let mut paths = self.local_paths.iter();
                let found = paths.find_map(|path| connect_unix(path).ok());
                found.ok_or_else(|| {
                    let error = io::ErrorKind::NotFound.into();
                    (error, "Unix syslog delivery error".to_owned())
                })
            }
            Some(RemoteSyslog::Unix(path)) => {
                let connected = UnixStream::connect(path).and_then(with_write_timeout);
                connected.map_err(|error| dial_error("unix", path.display(), error))
            }
            Some(RemoteSyslog::Udp(address)) => {
                let connected = connect_any(address, connect_udp).map(Connection::Udp);
                connected.map_err(|error| dial_error("udp", address, error))
            }
            Some(RemoteSyslog::Tcp(address)) => {
                let connected = connect_any(address, connect_tcp).map(Connection::Tcp);
                connected.map_err(|error| dial_error("tcp", address, error))
            }
        }
    }

    fn is_stream(&self) -> bool {
        matches!(
            self.server,
            Some(RemoteSyslog::Tcp(_) | RemoteSyslog::Unix(_))
        )
    }
}

impl Connection {
    fn send(&mut self, frame: &str) -> io::Result<()> {
        let frame = frame.as_bytes();
        match self {
            Connection::Udp(socket) => socket.send(frame).map(|_| ()),
            Connection::UnixDatagrams(socket) => socket.send(frame).map(|_| ()),
            Connection::Tcp(stream) => stream.write_all(frame),
            Connection::UnixStream(stream) => stream.write_all(frame),
        }
    }
}

/// Connects to a local syslog socket, which may be a datagram or a stream socket.
fn connect_unix(path: &Path) -> io::Result<Connection> {
    let socket = UnixDatagram::unbound()?;
    if socket.connect(path).is_ok() {
        socket.set_write_timeout(Some(IO_TIMEOUT))?;
        return Ok(Connection::UnixDatagrams(socket));
    }
    UnixStream::connect(path).and_then(with_write_timeout)
}

fn with_write_timeout(stream: UnixStream) -> io::Result<Connection> {
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(Connection::UnixStream(stream))
}

fn connect_udp(server: SocketAddr) -> io::Result<UdpSocket> {
    let local_address: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local_address)?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    socket.connect(server)?;
    Ok(socket)
}

fn connect_tcp(server: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, IO_TIMEOUT)?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

/// Resolves `address`, and connects to the first result that accepts.
fn connect_any<T>(address: &str, connect: fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    for server in address.to_socket_addrs()? {
        match connect(server) {
            Ok(connected) => return Ok(connected),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn dial_error(network: &str, address: impl Display, error: io::Error) -> (io::Error, String) {
    let reason = format!("dial {network} {address}: connect: {}", go_error(&error));
    (error, reason)
}

/// The severities that nats-server uses.
fn severity(level: Level) -> u8 {
    match level {
        Level::Fatal => 2,
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info | Level::Trace => 5,
        Level::Debug => 7,
    }
}

#[cfg(test)]
mod tests;
