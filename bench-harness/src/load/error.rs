//! The errors of a run. Each message says what happened, at which server, and what to do.

use super::Address;
use crate::wire::Protocol;
use std::error::Error;
use std::{fmt, io};

#[derive(Debug)]
pub enum LoadError {
    /// Connecting to the address failed.
    Unreachable { address: Address, source: io::Error },
    /// The server's response is not valid in this protocol.
    WrongProtocol {
        address: Address,
        protocol: Protocol,
        message: String,
    },
    /// The server accepts connections, but does not respond.
    HandshakeTimeout {
        address: Address,
        protocol: Protocol,
        waited_s: u64,
    },
    /// The TLS handshake failed, perhaps because of the certificate.
    Tls { address: Address, source: io::Error },
    /// The server closed the connection during the handshake.
    ClosedInHandshake {
        address: Address,
        protocol: Protocol,
        source: Option<io::Error>,
    },
    /// The server rejected the connection with the message `message`.
    Rejected { address: Address, message: String },
    /// The server needs something that the generator's protocol client does not support.
    Incompatible { address: Address, what: String },
    /// A connection was closed during the run.
    Closed {
        address: Address,
        source: Option<io::Error>,
    },
    /// A client could not reconnect in time. `last_error` is the error of its last attempt.
    ReconnectFailed { waited_s: f64, last_error: String },
    /// The server sent the error message `message`.
    ServerError { address: Address, message: String },
    /// A JetStream API request failed.
    JetStream {
        address: Address,
        request: String,
        message: String,
    },
    /// A stream or a consumer of the run no longer exists.
    Deleted(String),
    /// The cluster did not reach an expected state in time.
    Timeout { what: &'static str, waited_s: u64 },
    /// The protocol lacks something that the scenario needs.
    Unsupported {
        protocol: Protocol,
        what: &'static str,
    },
    PayloadTooLong {
        address: Address,
        bytes: u64,
        bytes_max: u64,
    },
    /// The scenario needs more connections than the file descriptor limit allows.
    TooManyConnections { required: u64, allowed: u64 },
    /// One load of a combined scenario failed.
    InLoad {
        name: String,
        source: Box<LoadError>,
    },
    /// The settings are invalid. The text says why.
    Settings(String),
    /// A system call failed.
    System {
        what: &'static str,
        source: io::Error,
    },
}

impl LoadError {
    /// Whether the server closed the connection, or announced that it will. A client library
    /// reconnects after such an error, and reports any other one to the application.
    pub(super) fn is_disconnect(&self) -> bool {
        match self {
            LoadError::Closed { .. } | LoadError::ReconnectFailed { .. } => true,
            LoadError::ServerError { message, .. } => {
                let message = message.to_lowercase();
                let causes = ["stale connection", "slow consumer", "expired", "shutdown"];
                causes.iter().any(|cause| message.contains(cause))
            }
            _ => false,
        }
    }

    /// Whether the JetStream API does not know the stream or the consumer.
    pub(super) fn is_not_found(&self) -> bool {
        let LoadError::JetStream { message, .. } = self else {
            return false;
        };
        matches!(message.as_str(), "stream not found" | "consumer not found")
    }
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LoadError::Unreachable { address, source } => write!(
                f,
                "cannot connect to {address}: {source}. Is a server running there?"
            ),
            LoadError::WrongProtocol {
                address,
                protocol,
                message,
            } => write!(
                f,
                "the server at {address} does not speak {protocol}: it sent {message:?}. Check the address and the protocol"
            ),
            LoadError::HandshakeTimeout {
                address,
                protocol,
                waited_s,
            } => write!(
                f,
                "the server at {address} accepted the connection, but sent no {protocol} response \
                 within {waited_s} s. Does it use another protocol, or TLS?"
            ),
            LoadError::Tls { address, source } => write!(
                f,
                "the TLS handshake with {address} failed: {source}. Check the server's certificate, and the CA (--tlsca)"
            ),
            LoadError::ClosedInHandshake {
                address, protocol, ..
            } => write!(
                f,
                "the server at {address} closed the connection without a {protocol} response. \
                 Check the address and the protocol. The server's log may say more"
            ),
            LoadError::Rejected { address, message } => write!(
                f,
                "the server at {address} rejected the connection: {message}{}",
                if message.to_lowercase().contains("auth") {
                    ". Check user, password, token, nkey or credentials"
                } else {
                    ""
                }
            ),
            LoadError::Incompatible { address, what } => {
                write!(f, "the server at {address} {what}")
            }
            LoadError::Closed { address, source } => {
                write!(
                    f,
                    "the server at {address} closed a connection during the run"
                )?;
                if let Some(source) = source {
                    write!(f, ": {source}")?;
                }
                f.write_str(". The server's log may say more")
            }
            LoadError::ReconnectFailed {
                waited_s,
                last_error,
            } => {
                write!(
                    f,
                    "a client could not reconnect within {waited_s} s: {last_error}"
                )
            }
            LoadError::ServerError { address, message } => {
                write!(f, "the server at {address} sent an error: {message}")?;
                if message.contains("Permissions Violation") {
                    f.write_str(
                        ". Use subjects that are allowed for this user: --prefix, --subject, --inbox-prefix",
                    )
                } else {
                    Ok(())
                }
            }
            LoadError::JetStream {
                address,
                request,
                message,
            } => write!(
                f,
                "the JetStream request {request} to the server at {address} failed: {message}"
            ),
            LoadError::Deleted(what) => write!(f, "the {what} was deleted during the run"),
            LoadError::Timeout { what, waited_s } => write!(f, "after {waited_s} s, {what}"),
            LoadError::Unsupported { protocol, what } => {
                write!(
                    f,
                    "{protocol} has no {what}. Use another scenario for this server"
                )
            }
            LoadError::PayloadTooLong {
                address,
                bytes,
                bytes_max,
            } => write!(
                f,
                "the scenario has payloads of {bytes} bytes, but the server at {address} accepts at most {bytes_max}. \
                 Raise its limit (`max_payload`) or use smaller messages"
            ),
            LoadError::TooManyConnections { required, allowed } => write!(
                f,
                "the scenario needs {required} connections, but this process may open only {allowed}. \
                 Raise the hard limit of open files (`ulimit -Hn`) or use fewer connections"
            ),
            LoadError::InLoad { name, source } => write!(f, "load {name}: {source}"),
            LoadError::Settings(text) => f.write_str(text),
            LoadError::System { what, source } => {
                write!(f, "cannot {what}: {source}")
            }
        }
    }
}

impl Error for LoadError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            LoadError::Unreachable { source, .. } | LoadError::System { source, .. } => {
                Some(source)
            }
            LoadError::Closed { source, .. } | LoadError::ClosedInHandshake { source, .. } => {
                source
                    .as_ref()
                    .map(|source| source as &(dyn Error + 'static))
            }
            LoadError::InLoad { source, .. } => Some(source.as_ref()),
            _ => None,
        }
    }
}
