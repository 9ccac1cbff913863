//! TLS options: file paths and protocol settings.
//!
//! *Control path.* `runtime` reads the files, and `wire` implements TLS. Modelled on nats-server's
//! `opts.go` and Go's `crypto/tls`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// The TLS settings of one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    /// A listener has at least one certificate. Each client gets the first certificate that is
    /// compatible with it.
    pub certificates: Vec<CertificateFiles>,
    /// The certificate authorities that client certificates must chain to.
    pub ca_file: Option<PathBuf>,
    /// Those authorities' certificate revocation lists (PEM or DER).
    pub crl_file: Option<PathBuf>,
    /// Whether to reread the files when they change, without a reload.
    pub watches_files: bool,
    /// Whether clients must present a certificate.
    pub verify: bool,
    /// Whether client certificates are mapped to users.
    pub map: bool,
    /// The handshake timeout.
    pub timeout: Duration,
    pub handshake_first: HandshakeFirst,
    pub min_version: TlsVersion,
    /// The cipher suites by nats-server's names, in order of preference. Empty selects the default.
    pub cipher_suites: Vec<String>,
    /// The curves by nats-server's names, in order of preference. Empty selects the default.
    pub curves: Vec<String>,
    /// SHA-256 digests of the allowed client public keys (DER `SubjectPublicKeyInfo`). `None`
    /// allows any key.
    pub pinned_certs: Option<BTreeSet<[u8; 32]>>,
    /// Maximum number of handshakes per second.
    pub connection_rate_limit: Option<u32>,
    /// Between servers: whether the peer's certificate must name the host of a configured route.
    pub checks_known_urls: bool,
    /// Between servers: whether to skip verifying the certificate of a dialled server.
    pub insecure: bool,
}

/// Whether Trunkline supports one of nats-server's cipher suites or curves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    Available,
    /// Not implemented by rustls, because it is rare or insecure.
    Unimplemented,
    /// Classified as insecure by Go, so nats-server accepts it only with
    /// `allow_insecure_cipher_suites`. rustls implements none of these.
    Insecure,
}

/// nats-server's names of cipher suites. Those of TLS 1.3 are always enabled, as in Go.
pub const CIPHER_SUITES: &[(&str, Availability)] = &[
    ("TLS_AES_128_GCM_SHA256", Availability::Available),
    ("TLS_AES_256_GCM_SHA384", Availability::Available),
    ("TLS_CHACHA20_POLY1305_SHA256", Availability::Available),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        Availability::Available,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        Availability::Available,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        Availability::Available,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        Availability::Available,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        Availability::Available,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        Availability::Available,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
        Availability::Unimplemented,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
        Availability::Unimplemented,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
        Availability::Unimplemented,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
        Availability::Unimplemented,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
        Availability::Insecure,
    ),
    ("TLS_ECDHE_ECDSA_WITH_RC4_128_SHA", Availability::Insecure),
    (
        "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
        Availability::Insecure,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
        Availability::Insecure,
    ),
    ("TLS_ECDHE_RSA_WITH_RC4_128_SHA", Availability::Insecure),
    ("TLS_RSA_WITH_3DES_EDE_CBC_SHA", Availability::Insecure),
    ("TLS_RSA_WITH_AES_128_CBC_SHA", Availability::Insecure),
    ("TLS_RSA_WITH_AES_128_CBC_SHA256", Availability::Insecure),
    ("TLS_RSA_WITH_AES_128_GCM_SHA256", Availability::Insecure),
    ("TLS_RSA_WITH_AES_256_CBC_SHA", Availability::Insecure),
    ("TLS_RSA_WITH_AES_256_GCM_SHA384", Availability::Insecure),
    ("TLS_RSA_WITH_RC4_128_SHA", Availability::Insecure),
];

/// nats-server's names of curves, and of their combinations with ML-KEM.
pub const CURVES: &[(&str, Availability)] = &[
    ("X25519MLKEM768", Availability::Available),
    ("SecP256r1MLKEM768", Availability::Available),
    ("X25519", Availability::Available),
    ("CurveP256", Availability::Available),
    ("CurveP384", Availability::Available),
    ("CurveP521", Availability::Available),
    ("SecP384r1MLKEM1024", Availability::Unimplemented),
];

/// The names of the supported entries in `list`.
pub fn available(list: &'static [(&str, Availability)]) -> impl Iterator<Item = &'static str> {
    let available = list
        .iter()
        .filter(|(_, availability)| *availability == Availability::Available);
    available.map(|(name, _)| *name)
}

/// nats-server's default for [`Tls::timeout`].
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay of `handshake_first: auto`.
pub const HANDSHAKE_FIRST_AUTO: Duration = Duration::from_millis(50);

impl Tls {
    /// All files that the block names.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let pairs = self.certificates.iter();
        let paths = pairs.flat_map(|pair| [&pair.certificate, &pair.key]);
        paths.chain(&self.ca_file).chain(&self.crl_file)
    }
}

impl Default for Tls {
    /// nats-server's defaults. They include no certificate, so a listener cannot use them as they
    /// are.
    fn default() -> Tls {
        Tls {
            certificates: Vec::new(),
            ca_file: None,
            crl_file: None,
            watches_files: false,
            verify: false,
            map: false,
            timeout: HANDSHAKE_TIMEOUT,
            handshake_first: HandshakeFirst::No,
            min_version: TlsVersion::V1_2,
            cipher_suites: Vec::new(),
            curves: Vec::new(),
            pinned_certs: None,
            connection_rate_limit: None,
            checks_known_urls: false,
            insecure: false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate chain, in PEM format. The server's own certificate comes first.
    pub certificate: PathBuf,
    /// The private key, in PEM format.
    pub key: PathBuf,
}

/// Whether the TLS handshake precedes `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HandshakeFirst {
    #[default]
    No,
    Always,
    /// Wait this long for the client to start a handshake, then fall back to sending `INFO`.
    Within(Duration),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    #[default]
    V1_2,
    V1_3,
}
