//! The connection handshake, which runs before the session starts. *A few times per connection.*
//!
//! The order matches nats-server (`server.go`):
//! 1. `INFO`, unless TLS comes first;
//! 2. TLS detection from the first byte, if the listener accepts both TLS and plaintext;
//! 3. the PROXY header;
//! 4. the TLS handshake;
//! 5. the WebSocket upgrade request;
//! 6. `INFO`, if it has not been sent yet.
//!
//! The phases, of which those that do not apply are skipped:
//!
//! ```text
//! Start ─► AwaitTlsFirst ─► DetectTls ─► ProxyHeader ─► DetectTlsAgain
//!       ─► StartTls ─► Tls ─► Upgrade ─► Done
//! ```
//!
//! The driver supplies received bytes and the time, and executes each [`Step`].
//!
//! Invariants
//! - No received byte is lost: [`Handshake::take_rest`] returns those that belong to the session.
//! - Every phase that waits has a deadline.
//! - If TLS is required, only a completed TLS handshake leads to [`Step::Open`].

mod websocket;

use super::listener::{ListenerPolicy, TlsOffer};
use super::proxy::{self, Header};
use super::tls::handshake::{Progress, TlsHandshake};
use super::tls::stream::Stream;
use super::tls::{Failure, TlsInfo};
use super::websocket::framing::Framing;
use super::websocket::upgrade::Introduction;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::failures::{self, Outcome, Reason};
use trunkline_configuration::config::tls::HandshakeFirst;
use websocket::Upgrade;

/// Timeout for receiving a PROXY header (nats-server's `proxyProtoReadTimeout`).
pub const PROXY_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;
/// The first bytes of plain HTTP requests that nats-server recognises (Go's `net/http`).
pub const PLAIN_REQUESTS: [&[u8; 5]; 5] = [b"GET /", b"HEAD ", b"POST ", b"PUT /", b"OPTIO"];
/// The response to a plain HTTP request on a TLS port.
pub const PLAIN_HTTP_REJECTION: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// The connection-specific settings of the first `INFO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Greeting {
    pub tls: TlsOffer,
    /// Set `tls_required` even if the listener does not require TLS, because this client has
    /// started TLS or is about to.
    pub insists_on_tls: bool,
    /// Include `client_ip`. Behind a proxy, the address is only known after the PROXY header.
    pub names_client: bool,
    /// The WebSocket upgrade request came from a leaf node.
    pub is_leaf: bool,
    /// Do not offer S2 to that leaf node.
    pub keeps_frames: bool,
    /// The WebSocket upgrade request came from an MQTT client, which gets no `INFO`.
    pub is_mqtt: bool,
}

impl Greeting {
    /// For connections without stages (no TLS, PROXY header or WebSocket).
    pub const PLAIN: Greeting = Greeting {
        tls: TlsOffer::NONE,
        insists_on_tls: false,
        names_client: true,
        is_leaf: false,
        keeps_frames: false,
        is_mqtt: false,
    };
}

/// An action for the driver.
#[derive(Debug)]
pub enum Step {
    /// Send `INFO`.
    Greet(Greeting),
    /// Replace the peer address, which is the proxy's, with the client's real address.
    Source(SocketAddr),
    /// Log that the TLS handshake begins.
    TlsBegins,
    /// Start the session. This is the last step.
    Open(Established),
    /// Flush `outgoing` and close the connection. This is the last step.
    Refuse(Refusal),
}

/// The result of a handshake.
#[derive(Debug)]
pub struct Established {
    /// `None` for a connection without TLS.
    pub secure: Option<(Box<Stream>, Box<TlsInfo>)>,
    /// `None` for a connection without WebSocket.
    pub websocket: Option<(Box<Framing>, Box<Introduction>)>,
    /// The `INFO` to send now; `None` if it has been sent before.
    pub greeting: Option<Greeting>,
}

/// Information about the client that the handshake produced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandshakeInfo {
    /// `None` for a connection without TLS.
    pub secured: Option<Box<TlsInfo>>,
    /// `None` for a connection without WebSocket.
    pub introduction: Option<Box<Introduction>>,
}

/// The result of a handshake performed by another thread, which keeps the client's socket and TLS
/// state, and relays the bytes.
#[derive(Debug)]
pub struct Relayed {
    pub facts: HandshakeInfo,
    /// `None` for a connection without WebSocket.
    pub framing: Option<Box<Framing>>,
}

