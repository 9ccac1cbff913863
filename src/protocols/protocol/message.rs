//! A message in transit from its publisher to its subscribers. *Hot path.*
//!
//! The bytes received from the publisher and the bytes sent to a subscriber share a suffix, the
//! tail:
//!
//! ```text
//! PUB  orders.new        _INBOX.7 5\r\nhello\r\n
//! MSG  orders.new 12     _INBOX.7 5\r\nhello\r\n
//!                        └───────── tail ──────┘
//! ```
//!
//! The router therefore copies the tail verbatim, after a head that `interest` caches.

use std::ops::Range;
use trunkline_base::bytes::write_decimal;

/// A message in canonical form (single spaces and CRLF), whose tail can be copied verbatim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    pub subject: &'a [u8],
    /// `[reply ][header_len ]total_len\r\n<headers><payload>\r\n`.
    pub tail: &'a [u8],
    /// The offset in `tail` at which the headers and payload start.
    pub line_len: u32,
    /// 0 without a reply subject.
    pub reply_len: u32,
    /// `Some` for an `HPUB`.
    pub header_len: Option<u32>,
}

/// Consecutive messages from one publisher that differ only in their payloads. They have the same
/// subject and lengths, and no reply subject, so the server checks and routes only the first and
/// then delivers them all. Most uniform batches hold a single message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UniformBatch<'a> {
    pub first: Message<'a>,
    pub count: usize,
    /// All bytes from the first tail to the last.
    tails: &'a [u8],
    /// The distance from one tail to the next.
    stride: usize,
}

/// Maximum number of excess bytes that [`UniformBatch::write_with_head`] writes before truncating.
/// A buffer with this much spare capacity does not reallocate.
pub const COPY_OVERRUN_BYTES_MAX: usize = 64;

const CRLF: &[u8] = b"\r\n";

impl<'a> UniformBatch<'a> {
    #[inline]
    pub fn single(message: Message<'a>) -> UniformBatch<'a> {
        UniformBatch {
            first: message,
            count: 1,
            tails: message.tail,
            stride: message.tail.len(),
        }
    }

    /// A uniform batch with its tails in `tails`, every `stride` bytes.
    #[inline]
    pub fn new(
        first: Message<'a>,
        count: usize,
        tails: &'a [u8],
        stride: usize,
    ) -> UniformBatch<'a> {
        debug_assert_eq!(tails.len(), (count - 1) * stride + first.tail.len());
        UniformBatch {
            first,
            count,
            tails,
            stride,
        }
    }

    #[inline]
    pub fn tails(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let len = self.first.tail.len();
        self.tails.chunks(self.stride).map(move |tail| &tail[..len])
    }

    /// Appends every message, each prefixed with `head`.
    pub fn write_with_head(&self, head: &[u8], out: &mut Vec<u8>) {
        match head.len().max(self.first.tail.len()) {
            ..=32 => self.write_blocks::<32>(head, out),
            33..=64 => self.write_blocks::<64>(head, out),
            _ => {
                out.reserve(self.count * (head.len() + self.first.tail.len()));
                for tail in self.tails() {
                    out.extend_from_slice(head);
                    out.extend_from_slice(tail);
                }
            }
        }
    }

    /// Copies fixed blocks of `N` bytes and truncates the excess. A constant-size copy takes a few
    /// instructions, whereas a variable-size copy is a function call that costs more than copying a
    /// small message.
    #[inline(always)]
    fn write_blocks<const N: usize>(&self, head: &[u8], out: &mut Vec<u8>) {
        let tail_len = self.first.tail.len();
        let mut head_block = [0; N];
        head_block[..head.len()].copy_from_slice(head);
        out.reserve(self.count * (head.len() + tail_len) + N);
        for tail in self.tails.chunks(self.stride) {
            out.extend_from_slice(&head_block);
            out.truncate(out.len() - (N - head.len()));
            // The block may run into the next message. Those bytes are truncated again.
            if let Some(tail_block) = tail.first_chunk::<N>() {
                out.extend_from_slice(tail_block);
                out.truncate(out.len() - (N - tail_len));
            } else {
                out.extend_from_slice(&tail[..tail_len]);
            }
        }
    }

    /// The same messages with another subject. `first` is the first message with that subject.
    pub fn with_first<'b>(&self, first: Message<'b>) -> UniformBatch<'b>
    where
        'a: 'b,
    {
        UniformBatch {
            first,
            count: self.count,
            tails: self.tails,
            stride: self.stride,
        }
    }

    /// Splits this batch into batches of at most `count` messages.
    pub fn chunks(&self, count: usize) -> impl Iterator<Item = UniformBatch<'a>> + use<'a> {
        let UniformBatch { first, stride, .. } = *self;
        let tail_len = first.tail.len();
        self.tails.chunks(stride * count).map(move |tails| {
            // Drop the gap after the chunk's last tail.
            let count = tails.len().div_ceil(stride);
            let tails = &tails[..(count - 1) * stride + tail_len];
            let tail = &tails[..tail_len];
            UniformBatch::new(Message { tail, ..first }, count, tails, stride)
        })
    }

    /// Returns the first `count` messages. `count` must be between 1 and the batch size.
    pub fn take(&self, count: usize) -> UniformBatch<'a> {
        let len = (count - 1) * self.stride + self.first.tail.len();
        UniformBatch::new(self.first, count, &self.tails[..len], self.stride)
    }

    /// Skips the first `count` messages. At least one must remain.
    pub fn skip(&self, count: usize) -> UniformBatch<'a> {
        let tails = &self.tails[count * self.stride..];
        let tail = &tails[..self.first.tail.len()];
        let first = Message { tail, ..self.first };
        UniformBatch::new(first, self.count - count, tails, self.stride)
    }

    /// Iterates over the messages as single-message batches.
    pub fn iter_single(&self) -> impl Iterator<Item = UniformBatch<'a>> + use<'a> {
        let first = self.first;
        self.tails()
            .map(move |tail| UniformBatch::single(Message { tail, ..first }))
    }
}

