//! Brings up one connection without blocking: TCP, TLS, the protocol handshake, and subscriptions.
//! The first connect and each reconnect use the same steps.
//!
//! ```text
//! Connecting -> [[Greeting ->] Tls ->] Handshake -> Subscribing -> [Flushing ->] Finished
//! ```

use super::connect::{ConnectionSpec, system_error};
use super::connection::{Connection, wrong_protocol};
use super::counters::Counters;
use super::pacing::Clock;
use super::socket::Socket;
use super::subscriber::IgnoreMessages;
use super::websocket::WebSocket;
use super::{Address, LoadError, Target};
use crate::wire::{Greeting, Handshake, Wire};
use mio::{Interest, Registry, Token};
use std::io;

/// Subscriptions are written in batches of about this size.
const SUBSCRIBE_BATCH_BYTES: usize = 64 << 10;

/// The progress of one connection that is being opened.
#[derive(Debug)]
pub(super) struct Handshaker {
    pub(super) stage: Stage,
    pub(super) greeting: Option<Greeting>,
    /// Bytes of the handshake that have not been parsed yet.
    unparsed: Vec<u8>,
    /// Whether to wait until the server has processed the subscriptions. Messages that arrive
    /// during that wait are discarded, so this is `false` for a reconnect.
    confirms_subscriptions: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Connecting,
    /// Waiting for the server's greeting, which precedes TLS.
    Greeting,
    Tls,
    Handshake,
    /// Holds the index of the next pattern.
    Subscribing(usize),
    /// Waiting for the reply to a flush (a round trip such as `PING`), which confirms the
    /// subscriptions.
    Flushing,
    Finished,
}

/// The connection that a `Handshaker` works on, with its settings and scratch space.
pub(super) struct HandshakeContext<'a, W> {
    pub(super) connection: &'a mut Connection<W>,
    pub(super) target: &'a Target,
    pub(super) spec: &'a ConnectionSpec,
    /// Scratch space for reads.
    pub(super) buffer: &'a mut [u8],
    pub(super) counters: &'a mut Counters,
}

/// Starts to connect, and registers the socket. Returns `None` if the accept queue of a Unix socket
/// is full.
pub(super) fn dial<W: Wire>(
    registry: &Registry,
    token: Token,
    target: &Target,
    spec: &ConnectionSpec,
) -> Result<Option<Connection<W>>, LoadError> {
    let address = &target.address;
    let source = spec.source.filter(|_| address.is_loopback());
    let mut socket = match Socket::connect(address, source) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
        socket => socket.map_err(unreachable_error(address))?,
    };
    registry
        .register(&mut socket, token, Interest::READABLE | Interest::WRITABLE)
        .map_err(system_error("watch a socket"))?;
    let mut wire = W::new(&target.credentials, &spec.name);
    if let Some(options) = &spec.mqtt {
        wire.configure(options);
    }
    Ok(Some(Connection::new(socket, address.clone(), wire)))
}

