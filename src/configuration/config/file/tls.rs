//! Parses `tls` blocks.
//!
//! *Control path.* No I/O. A block only names files, which the main thread reads later.

use super::{Field, Positioned, Reader};
use crate::config::duration::parse_duration_with_unit;
use crate::config::language::{Map, Value};
use crate::config::quote_value;
use crate::config::tls::{
    Availability, CIPHER_SUITES, CURVES, CertificateFiles, HANDSHAKE_FIRST_AUTO, HANDSHAKE_TIMEOUT,
    HandshakeFirst, Tls, TlsVersion, available,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// Reads the top-level `tls` block, for the client port.
pub(super) fn read_client_tls<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let tls = read(reader, field);
    reader.builder.options.tls = Some(tls);
}

/// The certificate and key paths, each with its position.
#[derive(Default)]
struct CertKeyPaths<'a> {
    certificate: Option<Positioned<&'a str>>,
    key: Option<Positioned<&'a str>>,
}

/// Reads the `tls` block of a client-facing listener.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Tls {
    read_listener_tls(reader, field, reject_known_urls, HANDSHAKE_TIMEOUT)
}

/// Reads the `tls` block of the WebSocket listener. The timeout is zero if it is not set.
pub(super) fn read_websocket_tls<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Tls {
    read_listener_tls(reader, field, reject_known_urls, Duration::ZERO)
}

/// Reads the `tls` block of a server-to-server listener.
pub(super) fn read_server_tls<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Tls {
    read_listener_tls(reader, field, |_, _| {}, HANDSHAKE_TIMEOUT)
}

/// Reads the `tls` block for outbound connections, which need no certificate.
pub(super) fn read_outbound_tls<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Tls {
    read_fields(reader, field, |_, _| {}, HANDSHAKE_TIMEOUT)
}

/// The error for a listener without a certificate. nats-server starts in that case, but no client
/// can connect.
pub(super) const NO_CERTIFICATE: &str = "missing 'cert_file' and 'key_file' in TLS configuration";

/// Reads the `tls` block of a listener, which must have a certificate.
fn read_listener_tls<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    check_known_urls: fn(&mut Reader<'a>, &Field<'a>),
    default_timeout: Duration,
) -> Tls {
    let error_count = reader.errors.len();
    let tls = read_fields(reader, field, check_known_urls, default_timeout);
    if tls.certificates.is_empty() && reader.errors.len() == error_count {
        reader.error(field.position(), NO_CERTIFICATE);
    }
    tls
}

/// Reads the fields of a `tls` block. `check_known_urls` validates
/// `verify_cert_and_check_known_urls`.
fn read_fields<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    check_known_urls: fn(&mut Reader<'a>, &Field<'a>),
    default_timeout: Duration,
) -> Tls {
    let mut tls = Tls {
        timeout: default_timeout,
        ..Tls::default()
    };
    let mut pair = CertKeyPaths::default();
    let mut suites = Vec::new();
    let mut insecure_allowed = false;
    let mut certs = None;
    let mut has_empty_certs = false;

    for child in reader.fields("tls", field.map()) {
        match child.name() {
            "cert_file" => pair.certificate = positioned_text(&child),
            "key_file" => pair.key = positioned_text(&child),
            "certs" => {
                has_empty_certs = child.list().elements.is_empty();
                certs = Some((child.position(), certificates(reader, &child)));
            }
            "ca_file" => tls.ca_file = positioned_text(&child).map(|file| file.value.into()),
            "crl_file" if child.text().is_empty() => {
                reader.error(child.position(), "crl_file is empty, so no certificate would be revoked: name a file, or leave it out");
            }
            "crl_file" if child.entry.is_repeated => {
                reader.error(
                    child.position(),
                    "crl_file is given twice: put all lists into one file",
                );
            }
            "crl_file" => tls.crl_file = positioned_text(&child).map(|file| file.value.into()),
            "watch_files" => tls.watches_files = child.boolean(),
            "verify" => tls.verify |= child.boolean(),
            "verify_and_map" => tls.map = child.boolean(),
            "verify_cert_and_check_known_urls" => {
                check_known_urls(reader, &child);
                tls.checks_known_urls = child.boolean();
            }
            "timeout" => tls.timeout = timeout(reader, &child).unwrap_or(default_timeout),
            "handshake_first" => tls.handshake_first = handshake_first(reader, &child),
            "min_version" => tls.min_version = min_version(reader, &child),
            "cipher_suites" => suites = names(reader, &child),
            "allow_insecure_cipher_suites" => insecure_allowed = child.boolean(),
            "curve_preferences" => {
                let requested = names(reader, &child);
                tls.curves = curves(reader, requested);
            }
            "pinned_certs" => tls.pinned_certs = Some(pinned(reader, &child)),
            "connection_rate_limit" => tls.connection_rate_limit = rate(reader, &child),
            "insecure" => tls.insecure = child.boolean(),
            _ => child.unreachable_type(),
        }
    }

    tls.verify |= tls.map;
    tls.cipher_suites = cipher_suites(reader, suites, insecure_allowed);

    // An empty `certs` list is ignored if `cert_file` is set.
    if has_empty_certs {
        match &certs {
            Some((position, _)) if pair.certificate.is_none() => {
                reader.error(*position, "certs is empty");
            }
            _ => certs = None,
        }
    }

    match (certs, pair) {
        (Some((position, _)), CertKeyPaths { certificate, .. }) if certificate.is_some() => reader
            .error(
                position,
                "error parsing tls config, cannot combine 'cert_file' option with 'certs' option",
            ),
        (Some((_, certificates)), _) => tls.certificates = certificates,
        (None, pair) => tls.certificates.extend(files(reader, &pair)),
    }
    tls
}

