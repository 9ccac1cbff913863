//! Requests and subscriptions on one connection. *Hot path* of a migration.
//!
//! A subscription is a callback that the reader task invokes directly, so messages are never
//! queued.
//!
//! Invariant: a request times out only after a later `PING` has completed a round trip on the same
//! connection. A slow link therefore causes no spurious timeouts.

use super::endpoint::{Address, Endpoint};
use super::handshake::{ServerInfo, Socket, log_in};
use crate::failure::{Failure, Result};
use crate::tasks::race;
use rustix::rand::{GetRandomFlags, getrandom};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};
use trunkline_protocols::protocol::dialect::client::read_line;
use trunkline_protocols::protocol::message::write_tail;

pub(crate) struct Connection {
    pub(crate) info: ServerInfo,
    /// The prefix of this connection's reply subjects.
    inbox: String,
    next_id: Cell<u64>,
    outgoing: RefCell<Vec<u8>>,
    outgoing_notify: Notify,
    handlers: RefCell<BTreeMap<u64, Handler>>,
    /// Pending requests, each with its subject.
    requests: RefCell<BTreeMap<u64, (String, ReplySender)>>,
    pings: RefCell<VecDeque<oneshot::Sender<()>>>,
    /// The text of the last `-ERR`.
    pub(crate) server_error: RefCell<String>,
    last_progress_at: Cell<Instant>,
    /// Why the connection was closed, once it is.
    close_reason: RefCell<Option<Failure>>,
    closed: Notify,
}

type ReplySender = oneshot::Sender<Result<Vec<u8>>>;

/// A subscription callback. It may publish, but must not subscribe or drop a [`Subscription`].
type Handler = Box<dyn FnMut(&Connection, &Delivery<'_>)>;

#[derive(Debug)]
pub(crate) struct Delivery<'a> {
    pub(crate) subject: &'a [u8],
    pub(crate) reply: &'a [u8],
    pub(crate) headers: &'a [u8],
    pub(crate) payload: &'a [u8],
}

/// Unsubscribes on drop.
pub(crate) struct Subscription {
    pub(crate) connection: Rc<Connection>,
    sid: u64,
}

/// An in-flight request.
pub(crate) struct PendingReply {
    connection: Rc<Connection>,
    id: u64,
    receiver: oneshot::Receiver<Result<Vec<u8>>>,
}

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that makes no progress for this long is considered dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Response timeout. A nats-server cluster waits up to 4 s to assemble a list.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
const IO_CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of an incoming message. Exceeds the largest `max_pending` used in practice.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// The SID of the reply inbox subscription.
const INBOX_SID: u64 = 0;

impl Connection {
    pub(super) async fn open(endpoint: &Endpoint, address: &Address) -> Result<Rc<Connection>> {
        let timeout_error = |_| Failure::transient("the server is not responding");
        let handshake = timeout(HANDSHAKE_TIMEOUT, log_in(endpoint, address)).await;
        let (socket, info) = handshake.map_err(timeout_error)??;
        let inbox = format!("{}.{}", endpoint.inbox_prefix, random_token()?);
        let connection = Rc::new(Connection {
            info,
            outgoing: RefCell::new(format!("SUB {inbox}.* {INBOX_SID}\r\n").into_bytes()),
            inbox,
            next_id: Cell::new(1),
            outgoing_notify: Notify::new(),
            handlers: RefCell::default(),
            requests: RefCell::default(),
            pings: RefCell::default(),
            server_error: RefCell::default(),
            last_progress_at: Cell::new(Instant::now()),
            close_reason: RefCell::default(),
            closed: Notify::new(),
        });
        tokio::task::spawn_local(Rc::clone(&connection).serve(socket));

        connection.flush().await?;
        let server_error = connection.server_error.take();
        if !server_error.is_empty() {
            connection.close(Failure::permanent(&server_error));
        }
        connection.check_open().map(|()| connection)
    }

