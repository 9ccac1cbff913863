//! The server-side TLS configuration, built from a `tls` block and shared by all shards. *At start
//! and on reload.*
//!
//! Invariants
//! - An acceptor is immutable. A reload creates a new one for new handshakes, and existing
//!   connections keep theirs.
//! - It implements everything that the block requests, or fails with an error that names the file
//!   or option.
//! - A client can resume its session on any shard, because all shards encrypt tickets with the same
//!   keys. rustls rotates these keys every six hours under a lock, which is taken once per
//!   handshake and never for a message.
//! - It never resumes another acceptor's session, so no session outlives the revocation lists that
//!   the client's certificate was checked against.

use super::algorithms;
use super::certificates::{self, CertResolver};
use super::expiry::{Expiry, expiries};
use super::failure::Failure;
use super::peer::PeerCertificate;
use super::rate::RateLimiter;
use super::resumption::{Resumption, SessionStore};
use super::revocation::Revocations;
use super::trust::{Authorities, ClientVerifier};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ProducesTickets, ServerSessionMemoryCache, StoresServerSessions};
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme, SupportedProtocolVersion,
};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::tls::{HandshakeFirst, TlsVersion};

/// Maximum number of sessions cached for clients without tickets.
const SESSIONS_MAX: usize = 1024;
/// Number of tickets sent to a TLS 1.3 client, as in Go. Each one costs time and bandwidth.
const TLS13_TICKET_COUNT: usize = 1;

static ALL_VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];
static TLS_1_3_ONLY: &[&SupportedProtocolVersion] = &[&TLS13];

/// The environment needed to build an [`Acceptor`]: files, certificate authorities and a clock.
pub trait TlsEnv {
    /// Reads a file.
    ///
    /// # Errors
    /// If the file cannot be read. The message names the file.
    fn read(&self, path: &Path) -> Result<Vec<u8>, String>;

    /// Reads a file that may be binary, and whose bytes must not be altered.
    ///
    /// # Errors
    /// If the file cannot be read. The message names the file.
    fn read_binary(&self, path: &Path) -> Result<Vec<u8>, String> {
        self.read(path)
    }

    /// The authorities that the operating system trusts.
    ///
    /// # Errors
    /// When there are none.
    fn system_authorities(&self) -> Result<Vec<CertificateDer<'static>>, String>;

    fn clock(&self) -> Arc<dyn TimeProvider>;
}

/// Creates server-side TLS handshakes.
#[derive(Debug)]
pub struct Acceptor {
    pub(super) parts: ConfigParts,
    /// The configuration shared by all connections, if client certificates are not required.
    shared_config: Option<Arc<ServerConfig>>,
    timeout: Duration,
    handshake_first: HandshakeFirst,
    verifies_clients: bool,
    pinned_keys: Option<BTreeSet<[u8; 32]>>,
    revocations: Option<Arc<Revocations>>,
    rate_limiter: Option<RateLimiter>,
    not_after: Option<i64>,
    pub expiries: Vec<Expiry>,
    warnings: Vec<String>,
}

/// The parts of a rustls configuration.
#[derive(Debug)]
pub(super) struct ConfigParts {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) versions: &'static [&'static SupportedProtocolVersion],
    pub(super) certificates: Arc<CertResolver>,
    pub(super) verifier: Option<Arc<dyn ClientCertVerifier>>,
    pub(super) clock: Arc<dyn TimeProvider>,
    session_store: SessionStore,
}

impl Acceptor {
    /// Builds an acceptor, reading the files that `tls` names.
    ///
    /// # Errors
    /// The first error, naming its file or option.
    pub fn new(tls: &Tls, env: &dyn TlsEnv) -> Result<Acceptor, String> {
        let provider = Arc::new(algorithms::provider(&tls.cipher_suites, &tls.curves)?);
        let clock = env.clock();
        let mut warnings = Vec::new();
        let certs = load_certificates(tls, env, &provider, &clock, &mut warnings)?;

        let verifies_clients = tls.verify || tls.map;
        let verifier = if verifies_clients {
            Some(client_verifier(tls, env, &provider, &mut warnings)?)
        } else {
            // The file is unused here, but an invalid one is still an error, as in nats-server.
            if let Some(path) = &tls.ca_file {
                certificates::certificates((path, &env.read(path)?))?;
            }
            None
        };

        let revocations = Revocations::read(tls, env, &provider, &mut warnings)?;
        if revocations.is_some() && !verifies_clients {
            let text = "crl_file has no effect without verify: clients present no certificates";
            warnings.push(text.to_owned());
        }

        let parts = ConfigParts {
            provider,
            versions: versions(tls),
            certificates: Arc::new(certs),
            verifier,
            clock,
            session_store: SessionStore {
                tickets: Ticketer::new().map_err(|error| format!("no session tickets: {error}"))?,
                sessions: ServerSessionMemoryCache::new(SESSIONS_MAX),
            },
        };
        let config = parts.config(None).map_err(|error| error.to_string())?;

        Ok(Acceptor {
            expiries: expiries(tls, env),
            not_after: parts.certificates.not_after(),
            shared_config: (!verifies_clients).then(|| Arc::new(config)),
            timeout: tls.timeout,
            handshake_first: tls.handshake_first,
            verifies_clients,
            pinned_keys: tls.pinned_certs.clone(),
            revocations,
            rate_limiter: tls.connection_rate_limit.map(RateLimiter::new),
            warnings,
            parts,
        })
    }

