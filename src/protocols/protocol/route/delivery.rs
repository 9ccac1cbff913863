//! Deliveries of JetStream between servers.
//!
//! A delivery is routed by the subject of its receiver, who sees the subject under which it was
//! stored. On a link that subject follows the reply subject: `$JS.ACK.….<pending>@<subject>`.

use crate::protocol::headers;

const ACK_PREFIX: &[u8] = b"$JS.ACK.";
/// Names of streams and consumers may have an `@`. They end before so many dots have come.
const DOTS_BEFORE_SUBJECT: usize = 8;

/// A server answers a [`tracked`] delivery with this when the worker's connection ends.
pub const DISCONNECTED: &[u8] = b"-GONE";
const TRACKED_END: &[u8] = b"Trunkline-Redeliver: on-disconnect\r\n\r\n";

/// The headers of a delivery that the worker's server must remember until it is answered.
pub fn tracked(block: &[u8]) -> Vec<u8> {
    let block = headers::with(block, "Trunkline-Redeliver", b"on-disconnect");
    debug_assert!(block.ends_with(TRACKED_END));
    block
}

/// The length of [`tracked`] for a block of `len` bytes.
pub fn tracked_len(len: usize) -> usize {
    len.max(b"NATS/1.0\r\n\r\n".len()) + TRACKED_END.len() - b"\r\n".len()
}

#[inline]
pub fn is_tracked(block: &[u8], reply: &[u8]) -> bool {
    block.ends_with(TRACKED_END) && is_ack(reply)
}

/// Whether a message to this subject acknowledges a delivery.
#[inline]
pub fn is_ack(subject: &[u8]) -> bool {
    subject.starts_with(ACK_PREFIX)
}

/// The reply subject of a delivery, and the subject that it shows. `None` for any other message.
#[inline]
pub fn split_reply(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    if !reply.starts_with(ACK_PREFIX) {
        return None;
    }
    let last_dot = memchr::memchr_iter(b'.', reply).nth(DOTS_BEFORE_SUBJECT - 1)?;
    let at = last_dot + memchr::memchr(b'@', &reply[last_dot..])?;
    Some((&reply[..at], &reply[at + 1..])).filter(|(_, shown)| !shown.is_empty())
}

/// The reply subject on a link, for a message that shows a subject. `None` if it is no delivery.
pub fn join_reply(reply: &[u8], shown: &[u8]) -> Option<Vec<u8>> {
    let is_delivery = reply.starts_with(ACK_PREFIX);
    is_delivery.then(|| [reply, b"@", shown].concat())
}

/// Whether these are the headers of a message that a direct get has asked for. The stream's own
/// come last, and a message that it republishes ends otherwise.
pub fn is_direct_answer(block: &[u8]) -> bool {
    let mut last: [&[u8]; 2] = [b""; 2];
    for (name, _) in headers::iter(block) {
        last = [last[1], name];
    }
    matches!(
        last,
        [b"Nats-Sequence", b"Nats-Time-Stamp"] | [b"Nats-Num-Pending", b"Nats-Last-Sequence"]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_subjects_may_have_the_separator() {
        let reply = &b"$JS.ACK.s@1.c@2.1.2.3.4.5"[..];
        let shown = &b"to.ann@acme"[..];
        let joined = join_reply(reply, shown).unwrap();
        assert_eq!(split_reply(&joined), Some((reply, shown)));
        for other in [reply, b"$JS.ACK.s.c.1.2.3.4.5@", b"a.b.c.d.e.f.g.h.i@j"] {
            assert_eq!(split_reply(other), None);
        }
    }
}
