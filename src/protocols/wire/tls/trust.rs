//! Verification of peer certificates, for both sides of a handshake.
//!
//! webpki verifies a chain up to an authority. As in Go, a certificate that is itself a trusted
//! authority needs no chain. This module handles that case, because webpki rejects a certificate
//! that is both leaf and authority, such as `openssl req -x509` creates.
//!
//! Invariant: such a certificate must still be currently valid, be intended for its role, and name
//! the server. The handshake still proves possession of its key.

use super::peer::PeerCertificate;
use super::revocation::Revocations;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use std::sync::Arc;
use std::time::Duration;
use x509_parser::extensions::ExtendedKeyUsage;
use x509_parser::prelude::{FromDer, X509Certificate};

/// A set of trusted certificate authorities.
#[derive(Debug)]
pub struct Authorities {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

/// Verifies the certificates of servers.
#[derive(Debug)]
pub struct ServerVerifier {
    /// `None` disables chain verification. The server must still prove possession of its key.
    chain_verifier: Option<Arc<WebPkiServerVerifier>>,
    trusted: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    /// Alternative names that are accepted for a server that is dialled by IP address.
    pub(super) other_names: Vec<ServerName<'static>>,
    /// Enforced even if `chain_verifier` is `None`.
    pub(super) revocations: Option<Arc<Revocations>>,
}

/// Verifies the certificates of clients.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    chain_verifier: Arc<dyn ClientCertVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl Authorities {
    pub fn none() -> Authorities {
        Authorities {
            roots: RootCertStore::empty(),
            certificates: Vec::new(),
        }
    }

    /// Builds the set from `certificates`, skipping those that cannot be parsed.
    pub fn from_readable(certificates: Vec<CertificateDer<'static>>) -> Authorities {
        let mut authorities = Authorities::none();
        for certificate in certificates {
            let _ = authorities.add(certificate);
        }
        authorities
    }

    /// # Errors
    /// If the certificate cannot be read.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        self.roots.add(certificate.clone())?;
        self.certificates.push(certificate);
        Ok(())
    }
}

impl ServerVerifier {
    /// # Errors
    /// If there is no authority.
    pub fn new(
        authorities: Authorities,
        provider: &Arc<CryptoProvider>,
    ) -> Result<ServerVerifier, VerifierBuilderError> {
        let roots = Arc::new(authorities.roots);
        let chain_verifier =
            WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(provider));
        Ok(ServerVerifier {
            chain_verifier: Some(chain_verifier.build()?),
            trusted: authorities.certificates,
            ..ServerVerifier::insecure(provider)
        })
    }

    /// Accepts any certificate.
    pub fn insecure(provider: &Arc<CryptoProvider>) -> ServerVerifier {
        ServerVerifier {
            chain_verifier: None,
            trusted: Vec::new(),
            provider: Arc::clone(provider),
            other_names: Vec::new(),
            revocations: None,
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialled: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(revocations) = &self.revocations {
            let chain: Vec<_> = std::iter::once(leaf)
                .chain(intermediates)
                .cloned()
                .collect();
            let certs =
                PeerCertificate::read_all(&chain).map_err(|_| CertificateError::BadEncoding)?;
            if certs
                .first()
                .is_some_and(|cert| revocations.is_revoked(cert))
            {
                return Err(CertificateError::Revoked.into());
            }
        }

        let Some(chain_verifier) = &self.chain_verifier else {
            return Ok(ServerCertVerified::assertion());
        };
        let verify = |name: &ServerName<'_>| {
            if !is_trusted(leaf, &self.trusted) {
                return chain_verifier.verify_server_cert(leaf, intermediates, name, ocsp, now);
            }
            let parsed = check_trusted(leaf, now, |usage| usage.server_auth)?;
            verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
        };

        match verify(dialled) {
            // A server that was dialled by its address may present any of the other names.
            Err(error) if matches!(dialled, ServerName::IpAddress(_)) => self
                .other_names
                .iter()
                .find_map(|name| verify(name).ok())
                .ok_or(error),
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, leaf, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, leaf, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

impl ClientVerifier {
    /// # Errors
    /// If there is no authority.
    pub(super) fn new(
        authorities: Authorities,
        provider: &Arc<CryptoProvider>,
    ) -> Result<ClientVerifier, VerifierBuilderError> {
        let roots = Arc::new(authorities.roots);
        let chain_verifier =
            WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider));
        Ok(ClientVerifier {
            chain_verifier: chain_verifier.build()?,
            trusted: authorities.certificates,
        })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !is_trusted(leaf, &self.trusted) {
            return self
                .chain_verifier
                .verify_client_cert(leaf, intermediates, now);
        }
        check_trusted(leaf, now, |usage| usage.client_auth)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier
            .verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier
            .verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}

fn is_trusted(leaf: &CertificateDer<'_>, trusted: &[CertificateDer<'static>]) -> bool {
    trusted.iter().any(|cert| **cert == **leaf)
}

/// Checks the validity period and key usage of a leaf that is itself a trusted authority. The
/// caller checks its names.
fn check_trusted<'a>(
    leaf: &'a CertificateDer<'a>,
    now: UnixTime,
    has_role: impl Fn(&ExtendedKeyUsage<'_>) -> bool,
) -> Result<ParsedCertificate<'a>, Error> {
    // This rejects unknown critical extensions.
    let parsed = ParsedCertificate::try_from(leaf)?;
    let (_, x509) = X509Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;

    let validity = x509.validity();
    let [not_before, not_after] = [validity.not_before, validity.not_after].map(|bound| {
        let seconds = u64::try_from(bound.timestamp()).unwrap_or(0);
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    });
    if now < not_before {
        return Err(CertificateError::NotValidYetContext {
            time: now,
            not_before,
        }
        .into());
    }
    if now > not_after {
        return Err(CertificateError::ExpiredContext {
            time: now,
            not_after,
        }
        .into());
    }

    let usage = x509
        .extended_key_usage()
        .map_err(|_| CertificateError::BadEncoding)?;
    if usage.is_some_and(|usage| !usage.value.any && !has_role(usage.value)) {
        return Err(CertificateError::InvalidPurpose.into());
    }
    Ok(parsed)
}
