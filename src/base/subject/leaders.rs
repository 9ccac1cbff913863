//! *Leader markers* tell the other servers that a subscription on a route belongs to a stream's
//! leader. Such a subscriber responds to every publish.
//!
//! A leader marker is a member of the server's own queue group, in the stream's account. The
//! marker's pattern is the stream's subject with a prefix. Clients cannot join that group, and
//! earlier releases with JetStream ignore its members on routes. Nothing is published to these
//! patterns.

const PREFIX: &str = "$NRG.TL.led.";

/// Returns the leader marker's pattern for one of a stream's subjects.
pub fn marker_for(pattern: &str) -> String {
    [PREFIX, pattern].concat()
}

/// Returns the stream's subject, if `pattern` is a leader marker.
pub fn marked_subject(pattern: &[u8]) -> Option<&[u8]> {
    pattern.strip_prefix(PREFIX.as_bytes())
}
