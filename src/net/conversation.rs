//! A minimal NATS client, with which another thread connects to a shard over a private socket pair.
//!
//! Invariants
//! - An invalid message ends the connection. Only a bug in this program can cause one.
//! - [`LocalClient::next_event`] and [`LocalClient::flush`] are cancel safe: cancelling them loses
//!   no data.

use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_protocols::protocol::dialect::client::read_line;
use trunkline_protocols::protocol::message::write_tail;
use trunkline_protocols::protocol::reply::{PING, PONG};
use trunkline_runtime::directive::Directive;
use trunkline_runtime::doorbell::Doorbells;

/// The client's end of the connection.
#[derive(Debug)]
pub struct LocalClient {
    /// Tokio registers the end of a pipe for one direction only. As a `UnixStream`, the socket
    /// would also wake this thread whenever the shard reads from it.
    socket: pipe::Receiver,
    /// A duplicate of `socket` that is registered for writing, while the socket is full.
    full_socket: Option<pipe::Sender>,
    incoming: Vec<u8>,
    /// The number of bytes of `incoming` that were parsed.
    parsed: usize,
    /// Data queued for the shard.
    outgoing: Vec<u8>,
    /// The number of bytes of `outgoing` that were written.
    written: usize,
    /// The number of subscriptions made so far, which is also the next SID.
    next_sid: usize,
}

/// An event on the connection.
#[derive(Debug, PartialEq, Eq)]
pub enum ClientEvent {
    Message(ReceivedMessage),
    /// The shard has handled everything before the last `PING`.
    Pong,
    /// The JSON of an `INFO`. The shard only sends this, and the `-ERR` of the next variant, on a
    /// client session.
    Info(Vec<u8>),
    Error(String),
    /// All queued data has been written.
    Written,
}

/// A message delivered to one of the subscriptions.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReceivedMessage {
    /// The zero-based index of the subscription.
    pub subscription: usize,
    pub subject: String,
    /// The reply subject, or empty if there is none.
    pub reply: String,
    pub headers: Vec<u8>,
    pub body: Vec<u8>,
}

impl LocalClient {
    /// Wraps the client's end of a [`socket_pair`].
    ///
    /// # Errors
    /// If the socket cannot be registered with the runtime.
    pub fn new(socket: OwnedFd) -> io::Result<LocalClient> {
        Ok(LocalClient {
            socket: pipe::Receiver::from_owned_fd_unchecked(socket)?,
            full_socket: None,
            incoming: Vec::new(),
            parsed: 0,
            outgoing: Vec::new(),
            written: 0,
            next_sid: 0,
        })
    }

