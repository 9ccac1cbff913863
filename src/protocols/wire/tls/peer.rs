//! The contents of a client's certificate: names and fingerprints. Validity is checked by the
//! verifier.
//!
//! Names are formatted as in Go (`crypto/x509/pkix`), because configuration files identify users
//! that way.
//!
//! Invariants
//! - A certificate is either parsed completely or rejected. webpki ignores most names, and skipping
//!   one here would yield an identity that the authority did not sign.
//! - The same holds for a chain. Its first certificate is the peer's own, and the only one whose
//!   key the handshake proves. Skipping a certificate could promote another to first.

use rustls::pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use std::fmt::Write;
use std::sync::Arc;
use x509_parser::asn1_rs::Tag;
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::prelude::{FromDer, GeneralName, SubjectAlternativeName, X509Certificate};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Name;

/// The contents of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerCertificate {
    /// Alternative names, in the certificate's order.
    pub emails: Vec<String>,
    pub dns_names: Vec<String>,
    pub uris: Vec<String>,
    /// The subject as encoded in the certificate: a sequence of sets.
    pub subject: Vec<Vec<Attribute>>,
    /// The fingerprint of the whole certificate.
    pub sha256: [u8; 32],
    /// The fingerprint of the public key (DER `SubjectPublicKeyInfo`), as listed in `pinned_certs`.
    pub key_sha256: [u8; 32],
    /// The expiry time, in Unix seconds.
    pub not_after: i64,
    /// The serial number and DER bytes of this certificate. In a leaf, the entries for the rest of
    /// its chain follow, because revoking any certificate of the chain revokes the leaf.
    pub chain: Vec<(Serial, Arc<[u8]>)>,
}

/// Identifies a certificate by issuer and serial number, as a revocation list does.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Serial {
    /// SHA-256 of the issuer's name.
    pub(super) issuer: [u8; 32],
    /// Without leading zeros.
    number: Box<[u8]>,
}

impl Serial {
    pub(super) fn new(issuer: [u8; 32], number: &[u8]) -> Serial {
        let zeros = number.iter().take_while(|byte| **byte == 0).count();
        Serial {
            issuer,
            number: Box::from(&number[zeros..]),
        }
    }

    pub(super) fn from_certificate(certificate: &X509Certificate<'_>) -> Serial {
        Serial::new(name_sha256(certificate.issuer()), certificate.raw_serial())
    }
}

pub(super) fn name_sha256(name: &X509Name<'_>) -> [u8; 32] {
    Sha256::digest(name.as_raw()).into()
}

/// One part of a distinguished name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    /// A dotted OID, such as `2.5.4.3` for the common name.
    pub oid: String,
    pub value: String,
}

impl PeerCertificate {
    /// Parses a certificate. Rejects the same subjects and alternative names as Go's `crypto/x509`.
    ///
    /// # Errors
    /// If the certificate or one of its names cannot be parsed.
    pub fn read(der: &[u8]) -> Result<PeerCertificate, String> {
        let certificate = parse_der(der)?;
        let mut peer = PeerCertificate {
            subject: attributes(certificate.subject())?,
            sha256: Sha256::digest(der).into(),
            key_sha256: Sha256::digest(certificate.public_key().raw).into(),
            not_after: certificate.validity().not_after.timestamp(),
            chain: vec![(Serial::from_certificate(&certificate), der.into())],
            ..PeerCertificate::default()
        };
        peer.read_alternative_names(&certificate)?;
        Ok(peer)
    }

    /// Reads a chain, the peer's own certificate first.
    ///
    /// # Errors
    /// When one of its certificates cannot be read.
    pub(super) fn read_all(chain: &[CertificateDer<'_>]) -> Result<Vec<PeerCertificate>, String> {
        let mut certs = chain
            .iter()
            .map(|der| PeerCertificate::read(der))
            .collect::<Result<Vec<_>, _>>()?;
        if let Some((leaf, others)) = certs.split_first_mut() {
            for other in others {
                leaf.chain.extend_from_slice(&other.chain);
            }
        }
        Ok(certs)
    }

    /// Memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let names = [&self.emails, &self.dns_names, &self.uris]
            .into_iter()
            .flatten()
            .map(|name| size_of::<String>() + name.len());
        let attributes = self
            .subject
            .iter()
            .flatten()
            .map(|item| size_of::<Attribute>() + item.oid.len() + item.value.len());
        let chain = self
            .chain
            .iter()
            .map(|(item, der)| size_of::<Serial>() + item.number.len() + der.len());
        size_of::<PeerCertificate>() + names.chain(attributes).chain(chain).sum::<usize>()
    }

