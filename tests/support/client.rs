//! A client that only sends and receives bytes.
//!
//! - Every read has a time limit ([`RawClient::patience`]), so a hanging broker fails its test
//!   instead of blocking it.
//! - The broker sends a `PING` to each client, first two seconds after `CONNECT`. On a busy machine
//!   that can be at any point of a test. So reads answer a `PING` that comes before the expected
//!   data, unless the test is about `PING`s.

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// A connection to a broker, and received bytes that the test has not read yet.
#[derive(Debug)]
pub(crate) struct RawClient {
    stream: TcpStream,
    unread: Vec<u8>,
    ended: bool,
    patience: Duration,
    leaves_pings: bool,
    tls: Option<Box<ClientConnection>>,
}

/// A delivered message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) subject: String,
    pub(crate) sid: String,
    /// Empty if there is none.
    pub(crate) reply: String,
    /// Headers, if any, and payload.
    pub(crate) body: Vec<u8>,
}

impl RawClient {
    /// Publishes a message. `subjects` is its subject, or its subject and its reply subject.
    pub(crate) fn publish(&mut self, subjects: &str, body: &[u8]) {
        let head = format!("PUB {subjects} {}\r\n", body.len());
        self.send(&[head.as_bytes(), body, b"\r\n"].concat())
            .expect("the server reads");
    }

    /// Publishes a message and waits until the broker has handled it. A client needs that before it
    /// closes: with an unread `INFO` the close is a reset, which discards what is not sent yet.
    pub(crate) fn publish_and_sync(&mut self, subjects: &str, body: &[u8]) {
        self.publish(subjects, body);
        self.sync().expect("the server answers");
    }

    /// Subscribes, with the subject as its id, and waits until the subscription counts.
    pub(crate) fn subscribe(&mut self, subject: &str) {
        self.send(format!("SUB {subject} {subject}\r\n").as_bytes())
            .expect("the server reads");
        self.sync().expect("the server answers");
    }

    /// Sends a request, and reads the answer as JSON.
    pub(crate) fn ask(&mut self, subject: &str, body: &str) -> serde_json::Value {
        self.subscribe("answer");
        self.publish(&format!("{subject} answer"), body.as_bytes());
        serde_json::from_slice(&self.message().expect("an answer").body).expect("JSON")
    }

    /// Connects. The first [`RawClient::line`] returns the `INFO`.
    pub(crate) fn connect(address: SocketAddr) -> io::Result<Self> {
        Self::of(TcpStream::connect(address)?)
    }