    /// Opens an in-process connection to shard 0, as a client of `account`.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub async fn internal(doorbells: &Doorbells, account: AccountId) -> io::Result<LocalClient> {
        let (client_end, shard_end) = socket_pair()?;
        doorbells
            .send_async(ShardId(0), Directive::AdoptInternal(shard_end, account))
            .await;
        LocalClient::new(client_end)
    }

    /// Subscribes to all `subjects`. Each subscription gets the next free index, which its messages
    /// carry in `ReceivedMessage::subscription`.
    pub async fn subscribe(&mut self, subjects: &[String]) -> io::Result<()> {
        let mut lines = String::new();
        for subject in subjects {
            lines.push_str(&format!("SUB {subject} {}\r\n", self.next_sid));
            self.next_sid += 1;
        }
        self.send(lines.as_bytes()).await
    }

    /// Publishes a message and waits until it is written.
    pub async fn publish(&mut self, subject: &str, headers: &[u8], body: &[u8]) -> io::Result<()> {
        self.queue_publish(subject, headers, body);
        self.flush().await
    }

    /// Queues a message, to be written by the next [`LocalClient::flush`] or
    /// [`LocalClient::next_event`].
    pub fn queue_publish(&mut self, subject: &str, headers: &[u8], body: &[u8]) {
        self.queue_request(subject, "", headers, body);
    }

    /// Like `queue_publish`, with a reply subject.
    pub fn queue_request(&mut self, subject: &str, reply: &str, headers: &[u8], body: &[u8]) {
        let verb: &[u8] = if headers.is_empty() {
            b"PUB "
        } else {
            b"HPUB "
        };
        self.outgoing.extend_from_slice(verb);
        self.outgoing.extend_from_slice(subject.as_bytes());
        self.outgoing.push(b' ');
        write_tail(&mut self.outgoing, reply.as_bytes(), headers, body);
    }

    /// Returns the number of queued bytes that have not been written yet.
    pub fn unwritten_len(&self) -> usize {
        self.outgoing.len() - self.written
    }

    /// Discards the queued data, so that what the shard has already sent can still be received.
    pub fn discard_unwritten(&mut self) {
        self.written = self.outgoing.len();
    }

    /// Sends a `PING`, to which the shard responds with a [`ClientEvent::Pong`].
    pub async fn ping(&mut self) -> io::Result<()> {
        self.send(PING).await
    }

    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.outgoing.extend_from_slice(bytes);
        self.flush().await
    }

    /// Writes all queued data.
    ///
    /// # Errors
    /// If the connection is lost.
    pub async fn flush(&mut self) -> io::Result<()> {
        self.try_write()?;
        while self.unwritten_len() > 0 {
            self.watch_writable()?;
            poll_fn(|context| self.poll_writable(context)).await?;
            self.try_write()?;
        }
        Ok(())
    }

    /// Registers for the end of a full socket.
    fn watch_writable(&mut self) -> io::Result<()> {
        if self.full_socket.is_none() {
            let duplicate = self.socket.as_fd().try_clone_to_owned()?;
            self.full_socket = Some(pipe::Sender::from_owned_fd_unchecked(duplicate)?);
        }
        Ok(())
    }

    /// Completes when a full socket has space again. The caller must then try to write.
    fn poll_writable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.full_socket {
            Some(socket) => socket.poll_write_ready(context),
            None => Poll::Pending,
        }
    }

    /// Writes as much as the socket accepts without blocking.
    pub fn try_write(&mut self) -> io::Result<()> {
        while self.unwritten_len() > 0 {
            let unwritten = &self.outgoing[self.written..];
            let result = match &self.full_socket {
                Some(socket) => socket.try_write(unwritten),
                None => rustix::io::write(&self.socket, unwritten).map_err(io::Error::from),
            };
            match result {
                Ok(written) => self.written += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }

        if self.unwritten_len() == 0 {
            self.full_socket = None;
            self.outgoing.clear();
            // Release the capacity that a large message may have left behind.
            self.outgoing.shrink_to(READ_BUFFER_SIZE);
            self.written = 0;
        }
        Ok(())
    }

    /// Waits for the next event, writing queued data in the meantime.
    ///
    /// # Errors
    /// If the connection is lost, or the shard sends an invalid message.
    pub async fn next_event(&mut self) -> io::Result<ClientEvent> {
        loop {
            if self.unwritten_len() > 0 {
                self.try_write()?;
                if self.unwritten_len() == 0 {
                    return Ok(ClientEvent::Written);
                }
            }

            if let Some(event) = self.parse_buffered()? {
                return Ok(event);
            }

            if self.unwritten_len() > 0 {
                self.watch_writable()?;
            }
            poll_fn(|context| match self.poll_read(context) {
                Poll::Pending => self.poll_writable(context),
                ready => ready,
            })
            .await?;
        }
    }

    /// Parses the next event from the buffered input.
    fn parse_buffered(&mut self) -> io::Result<Option<ClientEvent>> {
        let mut found = None;
        while found.is_none()
            && let Some((event, len)) = parse_op(&self.incoming[self.parsed..])?
        {
            if self.incoming[self.parsed..].starts_with(PING) {
                self.outgoing.extend_from_slice(PONG);
            }
            self.parsed += len;
            found = event;
        }

        // Compact the buffer now, because the connection may stay idle for a long time after an
        // event.
        if found.is_none() || self.parsed >= self.incoming.len() / 2 {
            self.incoming.drain(..self.parsed);
            self.parsed = 0;
        }
        if self.incoming.len() < READ_BUFFER_SIZE && (found.is_some() || self.incoming.is_empty()) {
            // Release the capacity that a large message may have left behind.
            self.incoming.shrink_to(READ_BUFFER_SIZE);
        }
        Ok(found)
    }

    /// Appends some input, once the socket is readable.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut chunk = [0; READ_BUFFER_SIZE];
        let mut chunk = ReadBuf::new(&mut chunk);
        ready!(Pin::new(&mut self.socket).poll_read(context, &mut chunk))?;
        if chunk.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }

        self.incoming.extend_from_slice(chunk.filled());
        Poll::Ready(Ok(()))
    }
}

/// Creates two connected sockets: one for this thread, and one for a shard.
///
/// # Errors
/// If the process is out of file descriptors.
pub fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let pair = socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    Ok(pair)
}

