//! *Badges*, with which a server marks a subscription on its routes as belonging to a stream's
//! leader, which responds to every publish.
//!
//! A badge is a member of the server's own queue group, in the stream's account. Its pattern is the
//! stream's subject with a prefix. Clients cannot join that group, and earlier releases with
//! JetStream ignore its members on routes. Nothing is published there.

const PREFIX: &str = "$NRG.TL.led.";

/// Returns the badge pattern for one of a stream's subjects.
pub fn badge_of(pattern: &str) -> String {
    [PREFIX, pattern].concat()
}

/// Returns the stream's subject, if `pattern` is a badge.
pub fn led_by(pattern: &[u8]) -> Option<&[u8]> {
    pattern.strip_prefix(PREFIX.as_bytes())
}
