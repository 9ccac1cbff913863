//! A string that must not be printed.
//!
//! *Control path.* Its `Debug` output is redacted, so options can be logged in full.

use std::fmt;

/// A password or token. The box keeps it pointer-sized, because each client has several and most
/// are empty.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Option<Box<Content>>);

#[derive(Clone, PartialEq, Eq)]
struct Content {
    bytes: Box<[u8]>,
    alternative: Secret,
}

impl Secret {
    pub const BCRYPT_LENGTH: usize = 60;

    pub fn new(text: impl Into<String>) -> Secret {
        let text: String = text.into();
        Secret::from_bytes(text.into_bytes())
    }

    /// Wraps raw bytes. An MQTT password need not be UTF-8.
    pub fn from_bytes(bytes: Vec<u8>) -> Secret {
        if bytes.is_empty() {
            return Secret::default();
        }
        Secret(Some(Box::new(Content {
            bytes: bytes.into(),
            alternative: Secret::default(),
        })))
    }

    /// Adds a second password, which a login may present instead during a rotation. The server
    /// never sends that one.
    #[must_use]
    pub fn with_alternative(mut self, alternative: Secret) -> Secret {
        if let Some(content) = &mut self.0 {
            content.alternative = alternative;
        }
        self
    }

    pub fn alternative(&self) -> Option<&Secret> {
        let alternative = &self.0.as_ref()?.alternative;
        (!alternative.is_empty()).then_some(alternative)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The secret as a string. Empty if it is not UTF-8, so comparisons must use
    /// [`Secret::expose_bytes`].
    pub fn expose(&self) -> &str {
        std::str::from_utf8(self.expose_bytes()).unwrap_or_default()
    }

    pub fn expose_bytes(&self) -> &[u8] {
        self.0.as_deref().map_or(&[], |content| &content.bytes)
    }

    /// Whether nats-server would treat this as a bcrypt hash (`$2a$`, `$2b$`, `$2x$` or `$2y$`, two
    /// digits, `$`).
    pub fn looks_like_bcrypt(&self) -> bool {
        matches!(
            self.expose_bytes(),
            [b'$', b'2', b'a' | b'b' | b'x' | b'y', b'$', tens, ones, b'$', ..]
                if tens.is_ascii_digit() && ones.is_ascii_digit()
        )
    }

    /// Whether this begins like a bcrypt hash but is too short for one, so it matches no password.
    pub fn is_truncated_hash(&self) -> bool {
        let length = self.expose_bytes().trim_ascii_end().len();
        self.looks_like_bcrypt() && length < Secret::BCRYPT_LENGTH
    }
}

/// Whether `text` looks like a JSON Web Token, which must be kept secret whichever field it arrives
/// in.
pub fn looks_like_jwt(text: &[u8]) -> bool {
    let mut parts = text.split(|byte| *byte == b'.');
    // The JSON header may contain whitespace anywhere, so it need not start with `eyJ`.
    let is_object = |header: &[u8]| {
        let json = data_encoding::BASE64URL_NOPAD
            .decode(header)
            .unwrap_or_default();
        header.starts_with(b"eyJ") || matches!(json.trim_ascii(), [b'{', .., b'}'])
    };
    parts.clone().count() == 3 && parts.next().is_some_and(is_object)
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[REDACTED]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_not_printed() {
        assert_eq!(format!("{:?}", Secret::new("hunter2")), "[REDACTED]");
    }

    #[test]
    fn bcrypt_is_distinguished_from_a_password() {
        assert!(Secret::new("$2a$11$abcdefghijkl").looks_like_bcrypt());
        assert!(!Secret::new("$2a$1x$abc").looks_like_bcrypt());
        assert!(!Secret::new("$ecret").looks_like_bcrypt());
    }
}
