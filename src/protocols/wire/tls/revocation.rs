//! The certificate revocation lists (CRLs) of a `crl_file`. *Read at start and on reload; one
//! lookup per certificate in a handshake.*
//!
//! webpki would verify a CRL's signature in every handshake, use only an authority's first CRL, and
//! need the whole chain again to recheck an existing connection. So this module verifies each
//! signature once, with rustls's algorithms, and keeps only the serial numbers.
//!
//! CRLs also apply to outbound routes, gateways and leaf node links, even with `insecure`. An HTTPS
//! proxy's certificate is checked only on connecting. `resolver_tls` supports neither `crl_file`
//! nor `watch_files`.
//!
//! A CRL's signer, even an intermediate authority, must be in `ca_file`, with `cRLSign` if it has a
//! key usage. A `crl_file` is also rejected if it is empty, corrupt or above 16 MiB, or has PKCS#7,
//! a delta CRL or entries for other authorities. Startup or the reload then fails.
//!
//! Reading the files warns about an expired CRL, and about an authority in `ca_file` without one.
//! A CRL that expires after it was loaded causes no warning.
//!
//! Invariants
//! - Every CRL is signed by an authority in `ca_file`, or the whole file is rejected.
//! - A certificate is revoked if any CRL lists it or an authority above it. An authority without a
//!   CRL has revoked nothing, and an expired CRL still applies.

use super::acceptor::TlsEnv;
use super::peer::{self, PeerCertificate, Serial, name_sha256};
use super::{certificates, pem_file};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateRevocationListDer, SignatureVerificationAlgorithm};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::language::to_utf8;
use x509_parser::asn1_rs::{Any, ParseResult};
use x509_parser::oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};
use x509_parser::x509::SubjectPublicKeyInfo;

/// The log message for a connection that is closed because of a new CRL.
pub const DISCONNECTED: &str = "Disconnected because its certificate has been revoked";

/// The first byte of a DER-encoded CRL.
const SEQUENCE: u8 = 0x30;

/// The certificates that the authorities of a `tls` block have revoked.
#[derive(Debug)]
pub struct Revocations {
    serials: BTreeSet<Serial>,
    /// The names and keys of revoked authorities in `ca_file`. A peer need not present an
    /// authority's certificate, and a successor authority may have the same name. So only a
    /// signature check shows which of them issued a certificate.
    revoked_authorities: BTreeSet<([u8; 32], Vec<u8>)>,
    algorithms: Algorithms,
}

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

impl PartialEq for Revocations {
    fn eq(&self, other: &Revocations) -> bool {
        self.serials == other.serials && self.revoked_authorities == other.revoked_authorities
    }
}

impl Eq for Revocations {}

