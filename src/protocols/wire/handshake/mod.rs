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
use super::websocket::upgrade::UpgradeInfo;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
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
    pub force_tls_required: bool,
    /// Include `client_ip`. Behind a proxy, the address is only known after the PROXY header.
    pub include_client_ip: bool,
    /// The WebSocket upgrade request came from a leaf node.
    pub is_leaf: bool,
    /// Do not offer S2 to that leaf node.
    pub disable_s2: bool,
    /// The WebSocket upgrade request came from an MQTT client, which gets no `INFO`.
    pub is_mqtt: bool,
}

impl Greeting {
    /// For connections without stages (no TLS, PROXY header or WebSocket).
    pub const PLAIN: Greeting = Greeting {
        tls: TlsOffer::NONE,
        force_tls_required: false,
        include_client_ip: true,
        is_leaf: false,
        disable_s2: false,
        is_mqtt: false,
    };
}

/// An action for the driver.
#[derive(Debug)]
pub enum Step {
    /// Send `INFO`.
    SendInfo(Greeting),
    /// Replace the peer address, which is the proxy's, with the client's real address.
    SetPeerAddress(SocketAddr),
    /// Log that the TLS handshake begins.
    TlsStarted,
    /// Start the session. This is the last step.
    Open(Established),
    /// Flush `outgoing` and close the connection. This is the last step.
    Reject(Rejection),
}

/// The result of a handshake.
#[derive(Debug)]
pub struct Established {
    /// `None` for a connection without TLS.
    pub tls: Option<(Box<Stream>, Box<TlsInfo>)>,
    /// `None` for a connection without WebSocket.
    pub websocket: Option<(Box<Framing>, Box<UpgradeInfo>)>,
    /// The `INFO` to send now; `None` if it has been sent before.
    pub greeting: Option<Greeting>,
}

/// Information about the client that the handshake produced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandshakeInfo {
    /// `None` for a connection without TLS.
    pub tls: Option<Box<TlsInfo>>,
    /// `None` for a connection without WebSocket.
    pub websocket: Option<Box<UpgradeInfo>>,
}

/// The result of a handshake performed by another thread, which keeps the client's socket and TLS
/// state, and relays the bytes.
#[derive(Debug)]
pub struct RelayedHandshake {
    pub info: HandshakeInfo,
    /// `None` for a connection without WebSocket.
    pub framing: Option<Box<Framing>>,
}

/// The reason why a handshake was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    ProxyHeader(String),
    /// More TLS handshakes than `connection_rate_limit` allows.
    Throttled,
    TlsTimeout,
    /// The peer disconnected before its first byte of TLS, for the given reason.
    TlsNotStarted(String),
    Tls(Failure),
    /// The WebSocket upgrade was rejected, for the given reason.
    Upgrade(String),
}

