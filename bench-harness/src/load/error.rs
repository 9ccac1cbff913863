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
        said: String,
    },
    /// The server accepts connections, but does not respond.
    Silent {
        address: Address,
        protocol: Protocol,
        waited_s: u64,
    },
    /// The TLS handshake failed, perhaps because of the certificate.
    Tls { address: Address, source: io::Error },
    /// The server closed the connection during the handshake.
    Unanswered {
        address: Address,
        protocol: Protocol,
        source: Option<io::Error>,
    },
    /// The server rejected the connection with the message `said`.
    Refused { address: Address, said: String },
    /// The server needs something that the generator's protocol client does not support.
    Unable { address: Address, what: String },
    /// A connection was closed during the run.
    Closed {
        address: Address,
        source: Option<io::Error>,
    },
    /// A client could not reconnect in time. `last` is the error of its last attempt.
    NoReconnect { waited_s: f64, last: String },
    /// The server sent the error message `said`.
    ServerError { address: Address, said: String },
    /// A JetStream API request failed.
    JetStream {
        address: Address,
        asked: String,
        said: String,
    },
    /// The cluster did not reach an expected state in time.
    Overdue { what: &'static str, waited_s: u64 },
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
    TooManyConnections { wanted: u64, allowed: u64 },
    /// The settings are invalid. The text says why.
    Settings(String),
    /// A system call failed.
    Machine {
        what: &'static str,
        source: io::Error,
    },
}

impl LoadError {
    /// Whether the server closed the connection, or announced that it will. A client library
    /// reconnects after such an error, and reports any other one to the application.
    pub(super) fn is_disconnect(&self) -> bool {
        match self {
            LoadError::Closed { .. } | LoadError::NoReconnect { .. } => true,
            LoadError::ServerError { said, .. } => {
                let said = said.to_lowercase();
                let causes = ["stale connection", "slow consumer", "expired", "shutdown"];
                causes.iter().any(|cause| said.contains(cause))
            }
            _ => false,
        }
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
                said,
            } => write!(
                f,
                "the server at {address} does not speak {protocol}: it sent {said:?}. Check the address and the protocol"
            ),
            LoadError::Silent {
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
            LoadError::Unanswered {
                address, protocol, ..
            } => write!(
                f,
                "the server at {address} closed the connection without a {protocol} response. \
                 Check the address and the protocol. The server's log may say more"
            ),
            LoadError::Refused { address, said } => write!(
                f,
                "the server at {address} rejected the connection: {said}{}",
                if said.to_lowercase().contains("auth") {
                    ". Check user, password, token, nkey or credentials"
                } else {
                    ""
                }
            ),
            LoadError::Unable { address, what } => write!(f, "the server at {address} {what}"),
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
            LoadError::NoReconnect { waited_s, last } => {
                write!(
                    f,
                    "a client could not reconnect within {waited_s} s: {last}"
                )
            }
            LoadError::ServerError { address, said } => {
                write!(f, "the server at {address} sent an error: {said}")?;
                if said.contains("Permissions Violation") {
                    f.write_str(
                        ". Use subjects that are allowed for this user: --prefix, --subject, --inbox-prefix",
                    )
                } else {
                    Ok(())
                }
            }
            LoadError::JetStream {
                address,
                asked,
                said,
            } => write!(
                f,
                "the JetStream request {asked} to the server at {address} failed: {said}"
            ),
            LoadError::Overdue { what, waited_s } => write!(f, "after {waited_s} s, {what}"),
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
            LoadError::TooManyConnections { wanted, allowed } => write!(
                f,
                "the scenario needs {wanted} connections, but this process may open only {allowed}. \
                 Raise the hard limit of open files (`ulimit -Hn`) or use fewer connections"
            ),
            LoadError::Settings(text) => f.write_str(text),
            LoadError::Machine { what, source } => {
                write!(f, "cannot {what}: {source}")
            }
        }
    }
}

impl Error for LoadError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            LoadError::Unreachable { source, .. } | LoadError::Machine { source, .. } => {
                Some(source)
            }
            LoadError::Closed { source, .. } | LoadError::Unanswered { source, .. } => source
                .as_ref()
                .map(|source| source as &(dyn Error + 'static)),
            _ => None,
        }
    }
}
