//! One connection: a socket, its protocol driver, and its buffers. *Hot path.*
//!
//! - All connections of a thread read into one shared buffer. A connection keeps only an incomplete
//!   frame, so ten thousand idle connections need no buffers.
//! - epoll is edge-triggered. A read that would block, or does not fill the buffer, has drained the
//!   socket.
//! - The clock is read once per read, so all messages of a read have the same arrival time.

use super::counters::Counters;
use super::pacing::Clock;
use super::pipe::Pipe;
use super::socket::Socket;
use super::{Address, LoadError};
use crate::wire::{Event, Message, Parsed, Wire};
use std::io::{self, Read, Write};

#[derive(Debug)]
pub(super) struct Connection<W> {
    pub(super) pipe: Pipe,
    pub(super) wire: W,
    pub(super) out: Outbox,
    /// The beginning of an incomplete frame.
    partial: PartialFrame,
    pub(super) peer: Address,
    pub(super) is_readable: bool,
    /// The server has shut down its side of the connection.
    pub(super) is_read_closed: bool,
}

/// A frame that has been handled, and its message's payload, which is a part of it.
pub(super) struct Original<'a> {
    pub(super) frame: &'a [u8],
    pub(super) payload: &'a [u8],
}

/// Handles the messages of a connection.
pub(super) trait MessageHandler<W> {
    fn on_message(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
        wire: &W,
        out: &mut Vec<u8>,
    );

    /// Called after [`on_message`](Self::on_message) with that message's frame, and the bytes after
    /// it. May handle the next frames without parsing, if they differ only in their stamps. Returns
    /// the number of bytes that it has handled.
    #[inline]
    fn on_copies(
        &mut self,
        _original: &Original<'_>,
        _following: &[u8],
        _now_ns: u64,
        _counters: &mut Counters,
    ) -> usize {
        0
    }

    /// Called when the server has acknowledged `count` MQTT publishes.
    #[inline]
    fn on_acknowledged(&mut self, _count: u64, _counters: &mut Counters) {}
}

impl<W: Wire> Connection<W> {
    pub(super) fn new(socket: Socket, peer: Address, wire: W) -> Connection<W> {
        Connection {
            pipe: Pipe::new(socket),
            wire,
            out: Outbox::default(),
            partial: PartialFrame::default(),
            peer,
            is_readable: false,
            is_read_closed: false,
        }
    }

    /// Reads once and handles the frames. Returns the number of completed flushes (round trips such
    /// as `PING`/`PONG`).
    pub(super) fn receive(
        &mut self,
        buffer: &mut [u8],
        clock: &Clock,
        counters: &mut Counters,
        handler: &mut impl MessageHandler<W>,
    ) -> Result<u32, LoadError> {
        let (partial_len, read_buf) = self.partial.read_buffer(buffer);
        let read_len = match self.pipe.read(&mut read_buf[partial_len..]) {
            Ok(0) => return Err(self.closed_error(None)),
            Ok(read_len) => read_len,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.is_readable = false;
                return Ok(0);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(0),
            Err(error) => return Err(self.closed_error(Some(error))),
        };
        let now_ns = clock.now_ns();
        if partial_len + read_len < read_buf.len()
            && !self.is_read_closed
            && self.pipe.short_read_drains()
        {
            self.is_readable = false;
        }
        let received = &read_buf[..partial_len + read_len];
        let peer = &self.peer;
        let wire = &mut self.wire;
        let out = &mut self.out.bytes;
        let mut consumed = 0;
        let mut flushed = 0;
        loop {
            let frame = &received[consumed..];
            if frame.is_empty() {
                break;
            }
            // Match by reference: moving the message would write it word by word and read it back
            // with wider loads, which stalls the CPU.
            let parsed = wire.parse(frame);
            let (length, event) = match &parsed {
                Parsed::Event(length, event) => (*length, event),
                Parsed::Incomplete => break,
                Parsed::Invalid => return Err(wrong_protocol::<W>(peer, frame)),
            };
            consumed += length;
            match event {
                Event::Message(message) => {
                    handler.on_message(message, now_ns, counters, wire, out);
                    let (frame, following) = frame.split_at(length);
                    let original = Original {
                        frame,
                        payload: message.payload,
                    };
                    consumed += handler.on_copies(&original, following, now_ns, counters);
                }
                Event::Flushed => flushed += 1,
                Event::Respond(bytes) => out.extend_from_slice(bytes),
                Event::Error(text) => {
                    let text = String::from_utf8_lossy(text).into_owned();
                    return Err(LoadError::ServerError {
                        address: peer.clone(),
                        message: text,
                    });
                }
                Event::Other => {}
            }
        }
        // `flush_acks` queues the protocol's pending acks, and returns the number of newly
        // acknowledged publishes.
        handler.on_acknowledged(wire.flush_acks(out), counters);
        self.partial
            .save_remainder(buffer, partial_len + read_len, consumed);
        Ok(flushed)
    }

