//! TLS handshake errors, worded as in nats-server and Go's `crypto/tls`. *Once per failure.*

use super::peer::{PeerCertificate, hex};
use jiff::Timestamp;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};
use std::fmt::Debug;

/// Why a handshake failed, for the log line that begins with `TLS handshake error: `.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub text: String,
    /// The peer is not using TLS at all. This may be a health check, so it is logged at debug
    /// level.
    pub is_probe: bool,
    /// An additional debug line to log first.
    pub debug_line: Option<String>,
}

impl Failure {
    pub(in crate::wire) fn new(text: impl Into<String>) -> Failure {
        Failure {
            text: text.into(),
            is_probe: false,
            debug_line: None,
        }
    }

    pub(super) fn probe(text: &str) -> Failure {
        Failure {
            is_probe: true,
            ..Failure::new(text)
        }
    }

    /// The failure for a client's chain with an unreadable certificate.
    pub(super) fn unreadable(reason: String) -> Failure {
        Failure::new(format!(
            "tls: failed to parse client certificate: x509: {reason}"
        ))
    }

    /// Converts a rustls error. For a certificate error, the text lists the certificates in
    /// `chain`.
    pub(super) fn from_error(error: &Error, chain: &[PeerCertificate]) -> Failure {
        let mut text = text(error);
        if matches!(error, Error::InvalidCertificate(_)) && !chain.is_empty() {
            let descriptions: Vec<String> = chain
                .iter()
                .map(|peer| format!("{} SHA-256: {}", peer.subject_text(), hex(&peer.sha256)))
                .collect();
            text = format!("{text} ({})", descriptions.join("; "));
        }
        Failure::new(text)
    }
}

/// Go's wording for a rustls error.
fn text(error: &Error) -> String {
    match error {
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidCertificate(error) => {
            format!(
                "tls: failed to verify certificate: x509: {}",
                certificate_text(error)
            )
        }
        Error::DecryptError => "local error: tls: bad record MAC".to_owned(),
        Error::PeerSentOversizedRecord => "tls: oversized record received".to_owned(),
        Error::PeerIncompatible(reason) => format!("tls: {}", incompatible_text(reason)),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        Error::InvalidMessage(reason) => {
            format!("tls: invalid message: {}", variant_to_words(reason))
        }
        Error::PeerMisbehaved(reason) => {
            format!("tls: peer misbehaved: {}", variant_to_words(reason))
        }
        Error::InappropriateMessage { .. } | Error::InappropriateHandshakeMessage { .. } => {
            "local error: tls: unexpected message".to_owned()
        }
        other => format!("tls: {other}"),
    }
}

fn incompatible_text(reason: &PeerIncompatible) -> String {
    match reason {
        PeerIncompatible::NoCipherSuitesInCommon => {
            "no cipher suite supported by both client and server".to_owned()
        }
        PeerIncompatible::Tls12NotOffered
        | PeerIncompatible::Tls12NotOfferedOrEnabled
        | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig => {
            "client offered only unsupported versions".to_owned()
        }
        PeerIncompatible::NoKxGroupsInCommon => {
            "no key exchanges supported by both client and server".to_owned()
        }
        PeerIncompatible::NoSignatureSchemesInCommon => {
            "peer doesn't support any of the certificate's signature algorithms".to_owned()
        }
        other => variant_to_words(other),
    }
}