/// Maximum number of bytes per read from the socket.
const READ_BUFFER_SIZE: usize = 16 * 1024;

/// An operation's event, if any, and its length in bytes. `None` if the operation is incomplete.
type ParsedOp = Option<(Option<ClientEvent>, usize)>;

/// Parses the first operation in `bytes`, if it is complete, and returns its event and length.
/// Operations that are irrelevant here produce no event.
fn parse_op(bytes: &[u8]) -> io::Result<ParsedOp> {
    let Some(end) = memchr::memchr(b'\n', bytes) else {
        return Ok(None);
    };
    let line = bytes[..end].trim_ascii_end();
    let line_len = end + 1;
    let (verb, arguments) = match memchr::memchr(b' ', line) {
        Some(space) => (&line[..space], &line[space + 1..]),
        None => (line, &line[line.len()..]),
    };

    let event = match verb {
        b"MSG" | b"HMSG" => {
            let msg_line = read_line(line).ok_or_else(|| protocol_error(line))?;
            let sid = std::str::from_utf8(msg_line.sid).ok();
            let subscription = sid.and_then(|sid| sid.parse().ok());
            let subscription = subscription.ok_or_else(|| protocol_error(line))?;

            // The payload is followed by CRLF.
            let end = line_len + msg_line.size + 2;
            let Some(tail) = bytes.get(line_len..end) else {
                return Ok(None);
            };

            let (headers, body) = tail[..msg_line.size].split_at(msg_line.header_len);
            let message = ReceivedMessage {
                subscription,
                // Other clients choose the subjects, which need not be UTF-8.
                subject: String::from_utf8_lossy(msg_line.subject).into_owned(),
                reply: String::from_utf8_lossy(msg_line.reply).into_owned(),
                headers: headers.to_vec(),
                body: body.to_vec(),
            };
            return Ok(Some((Some(ClientEvent::Message(message)), end)));
        }
        b"PONG" => Some(ClientEvent::Pong),
        b"INFO" => Some(ClientEvent::Info(arguments.to_vec())),
        b"-ERR" => {
            let text = String::from_utf8_lossy(arguments);
            Some(ClientEvent::Error(text.trim_matches('\'').to_owned()))
        }
        _ => None,
    };
    Ok(Some((event, line_len)))
}

fn protocol_error(line: &[u8]) -> io::Error {
    let text = format!("the shard said {:?}", String::from_utf8_lossy(line));
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<(ReceivedMessage, usize)> {
        match parse_op(text.as_bytes()).expect("understood")? {
            (Some(ClientEvent::Message(message)), len) => Some((message, len)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn messages_are_parsed_when_they_are_complete() {
        let plain = "MSG a.b 3 5\r\nhello\r\n";
        let message = ReceivedMessage {
            subscription: 3,
            subject: "a.b".to_owned(),
            body: b"hello".to_vec(),
            ..ReceivedMessage::default()
        };
        for cut in 0..plain.len() {
            assert_eq!(read(&plain[..cut]), None, "{cut}");
        }
        assert_eq!(read(&format!("{plain}MSG")), Some((message, plain.len())));
        let with_headers = "HMSG a 0 _I.1 12 14\r\nNATS/1.0\r\n\r\nhi\r\n";
        let message = ReceivedMessage {
            subject: "a".to_owned(),
            reply: "_I.1".to_owned(),
            headers: b"NATS/1.0\r\n\r\n".to_vec(),
            body: b"hi".to_vec(),
            ..ReceivedMessage::default()
        };
        assert_eq!(read(with_headers), Some((message, with_headers.len())));
    }

    #[test]
    fn other_operations_are_ignored_or_end_the_connection() {
        let pong = parse_op(b"PONG\r\nMSG").expect("understood");
        assert_eq!(pong, Some((Some(ClientEvent::Pong), 6)));
        let error = parse_op(b"-ERR 'x'\r\n").expect("valid");
        assert_eq!(error, Some((Some(ClientEvent::Error("x".to_owned())), 10)));
        for nothing in ["+OK\r\n", "PING\r\n"] {
            let heard = parse_op(nothing.as_bytes()).expect("understood");
            assert_eq!(heard, Some((None, nothing.len())), "{nothing}");
        }
        for wrong in [
            "MSG a 1\r\n",
            "MSG a x 5\r\n",
            "MSG a 1 x\r\n",
            "HMSG a 1 9 5\r\n",
            "MSG a 1 b c 5\r\n",
        ] {
            assert!(parse_op(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
