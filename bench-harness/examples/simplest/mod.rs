//! The event loop and protocol parser shared by the two minimal reference servers.
//!
//! In each round, a single thread waits on epoll, reads each readable socket, passes the operations
//! to a [`Service`], and writes once to each recipient. Clients are trusted: there are no limits
//! and no authentication, and a client that does not read blocks the whole server.

use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const INFO: &[u8] =
    b"INFO {\"version\":\"0.0.0-simplest\",\"headers\":true,\"max_payload\":1048576}\r\n";
const RECEIVED_MAX: usize = 1 << 18;
/// The epoll data of the listening socket.
const LISTENER: u64 = u64::MAX;

/// The server-specific logic. Connections are identified by index, and `outgoing` holds the bytes
/// to write to each connection at the end of the round.
pub(crate) trait Service {
    /// `words` is the rest of the line after `SUB`.
    fn subscribe(&mut self, connection: usize, words: &[u8]);

    fn publish(&mut self, connection: usize, message: &Publish<'_>, outgoing: &mut [Vec<u8>]);

    /// Whether to extend the round for as long as any socket is readable.
    fn wants_more(&self) -> bool {
        false
    }

    fn before_writing(&mut self, _outgoing: &mut [Vec<u8>]) -> io::Result<()> {
        Ok(())
    }

    /// Called at the end of a round. `_may_sleep` says whether the server may sleep: a socket was
    /// drained, and no client was waiting for a PONG.
    fn after_writing(&mut self, _may_pause: bool) {}
}

/// A `PUB` or an `HPUB`.
pub(crate) struct Publish<'a> {
    pub(crate) has_header: bool,
    pub(crate) subject: &'a [u8],
    /// The reply subject and the length of the headers, each with a space before it, if present.
    pub(crate) options: &'a [u8],
    /// Everything after the subject, including the CRLF that follows the payload.
    pub(crate) rest: &'a [u8],
    /// The length of headers and payload.
    #[allow(dead_code, reason = "only one of the servers looks into messages")]
    pub(crate) length: usize,
}

struct Client {
    socket: TcpStream,
    received: Box<[u8]>,
    /// Length of the incomplete operation at the start of `received`.
    kept: usize,
}

struct Server<S> {
    service: S,
    outgoing: Vec<Vec<u8>>,
    has_ping: bool,
}

/// Serves clients on `port` of 127.0.0.1. Returns only on error.
pub(crate) fn serve(port: u16, service: impl Service) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(("127.0.0.1", port))?;
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let readable = epoll::EventFlags::IN;
    epoll::add(
        &poll,
        &listener,
        epoll::EventData::new_u64(LISTENER),
        readable,
    )?;
    let mut clients: Vec<Option<Client>> = Vec::new();
    let mut server = Server {
        service,
        outgoing: Vec::new(),
        has_ping: false,
    };
    let mut events = Vec::with_capacity(1024);
    loop {
        events.clear();
        // While the round is being extended, poll with a zero timeout instead of blocking.
        let timeout = server.service.wants_more().then(Timespec::default);
        let room = rustix::buffer::spare_capacity(&mut events);
        match epoll::wait(&poll, room, timeout.as_ref()) {
            // A tracer attached, or the process was stopped.
            Err(Errno::INTR) => continue,
            waited => waited?,
        };
        let mut is_drained = false;
        for event in &events {
            let data = event.data.u64();
            if data == LISTENER {
                let (mut socket, _) = listener.accept()?;
                socket.set_nodelay(true)?;
                socket.write_all(INFO)?;
                let number = epoll::EventData::new_u64(clients.len() as u64);
                epoll::add(&poll, &socket, number, readable)?;
                server.outgoing.push(Vec::new());
                clients.push(Some(Client {
                    socket,
                    received: vec![0; RECEIVED_MAX].into(),
                    kept: 0,
                }));
                continue;
            }
            let number = usize::try_from(data)?;
            let Some(client) = &mut clients[number] else {
                continue;
            };
            match client.socket.read(&mut client.received[client.kept..]) {
                Ok(len @ 1..) => {
                    let end = client.kept + len;
                    let taken = server.handle(number, &client.received[..end]);
                    client.received.copy_within(taken..end, 0);
                    client.kept = end - taken;
                    is_drained |= end < RECEIVED_MAX;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Dropping the socket also removes it from the epoll set.
                Ok(0) | Err(_) => clients[number] = None,
            }
        }
        if !events.is_empty() && server.service.wants_more() {
            continue;
        }
        server.service.before_writing(&mut server.outgoing)?;
        for (client, outgoing) in clients.iter_mut().zip(&mut server.outgoing) {
            if let Some(client) = client
                && !outgoing.is_empty()
            {
                // The next read will report the error again.
                let _ = client.socket.write_all(outgoing);
            }
            outgoing.clear();
        }
        let has_ping = std::mem::take(&mut server.has_ping);
        server.service.after_writing(is_drained && !has_ping);
    }
}

impl<S: Service> Server<S> {
    /// Handles all complete operations. Returns the number of bytes consumed.
    fn handle(&mut self, number: usize, received: &[u8]) -> usize {
        let mut taken = 0;
        while let Some(end) = memchr::memchr(b'\n', &received[taken..]) {
            let line = &received[taken..taken + end - 1];
            let mut next = taken + end + 1;
            match line {
                [b'P', b'U', b'B', b' ', words @ ..]
                | [b'H', b'P', b'U', b'B', b' ', words @ ..] => {
                    let subject = &words[..memchr::memchr(b' ', words).unwrap_or(0)];
                    let digits = words.rsplit(|byte| *byte == b' ').next().unwrap_or(words);
                    // The offset of the end of the subject. The 2 is the length of the line's CRLF.
                    let rest = next - 2 - words.len() + subject.len();
                    let length = decimal(digits);
                    next += length + 2;
                    let Some(rest) = received.get(rest..next) else {
                        return taken;
                    };
                    let message = Publish {
                        has_header: line[0] == b'H',
                        subject,
                        options: &words[subject.len()..words.len() - digits.len() - 1],
                        rest,
                        length,
                    };
                    self.service.publish(number, &message, &mut self.outgoing);
                }
                [b'S', b'U', b'B', b' ', words @ ..] => self.service.subscribe(number, words),
                b"PING" => {
                    self.outgoing[number].extend_from_slice(b"PONG\r\n");
                    self.has_ping = true;
                }
                _ => {}
            }
            taken = next;
        }
        taken
    }
}

/// Parses ASCII digits without validating them. The low four bits of a digit are its value.
pub(crate) fn decimal(digits: &[u8]) -> usize {
    digits
        .iter()
        .fold(0, |sum, digit| sum * 10 + usize::from(digit & 15))
}

pub(crate) fn matches(pattern: &[u8], subject: &[u8]) -> bool {
    let mut tokens = subject.split(|byte| *byte == b'.');
    for wanted in pattern.split(|byte| *byte == b'.') {
        match tokens.next() {
            Some(_) if wanted == b">" => return true,
            Some(token) if wanted == b"*" || wanted == token => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}
