//! A connection to another server during its handshake. It exchanges protocol lines through the
//! same stages (TLS, WebSocket, S2) that it will use on its shard. *Control path.*

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use trunkline_base::go_text::go_error;
use trunkline_protocols::protocol::reply;
use trunkline_protocols::protocol::route::RouteOp;
use trunkline_protocols::protocol::route::greeting::{RouteConnect, RouteInfo};
use trunkline_protocols::protocol::route::parser::{self, RouteLimits, RouteStep};
use trunkline_protocols::wire::s2::S2;
use trunkline_protocols::wire::stages::{Intake, Reader, Stages, StreamEnd};
use trunkline_protocols::wire::tls::handshake::{Progress, TlsHandshake};
use trunkline_protocols::wire::tls::peer::PeerCertificate;
use trunkline_protocols::wire::tls::{Acceptor, Connector, Failure, TlsInfo};
use trunkline_protocols::wire::websocket::codec::Codec;
use trunkline_protocols::wire::websocket::{
    dial::head_len, framing::Framing, upgrade::REQUEST_BYTES_MAX,
};
use trunkline_runtime::directive::NewLink;

const READ_BYTES: usize = 4096;
/// Limit on buffered decoded bytes: the largest S2 block, plus the lines before it.
const OPENED_BYTES_MAX: usize = 5 << 20;
/// Parser limits that reject any message before the handshake is complete.
const LIMITS: RouteLimits = RouteLimits {
    names_accounts: true,
    payload: 0,
    takes_uniform_batches: false,
};

/// Why a handshake ended without a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Broken {
    Closed,
    /// No server was reached, so the attempt put no load on any.
    Unreachable(String),
    /// The peer sent `-ERR` with this text.
    Refused(String),
    /// The peer sent an unexpected operation.
    Unexpected,
    /// This server rejects the link, for the given reason.
    Unwanted(String),
    Failed(String),
}

impl Broken {
    /// Whether this is a normal way for a port probe, a restart or a reload to end an accepted
    /// connection.
    pub(super) fn is_expected(&self) -> bool {
        match self {
            Broken::Closed | Broken::Unreachable(_) | Broken::Unexpected => true,
            Broken::Refused(_) | Broken::Unwanted(_) => false,
            Broken::Failed(why) => !why.starts_with("TLS"),
        }
    }
}

/// The result of a TLS handshake: the peer's certificate, if any.
type Shown = Result<Option<PeerCertificate>, Broken>;

#[derive(Debug)]
pub(super) struct Connection {
    socket: TcpStream,
    pub(super) address: SocketAddr,
    stages: Stages,
    codec: Codec,
    opened: Opened,
}

/// Decoded bytes that have passed through the stages, but have not been parsed yet.
#[derive(Debug, Default)]
struct Opened(Vec<u8>);

impl Reader for Opened {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.0.extend_from_slice(bytes);
        bytes.len()
    }

    /// There is no work budget here. Returns `false`, which stops decoding, once too much is
    /// buffered.
    fn pay(&mut self, _steps: usize) -> bool {
        self.0.len() <= OPENED_BYTES_MAX
    }

    fn is_known(&self) -> bool {
        false
    }
}

impl Connection {
    pub(super) fn new(socket: TcpStream, address: SocketAddr) -> Connection {
        // The broker does its own batching, so Nagle's algorithm would only add latency.
        let _ = socket.set_nodelay(true);
        Connection {
            socket,
            address: SocketAddr::new(address.ip().to_canonical(), address.port()),
            stages: Stages::default(),
            codec: Codec::default(),
            opened: Opened::default(),
        }
    }

    /// Performs the server side of a TLS handshake, and returns the peer's certificate. `link_kind`
    /// is for error messages.
    pub(super) async fn accept_tls(&mut self, acceptor: &Arc<Acceptor>, what: &str) -> Shown {
        let handshake = TlsHandshake::new(acceptor);
        self.secure_within(acceptor.timeout(), handshake, Vec::new(), what)
            .await
    }

    /// Performs the client side of a TLS handshake with `host`.
    pub(super) async fn dial_tls(
        &mut self,
        connector: &Arc<Connector>,
        host: &str,
        what: &str,
    ) -> Shown {
        // Plaintext from before the handshake must not be mistaken for decrypted data.
        if !self.opened.0.is_empty() {
            return Err(Broken::Unexpected);
        }
        let mut outgoing = Vec::new();
        let handshake = TlsHandshake::dial(connector, host, &mut outgoing);
        self.secure_within(connector.timeout, handshake, outgoing, what)
            .await
    }