    fn read_alternative_names(&mut self, certificate: &X509Certificate<'_>) -> Result<(), String> {
        let extension = certificate
            .get_extension_unique(&OID_X509_EXT_SUBJECT_ALT_NAME)
            .map_err(|error| error.to_string())?;
        let Some(extension) = extension else {
            return Ok(());
        };

        let malformed = || "invalid subject alternative names".to_owned();
        let (rest, names) =
            SubjectAlternativeName::from_der(extension.value).map_err(|_| malformed())?;
        if !rest.is_empty() {
            return Err(malformed());
        }

        for name in &names.general_names {
            let (list, text) = match name {
                GeneralName::RFC822Name(email) => (&mut self.emails, *email),
                GeneralName::DNSName(name) => (&mut self.dns_names, *name),
                GeneralName::URI(uri) => (&mut self.uris, *uri),
                // An e-mail address, a DNS name or a URI that is not text.
                GeneralName::Invalid(Tag(1 | 2 | 6), _) => return Err(malformed()),
                // As in nats-server, other kinds of name never identify a user.
                _ => continue,
            };
            if !text.is_ascii() {
                return Err(malformed());
            }
            list.push(text.to_owned());
        }
        Ok(())
    }

    /// The subject as Go prints it (`pkix.Name.String`): for logs and `connz`.
    pub fn subject_text(&self) -> String {
        let unknown_attributes = self
            .subject
            .iter()
            .flatten()
            .filter(|attribute| attribute.name().is_none())
            .map(|attribute| vec![attribute]);
        format_sets(unknown_attributes.chain(self.known_attributes()).collect())
    }

    /// The attributes that Go knows, in Go's order. Attributes of the same type form one set.
    fn known_attributes(&self) -> impl Iterator<Item = Vec<&Attribute>> {
        let attributes = || self.subject.iter().flatten();
        KNOWN_ATTRIBUTES.iter().filter_map(move |(oid, name)| {
            let mut group: Vec<&Attribute> = attributes().filter(|item| item.oid == *oid).collect();
            if matches!(*name, "CN" | "SERIALNUMBER") {
                // Go keeps only the last value of these two attributes, and omits it if it is
                // empty.
                group = group.pop().into_iter().collect();
                group.retain(|item| !item.value.is_empty());
            }
            (!group.is_empty()).then_some(group)
        })
    }
}

/// Attributes with a short name, in Go's order before it reverses the list. This is the order of
/// the Go release that nats-server 2.15.1 is built with. Older releases began with C, O, OU, L, ST,
/// STREET, POSTALCODE.
pub const KNOWN_ATTRIBUTES: [(&str, &str); 9] = [
    ("2.5.4.6", "C"),
    ("2.5.4.8", "ST"),
    ("2.5.4.7", "L"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.17", "POSTALCODE"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.3", "CN"),
    ("2.5.4.5", "SERIALNUMBER"),
];

/// Parses a certificate. No bytes may follow it.
pub(super) fn parse_der(der: &[u8]) -> Result<X509Certificate<'_>, String> {
    let (rest, certificate) = X509Certificate::from_der(der).map_err(|error| error.to_string())?;
    if !rest.is_empty() {
        return Err("trailing data".to_owned());
    }
    Ok(certificate)
}

/// Returns a certificate's expiry time in Unix seconds. Its names are not parsed, since an
/// authority's names do not identify a user.
///
/// # Errors
/// If the certificate cannot be parsed.
pub(super) fn not_after(der: &[u8]) -> Result<i64, String> {
    Ok(parse_der(der)?.validity().not_after.timestamp())
}

/// The size in bits of a certificate's RSA key. `None` for other key types, or if it cannot be
/// parsed.
pub(super) fn rsa_bits(der: &[u8]) -> Option<usize> {
    match parse_der(der).ok()?.public_key().parsed().ok()? {
        PublicKey::RSA(key) => Some(key.key_size()),
        _ => None,
    }
}