impl Revocations {
    /// Reads the `crl_file` of a block, if it has one.
    ///
    /// # Errors
    /// The first error, naming its file.
    pub(super) fn read(
        tls: &Tls,
        env: &dyn TlsEnv,
        provider: &CryptoProvider,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Arc<Revocations>>, String> {
        let Some(path) = &tls.crl_file else {
            return Ok(None);
        };
        let Some(ca_path) = &tls.ca_file else {
            return Err("crl_file needs a ca_file with the CAs that issued its lists".to_owned());
        };

        let file = path.display();
        let ca_file = ca_path.display();
        let certificates = certificates::certificates((ca_path, &env.read(ca_path)?))?;
        let mut authorities = Vec::new();
        for der in &certificates {
            authorities.push(peer::parse_der(der)?);
        }

        let now = env
            .clock()
            .current_time()
            .and_then(|now| i64::try_from(now.as_secs()).ok());
        let algorithms = provider.signature_verification_algorithms.all;
        let mut signers = BTreeSet::new();
        let mut revocations = Revocations {
            serials: BTreeSet::new(),
            revoked_authorities: BTreeSet::new(),
            algorithms,
        };
        for der in read_crls(path, env.read_binary(path)?)? {
            let list = parse_crl(&der).map_err(|reason| {
                format!("a revocation list in {file} cannot be read: {reason}")
            })?;
            let issuer = list.issuer();
            let description = format!("revocation list of \"{issuer}\" in {file}");

            // Accept only a list that one of the CAs has signed, and that is fully understood.
            let signer_keys: Vec<_> = authorities
                .iter()
                .filter(|authority| has_signed(authority, &list, algorithms))
                .map(|authority| authority.public_key().raw)
                .collect();
            if signer_keys.is_empty() {
                return Err(format!(
                    "the {description} is not signed by a CA in {ca_file} that may sign lists, or is signed with a weak algorithm such as SHA-1"
                ));
            }
            if let Some(oid) = unknown_critical_extension(&list) {
                return Err(format!(
                    "the {description} has the critical extension {oid}: delta lists and indirect lists are not supported"
                ));
            }

            if let Some(next_update) = list.next_update()
                && now.is_some_and(|now| next_update.timestamp() < now)
            {
                warnings.push(format!(
                    "The {description} has expired: it stays in force, but may lack newer revocations"
                ));
            }

            let issuer_hash = name_sha256(issuer);
            signers.extend(signer_keys);
            for entry in list.iter_revoked_certificates() {
                let serial = Serial::new(issuer_hash, entry.raw_serial());
                revocations.serials.insert(serial);
            }
        }

        if let Some(authority) = authorities
            .iter()
            .find(|authority| !signers.contains(authority.public_key().raw))
        {
            warnings.push(format!(
                "Not every CA in {ca_file} has a list in {file}: \"{}\" has none, so its certificates are accepted",
                authority.subject()
            ));
        }

        // The lists may revoke CAs too. Repeat until no further CA is revoked.
        while let Some(authority) = revocations.next_revoked(&authorities) {
            revocations
                .revoked_authorities
                .insert(name_and_key(authority));
            warnings.push(format!(
                "The CA \"{}\" in {ca_file} is revoked: certificates that it signed are rejected",
                authority.subject()
            ));
        }
        Ok(Some(Arc::new(revocations)))
    }

    /// Whether a peer's certificate, or any other in its chain, is revoked.
    pub fn is_revoked(&self, cert: &PeerCertificate) -> bool {
        cert.chain
            .iter()
            .any(|(serial, der)| self.is_listed(serial, der))
    }

    /// Whether a CRL lists the certificate, or a revoked authority signed it. A certificate that
    /// names a revoked authority as its issuer and cannot be parsed counts as revoked.
    fn is_listed(&self, serial: &Serial, der: &[u8]) -> bool {
        let has_signed =
            |key: &[u8]| match (SubjectPublicKeyInfo::from_der(key), peer::parse_der(der)) {
                (Ok((_, key)), Ok(cert)) => is_signed_by(
                    &key,
                    der,
                    cert.tbs_certificate.as_ref(),
                    &cert.signature_value.data,
                    self.algorithms,
                ),
                _ => true,
            };
        self.serials.contains(serial)
            || self
                .revoked_authorities
                .iter()
                .any(|(name, key)| *name == serial.issuer && has_signed(key))
    }

    /// Finds a revoked authority that is not recorded yet. Its key stays valid if `ca_file` has
    /// another, unrevoked certificate for that key.
    fn next_revoked<'a, 'b>(
        &self,
        authorities: &'a [X509Certificate<'b>],
    ) -> Option<&'a X509Certificate<'b>> {
        authorities.iter().find(|authority| {
            let identity = name_and_key(authority);
            let mut same_key = authorities.iter().filter(|other| {
                other.public_key().raw == identity.1 && other.subject() == authority.subject()
            });
            !self.revoked_authorities.contains(&identity)
                && same_key
                    .all(|other| self.is_listed(&Serial::from_certificate(other), other.as_raw()))
        })
    }
}

fn name_and_key(authority: &X509Certificate<'_>) -> ([u8; 32], Vec<u8>) {
    (
        name_sha256(authority.subject()),
        authority.public_key().raw.to_vec(),
    )
}

