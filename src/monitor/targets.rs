//! Accepts request targets as people type them: `curl
//! 'localhost:8222/connz?filter_subject=orders.>'`.
//!
//! nats-server accepts the `>`. hyper follows RFC 9112 and rejects it, so [`EscapingReader`]
//! percent-encodes such characters before hyper sees them.
//!
//! [`EscapingReader`] does not know where a request ends. A line in a body can look like a request
//! line, and escaping it makes the body longer than its headers announced. To prevent request
//! smuggling, the server closes the connection after any request with a body.

use bytes::BytesMut;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// A reader that percent-encodes the request targets in a client's input.
#[derive(Debug)]
pub struct EscapingReader<R> {
    reader: R,
    part: LinePart,
    /// Escaped bytes that hyper has not read yet.
    buffered: BytesMut,
}

/// The part of the line that the next byte belongs to.
#[derive(Clone, Copy, Debug)]
enum LinePart {
    /// A method, or the name of a header field.
    Name,
    /// The rest of a request line, after the method and a space.
    Target,
    /// The value of a header field, after the colon.
    Value,
}

impl<R> EscapingReader<R> {
    pub fn new(reader: R) -> EscapingReader<R> {
        EscapingReader {
            reader,
            part: LinePart::Name,
            buffered: BytesMut::new(),
        }
    }

    fn escape(&mut self, bytes: &[u8]) {
        for byte in bytes {
            match self.part {
                LinePart::Target if ESCAPED_CHARS.contains(byte) => {
                    let escape = format!("%{byte:02X}");
                    self.buffered.extend_from_slice(escape.as_bytes());
                }
                _ => self.buffered.extend_from_slice(&[*byte]),
            }

            self.part = match (self.part, byte) {
                (_, b'\n') => LinePart::Name,
                (LinePart::Name, b' ') => LinePart::Target,
                (LinePart::Name, b':') => LinePart::Value,
                (part, _) => part,
            };
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for EscapingReader<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffered.is_empty() {
            let mut chunk = [0; CHUNK_BYTES];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut this.reader).poll_read(context, &mut chunk))?;
            this.escape(chunk.filled());
        }

        let length = buf.remaining().min(this.buffered.len());
        buf.put_slice(&this.buffered.split_to(length));
        Poll::Ready(Ok(()))
    }
}

const CHUNK_BYTES: usize = 4096;
/// The characters to escape. hyper rejects a target that contains one of the first three, and
/// ignores everything after a `#`.
const ESCAPED_CHARS: &[u8] = b"<>\"#";

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn text_without_rejected_characters_stays_as_it_is(text in "[A-Za-z0-9 :/?=&\r\n]{0,200}") {
            prop_assert_eq!(escaped(&text), text);
        }
    }

    /// Escapes `text`, and checks that the result does not depend on how the input is split.
    fn escaped(text: &str) -> String {
        let mut whole = EscapingReader::new(());
        whole.escape(text.as_bytes());
        for size in [1, 2, 7] {
            let mut parts = EscapingReader::new(());
            let chunks = text.as_bytes().chunks(size);
            chunks.for_each(|part| parts.escape(part));
            assert_eq!(whole.buffered, parts.buffered, "in pieces of {size}");
        }
        String::from_utf8(whole.buffered.to_vec()).expect("escapes are text")
    }

    #[test]
    fn only_request_targets_are_escaped() {
        for (text, wanted) in [
            (
                "GET /connz?a=b.>&c=\"<#\" HTTP/1.1\r\nX: a>b\r\n\r\nGET /> HTTP/1.1\n\n\r\nGET /d> HTTP/1.0\r\n\r\n",
                "GET /connz?a=b.%3E&c=%22%3C%23%22 HTTP/1.1\r\nX: a>b\r\n\r\nGET /%3E HTTP/1.1\n\n\r\nGET /d%3E HTTP/1.0\r\n\r\n",
            ),
            (
                "G>T /a HTTP/1.1\r\nX:>\r\n\r\n",
                "G>T /a HTTP/1.1\r\nX:>\r\n\r\n",
            ),
        ] {
            assert_eq!(escaped(text), wanted);
        }
    }
}
