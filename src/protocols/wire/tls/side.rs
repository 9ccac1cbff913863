//! Unifies rustls's separate types for server and client connections. The broker is the TLS client
//! on routes that it dials.

use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::kernel::KernelConnection;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{CommonState, ConnectionTrafficSecrets, Error, ExtractedSecrets, ProtocolVersion};

/// A connection during its handshake.
pub(super) enum Side {
    Server(Box<UnbufferedServerConnection>),
    Client(Box<UnbufferedClientConnection>),
}

/// The outcome of one rustls step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// rustls wrote a message.
    Wrote,
    Continue,
    /// rustls needs more input, or the handshake is finished.
    Blocked,
    Closed,
}

/// Derives the next keys of an established connection.
pub(super) enum Keys {
    Server(KernelConnection<ServerConnectionData>),
    Client(KernelConnection<ClientConnectionData>),
}

/// The result of a key update: the sequence number and key for the next record.
type KeyUpdate = Result<(u64, ConnectionTrafficSecrets), Error>;

impl Side {
    pub(super) fn state(&self) -> &CommonState {
        match self {
            Side::Server(connection) => connection,
            Side::Client(connection) => connection,
        }
    }

    /// Runs one rustls step. Also returns how many bytes of `input` were consumed.
    pub(super) fn step(
        &mut self,
        input: &mut [u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<(Outcome, usize), Error> {
        match self {
            Side::Server(connection) => {
                handle_status(connection.process_tls_records(input), outgoing)
            }
            Side::Client(connection) => {
                handle_status(connection.process_tls_records(input), outgoing)
            }
        }
    }

    pub(super) fn into_keys(self) -> Result<(ExtractedSecrets, Keys), Error> {
        Ok(match self {
            Side::Server(connection) => {
                let (secrets, keys) = connection.dangerous_into_kernel_connection()?;
                (secrets, Keys::Server(keys))
            }
            Side::Client(connection) => {
                let (secrets, keys) = connection.dangerous_into_kernel_connection()?;
                (secrets, Keys::Client(keys))
            }
        })
    }
}

impl Keys {
    pub(super) fn protocol_version(&self) -> ProtocolVersion {
        match self {
            Keys::Server(keys) => keys.protocol_version(),
            Keys::Client(keys) => keys.protocol_version(),
        }
    }

    pub(super) fn update_rx_secret(&mut self) -> KeyUpdate {
        match self {
            Keys::Server(keys) => keys.update_rx_secret(),
            Keys::Client(keys) => keys.update_rx_secret(),
        }
    }

    pub(super) fn update_tx_secret(&mut self) -> KeyUpdate {
        match self {
            Keys::Server(keys) => keys.update_tx_secret(),
            Keys::Client(keys) => keys.update_tx_secret(),
        }
    }
}

fn handle_status<Data>(
    UnbufferedStatus { discard, state }: UnbufferedStatus<'_, '_, Data>,
    outgoing: &mut Vec<u8>,
) -> Result<(Outcome, usize), Error> {
    let outcome = match state? {
        ConnectionState::EncodeTlsData(mut message) => {
            let start = outgoing.len();
            // Encoding into an empty buffer fails, and reports the required size.
            if let Err(EncodeError::InsufficientSize(size)) = message.encode(&mut []) {
                outgoing.resize(start + size.required_size, 0);
                let written = message.encode(&mut outgoing[start..]).unwrap_or_default();
                outgoing.truncate(start + written);
            }
            Outcome::Wrote
        }
        ConnectionState::TransmitTlsData(sent) => {
            sent.done();
            Outcome::Continue
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Outcome::Blocked,
        _ => Outcome::Closed,
    };
    Ok((outcome, discard))
}