impl Rejection {
    /// Converts the rejection to a monitoring failure. Those that load balancer probes cause are
    /// marked as expected.
    pub fn failure(&self) -> failures::Failure {
        // `is_probe` is `true` if a load balancer's probe may be the cause.
        let rejected = |name, text, is_probe| {
            let reason = Reason::new(Outcome::RejectedConnection, name);
            failures::Failure::new(reason.expected_if(is_probe), text)
        };
        let violation = |name, text, is_probe| {
            let mut failure = rejected(name, text, is_probe);
            failure.reason = failure.reason.with_parent("protocol_violation");
            failure
        };
        let tls_failure =
            |is_probe| rejected("tls_handshake", "the TLS handshake failed", is_probe);

        match self {
            Rejection::ProxyHeader(reason) => {
                let text = "the PROXY header is missing or not valid";
                violation("proxy_header", text, reason.ends_with("EOF")).with_detail(reason)
            }
            Rejection::Throttled => {
                let text = "too many TLS handshakes per second";
                rejected("connection_rate_limit", text, false)
            }
            Rejection::TlsTimeout => tls_failure(false).with_detail("timeout"),
            Rejection::TlsNotStarted(reason) => tls_failure(true).with_detail(reason),
            Rejection::Tls(failure) => tls_failure(failure.is_probe).with_detail(&failure.text),
            Rejection::Upgrade(reason) if reason.starts_with("origin not allowed") => {
                let text = "the origin of the WebSocket is not allowed";
                violation("websocket_origin", text, false).with_detail(reason)
            }
            Rejection::Upgrade(reason) => {
                let text = "the request for a WebSocket is missing or not valid";
                violation("websocket_upgrade", text, true).with_detail(reason)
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
    buffer: Vec<u8>,
    deadline: MonoTime,
    /// The deadline for the WebSocket upgrade request.
    upgrade_deadline: MonoTime,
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
    StartTls,
    Tls(Box<TlsHandshake>),
    Upgrade(Box<Upgrade>),
    Done,
}

/// The outcome of polling the current phase once.
#[derive(Debug)]
enum PollResult {
    Continue,
    Wait,
    Emit(Step),
}

impl Handshake {
    pub fn new(listener_policy: Arc<ListenerPolicy>) -> Handshake {
        Handshake {
            wants_tls: listener_policy.tls.is_some() && !listener_policy.allow_non_tls,
            listener_policy,
            phase: Phase::Start,
            buffer: Vec::new(),
            deadline: MonoTime::ZERO,
            upgrade_deadline: MonoTime::ZERO,
            is_tls_first: false,
        }
    }

    /// Adds received bytes.
    pub fn handle_input(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Number of received bytes that [`Handshake::advance`] has not consumed yet.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// When to call [`Handshake::advance`] even if no bytes arrive.
    pub fn deadline(&self) -> MonoTime {
        self.deadline
    }

    /// The received bytes that belong to the session.
    pub fn take_rest(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.buffer)
    }

    /// Returns the next step, or `None` if more bytes or time are needed. Appends any output to
    /// `outgoing`.
    pub fn advance(&mut self, now: MonoTime, outgoing: &mut Vec<u8>) -> Option<Step> {
        loop {
            match self.poll_phase(now, outgoing) {
                PollResult::Continue => {}
                PollResult::Wait => return None,
                PollResult::Emit(step) => return Some(step),
            }
        }
    }

    /// Handles the peer's disconnect. Returns why the handshake failed, or `None` if it is not
    /// worth logging. `error` is the socket's read error, or `None` if the peer closed it.
    pub fn handle_disconnect(&self, error: Option<&str>) -> Option<Rejection> {
        match &self.phase {
            Phase::ProxyHeader { .. } => Some(Rejection::ProxyHeader(proxy::truncation_error(
                &self.buffer,
                error,
            ))),
            Phase::AwaitTlsFirst | Phase::StartTls | Phase::Tls(_) => {
                let text = match error {
                    Some(error) => error,
                    None if self.buffer.is_empty() => "EOF",
                    None => "unexpected EOF",
                };
                let has_started = !self.buffer.is_empty()
                    || matches!(&self.phase, Phase::Tls(handshake) if handshake.has_started());
                if has_started {
                    Some(Rejection::Tls(Failure::new(text)))
                } else {
                    Some(Rejection::TlsNotStarted(text.to_owned()))
                }
            }
            Phase::Start
            | Phase::DetectTls
            | Phase::DetectTlsAgain
            | Phase::Upgrade(_)
            | Phase::Done => None,
        }
    }

    fn poll_phase(&mut self, now: MonoTime, outgoing: &mut Vec<u8>) -> PollResult {
        match self.phase {
            Phase::Start => self.start(now),
            Phase::AwaitTlsFirst => self.await_tls_first(now),
            Phase::DetectTls | Phase::DetectTlsAgain => self.detect_tls(now),
            Phase::ProxyHeader { is_recognized } => self.read_proxy_header(is_recognized, now),
            Phase::StartTls => self.start_tls(now),
            Phase::Tls(_) => self.advance_tls(now, outgoing),
            Phase::Upgrade(_) => self.upgrade(now, outgoing),
            Phase::Done => PollResult::Wait,
        }
    }

    fn start(&mut self, now: MonoTime) -> PollResult {
        if let Some(websocket) = &self.listener_policy.websocket {
            self.upgrade_deadline = now.after(websocket.timeout());
            return self.expect_proxy_header(now);
        }
        let tls = self.listener_policy.tls.as_ref();
        match tls.map_or(HandshakeFirst::No, |tls| tls.handshake_first()) {
            HandshakeFirst::No => self.send_info(now),
            HandshakeFirst::Always => {
                self.is_tls_first = true;
                self.wants_tls = true;
                self.expect_proxy_header(now)
            }
            HandshakeFirst::Within(delay) => {
                self.is_tls_first = true;
                self.wants_tls = true;
                self.set_deadline(now, delay);
                self.enter_phase(Phase::AwaitTlsFirst)
            }
        }
    }

    fn await_tls_first(&mut self, now: MonoTime) -> PollResult {
        if !self.buffer.is_empty() {
            self.expect_proxy_header(now)
        } else if now >= self.deadline {
            self.is_tls_first = false;
            self.send_info(now)
        } else {
            PollResult::Wait
        }
    }

    fn send_info(&mut self, now: MonoTime) -> PollResult {
        match &self.listener_policy.tls {
            Some(tls) if self.listener_policy.allow_non_tls => {
                let timeout = tls.timeout();
                self.set_deadline(now, timeout);
                self.phase = Phase::DetectTls;
            }
            _ => {
                self.expect_proxy_header(now);
            }
        }
        PollResult::Emit(Step::SendInfo(self.greeting(false)))
    }

    fn enter_phase(&mut self, phase: Phase) -> PollResult {
        self.phase = phase;
        PollResult::Continue
    }

    fn greeting(&self, is_past_proxy_header: bool) -> Greeting {
        Greeting {
            tls: self.listener_policy.tls_offer(),
            force_tls_required: self.is_tls_first,
            include_client_ip: is_past_proxy_header || !self.listener_policy.proxy_protocol,
            ..Greeting::PLAIN
        }
    }

    fn expect_proxy_header(&mut self, now: MonoTime) -> PollResult {
        if !self.listener_policy.proxy_protocol {
            return self.enter_phase(Phase::StartTls);
        }
        self.set_deadline(now, PROXY_TIMEOUT);
        self.enter_phase(Phase::ProxyHeader {
            is_recognized: false,
        })
    }

    fn detect_tls(&mut self, now: MonoTime) -> PollResult {
        if self.buffer.is_empty() && now < self.deadline {
            return PollResult::Wait;
        }
        self.wants_tls = self.buffer.first() == Some(&TLS_HANDSHAKE);
        match self.phase {
            Phase::DetectTls => self.expect_proxy_header(now),
            _ => self.enter_phase(Phase::StartTls),
        }
    }

    fn read_proxy_header(&mut self, was_recognized: bool, now: MonoTime) -> PollResult {
        match proxy::parse(&self.buffer) {
            Ok(Header::Partial { is_recognized }) => {
                if is_recognized && !was_recognized {
                    // nats-server restarts the timeout once it has detected the version.
                    self.set_deadline(now, PROXY_TIMEOUT);
                    self.phase = Phase::ProxyHeader { is_recognized };
                }
                if now < self.deadline {
                    return PollResult::Wait;
                }
                let context = proxy::pending_part(&self.buffer);
                self.reject(Rejection::ProxyHeader(format!("{context}: i/o timeout")))
            }
            Ok(Header::Absent) => self.enter_phase(Phase::StartTls),
            Ok(Header::Present { source, len }) => {
                self.buffer.drain(..len);
                self.after_proxy_header(now);
                source.map_or(PollResult::Continue, |source| {
                    PollResult::Emit(Step::SetPeerAddress(source))
                })
            }
            Err(error) => self.reject(Rejection::ProxyHeader(error.to_string())),
        }
    }

    fn after_proxy_header(&mut self, now: MonoTime) {
        self.phase = Phase::StartTls;
        if let Some(tls) = &self.listener_policy.tls
            && self.listener_policy.allow_non_tls
            && !self.is_tls_first
        {
            // The byte used for TLS detection was part of the PROXY header, so detect again.
            let timeout = tls.timeout();
            self.set_deadline(now, timeout);
            self.phase = Phase::DetectTlsAgain;
        }
    }

    fn start_tls(&mut self, now: MonoTime) -> PollResult {
        if !self.wants_tls {
            return self.after_tls(None);
        }
        let Some(tls) = self.listener_policy.tls.clone() else {
            return self.after_tls(None);
        };
        if !tls.admit_handshake(now) {
            return self.reject(Rejection::Throttled);
        }

        match TlsHandshake::new(&tls) {
            Ok(handshake) => {
                self.set_deadline(now, tls.timeout());
                if self.listener_policy.websocket.is_some() {
                    self.deadline = self.deadline.min(self.upgrade_deadline);
                }
                self.phase = Phase::Tls(Box::new(handshake));
                PollResult::Emit(Step::TlsStarted)
            }
            Err(failure) => self.reject(Rejection::Tls(failure)),
        }
    }

    fn advance_tls(&mut self, now: MonoTime, outgoing: &mut Vec<u8>) -> PollResult {
        let Phase::Tls(handshake) = &mut self.phase else {
            return PollResult::Wait;
        };

        let is_plain_http = self.listener_policy.websocket.is_some()
            && PLAIN_REQUESTS
                .iter()
                .any(|prefix| self.buffer.starts_with(*prefix));
        let len_before = outgoing.len();
        match handshake.advance(&mut self.buffer, outgoing) {
            Ok(Progress::Waiting) if now >= self.deadline => self.reject(Rejection::TlsTimeout),
            Ok(Progress::Waiting) => PollResult::Wait,
            Ok(Progress::Finished) => self.finish_tls(outgoing),
            Err(failure) => {
                if is_plain_http {
                    outgoing.truncate(len_before);
                    outgoing.extend_from_slice(PLAIN_HTTP_REJECTION);
                }
                self.reject(Rejection::Tls(failure))
            }
        }
    }

    fn finish_tls(&mut self, outgoing: &mut Vec<u8>) -> PollResult {
        let Phase::Tls(handshake) = std::mem::replace(&mut self.phase, Phase::Done) else {
            return PollResult::Wait;
        };
        match handshake.into_stream(outgoing) {
            Ok((stream, mut tls_info)) => {
                tls_info.is_handshake_first = self.is_tls_first;
                self.after_tls(Some((Box::new(stream), Box::new(tls_info))))
            }
            Err(failure) => self.reject(Rejection::Tls(failure)),
        }
    }

    /// Opens the session, or first waits for the WebSocket upgrade request.
    fn after_tls(&mut self, tls: Option<(Box<Stream>, Box<TlsInfo>)>) -> PollResult {
        if self.listener_policy.websocket.is_some() {
            self.deadline = self.upgrade_deadline;
            return self.enter_phase(Phase::Upgrade(Box::new(Upgrade::new(tls))));
        }
        self.phase = Phase::Done;
        PollResult::Emit(Step::Open(Established {
            greeting: self.is_tls_first.then(|| self.greeting(true)),
            tls,
            websocket: None,
        }))
    }

    fn reject(&mut self, rejection: Rejection) -> PollResult {
        self.phase = Phase::Done;
        PollResult::Emit(Step::Reject(rejection))
    }

    fn set_deadline(&mut self, now: MonoTime, timeout: Duration) {
        self.deadline = now.after(timeout);
    }
}

#[cfg(test)]
mod tests;
