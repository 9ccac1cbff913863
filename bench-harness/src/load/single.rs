//! A single connection outside the load threads. The caller drives its sends and reads.

use super::connect::{self, ConnectionSpec, system_error};
use super::connection::{Connection, MessageHandler};
use super::counters::Counters;
use super::{Clock, LoadError, Target};
use crate::wire::nats::Nats;
use crate::wire::{Greeting, Message, Wire};
use mio::{Events, Poll};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub(crate) struct SingleClient<W = Nats> {
    pub(crate) greeting: Greeting,
    poll: Poll,
    events: Events,
    connection: Connection<W>,
    clock: Clock,
    counters: Counters,
    buffer: Vec<u8>,
}

impl SingleClient {
    /// Connects a NATS client and subscribes to `patterns`. Returns once this server has the
    /// subscriptions. Other servers may not have them yet.
    pub(crate) fn open(
        target: &Target,
        name: &str,
        patterns: impl Into<Arc<Vec<String>>>,
    ) -> Result<SingleClient, LoadError> {
        SingleClient::connect(target, name, patterns)
    }
}

impl<W: Wire> SingleClient<W> {
    /// Like [`open`](SingleClient::open), in any protocol.
    pub(super) fn connect(
        target: &Target,
        name: &str,
        patterns: impl Into<Arc<Vec<String>>>,
    ) -> Result<Self, LoadError> {
        let mut poll = Poll::new().map_err(system_error("create an epoll instance"))?;
        let spec = ConnectionSpec::auxiliary(name, patterns.into());
        let never_stop = AtomicBool::new(false);
        let opened = connect::open_all::<W>(&mut poll, target, &[spec], &never_stop)?;
        let mut opened = opened.expect("opening was not stopped");
        Ok(SingleClient {
            greeting: opened.greeting.unwrap_or_default(),
            poll,
            events: Events::with_capacity(8),
            connection: opened
                .connections
                .pop()
                .expect("one spec opens one connection"),
            clock: Clock::start(),
            counters: Counters::new(false),
            buffer: vec![0; BUFFER_BYTES],
        })
    }

    /// Queues a publish for the next [`poll_messages`](Self::poll_messages).
    pub(crate) fn publish(&mut self, subject: &[u8], reply: Option<&str>, payload: &[u8]) {
        let Connection { wire, out, .. } = &mut self.connection;
        wire.publish(&mut out.bytes, subject, reply.map(str::as_bytes), payload);
    }

    /// The bytes that the next [`poll_messages`](Self::poll_messages) sends.
    pub(super) fn outbox(&mut self) -> &mut Vec<u8> {
        &mut self.connection.out.bytes
    }

    /// Queues a flush, whose response [`poll_up_to`](Self::poll_up_to) counts.
    pub(super) fn flush(&mut self) {
        let Connection { wire, out, .. } = &mut self.connection;
        wire.flush(&mut out.bytes);
    }

    /// Whether the last read has left bytes in the socket.
    pub(super) fn is_readable(&self) -> bool {
        self.connection.is_readable
    }

    /// Sends pending output, and reads once. Waits at most `wait` if there is nothing to read.
    pub(crate) fn poll_messages(
        &mut self,
        wait: Duration,
        on_message: &mut dyn FnMut(&Message<'_>),
    ) -> Result<(), LoadError> {
        self.poll_up_to(usize::MAX, wait, on_message)?;
        Ok(())
    }

    /// Like [`poll_messages`](Self::poll_messages), but reads only about `bytes_max`. Returns the
    /// number of completed flushes.
    pub(super) fn poll_up_to(
        &mut self,
        bytes_max: usize,
        wait: Duration,
        on_message: &mut dyn FnMut(&Message<'_>),
    ) -> Result<u32, LoadError> {
        self.connection.send()?;
        if !self.connection.is_readable {
            match self.poll.poll(&mut self.events, Some(wait)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                other => other.map_err(system_error("wait for events"))?,
            }
            for event in &self.events {
                self.connection.is_readable |= event.is_readable() || event.is_read_closed();
                self.connection.is_read_closed |= event.is_read_closed();
            }
        }
        if !self.connection.is_readable {
            return Ok(0);
        }

        let length = bytes_max.saturating_add(self.connection.reserved_bytes());
        self.connection.receive(
            &mut self.buffer[..length.min(BUFFER_BYTES)],
            &self.clock,
            &mut self.counters,
            &mut CallbackHandler(on_message),
        )
    }
}

/// Calls a function for each message.
struct CallbackHandler<'a>(&'a mut dyn FnMut(&Message<'_>));

impl<W> MessageHandler<W> for CallbackHandler<'_> {
    fn on_message(
        &mut self,
        message: &Message<'_>,
        _now_ns: u64,
        _counters: &mut Counters,
        _wire: &W,
        _out: &mut Vec<u8>,
    ) {
        (self.0)(message);
    }
}

const BUFFER_BYTES: usize = 256 << 10;
