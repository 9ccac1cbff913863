//! The *badges* by which a server tells its routes that a subscription is that of a stream's
//! leader, which answers each publish.
//!
//! A badge is a member of the server's own queue group, in the account of the stream. Its pattern
//! is the stream's behind a prefix. Clients cannot join that group, and earlier releases with
//! JetStream ignore its members on routes. Nothing is sent there.

const PREFIX: &str = "$NRG.TL.led.";

/// The pattern of the badge for a subject of a stream.
pub fn badge_of(pattern: &str) -> String {
    [PREFIX, pattern].concat()
}

/// The subject of a stream, if `pattern` is that of its badge.
pub fn led_by(pattern: &[u8]) -> Option<&[u8]> {
    pattern.strip_prefix(PREFIX.as_bytes())
}