    /// The number of bytes at the start of the buffer that `receive` needs for an incomplete frame.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.partial.filled.min(MAX_COPIED_FRAME)
    }

    /// Reads once during the handshake, and appends the bytes. Returns whether there may be more.
    pub(super) fn receive_raw(&mut self, received: &mut Vec<u8>) -> Result<bool, LoadError> {
        let mut chunk = [0; 4096];
        match self.pipe.read(&mut chunk) {
            Ok(0) => Err(self.closed_error(None)),
            Ok(read) => {
                received.extend_from_slice(&chunk[..read]);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.is_readable = false;
                Ok(false)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(true),
            Err(error) => Err(self.closed_error(Some(error))),
        }
    }

    /// Keeps bytes that arrived after the end of the handshake, so that the next `receive` parses
    /// them.
    pub(super) fn push_back_received(&mut self, bytes: &[u8]) {
        self.partial.bytes.clear();
        self.partial.bytes.extend_from_slice(bytes);
        self.partial.filled = bytes.len();
    }

    /// Writes until the socket is full. Returns whether everything is sent.
    pub(super) fn send(&mut self) -> Result<bool, LoadError> {
        loop {
            if self.out.is_empty() {
                return match self.pipe.flush_pending() {
                    Ok(is_finished) => Ok(is_finished),
                    Err(error) => Err(self.write_error(error)),
                };
            }
            match self.pipe.write(&self.out.bytes[self.out.written..]) {
                Ok(written) => self.out.advance_written(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.write_error(error)),
            }
        }
    }

    /// Classifies a failed write. If the server sent an error and closed the connection, the write
    /// fails first, but the server's error can still be read.
    fn write_error(&mut self, error: io::Error) -> LoadError {
        let mut chunk = [0; 4096];
        if let Ok(read) = self.pipe.read(&mut chunk)
            && let Parsed::Event(_, Event::Error(text)) = self.wire.parse(&chunk[..read])
        {
            let text = String::from_utf8_lossy(text).into_owned();
            return LoadError::ServerError {
                address: self.peer.clone(),
                message: text,
            };
        }
        self.closed_error(Some(error))
    }

    fn closed_error(&self, source: Option<io::Error>) -> LoadError {
        LoadError::Closed {
            address: self.peer.clone(),
            source,
        }
    }
}

pub(super) fn wrong_protocol<W: Wire>(address: &Address, bytes: &[u8]) -> LoadError {
    let prefix = &bytes[..bytes.len().min(60)];
    LoadError::WrongProtocol {
        address: address.clone(),
        protocol: W::PROTOCOL,
        message: String::from_utf8_lossy(prefix).into_owned(),
    }
}

/// Bytes waiting to be written.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub(super) bytes: Vec<u8>,
    written: usize,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.written == self.bytes.len()
    }

    pub(super) fn length(&self) -> usize {
        self.bytes.len() - self.written
    }

    /// Frees the buffer that the handshake used.
    pub(super) fn shrink(&mut self) {
        if self.is_empty() {
            self.bytes = Vec::new();
            self.written = 0;
        }
    }

    fn advance_written(&mut self, written: usize) {
        self.written += written;
        if self.is_empty() {
            self.bytes.clear();
            self.written = 0;
        }
    }
}

/// A partially received frame. A short one is copied to the front of the shared buffer before the
/// next read. Copying a long one on every read would be slow, so the next read appends to `bytes`
/// instead.
#[derive(Debug, Default)]
struct PartialFrame {
    /// Only the first `filled` bytes are used.
    bytes: Vec<u8>,
    filled: usize,
}

impl PartialFrame {
    /// Returns the length of the partial frame, and the read buffer, which starts with that frame.
    fn read_buffer<'a>(&'a mut self, buffer: &'a mut [u8]) -> (usize, &'a mut [u8]) {
        if self.filled > MAX_COPIED_FRAME {
            if self.bytes.len() < self.filled + buffer.len() {
                self.bytes.resize(self.filled + 2 * buffer.len(), 0);
            }
            return (self.filled, &mut self.bytes);
        }
        buffer[..self.filled].copy_from_slice(&self.bytes[..self.filled]);
        (self.filled, buffer)
    }

    /// Keeps the range `consumed..filled` of the buffer returned by `read_buffer`.
    fn save_remainder(&mut self, buffer: &[u8], filled: usize, consumed: usize) {
        if self.filled > MAX_COPIED_FRAME {
            self.bytes.copy_within(consumed..filled, 0);
            self.filled = filled - consumed;
            return;
        }
        self.filled = filled - consumed;
        if self.filled > 0 {
            self.bytes.clear();
            self.bytes.extend_from_slice(&buffer[consumed..filled]);
        }
    }
}

/// Maximum length of a partial frame that is copied. The shared buffer is much larger.
const MAX_COPIED_FRAME: usize = 16 << 10;
