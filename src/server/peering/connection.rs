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
use trunkline_protocols::wire::stages::{DecodeResult, Reader, Stages, StreamEnd};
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
const MAX_DECODED_BYTES: usize = 5 << 20;
/// Parser limits that reject any message before the handshake is complete.
const LIMITS: RouteLimits = RouteLimits {
    has_account_field: true,
    payload_max: 0,
    uniform_batches: false,
};

/// Why a handshake ended without a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HandshakeError {
    Closed,
    /// No server was reached, so the attempt put no load on any.
    Unreachable(String),
    /// The peer sent `-ERR` with this text.
    RejectedByPeer(String),
    /// The peer sent an unexpected operation.
    Unexpected,
    /// This server rejects the link, for the given reason.
    RejectedLocally(String),
    Failed(String),
}

impl HandshakeError {
    /// Whether this is a normal way for a port probe, a restart or a reload to end an accepted
    /// connection.
    pub(super) fn is_expected(&self) -> bool {
        match self {
            HandshakeError::Closed
            | HandshakeError::Unreachable(_)
            | HandshakeError::Unexpected => true,
            HandshakeError::RejectedByPeer(_) | HandshakeError::RejectedLocally(_) => false,
            HandshakeError::Failed(reason) => !reason.starts_with("TLS"),
        }
    }
}

/// The result of a TLS handshake: the peer's certificate, if any.
type TlsResult = Result<Option<PeerCertificate>, HandshakeError>;

#[derive(Debug)]
pub(super) struct Connection {
    socket: TcpStream,
    pub(super) address: SocketAddr,
    stages: Stages,
    codec: Codec,
    decoded: DecodedBytes,
}

/// Decoded bytes that have passed through the stages, but have not been parsed yet.
#[derive(Debug, Default)]
struct DecodedBytes(Vec<u8>);