    async fn secure_within(
        &mut self,
        within: Duration,
        handshake: Result<TlsHandshake, Failure>,
        outgoing: Vec<u8>,
        what: &str,
    ) -> Shown {
        let handshake = handshake.map_err(|failure| Broken::Failed(failure.text))?;
        let secured = timeout(within, self.secure(handshake, outgoing, what)).await;
        let late = |_| Broken::Failed(format!("TLS {what} handshake timeout"));
        Ok(secured.map_err(late)??.peer.into_iter().next())
    }

    /// Drives a TLS handshake to completion. `outgoing` may hold its first message.
    async fn secure(
        &mut self,
        mut handshake: TlsHandshake,
        mut outgoing: Vec<u8>,
        what: &str,
    ) -> Result<TlsInfo, Broken> {
        let mut incoming = Vec::new();
        let finished = loop {
            match handshake.advance(&mut incoming, &mut outgoing) {
                Ok(Progress::Waiting) => {}
                Ok(Progress::Finished) => break handshake.into_stream(&mut outgoing),
                Err(failure) => break Err(failure),
            }
            self.socket
                .write_all(&std::mem::take(&mut outgoing))
                .await?;
            incoming.extend(self.read().await?);
        };
        let sent = self.socket.write_all(&outgoing).await;
        let failed = |text| Broken::Failed(format!("TLS {what} handshake error: {text}"));
        let (stream, secured) = finished.map_err(|failure| failed(failure.text))?;
        sent?;
        self.stages = Stages::encrypted(stream);
        self.open(&mut incoming, Stages::open)?;
        Ok(secured)
    }

    /// Enables S2 framing in both directions, including for bytes that are already buffered.
    pub(super) fn compress(&mut self, s2: S2) -> Result<(), Broken> {
        self.stages.compress(s2);
        let mut framed = std::mem::take(&mut self.opened.0);
        self.open(&mut framed, Stages::open_decrypted)
    }

    /// Enables WebSocket framing in both directions, including for bytes that are already buffered.
    pub(super) fn frame(&mut self, framing: Framing) -> Result<(), Broken> {
        self.stages.frame(framing);
        let mut framed = std::mem::take(&mut self.opened.0);
        self.open(&mut framed, Stages::open_decrypted)
    }

    /// Waits for the head of an HTTP response.
    pub(super) async fn expect_head(&mut self) -> Result<Vec<u8>, Broken> {
        loop {
            match head_len(&self.opened.0) {
                Some(len) => return Ok(self.opened.0.drain(..len).collect()),
                None if self.opened.0.len() > REQUEST_BYTES_MAX => return Err(Broken::Unexpected),
                None => self.receive().await?,
            }
        }
    }

    pub(super) async fn send(&mut self, line: &[u8]) -> Result<(), Broken> {
        let slices = std::iter::once(line);
        let mut sealed = Vec::new();
        let done = self
            .stages
            .seal(slices, line.len(), &mut self.codec, &mut sealed);
        done.map_err(|_| Broken::Closed)?;
        Ok(self.socket.write_all(&sealed).await?)
    }

    /// Sends `-ERR` with the reason, and shuts the connection down.
    pub(super) async fn refuse(&mut self, why: &str) {
        let why = why.replace(['\r', '\n'], " ");
        // The peer may already be gone.
        let _ = self.send(format!("-ERR '{why}'\r\n").as_bytes()).await;
        let _ = self.socket.shutdown().await;
    }

    /// Waits for `CONNECT`, which must be the first operation.
    pub(super) async fn expect_connect(&mut self) -> Result<RouteConnect, Broken> {
        let (connect, len) = self
            .peek(|op| match op {
                RouteOp::Connect(json) => serde_json::from_slice(json).ok(),
                _ => None,
            })
            .await?;
        self.opened.0.drain(..len);
        connect.ok_or(Broken::Unexpected)
    }

