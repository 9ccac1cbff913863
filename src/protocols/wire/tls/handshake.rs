//! One TLS handshake, from the ClientHello to the traffic keys. *Once per connection, and
//! expensive.*
//!
//! rustls is fed one record at a time, so it never decrypts data that follows the handshake: those
//! bytes belong to the [`Stream`]. A handshake takes 0.3 ms with a 2048-bit RSA key, and 0.1 ms
//! with a P-256 key (docs/decisions/0007). The driver decides when to schedule the handshake.

use super::acceptor::{RecordingVerifier, describe_failure};
use super::failure::Failure;
use super::peer::{PeerCertificate, hex};
use super::record::{HEADER_BYTES, SEALED_BYTES_MAX, record_len};
use super::side::{Outcome, Side};
use super::stream::Stream;
use super::{Acceptor, Connector, TlsInfo, algorithms};
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::{AlertDescription, CommonState, ProtocolVersion};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of bytes buffered during a handshake. Even a long certificate chain is smaller.
pub const BUFFERED_BYTES_MAX: usize = 128 * 1024;

/// The valid content types and versions of a first record. Anything else means that the peer is not
/// using TLS.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const MAJOR_VERSION_LIMIT: u8 = 0x10;
/// The first byte of SSL 2.
const SSL2: u8 = 0x80;

/// A TLS handshake in progress.
pub struct TlsHandshake {
    config: TlsConfig,
    connection: Side,
    recorder: Option<Arc<RecordingVerifier>>,
    has_checked_first_record: bool,
    /// Whether anything was sent, possibly already encrypted.
    has_written: bool,
    /// Number of buffered bytes that have been exposed to rustls.
    exposed_len: usize,
}

/// The `tls` block of a handshake.
enum TlsConfig {
    Server(Arc<Acceptor>),
    Client(Arc<Connector>),
}

/// The state of a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// More bytes are needed.
    Waiting,
    /// The keys are ready, so call [`TlsHandshake::into_stream`]. Any remaining bytes belong to the
    /// stream.
    Finished,
}

impl TlsHandshake {
    /// Starts a server-side handshake.
    ///
    /// # Errors
    /// If rustls rejects the configuration.
    pub fn new(acceptor: &Arc<Acceptor>) -> Result<TlsHandshake, Failure> {
        let to_failure = |error: rustls::Error| Failure::from_error(&error, &[]);
        let (config, recorder) = acceptor.handshake_config().map_err(to_failure)?;
        let connection = UnbufferedServerConnection::new(config).map_err(to_failure)?;
        let connection = Side::Server(Box::new(connection));
        Ok(TlsHandshake::with_connection(
            TlsConfig::Server(Arc::clone(acceptor)),
            connection,
            recorder,
        ))
    }