impl Reader for DecodedBytes {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.0.extend_from_slice(bytes);
        bytes.len()
    }

    /// There is no work budget here. Returns `false`, which stops decoding, once too much is
    /// buffered.
    fn charge(&mut self, _steps: usize) -> bool {
        self.0.len() <= MAX_DECODED_BYTES
    }

    fn is_authenticated(&self) -> bool {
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
            decoded: DecodedBytes::default(),
        }
    }

    /// Performs the server side of a TLS handshake, and returns the peer's certificate. `link_kind`
    /// is for error messages.
    pub(super) async fn accept_tls(
        &mut self,
        acceptor: &Arc<Acceptor>,
        link_kind: &str,
    ) -> TlsResult {
        let handshake = TlsHandshake::new(acceptor);
        self.tls_handshake_with_timeout(acceptor.timeout(), handshake, Vec::new(), link_kind)
            .await
    }

    /// Performs the client side of a TLS handshake with `host`.
    pub(super) async fn dial_tls(
        &mut self,
        connector: &Arc<Connector>,
        host: &str,
        link_kind: &str,
    ) -> TlsResult {
        // Plaintext from before the handshake must not be mistaken for decrypted data.
        if !self.decoded.0.is_empty() {
            return Err(HandshakeError::Unexpected);
        }

        let mut outgoing = Vec::new();
        let handshake = TlsHandshake::dial(connector, host, &mut outgoing);
        self.tls_handshake_with_timeout(connector.timeout, handshake, outgoing, link_kind)
            .await
    }

    async fn tls_handshake_with_timeout(
        &mut self,
        time_limit: Duration,
        handshake: Result<TlsHandshake, Failure>,
        outgoing: Vec<u8>,
        link_kind: &str,
    ) -> TlsResult {
        let handshake = handshake.map_err(|failure| HandshakeError::Failed(failure.text))?;
        let handshake = self.tls_handshake(handshake, outgoing, link_kind);
        let tls_info = timeout(time_limit, handshake).await;
        let timed_out = |_| HandshakeError::Failed(format!("TLS {link_kind} handshake timeout"));
        Ok(tls_info.map_err(timed_out)??.peer.into_iter().next())
    }

    /// Drives a TLS handshake to completion. `outgoing` may hold its first message.
    async fn tls_handshake(
        &mut self,
        mut handshake: TlsHandshake,
        mut outgoing: Vec<u8>,
        link_kind: &str,
    ) -> Result<TlsInfo, HandshakeError> {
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

        // Send the last message even after a failure, since it may be an alert.
        let sent = self.socket.write_all(&outgoing).await;
        let to_error =
            |text| HandshakeError::Failed(format!("TLS {link_kind} handshake error: {text}"));
        let (stream, tls_info) = finished.map_err(|failure| to_error(failure.text))?;
        sent?;

        self.stages = Stages::encrypted(stream);
        self.decode(&mut incoming, Stages::open)?;
        Ok(tls_info)
    }

    /// Enables S2 framing in both directions, including for bytes that are already buffered.
    pub(super) fn enable_compression(&mut self, s2: S2) -> Result<(), HandshakeError> {
        self.stages.enable_s2(s2);
        let mut framed = std::mem::take(&mut self.decoded.0);
        self.decode(&mut framed, Stages::open_decrypted)
    }

    /// Enables WebSocket framing in both directions, including for bytes that are already buffered.
    pub(super) fn enable_websocket(&mut self, framing: Framing) -> Result<(), HandshakeError> {
        self.stages.enable_framing(framing);
        let mut framed = std::mem::take(&mut self.decoded.0);
        self.decode(&mut framed, Stages::open_decrypted)
    }

    /// Waits for the head of an HTTP response.
    pub(super) async fn expect_http_head(&mut self) -> Result<Vec<u8>, HandshakeError> {
        loop {
            match head_len(&self.decoded.0) {
                Some(len) => return Ok(self.decoded.0.drain(..len).collect()),
                None if self.decoded.0.len() > REQUEST_BYTES_MAX => {
                    return Err(HandshakeError::Unexpected);
                }
                None => self.receive().await?,
            }
        }
    }

    pub(super) async fn send(&mut self, line: &[u8]) -> Result<(), HandshakeError> {
        let slices = std::iter::once(line);
        let mut sealed = Vec::new();
        let result = self
            .stages
            .seal(slices, line.len(), &mut self.codec, &mut sealed);
        result.map_err(|_| HandshakeError::Closed)?;
        Ok(self.socket.write_all(&sealed).await?)
    }

    /// Sends `-ERR` with the reason, and shuts the connection down.
    pub(super) async fn reject(&mut self, reason: &str) {
        let reason = reason.replace(['\r', '\n'], " ");
        // The peer may already be gone.
        let _ = self.send(format!("-ERR '{reason}'\r\n").as_bytes()).await;
        let _ = self.socket.shutdown().await;
    }

    /// Waits for `CONNECT`, which must be the first operation.
    pub(super) async fn expect_connect(&mut self) -> Result<RouteConnect, HandshakeError> {
        let (connect, len) = self
            .peek(|op| match op {
                RouteOp::Connect(json) => serde_json::from_slice(json).ok(),
                _ => None,
            })
            .await?;
        self.decoded.0.drain(..len);
        connect.ok_or(HandshakeError::Unexpected)
    }

    /// Waits for `INFO`, responding to pings in the meantime.
    pub(super) async fn expect_info(&mut self) -> Result<RouteInfo, HandshakeError> {
        loop {
            // `Ok` is a reply to send before reading on. `Err` ends the wait, with the `INFO` if
            // there is a valid one.
            let read = |op: RouteOp<'_>| match op {
                RouteOp::Info(json) => Err(serde_json::from_slice::<Box<_>>(json).ok()),
                RouteOp::Ping => Ok(reply::PONG),
                RouteOp::Pong | RouteOp::Ignored => Ok(&b""[..]),
                _ => Err(None),
            };
            let (reply_or_info, len) = self.peek(read).await?;
            self.decoded.0.drain(..len);
            match reply_or_info {
                Ok(response) => self.send(response).await?,
                Err(info) => return info.map(|info| *info).ok_or(HandshakeError::Unexpected),
            }
        }
    }

    /// Waits until the peer sends anything other than an error. The bytes stay buffered for the
    /// shard.
    pub(super) async fn expect_no_error(&mut self) -> Result<(), HandshakeError> {
        while self.decoded.0.is_empty() {
            self.receive().await?;
        }
        self.check_peer_error().await
    }

    /// Fails if the next buffered operation is an error.
    pub(super) async fn check_peer_error(&mut self) -> Result<(), HandshakeError> {
        if self.decoded.0.starts_with(b"-") {
            self.peek(|_| ()).await?;
        }
        Ok(())
    }

    /// Returns the socket of a connection that has not read anything.
    pub(super) fn into_socket(self) -> TcpStream {
        self.socket
    }

    /// Converts the connection into a link that can be handed to a shard.
    pub(super) fn into_link<Info>(self, info: Info) -> io::Result<NewLink<Info>> {
        let socket = self.socket.into_std()?;
        // Use blocking mode, like the sockets that the ring accepts.
        socket.set_nonblocking(false)?;
        Ok(NewLink {
            socket: socket.into(),
            stages: (!self.stages.is_empty()).then(|| Box::new(self.stages)),
            decoded: self.decoded.0,
            info,
        })
    }

    /// Parses the next operation without consuming it. Also returns its length.
    async fn peek<T>(
        &mut self,
        read: impl Fn(RouteOp<'_>) -> T,
    ) -> Result<(T, usize), HandshakeError> {
        loop {
            match parser::parse(&self.decoded.0, &LIMITS) {
                Ok(RouteStep::Op(RouteOp::Err(text), _)) => {
                    let text = String::from_utf8_lossy(text);
                    let reason = text.trim_matches('\'').to_owned();
                    return Err(HandshakeError::RejectedByPeer(reason));
                }
                Ok(RouteStep::Op(op, len)) => return Ok((read(op), len)),
                Ok(RouteStep::Incomplete(_)) => self.receive().await?,
                Err(_) => return Err(HandshakeError::Unexpected),
            }
        }
    }

    async fn receive(&mut self) -> Result<(), HandshakeError> {
        let mut bytes = self.read().await?;
        self.decode(&mut bytes, Stages::open)
    }

    async fn read(&mut self) -> Result<Vec<u8>, HandshakeError> {
        let mut bytes = Vec::with_capacity(READ_BYTES);
        match self.socket.read_buf(&mut bytes).await? {
            0 => Err(HandshakeError::Closed),
            _ => Ok(bytes),
        }
    }

    fn decode(
        &mut self,
        bytes: &mut [u8],
        decode_fn: fn(&mut Stages, &mut [u8], &mut Codec, &mut DecodedBytes) -> DecodeResult,
    ) -> Result<(), HandshakeError> {
        let decode_result = decode_fn(&mut self.stages, bytes, &mut self.codec, &mut self.decoded);
        match decode_result.end {
            // The buffer may still hold an error that the peer sent before closing.
            Some(StreamEnd::Closed) if !self.decoded.0.is_empty() => Ok(()),
            Some(StreamEnd::Closed) => Err(HandshakeError::Closed),
            Some(StreamEnd::Tls(text) | StreamEnd::Malformed(text)) => {
                Err(HandshakeError::Failed(text))
            }
            None if self.decoded.0.len() > MAX_DECODED_BYTES => Err(HandshakeError::Unexpected),
            None => Ok(()),
        }
    }
}

