//! Sans-IO client drivers for each protocol, which consume bytes and return events.
//!
//! - A driver ([`Wire`]) holds the state of one connection. It never blocks and reads no clock.
//! - Callers use NATS subjects and patterns (`a.b`, `*`, `>`). A driver translates them to its
//!   protocol, and its events use the translated form ([`Wire::native_subject`]).
//! - A server responds to a flush (a round trip such as `PING`) only after everything sent before
//!   it, so the response means that all subscriptions and publishes have been handled.

pub(crate) mod decimal;
pub(crate) mod leaf;
pub mod mqtt;
pub mod nats;
pub mod resp;
pub mod resp_streams;
mod signer;
pub(crate) mod streaming;

use std::fmt;
use std::time::Duration;

pub use signer::Signer;

/// The protocols that have a driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Nats,
    /// Redis: publish and subscribe, or streams.
    Resp,
    /// MQTT 3.1.1 or 5.
    Mqtt,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Nats => "NATS",
            Protocol::Resp => "Redis",
            Protocol::Mqtt => "MQTT",
        })
    }
}

/// The login credentials of the connections. All are optional.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    pub user: Option<String>,
    pub password: Option<String>,
    pub token: Option<String>,
    /// Only for NATS.
    pub signer: Option<Signer>,
    /// NATS only: connect as a fake leaf node, without a user. Such a connection supports only
    /// one-way messages without headers, and no queue groups.
    pub is_leaf: bool,
    /// NATS only: connect with `echo: false`, so that the client does not get its own messages.
    pub no_echo: bool,
}

/// Redacts the secrets, because this may be logged.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .field("password", &self.password.as_ref().map(|_| "…"))
            .field("token", &self.token.as_ref().map(|_| "…"))
            .field("signer", &self.signer)
            .field("is_leaf", &self.is_leaf)
            .field("no_echo", &self.no_echo)
            .finish()
    }
}

/// The client side of one connection.
///
/// Order of calls: [`open`](Wire::open) once, [`handshake`](Wire::handshake) until it is ready,
/// then the others in any order.
pub trait Wire: Sized + Send + 'static {
    const PROTOCOL: Protocol;
    /// Whether [`subscribe`](Wire::subscribe) accepts a queue group.
    const HAS_QUEUE_GROUPS: bool;
    /// Whether there are reply subjects.
    const HAS_REQUESTS: bool;
    /// Whether [`publish_with_header`](Wire::publish_with_header) is supported.
    const HAS_HEADERS: bool = false;
    /// Whether a client can log in with a signature ([`Credentials::signer`]).
    const HAS_SIGNATURES: bool;

    /// `name` must be unique among the connections of a run.
    fn new(credentials: &Credentials, name: &str) -> Self;

    /// Only for MQTT, before [`open`](Wire::open).
    fn configure(&mut self, _options: &mqtt::Options) {}

    /// Notifies the driver that the connection now uses TLS, which some protocols need to know.
    fn on_tls_established(&mut self) {}

    /// Appends the client's first bytes, if the protocol has the client send first.
    fn open(&mut self, out: &mut Vec<u8>);

    /// Parses the server's handshake bytes, and appends any response to `out`. Returns the number
    /// of bytes consumed and the new state. The next call must pass the unconsumed bytes, followed
    /// by any new ones.
    fn handshake(&mut self, received: &[u8], out: &mut Vec<u8>) -> (usize, Handshake);

    /// Appends a subscribe. `id` must be nonzero and unique on this connection. `group` requires
    /// `HAS_QUEUE_GROUPS`.
    fn subscribe(&mut self, out: &mut Vec<u8>, id: u64, pattern: &str, group: Option<&str>);

    fn unsubscribe(&mut self, out: &mut Vec<u8>, id: u64, pattern: &str);

    /// Appends a publish, and returns the offset of the payload in `out`. The bytes must depend
    /// only on the arguments, because the caller copies them for many messages and stamps the
    /// payload in the copy.
    ///
    /// `reply` requires `HAS_REQUESTS`. The message must not exceed the server's limit.
    fn publish(
        &self,
        out: &mut Vec<u8>,
        subject: &[u8],
        reply: Option<&[u8]>,
        payload: &[u8],
    ) -> usize;

    /// Like [`publish`](Wire::publish), with a whole block of NATS headers.
    fn publish_with_header(
        _out: &mut Vec<u8>,
        _subject: &[u8],
        _reply: Option<&[u8]>,
        _header: &[u8],
        _payload: &[u8],
    ) -> usize {
        unreachable!("a run with headers is refused for {}", Self::PROTOCOL)
    }

    /// Assigns a publish its packet id, if it needs one. `head` ends where the payload starts, and
    /// `count` is the number of earlier publishes.
    #[inline]
    fn set_packet_id(&self, _head: &mut [u8], _count: u64) {}

    /// Appends the acknowledgements for the frames that were parsed since the last call. Returns
    /// how many publishes these frames have acknowledged.
    #[inline]
    fn flush_acks(&mut self, _out: &mut Vec<u8>) -> u64 {
        0
    }

    /// Converts a subject, or a prefix of one, to the form used in the protocol's events.
    fn native_subject(subject: Vec<u8>) -> Vec<u8> {
        subject
    }

    /// Requests an [`Event::Flushed`]. A connection has at most one outstanding flush.
    fn flush(&mut self, out: &mut Vec<u8>);

    /// The longest time that the server allows between two packets, if it has named one.
    fn keep_alive(&self) -> Option<Duration> {
        None
    }

    /// Appends a ping whose response causes no event. Only with a [`keep_alive`](Wire::keep_alive).
    fn ping(&mut self, _out: &mut Vec<u8>) {}

    /// Parses the next frame. *Hot path.*
    fn parse<'a>(&mut self, received: &'a [u8]) -> Parsed<'a>;
}