fn attributes(name: &X509Name<'_>) -> Result<Vec<Vec<Attribute>>, String> {
    let mut sets = Vec::new();
    for set in name.iter_rdn() {
        let mut attributes = Vec::new();
        for part in set.iter() {
            let oid = part.attr_type().to_id_string();
            let tag = part.attr_value().tag();
            let bytes = part.attr_value().data;
            let value = attribute_text(tag, bytes)
                .ok_or_else(|| format!("the subject's attribute {oid} is not a string"))?;
            attributes.push(Attribute { oid, value });
        }
        sets.push(attributes);
    }
    Ok(sets)
}

/// Decodes an attribute value as Go does. `None` if Go would reject it.
fn attribute_text(tag: Tag, bytes: &[u8]) -> Option<String> {
    let decode_if = |is_allowed: fn(&u8) -> bool| {
        let is_clean = bytes.iter().all(is_allowed);
        is_clean.then(|| bytes.iter().copied().map(char::from).collect())
    };
    match tag {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString => decode_if(|byte| is_printable(*byte)),
        Tag::Ia5String => decode_if(u8::is_ascii),
        Tag::NumericString => decode_if(|byte| byte.is_ascii_digit() || *byte == b' '),
        // As in other libraries, this is read as Latin-1.
        Tag::T61String => decode_if(|_| true),
        Tag::BmpString => bmp_text(bytes),
        _ => None,
    }
}

/// Decodes a `BMPString` of 16-bit characters, dropping a trailing zero.
fn bmp_text(bytes: &[u8]) -> Option<String> {
    let (pairs, []) = bytes.as_chunks::<2>() else {
        return None;
    };
    let pairs = pairs.strip_suffix(&[[0, 0]]).unwrap_or(pairs);
    let characters = pairs.iter().map(|pair| u16::from_be_bytes(*pair));
    characters
        .map(|character| match character {
            0xfdd0..=0xfdef | 0xfffe | 0xffff => None,
            other => char::from_u32(other.into()),
        })
        .collect()
}

fn is_printable(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(&byte)
}

/// Formats the sets in reverse order (RFC 2253).
fn format_sets(sets: Vec<Vec<&Attribute>>) -> String {
    let set = |set: &Vec<&Attribute>| {
        let parts: Vec<String> = set.iter().map(|part| part.text()).collect();
        parts.join("+")
    };
    let sets: Vec<String> = sets.iter().rev().map(set).collect();
    sets.join(",")
}

impl Attribute {
    fn name(&self) -> Option<&'static str> {
        let known = KNOWN_ATTRIBUTES.iter().find(|(oid, _)| *oid == self.oid);
        known.map(|(_, name)| *name)
    }

    fn text(&self) -> String {
        let name = self.name().unwrap_or(&self.oid);
        format!("{name}={}", escaped(&self.value))
    }
}

/// A value with the escapes of RFC 2253 §2.4.
pub fn escaped(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    let last = value.chars().count().saturating_sub(1);
    for (index, character) in value.chars().enumerate() {
        let is_special = match character {
            ',' | '+' | '"' | '\\' | '<' | '>' | ';' => true,
            ' ' => index == 0 || index == last,
            '#' => index == 0,
            _ => false,
        };
        if is_special {
            text.push('\\');
        }
        text.push(character);
    }
    text
}

