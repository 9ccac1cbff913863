//! TLS for a listener's connections. rustls performs the handshakes, and aws-lc provides the
//! ciphers. Sans-IO.
//!
//! | file | contents |
//! |---|---|
//! | [`acceptor`] | the server-side configuration, built from a `tls` block |
//! | [`connector`] | the client-side configuration, for dialling other servers |
//! | `certificates` | the server's certificates, and their selection for a client |
//! | `pem_file` | normalizes hand-concatenated PEM files |
//! | `algorithms` | cipher suites and curves, by nats-server's names |
//! | `curve_p521` | a curve that rustls lacks |
//! | [`handshake`] | from a ClientHello to traffic keys |
//! | `side` | one type for both server and client connections |
//! | [`stream`] | an established connection: alerts, key updates, partial records |
//! | `record` | encrypts and decrypts one record; the only hot file |
//! | [`peer`] | the contents of a client's certificate |
//! | [`trust`] | verification of peer certificates |
//! | [`revocation`] | certificate revocation lists |
//! | `resumption` | session resumption |
//! | `rate` | the limit on handshakes per second |
//! | `failure` | handshake errors, in nats-server's wording |

pub mod acceptor;
mod algorithms;
mod certificates;
pub mod connector;
mod curve_p521;
mod expiry;
mod failure;
pub mod handshake;
pub mod own_trust;
pub mod peer;
mod pem_file;
mod rate;
mod record;
mod resumption;
pub mod revocation;
mod side;
pub mod stream;
pub mod trust;

#[cfg(test)]
pub(super) mod pair;
#[cfg(test)]
mod tests;

pub use acceptor::Acceptor;
pub use connector::Connector;
pub use expiry::Expiry;
pub use failure::Failure;
use peer::PeerCertificate;
pub use revocation::Revocations;

/// The ALPN identifiers of HTTP/2 and HTTP/1.1.
pub const HTTP2: &[u8] = b"h2";
pub const HTTP1: &[u8] = b"http/1.1";

/// The properties of a connection after its TLS handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsInfo {
    /// `1.2` or `1.3`.
    pub version: &'static str,
    /// The IANA name.
    pub cipher_suite: &'static str,
    /// Whether TLS started before `INFO`.
    pub is_handshake_first: bool,
    /// The client's certificate chain, leaf first. Empty if the server did not request one.
    pub peer: Vec<PeerCertificate>,
    /// The client's own certificate (DER), for an auth callout.
    pub leaf: Option<Box<[u8]>>,
}

impl TlsInfo {
    /// Memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let peer = self.peer.iter().map(PeerCertificate::memory_bytes);
        size_of::<TlsInfo>() + peer.sum::<usize>() + self.leaf.as_ref().map_or(0, |leaf| leaf.len())
    }
}