impl HandshakeError {
    pub(super) fn timed_out() -> HandshakeError {
        HandshakeError::Failed("i/o timeout".to_owned())
    }

    /// Classifies an unexpected HTTP response. Statuses 502 to 504 mean that a proxy or load
    /// balancer cannot reach any server.
    pub(super) fn from_response(head: &[u8], reason: String) -> HandshakeError {
        match head.split(|byte| *byte == b' ').nth(1) {
            Some([b'5', b'0', b'2'..=b'4', ..]) => HandshakeError::Unreachable(reason),
            _ => HandshakeError::Failed(reason),
        }
    }

    pub(super) fn is_unreachable(&self) -> bool {
        matches!(self, HandshakeError::Unreachable(_))
    }

    /// The error for a port that sends nothing. Unless this server has already started TLS, the
    /// port may be waiting for it. The message then suggests `setting`, the option that makes this
    /// server start with TLS.
    pub(super) fn no_greeting(has_started_tls: bool, setting: &str) -> HandshakeError {
        if has_started_tls {
            HandshakeError::timed_out()
        } else {
            HandshakeError::Failed(format!("i/o timeout; the port may need `{setting}`"))
        }
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> HandshakeError {
        match error.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => HandshakeError::Closed,
            _ => HandshakeError::Failed(go_error(&error)),
        }
    }
}

impl std::fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            HandshakeError::Closed => "the other server closed the connection",
            HandshakeError::Unexpected => "Unknown Protocol Operation",
            HandshakeError::RejectedByPeer(text)
            | HandshakeError::RejectedLocally(text)
            | HandshakeError::Failed(text)
            | HandshakeError::Unreachable(text) => text,
        })
    }
}