/// The state of the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handshake {
    Incomplete,
    Ready(Greeting),
    /// The server rejected the connection with this message.
    Rejected(String),
    /// The bytes are not of this protocol.
    WrongProtocol,
    /// The server requires something that the driver does not support. The text completes the
    /// sentence "the server …".
    Unsupported(String),
}

/// The server's self-description from the handshake.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Greeting {
    /// Name and version, such as `nats-server 2.15.1`.
    pub version: String,
    /// The name of this server in its cluster. Empty if it has none.
    pub name: String,
    pub payload_bytes_max: Option<u64>,
    /// Where the servers of its cluster accept clients, such as `10.0.0.2:4222`.
    pub connect_urls: Vec<String>,
}

/// The first frame of the received bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parsed<'a> {
    /// An event, and the length of its frame.
    Event(usize, Event<'a>),
    /// The frame is incomplete.
    Incomplete,
    /// The bytes are not of this protocol.
    Invalid,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event<'a> {
    Message(Message<'a>),
    /// The response to a flush.
    Flushed,
    /// Bytes to send back immediately, such as the response to a PING.
    Respond(&'static [u8]),
    /// An error from the server.
    Error(&'a [u8]),
    /// Everything else, such as an acknowledgement.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'a> {
    /// The id of the subscription, if the protocol has one.
    pub subscription: Option<u64>,
    /// The subject, in the protocol's own syntax.
    pub subject: &'a [u8],
    pub reply: Option<&'a [u8]>,
    /// The whole block of NATS headers. Empty if there is none.
    pub header: &'a [u8],
    pub payload: &'a [u8],
    /// Whether this is the server's "no responders" status for a request.
    pub is_no_responders: bool,
}

/// The reason that no frame could be parsed. Drivers propagate it with `?`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParseError {
    Incomplete,
    Invalid,
}

impl From<ParseError> for Parsed<'_> {
    fn from(error: ParseError) -> Self {
        match error {
            ParseError::Incomplete => Parsed::Incomplete,
            ParseError::Invalid => Parsed::Invalid,
        }
    }
}
