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
const READ_BUFFER_SIZE: usize = 1 << 18;
/// The epoll data of the listening socket.
const LISTENER: u64 = u64::MAX;

/// The server-specific logic. Connections are identified by index, and `outgoing` holds the bytes
/// to write to each connection at the end of the round.
pub(crate) trait Service {
    /// `args` is the rest of the line after `SUB`.
    fn subscribe(&mut self, connection: usize, args: &[u8]);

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
    buffer: Box<[u8]>,
    /// Length of the incomplete operation at the start of `buffer`.
    partial_len: usize,
}

struct Server<S> {
    service: S,
    outgoing: Vec<Vec<u8>>,
    saw_ping: bool,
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
        saw_ping: false,
    };
    let mut events = Vec::with_capacity(1024);
    loop {
        events.clear();
        // While the round is being extended, poll with a zero timeout instead of blocking.
        let timeout = server.service.wants_more().then(Timespec::default);
        let spare = rustix::buffer::spare_capacity(&mut events);
        match epoll::wait(&poll, spare, timeout.as_ref()) {
            // A tracer attached, or the process was stopped.
            Err(Errno::INTR) => continue,
            result => result?,
        };
        let mut any_socket_drained = false;
        for event in &events {
            let data = event.data.u64();
            if data == LISTENER {
                let (mut socket, _) = listener.accept()?;
                socket.set_nodelay(true)?;
                socket.write_all(INFO)?;
                let connection = epoll::EventData::new_u64(clients.len() as u64);
                epoll::add(&poll, &socket, connection, readable)?;
                server.outgoing.push(Vec::new());
                clients.push(Some(Client {
                    socket,
                    buffer: vec![0; READ_BUFFER_SIZE].into(),
                    partial_len: 0,
                }));
                continue;
            }
            let connection = usize::try_from(data)?;
            let Some(client) = &mut clients[connection] else {
                continue;
            };
            match client.socket.read(&mut client.buffer[client.partial_len..]) {
                Ok(len @ 1..) => {
                    let end = client.partial_len + len;
                    let consumed = server.handle(connection, &client.buffer[..end]);
                    client.buffer.copy_within(consumed..end, 0);
                    client.partial_len = end - consumed;
                    any_socket_drained |= end < READ_BUFFER_SIZE;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Dropping the socket also removes it from the epoll set.
                Ok(0) | Err(_) => clients[connection] = None,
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
        let saw_ping = std::mem::take(&mut server.saw_ping);
        server
            .service
            .after_writing(any_socket_drained && !saw_ping);
    }
}

impl<S: Service> Server<S> {
    /// Handles all complete operations. Returns the number of bytes consumed.
    fn handle(&mut self, connection: usize, received: &[u8]) -> usize {
        let mut consumed = 0;
        while let Some(end) = memchr::memchr(b'\n', &received[consumed..]) {
            let line = &received[consumed..consumed + end - 1];
            let mut next = consumed + end + 1;
            match line {
                [b'P', b'U', b'B', b' ', args @ ..] | [b'H', b'P', b'U', b'B', b' ', args @ ..] => {
                    let subject = &args[..memchr::memchr(b' ', args).unwrap_or(0)];
                    let digits = args.rsplit(|byte| *byte == b' ').next().unwrap_or(args);
                    // The offset of the end of the subject. The 2 is the length of the line's CRLF.
                    let rest = next - 2 - args.len() + subject.len();
                    let length = parse_decimal(digits);
                    next += length + 2;
                    let Some(rest) = received.get(rest..next) else {
                        return consumed;
                    };
                    let message = Publish {
                        has_header: line[0] == b'H',
                        subject,
                        options: &args[subject.len()..args.len() - digits.len() - 1],
                        rest,
                        length,
                    };
                    self.service
                        .publish(connection, &message, &mut self.outgoing);
                }
                [b'S', b'U', b'B', b' ', args @ ..] => self.service.subscribe(connection, args),
                b"PING" => {
                    self.outgoing[connection].extend_from_slice(b"PONG\r\n");
                    self.saw_ping = true;
                }
                _ => {}
            }
            consumed = next;
        }
        consumed
    }
}

/// Parses ASCII digits without validating them. The low four bits of a digit are its value.
pub(crate) fn parse_decimal(digits: &[u8]) -> usize {
    digits
        .iter()
        .fold(0, |sum, digit| sum * 10 + usize::from(digit & 15))
}

pub(crate) fn matches(pattern: &[u8], subject: &[u8]) -> bool {
    let mut tokens = subject.split(|byte| *byte == b'.');
    for pattern_token in pattern.split(|byte| *byte == b'.') {
        match tokens.next() {
            Some(_) if pattern_token == b">" => return true,
            Some(token) if pattern_token == b"*" || pattern_token == token => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}
