//! The revocation lists of a `crl_file`. *Read at start and on reload; one look-up per certificate
//! in a handshake.*
//!
//! webpki would verify the signature of a list in every handshake, use only the first list of an
//! authority, and need the whole chain again to judge a connection that exists. So here each
//! signature is verified once, with the algorithms of rustls, and only serial numbers are kept.
//!
//! Invariants
//! - Every list is signed by an authority in `ca_file`, or the whole file is an error.
//! - A certificate is revoked if any list names it or an authority above it. An authority without a
//!   list has revoked nothing, and an expired list still counts.

use super::acceptor::World;
use super::peer::{self, PeerCertificate, Serial, name_sha256};
use super::{own, pem_file};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateRevocationListDer, SignatureVerificationAlgorithm};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::language::as_utf8;
use x509_parser::asn1_rs::{Any, ParseResult};
use x509_parser::oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};
use x509_parser::x509::SubjectPublicKeyInfo;

/// The log says this of a connection that is closed because of a new list.
pub const DISCONNECTED: &str = "Disconnected because its certificate has been revoked";

/// The first byte of a list in DER.
const SEQUENCE: u8 = 0x30;

/// The certificates that the authorities of a `tls` block have revoked.
#[derive(Debug)]
pub struct Revocations {
    serials: BTreeSet<Serial>,
    /// The names and the keys of revoked authorities in `ca_file`. A peer need not show their
    /// certificates. A successor may have the same name, so only a signature tells them apart.
    authorities: BTreeSet<([u8; 32], Vec<u8>)>,
    algorithms: Algorithms,
}

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

impl PartialEq for Revocations {
    fn eq(&self, other: &Revocations) -> bool {
        self.serials == other.serials && self.authorities == other.authorities
    }
}

impl Eq for Revocations {}

impl Revocations {
    /// Reads the `crl_file` of a block, if it has one.
    ///
    /// # Errors
    /// The first fault, with the name of its file.
    pub(super) fn read(
        tls: &Tls,
        world: &dyn World,
        provider: &CryptoProvider,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Arc<Revocations>>, String> {
        let Some(path) = &tls.crl_file else {
            return Ok(None);
        };
        let Some(ca_path) = &tls.ca_file else {
            return Err("crl_file needs a ca_file with the authorities of its lists".to_owned());
        };
        let file = path.display();
        let ca_file = ca_path.display();
        let certificates = own::certificates((ca_path, &world.read(ca_path)?))?;
        let mut authorities = Vec::new();
        for der in &certificates {
            authorities.push(peer::parsed(der)?);
        }
        let now = world.clock().current_time();
        let now = now.and_then(|now| i64::try_from(now.as_secs()).ok());
        let algorithms = provider.signature_verification_algorithms.all;
        let mut signers = BTreeSet::new();
        let mut revocations = Revocations {
            serials: BTreeSet::new(),
            authorities: BTreeSet::new(),
            algorithms,
        };
        for der in lists(path, world.read_binary(path)?)? {
            let list = parsed(&der)
                .map_err(|why| format!("a revocation list in {file} cannot be read: {why}"))?;
            let issuer = list.issuer();
            let what = format!("revocation list of \"{issuer}\" in {file}");
            let signed = authorities
                .iter()
                .filter(|one| has_signed(one, &list, algorithms));
            let signed: Vec<_> = signed.map(|one| one.public_key().raw).collect();
            if signed.is_empty() {
                return Err(format!(
                    "the {what} is not signed by an authority in {ca_file} that may sign lists, or is signed with a weak algorithm such as SHA-1"
                ));
            }
            if let Some(oid) = unknown_critical_extension(&list) {
                return Err(format!(
                    "the {what} has the critical extension {oid}: delta lists and indirect lists are not supported"
                ));
            }
            let end = list.next_update().map(|end| end.timestamp());
            if end.zip(now).is_some_and(|(end, now)| end < now) {
                warnings.push(format!(
                    "The {what} has expired: it stays in force, but may lack newer revocations"
                ));
            }
            let name = name_sha256(issuer);
            signers.extend(signed);
            for entry in list.iter_revoked_certificates() {
                let serial = Serial::new(name, entry.raw_serial());
                revocations.serials.insert(serial);
            }
        }
        let lacks_list = |one: &X509Certificate<'_>| !signers.contains(one.public_key().raw);
        if let Some(one) = authorities.iter().find(|one| lacks_list(one)) {
            warnings.push(format!(
                "Not every authority in {ca_file} has a list in {file}: \"{}\" has none, so its certificates are accepted",
                one.subject()
            ));
        }
        while let Some(one) = revocations.next_revoked(&authorities) {
            revocations.authorities.insert(name_and_key(one));
            warnings.push(format!(
                "The authority \"{}\" in {ca_file} is revoked: what it has signed is refused",
                one.subject()
            ));
        }
        Ok(Some(Arc::new(revocations)))
    }

    /// Whether a peer's own certificate is revoked, or another one of its chain.
    pub fn revokes(&self, own: &PeerCertificate) -> bool {
        own.chain.iter().any(|(serial, der)| self.has(serial, der))
    }

    fn has(&self, serial: &Serial, der: &[u8]) -> bool {
        let has_signed = |key: &[u8]| match (SubjectPublicKeyInfo::from_der(key), peer::parsed(der))
        {
            (Ok((_, key)), Ok(own)) => {
                let parts = [der, own.tbs_certificate.as_ref(), &own.signature_value.data];
                is_signed_by(&key, parts, self.algorithms)
            }
            _ => true,
        };
        self.serials.contains(serial)
            || self
                .authorities
                .iter()
                .any(|(name, key)| *name == serial.issuer && has_signed(key))
    }

    /// A revoked authority that is not noted as one yet. Its key stays valid if `ca_file` has
    /// another certificate for it that is not revoked.
    fn next_revoked<'a, 'b>(
        &self,
        authorities: &'a [X509Certificate<'b>],
    ) -> Option<&'a X509Certificate<'b>> {
        authorities.iter().find(|one| {
            let own = name_and_key(one);
            let mut twins = authorities
                .iter()
                .filter(|it| it.public_key().raw == own.1 && it.subject() == one.subject());
            !self.authorities.contains(&own)
                && twins.all(|it| self.has(&Serial::of(it), it.as_raw()))
        })
    }
}