/// Extracts the CRLs of a file: one in DER, or at least one in PEM.
fn read_crls(
    path: &Path,
    bytes: Vec<u8>,
) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    if bytes.first() == Some(&SEQUENCE) {
        return Ok(vec![CertificateRevocationListDer::from(bytes)]);
    }

    let path = path.display();
    let text = to_utf8(bytes).map_err(|reason| format!("{path}: {reason}"))?;
    let pem_error = |reason: &str| format!("{path} is not in PEM format: {reason}");
    let text = pem_file::normalize_strict(&text).map_err(pem_error)?;

    // The parser skips sections with other labels, which would silently drop a CRL.
    let mut labels = text
        .split("-----BEGIN ")
        .skip(1)
        .filter_map(|section| section.split('-').next());
    if let Some(label) = labels
        .find(|label| !matches!(*label, "X509 CRL" | "CERTIFICATE") && !label.ends_with("KEY"))
    {
        return Err(format!(
            "{path} has a section {label:?}: convert it to a list that begins with BEGIN X509 CRL"
        ));
    }

    let crls: Result<Vec<_>, pem::Error> =
        CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).collect();
    let crls = crls.map_err(|error| pem_error(pem_file::reason(&error)))?;
    if crls.is_empty() {
        return Err(format!("{path} has no revocation list in it (PEM or DER)"));
    }
    Ok(crls)
}

/// Parses a CRL. Trailing bytes are an error, since they could be another CRL.
fn parse_crl(der: &[u8]) -> Result<CertificateRevocationList<'_>, String> {
    let (rest, list) =
        CertificateRevocationList::from_der(der).map_err(|error| error.to_string())?;
    if !rest.is_empty() {
        return Err("trailing data".to_owned());
    }
    Ok(list)
}

/// Finds an unsupported critical extension, which changes the meaning of the entries (RFC 5280
/// §5.2). A distribution point is allowed, since it only says that the CRL is one of several.
fn unknown_critical_extension(list: &CertificateRevocationList<'_>) -> Option<String> {
    for extension in list.extensions() {
        if extension.critical && extension.oid != OID_X509_EXT_ISSUER_DISTRIBUTION_POINT {
            return Some(extension.oid.to_id_string());
        }
    }
    let entries = list.iter_revoked_certificates();
    let mut entry_extensions = entries.flat_map(|entry| entry.extensions());
    let critical = entry_extensions.find(|extension| extension.critical)?;
    Some(critical.oid.to_id_string())
}

/// Whether this authority signed the CRL, and is allowed to sign CRLs.
fn has_signed(
    authority: &X509Certificate<'_>,
    list: &CertificateRevocationList<'_>,
    algorithms: Algorithms,
) -> bool {
    let usage = authority.key_usage();
    let may_sign = usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.crl_sign()));
    if !may_sign || authority.subject().as_raw() != list.issuer().as_raw() {
        return false;
    }
    is_signed_by(
        authority.public_key(),
        list.as_raw(),
        list.tbs_cert_list.as_ref(),
        &list.signature_value.data,
        algorithms,
    )
}

/// Verifies the signature of a certificate or CRL, given its full encoding, signed part and
/// signature.
fn is_signed_by(
    key: &SubjectPublicKeyInfo<'_>,
    der: &[u8],
    signed: &[u8],
    signature: &[u8],
    algorithms: Algorithms,
) -> bool {
    let Some((key_algorithm, signature_algorithm)) =
        der_element(key.raw, 0).zip(der_element(der, 1))
    else {
        return false;
    };
    let key = &*key.subject_public_key.data;
    algorithms.iter().any(|algorithm| {
        *algorithm.public_key_alg_id() == *key_algorithm
            && *algorithm.signature_alg_id() == *signature_algorithm
            && algorithm.verify_signature(key, signed, signature).is_ok()
    })
}

/// Returns the contents of element `index` of a DER sequence. rustls identifies algorithms by these
/// bytes.
fn der_element(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let (mut rest, _) = split_first(sequence)?;
    for _ in 0..index {
        rest = split_first(rest)?.1;
    }
    Some(split_first(rest)?.0)
}

/// Returns the contents of the first DER value, and the bytes after that value.
fn split_first(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let result: ParseResult<'_, Any<'_>> = Any::from_der(der);
    let (rest, value) = result.ok()?;
    Some((value.data, rest))
}