    /// Waits for `INFO`, responding to pings in the meantime.
    pub(super) async fn expect_info(&mut self) -> Result<RouteInfo, Broken> {
        loop {
            // `Ok` is a reply to send before reading on. `Err` ends the wait, with the `INFO` if
            // there is a valid one.
            let read = |op: RouteOp<'_>| match op {
                RouteOp::Info(json) => Err(serde_json::from_slice::<Box<_>>(json).ok()),
                RouteOp::Ping => Ok(reply::PONG),
                RouteOp::Pong | RouteOp::Ignored => Ok(&b""[..]),
                _ => Err(None),
            };
            let (answer_or_info, len) = self.peek(read).await?;
            self.opened.0.drain(..len);
            match answer_or_info {
                Ok(answer) => self.send(answer).await?,
                Err(info) => return info.map(|info| *info).ok_or(Broken::Unexpected),
            }
        }
    }

    /// Waits until the peer sends anything other than an error. The bytes stay buffered for the
    /// shard.
    pub(super) async fn expect_no_error(&mut self) -> Result<(), Broken> {
        while self.opened.0.is_empty() {
            self.receive().await?;
        }
        self.check_peer_error().await
    }

    /// Fails if the next buffered operation is an error.
    pub(super) async fn check_peer_error(&mut self) -> Result<(), Broken> {
        if self.opened.0.starts_with(b"-") {
            self.peek(|_| ()).await?;
        }
        Ok(())
    }

    /// Returns the socket of a connection that has not read anything.
    pub(super) fn into_socket(self) -> TcpStream {
        self.socket
    }

    /// Converts the connection into a link that can be handed to a shard.
    pub(super) fn into_link<Facts>(self, facts: Facts) -> io::Result<NewLink<Facts>> {
        let socket = self.socket.into_std()?;
        // Use blocking mode, like the sockets that the ring accepts.
        socket.set_nonblocking(false)?;
        Ok(NewLink {
            socket: socket.into(),
            stages: (!self.stages.is_empty()).then(|| Box::new(self.stages)),
            opened: self.opened.0,
            facts,
        })
    }

    /// Parses the next operation without consuming it. Also returns its length.
    async fn peek<T>(&mut self, read: impl Fn(RouteOp<'_>) -> T) -> Result<(T, usize), Broken> {
        loop {
            match parser::parse(&self.opened.0, &LIMITS) {
                Ok(RouteStep::Op(RouteOp::Err(text), _)) => {
                    let text = String::from_utf8_lossy(text);
                    return Err(Broken::Refused(text.trim_matches('\'').to_owned()));
                }
                Ok(RouteStep::Op(op, len)) => return Ok((read(op), len)),
                Ok(RouteStep::More(_)) => self.receive().await?,
                Err(_) => return Err(Broken::Unexpected),
            }
        }
    }

    async fn receive(&mut self) -> Result<(), Broken> {
        let mut bytes = self.read().await?;
        self.open(&mut bytes, Stages::open)
    }

    async fn read(&mut self) -> Result<Vec<u8>, Broken> {
        let mut bytes = Vec::with_capacity(READ_BYTES);
        match self.socket.read_buf(&mut bytes).await? {
            0 => Err(Broken::Closed),
            _ => Ok(bytes),
        }
    }

    fn open(
        &mut self,
        bytes: &mut [u8],
        through: fn(&mut Stages, &mut [u8], &mut Codec, &mut Opened) -> Intake,
    ) -> Result<(), Broken> {
        let intake = through(&mut self.stages, bytes, &mut self.codec, &mut self.opened);
        match intake.end {
            // The buffer may still hold an error that the peer sent before closing.
            Some(StreamEnd::Closed) if !self.opened.0.is_empty() => Ok(()),
            Some(StreamEnd::Closed) => Err(Broken::Closed),
            Some(StreamEnd::Tls(text) | StreamEnd::Malformed(text)) => Err(Broken::Failed(text)),
            None if self.opened.0.len() > OPENED_BYTES_MAX => Err(Broken::Unexpected),
            None => Ok(()),
        }
    }
}

impl Broken {
    pub(super) fn late() -> Broken {
        Broken::Failed("i/o timeout".to_owned())
    }

    /// Classifies an unexpected HTTP response. Statuses 502 to 504 mean that a proxy or load
    /// balancer cannot reach any server.
    pub(super) fn of_response(head: &[u8], why: String) -> Broken {
        match head.split(|byte| *byte == b' ').nth(1) {
            Some([b'5', b'0', b'2'..=b'4', ..]) => Broken::Unreachable(why),
            _ => Broken::Failed(why),
        }
    }

    pub(super) fn is_unreachable(&self) -> bool {
        matches!(self, Broken::Unreachable(_))
    }

    /// The error for a port that sends nothing. Unless this server has already started TLS, the
    /// port may be waiting for it. The message then suggests `setting`, the option that makes this
    /// server start with TLS.
    pub(super) fn silent(has_begun: bool, setting: &str) -> Broken {
        if has_begun {
            Broken::late()
        } else {
            Broken::Failed(format!("i/o timeout; the port may need `{setting}`"))
        }
    }
}

impl From<io::Error> for Broken {
    fn from(error: io::Error) -> Broken {
        match error.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Broken::Closed,
            _ => Broken::Failed(go_error(&error)),
        }
    }
}

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Broken::Closed => "the other server closed the connection",
            Broken::Unexpected => "Unknown Protocol Operation",
            Broken::Refused(text)
            | Broken::Unwanted(text)
            | Broken::Failed(text)
            | Broken::Unreachable(text) => text,
        })
    }
}