fn name_and_key(authority: &X509Certificate<'_>) -> ([u8; 32], Vec<u8>) {
    (
        name_sha256(authority.subject()),
        authority.public_key().raw.to_vec(),
    )
}

/// The lists of a file: one in DER, or at least one in PEM.
fn lists(
    path: &Path,
    bytes: Vec<u8>,
) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    if bytes.first() == Some(&SEQUENCE) {
        return Ok(vec![CertificateRevocationListDer::from(bytes)]);
    }
    let path = path.display();
    let text = as_utf8(bytes).map_err(|why| format!("{path}: {why}"))?;
    let damaged = |why: &str| format!("{path} is not in PEM format: {why}");
    let text = pem_file::complete(&text).map_err(damaged)?;
    // The reader skips sections of other kinds, in which a list would be lost.
    let mut labels = text
        .split("-----BEGIN ")
        .skip(1)
        .filter_map(|it| it.split('-').next());
    if let Some(label) =
        labels.find(|it| !matches!(*it, "X509 CRL" | "CERTIFICATE") && !it.ends_with("KEY"))
    {
        return Err(format!(
            "{path} has a section {label:?}: convert it to a list that begins with BEGIN X509 CRL"
        ));
    }
    let all: Result<Vec<_>, pem::Error> =
        CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).collect();
    let all = all.map_err(|error| damaged(pem_file::reason(&error)))?;
    if all.is_empty() {
        return Err(format!("{path} has no revocation list in it (PEM or DER)"));
    }
    Ok(all)
}

/// Parses a list. No bytes may follow it: they could be another list.
fn parsed(der: &[u8]) -> Result<CertificateRevocationList<'_>, String> {
    let (rest, list) =
        CertificateRevocationList::from_der(der).map_err(|error| error.to_string())?;
    if !rest.is_empty() {
        return Err("trailing data".to_owned());
    }
    Ok(list)
}

/// Such an extension changes what the entries mean (RFC 5280 §5.2). A distribution point only says
/// that the list is one of several.
fn unknown_critical_extension(list: &CertificateRevocationList<'_>) -> Option<String> {
    for extension in list.extensions() {
        if extension.critical && extension.oid != OID_X509_EXT_ISSUER_DISTRIBUTION_POINT {
            return Some(extension.oid.to_id_string());
        }
    }
    let entries = list.iter_revoked_certificates();
    let mut of_entries = entries.flat_map(|entry| entry.extensions());
    let critical = of_entries.find(|extension| extension.critical)?;
    Some(critical.oid.to_id_string())
}

/// Whether this authority has signed the list, and may sign lists.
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
    let parts = [
        list.as_raw(),
        list.tbs_cert_list.as_ref(),
        &list.signature_value.data,
    ];
    is_signed_by(authority.public_key(), parts, algorithms)
}

/// Verifies a certificate or a list, given as a whole, its signed part, and its signature.
fn is_signed_by(
    key: &SubjectPublicKeyInfo<'_>,
    [whole, signed, signature]: [&[u8]; 3],
    algorithms: Algorithms,
) -> bool {
    let Some((key_kind, signature_kind)) = element(key.raw, 0).zip(element(whole, 1)) else {
        return false;
    };
    let key = &*key.subject_public_key.data;
    algorithms.iter().any(|algorithm| {
        *algorithm.public_key_alg_id() == *key_kind
            && *algorithm.signature_alg_id() == *signature_kind
            && algorithm.verify_signature(key, signed, signature).is_ok()
    })
}

/// The contents of an element of a sequence. rustls names algorithms by these bytes.
fn element(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let (mut rest, _) = split_first(sequence)?;
    for _ in 0..index {
        rest = split_first(rest)?.1;
    }
    Some(split_first(rest)?.0)
}

/// The contents of the first value, and the bytes behind that value.
fn split_first(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let read: ParseResult<'_, Any<'_>> = Any::from_der(der);
    let (rest, value) = read.ok()?;
    Some((value.data, rest))
}