    /// Returns the close reason as an error if the connection is closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.close_reason.borrow().clone().map_or(Ok(()), Err)
    }

    pub(super) fn close(&self, reason: Failure) {
        self.close_reason.borrow_mut().get_or_insert(reason);
        self.requests.take();
        self.pings.take();
        self.closed.notify_waiters();
    }

    /// Returns a unique subject that the reply inbox subscription does not match.
    pub(crate) fn new_inbox(&self) -> String {
        format!("{}.own.{}", self.inbox, self.take_id())
    }

    /// Returns a name that is unique across clients.
    pub(crate) fn new_name(&self) -> String {
        let token = self.inbox.rsplit('.').next().unwrap_or_default();
        format!("{token}_{}", self.take_id())
    }

    pub(crate) fn publish(&self, subject: &str, reply: &str, headers: &[u8], payload: &[u8]) {
        let verb = if headers.is_empty() { "PUB" } else { "HPUB" };
        self.send(|out| {
            let _ = write!(out, "{verb} {subject} ");
            write_tail(out, reply.as_bytes(), headers, payload);
        });
    }

    pub(crate) fn request(
        self: &Rc<Self>,
        subject: &str,
        headers: &[u8],
        payload: &[u8],
    ) -> PendingReply {
        let id = self.take_id();
        let (sender, receiver) = oneshot::channel();
        if self.check_open().is_ok() {
            (self.requests.borrow_mut()).insert(id, (subject.to_owned(), sender));
        }
        self.publish(subject, &format!("{}.{id}", self.inbox), headers, payload);
        PendingReply {
            connection: Rc::clone(self),
            id,
            receiver,
        }
    }

    /// Subscribes to `subject`. With `max`, the server auto-unsubscribes after that many messages.
    pub(crate) fn subscribe(
        self: &Rc<Self>,
        subject: &str,
        max: Option<u64>,
        handler: impl FnMut(&Connection, &Delivery<'_>) + 'static,
    ) -> Subscription {
        let sid = self.take_id();
        self.handlers.borrow_mut().insert(sid, Box::new(handler));
        self.send(|out| {
            let _ = write!(out, "SUB {subject} {sid}\r\n");
            if let Some(max) = max {
                let _ = write!(out, "UNSUB {sid} {max}\r\n");
            }
        });
        Subscription {
            connection: Rc::clone(self),
            sid,
        }
    }

    /// Does a `PING`/`PONG` round trip, after which both ends have processed all earlier traffic.
    pub(crate) async fn flush(&self) -> Result<()> {
        self.check_open()?;
        let (sender, mut pong) = oneshot::channel();
        self.pings.borrow_mut().push_back(sender);
        self.send(|out| out.extend_from_slice(b"PING\r\n"));

        let sent_at = Instant::now();
        while timeout(Duration::from_secs(1), &mut pong).await.is_err() {
            if self.last_progress_at.get().max(sent_at).elapsed() > IDLE_TIMEOUT {
                self.close(Failure::transient("the server is not responding"));
            }
        }
        self.check_open()
    }

    /// Awaits `response`, which depends on the server. Times out after `time_limit` plus one `PING`
    /// round trip.
    pub(crate) async fn await_response<T>(
        &self,
        time_limit: Duration,
        response: impl Future<Output = T>,
    ) -> Result<T> {
        let expiry = async {
            let closed = pin!(self.closed.notified());
            self.check_open()?;
            let timer = async {
                sleep(time_limit / 2).await;
                let _ = self.flush().await;
                sleep(time_limit / 2).await;
            };
            race(closed, timer).await;
            self.check_open()?;
            Err(Failure::transient("no response was received"))
        };
        race(async { Ok(response.await) }, expiry).await
    }

    fn take_id(&self) -> u64 {
        self.next_id.replace(self.next_id.get() + 1)
    }

    fn send(&self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.close_reason.borrow().is_none() {
            write(&mut self.outgoing.borrow_mut());
            self.outgoing_notify.notify_one();
        }
    }

    async fn serve(self: Rc<Self>, socket: Box<dyn Socket>) {
        let (reader, writer) = tokio::io::split(socket);
        let closed = async {
            self.closed.notified().await;
            Ok(())
        };
        let work = race(self.write_all(writer), self.read_all(reader));
        if let Err(failure) = race(closed, work).await {
            let server_error = self.server_error.take();
            self.close(if server_error.is_empty() {
                failure
            } else {
                Failure::transient(format!("{failure}, after the error {server_error:?}"))
            });
        }
    }

    async fn write_all(&self, mut socket: WriteHalf<Box<dyn Socket>>) -> Result<()> {
        loop {
            self.outgoing_notify.notified().await;
            for chunk in self.outgoing.take().chunks(IO_CHUNK_BYTES) {
                socket.write_all(chunk).await?;
                // The kernel accepts a small write even if the peer is dead, so that is not
                // progress.
                if chunk.len() == IO_CHUNK_BYTES {
                    self.last_progress_at.set(Instant::now());
                }
            }
            socket.flush().await?;
        }
    }

    async fn read_all(&self, mut socket: ReadHalf<Box<dyn Socket>>) -> Result<()> {
        let mut incoming = Vec::new();
        loop {
            incoming.reserve(IO_CHUNK_BYTES);
            if socket.read_buf(&mut incoming).await? == 0 {
                return Err(Failure::transient("the server closed the connection"));
            }
            self.last_progress_at.set(Instant::now());

            let mut consumed = 0;
            while let Some(length) = self.handle_operation(&incoming[consumed..]) {
                consumed += length;
            }
            incoming.drain(..consumed);
            if incoming.len() > MESSAGE_BYTES_MAX {
                return Err(Failure::permanent(
                    "the server sent a message that is too large",
                ));
            }
        }
    }

    /// Handles the first operation in `bytes` and returns its length, or `None` if it is
    /// incomplete.
    fn handle_operation(&self, bytes: &[u8]) -> Option<usize> {
        let (line, rest) = bytes.split_at(memchr::memchr(b'\n', bytes)? + 1);
        let Some(header) = read_line(line) else {
            self.handle_control(line.trim_ascii_end());
            return Some(line.len());
        };

        // The 2 is for the CRLF after the payload.
        let body = &rest.get(..header.size.checked_add(2)?)?[..header.size];
        let (headers, payload) = body.split_at(header.header_len);
        let delivery = Delivery {
            subject: header.subject,
            reply: header.reply,
            headers,
            payload,
        };

        match parse_u64(header.sid) {
            Some(INBOX_SID) => self.handle_reply(&delivery),
            sid => {
                let mut handlers = self.handlers.borrow_mut();
                if let Some(handler) = sid.and_then(|sid| handlers.get_mut(&sid)) {
                    handler(self, &delivery);
                }
            }
        }
        Some(line.len() + header.size + 2)
    }

    fn handle_reply(&self, reply: &Delivery<'_>) {
        let id = reply.subject.rsplit(|byte| *byte == b'.').next();
        let id = id.and_then(parse_u64).unwrap_or(0);
        if let Some((subject, sender)) = self.requests.borrow_mut().remove(&id) {
            let _ = sender.send(if reply.headers.starts_with(b"NATS/1.0 503") {
                Err(Failure::no_responders(&subject))
            } else {
                Ok(reply.payload.to_vec())
            });
        }
    }

    fn handle_control(&self, line: &[u8]) {
        if line == b"PING" {
            self.send(|out| out.extend_from_slice(b"PONG\r\n"));
        } else if line == b"PONG" {
            if let Some(sender) = self.pings.borrow_mut().pop_front() {
                let _ = sender.send(());
            }
        } else if let Some(text) = line.strip_prefix(b"-ERR ") {
            let text = String::from_utf8_lossy(text).trim_matches('\'').to_owned();
            // A permission error names its subject. Fail the requests to that subject, and keep the
            // others.
            let mut requests = self.requests.borrow_mut();
            let denied = requests.extract_if(.., |_, (subject, _)| {
                text.contains(&format!("Publish to {subject:?}"))
            });
            for (_, (_, sender)) in denied {
                let _ = sender.send(Err(Failure::permanent(&text)));
            }
            self.server_error.replace(text);
        }
    }
}

impl PendingReply {
    pub(crate) async fn payload(self) -> Result<Vec<u8>> {
        self.payload_within(RESPONSE_TIMEOUT).await
    }

    pub(crate) async fn payload_within(mut self, time_limit: Duration) -> Result<Vec<u8>> {
        let reply = self
            .connection
            .await_response(time_limit, &mut self.receiver)
            .await?;
        // The sender is dropped when the connection closes, so return the close reason.
        reply.unwrap_or_else(|_| self.connection.check_open().map(|()| Vec::new()))
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        self.connection.requests.borrow_mut().remove(&self.id);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.connection.handlers.borrow_mut().remove(&self.sid);
        (self.connection).send(|out| drop(write!(out, "UNSUB {}\r\n", self.sid)));
    }
}

fn parse_u64(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn random_token() -> Result<String> {
    let mut random = [0; 12];
    getrandom(&mut random, GetRandomFlags::empty()).map_err(Failure::permanent)?;
    Ok(data_encoding::HEXLOWER.encode(&random))
}