/// Bytes as lower-case hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, CustomExtension, DnType, KeyPair, SanType};

    fn signed(prepare: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        prepare(&mut params);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    fn read(prepare: impl FnOnce(&mut CertificateParams)) -> PeerCertificate {
        PeerCertificate::read(&signed(prepare)).unwrap()
    }

    #[test]
    fn alternative_names_are_sorted_by_kind() {
        let peer = read(|params| {
            params.subject_alt_names = vec![
                SanType::Rfc822Name("alice@acme.de".try_into().unwrap()),
                SanType::DnsName("alice.acme.de".try_into().unwrap()),
                SanType::URI("spiffe://acme.de/alice".try_into().unwrap()),
                SanType::DnsName("*.acme.de".try_into().unwrap()),
            ];
        });
        assert_eq!(peer.emails, ["alice@acme.de"]);
        assert_eq!(peer.dns_names, ["alice.acme.de", "*.acme.de"]);
        assert_eq!(peer.uris, ["spiffe://acme.de/alice"]);
    }

    #[test]
    fn a_subject_reads_as_in_go() {
        let component = DnType::CustomDnType(vec![0, 9, 2342, 19200300, 100, 1, 25]);
        let peer = read(|params| {
            let name = &mut params.distinguished_name;
            name.push(component, "acme");
            name.push(DnType::CountryName, "DE");
            name.push(DnType::OrganizationName, "Acme, Inc");
            name.push(DnType::OrganizationalUnitName, "#1 ");
            name.push(DnType::StateOrProvinceName, "BW");
            name.push(DnType::LocalityName, "Ulm");
            name.push(DnType::CommonName, "Änne");
        });
        let known = "CN=Änne,OU=\\#1\\ ,O=Acme\\, Inc,L=Ulm,ST=BW,C=DE";
        let all = format!("{known},0.9.2342.19200300.100.1.25=acme");
        assert_eq!(peer.subject_text(), all);
        assert_eq!(peer.subject.len(), 7);
    }

    #[test]
    fn bytes_that_are_no_certificate_are_an_error() {
        assert!(PeerCertificate::read(b"no certificate").is_err());
        let mut with_more = signed(|_| {}).to_vec();
        assert!(PeerCertificate::read(&with_more).is_ok());
        with_more.push(0);
        assert!(PeerCertificate::read(&with_more).is_err());
    }

    #[test]
    fn a_certificate_whose_names_cannot_be_read_is_an_error() {
        let with_names = |names: &[u8]| {
            let der = signed(|params| {
                let names = CustomExtension::from_oid_content(&[2, 5, 29, 17], names.to_vec());
                params.custom_extensions = vec![names];
            });
            PeerCertificate::read(&der)
        };
        let dns_name = with_names(&[0x30, 0x03, 0x82, 0x01, b'a']).expect("a DNS name");
        assert_eq!(dns_name.dns_names, ["a"]);
        let directory_name = with_names(&[0x30, 0x04, 0xa4, 0x02, 0x30, 0x00]);
        assert_eq!(directory_name.expect("names no user").dns_names, [""; 0]);
        for names in [
            // An indefinite length.
            &[0x30, 0x06, 0xa4, 0x80, 0x30, 0x00, 0x00, 0x00][..],
            // Not a sequence; a sequence with trailing data; a truncated sequence.
            &[0x04, 0x00],
            &[0x30, 0x03, 0x82, 0x01, b'a', 0x00],
            &[0x30, 0x03, 0x82, 0x02, b'a'],
            // An e-mail address, a DNS name and a URI that are not ASCII, or not even UTF-8.
            &[0x30, 0x04, 0x81, 0x02, 0xc3, 0xa4],
            &[0x30, 0x04, 0x82, 0x02, 0xc3, 0xa4],
            &[0x30, 0x03, 0x82, 0x01, 0xff],
            &[0x30, 0x03, 0x86, 0x01, 0xff],
        ] {
            assert!(with_names(names).is_err(), "{names:02x?}");
        }
    }

    #[test]
    fn values_are_read_as_in_go() {
        let text = |tag, bytes: &[u8]| attribute_text(tag, bytes);
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(text(Tag::Utf8String, "ä".as_bytes()), some("ä"));
        assert_eq!(text(Tag::Utf8String, b"\xff"), None);
        assert_eq!(text(Tag::PrintableString, b"a b*&"), some("a b*&"));
        assert_eq!(text(Tag::PrintableString, b"a_b"), None);
        assert_eq!(text(Tag::Ia5String, b"a@b"), some("a@b"));
        assert_eq!(text(Tag::Ia5String, b"\xe4"), None);
        assert_eq!(text(Tag::NumericString, b"1 2"), some("1 2"));
        assert_eq!(text(Tag::NumericString, b"1a"), None);
        assert_eq!(text(Tag::T61String, b"a\xe4"), some("aä"));
        assert_eq!(text(Tag::BmpString, b"\0a\0\xe4"), some("aä"));
        assert_eq!(text(Tag::BmpString, b"\0a\0\0"), some("a"));
        for wrong in [&b"\0a\0"[..], b"\xd8\0\xdc\0", b"\xff\xfe", b"\xfd\xd0"] {
            assert_eq!(text(Tag::BmpString, wrong), None, "{wrong:02x?}");
        }
        assert_eq!(text(Tag::UniversalString, b"\0\0\0a"), None);
        assert_eq!(text(Tag::OctetString, b"a"), None);
    }
}
