//! A WebSocket client that presents a byte stream (RFC 6455). *Hot path.*
//!
//! Frames are masked, so that the server does the same work as for real clients. The mask is
//! constant: a random mask protects caching proxies from malicious browser scripts, and a benchmark
//! has neither.

use super::Target;
use std::io;

const MASK: [u8; 4] = [0x5a, 0xc3, 0x17, 0x8e];
const FINAL_BINARY: u8 = 0x82;
const CLOSE: u8 = 8;
const RESPONSE_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Default)]
pub(super) struct WebSocket {
    /// The unsent part of the upgrade request, and later of the current frame.
    pub(super) unsent: Vec<u8>,
    is_open: bool,
    /// The partially received upgrade response, and later the partially received frame header.
    head: Vec<u8>,
    /// The number of bytes remaining in the current frame, and whether it is a data frame.
    frame_remaining: usize,
    is_data: bool,
}

impl WebSocket {
    pub(super) fn new(server: &Target) -> WebSocket {
        let (host, path) = match &server.websocket_url {
            Some(url) => (url.host.clone(), url.path.as_str()),
            None => (server.address.to_string(), "/"),
        };
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Key: dHJ1bmtsaW5lLWJlbmNoIQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        );
        WebSocket {
            unsent: request.into_bytes(),
            ..WebSocket::default()
        }
    }

    /// Frames a prefix of `bytes`. Returns the number of bytes consumed.
    pub(super) fn frame(&mut self, bytes: &[u8]) -> usize {
        let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
        // 0x80 is the mask bit. A length byte of 126 means that a 16-bit length follows.
        match len.to_be_bytes() {
            [0, short @ ..126] => self.unsent.extend([FINAL_BINARY, 0x80 | short]),
            [high, low] => self.unsent.extend([FINAL_BINARY, 0x80 | 126, high, low]),
        }
        self.unsent.extend(MASK);
        let start = self.unsent.len();
        self.unsent.extend_from_slice(&bytes[..len.into()]);
        let (words, rest) = self.unsent[start..].as_chunks_mut::<4>();
        for word in words {
            *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(MASK)).to_ne_bytes();
        }
        rest.iter_mut()
            .zip(MASK)
            .for_each(|(byte, mask)| *byte ^= mask);
        len.into()
    }

    /// Strips the framing from `bytes` in place, and returns the length of the data. Control frames
    /// are skipped: NATS servers send no pings, and close the socket after a close frame.
    pub(super) fn unframe(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut position = 0;
        let mut data_len = 0;
        while position < bytes.len() {
            if self.frame_remaining == 0 {
                self.head.push(bytes[position]);
                position += 1;
                self.read_head()?;
                continue;
            }
            let len = self.frame_remaining.min(bytes.len() - position);
            if self.is_data {
                bytes.copy_within(position..position + len, data_len);
                data_len += len;
            }
            position += len;
            self.frame_remaining -= len;
        }
        Ok(data_len)
    }

    /// Parses `head` if it is complete. Called after each byte that is added to it.
    fn read_head(&mut self) -> io::Result<()> {
        if !self.is_open {
            return self.read_response();
        }
        let big_endian = |bytes: &[u8]| {
            bytes
                .iter()
                .fold(0, |len, byte| len << 8 | usize::from(*byte))
        };
        self.frame_remaining = match &self.head[1..] {
            [short @ ..126] => usize::from(*short),
            [126, len @ ..] if len.len() == 2 => big_endian(len),
            [127, len @ ..] if len.len() == 8 => big_endian(len),
            [128..=255] => return Err(io::Error::other("the server has masked a frame")),
            _ => return Ok(()),
        };
        // Opcodes from `CLOSE` up are control frames.
        self.is_data = self.head[0] & 0x0f < CLOSE;
        self.head.clear();
        Ok(())
    }

    fn read_response(&mut self) -> io::Result<()> {
        let is_rejected = self.head.ends_with(b"\n") && !self.head.starts_with(b"HTTP/1.1 101");
        if is_rejected || self.head.len() > RESPONSE_BYTES_MAX {
            let response = String::from_utf8_lossy(&self.head);
            return Err(io::Error::other(format!(
                "expected a WebSocket upgrade, got {:.60}",
                response.trim()
            )));
        }
        if self.head.ends_with(b"\r\n\r\n") {
            self.is_open = true;
            self.head = Vec::new();
        }
        Ok(())
    }
}
