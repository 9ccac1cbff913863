//! A non-blocking socket, with or without TLS and WebSocket. *Hot path.*
//!
//! With TLS, a short read does not mean that the socket is empty; only `WouldBlock` does. Also,
//! bytes accepted by a write may still be buffered ([`Pipe::flush_pending`]).

use super::socket::Socket;
use super::websocket::WebSocket;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use std::io::{self, Read, Write};
use std::sync::Arc;

/// The client's TLS settings.
#[derive(Debug, Clone)]
pub struct Tls {
    pub config: Arc<ClientConfig>,
    /// The name that the server's certificate must have.
    pub name: ServerName<'static>,
    /// TLS begins before the server's greeting, as with nats-server's option `handshake_first`.
    pub handshake_first: bool,
}

#[derive(Debug)]
pub(super) struct Pipe {
    pub(super) transport: Transport,
    pub(super) websocket: Option<Box<WebSocket>>,
}

impl Pipe {
    pub(super) fn new(socket: Socket) -> Pipe {
        Pipe {
            transport: Transport { socket, tls: None },
            websocket: None,
        }
    }

    /// Whether a read that does not fill its buffer has emptied the socket.
    pub(super) fn short_read_drains(&self) -> bool {
        self.transport.tls.is_none() && self.websocket.is_none()
    }

    /// Sends buffered WebSocket frames and TLS records. Returns `true` if nothing remains.
    pub(super) fn flush_pending(&mut self) -> io::Result<bool> {
        while let Some(websocket) = self
            .websocket
            .as_mut()
            .filter(|socket| !socket.unsent.is_empty())
        {
            match self.transport.write(&websocket.unsent) {
                Ok(written) => drop(websocket.unsent.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        self.transport.flush_pending()
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.transport.read(buffer)?;
            let Some(websocket) = self.websocket.as_mut().filter(|_| read > 0) else {
                return Ok(read);
            };
            // A read may contain only WebSocket framing. Returning 0 would signal EOF, so read
            // again.
            if let data @ 1.. = websocket.unframe(&mut buffer[..read])? {
                return Ok(data);
            }
        }
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.flush_pending()? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        match &mut self.websocket {
            Some(websocket) => Ok(websocket.frame(bytes)),
            None => self.transport.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.transport.flush()
    }
}

/// The socket with its optional TLS session.
#[derive(Debug)]
pub(super) struct Transport {
    pub(super) socket: Socket,
    tls: Option<Box<ClientConnection>>,
}

impl Transport {
    /// Starts TLS on the socket.
    pub(super) fn start_tls(&mut self, tls: &Tls) -> io::Result<()> {
        let connection = ClientConnection::new(Arc::clone(&tls.config), tls.name.clone());
        self.tls = Some(Box::new(connection.map_err(io::Error::other)?));
        Ok(())
    }

    /// Drives the TLS handshake. Returns `true` once it is complete.
    pub(super) fn handshake(&mut self) -> io::Result<bool> {
        loop {
            self.flush_pending()?;
            let Some(tls) = self.tls.as_mut().filter(|tls| tls.is_handshaking()) else {
                return self.flush_pending();
            };
            match read_records(tls, &mut self.socket) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends encrypted bytes. Returns whether none are left.
    fn flush_pending(&mut self) -> io::Result<bool> {
        let Some(tls) = &mut self.tls else {
            return Ok(true);
        };
        while tls.wants_write() {
            match tls.write_tls(&mut self.socket) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

impl Read for Transport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            return self.socket.read(buffer);
        };
        // Fill the buffer as without TLS. Otherwise a subscriber would read one record at a time.
        let mut filled = 0;
        while filled < buffer.len() {
            match tls.reader().read(&mut buffer[filled..]) {
                Ok(read) if read > 0 => {
                    filled += read;
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                _ if filled > 0 => break,
                other => return other,
            }
            match read_records(tls, &mut self.socket) {
                Ok(0) => break,
                Ok(_) => {}
                Err(_) if filled > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }
}

impl Write for Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.flush_pending()? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let Some(tls) = &mut self.tls else {
            return self.socket.write(bytes);
        };
        let written = tls.writer().write(bytes)?;
        self.flush_pending()?;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}

fn read_records(tls: &mut ClientConnection, socket: &mut Socket) -> io::Result<usize> {
    let read = tls.read_tls(socket)?;
    tls.process_new_packets().map_err(io::Error::other)?;
    Ok(read)
}