/// The field's string with its position. An empty string means unset, as in nats-server.
fn positioned_text<'a>(field: &Field<'a>) -> Option<Positioned<&'a str>> {
    let text = Positioned {
        position: field.position(),
        value: field.text(),
    };
    Some(text).filter(|text| !text.value.is_empty())
}

fn files(reader: &mut Reader<'_>, pair: &CertKeyPaths<'_>) -> Option<CertificateFiles> {
    match (&pair.certificate, &pair.key) {
        (Some(certificate), Some(key)) => {
            return Some(CertificateFiles {
                certificate: certificate.value.into(),
                key: key.value.into(),
            });
        }
        (Some(certificate), None) => reader.error(
            certificate.position,
            "missing 'key_file' in TLS configuration",
        ),
        (None, Some(key)) => {
            reader.error(key.position, "missing 'cert_file' in TLS configuration");
        }
        (None, None) => {}
    }
    None
}

fn certificates<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<CertificateFiles> {
    let mut certificates = Vec::new();
    let maps = reader.maps(field.list(), "a certificate");
    for Positioned { position, value } in maps {
        let pair = pair(reader, value);
        match (pair.certificate, pair.key) {
            (Some(certificate), Some(key)) => certificates.push(CertificateFiles {
                certificate: certificate.value.into(),
                key: key.value.into(),
            }),
            _ => reader.error(
                position,
                "error parsing certificates config: both 'cert_file' and 'key_file' options are required",
            ),
        }
    }
    certificates
}

fn pair<'a>(reader: &mut Reader<'a>, map: &'a Map) -> CertKeyPaths<'a> {
    let mut pair = CertKeyPaths::default();
    for child in reader.fields("certificate", map) {
        match child.name() {
            "cert_file" => pair.certificate = positioned_text(&child),
            "key_file" => pair.key = positioned_text(&child),
            _ => child.unreachable_type(),
        }
    }
    pair
}

fn reject_known_urls<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    if field.boolean() {
        let reason = format!("{} not supported in this context", field.key);
        reader.error(field.position(), reason);
    }
}

/// Reads the handshake timeout. Zero selects the default and yields `None`.
fn timeout<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let duration = match reader.convert_duration(field.row, field.key, field.entry, field.value()) {
        Ok(Some(duration)) if duration <= TIMEOUT_MAX => duration,
        Ok(Some(_)) => {
            let reason = format!("{} is longer than an hour", field.key);
            reader.error(field.position(), reason);
            Duration::ZERO
        }
        Ok(None) => field.unreachable_type(),
        Err(reason) => {
            reader.error(field.position(), reason);
            Duration::ZERO
        }
    };
    Some(duration).filter(|duration| !duration.is_zero())
}

fn handshake_first<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> HandshakeFirst {
    let text = match field.value() {
        Value::Boolean(true) => return HandshakeFirst::Always,
        Value::Boolean(false) => return HandshakeFirst::No,
        _ => field.text(),
    };
    match text.to_ascii_lowercase().as_str() {
        "true" | "on" => return HandshakeFirst::Always,
        "false" | "off" => return HandshakeFirst::No,
        "auto" | "auto_fallback" => return HandshakeFirst::Within(HANDSHAKE_FIRST_AUTO),
        _ => {}
    }
    match parse_duration_with_unit(text) {
        Some(Duration::ZERO) => HandshakeFirst::Always,
        Some(duration) if duration <= TIMEOUT_MAX => HandshakeFirst::Within(duration),
        _ => {
            let reason = format!(
                "field {}'s value {} is invalid: expected true, false, auto or a duration of up to an hour",
                field.key,
                quote_value(text)
            );
            reader.error(field.position(), reason);
            HandshakeFirst::Always
        }
    }
}