    /// A handshake with the server that was dialled as `host`. Appends its first message to
    /// `outgoing`.
    ///
    /// # Errors
    /// When `host` is neither a name nor an address.
    pub fn dial(
        connector: &Arc<Connector>,
        host: &str,
        outgoing: &mut Vec<u8>,
    ) -> Result<TlsHandshake, Failure> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| Failure::new(format!("tls: {error}")))?;
        let connection = UnbufferedClientConnection::new(Arc::clone(&connector.config), name)
            .map_err(|error| Failure::from_error(&error, &[]))?;

        let connection = Side::Client(Box::new(connection));
        let mut handshake = TlsHandshake::with_connection(
            TlsConfig::Client(Arc::clone(connector)),
            connection,
            None,
        );
        handshake.step(&mut Vec::new(), outgoing)?;
        Ok(handshake)
    }

    fn with_connection(
        config: TlsConfig,
        connection: Side,
        recorder: Option<Arc<RecordingVerifier>>,
    ) -> TlsHandshake {
        TlsHandshake {
            config,
            connection,
            recorder,
            has_checked_first_record: false,
            has_written: false,
            exposed_len: 0,
        }
    }

    /// Consumes complete records from the front of `incoming`, and appends any output to
    /// `outgoing`. After an error, the output may be an alert.
    ///
    /// # Errors
    /// If the handshake fails.
    pub fn advance(
        &mut self,
        incoming: &mut Vec<u8>,
        outgoing: &mut Vec<u8>,
    ) -> Result<Progress, Failure> {
        self.check_first_record(incoming, outgoing)?;
        while self.expose_next_record(incoming, outgoing)? {
            if self.step(incoming, outgoing)? {
                return Ok(Progress::Finished);
            }
        }
        if incoming.len() > BUFFERED_BYTES_MAX {
            return Err(Failure::new("tls: handshake messages are too long"));
        }
        Ok(Progress::Waiting)
    }

    /// Whether the peer has sent the header of a record.
    pub(in crate::wire) fn has_started(&self) -> bool {
        self.has_checked_first_record
    }

    /// Rejects a peer that is not using TLS at all. As in Go, it gets no alert.
    fn check_first_record(
        &mut self,
        incoming: &[u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        let Some([kind, major, ..]) = incoming.first_chunk::<HEADER_BYTES>() else {
            return Ok(());
        };
        if std::mem::replace(&mut self.has_checked_first_record, true) {
            return Ok(());
        }

        if *kind == SSL2 {
            outgoing.extend(alert(AlertDescription::ProtocolVersion));
            return Err(Failure::new("tls: unsupported SSLv2 handshake received"));
        }
        if !matches!(*kind, ALERT | HANDSHAKE) || *major >= MAJOR_VERSION_LIMIT {
            let text = "tls: first record does not look like a TLS handshake";
            return Err(Failure::probe(text));
        }
        Ok(())
    }

    /// Exposes the next record to rustls if it is complete, and returns whether it was.
    fn expose_next_record(
        &mut self,
        incoming: &[u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let rest = &incoming[self.exposed_len..];
        let Some(len) = record_len(rest) else {
            return Ok(false);
        };
        if len > HEADER_BYTES + SEALED_BYTES_MAX {
            if !self.has_written {
                outgoing.extend(alert(AlertDescription::RecordOverflow));
            }
            let len = len - HEADER_BYTES;
            let text = format!("tls: oversized record received with length {len}");
            return Err(Failure::new(text));
        }

        let is_complete = rest.len() >= len;
        if is_complete {
            self.exposed_len += len;
        }
        Ok(is_complete)
    }

    /// Lets rustls process the exposed records. Returns `true` once the handshake is finished.
    fn step(&mut self, incoming: &mut Vec<u8>, outgoing: &mut Vec<u8>) -> Result<bool, Failure> {
        loop {
            let result = self
                .connection
                .step(&mut incoming[..self.exposed_len], outgoing);
            let (outcome, consumed) = result.map_err(|error| {
                self.flush_alert(outgoing);
                describe_failure(&error, self.recorder.as_deref())
            })?;
            incoming.drain(..consumed);
            self.exposed_len -= consumed;
            match outcome {
                Outcome::Wrote => self.has_written = true,
                Outcome::Continue => {}
                Outcome::Blocked => return Ok(!self.connection.state().is_handshaking()),
                Outcome::Closed => return Err(Failure::new("EOF")),
            }
        }
    }

    /// Appends the alert for an error. rustls yields all pending output before it reads input
    /// again.
    fn flush_alert(&mut self, outgoing: &mut Vec<u8>) {
        while self.connection.state().wants_write() {
            let Ok((Outcome::Wrote, _)) = self.connection.step(&mut [], outgoing) else {
                return;
            };
            self.has_written = true;
        }
        if !self.has_written {
            // rustls sends no alert for a message that it cannot parse.
            outgoing.extend(alert(AlertDescription::DecodeError));
        }
    }

    /// Converts a finished handshake into a stream. After an error, `outgoing` may contain an
    /// alert.
    ///
    /// # Errors
    /// If the peer's certificate is not accepted.
    pub fn into_stream(self, outgoing: &mut Vec<u8>) -> Result<(Stream, TlsInfo), Failure> {
        let info = tls_info(self.connection.state())?;
        let (secrets, keys) = self
            .connection
            .into_keys()
            .map_err(|error| Failure::from_error(&error, &[]))?;
        let mut stream = Stream::new(secrets, keys)
            .ok_or_else(|| Failure::new("tls: keys of an unknown cipher suite"))?;

        let verdict = match &self.config {
            TlsConfig::Server(acceptor) => check_client(acceptor, &info.peer),
            TlsConfig::Client(connector) => {
                check_pins(connector.pinned.as_ref(), info.peer.first())
            }
        };
        if let Err(failure) = verdict {
            stream.close(AlertDescription::BadCertificate, outgoing);
            return Err(failure);
        }
        Ok((stream, info))
    }
}

/// Validates a handshake that was performed elsewhere, with [`Acceptor::for_http`].
///
/// # Errors
/// If the server does not accept the client's certificate.
pub fn validate_accepted(
    acceptor: &Acceptor,
    connection: &CommonState,
) -> Result<TlsInfo, Failure> {
    let info = tls_info(connection)?;
    check_client(acceptor, &info.peer)?;
    Ok(info)
}

fn tls_info(connection: &CommonState) -> Result<TlsInfo, Failure> {
    let suite = connection.negotiated_cipher_suite();
    let chain = connection.peer_certificates().unwrap_or_default();
    Ok(TlsInfo {
        version: match connection.protocol_version() {
            Some(ProtocolVersion::TLSv1_3) => "1.3",
            _ => "1.2",
        },
        cipher_suite: suite.map_or("unknown", algorithms::name),
        is_handshake_first: false,
        leaf: chain.first().map(|leaf| leaf.as_ref().into()),
        // The verifier has already parsed the chain of a full handshake, but a resumed session's
        // chain comes from a ticket.
        peer: PeerCertificate::read_all(chain).map_err(Failure::unreadable)?,
    })
}

/// Checks the pinned certificates, which rustls does not. Also rejects a client without a
/// certificate, if one is required.
fn check_client(acceptor: &Acceptor, peer: &[PeerCertificate]) -> Result<(), Failure> {
    let leaf = peer.first();
    if acceptor.verifies_clients() && leaf.is_none() {
        return Err(Failure::new("tls: client didn't provide a certificate"));
    }
    check_pins(acceptor.pinned(), leaf)
}

fn check_pins(
    pinned: Option<&BTreeSet<[u8; 32]>>,
    leaf: Option<&PeerCertificate>,
) -> Result<(), Failure> {
    let Some(pinned) = pinned else {
        return Ok(());
    };
    let debug_line = match leaf {
        None => "Failed pinned cert test as client did not provide a certificate".to_owned(),
        Some(leaf) if pinned.contains(&leaf.key_sha256) => return Ok(()),
        Some(leaf) => {
            format!(
                "Failed pinned cert test for key id: {}",
                hex(&leaf.key_sha256)
            )
        }
    };
    Err(Failure {
        debug_line: Some(debug_line),
        ..Failure::new("certificate not pinned")
    })
}

/// Encodes a fatal plaintext alert, for use before keys exist.
fn alert(description: AlertDescription) -> [u8; HEADER_BYTES + 2] {
    // Record type, version 3.1, length 2, level fatal (2), and the description.
    [ALERT, 3, 1, 0, 2, 2, u8::from(description)]
}

impl std::fmt::Debug for TlsHandshake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsHandshake")
            .field("has_checked_first_record", &self.has_checked_first_record)
            .finish_non_exhaustive()
    }
}
