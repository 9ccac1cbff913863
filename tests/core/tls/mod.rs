//! Clients that connect with TLS.

pub(crate) mod tls_carries_everything;
mod tls_client_certificates;
mod tls_handshakes;
mod tls_renewal;
mod tls_revocation;
mod tls_slow_consumer;