fn min_version<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> TlsVersion {
    let reason = match field.text() {
        "1.2" => return TlsVersion::V1_2,
        "1.3" => return TlsVersion::V1_3,
        old @ ("1.0" | "1.1") => format!("unsupported TLS version: {old}"),
        other => format!("unknown version: {}", quote_value(other)),
    };
    reader.error(
        field.position(),
        format!("error parsing tls config: {reason}; there are \"1.2\" and \"1.3\""),
    );
    TlsVersion::V1_3
}

/// The strings of a list, which must not be empty.
fn names<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Positioned<&'a str>> {
    let names = reader.texts(field);
    if names.is_empty() {
        let reason = format!(
            "error parsing tls config, '{}' cannot be empty",
            field.name()
        );
        reader.error(field.position(), reason);
    }
    names
}

/// Whether `requested` names at least one supported entry. If so, dropping the unsupported ones
/// cannot allow anything that the list forbids.
fn requests_any_available(
    supported: &[(&str, Availability)],
    requested: &[Positioned<&str>],
) -> bool {
    let is_requested = |name: &str| requested.iter().any(|item| item.value == name);
    supported.iter().any(|(name, availability)| {
        matches!(availability, Availability::Available) && is_requested(name)
    })
}

fn cipher_suites(
    reader: &mut Reader<'_>,
    requested: Vec<Positioned<&str>>,
    insecure_allowed: bool,
) -> Vec<String> {
    let mut suites = Vec::with_capacity(requested.len());
    let has_supported = requests_any_available(CIPHER_SUITES, &requested);
    for Positioned { position, value } in requested {
        let entry = CIPHER_SUITES.iter().find(|(name, _)| *name == value);
        let reason = match entry.map(|(_, availability)| *availability) {
            Some(Availability::Available) => {
                suites.push(value.to_owned());
                continue;
            }
            None => format!("unrecognized cipher {}", quote_value(value)),
            Some(Availability::Insecure) if !insecure_allowed => format!(
                "insecure cipher suites configured without 'allow_insecure_cipher_suites' option set: {value}"
            ),
            Some(_) if has_supported => {
                let text = format!("cipher suite {value} has no effect: it is not supported");
                reader.note(position, text);
                continue;
            }
            Some(_) => format!("cipher suite {value} is not supported"),
        };

        let names: Vec<&str> = available(CIPHER_SUITES).collect();
        reader.error(
            position,
            format!("{reason}; there are {}", names.join(", ")),
        );
    }
    suites
}

fn curves(reader: &mut Reader<'_>, requested: Vec<Positioned<&str>>) -> Vec<String> {
    let mut curves = Vec::with_capacity(requested.len());
    let has_supported = requests_any_available(CURVES, &requested);
    for Positioned { position, value } in requested {
        let entry = CURVES.iter().find(|(name, _)| *name == value);
        let reason = match entry.map(|(_, availability)| *availability) {
            Some(Availability::Available) => {
                curves.push(value.to_owned());
                continue;
            }
            None => format!("unrecognized curve preference {}", quote_value(value)),
            Some(_) if has_supported => {
                let text = format!("curve preference {value} has no effect: it is not supported");
                reader.note(position, text);
                continue;
            }
            Some(_) => format!("curve preference {value} is not supported"),
        };
        let names: Vec<&str> = available(CURVES).collect();
        reader.error(
            position,
            format!("{reason}; there are {}", names.join(", ")),
        );
    }
    curves
}

fn pinned<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> BTreeSet<[u8; 32]> {
    let texts = reader.texts(field);
    if texts.is_empty() {
        let reason = format!(
            "{} is empty, which allows every certificate: omit it if that is intended",
            field.key
        );
        reader.error(field.position(), reason);
    }
    let mut pins = BTreeSet::new();
    for Positioned { position, value } in texts {
        match parse_digest(value) {
            Some(pin) => {
                pins.insert(pin);
            }
            None => {
                let reason = format!(
                    "error parsing tls config, 'pinned_certs' key {} does not look like hex-encoded sha256 of \
                     DER encoded SubjectPublicKeyInfo",
                    quote_value(value)
                );
                reader.error(position, reason);
            }
        }
    }
    pins
}

/// Parses a hex-encoded 32-byte digest.
fn parse_digest(text: &str) -> Option<[u8; 32]> {
    let mut digest = [0; 32];
    if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    for (byte, digits) in digest.iter_mut().zip(text.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    }
    Some(digest)
}

/// Reads the connection rate limit. Zero means no limit and yields `None`.
fn rate<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<u32> {
    let Value::Integer(number) = field.value() else {
        field.unreachable_type()
    };
    match u32::try_from(*number) {
        Ok(rate) => Some(rate).filter(|rate| *rate > 0),
        Err(_) => {
            let reason = format!(
                "invalid value {number} for {}: must be 0 to {}",
                field.key,
                u32::MAX
            );
            reader.error(field.position(), reason);
            None
        }
    }
}

const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
