//! Writes a message's tail (its wire bytes after the subject) directly to its destination. *Hot
//! path* for stream messages.
//! `Tail` has two implementations. A stream holds a message as unencoded [`TailParts`]. A message
//! from another shard or server is an already encoded [`Message`].

use super::message::{Message, to_u32};
use trunkline_base::bytes::write_decimal;

/// Maximum size of a tail, excluding its reply subject, headers and payload.
pub const TAIL_OVERHEAD_BYTES_MAX: usize = 32;

/// A reply subject, headers and a payload that can be written as [`Message::tail`].
pub trait Tail {
    /// Empty without a reply subject.
    fn reply(&self) -> &[u8];

    fn header_len(&self) -> Option<u32>;

    fn headers(&self) -> &[u8];

    /// The combined size of headers and payload.
    fn size(&self) -> usize;

    /// Appends everything after the reply subject and its trailing space.
    fn write_after_reply(&self, out: &mut Vec<u8>);

    /// Appends the tail.
    #[inline(always)]
    fn write_to(&self, out: &mut Vec<u8>) {
        if !self.reply().is_empty() {
            out.extend_from_slice(self.reply());
            out.push(b' ');
        }
        self.write_after_reply(out);
    }

    /// An upper bound on the tail's length.
    #[inline(always)]
    fn len_max(&self) -> usize {
        self.reply().len() + self.size() + TAIL_OVERHEAD_BYTES_MAX
    }

    /// Builds the message for `tail`, which must be the output of [`Tail::write_to`].
    #[inline(always)]
    fn to_message<'m>(&self, subject: &'m [u8], tail: &'m [u8]) -> Message<'m> {
        Message {
            subject,
            tail,
            line_len: to_u32(tail.len() - self.size() - b"\r\n".len()),
            reply_len: to_u32(self.reply().len()),
            header_len: self.header_len(),
        }
    }
}

/// The parts of a tail that is not encoded yet. Empty parts are omitted.
#[derive(Clone, Copy, Debug)]
pub struct TailParts<'a> {
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

impl Tail for TailParts<'_> {
    #[inline(always)]
    fn headers(&self) -> &[u8] {
        self.headers
    }

    #[inline(always)]
    fn reply(&self) -> &[u8] {
        self.reply
    }

    #[inline(always)]
    fn header_len(&self) -> Option<u32> {
        (!self.headers.is_empty()).then(|| to_u32(self.headers.len()))
    }

    #[inline(always)]
    fn size(&self) -> usize {
        self.headers.len() + self.payload.len()
    }

    #[inline(always)]
    fn write_after_reply(&self, out: &mut Vec<u8>) {
        if self.headers.is_empty() {
            end_line(self.payload.len(), out);
        } else {
            write_decimal(self.headers.len() as u64, out);
            out.push(b' ');
            end_line(self.size(), out);
            out.extend_from_slice(self.headers);
        }
        out.extend_from_slice(self.payload);
        out.extend_from_slice(b"\r\n");
    }
}

impl Tail for Message<'_> {
    #[inline(always)]
    fn headers(&self) -> &[u8] {
        Message::headers(self)
    }

    #[inline(always)]
    fn reply(&self) -> &[u8] {
        Message::reply(self)
    }

    #[inline(always)]
    fn header_len(&self) -> Option<u32> {
        self.header_len
    }

    #[inline(always)]
    fn size(&self) -> usize {
        Message::size(self)
    }

    #[inline(always)]
    fn write_after_reply(&self, out: &mut Vec<u8>) {
        let start = self.reply_len as usize + usize::from(self.reply_len > 0);
        out.extend_from_slice(&self.tail[start..]);
    }

    #[inline(always)]
    fn write_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.tail);
    }

    #[inline(always)]
    fn len_max(&self) -> usize {
        self.tail.len()
    }
}

/// Appends a length and CRLF. Common lengths use constant-size copies, which need no function call.
#[inline(always)]
fn end_line(len: usize, out: &mut Vec<u8>) {
    let digit = |unit: usize| b"0123456789"[len / unit % 10];
    match len {
        10..100 => out.extend_from_slice(&[digit(10), digit(1), b'\r', b'\n']),
        100..1000 => out.extend_from_slice(&[digit(100), digit(10), digit(1), b'\r', b'\n']),
        _ => {
            write_decimal(len as u64, out);
            out.extend_from_slice(b"\r\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_and_messages_write_the_same_tail() {
        let bytes = [b'x'; 1100];
        for len in 0..bytes.len() {
            for (reply, headers) in [("", ""), ("r", ""), ("", "head"), ("r.s", "head")] {
                let reply = reply.as_bytes();
                let headers = headers.as_bytes();
                let payload = &bytes[..len];
                let mut expected = Vec::new();
                let message = Message::write(b"a", reply, headers, payload, &mut expected);
                let parts = TailParts {
                    reply,
                    headers,
                    payload,
                };
                let mut tail = Vec::new();
                let mut rest = Vec::new();
                let mut other_rest = Vec::new();
                parts.write_to(&mut tail);
                assert_eq!(parts.to_message(b"a", &tail), message);
                assert!(tail.len() <= parts.len_max());
                parts.write_after_reply(&mut rest);
                message.write_after_reply(&mut other_rest);
                assert_eq!(rest, other_rest);
            }
        }
    }
}
