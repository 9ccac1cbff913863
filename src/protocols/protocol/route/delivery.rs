//! JetStream deliveries between servers.
//!
//! A delivery is routed by its deliver subject, but the subscriber sees the subject under which the
//! message was stored. On a link, the stored subject is appended to the reply subject:
//! `$JS.ACK.….<pending>@<subject>`.

use crate::protocol::headers;

const ACK_PREFIX: &[u8] = b"$JS.ACK.";
/// Stream and consumer names may contain `@`, so the separator is only searched for after this many
/// dots.
const DOTS_BEFORE_SUBJECT: usize = 8;

/// The response that a worker's server sends for a [`with_tracking`] delivery if the worker (the
/// client that received the delivery) disconnects.
pub const DISCONNECTED: &[u8] = b"-GONE";
const TRACKING_SUFFIX: &[u8] = b"Trunkline-Redeliver: on-disconnect\r\n\r\n";

/// Adds the header that makes the worker's server track the delivery until it is acknowledged.
pub fn with_tracking(block: &[u8]) -> Vec<u8> {
    let block = headers::with(block, "Trunkline-Redeliver", b"on-disconnect");
    debug_assert!(block.ends_with(TRACKING_SUFFIX));
    block
}

/// The length of [`with_tracking`] for a block of `len` bytes.
pub fn tracked_len(len: usize) -> usize {
    len.max(b"NATS/1.0\r\n\r\n".len()) + TRACKING_SUFFIX.len() - b"\r\n".len()
}

#[inline]
pub fn is_tracked(block: &[u8], reply: &[u8]) -> bool {
    block.ends_with(TRACKING_SUFFIX) && is_ack(reply)
}

/// Whether a message to this subject acknowledges a delivery.
#[inline]
pub fn is_ack(subject: &[u8]) -> bool {
    subject.starts_with(ACK_PREFIX)
}

/// Splits a delivery's reply subject into the ack subject and the stored subject. `None` for any
/// other message.
#[inline]
pub fn split_reply(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    if !reply.starts_with(ACK_PREFIX) {
        return None;
    }
    let last_dot = memchr::memchr_iter(b'.', reply).nth(DOTS_BEFORE_SUBJECT - 1)?;
    let at = last_dot + memchr::memchr(b'@', &reply[last_dot..])?;
    Some((&reply[..at], &reply[at + 1..])).filter(|(_, stored_subject)| !stored_subject.is_empty())
}

/// Appends `stored_subject` to a delivery's reply subject. `None` if the message is not a delivery.
pub fn join_reply(reply: &[u8], stored_subject: &[u8]) -> Option<Vec<u8>> {
    let is_delivery = reply.starts_with(ACK_PREFIX);
    is_delivery.then(|| [reply, b"@", stored_subject].concat())
}

/// Whether these are the headers of a direct get response. The stream appends its own headers last,
/// so the last two names decide. The headers of a republished message end with other names.
pub fn is_direct_get_response(block: &[u8]) -> bool {
    let mut last_two_names: [&[u8]; 2] = [b""; 2];
    for (name, _) in headers::iter(block) {
        last_two_names = [last_two_names[1], name];
    }
    matches!(
        last_two_names,
        [b"Nats-Sequence", b"Nats-Time-Stamp"] | [b"Nats-Num-Pending", b"Nats-Last-Sequence"]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_subjects_may_have_the_separator() {
        let reply = &b"$JS.ACK.s@1.c@2.1.2.3.4.5"[..];
        let stored_subject = &b"to.ann@acme"[..];
        let joined = join_reply(reply, stored_subject).unwrap();
        assert_eq!(split_reply(&joined), Some((reply, stored_subject)));
        for other in [reply, b"$JS.ACK.s.c.1.2.3.4.5@", b"a.b.c.d.e.f.g.h.i@j"] {
            assert_eq!(split_reply(other), None);
        }
    }
}
