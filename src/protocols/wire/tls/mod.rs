//! TLS for the connections of a listener. rustls does the handshakes, aws-lc the ciphers. Sans-IO.
//!
//! | file | what |
//! |---|---|
//! | [`acceptor`] | a `tls` block of the configuration file, ready for handshakes |
//! | [`connector`] | such a block, for the servers that this one dials |
//! | `own` | the server's certificates, and which of them a client gets |
//! | `pem_file` | PEM files as people join and save them |
//! | `algorithms` | cipher suites and curves by nats-server's names |
//! | `curve_p521` | a curve that rustls does not have |
//! | [`handshake`] | from a ClientHello to keys |
//! | `side` | the server's and the client's end, as one type |
//! | [`stream`] | an established connection: alerts, key updates, records that come in pieces |
//! | `record` | encrypts and decrypts one record; the only hot file |
//! | [`peer`] | what a client's certificate says |
//! | [`trust`] | which certificates of peers are trusted |
//! | [`revocation`] | which of them are revoked |
//! | `resumption` | sessions that clients may resume |
//! | `rate` | how many handshakes may begin in a second |
//! | `fault` | why a handshake has failed, in nats-server's words |

pub mod acceptor;
mod algorithms;
pub mod connector;
mod curve_p521;
mod fault;
pub mod handshake;
mod own;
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
pub use fault::Failure;
use peer::PeerCertificate;
pub use revocation::Revocations;

/// The names of HTTP/2 and HTTP/1.1 in a TLS handshake (ALPN).
pub const HTTP2: &[u8] = b"h2";
pub const HTTP1: &[u8] = b"http/1.1";

/// What a finished TLS handshake tells about a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secured {
    /// `1.2` or `1.3`.
    pub version: &'static str,
    /// The IANA name.
    pub cipher_suite: &'static str,
    /// TLS began before `INFO`.
    pub is_first: bool,
    /// The client's certificates, its own first. Empty if the server has not asked for any.
    pub peer: Vec<PeerCertificate>,
    /// The client's own certificate (DER), for an auth callout.
    pub leaf: Option<Box<[u8]>>,
}

impl Secured {
    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        let peer = self.peer.iter().map(PeerCertificate::bytes);
        size_of::<Secured>() + peer.sum::<usize>() + self.leaf.as_ref().map_or(0, |leaf| leaf.len())
    }
}
