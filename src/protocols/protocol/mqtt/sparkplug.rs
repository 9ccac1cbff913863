//! What a broker that is "Sparkplug aware" does for Sparkplug B, as nats-server does: it retains a
//! copy of each birth, and gives a death the time at which it is published.

use super::properties::put_varint;
use crate::protocol::headers;

/// The header with the time of a death that is a will, in milliseconds since the Unix epoch.
pub const TIME: &str = "Nmqtt-Death-Time";

/// Begins the subjects under which births are retained.
pub const CERTIFICATES: &[u8] = b"$sparkplug.certificates.";

const NAMESPACE: &[u8] = b"spBv1//0.";
/// The tag of the first field of the payload, which is its time.
const TIME_TAG: u8 = 0x08;

/// The third token of a subject of Sparkplug B.
#[inline]
fn kind_of(subject: &[u8]) -> Option<&[u8]> {
    let mut tokens = subject.strip_prefix(NAMESPACE)?.split(|byte| *byte == b'.');
    let kind = tokens.nth(1)?;
    let ids = if kind.starts_with(b"D") { 2 } else { 1 };
    (tokens.count() == ids).then_some(kind)
}

/// The subject under which a birth is retained.
#[inline]
pub fn certificate_of(subject: &[u8]) -> Option<Vec<u8>> {
    let is_birth = matches!(kind_of(subject)?, b"NBIRTH" | b"DBIRTH");
    is_birth.then(|| [CERTIFICATES, subject].concat())
}

#[inline]
pub fn is_death(subject: &[u8]) -> bool {
    matches!(kind_of(subject), Some(b"NDEATH" | b"DDEATH"))
}

/// The payload of a death with its [`TIME`]. In protobuf, the last value of a field counts.
#[inline]
pub(super) fn stamped(subject: &[u8], block: &[u8], payload: &[u8]) -> Option<Vec<u8>> {
    if !is_death(subject) {
        return None;
    }
    let (_, time) = headers::iter(block).find(|(name, _)| *name == TIME.as_bytes())?;
    let mut stamped = [payload, &[TIME_TAG]].concat();
    put_varint(std::str::from_utf8(time).ok()?.parse().ok()?, &mut stamped);
    Some(stamped)
}