/// The reason why a handshake was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    ProxyHeader(String),
    /// More TLS handshakes than `connection_rate_limit` allows.
    Throttled,
    TlsTimeout,
    Tls(Failure),
    /// The WebSocket upgrade was rejected, for the given reason.
    Upgrade(String),
}

impl Refusal {
    /// Converts the rejection to a monitoring failure. Those that load balancer probes cause are
    /// marked as expected.
    pub fn failure(&self) -> failures::Failure {
        // `is_probe` is `true` if a load balancer's probe may be the cause.
        let refused = |name, text, is_probe| {
            let reason = Reason::new(Outcome::RefusedConnection, name);
            failures::Failure::new(reason.expected_if(is_probe), text)
        };
        let violation = |name, text, is_probe| {
            let mut failure = refused(name, text, is_probe);
            failure.reason = failure.reason.within("protocol_violation");
            failure
        };
        let of_tls = |is_probe| refused("tls_handshake", "the TLS handshake failed", is_probe);
        match self {
            Refusal::ProxyHeader(why) => {
                let text = "the PROXY header is missing or not valid";
                violation("proxy_header", text, why.ends_with("EOF")).with_detail(why)
            }
            Refusal::Throttled => {
                let text = "too many TLS handshakes per second";
                refused("connection_rate_limit", text, false)
            }
            Refusal::TlsTimeout => of_tls(false).with_detail("timeout"),
            Refusal::Tls(failure) => of_tls(failure.is_probe).with_detail(&failure.text),
            Refusal::Upgrade(why) if why.starts_with("origin not allowed") => {
                let text = "the origin of the WebSocket is not allowed";
                violation("websocket_origin", text, false).with_detail(why)
            }
            Refusal::Upgrade(why) => {
                let text = "the request for a WebSocket is missing or not valid";
                violation("websocket_upgrade", text, true).with_detail(why)
            }
        }
    }
}

/// The state of a connection whose session has not started.
#[derive(Debug)]
pub struct Handshake {
    listener_policy: Arc<ListenerPolicy>,
    phase: Phase,
    /// Received bytes that no phase has consumed yet.
    kept: Vec<u8>,
    deadline: Now,
    /// The deadline for the WebSocket upgrade request.
    upgrade_by: Now,
    /// Whether the TLS handshake comes before `INFO`.
    is_tls_first: bool,
    wants_tls: bool,
}

#[derive(Debug)]
enum Phase {
    Start,
    /// The client may start TLS first. If it has not by the deadline, `INFO` is sent.
    AwaitTlsFirst,
    /// The first byte shows whether the client wants TLS. If none arrives by the deadline, the
    /// connection is plaintext.
    DetectTls,
    ProxyHeader {
        is_recognized: bool,
    },
    /// As [`Phase::DetectTls`], for the first byte after the PROXY header.
    DetectTlsAgain,
    BeginTls,
    Tls(Box<TlsHandshake>),
    Upgrade(Box<Upgrade>),
    Over,
}

/// The outcome of polling the current phase once.
#[derive(Debug)]
enum Next {
    Again,
    Wait,
    Do(Step),
}

impl Handshake {
    pub fn new(listener_policy: Arc<ListenerPolicy>) -> Handshake {
        Handshake {
            wants_tls: listener_policy.tls.is_some() && !listener_policy.allow_non_tls,
            listener_policy,
            phase: Phase::Start,
            kept: Vec::new(),
            deadline: Now::ZERO,
            upgrade_by: Now::ZERO,
            is_tls_first: false,
        }
    }