impl Handshaker {
    pub(super) fn new(confirms_subscriptions: bool) -> Handshaker {
        Handshaker {
            stage: Stage::Connecting,
            greeting: None,
            unparsed: Vec::new(),
            confirms_subscriptions,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.stage == Stage::Finished
    }

    /// Handles an event of the socket, and continues until the connection has to wait again.
    pub(super) fn advance<W: Wire>(
        &mut self,
        context: &mut HandshakeContext<'_, W>,
    ) -> Result<(), LoadError> {
        context.connection.is_readable = true;
        loop {
            let next_stage = match self.stage {
                Stage::Connecting => context.check_connected()?,
                Stage::Greeting => self
                    .read_greeting(context)
                    .map_err(closed_in_handshake::<W>)?,
                Stage::Tls => context.continue_tls()?,
                Stage::Handshake => self.handshake(context).map_err(closed_in_handshake::<W>)?,
                Stage::Subscribing(next_stage) => self.subscribe(context, next_stage)?,
                Stage::Flushing => context.await_flush()?,
                Stage::Finished => Stage::Finished,
            };
            if next_stage == self.stage {
                return Ok(());
            }
            self.stage = next_stage;
        }
    }

    /// Reads the server's greeting, which is one line. TLS starts after it.
    fn read_greeting<W: Wire>(
        &mut self,
        context: &mut HandshakeContext<'_, W>,
    ) -> Result<Stage, LoadError> {
        while context.connection.is_readable && !self.unparsed.ends_with(b"\n") {
            context.connection.receive_raw(&mut self.unparsed)?;
        }
        if self.unparsed.ends_with(b"\n") {
            return context.start_tls();
        }
        Ok(Stage::Greeting)
    }

    fn handshake<W: Wire>(
        &mut self,
        context: &mut HandshakeContext<'_, W>,
    ) -> Result<Stage, LoadError> {
        let connection = &mut *context.connection;
        let unparsed = &mut self.unparsed;
        let address = || context.target.address.clone();
        connection.send()?;
        // A greeting that preceded TLS has been read already.
        let mut has_more = !unparsed.is_empty();
        while has_more || connection.is_readable && connection.receive_raw(unparsed)? {
            has_more = false;
            let (consumed, state) = connection
                .wire
                .handshake(unparsed, &mut connection.out.bytes);
            match state {
                Handshake::Incomplete => {
                    unparsed.drain(..consumed);
                    connection.send()?;
                }
                Handshake::Ready(greeting) => {
                    connection.push_back_received(&unparsed[consumed..]);
                    *unparsed = Vec::new();
                    self.greeting = Some(greeting);
                    return Ok(Stage::Subscribing(0));
                }
                Handshake::Rejected(message) => {
                    let address = address();
                    return Err(LoadError::Rejected { address, message });
                }
                Handshake::WrongProtocol => {
                    return Err(wrong_protocol::<W>(&address(), &unparsed[consumed..]));
                }
                Handshake::Unsupported(reason) => {
                    let address = address();
                    return Err(LoadError::Incompatible {
                        address,
                        what: reason,
                    });
                }
            }
        }
        Ok(Stage::Handshake)
    }

    fn subscribe<W: Wire>(
        &self,
        context: &mut HandshakeContext<'_, W>,
        mut pattern_index: usize,
    ) -> Result<Stage, LoadError> {
        let ConnectionSpec {
            patterns, group, ..
        } = context.spec;
        let connection = &mut *context.connection;
        while connection.send()? {
            if pattern_index == patterns.len() {
                if !self.confirms_subscriptions {
                    return Ok(Stage::Finished);
                }
                connection.wire.flush(&mut connection.out.bytes);
                return Ok(Stage::Flushing);
            }
            let out = &mut connection.out.bytes;
            while pattern_index < patterns.len() && out.len() <= SUBSCRIBE_BATCH_BYTES {
                let id = pattern_index as u64 + 1;
                connection
                    .wire
                    .subscribe(out, id, &patterns[pattern_index], group.as_deref());
                pattern_index += 1;
            }
        }
        // Some protocols acknowledge subscriptions. Without reading, both sides would block.
        context.discard_input()?;
        Ok(Stage::Subscribing(pattern_index))
    }
}

impl<W: Wire> HandshakeContext<'_, W> {
    fn check_connected(&mut self) -> Result<Stage, LoadError> {
        let target = self.target;
        let socket = &self.connection.pipe.transport.socket;
        if !socket
            .is_connected()
            .map_err(unreachable_error(&target.address))?
        {
            return Ok(Stage::Connecting);
        }
        socket
            .disable_nagle()
            .map_err(system_error("set up a socket"))?;
        match &target.tls {
            None => self.start_handshake(),
            Some(tls) if tls.handshake_first || target.is_websocket => self.start_tls(),
            Some(_) => Ok(Stage::Greeting),
        }
    }

    fn start_tls(&mut self) -> Result<Stage, LoadError> {
        let tls = self.target.tls.as_ref().expect("the target uses TLS");
        let result = self.connection.pipe.transport.start_tls(tls);
        result.map_err(tls_error(&self.target.address))?;
        self.connection.wire.on_tls_established();
        Ok(Stage::Tls)
    }

    fn continue_tls(&mut self) -> Result<Stage, LoadError> {
        let is_done = self.connection.pipe.transport.handshake();
        if is_done.map_err(tls_error(&self.target.address))? {
            return self.start_handshake();
        }
        Ok(Stage::Tls)
    }

    /// Sends the client's first bytes.
    fn start_handshake(&mut self) -> Result<Stage, LoadError> {
        let connection = &mut *self.connection;
        if self.target.is_websocket {
            connection.pipe.websocket = Some(Box::new(WebSocket::new(self.target)));
        }
        connection.wire.open(&mut connection.out.bytes);
        connection.send()?;
        Ok(Stage::Handshake)
    }

    fn await_flush(&mut self) -> Result<Stage, LoadError> {
        self.connection.send()?;
        if self.discard_input()? {
            return Ok(Stage::Finished);
        }
        Ok(Stage::Flushing)
    }

    /// Discards input until the socket is drained or a flush completes. Returns `true` in the
    /// second case.
    fn discard_input(&mut self) -> Result<bool, LoadError> {
        let clock = Clock::start();
        while self.connection.is_readable {
            let connection = &mut *self.connection;
            if connection.receive(self.buffer, &clock, self.counters, &mut IgnoreMessages)? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn unreachable_error(address: &Address) -> impl Fn(io::Error) -> LoadError {
    |source| LoadError::Unreachable {
        address: address.clone(),
        source,
    }
}

fn tls_error(address: &Address) -> impl Fn(io::Error) -> LoadError {
    |source| LoadError::Tls {
        address: address.clone(),
        source,
    }
}

/// Turns a closed connection into an error that is specific to the handshake: a server that closes
/// this early may use another protocol.
fn closed_in_handshake<W: Wire>(error: LoadError) -> LoadError {
    match error {
        LoadError::Closed { address, source } => LoadError::ClosedInHandshake {
            address,
            protocol: W::PROTOCOL,
            source,
        },
        other => other,
    }
}
