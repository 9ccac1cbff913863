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
use crate::tasks::first;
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
    next_number: Cell<u64>,
    outgoing: RefCell<Vec<u8>>,
    has_outgoing: Notify,
    handlers: RefCell<BTreeMap<u64, Handler>>,
    /// Pending requests, each with its subject.
    requests: RefCell<BTreeMap<u64, (String, ReplySender)>>,
    pings: RefCell<VecDeque<oneshot::Sender<()>>>,
    /// The text of the last `-ERR`.
    pub(crate) refusal: RefCell<String>,
    progress_at: Cell<Instant>,
    /// Why the connection was closed, once it is.
    end: RefCell<Option<Failure>>,
    has_ended: Notify,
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
    number: u64,
    receiver: oneshot::Receiver<Result<Vec<u8>>>,
}

const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// A connection that makes no progress for this long is considered dead.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// Response timeout. A nats-server cluster waits up to 4 s to assemble a list.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
const READ_BYTES: usize = 256 << 10;
/// Maximum size of an incoming message. Exceeds the largest `max_pending` used in practice.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// The SID of the reply inbox subscription.
const INBOX_SID: u64 = 0;

impl Connection {
    pub(super) async fn open(endpoint: &Endpoint, address: &Address) -> Result<Rc<Connection>> {
        let is_late = |_| Failure::transient("the server is not responding");
        let greeted = timeout(HANDSHAKE_MAX, log_in(endpoint, address)).await;
        let (socket, info) = greeted.map_err(is_late)??;
        let inbox = format!("{}.{}", endpoint.inbox_prefix, random_token()?);
        let own = Rc::new(Connection {
            info,
            outgoing: RefCell::new(format!("SUB {inbox}.* {INBOX_SID}\r\n").into_bytes()),
            inbox,
            next_number: Cell::new(1),
            has_outgoing: Notify::new(),
            handlers: RefCell::default(),
            requests: RefCell::default(),
            pings: RefCell::default(),
            refusal: RefCell::default(),
            progress_at: Cell::new(Instant::now()),
            end: RefCell::default(),
            has_ended: Notify::new(),
        });
        tokio::task::spawn_local(Rc::clone(&own).serve(socket));
        own.flush().await?;
        let refusal = own.refusal.take();
        if !refusal.is_empty() {
            own.close(Failure::permanent(&refusal));
        }
        own.check().map(|()| own)
    }

    /// Returns the close reason as an error if the connection is closed.
    pub(crate) fn check(&self) -> Result<()> {
        self.end.borrow().clone().map_or(Ok(()), Err)
    }

    pub(super) fn close(&self, why: Failure) {
        self.end.borrow_mut().get_or_insert(why);
        self.requests.take();
        self.pings.take();
        self.has_ended.notify_waiters();
    }

    /// Returns a unique subject that the reply inbox subscription does not match.
    pub(crate) fn new_inbox(&self) -> String {
        format!("{}.own.{}", self.inbox, self.take_number())
    }