    /// Configuration warnings for the operator.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The earliest expiry among the server's certificates, in Unix seconds.
    pub fn not_after(&self) -> Option<i64> {
        self.not_after
    }

    /// Whether clients must present a certificate.
    pub fn verifies_clients(&self) -> bool {
        self.verifies_clients
    }

    /// The handshake timeout.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    pub fn handshake_first(&self) -> HandshakeFirst {
        self.handshake_first
    }

    pub(super) fn pinned(&self) -> Option<&BTreeSet<[u8; 32]>> {
        self.pinned_keys.as_ref()
    }

    /// The revocation lists from `crl_file`.
    pub fn revocations(&self) -> Option<&Arc<Revocations>> {
        self.revocations.as_ref()
    }

    /// Counts a new handshake, and returns whether `connection_rate_limit` allows it.
    pub fn admit_handshake(&self, now: MonoTime) -> bool {
        self.rate_limiter
            .as_ref()
            .is_none_or(|rate| rate.allow(now))
    }

    /// Returns the number of handshakes that the rate limit rejected since the last call.
    pub fn take_rejected_count(&self) -> u64 {
        self.rate_limiter
            .as_ref()
            .map_or(0, RateLimiter::take_rejected)
    }

    /// Returns the configuration for one handshake, and the verifier that records why it rejects a
    /// certificate.
    pub(super) fn handshake_config(
        &self,
    ) -> Result<(Arc<ServerConfig>, Option<Arc<RecordingVerifier>>), Error> {
        if let Some(config) = &self.shared_config {
            return Ok((Arc::clone(config), None));
        }

        let parts = &self.parts;
        let recorder = parts.verifier.as_ref().map(|inner| {
            let resumption = Resumption::new(parts.session_store.clone(), Arc::clone(&parts.clock));
            Arc::new(RecordingVerifier {
                inner: Arc::clone(inner),
                resumption: Arc::new(resumption),
                revocations: self.revocations.clone(),
                rejection: OnceLock::new(),
            })
        });
        let config = parts.config(recorder.clone())?;
        Ok((Arc::new(config), recorder))
    }

    /// Returns the configuration for one handshake with an HTTP client, and a function that formats
    /// its errors like those on other ports.
    ///
    /// # Errors
    /// If rustls rejects the configuration.
    pub fn for_http(&self) -> Result<(ServerConfig, impl Fn(&Error) -> Failure + use<>), Error> {
        let (config, recorder) = self.handshake_config()?;
        let mut config = Arc::unwrap_or_clone(config);
        config.alpn_protocols = vec![super::HTTP2.to_vec(), super::HTTP1.to_vec()];
        let explain = move |error: &Error| describe_failure(error, recorder.as_deref());
        Ok((config, explain))
    }

    /// Returns a configuration for a listener without client certificates, such as the monitoring
    /// port. It shares no sessions with this acceptor's other configurations, because a session
    /// without a certificate must not be resumed where one is required.
    ///
    /// # Errors
    /// If rustls rejects the configuration.
    pub fn without_client_certificates(&self) -> Result<ServerConfig, String> {
        let config = self.parts.config_without_sessions(None);
        config.map_err(|error| error.to_string())
    }
}

impl ConfigParts {
    fn config(&self, recorder: Option<Arc<RecordingVerifier>>) -> Result<ServerConfig, Error> {
        let SessionStore { tickets, sessions } = match &recorder {
            None => self.session_store.clone(),
            Some(recorder) => SessionStore {
                tickets: Arc::clone(&recorder.resumption) as Arc<dyn ProducesTickets>,
                sessions: Arc::clone(&recorder.resumption) as Arc<dyn StoresServerSessions>,
            },
        };
        let mut config = self.config_without_sessions(recorder)?;
        // After the handshake, our own record layer takes over the keys.
        config.enable_secret_extraction = true;
        config.send_tls13_tickets = TLS13_TICKET_COUNT;
        config.ticketer = tickets;
        config.session_storage = sessions;
        Ok(config)
    }

