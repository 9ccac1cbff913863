//! The behaviour of a "Sparkplug aware" broker for Sparkplug B, as in nats-server: retains a copy
//! of each birth message, and stamps each death message with its time of publication.

use super::properties::put_varint;
use crate::protocol::headers;

/// The header with the time at which a will's death message was published, in milliseconds since
/// the Unix epoch.
pub const TIME: &str = "Nmqtt-Death-Time";

/// Prefix of the subjects under which birth messages are retained.
pub const CERTIFICATES: &[u8] = b"$sparkplug.certificates.";

/// The topic prefix `spBv1.0/` in subject form, where a dot is escaped as `//`.
const NAMESPACE: &[u8] = b"spBv1//0.";
/// The protobuf tag of the payload's first field, the timestamp.
const TIME_TAG: u8 = 0x08;

/// The message type, which is the third token of a Sparkplug B subject.
#[inline]
fn message_type(subject: &[u8]) -> Option<&[u8]> {
    let mut tokens = subject.strip_prefix(NAMESPACE)?.split(|byte| *byte == b'.');
    let kind = tokens.nth(1)?;
    // Device messages (`D…`) end in a node ID and a device ID, and node messages only in a node ID.
    let id_count = if kind.starts_with(b"D") { 2 } else { 1 };
    (tokens.count() == id_count).then_some(kind)
}

/// The subject under which a birth message is retained. `None` for any other message.
#[inline]
pub fn certificate_subject(subject: &[u8]) -> Option<Vec<u8>> {
    let is_birth = matches!(message_type(subject)?, b"NBIRTH" | b"DBIRTH");
    is_birth.then(|| [CERTIFICATES, subject].concat())
}

#[inline]
pub fn is_death(subject: &[u8]) -> bool {
    matches!(message_type(subject), Some(b"NDEATH" | b"DDEATH"))
}

/// Returns the payload of a death message with its [`TIME`] appended as the timestamp field. In
/// protobuf, a field's last value wins. `None` for any other message.
#[inline]
pub(super) fn with_death_time(subject: &[u8], block: &[u8], payload: &[u8]) -> Option<Vec<u8>> {
    if !is_death(subject) {
        return None;
    }
    let (_, time) = headers::iter(block).find(|(name, _)| *name == TIME.as_bytes())?;
    let mut stamped_payload = [payload, &[TIME_TAG]].concat();
    put_varint(
        std::str::from_utf8(time).ok()?.parse().ok()?,
        &mut stamped_payload,
    );
    Some(stamped_payload)
}
