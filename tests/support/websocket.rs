//! A WebSocket client that sends any frames, and reads the NATS lines in those that come.

use super::RawClient;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;
use trunkline::wire::websocket::codec::Codec;
use trunkline::wire::websocket::head::{FrameHeader, Opcode, PartialHeader, unmask};

const MASK: [u8; 4] = [9, 98, 187, 176];

/// A connection whose request was accepted.
#[derive(Debug)]
pub(crate) struct WebSocket {
    raw: RawClient,
    codec: Codec,
    /// Of messages that have come, what the test has not read.
    unread: Vec<u8>,
    /// The message that is coming.
    message: Vec<u8>,
    is_compressed: bool,
    /// The bytes of all messages that have come, as they were on the wire.
    pub(crate) message_bytes: usize,
    /// The payloads of control frames that have come.
    pub(crate) pongs: Vec<Vec<u8>>,
    pub(crate) closed: Option<Vec<u8>>,
}

/// The request of an ordinary client, with more header lines, each with its line end.
pub(crate) fn request(address: SocketAddr, more: &str) -> String {
    format!(
        "GET / HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n{more}\r\n"
    )
}

/// The head of the response.
pub(crate) fn response(raw: &mut RawClient) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head += &String::from_utf8_lossy(&raw.line()?);
    }
    Ok(head)
}

/// A masked frame.
pub(crate) fn frame(head: FrameHeader, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    FrameHeader {
        mask: Some(MASK),
        ..head
    }
    .write(&mut bytes);
    let start = bytes.len();
    bytes.extend_from_slice(payload);
    unmask(&mut bytes[start..], MASK, 0);
    bytes
}

/// The frame of a compressed message.
pub(crate) fn compressed(message: &[u8]) -> Vec<u8> {
    let mut payload = Vec::new();
    Codec::default().deflate(std::iter::once(message), &mut payload);
    frame(
        FrameHeader {
            is_compressed: true,
            ..FrameHeader::new(Opcode::Binary, payload.len())
        },
        &payload,
    )
}

/// An address for one plain connection, whose bytes go through a WebSocket to `server`.
pub(crate) fn bridge(server: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free");
    let address = listener.local_addr().expect("it has an address");
    let mut socket = WebSocket::connect(server, "");
    thread::spawn(move || {
        let (mut plain, _) = listener.accept()?;
        plain.set_nodelay(true)?;
        let from = plain.try_clone()?;
        let to = socket.raw.stream().try_clone()?;
        thread::spawn(move || frame_all(from, to));
        while socket.read_frame().is_ok() {
            plain.write_all(&std::mem::take(&mut socket.unread))?;
        }
        plain.shutdown(Shutdown::Write)
    });
    address
}

/// Sends what each read brings as one frame.
fn frame_all(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    let mut bytes = vec![0; 64 << 10];
    while let Ok(len @ 1..) = from.read(&mut bytes) {
        // The server may have closed the connection, and its last words are still on their way.
        let _ = to.write_all(&frame(FrameHeader::new(Opcode::Binary, len), &bytes[..len]));
    }
    to.shutdown(Shutdown::Write)
}

impl WebSocket {
    /// Connects. The first line is the `INFO`.
    pub(crate) fn connect(address: SocketAddr, more: &str) -> WebSocket {
        let raw = RawClient::connect(address).expect("the server accepts connections");
        WebSocket::over(raw, address, more)
    }

    /// The same on a connection that exists.
    pub(crate) fn over(mut raw: RawClient, address: SocketAddr, more: &str) -> WebSocket {
        raw.send(request(address, more).as_bytes())
            .expect("the server reads");
        let head = response(&mut raw).expect("the server answers");
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        // The key is that of RFC 6455.
        assert!(
            head.contains(": s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"),
            "{head}"
        );
        WebSocket {
            raw,
            codec: Codec::default(),
            unread: Vec::new(),
            message: Vec::new(),
            is_compressed: false,
            message_bytes: 0,
            pongs: Vec::new(),
            closed: None,
        }
    }

    /// Connects, sends `CONNECT <options>`, and waits until the server has handled it.
    pub(crate) fn join(address: SocketAddr, more: &str, options: &str) -> WebSocket {
        let mut client = WebSocket::connect(address, more);
        let greeting = client.line();
        assert!(greeting.starts_with("INFO {"), "{greeting}");
        client.say(&format!("CONNECT {options}\r\nPING\r\n"));
        let answer = client.line();
        assert_eq!(answer, "PONG");
        client
    }

    /// Sends a text in one frame.
    pub(crate) fn say(&mut self, text: &str) {
        self.send(Opcode::Binary, true, text.as_bytes());
    }

    pub(crate) fn send(&mut self, opcode: Opcode, is_final: bool, payload: &[u8]) {
        let head = FrameHeader {
            is_final,
            ..FrameHeader::new(opcode, payload.len())
        };
        self.send_bytes(&frame(head, payload));
    }

    /// Sends a compressed message.
    pub(crate) fn say_compressed(&mut self, text: &str) {
        self.send_bytes(&compressed(text.as_bytes()));
    }

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) {
        // The server may have closed the connection: the next read says so.
        let _ = self.raw.send(bytes);
    }

    /// The next line, without its line end. Skips `INFO` after the first line.
    pub(crate) fn line(&mut self) -> String {
        loop {
            let line = self.try_line().expect("a line");
            if !line.contains("\"connect_info\":true") && line != "PING" {
                return line;
            }
        }
    }

    pub(crate) fn try_line(&mut self) -> io::Result<String> {
        loop {
            if let Some(end) = self.unread.windows(2).position(|two| two == b"\r\n") {
                let line: Vec<u8> = self.unread.drain(..end + 2).collect();
                return Ok(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            self.read_frame()?;
        }
    }

    /// Waits for the end of the connection. Returns the payload of the close frame, if there was
    /// one.
    pub(crate) fn end(&mut self) -> Option<Vec<u8>> {
        while self.read_frame().is_ok() {}
        assert!(self.raw.has_ended(), "the server closes the connection");
        self.closed.take()
    }

    pub(crate) fn read_frame(&mut self) -> io::Result<()> {
        let mut partial = PartialHeader::default();
        let head = loop {
            let byte = self.raw.exactly(1)?;
            let (_, head) = partial.read(&byte).map_err(io::Error::other)?;
            if let Some(head) = head {
                break head;
            }
        };
        assert_eq!(head.mask, None, "servers do not mask");
        let len = usize::try_from(head.len).expect("a size");
        let payload = self.raw.exactly(len)?;
        match head.opcode {
            Opcode::Pong => self.pongs.push(payload),
            Opcode::Close => self.closed = Some(payload),
            Opcode::Ping => panic!("NATS has its own"),
            Opcode::Text | Opcode::Binary | Opcode::Continuation => {
                self.is_compressed |= head.is_compressed;
                self.message.extend(payload);
                if head.is_final {
                    self.take_message();
                }
            }
        }
        Ok(())
    }

    fn take_message(&mut self) {
        let message = std::mem::take(&mut self.message);
        self.message_bytes += message.len();
        if !std::mem::take(&mut self.is_compressed) {
            return self.unread.extend(message);
        }
        let unread = &mut self.unread;
        let inflated = self
            .codec
            .inflate(&message, 1 << 24, |some| unread.extend_from_slice(some));
        inflated.expect("a compressed message");
    }
}