    /// A connection that exists, such as one that a server has dialled.
    pub(crate) fn of(stream: TcpStream) -> io::Result<Self> {
        // What the test writes at once should arrive at once.
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(WRITE_PATIENCE))?;
        Ok(Self {
            stream,
            unread: Vec::new(),
            ended: false,
            patience: READ_PATIENCE,
            leaves_pings: false,
            tls: None,
        })
    }

    /// Starts TLS for all further data. Fails if the handshake fails.
    pub(crate) fn secure(
        &mut self,
        config: &Arc<ClientConfig>,
        name: &'static str,
    ) -> io::Result<()> {
        let name = ServerName::try_from(name).expect("a server name");
        let connection = ClientConnection::new(Arc::clone(config), name);
        let mut connection = Box::new(connection.map_err(io::Error::other)?);
        connection.set_buffer_limit(None);
        self.tls = Some(connection);
        let deadline = Instant::now() + self.patience;
        self.send_sealed()?;
        while self.tls().is_handshaking() {
            self.fill(deadline)?;
            self.send_sealed()?;
        }
        Ok(())
    }

    /// The TLS connection, for other operations.
    pub(crate) fn tls(&mut self) -> &mut ClientConnection {
        self.tls.as_deref_mut().expect("TLS was begun")
    }

    /// Encrypts `bytes` without sending them.
    pub(crate) fn seal(&mut self, bytes: &[u8]) -> Vec<u8> {
        let tls = self.tls();
        tls.writer().write_all(bytes).expect("there is no limit");
        let mut sealed = Vec::new();
        while tls.wants_write() {
            tls.write_tls(&mut sealed).expect("writing to memory works");
        }
        sealed
    }

    /// Sends pending TLS records.
    pub(crate) fn send_sealed(&mut self) -> io::Result<()> {
        let sealed = self.seal(b"");
        self.stream.write_all(&sealed)
    }

    /// Connects, reads the `INFO`, sends `CONNECT <options>` and waits until the broker has handled
    /// it. Panics if that fails: for tests about something else. `options` must switch `verbose`
    /// off.
    pub(crate) fn join(address: SocketAddr, options: &str) -> Self {
        let mut client = Self::connect(address).expect("the server accepts connections");
        let greeting = client.line().expect("the server greets");
        assert!(greeting.starts_with(b"INFO {"), "greeting is {greeting:?}");
        client
            .send(format!("CONNECT {options}\r\n").as_bytes())
            .expect("the server reads");
        client.sync().expect("the server answers");
        client
    }

    /// Reads the next message. Skips `INFO`, and fails on anything else.
    pub(crate) fn message(&mut self) -> io::Result<Message> {
        loop {
            let line = self.line()?;
            if !line.starts_with(b"INFO ") {
                return self.body_of(&line);
            }
        }
    }

    fn body_of(&mut self, line: &[u8]) -> io::Result<Message> {
        let text = std::str::from_utf8(line).map_err(|_| unexpected("a message", line))?;
        let words: Vec<&str> = text.split_ascii_whitespace().collect();
        let (subject, sid, reply, size) = match words[..] {
            ["MSG", subject, sid, size] | ["HMSG", subject, sid, _, size] => {
                (subject, sid, "", size)
            }
            ["MSG", subject, sid, reply, size] | ["HMSG", subject, sid, reply, _, size] => {
                (subject, sid, reply, size)
            }
            _ => return Err(unexpected("a message", line)),
        };
        let size: usize = size.parse().map_err(|_| unexpected("a message", line))?;
        let mut body = self.rest_of_message(size + 2)?;
        if !body.ends_with(b"\r\n") {
            return Err(unexpected("CRLF behind the payload", &body[size..]));
        }
        body.truncate(size);
        Ok(Message {
            subject: subject.to_owned(),
            sid: sid.to_owned(),
            reply: reply.to_owned(),
            body,
        })
    }

    /// The socket, for other operations.
    pub(crate) fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Sets how long a read waits before it fails with `TimedOut`.
    pub(crate) fn patience(&mut self, patience: Duration) -> &mut Self {
        self.patience = patience;
        self
    }

    /// From now on reads return the broker's `PING`s, and the test answers them.
    pub(crate) fn leave_pings(&mut self) -> &mut Self {
        self.leaves_pings = true;
        self
    }

    /// The client's own address, as the broker sees it.
    pub(crate) fn local_address(&self) -> io::Result<SocketAddr> {
        self.stream.local_addr()
    }

    /// Sends all of `bytes` in one write.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.tls.is_some() {
            let sealed = self.seal(bytes);
            return self.stream.write_all(&sealed);
        }
        self.stream.write_all(bytes)
    }

    /// Sends single bytes, with enough time between them that the broker reads them one by one.
    pub(crate) fn trickle(&mut self, bytes: &[u8]) -> io::Result<()> {
        for byte in bytes {
            self.stream.write_all(std::slice::from_ref(byte))?;
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Sends `PING` and waits for `PONG`: then the broker has handled everything before it. Fails
    /// if another line arrives first, except an `INFO`.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.send(b"PING\r\n")?;
        loop {
            let line = self.line()?;
            if line == b"PONG\r\n" {
                return Ok(());
            }
            if !line.starts_with(b"INFO ") {
                return Err(unexpected("PONG", &line));
            }
        }
    }

    /// Reads the next line, including its `\n`.
    pub(crate) fn line(&mut self) -> io::Result<Vec<u8>> {
        let deadline = Instant::now() + self.patience;
        let mut seen = 0;
        loop {
            let line_end = self.unread[seen..].iter().position(|byte| *byte == b'\n');
            if let Some(at) = line_end {
                if self.answer_ping() {
                    seen = 0;
                    continue;
                }
                return Ok(self.unread.drain(..=seen + at).collect());
            }
            seen = self.unread.len();
            self.fill(deadline)?;
        }
    }

    /// Answers the broker's `PING` if that is next and the test does not want to see it.
    fn answer_ping(&mut self) -> bool {
        let is_next = !self.leaves_pings && self.unread.starts_with(PING);
        if is_next {
            self.unread.drain(..PING.len());
            // The next read notices a closed connection.
            drop(self.send(b"PONG\r\n"));
        }
        is_next
    }

    /// Waits for data other than the broker's `PING`s.
    pub(super) fn await_bytes(&mut self, deadline: Instant) -> io::Result<()> {
        loop {
            while self.answer_ping() {}
            let may_be_ping = !self.leaves_pings && PING.starts_with(&self.unread);
            if !self.unread.is_empty() && !may_be_ping {
                return Ok(());
            }
            self.fill(deadline)?;
        }
    }

    /// Reads the next `length` bytes.
    pub(crate) fn exactly(&mut self, length: usize) -> io::Result<Vec<u8>> {
        self.exactly_by(length, Instant::now() + self.patience)
    }

    /// Reads the `length` bytes that follow the line of a message. A short patience, with which a
    /// test polls for messages, does not hold here: a timeout would lose the line.
    pub(crate) fn rest_of_message(&mut self, length: usize) -> io::Result<Vec<u8>> {
        self.exactly_by(length, Instant::now() + self.patience.max(READ_PATIENCE))
    }

    /// Reads as many bytes as `expected` has, after the broker's `PING`s unless it begins like one.
    pub(crate) fn as_many_as(&mut self, expected: &[u8]) -> io::Result<Vec<u8>> {
        let deadline = Instant::now() + self.patience;
        if !expected.starts_with(PING) && !PING.starts_with(expected) {
            self.await_bytes(deadline)?;
        }
        self.exactly_by(expected.len(), deadline)
    }

    fn exactly_by(&mut self, length: usize, deadline: Instant) -> io::Result<Vec<u8>> {
        while self.unread.len() < length {
            self.fill(deadline)?;
        }
        Ok(self.unread.drain(..length).as_slice().to_vec())
    }

    /// Waits until the broker closes the connection. Fails if data arrives.
    pub(crate) fn end(&mut self) -> io::Result<()> {
        match self.await_bytes(Instant::now() + self.patience) {
            Ok(()) => Err(unexpected("the end of the connection", &self.unread)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Waits for `span`. Fails if data arrives or the connection ends.
    pub(crate) fn silence(&mut self, span: Duration) -> io::Result<()> {
        match self.await_bytes(Instant::now() + span) {
            Ok(()) => Err(unexpected("silence", &self.unread)),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Whether a read has found the connection closed.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended
    }

    /// Closes the sending direction.
    pub(crate) fn finish_sending(&self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)
    }

    /// Ends the connection with a reset, as if the client's machine had failed.
    pub(crate) fn reset(self) {
        rustix::net::sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO))
            .expect("the option is set");
    }

    /// Panics unless the next line is `expected`, without its CRLF.
    pub(crate) fn expect_line(&mut self, expected: &str) {
        let line = self
            .line()
            .unwrap_or_else(|error| panic!("expected {expected:?}: {error}"));
        let line = String::from_utf8_lossy(&line).into_owned();
        assert_eq!(
            line.strip_suffix("\r\n"),
            Some(expected),
            "whole line: {line:?}"
        );
    }

    fn fill(&mut self, deadline: Instant) -> io::Result<()> {
        let left = deadline.saturating_duration_since(Instant::now());
        // For a socket, a timeout of zero means no timeout.
        self.stream
            .set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        let mut block = [0; 16 * 1024];
        match self.stream.read(&mut block) {
            Ok(0) => self.ended(),
            Ok(count) => self.take_in(&block[..count]),
            // A broker that closes the connection with unread bytes causes a reset. That counts as
            // an end too.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => self.ended(),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                ) =>
            {
                Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    self.so_far("nothing more came in time"),
                ))
            }
            Err(error) => Err(error),
        }
    }

    fn take_in(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let Some(tls) = &mut self.tls else {
            self.unread.extend_from_slice(bytes);
            return Ok(());
        };
        while !bytes.is_empty() {
            tls.read_tls(&mut bytes)?;
            tls.process_new_packets().map_err(io::Error::other)?;
            // The error only means that no data has arrived yet.
            drop(tls.reader().read_to_end(&mut self.unread));
        }
        Ok(())
    }

    fn ended(&mut self) -> io::Result<()> {
        self.ended = true;
        Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            self.so_far("the broker closed the connection"),
        ))
    }

    fn so_far(&self, what: &str) -> String {
        if self.unread.is_empty() {
            return what.to_owned();
        }
        format!("{what}, after {:?}", String::from_utf8_lossy(&self.unread))
    }
}

const PING: &[u8] = b"PING\r\n";
/// The default time limit of reads. Only a hanging broker takes so long.
const READ_PATIENCE: Duration = Duration::from_secs(20);
/// The time limit of writes.
const WRITE_PATIENCE: Duration = Duration::from_secs(20);

fn unexpected(wanted: &str, found: &[u8]) -> io::Error {
    let found = String::from_utf8_lossy(found);
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("wanted {wanted}, got {found:?}"),
    )
}