    /// Returns a name that is unique across clients.
    pub(crate) fn new_name(&self) -> String {
        let token = self.inbox.rsplit('.').next().unwrap_or_default();
        format!("{token}_{}", self.take_number())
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
        let number = self.take_number();
        let (sender, receiver) = oneshot::channel();
        if self.check().is_ok() {
            (self.requests.borrow_mut()).insert(number, (subject.to_owned(), sender));
        }
        self.publish(
            subject,
            &format!("{}.{number}", self.inbox),
            headers,
            payload,
        );
        PendingReply {
            connection: Rc::clone(self),
            number,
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
        let sid = self.take_number();
        self.handlers.borrow_mut().insert(sid, Box::new(handler));
        self.send(|out| {
            let _ = write!(out, "SUB {subject} {sid}\r\n");
            let _ = max.map(|max| write!(out, "UNSUB {sid} {max}\r\n"));
        });
        Subscription {
            connection: Rc::clone(self),
            sid,
        }
    }

    /// Does a `PING`/`PONG` round trip, after which both ends have processed all earlier traffic.
    pub(crate) async fn flush(&self) -> Result<()> {
        self.check()?;
        let (sender, mut pong) = oneshot::channel();
        self.pings.borrow_mut().push_back(sender);
        self.send(|out| out.extend_from_slice(b"PING\r\n"));
        let asked_at = Instant::now();
        while timeout(Duration::from_secs(1), &mut pong).await.is_err() {
            if self.progress_at.get().max(asked_at).elapsed() > SILENCE_MAX {
                self.close(Failure::transient("the server is not responding"));
            }
        }
        self.check()
    }

    /// Awaits `response`, which depends on the server. Times out after `time_limit` plus one `PING`
    /// round trip.
    pub(crate) async fn expect<T>(
        &self,
        within: Duration,
        owed: impl Future<Output = T>,
    ) -> Result<T> {
        let given_up = async {
            let has_ended = pin!(self.has_ended.notified());
            self.check()?;
            let is_late = async {
                sleep(within / 2).await;
                let _ = self.flush().await;
                sleep(within / 2).await;
            };
            first(has_ended, is_late).await;
            self.check()?;
            Err(Failure::transient("no response was received"))
        };
        first(async { Ok(owed.await) }, given_up).await
    }

    fn take_number(&self) -> u64 {
        self.next_number.replace(self.next_number.get() + 1)
    }

    fn send(&self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.end.borrow().is_none() {
            write(&mut self.outgoing.borrow_mut());
            self.has_outgoing.notify_one();
        }
    }

    async fn serve(self: Rc<Self>, socket: Box<dyn Socket>) {
        let (reader, writer) = tokio::io::split(socket);
        let has_ended = async {
            self.has_ended.notified().await;
            Ok(())
        };
        let work = first(self.write_all(writer), self.read_all(reader));
        if let Err(failure) = first(has_ended, work).await {
            let refusal = self.refusal.take();
            self.close(if refusal.is_empty() {
                failure
            } else {
                Failure::transient(format!("{failure}, after the error {refusal:?}"))
            });
        }
    }

    async fn write_all(&self, mut socket: WriteHalf<Box<dyn Socket>>) -> Result<()> {
        loop {
            self.has_outgoing.notified().await;
            for piece in self.outgoing.take().chunks(READ_BYTES) {
                socket.write_all(piece).await?;
                // The kernel accepts a small write even if the peer is dead, so that is not
                // progress.
                if piece.len() == READ_BYTES {
                    self.progress_at.set(Instant::now());
                }
            }
            socket.flush().await?;
        }
    }

    async fn read_all(&self, mut socket: ReadHalf<Box<dyn Socket>>) -> Result<()> {
        let mut incoming = Vec::new();
        loop {
            incoming.reserve(READ_BYTES);
            if socket.read_buf(&mut incoming).await? == 0 {
                return Err(Failure::transient("the server closed the connection"));
            }
            self.progress_at.set(Instant::now());
            let mut done = 0;
            while let Some(length) = self.handle(&incoming[done..]) {
                done += length;
            }
            incoming.drain(..done);
            if incoming.len() > MESSAGE_BYTES_MAX {
                return Err(Failure::permanent(
                    "the server sent a message that is too large",
                ));
            }
        }
    }

    /// Handles the first operation in `bytes` and returns its length, or `None` if it is
    /// incomplete.
    fn handle(&self, bytes: &[u8]) -> Option<usize> {
        let (line, rest) = bytes.split_at(memchr::memchr(b'\n', bytes)? + 1);
        let Some(announced) = read_line(line) else {
            self.handle_control(line.trim_ascii_end());
            return Some(line.len());
        };
        // The 2 is for the CRLF after the payload.
        let body = &rest.get(..announced.size.checked_add(2)?)?[..announced.size];
        let (headers, payload) = body.split_at(announced.header_len);
        let delivery = Delivery {
            subject: announced.subject,
            reply: announced.reply,
            headers,
            payload,
        };
        match number_in(announced.sid) {
            Some(INBOX_SID) => self.handle_reply(&delivery),
            sid => {
                let mut handlers = self.handlers.borrow_mut();
                if let Some(handler) = sid.and_then(|sid| handlers.get_mut(&sid)) {
                    handler(self, &delivery);
                }
            }
        }
        Some(line.len() + announced.size + 2)
    }

    fn handle_reply(&self, reply: &Delivery<'_>) {
        let number = reply.subject.rsplit(|byte| *byte == b'.').next();
        let number = number.and_then(number_in).unwrap_or(0);
        if let Some((subject, sender)) = self.requests.borrow_mut().remove(&number) {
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
            let waiting = self.pings.borrow_mut().pop_front();
            waiting.map(|sender| sender.send(()));
        } else if let Some(text) = line.strip_prefix(b"-ERR ") {
            let text = String::from_utf8_lossy(text).trim_matches('\'').to_owned();
            // A permission error names its subject. Fail the requests to that subject, and keep the
            // others.
            let mut requests = self.requests.borrow_mut();
            for (number, (subject, sender)) in std::mem::take(&mut *requests) {
                if text.contains(&format!("Publish to {subject:?}")) {
                    drop(sender.send(Err(Failure::permanent(&text))))
                } else {
                    drop(requests.insert(number, (subject, sender)))
                }
            }
            self.refusal.replace(text);
        }
    }
}

impl PendingReply {
    pub(crate) async fn payload(self) -> Result<Vec<u8>> {
        self.payload_within(RESPONSE_TIMEOUT).await
    }

    pub(crate) async fn payload_within(mut self, within: Duration) -> Result<Vec<u8>> {
        let reply = self.connection.expect(within, &mut self.receiver).await?;
        // The sender is dropped when the connection closes, so return the close reason.
        reply.unwrap_or_else(|_| self.connection.check().map(|()| Vec::new()))
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        self.connection.requests.borrow_mut().remove(&self.number);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.connection.handlers.borrow_mut().remove(&self.sid);
        (self.connection).send(|out| drop(write!(out, "UNSUB {}\r\n", self.sid)));
    }
}

fn number_in(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn random_token() -> Result<String> {
    let mut random = [0; 12];
    getrandom(&mut random, GetRandomFlags::empty()).map_err(Failure::permanent)?;
    Ok(data_encoding::HEXLOWER.encode(&random))
}