    /// Adds received bytes.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.kept.extend_from_slice(bytes);
    }

    /// Number of received bytes that [`Handshake::advance`] has not consumed yet.
    pub fn waiting_bytes(&self) -> usize {
        self.kept.len()
    }

    /// When to call [`Handshake::advance`] even if no bytes arrive.
    pub fn deadline(&self) -> Now {
        self.deadline
    }

    /// The received bytes that belong to the session.
    pub fn take_rest(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.kept)
    }

    /// Returns the next step, or `None` if more bytes or time are needed. Appends any output to
    /// `outgoing`.
    pub fn advance(&mut self, now: Now, outgoing: &mut Vec<u8>) -> Option<Step> {
        loop {
            match self.next(now, outgoing) {
                Next::Again => {}
                Next::Wait => return None,
                Next::Do(step) => return Some(step),
            }
        }
    }

    /// Handles the peer's disconnect. Returns why the handshake failed, or `None` if it is not
    /// worth logging. `error` is the socket's read error, or `None` if the peer closed it.
    pub fn cut_off(&self, error: Option<&str>) -> Option<Refusal> {
        match &self.phase {
            Phase::ProxyHeader { .. } => {
                Some(Refusal::ProxyHeader(proxy::cut_off(&self.kept, error)))
            }
            Phase::AwaitTlsFirst | Phase::BeginTls | Phase::Tls(_) => {
                let text = match error {
                    Some(error) => error,
                    None if self.kept.is_empty() => "EOF",
                    None => "unexpected EOF",
                };
                Some(Refusal::Tls(Failure::new(text)))
            }
            Phase::Start
            | Phase::DetectTls
            | Phase::DetectTlsAgain
            | Phase::Upgrade(_)
            | Phase::Over => None,
        }
    }

    fn next(&mut self, now: Now, outgoing: &mut Vec<u8>) -> Next {
        match self.phase {
            Phase::Start => self.start(now),
            Phase::AwaitTlsFirst => self.await_tls_first(now),
            Phase::DetectTls | Phase::DetectTlsAgain => self.detect_tls(now),
            Phase::ProxyHeader { is_recognized } => self.read_header(is_recognized, now),
            Phase::BeginTls => self.begin_tls(now),
            Phase::Tls(_) => self.shake_hands(now, outgoing),
            Phase::Upgrade(_) => self.upgrade(now, outgoing),
            Phase::Over => Next::Wait,
        }
    }

    fn start(&mut self, now: Now) -> Next {
        if let Some(websocket) = &self.listener_policy.websocket {
            self.upgrade_by = now.after(websocket.timeout());
            return self.expect_proxy_header(now);
        }
        let tls = self.listener_policy.tls.as_ref();
        match tls.map_or(HandshakeFirst::No, |tls| tls.handshake_first()) {
            HandshakeFirst::No => self.greet(now),
            HandshakeFirst::Always => {
                self.is_tls_first = true;
                self.wants_tls = true;
                self.expect_proxy_header(now)
            }
            HandshakeFirst::Within(delay) => {
                self.is_tls_first = true;
                self.wants_tls = true;
                self.wait(now, delay);
                self.go_on(Phase::AwaitTlsFirst)
            }
        }
    }

    fn await_tls_first(&mut self, now: Now) -> Next {
        if !self.kept.is_empty() {
            self.expect_proxy_header(now)
        } else if now >= self.deadline {
            self.is_tls_first = false;
            self.greet(now)
        } else {
            Next::Wait
        }
    }

    fn greet(&mut self, now: Now) -> Next {
        match &self.listener_policy.tls {
            Some(tls) if self.listener_policy.allow_non_tls => {
                let timeout = tls.timeout();
                self.wait(now, timeout);
                self.phase = Phase::DetectTls;
            }
            _ => {
                self.expect_proxy_header(now);
            }
        }
        Next::Do(Step::Greet(self.greeting(false)))
    }

    fn go_on(&mut self, phase: Phase) -> Next {
        self.phase = phase;
        Next::Again
    }

    fn greeting(&self, names_client: bool) -> Greeting {
        Greeting {
            tls: self.listener_policy.tls_offer(),
            insists_on_tls: self.is_tls_first,
            names_client: names_client || !self.listener_policy.proxy_protocol,
            ..Greeting::PLAIN
        }
    }

    fn expect_proxy_header(&mut self, now: Now) -> Next {
        if !self.listener_policy.proxy_protocol {
            return self.go_on(Phase::BeginTls);
        }
        self.wait(now, PROXY_TIMEOUT);
        self.go_on(Phase::ProxyHeader {
            is_recognized: false,
        })
    }

    fn detect_tls(&mut self, now: Now) -> Next {
        if self.kept.is_empty() && now < self.deadline {
            return Next::Wait;
        }
        self.wants_tls = self.kept.first() == Some(&TLS_HANDSHAKE);
        match self.phase {
            Phase::DetectTls => self.expect_proxy_header(now),
            _ => self.go_on(Phase::BeginTls),
        }
    }

    fn read_header(&mut self, was_recognized: bool, now: Now) -> Next {
        match proxy::parse(&self.kept) {
            Ok(Header::Partial { is_recognized }) => {
                if is_recognized && !was_recognized {
                    // nats-server restarts the timeout once it has detected the version.
                    self.wait(now, PROXY_TIMEOUT);
                    self.phase = Phase::ProxyHeader { is_recognized };
                }
                if now < self.deadline {
                    return Next::Wait;
                }
                let what = proxy::unfinished(&self.kept);
                self.refuse(Refusal::ProxyHeader(format!("{what}: i/o timeout")))
            }
            Ok(Header::Absent) => self.go_on(Phase::BeginTls),
            Ok(Header::Present { source, len }) => {
                self.kept.drain(..len);
                self.after_header(now);
                source.map_or(Next::Again, |source| Next::Do(Step::Source(source)))
            }
            Err(error) => self.refuse(Refusal::ProxyHeader(error.to_string())),
        }
    }

    fn after_header(&mut self, now: Now) {
        self.phase = Phase::BeginTls;
        if let Some(tls) = &self.listener_policy.tls
            && self.listener_policy.allow_non_tls
            && !self.is_tls_first
        {
            // The byte used for TLS detection was part of the PROXY header, so detect again.
            let timeout = tls.timeout();
            self.wait(now, timeout);
            self.phase = Phase::DetectTlsAgain;
        }
    }

    fn begin_tls(&mut self, now: Now) -> Next {
        let tls = self.listener_policy.tls.clone().filter(|_| self.wants_tls);
        let Some(tls) = tls else {
            return self.after_tls(None);
        };
        if !tls.allow(now) {
            return self.refuse(Refusal::Throttled);
        }
        match TlsHandshake::new(&tls) {
            Ok(handshake) => {
                self.wait(now, tls.timeout());
                if self.listener_policy.websocket.is_some() {
                    self.deadline = self.deadline.min(self.upgrade_by);
                }
                self.phase = Phase::Tls(Box::new(handshake));
                Next::Do(Step::TlsBegins)
            }
            Err(failure) => self.refuse(Refusal::Tls(failure)),
        }
    }

    fn shake_hands(&mut self, now: Now, outgoing: &mut Vec<u8>) -> Next {
        let Phase::Tls(handshake) = &mut self.phase else {
            return Next::Wait;
        };
        let is_plain = self.listener_policy.websocket.is_some()
            && PLAIN_REQUESTS.iter().any(|it| self.kept.starts_with(*it));
        let sent = outgoing.len();
        match handshake.advance(&mut self.kept, outgoing) {
            Ok(Progress::Waiting) if now >= self.deadline => self.refuse(Refusal::TlsTimeout),
            Ok(Progress::Waiting) => Next::Wait,
            Ok(Progress::Finished) => self.finish(outgoing),
            Err(failure) => {
                if is_plain {
                    outgoing.truncate(sent);
                    outgoing.extend_from_slice(PLAIN_HTTP_REJECTION);
                }
                self.refuse(Refusal::Tls(failure))
            }
        }
    }

    fn finish(&mut self, outgoing: &mut Vec<u8>) -> Next {
        let Phase::Tls(handshake) = std::mem::replace(&mut self.phase, Phase::Over) else {
            return Next::Wait;
        };
        match handshake.into_stream(outgoing) {
            Ok((stream, mut secured)) => {
                secured.is_first = self.is_tls_first;
                self.after_tls(Some((Box::new(stream), Box::new(secured))))
            }
            Err(failure) => self.refuse(Refusal::Tls(failure)),
        }
    }

    /// Opens the session, or first waits for the WebSocket upgrade request.
    fn after_tls(&mut self, secure: Option<(Box<Stream>, Box<TlsInfo>)>) -> Next {
        if self.listener_policy.websocket.is_some() {
            self.deadline = self.upgrade_by;
            return self.go_on(Phase::Upgrade(Box::new(Upgrade::new(secure))));
        }
        self.phase = Phase::Over;
        Next::Do(Step::Open(Established {
            greeting: self.is_tls_first.then(|| self.greeting(true)),
            secure,
            websocket: None,
        }))
    }

    fn refuse(&mut self, refusal: Refusal) -> Next {
        self.phase = Phase::Over;
        Next::Do(Step::Refuse(refusal))
    }

    fn wait(&mut self, now: Now, time: Duration) {
        self.deadline = now.after(time);
    }
}

#[cfg(test)]
mod tests;