    fn config_without_sessions(
        &self,
        recorder: Option<Arc<RecordingVerifier>>,
    ) -> Result<ServerConfig, Error> {
        let builder =
            ServerConfig::builder_with_details(Arc::clone(&self.provider), Arc::clone(&self.clock))
                .with_protocol_versions(self.versions)?;
        let builder = match recorder {
            Some(recorder) => builder.with_client_cert_verifier(recorder),
            None => builder.with_no_client_auth(),
        };

        let resolver: Arc<CertResolver> = Arc::clone(&self.certificates);
        let mut config = builder.with_cert_resolver(resolver);
        config.ignore_client_order = true;
        Ok(config)
    }
}

pub(super) fn versions(tls: &Tls) -> &'static [&'static SupportedProtocolVersion] {
    match tls.min_version {
        TlsVersion::V1_2 => ALL_VERSIONS,
        TlsVersion::V1_3 => TLS_1_3_ONLY,
    }
}

pub(super) fn load_certificates(
    tls: &Tls,
    env: &dyn TlsEnv,
    provider: &CryptoProvider,
    clock: &Arc<dyn TimeProvider>,
    warnings: &mut Vec<String>,
) -> Result<CertResolver, String> {
    if tls.certificates.is_empty() {
        return Err(
            "a tls block needs a certificate: cert_file and key_file are missing".to_owned(),
        );
    }

    let mut key_pairs = Vec::new();
    for files in &tls.certificates {
        let certificate = &files.certificate;
        let key = &files.key;
        let certificate_text = env.read(certificate)?;
        let key_text = env.read(key)?;
        let files = certificates::Files {
            certificate: (certificate, &certificate_text),
            key: (key, &key_text),
        };
        let key_pair = certificates::read(files, provider)?;
        if let Some(now) = clock.current_time() {
            warnings.extend(certificates::expiry_warning(certificate, &key_pair, now));
        }
        key_pairs.push(key_pair);
    }
    Ok(CertResolver::new(key_pairs))
}

fn client_verifier(
    tls: &Tls,
    env: &dyn TlsEnv,
    provider: &Arc<CryptoProvider>,
    warnings: &mut Vec<String>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let (roots, source) = authorities(tls, env, warnings)?;
    let verifier = ClientVerifier::new(roots, provider).map_err(|error| {
        format!("client certificates cannot be verified with {source}: {error}")
    })?;
    Ok(Arc::new(verifier))
}

/// Returns the authorities that a block trusts, and a description of their source.
pub(super) fn authorities(
    tls: &Tls,
    env: &dyn TlsEnv,
    warnings: &mut Vec<String>,
) -> Result<(Authorities, String), String> {
    let mut roots = Authorities::none();
    let source = if let Some(path) = &tls.ca_file {
        let text = env.read(path)?;
        for certificate in certificates::certificates((path, &text))? {
            if let Some(bits) = certificates::weak_rsa_bits(&certificate) {
                warnings.push(format!(
                    "A CA in {} has an RSA key of {bits} bits: certificates that it signed are rejected",
                    path.display()
                ));
            }
            roots.add(certificate).map_err(|error| {
                format!("a certificate in {} is not a CA: {error}", path.display())
            })?;
        }
        path.display().to_string()
    } else {
        // As in Go, fall back to the system's authorities if there is no `ca_file`.
        roots = Authorities::from_readable(env.system_authorities()?);
        "the system".to_owned()
    };
    Ok((roots, source))
}

/// Wraps a client certificate verifier to also reject unreadable or revoked certificates. Records
/// the reason for a rejection, for the log.
#[derive(Debug)]
pub(super) struct RecordingVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    resumption: Arc<Resumption>,
    revocations: Option<Arc<Revocations>>,
    rejection: OnceLock<Failure>,
}

/// Explains why a handshake ended with `error`, preferring the recording verifier's reason if it
/// rejected the chain.
pub(super) fn describe_failure(error: &Error, recorder: Option<&RecordingVerifier>) -> Failure {
    let rejection = recorder.and_then(|recorder| recorder.rejection.get().cloned());
    rejection.unwrap_or_else(|| Failure::from_error(error, &[]))
}

impl ClientCertVerifier for RecordingVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain: Vec<_> = std::iter::once(leaf)
            .chain(intermediates)
            .cloned()
            .collect();

        // A handshake verifies one chain, so `rejection` is set once at most.
        let parsed = match PeerCertificate::read_all(&chain) {
            Ok(parsed) => parsed,
            Err(error) => {
                let _ = self.rejection.set(Failure::unreadable(error));
                return Err(CertificateError::BadEncoding.into());
            }
        };
        self.resumption.record_expiry(&parsed);

        let mut verdict = self.inner.verify_client_cert(leaf, intermediates, now);
        if verdict.is_ok()
            && let Some(revocations) = &self.revocations
            && parsed
                .first()
                .is_some_and(|cert| revocations.is_revoked(cert))
        {
            verdict = Err(CertificateError::Revoked.into());
        }

        if let Err(error) = &verdict {
            let _ = self.rejection.set(Failure::from_error(error, &parsed));
        }
        verdict
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
