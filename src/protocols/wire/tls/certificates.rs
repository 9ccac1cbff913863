//! The server's certificates, and their selection for a client. *At start, on reload, once per
//! handshake.*
//!
//! A client that sends a server name (SNI) gets the first certificate that matches the name and
//! whose signature scheme the client supports. Otherwise it gets the first supported certificate
//! or, if there is none, the first configured one, as in Go.

use super::{Failure, peer, pem_file};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::path::Path;
use std::sync::Arc;

/// The certificates in the order of the configuration; at least one.
#[derive(Debug)]
pub(super) struct CertResolver {
    certificates: Vec<Arc<CertifiedKey>>,
}

/// The paths and contents of a certificate file and its key file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Files<'a> {
    pub(super) certificate: (&'a Path, &'a [u8]),
    pub(super) key: (&'a Path, &'a [u8]),
}

impl CertResolver {
    pub(super) fn new(certificates: Vec<CertifiedKey>) -> CertResolver {
        CertResolver {
            certificates: certificates.into_iter().map(Arc::new).collect(),
        }
    }

    pub(super) fn first(&self) -> Option<Arc<CertifiedKey>> {
        self.certificates.first().cloned()
    }

    /// The earliest expiry among the certificates, in Unix seconds.
    pub(super) fn not_after(&self) -> Option<i64> {
        let expiries = self.certificates.iter().filter_map(|cert| {
            let leaf = cert.cert.first()?;
            peer::not_after(leaf).ok()
        });
        expiries.min()
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let schemes = hello.signature_schemes();
        let is_usable = |cert: &&Arc<CertifiedKey>| cert.key.choose_scheme(schemes).is_some();
        let name = hello
            .server_name()
            .and_then(|name| ServerName::try_from(name).ok());
        let usable = || self.certificates.iter().filter(is_usable);
        let by_sni = name.and_then(|name| usable().find(|cert| matches_name(cert, &name)));
        let cert = by_sni.or_else(|| usable().next());
        cert.or_else(|| self.certificates.first()).map(Arc::clone)
    }
}

fn matches_name(cert: &CertifiedKey, name: &ServerName<'_>) -> bool {
    cert.cert
        .first()
        .and_then(|leaf| ParsedCertificate::try_from(leaf).ok())
        .is_some_and(|leaf| verify_server_name(&leaf, name).is_ok())
}

/// Parses a certificate and its key.
///
/// # Errors
/// If either is unusable. The message names the file.
pub(super) fn read(files: Files<'_>, provider: &CryptoProvider) -> Result<CertifiedKey, String> {
    let certificate_path = files.certificate.0.display();
    let key_path = files.key.0.display();
    let chain = certificates(files.certificate)?;
    if let Some(bits) = chain.first().and_then(|leaf| weak_rsa_bits(leaf)) {
        return Err(format!(
            "the RSA key of the certificate in {certificate_path} has {bits} bits: {RSA_BITS_MIN} is the secure minimum"
        ));
    }

    let der = private_key(files.key)?;
    let signer = provider
        .key_provider
        .load_private_key(der)
        .map_err(|error| format!("the key in {key_path} cannot be used: {error}"))?;

    let key_pair = CertifiedKey::new(chain, signer);
    match key_pair.keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {
            Ok(key_pair)
        }
        Err(rustls::Error::InconsistentKeys(_)) => Err(format!(
            "the private key in {key_path} does not match the public key in {certificate_path}"
        )),
        Err(error) => Err(format!(
            "the certificate in {certificate_path} cannot be used: {}",
            Failure::from_error(&error, &[]).text
        )),
    }
}

/// The size in bits of a certificate's RSA key, if the key is too small.
pub(super) fn weak_rsa_bits(der: &[u8]) -> Option<usize> {
    peer::rsa_bits(der).filter(|bits| *bits < RSA_BITS_MIN)
}

/// The minimum RSA key size. rustls does not sign with smaller keys, and webpki does not accept
/// their signatures.
pub(super) const RSA_BITS_MIN: usize = 2048;

/// All certificates in a PEM file.
///
/// # Errors
/// When there is none, or one cannot be read.
pub(super) fn certificates(file: (&Path, &[u8])) -> Result<Vec<CertificateDer<'static>>, String> {
    let (path, text) = file;
    let path = path.display();
    let text = pem_file::separate_sections(text);
    let chain = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, pem::Error>>()
        .map_err(|error| format!("{path} is not in PEM format: {}", pem_file::reason(&error)))?;
    if chain.is_empty() {
        return Err(format!("{path} has no certificate in it (PEM)"));
    }

    for der in &chain {
        // Only checks that the certificate can be parsed.
        peer::not_after(der)
            .map_err(|error| format!("a certificate in {path} cannot be read: {error}"))?;
    }
    Ok(chain)
}

fn private_key(file: (&Path, &[u8])) -> Result<PrivateKeyDer<'static>, String> {
    let (path, text) = file;
    let path = path.display();
    // The error must not show the contents: this file is a secret.
    PrivateKeyDer::from_pem_slice(pem_file::separate_sections(text).as_bytes()).map_err(|error| {
        match error {
            pem::Error::NoItemsFound if is_encrypted(text) => {
                format!(
                    "the private key in {path} is encrypted: a server cannot ask for its password"
                )
            }
            pem::Error::NoItemsFound => format!("{path} has no private key in it (PEM)"),
            _ => format!("{path} is not in PEM format"),
        }
    })
}

fn is_encrypted(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text);
    text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED")
}

/// Returns a warning if a certificate has expired at `now`, since no client will accept it.
pub(super) fn expiry_warning(path: &Path, cert: &CertifiedKey, now: UnixTime) -> Option<String> {
    let not_after = peer::not_after(cert.cert.first()?).ok()?;
    let now = i64::try_from(now.as_secs()).ok()?;
    (not_after < now).then(|| format!("The certificate in {} has expired", path.display()))
}