/// Spells out a variant for which rustls has no text: `UnknownIssuer` becomes "unknown issuer".
fn variant_to_words(reason: &impl Debug) -> String {
    let mut words = String::new();
    for ch in format!("{reason:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
    {
        if ch.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(ch.to_ascii_lowercase());
    }
    words
}

/// Extracts a name from rustls's formatting, `DnsName("a")` or `IpAddress(127.0.0.1)`.
fn bare_name(presented: &str) -> &str {
    let inner = presented
        .split_once('(')
        .map_or(presented, |(_, rest)| rest);
    inner.trim_end_matches(')').trim_matches('"')
}

fn certificate_text(error: &CertificateError) -> String {
    const INVALID_NOW: &str = "certificate has expired or is not yet valid";

    match error {
        // A bad signature counts as an unknown authority: one with the same name but a different
        // key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "certificate signed by unknown authority".to_owned()
        }
        CertificateError::Expired | CertificateError::NotValidYet => INVALID_NOW.to_owned(),
        CertificateError::ExpiredContext { time, not_after } => {
            let now = format_time(*time);
            let end = format_time(*not_after);
            format!("{INVALID_NOW}: current time {now} is after {end}")
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            let now = format_time(*time);
            let start = format_time(*not_before);
            format!("{INVALID_NOW}: current time {now} is before {start}")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "certificate specifies an incompatible key usage".to_owned()
        }
        CertificateError::UnhandledCriticalExtension => "unhandled critical extension".to_owned(),
        CertificateError::Revoked => "certificate has been revoked".to_owned(),
        CertificateError::BadEncoding => "malformed certificate".to_owned(),
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            let names: Vec<&str> = presented.iter().map(|name| bare_name(name)).collect();
            let names = names.join(", ");
            let host = expected.to_str();
            if names.is_empty() {
                format!("certificate is not valid for any names, but wanted to match {host}")
            } else {
                format!("certificate is valid for {names}, not {host}")
            }
        }
        CertificateError::Other(other) => match variant_to_words(&other.0).as_str() {
            "ca used as end entity" => {
                "certificate is a CA certificate, not a server or client certificate".to_owned()
            }
            words => words.to_owned(),
        },
        other => variant_to_words(other),
    }
}

fn format_time(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).map_or_else(|_| seconds.to_string(), |time| time.to_string())
}

/// Go's names of alerts.
pub(super) fn alert_text(alert: AlertDescription) -> String {
    use AlertDescription as A;

    let text = match alert {
        A::CloseNotify => "close notify",
        A::UnexpectedMessage => "unexpected message",
        A::BadRecordMac => "bad record MAC",
        A::DecryptionFailed => "decryption failed",
        A::RecordOverflow => "record overflow",
        A::DecompressionFailure => "decompression failure",
        A::HandshakeFailure => "handshake failure",
        A::BadCertificate => "bad certificate",
        A::UnsupportedCertificate => "unsupported certificate",
        A::CertificateRevoked => "revoked certificate",
        A::CertificateExpired => "expired certificate",
        A::CertificateUnknown => "unknown certificate",
        A::IllegalParameter => "illegal parameter",
        A::UnknownCA => "unknown certificate authority",
        A::AccessDenied => "access denied",
        A::DecodeError => "error decoding message",
        A::DecryptError => "error decrypting message",
        A::ProtocolVersion => "protocol version not supported",
        A::InsufficientSecurity => "insufficient security level",
        A::InternalError => "internal error",
        A::InappropriateFallback => "inappropriate fallback",
        A::UserCanceled => "user canceled",
        A::NoRenegotiation => "no renegotiation",
        A::MissingExtension => "missing extension",
        A::UnsupportedExtension => "unsupported extension",
        A::UnrecognisedName => "unrecognized name",
        A::UnknownPSKIdentity => "unknown PSK identity",
        A::CertificateRequired => "certificate required",
        A::NoApplicationProtocol => "no application protocol",
        other => return format!("alert({})", u8::from(other)),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn an_expired_certificate_reads_as_in_go() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let error = Error::InvalidCertificate(CertificateError::ExpiredContext {
            time: at(1_700_000_000),
            not_after: at(1_600_000_000),
        });
        let chain = PeerCertificate::default();
        let expected = "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: \
                        current time 2023-11-14T22:13:20Z is after 2020-09-13T12:26:40Z";
        assert_eq!(Failure::from_error(&error, &[]).text, expected);
        let detail = format!("{expected} ( SHA-256: {})", "00".repeat(32));
        assert_eq!(Failure::from_error(&error, &[chain]).text, detail);
    }

    #[test]
    fn alerts_have_names_or_numbers() {
        assert_eq!(
            alert_text(AlertDescription::UnknownCA),
            "unknown certificate authority"
        );
        assert_eq!(alert_text(AlertDescription::Unknown(250)), "alert(250)");
    }
}