impl<'a> Message<'a> {
    /// Builds a message from its parts, writing the tail into the empty buffer `tail`.
    pub fn write(
        subject: &'a [u8],
        reply: &[u8],
        headers: &[u8],
        payload: &[u8],
        tail: &'a mut Vec<u8>,
    ) -> Message<'a> {
        let line = write_tail(tail, reply, headers, payload);
        Message {
            subject,
            tail,
            line_len: to_u32(line.len()),
            reply_len: to_u32(reply.len()),
            header_len: (!headers.is_empty()).then(|| to_u32(headers.len())),
        }
    }

    /// The reply subject. Empty without one.
    #[inline]
    pub fn reply(&self) -> &'a [u8] {
        &self.tail[..self.reply_len as usize]
    }

    /// The reply subject and the lengths, with the CRLF.
    #[inline]
    pub fn line(&self) -> &'a [u8] {
        &self.tail[..self.line_len as usize]
    }

    /// Headers, payload and the CRLF after them.
    #[inline]
    pub fn body(&self) -> &'a [u8] {
        &self.tail[self.line_len as usize..]
    }

    /// The size of the message: headers and payload.
    #[inline]
    pub fn size(&self) -> usize {
        self.tail.len() - self.line_len as usize - CRLF.len()
    }

    /// The header block. Empty without one.
    pub fn headers(&self) -> &'a [u8] {
        &self.body()[..self.header_len.unwrap_or(0) as usize]
    }

    /// The payload, without the CRLF after it.
    pub fn payload(&self) -> &'a [u8] {
        let body = self.body();
        &body[self.header_len.unwrap_or(0) as usize..body.len() - CRLF.len()]
    }

    /// Writes the tail for a client without header support.
    pub fn write_tail_without_headers(&self, out: &mut Vec<u8>) {
        let payload = self.payload();
        write_line(out, self.reply(), &[payload.len()]);
        out.extend_from_slice(payload);
        out.extend_from_slice(CRLF);
    }
}

/// A message in non-canonical form, whose tail must be rewritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NonCanonicalMessage<'a> {
    pub subject: &'a [u8],
    pub reply: &'a [u8],
    pub header_len: Option<u32>,
    /// The header length (empty if there is none) and the total length, as the publisher wrote
    /// them. nats-server forwards their digits unchanged.
    pub lengths: [&'a [u8]; 2],
    /// Headers, payload, CRLF.
    pub body: &'a [u8],
}

impl<'a> NonCanonicalMessage<'a> {
    /// Writes the canonical tail into `scratch`, and returns a message that borrows it.
    pub fn canonicalize_tail<'b>(&self, scratch: &'b mut Vec<u8>) -> Message<'b>
    where
        'a: 'b,
    {
        scratch.clear();
        for argument in [self.reply, self.lengths[0]] {
            if !argument.is_empty() {
                scratch.extend_from_slice(argument);
                scratch.push(b' ');
            }
        }
        scratch.extend_from_slice(self.lengths[1]);
        scratch.extend_from_slice(CRLF);
        let line_len = to_u32(scratch.len());
        scratch.extend_from_slice(self.body);
        Message {
            subject: self.subject,
            tail: scratch,
            line_len,
            reply_len: to_u32(self.reply.len()),
            header_len: self.header_len,
        }
    }
}

/// Writes the tail of a message from its parts. Returns the range of the reply subject and lengths.
pub fn write_tail(out: &mut Vec<u8>, reply: &[u8], headers: &[u8], payload: &[u8]) -> Range<usize> {
    let start = out.len();
    let total = headers.len() + payload.len();
    if headers.is_empty() {
        write_line(out, reply, &[total]);
    } else {
        write_line(out, reply, &[headers.len(), total]);
    }
    let line = start..out.len();
    out.extend_from_slice(headers);
    out.extend_from_slice(payload);
    out.extend_from_slice(CRLF);
    line
}

fn write_line(out: &mut Vec<u8>, reply: &[u8], lengths: &[usize]) {
    if !reply.is_empty() {
        out.extend_from_slice(reply);
        out.push(b' ');
    }
    for (index, length) in lengths.iter().enumerate() {
        if index > 0 {
            out.push(b' ');
        }
        write_decimal(*length as u64, out);
    }
    out.extend_from_slice(CRLF);
}

/// A length on the wire has at most nine digits.
#[inline]
pub(super) fn to_u32(len: usize) -> u32 {
    u32::try_from(len).expect("wire lengths fit 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The lengths range below and above the block sizes.
        #[test]
        fn a_run_is_written_as_its_messages(
            head_len in 0usize..70,
            tail_len in 1usize..140,
            gap in 0usize..70,
            count in 1usize..5,
        ) {
            let stride = tail_len + gap;
            let tails: Vec<u8> = (0..stride * count - gap)
                .map(|index| u8::try_from(index % 251).expect("small"))
                .collect();
            let first = Message {
                subject: b"a",
                tail: &tails[..tail_len],
                line_len: 0,
                reply_len: 0,
                header_len: None,
            };
            let uniform = UniformBatch::new(first, count, &tails, stride);
            let head = vec![b'h'; head_len];
            let expected: Vec<u8> = uniform.tails().flat_map(|tail| [&head, tail].concat()).collect();
            let mut written = b"before".to_vec();
            uniform.write_with_head(&head, &mut written);
            prop_assert_eq!(written, [b"before", &expected[..]].concat());
        }
    }
}
